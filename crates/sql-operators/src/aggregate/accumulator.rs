//! The interface of an aggregate function.

use arrow::array::ArrayRef;
use arrow::compute::concat;
use arrow::datatypes::DataType as ArrowType;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::spill::wide::{WideKeyBudget, WideKeyStore};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::batch_size::array_bytes;

use super::result_size::{GrowthGuard, ResultSize};
use super::wide::SpilledValueFormat;
use crate::keyed::RestoredChunks;

/// The state of one aggregate call for all groups of a [`crate::keys::GroupTable`].
pub(crate) trait Accumulator: Send {
    /// Makes room for the groups `0..groups`; new ones are empty.
    fn grow(&mut self, groups: usize);

    /// Accumulates row `i` of `args` into `groups[i]`.
    fn update(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()>;

    /// Retracts row `i` of `args` from `groups[i]`.
    fn retract(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()>;

    /// Empties a group.
    fn reset(&mut self, group: u32);

    /// Drops the values of a group that have a write time before `cutoff`, without changing its result.
    fn expire(&mut self, group: u32, cutoff: Timestamp) -> OperatorResult<()> {
        let _ = (group, cutoff);
        Ok(())
    }

    /// Moves the surviving groups to their new ids, and drops the others.
    fn renumber(&mut self, groups: &Renumbering) -> OperatorResult<()>;

    /// The memory usage with `groups` groups, including heap-allocated values.
    fn memory_bytes(&self, groups: usize) -> usize;

    /// Spills the values of wide groups (those with very many values) if they are a significant share of the
    /// state. Returns whether anything was spilled.
    fn spill_wide_groups(&mut self, budget: &WideKeyBudget<'_>) -> OperatorResult<bool> {
        let _ = budget;
        Ok(false)
    }

    /// The values that [`Accumulator::spill_wide_groups`] has spilled. [`Accumulator::state`] omits them.
    fn spilled_values(&self) -> Option<(&WideKeyStore, SpilledValueFormat)> {
        None
    }

    /// Adds restored values to [`Accumulator::spilled_values`]. `state` has this call's columns of `chunks`.
    fn add_spilled_values(
        &mut self,
        groups: &[u32],
        state: &[ArrayRef],
        chunks: &RestoredChunks<'_>,
    ) -> OperatorResult<()> {
        let _ = (groups, state, chunks);
        Ok(())
    }

    /// Returns one result per group.
    fn evaluate(&self, groups: &[u32]) -> OperatorResult<ArrayRef>;

    /// Makes a group without a valid result evaluate to a [failed result](streamkeeper_sql_expr::expr::failed_results::ResultFailure), instead of an error.
    fn return_failed_results(&mut self) {}

    /// Makes a group without a valid result evaluate to a provisional result. The caller must then check
    /// [`Accumulator::error`]. Returns whether this accumulator can have such groups.
    fn defer_errors(&mut self) -> bool {
        false
    }

    /// The error of a group that has no valid result.
    fn error(&self, group: u32) -> Option<OperatorError> {
        let _ = group;
        None
    }

    /// How the size of a result depends on the rows of its group.
    fn result_size(&self) -> ResultSize {
        ResultSize::Fixed
    }

    /// Adds the approximate result size of `groups[i]` to `bytes[i]`. Does nothing if results have a fixed
    /// size.
    fn add_result_bytes(&self, groups: &[u32], bytes: &mut [usize]) {
        let _ = (groups, bytes);
    }

    /// Reverts a merge of `state`. Returns `None`, and does nothing, if a merge of the negated state is equivalent.
    fn unmerge(&mut self, groups: &[u32], state: &[ArrayRef]) -> Option<OperatorResult<()>> {
        let _ = (groups, state);
        None
    }

    /// Whether accumulating any of these values is certain to change the result.
    fn each_value_changes_result(&self, values: &ArrayRef) -> bool {
        let _ = values;
        false
    }

    /// Whether the state is lists of values, of their counts and optionally of their write times, in which a
    /// value may repeat.
    fn counts_values(&self) -> bool {
        false
    }

    /// Types of the columns of [`Accumulator::state`].
    fn state_types(&self) -> Vec<ArrowType>;

    /// Returns one state row per group.
    fn state(&self, groups: &[u32]) -> OperatorResult<Vec<ArrayRef>>;

    /// Merges row `i` of another accumulator's `state` into `groups[i]`.
    fn merge(&mut self, groups: &[u32], state: &[ArrayRef]) -> OperatorResult<()>;

    /// Applies the rows in order, and returns the result of `groups[i]` after each row `i`. A step of 1
    /// accumulates the row, 0 skips it, and -1 retracts it. Without `steps`, all rows are accumulated.
    fn running_results(
        &mut self,
        groups: &[u32],
        args: &[ArrayRef],
        steps: Option<&[i8]>,
    ) -> OperatorResult<ArrayRef> {
        running_row_by_row(self, groups, args, steps)
    }
}

/// The slow, generic implementation of [`Accumulator::running_results`].
pub(super) fn running_row_by_row<A: Accumulator + ?Sized>(
    accumulator: &mut A,
    groups: &[u32],
    args: &[ArrayRef],
    steps: Option<&[i8]>,
) -> OperatorResult<ArrayRef> {
    let mut results = Vec::with_capacity(groups.len());
    let mut growth = GrowthGuard::default();
    for row in 0..groups.len() {
        interrupt::check()?;
        let group = &groups[row..=row];
        let row_args = || args.iter().map(|arg| arg.slice(row, 1)).collect::<Vec<_>>();
        match steps.map_or(1, |steps| steps[row]) {
            0 => {}
            1 => accumulator.update(group, &row_args())?,
            _ => accumulator.retract(group, &row_args())?,
        }
        let result = accumulator.evaluate(group)?;
        growth.add(array_bytes(&result))?;
        results.push(result);
    }

    if results.is_empty() {
        return accumulator.evaluate(&[]);
    }
    Ok(concat(&results.iter().map(|r| r.as_ref()).collect::<Vec<_>>())?)
}
