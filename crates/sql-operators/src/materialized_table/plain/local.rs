//! A plain table that belongs to one session: a shard without a job.

use std::fmt;
use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::job::new_lineage;
use streamkeeper_dataflow::operator::OperatorContext;
use streamkeeper_dataflow::queryable::TableLocation;

use crate::materialized_table::Shape;
use crate::materialized_table::shard::{Committer, Shard, ShardHandle, ShardState};

/// The rows of a plain table in this process. They are charged to the process's state memory, and spill like
/// other state.
#[doc(hidden)]
pub struct LocalTable {
    shard: Arc<Shard>,
    location: Arc<TableLocation>,
}

impl LocalTable {
    /// Creates a table from the `rows` that [`LocalTable::export`] has produced.
    ///
    /// # Errors
    /// When the rows cannot be read or stored.
    pub fn new(
        shape: &Shape,
        rows: impl Iterator<Item = OperatorResult<RecordBatch>>,
    ) -> OperatorResult<Self> {
        let context =
            OperatorContext { lineage: new_lineage(), ..OperatorContext::detached("plain table", 0, 1) };
        let mut state = ShardState::open(shape, &context)?;
        for batch in rows {
            state.apply(batch?)?;
        }
        state.publish(1)?;

        let shard = Arc::new(Shard::new(shape, state, Some(Committer::Immediate), &context));
        let location = Arc::new(TableLocation::new(vec![Arc::new(ShardHandle(shard.clone()))]));
        Ok(Self { shard, location })
    }

    pub fn shape(&self) -> &Shape {
        &self.shard.shape
    }

    /// Whether the table is known to have no rows.
    pub fn is_empty(&self) -> bool {
        self.shard.with_state(|state| Ok(state.rows.tiers.state.total_count == 0)).unwrap_or(false)
    }

    /// Passes all rows to `each`, with their counts as a last column.
    ///
    /// # Errors
    /// When spilled rows cannot be read, or `each` fails.
    pub fn export(&self, each: &mut dyn FnMut(RecordBatch) -> OperatorResult<()>) -> OperatorResult<()> {
        let rows = self.shard.with_state(|state| state.rows.snapshot_rows())?;
        rows.read(&Vec::from_iter(0..=self.shape().columns.len()), each)
    }

    pub(in crate::materialized_table) fn location(&self) -> Arc<TableLocation> {
        self.location.clone()
    }
}

impl fmt::Debug for LocalTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalTable").field("shape", self.shape()).finish_non_exhaustive()
    }
}
