//! Infers the columns of messages, such as the keys or values of a topic, from their schema or from a sample.

use std::collections::BTreeMap;

use serde_json::{Map, Value};
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::{DataType, Field, MAX_LENGTH, TypeKind};

use super::{InferredFormat, Sample, UserOptions, changes, csv, json};
use crate::format::Format;
use crate::options::Options;

/// The columns of messages, and the format options that they need.
#[derive(Debug, Default)]
pub struct MessageSchema {
    /// The columns, in the order of their first occurrence.
    pub columns: Vec<Field>,
    /// The options by their full names.
    pub options: Vec<(String, String)>,
}

/// Infers the columns of messages in the format that `options` name. It calls `sample` only if the format has
/// no schema. The single column of the `raw` format is named `raw_name`.
///
/// # Errors
/// When the schema or the sample is unavailable, or the format does not name its fields.
pub fn infer_messages(
    options: &Options<'_>,
    raw_name: &str,
    sample: impl FnOnce() -> Result<Vec<Vec<u8>>, ConnectorError>,
) -> Result<MessageSchema, ConnectorError> {
    let format = Format::from_options(options)?;
    let only_columns = |columns| Ok(MessageSchema { columns, options: Vec::new() });
    if let Some(registered) = format.registered_columns() {
        let (columns, unsupported) =
            registered.map_err(|error| ConnectorError::invalid(error.to_string()))?;
        for name in unsupported {
            options.warn(
                WarningKind::NoEffect,
                format_args!("the field `{name}` has no SQL type, so it is omitted"),
            );
        }
        return only_columns(columns);
    }

    let inferred = match &format {
        Format::Log(log) => return only_columns(crate::log::columns(log.name)),
        Format::Raw(_) => {
            let is_text = sample()?.iter().all(|message| std::str::from_utf8(message).is_ok());
            let data_type = if is_text { DataType::string() } else { TypeKind::Varbinary(MAX_LENGTH).into() };
            return only_columns(vec![Field::new(raw_name, data_type)]);
        }
        Format::Json(_) => infer_json(sample()?),
        Format::Changes(_) => changes::infer(options, sample()?.iter().map(Vec::as_slice)),
        Format::Csv(_) => infer_csv(options, &sample()?),
        _ => Err(format!("messages of format '{}' do not describe their fields", format.name())),
    };

    let inferred = inferred.map_err(ConnectorError::invalid)?;
    inferred.warnings.iter().for_each(|warning| options.warn(WarningKind::NoEffect, warning));
    let prefixed =
        inferred.options.into_iter().map(|(name, value)| (format!("{}{name}", options.prefix()), value));
    Ok(MessageSchema { columns: inferred.columns, options: prefixed.collect() })
}

/// Skips malformed messages, to which the job applies its own policy.
fn infer_json(mut messages: Vec<Vec<u8>>) -> Result<InferredFormat, String> {
    messages.retain(|message| {
        serde_json::from_slice::<Map<String, Value>>(message).is_ok()
            || serde_json::from_slice::<Vec<Map<String, Value>>>(message).is_ok()
    });
    messages.iter_mut().flatten().filter(|byte| **byte == b'\n').for_each(|byte| *byte = b' ');
    json::infer(&[Sample::of_lines(&messages)], 0)
}

fn infer_csv(options: &Options<'_>, messages: &[Vec<u8>]) -> Result<InferredFormat, String> {
    let mut declared = BTreeMap::from([("csv.ignore-first-line".to_owned(), "false".to_owned())]);
    for spec in crate::csv::OPTIONS {
        let name = format!("csv.{}", spec.name);
        declared.extend(options.get(&name).map(|value| (name, value.to_owned())));
    }
    let lines = Vec::from_iter(
        messages.iter().map(|message| message.strip_suffix(b"\n").unwrap_or(message).to_vec()),
    );
    let user_options = UserOptions::new(&declared).map_err(|error| error.to_string())?;
    csv::infer(&[Sample::of_lines(&lines)], None, &user_options, 0)
}
