//! Parses the configuration documents of a project, and their schemas.

use std::collections::BTreeMap;

use serde_json::Value;
use streamkeeper_coordination::config::Scope;
use streamkeeper_dataflow::config::file::yaml_as_json;
use streamkeeper_dataflow::config::numbers::check_json_numbers;

use super::files::{DOCUMENTS_PREFIX, SourceFile, has_extension};
use super::variables::{OPENING, Variables};
use super::{Content, Kind, Object, error_at};
use crate::Failure;

/// What a schema's file has before its extension, after the name of its document.
const SCHEMA_SUFFIX: &str = ".schema";

/// A configuration document.
pub(crate) struct Document {
    pub(crate) scope: Scope,
    pub(crate) data: Value,
    pub(crate) schema: Option<Value>,
}

pub(super) fn parse(files: &[&SourceFile], variables: &Variables) -> Result<Vec<Object>, Failure> {
    let mut schemas = BTreeMap::new();
    for file in files {
        if let Some(name) = name_of(file).strip_suffix(SCHEMA_SUFFIX)
            && let Some(other) = schemas.insert(name, file)
        {
            return Err(error_at(&file.name, 1, format!("`{name}` already has the schema {}", other.name)));
        }
    }

    let mut objects = Vec::new();
    for file in files.iter().filter(|file| !name_of(file).ends_with(SCHEMA_SUFFIX)) {
        let scope = Scope::parse(name_of(file)).map_err(|error| error_at(&file.name, 1, error))?;
        let name = match &scope {
            Scope::Shared(name) if name != "alerts" => name.clone(),
            other => other.to_string(),
        };
        let schema =
            schemas.remove(name_of(file)).map(|schema| parse_value(schema, variables)).transpose()?;
        let content = Content::Document(Document { scope, data: parse_value(file, variables)?, schema });
        let file = file.name.clone();
        objects.push(Object { kind: Kind::Document, name, file, line: 1, inputs: Vec::new(), content });
    }

    match schemas.pop_first() {
        Some((name, file)) => {
            Err(error_at(&file.name, 1, format!("there is no document `{name}` for this schema")))
        }
        None => Ok(objects),
    }
}

/// The file's path without the directory of the documents, and without its extension.
fn name_of(file: &SourceFile) -> &str {
    let path = file.path.strip_prefix(DOCUMENTS_PREFIX).unwrap_or(&file.path);
    path.rsplit_once('.').map_or(path, |(name, _)| name)
}

fn parse_value(file: &SourceFile, variables: &Variables) -> Result<Value, Failure> {
    let mut value = if has_extension(&file.path, &["json"]) {
        let value = serde_json::from_str(&file.text)
            .map_err(|error| error_at(&file.name, error.line() as u64, format!("invalid JSON: {error}")))?;
        check_json_numbers(&file.text)
            .map_err(|reason| Failure::usage(format!("{}: {reason}", file.name)))?;
        value
    } else {
        yaml_as_json(&file.text)
            .map_err(|reason| Failure::usage(format!("{} is not valid YAML: {reason}", file.name)))?
    };
    expand_strings(&mut value, file, variables)?;
    Ok(value)
}

fn expand_strings(value: &mut Value, file: &SourceFile, variables: &Variables) -> Result<(), Failure> {
    match value {
        Value::String(text) => {
            *text = variables.expand_text(text).map_err(|reason| {
                let mut references =
                    text.match_indices(OPENING).filter_map(|(at, _)| text[at..].split_inclusive('}').next());
                let invalid = references.find(|reference| variables.expand_text(reference).is_err());
                error_at(&file.name, file.line_of(invalid.unwrap_or(OPENING)), reason)
            })?;
            Ok(())
        }
        Value::Array(items) => items.iter_mut().try_for_each(|item| expand_strings(item, file, variables)),
        Value::Object(fields) => {
            fields.values_mut().try_for_each(|field| expand_strings(field, file, variables))
        }
        _ => Ok(()),
    }
}
