//! The format of rows in a sorted run.
//!
//! A record has the lengths of its key and of its row (u32 each), its event time (i64), the key and the row.
//! Numbers are little endian. Records never leave the process, so the format may change.

use arrow::array::RecordBatch;
use arrow::datatypes::SchemaRef;
use arrow::row::{RowConverter, SortField};
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::spill::RowBytes;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::spec::SortKey;

use super::order::{MAX_BATCH_BYTES, MAX_BATCH_ROWS, encode_keys};
use crate::join::millis;

const HEADER_BYTES: usize = 16;

/// A view of one record.
#[derive(Clone, Copy)]
pub(super) struct Record<'a> {
    /// The bytes of the whole record.
    pub(super) bytes: &'a [u8],
    pub(super) key: &'a [u8],
    pub(super) time: Timestamp,
    row: &'a [u8],
}

impl<'a> Record<'a> {
    /// The first record of a page, whose checksum was verified when it was read. `None`: the page is empty.
    #[inline]
    pub(super) fn first_in_page(page: &'a [u8]) -> Option<Self> {
        let (header, rest) = page.split_first_chunk::<HEADER_BYTES>()?;
        let header = u128::from_le_bytes(*header);
        let (key, rest) = rest.split_at(header as u32 as usize);
        let row = &rest[..(header >> 32) as u32 as usize];
        let bytes = &page[..HEADER_BYTES + key.len() + row.len()];
        Some(Self { bytes, key, time: (header >> 64) as i64, row })
    }
}

/// The event times of rows that are sorted by `column`, in milliseconds.
pub(crate) fn event_times(batch: &RecordBatch, column: usize) -> OperatorResult<Vec<Timestamp>> {
    millis(batch.column(column), "The event time used as the sort key")
}

/// Converts between batches and records.
pub(super) struct Codec {
    schema: SchemaRef,
    rows: RowConverter,
    order: Vec<SortKey>,
    time_column: Option<usize>,
}

impl Codec {
    pub(super) fn new(
        schema: SchemaRef,
        order: &[SortKey],
        time_column: Option<usize>,
    ) -> OperatorResult<Self> {
        let fields = schema.fields().iter().map(|field| SortField::new(field.data_type().clone()));
        let rows = RowConverter::new(fields.collect())?;
        Ok(Self { schema, rows, order: order.to_vec(), time_column })
    }

    /// The records of a batch, as one page.
    pub(super) fn encode(&self, batch: &RecordBatch) -> OperatorResult<Vec<u8>> {
        let keys = encode_keys(std::slice::from_ref(batch), &self.order)?;
        let times = self.time_column.map(|column| event_times(batch, column)).transpose()?;
        let mut page = Vec::new();
        for (at, row) in self.rows.convert_columns(batch.columns())?.iter().enumerate() {
            let key = keys.as_ref().map_or(&[][..], |keys| keys.row(at).data());
            for part in [key, row.data()] {
                let length = u32::try_from(part.len())
                    .map_err(|_| OperatorError::fatal("cannot sort a row of more than 4 GiB"))?;
                page.extend_from_slice(&length.to_le_bytes());
            }
            page.extend_from_slice(&times.as_ref().map_or(MIN_WATERMARK, |times| times[at]).to_le_bytes());
            page.extend_from_slice(key);
            page.extend_from_slice(row.data());
        }
        Ok(page)
    }
}

/// Collects records into batches of a bounded size.
pub(super) struct BatchWriter<'a> {
    codec: &'a Codec,
    rows: RowBytes,
    emit: &'a mut dyn FnMut(RecordBatch) -> OperatorResult<()>,
}

impl<'a> BatchWriter<'a> {
    pub(super) fn new(codec: &'a Codec, emit: &'a mut dyn FnMut(RecordBatch) -> OperatorResult<()>) -> Self {
        Self { codec, rows: RowBytes::default(), emit }
    }

    pub(super) fn push(&mut self, record: Record<'_>) -> OperatorResult<()> {
        self.rows.push(record.row);
        let is_full = self.rows.len() >= MAX_BATCH_ROWS || self.rows.bytes() >= MAX_BATCH_BYTES;
        if is_full { self.flush() } else { Ok(()) }
    }

    pub(super) fn push_page(&mut self, mut page: &[u8]) -> OperatorResult<()> {
        while let Some(record) = Record::first_in_page(page) {
            self.push(record)?;
            page = &page[record.bytes.len()..];
        }
        Ok(())
    }

    pub(super) fn flush(&mut self) -> OperatorResult<()> {
        if self.rows.is_empty() {
            return Ok(());
        }
        let parser = self.codec.rows.parser();
        let columns = self.codec.rows.convert_rows(self.rows.iter().map(|row| parser.parse(row)))?;
        self.rows.clear();
        (self.emit)(RecordBatch::try_new(self.codec.schema.clone(), columns)?)
    }
}
