//! Mathematical functions, and GREATEST, LEAST, RAND and UUID.
//!
//! Invariant: functions that Flink computes in DOUBLE receive DOUBLE arguments. ABS, SIGN, CEIL, FLOOR, ROUND
//! and TRUNCATE preserve the numeric type of their argument.

use std::cell::Cell;
use std::cmp::Ordering;
use std::hash::{BuildHasher, Hasher};
use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, ArrowPrimitiveType, Float64Array, Int32Array, PrimitiveArray, StringArray,
    make_comparator,
};
use arrow::compute::{SortOptions, interleave};
use arrow::datatypes::{
    DataType as ArrowType, Decimal128Type, Float32Type, Float64Type, Int8Type, Int16Type, Int32Type,
    Int64Type,
};
use streamkeeper_types::schema::{DataType, TypeKind};

use super::java_math;
use super::signature::ResultNullability::{Never, OfArguments};
use super::signature::Volatility::ByRow;
use super::signature::{
    Function, TypedCall, double, first, function, inferred, int, nullable, rewritten_as, string,
};
use crate::expr::cast_text::{double_text, float_text, parse_decimal};
use crate::expr::columns::primitives;
use crate::expr::decimal::{fits, rescale, rescale_narrow};
use crate::expr::eval::Args;
use crate::expr::infer::coerce;
use crate::expr::overflow::overflow_error;
use crate::expr::types::{common_type, is_numeric, scale_of};
use crate::expr::{EvalError, FunctionError, ScalarExpr, call, literal_int};

pub(crate) const TABLE: &[Function] = &[
    function("ABS", "the absolute value", "N", first, OfArguments, abs).total().strict_since(3),
    function("ACOS", "the arc cosine", "D", double, OfArguments, |a| unary(a, libm::acos)),
    function("ASIN", "the arc sine", "D", double, OfArguments, |a| unary(a, libm::asin)),
    function("ATAN", "the arc tangent", "D", double, OfArguments, |a| unary(a, libm::atan)),
    function("ATAN2", "the angle of the point (x, y), called with y first", "DD", double, OfArguments, |a| {
        binary(a, libm::atan2)
    }),
    function("BIN", "the integer's binary digits", "L", string, OfArguments, bin),
    inferred(
        "CEIL",
        "the number rounded up to an integer, or the time rounded up to the unit",
        "A[S",
        floor_ceil_type,
        |a| {
            if a.len() == 2 {
                super::temporal::floor(a, true)
            } else {
                floor_or_ceil(a, f64::ceil, |v, unit| -(-v).div_euclid(unit))
            }
        },
    )
    .form("CEIL(number), CEIL(time TO unit)")
    .total()
    .strict_since(4),
    rewritten_as("CEILING", "the same as CEIL", "A[S", |args| call("CEIL", args))
        .form("CEILING(number), CEILING(time TO unit)"),
    function("COS", "the cosine", "D", double, OfArguments, |a| unary(a, f64::cos)),
    function("COSH", "the hyperbolic cosine", "D", double, OfArguments, |a| unary(a, java_math::cosh)),
    function("COT", "the cotangent", "D", double, OfArguments, |a| unary(a, |x| 1.0 / x.tan())),
    function("DEGREES", "radians converted to degrees", "D", double, OfArguments, |a| {
        unary(a, |x| x * (180.0 / std::f64::consts::PI))
    }),
    function("E", "the base of the natural logarithm", "", double, Never, |a| {
        constant(a, std::f64::consts::E)
    }),
    function("EXP", "e to the power of the number", "D", double, OfArguments, |a| unary(a, f64::exp))
        .total()
        .strict_since(4),
    inferred(
        "FLOOR",
        "the number rounded down to an integer, or the time rounded down to the unit",
        "A[S",
        floor_ceil_type,
        |a| {
            if a.len() == 2 {
                super::temporal::floor(a, false)
            } else {
                floor_or_ceil(a, f64::floor, i128::div_euclid)
            }
        },
    )
    .form("FLOOR(number), FLOOR(time TO unit)")
    .total()
    .strict_since(4),
    inferred("GREATEST", "the greatest of its arguments; NULL if one is NULL", "A*", extreme_type, |a| {
        greatest_or_least(a, Ordering::Greater)
    })
    .total(),
    inferred("LEAST", "the least of its arguments; NULL if one is NULL", "A*", extreme_type, |a| {
        greatest_or_least(a, Ordering::Less)
    })
    .total(),
    function("LN", "the natural logarithm", "D", double, OfArguments, |a| unary(a, f64::ln))
        .total()
        .strict_since(4),
    function(
        "LOG",
        "the natural logarithm; with two arguments, the first is the base",
        "D[D",
        double,
        OfArguments,
        log,
    )
    .total()
    .strict_since(4),
    function("LOG10", "the base-10 logarithm", "D", double, OfArguments, |a| unary(a, java_math::log10))
        .total()
        .strict_since(4),
    function("LOG2", "the base-2 logarithm", "D", double, OfArguments, |a| {
        unary(a, |x| x.ln() / std::f64::consts::LN_2)
    })
    .total()
    .strict_since(4),
    rewritten_as("MOD", "the remainder of the first number divided by the second", "AA", |args| {
        call("%", args)
    })
    .form("MOD(number, number)"),
    function("PI", "the number pi", "", double, Never, |a| constant(a, std::f64::consts::PI)).bare(),
    function("POWER", "the first number to the power of the second", "DD", double, OfArguments, |a| {
        binary(a, f64::powf)
    })
    .total()
    .strict_since(4),
    function("RADIANS", "degrees converted to radians", "D", double, OfArguments, |a| {
        unary(a, |x| x * (std::f64::consts::PI / 180.0))
    }),
    function(
        "RAND",
        "a random number from 0 to 1; a seed makes the sequence repeatable",
        "[I",
        double,
        OfArguments,
        rand,
    )
    .varies(ByRow),
    function(
        "RAND_INTEGER",
        "a random integer from 0 up to, but excluding, the last argument; with two arguments, the \
         first is a seed",
        "I[I",
        int,
        OfArguments,
        rand_integer,
    )
    .varies(ByRow),
    inferred(
        "ROUND",
        "the number rounded to the given number of decimal places",
        "N[I",
        rounding_type,
        |a| round_or_truncate(a, true),
    )
    .total()
    .strict_since(4),
    function(
        "SIGN",
        "1, 0 or -1 for a positive number, zero or a negative number",
        "N",
        first,
        OfArguments,
        sign,
    )
    .total()
    .strict_since(4),
    function("SIN", "the sine", "D", double, OfArguments, |a| unary(a, f64::sin)),
    function("SINH", "the hyperbolic sine", "D", double, OfArguments, |a| unary(a, java_math::sinh)),
    function("SQRT", "the square root", "D", double, OfArguments, |a| unary(a, f64::sqrt))
        .total()
        .strict_since(4),
    function("TAN", "the tangent", "D", double, OfArguments, |a| unary(a, f64::tan)),
    function("TANH", "the hyperbolic tangent", "D", double, OfArguments, |a| unary(a, f64::tanh)),
    inferred(
        "TRUNCATE",
        "the number truncated to the given number of decimal places",
        "N[I",
        rounding_type,
        |a| round_or_truncate(a, false),
    )
    .total()
    .strict_since(4),
    function("UUID", "a random UUID", "", |_| TypeKind::Char(36), Never, uuid).varies(ByRow),
];

/// Infers the type of FLOOR and CEIL, for a number or for a time with a unit.
fn floor_ceil_type(args: Vec<ScalarExpr>) -> Result<TypedCall, FunctionError> {
    if args.len() == 2 {
        return super::temporal::temporal_floor_type(args);
    }
    let data_type = args[0].data_type().clone();
    let kind = match data_type.kind {
        TypeKind::Decimal { precision, .. } => TypeKind::Decimal { precision, scale: 0 },
        kind if is_numeric(&kind) || kind == TypeKind::Null => kind,
        _ => return Ok(None),
    };
    Ok(Some((args, DataType { kind, nullable: data_type.nullable })))
}

fn extreme_type(args: Vec<ScalarExpr>) -> Result<TypedCall, FunctionError> {
    let types: Vec<_> = args.iter().map(|a| a.data_type().clone()).collect();
    let comparable = |k: &TypeKind| !matches!(k, TypeKind::Array(_) | TypeKind::Map(..) | TypeKind::Row(_));
    let Some(common) = common_type(&types).filter(|t| comparable(&t.kind)) else { return Ok(None) };
    let args = args.into_iter().map(|a| coerce(a, &common.kind)).collect::<Result<_, _>>()?;
    Ok(Some((args, common)))
}

/// Infers the type of ROUND and TRUNCATE, and supplies 0 for an omitted number of digits.
fn rounding_type(mut args: Vec<ScalarExpr>) -> Result<TypedCall, FunctionError> {
    let nullable = nullable(&args);
    if args.len() == 1 {
        args.push(literal_int(0));
    }
    let kind = rounded_kind(&args[0].data_type().kind, literal_digits(&args[1]));
    Ok(Some((args, DataType { kind, nullable })))
}

/// The value of an INT literal.
pub(crate) fn literal_digits(digits: &ScalarExpr) -> Option<i32> {
    use arrow::array::AsArray;
    match digits {
        ScalarExpr::Literal { value, .. } => value
            .as_primitive_opt::<Int32Type>()
            .filter(|v| v.len() == 1 && v.is_valid(0))
            .map(|v| v.value(0)),
        ScalarExpr::Call { function: "-", args, .. } if args.len() == 1 => {
            literal_digits(&args[0]).and_then(i32::checked_neg)
        }
        _ => None,
    }
}

/// The type of a number rounded to `digits` decimal places. `digits` is `None` unless it is a literal.
fn rounded_kind(kind: &TypeKind, digits: Option<i32>) -> TypeKind {
    let (TypeKind::Decimal { precision, scale }, Some(digits)) = (kind, digits) else { return kind.clone() };
    if digits >= i32::from(*scale) {
        return kind.clone();
    }
    let scale_to = digits.max(0) as u8;
    TypeKind::Decimal { precision: (1 + precision - scale + scale_to).min(38), scale: scale_to }
}

fn unary(args: &Args<'_>, f: impl Fn(f64) -> f64) -> Result<ArrayRef, EvalError> {
    Ok(Arc::new(args.prim::<Float64Type>(0).array.unary::<_, Float64Type>(f)))
}

fn binary(args: &Args<'_>, f: impl Fn(f64, f64) -> f64) -> Result<ArrayRef, EvalError> {
    let x = args.prim::<Float64Type>(0);
    let y = args.prim::<Float64Type>(1);
    let eval_row = |i| Some(f(x.get(i)?, y.get(i)?));
    Ok(Arc::new(primitives::<Float64Type>((0..args.rows).map(eval_row))))
}

fn constant(args: &Args<'_>, value: f64) -> Result<ArrayRef, EvalError> {
    Ok(Arc::new(Float64Array::from(vec![value; args.rows])))
}

fn log(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    if args.len() == 1 { unary(args, f64::ln) } else { binary(args, |base, x| x.ln() / base.ln()) }
}

fn bin(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let x = args.prim::<Int64Type>(0);
    Ok(Arc::new((0..args.rows).map(|i| Some(format!("{:b}", x.get(i)?))).collect::<StringArray>()))
}

fn not_a_number_error(args: &Args<'_>) -> EvalError {
    EvalError::new(format!("{} is not a number", args.types[0].kind))
}

/// Computes a decimal from the first argument. `compute` gets the row and its unscaled value, and returns `None` for
/// an overflow.
fn decimal_column(
    args: &Args<'_>,
    compute: impl Fn(usize, i128) -> Option<i128>,
) -> Result<ArrayRef, EvalError> {
    let TypeKind::Decimal { precision, scale } = args.data_type.kind else {
        return Err(not_a_number_error(args));
    };
    let values =
        checked_column::<Decimal128Type>(args, |row, x| compute(row, x).filter(|v| fits(*v, precision)))?;
    Ok(Arc::new(values.with_precision_and_scale(precision, scale as i8)?))
}

/// Like [`decimal_column`], for any type. The result is NULL where an argument is.
fn checked_column<T: ArrowPrimitiveType>(
    args: &Args<'_>,
    compute: impl Fn(usize, T::Native) -> Option<T::Native>,
) -> Result<PrimitiveArray<T>, EvalError> {
    let x = args.prim::<T>(0);
    let digits = (args.len() > 1).then(|| args.prim::<Int32Type>(1));
    let mut has_overflow = false;
    let eval_row = |row| {
        let x = x.get(row).filter(|_| digits.as_ref().is_none_or(|digits| digits.get(row).is_some()))?;
        let result = compute(row, x);
        has_overflow |= result.is_none();
        result
    };
    let values = primitives::<T>((0..args.rows).map(eval_row));
    if has_overflow { Err(overflow_error("the result", &args.data_type.kind)) } else { Ok(values) }
}

fn abs(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    Ok(match args.values[0].array().data_type() {
        ArrowType::Int8 => Arc::new(checked_column::<Int8Type>(args, |_, x| x.checked_abs())?),
        ArrowType::Int16 => Arc::new(checked_column::<Int16Type>(args, |_, x| x.checked_abs())?),
        ArrowType::Int32 => Arc::new(checked_column::<Int32Type>(args, |_, x| x.checked_abs())?),
        ArrowType::Int64 => Arc::new(checked_column::<Int64Type>(args, |_, x| x.checked_abs())?),
        ArrowType::Float32 => Arc::new(args.prim::<Float32Type>(0).array.unary::<_, Float32Type>(f32::abs)),
        ArrowType::Float64 => Arc::new(args.prim::<Float64Type>(0).array.unary::<_, Float64Type>(f64::abs)),
        ArrowType::Decimal128(..) => {
            return decimal_column(args, |_, v| Some(v.abs()));
        }
        _ => return Err(not_a_number_error(args)),
    })
}

fn sign(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let signum = |x: f64| {
        if x > 0.0 {
            1.0
        } else if x < 0.0 {
            -1.0
        } else {
            x
        }
    };
    Ok(match args.values[0].array().data_type() {
        ArrowType::Int8 => Arc::new(args.prim::<Int8Type>(0).array.unary::<_, Int8Type>(i8::signum)),
        ArrowType::Int16 => Arc::new(args.prim::<Int16Type>(0).array.unary::<_, Int16Type>(i16::signum)),
        ArrowType::Int32 => Arc::new(args.prim::<Int32Type>(0).array.unary::<_, Int32Type>(i32::signum)),
        ArrowType::Int64 => Arc::new(args.prim::<Int64Type>(0).array.unary::<_, Int64Type>(i64::signum)),
        ArrowType::Float32 => {
            let eval_row = |x: f32| signum(f64::from(x)) as f32;
            Arc::new(args.prim::<Float32Type>(0).array.unary::<_, Float32Type>(eval_row))
        }
        ArrowType::Float64 => Arc::new(args.prim::<Float64Type>(0).array.unary::<_, Float64Type>(signum)),
        ArrowType::Decimal128(..) => {
            let unit = rescale(1, 0, scale_of(&args.types[0])).unwrap_or(1);
            return decimal_column(args, |_, v| Some(v.signum() * unit));
        }
        _ => return Err(not_a_number_error(args)),
    })
}

fn floor_or_ceil(
    args: &Args<'_>,
    float: fn(f64) -> f64,
    exact: fn(i128, i128) -> i128,
) -> Result<ArrayRef, EvalError> {
    Ok(match args.values[0].array().data_type() {
        ArrowType::Float32 => {
            let eval_row = |x: f32| float(f64::from(x)) as f32;
            Arc::new(args.prim::<Float32Type>(0).array.unary::<_, Float32Type>(eval_row))
        }
        ArrowType::Float64 => Arc::new(args.prim::<Float64Type>(0).array.unary::<_, Float64Type>(float)),
        ArrowType::Decimal128(..) => {
            let unit = rescale(1, 0, scale_of(&args.types[0])).unwrap_or(i128::MAX);
            return decimal_column(args, |_, v| Some(exact(v, unit)));
        }
        _ => Arc::clone(args.values[0].array()),
    })
}

/// Rounds or truncates an unscaled decimal to `digits` decimal places. The scale is unchanged.
fn round_unscaled(value: i128, scale: u32, digits: i32, half_up: bool) -> Option<i128> {
    if i64::from(digits) >= i64::from(scale) {
        return Some(value);
    }
    let dropped_digits = u32::try_from(i64::from(scale) - i64::from(digits)).ok()?;
    let Some(unit) = 10i128.checked_pow(dropped_digits) else { return Some(0) };
    let rounded = if half_up { rescale(value, dropped_digits, 0)? } else { value / unit };
    rounded.checked_mul(unit)
}

fn round_float(value: f64, text: impl Fn() -> String, digits: i32, half_up: bool) -> f64 {
    if !value.is_finite() || value == 0.0 {
        // Adding zero turns -0.0 into 0.0.
        return value + 0.0;
    }
    if (0..=18).contains(&digits) {
        let unit = 10f64.powi(digits);
        let scaled = value * unit;
        let fraction = scaled.abs().fract();
        let is_far_from = |from: f64| (fraction - from).abs() > 1e-4;
        // Round in floating point unless the value is near a rounding boundary. The rounded integer and
        // `unit` are exact, so their quotient is the double nearest to the decimal result.
        if scaled.abs() < 1e11
            && if half_up { is_far_from(0.5) } else { is_far_from(0.0) && is_far_from(1.0) }
        {
            return (if half_up { scaled.round() } else { scaled.trunc() }) / unit + 0.0;
        }
    }
    let kept_digits = digits.clamp(0, 18).unsigned_abs();
    let text = text();
    let working_scale = (kept_digits + 18).min(36);
    let decimal =
        parse_decimal(&text, working_scale).and_then(|v| round_unscaled(v, working_scale, digits, half_up));
    decimal.map_or(value, |v| {
        crate::expr::cast_text::decimal_text(v, working_scale).parse().unwrap_or(value) + 0.0
    })
}

fn round_or_truncate(args: &Args<'_>, half_up: bool) -> Result<ArrayRef, EvalError> {
    let digits = args.prim::<Int32Type>(1);
    macro_rules! integers {
        ($type:ty, $native:ty) => {
            Arc::new(checked_column::<$type>(args, |row, x| {
                <$native>::try_from(round_unscaled(x.into(), 0, digits.get(row)?, half_up)?).ok()
            })?)
        };
    }
    Ok(match args.values[0].array().data_type() {
        ArrowType::Int8 => integers!(Int8Type, i8),
        ArrowType::Int16 => integers!(Int16Type, i16),
        ArrowType::Int32 => integers!(Int32Type, i32),
        ArrowType::Int64 => integers!(Int64Type, i64),
        ArrowType::Float32 => {
            let x = args.prim::<Float32Type>(0);
            let eval_row = |i| {
                let x = x.get(i)?;
                // Widen through the FLOAT's text, so that 2.345 does not become 2.3450000286.
                let wide = float_text(x).parse().unwrap_or(f64::from(x));
                Some(round_float(wide, || float_text(x), digits.get(i)?, half_up) as f32)
            };
            Arc::new((0..args.rows).map(eval_row).collect::<arrow::array::Float32Array>())
        }
        ArrowType::Float64 => {
            let x = args.prim::<Float64Type>(0);
            let eval_row = |i| {
                let x = x.get(i)?;
                Some(round_float(x, || double_text(x), digits.get(i)?, half_up))
            };
            Arc::new((0..args.rows).map(eval_row).collect::<Float64Array>())
        }
        ArrowType::Decimal128(..) => {
            let from = scale_of(&args.types[0]);
            let to = scale_of(args.data_type);
            let x = args.prim::<Decimal128Type>(0);
            // Fast path: rounding to the scale of the result takes a single division.
            if half_up && digits.is_constant() && digits.get(0) == Some(to as i32) {
                if let TypeKind::Decimal { precision, .. } = args.data_type.kind
                    && let Some(rounded) = rescale_narrow(x.array, (from, to), precision)
                {
                    return Ok(Arc::new(rounded));
                }
                return decimal_column(args, |_, x| rescale(x, from, to));
            }
            return decimal_column(args, |i, x| {
                rescale(round_unscaled(x, from, digits.get(i)?, half_up)?, from, to)
            });
        }
        _ => return Err(not_a_number_error(args)),
    })
}

/// GREATEST or LEAST. Returns NULL if any argument is NULL.
fn greatest_or_least(args: &Args<'_>, wanted: Ordering) -> Result<ArrayRef, EvalError> {
    let columns: Vec<_> = (0..args.len()).map(|i| args.any(i)).collect();
    let null = arrow::array::new_null_array(&args.data_type.to_arrow(), 1);
    let mut parts: Vec<&dyn Array> = columns.iter().map(|c| c.array.as_ref() as &dyn Array).collect();

    // One comparator per pair of arguments. The comparator for `(i, j)` with `j < i` is at
    // `i * (i - 1) / 2 + j`.
    let mut comparators = Vec::new();
    for (i, left) in parts.iter().enumerate() {
        for right in &parts[..i] {
            comparators.push(make_comparator(*left, *right, SortOptions::default())?);
        }
    }
    parts.push(null.as_ref());

    let pick = |row: usize| {
        let mut best: Option<(usize, usize)> = None;
        for (i, column) in columns.iter().enumerate() {
            let Some(at) = column.index(row) else { return (columns.len(), 0) };
            match best {
                Some((j, best_at)) if comparators[i * (i - 1) / 2 + j](at, best_at) != wanted => {}
                _ => best = Some((i, at)),
            }
        }
        best.unwrap_or((columns.len(), 0))
    };

    let picked: Vec<_> = (0..args.rows).map(pick).collect();
    Ok(interleave(&parts, &picked)?)
}

/// The generator of `java.util.Random`, which Flink's seeded functions draw from.
struct JavaRandom(u64);

impl JavaRandom {
    const MASK: u64 = (1 << 48) - 1;

    fn new(seed: i64) -> Self {
        Self((seed as u64 ^ 0x5_DEEC_E66D) & Self::MASK)
    }

    fn next(&mut self, bits: u32) -> i32 {
        self.0 = self.0.wrapping_mul(0x5_DEEC_E66D).wrapping_add(0xB) & Self::MASK;
        (self.0 >> (48 - bits)) as u32 as i32
    }

    fn next_double(&mut self) -> f64 {
        let high = i64::from(self.next(26)) << 27;
        (high + i64::from(self.next(27))) as f64 / (1u64 << 53) as f64
    }

    /// Java's `nextInt(bound)`. `bound` must be positive.
    fn next_int(&mut self, bound: i32) -> i32 {
        if bound & (bound - 1) == 0 {
            return ((i64::from(bound) * i64::from(self.next(31))) >> 31) as i32;
        }
        loop {
            let bits = self.next(31);
            let value = bits % bound;
            if bits.wrapping_sub(value).wrapping_add(bound - 1) >= 0 {
                return value;
            }
        }
    }
}

/// A pseudo-random number from a randomly seeded, per-thread generator.
fn random_u64() -> u64 {
    thread_local! {
        static STATE: Cell<u64> = Cell::new(std::hash::RandomState::new().build_hasher().finish());
    }
    STATE.with(|state| {
        let next = state.get().wrapping_add(0x9E37_79B9_7F4A_7C15);
        state.set(next);
        let mixed = (next ^ (next >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    })
}

/// Draws one random number per row. `seed` is the index of the seed argument, if any. A seeded sequence
/// continues across batches.
fn random_per_row<T>(
    args: &Args<'_>,
    seed: Option<usize>,
    mut next: impl FnMut(&mut JavaRandom, usize) -> Result<Option<T>, EvalError>,
) -> Result<Vec<Option<T>>, EvalError> {
    use std::sync::atomic::Ordering::Relaxed;
    let saved_state = args.memory.load(Relaxed);
    let mut random = match (seed, saved_state) {
        (None, _) => JavaRandom::new(random_u64() as i64),
        (Some(_), saved_state) if saved_state != 0 => JavaRandom(saved_state & JavaRandom::MASK),
        (Some(at), _) => match (0..args.rows).find_map(|row| args.prim::<Int32Type>(at).get(row)) {
            Some(seed) => JavaRandom::new(i64::from(seed)),
            None => return Ok((0..args.rows).map(|_| None).collect()),
        },
    };

    let drawn = (0..args.rows).map(|row| match seed {
        Some(at) if args.prim::<Int32Type>(at).get(row).is_none() => Ok(None),
        _ => next(&mut random, row),
    });
    let drawn = drawn.collect::<Result<Vec<_>, _>>()?;

    if seed.is_some() {
        // Set bit 48, above the 48-bit state, to distinguish a saved state of 0 from no saved state.
        args.memory.store(random.0 | 1 << 48, Relaxed);
    }
    Ok(drawn)
}

fn rand(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let seed = (args.len() == 1).then_some(0);
    Ok(Arc::new(Float64Array::from(random_per_row(args, seed, |random, _| Ok(Some(random.next_double())))?)))
}

fn rand_integer(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let seed = (args.len() == 2).then_some(0);
    let bound = args.prim::<Int32Type>(args.len() - 1);
    let eval_row = |random: &mut JavaRandom, row| match bound.get(row) {
        None => Ok(None),
        Some(bound) if bound <= 0 => Err(EvalError::new(format!("the bound {bound} must be positive"))),
        Some(bound) => Ok(Some(random.next_int(bound))),
    };
    Ok(Arc::new(Int32Array::from(random_per_row(args, seed, eval_row)?)))
}

fn random_uuid() -> String {
    let high = random_u64();
    let low = random_u64();
    // Set the version (4) and variant bits.
    let high = high & !0xF000 | 0x4000;
    let low = low & !(3 << 62) | 1 << 63;
    format!(
        "{:08x}-{:04x}-{:04x}-{:04x}-{:012x}",
        high >> 32,
        high >> 16 & 0xFFFF,
        high & 0xFFFF,
        low >> 48,
        low & 0xFFFF_FFFF_FFFF
    )
}

fn uuid(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    Ok(Arc::new((0..args.rows).map(|_| Some(random_uuid())).collect::<StringArray>()))
}
