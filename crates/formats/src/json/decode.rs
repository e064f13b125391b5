//! Decodes JSON lines into columns in a single pass. It builds no tree, and skips the fields that are not
//! projected.
//!
//! Invariant: a record is accepted only if it is complete, however few of its fields are projected.

use std::collections::HashMap;

use arrow::array::{ArrayRef, RecordBatch, RecordBatchOptions};
use arrow::datatypes::SchemaRef;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_text::base64;
use streamkeeper_types::schema::Field;
use streamkeeper_types::text::notation::DateOrder;
use streamkeeper_types::text::number::{parse_f64, trim};
use streamkeeper_types::text::time::TimestampFormat;

use super::layout::Layout;
use super::parser::{Parser, Text, special};
use super::{JsonOptions, advice};
use crate::codec::{Decoder, ParseWarning, ParseWarnings, RecordError, projected_schema, shorten};
use crate::column::Column;
use crate::value_types::{drops_nanoseconds, keeps, nanoseconds_warning};

/// The position in a line at which the next record is expected.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum JsonLinePosition {
    Start,
    Within,
    /// Within an array of records that began on this line.
    Array,
}

/// What follows the buffered bytes: a line end, the end of the file, or more input.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BufferEnd {
    Line,
    File,
    /// The line goes on behind them.
    Open,
}

/// The next item on a line.
pub(super) enum JsonLineItem {
    Row,
    /// A record that was not to be read.
    More,
    /// One that goes on behind the bytes at hand.
    Incomplete,
    /// Nothing up to its end.
    End,
}

/// Decodes lines that hold one record, several records, or an array of records.
pub(crate) struct JsonDecoder {
    options: JsonOptions,
    names: Vec<String>,
    columns: Vec<Column>,
    /// For each column of the output, which of `columns` it is.
    projection: Vec<usize>,
    schema: SchemaRef,
    rows: usize,
    skipped: u64,
    scratch: Vec<u8>,
    place: JsonLinePosition,
    doubts: ParseWarnings,
    layout: Layout,
}

impl JsonDecoder {
    /// A decoder of the columns in `projection`, in its order.
    pub(crate) fn new(options: JsonOptions, columns: &[Field], projection: &[usize]) -> Self {
        let mut kept = projection.to_vec();
        kept.sort_unstable();
        kept.dedup();
        Self {
            options: JsonOptions { reads_all_columns: kept.len() == columns.len(), ..options },
            names: kept.iter().map(|i| columns[*i].name.clone()).collect(),
            columns: kept.iter().map(|i| Column::new(&columns[*i].data_type)).collect(),
            projection: projection.iter().filter_map(|i| kept.binary_search(i).ok()).collect(),
            schema: projected_schema(columns, projection),
            rows: 0,
            skipped: 0,
            scratch: Vec::new(),
            place: JsonLinePosition::Start,
            doubts: ParseWarnings::default(),
            layout: Layout::default(),
        }
    }

    /// Appends the rows of the line that begins at `from`, up to `max_rows` in all. Returns how many of its bytes they took, and
    /// whether that is all of it.
    fn line(
        &mut self,
        line: &[u8],
        from: usize,
        end: BufferEnd,
        max_rows: usize,
    ) -> Result<(usize, bool), RecordError> {
        let mut at = 0;
        loop {
            let (start, skipped) = (at, self.skipped);
            let mut parser = Parser {
                bytes: line,
                at,
                options: &self.options,
                scratch: &mut self.scratch,
                skipped: &mut self.skipped,
                cut: false,
                doubts: &mut self.doubts,
                line: from,
            };
            let mut place = self.place;
            let found = match parser.find_record(&mut place, end, self.rows < max_rows) {
                Ok(JsonLineItem::Row) => {
                    let layout = Some(&mut self.layout);
                    parser
                        .object(&mut self.columns, &self.names, layout, self.rows, 1)
                        .map(|()| JsonLineItem::Row)
                }
                other => other,
            };
            let (behind, cut) = (parser.at, parser.cut);
            match found {
                Ok(JsonLineItem::Row) => {
                    self.rows += 1;
                    self.place =
                        if place == JsonLinePosition::Start { JsonLinePosition::Within } else { place };
                    at = behind;
                    if at == line.len() && end == BufferEnd::Line && place != JsonLinePosition::Array {
                        return Ok((at, true));
                    }
                    continue;
                }
                Ok(JsonLineItem::More) => return Ok((at, false)),
                Ok(JsonLineItem::End) => return Ok((line.len(), true)),
                Ok(JsonLineItem::Incomplete) | Err(_) => {}
            }
            for column in &mut self.columns {
                column.truncate(self.rows);
            }
            match found {
                // Of a malformed record all of its line is left out, and so must be at hand.
                Err(reason) if end != BufferEnd::Open || !(cut || self.options.ignore_parse_errors) => {
                    let (offset, length) = (from + start, from + line.len());
                    let several = if self.options.multi_line { "" } else { advice::lines(line, cut) };
                    let reason = || reason + several;
                    if !self.options.ignore_parse_errors {
                        self.doubts.new.clear();
                        return Err(RecordError { offset, end: length, reason: reason() });
                    }
                    self.doubts.add(ParseWarning::Ignored, offset, length, || {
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
    /// Goes to the next record of a line. Brackets and commas around records only say that there are several: an array may
    /// also have one or more of them on each of its lines.
    pub(super) fn find_record(
        &mut self,
        place: &mut JsonLinePosition,
        end: BufferEnd,
        may_read: bool,
    ) -> Result<JsonLineItem, String> {
        let (mut comma, mut opened) = (false, false);
        loop {
            let found = self.peek();
            let rest = &self.bytes[self.at..];
            match found {
                Some(b'{') if may_read => return Ok(JsonLineItem::Row),
                Some(b'{') => return Ok(JsonLineItem::More),
                None if end == BufferEnd::Open => return Ok(JsonLineItem::Incomplete),
                None if *place == JsonLinePosition::Array
                    && (end == BufferEnd::File || !(comma || opened)) =>
                {
                    return Err(self.ends("an array of records"));
                }
                None => return Ok(JsonLineItem::End),
                Some(b',') => comma = true,
                Some(b']') => *place = JsonLinePosition::Within,
                Some(b'[') if *place != JsonLinePosition::Array => {
                    *place = JsonLinePosition::Array;
                    opened = true;
                }
                Some(b'n') if *place == JsonLinePosition::Array => {
                    self.literal(b"null")?;
                    continue;
                }
                Some(_) if *place == JsonLinePosition::Array && self.options.ignore_parse_errors => {
                    self.skip(1)?;
                    self.doubt(ParseWarning::Ignored, || {
                        "an array element is not a record, and is skipped".into()
                    });
                    *self.skipped += 1;
                    continue;
                }
                // As Flink does, other text behind a record is passed over, but it is counted.
                Some(_) if *place == JsonLinePosition::Within && !rest.contains(&b'{') => {
                    if end == BufferEnd::Open {
                        return Ok(JsonLineItem::Incomplete);
                    }
                    let rest = shorten(rest);
                    self.doubt(ParseWarning::Rest, || {
                        format!("`{rest}` after a record is ignored, as in Flink")
                    });
                    *self.skipped += 1;
                    return Ok(JsonLineItem::End);
                }
                _ => return Err(self.unexpected(found, "a record, which is an object {…}")),
            }
            self.at += 1;
        }
    }

    /// Appends a row: `columns` by `names`, to be row `row` of each.
    fn object(
        &mut self,
        columns: &mut [Column],
        names: &[String],
        mut layout: Option<&mut Layout>,
        row: usize,
        depth: usize,
    ) -> Result<(), String> {
        let mut more = self.open(b'{', depth)?;
        // Fields mostly come in the order of the columns.
        let (mut next, mut number, mut missing) = (0, 0, columns.len());
        let reports_unknown = self.options.exact && (depth > 1 || self.options.reads_all_columns);
        // As in Flink, fields that follow when all columns have a value do not count.
        while more && missing > 0 {
            let known = layout.as_ref().and_then(|layout| layout.find(number, &self.bytes[self.at..]));
            let found = match known {
                Some((length, column)) => {
                    self.at += length;
                    column
                }
                None => {
                    let start = self.at;
                    let key = self.name()?;
                    let name = self.text(&key);
                    let column = match names.get(next) {
                        Some(column) if column.as_bytes() == name => Some(next),
                        _ => names.iter().position(|column| column.as_bytes() == name),
                    };
                    if reports_unknown && column.is_none() {
                        self.report_unknown_field(&key, names);
                    }
                    if let Some(layout) = &mut layout {
                        layout.note(number, &self.bytes[start..self.at], column);
                    }
                    column
                }
            };
            match found {
                None => self.skip(depth + 1)?,
                Some(index) => {
                    next = index + 1;
                    let column = &mut columns[index];
                    if column.len() == row {
                        missing -= 1;
                    } else {
                        column.truncate(row);
                    }
                    if !self.plain(column) {
                        self.field(column, &names[index], row, depth + 1)?;
                    }
                }
            }
            number += 1;
            more = self.more(b'}')?;
        }
        // Only a record that is all there counts.
        if more && missing == 0 && depth == 1 && !reports_unknown && self.skip_flat() {
            return Ok(());
        }
        while more {
            let key = self.name()?;
            if reports_unknown {
                self.report_unknown_field(&key, names);
            }
            self.skip(depth + 1)?;
            more = self.more(b'}')?;
        }
        if missing == 0 {
            return Ok(());
        }
        for (column, name) in columns.iter_mut().zip(names) {
            if column.len() == row {
                if self.options.fail_on_missing_field {
                    return Err(format!("could not find field with name '{name}'"));
                }
                column.push_null();
            }
        }
        Ok(())
    }

    /// Appends a value if it is one of the most usual ones, an integer or a text without escapes; else it stays where it is.
    #[inline]
    fn plain(&mut self, column: &mut Column) -> bool {
        let first = self.peek();
        match (column, first) {
            (Column::BigInt(c), Some(b'0'..=b'9')) if !self.options.exact => {
                let Some((value, length)) = plain_integer(&self.bytes[self.at..]) else { return false };
                c.values.push(value);
                self.at += length;
                true
            }
            (Column::Text(c), Some(b'"')) if !self.options.exact => {
                let text = &self.bytes[self.at + 1..];
                let Some(end) = special(text).filter(|end| text[*end] == b'"') else { return false };
                c.push(&text[..end]);
                self.at += end + 2;
                true
            }
            _ => false,
        }
    }

    /// Appends a field's value; NULL when it is malformed and that is to be ignored.
    pub(super) fn field(
        &mut self,
        column: &mut Column,
        name: &str,
        row: usize,
        depth: usize,
    ) -> Result<(), String> {
        let start = self.at;
        let Err(error) = self.value(column, name, depth) else { return Ok(()) };
        if !self.options.ignore_parse_errors {
            return Err(format!("column `{name}`: {error}"));
        }
        self.at = start;
        self.skip(depth)?;
        self.doubt(ParseWarning::Ignored, || format!("column `{name}`: {error}; it becomes NULL"));
        *self.skipped += 1;
        column.truncate(row);
        column.push_null();
        Ok(())
    }

    fn value(&mut self, column: &mut Column, name: &str, depth: usize) -> Result<(), String> {
        let first = self.peek();
        match (&mut *column, first) {
            (_, Some(b'n')) => {
                self.literal(b"null")?;
                column.push_null();
            }
            (Column::List { item, .. }, Some(b'[')) => {
                let mut more = self.open(b'[', depth)?;
                while more {
                    let row = item.len();
                    self.field(item, "element", row, depth + 1)?;
                    more = self.more(b']')?;
                }
                column.close_row();
            }
            (Column::Map { key, value, .. }, Some(b'{')) => {
                self.map(key, value, depth)?;
                column.close_row();
            }
            (Column::Row { names, fields, len, .. }, Some(b'{')) => {
                self.object(fields, names, None, *len, depth)?;
                column.close_row();
            }
            (Column::Text(c), Some(b'{' | b'[')) => {
                self.compact(&mut c.values, depth)?;
                c.close();
            }
            _ => return self.scalar(column, name, first, depth),
        }
        Ok(())
    }

    /// Appends a map's entries. Of several with one key the last counts.
    fn map(&mut self, key: &mut Column, value: &mut Column, depth: usize) -> Result<(), String> {
        let (start, first_row) = (self.at, key.len());
        self.entries(key, value, depth, &[])?;
        let replaced = replaced(key, first_row);
        if !replaced.is_empty() {
            let skipped = *self.skipped;
            self.at = start;
            key.truncate(first_row);
            value.truncate(first_row);
            self.entries(key, value, depth, &replaced)?;
            *self.skipped = skipped;
        }
        Ok(())
    }

    fn entries(
        &mut self,
        key: &mut Column,
        value: &mut Column,
        depth: usize,
        left_out: &[bool],
    ) -> Result<(), String> {
        let mut more = self.open(b'{', depth)?;
        let mut entry = 0;
        while more {
            let name = self.name()?;
            if left_out.get(entry) == Some(&true) {
                self.skip(depth + 1)?;
            } else {
                let row = key.len();
                if let Column::Text(keys) = &mut *key {
                    keys.push(self.text(&name));
                }
                self.field(value, "value", row, depth + 1)?;
            }
            entry += 1;
            more = self.more(b'}')?;
        }
        Ok(())
    }

    fn scalar(
        &mut self,
        column: &mut Column,
        name: &str,
        first: Option<u8>,
        depth: usize,
    ) -> Result<(), String> {
        let start = self.at;
        let (text, is_number) = match first {
            Some(b'"') => (self.string()?, false),
            Some(b't') => (self.literal(b"true")?, false),
            Some(b'f') => (self.literal(b"false")?, false),
            Some(b'-' | b'0'..=b'9') => (self.number()?, true),
            Some(b'{' | b'[') => {
                self.skip(depth)?;
                return Err(advice::not_of_type(column, &self.bytes[start..self.at], self.options));
            }
            found => return Err(self.unexpected(found, "a value")),
        };
        let text: &[u8] = match &text {
            Text::Plain(from, to) => &self.bytes[*from..*to],
            Text::Unescaped => self.scratch,
        };
        let quoted = first == Some(b'"');
        let mut doubt = None;
        let is_time = matches!(column, Column::Date(_) | Column::Timestamp { .. });
        let truncates = self.options.exact && !self.options.cuts_times && drops_nanoseconds(column, text);
        let may_truncate = truncates || self.options.cuts_times || !self.options.exact;
        let is_checked = self.options.exact && !(is_time && self.options.any_time);
        let ok = match column {
            _ if is_checked && !keeps(column, text, may_truncate) => false,
            Column::Text(c) => {
                c.push(text);
                true
            }
            Column::Boolean(c) => {
                let text = trim(text);
                let value = text.eq_ignore_ascii_case(b"true");
                doubt = (!value && !text.eq_ignore_ascii_case(b"false"))
                    .then_some((ParseWarning::Boolean, "FALSE"));
                c.values.push(value);
                true
            }
            Column::Binary(c) => {
                let ok = quoted && base64::decode(text, &mut c.values);
                if ok {
                    c.close();
                }
                ok
            }
            // Unlike in CSV, a time has its seconds.
            Column::Time(_) if text.len() < 8 => false,
            Column::Date(_) | Column::Timestamp { .. } if self.options.any_time => {
                column.push_written_time(text, DateOrder::Ymd, may_truncate)
            }
            Column::Timestamp { .. } if self.options.either_time && text.get(10) == Some(&b'T') => {
                column.push_time(text, TimestampFormat::Iso8601)
            }
            Column::Date(_) | Column::Time(_) | Column::Timestamp { .. } => {
                column.push_time(text, self.options.timestamps)
            }
            // As Java's parser does, an integer is what stands before the point of a number.
            Column::Int(_) | Column::BigInt(_) if is_number && text.iter().any(|b| b"eE.".contains(b)) => {
                parse_f64(text)
                    .filter(|value| value.abs() < 9.2e18)
                    .is_some_and(|value| column.push_integer(value as i64))
            }
            Column::Decimal { .. } => {
                let ok = column.push_number(text);
                if let Column::Decimal { values, .. } = column
                    && ok
                    && values.ends_with_null()
                {
                    doubt = Some((ParseWarning::Overflow, "NULL"));
                }
                ok
            }
            _ => column.push_number(trim(text)),
        };
        let value = &self.bytes[start..self.at];
        if !ok {
            return Err(advice::not_of_type(column, value, self.options));
        }
        if truncates {
            self.doubt(ParseWarning::Precision, || nanoseconds_warning(name, value));
        }
        if let Some((doubt, becomes)) = doubt {
            let options = self.options;
            self.doubt(doubt, || {
                let (value, form) = (shorten(value), advice::form(column, options));
                format!("column `{name}`: {value} is not {form} and becomes {becomes}, as in Flink")
            });
        }
        Ok(())
    }
}

/// An integer of up to 18 digits, which a comma or a bracket follows, and its length.
#[inline]
fn plain_integer(bytes: &[u8]) -> Option<(i64, usize)> {
    let mut value = 0;
    for (length, byte) in bytes.iter().enumerate().take(19) {
        match byte {
            b'0'..=b'9' => value = value * 10 + i64::from(byte - b'0'),
            // JSON has no number that begins with 0 but itself.
            b',' | b'}' if length == 1 || bytes[0] != b'0' => return Some((value, length)),
            _ => return None,
        }
    }
    None
}

/// For each entry from `first_row` on whether a later one has its key; nothing if all keys differ.
fn replaced(key: &Column, first_row: usize) -> Vec<bool> {
    let Column::Text(keys) = key else { return Vec::new() };
    let rows = first_row..key.len();
    let differ = if rows.len() <= 8 {
        rows.clone().all(|row| (first_row..row).all(|other| keys.value(other) != keys.value(row)))
    } else {
        let mut sorted: Vec<&[u8]> = rows.clone().map(|row| keys.value(row)).collect();
        sorted.sort_unstable();
        sorted.windows(2).all(|pair| pair[0] != pair[1])
    };
    if differ {
        return Vec::new();
    }
    let last: HashMap<&[u8], usize> = rows.clone().map(|row| (keys.value(row), row)).collect();
    rows.map(|row| last.get(keys.value(row)) != Some(&row)).collect()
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
            // A line is read to its end, and an array that the file's end cuts off is an error.
            let at_start = self.place == JsonLinePosition::Start;
            if at_start && at >= stop_at
                || at == bytes.len() && !(eof && self.place == JsonLinePosition::Array)
            {
                break;
            }
            let line_end = match self.options.multi_line {
                true => None,
                false => memchr::memchr(b'\n', &bytes[at..]).map(|n| at + n),
            };
            let (line, end) = match line_end {
                Some(line_end) => (&bytes[at..line_end], BufferEnd::Line),
                None => (&bytes[at..], if eof { BufferEnd::File } else { BufferEnd::Open }),
            };
            let (used, ended) =
                self.line(line, at, end, max_rows).inspect_err(|_| self.place = JsonLinePosition::Start)?;
            at += used;
            if !ended {
                break;
            }
            at += usize::from(end == BufferEnd::Line);
            self.place = JsonLinePosition::Start;
        }
        Ok(at)
    }

    fn at_line_start(&self) -> bool {
        self.place == JsonLinePosition::Start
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
        std::mem::take(&mut self.doubts.new)
    }

    fn take_skipped(&mut self) -> u64 {
        std::mem::take(&mut self.skipped)
    }
}
