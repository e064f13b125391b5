//! The order of the rows in each partition of an updating OVER window.
//!
//! A retraction finds its row by a content hash. A small partition is scanned for that hash. The rows of a
//! large partition are also indexed by content.
//!
//! Invariant: for a changelog, the index has exactly the rows of the large partitions, which are stored as
//! trees.

use std::collections::BTreeSet;
use std::ops::Index;

use streamkeeper_dataflow::base::read_ahead::{from_here, places, read_ahead_by};
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;

use crate::keys::EncodedSortKey;
use crate::sorted_map::SortedMap;

/// Approximate size of a row's entry in its partition, including its sort key.
const SORTED_ENTRY_BYTES: usize = 128;
/// Approximate size of a row's entry in the index.
const CONTENT_ENTRY_BYTES: usize = 56;

/// A row's position: its sort key, and a sequence number that breaks ties.
pub(super) type SortPosition = (EncodedSortKey, i64);
/// The rows of a partition: the slot and the content hash of each.
pub(super) type Partition = SortedMap<SortPosition, (u32, u128)>;

/// The partitions of an operator, indexed by key id.
pub(super) struct SortedRows {
    partitions: Vec<Partition>,
    is_changelog: bool,
    /// The content hash and the sequence number of the indexed rows.
    by_content: BTreeSet<(u128, i64)>,
}

impl SortedRows {
    pub(super) fn new(is_changelog: bool) -> Self {
        Self { partitions: Vec::new(), is_changelog, by_content: BTreeSet::new() }
    }

    /// Makes room for the key ids below `capacity`.
    pub(super) fn reserve_keys(&mut self, capacity: usize) {
        self.partitions.resize_with(capacity.max(self.partitions.len()), Partition::default);
    }

    /// The approximate memory with this key capacity and number of rows.
    pub(super) fn memory_bytes(&self, key_capacity: usize, row_count: usize) -> usize {
        vector_bytes(&self.partitions, key_capacity)
            + row_count * SORTED_ENTRY_BYTES
            + self.by_content.len() * CONTENT_ENTRY_BYTES
    }

    pub(super) fn partitions(&self) -> &[Partition] {
        &self.partitions
    }

    /// Prefetches the partitions of `keys`, starting at `index`. Call this for each index of a loop; it
    /// prefetches only at regular intervals.
    #[inline]
    pub(super) fn prefetch(&self, keys: &[u32], index: usize) {
        if let Some(keys) = from_here(keys, index) {
            read_ahead_by(&self.partitions, places(keys), Partition::is_tree);
            read_ahead_by(&self.partitions, places(keys), Partition::prefetch);
        }
    }

    pub(super) fn insert(&mut self, key: u32, position: SortPosition, slot: u32, content: u128) {
        let partition = &mut self.partitions[key as usize];
        let was_indexed = partition.is_tree();
        let arrival = position.1;
        partition.insert(position, (slot, content));
        if !self.is_changelog || !partition.is_tree() {
            return;
        }

        if was_indexed {
            self.by_content.insert((content, arrival));
        } else {
            self.by_content.extend(index_entries(partition));
        }
    }

    /// Removes the oldest row with this sort key and content. Returns its position and its slot.
    pub(super) fn retract(
        &mut self,
        key: u32,
        order: EncodedSortKey,
        content: u128,
    ) -> Option<(SortPosition, u32)> {
        let partition = &mut self.partitions[key as usize];
        let (_, arrival) = if partition.is_tree() {
            *self.by_content.range((content, i64::MIN)..=(content, i64::MAX)).next()?
        } else {
            index_entries(partition).find(|(other, _)| *other == content)?
        };

        let position = (order, arrival);
        let (slot, _) = partition.remove(position.clone())?;
        if partition.is_tree() {
            self.by_content.remove(&(content, arrival));
        }
        Some((position, slot))
    }

    /// Removes the rows of a partition for whose slot `keep` returns `false`.
    pub(super) fn retain(&mut self, key: u32, mut keep: impl FnMut(u32) -> bool) {
        let partition = &mut self.partitions[key as usize];
        let is_indexed = partition.is_tree();
        partition.retain(|(_, arrival), (slot, content)| {
            let is_retained = keep(*slot);
            if is_indexed && !is_retained {
                self.by_content.remove(&(*content, *arrival));
            }
            is_retained
        });
    }

    /// Removes the rows that sort after `last_order`, or all for `None`, and appends their slots to
    /// `evicted`. The input must be insert-only.
    pub(super) fn evict_after(
        &mut self,
        key: u32,
        last_order: Option<&EncodedSortKey>,
        evicted: &mut Vec<u32>,
    ) {
        debug_assert!(!self.is_changelog);
        let partition = &mut self.partitions[key as usize];
        while partition.last_key().map(|(order, _)| order) > last_order {
            evicted.extend(partition.pop_last().map(|(slot, _)| slot));
        }
    }

    /// Empties a partition, and appends the slots of its rows to `removed`.
    pub(super) fn clear_key(&mut self, key: u32, removed: &mut Vec<u32>) {
        self.retain(key, |slot| {
            removed.push(slot);
            false
        });
        self.partitions[key as usize] = Partition::default();
    }

    /// Moves the remaining partitions to their new ids, and drops the others.
    pub(super) fn renumber(&mut self, keys: &Renumbering) {
        keys.apply(&mut self.partitions);
        if self.is_changelog {
            let trees = self.partitions.iter().filter(|partition| partition.is_tree());
            self.by_content = trees.flat_map(index_entries).collect();
        }
    }

    pub(super) fn slots_mut(&mut self) -> impl Iterator<Item = &mut u32> {
        self.partitions.iter_mut().flat_map(Partition::values_mut).map(|(slot, _)| slot)
    }
}

impl Index<u32> for SortedRows {
    type Output = Partition;

    #[inline]
    fn index(&self, key: u32) -> &Partition {
        &self.partitions[key as usize]
    }
}

/// The content hash and the sequence number of each row, in the partition's order.
fn index_entries(partition: &Partition) -> impl Iterator<Item = (u128, i64)> {
    partition.iter().map(|((_, arrival), (_, content))| (*content, *arrival))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::packed_rows::tests::Random;

    const KEY_COUNT: usize = 3;

    #[test]
    fn retraction_removes_the_oldest_equal_row_of_small_and_large_partitions() {
        for seed in streamkeeper_test_rounds::seeds(20, 2000) {
            let random = &mut Random::new(seed);
            let value_count = random.pick(&[2, 10, 100]);
            let mut rows = SortedRows::new(true);
            rows.reserve_keys(KEY_COUNT);
            // The key, the content and the slot of each row, oldest first.
            let mut model: Vec<(u32, u128, u32)> = Vec::new();

            for slot in 0..900 {
                let key = random.below(KEY_COUNT) as u32;
                let value = random.below(value_count) as u8;
                let order = EncodedSortKey::from(&[value % 3][..]);
                let content = u128::from(key) << 8 | u128::from(value);
                match random.below(300) {
                    0 => {
                        rows.clear_key(key, &mut Vec::new());
                        model.retain(|row| row.0 != key);
                    }
                    1..4 => {
                        rows.retain(key, |other| other % 4 > 0);
                        model.retain(|row| row.0 != key || row.2 % 4 > 0);
                    }
                    4..7 => rows.renumber(&Renumbering::new([true; KEY_COUNT])),
                    7..100 => {
                        let oldest = model.iter().position(|row| row.1 == content);
                        let expected = oldest.map(|index| model.remove(index).2);
                        assert_eq!(
                            rows.retract(key, order, content).map(|row| row.1),
                            expected,
                            "seed {seed}"
                        );
                    }
                    _ => {
                        rows.insert(key, (order, slot.into()), slot, content);
                        model.push((key, content, slot));
                    }
                }

                let indexed = model.iter().filter(|row| rows[row.0].is_tree());
                assert_eq!(rows.by_content.len(), indexed.count(), "seed {seed}");
                assert_eq!(rows.slots_mut().count(), model.len(), "seed {seed}");
            }
        }
    }
}
