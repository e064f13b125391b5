//! PostgreSQL's integer operators, computed on whole buffers.
//!
//! Invariant: the arbitrary value behind a NULL never causes an error.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, ArrowPrimitiveType, AsArray, PrimitiveArray};
use arrow::buffer::{NullBuffer, ScalarBuffer};
use arrow::datatypes::{DataType as ArrowType, Int8Type, Int16Type, Int32Type, Int64Type};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_types::schema::TypeKind;

use super::kernel::{Result, fail, out_of_range};
use super::types::PgType;
use crate::expr::eval::Args;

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
            other => return fail(format!("expected an integer, found {other}")),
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

/// Applies an operator that returns `None` for an overflow or a division by zero.
pub(super) fn integer_operator(
    args: &Args<'_>,
    operator: impl Fn(i64, i64) -> Option<i64>,
) -> Result<ArrayRef> {
    match args.data_type.kind {
        TypeKind::SmallInt => evaluate::<Int16Type>(args, operator),
        TypeKind::Int => evaluate::<Int32Type>(args, operator),
        _ => evaluate::<Int64Type>(args, operator),
    }
}

fn evaluate<T: ArrowPrimitiveType<Native: TryFrom<i64>>>(
    args: &Args<'_>,
    operator: impl Fn(i64, i64) -> Option<i64>,
) -> Result<ArrayRef> {
    debug_assert_eq!(args.data_type.to_arrow(), T::DATA_TYPE);
    let [left, right] = args.values else { return fail("an argument is missing") };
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
        match valid_rows.find(|row| checked(left.get(*row), right.get(*row)).is_none()) {
            // Nothing overflows if the right operand is zero.
            Some(row) if right.get(row) == 0 => {
                return fail(SqlState::DivisionByZero.error("division by zero"));
            }
            Some(_) => return Err(out_of_range(PgType::of(&args.data_type.kind))),
            None => {}
        }
    }
    Ok(Arc::new(PrimitiveArray::<T>::new(values.into(), nulls)))
}
