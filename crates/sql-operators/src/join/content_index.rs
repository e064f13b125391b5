//! Finds stored rows by their content, so that a retraction costs the same however many rows its key has.
//!
//! A row's *content* is a 128-bit hash of its columns. The seeds are random per process, so input cannot be
//! crafted to collide.
//!
//! Invariant: equal rows form a stack, and the hash table has its top.

use std::hash::BuildHasher;

use arrow::array::ArrayRef;
use arrow::datatypes::DataType as ArrowType;
use arrow::error::ArrowError;
use arrow::row::{RowConverter, SortField};
use foldhash::quality::RandomState;
use streamkeeper_dataflow::read_ahead::{PREFETCH_ROWS, read_ahead};
use streamkeeper_dataflow::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;

use super::row_store::{NO_ROW, RowStore};
use crate::keys::{Index, NO_GROUP};

const _: () = assert!(NO_ROW == NO_GROUP, "the hash table returns NO_GROUP for a missing row");

pub(super) struct ContentIndex {
    converter: RowConverter,
    seeds: [RandomState; 2],
    tops: Index,
    /// The content of each row, by slot.
    contents: Vec<u128>,
    /// The row below in the stack of equal rows, by slot.
    below: Vec<u32>,
}

/// The part of a content that the hash table stores.
fn short_hash(content: u128) -> u32 {
    content as u32
}

impl ContentIndex {
    pub(super) fn new(types: Vec<ArrowType>) -> Result<Self, ArrowError> {
        Ok(Self {
            converter: RowConverter::new(types.into_iter().map(SortField::new).collect())?,
            seeds: [RandomState::default(), RandomState::default()],
            tops: Index::with_capacity(0),
            contents: Vec::new(),
            below: Vec::new(),
        })
    }

    pub(super) fn bytes(&self) -> usize {
        let slot_count = self.contents.len();
        vector_bytes(&self.contents, slot_count) + vector_bytes(&self.below, slot_count) + self.tops.bytes(0)
    }

    /// The content of each row of these columns.
    pub(super) fn hash_rows(&self, columns: &[ArrayRef]) -> Result<Vec<u128>, ArrowError> {
        let rows = self.converter.convert_columns(columns)?;
        let hash = |bytes: &[u8]| {
            let [high, low] = self.seeds.each_ref().map(|seed| u128::from(seed.hash_one(bytes)));
            high << 64 | low
        };
        Ok(rows.iter().map(|row| hash(row.data())).collect())
    }

    pub(super) fn reserve_slots(&mut self, capacity: usize) {
        self.contents.resize(capacity, 0);
        self.below.resize(capacity, NO_ROW);
    }

    pub(super) fn content_of(&self, slot: u32) -> Option<u128> {
        self.contents.get(slot as usize).copied()
    }

    /// The top of a stack.
    #[inline]
    pub(super) fn find(&self, content: u128) -> Option<u32> {
        let top = self.tops.find(short_hash(content), |top| self.contents[top as usize] == content);
        (top != NO_ROW).then_some(top)
    }

    pub(super) fn below(&self, slot: u32) -> Option<u32> {
        let below = self.below[slot as usize];
        (below != NO_ROW).then_some(below)
    }

    /// Prefetches what the lookups of the first [`PREFETCH_ROWS`] contents read.
    pub(super) fn read_ahead(&self, contents: &[u128]) {
        if !self.tops.is_large() {
            return;
        }

        let mut buffer = [0; PREFETCH_ROWS];
        let hashes = &mut buffer[..contents.len().min(PREFETCH_ROWS)];
        for (hash, content) in hashes.iter_mut().zip(contents) {
            *hash = short_hash(*content);
        }
        self.tops.read_ahead(hashes);

        let tops = hashes.iter().map(|hash| self.tops.guess(*hash) as usize);
        read_ahead(&self.contents, tops.clone());
        read_ahead(&self.below, tops);
    }

    /// Whether these contents differ from each other, and from those of all indexed rows.
    pub(super) fn are_new(&self, contents: &[u128]) -> bool {
        let mut earlier = Index::with_capacity(contents.len());
        for (row, &content) in contents.iter().enumerate() {
            if row.is_multiple_of(PREFETCH_ROWS) {
                self.read_ahead(&contents[row..]);
            }

            let is_repeated =
                earlier.find(short_hash(content), |other| contents[other as usize] == content) != NO_ROW;
            if is_repeated || self.find(content).is_some() {
                return false;
            }
            earlier.insert(short_hash(content), row as u32);
        }
        true
    }

    /// Pushes a row onto the stack of its content.
    pub(super) fn insert(&mut self, slot: u32, content: u128) {
        let top = self.find(content).unwrap_or(NO_ROW);
        self.contents[slot as usize] = content;
        self.below[slot as usize] = top;
        self.replace_top(content, top, slot);
    }

    pub(super) fn pop(&mut self, content: u128) -> Option<u32> {
        let top = self.find(content)?;
        self.replace_top(content, top, self.below[top as usize]);
        Some(top)
    }

    /// Pops the top of the stack that the row in `slot` is in.
    pub(super) fn pop_equal(&mut self, slot: u32) {
        self.pop(self.contents[slot as usize]);
    }

    /// [`NO_ROW`] stands for an empty stack.
    fn replace_top(&mut self, content: u128, old: u32, new: u32) {
        if old != NO_ROW {
            self.tops.remove(short_hash(content), old);
        }
        if new != NO_ROW {
            self.tops.insert(short_hash(content), new);
        }
    }

    /// Registers a row that was just inserted with the write times of `rows`, if it has a duplicate.
    pub(super) fn register_duplicate(&self, slot: u32, rows: &mut RowStore) {
        let Some(times) = &mut rows.write_times else { return };
        if let Some(below) = self.below(slot) {
            times.index(below, self.contents[slot as usize]);
            times.index(slot, self.contents[slot as usize]);
        }
    }

    /// Removes `slots`, which are the rows for which `is_removed` holds. Each stack is rebuilt once.
    pub(super) fn remove_all(&mut self, slots: &[u32], is_removed: impl Fn(u32) -> bool) {
        let mut contents: Vec<u128> = slots.iter().map(|slot| self.contents[*slot as usize]).collect();
        contents.sort_unstable();
        contents.dedup();

        let mut survivors = Vec::new();
        for content in contents {
            survivors.extend(std::iter::from_fn(|| self.pop(content)).filter(|slot| !is_removed(*slot)));
            survivors.drain(..).rev().for_each(|slot| self.insert(slot, content));
        }
    }

    /// Moves the row that was just pushed below the equal rows with higher sequence numbers.
    pub(super) fn sift_down(&mut self, slot: u32, content: u128, numbers: &[i32]) {
        let number = |slot: u32| numbers[slot as usize];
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

    /// Applies new slot numbers. Equal rows share a key, so a stack is retained or dropped as a whole.
    pub(super) fn renumber(&mut self, slots: &Renumbering) {
        slots.apply(&mut self.contents);
        slots.apply(&mut self.below);
        self.below.iter_mut().for_each(|below| *below = slots.get(*below).unwrap_or(NO_ROW));
        self.tops.renumber(slots);
    }
}
