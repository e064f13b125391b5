//! A plain table that belongs to one session: a shard without a job.

use std::fmt;
use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::datatypes::SchemaRef;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::base::random::new_chain_id;
use streamkeeper_queryable::TableLocation;
use streamkeeper_sql_expr::shape::Shape;
use streamkeeper_types::schema::to_arrow_schema;

use super::{SequencePositions, Sequences};
use crate::materialized_table::rows::with_count_column;
use crate::materialized_table::shard::{Committer, Shard, ShardHandle, ShardState};

/// The rows of a plain table in this process. They are charged to the process's state memory, and spill like
/// other state.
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
            OperatorContext { lineage: new_chain_id(), ..OperatorContext::detached("plain table", 0, 1) };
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

    /// Whether the table is known to have no rows, and to have generated no values.
    pub fn is_empty(&self) -> bool {
        self.shard
            .with_state(|state| {
                Ok(state.rows.tiers.state.total_count == 0 && state.sequences.positions().is_empty())
            })
            .unwrap_or(false)
    }

    /// The positions of the table's sequences.
    ///
    /// # Errors
    /// When the table's state has failed.
    pub fn sequences(&self) -> OperatorResult<SequencePositions> {
        self.shard.with_state(|state| Ok(state.sequences.positions()))
    }

    /// Continues the sequences of another table.
    ///
    /// # Errors
    /// When the table's state has failed.
    pub fn set_sequences(&self, positions: SequencePositions) -> OperatorResult<()> {
        self.shard.with_state(|state| {
            state.sequences = Sequences::starting_at(positions);
            Ok(())
        })
    }

    /// The schema of the rows that [`LocalTable::export`] produces.
    pub fn export_schema(&self) -> SchemaRef {
        to_arrow_schema(&with_count_column(&self.shape().columns))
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
