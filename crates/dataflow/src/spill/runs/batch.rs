//! A batch of unsorted writes.

use std::hint::black_box;

use super::key::{Entry, Key, WRITE_LABEL};
use crate::base::error::OperatorResult;
use crate::base::read_ahead::read_ahead_bytes;
use crate::base::time::Timestamp;
use crate::spill::reservation::try_grow;

/// Sorted entries are fetched this many at a time, so that their cache misses overlap.
const PREFETCHED_ENTRIES: usize = 64;
/// The CPU itself prefetches the rest of a longer value.
const MAX_PREFETCHED_VALUE_BYTES: usize = 512;

/// Puts, appends and deletes in any key order. The writes of one key apply in turn.
#[derive(Debug, Default)]
pub struct WriteBatch {
    writes: Vec<Write>,
    /// The suffix and the value of each write.
    bytes: Vec<u8>,
    /// The number of writes that are known to supersede nothing.
    addition_count: usize,
}

#[derive(Debug)]
struct Write {
    position: u64,
    expires_at: Timestamp,
    value_end: usize,
    suffix_len: u32,
    is_append: bool,
}

impl WriteBatch {
    /// Makes room for `count` more writes, whose keys and values total `bytes`.
    ///
    /// # Errors
    /// When memory is short. A write without room would abort the process instead.
    #[inline]
    pub fn reserve(&mut self, count: usize, bytes: usize) -> OperatorResult<()> {
        self.writes.reserve(count);
        try_grow(&mut self.bytes, bytes, WRITE_LABEL)
    }

    /// Sets the value of a key until `expires_at`, or forever with [`Timestamp::MAX`].
    #[inline]
    pub fn put(&mut self, key: Key<'_>, value: &[u8], expires_at: Timestamp) {
        self.put_with(key, expires_at, |bytes| bytes.extend_from_slice(value));
    }

    /// Like [`WriteBatch::put`], for the value that `append_value` appends to a buffer.
    #[inline]
    pub fn put_with(&mut self, key: Key<'_>, expires_at: Timestamp, append_value: impl FnOnce(&mut Vec<u8>)) {
        self.add(key, expires_at, false, append_value);
    }

    /// Like [`WriteBatch::put_with`], for a key without a value. That spares the store a search for garbage.
    #[inline]
    pub fn insert_with(
        &mut self,
        key: Key<'_>,
        expires_at: Timestamp,
        append_value: impl FnOnce(&mut Vec<u8>),
    ) {
        self.addition_count += 1;
        self.put_with(key, expires_at, append_value);
    }

    /// Extends the value of a key without reading it. The key must have a value that never expires.
    #[inline]
    pub fn append_with(&mut self, key: Key<'_>, append_value: impl FnOnce(&mut Vec<u8>)) {
        self.addition_count += 1;
        self.add(key, Timestamp::MAX, true, append_value);
    }

    #[inline]
    fn add(
        &mut self,
        key: Key<'_>,
        expires_at: Timestamp,
        is_append: bool,
        append_value: impl FnOnce(&mut Vec<u8>),
    ) {
        self.bytes.extend_from_slice(key.suffix);
        let suffix_end = self.bytes.len();
        append_value(&mut self.bytes);
        debug_assert!(self.bytes.len() >= suffix_end, "the buffer holds earlier writes");
        self.writes.push(Write {
            position: key.position,
            expires_at,
            value_end: self.bytes.len(),
            // A block rejects an entry of 4 GiB or more.
            suffix_len: u32::try_from(key.suffix.len()).unwrap_or(u32::MAX),
            is_append,
        });
    }

    /// Deletes a key, which need not exist.
    #[inline]
    pub fn delete(&mut self, key: Key<'_>) {
        self.push(Entry::tombstone(key));
    }

    #[inline]
    pub(super) fn push(&mut self, entry: Entry<'_>) {
        self.add(entry.key, entry.expires_at, entry.is_append, |bytes| bytes.extend_from_slice(entry.value));
    }

    /// The number of writes.
    pub fn len(&self) -> usize {
        self.writes.len()
    }

    /// The number of writes that may supersede a value.
    pub(super) fn replacement_count(&self) -> usize {
        self.len() - self.addition_count
    }

    /// Whether there are no writes.
    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    /// The size of the writes in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes.len() + self.writes.len() * size_of::<Write>()
    }

    #[inline]
    fn entry(&self, index: usize) -> Entry<'_> {
        let start = if index == 0 { 0 } else { self.writes[index - 1].value_end };
        let Write { position, expires_at, value_end, suffix_len, is_append } = self.writes[index];
        let (suffix, value) = self.bytes[start..value_end].split_at(suffix_len as usize);
        Entry { key: Key { position, suffix }, value, expires_at, is_append }
    }
}

/// Passes one entry for each key among `batches` to `each`, in key order.
pub(super) fn for_each_sorted(
    batches: &[&WriteBatch],
    mut each: impl FnMut(Entry<'_>) -> OperatorResult<()>,
) -> OperatorResult<()> {
    let mut order = Vec::with_capacity(batches.iter().map(|batch| batch.len()).sum());
    for (number, batch) in (0u32..).zip(batches) {
        order.extend((0u32..).zip(&batch.writes).map(|(index, write)| (write.position, number, index)));
    }
    order.sort_unstable_by_key(|(position, ..)| *position);
    for same_position in order.chunk_by_mut(|a, b| a.0 == b.0) {
        same_position.sort_unstable_by(|a, b| b.cmp(a));
    }

    let mut versions = Vec::new();
    let mut remaining = &order[..];
    while !remaining.is_empty() {
        let mut count = remaining.len().min(PREFETCHED_ENTRIES);
        while count < remaining.len() && remaining[count].0 == remaining[count - 1].0 {
            count += 1;
        }

        versions.clear();
        for (_, number, index) in &remaining[..count] {
            versions.push(batches[*number as usize].entry(*index as usize));
        }
        for entry in &versions {
            black_box(entry.key.suffix.first().copied());
            read_ahead_bytes(&entry.value[..entry.value.len().min(MAX_PREFETCHED_VALUE_BYTES)]);
        }

        // The sort is stable, so the newest version of each key stays first.
        for same_position in versions.chunk_by_mut(|a, b| a.key.position == b.key.position) {
            same_position.sort_by_key(|entry| entry.key.suffix);
        }
        Entry::for_each_combined(&versions, &mut each)?;
        remaining = &remaining[count..];
    }
    Ok(())
}
