//! Event-time temporal join: joins each left row with the version of the right row that was valid at its
//! event time.
//!
//! Invariants:
//!
//! - A left row is buffered until the watermark reaches its time. It is emitted once, in arrival order within
//!   its key.
//! - Each key has a timer at the smallest time that was registered since its last timer fired. Expired
//!   versions are removed when it fires. As in Flink, a late left row is joined with whatever versions
//!   remain.
//! - A deletion does not affect left rows up to the right input's watermark at its arrival, however long they
//!   wait for the left watermark.
//! - If the left input is updating, a retraction is joined with the same version as the original row: later
//!   versions do not apply to it, and that version is retained for it.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use arrow::array::{ArrayRef, AsArray, Int32Array, RecordBatch, UInt32Array};
use arrow::compute::{interleave_record_batch, take_record_batch};
use arrow::datatypes::Int8Type;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::operator::Output;
use streamkeeper_dataflow::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_dataflow::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_types::row_kind::{DELETE, INSERT, UPDATE_AFTER, UPDATE_BEFORE};

use super::output::{Candidates, JoinOutputBuilder, OUTPUT_ROWS, RowSource, any_null, key_types, no_keys};
use super::row_store::{CapturedChunk, RowStore, split_extra};
use super::state::{fingerprint, millis};
use super::versions::{VersionValidity, Versions};
use crate::operators::calc::{changelog_schema, missing_row_kind};
use crate::operators::keyed::{
    KeyedLogic, KeyedOperator, KeyedStateDescriptor, LastAccess, MAX_SPILLED_PENDING_ROWS,
};
use crate::operators::keys::{GroupTable, NO_GROUP, key_columns};
use crate::plan::spec::{JoinKind, TemporalJoinSpec};

const LEFT: &str = "left";
const LEFT_TIME: &str = "the event time of the left input of a temporal join";
const RIGHT_TIME: &str = "the event time of the right input of a temporal join";
/// The approximate memory of a row's entry in the queue of its key, which has room for at least four.
const PENDING_ROW_BYTES: usize = 48;

/// Operator that joins rows with a versioned table.
pub type TemporalJoin = KeyedOperator<TemporalJoinState>;

/// State and logic of a [`TemporalJoin`].
pub struct TemporalJoinState {
    spec: TemporalJoinSpec,
    joined: JoinOutputBuilder,
    keys: GroupTable,
    versions: Versions,
    /// The rows that wait, with their row kinds if there are any.
    left: RowStore,
    /// Time and slot of the rows of a key that wait, ascending.
    waiting: Vec<VecDeque<(i64, u32)>>,
    /// Numbers the rows that wait in their order of arrival, by slot.
    arrivals: Vec<u64>,
    next_arrival: u64,
    /// When a key is looked at next.
    timers: Vec<Option<i64>>,
    /// All timers, and some that were moved since.
    by_time: BinaryHeap<Reverse<(i64, u32)>>,
    watermark: Timestamp,
    /// That of the right alone.
    right_watermark: Timestamp,
    /// Rows of the left that were added and have no place yet.
    added: Vec<RecordBatch>,
}

/// The row pairs to emit when timers fire, and the versions that expire as a result.
#[derive(Default)]
struct TimerOutput {
    pairs: Candidates,
    expired: Vec<u32>,
}

impl TemporalJoin {
    /// A join with versions.
    pub fn new(spec: TemporalJoinSpec) -> Self {
        let join = &spec.join;
        Self::of(TemporalJoinState {
            joined: JoinOutputBuilder::new(join, spec.left_changelog),
            keys: no_keys(),
            versions: Versions::new(&join.right, &join.right_keys, spec.last_rows),
            left: RowStore::new(&changelog_schema(&join.left, spec.left_changelog)),
            waiting: Vec::new(),
            arrivals: Vec::new(),
            next_arrival: 0,
            timers: Vec::new(),
            by_time: BinaryHeap::new(),
            watermark: MIN_WATERMARK,
            right_watermark: MIN_WATERMARK,
            added: Vec::new(),
            spec,
        })
    }

    /// Sets the state TTL of the versions of a key, which rows of both inputs renew. Zero disables it. A left
    /// row that waits for the watermark is never dropped, and neither are its versions.
    #[must_use]
    pub fn with_ttl(self, ttl: Duration) -> Self {
        self.with_state_ttls([ttl])
    }
}

impl TemporalJoinState {
    /// The key of each row; [`NO_GROUP`] for a NULL on the right, which is the key of nothing.
    fn keys_of(&mut self, rows: &RecordBatch, is_left: bool) -> OperatorResult<Vec<u32>> {
        let join = &self.spec.join;
        let columns = key_columns(rows, if is_left { &join.left_keys } else { &join.right_keys })?;
        let mut keys = Vec::new();
        self.keys.intern(&columns, rows.num_rows(), &mut keys)?;
        if let (false, Some(nulls)) = (is_left, any_null(&columns, rows.num_rows())) {
            for (key, null) in keys.iter_mut().zip(nulls) {
                *key = if null { NO_GROUP } else { *key };
            }
        }
        let capacity = self.keys.capacity();
        self.versions.reserve_keys(capacity);
        self.waiting.resize_with(capacity, VecDeque::new);
        self.timers.resize(capacity, None);
        Ok(keys)
    }

    /// Lets the key be looked at when the watermark has reached `time`, if that is not to be sooner.
    fn register(&mut self, key: u32, time: i64) {
        let timer = &mut self.timers[key as usize];
        if timer.is_none_or(|registered| registered > time) {
            *timer = Some(time);
            self.by_time.push(Reverse((time, key)));
        }
    }

    fn hold(&mut self, rows: RecordBatch) -> OperatorResult<Vec<u32>> {
        let times = millis(rows.column(self.spec.left_time), LEFT_TIME)?;
        let keys = self.keys_of(&rows, true)?;
        let slots = self.left.add(rows)?;
        self.arrivals.resize(self.left.capacity(), 0);
        for ((slot, key), time) in slots.into_iter().zip(keys.iter().copied()).zip(times) {
            self.arrivals[slot as usize] = self.next_arrival;
            self.next_arrival += 1;
            let waiting = &mut self.waiting[key as usize];
            let at = waiting.partition_point(|(other, _)| *other <= time);
            waiting.insert(at, (time, slot));
            self.register(key, time);
        }
        Ok(keys)
    }

    fn take_versions(
        &mut self,
        rows: RecordBatch,
        deleted: &[bool],
        marks: &[VersionValidity],
        are_new: bool,
    ) -> OperatorResult<Vec<u32>> {
        let times = millis(rows.column(self.spec.right_time), RIGHT_TIME)?;
        let keys = self.keys_of(&rows, false)?;
        self.versions.add(rows, &keys, &times, deleted, marks)?;
        for (key, time) in keys.iter().zip(times).filter(|(key, _)| **key != NO_GROUP) {
            // One that is alone does not go, and its key may be put away.
            if are_new || self.versions.has_several_current(*key) {
                self.register(*key, time);
            }
        }
        Ok(keys)
    }

    /// The rows of a changelog that say what is now, and whether that is nothing.
    fn without_old_rows(&self, batch: RecordBatch) -> OperatorResult<(RecordBatch, Vec<bool>)> {
        if !self.spec.right_changelog {
            let rows = batch.num_rows();
            return Ok((batch, vec![false; rows]));
        }
        let last = batch.num_columns().saturating_sub(1);
        let kinds = batch.columns().get(last).and_then(|c| c.as_primitive_opt::<Int8Type>());
        let kinds = kinds.ok_or_else(|| missing_row_kind("a temporal join"))?.values().clone();
        let rows = batch.project(&(0..last).collect::<Vec<_>>())?;
        let kept = (0u32..).zip(kinds.iter()).filter(|(_, kind)| **kind != UPDATE_BEFORE);
        let kept = kept.map(|(row, _)| row).collect::<Vec<_>>();
        let deleted = kept.iter().map(|row| kinds[*row as usize] == DELETE).collect();
        Ok((take_record_batch(&rows, &UInt32Array::from(kept))?, deleted))
    }

    /// Looks at a key whose timer has come.
    fn fire(&mut self, key: u32, watermark: Timestamp, due: &mut TimerOutput) -> OperatorResult<()> {
        let waiting = &mut self.waiting[key as usize];
        let count = waiting.partition_point(|(time, _)| *time <= watermark);
        let mut rows = waiting.drain(..count).collect::<Vec<_>>();
        let next = waiting.front().map(|(time, _)| *time);
        rows.sort_unstable_by_key(|(_, slot)| self.arrivals[*slot as usize]);
        let users = self.users(&rows)?;
        for (row, (time, slot)) in rows.into_iter().enumerate() {
            let late = time <= self.watermark && !self.spec.left_changelog;
            let users = users.get(row).copied().unwrap_or_default();
            due.pairs.push(slot, self.versions.at(key, time, late, users));
        }
        let expiry = self.versions.expire(key, watermark, &mut due.expired);
        let next = next.into_iter().chain(expiry).min();
        self.timers[key as usize] = next;
        if let Some(next) = next {
            self.by_time.push(Reverse((next, key)));
        }
        if next.is_none() && self.versions.is_empty(key) {
            self.keys.remove(key);
        }
        Ok(())
    }

    /// For each row by how many more rows are joined by it; nothing if rows are never taken back.
    fn users(&self, rows: &[(i64, u32)]) -> OperatorResult<Vec<i32>> {
        if !self.spec.left_changelog || rows.is_empty() {
            return Ok(Vec::new());
        }
        let slots = rows.iter().map(|(_, slot)| *slot).collect::<Vec<_>>();
        let kinds = self.left.column(self.spec.join.left.len(), &slots)?;
        let kinds =
            kinds.as_primitive_opt::<Int8Type>().ok_or_else(|| missing_row_kind("a temporal join"))?;
        Ok(kinds
            .values()
            .iter()
            .map(|kind| if matches!(*kind, INSERT | UPDATE_AFTER) { 1 } else { -1 })
            .collect())
    }

    /// Emits what is due, and lets go of it.
    fn emit(&mut self, due: &mut TimerOutput, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        let TimerOutput { pairs, expired } = std::mem::take(due);
        let gone = pairs.left.clone();
        let outer = self.spec.join.kind == JoinKind::Left;
        let pairs = pairs.settle(
            &self.joined,
            outer,
            RowSource::Store(&self.left),
            RowSource::Store(&self.versions.rows),
        )?;
        if pairs.len() > 0 {
            let mut left = self.left.gather(&pairs.left)?;
            let kinds = if self.spec.left_changelog { left.pop() } else { None };
            let kinds = kinds.as_ref().and_then(|kinds| kinds.as_primitive_opt::<Int8Type>());
            let right = self.versions.rows.gather(&pairs.right)?;
            let kinds = kinds.map(|kinds| kinds.values().as_ref());
            out.emit(self.joined.batch(left, right, pairs.len(), kinds)?)?;
        }
        gone.into_iter().for_each(|slot| self.left.remove(slot));
        expired.into_iter().for_each(|slot| self.versions.rows.remove(slot));
        Ok(())
    }

    fn left_fingerprint(&self) -> String {
        let kinds = if self.spec.left_changelog { " with row kinds" } else { "" };
        fingerprint(&self.spec.join.left, &self.spec.join.left_keys) + kinds
    }

    /// Keeps the rows that wait, and the timers, of keys that stay.
    fn renumber_left(&mut self, keys: &Renumbering) -> OperatorResult<()> {
        keys.apply(&mut self.waiting);
        let slots = self.left.keep(self.waiting.iter_mut().flatten().map(|(_, slot)| slot))?;
        slots.apply(&mut self.arrivals);
        keys.apply(&mut self.timers);
        let timers = (0u32..).zip(&self.timers);
        self.by_time = timers.filter_map(|(key, time)| Some(Reverse(((*time)?, key)))).collect();
        Ok(())
    }

    /// Numbers the pending rows in `slots` by arrival, to store them. Only the order within a key matters.
    fn arrival_among(&self, slots: impl Iterator<Item = u32>) -> impl Fn(u32) -> i32 {
        let oldest = slots.map(|slot| self.arrivals[slot as usize]).min().unwrap_or_default();
        move |slot| i32::try_from(self.arrivals[slot as usize] - oldest).unwrap_or(i32::MAX)
    }

    /// Rows that waited come back in their order of arrival.
    fn hold_again(&mut self, stored: &[RecordBatch]) -> OperatorResult<()> {
        let stored = stored.iter().map(split_extra).collect::<OperatorResult<Vec<_>>>()?;
        let mut order = Vec::new();
        for (index, (_, arrivals)) in stored.iter().enumerate() {
            order.extend(arrivals.iter().enumerate().map(|(row, arrival)| (*arrival, (index, row))));
        }
        // Stable, for the sake of nothing but that a restore should give the same twice.
        order.sort_by_key(|(arrival, _)| *arrival);
        let batches = stored.iter().map(|(rows, _)| rows).collect::<Vec<_>>();
        for part in order.chunks(OUTPUT_ROWS) {
            let places = part.iter().map(|(_, place)| *place).collect::<Vec<_>>();
            self.hold(interleave_record_batch(&batches, &places)?)?;
        }
        Ok(())
    }
}

impl KeyedLogic for TemporalJoinState {
    fn states(&self) -> OperatorResult<Vec<KeyedStateDescriptor>> {
        let schema = changelog_schema(&self.spec.join.left, self.spec.left_changelog);
        let left = KeyedStateDescriptor {
            name: LEFT,
            fingerprint: self.left_fingerprint(),
            keys: self.spec.join.left_keys.clone(),
            schema: RowStore::stored_schema(&schema),
            layout: None,
        };
        Ok(self.versions.declared().into_iter().chain([left]).collect())
    }

    fn clear(&mut self) -> OperatorResult<()> {
        let join = &self.spec.join;
        self.keys = GroupTable::new(&key_types(&join.left, &join.left_keys))?;
        self.left = RowStore::new(&changelog_schema(&join.left, self.spec.left_changelog));
        self.versions.clear();
        (self.waiting, self.arrivals, self.timers) = (Vec::new(), Vec::new(), Vec::new());
        self.by_time = BinaryHeap::new();
        Ok(())
    }

    fn table(&self) -> &GroupTable {
        &self.keys
    }

    fn table_mut(&mut self) -> &mut GroupTable {
        &mut self.keys
    }

    fn key_columns(&self, input: usize) -> &[usize] {
        let join = &self.spec.join;
        if input == 0 { &join.left_keys } else { &join.right_keys }
    }

    fn rows_kept(&self) -> usize {
        self.left.len() + self.versions.rows.len()
    }

    fn bytes(&self, more: usize) -> usize {
        let keys = self.keys.capacity_with(more);
        self.keys.bytes(more)
            + self.versions.bytes(keys)
            + vector_bytes(&self.waiting, keys)
            + vector_bytes(&self.timers, keys)
            + self.by_time.capacity() * size_of::<(i64, u32)>()
            + self.left.len() * PENDING_ROW_BYTES
            + self.left.bytes()
            + vector_bytes(&self.arrivals, self.arrivals.len())
    }

    fn rows(&self, state: usize, ids: &[u32], owners: &mut Vec<u32>) -> OperatorResult<Vec<ArrayRef>> {
        if state < 2 {
            return self.versions.rows_of(state == 1, ids, owners);
        }
        let (mut slots, mut arrivals) = (Vec::new(), Vec::new());
        for (owner, id) in (0u32..).zip(ids) {
            let of_key = self.waiting[*id as usize].iter().map(|(_, slot)| *slot);
            slots.extend(of_key.clone());
            arrivals.extend(of_key.clone().map(self.arrival_among(of_key)));
            owners.resize(slots.len(), owner);
        }
        let mut columns = self.left.gather(&slots)?;
        columns.push(Arc::new(Int32Array::from(arrivals)));
        Ok(columns)
    }

    fn captured(&self, state: usize) -> Option<Vec<CapturedChunk>> {
        match state {
            0 => Some(self.versions.captured()),
            1 => None,
            _ => {
                let slots = self.waiting.iter().flatten().map(|(_, slot)| *slot);
                Some(self.left.capture(Some(&self.arrival_among(slots))))
            }
        }
    }

    fn add(&mut self, state: usize, rows: RecordBatch) -> OperatorResult<()> {
        if state == 2 {
            // The keys are known from here on, as are those of the other states.
            self.keys_of(&rows, true)?;
            self.added.push(rows);
            return Ok(());
        }
        // What is stored was newest once.
        let last_rows = std::mem::take(&mut self.versions.last_rows);
        let stored = self.versions.stored(state == 1, &rows)?;
        self.take_versions(stored.rows, &stored.deleted, &stored.marks, false)?;
        self.versions.last_rows = last_rows;
        Ok(())
    }

    fn settle(&mut self) -> OperatorResult<()> {
        let added = std::mem::take(&mut self.added);
        self.hold_again(&added)
    }

    fn is_settled(&self) -> bool {
        self.added.is_empty()
    }

    fn forget(&mut self, ids: &[u32]) {
        for id in ids {
            let waiting = std::mem::take(&mut self.waiting[*id as usize]);
            waiting.iter().for_each(|(_, slot)| self.left.remove(*slot));
            self.versions.forget(*id);
            self.timers[*id as usize] = None;
        }
        self.keys.remove_all(ids);
    }

    fn compact(&mut self) -> OperatorResult<()> {
        self.left.compact()?;
        self.versions.rows.compact()
    }

    fn has_pending_rows(&self, id: u32) -> bool {
        !self.waiting[id as usize].is_empty()
    }

    fn is_bound(&self, id: u32) -> bool {
        let rows = self.waiting[id as usize].len() + self.versions.count(id);
        self.timers[id as usize].is_some() && rows > MAX_SPILLED_PENDING_ROWS
    }

    fn due(&self, id: u32) -> Timestamp {
        self.timers[id as usize].unwrap_or(Timestamp::MAX)
    }

    fn renumber(&mut self, keys: &Renumbering) -> OperatorResult<()> {
        self.versions.renumber(keys)?;
        self.renumber_left(keys)
    }

    fn watermark(&mut self) -> Option<&mut Timestamp> {
        Some(&mut self.watermark)
    }

    fn on_batch(
        &mut self,
        input: usize,
        batch: RecordBatch,
        used: &mut LastAccess,
        _out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        if input == 0 {
            used.touch(0, &self.hold(batch)?);
            return Ok(());
        }
        let (rows, deleted) = self.without_old_rows(batch)?;
        let known = self.right_watermark.max(self.watermark);
        // A late version counts for all rows that still wait.
        let waiting = if self.spec.left_changelog { self.watermark } else { MIN_WATERMARK };
        let behind = |deleted: &bool| VersionValidity::behind(if *deleted { known } else { waiting });
        let marks = deleted.iter().map(behind).collect::<Vec<_>>();
        let keys = self.take_versions(rows, &deleted, &marks, true)?;
        used.touch(0, &keys);
        Ok(())
    }

    fn on_input_watermark(&mut self, input: usize, watermark: Timestamp) {
        if input == 1 {
            self.right_watermark = watermark;
        }
    }

    fn on_watermark(
        &mut self,
        watermark: Timestamp,
        used: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let mut due = TimerOutput::default();
        while let Some(Reverse((time, key))) = self.by_time.peek().copied() {
            if time > watermark {
                break;
            }
            self.by_time.pop();
            if self.timers.get(key as usize) != Some(&Some(time)) {
                continue;
            }
            used.touch(0, &[key]);
            self.fire(key, watermark, &mut due)?;
            if due.pairs.len() >= OUTPUT_ROWS {
                self.emit(&mut due, out)?;
            }
        }
        self.emit(&mut due, out)?;
        self.watermark = self.watermark.max(watermark);
        Ok(())
    }
}

#[deprecated(note = "renamed to `TemporalJoinState`")]
#[doc(hidden)]
pub use self::TemporalJoinState as Temporal;
