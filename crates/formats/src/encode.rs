//! Encodes in-memory batches as CSV, JSON lines, Parquet, Arrow, Excel workbooks, or the print connector's
//! lines.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, RecordBatch, StringArray};
use arrow::datatypes::{DataType as ArrowType, Field as ArrowField, Float64Type, Schema};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::{DataType, Field, TypeKind};
use streamkeeper_types::text::number::write_plain_f64;
use streamkeeper_types::text::time::TimestampFormat;

use crate::cells::Column;
use crate::codec::Encoder;
use crate::csv::{self, CsvEncoder, CsvOptions};
use crate::ipc::{IpcEncoder, IpcForm};
use crate::json::{self, JsonEncoder, JsonOptions, MapNullKey};
use crate::parquet::{ParquetEncoder, ParquetOptions, sql_type};
use crate::print::{cell_texts, print_batch, spelled, spelled_recursively};
#[cfg(feature = "xlsx")]
use crate::workbook::WorkbookEncoder;

/// An output format for rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TextForm {
    /// A header line, then one line per row. NULL is an empty field, and an empty string is `""`.
    Csv,
    /// Like CSV, but tab-separated.
    Tsv,
    /// CSV for Excel in locales with a decimal comma. It has `;` as the delimiter, and a byte order mark. A
    /// string that Excel would evaluate as a formula gets a leading apostrophe.
    ExcelCsv,
    /// An object per line.
    Json,
    /// `+I[1, a, null]`: the only form that shows row kinds.
    Changelog,
    /// A whole Parquet file.
    Parquet,
    /// A stream of Arrow's record batches.
    Arrow,
    /// An Arrow stream with the row kind in a first column `op`.
    ArrowChanges,
    /// A whole Arrow file.
    ArrowFile,
    /// A whole Excel workbook, with the column names in its first row.
    Workbook,
}

/// Formats a number in human-readable form: `124995000.0` instead of `1.24995E8`.
pub fn plain_number(value: f64) -> String {
    let mut text = Vec::new();
    write_plain_f64(value, &mut text);
    String::from_utf8_lossy(&text).into_owned()
}

/// Converts an Arrow schema to table columns, with `None` for a field that has no SQL type.
pub fn columns_of(schema: &Schema) -> Vec<Option<Field>> {
    let column =
        |field: &Arc<ArrowField>| Some(Field::new(field.name(), sql_type(field.data_type())?.into()));
    schema.fields().iter().map(column).collect()
}

/// Encodes rows with a fixed list of columns in one output format.
pub struct RowEncoder {
    names: Vec<String>,
    kinds: Vec<TypeKind>,
    rows: RowEncoderKind,
    has_header: bool,
    is_for_excel: bool,
}

enum RowEncoderKind {
    Text(Box<dyn Encoder>),
    File(Box<ParquetEncoder>),
    Arrow(Box<IpcEncoder>),
    #[cfg(feature = "xlsx")]
    Workbook(Box<WorkbookEncoder>),
    /// Changelog lines, which show the row kinds.
    Changes,
}

impl RowEncoder {
    /// An encoder of rows with `columns`.
    ///
    /// # Errors
    /// When the format does not support a column's type.
    pub fn new(form: TextForm, columns: &[Field]) -> Result<Self, ConnectorError> {
        Self::create(form, columns, form == TextForm::ExcelCsv)
    }

    /// Like [`RowEncoder::new`], for a file that may be opened in a spreadsheet. CSV and TSV escape
    /// the text that it would run as a formula.
    ///
    /// # Errors
    /// When the form does not support the type of a column.
    pub fn for_file(form: TextForm, columns: &[Field]) -> Result<Self, ConnectorError> {
        Self::create(form, columns, true)
    }

    fn create(form: TextForm, columns: &[Field], escapes_formulas: bool) -> Result<Self, ConnectorError> {
        let rows = match form {
            TextForm::Csv | TextForm::Tsv | TextForm::ExcelCsv => {
                csv::check(columns)?;
                let delimiter = match form {
                    TextForm::Tsv => b'\t',
                    TextForm::ExcelCsv => b';',
                    _ => b',',
                };
                let options =
                    CsvOptions { delimiter, scientific: false, plain_doubles: true, ..CsvOptions::default() };
                RowEncoderKind::Text(Box::new(
                    CsvEncoder::new(options, columns).for_display(escapes_formulas),
                ))
            }
            TextForm::Json => {
                json::check(columns)?;
                let options =
                    JsonOptions { plain_decimals: true, plain_doubles: true, ..JsonOptions::default() };
                RowEncoderKind::Text(Box::new(JsonEncoder::new(options, columns)))
            }
            TextForm::Parquet => {
                let columns: Vec<Field> = columns.iter().map(stringified_column).collect();
                RowEncoderKind::File(Box::new(ParquetEncoder::new(ParquetOptions::default(), &columns)))
            }
            TextForm::Arrow => RowEncoderKind::Arrow(Box::new(IpcEncoder::new(IpcForm::Stream, columns))),
            TextForm::ArrowChanges => {
                RowEncoderKind::Arrow(Box::new(IpcEncoder::new(IpcForm::Changes, columns)))
            }
            TextForm::ArrowFile => RowEncoderKind::Arrow(Box::new(IpcEncoder::new(IpcForm::File, columns))),
            #[cfg(not(feature = "xlsx"))]
            TextForm::Workbook => return Err(ConnectorError::invalid(crate::file::workbook::XLSX_DISABLED)),
            #[cfg(feature = "xlsx")]
            TextForm::Workbook => {
                let encoder =
                    WorkbookEncoder::new(columns).map_err(|e| ConnectorError::invalid(e.to_string()))?;
                RowEncoderKind::Workbook(Box::new(encoder))
            }
            TextForm::Changelog => RowEncoderKind::Changes,
        };

        Ok(Self {
            names: columns.iter().map(|column| column.name.clone()).collect(),
            kinds: columns.iter().map(|column| column.data_type.kind.clone()).collect(),
            rows,
            has_header: matches!(form, TextForm::Csv | TextForm::Tsv | TextForm::ExcelCsv),
            is_for_excel: form == TextForm::ExcelCsv,
        })
    }

    /// Appends the format's header.
    ///
    /// # Errors
    /// When the column names cannot be written.
    pub fn begin(&mut self, out: &mut Vec<u8>) -> OperatorResult<()> {
        match &mut self.rows {
            RowEncoderKind::File(file) => return file.begin_file(),
            RowEncoderKind::Arrow(stream) => return stream.begin(out),
            _ => {}
        }
        if !self.has_header {
            return Ok(());
        }
        if self.is_for_excel {
            out.extend_from_slice("\u{feff}".as_bytes());
        }
        let fields: Vec<_> =
            self.names.iter().map(|name| ArrowField::new(name, ArrowType::Utf8, false)).collect();
        let names = self.names.iter().map(|name| Arc::new(StringArray::from(vec![name.as_str()])) as _);
        let names = RecordBatch::try_new(Arc::new(Schema::new(fields)), names.collect())?;
        match &mut self.rows {
            RowEncoderKind::Text(encoder) => encoder.encode(&names, out),
            _ => Ok(()),
        }
    }

    /// Appends all rows of a batch, which may have a trailing row kind column.
    ///
    /// # Errors
    /// When a value has no text form.
    pub fn encode(&mut self, batch: &RecordBatch, out: &mut Vec<u8>) -> OperatorResult<()> {
        if let RowEncoderKind::Arrow(stream) = &mut self.rows {
            return stream.encode(batch, out);
        }
        let mut batch = match self.rows {
            RowEncoderKind::Changes => spelled_recursively(batch.clone(), &self.kinds)?,
            _ => spelled(batch.clone(), &self.kinds)?,
        };
        if self.is_for_excel {
            batch = with_decimal_commas(&batch)?;
        }
        match &mut self.rows {
            RowEncoderKind::Text(encoder) => encoder.encode(&batch, out),
            RowEncoderKind::File(file) => file.encode(&batch, out),
            RowEncoderKind::Arrow(stream) => stream.encode(&batch, out),
            #[cfg(feature = "xlsx")]
            RowEncoderKind::Workbook(book) => book.add(&batch),
            RowEncoderKind::Changes => print_batch(&batch, self.kinds.len(), b"", out),
        }
    }

    /// Appends the format's trailer.
    ///
    /// # Errors
    /// When a value could not be written.
    pub fn finish(&mut self, out: &mut Vec<u8>) -> OperatorResult<()> {
        match &mut self.rows {
            RowEncoderKind::File(file) => file.end_file(out),
            RowEncoderKind::Arrow(stream) => stream.end_file(out),
            #[cfg(feature = "xlsx")]
            RowEncoderKind::Workbook(book) => book.finish(out),
            RowEncoderKind::Text(_) | RowEncoderKind::Changes => Ok(()),
        }
    }
}

/// Encodes rows as JSON arrays with ISO 8601 times, the form that [`crate::decode`] reads.
pub struct JsonValues<'a> {
    columns: Vec<Column<'a>>,
    options: JsonOptions,
}

impl<'a> JsonValues<'a> {
    /// Checks that JSON can represent these columns.
    ///
    /// # Errors
    /// When JSON cannot represent a column's type.
    pub fn check(columns: &[Field]) -> Result<(), ConnectorError> {
        json::check(columns)
    }

    /// Creates an encoder of the rows of these arrays.
    ///
    /// # Errors
    /// When an array has no SQL type.
    pub fn new(arrays: &'a [ArrayRef]) -> OperatorResult<Self> {
        let options = JsonOptions {
            timestamps: TimestampFormat::Iso8601,
            plain_decimals: true,
            map_null_key: MapNullKey::Literal("null".into()),
            ..JsonOptions::default()
        };
        let columns = arrays.iter().map(|array| Column::new(array.as_ref())).collect::<Result<_, _>>()?;
        Ok(Self { columns, options })
    }

    /// Appends the values of one row.
    ///
    /// # Errors
    /// As [`Self::check`].
    pub fn write(&self, row: usize, out: &mut Vec<u8>) -> OperatorResult<()> {
        json::write_array(&self.options, &self.columns, row, out)
    }
}

/// Converts fractional numbers to strings with a decimal comma.
fn with_decimal_commas(batch: &RecordBatch) -> OperatorResult<RecordBatch> {
    let mut fields = batch.schema().fields().to_vec();
    let mut arrays = batch.columns().to_vec();
    for (field, array) in fields.iter_mut().zip(&mut arrays) {
        let texts: Vec<Option<String>> = match array.data_type() {
            ArrowType::Float64 => {
                array.as_primitive::<Float64Type>().iter().map(|value| value.map(plain_number)).collect()
            }
            ArrowType::Float32 | ArrowType::Decimal128(..) => cell_texts(array)?,
            _ => continue,
        };
        let texts: StringArray =
            texts.into_iter().map(|text| text.map(|text| text.replace('.', ","))).collect();
        *field = Arc::new(ArrowField::new(field.name(), ArrowType::Utf8, true));
        *array = Arc::new(texts);
    }
    Ok(RecordBatch::try_new(Arc::new(Schema::new(fields)), arrays)?)
}

/// The column's definition after [`spelled`] has converted intervals and bitmaps to strings.
fn stringified_column(column: &Field) -> Field {
    match column.data_type.kind {
        TypeKind::IntervalDayTime | TypeKind::IntervalYearMonth | TypeKind::Bitmap => {
            Field::new(column.name.clone(), DataType::string())
        }
        _ => column.clone(),
    }
}

#[cfg(test)]
mod tests {
    use arrow::array::Int64Array;

    use super::*;

    #[test]
    fn null_and_empty_string_differ_in_every_format() {
        let columns =
            [Field::new("n", TypeKind::BigInt.into()), Field::new("a \"text\"", DataType::string())];
        let schema = Schema::new(vec![
            ArrowField::new("n", ArrowType::Int64, true),
            ArrowField::new("t", ArrowType::Utf8, true),
        ]);
        let texts = StringArray::from(vec![Some(""), None, Some("a,\"b\"")]);
        let numbers = Int64Array::from(vec![Some(1), None, Some(3)]);
        let rows = RecordBatch::try_new(Arc::new(schema), vec![Arc::new(numbers), Arc::new(texts)]).unwrap();

        let text = |form| {
            let mut encoder = RowEncoder::new(form, &columns).unwrap();
            let mut out = Vec::new();
            encoder.begin(&mut out).unwrap();
            encoder.encode(&rows, &mut out).unwrap();
            String::from_utf8(out).unwrap()
        };

        assert_eq!(text(TextForm::Csv), "n,\"a \"\"text\"\"\"\n1,\"\"\n,\n3,\"a,\"\"b\"\"\"\n");
        assert_eq!(
            text(TextForm::Json),
            "{\"n\":1,\"a \\\"text\\\"\":\"\"}\n{\"n\":null,\"a \\\"text\\\"\":null}\n{\"n\":3,\"a \\\"text\\\"\":\"a,\\\"b\\\"\"}\n"
        );
        assert_eq!(text(TextForm::Changelog), "+I[1, ]\n+I[null, null]\n+I[3, a,\"b\"]\n");
    }
}
