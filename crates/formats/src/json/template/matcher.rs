//! Matches JSON objects against a [`Template`], and appends their values to columns.
//!
//! It parses canonical scalars itself, and passes every other value to the general parser. If that causes an
//! error or a new warning, the record does not match, so that the general parser reports it in its context.
//!
//! Invariant: a match appends exactly what the general parser would, and contains no line end. After a
//! mismatch, the caller must truncate the columns.

use std::ops::Range;

use super::{Step, Template, skip, skip_closing_brace};
use crate::codec::ParseWarnings;
use crate::column::{Bytes, Column, Fixed};
use crate::json::JsonOptions;
use crate::json::connect::ConnectType;
use crate::json::dialect::IMAGE_DEPTH;
use crate::json::fast::FastPath;
use crate::json::parser::Parser;
use crate::scalars::{self, TimestampSyntax};
use crate::simd::{self, BLOCK_BYTES, Baseline, Simd};

/// Matches the records of one buffer, from front to back.
pub(in crate::json) struct Matcher<'a> {
    pub(in crate::json) bytes: &'a [u8],
    /// The logical types of the columns in the images of a changelog.
    pub(in crate::json) connect_types: &'a [Option<ConnectType>],
    /// The number of malformed fields that became NULL.
    pub(in crate::json) skipped: u64,
    pub(super) options: &'a JsonOptions,
    pub(super) timestamps: TimestampSyntax,
    scratch: &'a mut Vec<u8>,
    parse_warnings: &'a mut ParseWarnings,
    /// The end of the last line on which the general parser was used.
    pub(super) line_end: usize,
    /// The end of the current record, if the bytes between records are arbitrary instead of line ends.
    pub(super) document_end: Option<usize>,
}

impl<'a> Matcher<'a> {
    #[inline]
    pub(in crate::json) fn new(
        bytes: &'a [u8],
        options: &'a JsonOptions,
        scratch: &'a mut Vec<u8>,
        parse_warnings: &'a mut ParseWarnings,
    ) -> Self {
        let timestamps = options.timestamp_syntax();
        Self {
            bytes,
            connect_types: &[],
            skipped: 0,
            options,
            timestamps,
            scratch,
            parse_warnings,
            line_end: 0,
            document_end: None,
        }
    }

    /// Appends the object at `start` as row `row` of the columns, and returns the offset after it.
    #[inline(always)]
    pub(in crate::json) fn push_object(
        &mut self,
        simd: impl Simd,
        template: &mut Template,
        columns: &mut [Column],
        start: usize,
        row: usize,
        depth: usize,
    ) -> Option<usize> {
        let bytes = self.bytes;
        let mut at = start;
        // Like the general parser, try to skip the rest of the record only once, and only if every column has
        // a value.
        let mut may_skip_rest = true;
        let mut steps = template.steps.as_mut_slice();

        loop {
            if at != start {
                (steps, at) = skip::skip_short_fields(simd, steps, bytes, at);
            }
            let Some(step) = steps.split_off_first_mut() else { break };

            match (step.find_value(simd, bytes, start, at), columns.get_mut(step.column)) {
                (Some(value), Some(column)) => at = self.push_value(simd, step, column, value, row, depth)?,
                (Some(value), None) => {
                    if step.may_skip_rest
                        && std::mem::take(&mut may_skip_rest)
                        && let Some(end) = flat_record_end(simd, bytes, at + 1)
                    {
                        return Some(end);
                    }
                    at = self.skip(simd, step, value, depth)?;
                }
                (None, Some(_)) if self.options.fail_on_missing_field => return None,
                (None, Some(column)) => {
                    column.push_null();
                    may_skip_rest = false;
                }
                (None, None) => {}
            }
        }
        skip_closing_brace(bytes, start, at)
    }

    /// A non-inlined [`Matcher::push_object`], for recursive calls.
    #[inline(never)]
    fn match_nested_object(
        &mut self,
        simd: impl Simd,
        template: &mut Template,
        columns: &mut [Column],
        start: usize,
        row: usize,
        depth: usize,
    ) -> Option<usize> {
        simd.run(
            #[inline(always)]
            move || self.push_object(simd, template, columns, start, row, depth),
        )
    }

    /// Appends the value at `at` of an object at `depth`, and returns the offset after it.
    #[inline(always)]
    pub(super) fn push_value(
        &mut self,
        simd: impl Simd,
        step: &mut Step,
        column: &mut Column,
        at: usize,
        row: usize,
        depth: usize,
    ) -> Option<usize> {
        let bytes = self.bytes;
        let first = *bytes.get(at)?;

        let end = match column {
            Column::Text(c) if first == b'"' => push_string(simd, c, bytes, at + 1),
            Column::BigInt(c) => push_integer(simd, c, bytes, at),
            Column::Int(c) => push_integer(simd, c, bytes, at),
            Column::SmallInt(c) => push_integer(simd, c, bytes, at),
            Column::TinyInt(c) => push_integer(simd, c, bytes, at),
            Column::Double(c) => {
                push_unquoted(c, bytes, scalars::parse_double(bytes, at, !self.options.exact))
            }
            Column::Decimal { values, precision, scale } => {
                push_unquoted(values, bytes, scalars::parse_decimal(bytes, at, *precision, *scale))
            }
            Column::Boolean(c) => push_unquoted(c, bytes, scalars::parse_boolean(bytes, at)),
            Column::Date(c) if first == b'"' => push_quoted(c, bytes, scalars::parse_date(bytes, at + 1)),
            Column::Timestamp { values, per_second, zoned } if first == b'"' => {
                let parsed =
                    self.timestamps.parse_next(&mut step.latest_minute, (bytes, at + 1), *per_second, *zoned);
                push_quoted(values, bytes, parsed)
            }
            Column::Row { fields, .. } if first == b'{' => {
                let end =
                    self.match_nested_object(simd, step.object.as_mut()?, fields, at, row, depth + 1)?;
                column.close_row();
                Some(end)
            }
            _ => None,
        };

        if end.is_some() {
            return end;
        }
        if bytes[at..].starts_with(b"null") {
            column.push_null();
            return Some(at + 4);
        }
        self.parse_with_general_parser(step, Some(column), at, row, depth)
    }

    /// Validates the value at `at` of an object at `depth`, and returns the offset after it.
    #[inline(always)]
    pub(in crate::json) fn skip(
        &mut self,
        simd: impl Simd,
        step: &mut Step,
        at: usize,
        depth: usize,
    ) -> Option<usize> {
        let bytes = self.bytes;
        let end = match *bytes.get(at)? {
            b'"' => {
                let end = find_string_stop(simd, bytes, at + 1)?;
                if bytes[end] == b'"' {
                    return Some(end + 1);
                }
                None
            }
            b'{' => match &mut step.object {
                Some(object) if !object.is_sparse => {
                    return self.match_nested_object(simd, object, &mut [], at, 0, depth + 1);
                }
                _ => None,
            },
            b'n' => bytes[at..].starts_with(b"null").then_some(at + 4),
            b't' | b'f' => scalars::parse_boolean(bytes, at).map(|(_, end)| end),
            _ => scalars::number_end(bytes, at),
        };
        match end {
            Some(end) if ends_value(bytes, end) => Some(end),
            _ => self.parse_with_general_parser(step, None, at, 0, depth),
        }
    }

    /// Appends or skips a value with the general parser.
    #[inline(never)]
    fn parse_with_general_parser(
        &mut self,
        step: &mut Step,
        column: Option<&mut Column>,
        at: usize,
        row: usize,
        depth: usize,
    ) -> Option<usize> {
        let bytes = &self.bytes[..self.document_end.unwrap_or(self.bytes.len())];
        if at >= self.line_end {
            let line_length = memchr::memchr2(b'\n', b'\r', bytes.get(at..)?);
            self.line_end = line_length.map(|length| at + length).or(self.document_end)?;
        }
        let warning_count = self.parse_warnings.pending.len();
        let mut parser = Parser {
            bytes: &bytes[..self.line_end],
            fast_path: FastPath::unpadded(self.options, bytes, self.line_end),
            at,
            options: self.options,
            scratch: self.scratch,
            skipped: &mut self.skipped,
            is_line_complete: true,
            is_truncated: false,
            parse_warnings: self.parse_warnings,
            line_offset: 0,
        };

        // Skip any white space before the value.
        parser.peek();
        // Pass an empty column name: it would appear only in messages, which are discarded.
        let parsed = match (column, self.connect_types.get(step.column)) {
            (None, _) => parser.skip(depth + 1),
            (Some(column), Some(Some(logical_type))) if depth == IMAGE_DEPTH => {
                parser.push_logical_field(column, "", row, *logical_type)
            }
            (Some(column), _) => {
                parser.push_field_with_layout(column, "", Some(&mut step.layout), row, depth + 1)
            }
        };
        let end = parser.at;
        let has_warned = self.parse_warnings.discard_after(warning_count);
        (parsed.is_ok() && !has_warned).then_some(end)
    }
}

#[inline(always)]
fn ends_value(bytes: &[u8], at: usize) -> bool {
    matches!(bytes.get(at), Some(b',' | b'}'))
}

/// Appends a parsed value if it is complete, and returns the offset after it.
#[inline(always)]
pub(super) fn push_unquoted<T>(
    column: &mut Fixed<T>,
    bytes: &[u8],
    parsed: Option<(T, usize)>,
) -> Option<usize> {
    let (value, end) = parsed?;
    if !ends_value(bytes, end) {
        return None;
    }
    column.values.push(value);
    Some(end)
}

/// Appends a parsed value if its closing quote follows, and returns the offset after the quote.
#[inline(always)]
pub(super) fn push_quoted<T>(
    column: &mut Fixed<T>,
    bytes: &[u8],
    parsed: Option<(T, usize)>,
) -> Option<usize> {
    let (value, end) = parsed?;
    if bytes.get(end) != Some(&b'"') {
        return None;
    }
    column.values.push(value);
    Some(end + 1)
}

#[inline(always)]
pub(super) fn push_integer<T: TryFrom<i64>>(
    simd: impl Simd,
    column: &mut Fixed<T>,
    bytes: &[u8],
    at: usize,
) -> Option<usize> {
    // If the block has no `,` or `}`, the range is too long for an integer and is rejected.
    let end = at + simd.needle_mask(simd::block_at(bytes, at)?, *b",}").trailing_zeros() as usize;
    column.values.push(scalars::parse_integer_between(simd, bytes, at, end)?);
    Some(end)
}

/// The first quote, backslash or line end from `at` on.
#[inline(always)]
fn find_string_stop(simd: impl Simd, bytes: &[u8], mut at: usize) -> Option<usize> {
    loop {
        let found = simd.needle_mask(simd::block_at(bytes, at)?, *b"\"\\\n\r");
        if found != 0 {
            return Some(at + found.trailing_zeros() as usize);
        }
        at += BLOCK_BYTES;
    }
}

/// Appends the string whose first character is at `at`, and returns the offset after its closing quote.
#[inline(always)]
pub(super) fn push_string(simd: impl Simd, column: &mut Bytes, bytes: &[u8], at: usize) -> Option<usize> {
    let end = find_string_stop(simd, bytes, at)?;
    if bytes[end] != b'"' {
        return push_escaped_string(column, bytes, at, end);
    }
    column.push_range(bytes, at, end);
    Some(end + 1)
}

/// Like [`push_string`], for a string with escapes. `stop` is the offset that [`find_string_stop`] has found.
/// Leaves `\u` to the general parser.
#[inline(never)]
fn push_escaped_string(column: &mut Bytes, bytes: &[u8], mut at: usize, mut stop: usize) -> Option<usize> {
    let old_length = column.values.len();
    loop {
        simd::append_range(&mut column.values, bytes, at, stop);
        let unescaped = match bytes[stop..] {
            [b'"', ..] => {
                column.close();
                return Some(stop + 1);
            }
            [b'\\', byte @ (b'"' | b'\\' | b'/'), ..] => byte,
            [b'\\', b'n', ..] => b'\n',
            [b'\\', b'r', ..] => b'\r',
            [b'\\', b't', ..] => b'\t',
            _ => break,
        };
        column.values.push(unescaped);
        at = stop + 2;
        let Some(next) = find_string_stop(Baseline, bytes, at) else { break };
        stop = next;
    }
    column.values.truncate(old_length);
    None
}

/// Whether the `fields` that end a document, without its closing brace, pass the test of [`Parser::skip_flat`].
#[inline(always)]
pub(super) fn are_flat_fields(simd: impl Simd, bytes: &[u8], fields: Range<usize>) -> bool {
    if fields.is_empty() || bytes[fields.end] != b'}' || bytes[fields.end - 1] == b'}' {
        return false;
    }

    let mut quotes = 0;
    let mut stops = 0;
    let mut at = fields.start;
    while at < fields.end {
        let Some(block) = simd::block_at(bytes, at) else { return false };
        let within = u32::MAX >> BLOCK_BYTES.saturating_sub(fields.end - at);
        stops |= simd.needle_mask(block, *b"{\\\n\r") & within;
        quotes ^= simd.needle_mask(block, *b"\"") & within;
        at += BLOCK_BYTES;
    }
    stops == 0 && quotes.count_ones().is_multiple_of(2)
}

/// The end of the line, if its fields from `at` on pass the test of [`Parser::skip_flat`].
#[inline(always)]
fn flat_record_end(simd: impl Simd, bytes: &[u8], mut at: usize) -> Option<usize> {
    let mut quotes = 0;
    loop {
        let block = simd::block_at(bytes, at)?;
        let stops = simd.needle_mask(block, *b"{\\\n\r");
        let before_stop = stops.wrapping_sub(1) & !stops;
        quotes ^= simd.needle_mask(block, *b"\"") & before_stop;
        if stops != 0 {
            let end = at + stops.trailing_zeros() as usize;
            let is_line_end = matches!(bytes[end - 1..], [b'}', b'\n', ..] | [b'}', b'\r', b'\n', ..]);
            let is_flat = is_line_end && bytes[end - 2] != b'}' && quotes.count_ones().is_multiple_of(2);
            return is_flat.then_some(end);
        }
        at += BLOCK_BYTES;
    }
}
