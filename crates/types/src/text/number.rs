//! Parses and formats integers, decimals and floating point numbers as Java does.

use std::io::Write;

use super::digits::write_padded;

/// Trims a text like Java's `String.trim`.
#[inline]
pub fn trim(mut text: &[u8]) -> &[u8] {
    while let [b'\0'..=b' ', rest @ ..] = text {
        text = rest;
    }
    while let [rest @ .., b'\0'..=b' '] = text {
        text = rest;
    }
    text
}

/// Parses a 64-bit integer: an optional sign and digits.
#[inline]
pub fn parse_i64(text: &[u8]) -> Option<i64> {
    let (negative, digits) = match text {
        [b'-', rest @ ..] => (true, rest),
        [b'+', rest @ ..] => (false, rest),
        _ => (false, text),
    };
    if digits.is_empty() {
        return None;
    }
    // Accumulate a negative value, because the negative range is larger.
    let mut value: i64 = 0;
    for byte in digits {
        let digit = byte.wrapping_sub(b'0');
        if digit > 9 {
            return None;
        }
        value = value.checked_mul(10)?.checked_sub(i64::from(digit))?;
    }
    if negative { Some(value) } else { value.checked_neg() }
}

/// Parses a double as Rust does, except that `NaN` and `Infinity` need Java's spelling, and a `d` or `f`
/// suffix is allowed.
#[inline]
pub fn parse_f64(text: &[u8]) -> Option<f64> {
    let unsigned = text.strip_prefix(b"-").or_else(|| text.strip_prefix(b"+")).unwrap_or(text);
    let negative = text.first() == Some(&b'-');
    match unsigned {
        b"NaN" => return Some(f64::NAN),
        b"Infinity" => return Some(if negative { f64::NEG_INFINITY } else { f64::INFINITY }),
        [b'0'..=b'9' | b'.', ..] => {}
        _ => return None,
    }
    let number = match text {
        [rest @ .., b'd' | b'D' | b'f' | b'F'] => rest,
        _ => text,
    };
    std::str::from_utf8(number).ok()?.parse().ok()
}

/// Parses a float with the syntax of [`parse_f64`]. The text is rounded directly to `f32`, not via `f64`.
#[inline]
pub fn parse_f32(text: &[u8]) -> Option<f32> {
    let double = parse_f64(text)?;
    if !double.is_finite() || double == 0.0 {
        return Some(double as f32);
    }
    let number = match text {
        [rest @ .., b'd' | b'D' | b'f' | b'F'] => rest,
        _ => text,
    };
    std::str::from_utf8(number).ok()?.parse().ok()
}

/// The result of parsing a well-formed decimal at a given precision and scale.
#[derive(Debug, PartialEq, Eq)]
pub enum Decimal {
    /// The unscaled value, rounded half up.
    Value(i128),
    /// The number has more digits before the point than the type allows. Flink returns NULL in this case.
    Overflow,
}

/// Parses a decimal with an optional exponent, as Java's `BigDecimal` does.
pub fn parse_decimal(text: &[u8], precision: u8, scale: u8) -> Option<Decimal> {
    let (negative, rest) = match text {
        [b'-', rest @ ..] => (true, rest),
        [b'+', rest @ ..] => (false, rest),
        _ => (false, text),
    };
    let (mantissa, exponent) = match rest.iter().position(|b| matches!(b, b'e' | b'E')) {
        Some(at) => (&rest[..at], parse_i64(&rest[at + 1..]).filter(|e| e.unsigned_abs() <= 1 << 31)?),
        None => (rest, 0),
    };
    let point = mantissa.iter().position(|b| *b == b'.').unwrap_or(mantissa.len());
    let fraction = mantissa.get(point + 1..).unwrap_or_default();
    if mantissa.len() <= usize::from(point < mantissa.len()) {
        return None;
    }
    if !mantissa[..point].iter().chain(fraction).all(u8::is_ascii_digit) {
        return None;
    }

    // Use the digits down to the scale. The next one decides the rounding.
    let significant = point as i64 + exponent + i64::from(scale);
    let digits = mantissa[..point].iter().chain(fraction).map(|b| i128::from(b - b'0'));
    let count = (point + fraction.len()) as i64;
    let limit = 10i128.pow(u32::from(precision));
    let mut value: i128 = 0;
    for (i, digit) in (0i64..).zip(digits) {
        if i < significant {
            value = value.saturating_mul(10).saturating_add(digit);
            if value >= limit {
                return Some(Decimal::Overflow);
            }
        } else {
            if i == significant && digit >= 5 {
                value += 1;
            }
            break;
        }
    }

    if value != 0 {
        for _ in count..significant {
            value = value.saturating_mul(10);
            if value >= limit {
                return Some(Decimal::Overflow);
            }
        }
    }
    if value >= limit {
        return Some(Decimal::Overflow);
    }
    Some(Decimal::Value(if negative { -value } else { value }))
}

/// The decimal digits of an unsigned integer.
struct Digits {
    buffer: [u8; 40],
    start: usize,
}

impl Digits {
    #[inline]
    fn new(mut value: u128) -> Self {
        let mut buffer = [b'0'; 40];
        let mut start = 40;
        // 128-bit division is much slower, so use it only until the value fits in 64 bits.
        while value > u128::from(u64::MAX) {
            start -= 1;
            buffer[start] += (value % 10) as u8;
            value /= 10;
        }
        let mut value = value as u64;
        loop {
            let pair = (value % 100) as u8;
            value /= 100;
            start -= 2;
            buffer[start..start + 2].copy_from_slice(&[b'0' + pair / 10, b'0' + pair % 10]);
            if value == 0 {
                return Self { buffer, start: start + usize::from(pair < 10) };
            }
        }
    }

    #[inline]
    fn as_bytes(&self) -> &[u8] {
        &self.buffer[self.start..]
    }
}

/// Appends an integer.
#[inline]
pub fn write_i64(value: i64, out: &mut Vec<u8>) {
    if value < 0 {
        out.push(b'-');
    }
    write_padded(value.unsigned_abs(), 1, out);
}

/// Appends a double as Java's `Double.toString`.
pub fn write_f64(value: f64, out: &mut Vec<u8>) {
    write_float(value, (1e-3..1e7).contains(&value.abs()), f64::MANTISSA_DIGITS, out);
}

/// Appends a double in human-readable form: without an exponent, unless it is very large or very small.
pub fn write_plain_f64(value: f64, out: &mut Vec<u8>) {
    if !value.is_finite() || !(1e-9..1e18).contains(&value.abs()) {
        return write_f64(value, out);
    }
    let start = out.len();
    let _ = write!(out, "{value}");
    if !out[start..].contains(&b'.') {
        out.extend_from_slice(b".0");
    }
}

/// Appends a float as Java's `Float.toString`.
pub fn write_f32(value: f32, out: &mut Vec<u8>) {
    write_float(value, (1e-3..1e7).contains(&value.abs()), f32::MANTISSA_DIGITS, out);
}

/// Appends the shortest digits of `value`, in scientific notation unless it `is_plain`.
fn write_float<F>(value: F, is_plain: bool, mantissa_digits: u32, out: &mut Vec<u8>)
where
    F: Copy + Into<f64> + std::fmt::Display + std::fmt::UpperExp,
{
    let wide: f64 = value.into();
    if !wide.is_finite() || wide == 0.0 {
        return out.extend_from_slice(zero_or_non_finite_text(wide));
    }
    let start = out.len();
    if is_plain {
        let _ = write!(out, "{value}");
        if !out[start..].contains(&b'.') {
            out.extend_from_slice(b".0");
        }
    } else if !write_large_integer(wide, mantissa_digits, out) {
        let _ = write!(out, "{value:E}");
        ensure_fraction_digit(out, start);
    }
    break_tie_to_even(wide, &mut out[start..]);
}

/// Appends a value from 2^`precision` up to 2^63 as Java 17 does, and returns false for any other.
///
/// Java 17 does not look for the shortest digits of such a value. It takes the integer's digits, and rounds
/// off the low digits that fall within a quarter of the gap between adjacent floating-point numbers.
fn write_large_integer(value: f64, precision: u32, out: &mut Vec<u8>) -> bool {
    let integer = value.abs() as u64;
    if !(1 << precision..1 << 63).contains(&integer) {
        return false;
    }

    let quarter_gap = (1_u64 << (integer.ilog2() - precision)) / 2;
    let unit = 10_u64.pow(quarter_gap.checked_ilog10().unwrap_or(0));
    let digits = Digits::new(((integer + unit / 2) / unit * unit).into());
    let digits = digits.as_bytes();
    let length = digits.iter().rposition(|digit| *digit != b'0').map_or(0, |last| last + 1).max(2);

    if value < 0.0 {
        out.push(b'-');
    }
    out.extend_from_slice(&[digits[0], b'.']);
    out.extend_from_slice(&digits[1..length]);
    let _ = write!(out, "E{}", digits.len() - 1);
    true
}

/// Breaks a rounding tie as Java does. If `value` lies halfway between two shortest representations, Rust
/// picks the larger one and Java the even one.
///
/// A binary fraction of n bits has n decimals and ends in 25 or 75, so only a final 3 can be affected.
fn break_tie_to_even(value: f64, text: &mut [u8]) {
    let end = text.iter().rposition(|byte| *byte == b'E').unwrap_or(text.len());
    let fraction = value.to_bits() & ((1 << 52) - 1);
    // Leave a power of two unchanged: the gap to the next lower double is narrower, so the smaller text would
    // parse as another value.
    if text[end - 1] != b'3' || fraction == 0 {
        return;
    }
    let fraction_bits =
        1075 - ((value.to_bits() >> 52) & 0x7ff) as i64 - i64::from(fraction.trailing_zeros());
    let digits = text[..end].iter().rev().take_while(|byte| **byte != b'.').count() as i64;
    let decimals = digits - text.get(end + 1..).and_then(parse_i64).unwrap_or(0);
    if fraction_bits >= 2 && fraction_bits == decimals + 1 {
        text[end - 1] = b'2';
    }
}

/// Adds `.0` to a mantissa without a fraction: `1E10` becomes `1.0E10`.
fn ensure_fraction_digit(out: &mut Vec<u8>, start: usize) {
    let text = &out[start..];
    if !text.contains(&b'.')
        && let Some(at) = text.iter().position(|b| *b == b'E')
    {
        let exponent = out.split_off(start + at);
        out.extend_from_slice(b".0");
        out.extend_from_slice(&exponent);
    }
}

fn zero_or_non_finite_text(value: f64) -> &'static [u8] {
    if value.is_nan() {
        b"NaN"
    } else if value == 0.0 {
        if value.is_sign_negative() { b"-0.0" } else { b"0.0" }
    } else if value < 0.0 {
        b"-Infinity"
    } else {
        b"Infinity"
    }
}

/// Appends a decimal with all digits of its scale and no exponent.
pub fn write_decimal_plain(unscaled: i128, scale: i32, out: &mut Vec<u8>) {
    if unscaled < 0 {
        out.push(b'-');
    }

    // Fast path for a magnitude that fits in 64 bits.
    if let (Ok(magnitude), 1..=19) = (u64::try_from(unscaled.unsigned_abs()), scale) {
        let unit = 10_u64.pow(scale.unsigned_abs());
        write_padded(magnitude / unit, 1, out);
        out.push(b'.');
        return write_padded(magnitude % unit, scale as usize, out);
    }

    let digits = Digits::new(unscaled.unsigned_abs());
    let digits = digits.as_bytes();
    if scale <= 0 {
        out.extend_from_slice(digits);
        if unscaled != 0 {
            out.resize(out.len() + scale.unsigned_abs() as usize, b'0');
        }
        return;
    }

    let (whole, fraction) = digits.split_at(digits.len().saturating_sub(scale as usize));
    out.extend_from_slice(if whole.is_empty() { b"0" } else { whole });
    out.push(b'.');
    out.resize(out.len() + scale as usize - fraction.len(), b'0');
    out.extend_from_slice(fraction);
}

/// Appends a decimal as Java's `BigDecimal.toString`: with an exponent when the scale is negative or the number is
/// smaller than 10⁻⁶.
pub fn write_decimal_java(unscaled: i128, scale: i32, out: &mut Vec<u8>) {
    let digits = Digits::new(unscaled.unsigned_abs());
    let digits = digits.as_bytes();
    let exponent = digits.len() as i64 - 1 - i64::from(scale);
    if scale >= 0 && exponent >= -6 {
        return write_decimal_plain(unscaled, scale, out);
    }
    if unscaled < 0 {
        out.push(b'-');
    }
    out.extend_from_slice(&digits[..1]);
    if digits.len() > 1 {
        out.push(b'.');
        out.extend_from_slice(&digits[1..]);
    }
    if exponent != 0 {
        let _ = write!(out, "E{exponent:+}");
    }
}

/// The same number with all trailing zeros of the unscaled value moved into the scale; zero has scale 0.
#[inline]
pub fn strip_trailing_zeros(mut unscaled: i128, mut scale: i32) -> (i128, i32) {
    if unscaled == 0 {
        return (0, 0);
    }
    if let Ok(mut small) = i64::try_from(unscaled) {
        while small % 10 == 0 {
            small /= 10;
            scale -= 1;
        }
        return (small.into(), scale);
    }
    while unscaled % 10 == 0 {
        unscaled /= 10;
        scale -= 1;
    }
    (unscaled, scale)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decimal_beyond_128_bits_overflows_instead_of_wrapping() {
        for text in ["9".repeat(39), format!("4{}", "0".repeat(38)), "2e38".to_owned(), "-35e37".to_owned()] {
            assert_eq!(parse_decimal(text.as_bytes(), 38, 0), Some(Decimal::Overflow), "{text}");
        }
        assert_eq!(parse_decimal(b"400000000", 38, 30), Some(Decimal::Overflow));
    }

    #[test]
    fn digits_match_the_standard_library() {
        let powers = (0..39).map(|exponent| 10u128.pow(exponent)).chain((0..128).map(|shift| 1 << shift));
        for value in powers.flat_map(|power| [power - 1, power, power + 1]).chain([u128::MAX]) {
            assert_eq!(Digits::new(value).as_bytes(), value.to_string().as_bytes());
        }
    }

    fn text(write: impl FnOnce(&mut Vec<u8>)) -> String {
        let mut out = Vec::new();
        write(&mut out);
        String::from_utf8(out).unwrap()
    }

    /// The texts are from Java 17's `toString`.
    #[test]
    fn large_floats_and_rounding_ties_are_formatted_as_in_java_17() {
        assert_eq!(text(|out| write_f32(1_437_982.0 + 0.25, out)), "1437982.2");
        assert_eq!(text(|out| write_f64(-1_934_672_269_580_607.0 - 0.25, out)), "-1.9346722695806072E15");
        for expected in [
            "4.82E16",
            "4.7297520516942648E16",
            "1.40344730309836826E18",
            "1.755013942355065E16",
            "8.8789736062120474E17",
            "9.4538096987687334E17",
            "1.05E18",
            "-1.0E17",
        ] {
            assert_eq!(text(|out| write_f64(expected.parse().unwrap(), out)), expected);
        }
        for expected in [
            "9.3209598E11",
            "3.14999992E10",
            "3.27680189E13",
            "4.82E16",
            "4.729752E16",
            "1.40344729E18",
            "1.88925968E11",
            "8.3299998E11",
        ] {
            assert_eq!(text(|out| write_f32(expected.parse().unwrap(), out)), expected);
        }
    }

    #[test]
    fn integers_are_parsed_up_to_their_limits() {
        assert_eq!(parse_i64(b"9223372036854775807"), Some(i64::MAX));
        assert_eq!(parse_i64(b"-9223372036854775808"), Some(i64::MIN));
        assert_eq!(parse_i64(b"9223372036854775808"), None);
        assert_eq!(parse_i64(b"+7"), Some(7));
        for bad in ["", "-", "1.0", "1e3", "0x1", " 1"] {
            assert_eq!(parse_i64(bad.as_bytes()), None, "{bad}");
        }
        assert_eq!(text(|o| write_i64(i64::MIN, o)), i64::MIN.to_string());
        assert_eq!(text(|o| write_i64(0, o)), "0");
    }

    #[test]
    fn doubles_are_parsed_and_formatted_as_in_java() {
        for (value, expected) in [
            (1.0, "1.0"),
            (-0.0, "-0.0"),
            (0.001, "0.001"),
            (0.0001, "1.0E-4"),
            (1e7, "1.0E7"),
            (9_999_999.0, "9999999.0"),
            (12_345_678.9, "1.23456789E7"),
            (37.333_333_333_333_336, "37.333333333333336"),
            (f64::NEG_INFINITY, "-Infinity"),
            (f64::NAN, "NaN"),
        ] {
            assert_eq!(text(|o| write_f64(value, o)), expected);
        }

        assert_eq!(text(|o| write_f32(0.1, o)), "0.1");
        assert_eq!(text(|o| write_plain_f64(124_995_000.0, o)), "124995000.0");
        assert_eq!(text(|o| write_plain_f64(-0.000_01, o)), "-0.00001");
        assert_eq!(text(|o| write_plain_f64(1e300, o)), "1.0E300");
        assert_eq!(text(|o| write_plain_f64(0.0, o)), "0.0");

        assert_eq!(parse_f64(b"1.5d"), Some(1.5));
        assert_eq!(parse_f64(b"-Infinity"), Some(f64::NEG_INFINITY));
        for bad in ["inf", "nan", "", "-", "1,5", "infinity"] {
            assert_eq!(parse_f64(bad.as_bytes()), None, "{bad}");
        }
    }

    #[test]
    fn decimals_round_half_up_and_overflow() {
        let parse = |text: &str| parse_decimal(text.as_bytes(), 5, 2);
        assert_eq!(parse("1.005"), Some(Decimal::Value(101)));
        assert_eq!(parse("-1.004"), Some(Decimal::Value(-100)));
        assert_eq!(parse("12e1"), Some(Decimal::Value(12000)));
        assert_eq!(parse(".5"), Some(Decimal::Value(50)));
        assert_eq!(parse("5."), Some(Decimal::Value(500)));
        assert_eq!(parse("999.999"), Some(Decimal::Overflow));
        assert_eq!(parse("1000"), Some(Decimal::Overflow));
        assert_eq!(parse("1e-30"), Some(Decimal::Value(0)));
        assert_eq!(parse("0e99"), Some(Decimal::Value(0)));
        assert_eq!(parse("1e999999999"), Some(Decimal::Overflow));
        for bad in ["", ".", "1e-9223372036854775808", "1.2.3", "1e", "a", "--1"] {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn decimals_are_formatted_as_in_java() {
        assert_eq!(text(|o| write_decimal_plain(-5, 3, o)), "-0.005");
        assert_eq!(text(|o| write_decimal_java(5, 8, o)), "5E-8");
        assert_eq!(text(|o| write_decimal_java(1, -2, o)), "1E+2");
        assert_eq!(text(|o| write_decimal_java(208_840, 3, o)), "208.840");
        assert_eq!(strip_trailing_zeros(100_000, 3), (1, -2));
        assert_eq!(strip_trailing_zeros(208_840, 3), (20884, 2));
    }
}
