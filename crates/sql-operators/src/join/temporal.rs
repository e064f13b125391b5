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
//! - A right-side deletion does not affect left rows whose time is at or before the right watermark at the
//!   deletion's arrival, however long those rows wait for the left watermark.
//! - If the left input is updating, a retraction is joined with the same version as the original row: later
//!   versions do not apply to it, and that version is retained for it.

use std::cmp::Reverse;
use std::collections::binary_heap::PeekMut;
use std::collections::{BinaryHeap, VecDeque};
use std::time::Duration;

use arrow::array::{ArrayRef, AsArray, RecordBatch, UInt32Array};
use arrow::compute::{interleave_record_batch, take_record_batch};
use arrow::datatypes::Int8Type;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::bad_rows::BadRows;
use streamkeeper_dataflow::api::operator::Output;
use streamkeeper_dataflow::base::read_ahead::{self, PREFETCH_ROWS, from_here, read_ahead, read_ahead_by};
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_sql_expr::spec::{JoinKind, TemporalJoinSpec};
use streamkeeper_types::row_kind::{DELETE, INSERT, UPDATE_AFTER, UPDATE_BEFORE};

use super::output::{
    Candidates, JoinOutputBuilder, OUTPUT_ROWS, RowSource, key_types, placeholder_key_table, rows_with_null,
};
use super::row_store::{CapturedChunk, RowStore, split_extra};
use super::state::{fingerprint, millis};
use super::versions::{VersionValidity, Versions};
use crate::calc::changelog_schema;
use crate::keyed::{
    KeyedLogic, KeyedOperator, KeyedStateDescriptor, KeyedStorage, LastAccess, MAX_SPILLED_PENDING_ROWS,
};
use crate::keys::{GroupTable, NO_GROUP, key_columns};
use crate::row_kinds::missing_row_kind;

const LEFT_STATE: &str = "left";
const LEFT_TIME_LABEL: &str = "the event time of the left input of a temporal join";
const RIGHT_TIME_LABEL: &str = "the event time of the right input of a temporal join";
/// The approximate memory of a row's entry in its key's queue. A queue allocates at least four entries.
const PENDING_ROW_BYTES: usize = 48;

/// Operator that joins rows with a versioned table.
pub type TemporalJoin = KeyedOperator<TemporalJoinState>;

/// State and logic of a [`TemporalJoin`].
pub struct TemporalJoinState {
    spec: TemporalJoinSpec,
    output_builder: JoinOutputBuilder,
    keys: GroupTable,
    versions: Versions,
    /// The pending left rows, with their row kinds if the input is a changelog.
    left: RowStore,
    /// By key: the times and slots of its pending rows, in ascending order.
    pending: Vec<VecDeque<(i64, u32)>>,
    /// By slot: the arrival sequence number of a pending row.
    arrivals: Vec<u64>,
    next_arrival: u64,
    /// By key: the time at which the key's timer fires.
    timers: Vec<Option<i64>>,
    /// All timers, earliest first. It may contain stale entries for rescheduled timers.
    by_time: BinaryHeap<Reverse<(i64, u32)>>,
    watermark: Timestamp,
    /// The watermark of the right input alone.
    right_watermark: Timestamp,
    /// Restored or reloaded left rows that wait for [`KeyedLogic::settle`].
    unsettled_left_rows: Vec<RecordBatch>,
}

/// The row pairs to emit when timers fire, and the versions that expire as a result.
#[derive(Default)]
struct TimerOutput {
    pairs: Candidates,
    expired: Vec<u32>,
}

impl TemporalJoin {
    /// Creates an event-time temporal join.
    pub fn new(spec: TemporalJoinSpec) -> Self {
        let join = &spec.join;
        Self::from_logic(TemporalJoinState {
            output_builder: JoinOutputBuilder::new(join, spec.left_changelog),
            keys: placeholder_key_table(),
            versions: Versions::new(&join.right, &join.right_keys, spec.last_rows),
            left: RowStore::new(&changelog_schema(&join.left, spec.left_changelog)),
            pending: Vec::new(),
            arrivals: Vec::new(),
            next_arrival: 0,
            timers: Vec::new(),
            by_time: BinaryHeap::new(),
            watermark: MIN_WATERMARK,
            right_watermark: MIN_WATERMARK,
            unsettled_left_rows: Vec::new(),
            spec,
        })
    }

    /// Sets the state TTL of a key's versions. Rows of both inputs renew the TTL, and zero disables it. A
    /// left row that waits for the watermark never expires, and neither do the versions of its key.
    #[must_use]
    pub fn with_ttl(self, ttl: Duration) -> Self {
        self.with_state_ttls([ttl])
    }
}

impl TemporalJoinState {
    /// The key id of each row. A right row with a NULL key matches nothing, and gets [`NO_GROUP`].
    fn intern_keys(&mut self, rows: &RecordBatch, is_left: bool) -> OperatorResult<Vec<u32>> {
        let join = &self.spec.join;
        let columns = key_columns(rows, if is_left { &join.left_keys } else { &join.right_keys })?;
        let mut keys = Vec::new();
        self.keys.intern(&columns, rows.num_rows(), &mut keys)?;
        if let Some(nulls) = rows_with_null(&columns, rows.num_rows())
            && !is_left
        {
            for (key, null) in keys.iter_mut().zip(nulls) {
                *key = if null { NO_GROUP } else { *key };
            }
        }

        let capacity = self.keys.capacity();
        self.versions.reserve_keys(capacity);
        self.pending.resize_with(capacity, VecDeque::new);
        self.timers.resize(capacity, None);
        Ok(keys)
    }

    /// Sets the key's timer to `time`, unless it is already set to fire earlier.
    fn register_timer(&mut self, key: u32, time: i64) {
        let timer = &mut self.timers[key as usize];
        if timer.is_none_or(|registered| registered > time) {
            *timer = Some(time);
            self.by_time.push(Reverse((time, key)));
        }
    }

    /// Pops up to [`PREFETCH_ROWS`] timers that are due, and returns their times and keys. Some may be stale.
    fn pop_due_timers(&mut self, watermark: Timestamp) -> (Vec<i64>, Vec<u32>) {
        let pop_due = || {
            let first = self.by_time.peek_mut().filter(|first| first.0.0 <= watermark)?;
            Some(PeekMut::pop(first).0)
        };
        std::iter::from_fn(pop_due).take(PREFETCH_ROWS).unzip()
    }

    /// Prefetches the timers and the buffered left rows of these keys.
    fn prefetch_pending(&self, keys: &[u32]) {
        read_ahead(&self.timers, read_ahead::places(keys));
        read_ahead_by(&self.pending, read_ahead::places(keys), VecDeque::len);
        read_ahead_by(&self.pending, read_ahead::places(keys), |rows| rows.front().copied());
    }

    fn buffer_left(&mut self, rows: RecordBatch) -> OperatorResult<Vec<u32>> {
        let times = millis(rows.column(self.spec.left_time), LEFT_TIME_LABEL)?;
        let keys = self.intern_keys(&rows, true)?;
        let slots = self.left.add(rows)?;
        self.arrivals.resize(self.left.capacity(), 0);
        for (row, (slot, time)) in slots.into_iter().zip(times).enumerate() {
            if let Some(keys) = from_here(&keys, row) {
                self.prefetch_pending(keys);
            }

            let key = keys[row];
            self.arrivals[slot as usize] = self.next_arrival;
            self.next_arrival += 1;
            let pending = &mut self.pending[key as usize];
            let at = pending.partition_point(|(other, _)| *other <= time);
            pending.insert(at, (time, slot));
            self.register_timer(key, time);
        }
        Ok(keys)
    }

    fn add_versions(
        &mut self,
        rows: RecordBatch,
        deleted: &[bool],
        validity: &[VersionValidity],
        are_new: bool,
    ) -> OperatorResult<Vec<u32>> {
        let times = millis(rows.column(self.spec.right_time), RIGHT_TIME_LABEL)?;
        let keys = self.intern_keys(&rows, false)?;
        self.versions.add(rows, &keys, &times, deleted, validity)?;

        for (key, time) in keys.iter().zip(times).filter(|(key, _)| **key != NO_GROUP) {
            // A key's only version never expires. A single restored version therefore needs no timer, and its
            // key may be spilled.
            if are_new || self.versions.has_several_current(*key) {
                self.register_timer(*key, time);
            }
        }
        Ok(keys)
    }

    /// Drops the `-U` rows of a right batch. Returns the other rows, and whether each is a deletion.
    fn without_update_before(&self, batch: RecordBatch) -> OperatorResult<(RecordBatch, Vec<bool>)> {
        if !self.spec.right_changelog {
            let rows = batch.num_rows();
            return Ok((batch, vec![false; rows]));
        }

        let kind_column = batch.num_columns().saturating_sub(1);
        let kinds = batch.columns().get(kind_column).and_then(|c| c.as_primitive_opt::<Int8Type>());
        let kinds = kinds.ok_or_else(|| missing_row_kind("a temporal join"))?.values().clone();
        let rows = batch.project(&(0..kind_column).collect::<Vec<_>>())?;

        let retained_rows = (0u32..).zip(kinds.iter()).filter(|(_, kind)| **kind != UPDATE_BEFORE);
        let retained_rows = retained_rows.map(|(row, _)| row).collect::<Vec<_>>();
        let deleted = retained_rows.iter().map(|row| kinds[*row as usize] == DELETE).collect();
        Ok((take_record_batch(&rows, &UInt32Array::from(retained_rows))?, deleted))
    }

    /// Fires a key's timer: joins its due left rows, and expires its old versions.
    fn fire_timer(&mut self, key: u32, watermark: Timestamp, output: &mut TimerOutput) -> OperatorResult<()> {
        let pending = &mut self.pending[key as usize];
        let count = pending.partition_point(|(time, _)| *time <= watermark);
        let mut rows = pending.drain(..count).collect::<Vec<_>>();
        let next_timer = pending.front().map(|(time, _)| *time);
        rows.sort_unstable_by_key(|(_, slot)| self.arrivals[*slot as usize]);

        let ref_deltas = self.ref_deltas(&rows)?;
        for (row, (time, slot)) in rows.into_iter().enumerate() {
            let late = time <= self.watermark && !self.spec.left_changelog;
            let ref_delta = ref_deltas.get(row).copied().unwrap_or_default();
            output.pairs.push(slot, self.versions.version_at(key, time, late, ref_delta));
        }

        let expiry = self.versions.expire(key, watermark, &mut output.expired);
        let next_timer = next_timer.into_iter().chain(expiry).min();
        self.timers[key as usize] = next_timer;
        if let Some(next_timer) = next_timer {
            self.by_time.push(Reverse((next_timer, key)));
        }
        if next_timer.is_none() && self.versions.is_empty(key) {
            self.keys.remove(key);
        }
        Ok(())
    }

    /// How each row changes the reference count of its version. The result is empty for insert-only input.
    fn ref_deltas(&self, rows: &[(i64, u32)]) -> OperatorResult<Vec<i32>> {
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

    /// Emits the joined rows, then frees the left rows and the expired versions.
    fn emit(&mut self, due: &mut TimerOutput, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        let TimerOutput { pairs, expired } = std::mem::take(due);
        let left_slots = pairs.left.clone();
        let outer = self.spec.join.kind == JoinKind::Left;
        let pairs = pairs.apply_condition(
            &self.output_builder,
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
            out.emit(self.output_builder.build_batch(left, right, pairs.len(), kinds)?)?;
        }

        left_slots.into_iter().for_each(|slot| self.left.remove(slot));
        expired.into_iter().for_each(|slot| self.versions.rows.remove(slot));
        Ok(())
    }

    fn left_fingerprint(&self) -> String {
        let kinds = if self.spec.left_changelog { " with row kinds" } else { "" };
        fingerprint(&self.spec.join.left, &self.spec.join.left_keys) + kinds
    }

    /// Moves the pending rows and timers of the remaining keys to their new ids.
    fn renumber_left(&mut self, keys: &Renumbering) -> OperatorResult<()> {
        keys.apply(&mut self.pending);
        let slots = self.left.retain_slots(self.pending.iter_mut().flatten().map(|(_, slot)| slot))?;
        slots.apply(&mut self.arrivals);
        keys.apply(&mut self.timers);
        let timers = (0u32..).zip(&self.timers);
        self.by_time = timers.filter_map(|(key, time)| Some(Reverse(((*time)?, key)))).collect();
        Ok(())
    }

    /// Returns a function that maps a slot to the arrival number to checkpoint, counted from the oldest row
    /// in `slots`. Only the order within a key matters.
    fn relative_arrivals(&self, slots: impl Iterator<Item = u32>) -> impl Fn(u32) -> i32 {
        let oldest = slots.map(|slot| self.arrivals[slot as usize]).min().unwrap_or_default();
        move |slot| i32::try_from(self.arrivals[slot as usize] - oldest).unwrap_or(i32::MAX)
    }

    /// Buffers restored left rows in their original arrival order.
    fn buffer_restored_left(&mut self, stored: &[RecordBatch]) -> OperatorResult<()> {
        let stored = stored.iter().map(split_extra).collect::<OperatorResult<Vec<_>>>()?;
        let mut order = Vec::new();
        for (index, (_, arrivals)) in stored.iter().enumerate() {
            order.extend(arrivals.iter().enumerate().map(|(row, arrival)| (*arrival, (index, row))));
        }
        // A stable sort makes the restore deterministic.
        order.sort_by_key(|(arrival, _)| *arrival);
        let batches = stored.iter().map(|(rows, _)| rows).collect::<Vec<_>>();
        for part in order.chunks(OUTPUT_ROWS) {
            let positions = part.iter().map(|(_, position)| *position).collect::<Vec<_>>();
            self.buffer_left(interleave_record_batch(&batches, &positions)?)?;
        }
        Ok(())
    }
}

impl KeyedStorage for TemporalJoinState {
    fn table(&self) -> &GroupTable {
        &self.keys
    }

    fn table_mut(&mut self) -> &mut GroupTable {
        &mut self.keys
    }

    fn states(&self) -> OperatorResult<Vec<KeyedStateDescriptor>> {
        let schema = changelog_schema(&self.spec.join.left, self.spec.left_changelog);
        let left = KeyedStateDescriptor {
            name: LEFT_STATE,
            fingerprint: self.left_fingerprint(),
            keys: self.spec.join.left_keys.clone(),
            schema: RowStore::stored_schema(&schema),
            layout: None,
        };
        Ok(self.versions.descriptors().into_iter().chain([left]).collect())
    }

    fn clear(&mut self) -> OperatorResult<()> {
        let join = &self.spec.join;
        self.keys = GroupTable::new(&key_types(&join.left, &join.left_keys))?;
        self.left = RowStore::new(&changelog_schema(&join.left, self.spec.left_changelog));
        self.versions.clear();
        (self.pending, self.arrivals, self.timers) = (Vec::new(), Vec::new(), Vec::new());
        self.by_time = BinaryHeap::new();
        Ok(())
    }

    fn key_columns(&self, input: usize) -> &[usize] {
        let join = &self.spec.join;
        if input == 0 { &join.left_keys } else { &join.right_keys }
    }

    fn rows_kept(&self) -> usize {
        self.left.len() + self.versions.rows.len()
    }

    fn bytes(&self, extra_keys: usize) -> usize {
        let keys = self.keys.capacity_with(extra_keys);
        self.keys.bytes(extra_keys)
            + self.versions.memory_bytes(keys)
            + vector_bytes(&self.pending, keys)
            + vector_bytes(&self.timers, keys)
            + self.by_time.capacity() * size_of::<(i64, u32)>()
            + self.left.len() * PENDING_ROW_BYTES
            + self.left.memory_bytes()
            + vector_bytes(&self.arrivals, self.arrivals.len())
    }

    fn rows(&self, state: usize, ids: &[u32], owners: &mut Vec<u32>) -> OperatorResult<Vec<ArrayRef>> {
        if state < 2 {
            return self.versions.export_rows(state == 1, ids, owners);
        }

        self.left.export_numbered(ids, owners, |key| {
            let slots = self.pending[key as usize].iter().map(|(_, slot)| *slot);
            let arrival = self.relative_arrivals(slots.clone());
            slots.map(move |slot| (slot, arrival(slot)))
        })
    }

    fn captured(&self, state: usize) -> Option<Vec<CapturedChunk>> {
        match state {
            0 => Some(self.versions.capture_rows()),
            1 => None,
            _ => {
                let slots = self.pending.iter().flatten().map(|(_, slot)| *slot);
                Some(self.left.capture(Some(&self.relative_arrivals(slots))))
            }
        }
    }

    fn add(&mut self, state: usize, rows: RecordBatch) -> OperatorResult<()> {
        if state == 2 {
            // Intern the keys now, as for the other states.
            self.intern_keys(&rows, true)?;
            self.unsettled_left_rows.push(rows);
            return Ok(());
        }

        // Disable the discarding of out-of-order rows while loading: each stored version was once the newest.
        let discards_older_rows = std::mem::take(&mut self.versions.discards_older_rows);
        let stored = self.versions.decode(state == 1, &rows)?;
        self.add_versions(stored.rows, &stored.deleted, &stored.validity, false)?;
        self.versions.discards_older_rows = discards_older_rows;
        Ok(())
    }

    fn forget(&mut self, ids: &[u32]) {
        for id in ids {
            let pending = std::mem::take(&mut self.pending[*id as usize]);
            pending.iter().for_each(|(_, slot)| self.left.remove(*slot));
            self.versions.remove_key(*id);
            self.timers[*id as usize] = None;
        }
        self.keys.remove_all(ids);
    }

    fn compact(&mut self) -> OperatorResult<()> {
        self.left.compact()?;
        self.versions.rows.compact()
    }

    fn renumber(&mut self, keys: &Renumbering) -> OperatorResult<()> {
        self.versions.renumber(keys)?;
        self.renumber_left(keys)
    }
}

impl KeyedLogic for TemporalJoinState {
    fn set_bad_rows(&mut self, bad_rows: BadRows) {
        self.output_builder.bad_rows = bad_rows;
    }

    fn settle(&mut self) -> OperatorResult<()> {
        let unsettled = std::mem::take(&mut self.unsettled_left_rows);
        self.buffer_restored_left(&unsettled)
    }

    fn is_settled(&self) -> bool {
        self.unsettled_left_rows.is_empty()
    }

    fn has_pending_rows(&self, id: u32) -> bool {
        !self.pending[id as usize].is_empty()
    }

    fn is_bound(&self, id: u32) -> bool {
        let rows = self.pending[id as usize].len() + self.versions.version_count(id);
        self.timers[id as usize].is_some() && rows > MAX_SPILLED_PENDING_ROWS
    }

    fn due(&self, id: u32) -> Timestamp {
        self.timers[id as usize].unwrap_or(Timestamp::MAX)
    }

    fn watermark(&mut self) -> Option<&mut Timestamp> {
        Some(&mut self.watermark)
    }

    fn on_batch(
        &mut self,
        input: usize,
        batch: RecordBatch,
        access: &mut LastAccess,
        _out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        if input == 0 {
            access.touch(0, &self.buffer_left(batch)?);
            return Ok(());
        }

        let (rows, deleted) = self.without_update_before(batch)?;
        let deletions_after = self.right_watermark.max(self.watermark);
        // With an insert-only left input, a late version still applies to all pending left rows.
        let versions_after = if self.spec.left_changelog { self.watermark } else { MIN_WATERMARK };
        let validity_of =
            |deleted: &bool| VersionValidity::after(if *deleted { deletions_after } else { versions_after });
        let validity = deleted.iter().map(validity_of).collect::<Vec<_>>();
        let keys = self.add_versions(rows, &deleted, &validity, true)?;
        access.touch(0, &keys);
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
        access: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let mut due = TimerOutput::default();
        // A timer that fires only registers timers after the watermark, so several can be popped at a time.
        loop {
            let (times, keys) = self.pop_due_timers(watermark);
            if keys.is_empty() {
                break;
            }

            self.prefetch_pending(&keys);
            self.versions.prefetch(&keys);
            for (time, key) in times.into_iter().zip(keys) {
                if self.timers.get(key as usize) != Some(&Some(time)) {
                    continue;
                }

                access.touch(0, &[key]);
                self.fire_timer(key, watermark, &mut due)?;
                if due.pairs.len() >= OUTPUT_ROWS {
                    self.emit(&mut due, out)?;
                }
            }
        }
        self.emit(&mut due, out)?;
        self.watermark = self.watermark.max(watermark);
        Ok(())
    }
}
