//! The interface that every format implements: [`Decoder`] and [`Encoder`], with their errors and warnings.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use arrow::array::RecordBatch;
use arrow::datatypes::SchemaRef;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::{Limit, OptIn, warn};
use streamkeeper_text::Charset;
use streamkeeper_types::schema::{Field, to_arrow_schema};

use crate::unmatched::FieldNames;

/// Maximum number of rows in a decoded batch.
pub const BATCH_ROWS: usize = 8192;

/// A malformed record.
#[derive(Debug)]
pub struct RecordError {
    /// The record's start offset in the decoded bytes.
    pub offset: usize,
    /// The record's end offset, as far as it could be determined.
    pub end: usize,
    /// The cause, with the column's name if there is one.
    pub reason: String,
}

/// The reason why a document cannot be decoded.
#[derive(Debug)]
pub enum DocumentError {
    /// The document is invalid in its format. Retrying does not help.
    Malformed(String),
    /// A resource needed for decoding is unavailable. The document may be valid.
    Unavailable(OperatorError),
}

impl DocumentError {
    /// Converts to the reader's error. `malformed` adds the document's location.
    pub fn failure(self, malformed: impl FnOnce(String) -> OperatorError) -> OperatorError {
        match self {
            Self::Malformed(reason) => malformed(reason),
            Self::Unavailable(error) => error,
        }
    }
}

/// Input that was skipped or replaced, because the table's definition asks for that.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ParseWarning {
    /// A header line was read as a row, whose malformed fields are NULL.
    Header,
    /// Malformed input became NULL or was skipped.
    Ignored,
    /// Text after a record on the same line was skipped.
    Rest,
    /// A malformed record was sent to the dead-letter output.
    DeadLetter,
    /// A record that is not valid Unicode was skipped.
    Charset,
    /// A column or field is missing from the inferred schema, and is not read.
    UnknownColumn,
    /// Totals or notes at the end of a file were skipped.
    Footer,
    /// A marker such as `NA` became NULL.
    MissingValue,
    /// A value was rounded to the declared type of its column.
    Precision,
}

impl ParseWarning {
    /// Logs this warning. `text` has the input's location and the reason.
    pub fn log(self, text: impl std::fmt::Display) {
        match self {
            Self::Header | Self::Ignored | Self::Rest | Self::Charset | Self::UnknownColumn => {
                warn!(Chosen(OptIn::IgnoreParseErrors), "{text}")
            }
            Self::DeadLetter => warn!(Chosen(OptIn::DeadLetterTable), "{text}"),
            Self::Footer | Self::MissingValue => warn!(NoEffect, "{text}"),
            Self::Precision => warn!(Limit(Limit::DeclaredType), "{text}"),
        }
    }
}

/// The reason for which a time does not fit a column whose type promises more digits than it stores.
pub(crate) const SUBMILLISECOND_TIME_REASON: &str = "a time has digits beyond milliseconds, which TIME cannot \
    hold; declare the column as TIME(3) to truncate them, or in an Iceberg table as BIGINT to read microseconds";

/// The remedy for input that does not match its inferred schema.
pub const SCAN_ADVICE: &str =
    "/*+ OPTIONS('source.inference.scan-size' = 'all') */ infers the schema from the whole of each file";

/// The reason for which input with a column or field that the inferred schema lacks is malformed.
pub(crate) fn unknown_column_reason(name: &str) -> String {
    format!(
        "`{name}` is not in the inferred schema, so it cannot be read; {SCAN_ADVICE}. Or declare the columns"
    )
}

/// The reason for which a record with invalid text in `column` is malformed.
pub fn invalid_text_reason(column: &str, charset: Charset) -> String {
    format!("column `{column}`: the text is not {}", charset.name())
}

/// The parse warnings of a decoder, at most one of each kind.
#[derive(Default)]
pub(crate) struct ParseWarnings {
    pub(crate) seen_kinds: Vec<ParseWarning>,
    pub(crate) pending: Vec<(ParseWarning, RecordError)>,
}

impl ParseWarnings {
    #[cold]
    pub(crate) fn add(
        &mut self,
        warning: ParseWarning,
        offset: usize,
        end: usize,
        reason: impl FnOnce() -> String,
    ) {
        if !self.seen_kinds.contains(&warning) {
            self.seen_kinds.push(warning);
            self.pending.push((warning, RecordError { offset, end, reason: reason() }));
        }
    }

    /// Discards all but the first `count` pending warnings, and returns whether any were discarded.
    #[inline]
    pub(crate) fn discard_after(&mut self, count: usize) -> bool {
        let excess = self.pending.len() - count;
        self.pending.truncate(count);
        self.seen_kinds.truncate(self.seen_kinds.len() - excess);
        excess > 0
    }
}

/// The kinds of [`ParseWarning`] that have been reported. Each is reported once.
#[derive(Debug, Clone, Default)]
pub struct ReportedWarnings(Arc<AtomicU16>);

impl ReportedWarnings {
    /// Marks a kind as reported, and returns whether this is the first time.
    pub fn is_new(&self, warning: ParseWarning) -> bool {
        let bit = 1 << warning as u8;
        self.0.fetch_or(bit, Ordering::Relaxed) & bit == 0
    }

    /// Logs a record's warning with the file's path, once per kind.
    pub fn tell(&self, warning: ParseWarning, path: &Path, about: &RecordError) {
        if self.is_new(warning) {
            warning.log(format_args!("{}: {}", path.display(), about.reason));
        }
    }
}

/// An event that inserts or deletes one row.
#[derive(Debug)]
pub struct RowEvent {
    pub event: Vec<u8>,
    /// The row in a form that is equal in an insertion and its retraction.
    pub row: Vec<u8>,
    pub is_retraction: bool,
}

/// Reads records from bytes.
pub trait Decoder: Send {
    /// Fetches any external metadata that a document needs, such as its schema. May block on a server.
    ///
    /// # Errors
    /// When the fetch fails.
    fn prepare(&mut self, document: &[u8]) -> Result<(), DocumentError> {
        let _ = document;
        Ok(())
    }

    /// Appends the complete records of `bytes` that start before `stop_at`, while fewer than `max_rows` rows
    /// are buffered. If a limit is reached within a line, decoding continues to the end of that line. Returns
    /// the number of bytes consumed. If `eof` is true, the last record may lack its line end.
    ///
    /// # Errors
    /// At a malformed record, unless those are skipped; the rows before it stay collected.
    fn decode(
        &mut self,
        bytes: &[u8],
        eof: bool,
        stop_at: usize,
        max_rows: usize,
    ) -> Result<usize, RecordError>;

    /// Appends the rows of a standalone document, if a fast path accepts it without a warning. Otherwise it
    /// appends nothing and returns false, and the caller must use [`Decoder::decode`].
    fn decode_regular_document(&mut self, document: &[u8]) -> bool {
        let _ = document;
        false
    }

    /// Appends the leading `documents`, which are ranges of `bytes`, as long as a fast path decodes each to
    /// exactly one row, without a warning or a skipped field. Returns their number.
    fn decode_document_run(&mut self, _bytes: &[u8], _documents: &[Range<usize>]) -> usize {
        0
    }

    /// The name of a column in which a row from `first_row` on is not UTF-8, so that [`Decoder::finish`] would
    /// fail. Decoders that validate or convert each value have none.
    fn invalid_text_column(&self, _first_row: usize) -> Option<&str> {
        None
    }

    /// Splits a change event into one for each old and new row. Returns `None` if the format has no events, or
    /// the envelope is malformed.
    fn split_event(&self, _event: &[u8]) -> Option<Vec<RowEvent>> {
        None
    }

    /// Adds the field names of `input`, which was just decoded. A format that matches by position adds none.
    fn add_field_names(&self, _input: &[u8], _names: &mut FieldNames) {}

    /// The number of rows buffered since the last `finish`.
    fn rows(&self) -> usize;

    /// Discards all but the first `rows` buffered rows.
    fn take_back(&mut self, rows: usize);

    /// The size of the buffered rows in bytes.
    fn num_bytes(&self) -> usize;

    /// Takes the buffered rows, with their columns in projection order.
    ///
    /// # Errors
    /// When a string is not UTF-8.
    fn finish(&mut self) -> OperatorResult<RecordBatch>;

    /// Whether the last decoded input ended with `\n`. A split can only end there.
    fn at_line_start(&self) -> bool {
        true
    }

    /// The number of malformed records skipped and malformed fields set to NULL since the last call.
    fn take_skipped(&mut self) -> u64;

    /// Signals that the next input is the start of a file.
    fn start_file(&mut self) {}

    /// Whether the decoder needs a file's header even when it starts in the middle of the file.
    fn needs_header(&self) -> bool {
        false
    }

    /// Signals that the following input contains neither the end of the file nor a footer.
    fn stay_within(&mut self) {}

    /// Reads the header from `start`, the first bytes of a file.
    ///
    /// # Errors
    /// When the file has no header.
    fn read_header(&mut self, start: &[u8]) -> Result<(), RecordError> {
        let _ = start;
        Ok(())
    }

    /// Takes the pending parse warnings, at most one of each kind, with their locations.
    fn take_doubts(&mut self) -> Vec<(ParseWarning, RecordError)> {
        Vec::new()
    }
}

/// Writes rows as bytes.
pub trait Encoder: Send {
    /// Appends one line per row of a batch without row kinds. Appends each row's end offset, excluding the
    /// line end, to `ends`.
    ///
    /// # Errors
    /// When a value has no text form.
    fn encode_rows(
        &mut self,
        batch: &RecordBatch,
        out: &mut Vec<u8>,
        ends: &mut Vec<usize>,
    ) -> OperatorResult<()>;

    /// Appends all rows of a batch for a file, which needs no row offsets.
    ///
    /// # Errors
    /// As for [`Encoder::encode_rows`].
    fn encode(&mut self, batch: &RecordBatch, out: &mut Vec<u8>) -> OperatorResult<()> {
        self.encode_rows(batch, out, &mut Vec::with_capacity(batch.num_rows()))
    }

    /// The memory of rows that [`Encoder::encode`] has not appended yet, in bytes.
    fn buffered_bytes(&self) -> usize {
        0
    }

    /// Appends the rest of the file. The next rows start a new file.
    ///
    /// # Errors
    /// When the buffered rows cannot be compressed.
    fn end_file(&mut self, _out: &mut Vec<u8>) -> OperatorResult<()> {
        Ok(())
    }
}

/// Shortens malformed text to at most 200 bytes for an error message, and escapes invisible characters.
pub fn shorten(value: &[u8]) -> String {
    let text = String::from_utf8_lossy(&value[..value.len().min(200)]);
    let is_invisible = |c: char| {
        c != '\t' && c.is_control()
            || matches!(c, '\u{a0}' | '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{202f}' | '\u{feff}')
    };
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if is_invisible(c) { escaped.extend(c.escape_unicode()) } else { escaped.push(c) }
    }
    if value.len() > 200 {
        escaped.push('…');
    }
    escaped
}

/// The Arrow schema of a projection.
pub fn projected_schema(columns: &[Field], projection: &[usize]) -> SchemaRef {
    let fields: Vec<Field> = projection.iter().map(|i| columns[*i].clone()).collect();
    to_arrow_schema(&fields)
}
