//! Reads the records of a text file split through a sliding buffer.

use std::cell::Cell;
use std::io::{BufReader, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use arrow::array::RecordBatch;
use streamkeeper_dataflow::api::bad_rows::{BadRow, BadRows, RowNumbers, SourcePosition};
use streamkeeper_dataflow::data::batch::MAX_BATCH_BYTES;
use streamkeeper_dataflow::monitoring::metrics::TaskMetrics;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::charset::CharsetRemedy;
use streamkeeper_formats::codec::{
    Decoder, ParseWarning, RecordError, ReportedWarnings, invalid_text_reason,
};
use streamkeeper_formats::file::content::Content;
use streamkeeper_formats::file::input;
use streamkeeper_formats::file::pipe::Pipe;
use streamkeeper_formats::unmatched::ColumnWatch;
use streamkeeper_text::{Charset, InvalidText};

use super::dead_letters::{DeadLetters, MalformedLine, find_invalid_utf8};
use super::source::FileRange;

/// The number of bytes read from a file at a time.
pub(super) const CHUNK_BYTES: usize = 512 << 10;
/// A longer record is treated as malformed.
const MAX_RECORD_BYTES: usize = 16 << 20;
/// A poll ends after skipping this many bytes of malformed records, so that their dead letters are sent.
const MAX_SKIPPED_BYTES: usize = 64 << 10;

/// The result of polling a split.
pub(super) enum RecordPoll {
    Batch(RecordBatch),
    /// No data is available yet.
    Wait,
    End,
}

/// How a split handles text that is not UTF-8.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TextCheck {
    /// The decoder validates each batch. An error fails the job, and the file is reread to locate it.
    Batch,
    /// A line is malformed, whichever columns are read.
    Line,
    /// A record is malformed if one of the columns that are read is invalid.
    Record,
    /// Such a record is skipped, because parse errors are ignored.
    IgnoreRecord,
}

pub(super) struct OpenSplit {
    pub(super) range: FileRange,
    pub(super) text: SplitInput,
    pub(super) content: Content,
    pub(super) charset_remedy: CharsetRemedy,
    /// Whether the first bytes that were read have been checked for zero padding.
    pub(super) has_checked_start: bool,
    /// Whether the current poll has made an error about the charset.
    pub(super) has_charset_error: Cell<bool>,
    pub(super) decoder: Box<dyn Decoder>,
    pub(super) reported_warnings: ReportedWarnings,
    /// The file offset of `buffer[start]`.
    pub(super) position: u64,
    pub(super) start: usize,
    pub(super) filled: usize,
    pub(super) eof: bool,
    pub(super) finished: bool,
    /// Whether the pipe currently has no data.
    pub(super) is_waiting_for_input: bool,
    pub(super) lines: LineCounter,
    /// Whether the next line is a header, which is skipped regardless of its content.
    pub(super) skips_header: bool,
    pub(super) text_check: TextCheck,
    /// The number of records that were skipped for invalid UTF-8 in the current poll.
    pub(super) ignored_records: u64,
    /// Whether the file may grow, so its last line may be incomplete.
    pub(super) may_grow: bool,
    pub(super) bad_rows: BadRows,
    /// The size of the records that became dead letters in the current poll.
    pub(super) skipped_bytes: usize,
    /// The lines of the buffered rows, counted from the start of the split.
    pub(super) row_lines: RowNumbers,
}

/// Tracks the current line number of a file, so that each dead letter does not have to reread the file.
#[derive(Clone)]
pub(super) struct LineCounter {
    pub(super) is_enabled: bool,
    /// The file offset at which counting started.
    pub(super) start_offset: u64,
    /// The line number at `start_offset`, computed on first use.
    pub(super) first_line_number: Arc<OnceLock<Option<u64>>>,
    pub(super) lines_read: u64,
}

impl LineCounter {
    fn first_line(&self, path: &Path, content: Content) -> Option<u64> {
        if self.start_offset == 0 {
            return Some(1);
        }
        *self.first_line_number.get_or_init(|| line_number(path, self.start_offset, content))
    }
}

fn describe_line(path: &Path, line: Option<u64>) -> String {
    match line {
        Some(line) => format!("{}, line {line}", path.display()),
        None => path.display().to_string(),
    }
}

/// The positions of a batch's rows.
struct RowLines {
    path: PathBuf,
    content: Content,
    counter: LineCounter,
    lines: RowNumbers,
}

impl RowLines {
    fn describe(&self, line: u64) -> String {
        describe_line(&self.path, self.counter.first_line(&self.path, self.content).map(|first| first + line))
    }
}

impl SourcePosition for RowLines {
    fn of_row(&self, row: usize) -> Option<String> {
        Some(self.describe(self.lines.of_row(row)?))
    }

    fn end(&self) -> String {
        self.describe(self.lines.last())
    }
}

/// The input of a split: a file or a pipe.
pub(super) enum SplitInput {
    File(Box<dyn Read + Send>),
    /// A pipe with its current line number, which cannot be recomputed later.
    Pipe(Pipe, u64),
}

impl OpenSplit {
    pub(super) fn advance(&mut self, bytes: usize, buffer: &[u8]) {
        let line_ends = || memchr::memchr_iter(b'\n', &buffer[self.start..self.start + bytes]).count() as u64;
        match &mut self.text {
            SplitInput::Pipe(_, line) => *line += line_ends(),
            SplitInput::File(_) if self.lines.is_enabled => self.lines.lines_read += line_ends(),
            SplitInput::File(_) => {}
        }
        self.start += bytes;
        self.position += bytes as u64;
    }

    /// Like [`Self::advance`], past the records of the buffered rows from `first_row` on.
    fn advance_past_rows(&mut self, first_row: usize, bytes: usize, buffer: &[u8]) {
        let mut first_line = self.lines.lines_read;
        self.advance(bytes, buffer);
        if bytes > 0 && self.bad_rows.has_dead_letters() && matches!(self.text, SplitInput::File(_)) {
            let last_line = self.lines.lines_read - u64::from(buffer[self.start - 1] == b'\n');
            first_line += u64::from(self.skips_header && first_line < last_line);
            self.row_lines.push(first_row..self.decoder.rows(), first_line..=last_line);
        }
        self.skips_header &= bytes == 0;
    }

    /// Compacts the buffer and reads more data. The buffer grows if a single record fills it.
    pub(super) fn fill(&mut self, buffer: &mut Vec<u8>) -> OperatorResult<()> {
        buffer.copy_within(self.start..self.filled, 0);
        self.filled -= self.start;
        self.start = 0;
        if self.filled == buffer.len() {
            if buffer.len() >= MAX_RECORD_BYTES {
                return Err(OperatorError::fatal(format!(
                    "{}: a record is longer than {} MiB (is a quote missing?)",
                    self.location(0, buffer),
                    MAX_RECORD_BYTES >> 20
                )));
            }
            buffer.resize(buffer.len() * 2, 0);
        }
        self.is_waiting_for_input = false;
        loop {
            let read = match &mut self.text {
                SplitInput::File(text) => text.read(&mut buffer[self.filled..]),
                SplitInput::Pipe(pipe, _) => match pipe.read(&mut buffer[self.filled..])? {
                    Some(read) => Ok(read),
                    None => {
                        self.is_waiting_for_input = true;
                        return Ok(());
                    }
                },
            };
            match read {
                Ok(read) => {
                    self.filled += read;
                    self.eof = read == 0;
                    return self.check_start(buffer);
                }
                Err(e) if e.kind() == std::io::ErrorKind::Interrupted => {}
                Err(e) => {
                    let at = self.position + (self.filled - self.start) as u64;
                    let what = format!("cannot read {} at byte {at}", self.range.path.display());
                    return Err(OperatorError::io(what, &e));
                }
            }
        }
    }

    /// Rejects text that starts with zero padding, which the decoder would accept as UTF-8.
    fn check_start(&mut self, buffer: &[u8]) -> OperatorResult<()> {
        if std::mem::replace(&mut self.has_checked_start, true) || self.content == Content::Bytes {
            return Ok(());
        }
        let Some(at) = InvalidText::find_zero_padding(&buffer[..self.filled]) else { return Ok(()) };
        let invalid = self.describe_invalid_byte(at, buffer);
        Err(OperatorError::fatal(format!("{}: {invalid}", self.range.path.display())))
    }

    fn charset(&self) -> Charset {
        self.content.charset().unwrap_or(Charset::UTF_8)
    }

    /// Describes the invalid byte `offset` bytes after the current position, with the remedy.
    fn describe_invalid_byte(&self, offset: usize, buffer: &[u8]) -> String {
        let invalid = InvalidText {
            charset: self.charset(),
            offset: self.position + offset as u64,
            line: self.line_at(offset, buffer).unwrap_or(1),
            byte: buffer[self.start + offset],
        };
        self.describe_invalid_text(invalid)
    }

    fn describe_invalid_text(&self, invalid: InvalidText) -> String {
        self.has_charset_error.set(true);
        self.charset_remedy.describe(&self.range.path, invalid)
    }

    /// Decodes up to `max_rows` rows. Stops earlier at the end of the split, at the batch size limit, or if
    /// no data is available.
    fn decode_rows(
        &mut self,
        buffer: &mut Vec<u8>,
        max_rows: usize,
        dead_letters: &mut DeadLetters,
        watch: &mut ColumnWatch,
    ) -> OperatorResult<()> {
        let end = self.range.end.unwrap_or(u64::MAX);
        let skips_malformed = dead_letters.has_queue() || self.bad_rows.has_dead_letters();
        while !self.is_full(max_rows) {
            let stop_at = usize::try_from(end.saturating_sub(self.position)).unwrap_or(usize::MAX);
            let bytes = &buffer[self.start..self.filled];
            let holds_back_last_line = self.may_grow && self.range.end.is_none();
            let eof = self.eof && !holds_back_last_line;
            let invalid_utf8 = self.find_invalid_line(bytes, eof);

            let first_row = self.decoder.rows();
            let mut decoded = match invalid_utf8 {
                Some((line, _)) => self.decoder.decode(&bytes[..line], false, stop_at, max_rows),
                None => self.decoder.decode(bytes, eof, stop_at, max_rows),
            };
            if let (Ok(0), Some((_, at))) = (&decoded, invalid_utf8)
                && (self.position < end
                    || self.text_check != TextCheck::Line && !self.decoder.at_line_start())
            {
                decoded = match self.text_check {
                    TextCheck::Line => Err(RecordError {
                        offset: 0,
                        end: at,
                        reason: format!("it is not {}", self.charset().name()),
                    }),
                    _ => self.decode_checked_record(buffer, eof),
                };
            }
            if self.decoder.rows() > first_row {
                watch.sample(|names| self.decoder.add_field_names(bytes, names));
            }

            for (warning, details) in self.decoder.take_doubts() {
                if self.reported_warnings.is_new(warning) {
                    warning.log(format_args!(
                        "{}: {}",
                        self.location(details.offset, buffer),
                        details.reason
                    ));
                }
            }

            match decoded {
                Ok(used) => {
                    self.advance_past_rows(first_row, used, buffer);
                    // Decode again without refilling: the buffer still holds the data from the invalid line
                    // onward.
                    if used > 0 && invalid_utf8.is_some() {
                        continue;
                    }
                }
                Err(error) if skips_malformed => {
                    self.advance_past_rows(first_row, error.offset.min(self.filled - self.start), buffer);
                    let error =
                        RecordError { offset: 0, end: error.end.saturating_sub(error.offset), ..error };
                    if self.write_dead_letter(&error, buffer, dead_letters)? {
                        continue;
                    }
                }
                Err(error) => {
                    return Err(self
                        .bad_rows
                        .with_remedy(self.malformed_record_error(&error, buffer).of_bad_row()));
                }
            }

            if self.is_full(max_rows) {
                return Ok(());
            }
            let at_end = self.position >= end && self.decoder.at_line_start();
            if at_end || (self.eof && (self.start == self.filled || holds_back_last_line)) {
                self.finished = true;
                return Ok(());
            }
            self.fill(buffer)?;
            if self.is_waiting_for_input {
                return Ok(());
            }
        }
        Ok(())
    }

    /// Finds the first line that is not UTF-8, and returns its offset and that of the invalid byte.
    fn find_invalid_line(&self, bytes: &[u8], eof: bool) -> Option<(usize, usize)> {
        let start = match self.text_check {
            TextCheck::Batch => return None,
            TextCheck::Line if self.skips_header => memchr::memchr(b'\n', bytes)? + 1,
            _ => 0,
        };
        let (line, at) = find_invalid_utf8(&bytes[start..], eof)?;
        Some((start + line, start + at))
    }

    /// Decodes only the next record, and discards its rows if they have invalid text.
    #[cold]
    fn decode_checked_record(&mut self, buffer: &[u8], eof: bool) -> Result<usize, RecordError> {
        let first_row = self.decoder.rows();
        let used = self.decoder.decode(&buffer[self.start..self.filled], eof, 1, first_row + 1)?;
        let Some(column) = self.decoder.invalid_text_column(first_row) else { return Ok(used) };
        let reason = invalid_text_reason(column, self.charset());

        self.decoder.take_back(first_row);
        if self.text_check != TextCheck::IgnoreRecord {
            return Err(RecordError { offset: 0, end: used.saturating_sub(1), reason });
        }
        self.ignored_records += 1;
        if self.reported_warnings.is_new(ParseWarning::Charset) {
            ParseWarning::Charset
                .log(format_args!("{}: {reason}; the record is skipped", self.location(0, buffer)));
        }
        Ok(used)
    }

    /// Whether there are enough rows for a batch.
    fn is_full(&self, max_rows: usize) -> bool {
        self.decoder.rows() >= max_rows
            || self.decoder.num_bytes() >= MAX_BATCH_BYTES
            || self.skipped_bytes >= MAX_SKIPPED_BYTES
    }

    pub(super) fn next(
        &mut self,
        buffer: &mut Vec<u8>,
        max_rows: usize,
        metrics: &TaskMetrics,
        dead_letters: &mut DeadLetters,
        watch: &mut ColumnWatch,
    ) -> OperatorResult<RecordPoll> {
        let from = self.position;
        self.has_charset_error.set(false);
        let collected = self.decode_rows(buffer, max_rows, dead_letters, watch);
        metrics
            .num_records_in_errors
            .add(self.decoder.take_skipped() + std::mem::take(&mut self.ignored_records));
        dead_letters.flush(metrics)?;
        collected?;

        // Even without rows, a batch must move the checkpointed position past the dead letters.
        if std::mem::take(&mut self.skipped_bytes) == 0 && self.decoder.rows() == 0 {
            return Ok(if self.is_waiting_for_input { RecordPoll::Wait } else { RecordPoll::End });
        }

        let batch = self.decoder.finish().map_err(|e| self.utf8_error(from, e))?;
        for (warning, details) in self.decoder.take_doubts() {
            self.reported_warnings.tell(warning, &self.range.path, &details);
        }
        self.range.position = Some(self.position);
        if self.bad_rows.has_dead_letters() && matches!(self.text, SplitInput::File(_)) {
            let lines = std::mem::take(&mut self.row_lines);
            let path = self.range.path.clone();
            self.bad_rows.set_source_batch(
                &batch,
                RowLines { path, content: self.content, counter: self.lines.clone(), lines },
            );
        }
        Ok(RecordPoll::Batch(batch))
    }

    /// The number of the line `offset` bytes after the current position.
    fn line_at(&self, offset: usize, buffer: &[u8]) -> Option<u64> {
        match &self.text {
            SplitInput::Pipe(_, line) => {
                let before = &buffer[self.start..(self.start + offset).min(self.filled)];
                Some(line + memchr::memchr_iter(b'\n', before).count() as u64)
            }
            SplitInput::File(_) => line_number(&self.range.path, self.position + offset as u64, self.content),
        }
    }

    /// Formats the location `offset` bytes after the current position as `file, line n`.
    fn location(&self, offset: usize, buffer: &[u8]) -> String {
        let path = self.range.path.display();
        match self.line_at(offset, buffer) {
            Some(line) => format!("{path}, line {line}"),
            None => format!("{path}, byte {}", self.position + offset as u64),
        }
    }

    /// Moves the next record and the rest of its line to the table's directory `letters`, or else to the job's
    /// dead-letter table. Earlier rows stay buffered. Returns false if the line is still incomplete.
    fn write_dead_letter(
        &mut self,
        error: &RecordError,
        buffer: &mut Vec<u8>,
        letters: &mut DeadLetters,
    ) -> OperatorResult<bool> {
        let length = loop {
            let bytes = &buffer[self.start..self.filled];
            let parsed_bytes = error.end.min(bytes.len());
            match memchr::memchr(b'\n', &bytes[parsed_bytes..]) {
                Some(end) => break parsed_bytes + end + 1,
                None if self.eof && self.may_grow && self.range.end.is_none() => return Ok(false),
                None if self.eof => break bytes.len(),
                None => self.fill(buffer)?,
            }
            // Give up for now; the record is decoded again when more data has arrived.
            if self.is_waiting_for_input {
                return Ok(false);
            }
        };

        let line = match &self.text {
            SplitInput::Pipe(_, line) => Some(*line),
            SplitInput::File(_) => self
                .lines
                .first_line(&self.range.path, self.content)
                .map(|first| first + self.lines.lines_read),
        };
        let record = &buffer[self.start..self.start + length];
        let record = record.strip_suffix(b"\n").unwrap_or(record);
        let record = record.strip_suffix(b"\r").unwrap_or(record);
        let first_error = || {
            let is_first = self.reported_warnings.is_new(ParseWarning::DeadLetter);
            is_first.then(|| self.malformed_record_error(error, buffer).to_string())
        };
        if !letters.divert(
            MalformedLine { path: &self.range.path, line, record },
            &error.reason,
            first_error,
        )? {
            self.skipped_bytes += length;
            self.report_malformed(record, line, &error.reason)?;
        }
        self.advance(length, buffer);
        Ok(true)
    }

    /// Reports a record as a bad row. The valid rows of a change event are still decoded.
    fn report_malformed(&mut self, record: &[u8], line: Option<u64>, reason: &str) -> OperatorResult<()> {
        let events = self.decoder.split_event(record);
        let mut has_bad_row = events.is_none();
        for event in events.into_iter().flatten() {
            let is_valid = std::str::from_utf8(&event.event).is_ok()
                && self
                    .decoder
                    .decode(&[&event.event[..], b"\n"].concat(), false, usize::MAX, usize::MAX)
                    .is_ok();
            has_bad_row |= !is_valid && !event.is_retraction;
        }
        if !has_bad_row {
            return Ok(());
        }

        let position = describe_line(&self.range.path, line);
        self.bad_rows
            .reject(OperatorError::fatal(reason), || BadRow::Record { bytes: record.to_vec(), position })
    }

    fn malformed_record_error(&self, error: &RecordError, buffer: &[u8]) -> OperatorError {
        let record = &buffer[(self.start + error.offset).min(self.filled)..self.filled];
        let record = &record[..memchr::memchr2(b'\n', b'\r', record).unwrap_or(record.len())];
        let mut message = format!(
            "{}: {} in the record: {}",
            self.location(error.offset, buffer),
            error.reason,
            streamkeeper_formats::codec::shorten(record)
        );

        // Only the end of the buffer can cut a character.
        let is_cut = !self.eof && self.start + error.offset + record.len() == self.filled;
        if let Err(invalid) = std::str::from_utf8(record)
            && (invalid.error_len().is_some() || !is_cut)
        {
            let invalid = self.describe_invalid_byte(error.offset + invalid.valid_up_to(), buffer);
            message = format!("{message}; {invalid}");
        }
        OperatorError::fatal(message)
    }

    /// Locates the first invalid UTF-8 byte in the input of a batch that could not be built.
    fn utf8_error(&self, from: u64, error: OperatorError) -> OperatorError {
        let path = &self.range.path;
        let find = || {
            let SplitInput::File(_) = self.text else { return None };
            let input = input::open(path, from, self.content).ok()?;
            let text = BufReader::new(input.text.take(self.position - from));
            let line = line_number(path, from, self.content)?;
            let invalid = InvalidText::find(text, self.charset(), from, line).ok()??;
            Some(self.describe_invalid_text(invalid))
        };
        match find() {
            Some(location) => self
                .bad_rows
                .with_remedy(OperatorError::fatal(format!("{}: {location}", path.display())).of_bad_row()),
            None => OperatorError::fatal(format!("{}: {error}", path.display())),
        }
    }
}

/// The one-based number of the line that holds the byte at `position`. Rereads the file from its start, so
/// use it only for error messages.
fn line_number(path: &Path, position: u64, content: Content) -> Option<u64> {
    let mut input = input::open(path, 0, content).ok()?;
    let mut buffer = vec![0; 64 << 10];
    let mut seen = input.position;
    let mut line = 1u64;
    while seen < position {
        let read = input.text.read(&mut buffer).ok().filter(|n| *n > 0)?;
        let counted = read.min(usize::try_from(position - seen).unwrap_or(usize::MAX));
        line += memchr::memchr_iter(b'\n', &buffer[..counted]).count() as u64;
        seen += counted as u64;
    }
    Some(line)
}
