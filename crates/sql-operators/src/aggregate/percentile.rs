//! The accumulator for PERCENTILE, which stores sorted values with their counts.
//!
//! A large group stores cursors at the positions of its last results. One row moves a percentile by at most
//! one value, so a running result takes logarithmic time.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, Float64Array, Int64Array};
use arrow::datatypes::{DataType as ArrowType, Float64Type, Int64Type};
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::processing::interrupt;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::rows::{flatten_lists, list_column, list_or_null, list_type};
use super::{Accumulator, GrowthGuard, TREE_ENTRY_BYTES, growth};

/// Groups with more values than this use cursors instead of a scan from the start.
const MAX_SCANNED_VALUES: usize = 16;

/// The values of a group, encoded as order-preserving integers.
#[derive(Default)]
struct SortedValues {
    /// The count of each value. A negative count records a retraction that arrived before its insert.
    counts: BTreeMap<i64, i64>,
    total: i64,
    negative_counts: usize,
    /// The position at which the search for each percentage starts. Empty until a running result needs the
    /// cursors.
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

impl SortedValues {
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

    /// Returns the linearly interpolated percentile and its position. The search starts at cursor `index`.
    fn percentile(&self, index: usize, percentage: f64) -> Option<(f64, Cursor)> {
        if self.total <= 0 {
            return None;
        }

        let position = percentage * (self.total - 1) as f64 + 1.0;
        let lower = position.floor();
        let higher = position.ceil();
        // Scan from the start if there are negative counts: several values can then reach the position, and
        // the first one must be used.
        let mut start = Cursor::START;
        if let Some(cursor) = self.cursors.get(index)
            && self.negative_counts == 0
        {
            start = *cursor;
            let mut smaller = self.counts.range(..start.value);
            while start.count_below as f64 >= lower {
                let (value, count) = smaller.next_back()?;
                streamkeeper_sql_expr::work::count(1);
                start = Cursor { value: *value, count_below: start.count_below - count };
            }
        }

        let mut cumulative_count = start.count_below;
        let larger = self.counts.range((Bound::Included(start.value), Bound::Unbounded));
        let mut values = larger.map(|(value, count)| {
            streamkeeper_sql_expr::work::count(1);
            let cursor = Cursor { value: *value, count_below: cumulative_count };
            cumulative_count += count;
            (f64::from_bits(total_order_bits(*value).cast_unsigned()), cumulative_count as f64, cursor)
        });

        let (value, count_through_value, cursor) =
            values.find(|(_, count_through_value, _)| *count_through_value >= lower)?;
        if count_through_value >= higher {
            return Some((value, cursor));
        }
        let (next, ..) = values.next()?;
        Some(((higher - position) * value + (position - lower) * next, cursor))
    }
}

pub(super) struct Percentile {
    groups: Vec<SortedValues>,
    /// The total number of entries in all groups.
    entry_count: usize,
    /// The percentage literals. They are part of the state, because restored groups may be evaluated before
    /// any input row supplies them.
    percentages: Vec<f64>,
    returns_list: bool,
}

/// Maps the bits of a double to an integer that compares as `f64::total_cmp` does. It is its own inverse.
fn total_order_bits(bits: i64) -> i64 {
    bits ^ (((bits >> 63).cast_unsigned() >> 1).cast_signed())
}

impl Percentile {
    pub(super) fn new(result: &ArrowType) -> OperatorResult<Self> {
        let returns_list = matches!(result, ArrowType::List(_));
        Ok(Self { groups: Vec::new(), entry_count: 0, percentages: Vec::new(), returns_list })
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
                self.add_count(*group, total_order_bits(values.value(row).to_bits().cast_signed()), count);
            }
            after_row(self, *group)?;
        }
        Ok(())
    }

    fn add_count(&mut self, group: u32, value: i64, count: i64) {
        let sorted = &mut self.groups[group as usize];
        self.entry_count -= sorted.counts.len();
        sorted.add(value, count);
        self.entry_count += sorted.counts.len();
    }

    /// The percentages to evaluate. There is exactly one unless the function returns a list.
    fn result_percentages(&self) -> &[f64] {
        if self.percentages.is_empty() && !self.returns_list { &[0.0] } else { &self.percentages }
    }

    /// Appends the results of a group, and moves its cursors to them.
    fn append_results(&mut self, group: u32, results: &mut Results) {
        let percentage_count = self.result_percentages().len();
        let sorted = &mut self.groups[group as usize];
        if sorted.cursors.is_empty() && sorted.counts.len() > MAX_SCANNED_VALUES {
            sorted.cursors = vec![Cursor::START; percentage_count].into();
        }

        let start = results.values.len();
        for index in 0..percentage_count {
            let percentage = self.result_percentages()[index];
            let sorted = &mut self.groups[group as usize];
            if let Some((value, cursor)) = sorted.percentile(index, percentage) {
                results.values.push(value);
                sorted.cursors.get_mut(index).into_iter().for_each(|stored| *stored = cursor);
            }
        }
        results.lengths.push(results.values.len() - start);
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
        if groups > self.groups.len() {
            self.groups.resize_with(groups, SortedValues::default);
        }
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
                this.append_results(group, &mut results);
                growth.add(size_of_val(this.result_percentages()))
            },
        )?;
        self.finish(results)
    }

    fn reset(&mut self, group: u32) {
        self.entry_count -= std::mem::take(&mut self.groups[group as usize]).counts.len();
    }

    fn renumber(&mut self, groups: &Renumbering) -> OperatorResult<()> {
        groups.apply(&mut self.groups);
        self.entry_count = self.groups.iter().map(|group| group.counts.len()).sum();
        Ok(())
    }

    fn memory_bytes(&self, groups: usize) -> usize {
        vector_bytes(&self.groups, groups) + self.entry_count * TREE_ENTRY_BYTES
    }

    fn evaluate(&self, groups: &[u32]) -> OperatorResult<ArrayRef> {
        let mut results = Results::default();
        for group in groups {
            let sorted = &self.groups[*group as usize];
            let start = results.values.len();
            let found = self
                .result_percentages()
                .iter()
                .enumerate()
                .filter_map(|(index, percentage)| sorted.percentile(index, *percentage));
            results.values.extend(found.map(|(value, _)| value));
            results.lengths.push(results.values.len() - start);
        }
        self.finish(results)
    }

    fn state_types(&self) -> Vec<ArrowType> {
        vec![list_type(&ArrowType::Float64), list_type(&ArrowType::Int64), list_type(&ArrowType::Float64)]
    }

    fn state(&self, groups: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        let lengths = || groups.iter().map(|group| self.groups[*group as usize].counts.len());
        let _reservation = growth::reserve_copy(lengths().sum(), 0)?;
        let entries = || groups.iter().flat_map(|group| &self.groups[*group as usize].counts);
        let values = entries().map(|entry| f64::from_bits(total_order_bits(*entry.0).cast_unsigned()));
        let counts = Int64Array::from_iter_values(entries().map(|entry| *entry.1));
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
            self.add_count(*group, total_order_bits(value.to_bits().cast_signed()), *count);
        }
        Ok(())
    }
}
