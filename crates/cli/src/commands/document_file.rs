//! Reads a configuration document from JSON or YAML.

use std::path::Path;

use serde_json::Value;
use streamkeeper_coordination::document::MAX_BYTES;
use streamkeeper_dataflow::config::file::yaml_as_json;
use streamkeeper_dataflow::config::numbers::check_json_numbers;

use crate::Failure;

/// Parses JSON or YAML. Text that starts like JSON must be JSON, since YAML would accept many of its typos.
pub(super) fn parse(source_name: &str, text: &str) -> Result<Value, Failure> {
    match serde_json::from_str(text) {
        Ok(value) => {
            check_json_numbers(text).map_err(|reason| Failure::usage(format!("{source_name}: {reason}")))?;
            Ok(value)
        }
        Err(error) if text.trim_start().starts_with(['{', '[']) => {
            Err(Failure::usage(format!("{source_name} is not valid JSON: {error}")))
        }
        Err(_) => parse_yaml(source_name, text),
    }
}

fn parse_yaml(source_name: &str, text: &str) -> Result<Value, Failure> {
    yaml_as_json(text).map_err(|error| Failure::usage(format!("{source_name} is not valid YAML: {error}")))
}

pub(crate) fn read_document(path: &Path) -> Result<Value, Failure> {
    let is_yaml = path.extension().is_some_and(|extension| extension == "yaml" || extension == "yml");
    (if is_yaml { parse_yaml } else { parse })(&path.display().to_string(), &read_text(path)?)
}

pub(super) fn read_text(path: &Path) -> Result<String, Failure> {
    let read = if path == Path::new("-") {
        streamkeeper_text::read(std::io::stdin().lock(), MAX_BYTES as u64)
    } else {
        streamkeeper_text::read_file(path, MAX_BYTES as u64)
    };
    read.map_err(|e| Failure::usage(format!("cannot read {}: {e}", path.display())))
}
