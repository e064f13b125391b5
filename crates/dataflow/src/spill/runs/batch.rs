//! A batch of unsorted writes.

use std::cmp::Reverse;
use std::hint::black_box;

use super::key::{Entry, Key};
use crate::base::time::Timestamp;

/// Sorted entries are fetched this many at a time, so that their cache misses overlap.
const PREFETCHED_ENTRIES: usize = 64;

/// Puts and deletes in any order. The last write of a key wins.
#[derive(Debug, Default)]
pub struct WriteBatch {
    writes: Vec<Write>,
    /// The suffix and the value of each write.
    bytes: Vec<u8>,
}

#[derive(Debug)]
struct Write {
    position: u64,
    expires_at: Timestamp,
    suffix_end: usize,
    value_end: usize,
}

impl WriteBatch {
    /// Makes room for `count` more writes, whose keys and values total `bytes`.
    pub fn reserve(&mut self, count: usize, bytes: usize) {
        self.writes.reserve(count);
        self.bytes.reserve(bytes);
    }

    /// Sets the value of a key until `expires_at`, or forever with [`Timestamp::MAX`].
    #[inline]
    pub fn put(&mut self, key: Key<'_>, value: &[u8], expires_at: Timestamp) {
        self.put_with(key, expires_at, |bytes| bytes.extend_from_slice(value));
    }

    /// Like [`WriteBatch::put`], for the value that `append_value` appends to a buffer.
    #[inline]
    pub fn put_with(&mut self, key: Key<'_>, expires_at: Timestamp, append_value: impl FnOnce(&mut Vec<u8>)) {
        self.bytes.extend_from_slice(key.suffix);
        let suffix_end = self.bytes.len();
        append_value(&mut self.bytes);
        debug_assert!(self.bytes.len() >= suffix_end, "the buffer holds earlier writes");
        self.writes.push(Write {
            position: key.position,
            expires_at,
            suffix_end,
            value_end: self.bytes.len(),
        });
    }

    /// Deletes a key, which need not exist.
    #[inline]
    pub fn delete(&mut self, key: Key<'_>) {
        self.push(Entry::tombstone(key));
    }

    #[inline]
    pub(super) fn push(&mut self, entry: Entry<'_>) {
        self.put(entry.key, entry.value, entry.expires_at);
    }

    /// The number of writes.
    pub fn len(&self) -> usize {
        self.writes.len()
    }

    /// Whether there are no writes.
    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    /// The size of the writes in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes.len() + self.writes.len() * size_of::<Write>()
    }

    fn entry(&self, index: usize) -> Entry<'_> {
        let start = if index == 0 { 0 } else { self.writes[index - 1].value_end };
        let Write { position, expires_at, suffix_end, value_end } = self.writes[index];
        let key = Key { position, suffix: &self.bytes[start..suffix_end] };
        Entry { key, value: &self.bytes[suffix_end..value_end], expires_at }
    }

    /// The last write of each key, in key order.
    pub(super) fn sorted(&self) -> impl Iterator<Item = Entry<'_>> {
        sorted_entries(vec![self])
    }
}

/// The last write of each key among `batches`, in key order.
pub(super) fn sorted_entries(batches: Vec<&WriteBatch>) -> impl Iterator<Item = Entry<'_>> {
    let mut order = Vec::with_capacity(batches.iter().map(|batch| batch.len()).sum());
    for (number, batch) in (0u32..).zip(&batches) {
        order.extend((0u32..).zip(&batch.writes).map(|(index, write)| (write.position, (number, index))));
    }
    order.sort_unstable_by_key(|(position, _)| *position);

    let entry = move |(number, index): (u32, u32)| batches[number as usize].entry(index as usize);
    let mut suffixes = Vec::new();
    for same_position in order.chunk_by_mut(|a, b| a.0 == b.0).filter(|writes| writes.len() > 1) {
        suffixes.extend(same_position.iter().map(|(_, write)| (entry(*write).key.suffix, Reverse(*write))));
        suffixes.sort_unstable();
        for ((_, write), (_, Reverse(sorted))) in same_position.iter_mut().zip(suffixes.drain(..)) {
            *write = sorted;
        }
    }
    order.dedup_by(|a, b| a.0 == b.0 && entry(a.1).key.suffix == entry(b.1).key.suffix);

    (0..order.len()).step_by(PREFETCHED_ENTRIES).flat_map(move |start| {
        let writes = order[start..].iter().take(PREFETCHED_ENTRIES);
        let entries: Vec<Entry<'_>> = writes.map(|(_, write)| entry(*write)).collect();
        for entry in &entries {
            black_box((entry.key.suffix.first().copied(), entry.value.last().copied()));
        }
        entries
    })
}
