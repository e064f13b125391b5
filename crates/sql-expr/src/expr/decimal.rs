//! Arithmetic on unscaled decimal values.
//!
//! Invariant: a result that overflows its precision is `None`.

use arrow::array::Decimal128Array;
use arrow::datatypes::i256;

/// All powers of ten that an `i128` can hold.
static POWERS_OF_TEN: [i128; 39] = {
    let mut powers = [1; 39];
    let mut n = 1;
    while n < powers.len() {
        powers[n] = powers[n - 1] * 10;
        n += 1;
    }
    powers
};

#[inline]
fn checked_pow10(n: u32) -> Option<i128> {
    POWERS_OF_TEN.get(n as usize).copied()
}

#[inline]
pub fn pow10(n: u32) -> i128 {
    checked_pow10(n).unwrap_or(i128::MAX)
}

/// Computes `a * b`. The product of two 64-bit factors takes one instruction and cannot overflow.
#[inline]
fn checked_product(a: i128, b: i128) -> Option<i128> {
    match (i64::try_from(a), i64::try_from(b)) {
        (Ok(a), Ok(b)) => Some(i128::from(a) * i128::from(b)),
        _ => a.checked_mul(b),
    }
}

/// `value / divisor`, rounded half away from zero. Operands of 64 bits are divided in hardware.
#[inline]
fn rounded_quotient(value: i128, divisor: i128) -> Option<i128> {
    let a = value.unsigned_abs();
    let b = divisor.unsigned_abs();
    let quotient = match (u64::try_from(a), u64::try_from(b)) {
        (Ok(a), Ok(b)) => u128::from(a.checked_div(b)?),
        _ => a.checked_div(b)?,
    };
    let remainder = a - quotient * b;
    let rounded = i128::try_from(quotient + u128::from(remainder >= b - remainder)).ok()?;
    Some(if (value < 0) == (divisor < 0) { rounded } else { -rounded })
}

/// Computes `x op y` as a DECIMAL of the given precision and scale. Each operand is an unscaled value and its
/// scale. `op` is one of `+ - * / %`, and a divisor must not be zero.
#[inline]
pub fn apply(op: char, x: (i128, u32), y: (i128, u32), (precision, scale): (u8, u8)) -> Option<i128> {
    let common_scale = x.1.max(y.1);
    let scale = u32::from(scale);
    let aligned = |f: fn(i128, i128) -> Option<i128>| {
        rescale(f(rescale(x.0, x.1, common_scale)?, rescale(y.0, y.1, common_scale)?)?, common_scale, scale)
    };
    let result = match op {
        '*' => multiply(x.0, y.0, x.1 + y.1, scale),
        '/' => divide(x, y, scale),
        '+' => aligned(i128::checked_add),
        '-' => aligned(i128::checked_sub),
        _ => aligned(i128::checked_rem),
    };
    result.filter(|value| fits(*value, precision))
}

/// Whether `value` has at most `precision` digits.
#[inline]
pub(crate) fn fits(value: i128, precision: u8) -> bool {
    value.unsigned_abs() < pow10(u32::from(precision)).unsigned_abs()
}

/// Converts an unscaled value from scale `from` to scale `to`, rounding half up.
#[inline]
pub(crate) fn rescale(value: i128, from: u32, to: u32) -> Option<i128> {
    if to >= from {
        return checked_product(value, checked_pow10(to - from)?);
    }
    checked_pow10(from - to).map_or(Some(0), |divisor| rounded_quotient(value, divisor))
}

/// Applies [`rescale`] to a whole column, without a branch per row. Returns `None` unless all values fit in
/// 63 bits and all results fit in `precision` digits.
pub(crate) fn rescale_narrow(
    values: &Decimal128Array,
    (from, to): (u32, u32),
    precision: u8,
) -> Option<Decimal128Array> {
    let unit = 10_i64.checked_pow(from.abs_diff(to))?;
    let largest = values.values().iter().fold(0, |largest, value| value.unsigned_abs().max(largest));
    let largest = i128::try_from(largest).ok().filter(|largest| *largest < 1 << 62)?;
    // Check only the largest magnitude: if it fits, every value does.
    rescale(largest, from, to).filter(|result| fits(*result, precision))?;

    let rounded = |value: i64, unit: i64| i128::from((value + value.signum() * (unit / 2)) / unit);
    let results: Decimal128Array = match (to >= from, unit) {
        (true, _) => values.unary(|value| i128::from(value as i64) * i128::from(unit)),
        // Special-case common divisors, because division by a constant compiles to a multiplication.
        (false, 10) => values.unary(|value| rounded(value as i64, 10)),
        (false, 100) => values.unary(|value| rounded(value as i64, 100)),
        (false, _) => values.unary(|value| rounded(value as i64, unit)),
    };
    results.with_precision_and_scale(precision, to as i8).ok()
}

fn round_to_i128(value: i256, divisor_digits: u32) -> Option<i128> {
    let mut divisor = i256::ONE;
    for _ in 0..divisor_digits {
        divisor = divisor.checked_mul(i256::from_i128(10))?;
    }
    divide_half_up(value, divisor)
}

fn divide_half_up(value: i256, divisor: i256) -> Option<i128> {
    let quotient = value.checked_div(divisor)?;
    let remainder = value.checked_rem(divisor)?;
    let doubled = remainder.wrapping_abs().checked_mul(i256::from_i128(2))?;
    let negative = value.is_negative() != divisor.is_negative();
    let step = if doubled < divisor.wrapping_abs() {
        i256::ZERO
    } else if negative {
        i256::MINUS_ONE
    } else {
        i256::ONE
    };
    quotient.checked_add(step)?.to_i128()
}

/// Computes `a * b`, and converts the product from scale `product_scale` to `scale`.
#[inline]
fn multiply(a: i128, b: i128, product_scale: u32, scale: u32) -> Option<i128> {
    match checked_product(a, b) {
        Some(product) if product_scale == scale => Some(product),
        Some(product) => rescale(product, product_scale, scale),
        None => {
            let product = i256::from_i128(a).checked_mul(i256::from_i128(b))?;
            round_to_i128(product, product_scale.saturating_sub(scale))
        }
    }
}

/// Computes `a / b` at `scale`. Each operand is an unscaled value and its scale. `b` must not be zero.
pub fn divide(a: (i128, u32), b: (i128, u32), scale: u32) -> Option<i128> {
    // a / 10^s1 / (b / 10^s2) * 10^scale
    let exponent = i64::from(scale) + i64::from(b.1) - i64::from(a.1);
    let factor = checked_pow10(exponent.unsigned_abs() as u32);
    let narrow = factor.and_then(|factor| {
        if exponent > 0 {
            rounded_quotient(checked_product(a.0, factor)?, b.0)
        } else {
            rounded_quotient(a.0, checked_product(b.0, factor)?)
        }
    });
    narrow.or_else(|| divide_wide(a.0, b.0, exponent))
}

/// Computes `a * 10^exponent / b` in 256 bits, rounded half up.
fn divide_wide(a: i128, b: i128, exponent: i64) -> Option<i128> {
    let mut value = i256::from_i128(a);
    let mut divisor = i256::from_i128(b);
    for _ in 0..exponent.unsigned_abs() {
        if exponent > 0 {
            value = value.checked_mul(i256::from_i128(10))?;
        } else {
            divisor = divisor.checked_mul(i256::from_i128(10))?;
        }
    }
    divide_half_up(value, divisor)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Generates unscaled values of all magnitudes up to 38 digits.
    fn unscaled() -> impl Strategy<Value = i128> {
        (any::<i128>(), 1u32..=38).prop_map(|(value, digits)| value % pow10(digits))
    }

    proptest! {
        #[test]
        fn rescaling_a_column_matches_rescaling_each_value(
            values in [unscaled().boxed(), (-300_i128..300).prop_map(|value| value * 5).boxed()],
            scales in (0u32..20, 0u32..20),
            precision in 20u8..=38,
        ) {
            if let Some(results) = rescale_narrow(&values.to_vec().into(), scales, precision) {
                let expected = values.map(|value| rescale(value, scales.0, scales.1).filter(|v| fits(*v, precision)));
                prop_assert_eq!(results.iter().collect::<Vec<_>>(), expected);
            }
        }

        #[test]
        fn fast_path_agrees_with_256_bit_arithmetic(a in unscaled(), b in unscaled(), scales in [0u32..20, 0u32..20, 0u32..20]) {
            let [first, second, scale] = scales;
            for b in [b, 2, -8, 1 << 63].into_iter().filter(|b| *b != 0) {
                let up = i64::from(scale + second) - i64::from(first);
                prop_assert_eq!(divide((a, first), (b, second), scale), divide_wide(a, b, up));
                let wide = i256::from_i128(a).wrapping_mul(i256::from_i128(b));
                prop_assert_eq!(multiply(a, b, scale + first, scale), round_to_i128(wide, first));
            }
        }
    }
}
