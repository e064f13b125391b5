//! [`KeyInterner`] interns keys of one type, assigning ids to whole batches at a time.
//!
//! Invariant: a key keeps its id until it is removed. Freed ids are reused first.

use std::hash::{BuildHasher, Hash};

// Not the faster one: of numbers that follow one another its hashes may crowd.
use foldhash::quality::RandomState;
use streamkeeper_dataflow::read_ahead::{self, PREFETCH_ROWS, read_ahead};
use streamkeeper_dataflow::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;

use super::NO_GROUP;
use super::index::Index;

/// Storage for keys, indexed by id.
pub(super) trait KeyStorage: Default {
    type Key<'a>: Copy + Hash;

    fn get(&self, id: u32) -> Self::Key<'_>;

    /// Whether an id has this key; false of one that was never given out.
    fn is(&self, id: u32, key: Self::Key<'_>) -> bool;

    fn set(&mut self, id: u32, key: Self::Key<'_>);

    /// Prepares for the keys of these ids.
    fn read_ahead(&self, ids: &[u32]);

    /// How much memory they take once there are `more` like the `held` ones; ids are below `ids` then.
    fn bytes(&self, held: usize, more: usize, ids: usize) -> usize;

    /// Keeps those of ids that stay, under their new ids.
    fn renumber(&mut self, ids: &Renumbering);
}

impl<T: Copy + Default + Eq + Hash> KeyStorage for Vec<T> {
    type Key<'a> = T;

    fn get(&self, id: u32) -> T {
        self[id as usize]
    }

    fn is(&self, id: u32, key: T) -> bool {
        self.as_slice().get(id as usize) == Some(&key)
    }

    fn set(&mut self, id: u32, key: T) {
        match self.get_mut(id as usize) {
            Some(held) => *held = key,
            None => {
                self.resize(id as usize, T::default());
                self.push(key);
            }
        }
    }

    fn read_ahead(&self, ids: &[u32]) {
        read_ahead(self, read_ahead::places(ids));
    }

    fn bytes(&self, _held: usize, _more: usize, ids: usize) -> usize {
        vector_bytes(self, ids)
    }

    fn renumber(&mut self, ids: &Renumbering) {
        ids.apply(self);
    }
}

/// Allocates ids, reusing freed ones first.
pub(super) struct IdAllocator<'a> {
    pub(super) free: &'a mut Vec<u32>,
    pub(super) end: &'a mut u32,
}

impl IdAllocator<'_> {
    pub(super) fn take(&mut self) -> u32 {
        self.free.pop().unwrap_or_else(|| {
            *self.end += 1;
            *self.end - 1
        })
    }
}

/// Maps keys of one type to ids.
#[derive(Debug)]
pub(super) struct KeyInterner<K> {
    /// Also of ids that cannot be found here: those of keys with a NULL, and of keys that are hidden.
    pub(super) keys: K,
    index: Index,
    hasher: RandomState,
}

impl<K: KeyStorage> Default for KeyInterner<K> {
    fn default() -> Self {
        Self { keys: K::default(), index: Index::with_room(0), hasher: RandomState::default() }
    }
}

impl<K: KeyStorage> KeyInterner<K> {
    /// How much memory it takes once there are `more` keys; ids are below `ids` then.
    pub(super) fn bytes(&self, more: usize, ids: usize) -> usize {
        self.index.bytes(more) + self.keys.bytes(self.index.len(), more, ids)
    }

    #[inline]
    fn hash(&self, key: K::Key<'_>) -> u32 {
        (self.hasher.hash_one(key) >> 32) as u32
    }

    /// Fills in the hashes of the rows from `first` on. In a large table, which is the answer, also the ids that most of them have; with [`NO_GROUP`] a key
    /// is not here. What these lead to is in the caches then.
    #[inline]
    fn guess<'a>(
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
            *id = self.index.guess(*hash);
        }
        self.keys.read_ahead(ids);
        true
    }

    /// Fills in the id of each row, and numbers keys that are new. Where `key` gives none, `other` tells the id.
    pub(super) fn intern<'a>(
        &mut self,
        key: impl Fn(usize) -> Option<K::Key<'a>>,
        mut other: impl FnMut(usize, &mut K, &mut IdAllocator<'_>) -> u32,
        next: &mut IdAllocator<'_>,
        ids: &mut [u32],
    ) {
        let mut hashes = [0; PREFETCH_ROWS];
        for (first, ids) in (0..).step_by(PREFETCH_ROWS).zip(ids.chunks_mut(PREFETCH_ROWS)) {
            let is_guessed = self.guess(&key, first, &mut hashes[..ids.len()], ids);
            for ((row, id), hash) in (first..).zip(ids).zip(&hashes) {
                match key(row) {
                    Some(key) if is_guessed && self.keys.is(*id, key) => {}
                    Some(key) => *id = self.intern_one(key, *hash, next),
                    None => *id = other(row, &mut self.keys, next),
                }
            }
        }
    }

    #[inline]
    fn intern_one(&mut self, key: K::Key<'_>, hash: u32, next: &mut IdAllocator<'_>) -> u32 {
        let mut id = self.index.find(hash, |id| self.keys.is(id, key));
        if id == NO_GROUP {
            id = next.take();
            self.keys.set(id, key);
            self.index.insert(hash, id);
        }
        id
    }

    /// The same without numbering any: a key that is not there has [`NO_GROUP`].
    pub(super) fn lookup<'a>(
        &self,
        key: impl Fn(usize) -> Option<K::Key<'a>>,
        other: impl Fn(usize) -> Option<u32>,
        ids: &mut [u32],
    ) {
        let mut hashes = [0; PREFETCH_ROWS];
        for (first, ids) in (0..).step_by(PREFETCH_ROWS).zip(ids.chunks_mut(PREFETCH_ROWS)) {
            let is_guessed = self.guess(&key, first, &mut hashes[..ids.len()], ids);
            for ((row, id), hash) in (first..).zip(ids).zip(&hashes) {
                match key(row) {
                    Some(key) if is_guessed && (*id == NO_GROUP || self.keys.is(*id, key)) => {}
                    Some(key) => *id = self.index.find(*hash, |id| self.keys.is(id, key)),
                    None => *id = other(row).unwrap_or(NO_GROUP),
                }
            }
        }
    }

    /// The key of an id is not found any more, if it was.
    pub(super) fn hide(&mut self, id: u32) {
        self.index.remove(self.hash(self.keys.get(id)), id);
    }

    /// The same of many.
    pub(super) fn hide_all(&mut self, ids: &[u32]) {
        let mut hashes = Vec::with_capacity(ids.len().min(PREFETCH_ROWS));
        for ids in ids.chunks(PREFETCH_ROWS) {
            self.keys.read_ahead(ids);
            hashes.clear();
            hashes.extend(ids.iter().map(|id| self.hash(self.keys.get(*id))));
            self.index.read_ahead(&hashes);
            hashes.iter().zip(ids).for_each(|(hash, id)| self.index.remove(*hash, *id));
        }
    }

    /// Keeps the keys of ids that stay, under their new ids.
    pub(super) fn renumber(&mut self, ids: &Renumbering) {
        self.index.renumber(ids);
        self.keys.renumber(ids);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All of these have the same hash.
    #[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
    struct CollidingKey(usize);

    impl Hash for CollidingKey {
        fn hash<H: std::hash::Hasher>(&self, _: &mut H) {}
    }

    #[test]
    fn keys_with_the_same_hash_are_told_apart() {
        let (mut numbered, mut ids) = (KeyInterner::<Vec<CollidingKey>>::default(), [0; 2 * PREFETCH_ROWS]);
        let next = &mut IdAllocator { free: &mut Vec::new(), end: &mut 0 };
        numbered.intern(|row| Some(CollidingKey(row % 7)), |_, _, _| NO_GROUP, next, &mut ids);
        assert!(ids.iter().copied().eq((0..7).cycle().take(2 * PREFETCH_ROWS)));
        numbered.hide_all(&[0, 4]);
        numbered.lookup(|row| Some(CollidingKey(row)), |_| None, &mut ids[..8]);
        assert_eq!(ids[..8], [NO_GROUP, 1, 2, 3, NO_GROUP, 5, 6, NO_GROUP]);
    }
}
