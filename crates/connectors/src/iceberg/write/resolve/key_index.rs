//! A multimap from keys to rows, which spills to local disk.
//!
//! Invariant: a row leaves the index only when the caller reports that it is obsolete.

use std::sync::Arc;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::spill::SpilledRows;
use streamkeeper_dataflow::spill::memory::{MemoryShare, StateMemory};
use xxhash_rust::xxh3::xxh3_64;

/// A smaller index does not spill, even over the memory budget. A job may have a thousand indexes.
const MIN_SPILL_BYTES: usize = 64 << 10;
/// An index spills at this size, whatever the memory budget is. So 32 bits suffice for its offsets.
const MAX_MEMORY_BYTES: usize = 512 << 20;

const END_OF_CHAIN: u32 = u32::MAX;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RowLocation {
    /// The number that the caller has assigned to the row's file.
    pub(super) file: u64,
    pub(super) position: u64,
}

struct Slot {
    hash: u64,
    row: RowLocation,
    key_start: u32,
    key_end: u32,
    /// The next slot of the same bucket.
    next: u32,
    is_removed: bool,
}

impl Slot {
    fn key<'a>(&self, key_bytes: &'a [u8]) -> &'a [u8] {
        &key_bytes[self.key_start as usize..self.key_end as usize]
    }
}

/// A hash table with separate chaining, which needs no allocation per row.
#[derive(Default)]
struct MemoryTable {
    /// The first slot of each bucket. The length is a power of two, or zero.
    buckets: Vec<u32>,
    slots: Vec<Slot>,
    key_bytes: Vec<u8>,
}

pub(super) struct KeyIndex {
    table: MemoryTable,
    /// Each row is a little-endian file number and position, followed by the key.
    spilled: SpilledRows,
    memory_share: MemoryShare,
}

fn hash(key: &[u8]) -> u64 {
    xxh3_64(key) >> 1
}

impl MemoryTable {
    fn insert(&mut self, hash: u64, key: &[u8], row: RowLocation) {
        if self.slots.len() >= self.buckets.len() {
            self.buckets = vec![END_OF_CHAIN; (self.buckets.len() * 4).max(16)];
            (0..self.slots.len()).for_each(|index| self.link(index));
        }

        let key_start = self.key_bytes.len() as u32;
        self.key_bytes.extend_from_slice(key);
        let key_end = self.key_bytes.len() as u32;
        self.slots.push(Slot { hash, row, key_start, key_end, next: END_OF_CHAIN, is_removed: false });
        self.link(self.slots.len() - 1);
    }

    fn link(&mut self, index: usize) {
        let slot = &mut self.slots[index];
        if !slot.is_removed {
            let bucket = slot.hash as usize & (self.buckets.len() - 1);
            slot.next = std::mem::replace(&mut self.buckets[bucket], index as u32);
        }
    }

    fn visit(&mut self, hash: u64, key: &[u8], mut retain: impl FnMut(RowLocation) -> bool) {
        let bucket = hash as usize & self.buckets.len().saturating_sub(1);
        let Some(&(mut next)) = self.buckets.get(bucket) else { return };
        let mut previous: Option<usize> = None;
        while next != END_OF_CHAIN {
            let index = next as usize;
            let slot = &mut self.slots[index];
            next = slot.next;
            if slot.hash != hash || slot.key(&self.key_bytes) != key || retain(slot.row) {
                previous = Some(index);
                continue;
            }

            slot.is_removed = true;
            match previous {
                Some(previous) => self.slots[previous].next = next,
                None => self.buckets[bucket] = next,
            }
        }
    }

    fn bytes(&self) -> usize {
        size_of_val(self.buckets.as_slice()) + size_of_val(self.slots.as_slice()) + self.key_bytes.len()
    }
}

impl KeyIndex {
    pub(super) fn new(memory: Arc<StateMemory>) -> Self {
        Self {
            table: MemoryTable::default(),
            spilled: SpilledRows::new(memory.directory()),
            memory_share: MemoryShare::new(memory),
        }
    }

    /// Adds a row. Call [`Self::enforce_memory_limit`] after each batch.
    pub(super) fn insert(&mut self, key: &[u8], row: RowLocation) {
        self.table.insert(hash(key), key, row);
    }

    /// Passes each row of each key to `retain`, with the key's index, and removes those for which it returns
    /// false. After an error, the index is incomplete.
    pub(super) fn visit(
        &mut self,
        keys: &[&[u8]],
        mut retain: impl FnMut(usize, RowLocation) -> bool,
    ) -> OperatorResult<()> {
        if !self.spilled.is_empty() {
            self.reload(keys)?;
        }
        for (index, key) in keys.iter().enumerate() {
            self.table.visit(hash(key), key, |row| retain(index, row));
        }
        self.enforce_memory_limit()
    }

    fn reload(&mut self, keys: &[&[u8]]) -> OperatorResult<()> {
        let mut hashes: Vec<u64> = keys.iter().map(|key| hash(key)).collect();
        hashes.sort_unstable();
        hashes.dedup();
        self.spilled.take(&hashes, |row| {
            let (file, rest) = row.split_first_chunk().expect("a spilled row starts with its file");
            let (position, key) = rest.split_first_chunk().expect("a spilled row has a position");
            let row =
                RowLocation { file: u64::from_le_bytes(*file), position: u64::from_le_bytes(*position) };
            self.table.insert(hash(key), key, row);
        })
    }

    /// The number of rows in memory, including removed ones.
    pub(super) fn memory_rows(&self) -> u64 {
        self.table.slots.len() as u64
    }

    pub(super) fn spilled_rows(&self) -> u64 {
        self.spilled.rows()
    }

    /// Frees the memory of the removed rows, and of those for which `retain` returns false.
    pub(super) fn purge(&mut self, retain: impl Fn(RowLocation) -> bool) {
        let old = std::mem::take(&mut self.table);
        for slot in old.slots.iter().filter(|slot| !slot.is_removed && retain(slot.row)) {
            self.table.insert(slot.hash, slot.key(&old.key_bytes), slot.row);
        }
    }

    /// Spills the index if it exceeds its share of the memory. After an error, the index is incomplete.
    pub(super) fn enforce_memory_limit(&mut self) -> OperatorResult<()> {
        // Charge twice the size, because growing and purging both make a copy.
        let bytes = 2 * self.table.bytes();
        let is_over_budget = self.memory_share.is_too_large(bytes + self.spilled.bytes());
        if bytes > MAX_MEMORY_BYTES || is_over_budget && bytes > MIN_SPILL_BYTES {
            self.spill()?;
            self.memory_share.is_too_large(self.spilled.bytes());
        }
        Ok(())
    }

    fn spill(&mut self) -> OperatorResult<()> {
        let MemoryTable { mut slots, key_bytes, .. } = std::mem::take(&mut self.table);
        slots.retain(|slot| !slot.is_removed);
        slots.sort_unstable_by_key(|slot| slot.hash);

        let mut row = Vec::new();
        self.spilled.add(self.memory_share.part(), slots.len() as u64, 0, |run| {
            for slot in slots {
                row.clear();
                row.extend_from_slice(&slot.row.file.to_le_bytes());
                row.extend_from_slice(&slot.row.position.to_le_bytes());
                row.extend_from_slice(slot.key(&key_bytes));
                run.push(slot.hash, &row)?;
            }
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn spilled_index_returns_every_retained_row_of_a_key() {
        let directory = tempfile::tempdir().expect("a directory");
        let mut index = KeyIndex::new(Arc::new(StateMemory::new(1 << 16, directory.path())));
        let mut model: BTreeMap<String, Vec<RowLocation>> = BTreeMap::new();
        let mut draws = (0_u64..).map(|draw| hash(&draw.to_le_bytes()) % 3_000);
        for file in 0..150 {
            for (position, key) in (0..100).zip(draws.by_ref().map(|draw| draw.to_string())) {
                index.insert(key.as_bytes(), RowLocation { file, position });
                model.entry(key).or_default().push(RowLocation { file, position });
            }

            for key in draws.by_ref().take(20).map(|draw| draw.to_string()) {
                let is_retained = |row: &RowLocation| row.position % 3 != file % 3;
                let mut found = Vec::new();
                let visited = index.visit(&[key.as_bytes()], |_, row| {
                    found.push(row);
                    is_retained(&row)
                });
                visited.expect("a lookup");
                found.sort_unstable();

                let expected = model.entry(key).or_default();
                assert_eq!(found, *expected);
                expected.retain(is_retained);
            }
            if file % 7 == 0 {
                index.purge(|_| true);
            }
        }
        assert!(index.spilled_rows() > 10 * index.memory_rows());
    }
}
