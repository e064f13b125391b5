//! The stored form of the spilled entries of [wide keys](streamkeeper_dataflow::spill::wide), and its reader.
//!
//! Such a key may not fit in memory, so it cannot be edited. Its spilled entries in one
//! store are a *series*, which is divided into *chunks*. The store reports which chunks are new or have
//! shrunk, and a checkpoint writes those separately from the key's in-memory rows:
//!
//! - [`WIDE_KEYS_STATE`] has a row for each series of each key that the checkpoint writes: the columns that
//!   identify the key, the id of the series, and the ids of the replaced chunks, or NULL if all are replaced.
//! - A state whose name ends in [`CHUNKS_SUFFIX`] has the rows of the chunks. A frame holds *pieces* of
//!   chunks: the piece count (u32); the series (u64), chunk id and row count (u32) of each piece; then the
//!   rows.
//!
//! A chunk id is a generation (u32) and a hash (u64). Numbers are little endian.
//!
//! Invariant: a key has the series that are listed by the latest delta that names the key, or else by the base.

use std::collections::BTreeMap;

use arrow::array::{ArrayRef, AsArray, BooleanArray, BooleanBufferBuilder, RecordBatch};
use arrow::compute::filter_record_batch;
use arrow::datatypes::UInt64Type;
use foldhash::HashMap;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::data::batch::Batch;
use streamkeeper_dataflow::snapshot::state::{RestoredState, StateKind, StateWriter};

use super::{BATCH_BYTES, EditedState, corrupt_state_error};

/// The name of the state that lists the series of wide keys.
pub(super) const WIDE_KEYS_STATE: &str = "wide-keys";

/// The suffix that turns a state's name into the name of its chunk state. Both states have the same
/// fingerprint.
pub(super) const CHUNKS_SUFFIX: &str = "-chunks";

const CHUNK_ID_BYTES: usize = 12;
const PIECE_HEADER_BYTES: usize = 8 + CHUNK_ID_BYTES + 4;

type StoredChunkId = [u8; CHUNK_ID_BYTES];

/// Determines which stored chunks are current. Layer 0 is the base checkpoint, and the later layers are its
/// deltas.
#[derive(Default)]
pub(super) struct LiveChunks {
    series_by_key: BTreeMap<u32, Vec<u64>>,
    /// The last layer that has replaced each series completely.
    series_layers: HashMap<u64, usize>,
    /// The last layer that has replaced each chunk, by series and chunk id.
    chunk_layers: HashMap<(u64, StoredChunkId), usize>,
}

impl LiveChunks {
    /// Drops the series of a key that occurs in a layer. The layer may then [list](Self::apply_series_list)
    /// them again.
    pub(super) fn reset(&mut self, key: u32) {
        self.series_by_key.remove(&key);
    }

    /// Applies rows of [`WIDE_KEYS_STATE`]. `columns` are the columns after the key: the series id and the
    /// replaced chunks.
    pub(super) fn apply_series_list(
        &mut self,
        layer: usize,
        keys: &[u32],
        columns: &[ArrayRef],
    ) -> OperatorResult<()> {
        let missing_column = || corrupt_state_error("a wide key lacks a column");
        let [series, replaced] = columns else { return Err(missing_column()) };
        let series = series.as_primitive_opt::<UInt64Type>().ok_or_else(missing_column)?;
        let replaced = replaced.as_binary_opt::<i32>().ok_or_else(missing_column)?;

        for ((key, series), replaced) in keys.iter().zip(series.values()).zip(replaced) {
            self.series_by_key.entry(*key).or_default().push(*series);
            match replaced.map(<[u8]>::as_chunks) {
                None => drop(self.series_layers.insert(*series, layer)),
                Some((chunks, [])) if self.series_layers.contains_key(series) => {
                    self.chunk_layers.extend(chunks.iter().map(|chunk| ((*series, *chunk), layer)));
                }
                Some(_) => return Err(corrupt_state_error("a wide key refers to missing chunks")),
            }
        }
        Ok(())
    }

    /// Passes the rows of the current chunks to `visit`, as ordinary keyed state, in portions of bounded
    /// size.
    pub(super) fn read(
        mut self,
        restored: &RestoredState,
        states: &[EditedState],
        mut visit: impl FnMut(&RestoredState) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        let live = self.series_by_key.values().flatten();
        let live = live.filter_map(|series| Some((*series, *self.series_layers.get(series)?))).collect();
        self.series_layers = live;

        let mut writer = StateWriter::new(WIDE_KEYS_STATE);
        let mut buffered_bytes = 0;
        let mut flush = |writer: &mut StateWriter<'static>| {
            let segments = std::mem::replace(writer, StateWriter::new(WIDE_KEYS_STATE)).into_segments();
            if segments.is_empty() {
                Ok(())
            } else {
                visit(&RestoredState::share(&segments, 0, 1, |_| true)?)
            }
        };
        for state in states {
            let name = format!("{}{CHUNKS_SUFFIX}", state.name);
            for (layer_index, layer) in std::iter::once(restored).chain(restored.legacy_deltas()).enumerate()
            {
                let Some(fingerprint) = layer.written_as(&name, StateKind::Keyed) else { continue };
                for frame in layer.keyed(&name, fingerprint)? {
                    interrupt::check()?;
                    let Some(rows) = self.current_rows(layer_index, &frame?.1)? else { continue };
                    buffered_bytes += rows.len();
                    writer.keyed(&state.name, fingerprint, 0, rows);
                    if buffered_bytes >= BATCH_BYTES {
                        buffered_bytes = 0;
                        flush(&mut writer)?;
                    }
                }
            }
        }
        flush(&mut writer)
    }

    /// The encoded rows of a frame's current chunks, or `None` if it has none.
    fn current_rows(&self, layer: usize, frame: &[u8]) -> OperatorResult<Option<Vec<u8>>> {
        let truncated = || corrupt_state_error("a frame of chunks is truncated");
        let (count, rest) = frame.split_first_chunk().ok_or_else(truncated)?;
        let header_bytes = u32::from_le_bytes(*count) as usize * PIECE_HEADER_BYTES;
        let (pieces, encoded) = rest.split_at_checked(header_bytes).ok_or_else(truncated)?;
        let pieces = pieces.as_chunks::<PIECE_HEADER_BYTES>().0;

        let is_current = |piece: &[u8; PIECE_HEADER_BYTES]| {
            let series = u64::from_le_bytes(std::array::from_fn(|at| piece[at]));
            let chunk = std::array::from_fn(|at| piece[8 + at]);
            self.series_layers.get(&series).is_some_and(|first| *first <= layer)
                && self.chunk_layers.get(&(series, chunk)).is_none_or(|last| *last <= layer)
        };
        if !pieces.iter().any(is_current) {
            return Ok(None);
        }
        if pieces.iter().all(is_current) {
            return Ok(Some(encoded.to_vec()));
        }

        let rows = RecordBatch::decode(encoded)?;
        let row_count = |piece: &[u8; PIECE_HEADER_BYTES]| {
            u32::from_le_bytes(std::array::from_fn(|at| piece[PIECE_HEADER_BYTES - 4 + at])) as usize
        };
        if pieces.iter().map(row_count).sum::<usize>() != rows.num_rows() {
            return Err(corrupt_state_error("a frame of chunks has the wrong number of rows"));
        }

        let mut mask = BooleanBufferBuilder::new(rows.num_rows());
        pieces.iter().for_each(|piece| mask.append_n(row_count(piece), is_current(piece)));
        let mut current = Vec::new();
        filter_record_batch(&rows, &BooleanArray::new(mask.finish(), None))?.encode(&mut current)?;
        Ok(Some(current))
    }
}
