//! Stores the spilled entries of a [wide key](streamkeeper_dataflow::spill::wide), which may not fit in memory.
//!
//! An operator keeps such entries in scratch files. Their store reports the *chunks* that are new or have
//! shrunk, and only those are copied into the runs. A chunk has one or more parts, each with the
//! [body of a record](super::record).
//!
//! Invariants: a key with chunks is [pinned](super::timers::PINNED). Adding the rows of its chunks in stored
//! order, followed by those of its record, recreates its state.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::spill::runs::{Key, KeyRange, OwnedKey, RunReader, WriteBatch};
use streamkeeper_dataflow::spill::wide::{ChunkBatch, ChunkId, SeriesVersion};
use streamkeeper_dataflow::time::Timestamp;
use streamkeeper_dataflow::{OperatorResult, interrupt};

use super::PORTION_BYTES;
use super::bytes::Corrupt;
use super::keys::{CHUNK_TAG, PART_MARKER};
use super::layout::RunLayout;
use super::record::{BodyDecoder, BodyEncoder, KeyRows};
use crate::keyed::wide_source::{EntryRun, WideSource};

/// The chunks that the runs have of one key, by series.
#[derive(Default)]
pub(in crate::keyed) struct StoredChunks(BTreeMap<u64, StoredSeries>);

struct StoredSeries {
    version: Arc<SeriesVersion>,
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
    fn delete_chunk(&mut self, key: Key<'_>, chunk: ChunkId, batch: &mut WriteBatch) {
        for part in 0..self.part_counts.remove(&chunk).unwrap_or(0) {
            batch.delete(part_key(key, self.version.series(), chunk, part).as_key());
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
        let stored_version = |series| self.0.get(&series).map(|stored| stored.version.as_ref());
        let Some((snapshot, deltas)) = source.store.deltas(&[id], stored_version) else { return Ok(()) };

        let version = Arc::clone(&deltas[0].version);
        let part_counts =
            self.0.remove(&version.series()).map(|stored| stored.part_counts).unwrap_or_default();
        let series = self.0.entry(version.series()).or_insert(StoredSeries { version, part_counts });
        for chunk in deltas[0].replaced_chunks() {
            series.delete_chunk(key, chunk, batch);
        }

        snapshot.read(&deltas, |chunks| {
            let rows = rows_by_piece(layout, state_index, source, &chunks)?;
            let bodies = BodyEncoder::new(&rows)?;
            for (index, piece) in chunks.pieces.iter().enumerate() {
                let part_count = series.part_counts.entry(piece.chunk).or_default();
                let part = part_key(key, piece.series, piece.chunk, *part_count);
                *part_count += 1;
                batch.put_with(part.as_key(), Timestamp::MAX, |value| {
                    value.push(PART_MARKER);
                    bodies.write(index, value);
                });
            }
            flush(batch)
        })
    }

    /// Deletes the chunks of the series that the operator has dropped or reloaded.
    pub(in crate::keyed) fn delete_ended_series(&mut self, key: Key<'_>, batch: &mut WriteBatch) {
        self.0.retain(|_, series| {
            if series.version.is_live() {
                return true;
            }
            while let Some(&chunk) = series.part_counts.keys().next() {
                series.delete_chunk(key, chunk, batch);
            }
            false
        });
    }
}

/// Passes the rows of a key's chunks to `each`, in portions that have a batch for each state.
pub(super) fn read_chunks(
    runs: &RunReader,
    layout: &RunLayout,
    key: Key<'_>,
    mut each: impl FnMut(&[RecordBatch]) -> OperatorResult<()>,
) -> OperatorResult<()> {
    let mut range = KeyRange::prefix(key.position, &[key.suffix, &[CHUNK_TAG]].concat());
    while !range.is_empty() {
        interrupt::check()?;
        let mut bodies = BodyDecoder::new(layout)?;
        runs.scan(&mut range, PORTION_BYTES / 4, |entry| {
            Ok(bodies.read(key, entry.value.get(1..).ok_or(Corrupt)?)?)
        })?;
        each(&bodies.finish()?.rows)?;
    }
    Ok(())
}
