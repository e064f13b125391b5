//! Builds the hints in JSON error messages: the expected form of a value, and the remedy.

use streamkeeper_types::text::time::TimestampFormat;

use super::JsonOptions;
use crate::codec::shorten;
use crate::column::Column;
use crate::csv::type_name;

/// Describes the expected form of a column's values.
pub(super) fn expected_form(column: &Column, options: &JsonOptions) -> String {
    let iso = options.timestamps == TimestampFormat::Iso8601;
    let form = match column {
        Column::Decimal { precision, scale, .. } => return format!("a DECIMAL({precision}, {scale})"),
        Column::Timestamp { zoned: false, .. } if iso => "a TIMESTAMP (yyyy-MM-ddTHH:mm:ss[.fraction])",
        Column::Timestamp { .. } if iso => "a TIMESTAMP_LTZ (yyyy-MM-ddTHH:mm:ss[.fraction]Z)",
        Column::Binary(_) => "a base64 string",
        Column::List { .. } => "an ARRAY",
        Column::Map { .. } => "a MAP, which is an object",
        Column::Row { .. } => "a ROW, which is an object",
        other => type_name(other),
    };
    form.to_owned()
}

/// The message for a type mismatch, with the expected form and the common causes.
#[cold]
pub(super) fn type_mismatch_message(column: &Column, value: &[u8], options: &JsonOptions) -> String {
    let text = value.strip_prefix(b"\"").and_then(|text| text.strip_suffix(b"\""));
    let iso = options.timestamps == TimestampFormat::Iso8601;
    let form = expected_form(column, options);
    let name = &options.name;
    let is_debezium = name.ends_with("debezium-json");
    let hint = match (column, text) {
        (Column::Decimal { .. }, Some(_)) if is_debezium => format!(
            "; Debezium encodes decimals as bytes, with the scale in the record's schema: make Kafka \
             Connect include the schema (value.converter.schemas.enable=true) and set \
             '{name}.schema-include' = 'true', or set Debezium's decimal.handling.mode=string"
        ),
        (Column::Timestamp { .. } | Column::Time(_), None)
            if is_debezium && value.first().is_some_and(u8::is_ascii_digit) =>
        {
            format!(
                "; Debezium encodes times as numbers, with the unit in the record's schema: make \
                 Kafka Connect include the schema (value.converter.schemas.enable=true) and set \
                 '{name}.schema-include' = 'true', or read a BIGINT and convert it with \
                 TO_TIMESTAMP_LTZ"
            )
        }
        (Column::Timestamp { .. }, None) if value.first().is_some_and(u8::is_ascii_digit) => {
            "; read a number of seconds or milliseconds as a BIGINT, and convert it with TO_TIMESTAMP_LTZ"
                .into()
        }
        (Column::Timestamp { .. }, Some(text)) if !iso && text.get(10) == Some(&b'T') => {
            format!("; times with a T need '{name}.timestamp-format.standard' = 'ISO-8601'")
        }
        (Column::Timestamp { .. }, Some(text)) if iso && text.get(10) == Some(&b' ') => {
            format!("; times with a space need '{name}.timestamp-format.standard' = 'SQL'")
        }
        (Column::Timestamp { zoned: false, .. }, Some([.., b'Z'])) => {
            "; a time that ends with Z is a TIMESTAMP_LTZ".into()
        }
        _ => String::new(),
    };
    format!("{} is not {form}{hint}", shorten(value))
}

/// The kind of record fragment that an invalid line seems to hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PartialRecord {
    /// A record whose end is missing.
    CutOff,
    /// One line of a record that spans several.
    SpansLines,
}

impl PartialRecord {
    /// Classifies an invalid line. `is_truncated` is true if the line ended too early.
    pub(super) fn classify(line: &[u8], is_truncated: bool) -> Option<Self> {
        let line = line.trim_ascii();
        let continues = matches!(line.last(), Some(b'{' | b'[' | b','));
        match line.first() {
            Some(b'{' | b'[') if is_truncated && !continues => Some(Self::CutOff),
            Some(b'"' | b'}') => Some(Self::SpansLines),
            _ if is_truncated => Some(Self::SpansLines),
            _ => None,
        }
    }
}

/// The hint for a line with a partial record. `is_truncated` is true if the line ended too early.
#[cold]
pub(super) fn partial_record_hint(line: &[u8], is_truncated: bool) -> &'static str {
    match PartialRecord::classify(line, is_truncated) {
        Some(PartialRecord::CutOff) => "; the record is cut off",
        Some(PartialRecord::SpansLines) => MULTI_LINE_HINT,
        None => "",
    }
}

const MULTI_LINE_HINT: &str = "; a record must be on one line: set 'json.multi-line' = 'true' for records that span lines, or \
 convert the file with `jq -c . FILE`";

/// The reason for which text after a line's last record is malformed.
pub(super) fn trailing_text_reason(text: &[u8]) -> String {
    format!("`{}` after a record is not JSON", shorten(text))
}
