//! A batch of unsorted writes.

use std::cmp::Reverse;

use super::key::{Entry, Key};
use crate::base::time::Timestamp;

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
        let mut order: Vec<(u64, usize)> = self.writes.iter().map(|write| write.position).zip(0..).collect();
        order.sort_unstable_by_key(|(position, _)| *position);

        let suffix = |index| self.entry(index).key.suffix;
        for same_position in order.chunk_by_mut(|a, b| a.0 == b.0) {
            same_position.sort_unstable_by_key(|(_, index)| (suffix(*index), Reverse(*index)));
        }
        order.dedup_by(|a, b| a.0 == b.0 && suffix(a.1) == suffix(b.1));
        order.into_iter().map(|(_, index)| self.entry(index))
    }
}
