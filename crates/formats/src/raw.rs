//! The `raw` format: a line of a file, or a whole message, is the value of the only column. NULL is an empty
//! line.
//!
//! Numbers use Java's binary encoding, so they are not supported in line-oriented files.

use arrow::array::{Array, AsArray, RecordBatch, RecordBatchOptions};
use arrow::datatypes::{
    DataType as ArrowType, Float32Type, Float64Type, Int8Type, Int16Type, Int32Type, Int64Type, SchemaRef,
};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_text::Charset;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::{Field, TypeKind};

use super::column::Column;
use crate::codec::{Decoder, Encoder, RecordError, projected_schema};
use crate::declared::{OptionSpec, choice, text};
use crate::options::Options;

pub(crate) const OPTIONS: &[OptionSpec] = &[
    text(
        "charset",
        "`UTF-8`",
        "[charset](#charsets) of files, such as `windows-1252`; other connectors support only UTF-8",
    ),
    choice("endianness", &["big-endian", "little-endian"], "byte order of numbers"),
];

/// Flink's `raw.*` options.
#[derive(Debug, Clone)]
pub struct RawOptions {
    pub charset: Charset,
    /// Whether each value is a line of a file rather than a whole message.
    has_lines: bool,
    is_little_endian: bool,
    /// Whether the table's schema was inferred.
    pub(crate) exact: bool,
    /// Whether the options come from a table, and not from the DataStream API.
    pub(crate) is_of_table: bool,
}

impl RawOptions {
    pub(crate) fn from_options(options: &Options<'_>) -> Result<Self, ConnectorError> {
        let charset = crate::charset::parse_for_files(options, "raw")?;
        let is_little_endian = match options.get("raw.endianness") {
            None | Some("big-endian") => false,
            Some("little-endian") => true,
            Some(other) => {
                return Err(options.invalid("raw.endianness", other, "big-endian or little-endian"));
            }
        };
        Ok(Self {
            charset,
            has_lines: options.is_of("filesystem"),
            is_little_endian,
            exact: false,
            is_of_table: true,
        })
    }

    /// Creates the options that read each UTF-8 line as one value.
    pub fn of_lines() -> Self {
        Self {
            charset: Charset::UTF_8,
            has_lines: true,
            is_little_endian: false,
            exact: false,
            is_of_table: false,
        }
    }
}

/// Requires exactly one column, which must not be numeric if the values are lines.
pub(crate) fn check(options: &RawOptions, columns: &[Field]) -> Result<(), ConnectorError> {
    let [column] = columns else {
        return Err(ConnectorError::invalid(format!(
            "The 'raw' format only supports single physical column. However the defined schema contains multiple \
             physical columns: {}",
            columns.iter().map(|c| format!("`{}`", c.name)).collect::<Vec<_>>().join(", ")
        )));
    };
    use TypeKind as T;
    match column.data_type.kind {
        T::Char(_) | T::Varchar(_) | T::Binary(_) | T::Varbinary(_) => Ok(()),
        T::Boolean | T::TinyInt | T::SmallInt | T::Int | T::BigInt | T::Float | T::Double
            if !options.has_lines =>
        {
            Ok(())
        }
        _ => Err(ConnectorError::invalid(format!(
            "column `{}`: the 'raw' format supports STRING{} here, not {}",
            column.name,
            if options.has_lines { " and BYTES" } else { ", BYTES, BOOLEAN and plain numbers" },
            column.data_type
        ))),
    }
}

/// Appends a message as one value.
pub(super) fn push(column: &mut Column, message: &[u8], options: &RawOptions) -> Result<(), String> {
    macro_rules! number {
        ($column:expr, $type:ty, $name:literal) => {{
            let mut bytes: [u8; size_of::<$type>()] = message.try_into().map_err(|_| {
                format!(
                    "cannot read {} bytes as {}, which needs {}",
                    message.len(),
                    $name,
                    size_of::<$type>()
                )
            })?;
            if options.is_little_endian {
                <[u8]>::reverse(&mut bytes);
            }
            $column.values.push(<$type>::from_be_bytes(bytes));
        }};
    }
    match column {
        Column::Text(c) => match std::str::from_utf8(message) {
            Ok(text) => c.push(text.as_bytes()),
            Err(error) => {
                return Err(format!(
                    "the text is not UTF-8 at byte {}: declare the column as BYTES",
                    error.valid_up_to()
                ));
            }
        },
        Column::Binary(c) => c.push(message),
        Column::Boolean(c) => match message {
            [byte] => c.values.push(*byte != 0),
            _ => return Err(format!("cannot read {} bytes as BOOLEAN, which needs 1", message.len())),
        },
        Column::TinyInt(c) => number!(c, i8, "TINYINT"),
        Column::SmallInt(c) => number!(c, i16, "SMALLINT"),
        Column::Int(c) => number!(c, i32, "INT"),
        Column::BigInt(c) => number!(c, i64, "BIGINT"),
        Column::Float(c) => number!(c, f32, "FLOAT"),
        Column::Double(c) => number!(c, f64, "DOUBLE"),
        _ => return Err("the 'raw' format does not support the column's type".to_owned()),
    }
    Ok(())
}

pub(crate) struct RawDecoder {
    column: Option<Column>,
    projected_column_count: usize,
    schema: SchemaRef,
    rows: usize,
}

impl RawDecoder {
    pub(crate) fn new(columns: &[Field], projection: &[usize]) -> Self {
        let column = (!projection.is_empty()).then(|| Column::new(&columns[0].data_type));
        Self {
            column,
            projected_column_count: projection.len(),
            schema: projected_schema(columns, projection),
            rows: 0,
        }
    }
}

impl Decoder for RawDecoder {
    fn decode(
        &mut self,
        bytes: &[u8],
        eof: bool,
        stop_at: usize,
        max_rows: usize,
    ) -> Result<usize, RecordError> {
        let mut at = 0;
        while self.rows < max_rows && at < bytes.len() && at < stop_at {
            let end = match memchr::memchr(b'\n', &bytes[at..]) {
                Some(n) => at + n,
                None if eof => bytes.len(),
                None => break,
            };
            if let Some(Column::Text(c) | Column::Binary(c)) = &mut self.column {
                let line = &bytes[at..end];
                c.push(line.strip_suffix(b"\r").unwrap_or(line));
            }
            self.rows += 1;
            at = (end + 1).min(bytes.len());
        }
        Ok(at)
    }

    fn invalid_text_column(&self, first_row: usize) -> Option<&str> {
        let is_invalid = self.column.as_ref()?.has_invalid_text(first_row);
        is_invalid.then(|| self.schema.field(0).name().as_str())
    }

    fn rows(&self) -> usize {
        self.rows
    }

    fn take_back(&mut self, rows: usize) {
        self.rows = rows;
        self.column.iter_mut().for_each(|column| column.truncate(rows));
    }

    fn num_bytes(&self) -> usize {
        self.column.as_ref().map_or(0, Column::num_bytes)
    }

    fn finish(&mut self) -> OperatorResult<RecordBatch> {
        let array = self.column.as_mut().map(Column::finish).transpose()?;
        let options = RecordBatchOptions::new().with_row_count(Some(std::mem::take(&mut self.rows)));
        let columns = array
            .into_iter()
            .flat_map(|array| std::iter::repeat_n(array, self.projected_column_count))
            .collect();
        Ok(RecordBatch::try_new_with_options(self.schema.clone(), columns, &options)?)
    }

    fn take_skipped(&mut self) -> u64 {
        0
    }
}

pub(crate) struct RawEncoder {
    options: RawOptions,
}

impl RawEncoder {
    pub(crate) fn new(options: RawOptions) -> Self {
        Self { options }
    }
}

impl Encoder for RawEncoder {
    fn encode_rows(
        &mut self,
        batch: &RecordBatch,
        out: &mut Vec<u8>,
        ends: &mut Vec<usize>,
    ) -> OperatorResult<()> {
        let array = batch.column(0);
        macro_rules! number {
            ($type:ty, $row:expr) => {{
                let value = array.as_primitive::<$type>().value($row);
                if self.options.is_little_endian {
                    out.extend_from_slice(&value.to_le_bytes());
                } else {
                    out.extend_from_slice(&value.to_be_bytes());
                }
            }};
        }
        for row in 0..batch.num_rows() {
            if array.is_valid(row) {
                match array.data_type() {
                    ArrowType::Utf8 => out.extend_from_slice(array.as_string::<i32>().value(row).as_bytes()),
                    ArrowType::Binary => out.extend_from_slice(array.as_binary::<i32>().value(row)),
                    ArrowType::Boolean => out.push(u8::from(array.as_boolean().value(row))),
                    ArrowType::Int8 => number!(Int8Type, row),
                    ArrowType::Int16 => number!(Int16Type, row),
                    ArrowType::Int32 => number!(Int32Type, row),
                    ArrowType::Int64 => number!(Int64Type, row),
                    ArrowType::Float32 => number!(Float32Type, row),
                    ArrowType::Float64 => number!(Float64Type, row),
                    other => {
                        return Err(OperatorError::fatal(format!(
                            "raw: a column of type {other} is not supported"
                        )));
                    }
                }
            }
            ends.push(out.len());
            out.push(b'\n');
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use streamkeeper_types::schema::DataType;

    use super::*;

    #[test]
    fn numbers_round_trip_through_raw_bytes() {
        for (is_little_endian, bytes) in [(false, [0, 0, 1, 2]), (true, [2, 1, 0, 0])] {
            let options = RawOptions { has_lines: false, is_little_endian, ..RawOptions::of_lines() };
            let data_type = DataType::from(TypeKind::Int);
            let mut column = Column::new(&data_type);
            push(&mut column, &bytes, &options).unwrap();
            assert!(push(&mut column, b"258", &options).unwrap_err().contains("3 bytes"));
            let batch = RecordBatch::try_from_iter([("n", column.finish().unwrap())]).unwrap();
            assert_eq!(batch.column(0).as_primitive::<Int32Type>().values(), &[258]);
            let mut out = Vec::new();
            let mut ends = Vec::new();
            RawEncoder::new(options.clone()).encode_rows(&batch, &mut out, &mut ends).unwrap();
            assert_eq!(out[..ends[0]], bytes);
            let columns = [Field::new("n", data_type)];
            assert!(check(&options, &columns).is_ok() && check(&RawOptions::of_lines(), &columns).is_err());
        }
    }
}
