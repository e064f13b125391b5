//! [`GroupTable`] assigns dense integer ids to distinct keys.
//!
//! Invariant: two rows get the same id exactly when their keys are equal, with NULL equal to NULL. A key
//! keeps its id until [`GroupTable::remove`].

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, BinaryArray, StringArray, UInt32Array, new_null_array};
use arrow::buffer::NullBuffer;
use arrow::compute::take;
use arrow::datatypes::DataType as ArrowType;
use arrow::row::{RowConverter, SortField};
use foldhash::fast::RandomState;
use hashbrown::HashMap;
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::data::key_group::KeptKeyGroups;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::expr::equality::{holds_maps, in_order};
use streamkeeper_sql_expr::integer_columns::{is_integer_like, narrow, widen};

use super::byte_keys::ByteKeys;
use super::hash_columns;
use super::interner::{IdAllocator, KeyInterner, KeyStorage};
use super::packed::{KeyPacker, PackedKey};
use super::repeats::Repeats;

/// The id that [`GroupTable::lookup`] returns for an unknown key.
pub(crate) const NO_GROUP: u32 = u32::MAX;

/// Number of keys that are hashed or converted at a time.
const HASH_CHUNK_KEYS: usize = 1 << 16;

/// Number of ids that a search checks at once.
const ID_BLOCK_LEN: usize = 32;

/// Maps distinct keys to dense ids starting at 0, and ids back to keys.
#[derive(Debug, Clone)]
pub struct GroupTable {
    types: Vec<ArrowType>,
    store: Store,
    /// The ids of removed keys, which are reused first.
    free_ids: Vec<u32>,
    /// By id: whether the key was removed. Missing elements stand for `false`.
    is_removed: Vec<bool>,
    /// One past the highest id that was ever allocated.
    next_id: u32,
    /// Tombstones: the ids of removed keys that can still be decoded. `None` unless removals are tracked.
    tombstones: Option<Vec<u32>>,
    /// The id of the tombstone whose key is NULL.
    null_tombstone: Option<u32>,
}

/// A key of two columns, of which either may be NULL.
type OptionalPair = (Option<i64>, Option<i64>);

#[derive(Debug, Clone)]
enum Store {
    /// No key columns: one group.
    Unit { present: bool },
    /// One integer-like column.
    One { numbered: KeyInterner<Vec<i64>>, null: Option<u32> },
    /// Two integer-like columns. Keys with a NULL are stored in separate maps, so that the keys without NULLs
    /// need no validity flags.
    Two {
        numbered: KeyInterner<Vec<(i64, i64)>>,
        nulls: HashMap<OptionalPair, u32, RandomState>,
        with_null: HashMap<u32, OptionalPair, RandomState>,
    },
    /// One text or binary column.
    Bytes { numbered: KeyInterner<ByteKeys>, null: Option<u32> },
    /// A few integer-like, text or binary columns. The store is converted to `Rows` once a string is too long
    /// to pack.
    Packed { packer: KeyPacker, numbered: KeyInterner<Vec<PackedKey>> },
    /// Any other key, in Arrow's row format. MAP values are compared with their entries sorted, and
    /// `originals` preserves their original order.
    Rows { converter: Arc<RowConverter>, numbered: KeyInterner<ByteKeys>, originals: Option<ByteKeys> },
}

fn row_converter(types: &[ArrowType]) -> OperatorResult<Arc<RowConverter>> {
    Ok(Arc::new(RowConverter::new(types.iter().cloned().map(SortField::new).collect())?))
}

impl GroupTable {
    /// An empty table for keys of these column types.
    ///
    /// # Errors
    /// When a type cannot be compared.
    pub fn new(types: &[ArrowType]) -> OperatorResult<Self> {
        let store = match types {
            [] => Store::Unit { present: false },
            [one] if is_integer_like(one) => Store::One { numbered: KeyInterner::default(), null: None },
            [one, two] if is_integer_like(one) && is_integer_like(two) => Store::Two {
                numbered: KeyInterner::default(),
                nulls: HashMap::default(),
                with_null: HashMap::default(),
            },
            [ArrowType::Utf8 | ArrowType::Binary] => {
                Store::Bytes { numbered: KeyInterner::default(), null: None }
            }
            key_types => match KeyPacker::new(key_types) {
                Some(packer) => Store::Packed { packer, numbered: KeyInterner::default() },
                None => {
                    let originals = key_types.iter().any(holds_maps).then(ByteKeys::default);
                    Store::Rows {
                        converter: row_converter(key_types)?,
                        numbered: KeyInterner::default(),
                        originals,
                    }
                }
            },
        };
        Ok(Self {
            types: types.to_vec(),
            store,
            free_ids: Vec::new(),
            is_removed: Vec::new(),
            next_id: 0,
            tombstones: None,
            null_tombstone: None,
        })
    }

    /// One past the highest id allocated so far: the length that per-group vectors need.
    pub(crate) fn capacity(&self) -> usize {
        self.next_id as usize
    }

    /// The number of keys in the table.
    pub fn len(&self) -> usize {
        self.next_id as usize - self.free_ids.len() - self.tombstones().len()
    }

    /// Whether a key in the table has this id.
    #[inline]
    pub(crate) fn contains(&self, id: u32) -> bool {
        id < self.next_id && (id as usize >= self.is_removed.len() || !self.is_removed[id as usize])
    }

    /// Appends up to `limit` ids of keys in `range` whose `flags` have no bit of `mask`, and advances the
    /// range past them. Missing flags stand for 0.
    pub(crate) fn take_unflagged_ids(
        &self,
        range: &mut Range<u32>,
        flags: &[u8],
        mask: u8,
        limit: usize,
        ids: &mut Vec<u32>,
    ) {
        let max_len = ids.len().saturating_add(limit);
        range.end = range.end.min(self.next_id);
        while range.start < range.end && ids.len() < max_len {
            let flags = id_block(flags, range.start);
            let is_removed = id_block(&self.is_removed, range.start);
            let is_match = |at: usize| (flags[at] & mask) | u8::from(is_removed[at]) == 0;
            let block_len = ID_BLOCK_LEN.min(range.len()).min(max_len - ids.len());

            // Counting is vectorized, so a block without a match costs a few instructions.
            if (0..ID_BLOCK_LEN).map(|at| u8::from(is_match(at))).sum::<u8>() > 0 {
                ids.extend((0..block_len).filter(|at| is_match(*at)).map(|at| range.start + at as u32));
                range.start += block_len as u32;
            } else {
                range.start += ID_BLOCK_LEN.min(range.len()) as u32;
            }
        }
    }

    /// Returns up to `limit` ids of keys in `range`, and advances the range past them.
    pub(crate) fn take_ids(&self, range: &mut Range<u32>, limit: usize) -> Vec<u32> {
        let mut ids = Vec::new();
        self.take_unflagged_ids(range, &[], 0, limit, &mut ids);
        ids
    }

    /// The ids of the removed keys that [`GroupTable::key_columns`] can still decode.
    pub(crate) fn tombstones(&self) -> &[u32] {
        self.tombstones.as_deref().unwrap_or_default()
    }

    /// Sets whether removed keys leave [tombstones](GroupTable::tombstones). Enabling this again
    /// preserves existing tombstones, and disabling it frees them.
    pub(crate) fn track_tombstones(&mut self, is_enabled: bool) {
        // A table without columns leaves no tombstones, because its only key must always get the same id.
        if is_enabled && !matches!(self.store, Store::Unit { .. }) {
            self.tombstones.get_or_insert_default();
        } else if let Some(tombstones) = self.tombstones.take() {
            tombstones.into_iter().for_each(|id| self.release(id));
        }
    }

    /// Frees the ids and the storage of the tombstones.
    pub(crate) fn release_tombstones(&mut self) {
        let tombstones = self.tombstones.as_mut().map(std::mem::take).unwrap_or_default();
        tombstones.into_iter().for_each(|id| self.release(id));
    }

    /// Whether the table has no keys.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The capacity after adding `extra_keys` keys.
    pub(crate) fn capacity_with(&self, extra_keys: usize) -> usize {
        self.capacity() + extra_keys.saturating_sub(self.free_ids.len())
    }

    /// The memory usage after adding `extra_keys` keys.
    pub fn bytes(&self, extra_keys: usize) -> usize {
        let ids = self.capacity_with(extra_keys);
        let store_bytes = match &self.store {
            Store::Unit { .. } => 0,
            Store::One { numbered, .. } => numbered.memory_bytes(extra_keys, ids),
            Store::Two { numbered, nulls, with_null } => {
                numbered.memory_bytes(extra_keys, ids) + nulls.allocation_size() + with_null.allocation_size()
            }
            Store::Bytes { numbered, .. } => numbered.memory_bytes(extra_keys, ids),
            Store::Packed { numbered, .. } => numbered.memory_bytes(extra_keys, ids),
            Store::Rows { numbered, originals, .. } => {
                numbered.memory_bytes(extra_keys, ids)
                    + originals
                        .as_ref()
                        .map_or(0, |originals| originals.memory_bytes(self.len(), extra_keys, ids))
            }
        };
        store_bytes + self.free_ids.capacity() * size_of::<u32>() + self.is_removed.capacity()
    }

    /// The ids of all keys in the table, in ascending order.
    pub(crate) fn ids(&self) -> Vec<u32> {
        if self.free_ids.is_empty() && self.tombstones().is_empty() {
            return (0..self.next_id).collect();
        }

        self.take_ids(&mut (0..self.next_id), usize::MAX)
    }

    /// Fills `ids` with the key id of each of the `rows` rows, and allocates ids for new keys.
    ///
    /// # Errors
    /// When the columns are not of the table's types, or there are 2^32 keys.
    pub(crate) fn intern(
        &mut self,
        keys: &[ArrayRef],
        rows: usize,
        ids: &mut Vec<u32>,
    ) -> OperatorResult<()> {
        streamkeeper_sql_expr::work::count(rows);
        self.check_types(keys)?;
        if self.next_id as usize + rows >= NO_GROUP as usize {
            return Err(OperatorError::fatal(
                "more than 4 billion keys in one subtask; raise the parallelism",
            ));
        }

        let Some(repeats) = Repeats::find(keys, rows) else { return self.intern_each(keys, rows, ids) };
        let representatives = UInt32Array::from(repeats.representatives);
        let keys = keys.iter().map(|key| take(key, &representatives, None)).collect::<Result<Vec<_>, _>>()?;
        let mut distinct_ids = Vec::new();
        self.intern_each(&keys, representatives.len(), &mut distinct_ids)?;

        ids.clear();
        ids.extend(repeats.positions.iter().map(|position| distinct_ids[*position as usize]));
        Ok(())
    }

    fn intern_each(&mut self, keys: &[ArrayRef], rows: usize, ids: &mut Vec<u32>) -> OperatorResult<()> {
        ids.clear();
        ids.resize(rows, 0);
        let id_allocator = &mut IdAllocator {
            free_ids: &mut self.free_ids,
            is_removed: &mut self.is_removed,
            next_id: &mut self.next_id,
        };
        match &mut self.store {
            Store::Unit { present } => {
                if rows > 0 && !*present {
                    *present = true;
                    id_allocator.allocate();
                }
            }
            Store::One { numbered, null } => {
                let null_key_id = |_, keys: &mut Vec<i64>, id_allocator: &mut IdAllocator<'_>| {
                    *null.get_or_insert_with(|| store_unindexed(keys, 0, id_allocator))
                };
                numbered.intern(integer_reader(&keys[0]), null_key_id, id_allocator, ids);
            }
            Store::Two { numbered, nulls, with_null } => {
                let left = integer_reader(&keys[0]);
                let right = integer_reader(&keys[1]);
                let null_key_id = |row, keys: &mut Vec<(i64, i64)>, id_allocator: &mut IdAllocator<'_>| {
                    let key = (left(row), right(row));
                    *nulls.entry(key).or_insert_with(|| {
                        let id = store_unindexed(
                            keys,
                            (key.0.unwrap_or_default(), key.1.unwrap_or_default()),
                            id_allocator,
                        );
                        with_null.insert(id, key);
                        id
                    })
                };
                numbered.intern(|row| left(row).zip(right(row)), null_key_id, id_allocator, ids);
            }
            Store::Bytes { numbered, null } => {
                let column = as_bytes(&keys[0]);
                let null_key_id = |_, keys: &mut ByteKeys, id_allocator: &mut IdAllocator<'_>| {
                    *null.get_or_insert_with(|| store_unindexed(keys, b"", id_allocator))
                };
                numbered.intern(
                    |row| column.is_valid(row).then(|| column.value(row)),
                    null_key_id,
                    id_allocator,
                    ids,
                );
            }
            Store::Packed { packer, numbered } => {
                let packed = packer.pack(keys, rows);
                if !packed.is_complete {
                    self.convert_to_rows()?;
                    return self.intern_each(keys, rows, ids);
                }
                numbered.intern(|row| Some(packed.keys[row]), |_, _, _| NO_GROUP, id_allocator, ids);
            }
            Store::Rows { converter, numbered, originals } => {
                let encoded = converter.convert_columns(&sort_map_entries(keys)?)?;
                numbered.intern(|row| Some(encoded.row(row).data()), |_, _, _| NO_GROUP, id_allocator, ids);
                if let Some(originals) = originals {
                    for (id, key) in ids.iter().zip(&converter.convert_columns(keys)?) {
                        if !originals.has_nonempty_key(*id) {
                            originals.set(*id, key.data());
                        }
                    }
                }
            }
        }
        Ok(())
    }

    /// Moves all keys and tombstones to a [`Store::Rows`], under the same ids.
    fn convert_to_rows(&mut self) -> OperatorResult<()> {
        let converter = row_converter(&self.types)?;
        let mut numbered = KeyInterner::<ByteKeys>::default();
        for ids in self.ids().chunks(HASH_CHUNK_KEYS) {
            let encoded = converter.convert_columns(&self.key_columns(ids)?)?;
            ids.iter().zip(&encoded).for_each(|(id, key)| numbered.insert(*id, key.data()));
        }
        for ids in self.tombstones().chunks(HASH_CHUNK_KEYS) {
            let encoded = converter.convert_columns(&self.key_columns(ids)?)?;
            ids.iter().zip(&encoded).for_each(|(id, key)| numbered.keys.set(*id, key.data()));
        }

        self.store = Store::Rows { converter, numbered, originals: None };
        Ok(())
    }

    /// Fills `ids` with the key id of each of the `rows` rows, or with [`NO_GROUP`] for an unknown key.
    ///
    /// # Errors
    /// When the columns are not of the table's types.
    pub(crate) fn lookup(&self, keys: &[ArrayRef], rows: usize, ids: &mut Vec<u32>) -> OperatorResult<()> {
        self.check_types(keys)?;
        ids.clear();
        ids.resize(rows, 0);

        match &self.store {
            Store::Unit { present } => ids.fill(if *present { 0 } else { NO_GROUP }),
            Store::One { numbered, null } => numbered.lookup(integer_reader(&keys[0]), |_| *null, ids),
            Store::Two { numbered, nulls, .. } => {
                let left = integer_reader(&keys[0]);
                let right = integer_reader(&keys[1]);
                let null_key_id = |row| nulls.get(&(left(row), right(row))).copied();
                numbered.lookup(|row| left(row).zip(right(row)), null_key_id, ids);
            }
            Store::Bytes { numbered, null } => {
                let column = as_bytes(&keys[0]);
                numbered.lookup(|row| column.is_valid(row).then(|| column.value(row)), |_| *null, ids);
            }
            Store::Packed { packer, numbered } => {
                let packed = packer.pack(keys, rows);
                numbered.lookup(|row| Some(packed.keys[row]), |_| None, ids);
            }
            Store::Rows { converter, numbered, .. } => {
                let encoded = converter.convert_columns(&sort_map_entries(keys)?)?;
                numbered.lookup(|row| Some(encoded.row(row).data()), |_| None, ids);
            }
        }
        Ok(())
    }

    /// Removes a key, so that its id can be reused. `id` must be in the table.
    pub fn remove(&mut self, id: u32) {
        match &mut self.store {
            Store::Unit { .. } => {}
            Store::One { numbered, .. } => numbered.unindex(id),
            Store::Two { numbered, .. } => numbered.unindex(id),
            Store::Packed { numbered, .. } => numbered.unindex(id),
            Store::Bytes { numbered, .. } | Store::Rows { numbered, .. } => numbered.unindex(id),
        }
        self.remove_unindexed(id);
    }

    /// Removes many keys, faster than repeated calls to [`Self::remove`].
    pub(crate) fn remove_all(&mut self, ids: &[u32]) {
        match &mut self.store {
            Store::Unit { .. } => {}
            Store::One { numbered, .. } => numbered.unindex_all(ids),
            Store::Two { numbered, .. } => numbered.unindex_all(ids),
            Store::Packed { numbered, .. } => numbered.unindex_all(ids),
            Store::Bytes { numbered, .. } | Store::Rows { numbered, .. } => numbered.unindex_all(ids),
        }
        ids.iter().for_each(|id| self.remove_unindexed(*id));
    }

    /// Completes the removal of a key that has left the hash index: leaves a tombstone, or frees its id.
    fn remove_unindexed(&mut self, id: u32) {
        if id as usize >= self.is_removed.len() {
            self.is_removed.resize(self.next_id as usize, false);
        }
        self.is_removed[id as usize] = true;

        let mut is_null = false;
        match &mut self.store {
            Store::Unit { present } => *present = false,
            Store::One { null, .. } | Store::Bytes { null, .. } => {
                is_null = null.take_if(|null| *null == id).is_some();
            }
            Store::Two { nulls, with_null, .. } => {
                if let Some(key) = with_null.get(&id) {
                    nulls.remove(key);
                }
            }
            Store::Packed { .. } | Store::Rows { .. } => {}
        }

        match &mut self.tombstones {
            // One tombstone for the NULL key is enough.
            Some(tombstones) if !is_null || self.null_tombstone.is_none() => {
                tombstones.push(id);
                if is_null {
                    self.null_tombstone = Some(id);
                }
            }
            _ => self.release(id),
        }
    }

    /// Frees the id and the storage of a key that is no longer indexed.
    fn release(&mut self, id: u32) {
        match &mut self.store {
            Store::Unit { .. } | Store::One { .. } | Store::Packed { .. } => {}
            Store::Two { with_null, .. } => {
                with_null.remove(&id);
            }
            Store::Bytes { numbered, .. } => numbered.keys.release(id),
            Store::Rows { numbered, originals, .. } => {
                numbered.keys.release(id);
                originals.iter_mut().for_each(|originals| originals.release(id));
            }
        }

        self.null_tombstone.take_if(|null| *null == id);
        self.free_ids.push(id);
    }

    /// Whether [`Self::compact`] has further steps to take.
    pub(crate) fn is_compacting(&self) -> bool {
        match &self.store {
            Store::Bytes { numbered, .. } | Store::Rows { numbered, .. } => numbered.keys.is_compacting(),
            _ => false,
        }
    }

    /// Takes a step towards reclaiming the storage of removed keys.
    pub(crate) fn compact(&mut self) {
        if let Store::Bytes { numbered, .. } | Store::Rows { numbered, .. } = &mut self.store {
            numbered.keys.compact();
        }
    }

    /// Retains the keys of the given key groups, and renumbers them in order.
    ///
    /// # Errors
    /// When a stored key cannot be decoded.
    pub(crate) fn retain(&mut self, kept: &KeptKeyGroups) -> OperatorResult<Renumbering> {
        self.track_tombstones(false);
        let mut is_retained = vec![false; self.capacity()];
        let mut hashes = Vec::new();
        for ids in self.ids().chunks(HASH_CHUNK_KEYS) {
            hash_columns(&self.key_columns(ids)?, ids.len(), &mut hashes)?;
            for (id, hash) in ids.iter().zip(&hashes) {
                is_retained[*id as usize] = kept.keeps(*hash);
            }
        }

        let ids = Renumbering::new(is_retained);
        let renumber_null = |null: &mut Option<u32>| *null = null.and_then(|id| ids.get(id));
        match &mut self.store {
            Store::Unit { present } => *present = !ids.is_empty(),
            Store::One { numbered, null } => {
                numbered.renumber(&ids);
                renumber_null(null);
            }
            Store::Two { numbered, nulls, with_null } => {
                numbered.renumber(&ids);
                *nulls = nulls.iter().filter_map(|(key, id)| Some((*key, ids.get(*id)?))).collect();
                *with_null = nulls.iter().map(|(key, id)| (*id, *key)).collect();
            }
            Store::Bytes { numbered, null } => {
                numbered.renumber(&ids);
                renumber_null(null);
            }
            Store::Packed { numbered, .. } => numbered.renumber(&ids),
            Store::Rows { numbered, originals, .. } => {
                numbered.renumber(&ids);
                originals.iter_mut().for_each(|originals| originals.renumber(&ids));
            }
        }

        self.free_ids = Vec::new();
        self.is_removed = Vec::new();
        self.next_id = ids.len() as u32;
        Ok(ids)
    }

    /// The key columns of the groups `ids`, one row each.
    ///
    /// # Errors
    /// When a stored key cannot be decoded.
    pub(crate) fn key_columns(&self, ids: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        self.key_columns_from(0, ids)
    }

    /// Like [`Self::key_columns`], but skips the columns before `first`.
    ///
    /// # Errors
    /// When a stored key cannot be decoded.
    pub(crate) fn key_columns_from(&self, first: usize, ids: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        let mut columns: Vec<ArrayRef> = match &self.store {
            Store::Unit { .. } => Vec::new(),
            Store::One { numbered, null } => {
                let values = ids.iter().map(|id| numbered.keys[*id as usize]).collect();
                vec![narrow(values, self.null_buffer(*null, ids), &self.types[0])]
            }
            Store::Two { numbered, with_null, .. } => {
                let column = |at: usize| {
                    let is_valid =
                        |id: &u32| with_null.get(id).is_none_or(|key| pair_element(at, *key).is_some());
                    let nulls =
                        (!with_null.is_empty()).then(|| ids.iter().map(is_valid).collect::<NullBuffer>());
                    let values = ids.iter().map(|id| pair_element(at, numbered.keys[*id as usize])).collect();
                    narrow(values, nulls.filter(|nulls| nulls.null_count() > 0), &self.types[at])
                };
                return Ok((first..2).map(column).collect());
            }
            Store::Bytes { numbered, null } => {
                let values = numbered.keys.column(ids, self.null_buffer(*null, ids))?;
                if self.types[0] == ArrowType::Binary {
                    vec![Arc::new(values)]
                } else {
                    vec![Arc::new(StringArray::try_from_binary(values)?)]
                }
            }
            Store::Packed { packer, numbered } => {
                let keys: Vec<PackedKey> = ids.iter().map(|id| numbered.keys[*id as usize]).collect();
                return packer.unpack(first, &keys);
            }
            Store::Rows { converter, .. } if ids.is_empty() => {
                drop(converter.parser());
                self.types.iter().map(|t| new_null_array(t, 0)).collect()
            }
            Store::Rows { converter, numbered, originals } => {
                let parser = converter.parser();
                let bytes = originals.as_ref().unwrap_or(&numbered.keys);
                converter.convert_rows(ids.iter().map(|id| parser.parse(bytes.get(*id))))?
            }
        };
        Ok(columns.split_off(first))
    }

    /// The null buffer of a single-column key, or `None` if none of `ids` is the NULL key.
    fn null_buffer(&self, null: Option<u32>, ids: &[u32]) -> Option<NullBuffer> {
        let is_null = |id: &u32| Some(*id) == null || Some(*id) == self.null_tombstone;
        let has_null = (null.is_some() || self.null_tombstone.is_some()) && ids.iter().any(is_null);
        has_null.then(|| ids.iter().map(|id| !is_null(id)).collect())
    }

    fn check_types(&self, keys: &[ArrayRef]) -> OperatorResult<()> {
        let types_match = keys.len() == self.types.len()
            && keys.iter().zip(&self.types).all(|(key, expected)| key.data_type() == expected);
        if types_match {
            return Ok(());
        }

        let found = keys.iter().map(|key| key.data_type().to_string()).collect::<Vec<_>>();
        Err(OperatorError::fatal(format!(
            "the key columns have types {found:?}, but the plan expects {:?}",
            self.types
        )))
    }
}

/// The values of the ids from `first` on, padded with defaults.
#[inline]
fn id_block<T: Copy + Default>(values: &[T], first: u32) -> [T; ID_BLOCK_LEN] {
    let values = &values[values.len().min(first as usize)..];
    if let Some(block) = values.first_chunk() {
        return *block;
    }

    let mut block = [T::default(); ID_BLOCK_LEN];
    if !values.is_empty() {
        block[..values.len()].copy_from_slice(values);
    }
    block
}

fn sort_map_entries(keys: &[ArrayRef]) -> OperatorResult<Vec<ArrayRef>> {
    Ok(keys.iter().map(in_order).collect::<Result<_, _>>()?)
}

fn pair_element<T>(at: usize, (left, right): (T, T)) -> T {
    if at == 0 { left } else { right }
}

/// Allocates an id for a key that bypasses the hash index because it contains a NULL.
fn store_unindexed<K: KeyStorage>(keys: &mut K, key: K::Key<'_>, id_allocator: &mut IdAllocator<'_>) -> u32 {
    let id = id_allocator.allocate();
    keys.set(id, key);
    id
}

/// Returns a function that reads a row of an integer-like column, with `None` for NULL.
fn integer_reader(column: &ArrayRef) -> impl Fn(usize) -> Option<i64> {
    let values = widen(column).expect("the type was checked");
    let nulls = column.nulls().filter(|nulls| nulls.null_count() > 0);
    move |row| nulls.is_none_or(|nulls| nulls.is_valid(row)).then(|| values[row])
}

pub(super) fn as_bytes(column: &ArrayRef) -> BinaryArray {
    match column.as_string_opt::<i32>() {
        Some(texts) => texts.clone().into(),
        None => column.as_binary().clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::sample_key_columns;
    use super::*;

    #[test]
    fn equal_keys_share_an_id_and_round_trip() {
        for keys in sample_key_columns() {
            let types = keys.iter().map(|k| k.data_type().clone()).collect::<Vec<_>>();
            let mut table = GroupTable::new(&types).unwrap();
            let mut ids = Vec::new();
            table.intern(&keys, 5, &mut ids).unwrap();
            assert_eq!((ids[0], ids[1], table.len()), (ids[3], ids[4], 3), "{types:?}");
            let first = keys.iter().map(|k| k.slice(0, 3)).collect::<Vec<_>>();
            assert_eq!(table.key_columns(&ids[..3]).unwrap(), first);
            let mut found = Vec::new();
            table.lookup(&keys, 5, &mut found).unwrap();
            assert_eq!(found, ids);
            for row in 0..3 {
                table.remove(ids[row]);
                table.lookup(&keys, 5, &mut found).unwrap();
                assert_eq!(found[row], NO_GROUP);
                let before = table.capacity();
                table.intern(&keys, 5, &mut ids).unwrap();
                assert_eq!((table.len(), table.capacity()), (3, before));
                assert_eq!(table.key_columns(&ids[..3]).unwrap(), first);
            }
        }
    }

    #[test]
    fn new_keys_reuse_the_memory_of_removed_keys() {
        // Enough keys to fill the hash table.
        let full = 6 << 10;
        for data_type in [ArrowType::Int64, ArrowType::Utf8] {
            let keys = |range: std::ops::Range<i64>| -> [arrow::array::ArrayRef; 1] {
                let texts =
                    arrow::array::StringArray::from_iter_values(range.clone().map(|key| key.to_string()));
                let numbers = arrow::array::Int64Array::from_iter_values(range);
                if data_type == ArrowType::Utf8 {
                    [std::sync::Arc::new(texts)]
                } else {
                    [std::sync::Arc::new(numbers)]
                }
            };
            let mut table = GroupTable::new(std::slice::from_ref(&data_type)).unwrap();
            let mut ids = Vec::new();
            let mut found = Vec::new();
            let half = full as usize / 2;
            table.intern(&keys(0..full), 2 * half, &mut ids).unwrap();
            table.remove_all(&ids[..half]);
            let before = table.bytes(0);
            table.compact();
            assert!(table.bytes(half) < before * 5 / 4, "{data_type}: {} after {before}", table.bytes(half));
            table.lookup(&keys(0..full), 2 * half, &mut found).unwrap();
            assert!(found[..half].iter().all(|id| *id == NO_GROUP) && found[half..] == ids[half..]);
        }
    }

    #[test]
    fn retain_drops_the_keys_of_other_key_groups() {
        for keys in sample_key_columns() {
            let types = keys.iter().map(|k| k.data_type().clone()).collect::<Vec<_>>();
            let mut hashes = Vec::new();
            hash_columns(&keys, 5, &mut hashes).unwrap();
            for removed_row in 0..3 {
                let mut table = GroupTable::new(&types).unwrap();
                let mut ids = Vec::new();
                table.intern(&keys, 5, &mut ids).unwrap();
                // Leave a gap in the ids, so that only the other two keys are retained.
                table.remove(ids[removed_row]);
                let kept = KeptKeyGroups::new(0..128, 128);
                assert_eq!(table.retain(&kept).unwrap().len(), 2);
                table.intern(&keys, 5, &mut ids).unwrap();
                let group = streamkeeper_dataflow::data::key_group::key_group(hashes[removed_row], 128);
                let renumbering = table.retain(&KeptKeyGroups::new(group..group + 1, 128)).unwrap();
                assert_eq!((renumbering.len(), renumbering.get(ids[removed_row])), (1, Some(0)), "{types:?}");
                let key = keys.iter().map(|k| k.slice(removed_row, 1)).collect::<Vec<_>>();
                assert_eq!(table.key_columns(&table.ids()).unwrap(), key);
                table.lookup(&keys, 5, &mut ids).unwrap();
                assert_eq!(ids[..3].iter().filter(|id| **id == NO_GROUP).count(), 2);
                table.intern(&keys, 5, &mut ids).unwrap();
                assert_eq!((table.len(), table.capacity()), (3, 3));
            }
        }
    }
}
