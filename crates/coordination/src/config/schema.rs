//! Validates configuration documents against a subset of JSON Schema, with one extension keyword.
//!
//! `type` (one or several), `properties`, `required`, `additionalProperties`, `items`, `enum`, `minimum`,
//! `maximum` and `pattern` have their JSON Schema 2020-12 meaning. `secret: true` requires the value to be a
//! reference or ciphertext ([`super::secret`]), never plaintext. `title`, `description`, `default` and
//! `$schema` are allowed and ignored.
//!
//! Invariants: any other keyword is rejected, so no constraint is silently skipped. No message shows a value
//! that could be a secret.

use std::collections::BTreeMap;

use regex::{Regex, RegexBuilder};
use serde_json::{Map, Value};

use super::secret;

/// Maximum number of validation errors that are listed.
const MAX_VALIDATION_ERRORS: usize = 20;

/// Maximum nesting depth of a schema.
const MAX_DEPTH: usize = 32;

/// Memory limit of one compiled pattern, in bytes.
const MAX_PATTERN_BYTES: usize = 1 << 20;

const TYPES: [&str; 7] = ["object", "array", "string", "number", "integer", "boolean", "null"];

/// A parsed and validated schema.
#[derive(Debug, Default)]
pub(crate) struct Schema {
    /// The allowed types. If empty, any type is allowed.
    types: Vec<&'static str>,
    properties: BTreeMap<String, Schema>,
    required: Vec<String>,
    additional: AdditionalProperties,
    items: Option<Box<Schema>>,
    enum_values: Option<Vec<Value>>,
    minimum: Option<f64>,
    maximum: Option<f64>,
    pattern: Option<Regex>,
    secret: bool,
}

#[derive(Debug, Default)]
enum AdditionalProperties {
    #[default]
    Allowed,
    Forbidden,
    Matching(Box<Schema>),
}

impl Schema {
    /// Parses a schema.
    ///
    /// # Errors
    /// Names the keyword that is wrong or unknown, and where it is.
    pub(crate) fn parse(schema: &Value) -> Result<Self, String> {
        Self::parse_at(schema, "", 0)
    }

    fn parse_at(schema: &Value, pointer: &str, depth: usize) -> Result<Self, String> {
        let location = if pointer.is_empty() { "the top level" } else { pointer };
        if depth > MAX_DEPTH {
            return Err(format!("it is nested more than {MAX_DEPTH} levels deep"));
        }
        let Value::Object(keywords) = schema else {
            return Err(format!("expected a JSON object at {location}"));
        };

        let mut parsed = Self::default();
        for (keyword, value) in keywords {
            let fail = |expected: &str| format!("`{keyword}` at {location} must be {expected}");
            match keyword.as_str() {
                "title" | "description" | "default" | "$schema" => {}
                "type" => {
                    parsed.types = parse_types(value)
                        .ok_or_else(|| fail(&format!("one or several of {}", TYPES.join(", "))))?
                }
                "properties" => {
                    let Value::Object(properties) = value else { return Err(fail("an object of schemas")) };
                    for (name, property) in properties {
                        let pointer = format!("{pointer}/properties/{}", escape(name));
                        parsed
                            .properties
                            .insert(name.clone(), Self::parse_at(property, &pointer, depth + 1)?);
                    }
                }
                "required" => {
                    parsed.required = parse_strings(value).ok_or_else(|| fail("an array of names"))?
                }
                "additionalProperties" => {
                    parsed.additional = match value {
                        Value::Bool(true) => AdditionalProperties::Allowed,
                        Value::Bool(false) => AdditionalProperties::Forbidden,
                        other => {
                            let pointer = format!("{pointer}/additionalProperties");
                            AdditionalProperties::Matching(Box::new(Self::parse_at(
                                other,
                                &pointer,
                                depth + 1,
                            )?))
                        }
                    };
                }
                "items" => {
                    parsed.items =
                        Some(Box::new(Self::parse_at(value, &format!("{pointer}/items"), depth + 1)?));
                }
                "enum" => {
                    parsed.enum_values = Some(value.as_array().ok_or_else(|| fail("an array"))?.clone())
                }
                "minimum" => parsed.minimum = Some(value.as_f64().ok_or_else(|| fail("a number"))?),
                "maximum" => parsed.maximum = Some(value.as_f64().ok_or_else(|| fail("a number"))?),
                "pattern" => {
                    let pattern = value.as_str().ok_or_else(|| fail("a regular expression"))?;
                    let regex = RegexBuilder::new(pattern).size_limit(MAX_PATTERN_BYTES).build();
                    parsed.pattern = Some(regex.map_err(|e| fail(&format!("a regular expression: {e}")))?);
                }
                "secret" => parsed.secret = value.as_bool().ok_or_else(|| fail("true or false"))?,
                _ => {
                    return Err(format!(
                        "unsupported keyword `{keyword}` at {location}; supported: type, properties, \
                         required, additionalProperties, items, enum, minimum, maximum, pattern, \
                         secret"
                    ));
                }
            }
        }
        Ok(parsed)
    }

    /// Validates `data`. Returns one message per violation, as `/path: reason`.
    pub(crate) fn validate(&self, data: &Value) -> Vec<String> {
        let mut errors = Vec::new();
        self.check(data, &mut String::new(), &mut errors);
        if errors.len() > MAX_VALIDATION_ERRORS {
            errors.truncate(MAX_VALIDATION_ERRORS);
            errors.push("… and more".into());
        }
        errors
    }

    fn check(&self, value: &Value, pointer: &mut String, errors: &mut Vec<String>) {
        if errors.len() > MAX_VALIDATION_ERRORS {
            return;
        }

        let location = if pointer.is_empty() { "/" } else { pointer.as_str() };
        if secret::is_secret(value) {
            return;
        }
        if self.secret {
            errors.push(format!(
                "{location}: this is a secret: write {{\"$secret\": {{\"env\": \"NAME\"}}}} or {{\"$secret\": {{\"file\": \"/path\"}}}}, or seal it"
            ));
            return;
        }

        if !self.types.is_empty() && !self.types.iter().any(|t| has_type(value, t)) {
            errors.push(format!(
                "{location}: it is {}, and must be {}",
                type_of(value),
                self.types.join(" or ")
            ));
            return;
        }
        if let Some(allowed) = &self.enum_values
            && !allowed.contains(value)
        {
            errors.push(format!(
                "{location}: {} is not among {}",
                abbreviate(value),
                abbreviate(&Value::Array(allowed.clone()))
            ));
        }

        match value {
            Value::Number(number) => {
                let number = number.as_f64().unwrap_or(f64::NAN);
                if let Some(minimum) = self.minimum.filter(|minimum| number < *minimum) {
                    errors.push(format!(
                        "{location}: {} is less than the minimum {minimum}",
                        abbreviate(value)
                    ));
                }
                if let Some(maximum) = self.maximum.filter(|maximum| number > *maximum) {
                    errors.push(format!(
                        "{location}: {} is more than the maximum {maximum}",
                        abbreviate(value)
                    ));
                }
            }
            Value::String(text) => {
                if let Some(pattern) = self.pattern.as_ref().filter(|pattern| !pattern.is_match(text)) {
                    errors.push(format!("{location}: {} does not match `{pattern}`", abbreviate(value)));
                }
            }
            Value::Array(items) => {
                if let Some(schema) = &self.items {
                    for (i, item) in items.iter().enumerate() {
                        with_child_pointer(pointer, &i.to_string(), |pointer| {
                            schema.check(item, pointer, errors)
                        });
                    }
                }
            }
            Value::Object(object) => self.check_object(object, pointer, errors),
            Value::Null | Value::Bool(_) => {}
        }
    }

    fn check_object(&self, object: &Map<String, Value>, pointer: &mut String, errors: &mut Vec<String>) {
        let location = if pointer.is_empty() { "/" } else { pointer.as_str() };
        for name in self.required.iter().filter(|name| !object.contains_key(*name)) {
            errors.push(format!("{location}: `{name}` is missing"));
        }

        for (name, value) in object {
            match (self.properties.get(name), &self.additional) {
                (Some(schema), _) => {
                    with_child_pointer(pointer, name, |pointer| schema.check(value, pointer, errors))
                }
                (None, AdditionalProperties::Allowed) => {}
                (None, AdditionalProperties::Matching(schema)) => {
                    with_child_pointer(pointer, name, |pointer| schema.check(value, pointer, errors))
                }
                (None, AdditionalProperties::Forbidden) => {
                    let allowed: Vec<&str> = self.properties.keys().map(String::as_str).collect();
                    errors.push(format!(
                        "{pointer}/{}: unknown property; allowed: {}",
                        escape(name),
                        allowed.join(", ")
                    ));
                }
            }
        }
    }
}

/// Runs `step` with `name` temporarily appended to `pointer`.
fn with_child_pointer(pointer: &mut String, name: &str, step: impl FnOnce(&mut String)) {
    let length = pointer.len();
    pointer.push('/');
    pointer.push_str(&escape(name));
    step(pointer);
    pointer.truncate(length);
}

/// Escapes `name` as a reference token of a JSON pointer (RFC 6901).
pub(crate) fn escape(name: &str) -> String {
    name.replace('~', "~0").replace('/', "~1")
}

fn parse_types(value: &Value) -> Option<Vec<&'static str>> {
    let find_type = |name: &str| TYPES.into_iter().find(|t| *t == name);
    match value {
        Value::String(name) => Some(vec![find_type(name)?]),
        Value::Array(names) if !names.is_empty() => names.iter().map(|n| find_type(n.as_str()?)).collect(),
        _ => None,
    }
}

fn parse_strings(value: &Value) -> Option<Vec<String>> {
    value.as_array()?.iter().map(|item| item.as_str().map(str::to_owned)).collect()
}

fn type_of(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

/// Whether `value` has the JSON Schema type `name`. `integer` matches any number without a fraction,
/// including 1.0 (JSON Schema 2020-12, 6.1.1).
fn has_type(value: &Value, name: &str) -> bool {
    type_of(value) == name || (name == "integer" && value.as_f64().is_some_and(|n| n.fract() == 0.0))
}

/// Formats a value for an error message. Objects are hidden, because they can contain secrets.
fn abbreviate(value: &Value) -> String {
    if value.is_object() {
        return "this object".into();
    }
    let text = value.to_string();
    match text.char_indices().nth(60) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn validation_errors(schema: Value, data: Value) -> Vec<String> {
        Schema::parse(&schema).expect("a valid schema").validate(&data)
    }

    #[test]
    fn each_keyword_is_validated_at_its_path() {
        let schema = json!({
            "type": "object", "required": ["threshold"], "additionalProperties": false,
            "properties": {
                "threshold": {"type": "number", "minimum": 0, "maximum": 100},
                "mode": {"enum": ["fast", "safe"]},
                "name": {"type": ["string", "null"], "pattern": "^[a-z]+$"},
                "ports": {"type": "array", "items": {"type": "integer"}},
                "labels": {"additionalProperties": {"type": "string"}},
            }
        });
        let good =
            json!({"threshold": 1.5, "mode": "fast", "name": null, "ports": [1, 2.0], "labels": {"a": "b"}});
        assert_eq!(validation_errors(schema.clone(), good), Vec::<String>::new());
        let bad = json!({"mode": "slow", "name": "A1", "ports": [1, 2.5, "x"], "labels": {"a/b": 1}, "x": 0});
        assert_eq!(
            validation_errors(schema.clone(), bad),
            [
                "/: `threshold` is missing",
                r#"/mode: "slow" is not among ["fast","safe"]"#,
                r#"/name: "A1" does not match `^[a-z]+$`"#,
                "/ports/1: it is number, and must be integer",
                "/ports/2: it is string, and must be integer",
                "/labels/a~1b: it is number, and must be string",
                "/x: unknown property; allowed: labels, mode, name, ports, threshold",
            ]
        );
        assert_eq!(
            validation_errors(schema.clone(), json!({"threshold": -1})),
            ["/threshold: -1 is less than the minimum 0"]
        );
        assert_eq!(
            validation_errors(schema, json!({"threshold": 101})),
            ["/threshold: 101 is more than the maximum 100"]
        );
    }

    #[test]
    fn invalid_or_unsupported_schema_is_rejected() {
        for (schema, reason) in [
            (
                json!({"properties": {"a": {"minLength": 1}}}),
                "unsupported keyword `minLength` at /properties/a",
            ),
            (json!({"type": "objekt"}), "`type` at the top level must be one or several of object"),
            (json!({"pattern": "("}), "must be a regular expression"),
            (json!({"pattern": "(a{1000}){1000}"}), "must be a regular expression"),
            (json!({"items": true}), "expected a JSON object at /items"),
            (json!([]), "expected a JSON object at the top level"),
        ] {
            let error = Schema::parse(&schema).expect_err("invalid");
            assert!(error.contains(reason), "{error}");
        }
        let deep = (0..40).fold(json!({}), |inner, _| json!({"items": inner}));
        assert!(Schema::parse(&deep).expect_err("too deep").contains("more than 32 levels"));
    }

    #[test]
    fn plaintext_secret_is_rejected_and_not_revealed() {
        let schema = json!({"properties": {"password": {"type": "string", "secret": true}}});
        let errors = validation_errors(schema.clone(), json!({"password": "hunter2"}));
        assert_eq!(errors.len(), 1);
        assert!(
            errors[0].starts_with("/password: this is a secret") && !errors[0].contains("hunter2"),
            "{errors:?}"
        );
        assert!(validation_errors(schema, json!({"password": {"$secret": {"env": "PASSWORD"}}})).is_empty());
    }

    #[test]
    fn validation_errors_are_bounded() {
        let data = Value::Array((0..1000).map(|_| json!("x")).collect());
        let errors = validation_errors(json!({"items": {"type": "integer"}}), data);
        assert_eq!((errors.len(), errors[20].as_str()), (21, "… and more"));
    }
}
