//! Flink's `json` format. A line holds one object per row: a single object, several, or an array of them.
//!
//! Unknown fields are skipped, missing fields are NULL, and the last of duplicate fields wins. Empty lines
//! are skipped.
mod advice;
mod changes;
mod connect;
mod decode;
mod dialect;
mod encode;
mod fast;
mod layout;
mod object_writer;
mod origin;
mod parser;
mod shape;
mod template;
mod values;

use streamkeeper_text::Charset;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::{DataType, Field, TypeKind};
use streamkeeper_types::text::time::TimestampFormat;

use crate::declared::{OptionSpec, choice, flag, needless, text};
use crate::options::Options;
use crate::scalars::TimestampSyntax;
pub(crate) use changes::{
    CANAL_OPTIONS, ChangeDecoder, ChangeEncoder, ChangeOptions, DEBEZIUM_OPTIONS, NAMES as CHANGE_LOGS,
};
pub(crate) use decode::JsonDecoder;
pub(crate) use encode::write_array;
pub use encode::{JsonEncoder, write_string};
pub use object_writer::ObjectWriter;
pub use origin::metadata_type;
pub(crate) use shape::{Shape, ShapeError};

/// What to do with a map entry whose key is NULL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum MapNullKey {
    Fail,
    Drop,
    Literal(String),
}

pub const OPTIONS: &[OptionSpec] = &[
    flag("fail-on-missing-field", "false", "otherwise a missing field is NULL"),
    flag("ignore-parse-errors", "false", ""),
    choice(
        "timestamp-format.standard",
        &["SQL", "ISO-8601", "ANY"],
        "a space (`SQL`) or a `T` (`ISO-8601`) between date and time. `ANY`, which is not in Flink, \
         reads both, also with an offset such as `+01:00`",
    ),
    flag("multi-line", "false", "a record may span several lines. For `filesystem` only; not in Flink"),
    text("charset", "`UTF-8`", "[charset](#charsets) of files, such as `windows-1252`; not in Flink"),
    choice("map-null-key.mode", &["FAIL", "DROP", "LITERAL"], "what to write for a NULL key of a map"),
    text("map-null-key.literal", "`null`", "what `LITERAL` writes"),
    flag("encode.decimal-as-plain-number", "false", ""),
    flag("encode.ignore-null-fields", "false", ""),
    needless("decode.json-parser.enabled"),
];

/// Flink's `json.*` options.
#[derive(Debug, Clone)]
pub struct JsonOptions {
    pub(crate) fail_on_missing_field: bool,
    pub ignore_parse_errors: bool,
    pub timestamps: TimestampFormat,
    /// Times are accepted in any notation.
    pub(crate) accepts_any_time_notation: bool,
    /// Line ends are ordinary whitespace, so a record may span lines.
    pub multi_line: bool,
    pub(crate) charset: Charset,
    pub(crate) map_null_key: MapNullKey,
    pub(crate) plain_decimals: bool,
    /// Doubles are written in human-readable form, avoiding exponents.
    pub(crate) plain_doubles: bool,
    pub(crate) ignore_null_fields: bool,
    /// The types were inferred: a value that cannot be stored losslessly is malformed.
    pub(crate) exact: bool,
    /// Whether the query reads all columns, as `SELECT *` does. If so, a top-level field without a column is
    /// lost data, which an inferred table rejects.
    pub(crate) reads_all_columns: bool,
    /// Despite `exact`, a time may be truncated to its column's precision.
    pub cuts_times: bool,
    /// Accepts ISO 8601 times regardless of `timestamps`, because Debezium writes zoned times that way.
    pub(crate) accepts_iso_times: bool,
    /// The prefix of the option names, for hints in error messages.
    pub name: String,
}

impl Default for JsonOptions {
    fn default() -> Self {
        Self {
            fail_on_missing_field: false,
            ignore_parse_errors: false,
            timestamps: TimestampFormat::Sql,
            accepts_any_time_notation: false,
            multi_line: false,
            charset: Charset::UTF_8,
            map_null_key: MapNullKey::Fail,
            plain_decimals: false,
            plain_doubles: false,
            ignore_null_fields: false,
            exact: false,
            reads_all_columns: false,
            cuts_times: false,
            accepts_iso_times: false,
            name: "json".into(),
        }
    }
}

impl JsonOptions {
    /// Parses the full set of JSON options, prefixed with the name of `format`.
    pub fn from_options(options: &Options<'_>, format: &str) -> Result<Self, ConnectorError> {
        let name = |option: &str| format!("{format}.{option}");
        let fail_on_missing_field = options.bool(&name("fail-on-missing-field"), false)?;
        let ignore_parse_errors = options.bool(&name("ignore-parse-errors"), false)?;
        if fail_on_missing_field && ignore_parse_errors {
            return Err(ConnectorError::invalid(
                "json.fail-on-missing-field and json.ignore-parse-errors shouldn't both be true: set one of them to \
                 false",
            ));
        }
        let (timestamps, accepts_any_time_notation) =
            match options.get(&name("timestamp-format.standard")).unwrap_or("SQL") {
                "SQL" => (TimestampFormat::Sql, false),
                "ISO-8601" => (TimestampFormat::Iso8601, false),
                "ANY" => (TimestampFormat::Iso8601, true),
                other => {
                    return Err(options.invalid(
                        &name("timestamp-format.standard"),
                        other,
                        "one of SQL, ISO-8601, ANY",
                    ));
                }
            };
        let literal = options.get(&name("map-null-key.literal")).unwrap_or("null");
        let map_null_key = match options.get(&name("map-null-key.mode")).unwrap_or("FAIL") {
            mode if mode.eq_ignore_ascii_case("fail") => MapNullKey::Fail,
            mode if mode.eq_ignore_ascii_case("drop") => MapNullKey::Drop,
            mode if mode.eq_ignore_ascii_case("literal") => MapNullKey::Literal(literal.to_owned()),
            other => {
                return Err(options.invalid(&name("map-null-key.mode"), other, "one of FAIL, DROP, LITERAL"));
            }
        };
        Ok(Self {
            fail_on_missing_field,
            ignore_parse_errors,
            timestamps,
            accepts_any_time_notation,
            multi_line: options.is_of("filesystem") && options.bool(&name("multi-line"), false)?,
            charset: crate::charset::parse_for_files(options, format)?,
            map_null_key,
            plain_decimals: options.bool(&name("encode.decimal-as-plain-number"), false)?,
            plain_doubles: false,
            ignore_null_fields: options.bool(&name("encode.ignore-null-fields"), false)?,
            exact: false,
            reads_all_columns: false,
            cuts_times: false,
            accepts_iso_times: false,
            name: format!("{}{format}", options.prefix()),
        })
    }

    /// The timestamp syntax that the fast paths accept.
    #[inline]
    fn timestamp_syntax(&self) -> TimestampSyntax {
        let separators = match self.timestamps {
            _ if self.accepts_any_time_notation => *b" T",
            TimestampFormat::Sql if self.accepts_iso_times => *b" T",
            TimestampFormat::Sql => *b"  ",
            TimestampFormat::Iso8601 => *b"TT",
        };
        TimestampSyntax { separators, may_truncate: self.cuts_times || !self.exact }
    }

    /// Whether a field without a column is reported, in an object at this depth. A record has depth 1.
    #[inline]
    fn reports_unknown_fields(&self, depth: usize) -> bool {
        self.exact && (depth > 1 || self.reads_all_columns)
    }
}

/// Rejects columns that JSON cannot represent: maps with non-string keys.
pub fn check(columns: &[Field]) -> Result<(), ConnectorError> {
    columns.iter().try_for_each(|column| check_type(&column.name, &column.data_type))
}

fn check_type(column: &str, data_type: &DataType) -> Result<(), ConnectorError> {
    match &data_type.kind {
        TypeKind::Map(key, _) | TypeKind::Multiset(key)
            if !matches!(key.kind, TypeKind::Char(_) | TypeKind::Varchar(_)) =>
        {
            Err(ConnectorError::invalid(format!(
                "column `{column}`: JSON format doesn't support non-string as key type of map. The type is: {data_type}"
            )))
        }
        TypeKind::Map(_, value) => check_type(column, value),
        TypeKind::Array(item) => check_type(column, item),
        TypeKind::Row(fields) => fields.iter().try_for_each(|f| check_type(column, &f.data_type)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests;
