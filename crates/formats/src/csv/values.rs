//! Parses a CSV field and appends the value to its column.

use streamkeeper_text::base64;
use streamkeeper_types::text::notation::{Notation, is_dash, number};
use streamkeeper_types::text::number::trim;
use streamkeeper_types::text::time::{TimestampFormat, parse_lenient_date};

use super::CsvOptions;
use crate::column::Column;
use crate::value_types::is_lossless;

/// Parses a field in the configured notation and appends it. Returns false if it does not match the column's
/// type. `plain` is a scratch buffer for the normalized number.
pub(super) fn push_localized(
    column: &mut Column,
    name: &str,
    value: &[u8],
    options: &CsvOptions,
    plain: &mut Vec<u8>,
) -> bool {
    let may_truncate = !options.exact || options.cuts_times;
    let value = match (&*column, options.notation_of(name)) {
        (Column::Date(_) | Column::Timestamp { .. }, Notation { dates: Some(order), .. }) => {
            return column.push_localized_time(value, order, may_truncate);
        }
        (_, Notation { decimal: Some(decimal), .. }) if column.is_number() && !is_non_finite(value) => {
            if is_dash(value) {
                column.push_null();
                return true;
            }
            plain.clear();
            if number(value, decimal, plain).is_none() {
                return false;
            }
            plain
        }
        _ => value,
    };
    (!options.exact || is_lossless(column, value, may_truncate)) && push_value(column, value, options)
}

/// Whether a field is NULL because it is empty, or because of `csv.null-literal` or `csv.missing-values`. `raw`
/// is the field with its quotes.
pub(super) fn is_null(
    column: &Column,
    is_nullable: bool,
    value: &[u8],
    raw: &[u8],
    options: &CsvOptions,
) -> bool {
    // A literal such as `\N` can contain the escape character.
    let is_null_text = options.null_text(is_nullable).is_some_and(|null| null == value || null == raw);
    let is_quoted = || options.quote.is_some_and(|quote| raw.contains(&quote));
    match column {
        // In quotes, the text is an empty array, or a single NULL element.
        Column::List { .. } | Column::Row { .. } => is_null_text && !is_quoted(),
        Column::Text(_) | Column::Binary(_) => is_null_text && !(value.is_empty() && is_quoted()),
        _ => is_null_text || options.is_missing_value(value),
    }
}

/// Whether a value is `NaN` or an infinity, which also count as numbers.
fn is_non_finite(value: &[u8]) -> bool {
    matches!(trim(value), b"NaN" | b"Infinity" | b"-Infinity")
}

/// Appends a field's value. Returns false if it does not match the column's type.
pub(super) fn push_value(column: &mut Column, value: &[u8], options: &CsvOptions) -> bool {
    match column {
        Column::Text(c) => {
            c.push(value);
            true
        }
        Column::Binary(c) => {
            let ok = base64::decode(value, &mut c.values);
            if ok {
                c.close();
            }
            ok
        }
        Column::Boolean(_) => column.push_boolean(trim(value)),
        Column::Date(c) => parse_lenient_date(value).map(|days| c.values.push(days as i32)).is_some(),
        Column::Time(_) => column.push_time(value, TimestampFormat::Sql),
        Column::Timestamp { .. } => column.push_time(trim(value), TimestampFormat::Sql),
        Column::List { item, .. } => {
            let ok = elements(value, options).all(|element| push_element(item, element, options));
            column.close_row();
            ok
        }
        Column::Row { .. } if value.is_empty() => {
            column.push_null();
            true
        }
        Column::Row { fields, .. } => {
            let mut elements = elements(value, options);
            let ok = fields.iter_mut().all(|field| match elements.next() {
                Some(element) => push_element(field, element, options),
                None => {
                    field.push_null();
                    options.ignore_parse_errors
                }
            });
            column.close_row();
            ok && elements.next().is_none()
        }
        // Do not trim a decimal: unlike other numbers, it allows no surrounding whitespace.
        Column::Decimal { .. } => column.push_number(value),
        _ => column.push_number(trim(value)),
    }
}

/// The elements of an array or a row; an empty text has none.
fn elements<'a>(value: &'a [u8], options: &'a CsvOptions) -> impl Iterator<Item = &'a [u8]> {
    let mut rest = (!value.is_empty()).then_some(value);
    std::iter::from_fn(move || {
        let text = rest.take()?;
        let Some(at) = memchr::memmem::find(text, &options.array_delimiter) else { return Some(text) };
        rest = Some(&text[at + options.array_delimiter.len()..]);
        Some(&text[..at])
    })
}

fn push_element(column: &mut Column, element: &[u8], options: &CsvOptions) -> bool {
    // An element has no quotes of its own, so an empty one is NULL by default only if it cannot be a value.
    let is_text = matches!(column, Column::Text(_) | Column::Binary(_));
    if options.null_text(!is_text) == Some(element) {
        column.push_null();
        return true;
    }
    push_value(column, element, options)
}

pub(crate) fn type_name(column: &Column) -> &'static str {
    match column {
        Column::Boolean(_) => "a BOOLEAN",
        Column::TinyInt(_) => "a TINYINT",
        Column::SmallInt(_) => "a SMALLINT",
        Column::Int(_) => "an INT",
        Column::BigInt(_) => "a BIGINT",
        Column::Float(_) => "a FLOAT",
        Column::Double(_) => "a DOUBLE",
        Column::Decimal { .. } => "a DECIMAL of the declared precision",
        Column::Date(_) => "a DATE (yyyy-MM-dd)",
        Column::Time(_) => "a TIME (HH:mm:ss)",
        Column::Timestamp { zoned: false, per_second: 1_000_000_000, .. } => {
            "a TIMESTAMP (yyyy-MM-dd HH:mm:ss[.fraction]) of the years 1678 to 2261, which nanoseconds cover"
        }
        Column::Timestamp { zoned: false, .. } => "a TIMESTAMP (yyyy-MM-dd HH:mm:ss[.fraction])",
        Column::Timestamp { .. } => "a TIMESTAMP_LTZ (yyyy-MM-dd HH:mm:ss[.fraction]Z)",
        Column::Binary(_) => "base64",
        Column::List { .. } => "an ARRAY of the declared type",
        Column::Row { .. } => "a ROW of the declared type",
        _ => "of the declared type",
    }
}
