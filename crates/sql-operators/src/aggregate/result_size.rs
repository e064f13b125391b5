//! Estimates the size of aggregate results, so that an operator can limit the bytes of its output batches.

use arrow::array::RecordBatch;
use arrow::datatypes::DataType as ArrowType;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::data::batch::MAX_BATCH_BYTES;
use streamkeeper_sql_expr::batch_size::{self, is_variable, row_bytes, widest_row};

use super::selection::distinct_groups;
use super::{Aggregates, RESULTS_LABEL};

/// How the size of an aggregate's result depends on the rows of its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResultSize {
    /// The result is small for any input, as for SUM.
    Fixed,
    /// The result is one of the input values, as for MAX of strings.
    OneValue,
    /// The result contains all input values, as for LISTAGG.
    AllValues,
}

impl ResultSize {
    /// The size class of a function that returns one input value of this type.
    pub(super) fn of_single_value(data_type: &ArrowType) -> Self {
        if is_variable(data_type) { Self::OneValue } else { Self::Fixed }
    }
}

/// Checks the available memory while results are collected row by row. Their total size is not known in
/// advance.
#[derive(Default)]
pub(super) struct GrowthGuard {
    bytes: usize,
    checked_bytes: usize,
}

impl GrowthGuard {
    /// Counts one more result. Fails when memory has no room for a copy of all results so far.
    pub(super) fn add(&mut self, bytes: usize) -> OperatorResult<()> {
        self.bytes += bytes;
        if self.bytes > self.checked_bytes + MAX_BATCH_BYTES {
            drop(batch_size::reserve(self.bytes, RESULTS_LABEL)?);
            self.checked_bytes = self.bytes;
        }
        Ok(())
    }
}

impl Aggregates {
    /// The bytes of the current results of each of `groups`.
    pub(crate) fn result_bytes(&self, groups: &[u32]) -> Vec<usize> {
        let mut bytes = vec![0; groups.len()];
        let calls = self.calls.iter().filter(|call| call.accumulator.result_size() != ResultSize::Fixed);
        calls.for_each(|call| call.accumulator.add_result_bytes(groups, &mut bytes));
        bytes
    }

    /// Estimates, for each row of `batch`, the bytes of its group's results after the row is added. Returns
    /// `None` if all results have a fixed size.
    pub(crate) fn running_bytes(
        &mut self,
        capacity: usize,
        groups: &[u32],
        batch: &RecordBatch,
    ) -> Option<Vec<usize>> {
        if self.calls.iter().all(|call| call.accumulator.result_size() == ResultSize::Fixed) {
            return None;
        }
        self.grow(capacity);
        let mut bytes = vec![0; groups.len()];
        for call in &self.calls {
            let args: Vec<_> = call.args.iter().map(|arg| batch.column(*arg).clone()).collect();
            match call.accumulator.result_size() {
                ResultSize::Fixed => {}
                ResultSize::OneValue => {
                    call.accumulator.add_result_bytes(groups, &mut bytes);
                    let widest = widest_row(&args);
                    bytes.iter_mut().for_each(|bytes| *bytes = bytes.saturating_add(widest));
                }
                ResultSize::AllValues => {
                    let (touched, positions) = distinct_groups(groups, capacity);
                    let mut group_bytes = vec![0; touched.len()];
                    call.accumulator.add_result_bytes(&touched, &mut group_bytes);
                    for (row, position) in positions.into_iter().enumerate() {
                        group_bytes[position as usize] += row_bytes(&args, row);
                        bytes[row] = bytes[row].saturating_add(group_bytes[position as usize]);
                    }
                }
            }
        }
        Some(bytes)
    }
}
