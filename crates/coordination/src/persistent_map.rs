//! An ordered map whose copies share their unchanged parts. Copying it is free, and changing a copy or comparing
//! two copies visits only the changed chunks and a pointer for each other one.
//!
//! Invariant: no chunk is empty, and the keys ascend within each chunk and from one chunk to the next.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::HashSet;
use std::sync::Arc;

/// A chunk with more entries is split in halves.
const MAX_CHUNK_ENTRIES: usize = 128;

type Chunk<K, V> = Arc<Vec<Arc<(K, V)>>>;

/// A copy-on-write ordered map.
#[derive(Debug, Clone)]
pub struct PersistentMap<K, V>(Arc<Vec<Chunk<K, V>>>);

impl<K, V> Default for PersistentMap<K, V> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<K: Ord, V: PartialEq> PartialEq for PersistentMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<K: Ord, V> PersistentMap<K, V> {
    /// The chunk that a key belongs to, and the result of a binary search in that chunk.
    fn locate<Q: Ord + ?Sized>(&self, key: &Q) -> (usize, Result<usize, usize>)
    where
        K: Borrow<Q>,
    {
        let chunk = self.0.partition_point(|chunk| chunk[0].0.borrow() <= key).saturating_sub(1);
        let entries = self.0.get(chunk).map_or(&[][..], |entries| entries);
        (chunk, entries.binary_search_by(|entry| entry.0.borrow().cmp(key)))
    }

    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let (chunk, position) = self.locate(key);
        position.ok().map(|position| &self.0[chunk][position].1)
    }

    pub fn iter(&self) -> impl Iterator<Item = &(K, V)> {
        self.0.iter().flat_map(|chunk| chunk.iter()).map(Arc::as_ref)
    }

    /// The entries whose keys are at least `start`.
    pub fn iter_from<'a>(&'a self, start: &K) -> impl Iterator<Item = &'a (K, V)> + use<'a, K, V> {
        let (chunk, Ok(position) | Err(position)) = self.locate(start);
        self.0[chunk..].iter().flat_map(|chunk| chunk.iter()).skip(position).map(Arc::as_ref)
    }

    pub fn insert(&mut self, key: K, value: V) {
        let (chunk, position) = self.locate(&key);
        let chunks = Arc::make_mut(&mut self.0);
        if chunks.is_empty() {
            chunks.push(Arc::default());
        }

        let entries = Arc::make_mut(&mut chunks[chunk]);
        match position {
            Ok(position) => entries[position] = Arc::new((key, value)),
            Err(position) => entries.insert(position, Arc::new((key, value))),
        }
        if entries.len() > MAX_CHUNK_ENTRIES {
            let upper_half = entries.split_off(entries.len() / 2);
            chunks.insert(chunk + 1, Arc::new(upper_half));
        }
    }

    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q)
    where
        K: Borrow<Q>,
    {
        let (chunk, Ok(position)) = self.locate(key) else { return };
        let chunks = Arc::make_mut(&mut self.0);
        Arc::make_mut(&mut chunks[chunk]).remove(position);
        if chunks[chunk].is_empty() {
            chunks.remove(chunk);
        }
    }

    /// The keys that only one of the maps has, or whose values differ, in ascending order.
    pub(crate) fn changed_keys<'a>(&'a self, other: &'a Self) -> Vec<&'a K>
    where
        V: PartialEq,
    {
        let mut ours = self.entries_not_shared_with(other).peekable();
        let mut theirs = other.entries_not_shared_with(self).peekable();
        let mut changed = Vec::new();
        while let (Some(&our), Some(&their)) = (ours.peek(), theirs.peek()) {
            match our.0.cmp(&their.0) {
                Ordering::Less => changed.extend(ours.next()),
                Ordering::Greater => changed.extend(theirs.next()),
                Ordering::Equal => {
                    if !Arc::ptr_eq(our, their) && our.1 != their.1 {
                        changed.push(our);
                    }
                    ours.next();
                    theirs.next();
                }
            }
        }
        changed.into_iter().chain(ours).chain(theirs).map(|entry| &entry.0).collect()
    }

    fn entries_not_shared_with<'a>(
        &'a self,
        other: &Self,
    ) -> impl Iterator<Item = &'a Arc<(K, V)>> + use<'a, K, V> {
        let shared: HashSet<_> = other.0.iter().map(Arc::as_ptr).collect();
        self.0
            .iter()
            .filter(move |chunk| !shared.contains(&Arc::as_ptr(chunk)))
            .flat_map(|chunk| chunk.iter())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use streamkeeper_test_rounds::{Random, seeds};

    use super::*;

    const KEYS: usize = 1_000;

    #[test]
    fn every_version_agrees_with_a_btree_map() {
        for seed in seeds(2, 50) {
            let mut random = Random(seed);
            let mut versions = vec![(PersistentMap::default(), BTreeMap::new())];
            for _ in 0..40 {
                let (mut map, mut model) = versions[random.below(versions.len())].clone();
                let start = random.below(KEYS);
                let removes = random.one_in(3);
                for key in (start..KEYS).step_by(random.between(1, 3)).take(random.pick(&[1, 5, 400])) {
                    if removes {
                        map.remove(&key);
                        model.remove(&key);
                    } else {
                        map.insert(key, start % 3);
                        model.insert(key, start % 3);
                    }
                }

                let (other_map, other_model) = &versions[random.below(versions.len())];
                let changed = (0..KEYS).filter(|key| model.get(key) != other_model.get(key));
                assert!(map.changed_keys(other_map).into_iter().copied().eq(changed), "seed {seed}");
                assert!((0..KEYS).all(|key| map.get(&key) == model.get(&key)), "seed {seed}");
                assert!(
                    map.iter_from(&start).map(|(key, value)| (key, value)).eq(model.range(start..)),
                    "seed {seed}"
                );
                versions.push((map, model));
            }
        }
    }

    #[test]
    fn changed_copy_shares_all_other_chunks() {
        let mut map = PersistentMap::default();
        (0..5_000).for_each(|key| map.insert(key, 0));

        let mut copy = map.clone();
        copy.insert(2_500, 1);
        assert!(copy.entries_not_shared_with(&map).count() <= MAX_CHUNK_ENTRIES);
    }
}
