//! Panes, which store aligned event-time windows: one map of keys per window, emitted and dropped as a whole.
//!
//! Invariants: panes are ordered by start time. Within a segment of a pane, keys are in arrival order, so the output
//! is deterministic while the pane has one segment and nothing is spilled. Each pane has its own runs, which are
//! dropped with it.

use std::borrow::Borrow;
use std::collections::VecDeque;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::codec::Codec;
use streamkeeper_dataflow::snapshot::state::RestoredState;
use streamkeeper_dataflow::spill::memory::vector_bytes;

use super::operator::CONTENTS_STATE;
use crate::Data;
use crate::key::{Key, KeyHash};
use crate::state::spill::{
    Changes, Division, EarliestTimers, KeySource, KeyTable, MemoryUsage, NEVER_EXPIRES, Probe, Sample,
    Selection, Slot, SpillBatch, SpillStore, Spillable, StateColumn, StoreContext, decode, heap_bytes,
    share_of,
};

/// A segment of a new pane gets this fraction (1/n) of spare capacity, because keys divide unevenly.
const SPARE_CAPACITY_DIVISOR: usize = 16;

/// A window's start and its contents by key, as stored in checkpoints and spill files.
pub(crate) type PaneSnapshot<K, C> = (Timestamp, Vec<(K, C)>);

/// The name under which a checkpoint lists the files of the pane that begins at `start`.
pub(crate) fn pane_state_name(start: Timestamp) -> String {
    format!("{CONTENTS_STATE}#{start}")
}

/// The state name and the start of each restored pane that no operator has read yet.
pub(crate) fn pane_states(restored: &RestoredState) -> Vec<(String, Timestamp)> {
    let parse = |name: &str| {
        Some((name.to_owned(), name.strip_prefix(CONTENTS_STATE)?.strip_prefix('#')?.parse().ok()?))
    };
    restored.unclaimed().into_iter().filter_map(|(name, ..)| parse(name)).collect()
}

/// A key with its window contents. The contents are `None` while they are being changed, and after they were taken.
pub(crate) type PaneEntry<K, C> = (K, Option<C>);

impl<K: Key, C> KeySource<u32> for Vec<PaneEntry<K, C>> {
    type Key = K;

    #[inline]
    fn key_of<'a>(&'a self, position: &'a u32) -> Option<&'a K> {
        Some(&self[*position as usize].0)
    }
}

pub(crate) struct PaneSegment<K, C> {
    pub(crate) entries: Vec<PaneEntry<K, C>>,
    /// Positions in `entries`.
    index: KeyTable<u32>,
    /// The changed keys, with their positions as slots.
    changes: Changes,
}

impl<K: Key, C> PaneSegment<K, C> {
    /// Returns an entry for an update.
    #[inline]
    pub(crate) fn entry_mut(&mut self, position: usize) -> &mut PaneEntry<K, C> {
        let entry = &mut self.entries[position];
        self.changes.note(position, || entry.0.key_hash());
        entry
    }
}

/// The contents of one window, by key.
pub(crate) struct Pane<K, C> {
    /// The window's start time.
    pub(crate) start: Timestamp,
    pub(crate) segments: Vec<PaneSegment<K, C>>,
    /// The number of keys in the segments that were cleared, unless the pane has spilled.
    drained_key_count: usize,
    /// The runs, created at the first spill, split or snapshot.
    pub(crate) disk: Option<Box<SpillStore>>,
}

impl<K: Key, C> Pane<K, C> {
    /// The number of keys in memory.
    pub(crate) fn key_count(&self) -> usize {
        self.segments.iter().map(|segment| segment.entries.len()).sum()
    }

    /// Returns the position of a key's entry, creating the entry if it is missing.
    #[inline]
    pub(crate) fn find_or_insert<Q>(&mut self, probe: &mut Probe<'_, Q>) -> Slot
    where
        K: Borrow<Q>,
        Q: ?Sized + KeyHash + ToOwned<Owned = K>,
    {
        let segment = probe.segment(self.segments.len());
        let PaneSegment { entries, index, .. } = &mut self.segments[segment];
        if let Some((_, position)) = index.find(probe, entries) {
            return Slot::new(segment, *position);
        }

        let position = entries.len() as u32;
        entries.push((probe.key.to_owned(), None));
        index.add(position, entries);
        Slot::new(segment, position)
    }

    /// Returns an entry for an update.
    #[inline]
    pub(crate) fn entry_mut(&mut self, position: Slot) -> &mut PaneEntry<K, C> {
        self.segments[position.segment()].entry_mut(position.index() as usize)
    }

    /// Adds the contents of a key, which must be new.
    pub(crate) fn add(&mut self, (key, contents): (K, C)) {
        let position = self.find_or_insert(&mut Probe::new(&key));
        self.segments[position.segment()].entries[position.index() as usize].1 = Some(contents);
    }

    /// Frees a segment whose contents were all taken.
    pub(crate) fn clear_segment(&mut self, segment: usize) {
        let key_count = self.drained_key_count + self.segments[segment].entries.len();
        self.drained_key_count = if self.has_spilled_keys() { 0 } else { key_count };

        let PaneSegment { entries, index, changes } = &mut self.segments[segment];
        debug_assert!(entries.iter().all(|(_, contents)| contents.is_none()));
        *entries = Vec::new();
        *index = index.derive(0, false);
        changes.free_all_slots();
    }

    /// Calls `operation` with the pane's runs and its in-memory keys.
    pub(crate) fn with_runs<R>(
        &mut self,
        context: &StoreContext,
        operation: impl FnOnce(&mut SpillStore, &mut Self) -> R,
    ) -> R {
        let mut disk =
            self.disk.take().unwrap_or_else(|| Box::new(SpillStore::new(context, self.segments.len())));
        let result = operation(&mut disk, self);
        self.disk = Some(disk);
        result
    }

    /// Whether any of the pane's keys is spilled.
    pub(crate) fn has_spilled_keys(&self) -> bool {
        self.disk.as_ref().is_some_and(|disk| disk.has_spilled_keys())
    }
}

impl<K: Key, C: Data> Spillable for Pane<K, C> {
    fn segment_count(&self) -> usize {
        self.segments.len()
    }

    fn segment_len(&self, segment: usize) -> usize {
        self.segments[segment].entries.len()
    }

    fn changes(&mut self, segment: usize) -> &mut Changes {
        &mut self.segments[segment].changes
    }

    fn write(&self, segment: usize, selection: &Selection<'_>, batch: &mut SpillBatch) -> OperatorResult<()> {
        let PaneSegment { entries, index, .. } = &self.segments[segment];
        let column =
            StateColumn { number: 0, name: CONTENTS_STATE, codec: Codec::of::<PaneSnapshot<K, C>>() };
        index.for_each_selected(selection, entries, |position, address| {
            let (key, Some(contents)) = &entries[*position as usize] else { return Ok(()) };
            batch.push(&column, address, NEVER_EXPIRES, &(self.start, [(key, contents)].as_slice()))
        })
    }

    fn divide(&mut self, segment: usize, division: &Division<'_>) {
        let old = &mut self.segments[segment];
        let moves = division.of_slots(old.entries.iter().map(|(key, _)| Some(key.key_hash())));
        let moved_entries = moves.apply(&mut old.entries);
        old.entries.shrink_to_fit();

        let [staying, moving] =
            [std::mem::take(&mut old.entries), moved_entries].map(|entries| PaneSegment {
                index: old.index.derive_index(entries.len(), division.is_split, &entries),
                entries,
                changes: Changes::default(),
            });
        *old = staying;
        if division.is_split {
            self.segments.push(moving);
        }
    }

    fn read(&mut self, _: usize, entry: &[u8]) -> OperatorResult<EarliestTimers> {
        let (_, entries) = decode::<PaneSnapshot<K, C>>(entry)?;
        entries.into_iter().for_each(|entry| self.add(entry));
        Ok(EarliestTimers::default())
    }
}

/// The size of a new pane.
#[derive(Clone, Copy)]
struct SizeHint {
    segment_count: usize,
    keys_per_segment: usize,
}

impl SizeHint {
    const EMPTY: Self = Self { segment_count: 1, keys_per_segment: 0 };
}

/// The panes of all windows that have not expired, ordered by start time.
pub(crate) struct Panes<K, C> {
    pub(crate) panes: VecDeque<Pane<K, C>>,
    /// The index of the previous record's first pane, which the next record probably shares.
    last_pane_index: usize,
    /// The size of the last dropped pane, which the next one probably reaches too.
    size_hint: SizeHint,
    /// All panes derive their tables from this one, so that a key is hashed once for all its windows.
    first_table: KeyTable<u32>,
}

impl<K, C> Default for Panes<K, C> {
    fn default() -> Self {
        Self {
            panes: VecDeque::new(),
            last_pane_index: 0,
            size_hint: SizeHint::EMPTY,
            first_table: KeyTable::default(),
        }
    }
}

impl<K: Key, C> Panes<K, C> {
    /// Returns the index of the pane that starts at `first`. Creates any that are missing of the `count`
    /// panes that start at `first` and then every `slide` milliseconds.
    #[inline]
    pub(crate) fn locate(&mut self, first: Timestamp, count: usize, slide: i64) -> usize {
        let starts_at = |at: usize| self.panes.get(at).map(|pane| pane.start);
        let last = first + (count as i64 - 1) * slide;
        if starts_at(self.last_pane_index) == Some(first)
            && starts_at(self.last_pane_index + count - 1) == Some(last)
        {
            return self.last_pane_index;
        }
        self.create_missing(first, count, slide)
    }

    #[cold]
    fn create_missing(&mut self, first: Timestamp, count: usize, slide: i64) -> usize {
        self.last_pane_index = self.panes.partition_point(|pane| pane.start < first);
        for n in 0..count {
            let pane_index = self.last_pane_index + n;
            let start = first + n as i64 * slide;
            if self.panes.get(pane_index).is_none_or(|pane| pane.start != start) {
                self.panes.insert(pane_index, self.new_pane(start));
            }
        }
        self.last_pane_index
    }

    fn new_pane(&self, start: Timestamp) -> Pane<K, C> {
        let SizeHint { segment_count, keys_per_segment } = self.size_hint;
        let new_segment = |_| PaneSegment {
            entries: Vec::with_capacity(keys_per_segment),
            index: self.first_table.derive(keys_per_segment, segment_count > 1),
            changes: Changes::default(),
        };
        Pane {
            start,
            segments: (0..segment_count).map(new_segment).collect(),
            drained_key_count: 0,
            disk: None,
        }
    }

    /// Retains the panes for which `keep` returns true.
    pub(crate) fn retain(&mut self, keep: impl FnMut(&mut Pane<K, C>) -> bool) {
        self.panes.retain_mut(keep);
        self.last_pane_index = 0;
        self.size_hint = SizeHint::EMPTY;
    }

    /// Drops the first pane. `segment_count_for` returns how many segments a number of keys needs.
    pub(crate) fn drop_first(&mut self, segment_count_for: impl FnOnce(usize) -> usize) {
        let Some(pane) = self.panes.pop_front() else { return };
        self.last_pane_index = self.last_pane_index.saturating_sub(1);

        let key_count = pane.key_count() + pane.drained_key_count;
        // Only a power of two divides the keys evenly.
        let segment_count = segment_count_for(key_count).next_power_of_two();
        let mut keys_per_segment = key_count / segment_count;
        if segment_count > 1 {
            keys_per_segment += keys_per_segment / SPARE_CAPACITY_DIVISOR;
        }
        self.size_hint = SizeHint { segment_count, keys_per_segment };
    }
}

impl<K: Key, C: Data> MemoryUsage for Panes<K, C> {
    fn key_count(&self) -> usize {
        self.panes.iter().map(Pane::key_count).sum()
    }

    fn memory_bytes(&self, additional: usize) -> usize {
        let mut bytes = 0;
        for pane in &self.panes {
            let additional = share_of(additional, pane.segments.len());
            for PaneSegment { entries, index, changes } in &pane.segments {
                bytes += vector_bytes(entries, entries.len() + additional)
                    + index.memory_bytes(additional)
                    + changes.memory_bytes();
            }
        }
        bytes
    }

    fn heap_bytes(&self, sample: Sample) -> usize {
        let segments = Vec::from_iter(self.panes.iter().flat_map(|pane| &pane.segments));
        let lengths = segments.iter().map(|segment| segment.entries.len());
        sample.sum_over_parts(lengths, |segment, position| heap_bytes(&segments[segment].entries[position]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn starts(panes: &Panes<u64, u64>) -> Vec<i64> {
        panes.panes.iter().map(|pane| pane.start).collect()
    }

    #[test]
    fn missing_panes_are_created_in_start_order() {
        let mut panes = Panes::<u64, u64>::default();
        assert_eq!(panes.locate(10, 2, 10), 0);
        assert_eq!(panes.locate(40, 1, 10), 2);
        assert_eq!(starts(&panes), [10, 20, 40]);
        assert_eq!(panes.locate(20, 3, 10), 1);
        assert_eq!(starts(&panes), [10, 20, 30, 40]);
        assert_eq!(panes.locate(-10, 1, 10), 0);
        panes.drop_first(|_| 1);
        assert_eq!(starts(&panes), [10, 20, 30, 40]);
        assert_eq!(panes.locate(20, 2, 10), 1);
        assert_eq!(starts(&panes), [10, 20, 30, 40]);
    }

    #[test]
    fn pane_stores_each_key_once_in_insertion_order() {
        let mut panes = Panes::<String, u64>::default();
        panes.locate(0, 1, 10);
        let pane = &mut panes.panes[0];
        for n in 0..1000 {
            let key = format!("{}", n % 100);
            let at = pane.find_or_insert(&mut Probe::new(key.as_str()));
            assert_eq!(at, Slot::new(0, n % 100));
            *pane.entry_mut(at).1.get_or_insert_default() += 1;
        }
        assert_eq!(pane.key_count(), 100);
        assert!(pane.segments[0].entries.iter().all(|(_, count)| *count == Some(10)));
    }
}
