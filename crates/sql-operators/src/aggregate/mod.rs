//! Vectorized aggregate functions. Each call has one accumulator, which holds the state of all groups and
//! processes whole batches.
//!
//! - [`accumulator`]: the trait that each function implements
//! - [`factory`]: creates the accumulator of a function; names and result types are in
//!   [`streamkeeper_sql_expr::expr::aggregate`]
//! - [`sum`], [`min_max`], [`ordered`], [`value_counts`], [`variance`], [`percentile`], [`bitmap`]: the
//!   accumulators; [`user_defined`]: aggregate UDFs
//! - [`regression`], [`bits`], [`ordered_set`]: the accumulators that only the PostgreSQL dialect uses
//! - [`distinct`]: deduplicates the input of DISTINCT calls; [`group_lists`]: lists the values of each group;
//!   [`wide`]: spills the values of large groups; [`journals`]: records their changes
//! - [`Aggregates`]: all calls of one operator, with their arguments and filters; [`selection`]: the rows
//!   that pass a call's FILTER
//! - [`sliding_min_max`]: MIN and MAX over OVER frames; [`sliding`]: the aggregates of a HOP window
//! - [`rows`], [`values`], [`counted_values`], [`count_buffer`]: encode and store values of any type
//! - [`deferred_state`]: builds the state of DISTINCT calls on a checkpoint's thread
//! - [`result_size`]: estimates the size of results; [`expiry`]: state TTL for individual values
//! - [`growth`]: reserves memory before state grows or is copied
//! - [`exact_float`], [`exact_number`]: floating-point aggregates that survive retractions
//! - [`tolerant_udf`], [`withheld_changes`]: errors as results, for the policy for bad rows
//! - [`layout`]: the checkpoint layout, and restoring after the calls have changed
//!
//! Invariant: the state of a group is a set of Arrow rows ([`Accumulator::state`]), and merging them into an
//! empty accumulator reproduces the group. Checkpoints, two-phase aggregation and the merging of window
//! slices all depend on this.

mod accumulator;
mod bitmap;
mod bits;
mod count_buffer;
mod counted_values;
mod deferred_state;
mod distinct;
mod exact_float;
mod exact_number;
mod expiry;
mod factory;
mod group_lists;
pub(crate) mod growth;
mod integer_sum;
mod journals;
mod lag;
mod layout;
mod min_max;
mod ordered;
mod ordered_set;
mod percentile;
mod regression;
mod result_size;
mod rows;
#[cfg(test)]
mod running_tests;
mod selection;
mod sliding;
mod sliding_min_max;
mod sum;
mod tolerant_udf;
mod user_defined;
mod value_counts;
mod values;
mod variance;
mod wide;
mod withheld_changes;

use std::fmt::Write as _;

use arrow::array::{Array, ArrayRef, Int8Array, RecordBatch, UInt32Array, make_comparator};
use arrow::compute::kernels::cmp::not_distinct;
use arrow::compute::{SortOptions, concat, take, take_record_batch};
use arrow::datatypes::Field as ArrowField;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::batch_size::is_variable;
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;
use streamkeeper_sql_expr::gather::retain_branchless;
use streamkeeper_sql_expr::spec::AggregateCall;
use streamkeeper_types::row_kind::{DELETE, UPDATE_BEFORE};

pub(crate) use self::accumulator::Accumulator;
use self::accumulator::running_row_by_row;
use self::distinct::DistinctValues;
pub use self::exact_float::{EXACT_ORIGIN_PREFIX, sums_floats};
pub use self::expiry::{has_expiring_values, retains_all_values};
use self::journals::ValueJournals;
pub(crate) use self::layout::{Batches, Layout};
use self::result_size::{GrowthGuard, ResultSize};
use self::selection::Selection;
pub(crate) use self::selection::{ResultIndices, distinct_groups};
pub(crate) use self::sliding::{SliceState, SlidingAggregates};

/// Approximate heap overhead of a boxed value.
const BOX_OVERHEAD_BYTES: usize = 16;
/// Approximate heap overhead of a tree entry, given half-full nodes.
const TREE_ENTRY_BYTES: usize = 48;

/// Names the results in the out-of-memory error.
const RESULTS_LABEL: &str = "the result of an aggregate function";

/// The aggregate calls of an operator.
#[derive(Default)]
pub(crate) struct Aggregates {
    calls: Vec<Call>,
    /// The distinct FILTER columns of the calls. `None` stands for calls without a FILTER.
    filters: Vec<Option<usize>>,
    /// The value sets of the DISTINCT calls.
    distinct: Vec<SharedDistinct>,
    /// The lowest memory usage since free memory was last checked.
    checked_bytes: usize,
    journals: ValueJournals,
    /// Whether large groups can have journals.
    pub(crate) has_journals: bool,
}

struct Call {
    /// The position in [`Aggregates::calls`].
    index: usize,
    accumulator: Box<dyn Accumulator>,
    args: Vec<usize>,
    /// An index into [`Aggregates::filters`].
    filter: usize,
    /// The index of a DISTINCT call's value set, and the call's index among the calls that share the set.
    distinct: Option<(usize, usize)>,
    state_columns: usize,
    /// The number of additional state columns that the call has if its values [expire](expiry).
    expiry_columns: usize,
    /// Whether the function is COUNT.
    is_count: bool,
    /// Whether the size of a group's state depends on its rows.
    can_grow: bool,
}

/// The distinct values that one or more calls share.
struct SharedDistinct {
    values: DistinctValues,
    args: Vec<usize>,
    /// The index of the filter that selects this set's rows. Each call uses all of these rows, or a subset.
    filter: usize,
    /// Whether the set belongs to COUNT calls, and so can be shared.
    is_for_count: bool,
}

/// The results of all calls before and after each row of a batch.
pub(crate) struct RunningResults {
    /// For each call: its results, and the index of the entry in `result_indices` that maps input rows to
    /// those results.
    pub(crate) results: Vec<(ArrayRef, usize)>,
    pub(crate) result_indices: Vec<ResultIndices>,
    /// Whether there is an unfiltered `COUNT(*)`, so that every row changes a result.
    pub(crate) counts_every_row: bool,
}

impl Aggregates {
    /// Creates empty accumulators, which support retractions if `retract` is set.
    pub(crate) fn new(calls: &[AggregateCall], retract: bool) -> OperatorResult<Self> {
        let mut filters: Vec<Option<usize>> = Vec::new();
        for call in calls {
            if !filters.contains(&call.filter) {
                filters.push(call.filter);
            }
        }
        let mut aggregates = Self { calls: Vec::with_capacity(calls.len()), filters, ..Self::default() };

        // Register unfiltered calls first, because filtered calls can share their distinct values.
        let (unfiltered, filtered) =
            (0..calls.len()).partition::<Vec<_>, _>(|at| calls[*at].filter.is_none());
        let mut distinct = vec![None; calls.len()];
        for at in unfiltered.into_iter().chain(filtered).filter(|at| calls[*at].distinct) {
            distinct[at] = Some(aggregates.register_distinct(&calls[at])?);
        }

        for (call, distinct) in calls.iter().zip(distinct) {
            let accumulator = factory::accumulator(call, retract)?;
            let filter = aggregates.filter_index(call);
            let state_columns = match distinct {
                None => accumulator.state_types().len(),
                Some((values, _)) => aggregates.distinct[values].values.state_types().len(),
            };
            let is_count = call.function == AggregateFunction::Count;
            let can_grow = call.distinct || accumulator.state_types().iter().any(is_variable);
            let args = call.args.clone();
            aggregates.calls.push(Call {
                index: aggregates.calls.len(),
                accumulator,
                args,
                filter,
                distinct,
                state_columns,
                expiry_columns: 0,
                is_count,
                can_grow,
            });
        }
        aggregates.journals.has_retractions = retract;
        aggregates.has_journals = aggregates.supports_journals();
        Ok(aggregates)
    }

    /// Creates accumulators for OVER frames, whose rows are retracted in the order in which they were added.
    pub(crate) fn for_over_frames(calls: &[AggregateCall], retract: bool) -> OperatorResult<Self> {
        let mut aggregates = Self::new(calls, retract)?;
        if !retract {
            return Ok(aggregates);
        }

        for (call_state, call) in aggregates.calls.iter_mut().zip(calls) {
            if let Some(accumulator) = factory::sliding_frame_accumulator(call) {
                call_state.accumulator = accumulator;
            }
        }
        Ok(aggregates)
    }

    /// The index of a call's filter. The constructor has registered all filters.
    fn filter_index(&self, call: &AggregateCall) -> usize {
        self.filters.iter().position(|filter| *filter == call.filter).unwrap_or(0)
    }

    /// Registers a DISTINCT call with a value set. Only COUNT calls share a set, because they do not depend
    /// on the order of its values.
    fn register_distinct(&mut self, call: &AggregateCall) -> OperatorResult<(usize, usize)> {
        let can_share = |set: &SharedDistinct| {
            let filter = self.filters[set.filter];
            set.is_for_count && set.args == call.args && (filter.is_none() || filter == call.filter)
        };
        let is_for_count = call.function == AggregateFunction::Count;
        let at = match self.distinct.iter().position(|set| is_for_count && can_share(set)) {
            Some(at) => at,
            None => {
                let types = call.arg_types.iter().map(|t| t.to_arrow()).collect::<Vec<_>>();
                let values = DistinctValues::new(&types)?;
                let args = call.args.clone();
                let filter = self.filter_index(call);
                self.distinct.push(SharedDistinct { values, args, filter, is_for_count });
                self.distinct.len() - 1
            }
        };

        Ok((at, self.distinct[at].values.add_call()))
    }

    /// Adds each row of `batch` to its group. Group ids are less than `capacity`.
    pub(crate) fn update(
        &mut self,
        capacity: usize,
        groups: &[u32],
        batch: &RecordBatch,
    ) -> OperatorResult<()> {
        self.apply(capacity, groups, batch, false)
    }

    /// Applies a changelog batch: first all additions, then all retractions.
    pub(crate) fn update_changes(
        &mut self,
        capacity: usize,
        groups: &[u32],
        batch: &RecordBatch,
        kinds: &Int8Array,
    ) -> OperatorResult<()> {
        for retract in [false, true] {
            let is_selected =
                |row: &u32| matches!(kinds.value(*row as usize), UPDATE_BEFORE | DELETE) == retract;
            let rows: Vec<u32> = (0..groups.len() as u32).filter(is_selected).collect();
            if !rows.is_empty() {
                let groups: Vec<u32> = rows.iter().map(|row| groups[*row as usize]).collect();
                self.apply(capacity, &groups, &take_record_batch(batch, &UInt32Array::from(rows))?, retract)?;
            }
        }
        Ok(())
    }

    fn apply(
        &mut self,
        capacity: usize,
        groups: &[u32],
        batch: &RecordBatch,
        retract: bool,
    ) -> OperatorResult<()> {
        // Check for cancellation here, because windows and OVER frames can aggregate for a long time without
        // emitting.
        interrupt::check()?;
        streamkeeper_sql_expr::work::count(groups.len());

        self.grow(capacity);
        let _reservation = self.reserve_rows(batch)?;
        let retractions = (retract && self.journals.is_active()).then(|| vec![true; groups.len()]);
        let selections = self.select(groups, batch, retractions.as_deref());
        self.intern_values(&selections, batch)?;

        for call in &mut self.calls {
            let selection = &selections[call.filter];
            let args = call.arguments(selection, batch)?;
            if let Some((values, call_in_set)) = call.distinct {
                let times = |_| if retract { -1 } else { 1 };
                let steps =
                    self.distinct[values].count_selected_rows(call_in_set, call.filter, selection, times);
                self.journals.record_batch(call, selection, batch, Some(&steps))?;
                call.apply_steps(&selection.groups, &args, &steps)?;
                continue;
            }

            self.journals.record_batch(call, selection, batch, None)?;
            if retract {
                call.accumulator.retract(&selection.groups, &args)?;
            } else {
                call.accumulator.update(&selection.groups, &args)?;
            }
        }

        self.distinct.iter_mut().for_each(|distinct| distinct.values.drop_zero_counts());
        Ok(())
    }

    /// Selects the rows that pass each filter.
    fn select<'a>(
        &self,
        groups: &'a [u32],
        batch: &RecordBatch,
        retract: Option<&[bool]>,
    ) -> Vec<Selection<'a>> {
        self.filters.iter().map(|filter| Selection::new(*filter, groups, batch, retract)).collect()
    }

    fn intern_values(&mut self, selections: &[Selection<'_>], batch: &RecordBatch) -> OperatorResult<()> {
        for SharedDistinct { values, args, filter, .. } in &mut self.distinct {
            let selection = &selections[*filter];
            values.intern_values(&selection.groups, &selection.columns(batch, args)?)?;
        }
        Ok(())
    }

    /// Accumulates or retracts the rows in order, and returns the results before and after each row.
    pub(crate) fn apply_with_results(
        &mut self,
        capacity: usize,
        groups: &[u32],
        batch: &RecordBatch,
        retract: Option<&[bool]>,
    ) -> OperatorResult<RunningResults> {
        self.grow(capacity);
        let (touched, positions) = distinct_groups(groups, capacity);
        let initial = self.evaluate(&touched)?;

        let selections = self.select(groups, batch, retract);
        let running = self.running_results_of_selections(&selections, batch)?;

        let results = initial.iter().zip(&running).zip(&self.calls);
        let results =
            results.map(|((initial, running), call)| Ok((concat(&[initial, running])?, call.filter)));
        let result_indices = |selection| ResultIndices::new(selection, touched.len(), &positions);
        Ok(RunningResults {
            results: results.collect::<OperatorResult<_>>()?,
            result_indices: selections.iter().map(result_indices).collect(),
            counts_every_row: self.counts_every_row(),
        })
    }

    /// Whether accumulating any row of `batch` is certain to change a result.
    pub(crate) fn changes_with_each_row(&self, batch: &RecordBatch) -> bool {
        let changes = |call: &Call| {
            call.accumulator.result_size() == ResultSize::AllValues
                && call.distinct.is_none()
                && self.filters[call.filter].is_none()
                && call
                    .args
                    .first()
                    .is_some_and(|arg| call.accumulator.each_value_changes_result(batch.column(*arg)))
        };
        self.counts_every_row() || self.calls.iter().any(changes)
    }

    /// Whether there is an unfiltered `COUNT(*)`, so that every row changes a result.
    fn counts_every_row(&self) -> bool {
        self.calls
            .iter()
            .any(|call| call.is_count && call.args.is_empty() && self.filters[call.filter].is_none())
    }

    /// Accumulates or retracts the rows in order, and returns the result after each row, in one column per
    /// call. FILTER is not supported.
    pub(crate) fn running_results(
        &mut self,
        capacity: usize,
        groups: &[u32],
        batch: &RecordBatch,
        retract: Option<&[bool]>,
    ) -> OperatorResult<Vec<ArrayRef>> {
        self.grow(capacity);
        self.running_results_of_selections(&self.select(groups, batch, retract), batch)
    }

    /// Returns the result after each selected row, in one column per call.
    fn running_results_of_selections(
        &mut self,
        selections: &[Selection<'_>],
        batch: &RecordBatch,
    ) -> OperatorResult<Vec<ArrayRef>> {
        let _reservation = self.reserve_rows(batch)?;
        self.intern_values(selections, batch)?;

        let mut results = Vec::with_capacity(self.calls.len());
        for call in &mut self.calls {
            let selection = &selections[call.filter];
            let args = call.arguments(selection, batch)?;
            let steps = selection.steps.as_deref();
            results.push(match call.distinct {
                None => {
                    self.journals.record_batch(call, selection, batch, None)?;
                    call.accumulator.running_results(&selection.groups, &args, steps)?
                }
                Some((values, call_in_set)) => {
                    let times = |row: usize| steps.map_or(1, |steps| i64::from(steps[row]));
                    let steps =
                        self.distinct[values].count_selected_rows(call_in_set, call.filter, selection, times);
                    self.journals.record_batch(call, selection, batch, Some(&steps))?;
                    call.accumulator.running_results(&selection.groups, &args, Some(&steps))?
                }
            });
        }

        self.distinct.iter_mut().for_each(|distinct| distinct.values.drop_zero_counts());
        Ok(results)
    }

    /// Makes room for the group ids `0..capacity`.
    pub(crate) fn grow(&mut self, capacity: usize) {
        self.calls.iter_mut().for_each(|call| call.accumulator.grow(capacity));
        self.distinct.iter_mut().for_each(|distinct| distinct.values.grow(capacity));
    }

    /// The memory usage with `groups` groups.
    pub(crate) fn memory_bytes(&self, groups: usize) -> usize {
        let accumulator_bytes =
            self.calls.iter().map(|call| call.accumulator.memory_bytes(groups)).sum::<usize>();
        accumulator_bytes
            + self.journals.memory_bytes()
            + self.distinct.iter().map(|distinct| distinct.values.memory_bytes(groups)).sum::<usize>()
    }

    /// Empties a group.
    pub(crate) fn reset(&mut self, group: u32) {
        self.journals.end(group);
        self.calls.iter_mut().for_each(|call| call.accumulator.reset(group));
        self.distinct.iter_mut().for_each(|distinct| distinct.values.reset(group));
    }

    /// Moves the surviving groups to their new ids, and drops the others.
    pub(crate) fn renumber(&mut self, groups: &Renumbering) -> OperatorResult<()> {
        self.journals.renumber(groups);
        self.calls.iter_mut().try_for_each(|call| call.accumulator.renumber(groups))?;
        self.distinct.iter_mut().try_for_each(|distinct| distinct.values.renumber(groups))
    }

    /// Returns the results of `groups`, in one column per call.
    pub(crate) fn evaluate(&self, groups: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        self.calls.iter().map(|call| call.accumulator.evaluate(groups)).collect()
    }

    /// Calls [`Accumulator::defer_errors`] for each call. Returns whether a group can lack a valid result.
    pub(crate) fn defer_errors(&mut self) -> bool {
        let mut can_fail = false;
        for call in &mut self.calls {
            can_fail |= call.accumulator.defer_errors();
        }
        can_fail
    }

    /// The error of a group that has no valid result.
    pub(crate) fn error(&self, group: u32) -> Option<OperatorError> {
        self.calls.iter().find_map(|call| call.accumulator.error(group))
    }

    /// Returns one state row per group.
    pub(crate) fn state(&self, groups: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        Ok(self.states(groups)?.into_iter().flatten().collect())
    }

    /// Returns the state columns of `groups` separately for each call.
    fn states(&self, groups: &[u32]) -> OperatorResult<Vec<Vec<ArrayRef>>> {
        let grouped_values = self.distinct.iter().map(|distinct| distinct.values.grouped_values(groups));
        let grouped_values = grouped_values.collect::<OperatorResult<Vec<_>>>()?;
        let state = |call: &Call| match call.distinct {
            None => call.accumulator.state(groups),
            Some((at, call_in_set)) if call.expiry_columns == 0 => grouped_values[at].state(call_in_set),
            Some((at, call_in_set)) => {
                Ok([grouped_values[at].state(call_in_set)?, call.accumulator.state(groups)?].concat())
            }
        };
        self.calls.iter().map(state).collect()
    }

    /// Merges state rows into groups, whose ids are below `capacity`.
    pub(crate) fn merge(
        &mut self,
        capacity: usize,
        groups: &[u32],
        state: &[ArrayRef],
    ) -> OperatorResult<()> {
        interrupt::check()?;
        streamkeeper_sql_expr::work::count(groups.len());
        self.grow(capacity);
        let _reservation = self.reserve_state(state)?;

        let mut at = 0;
        for call in &mut self.calls {
            let columns = state.get(at..at + call.state_columns + call.expiry_columns);
            let columns = columns
                .ok_or_else(|| OperatorError::fatal("corrupt aggregate state: a row has too few columns"))?;
            at += columns.len();
            if self.journals.is_active() && call.counts_values() && self.journals.records_repeats(call) {
                groups.iter().for_each(|group| self.journals.end(*group));
            }
            match call.distinct {
                None => call.accumulator.merge(groups, columns)?,
                Some((values, call_in_set)) => {
                    let values = &mut self.distinct[values].values;
                    call.merge_distinct(values, call_in_set, groups, columns, &mut self.journals)?;
                }
            }
        }
        Ok(())
    }

    /// Columns of the state.
    pub(crate) fn state_fields(&self) -> Vec<ArrowField> {
        let types = self.calls.iter().flat_map(|call| match call.distinct {
            None => call.accumulator.state_types(),
            Some((values, _)) if call.expiry_columns == 0 => self.distinct[values].values.state_types(),
            Some((values, _)) => {
                [self.distinct[values].values.state_types(), call.accumulator.state_types()].concat()
            }
        });
        types.enumerate().map(|(i, t)| ArrowField::new(format!("$state{i}"), t, true)).collect()
    }
}

impl Call {
    /// The call's arguments for the selected rows. A COUNT without NULLs gets no arguments, because it just
    /// counts rows.
    fn arguments(&self, selection: &Selection<'_>, batch: &RecordBatch) -> OperatorResult<Vec<ArrayRef>> {
        let has_no_nulls = |arg: &usize| batch.column(*arg).logical_null_count() == 0;
        if self.is_count && self.args.iter().all(has_no_nulls) {
            return Ok(Vec::new());
        }
        selection.columns(batch, &self.args)
    }

    /// Accumulates the rows whose step is 1, and retracts those whose step is -1.
    fn apply_steps(&mut self, groups: &[u32], args: &[ArrayRef], steps: &[i8]) -> OperatorResult<()> {
        for direction in [1, -1] {
            if !steps.contains(&direction) {
                continue;
            }
            let mut rows: Vec<u32> = (0..steps.len() as u32).collect();
            retain_branchless(&mut rows, |row| steps[row as usize] == direction);

            let groups = rows.iter().map(|row| groups[*row as usize]).collect::<Vec<_>>();
            let args = take_all(args, rows)?;
            if direction == 1 {
                self.accumulator.update(&groups, &args)?;
            } else {
                self.accumulator.retract(&groups, &args)?;
            }
        }
        Ok(())
    }
}

impl SharedDistinct {
    /// Updates a call's occurrence counts with the rows that its `filter` has selected. Returns the steps of
    /// [`DistinctValues::update_counts`].
    fn count_selected_rows(
        &mut self,
        call: usize,
        filter: usize,
        selection: &Selection<'_>,
        times: impl Fn(usize) -> i64,
    ) -> Vec<i8> {
        let picked = if filter == self.filter { None } else { selection.rows.as_deref() };
        self.values.update_counts(call, &selection.groups, picked, times)
    }
}

/// Clears `same[i]` if the values in row `i` differ. NULLs compare equal.
pub(crate) fn mark_differences(before: &ArrayRef, after: &ArrayRef, same: &mut [bool]) -> OperatorResult<()> {
    if before.data_type().is_nested() {
        let compare = make_comparator(before, after, SortOptions::default())?;
        for (row, same) in same.iter_mut().enumerate().filter(|(_, same)| **same) {
            *same = compare(row, row).is_eq();
        }
        return Ok(());
    }

    let equal = not_distinct(before, after)?;
    same.iter_mut().zip(equal.values()).for_each(|(same, equal)| *same &= equal);
    Ok(())
}

pub(crate) fn take_all(columns: &[ArrayRef], rows: Vec<u32>) -> OperatorResult<Vec<ArrayRef>> {
    let rows = UInt32Array::from(rows);
    columns.iter().map(|column| Ok(take(column, &rows, None)?)).collect()
}

/// Describes the calls, so that state written for different calls is rejected.
fn fingerprint(calls: &[AggregateCall]) -> String {
    let mut text = String::new();
    for call in calls {
        let types = call.arg_types.iter().map(|t| t.kind.to_string()).collect::<Vec<_>>().join(",");
        let distinct = if call.distinct { "DISTINCT " } else { "" };
        let filter = if call.filter.is_some() { " FILTER" } else { "" };
        let _ = write!(text, " {}({distinct}{types}){filter}", call.function.stored_name());
    }
    text
}
