//! Rows that wait for the watermark, in the order of their times.
//!
//! A key with pending rows is spilled like any other, and is reloaded when the watermark reaches the first of
//! them ([`KeyedLogic::due`](super::KeyedLogic::due)). Spilling and incremental checkpoints therefore need the rows by
//! key. That index is built on demand, so adding and removing rows does not pay for it.

use std::collections::{BTreeMap, HashSet};
use std::sync::OnceLock;

use streamkeeper_dataflow::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_dataflow::time::Timestamp;

/// A key with more pending rows stays in memory. Each new row of a spilled key reloads all its rows, so the
/// time to read a backlog with few keys would otherwise be quadratic.
pub(crate) const MAX_SPILLED_PENDING_ROWS: usize = 256;

/// The approximate memory of one distinct time: its tree entry, and the unused capacity of its vector.
const TIME_BYTES: usize = 96;

/// The pending rows of all keys. `T` refers to a row.
pub(crate) struct PendingRows<T> {
    /// Rows of equal time are in arrival order, each with its key.
    by_time: BTreeMap<Timestamp, Vec<(u32, T)>>,
    /// The number of rows of each key.
    counts: Vec<u32>,
    /// Sorted by key and position. Every change drops it.
    by_key: OnceLock<Vec<PendingRow<T>>>,
}

/// An entry of the index by key.
#[derive(Clone, Copy)]
pub(crate) struct PendingRow<T> {
    key: u32,
    /// The position in [`PendingRows::iter`].
    pub(crate) position: i32,
    time: Timestamp,
    pub(crate) row: T,
}

impl<T: Copy> PendingRows<T> {
    pub(crate) fn new() -> Self {
        Self { by_time: BTreeMap::new(), counts: Vec::new(), by_key: OnceLock::new() }
    }

    /// Makes room for the key ids below `keys`.
    pub(crate) fn reserve_keys(&mut self, keys: usize) {
        self.counts.resize(keys.max(self.counts.len()), 0);
    }

    pub(crate) fn key_capacity(&self) -> usize {
        self.counts.len()
    }

    pub(crate) fn push(&mut self, time: Timestamp, key: u32, row: T) {
        self.by_key.take();
        self.by_time.entry(time).or_default().push((key, row));
        self.counts[key as usize] += 1;
    }

    /// Removes the rows of the earliest time, if that is not after `now`.
    pub(crate) fn pop_due(&mut self, now: Timestamp) -> Option<(Timestamp, Vec<(u32, T)>)> {
        let (time, rows) = self.by_time.first_entry().filter(|entry| *entry.key() <= now)?.remove_entry();
        self.by_key.take();
        rows.iter().for_each(|(key, _)| self.counts[*key as usize] -= 1);
        Some((time, rows))
    }

    pub(crate) fn first_time(&self) -> Option<Timestamp> {
        self.by_time.first_key_value().map(|(time, _)| *time)
    }

    pub(crate) fn count(&self, key: u32) -> usize {
        self.counts.get(key as usize).map_or(0, |count| *count as usize)
    }

    /// All rows with their keys, by time and then by arrival.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u32, T)> {
        self.by_time.values().flatten().copied()
    }

    pub(crate) fn rows_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.by_key.take();
        self.by_time.values_mut().flatten().map(|(_, row)| row)
    }

    /// The rows of one key, in the order of [`PendingRows::iter`].
    pub(crate) fn of_key(&self, key: u32) -> &[PendingRow<T>] {
        let count = self.count(key);
        if count == 0 {
            return &[];
        }
        let index = self.by_key.get_or_init(|| {
            let rows = self.by_time.iter().flat_map(|(time, rows)| rows.iter().map(move |row| (*time, *row)));
            let entry = |(position, (time, (key, row)))| PendingRow { key, position, time, row };
            let mut index: Vec<_> = (0..).zip(rows).map(entry).collect();
            index.sort_unstable_by_key(|entry| (entry.key, entry.position));
            index
        });
        &index[index.partition_point(|entry| entry.key < key)..][..count]
    }

    /// The time of a key's first row, or [`Timestamp::MAX`] if it has none.
    pub(crate) fn first_time_of(&self, key: u32) -> Timestamp {
        self.of_key(key).first().map_or(Timestamp::MAX, |entry| entry.time)
    }

    /// Removes the rows of some keys, and passes each to `removed`.
    pub(crate) fn remove_keys(&mut self, keys: &[u32], mut removed: impl FnMut(T)) {
        let keys: HashSet<u32> = keys.iter().copied().filter(|key| self.count(*key) > 0).collect();
        if keys.is_empty() {
            return;
        }
        keys.iter().for_each(|key| self.counts[*key as usize] = 0);
        self.retain(|key, row| {
            let is_removed = keys.contains(key);
            if is_removed {
                removed(row);
            }
            !is_removed
        });
    }

    pub(crate) fn renumber(&mut self, keys: &Renumbering) {
        keys.apply(&mut self.counts);
        self.retain(|key, _| keys.get(*key).map(|new| *key = new).is_some());
    }

    fn retain(&mut self, mut stays: impl FnMut(&mut u32, T) -> bool) {
        self.by_key.take();
        self.by_time.retain(|_, rows| {
            rows.retain_mut(|(key, row)| stays(key, *row));
            !rows.is_empty()
        });
    }

    /// The memory for this many keys, without the entries of the rows themselves.
    pub(crate) fn bytes(&self, keys: usize) -> usize {
        vector_bytes(&self.counts, keys) + self.by_time.len() * TIME_BYTES
    }
}
