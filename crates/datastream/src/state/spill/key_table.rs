//! The hash table of one segment.
//!
//! A barrier knows only the addresses of the changed keys. A store with several segments therefore hashes its keys
//! by address, and finds them without a scan. A program's [`KeyHash`] may give many keys one address, so a table in
//! which that happens goes back to hashing the keys themselves.

use std::borrow::Borrow;
use std::hash::BuildHasher;

use foldhash::HashSet;
use foldhash::fast::RandomState;
use hashbrown::HashTable;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::spill::memory::table_bytes;
use streamkeeper_dataflow::spill::place;

use super::segments::{ADDRESS_BITS, segment_of};
use crate::key::{Key, KeyHash};

/// A table stops hashing by address once a lookup has to compare this many keys.
const MAX_COLLISIONS: usize = 16;

/// A scan is faster than lookups if more than this fraction (1/n) of the keys is selected.
const SCAN_DIVISOR: usize = 4;

/// Finds the key of a table's entry.
pub(crate) trait KeySource<T> {
    type Key: Key;

    fn key_of<'a>(&'a self, entry: &'a T) -> Option<&'a Self::Key>;
}

/// The [`KeySource`] of entries that begin with their key.
pub(crate) struct InlineKeys;

impl<K: Key, V> KeySource<(K, V)> for InlineKeys {
    type Key = K;

    #[inline]
    fn key_of<'a>(&'a self, entry: &'a (K, V)) -> Option<&'a K> {
        Some(&entry.0)
    }
}

/// A key to look up, with the hashes that were needed so far. It serves only tables that
/// [derive](KeyTable::derive) from the same one.
pub(crate) struct Probe<'a, Q: ?Sized> {
    pub(crate) key: &'a Q,
    key_hash: Option<u64>,
    content_hash: Option<u64>,
}

impl<'a, Q: ?Sized + KeyHash> Probe<'a, Q> {
    #[inline]
    pub(crate) fn new(key: &'a Q) -> Self {
        Self { key, key_hash: None, content_hash: None }
    }

    #[inline]
    pub(crate) fn key_hash(&mut self) -> u64 {
        *self.key_hash.get_or_insert_with(|| self.key.key_hash())
    }

    #[inline]
    pub(crate) fn segment(&mut self, segment_count: usize) -> usize {
        if segment_count == 1 { 0 } else { segment_of(self.key_hash(), segment_count) }
    }
}

/// The keys of a segment that are to be written.
pub(crate) struct Selection<'a> {
    pub(super) max_parallelism: u16,
    pub(super) addresses: SelectedAddresses<'a>,
}

pub(super) enum SelectedAddresses<'a> {
    Listed(&'a HashSet<u64>),
    Matching(&'a dyn Fn(u64) -> bool),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HashInput {
    Key,
    Address,
    /// The key, for good, because too many keys had one address.
    CollidingKey,
}

#[derive(Clone)]
struct TableHasher {
    state: RandomState,
    input: HashInput,
}

impl TableHasher {
    #[inline]
    fn of_probe<Q: ?Sized + KeyHash>(&self, probe: &mut Probe<'_, Q>) -> u64 {
        if self.input == HashInput::Address {
            return self.of_address(probe.key_hash());
        }
        *probe.content_hash.get_or_insert_with(|| self.state.hash_one(probe.key))
    }

    #[inline]
    fn of_address(&self, address: u64) -> u64 {
        self.state.hash_one(address & ADDRESS_BITS)
    }

    #[inline]
    fn of_entry<T>(&self, entry: &T, keys: &impl KeySource<T>) -> u64 {
        keys.key_of(entry).map_or(0, |key| self.of_probe(&mut Probe::new(key)))
    }
}

/// The entries of one segment, by key.
pub(crate) struct KeyTable<T> {
    entries: HashTable<T>,
    hasher: TableHasher,
    /// Whether the next [`KeyTable::reserve`] must stop hashing by address.
    has_collisions: bool,
}

impl<T> Default for KeyTable<T> {
    fn default() -> Self {
        let hasher = TableHasher { state: RandomState::default(), input: HashInput::Key };
        Self { entries: HashTable::new(), hasher, has_collisions: false }
    }
}

impl<T> KeyTable<T> {
    /// Creates an empty table to replace this one, or a part of it if `is_split`.
    pub(crate) fn derive(&self, capacity: usize, is_split: bool) -> Self {
        let mut hasher = self.hasher.clone();
        if is_split && hasher.input == HashInput::Key {
            hasher.input = HashInput::Address;
        }
        Self { entries: HashTable::with_capacity(capacity), hasher, has_collisions: false }
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.entries.iter()
    }

    pub(crate) fn into_entries(self) -> impl Iterator<Item = T> {
        self.entries.into_iter()
    }

    pub(crate) fn bucket_count(&self) -> usize {
        self.entries.num_buckets()
    }

    #[inline]
    pub(crate) fn get(&self, bucket: usize) -> Option<&T> {
        self.entries.get_bucket(bucket)
    }

    #[inline]
    pub(crate) fn remove(&mut self, bucket: usize) -> Option<T> {
        Some(self.entries.get_bucket_entry(bucket).ok()?.remove().0)
    }

    /// The table's size after adding `additional` keys.
    pub(crate) fn memory_bytes(&self, additional: usize) -> usize {
        table_bytes(self.entries.allocation_size(), self.entries.capacity(), self.len() + additional)
    }

    /// Makes room for `additional` keys. Returns whether that may have moved entries to other buckets, which
    /// nothing else does.
    #[inline]
    pub(crate) fn reserve(&mut self, additional: usize, keys: &impl KeySource<T>) -> bool {
        let has_room = self.len() + additional <= self.entries.capacity() && !self.has_collisions;
        if !has_room {
            self.rehash(additional, keys);
        }
        !has_room
    }

    #[cold]
    fn rehash(&mut self, additional: usize, keys: &impl KeySource<T>) {
        if std::mem::take(&mut self.has_collisions) {
            self.hasher.input = HashInput::CollidingKey;
            let rebuilt = HashTable::with_capacity(self.entries.capacity());
            for entry in std::mem::replace(&mut self.entries, rebuilt) {
                self.add(entry, keys);
            }
        }
        self.entries.reserve(additional, |entry| self.hasher.of_entry(entry, keys));
    }

    /// Returns a key's bucket and entry. A missing one is created with `make`, for which room must be
    /// [reserved](Self::reserve). Until the caller has stored its key, `keys` is not asked for it.
    #[inline]
    pub(crate) fn find_or_insert<Q, S>(
        &mut self,
        probe: &mut Probe<'_, Q>,
        keys: &S,
        make: impl FnOnce() -> T,
    ) -> Found<'_, T>
    where
        Q: ?Sized + KeyHash,
        S: KeySource<T>,
        S::Key: Borrow<Q>,
    {
        let hash = self.hasher.of_probe(probe);
        let mut comparison_count = 0;
        let is_match = |entry: &T| {
            comparison_count += 1;
            keys.key_of(entry).is_some_and(|key| key.borrow() == probe.key)
        };

        let (entry, is_new) = match self.entries.find_entry(hash, is_match) {
            Ok(entry) => (entry, false),
            Err(absent) => {
                self.has_collisions |=
                    comparison_count >= MAX_COLLISIONS && self.hasher.input == HashInput::Address;
                let table = absent.into_table();
                debug_assert!(table.len() < table.capacity(), "no room is reserved");
                (table.insert_unique(hash, make(), |entry| self.hasher.of_entry(entry, keys)), true)
            }
        };
        Found { bucket: entry.bucket_index(), entry: entry.into_mut(), is_new }
    }

    /// Adds the entry of a new key.
    #[inline]
    pub(crate) fn add(&mut self, entry: T, keys: &impl KeySource<T>) {
        self.reserve(1, keys);
        let hash = self.hasher.of_entry(&entry, keys);
        if self.hasher.input == HashInput::Address {
            self.has_collisions = self.entries.iter_hash(hash).nth(MAX_COLLISIONS).is_some();
        }
        self.entries.insert_unique(hash, entry, |entry| self.hasher.of_entry(entry, keys));
    }

    /// Removes the entry of a key, which `is_entry` recognizes.
    #[inline]
    pub(crate) fn remove_key(&mut self, key: &impl KeyHash, is_entry: impl Fn(&T) -> bool) {
        if let Ok(entry) = self.entries.find_entry(self.hasher.of_probe(&mut Probe::new(key)), is_entry) {
            entry.remove();
        }
    }

    /// Passes each selected entry to `visit`, with its address.
    pub(crate) fn for_each_selected(
        &self,
        selection: &Selection<'_>,
        keys: &impl KeySource<T>,
        mut visit: impl FnMut(&T, u64) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        let address_of = |entry: &T| Some(place(keys.key_of(entry)?.key_hash(), selection.max_parallelism));
        if let SelectedAddresses::Listed(addresses) = selection.addresses
            && self.hasher.input == HashInput::Address
            && addresses.len() <= self.len() / SCAN_DIVISOR + 1
        {
            for &address in addresses {
                let candidates = self.entries.iter_hash(self.hasher.of_address(address));
                for entry in candidates.filter(|entry| address_of(entry) == Some(address)) {
                    visit(entry, address)?;
                }
            }
            return Ok(());
        }

        let is_selected = |address: &u64| match selection.addresses {
            SelectedAddresses::Listed(addresses) => addresses.contains(address),
            SelectedAddresses::Matching(is_selected) => is_selected(*address),
        };
        for entry in &self.entries {
            if let Some(address) = address_of(entry).filter(is_selected) {
                visit(entry, address)?;
            }
        }
        Ok(())
    }
}

impl KeyTable<u32> {
    /// Like [`Self::derive`], with the positions of `count` keys.
    pub(crate) fn derive_index(&self, count: usize, is_split: bool, keys: &impl KeySource<u32>) -> Self {
        let mut index = self.derive(count, is_split);
        for position in 0..count as u32 {
            index.add(position, keys);
        }
        index
    }
}

/// The result of [`KeyTable::find_or_insert`].
pub(crate) struct Found<'a, T> {
    pub(crate) bucket: usize,
    pub(crate) entry: &'a mut T,
    pub(crate) is_new: bool,
}
