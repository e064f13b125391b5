//! Encodes rows as CSV, quoting exactly as Jackson's generator does.
//!
//! Jackson always quotes a string of more than 24 characters. It quotes a shorter one if it contains any
//! character up to the greatest of delimiter, quote and line end (with the defaults, this includes spaces and
//! `+`). Numbers, booleans and the null literal are never quoted.

use arrow::array::{Array, RecordBatch};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_text::base64;
use streamkeeper_types::schema::Field;
use streamkeeper_types::text::number::{
    strip_trailing_zeros, write_decimal_java, write_decimal_plain, write_f32, write_f64, write_i64,
    write_plain_f64,
};
use streamkeeper_types::text::time::{TimestampFormat, write_date, write_time, write_timestamp};

use super::CsvOptions;
use crate::cells::{Column, TypedArray};
use crate::codec::Encoder;

/// Strings with more UTF-16 units than this are always quoted.
const MAX_UNQUOTED_CHARS: usize = 24;

/// Whether a spreadsheet would run this field, which quotes do not prevent. Dashes alone, a number and a telephone
/// number are no formulas. The web UI and the Python package have the same rule.
fn is_formula(text: &[u8]) -> bool {
    let is_digits = |text: &[u8]| text.iter().all(|byte| byte.is_ascii_digit() || b" .,()".contains(byte));
    match text.trim_ascii_start() {
        [b'=' | b'@', _, ..] => true,
        [b'+' | b'-', rest @ ..] => !is_digits(rest) && rest.iter().any(|byte| *byte != b'-'),
        _ => false,
    }
}

/// Encodes rows of a fixed list of columns.
pub struct CsvEncoder {
    options: CsvOptions,
    column_count: usize,
    /// A byte below this value requires quoting.
    min_unquoted_byte: u8,
    /// Whether an empty string is written as `""`, to distinguish it from NULL.
    quotes_empty: bool,
    /// Whether a formula gets a leading apostrophe, so that it stays text in a spreadsheet.
    escapes_formulas: bool,
    scratch: Vec<u8>,
}

impl CsvEncoder {
    /// An encoder of rows with `columns`.
    pub fn new(options: CsvOptions, columns: &[Field]) -> Self {
        let min_unquoted_byte = options.delimiter.max(options.quote.unwrap_or(0)).max(b'\n') + 1;
        Self {
            options,
            column_count: columns.len(),
            min_unquoted_byte,
            quotes_empty: false,
            escapes_formulas: false,
            scratch: Vec::new(),
        }
    }

    /// Distinguishes empty strings from NULL, which Flink writes identically.
    pub(crate) fn with_quoted_empty_texts(self) -> Self {
        Self { quotes_empty: true, ..self }
    }

    pub(crate) fn escaping_formulas(self, escapes_formulas: bool) -> Self {
        Self { escapes_formulas, ..self }
    }

    fn write(&mut self, column: &Column<'_>, row: usize, out: &mut Vec<u8>) {
        if column.is_null(row) {
            out.extend_from_slice(self.options.null_literal.as_deref().unwrap_or_default());
            return;
        }
        match &column.cells {
            TypedArray::Text(c) => self.write_text(c.value(row).as_bytes(), out),
            // Fast path for common types that are never quoted.
            TypedArray::BigInt(c) => write_i64(c.value(row), out),
            TypedArray::Int(c) => write_i64(i64::from(c.value(row)), out),
            TypedArray::Double(c) => write_double(c.value(row), &self.options, out),
            TypedArray::Timestamp(values, per_second, zoned) => match self.options.quote {
                Some(quote) if self.min_unquoted_byte > b' ' => {
                    out.push(quote);
                    write_timestamp(values[row], *per_second, TimestampFormat::Sql, *zoned, out);
                    out.push(quote);
                }
                _ => write_timestamp(values[row], *per_second, TimestampFormat::Sql, *zoned, out),
            },
            cells => {
                let mut text = std::mem::take(&mut self.scratch);
                text.clear();
                let quotable = write_value(cells, row, &self.options, &mut text);
                if quotable {
                    self.write_text(&text, out);
                } else {
                    out.extend_from_slice(&text);
                }
                self.scratch = text;
            }
        }
    }

    fn write_text(&self, text: &[u8], out: &mut Vec<u8>) {
        if self.escapes_formulas && is_formula(text) {
            return self.write_field(&[b"'", text].concat(), out);
        }
        self.write_field(text, out);
    }

    fn write_field(&self, text: &[u8], out: &mut Vec<u8>) {
        let quote = match self.options.quote {
            Some(quote) if self.needs_quotes(text) => quote,
            _ => {
                out.extend_from_slice(text);
                return;
            }
        };

        out.push(quote);
        let mut rest = text;
        let escape = self.options.escape;
        while let Some(at) = memchr::memchr2(quote, escape.unwrap_or(quote), rest) {
            out.extend_from_slice(&rest[..at]);
            // A quote is doubled, and so is an escape character.
            out.extend_from_slice(&[rest[at], rest[at]]);
            rest = &rest[at + 1..];
        }
        out.extend_from_slice(rest);
        out.push(quote);
    }

    fn needs_quotes(&self, text: &[u8]) -> bool {
        if text.is_empty() {
            return self.quotes_empty;
        }
        if text.len() > MAX_UNQUOTED_CHARS && utf16_len(text) > MAX_UNQUOTED_CHARS {
            return true;
        }
        text.iter().any(|byte| *byte < self.min_unquoted_byte || Some(*byte) == self.options.escape)
    }
}

fn utf16_len(text: &[u8]) -> usize {
    text.iter().map(|byte| usize::from((byte & 0xC0) != 0x80) + usize::from(*byte >= 0xF0)).sum()
}

fn write_double(value: f64, options: &CsvOptions, out: &mut Vec<u8>) {
    if options.plain_doubles { write_plain_f64(value, out) } else { write_f64(value, out) }
}

/// Appends the text of a non-NULL value. Returns true if the text may need quoting.
fn write_value(cells: &TypedArray<'_>, row: usize, options: &CsvOptions, out: &mut Vec<u8>) -> bool {
    match cells {
        TypedArray::Boolean(c) => out.extend_from_slice(if c.value(row) { b"true" } else { b"false" }),
        TypedArray::TinyInt(c) => write_i64(i64::from(c.value(row)), out),
        TypedArray::SmallInt(c) => write_i64(i64::from(c.value(row)), out),
        TypedArray::Int(c) => write_i64(i64::from(c.value(row)), out),
        TypedArray::BigInt(c) => write_i64(c.value(row), out),
        TypedArray::Float(c) => write_f32(c.value(row), out),
        TypedArray::Double(c) => write_double(c.value(row), options, out),
        TypedArray::Decimal(c, scale) => {
            let (unscaled, scale) = strip_trailing_zeros(c.value(row), *scale);
            if options.scientific {
                write_decimal_java(unscaled, scale, out);
            } else {
                write_decimal_plain(unscaled, scale, out);
            }
        }
        TypedArray::Text(c) => {
            out.extend_from_slice(c.value(row).as_bytes());
            return true;
        }
        TypedArray::Binary(c) => {
            base64::encode(c.value(row), out);
            return true;
        }
        TypedArray::Date(c) => {
            write_date(i64::from(c.value(row)), out);
            return true;
        }
        TypedArray::Time(c) => {
            write_time(i64::from(c.value(row)) * 1_000_000, out);
            return true;
        }
        TypedArray::Timestamp(values, per_second, zoned) => {
            write_timestamp(values[row], *per_second, TimestampFormat::Sql, *zoned, out);
            return true;
        }
        TypedArray::List(list, items) => {
            let offsets = list.value_offsets();
            let range = offsets[row] as usize..offsets[row + 1] as usize;
            for (i, at) in range.enumerate() {
                if i > 0 {
                    out.extend_from_slice(&options.array_delimiter);
                }
                if list.values().is_null(at) {
                    out.extend_from_slice(options.null_literal.as_deref().unwrap_or_default());
                } else {
                    write_value(items, at, options, out);
                }
            }
            return true;
        }
        TypedArray::Row(_, fields) => {
            for (i, field) in fields.iter().enumerate() {
                if i > 0 {
                    out.extend_from_slice(&options.array_delimiter);
                }
                if field.is_null(row) {
                    out.extend_from_slice(options.null_literal.as_deref().unwrap_or_default());
                } else {
                    write_value(&field.cells, row, options, out);
                }
            }
            return true;
        }
        // Columns of these types were rejected during planning.
        TypedArray::Map(..) | TypedArray::Null => {}
    }
    false
}

impl Encoder for CsvEncoder {
    fn encode_rows(
        &mut self,
        batch: &RecordBatch,
        out: &mut Vec<u8>,
        ends: &mut Vec<usize>,
    ) -> OperatorResult<()> {
        let columns = batch.columns()[..self.column_count]
            .iter()
            .map(|array| Column::new(array.as_ref()))
            .collect::<OperatorResult<Vec<_>>>()?;
        for row in 0..batch.num_rows() {
            for (i, column) in columns.iter().enumerate() {
                if i > 0 {
                    out.push(self.options.delimiter);
                }
                self.write(column, row, out);
            }
            ends.push(out.len());
            out.push(b'\n');
        }
        Ok(())
    }
}
