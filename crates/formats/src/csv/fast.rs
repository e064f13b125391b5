//! The CSV fast path: parses fields in their usual form while scanning for their end.
//!
//! Invariant: it appends exactly what the slow path would. When in doubt it appends nothing, and the slow
//! path decides.

use super::CsvOptions;
use super::ends::FieldEndFinder;
use crate::column::Column;
use crate::value_types::calendar_date;

/// The fast path's state, and what the table's options allow it to parse.
pub(super) struct CsvFastPath {
    delimiter: u8,
    /// A field that begins with it is quoted.
    quote: Option<u8>,
    /// Numbers and times look like nothing else: not like a null literal, and no special character is one of theirs.
    numbers: bool,
    /// No escape character can change what a text is.
    texts: bool,
    dates: DateCache,
    ends: FieldEndFinder,
}

/// The last date seen: rows close to each other mostly share it.
struct DateCache {
    text: [u8; 10],
    days: i64,
}

fn is_of_numbers(byte: u8) -> bool {
    byte.is_ascii_digit() || matches!(byte, b'-' | b'+' | b'.' | b':' | b' ')
}

impl CsvFastPath {
    pub(super) fn new(options: &CsvOptions) -> Self {
        let null = options.null_literal.as_ref().and_then(|text| text.first().copied());
        let special = [Some(options.delimiter), options.quote, options.escape, null];
        let has_numeric_marker = options
            .missing_values
            .iter()
            .flatten()
            .any(|marker| marker.ends_with(|c: char| c.is_ascii_digit()));
        Self {
            delimiter: options.delimiter,
            quote: options.quote,
            numbers: !has_numeric_marker && !special.into_iter().flatten().any(is_of_numbers),
            texts: options.escape.is_none() && !options.trims,
            dates: DateCache { text: *b"1970-01-01", days: 0 },
            ends: FieldEndFinder::new(options.delimiter),
        }
    }

    /// To be called before other bytes are read.
    pub(super) fn restart(&mut self) {
        self.ends.restart();
    }

    /// Parses the fields from `at` on into these columns, up to the last column, a field that no delimiter follows, or one that needs the slow path. Returns
    /// how many fields come before that one, where it begins, and what [`CsvFastPath::field`] says of it.
    // By itself the loop has the registers, which it would otherwise share with all that is rare in a record.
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
        let delimiter = self.delimiter;
        match column {
            None => self.text(bytes, at),
            Some(Column::Text(c)) => {
                let end = self.text(bytes, at)?;
                let value = &bytes[at..end];
                if null_literal == Some(value) {
                    return None;
                }
                c.push(value);
                Some(end)
            }
            Some(Column::BigInt(c)) if self.numbers => {
                let (value, end) = fast_integer(bytes, at, delimiter)?;
                c.values.push(value);
                Some(end)
            }
            Some(Column::Int(c)) if self.numbers => {
                let (value, end) = fast_integer(bytes, at, delimiter)?;
                c.values.push(i32::try_from(value).ok()?);
                Some(end)
            }
            Some(Column::Timestamp { values, per_second, zoned: false }) if self.numbers => {
                let (value, end) = fast_timestamp(&mut self.dates, bytes, at, delimiter, *per_second)?;
                values.values.push(value);
                Some(end)
            }
            _ => None,
        }
    }

    /// Where a text without quotes ends.
    #[inline(always)]
    fn text(&mut self, bytes: &[u8], at: usize) -> Option<usize> {
        if !self.texts || self.quote == Some(*bytes.get(at)?) {
            return None;
        }
        self.ends.next(bytes, at)
    }
}

#[inline(always)]
fn ends_field(byte: u8, delimiter: u8) -> bool {
    byte == delimiter || byte == b'\n' || byte == b'\r'
}

#[inline(always)]
fn fast_integer(bytes: &[u8], at: usize, delimiter: u8) -> Option<(i64, usize)> {
    let field = bytes.get(at..)?;
    if let Some((value, length)) = field.first_chunk().and_then(|field| short_integer(field, delimiter)) {
        return Some((value, at + length));
    }
    let negative = *field.first()? == b'-';
    let digits = &field[usize::from(negative)..];
    let mut value = 0i64;
    // Eighteen digits cannot overflow.
    for (i, byte) in digits.iter().take(19).enumerate() {
        let digit = byte.wrapping_sub(b'0');
        if digit > 9 {
            // Of 007 somebody may want to know that it is none of the numbers that are written so.
            if i == 0 || !ends_field(*byte, delimiter) || (i > 1 && digits[0] == b'0') {
                return None;
            }
            let value = if negative { -value } else { value };
            return Some((value, at + usize::from(negative) + i));
        }
        if i == 18 {
            return None;
        }
        value = value * 10 + i64::from(digit);
    }
    None
}

/// A number of up to eight digits that begins some bytes, and how many these are. A loop over them would have to guess where it ends.
#[inline(always)]
fn short_integer(field: &[u8; 9], delimiter: u8) -> Option<(i64, usize)> {
    const EACH: u64 = u64::from_le_bytes([1; 8]);
    let digits = u64::from_le_bytes(*field.first_chunk()?) ^ (EACH * u64::from(b'0'));
    // The highest bit of each byte above 9. What one of them carries over is behind the first.
    let others = (digits.wrapping_add(EACH * 0x76) | digits) & (EACH * 0x80);
    let length = others.trailing_zeros() as usize / 8;
    if length == 0 || !ends_field(field[length], delimiter) || (field[0] == b'0' && length > 1) {
        return None;
    }
    // Zeros come before them; then each two neighbours become one number, three times.
    let digits = digits << (64 - 8 * length);
    let pairs = (digits * 10 + (digits >> 8)) & 0x00FF_00FF_00FF_00FF;
    let fours = (pairs * 100 + (pairs >> 16)) & 0x0000_FFFF_0000_FFFF;
    Some((((fours & 0xFFFF) * 10_000 + (fours >> 32)) as i64, length))
}

#[inline(always)]
fn two_digits(field: &[u8; 20], at: usize) -> Option<i64> {
    let (tens, ones) = (field[at].wrapping_sub(b'0'), field[at + 1].wrapping_sub(b'0'));
    (tens <= 9 && ones <= 9).then_some(i64::from(tens) * 10 + i64::from(ones))
}

/// `yyyy-MM-dd HH:mm:ss`, with up to nine digits of fraction.
#[inline(always)]
fn fast_timestamp(
    dates: &mut DateCache,
    bytes: &[u8],
    at: usize,
    delimiter: u8,
    per_second: i64,
) -> Option<(i64, usize)> {
    let field: &[u8; 20] = bytes.get(at..at + 20)?.try_into().ok()?;
    if field[..10] != dates.text {
        let days = calendar_date(&field[..10])?;
        dates.text.copy_from_slice(&field[..10]);
        dates.days = days;
    }
    if field[10] != b' ' || field[13] != b':' || field[16] != b':' {
        return None;
    }
    let (hour, minute, second) = (two_digits(field, 11)?, two_digits(field, 14)?, two_digits(field, 17)?);
    if hour > 23 || minute > 59 || second > 59 {
        return None;
    }
    let seconds = dates.days * 86_400 + hour * 3600 + minute * 60 + second;
    if ends_field(field[19], delimiter) {
        return Some((seconds.checked_mul(per_second)?, at + 19));
    }
    if field[19] != b'.' {
        return None;
    }
    let mut unit = per_second;
    let mut fraction = 0;
    for (i, byte) in bytes[at + 20..].iter().take(10).enumerate() {
        let digit = byte.wrapping_sub(b'0');
        if digit > 9 {
            if !ends_field(*byte, delimiter) {
                return None;
            }
            return Some((seconds.checked_mul(per_second)?.checked_add(fraction)?, at + 20 + i));
        }
        unit /= 10;
        if unit == 0 {
            return None;
        }
        fraction += i64::from(digit) * unit;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_is_the_same_with_few_and_with_many_bytes_behind_it() {
        let numbers =
            (1..=18).flat_map(|length| ["9".repeat(length), "102345678901234567"[..length].to_owned()]);
        for text in numbers.chain(["0", "-5", "-12345678"].map(String::from)) {
            for end in [",", "\n", ",9999999999", "\r\nüüüüü"] {
                let expected = text.parse().ok().map(|value| (value, 1 + text.len()));
                assert_eq!(fast_integer(format!(",{text}{end}").as_bytes(), 1, b','), expected, "{text}");
            }
        }
        for text in ["", "007", "00", "1.5", "12/", "12:", "1ü", "ü", "+1", " 1", "12345678x"] {
            assert_eq!(fast_integer(format!("{text},1234567890").as_bytes(), 0, b','), None, "{text}");
        }
    }
}
