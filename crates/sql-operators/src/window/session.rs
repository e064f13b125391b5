//! Session windows: [`SessionSet`] tracks the open sessions, and [`SessionAggregateState`] aggregates them.
//!
//! Invariant: the open sessions of a key neither overlap nor touch. A row that overlaps or touches several
//! sessions merges them.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, Int64Array, RecordBatch, UInt32Array};
use arrow::compute::take_record_batch;
use arrow::datatypes::Int64Type;
use streamkeeper_dataflow::api::operator::{OperatorContext, Output};
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::monitoring::metrics::TaskMetrics;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::spec::WindowAggregateSpec;

use super::assign::LocalClock;
use super::pane::{OUTPUT_ROWS, PaneConfig};
use crate::aggregate::Aggregates;
use crate::join::placeholder_key_table;
use crate::keyed::containers::list_by_key;
use crate::keyed::{KeyedLogic, KeyedStateDescriptor, KeyedStorage, LastAccess};
use crate::keys::{GroupTable, key_columns};

const STATE: &str = "session-aggs";
/// Approximate size of an open session's entries in the key index and the timers.
const SESSION_BYTES: usize = 64;

/// An open session `[start, end)`, and the slot of its state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Session {
    pub(super) start: i64,
    pub(super) end: i64,
    pub(super) slot: u32,
    /// The sequence number of the session's last change. Sessions are merged in this order, which affects
    /// functions such as LISTAGG.
    last_change: u32,
}

/// The open sessions of all keys.
#[derive(Debug, Default)]
pub(super) struct SessionSet {
    /// The sessions of each key, sorted by start, and therefore also by end.
    by_key: Vec<VecDeque<Session>>,
    change_count: u32,
    /// The `(timer, key)` pair of every key with an open session. A timer is no later than the end of the
    /// key's first session. It is rescheduled only once it is due, so a row that extends a session does not
    /// touch the tree.
    timers: BTreeSet<(i64, u32)>,
    /// Each key's timer, if it has an open session.
    timer_by_key: Vec<i64>,
    len: usize,
    free_slots: Vec<u32>,
    slot_count: u32,
}

impl SessionSet {
    /// One past the highest slot.
    pub(super) fn slot_count(&self) -> usize {
        self.slot_count as usize
    }

    /// Adds `[start, end)` to the sessions of a key, and returns the slot of the resulting session. Returns
    /// `None` if the interval is `late` and joins no open session. Merged slots are pushed to `merged` as
    /// `(from, into)`, and can be reused only after [`SessionSet::release`].
    pub(super) fn assign(
        &mut self,
        key: u32,
        start: i64,
        end: i64,
        late: bool,
        merged: &mut Vec<(u32, u32)>,
    ) -> Option<u32> {
        if key as usize >= self.by_key.len() {
            self.by_key.resize_with(key as usize + 1, VecDeque::new);
            self.timer_by_key.resize(key as usize + 1, 0);
        }

        let sessions = &mut self.by_key[key as usize];
        if sessions.len() == 1 && sessions[0].start <= start && end <= sessions[0].end {
            return Some(sessions[0].slot);
        }

        let first = sessions.partition_point(|session| {
            streamkeeper_sql_expr::work::count(1);
            session.end < start
        });
        let count = sessions.range(first..).take_while(|session| session.start <= end).count();
        if count == 0 && late {
            return None;
        }

        self.change_count = self.change_count.wrapping_add(1);
        let mut combined = Session { start, end, slot: 0, last_change: self.change_count };
        for session in sessions.range(first..first + count) {
            (combined.start, combined.end) =
                (combined.start.min(session.start), combined.end.max(session.end));
        }

        self.len = self.len + 1 - count;
        if count == 0 {
            let timer = &mut self.timer_by_key[key as usize];
            if sessions.is_empty() || end < *timer {
                self.timers.remove(&(std::mem::replace(timer, end), key));
                self.timers.insert((end, key));
            }
            combined.slot = self.free_slots.pop().unwrap_or_else(|| {
                self.slot_count += 1;
                self.slot_count - 1
            });
            sessions.insert(first, combined);
        } else {
            if count > 1 {
                let mut touched = Vec::from_iter(sessions.range(first..first + count).copied());
                touched.sort_by_key(|session| session.last_change);
                merged.extend(touched[1..].iter().map(|session| (session.slot, touched[0].slot)));
                sessions.drain(first + 1..first + count);
                sessions[first].slot = touched[0].slot;
            }
            combined.slot = sessions[first].slot;
            sessions[first] = combined;
        }
        Some(combined.slot)
    }

    /// Frees a slot for reuse.
    pub(super) fn release(&mut self, slot: u32) {
        self.free_slots.push(slot);
    }

    /// Retains the sessions of the surviving keys, and returns the renumbering of their slots.
    pub(super) fn renumber(&mut self, keys: &Renumbering) -> Renumbering {
        keys.apply(&mut self.by_key);
        keys.apply(&mut self.timer_by_key);

        let mut is_retained = vec![false; self.slot_count()];
        self.by_key.iter().flatten().for_each(|session| is_retained[session.slot as usize] = true);
        let slots = Renumbering::new(is_retained);
        for session in self.by_key.iter_mut().flatten() {
            session.slot = slots.get(session.slot).unwrap_or(session.slot);
        }

        let timers = std::mem::take(&mut self.timers).into_iter();
        self.timers = timers.filter_map(|(timer, key)| Some((timer, keys.get(key)?))).collect();
        self.len = slots.len();
        self.free_slots = Vec::new();
        self.slot_count = slots.len() as u32;
        slots
    }

    /// Removes the session that ends first, if `is_due` returns `true` for its end. Returns its key, the
    /// session, and whether it was the key's last session.
    pub(super) fn pop_due(&mut self, is_due: impl Fn(i64) -> bool) -> Option<(u32, Session, bool)> {
        loop {
            let (timer, key) = *self.timers.first().filter(|first| is_due(first.0))?;
            self.timers.pop_first();
            let sessions = &mut self.by_key[key as usize];
            let ended = if sessions.front()?.end == timer { sessions.pop_front() } else { None };
            if let Some(next) = sessions.front() {
                self.timer_by_key[key as usize] = next.end;
                self.timers.insert((next.end, key));
            }
            if let Some(session) = ended {
                self.len -= 1;
                return Some((key, session, sessions.is_empty()));
            }
        }
    }

    /// The open sessions of a key, in the order in which they must be restored.
    pub(super) fn sessions_of_key(&self, key: u32) -> Vec<Session> {
        let mut sessions = Vec::from_iter(self.by_key.get(key as usize).into_iter().flatten().copied());
        sessions.sort_by_key(|session| session.last_change);
        sessions
    }

    /// The end of a key's first session, if it has one.
    pub(super) fn first_end(&self, key: u32) -> Option<i64> {
        Some(self.by_key.get(key as usize)?.front()?.end)
    }

    /// Removes and returns the sessions of a key.
    pub(super) fn remove_key(&mut self, key: u32) -> VecDeque<Session> {
        let sessions = self.by_key.get_mut(key as usize).map(std::mem::take).unwrap_or_default();
        if !sessions.is_empty() {
            self.timers.remove(&(self.timer_by_key[key as usize], key));
        }
        self.len -= sessions.len();
        self.free_slots.extend(sessions.iter().map(|session| session.slot));
        sessions
    }

    /// How many sessions are open.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// The approximate memory usage of the open sessions.
    pub(super) fn memory_bytes(&self) -> usize {
        vector_bytes(&self.by_key, self.by_key.len())
            + vector_bytes(&self.timer_by_key, self.timer_by_key.len())
            + self.len() * SESSION_BYTES
    }
}

/// Replaces each slot with the one that it was finally merged into.
pub(super) fn resolve_merged_slots(slots: &mut [u32], merged: &[(u32, u32)]) {
    if merged.is_empty() {
        return;
    }

    let mut final_slots =
        merged.iter().copied().collect::<hashbrown::HashMap<u32, u32, foldhash::fast::RandomState>>();
    for (from, to) in merged.iter().rev() {
        let last = final_slots.get(to).copied().unwrap_or(*to);
        final_slots.insert(*from, last);
    }

    for slot in slots {
        if let Some(last) = final_slots.get(slot) {
            *slot = *last;
        }
    }
}

/// Window aggregation by SESSION.
pub(super) struct SessionAggregateState {
    config: PaneConfig,
    /// Key columns of the input.
    keys: Vec<usize>,
    gap_ms: i64,
    clock: LocalClock,
    time_name: String,
    metrics: Arc<TaskMetrics>,
    table: GroupTable,
    open_sessions: SessionSet,
    aggregates: Aggregates,
    watermark: Timestamp,
}

impl SessionAggregateState {
    pub(super) fn new(
        spec: &WindowAggregateSpec,
        column: usize,
        time_zone: Option<&str>,
        gap_ms: i64,
    ) -> OperatorResult<Self> {
        if gap_ms <= 0 {
            return Err(OperatorError::fatal("the gap of a session window must be positive"));
        }
        Ok(Self {
            config: PaneConfig::new(spec, &[column])?,
            keys: spec.keys.clone(),
            gap_ms,
            clock: LocalClock::new(time_zone)?,
            time_name: spec.input[column].name.clone(),
            metrics: Arc::default(),
            table: placeholder_key_table(),
            open_sessions: SessionSet::default(),
            aggregates: Aggregates::default(),
            watermark: MIN_WATERMARK,
        })
    }
}

impl KeyedStorage for SessionAggregateState {
    fn table(&self) -> &GroupTable {
        &self.table
    }

    fn table_mut(&mut self) -> &mut GroupTable {
        &mut self.table
    }

    fn states(&self) -> OperatorResult<Vec<KeyedStateDescriptor>> {
        let PaneConfig { layout, state_keys, .. } = &self.config;
        Ok(vec![KeyedStateDescriptor::for_accumulators(STATE, layout.clone(), state_keys.clone())])
    }

    fn clear(&mut self) -> OperatorResult<()> {
        (self.table, self.aggregates) = (self.config.new_table()?, self.config.new_aggregates()?);
        self.open_sessions = SessionSet::default();
        Ok(())
    }

    fn key_columns(&self, _input: usize) -> &[usize] {
        &self.keys
    }

    fn rows_kept(&self) -> usize {
        self.open_sessions.len()
    }

    fn bytes(&self, extra_keys: usize) -> usize {
        self.table.bytes(extra_keys)
            + self.open_sessions.memory_bytes()
            + self.aggregates.memory_bytes(self.open_sessions.slot_count() + extra_keys)
    }

    fn rows(&self, _state: usize, ids: &[u32], owners: &mut Vec<u32>) -> OperatorResult<Vec<ArrayRef>> {
        let open = list_by_key(ids, owners, |key| {
            self.open_sessions.sessions_of_key(key).into_iter().map(move |session| (key, session))
        });
        let keys: Vec<u32> = open.iter().map(|(key, _)| *key).collect();
        let slots: Vec<u32> = open.iter().map(|(_, session)| session.slot).collect();

        let column = |pick: fn(&Session) -> i64| -> ArrayRef {
            Arc::new(Int64Array::from_iter_values(open.iter().map(|(_, session)| pick(session))))
        };
        let mut columns = vec![column(|_| 0), column(|s| s.start), column(|s| s.end)];
        columns.extend(self.table.key_columns(&keys)?);
        columns.extend(self.aggregates.state(&slots)?);
        Ok(columns)
    }

    fn add(&mut self, _state: usize, rows: RecordBatch) -> OperatorResult<()> {
        let mut ids = Vec::new();
        self.table.intern(&key_columns(&rows, &self.config.state_keys)?, rows.num_rows(), &mut ids)?;

        let starts = rows.column(1).as_primitive::<Int64Type>().values();
        let ends = rows.column(2).as_primitive::<Int64Type>().values();
        let mut slots = Vec::with_capacity(ids.len());
        for ((key, start), end) in ids.iter().zip(starts).zip(ends) {
            let slot = self.open_sessions.assign(*key, *start, *end, false, &mut Vec::new());
            slots.push(slot.ok_or_else(|| OperatorError::fatal("a restored session was late"))?);
        }

        let state = &rows.columns()[self.config.state_columns()];
        self.aggregates.merge(self.open_sessions.slot_count(), &slots, state)
    }

    fn forget(&mut self, ids: &[u32]) {
        for id in ids {
            self.open_sessions.remove_key(*id).iter().for_each(|session| self.aggregates.reset(session.slot));
        }
        self.table.remove_all(ids);
    }

    fn renumber(&mut self, keys: &Renumbering) -> OperatorResult<()> {
        self.aggregates.renumber(&self.open_sessions.renumber(keys))
    }
}

impl KeyedLogic for SessionAggregateState {
    fn due(&self, id: u32) -> Timestamp {
        self.open_sessions.first_end(id).map_or(Timestamp::MAX, |end| self.clock.fires_at(end))
    }

    fn watermark(&mut self) -> Option<&mut Timestamp> {
        Some(&mut self.watermark)
    }

    fn adopt(&mut self, context: &OperatorContext) {
        self.metrics = Arc::clone(&context.metrics);
    }

    fn on_batch(
        &mut self,
        _input: usize,
        batch: RecordBatch,
        last_access: &mut LastAccess,
        _out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let mut batch = batch.project(&self.config.needed_columns)?;
        let times = self.clock.local_times(batch.column(0), &self.time_name)?;
        let mut ids = Vec::new();
        self.table.intern(&key_columns(&batch, &self.config.keys)?, batch.num_rows(), &mut ids)?;
        last_access.touch(0, &ids);

        let mut merged = Vec::new();
        let mut slots = Vec::new();
        let mut accepted = Vec::new();
        for (row, (key, start)) in ids.iter().zip(&times).enumerate() {
            let end = start.saturating_add(self.gap_ms);
            let late = self.clock.fires_at(end) <= self.watermark;
            if let Some(slot) = self.open_sessions.assign(*key, *start, end, late, &mut merged) {
                slots.push(slot);
                accepted.push(row as u32);
            }
        }

        let late = times.len() - accepted.len();
        if late > 0 {
            self.metrics.num_late_records_dropped.add(late as u64);
            batch = take_record_batch(&batch, &UInt32Array::from(accepted))?;
            ids.sort_unstable();
            ids.dedup();
            for key in ids {
                if self.open_sessions.by_key[key as usize].is_empty() {
                    self.table.remove(key);
                }
            }
        }

        let capacity = self.open_sessions.slot_count();
        self.aggregates.grow(capacity);
        for (from, into) in &merged {
            let state = self.aggregates.state(&[*from])?;
            self.aggregates.merge(capacity, &[*into], &state)?;
            self.aggregates.reset(*from);
        }

        resolve_merged_slots(&mut slots, &merged);
        self.config.update(&mut self.aggregates, capacity, &slots, &batch)?;
        merged.iter().for_each(|(from, _)| self.open_sessions.release(*from));
        Ok(())
    }

    fn on_watermark(
        &mut self,
        watermark: Timestamp,
        last_access: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        self.watermark = self.watermark.max(watermark);
        loop {
            let mut keys = vec![];
            let mut slots = vec![];
            let mut starts = vec![];
            let mut ends = vec![];
            let mut emptied_keys = vec![];
            while keys.len() < OUTPUT_ROWS
                && let Some((key, session, is_last)) =
                    self.open_sessions.pop_due(|end| self.clock.fires_at(end) <= watermark)
            {
                keys.push(key);
                slots.push(session.slot);
                starts.push(session.start);
                ends.push(session.end);
                if is_last {
                    emptied_keys.push(key);
                }
            }
            if keys.is_empty() {
                return Ok(());
            }

            let columns = self.table.key_columns(&keys)?;
            let results = self.aggregates.evaluate(&slots)?;
            out.emit(self.config.output_rows(columns, results, &starts, &ends, self.clock)?)?;

            for slot in slots {
                self.aggregates.reset(slot);
                self.open_sessions.release(slot);
            }
            last_access.touch(0, &keys);
            emptied_keys.into_iter().for_each(|key| self.table.remove(key));
        }
    }
}
