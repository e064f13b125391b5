//! Evaluates common DEFINE conditions on single values, without building Arrow arrays.
//!
//! A condition that refers to earlier rows is evaluated once per row and partial match, so it cannot be
//! vectorized. This module covers comparisons, logic, CASE and arithmetic on the first and last rows of
//! variables, and on their [running aggregates](super::running).
//!
//! Invariant: a condition is compiled only if it cannot fail, except by an overflow. It then has no result, and
//! otherwise that of the general evaluator.

use std::cell::Cell;
use std::cmp::Ordering;
use std::hint::black_box;

use arrow::array::ArrayRef;
use streamkeeper_sql_expr::expr::types::{exact_digits, is_integer};
use streamkeeper_sql_expr::expr::{ScalarExpr, decimal};
use streamkeeper_sql_expr::pattern::{MatchReference, MatchValue};
use streamkeeper_sql_expr::spec::AggregateCall;
use streamkeeper_types::schema::{DataType, TypeKind};

use super::running::{AggregateResult, is_supported};
use super::scalar::{Value, stored_value, value_at, value_reader};
use super::values::MatchView;
use crate::join::row_store::RowStore;

/// Maximum depth of a compiled expression. Deeper expressions are left to the general evaluator.
const MAX_DEPTH: usize = 64;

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
    /// ABS, with the type of the result.
    Absolute(TypeKind, Box<Self>),
    /// Pairs of a condition and its result, and the result if no condition holds.
    Case(Vec<[Self; 2]>, Box<Self>),
}

/// Prefetches the values of a column in these rows.
pub(super) fn prefetch_values(store: &RowStore, column: usize, slots: &[u32]) {
    for slot in slots {
        black_box(stored_value(store, *slot, column));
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
            ScalarExpr::Call { function: "CASE", args, .. } => Self::case(args, expr.data_type(), reads),
            ScalarExpr::Call { function, args, .. } => match args.as_slice() {
                [operand] => Self::unary(function, kind, Box::new(Self::from_expr(operand, reads)?)),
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

    fn case(args: &[ScalarExpr], result: &DataType, reads: &[MatchReference]) -> Option<Self> {
        let compile_result = |expr: &ScalarExpr| {
            let has_result_type = expr.data_type().to_arrow() == result.to_arrow();
            if has_result_type { Self::from_expr(expr, reads) } else { None }
        };
        let (branches, [otherwise]) = args.as_chunks::<2>() else { return None };
        let branches = branches
            .iter()
            .map(|[condition, value]| Some([Self::from_expr(condition, reads)?, compile_result(value)?]));
        Some(Self::Case(branches.collect::<Option<_>>()?, Box::new(compile_result(otherwise)?)))
    }

    fn unary(function: &str, result: &TypeKind, operand: Box<Self>) -> Option<Self> {
        match function {
            "ABS" if has_arithmetic(result) => Some(Self::Absolute(result.clone(), operand)),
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
            "+" | "-" | "*" if has_arithmetic(result) => {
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
            let value = value.filter(|value| value.fits(kind));
            has_overflow.set(has_overflow.get() || value.is_none());
            value
        };
        Some(match self {
            Self::Literal(value) => value_at(value, 0)?,
            Self::Read(column, reference) => stored_value(store, view.slot(reference), *column)?,
            Self::Aggregate(variable, call) => match view.running_aggregate(*variable, call, store) {
                AggregateResult::Number(value) => value?,
                AggregateResult::Stored { slot, column } => stored_value(store, slot, column)?,
                AggregateResult::Overflow => checked(None, &call.data_type.kind)?,
            },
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
            Self::Widen(factor, operand) => Value::Exact(eval(operand)?.as_exact()?.checked_mul(*factor)?),
            Self::IntegerToDouble(operand) => Value::Double(eval(operand)?.as_exact()? as i64 as f64),
            Self::Absolute(result, operand) => match eval(operand)? {
                Value::Double(value) => Value::Double(value.abs()),
                value => checked(value.as_exact().and_then(i128::checked_abs).map(Value::Exact), result)?,
            },
            Self::Case(branches, otherwise) => {
                let taken =
                    branches.iter().find(|[condition, _]| eval(condition) == Some(Value::Boolean(true)));
                eval(taken.map_or(otherwise, |[_, value]| value))?
            }
        })
    }
}

fn has_arithmetic(kind: &TypeKind) -> bool {
    matches!(kind, TypeKind::Int | TypeKind::BigInt | TypeKind::Double | TypeKind::Decimal { .. })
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
    let x = x.as_exact()?;
    let y = y.as_exact()?;
    Some(Value::Exact(match result {
        TypeKind::Decimal { precision, scale } => {
            decimal::apply(op, (x, scales[0]), (y, scales[1]), (*precision, *scale))?
        }
        _ => apply(op, x, y),
    }))
}
