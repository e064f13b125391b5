//! Finds the spilled entries of a wide key that have changed since a checkpoint.
//!
//! The entries that a key has on disk, from its first spill until none is left, are a *series*. Each spill
//! adds a *generation* to it, which is cut by hash into *chunks* of about [`CHUNK_BYTES`]. A chunk never
//! grows, so a delta needs only the new generations, and what remains of the chunks that have lost an entry.
//!
//! ```text
//! event             chunks on disk          written by a checkpoint
//! spill a, b, c, d  [a b] [c d]             [a b] [c d]
//! spill e           [a b] [c d] [e]         [e]
//! reload c          [a b] [d] [e]           [d], which replaces [c d]
//! ```
//!
//! Invariant: each entry starts with a header that identifies its chunk, so merging runs changes no chunk.

use std::ops::Range;
use std::sync::Arc;

use foldhash::fast::RandomState;
use hashbrown::HashSet;
use parking_lot::Mutex;

use super::{HASH_BITS, MAX_BATCH_BYTES, MAX_BATCH_ENTRIES, WideKeyStore, hash_of, places};
use crate::base::error::OperatorResult;
use crate::spill::{RowBytes, Snapshot};

/// The average size of a chunk. After an entry is reloaded, the next checkpoint rewrites its whole chunk.
const CHUNK_BYTES: usize = 2 << 10;

/// The size of an entry's header: its generation, and the number of hash bits that its chunk spans.
const HEADER_BYTES: usize = 5;

/// Identifies a chunk within its series.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ChunkId {
    /// The spill that wrote the chunk.
    pub generation: u32,
    /// The lowest hash that an entry of the chunk can have.
    pub first_hash: u64,
}

/// A range of entry hashes that differ only in their lowest `hash_bits` bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Chunk {
    id: ChunkId,
    hash_bits: u8,
}

impl Chunk {
    /// Splits a stored row into its chunk and its entry.
    pub(super) fn parse(place: u64, row: &[u8]) -> (Self, &[u8]) {
        let generation = u32::from_le_bytes(std::array::from_fn(|at| row[at]));
        let hash_bits = row[HEADER_BYTES - 1];
        let first_hash = hash_of(place) >> hash_bits << hash_bits;
        (Self { id: ChunkId { generation, first_hash }, hash_bits }, entry_of(row))
    }

    fn places(self, number: u64) -> Range<u64> {
        let start = places(number).start + self.id.first_hash;
        start..start + (1 << self.hash_bits)
    }
}

/// A stored row without its header.
pub(super) fn entry_of(row: &[u8]) -> &[u8] {
    &row[HEADER_BYTES..]
}

/// The header for `count` entries of one key and generation, whose hashes span `hash_span`.
pub(super) fn header(
    generation: u32,
    count: usize,
    hash_span: u64,
    entry_bytes: usize,
) -> [u8; HEADER_BYTES] {
    let chunk_count = (count * entry_bytes / CHUNK_BYTES) as u64;
    let hash_bits = hash_span.checked_div(chunk_count).map_or(HASH_BITS, |span| span.max(1).ilog2());
    encode_header(generation, hash_bits)
}

pub(super) fn encode_header(generation: u32, hash_bits: u32) -> [u8; HEADER_BYTES] {
    let mut header = [hash_bits as u8; HEADER_BYTES];
    header[..HEADER_BYTES - 1].copy_from_slice(&generation.to_le_bytes());
    header
}

/// The version of a series that a checkpoint has stored. The store tracks later changes to the series until
/// this value is dropped.
#[derive(Debug)]
pub struct SeriesVersion {
    series: u64,
    /// The first generation that this version does not include.
    next_generation: u32,
    /// The chunks of this version that have lost an entry after the checkpoint.
    shrunk_chunks: Mutex<HashSet<Chunk, RandomState>>,
}

impl SeriesVersion {
    /// The id of the series, which differs from those of other stores and processes.
    pub fn series(&self) -> u64 {
        self.series
    }

    /// Whether the series still has entries.
    pub fn is_live(self: &Arc<Self>) -> bool {
        Arc::weak_count(self) > 0
    }

    /// The memory usage in bytes.
    pub fn bytes(&self) -> usize {
        size_of::<Self>() + self.shrunk_chunks.lock().allocation_size()
    }

    pub(super) fn record_removal(&self, chunk: Chunk) {
        if chunk.id.generation < self.next_generation {
            self.shrunk_chunks.lock().insert(chunk);
        }
    }
}

/// The difference between a series and its version in the base of a checkpoint.
#[derive(Debug)]
pub struct SeriesDelta {
    /// The index of the key among those that were passed to [`WideKeyStore::deltas`].
    pub owner: u32,
    /// The version that results from this delta.
    pub version: Arc<SeriesVersion>,
    number: u64,
    first_new_generation: u32,
    shrunk_chunks: HashSet<Chunk, RandomState>,
}

impl SeriesDelta {
    /// The chunks whose earlier contents this delta replaces, in any order.
    pub fn replaced_chunks(&self) -> impl Iterator<Item = ChunkId> {
        self.shrunk_chunks.iter().map(|chunk| chunk.id)
    }

    /// The disjoint position ranges that cover the replaced chunks, each with their oldest generation.
    fn replaced_ranges(&self) -> Vec<(Range<u64>, u32)> {
        let mut ranges: Vec<_> =
            self.shrunk_chunks.iter().map(|chunk| (chunk.places(self.number), chunk.id.generation)).collect();
        ranges.sort_unstable_by_key(|(places, _)| places.start);
        ranges.dedup_by(|(next, next_generation), (merged, generation)| {
            let is_adjacent = next.start <= merged.end;
            if is_adjacent {
                merged.end = merged.end.max(next.end);
                *generation = (*generation).min(*next_generation);
            }
            is_adjacent
        });
        ranges
    }
}

impl WideKeyStore {
    /// Captures the deltas of the wide keys among `keys`, in that order. Returns `None` if no key is wide.
    /// `base` returns the version of a series in the base checkpoint. A series that has no such version is
    /// captured whole.
    pub fn deltas<'a>(
        &self,
        keys: &[u32],
        base: &dyn Fn(u64) -> Option<&'a SeriesVersion>,
    ) -> Option<(ChunkSnapshot, Vec<SeriesDelta>)> {
        let mut deltas = Vec::new();
        for (owner, key) in (0..).zip(keys) {
            let Some(entries) = self.keys.get(key) else { continue };
            let series = entries.adopted_series.unwrap_or_else(|| self.series_id(entries.number));
            let next_generation = self.next_generation;
            let version =
                Arc::new(SeriesVersion { series, next_generation, shrunk_chunks: Mutex::default() });

            let mut versions = entries.versions.lock();
            versions.retain(|version| version.strong_count() > 0);
            versions.push(Arc::downgrade(&version));

            let base = base(series);
            deltas.push(SeriesDelta {
                owner,
                version,
                number: entries.number,
                first_new_generation: base.map_or(0, |base| base.next_generation),
                shrunk_chunks: base.map(|base| base.shrunk_chunks.lock().clone()).unwrap_or_default(),
            });
        }
        if deltas.is_empty() {
            return None;
        }

        let mut rows = self.disk.as_ref()?.0.snapshot();
        rows.runs.sort_by_key(|live| live.turn);
        Some((ChunkSnapshot { rows }, deltas))
    }
}

/// Consecutive entries of one chunk. A chunk can have several pieces.
#[derive(Debug, Clone, Copy)]
pub struct ChunkPiece {
    /// The [owner](SeriesDelta::owner) of the series.
    pub owner: u32,
    /// The id of the series.
    pub series: u64,
    /// The chunk's id.
    pub chunk: ChunkId,
    /// The number of leading hash bits that the chunk's entries have in common.
    pub prefix_bits: u8,
    /// The number of entries.
    pub len: usize,
}

/// Entries, grouped by chunk.
#[derive(Debug, Default)]
pub struct ChunkBatch {
    /// The pieces that `entries` consists of.
    pub pieces: Vec<ChunkPiece>,
    /// The entries of all pieces.
    pub entries: RowBytes,
}

impl ChunkBatch {
    fn push(&mut self, delta: &SeriesDelta, Chunk { id: chunk, hash_bits }: Chunk, entry: &[u8]) {
        let prefix_bits = HASH_BITS as u8 - hash_bits;
        let series = delta.version.series;
        match self.pieces.last_mut() {
            Some(last) if last.series == series && last.chunk == chunk => last.len += 1,
            _ => self.pieces.push(ChunkPiece { owner: delta.owner, series, chunk, prefix_bits, len: 1 }),
        }
        self.entries.push(entry);
    }

    fn is_full(&self) -> bool {
        self.entries.len() >= MAX_BATCH_ENTRIES || self.entries.bytes() >= MAX_BATCH_BYTES
    }
}

/// A point-in-time snapshot of a store's chunks, which another thread can read.
pub struct ChunkSnapshot {
    /// The spill runs, sorted by the latest generation in each, which is stored in its `turn` field.
    rows: Snapshot,
}

impl ChunkSnapshot {
    /// Reads the entries of these deltas in batches of bounded size.
    ///
    /// # Errors
    /// When a file cannot be read or is corrupt, or `each` fails.
    pub fn read(
        &self,
        deltas: &[SeriesDelta],
        mut each: impl FnMut(ChunkBatch) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        let mut batch = ChunkBatch::default();
        for delta in deltas {
            let mut scan = |mut rest: Range<u64>, generation: u32, is_wanted: &dyn Fn(Chunk) -> bool| {
                while !rest.is_empty() {
                    self.read_page(delta, &mut rest, generation, is_wanted, &mut batch)?;
                    if batch.is_full() {
                        each(std::mem::take(&mut batch))?;
                    }
                }
                OperatorResult::Ok(())
            };

            for (places, generation) in delta.replaced_ranges() {
                scan(places, generation, &|chunk| delta.shrunk_chunks.contains(&chunk))?;
            }
            let first_new = delta.first_new_generation;
            scan(places(delta.number), first_new, &|chunk| chunk.id.generation >= first_new)?;
        }
        if batch.entries.is_empty() { Ok(()) } else { each(batch) }
    }

    /// Adds the wanted entries from the first page of `places`, and advances the range past that page. It
    /// skips the runs that are older than `generation`.
    fn read_page(
        &self,
        delta: &SeriesDelta,
        places: &mut Range<u64>,
        generation: u32,
        is_wanted: &dyn Fn(Chunk) -> bool,
        batch: &mut ChunkBatch,
    ) -> OperatorResult<()> {
        let first_run = self.rows.runs.partition_point(|live| live.turn < generation);
        self.rows.read_page_from(first_run, places, |rows| {
            let entries = rows.iter().map(|(place, row)| Chunk::parse(*place, row));
            let mut entries: Vec<_> = entries.filter(|(chunk, _)| is_wanted(*chunk)).collect();
            entries.sort_by_key(|(chunk, _)| chunk.id.generation);
            for (chunk, entry) in entries {
                batch.push(delta, chunk, entry);
            }
        })
    }
}
