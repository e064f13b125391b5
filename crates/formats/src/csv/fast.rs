//! The CSV fast path: parses fields in their usual form while scanning for their end.
//!
//! Invariant: it appends exactly what the slow path would. When in doubt it appends nothing, and the slow
//! path decides.

use std::ops::Range;

use super::CsvOptions;
use super::ends::FieldEndFinder;
use crate::column::{Bytes, Column, Fixed};
use crate::scalars::{self, LatestMinute, TimestampSyntax};
use crate::simd::{self, BLOCK_BYTES};

/// The fast path's state, and what the table's options allow it to parse.
pub(super) struct CsvFastPath {
    delimiter: u8,
    /// The quote character.
    quote: Option<u8>,
    /// Numbers and times are unambiguous: they cannot match the null literal or contain a special character.
    parses_numbers: bool,
    /// Fractions are unambiguous too, and the point is every column's decimal separator.
    parses_fractions: bool,
    /// `true` and `false` are unambiguous.
    parses_booleans: bool,
    /// No escape character can alter a string.
    parses_strings: bool,
    may_round: bool,
    timestamps: TimestampSyntax,
    latest_minute: LatestMinute,
    ends: FieldEndFinder,
}

fn is_numeric_byte(byte: u8) -> bool {
    byte.is_ascii_digit() || matches!(byte, b'-' | b'+' | b'.' | b':' | b' ' | b'Z')
}

impl CsvFastPath {
    pub(super) fn new(options: &CsvOptions) -> Self {
        let null = options.null_literal.as_ref().and_then(|text| text.first().copied());
        let special = [Some(options.delimiter), options.quote, options.escape, null].into_iter().flatten();
        let markers = || options.missing_values.iter().flatten();
        let is_enabled = true;
        #[cfg(test)]
        let is_enabled = is_enabled && !crate::differential::is_fast_path_disabled();
        let parses_numbers = is_enabled
            && !markers().any(|marker| marker.ends_with(|c: char| c.is_ascii_digit() || c == 'Z'))
            && !special.clone().any(is_numeric_byte);
        Self {
            delimiter: options.delimiter,
            quote: options.quote,
            parses_numbers,
            parses_fractions: parses_numbers
                && options.written.decimal.is_none()
                && options.other_decimal.is_empty(),
            parses_booleans: is_enabled
                && !markers().any(|marker| marker == "true" || marker == "false")
                && !special.clone().any(|byte| b"truefals".contains(&byte)),
            parses_strings: is_enabled && options.escape.is_none() && !options.trims,
            may_round: !options.exact,
            timestamps: TimestampSyntax {
                separators: *b"  ",
                may_truncate: options.cuts_times || !options.exact,
            },
            latest_minute: None,
            ends: FieldEndFinder::new(options.delimiter),
        }
    }

    /// Resets the cached state. Call it before reading another buffer.
    pub(super) fn restart(&mut self) {
        self.ends.restart();
    }

    /// Parses the fields from `at` into these columns. Stops at the last column, a field without a following
    /// delimiter, or one that needs the slow path. Returns the number of preceding fields, that field's
    /// offset, and its result from [`CsvFastPath::field`].
    // As a separate function, the loop does not compete for registers with the rare cases.
    #[inline(never)]
    pub(super) fn fields(
        &mut self,
        columns: &mut [Option<Column>],
        bytes: &[u8],
        mut at: usize,
        null_literal: Option<&[u8]>,
    ) -> (usize, usize, Option<usize>) {
        let count = columns.len();
        for (index, column) in columns.iter_mut().enumerate() {
            match self.field(column.as_mut(), bytes, at, null_literal) {
                Some(end) if index + 1 < count && bytes.get(end) == Some(&self.delimiter) => at = end + 1,
                end => return (index, at, end),
            }
        }
        (count, at, None)
    }

    /// Parses the field at `at` into its column (`None` is skipped), and returns where it ends; `None`: nothing was
    /// appended, take the slow path.
    #[inline(always)]
    fn field(
        &mut self,
        column: Option<&mut Column>,
        bytes: &[u8],
        at: usize,
        null_literal: Option<&[u8]>,
    ) -> Option<usize> {
        match column {
            None | Some(Column::Text(_)) if !self.parses_strings => None,
            None if self.quote == Some(*bytes.get(at)?) => self.scan_quoted(bytes, at, |_| {}),
            None => self.ends.next(bytes, at),
            Some(Column::Text(c)) if self.quote == Some(*bytes.get(at)?) => {
                self.quoted_text(c, bytes, at, null_literal)
            }
            Some(Column::Text(c)) => {
                let end = self.ends.next(bytes, at)?;
                if null_literal == Some(&bytes[at..end]) {
                    return None;
                }
                c.push_range(bytes, at, end);
                Some(end)
            }
            Some(Column::BigInt(c)) if self.parses_numbers => {
                self.push(c, bytes, scalars::integer(bytes, at)?)
            }
            Some(Column::Int(c)) if self.parses_numbers => self.push(c, bytes, scalars::integer(bytes, at)?),
            Some(Column::SmallInt(c)) if self.parses_numbers => {
                self.push(c, bytes, scalars::integer(bytes, at)?)
            }
            Some(Column::TinyInt(c)) if self.parses_numbers => {
                self.push(c, bytes, scalars::integer(bytes, at)?)
            }
            Some(Column::Double(c)) if self.parses_fractions => {
                self.push(c, bytes, scalars::double(bytes, at, self.may_round)?)
            }
            Some(Column::Decimal { values, precision, scale }) if self.parses_fractions => {
                self.push(values, bytes, scalars::decimal(bytes, at, *precision, *scale)?)
            }
            Some(Column::Boolean(c)) if self.parses_booleans => {
                self.push(c, bytes, scalars::boolean(bytes, at)?)
            }
            Some(Column::Date(c)) if self.parses_numbers => self.push(c, bytes, scalars::date(bytes, at)?),
            Some(Column::Timestamp { values, per_second, zoned }) if self.parses_numbers => {
                let parsed =
                    self.timestamps.parse_next(&mut self.latest_minute, (bytes, at), *per_second, *zoned);
                self.push(values, bytes, parsed?)
            }
            _ => None,
        }
    }

    #[inline(always)]
    fn ends_field(&self, bytes: &[u8], at: usize) -> bool {
        bytes.get(at).is_some_and(|byte| *byte == self.delimiter || matches!(byte, b'\n' | b'\r'))
    }

    /// Appends a value if the parser consumed its whole field.
    #[inline(always)]
    fn push<T>(&self, column: &mut Fixed<T>, bytes: &[u8], (value, end): (T, usize)) -> Option<usize> {
        if !self.ends_field(bytes, end) {
            return None;
        }
        column.values.push(value);
        Some(end)
    }

    #[inline(never)]
    fn quoted_text(&self, column: &mut Bytes, bytes: &[u8], at: usize, null: Option<&[u8]>) -> Option<usize> {
        let start = column.values.len();
        let end = self.scan_quoted(bytes, at, |part| column.append_range(bytes, part.start, part.end));
        if end.is_none() || null == Some(&column.values[start..]) {
            column.values.truncate(start);
            return None;
        }
        column.close();
        end
    }

    /// Finds the end of the field whose opening quote is at `at`. Each `part` of its value ends with the first
    /// of a doubled quote, or before the closing quote.
    #[inline(always)]
    fn scan_quoted(&self, bytes: &[u8], at: usize, mut part: impl FnMut(Range<usize>)) -> Option<usize> {
        let quote = bytes[at];
        let mut start = at + 1;
        let mut base = at + 1;
        loop {
            let mut quotes = simd::any_of(simd::block(bytes, base)?, [quote]);
            while quotes != 0 {
                let found = base + quotes.trailing_zeros() as usize;
                if *bytes.get(found + 1)? != quote {
                    part(start..found);
                    return self.ends_field(bytes, found + 1).then_some(found + 1);
                }
                part(start..found + 1);
                start = found + 2;
                // The second quote is the next bit, or starts the next block.
                quotes &= quotes - 1;
                quotes &= quotes.wrapping_sub(1);
            }
            base = start.max(base + BLOCK_BYTES);
        }
    }
}
