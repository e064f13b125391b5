//! Orders the rows of each Top-N partition, and computes the changes that a new or retracted row causes.
//!
//! The code is compiled for each kind of [`Position`], and [`Ranking`] selects one per operator.
//!
//! Invariant: a partition's *top* holds its first rows, up to the last rank, and its *rest* holds the others.

use arrow::array::{Array, RecordBatch};
use streamkeeper_dataflow::base::read_ahead::{from_here, places, read_ahead_by};
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::integer_columns::widen;
use streamkeeper_types::row_kind::{DELETE, INSERT};

use super::RankSpec;
use super::output::RankOutput;
use super::position::{EncodedPosition, IntegerPosition, MIN_NUMBER, Position, integer_count};
use super::ranked::{ContentHash, INDEX_BYTES, RankEntry, RankedRows};
use super::rest::RestRows;
use super::stored::{LoadedRows, StoredRows};
use crate::change_buffer::is_retraction;

/// First sequence number for newly arriving rows. The numbers of restored rows fit into an `i32`.
const FIRST_ARRIVAL: i64 = 1 << 32;

/// An input batch, with the key id of each row.
pub(super) struct RankInput<'a> {
    pub(super) rows: &'a RecordBatch,
    pub(super) keys: &'a [u32],
    /// The row kinds, or `None` for insert-only input.
    pub(super) kinds: Option<&'a [i8]>,
    /// Whether only the net changes of the batch need to be emitted.
    pub(super) is_mini_batch: bool,
}

/// The rows of the partitions that [`Ranking::list_rows`] was asked for, in order.
#[derive(Default)]
pub(super) struct ListedRows {
    pub(super) slots: Vec<u32>,
    /// The sequence number of each row, which preserves the order of ties across a restore.
    pub(super) sequence_numbers: Vec<i32>,
}

/// The partitions of an operator, indexed by key id.
pub(super) trait Ranking: Send + Sync {
    /// Makes room for the key ids below `capacity`.
    fn reserve_keys(&mut self, capacity: usize);

    /// The approximate memory with this key capacity. `extra_rows` is the number of rows beyond the first of
    /// each partition.
    fn memory_bytes(&self, key_capacity: usize, extra_rows: usize) -> usize;

    /// Applies a batch, and emits the changes. Returns the indices of the rows that were not discarded at once.
    fn apply(
        &mut self,
        input: &RankInput<'_>,
        stored: &mut StoredRows,
        output: &mut RankOutput<'_>,
    ) -> OperatorResult<Vec<u32>>;

    /// Adds restored or reloaded rows, which have these keys.
    fn restore(&mut self, loaded: &LoadedRows, keys: &[u32], contents: &[ContentHash]) -> OperatorResult<()>;

    /// The rows of these keys. For each row, `owners` receives the index of its key in `keys`.
    fn list_rows(&self, keys: &[u32], owners: &mut Vec<u32>) -> ListedRows;

    fn has_rows(&self, key: u32) -> bool;

    /// Empties these partitions, and returns the slots of their rows.
    fn clear_keys(&mut self, keys: &[u32]) -> Vec<u32>;

    /// Drops the rows of a partition that were written before `cutoff`.
    fn expire(&mut self, key: u32, cutoff: Timestamp, stored: &StoredRows, output: &mut RankOutput<'_>);

    /// Moves the remaining partitions to their new ids, and drops the others with their rows.
    fn renumber(&mut self, keys: &Renumbering, stored: &mut StoredRows);
}

/// Creates empty partitions with the smallest positions that fit the sort key.
pub(super) fn new_ranking(spec: &RankSpec, limit_column: Option<usize>) -> Box<dyn Ranking> {
    let counts = spec.order.iter().map(|key| integer_count(&spec.input[key.column].data_type.to_arrow()));
    match counts.sum::<Option<usize>>() {
        Some(0 | 1) => Box::new(Partitions::<IntegerPosition<2>>::new(spec, limit_column)),
        Some(2) => Box::new(Partitions::<IntegerPosition<3>>::new(spec, limit_column)),
        _ => Box::new(Partitions::<EncodedPosition>::new(spec, limit_column)),
    }
}

/// A [`Ranking`] whose rows have positions of type `P`.
pub(super) struct Partitions<P> {
    pub(super) spec: RankSpec,
    rank_end: usize,
    /// The column with each row's rank limit; see [`Rank::with_limit_column`](super::Rank::with_limit_column).
    limit_column: Option<usize>,
    /// The largest value of the limit column in each partition so far. It serves as the partition's last
    /// rank. Unused without a limit column.
    limits: Vec<usize>,
    /// By key: the rows up to the last rank.
    pub(super) top_rows: Vec<RankedRows<P>>,
    /// By key: the rows beyond the last rank, which may be promoted. It grows only when there are such rows.
    pub(super) rest_rows: Vec<RestRows<P>>,
    next_arrival: i64,
    /// A buffer for the slots of the rows whose rank changes.
    shifted_slots: Vec<u32>,
}

impl<P: Position> Partitions<P> {
    fn new(spec: &RankSpec, limit_column: Option<usize>) -> Self {
        Self {
            spec: spec.clone(),
            rank_end: usize::try_from(spec.rank_end).unwrap_or(usize::MAX),
            limit_column,
            limits: Vec::new(),
            top_rows: Vec::new(),
            rest_rows: Vec::new(),
            next_arrival: FIRST_ARRIVAL,
            shifted_slots: Vec::new(),
        }
    }

    /// Whether the output depends on exact ranks, so that every rank whose row shifts needs an update.
    pub(super) fn exposes_ranks(&self) -> bool {
        self.spec.output_rank || self.spec.rank_start > 1
    }

    /// Whether a row beyond the last rank can be needed later.
    pub(super) fn keeps_rest(&self) -> bool {
        self.spec.input_changelog || self.limit_column.is_some()
    }

    pub(super) fn last_rank(&self, key: u32) -> usize {
        self.limits.get(key as usize).copied().unwrap_or(self.rank_end)
    }

    /// The sequence number that breaks ties for a row of the current batch.
    pub(super) fn sequence_number(&self, row: usize) -> i64 {
        let arrival = self.next_arrival + row as i64;
        if self.spec.newest_first { -arrival } else { arrival }
    }

    /// The position and the slot of all rows of a partition, in order.
    fn rows_of(&self, key: u32) -> impl Iterator<Item = (&P, u32)> {
        self.top_rows[key as usize]
            .iter()
            .chain(self.rest_rows.get(key as usize).into_iter().flat_map(RestRows::sorted))
    }

    /// The slots of all rows of a partition, in any order.
    pub(super) fn slots_of(&self, key: u32) -> impl Iterator<Item = u32> {
        self.top_rows[key as usize]
            .slots()
            .chain(self.rest_rows.get(key as usize).into_iter().flat_map(RestRows::slots))
    }

    fn add_to_rest(&mut self, key: u32, entry: RankEntry<P>, contents: &[ContentHash]) {
        if self.rest_rows.len() <= key as usize {
            self.rest_rows.resize_with(self.top_rows.len(), || RestRows::EMPTY);
        }
        self.rest_rows[key as usize].insert(entry, contents);
    }

    /// Moves rows between the top and the rest until the top holds the best-ranked rows.
    pub(super) fn rebalance(&mut self, key: u32, contents: &[ContentHash]) {
        let last_rank = self.last_rank(key);
        let top = &mut self.top_rows[key as usize];
        let Some(rest) = self.rest_rows.get_mut(key as usize) else { return };
        while rest.first().is_some_and(|first| top.len() < last_rank || top.last() > Some(first))
            && let Some(promoted) = rest.pop_first(contents)
        {
            if top.len() >= last_rank
                && let Some(displaced) = top.pop_last(contents)
            {
                rest.insert(displaced, contents);
            }
            top.insert(promoted, contents);
        }
    }

    /// Raises the last rank of each partition to the largest limit among its new rows. The rows that this
    /// promotes are not emitted, because their ranks exceed their own limits.
    fn raise_limits(
        &mut self,
        rows: &RecordBatch,
        keys: &[u32],
        contents: &[ContentHash],
    ) -> OperatorResult<()> {
        let Some(column) = self.limit_column.map(|column| rows.column(column)) else { return Ok(()) };
        let limits =
            widen(column).ok_or_else(|| OperatorError::fatal("the N of a Top-N is not an integer"))?;
        self.limits.resize(self.top_rows.len(), 0);
        for (row, (key, limit)) in keys.iter().zip(limits.iter()).enumerate() {
            let limit = usize::try_from(*limit).unwrap_or(0);
            if column.is_valid(row) && limit > self.limits[*key as usize] {
                self.limits[*key as usize] = limit;
                self.rebalance(*key, contents);
            }
        }
        Ok(())
    }

    /// Prefetches the partitions of the upcoming rows, in a loop over `keys` that has reached `row`.
    #[inline]
    pub(super) fn prefetch(&self, keys: &[u32], row: usize) {
        if let Some(keys) = from_here(keys, row) {
            read_ahead_by(&self.top_rows, places(keys), std::mem::discriminant);
            read_ahead_by(&self.rest_rows, places(keys), std::mem::discriminant);
            if self.rank_end > 1 {
                read_ahead_by(&self.top_rows, places(keys), |top| top.last().map(P::number));
            }
        }
    }

    /// Prefetches the content index entries of the upcoming rows, in a loop over a changelog batch.
    #[inline]
    fn prefetch_contents(&self, keys: &[u32], contents: &[ContentHash], row: usize) {
        let Some(keys) = from_here(keys, row) else { return };
        for (key, content) in keys.iter().zip(&contents[row..]) {
            if let Some(rest) = self.rest_rows.get(*key as usize) {
                rest.prefetch(*content);
            }
        }
    }

    /// Whether a row of the current batch would be in the top N.
    #[inline]
    fn enters_top(&self, key: u32, sort_keys: &P::SortKeys, row: usize) -> bool {
        let top = &self.top_rows[key as usize];
        top.len() < self.last_rank(key)
            || top.last().is_some_and(|last| last.sorts_after(sort_keys, row, self.sequence_number(row)))
    }

    /// The indices of the rows that may have to be stored.
    fn candidates(&self, input: &RankInput<'_>, sort_keys: &P::SortKeys) -> Vec<u32> {
        let mut rows: Vec<u32> = (0..input.keys.len() as u32).collect();
        if let Some(kinds) = input.kinds {
            rows.retain(|row| !is_retraction(kinds[*row as usize]));
        } else if !self.keeps_rest() {
            // Discard the rows that miss the top N now: without retractions, they can never enter it later.
            streamkeeper_sql_expr::gather::retain_branchless(&mut rows, |row| {
                self.prefetch(input.keys, row as usize);
                self.enters_top(input.keys[row as usize], sort_keys, row as usize)
            });
        }
        rows
    }

    /// Moves a row that is beyond the last rank to the rest, or frees it if it can never be promoted.
    #[inline(always)]
    fn demote(
        &mut self,
        key: u32,
        entry: RankEntry<P>,
        contents: &[ContentHash],
        output: &mut RankOutput<'_>,
    ) {
        if self.keeps_rest() {
            self.add_to_rest(key, entry, contents);
        } else {
            output.slots_to_free.push(entry.slot);
        }
    }

    #[inline(always)]
    fn insert(
        &mut self,
        key: u32,
        entry: RankEntry<P>,
        contents: &[ContentHash],
        output: &mut RankOutput<'_>,
    ) {
        let exposes_ranks = self.exposes_ranks();
        let last_rank = self.last_rank(key);
        // Emit an update only for a Top-1. With several rows and no rank column, an update would not identify
        // the row that it replaces.
        let emits_update = last_rank == 1 && !self.keeps_rest();

        let top = &mut self.top_rows[key as usize];
        let is_full = top.len() >= last_rank;
        if is_full && top.last().is_none_or(|last| *last < entry.position) {
            return self.demote(key, entry, contents, output);
        }

        let displaced = if is_full { top.pop_last(contents) } else { None };
        let displaced_slot = displaced.as_ref().map(|displaced| displaced.slot);
        match displaced_slot {
            _ if exposes_ranks => {
                top.slots_from(&entry.position, &mut self.shifted_slots);
                let mut rank = top.len() - self.shifted_slots.len() + 1;
                let mut moving = entry.slot;
                self.shifted_slots.extend(displaced_slot);
                for old in &self.shifted_slots {
                    output.update(*old, moving, rank);
                    moving = *old;
                    rank += 1;
                }
                if displaced_slot.is_none() {
                    output.push(INSERT, moving, rank);
                }
            }
            Some(old) if emits_update => output.update(old, entry.slot, 1),
            Some(old) => {
                output.push(DELETE, old, 1);
                output.push(INSERT, entry.slot, 1);
            }
            None => output.push(INSERT, entry.slot, 1),
        }

        top.insert(entry, contents);
        if let Some(displaced) = displaced {
            self.demote(key, displaced, contents, output);
        }
    }

    /// Removes the first row with this content, emits the changes, and returns the row's slot. `first_tie`
    /// has the row's sort key and [`MIN_NUMBER`].
    fn remove(
        &mut self,
        key: u32,
        first_tie: &P,
        content: ContentHash,
        contents: &[ContentHash],
        output: &mut RankOutput<'_>,
    ) -> Option<u32> {
        let mut rest = self.rest_rows.get_mut(key as usize);
        if let Some(slot) = rest.as_mut().and_then(|rest| rest.remove(first_tie, content, contents)) {
            return Some(slot);
        }
        let removed = self.top_rows[key as usize].remove(first_tie, content, contents)?;
        let promoted = rest.and_then(|rest| rest.pop_first(contents));
        let promoted_slot = promoted.as_ref().map(|promoted| promoted.slot);

        if self.exposes_ranks() {
            let top = &self.top_rows[key as usize];
            top.slots_from(&removed.position, &mut self.shifted_slots);
            let mut rank = top.len() - self.shifted_slots.len() + 1;
            let mut leaving = removed.slot;
            self.shifted_slots.extend(promoted_slot);
            for next in &self.shifted_slots {
                output.update(leaving, *next, rank);
                leaving = *next;
                rank += 1;
            }
            if promoted_slot.is_none() {
                output.push(DELETE, leaving, rank);
            }
        } else {
            output.push(DELETE, removed.slot, 1);
            if let Some(slot) = promoted_slot {
                output.push(INSERT, slot, 1);
            }
        }

        if let Some(promoted) = promoted {
            self.top_rows[key as usize].insert(promoted, contents);
        }
        Some(removed.slot)
    }

    /// Applies a changelog batch. `additions` yields the index and the slot of each row that is not a
    /// retraction.
    fn apply_changes(
        &mut self,
        input: &RankInput<'_>,
        sort_keys: &P::SortKeys,
        mut additions: impl Iterator<Item = (u32, u32)> + Clone,
        stored: &mut StoredRows,
        output: &mut RankOutput<'_>,
    ) -> OperatorResult<()> {
        let contents = stored.content_hashes(input.rows)?;
        stored.set_contents(additions.clone().map(|(row, slot)| (slot, contents[row as usize])));

        let mut next_addition = additions.next();
        for (row, (key, content)) in input.keys.iter().zip(contents.iter().copied()).enumerate() {
            self.prefetch(input.keys, row);
            self.prefetch_contents(input.keys, &contents, row);
            if let Some((_, slot)) = next_addition.filter(|(added_row, _)| *added_row as usize == row) {
                next_addition = additions.next();
                stored.register_write(slot);
                stored.journals.record_addition(*key, slot);
                let position = P::new(sort_keys, row, self.sequence_number(row));
                self.insert(*key, RankEntry { position, slot }, &stored.contents, output);
            } else if let Some(slot) =
                self.remove(*key, &P::new(sort_keys, row, MIN_NUMBER), content, &stored.contents, output)
            {
                stored.journals.record_removal(*key, slot);
                if let Some(times) = &mut stored.packed.write_times
                    && times.retract(slot).is_some()
                {
                    stored.journals.end(*key);
                }
                output.slots_to_free.push(slot);
            } else {
                stored.unmatched_retractions += 1;
            }
            output.flush_if_full(&mut stored.packed)?;
        }
        Ok(())
    }
}

impl<P: Position> Ranking for Partitions<P> {
    fn reserve_keys(&mut self, capacity: usize) {
        self.top_rows.resize_with(capacity.max(self.top_rows.len()), || RankedRows::Empty);
    }

    fn memory_bytes(&self, key_capacity: usize, extra_rows: usize) -> usize {
        let by_key = vector_bytes(&self.top_rows, key_capacity)
            + vector_bytes(&self.rest_rows, key_capacity)
            + vector_bytes(&self.limits, 0);
        let index_bytes = if self.spec.input_changelog { INDEX_BYTES } else { 0 };
        by_key + extra_rows * (size_of::<RankEntry<P>>() * 3 / 2 + index_bytes)
    }

    fn apply(
        &mut self,
        input: &RankInput<'_>,
        stored: &mut StoredRows,
        output: &mut RankOutput<'_>,
    ) -> OperatorResult<Vec<u32>> {
        let sort_keys = P::sort_keys(&self.spec.order, input.rows)?;
        if self.can_deduplicate_by_filter() {
            let stored_rows = self.deduplicate(input, &sort_keys, &mut stored.packed, output)?;
            self.next_arrival += input.keys.len() as i64;
            return Ok(stored_rows);
        }
        self.raise_limits(input.rows, input.keys, &stored.contents)?;

        let candidates = self.candidates(input, &sort_keys);
        let slots = stored.packed.stage(input.rows.columns(), &candidates)?;
        if input.kinds.is_some() {
            self.apply_changes(input, &sort_keys, candidates.iter().copied().zip(slots), stored, output)?;
        } else {
            let keys: Vec<u32> = candidates.iter().map(|row| input.keys[*row as usize]).collect();
            let entry_at = |partitions: &Self, index: usize| {
                let row = candidates[index] as usize;
                RankEntry {
                    position: P::new(&sort_keys, row, partitions.sequence_number(row)),
                    slot: slots[index],
                }
            };
            if input.is_mini_batch && self.exposes_ranks() && !self.keeps_rest() {
                self.insert_mini_batch(&keys, entry_at, &mut stored.packed, output)?;
            } else {
                for (index, key) in keys.iter().enumerate() {
                    self.prefetch(&keys, index);
                    self.insert(*key, entry_at(self, index), &[], output);
                    output.flush_if_full(&mut stored.packed)?;
                }
            }
        }
        self.next_arrival += input.keys.len() as i64;

        // Free the dead rows first, so that the surviving rows reuse their memory.
        output.flush(&mut stored.packed)?;
        stored.packed.commit()?;
        Ok(candidates)
    }

    fn restore(&mut self, loaded: &LoadedRows, keys: &[u32], contents: &[ContentHash]) -> OperatorResult<()> {
        let sort_keys = P::sort_keys(&self.spec.order, &loaded.rows)?;
        self.raise_limits(&loaded.rows, keys, contents)?;

        for (row, key) in keys.iter().enumerate() {
            self.prefetch(keys, row);
            let position = P::new(&sort_keys, row, i64::from(loaded.sequence_numbers[row]));
            let entry = RankEntry { position, slot: loaded.slots[row] };
            let has_rest = self.rest_rows.get(*key as usize).is_some_and(|rest| !rest.is_empty());
            if has_rest || self.top_rows[*key as usize].len() >= self.last_rank(*key) {
                self.add_to_rest(*key, entry, contents);
            } else {
                self.top_rows[*key as usize].insert(entry, contents);
            }
        }
        keys.iter().for_each(|key| self.rebalance(*key, contents));
        Ok(())
    }

    fn list_rows(&self, keys: &[u32], owners: &mut Vec<u32>) -> ListedRows {
        let mut listed = ListedRows::default();
        for (owner, key) in keys.iter().enumerate() {
            self.prefetch(keys, owner);
            let start = listed.slots.len();
            let mut are_restored = true;
            self.rows_of(*key).for_each(|(position, slot)| {
                are_restored &= i32::try_from(position.number()).is_ok();
                listed.slots.push(slot);
                listed.sequence_numbers.push(position.number() as i32);
            });

            // Renumber the rows, unless all were restored: those retain their numbers, because more rows of
            // the same key may still be restored.
            if !are_restored {
                listed.sequence_numbers[start..]
                    .iter_mut()
                    .zip(0..)
                    .for_each(|(number, index)| *number = index);
            }
            owners.resize(listed.slots.len(), owner as u32);
        }
        listed
    }

    fn has_rows(&self, key: u32) -> bool {
        !self.top_rows[key as usize].is_empty()
            || self.rest_rows.get(key as usize).is_some_and(|rest| !rest.is_empty())
    }

    fn clear_keys(&mut self, keys: &[u32]) -> Vec<u32> {
        let mut slots = Vec::with_capacity(keys.len());
        for key in keys {
            self.slots_of(*key).for_each(|slot| slots.push(slot));
            self.top_rows[*key as usize] = RankedRows::Empty;
            if let Some(rest) = self.rest_rows.get_mut(*key as usize) {
                *rest = RestRows::EMPTY;
            }
            if let Some(limit) = self.limits.get_mut(*key as usize) {
                *limit = 0;
            }
        }
        slots
    }

    fn expire(&mut self, key: u32, cutoff: Timestamp, stored: &StoredRows, output: &mut RankOutput<'_>) {
        self.expire_rows(key, cutoff, stored, output);
    }

    fn renumber(&mut self, keys: &Renumbering, stored: &mut StoredRows) {
        keys.apply(&mut self.top_rows);
        keys.apply(&mut self.rest_rows);
        keys.apply(&mut self.limits);
        let top_slots = self.top_rows.iter_mut().flat_map(RankedRows::slots_mut);
        stored
            .retain(keys, top_slots.chain(self.rest_rows.iter_mut().flat_map(RestRows::slots_mut)).collect());
    }
}
