//! Window aggregation with early and late firing, which emits a changelog (`table.exec.emit.*`).
//!
//! The rows carry their windows, and a group is one key in one window. A change of a group is either emitted
//! at once, as by an unbounded aggregation, or is pending until a timer fires or the window closes.
//!
//! Invariants: the last result emitted for a group without a pending change is its current result. A pending
//! change is emitted before its group is dropped, which is when the allowed lateness of its window has
//! passed.

use std::collections::BTreeSet;
use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, BooleanArray, Int8Array, RecordBatch};
use arrow::compute::{filter_record_batch, interleave};
use arrow::datatypes::SchemaRef;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::{OperatorContext, Output};
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::base::time::{Clock, MIN_WATERMARK, SystemClock, Timestamp};
use streamkeeper_dataflow::monitoring::metrics::TaskMetrics;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_dataflow::spill::wide::WideKeyBudget;
use streamkeeper_sql_expr::spec::{Firing, GroupAggregateSpec, WindowAggregateSpec};
use streamkeeper_types::row_kind::{DELETE, INSERT, UPDATE_AFTER, UPDATE_BEFORE};
use streamkeeper_types::schema::{Field, TypeKind, to_arrow_schema};

use super::assign::LocalClock;
use super::pane::{OUTPUT_ROWS, property_column};
use crate::aggregate::mark_differences;
use crate::calc::changelog_schema;
use crate::group_aggregate::GroupAggregateState;
use crate::join::millis;
use crate::join::row_store::{NO_ROW, RowStore};
use crate::keyed::containers::list_by_key;
use crate::keyed::{
    KeyedLogic, KeyedOperator, KeyedStateDescriptor, KeyedStorage, LastAccess, RestoredChunks, WideSource,
};
use crate::keys::{GroupTable, NO_GROUP, key_columns};

/// Index of the aggregation's state. The second state lists the groups with a pending change.
const GROUPS_STATE_INDEX: usize = 0;
const PENDING_STATE: &str = "pending-firings";

/// Maximum number of groups that wait for a processing-time timer, which cannot spill. Beyond this number,
/// groups fire ahead of time.
const MAX_DELAYED_GROUPS: usize = 1 << 16;

/// Approximate size of a timer's tree entry.
const TIMER_BYTES: usize = 24;

/// Specification of a [`FiringWindowAggregate`].
#[derive(Debug, Clone)]
pub struct FiringSpec {
    /// The aggregation. Its input may be a changelog, but even then its calls do not end with the hidden
    /// `COUNT(*)` that [`WindowAggregateSpec::changelog`] describes.
    pub aggregate: WindowAggregateSpec,
    /// The input columns `window_start` and `window_end`.
    pub bounds: [usize; 2],
    /// The time zone of the windows, if they were derived from a TIMESTAMP_LTZ column.
    pub time_zone: Option<String>,
    pub firing: Firing,
    pub emit_update_before: bool,
}

/// Aggregates by key and window, and updates a window's results before or after it closes.
pub type FiringWindowAggregate = KeyedOperator<FiringState>;

/// State and logic of a [`FiringWindowAggregate`].
pub struct FiringState {
    spec: FiringSpec,
    /// The input columns that identify a group: the keys, then the window's bounds.
    keys: Vec<usize>,
    /// The columns of the aggregation's output: the key columns, then the results.
    columns: Vec<Field>,
    changes_schema: SchemaRef,
    output_schema: SchemaRef,
    local_clock: LocalClock,
    clock: Arc<dyn Clock>,
    metrics: Arc<TaskMetrics>,
    aggregation: GroupAggregateState,
    /// The firing state, indexed by group id.
    groups: Vec<Option<WindowGroup>>,
    /// The last emitted row of groups with a pending change.
    emitted_rows: RowStore,
    event_timers: BTreeSet<(Timestamp, u32)>,
    delay_timers: BTreeSet<(Timestamp, u32)>,
    watermark: Timestamp,
}

#[derive(Clone, Copy)]
struct WindowGroup {
    /// The watermark that closes the window.
    closes_at: Timestamp,
    /// The time of the group's event-time timer: when the window closes, or when the group is dropped.
    event_timer: Timestamp,
    pending: Option<PendingChange>,
}

#[derive(Clone, Copy)]
struct PendingChange {
    /// The slot of the row that was emitted last, or [`NO_ROW`].
    emitted_slot: u32,
    /// The time of the group's delay timer.
    timer: Option<Timestamp>,
}

/// When the change that a row causes is emitted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Trigger {
    Immediately,
    AfterDelay(i64),
    OnClose,
    /// The row is too late, and is dropped.
    Never,
}

/// Converts the aggregation's changes (keys, bounds, results, row kind) to the operator's output.
struct WindowOutput<'a> {
    spec: &'a WindowAggregateSpec,
    schema: &'a SchemaRef,
    clock: LocalClock,
    out: &'a mut dyn Output<RecordBatch>,
}

impl Output<RecordBatch> for WindowOutput<'_> {
    fn emit(&mut self, batch: RecordBatch) -> OperatorResult<()> {
        let mut columns = batch.columns().to_vec();
        let kinds = columns.pop();
        let starts = millis(&columns.remove(self.spec.keys.len()), "window_start")?;
        let ends = millis(&columns.remove(self.spec.keys.len()), "window_end")?;
        for property in &self.spec.properties {
            let field = &self.spec.output[columns.len()];
            columns.push(property_column(*property, &starts, &ends, self.clock, field));
        }
        columns.extend(kinds);
        self.out.emit(RecordBatch::try_new(Arc::clone(self.schema), columns)?)
    }
}

impl FiringWindowAggregate {
    pub fn new(spec: FiringSpec) -> Self {
        let WindowAggregateSpec { input, keys, aggregates, changelog, output, .. } = &spec.aggregate;
        let keys = [keys.as_slice(), &spec.bounds].concat();
        let results = aggregates.iter().map(|call| Field::new(call.name.clone(), call.data_type.clone()));
        let columns: Vec<Field> = keys.iter().map(|key| input[*key].clone()).chain(results).collect();
        let aggregation = GroupAggregateState::new(GroupAggregateSpec {
            input: input.clone(),
            keys: keys.clone(),
            aggregates: aggregates.clone(),
            input_changelog: *changelog,
            emit_update_before: spec.emit_update_before,
            output: columns.clone(),
            output_changelog: true,
        });
        Self::from_logic(FiringState {
            keys,
            changes_schema: changelog_schema(&columns, true),
            output_schema: changelog_schema(output, true),
            local_clock: LocalClock::default(),
            clock: Arc::new(SystemClock),
            metrics: Arc::default(),
            aggregation,
            groups: Vec::new(),
            emitted_rows: RowStore::new(&to_arrow_schema(&columns)),
            event_timers: BTreeSet::new(),
            delay_timers: BTreeSet::new(),
            watermark: MIN_WATERMARK,
            columns,
            spec,
        })
    }
}

impl FiringState {
    fn expires_at(&self, closes_at: Timestamp) -> Timestamp {
        closes_at.saturating_add(self.spec.firing.lateness_ms)
    }

    fn trigger(&self, closes_at: Timestamp) -> Trigger {
        let Firing { early_delay_ms, late_delay_ms, .. } = self.spec.firing;
        match if closes_at > self.watermark { early_delay_ms } else { Some(late_delay_ms) } {
            _ if self.expires_at(closes_at) <= self.watermark => Trigger::Never,
            Some(0) => Trigger::Immediately,
            Some(delay_ms) => Trigger::AfterDelay(delay_ms),
            None => Trigger::OnClose,
        }
    }

    /// The watermark that closes each row's window. `keys` end with the window's bounds.
    fn closing_times(&self, keys: &[ArrayRef]) -> OperatorResult<Vec<Timestamp>> {
        let ends = millis(&keys[self.keys.len() - 1], "window_end")?;
        Ok(ends.into_iter().map(|end| self.local_clock.fires_at(end)).collect())
    }

    fn group(&self, id: u32) -> Option<WindowGroup> {
        self.groups.get(id as usize).copied().flatten()
    }

    fn pending(&self, id: u32) -> Option<PendingChange> {
        self.group(id)?.pending
    }

    /// Removes a group's timers and its emitted row, but not its accumulators.
    fn unregister(&mut self, id: u32) {
        let Some(group) = self.groups.get_mut(id as usize).and_then(Option::take) else { return };
        self.event_timers.remove(&(group.event_timer, id));
        let Some(PendingChange { emitted_slot: emitted, timer }) = group.pending else { return };
        if let Some(timer) = timer {
            self.delay_timers.remove(&(timer, id));
        }
        if emitted != NO_ROW {
            self.emitted_rows.remove(emitted);
        }
    }

    /// Replaces a group's pending change, and sets its timers accordingly.
    fn register(&mut self, id: u32, closes_at: Timestamp, pending: Option<PendingChange>) {
        self.unregister(id);
        // Set the event timer to the window's close if a pending change waits for it, and otherwise to the
        // group's expiry. A change with a delay timer does not wait for a window that has already closed.
        // Without a delay timer, the next watermark emits the change.
        let waits_for_close =
            pending.is_some_and(|change| change.timer.is_none() || closes_at > self.watermark);
        let due = if waits_for_close { closes_at } else { self.expires_at(closes_at) };
        self.event_timers.insert((due, id));
        self.delay_timers.extend(pending.and_then(|pending| pending.timer).map(|timer| (timer, id)));
        self.groups.resize(self.groups.len().max(id as usize + 1), None);
        self.groups[id as usize] = Some(WindowGroup { closes_at, event_timer: due, pending });
    }

    /// Registers the groups of these keys that exist, and are not registered yet.
    fn register_new(&mut self, keys: &[ArrayRef], rows: usize) -> OperatorResult<()> {
        let mut ids = Vec::new();
        self.table().lookup(keys, rows, &mut ids)?;
        for (id, closes_at) in ids.into_iter().zip(self.closing_times(keys)?) {
            if id != NO_GROUP && self.group(id).is_none() {
                self.register(id, closes_at, None);
            }
        }
        Ok(())
    }

    /// Aggregates rows, and emits the change that each of them causes.
    fn update_now(
        &mut self,
        batch: RecordBatch,
        last_access: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let keys = key_columns(&batch, &self.keys)?;
        let rows = batch.num_rows();
        let mut ids = Vec::new();
        self.table().lookup(&keys, rows, &mut ids)?;
        ids.sort_unstable();
        ids.dedup();
        // Emit the pending changes first. They can exist if the job was restored with different firing
        // delays.
        let pending: Vec<u32> = ids.iter().copied().filter(|id| self.pending(*id).is_some()).collect();
        self.fire(&pending, last_access, out)?;
        if self.spec.aggregate.changelog {
            // Unregister the groups, because the aggregation removes those that become empty, and reuses
            // their ids.
            ids.into_iter().for_each(|id| self.unregister(id));
        }
        let Self { spec, output_schema: schema, local_clock, aggregation, .. } = self;
        let mut out = WindowOutput { spec: &spec.aggregate, schema, clock: *local_clock, out };
        aggregation.on_batch(0, batch, last_access, &mut out)?;
        self.register_new(&keys, rows)
    }

    /// Aggregates rows whose changes are emitted later.
    fn update_later(&mut self, batch: &RecordBatch, last_access: &mut LastAccess) -> OperatorResult<()> {
        let keys = key_columns(batch, &self.keys)?;
        let ids = self.aggregation.intern(&keys, batch.num_rows())?;
        last_access.touch(0, &ids);
        let mut newly_pending: Vec<(u32, Timestamp)> =
            ids.iter().copied().zip(self.closing_times(&keys)?).collect();
        newly_pending.retain(|(id, _)| self.pending(*id).is_none());
        newly_pending.sort_unstable();
        newly_pending.dedup();
        let mut visible: Vec<u32> = newly_pending.iter().map(|(id, _)| *id).collect();
        visible.retain(|id| self.aggregation.has_rows(*id));
        let mut slots = self.store_emitted(self.aggregation.results(&visible)?)?.into_iter();
        let now = self.clock.now_ms();
        for (id, closes_at) in newly_pending {
            let emitted = if self.aggregation.has_rows(id) { slots.next() } else { None };
            let timer = match self.trigger(closes_at) {
                Trigger::AfterDelay(delay_ms) => Some(now.saturating_add(delay_ms)),
                _ => None,
            };
            self.register(
                id,
                closes_at,
                Some(PendingChange { emitted_slot: emitted.unwrap_or(NO_ROW), timer }),
            );
        }
        self.aggregation.accumulate(&ids, batch)
    }

    fn store_emitted(&mut self, columns: Vec<ArrayRef>) -> OperatorResult<Vec<u32>> {
        let rows = RecordBatch::try_new(to_arrow_schema(&self.columns), columns)?;
        if rows.num_rows() == 0 { Ok(Vec::new()) } else { self.emitted_rows.add(rows) }
    }

    /// Emits the pending changes of the groups `ids`, and drops the groups that have become empty.
    fn fire(
        &mut self,
        ids: &[u32],
        last_access: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        last_access.touch(0, ids);
        for ids in ids.chunks(OUTPUT_ROWS) {
            let changes = self.pending_changes(ids)?;
            if changes.num_rows() > 0 {
                let spec = &self.spec.aggregate;
                let schema = &self.output_schema;
                let clock = self.local_clock;
                WindowOutput { spec, schema, clock, out }.emit(changes)?;
            }
            let (non_empty, empty): (Vec<u32>, Vec<u32>) =
                ids.iter().partition(|id| self.aggregation.has_rows(**id));
            for id in non_empty {
                if let Some(group) = self.group(id) {
                    self.register(id, group.closes_at, None);
                }
            }
            self.forget(&empty);
        }
        Ok(())
    }

    /// The changelog from the last emitted rows of the groups `ids` to their current results.
    fn pending_changes(&self, ids: &[u32]) -> OperatorResult<RecordBatch> {
        const BEFORE: usize = 0;
        const AFTER: usize = 1;
        let slots: Vec<u32> =
            ids.iter().map(|id| self.pending(*id).map_or(NO_ROW, |change| change.emitted_slot)).collect();
        let before = self.emitted_rows.gather(&slots)?;
        let after = self.aggregation.results(ids)?;
        let mut same = vec![true; ids.len()];
        for (before, after) in before.iter().zip(&after).skip(self.keys.len()) {
            mark_differences(before, after, &mut same)?;
        }
        let mut changes = Vec::new();
        for (row, id) in ids.iter().enumerate() {
            match (slots[row] != NO_ROW, self.aggregation.has_rows(*id)) {
                (false, true) => changes.push(((AFTER, row), INSERT)),
                (true, false) => changes.push(((BEFORE, row), DELETE)),
                (true, true) if !same[row] => {
                    changes.extend(self.spec.emit_update_before.then_some(((BEFORE, row), UPDATE_BEFORE)));
                    changes.push(((AFTER, row), UPDATE_AFTER));
                }
                _ => {}
            }
        }
        let (rows, kinds): (Vec<(usize, usize)>, Vec<i8>) = changes.into_iter().unzip();
        let pick =
            |(before, after): (&ArrayRef, &ArrayRef)| interleave(&[before.as_ref(), after.as_ref()], &rows);
        let mut columns = before.iter().zip(&after).map(pick).collect::<Result<Vec<_>, _>>()?;
        columns.push(Arc::new(Int8Array::from(kinds)));
        Ok(RecordBatch::try_new(Arc::clone(&self.changes_schema), columns)?)
    }

    /// The columns of the pending state: a group's emitted row, whether it has one, and whether it has a
    /// timer.
    fn pending_columns(&self) -> Vec<Field> {
        let flags = ["$emitted", "$delayed"].map(|name| Field::new(name, TypeKind::Boolean.into()));
        self.columns.iter().cloned().chain(flags).collect()
    }
}

/// The groups whose timers are due by `time`, earliest first. At most one output batch of groups is returned.
fn due_groups(timers: &BTreeSet<(Timestamp, u32)>, time: Timestamp) -> Vec<u32> {
    timers.range(..=(time, u32::MAX)).take(OUTPUT_ROWS).map(|(_, id)| *id).collect()
}

impl KeyedStorage for FiringState {
    fn states(&self) -> OperatorResult<Vec<KeyedStateDescriptor>> {
        let columns = self.pending_columns();
        let keys = (0..self.keys.len()).collect::<Vec<_>>();
        let mut states = self.aggregation.states()?;
        states.push(KeyedStateDescriptor::for_rows(PENDING_STATE, &columns, &keys));
        Ok(states)
    }

    fn clear(&mut self) -> OperatorResult<()> {
        self.local_clock = LocalClock::new(self.spec.time_zone.as_deref())?;
        self.emitted_rows = RowStore::new(&to_arrow_schema(&self.columns));
        (self.groups, self.event_timers, self.delay_timers) = Default::default();
        self.aggregation.clear()
    }

    fn table(&self) -> &GroupTable {
        self.aggregation.table()
    }

    fn table_mut(&mut self) -> &mut GroupTable {
        self.aggregation.table_mut()
    }

    fn key_columns(&self, _input: usize) -> &[usize] {
        &self.keys
    }

    fn bytes(&self, extra_keys: usize) -> usize {
        self.aggregation.bytes(extra_keys)
            + vector_bytes(&self.groups, self.table().capacity_with(extra_keys))
            + self.emitted_rows.memory_bytes()
            + (self.event_timers.len() + self.delay_timers.len() + extra_keys) * TIMER_BYTES
    }

    fn rows(&self, state: usize, ids: &[u32], owners: &mut Vec<u32>) -> OperatorResult<Vec<ArrayRef>> {
        if state == GROUPS_STATE_INDEX {
            return self.aggregation.rows(state, ids, owners);
        }
        let listed = list_by_key(ids, owners, |id| self.pending(id).map(|change| (id, change)));
        let (changed, pending): (Vec<u32>, Vec<PendingChange>) = listed.into_iter().unzip();
        let slots: Vec<u32> = pending.iter().map(|change| change.emitted_slot).collect();
        let mut columns = self.table().key_columns(&changed)?;
        columns.extend(self.emitted_rows.gather(&slots)?.split_off(self.keys.len()));
        let flags = |flag: fn(&PendingChange) -> bool| -> ArrayRef {
            Arc::new(BooleanArray::from(pending.iter().map(flag).collect::<Vec<_>>()))
        };
        columns
            .extend([flags(|change| change.emitted_slot != NO_ROW), flags(|change| change.timer.is_some())]);
        Ok(columns)
    }

    fn add(&mut self, state: usize, rows: RecordBatch) -> OperatorResult<()> {
        let keys = &rows.columns()[..self.keys.len()];
        if state == GROUPS_STATE_INDEX {
            self.aggregation.add(state, rows.clone())?;
            return self.register_new(keys, rows.num_rows());
        }
        let ids = self.aggregation.intern(keys, rows.num_rows())?;
        let width = self.columns.len();
        let has_emitted = rows.column(width).as_boolean();
        let is_delayed = rows.column(width + 1).as_boolean();
        let emitted = filter_record_batch(&rows, has_emitted)?.columns()[..width].to_vec();
        let mut slots = self.store_emitted(emitted)?.into_iter();
        let now = self.clock.now_ms();
        for (row, (id, closes_at)) in ids.into_iter().zip(self.closing_times(keys)?).enumerate() {
            let emitted = if has_emitted.value(row) { slots.next() } else { None };
            let timer = is_delayed.value(row).then_some(now);
            self.register(
                id,
                closes_at,
                Some(PendingChange { emitted_slot: emitted.unwrap_or(NO_ROW), timer }),
            );
        }
        Ok(())
    }

    fn forget(&mut self, ids: &[u32]) {
        ids.iter().for_each(|id| self.unregister(*id));
        self.aggregation.forget(ids);
    }

    fn compact(&mut self) -> OperatorResult<()> {
        self.emitted_rows.compact()
    }

    fn renumber(&mut self, keys: &Renumbering) -> OperatorResult<()> {
        keys.apply(&mut self.groups);
        let pending = self.groups.iter_mut().flatten().filter_map(|group| group.pending.as_mut());
        self.emitted_rows.retain_slots(pending.map(|change| &mut change.emitted_slot))?;
        for timers in [&mut self.event_timers, &mut self.delay_timers] {
            *timers = timers.iter().filter_map(|(time, id)| Some((*time, keys.get(*id)?))).collect();
        }
        self.aggregation.renumber(keys)
    }
}

impl KeyedLogic for FiringState {
    fn is_bound(&self, id: u32) -> bool {
        self.pending(id).is_some_and(|change| change.timer.is_some())
    }

    fn split(&mut self, budget: &WideKeyBudget<'_>) -> OperatorResult<bool> {
        self.aggregation.split(budget)
    }

    fn wide_keys(&self) -> Vec<u32> {
        self.aggregation.wide_keys()
    }

    fn add_chunks(&mut self, state: usize, chunks: RestoredChunks<'_>) -> OperatorResult<()> {
        let rows = chunks.rows.clone();
        self.aggregation.add_chunks(state, chunks)?;
        self.register_new(&rows.columns()[..self.keys.len()], rows.num_rows())
    }

    fn wide_sources(&self, state: usize, ids: &[u32]) -> OperatorResult<Vec<WideSource<'_>>> {
        if state == GROUPS_STATE_INDEX { self.aggregation.wide_sources(state, ids) } else { Ok(Vec::new()) }
    }

    fn due(&self, id: u32) -> Timestamp {
        self.group(id).map_or(Timestamp::MAX, |group| group.event_timer)
    }

    fn watermark(&mut self) -> Option<&mut Timestamp> {
        Some(&mut self.watermark)
    }

    fn adopt(&mut self, context: &OperatorContext) {
        self.clock = Arc::clone(&context.clock);
        self.metrics = Arc::clone(&context.metrics);
    }

    fn on_batch(
        &mut self,
        _input: usize,
        batch: RecordBatch,
        last_access: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let closing_times = self.closing_times(&key_columns(&batch, &self.keys)?)?;
        let triggers: Vec<Trigger> = closing_times.into_iter().map(|time| self.trigger(time)).collect();
        let rows_with = |is_wanted: fn(&Trigger) -> bool| {
            filter_record_batch(
                &batch,
                &BooleanArray::from(triggers.iter().map(is_wanted).collect::<Vec<_>>()),
            )
        };
        let immediate_rows = rows_with(|trigger| *trigger == Trigger::Immediately)?;
        let delayed_rows = rows_with(|trigger| matches!(trigger, Trigger::AfterDelay(_) | Trigger::OnClose))?;
        self.metrics
            .num_late_records_dropped
            .add((batch.num_rows() - immediate_rows.num_rows() - delayed_rows.num_rows()) as u64);
        if immediate_rows.num_rows() > 0 {
            self.update_now(immediate_rows, last_access, out)?;
        }
        if delayed_rows.num_rows() > 0 {
            self.update_later(&delayed_rows, last_access)?;
        }
        while self.delay_timers.len() > MAX_DELAYED_GROUPS {
            self.fire(&due_groups(&self.delay_timers, Timestamp::MAX), last_access, out)?;
        }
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
            let due = due_groups(&self.event_timers, watermark);
            if due.is_empty() {
                return Ok(());
            }
            let (pending, expired): (Vec<u32>, Vec<u32>) =
                due.iter().partition(|id| self.pending(**id).is_some());
            self.fire(&pending, last_access, out)?;
            self.forget(&expired);
        }
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        self.delay_timers.first().map(|(time, _)| *time)
    }

    fn on_processing_time(
        &mut self,
        now: Timestamp,
        last_access: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        while self.next_processing_time().is_some_and(|due| due <= now) {
            self.fire(&due_groups(&self.delay_timers, now), last_access, out)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
