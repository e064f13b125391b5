//! [`KeyInterner`] interns keys of one type, assigning ids to whole batches at a time.
//!
//! Invariant: a key keeps its id until it is removed. Freed ids are reused first.

use std::hash::{BuildHasher, Hash};

// Use the quality hasher, because foldhash's fast hasher can cluster consecutive integers.
use foldhash::quality::RandomState;
use streamkeeper_dataflow::base::read_ahead::{self, PREFETCH_ROWS, read_ahead};
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;

use super::NO_GROUP;
use super::index::Index;

/// Storage for keys, indexed by id.
pub(super) trait KeyStorage: Default {
    type Key<'a>: Copy + Hash;

    fn get(&self, id: u32) -> Self::Key<'_>;

    /// Whether `key` is stored under `id`. It is `false` for an id that was never allocated.
    fn has_key_at(&self, id: u32, key: Self::Key<'_>) -> bool;

    fn set(&mut self, id: u32, key: Self::Key<'_>);

    /// Prefetches the keys of these ids.
    fn read_ahead(&self, ids: &[u32]);

    /// The memory usage with an id capacity of `ids`, after adding `extra_keys` keys of the same average size
    /// as the `live` ones.
    fn memory_bytes(&self, live: usize, extra_keys: usize, ids: usize) -> usize;

    /// Moves the surviving keys to their new ids, and drops the others.
    fn renumber(&mut self, ids: &Renumbering);
}

impl<T: Copy + Default + Eq + Hash> KeyStorage for Vec<T> {
    type Key<'a> = T;

    fn get(&self, id: u32) -> T {
        self[id as usize]
    }

    fn has_key_at(&self, id: u32, key: T) -> bool {
        self.as_slice().get(id as usize) == Some(&key)
    }

    fn set(&mut self, id: u32, key: T) {
        match self.get_mut(id as usize) {
            Some(stored) => *stored = key,
            None => {
                self.resize(id as usize, T::default());
                self.push(key);
            }
        }
    }

    fn read_ahead(&self, ids: &[u32]) {
        read_ahead(self, read_ahead::places(ids));
    }

    fn memory_bytes(&self, _live: usize, _extra_keys: usize, ids: usize) -> usize {
        vector_bytes(self, ids)
    }

    fn renumber(&mut self, ids: &Renumbering) {
        ids.apply(self);
    }
}

/// Allocates ids, reusing freed ones first.
pub(super) struct IdAllocator<'a> {
    pub(super) free_ids: &'a mut Vec<u32>,
    pub(super) is_removed: &'a mut [bool],
    pub(super) next_id: &'a mut u32,
}

impl IdAllocator<'_> {
    pub(super) fn allocate(&mut self) -> u32 {
        if let Some(id) = self.free_ids.pop() {
            self.is_removed[id as usize] = false;
            return id;
        }
        *self.next_id += 1;
        *self.next_id - 1
    }
}

/// Maps keys of one type to ids.
#[derive(Debug, Clone)]
pub(super) struct KeyInterner<K> {
    /// All keys, including those that are not indexed: keys with a NULL, and removed keys.
    pub(super) keys: K,
    index: Index,
    hasher: RandomState,
}

impl<K: KeyStorage> Default for KeyInterner<K> {
    fn default() -> Self {
        Self { keys: K::default(), index: Index::with_capacity(0), hasher: RandomState::default() }
    }
}

impl<K: KeyStorage> KeyInterner<K> {
    /// The memory usage with an id capacity of `ids`, after adding `extra_keys` keys.
    pub(super) fn memory_bytes(&self, extra_keys: usize, ids: usize) -> usize {
        self.index.memory_bytes(extra_keys) + self.keys.memory_bytes(self.index.len(), extra_keys, ids)
    }

    #[inline]
    fn hash(&self, key: K::Key<'_>) -> u32 {
        (self.hasher.hash_one(key) >> 32) as u32
    }

    /// Hashes the rows from `first` on. For a large table, it also fills `ids` with candidates, prefetches
    /// their keys, and returns `true`. The candidate [`NO_GROUP`] means that the key is absent.
    #[inline]
    fn hash_and_prefetch<'a>(
        &self,
        key: &impl Fn(usize) -> Option<K::Key<'a>>,
        first: usize,
        hashes: &mut [u32],
        ids: &mut [u32],
    ) -> bool {
        for (row, hash) in (first..).zip(&mut *hashes) {
            *hash = key(row).map_or(0, |key| self.hash(key));
        }
        if !self.index.is_large() {
            return false;
        }

        self.index.read_ahead(hashes);
        for (id, hash) in ids.iter_mut().zip(&*hashes) {
            *id = self.index.candidate_id(*hash);
        }
        self.keys.read_ahead(ids);
        true
    }

    /// Fills in the id of each row, allocating ids for new keys. If `key` returns `None`, `null_key_id`
    /// supplies the id.
    pub(super) fn intern<'a>(
        &mut self,
        key: impl Fn(usize) -> Option<K::Key<'a>>,
        mut null_key_id: impl FnMut(usize, &mut K, &mut IdAllocator<'_>) -> u32,
        id_allocator: &mut IdAllocator<'_>,
        ids: &mut [u32],
    ) {
        let mut hashes = [0; PREFETCH_ROWS];
        for (first, ids) in (0..).step_by(PREFETCH_ROWS).zip(ids.chunks_mut(PREFETCH_ROWS)) {
            let has_candidates = self.hash_and_prefetch(&key, first, &mut hashes[..ids.len()], ids);
            for ((row, id), hash) in (first..).zip(ids).zip(&hashes) {
                match key(row) {
                    Some(key) if has_candidates && self.keys.has_key_at(*id, key) => {}
                    Some(key) => *id = self.intern_one(key, *hash, id_allocator),
                    None => *id = null_key_id(row, &mut self.keys, id_allocator),
                }
            }
        }
    }

    #[inline]
    fn intern_one(&mut self, key: K::Key<'_>, hash: u32, id_allocator: &mut IdAllocator<'_>) -> u32 {
        let mut id = self.index.find(hash, |id| self.keys.has_key_at(id, key));
        if id == NO_GROUP {
            id = id_allocator.allocate();
            self.keys.set(id, key);
            self.index.insert(hash, id);
        }
        id
    }

    /// Adds a key that is absent, under an id that is already allocated.
    pub(super) fn insert(&mut self, id: u32, key: K::Key<'_>) {
        self.keys.set(id, key);
        self.index.insert(self.hash(key), id);
    }

    /// Fills in the id of each row, or [`NO_GROUP`] if its key is absent.
    pub(super) fn lookup<'a>(
        &self,
        key: impl Fn(usize) -> Option<K::Key<'a>>,
        null_key_id: impl Fn(usize) -> Option<u32>,
        ids: &mut [u32],
    ) {
        let mut hashes = [0; PREFETCH_ROWS];
        for (first, ids) in (0..).step_by(PREFETCH_ROWS).zip(ids.chunks_mut(PREFETCH_ROWS)) {
            let has_candidates = self.hash_and_prefetch(&key, first, &mut hashes[..ids.len()], ids);
            for ((row, id), hash) in (first..).zip(ids).zip(&hashes) {
                match key(row) {
                    Some(key) if has_candidates && (*id == NO_GROUP || self.keys.has_key_at(*id, key)) => {}
                    Some(key) => *id = self.index.find(*hash, |id| self.keys.has_key_at(id, key)),
                    None => *id = null_key_id(row).unwrap_or(NO_GROUP),
                }
            }
        }
    }

    /// Removes an id from the index. Its key remains in storage.
    pub(super) fn unindex(&mut self, id: u32) {
        self.index.remove(self.hash(self.keys.get(id)), id);
    }

    /// Removes many ids from the index, with prefetching. Their keys remain in storage.
    pub(super) fn unindex_all(&mut self, ids: &[u32]) {
        let mut hashes = Vec::with_capacity(ids.len().min(PREFETCH_ROWS));
        for ids in ids.chunks(PREFETCH_ROWS) {
            self.keys.read_ahead(ids);
            hashes.clear();
            hashes.extend(ids.iter().map(|id| self.hash(self.keys.get(*id))));
            self.index.read_ahead(&hashes);
            hashes.iter().zip(ids).for_each(|(hash, id)| self.index.remove(*hash, *id));
        }
    }

    /// Moves the surviving keys to their new ids, and drops the others.
    pub(super) fn renumber(&mut self, ids: &Renumbering) {
        self.index.renumber(ids);
        self.keys.renumber(ids);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A test key whose values all have the same hash.
    #[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
    struct CollidingKey(usize);

    impl Hash for CollidingKey {
        fn hash<H: std::hash::Hasher>(&self, _: &mut H) {}
    }

    #[test]
    fn colliding_keys_get_distinct_ids() {
        let mut interner = KeyInterner::<Vec<CollidingKey>>::default();
        let mut ids = [0; 2 * PREFETCH_ROWS];
        let id_allocator =
            &mut IdAllocator { free_ids: &mut Vec::new(), is_removed: &mut [], next_id: &mut 0 };
        interner.intern(|row| Some(CollidingKey(row % 7)), |_, _, _| NO_GROUP, id_allocator, &mut ids);
        assert!(ids.iter().copied().eq((0..7).cycle().take(2 * PREFETCH_ROWS)));
        interner.unindex_all(&[0, 4]);
        interner.lookup(|row| Some(CollidingKey(row)), |_| None, &mut ids[..8]);
        assert_eq!(ids[..8], [NO_GROUP, 1, 2, 3, NO_GROUP, 5, 6, NO_GROUP]);
    }
}
