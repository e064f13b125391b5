//! Gives the framework access to the spilled entries of an operator's [wide keys](streamkeeper_dataflow::spill::wide).
//!
//! Invariant: the entries of a key may be decoded in portions of any size. Adding all resulting rows,
//! followed by the key's in-memory rows, recreates its state.

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::backend::store::ChunkReader;
use streamkeeper_dataflow::spill::RowBytes;
use streamkeeper_dataflow::spill::wide::{AdoptedEntry, ChunkPiece, WideKeyBudget, WideKeyStore};

/// Consecutive entries of one key.
#[derive(Clone, Copy)]
pub(crate) struct EntryRun {
    /// The key's index in the list of keys for which the source was created.
    pub(crate) owner: u32,
    pub(crate) len: usize,
}

/// Decodes runs of entries to rows of a state.
pub(crate) type EntryDecoder = Box<dyn Fn(&[EntryRun], &RowBytes) -> OperatorResult<RecordBatch> + Send>;

/// A store of spilled entries, with a decoder for the entries of selected keys.
pub struct WideSource<'a> {
    pub(crate) store: &'a WideKeyStore,
    pub(crate) decode: EntryDecoder,
    /// Whether each entry is decoded to one row. Otherwise each [`EntryRun`] is decoded to one row.
    pub(crate) has_row_per_entry: bool,
}

/// Rows that a [`WideSource`] has decoded for a checkpoint, on their way back into its store.
pub struct RestoredChunks<'a> {
    pub(crate) rows: RecordBatch,
    /// The piece of a chunk from which each row was read.
    pub(super) pieces: Vec<&'a ChunkPiece>,
    pub(crate) budget: WideKeyBudget<'a>,
}

impl<'a> RestoredChunks<'a> {
    /// Describes an entry of a row. `ids` has the key id of each row.
    pub(crate) fn entry(&self, ids: &[u32], row: usize, hash: u64) -> AdoptedEntry<'a> {
        AdoptedEntry { key: ids[row], hash, piece: self.pieces[row] }
    }

    pub(crate) fn row_indices(&self) -> Vec<u32> {
        (0..self.rows.num_rows() as u32).collect()
    }
}

impl WideSource<'_> {
    /// Captures all entries of `ids`, which must be the keys that the source was created for.
    pub(super) fn into_reader(self, ids: &[u32]) -> Option<ChunkReader<RecordBatch>> {
        let snapshot = self.store.snapshot(ids)?;
        let decode = self.decode;
        Some(Box::new(move |each| {
            snapshot.read(|owners, entries| {
                let runs = owners.chunk_by(|one, other| one == other);
                let runs: Vec<_> = runs.map(|run| EntryRun { owner: run[0], len: run.len() }).collect();
                each(decode(&runs, entries)?)
            })
        }))
    }
}
