//! Reads the rows of an Avro object container file, one block at a time. Columns are matched by name.
//!
//! Invariant: every length in the file is validated before memory is allocated for it.

use std::io::{self, BufReader, ErrorKind, Read};
use std::path::{Path, PathBuf};

use arrow::array::RecordBatch;
use streamkeeper_dataflow::api::bad_rows::{BadRow, BadRows};
use streamkeeper_dataflow::data::batch::MAX_BATCH_BYTES;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::row_kind::INSERT;
use streamkeeper_types::schema::Field;

use super::container::{ContainerReader, corruption_error, decompress_block};
use super::input::Input;
use super::reader::{RecordReader, Resolver};
use super::rows::RowBuffer;
use super::schema::{NamedTypes, Schema, WriterSchema};
use super::sql_types;
use crate::codec::{BATCH_ROWS, ReportedWarnings};
use crate::file::ranges::RandomAccessFile;

/// The size of one read. On S3, each read is one request.
const READ_BYTES: usize = 1 << 20;

fn read_error(path: &Path, error: &io::Error) -> OperatorError {
    let reason = match error.kind() {
        ErrorKind::UnexpectedEof => "it is truncated".to_owned(),
        ErrorKind::InvalidData => error.to_string(),
        _ => return OperatorError::io(format!("cannot read {}", path.display()), error),
    };
    OperatorError::fatal(format!("{}: not a readable Avro file: {reason}", path.display()))
}

/// Reads a file, an object or a spooled pipe from its start.
struct SequentialReader {
    file: RandomAccessFile,
    offset: u64,
}

impl Read for SequentialReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let length = (self.file.length - self.offset).min(into.len() as u64) as usize;
        if length > 0 {
            into[..length].copy_from_slice(&self.file.read(self.offset, length)?);
            self.offset += length as u64;
        }
        Ok(length)
    }
}

type Container = ContainerReader<BufReader<SequentialReader>>;

impl Container {
    fn open(path: &Path) -> io::Result<Self> {
        let reader = SequentialReader { file: RandomAccessFile::open(path)?, offset: 0 };
        Self::new(BufReader::with_capacity(READ_BYTES, reader))
    }

    fn writer_schema(&self) -> io::Result<WriterSchema> {
        let writer_schema = WriterSchema::parse(&self.schema, NamedTypes::default())
            .map_err(|reason| corruption_error(format!("its schema is invalid: {reason}")))?;
        match writer_schema.root {
            Schema::Record(_) => Ok(writer_schema),
            _ => Err(corruption_error("its values are not records")),
        }
    }

    /// The file's columns, and the names of the fields that have no SQL type. Call
    /// [`Container::writer_schema`] first, which rejects invalid JSON.
    fn columns(&self) -> (Vec<Field>, Vec<String>) {
        sql_types::columns(&serde_json::from_str(&self.schema).unwrap_or_default())
    }
}

/// The columns of a file, and the names of the fields that have no SQL type.
///
/// # Errors
/// When the file cannot be read, or its header is corrupt.
pub(crate) fn columns_of(path: &Path) -> OperatorResult<(Vec<Field>, Vec<String>)> {
    let columns = Container::open(path).and_then(|file| file.writer_schema().map(|_| file.columns()));
    columns.map_err(|error| read_error(path, &error))
}

/// Reads the rows of a file from a given position.
pub struct AvroRows {
    path: PathBuf,
    file: Container,
    writer_schema: WriterSchema,
    reader: RecordReader,
    rows: RowBuffer,
    /// The job's policy for a row with a value that does not fit. Without one, such a row is an error.
    bad_rows: Option<BadRows>,
    reported_warnings: ReportedWarnings,
    /// The current block, decompressed.
    block: Vec<u8>,
    /// The offset of the next record in `block`.
    offset: usize,
    /// The number of records in `block` that have not been read yet.
    unread_records: u64,
    position: u64,
}

impl AvroRows {
    /// Opens a file to read `columns`, after its first `position` rows.
    ///
    /// # Errors
    /// When the file cannot be read, or has fewer rows.
    pub fn open(path: &Path, columns: &[Field], position: u64) -> OperatorResult<Self> {
        let file = Container::open(path).map_err(|e| read_error(path, &e))?;
        let writer_schema = file.writer_schema().map_err(|e| read_error(path, &e))?;
        let buffer = RowBuffer::new(columns, false);
        let fields = writer_schema.fields(&writer_schema.root);
        let mut rows = Self {
            path: path.to_owned(),
            reader: Resolver::new(&writer_schema, None).record(fields, &buffer.fields, &[]),
            rows: buffer,
            bad_rows: None,
            reported_warnings: ReportedWarnings::default(),
            file,
            writer_schema,
            block: Vec::new(),
            offset: 0,
            unread_records: 0,
            position: 0,
        };
        rows.skip_to(position)?;
        Ok(rows)
    }

    /// Reports bad rows and warnings as those of a job's source.
    pub fn reporting_to(self, bad_rows: BadRows, reported_warnings: ReportedWarnings) -> Self {
        Self { bad_rows: Some(bad_rows), reported_warnings, ..self }
    }

    /// The columns of the file's writer schema.
    pub fn stored_columns(&self) -> Vec<Field> {
        self.file.columns().0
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
        let mut rows = 0;
        let mut bytes = 0;
        while rows < max_rows.min(BATCH_ROWS) && bytes < MAX_BATCH_BYTES && self.ensure_block_loaded(0)? {
            bytes += self.read_record(true)?;
            rows += 1;
        }
        if rows == 0 {
            return Ok(None);
        }

        for (warning, details) in self.rows.parse_warnings.pending.drain(..) {
            self.reported_warnings.tell(warning, &self.path, &details);
        }
        self.rows.finish().map(Some)
    }

    fn skip_to(&mut self, position: u64) -> OperatorResult<()> {
        while self.position < position && self.ensure_block_loaded(position)? {
            if self.position < position {
                self.read_record(false)?;
            }
        }
        if self.position < position {
            return Err(OperatorError::fatal(format!(
                "{} has fewer than the {position} rows that had been read when the checkpoint was \
                 taken: it was replaced; start without the checkpoint to read it again",
                self.path.display()
            )));
        }
        Ok(())
    }

    /// Loads the next block if necessary, and returns false at the end of the file. Blocks that end at or
    /// before row `skip_to` are not decompressed.
    fn ensure_block_loaded(&mut self, skip_to: u64) -> OperatorResult<bool> {
        let read_error = |error: io::Error| read_error(&self.path, &error);
        while self.unread_records == 0 {
            if self.offset < self.block.len() {
                return Err(read_error(corruption_error("a block has more bytes than records")));
            }
            let Some((count, stored)) = self.file.next_block().map_err(read_error)? else { return Ok(false) };
            if count > 0 && count <= skip_to.saturating_sub(self.position) {
                self.position += count;
                continue;
            }
            self.block =
                decompress_block(&self.file.codec, &stored).map_err(corruption_error).map_err(read_error)?;
            if count > self.block.len() as u64 {
                return Err(read_error(corruption_error("a block has more records than bytes")));
            }
            (self.offset, self.unread_records) = (0, count);
        }
        Ok(true)
    }

    /// Decodes or skips the next record of the block, and returns its size.
    fn read_record(&mut self, is_wanted: bool) -> OperatorResult<usize> {
        let bytes = &self.block[self.offset..];
        let position = || format!("{}, row {}", self.path.display(), self.position + 1);
        let error = |reason: String| OperatorError::fatal(format!("{}, {reason}", position()));

        let mut input = Input::new(bytes, &self.writer_schema);
        if !is_wanted {
            input.skip(&self.writer_schema.root, 0).map_err(error)?;
        } else if let Err(reason) = self.rows.push(INSERT, &self.reader, &mut input) {
            self.rows.truncate(self.rows.len());
            // Only a record that can be skipped is a bad row. Otherwise the block is corrupt.
            input = Input::new(bytes, &self.writer_schema);
            let (Some(bad_rows), Ok(())) = (&self.bad_rows, input.skip(&self.writer_schema.root, 0)) else {
                return Err(error(reason));
            };
            let record = &bytes[..bytes.len() - input.bytes.len()];
            bad_rows
                .reject(error(reason), || BadRow::Record { bytes: record.to_vec(), position: position() })?;
        }

        let size = bytes.len() - input.bytes.len();
        self.offset += size;
        self.unread_records -= 1;
        self.position += 1;
        Ok(size)
    }
}

#[cfg(test)]
mod tests {
    use arrow::array::AsArray;
    use arrow::datatypes::Int64Type;

    use super::super::container::{Datum, write};
    use super::*;

    const SCHEMA: &str = r#"{"type": "record", "name": "r", "fields": [
        {"name": "text", "type": "string"}, {"name": "n", "type": ["null", "long"]}]}"#;

    fn file(rows: i64, text_bytes: usize) -> Vec<u8> {
        let record =
            |n| Datum::Record(vec![("text", Datum::Bytes(vec![b'x'; text_bytes])), ("n", Datum::Long(n))]);
        write(SCHEMA, &[], (0..rows).map(record)).unwrap()
    }

    fn read_numbers(path: &Path, position: u64) -> OperatorResult<Vec<i64>> {
        let columns = [Field::new("n", streamkeeper_types::schema::TypeKind::BigInt.into())];
        let mut rows = AvroRows::open(path, &columns, position)?;
        let mut numbers = Vec::new();
        while let Some(batch) = rows.next(3)? {
            numbers.extend(batch.column(0).as_primitive::<Int64Type>().values());
            assert_eq!(rows.position(), position + numbers.len() as u64);
        }
        Ok(numbers)
    }

    #[test]
    fn reading_resumes_at_every_row() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.avro");
        // Four records per block.
        std::fs::write(&path, file(10, 20_000)).unwrap();
        for position in 0..=10 {
            assert_eq!(read_numbers(&path, position).unwrap(), (position as i64..10).collect::<Vec<_>>());
        }
        assert!(read_numbers(&path, 11).unwrap_err().to_string().contains("fewer than the 11 rows"));
    }

    #[test]
    fn truncated_file_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.avro");
        let whole = file(3, 5);
        let header = file(0, 0).len();
        for length in (0..whole.len()).filter(|length| *length != header) {
            std::fs::write(&path, &whole[..length]).unwrap();
            let error = read_numbers(&path, 0).unwrap_err().to_string();
            assert!(error.contains("not a readable Avro file"), "{length}: {error}");
        }
    }
}
