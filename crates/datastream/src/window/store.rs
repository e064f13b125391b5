//! The store of the general window operator: each key's windows, with their contents, trigger state and
//! timers.
//!
//! Invariants: a key has a slot, its index in [`Store::slots`], as long as it has windows or timers. Timers
//! refer to their key by slot, so registering one copies no key. Everything is checkpointed by key group.

use std::borrow::Borrow;
use std::collections::BTreeSet;
use std::hash::{BuildHasher, Hash};

use foldhash::fast::RandomState;
use hashbrown::HashTable;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::codec::Codec;
use streamkeeper_dataflow::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::{table_bytes, vector_bytes};
use streamkeeper_dataflow::state::{SnapshotFn, StateKind};
use streamkeeper_dataflow::time::Timestamp;

use super::Window;
use super::operator::CONTENTS_STATE;
use super::panes::pane_states;
use super::trigger::{CachedTimer, ScopedTimers, WindowTimer, WindowTimers};
use crate::Data;
use crate::key::Key;
use crate::state::spill::{
    Changes, CheckpointWriter, EarliestTimers, KeyedRestore, MemoryUsage, NEVER_EXPIRES, Sample, SpillBatch,
    Spillable, Spiller, StateColumn, TimerIndexNames, decode, heap_bytes,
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
    /// The number of timers of this key.
    pub(crate) timers: u32,
}

/// The windows of all keys of a subtask.
pub(crate) struct Store<K, W, C, S> {
    index: HashTable<u32>,
    hasher: RandomState,
    pub(crate) slots: Vec<Option<KeyWindows<K, W, C, S>>>,
    free_slots: Vec<u32>,
    changes: Changes,
    pub(crate) timers: WindowTimers<W>,
}

/// The checkpointed form of a key: its windows, its event-time timers and its processing-time timers.
type KeySnapshot<K, W, C, S> = (K, Vec<(W, Option<C>, Option<S>)>, Vec<(Timestamp, W)>, Vec<(Timestamp, W)>);

const TIMER_INDEXES: TimerIndexNames = ["$event-window-timer-index", "$processing-window-timer-index"];

impl<K, W, C, S> Default for Store<K, W, C, S> {
    fn default() -> Self {
        Self {
            index: HashTable::new(),
            hasher: RandomState::default(),
            slots: Vec::new(),
            free_slots: Vec::new(),
            changes: Changes::default(),
            timers: WindowTimers::default(),
        }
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
        let Some(key_windows) = &mut self.slots[slot as usize] else { return };
        let open = |(window, contents, trigger)| OpenWindow { window, contents, trigger, timer: None };
        key_windows.windows.extend(windows.into_iter().map(open));
        for (is_event_time, timers) in [(true, event), (false, processing)] {
            for (time, window) in timers {
                ScopedTimers {
                    all_timers: &mut self.timers,
                    slot,
                    window: &window,
                    key_timer_count: &mut key_windows.timers,
                    cached_timer: &mut None,
                }
                .register(is_event_time, time);
            }
        }
    }

    fn domain_timers(&self, domain: TimeDomain) -> &BTreeSet<WindowTimer<W>> {
        match domain {
            TimeDomain::EventTime => &self.timers.event,
            TimeDomain::ProcessingTime => &self.timers.processing,
        }
    }

    /// Returns the time of the earliest timer of a time domain.
    pub(crate) fn next_timer(&self, domain: TimeDomain) -> Option<Timestamp> {
        self.domain_timers(domain).first().map(|(time, ..)| *time)
    }

    fn layout() -> Layout {
        let windows = Layout::default().literal("windows ").of::<W>().literal(" by ").of::<K>();
        windows.literal(": ").of::<C>().literal(" triggered by ").of::<S>()
    }

    /// Returns a key's slot, allocating one if necessary.
    #[inline]
    pub(crate) fn find_or_allocate_slot<Q>(&mut self, key: &Q) -> u32
    where
        K: Borrow<Q>,
        Q: ?Sized + Eq + Hash + ToOwned<Owned = K>,
    {
        let slots = &self.slots;
        let hasher = &self.hasher;
        let windows_at = |slot: &u32| slots[*slot as usize].as_ref();
        let hash = hasher.hash_one(key);
        let found = self.index.entry(
            hash,
            |slot| windows_at(slot).is_some_and(|key_windows| key_windows.key.borrow() == key),
            |slot| windows_at(slot).map_or(0, |key_windows| hasher.hash_one(key_windows.key.borrow())),
        );
        match found {
            hashbrown::hash_table::Entry::Occupied(slot) => *slot.get(),
            hashbrown::hash_table::Entry::Vacant(vacant) => {
                let key_windows = Some(KeyWindows { key: key.to_owned(), windows: Vec::new(), timers: 0 });
                let slot = self.free_slots.pop().unwrap_or(slots.len() as u32);
                vacant.insert(slot);
                match self.slots.get_mut(slot as usize) {
                    Some(reused) => *reused = key_windows,
                    None => self.slots.push(key_windows),
                }
                slot
            }
        }
    }

    /// Marks the key of a slot as changed, and removes it if it has neither windows nor timers.
    #[inline]
    pub(crate) fn release(&mut self, slot: u32) {
        let stored = &mut self.slots[slot as usize];
        if let Some(key_windows) = stored {
            self.changes.note(slot as usize, || key_windows.key.key_hash());
        }
        if let Some(key_windows) =
            stored.take_if(|key_windows| key_windows.windows.is_empty() && key_windows.timers == 0)
        {
            let hash = self.hasher.hash_one(&key_windows.key);
            if let Ok(entry) = self.index.find_entry(hash, |other| *other == slot) {
                entry.remove();
            }
            self.changes.free_slot(slot as usize);
            self.free_slots.push(slot);
        }
    }

    /// Removes and returns the earliest timer of a time domain that is due at `now`, with its slot.
    pub(crate) fn pop_due(&mut self, is_event_time: bool, now: Timestamp) -> Option<(Timestamp, u32, W)> {
        let timers = if is_event_time { &mut self.timers.event } else { &mut self.timers.processing };
        if timers.first()?.0 > now {
            return None;
        }
        let timer = timers.pop_first()?;
        if let Some(key_windows) = &mut self.slots[timer.1 as usize] {
            key_windows.timers -= 1;
        }
        Some(timer)
    }

    /// Captures all keys for a checkpoint.
    pub(crate) fn snapshot(&mut self, spiller: &mut Spiller) -> OperatorResult<SnapshotFn> {
        spiller.relieve(self)?;
        Ok(spiller.disk.snapshot(
            self,
            vec![CheckpointWriter::new(CONTENTS_STATE, Self::layout())],
            Some(TIMER_INDEXES),
        ))
    }
}

impl<K: Key + Sync, W: Window, C: Data, S: Data> MemoryUsage for Store<K, W, C, S> {
    fn key_count(&self) -> usize {
        self.index.len()
    }

    fn memory_bytes(&self, additional: usize) -> usize {
        let keys = self.index.len() + additional;
        // Timers count twice, because ascending inserts leave B-tree nodes half full.
        let timers =
            2 * (self.timers.event.len() + self.timers.processing.len()) * size_of::<WindowTimer<W>>();
        table_bytes(self.index.allocation_size(), self.index.capacity(), keys)
            + vector_bytes(&self.slots, keys)
            + timers
            + self.changes.memory_bytes()
    }

    fn heap_bytes(&self, sample: Sample) -> usize {
        let key_bytes = |KeyWindows { key, windows, .. }: &KeyWindows<K, W, C, S>| {
            let contents_bytes =
                windows.iter().map(|open| heap_bytes(&open.contents) + heap_bytes(&open.trigger));
            heap_bytes(key) + vector_bytes(windows, 0) + contents_bytes.sum::<usize>()
        };
        sample.sum(self.slots.len(), |slot| self.slots[slot].as_ref().map_or(0, key_bytes))
    }
}

impl<K: Key + Sync, W: Window, C: Data, S: Data> Spillable for Store<K, W, C, S> {
    fn changes(&mut self) -> &mut Changes {
        &mut self.changes
    }

    fn write(&self, batch: &mut SpillBatch<'_>) -> OperatorResult<()> {
        let address =
            |key_windows: &Option<KeyWindows<K, W, C, S>>| batch.select(key_windows.as_ref()?.key.key_hash());
        let addresses: Vec<Option<u64>> = self.slots.iter().map(address).collect();

        // Collect the selected keys' timers for each time domain, sorted by slot and then by time.
        let mut timers = TimeDomain::BOTH.map(|domain| {
            let selected_timers =
                self.domain_timers(domain).iter().filter(|(_, slot, _)| addresses[*slot as usize].is_some());
            let mut selected_timers: Vec<&WindowTimer<W>> = selected_timers.collect();
            selected_timers.sort_by_key(|(_, slot, _)| *slot);
            selected_timers.into_iter().peekable()
        });

        let column =
            StateColumn { number: 0, name: CONTENTS_STATE, codec: Codec::of::<KeySnapshot<K, W, C, S>>() };
        let mut windows = Vec::new();
        let mut key_timers = [Vec::new(), Vec::new()];
        for (slot, (key_windows, address)) in (0..).zip(self.slots.iter().zip(addresses.iter().copied())) {
            let (Some(key_windows), Some(address)) = (key_windows, address) else { continue };
            for ((domain, timers), key_timers) in
                TimeDomain::BOTH.into_iter().zip(&mut timers).zip(&mut key_timers)
            {
                key_timers.clear();
                while let Some((time, _, window)) = timers.next_if(|(_, timer_slot, _)| *timer_slot == slot) {
                    key_timers.push((*time, window));
                }
                if let Some((time, _)) = key_timers.first() {
                    batch.push_timer(address, domain as usize, *time);
                }
            }
            windows.clear();
            windows
                .extend(key_windows.windows.iter().map(|open| (&open.window, &open.contents, &open.trigger)));
            batch.push(
                &column,
                address,
                NEVER_EXPIRES,
                &(&key_windows.key, &windows, &key_timers[0], &key_timers[1]),
            )?;
        }
        Ok(())
    }

    fn retain(&mut self, keep: &dyn Fn(u64) -> bool) {
        let is_retained = |key_windows: &Option<KeyWindows<K, W, C, S>>| {
            key_windows.as_ref().is_some_and(|key_windows| keep(key_windows.key.key_hash()))
        };
        let renumbering = Renumbering::new(self.slots.iter().map(is_retained));
        renumbering.apply(&mut self.slots);
        self.free_slots = Vec::new();
        self.index = HashTable::with_capacity(renumbering.len());

        let retained = &self.slots;
        let hasher = &self.hasher;
        let hash = |slot: &u32| {
            retained[*slot as usize].as_ref().map_or(0, |key_windows| hasher.hash_one(&key_windows.key))
        };
        for slot in 0..retained.len() as u32 {
            self.index.insert_unique(hash(&slot), slot, hash);
        }

        for timers in [&mut self.timers.event, &mut self.timers.processing] {
            let all = std::mem::take(timers).into_iter();
            *timers =
                all.filter_map(|(time, slot, window)| Some((time, renumbering.get(slot)?, window))).collect();
        }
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
    use super::*;
    use crate::window::TimeWindow;
    use streamkeeper_dataflow::operator::OperatorContext;
    use streamkeeper_dataflow::state::{RestoredState, StateWriter};

    type Sums = Store<String, TimeWindow, i64, u64>;

    fn set_timer(store: &mut Sums, slot: u32, window: TimeWindow, is_event_time: bool, time: Timestamp) {
        let key_windows = store.slots[slot as usize].as_mut().expect("the slot is in use");
        ScopedTimers {
            all_timers: &mut store.timers,
            slot,
            window: &window,
            key_timer_count: &mut key_windows.timers,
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
        assert_eq!((store.find_or_allocate_slot("a"), store.find_or_allocate_slot("b")), (a, a + 1));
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
            store.slots[slot as usize].as_mut().expect("the slot is in use").windows.push(open);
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
                    let key_windows = new_store.slots[slot as usize].as_ref().expect("the slot is in use");
                    assert_eq!(key_windows.key, format!("{time}"));
                    assert_eq!((key_windows.windows[0].window, window.start), (window, time));
                    assert_eq!(
                        (key_windows.windows[0].contents, key_windows.windows[0].trigger),
                        (Some(time), Some(7))
                    );
                    assert_eq!((key_windows.timers, is_event_time), (0, time % 2 == 0));
                    timer_times.push(time);
                }
            }
        }

        timer_times.sort_unstable();
        assert_eq!(timer_times, (0..100).collect::<Vec<_>>());
    }
}
