//! A map from keys to sequence numbers, which spills to local disk.

use std::ops::Range;
use std::sync::Arc;

use foldhash::HashMap;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::spill::SpilledRows;
use streamkeeper_dataflow::spill::memory::{MemoryShare, StateMemory};
use xxhash_rust::xxh3::xxh3_64;

/// The sequence number of a key that is not in the map.
pub(super) const NO_SEQUENCE: i64 = i64::MIN;

/// A smaller map does not spill, even if the process is over its memory budget.
const MIN_SPILL_BYTES: usize = 1 << 20;

struct Slot {
    key: Range<usize>,
    sequence: i64,
}

/// Stores the highest sequence number of each key.
pub(super) struct KeyMap {
    /// The slots by key hash. Collisions are resolved by linear probing.
    slots: HashMap<u64, Slot>,
    key_bytes: Vec<u8>,
    /// Each row is a little-endian sequence number, followed by the key.
    spilled: SpilledRows,
    memory_share: MemoryShare,
    max_bytes: usize,
}

fn hash(key: &[u8]) -> u64 {
    xxh3_64(key) >> 1
}

impl KeyMap {
    /// Creates a map that spills at `max_bytes`, or when it exceeds its share of `memory`.
    pub(super) fn new(memory: Arc<StateMemory>, max_bytes: usize) -> Self {
        Self {
            slots: HashMap::default(),
            key_bytes: Vec::new(),
            spilled: SpilledRows::new(memory.directory()),
            memory_share: MemoryShare::new(memory),
            max_bytes,
        }
    }

    /// Returns the key's index in `slots`, and the slot if it is occupied.
    fn probe(&self, key: &[u8]) -> (u64, Option<&Slot>) {
        let mut slot_index = hash(key);
        loop {
            match self.slots.get(&slot_index) {
                Some(slot) if self.key_bytes[slot.key.clone()] != *key => slot_index += 1,
                slot => return (slot_index, slot),
            }
        }
    }

    pub(super) fn insert(&mut self, keys: &[impl AsRef<[u8]>], sequence: i64) -> OperatorResult<()> {
        for key in keys {
            let (slot_index, _) = self.probe(key.as_ref());
            let slot = self.slots.entry(slot_index).or_insert_with(|| {
                let start = self.key_bytes.len();
                self.key_bytes.extend_from_slice(key.as_ref());
                Slot { key: start..self.key_bytes.len(), sequence }
            });
            slot.sequence = slot.sequence.max(sequence);
        }

        // Charge twice the map's size, because growing and spilling both make a copy.
        let bytes = 2 * (self.key_bytes.len() + self.slots.capacity() * size_of::<(u64, Slot)>());
        let is_over_budget = self.memory_share.is_too_large(bytes + self.spilled.bytes());
        if bytes > self.max_bytes || is_over_budget && bytes > MIN_SPILL_BYTES {
            self.spill()?;
        }
        Ok(())
    }

    fn spill(&mut self) -> OperatorResult<()> {
        let key_bytes = std::mem::take(&mut self.key_bytes);
        let slots = std::mem::take(&mut self.slots).into_values();
        let mut slots: Vec<_> = slots.map(|slot| (hash(&key_bytes[slot.key.clone()]), slot)).collect();
        slots.sort_unstable_by_key(|(hash, _)| *hash);

        let mut row = Vec::new();
        self.spilled.add(self.memory_share.part(), slots.len() as u64, 0, |run| {
            for (hash, slot) in slots {
                row.clear();
                row.extend_from_slice(&slot.sequence.to_le_bytes());
                row.extend_from_slice(&key_bytes[slot.key]);
                run.push(hash, &row)?;
            }
            Ok(())
        })?;
        self.memory_share.is_too_large(self.spilled.bytes());
        Ok(())
    }

    /// The sequence number of each key, or [`NO_SEQUENCE`].
    pub(super) fn get(&self, keys: &[impl AsRef<[u8]>]) -> OperatorResult<Vec<i64>> {
        let slots = keys.iter().map(|key| self.probe(key.as_ref()).1);
        let mut sequences: Vec<i64> =
            slots.map(|slot| slot.map_or(NO_SEQUENCE, |slot| slot.sequence)).collect();
        if self.spilled.is_empty() {
            return Ok(sequences);
        }

        let mut by_hash: Vec<(u64, usize)> = keys.iter().map(|key| hash(key.as_ref())).zip(0..).collect();
        by_hash.sort_unstable();
        let mut hashes: Vec<u64> = by_hash.iter().map(|(hash, _)| *hash).collect();
        hashes.dedup();

        self.spilled.get(&hashes, |found, row| {
            let Some((sequence, key)) = row.split_first_chunk() else { return };
            let first = by_hash.partition_point(|(hash, _)| *hash < found);
            for (_, index) in by_hash[first..].iter().take_while(|(hash, _)| *hash == found) {
                if keys[*index].as_ref() == key {
                    sequences[*index] = sequences[*index].max(i64::from_le_bytes(*sequence));
                }
            }
        })?;
        Ok(sequences)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spilled_map_returns_the_highest_sequence_number_of_each_key() {
        let directory = tempfile::tempdir().expect("a directory");
        let mut map = KeyMap::new(Arc::new(StateMemory::new(1 << 20, directory.path())), 20_000);
        let mut model: HashMap<String, i64> = HashMap::default();
        let mut draws = (0_u64..).map(|draw| hash(&draw.to_le_bytes()));
        for round in 0..200 {
            let keys: Vec<String> = draws.by_ref().take(70).map(|draw| (draw % 5_000).to_string()).collect();
            let expected: Vec<i64> = keys.iter().map(|key| *model.get(key).unwrap_or(&NO_SEQUENCE)).collect();
            assert_eq!(map.get(&keys).expect("a lookup"), expected);

            let sequence = round * 37 % 101;
            map.insert(&keys, sequence).expect("an insert");
            model.extend(keys.into_iter().zip(expected.into_iter().map(|previous| previous.max(sequence))));
        }
        assert!(map.slots.len() < 500 && !map.spilled.is_empty());
    }
}
