//! The accumulator for PERCENTILE, which stores sorted values with their counts.
//!
//! A group starts as a [`CountBuffer`]. A large group that is evaluated repeatedly becomes a tree, with
//! cursors at the positions of its last results. One row moves a percentile by at most one value, so a
//! running result takes logarithmic time.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, Float64Array, Int64Array};
use arrow::datatypes::{DataType as ArrowType, Float64Type, Int64Type};
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::count_buffer::{CountBuffer, HeapBytes, MeasuredGroups};
use super::rows::{flatten_lists, list_column, list_or_null, list_type};
use super::{Accumulator, GrowthGuard, TREE_ENTRY_BYTES, growth};

/// The values of a group, encoded as order-preserving integers. A negative count records a retraction that
/// arrived before its insert.
#[derive(Default)]
struct GroupValues {
    /// Empty once there is a tree.
    buffer: CountBuffer<i64>,
    tree: Option<Box<ValueTree>>,
}

impl GroupValues {
    #[inline]
    fn add(&mut self, value: f64, count: i64) -> OperatorResult<()> {
        let value = total_order_bits(value.to_bits().cast_signed());
        match &mut self.tree {
            Some(tree) => tree.add(value, count),
            None => self.buffer.add(value, count)?,
        }
        Ok(())
    }

    /// The number of [`entries`](Self::entries).
    fn len(&self) -> usize {
        self.buffer.entries().len() + self.tree.as_ref().map_or(0, |tree| tree.counts.len())
    }

    /// The values with their counts, in ascending order if the buffer is sorted.
    fn entries(&self) -> impl Iterator<Item = (i64, i64)> {
        let in_tree = self.tree.iter().flat_map(|tree| &tree.counts).map(|(value, count)| (*value, *count));
        self.buffer.entries().iter().copied().chain(in_tree)
    }

    fn append_results(&mut self, percentages: &[f64], results: &mut Results) -> OperatorResult<()> {
        if self.buffer.sort_for_result()? {
            let _reservation = growth::reserve_copy(self.len(), 0)?;
            self.tree = Some(Box::new(ValueTree::new(self.buffer.take(), percentages.len())));
        }

        let buffered = self.buffer.entries();
        let buffered_total: i64 = buffered.iter().map(|(_, count)| count).sum();
        let start = results.values.len();
        for (index, percentage) in percentages.iter().enumerate() {
            let result = match &mut self.tree {
                Some(tree) => tree.percentile(index, *percentage),
                None => position_of(*percentage, buffered_total)
                    .and_then(|position| interpolate(position, 0, buffered.iter().copied()))
                    .map(|(value, _)| value),
            };
            results.values.extend(result);
        }
        results.lengths.push(results.values.len() - start);
        Ok(())
    }
}

impl HeapBytes for GroupValues {
    #[inline]
    fn heap_bytes(&self) -> usize {
        self.buffer.heap_bytes() + self.tree.as_ref().map_or(0, |tree| tree.counts.len() * TREE_ENTRY_BYTES)
    }
}

/// The values of a large group that is evaluated repeatedly.
struct ValueTree {
    counts: BTreeMap<i64, i64>,
    total: i64,
    negative_counts: usize,
    /// The position at which the search for each percentage starts.
    cursors: Box<[Cursor]>,
}

/// A position among sorted values.
#[derive(Clone, Copy)]
struct Cursor {
    /// The value at the cursor, which need not occur in the group.
    value: i64,
    /// The total count of the smaller values.
    count_below: i64,
}

impl Cursor {
    const START: Self = Self { value: i64::MIN, count_below: 0 };
}

impl ValueTree {
    /// Creates a tree of distinct values with their counts.
    fn new(entries: Vec<(i64, i64)>, percentage_count: usize) -> Self {
        Self {
            total: entries.iter().map(|(_, count)| count).sum(),
            negative_counts: entries.iter().filter(|(_, count)| *count < 0).count(),
            counts: entries.into_iter().collect(),
            cursors: vec![Cursor::START; percentage_count].into(),
        }
    }

    fn add(&mut self, value: i64, count: i64) {
        let total = self.counts.entry(value).or_default();
        self.negative_counts =
            self.negative_counts + usize::from(*total + count < 0) - usize::from(*total < 0);
        *total += count;
        if *total == 0 {
            self.counts.remove(&value);
        }
        self.total += count;
        self.cursors
            .iter_mut()
            .filter(|cursor| value < cursor.value)
            .for_each(|cursor| cursor.count_below += count);
    }

    /// Returns the percentile. The search starts at cursor `index`, which is then moved to the result.
    fn percentile(&mut self, index: usize, percentage: f64) -> Option<f64> {
        let position = position_of(percentage, self.total)?;
        // Scan from the start if there are negative counts: several values can then reach the position, and
        // the first one must be used.
        let mut start = Cursor::START;
        if let Some(cursor) = self.cursors.get(index)
            && self.negative_counts == 0
        {
            start = *cursor;
            let mut smaller = self.counts.range(..start.value);
            while start.count_below as f64 >= position.floor() {
                let (value, count) = smaller.next_back()?;
                streamkeeper_sql_expr::work::count(1);
                start = Cursor { value: *value, count_below: start.count_below - count };
            }
        }

        let larger = self.counts.range((Bound::Included(start.value), Bound::Unbounded));
        let larger = larger.map(|(value, count)| (*value, *count));
        let (result, cursor) = interpolate(position, start.count_below, larger)?;
        if let Some(stored) = self.cursors.get_mut(index) {
            *stored = cursor;
        }
        Some(result)
    }
}

/// The 1-based position of a percentile among `total` values, if there are any.
fn position_of(percentage: f64, total: i64) -> Option<f64> {
    (total > 0).then(|| percentage * (total - 1) as f64 + 1.0)
}

/// Returns the linearly interpolated value at `position`, and a cursor at the lower of its neighbors.
/// `entries` are ascending, and `count_below` is the total count of the values before them.
fn interpolate(
    position: f64,
    count_below: i64,
    entries: impl Iterator<Item = (i64, i64)>,
) -> Option<(f64, Cursor)> {
    let lower = position.floor();
    let higher = position.ceil();
    let mut cumulative_count = count_below;
    let mut values = entries.map(|(value, count)| {
        streamkeeper_sql_expr::work::count(1);
        let cursor = Cursor { value, count_below: cumulative_count };
        cumulative_count += count;
        (f64::from_bits(total_order_bits(value).cast_unsigned()), cumulative_count as f64, cursor)
    });

    let (value, count_through_value, cursor) =
        values.find(|(_, count_through_value, _)| *count_through_value >= lower)?;
    if count_through_value >= higher {
        return Some((value, cursor));
    }
    let (next, ..) = values.next()?;
    Some(((higher - position) * value + (position - lower) * next, cursor))
}

pub(super) struct Percentile {
    /// In a cell, because reading a group sorts it.
    groups: RefCell<MeasuredGroups<GroupValues>>,
    /// The percentage literals. They are part of the state, because restored groups may be evaluated before
    /// any input row supplies them.
    percentages: Vec<f64>,
    returns_list: bool,
}

/// Maps the bits of a double to an integer that compares as `f64::total_cmp` does. It is its own inverse.
pub(super) fn total_order_bits(bits: i64) -> i64 {
    bits ^ (((bits >> 63).cast_unsigned() >> 1).cast_signed())
}

impl Percentile {
    pub(super) fn new(result: &ArrowType) -> OperatorResult<Self> {
        let returns_list = matches!(result, ArrowType::List(_));
        Ok(Self { groups: RefCell::default(), percentages: Vec::new(), returns_list })
    }

    fn init_percentages(&mut self, percentages: &ArrayRef) -> OperatorResult<()> {
        if !self.percentages.is_empty() || percentages.is_empty() {
            return Ok(());
        }

        let first =
            if self.returns_list { percentages.as_list::<i32>().value(0) } else { percentages.slice(0, 1) };
        let first: Vec<f64> = first.as_primitive::<Float64Type>().iter().flatten().collect();
        if let Some(wrong) = first.iter().find(|percentage| !(0.0..=1.0).contains(*percentage)) {
            return Err(OperatorError::fatal(format!(
                "the percentage {wrong} of PERCENTILE is not between 0 and 1"
            )));
        }
        self.percentages = first;
        Ok(())
    }

    /// Adds (step 1) or retracts (step -1) each row, and calls `after_row` with its group.
    fn add(
        &mut self,
        groups: &[u32],
        args: &[ArrayRef],
        step: impl Fn(usize) -> i8,
        mut after_row: impl FnMut(&mut Self, u32) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        self.init_percentages(&args[1])?;
        let values = args[0].as_primitive::<Float64Type>();
        let frequencies = args.get(2).map(|frequencies| frequencies.as_primitive::<Int64Type>());

        for (row, group) in groups.iter().enumerate() {
            let frequency =
                frequencies.map_or(1, |column| if column.is_valid(row) { column.value(row) } else { 0 });
            if values.is_valid(row) && frequency > 0 && step(row) != 0 {
                let count = i64::from(step(row)) * frequency;
                self.groups.get_mut().modify(*group, |stored| stored.add(values.value(row), count))?;
            }
            after_row(self, *group)?;
        }
        Ok(())
    }

    /// The percentages to evaluate. There is exactly one unless the function returns a list.
    fn result_percentages(&self) -> &[f64] {
        if self.percentages.is_empty() && !self.returns_list { &[0.0] } else { &self.percentages }
    }

    fn append_results(&self, group: u32, results: &mut Results) -> OperatorResult<()> {
        self.groups
            .borrow_mut()
            .modify(group, |stored| stored.append_results(self.result_percentages(), results))
    }

    fn finish(&self, Results { values, lengths }: Results) -> OperatorResult<ArrayRef> {
        if self.returns_list {
            return list_or_null(Arc::new(Float64Array::from(values)), lengths.into_iter());
        }
        let mut values = values.into_iter();
        let values = lengths.iter().map(|length| if *length > 0 { values.next() } else { None });
        Ok(Arc::new(values.collect::<Float64Array>()))
    }
}

/// The concatenated results of several groups, and the number of results per group.
#[derive(Default)]
struct Results {
    values: Vec<f64>,
    lengths: Vec<usize>,
}

impl Accumulator for Percentile {
    fn grow(&mut self, groups: usize) {
        self.groups.get_mut().grow(groups);
    }

    fn update(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.add(groups, args, |_| 1, |_, _| Ok(()))
    }

    fn retract(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.add(groups, args, |_| -1, |_, _| Ok(()))
    }

    fn running_results(
        &mut self,
        groups: &[u32],
        args: &[ArrayRef],
        steps: Option<&[i8]>,
    ) -> OperatorResult<ArrayRef> {
        let mut results = Results::default();
        let mut growth = GrowthGuard::default();
        self.add(
            groups,
            args,
            |row| steps.map_or(1, |steps| steps[row]),
            |this, group| {
                interrupt::check()?;
                this.append_results(group, &mut results)?;
                growth.add(size_of_val(this.result_percentages()))
            },
        )?;
        self.finish(results)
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
        let mut results = Results::default();
        for group in groups {
            self.append_results(*group, &mut results)?;
        }
        self.finish(results)
    }

    fn state_types(&self) -> Vec<ArrowType> {
        vec![list_type(&ArrowType::Float64), list_type(&ArrowType::Int64), list_type(&ArrowType::Float64)]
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
        let values = entries().map(|(value, _)| f64::from_bits(total_order_bits(value).cast_unsigned()));
        let counts = Int64Array::from_iter_values(entries().map(|(_, count)| count));
        let percentages = groups.iter().flat_map(|_| self.percentages.iter().copied());
        Ok(vec![
            list_column(Arc::new(Float64Array::from_iter_values(values)), lengths())?,
            list_column(Arc::new(counts), lengths())?,
            list_column(
                Arc::new(Float64Array::from_iter_values(percentages)),
                groups.iter().map(|_| self.percentages.len()),
            )?,
        ])
    }

    fn merge(&mut self, groups: &[u32], state: &[ArrayRef]) -> OperatorResult<()> {
        let (values, value_groups) = flatten_lists(&state[0], groups)?;
        let (counts, _) = flatten_lists(&state[1], groups)?;
        let (percentages, _) = flatten_lists(&state[2], groups)?;
        if self.percentages.is_empty() && !groups.is_empty() {
            let count = percentages.len() / groups.len();
            self.percentages = percentages.as_primitive::<Float64Type>().values()[..count].to_vec();
        }

        let values = values.as_primitive::<Float64Type>();
        let counts = counts.as_primitive::<Int64Type>();
        for ((group, value), count) in value_groups.iter().zip(values.values()).zip(counts.values()) {
            self.groups.get_mut().modify(*group, |stored| stored.add(*value, *count))?;
        }
        Ok(())
    }
}
