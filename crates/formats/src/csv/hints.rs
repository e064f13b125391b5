//! Hints for CSV error messages: detects that a malformed record is probably a header, uses another
//! delimiter, or is an empty line.

use streamkeeper_types::schema::{Field, TypeKind};
use streamkeeper_types::text::number::trim;

use super::CsvOptions;
use super::scan::{Scan, scan_field};
use super::values::push_value;
use crate::codec::{shorten, unknown_column_reason};
use crate::column::Column;

/// The hint on how to skip a header.
pub(super) const SKIP_HEADER_HINT: &str = "'csv.ignore-first-line' = 'true' skips it";

/// Candidate delimiters, each with its spelling as an option value.
const DELIMITERS: [(u8, &str); 4] = [(b',', ","), (b';', ";"), (b'\t', "\\t"), (b'|', "|")];

/// The values of a record, as far as they can be parsed.
fn parse_values(options: &CsvOptions, record: &[u8]) -> Vec<Vec<u8>> {
    let mut values = Vec::new();
    let mut at = 0;
    let mut scratch = Vec::new();
    while let Ok((Scan::Field(end), is_unescaped)) = scan_field(options, record, at, true, &mut scratch) {
        values.push(if is_unescaped { scratch.clone() } else { record[at..end].to_vec() });
        if record.get(end) != Some(&options.delimiter) {
            break;
        }
        at = end + 1;
    }
    values
}

/// Reduces a name to lowercase letters and digits, so that `Order ID` matches `order_id`.
fn normalize_name(name: &str) -> String {
    name.chars().filter(|c| c.is_alphanumeric()).flat_map(char::to_lowercase).collect()
}

/// Whether most values of a record are the names of columns.
fn matches_column_names(columns: &[Field], values: &[Vec<u8>]) -> bool {
    let is_name = |value: &&Vec<u8>| {
        let name = normalize_name(&String::from_utf8_lossy(value));
        columns.iter().any(|column| normalize_name(&column.name) == name)
    };
    values.iter().filter(is_name).count() * 2 > values.len()
}

/// Whether a file's first line is a header. A header names the columns, or has words in numeric or time
/// columns.
pub(super) fn is_header(options: &CsvOptions, columns: &[Field], record: &[u8]) -> bool {
    let values = parse_values(options, record);
    let is_text = |kind: &TypeKind| {
        matches!(
            kind,
            TypeKind::Char(_) | TypeKind::Varchar(_) | TypeKind::Binary(_) | TypeKind::Varbinary(_)
        )
    };
    let is_word = |value: &[u8], column: &Field| {
        let value = trim(value);
        let is_boolean = value.eq_ignore_ascii_case(b"true") || value.eq_ignore_ascii_case(b"false");
        value.first().is_some_and(|byte| byte.is_ascii_alphabetic() || !byte.is_ascii())
            && !is_null(value)
            && options.null_literal.as_deref() != Some(value)
            && match column.data_type.kind {
                TypeKind::Boolean => !is_boolean,
                _ => !push_value(&mut Column::new(&column.data_type), value, options),
            }
    };
    let mut non_text =
        values.iter().zip(columns).filter(|(_, column)| !is_text(&column.data_type.kind)).peekable();
    // Single letters in string columns are as likely values as names.
    let may_be_names = non_text.peek().is_some() || values.iter().any(|value| value.len() > 1);
    may_be_names && matches_column_names(columns, &values)
        || values.len() == columns.len()
            && non_text.peek().is_some()
            && non_text.all(|(value, column)| is_word(value, column))
            && values.iter().all(|value| !trim(value).is_empty())
}

/// Whether a value is a common marker for NULL.
fn is_null(value: &[u8]) -> bool {
    let null_markers: [&[u8]; 8] = [b"", b"null", b"none", b"na", b"n/a", b"nan", b"\\N", b"-"];
    null_markers.iter().any(|null| value.eq_ignore_ascii_case(null))
}

/// A hint for a value that does not match its column's type.
pub(super) fn null_hint(options: &CsvOptions, value: &[u8]) -> String {
    if options.null_literal.is_some() || !is_null(value) {
        return String::new();
    }
    format!(" ('csv.null-literal' = '{}' reads it as NULL)", String::from_utf8_lossy(value))
}

/// The warning for a skipped footer.
pub(super) fn footer_warning(footer: &[u8]) -> String {
    let line = &footer[..memchr::memchr2(b'\n', b'\r', footer).unwrap_or(footer.len())];
    format!(
        "totals and notes at the end of a file are skipped, such as '{}'; /*+ \
         OPTIONS('csv.skip-footer' = 'false') */ reads them as rows",
        shorten(line)
    )
}

/// Describes the first header column that is missing from the inferred schema.
pub(super) fn find_unknown_column(header: &[String], columns: &[Field]) -> Option<String> {
    let is_unknown = |(at, name): &(usize, &String)| {
        **name != format!("column{at}") && columns.iter().all(|column| column.name != **name)
    };
    let (_, name) = header.iter().enumerate().find(is_unknown)?;
    Some(format!("column {}", unknown_column_reason(name)))
}

/// Counts the values that match their column's type.
fn count_matching_types(options: &CsvOptions, columns: &[Field], values: &[Vec<u8>]) -> usize {
    let fits = |(value, column): &(&Vec<u8>, &Field)| {
        push_value(&mut Column::new(&column.data_type), value, options)
    };
    values.iter().zip(columns).filter(fits).count()
}

/// A hint for a malformed record. `is_first` is true for the first record of a file.
pub(super) fn malformed_record_hint(
    options: &CsvOptions,
    columns: &[Field],
    record: &[u8],
    is_first: bool,
) -> String {
    if trim(record).is_empty() {
        return ": the line is empty ('csv.allow-comments' = 'true' skips empty lines)".into();
    }
    if record.starts_with(b"#") && !options.allow_comments {
        return ": it looks like a comment ('csv.allow-comments' = 'true' skips it)".into();
    }
    let split_with = |delimiter| parse_values(&CsvOptions { delimiter, ..options.clone() }, record);
    let configured_values = split_with(options.delimiter);
    let is_better = |values: Vec<Vec<u8>>| match (values.len(), configured_values.len()) {
        (1, _) => false,
        (count, found) if count == columns.len() && found == count => {
            count_matching_types(options, columns, &values)
                > count_matching_types(options, columns, &configured_values)
        }
        (count, found) => count == columns.len() || found == 1,
    };
    let better_delimiter =
        DELIMITERS.iter().find(|(byte, _)| *byte != options.delimiter && is_better(split_with(*byte)));
    match better_delimiter {
        Some((_, shown)) => {
            format!(": its fields seem to be separated by '{shown}' (set 'csv.field-delimiter' = '{shown}')")
        }
        None if is_first && is_header(options, columns, record) => {
            format!(": it looks like a header ({SKIP_HEADER_HINT})")
        }
        None if !is_first && matches_column_names(columns, &configured_values) => {
            ": it looks like a header, and is not the first line of its file: remove it and the \
             lines before it"
                .into()
        }
        None => String::new(),
    }
}
