//! Serves the reads of a shard's [indexes](crate::materialized_table::indexes), and builds those that are missing.

use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::warn;
use streamkeeper_queryable::ShardError;
use streamkeeper_queryable::index::{IndexColumn, IndexQuery};
use streamkeeper_sql_expr::spec::SortKey;

use super::{Shard, ShardState};
use crate::materialized_table::indexes::{IndexLayout, IndexVersion, apply_log};
use crate::materialized_table::rows::{Epoch, Snapshot};

/// An index of a shard up to this size is built at once, under the lock.
const MAX_INLINE_BUILD_ROWS: i64 = 4096;
const MAX_INLINE_BUILD_BYTES: u64 = 4 << 20;

/// A read of an index that has been accepted, and takes place outside the lock.
pub(super) struct PendingIndexRead {
    version: Option<IndexVersion>,
    query: IndexQuery,
    /// The positions of the requested columns and of the count.
    columns: Vec<usize>,
}

impl PendingIndexRead {
    pub(super) fn run(self) -> Result<RecordBatch, ShardError> {
        let unindexed = |reason: &str| ShardError::Unindexed(reason.into());
        let version = self.version.ok_or_else(|| unindexed("it has no index for this version"))?;
        let read = || -> OperatorResult<_> {
            Ok(version.read(&self.query)?.map(|rows| rows.project(&self.columns)).transpose()?)
        };
        read()
            .inspect_err(|error| warn!(Speed, "cannot read a table's index, so the query scans: {error}"))
            .map_err(|error| ShardError::Unindexed(error.into()))?
            .ok_or_else(|| unindexed("too many rows are in the range of its index"))
    }
}

impl Shard {
    /// Accepts a read of an index at a retained epoch. `columns` is the result of [`Shard::column_positions`].
    pub(super) fn begin_index_read(
        self: &Arc<Self>,
        state: &mut ShardState,
        epoch: Epoch,
        query: &IndexQuery,
        columns: &[usize],
    ) -> OperatorResult<PendingIndexRead> {
        let sort_key = |IndexColumn { column, descending, nulls_first }: &IndexColumn| {
            let column = self.columns.columns.iter().position(|own| own == column)?;
            Some(SortKey { column, descending: *descending, nulls_first: *nulls_first })
        };

        let mut version = None;
        if let Some(order) = query.columns.iter().map(sort_key).collect::<Option<Vec<_>>>() {
            version = state.indexes.version(&order, epoch);
            if version.is_none() && (query.is_declared || state.indexes.can_afford(state.rows.total_bytes()))
            {
                self.start_build(state, &order)?;
                version = state.indexes.version(&order, epoch);
            }
        }
        Ok(PendingIndexRead { version, query: query.clone(), columns: columns[..columns.len() - 1].to_vec() })
    }

    fn start_build(self: &Arc<Self>, state: &mut ShardState, order: &[SortKey]) -> OperatorResult<()> {
        let Some(layout) = state.indexes.begin_build(&self.shape, order)? else { return Ok(()) };
        let rows = state.rows.snapshot_rows()?;
        if state.rows.tiers.state.total_count <= MAX_INLINE_BUILD_ROWS
            && state.rows.total_bytes() <= MAX_INLINE_BUILD_BYTES
        {
            state.indexes.finish_build(&layout, layout.build(rows, &|| Ok(())));
            return Ok(());
        }

        let build = {
            let (shard, layout) = (self.clone(), layout.clone());
            move || shard.build_index(&layout, rows)
        };
        if let Err(error) = std::thread::Builder::new().name("index-builder".into()).spawn(build) {
            state.indexes.finish_build(&layout, Err(OperatorError::io("a thread that builds it", &error)));
        }
        Ok(())
    }

    fn build_index(&self, layout: &Arc<IndexLayout>, rows: Snapshot) {
        let check_is_needed = || self.with_state(|_| Ok(()));
        let built = layout.build(rows, &check_is_needed).and_then(|mut entries| {
            // The snapshot is not in the index's order, so its runs overlap, and each read would search them all.
            entries.merge_all(&check_is_needed)?;

            // Catch up without the lock first, so that the stream pauses only for the changes since.
            let log = self.with_state(|state| state.indexes.take_log(layout))?;
            apply_log(&log, &mut entries).map(|()| entries)
        });
        // Ignore a failure: a closed shard needs no index.
        let _ = self.with_state(|state| {
            state.indexes.finish_build(layout, built);
            Ok(())
        });
    }
}
