//! Finds stored rows by their [content](super::content), so that a retraction costs the same however many rows
//! its key has.
//!
//! A hash table of all rows would cost a cache miss for each, although most keys have only a few rows. So a key
//! begins with a small Bloom filter of its contents, and its rows are scanned when the filter matches. Once a
//! scan finds many rows, the key is *indexed*: its rows move to the hash table. A *uniform* key, whose rows
//! are all equal, needs neither a scan nor the hash table, however many rows it has.
//!
//! Invariants: equal rows form a stack. If the key is indexed, the hash table holds the top of the stack.
//! Otherwise the stack has the order of the key's row list.

use streamkeeper_dataflow::base::read_ahead::{self, PREFETCH_ROWS, read_ahead};
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;

use super::row_store::{NO_ROW, RowStore};
use super::segmented::SegmentedVec;
use crate::keys::{Index, NO_GROUP};

const _: () = assert!(NO_ROW == NO_GROUP, "the hash table returns NO_GROUP for a missing row");

/// A key is indexed once the scan for a new row visits this many rows. Each row that is added without a scan
/// sets a bit of the key's Bloom filter. A scan is therefore bounded by this limit plus the number of filter
/// bits.
const MAX_SCANNED_ROWS: usize = 8;

/// A Bloom filter of the contents of one key's rows. It may still match rows that were removed.
#[derive(Clone, Copy, PartialEq, Eq)]
struct KeyFilter(u32);

impl KeyFilter {
    const EMPTY: Self = Self(0);
    /// The bits that a content hash can set. The other bits mark indexed and uniform keys.
    const CONTENT_BITS: u32 = u32::MAX >> 2;
    /// Marks an indexed key.
    const INDEXED: Self = Self(u32::MAX);
    /// Marks a key whose rows are all equal. Like [`Self::INDEXED`], this filter matches every content.
    const UNIFORM: Self = Self(u32::MAX >> 1);

    #[inline]
    fn with_content(self, content: u128) -> Self {
        let random = (content >> 64) as u32;
        let bits: u32 = 1 << (random % 32) | 1 << (random / 32 % 32);
        Self(self.0 | bits & Self::CONTENT_BITS)
    }

    #[inline]
    fn may_contain(self, content: u128) -> bool {
        self.with_content(content) == self
    }
}

/// An index of stored rows by content. The methods that take `key_rows` need the slots of the key's rows,
/// from the last to the first.
pub(super) struct ContentIndex {
    /// The filter of each key.
    filters: Vec<KeyFilter>,
    /// The hash table: maps a content hash to the latest row with that content, for indexed keys only.
    stack_tops: Index,
    /// The content hash of each row, by slot.
    contents: SegmentedVec<u128>,
    /// The next older row in the stack of equal rows, by slot.
    below: SegmentedVec<u32>,
}

/// The part of a content hash that the hash table stores.
fn short_hash(content: u128) -> u32 {
    content as u32
}

impl ContentIndex {
    pub(super) fn new() -> Self {
        Self {
            filters: Vec::new(),
            stack_tops: Index::with_capacity(0),
            contents: SegmentedVec::default(),
            below: SegmentedVec::default(),
        }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let slot_bytes = self.contents.memory_bytes() + self.below.memory_bytes();
        slot_bytes + vector_bytes(&self.filters, self.filters.len()) + self.stack_tops.memory_bytes(0)
    }

    pub(super) fn reserve_keys(&mut self, capacity: usize) {
        self.filters.resize(capacity, KeyFilter::EMPTY);
    }

    pub(super) fn reserve_slots(&mut self, capacity: usize) {
        self.contents.grow(capacity, 0);
        self.below.grow(capacity, NO_ROW);
    }

    pub(super) fn content_of(&self, slot: u32) -> Option<u128> {
        self.contents.get(slot as usize).copied()
    }

    #[inline]
    fn is_indexed(&self, key: u32) -> bool {
        self.filters.get(key as usize) == Some(&KeyFilter::INDEXED)
    }

    /// The latest row with this content. `key` may be [`NO_GROUP`].
    #[inline]
    pub(super) fn find(
        &self,
        key: u32,
        content: u128,
        mut key_rows: impl Iterator<Item = u32>,
    ) -> Option<u32> {
        let filter = *self.filters.get(key as usize)?;
        if filter == KeyFilter::INDEXED {
            return self.stack_top(content);
        }
        if !filter.may_contain(content) {
            return None;
        }

        let is_equal = |slot: &u32| self.contents[*slot as usize] == content;
        if filter == KeyFilter::UNIFORM { key_rows.next().filter(is_equal) } else { key_rows.find(is_equal) }
    }

    #[inline]
    fn stack_top(&self, content: u128) -> Option<u32> {
        let top = self.stack_tops.find(short_hash(content), |top| self.contents[top as usize] == content);
        (top != NO_ROW).then_some(top)
    }

    pub(super) fn below(&self, slot: u32) -> Option<u32> {
        let below = self.below[slot as usize];
        (below != NO_ROW).then_some(below)
    }

    /// Prefetches the memory for looking up at most [`PREFETCH_ROWS`] rows. `last_row` returns the slot of a
    /// key's last row.
    pub(super) fn read_ahead(&self, keys: &[u32], contents: &[u128], last_row: impl Fn(u32) -> u32) {
        read_ahead(&self.filters, read_ahead::places(keys));

        let mut hashes = [0; PREFETCH_ROWS];
        let mut hash_count = 0;
        let mut scanned_keys = [0; PREFETCH_ROWS];
        let mut scan_count = 0;
        for (&key, &content) in keys.iter().zip(contents) {
            let filter = self.filters.get(key as usize).copied().unwrap_or(KeyFilter::EMPTY);
            let is_indexed = filter == KeyFilter::INDEXED;
            hashes[hash_count] = short_hash(content);
            hash_count += usize::from(is_indexed);
            scanned_keys[scan_count] = key;
            scan_count += usize::from(!is_indexed & filter.may_contain(content));
        }
        self.contents.read_ahead(scanned_keys[..scan_count].iter().map(|key| last_row(*key) as usize));

        self.read_ahead_tops(&hashes[..hash_count]);
    }

    fn read_ahead_tops(&self, hashes: &[u32]) {
        if !self.stack_tops.is_large() {
            return;
        }
        self.stack_tops.read_ahead(hashes);

        let mut tops = [0; PREFETCH_ROWS];
        let mut top_count = 0;
        for hash in hashes {
            tops[top_count] = self.stack_tops.candidate_id(*hash);
            top_count += usize::from(tops[top_count] != NO_ROW);
        }
        self.contents.read_ahead(read_ahead::places(&tops[..top_count]));
        self.below.read_ahead(read_ahead::places(&tops[..top_count]));
    }

    /// Adds a row that is not yet among `key_rows`.
    #[inline]
    pub(super) fn insert(
        &mut self,
        key: u32,
        slot: u32,
        content: u128,
        key_rows: impl Iterator<Item = u32> + Clone,
    ) {
        let mut filter = self.filters[key as usize];
        let mut below = NO_ROW;
        if filter != KeyFilter::INDEXED && filter.may_contain(content) {
            (filter, below) = self.scan_key_rows(filter, content, key_rows.clone());
            if filter == KeyFilter::INDEXED {
                self.index_key(key, key_rows);
            }
        }

        if filter == KeyFilter::INDEXED {
            return self.push(slot, content);
        }
        self.filters[key as usize] = filter.with_content(content);
        self.contents[slot as usize] = content;
        self.below[slot as usize] = below;
    }

    /// Scans the rows of a key before `new_content` is inserted. Returns the key's rebuilt filter, and the
    /// latest row that equals `new_content`.
    #[inline]
    fn scan_key_rows(
        &self,
        old_filter: KeyFilter,
        new_content: u128,
        key_rows: impl Iterator<Item = u32>,
    ) -> (KeyFilter, u32) {
        let mut filter = KeyFilter::EMPTY;
        let mut latest_equal = NO_ROW;
        let mut is_uniform = true;
        for (count, slot) in (1..).zip(key_rows) {
            let content = self.contents[slot as usize];
            if content == new_content && old_filter == KeyFilter::UNIFORM {
                return (old_filter, slot);
            }
            if count == MAX_SCANNED_ROWS {
                return (KeyFilter::INDEXED, NO_ROW);
            }

            if content == new_content && latest_equal == NO_ROW {
                latest_equal = slot;
            }
            is_uniform &= content == new_content;
            filter = filter.with_content(content);
        }
        (if is_uniform && latest_equal != NO_ROW { KeyFilter::UNIFORM } else { filter }, latest_equal)
    }

    /// Moves the rows of a key to the hash table, unless the key is already indexed.
    pub(super) fn index_key(&mut self, key: u32, key_rows: impl Iterator<Item = u32>) {
        if std::mem::replace(&mut self.filters[key as usize], KeyFilter::INDEXED) == KeyFilter::INDEXED {
            return;
        }

        let mut has_duplicates = false;
        for slot in key_rows {
            let content = self.contents[slot as usize];
            if !has_duplicates || self.stack_top(content).is_none() {
                self.stack_tops.insert(short_hash(content), slot);
            }
            has_duplicates |= self.below[slot as usize] != NO_ROW;
        }
    }

    /// Resets a key that has no rows to an empty filter, so that it is no longer indexed.
    pub(super) fn reset_key(&mut self, key: u32) {
        self.filters[key as usize] = KeyFilter::EMPTY;
    }

    /// Pushes a row of an indexed key onto the stack of its content.
    pub(super) fn push(&mut self, slot: u32, content: u128) {
        let top = self.stack_top(content).unwrap_or(NO_ROW);
        self.contents[slot as usize] = content;
        self.below[slot as usize] = top;
        self.replace_top(content, top, slot);
    }

    /// Removes the row that [`Self::find`] returns.
    pub(super) fn take(
        &mut self,
        key: u32,
        content: u128,
        key_rows: impl Iterator<Item = u32>,
    ) -> Option<u32> {
        if self.is_indexed(key) { self.pop(content) } else { self.find(key, content, key_rows) }
    }

    fn pop(&mut self, content: u128) -> Option<u32> {
        let top = self.stack_top(content)?;
        self.replace_top(content, top, self.below[top as usize]);
        Some(top)
    }

    /// Removes from the index the latest row that equals the row in `slot`.
    pub(super) fn pop_equal(&mut self, key: u32, slot: u32) {
        if self.is_indexed(key) {
            self.pop(self.contents[slot as usize]);
        }
    }

    /// Replaces the top of a content's stack in the hash table. [`NO_ROW`] stands for an empty stack.
    fn replace_top(&mut self, content: u128, old: u32, new: u32) {
        if old != NO_ROW {
            self.stack_tops.remove(short_hash(content), old);
        }
        if new != NO_ROW {
            self.stack_tops.insert(short_hash(content), new);
        }
    }

    /// Registers a newly inserted row in the write time index of `rows`, if the row has a duplicate.
    #[inline]
    pub(super) fn register_duplicate(&self, slot: u32, rows: &mut RowStore) {
        let Some(times) = &mut rows.write_times else { return };
        if let Some(below) = self.below(slot) {
            times.index(below, self.contents[slot as usize]);
            times.index(slot, self.contents[slot as usize]);
        }
    }

    /// Removes `slots`, which are the rows of a key for which `is_removed` holds. Each stack is rebuilt once.
    /// A key with equal rows must be indexed.
    pub(super) fn remove_all(&mut self, key: u32, slots: &[u32], is_removed: impl Fn(u32) -> bool) {
        if !self.is_indexed(key) {
            return;
        }

        let mut contents: Vec<u128> = slots.iter().map(|slot| self.contents[*slot as usize]).collect();
        contents.sort_unstable();
        contents.dedup();

        let mut survivors = Vec::new();
        for content in contents {
            survivors.extend(std::iter::from_fn(|| self.pop(content)).filter(|slot| !is_removed(*slot)));
            survivors.drain(..).rev().for_each(|slot| self.push(slot, content));
        }
    }

    /// Moves the row that was just pushed below the equal rows with higher sequence numbers. The key must be
    /// indexed if equal rows exist.
    pub(super) fn sift_down(&mut self, slot: u32, content: u128, sequence_numbers: &[i32]) {
        let number = |slot: u32| sequence_numbers[slot as usize];
        let top = self.below[slot as usize];
        if top == NO_ROW || number(top) <= number(slot) {
            return;
        }

        let mut above = top;
        while self.below[above as usize] != NO_ROW && number(self.below[above as usize]) > number(slot) {
            above = self.below[above as usize];
        }
        self.below[slot as usize] = std::mem::replace(&mut self.below[above as usize], slot);
        self.replace_top(content, slot, top);
    }

    /// Applies new key and slot numbers. Equal rows share a key, so a stack is retained or dropped as a whole.
    pub(super) fn renumber(&mut self, keys: &Renumbering, slots: &Renumbering) {
        keys.apply(&mut self.filters);
        self.contents.renumber(slots);
        self.below.renumber(slots);
        self.below.iter_mut().for_each(|below| *below = slots.get(*below).unwrap_or(NO_ROW));
        self.stack_tops.renumber(slots);
    }
}
