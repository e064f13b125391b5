//! Encodes rows in PostgreSQL's `COPY` text format: one line per row, with tab-separated values.
//!
//! Invariant: the content of a value is never interpreted as syntax. Every special character is escaped with
//! a backslash. CSV cannot guarantee this, because a line `\.` inside a string ends the data.

use arrow::array::RecordBatch;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::cells::{Column, TypedArray};
use streamkeeper_formats::codec::Encoder;
use streamkeeper_types::schema::Field;

use super::stored::{StoredTable, WrittenColumn};
use crate::db::postgres::values::write_scalar;
use crate::db::values::{Fit, StoredType};

const NULL: &[u8] = b"\\N";
/// Maximum length of a row quoted in an error message.
const MAX_QUOTED_ROW_LENGTH: usize = 300;

/// Encoder for the `COPY` text format.
pub(super) struct CopyTextEncoder {
    names: Vec<String>,
    targets: Vec<WrittenColumn>,
    /// Whether the rows are lookup keys. A key that PostgreSQL cannot store then matches nothing instead of
    /// failing.
    is_for_lookup: bool,
}

impl CopyTextEncoder {
    pub(super) fn new(table: &StoredTable, columns: &[Field]) -> Self {
        Self {
            names: columns.iter().map(|column| column.name.clone()).collect(),
            targets: table.written_columns(columns),
            is_for_lookup: false,
        }
    }

    /// An encoder for lookup keys.
    pub(super) fn for_lookup_keys(table: &StoredTable, columns: &[Field]) -> Self {
        Self { is_for_lookup: true, ..Self::new(table, columns) }
    }
}

impl Encoder for CopyTextEncoder {
    fn encode_rows(
        &mut self,
        batch: &RecordBatch,
        out: &mut Vec<u8>,
        ends: &mut Vec<usize>,
    ) -> OperatorResult<()> {
        let columns = batch.columns().iter().take(self.names.len()).map(|array| Column::new(array.as_ref()));
        let columns = columns.collect::<OperatorResult<Vec<_>>>()?;
        let mut scratch = Vec::new();
        for row in 0..batch.num_rows() {
            let begin = out.len();
            for (at, (column, target)) in columns.iter().zip(&self.targets).enumerate() {
                if at > 0 {
                    out.push(b'\t');
                }
                if column.is_null(row) {
                    out.extend_from_slice(NULL);
                    continue;
                }

                let fit = write_value(&column.cells, row, &target.stored_type, &mut scratch, out);
                if !self.is_for_lookup {
                    target.check(fit, &column.cells, row)?;
                } else if fit.is_none() {
                    out.extend_from_slice(NULL);
                }
            }
            if memchr::memchr(0, &out[begin..]).is_some() {
                if !self.is_for_lookup {
                    return Err(nul_character_error(&self.names, &out[begin..]));
                }
                out.truncate(begin);
                out.extend_from_slice(&vec![NULL; columns.len()].join(&b'\t'));
            }
            ends.push(out.len());
            out.push(b'\n');
        }
        Ok(())
    }
}

fn nul_character_error(names: &[String], line: &[u8]) -> OperatorError {
    let at = line.split(|byte| *byte == b'\t').position(|value| value.contains(&0)).unwrap_or_default();
    let name = names.get(at).map_or("", String::as_str);
    OperatorError::fatal(format!(
        "column `{name}` contains the character U+0000, which PostgreSQL cannot store, in the row \
         {}. To remove it, write REPLACE({name}, U&'\\0000', '') in the query",
        describe_row(names, line)
    ))
}

/// Formats a row for an error message: the unquoted column names and the values, truncated if too long.
pub(super) fn describe_row(names: &[String], line: &[u8]) -> String {
    let names: Vec<&str> = names.iter().map(|name| name.trim_matches(['"', '`'])).collect();
    let text = String::from_utf8_lossy(line.strip_suffix(b"\n").unwrap_or(line));
    let text = text.replace('\t', ", ").replace('\0', "\\0").replace("\\N", "NULL");
    let cut = text.char_indices().nth(MAX_QUOTED_ROW_LENGTH).map(|(at, _)| at);
    let (text, more) = cut.map_or((text.as_str(), ""), |at| (&text[..at], "…"));
    format!("({}) = ({text}{more})", names.join(", "))
}

/// Appends a value that is not NULL, or nothing if it does not fit.
fn write_value(
    cells: &TypedArray<'_>,
    row: usize,
    stored: &StoredType,
    scratch: &mut Vec<u8>,
    out: &mut Vec<u8>,
) -> Option<Fit> {
    let TypedArray::List(list, items) = cells else {
        let fit = write_scalar(cells, row, stored, scratch)?;
        write_text(scratch, out);
        return Some(fit);
    };

    let element = if let StoredType::Array(element) = stored { element } else { &StoredType::Other };
    let offsets = list.value_offsets();
    let mut fit = Fit::Exact;
    let mut array = vec![b'{'];
    let mut item = Vec::new();
    for at in offsets[row] as usize..offsets[row + 1] as usize {
        item.clear();
        if list.values().is_null(at) {
            item.extend_from_slice(NULL);
        } else {
            fit = fit.max(write_value(items, at, element, scratch, &mut item)?);
        }
        array.extend((array.len() > 1).then_some(b','));
        write_item(&item, &mut array);
    }
    array.push(b'}');
    write_text(&array, out);
    Some(fit)
}

fn write_text(text: &[u8], out: &mut Vec<u8>) {
    if !text.iter().any(|byte| matches!(byte, b'\\' | b'\n' | b'\r' | b'\t')) {
        return out.extend_from_slice(text);
    }
    for byte in text {
        match byte {
            b'\\' => out.extend_from_slice(b"\\\\"),
            b'\n' => out.extend_from_slice(b"\\n"),
            b'\r' => out.extend_from_slice(b"\\r"),
            b'\t' => out.extend_from_slice(b"\\t"),
            byte => out.push(*byte),
        }
    }
}

/// Appends a line as an element of an array of the table's row type, as in `{"(1,\"a\")"}`. `value_indices`
/// maps each table column to its value in the line.
pub(super) fn write_element(line: &[u8], value_indices: &[Option<usize>], out: &mut Vec<u8>) {
    let line = line.strip_suffix(b"\n").unwrap_or(line);
    let values: Vec<&[u8]> = line.split(|byte| *byte == b'\t').collect();
    out.extend_from_slice(b"\"(");
    for (at, index) in value_indices.iter().enumerate() {
        if at > 0 {
            out.push(b',');
        }
        let Some(value) = index.and_then(|index| values.get(index)).filter(|value| **value != NULL) else {
            continue;
        };
        out.extend_from_slice(b"\\\"");
        // Quotes and backslashes are doubled for the row literal, then escaped again for the array literal.
        write_quoted(value, (b"\\\"\\\"", b"\\\\\\\\"), out);
        out.extend_from_slice(b"\\\"");
    }
    out.extend_from_slice(b")\"");
}

/// Splits a line into its unescaped values, with `None` for NULL.
pub(super) fn text(line: &[u8]) -> impl Iterator<Item = Option<String>> {
    let line = line.strip_suffix(b"\n").unwrap_or(line);
    line.split(|byte| *byte == b'\t').map(|value| {
        let mut text = Vec::new();
        write_quoted(value, (b"\"", b"\\"), &mut text);
        (value != NULL).then(|| String::from_utf8_lossy(&text).into_owned())
    })
}

/// Appends a value from a `COPY` line as an element of an array literal.
pub(super) fn write_item(value: &[u8], out: &mut Vec<u8>) {
    if value == NULL {
        return out.extend_from_slice(b"NULL");
    }
    out.push(b'"');
    write_quoted(value, (b"\\\"", b"\\\\"), out);
    out.push(b'"');
}

/// Unescapes a `COPY` value and appends it, with the given replacements for quotes and backslashes.
fn write_quoted(value: &[u8], (quote, backslash): (&[u8], &[u8]), out: &mut Vec<u8>) {
    let mut bytes = value.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => out.extend_from_slice(quote),
            b'\\' => match bytes.next() {
                Some(b'n') => out.push(b'\n'),
                Some(b'r') => out.push(b'\r'),
                Some(b't') => out.push(b'\t'),
                _ => out.extend_from_slice(backslash),
            },
            byte => out.push(*byte),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::{ArrayRef, BinaryArray, Int64Array, StringArray};
    use streamkeeper_types::schema::{DataType, TypeKind};

    use super::*;

    fn encode_lines(texts: Vec<Option<&str>>) -> OperatorResult<Vec<u8>> {
        let numbers: ArrayRef = Arc::new(Int64Array::from_iter_values(0..texts.len() as i64));
        let bytes: ArrayRef = Arc::new(BinaryArray::from(vec![&b"\0\xff"[..]; texts.len()]));
        let texts: ArrayRef = Arc::new(StringArray::from(texts));
        let batch =
            RecordBatch::try_from_iter([("id", numbers), ("t", texts), ("b", bytes)]).expect("a valid batch");
        let columns = ["id", "t", "b"].map(|name| Field {
            name: name.into(),
            data_type: DataType { kind: TypeKind::BigInt, nullable: true },
        });
        let mut out = Vec::new();
        CopyTextEncoder::new(&StoredTable::default(), &columns).encode_rows(
            &batch,
            &mut out,
            &mut Vec::new(),
        )?;
        Ok(out)
    }

    #[test]
    fn special_characters_in_values_are_escaped() {
        let out = encode_lines(vec![Some("\\."), Some("\\N"), None, Some("a\tb\n\\.\n")])
            .expect("the values can be encoded");
        let expected =
            "0\t\\\\.\t\\\\x00ff\n1\t\\\\N\t\\\\x00ff\n2\t\\N\t\\\\x00ff\n3\ta\\tb\\n\\\\.\\n\t\\\\x00ff\n";
        assert_eq!(String::from_utf8_lossy(&out), expected);
    }

    #[test]
    fn copy_line_converts_to_a_literal_of_the_table_row_type() {
        let mut out = Vec::new();
        write_element(b"7\ta\"\\\\\\n,\t\\N\n", &[Some(1), None, Some(0), Some(2)], &mut out);
        assert_eq!(String::from_utf8_lossy(&out), "\"(\\\"a\\\"\\\"\\\\\\\\\n,\\\",,\\\"7\\\",)\"");
    }

    #[test]
    fn nul_character_error_names_the_column_and_row() {
        let error =
            encode_lines(vec![Some("a"), Some("b\0")]).expect_err("NUL cannot be encoded").to_string();
        assert!(error.contains("column `t` contains the character U+0000"), "{error}");
        assert!(error.contains("the row (id, t, b) = (1, b\\0, "), "{error}");
    }
}
