//! A source that reads several tables through one connection, such as a database's change log.
//!
//! Invariant: each table has its own split, which is stored under the table's uid. A table can therefore join
//! or leave a shared source at a restore, or be read by a source of its own.

use arrow::array::RecordBatch;

use super::bad_rows::BadRows;
use super::operator::OperatorContext;
use super::source::{SourceReader, Split, SplitEnumerator};
use crate::base::error::OperatorResult;

/// Rows of one table of a [`SharedSource`].
#[derive(Debug, Clone)]
pub struct TableBatch {
    /// The table's index in the source.
    pub table: usize,
    /// The rows, before [`SharedSource::screen`].
    pub rows: RecordBatch,
    /// The source's position after the rows, for dead letters.
    pub position: String,
}

/// The reader of a [`SharedSource`]. No barrier separates the batches of one poll.
pub type SharedReader = Box<dyn SourceReader<Vec<TableBatch>>>;

/// A source of several tables. One subtask reads them all.
pub trait SharedSource: Send + Sync {
    /// Creates or restores the enumerator, which assigns one split. The tables without a restored split start
    /// with its payload, which may be empty.
    fn enumerator(&self, restored: Option<&[u8]>) -> OperatorResult<Box<dyn SplitEnumerator>>;

    /// Creates a reader, given the uid and restored split of each table. Its snapshots have one split per table,
    /// in order. The tables' watermarks wait while it [has unread records](SourceReader::has_unread).
    fn reader(
        &self,
        context: &OperatorContext,
        uids: &[&str],
        restored: Vec<Option<Split>>,
    ) -> OperatorResult<SharedReader>;

    /// Reports the bad rows of a batch, and returns the others. It runs in the task that consumes the table.
    fn screen(&self, batch: TableBatch, bad_rows: &BadRows) -> OperatorResult<RecordBatch>;

    /// Whether the tables' input ends.
    fn is_bounded(&self) -> bool;
}

/// The size of the batches in a job that [cuts frequently](crate::graph::JobGraph::cut_frequently).
pub const FREQUENT_CUT_ROWS: usize = 1024;
