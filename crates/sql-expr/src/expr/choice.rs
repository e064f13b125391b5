//! Evaluates a CASE whose conditions and values cannot fail: all are evaluated on all rows, and each row then
//! takes the value of its first true condition.
//!
//! Invariant: a constant is copied only into the rows that choose it.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, ArrowPrimitiveType, AsArray, PrimitiveArray, RecordBatch};
use arrow::buffer::{BooleanBuffer, NullBuffer};
use arrow::compute::interleave;
use arrow::datatypes::{DataType as ArrowType, Decimal128Type, Float64Type, Int32Type, Int64Type};

use super::budget::Frame;
use super::{ColumnarValue, EvalError, ExprRef};
use crate::batch_size::array_bytes;

/// A branch's values, and the rows that take them.
struct Branch {
    rows: BooleanBuffer,
    values: ColumnarValue,
}

/// Evaluates a CASE. `pairs` holds each condition followed by its value.
pub(super) fn evaluate(
    pairs: &[ExprRef],
    otherwise: &ExprRef,
    batch: &RecordBatch,
    frame: &Frame,
) -> Result<ArrayRef, EvalError> {
    let row_count = batch.num_rows();
    let mut undecided = BooleanBuffer::new_set(row_count);
    let mut branches = Vec::new();
    let mut retained_bytes = 0_usize;

    let mut add_branch = |rows: BooleanBuffer, values: ColumnarValue| {
        let chosen = rows.count_set_bits();
        if chosen > 0 {
            let copies = if matches!(values, ColumnarValue::Scalar(_)) { chosen } else { 1 };
            retained_bytes =
                retained_bytes.saturating_add(array_bytes(values.array()).saturating_mul(copies));
            branches.push(Branch { rows, values });
        }
        frame.retain(retained_bytes)
    };

    for pair in pairs.as_chunks::<2>().0 {
        let condition = pair[0].eval(batch)?.into_array(row_count)?;
        let mut rows = condition.as_boolean().values() & &undecided;
        if let Some(nulls) = condition.nulls() {
            rows = &rows & nulls.inner();
        }
        undecided = &undecided ^ &rows;
        add_branch(rows, pair[1].eval(batch)?)?;
    }

    let else_values = otherwise.eval(batch)?;
    if row_count == 0 {
        return else_values.into_array(0);
    }
    add_branch(undecided, else_values)?;
    let result = match branches.as_slice() {
        [only] => only.values.clone().into_array(row_count)?,
        several => merge(several, row_count)?,
    };
    frame.retain(array_bytes(&result))?;
    Ok(result)
}

/// Merges the branches into one array. Each row must be in exactly one branch.
fn merge(branches: &[Branch], row_count: usize) -> Result<ArrayRef, EvalError> {
    let arrays: Vec<&dyn Array> = branches.iter().map(|branch| branch.values.array().as_ref()).collect();
    match arrays[0].data_type() {
        ArrowType::Int32 => Ok(merge_numbers::<Int32Type>(branches, row_count)),
        ArrowType::Int64 => Ok(merge_numbers::<Int64Type>(branches, row_count)),
        ArrowType::Float64 => Ok(merge_numbers::<Float64Type>(branches, row_count)),
        ArrowType::Decimal128(..) => Ok(merge_numbers::<Decimal128Type>(branches, row_count)),
        _ => {
            let mut sources = vec![(0, 0); row_count];
            for (index, branch) in branches.iter().enumerate() {
                let stride = usize::from(matches!(branch.values, ColumnarValue::Array(_)));
                branch.rows.set_indices().for_each(|row| sources[row] = (index, row * stride));
            }
            Ok(interleave(&arrays, &sources)?)
        }
    }
}

fn merge_numbers<T: ArrowPrimitiveType>(branches: &[Branch], row_count: usize) -> ArrayRef {
    let mut values = vec![T::default_value(); row_count];
    let mut valid = BooleanBuffer::new_unset(row_count);
    for branch in branches {
        let source = branch.values.array().as_primitive::<T>();
        let stride = usize::from(matches!(branch.values, ColumnarValue::Array(_)));
        branch.rows.set_indices().for_each(|row| values[row] = source.values()[row * stride]);
        valid = match source.nulls().filter(|nulls| nulls.null_count() > 0) {
            None => &valid | &branch.rows,
            Some(_) if stride == 0 => valid,
            Some(nulls) => &valid | &(&branch.rows & nulls.inner()),
        };
    }
    let nulls = Some(NullBuffer::new(valid)).filter(|nulls| nulls.null_count() > 0);
    let data_type = branches[0].values.array().data_type().clone();
    Arc::new(PrimitiveArray::<T>::new(values.into(), nulls).with_data_type(data_type))
}
