//! The encoding of the positions or match counts of a key's rows.
//!
//! One new row can change many of these numbers, so they are stored apart from the rows, whose
//! [pages](super::pages) then stay the same. Each run of equal differences between neighbors is stored as the
//! difference and the run's length. The length is omitted if only one row remains.

use std::ops::Range;

use arrow::array::{Array, Int32Array, Int32Builder};

use super::bytes::{Corrupt, read_signed, read_unsigned, write_signed, write_unsigned};

/// The number that stands for NULL.
const NULL: i64 = 1 << 31;

pub(super) fn write_numbers(numbers: &Int32Array, rows: Range<usize>, out: &mut Vec<u8>) {
    let number = |row| if numbers.is_null(row) { NULL } else { i64::from(numbers.value(row)) };
    let mut start = rows.start;
    while start < rows.end {
        let difference = number(start) - if start == rows.start { 0 } else { number(start - 1) };
        let length =
            1 + (start + 1..rows.end).take_while(|row| number(*row) - number(row - 1) == difference).count();
        write_signed(difference, out);
        if rows.end - start > 1 {
            write_unsigned(length as u64, out);
        }
        start += length;
    }
}

pub(super) fn read_numbers(
    input: &mut &[u8],
    mut count: usize,
    numbers: &mut Int32Builder,
) -> Result<(), Corrupt> {
    let mut number = 0i64;
    while count > 0 {
        let difference = read_signed(input)?;
        let length = if count > 1 { read_unsigned(input)? as usize } else { 1 };
        count = count.checked_sub(length).ok_or(Corrupt)?;
        for _ in 0..length {
            number = number.wrapping_add(difference);
            numbers.append_option(i32::try_from(number).ok());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_range_of_numbers_round_trips() {
        let numbers =
            Int32Array::from(vec![Some(1), Some(2), Some(3), None, None, Some(i32::MIN), Some(i32::MAX)]);
        for rows in (0..=numbers.len()).flat_map(|end| (0..=end).map(move |start| start..end)) {
            let mut bytes = Vec::new();
            write_numbers(&numbers, rows.clone(), &mut bytes);
            let mut input = &bytes[..];
            let mut decoded = Int32Builder::new();
            read_numbers(&mut input, rows.len(), &mut decoded).unwrap();
            assert!(
                input.is_empty() && decoded.finish() == numbers.slice(rows.start, rows.len()),
                "{rows:?}"
            );
        }
    }
}
