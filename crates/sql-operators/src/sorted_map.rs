//! A sorted map for per-key state. An operator can have millions of these maps.
//!
//! Most such maps are small. A B-tree allocates a node for eleven entries at once, and does not expose the
//! node's address for prefetching, so each access waits for several cache misses. This map stores a few
//! entries in a sorted vector, which can be prefetched for a whole batch, and switches to a tree for more.
//!
//! Invariant: a map that has become a tree remains one.

use std::collections::btree_map::{self, BTreeMap, Entry};
use std::hint::black_box;
use std::ops::{Bound, RangeBounds};

/// Maximum number of entries in a sorted vector.
const MAX_FLAT_ENTRIES: usize = 32;

/// The number of evenly spaced entries that a prefetch loads. A fixed number needs no unpredictable branch.
const PREFETCHED_ENTRIES: usize = 8;

/// A map that iterates in the order of its keys. Every operation takes logarithmic time.
#[derive(Debug)]
pub(crate) enum SortedMap<K, V> {
    Flat(Vec<(K, V)>),
    #[expect(clippy::box_collection, reason = "the box makes the enum as small as a vector")]
    Tree(Box<BTreeMap<K, V>>),
}

impl<K, V> Default for SortedMap<K, V> {
    fn default() -> Self {
        Self::Flat(Vec::new())
    }
}

impl<K: Ord, V: Copy> SortedMap<K, V> {
    #[inline]
    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Flat(entries) => entries.len(),
            Self::Tree(tree) => tree.len(),
        }
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether the map has outgrown its vector, so that a scan of it can be long.
    pub(crate) fn is_tree(&self) -> bool {
        matches!(self, Self::Tree(_))
    }

    /// Loads the entries of a small map into the CPU caches; see [`streamkeeper_dataflow::base::read_ahead`].
    #[inline]
    pub(crate) fn prefetch(&self) {
        if let Self::Flat(entries) = self
            && let Some(last) = entries.len().checked_sub(1)
        {
            for step in 0..PREFETCHED_ENTRIES {
                black_box(entries[last * step / (PREFETCHED_ENTRIES - 1)].1);
            }
        }
    }

    /// Replaces the value of a key by the result of `change`. `None` stands for an absent key.
    #[inline]
    pub(crate) fn update(&mut self, key: K, change: impl FnOnce(Option<V>) -> Option<V>) {
        let entries = match self {
            Self::Flat(entries) => entries,
            Self::Tree(tree) => return update_tree(tree, key, change),
        };

        let position = entries.binary_search_by(|(other, _)| other.cmp(&key));
        let old = position.ok().map(|index| entries[index].1);
        match (position, change(old)) {
            (Ok(index), Some(value)) => entries[index].1 = value,
            (Ok(index), None) => {
                entries.remove(index);
                shrink(entries);
            }
            (Err(index), Some(value)) if entries.len() < MAX_FLAT_ENTRIES => {
                entries.insert(index, (key, value));
            }
            (Err(_), Some(value)) => {
                *self = Self::Tree(Box::new(entries.drain(..).chain([(key, value)]).collect()));
            }
            (Err(_), None) => {}
        }
    }

    #[inline]
    pub(crate) fn insert(&mut self, key: K, value: V) {
        self.update(key, |_| Some(value));
    }

    /// Removes a key, and returns its value.
    #[inline]
    pub(crate) fn remove(&mut self, key: K) -> Option<V> {
        let mut removed = None;
        self.update(key, |value| {
            removed = value;
            None
        });
        removed
    }

    /// The greatest key.
    #[inline]
    pub(crate) fn last_key(&self) -> Option<&K> {
        match self {
            Self::Flat(entries) => entries.last().map(|(key, _)| key),
            Self::Tree(tree) => tree.last_key_value().map(|(key, _)| key),
        }
    }

    /// Removes the greatest key, and returns its value.
    pub(crate) fn pop_last(&mut self) -> Option<V> {
        match self {
            Self::Flat(entries) => {
                let (_, value) = entries.pop()?;
                shrink(entries);
                Some(value)
            }
            Self::Tree(tree) => tree.pop_last().map(|(_, value)| value),
        }
    }

    /// Retains the entries for which `keep` returns `true`. `keep` may change their values.
    pub(crate) fn retain(&mut self, mut keep: impl FnMut(&K, &mut V) -> bool) {
        match self {
            Self::Flat(entries) => {
                entries.retain_mut(|(key, value)| keep(key, value));
                shrink(entries);
            }
            Self::Tree(tree) => tree.retain(keep),
        }
    }

    #[inline]
    pub(crate) fn iter(&self) -> Entries<'_, K, V> {
        self.range(..)
    }

    /// The entries whose keys are in `range`, which must not end before it starts.
    #[inline]
    pub(crate) fn range(&self, range: impl RangeBounds<K>) -> Entries<'_, K, V> {
        let entries = match self {
            Self::Flat(entries) => entries,
            Self::Tree(tree) => return Entries::Tree(tree.range(range)),
        };

        let from_start = match range.start_bound() {
            Bound::Included(start) => &entries[entries.partition_point(|(key, _)| key < start)..],
            Bound::Excluded(start) => &entries[entries.partition_point(|(key, _)| key <= start)..],
            Bound::Unbounded => entries,
        };
        let count = match range.end_bound() {
            Bound::Included(end) => from_start.partition_point(|(key, _)| key <= end),
            Bound::Excluded(end) => from_start.partition_point(|(key, _)| key < end),
            Bound::Unbounded => from_start.len(),
        };
        Entries::Flat(from_start[..count].iter())
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        let (flat, tree) = match self {
            Self::Flat(entries) => (&mut entries[..], None),
            Self::Tree(tree) => (&mut [][..], Some(tree.values_mut())),
        };
        flat.iter_mut().map(|(_, value)| value).chain(tree.into_iter().flatten())
    }
}

fn update_tree<K: Ord, V: Copy>(
    tree: &mut BTreeMap<K, V>,
    key: K,
    change: impl FnOnce(Option<V>) -> Option<V>,
) {
    match tree.entry(key) {
        Entry::Occupied(mut entry) => {
            match change(Some(*entry.get())) {
                Some(value) => entry.insert(value),
                None => entry.remove(),
            };
        }
        Entry::Vacant(entry) => {
            if let Some(value) = change(None) {
                entry.insert(value);
            }
        }
    }
}

/// Frees the spare capacity of a vector that is less than a quarter full.
#[inline]
fn shrink<T>(entries: &mut Vec<T>) {
    if entries.capacity() > 4 * entries.len() {
        entries.shrink_to(2 * entries.len());
    }
}

/// An iterator over entries of a [`SortedMap`], in the order of their keys.
#[derive(Clone)]
pub(crate) enum Entries<'a, K, V> {
    Flat(std::slice::Iter<'a, (K, V)>),
    Tree(btree_map::Range<'a, K, V>),
}

impl<'a, K, V> Iterator for Entries<'a, K, V> {
    type Item = (&'a K, &'a V);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        match self {
            Self::Flat(entries) => entries.next().map(|(key, value)| (key, value)),
            Self::Tree(entries) => entries.next(),
        }
    }
}

impl<K, V> DoubleEndedIterator for Entries<'_, K, V> {
    #[inline]
    fn next_back(&mut self) -> Option<Self::Item> {
        match self {
            Self::Flat(entries) => entries.next_back().map(|(key, value)| (key, value)),
            Self::Tree(entries) => entries.next_back(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::packed_rows::tests::Random;

    #[test]
    fn map_behaves_like_a_btree_map_as_a_vector_and_as_a_tree() {
        for seed in streamkeeper_test_rounds::seeds(40, 4000) {
            let random = &mut Random::new(seed);
            let key_count = random.pick(&[3, MAX_FLAT_ENTRIES, 3 * MAX_FLAT_ENTRIES]);
            let mut map = SortedMap::default();
            let mut model = BTreeMap::new();
            let mut has_outgrown = false;

            for value in 0..400 {
                let key = random.below(key_count);
                match random.below(50) {
                    0 => {
                        map.retain(|other, _| other % 3 != key % 3);
                        model.retain(|other, _| other % 3 != key % 3);
                    }
                    1 => map.values_mut().chain(model.values_mut()).for_each(|value| *value += 1),
                    2..5 => assert_eq!(map.pop_last(), model.pop_last().map(|(_, value)| value)),
                    5..15 => assert_eq!(map.remove(key), model.remove(&key), "seed {seed}"),
                    _ => {
                        map.insert(key, value);
                        model.insert(key, value);
                    }
                }

                map.prefetch();
                has_outgrown |= model.len() > MAX_FLAT_ENTRIES;
                assert_eq!(map.is_tree(), has_outgrown, "seed {seed}");
                assert_eq!(map.len(), model.len(), "seed {seed}");
                assert_eq!(map.last_key(), model.keys().next_back(), "seed {seed}");
                assert!(map.iter().eq(&model), "seed {seed}");

                let ends = [key, key + 1 + random.below(key_count)];
                let [start, end] = ends
                    .map(|end| random.pick(&[Bound::Included(end), Bound::Excluded(end), Bound::Unbounded]));
                assert!(map.range((start, end)).rev().eq(model.range((start, end)).rev()), "seed {seed}");
            }
        }
    }
}
