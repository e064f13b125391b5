//! Writes decimal digits eight at a time, as the bytes of one integer.
//!
//! A copy of variable length from a scratch buffer would cost more than computing the digits.

const GROUP_DIGITS: usize = 8;
const GROUP_LIMIT: u64 = 100_000_000;

/// Appends `value`, padded with leading zeros to `min_digits`, which is at least 1.
#[inline]
pub(super) fn write_padded(value: u64, min_digits: usize, out: &mut Vec<u8>) {
    if value < GROUP_LIMIT && min_digits <= GROUP_DIGITS {
        write_group(value, min_digits, out);
    } else {
        write_groups(value, min_digits, out);
    }
}

fn write_groups(value: u64, min_digits: usize, out: &mut Vec<u8>) {
    write_padded(value / GROUP_LIMIT, min_digits.saturating_sub(GROUP_DIGITS).max(1), out);
    write_group(value % GROUP_LIMIT, GROUP_DIGITS, out);
}

#[inline]
fn write_group(value: u64, min_digits: usize, out: &mut Vec<u8>) {
    // Each step splits every lane into a quotient and a remainder. The multipliers are 2^20 / 100 and 2^10 / 10,
    // rounded up, which is exact for lanes below 10,000 and 100.
    let fours = (value / 10_000) | ((value % 10_000) << 32);
    let hundreds = ((fours * 10_486) >> 20) & 0x7f_0000_007f;
    let twos = hundreds | ((fours - hundreds * 100) << 16);
    let tens = ((twos * 103) >> 10) & 0x000f_000f_000f_000f;
    let digits = tens | ((twos - tens * 10) << 8);
    let skipped = (digits.trailing_zeros() as usize / 8).min(GROUP_DIGITS - min_digits);
    out.extend_from_slice(&((digits >> (8 * skipped)) | u64::from_le_bytes([b'0'; 8])).to_le_bytes());
    out.truncate(out.len() - skipped);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn padded_digits_match_the_standard_library() {
        let near_powers = (0..20).flat_map(|exponent| [0, 1].map(|less| 10_u64.pow(exponent) - less));
        let in_both_lanes = (0..10_000).map(|lane| lane * 10_000 + (9_999 - lane));
        for value in near_powers.chain(in_both_lanes).chain([u64::MAX]) {
            for width in [1, 2, 8, 9, 17, 25] {
                let mut out = b"x".to_vec();
                write_padded(value, width, &mut out);
                assert_eq!(String::from_utf8(out).unwrap(), format!("x{value:0width$}"));
            }
        }
    }
}
