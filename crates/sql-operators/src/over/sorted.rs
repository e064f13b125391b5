//! OVER aggregation whose results are updated: a new row can sort between others, or belong to their frames.
//!
//! Running aggregates continue when rows are appended to a partition. For any other change, LAG, LEAD and
//! bounded ROWS frames recompute the neighborhood of the change, and a Top-N by `RANK` or `DENSE_RANK`
//! recomputes the ranks of its first peer groups. Other windows recompute the partition.
//!
//! Invariant: the emitted changelog materializes to the current rows, each with the aggregates over its
//! frame. A batch updates each result at most once.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use arrow::array::{ArrayRef, AsArray, Int8Array, RecordBatch, UInt32Array};
use arrow::compute::{SortOptions, interleave, take_record_batch};
use arrow::datatypes::{Int8Type, SchemaRef};
use arrow::row::{RowConverter, Rows, SortField};
use foldhash::HashMap;
use streamkeeper_dataflow::api::operator::Output;
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::base::time::{Clock, Timestamp};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;
use streamkeeper_sql_expr::spec::{AggregateCall, ExtendedFrame, SortKey};
use streamkeeper_types::row_kind::{INSERT, UPDATE_AFTER};

use super::OverSpec;
use super::changes::{PendingOverOutput, Results, diff_results};
use super::neighborhood::{DependencyRange, Edit, MAX_FLOATING_POINT_FRAME_ROWS, Neighborhoods, SortedRow};
use super::partitions::SortedPartitions;
use super::sorted_rows::SortedRows;
use super::stored_peers::StoredPeers;
use super::top_ranks::{RankChanges, TopRanks};
use crate::aggregate::Aggregates;
use crate::calc::changelog_schema;
use crate::join::keyed_rows::{KeyedRows, LoadedRows};
use crate::join::placeholder_key_table;
use crate::join::row_store::{CapturedChunk, checkpoint_sequence_numbers};
use crate::keyed::containers::{ContainerStorage, Containers};
use crate::keyed::{KeyedLogic, KeyedOperator, LastAccess};
use crate::keys::{EncodedSortKey, GroupTable, key_columns};
use crate::row_kinds::missing_row_kind;

const ROWS_STATE: &str = "over-sorted";
const OUTPUT_ROWS: usize = 8192;
/// First sequence number for newly arriving rows. Restored rows are numbered from 0.
const FIRST_ARRIVAL: i64 = 1 << 32;

/// Operator that keeps the results of an OVER aggregation up to date.
pub type SortedOver = KeyedOperator<SortedOverState>;

/// State and logic of a [`SortedOver`].
pub struct SortedOverState {
    schema: SchemaRef,
    order: Vec<SortKey>,
    is_rows_frame: bool,
    /// The running aggregates; empty if `recomputed_window` is set.
    calls: Vec<AggregateCall>,
    recomputed_window: Option<RecomputedWindow>,
    /// The ranks that a Top-N emits; see [`SortedOver::with_last_rank`].
    top_ranks: Option<TopRanks>,
    /// How far a change affects neighboring rows, or `None` if it can affect any row of its partition.
    dependency_range: Option<DependencyRange>,
    changelog: bool,
    keys: GroupTable,
    store: KeyedRows,
    sorted: SortedRows,
    /// The running aggregates over all rows of each partition.
    aggregates: Aggregates,
    converter: Option<RowConverter>,
    next_arrival: i64,
}

/// A window whose results are computed from whole partitions, as in batch mode.
struct RecomputedWindow {
    spec: OverSpec,
    frame_scale: u8,
    extended_frame: Option<ExtendedFrame>,
}

/// The encoded sort keys of a batch. Without ORDER BY, all are empty.
struct SortKeys(Option<Rows>);

impl SortKeys {
    fn row_key(&self, row: usize) -> &[u8] {
        self.0.as_ref().map_or(&[], |keys| keys.row(row).data())
    }
}

/// A decoded input batch.
struct Input {
    rows: RecordBatch,
    /// The row kinds, or `None` if all rows are inserts.
    kinds: Option<Int8Array>,
    keys: Vec<u32>,
    order: SortKeys,
    /// The content hashes. Empty for insert-only input.
    content: Vec<u128>,
}

impl Input {
    fn is_insert(&self, row: usize) -> bool {
        self.kinds.as_ref().is_none_or(|kinds| matches!(kinds.value(row), INSERT | UPDATE_AFTER))
    }
}

impl SortedOver {
    /// Creates the operator for frames from UNBOUNDED PRECEDING to CURRENT ROW. Set `changelog` if the input
    /// has row kinds.
    pub fn new(spec: &OverSpec, order: SortKey, changelog: bool) -> Self {
        Self::running(spec, &[order], changelog)
    }

    /// Like [`Self::new`], for any number of sort keys.
    pub fn running(spec: &OverSpec, order: &[SortKey], changelog: bool) -> Self {
        Self::from_logic(SortedOverState::new(spec, order.to_vec(), changelog))
    }

    /// The operator for any order, frame and window function. `frame_scale` is the number of decimal places
    /// in the offsets of a RANGE frame.
    pub fn recomputing(spec: &OverSpec, order: &[SortKey], frame_scale: u8, changelog: bool) -> Self {
        Self::from_logic(SortedOverState {
            calls: Vec::new(),
            recomputed_window: Some(RecomputedWindow {
                spec: spec.clone(),
                frame_scale,
                extended_frame: None,
            }),
            ..SortedOverState::new(spec, order.to_vec(), changelog)
        })
    }

    /// Sets the extended frame of a [recomputing](Self::recomputing) operator. The frame in its [`OverSpec`]
    /// must cover whole partitions.
    #[must_use]
    pub fn with_extended_frame(mut self, frame: Option<ExtendedFrame>) -> Self {
        if let Some(window) = &mut self.tiers.state.recomputed_window {
            window.extended_frame = frame;
        }
        self
    }

    /// Recomputes whole partitions. Tests use this as the reference for recomputing only neighborhoods.
    #[cfg(test)]
    pub(super) fn recomputing_whole_partitions(mut self) -> Self {
        self.tiers.state.dependency_range = None;
        self
    }

    /// Sets the state TTL of partitions. Zero disables it.
    #[must_use]
    pub fn with_ttl(self, ttl: Duration) -> Self {
        self.with_state_ttls([ttl])
    }

    /// Declares that the only call is `RANK` or `DENSE_RANK`, and that the consumer drops the rows beyond
    /// this rank. Those rows are neither ranked nor emitted. They are stored only if the input has
    /// retractions.
    pub fn with_last_rank(mut self, last_rank: Option<u64>) -> Self {
        let state = &mut self.tiers.state;
        let mut calls = state.recomputed_window.iter().flat_map(|window| &window.spec.aggregates);
        let is_dense = calls.any(|call| call.function == AggregateFunction::DenseRank);
        state.top_ranks = last_rank.map(|last| TopRanks { last_rank: last, is_dense });
        self
    }
}

impl SortedOverState {
    fn new(spec: &OverSpec, order: Vec<SortKey>, changelog: bool) -> Self {
        Self {
            schema: changelog_schema(&spec.output, true),
            order,
            is_rows_frame: spec.frame.rows,
            changelog,
            keys: placeholder_key_table(),
            store: KeyedRows::new(ROWS_STATE, &spec.input, &spec.partition, false, changelog, true),
            sorted: SortedRows::new(changelog),
            aggregates: Aggregates::default(),
            calls: spec.aggregates.clone(),
            recomputed_window: None,
            top_ranks: None,
            dependency_range: DependencyRange::for_calls(spec.frame, &spec.aggregates),
            converter: None,
            next_arrival: FIRST_ARRIVAL,
        }
    }

    /// Interns the keys of rows that are about to be applied, and returns the key id of each row. Also
    /// extends the dependency range to their LAG and LEAD offsets.
    fn register_rows(&mut self, rows: &RecordBatch) -> OperatorResult<Vec<u32>> {
        if let Some(range) = &mut self.dependency_range {
            range.extend_to_offsets(rows);
        }

        let mut keys = Vec::new();
        self.keys.intern(&key_columns(rows, &self.store.keys)?, rows.num_rows(), &mut keys)?;
        self.sorted.reserve_keys(self.keys.capacity());
        Ok(keys)
    }

    /// The slot and the stored sequence number of each row of a partition.
    fn numbered_rows(&self, key: u32) -> impl Iterator<Item = (u32, i32)> {
        let sorted = &self.sorted[key];
        let numbers = checkpoint_sequence_numbers(sorted.iter().map(|(position, _)| position));
        sorted.iter().map(|(_, (slot, _))| *slot).zip(numbers)
    }

    fn sort_keys(&self, rows: &RecordBatch) -> OperatorResult<SortKeys> {
        if self.order.is_empty() {
            return Ok(SortKeys(None));
        }

        let converter =
            self.converter.as_ref().ok_or_else(|| OperatorError::fatal("the operator was not opened"))?;
        let columns: Vec<ArrayRef> =
            self.order.iter().map(|key| Arc::clone(rows.column(key.column))).collect();
        Ok(SortKeys(Some(converter.convert_columns(&columns)?)))
    }

    /// Computes the results of sorted rows, which must not have been added to `aggregates` yet.
    fn compute_results(
        &self,
        aggregates: &mut Aggregates,
        rows: &[SortedRow<'_>],
    ) -> OperatorResult<Results> {
        let slots: Vec<u32> = rows.iter().map(|(_, _, slot)| *slot).collect();
        if slots.is_empty() {
            return Ok(Results::default());
        }

        let schema = streamkeeper_types::schema::to_arrow_schema(&self.store.columns);
        let batch = RecordBatch::try_new(schema, self.store.rows.gather(&slots)?)?;
        let mut value_indices: Vec<u32> = (0..slots.len() as u32).collect();
        if let Some(RecomputedWindow { spec, frame_scale, extended_frame }) = &self.recomputed_window {
            let batches = [batch];
            let mut partitions = SortedPartitions::new(spec, &self.order, *frame_scale, &batches)?;
            partitions.extended_frame = *extended_frame;
            if self.dependency_range.is_some() {
                partitions.sequential_rows = MAX_FLOATING_POINT_FRAME_ROWS;
            }
            let values = spec.aggregates.iter().map(|call| partitions.evaluate_call(call));
            return Ok(Results { slots, value_indices, values: values.collect::<OperatorResult<_>>()? });
        }

        let keys: Vec<u32> = rows.iter().map(|(key, _, _)| *key).collect();
        let values = aggregates.running_results(self.keys.capacity(), &keys, &batch, None)?;
        if !self.is_rows_frame {
            // Give all peers the result of their last row, because they share a frame.
            for at in (0..rows.len() - 1).rev() {
                let (key, (order, _), _) = &rows[at];
                let (next, (next_order, _), _) = &rows[at + 1];
                if key == next && order == next_order {
                    value_indices[at] = value_indices[at + 1];
                }
            }
        }
        Ok(Results { slots, value_indices, values })
    }

    /// The rows of the partitions `keys`, in order.
    fn rows_of(&self, keys: &[u32]) -> Vec<SortedRow<'_>> {
        let mut rows = Vec::new();
        for (index, &key) in keys.iter().enumerate() {
            self.sorted.prefetch(keys, index);
            rows.extend(self.sorted[key].iter().map(|(position, (slot, _))| (key, position, *slot)));
        }
        rows
    }

    fn decode(&mut self, batch: &RecordBatch) -> OperatorResult<Input> {
        let width = self.store.columns.len();
        let kinds = || batch.columns().get(width).and_then(|kinds| kinds.as_primitive_opt::<Int8Type>());
        let kinds = self.changelog.then(|| kinds().ok_or_else(|| missing_row_kind("an OVER aggregation")));
        let rows = batch.project(&(0..width).collect::<Vec<_>>())?;
        let keys = self.register_rows(&rows)?;
        let order = self.sort_keys(&rows)?;
        let content = self.store.content_hashes(&rows)?;
        Ok(Input { rows, kinds: kinds.transpose()?.cloned(), keys, order, content })
    }

    /// Inserts and removes the rows of a batch, except those for which `skipped` returns `true`. Returns the
    /// sorted edits. The slots of removed rows remain valid.
    fn apply_edits(&mut self, input: &Input, skipped: impl Fn(usize) -> bool) -> OperatorResult<Vec<Edit>> {
        let applied = (0..input.keys.len()).filter(|row| !skipped(*row));
        let inserted = applied.clone().filter(|row| input.is_insert(*row)).map(|row| row as u32);
        let inserted = take_record_batch(&input.rows, &UInt32Array::from_iter_values(inserted))?;
        let mut slots = self.store.rows.add(inserted)?.into_iter();
        let keys: Vec<u32> = applied.clone().map(|row| input.keys[row]).collect();
        let mut edits = Vec::with_capacity(keys.len());

        for (index, row) in applied.enumerate() {
            self.sorted.prefetch(&keys, index);
            let key = keys[index];
            let order = EncodedSortKey::from(input.order.row_key(row));
            let content = input.content.get(row).copied().unwrap_or_default();
            if input.is_insert(row) {
                let Some(slot) = slots.next() else { break };
                self.next_arrival += 1;
                let position = (order, self.next_arrival);
                self.sorted.insert(key, position.clone(), slot, content);
                edits.push(Edit { key, position, slot, is_insert: true });
            } else if let Some((position, slot)) = self.sorted.retract(key, order, content) {
                edits.push(Edit { key, position, slot, is_insert: false });
            } else {
                self.store.unmatched_retractions += 1;
            }
        }

        edits.sort_unstable();
        Ok(edits)
    }

    /// The sorted keys of the partitions that must be recomputed, because their running aggregates cannot be
    /// extended by appending rows.
    fn recomputed_keys(&self, input: &Input) -> Vec<u32> {
        if self.recomputed_window.is_some() {
            return sorted_distinct(input.keys.clone());
        }

        let is_appended = |row: usize, key: u32| {
            self.sorted.prefetch(&input.keys, row);
            input.is_insert(row)
                && self.sorted[key].last_key().is_none_or(|(last, _)| input.order.row_key(row) >= &**last)
        };
        let keys = input.keys.iter().enumerate().filter(|(row, key)| !is_appended(*row, **key));
        sorted_distinct(keys.map(|(_, key)| *key).collect())
    }

    /// Applies a batch. Returns the old and the new results of the rows that it may affect, and appends the
    /// slots of the removed rows to `removed`.
    fn apply(&mut self, input: &Input, removed: &mut Vec<u32>) -> OperatorResult<[Results; 2]> {
        let recomputed = self.recomputed_keys(input);
        let mut scratch = Aggregates::new(&self.calls, false)?;
        let fully_recomputed = if self.dependency_range.is_none() { recomputed.as_slice() } else { &[] };
        let mut before = self.compute_results(&mut scratch, &self.rows_of(fully_recomputed))?;
        let edits = self.apply_edits(input, |_| false)?;
        removed.extend(edits.iter().filter(|edit| !edit.is_insert).map(|edit| edit.slot));
        let (changed, appended): (Vec<_>, Vec<_>) = edits
            .chunk_by(|a, b| a.key == b.key)
            .partition(|edits| recomputed.binary_search(&edits[0].key).is_ok());

        let mut aggregates = std::mem::take(&mut self.aggregates);
        aggregates.grow(self.keys.capacity());
        fully_recomputed.iter().for_each(|key| aggregates.reset(*key));
        let mut rows = self.rows_of(fully_recomputed);
        if let Some(range) = &self.dependency_range {
            let mut neighborhoods = Neighborhoods::new(range.margin(), self.recomputed_window.is_none());
            let keys = keys_of(&changed);
            for (index, edits) in changed.into_iter().enumerate() {
                self.sorted.prefetch(&keys, index);
                aggregates.reset(edits[0].key);
                neighborhoods.add(&self.sorted[edits[0].key], edits);
            }
            (before, rows) =
                (self.compute_results(&mut scratch, &neighborhoods.before)?, neighborhoods.after);
        }

        let mut peers = StoredPeers::default();
        let keys = keys_of(&appended);
        for (index, edits) in appended.into_iter().enumerate() {
            if !self.is_rows_frame {
                self.sorted.prefetch(&keys, index);
                peers.add(&self.sorted[edits[0].key], &edits[0], rows.len());
            }
            rows.extend(edits.iter().map(|edit| (edit.key, &edit.position, edit.slot)));
        }

        peers.add_old_results(&aggregates, &mut before)?;
        let mut after = self.compute_results(&mut aggregates, &rows)?;
        peers.add_new_results(&mut after);
        self.aggregates = aggregates;
        Ok([before, after])
    }

    /// As [`Self::apply`], for a Top-N.
    fn apply_to_top_ranks(
        &mut self,
        top: TopRanks,
        input: &Input,
        removed: &mut Vec<u32>,
    ) -> OperatorResult<[Results; 2]> {
        // `partitions` maps each key to the range of its groups in `old`, and to whether these groups fill
        // all ranks.
        let mut old = Vec::new();
        let mut partitions = HashMap::with_capacity_and_hasher(input.keys.len(), Default::default());
        let is_beyond_last_rank = |(row, key): (usize, &u32)| {
            self.sorted.prefetch(&input.keys, row);
            let (groups, is_full): &(Range<usize>, bool) = partitions.entry(*key).or_insert_with(|| {
                let start = old.len();
                let is_full = top.append_peer_groups(&self.sorted[*key], &mut old);
                (start..old.len(), is_full)
            });
            *is_full && old[groups.clone()].last().is_none_or(|(last, _)| input.order.row_key(row) > &**last)
        };
        let is_beyond_last_rank: Vec<bool> = input.keys.iter().enumerate().map(is_beyond_last_rank).collect();

        // Evict the rows beyond the last rank if there are no retractions, because they can never move up.
        let evicts = !self.changelog;
        let first_arrival = self.next_arrival + 1;
        let edits = self.apply_edits(input, |row| evicts && is_beyond_last_rank[row])?;
        removed.extend(edits.iter().filter(|edit| !edit.is_insert).map(|edit| edit.slot));

        let mut changes = RankChanges::default();
        let mut new = Vec::new();
        let by_key: Vec<&[Edit]> = edits.chunk_by(|a, b| a.key == b.key).collect();
        let keys = keys_of(&by_key);
        for (index, (&key, edits)) in keys.iter().zip(by_key).enumerate() {
            self.sorted.prefetch(&keys, index);
            let partition = &self.sorted[key];
            new.clear();
            top.append_peer_groups(partition, &mut new);
            changes.add(partition, edits, [&old[partitions[&key].0.clone()], &new], first_arrival);
            if evicts {
                self.sorted.evict_after(key, new.last().map(|(order, _)| order), removed);
            }
        }
        Ok(changes.finish())
    }

    /// Recomputes the running aggregates of the partitions `keys` from their rows.
    fn rebuild_aggregates(&mut self, mut keys: Vec<u32>) -> OperatorResult<()> {
        if self.recomputed_window.is_some() {
            return Ok(());
        }

        keys.sort_unstable();
        keys.dedup();
        let mut aggregates = std::mem::replace(&mut self.aggregates, Aggregates::new(&self.calls, false)?);
        aggregates.grow(self.keys.capacity());
        keys.iter().for_each(|key| aggregates.reset(*key));
        for keys in keys.chunks(OUTPUT_ROWS) {
            self.compute_results(&mut aggregates, &self.rows_of(keys))?;
        }
        self.aggregates = aggregates;
        Ok(())
    }

    /// Emits the difference between old and new results.
    fn emit(
        &self,
        before: &Results,
        after: &Results,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let PendingOverOutput { kinds, slots, results } = diff_results(before, after)?;
        for start in (0..kinds.len()).step_by(OUTPUT_ROWS) {
            let rows = start..kinds.len().min(start + OUTPUT_ROWS);
            let mut columns = self.store.rows.gather(&slots[rows.clone()])?;
            for (call, value) in after.values.iter().enumerate() {
                let old = before.values.get(call).unwrap_or(value);
                columns.push(interleave(&[old.as_ref(), value.as_ref()], &results[rows.clone()])?);
            }
            if after.values.is_empty() {
                // All rows were deleted, so the results come from `before` alone.
                for value in &before.values {
                    columns.push(interleave(&[value.as_ref()], &results[rows.clone()])?);
                }
            }
            columns.push(Arc::new(Int8Array::from(kinds[rows].to_vec())));
            out.emit(RecordBatch::try_new(Arc::clone(&self.schema), columns)?)?;
        }
        Ok(())
    }

    /// Drops the rows of a partition that were written before `cutoff`. Returns whether there were any.
    fn expire_rows(&mut self, key: u32, cutoff: Timestamp) -> bool {
        let rows_before = self.store.rows.len();
        self.sorted.retain(key, |slot| {
            let is_expired = self.store.rows.is_expired(slot, cutoff);
            if is_expired {
                self.store.rows.remove(slot);
            }
            !is_expired
        });
        self.store.rows.len() < rows_before
    }

    fn forget_empty_partitions(&mut self, keys: &[u32]) {
        let empty = keys.iter().copied().filter(|key| self.sorted[*key].is_empty());
        self.forget(&sorted_distinct(empty.collect()));
    }
}

/// The key of each of these groups of edits.
fn keys_of(by_key: &[&[Edit]]) -> Vec<u32> {
    by_key.iter().map(|edits| edits[0].key).collect()
}

fn sorted_distinct(mut keys: Vec<u32>) -> Vec<u32> {
    keys.sort_unstable();
    keys.dedup();
    keys
}

impl ContainerStorage for SortedOverState {
    type Containers = KeyedRows;

    fn storage(&self) -> (&GroupTable, &Self::Containers) {
        (&self.keys, &self.store)
    }

    fn storage_mut(&mut self) -> (&mut GroupTable, &mut Self::Containers) {
        (&mut self.keys, &mut self.store)
    }

    fn clear(&mut self) -> OperatorResult<()> {
        self.sorted = SortedRows::new(self.changelog);
        self.aggregates = Aggregates::new(&self.calls, false)?;
        if self.converter.is_none() {
            let fields = self.order.iter().map(|&SortKey { column, descending, nulls_first }| {
                let data_type = self.store.columns[column].data_type.to_arrow();
                SortField::new_with_options(data_type, SortOptions { descending, nulls_first })
            });
            self.converter = Some(RowConverter::new(fields.collect())?);
        }
        self.store.reset(&mut self.keys)
    }

    fn bytes(&self, more: usize) -> usize {
        let keys = self.keys.capacity_with(more);
        self.keys.bytes(more)
            + self.sorted.memory_bytes(keys, self.store.rows.len())
            + self.store.memory_bytes()
            + self.aggregates.memory_bytes(keys)
    }

    fn rows(&self, _state: usize, ids: &[u32], owners: &mut Vec<u32>) -> OperatorResult<Vec<ArrayRef>> {
        self.store.rows.export_numbered(ids, owners, |key| self.numbered_rows(key))
    }

    fn captured(&self, _state: usize) -> Option<Vec<CapturedChunk>> {
        let keys = 0..self.sorted.partitions().len() as u32;
        Some(self.store.rows.capture_numbered(keys.flat_map(|key| self.numbered_rows(key))))
    }

    fn add(&mut self, _state: usize, rows: RecordBatch) -> OperatorResult<()> {
        let LoadedRows { rows, slots, stored_numbers: sequence_numbers } = self.store.load(rows)?;
        let keys = self.register_rows(&rows)?;
        let order = self.sort_keys(&rows)?;
        let content = self.store.content_hashes(&rows)?;
        for (row, slot) in slots.into_iter().enumerate() {
            let position = (order.row_key(row).into(), i64::from(sequence_numbers[row]));
            let content = content.get(row).copied().unwrap_or_default();
            self.sorted.insert(keys[row], position, slot, content);
        }
        self.rebuild_aggregates(keys)
    }

    fn forget(&mut self, ids: &[u32]) {
        self.aggregates.grow(self.keys.capacity());
        let mut removed = Vec::new();
        for id in ids {
            self.sorted.clear_key(*id, &mut removed);
            self.aggregates.reset(*id);
        }
        self.store.rows.remove_all(&removed);
        self.keys.remove_all(ids);
    }

    fn renumber(&mut self, keys: &Renumbering) -> OperatorResult<()> {
        self.aggregates.grow(self.sorted.partitions().len());
        self.aggregates.renumber(keys)?;
        self.sorted.renumber(keys);
        self.store.rows.retain_slots(self.sorted.slots_mut()).map(drop)
    }
}

impl KeyedLogic for SortedOverState {
    fn is_passive(&self) -> bool {
        true
    }

    fn track_write_times(&mut self, _state: usize, clock: &Arc<dyn Clock>) -> bool {
        // Rows do not expire individually under an unbounded frame, because a running total must not
        // decrease.
        if self.top_ranks.is_none() && self.dependency_range.is_none() {
            return false;
        }
        self.store.track_write_times(clock);
        true
    }

    fn expire_entries(
        &mut self,
        _state: usize,
        ids: &[u32],
        cutoff: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let Some(top) = self.top_ranks else {
            let changed = ids.iter().copied().filter(|key| self.expire_rows(*key, cutoff)).collect();
            return self.rebuild_aggregates(changed);
        };

        // Expired rows are not retracted, but the rows that move up are emitted.
        let mut changes = RankChanges::default();
        let mut old_groups = Vec::new();
        let mut new_groups = Vec::new();
        for &key in ids {
            old_groups.clear();
            top.append_peer_groups(&self.sorted[key], &mut old_groups);
            if self.expire_rows(key, cutoff) {
                let partition = &self.sorted[key];
                new_groups.clear();
                top.append_peer_groups(partition, &mut new_groups);
                changes.add(partition, &[], [&old_groups, &new_groups], self.next_arrival + 1);
            }
        }
        let [before, after] = changes.finish();
        self.emit(&before, &after, out)
    }

    fn take_unmatched_retractions(&mut self) -> u64 {
        std::mem::take(&mut self.store.unmatched_retractions)
    }

    fn on_batch(
        &mut self,
        _input: usize,
        batch: RecordBatch,
        last_access: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let input = self.decode(&batch)?;
        let mut removed = Vec::new();
        last_access.touch(0, &input.keys);

        let [before, after] = match self.top_ranks {
            Some(top) => self.apply_to_top_ranks(top, &input, &mut removed)?,
            None => self.apply(&input, &mut removed)?,
        };

        self.forget_empty_partitions(&input.keys);
        self.emit(&before, &after, out)?;
        self.store.rows.remove_all(&removed);
        Ok(())
    }
}
