//! Decimal numbers of any size, as text.

use streamkeeper_types::text::number::{Decimal, parse_decimal, parse_f32, parse_f64, parse_i64};

use super::Fit;

/// No database type has more digits before the point, except for PostgreSQL's `numeric`.
const MAX_WHOLE_DIGITS: i64 = 309;
const MAX_I64_DIGITS: u8 = 18;

/// A finite number such as `-12.50` or `1.5E10`.
#[derive(Clone, Copy)]
pub(crate) struct Number<'a> {
    text: &'a [u8],
    whole: &'a [u8],
    fraction: &'a [u8],
    exponent: i64,
}

/// Splits a text after its leading digits.
#[inline]
pub(super) fn split_digits(text: &[u8]) -> (&[u8], &[u8]) {
    text.split_at(text.iter().take_while(|byte| byte.is_ascii_digit()).count())
}

impl<'a> Number<'a> {
    #[inline(always)]
    pub(crate) fn parse(text: &'a [u8]) -> Option<Self> {
        let text = text.trim_ascii();
        let unsigned = if let [b'-' | b'+', rest @ ..] = text { rest } else { text };
        let (whole, rest) = split_digits(unsigned);
        let (fraction, rest) = split_digits(rest.strip_prefix(b".").unwrap_or(rest));
        let exponent = match rest {
            [] => 0,
            [b'e' | b'E', digits @ ..] => i32::try_from(parse_i64(digits)?).ok()?.into(),
            _ => return None,
        };
        (whole.len() + fraction.len() > 0).then_some(Self { text, whole, fraction, exponent })
    }

    fn digits(self) -> impl DoubleEndedIterator<Item = u8> {
        self.whole.iter().chain(self.fraction).copied()
    }

    /// The power of ten of the first digit that is not 0, if there is one.
    fn highest_power(self) -> Option<i64> {
        let zeros = self.digits().position(|digit| digit != b'0')?;
        Some(self.exponent + self.whole.len() as i64 - 1 - zeros as i64)
    }

    /// The power of ten of the last digit that is not 0, if there is one.
    fn lowest_power(self) -> Option<i64> {
        let zeros = self.digits().rev().position(|digit| digit != b'0')?;
        Some(self.exponent - self.fraction.len() as i64 + zeros as i64)
    }

    fn digit_at(self, power: i64) -> u8 {
        let index = usize::try_from(self.exponent + self.whole.len() as i64 - 1 - power);
        index.ok().and_then(|index| self.digits().nth(index)).unwrap_or(b'0')
    }

    pub(crate) fn is_zero(self) -> bool {
        self.lowest_power().is_none()
    }

    /// Whether the absolute values are equal.
    pub(crate) fn has_magnitude_of(self, other: Number<'_>) -> bool {
        let Some((lowest, highest)) = self.lowest_power().zip(self.highest_power()) else {
            return other.is_zero();
        };
        other.lowest_power() == Some(lowest)
            && other.highest_power() == Some(highest)
            && (lowest..=highest).all(|power| self.digit_at(power) == other.digit_at(power))
    }

    /// How well the number fits a type with `scale` fractional digits.
    pub(crate) fn fit_at_scale(self, scale: i64) -> Fit {
        Fit::exact_if(self.lowest_power().is_none_or(|power| power >= -scale))
    }

    /// The unscaled value, rounded half up. `None` if it exceeds the precision.
    #[inline(always)]
    pub(crate) fn to_decimal(self, precision: u8, scale: u8) -> Option<(i128, Fit)> {
        // A database prints a column's values at its scale, and most of them need no 128-bit arithmetic.
        let is_short = self.whole.len() + self.fraction.len() <= usize::from(precision.min(MAX_I64_DIGITS));
        if is_short && self.exponent == 0 && self.fraction.len() == usize::from(scale) {
            let magnitude = self.digits().fold(0, |value, digit| value * 10 + i64::from(digit - b'0'));
            let unscaled = if self.text.starts_with(b"-") { -magnitude } else { magnitude };
            return Some((unscaled.into(), Fit::Exact));
        }

        match parse_decimal(self.text, precision, scale)? {
            Decimal::Value(unscaled) => Some((unscaled, self.fit_at_scale(scale.into()))),
            Decimal::Overflow => None,
        }
    }

    /// `None` if the number has a fraction, or more than 38 digits.
    pub(crate) fn to_integer(self) -> Option<i128> {
        let (integer, fit) = self.to_decimal(38, 0)?;
        (fit == Fit::Exact).then_some(integer)
    }

    /// The nearest FLOAT. It counts as exact if it agrees with all significant digits.
    pub(crate) fn to_float(self) -> Option<(f32, Fit)> {
        let float = parse_f32(self.text).filter(|float| float.is_finite())?;
        let Some(lowest_power) = self.lowest_power() else { return Some((float, Fit::Exact)) };

        let (double, double_fit) = self.to_double()?;
        let error = (f64::from(float) - double).abs();
        let last_digit = 10_f64.powi(lowest_power.max(-300) as i32);
        Some((float, Fit::exact_if(float != 0.0 && error < 0.9 * last_digit).max(double_fit)))
    }

    /// The nearest DOUBLE. It counts as exact if the text could be that of a DOUBLE.
    pub(crate) fn to_double(self) -> Option<(f64, Fit)> {
        let double = parse_f64(self.text).filter(|double| double.is_finite())?;
        let Some(lowest_power) = self.lowest_power() else { return Some((double, Fit::Exact)) };

        let digit_count = self.highest_power()? - lowest_power + 1;
        let is_exact = match digit_count {
            ..=15 => true,
            // Java prints some large values with 18 digits.
            _ if self.exponent != 0 => digit_count <= 18,
            _ if lowest_power >= 0 => self.to_integer() == Some(double as i128),
            _ => digit_count <= 17,
        };
        Some((double, Fit::exact_if(is_exact && double != 0.0)))
    }

    /// Appends the number without an exponent, rounded half up to `scale` fractional digits.
    pub(crate) fn write_rounded(self, scale: i64, out: &mut Vec<u8>) -> Option<Fit> {
        let highest_power = self.highest_power().unwrap_or_default().max(0);
        if highest_power >= MAX_WHOLE_DIGITS {
            return None;
        }

        if self.text.starts_with(b"-") {
            out.push(b'-');
        }
        let start = out.len();
        out.extend((-scale..=highest_power).rev().map(|power| self.digit_at(power)));
        if self.digit_at(-scale - 1) >= b'5' {
            let nines = out[start..].iter().rev().take_while(|digit| **digit == b'9').count();
            let first_nine = out.len() - nines;
            out[first_nine..].fill(b'0');
            if first_nine == start {
                out.insert(start, b'1');
            } else {
                out[first_nine - 1] += 1;
            }
        }
        if scale > 0 {
            out.insert(out.len() - scale as usize, b'.');
        }
        Some(self.fit_at_scale(scale))
    }
}

#[cfg(test)]
mod tests {
    use streamkeeper_types::text::number::{write_f32, write_f64};

    use super::*;

    fn number(text: &str) -> Number<'_> {
        Number::parse(text.as_bytes()).unwrap()
    }

    #[test]
    fn short_decimals_equal_those_with_leading_zeros() {
        for text in
            ["0", "-0.00", "+7.", ".5", "-12.50", "099.9", "999999999999999999", "-99999999999999999.99"]
        {
            let padded = format!("0000000000000000000{}", text.trim_start_matches(['+', '-']));
            let sign = if text.starts_with('-') { -1 } else { 1 };
            for (precision, scale) in (2..=20).flat_map(|precision| [0, 1, 2].map(|scale| (precision, scale)))
            {
                let expected =
                    number(&padded).to_decimal(precision, scale).map(|(value, fit)| (sign * value, fit));
                assert_eq!(
                    number(text).to_decimal(precision, scale),
                    expected,
                    "{text} ({precision}, {scale})"
                );
            }
        }
    }

    #[test]
    fn rounding_carries_across_the_point() {
        for (text, expected) in
            [("-99.995", "-100.00"), ("1.5E3", "1500.00"), ("5e-3", "0.01"), ("007", "7.00")]
        {
            let mut out = Vec::new();
            number(text).write_rounded(2, &mut out).unwrap();
            assert_eq!(String::from_utf8_lossy(&out), expected);
        }
        assert_eq!(number("1e999999999").write_rounded(2, &mut Vec::new()), None);
    }

    #[test]
    fn text_of_a_floating_point_number_fits_its_own_type_exactly() {
        for bits in (1..20_000_u64).map(|step| step.wrapping_mul(0x9e37_79b9_7f4a_7c15)) {
            let mut text = Vec::new();
            let double = f64::from_bits(bits);
            write_f64(double, &mut text);
            let expected = double.is_finite().then_some((double, Fit::Exact));
            assert_eq!(Number::parse(&text).and_then(Number::to_double), expected);

            text.clear();
            let float = f32::from_bits(bits as u32);
            write_f32(float, &mut text);
            let expected = float.is_finite().then_some((float, Fit::Exact));
            assert_eq!(Number::parse(&text).and_then(Number::to_float), expected);
        }
        assert_eq!(number("16777217").to_float().unwrap().1, Fit::Rounded);
        assert_eq!(number("9007199254740993").to_double().unwrap().1, Fit::Rounded);
    }
}
