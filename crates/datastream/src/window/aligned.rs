//! The fast window operator for aligned event-time windows with the default trigger. It needs no timers, and
//! one hash per record.
//!
//! Invariants: a window fires when the watermark reaches its last millisecond, and again for each record
//! within the allowed lateness. Then its pane, which holds the window's contents for all keys, is
//! dropped.

use std::borrow::Borrow;
use std::collections::BTreeMap;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::backend::store::KeyedShare;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::key_group::KeptKeyGroups;
use streamkeeper_dataflow::processing::pacing;
use streamkeeper_dataflow::snapshot::state::{SnapshotFn, StateKind};

use super::assigner::event_time;
use super::operator::{CONTENTS_STATE, WindowRuntime};
use super::panes::{PaneEntry, PaneSnapshot, Panes, pane_state_name, pane_states};
use super::{Aligned, AlignedAs, TimeWindow, Window, WindowFold};
use crate::Data;
use crate::chain::Push;
use crate::error::operator_error;
use crate::key::{Key, KeyHash, KeySelector};
use crate::state::spill::{
    Backlog, CheckpointWriter, KeyedRestore, MemoryBudget, Pace, Probe, Slot, SpillProgress, Spillable,
    StoreContext, decode,
};
use crate::state::{Layout, Schema};

/// The window operator for aligned event-time windows, with one pane per window.
pub(crate) struct AlignedWindows<K, W, C> {
    aligned: Aligned,
    window: fn(TimeWindow) -> W,
    /// The allowed lateness, in milliseconds.
    lateness: i64,
    panes: Panes<K, C>,
    context: StoreContext,
    budget: MemoryBudget,
    backlog: Backlog,
    pace: Pace,
    /// The start of the previous record's latest window, cached because the next record probably shares it.
    last_start: Timestamp,
    /// The position of the current record's key in each of its panes.
    positions: Vec<Slot>,
}

impl<K: Key + Sync, W: Window, C: Data> AlignedWindows<K, W, C> {
    pub(crate) fn new((aligned, window): AlignedAs<W>, lateness: i64, context: &OperatorContext) -> Self {
        Self {
            aligned,
            window,
            lateness,
            panes: Panes::default(),
            context: StoreContext::new(context),
            budget: MemoryBudget::new(context),
            backlog: Backlog::new(context),
            pace: Pace::new(context),
            last_start: Timestamp::MIN,
            positions: Vec::new(),
        }
    }

    /// Inherits the panes and the memory budget of `before`.
    pub(crate) fn take_from(&mut self, before: Self) {
        self.panes = before.panes;
        self.context = before.context;
        self.budget = before.budget;
    }

    /// Drops the keys outside the retained key groups.
    pub(crate) fn retain(&mut self, kept: &KeptKeyGroups) -> OperatorResult<()> {
        for pane in &mut self.panes.panes {
            pane.with_runs(&self.context, |disk, pane| disk.retain(pane, kept.groups()))?;
        }
        self.panes.retain(|pane| pane.key_count() > 0 || pane.has_spilled_keys());
        Ok(())
    }

    /// Reserves memory for a batch. The `hashes` of its keys are read only if memory is tight. Returns whether it
    /// may be.
    fn reserve(&mut self, hashes: impl ExactSizeIterator<Item = u64>) -> OperatorResult<bool> {
        let is_step_due = self.pace.count_records(hashes.len(), self.budget.records_per_step());
        if is_step_due || !self.has_steps_left() {
            return self.maintain(hashes);
        }

        if self.budget.is_evicting() {
            let batch_keys = self.budget.batch_keys(hashes.len(), hashes);
            self.budget.note_used(&batch_keys);
        }
        Ok(true)
    }

    /// Takes a step of each kind of maintenance that is due. Returns whether memory is tight.
    fn maintain(&mut self, hashes: impl Iterator<Item = u64>) -> OperatorResult<bool> {
        let record_count = self.pace.take_records();
        let index_bytes = self.maintain_panes(record_count)?;
        self.advance_backlog(record_count);
        if !self.budget.is_under_pressure(&self.panes, index_bytes, record_count)? {
            return Ok(false);
        }

        let batch_keys = self.budget.batch_keys(record_count, hashes);
        self.budget.spill_if_needed(&mut self.panes, &batch_keys, |panes, plan, mut step_keys| {
            let memory = plan.memory / panes.panes.len().max(1);
            for pane in &mut panes.panes {
                let progress = pane
                    .with_runs(&self.context, |disk, pane| disk.spill(pane, plan, &mut step_keys, memory))?;
                if progress != SpillProgress::Complete {
                    return Ok(progress);
                }
            }
            Ok(SpillProgress::Complete)
        })?;
        Ok(true)
    }

    /// Splits the segments and maintains the runs of the panes. Returns the memory use of the runs.
    fn maintain_panes(&mut self, record_count: usize) -> OperatorResult<usize> {
        let mut index_bytes = 0;
        for pane in &mut self.panes.panes {
            let key_count = pane.key_count();
            let split_count = self.budget.due_splits(key_count, pane.segments.len(), record_count);
            if split_count == 0 && pane.disk.is_none() {
                continue;
            }
            index_bytes += pane.with_runs(&self.context, |disk, pane| {
                disk.split(pane, split_count);
                disk.maintain(pane, key_count).map(|()| disk.memory_bytes())
            })?;
        }
        Ok(index_bytes)
    }

    fn advance_backlog(&mut self, record_count: usize) {
        let changed_keys = self.panes.panes.iter_mut().map(Spillable::changed_key_count).sum();
        let Some(mut step_keys) = self.backlog.due_keys(changed_keys, self.budget.step_keys(), record_count)
        else {
            return;
        };

        // The oldest panes are the least likely to change again.
        for pane in &mut self.panes.panes {
            if step_keys > 0
                && !pane.with_runs(&self.context, |disk, pane| disk.write_ahead(pane, &mut step_keys))
            {
                return self.backlog.give_up();
            }
        }
    }

    fn has_steps_left(&self) -> bool {
        self.budget.is_evicting() || self.backlog.is_awaited()
    }

    /// The time at which [`Self::continue_maintenance`] has work, if it has any.
    pub(crate) fn next_maintenance(&self) -> Option<Timestamp> {
        self.has_steps_left().then(|| self.pace.next_step_at())
    }

    /// Takes a step of an eviction, or of the writes that a checkpoint waits for. Both must go on without input.
    pub(crate) fn continue_maintenance(&mut self, now_ms: Timestamp) -> OperatorResult<()> {
        if self.has_steps_left()
            && let Some(start) = self.pace.begin_timer_step(now_ms)
        {
            self.maintain(std::iter::empty())?;
            self.pace.end_timer_step(start);
        }
        Ok(())
    }

    /// Reloads some keys of a pane, if they are spilled.
    fn reload(&mut self, pane_index: usize, hashes: impl Iterator<Item = u64>) -> OperatorResult<()> {
        let pane = &mut self.panes.panes[pane_index];
        if !pane.has_spilled_keys() {
            return Ok(());
        }
        let keys = self.budget.batch_keys(0, hashes);
        pane.with_runs(&self.context, |disk, pane| disk.reload(pane, &keys.addresses))
    }

    /// Reloads the spilled window contents that a batch needs, and reserves memory for more.
    pub(crate) fn prepare<T, S>(
        &mut self,
        records: &[T],
        timestamps: &[Timestamp],
        selector: &S,
    ) -> OperatorResult<()>
    where
        S: KeySelector<T, Key = K>,
        K: Borrow<S::Borrowed>,
    {
        let hash_of = |record| selector.with(record, KeyHash::key_hash);
        let is_under_pressure = self.reserve(records.iter().map(hash_of))?;
        if !is_under_pressure
            && let Some(pane) = self.panes.panes.iter_mut().find(|pane| pane.has_spilled_keys())
        {
            pane.with_runs(&self.context, |disk, pane| disk.warm_up(pane))?;
        }

        for pane_index in 0..self.panes.panes.len() {
            let start = self.panes.panes[pane_index].start;
            let times = start..=self.max_timestamp(start);
            let pane_records = records.iter().zip(timestamps).filter(|(_, time)| times.contains(*time));
            self.reload(pane_index, pane_records.map(|(record, _)| hash_of(record)))?;
        }
        Ok(())
    }

    /// Restores the panes from the checkpoint. A full snapshot has all of them in one state.
    pub(crate) fn restore(&mut self, restore: &KeyedRestore) -> OperatorResult<()> {
        for (name, start) in pane_states(&restore.restored) {
            self.restore_state(restore, &name, Some(start))?;
        }
        self.restore_state(restore, CONTENTS_STATE, None)
    }

    fn restore_state(
        &mut self,
        restore: &KeyedRestore,
        name: &str,
        pane_start: Option<Timestamp>,
    ) -> OperatorResult<()> {
        let decoder =
            self.layout().decoder(&restore.restored, (name, StateKind::Keyed), |[key, contents]| {
                let entries = Schema::list(Schema::tuple([key, contents]));
                Schema::tuple([Schema::I64, entries])
            })?;
        if let Some(start) = pane_start
            && restore.can_adopt::<PaneSnapshot<K, C>>(name, &decoder)?
        {
            let pane_index = self.panes.locate(start, 1, self.aligned.slide);
            let pane = &mut self.panes.panes[pane_index];
            return pane.with_runs(&self.context, |disk, pane| {
                restore.adopt(disk, pane, 0, name, decoder.stored_layout())
            });
        }

        for frame in restore.frames(name, decoder.stored_layout())? {
            let mut panes: BTreeMap<Timestamp, Vec<(K, C)>> = BTreeMap::new();
            for (start, entries) in decoder.read_list::<PaneSnapshot<K, C>>(name, &frame?.1)? {
                panes.entry(start).or_default().extend(entries);
            }
            panes.into_iter().try_for_each(|(start, entries)| self.restore_entries(start, entries))?;
        }
        Ok(())
    }

    fn restore_entries(&mut self, start: Timestamp, entries: Vec<(K, C)>) -> OperatorResult<()> {
        let pane_index = self.panes.locate(start, 1, self.aligned.slide);
        let mut entries = entries.into_iter();
        while entries.len() > 0 {
            let count = entries.len().min(self.budget.max_load_keys());
            let hashes = entries.as_slice()[..count].iter().map(|(key, _)| key.key_hash());
            self.reserve(hashes.clone())?;
            self.reload(pane_index, hashes)?;

            let pane = &mut self.panes.panes[pane_index];
            for entry in entries.by_ref().take(count) {
                pane.note_changed(entry.0.key_hash());
                pane.add(entry);
            }
        }
        Ok(())
    }

    fn layout(&self) -> Layout {
        let Aligned { size, slide, offset } = self.aligned;
        let windows = format!("windows of {size} ms every {slide} ms at {offset} ms by ");
        Layout::default().literal(&windows).of::<K>().literal(": ").of::<C>()
    }

    /// Returns the largest timestamp in the window that begins at `start`.
    #[inline]
    fn max_timestamp(&self, start: Timestamp) -> Timestamp {
        start.saturating_add(self.aligned.size - 1)
    }

    /// Returns whether the watermark has passed a window's end plus the allowed lateness.
    #[inline]
    fn is_late(&self, start: Timestamp, watermark: Timestamp) -> bool {
        self.max_timestamp(start).saturating_add(self.lateness) <= watermark
    }

    fn time_window(&self, start: Timestamp) -> W {
        (self.window)(TimeWindow::new(start, start.saturating_add(self.aligned.size)))
    }

    /// Processes a record of a batch that was [prepared](Self::prepare).
    #[inline]
    pub(crate) fn element<T, S, F, N>(
        &mut self,
        value: T,
        timestamp: Timestamp,
        selector: &S,
        fold: &mut F,
        services: &mut WindowRuntime<K, W, T, F::Out>,
        next: &mut N,
    ) -> OperatorResult<()>
    where
        T: Data,
        S: KeySelector<T, Key = K>,
        K: Borrow<S::Borrowed>,
        F: WindowFold<K, W, T, Contents = C>,
        N: Push<F::Out>,
    {
        let Aligned { size, slide, .. } = self.aligned;
        // Find the record's windows that are not late. There are `count` of them, `slide` apart, and the
        // latest starts at `latest_start`.
        if timestamp < self.last_start || timestamp.saturating_sub(slide) >= self.last_start {
            self.last_start = self.aligned.last_start(event_time(timestamp).map_err(operator_error)?);
        }

        let latest_start = self.last_start;
        let watermark = services.runtime.watermark;
        let mut earliest_start = latest_start;
        let mut count = 0;
        while earliest_start > timestamp.saturating_sub(size) && !self.is_late(earliest_start, watermark) {
            count += 1;
            earliest_start = earliest_start.saturating_sub(slide);
        }

        if count == 0 {
            // No window accepts the record: either all its windows have expired, or it falls into a gap
            // between windows that are shorter than their slide.
            return services.handle_unassigned(value, timestamp, true, self.lateness);
        }

        let earliest_start = earliest_start + slide;
        let pane_index = self.panes.locate(earliest_start, count, slide);
        let positions = &mut self.positions;
        positions.clear();
        selector.with(&value, |key| {
            let mut probe = Probe::new(key);
            positions.extend(
                self.panes
                    .panes
                    .range_mut(pane_index..pane_index + count)
                    .map(|pane| pane.find_or_insert::<S::Borrowed>(&mut probe)),
            );
        });

        let mut value = Some(value);
        for n in 0..count {
            let value = if n + 1 == count { value.take() } else { value.clone() };
            let Some(value) = value else { break };
            let pane = &mut self.panes.panes[pane_index + n];
            let start = pane.start;
            let position = self.positions[n];
            fold.add(&mut pane.entry_mut(position).1, value, timestamp);
            if self.max_timestamp(start) <= watermark {
                let window = self.time_window(start);
                let (key, contents) = self.panes.panes[pane_index + n].entry_mut(position);
                services.fire(fold, key, &window, contents, true)?;
                services.out.drain(next)?;
            }
        }
        Ok(())
    }

    /// Fires the windows that ended between `previous_watermark` and the current watermark, and drops expired
    /// panes.
    pub(crate) fn watermark<T, F, N>(
        &mut self,
        previous_watermark: Timestamp,
        share: &KeyedShare,
        fold: &mut F,
        services: &mut WindowRuntime<K, W, T, F::Out>,
        next: &mut N,
    ) -> OperatorResult<()>
    where
        T: Data,
        F: WindowFold<K, W, T, Contents = C>,
        N: Push<F::Out>,
    {
        let watermark = services.runtime.watermark;
        let mut pane_index = 0;

        while let Some(start) = self.panes.panes.get(pane_index).map(|pane| pane.start) {
            let end = self.max_timestamp(start);
            if end > watermark {
                break;
            }
            let is_expired = self.is_late(start, watermark);
            if end > previous_watermark {
                self.fire(pane_index, is_expired, share, fold, services, next)?;
            }
            if pacing::has_yielded() {
                break;
            }
            if is_expired {
                self.panes.drop_first(|key_count| self.budget.segment_count_for(key_count));
            } else {
                pane_index += 1;
            }
        }
        Ok(())
    }

    /// Fires all keys of a pane. `is_expired` marks the window's final firing.
    fn fire<T, F, N>(
        &mut self,
        pane_index: usize,
        is_expired: bool,
        share: &KeyedShare,
        fold: &mut F,
        services: &mut WindowRuntime<K, W, T, F::Out>,
        next: &mut N,
    ) -> OperatorResult<()>
    where
        T: Data,
        F: WindowFold<K, W, T, Contents = C>,
        N: Push<F::Out>,
    {
        let window = self.time_window(self.panes.panes[pane_index].start);
        let end = self.max_timestamp(self.panes.panes[pane_index].start);
        let has_fired_before_restore =
            |key: &K| share.has_watermarks_ahead() && share.restored_watermark(key.key_hash()) >= Some(end);

        let fire_key = |(key, contents): &mut PaneEntry<K, C>| {
            if contents.is_none() || has_fired_before_restore(key) {
                return Ok(());
            }
            services.fire(fold, key, &window, contents, !is_expired)?;
            services.out.drain(next)
        };
        if is_expired { self.drain_pane(pane_index, fire_key) } else { self.visit_pane(pane_index, fire_key) }
    }

    /// Visits and removes the contents of a pane's keys: those in memory, and then the spilled ones in small groups.
    /// Stops early if the task asks the operator to yield, and continues with the next call.
    fn drain_pane(
        &mut self,
        pane_index: usize,
        mut visit: impl FnMut(&mut PaneEntry<K, C>) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        let pane = &mut self.panes.panes[pane_index];
        loop {
            for number in 0..pane.segments.len() {
                let segment = &mut pane.segments[number];
                for position in 0..segment.entries.len() {
                    if segment.entries[position].1.is_none() {
                        continue;
                    }
                    let entry = segment.entry_mut(position);
                    visit(entry)?;
                    entry.1 = None;
                    if pacing::should_yield() {
                        return Ok(());
                    }
                }

                pane.clear_segment(number);
                if pane.has_spilled_keys() && pane.changed_len(number) > 0 {
                    pane.with_runs(&self.context, |disk, pane| disk.compact(pane, number, &|_| false))?;
                }
            }

            if !pane.has_spilled_keys() {
                return Ok(());
            }
            pane.with_runs(&self.context, |disk, pane| {
                disk.flush();
                disk.wait_for_room()?;
                disk.load_more(pane)
            })?;
        }
    }

    /// Visits each key of a pane once, within the memory budget.
    fn visit_pane(
        &mut self,
        pane_index: usize,
        mut visit: impl FnMut(&mut PaneEntry<K, C>) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        let pane = &mut self.panes.panes[pane_index];
        if !pane.has_spilled_keys() {
            for segment in &mut pane.segments {
                (0..segment.entries.len()).try_for_each(|position| visit(segment.entry_mut(position)))?;
            }
            return Ok(());
        }

        let mut stored = pane.with_runs(&self.context, |disk, pane| disk.scan_all(pane, 0))?;
        while !stored.is_done() {
            let entries = stored
                .next_decoded(decode::<PaneSnapshot<K, C>>)?
                .into_iter()
                .flat_map(|(_, entries)| entries);
            let keys: Vec<K> = entries.map(|(key, _)| key).collect();
            self.reserve(keys.iter().map(K::key_hash))?;
            self.reload(pane_index, keys.iter().map(K::key_hash))?;

            let pane = &mut self.panes.panes[pane_index];
            for key in &keys {
                let position = pane.find_or_insert(&mut Probe::new(key));
                visit(pane.entry_mut(position))?;
            }
        }
        Ok(())
    }

    /// Captures each pane, after spilling if memory is short.
    pub(crate) fn snapshot(&mut self) -> OperatorResult<Vec<SnapshotFn>> {
        self.maintain(std::iter::empty())?;
        self.backlog.on_barrier();

        let layout = self.layout();
        // The panes share one copy of the schemas.
        let pane_layout = Layout::default().literal(layout.text());
        let mut snapshots: Vec<SnapshotFn> = vec![Box::new(move |writer| layout.write_types(writer))];
        for pane in &mut self.panes.panes {
            let state = CheckpointWriter {
                name: pane_state_name(pane.start),
                ..CheckpointWriter::new(CONTENTS_STATE, pane_layout.clone())
            };
            snapshots
                .push(pane.with_runs(&self.context, |disk, pane| disk.snapshot(pane, vec![state], None)));
        }
        Ok(snapshots)
    }
}

#[cfg(test)]
mod tests {
    use streamkeeper_dataflow::snapshot::state::{RestoredState, StateWriter};

    use super::*;

    type Sums = AlignedWindows<String, TimeWindow, i64>;

    #[test]
    fn panes_are_restored_only_for_the_same_window_definition() {
        let aligned = |size| (Aligned { size, slide: 10, offset: 0 }, (|window| window) as fn(_) -> _);
        let context = OperatorContext::detached("op", 0, 1);
        let mut windows = Sums::new(aligned(10), 0, &context);
        for (start, key, sum) in [(10, "a", 1), (-10, "b", 2), (10, "b", 3)] {
            let pane_index = windows.panes.locate(start, 1, 10);
            windows.panes.panes[pane_index].add((key.to_owned(), sum));
        }

        let mut writer = StateWriter::new("op");
        writer.permit_files();
        for write in windows.snapshot().expect("a snapshot") {
            write(&mut writer).expect("the values are serializable");
        }
        let segments = writer.into_segments();
        let state = || {
            let restored = RestoredState::share(&segments, 0, 1, |_| true).expect("the fingerprints match");
            KeyedRestore::new(&OperatorContext { restored, ..context.clone() })
        };
        let mut restored = Sums::new(aligned(10), 0, &context);
        restored.restore(&state()).expect("the windows are unchanged");

        let contents = |windows: &Sums| {
            let panes = windows.panes.panes.iter().flat_map(|pane| {
                pane.segments[0].entries.iter().map(|(key, sum)| (pane.start, key.clone(), *sum))
            });
            let mut contents: Vec<_> = panes.collect();
            contents.sort();
            contents
        };

        assert_eq!(contents(&restored).len(), 3);
        assert_eq!(contents(&restored), contents(&windows));
        let error =
            Sums::new(aligned(20), 0, &context).restore(&state()).err().map(|error| error.to_string());
        assert!(error.is_some_and(|error| error.contains("windows of 20 ms every 10 ms at 0 ms")));
    }
}
