//! The index from in-memory keys to their slots. A slot is the key's position in each state's value column.
//!
//! Keys are looked up in batches, before the function runs for any of them, so that their cache misses
//! overlap. Invariant: no key moves or is removed between [`Keys::begin_batch`] and [`Keys::end_batch`].

use std::borrow::Borrow;
use std::cell::{Cell, RefCell};
use std::hash::{BuildHasher, Hash};
use std::ops::Range;
use std::rc::Rc;

use foldhash::fast::RandomState;
use hashbrown::HashTable;
use streamkeeper_dataflow::key_group::key_group;
use streamkeeper_dataflow::operator::OperatorContext;
use streamkeeper_dataflow::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::{table_bytes, vector_bytes};
use streamkeeper_dataflow::time::Timestamp;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::spill::Changes;
use crate::key::Key;

/// Tracks which slots hold state values, and the slot of the current key. Shared by all states of a backend.
#[derive(Default)]
pub(crate) struct Slots {
    pub(super) current: Cell<usize>,
    /// How many states have a value at each slot.
    value_counts: RefCell<Vec<u32>>,
    /// Whether some slot may have lost its last value.
    is_any_empty: Cell<bool>,
    /// The current processing time, maintained only if a state has a TTL.
    pub(super) now: Cell<Timestamp>,
}

impl Slots {
    #[inline]
    pub(crate) fn now(&self) -> Timestamp {
        self.now.get()
    }

    #[inline]
    pub(crate) fn current(&self) -> usize {
        self.current.get()
    }

    #[inline]
    pub(crate) fn value_added(&self, slot: usize) {
        self.value_counts.borrow_mut()[slot] += 1;
    }

    #[inline]
    pub(crate) fn value_removed(&self, slot: usize) {
        self.value_counts.borrow_mut()[slot] -= 1;
        self.is_any_empty.set(true);
    }
}

/// The hash bucket and the state slot of a key.
#[derive(Debug, Clone, Copy)]
pub struct KeySlot {
    pub(super) bucket: usize,
    pub(super) slot: u32,
}

/// The in-memory keys of one subtask.
pub struct Keys<K> {
    index: HashTable<(K, u32)>,
    hasher: RandomState,
    pub(super) slots: Rc<Slots>,
    free_slots: Vec<u32>,
    /// The buckets of the keys that were added since [`Keys::begin_batch`].
    added_buckets: Vec<usize>,
    pub(super) changes: Changes,
    pub(super) key_groups: Range<u16>,
    pub(super) max_parallelism: u16,
}

impl<K: Key> Keys<K> {
    pub(super) fn new(context: &OperatorContext) -> Self {
        Self {
            index: HashTable::new(),
            hasher: RandomState::default(),
            slots: Rc::default(),
            free_slots: Vec::new(),
            added_buckets: Vec::new(),
            changes: Changes::default(),
            key_groups: context.key_groups.clone(),
            max_parallelism: context.max_parallelism,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.index.len()
    }

    /// Iterates over the keys, each with its slot.
    pub(super) fn iter(&self) -> impl Iterator<Item = &(K, u32)> {
        self.index.iter()
    }

    pub(super) fn bucket_count(&self) -> usize {
        self.index.num_buckets()
    }

    pub(super) fn entry_in_bucket(&self, bucket: usize) -> Option<&(K, u32)> {
        self.index.get_bucket(bucket)
    }

    /// Returns the slot count after adding `additional` keys.
    pub(super) fn slot_count_after(&self, additional: usize) -> usize {
        self.slots.value_counts.borrow().len() + additional.saturating_sub(self.free_slots.len())
    }

    /// Returns the memory use after adding `additional` keys.
    pub(super) fn memory_bytes(&self, additional: usize) -> usize {
        let index = table_bytes(self.index.allocation_size(), self.index.capacity(), self.len() + additional);
        index
            + vector_bytes(&self.slots.value_counts.borrow(), self.slot_count_after(additional))
            + vector_bytes(&self.free_slots, 0)
            + self.changes.memory_bytes()
    }

    /// Starts a batch of up to `keys` lookups, and reserves capacity for them.
    #[inline]
    pub(super) fn begin_batch(&mut self, keys: usize) {
        let hasher = &self.hasher;
        self.index.reserve(keys, |(key, _)| hasher.hash_one(key));
    }

    /// Looks up a key, and inserts it if it is missing.
    ///
    /// # Errors
    /// Fails if the key is new and this subtask does not own its key group.
    #[inline]
    pub(crate) fn find<Q>(&mut self, key: &Q) -> OperatorResult<KeySlot>
    where
        K: Borrow<Q>,
        Q: ?Sized + Eq + Hash + ToOwned<Owned = K>,
    {
        let hash = self.hasher.hash_one(key);
        match self.index.find_entry(hash, |(stored, _)| stored.borrow() == key) {
            Ok(entry) => Ok(KeySlot { bucket: entry.bucket_index(), slot: entry.get().1 }),
            Err(_) => self.add(hash, key.to_owned()),
        }
    }

    /// Looks up or inserts a single key, outside a batch. A new key stays in the index until it is
    /// [released](Self::release).
    pub(super) fn find_and_retain<Q>(&mut self, key: &Q) -> OperatorResult<KeySlot>
    where
        K: Borrow<Q>,
        Q: ?Sized + Eq + Hash + ToOwned<Owned = K>,
    {
        self.begin_batch(1);
        let key_slot = self.find(key)?;
        self.added_buckets.clear();
        Ok(key_slot)
    }

    pub(super) fn check_owned(&self, key_group: u16) -> OperatorResult<()> {
        if self.key_groups.contains(&key_group) {
            return Ok(());
        }
        Err(OperatorError::fatal(format!(
            "key group {key_group} is not owned by this subtask; check that the key selector and the key's hash are \
             deterministic"
        )))
    }

    fn add(&mut self, hash: u64, key: K) -> OperatorResult<KeySlot> {
        self.check_owned(key_group(key.key_hash(), self.max_parallelism))?;
        let slot = self.free_slots.pop().unwrap_or_else(|| {
            let mut value_counts = self.slots.value_counts.borrow_mut();
            value_counts.push(0);
            value_counts.len() as u32 - 1
        });
        let hasher = &self.hasher;
        let bucket =
            self.index.insert_unique(hash, (key, slot), |(key, _)| hasher.hash_one(key)).bucket_index();
        self.added_buckets.push(bucket);
        Ok(KeySlot { bucket, slot })
    }

    /// Looks up or inserts a key, and calls `put` with its slot to store values.
    pub(super) fn put(&mut self, key: &K, put: impl FnOnce(usize)) -> OperatorResult<()> {
        self.begin_batch(1);
        let key_slot = self.find(key)?;
        put(key_slot.slot as usize);
        self.end_batch(&[]);
        Ok(())
    }

    /// Scopes all states to a key, which then counts as changed, and returns the stored key.
    #[inline]
    pub(super) fn enter(&mut self, key_slot: KeySlot) -> OperatorResult<&K> {
        self.slots.current.set(key_slot.slot as usize);
        let stored = self.index.get_bucket(key_slot.bucket).map(|(key, _)| key);
        let key = stored.ok_or_else(|| {
            OperatorError::fatal("internal error: a key was removed while its records were being processed")
        })?;
        self.changes.note(key_slot.slot as usize, || key.key_hash());
        Ok(key)
    }

    /// Ends a batch of lookups, and removes those of its keys that have no state.
    #[inline]
    pub(super) fn end_batch(&mut self, key_slots: &[KeySlot]) {
        if self.slots.is_any_empty.take() {
            key_slots.iter().for_each(|key_slot| self.release(key_slot.bucket));
        }
        while let Some(bucket) = self.added_buckets.pop() {
            self.release(bucket);
        }
    }

    /// Removes the key in a bucket if no state has a value for it.
    #[inline]
    pub(super) fn release(&mut self, bucket: usize) {
        if let Ok(entry) = self.index.get_bucket_entry(bucket)
            && self.slots.value_counts.borrow()[entry.get().1 as usize] == 0
        {
            let (_, slot) = entry.remove().0;
            self.changes.free_slot(slot as usize);
            self.free_slots.push(slot);
        }
    }

    /// Retains the keys whose hash satisfies `keep`, and returns the renumbering of the slots.
    pub(super) fn retain(&mut self, keep: &dyn Fn(u64) -> bool) -> Renumbering {
        let mut is_retained = vec![false; self.slot_count_after(0)];
        self.index.iter().for_each(|(key, slot)| is_retained[*slot as usize] = keep(key.key_hash()));
        let renumbering = Renumbering::new(is_retained);
        let hasher = &self.hasher;
        for (key, slot) in std::mem::replace(&mut self.index, HashTable::with_capacity(renumbering.len())) {
            if let Some(slot) = renumbering.get(slot) {
                self.index.insert_unique(hasher.hash_one(&key), (key, slot), |(key, _)| hasher.hash_one(key));
            }
        }
        renumbering.apply(&mut self.slots.value_counts.borrow_mut());
        self.free_slots = Vec::new();
        self.slots.current.set(0);
        renumbering
    }
}
