//! `CONFIG('doc', 'key')` and `CONFIG_REVISION('doc')`, which read the live configuration.
//!
//! Both are constant between two checkpoint barriers, so they have no kernels: the operator substitutes their
//! values whenever a new configuration takes effect ([`bind_config`]).
//!
//! Invariant: they are non-deterministic, so they are never constant-folded before that substitution. An
//! expression that still contains one fails to evaluate.

use std::collections::BTreeSet;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, Int64Array, StringArray};
use serde_json::Value;
use streamkeeper_dataflow::data::live_config::ConfigSnapshot;
use streamkeeper_text::nearest;
use streamkeeper_types::schema::TypeKind;

use super::eval::Args;
use super::functions::signature::Volatility::ByBatch;
use super::functions::signature::{Function, ResultNullability, function, string};
use super::{EvalError, ScalarExpr};

/// The table entries of `CONFIG` and `CONFIG_REVISION`.
pub const TABLE: &[Function] = &[
    function(
        "CONFIG",
        "the value of a key in a live configuration document",
        "SS",
        string,
        ResultNullability::Always,
        fail_without_config,
    )
    .form("CONFIG('document', 'key')")
    .varies(ByBatch),
    function(
        "CONFIG_REVISION",
        "the revision of a live configuration document",
        "S",
        |_| TypeKind::BigInt,
        ResultNullability::Always,
        fail_without_config,
    )
    .form("CONFIG_REVISION('document')")
    .varies(ByBatch),
];

fn fail_without_config(_: &Args<'_>) -> Result<ArrayRef, EvalError> {
    Err(EvalError::new("CONFIG cannot be evaluated here: no live configuration is available"))
}

/// Whether the function `name` reads the configuration.
pub fn reads_config(name: &str) -> bool {
    TABLE.iter().any(|function| function.name == name)
}

/// The names of the documents that `expr` reads.
pub fn documents(expr: &ScalarExpr) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    visit(expr, &mut |document, _| {
        names.insert(document.to_owned());
    });
    names
}

/// Calls `on_call` with the document and key of each configuration call in `expr`. `CONFIG_REVISION` has no
/// key.
fn visit(expr: &ScalarExpr, on_call: &mut dyn FnMut(&str, Option<&str>)) {
    if let ScalarExpr::Call { function, args, .. } = expr
        && reads_config(function)
        && let Some(document) = args.first().and_then(text)
    {
        on_call(document, args.get(1).and_then(text));
    }
    expr.children().iter().for_each(|child| visit(child, on_call));
}

/// A warning for each document or key that `expr` reads and `config` lacks. A key that is set to null exists.
pub fn missing(expr: &ScalarExpr, config: &ConfigSnapshot) -> BTreeSet<String> {
    let mut warnings = BTreeSet::new();
    visit(expr, &mut |name, key| {
        let data = config.document(name).map(|document| &document.data).filter(|data| !data.is_null());
        warnings.extend(match (data, key) {
            (None, _) => Some(format!(
                "configuration document '{name}' does not exist, so CONFIG returns NULL; `streamkeeper config \
                 list` shows the documents"
            )),
            (Some(data), Some(key)) if find(data, key).is_none() => Some(format!(
                "configuration document '{name}' has no key '{key}', so CONFIG returns NULL{}",
                similar_key(data, key).map(|similar| format!("; did you mean '{similar}'?")).unwrap_or_default()
            )),
            _ => None,
        });
    });
    warnings
}

/// Suggests an existing key whose last segment is similar to that of `key`, and whose other segments are
/// equal.
fn similar_key(data: &Value, key: &str) -> Option<String> {
    let separator = if key.starts_with('/') { '/' } else { '.' };
    let (parent, last) = key.rsplit_once(separator).unwrap_or(("", key));
    let suggestion =
        nearest(last, find(data, parent)?.as_object()?.keys().map(String::as_str), last.len().div_ceil(4))?;
    Some(format!("{}{suggestion}", &key[..key.len() - last.len()]))
}

/// Replaces the configuration calls in `expr` with their values in `config`.
pub fn bind_config(expr: &ScalarExpr, config: &ConfigSnapshot) -> ScalarExpr {
    expr.rewrite(&|node| match &node {
        ScalarExpr::Call { function, args, data_type } if reads_config(function) => {
            let document = args.first().and_then(text).and_then(|name| config.document(name));
            let value: ArrayRef = if *function == "CONFIG" {
                let key = args.get(1).and_then(text);
                let value = document.zip(key).and_then(|(document, key)| lookup(&document.data, key));
                Arc::new(StringArray::from(vec![value]))
            } else {
                let revision = document.and_then(|document| i64::try_from(document.revision).ok());
                Arc::new(Int64Array::from(vec![revision]))
            };
            ScalarExpr::Literal { value, data_type: data_type.clone() }
        }
        _ => node,
    })
}

/// The value of a string literal, looking through the cast that coercion may have added.
pub fn text(expr: &ScalarExpr) -> Option<&str> {
    match expr {
        ScalarExpr::Literal { value, .. } => {
            let value = value.as_string_opt::<i32>()?;
            value.is_valid(0).then(|| value.value(0))
        }
        ScalarExpr::Cast { input, .. } => text(input),
        _ => None,
    }
}

/// The value at `key`. The key is a JSON pointer (RFC 6901) if it begins with `/` or is empty, and otherwise
/// a dot-separated path of names and indices.
fn find<'a>(data: &'a Value, key: &str) -> Option<&'a Value> {
    if key.is_empty() || key.starts_with('/') {
        return data.pointer(key);
    }
    key.split('.').try_fold(data, |value, name| match value {
        Value::Object(object) => object.get(name),
        Value::Array(items) => items.get(name.parse::<usize>().ok()?),
        _ => None,
    })
}

/// The value at `key` as `CONFIG` returns it: a string unquoted, null as NULL, anything else as JSON.
fn lookup(data: &Value, key: &str) -> Option<String> {
    match find(data, key)? {
        Value::Null => None,
        Value::String(text) => Some(text.clone()),
        other => Some(other.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use streamkeeper_dataflow::data::live_config::ConfigDocument;

    use super::*;
    use crate::expr::{call, literal_string};

    #[test]
    fn values_are_looked_up_by_dotted_key_or_json_pointer() {
        let data = json!({"a": {"b.c": 1.50, "list": [{"x": "y"}, null]}, "flag": true, "a/b": "slash"});
        for (key, expected) in [
            ("flag", Some("true")),
            ("a.list.0.x", Some("y")),
            ("a.list.1", None),
            ("a.list.2", None),
            ("/a/b.c", Some("1.5")),
            ("/a~1b", Some("slash")),
            ("a.list", Some(r#"[{"x":"y"},null]"#)),
            ("b", None),
            ("flag.x", None),
        ] {
            assert_eq!(lookup(&data, key).as_deref(), expected, "{key}");
        }
    }

    #[test]
    fn missing_documents_and_keys_are_reported() {
        let document = ConfigDocument { revision: 1, data: json!({"limits": {"maximum": 5}, "none": null}) };
        let config = ConfigSnapshot::from_iter([("rules".to_owned(), document)]);
        let warnings = |name, key| {
            let read =
                call("CONFIG", vec![literal_string(name), literal_string(key)]).expect("valid arguments");
            missing(&read, &config).into_iter().collect::<String>()
        };
        assert_eq!(warnings("shared/rules", "limits.maximum") + &warnings("rules", "none"), "");
        assert!(warnings("rule", "none").contains("'rule' does not exist"));
        assert!(warnings("rules", "limits.maximun").ends_with("did you mean 'limits.maximum'?"));
        assert!(warnings("rules", "/limit").ends_with("did you mean '/limits'?"));
    }

    #[test]
    fn config_calls_are_replaced_by_their_values() {
        let threshold = call("CONFIG", vec![literal_string("rules"), literal_string("threshold")])
            .expect("valid arguments");
        let revision = call("CONFIG_REVISION", vec![literal_string("rules")]).expect("valid arguments");
        assert!(!threshold.is_constant() && !revision.is_constant());
        assert_eq!(documents(&threshold), BTreeSet::from(["rules".to_owned()]));
        let document = ConfigDocument { revision: 7, data: json!({"threshold": 5}) };
        let config = ConfigSnapshot::from_iter([("rules".to_owned(), document)]);
        let shown = |config| {
            (bind_config(&threshold, config).to_string(), bind_config(&revision, config).to_string())
        };
        assert_eq!(shown(&config), ("'5':STRING".into(), "7:BIGINT".into()));
        assert_eq!(shown(&ConfigSnapshot::default()), ("null:STRING".into(), "null:BIGINT".into()));
    }
}
