//! The accumulator for `percentile_disc` and `mode`, which return one of a group's values, of any type.
//!
//! A group starts as a [`CountBuffer`]. A large group that is evaluated repeatedly becomes a tree of its
//! distinct values, with their counts and its current result. One row moves a percentile by at most one
//! value, and `mode` also orders the values by count, so a row takes logarithmic time.
//!
//! Invariant: a negative count records a retraction that arrived before its insert, and does not affect the
//! result.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, Int64Array};
use arrow::datatypes::{DataType as ArrowType, Int64Type};
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::count_buffer::{CountBuffer, HeapBytes, MeasuredGroups};
use super::rows::{RowCodec, flatten_lists, list_column, list_type};
use super::{Accumulator, BOX_OVERHEAD_BYTES, ResultSize, TREE_ENTRY_BYTES, growth};
use crate::keys::EncodedSortKey;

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

/// The 1-based position of a discrete percentile among `total` values in ascending order.
fn position_of(fraction: f64, total: i64, is_descending: bool) -> i64 {
    let position = ((fraction * total as f64).ceil() as i64).max(1);
    if is_descending { total + 1 - position } else { position }
}

/// The result for distinct, ascending values with their counts.
fn scan_for_result(
    entries: &[(EncodedSortKey, i64)],
    function: OrderedSetFunction,
    is_descending: bool,
) -> Option<Value> {
    let mut present = entries.iter().filter(|(_, count)| *count > 0);
    let found = match function {
        OrderedSetFunction::Percentile(fraction) => {
            let total: i64 = present.clone().map(|(_, count)| *count).sum();
            let mut remaining = position_of(fraction, total, is_descending);
            present.find(|(_, count)| {
                remaining -= *count;
                remaining <= 0
            })
        }
        // `max_by_key` returns the last of several maxima.
        OrderedSetFunction::Mode if is_descending => present.max_by_key(|(_, count)| *count),
        OrderedSetFunction::Mode => present.rev().max_by_key(|(_, count)| *count),
    };
    found.map(|(value, _)| Value::from(&value[..]))
}

/// The values of a group.
#[derive(Default)]
struct GroupValues {
    /// Empty once there is a tree.
    buffer: CountBuffer<EncodedSortKey>,
    buffered_result: Option<Value>,
    /// Whether the buffer has changed since `buffered_result` was computed.
    is_stale: bool,
    tree: Option<Box<OrderedSet>>,
}

impl GroupValues {
    fn add(
        &mut self,
        bytes: &[u8],
        step: i64,
        function: OrderedSetFunction,
        is_descending: bool,
    ) -> OperatorResult<()> {
        if let Some(tree) = &mut self.tree {
            tree.add(bytes, step, function, is_descending);
            return Ok(());
        }
        self.is_stale = true;
        self.buffer.add(EncodedSortKey::from(bytes), step)
    }

    /// The number of [`entries`](Self::entries).
    fn len(&self) -> usize {
        self.buffer.entries().len() + self.tree.as_ref().map_or(0, |tree| tree.counts.len())
    }

    /// The values with their counts, in ascending order if the buffer is sorted.
    fn entries(&self) -> impl Iterator<Item = (&[u8], i64)> {
        let buffered = self.buffer.entries().iter().map(|(value, count)| (&value[..], *count));
        let in_tree = self.tree.iter().flat_map(|tree| &tree.counts);
        buffered.chain(in_tree.map(|(value, count)| (&value[..], *count)))
    }

    fn result(&mut self, function: OrderedSetFunction, is_descending: bool) -> OperatorResult<Option<Value>> {
        if self.is_stale && self.buffer.sort_for_result()? {
            let tree_bytes = self.len() * 2 * TREE_ENTRY_BYTES + self.buffer.heap_bytes();
            let _reservation = growth::reserve_copy(self.len(), tree_bytes)?;
            let mut tree = OrderedSet::default();
            for (value, count) in self.buffer.take() {
                tree.add(&value, count, function, is_descending);
            }
            *self = Self { tree: Some(Box::new(tree)), ..Self::default() };
        } else if self.is_stale {
            self.buffered_result = scan_for_result(self.buffer.entries(), function, is_descending);
            self.is_stale = false;
        }
        Ok(self.last_result().cloned())
    }

    /// The result, unless the group is stale.
    fn last_result(&self) -> Option<&Value> {
        self.tree.as_ref().map_or(self.buffered_result.as_ref(), |tree| tree.result.as_ref())
    }

    /// An upper bound of the result's size.
    fn result_bytes(&self) -> usize {
        if self.is_stale {
            return self.entries().map(|(value, _)| value.len()).max().unwrap_or(0);
        }
        self.last_result().map_or(0, |result| result.len())
    }
}

impl HeapBytes for GroupValues {
    fn heap_bytes(&self) -> usize {
        self.buffer.heap_bytes()
            + self.buffered_result.as_ref().map_or(0, |result| result.len() + 2 * BOX_OVERHEAD_BYTES)
            + self.tree.as_ref().map_or(0, |tree| tree.heap_bytes)
    }
}

/// The values of a large group that is evaluated repeatedly.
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
                self.seek(position_of(fraction, self.total, is_descending));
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
    /// In a cell, because reading a group sorts it.
    groups: RefCell<MeasuredGroups<GroupValues>>,
}

impl OrderedSetAccumulator {
    pub(super) fn new(
        values: &ArrowType,
        function: OrderedSetFunction,
        is_descending: bool,
    ) -> OperatorResult<Self> {
        Ok(Self { codec: RowCodec::new(values)?, function, is_descending, groups: RefCell::default() })
    }

    /// Adds each value `step` times, and calls `after_row` with its group.
    fn apply(
        &mut self,
        groups: &[u32],
        values: &ArrayRef,
        step: impl Fn(usize) -> i64,
        mut after_row: impl FnMut(&Self, u32) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        let encoded = self.codec.encode(values)?;
        let nulls = values.logical_nulls();
        for (row, group) in groups.iter().enumerate() {
            if step(row) != 0 && nulls.as_ref().is_none_or(|nulls| nulls.is_valid(row)) {
                let (function, is_descending) = (self.function, self.is_descending);
                let bytes = encoded.row(row).data();
                self.groups
                    .get_mut()
                    .modify(*group, |stored| stored.add(bytes, step(row), function, is_descending))?;
            }
            after_row(self, *group)?;
        }
        Ok(())
    }

    fn result(&self, group: u32) -> OperatorResult<Option<Value>> {
        self.groups.borrow_mut().modify(group, |stored| stored.result(self.function, self.is_descending))
    }
}

impl Accumulator for OrderedSetAccumulator {
    fn grow(&mut self, groups: usize) {
        self.groups.get_mut().grow(groups);
    }

    fn update(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.apply(groups, &args[0], |_| 1, |_, _| Ok(()))
    }

    fn retract(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.apply(groups, &args[0], |_| -1, |_, _| Ok(()))
    }

    fn running_results(
        &mut self,
        groups: &[u32],
        args: &[ArrayRef],
        steps: Option<&[i8]>,
    ) -> OperatorResult<ArrayRef> {
        let mut results = Vec::with_capacity(groups.len());
        let step = |row: usize| steps.map_or(1, |steps| steps[row].into());
        self.apply(groups, &args[0], step, |this, group| {
            results.push(this.result(group)?);
            Ok(())
        })?;
        self.codec.decode(results.iter().map(Option::as_deref))
    }

    fn reset(&mut self, group: u32) {
        self.groups.get_mut().reset(group);
    }

    fn renumber(&mut self, groups: &Renumbering) -> OperatorResult<()> {
        self.groups.get_mut().renumber(groups);
        Ok(())
    }

    fn memory_bytes(&self, groups: usize) -> usize {
        self.groups.borrow().memory_bytes(groups)
    }

    fn evaluate(&self, groups: &[u32]) -> OperatorResult<ArrayRef> {
        let results = groups.iter().map(|group| self.result(*group)).collect::<OperatorResult<Vec<_>>>()?;
        self.codec.decode(results.iter().map(Option::as_deref))
    }

    fn result_size(&self) -> ResultSize {
        ResultSize::of_single_value(&self.codec.data_type)
    }

    fn add_result_bytes(&self, groups: &[u32], bytes: &mut [usize]) {
        for (group, bytes) in groups.iter().zip(bytes) {
            *bytes += self.groups.borrow().get(*group).result_bytes();
        }
    }

    fn state_types(&self) -> Vec<ArrowType> {
        vec![list_type(&self.codec.data_type), list_type(&ArrowType::Int64)]
    }

    fn state(&self, groups: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        for group in groups {
            self.groups.borrow_mut().modify(*group, |stored| stored.buffer.sort())?;
        }

        let borrowed = self.groups.borrow();
        let stored = &*borrowed;
        let lengths = || groups.iter().map(move |group| stored.get(*group).len());
        let _reservation = growth::reserve_copy(lengths().sum(), 0)?;
        let entries = || groups.iter().flat_map(move |group| stored.get(*group).entries());
        let values = self.codec.decode(entries().map(|(value, _)| Some(value)))?;
        let counts = Int64Array::from_iter_values(entries().map(|(_, count)| count));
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
        self.apply(&value_groups, &values, |row| counts.value(row), |_, _| Ok(()))
    }
}
