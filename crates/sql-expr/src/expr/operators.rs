//! Vectorized arithmetic, comparison and logical operators.
//!
//! Invariant: for integers, decimals and intervals, overflow and division by zero are errors. Floats follow
//! IEEE 754.

use std::cell::Cell;
use std::cmp::Ordering;
use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, ArrowPrimitiveType, AsArray, BooleanArray, Datum, Decimal128Array, PrimitiveArray,
    Scalar,
};
use arrow::compute::binary;
use arrow::compute::kernels::cmp;
use arrow::datatypes::{
    ArrowNativeTypeOp, DataType as ArrowType, Decimal128Type, Float32Type, Float64Type, Int8Type, Int16Type,
    Int32Type, Int64Type,
};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_types::map_entries::EntryRange;
use streamkeeper_types::schema::TypeKind;

use super::cast_text::decimal_text;
use super::eval::{ArgColumn, Args};
use super::functions::Kernel;
use super::functions::lists::encode_comparable;
use super::functions::regexp::like;
use super::integers::{checked_operator, remainder};
use super::overflow::overflow_error;
use super::{ColumnarValue, EvalError};

/// The kernel of an operator. `-` can be unary or binary.
pub(crate) fn kernel(name: &str) -> Option<Kernel> {
    Some(match name {
        "+" => |a| arithmetic(a, '+'),
        "-" => |a| arithmetic(a, '-'),
        "*" => |a| arithmetic(a, '*'),
        "/" => |a| arithmetic(a, '/'),
        "%" => |a| arithmetic(a, '%'),
        "NOT" => not,
        "IS NULL" => is_null,
        "IS NOT NULL" => is_not_null,
        "IS TRUE" => |a| is_bool(a, true, true),
        "IS NOT TRUE" => |a| is_bool(a, true, false),
        "IS FALSE" => |a| is_bool(a, false, true),
        "IS NOT FALSE" => |a| is_bool(a, false, false),
        "LIKE" => like,
        "||" => concatenate,
        _ => return comparison_kernel(name),
    })
}

fn concatenate(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let x = args.str(0);
    let y = args.str(1);
    super::functions::string::string_column(args, |i, out| {
        out.extend([x.get(i)?, y.get(i)?]);
        Some(())
    })
}

fn arithmetic(args: &Args<'_>, op: char) -> Result<ArrayRef, EvalError> {
    if args.len() == 1 {
        return negate(args);
    }
    if matches!(
        args.types[0].kind,
        TypeKind::Date | TypeKind::Time(_) | TypeKind::Timestamp(_) | TypeKind::TimestampLtz(_)
    ) {
        return super::temporal::add_interval(args, if op == '-' { -1 } else { 1 });
    }
    if let TypeKind::Decimal { precision, scale } = args.data_type.kind {
        return decimal_arithmetic(args, op, precision, scale);
    }
    match args.values[0].array().data_type() {
        ArrowType::Float32 => float_arithmetic::<Float32Type>(args, op),
        ArrowType::Float64 => float_arithmetic::<Float64Type>(args, op),
        other if other.is_signed_integer() => integer_arithmetic(args, op),
        other => Err(EvalError::new(format!("arithmetic is not supported for type {other}"))),
    }
}

fn negate(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    fn negate_values<T: ArrowPrimitiveType>(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
        let array = args.values[0].array();
        let error = |value| overflow_error(format_args!("-({value:?})"), &args.data_type.kind);
        let values =
            array.as_primitive::<T>().try_unary::<_, T, _>(|x| x.neg_checked().map_err(|_| error(x)))?;
        Ok(Arc::new(values.with_data_type(array.data_type().clone())))
    }
    match args.values[0].array().data_type() {
        ArrowType::Int8 => negate_values::<Int8Type>(args),
        ArrowType::Int16 => negate_values::<Int16Type>(args),
        ArrowType::Int32 => negate_values::<Int32Type>(args),
        ArrowType::Int64 => negate_values::<Int64Type>(args),
        ArrowType::Float32 => negate_values::<Float32Type>(args),
        ArrowType::Float64 => negate_values::<Float64Type>(args),
        ArrowType::Decimal128(..) => negate_values::<Decimal128Type>(args),
        other => Err(EvalError::new(format!("cannot negate a value of type {other}"))),
    }
}

fn datum(value: &ColumnarValue) -> Box<dyn Datum> {
    match value {
        ColumnarValue::Array(array) => Box::new(Arc::clone(array)),
        ColumnarValue::Scalar(array) => Box::new(Scalar::new(Arc::clone(array))),
    }
}

fn division_by_zero(operation: std::fmt::Arguments<'_>) -> EvalError {
    EvalError::new(SqlState::DivisionByZero.error(format!("division by zero in {operation}")))
}

fn integer_arithmetic(args: &Args<'_>, op: char) -> Result<ArrayRef, EvalError> {
    let error = |x: i64, y: i64| match y {
        // Nothing overflows if the right operand is zero.
        0 => division_by_zero(format_args!("{x} {op} 0")),
        _ => overflow_error(format_args!("{x} {op} {y}"), &args.data_type.kind),
    };
    match op {
        '+' => checked_operator(args, i64::checked_add, &error),
        '-' => checked_operator(args, i64::checked_sub, &error),
        '*' => checked_operator(args, i64::checked_mul, &error),
        '/' => checked_operator(args, i64::checked_div, &error),
        _ => checked_operator(args, remainder, &error),
    }
}

fn float_arithmetic<T: ArrowPrimitiveType>(args: &Args<'_>, op: char) -> Result<ArrayRef, EvalError> {
    match op {
        '+' => apply_binary::<T>(args, T::Native::add_wrapping),
        '-' => apply_binary::<T>(args, T::Native::sub_wrapping),
        '*' => apply_binary::<T>(args, T::Native::mul_wrapping),
        '/' => apply_binary::<T>(args, T::Native::div_wrapping),
        _ => apply_binary::<T>(args, T::Native::mod_wrapping),
    }
}

/// Applies an infallible binary operation to two arguments, each an array or a scalar.
fn apply_binary<T: ArrowPrimitiveType>(
    args: &Args<'_>,
    op: impl Fn(T::Native, T::Native) -> T::Native,
) -> Result<ArrayRef, EvalError> {
    let left = args.values[0].array().as_primitive::<T>();
    let right = args.values[1].array().as_primitive::<T>();
    let is_null_scalar = |side: &PrimitiveArray<T>| side.is_null(0);
    Ok(Arc::new(match (&args.values[0], &args.values[1]) {
        (ColumnarValue::Array(_), ColumnarValue::Scalar(_)) if is_null_scalar(right) => {
            PrimitiveArray::new_null(left.len())
        }
        (ColumnarValue::Scalar(_), ColumnarValue::Array(_)) if is_null_scalar(left) => {
            PrimitiveArray::new_null(right.len())
        }
        (ColumnarValue::Array(_), ColumnarValue::Scalar(_)) => {
            let right = right.value(0);
            left.unary::<_, T>(|left| op(left, right))
        }
        (ColumnarValue::Scalar(_), ColumnarValue::Array(_)) => {
            let left = left.value(0);
            right.unary::<_, T>(|right| op(left, right))
        }
        _ => binary::<_, _, _, T>(left, right, op)?,
    }))
}

fn decimal_arithmetic(args: &Args<'_>, op: char, precision: u8, scale: u8) -> Result<ArrayRef, EvalError> {
    let scale_of = |i: usize| match args.types[i].kind {
        TypeKind::Decimal { scale, .. } => u32::from(scale),
        _ => 0,
    };
    let s1 = scale_of(0);
    let s2 = scale_of(1);
    if let Some(values) = narrow_decimal(args, op, [s1, s2], precision, scale.into())? {
        return Ok(Arc::new(values.with_precision_and_scale(precision, scale as i8)?));
    }

    let left = args.prim::<Decimal128Type>(0);
    let right = args.prim::<Decimal128Type>(1);
    let eval_row = |x: i128, y: i128| -> Result<Option<i128>, EvalError> {
        if y == 0 && matches!(op, '/' | '%') {
            return Err(division_by_zero(format_args!("{} {op} 0", decimal_text(x, s1))));
        }
        let result = super::decimal::apply(op, (x, s1), (y, s2), (precision, scale));
        result.map(Some).ok_or_else(|| {
            let operation = format!("{} {op} {}", decimal_text(x, s1), decimal_text(y, s2));
            overflow_error(operation, &args.data_type.kind)
        })
    };
    let rows = (0..args.rows).map(|i| match (left.get(i), right.get(i)) {
        (Some(x), Some(y)) => eval_row(x, y),
        _ => Ok(None),
    });
    let values = rows.collect::<Result<Decimal128Array, _>>()?;
    Ok(Arc::new(values.with_precision_and_scale(precision, scale as i8)?))
}

/// Fast path for decimal `+`, `-` and `*`, without a branch per row. Returns `None` unless all operands fit
/// in 64 bits, and no result is rounded or overflows.
fn narrow_decimal(
    a: &Args<'_>,
    op: char,
    scales: [u32; 2],
    precision: u8,
    scale: u32,
) -> Result<Option<Decimal128Array>, EvalError> {
    fn apply_if_exact(
        args: &Args<'_>,
        limit: u128,
        op: impl Fn(i64, i64) -> i128,
    ) -> Result<Option<Decimal128Array>, EvalError> {
        let is_exact = Cell::new(true);
        let values = apply_binary::<Decimal128Type>(args, |x, y| {
            let result = op(x as i64, y as i64);
            let is_narrow = (i128::from(x as i64) == x) & (i128::from(y as i64) == y);
            is_exact.set(is_exact.get() & is_narrow & (result.unsigned_abs() < limit));
            result
        })?;
        Ok(is_exact.get().then(|| values.as_primitive().clone()))
    }

    let limit = super::decimal::pow10(precision.into()).unsigned_abs();
    let product = |x: i64, y: i64| i128::from(x) * i128::from(y);
    match (op, scales.map(|from| 10_i64.checked_pow(scale.checked_sub(from)?))) {
        ('*', _) if scale == scales[0] + scales[1] => apply_if_exact(a, limit, product),
        ('+' | '-', [Some(left), Some(right)]) => {
            let right = if op == '-' { -right } else { right };
            apply_if_exact(a, limit, |x, y| product(x, left) + product(y, right))
        }
        _ => Ok(None),
    }
}

/// The kernel of `=`, `<>`, `<`, `<=`, `>`, `>=` or `IS [NOT] DISTINCT FROM`.
fn comparison_kernel(name: &str) -> Option<Kernel> {
    Some(match name {
        "=" => |a| compare(a, cmp::eq, Ordering::is_eq, false),
        "<>" => |a| compare(a, cmp::neq, Ordering::is_ne, true),
        "<" => |a| compare(a, cmp::lt, Ordering::is_lt, false),
        "<=" => |a| compare(a, cmp::lt_eq, Ordering::is_le, false),
        ">" => |a| compare(a, cmp::gt, Ordering::is_gt, false),
        ">=" => |a| compare(a, cmp::gt_eq, Ordering::is_ge, false),
        "IS DISTINCT FROM" => |a| match is_nested(a) {
            true => compare_nested(a, false, true),
            false => compare_with_arrow(a, cmp::distinct),
        },
        "IS NOT DISTINCT FROM" => |a| match is_nested(a) {
            true => compare_nested(a, true, true),
            false => compare_with_arrow(a, cmp::not_distinct),
        },
        _ => return None,
    })
}

type CompareKernel = fn(&dyn Datum, &dyn Datum) -> Result<BooleanArray, arrow::error::ArrowError>;

fn compare_with_arrow(args: &Args<'_>, kernel: CompareKernel) -> Result<ArrayRef, EvalError> {
    Ok(Arc::new(kernel(datum(&args.values[0]).as_ref(), datum(&args.values[1]).as_ref())?))
}

/// Compares two arguments. Floats follow IEEE 754 for NaN and -0.0, as in Java, and not Arrow's total order.
fn compare(
    args: &Args<'_>,
    kernel: CompareKernel,
    accepts: fn(Ordering) -> bool,
    nan_result: bool,
) -> Result<ArrayRef, EvalError> {
    match args.values[0].array().data_type() {
        ArrowType::Float32 => {
            Ok(compare_floats(args, &args.prim::<Float32Type>(0), &args.prim(1), accepts, nan_result))
        }
        ArrowType::Float64 => {
            Ok(compare_floats(args, &args.prim::<Float64Type>(0), &args.prim(1), accepts, nan_result))
        }
        // Nested types are unordered, so the operator is `=` or `<>`.
        _ if is_nested(args) => compare_nested(args, accepts(Ordering::Equal), false),
        _ => compare_with_arrow(args, kernel),
    }
}

fn is_nested(args: &Args<'_>) -> bool {
    args.values[0].array().data_type().is_nested()
}

/// Tests ARRAYs, ROWs, MAPs and MULTISETs for equality, or for inequality if `equal` is false. With
/// `distinct`, NULLs compare as in IS DISTINCT FROM. Otherwise a NULL operand yields NULL.
fn compare_nested(args: &Args<'_>, equal: bool, distinct: bool) -> Result<ArrayRef, EvalError> {
    let left = args.any(0);
    let right = args.any(1);
    let rows = encode_comparable(&[left.array, right.array])?;
    let eval_row = |i| match (left.index(i), right.index(i)) {
        (Some(l), Some(r)) => {
            let same = rows[0].row(l) == rows[1].row(r) && !has_null_value(left.array, l);
            Some(same == equal)
        }
        (l, r) => distinct.then_some((l.is_none() && r.is_none()) == equal),
    };
    Ok(Arc::new((0..args.rows).map(eval_row).collect::<BooleanArray>()))
}

/// Whether a MAP has a NULL value. In Flink, such a map equals no other map.
fn has_null_value(column: &ArrayRef, row: usize) -> bool {
    column.as_map_opt().is_some_and(|maps| {
        let entries = EntryRange::of(maps, row).all;
        maps.values().slice(entries.start, entries.len()).null_count() > 0
    })
}

fn compare_floats<T: ArrowPrimitiveType>(
    args: &Args<'_>,
    left: &ArgColumn<'_, PrimitiveArray<T>>,
    right: &ArgColumn<'_, PrimitiveArray<T>>,
    accepts: fn(Ordering) -> bool,
    nan_result: bool,
) -> ArrayRef
where
    T::Native: PartialOrd,
{
    let eval_row = |i| Some(left.get(i)?.partial_cmp(&right.get(i)?).map_or(nan_result, accepts));
    Arc::new((0..args.rows).map(eval_row).collect::<BooleanArray>())
}

fn not(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    Ok(Arc::new(arrow::compute::not(args.bool(0).array)?))
}

fn is_null(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    Ok(Arc::new(arrow::compute::is_null(args.values[0].array())?))
}

fn is_not_null(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    Ok(Arc::new(arrow::compute::is_not_null(args.values[0].array())?))
}

/// Evaluates `IS value`, or `IS NOT value` unless `positive` is set. The result is never NULL.
fn is_bool(args: &Args<'_>, value: bool, positive: bool) -> Result<ArrayRef, EvalError> {
    let input = args.values[0].array().as_boolean();
    let eval_row = |v: Option<bool>| Some((v == Some(value)) == positive);
    Ok(Arc::new(input.iter().map(eval_row).collect::<BooleanArray>()))
}
