//! Rows that wait for the watermark, in the order of their times.
//!
//! A key with pending rows is spilled like any other, and is reloaded when the watermark reaches its earliest
//! row ([`KeyedLogic::due`](super::KeyedLogic::due)). Spilling and incremental checkpoints therefore need the
//! rows by key. That index is built on demand, so adding and removing rows does not pay for it.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::sync::OnceLock;

use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::spill::memory::vector_bytes;

/// A key with more pending rows than this stays in memory, because each new row of a spilled key reloads all
/// its rows. Without this limit, reading a backlog with few keys would take quadratic time.
pub(crate) const MAX_SPILLED_PENDING_ROWS: usize = 256;

/// A row is inserted into the queue only if that shifts at most this many later rows.
const MAX_SHIFTED_ROWS: usize = 32;

/// A row's time, and a sequence number that orders equal times by arrival.
type RowOrder = (Timestamp, u64);

/// The pending rows of all keys. `T` refers to a row.
pub(crate) struct PendingRows<T> {
    /// The rows that arrived nearly in order, sorted, each with its key.
    queue: VecDeque<(RowOrder, (u32, T))>,
    /// The rows that arrived too far out of order for the queue.
    stragglers: BTreeMap<RowOrder, (u32, T)>,
    arrival_count: u64,
    /// The number of rows of each key.
    counts: Vec<u32>,
    /// The index of the rows, sorted by key and position. Every change invalidates it.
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
        Self {
            queue: VecDeque::new(),
            stragglers: BTreeMap::new(),
            arrival_count: 0,
            counts: Vec::new(),
            by_key: OnceLock::new(),
        }
    }

    /// Makes room for the key ids below `key_capacity`.
    pub(crate) fn reserve_keys(&mut self, key_capacity: usize) {
        self.counts.resize(key_capacity.max(self.counts.len()), 0);
    }

    pub(crate) fn key_capacity(&self) -> usize {
        self.counts.len()
    }

    pub(crate) fn push(&mut self, time: Timestamp, key: u32, row: T) {
        self.by_key.take();
        self.counts[key as usize] += 1;
        self.arrival_count += 1;

        let order = (time, self.arrival_count);
        let newest = self.queue.iter().rev().take(MAX_SHIFTED_ROWS + 1);
        match newest.take_while(|(other, _)| *other > order).count() {
            0 => self.queue.push_back((order, (key, row))),
            later_rows @ ..=MAX_SHIFTED_ROWS => {
                self.queue.insert(self.queue.len() - later_rows, (order, (key, row)))
            }
            _ => {
                self.stragglers.insert(order, (key, row));
            }
        }
    }

    /// Pops all rows with the earliest time into `rows`, replacing its contents, and returns that time.
    /// Returns `None` if no row is due by `now`.
    pub(crate) fn pop_due(&mut self, now: Timestamp, rows: &mut Vec<(u32, T)>) -> Option<Timestamp> {
        let Some(time) = self.first_time().filter(|time| *time <= now) else {
            self.shrink();
            return None;
        };

        self.by_key.take();
        rows.clear();
        rows.extend(std::iter::from_fn(|| self.pop_at(time)));
        rows.iter().for_each(|(key, _)| self.counts[*key as usize] -= 1);
        Some(time)
    }

    /// Removes the next row of the earliest time.
    fn pop_at(&mut self, time: Timestamp) -> Option<(u32, T)> {
        let queued = self.queue.front().map(|(order, _)| *order).filter(|order| order.0 == time);
        let limit = queued.unwrap_or((time, u64::MAX));
        match self.stragglers.first_entry().filter(|entry| *entry.key() < limit) {
            Some(entry) => Some(entry.remove()),
            None => queued.and_then(|_| self.queue.pop_front()).map(|(_, row)| row),
        }
    }

    /// Frees the queue's excess capacity after a backlog has drained.
    fn shrink(&mut self) {
        /// The capacity that the next batch is likely to need.
        const MIN_CAPACITY: usize = 1024;
        if self.queue.capacity() > MIN_CAPACITY.max(4 * self.queue.len()) {
            self.queue.shrink_to(MIN_CAPACITY.max(2 * self.queue.len()));
        }
    }

    pub(crate) fn first_time(&self) -> Option<Timestamp> {
        let queued = self.queue.front().map(|(order, _)| order.0);
        queued.into_iter().chain(self.stragglers.first_key_value().map(|(order, _)| order.0)).min()
    }

    pub(crate) fn total_row_count(&self) -> usize {
        self.queue.len() + self.stragglers.len()
    }

    pub(crate) fn row_count(&self, key: u32) -> usize {
        self.counts.get(key as usize).map_or(0, |count| *count as usize)
    }

    /// All rows with their keys, by time and then by arrival.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u32, T)> {
        self.iter_with_times().map(|(_, row)| row)
    }

    fn iter_with_times(&self) -> impl Iterator<Item = (Timestamp, (u32, T))> {
        let mut queue = self.queue.iter().copied().peekable();
        let mut stragglers = self.stragglers.iter().map(|(order, row)| (*order, *row)).peekable();
        std::iter::from_fn(move || {
            let is_first = |(order, _): &(RowOrder, _)| queue.peek().is_none_or(|(other, _)| order < other);
            let (order, row) = stragglers.next_if(is_first).or_else(|| queue.next())?;
            Some((order.0, row))
        })
    }

    pub(crate) fn rows_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.by_key.take();
        self.queue.iter_mut().map(|(_, row)| row).chain(self.stragglers.values_mut()).map(|(_, row)| row)
    }

    /// The rows of one key, in the order of [`PendingRows::iter`].
    pub(crate) fn rows_of_key(&self, key: u32) -> &[PendingRow<T>] {
        let count = self.row_count(key);
        if count == 0 {
            return &[];
        }
        let index = self.by_key.get_or_init(|| {
            let entry = |(position, (time, (key, row)))| PendingRow { key, position, time, row };
            let mut index: Vec<_> = (0..).zip(self.iter_with_times()).map(entry).collect();
            index.sort_unstable_by_key(|entry| (entry.key, entry.position));
            index
        });
        &index[index.partition_point(|entry| entry.key < key)..][..count]
    }

    /// The time of a key's first row, or [`Timestamp::MAX`] if it has none.
    pub(crate) fn first_time_of(&self, key: u32) -> Timestamp {
        self.rows_of_key(key).first().map_or(Timestamp::MAX, |entry| entry.time)
    }

    /// Removes the rows of some keys, and passes each to `on_removed`.
    pub(crate) fn remove_keys(&mut self, keys: &[u32], mut on_removed: impl FnMut(T)) {
        let keys: HashSet<u32> = keys.iter().copied().filter(|key| self.row_count(*key) > 0).collect();
        if keys.is_empty() {
            return;
        }
        keys.iter().for_each(|key| self.counts[*key as usize] = 0);
        self.retain(|key, row| {
            let is_removed = keys.contains(key);
            if is_removed {
                on_removed(row);
            }
            !is_removed
        });
    }

    pub(crate) fn renumber(&mut self, keys: &Renumbering) {
        keys.apply(&mut self.counts);
        self.retain(|key, _| keys.get(*key).map(|new| *key = new).is_some());
    }

    fn retain(&mut self, mut should_retain: impl FnMut(&mut u32, T) -> bool) {
        self.by_key.take();
        self.queue.retain_mut(|(_, (key, row))| should_retain(key, *row));
        self.queue.shrink_to_fit();
        self.stragglers.retain(|_, (key, row)| should_retain(key, *row));
    }

    /// The memory usage in bytes with room for `key_capacity` keys. It assumes that B-tree nodes are half
    /// full.
    pub(crate) fn memory_bytes(&self, key_capacity: usize) -> usize {
        let entries = self.queue.capacity() + 2 * self.stragglers.len();
        vector_bytes(&self.counts, key_capacity) + entries * size_of::<(RowOrder, (u32, T))>()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn rows_are_popped_in_time_order_and_then_in_arrival_order(
            steps in prop::collection::vec((0u8..60, 0i64..40, 0u32..4), 0..400),
        ) {
            let mut pending = PendingRows::new();
            let mut expected = Vec::<(Timestamp, (u32, i64))>::new();
            pending.reserve_keys(4);
            for (row, (action, delay, key)) in (0i64..).zip(steps) {
                let time = row / 4 - delay;
                match action {
                    0 => {
                        let mut rows = Vec::new();
                        let mut popped = Vec::new();
                        while let Some(time) = pending.pop_due(time, &mut rows) {
                            prop_assert!(popped.last().is_none_or(|(last, _)| *last < time));
                            popped.extend(rows.iter().map(|row| (time, *row)));
                        }
                        let due = expected.partition_point(|(other, _)| *other <= time);
                        prop_assert_eq!(popped, expected.drain(..due).collect::<Vec<_>>());
                    }
                    1 => {
                        pending.remove_keys(&[key], |_| {});
                        expected.retain(|(_, (other, _))| *other != key);
                    }
                    _ => {
                        pending.push(time, key, row);
                        expected.insert(expected.partition_point(|(other, _)| *other <= time), (time, (key, row)));
                    }
                }
                prop_assert_eq!(pending.first_time(), expected.first().map(|(time, _)| *time));
                prop_assert_eq!(pending.row_count(key), expected.iter().filter(|(_, row)| row.0 == key).count());
            }
            prop_assert_eq!(pending.iter_with_times().collect::<Vec<_>>(), expected);
        }
    }
}
