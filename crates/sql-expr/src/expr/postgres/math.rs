//! PostgreSQL's arithmetic and mathematical functions.
//!
//! Invariant: overflow, division by zero and an argument outside of a function's domain are errors.

use std::cmp::Ordering;

use arrow::array::ArrayRef;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_types::schema::TypeKind;

use super::kernel::{Numeric, Result, fail, numeric_overflow_error, out_of_range};
use super::table::{DOUBLE, FIRST_ARGUMENT_TYPE, INTEGER, Overload, ResultTypeRule, overload};
use super::types::{MIN_SCALE, PgType, decimal, literal_integer, max_digits};
use crate::expr::decimal::{apply, divide, pow10};
use crate::expr::eval::Args;
use crate::expr::integers::{checked_operator, remainder};
use crate::expr::types::exact_digits;
use crate::expr::{EvalError, ScalarExpr};

/// The scale of a quotient, if its integer digits leave enough precision.
const QUOTIENT_SCALE: u32 = 20;

const WIDEST_INTEGER: ResultTypeRule =
    ResultTypeRule::Derived(|args| args.iter().map(PgType::of_expr).max().unwrap_or(PgType::Integer).kind());
const SUM_TYPE: ResultTypeRule =
    ResultTypeRule::Derived(|args| decimal_result(args, |a, b| (a.0.max(b.0) + 1, a.1.max(b.1))));
const PRODUCT_TYPE: ResultTypeRule =
    ResultTypeRule::Derived(|args| decimal_result(args, |a, b| (a.0 + b.0, a.1 + b.1)));
const REMAINDER_TYPE: ResultTypeRule =
    ResultTypeRule::Derived(|args| decimal_result(args, |a, b| (a.0.min(b.0), a.1.max(b.1))));
const QUOTIENT_TYPE: ResultTypeRule = ResultTypeRule::Derived(|args| {
    decimal_result(args, |a, b| ((a.0 + b.1).min(20), QUOTIENT_SCALE.max(a.1)))
});
const MEAN_TYPE: ResultTypeRule =
    ResultTypeRule::Derived(|args| decimal(38, max_digits(&args[0]).1.max(MIN_SCALE)));
const INTEGRAL_TYPE: ResultTypeRule = ResultTypeRule::Derived(|args| decimal(max_digits(&args[0]).0 + 1, 0));
const ROUNDED_TYPE: ResultTypeRule = ResultTypeRule::Derived(|args| {
    let (whole, scale) = max_digits(&args[0]);
    let places = literal_integer(&args[1]).map_or(scale, |places| places.clamp(0, 38) as u32);
    decimal((whole + 1).min(38 - places), places)
});

pub(super) const TABLE: &[Overload] = &[
    overload("+.integer", "II", WIDEST_INTEGER, |a| integer_operator(a, i64::checked_add)),
    overload("-.integer", "II", WIDEST_INTEGER, |a| integer_operator(a, i64::checked_sub)),
    overload("*.integer", "II", WIDEST_INTEGER, |a| integer_operator(a, i64::checked_mul)),
    overload("/.integer", "II", WIDEST_INTEGER, |a| integer_operator(a, i64::checked_div)),
    overload("%.integer", "II", WIDEST_INTEGER, |a| integer_operator(a, remainder)),
    overload("+.numeric", "NN", SUM_TYPE, |a| decimal_arithmetic(a, '+')),
    overload("-.numeric", "NN", SUM_TYPE, |a| decimal_arithmetic(a, '-')),
    overload("*.numeric", "NN", PRODUCT_TYPE, |a| decimal_arithmetic(a, '*')),
    overload("%.numeric", "NN", REMAINDER_TYPE, |a| decimal_arithmetic(a, '%')),
    overload("/.numeric", "NN", QUOTIENT_TYPE, quotient),
    overload("$mean", "NN", MEAN_TYPE, quotient),
    overload("+.real", "FF", FIRST_ARGUMENT_TYPE, add),
    overload("-.real", "FF", FIRST_ARGUMENT_TYPE, subtract),
    overload("*.real", "FF", FIRST_ARGUMENT_TYPE, multiply),
    overload("/.real", "FF", FIRST_ARGUMENT_TYPE, float_quotient),
    overload("+.double", "DD", DOUBLE, add),
    overload("-.double", "DD", DOUBLE, subtract),
    overload("*.double", "DD", DOUBLE, multiply),
    overload("/.double", "DD", DOUBLE, float_quotient),
    overload(
        "-.negative_integer",
        "I",
        FIRST_ARGUMENT_TYPE,
        strict!(|a, x: i64| check_bigint_range(x.checked_neg())?),
    ),
    overload(
        "-.negative_numeric",
        "N",
        FIRST_ARGUMENT_TYPE,
        strict!(|a, x: Numeric| Numeric::new(-x.unscaled, x.scale)),
    ),
    overload("-.negative_real", "F", FIRST_ARGUMENT_TYPE, |a| total_function(a, |x| -x)),
    overload("-.negative_double", "D", FIRST_ARGUMENT_TYPE, |a| total_function(a, |x| -x)),
    overload("&.integer", "II", WIDEST_INTEGER, strict!(|a, x: i64, y: i64| x & y)),
    overload("|.integer", "II", WIDEST_INTEGER, strict!(|a, x: i64, y: i64| x | y)),
    overload("#.integer", "II", WIDEST_INTEGER, strict!(|a, x: i64, y: i64| x ^ y)),
    overload(
        "abs.integer",
        "I",
        FIRST_ARGUMENT_TYPE,
        strict!(|a, x: i64| check_bigint_range(x.checked_abs())?),
    ),
    overload(
        "abs.numeric",
        "N",
        FIRST_ARGUMENT_TYPE,
        strict!(|a, x: Numeric| Numeric::new(x.unscaled.abs(), x.scale)),
    ),
    overload("abs.real", "F", FIRST_ARGUMENT_TYPE, |a| total_function(a, f64::abs)),
    overload("abs.double", "D", FIRST_ARGUMENT_TYPE, |a| total_function(a, f64::abs)),
    overload(
        "sign.numeric",
        "N",
        INTEGRAL_TYPE,
        strict!(|a, x: Numeric| Numeric::new(x.unscaled.signum(), 0)),
    ),
    overload("sign.double", "D", DOUBLE, |a| {
        total_function(a, |x| f64::from(i8::from(x > 0.0) - i8::from(x < 0.0)))
    }),
    overload("floor.numeric", "N", INTEGRAL_TYPE, strict!(|a, x: Numeric| Numeric::new(floor(x), 0))),
    overload("floor.double", "D", DOUBLE, |a| total_function(a, f64::floor)),
    overload(
        "ceil.numeric",
        "N",
        INTEGRAL_TYPE,
        strict!(|a, x: Numeric| Numeric::new(-floor(Numeric::new(-x.unscaled, x.scale)), 0)),
    ),
    overload("ceil.double", "D", DOUBLE, |a| total_function(a, f64::ceil)),
    overload(
        "round.numeric",
        "NI",
        ROUNDED_TYPE,
        strict!(|a, x: Numeric, places: i64| round(x, places, true)?),
    )
    .defaults(&["0"]),
    overload("round.double", "D", DOUBLE, |a| total_function(a, f64::round_ties_even)),
    overload(
        "trunc.numeric",
        "NI",
        ROUNDED_TYPE,
        strict!(|a, x: Numeric, places: i64| round(x, places, false)?),
    )
    .defaults(&["0"]),
    overload("trunc.double", "D", DOUBLE, |a| total_function(a, f64::trunc)),
    overload(
        "div",
        "NN",
        ResultTypeRule::Derived(|args| decimal_result(args, |a, b| (a.0 + b.1, 0))),
        strict!(|a, x: Numeric, y: Numeric| {
            let scale = x.scale.max(y.scale);
            Numeric::new(x.rescaled(scale)?.unscaled / check_divisor(y.rescaled(scale)?.unscaled)?, 0)
        }),
    ),
    overload("$compare", "NN", INTEGER, strict!(|a, x: Numeric, y: Numeric| compare(x, y) as i64)),
    overload("sqrt", "D", DOUBLE, |a| {
        partial_function(a, f64::sqrt, "cannot take square root of a negative number")
    }),
    overload("cbrt", "D", DOUBLE, |a| total_function(a, f64::cbrt)),
    overload(
        "exp",
        "D",
        DOUBLE,
        strict!(|a, x: f64| check_overflow(check_underflow(x.exp(), x.is_finite())?, [x, x])?),
    ),
    overload("ln", "D", DOUBLE, strict!(|a, x: f64| check_log_argument(x)?.ln())),
    overload("log", "D", DOUBLE, strict!(|a, x: f64| check_log_argument(x)?.log10())),
    overload(
        "log.base",
        "DD",
        DOUBLE,
        strict!(|a, base: f64, x: f64| match (check_log_argument(base)?, check_log_argument(x)?) {
            (2.0, x) => x.log2(),
            (base, x) => x.log10() / check_divisor(base.log10())?,
        }),
    ),
    overload("power", "DD", DOUBLE, strict!(|a, x: f64, y: f64| power(x, y)?)),
    overload("degrees", "D", DOUBLE, |a| total_function(a, |x| x / (std::f64::consts::PI / 180.0))),
    overload("radians", "D", DOUBLE, |a| total_function(a, f64::to_radians)),
    overload("sin", "D", DOUBLE, |a| partial_function(a, f64::sin, OUT_OF_DOMAIN)),
    overload("cos", "D", DOUBLE, |a| partial_function(a, f64::cos, OUT_OF_DOMAIN)),
    overload("tan", "D", DOUBLE, |a| partial_function(a, f64::tan, OUT_OF_DOMAIN)),
    overload("cot", "D", DOUBLE, |a| partial_function(a, |x| 1.0 / x.tan(), OUT_OF_DOMAIN)),
    overload("asin", "D", DOUBLE, |a| partial_function(a, f64::asin, OUT_OF_DOMAIN)),
    overload("acos", "D", DOUBLE, |a| partial_function(a, f64::acos, OUT_OF_DOMAIN)),
    overload("atan", "D", DOUBLE, |a| total_function(a, f64::atan)),
    overload("atan2", "DD", DOUBLE, strict!(|a, y: f64, x: f64| y.atan2(x))),
    overload("sinh", "D", DOUBLE, |a| total_function(a, f64::sinh)),
    overload("cosh", "D", DOUBLE, |a| total_function(a, f64::cosh)),
    overload("tanh", "D", DOUBLE, |a| total_function(a, f64::tanh)),
    overload(
        "width_bucket",
        "DDDI",
        INTEGER,
        strict!(|a, x: f64, low: f64, high: f64, count: i64| width_bucket(x, low, high, count)?),
    ),
];

fn integer_operator(args: &Args<'_>, operator: impl Fn(i64, i64) -> Option<i64>) -> Result<ArrayRef> {
    checked_operator(args, operator, &|_, y| match y {
        // Nothing overflows if the right operand is zero.
        0 => EvalError::new(SqlState::DivisionByZero.error("division by zero")),
        _ => out_of_range(PgType::of(&args.data_type.kind)),
    })
}

const OUT_OF_DOMAIN: &str = "input is out of range";

/// The number of digits before and after the decimal point.
type Digits = (u32, u32);

fn decimal_result(args: &[ScalarExpr], result: fn(Digits, Digits) -> Digits) -> TypeKind {
    let (whole, scale) = result(max_digits(&args[0]), max_digits(&args[1]));
    decimal(whole, scale)
}

fn check_bigint_range(value: Option<i64>) -> Result<i64> {
    value.ok_or_else(|| out_of_range(PgType::BigInt))
}

fn check_divisor<T: Default + PartialEq>(value: T) -> Result<T> {
    if value == T::default() { fail(SqlState::DivisionByZero.error("division by zero")) } else { Ok(value) }
}

fn decimal_arithmetic(a: &Args<'_>, operator: char) -> Result<ArrayRef> {
    let (precision, scale) = exact_digits(&a.data_type.kind).ok_or_else(numeric_overflow_error)?;
    strict!(|a, x: Numeric, y: Numeric| {
        let y = (if operator == '%' { check_divisor(y.unscaled)? } else { y.unscaled }, y.scale);
        let result = apply(operator, (x.unscaled, x.scale), y, (precision as u8, scale as u8));
        Numeric::new(result.ok_or_else(numeric_overflow_error)?, scale)
    })(a)
}

/// The exponent and the first digit of a number in base 10,000, in which PostgreSQL stores it.
fn leading_digit(x: Numeric) -> (i64, i128) {
    let Some(log) = x.unscaled.unsigned_abs().checked_ilog10() else { return (0, 0) };
    let weight = (i64::from(log) - i64::from(x.scale)).div_euclid(4);
    let shift = weight * 4 + i64::from(x.scale);
    let factor = pow10(shift.unsigned_abs() as u32);
    (weight, if shift < 0 { x.unscaled.abs() * factor } else { x.unscaled.abs() / factor })
}

/// Divides `numeric` values. PostgreSQL rounds a quotient to at least 16 significant digits, but the result
/// type may have fewer decimal places.
fn quotient(a: &Args<'_>) -> Result<ArrayRef> {
    let (_, max_scale) = exact_digits(&a.data_type.kind).ok_or_else(numeric_overflow_error)?;
    strict!(|a, x: Numeric, y: Numeric| {
        let (dividend, divisor) = (leading_digit(x), leading_digit(y));
        let weight = dividend.0 - divisor.0 - i64::from(dividend.1 <= divisor.1);
        let scale = ((16 - 4 * weight).max(0) as u32).max(x.scale).max(y.scale).min(max_scale);
        let result = divide((x.unscaled, x.scale), (check_divisor(y.unscaled)?, y.scale), scale);
        Numeric::new(result.ok_or_else(numeric_overflow_error)?, scale)
    })(a)
}

fn floor(x: Numeric) -> i128 {
    x.unscaled.div_euclid(pow10(x.scale))
}

/// Compares numbers whose common type would need more than 38 digits.
fn compare(x: Numeric, y: Numeric) -> Ordering {
    let scale = x.scale.max(y.scale);
    let parts = |v: Numeric| (floor(v), v.unscaled.rem_euclid(pow10(v.scale)) * pow10(scale - v.scale));
    parts(x).cmp(&parts(y))
}

/// Rounds or truncates `x` to `places` decimal places, which may be negative.
fn round(x: Numeric, places: i64, is_to_nearest: bool) -> Result<Numeric> {
    let dropped_digits = (i64::from(x.scale) - places.clamp(-100, 100)).max(0) as u32;
    if dropped_digits > 38 {
        return Ok(Numeric::new(0, 0));
    }
    let unit = pow10(dropped_digits);
    let half = if is_to_nearest { x.unscaled.signum() * (unit / 2) } else { 0 };
    Ok(Numeric::new(x.unscaled.checked_add(half).ok_or_else(numeric_overflow_error)? / unit * unit, x.scale))
}

fn check_overflow(result: f64, operands: [f64; 2]) -> Result<f64> {
    let overflows = result.is_infinite() && operands.iter().all(|operand| operand.is_finite());
    if overflows {
        fail(SqlState::NumericValueOutOfRange.error("value out of range: overflow"))
    } else {
        Ok(result)
    }
}

fn check_underflow(result: f64, must_be_nonzero: bool) -> Result<f64> {
    if result == 0.0 && must_be_nonzero {
        fail(SqlState::NumericValueOutOfRange.error("value out of range: underflow"))
    } else {
        Ok(result)
    }
}

fn add(a: &Args<'_>) -> Result<ArrayRef> {
    strict!(|a, x: f64, y: f64| check_overflow(x + y, [x, y])?)(a)
}

fn subtract(a: &Args<'_>) -> Result<ArrayRef> {
    strict!(|a, x: f64, y: f64| check_overflow(x - y, [x, y])?)(a)
}

fn multiply(a: &Args<'_>) -> Result<ArrayRef> {
    strict!(|a, x: f64, y: f64| check_overflow(check_underflow(x * y, x != 0.0 && y != 0.0)?, [x, y])?)(a)
}

fn float_quotient(a: &Args<'_>) -> Result<ArrayRef> {
    strict!(|a, x: f64, y: f64| {
        let result = if x.is_nan() { x } else { x / check_divisor(y)? };
        check_overflow(check_underflow(result, x != 0.0 && y.is_finite())?, [x, y])?
    })(a)
}

/// Applies a function that is defined for every `f64`, and therefore cannot fail.
fn total_function(a: &Args<'_>, function: fn(f64) -> f64) -> Result<ArrayRef> {
    strict!(|a, x: f64| function(x))(a)
}

/// Applies a function that returns NaN outside of its domain, and fails with `message` in that case.
fn partial_function(a: &Args<'_>, function: fn(f64) -> f64, message: &str) -> Result<ArrayRef> {
    strict!(|a, x: f64| match function(x) {
        result if result.is_nan() && !x.is_nan() => return fail(message),
        result => result,
    })(a)
}

fn check_log_argument(x: f64) -> Result<f64> {
    match x {
        0.0 => fail("cannot take logarithm of zero"),
        ..0.0 => fail("cannot take logarithm of a negative number"),
        _ => Ok(x),
    }
}

fn power(x: f64, y: f64) -> Result<f64> {
    if x == 0.0 && y < 0.0 {
        return fail("zero raised to a negative power is undefined");
    }
    if x < 0.0 && y.is_finite() && y.fract() != 0.0 {
        return fail("a negative number raised to a non-integer power yields a complex result");
    }
    check_overflow(check_underflow(x.powf(y), x != 0.0 && x.is_finite() && y.is_finite())?, [x, y])
}

fn width_bucket(x: f64, low: f64, high: f64, count: i64) -> Result<i64> {
    if count <= 0 || low == high || x.is_nan() || !low.is_finite() || !high.is_finite() {
        return fail("the count must be greater than zero, and the bounds must be finite and different");
    }
    let (x, low, high) = if low < high { (x, low, high) } else { (-x, -low, -high) };
    Ok(match x {
        _ if x < low => 0,
        _ if x >= high => count.saturating_add(1),
        _ => (count as f64 * (x - low) / (high - low)) as i64 + 1,
    })
}
