//! Wraps a CDC source, so that no barrier passes before its snapshot is complete.

use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::source::{Poll, Source, SourceReader, Split, SplitEnumerator};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::snapshot::state::SnapshotFn;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

pub(super) struct ResnapshotSource {
    pub(super) inner: Arc<dyn Source<RecordBatch>>,
    pub(super) options: OptionMap,
    pub(super) reset_position: fn(&OptionMap, bool) -> OperatorResult<()>,
}

impl Source<RecordBatch> for ResnapshotSource {
    fn enumerator(
        &self,
        parallelism: usize,
        restored: Option<&[u8]>,
    ) -> OperatorResult<Box<dyn SplitEnumerator>> {
        self.inner.enumerator(parallelism, restored)
    }

    fn reader(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SourceReader<RecordBatch>>> {
        let inner = self.inner.reader(context)?;
        if !context.is_fresh_start() {
            return Ok(inner);
        }
        // Reset the server's position in subtask 0, which receives the only split when it is deployed, before
        // any barrier.
        if context.subtask == 0 && !self.is_bounded() {
            (self.reset_position)(&self.options, context.attempt == 0)?;
        }
        Ok(Box::new(ResnapshotReader { inner, snapshot_split: None }))
    }

    fn is_bounded(&self) -> bool {
        self.inner.is_bounded()
    }
}

struct ResnapshotReader {
    inner: Box<dyn SourceReader<RecordBatch>>,
    /// The split's id, until its snapshot has been emitted.
    snapshot_split: Option<String>,
}

#[deny(clippy::missing_trait_methods)]
impl SourceReader<RecordBatch> for ResnapshotReader {
    fn add_split(&mut self, split: Split) -> OperatorResult<()> {
        self.snapshot_split = Some(split.id.clone());
        self.inner.add_split(split)
    }

    fn found(&mut self) -> Option<Split> {
        self.inner.found()
    }

    fn poll(&mut self, now_ms: Timestamp) -> OperatorResult<Poll<RecordBatch>> {
        let polled = self.inner.poll(now_ms)?;
        let has_just_completed = self.snapshot_split.take_if(|split| !self.inner.has_unread(split)).is_some();
        match polled {
            // The snapshot is complete. Request an immediate poll, so that the task does not sleep while a
            // deferred checkpoint barrier is pending.
            Poll::WaitUntil(_) if has_just_completed => Ok(Poll::WaitUntil(now_ms)),
            polled => Ok(polled),
        }
    }

    fn has_unread(&self, split: &str) -> bool {
        self.inner.has_unread(split)
    }

    fn defers_checkpoint(&mut self) -> bool {
        self.snapshot_split.is_some() || self.inner.defers_checkpoint()
    }

    fn can_pause(&self) -> bool {
        self.inner.can_pause()
    }

    fn is_in_transaction(&self) -> bool {
        self.inner.is_in_transaction()
    }

    fn downstream_watermark(&self) -> Option<Timestamp> {
        self.inner.downstream_watermark()
    }

    fn snapshot_tables(&mut self) -> OperatorResult<Vec<(String, Split)>> {
        self.inner.snapshot_tables()
    }

    fn pending_records(&self) -> Option<u64> {
        self.inner.pending_records()
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        // Fail a checkpoint in the middle of the CDC snapshot. It can arrive because a paused task cannot
        // defer barriers.
        if self.snapshot_split.is_some() {
            return Err(OperatorError::recoverable(
                "the source was paused during a resnapshot, which must start again",
            ));
        }
        self.inner.snapshot()
    }

    fn snapshot_state(&mut self) -> Vec<(String, SnapshotFn)> {
        self.inner.snapshot_state()
    }

    fn needs_idle_checkpoint(&self) -> bool {
        self.inner.needs_idle_checkpoint()
    }

    fn on_checkpoint(&mut self, checkpoint: CheckpointId) {
        self.inner.on_checkpoint(checkpoint);
    }

    fn on_checkpoint_complete(&mut self, checkpoint: CheckpointId) {
        self.inner.on_checkpoint_complete(checkpoint);
    }
}
