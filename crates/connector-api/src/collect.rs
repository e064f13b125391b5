//! The `collect` sink, which delivers the result batches of a SELECT to the caller.
//!
//! Invariant: each subtask's batches arrive in order, so applying all changes yields the query's result.

use std::fmt;
use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::sink::{Committable, Sink, SinkWriter};
use streamkeeper_dataflow::base::ids::CheckpointId;

/// Receives the rows of a query, concurrently from all sink subtasks.
pub trait RowConsumer: Send + Sync {
    /// Consumes a batch of the query's columns. In a changelog, the last column is the row kind, named
    /// [`ROW_KIND_COLUMN`](streamkeeper_types::row_kind::ROW_KIND_COLUMN). Blocking here backpressures the
    /// job.
    ///
    /// # Errors
    /// When the rows cannot be consumed. The job then fails.
    fn rows(&self, batch: RecordBatch) -> OperatorResult<()>;
}

/// A sink that passes all rows to a consumer.
#[derive(Clone)]
pub struct CollectSink(Arc<dyn RowConsumer>);

impl CollectSink {
    /// Creates a sink that passes its rows to `consumer`.
    pub fn new(consumer: Arc<dyn RowConsumer>) -> Self {
        Self(consumer)
    }
}

impl fmt::Debug for CollectSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CollectSink")
    }
}

impl Sink<RecordBatch> for CollectSink {
    fn writer(&self, _context: &OperatorContext) -> OperatorResult<Box<dyn SinkWriter<RecordBatch>>> {
        Ok(Box::new(self.clone()))
    }
}

impl SinkWriter<RecordBatch> for CollectSink {
    fn write(&mut self, batch: RecordBatch) -> OperatorResult<()> {
        self.0.rows(batch)
    }

    fn prepare_commit(&mut self, _checkpoint: CheckpointId) -> OperatorResult<Vec<Committable>> {
        Ok(Vec::new())
    }
}
