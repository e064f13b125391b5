//! The interface that every format implements: [`Decoder`] and [`Encoder`], with their errors and warnings.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use arrow::array::RecordBatch;
use arrow::datatypes::SchemaRef;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::schema::{Field, to_arrow_schema};

/// Maximum number of rows in a decoded batch.
pub const BATCH_ROWS: usize = 8192;

/// A malformed record.
#[derive(Debug)]
pub struct RecordError {
    /// Where the record starts in the bytes that were decoded.
    pub offset: usize,
    /// Where it ends, as far as could be told.
    pub end: usize,
    /// What is wrong with it, naming the column where there is one.
    pub reason: String,
}

/// The reason why a document cannot be decoded.
#[derive(Debug)]
pub enum DocumentError {
    /// It is not as its format has it, and stays so.
    Malformed(String),
    /// What is needed to read it could not be had; it may be as it should.
    Unavailable(OperatorError),
}

impl DocumentError {
    /// The failure of whoever reads it. `malformed` says where it is.
    pub fn failure(self, malformed: impl FnOnce(String) -> OperatorError) -> OperatorError {
        match self {
            Self::Malformed(reason) => malformed(reason),
            Self::Unavailable(error) => error,
        }
    }
}

/// Input that parses as in Flink but is probably a mistake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ParseWarning {
    /// A first line with the columns' names became a row.
    Header,
    /// A number has more digits than its DECIMAL, and became NULL.
    Overflow,
    /// A text that is neither `true` nor `false` became FALSE.
    Boolean,
    /// A day that its month does not have became one of the next month.
    Day,
    /// Something malformed became NULL or was left out, as asked.
    Ignored,
    /// What followed a record on its line was passed over.
    Rest,
    /// A record could not be read, and was put elsewhere.
    DeadLetter,
    /// A text is no Unicode.
    Charset,
    /// A column or field is missing from the inferred schema, and is not read.
    UnknownColumn,
    /// Totals or notes at the end of a file were skipped.
    Footer,
    /// A marker such as `NA` became NULL.
    MissingValue,
    /// A value has a higher precision than its inferred column.
    Precision,
}

/// The remedy for input that does not match its inferred schema.
pub const SCAN_ADVICE: &str =
    "/*+ OPTIONS('source.inference.scan-size' = 'all') */ infers the schema from the whole of each file";

/// The parse warnings of a decoder, at most one of each kind.
#[derive(Default)]
pub(crate) struct ParseWarnings {
    pub(crate) known: Vec<ParseWarning>,
    pub(crate) new: Vec<(ParseWarning, RecordError)>,
}

impl ParseWarnings {
    #[cold]
    pub(crate) fn add(
        &mut self,
        doubt: ParseWarning,
        offset: usize,
        end: usize,
        reason: impl FnOnce() -> String,
    ) {
        if !self.known.contains(&doubt) {
            self.known.push(doubt);
            self.new.push((doubt, RecordError { offset, end, reason: reason() }));
        }
    }
}

/// The kinds of [`ParseWarning`] that have been reported. Each is reported once.
#[derive(Debug, Clone, Default)]
pub struct ReportedWarnings(Arc<AtomicU16>);

impl ReportedWarnings {
    /// Whether this one was not.
    pub fn is_new(&self, doubt: ParseWarning) -> bool {
        let bit = 1 << doubt as u8;
        self.0.fetch_or(bit, Ordering::Relaxed) & bit == 0
    }

    /// Tells of a whole file what one of its records has shown.
    pub fn tell(&self, doubt: ParseWarning, path: &Path, about: &RecordError) {
        if self.is_new(doubt) {
            tracing::warn!("{}: {}", path.display(), about.reason);
        }
    }
}

/// Reads records from bytes.
pub trait Decoder: Send {
    /// Gets what is needed to decode a document, which may be to ask a server and to wait for it.
    ///
    /// # Errors
    /// When it cannot be had.
    fn prepare(&mut self, document: &[u8]) -> Result<(), DocumentError> {
        let _ = document;
        Ok(())
    }

    /// Appends the records of `bytes` that are complete and start before `stop_at` (and go on up to the next line
    /// end when a record that ends without one stands there), as long as fewer than `max_rows` rows are collected.
    /// Returns how many bytes they took. `eof`: the last record may lack its line end.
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

    /// Rows collected since the last `finish`.
    fn rows(&self) -> usize;

    /// Forgets all but the first `rows` of them.
    fn take_back(&mut self, rows: usize);

    /// Bytes held by the rows collected.
    fn num_bytes(&self) -> usize;

    /// The rows collected, in the order of the projection.
    ///
    /// # Errors
    /// When a string is not UTF-8.
    fn finish(&mut self) -> OperatorResult<RecordBatch>;

    /// Whether what was decoded last ended with `\n`; a split ends only there.
    fn at_line_start(&self) -> bool {
        true
    }

    /// Malformed records that were left out, and malformed fields that became NULL, since the last call.
    fn take_skipped(&mut self) -> u64;

    /// What comes next is the start of a file.
    fn start_file(&mut self) {}

    /// Whether a file's header has to be known also where its rows are read from the middle on.
    fn needs_header(&self) -> bool {
        false
    }

    /// What is decoded from now on ends neither with its file nor with anything else that is no record.
    fn stay_within(&mut self) {}

    /// Takes the header from the beginning of a file.
    ///
    /// # Errors
    /// When there is none.
    fn read_header(&mut self, start: &[u8]) -> Result<(), RecordError> {
        let _ = start;
        Ok(())
    }

    /// Doubts about what was decoded last, each kind once, with the places that they are about.
    fn take_doubts(&mut self) -> Vec<(ParseWarning, RecordError)> {
        Vec::new()
    }
}

/// Writes rows as bytes.
pub trait Encoder: Send {
    /// Appends all rows of a batch (without row kinds), a line each, and to `ends` where each of them ends before its line end.
    ///
    /// # Errors
    /// When a value has no text form.
    fn encode_rows(
        &mut self,
        batch: &RecordBatch,
        out: &mut Vec<u8>,
        ends: &mut Vec<usize>,
    ) -> OperatorResult<()>;

    /// The same for a file, where lines are all that counts.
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

/// At most 200 bytes of malformed text, readable: what cannot be seen is written as its code.
pub fn shorten(value: &[u8]) -> String {
    let text = String::from_utf8_lossy(&value[..value.len().min(200)]);
    let is_unseen = |c: char| {
        c != '\t' && c.is_control()
            || matches!(c, '\u{a0}' | '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{202f}' | '\u{feff}')
    };
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        if is_unseen(c) { shown.extend(c.escape_unicode()) } else { shown.push(c) }
    }
    if value.len() > 200 {
        shown.push('…');
    }
    shown
}

/// The Arrow schema of a projection.
pub fn projected_schema(columns: &[Field], projection: &[usize]) -> SchemaRef {
    let fields: Vec<Field> = projection.iter().map(|i| columns[*i].clone()).collect();
    to_arrow_schema(&fields)
}
