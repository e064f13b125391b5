//! Divides batches that are large for an operator's share of the memory.
//!
//! Keys spill only between batches, and the keys of the last three batches may stay in memory. With its index
//! and a checkpoint's copy, a row can take several times its size there.

use std::ops::Range;

use arrow::array::{AsArray, RecordBatch};
use arrow::datatypes::Int8Type;
use streamkeeper_types::row_kind::UPDATE_BEFORE;

use super::TieredState;
use crate::ROW_KIND;
use crate::batch_size::{array_bytes, row_bytes};

/// A piece takes at most this fraction (1/n) of the operator's share, or else [`MIN_PIECE_BYTES`].
const PIECE_MEMORY_DIVISOR: usize = 32;
const MIN_PIECE_BYTES: usize = 512 << 10;

impl<S> TieredState<S> {
    /// The ranges of rows to process at a time, or `None` if the batch is small enough. Each row may reload
    /// `reloaded_bytes` of spilled state.
    pub(crate) fn pieces_of(&self, batch: &RecordBatch, reloaded_bytes: usize) -> Option<Vec<Range<usize>>> {
        let bytes =
            batch.columns().iter().map(array_bytes).sum::<usize>() + batch.num_rows() * reloaded_bytes;
        if bytes <= MIN_PIECE_BYTES {
            return None;
        }

        let piece_bytes = (self.cold.as_ref()?.share().part() / PIECE_MEMORY_DIVISOR).max(MIN_PIECE_BYTES);
        (bytes > piece_bytes).then(|| split_rows(batch, reloaded_bytes, piece_bytes))
    }
}

/// Ends a range as soon as it has `piece_bytes`, but not between the halves of an update.
fn split_rows(batch: &RecordBatch, reloaded_bytes: usize, piece_bytes: usize) -> Vec<Range<usize>> {
    let kinds = batch.column_by_name(ROW_KIND).and_then(|kinds| kinds.as_primitive_opt::<Int8Type>());
    let mut pieces = Vec::new();
    let mut start = 0;
    let mut bytes = 0;
    for row in 0..batch.num_rows() {
        let completes_update = kinds.is_some_and(|kinds| {
            row > 0 && kinds.value(row - 1) == UPDATE_BEFORE && kinds.value(row) != UPDATE_BEFORE
        });
        if bytes >= piece_bytes && !completes_update {
            pieces.push(start..row);
            start = row;
            bytes = 0;
        }
        bytes += row_bytes(batch.columns(), row) + reloaded_bytes;
    }
    pieces.push(start..batch.num_rows());
    pieces
}
