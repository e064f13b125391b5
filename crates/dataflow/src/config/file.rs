//! `streamkeeper.yaml`: Flink's configuration keys, flat (`parallelism.default: 2`) or nested.

use std::path::{Path, PathBuf};

use serde_json::Value;
use yaml_rust2::parser::Parser;
use yaml_rust2::{Event, Yaml, YamlLoader};

use super::numbers::check_number;
use crate::base::error::ConfigError;

/// Maximum size of a configuration file.
const MAX_BYTES: u64 = 256 * 1024;

/// Maximum indentation. Each nesting level takes at least one column, so this bounds the parser's recursion.
const MAX_INDENT: usize = 200;

/// The configuration file to read: `$STREAMKEEPER_CONF`, or else `streamkeeper.yaml` in the current directory
/// if it exists.
pub fn path() -> Option<PathBuf> {
    if let Some(path) = std::env::var_os("STREAMKEEPER_CONF") {
        return Some(path.into());
    }
    let default = PathBuf::from("streamkeeper.yaml");
    default.exists().then_some(default)
}

/// Reads a configuration file, and returns its keys and values in file order.
///
/// # Errors
/// When it cannot be read, is larger than 256 KiB, or is not a YAML document of keys and values.
pub fn read(path: &Path) -> Result<Vec<(String, String)>, ConfigError> {
    read_with(path, parse)
}

/// Like [`read`], for values that are passed on to Flink. Lists become JSON, which Flink parses as YAML, so
/// they may contain maps and semicolons. Keys without a value are omitted.
///
/// # Errors
/// As [`read`].
pub fn read_for_flink(path: &Path) -> Result<Vec<(String, String)>, ConfigError> {
    read_with(path, |text| parse_for(Engine::Flink, text))
}

/// The engine that interprets a file's values.
#[derive(Clone, Copy, PartialEq)]
enum Engine {
    Streamkeeper,
    Flink,
}

fn read_with<T>(path: &Path, parse: fn(&str) -> Result<T, String>) -> Result<T, ConfigError> {
    let fail = |reason: String| ConfigError::from(format!("configuration file {}: {reason}", path.display()));
    let text = streamkeeper_text::read_file(path, MAX_BYTES).map_err(|e| fail(e.to_string()))?;
    parse(&text).map_err(|reason| fail(missing_space_hint(&text).unwrap_or(reason)))
}

/// Looks for a line such as `key:value` or `key=value`, to explain why a document cannot be parsed.
fn missing_space_hint(text: &str) -> Option<String> {
    let is_key = |key: &str| {
        !key.is_empty() && key.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_'))
    };
    text.lines().zip(1..).find_map(|(line, number): (&str, usize)| {
        let (key, rest) = line.trim().split_at(line.trim().find([':', '='])?);
        let value = rest[1..].trim_start();
        let is_wrong = is_key(key.trim_end()) && !value.is_empty() && !rest.starts_with(": ");
        let key = key.trim_end();
        is_wrong.then(|| {
            format!("line {number}: expected a colon and a space between key and value, as in `{key}: …`")
        })
    })
}

fn check_depth(text: &str) -> Result<(), String> {
    let indent = |line: &str| line.len() - line.trim_start_matches([' ', '-', '?', ':']).len();
    if let Some(at) = text.lines().position(|line| indent(line) > MAX_INDENT) {
        return Err(format!("line {} is nested too deeply: its indent is over {MAX_INDENT} columns", at + 1));
    }
    Ok(())
}

/// Converts one YAML document to the equivalent JSON value.
///
/// # Errors
/// When it is not valid YAML, has no JSON equivalent, or has aliases, which can expand without bound.
pub fn yaml_as_json(text: &str) -> Result<Value, ConfigError> {
    check_depth(text)?;
    let mut parser = Parser::new_from_str(text);
    loop {
        match parser.next_token().map_err(|e| e.to_string())? {
            (Event::StreamEnd, _) => break,
            (Event::Alias(_), marker) => {
                return Err(format!("line {}: aliases are not supported", marker.line()).into());
            }
            _ => {}
        }
    }
    match YamlLoader::load_from_str(text).map_err(|e| e.to_string())?.as_slice() {
        [document] => Ok(to_json(document)?),
        documents => Err(format!("expected one document, but found {}", documents.len()).into()),
    }
}

fn to_json(value: &Yaml) -> Result<Value, String> {
    Ok(match value {
        Yaml::Null => Value::Null,
        Yaml::Boolean(flag) => (*flag).into(),
        Yaml::Integer(number) => (*number).into(),
        Yaml::Real(text) => match value.as_f64().filter(|number| number.is_finite()) {
            // Prefer parsing the text as JSON, which preserves all digits of an integer that `f64` would
            // round.
            Some(number) => {
                check_number(text)?;
                text.parse().unwrap_or_else(|_| number.into())
            }
            None => return Err(format!("`{text}` is not a finite number; quote it")),
        },
        Yaml::String(text) => text.as_str().into(),
        Yaml::Array(items) => items.iter().map(to_json).collect::<Result<_, _>>()?,
        Yaml::Hash(map) => {
            let entry =
                |(key, value)| Ok((scalar_text(key).ok_or("a key is not a string")?, to_json(value)?));
            Value::Object(map.iter().map(entry).collect::<Result<_, String>>()?)
        }
        Yaml::Alias(_) | Yaml::BadValue => return Err("a value does not match its tag".to_owned()),
    })
}

fn parse(text: &str) -> Result<Vec<(String, String)>, String> {
    parse_for(Engine::Streamkeeper, text)
}

fn parse_for(engine: Engine, text: &str) -> Result<Vec<(String, String)>, String> {
    check_depth(text)?;
    let documents = YamlLoader::load_from_str(text).map_err(|e| e.to_string())?;
    let mut entries = Vec::new();
    for document in &documents {
        flatten(engine, "", document, &mut entries)?;
    }
    Ok(entries)
}

fn flatten(
    engine: Engine,
    prefix: &str,
    value: &Yaml,
    into: &mut Vec<(String, String)>,
) -> Result<(), String> {
    let text = match value {
        Yaml::Hash(map) => {
            for (key, value) in map {
                let key =
                    scalar_text(key).ok_or_else(|| format!("a key below `{prefix}` is not a string"))?;
                let path = if prefix.is_empty() { key } else { format!("{prefix}.{key}") };
                flatten(engine, &path, value, into)?;
            }
            return Ok(());
        }
        Yaml::Null if prefix.is_empty() || engine == Engine::Flink => return Ok(()),
        Yaml::Array(_) if engine == Engine::Flink => Some(to_json(value)?.to_string()),
        Yaml::Array(items) => {
            let items: Option<Vec<String>> = items.iter().map(scalar_text).collect();
            items.map(|items| items.join(";"))
        }
        other => scalar_text(other),
    };
    match text {
        Some(text) if !prefix.is_empty() => into.push((prefix.to_owned(), text)),
        _ => return Err(format!("`{prefix}` is neither a value nor a group of keys")),
    }
    Ok(())
}

fn scalar_text(value: &Yaml) -> Option<String> {
    match value {
        Yaml::String(text) | Yaml::Real(text) => Some(text.clone()),
        Yaml::Integer(number) => Some(number.to_string()),
        Yaml::Boolean(flag) => Some(flag.to_string()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::{missing_space_hint, parse, yaml_as_json};

    #[test]
    fn yaml_keeps_its_types_as_json() {
        let value = yaml_as_json("n: 7\nrate: .5\nid: '007'\nhosts: [a, ~]\n1: {on: true}\n");
        let expected =
            serde_json::json!({"n": 7, "rate": 0.5, "id": "007", "hosts": ["a", null], "1": {"on": true}});
        assert_eq!(value, Ok(expected));
        for text in ["", "a: 1\n---\nb: 2", "a: &x 1\nb: *x", "a: .inf", "a: 1\na: 2", &"- ".repeat(50_000)] {
            assert!(yaml_as_json(text).is_err(), "{text:.40}");
        }
    }

    #[test]
    fn flat_and_nested_keys_are_equivalent() {
        let flat = parse("parallelism.default: 2\nexecution.checkpointing.interval: 10s\n")
            .expect("the text is valid");
        let nested = parse("parallelism:\n  default: 2\nexecution:\n  checkpointing:\n    interval: 10s\n")
            .expect("the text is valid");
        assert_eq!(flat, nested);
        assert_eq!(flat[0], ("parallelism.default".to_owned(), "2".to_owned()));
        assert_eq!(parse("# nothing\n"), Ok(vec![]));
        assert!(parse("- a\n- b\n").is_err());
        assert!(parse("a: [1, {b: 2}]\n").is_err());
    }

    #[test]
    fn missing_space_after_key_is_reported_with_its_line() {
        let found = |text: &str| parse(text).err().and_then(|_| missing_space_hint(text));
        for (text, line, key) in [
            ("parallelism.default:2\n", 1, "parallelism.default"),
            ("a: 1\n# b:2\nc:3\n", 3, "c"),
            ("a: 1\nstate.dir = /x\n", 2, "state.dir"),
        ] {
            let message = found(text).expect(text);
            assert!(
                message.starts_with(&format!("line {line}: ")) && message.contains(&format!("`{key}: …`")),
                "{message}"
            );
        }
        assert_eq!(found("- a\n- b\n"), None);
        assert_eq!(found("a: http://b\n"), None);
    }

    #[test]
    fn deeply_nested_documents_are_rejected() {
        for level in ["- ", "? ", "[", "{a: "] {
            assert!(parse(&level.repeat(50_000)).is_err(), "{level}");
        }
    }
}
