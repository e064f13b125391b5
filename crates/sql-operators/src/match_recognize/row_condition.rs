//! Evaluates common DEFINE conditions on single values, without building Arrow arrays.
//!
//! A condition that refers to earlier rows is evaluated once per row and partial match, so it cannot be
//! vectorized. This module covers comparisons, logic and arithmetic on the first and last rows of variables,
//! and on their COUNT, SUM, AVG, MIN and MAX.
//!
//! Invariant: a condition is compiled only if it cannot fail, except by an overflow. It then has no result, and
//! otherwise that of the general evaluator.

use std::cell::Cell;
use std::cmp::Ordering;
use std::hint::black_box;

use arrow::array::{Array, ArrayRef, AsArray};
use arrow::datatypes::{
    DataType as ArrowType, Date32Type, Decimal128Type, Float64Type, Int8Type, Int16Type, Int32Type,
    Int64Type, TimeUnit, TimestampMillisecondType,
};
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;
use streamkeeper_sql_expr::expr::types::{exact_digits, is_integer};
use streamkeeper_sql_expr::expr::{ScalarExpr, decimal};
use streamkeeper_sql_expr::pattern::{MatchReference, MatchValue};
use streamkeeper_sql_expr::spec::AggregateCall;
use streamkeeper_types::schema::TypeKind;

use super::values::MatchView;
use crate::join::row_store::RowStore;

/// Maximum depth of a compiled expression. Deeper expressions are left to the general evaluator.
const MAX_DEPTH: usize = 64;
/// Maximum precision of the decimals in a compiled SUM or AVG. Such a sum cannot overflow.
const MAX_SUMMED_PRECISION: u8 = 18;

/// A compiled DEFINE condition, or a part of one.
#[derive(Debug, Clone)]
pub enum RowCondition {
    Literal(ArrayRef),
    /// A column of the first or last rows of a variable.
    Read(usize, MatchReference),
    /// An aggregate over the rows of a variable, or of the whole match.
    Aggregate(Option<usize>, Box<AggregateCall>),
    /// A comparison: the test of the ordering, the result if an operand is NaN, and the operands.
    Compare(fn(Ordering) -> bool, bool, Box<[Self; 2]>),
    /// AND or OR, identified by the operand value that short-circuits it.
    Logic(bool, Box<[Self; 2]>),
    Not(Box<Self>),
    IsNull(Box<Self>),
    /// `+`, `-` or `*`, with the scales of the operands and the type of the result.
    Arithmetic(char, [u32; 2], TypeKind, Box<[Self; 2]>),
    /// A lossless cast between exact numeric types, which multiplies the unscaled value by this factor.
    Widen(i128, Box<Self>),
    IntegerToDouble(Box<Self>),
}

/// A value that is not NULL. The operands of an operation have the same type.
#[derive(Debug, Clone, Copy, PartialEq, PartialOrd)]
enum Value<'a> {
    Boolean(bool),
    /// An integer, a time, or an unscaled decimal.
    Exact(i128),
    Double(f64),
    Text(&'a str),
}

/// Reads a value that is not NULL.
type Reader = fn(&ArrayRef, usize) -> Value<'_>;

fn value_reader(data_type: &ArrowType) -> Option<Reader> {
    Some(match data_type {
        ArrowType::Boolean => |array, row| Value::Boolean(array.as_boolean().value(row)),
        ArrowType::Int8 => |array, row| Value::Exact(array.as_primitive::<Int8Type>().value(row).into()),
        ArrowType::Int16 => |array, row| Value::Exact(array.as_primitive::<Int16Type>().value(row).into()),
        ArrowType::Int32 => |array, row| Value::Exact(array.as_primitive::<Int32Type>().value(row).into()),
        ArrowType::Int64 => |array, row| Value::Exact(array.as_primitive::<Int64Type>().value(row).into()),
        ArrowType::Date32 => |array, row| Value::Exact(array.as_primitive::<Date32Type>().value(row).into()),
        ArrowType::Timestamp(TimeUnit::Millisecond, _) => {
            |array, row| Value::Exact(array.as_primitive::<TimestampMillisecondType>().value(row).into())
        }
        ArrowType::Decimal128(..) => {
            |array, row| Value::Exact(array.as_primitive::<Decimal128Type>().value(row))
        }
        ArrowType::Float64 => |array, row| Value::Double(array.as_primitive::<Float64Type>().value(row)),
        ArrowType::Utf8 => |array, row| Value::Text(array.as_string::<i32>().value(row)),
        _ => return None,
    })
}

fn value_at(array: &ArrayRef, row: usize) -> Option<Value<'_>> {
    if array.is_null(row) { None } else { Some(value_reader(array.data_type())?(array, row)) }
}

/// Prefetches the values of a column in these rows.
pub(super) fn prefetch_values(store: &RowStore, column: usize, slots: &[u32]) {
    for slot in slots {
        black_box(store.cell(*slot, column).and_then(|(array, row)| value_at(array, row)));
    }
}

impl RowCondition {
    /// Compiles `expr`, whose input columns are `reads`. Returns `None` if the expression is unsupported.
    pub fn compile(expr: &ScalarExpr, reads: &[MatchReference]) -> Option<Self> {
        (expr.depth() <= MAX_DEPTH).then(|| Self::from_expr(expr, reads)).flatten()
    }

    fn from_expr(expr: &ScalarExpr, reads: &[MatchReference]) -> Option<Self> {
        value_reader(&expr.data_type().to_arrow())?;
        let kind = &expr.data_type().kind;
        match expr {
            ScalarExpr::Literal { value, .. } => Some(Self::Literal(value.clone())),
            ScalarExpr::Column { index, .. } => match reads.get(*index)? {
                read @ MatchReference {
                    what: MatchValue::First { column, .. } | MatchValue::Last { column, .. },
                    ..
                } => Some(Self::Read(*column, read.clone())),
                MatchReference { variable, what: MatchValue::Aggregate(call) } if is_supported(call) => {
                    Some(Self::Aggregate(*variable, Box::new(call.clone())))
                }
                _ => None,
            },
            ScalarExpr::Cast { input, .. } => {
                Self::cast(Self::from_expr(input, reads)?, &input.data_type().kind, kind)
            }
            ScalarExpr::Call { function, args, .. } => match args.as_slice() {
                [operand] => Self::unary(function, Box::new(Self::from_expr(operand, reads)?)),
                [a, b] => {
                    let operands = Box::new([Self::from_expr(a, reads)?, Self::from_expr(b, reads)?]);
                    Self::binary(function, [&a.data_type().kind, &b.data_type().kind], kind, operands)
                }
                _ => None,
            },
            ScalarExpr::Outer { .. } | ScalarExpr::User { .. } => None,
        }
    }

    fn cast(input: Self, from: &TypeKind, to: &TypeKind) -> Option<Self> {
        if is_integer(from) && *to == TypeKind::Double {
            return Some(Self::IntegerToDouble(Box::new(input)));
        }
        let (digits, scale) = exact_digits(from)?;
        let (new_digits, new_scale) = exact_digits(to)?;
        let is_lossless = new_scale >= scale
            && new_digits - new_scale >= digits - scale
            && (is_integer(from) || !is_integer(to));
        is_lossless.then(|| Self::Widen(decimal::pow10(new_scale - scale), Box::new(input)))
    }

    fn unary(function: &str, operand: Box<Self>) -> Option<Self> {
        match function {
            "NOT" => Some(Self::Not(operand)),
            "IS NULL" => Some(Self::IsNull(operand)),
            "IS NOT NULL" => Some(Self::Not(Box::new(Self::IsNull(operand)))),
            _ => None,
        }
    }

    fn binary(
        function: &str,
        types: [&TypeKind; 2],
        result: &TypeKind,
        operands: Box<[Self; 2]>,
    ) -> Option<Self> {
        Some(match function {
            "=" => Self::Compare(Ordering::is_eq, false, operands),
            "<>" => Self::Compare(Ordering::is_ne, true, operands),
            "<" => Self::Compare(Ordering::is_lt, false, operands),
            "<=" => Self::Compare(Ordering::is_le, false, operands),
            ">" => Self::Compare(Ordering::is_gt, false, operands),
            ">=" => Self::Compare(Ordering::is_ge, false, operands),
            "AND" => Self::Logic(false, operands),
            "OR" => Self::Logic(true, operands),
            "+" | "-" | "*"
                if matches!(
                    result,
                    TypeKind::Int | TypeKind::BigInt | TypeKind::Double | TypeKind::Decimal { .. }
                ) =>
            {
                let scales = types.map(|kind| exact_digits(kind).map_or(0, |(_, scale)| scale));
                Self::Arithmetic(function.chars().next()?, scales, result.clone(), operands)
            }
            _ => return None,
        })
    }

    /// Whether the condition holds. Returns `None` after an overflow, which the general evaluator reports.
    pub(super) fn is_true(&self, view: &MatchView<'_>, store: &RowStore) -> Option<bool> {
        let has_overflow = Cell::new(false);
        let value = self.eval(view, store, &has_overflow);
        (!has_overflow.get()).then(|| value == Some(Value::Boolean(true)))
    }

    /// Evaluates the condition. Returns `None` for NULL.
    fn eval<'a>(
        &'a self,
        view: &MatchView<'_>,
        store: &'a RowStore,
        has_overflow: &Cell<bool>,
    ) -> Option<Value<'a>> {
        let eval = |operand: &'a Self| operand.eval(view, store, has_overflow);
        let checked = |value: Option<Value<'a>>, kind: &TypeKind| {
            let value = value.filter(|value| fits(*value, kind));
            has_overflow.set(has_overflow.get() || value.is_none());
            value
        };
        Some(match self {
            Self::Literal(value) => value_at(value, 0)?,
            Self::Read(column, reference) => {
                let (array, row) = store.cell(view.slot(reference), *column)?;
                value_at(array, row)?
            }
            Self::Aggregate(variable, call) => {
                let rows = view.rows.rows_of(*variable);
                let Some(column) = call.args.first() else { return Some(Value::Exact(rows.count() as i128)) };
                let cells = rows.filter_map(|row| store.cell(view.events.slot(row), *column));
                let value = aggregate(call, cells.filter_map(|(array, row)| value_at(array, row)))?;
                checked(Some(value), &call.data_type.kind)?
            }
            Self::Compare(holds, nan_result, operands) => Value::Boolean(
                eval(&operands[0])?.partial_cmp(&eval(&operands[1])?).map_or(*nan_result, holds),
            ),
            Self::Logic(decisive, operands) => {
                let decisive = Value::Boolean(*decisive);
                let left = eval(&operands[0]);
                if left == Some(decisive) {
                    return left;
                }
                eval(&operands[1]).filter(|right| *right == decisive || left.is_some())?
            }
            Self::Not(operand) => Value::Boolean(eval(operand)? == Value::Boolean(false)),
            Self::IsNull(operand) => Value::Boolean(eval(operand).is_none()),
            Self::Arithmetic(op, scales, result, operands) => {
                checked(arithmetic(*op, eval(&operands[0])?, eval(&operands[1])?, *scales, result), result)?
            }
            Self::Widen(factor, operand) => Value::Exact(as_exact(eval(operand)?)?.checked_mul(*factor)?),
            Self::IntegerToDouble(operand) => Value::Double(as_exact(eval(operand)?)? as i64 as f64),
        })
    }
}

/// Whether `call` is `COUNT(*)` or an aggregate that [`aggregate`] can compute.
fn is_supported(call: &AggregateCall) -> bool {
    use streamkeeper_sql_expr::expr::aggregate::AggregateFunction::{Avg, Count, Max, Min, Sum};
    let is_plain = !call.distinct && call.filter.is_none() && call.of_user.is_none();
    is_plain
        && match (call.function, call.arg_types.as_slice()) {
            (Count, []) => call.args.is_empty(),
            (Count, [argument]) => value_reader(&argument.to_arrow()).is_some(),
            (Min | Max, [argument]) => exact_digits(&argument.kind).is_some(),
            (Sum | Avg, [argument]) => match argument.kind {
                TypeKind::Int | TypeKind::BigInt | TypeKind::Double => argument.kind == call.data_type.kind,
                TypeKind::Decimal { precision, .. } => precision <= MAX_SUMMED_PRECISION,
                _ => false,
            },
            _ => false,
        }
}

/// Aggregates values that are not NULL, in their order.
fn aggregate<'a>(call: &AggregateCall, mut values: impl Iterator<Item = Value<'a>>) -> Option<Value<'a>> {
    match call.function {
        AggregateFunction::Count => return Some(Value::Exact(values.count() as i128)),
        AggregateFunction::Min => return values.filter_map(as_exact).min().map(Value::Exact),
        AggregateFunction::Max => return values.filter_map(as_exact).max().map(Value::Exact),
        _ => {}
    }
    let mut sum = values.next()?;
    let mut count = 1;
    for value in values {
        count += 1;
        sum = match (sum, value) {
            (Value::Double(sum), Value::Double(value)) => Value::Double(sum + value),
            _ => Value::Exact(as_exact(sum)? + as_exact(value)?),
        };
    }
    let divisor: i64 = if call.function == AggregateFunction::Avg { count } else { 1 };
    Some(match (sum, &call.data_type.kind) {
        (Value::Double(sum), _) => Value::Double(sum / divisor as f64),
        (_, TypeKind::Decimal { scale, .. }) => {
            let shift = u32::from(*scale).saturating_sub(exact_digits(&call.arg_types.first()?.kind)?.1);
            Value::Exact(decimal::divide((as_exact(sum)?, 0), (divisor.into(), 0), shift)?)
        }
        _ => Value::Exact(as_exact(sum)? / i128::from(divisor)),
    })
}

fn fits(value: Value<'_>, kind: &TypeKind) -> bool {
    match (value, kind) {
        (Value::Exact(value), TypeKind::Int) => i32::try_from(value).is_ok(),
        (Value::Exact(value), TypeKind::BigInt) => i64::try_from(value).is_ok(),
        _ => true,
    }
}

fn as_exact(value: Value<'_>) -> Option<i128> {
    if let Value::Exact(value) = value { Some(value) } else { None }
}

fn arithmetic<'a>(
    op: char,
    x: Value<'_>,
    y: Value<'_>,
    scales: [u32; 2],
    result: &TypeKind,
) -> Option<Value<'a>> {
    fn apply<T>(op: char, x: T, y: T) -> T
    where
        T: std::ops::Add<Output = T> + std::ops::Sub<Output = T> + std::ops::Mul<Output = T>,
    {
        match op {
            '+' => x + y,
            '-' => x - y,
            _ => x * y,
        }
    }
    if let (Value::Double(x), Value::Double(y)) = (x, y) {
        return Some(Value::Double(apply(op, x, y)));
    }
    let x = as_exact(x)?;
    let y = as_exact(y)?;
    Some(Value::Exact(match result {
        TypeKind::Decimal { precision, scale } => {
            decimal::apply(op, (x, scales[0]), (y, scales[1]), (*precision, *scale))?
        }
        _ => apply(op, x, y),
    }))
}
