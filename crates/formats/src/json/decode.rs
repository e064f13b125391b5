//! Decodes JSON lines into columns in a single pass. It builds no tree, and skips the fields that are not
//! projected. A [template](super::template) decodes runs of regular records, and the general parser all
//! others.
//!
//! Invariant: a record is accepted only if it is complete, however few of its fields are projected.

use std::ops::Range;

use arrow::array::{ArrayRef, RecordBatch, RecordBatchOptions};
use arrow::datatypes::SchemaRef;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::schema::Field;

use super::fast::FastPath;
use super::layout::Layout;
use super::parser::Parser;
use super::template::{
    MAX_GROUP_OBJECTS, Matcher, Template, TemplateDecoder, after_line_end, padded_document,
};
use super::{JsonOptions, advice};
use crate::codec::{Decoder, ParseWarning, ParseWarnings, RecordError, projected_schema};
use crate::column::Column;
use crate::simd::{BLOCK_BYTES, with_simd};
use crate::unmatched::FieldNames;

/// The position in a line at which the next record is expected.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum JsonLinePosition {
    Start,
    Within,
    /// Within an array of records that began on this line.
    Array,
}

/// What follows the bytes that are being parsed: a line end, the end of the file, or more input.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BufferEnd {
    Line,
    File,
    /// The line continues after the buffered bytes.
    Open,
}

/// The next item on a line.
pub(super) enum JsonLineItem {
    Row,
    /// A record that is not read, because the row limit is reached.
    UnreadRecord,
    /// A record that needs more input.
    Incomplete,
    /// The end of the line.
    End,
}

/// Decodes lines that hold one record, several records, or an array of records.
pub(crate) struct JsonDecoder {
    options: JsonOptions,
    names: Vec<String>,
    columns: Vec<Column>,
    /// For each output column, its index in `columns`.
    projection: Vec<usize>,
    schema: SchemaRef,
    rows: usize,
    skipped: u64,
    scratch: Vec<u8>,
    padding_buffer: Vec<u8>,
    line_position: JsonLinePosition,
    parse_warnings: ParseWarnings,
    layout: Layout,
    /// Whether the input consists of documents. A document is decoded as lines only after it has failed to
    /// match the template.
    reads_documents: bool,
    /// The template fast path, or `None` if it is disabled.
    template_decoder: Option<TemplateDecoder>,
}

impl JsonDecoder {
    /// Creates a decoder that outputs the columns in `projection`, in that order.
    pub(crate) fn new(options: JsonOptions, columns: &[Field], projection: &[usize]) -> Self {
        let mut read_columns = projection.to_vec();
        read_columns.sort_unstable();
        read_columns.dedup();
        let names: Vec<String> = read_columns.iter().map(|i| columns[*i].name.clone()).collect();
        let builders: Vec<Column> =
            read_columns.iter().map(|i| Column::new(&columns[*i].data_type)).collect();
        Self {
            template_decoder: TemplateDecoder::new(&options, Template::from_columns(&names, &builders)),
            options: JsonOptions { reads_all_columns: read_columns.len() == columns.len(), ..options },
            names,
            columns: builders,
            projection: projection.iter().filter_map(|i| read_columns.binary_search(i).ok()).collect(),
            schema: projected_schema(columns, projection),
            rows: 0,
            skipped: 0,
            scratch: Vec::new(),
            padding_buffer: Vec::new(),
            line_position: JsonLinePosition::Start,
            parse_warnings: ParseWarnings::default(),
            layout: Layout::default(),
            reads_documents: false,
        }
    }

    /// Appends the lines from `at` on that match the template, and returns the offset after the last one.
    fn decode_regular_lines(&mut self, bytes: &[u8], at: usize, stop_at: usize, max_rows: usize) -> usize {
        let Some(template_decoder) = &mut self.template_decoder else { return at };
        if !template_decoder.backoff.should_attempt() {
            return at;
        }
        let stop_at = stop_at.min(bytes.len());
        let mut matcher = Matcher::new(bytes, &self.options, &mut self.scratch, &mut self.parse_warnings);
        let template = &mut template_decoder.template;
        let columns = self.columns.as_mut_slice();
        let (end, rows) = with_simd!(template_decoder.instruction_set, |simd| {
            let mut at = at;
            let mut row = self.rows;
            while row < max_rows && at < stop_at {
                let end = matcher.push_object(simd, template, columns, at, row, 1);
                let Some(next) = end.and_then(|end| after_line_end(bytes, end)) else { break };
                self.skipped += std::mem::take(&mut matcher.skipped);
                at = next;
                row += 1;
            }
            (at, row)
        });

        template_decoder.backoff.record_successes(rows - self.rows);
        self.rows = rows;
        if rows < max_rows && end < stop_at {
            template_decoder.learn_from_mismatch(&bytes[end..], &self.options, &self.parse_warnings);
            self.take_back(rows);
        }
        end
    }

    /// Appends the rows of the line `bytes[from..to]`, up to a total of `max_rows`. Returns the number of
    /// bytes consumed, and whether the line is finished.
    fn decode_line(
        &mut self,
        bytes: &[u8],
        (from, to): (usize, usize),
        end: BufferEnd,
        max_rows: usize,
    ) -> Result<(usize, bool), RecordError> {
        let line = &bytes[from..to];
        let fast = FastPath::new(&self.options, &bytes[from..], line.len(), &mut self.padding_buffer);
        let mut at = 0;
        loop {
            let start = at;
            let skipped = self.skipped;
            let mut parser = Parser {
                bytes: line,
                fast_path: fast,
                at,
                options: &self.options,
                scratch: &mut self.scratch,
                skipped: &mut self.skipped,
                is_line_complete: end != BufferEnd::Open,
                is_truncated: false,
                parse_warnings: &mut self.parse_warnings,
                line_offset: from,
            };

            let mut line_position = self.line_position;
            let item = match parser.find_record(&mut line_position, end, self.rows < max_rows) {
                Ok(JsonLineItem::Row) => {
                    let layout = Some(&mut self.layout);
                    let record = parser.push_object(&mut self.columns, &self.names, layout, self.rows, 1);
                    // Request more input after an error in an incomplete line, so that the outcome does not
                    // depend on where a read ends. The error may be in trailing fields that `skip_flat` would
                    // ignore in a complete line, unless a later `{` rules `skip_flat` out.
                    if record.is_err() && end == BufferEnd::Open {
                        parser.is_truncated |= !line[parser.at.min(line.len())..].contains(&b'{');
                    }
                    record.map(|()| JsonLineItem::Row)
                }
                other => other,
            };

            let next_offset = parser.at;
            let is_truncated = parser.is_truncated;
            match item {
                Ok(JsonLineItem::Row) => {
                    self.rows += 1;
                    self.line_position = if line_position == JsonLinePosition::Start {
                        JsonLinePosition::Within
                    } else {
                        line_position
                    };
                    at = next_offset;
                    if at == line.len() && end == BufferEnd::Line && line_position != JsonLinePosition::Array
                    {
                        return Ok((at, true));
                    }
                    continue;
                }
                Ok(JsonLineItem::UnreadRecord) => return Ok((at, false)),
                Ok(JsonLineItem::End) => return Ok((line.len(), true)),
                Ok(JsonLineItem::Incomplete) | Err(_) => {}
            }

            for column in &mut self.columns {
                column.truncate(self.rows);
            }
            match item {
                // Handle the error now, unless the line is incomplete and more input may resolve the error,
                // or the whole line would have to be skipped.
                Err(reason)
                    if end != BufferEnd::Open || !(is_truncated || self.options.ignore_parse_errors) =>
                {
                    let offset = from + start;
                    let line_end = from + line.len();
                    let hint = if self.options.multi_line {
                        ""
                    } else {
                        advice::partial_record_hint(line, is_truncated)
                    };
                    let reason = || reason + hint;
                    if !self.options.ignore_parse_errors {
                        self.parse_warnings.pending.clear();
                        return Err(RecordError { offset, end: line_end, reason: reason() });
                    }
                    self.parse_warnings.add(ParseWarning::Ignored, offset, line_end, || {
                        reason() + "; the rest of the line is skipped"
                    });
                    self.skipped += 1;
                    return Ok((line.len(), true));
                }
                _ => {
                    self.skipped = skipped;
                    return Ok((at, false));
                }
            }
        }
    }
}

impl Parser<'_> {
    /// Advances to the next record of a line. Brackets and commas around records are only separators, so an
    /// array may span several lines.
    pub(super) fn find_record(
        &mut self,
        line_position: &mut JsonLinePosition,
        end: BufferEnd,
        may_read: bool,
    ) -> Result<JsonLineItem, String> {
        let mut has_comma = false;
        let mut has_opened = false;
        loop {
            let found = self.peek();
            let rest = &self.bytes[self.at..];
            match found {
                Some(b'{') if may_read => return Ok(JsonLineItem::Row),
                Some(b'{') => return Ok(JsonLineItem::UnreadRecord),
                None if end == BufferEnd::Open => return Ok(JsonLineItem::Incomplete),
                None if *line_position == JsonLinePosition::Array
                    && (end == BufferEnd::File || !(has_comma || has_opened)) =>
                {
                    return Err(self.truncated_error("an array of records"));
                }
                None => return Ok(JsonLineItem::End),
                Some(b',') => has_comma = true,
                Some(b']') => *line_position = JsonLinePosition::Within,
                Some(b'[') if *line_position != JsonLinePosition::Array => {
                    *line_position = JsonLinePosition::Array;
                    has_opened = true;
                }
                Some(b'n') if *line_position == JsonLinePosition::Array => {
                    self.read_literal(b"null")?;
                    continue;
                }
                Some(_) if *line_position == JsonLinePosition::Array && self.options.ignore_parse_errors => {
                    self.skip(1)?;
                    self.warn(ParseWarning::Ignored, || {
                        "an array element is not a record, and is skipped".into()
                    });
                    *self.skipped += 1;
                    continue;
                }

                Some(_) if *line_position == JsonLinePosition::Within && !rest.contains(&b'{') => {
                    if end == BufferEnd::Open {
                        return Ok(JsonLineItem::Incomplete);
                    }
                    let reason = advice::trailing_text_reason(rest);
                    if !self.options.ignore_parse_errors {
                        return Err(reason);
                    }
                    self.warn(ParseWarning::Rest, || reason + "; it is skipped");
                    *self.skipped += 1;
                    return Ok(JsonLineItem::End);
                }
                _ => return Err(self.unexpected_byte_error(found, "a record, which is an object {…}")),
            }
            self.at += 1;
        }
    }
}

impl Decoder for JsonDecoder {
    fn decode(
        &mut self,
        bytes: &[u8],
        eof: bool,
        stop_at: usize,
        max_rows: usize,
    ) -> Result<usize, RecordError> {
        let mut at = 0;
        while self.rows < max_rows {
            // Stop only at the start of a line. At the end of the file, continue into an open array to report
            // it as truncated.
            let at_start = self.line_position == JsonLinePosition::Start;
            if at_start && at >= stop_at
                || at == bytes.len() && !(eof && self.line_position == JsonLinePosition::Array)
            {
                break;
            }
            if at_start && !self.reads_documents {
                at = self.decode_regular_lines(bytes, at, stop_at, max_rows);
                if self.rows >= max_rows || at >= stop_at.min(bytes.len()) {
                    break;
                }
            }

            let line_end = match self.options.multi_line {
                true => None,
                false => memchr::memchr(b'\n', &bytes[at..]).map(|n| at + n),
            };
            let (to, end) = match line_end {
                Some(line_end) => (line_end, BufferEnd::Line),
                None => (bytes.len(), if eof { BufferEnd::File } else { BufferEnd::Open }),
            };
            let (used, is_finished) = self
                .decode_line(bytes, (at, to), end, max_rows)
                .inspect_err(|_| self.line_position = JsonLinePosition::Start)?;
            at += used;
            if !is_finished {
                break;
            }
            at += usize::from(end == BufferEnd::Line);
            self.line_position = JsonLinePosition::Start;
        }
        Ok(at)
    }

    fn decode_regular_document(&mut self, document: &[u8]) -> bool {
        self.reads_documents = true;
        let Some(template_decoder) = &mut self.template_decoder else { return false };
        if self.line_position != JsonLinePosition::Start || !template_decoder.backoff.should_attempt() {
            return false;
        }
        let Some((bytes, length)) = padded_document(document, &mut self.padding_buffer) else { return false };
        let mut matcher = Matcher::new(bytes, &self.options, &mut self.scratch, &mut self.parse_warnings);
        let end = with_simd!(template_decoder.instruction_set, |simd| {
            matcher.push_object(simd, &mut template_decoder.template, &mut self.columns, 0, self.rows, 1)
        });

        if end != Some(length) {
            template_decoder.learn_from_mismatch(bytes, &self.options, &self.parse_warnings);
            self.take_back(self.rows);
            return false;
        }
        template_decoder.backoff.record_successes(1);
        self.skipped += matcher.skipped;
        self.rows += 1;
        true
    }

    fn decode_document_run(&mut self, bytes: &[u8], documents: &[Range<usize>]) -> usize {
        let Some(template_decoder) = &mut self.template_decoder else { return 0 };
        if self.line_position != JsonLinePosition::Start || !template_decoder.group_backoff.should_attempt() {
            return 0;
        }

        // A document is matched in place only if any part of it can be read as a block.
        let mut objects = [const { 0..0 }; MAX_GROUP_OBJECTS];
        let mut object_count = 0;
        for (object, &Range { start, end }) in objects.iter_mut().zip(documents) {
            if start == end || end + BLOCK_BYTES > bytes.len() || bytes[start] != b'{' {
                break;
            }
            *object = start..end - usize::from(bytes[end - 1] == b'\n');
            object_count += 1;
        }
        if object_count == 0 {
            return 0;
        }

        let mut matcher = Matcher::new(bytes, &self.options, &mut self.scratch, &mut self.parse_warnings);
        let template = &mut template_decoder.template;
        let count = with_simd!(template_decoder.instruction_set, |simd| {
            matcher.group_of_documents(simd, template, &mut self.columns, &objects[..object_count], self.rows)
        });
        #[cfg(test)]
        crate::differential::count_grouped_records(count);

        self.rows += count;
        template_decoder.backoff.record_successes(count);
        template_decoder.group_backoff.record_successes(count);
        if count < object_count {
            template_decoder.group_backoff.record_failure();
            self.take_back(self.rows);
        }
        count
    }

    fn at_line_start(&self) -> bool {
        self.line_position == JsonLinePosition::Start
    }

    fn invalid_text_column(&self, first_row: usize) -> Option<&str> {
        let index = self.columns.iter().position(|column| column.has_invalid_text(first_row))?;
        Some(&self.names[index])
    }

    fn add_field_names(&self, input: &[u8], names: &mut FieldNames) {
        names.add_json(input, |record| record);
    }

    fn rows(&self) -> usize {
        self.rows
    }

    fn take_back(&mut self, rows: usize) {
        self.rows = rows;
        self.columns.iter_mut().for_each(|column| column.truncate(rows));
    }

    fn num_bytes(&self) -> usize {
        self.columns.iter().map(Column::num_bytes).sum()
    }

    fn finish(&mut self) -> OperatorResult<RecordBatch> {
        let mut arrays: Vec<ArrayRef> = Vec::with_capacity(self.columns.len());
        for (column, name) in self.columns.iter_mut().zip(&self.names) {
            let array = column.finish();
            arrays.push(array.map_err(|e| OperatorError::fatal(format!("column `{name}`: {e}")))?);
        }
        let projected = self.projection.iter().map(|i| arrays[*i].clone()).collect();
        let options = RecordBatchOptions::new().with_row_count(Some(std::mem::take(&mut self.rows)));
        Ok(RecordBatch::try_new_with_options(self.schema.clone(), projected, &options)?)
    }

    fn take_doubts(&mut self) -> Vec<(ParseWarning, RecordError)> {
        std::mem::take(&mut self.parse_warnings.pending)
    }

    fn take_skipped(&mut self) -> u64 {
        std::mem::take(&mut self.skipped)
    }
}
