//! MIN and MAX over a sliding frame, with a monotonic queue: constant amortized time per row.
//!
//! Invariants: the values of a group are retracted in the order in which they were added. The state has the
//! layout of [`ValueCountAccumulator`](super::value_counts::ValueCountAccumulator), which does not record
//! that order. Restored values therefore stay in a tree until they are retracted.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, Decimal128Array, Float64Array, Int64Array};
use arrow::buffer::NullBuffer;
use arrow::datatypes::{DataType as ArrowType, Decimal128Type, Float64Type, Int64Type};
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::integer_columns::{is_integer_like, narrow, widen};

use super::percentile::total_order_bits;
use super::rows::{flatten_lists, list_column, list_type};
use super::{Accumulator, TREE_ENTRY_BYTES, growth};

/// A value encoded as an integer, such that the greatest rank is the result for both MIN and MAX.
type Rank = i128;

pub(super) struct SlidingMinMax {
    data_type: ArrowType,
    is_max: bool,
    groups: Vec<Frame>,
    /// The sum of [`Frame::heap_bytes`] over all groups.
    heap_bytes: usize,
}

#[derive(Default)]
struct Frame {
    /// The values restored from state, with their counts. They are older than all of `values`.
    restored_counts: BTreeMap<Rank, i64>,
    /// The remaining values, oldest first.
    values: VecDeque<Rank>,
    /// The monotonic queue: the entries of `values` that no later entry exceeds, in descending order.
    candidates: VecDeque<Rank>,
}

impl Frame {
    fn push(&mut self, value: Rank) -> OperatorResult<()> {
        while self.candidates.back().is_some_and(|last| *last < value) {
            self.candidates.pop_back();
        }
        growth::push_value(&mut self.candidates, value)?;
        growth::push_value(&mut self.values, value)
    }

    /// Removes the oldest value, which is `value`.
    fn pop(&mut self, value: Rank) {
        if let Some(count) = self.restored_counts.get_mut(&value) {
            *count -= 1;
            if *count == 0 {
                self.restored_counts.remove(&value);
            }
        } else if self.values.pop_front() == self.candidates.front().copied() {
            self.candidates.pop_front();
        }
    }

    fn result(&self) -> Option<Rank> {
        self.restored_counts.last_key_value().map(|(value, _)| value).max(self.candidates.front()).copied()
    }

    /// Each distinct value with its count, so that equal frames have equal state.
    fn counts(&self) -> BTreeMap<Rank, i64> {
        let mut counts = self.restored_counts.clone();
        for value in &self.values {
            *counts.entry(*value).or_default() += 1;
        }
        counts
    }

    fn heap_bytes(&self) -> usize {
        (self.values.capacity() + self.candidates.capacity()) * size_of::<Rank>()
            + self.restored_counts.len() * TREE_ENTRY_BYTES
    }
}

impl SlidingMinMax {
    /// Creates an accumulator for MAX if `is_max` is set, and otherwise for MIN. Returns `None` if the type
    /// is not supported.
    pub(super) fn new(data_type: &ArrowType, is_max: bool) -> Option<Self> {
        let is_supported =
            is_integer_like(data_type) || matches!(data_type, ArrowType::Decimal128(..) | ArrowType::Float64);
        if !is_supported {
            return None;
        }
        Some(Self { data_type: data_type.clone(), is_max, groups: Vec::new(), heap_bytes: 0 })
    }

    /// Reverses the order for MIN. It is its own inverse.
    fn invert_for_min(&self, value: Rank) -> Rank {
        if self.is_max { value } else { !value }
    }

    fn ranks(&self, values: &ArrayRef) -> Vec<Rank> {
        let rank = |value: i64| self.invert_for_min(value.into());
        match widen(values) {
            Some(integers) => integers.iter().copied().map(rank).collect(),
            None if self.data_type == ArrowType::Float64 => {
                let doubles = values.as_primitive::<Float64Type>().values().iter();
                doubles.map(|value| rank(total_order_bits(value.to_bits().cast_signed()))).collect()
            }
            None => values
                .as_primitive::<Decimal128Type>()
                .values()
                .iter()
                .map(|v| self.invert_for_min(*v))
                .collect(),
        }
    }

    fn ranks_to_array(&self, ranks: &[Option<Rank>]) -> ArrayRef {
        let nulls =
            Some(ranks.iter().map(Option::is_some).collect::<NullBuffer>()).filter(|n| n.null_count() > 0);
        let values = ranks.iter().map(|rank| rank.map_or(0, |rank| self.invert_for_min(rank)));
        match self.data_type {
            ArrowType::Decimal128(..) => {
                Arc::new(Decimal128Array::new(values.collect(), nulls).with_data_type(self.data_type.clone()))
            }
            ArrowType::Float64 => {
                let doubles =
                    values.map(|value| f64::from_bits(total_order_bits(value as i64).cast_unsigned()));
                Arc::new(Float64Array::new(doubles.collect(), nulls))
            }
            _ => narrow(values.map(|value| value as i64).collect(), nulls, &self.data_type),
        }
    }

    /// Adds (step 1) or retracts (step -1) each row, and calls `after_row` with the resulting frame.
    fn apply(
        &mut self,
        groups: &[u32],
        values: &ArrayRef,
        step: impl Fn(usize) -> i8,
        mut after_row: impl FnMut(&Frame),
    ) -> OperatorResult<()> {
        let nulls = values.nulls();
        for (row, (group, value)) in groups.iter().zip(self.ranks(values)).enumerate() {
            let frame = &mut self.groups[*group as usize];
            self.heap_bytes -= frame.heap_bytes();
            match step(row) {
                _ if nulls.is_some_and(|nulls| nulls.is_null(row)) => {}
                1 => frame.push(value)?,
                -1 => frame.pop(value),
                _ => {}
            }
            self.heap_bytes += frame.heap_bytes();
            after_row(frame);
        }
        Ok(())
    }
}

impl Accumulator for SlidingMinMax {
    fn grow(&mut self, groups: usize) {
        self.groups.resize_with(groups.max(self.groups.len()), Frame::default);
    }

    fn update(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.apply(groups, &args[0], |_| 1, |_| ())
    }

    fn retract(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.apply(groups, &args[0], |_| -1, |_| ())
    }

    fn reset(&mut self, group: u32) {
        self.heap_bytes -= std::mem::take(&mut self.groups[group as usize]).heap_bytes();
    }

    fn renumber(&mut self, groups: &Renumbering) -> OperatorResult<()> {
        groups.apply(&mut self.groups);
        self.heap_bytes = self.groups.iter().map(Frame::heap_bytes).sum();
        Ok(())
    }

    fn memory_bytes(&self, groups: usize) -> usize {
        vector_bytes(&self.groups, groups) + self.heap_bytes
    }

    fn evaluate(&self, groups: &[u32]) -> OperatorResult<ArrayRef> {
        Ok(self.ranks_to_array(&Vec::from_iter(
            groups.iter().map(|group| self.groups[*group as usize].result()),
        )))
    }

    fn state_types(&self) -> Vec<ArrowType> {
        vec![list_type(&self.data_type), list_type(&ArrowType::Int64)]
    }

    fn state(&self, groups: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        let frames = groups.iter().map(|group| &self.groups[*group as usize]);
        let values: usize = frames.map(|frame| frame.restored_counts.len() + frame.values.len()).sum();
        let _reservation = growth::reserve_copy(values, values * TREE_ENTRY_BYTES)?;

        let frames: Vec<_> = groups.iter().map(|group| self.groups[*group as usize].counts()).collect();
        let lengths = || frames.iter().map(BTreeMap::len);
        let entries = frames.iter().flatten().map(|(value, count)| (Some(*value), *count));
        let entry_count = lengths().sum();
        let mut columns = (Vec::with_capacity(entry_count), Vec::with_capacity(entry_count));
        columns.extend(entries);

        let (values, counts) = columns;
        Ok(vec![
            list_column(self.ranks_to_array(&values), lengths())?,
            list_column(Arc::new(Int64Array::from(counts)), lengths())?,
        ])
    }

    /// Merges state into groups. The groups must contain only restored values.
    fn merge(&mut self, groups: &[u32], state: &[ArrayRef]) -> OperatorResult<()> {
        let (values, value_groups) = flatten_lists(&state[0], groups)?;
        let (counts, _) = flatten_lists(&state[1], groups)?;
        if counts.len() != value_groups.len() {
            return Err(OperatorError::fatal(
                "corrupt aggregate state: the numbers of values and counts differ",
            ));
        }
        let counts = counts.as_primitive::<Int64Type>().values();
        for ((group, value), count) in value_groups.iter().zip(self.ranks(&values)).zip(counts) {
            let frame = &mut self.groups[*group as usize];
            self.heap_bytes -= frame.heap_bytes();
            *frame.restored_counts.entry(value).or_default() += count;
            self.heap_bytes += frame.heap_bytes();
        }
        Ok(())
    }

    fn running_results(
        &mut self,
        groups: &[u32],
        args: &[ArrayRef],
        steps: Option<&[i8]>,
    ) -> OperatorResult<ArrayRef> {
        let mut results = Vec::with_capacity(groups.len());
        let step = |row: usize| steps.map_or(1, |steps| steps[row]);
        self.apply(groups, &args[0], step, |frame| results.push(frame.result()))?;
        Ok(self.ranks_to_array(&results))
    }
}

#[cfg(test)]
mod tests {
    use arrow::compute::cast;
    use proptest::prelude::*;

    use super::super::value_counts::{ValueCountAccumulator, ValueCountResult};
    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        /// The two accumulators regularly restore each other's state.
        #[test]
        fn results_and_state_match_the_value_count_accumulator(
            steps in prop::collection::vec((0u8..12, prop::option::of(-5i64..5)), 0..80),
            is_max in any::<bool>(),
            data_type in prop::sample::select(vec![ArrowType::Int32, ArrowType::Float64, ArrowType::Decimal128(9, 2)]),
        ) {
            let new = || -> [Box<dyn Accumulator>; 2] {
                let result = if is_max { ValueCountResult::Max } else { ValueCountResult::Min };
                let mut both: [Box<dyn Accumulator>; 2] = [
                    Box::new(SlidingMinMax::new(&data_type, is_max).unwrap()),
                    Box::new(ValueCountAccumulator::new(&data_type, result).unwrap()),
                ];
                both.iter_mut().for_each(|accumulator| accumulator.grow(1));
                both
            };
            let mut both = new();
            let mut frame = VecDeque::new();
            for (action, value) in steps {
                if action == 0 {
                    let states = both.each_ref().map(|accumulator| accumulator.state(&[0]).unwrap());
                    both = new();
                    both[0].merge(&[0], &states[1]).unwrap();
                    both[1].merge(&[0], &states[0]).unwrap();
                }
                let oldest = if action > 6 { frame.pop_front() } else { None };
                frame.extend(oldest.is_none().then_some(value));
                let args = [cast(&Int64Array::from(vec![oldest.unwrap_or(value)]), &data_type).unwrap()];
                let step = [if oldest.is_some() { -1 } else { 1 }];
                let [found, expected] = both.each_mut().map(|accumulator| accumulator.running_results(&[0], &args, Some(&step)).unwrap());
                prop_assert_eq!(&found, &expected);
            }
        }
    }
}
