//! Reads file splits one after another, in bounded memory.
//!
//! Invariant: a split's position is that of the first record that `poll` has not returned.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch};
use streamkeeper_dataflow::channel::Signal;
use streamkeeper_dataflow::metrics::TaskMetrics;
use streamkeeper_dataflow::operator::OperatorContext;
use streamkeeper_dataflow::source::{Poll, SourceReader, Split};
use streamkeeper_dataflow::time::Timestamp;
use streamkeeper_dataflow::{OperatorError, OperatorResult, notice};
use streamkeeper_files::disk;
use streamkeeper_files::path::is_remote;
use streamkeeper_formats::avro::AvroRows;
use streamkeeper_formats::codec::{BATCH_ROWS, ReportedWarnings, SCAN_ADVICE};
use streamkeeper_formats::file::content::Content;
use streamkeeper_formats::file::input::{self, Compression, Input};
use streamkeeper_formats::file::pipe::Pipe;
use streamkeeper_formats::file::zip;
use streamkeeper_formats::format::{FileFormat, Format};
use streamkeeper_formats::ipc::IpcRows;
use streamkeeper_formats::parquet::{ParquetRows, ParquetScanConfig};
use streamkeeper_formats::widening::InferredProjection;
use streamkeeper_types::filter::Filter;
use streamkeeper_types::schema::Field;

use super::dead_letters::DeadLetters;
use super::file_columns::FileColumns;
use super::parallel_decode::{self, ParallelDecoder};
use super::records::{CHUNK_BYTES, LineCounter, OpenSplit, RecordPoll, SplitInput};
use super::source::{FileRange, FileSource, InferredSchema, decode_split, encode_split};
use super::tail::{self, Tail};
use super::version::Version;
use crate::rate_limit::{MonotonicTime, RateLimiter};

/// The number of batches decoded sequentially before parallel decoding starts. A query that needs no more
/// would finish before the threads start.
const SEQUENTIAL_BATCHES: u32 = 32;

pub(crate) struct FileReader {
    format: FileFormat,
    columns: Vec<Field>,
    projection: Vec<usize>,
    output: Vec<Field>,
    facts: FileColumns,
    filters: Vec<Filter>,
    /// Of files that are stored by columns.
    wanted: Option<Arc<ParquetScanConfig>>,
    inferred: Option<InferredSchema>,
    told: ReportedWarnings,
    dead_letters: Option<DeadLetters>,
    /// The subtask was never started before.
    is_first_attempt: bool,
    waker: Arc<Signal>,
    metrics: Arc<TaskMetrics>,
    pace: Option<RateLimiter>,
    onward: MonotonicTime,
    /// Not opened yet.
    waiting: VecDeque<(String, FileRange)>,
    current: Option<CurrentFileSplit>,
    /// Kept from split to split.
    buffer: Vec<u8>,
    /// Files may get more lines, and others may take their names.
    follows: bool,
    /// The file that was read to its end last, if files are followed.
    ended: Option<FinishedFile>,
    /// Other cores may help with a large file.
    may_go_ahead: bool,
    /// After so many more batches of the file at hand they do; `None`: that was looked at.
    until_ahead: Option<u32>,
}

/// The position at which a file was read to its end.
pub(super) struct FinishedFile {
    pub(super) path: PathBuf,
    pub(super) tail: Tail,
}

/// A split that is being read.
struct CurrentFileSplit {
    id: String,
    /// What is known of the file, a row each.
    facts: Vec<ArrayRef>,
    rows: SplitRowReader,
}

enum SplitRowReader {
    Records(Box<OpenSplit>),
    Ahead(Box<ParallelDecoder>),
    Columns(FileRange, Box<ParquetRows>),
    Arrow(FileRange, Box<IpcRows>),
    Avro(FileRange, Box<AvroRows>),
    /// Its rows are not wanted.
    None(FileRange),
}

impl SplitRowReader {
    fn range(&self) -> &FileRange {
        match self {
            Self::Records(split) => &split.range,
            Self::Ahead(ahead) => &ahead.range,
            Self::Columns(range, _) | Self::Arrow(range, _) | Self::Avro(range, _) | Self::None(range) => {
                range
            }
        }
    }

    /// What is known of a file that was read to its end; `None`: its rows were not wanted.
    fn ended(&self) -> Option<FinishedFile> {
        let (range, position) = match self {
            Self::Records(split) => (&split.range, Some(split.position).filter(|_| split.grows)),
            Self::Columns(range, _) | Self::Arrow(range, _) | Self::Avro(range, _) => (range, None),
            Self::Ahead(_) | Self::None(_) => return None,
        };
        let (version, took_rest) = (range.version.clone(), range.end.is_some());
        Some(FinishedFile {
            path: range.path.clone(),
            tail: Tail { position, length: None, version, took_rest },
        })
    }

    fn is_finished(&self) -> bool {
        match self {
            Self::Records(split) => split.finished,
            Self::Columns(..) | Self::Arrow(..) | Self::Avro(..) | Self::Ahead(_) => false,
            Self::None(_) => true,
        }
    }

    /// A pipe from which nothing comes at the moment.
    fn is_silent(&self) -> bool {
        matches!(self, Self::Records(split) if split.waiting)
    }

    fn next(
        &mut self,
        buffer: &mut Vec<u8>,
        max_rows: usize,
        metrics: &TaskMetrics,
        dead_letters: &mut Option<DeadLetters>,
    ) -> OperatorResult<RecordPoll> {
        match self {
            Self::Records(split) => split.next(buffer, max_rows, metrics, dead_letters.as_mut()),
            Self::Columns(range, rows) => {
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
            Self::Ahead(_) | Self::None(_) => Ok(RecordPoll::End),
        }
    }
}

impl FileReader {
    /// Whether some file is not at its end.
    pub(super) fn has_files(&self) -> bool {
        self.current.is_some() || !self.waiting.is_empty()
    }

    pub(crate) fn new(source: &FileSource, context: &OperatorContext) -> Self {
        let may_go_ahead = source.inferred.is_some()
            && context.parallelism == 1
            && source.max_rows_per_second.is_none()
            && source.dead_letters.is_none();
        Self {
            format: source.format.clone(),
            columns: source.columns.clone(),
            projection: source.projection.clone(),
            output: source.output.clone(),
            facts: source.facts.clone(),
            filters: source.filters.clone(),
            wanted: source.wanted().map(Arc::new),
            inferred: source.inferred.clone(),
            told: source.told.clone(),
            dead_letters: source.dead_letters.clone().map(DeadLetters::new),
            is_first_attempt: context.attempt == 0,
            waker: context.waker.clone(),
            metrics: context.metrics.clone(),
            pace: source
                .max_rows_per_second
                .map(|rate| RateLimiter::new(rate / context.parallelism.max(1) as f64)),
            onward: MonotonicTime::default(),
            waiting: VecDeque::new(),
            current: None,
            buffer: Vec::new(),
            follows: false,
            ended: None,
            may_go_ahead,
            until_ahead: None,
        }
    }

    /// The same for files that may get more lines: a line without an end is left for later, but in a range that ends there.
    pub(super) fn following(self) -> Self {
        Self { follows: true, ..self }
    }

    /// What was read to its end since the last call.
    pub(super) fn take_ended(&mut self) -> Option<FinishedFile> {
        self.ended.take()
    }

    /// Makes sure that a range is one of the file that there is, and notes which that is.
    fn identify(&self, range: &mut FileRange) -> OperatorResult<()> {
        let path = range.path.clone();
        let failed = |e| OperatorError::io(format!("cannot read {}", path.display()), &e);
        let begun = range.position.filter(|_| range.version.is_some());
        // That of an object that is text comes with it.
        let is_asked = is_remote(&path) && (begun.is_some() || self.wanted.is_some());
        let tag = if is_asked { disk::about(&path).map_err(failed)?.tag } else { None };
        if let (Some(position), Some(version)) = (begun, &range.version)
            && !version.is_at(&path, tag.as_deref()).map_err(failed)?
        {
            let shown = path.display();
            if !self.follows {
                return Err(OperatorError::fatal(format!(
                    "{shown} is not the file that had been read up to {position} when the checkpoint \
                     was taken: it was replaced. Restore the original file, or start without the \
                     checkpoint"
                )));
            }
            let told = format!(
                "{shown} was replaced before it was read to its end, and is read again from its \
                 first line: the old file was not read after byte {position}"
            );
            notice::lost(0, told);
            *range = FileRange { path: path.clone(), start: 0, end: None, position: None, version: None };
        }
        if range.version.is_none() {
            range.version = Version::of(&path, tag.as_deref()).map_err(failed)?;
        }
        Ok(())
    }

    fn open(&mut self, id: String, mut range: FileRange) -> OperatorResult<CurrentFileSplit> {
        self.identify(&mut range)?;
        let facts = self.facts.of(&range.path)?;
        let rows = match (&self.format, &self.wanted) {
            _ if !self.facts.may_match(&facts, &self.filters) => SplitRowReader::None(range),
            (FileFormat::Parquet(_), Some(wanted)) => {
                let part = (range.start as usize, range.end.map(|end| end as usize));
                let rows = ParquetRows::open(&range.path, wanted.clone(), part, range.position)?;
                self.check_schema(&range.path, wanted, || rows.stored_columns())?;
                SplitRowReader::Columns(range, Box::new(rows))
            }
            (FileFormat::Records(format), _) => {
                let format = format.clone();
                SplitRowReader::Records(Box::new(self.open_records(&format, range)?))
            }
            (FileFormat::Arrow, Some(wanted)) => {
                let rows = IpcRows::open(&range.path, &wanted.columns, range.position.unwrap_or(0))?;
                self.check_schema(&range.path, wanted, || rows.stored_columns())?;
                SplitRowReader::Arrow(range, Box::new(rows))
            }
            (FileFormat::Avro, Some(wanted)) => {
                let rows = AvroRows::open(&range.path, &wanted.columns, range.position.unwrap_or(0))?;
                self.check_schema(&range.path, wanted, || rows.stored_columns())?;
                SplitRowReader::Avro(range, Box::new(rows))
            }
            (FileFormat::Parquet(_) | FileFormat::Arrow | FileFormat::Avro, None) => {
                return Err(OperatorError::fatal("no columns were requested from the file"));
            }
        };
        Ok(CurrentFileSplit { id, facts, rows })
    }

    /// Compares a self-describing file with an inferred schema, which may have been derived from other files.
    fn check_schema(
        &self,
        path: &Path,
        wanted: &ParquetScanConfig,
        stored: impl FnOnce() -> Vec<Field>,
    ) -> OperatorResult<()> {
        let Some(inferred) = &self.inferred else { return Ok(()) };
        let projection = InferredProjection {
            columns: &wanted.columns,
            is_complete: (0..self.columns.len()).all(|column| self.projection.contains(&column)),
            truncates_timestamps: inferred.truncates_timestamps,
        };
        let path = path.display();
        let warnings = projection
            .compare(&stored())
            .map_err(|reason| OperatorError::fatal(format!("{path}: {reason}")))?;
        for (_, warning) in warnings.iter().filter(|(kind, _)| self.told.is_new(*kind)) {
            tracing::warn!("{path}: {warning}");
        }
        Ok(())
    }

    /// Lets other cores help with a file that turns out to be a large one.
    fn go_ahead(&mut self) {
        let (Some(left), Some(open)) = (&mut self.until_ahead, &mut self.current) else { return };
        let (SplitRowReader::Records(split), FileFormat::Records(format)) = (&open.rows, &self.format) else {
            return;
        };
        *left = left.saturating_sub(1);
        if *left > 0 {
            return;
        }
        // Once is enough to find out.
        self.until_ahead = None;
        if let Some(ahead) =
            ParallelDecoder::new(format, &self.columns, &self.projection, &split.range, &self.told)
        {
            open.rows = SplitRowReader::Ahead(Box::new(ahead));
        }
    }

    /// Reads a file on by itself where the others have ended.
    fn go_on_alone(&mut self) -> OperatorResult<()> {
        let Some(CurrentFileSplit { rows: SplitRowReader::Ahead(ahead), .. }) = &self.current else {
            return Ok(());
        };
        let range = ahead.range.clone();
        let FileFormat::Records(format) = self.format.clone() else { return Ok(()) };
        let rows = SplitRowReader::Records(Box::new(self.open_records(&format, range)?));
        if let Some(open) = &mut self.current {
            open.rows = rows;
        }
        Ok(())
    }

    /// Opens a split and finds its first record.
    fn open_records(&mut self, format: &Format, mut range: FileRange) -> OperatorResult<OpenSplit> {
        let content = format.content(&self.columns);
        if self.buffer.is_empty() {
            self.buffer = vec![0; CHUNK_BYTES];
        }
        let begin = range.position.unwrap_or_else(|| range.start.saturating_sub(1));
        let path = &range.path.clone();
        let is_file = is_remote(path)
            || std::fs::metadata(zip::stored_at(path))
                .map_err(|e| OperatorError::io(format!("cannot read {}", path.display()), &e))?
                .is_file();
        let mut grows = false;
        let (text, position, at_start) = if is_file {
            let Input { text, position, at_start, is_plain, tag } = input::open(path, begin, content)?;
            grows = self.follows && is_plain && !is_remote(path);
            if grows && range.end.is_none() {
                range.end = tail::at_rest(path);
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
        let mut split = OpenSplit {
            text,
            content,
            decoder,
            told: self.told.clone(),
            position,
            start: 0,
            filled: 0,
            eof: false,
            finished: false,
            waiting: false,
            lines: LineCounter {
                are_counted: self.dead_letters.is_some(),
                from: position,
                first: None,
                passed: 0,
            },
            header: at_start && matches!(format, Format::Csv(options) if options.ignore_first_line),
            // Behind comments nobody knows yet which line is the header, of which all is passed over.
            is_text: content != Content::Bytes
                && !matches!(format, Format::Csv(options) if options.ignore_first_line && options.allow_comments || options.by_name),
            grows,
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

/// Adds the remedies to an error about a text record, which may only be malformed for the inferred columns.
fn explained(error: OperatorError, inferred: Option<&InferredSchema>) -> OperatorError {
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
            self.waiting.push_back((split.id, range));
            return Ok(());
        }
        // A missing or shorter file is told now, not when its turn comes.
        let meta = std::fs::metadata(zip::stored_at(&range.path))
            .map_err(|e| OperatorError::io(format!("cannot read {}", range.path.display()), &e))?;
        if let FileFormat::Records(format) = &self.format {
            let plain = meta.is_file() && Compression::of(&range.path)? == Compression::None;
            let is_shorter = |position: &u64| plain && !self.follows && *position > meta.len();
            if let Some(position) = range.position.filter(is_shorter) {
                input::open(&range.path, position, format.content(&self.columns))?;
            }
        }
        self.waiting.push_back((split.id, range));
        Ok(())
    }

    fn poll(&mut self, now_ms: Timestamp) -> OperatorResult<Poll<RecordBatch>> {
        if self.current.is_none() {
            let Some((id, range)) = self.waiting.pop_front() else { return Ok(Poll::NeedSplit) };
            self.current = Some(self.open(id, range)?);
            self.until_ahead = self.may_go_ahead.then_some(SEQUENTIAL_BATCHES);
        }
        self.go_ahead();
        let Some(split) = &mut self.current else { return Ok(Poll::NeedSplit) };
        if let SplitRowReader::Ahead(ahead) = &mut split.rows
            && let parallel_decode::ParallelPoll::Batch(batch) = ahead.next()
        {
            let batch = self.facts.joined(batch, &split.facts, &self.output)?;
            return Ok(Poll::Batch { split: split.id.clone(), batch });
        }
        self.go_on_alone()?;
        let Some(split) = &mut self.current else { return Ok(Poll::NeedSplit) };
        let onward_ms = self.onward.at(now_ms);
        let next = if split.rows.is_finished() {
            RecordPoll::End
        } else {
            let max_rows = match &mut self.pace {
                None => BATCH_ROWS,
                Some(pace) => match pace.rows(onward_ms) {
                    Ok(rows) => rows.min(BATCH_ROWS),
                    Err(until) => return Ok(Poll::WaitUntil(self.onward.shown(until))),
                },
            };
            let next = split.rows.next(&mut self.buffer, max_rows, &self.metrics, &mut self.dead_letters);
            let inferred = self.inferred.as_ref().filter(|_| self.wanted.is_none());
            next.map_err(|error| explained(error, inferred))?
        };
        match next {
            RecordPoll::Batch(batch) => {
                let batch = self.facts.joined(batch, &split.facts, &self.output)?;
                if let Some(pace) = &mut self.pace {
                    pace.took(batch.num_rows(), onward_ms);
                }
                Ok(Poll::Batch { split: split.id.clone(), batch })
            }
            // The pipe's thread wakes the task.
            RecordPoll::Wait => Ok(Poll::WaitUntil(Timestamp::MAX)),
            RecordPoll::End => {
                let id = std::mem::take(&mut split.id);
                self.ended = split.rows.ended().filter(|_| self.follows);
                self.current = None;
                Ok(Poll::SplitEnd(id))
            }
        }
    }

    fn has_unread(&self, split: &str) -> bool {
        let is_open = |open: &CurrentFileSplit| open.id == split && !open.rows.is_silent();
        self.current.as_ref().is_some_and(is_open) || self.waiting.iter().any(|(id, _)| id == split)
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        let current = self.current.iter().map(|split| (&split.id, split.rows.range()));
        let waiting = self.waiting.iter().map(|(id, range)| (id, range));
        current
            .chain(waiting)
            .map(|(id, range)| Ok(Split { id: id.clone(), ..encode_split(range)? }))
            .collect()
    }
}
