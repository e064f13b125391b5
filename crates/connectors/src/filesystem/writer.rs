//! Writes rows to the hidden in-progress files of one directory, which roll by size and by age.
//!
//! Invariant: the writer of a partition holds no file descriptor between calls, so any number of partitions
//! can be open at once.

use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::compute::concat_batches;
use streamkeeper_connector_api::bad_rows::RowScreen;
use streamkeeper_dataflow::api::bad_rows::BadRows;
use streamkeeper_dataflow::base::time::Clock;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_files::path::is_remote;
use streamkeeper_files::upload::Upload;
use streamkeeper_formats::avro::AvroCodec;
use streamkeeper_formats::format::{FileEncoder, FileFormat};
use streamkeeper_types::map_entries::reject_null_keys;
use streamkeeper_types::schema::Field;

use super::commit::file_error;
use super::pending::{ClosedFile, PendingFiles};

/// Encoded bytes are written to the file in chunks of at least this size.
const BUFFER_BYTES: usize = 256 << 10;

/// A partition stages this many bytes of rows before it starts an encoder, because even an empty Parquet
/// encoder allocates much memory.
const MAX_STAGED_BYTES: usize = 2 << 20;

/// The memory of an upload: the part being filled, and the part being sent.
const UPLOAD_BYTES: u64 = 16 << 20;

/// The settings that all file writers of a subtask share.
pub(super) struct WriterOptions {
    pub(super) format: FileFormat,
    /// Set if the format is Avro.
    pub(super) avro_codec: Option<AvroCodec>,
    pub(super) columns: Vec<Field>,
    pub(super) roll_bytes: u64,
    pub(super) roll_interval_ms: i64,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) is_partitioned: bool,
    pub(super) bad_rows: BadRows,
}

/// Writes the files of one directory, one after the other, and adds each closed one to [`PendingFiles`].
pub(super) struct FileWriter {
    options: Arc<WriterOptions>,
    directory: PathBuf,
    /// Rows that are not encoded yet. Small batches are merged, so that each is less than half as long as the
    /// previous one. `None` once rows go straight to the encoder.
    staged: Option<Vec<RecordBatch>>,
    encoder: FileEncoder,
    buffer: Vec<u8>,
    current: Option<CurrentFile>,
}

struct CurrentFile {
    path: PathBuf,
    target: Target,
    written: u64,
    /// When the file was opened, on the monotonic clock.
    opened_ms: i64,
}

/// The destination of a file's bytes.
enum Target {
    File(File),
    /// A local file that is opened for each write.
    Reopened,
    Upload(Box<Upload>),
}

impl FileWriter {
    /// Creates a writer to `directory`, and the directory itself if it is missing.
    pub(super) fn open(options: Arc<WriterOptions>, directory: PathBuf) -> OperatorResult<Self> {
        if !is_remote(&directory) {
            std::fs::create_dir_all(&directory)
                .map_err(|e| file_error("create directory", &directory, &e))?;
        }
        let stages = options.is_partitioned && matches!(options.format, FileFormat::Parquet(_));
        let staged = stages.then(Vec::new);
        let mut encoder = match options.avro_codec {
            Some(codec) => FileEncoder::Records(codec.file_encoder(&options.columns)),
            None => options.format.encoder(&options.columns),
        };
        if let FileEncoder::Parquet(encoder) = &mut encoder {
            encoder.emit_blocks();
        }
        Ok(Self { options, directory, staged, encoder, buffer: Vec::new(), current: None })
    }

    pub(super) fn write(&mut self, batch: RecordBatch, pending: &mut PendingFiles) -> OperatorResult<()> {
        match self.encode(&batch) {
            Err(error) if error.is_bad_row() => {
                let WriterOptions { columns, bad_rows, .. } = &*self.options;
                let screen = RowScreen::new(columns, &[], batch.num_columns() > columns.len());
                screen.reporting_to(bad_rows.clone()).write(&batch, &mut |rows| self.encode(rows))?;
            }
            result => result?,
        }
        if self.buffer.len() >= BUFFER_BYTES { self.flush(pending) } else { Ok(()) }
    }

    /// Encodes or stages all rows, or none if any is bad.
    fn encode(&mut self, batch: &RecordBatch) -> OperatorResult<()> {
        if let FileEncoder::Records(encoder) = &mut self.encoder {
            let length = self.buffer.len();
            let Err(error) = encoder.encode(batch, &mut self.buffer) else { return Ok(()) };
            self.buffer.truncate(length);
            encoder.encode(&batch.slice(0, 0), &mut self.buffer)?;
            return Err(error.of_bad_row());
        }

        // A columnar encoder cannot undo a part of a batch, so check the rows first.
        if self.options.bad_rows.is_tolerant() {
            for column in batch.columns() {
                reject_null_keys(column, self.options.format.name())
                    .map_err(|error| OperatorError::fatal(error).of_bad_row())?;
            }
        }
        match &mut self.staged {
            Some(staged) => {
                let mut batch = batch.clone();
                while let Some(last) = staged.pop_if(|last| last.num_rows() <= 2 * batch.num_rows()) {
                    batch = concat_batches(&batch.schema(), [&last, &batch])?;
                }
                staged.push(batch);
                if self.staged_bytes() >= MAX_STAGED_BYTES {
                    self.encode_staged()?;
                }
            }
            None => self.encoder.encode(batch, &mut self.buffer)?,
        }
        Ok(())
    }

    fn staged_bytes(&self) -> usize {
        self.staged.iter().flatten().map(RecordBatch::get_array_memory_size).sum()
    }

    fn encode_staged(&mut self) -> OperatorResult<()> {
        let mut staged = self.staged.take().into_iter().flatten();
        staged.try_for_each(|batch| self.encoder.encode(&batch, &mut self.buffer))
    }

    /// The memory that [`FileWriter::release_memory`] frees, in bytes.
    pub(super) fn buffered_bytes(&self) -> usize {
        let uploading = match &self.current {
            Some(CurrentFile { target: Target::Upload(_), written, .. }) => UPLOAD_BYTES.min(*written),
            _ => 0,
        };
        self.staged_bytes() + self.encoder.buffered_bytes() + self.buffer.capacity() + uploading as usize
    }

    /// Frees all buffers. A Parquet file, an Avro file or an upload must be closed for that. Returns whether
    /// the file was closed.
    pub(super) fn release_memory(&mut self, pending: &mut PendingFiles) -> OperatorResult<bool> {
        if is_remote(&self.directory)
            || matches!(self.options.format, FileFormat::Parquet(_) | FileFormat::Avro)
        {
            self.close(pending)?;
        } else {
            self.flush(pending)?;
        }
        self.buffer = Vec::new();
        Ok(self.current.is_none())
    }

    /// When the current file is old enough to be closed, on the monotonic clock.
    pub(super) fn rolls_at(&self) -> Option<i64> {
        self.current.as_ref().map(|file| file.opened_ms.saturating_add(self.options.roll_interval_ms))
    }

    /// Writes the buffer to the file, and closes the file if it has reached the rolling size.
    fn flush(&mut self, pending: &mut PendingFiles) -> OperatorResult<()> {
        self.write_output(pending)?;
        let is_full = self.current.as_ref().is_some_and(|file| file.written >= self.options.roll_bytes);
        if is_full { self.close(pending) } else { Ok(()) }
    }

    fn create_file(&self, name: &str) -> OperatorResult<CurrentFile> {
        let (path, target) = if is_remote(&self.directory) {
            let path = self.directory.join(name);
            (path.clone(), Upload::begin(&path).map(|upload| Target::Upload(Box::new(upload))))
        } else {
            let path = self.directory.join(format!(".{name}.inprogress"));
            let target =
                |file| if self.options.is_partitioned { Target::Reopened } else { Target::File(file) };
            (path.clone(), File::create_new(&path).map(target))
        };
        let target = target.map_err(|e| file_error("create", &path, &e))?;
        Ok(CurrentFile { path, target, written: 0, opened_ms: self.options.clock.steady_ms() })
    }

    /// Writes the buffer to the current file, followed by the encoder's remaining output.
    fn write_output(&mut self, pending: &mut PendingFiles) -> OperatorResult<()> {
        self.write_buffer(pending)?;
        while let FileEncoder::Parquet(encoder) = &mut self.encoder
            && encoder.next_block(&mut self.buffer)
        {
            self.write_buffer(pending)?;
        }
        Ok(())
    }

    /// Writes the buffer to the current file, and creates the file if necessary.
    fn write_buffer(&mut self, pending: &mut PendingFiles) -> OperatorResult<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let current = match self.current.take() {
            Some(current) => current,
            None => self.create_file(&pending.next_name())?,
        };
        let current = self.current.insert(current);
        let written = match &mut current.target {
            Target::File(file) => file.write_all(&self.buffer),
            // Does not create the file: if it was removed, its earlier rows are gone and the task must fail.
            Target::Reopened => File::options()
                .append(true)
                .open(&current.path)
                .and_then(|mut file| file.write_all(&self.buffer)),
            Target::Upload(upload) => upload.write(&self.buffer),
        };
        written.map_err(|e| file_error("write to", &current.path, &e))?;
        current.written += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }

    /// Finishes the current file, and adds it to `pending`.
    pub(super) fn close(&mut self, pending: &mut PendingFiles) -> OperatorResult<()> {
        self.encode_staged()?;
        self.encoder.end_file(&mut self.buffer)?;
        self.write_output(pending)?;
        let Some(CurrentFile { path, target, written, .. }) = self.current.take() else { return Ok(()) };
        let closed = match target {
            Target::File(file) => {
                file.sync_all().map(|()| ClosedFile::File { path: path.clone(), is_synced: true })
            }
            // Check the length, because a file server may reject a write only when its descriptor is closed.
            Target::Reopened => std::fs::metadata(&path).and_then(|metadata| match metadata.len() {
                length if length == written => Ok(ClosedFile::File { path: path.clone(), is_synced: false }),
                length => Err(io::Error::other(format!("it has {length} bytes, but {written} were written"))),
            }),
            Target::Upload(upload) => upload.finish().map(ClosedFile::Upload),
        };
        pending.add(&self.directory, closed.map_err(|e| file_error("finish", &path, &e))?);
        Ok(())
    }
}
