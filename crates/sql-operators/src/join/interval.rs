//! Interval join: joins rows with equal keys whose event times are within an interval of each other.
//!
//! Invariants: a row is retained as long as an on-time row can still match it, that is until `time + reach <=
//! watermark`, where `reach` is how much later its matches on the other side can be. A row that arrives after
//! that is retained until the next watermark, so two late rows match regardless of which is read first. The
//! output watermark is delayed by the larger `reach` of the two sides, so no output row is late by either
//! side's time.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch, UInt32Array};
use arrow::compute::take_record_batch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::bad_rows::BadRows;
use streamkeeper_dataflow::api::operator::Output;
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::base::time::{MAX_WATERMARK, MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_sql_expr::batch_size;
use streamkeeper_sql_expr::spec::{IntervalJoinSpec, JoinKind};
use streamkeeper_types::schema::{Field, to_arrow_schema};

use super::output::{
    JoinOutputBuilder, OUTPUT_ROWS, RowSource, pair_ranges, placeholder_key_table, rows_with_null, take_rows,
};
use super::rekey::StoredKeys;
use super::row_store::{CapturedChunk, NO_ROW, RowStore, split_extra};
use super::state::{fingerprint, millis};
use crate::keyed::containers::{Container, ContainerStorage, Containers};
use crate::keyed::{KeyedLogic, KeyedOperator, KeyedStateDescriptor, LastAccess};
use crate::keys::{GroupTable, NO_GROUP, key_columns};

const EVENT_TIME_LABEL: &str = "the event time of an interval join";

/// Approximate size of a row's entries in the key index and the time index.
const INDEX_ENTRY_BYTES: usize = 48;

/// Joins two insert-only inputs within an interval of event time.
pub type IntervalJoin = KeyedOperator<IntervalJoinState>;

/// State and logic of an [`IntervalJoin`].
pub struct IntervalJoinState {
    output_builder: JoinOutputBuilder,
    keys: GroupTable,
    /// The state of the left and the right input.
    sides: [Side; 2],
    watermark: Timestamp,
}

pub(crate) struct Side {
    name: &'static str,
    columns: Vec<Field>,
    key_columns: Vec<usize>,
    /// The checkpoint fingerprint of the rows and their keys.
    fingerprint: String,
    time_column: usize,
    /// A row can still match while `watermark < time + match_reach_ms`.
    match_reach_ms: i64,
    /// Whether rows without a match are emitted with NULLs.
    outer: bool,
    rows: RowStore,
    /// By key id: the event times and slots of the key's rows, in ascending time order.
    by_key: Vec<VecDeque<(i64, u32)>>,
    /// The key, time and match status of each row, indexed by slot.
    state: Vec<Row>,
    /// A min-heap of the rows' event times and slots. It may contain stale entries for removed rows.
    by_time: BinaryHeap<Reverse<(i64, u32)>>,
}

#[derive(Debug, Clone, Copy)]
struct Row {
    /// The row's key id, or [`NO_GROUP`] if the slot is vacant.
    key: u32,
    time: i64,
    matched: bool,
}

const VACANT_ROW: Row = Row { key: NO_GROUP, time: 0, matched: false };

impl IntervalJoin {
    /// Creates an interval join.
    pub fn new(spec: IntervalJoinSpec) -> Self {
        let join = &spec.join;
        let side = |name, columns: &[Field], keys: &[usize], time_column, reach, outer| Side {
            name,
            columns: columns.to_vec(),
            key_columns: keys.to_vec(),
            fingerprint: fingerprint(columns, keys),
            time_column,
            match_reach_ms: reach,
            outer,
            rows: RowStore::new(&to_arrow_schema(columns)),
            by_key: Vec::new(),
            state: Vec::new(),
            by_time: BinaryHeap::new(),
        };

        let left_outer = matches!(join.kind, JoinKind::Left | JoinKind::Full);
        let right_outer = matches!(join.kind, JoinKind::Right | JoinKind::Full);
        let left_reach = spec.lower_ms.saturating_neg();
        let left = side("left", &join.left, &join.left_keys, spec.left_time, left_reach, left_outer);
        let right = side("right", &join.right, &join.right_keys, spec.right_time, spec.upper_ms, right_outer);

        let output_builder = JoinOutputBuilder::new(join, false);
        let keys = placeholder_key_table();
        Self::from_logic(IntervalJoinState {
            output_builder,
            keys,
            sides: [left, right],
            watermark: MIN_WATERMARK,
        })
    }

    /// Sets how checkpoints describe the join keys, so that rows that were stored under other keys can be
    /// restored.
    pub fn with_stored_keys(mut self, keys: &Arc<StoredKeys>) -> Self {
        for (input, side) in self.tiers.state.sides.iter_mut().enumerate() {
            side.fingerprint = keys.fingerprint(input);
        }
        self.stored_keys = Some(Arc::clone(keys));
        self
    }
}

impl IntervalJoinState {
    /// Removes the rows with a NULL key, which match nothing. An outer side emits them padded with NULLs.
    fn without_null_keys(
        &self,
        input: usize,
        batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<RecordBatch> {
        let columns = key_columns(&batch, &self.sides[input].key_columns)?;
        let Some(nulls) = rows_with_null(&columns, batch.num_rows()) else { return Ok(batch) };
        let rows_where_null_is = |null| {
            let rows = (0u32..).zip(&nulls).filter(|(_, n)| **n == null);
            UInt32Array::from_iter_values(rows.map(|(row, _)| row))
        };
        if self.sides[input].outer {
            let unmatched = take_record_batch(&batch, &rows_where_null_is(true))?;
            self.emit_null_padded(input, unmatched.columns().to_vec(), unmatched.num_rows(), out)?;
        }
        Ok(take_record_batch(&batch, &rows_where_null_is(false))?)
    }

    /// Emits the `pairs` that satisfy the condition, marks their rows as matched, and clears `pairs`. A pair
    /// is a row of `batch` (from `input`) and a stored row of the other side.
    fn emit_matches(
        &mut self,
        input: usize,
        batch: &RecordBatch,
        pairs: &mut (Vec<u32>, Vec<u32>),
        matched: &mut [bool],
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let (rows, slots) = pairs;
        if self.output_builder.has_condition() {
            let mut accepted = Vec::with_capacity(rows.len());
            for range in pair_ranges((batch, rows), (&self.sides[1 - input].rows, slots)) {
                let input_rows = (RowSource::Columns(batch.columns()), &rows[range.clone()]);
                let stored_rows = (RowSource::Store(&self.sides[1 - input].rows), &slots[range]);
                let mask = self.output_builder.evaluate_condition(if input == 0 {
                    [input_rows, stored_rows]
                } else {
                    [stored_rows, input_rows]
                })?;
                accepted.extend(mask.iter().map(|a| a == Some(true)));
            }
            for indices in [&mut *rows, &mut *slots] {
                let mut keep = accepted.iter();
                indices.retain(|_| keep.next() == Some(&true));
            }
        }

        for range in pair_ranges((batch, rows), (&self.sides[1 - input].rows, slots)) {
            let (left, right) =
                self.gather_pairs(input, batch, &rows[range.clone()], &slots[range.clone()])?;
            out.emit(self.output_builder.build_batch(left, right, range.len(), None)?)?;
        }

        let other = &mut self.sides[1 - input];
        for (row, slot) in rows.iter().zip(slots.iter()) {
            matched[*row as usize] = true;
            other.state[*slot as usize].matched = true;
        }
        rows.clear();
        slots.clear();
        Ok(())
    }

    /// Gathers the left and right columns of these pairs.
    fn gather_pairs(
        &self,
        input: usize,
        batch: &RecordBatch,
        rows: &[u32],
        slots: &[u32],
    ) -> OperatorResult<(Vec<ArrayRef>, Vec<ArrayRef>)> {
        let input_columns = take_rows(batch.columns(), rows)?;
        let stored_columns = self.sides[1 - input].rows.gather(slots)?;
        Ok(if input == 0 { (input_columns, stored_columns) } else { (stored_columns, input_columns) })
    }

    /// Emits rows of one side with NULLs for the other.
    fn emit_null_padded(
        &self,
        input: usize,
        columns: Vec<ArrayRef>,
        rows: usize,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let nulls = self.sides[1 - input].rows.gather(&vec![NO_ROW; rows])?;
        let (left, right) = if input == 0 { (columns, nulls) } else { (nulls, columns) };
        out.emit(self.output_builder.build_batch(left, right, rows, None)?)
    }

    /// Removes the rows that can no longer match. An outer side emits the unmatched rows among them, padded
    /// with NULLs.
    fn expire(
        &mut self,
        input: usize,
        access: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        loop {
            let side = &mut self.sides[input];
            let mut expired = Vec::new();
            let mut keys = Vec::new();
            while let Some(Reverse((time, slot))) = side.by_time.peek().copied()
                && expired.len() < OUTPUT_ROWS
                && time.saturating_add(side.match_reach_ms) <= self.watermark
            {
                side.by_time.pop();
                let row = &mut side.state[slot as usize];
                if row.key != NO_GROUP && row.time == time {
                    keys.push(std::mem::replace(&mut row.key, NO_GROUP));
                    expired.push(slot);
                }
            }
            if expired.is_empty() {
                return Ok(());
            }

            if side.outer {
                let unmatched = expired.iter().copied().filter(|slot| !side.state[*slot as usize].matched);
                let unmatched = unmatched.collect::<Vec<_>>();
                let store = &self.sides[input].rows;
                let bytes = |at: usize| store.row_bytes(unmatched[at]);
                for range in batch_size::ranges(unmatched.len(), store.widest_row(), bytes) {
                    self.emit_null_padded(input, store.gather(&unmatched[range.clone()])?, range.len(), out)?;
                }
            }

            access.touch(input, &keys);
            for (slot, key) in expired.iter().zip(&keys) {
                let [left, right] = &mut self.sides;
                let (side, other) = if input == 0 { (left, right) } else { (right, left) };
                let rows = &mut side.by_key[*key as usize];
                while rows
                    .front()
                    .is_some_and(|(time, _)| time.saturating_add(side.match_reach_ms) <= self.watermark)
                {
                    rows.pop_front();
                    if rows.is_empty() && other.by_key[*key as usize].is_empty() {
                        self.keys.remove(*key);
                    }
                }
                side.rows.remove(*slot);
            }
        }
    }
}

impl Side {
    fn rows_of_key(&self, key: u32) -> impl Iterator<Item = &(i64, u32)> {
        self.by_key.get(key as usize).into_iter().flatten()
    }

    /// The watermark at which the key's earliest row expires.
    fn next_expiry(&self, key: u32) -> Timestamp {
        self.rows_of_key(key)
            .next()
            .map_or(Timestamp::MAX, |(time, _)| time.saturating_add(self.match_reach_ms))
    }

    /// Stores all rows of `batch`, and indexes them by key and by time.
    fn insert_rows(
        &mut self,
        batch: RecordBatch,
        keys: &[u32],
        times: &[i64],
        matched: &[bool],
    ) -> OperatorResult<()> {
        let slots = self.rows.add(batch)?;
        self.state.resize(self.rows.capacity(), VACANT_ROW);
        for (((slot, key), time), matched) in slots.iter().zip(keys).zip(times).zip(matched) {
            self.state[*slot as usize] = Row { key: *key, time: *time, matched: *matched };
            self.by_time.push(Reverse((*time, *slot)));
            let rows = &mut self.by_key[*key as usize];
            if rows.back().is_none_or(|(last, _)| last <= time) {
                rows.push_back((*time, *slot));
            } else {
                rows.insert(rows.partition_point(|(other, _)| other <= time), (*time, *slot));
            }
        }
        Ok(())
    }
}

impl Container for Side {
    fn descriptor(&self) -> KeyedStateDescriptor {
        KeyedStateDescriptor {
            name: self.name,
            fingerprint: self.fingerprint.clone(),
            keys: self.key_columns.clone(),
            schema: RowStore::stored_schema(&to_arrow_schema(&self.columns)),
            layout: None,
        }
    }

    fn columns_and_keys(&self) -> (&[Field], &[usize]) {
        (&self.columns, &self.key_columns)
    }

    fn store(&self) -> &RowStore {
        &self.rows
    }

    fn store_mut(&mut self) -> &mut RowStore {
        &mut self.rows
    }

    fn bytes(&self, _key_capacity: usize) -> usize {
        self.rows.memory_bytes()
            + self.rows.len() * INDEX_ENTRY_BYTES
            + vector_bytes(&self.by_key, self.by_key.len())
    }

    fn reserve_keys(&mut self, capacity: usize) {
        self.by_key.resize_with(capacity, VecDeque::new);
    }

    fn export(&self, keys: &[u32], owners: &mut Vec<u32>) -> OperatorResult<Vec<ArrayRef>> {
        self.rows.export_numbered(keys, owners, |key| {
            self.rows_of_key(key).map(|(_, slot)| (*slot, i32::from(self.state[*slot as usize].matched)))
        })
    }

    fn capture(&self) -> Vec<CapturedChunk> {
        self.rows.capture(Some(&|slot| i32::from(self.state[slot as usize].matched)))
    }

    fn import(&mut self, keys: &[u32], rows: RecordBatch) -> OperatorResult<()> {
        let (rows, matched) = split_extra(&rows)?;
        let matched: Vec<bool> = matched.into_iter().map(|matched| matched > 0).collect();
        let times = millis(rows.column(self.time_column), EVENT_TIME_LABEL)?;
        self.insert_rows(rows, keys, &times, &matched)
    }

    fn clear(&mut self) -> OperatorResult<()> {
        self.rows = RowStore::new(&to_arrow_schema(&self.columns));
        (self.by_key, self.state, self.by_time) = (Vec::new(), Vec::new(), BinaryHeap::new());
        Ok(())
    }

    fn clear_key(&mut self, key: u32) {
        for (_, slot) in self.by_key.get_mut(key as usize).map(std::mem::take).into_iter().flatten() {
            self.state[slot as usize].key = NO_GROUP;
            self.rows.remove(slot);
        }

        if self.by_time.len() > 2 * self.rows.len() + OUTPUT_ROWS {
            let is_live = |Reverse((time, slot)): &Reverse<(i64, u32)>| {
                let row = &self.state[*slot as usize];
                row.key != NO_GROUP && row.time == *time
            };
            self.by_time.retain(is_live);
        }
    }

    fn renumber(&mut self, keys: &Renumbering) -> OperatorResult<()> {
        keys.apply(&mut self.by_key);
        let slots = self.rows.retain_slots(self.by_key.iter_mut().flatten().map(|(_, slot)| slot))?;
        slots.apply(&mut self.state);
        for row in &mut self.state {
            row.key = keys.get(row.key).unwrap_or(NO_GROUP);
        }
        let by_time = std::mem::take(&mut self.by_time).into_vec().into_iter();
        self.by_time =
            by_time.filter_map(|Reverse((time, slot))| Some(Reverse((time, slots.get(slot)?)))).collect();
        Ok(())
    }
}

impl ContainerStorage for IntervalJoinState {
    type Containers = [Side; 2];

    fn storage(&self) -> (&GroupTable, &Self::Containers) {
        (&self.keys, &self.sides)
    }

    fn storage_mut(&mut self) -> (&mut GroupTable, &mut Self::Containers) {
        (&mut self.keys, &mut self.sides)
    }
}

impl KeyedLogic for IntervalJoinState {
    fn set_bad_rows(&mut self, bad_rows: BadRows) {
        self.output_builder.bad_rows = bad_rows;
    }

    /// A late row stays in memory until the next watermark.
    fn is_bound(&self, id: u32) -> bool {
        self.due(id) <= self.watermark
    }

    fn due(&self, id: u32) -> Timestamp {
        self.sides[0].next_expiry(id).min(self.sides[1].next_expiry(id))
    }

    fn watermark(&mut self) -> Option<&mut Timestamp> {
        Some(&mut self.watermark)
    }

    fn forwards(&self, watermark: Timestamp) -> Timestamp {
        if watermark == MAX_WATERMARK {
            return watermark;
        }
        watermark.saturating_sub(self.sides[0].match_reach_ms.max(self.sides[1].match_reach_ms).max(0))
    }

    fn on_batch(
        &mut self,
        input: usize,
        batch: RecordBatch,
        access: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let times = millis(batch.column(self.sides[input].time_column), EVENT_TIME_LABEL)?;
        let rows_before = batch.num_rows();
        let batch = self.without_null_keys(input, batch, out)?;
        let times = if batch.num_rows() == rows_before {
            times
        } else {
            millis(batch.column(self.sides[input].time_column), EVENT_TIME_LABEL)?
        };

        let keys = self.sides.intern_keys(&mut self.keys, input, &batch)?;
        access.touch(input, &keys);

        let mut matched = vec![false; batch.num_rows()];
        let reach = self.sides[input].match_reach_ms;
        let other_reach = self.sides[1 - input].match_reach_ms;
        let mut pairs = (Vec::new(), Vec::new());
        for (row, (key, time)) in keys.iter().zip(&times).enumerate() {
            let min_time = time.saturating_sub(other_reach);
            let max_time = time.saturating_add(reach);
            let mut next = {
                let stored_rows = &self.sides[1 - input].by_key[*key as usize];
                stored_rows.partition_point(|(stored_time, _)| *stored_time < min_time)
            };
            // `next` stays valid across `emit_matches`, which neither adds nor removes rows.
            while let Some((stored_time, slot)) = self.sides[1 - input].by_key[*key as usize].get(next) {
                if *stored_time > max_time {
                    break;
                }
                pairs.0.push(row as u32);
                pairs.1.push(*slot);
                next += 1;
                if pairs.0.len() == OUTPUT_ROWS {
                    self.emit_matches(input, &batch, &mut pairs, &mut matched, out)?;
                }
            }
        }

        self.emit_matches(input, &batch, &mut pairs, &mut matched, out)?;
        self.sides[input].insert_rows(batch, &keys, &times, &matched)
    }

    fn on_watermark(
        &mut self,
        watermark: Timestamp,
        access: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        self.watermark = self.watermark.max(watermark);
        self.expire(0, access, out)?;
        self.expire(1, access, out)
    }
}
