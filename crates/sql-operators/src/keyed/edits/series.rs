//! Writes the spilled entries of wide keys as [chunks](super::chunks), and tracks which version of each series a
//! checkpoint has.
//!
//! Invariant: a key's in-memory rows and its series are always written together. A key that was not accessed
//! keeps the base's version of both, even if entries have been spilled since.

use std::sync::Arc;

use arrow::array::{ArrayRef, BinaryBuilder, RecordBatch, UInt32Array, UInt64Array};
use arrow::compute::take;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::key_group::key_group;
use streamkeeper_dataflow::spill::wide::{ChunkBatch, ChunkPiece, ChunkSnapshot, SeriesDelta};
use streamkeeper_dataflow::store::CapturedState;

use super::chunks::{CHUNKS_SUFFIX, encode_chunk_id, encode_frame};
use super::images::SeriesVersions;
use super::{BATCH_BYTES, EditFormat};
use crate::keyed::incremental::CheckpointInProgress;
use crate::keyed::wide_source::{EntryDecoder, EntryRun};
use crate::keyed::{KeyedLogic, TieredState};
use crate::keys::hash_columns;

/// The rows of [`WIDE_KEYS_STATE`](super::chunks::WIDE_KEYS_STATE) for one checkpoint.
#[derive(Default)]
struct SeriesList {
    owners: Vec<u32>,
    series: Vec<u64>,
    replaced_chunks: BinaryBuilder,
}

impl SeriesList {
    fn push(&mut self, delta: &SeriesDelta, has_base: bool) {
        self.owners.push(delta.owner);
        self.series.push(delta.version.series());
        let replaced = || delta.replaced_chunks().flat_map(encode_chunk_id).collect::<Vec<u8>>();
        self.replaced_chunks.append_option(has_base.then(replaced));
    }

    /// Builds the list's batch. `identity` has the columns that identify each captured key.
    fn finish(mut self, identity: &[ArrayRef]) -> OperatorResult<RecordBatch> {
        let owners = UInt32Array::from(self.owners);
        let mut columns =
            identity.iter().map(|column| take(column, &owners, None)).collect::<Result<Vec<_>, _>>()?;
        columns.push(Arc::new(UInt64Array::from(self.series)));
        columns.push(Arc::new(self.replaced_chunks.finish()));

        let named = columns.into_iter().enumerate().map(|(at, column)| (at.to_string(), column, true));
        Ok(RecordBatch::try_from_iter_with_nullable(named)?)
    }
}

/// The chunks that one store contributes to a checkpoint.
struct CapturedChunks {
    name: String,
    fingerprint: String,
    snapshot: ChunkSnapshot,
    /// The delta of each series, sorted by key group.
    deltas: Vec<SeriesDelta>,
    /// The key group of each captured key, indexed by [`SeriesDelta::owner`].
    key_groups: Arc<[u16]>,
    decode: EntryDecoder,
    has_row_per_entry: bool,
}

impl CapturedChunks {
    fn into_state(self) -> CapturedState {
        Box::new(move |writer, _| {
            if !writer.takes_keyed() {
                return Ok(());
            }

            let key_group = |delta: &SeriesDelta| self.key_groups[delta.owner as usize];
            let mut buffered_bytes = 0;
            for deltas in self.deltas.chunk_by(|one, other| key_group(one) == key_group(other)) {
                self.snapshot.read(deltas, |batch| {
                    let (row_count, frame) = self.encode_batch(&batch)?;
                    buffered_bytes += frame.len();
                    writer.keyed_rows(&self.name, &self.fingerprint, key_group(&deltas[0]), row_count, frame);
                    if buffered_bytes < BATCH_BYTES {
                        return Ok(());
                    }
                    buffered_bytes = 0;
                    writer.complete(&self.name)
                })?;
            }
            Ok(())
        })
    }

    /// Encodes a frame, and returns it with its number of rows.
    fn encode_batch(&self, batch: &ChunkBatch) -> OperatorResult<(usize, Vec<u8>)> {
        let runs: Vec<_> =
            batch.pieces.iter().map(|piece| EntryRun { owner: piece.owner, len: piece.len }).collect();
        let rows = (self.decode)(&runs, &batch.entries)?;
        let row_count = |piece: &ChunkPiece| if self.has_row_per_entry { piece.len } else { 1 };
        Ok((rows.num_rows(), encode_frame(&batch.pieces, row_count, &rows)?))
    }
}

impl<S: KeyedLogic> TieredState<S> {
    /// Captures the changed chunks of the wide keys `ids`, whose in-memory rows the checkpoint also has.
    pub(in crate::keyed) fn capture_chunks(
        &mut self,
        ids: &[u32],
        checkpoint: &CheckpointInProgress,
    ) -> OperatorResult<Vec<CapturedState>> {
        let mut versions = match checkpoint.scope.since {
            Some(_) => self.images.series_of(checkpoint.base),
            None => SeriesVersions::default(),
        };
        versions.retain(|_, version| version.is_live());

        let captured = if ids.is_empty() { Vec::new() } else { self.capture_series(ids, &mut versions)? };
        self.images.set_series(checkpoint.checkpoint, versions);
        Ok(captured)
    }

    /// Captures the series of `ids` as deltas of their `versions`, and updates `versions`.
    fn capture_series(
        &self,
        ids: &[u32],
        versions: &mut SeriesVersions,
    ) -> OperatorResult<Vec<CapturedState>> {
        let mut hashes = Vec::new();
        hash_columns(&self.state.table().key_columns(ids)?, ids.len(), &mut hashes)?;
        let key_groups: Arc<[u16]> =
            hashes.iter().map(|hash| key_group(*hash, self.max_parallelism)).collect();

        let mut captured = Vec::new();
        let mut list = SeriesList::default();
        for (state_index, descriptor) in self.states.iter().enumerate() {
            for source in self.state.wide_sources(state_index, ids)? {
                let base = |series| versions.get(&series).map(Arc::as_ref);
                let Some((snapshot, mut deltas)) = source.store.deltas(ids, base) else { continue };
                deltas.sort_by_key(|delta| key_groups[delta.owner as usize]);
                for delta in &deltas {
                    let base = versions.insert(delta.version.series(), Arc::clone(&delta.version));
                    list.push(delta, base.is_some());
                }

                let chunks = CapturedChunks {
                    name: format!("{}{CHUNKS_SUFFIX}", descriptor.name),
                    fingerprint: descriptor.fingerprint.clone(),
                    snapshot,
                    deltas,
                    key_groups: Arc::clone(&key_groups),
                    decode: source.decode,
                    has_row_per_entry: source.has_row_per_entry,
                };
                captured.push(chunks.into_state());
            }
        }

        let identity = self.state.identity_columns(ids)?;
        let format = EditFormat::new(&self.states, 0, identity.len() - self.states[0].keys.len());
        captured.push(format.captured_series_list(list.finish(&identity)?));
        Ok(captured)
    }
}
