//! Divides batches that are large for an operator's share of the memory.
//!
//! Keys spill only between batches, and the keys of the last three batches may stay in memory. With its index
//! and a checkpoint's copy, a row can take several times its size there.

use std::collections::HashSet;
use std::ops::Range;

use arrow::array::{ArrayRef, AsArray, RecordBatch};
use arrow::datatypes::Int8Type;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_sql_expr::batch_size::{array_bytes, row_bytes};
use streamkeeper_sql_expr::gather::take_rows;
use streamkeeper_types::row_kind::{ROW_KIND_COLUMN, UPDATE_BEFORE};

use super::{KeyedLogic, TieredState};
use crate::keys::{NO_GROUP, hash_columns, key_columns};

/// A piece takes at most this fraction (1/n) of the operator's share, or else [`MIN_PIECE_BYTES`].
const PIECE_MEMORY_DIVISOR: usize = 32;
const MIN_PIECE_BYTES: usize = 512 << 10;

/// The limit of the estimated size of a spilled key. Large keys that change often inflate the estimate.
const MAX_ESTIMATED_KEY_BYTES: usize = 64 << 10;

impl<S: KeyedLogic> TieredState<S> {
    /// The ranges of rows to process at a time, or `None` if the batch is small enough. A row counts together
    /// with the spilled state that it may reload. `keys` returns the batch's key columns.
    pub(crate) fn pieces_of(
        &self,
        batch: &RecordBatch,
        keys: impl FnOnce() -> OperatorResult<Vec<ArrayRef>>,
    ) -> OperatorResult<Option<Vec<Range<usize>>>> {
        let Some(cold) = &self.cold else { return Ok(None) };
        let key_bytes = cold.average_spilled_bytes().min(MAX_ESTIMATED_KEY_BYTES);
        let max_bytes = batch.columns().iter().map(array_bytes).sum::<usize>() + batch.num_rows() * key_bytes;
        if max_bytes <= MIN_PIECE_BYTES {
            return Ok(None);
        }
        let piece_bytes = (cold.share().part() / PIECE_MEMORY_DIVISOR).max(MIN_PIECE_BYTES);
        if max_bytes <= piece_bytes {
            return Ok(None);
        }

        let mut ids = Vec::new();
        let mut hashes = Vec::new();
        if key_bytes > 0 && self.has_keys() {
            let keys = keys()?;
            self.state.table().lookup(&keys, batch.num_rows(), &mut ids)?;
            hash_columns(&keys, batch.num_rows(), &mut hashes)?;
        }
        let absent_key = |row: usize| (ids.get(row) == Some(&NO_GROUP)).then(|| hashes[row]);
        let pieces = split_rows(batch, absent_key, key_bytes, piece_bytes);
        Ok((pieces.len() > 1).then_some(pieces))
    }

    /// Like [`TieredState::on_batch`], for a batch of any size, and for state that emits nothing.
    pub(crate) fn accumulate(&mut self, input: usize, batch: RecordBatch) -> OperatorResult<()> {
        let keys = || key_columns(&batch, self.state.key_columns(input));
        let Some(pieces) = self.pieces_of(&batch, keys)? else {
            return self.on_batch(input, batch, &mut Vec::new());
        };
        pieces
            .into_iter()
            .try_for_each(|rows| self.on_batch(input, copy_piece(&batch, rows)?, &mut Vec::new()))
    }
}

/// Copies the rows of a piece, because state that retains a slice would pin the whole batch.
pub(super) fn copy_piece(batch: &RecordBatch, rows: Range<usize>) -> OperatorResult<RecordBatch> {
    let columns = take_rows(batch.columns(), &Vec::from_iter(rows.map(|row| row as u32)))?;
    Ok(RecordBatch::try_new(batch.schema(), columns)?)
}

/// Ends a range as soon as it has `piece_bytes`, but not between the halves of an update. `absent_key`
/// returns the hash of a row's key if it may be spilled. Each such key adds `key_bytes` to a range once.
fn split_rows(
    batch: &RecordBatch,
    absent_key: impl Fn(usize) -> Option<u64>,
    key_bytes: usize,
    piece_bytes: usize,
) -> Vec<Range<usize>> {
    let kinds = batch.column_by_name(ROW_KIND_COLUMN).and_then(|kinds| kinds.as_primitive_opt::<Int8Type>());
    let mut pieces = Vec::new();
    let mut start = 0;
    let mut bytes = 0;
    let mut reloaded_keys = HashSet::new();
    for row in 0..batch.num_rows() {
        let completes_update = kinds.is_some_and(|kinds| {
            row > 0 && kinds.value(row - 1) == UPDATE_BEFORE && kinds.value(row) != UPDATE_BEFORE
        });
        if bytes >= piece_bytes && !completes_update {
            pieces.push(start..row);
            start = row;
            bytes = 0;
            reloaded_keys.clear();
        }

        bytes += row_bytes(batch.columns(), row);
        if absent_key(row).is_some_and(|hash| reloaded_keys.insert(hash)) {
            bytes += key_bytes;
        }
    }
    pieces.push(start..batch.num_rows());
    pieces
}
