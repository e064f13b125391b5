//! The CSV fast path: indexes the [separators](crate::csv::separators) of a run of regular records, and then
//! converts one column at a time.
//!
//! The general parser converts each field that is not [canonical](crate::csv::canonical). If that causes an
//! error or a new warning, the run ends before the field's record, so that errors and warnings are reported
//! in file order.

use super::CsvDecoder;
use crate::csv::CsvOptions;
use crate::csv::canonical::Fields;
use crate::csv::notes::{Coverage, TAIL_BYTES, blank_line_length};
use crate::csv::scan::Scan;
use crate::csv::separators::{MAX_TERMINATOR_BYTES, Run, Syntax};
use crate::fast_paths::{self, Backoff};
use crate::simd::{Baseline, InstructionSet, with_simd};

/// Maximum number of separators in a run. The limit is raised if it would allow fewer than
/// [`MIN_RUN_RECORDS`] records.
const MAX_RUN_SEPARATORS: usize = 4096;
const MIN_RUN_RECORDS: usize = 8;
/// The cost of an interrupted run for the backoff: the number of fast-path records that offset it.
const FAILURE_COST: usize = 2;

/// The state of the fast path between runs.
pub(super) struct Runs {
    /// `None` if the fast path is disabled.
    syntax: Option<Syntax>,
    instruction_set: InstructionSet,
    backoff: Backoff,
    /// The number of records to index next. It adapts to the length of the previous run, so that an irregular
    /// record wastes little work.
    expected_records: usize,
    /// A buffer for the offsets of the fields.
    field_starts: Vec<u32>,
    /// The record index of each malformed field in the run that became NULL.
    malformed_field_rows: Vec<usize>,
}

impl Runs {
    pub(super) fn new(options: &CsvOptions) -> Self {
        Self {
            syntax: if fast_paths::are_enabled() { Syntax::new(options) } else { None },
            instruction_set: InstructionSet::detect(),
            backoff: Backoff::new(FAILURE_COST),
            expected_records: MIN_RUN_RECORDS,
            field_starts: Vec::new(),
            malformed_field_rows: Vec::new(),
        }
    }
}

impl CsvDecoder {
    /// Appends the regular records from `at` on, within the limits of `Decoder::decode`. Returns the offset
    /// after the last one.
    pub(super) fn decode_runs(
        &mut self,
        (bytes, mut at): (&[u8], usize),
        eof: bool,
        stop_at: usize,
        max_rows: usize,
    ) -> usize {
        let Some(syntax) = self.runs.syntax else { return at };
        if self.width == 0 || !self.runs.backoff.should_attempt() {
            return at;
        }
        let stop_at = stop_at.min(bytes.len().saturating_sub(self.max_footer_bytes(eof)));
        let width = self.width;
        let max_stride = width - 1 + MAX_TERMINATOR_BYTES;
        let max_records = (MAX_RUN_SEPARATORS / max_stride).max(MIN_RUN_RECORDS);

        let mut starts = std::mem::take(&mut self.runs.field_starts);
        while at < stop_at && self.rows < max_rows {
            let row_room = max_rows - self.rows;
            let max_separators = self.runs.expected_records.min(row_room) * max_stride;
            let run = with_simd!(self.runs.instruction_set, |simd| {
                syntax.index_run(simd, (bytes, at), width, max_separators, &mut starts)
            });

            let record_count = run.record_count.min(row_room);
            let row_count = self.count_rows(bytes, &starts[..record_count * run.stride], run.stride, stop_at);
            let row_count = self.convert_columns(bytes, &starts, &run, row_count);
            if row_count > 0 {
                at = starts[row_count * run.stride] as usize;
                self.rows += row_count;
                self.at_line_start = true;
                self.coverage = Coverage::LastRows;
            }

            self.runs.expected_records = (2 * row_count).clamp(MIN_RUN_RECORDS, max_records);
            self.runs.backoff.record_successes(row_count);
            if run.is_interrupted || row_count < run.record_count {
                self.runs.backoff.record_failure();
                break;
            }
        }
        self.runs.field_starts = starts;
        at
    }

    /// The fast path for a record outside a run, such as a message. Appends field `index` if it is unquoted
    /// and canonical, and returns the field's end offset.
    #[inline(always)]
    pub(super) fn push_plain_field(
        &mut self,
        bytes: &[u8],
        at: usize,
        index: usize,
        eof: bool,
    ) -> Option<usize> {
        let end = self.runs.syntax?.plain_field_end(bytes, at, eof)?;
        let Some(column) = &mut self.columns[index] else { return Some(end) };
        let starts = [at as u32, u32::try_from(end + 1).ok()?];
        let field = Fields { bytes, starts: &starts, stride: 1, quote: None };
        let is_nullable = self.fields[index].data_type.nullable;
        (self.canonical.push(Baseline, column, is_nullable, field) == 1).then_some(end)
    }

    /// The number of bytes at the end of the input that may belong to a footer.
    fn max_footer_bytes(&self, eof: bool) -> usize {
        match self.footer_bytes {
            _ if !self.options.by_name || self.is_mid_file => 0,
            Some(footer_bytes) if eof => footer_bytes,
            _ => TAIL_BYTES,
        }
    }

    /// Counts the leading records that are data rows and start before `stop_at`. `starts` holds the field
    /// offsets of whole records.
    fn count_rows(&self, bytes: &[u8], starts: &[u32], stride: usize, stop_at: usize) -> usize {
        let records = starts.chunks_exact(stride);
        let options = &self.options;
        let may_skip_lines = options.allow_comments || options.by_name || options.exact;
        if !may_skip_lines && starts.last().is_some_and(|last| (*last as usize) < stop_at) {
            return records.len();
        }
        let record_starts = records.map(|record| record[0] as usize);
        record_starts.take_while(|start| *start < stop_at && !self.may_skip_line(bytes, *start)).count()
    }

    /// Whether the line at `start` may be a comment or a blank line that is not a row.
    #[inline]
    fn may_skip_line(&self, bytes: &[u8], start: usize) -> bool {
        let options = &self.options;
        options.allow_comments && matches!(bytes[start], b' ' | b'#' | b'\n' | b'\r')
            || (options.by_name || options.exact)
                && blank_line_length(&bytes[start..], options.delimiter).is_some()
    }

    /// Appends at most `row_count` records of a run to the columns, and returns their number.
    fn convert_columns(&mut self, bytes: &[u8], starts: &[u32], run: &Run, mut row_count: usize) -> usize {
        let Run { stride, quote, .. } = *run;
        self.runs.malformed_field_rows.clear();
        for index in 0..self.width {
            let is_nullable = self.fields[index].data_type.nullable;
            let mut row = 0;
            while row < row_count
                && let Some(column) = &mut self.columns[index]
            {
                let fields = Fields {
                    bytes,
                    starts: &starts[row * stride + index..=row_count * stride],
                    stride,
                    quote,
                };
                row += with_simd!(self.runs.instruction_set, |simd| self.canonical.push(
                    simd,
                    column,
                    is_nullable,
                    fields
                ));
                if row < row_count && !self.convert_field(bytes, &starts[row * stride..], index, row) {
                    row_count = row;
                }
                row += 1;
            }
        }

        for column in self.columns[self.width..].iter_mut().flatten() {
            (0..row_count).for_each(|_| column.push_null());
        }
        for column in self.columns.iter_mut().flatten() {
            column.truncate(self.rows + row_count);
        }
        self.skipped += self.runs.malformed_field_rows.iter().filter(|row| **row < row_count).count() as u64;
        row_count
    }

    /// Appends field `index` of the run's record `row` with the general parser. `starts` begins with that
    /// record's field offsets. Returns false if the parser reports an error or a warning.
    fn convert_field(&mut self, bytes: &[u8], starts: &[u32], index: usize, row: usize) -> bool {
        let skipped = self.skipped;
        let warning_count = self.parse_warnings.pending.len();
        let scan = self.decode_field(bytes, starts[0] as usize, starts[index] as usize, index, false);
        if std::mem::replace(&mut self.skipped, skipped) != skipped {
            self.runs.malformed_field_rows.push(row);
        }
        let has_warned = self.parse_warnings.discard_after(warning_count);
        matches!(scan, Ok(Scan::Field(_))) && !has_warned
    }
}
