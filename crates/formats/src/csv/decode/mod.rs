//! Decodes CSV into columns.
//!
//! The [fast path](runs) decodes runs of regular records, one column at a time. The general parser in this
//! file decodes all other records, one field at a time, and reports all errors and warnings.

mod runs;

use arrow::array::{ArrayRef, RecordBatch, RecordBatchOptions};
use arrow::datatypes::SchemaRef;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::schema::{DataType, Field};

use self::runs::Runs;
use super::canonical::CanonicalParser;
use super::hints::{self, is_header, malformed_record_hint, null_hint};
use super::notes::{Coverage, TAIL_BYTES, blank_line_length, find_footer};
use super::scan::{Scan, scan_field};
use super::values::{is_null, push_localized, type_name};
use super::{CsvOptions, header, is_missing_marker};
use crate::codec::{Decoder, ParseWarning, ParseWarnings, RecordError, projected_schema, shorten};
use crate::column::Column;
use crate::unmatched::FieldNames;

/// Decodes records of a fixed list of columns.
pub(crate) struct CsvDecoder {
    options: CsvOptions,
    fields: Vec<Field>,
    /// One column builder per field of a record, or `None` for a field that is not read.
    columns: Vec<Option<Column>>,
    projection: Vec<usize>,
    schema: SchemaRef,
    rows: usize,
    skipped: u64,
    /// The current field's value, without quotes and escapes.
    scratch: Vec<u8>,
    canonical: CanonicalParser,
    runs: Runs,
    /// A buffer for a localized number in its normalized form.
    normalized: Vec<u8>,
    /// The last record decoded ended with `\n`.
    at_line_start: bool,
    file_position: CsvFilePosition,
    /// The number of fields per record. Later columns are absent from this file.
    width: usize,
    /// Whether the file continues after this decoder's input, so that the input has no footer.
    is_mid_file: bool,
    /// The size of the file's footer in bytes, once it has been searched for.
    footer_bytes: Option<usize>,
    /// Whether the footer search sees all rows of the file, or only its last rows.
    coverage: Coverage,
    parse_warnings: ParseWarnings,
}

/// The position of the next record in its file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CsvFilePosition {
    /// The first line has not been inspected.
    Start,
    /// Only comments precede the record.
    FirstRecord,
    /// Any later position.
    Later,
}

/// The result of scanning the start of a line, in a file that allows comments.
enum LineStart {
    /// A record, at this offset after leading spaces.
    Record(usize),
    /// A comment or an empty line, which ends at this offset.
    Skipped(usize),
    Incomplete,
}

/// The result of decoding one record. Each offset is where the next record starts.
enum RecordOutcome {
    Row(usize),
    Comment(usize),
    Incomplete,
}

impl CsvDecoder {
    /// Creates a decoder of records with `columns`, which outputs those in `projection`, in that order.
    pub(crate) fn new(options: CsvOptions, columns: &[Field], projection: &[usize]) -> Self {
        Self {
            fields: columns.to_vec(),
            columns: columns
                .iter()
                .enumerate()
                .map(|(i, c)| projection.contains(&i).then(|| Column::new(&c.data_type)))
                .collect(),
            projection: projection.to_vec(),
            schema: projected_schema(columns, projection),
            canonical: CanonicalParser::new(&options),
            runs: Runs::new(&options),
            options,
            rows: 0,
            skipped: 0,
            scratch: Vec::new(),
            normalized: Vec::new(),
            at_line_start: true,
            file_position: CsvFilePosition::Later,
            width: columns.len(),
            is_mid_file: false,
            footer_bytes: None,
            coverage: Coverage::LastRows,
            parse_warnings: ParseWarnings::default(),
        }
    }

    /// Discards the values appended for the current record.
    fn undo_record(&mut self) {
        for column in self.columns.iter_mut().flatten() {
            column.truncate(self.rows);
        }
    }

    /// Reorders the columns to match the file. Columns that the file lacks come last.
    fn reorder_columns(&mut self, mut names: Vec<String>) {
        let positions = header::positions_by_name(self.fields.iter().map(|field| &field.name));
        let position = |name: &String| positions.get(name).copied();

        // An unnamed column is named after its position.
        loop {
            let unnamed = format!("column{}", names.len());
            if position(&unnamed).is_none() || names.contains(&unnamed) {
                break;
            }
            names.push(unnamed);
        }

        let mut order: Vec<Option<usize>> = names.iter().map(position).collect();
        self.width = order.len();
        let mut file_indexes = vec![None; self.fields.len()];
        for (file_index, column) in order.iter().enumerate() {
            if let Some(column) = column {
                file_indexes[*column].get_or_insert(file_index);
            }
        }
        for (column, file_index) in file_indexes.iter_mut().enumerate().filter(|(_, index)| index.is_none()) {
            *file_index = Some(order.len());
            order.push(Some(column));
        }

        self.projection = self.projection.iter().map(|column| file_indexes[*column].unwrap_or(0)).collect();
        self.columns = order.iter().map(|at| at.and_then(|at| self.columns[at].take())).collect();
        let unknown = |at: usize| Field::new(names[at].clone(), DataType::string());
        let fields = order
            .iter()
            .enumerate()
            .map(|(at, old)| old.map_or_else(|| unknown(at), |old| self.fields[old].clone()));
        self.fields = fields.collect();
    }

    /// Whether the remaining input is the footer; `None` if that is not known yet.
    fn is_at_footer(&mut self, rest: &[u8], eof: bool) -> Option<bool> {
        if self.is_mid_file || rest.len() > TAIL_BYTES {
            self.coverage = Coverage::LastRows;
            return Some(false);
        }
        if !eof {
            return None;
        }
        let options = &self.options;
        let width = self.width;
        let coverage = self.coverage;
        let footer_size =
            || find_footer(options, rest, width, coverage).start.map_or(0, |start| rest.len() - start);
        Some(rest.len() <= *self.footer_bytes.get_or_insert_with(footer_size))
    }

    /// Skips an empty line or the footer at `start`. Returns `None` if neither is there.
    #[inline(never)]
    fn skip_blank_or_footer(&mut self, bytes: &[u8], start: usize, eof: bool) -> Option<RecordOutcome> {
        let delimiter = self.options.delimiter;
        if let Some(length) = blank_line_length(&bytes[start..], delimiter) {
            let end = start + length;
            let next = if end == bytes.len() && !eof { None } else { self.after_line_end(bytes, end, eof) };
            return Some(next.map_or(RecordOutcome::Incomplete, RecordOutcome::Comment));
        }
        match self.options.by_name.then(|| self.is_at_footer(&bytes[start..], eof)) {
            None | Some(Some(false)) => None,
            Some(Some(true)) => {
                if self.options.exact {
                    self.parse_warnings.add(ParseWarning::Footer, start, bytes.len(), || {
                        hints::footer_warning(&bytes[start..])
                    });
                }
                Some(RecordOutcome::Comment(bytes.len()))
            }
            Some(None) => Some(RecordOutcome::Incomplete),
        }
    }

    fn decode_record(&mut self, bytes: &[u8], start: usize, eof: bool) -> Result<RecordOutcome, RecordError> {
        let mut at = start;
        let begins_empty =
            || matches!(bytes[start], b'\n' | b'\r' | b' ' | b'\t') || bytes[start] == self.options.delimiter;
        if (self.options.by_name || self.options.exact && begins_empty())
            && let Some(outcome) = self.skip_blank_or_footer(bytes, start, eof)
        {
            return Ok(outcome);
        }
        if self.options.allow_comments {
            match self.scan_line_start(bytes, start, eof) {
                LineStart::Record(first) => at = first,
                LineStart::Skipped(next) => return Ok(RecordOutcome::Comment(next)),
                LineStart::Incomplete => return Ok(RecordOutcome::Incomplete),
            }
        }

        let delimiter = self.options.delimiter;
        let count = self.width;
        let mut index = 0;
        while index < count {
            let end = match self.push_plain_field(bytes, at, index, eof) {
                Some(end) => end,
                None => match self.decode_field(bytes, start, at, index, eof)? {
                    Scan::Field(end) => end,
                    Scan::Incomplete => return Ok(RecordOutcome::Incomplete),
                },
            };

            let is_last = index + 1 == count;
            if end < bytes.len() && bytes[end] == delimiter {
                if is_last {
                    let record = self.handle_extra_fields(bytes, start, end, eof)?;
                    if let RecordOutcome::Row(_) = record {
                        self.columns[count..].iter_mut().flatten().for_each(Column::push_null);
                    }
                    return Ok(record);
                }
                (index, at) = (index + 1, end + 1);
                continue;
            }

            let Some(next) = self.after_line_end(bytes, end, eof) else {
                return Ok(RecordOutcome::Incomplete);
            };
            if !is_last {
                self.handle_missing_fields(bytes, start, end, index + 1)?;
            } else if count < self.columns.len() {
                self.columns[count..].iter_mut().flatten().for_each(Column::push_null);
            }
            return Ok(RecordOutcome::Row(next));
        }
        self.decode_record_without_columns(bytes, at, eof)
    }

    /// Decodes a record of a table without physical columns. Only an empty line is such a record.
    #[cold]
    fn decode_record_without_columns(
        &mut self,
        bytes: &[u8],
        start: usize,
        eof: bool,
    ) -> Result<RecordOutcome, RecordError> {
        let line = &bytes[start..];
        let end = start + memchr::memchr2(b'\n', b'\r', line).unwrap_or(line.len());
        if end > start {
            let reason = "too many fields: the table has no physical columns; declare one for each field";
            return Err(RecordError { offset: start, end, reason: reason.into() });
        }

        self.columns.iter_mut().flatten().for_each(Column::push_null);
        Ok(self.after_line_end(bytes, end, eof).map_or(RecordOutcome::Incomplete, RecordOutcome::Row))
    }

    /// Skips leading spaces, and checks for a comment or a line end. A comment extends to the end of its
    /// line.
    fn scan_line_start(&mut self, bytes: &[u8], start: usize, eof: bool) -> LineStart {
        let first = bytes[start..].iter().position(|byte| *byte != b' ').map(|at| start + at);
        let end = match first.map(|at| (at, bytes[at])) {
            Some((at, b'#')) => memchr::memchr2(b'\n', b'\r', &bytes[at..]).map(|end| at + end),
            Some((at, b'\n' | b'\r')) => Some(at),
            Some((at, _)) => return LineStart::Record(at),
            None => None,
        };
        match end {
            Some(end) => {
                self.after_line_end(bytes, end, eof).map_or(LineStart::Incomplete, LineStart::Skipped)
            }
            None if eof => LineStart::Skipped(bytes.len()),
            None => LineStart::Incomplete,
        }
    }

    /// Inspects a file's first line that is not a comment. Returns the offset at which to continue, or `None`
    /// if the line is incomplete.
    fn inspect_first_line(&mut self, bytes: &[u8], eof: bool) -> Result<Option<usize>, RecordError> {
        if self.options.by_name {
            return self.find_header(bytes, eof);
        }
        self.inspect_plain_first_line(bytes, eof)
    }

    /// Finds the header, and returns where the rows begin.
    fn find_header(&mut self, bytes: &[u8], eof: bool) -> Result<Option<usize>, RecordError> {
        match header::find(&self.options, &self.fields, bytes, eof) {
            header::HeaderSearch::Header(names, next) => {
                if self.options.exact
                    && self.columns.iter().all(Option::is_some)
                    && let Some(reason) = hints::find_unknown_column(&names, &self.fields)
                {
                    if !self.options.ignore_parse_errors {
                        let end = memchr::memchr2(b'\n', b'\r', bytes).unwrap_or(bytes.len());
                        return Err(RecordError { offset: 0, end, reason });
                    }
                    self.parse_warnings.add(ParseWarning::UnknownColumn, 0, 0, || reason);
                }
                self.reorder_columns(names);
                self.coverage = Coverage::AllRows;
                self.file_position = CsvFilePosition::Later;
                Ok(Some(next))
            }
            header::HeaderSearch::Incomplete => Ok(None),
            header::HeaderSearch::None if bytes.trim_ascii().is_empty() => Ok(Some(bytes.len())),
            header::HeaderSearch::None => {
                let end = memchr::memchr2(b'\n', b'\r', bytes).unwrap_or(bytes.len());
                let reason = "'csv.columns-by-name' requires a header, but none of the first lines names the \
                     table's columns";
                Err(RecordError { offset: 0, end, reason: reason.into() })
            }
        }
    }

    /// Skips the first line under `csv.ignore-first-line`; otherwise checks that it is no header.
    fn inspect_plain_first_line(&mut self, bytes: &[u8], eof: bool) -> Result<Option<usize>, RecordError> {
        let mut start = 0;
        while self.options.allow_comments && start < bytes.len() {
            match self.scan_line_start(bytes, start, eof) {
                LineStart::Record(_) => break,
                LineStart::Skipped(next) => start = next,
                LineStart::Incomplete => return Ok(None),
            }
        }
        if self.options.ignore_first_line {
            let Some(next) = self.skip_record(bytes, start, eof) else { return Ok(None) };
            self.file_position = CsvFilePosition::Later;
            return Ok(Some(next));
        }

        let line = &bytes[start..];
        let line = match memchr::memchr2(b'\n', b'\r', line) {
            Some(end) => &line[..end],
            None if eof => line,
            None => return Ok(None),
        };
        self.file_position = CsvFilePosition::FirstRecord;
        if !self.options.has_no_header && is_header(&self.options, &self.fields, line) {
            self.report_header(bytes, start, start + line.len())?;
        }
        Ok(Some(0))
    }

    /// Rejects a header that would be read as a row, or warns if parse errors are ignored.
    #[cold]
    fn report_header(&mut self, bytes: &[u8], start: usize, end: usize) -> Result<(), RecordError> {
        let reason = format!("the line looks like a header; {}", hints::SKIP_HEADER_HINT);
        if self.options.ignore_parse_errors {
            self.parse_warnings.add(ParseWarning::Header, start, end, || reason + ". It is read as a row");
            return Ok(());
        }

        // A line that cannot be parsed gets the parser's error, which also names the column.
        let is_row = self.decode_record(&bytes[..end], start, true).is_ok();
        self.undo_record();
        if is_row {
            return Err(RecordError {
                offset: start,
                end,
                reason: reason + ", and 'false' reads it as a row",
            });
        }
        Ok(())
    }

    /// Skips a record without validating it, and returns the offset after it.
    fn skip_record(&mut self, bytes: &[u8], start: usize, eof: bool) -> Option<usize> {
        let mut at = start;
        loop {
            let end = match scan_field(&self.options, bytes, at, eof, &mut self.scratch) {
                Ok((Scan::Field(end), _)) => end,
                Ok((Scan::Incomplete, _)) => return None,
                // The quoting is invalid, so treat the line as the record.
                Err(_) => {
                    start + memchr::memchr2(b'\n', b'\r', &bytes[start..]).unwrap_or(bytes.len() - start)
                }
            };
            if bytes.get(end) != Some(&self.options.delimiter) {
                return self.after_line_end(bytes, end, eof);
            }
            at = end + 1;
        }
    }

    /// A hint about the probable cause of a malformed record.
    fn malformed_record_hint(&self, bytes: &[u8], start: usize) -> String {
        let record = bytes.get(start..).unwrap_or_default();
        let end = memchr::memchr2(b'\n', b'\r', record).unwrap_or(record.len());
        malformed_record_hint(
            &self.options,
            &self.fields,
            &record[..end],
            self.file_position == CsvFilePosition::FirstRecord && self.rows == 0,
        )
    }

    /// The offset after the line end at `end`. At the end of the file, `end` may be `bytes.len()`. Returns
    /// `None` if more input is needed.
    fn after_line_end(&mut self, bytes: &[u8], end: usize, eof: bool) -> Option<usize> {
        self.at_line_start = true;
        match bytes.get(end) {
            Some(b'\n') => Some(end + 1),
            Some(_) => match bytes.get(end + 1) {
                Some(b'\n') => Some(end + 2),
                None if !eof => None,
                _ => {
                    self.at_line_start = false;
                    Some(end + 1)
                }
            },
            None => eof.then_some(end),
        }
    }

    /// Handles a record that ended after only `found` fields.
    fn handle_missing_fields(
        &mut self,
        bytes: &[u8],
        start: usize,
        end: usize,
        found: usize,
    ) -> Result<(), RecordError> {
        if self.options.by_name {
            self.columns[found..].iter_mut().flatten().for_each(Column::push_null);
            return Ok(());
        }

        let expected = self.columns.len();
        let reason = || format!("row length mismatch: {expected} fields expected but was {found}");
        if !self.options.ignore_parse_errors {
            return Err(RecordError { offset: start, end, reason: reason() });
        }

        self.skipped += 1;
        if !self.parse_warnings.seen_kinds.contains(&ParseWarning::Ignored) {
            let advice = self.malformed_record_hint(bytes, start);
            self.parse_warnings.add(ParseWarning::Ignored, start, end, || {
                format!("{}{advice}; the others are NULL", reason())
            });
        }
        self.columns[found..].iter_mut().flatten().for_each(Column::push_null);
        Ok(())
    }

    /// Handles a delimiter after the last column. The rest of the record must be empty.
    fn handle_extra_fields(
        &mut self,
        bytes: &[u8],
        start: usize,
        delimiter: usize,
        eof: bool,
    ) -> Result<RecordOutcome, RecordError> {
        let end = match scan_field(&self.options, bytes, delimiter + 1, eof, &mut self.scratch) {
            Ok((Scan::Field(end), _)) => end,
            Ok((Scan::Incomplete, _)) => return Ok(RecordOutcome::Incomplete),
            Err((end, error)) => return Err(RecordError { offset: start, end, reason: error.to_string() }),
        };

        if end == delimiter + 1 && bytes.get(end) != Some(&self.options.delimiter) {
            return Ok(self
                .after_line_end(bytes, end, eof)
                .map_or(RecordOutcome::Incomplete, RecordOutcome::Row));
        }
        if self.options.by_name
            && let Some(length) = blank_line_length(&bytes[delimiter..], self.options.delimiter)
        {
            let end = delimiter + length;
            let next = if end == bytes.len() && !eof { None } else { self.after_line_end(bytes, end, eof) };
            return Ok(next.map_or(RecordOutcome::Incomplete, RecordOutcome::Row));
        }

        let reason = format!("too many fields: expected at most {}", self.width);
        Err(RecordError { offset: start, end, reason })
    }

    /// The general field parser: finds the field's end and appends its value.
    fn decode_field(
        &mut self,
        bytes: &[u8],
        start: usize,
        at: usize,
        index: usize,
        eof: bool,
    ) -> Result<Scan, RecordError> {
        let Self { options, columns, scratch, normalized, fields, parse_warnings, .. } = self;
        let name = &fields[index].name;
        let error = |end, reason| RecordError { offset: start, end, reason };

        let (scan, unescaped) = scan_field(options, bytes, at, eof, scratch)
            .map_err(|(end, reason)| error(end, format!("column `{name}`: {reason}")))?;
        let Scan::Field(end) = scan else { return Ok(Scan::Incomplete) };
        let Some(column) = &mut columns[index] else { return Ok(scan) };
        let row = column.len();
        let mut value = if unescaped { scratch.as_slice() } else { &bytes[at..end] };
        if options.trims {
            value = value.trim_ascii();
        }

        if is_null(column, fields[index].data_type.nullable, value, &bytes[at..end], options) {
            column.push_null();
        } else if push_localized(column, name, value, options, normalized)
            || options.infinity.is_some_and(|infinity| infinity.push(column, name, value))
        {
            // The value has been appended.
        } else if options.exact && is_missing_marker(value) {
            parse_warnings.add(ParseWarning::MissingValue, start, end, || {
                format!(
                    "column `{name}`: '{}' and other markers of missing values become NULL",
                    shorten(value)
                )
            });
            column.push_null();
        } else {
            let reason = || format!("column `{name}`: '{}' is not {}", shorten(value), type_name(column));
            if !options.ignore_parse_errors {
                // Omit the NULL hint for a line with a single field, because the other fields are missing
                // too.
                let is_only_field = at == start && bytes.get(end) != Some(&options.delimiter);
                let advice = if is_only_field { String::new() } else { null_hint(options, value) };
                return Err(error(end, reason() + &advice));
            }
            parse_warnings
                .add(ParseWarning::Ignored, start, end, || format!("{}; it becomes NULL", reason()));
            self.skipped += 1;
            column.truncate(row);
            column.push_null();
        }
        Ok(scan)
    }
}

impl Decoder for CsvDecoder {
    fn decode(
        &mut self,
        bytes: &[u8],
        eof: bool,
        stop_at: usize,
        max_rows: usize,
    ) -> Result<usize, RecordError> {
        let mut at = 0;
        if self.file_position == CsvFilePosition::Start {
            let Some(first) = self.inspect_first_line(bytes, eof)? else { return Ok(0) };
            at = first;
        }
        loop {
            at = self.decode_runs((bytes, at), eof, stop_at, max_rows);
            if self.rows >= max_rows || at >= bytes.len() || at >= stop_at && self.at_line_start {
                break;
            }
            let was_at_line_start = self.at_line_start;
            match self.decode_record(bytes, at, eof) {
                Ok(RecordOutcome::Row(next)) => {
                    debug_assert!(next > at, "a record consumes input");
                    self.rows += 1;
                    at = next;
                }
                Ok(RecordOutcome::Comment(next)) => at = next,
                Ok(RecordOutcome::Incomplete) => {
                    self.undo_record();
                    self.at_line_start = was_at_line_start;
                    break;
                }
                Err(mut error) => {
                    self.undo_record();
                    if !self.options.ignore_parse_errors {
                        self.parse_warnings.pending.clear();
                        error.reason += &self.malformed_record_hint(bytes, error.offset);
                        return Err(error);
                    }
                    if !self.parse_warnings.seen_kinds.contains(&ParseWarning::Ignored) {
                        let advice = self.malformed_record_hint(bytes, error.offset);
                        let reason = || format!("{}{advice}; the record is skipped", error.reason);
                        self.parse_warnings.add(ParseWarning::Ignored, error.offset, error.end, reason);
                    }
                    let rest = &bytes[error.end.min(bytes.len())..];
                    match memchr::memchr2(b'\n', b'\r', rest) {
                        Some(found) => {
                            let Some(next) = self.after_line_end(bytes, error.end + found, eof) else {
                                break;
                            };
                            at = next;
                        }
                        None if eof => at = bytes.len(),
                        None => {
                            self.at_line_start = was_at_line_start;
                            break;
                        }
                    }
                    self.skipped += 1;
                }
            }
        }
        Ok(at)
    }

    fn invalid_text_column(&self, first_row: usize) -> Option<&str> {
        let is_invalid = |column: &Option<Column>| {
            column.as_ref().is_some_and(|column| column.has_invalid_text(first_row))
        };
        Some(&self.fields[self.columns.iter().position(is_invalid)?].name)
    }

    fn add_field_names(&self, _: &[u8], names: &mut FieldNames) {
        if self.options.by_name && self.file_position == CsvFilePosition::Later {
            names.add_columns(&self.fields[..self.width]);
        }
    }

    fn rows(&self) -> usize {
        self.rows
    }

    fn take_back(&mut self, rows: usize) {
        self.rows = rows;
        self.undo_record();
    }

    fn num_bytes(&self) -> usize {
        self.columns.iter().flatten().map(Column::num_bytes).sum()
    }

    fn finish(&mut self) -> OperatorResult<RecordBatch> {
        self.file_position = CsvFilePosition::Later;
        let mut arrays: Vec<Option<ArrayRef>> = Vec::with_capacity(self.columns.len());
        for (column, field) in self.columns.iter_mut().zip(&self.fields) {
            let array = column.as_mut().map(Column::finish).transpose();
            arrays.push(array.map_err(|e| OperatorError::fatal(format!("column `{}`: {e}", field.name)))?);
        }
        let projected = self.projection.iter().filter_map(|i| arrays[*i].clone()).collect();
        let options = RecordBatchOptions::new().with_row_count(Some(std::mem::take(&mut self.rows)));
        Ok(RecordBatch::try_new_with_options(self.schema.clone(), projected, &options)?)
    }

    fn at_line_start(&self) -> bool {
        self.at_line_start
    }

    fn take_skipped(&mut self) -> u64 {
        std::mem::take(&mut self.skipped)
    }

    fn start_file(&mut self) {
        self.file_position = CsvFilePosition::Start;
    }

    fn stay_within(&mut self) {
        self.is_mid_file = true;
    }

    fn needs_header(&self) -> bool {
        self.options.by_name
    }

    fn read_header(&mut self, start: &[u8]) -> Result<(), RecordError> {
        let rows = &start[self.find_header(start, true)?.unwrap_or(0)..];
        self.coverage = Coverage::LastRows;
        // Search a small file's footer now, so that a resumed reader finds the same footer as a reader that
        // starts at the top.
        if rows.len() <= TAIL_BYTES {
            let footer = find_footer(&self.options, rows, self.width, Coverage::AllRows);
            self.footer_bytes = Some(footer.start.map_or(0, |start| rows.len() - start));
        }
        // Discard the header's warnings: the reader of the file's first split reports them.
        self.parse_warnings.pending.clear();
        Ok(())
    }

    fn take_doubts(&mut self) -> Vec<(ParseWarning, RecordError)> {
        std::mem::take(&mut self.parse_warnings.pending)
    }
}
