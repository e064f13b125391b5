//! The accumulator for `percentile_disc` and `mode`, which return one of a group's values, of any type.
//!
//! A group stores its distinct values in order, with their counts, and its current result. One row moves a
//! percentile by at most one value, and `mode` also orders the values by count, so a row takes logarithmic
//! time.
//!
//! Invariant: a negative count records a retraction that arrived before its insert, and does not affect the
//! result.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, Int64Array};
use arrow::datatypes::{DataType as ArrowType, Int64Type};
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::rows::{RowCodec, flatten_lists, list_column, list_type};
use super::{Accumulator, BOX_OVERHEAD_BYTES, ResultSize, TREE_ENTRY_BYTES, growth};

/// A value as order-preserving bytes.
type Value = Arc<[u8]>;

/// Selects the value that an ordered-set aggregate returns.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum OrderedSetFunction {
    /// The discrete percentile: the first value whose cumulative distribution reaches this fraction.
    Percentile(f64),
    /// The first of the most frequent values.
    Mode,
}

#[derive(Default)]
struct OrderedSet {
    counts: BTreeMap<Value, i64>,
    /// The sum of the positive counts.
    total: i64,
    result: Option<Value>,
    /// The sum of the positive counts of the values below `result`. Only percentiles use it.
    count_below_result: i64,
    /// The values with positive counts, ordered by count. Only the mode uses them.
    by_count: BTreeSet<(i64, Value)>,
    heap_bytes: usize,
}

impl OrderedSet {
    fn add(&mut self, bytes: &[u8], step: i64, function: OrderedSetFunction, is_descending: bool) {
        let stored = self.counts.get_key_value(bytes);
        let (value, old) =
            stored.map_or_else(|| (Value::from(bytes), 0), |(value, old)| (value.clone(), *old));
        let new = old + step;
        let trees = if function == OrderedSetFunction::Mode { 2 } else { 1 };
        let entry_bytes = bytes.len() + 2 * BOX_OVERHEAD_BYTES + trees * TREE_ENTRY_BYTES;
        if old == 0 {
            self.heap_bytes += entry_bytes;
        }
        if new == 0 {
            self.heap_bytes -= entry_bytes;
            self.counts.remove(bytes);
        } else {
            self.counts.insert(value.clone(), new);
        }

        let weight = new.max(0) - old.max(0);
        self.total += weight;
        match function {
            OrderedSetFunction::Percentile(fraction) => {
                if self.result.as_ref().is_some_and(|result| value < *result) {
                    self.count_below_result += weight;
                }
                let position = ((fraction * self.total as f64).ceil() as i64).max(1);
                self.seek(if is_descending { self.total + 1 - position } else { position });
            }
            OrderedSetFunction::Mode => {
                self.by_count.remove(&(old, value.clone()));
                if new > 0 {
                    self.by_count.insert((new, value));
                }
                self.result = self.mode(is_descending);
            }
        }
    }

    /// Moves the result to the value at a 1-based position in ascending order.
    fn seek(&mut self, position: i64) {
        let previous = self.result.take();
        if self.total == 0 {
            self.count_below_result = 0;
            return;
        }

        let start = previous.as_deref().unwrap_or_default();
        if self.count_below_result >= position {
            for (value, count) in self.counts.range::<[u8], _>((Unbounded, Excluded(start))).rev() {
                streamkeeper_sql_expr::work::count(1);
                self.count_below_result -= count.max(&0);
                if self.count_below_result < position {
                    self.result = Some(value.clone());
                    return;
                }
            }
        }
        for (value, count) in self.counts.range::<[u8], _>((Included(start), Unbounded)) {
            streamkeeper_sql_expr::work::count(1);
            if self.count_below_result + count >= position {
                self.result = Some(value.clone());
                return;
            }
            self.count_below_result += count.max(&0);
        }
    }

    fn mode(&self, is_descending: bool) -> Option<Value> {
        let (count, greatest) = self.by_count.last()?;
        if is_descending {
            return Some(greatest.clone());
        }
        self.by_count.range((*count, Value::default())..).next().map(|(_, least)| least.clone())
    }
}

pub(super) struct OrderedSetAccumulator {
    codec: RowCodec,
    function: OrderedSetFunction,
    is_descending: bool,
    groups: Vec<OrderedSet>,
    heap_bytes: usize,
}

impl OrderedSetAccumulator {
    pub(super) fn new(
        values: &ArrowType,
        function: OrderedSetFunction,
        is_descending: bool,
    ) -> OperatorResult<Self> {
        Ok(Self { codec: RowCodec::new(values)?, function, is_descending, groups: Vec::new(), heap_bytes: 0 })
    }

    /// Adds each value `step` times, and calls `after_row` with its group.
    fn apply(
        &mut self,
        groups: &[u32],
        values: &ArrayRef,
        step: impl Fn(usize) -> i64,
        mut after_row: impl FnMut(&OrderedSet),
    ) -> OperatorResult<()> {
        let encoded = self.codec.encode(values)?;
        let nulls = values.logical_nulls();
        for (row, group) in groups.iter().enumerate() {
            let set = &mut self.groups[*group as usize];
            if step(row) != 0 && nulls.as_ref().is_none_or(|nulls| nulls.is_valid(row)) {
                self.heap_bytes -= set.heap_bytes;
                set.add(encoded.row(row).data(), step(row), self.function, self.is_descending);
                self.heap_bytes += set.heap_bytes;
            }
            after_row(set);
        }
        Ok(())
    }
}

impl Accumulator for OrderedSetAccumulator {
    fn grow(&mut self, groups: usize) {
        if groups > self.groups.len() {
            self.groups.resize_with(groups, OrderedSet::default);
        }
    }

    fn update(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.apply(groups, &args[0], |_| 1, |_| {})
    }

    fn retract(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.apply(groups, &args[0], |_| -1, |_| {})
    }

    fn running_results(
        &mut self,
        groups: &[u32],
        args: &[ArrayRef],
        steps: Option<&[i8]>,
    ) -> OperatorResult<ArrayRef> {
        let mut results = Vec::with_capacity(groups.len());
        let step = |row: usize| steps.map_or(1, |steps| steps[row].into());
        self.apply(groups, &args[0], step, |set| results.push(set.result.clone()))?;
        self.codec.decode(results.iter().map(Option::as_deref))
    }

    fn reset(&mut self, group: u32) {
        self.heap_bytes -= std::mem::take(&mut self.groups[group as usize]).heap_bytes;
    }

    fn renumber(&mut self, groups: &Renumbering) -> OperatorResult<()> {
        groups.apply(&mut self.groups);
        self.heap_bytes = self.groups.iter().map(|set| set.heap_bytes).sum();
        Ok(())
    }

    fn memory_bytes(&self, groups: usize) -> usize {
        vector_bytes(&self.groups, groups) + self.heap_bytes
    }

    fn evaluate(&self, groups: &[u32]) -> OperatorResult<ArrayRef> {
        self.codec.decode(groups.iter().map(|group| self.groups[*group as usize].result.as_deref()))
    }

    fn result_size(&self) -> ResultSize {
        ResultSize::of_single_value(&self.codec.data_type)
    }

    fn add_result_bytes(&self, groups: &[u32], bytes: &mut [usize]) {
        for (group, bytes) in groups.iter().zip(bytes) {
            *bytes += self.groups[*group as usize].result.as_ref().map_or(0, |result| result.len());
        }
    }

    fn state_types(&self) -> Vec<ArrowType> {
        vec![list_type(&self.codec.data_type), list_type(&ArrowType::Int64)]
    }

    fn state(&self, groups: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        let lengths = || groups.iter().map(|group| self.groups[*group as usize].counts.len());
        let _reservation = growth::reserve_copy(lengths().sum(), 0)?;
        let entries = || groups.iter().flat_map(|group| &self.groups[*group as usize].counts);
        let values = self.codec.decode(entries().map(|(value, _)| Some(&**value)))?;
        let counts = Int64Array::from_iter_values(entries().map(|(_, count)| *count));
        Ok(vec![list_column(values, lengths())?, list_column(Arc::new(counts), lengths())?])
    }

    fn merge(&mut self, groups: &[u32], state: &[ArrayRef]) -> OperatorResult<()> {
        let (values, value_groups) = flatten_lists(&state[0], groups)?;
        let (counts, _) = flatten_lists(&state[1], groups)?;
        let Some(counts) =
            counts.as_primitive_opt::<Int64Type>().filter(|counts| counts.len() == values.len())
        else {
            return Err(OperatorError::fatal("corrupt aggregate state: values and counts do not match"));
        };
        self.apply(&value_groups, &values, |row| counts.value(row), |_| {})
    }
}
