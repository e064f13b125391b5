//! Stores the spilled entries of a [wide key](streamkeeper_dataflow::spill::wide), which may not fit in memory.
//!
//! An operator keeps such entries in scratch files. Their store reports the *chunks* that are new or have
//! shrunk, and only those are copied into the runs. A chunk has one or more parts, each with the
//! length of the chunk's hash prefix in its first byte, followed by the [body of a record](super::body).
//!
//! Invariants: a key with chunks is [pinned](super::timers::PINNED). Adding the rows of its chunks in stored
//! order, followed by those of its record, recreates its state.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::spill::runs::{Key, KeyRange, OwnedKey, RunReader, WriteBatch};
use streamkeeper_dataflow::spill::wide::{ChunkBatch, ChunkId, ChunkPiece, SeriesVersion};

use super::body::{BodyDecoder, BodyEncoder, KeyRows};
use super::bytes::{Corrupt, read_array};
use super::keys::{CHUNK_TAG, PART_MARKER};
use super::layout::RunLayout;
use crate::keyed::wide_source::{EntryRun, WideSource};

/// Chunks are read in pages of at least this size, because a page can cost a request.
const MIN_SCAN_BYTES: usize = 256 << 10;

/// The chunks that the runs have of one key, by series.
#[derive(Default)]
pub(in crate::keyed) struct StoredChunks(BTreeMap<u64, StoredSeries>);

#[derive(Default)]
struct StoredSeries {
    /// `None` for a restored series that the operator does not continue.
    version: Option<Arc<SeriesVersion>>,
    part_counts: BTreeMap<ChunkId, u32>,
}

fn part_key(key: Key<'_>, series: u64, chunk: ChunkId, part: u32) -> OwnedKey {
    let mut suffix = [key.suffix, &[CHUNK_TAG], &series.to_be_bytes()].concat();
    suffix.extend(chunk.generation.to_be_bytes());
    suffix.extend(chunk.first_hash.to_be_bytes());
    suffix.extend(part.to_be_bytes());
    OwnedKey { position: key.position, suffix }
}

impl StoredSeries {
    fn delete_chunk(&mut self, key: Key<'_>, series: u64, chunk: ChunkId, batch: &mut WriteBatch) {
        for part in 0..self.part_counts.remove(&chunk).unwrap_or(0) {
            batch.delete(part_key(key, series, chunk, part).as_key());
        }
    }
}

/// Converts spilled entries to the rows of each state, with each piece of a chunk in the role of a key.
fn rows_by_piece(
    layout: &RunLayout,
    state_index: usize,
    source: &WideSource<'_>,
    chunks: &ChunkBatch,
) -> OperatorResult<Vec<KeyRows>> {
    let mut runs = Vec::new();
    let mut owners = Vec::new();
    for (index, piece) in (0u32..).zip(&chunks.pieces) {
        runs.push(EntryRun { owner: piece.owner, len: piece.len });
        owners.resize(owners.len() + if source.has_row_per_entry { piece.len } else { 1 }, index);
    }

    let rows = (source.decode)(&runs, &chunks.entries)?;
    let mut states: Vec<_> = layout.states.iter().map(|_| KeyRows::empty(runs.len())).collect();
    states[state_index] = KeyRows::new(layout, state_index, &rows, &owners, runs.len());
    Ok(states)
}

impl StoredChunks {
    pub(in crate::keyed) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The approximate memory, assuming that B-tree nodes are half full.
    pub(in crate::keyed) fn memory_bytes(&self) -> usize {
        self.0.values().map(|series| 2 * series.part_counts.len() * size_of::<(ChunkId, u32)>()).sum()
    }

    /// Adds the changes of the key `id` in one of its sources to `batch`, which `flush` may drain in between.
    pub(in crate::keyed) fn write(
        &mut self,
        layout: &RunLayout,
        key: Key<'_>,
        id: u32,
        state_index: usize,
        source: &WideSource<'_>,
        batch: &mut WriteBatch,
        mut flush: impl FnMut(&mut WriteBatch) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        let stored_version = |series| self.0.get(&series).and_then(|stored| stored.version.as_deref());
        let Some((snapshot, deltas)) = source.store.deltas(&[id], &stored_version) else { return Ok(()) };

        let version = &deltas[0].version;
        let series = self.0.entry(version.series()).or_default();
        series.version = Some(Arc::clone(version));
        for chunk in deltas[0].replaced_chunks() {
            series.delete_chunk(key, version.series(), chunk, batch);
        }

        snapshot.read(&deltas, |chunks| {
            let rows = rows_by_piece(layout, state_index, source, &chunks)?;
            let bodies = BodyEncoder::new(&rows)?;
            for (index, piece) in chunks.pieces.iter().enumerate() {
                let part_count = series.part_counts.entry(piece.chunk).or_default();
                let part = part_key(key, piece.series, piece.chunk, *part_count);
                *part_count += 1;
                batch.put_with(part.as_key(), Timestamp::MAX, |value| {
                    value.push(PART_MARKER | piece.prefix_bits);
                    bodies.write(index, value);
                });
            }
            flush(batch)
        })
    }

    /// Records a part that was read from the runs.
    pub(in crate::keyed) fn add_restored(&mut self, piece: &ChunkPiece) {
        *self.0.entry(piece.series).or_default().part_counts.entry(piece.chunk).or_default() += 1;
    }

    /// Makes a restored series the base of the next write, if `version` continues one.
    pub(in crate::keyed) fn resume_series(&mut self, version: Arc<SeriesVersion>) -> Result<(), Corrupt> {
        let Some(series) = self.0.get_mut(&version.series()) else { return Ok(()) };
        // Two stores of the operator would overwrite each other's chunks.
        if series.version.replace(version).is_some() { Err(Corrupt) } else { Ok(()) }
    }

    /// Deletes the chunks of the series that the operator has dropped or reloaded.
    pub(in crate::keyed) fn delete_ended_series(&mut self, key: Key<'_>, batch: &mut WriteBatch) {
        self.0.retain(|id, series| {
            if series.version.as_ref().is_some_and(SeriesVersion::is_live) {
                return true;
            }
            while let Some(&chunk) = series.part_counts.keys().next() {
                series.delete_chunk(key, *id, chunk, batch);
            }
            false
        });
    }
}

/// The rows of some parts of chunks.
pub(in crate::keyed) struct ChunkRows {
    /// The rows of each state.
    pub(in crate::keyed) rows: Vec<RecordBatch>,
    /// For each state, the index in `parts` of each row.
    pub(in crate::keyed) part_indices: Vec<Vec<u32>>,
    /// Each part, with the index of its key as its owner, and without a length.
    pub(in crate::keyed) parts: Vec<ChunkPiece>,
}

impl ChunkRows {
    fn new(bodies: BodyDecoder<'_>, parts: Vec<ChunkPiece>) -> OperatorResult<Self> {
        Ok(Self { part_indices: bodies.owners(), rows: bodies.finish()?.rows, parts })
    }
}

/// Parses the end of a [`part_key`], after its tag.
fn parse_part(owner: u32, mut suffix: &[u8], marker: u8) -> Result<ChunkPiece, Corrupt> {
    let series = u64::from_be_bytes(read_array(&mut suffix)?);
    let generation = u32::from_be_bytes(read_array(&mut suffix)?);
    let first_hash = u64::from_be_bytes(read_array(&mut suffix)?);
    let chunk = ChunkId { generation, first_hash };
    Ok(ChunkPiece { owner, series, chunk, prefix_bits: marker & !PART_MARKER, len: 0 })
}

/// Passes the chunks of some keys to `each`, in stored order and in portions of about `portion_bytes`.
pub(in crate::keyed) fn read_chunks(
    runs: &RunReader,
    layout: &RunLayout,
    keys: &[Key<'_>],
    portion_bytes: usize,
    mut each: impl FnMut(ChunkRows) -> OperatorResult<()>,
) -> OperatorResult<()> {
    let mut bodies = BodyDecoder::new(layout)?;
    let mut parts = Vec::new();
    for (owner, key) in (0..).zip(keys) {
        let prefix = [key.suffix, &[CHUNK_TAG]].concat();
        let mut range = KeyRange::prefix(key.position, &prefix);
        while !range.is_empty() {
            interrupt::check()?;
            runs.scan(&mut range, portion_bytes.max(MIN_SCAN_BYTES), |entry| {
                let (marker, body) = entry.value.split_first().ok_or(Corrupt)?;
                parts.push(parse_part(owner, entry.key.suffix.get(prefix.len()..).ok_or(Corrupt)?, *marker)?);
                bodies.read(*key, body)?;
                if bodies.decoded_bytes < portion_bytes {
                    return Ok(());
                }
                let full = std::mem::replace(&mut bodies, BodyDecoder::new(layout)?);
                each(ChunkRows::new(full, std::mem::take(&mut parts))?)
            })?;
        }
    }
    if parts.is_empty() { Ok(()) } else { each(ChunkRows::new(bodies, parts)?) }
}
