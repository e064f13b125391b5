//! Encodes the keys or the values of a batch's records.

use arrow::array::{Array, AsArray, RecordBatch};
use arrow::buffer::NullBuffer;
use streamkeeper_connector_api::bad_rows::encode_rows;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_formats::codec::Encoder;
use streamkeeper_formats::format::Format;
use streamkeeper_formats::json::{JsonEncoder, ObjectWriter};

use super::columns::RecordPart;

/// Encodes the columns of a key or of a value.
pub(super) struct PartEncoder {
    columns: Vec<usize>,
    /// `None` for the `raw` format, whose single column is written as it is.
    encoder: Option<Box<dyn Encoder>>,
    /// Set for JSON without nested columns. No such row fails, so none must be encoded in advance.
    flat_json: Option<JsonEncoder>,
    bytes: Vec<u8>,
    row_ends: Vec<usize>,
}

/// The encoded rows of a batch.
#[derive(Clone, Copy)]
pub(super) enum EncodedRows<'a> {
    /// Rows that are each followed by a line end.
    Lines {
        bytes: &'a [u8],
        ends: &'a [usize],
    },
    Raw {
        bytes: &'a [u8],
        offsets: &'a [i32],
        nulls: Option<&'a NullBuffer>,
    },
    Null,
}

/// The values of a batch's records.
pub(super) enum Values<'a> {
    /// Rows that are encoded on demand, usually into their record batch.
    Json {
        writer: ObjectWriter<'a>,
        scratch: &'a mut Vec<u8>,
    },
    Encoded(EncodedRows<'a>),
}

impl PartEncoder {
    pub(super) fn new(part: &RecordPart) -> Self {
        let is_flat = !part.fields.iter().any(|field| field.data_type.to_arrow().is_nested());
        let flat_json = match &part.format {
            Format::Json(options) if is_flat => Some(JsonEncoder::new(options.clone(), &part.fields)),
            _ => None,
        };
        let encoder = (!matches!(part.format, Format::Raw(_))).then(|| part.format.encoder(&part.fields));
        Self { columns: part.columns.clone(), encoder, flat_json, bytes: Vec::new(), row_ends: Vec::new() }
    }

    /// Encodes all rows.
    pub(super) fn encode<'a>(
        &'a mut self,
        batch: &'a RecordBatch,
        row_kind_column: Option<usize>,
    ) -> OperatorResult<EncodedRows<'a>> {
        let Some(encoder) = &mut self.encoder else {
            return Ok(EncodedRows::raw(batch.column(self.columns[0])));
        };

        self.bytes.clear();
        self.row_ends.clear();
        let columns = Vec::from_iter(self.columns.iter().copied().chain(row_kind_column));
        encode_rows(&mut **encoder, &batch.project(&columns)?, &mut self.bytes, &mut self.row_ends)?;
        Ok(EncodedRows::Lines { bytes: &self.bytes, ends: &self.row_ends })
    }

    /// Like [`Self::encode`], but defers the work if no row can fail.
    pub(super) fn values<'a>(
        &'a mut self,
        batch: &'a RecordBatch,
        row_kind_column: Option<usize>,
    ) -> OperatorResult<Values<'a>> {
        match self.flat_json {
            None => self.encode(batch, row_kind_column).map(Values::Encoded),
            Some(ref json) => {
                let writer = json.object_writer(self.columns.iter().map(|column| batch.column(*column)))?;
                Ok(Values::Json { writer, scratch: &mut self.bytes })
            }
        }
    }
}

impl<'a> EncodedRows<'a> {
    fn raw(column: &'a dyn Array) -> Self {
        let nulls = column.nulls();
        if let Some(texts) = column.as_string_opt::<i32>() {
            return Self::Raw { bytes: texts.value_data(), offsets: texts.value_offsets(), nulls };
        }
        match column.as_binary_opt::<i32>() {
            Some(binary) => Self::Raw { bytes: binary.value_data(), offsets: binary.value_offsets(), nulls },
            None => Self::Null,
        }
    }

    /// A row's bytes, or `None` for a NULL.
    #[inline(always)]
    pub(super) fn get(self, row: usize) -> Option<&'a [u8]> {
        match self {
            Self::Lines { bytes, ends } => {
                let start = row.checked_sub(1).map_or(0, |before| ends[before] + 1);
                Some(&bytes[start..ends[row]])
            }
            Self::Raw { nulls: Some(nulls), .. } if nulls.is_null(row) => None,
            Self::Raw { bytes, offsets, .. } => {
                Some(&bytes[offsets[row] as usize..offsets[row + 1] as usize])
            }
            Self::Null => None,
        }
    }
}

impl Values<'_> {
    /// A row's bytes, or `None` for a NULL.
    pub(super) fn get(&mut self, row: usize) -> OperatorResult<Option<&[u8]>> {
        match self {
            Self::Encoded(rows) => Ok(rows.get(row)),
            Self::Json { writer, scratch } => {
                scratch.clear();
                writer.write(row, scratch)?;
                Ok(Some(scratch))
            }
        }
    }

    /// Appends a row's bytes. Returns false if [`Self::get`] would return no bytes, or an error.
    #[inline(always)]
    pub(super) fn append_to(&mut self, row: usize, out: &mut Vec<u8>) -> bool {
        match self {
            Self::Encoded(rows) => rows.get(row).map(|bytes| out.extend_from_slice(bytes)).is_some(),
            Self::Json { writer, .. } => writer.write(row, out).is_ok(),
        }
    }
}
