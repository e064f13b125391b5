//! Unbounded Top-N and deduplication: continuously maintains the first rows of each partition.
//!
//! Invariants: the emitted changelog materializes to the rows in the requested rank range. Ties are ordered
//! by arrival, oldest or newest first. For insert-only input, rows beyond a constant last rank are not
//! stored.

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
use crate::spec::SortKey;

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
    /// The `PARTITION BY` columns.
    pub partition: Vec<usize>,
    /// The `ORDER BY` keys. If there are none, rows are ranked by arrival.
    pub order: Vec<SortKey>,
    /// Whether ties are ranked newest first.
    pub newest_first: bool,
    /// The first rank that is emitted, from 1.
    pub rank_start: u64,
    /// The last rank that is emitted, inclusive.
    pub rank_end: u64,
    /// Whether the rank is appended to the input columns.
    pub output_rank: bool,
    /// The input has a row-kind column.
    pub input_changelog: bool,
    /// Whether an update emits the old row (`-U`) before the new one.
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
    rank_end: usize,
    /// The column with each row's rank limit; see [`Rank::with_limit_column`].
    limit_column: Option<usize>,
    /// By key, with a limit column: its maximum in the partition so far, which serves as the last rank.
    limits: Vec<usize>,
    schema: SchemaRef,
    keys: GroupTable,
    stored: KeyedRows,
    /// The rows of each partition, indexed by key id.
    partitions: Vec<Partition>,
    converter: Option<RowConverter>,
    arrivals: i64,
}

#[derive(Default)]
struct Partition {
    /// The rows up to the last rank.
    top: RankedRows,
    /// The rows beyond the last rank, which may be promoted. Boxed, since most queries have none.
    rest: Option<Box<RankedRows>>,
}

impl Partition {
    fn add_to_rest(&mut self, position: RankPosition, entry: RankEntry) {
        self.rest.get_or_insert_default().insert(position, entry);
    }

    /// Removes a row from `rest`, and frees `rest` if it becomes empty.
    fn take_from_rest<T>(&mut self, take: impl FnOnce(&mut RankedRows) -> Option<T>) -> Option<T> {
        let taken = take(self.rest.as_mut()?);
        self.rest.take_if(|rest| rest.is_empty());
        taken
    }

    /// Moves rows between `top` and `rest` until `top` holds the `last` best-ranked rows.
    fn rebalance(&mut self, last: usize) {
        while let Some((position, entry)) = self.take_from_rest(RankedRows::pop_first) {
            let is_full = self.top.len() >= last;
            if is_full && self.top.last().is_none_or(|last| *last < position) {
                return self.add_to_rest(position, entry);
            }
            if is_full && let Some((position, displaced)) = self.top.pop_last() {
                self.add_to_rest(position, displaced);
            }
            self.top.insert(position, entry);
        }
    }

    /// All rows, in order.
    fn values(&self) -> impl Iterator<Item = &RankEntry> {
        self.top.values().chain(self.rest.iter().flat_map(|rest| rest.values()))
    }

    fn positions(&self) -> impl Iterator<Item = &RankPosition> + Clone {
        self.top.positions().chain(self.rest.iter().flat_map(|rest| rest.positions()))
    }

    fn values_mut(&mut self) -> impl Iterator<Item = &mut RankEntry> {
        self.top.values_mut().chain(self.rest.iter_mut().flat_map(|rest| rest.values_mut()))
    }
}

/// Buffered output changes, which refer to rows by slot.
#[derive(Default)]
struct PendingRankOutput {
    kinds: Vec<i8>,
    slots: Vec<u32>,
    ranks: Vec<i64>,
    /// The slots to free once these changes are emitted.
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
    /// Creates a Top-N or deduplication operator.
    pub fn new(spec: RankSpec) -> Self {
        Self::of(RankState {
            rank_end: usize::try_from(spec.rank_end).unwrap_or(usize::MAX),
            limit_column: None,
            limits: Vec::new(),
            schema: changelog_schema(&spec.output, spec.output_changelog),
            keys: no_keys(),
            stored: KeyedRows::new(ROWS, &spec.input, &spec.partition, false, spec.input_changelog, true),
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
    pub fn with_limit_column(mut self, column: Option<usize>) -> Self {
        self.tiers.state.limit_column = column;
        self
    }
}

impl RankState {
    /// Whether the output depends on exact ranks, so that every rank whose row shifts needs an update.
    fn exposes_ranks(&self) -> bool {
        self.spec.output_rank || self.spec.rank_start > 1
    }

    /// Whether a row beyond the last rank can be needed later.
    fn keeps_rest(&self) -> bool {
        self.spec.input_changelog || self.limit_column.is_some()
    }

    fn last_rank(&self, key: u32) -> usize {
        self.limits.get(key as usize).copied().unwrap_or(self.rank_end)
    }

    /// Raises the last rank of partitions to the limits of their new rows. The rows that this promotes are
    /// beyond their own limits, so they are not emitted.
    fn raise_limits(&mut self, rows: &RecordBatch, keys: &[u32]) -> OperatorResult<()> {
        let Some(column) = self.limit_column.map(|column| rows.column(column)) else { return Ok(()) };
        let limits =
            widen(column).ok_or_else(|| OperatorError::fatal("the N of a Top-N is not an integer"))?;
        self.limits.resize(self.partitions.len(), 0);
        for (row, (key, limit)) in keys.iter().zip(limits.iter()).enumerate() {
            let limit = usize::try_from(*limit).unwrap_or(0);
            if column.is_valid(row) && limit > self.limits[*key as usize] {
                self.limits[*key as usize] = limit;
                self.partitions[*key as usize].rebalance(limit);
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

    fn sort_keys(&self, rows: &RecordBatch) -> OperatorResult<Option<Rows>> {
        let columns: Vec<ArrayRef> =
            self.spec.order.iter().map(|key| Arc::clone(rows.column(key.column))).collect();
        self.converter.as_ref().map(|converter| Ok(converter.convert_columns(&columns)?)).transpose()
    }

    /// For a loop over rows with these keys: prefetches the partitions of the next rows.
    #[inline]
    fn prefetch(&self, keys: &[u32], row: usize) {
        if let Some(keys) = from_here(keys, row) {
            read_ahead_by(&self.partitions, places(keys), |partition| partition.top.len());
            read_ahead_by(&self.partitions, places(keys), |partition| {
                partition.top.last().map(|last| last.1)
            });
        }
    }

    /// Whether a new row with this sort key would be in the top N.
    fn enters_top(&self, key: u32, order: &[u8]) -> bool {
        let top = &self.partitions[key as usize].top;
        top.len() < self.last_rank(key)
            || top.last().is_some_and(
                |(last, _)| {
                    if self.spec.newest_first { order <= &**last } else { order < &**last }
                },
            )
    }

    /// Allocates the sequence number that breaks ties for a new row.
    fn next_sequence_number(&mut self) -> i64 {
        self.arrivals += 1;
        if self.spec.newest_first { -self.arrivals } else { self.arrivals }
    }

    fn insert(&mut self, key: u32, order: &[u8], entry: RankEntry, pending: &mut PendingRankOutput) {
        let enters_top = self.enters_top(key, order);
        let exposes_ranks = self.exposes_ranks();
        let position = (order.into(), self.next_sequence_number());
        let keeps_rest = self.keeps_rest();
        let last = self.last_rank(key);
        let partition = &mut self.partitions[key as usize];
        if !enters_top {
            if keeps_rest {
                partition.add_to_rest(position, entry);
            } else {
                pending.dead.push(entry.slot);
            }
            return;
        }

        let displaced = if partition.top.len() >= last { partition.top.pop_last() } else { None };
        let old = displaced.as_ref().map(|(_, old)| old.slot);
        if exposes_ranks {
            partition.top.slots_from(&position, &mut pending.shifted);
            let mut rank = partition.top.len() - pending.shifted.len() + 1;
            pending.shifted.extend(old);
            let mut moving = entry.slot;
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
            // A partition's only row is updated. With several rows and no rank column, an update would not
            // identify the row that it replaces.
            let update = last == 1 && !keeps_rest;
            let (before, after) = if update { (UPDATE_BEFORE, UPDATE_AFTER) } else { (DELETE, INSERT) };
            match old {
                Some(old) => {
                    pending.push(before, old, 1);
                    pending.push(after, entry.slot, 1);
                }
                None => pending.push(INSERT, entry.slot, 1),
            }
        }

        partition.top.insert(position, entry);
        if let Some((position, displaced)) = displaced {
            if keeps_rest {
                partition.add_to_rest(position, displaced);
            } else {
                pending.dead.push(displaced.slot);
            }
        }
    }

    fn remove(&mut self, key: u32, order: &[u8], content: ContentHash, pending: &mut PendingRankOutput) {
        let exposes_ranks = self.exposes_ranks();
        let partition = &mut self.partitions[key as usize];
        if let Some((_, removed)) = partition.take_from_rest(|rest| rest.remove(order, content)) {
            self.discard_retracted(removed.slot, pending);
            return;
        }
        let Some((position, removed)) = partition.top.remove(order, content) else {
            self.stored.unmatched_retractions += 1;
            return;
        };

        let entering = partition.take_from_rest(RankedRows::pop_first);
        let next = entering.as_ref().map(|(_, entry)| entry.slot);
        if exposes_ranks {
            partition.top.slots_from(&position, &mut pending.shifted);
            let mut rank = partition.top.len() - pending.shifted.len() + 1;
            pending.shifted.extend(next);
            let mut leaving = removed.slot;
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
            pending.push(DELETE, removed.slot, 1);
            if let Some(next) = next {
                pending.push(INSERT, next, 1);
            }
        }

        if let Some((position, entry)) = entering {
            partition.top.insert(position, entry);
        }
        self.discard_retracted(removed.slot, pending);
    }

    /// Registers a row of a changelog, so that the retraction of a duplicate can renew it.
    fn index_write_time(&mut self, slot: u32, content: Option<&u128>) {
        if let (Some(times), Some(content)) = (&mut self.stored.rows.write_times, content) {
            times.index(slot, *content);
        }
    }

    /// Frees a retracted row once the pending changes are emitted.
    fn discard_retracted(&mut self, slot: u32, pending: &mut PendingRankOutput) {
        if let Some(times) = &mut self.stored.rows.write_times {
            times.retract(slot);
        }
        pending.dead.push(slot);
    }

    fn emit(
        &mut self,
        pending: &mut PendingRankOutput,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let rank_start = self.spec.rank_start.max(1) as i64;
        let is_visible = |at: &usize| {
            (!self.exposes_ranks() || pending.ranks[*at] >= rank_start)
                && (self.spec.emit_update_before || pending.kinds[*at] != UPDATE_BEFORE)
        };
        let visible: Vec<usize> = (0..pending.slots.len()).filter(is_visible).collect();

        for rows in visible.chunks(OUTPUT_ROWS) {
            let slots: Vec<u32> = rows.iter().map(|at| pending.slots[*at]).collect();
            let mut columns = self.stored.rows.gather(&slots)?;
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

        pending.dead.drain(..).for_each(|slot| self.stored.rows.remove(slot));
        *pending = PendingRankOutput::default();
        Ok(())
    }
}

fn sort_key_of(order: &Option<Rows>, row: usize) -> &[u8] {
    order.as_ref().map_or(&[], |rows| rows.row(row).data())
}

fn content_of(hashes: &[u128], row: usize) -> ContentHash {
    hashes.get(row).copied().unwrap_or_default().into()
}

impl KeyedLogic for RankState {
    fn states(&self) -> OperatorResult<Vec<KeyedStateDescriptor>> {
        Ok(vec![self.stored.descriptor()])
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
        self.stored.clear()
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
        self.stored.rows.len()
    }

    fn bytes(&self, more: usize) -> usize {
        let partitions = vector_bytes(&self.partitions, self.keys.capacity_with(more))
            + vector_bytes(&self.limits, self.limits.len());
        let in_trees = self.stored.rows.len().saturating_sub(self.keys.len());
        let entry = ranked::TREE_BYTES + if self.spec.input_changelog { ranked::INDEX_BYTES } else { 0 };
        self.keys.bytes(more) + partitions + self.stored.bytes() + in_trees * entry
    }

    fn rows(&self, _state: usize, ids: &[u32], owners: &mut Vec<u32>) -> OperatorResult<Vec<ArrayRef>> {
        let mut slots = Vec::new();
        let mut sequence_numbers = Vec::new();
        for (owner, id) in (0u32..).zip(ids) {
            let partition = &self.partitions[*id as usize];
            slots.extend(partition.values().map(|entry| entry.slot));
            sequence_numbers.extend(numbers(partition.positions()));
            owners.resize(slots.len(), owner);
        }
        self.stored.stored_rows(&slots, || sequence_numbers)
    }

    fn captured(&self, _state: usize) -> Option<Vec<CapturedChunk>> {
        // The sequence numbers preserve the order of ties across a restore.
        let mut sequence_numbers = vec![0; self.stored.rows.capacity()];
        for partition in &self.partitions {
            for (number, entry) in numbers(partition.positions()).zip(partition.values()) {
                sequence_numbers[entry.slot as usize] = number;
            }
        }
        Some(self.stored.captured(Some(&sequence_numbers)))
    }

    fn add(&mut self, _state: usize, rows: RecordBatch) -> OperatorResult<()> {
        let LoadedRows { rows, slots, numbers: sequence_numbers } = self.stored.load(rows)?;
        let keys = self.keys_of(&rows)?;
        let order = self.sort_keys(&rows)?;
        let content = self.stored.content(&rows)?;
        self.raise_limits(&rows, &keys)?;

        for (row, slot) in slots.into_iter().enumerate() {
            self.index_write_time(slot, content.get(row));
            let position = (sort_key_of(&order, row).into(), i64::from(sequence_numbers[row]));
            let entry = RankEntry { slot, content: content_of(&content, row) };
            let last = self.last_rank(keys[row]);
            match &mut self.partitions[keys[row] as usize] {
                Partition { top, rest: None } if top.len() < last => top.insert(position, entry),
                partition => partition.add_to_rest(position, entry),
            }
        }

        for key in keys {
            let last = self.last_rank(key);
            self.partitions[key as usize].rebalance(last);
        }
        Ok(())
    }

    fn forget(&mut self, ids: &[u32]) {
        for id in ids {
            let partition = std::mem::take(&mut self.partitions[*id as usize]);
            partition.values().for_each(|entry| self.stored.rows.remove(entry.slot));
            if let Some(limit) = self.limits.get_mut(*id as usize) {
                *limit = 0;
            }
        }
        self.keys.remove_all(ids);
    }

    fn compact(&mut self) -> OperatorResult<()> {
        self.stored.rows.compact()
    }

    fn is_passive(&self) -> bool {
        true
    }

    fn track_write_times(&mut self, _state: usize, clock: &Arc<dyn Clock>) -> bool {
        // The only row of a partition expires with its key.
        if self.rank_end == 1 && !self.keeps_rest() {
            return false;
        }
        self.stored.track_write_times(clock);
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
        std::mem::take(&mut self.stored.unmatched_retractions)
    }

    fn renumber(&mut self, keys: &Renumbering) -> OperatorResult<()> {
        keys.apply(&mut self.partitions);
        keys.apply(&mut self.limits);
        let rows = self.partitions.iter_mut().flat_map(Partition::values_mut);
        self.stored.rows.keep(rows.map(|entry| &mut entry.slot)).map(drop)
    }

    fn on_batch(
        &mut self,
        _input: usize,
        batch: RecordBatch,
        access: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let width = self.spec.input.len();
        let kinds = if self.spec.input_changelog {
            let kinds = batch.columns().get(width).and_then(|kinds| kinds.as_primitive_opt::<Int8Type>());
            Some(kinds.ok_or_else(|| missing_row_kind("a Top-N"))?.clone())
        } else {
            None
        };
        let rows = batch.project(&(0..width).collect::<Vec<_>>())?;
        let is_new =
            |row: usize| kinds.as_ref().is_none_or(|kinds| matches!(kinds.value(row), INSERT | UPDATE_AFTER));

        let keys = self.keys_of(&rows)?;
        let order = self.sort_keys(&rows)?;
        let content = self.stored.content(&rows)?;
        access.touch_without_renewal(&keys);
        self.raise_limits(&rows, &keys)?;

        // Without retractions, a row that misses the top N now can never enter it later.
        let enters_top = |row: usize| {
            self.prefetch(&keys, row);
            self.enters_top(keys[row], sort_key_of(&order, row))
        };
        let should_store = |row: &usize| is_new(*row) && (self.keeps_rest() || enters_top(*row));
        let rows_to_store: Vec<usize> = (0..rows.num_rows()).filter(should_store).collect();
        match kinds {
            Some(_) => access.renew(0, keys.iter().copied()),
            None => access.renew(0, rows_to_store.iter().map(|row| keys[*row])),
        }

        let chosen = UInt32Array::from_iter_values(rows_to_store.iter().map(|row| *row as u32));
        let mut slots = vec![NO_ROW; rows.num_rows()];
        if rows_to_store.len() == rows.num_rows() {
            slots = self.stored.rows.add(rows)?;
        } else if !rows_to_store.is_empty() {
            for (row, slot) in
                rows_to_store.iter().zip(self.stored.rows.add(take_record_batch(&rows, &chosen)?)?)
            {
                slots[*row] = slot;
            }
        }

        let mut pending = PendingRankOutput::default();
        let mut emptied = Vec::new();
        for (row, key) in keys.iter().enumerate() {
            if self.keeps_rest() {
                self.prefetch(&keys, row);
            }
            let hash = content.get(row);
            let order = sort_key_of(&order, row);
            let content = content_of(&content, row);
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
            if partition.top.is_empty() && partition.rest.is_none() {
                self.partitions[key as usize] = Partition::default();
                if let Some(limit) = self.limits.get_mut(key as usize) {
                    *limit = 0;
                }
                self.keys.remove(key);
            }
        }
        Ok(())
    }
}

#[deprecated(note = "renamed to `RankState`")]
#[doc(hidden)]
pub use self::RankState as Ranks;
