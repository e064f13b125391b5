//! OVER aggregation whose results are updated: a new row can sort between others, or belong to their frames.
//!
//! Running aggregates continue when rows are appended to a partition. For any other change, LAG, LEAD and
//! bounded ROWS frames recompute the [neighborhood](super::neighborhood) of the change, and a Top-N by `RANK` or
//! `DENSE_RANK` its first N ranks, if the change is among them. Other windows recompute the partition.
//!
//! Invariant: the emitted changelog materializes to the current rows, each with the aggregates over its
//! frame. A batch updates each result at most once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arrow::array::{ArrayRef, AsArray, Int8Array, RecordBatch, UInt32Array};
use arrow::compute::{SortOptions, interleave, take_record_batch};
use arrow::datatypes::{Int8Type, SchemaRef};
use arrow::row::{RowConverter, Rows, SortField};
use foldhash::{HashMap, HashSet};
use streamkeeper_dataflow::operator::Output;
use streamkeeper_dataflow::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::row_kind::{DELETE, INSERT, UPDATE_AFTER, UPDATE_BEFORE};

use super::OverSpec;
use super::neighborhood::{
    Edit, MAX_FLOATING_POINT_FRAME_ROWS, Neighborhoods, Partition, Reach, SortPosition, SortedRow,
};
use super::partitions::SortedPartitions;
use crate::operators::aggregate::{Aggregates, keep_equal};
use crate::operators::calc::{changelog_schema, missing_row_kind};
use crate::operators::join::keyed_rows::KeyedRows;
use crate::operators::join::row_store::{CapturedChunk, numbers};
use crate::operators::join::{key_types, no_keys};
use crate::operators::keyed::{KeyedLogic, KeyedOperator, KeyedStateDescriptor, LastAccess};
use crate::operators::keys::{EncodedSortKey, GroupTable, key_columns};
use crate::plan::spec::{AggregateCall, AggregateFunction, SortKey};

const ROWS: &str = "over-sorted";
const OUTPUT_ROWS: usize = 8192;
/// First sequence number for newly arriving rows. Restored rows are numbered from 0.
const FIRST_ARRIVAL: i64 = 1 << 32;
/// Approximate size of a row's tree entry, including its sort key.
const SORTED_ENTRY_BYTES: usize = 128;

/// Operator that keeps the results of an OVER aggregation up to date.
pub type SortedOver = KeyedOperator<SortedOverState>;

/// State and logic of a [`SortedOver`].
pub struct SortedOverState {
    schema: SchemaRef,
    order: Vec<SortKey>,
    rows_clause: bool,
    /// The running aggregates; empty if `recomputed` is set.
    calls: Vec<AggregateCall>,
    recomputed: Option<RecomputedWindow>,
    /// See [`SortedOver::with_last_rank`].
    last_rank: Option<u64>,
    /// `None` if a change can affect any row of its partition.
    reach: Option<Reach>,
    changelog: bool,
    keys: GroupTable,
    held: KeyedRows,
    /// By key.
    sorted: Vec<Partition>,
    /// Of all rows of each key.
    aggregates: Aggregates,
    converter: Option<RowConverter>,
    arrivals: i64,
}

/// A window whose results are computed from whole partitions, as in batch mode.
struct RecomputedWindow {
    spec: OverSpec,
    frame_scale: u8,
}

/// The encoded sort keys of a batch. Without ORDER BY, all are empty.
struct SortKeys(Option<Rows>);

impl SortKeys {
    fn of(&self, row: usize) -> &[u8] {
        self.0.as_ref().map_or(&[], |keys| keys.row(row).data())
    }
}

/// Rows with their results.
#[derive(Default)]
struct Results {
    slots: Vec<u32>,
    /// The place of the result of each row in `values`.
    ends: Vec<u32>,
    values: Vec<ArrayRef>,
}

impl SortedOver {
    /// The operator of `spec`, whose frames go from the first row to the current one, and `order`. `changelog`: the input has row kinds.
    pub fn new(spec: &OverSpec, order: SortKey, changelog: bool) -> Self {
        Self::of(SortedOverState::new(spec, vec![order], changelog))
    }

    /// The operator for any order, frame and window function. `frame_scale` is the number of decimal places in
    /// the offsets of a RANGE frame.
    pub(crate) fn recomputing(spec: &OverSpec, order: &[SortKey], frame_scale: u8, changelog: bool) -> Self {
        Self::of(SortedOverState {
            calls: Vec::new(),
            recomputed: Some(RecomputedWindow { spec: spec.clone(), frame_scale }),
            ..SortedOverState::new(spec, order.to_vec(), changelog)
        })
    }

    /// The reference for the recomputation of neighborhoods.
    #[cfg(test)]
    pub(super) fn recomputing_whole_partitions(mut self) -> Self {
        self.held.state.reach = None;
        self
    }

    /// Sets the state TTL of partitions. Zero disables it.
    #[must_use]
    pub fn with_ttl(self, ttl: Duration) -> Self {
        self.living([ttl])
    }

    /// Declares that the only call is `RANK` or `DENSE_RANK`, and that the consumer drops the rows beyond
    /// this rank. They are neither computed nor emitted, and are stored only if the input has retractions.
    pub(crate) fn with_last_rank(mut self, last_rank: Option<u64>) -> Self {
        self.held.state.last_rank = last_rank;
        self
    }
}

impl SortedOverState {
    fn new(spec: &OverSpec, order: Vec<SortKey>, changelog: bool) -> Self {
        Self {
            schema: changelog_schema(&spec.output, true),
            order,
            rows_clause: spec.frame.rows,
            changelog,
            keys: no_keys(),
            held: KeyedRows::new(ROWS, &spec.input, &spec.partition, false, changelog, true),
            sorted: Vec::new(),
            aggregates: Aggregates::default(),
            calls: spec.aggregates.clone(),
            recomputed: None,
            last_rank: None,
            reach: Reach::of(spec.frame, &spec.aggregates),
            converter: None,
            arrivals: FIRST_ARRIVAL,
        }
    }

    /// Registers the keys and the offsets of rows that are about to be applied, and returns the key of each.
    fn register(&mut self, rows: &RecordBatch) -> OperatorResult<Vec<u32>> {
        if let Some(reach) = &mut self.reach {
            reach.observe(rows);
        }
        let mut keys = Vec::new();
        self.keys.intern(&key_columns(rows, &self.held.keys)?, rows.num_rows(), &mut keys)?;
        self.sorted.resize_with(self.keys.capacity().max(self.sorted.len()), BTreeMap::new);
        Ok(keys)
    }

    fn order_of(&self, rows: &RecordBatch) -> OperatorResult<SortKeys> {
        if self.order.is_empty() {
            return Ok(SortKeys(None));
        }
        let converter =
            self.converter.as_ref().ok_or_else(|| OperatorError::fatal("the operator was not opened"))?;
        let columns: Vec<ArrayRef> =
            self.order.iter().map(|key| Arc::clone(rows.column(key.column))).collect();
        Ok(SortKeys(Some(converter.convert_columns(&columns)?)))
    }

    /// The results of rows in order, which `aggregates` have not seen; their groups are `keys`.
    fn results(&self, aggregates: &mut Aggregates, rows: &[SortedRow<'_>]) -> OperatorResult<Results> {
        let slots: Vec<u32> = rows.iter().map(|(_, _, slot)| *slot).collect();
        if slots.is_empty() {
            return Ok(Results::default());
        }
        let schema = streamkeeper_types::schema::to_arrow_schema(&self.held.columns);
        let batch = RecordBatch::try_new(schema, self.held.rows.gather(&slots)?)?;
        let mut ends: Vec<u32> = (0..slots.len() as u32).collect();
        if let Some(RecomputedWindow { spec, frame_scale }) = &self.recomputed {
            let batches = [batch];
            let mut partitions = SortedPartitions::new(spec, &self.order, *frame_scale, &batches)?;
            if self.reach.is_some() {
                partitions.sequential_rows = MAX_FLOATING_POINT_FRAME_ROWS;
            }
            let values = spec.aggregates.iter().map(|call| partitions.results(call));
            return Ok(Results { slots, ends, values: values.collect::<OperatorResult<_>>()? });
        }
        let keys: Vec<u32> = rows.iter().map(|(key, _, _)| *key).collect();
        let values = aggregates.running(self.keys.capacity(), &keys, &batch, None)?;
        if !self.rows_clause {
            // Equal rows are in one frame.
            for at in (0..rows.len() - 1).rev() {
                let ((key, (order, _), _), (next, (next_order, _), _)) = (&rows[at], &rows[at + 1]);
                if key == next && order == next_order {
                    ends[at] = ends[at + 1];
                }
            }
        }
        Ok(Results { slots, ends, values })
    }

    fn has_dense_ranks(&self) -> bool {
        let calls = self.recomputed.as_ref().map_or(&[][..], |window| &window.spec.aggregates);
        calls.iter().any(|call| call.function == AggregateFunction::DenseRank)
    }

    /// The sort key of a partition's last emitted row, if a greater one would be beyond the last rank.
    fn rank_threshold(&self, key: u32) -> Option<&EncodedSortKey> {
        let (last_rank, is_dense) = (self.last_rank?, self.has_dense_ranks());
        let (mut last, mut ranks) = (None, 0);
        for (_, (order, _), _) in self.emitted(key) {
            ranks += u64::from(!is_dense || last != Some(order));
            last = Some(order);
        }
        last.filter(|_| ranks >= last_rank)
    }

    /// For each row of a batch, whether it is beyond the last rank before the batch is applied.
    fn beyond_last_rank(&self, keys: &[u32], order: &SortKeys) -> Vec<bool> {
        if self.last_rank.is_none() {
            return vec![false; keys.len()];
        }
        let mut thresholds = HashMap::default();
        let is_beyond = |(row, key): (usize, &u32)| {
            let threshold = thresholds.entry(*key).or_insert_with(|| self.rank_threshold(*key));
            threshold.is_some_and(|threshold| *threshold < order.of(row).into())
        };
        keys.iter().enumerate().map(is_beyond).collect()
    }

    /// Removes the rows beyond the last rank from a partition, and appends their slots to `evicted`.
    fn evict_beyond_last_rank(&mut self, key: u32, evicted: &mut Vec<u32>) {
        let emitted = self.emitted(key).count();
        let sorted = &mut self.sorted[key as usize];
        evicted.extend((emitted..sorted.len()).filter_map(|_| sorted.pop_last()).map(|(_, (slot, _))| slot));
    }

    /// The rows of a partition that are emitted, in order, each with its key and slot.
    fn emitted(&self, key: u32) -> impl Iterator<Item = SortedRow<'_>> {
        let is_dense = self.has_dense_ranks();
        let (mut previous, mut rank) = (None, 0);
        (1..).zip(&self.sorted[key as usize]).map_while(move |(number, (place, (slot, _)))| {
            if let Some(last_rank) = self.last_rank
                && previous.replace(&place.0) != Some(&place.0)
            {
                rank = if is_dense { rank + 1 } else { number };
                if rank > last_rank {
                    return None;
                }
            }
            Some((key, place, *slot))
        })
    }

    /// The emitted rows of some keys, with their results.
    fn all(&self, keys: &[u32], aggregates: &mut Aggregates) -> OperatorResult<Results> {
        self.results(aggregates, &keys.iter().flat_map(|key| self.emitted(*key)).collect::<Vec<_>>())
    }

    /// Applies a batch. Returns the old and the new results of the rows that it may affect, and the slots of the
    /// removed rows.
    fn apply(
        &mut self,
        batch: &RecordBatch,
        used: &mut LastAccess,
    ) -> OperatorResult<(Results, Results, Vec<u32>)> {
        let width = self.held.columns.len();
        let kinds = match self.changelog {
            false => None,
            true => {
                let kinds = batch.columns().get(width).and_then(|kinds| kinds.as_primitive_opt::<Int8Type>());
                Some(kinds.ok_or_else(|| missing_row_kind("an OVER aggregation"))?.clone())
            }
        };
        let is_new =
            |row: usize| kinds.as_ref().is_none_or(|kinds| matches!(kinds.value(row), INSERT | UPDATE_AFTER));
        let rows = batch.project(&(0..width).collect::<Vec<_>>())?;
        let (keys, order, content) =
            (self.register(&rows)?, self.order_of(&rows)?, self.held.content(&rows)?);
        used.touch(0, &keys);
        let is_beyond = self.beyond_last_rank(&keys, &order);
        // Without retractions, a row beyond the last rank can never move up.
        let evicts = self.last_rank.is_some() && !self.changelog;
        let is_stored = |row: usize| is_new(row) && !(evicts && is_beyond[row]);
        let mut behind: HashMap<u32, (bool, EncodedSortKey)> = HashMap::default();
        for (row, key) in keys.iter().enumerate().filter(|(row, _)| !is_beyond[*row]) {
            let order = order.of(row);
            let (only, last) = behind.entry(*key).or_insert_with(|| {
                let last = self.sorted[*key as usize].last_key_value();
                (self.recomputed.is_none(), last.map_or(&[][..], |((order, _), _)| order).into())
            });
            // Without a last row the order is empty, and less than any other.
            *only &= is_new(row) && (*order > **last || (*order == **last && self.rows_clause));
            if *only {
                *last = order.into();
            }
        }
        let mut changed: Vec<u32> =
            behind.iter().filter(|(_, (only, _))| !only).map(|(key, _)| *key).collect();
        changed.sort_unstable();
        let mut scratch = Aggregates::new(&self.calls, false)?;
        let mut before = self.all(if self.reach.is_none() { &changed } else { &[] }, &mut scratch)?;

        let new: Vec<u32> = (0..keys.len()).filter(|row| is_stored(*row)).map(|row| row as u32).collect();
        let mut slots = self.held.rows.add(take_record_batch(&rows, &UInt32Array::from(new))?)?.into_iter();
        let (mut gone, mut appended, mut edits) = (Vec::new(), Vec::new(), Vec::new());
        for (row, key) in keys.iter().enumerate().filter(|(row, _)| is_stored(*row) || !is_new(*row)) {
            let (order, content) = (order.of(row), content.get(row).copied().unwrap_or_default());
            let sorted = &mut self.sorted[*key as usize];
            if is_new(row) {
                let Some(slot) = slots.next() else { break };
                self.arrivals += 1;
                let place: SortPosition = (order.into(), self.arrivals);
                if !is_beyond[row] && behind[key].0 {
                    appended.push((*key, place.clone(), slot));
                } else if self.reach.is_some() {
                    edits.push(Edit { key: *key, position: place.clone(), slot, is_insert: true });
                }
                sorted.insert(place, (slot, content));
                continue;
            }
            let equal = (EncodedSortKey::from(order), i64::MIN)..=(order.into(), i64::MAX);
            let found = sorted.range(equal).find(|(_, (_, kept))| *kept == content);
            if let Some((position, slot)) = found.map(|(position, (slot, _))| (position.clone(), *slot)) {
                sorted.remove(&position);
                gone.push(slot);
                edits.push(Edit { key: *key, position, slot, is_insert: false });
            }
        }
        if evicts {
            changed.iter().for_each(|key| self.evict_beyond_last_rank(*key, &mut gone));
        }
        let mut aggregates = std::mem::take(&mut self.aggregates);
        aggregates.grow(self.keys.capacity());
        let mut affected = if let Some(reach) = &self.reach {
            let mut near = Neighborhoods::new(reach.margin(), self.recomputed.is_none());
            edits.sort_unstable();
            for edits in edits.chunk_by(|a, b| a.key == b.key) {
                aggregates.reset(edits[0].key);
                near.add(&self.sorted[edits[0].key as usize], edits);
            }
            before = self.results(&mut scratch, &near.before)?;
            near.after
        } else {
            changed.iter().for_each(|key| aggregates.reset(*key));
            changed.iter().flat_map(|key| self.emitted(*key)).collect()
        };
        // Rows of one partition stand together; among them they are in order already.
        appended.sort_by_key(|(key, _, _)| *key);
        affected.extend(appended.iter().map(|(key, place, slot)| (*key, place, *slot)));
        let after = self.results(&mut aggregates, &affected)?;
        self.aggregates = aggregates;
        behind.into_keys().filter(|key| self.sorted[*key as usize].is_empty()).for_each(|key| {
            self.aggregates.reset(key);
            self.keys.remove(key);
        });
        Ok((before, after, gone))
    }
}

impl Results {
    /// The rows at these places, with their results.
    fn rows(&self, places: &[u32]) -> (Vec<u32>, Vec<u32>) {
        places.iter().map(|at| (self.slots[*at as usize], self.ends[*at as usize])).unzip()
    }
}

/// Buffered output changes: the kind and slot of each row, and the index of its result among the old or the
/// new results.
#[derive(Default)]
struct PendingOverOutput {
    kinds: Vec<i8>,
    slots: Vec<u32>,
    results: Vec<(usize, usize)>,
}

impl PendingOverOutput {
    fn push(&mut self, kind: i8, results: &Results, at: usize, side: usize) {
        self.kinds.push(kind);
        self.slots.push(results.slots[at]);
        self.results.push((side, results.ends[at] as usize));
    }
}

/// The changes from one to the other.
fn changes(before: &Results, after: &Results) -> OperatorResult<PendingOverOutput> {
    let known: HashMap<u32, u32> = before.slots.iter().copied().zip(0..).collect();
    let pairs = (0u32..).zip(&after.slots).filter_map(|(at, slot)| Some((*known.get(slot)?, at)));
    let (old, new): (Vec<u32>, Vec<u32>) = pairs.unzip();
    let mut same = vec![true; old.len()];
    let (old_ends, new_ends) = (before.rows(&old).1, after.rows(&new).1);
    for (old, new) in before.values.iter().zip(&after.values) {
        let old = arrow::compute::take(old, &UInt32Array::from(old_ends.clone()), None)?;
        let new = arrow::compute::take(new, &UInt32Array::from(new_ends.clone()), None)?;
        keep_equal(&old, &new, &mut same)?;
    }
    let mut pending = PendingOverOutput::default();
    let stays: HashSet<u32> = after.slots.iter().copied().collect();
    for (at, _) in before.slots.iter().enumerate().filter(|(_, slot)| !stays.contains(slot)) {
        pending.push(DELETE, before, at, 0);
    }
    let mut same = same.into_iter().zip(old);
    for (at, slot) in after.slots.iter().enumerate() {
        if !known.contains_key(slot) {
            pending.push(INSERT, after, at, 1);
        } else if let Some((false, old)) = same.next() {
            pending.push(UPDATE_BEFORE, before, old as usize, 0);
            pending.push(UPDATE_AFTER, after, at, 1);
        }
    }
    Ok(pending)
}

impl KeyedLogic for SortedOverState {
    fn states(&self) -> OperatorResult<Vec<KeyedStateDescriptor>> {
        Ok(vec![self.held.declared()])
    }

    fn clear(&mut self) -> OperatorResult<()> {
        self.keys = GroupTable::new(&key_types(&self.held.columns, &self.held.keys))?;
        self.sorted = Vec::new();
        self.aggregates = Aggregates::new(&self.calls, false)?;
        if self.converter.is_none() {
            let fields = self.order.iter().map(|&SortKey { column, descending, nulls_first }| {
                let data_type = self.held.columns[column].data_type.to_arrow();
                SortField::new_with_options(data_type, SortOptions { descending, nulls_first })
            });
            self.converter = Some(RowConverter::new(fields.collect())?);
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
        &self.held.keys
    }

    fn rows_kept(&self) -> usize {
        self.held.rows.len()
    }

    fn bytes(&self, more: usize) -> usize {
        let keys = self.keys.capacity_with(more);
        self.keys.bytes(more)
            + vector_bytes(&self.sorted, keys)
            + self.held.bytes()
            + self.held.rows.len() * SORTED_ENTRY_BYTES
            + self.aggregates.bytes(keys)
    }

    fn rows(&self, _state: usize, ids: &[u32], owners: &mut Vec<u32>) -> OperatorResult<Vec<ArrayRef>> {
        let (mut slots, mut all) = (Vec::new(), Vec::new());
        for (owner, id) in (0u32..).zip(ids) {
            let sorted = &self.sorted[*id as usize];
            slots.extend(sorted.values().map(|(slot, _)| *slot));
            all.extend(numbers(sorted.keys()));
            owners.resize(slots.len(), owner);
        }
        self.held.stored_rows(&slots, || all)
    }

    fn captured(&self, _state: usize) -> Option<Vec<CapturedChunk>> {
        let mut all = vec![0i32; self.held.rows.capacity()];
        for sorted in &self.sorted {
            for ((slot, _), number) in sorted.values().zip(numbers(sorted.keys())) {
                all[*slot as usize] = number;
            }
        }
        Some(self.held.captured(Some(&all)))
    }

    fn add(&mut self, _state: usize, rows: RecordBatch) -> OperatorResult<()> {
        let (rows, places) = self.held.split(rows)?;
        let (mut keys, order) = (self.register(&rows)?, self.order_of(&rows)?);
        let content = self.held.content(&rows)?;
        for (row, slot) in self.held.rows.add(rows)?.into_iter().enumerate() {
            let place = (order.of(row).into(), i64::from(places[row]));
            let content = content.get(row).copied().unwrap_or_default();
            self.sorted[keys[row] as usize].insert(place, (slot, content));
        }
        if self.recomputed.is_some() {
            return Ok(());
        }
        keys.sort_unstable();
        keys.dedup();
        let mut aggregates = std::mem::replace(&mut self.aggregates, Aggregates::new(&self.calls, false)?);
        aggregates.grow(self.keys.capacity());
        keys.iter().for_each(|key| aggregates.reset(*key));
        for keys in keys.chunks(OUTPUT_ROWS) {
            self.all(keys, &mut aggregates)?;
        }
        self.aggregates = aggregates;
        Ok(())
    }

    fn forget(&mut self, ids: &[u32]) {
        self.aggregates.grow(self.keys.capacity());
        for id in ids {
            let rows = std::mem::take(&mut self.sorted[*id as usize]);
            rows.values().for_each(|(slot, _)| self.held.rows.remove(*slot));
            self.aggregates.reset(*id);
        }
        self.keys.remove_all(ids);
    }

    fn compact(&mut self) -> OperatorResult<()> {
        self.held.rows.compact()
    }

    fn is_passive(&self) -> bool {
        true
    }

    fn renumber(&mut self, keys: &Renumbering) -> OperatorResult<()> {
        self.aggregates.grow(self.sorted.len());
        self.aggregates.renumber(keys)?;
        keys.apply(&mut self.sorted);
        let slots = self.sorted.iter_mut().flat_map(BTreeMap::values_mut).map(|(slot, _)| slot);
        self.held.rows.keep(slots).map(drop)
    }

    fn on_batch(
        &mut self,
        _input: usize,
        batch: RecordBatch,
        used: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let (before, after, gone) = self.apply(&batch, used)?;
        let PendingOverOutput { kinds, slots, results } = changes(&before, &after)?;
        for start in (0..kinds.len()).step_by(OUTPUT_ROWS) {
            let rows = start..kinds.len().min(start + OUTPUT_ROWS);
            let mut columns = self.held.rows.gather(&slots[rows.clone()])?;
            for (call, value) in after.values.iter().enumerate() {
                let old = before.values.get(call).unwrap_or(value);
                columns.push(interleave(&[old.as_ref(), value.as_ref()], &results[rows.clone()])?);
            }
            if after.values.is_empty() {
                // All rows are gone.
                for value in &before.values {
                    columns.push(interleave(&[value.as_ref()], &results[rows.clone()])?);
                }
            }
            columns.push(Arc::new(Int8Array::from(kinds[rows].to_vec())));
            out.emit(RecordBatch::try_new(Arc::clone(&self.schema), columns)?)?;
        }
        gone.into_iter().for_each(|slot| self.held.rows.remove(slot));
        Ok(())
    }
}

#[deprecated(note = "renamed to `SortedOverState`")]
#[doc(hidden)]
pub use self::SortedOverState as Partitions;
