//! Reads an Arrow IPC file, or a stream saved to a file, sequentially.
//!
//! Invariant: every length in the file is validated against the available bytes before it is used.

use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, BooleanArray, RecordBatch, RecordBatchOptions, new_null_array};
use arrow::buffer::Buffer;
use arrow::compute::filter_record_batch;
use arrow::datatypes::{DataType as ArrowType, Fields, Schema, SchemaRef};
use arrow::error::ArrowError;
use arrow::ipc::convert::try_fb_to_schema;
use arrow::ipc::reader::{RecordBatchDecoder, read_dictionary};
use arrow::ipc::{CompressionType, Message, RecordBatch as Header, root_as_message};
use streamkeeper_dataflow::api::bad_rows::BadRows;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::schema::{Field, TypeKind, to_arrow_schema};

use super::plain::{empty_array, strings_as_bytes, to_sql_array};
use crate::codec::BATCH_ROWS;
use crate::file::ranges::RandomAccessFile;
use crate::misfits::Misfits;
use crate::parquet::{held, sql_type, to_stored_type};

/// The magic bytes at both ends of a file. A stream has none.
const MAGIC: &[u8; 6] = b"ARROW1";
/// The continuation marker at the start of a stream and of each message.
const CONTINUATION: [u8; 4] = [0xff; 4];
/// The size of the marker and the metadata length.
const MESSAGE_PREFIX_BYTES: u64 = 8;
/// The size of a file's leading magic.
const LEADING_MAGIC_BYTES: u64 = 8;
/// The size of the footer length and the trailing magic.
const TAIL_BYTES: u64 = 10;
const MAX_PADDING_BYTES: u64 = 128;
/// Maximum size of a record batch, which is read whole.
const MAX_MESSAGE_BYTES: u64 = 2 << 30;
/// LZ4's maximum compression ratio.
const MAX_LZ4_RATIO: i64 = 255;
/// Zstandard's maximum compression ratio: a block of 128 KiB in four bytes.
const MAX_ZSTD_RATIO: i64 = 32 << 10;
/// Maximum rows per batch. The file size is no bound, because some types need no bytes per row.
const MAX_ROWS: i64 = 1 << 31;

/// An error while reading the next record batch.
enum IpcReadError {
    Read(std::io::Error),
    Corrupt(String),
}

impl From<std::io::Error> for IpcReadError {
    fn from(error: std::io::Error) -> Self {
        Self::Read(error)
    }
}

impl From<ArrowError> for IpcReadError {
    fn from(error: ArrowError) -> Self {
        Self::Corrupt(error.to_string())
    }
}

fn corrupt<T>(reason: &str) -> Result<T, IpcReadError> {
    Err(IpcReadError::Corrupt(reason.to_owned()))
}

/// Reads the IPC messages of a file sequentially.
struct MessageReader {
    ranges: RandomAccessFile,
    schema: Option<SchemaRef>,
    /// The schema that is decoded instead, after a message has failed. It has bytes in place of strings.
    bytes_schema: Option<SchemaRef>,
    dictionaries: HashMap<i64, ArrayRef>,
    /// The offset of the next message.
    next_offset: u64,
    /// The offset after the last message.
    end: u64,
}

impl MessageReader {
    fn open(path: &Path) -> Result<Self, IpcReadError> {
        let ranges = RandomAccessFile::open(path)?;
        let mut at = 0;
        let mut end = ranges.length;
        if end >= LEADING_MAGIC_BYTES + TAIL_BYTES && ranges.read(0, MAGIC.len())? == MAGIC {
            let tail = ranges.read(end - TAIL_BYTES, TAIL_BYTES as usize)?;
            let Some((length, _)) = tail.split_first_chunk::<4>().filter(|(_, magic)| magic == MAGIC) else {
                return corrupt("the Arrow footer is missing: the file is truncated, or still being written");
            };
            let footer = u64::from(u32::from_le_bytes(*length));
            end = end.saturating_sub(TAIL_BYTES + footer);
            // Skip the extra padding that some writers add before the first message.
            let padding = (end.saturating_sub(LEADING_MAGIC_BYTES)).min(MAX_PADDING_BYTES);
            let head = ranges.read(LEADING_MAGIC_BYTES, padding as usize)?;
            at = LEADING_MAGIC_BYTES + head.iter().position(|byte| *byte != 0).unwrap_or(0) as u64;
        }
        let mut messages = Self {
            ranges,
            schema: None,
            bytes_schema: None,
            dictionaries: HashMap::new(),
            next_offset: at,
            end,
        };
        // Read the first message, which is the schema.
        messages.next()?;
        Ok(messages)
    }

    fn schema(&self) -> Result<SchemaRef, IpcReadError> {
        self.schema.clone().map_or_else(|| corrupt("it has no schema"), Ok)
    }

    /// Like [`Self::next`], but continues with bytes in place of strings if the message fails. Arrow rejects a whole
    /// batch for one string that is not UTF-8, whereas the conversion to the column's type can isolate it.
    fn next_with_any_strings(&mut self) -> Result<Option<RecordBatch>, IpcReadError> {
        let offset = self.next_offset;
        match self.next() {
            Err(IpcReadError::Corrupt(_)) if self.bytes_schema.is_none() => {}
            result => return result,
        }

        *self = Self::open(&self.ranges.path)?;
        let fields: Fields = self.schema()?.fields().iter().map(strings_as_bytes).collect();
        self.bytes_schema = Some(Arc::new(Schema::new(fields)));
        // The earlier messages may have dictionaries.
        while self.next_offset < offset.min(self.end) {
            self.next()?;
        }
        self.next()
    }

    /// Reads the next message. Returns `None` at the end, or if it is not a record batch.
    fn next(&mut self) -> Result<Option<RecordBatch>, IpcReadError> {
        let remaining = self.end.saturating_sub(self.next_offset);
        if remaining < MESSAGE_PREFIX_BYTES {
            self.next_offset = self.end;
            return if remaining == 0 { Ok(None) } else { corrupt("it ends within a message") };
        }

        let prefix = self.ranges.read(self.next_offset, MESSAGE_PREFIX_BYTES as usize)?;
        let (marker, length) = prefix.split_at(4);
        let length = u64::from(length.iter().rev().fold(0, |length, byte| length << 8 | u32::from(*byte)));
        if marker != CONTINUATION {
            return corrupt("a message lacks the continuation marker");
        }
        if length == 0 {
            self.next_offset = self.end;
            return Ok(None);
        }
        if length > remaining - MESSAGE_PREFIX_BYTES {
            return corrupt("it ends within a message");
        }

        let metadata = self.ranges.read(self.next_offset + MESSAGE_PREFIX_BYTES, length as usize)?;
        let Ok(message) = root_as_message(&metadata) else {
            return corrupt("a message has invalid metadata");
        };

        let body = u64::try_from(message.bodyLength()).unwrap_or(u64::MAX);
        if body > remaining - MESSAGE_PREFIX_BYTES - length {
            return corrupt("it ends within a message");
        }
        if body > MAX_MESSAGE_BYTES {
            return corrupt("it has a record batch of more than 2 GiB: write it in smaller ones");
        }

        let bytes = self.ranges.read(self.next_offset + MESSAGE_PREFIX_BYTES + length, body as usize)?;
        self.next_offset += MESSAGE_PREFIX_BYTES + length + body;
        // Catch the panics of Arrow's reader on a corrupt column. This is unwind-safe, because nothing is
        // read after an error.
        catch_unwind(AssertUnwindSafe(|| self.decode_message(message, &Buffer::from_vec(bytes))))
            .unwrap_or_else(|_| corrupt("a column is inconsistent with its metadata"))
    }

    fn decode_message(
        &mut self,
        message: Message<'_>,
        body: &Buffer,
    ) -> Result<Option<RecordBatch>, IpcReadError> {
        let version = message.version();
        if let Some(schema) = message.header_as_schema() {
            self.schema = Some(Arc::new(try_fb_to_schema(schema)?));
            return Ok(None);
        }
        let schema = self.bytes_schema.clone().map_or_else(|| self.schema(), Ok)?;
        if let Some(dictionary) = message.header_as_dictionary_batch() {
            let Some(values) = dictionary.data() else { return corrupt("a dictionary has no values") };
            check_buffers(values, body)?;
            read_dictionary(body, dictionary, &schema, &mut self.dictionaries, &version)?;
            return Ok(None);
        }
        let Some(batch) = message.header_as_record_batch() else {
            return corrupt("it has a message of an unknown kind");
        };
        check_buffers(batch, body)?;
        let decoder = RecordBatchDecoder::try_new(body, batch, schema, &self.dictionaries, &version)?;
        Ok(Some(decoder.read_record_batch()?))
    }
}

/// Rejects buffers that lie outside the body or claim an impossible size, before memory is allocated for them.
fn check_buffers(header: Header<'_>, body: &[u8]) -> Result<(), IpcReadError> {
    let is_zstd =
        header.compression().is_some_and(|compression| compression.codec() == CompressionType::ZSTD);
    let max_ratio = if is_zstd { MAX_ZSTD_RATIO } else { MAX_LZ4_RATIO };
    let mut uncompressed_bytes = 0u64;
    let in_range = |rows: i64| (0..=MAX_ROWS).contains(&rows);
    if !in_range(header.length()) || header.nodes().into_iter().flatten().any(|node| !in_range(node.length()))
    {
        return corrupt("it has an invalid row count");
    }

    for buffer in header.buffers().into_iter().flatten() {
        let offset = usize::try_from(buffer.offset());
        let length = usize::try_from(buffer.length());
        let (Ok(offset), Ok(length)) = (offset, length) else {
            return corrupt("a column has a negative offset or length");
        };
        let Some(bytes) = offset.checked_add(length).and_then(|end| body.get(offset..end)) else {
            return corrupt("a column is longer than the file");
        };
        if header.compression().is_some() && !bytes.is_empty() {
            let claimed_size = bytes.first_chunk::<8>().map(|length| i64::from_le_bytes(*length));
            let Some(claimed_size) = claimed_size
                .filter(|claimed_size| *claimed_size <= buffer.length().saturating_mul(max_ratio))
            else {
                return corrupt("a column has an impossible uncompressed size");
            };
            uncompressed_bytes = uncompressed_bytes.saturating_add(claimed_size.max(0).unsigned_abs());
        }
    }

    // Limit the total size too: Zstandard's maximum ratio is so high that a small file could claim all
    // memory.
    if is_zstd && uncompressed_bytes > MAX_MESSAGE_BYTES {
        return corrupt("it has a record batch of more than 2 GiB: write it in smaller ones");
    }
    Ok(())
}

fn read_error(path: &Path, failure: &IpcReadError) -> OperatorError {
    match failure {
        IpcReadError::Read(error) => OperatorError::io(format!("cannot read {}", path.display()), error),
        IpcReadError::Corrupt(reason) => {
            OperatorError::fatal(format!("{}: not a readable Arrow file: {reason}", path.display()))
        }
    }
}

/// The columns of a file, and the names of the fields that have no SQL type.
///
/// # Errors
/// When the file cannot be read.
pub(crate) fn columns_of(path: &Path) -> OperatorResult<(Vec<Field>, Vec<String>)> {
    let schema =
        MessageReader::open(path).and_then(|messages| messages.schema()).map_err(|e| read_error(path, &e))?;
    Ok(sql_columns(&schema))
}

fn sql_columns(schema: &SchemaRef) -> (Vec<Field>, Vec<String>) {
    let mut columns = Vec::new();
    let mut unsupported = Vec::new();
    for field in schema.fields() {
        let kind = match field.data_type() {
            ArrowType::Duration(_) => Some(TypeKind::IntervalDayTime),
            ArrowType::Null => Some(TypeKind::Null),
            other => empty_array(other).ok().and_then(|values| sql_type(values.data_type())),
        };
        match kind {
            Some(kind) => columns.push(Field::new(field.name(), kind.into())),
            None => unsupported.push(field.name().clone()),
        }
    }
    (columns, unsupported)
}

/// Reads the rows of a file from a given position.
pub struct IpcRows {
    messages: MessageReader,
    columns: Vec<Field>,
    schema: SchemaRef,
    /// The index of each requested column in the file, if present.
    column_indices: Vec<Option<usize>>,
    /// Rows that were read but not yet returned.
    pending_rows: Option<RecordBatch>,
    misfits: Misfits,
    position: u64,
}

impl IpcRows {
    /// Opens a file to read `columns`, after its first `position` rows.
    ///
    /// # Errors
    /// When the file cannot be read, or has fewer than `position` rows.
    pub fn open(path: &Path, columns: &[Field], position: u64) -> OperatorResult<Self> {
        let opened = MessageReader::open(path).and_then(|messages| Ok((messages.schema()?, messages)));
        let (stored, messages) = opened.map_err(|error| read_error(path, &error))?;
        let column_index =
            |column: &Field| stored.fields().iter().position(|field| *field.name() == column.name);
        let mut rows = Self {
            column_indices: columns.iter().map(column_index).collect(),
            schema: to_arrow_schema(columns),
            columns: columns.to_vec(),
            messages,
            pending_rows: None,
            misfits: Misfits::default(),
            position: 0,
        };
        while rows.position < position {
            let remaining = usize::try_from(position - rows.position).unwrap_or(usize::MAX);
            if rows.take(remaining)?.is_none() {
                return Err(OperatorError::fatal(format!(
                    "{} has fewer than the {position} rows that had been read when the checkpoint \
                     was taken: it was replaced; start without the checkpoint to read it again",
                    path.display()
                )));
            }
        }
        Ok(rows)
    }

    /// Sends the rows with a value that does not fit to the job's dead-letter table, if it has one.
    pub fn reporting_to(mut self, bad_rows: &BadRows) -> Self {
        self.misfits = Misfits::new(bad_rows);
        self
    }

    /// The columns stored in the file, except those without a SQL type or of type NULL.
    pub fn stored_columns(&self) -> Vec<Field> {
        let columns = self.messages.schema.iter().flat_map(|schema| sql_columns(schema).0);
        columns.filter(|column| column.data_type.kind != TypeKind::Null).collect()
    }

    /// The number of the file's rows that have been read.
    pub fn position(&self) -> u64 {
        self.position
    }

    /// Reads at most `max_rows` rows. Returns `None` at the end of the file.
    ///
    /// # Errors
    /// When the file is corrupt, or a value does not fit its column.
    pub fn next(&mut self, max_rows: usize) -> OperatorResult<Option<RecordBatch>> {
        let Some(batch) = self.take(max_rows.min(BATCH_ROWS))? else { return Ok(None) };
        let path = &self.messages.ranges.path;
        let row_count = batch.num_rows();
        let mut values = Vec::with_capacity(self.columns.len());
        for (column, index) in self.columns.iter().zip(&self.column_indices) {
            values.push(match index {
                Some(index) => self.misfits.convert(values.len(), batch.column(*index), |stored| {
                    convert_column(stored, column, path)
                })?,
                None => new_null_array(&column.data_type.to_arrow(), row_count),
            });
        }

        let options = RecordBatchOptions::new().with_row_count(Some(row_count));
        let rows = RecordBatch::try_new_with_options(Arc::clone(&self.schema), values, &options)?;
        let Some(fits) = self.misfits.fitting_rows(row_count) else { return Ok(Some(rows)) };
        let misfits = filter_record_batch(&rows, &BooleanArray::new(!&fits, None))?;
        let rows_before = self.position - row_count as u64;
        self.misfits.report(path, rows_before, &self.columns, misfits.columns(), |stored| {
            to_stored_type(&to_sql_array(stored).ok()?)
        })?;
        Ok(Some(filter_record_batch(&rows, &BooleanArray::new(fits, None))?))
    }

    /// Returns the next rows without converting their types.
    fn take(&mut self, max_rows: usize) -> OperatorResult<Option<RecordBatch>> {
        loop {
            if let Some(batch) = self.pending_rows.take().filter(|batch| batch.num_rows() > 0) {
                let rows = batch.num_rows().min(max_rows);
                if rows < batch.num_rows() {
                    self.pending_rows = Some(batch.slice(rows, batch.num_rows() - rows));
                }
                self.position += rows as u64;
                return Ok(Some(batch.slice(0, rows)));
            }
            if self.messages.next_offset >= self.messages.end {
                return Ok(None);
            }
            let path = &self.messages.ranges.path.clone();
            self.pending_rows =
                self.messages.next_with_any_strings().map_err(|error| read_error(path, &error))?;
        }
    }
}

fn convert_column(stored: &ArrayRef, column: &Field, path: &Path) -> OperatorResult<ArrayRef> {
    to_sql_array(stored).and_then(|values| held(&values, &column.data_type)).map_err(|error| {
        let reason = match error {
            ArrowError::CastError(reason) => reason,
            other => other.to_string(),
        };
        OperatorError::fatal(format!("{}, column `{}`: {reason}", path.display(), column.name))
    })
}
