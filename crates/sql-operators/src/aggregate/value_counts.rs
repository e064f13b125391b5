//! Accumulators that count the occurrences of each value in a group: MIN and MAX with retraction, and
//! COLLECT.
//!
//! Invariant: the result of a [partially spilled](super::wide) group is always in memory. A spilled value is
//! reloaded before its count changes.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, Int64Array, MapArray, StructArray, new_empty_array};
use arrow::buffer::{OffsetBuffer, ScalarBuffer};
use arrow::compute::cast;
use arrow::datatypes::{DataType as ArrowType, Int64Type};
use arrow::row::Rows;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::base::time::{Clock, Timestamp};
use streamkeeper_dataflow::data::key_group::hash_bytes;
use streamkeeper_dataflow::spill::RowBytes;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_dataflow::spill::wide::{WideKeyBudget, WideKeyStore, is_good_part};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::expr::equality::in_order;

use super::counted_values::{CountedValues, WriteTime};
use super::expiry::read_write_times;
use super::rows::{RowCodec, flatten_lists, list_column, list_type};
use super::values::ResultBuffer;
use super::wide::SpilledValueFormat;
use super::{Accumulator, BOX_OVERHEAD_BYTES, ResultSize, TREE_ENTRY_BYTES, growth};
use crate::keyed::RestoredChunks;
use crate::keys::{EncodedSortKey, may_have_wide_keys};

/// The result to compute from the value counts.
pub(super) enum ValueCountResult {
    Min,
    Max,
    /// All values, as a MULTISET of this Arrow type.
    All(ArrowType),
}

/// Finds the minimum or maximum value of a group.
type FindExtreme<T> = fn(&ValueCountAccumulator<T>, u32) -> Option<&[u8]>;

/// The values of each group, with their counts. A negative count records a retraction that arrived before its
/// insert.
pub(super) struct ValueCountAccumulator<T = ()> {
    codec: RowCodec,
    groups: Vec<CountedValues<T>>,
    /// The clock for write times. Set if values have write times.
    clock: Option<Arc<dyn Clock>>,
    /// The heap memory of the values, in bytes.
    heap_bytes: usize,
    /// The number of values in memory.
    value_count: usize,
    result_kind: ValueCountResult,
    /// The spilled values of groups that have very many values.
    wide: WideKeyStore,
    format: SpilledValueFormat,
    /// For each partially spilled group, a bound on its spilled values with positive counts: a lower bound
    /// for MIN, and an upper bound for MAX.
    spilled_value_bounds: BTreeMap<u32, Box<[u8]>>,
}

/// The fraction (1/n) of a partially spilled group's values that stays in memory, or that is reloaded at
/// once. The values closest to the minimum or maximum are chosen.
const RESIDENT_DIVISOR: usize = 8;

fn heap_bytes(value: &[u8]) -> usize {
    value.len() + BOX_OVERHEAD_BYTES + TREE_ENTRY_BYTES
}

impl ValueCountAccumulator {
    pub(super) fn new(argument: &ArrowType, result_kind: ValueCountResult) -> OperatorResult<Self> {
        Self::empty(argument, result_kind, None)
    }
}

impl ValueCountAccumulator<Timestamp> {
    /// An accumulator whose values can [expire](Accumulator::expire).
    pub(super) fn with_write_times(
        argument: &ArrowType,
        result_kind: ValueCountResult,
        clock: &Arc<dyn Clock>,
    ) -> OperatorResult<Self> {
        Self::empty(argument, result_kind, Some(Arc::clone(clock)))
    }
}

impl<T: WriteTime> ValueCountAccumulator<T> {
    fn empty(
        argument: &ArrowType,
        result_kind: ValueCountResult,
        clock: Option<Arc<dyn Clock>>,
    ) -> OperatorResult<Self> {
        Ok(Self {
            codec: RowCodec::new(argument)?,
            groups: Vec::new(),
            heap_bytes: 0,
            value_count: 0,
            result_kind,
            wide: WideKeyStore::default(),
            format: SpilledValueFormat::new(std::slice::from_ref(argument), 1, clock.is_some())?,
            clock,
            spilled_value_bounds: BTreeMap::new(),
        })
    }

    /// The write time of new values.
    fn now(&self) -> Timestamp {
        self.clock.as_ref().map_or(0, |clock| clock.now_ms())
    }

    /// Encodes values, and reloads their counts if they are spilled.
    fn encode_and_reload(&mut self, groups: &[u32], values: &ArrayRef) -> OperatorResult<Rows> {
        let rows = self.codec.encode(&in_order(values)?)?;
        if !self.wide.is_empty() {
            self.reload(groups.iter().zip(&rows).map(|(group, value)| (*group, hash_bytes(value.data()))))?;
        }
        Ok(rows)
    }

    /// Reloads spilled values by group and hash.
    fn reload(&mut self, lookups: impl Iterator<Item = (u32, u64)>) -> OperatorResult<()> {
        self.reload_unexpired(lookups, Timestamp::MIN)
    }

    /// Like [`Self::reload`], but drops the values that were written before `cutoff`.
    fn reload_unexpired(
        &mut self,
        lookups: impl Iterator<Item = (u32, u64)>,
        cutoff: Timestamp,
    ) -> OperatorResult<()> {
        let (value_groups, entries) = self.wide.take(lookups)?;
        for (group, entry) in value_groups.into_iter().zip(entries.iter()) {
            let (counts, value) = self.format.split_entry(entry);
            let time = self.format.write_time(entry);
            if time >= cutoff {
                self.add_count(group, value, counts.sum(), time);
            }
        }
        Ok(())
    }

    /// Orders two values so that the better candidate for the result comes first: ascending for MIN, and
    /// descending for MAX.
    fn result_order(&self, one: &[u8], other: &[u8]) -> Ordering {
        if matches!(self.result_kind, ValueCountResult::Max) { other.cmp(one) } else { one.cmp(other) }
    }

    /// Reloads the spilled values closest to the minimum or maximum, if the group's result may be among them.
    fn reload_if_result_spilled(&mut self, group: u32) -> OperatorResult<()> {
        let (Some(bound), Some(extreme)) = (self.spilled_value_bounds.get(&group), self.extreme_finder())
        else {
            return Ok(());
        };
        if extreme(self, group).is_some_and(|result| self.result_order(result, bound).is_le()) {
            return Ok(());
        }

        let limit =
            (self.wide.count(group).min(self.wide.room() / heap_bytes(bound)) / RESIDENT_DIVISOR).max(1);
        let mut candidates: Vec<Box<[u8]>> = Vec::new();
        let keep_best = |candidates: &mut Vec<Box<[u8]>>| {
            candidates.sort_unstable_by(|one, other| self.result_order(one, other));
            candidates.truncate(limit);
            candidates.last().cloned()
        };

        let mut worst_candidate: Option<Box<[u8]>> = None;
        self.wide.read(group, |entry| {
            let (counts, value) = self.format.split_entry(entry);
            if counts.sum::<i64>() > 0
                && worst_candidate
                    .as_ref()
                    .is_none_or(|worst_candidate| self.result_order(value, worst_candidate).is_lt())
            {
                candidates.push(value.into());
            }
            if candidates.len() == 2 * limit {
                worst_candidate = keep_best(&mut candidates);
            }
        })?;

        match keep_best(&mut candidates) {
            Some(bound) => self.spilled_value_bounds.insert(group, bound),
            None => self.spilled_value_bounds.remove(&group),
        };
        self.reload(candidates.iter().map(|value| (group, hash_bytes(value))))
    }

    fn add(
        &mut self,
        groups: &[u32],
        values: &ArrayRef,
        count: impl Fn(usize) -> i64,
        write_times: Option<&Int64Array>,
    ) -> OperatorResult<()> {
        let now = self.now();
        let rows = self.encode_and_reload(groups, values)?;
        for (row, group) in groups.iter().enumerate() {
            CountedValues::prefetch(&self.groups, groups, row);
            if values.is_valid(row) {
                let time = write_times.map_or(now, |times| times.value(row));
                self.add_count(*group, rows.row(row).data(), count(row), time);
            }
        }
        if self.spilled_value_bounds.is_empty() {
            Ok(())
        } else {
            groups.iter().try_for_each(|group| self.reload_if_result_spilled(*group))
        }
    }

    fn decode_state(&self, groups: &[u32], state: &[ArrayRef]) -> OperatorResult<StoredValues> {
        let (values, value_groups) = flatten_lists(&state[0], groups)?;
        let (counts, _) = flatten_lists(&state[1], groups)?;
        let counts = counts.as_primitive::<Int64Type>().values().clone();
        if counts.len() != value_groups.len() {
            return Err(OperatorError::fatal(
                "corrupt aggregate state: the numbers of values and counts differ",
            ));
        }

        let values = if values.is_empty() { new_empty_array(&self.codec.data_type) } else { values };
        let times = match state.get(2) {
            Some(column) => read_write_times(column, groups, value_groups.len())?,
            None => None,
        };
        Ok(StoredValues { values, value_groups, counts, times })
    }

    /// Makes the bound on a group's spilled values include `value`.
    fn extend_spilled_bound(&mut self, group: u32, value: &[u8]) {
        if self.spilled_value_bounds.get(&group).is_none_or(|bound| self.result_order(value, bound).is_lt()) {
            self.spilled_value_bounds.insert(group, value.into());
        }
    }

    fn add_count(&mut self, group: u32, value: &[u8], count: i64, time: Timestamp) {
        let change = self.groups[group as usize].add(value, count, time);
        self.value_count = self.value_count.saturating_add_signed(change);
        self.heap_bytes = self.heap_bytes.saturating_add_signed(change * heap_bytes(value) as isize);
    }

    /// The function that finds the result of MIN or MAX. `None` for COLLECT.
    fn extreme_finder(&self) -> Option<FindExtreme<T>> {
        match self.result_kind {
            ValueCountResult::Min => {
                Some(|this, group| this.present_values(group).next().map(|entry| entry.0))
            }
            ValueCountResult::Max => {
                Some(|this, group| this.present_values(group).next_back().map(|entry| entry.0))
            }
            ValueCountResult::All(_) => None,
        }
    }

    /// The group's values that have a positive count, in ascending order, with their counts.
    fn present_values(&self, group: u32) -> impl DoubleEndedIterator<Item = (&[u8], i64)> {
        self.groups[group as usize].iter().filter(|(_, count)| *count > 0)
    }

    fn write_multiset(&self, group: u32, results: &mut Multisets) -> OperatorResult<()> {
        interrupt::check()?;
        let start = results.counts.len();
        for (value, count) in self.present_values(group) {
            results.values.push(Some(value))?;
            growth::push_copy(&mut results.counts, count)?;
        }
        results.lengths.push(results.counts.len() - start);
        Ok(())
    }

    fn finish_multisets(&self, results: Multisets) -> OperatorResult<ArrayRef> {
        let ValueCountResult::All(ArrowType::Map(entries, sorted)) = &self.result_kind else {
            return Err(OperatorError::fatal("the result type of COLLECT must be a MULTISET"));
        };
        let ArrowType::Struct(fields) = entries.data_type() else {
            return Err(OperatorError::fatal("a MULTISET must hold entries"));
        };
        let keys = self.codec.decode(results.values.iter())?;
        let counts = cast(&Int64Array::from(results.counts), fields[1].data_type())?;
        let offsets = OffsetBuffer::from_lengths(results.lengths);
        let columns = StructArray::try_new(fields.clone(), vec![keys, counts], None)?;
        Ok(Arc::new(MapArray::try_new(entries.clone(), offsets, columns, None, *sorted)?))
    }
}

/// The values in some state rows, each with its group, count and write time.
struct StoredValues {
    values: ArrayRef,
    value_groups: Vec<u32>,
    counts: ScalarBuffer<i64>,
    times: Option<Int64Array>,
}

/// The results of COLLECT for a sequence of groups: all entries, and how many each result has.
#[derive(Default)]
struct Multisets {
    values: ResultBuffer,
    counts: Vec<i64>,
    lengths: Vec<usize>,
}

impl<T: WriteTime> Accumulator for ValueCountAccumulator<T> {
    fn grow(&mut self, groups: usize) {
        if groups > self.groups.len() {
            self.groups.resize_with(groups, CountedValues::default);
        }
    }

    fn update(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.add(groups, &args[0], |_| 1, None)
    }

    fn retract(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        self.add(groups, &args[0], |_| -1, None)
    }

    fn reset(&mut self, group: u32) {
        self.wide.forget(group);
        self.spilled_value_bounds.remove(&group);
        let removed = std::mem::take(&mut self.groups[group as usize]);
        self.value_count -= removed.len();
        self.heap_bytes -= removed.iter().map(|(value, _)| heap_bytes(value)).sum::<usize>();
    }

    fn expire(&mut self, group: u32, cutoff: Timestamp) -> OperatorResult<()> {
        let (Some(_), Some(extreme)) = (&self.clock, self.extreme_finder()) else { return Ok(()) };
        let result = extreme(self, group).map(EncodedSortKey::from);
        self.groups[group as usize].retain(|value, time| {
            if time.timestamp() >= cutoff {
                return true;
            }
            // Retain the current minimum or maximum until its whole group expires, so that the result is
            // unchanged.
            if result.as_deref() == Some(value) {
                *time = T::from_timestamp(cutoff);
                return true;
            }
            self.value_count -= 1;
            self.heap_bytes -= heap_bytes(value);
            false
        });

        if !self.wide.has(group) {
            return Ok(());
        }
        let format = self.format.clone();
        format.read_expired(self.wide.snapshot(&[group]), cutoff, |expired| {
            self.reload_unexpired(
                expired.iter().map(|entry| (group, hash_bytes(format.split_entry(entry).1))),
                cutoff,
            )
        })
    }

    fn renumber(&mut self, groups: &Renumbering) -> OperatorResult<()> {
        groups.apply(&mut self.groups);
        self.wide.renumber(groups);
        let bounds = std::mem::take(&mut self.spilled_value_bounds).into_iter();
        self.spilled_value_bounds =
            bounds.filter_map(|(group, bound)| Some((groups.get(group)?, bound))).collect();
        self.value_count = self.groups.iter().map(CountedValues::len).sum();
        self.heap_bytes =
            self.groups.iter().flat_map(CountedValues::iter).map(|(value, _)| heap_bytes(value)).sum();
        Ok(())
    }

    fn memory_bytes(&self, groups: usize) -> usize {
        vector_bytes(&self.groups, groups) + self.heap_bytes + self.wide.bytes()
    }

    fn spill_wide_groups(&mut self, budget: &WideKeyBudget<'_>) -> OperatorResult<bool> {
        let narrow_values = |group: u32| {
            let count = self.groups[group as usize].len();
            if count < budget.least_entries() { count } else { 0 }
        };
        if self.extreme_finder().is_none()
            || !may_have_wide_keys(self.groups.len(), self.value_count, narrow_values)
        {
            return Ok(false);
        }

        let mut entries = Vec::new();
        let mut last_resident_values = Vec::new();
        let mut total_entries = self.groups.len();
        for (group, group_values) in (0u32..).zip(&self.groups) {
            total_entries += group_values.len();
            if group_values.len() < budget.least_entries() {
                continue;
            }

            // Find the last value that stays in memory.
            let present = group_values.iter().filter(|(_, count)| *count > 0);
            let resident_count = group_values.len().div_ceil(RESIDENT_DIVISOR);
            let last = match self.result_kind {
                ValueCountResult::Max => present.rev().take(resident_count).last(),
                _ => present.take(resident_count).last(),
            };
            let Some((last, _)) = last else { continue };

            let to_spill = group_values
                .iter()
                .zip(group_values.write_times())
                .filter(|((value, _), _)| self.result_order(value, last).is_gt());
            for ((value, count), time) in to_spill {
                growth::push_copy(&mut entries, (group, hash_bytes(value), (value, count, time)))?;
            }
            last_resident_values.push((group, Box::<[u8]>::from(last)));
        }
        if !is_good_part(entries.len(), total_entries) {
            return Ok(false);
        }

        self.wide.prepare(budget);
        self.wide.put(entries, |values, out| {
            let mut header = Vec::new();
            for (value, count, time) in values {
                self.format.write_header(&[*count], time.timestamp(), &mut header);
                out.push_both(&header, value);
            }
            Ok(())
        })?;

        for (group, last) in last_resident_values {
            let mut group_values = std::mem::take(&mut self.groups[group as usize]);
            let mut freed = 0;
            group_values.retain(|value, _| {
                let is_resident = self.result_order(value, &last).is_le();
                self.value_count -= usize::from(!is_resident);
                freed += if is_resident { 0 } else { heap_bytes(value) };
                is_resident
            });
            (self.groups[group as usize], self.heap_bytes) = (group_values, self.heap_bytes - freed);
            self.extend_spilled_bound(group, &last);
        }
        Ok(true)
    }

    fn spilled_values(&self) -> Option<(&WideKeyStore, SpilledValueFormat)> {
        Some((&self.wide, self.format.clone()))
    }

    fn add_spilled_values(
        &mut self,
        groups: &[u32],
        state: &[ArrayRef],
        chunks: &RestoredChunks<'_>,
    ) -> OperatorResult<()> {
        let StoredValues { values, value_groups: rows, counts, times } =
            self.decode_state(&chunks.row_indices(), state)?;
        let now = self.now();
        let mut entries = Vec::with_capacity(rows.len());
        let mut encoded = RowBytes::default();
        let mut header = Vec::new();
        for (index, value) in self.codec.encode(&values)?.iter().enumerate() {
            let entry = chunks.entry(groups, rows[index] as usize, hash_bytes(value.data()));
            if counts[index] > 0 {
                self.extend_spilled_bound(entry.key, value.data());
            }
            entries.push(entry);

            let time = times.as_ref().map_or(now, |times| times.value(index));
            self.format.write_header(&[counts[index]], time, &mut header);
            encoded.push_both(&header, value.data());
        }
        self.wide.adopt(&chunks.budget, &entries, &encoded)
    }

    fn evaluate(&self, groups: &[u32]) -> OperatorResult<ArrayRef> {
        let mut groups = groups.iter().enumerate().map(|(index, group)| {
            CountedValues::prefetch(&self.groups, groups, index);
            *group
        });
        if let Some(extreme) = self.extreme_finder() {
            return self.codec.decode(groups.map(|group| extreme(self, group)));
        }
        let mut results = Multisets::default();
        groups.try_for_each(|group| self.write_multiset(group, &mut results))?;
        self.finish_multisets(results)
    }

    fn result_size(&self) -> ResultSize {
        if self.extreme_finder().is_some() {
            ResultSize::of_single_value(&self.codec.data_type)
        } else {
            ResultSize::AllValues
        }
    }

    fn add_result_bytes(&self, groups: &[u32], bytes: &mut [usize]) {
        for (group, bytes) in groups.iter().zip(bytes) {
            *bytes += match self.extreme_finder() {
                Some(extreme) => extreme(self, *group).map_or(0, <[u8]>::len),
                None => self.present_values(*group).map(|(value, _)| value.len()).sum(),
            };
        }
    }

    fn counts_values(&self) -> bool {
        true
    }

    fn state_types(&self) -> Vec<ArrowType> {
        let mut types = vec![list_type(&self.codec.data_type), list_type(&ArrowType::Int64)];
        if self.clock.is_some() {
            types.push(list_type(&ArrowType::Int64));
        }
        types
    }

    fn state(&self, groups: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        let lengths = || groups.iter().map(|group| self.groups[*group as usize].len());
        let entries = || groups.iter().flat_map(|group| self.groups[*group as usize].iter());
        let values = self.codec.decode(entries().map(|entry| Some(entry.0)))?;
        let _reservation = growth::reserve_copy(lengths().sum(), 0)?;
        let counts = Int64Array::from_iter_values(entries().map(|entry| entry.1));
        let mut columns = vec![list_column(values, lengths())?, list_column(Arc::new(counts), lengths())?];
        if self.clock.is_some() {
            let times = groups.iter().flat_map(|group| self.groups[*group as usize].write_times());
            columns.push(list_column(
                Arc::new(Int64Array::from_iter_values(times.map(T::timestamp))),
                lengths(),
            )?);
        }
        Ok(columns)
    }

    fn merge(&mut self, groups: &[u32], state: &[ArrayRef]) -> OperatorResult<()> {
        let StoredValues { values, value_groups, counts, times } = self.decode_state(groups, state)?;
        self.add(&value_groups, &values, |row| counts[row], times.as_ref())
    }

    fn running_results(
        &mut self,
        groups: &[u32],
        args: &[ArrayRef],
        steps: Option<&[i8]>,
    ) -> OperatorResult<ArrayRef> {
        let values = &args[0];
        let extreme = self.extreme_finder();
        let rows = self.encode_and_reload(groups, values)?;
        let now = self.now();
        let mut results = ResultBuffer::default();
        let mut multisets = Multisets::default();

        for (row, group) in groups.iter().enumerate() {
            CountedValues::prefetch(&self.groups, groups, row);
            let step = steps.map_or(1, |steps| steps[row]);
            if step != 0 && values.is_valid(row) {
                self.add_count(*group, rows.row(row).data(), i64::from(step), now);
                self.reload_if_result_spilled(*group)?;
            }
            match extreme {
                Some(extreme) => results.push(extreme(self, *group))?,
                None => self.write_multiset(*group, &mut multisets)?,
            }
        }
        if extreme.is_some() { self.codec.decode(results.iter()) } else { self.finish_multisets(multisets) }
    }
}
