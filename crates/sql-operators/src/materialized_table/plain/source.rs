//! The source of a plain table's job. It emits an empty batch after each write, which ends the job's idleness,
//! so that the job takes a checkpoint.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arrow::array::RecordBatch;
use arrow::datatypes::SchemaRef;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::source::{Poll, Source, SourceReader, Split, SplitEnumerator};
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_sql_expr::shape::Shape;
use streamkeeper_types::schema::to_arrow_schema;

use crate::materialized_table::ShardWriter;
use crate::materialized_table::shard::Committer;
use crate::one_split::one_split;

/// The source that is chained to the [`ShardWriter`] of a plain table.
#[derive(Debug, Clone)]
pub struct CommitSource {
    shape: Shape,
    schema: SchemaRef,
    /// Whether a write is waiting for a checkpoint to be requested.
    is_requested: Arc<AtomicBool>,
}

impl CommitSource {
    pub fn new(shape: Shape) -> Self {
        Self { schema: to_arrow_schema(&shape.columns), shape, is_requested: Arc::default() }
    }

    /// Creates the operator that holds the table's rows.
    pub fn writer(&self) -> ShardWriter {
        ShardWriter::for_plain_table(self.shape.clone(), Committer::Checkpoint(self.is_requested.clone()))
    }
}

impl Source<RecordBatch> for CommitSource {
    fn enumerator(
        &self,
        _parallelism: usize,
        restored: Option<&[u8]>,
    ) -> OperatorResult<Box<dyn SplitEnumerator>> {
        Ok(one_split("writes", restored))
    }

    fn reader(&self, _context: &OperatorContext) -> OperatorResult<Box<dyn SourceReader<RecordBatch>>> {
        Ok(Box::new(CommitReader { source: self.clone(), split: None }))
    }
}

struct CommitReader {
    source: CommitSource,
    split: Option<Split>,
}

impl SourceReader<RecordBatch> for CommitReader {
    fn add_split(&mut self, split: Split) -> OperatorResult<()> {
        self.split = Some(split);
        Ok(())
    }

    fn poll(&mut self, _now_ms: Timestamp) -> OperatorResult<Poll<RecordBatch>> {
        let Some(split) = &self.split else { return Ok(Poll::NeedSplit) };
        if !self.source.is_requested.swap(false, Ordering::Acquire) {
            return Ok(Poll::WaitUntil(Timestamp::MAX));
        }
        Ok(Poll::Batch { split: split.id.clone(), batch: RecordBatch::new_empty(self.source.schema.clone()) })
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        Ok(self.split.iter().cloned().collect())
    }
}
