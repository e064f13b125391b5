//! Unbounded Top-N and deduplication: continuously maintains the first rows of each partition.
//!
//! Invariants: the emitted changelog materializes to the rows in the requested rank range. Ties are ordered
//! by arrival, oldest or newest first. For insert-only input, rows beyond a constant last rank are not stored.

use std::sync::Arc;
use std::time::Duration;

use arrow::array::{Array, ArrayRef, AsArray, Int8Array, Int64Array, RecordBatch, UInt32Array};
use arrow::compute::{SortOptions, take_record_batch};
use arrow::datatypes::{Int8Type, SchemaRef};
use arrow::row::{RowConverter, Rows, SortField};
use streamkeeper_dataflow::operator::Output;
use streamkeeper_dataflow::read_ahead::{from_here, places, read_ahead_by};
use streamkeeper_dataflow::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_dataflow::time::{Clock, Timestamp};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::row_kind::{DELETE, INSERT, UPDATE_AFTER, UPDATE_BEFORE};
use streamkeeper_types::schema::Field;

use self::ranked::{ContentHash, RankEntry, RankPosition, RankedRows};
use super::calc::{changelog_schema, missing_row_kind};
use super::join::keyed_rows::{KeyedRows, LoadedRows};
use super::join::row_store::{CapturedChunk, NO_ROW, numbers};
use super::join::{key_types, no_keys};
use super::keyed::{KeyedLogic, KeyedOperator, KeyedStateDescriptor, LastAccess};
use super::keys::{GroupTable, key_columns};
use crate::integer_columns::widen;
use crate::plan::spec::SortKey;

mod expiry;
mod ranked;
#[cfg(test)]
mod tests;

const ROWS: &str = "rank";
const OUTPUT_ROWS: usize = 8192;
/// First sequence number for newly arriving rows. Restored rows are numbered from 0.
const FIRST_ARRIVAL: i64 = 1 << 32;

/// Specification of a [`Rank`] operator.
#[derive(Debug, Clone)]
pub struct RankSpec {
    /// Columns of the input.
    pub input: Vec<Field>,
    /// Rows with equal values there are ranked among each other.
    pub partition: Vec<usize>,
    /// By what they are ranked; nothing: by their arrival.
    pub order: Vec<SortKey>,
    /// Of rows that compare equal the newest comes first.
    pub newest_first: bool,
    /// The first rank that is emitted, from 1.
    pub rank_start: u64,
    /// The last one.
    pub rank_end: u64,
    /// The rank is a column behind those of the input.
    pub output_rank: bool,
    /// The input has a row-kind column.
    pub input_changelog: bool,
    /// What is updated is emitted before the new row as well.
    pub emit_update_before: bool,
    /// Columns of the output, without the row kind.
    pub output: Vec<Field>,
    /// The output has a row-kind column.
    pub output_changelog: bool,
}

/// Operator that maintains the top rows of each partition.
pub type Rank = KeyedOperator<RankState>;

/// State and logic of [`Rank`].
pub struct RankState {
    spec: RankSpec,
    last: usize,
    /// See [`Rank::with_limit_column`].
    limit_column: Option<usize>,
    /// By key, with a limit column: its maximum in the partition so far, which serves as the last rank.
    limits: Vec<usize>,
    schema: SchemaRef,
    keys: GroupTable,
    held: KeyedRows,
    /// By key.
    partitions: Vec<Partition>,
    converter: Option<RowConverter>,
    arrivals: i64,
}

#[derive(Default)]
struct Partition {
    /// Up to the last rank.
    first: RankedRows,
    /// The rows after it, which may move up. Boxed, since most queries have none.
    rest: Option<Box<RankedRows>>,
}

impl Partition {
    fn add_to_rest(&mut self, place: RankPosition, kept: RankEntry) {
        self.rest.get_or_insert_default().insert(place, kept);
    }

    /// Removes a row from the rest, and frees that if it becomes empty.
    fn take_from_rest<T>(&mut self, take: impl FnOnce(&mut RankedRows) -> Option<T>) -> Option<T> {
        let taken = take(self.rest.as_mut()?);
        self.rest.take_if(|rest| rest.is_empty());
        taken
    }

    /// Moves rows from one to the other until the first `last` of all are in their place.
    fn settle(&mut self, last: usize) {
        while let Some((place, kept)) = self.take_from_rest(RankedRows::pop_first) {
            let is_full = self.first.len() >= last;
            if is_full && self.first.last().is_none_or(|last| *last < place) {
                return self.add_to_rest(place, kept);
            }
            if is_full && let Some((place, displaced)) = self.first.pop_last() {
                self.add_to_rest(place, displaced);
            }
            self.first.insert(place, kept);
        }
    }

    /// All rows, in order.
    fn values(&self) -> impl Iterator<Item = &RankEntry> {
        self.first.values().chain(self.rest.iter().flat_map(|rest| rest.values()))
    }

    fn places(&self) -> impl Iterator<Item = &RankPosition> + Clone {
        self.first.places().chain(self.rest.iter().flat_map(|rest| rest.places()))
    }

    fn values_mut(&mut self) -> impl Iterator<Item = &mut RankEntry> {
        self.first.values_mut().chain(self.rest.iter_mut().flat_map(|rest| rest.values_mut()))
    }
}

/// Buffered output changes, which refer to rows by slot.
#[derive(Default)]
struct PendingRankOutput {
    kinds: Vec<i8>,
    slots: Vec<u32>,
    ranks: Vec<i64>,
    /// Rows that nobody needs once these changes are emitted.
    dead: Vec<u32>,
    /// A buffer for the slots of the rows whose rank changes.
    shifted: Vec<u32>,
}

impl PendingRankOutput {
    fn push(&mut self, kind: i8, slot: u32, rank: usize) {
        self.kinds.push(kind);
        self.slots.push(slot);
        self.ranks.push(rank as i64);
    }

    fn update(&mut self, before: u32, after: u32, rank: usize) {
        self.push(UPDATE_BEFORE, before, rank);
        self.push(UPDATE_AFTER, after, rank);
    }
}

impl Rank {
    /// An operator that does what `spec` says.
    pub fn new(spec: RankSpec) -> Self {
        Self::of(RankState {
            last: usize::try_from(spec.rank_end).unwrap_or(usize::MAX),
            limit_column: None,
            limits: Vec::new(),
            schema: changelog_schema(&spec.output, spec.output_changelog),
            keys: no_keys(),
            held: KeyedRows::new(ROWS, &spec.input, &spec.partition, false, spec.input_changelog, true),
            partitions: Vec::new(),
            converter: None,
            arrivals: FIRST_ARRIVAL,
            spec,
        })
    }

    /// Sets the state TTL of rows. Zero disables it. As in Flink, a row that is discarded because it ranks
    /// too low, such as a duplicate, renews nothing.
    #[must_use]
    pub fn with_ttl(self, ttl: Duration) -> Self {
        self.with_state_ttls([ttl])
    }

    /// Declares that the consumer drops each row whose rank exceeds this integer column. Ranks beyond every
    /// limit in their partition are then not emitted, so a change costs the limit, not the partition's size.
    pub(crate) fn with_limit_column(mut self, column: Option<usize>) -> Self {
        self.tiers.state.limit_column = column;
        self
    }
}

impl RankState {
    /// The changes of one rank are seen, so that a row that moves is updated at all ranks on its way.
    fn shows_ranks(&self) -> bool {
        self.spec.output_rank || self.spec.rank_start > 1
    }

    /// Whether a row beyond the last rank can be needed later.
    fn keeps_rest(&self) -> bool {
        self.spec.input_changelog || self.limit_column.is_some()
    }

    fn last_rank(&self, key: u32) -> usize {
        self.limits.get(key as usize).copied().unwrap_or(self.last)
    }

    /// Raises the last rank of partitions to the limits of their new rows. The rows that this adds to the
    /// first are beyond their own limits, so they are not emitted.
    fn raise_limits(&mut self, rows: &RecordBatch, keys: &[u32]) -> OperatorResult<()> {
        let Some(column) = self.limit_column.map(|column| rows.column(column)) else { return Ok(()) };
        let limits =
            widen(column).ok_or_else(|| OperatorError::fatal("the N of a Top-N is not an integer"))?;
        self.limits.resize(self.partitions.len(), 0);
        for (row, (key, limit)) in keys.iter().zip(limits.iter()).enumerate() {
            let limit = usize::try_from(*limit).unwrap_or(0);
            if column.is_valid(row) && limit > self.limits[*key as usize] {
                self.limits[*key as usize] = limit;
                self.partitions[*key as usize].settle(limit);
            }
        }
        Ok(())
    }

    fn keys_of(&mut self, rows: &RecordBatch) -> OperatorResult<Vec<u32>> {
        let mut keys = Vec::new();
        let columns = key_columns(rows, &self.spec.partition)?;
        self.keys.intern(&columns, rows.num_rows(), &mut keys)?;
        self.partitions.resize_with(self.keys.capacity().max(self.partitions.len()), Partition::default);
        Ok(keys)
    }

    fn ordered(&self, rows: &RecordBatch) -> OperatorResult<Option<Rows>> {
        let columns: Vec<ArrayRef> =
            self.spec.order.iter().map(|key| Arc::clone(rows.column(key.column))).collect();
        self.converter.as_ref().map(|converter| Ok(converter.convert_columns(&columns)?)).transpose()
    }

    /// For a loop over rows with these keys: prefetches the partitions of the next rows.
    #[inline]
    fn prefetch(&self, keys: &[u32], row: usize) {
        if let Some(keys) = from_here(keys, row) {
            read_ahead_by(&self.partitions, places(keys), |partition| partition.first.len());
            read_ahead_by(&self.partitions, places(keys), |partition| {
                partition.first.last().map(|last| last.1)
            });
        }
    }

    /// Whether a row that comes now would be among the first.
    fn enters(&self, key: u32, order: &[u8]) -> bool {
        let first = &self.partitions[key as usize].first;
        first.len() < self.last_rank(key)
            || first.last().is_some_and(|(last, _)| {
                if self.spec.newest_first { order <= &**last } else { order < &**last }
            })
    }

    /// The number of a row that comes now among equal ones.
    fn arrive(&mut self) -> i64 {
        self.arrivals += 1;
        if self.spec.newest_first { -self.arrivals } else { self.arrivals }
    }

    fn insert(&mut self, key: u32, order: &[u8], kept: RankEntry, pending: &mut PendingRankOutput) {
        let (enters, shows_ranks) = (self.enters(key, order), self.shows_ranks());
        let place = (order.into(), self.arrive());
        let (keeps_rest, last) = (self.keeps_rest(), self.last_rank(key));
        let partition = &mut self.partitions[key as usize];
        if !enters {
            if keeps_rest {
                partition.add_to_rest(place, kept);
            } else {
                pending.dead.push(kept.slot);
            }
            return;
        }
        let displaced = if partition.first.len() >= last { partition.first.pop_last() } else { None };
        let old = displaced.as_ref().map(|(_, old)| old.slot);
        if shows_ranks {
            partition.first.slots_from(&place, &mut pending.shifted);
            let mut rank = partition.first.len() - pending.shifted.len() + 1;
            pending.shifted.extend(old);
            let mut moving = kept.slot;
            for at in 0..pending.shifted.len() {
                let old = pending.shifted[at];
                pending.update(old, moving, rank);
                moving = old;
                rank += 1;
            }
            if old.is_none() {
                pending.push(INSERT, moving, rank);
            }
        } else {
            // The only row of a key is updated; which of several takes whose place, nobody can tell.
            let update = last == 1 && !keeps_rest;
            let (before, after) = if update { (UPDATE_BEFORE, UPDATE_AFTER) } else { (DELETE, INSERT) };
            match old {
                Some(old) => {
                    pending.push(before, old, 1);
                    pending.push(after, kept.slot, 1);
                }
                None => pending.push(INSERT, kept.slot, 1),
            }
        }
        partition.first.insert(place, kept);
        if let Some((place, displaced)) = displaced {
            if keeps_rest {
                partition.add_to_rest(place, displaced);
            } else {
                pending.dead.push(displaced.slot);
            }
        }
    }

    fn remove(&mut self, key: u32, order: &[u8], content: ContentHash, pending: &mut PendingRankOutput) {
        let shows_ranks = self.shows_ranks();
        let partition = &mut self.partitions[key as usize];
        if let Some((_, gone)) = partition.take_from_rest(|rest| rest.remove(order, content)) {
            self.discard_retracted(gone.slot, pending);
            return;
        }
        let Some((place, gone)) = partition.first.remove(order, content) else {
            self.held.unmatched_retractions += 1;
            return;
        };
        let entering = partition.take_from_rest(RankedRows::pop_first);
        let next = entering.as_ref().map(|(_, kept)| kept.slot);
        if shows_ranks {
            partition.first.slots_from(&place, &mut pending.shifted);
            let mut rank = partition.first.len() - pending.shifted.len() + 1;
            pending.shifted.extend(next);
            let mut leaving = gone.slot;
            for at in 0..pending.shifted.len() {
                let next = pending.shifted[at];
                pending.update(leaving, next, rank);
                leaving = next;
                rank += 1;
            }
            if next.is_none() {
                pending.push(DELETE, leaving, rank);
            }
        } else {
            pending.push(DELETE, gone.slot, 1);
            if let Some(next) = next {
                pending.push(INSERT, next, 1);
            }
        }
        if let Some((place, kept)) = entering {
            partition.first.insert(place, kept);
        }
        self.discard_retracted(gone.slot, pending);
    }

    /// Registers a row of a changelog, so that the retraction of a duplicate can renew it.
    fn index_write_time(&mut self, slot: u32, content: Option<&u128>) {
        if let (Some(times), Some(content)) = (&mut self.held.rows.write_times, content) {
            times.index(slot, *content);
        }
    }

    /// Frees a retracted row once the pending changes are emitted.
    fn discard_retracted(&mut self, slot: u32, pending: &mut PendingRankOutput) {
        if let Some(times) = &mut self.held.rows.write_times {
            times.retract(slot);
        }
        pending.dead.push(slot);
    }

    fn emit(
        &mut self,
        pending: &mut PendingRankOutput,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let first = self.spec.rank_start.max(1) as i64;
        let seen = |at: &usize| {
            (!self.shows_ranks() || pending.ranks[*at] >= first)
                && (self.spec.emit_update_before || pending.kinds[*at] != UPDATE_BEFORE)
        };
        let seen: Vec<usize> = (0..pending.slots.len()).filter(seen).collect();
        for rows in seen.chunks(OUTPUT_ROWS) {
            let slots: Vec<u32> = rows.iter().map(|at| pending.slots[*at]).collect();
            let mut columns = self.held.rows.gather(&slots)?;
            if self.spec.output_rank {
                columns
                    .push(Arc::new(Int64Array::from_iter_values(rows.iter().map(|at| pending.ranks[*at]))));
            }
            let kinds = Int8Array::from_iter_values(rows.iter().map(|at| pending.kinds[*at]));
            if self.spec.output_changelog {
                columns.push(Arc::new(kinds));
            } else if kinds.values().iter().any(|kind| *kind != INSERT) {
                return Err(OperatorError::fatal(
                    "a Top-N planned as insert-only has to retract a row; this is a planner bug",
                ));
            }
            out.emit(RecordBatch::try_new(Arc::clone(&self.schema), columns)?)?;
        }
        pending.dead.drain(..).for_each(|slot| self.held.rows.remove(slot));
        *pending = PendingRankOutput::default();
        Ok(())
    }
}

fn order_of(order: &Option<Rows>, row: usize) -> &[u8] {
    order.as_ref().map_or(&[], |rows| rows.row(row).data())
}

fn content_of(hashes: &[u128], row: usize) -> ContentHash {
    hashes.get(row).copied().unwrap_or_default().into()
}

impl KeyedLogic for RankState {
    fn states(&self) -> OperatorResult<Vec<KeyedStateDescriptor>> {
        Ok(vec![self.held.descriptor()])
    }

    fn clear(&mut self) -> OperatorResult<()> {
        self.keys = GroupTable::new(&key_types(&self.spec.input, &self.spec.partition))?;
        (self.partitions, self.limits) = (Vec::new(), Vec::new());
        if !self.spec.order.is_empty() && self.converter.is_none() {
            let field = |key: &SortKey| {
                let options = SortOptions { descending: key.descending, nulls_first: key.nulls_first };
                SortField::new_with_options(self.spec.input[key.column].data_type.to_arrow(), options)
            };
            self.converter = Some(RowConverter::new(self.spec.order.iter().map(field).collect())?);
        }
        self.held.clear()
    }

    fn table(&self) -> &GroupTable {
        &self.keys
    }

    fn table_mut(&mut self) -> &mut GroupTable {
        &mut self.keys
    }

    fn key_columns(&self, _input: usize) -> &[usize] {
        &self.spec.partition
    }

    fn rows_kept(&self) -> usize {
        self.held.rows.len()
    }

    fn bytes(&self, more: usize) -> usize {
        let partitions = vector_bytes(&self.partitions, self.keys.capacity_with(more))
            + vector_bytes(&self.limits, self.limits.len());
        let in_trees = self.held.rows.len().saturating_sub(self.keys.len());
        let entry = ranked::TREE_BYTES + if self.spec.input_changelog { ranked::INDEX_BYTES } else { 0 };
        self.keys.bytes(more) + partitions + self.held.bytes() + in_trees * entry
    }

    fn rows(&self, _state: usize, ids: &[u32], owners: &mut Vec<u32>) -> OperatorResult<Vec<ArrayRef>> {
        let (mut slots, mut all) = (Vec::new(), Vec::new());
        for (owner, id) in (0u32..).zip(ids) {
            let partition = &self.partitions[*id as usize];
            slots.extend(partition.values().map(|kept| kept.slot));
            all.extend(numbers(partition.places()));
            owners.resize(slots.len(), owner);
        }
        self.held.stored_rows(&slots, || all)
    }

    fn captured(&self, _state: usize) -> Option<Vec<CapturedChunk>> {
        // Equal rows go back into their order.
        let mut places = vec![0; self.held.rows.capacity()];
        for partition in &self.partitions {
            for (number, kept) in numbers(partition.places()).zip(partition.values()) {
                places[kept.slot as usize] = number;
            }
        }
        Some(self.held.captured(Some(&places)))
    }

    fn add(&mut self, _state: usize, rows: RecordBatch) -> OperatorResult<()> {
        let LoadedRows { rows, slots, numbers: places } = self.held.load(rows)?;
        let (keys, order) = (self.keys_of(&rows)?, self.ordered(&rows)?);
        let content = self.held.content(&rows)?;
        self.raise_limits(&rows, &keys)?;
        for (row, slot) in slots.into_iter().enumerate() {
            self.index_write_time(slot, content.get(row));
            let place = (order_of(&order, row).into(), i64::from(places[row]));
            let kept = RankEntry { slot, content: content_of(&content, row) };
            let last = self.last_rank(keys[row]);
            match &mut self.partitions[keys[row] as usize] {
                Partition { first, rest: None } if first.len() < last => first.insert(place, kept),
                partition => partition.add_to_rest(place, kept),
            }
        }
        for key in keys {
            let last = self.last_rank(key);
            self.partitions[key as usize].settle(last);
        }
        Ok(())
    }

    fn forget(&mut self, ids: &[u32]) {
        for id in ids {
            let partition = std::mem::take(&mut self.partitions[*id as usize]);
            partition.values().for_each(|kept| self.held.rows.remove(kept.slot));
            self.limits.get_mut(*id as usize).into_iter().for_each(|limit| *limit = 0);
        }
        self.keys.remove_all(ids);
    }

    fn compact(&mut self) -> OperatorResult<()> {
        self.held.rows.compact()
    }

    fn is_passive(&self) -> bool {
        true
    }

    fn track_write_times(&mut self, _state: usize, clock: &Arc<dyn Clock>) -> bool {
        // The only row of a partition expires with its key.
        if self.last == 1 && !self.keeps_rest() {
            return false;
        }
        self.held.track_write_times(clock);
        true
    }

    fn expire_entries(
        &mut self,
        _state: usize,
        ids: &[u32],
        cutoff: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let mut pending = PendingRankOutput::default();
        for &key in ids {
            self.expire_rows(key, cutoff, &mut pending);
            if pending.slots.len() >= OUTPUT_ROWS {
                self.emit(&mut pending, out)?;
            }
        }
        self.emit(&mut pending, out)
    }

    fn take_unmatched_retractions(&mut self) -> u64 {
        std::mem::take(&mut self.held.unmatched_retractions)
    }

    fn renumber(&mut self, keys: &Renumbering) -> OperatorResult<()> {
        keys.apply(&mut self.partitions);
        keys.apply(&mut self.limits);
        let rows = self.partitions.iter_mut().flat_map(Partition::values_mut);
        self.held.rows.keep(rows.map(|kept| &mut kept.slot)).map(drop)
    }

    fn on_batch(
        &mut self,
        _input: usize,
        batch: RecordBatch,
        used: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let width = self.spec.input.len();
        let kinds = match self.spec.input_changelog {
            false => None,
            true => {
                let kinds = batch.columns().get(width).and_then(|kinds| kinds.as_primitive_opt::<Int8Type>());
                Some(kinds.ok_or_else(|| missing_row_kind("a Top-N"))?.clone())
            }
        };
        let rows = batch.project(&(0..width).collect::<Vec<_>>())?;
        let is_new =
            |row: usize| kinds.as_ref().is_none_or(|kinds| matches!(kinds.value(row), INSERT | UPDATE_AFTER));
        let (keys, order, content) = (self.keys_of(&rows)?, self.ordered(&rows)?, self.held.content(&rows)?);
        used.touch_without_renewal(&keys);
        self.raise_limits(&rows, &keys)?;
        // What would not enter now cannot later either, unless rows are taken back.
        let enters = |row: usize| {
            self.prefetch(&keys, row);
            self.enters(keys[row], order_of(&order, row))
        };
        let is_kept = |row: &usize| is_new(*row) && (self.keeps_rest() || enters(*row));
        let kept: Vec<usize> = (0..rows.num_rows()).filter(is_kept).collect();
        match kinds {
            Some(_) => used.renew(0, keys.iter().copied()),
            None => used.renew(0, kept.iter().map(|row| keys[*row])),
        }
        let chosen = UInt32Array::from_iter_values(kept.iter().map(|row| *row as u32));
        let mut slots = vec![NO_ROW; rows.num_rows()];
        if kept.len() == rows.num_rows() {
            slots = self.held.rows.add(rows)?;
        } else if !kept.is_empty() {
            for (row, slot) in kept.iter().zip(self.held.rows.add(take_record_batch(&rows, &chosen)?)?) {
                slots[*row] = slot;
            }
        }
        let (mut pending, mut emptied) = (PendingRankOutput::default(), Vec::new());
        for (row, key) in keys.iter().enumerate() {
            if self.keeps_rest() {
                self.prefetch(&keys, row);
            }
            let hash = content.get(row);
            let (order, content) = (order_of(&order, row), content_of(&content, row));
            if !is_new(row) {
                self.remove(*key, order, content, &mut pending);
                emptied.push(*key);
            } else if slots[row] != NO_ROW {
                self.index_write_time(slots[row], hash);
                self.insert(*key, order, RankEntry { slot: slots[row], content }, &mut pending);
            }
            if pending.slots.len() >= OUTPUT_ROWS {
                self.emit(&mut pending, out)?;
            }
        }
        self.emit(&mut pending, out)?;
        emptied.sort_unstable();
        emptied.dedup();
        for key in emptied {
            let partition = &self.partitions[key as usize];
            if partition.first.is_empty() && partition.rest.is_none() {
                self.partitions[key as usize] = Partition::default();
                self.limits.get_mut(key as usize).into_iter().for_each(|limit| *limit = 0);
                self.keys.remove(key);
            }
        }
        Ok(())
    }
}

#[deprecated(note = "renamed to `RankState`")]
#[doc(hidden)]
pub use self::RankState as Ranks;
