//! Spills wide keys, whose state is too large to spill and reload as a whole, such as the distinct values of
//! a day or the rows of a join's most frequent key. The key stays in memory. Its entries are spilled, and
//! reloaded individually by hash, or page by page.
//!
//! Invariants: an entry is either in memory or on disk. A key is wide for as long as it has spilled entries.
//! Its entries are contiguous in each run, under a *key number* that is never reused, so they can be read
//! and dropped without touching those of other keys.
//!
//! - `chunks`: the entries that have changed since a checkpoint
//! - `adoption`: adds restored entries, which the next checkpoint need not write

mod adoption;
mod chunks;

use std::hash::BuildHasher;
use std::ops::Range;
use std::path::Path;
use std::sync::Weak;

use foldhash::fast::RandomState;
use hashbrown::HashMap;
use parking_lot::Mutex;

pub use self::adoption::AdoptedEntry;
use self::chunks::{Chunk, entry_of};
pub use self::chunks::{ChunkBatch, ChunkId, ChunkPiece, ChunkSnapshot, SeriesDelta, SeriesVersion};
use super::{RowBytes, Snapshot, SpillWriter, SpilledRows};
use crate::base::error::{OperatorError, OperatorResult};
use crate::base::renumbering::Renumbering;

/// Number of bits of an entry's hash in its sort position. The remaining bits hold the key's number.
const HASH_BITS: u32 = 36;

/// Number of entries that are encoded or returned at a time.
const MAX_BATCH_ENTRIES: usize = 1 << 16;
const MAX_BATCH_BYTES: usize = 8 << 20;

/// Number of entries from which the average size of an entry is estimated.
const SAMPLE_ENTRIES: usize = 64;

/// The spill directory and the memory budget for a state holder's wide keys.
#[derive(Debug, Clone, Copy)]
pub struct WideKeyBudget<'a> {
    /// The spill directory.
    pub directory: &'a Path,
    /// The holder's share of the memory budget.
    pub bytes: usize,
}

impl WideKeyBudget<'_> {
    /// The minimum number of entries of a wide key. Reloading one key of this size for every row of a batch
    /// would fill the budget.
    pub fn least_entries(&self) -> usize {
        (self.bytes / (8192 * 32)).clamp(2, 1024)
    }
}

/// Whether it is worth spilling the entries of wide keys, instead of whole keys. `entries` counts the entries
/// of wide keys, and `all` counts all keys and entries in memory.
pub fn is_good_part(entries: usize, all: usize) -> bool {
    entries > all / 4
}

/// The spilled entries of all wide keys of a table, by key id.
#[derive(Debug, Default)]
pub struct WideKeyStore {
    /// The spilled entries, and the latest memory budget.
    disk: Option<(SpilledRows, usize)>,
    keys: HashMap<u32, SpilledEntries, RandomState>,
    next_key_number: u64,
    /// The numbers of deleted keys whose entries are not yet removed from the runs.
    dropped_key_numbers: Vec<u64>,
    /// The number of spills so far.
    next_generation: u32,
    /// Provides the random offset between key numbers and [series](chunks) ids.
    seed: std::hash::RandomState,
}

/// The number under which one key's entries are spilled, and their count.
#[derive(Debug)]
struct SpilledEntries {
    number: u64,
    count: u64,
    /// The id of a restored [series](chunks). Otherwise the id follows from `number`.
    adopted_series: Option<u64>,
    /// The versions of the key's [series](chunks) of entries that checkpoints have stored. Each removed entry
    /// is recorded in all of them.
    versions: Mutex<Vec<Weak<SeriesVersion>>>,
}

/// The sort position of the entry with this key number and hash.
fn place(number: u64, hash: u64) -> u64 {
    number << HASH_BITS | hash_of(hash)
}

/// The hash bits of a position.
fn hash_of(place: u64) -> u64 {
    place & ((1 << HASH_BITS) - 1)
}

/// The positions of all entries with this key number.
fn places(number: u64) -> Range<u64> {
    place(number, 0)..place(number + 1, 0)
}

fn check_ids(key_number: u64, generation: u32) -> OperatorResult<()> {
    if (key_number + 1) >> (u64::BITS - HASH_BITS) > 0 || generation == u32::MAX {
        return Err(OperatorError::recoverable(
            "the ids for spilled wide keys are exhausted until the task restarts",
        ));
    }
    Ok(())
}

/// Appends the entries of a page to `into`.
fn append_entries(page: &[(u64, &[u8])], into: &mut RowBytes) {
    page.iter().for_each(|(_, row)| into.push(entry_of(row)));
}

/// Writes the entries of one spill (a [generation](chunks)), which must be sorted by position.
fn write_generation<T: Copy>(
    positioned: &[(u64, T)],
    generation: u32,
    mut encode: impl FnMut(&[T], &mut RowBytes) -> OperatorResult<()>,
    out: &mut SpillWriter<'_>,
) -> OperatorResult<()> {
    let handles = |positioned: &[(u64, T)]| positioned.iter().map(|(_, handle)| *handle).collect::<Vec<_>>();
    let mut encoded = RowBytes::default();
    let sample = &positioned[..positioned.len().min(SAMPLE_ENTRIES)];
    encode(&handles(sample), &mut encoded)?;
    let entry_bytes = encoded.bytes() / sample.len().max(1);

    let keys = positioned.chunk_by(|a, b| a.0 >> HASH_BITS == b.0 >> HASH_BITS);
    let mut headers = keys.flat_map(|entries| {
        let hash_span = entries[entries.len() - 1].0 - entries[0].0;
        std::iter::repeat_n(chunks::header(generation, entries.len(), hash_span, entry_bytes), entries.len())
    });

    let mut rest = positioned;
    let mut row = Vec::new();
    while !rest.is_empty() {
        let batch_len =
            (MAX_BATCH_BYTES * encoded.len() / encoded.bytes().max(1)).clamp(1, MAX_BATCH_ENTRIES);
        let (batch, others) = rest.split_at(batch_len.min(rest.len()));
        encoded.clear();
        encode(&handles(batch), &mut encoded)?;

        for (((place, _), entry), header) in batch.iter().zip(encoded.iter()).zip(&mut headers) {
            row.clear();
            row.extend_from_slice(&header);
            row.extend_from_slice(entry);
            out.push(*place, &row)?;
        }
        rest = others;
    }
    Ok(())
}

/// The remaining entries that [`WideKeyStore::detach`] has detached from a key.
#[derive(Debug)]
pub struct DetachedEntries(Range<u64>);

impl WideKeyStore {
    /// Whether no key is wide.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Whether a key is wide.
    pub fn has(&self, key: u32) -> bool {
        !self.is_empty() && self.keys.contains_key(&key)
    }

    /// The number of spilled entries of a key.
    pub fn count(&self, key: u32) -> usize {
        self.keys.get(&key).map_or(0, |entries| entries.count as usize)
    }

    /// The wide keys, in any order.
    pub fn keys(&self) -> impl Iterator<Item = u32> {
        self.keys.keys().copied()
    }

    /// The memory that the key table and the lookup structures use, in bytes.
    pub fn bytes(&self) -> usize {
        self.keys.allocation_size() + self.disk.as_ref().map_or(0, |(spilled, _)| spilled.bytes())
    }

    /// The memory budget last passed to [`WideKeyStore::prepare`].
    pub fn room(&self) -> usize {
        self.disk.as_ref().map_or(0, |(_, bytes)| *bytes)
    }

    /// Sets the spill directory and the budget for [`WideKeyStore::put`].
    pub fn prepare(&mut self, budget: &WideKeyBudget<'_>) {
        self.disk.get_or_insert_with(|| (SpilledRows::new(budget.directory), 0)).1 = budget.bytes;
    }

    /// Spills entries, given as (key, hash, handle). `encode` appends the bytes for a slice of handles, in
    /// order.
    ///
    /// # Errors
    /// When the disk is full, or `encode` fails. No entries are spilled in that case.
    pub fn put<T: Copy>(
        &mut self,
        entries: Vec<(u32, u64, T)>,
        encode: impl FnMut(&[T], &mut RowBytes) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        self.remove_dropped()?;
        let (spilled, memory) = self
            .disk
            .as_mut()
            .ok_or_else(|| OperatorError::fatal("no spill storage is configured for wide keys"))?;

        let mut added: HashMap<u32, SpilledEntries, RandomState> = HashMap::default();
        let positioned = entries.into_iter().map(|(key, hash, entry)| {
            let key_entries = added.entry(key).or_insert_with(|| {
                let number = self.keys.get(&key).map(|existing| existing.number).unwrap_or_else(|| {
                    self.next_key_number += 1;
                    self.next_key_number
                });
                SpilledEntries { number, count: 0, adopted_series: None, versions: Mutex::default() }
            });
            key_entries.count += 1;
            (place(key_entries.number, hash), entry)
        });
        let mut positioned: Vec<(u64, T)> = positioned.collect();
        check_ids(self.next_key_number, self.next_generation)?;

        positioned.sort_unstable_by_key(|(place, _)| *place);
        let generation = self.next_generation;
        if !positioned.is_empty() {
            let write = |out: &mut SpillWriter<'_>| write_generation(&positioned, generation, encode, out);
            spilled.add(*memory, positioned.len() as u64, generation, write)?;
        }

        self.next_generation += 1;
        for (key, entries) in added {
            let count = entries.count;
            self.keys.entry(key).and_modify(|existing| existing.count += count).or_insert(entries);
        }
        Ok(())
    }

    /// The id under which checkpoints store the entries with this key number.
    fn series_id(&self, number: u64) -> u64 {
        self.seed.hash_one(()).wrapping_add(number)
    }

    /// Removes and returns the entries with these keys and hashes, each with its key. A hash collision can
    /// return other entries of the same key.
    ///
    /// # Errors
    /// When a file cannot be read, or is corrupt.
    pub fn take(&mut self, wanted: impl Iterator<Item = (u32, u64)>) -> OperatorResult<(Vec<u32>, RowBytes)> {
        let mut owners = Vec::new();
        let mut found = RowBytes::default();
        let wanted = wanted.filter_map(|(key, hash)| Some((place(self.keys.get(&key)?.number, hash), key)));
        let mut wanted: Vec<(u64, u32)> = wanted.collect();
        wanted.sort_unstable();
        wanted.dedup();
        let (places, keys): (Vec<u64>, Vec<u32>) = wanted.into_iter().unzip();
        let mut chunks = Vec::new();
        if let Some((spilled, _)) = &mut self.disk
            && !places.is_empty()
        {
            spilled.take_with_positions(&places, |place, row| {
                let (chunk, entry) = Chunk::parse(place, row);
                owners.push(keys[places.partition_point(|position| *position < place)]);
                chunks.push(chunk);
                found.push(entry);
            })?;
        }

        let mut last_chunk = None;
        for (key, chunk) in owners.iter().zip(chunks) {
            let Some(entries) = self.keys.get_mut(key) else { continue };
            if last_chunk.replace((*key, chunk)) != Some((*key, chunk)) {
                let versions = entries.versions.lock();
                versions.iter().filter_map(Weak::upgrade).for_each(|version| version.record_removal(chunk));
            }
            entries.count -= 1;
            if entries.count == 0 {
                self.keys.remove(key);
            }
        }
        Ok((owners, found))
    }

    /// Reads the entries of a key without removing them.
    ///
    /// # Errors
    /// As [`WideKeyStore::take`].
    pub fn read(&self, key: u32, mut each: impl FnMut(&[u8])) -> OperatorResult<()> {
        let (Some((spilled, _)), Some(entries)) = (&self.disk, self.keys.get(&key)) else { return Ok(()) };
        let mut rest = places(entries.number);
        while !rest.is_empty() {
            spilled.read_page(&mut rest, |page| page.iter().for_each(|(_, row)| each(entry_of(row))))?;
        }
        Ok(())
    }

    /// Detaches all entries from a key, so that the key is no longer wide. Read the entries with
    /// [`WideKeyStore::next_page`]. Until the last page is read, only entries from those pages may be
    /// spilled.
    pub fn detach(&mut self, key: u32) -> Option<DetachedEntries> {
        self.keys.remove(&key).map(|entries| DetachedEntries(places(entries.number)))
    }

    /// The next page of detached entries, in hash order. After the last page, deletes them and returns
    /// `None`.
    ///
    /// # Errors
    /// As [`WideKeyStore::take`].
    pub fn next_page(
        &mut self,
        DetachedEntries(rest): &mut DetachedEntries,
    ) -> OperatorResult<Option<RowBytes>> {
        let Some((spilled, _)) = &self.disk else { return Ok(None) };
        let mut page = RowBytes::default();
        while page.is_empty() && !rest.is_empty() {
            spilled.read_page(rest, |rows| append_entries(rows, &mut page))?;
        }
        if page.is_empty() {
            self.dropped_key_numbers.push((rest.end - 1) >> HASH_BITS);
            return self.remove_dropped().map(|()| None);
        }
        Ok(Some(page))
    }

    /// Drops the entries of a key.
    pub fn forget(&mut self, key: u32) {
        if self.is_empty() {
            return;
        }
        self.dropped_key_numbers.extend(self.keys.remove(&key).map(|entries| entries.number));
        self.close_if_empty();
    }

    /// Retains only the entries of the retained keys, under their new ids.
    pub fn renumber(&mut self, ids: &Renumbering) {
        for (key, entries) in std::mem::take(&mut self.keys) {
            match ids.get(key) {
                Some(key) => drop(self.keys.insert(key, entries)),
                None => self.dropped_key_numbers.push(entries.number),
            }
        }
        self.close_if_empty();
    }

    fn close_if_empty(&mut self) {
        if self.is_empty() {
            self.dropped_key_numbers.clear();
            self.disk.iter_mut().for_each(|(spilled, _)| spilled.clear());
        }
    }

    fn remove_dropped(&mut self) -> OperatorResult<()> {
        let Some((spilled, _)) = &mut self.disk else { return Ok(()) };
        self.dropped_key_numbers.drain(..).try_for_each(|number| spilled.remove(places(number)))
    }

    /// Takes a snapshot of these keys' entries for another thread. `None` if none of the keys is wide.
    pub fn snapshot(&self, keys: &[u32]) -> Option<WideSnapshot> {
        let numbers = (0u32..).zip(keys).filter_map(|(at, key)| Some((self.keys.get(key)?.number, at)));
        let mut numbers: Vec<(u64, u32)> = numbers.collect();
        numbers.sort_unstable();
        let (spilled, _) = self.disk.as_ref().filter(|_| !numbers.is_empty())?;
        Some(WideSnapshot { rows: spilled.snapshot(), numbers })
    }
}

/// A point-in-time snapshot of the spilled entries of some wide keys.
pub struct WideSnapshot {
    rows: Snapshot,
    numbers: Vec<(u64, u32)>,
}

impl WideSnapshot {
    /// Reads the entries in batches, key by key. Each entry comes with its key's index in the snapshot
    /// request.
    ///
    /// # Errors
    /// When a file cannot be read or is corrupt, or `each` fails.
    pub fn read(self, mut each: impl FnMut(&[u32], &RowBytes) -> OperatorResult<()>) -> OperatorResult<()> {
        let mut owners = Vec::new();
        let mut batch = RowBytes::default();
        for (number, owner) in self.numbers {
            let mut rest = places(number);
            while !rest.is_empty() {
                self.rows.read_page_from(0, &mut rest, |rows| append_entries(rows, &mut batch))?;
                owners.resize(batch.len(), owner);
                if batch.len() >= MAX_BATCH_ENTRIES || batch.bytes() >= MAX_BATCH_BYTES {
                    each(&owners, &batch)?;
                    owners.clear();
                    batch.clear();
                }
            }
        }
        if batch.is_empty() { Ok(()) } else { each(&owners, &batch) }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::sync::Arc;

    use super::*;
    use crate::data::key_group::hash_i64;

    fn new_store() -> WideKeyStore {
        let mut wide = WideKeyStore::default();
        wide.prepare(&WideKeyBudget { directory: &std::env::temp_dir(), bytes: 1 << 20 });
        wide
    }

    fn put(wide: &mut WideKeyStore, key: u32, values: Range<i64>, hash: impl Fn(i64) -> u64) {
        let encode = |values: &[i64], out: &mut RowBytes| {
            values.iter().for_each(|value| out.push(&value.to_le_bytes()));
            Ok(())
        };
        wide.put(values.map(|value| (key, hash(value), value)).collect(), encode)
            .expect("the disk has space");
    }

    fn decode_value(bytes: &[u8]) -> i64 {
        i64::from_le_bytes(bytes.try_into().expect("8 bytes"))
    }

    fn read_all_values(wide: &WideKeyStore, key: u32) -> BTreeSet<i64> {
        let mut all = BTreeSet::new();
        wide.read(key, |entry| assert!(all.insert(decode_value(entry)), "no entry is duplicated"))
            .expect("the data is readable");
        assert_eq!(all.len(), wide.count(key));
        all
    }

    #[test]
    fn entries_are_reloaded_by_hash_and_dropped_with_their_key_during_merges() {
        let mut wide = new_store();
        for round in 0..40 {
            for key in 0..3 {
                put(&mut wide, key, round * 500..(round + 1) * 500, hash_i64);
            }
            if round == 20 {
                wide.forget(1);
            }
            let (owners, found) = wide
                .take([(0, hash_i64(round * 499)), (7, hash_i64(1))].into_iter())
                .expect("the spill files are readable");
            assert_eq!((owners, found.iter().map(decode_value).collect()), (vec![0], vec![round * 499]));
        }
        assert_eq!(
            read_all_values(&wide, 0),
            (0..20_000).filter(|value| value % 499 != 0 || *value >= 40 * 499).collect()
        );
        assert_eq!(read_all_values(&wide, 1), (10_500..20_000).collect());
        let before = wide.snapshot(&[5, 2]).expect("one key is wide");
        wide.renumber(&Renumbering::new([false, true, false]));
        assert_eq!((wide.keys().collect::<Vec<_>>(), read_all_values(&wide, 0).len()), (vec![0], 9_500));
        let mut seen = 0;
        let count = |owners: &[u32], entries: &RowBytes| {
            assert!(owners.len() == entries.len() && owners.iter().all(|owner| *owner == 1));
            seen += entries.len();
            Ok(())
        };
        before.read(count).expect("the data is readable");
        assert_eq!(seen, 20_000);
        put(&mut wide, 0, -1..0, hash_i64);
        assert_eq!(
            wide.disk.as_ref().map(|(spilled, _)| spilled.rows()),
            Some(9_501),
            "removed entries are not counted"
        );
    }

    /// The chunks that a chain of checkpoints holds for a key, and their version.
    #[derive(Default, Clone)]
    struct StoredKey {
        chunks: BTreeMap<ChunkId, Vec<i64>>,
        version: Option<Arc<SeriesVersion>>,
    }

    /// Applies the delta of key 0 to `base`. Also returns the number of entries in the delta.
    fn checkpoint(wide: &WideKeyStore, base: &StoredKey) -> (StoredKey, usize) {
        let (snapshot, deltas) = wide.deltas(&[0], &|_| base.version.as_deref()).expect("the key is wide");
        let mut chunks = base.chunks.clone();
        for chunk in deltas[0].replaced_chunks() {
            assert!(chunks.remove(&chunk).is_some(), "the base has the chunk");
        }

        let mut written = 0;
        let add = |batch: ChunkBatch| {
            written += batch.entries.len();
            let mut values = batch.entries.iter().map(decode_value);
            for piece in &batch.pieces {
                chunks.entry(piece.chunk).or_default().extend(values.by_ref().take(piece.len));
            }
            Ok(())
        };
        snapshot.read(&deltas, add).expect("the data is readable");
        (StoredKey { chunks, version: Some(Arc::clone(&deltas[0].version)) }, written)
    }

    #[test]
    fn delta_holds_only_new_and_shrunk_chunks_for_any_base_version() {
        for hash in [hash_i64, i64::cast_unsigned] {
            let mut wide = new_store();
            put(&mut wide, 0, 0..20_000, hash);
            let mut bases = [(); 2].map(|()| checkpoint(&wide, &StoredKey::default()).0);
            for round in 0..30 {
                let end = 20_000 + (round + 1) * 300;
                put(&mut wide, 0, end - 300..end, hash);
                put(&mut wide, 1, end - 300..end, hash);
                let reloaded = [hash_i64(round) % end as u64, end as u64 - 350];
                wide.take(reloaded.map(|value| (0, hash(value as i64))).into_iter())
                    .expect("the spill files are readable");

                // The second base is renewed only in every seventh round.
                for (base, period) in bases.iter_mut().zip([1, 7]).filter(|(_, period)| round % period == 0) {
                    let (next, written) = checkpoint(&wide, base);
                    let mut stored: Vec<i64> = next.chunks.values().flatten().copied().collect();
                    stored.sort_unstable();
                    assert!(stored.iter().eq(&read_all_values(&wide, 0)), "round {round}");
                    assert!(written <= 1_000 * period as usize, "{written} entries in round {round}");
                    *base = next;
                }
            }

            let version = bases[0].version.take().expect("there was a checkpoint");
            assert!(version.is_live());
            wide.forget(0);
            assert!(!version.is_live());
        }
    }

    #[test]
    fn pages_stay_ordered_while_their_entries_are_spilled_again() {
        let mut wide = new_store();
        for part in [2, 0, 1] {
            put(&mut wide, 4, part * 30_000..(part + 1) * 30_000, i64::cast_unsigned);
        }
        let mut rest = wide.detach(4).expect("the key is wide");
        let mut next = 0;
        let mut pages = 0;
        while let Some(page) = wide.next_page(&mut rest).expect("the spill files are readable") {
            let values = next..next + page.len() as i64;
            assert!(page.iter().map(decode_value).eq(values.clone()));
            (next, pages) = (values.end, pages + 1);
            put(&mut wide, 4, values, i64::cast_unsigned);
        }
        assert!(pages > 3);
        assert_eq!(read_all_values(&wide, 4), (0..90_000).collect());
    }
}
