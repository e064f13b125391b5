//! Converts the CSV fields of one column whose values are in their canonical form.
//!
//! The bounds of the fields are already known. So the loop over the rows dispatches on the type only once,
//! and parsing a value has no data dependency on the previous value.
//!
//! Invariant: it appends exactly what the general parser would. It stops at the first non-canonical field.

use super::CsvOptions;
use crate::column::{Bytes, Column, Fixed};
use crate::fast_paths;
use crate::scalars::{self, LatestMinute, TimestampSyntax};
use crate::simd::{self, BLOCK_BYTES, Simd};

/// The fields of one column in consecutive records.
#[derive(Clone, Copy)]
pub(super) struct Fields<'a> {
    pub(super) bytes: &'a [u8],
    /// The start offsets of the fields of all columns. The first offset belongs to this column. A field ends
    /// one byte before the next field starts.
    pub(super) starts: &'a [u32],
    /// The number of offsets per record.
    pub(super) stride: usize,
    /// The quote character, if any field may be quoted. A field that starts with it also ends with it.
    pub(super) quote: Option<u8>,
}

/// The bounds of a field's value, without its quotes.
#[derive(Clone, Copy)]
struct Value {
    start: usize,
    end: usize,
    is_quoted: bool,
}

impl Fields<'_> {
    /// Calls `push` for each value until it returns `None`, and returns the number of accepted values.
    #[inline(always)]
    fn push_each(self, mut push: impl FnMut(Value) -> Option<()>) -> usize {
        let mut count = 0;
        let mut index = 0;
        while let Some(&[start, next]) = self.starts.get(index..index + 2) {
            let mut value = Value { start: start as usize, end: next as usize - 1, is_quoted: false };
            if self.quote.is_some() && self.bytes.get(value.start).copied() == self.quote {
                value = Value { start: value.start + 1, end: value.end - 1, is_quoted: true };
            }
            if push(value).is_none() {
                break;
            }
            count += 1;
            index += self.stride;
        }
        count
    }

    /// Appends values for as long as `parse` consumes each one entirely. `parse` receives a value's start
    /// offset, and returns the parsed value and its end offset.
    #[inline(always)]
    fn push_parsed<T>(
        self,
        column: &mut Fixed<T>,
        mut parse: impl FnMut(usize) -> Option<(T, usize)>,
    ) -> usize {
        self.push_each(
            #[inline(always)]
            |value| {
                let (parsed, end) = parse(value.start)?;
                if end != value.end {
                    return None;
                }
                column.values.push(parsed);
                Some(())
            },
        )
    }

    #[inline(always)]
    fn push_integers<T: TryFrom<i64>>(self, simd: impl Simd, column: &mut Fixed<T>) -> usize {
        self.push_each(
            #[inline(always)]
            |value| {
                column.values.push(scalars::parse_integer_between(simd, self.bytes, value.start, value.end)?);
                Some(())
            },
        )
    }

    #[inline(always)]
    fn push_strings(self, simd: impl Simd, column: &mut Bytes, null_text: Option<&[u8]>) -> usize {
        let is_empty_null = null_text.is_some_and(<[u8]>::is_empty);
        let null_literal = null_text.filter(|text| !text.is_empty());
        self.push_each(
            #[inline(always)]
            |value| {
                if is_empty_null && value.start == value.end && !value.is_quoted {
                    column.push_null();
                    return Some(());
                }
                let old_length = column.values.len();
                let is_complete = self.append_unquoted(simd, value, &mut column.values).is_some();
                if !is_complete || null_literal.is_some_and(|null| *null == column.values[old_length..]) {
                    column.values.truncate(old_length);
                    return None;
                }
                column.close();
                Some(())
            },
        )
    }

    /// Appends a value, replacing each doubled quote with a single one. Returns `None` if the value is too
    /// close to the end of the buffer for a SIMD read.
    #[inline(always)]
    fn append_unquoted(self, simd: impl Simd, value: Value, out: &mut Vec<u8>) -> Option<()> {
        let mut start = value.start;
        if value.is_quoted {
            let mut quote = self.next_quote(simd, start)?;
            while quote != value.end {
                simd::append_range(out, self.bytes, start, quote + 1);
                start = quote + 2;
                quote = self.next_quote(simd, start)?;
            }
        }
        simd::append_range(out, self.bytes, start, value.end);
        Some(())
    }

    #[inline(always)]
    fn next_quote(self, simd: impl Simd, mut at: usize) -> Option<usize> {
        loop {
            let quotes = simd.needle_mask(simd::block_at(self.bytes, at)?, [self.quote?]);
            if quotes != 0 {
                return Some(at + quotes.trailing_zeros() as usize);
            }
            at += BLOCK_BYTES;
        }
    }
}

/// Parses the canonical values that a table's options make unambiguous.
pub(super) struct CanonicalParser {
    /// Numbers and times are unambiguous: they cannot match the null literal or contain a special character.
    parses_numbers: bool,
    /// Fractions are unambiguous too, and the point is every column's decimal separator.
    parses_fractions: bool,
    /// `true` and `false` are unambiguous.
    parses_booleans: bool,
    /// Strings are not trimmed.
    parses_strings: bool,
    /// Whether a DOUBLE may lose digits when it is parsed.
    may_round: bool,
    null_literal: Option<Vec<u8>>,
    timestamps: TimestampSyntax,
    latest_minute: LatestMinute,
}

fn is_numeric_byte(byte: u8) -> bool {
    byte.is_ascii_digit() || matches!(byte, b'-' | b'+' | b'.' | b':' | b' ' | b'Z')
}

impl CanonicalParser {
    pub(super) fn new(options: &CsvOptions) -> Self {
        let null = options.null_literal.as_ref().and_then(|text| text.first().copied());
        let special = [options.quote, options.escape, null].into_iter().flatten();
        let markers = || options.missing_values.iter().flatten();
        let is_enabled = fast_paths::are_enabled();
        let parses_numbers = is_enabled
            && !markers().any(|marker| marker.ends_with(|c: char| c.is_ascii_digit() || c == 'Z'))
            && !special.clone().any(is_numeric_byte);
        Self {
            parses_numbers,
            parses_fractions: parses_numbers
                && options.written.decimal.is_none()
                && options.other_decimal.is_empty(),
            parses_booleans: is_enabled
                && !markers().any(|marker| marker == "true" || marker == "false")
                && !special.clone().any(|byte| b"truefals".contains(&byte)),
            parses_strings: is_enabled && !options.trims,
            may_round: !options.exact,
            null_literal: options.null_literal.clone(),
            timestamps: TimestampSyntax {
                separators: *b"  ",
                may_truncate: options.cuts_times || !options.exact,
            },
            latest_minute: None,
        }
    }

    /// Appends the leading fields that are canonical, and returns their number. The caller guarantees that no
    /// string contains an escape character.
    #[inline(always)]
    pub(super) fn push(
        &mut self,
        simd: impl Simd,
        column: &mut Column,
        is_nullable: bool,
        fields: Fields<'_>,
    ) -> usize {
        let bytes = fields.bytes;
        match column {
            Column::Text(c) if self.parses_strings => {
                fields.push_strings(simd, c, self.null_literal.as_deref().or(is_nullable.then_some(&[])))
            }
            Column::BigInt(c) if self.parses_numbers => fields.push_integers(simd, c),
            Column::Int(c) if self.parses_numbers => fields.push_integers(simd, c),
            Column::SmallInt(c) if self.parses_numbers => fields.push_integers(simd, c),
            Column::TinyInt(c) if self.parses_numbers => fields.push_integers(simd, c),
            Column::Double(c) if self.parses_fractions => {
                fields.push_parsed(c, |at| scalars::parse_double(bytes, at, self.may_round))
            }
            Column::Decimal { values, precision, scale } if self.parses_fractions => {
                fields.push_parsed(values, |at| scalars::parse_decimal(bytes, at, *precision, *scale))
            }
            Column::Boolean(c) if self.parses_booleans => {
                fields.push_parsed(c, |at| scalars::parse_boolean(bytes, at))
            }
            Column::Date(c) if self.parses_numbers => {
                fields.push_parsed(c, |at| scalars::parse_date(bytes, at))
            }
            &mut Column::Timestamp { ref mut values, per_second, zoned } if self.parses_numbers => {
                let syntax = self.timestamps;
                let latest_minute = &mut self.latest_minute;
                fields.push_parsed(
                    values,
                    #[inline(always)]
                    |at| syntax.parse_next(latest_minute, (bytes, at), per_second, zoned),
                )
            }
            _ => 0,
        }
    }
}
