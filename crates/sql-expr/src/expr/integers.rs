//! Checked operators on integers and intervals, computed on whole buffers.
//!
//! Invariant: the arbitrary value behind a NULL never causes an error.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, ArrowPrimitiveType, AsArray, PrimitiveArray};
use arrow::buffer::{NullBuffer, ScalarBuffer};
use arrow::datatypes::{DataType as ArrowType, Int8Type, Int16Type, Int32Type, Int64Type};

use super::EvalError;
use super::eval::Args;

type Result<T> = std::result::Result<T, EvalError>;

/// An argument, widened to 64 bits.
struct Operand {
    /// One value for each row, or one for all rows.
    values: ScalarBuffer<i64>,
    nulls: Option<NullBuffer>,
}

fn widened<T: ArrowPrimitiveType<Native: Into<i64>>>(array: &ArrayRef) -> ScalarBuffer<i64> {
    array.as_primitive::<T>().values().iter().map(|value| (*value).into()).collect::<Vec<i64>>().into()
}

impl Operand {
    fn read(array: &ArrayRef, rows: usize) -> Result<Self> {
        let values = match array.data_type() {
            ArrowType::Int8 => widened::<Int8Type>(array),
            ArrowType::Int16 => widened::<Int16Type>(array),
            ArrowType::Int32 => widened::<Int32Type>(array),
            ArrowType::Int64 => array.as_primitive::<Int64Type>().values().clone(),
            other => return Err(EvalError::new(format!("expected an integer, found {other}"))),
        };
        let nulls = match array.len() {
            1 if array.is_null(0) => Some(NullBuffer::new_null(rows)),
            1 => None,
            _ => array.nulls().cloned(),
        };
        Ok(Self { values, nulls })
    }

    fn get(&self, row: usize) -> i64 {
        self.values[if self.values.len() == 1 { 0 } else { row }]
    }
}

/// Applies an operator that returns `None` for an overflow or a division by zero. `error` describes the operands of
/// the first row without a result.
pub(super) fn checked_operator(
    args: &Args<'_>,
    operator: impl Fn(i64, i64) -> Option<i64>,
    error: &dyn Fn(i64, i64) -> EvalError,
) -> Result<ArrayRef> {
    match args.data_type.to_arrow() {
        ArrowType::Int8 => evaluate::<Int8Type>(args, operator, error),
        ArrowType::Int16 => evaluate::<Int16Type>(args, operator, error),
        ArrowType::Int32 => evaluate::<Int32Type>(args, operator, error),
        _ => evaluate::<Int64Type>(args, operator, error),
    }
}

/// The remainder of a division. Unlike [`i64::checked_rem`], it has a result if the quotient overflows.
pub(super) fn remainder(x: i64, y: i64) -> Option<i64> {
    (y != 0).then(|| x.wrapping_rem(y))
}

fn evaluate<T: ArrowPrimitiveType<Native: TryFrom<i64>>>(
    args: &Args<'_>,
    operator: impl Fn(i64, i64) -> Option<i64>,
    error: &dyn Fn(i64, i64) -> EvalError,
) -> Result<ArrayRef> {
    debug_assert_eq!(args.data_type.to_arrow(), T::DATA_TYPE);
    let [left, right] = args.values else { return Err(EvalError::new("an argument is missing")) };
    let left = Operand::read(left.array(), args.rows)?;
    let right = Operand::read(right.array(), args.rows)?;
    let nulls = NullBuffer::union(left.nulls.as_ref(), right.nulls.as_ref());

    // The loops have no early exit, and ignore NULLs.
    let checked = |x, y| T::Native::try_from(operator(x, y)?).ok();
    let mut has_failure = false;
    let mut apply = |x: &i64, y: &i64| {
        let result = checked(*x, *y);
        has_failure |= result.is_none();
        result.unwrap_or_default()
    };
    let values: Vec<T::Native> = match (&left.values[..], &right.values[..]) {
        ([x], [y]) => vec![apply(x, y); args.rows],
        ([x], ys) => ys.iter().map(|y| apply(x, y)).collect(),
        (xs, [y]) => xs.iter().map(|x| apply(x, y)).collect(),
        (xs, ys) => xs.iter().zip(ys).map(|(x, y)| apply(x, y)).collect(),
    };

    if has_failure {
        let mut valid_rows =
            (0..args.rows).filter(|row| nulls.as_ref().is_none_or(|nulls| nulls.is_valid(*row)));
        if let Some(row) = valid_rows.find(|row| checked(left.get(*row), right.get(*row)).is_none()) {
            return Err(error(left.get(row), right.get(row)));
        }
    }
    Ok(Arc::new(PrimitiveArray::<T>::new(values.into(), nulls)))
}
