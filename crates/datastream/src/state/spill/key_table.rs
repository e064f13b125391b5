//! The hash table of one segment.
//!
//! A barrier knows only the addresses of the changed keys. A store with several segments therefore hashes its keys
//! by address, and finds them without a scan. A program's [`KeyHash`] may give many keys one address, so a table in
//! which that happens goes back to hashing the keys themselves.

use std::borrow::Borrow;
use std::hash::{BuildHasher, Hasher};

use foldhash::HashSet;
use foldhash::fast::RandomState;
use hashbrown::HashTable;
use hashbrown::hash_table::OccupiedEntry;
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

    /// Inserts a new entry, and sets `has_collisions` if too many others have its address.
    fn insert<'a, T>(
        &self,
        table: &'a mut HashTable<T>,
        hash: u64,
        entry: T,
        keys: &impl KeySource<T>,
        has_collisions: &mut bool,
    ) -> OccupiedEntry<'a, T> {
        debug_assert!(table.len() < table.capacity(), "no room is reserved");
        if self.input == HashInput::Address {
            *has_collisions |= table.iter_hash(hash).nth(MAX_COLLISIONS).is_some();
        }
        table.insert_unique(hash, entry, |entry| self.of_entry(entry, keys))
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

    /// Returns a key's bucket and entry.
    #[inline]
    pub(crate) fn find<Q, S>(&mut self, probe: &mut Probe<'_, Q>, keys: &S) -> Option<(usize, &mut T)>
    where
        Q: ?Sized + KeyHash,
        S: KeySource<T>,
        S::Key: Borrow<Q>,
    {
        let hash = self.hasher.of_probe(probe);
        let is_match = |entry: &T| keys.key_of(entry).is_some_and(|key| key.borrow() == probe.key);
        let entry = self.entries.find_entry(hash, is_match).ok()?;
        Some((entry.bucket_index(), entry.into_mut()))
    }

    /// Like [`Self::find`], but creates a missing entry with `make`, for which room must be [reserved](Self::reserve).
    #[inline]
    pub(crate) fn find_or_insert<Q, S>(
        &mut self,
        probe: &mut Probe<'_, Q>,
        keys: &S,
        make: impl FnOnce() -> T,
    ) -> (usize, &mut T)
    where
        Q: ?Sized + KeyHash,
        S: KeySource<T>,
        S::Key: Borrow<Q>,
    {
        let Self { entries, hasher, has_collisions } = self;
        let hash = hasher.of_probe(probe);
        let is_match = |entry: &T| keys.key_of(entry).is_some_and(|key| key.borrow() == probe.key);
        let entry = match entries.find_entry(hash, is_match) {
            Ok(entry) => entry,
            Err(absent) => hasher.insert(absent.into_table(), hash, make(), keys, has_collisions),
        };
        (entry.bucket_index(), entry.into_mut())
    }

    /// Adds the entry of a new key, for which room must be [reserved](Self::reserve). Returns its bucket.
    #[inline]
    pub(crate) fn insert(&mut self, entry: T, keys: &impl KeySource<T>) -> usize {
        let hash = self.hasher.of_entry(&entry, keys);
        self.hasher.insert(&mut self.entries, hash, entry, keys, &mut self.has_collisions).bucket_index()
    }

    /// Makes room for the entry of a new key, and adds it.
    #[inline]
    pub(crate) fn add(&mut self, entry: T, keys: &impl KeySource<T>) {
        self.reserve(1, keys);
        self.insert(entry, keys);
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

/// Loads the entries of the keys with these hashes into the CPU caches, if their store has several segments.
///
/// A lookup is too long for the CPU to overlap many cache misses. Each of these loops is short enough.
pub(crate) fn read_ahead<'a, K: Key, V: 'a>(
    hashes: impl Iterator<Item = u64>,
    segment_count: usize,
    table_of: impl Fn(usize) -> &'a KeyTable<(K, V)>,
) {
    if segment_count == 1 {
        return;
    }

    let probes = Vec::from_iter(hashes.map(|hash| {
        let table = table_of(segment_of(hash, segment_count));
        (&table.entries, table.hasher.of_address(hash))
    }));
    let entries = Vec::from_iter(probes.iter().map(|(table, hash)| table.find(*hash, |_| true)));

    let mut loader = FirstByteLoader(0);
    for (key, _) in entries.into_iter().flatten() {
        key.hash(&mut loader);
    }
    std::hint::black_box(loader.finish());
}

/// Loads a key of any type, with as few instructions as possible.
struct FirstByteLoader(u8);

impl Hasher for FirstByteLoader {
    #[inline]
    fn write(&mut self, bytes: &[u8]) {
        self.0 ^= bytes.first().copied().unwrap_or_default();
    }

    fn finish(&self) -> u64 {
        self.0.into()
    }
}
