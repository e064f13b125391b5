//! Encodes rows as JSON lines.

use std::io::Write;

use arrow::array::{Array, ArrayRef, RecordBatch};
use arrow::datatypes::FieldRef;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_text::base64;
use streamkeeper_types::map_entries::EntryRange;
use streamkeeper_types::schema::Field;
use streamkeeper_types::text::number::{
    strip_trailing_zeros, write_decimal_java, write_decimal_plain, write_f32, write_f64, write_i64,
    write_plain_f64,
};
use streamkeeper_types::text::time::{write_date, write_time, write_timestamp};

use super::object_writer::{ObjectWriter, PaddedText};
use super::{JsonOptions, MapNullKey};
use crate::cells::{Column, TypedArray};
use crate::codec::Encoder;

/// Encodes rows of a fixed list of columns.
pub struct JsonEncoder {
    options: JsonOptions,
    keys: Vec<PaddedText>,
}

/// A field's quoted name and its colon.
pub(super) fn encode_key(name: &str) -> Vec<u8> {
    let mut key = Vec::new();
    write_string(name.as_bytes(), &mut key);
    key.push(b':');
    key
}

impl JsonEncoder {
    /// An encoder of rows with `columns`.
    pub fn new(options: JsonOptions, columns: &[Field]) -> Self {
        Self { options, keys: PaddedText::keys(columns) }
    }

    /// A writer of single rows of these arrays, one for each column.
    ///
    /// # Errors
    /// When an array has no SQL type.
    pub fn object_writer<'a>(
        &'a self,
        arrays: impl IntoIterator<Item = &'a ArrayRef>,
    ) -> OperatorResult<ObjectWriter<'a>> {
        ObjectWriter::new(&self.options, &self.keys, arrays)
    }
}

impl Encoder for JsonEncoder {
    fn encode_rows(
        &mut self,
        batch: &RecordBatch,
        out: &mut Vec<u8>,
        ends: &mut Vec<usize>,
    ) -> OperatorResult<()> {
        let mut writer = self.object_writer(batch.columns())?;
        for row in 0..batch.num_rows() {
            writer.write(row, out)?;
            ends.push(out.len());
            out.push(b'\n');
        }
        Ok(())
    }
}

/// Appends a nested row as an object.
fn write_members<'a>(
    options: &JsonOptions,
    fields: impl Iterator<Item = (&'a Column<'a>, &'a FieldRef)>,
    row: usize,
    out: &mut Vec<u8>,
) -> OperatorResult<()> {
    out.push(b'{');
    let mut first = true;

    for (column, field) in fields {
        let null = column.is_null(row);
        if null && options.ignore_null_fields {
            continue;
        }
        if !std::mem::take(&mut first) {
            out.push(b',');
        }
        write_string(field.name().as_bytes(), out);
        out.push(b':');
        if null {
            out.extend_from_slice(b"null");
        } else {
            write_value(options, &column.cells, row, out)?;
        }
    }

    out.push(b'}');
    Ok(())
}

/// Appends the values of a row as an array.
pub(crate) fn write_array(
    options: &JsonOptions,
    columns: &[Column<'_>],
    row: usize,
    out: &mut Vec<u8>,
) -> OperatorResult<()> {
    out.push(b'[');
    for (at, column) in columns.iter().enumerate() {
        if at > 0 {
            out.push(b',');
        }
        write_nullable(options, column.array, &column.cells, row, out)?;
    }
    out.push(b']');
    Ok(())
}

fn write_quoted(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    out.push(b'"');
    write(out);
    out.push(b'"');
}

/// Appends a number. Non-finite numbers are quoted, because JSON cannot represent them.
fn write_number(out: &mut Vec<u8>, finite: bool, write: impl FnOnce(&mut Vec<u8>)) {
    if finite { write(out) } else { write_quoted(out, write) }
}

pub(super) fn write_value(
    options: &JsonOptions,
    cells: &TypedArray<'_>,
    row: usize,
    out: &mut Vec<u8>,
) -> OperatorResult<()> {
    match cells {
        TypedArray::Boolean(c) => out.extend_from_slice(if c.value(row) { b"true" } else { b"false" }),
        TypedArray::TinyInt(c) => write_i64(i64::from(c.value(row)), out),
        TypedArray::SmallInt(c) => write_i64(i64::from(c.value(row)), out),
        TypedArray::Int(c) => write_i64(i64::from(c.value(row)), out),
        TypedArray::BigInt(c) => write_i64(c.value(row), out),
        TypedArray::Float(c) => {
            write_number(out, c.value(row).is_finite(), |out| write_f32(c.value(row), out))
        }
        TypedArray::Double(c) => {
            let write = if options.plain_doubles { write_plain_f64 } else { write_f64 };
            write_number(out, c.value(row).is_finite(), |out| write(c.value(row), out));
        }
        TypedArray::Decimal(c, scale) => {
            if options.plain_decimals {
                write_decimal_plain(c.value(row), *scale, out);
            } else {
                let (unscaled, scale) = strip_trailing_zeros(c.value(row), *scale);
                write_decimal_java(unscaled, scale, out);
            }
        }
        TypedArray::Text(c) => write_string(c.value(row).as_bytes(), out),
        TypedArray::Binary(c) => write_quoted(out, |out| base64::encode(c.value(row), out)),
        TypedArray::Date(c) => write_quoted(out, |out| write_date(i64::from(c.value(row)), out)),
        TypedArray::Time(c) => write_quoted(out, |out| write_time(i64::from(c.value(row)) * 1_000_000, out)),
        TypedArray::Timestamp(values, per_second, zoned) => write_quoted(out, |out| {
            write_timestamp(values[row], *per_second, options.timestamps, *zoned, out);
        }),
        TypedArray::List(list, items) => {
            let offsets = list.value_offsets();
            out.push(b'[');
            for (i, at) in (offsets[row] as usize..offsets[row + 1] as usize).enumerate() {
                if i > 0 {
                    out.push(b',');
                }
                write_nullable(options, list.values().as_ref(), items, at, out)?;
            }
            out.push(b']');
        }
        TypedArray::Map(map, keys, values) => {
            let EntryRange { all, null_key } = EntryRange::of(map, row);
            let TypedArray::Text(texts) = keys.as_ref() else {
                return Err(OperatorError::fatal("json: the keys of a map must be strings"));
            };
            out.push(b'{');
            let mut first = true;
            for at in all {
                let key = match (null_key == Some(at), &options.map_null_key) {
                    (false, _) => texts.value(at),
                    (true, MapNullKey::Drop) => continue,
                    (true, MapNullKey::Literal(literal)) => literal,
                    (true, MapNullKey::Fail) => {
                        return Err(OperatorError::fatal(
                            "JSON format doesn't support to serialize map data with null keys. You can drop null key \
                             entries or encode null in literals by specifying json.map-null-key.mode option.",
                        ));
                    }
                };
                if !std::mem::take(&mut first) {
                    out.push(b',');
                }
                write_string(key.as_bytes(), out);
                out.push(b':');
                write_nullable(options, map.values().as_ref(), values, at, out)?;
            }
            out.push(b'}');
        }
        TypedArray::Row(array, fields) => {
            write_members(options, fields.iter().zip(array.fields()), row, out)?;
        }
        TypedArray::Null => out.extend_from_slice(b"null"),
    }
    Ok(())
}

fn write_nullable(
    options: &JsonOptions,
    array: &dyn Array,
    cells: &TypedArray<'_>,
    row: usize,
    out: &mut Vec<u8>,
) -> OperatorResult<()> {
    if matches!(cells, TypedArray::Null) || array.is_null(row) {
        out.extend_from_slice(b"null");
        return Ok(());
    }
    write_value(options, cells, row, out)
}

/// Appends a string in quotes; only quotes, backslashes and control characters are escaped.
pub fn write_string(mut text: &[u8], out: &mut Vec<u8>) {
    out.push(b'"');
    loop {
        let (plain, rest) = text.split_at(unescaped_prefix_length(text));
        out.extend_from_slice(plain);
        let Some((byte, after)) = rest.split_first() else { break };
        match byte {
            b'"' => out.extend_from_slice(b"\\\""),
            b'\\' => out.extend_from_slice(b"\\\\"),
            8 => out.extend_from_slice(b"\\b"),
            12 => out.extend_from_slice(b"\\f"),
            b'\n' => out.extend_from_slice(b"\\n"),
            b'\r' => out.extend_from_slice(b"\\r"),
            b'\t' => out.extend_from_slice(b"\\t"),
            byte => {
                let _ = write!(out, "\\u{byte:04X}");
            }
        }
        text = after;
    }
    out.push(b'"');
}

/// The length of the prefix that needs no escaping.
pub(super) fn unescaped_prefix_length(text: &[u8]) -> usize {
    let needs_escape = |byte: &u8| (*byte < b' ') | (*byte == b'"') | (*byte == b'\\');
    // Test all 16 bytes of a chunk for escapes at once, without an early exit.
    let is_plain = |chunk: &[u8; 16]| !chunk.iter().fold(false, |found, byte| found | needs_escape(byte));
    let (chunks, _) = text.as_chunks();
    let plain = chunks.iter().take_while(|chunk| is_plain(chunk)).count();
    if plain == chunks.len() && text.last_chunk().is_some_and(is_plain) {
        return text.len();
    }
    let start = plain * 16;
    text[start..].iter().position(needs_escape).map_or(text.len(), |at| start + at)
}
