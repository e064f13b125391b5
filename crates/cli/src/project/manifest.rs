//! Parses `project.yaml`: the project's name, the defaults of its variables, and its settings.

use std::collections::BTreeMap;
use std::rc::Rc;

use serde_json::Value;
use streamkeeper_dataflow::config::file::yaml_as_json;

use super::error_at;
use super::files::SourceFile;
use super::sql_file::check_setting;
use super::variables::Variables;
use crate::Failure;

pub(super) const MANIFEST_FILE: &str = "project.yaml";

const MAX_NAME_BYTES: usize = 100;

pub(super) struct Manifest {
    pub(super) name: String,
    pub(super) variables: Variables,
    pub(super) settings: Rc<[Setting]>,
}

/// A setting that applies to all SQL files, with its source location.
pub(super) struct Setting {
    pub(super) key: String,
    pub(super) value: String,
    pub(super) file: String,
    pub(super) line: u64,
}

impl Manifest {
    /// `assignments` are the values of `--var`.
    pub(super) fn parse(file: &SourceFile, assignments: &[String]) -> Result<Self, Failure> {
        let error = |key: &str, message: String| error_at(&file.name, file.line_of(key), message);
        let root = yaml_as_json(&file.text)
            .map_err(|reason| Failure::usage(format!("{} is not valid YAML: {reason}", file.name)))?;
        let mut keys = root.as_object().into_iter().flat_map(|entries| entries.keys());
        if let Some(key) = keys.find(|key| !["name", "variables", "settings"].contains(&key.as_str())) {
            return Err(error(key, format!("unknown key `{key}`: use name, variables or settings")));
        }

        let mut defaults = BTreeMap::new();
        for (name, value) in section(file, &root, "variables")? {
            // YAML would turn 007 into 7.
            let Value::String(text) = value else {
                return Err(error(name, format!("the variable `{name}` must be text: put it in quotes")));
            };
            defaults.insert(name.clone(), text.clone());
        }
        let variables = Variables::new(defaults, assignments)?;

        let mut settings = Vec::new();
        for (key, value) in section(file, &root, "settings")? {
            let text = match value {
                Value::String(text) => variables.expand_text(text),
                Value::Number(_) | Value::Bool(_) => Ok(value.to_string()),
                _ => Err(format!("the setting `{key}` must be a single value")),
            };
            let value = check_setting(key).and(text).map_err(|reason| error(key, reason))?;
            settings.push(Setting {
                key: key.clone(),
                value,
                file: file.name.clone(),
                line: file.line_of(key),
            });
        }

        let name = variables.expand_text(root["name"].as_str().unwrap_or_default());
        let name = name.map_err(|reason| error("name", reason))?;
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-');
        if name.is_empty() || name.len() > MAX_NAME_BYTES || !name.chars().all(is_allowed) {
            let message = format!("`name` must have 1 to {MAX_NAME_BYTES} letters, digits, `_` and `-`");
            return Err(error("name", message));
        }
        Ok(Self { name, variables, settings: settings.into() })
    }
}

/// The entries of an optional mapping.
fn section<'a>(
    file: &SourceFile,
    root: &'a Value,
    key: &str,
) -> Result<Vec<(&'a String, &'a Value)>, Failure> {
    match &root[key] {
        Value::Null => Ok(Vec::new()),
        Value::Object(entries) => Ok(entries.iter().collect()),
        _ => Err(error_at(&file.name, file.line_of(key), format!("`{key}` must have `name: value` lines"))),
    }
}
