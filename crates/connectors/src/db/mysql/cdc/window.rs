//! Reconciles a snapshot chunk with the changes made while it is read. Does I/O only through
//! [`KeyComparator`].
//!
//! The window is the stretch of binlog during which the chunk's query runs. A change to a row that the
//! snapshot has already emitted is passed on. For any other row, the latest version is buffered and replaces
//! the query's result. So the chunk reflects the end of the window, regardless of when the query ran.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::array::{BooleanArray, RecordBatch};
use arrow::compute::filter_record_batch;
use streamkeeper_dataflow::OperatorResult;

use super::projection::TableProjection;
use crate::db::values::{Row, TextRows};

/// If the buffered changes exceed this size, the chunk is read again.
const MAX_WINDOW_BYTES: usize = 64 << 20;

/// Compares keys on the server, because only the server knows the order of its collations.
pub(super) trait KeyComparator {
    /// Returns for each key whether it is at most `last`. A key is a comma-separated list of SQL literals.
    fn are_at_most(&mut self, keys: &[String], last: &str) -> OperatorResult<Vec<bool>>;
}

/// The before or after image of a change, buffered until it is known whether to emit it.
pub(super) struct Change {
    pub(super) projection: Arc<TableProjection>,
    pub(super) row: TextRows,
    pub(super) kind: i8,
    /// Whether this is the after image.
    pub(super) is_new: bool,
    pub(super) time: i64,
}

#[derive(Default)]
pub(super) struct ChunkWindow {
    /// The changes whose keys have not been compared with the snapshot's position yet.
    unresolved: Vec<Change>,
    /// The latest change of each row that the snapshot has not emitted yet, by key.
    ahead_of_snapshot: HashMap<Vec<u8>, Change>,
    bytes: usize,
    /// Whether a query that ran within this window must be repeated.
    pub(super) is_invalidated: bool,
    /// The keyless table that is being read. Its changes cannot be merged into a query's result, so each of
    /// them invalidates the window.
    pub(super) keyless_table: Option<usize>,
}

/// Encodes a row's key into `key`.
fn encode_key(projection: &TableProjection, row: Row<'_>, key: &mut Vec<u8>) {
    key.clear();
    for text in projection.order_key_values(row) {
        key.extend(text.len().to_le_bytes());
        key.extend_from_slice(text);
    }
}

/// Returns for each change whether its key is at most `last`.
fn are_at_most<'a>(
    changes: &[Change],
    last: impl Iterator<Item = &'a [u8]>,
    server: &mut dyn KeyComparator,
) -> OperatorResult<Vec<bool>> {
    let Some(Change { projection, .. }) = changes.last() else { return Ok(Vec::new()) };
    let key = |change: &Change| {
        change.projection.key_literals(change.projection.order_key_values(change.row.row())).join(", ")
    };
    server
        .are_at_most(&changes.iter().map(key).collect::<Vec<_>>(), &projection.key_literals(last).join(", "))
}

impl ChunkWindow {
    pub(super) fn add(&mut self, change: Change) {
        self.bytes += change.row.num_bytes();
        self.unresolved.push(change);
    }

    pub(super) fn has_unresolved(&self) -> bool {
        !self.unresolved.is_empty()
    }

    /// Whether the buffered changes should be [resolved](ChunkWindow::resolve_changes) now.
    pub(super) fn is_full(&self) -> bool {
        self.unresolved.len() >= 4096 || self.bytes > MAX_WINDOW_BYTES
    }

    /// Passes each buffered change to `take`, together with whether the snapshot has already emitted its row.
    /// The snapshot has emitted the rows whose key is at most `last`.
    pub(super) fn resolve_changes(
        &mut self,
        last: &[Vec<u8>],
        server: &mut dyn KeyComparator,
        mut take: impl FnMut(&Change, bool) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        let changes = std::mem::take(&mut self.unresolved);
        let are_emitted = match last {
            [] => vec![false; changes.len()],
            last => are_at_most(&changes, last.iter().map(Vec::as_slice), server)?,
        };
        for (change, is_emitted) in changes.into_iter().zip(are_emitted) {
            take(&change, is_emitted)?;
            let freed_bytes = if is_emitted {
                Some(change.row.num_bytes())
            } else {
                let mut key = Vec::new();
                encode_key(&change.projection, change.row.row(), &mut key);
                self.ahead_of_snapshot.insert(key, change).map(|change| change.row.num_bytes())
            };
            self.bytes -= freed_bytes.unwrap_or(0);
        }
        if self.bytes > MAX_WINDOW_BYTES {
            *self = Self { is_invalidated: true, ..Self::default() };
        }
        Ok(())
    }

    /// Whether a row from a query has changed during the window. `key` is a reused buffer.
    pub(super) fn has_changed(&self, projection: &TableProjection, row: Row<'_>, key: &mut Vec<u8>) -> bool {
        if self.ahead_of_snapshot.is_empty() {
            return false;
        }
        encode_key(projection, row, key);
        self.ahead_of_snapshot.contains_key(key)
    }

    /// Removes the rows that changed during the window from a chunk. `text` and `batch` have the same rows.
    pub(super) fn unchanged_rows(
        &self,
        projection: &TableProjection,
        text: &TextRows,
        batch: RecordBatch,
    ) -> OperatorResult<RecordBatch> {
        debug_assert!(self.unresolved.is_empty());
        if self.ahead_of_snapshot.is_empty() {
            return Ok(batch);
        }

        let mut key = Vec::new();
        let is_unchanged = text
            .rows(projection.source_columns.len())
            .map(|row| !self.has_changed(projection, row, &mut key));
        Ok(filter_record_batch(&batch, &BooleanArray::from(is_unchanged.collect::<Vec<_>>()))?)
    }

    /// The latest versions of the rows that changed during the window, up to the key `end` if there is one.
    pub(super) fn into_changed_rows(
        self,
        end: Option<&[Vec<u8>]>,
        server: &mut dyn KeyComparator,
    ) -> OperatorResult<Vec<TextRows>> {
        let changed: Vec<Change> =
            self.ahead_of_snapshot.into_values().filter(|change| change.is_new).collect();
        let are_within = match end {
            Some(end) => are_at_most(&changed, end.iter().map(Vec::as_slice), server)?,
            None => vec![true; changed.len()],
        };
        let within = changed.into_iter().zip(are_within).filter(|(_, is_within)| *is_within);
        Ok(within.map(|(change, _)| change.row).collect())
    }
}
