//! State for DISTINCT aggregates: the number of occurrences of each value in each group.
//!
//! Invariant: a value contributes to its group from its first occurrence until its last occurrence is
//! retracted. Calls that share the values but have different filters have separate counts. A value of a
//! [partially spilled](super::wide) group is reloaded before its count changes.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, Int64Array};
use arrow::datatypes::{DataType as ArrowType, Int64Type};
use streamkeeper_dataflow::base::read_ahead::read_ahead;
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::base::time::{Clock, Timestamp};
use streamkeeper_dataflow::spill::RowBytes;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_dataflow::spill::wide::{WideKeyBudget, WideKeyStore, is_good_part};
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::group_lists::GroupLists;
use super::growth;
use super::rows::{flatten_lists, list_column, list_type};
use super::take_all;
use super::wide::SpilledValueFormat;
use crate::keyed::RestoredChunks;
use crate::keys::{GroupTable, hash_columns, may_have_wide_keys};

/// The number of (group, value) pairs that are copied at a time when groups are renumbered or spilled.
const RENUMBER_CHUNK_PAIRS: usize = 1 << 16;

/// The distinct values of all groups, shared by one or more calls.
pub(super) struct DistinctValues {
    args: Vec<ArrowType>,
    /// The in-memory values. The table is copied on write while a [snapshot](Self::snapshot) shares it.
    table: Arc<PairTable>,
    /// The clock for write times. Set if values [expire](super::expiry).
    clock: Option<Arc<dyn Clock>>,
    /// The time of each pair's last occurrence. Empty unless values expire.
    write_times: Vec<Timestamp>,
    groups: usize,
    /// The pair id of each row in the current batch.
    batch_pair_ids: Vec<u32>,
    /// Whether the current batch has brought a count to zero.
    has_zero_counts: bool,
    /// The spilled values of groups that have very many values.
    pub(super) wide: WideKeyStore,
}

/// The values in memory, with their counts.
#[derive(Clone)]
pub(super) struct PairTable {
    /// The interned pairs of a group id and an argument value. A pair's id indexes `counts`.
    pairs: GroupTable,
    /// The occurrence counts, indexed by `pair * calls + call`.
    counts: Vec<i64>,
    calls: usize,
    by_group: GroupLists,
}

/// The distinct values of selected groups, stored group by group.
pub(super) struct GroupedDistinctValues {
    /// The end offset of each group's values.
    pub(super) ends: Vec<usize>,
    pub(super) args: Vec<ArrayRef>,
    /// The occurrence counts, indexed by `value * calls + call`.
    pub(super) counts: Vec<i64>,
    pub(super) calls: usize,
    /// When each value last occurred, if values expire.
    pub(super) write_times: Option<Vec<Timestamp>>,
}

impl DistinctValues {
    pub(super) fn new(args: &[ArrowType]) -> OperatorResult<Self> {
        Ok(Self {
            args: args.to_vec(),
            table: Arc::new(PairTable {
                pairs: new_pair_table(args)?,
                counts: Vec::new(),
                calls: 0,
                by_group: GroupLists::default(),
            }),
            clock: None,
            write_times: Vec::new(),
            groups: 0,
            batch_pair_ids: Vec::new(),
            has_zero_counts: false,
            wide: WideKeyStore::default(),
        })
    }

    /// Registers a call and returns its index. There must be no values yet.
    pub(super) fn add_call(&mut self) -> usize {
        Arc::make_mut(&mut self.table).calls += 1;
        self.table.calls - 1
    }

    /// Records when each value last occurred. There must be no values yet.
    pub(super) fn track_write_times(&mut self, clock: &Arc<dyn Clock>) {
        self.clock = Some(Arc::clone(clock));
    }

    pub(super) fn grow(&mut self, groups: usize) {
        self.groups = self.groups.max(groups);
    }

    /// The memory usage with `groups` groups, assuming one value per new group.
    pub(super) fn memory_bytes(&self, groups: usize) -> usize {
        self.memory_bytes_after_adding(groups, groups.saturating_sub(self.groups))
    }

    /// The memory usage with `groups` groups and `new_values` new values.
    fn memory_bytes_after_adding(&self, groups: usize, new_values: usize) -> usize {
        let pairs = self.table.pairs.capacity_with(new_values);
        self.table.pairs.bytes(new_values)
            + vector_bytes(&self.table.counts, pairs * self.table.calls)
            + vector_bytes(&self.write_times, self.write_times.len())
            + self.table.by_group.memory_bytes(groups, pairs)
            + self.wide.bytes()
    }

    /// Interns the values of a batch, and reloads those that were spilled. Afterwards, run
    /// [`Self::update_counts`] for each aggregate call, and then [`Self::drop_zero_counts`].
    pub(super) fn intern_values(&mut self, groups: &[u32], args: &[ArrayRef]) -> OperatorResult<()> {
        let mut pair_ids = std::mem::take(&mut self.batch_pair_ids);
        self.intern(groups, args, &mut pair_ids)?;
        self.batch_pair_ids = pair_ids;

        if !self.wide.is_empty() {
            let mut hashes = Vec::new();
            hash_columns(args, groups.len(), &mut hashes)?;
            let is_new = |row: &usize| {
                self.table.occurrences(self.batch_pair_ids[*row]).iter().all(|count| *count == 0)
            };
            let lookups: Vec<_> =
                (0..groups.len()).filter(is_new).map(|row| (groups[row], hashes[row])).collect();
            self.reload(lookups.into_iter())?;
        }

        if let Some(clock) = &self.clock {
            let now = clock.now_ms();
            self.batch_pair_ids.iter().for_each(|pair| self.write_times[*pair as usize] = now);
        }
        Ok(())
    }

    /// Sets the write times of the current batch.
    pub(super) fn restore_write_times(&mut self, times: &[Timestamp]) {
        for (pair, time) in self.batch_pair_ids.iter().zip(times) {
            self.write_times[*pair as usize] = *time;
        }
    }

    /// Reloads the spilled values with these groups and hashes. Returns the pair id of each reloaded value.
    fn reload(&mut self, lookups: impl Iterator<Item = (u32, u64)>) -> OperatorResult<Vec<u32>> {
        let mut pairs = Vec::new();
        let (value_groups, entries) = self.wide.take(lookups)?;
        if value_groups.is_empty() {
            return Ok(pairs);
        }

        let format = self.spilled_format()?;
        let (args, counts) = format.read(&entries)?;
        self.intern(&value_groups, &args, &mut pairs)?;
        let table = Arc::make_mut(&mut self.table);
        for ((&pair, group), counts) in pairs.iter().zip(value_groups).zip(counts.chunks(table.calls)) {
            table.counts[pair as usize * table.calls..][..table.calls].copy_from_slice(counts);
            table.by_group.add(group, pair);
        }
        if self.clock.is_some() {
            for (pair, entry) in pairs.iter().zip(entries.iter()) {
                self.write_times[*pair as usize] = format.write_time(entry);
            }
        }
        Ok(pairs)
    }

    /// Drops the values of a group that last occurred before `cutoff`, in memory and spilled.
    pub(super) fn expire(&mut self, group: u32, cutoff: Timestamp) -> OperatorResult<()> {
        if self.clock.is_none() {
            return Ok(());
        }
        let expired =
            self.table.by_group.group_entries(group).filter(|pair| self.write_times[*pair as usize] < cutoff);
        self.drop_pairs(expired.collect());

        if !self.wide.has(group) {
            return Ok(());
        }
        let format = self.spilled_format()?;
        format.read_expired(self.wide.snapshot(&[group]), cutoff, |expired| {
            let mut hashes = Vec::new();
            hash_columns(&format.read(expired)?.0, expired.len(), &mut hashes)?;
            let mut pairs = self.reload(hashes.into_iter().map(|hash| (group, hash)))?;
            // After a hash collision, the reloaded pairs can include unexpired values, which must not be
            // dropped.
            pairs.retain(|pair| self.write_times[*pair as usize] < cutoff);
            self.drop_pairs(pairs);
            Ok(())
        })
    }

    fn intern(&mut self, groups: &[u32], args: &[ArrayRef], pairs: &mut Vec<u32>) -> OperatorResult<()> {
        let mut keys: Vec<ArrayRef> =
            vec![Arc::new(Int64Array::from_iter_values(groups.iter().map(|group| i64::from(*group))))];
        keys.extend_from_slice(args);

        // Copy a shared table first, because the copy's buffers have no spare capacity.
        if Arc::strong_count(&self.table) > 1 {
            let _reservation = growth::reserve(self.memory_bytes(self.groups))?;
            Arc::make_mut(&mut self.table);
        }

        let growth_bytes = self
            .memory_bytes_after_adding(self.groups, groups.len())
            .saturating_sub(self.memory_bytes(self.groups));
        let _reservation = growth::reserve_doubling(growth_bytes)?;
        let table = Arc::make_mut(&mut self.table);
        table.pairs.intern(&keys, groups.len(), pairs)?;
        growth::resize(&mut table.counts, table.pairs.capacity() * table.calls, 0)?;
        if self.clock.is_some() {
            growth::resize(&mut self.write_times, table.pairs.capacity(), 0)?;
        }
        read_ahead(&table.counts, pairs.iter().map(|pair| *pair as usize * table.calls));
        table.by_group.grow(self.groups, table.pairs.capacity())
    }

    /// The encoding of spilled values.
    pub(super) fn spilled_format(&self) -> OperatorResult<SpilledValueFormat> {
        SpilledValueFormat::new(&self.args, self.table.calls, self.clock.is_some())
    }

    /// Spills the values of wide groups (those with very many values) if they are a significant share of the
    /// state. Returns whether it spilled. Spilling loses the values' order.
    pub(super) fn spill_wide_groups(&mut self, budget: &WideKeyBudget<'_>) -> OperatorResult<bool> {
        let is_wide = |group: &u32| {
            self.wide.has(*group)
                || self.table.by_group.group_entries(*group).nth(budget.least_entries() - 1).is_some()
        };
        let narrow_pairs =
            |group| if is_wide(&group) { 0 } else { self.table.by_group.group_entries(group).count() };
        if !may_have_wide_keys(self.groups, self.table.pairs.len(), narrow_pairs) {
            return Ok(false);
        }

        let groups = (0..self.groups as u32).filter(is_wide);
        let mut pairs: Vec<u32> = groups.flat_map(|group| self.table.by_group.group_entries(group)).collect();
        if !is_good_part(pairs.len(), self.table.pairs.len() + self.groups) {
            return Ok(false);
        }

        pairs.sort_unstable();
        let reservation = growth::reserve_copy(pairs.len(), 0)?;
        let mut entries = Vec::with_capacity(pairs.len());
        let mut hashes = Vec::new();
        for pairs in pairs.chunks(RENUMBER_CHUNK_PAIRS) {
            let keys = self.table.pairs.key_columns(pairs)?;
            hash_columns(&keys[1..], pairs.len(), &mut hashes)?;
            let groups = keys[0].as_primitive::<Int64Type>().values().iter();
            entries.extend(
                groups.zip(&hashes).zip(pairs).map(|((group, hash), pair)| (*group as u32, *hash, *pair)),
            );
        }

        let format = self.spilled_format()?;
        self.wide.prepare(budget);
        self.wide
            .put(entries, |pairs, out| self.table.encode_spilled(&format, pairs, &self.write_times, out))?;
        drop(reservation);

        // Only a rebuild frees the table's capacity. The state would otherwise remain over its budget, and double
        // before each further spill.
        self.drop_pairs(pairs);
        self.renumber(&Renumbering::new(std::iter::repeat_n(true, self.groups)))?;
        Ok(true)
    }

    /// An empty set for the same calls.
    pub(super) fn empty_copy(&self, groups: usize) -> OperatorResult<Self> {
        let mut copy = Self { clock: self.clock.clone(), groups, ..Self::new(&self.args)? };
        Arc::make_mut(&mut copy.table).calls = self.table.calls;
        Ok(copy)
    }

    /// Spills the values of `restored`, which has a group for each row of `chunks`, under the rows' `groups`.
    pub(super) fn add_spilled_values(
        &mut self,
        groups: &[u32],
        restored: &Self,
        chunks: &RestoredChunks<'_>,
    ) -> OperatorResult<()> {
        let pairs = restored.table.pairs.ids();
        let keys = restored.table.pairs.key_columns(&pairs)?;
        let mut hashes = Vec::new();
        hash_columns(&keys[1..], pairs.len(), &mut hashes)?;
        let rows = keys[0].as_primitive::<Int64Type>().values().iter();
        let entries: Vec<_> =
            rows.zip(hashes).map(|(row, hash)| chunks.entry(groups, *row as usize, hash)).collect();

        let mut encoded = RowBytes::default();
        restored.table.encode_spilled(
            &self.spilled_format()?,
            &pairs,
            &restored.write_times,
            &mut encoded,
        )?;
        self.wide.adopt(&chunks.budget, &entries, &encoded)
    }

    /// Adds `times(row)` to one call's count of each value in the current batch, or only in the `picked`
    /// rows. Returns a step per row: 1 if the value enters its group, -1 if it leaves, and otherwise 0.
    pub(super) fn update_counts(
        &mut self,
        call: usize,
        groups: &[u32],
        picked: Option<&[u32]>,
        times: impl Fn(usize) -> i64,
    ) -> Vec<i8> {
        let PairTable { counts, calls, by_group, .. } = Arc::make_mut(&mut self.table);
        let rows = &self.batch_pair_ids[..];
        let pair = |row: usize| rows[picked.map_or(row, |picked| picked[row] as usize)];
        let counts = &mut counts[..];
        let calls = *calls;

        // This loop avoids branching on the counts, because the CPU cannot predict which values are new.
        let mut steps = vec![0; groups.len()];
        let mut new_rows = vec![0; groups.len()];
        let mut new_count = 0;
        let mut has_zero_counts = false;
        for (row, step) in steps.iter_mut().enumerate() {
            let count = &mut counts[pair(row) as usize * calls + call];
            let before = *count;
            let after = before + times(row);
            *count = after;
            *step = i8::from(after > 0) - i8::from(before > 0);
            has_zero_counts |= after == 0;
            new_rows[new_count] = row as u32;
            new_count += usize::from(before == 0);
        }

        for row in &new_rows[..new_count] {
            by_group.add(groups[*row as usize], pair(*row as usize));
        }
        self.has_zero_counts |= has_zero_counts;
        steps
    }

    /// Drops the values of the current batch whose counts are all zero.
    pub(super) fn drop_zero_counts(&mut self) {
        if std::mem::take(&mut self.has_zero_counts) {
            Arc::make_mut(&mut self.table).drop_unused(&mut self.batch_pair_ids);
        }
        self.batch_pair_ids.clear();
    }

    pub(super) fn reset(&mut self, group: u32) {
        self.wide.forget(group);
        self.drop_pairs(self.table.by_group.group_entries(group).collect());
    }

    fn drop_pairs(&mut self, mut pairs: Vec<u32>) {
        let table = Arc::make_mut(&mut self.table);
        for pair in &pairs {
            table.counts[*pair as usize * table.calls..][..table.calls].fill(0);
        }
        table.drop_unused(&mut pairs);
    }

    pub(super) fn renumber(&mut self, groups: &Renumbering) -> OperatorResult<()> {
        self.wide.renumber(groups);
        // The group id is part of a pair's key, so the surviving pairs must be interned again.
        let mut pairs = new_pair_table(&self.args)?;
        let mut by_group = GroupLists::default();
        let mut counts = Vec::new();
        let mut new_pair_ids = Vec::new();
        let mut write_times = Vec::new();

        // Iterating group by group preserves the order of each group's values.
        let ids = (0..self.groups as u32)
            .flat_map(|group| self.table.by_group.group_entries(group))
            .collect::<Vec<_>>();
        for ids in ids.chunks(RENUMBER_CHUNK_PAIRS) {
            let mut keys = self.table.pairs.key_columns(ids)?;
            let new_groups = keys[0].as_primitive::<Int64Type>().values().iter();
            let new_groups = new_groups.map(|group_id| groups.get(*group_id as u32)).collect::<Vec<_>>();
            let retained =
                (0u32..).zip(&new_groups).filter(|(_, group_id)| group_id.is_some()).map(|(row, _)| row);
            let retained = retained.collect::<Vec<_>>();
            retained
                .iter()
                .for_each(|row| counts.extend_from_slice(self.table.occurrences(ids[*row as usize])));
            if self.clock.is_some() {
                write_times.extend(retained.iter().map(|row| self.write_times[ids[*row as usize] as usize]));
            }

            let new_groups = new_groups.into_iter().flatten().collect::<Vec<_>>();
            let group_keys: ArrayRef =
                Arc::new(new_groups.iter().map(|o| i64::from(*o)).collect::<Int64Array>());
            let args = take_all(&keys.split_off(1), retained)?;
            let keys = std::iter::once(group_keys).chain(args).collect::<Vec<_>>();
            let _reservation =
                growth::reserve_doubling(pairs.bytes(new_groups.len()).saturating_sub(pairs.bytes(0)))?;
            pairs.intern(&keys, new_groups.len(), &mut new_pair_ids)?;
            by_group.grow(groups.len(), pairs.capacity())?;
            new_groups.iter().zip(&new_pair_ids).for_each(|(group_id, pair)| by_group.add(*group_id, *pair));
        }

        self.write_times = write_times;
        self.table = Arc::new(PairTable { pairs, counts, calls: self.table.calls, by_group });
        self.groups = groups.len();
        Ok(())
    }

    pub(super) fn state_types(&self) -> Vec<ArrowType> {
        let mut types = self.args.iter().map(list_type).collect::<Vec<_>>();
        types.push(list_type(&ArrowType::Int64));
        if self.clock.is_some() {
            types.push(list_type(&ArrowType::Int64));
        }
        types
    }

    /// Looks up the values of `groups` once, for use in the state of all calls.
    pub(super) fn grouped_values(&self, groups: &[u32]) -> OperatorResult<GroupedDistinctValues> {
        self.table.grouped_values(groups, self.clock.is_some().then_some(&self.write_times))
    }

    /// A snapshot of the values that another thread can read. Returns `None` if the values have write times.
    pub(super) fn snapshot(&self) -> Option<Arc<PairTable>> {
        self.clock.is_none().then(|| Arc::clone(&self.table))
    }
}

impl PairTable {
    fn occurrences(&self, pair: u32) -> &[i64] {
        &self.counts[pair as usize * self.calls..][..self.calls]
    }

    /// Appends the spilled entry of each pair to `out`. `write_times` is indexed by pair, or is empty.
    fn encode_spilled(
        &self,
        format: &SpilledValueFormat,
        pairs: &[u32],
        write_times: &[Timestamp],
        out: &mut RowBytes,
    ) -> OperatorResult<()> {
        let values = format.converter.convert_columns(&self.pairs.key_columns_from(1, pairs)?)?;
        let mut header = Vec::new();
        for (pair, value) in pairs.iter().zip(&values) {
            let time = write_times.get(*pair as usize).copied().unwrap_or_default();
            format.write_header(self.occurrences(*pair), time, &mut header);
            out.push_both(&header, value.data());
        }
        Ok(())
    }

    /// Drops each pair in `pairs` whose counts are all zero.
    fn drop_unused(&mut self, pairs: &mut Vec<u32>) {
        pairs.retain(|pair| self.occurrences(*pair).iter().all(|count| *count == 0));
        pairs.sort_unstable();
        pairs.dedup();
        for pair in pairs {
            self.by_group.remove(*pair);
            self.pairs.remove(*pair);
        }
    }

    /// The values of `groups`. `write_times` is indexed by pair.
    pub(super) fn grouped_values(
        &self,
        groups: &[u32],
        write_times: Option<&[Timestamp]>,
    ) -> OperatorResult<GroupedDistinctValues> {
        let (pairs, ends) = self.by_group.concatenated_entries(groups);
        let average_bytes = self.pairs.bytes(0) / self.pairs.capacity().max(1);
        let _reservation = growth::reserve_copy(pairs.len(), pairs.len() * average_bytes)?;

        let mut counts = Vec::with_capacity(pairs.len() * self.calls);
        pairs.iter().for_each(|pair| counts.extend_from_slice(self.occurrences(*pair)));
        Ok(GroupedDistinctValues {
            write_times: write_times.map(|times| pairs.iter().map(|pair| times[*pair as usize]).collect()),
            ends,
            args: self.pairs.key_columns_from(1, &pairs)?,
            counts,
            calls: self.calls,
        })
    }
}

impl GroupedDistinctValues {
    /// The state columns of a call: the values of each group and their occurrence counts.
    pub(super) fn state(&self, call: usize) -> OperatorResult<Vec<ArrayRef>> {
        let count = |row: usize| self.counts[row * self.calls + call];
        let mut rows = Vec::new();
        let mut lengths = Vec::with_capacity(self.ends.len());
        let mut begin = 0;
        for end in &self.ends {
            let before = rows.len();
            rows.extend((begin..*end).filter(|row| count(*row) != 0).map(|row| row as u32));
            begin = *end;
            lengths.push(rows.len() - before);
        }

        let counts = rows.iter().map(|row| count(*row as usize)).collect::<Int64Array>();
        let write_times: Option<Int64Array> =
            self.write_times.as_ref().map(|times| rows.iter().map(|row| times[*row as usize]).collect());
        let args = if rows.len() == begin { self.args.clone() } else { take_all(&self.args, rows)? };

        let mut columns = Vec::with_capacity(args.len() + 1);
        for values in args {
            columns.push(list_column(values, lengths.iter().copied())?);
        }
        columns.push(list_column(Arc::new(counts), lengths.iter().copied())?);
        if let Some(times) = write_times {
            columns.push(list_column(Arc::new(times), lengths.into_iter())?);
        }
        Ok(columns)
    }
}

fn new_pair_table(args: &[ArrowType]) -> OperatorResult<GroupTable> {
    let types = std::iter::once(&ArrowType::Int64).chain(args).cloned().collect::<Vec<_>>();
    GroupTable::new(&types)
}

/// Decodes the output of [`GroupedDistinctValues::state`] into group ids, values and occurrence counts.
pub(super) fn decode_state(
    groups: &[u32],
    state: &[ArrayRef],
) -> OperatorResult<(Vec<u32>, Vec<ArrayRef>, Int64Array)> {
    let Some((counts, args)) = state.split_last() else {
        return Err(OperatorError::fatal("corrupt DISTINCT state: it has no columns"));
    };
    let (counts, value_groups) = flatten_lists(counts, groups)?;
    let args =
        args.iter().map(|arg| Ok(flatten_lists(arg, groups)?.0)).collect::<OperatorResult<Vec<_>>>()?;
    Ok((value_groups, args, counts.as_primitive::<Int64Type>().clone()))
}
