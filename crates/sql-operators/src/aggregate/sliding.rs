//! The aggregates of a sliding window, maintained from the states of the slices that enter and leave it.
//!
//! Invariant: the results are exactly those of merging the window's slices in time order. If a function's
//! result depends on the order of operations, as a sum of doubles does, all slices are merged again for each
//! window.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, ListArray};
use arrow::datatypes::{
    ArrowNativeTypeOp, ArrowPrimitiveType, DataType as ArrowType, Decimal128Type, Int8Type, Int16Type,
    Int32Type, Int64Type,
};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction as F;
use streamkeeper_sql_expr::spec::AggregateCall;

use super::Aggregates;

/// The maximum precision of decimals whose sums use [`Strategy::Subtract`]. Wider sums could overflow between
/// a subtraction and the next addition.
const MAX_SUBTRACTED_DIGITS: u8 = 28;

/// The state of the groups of one slice.
pub(crate) struct SliceState {
    /// The id of each group in the window.
    pub(crate) groups: Vec<u32>,
    /// The state columns, as [`Aggregates::state`] returns them.
    pub(crate) columns: Vec<ArrayRef>,
}

/// How a function's state is updated when the window slides.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Strategy {
    /// The state consists of sums and counts, so a slice leaves by merging its negation.
    Subtract,
    /// The state is one value. Each slice's value is treated as a row of a sliding frame.
    Frame,
    /// All slices are merged for each window.
    Merge,
}

struct SlidingCall {
    call: AggregateCall,
    strategy: Strategy,
    /// The call's columns in [`SliceState::columns`].
    columns: Range<usize>,
    /// The accumulators of this call alone.
    aggregates: Aggregates,
    /// Whether the accumulators must be rebuilt from the slices.
    is_stale: bool,
}

/// All calls of a sliding window.
pub(crate) struct SlidingAggregates {
    calls: Vec<SlidingCall>,
    retract: bool,
    capacity: usize,
}

fn strategy(call: &AggregateCall, retract: bool) -> Strategy {
    let argument = call.arg_types.first().map(|argument| argument.to_arrow());
    let is_float = argument.as_ref().is_some_and(ArrowType::is_floating);
    let is_wide =
        matches!(argument, Some(ArrowType::Decimal128(digits, _)) if digits > MAX_SUBTRACTED_DIGITS);
    match call.function {
        _ if call.of_user.is_some() => Strategy::Merge,
        F::Count => Strategy::Subtract,
        F::Sum | F::Sum0 | F::Avg if !is_float && !is_wide => Strategy::Subtract,
        F::Min | F::Max if retract => Strategy::Subtract,
        _ if retract || call.distinct => Strategy::Merge,
        // Exclude floats, because the insert-only MIN and MAX of NaN or -0.0 depend on the arrival order.
        F::Min | F::Max if !is_float => Strategy::Frame,
        F::FirstValue | F::LastValue => Strategy::Frame,
        _ => Strategy::Merge,
    }
}

impl SlidingAggregates {
    /// Creates empty aggregates. `retract` is set if the slices aggregate a changelog.
    pub(crate) fn new(calls: &[AggregateCall], retract: bool) -> OperatorResult<Self> {
        let mut sliding = Vec::new();
        let mut start = 0;
        for call in calls {
            let end = start + Aggregates::new(std::slice::from_ref(call), retract)?.state_fields().len();
            let strategy = strategy(call, retract);
            let aggregates = Aggregates::default();
            let mut call = SlidingCall {
                call: call.clone(),
                strategy,
                columns: start..end,
                aggregates,
                is_stale: false,
            };
            call.clear(retract)?;
            sliding.push(call);
            start = end;
        }
        Ok(Self { calls: sliding, retract, capacity: 0 })
    }

    /// Makes room for the group ids `0..capacity`.
    pub(crate) fn grow(&mut self, capacity: usize) {
        self.capacity = capacity;
        self.calls.iter_mut().for_each(|call| call.aggregates.grow(capacity));
    }

    /// Adds a slice. `in_order` is set if it is later than all other slices.
    pub(crate) fn add(&mut self, slice: &SliceState, in_order: bool) -> OperatorResult<()> {
        for call in &mut self.calls {
            if call.can_apply_incrementally(in_order) {
                call.add(self.capacity, slice)?;
            }
        }
        Ok(())
    }

    /// Removes a slice. `in_order` is set if it is earlier than all other slices.
    pub(crate) fn remove(&mut self, slice: &SliceState, in_order: bool) -> OperatorResult<()> {
        for call in &mut self.calls {
            if call.can_apply_incrementally(in_order) {
                call.remove(self.capacity, slice)?;
            }
        }
        Ok(())
    }

    /// Rebuilds the stale calls from `slices`, which are all slices of the window in time order.
    pub(crate) fn rebuild_stale_calls<'a>(
        &mut self,
        slices: impl Iterator<Item = &'a SliceState> + Clone,
    ) -> OperatorResult<()> {
        for call in self.calls.iter_mut().filter(|call| call.is_stale) {
            call.clear(self.retract)?;
            call.aggregates.grow(self.capacity);
            slices.clone().try_for_each(|slice| call.add(self.capacity, slice))?;
        }
        Ok(())
    }

    /// Empties a group that no longer occurs in any slice.
    pub(crate) fn reset(&mut self, group: u32) {
        self.calls.iter_mut().for_each(|call| call.aggregates.reset(group));
    }

    /// The results of some groups, a column per call.
    pub(crate) fn evaluate(&self, groups: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        let results = self.calls.iter().map(|call| call.aggregates.evaluate(groups));
        Ok(results.collect::<OperatorResult<Vec<_>>>()?.concat())
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.calls.iter().map(|call| call.aggregates.memory_bytes(self.capacity)).sum()
    }
}

impl SlidingCall {
    fn clear(&mut self, retract: bool) -> OperatorResult<()> {
        let call = std::slice::from_ref(&self.call);
        self.aggregates = match self.strategy {
            Strategy::Frame => Aggregates::for_over_frames(call, true)?,
            Strategy::Subtract | Strategy::Merge => Aggregates::new(call, retract)?,
        };
        self.is_stale = false;
        Ok(())
    }

    /// Whether a slice can be added or removed incrementally. If not, this marks the call as stale.
    fn can_apply_incrementally(&mut self, in_order: bool) -> bool {
        self.is_stale |= self.strategy == Strategy::Merge || (self.strategy == Strategy::Frame && !in_order);
        !self.is_stale
    }

    fn add(&mut self, capacity: usize, slice: &SliceState) -> OperatorResult<()> {
        let state = &slice.columns[self.columns.clone()];
        match self.strategy {
            Strategy::Frame => self.aggregates.calls[0].accumulator.update(&slice.groups, state),
            Strategy::Subtract | Strategy::Merge => self.aggregates.merge(capacity, &slice.groups, state),
        }
    }

    fn remove(&mut self, capacity: usize, slice: &SliceState) -> OperatorResult<()> {
        let mut state = slice.columns[self.columns.clone()].to_vec();
        if self.strategy == Strategy::Frame {
            return self.aggregates.calls[0].accumulator.retract(&slice.groups, &state);
        }
        if !self.call.distinct
            && let Some(result) = self.aggregates.calls[0].accumulator.unmerge(&slice.groups, &state)
        {
            return result;
        }

        // If the state is lists of values followed by a list of counts, negate only the counts.
        let first_number = if state[0].as_list_opt::<i32>().is_some() { state.len() - 1 } else { 0 };
        for column in &mut state[first_number..] {
            *column = negated(column)?;
        }
        self.aggregates.merge(capacity, &slice.groups, &state)
    }
}

fn negated(column: &ArrayRef) -> OperatorResult<ArrayRef> {
    fn negate_values<T: ArrowPrimitiveType>(column: &ArrayRef) -> ArrayRef {
        let values = column.as_primitive::<T>().unary::<_, T>(ArrowNativeTypeOp::neg_wrapping);
        Arc::new(values.with_data_type(column.data_type().clone()))
    }
    Ok(match column.data_type() {
        ArrowType::Int8 => negate_values::<Int8Type>(column),
        ArrowType::Int16 => negate_values::<Int16Type>(column),
        ArrowType::Int32 => negate_values::<Int32Type>(column),
        ArrowType::Int64 => negate_values::<Int64Type>(column),
        ArrowType::Decimal128(..) => negate_values::<Decimal128Type>(column),
        ArrowType::List(item) => {
            let lists = column.as_list::<i32>();
            Arc::new(ListArray::try_new(
                item.clone(),
                lists.offsets().clone(),
                negated(lists.values())?,
                None,
            )?)
        }
        other => {
            return Err(OperatorError::fatal(format!(
                "aggregate state of type {other} cannot be subtracted"
            )));
        }
    })
}
