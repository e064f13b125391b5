//! Encodes rows as CSV, quoting exactly as Jackson's generator does.
//!
//! Jackson always quotes a string of more than 24 characters. It quotes a shorter one if it contains any
//! character up to the greatest of delimiter, quote and line end (with the defaults, this includes spaces and
//! `+`). Numbers, booleans and the null literal are never quoted. Unlike Jackson, the encoder also quotes an empty
//! string.
//!
//! Invariant: a table's row is read back unchanged with the same options, or is rejected. Only without quotes
//! is an empty string written like NULL.

use arrow::array::{Array, RecordBatch};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_text::base64;
use streamkeeper_types::schema::Field;
use streamkeeper_types::text::number::{
    strip_trailing_zeros, write_decimal_java, write_decimal_plain, write_f32, write_f64, write_i64,
    write_plain_f64,
};
use streamkeeper_types::text::time::{TimestampFormat, write_date, write_time, write_timestamp};

use super::CsvOptions;
use crate::cells::{Column, TypedArray};
use crate::codec::{Encoder, shorten};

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

/// The remedy for a value that would be written like NULL, or the reverse.
const NULL_LITERAL_ADVICE: &str = "set 'csv.null-literal' to a text that no value has, such as '\\N'";

/// Encodes rows of a fixed list of columns.
pub struct CsvEncoder {
    options: CsvOptions,
    names: Vec<String>,
    /// A byte below this value requires quoting.
    min_unquoted_byte: u8,
    /// Whether a value that would be read back differently is an error.
    rejects_ambiguity: bool,
    /// Whether a formula gets a leading apostrophe, so that it stays text in a spreadsheet.
    escapes_formulas: bool,
    scratch: Vec<u8>,
}

impl CsvEncoder {
    /// An encoder of a table's rows with `columns`.
    pub fn new(options: CsvOptions, columns: &[Field]) -> Self {
        let line_syntax = if options.allow_comments { b'#' } else { b'\r' };
        let min_unquoted_byte = options.delimiter.max(options.quote.unwrap_or(0)).max(line_syntax) + 1;
        Self {
            options,
            names: columns.iter().map(|column| column.name.clone()).collect(),
            min_unquoted_byte,
            rejects_ambiguity: true,
            escapes_formulas: false,
            scratch: Vec::new(),
        }
    }

    /// Encodes a query's result for display, in which arrays and rows need not be unambiguous.
    pub(crate) fn for_display(self, escapes_formulas: bool) -> Self {
        Self { rejects_ambiguity: false, escapes_formulas, ..self }
    }

    fn null_text(&self) -> &[u8] {
        self.options.null_literal.as_deref().unwrap_or_default()
    }

    fn write(&mut self, column: &Column<'_>, row: usize, out: &mut Vec<u8>) -> Result<(), String> {
        if column.is_null(row) {
            out.extend_from_slice(self.null_text());
            return Ok(());
        }
        match &column.cells {
            TypedArray::Text(c) => self.write_text(c.value(row).as_bytes(), out)?,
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
                match cells {
                    TypedArray::List(list, items) => {
                        let offsets = list.value_offsets();
                        let range = offsets[row] as usize..offsets[row + 1] as usize;
                        let elements = range.map(|at| (&**items, list.values().is_valid(at).then_some(at)));
                        self.write_elements(elements, &mut text, out)?;
                    }
                    TypedArray::Row(_, fields) => {
                        let elements =
                            fields.iter().map(|field| (&field.cells, (!field.is_null(row)).then_some(row)));
                        self.write_elements(elements, &mut text, out)?;
                    }
                    _ if write_value(cells, row, &self.options, &mut text) => self.write_text(&text, out)?,
                    _ => out.extend_from_slice(&text),
                }
                self.scratch = text;
            }
        }
        Ok(())
    }

    /// Writes an array or a row. Each element is an array and an index in it, or `None` for NULL. `text` is an
    /// empty scratch buffer.
    fn write_elements<'a>(
        &self,
        elements: impl ExactSizeIterator<Item = (&'a TypedArray<'a>, Option<usize>)>,
        text: &mut Vec<u8>,
        out: &mut Vec<u8>,
    ) -> Result<(), String> {
        let delimiter = &self.options.array_delimiter;
        let element_count = elements.len();
        for (cells, index) in elements {
            let start = text.len();
            match index {
                Some(index) => _ = write_value(cells, index, &self.options, text),
                None => text.extend_from_slice(self.null_text()),
            }
            text.extend_from_slice(delimiter);
            if self.rejects_ambiguity {
                self.check_element(cells, index.is_none(), &text[start..])?;
            }
        }
        text.truncate(text.len().saturating_sub(delimiter.len()));

        if self.rejects_ambiguity && element_count == 1 && text.is_empty() {
            return Err(
                "a single element that is empty or NULL cannot be told from no elements in CSV; use the \
                        json format"
                    .into(),
            );
        }
        // Quotes distinguish a single NULL element from a NULL array.
        match self.options.quote {
            Some(quote) if text == self.null_text() => self.write_quoted(text, quote, out),
            _ => self.write_field(text, out)?,
        }
        Ok(())
    }

    /// Checks that an element is read back unchanged. `terminated` is its text, followed by the delimiter.
    fn check_element(&self, cells: &TypedArray<'_>, is_null: bool, terminated: &[u8]) -> Result<(), String> {
        let delimiter = &self.options.array_delimiter;
        let element = &terminated[..terminated.len() - delimiter.len()];
        if memchr::memmem::find(terminated, delimiter) != Some(element.len()) {
            return Err(format!(
                "the element '{}' would be split; set 'csv.array-element-delimiter' to a text that no element \
                 contains, or use the json format",
                shorten(element)
            ));
        }

        let is_text = matches!(cells, TypedArray::Text(_) | TypedArray::Binary(_));
        match (is_null, self.options.null_text(!is_text) == Some(element)) {
            (true, false) => Err(format!("a NULL element would be read as ''; {NULL_LITERAL_ADVICE}")),
            (false, true) => Err(null_literal_error(element)),
            _ => Ok(()),
        }
    }

    #[inline]
    fn write_text(&self, text: &[u8], out: &mut Vec<u8>) -> Result<(), String> {
        if !text.is_empty() && text == self.null_text() {
            return Err(null_literal_error(text));
        }
        self.write_field(text, out)
    }

    fn write_field(&self, text: &[u8], out: &mut Vec<u8>) -> Result<(), String> {
        if self.escapes_formulas && is_formula(text) {
            return self.write_field(&[b"'", text].concat(), out);
        }
        match self.options.quote {
            Some(quote) if self.needs_quotes(text) => self.write_quoted(text, quote, out),
            Some(_) => out.extend_from_slice(text),
            None => self.write_without_quotes(text, out)?,
        }
        Ok(())
    }

    fn write_quoted(&self, text: &[u8], quote: u8, out: &mut Vec<u8>) {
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

    /// Writes a field under `csv.disable-quote-character`.
    fn write_without_quotes(&self, text: &[u8], out: &mut Vec<u8>) -> Result<(), String> {
        let delimiter = self.options.delimiter;
        if let Some(escape) = self.options.escape {
            for byte in text {
                if [delimiter, escape, b'\n', b'\r'].contains(byte) {
                    out.push(escape);
                }
                out.push(*byte);
            }
            return Ok(());
        }

        // A table with one column writes whole lines, in which a delimiter cannot shift other columns.
        let delimiter = if self.names.len() == 1 { b'\n' } else { delimiter };
        if memchr::memchr3(delimiter, b'\n', b'\r', text).is_some() {
            return Err(format!(
                "'{}' contains the field delimiter or a line end; remove 'csv.disable-quote-character', or set \
                 'csv.escape-character'",
                shorten(text)
            ));
        }
        out.extend_from_slice(text);
        Ok(())
    }

    fn needs_quotes(&self, text: &[u8]) -> bool {
        if text.is_empty() || text.len() > MAX_UNQUOTED_CHARS && utf16_len(text) > MAX_UNQUOTED_CHARS {
            return true;
        }
        text.iter().any(|byte| *byte < self.min_unquoted_byte || Some(*byte) == self.options.escape)
    }
}

#[cold]
fn null_literal_error(text: &[u8]) -> String {
    format!("'{}' would be read as NULL; {NULL_LITERAL_ADVICE}", shorten(text))
}

fn utf16_len(text: &[u8]) -> usize {
    text.iter().map(|byte| usize::from((byte & 0xC0) != 0x80) + usize::from(*byte >= 0xF0)).sum()
}

fn write_double(value: f64, options: &CsvOptions, out: &mut Vec<u8>) {
    if options.plain_doubles { write_plain_f64(value, out) } else { write_f64(value, out) }
}

/// Appends the text of a non-NULL scalar. Returns true if the text may need quoting.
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
        // The caller writes arrays and rows. The other types were rejected during planning.
        TypedArray::List(..) | TypedArray::Row(..) | TypedArray::Map(..) | TypedArray::Null => {}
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
        let columns = batch.columns()[..self.names.len()]
            .iter()
            .map(|array| Column::new(array.as_ref()))
            .collect::<OperatorResult<Vec<_>>>()?;
        for row in 0..batch.num_rows() {
            let start = out.len();
            for (i, column) in columns.iter().enumerate() {
                if i > 0 {
                    out.push(self.options.delimiter);
                }
                self.write(column, row, out).map_err(|reason| {
                    OperatorError::fatal(format!("csv: column `{}`: {reason}", self.names[i])).of_bad_row()
                })?;
            }
            if self.options.allow_comments && matches!(out[start..], [] | [b'#' | b' ', ..]) {
                let reason =
                    "csv: the line is empty, or starts with '#' or a space; remove 'csv.allow-comments'";
                return Err(OperatorError::fatal(reason).of_bad_row());
            }
            ends.push(out.len());
            out.push(b'\n');
        }
        Ok(())
    }
}
