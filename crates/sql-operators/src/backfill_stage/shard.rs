//! Serves the rows of a shadow job's stage, so that the leader can compare them with the sink.
//!
//! Unlike a table's shard, it serves the current rows instead of those of a completed checkpoint.

use std::sync::{Mutex, Weak};

use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_queryable::{
    Request, Shard, ShardChunk, ShardError, ShardHeader, ShardQuery, ShardResponse,
};

use super::lock_rows;
use crate::materialized_table::BATCH_ROWS;
use crate::materialized_table::rows::Snapshot;
use crate::normalize::Normalize;

pub(super) struct StageShard {
    pub(super) rows: Weak<Mutex<Normalize>>,
    pub(super) header: ShardHeader,
    /// The names by which a request selects the columns.
    pub(super) column_names: Vec<String>,
}

impl StageShard {
    fn snapshot(&self) -> OperatorResult<Snapshot> {
        let rows = self.rows.upgrade().ok_or_else(|| OperatorError::recoverable("its job is restarting"))?;
        lock_rows(&rows)?.snapshot_rows()
    }
}

impl Shard for StageShard {
    fn ask(&self, request: &Request<'_>) -> Result<Box<dyn ShardResponse>, ShardError> {
        let position = |name| self.column_names.iter().position(|column| column == name);
        let columns: Option<Vec<usize>> = request.wanted.columns.iter().map(position).collect();
        let (ShardQuery::All, Some(columns)) = (&request.question, columns) else {
            return Err(ShardError::Unfit("a backfill serves only scans of its own columns".into()));
        };

        let rows = self.snapshot().map_err(|error| ShardError::Passing(error.into()))?;
        Ok(Box::new(StageScan { header: self.header, rows, columns }))
    }
}

/// The requested columns of all rows. They have no counts, because each key has one row.
struct StageScan {
    header: ShardHeader,
    rows: Snapshot,
    columns: Vec<usize>,
}

impl ShardResponse for StageScan {
    fn head(&mut self) -> Result<ShardHeader, ShardError> {
        Ok(self.header)
    }

    fn read(self: Box<Self>, each: &mut dyn FnMut(ShardChunk) -> bool) -> Result<(), ShardError> {
        let Self { rows, columns, .. } = *self;
        let mut is_stopped = false;
        let read = rows.read(&columns, &mut |rows| {
            for start in (0..rows.num_rows()).step_by(BATCH_ROWS) {
                let length = BATCH_ROWS.min(rows.num_rows() - start);
                if !each(ShardChunk::Rows(rows.slice(start, length))) {
                    is_stopped = true;
                    return Err(OperatorError::fatal("the reader needs no more rows"));
                }
            }
            Ok(())
        });
        if is_stopped { Ok(()) } else { read.map_err(|error| ShardError::Passing(error.into())) }
    }
}
