//! Writes the rows of a batch as JSON objects, directly into the output buffer.
//!
//! Names, integers, timestamps and strings are appended as whole SIMD blocks, which avoids calls to `memcpy`.
//! Each string column is checked for escapes once, and each timestamp column caches the text of the most
//! recently written date.
//!
//! Invariant: the output equals that of [`write_value`], which writes all other values.

use arrow::array::{Array, ArrayRef};
use arrow::buffer::NullBuffer;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_types::schema::Field;
use streamkeeper_types::text::time::{TimestampFormat, write_date};

use super::JsonOptions;
use super::encode::{encode_key, unescaped_prefix_length, write_value};
use crate::cells::{Column, TypedArray};
use crate::simd::{BLOCK_BYTES, append_prefix, append_range};

const ASCII_ZEROS: u64 = u64::from_le_bytes([b'0'; 8]);
const NANOS_PER_SECOND: u64 = 1_000_000_000;
/// The smallest number with more than eight digits.
const EIGHT_DIGIT_LIMIT: u64 = 100_000_000;

/// Text that is followed by padding, so that it can be copied as a block.
#[derive(Default)]
pub(super) struct PaddedText(Vec<u8>);

impl PaddedText {
    /// The text before each column's value: a comma, the quoted name and a colon.
    pub(super) fn keys(columns: &[Field]) -> Vec<Self> {
        let padded =
            |column: &Field| Self([b",".as_slice(), &encode_key(&column.name), &[0; BLOCK_BYTES]].concat());
        columns.iter().map(padded).collect()
    }

    fn set(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        self.0.clear();
        write(&mut self.0);
        append_prefix(&mut self.0, &[0; BLOCK_BYTES], BLOCK_BYTES);
    }

    #[inline(always)]
    fn append_to(&self, out: &mut Vec<u8>) {
        append_range(out, &self.0, 0, self.0.len() - BLOCK_BYTES);
    }
}

/// Writes the rows of one batch as JSON objects, one at a time.
pub struct ObjectWriter<'a> {
    options: &'a JsonOptions,
    members: Vec<Member<'a>>,
}

struct Member<'a> {
    key: &'a PaddedText,
    nulls: Option<NullBuffer>,
    values: Values<'a>,
}

enum Values<'a> {
    Int(&'a [i32]),
    BigInt(&'a [i64]),
    /// A string column in which no value needs escaping.
    PlainText {
        offsets: &'a [i32],
        bytes: &'a [u8],
    },
    Timestamp(&'a [i64], TimestampWriter),
    Other(TypedArray<'a>),
}

impl<'a> Values<'a> {
    fn new(options: &JsonOptions, cells: TypedArray<'a>) -> Self {
        match cells {
            TypedArray::Int(array) => Self::Int(array.values()),
            TypedArray::BigInt(array) => Self::BigInt(array.values()),
            TypedArray::Text(array) => {
                let offsets = array.value_offsets();
                let bytes = array.value_data();
                let text = &bytes[offsets[0] as usize..offsets[offsets.len() - 1] as usize];
                if unescaped_prefix_length(text) == text.len() {
                    Self::PlainText { offsets, bytes }
                } else {
                    Self::Other(cells)
                }
            }
            TypedArray::Timestamp(values, per_second, zoned) => {
                Self::Timestamp(values, TimestampWriter::new(per_second, options.timestamps, zoned))
            }
            other => Self::Other(other),
        }
    }
}

impl<'a> ObjectWriter<'a> {
    /// A writer of the first `arrays`, one for each of the `keys`.
    pub(super) fn new(
        options: &'a JsonOptions,
        keys: &'a [PaddedText],
        arrays: impl IntoIterator<Item = &'a ArrayRef>,
    ) -> OperatorResult<Self> {
        let mut members = Vec::with_capacity(keys.len());
        for (key, array) in keys.iter().zip(arrays) {
            let values = Values::new(options, Column::new(array.as_ref())?.cells);
            members.push(Member { key, nulls: array.logical_nulls(), values });
        }
        Ok(Self { options, members })
    }

    /// Appends one row.
    ///
    /// # Errors
    /// When a map has a key that JSON cannot represent.
    #[inline]
    pub fn write(&mut self, row: usize, out: &mut Vec<u8>) -> OperatorResult<()> {
        let start = out.len();
        for member in &mut self.members {
            if member.nulls.as_ref().is_some_and(|nulls| nulls.is_null(row)) {
                if !self.options.ignore_null_fields {
                    member.key.append_to(out);
                    append_prefix(out, b"null", 4);
                }
                continue;
            }
            member.key.append_to(out);
            match &mut member.values {
                Values::Int(values) => write_integer(values[row].into(), out),
                Values::BigInt(values) => write_integer(values[row], out),
                Values::PlainText { offsets, bytes } => {
                    out.push(b'"');
                    append_range(out, bytes, offsets[row] as usize, offsets[row + 1] as usize);
                    out.push(b'"');
                }
                Values::Timestamp(values, writer) => writer.write(values[row], out),
                Values::Other(cells) => write_value(self.options, cells, row, out)?,
            }
        }

        // Each member was written with a leading comma. The opening brace replaces the first of these commas.
        match out.get_mut(start) {
            Some(comma) => *comma = b'{',
            None => out.push(b'{'),
        }
        out.push(b'}');
        Ok(())
    }
}

/// Splits a number below [`EIGHT_DIGIT_LIMIT`] into one digit per byte. The lowest byte holds the most
/// significant digit.
#[inline(always)]
fn split_digits(value: u64) -> u64 {
    // Each product and shift divides all lanes at once: by 100, and then by 10.
    let fours = (value / 10_000) | (value % 10_000) << 32;
    let hundreds = ((fours * 10_486) >> 20) & 0x7F_0000_007F;
    let pairs = hundreds | (fours - hundreds * 100) << 16;
    let tens = ((pairs * 103) >> 10) & 0x000F_000F_000F_000F;
    tens | (pairs - tens * 10) << 8
}

#[inline(always)]
fn append_digits(digits: u64, count: usize, out: &mut Vec<u8>) {
    append_prefix(out, &(digits | ASCII_ZEROS).to_le_bytes(), count);
}

#[inline(always)]
fn write_integer(value: i64, out: &mut Vec<u8>) {
    let write_leading = |value: u64, out: &mut Vec<u8>| {
        let digits = split_digits(value);
        let zeros = (digits | 1 << 56).trailing_zeros() as usize / 8;
        append_digits(digits >> (8 * zeros), 8 - zeros, out);
    };

    append_prefix(out, b"-", usize::from(value < 0));
    let magnitude = value.unsigned_abs();
    if magnitude < EIGHT_DIGIT_LIMIT {
        return write_leading(magnitude, out);
    }
    let upper = magnitude / EIGHT_DIGIT_LIMIT;
    if upper < EIGHT_DIGIT_LIMIT {
        write_leading(upper, out);
    } else {
        write_leading(upper / EIGHT_DIGIT_LIMIT, out);
        append_digits(split_digits(upper % EIGHT_DIGIT_LIMIT), 8, out);
    }
    append_digits(split_digits(magnitude % EIGHT_DIGIT_LIMIT), 8, out);
}

/// Writes the quoted timestamps of one column.
struct TimestampWriter {
    ticks_per_day: i64,
    nanos_per_tick: u64,
    separator: u8,
    zoned: bool,
    /// The first tick of the most recently written day.
    day_start: i128,
    /// The opening quote, that day's date and the separator.
    day_text: PaddedText,
}

impl TimestampWriter {
    fn new(per_second: i64, format: TimestampFormat, zoned: bool) -> Self {
        Self {
            ticks_per_day: 86_400 * per_second,
            nanos_per_tick: NANOS_PER_SECOND / per_second as u64,
            separator: if format == TimestampFormat::Iso8601 { b'T' } else { b' ' },
            zoned,
            day_start: i128::from(i64::MAX) + 1,
            day_text: PaddedText::default(),
        }
    }

    #[inline(always)]
    fn write(&mut self, value: i64, out: &mut Vec<u8>) {
        if !(0..self.ticks_per_day.into()).contains(&(i128::from(value) - self.day_start)) {
            self.start_day(value.div_euclid(self.ticks_per_day));
        }
        self.day_text.append_to(out);

        let nanos = (i128::from(value) - self.day_start) as u64 * self.nanos_per_tick;
        let seconds = nanos / NANOS_PER_SECOND;
        let digits = split_digits(seconds / 3600 * 1_000_000 + seconds / 60 % 60 * 1_000 + seconds % 60);
        append_prefix(out, &(digits | u64::from_le_bytes(*b"00:00:00")).to_le_bytes(), 8);

        let fraction = nanos % NANOS_PER_SECOND;
        if fraction != 0 {
            append_prefix(out, &[b'.', b'0' + (fraction / EIGHT_DIGIT_LIMIT) as u8], 2);
            let digits = split_digits(fraction % EIGHT_DIGIT_LIMIT);
            append_digits(digits, 8 - digits.leading_zeros() as usize / 8, out);
        }
        append_prefix(out, b"Z", usize::from(self.zoned));
        out.push(b'"');
    }

    #[inline(never)]
    fn start_day(&mut self, day: i64) {
        self.day_start = i128::from(day) * i128::from(self.ticks_per_day);
        self.day_text.set(|text| {
            text.push(b'"');
            write_date(day, text);
            text.push(self.separator);
        });
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use streamkeeper_types::text::time::write_timestamp;

    use super::*;

    /// Generates numbers of every length, with a bias towards round numbers and their neighbors.
    fn number_strategy() -> impl Strategy<Value = i64> {
        let rounded =
            (any::<i64>(), 0..64u32, 0..19u32, -1..=1i64).prop_map(|(value, shift, zeros, offset)| {
                ((value >> shift) / 10i64.pow(zeros) * 10i64.pow(zeros)).saturating_add(offset)
            });
        prop_oneof![20 => rounded, 1 => Just(i64::MIN), 1 => Just(i64::MAX), 4 => 86_399_998..86_400_002i64]
    }

    #[test]
    fn split_digits_is_correct_for_every_four_digit_group() {
        for value in (0..10_000).flat_map(|four| [four * 10_000 + 9_999, 99_990_000 + four]) {
            assert_eq!((split_digits(value) | ASCII_ZEROS).to_le_bytes(), format!("{value:08}").as_bytes());
        }
    }

    proptest! {
        #[test]
        fn integer_and_timestamp_fast_paths_match_the_general_formatters(
            values in proptest::collection::vec(number_strategy(), 1..50),
            per_second in proptest::sample::select(vec![1_000, 1_000_000, 1_000_000_000]),
            zoned: bool,
        ) {
            let mut writer = TimestampWriter::new(per_second, TimestampFormat::Iso8601, zoned);
            for value in values {
                let mut found = Vec::new();
                write_integer(value, &mut found);
                writer.write(value, &mut found);

                let mut expected = format!("{value}\"").into_bytes();
                write_timestamp(value, per_second, TimestampFormat::Iso8601, zoned, &mut expected);
                expected.push(b'"');
                prop_assert_eq!(String::from_utf8(found), String::from_utf8(expected));
            }
        }
    }
}
