//! Panes, which store aligned event-time windows: one map of keys per window, emitted and dropped as a whole.
//!
//! Invariants: panes are ordered by start time. Within a pane, keys are in arrival order, so the output is
//! deterministic while nothing is spilled. Each pane has its own runs, which are dropped with it.

use std::borrow::Borrow;
use std::collections::VecDeque;
use std::hash::{BuildHasher, Hash};

use foldhash::fast::RandomState;
use hashbrown::HashTable;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::codec::Codec;
use streamkeeper_dataflow::spill::memory::{table_bytes, vector_bytes};
use streamkeeper_dataflow::state::RestoredState;
use streamkeeper_dataflow::time::Timestamp;

use super::operator::CONTENTS_STATE;
use crate::Data;
use crate::key::Key;
use crate::state::spill::{
    Changes, EarliestTimers, MemoryUsage, NEVER_EXPIRES, Sample, SpillBatch, SpillStore, Spillable,
    StateColumn, StoreContext, decode, heap_bytes,
};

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

/// The contents of one window, by key.
pub(crate) struct Pane<K, C> {
    /// The window's start time.
    pub(crate) start: Timestamp,
    /// The keys with their window contents. The contents are `None` while they are being changed, and after
    /// they were taken.
    pub(crate) entries: Vec<(K, Option<C>)>,
    /// Positions in `entries`, by hash.
    index: HashTable<u32>,
    /// The changed keys, with their positions as slots.
    pub(crate) changes: Changes,
    /// The runs, created at the first spill or snapshot.
    pub(crate) disk: Option<Box<SpillStore>>,
}

/// What all panes of an operator share.
pub(crate) struct PaneContext {
    pub(crate) hasher: RandomState,
    pub(crate) stores: StoreContext,
}

impl<K: Key, C> Pane<K, C> {
    /// Returns the position of a key's entry, creating the entry if it is missing.
    #[inline]
    pub(crate) fn find_or_insert<Q>(&mut self, hasher: &RandomState, hash: u64, key: &Q) -> u32
    where
        K: Borrow<Q>,
        Q: ?Sized + Eq + Hash + ToOwned<Owned = K>,
    {
        let entries = &self.entries;
        let found = self.index.entry(
            hash,
            |position| entries[*position as usize].0.borrow() == key,
            |position| hasher.hash_one(entries[*position as usize].0.borrow()),
        );
        match found {
            hashbrown::hash_table::Entry::Occupied(position) => *position.get(),
            hashbrown::hash_table::Entry::Vacant(vacant) => {
                let position = entries.len() as u32;
                vacant.insert(position);
                self.entries.push((key.to_owned(), None));
                position
            }
        }
    }

    /// Returns an entry for an update.
    #[inline]
    pub(crate) fn entry_mut(&mut self, position: usize) -> &mut (K, Option<C>) {
        let entry = &mut self.entries[position];
        self.changes.note(position, || entry.0.key_hash());
        entry
    }

    /// Calls `operation` with the pane's runs and its in-memory keys.
    pub(crate) fn with_runs<R>(
        &mut self,
        context: &PaneContext,
        operation: impl FnOnce(&mut SpillStore, &mut HashedPane<'_, K, C>) -> R,
    ) -> R {
        let mut disk = self.disk.take().unwrap_or_else(|| Box::new(SpillStore::new(&context.stores)));
        let result = operation(&mut disk, &mut HashedPane(self, &context.hasher));
        self.disk = Some(disk);
        result
    }

    /// Whether any of the pane's keys is spilled.
    pub(crate) fn has_spilled_keys(&self) -> bool {
        self.disk.as_ref().is_some_and(|disk| disk.has_spilled_keys())
    }
}

/// A pane together with the hasher of its keys.
pub(crate) struct HashedPane<'a, K, C>(pub(crate) &'a mut Pane<K, C>, pub(crate) &'a RandomState);

impl<K: Key, C: Data> HashedPane<'_, K, C> {
    /// Adds the contents of a key, which must be new.
    pub(crate) fn add(&mut self, (key, contents): (K, C)) {
        let position = self.0.find_or_insert(self.1, self.1.hash_one(&key), &key);
        self.0.entries[position as usize].1 = Some(contents);
    }
}

impl<K: Key, C: Data> Spillable for HashedPane<'_, K, C> {
    fn changes(&mut self) -> &mut Changes {
        &mut self.0.changes
    }

    fn write(&self, batch: &mut SpillBatch<'_>) -> OperatorResult<()> {
        let column =
            StateColumn { number: 0, name: CONTENTS_STATE, codec: Codec::of::<PaneSnapshot<K, C>>() };
        for (key, contents) in &self.0.entries {
            if let (Some(address), Some(contents)) = (batch.select(key.key_hash()), contents) {
                batch.push(&column, address, NEVER_EXPIRES, &(self.0.start, [(key, contents)].as_slice()))?;
            }
        }
        Ok(())
    }

    fn retain(&mut self, keep: &dyn Fn(u64) -> bool) {
        let Self(Pane { entries, index, .. }, hasher) = self;
        entries.retain(|(key, _)| keep(key.key_hash()));
        entries.shrink_to_fit();
        *index = HashTable::with_capacity(entries.len());
        let hash = |position: &u32| hasher.hash_one(&entries[*position as usize].0);
        for position in 0..entries.len() as u32 {
            index.insert_unique(hash(&position), position, hash);
        }
    }

    fn read(&mut self, _: usize, entry: &[u8]) -> OperatorResult<EarliestTimers> {
        let (_, entries) = decode::<PaneSnapshot<K, C>>(entry)?;
        entries.into_iter().for_each(|entry| self.add(entry));
        Ok(EarliestTimers::default())
    }
}

/// The panes of all windows that have not expired, ordered by start time.
pub(crate) struct Panes<K, C> {
    pub(crate) panes: VecDeque<Pane<K, C>>,
    /// The index of the previous record's first pane, which the next record probably shares.
    last_pane_index: usize,
    /// The key count of the last dropped pane, as a capacity hint for the next.
    capacity_hint: usize,
}

impl<K, C> Default for Panes<K, C> {
    fn default() -> Self {
        Self { panes: VecDeque::new(), last_pane_index: 0, capacity_hint: 0 }
    }
}

impl<K, C> Panes<K, C> {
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
                let entries = Vec::with_capacity(self.capacity_hint);
                self.panes.insert(
                    pane_index,
                    Pane {
                        start,
                        entries,
                        index: HashTable::with_capacity(self.capacity_hint),
                        changes: Changes::default(),
                        disk: None,
                    },
                );
            }
        }
        self.last_pane_index
    }

    /// Retains the panes for which `keep` returns true.
    pub(crate) fn retain(&mut self, keep: impl FnMut(&mut Pane<K, C>) -> bool) {
        self.panes.retain_mut(keep);
        self.last_pane_index = 0;
        self.capacity_hint = 0;
    }

    /// Drops the first pane.
    pub(crate) fn drop_first(&mut self) {
        if let Some(pane) = self.panes.pop_front() {
            self.capacity_hint = pane.entries.len();
            self.last_pane_index = self.last_pane_index.saturating_sub(1);
        }
    }
}

impl<K: Key, C: Data> MemoryUsage for Panes<K, C> {
    fn key_count(&self) -> usize {
        self.panes.iter().map(|pane| pane.entries.len()).sum()
    }

    fn memory_bytes(&self, additional: usize) -> usize {
        let pane_bytes = |Pane { entries, index, changes, .. }: &Pane<K, C>| {
            let keys = entries.len() + additional;
            vector_bytes(entries, keys)
                + table_bytes(index.allocation_size(), index.capacity(), keys)
                + changes.memory_bytes()
        };
        self.panes.iter().map(pane_bytes).sum()
    }

    fn heap_bytes(&self, sample: Sample) -> usize {
        // Compute each pane's end offset in the concatenation of all panes' entries.
        let mut keys = 0;
        let count = |pane: &Pane<K, C>| {
            keys += pane.entries.len();
            keys
        };
        let ends: Vec<usize> = self.panes.iter().map(count).collect();
        sample.sum(keys, |at| {
            let pane = ends.partition_point(|end| *end <= at);
            heap_bytes(&self.panes[pane].entries[ends[pane] - at - 1])
        })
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
        panes.drop_first();
        assert_eq!(starts(&panes), [10, 20, 30, 40]);
        assert_eq!(panes.locate(20, 2, 10), 1);
        assert_eq!(starts(&panes), [10, 20, 30, 40]);
    }

    #[test]
    fn pane_stores_each_key_once_in_insertion_order() {
        let hasher = RandomState::default();
        let mut panes = Panes::<String, u64>::default();
        panes.locate(0, 1, 10);
        let pane = &mut panes.panes[0];
        for n in 0..1000 {
            let key = format!("{}", n % 100);
            let at = pane.find_or_insert(&hasher, hasher.hash_one(key.as_str()), key.as_str());
            assert_eq!(at, n % 100);
            *pane.entries[at as usize].1.get_or_insert_default() += 1;
        }
        assert_eq!(pane.entries.len(), 100);
        assert!(pane.entries.iter().all(|(_, count)| *count == Some(10)));
    }
}
