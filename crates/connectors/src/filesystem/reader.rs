//! Reads file splits one after another, in bounded memory.
//!
//! Invariant: a split's position is that of the first record that `poll` has not returned.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch};
use streamkeeper_dataflow::api::bad_rows::{BadRows, NumberedRows};
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::source::{Poll, SourceReader, Split};
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::monitoring::metrics::TaskMetrics;
use streamkeeper_dataflow::transport::channel::Signal;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_files::disk;
use streamkeeper_files::path::is_remote;
use streamkeeper_files::tag::is_growing;
use streamkeeper_formats::avro::AvroRows;
use streamkeeper_formats::charset::CharsetRemedy;
use streamkeeper_formats::codec::{BATCH_ROWS, ReportedWarnings, SCAN_ADVICE};
use streamkeeper_formats::file::content::Content;
use streamkeeper_formats::file::input::{self, Compression, Input};
use streamkeeper_formats::file::pipe::Pipe;
use streamkeeper_formats::file::zip;
use streamkeeper_formats::format::{FileFormat, Format};
use streamkeeper_formats::ipc::IpcRows;
use streamkeeper_formats::parquet::{ParquetFile, ParquetRows, ParquetScanConfig};
use streamkeeper_formats::unmatched::ColumnWatch;
use streamkeeper_formats::widening::InferredProjection;
use streamkeeper_text::Charset;
use streamkeeper_types::predicate::Predicate;
use streamkeeper_types::pushdown::Pushdown;
use streamkeeper_types::schema::Field;

use super::dead_letters::{DeadLetterDirectory, DeadLetters};
use super::file_columns::FileColumns;
use super::parallel_decode::{self, ParallelDecoder};
use super::records::{CHUNK_BYTES, LineCounter, OpenSplit, RecordPoll, SplitInput, TextCheck};
use super::rotation::rotated_rest;
use super::source::{FileRange, FileSource, InferredSchema, decode_split, encode_split};
use super::tail::{self, Tail};
use super::version::Version;
use crate::rate_limit::{MonotonicTime, RateLimiter};

/// The number of batches decoded sequentially before parallel decoding starts. This spares short queries the
/// cost of starting threads.
const SEQUENTIAL_BATCHES: u32 = 32;

pub(crate) struct FileReader {
    format: FileFormat,
    columns: Vec<Field>,
    projection: Vec<usize>,
    output: Vec<Field>,
    file_columns: FileColumns,
    pushdown: Pushdown,
    /// The scan settings for Parquet, Arrow and Avro files.
    scan_config: Option<Arc<ParquetScanConfig>>,
    inferred_schema: Option<InferredSchema>,
    reported_warnings: ReportedWarnings,
    watch: ColumnWatch,
    dead_letters: DeadLetters,
    bad_rows: BadRows,
    /// Whether this is the subtask's first attempt.
    is_first_attempt: bool,
    waker: Arc<Signal>,
    metrics: Arc<TaskMetrics>,
    rate_limiter: Option<RateLimiter>,
    monotonic_time: MonotonicTime,
    /// The splits that are assigned but not yet opened.
    pending_splits: VecDeque<(String, FileRange)>,
    current: Option<CurrentFileSplit>,
    /// The read buffer, reused across splits.
    buffer: Vec<u8>,
    /// Whether files are tailed, so they may grow or be replaced.
    is_tailing: bool,
    /// When tailing, the last file that was read to its end.
    finished_file: Option<FinishedFile>,
    /// Whether a large file may be decoded in parallel.
    may_decode_in_parallel: bool,
    /// The number of batches until parallel decoding is tried for the current file. `None` if it will not be
    /// tried again.
    batches_until_parallel: Option<u32>,
}

/// The position at which a file was read to its end.
pub(super) struct FinishedFile {
    pub(super) path: PathBuf,
    pub(super) tail: Tail,
}

/// A split that is being read.
struct CurrentFileSplit {
    id: String,
    /// The file's constant columns, each as a single-row array.
    constants: Vec<ArrayRef>,
    rows: SplitRowReader,
}

enum SplitRowReader {
    Records(Box<OpenSplit>),
    Parallel(Box<ParallelDecoder>),
    Parquet(FileRange, Box<ParquetRows>),
    Arrow(FileRange, Box<IpcRows>),
    Avro(FileRange, Box<AvroRows>),
    /// The file was pruned by the predicate.
    Pruned(FileRange),
}

impl SplitRowReader {
    fn range(&self) -> &FileRange {
        match self {
            Self::Records(split) => &split.range,
            Self::Parallel(parallel) => &parallel.range,
            Self::Parquet(range, _) | Self::Arrow(range, _) | Self::Avro(range, _) | Self::Pruned(range) => {
                range
            }
        }
    }

    /// The tail state of a file that was read to its end. `None` if the file was pruned.
    fn finished_file(&self) -> Option<FinishedFile> {
        let (range, position) = match self {
            Self::Records(split) => (&split.range, split.may_grow.then_some(split.position)),
            Self::Parquet(range, _) | Self::Arrow(range, _) | Self::Avro(range, _) => (range, None),
            Self::Parallel(_) | Self::Pruned(_) => return None,
        };
        let version = range.version.clone();
        let took_rest = range.end.is_some();
        Some(FinishedFile {
            path: range.path.clone(),
            tail: Tail { position, length: None, version, took_rest },
        })
    }

    fn is_finished(&self) -> bool {
        match self {
            Self::Records(split) => split.finished,
            Self::Parquet(..) | Self::Arrow(..) | Self::Avro(..) | Self::Parallel(_) => false,
            Self::Pruned(_) => true,
        }
    }

    /// Whether this is a pipe that currently has no data.
    fn is_idle_pipe(&self) -> bool {
        matches!(self, Self::Records(split) if split.is_waiting_for_input)
    }

    /// The number of the file's rows that precede the next batch, unless the file has lines.
    fn rows_read(&self) -> Option<u64> {
        match self {
            Self::Parquet(_, rows) => Some(rows.position()),
            Self::Arrow(_, rows) => Some(rows.position()),
            Self::Avro(_, rows) => Some(rows.position()),
            _ => None,
        }
    }

    fn next(
        &mut self,
        buffer: &mut Vec<u8>,
        max_rows: usize,
        metrics: &TaskMetrics,
        dead_letters: &mut DeadLetters,
        watch: &mut ColumnWatch,
    ) -> OperatorResult<RecordPoll> {
        match self {
            Self::Records(split) => split.next(buffer, max_rows, metrics, dead_letters, watch),
            Self::Parquet(range, rows) => {
                let batch = rows.next(max_rows)?;
                range.position = Some(rows.position());
                Ok(batch.map_or(RecordPoll::End, RecordPoll::Batch))
            }
            Self::Arrow(range, rows) => {
                let batch = rows.next(max_rows)?;
                range.position = Some(rows.position());
                Ok(batch.map_or(RecordPoll::End, RecordPoll::Batch))
            }
            Self::Avro(range, rows) => {
                let batch = rows.next(max_rows)?;
                range.position = Some(rows.position());
                Ok(batch.map_or(RecordPoll::End, RecordPoll::Batch))
            }
            Self::Parallel(_) | Self::Pruned(_) => Ok(RecordPoll::End),
        }
    }
}

impl FileReader {
    /// Whether any assigned file is unfinished.
    pub(super) fn has_files(&self) -> bool {
        self.current.is_some() || !self.pending_splits.is_empty()
    }

    pub(crate) fn new(source: &FileSource, context: &OperatorContext) -> Self {
        let may_decode_in_parallel = source.inferred.is_some()
            && context.parallelism == 1
            && source.max_rows_per_second.is_none()
            && source.dead_letters.is_none()
            && !context.bad_rows().has_dead_letters();
        Self {
            format: source.format.clone(),
            columns: source.columns.clone(),
            projection: source.projection.clone(),
            output: source.output.clone(),
            file_columns: source.file_columns.clone(),
            pushdown: source.pushdown.clone(),
            scan_config: source.scan_config().map(Arc::new),
            inferred_schema: source.inferred.clone(),
            reported_warnings: source.reported_warnings.clone(),
            dead_letters: DeadLetters::new(source.dead_letters.clone().map(DeadLetterDirectory::new)),
            bad_rows: context.bad_rows(),
            is_first_attempt: context.attempt == 0,
            waker: context.waker.clone(),
            metrics: context.metrics.clone(),
            rate_limiter: source
                .max_rows_per_second
                .map(|rate| RateLimiter::new(rate / context.parallelism.max(1) as f64)),
            watch: source.unmatched_columns.watch(),
            monotonic_time: MonotonicTime::default(),
            pending_splits: VecDeque::new(),
            current: None,
            buffer: Vec::new(),
            is_tailing: false,
            finished_file: None,
            may_decode_in_parallel,
            batches_until_parallel: None,
        }
    }

    /// Enables tailing. An unterminated last line is then left for later, unless the range has an explicit
    /// end.
    pub(super) fn with_tailing(self) -> Self {
        Self { is_tailing: true, ..self }
    }

    /// Takes the file that was finished since the last call.
    pub(super) fn take_finished_file(&mut self) -> Option<FinishedFile> {
        self.finished_file.take()
    }

    /// Checks that the range's file has not been replaced, and records the file's version. The range of a rotated
    /// log is redirected to the rotated file, and the new log is queued after it.
    fn check_version(&mut self, id: &str, range: &mut FileRange) -> OperatorResult<()> {
        let path = range.path.clone();
        let failed = |e| OperatorError::io(format!("cannot read {}", path.display()), &e);
        let resume_position = if range.version.is_some() { range.position } else { None };
        // Request the ETag only if necessary: a text object's first read returns it with the content.
        let needs_etag = is_remote(&path) && (resume_position.is_some() || self.scan_config.is_some());
        let tag = if needs_etag { disk::about(&path).map_err(failed)?.tag } else { None };
        if let (Some(position), Some(version)) = (resume_position, &range.version)
            && !version.matches_file(&path, tag.as_deref()).map_err(failed)?
        {
            let tail = Tail {
                position: Some(position),
                length: None,
                version: Some(version.clone()),
                took_rest: false,
            };
            let rest = if self.is_tailing { rotated_rest(&path, &tail).map_err(failed)? } else { None };
            let Some(rest) = rest else {
                return Err(OperatorError::fatal(format!(
                    "{} is not the file that had been read up to {position}: it was replaced, and the rest of \
                     its rows would be lost. Restore the original file, or start without the checkpoint",
                    path.display()
                )));
            };
            self.pending_splits.push_front((id.to_owned(), FileRange::whole(path.clone())));
            *range = rest;
        }

        // The version of a local file covers more bytes once the file has grown.
        if range.version.is_none() || self.is_tailing && !is_remote(&path) {
            range.version = Version::of_file(&range.path, tag.as_deref()).map_err(failed)?;
        }
        Ok(())
    }

    fn open(&mut self, id: String, mut range: FileRange) -> OperatorResult<CurrentFileSplit> {
        self.check_version(&id, &mut range)?;
        let constants = self.file_columns.constants_for_file(&range.path)?;
        let pushdown = self.file_columns.residual_pushdown(&self.pushdown, &constants);
        let rows = match (&self.format, &self.scan_config) {
            _ if pushdown.predicate == Predicate::FALSE => SplitRowReader::Pruned(range),
            (FileFormat::Parquet(_), Some(scan_config)) => {
                let part = (range.start as usize, range.end.map(|end| end as usize));
                let file = ParquetFile::open(&range.path)?;
                let rows =
                    ParquetRows::with_pushdown(file, scan_config.clone(), pushdown, part, range.position)?;
                self.check_schema(&range.path, scan_config, || rows.stored_columns())?;
                SplitRowReader::Parquet(range, Box::new(rows.reporting_to(&self.bad_rows)))
            }
            (FileFormat::Records(format), _) => {
                let format = format.clone();
                SplitRowReader::Records(Box::new(self.open_records(&format, range)?))
            }
            (FileFormat::Arrow, Some(scan_config)) => {
                let rows = IpcRows::open(&range.path, &scan_config.columns, range.position.unwrap_or(0))?;
                self.check_schema(&range.path, scan_config, || rows.stored_columns())?;
                SplitRowReader::Arrow(range, Box::new(rows.reporting_to(&self.bad_rows)))
            }
            (FileFormat::Avro, Some(scan_config)) => {
                let rows = AvroRows::open(&range.path, &scan_config.columns, range.position.unwrap_or(0))?;
                self.check_schema(&range.path, scan_config, || rows.stored_columns())?;
                let rows = rows.reporting_to(self.bad_rows.clone(), self.reported_warnings.clone());
                SplitRowReader::Avro(range, Box::new(rows))
            }
            (FileFormat::Parquet(_) | FileFormat::Arrow | FileFormat::Avro, None) => {
                return Err(OperatorError::fatal("no columns were requested from the file"));
            }
        };
        match &rows {
            SplitRowReader::Parquet(_, rows) => {
                self.watch.sample(|names| names.add_columns(&rows.stored_columns()))
            }
            SplitRowReader::Arrow(_, rows) => {
                self.watch.sample(|names| names.add_columns(&rows.stored_columns()))
            }
            SplitRowReader::Avro(_, rows) => {
                self.watch.sample(|names| names.add_columns(&rows.stored_columns()))
            }
            _ => {}
        }
        Ok(CurrentFileSplit { id, constants, rows })
    }

    fn text_check(&self, format: &Format, is_file: bool) -> TextCheck {
        let has_dead_letters = self.dead_letters.has_queue() || self.bad_rows.has_dead_letters();
        // A header line is exempt from the check, which needs its position.
        let searches_header =
            matches!(format, Format::Csv(csv) if csv.by_name || csv.ignore_first_line && csv.allow_comments);

        if format.content(&self.columns) == Content::Bytes {
            TextCheck::Batch
        } else if format.ignores_parse_errors() {
            TextCheck::IgnoreRecord
        } else if has_dead_letters && !searches_header {
            TextCheck::Line
        } else if has_dead_letters || !is_file {
            TextCheck::Record
        } else {
            TextCheck::Batch
        }
    }

    /// Compares a self-describing file with an inferred schema, which may have been derived from other files.
    fn check_schema(
        &self,
        path: &Path,
        scan_config: &ParquetScanConfig,
        stored: impl FnOnce() -> Vec<Field>,
    ) -> OperatorResult<()> {
        let Some(inferred) = &self.inferred_schema else { return Ok(()) };
        let projection = InferredProjection {
            columns: &scan_config.columns,
            is_complete: (0..self.columns.len()).all(|column| self.projection.contains(&column)),
            truncates_timestamps: inferred.truncates_timestamps,
        };

        projection
            .check(&stored())
            .map_err(|reason| OperatorError::fatal(format!("{}: {reason}", path.display())))
    }

    /// Switches to parallel decoding once the current file has proved to be large.
    fn maybe_start_parallel_decoding(&mut self) {
        let (Some(batches_left), Some(open)) = (&mut self.batches_until_parallel, &mut self.current) else {
            return;
        };
        let (SplitRowReader::Records(split), FileFormat::Records(format)) = (&open.rows, &self.format) else {
            return;
        };
        *batches_left = batches_left.saturating_sub(1);
        if *batches_left > 0 {
            return;
        }
        // Try to start parallel decoding only once per file.
        self.batches_until_parallel = None;
        if let Some(parallel) = ParallelDecoder::new(
            format,
            &self.columns,
            &self.projection,
            &split.range,
            &self.reported_warnings,
        ) {
            open.rows = SplitRowReader::Parallel(Box::new(parallel));
        }
    }

    /// Resumes sequential decoding where parallel decoding has stopped.
    fn resume_sequential_decoding(&mut self) -> OperatorResult<()> {
        let Some(CurrentFileSplit { rows: SplitRowReader::Parallel(parallel), .. }) = &self.current else {
            return Ok(());
        };
        let range = parallel.range.clone();
        let FileFormat::Records(format) = self.format.clone() else { return Ok(()) };
        let rows = SplitRowReader::Records(Box::new(self.open_records(&format, range)?));
        if let Some(open) = &mut self.current {
            open.rows = rows;
        }
        Ok(())
    }

    /// Opens a split and finds its first record.
    fn open_records(&mut self, format: &Format, mut range: FileRange) -> OperatorResult<OpenSplit> {
        let declared = format.content(&self.columns);
        let mut content = declared;
        if self.buffer.is_empty() {
            self.buffer = vec![0; CHUNK_BYTES];
        }

        let begin = range.position.unwrap_or_else(|| range.start.saturating_sub(1));
        let path = &range.path.clone();
        let is_file = is_remote(path)
            || std::fs::metadata(zip::stored_at(path))
                .map_err(|e| OperatorError::io(format!("cannot read {}", path.display()), &e))?
                .is_file();
        if is_file && content.charset().is_some_and(|charset| charset != Charset::UTF_8) {
            if let Some(position) = range.position.filter(|_| !range.is_transcoded) {
                content = super::legacy::content_at(path, position, declared)?;
            }
            range.is_transcoded = content == declared;
        }

        let mut may_grow = false;
        let (text, position, at_start) = if is_file {
            let Input { text, position, at_start, is_plain, tag, .. } = input::open(path, begin, content)?;
            if !is_plain && range.start > 0 && range.position.is_none() && range.is_transcoded {
                // The file was divided at byte offsets, which the conversion moves.
                return Err(super::legacy::changed_charset_error(path));
            }
            let is_appendable = !is_remote(path) || tag.as_deref().is_some_and(is_growing);
            may_grow = self.is_tailing && is_plain && is_appendable && content == declared;
            if may_grow && range.end.is_none() {
                range.end = tail::settled_length(path);
            }
            range.version = range.version.or(tag.map(Version::Tagged));
            (SplitInput::File(text), position, at_start)
        } else {
            if range.position.is_some() || !self.is_first_attempt {
                return Err(OperatorError::fatal(format!(
                    "{} is a pipe, not a regular file: the data read before the job failed or was \
                     stopped cannot be replayed. Restart the job from scratch, or write the data to \
                     a file first",
                    path.display()
                )));
            }
            let pipe = Pipe::open(path.clone(), content, self.waker.clone())
                .map_err(|e| OperatorError::io("cannot start a thread", &e))?;
            (SplitInput::Pipe(pipe, 1), 0, true)
        };

        let mut decoder = format.decoder(&self.columns, &self.projection);
        if at_start {
            decoder.start_file();
        } else if decoder.needs_header() {
            let (start, _) = input::first_bytes(path, CHUNK_BYTES, content)?;
            decoder
                .read_header(&start)
                .map_err(|e| OperatorError::fatal(format!("{}: {}", path.display(), e.reason)))?;
        }

        let named_by_path = self.inferred_schema.as_ref().filter(|inferred| inferred.is_named_by_path);
        let mut split = OpenSplit {
            text,
            content,
            charset_remedy: CharsetRemedy {
                option: format.charset_option(),
                queried_path: named_by_path.map(|inferred| inferred.path.clone()),
            },
            has_checked_start: false,
            has_charset_error: Default::default(),
            decoder,
            reported_warnings: self.reported_warnings.clone(),
            position,
            start: 0,
            filled: 0,
            eof: false,
            finished: false,
            is_waiting_for_input: false,
            bad_rows: self.bad_rows.clone(),
            skipped_bytes: 0,
            row_lines: Default::default(),
            lines: LineCounter {
                is_enabled: self.dead_letters.has_queue() || self.bad_rows.has_dead_letters(),
                start_offset: position,
                first_line_number: Arc::default(),
                lines_read: 0,
            },
            skips_header: at_start && matches!(format, Format::Csv(options) if options.ignore_first_line),
            text_check: self.text_check(format, is_file),
            ignored_records: 0,
            may_grow,
            range,
        };
        if split.range.position.is_none() && split.range.start > 0 {
            loop {
                split.fill(&mut self.buffer)?;
                let bytes = &self.buffer[split.start..split.filled];
                let line_end = memchr::memchr(b'\n', bytes);
                split.advance(line_end.map_or(bytes.len(), |at| at + 1), &self.buffer);
                if line_end.is_some() || split.eof {
                    break;
                }
            }
        }
        split.range.position = Some(split.position);
        Ok(split)
    }
}

/// Adds remedies to a parse error if the schema was inferred, because the inferred types may be the cause.
fn with_inference_advice(error: OperatorError, inferred: Option<&InferredSchema>) -> OperatorError {
    match inferred {
        Some(InferredSchema { path, .. }) if !error.is_recoverable() => OperatorError::fatal(format!(
            "{error}. The columns were inferred from the data: {SCAN_ADVICE}, and SHOW CREATE TABLE \
             '{path}' prints a statement in which you can change them; STRING accepts any value"
        )),
        _ => error,
    }
}

impl SourceReader<RecordBatch> for FileReader {
    fn add_split(&mut self, split: Split) -> OperatorResult<()> {
        let range = decode_split(&split)?;
        if is_remote(&range.path) {
            self.pending_splits.push_back((split.id, range));
            return Ok(());
        }
        // Report a missing or truncated file now, instead of when it is opened.
        let meta = std::fs::metadata(zip::stored_at(&range.path))
            .map_err(|e| OperatorError::io(format!("cannot read {}", range.path.display()), &e))?;
        if let FileFormat::Records(format) = &self.format {
            let plain = meta.is_file() && Compression::of(&range.path)? == Compression::None;
            let is_shorter = |position: &u64| plain && !self.is_tailing && *position > meta.len();
            if let Some(position) = range.position.filter(is_shorter) {
                input::open(&range.path, position, format.content(&self.columns))?;
            }
        }
        self.pending_splits.push_back((split.id, range));
        Ok(())
    }

    fn poll(&mut self, now_ms: Timestamp) -> OperatorResult<Poll<RecordBatch>> {
        if self.current.is_none() {
            let Some((id, range)) = self.pending_splits.pop_front() else { return Ok(Poll::NeedSplit) };
            self.current = Some(self.open(id, range)?);
            self.batches_until_parallel = self.may_decode_in_parallel.then_some(SEQUENTIAL_BATCHES);
        }
        self.maybe_start_parallel_decoding();
        let Some(split) = &mut self.current else { return Ok(Poll::NeedSplit) };
        if let SplitRowReader::Parallel(parallel) = &mut split.rows
            && let parallel_decode::ParallelPoll::Batch(batch) = parallel.next()
        {
            let batch = self.file_columns.with_constants(batch, &split.constants, &self.output)?;
            return Ok(Poll::Batch { split: split.id.clone(), batch });
        }
        self.resume_sequential_decoding()?;

        let Some(split) = &mut self.current else { return Ok(Poll::NeedSplit) };
        let monotonic_ms = self.monotonic_time.observe(now_ms);
        let rows_before = split.rows.rows_read();
        let next = if split.rows.is_finished() {
            RecordPoll::End
        } else {
            let max_rows = match &mut self.rate_limiter {
                None => BATCH_ROWS,
                Some(rate_limiter) => match rate_limiter.allowed_rows(monotonic_ms) {
                    Ok(rows) => rows.min(BATCH_ROWS),
                    Err(until) => return Ok(Poll::WaitUntil(self.monotonic_time.to_clock_time(until))),
                },
            };
            let next = split.rows.next(
                &mut self.buffer,
                max_rows,
                &self.metrics,
                &mut self.dead_letters,
                &mut self.watch,
            );
            let has_charset_error =
                matches!(&split.rows, SplitRowReader::Records(records) if records.has_charset_error.get());
            let inferred =
                self.inferred_schema.as_ref().filter(|_| self.scan_config.is_none() && !has_charset_error);
            next.map_err(|error| with_inference_advice(error, inferred))?
        };
        match next {
            RecordPoll::Batch(batch) => {
                self.watch.observe(&batch)?;
                if self.bad_rows.has_dead_letters()
                    && let Some((start, end)) = rows_before.zip(split.rows.rows_read())
                {
                    let split = split.rows.range().path.display().to_string();
                    let position = NumberedRows { split, read: start..end, row_count: batch.num_rows() };
                    self.bad_rows.set_source_batch(&batch, position);
                }
                let batch = self.file_columns.with_constants(batch, &split.constants, &self.output)?;
                if let Some(rate_limiter) = &mut self.rate_limiter {
                    rate_limiter.record_emitted(batch.num_rows(), monotonic_ms);
                }
                Ok(Poll::Batch { split: split.id.clone(), batch })
            }
            // Wait without a deadline; the pipe's thread wakes the task when data arrives.
            RecordPoll::Wait => Ok(Poll::WaitUntil(Timestamp::MAX)),
            RecordPoll::End => {
                let id = std::mem::take(&mut split.id);
                self.finished_file = if self.is_tailing { split.rows.finished_file() } else { None };
                self.current = None;
                Ok(Poll::SplitEnd(id))
            }
        }
    }

    fn has_unread(&self, split: &str) -> bool {
        let is_open = |open: &CurrentFileSplit| open.id == split && !open.rows.is_idle_pipe();
        self.current.as_ref().is_some_and(is_open) || self.pending_splits.iter().any(|(id, _)| id == split)
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        let current = self.current.iter().map(|split| (&split.id, split.rows.range()));
        let waiting = self.pending_splits.iter().map(|(id, range)| (id, range));
        current
            .chain(waiting)
            .map(|(id, range)| Ok(Split { id: id.clone(), ..encode_split(range)? }))
            .collect()
    }
}
