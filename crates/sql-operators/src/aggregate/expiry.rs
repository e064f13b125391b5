//! State TTL for the individual values of a group: those of DISTINCT calls, and of MIN and MAX with
//! retraction.
//!
//! Invariant: as in Flink, expiry does not change a result. An expired value still counts in
//! `COUNT(DISTINCT)`, and counts again if it reappears. The result therefore cannot be recomputed from the
//! values, so such a call stores its accumulator's state along with the values, counts and write times.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, Int64Array};
use arrow::datatypes::Int64Type;
use streamkeeper_dataflow::base::time::{Clock, Timestamp};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction as F;
use streamkeeper_sql_expr::spec::AggregateCall;

use super::journals::{AppliedRows, ValueJournals};
use super::rows::flatten_lists;
use super::value_counts::{ValueCountAccumulator, ValueCountResult};
use super::{Aggregates, Call, distinct};

/// Whether a call's accumulator stores every value of its group. `retract` is set if the input has
/// retractions.
fn accumulates_values(call: &AggregateCall, retract: bool) -> bool {
    match call.function {
        F::ListAgg | F::Collect | F::ArrayAgg | F::JsonArrayAgg | F::JsonObjectAgg | F::Percentile => true,
        F::Min | F::Max | F::FirstValue | F::LastValue => retract,
        F::Postgres(function) => function.stores_values(),
        _ => false,
    }
}

/// Whether a call stores values that can expire individually.
pub fn has_expiring_values(call: &AggregateCall, retract: bool) -> bool {
    if call.of_user.is_some() || matches!(call.function, F::Postgres(_)) {
        return false;
    }
    if call.distinct {
        !accumulates_values(call, retract)
    } else {
        retract && matches!(call.function, F::Min | F::Max)
    }
}

/// Whether a call stores values that expire only with their group.
pub fn retains_all_values(call: &AggregateCall, retract: bool) -> bool {
    let stores_values = call.distinct || (call.of_user.is_none() && accumulates_values(call, retract));
    stores_values && !has_expiring_values(call, retract)
}

/// Reads `value_count` write times from a state column. The column is NULL if the state was stored without a TTL.
pub(super) fn read_write_times(
    column: &ArrayRef,
    groups: &[u32],
    value_count: usize,
) -> OperatorResult<Option<Int64Array>> {
    let (times, _) = flatten_lists(column, groups)?;
    // A row with the spilled values of another call is also NULL here, but has no values for this call.
    if column.null_count() > 0 && times.is_empty() {
        return Ok(None);
    }
    if times.len() != value_count {
        return Err(OperatorError::fatal(
            "corrupt aggregate state: the numbers of values and write times differ; restore another checkpoint",
        ));
    }
    Ok(Some(times.as_primitive::<Int64Type>().clone()))
}

impl Aggregates {
    /// Enables write times on empty aggregates. `calls` and `retract` must be the arguments that created
    /// them.
    pub(crate) fn track_write_times(
        &mut self,
        calls: &[AggregateCall],
        retract: bool,
        clock: &Arc<dyn Clock>,
    ) -> OperatorResult<()> {
        for (call_state, call) in self.calls.iter_mut().zip(calls) {
            if !has_expiring_values(call, retract) {
                continue;
            }
            call_state.expiry_columns = 1;
            if let Some((values, _)) = call_state.distinct {
                self.distinct[values].values.track_write_times(clock);
                call_state.expiry_columns += call_state.accumulator.state_types().len();
            } else {
                let result =
                    if call.function == F::Min { ValueCountResult::Min } else { ValueCountResult::Max };
                let argument = call.arg_types[0].to_arrow();
                call_state.accumulator =
                    Box::new(ValueCountAccumulator::with_write_times(&argument, result, clock)?);
            }
        }
        self.journals.clock = Some(Arc::clone(clock));
        self.has_journals = self.supports_journals();
        Ok(())
    }

    /// Drops the values of a group that were last written before `cutoff`.
    pub(crate) fn expire(&mut self, group: u32, cutoff: Timestamp) -> OperatorResult<()> {
        self.journals.end(group);
        self.calls.iter_mut().try_for_each(|call| call.accumulator.expire(group, cutoff))?;
        self.distinct.iter_mut().try_for_each(|distinct| distinct.values.expire(group, cutoff))
    }
}

impl Call {
    /// Merges the state of a DISTINCT call. `call_in_set` is its index among the calls that share the value set
    /// `values`.
    pub(super) fn merge_distinct(
        &mut self,
        values: &mut distinct::DistinctValues,
        call_in_set: usize,
        groups: &[u32],
        state: &[ArrayRef],
        journals: &mut ValueJournals,
    ) -> OperatorResult<()> {
        let (state, expiry_state) = state.split_at(self.state_columns);
        let (value_groups, args, counts) = distinct::decode_state(groups, state)?;
        values.intern_values(&value_groups, &args)?;
        let steps = values.update_counts(call_in_set, &value_groups, None, |row| counts.value(row));
        if journals.is_active() {
            let rows = AppliedRows { groups: &value_groups, args: &args, counts: None, steps: Some(&steps) };
            journals.record(self, &rows)?;
        }

        if let Some((times, accumulator)) = expiry_state.split_first()
            && let Some(times) = read_write_times(times, groups, value_groups.len())?
        {
            values.restore_write_times(times.values());
            self.accumulator.merge(groups, accumulator)?;
        } else {
            self.apply_steps(&value_groups, &args, &steps)?;
        }
        values.drop_zero_counts();
        Ok(())
    }
}
