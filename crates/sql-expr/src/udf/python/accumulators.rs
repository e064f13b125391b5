//! The accumulators of Python aggregate functions. The operator stores them pickled, and sends them to the
//! worker together with the rows of their groups.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, Int8Array, UInt32Array};
use arrow::buffer::Buffer;
use arrow::datatypes::DataType as ArrowType;

use super::{PythonFunction, decode_column, encode_columns};
use crate::expr::EvalError;
use crate::udf::worker::length_prefix;
use crate::udf::{Accumulate, AccumulatorInput};

/// The [layout](Accumulate::layout) of all Python accumulators.
pub const ACCUMULATOR_LAYOUT: &str = "pickle";

/// How an aggregate function can use its accumulators.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Accumulation {
    /// It has none that can be stored, so each result is computed from all rows of its group.
    None,
    InsertOnly,
    WithRetractions,
}

impl Accumulate for PythonFunction {
    fn retracts(&self) -> bool {
        self.accumulation == Accumulation::WithRetractions
    }

    fn layout(&self) -> &str {
        ACCUMULATOR_LAYOUT
    }

    fn change(&self, accumulators: ArrayRef, rows: AccumulatorInput<'_>) -> Result<[ArrayRef; 2], EvalError> {
        let row_count = rows.steps.len();
        let mut columns: Vec<ArrayRef> = vec![
            Arc::new(UInt32Array::from_iter_values(rows.steps.iter().map(|(index, _)| *index))),
            Arc::new(Int8Array::from_iter_values(rows.steps.iter().map(|(_, step)| *step))),
        ];
        let args = rows.args.as_struct_opt().ok_or_else(|| EvalError::new("the arguments are not a ROW"))?;
        columns.extend_from_slice(args.columns());

        let group_count = accumulators.len();
        let mut content = encode_columns(&[accumulators], group_count)?;
        let length = length_prefix(content.iter().map(Buffer::len).sum());
        let length = length.map_err(|error| EvalError::new(error.to_string()))?;
        content.insert(0, Buffer::from_slice_ref(length));
        content.extend(encode_columns(&columns, row_count)?);

        let value_count = if rows.gives_values { row_count } else { 0 };
        let response = self.request(b'U', value_count, &content)?;
        let (changed, values) = response
            .split_first_chunk()
            .and_then(|(length, rest)| rest.split_at_checked(u32::from_be_bytes(*length) as usize))
            .ok_or_else(|| EvalError::new("the UDF worker's response is truncated"))?;
        Ok([
            decode_column(Buffer::from(changed), group_count, &ArrowType::Binary)?,
            decode_column(Buffer::from(values), value_count, &self.result_type)?,
        ])
    }

    fn values(&self, accumulators: ArrayRef) -> Result<ArrayRef, EvalError> {
        let group_count = accumulators.len();
        let response = self.request(b'V', group_count, &encode_columns(&[accumulators], group_count)?)?;
        decode_column(Buffer::from_vec(response), group_count, &self.result_type)
    }
}
