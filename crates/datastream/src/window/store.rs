//! The store of the general window operator: each key's windows, with their contents, trigger state and
//! timers.
//!
//! Invariants: a key has a slot in its segment as long as it has windows or timers. Timers refer to their key by
//! slot, so registering one copies no key. Everything is checkpointed by key group.

use std::borrow::Borrow;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::codec::Codec;
use streamkeeper_dataflow::snapshot::state::{SnapshotFn, StateKind};
use streamkeeper_dataflow::spill::memory::vector_bytes;

use super::Window;
use super::earliest::FirstTimers;
use super::operator::CONTENTS_STATE;
use super::panes::pane_states;
use super::trigger::{CachedTimer, KeyWindowTimers, ScopedTimers, WindowTimer, WindowTimers};
use crate::Data;
use crate::key::{Key, KeyHash};
use crate::state::spill::{
    Changes, CheckpointWriter, Division, EarliestTimers, KeySource, KeyTable, KeyedRestore, MemoryUsage,
    NEVER_EXPIRES, Probe, Sample, Selection, Slot, SpillBatch, Spillable, Spiller, StateColumn,
    TimerIndexNames, decode, heap_bytes, share_of,
};
use crate::state::{Layout, Schema, TimeDomain};

/// An open window, with its contents and trigger state.
pub(crate) struct OpenWindow<W, C, S> {
    pub(crate) window: W,
    pub(crate) contents: Option<C>,
    pub(crate) trigger: Option<S>,
    pub(crate) timer: CachedTimer,
}

impl<W, C, S> OpenWindow<W, C, S> {
    pub(crate) fn new(window: W) -> Self {
        Self { window, contents: None, trigger: None, timer: None }
    }
}

/// A key and its windows.
pub(crate) struct KeyWindows<K, W, C, S> {
    pub(crate) key: K,
    pub(crate) windows: Vec<OpenWindow<W, C, S>>,
    pub(crate) timers: KeyWindowTimers<W>,
}

impl<K: Key, W, C, S> KeySource<u32> for Vec<Option<KeyWindows<K, W, C, S>>> {
    type Key = K;

    #[inline]
    fn key_of<'a>(&'a self, slot: &'a u32) -> Option<&'a K> {
        Some(&self[*slot as usize].as_ref()?.key)
    }
}

/// The windows of one segment's keys.
struct Segment<K, W, C, S> {
    index: KeyTable<u32>,
    slots: Vec<Option<KeyWindows<K, W, C, S>>>,
    free_slots: Vec<u32>,
    changes: Changes,
    timers: WindowTimers<W>,
}

impl<K, W, C, S> Segment<K, W, C, S> {
    fn new(index: KeyTable<u32>, slots: Vec<Option<KeyWindows<K, W, C, S>>>) -> Self {
        Self {
            index,
            slots,
            free_slots: Vec::new(),
            changes: Changes::default(),
            timers: WindowTimers::default(),
        }
    }
}

/// The windows of all keys of a subtask.
pub(crate) struct Store<K, W, C, S> {
    segments: Vec<Segment<K, W, C, S>>,
    /// By time domain. It is maintained only if there are several segments, and current once a key is released.
    first_timers: [FirstTimers; 2],
}

/// A key, and the timers of its segment.
type KeyWithTimers<'a, K, W, C, S> = (&'a mut KeyWindows<K, W, C, S>, &'a mut WindowTimers<W>);

/// The checkpointed form of a key: its windows, its event-time timers and its processing-time timers.
type KeySnapshot<K, W, C, S> = (K, Vec<(W, Option<C>, Option<S>)>, Vec<(Timestamp, W)>, Vec<(Timestamp, W)>);

const TIMER_INDEXES: TimerIndexNames = ["$event-window-timer-index", "$processing-window-timer-index"];

impl<K, W, C, S> Default for Store<K, W, C, S> {
    fn default() -> Self {
        Self {
            segments: vec![Segment::new(KeyTable::default(), Vec::new())],
            first_timers: Default::default(),
        }
    }
}

impl<K, W, C, S> Store<K, W, C, S> {
    #[inline]
    pub(crate) fn key(&self, slot: Slot) -> Option<&KeyWindows<K, W, C, S>> {
        self.segments[slot.segment()].slots[slot.index() as usize].as_ref()
    }

    #[inline]
    pub(crate) fn key_mut(&mut self, slot: Slot) -> Option<KeyWithTimers<'_, K, W, C, S>> {
        let Segment { slots, timers, .. } = &mut self.segments[slot.segment()];
        Some((slots[slot.index() as usize].as_mut()?, timers))
    }
}

impl<K: Key + Sync, W: Window, C: Data, S: Data> Store<K, W, C, S> {
    /// Restores the keys from the checkpoint.
    pub(crate) fn restore(&mut self, restore: &KeyedRestore, spiller: &mut Spiller) -> OperatorResult<()> {
        // The panes of aligned windows have another layout, so this rejects them.
        for (name, _) in pane_states(&restore.restored) {
            restore.restored.files(&name, Self::layout().text())?;
        }

        let decoder = Self::layout().decoder(
            &restore.restored,
            (CONTENTS_STATE, StateKind::Keyed),
            |[w, key, contents, trigger]| {
                let timers = Schema::list(Schema::tuple([Schema::I64, w.clone()]));
                let open = Schema::tuple([w, Schema::optional(contents), Schema::optional(trigger)]);
                Schema::tuple([key, Schema::list(open), timers.clone(), timers])
            },
        )?;
        if restore.can_adopt::<KeySnapshot<K, W, C, S>>(CONTENTS_STATE, &decoder)? {
            restore.adopt(&mut spiller.disk, self, 0, CONTENTS_STATE, decoder.stored_layout())?;
            return restore.adopt_timer_indexes(&mut spiller.disk, TIMER_INDEXES);
        }
        for frame in restore.frames(CONTENTS_STATE, decoder.stored_layout())? {
            let snapshots = decoder.read_list::<KeySnapshot<K, W, C, S>>(CONTENTS_STATE, &frame?.1)?;
            spiller.restore_entries(
                self,
                snapshots,
                |(key, ..)| key.key_hash(),
                |store, snapshot| {
                    store.add(snapshot);
                    Ok(())
                },
            )?;
        }
        Ok(())
    }

    /// Adds a key, which must be new, with its windows and timers.
    fn add(&mut self, (key, windows, event, processing): KeySnapshot<K, W, C, S>) {
        let slot = self.find_or_allocate_slot(&key);
        let Some((key_windows, all_timers)) = self.key_mut(slot) else { return };
        let open = |(window, contents, trigger)| OpenWindow { window, contents, trigger, timer: None };
        key_windows.windows.extend(windows.into_iter().map(open));
        for (is_event_time, timers) in [(true, event), (false, processing)] {
            for (time, window) in timers {
                ScopedTimers {
                    all_timers,
                    slot: slot.index(),
                    window: &window,
                    key_timers: &mut key_windows.timers,
                    cached_timer: &mut None,
                }
                .register(is_event_time, time);
            }
        }
        self.update_first_timers(slot.segment());
    }

    #[inline]
    fn first_timer_in(&self, segment: usize, domain: TimeDomain) -> Option<Timestamp> {
        let WindowTimers { event, processing } = &self.segments[segment].timers;
        let timers = if domain == TimeDomain::EventTime { event } else { processing };
        timers.first().map(|(time, ..)| *time)
    }

    #[inline]
    fn update_first_timers(&mut self, segment: usize) {
        if self.segments.len() == 1 {
            return;
        }
        for domain in TimeDomain::BOTH {
            let time = self.first_timer_in(segment, domain);
            self.first_timers[domain as usize].set(segment, time);
        }
    }

    #[inline]
    fn earliest_segment(&self, domain: TimeDomain) -> usize {
        self.first_timers[domain as usize].earliest_segment().unwrap_or(0)
    }

    /// Returns the time of the earliest timer of a time domain.
    pub(crate) fn next_timer(&self, domain: TimeDomain) -> Option<Timestamp> {
        self.first_timer_in(self.earliest_segment(domain), domain)
    }

    fn layout() -> Layout {
        let windows = Layout::default().literal("windows ").of::<W>().literal(" by ").of::<K>();
        windows.literal(": ").of::<C>().literal(" triggered by ").of::<S>()
    }

    /// Returns a key's slot, allocating one if necessary.
    #[inline]
    pub(crate) fn find_or_allocate_slot<Q>(&mut self, key: &Q) -> Slot
    where
        K: Borrow<Q>,
        Q: ?Sized + KeyHash + ToOwned<Owned = K>,
    {
        let mut probe = Probe::new(key);
        let segment = probe.segment(self.segments.len());
        let Segment { index, slots, free_slots, .. } = &mut self.segments[segment];
        if let Some((_, slot)) = index.find(&mut probe, slots) {
            return Slot::new(segment, *slot);
        }

        let key_windows =
            Some(KeyWindows { key: key.to_owned(), windows: Vec::new(), timers: KeyWindowTimers::default() });
        let slot = free_slots.pop().unwrap_or(slots.len() as u32);
        match slots.get_mut(slot as usize) {
            Some(reused) => *reused = key_windows,
            None => slots.push(key_windows),
        }
        index.add(slot, slots);
        Slot::new(segment, slot)
    }

    /// Ends the changes of a key, and removes it if it has neither windows nor timers.
    #[inline]
    pub(crate) fn release(&mut self, slot: Slot) {
        self.update_first_timers(slot.segment());

        let Segment { index, slots, free_slots, changes, .. } = &mut self.segments[slot.segment()];
        let stored = &mut slots[slot.index() as usize];
        if let Some(key_windows) = stored {
            changes.note(slot.index() as usize, || key_windows.key.key_hash());
        }
        if let Some(key_windows) =
            stored.take_if(|key_windows| key_windows.windows.is_empty() && key_windows.timers.is_empty())
        {
            index.remove_key(&key_windows.key, |other| *other == slot.index());
            changes.free_slot(slot.index() as usize);
            free_slots.push(slot.index());
        }
    }

    /// Removes and returns the earliest timer of a time domain that is due at `now`, with its slot. The caller must
    /// [release](Self::release) that.
    pub(crate) fn pop_due(&mut self, is_event_time: bool, now: Timestamp) -> Option<(Timestamp, Slot, W)> {
        let domain = if is_event_time { TimeDomain::EventTime } else { TimeDomain::ProcessingTime };
        let segment = self.earliest_segment(domain);
        let Segment { slots, timers, .. } = &mut self.segments[segment];
        let timers = timers.of_domain(is_event_time);
        if timers.first()?.0 > now {
            return None;
        }

        let (time, index, window) = timers.pop_first()?;
        let timer = (is_event_time, time, window);
        if let Some(key_windows) = &mut slots[index as usize] {
            key_windows.timers.remove(&timer);
        }
        Some((time, Slot::new(segment, index), timer.2))
    }

    /// Captures all keys for a checkpoint.
    pub(crate) fn snapshot(&mut self, spiller: &mut Spiller) -> OperatorResult<SnapshotFn> {
        spiller.snapshot(
            self,
            vec![CheckpointWriter::new(CONTENTS_STATE, Self::layout())],
            Some(TIMER_INDEXES),
        )
    }
}

impl<K: Key + Sync, W: Window, C: Data, S: Data> MemoryUsage for Store<K, W, C, S> {
    fn key_count(&self) -> usize {
        self.segments.iter().map(|segment| segment.index.len()).sum()
    }

    fn memory_bytes(&self, additional: usize) -> usize {
        let additional = share_of(additional, self.segments.len());
        let segment_bytes = |Segment { index, slots, changes, timers, .. }: &Segment<K, W, C, S>| {
            // Timers count twice, because ascending inserts leave B-tree nodes half full.
            let timer_bytes =
                2 * (timers.event.len() + timers.processing.len()) * size_of::<WindowTimer<W>>();
            index.memory_bytes(additional)
                + vector_bytes(slots, index.len() + additional)
                + timer_bytes
                + changes.memory_bytes()
        };
        self.segments.iter().map(segment_bytes).sum()
    }

    fn heap_bytes(&self, sample: Sample) -> usize {
        let key_bytes = |KeyWindows { key, windows, timers }: &KeyWindows<K, W, C, S>| {
            let contents_bytes =
                windows.iter().map(|open| heap_bytes(&open.contents) + heap_bytes(&open.trigger));
            heap_bytes(key) + vector_bytes(windows, 0) + contents_bytes.sum::<usize>() + timers.heap_bytes()
        };
        let slot_counts = self.segments.iter().map(|segment| segment.slots.len());
        sample.sum_over_parts(slot_counts, |segment, slot| {
            self.segments[segment].slots[slot].as_ref().map_or(0, key_bytes)
        })
    }
}

impl<K: Key + Sync, W: Window, C: Data, S: Data> Spillable for Store<K, W, C, S> {
    fn segment_count(&self) -> usize {
        self.segments.len()
    }

    fn segment_len(&self, segment: usize) -> usize {
        self.segments[segment].index.len()
    }

    fn changes(&mut self, segment: usize) -> &mut Changes {
        &mut self.segments[segment].changes
    }

    fn write(&self, segment: usize, selection: &Selection<'_>, batch: &mut SpillBatch) -> OperatorResult<()> {
        let Segment { index, slots, .. } = &self.segments[segment];
        let column =
            StateColumn { number: 0, name: CONTENTS_STATE, codec: Codec::of::<KeySnapshot<K, W, C, S>>() };
        let mut windows = Vec::new();
        let mut timers = [Vec::new(), Vec::new()];

        index.for_each_selected(selection, slots, |slot, address| {
            let Some(key_windows) = &slots[*slot as usize] else { return Ok(()) };
            timers.iter_mut().for_each(Vec::clear);
            for (is_event_time, time, window) in key_windows.timers.iter() {
                let domain = if *is_event_time { TimeDomain::EventTime } else { TimeDomain::ProcessingTime };
                if timers[domain as usize].is_empty() {
                    batch.push_timer(address, domain as usize, *time);
                }
                timers[domain as usize].push((*time, window));
            }

            windows.clear();
            windows
                .extend(key_windows.windows.iter().map(|open| (&open.window, &open.contents, &open.trigger)));
            batch.push(&column, address, NEVER_EXPIRES, &(&key_windows.key, &windows, &timers[0], &timers[1]))
        })
    }

    fn divide(&mut self, segment: usize, division: &Division<'_>) {
        let old = &mut self.segments[segment];
        let moves = division.of_slots(old.slots.iter().map(|stored| Some(stored.as_ref()?.key.key_hash())));
        let moved_slots = moves.apply(&mut old.slots);
        let [mut staying, mut moving] = [std::mem::take(&mut old.slots), moved_slots]
            .map(|slots| Segment::new(old.index.derive_index(slots.len(), division.is_split, &slots), slots));

        for is_event_time in [true, false] {
            let mut staying_timers = Vec::new();
            let mut moving_timers = Vec::new();
            for (time, slot, window) in std::mem::take(old.timers.of_domain(is_event_time)) {
                if let Some(slot) = moves.staying.get(slot) {
                    staying_timers.push((time, slot, window));
                } else if let Some(slot) = moves.moving.get(slot) {
                    moving_timers.push((time, slot, window));
                }
            }
            *staying.timers.of_domain(is_event_time) = staying_timers.into_iter().collect();
            *moving.timers.of_domain(is_event_time) = moving_timers.into_iter().collect();
        }
        *old = staying;

        if division.is_split {
            self.segments.push(moving);
            self.update_first_timers(self.segments.len() - 1);
        }
        self.update_first_timers(segment);
    }

    fn read(&mut self, _: usize, entry: &[u8]) -> OperatorResult<EarliestTimers> {
        let snapshot: KeySnapshot<K, W, C, S> = decode(entry)?;
        let earliest = [&snapshot.2, &snapshot.3].map(|timers| timers.iter().map(|(time, _)| *time).min());
        self.add(snapshot);
        Ok(earliest)
    }
}

#[cfg(test)]
mod tests {
    use streamkeeper_dataflow::api::operator::OperatorContext;
    use streamkeeper_dataflow::snapshot::state::{RestoredState, StateWriter};

    use super::*;
    use crate::window::TimeWindow;

    type Sums = Store<String, TimeWindow, i64, u64>;

    fn set_timer(store: &mut Sums, slot: Slot, window: TimeWindow, is_event_time: bool, time: Timestamp) {
        let (key_windows, all_timers) = store.key_mut(slot).expect("the slot is in use");
        ScopedTimers {
            all_timers,
            slot: slot.index(),
            window: &window,
            key_timers: &mut key_windows.timers,
            cached_timer: &mut None,
        }
        .register(is_event_time, time);
    }

    #[test]
    fn slot_is_freed_when_its_key_has_no_windows_or_timers() {
        let mut store = Sums::default();
        let a = store.find_or_allocate_slot("a");
        set_timer(&mut store, a, TimeWindow::new(0, 10), true, 9);
        set_timer(&mut store, a, TimeWindow::new(0, 10), true, 9);
        store.release(a);
        assert_eq!(
            (store.find_or_allocate_slot("a"), store.find_or_allocate_slot("b")),
            (a, Slot::new(0, 1))
        );
        assert_eq!(store.pop_due(true, 8), None);
        assert_eq!(store.pop_due(true, 9), Some((9, a, TimeWindow::new(0, 10))));
        assert_eq!(store.pop_due(true, 9), None);
        store.release(a);
        assert_eq!(store.find_or_allocate_slot("c"), a);
    }

    #[test]
    fn keys_are_restored_with_their_windows_and_timers() {
        let mut store = Sums::default();
        for n in 0..100i64 {
            let slot = store.find_or_allocate_slot(format!("{n}").as_str());
            let window = TimeWindow::new(n, n + 10);
            let open = OpenWindow { window, contents: Some(n), trigger: Some(7), timer: None };
            store.key_mut(slot).expect("the slot is in use").0.windows.push(open);
            set_timer(&mut store, slot, window, n % 2 == 0, n);
        }

        let mut writer = StateWriter::new("op");
        let mut spiller = Spiller::new(&OperatorContext::detached("op", 0, 1));
        store
            .snapshot(&mut spiller)
            .and_then(|write| write(&mut writer))
            .expect("the values are serializable");
        let segments = writer.into_segments();

        let mut timer_times = Vec::new();
        for (subtask, groups) in [0..50, 50..128].into_iter().enumerate() {
            let restored = RestoredState::share(&segments, subtask, 2, |group| groups.contains(&group))
                .expect("the fingerprints match");
            let mut new_store = Sums::default();
            let context = OperatorContext { restored, ..OperatorContext::detached("op", 0, 1) };
            new_store
                .restore(&KeyedRestore::new(&context), &mut Spiller::new(&context))
                .expect("the types are unchanged");
            for is_event_time in [true, false] {
                while let Some((time, slot, window)) = new_store.pop_due(is_event_time, 1000) {
                    let key_windows = new_store.key(slot).expect("the slot is in use");
                    assert_eq!(key_windows.key, format!("{time}"));
                    assert_eq!((key_windows.windows[0].window, window.start), (window, time));
                    assert_eq!(
                        (key_windows.windows[0].contents, key_windows.windows[0].trigger),
                        (Some(time), Some(7))
                    );
                    assert_eq!((key_windows.timers.is_empty(), is_event_time), (true, time % 2 == 0));
                    timer_times.push(time);
                }
            }
        }

        timer_times.sort_unstable();
        assert_eq!(timer_times, (0..100).collect::<Vec<_>>());
    }
}
