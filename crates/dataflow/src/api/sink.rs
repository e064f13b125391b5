//! Sinks: a writer per subtask, and for exactly-once output a committer.
//!
//! Invariant: a committable is committed only when the checkpoint that holds it is durable, and committing it
//! again changes nothing. Restore of checkpoint n commits all committables up to n and aborts the rest.

use std::collections::BTreeMap;
use std::sync::Arc;

use streamkeeper_diagnostics::{Limit, WarningKind};

use super::cleanup::Cleanup;
pub use super::committer::{Committable, Committer};
use super::fencing::{Fencing, wait_for_lease};
use super::node::OperatorNode;
use super::operator::{Operator, OperatorContext, OperatorFactory, Output};
use super::rewrite::{LatestChangesFactory, Rewriter};
use crate::base::error::{OperatorError, OperatorResult};
use crate::base::fault;
use crate::base::fencing::Lease;
use crate::base::ids::CheckpointId;
use crate::base::notice;
use crate::base::time::{Clock, SystemClock, Timestamp};
use crate::data::batch::Batch;
use crate::monitoring::metrics::TaskMetrics;
use crate::snapshot::state::SnapshotFn;

/// Writes batches on the thread of its subtask.
pub trait SinkWriter<B> {
    /// Writes a batch.
    ///
    /// # Errors
    /// When the batch cannot be written (a full disk, say), or a row cannot be formatted. No part of the
    /// batch becomes visible.
    fn write(&mut self, batch: B) -> OperatorResult<()>;

    /// Pre-commits: makes all written rows durable but not visible, and returns their committables. A
    /// non-transactional sink flushes, and returns none.
    ///
    /// # Errors
    /// When the rows cannot be made durable.
    fn prepare_commit(&mut self, checkpoint: CheckpointId) -> OperatorResult<Vec<Committable>>;

    /// Returns the writer's state other than committables. On restore, each item goes to one writer, which
    /// reads it with [`restored_state`]. Called after `prepare_commit`.
    fn state(&self) -> Vec<Vec<u8>> {
        Vec::new()
    }

    /// Called when the watermark advances. Any further row at or below `watermark` is late.
    fn on_watermark(&mut self, watermark: Timestamp) {
        let _ = watermark;
    }

    /// Whether the writer has capacity. While it is false, the task waits for the context's waker. Like
    /// [`Operator::wants_input`], it is called only if the sink is the head of its chain.
    fn wants_input(&self) -> bool {
        true
    }

    /// Whether all written rows have been delivered. Called at the end of input, like
    /// [`Operator::is_drained`].
    fn is_drained(&self) -> bool {
        true
    }

    /// See [`Operator::is_full`].
    fn is_full(&self) -> bool {
        false
    }

    /// See [`Operator::delays_end_of_input`].
    fn delays_end_of_input(&self) -> bool {
        false
    }

    /// Whether the writer could not resume from a checkpoint now. See [`Operator::declines_checkpoint`].
    fn declines_checkpoint(&self) -> bool {
        false
    }

    /// Sends the buffered rows that the target may reject, while they can still become dead letters.
    ///
    /// # Errors
    /// As for `write`.
    fn before_finish(&mut self) -> OperatorResult<()> {
        Ok(())
    }

    /// Called at the end of input. Afterwards, at most one call of `prepare_commit` has output to commit.
    fn finish(&mut self) {}

    /// Sends the rows that the writer holds in its [state](Self::state) of this completed checkpoint. Unlike a
    /// committer, the writer can report the rows that the target rejects as dead letters.
    ///
    /// # Errors
    /// When the rows cannot be delivered.
    fn deliver(&mut self, checkpoint: CheckpointId) -> OperatorResult<()> {
        let _ = checkpoint;
        Ok(())
    }

    /// Called when a checkpoint is complete, and all committables up to it are committed.
    fn on_committed(&mut self, checkpoint: CheckpointId) {
        let _ = checkpoint;
    }

    /// The earliest processing time at which `on_processing_time` wants to be called, for example to roll a
    /// file or to flush.
    fn next_processing_time(&self) -> Option<Timestamp> {
        None
    }

    /// Called when the time from `next_processing_time` is reached.
    ///
    /// # Errors
    /// As for `write`.
    fn on_processing_time(&mut self, now_ms: Timestamp) -> OperatorResult<()> {
        let _ = now_ms;
        Ok(())
    }
}

/// Whether [`Committer::recover`] must abort pending output that `writer_attempt` left, given its own
/// `attempt` argument. Output whose name holds no attempt number is stale.
pub fn is_stale_output(writer_attempt: Option<u32>, attempt: Option<u32>) -> bool {
    match (writer_attempt, attempt) {
        (Some(writer_attempt), Some(attempt)) => writer_attempt < attempt,
        _ => true,
    }
}

/// A sink of batches.
pub trait Sink<B>: Send + Sync {
    /// The writer of one subtask.
    ///
    /// # Errors
    /// When the target cannot be written to.
    fn writer(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SinkWriter<B>>>;

    /// The committer, or `None` if rows become visible as they are written.
    fn committer(&self) -> Option<Arc<dyn Committer>> {
        None
    }

    /// Ends the sessions of replaced tasks, for a sink that is fenced by its [sessions](Fencing::Sessions). Each
    /// writer must do so itself before it writes. The job master runs this when no writer can, as after a cancellation.
    fn session_cleanup(&self) -> Option<Cleanup> {
        None
    }
}

/// Name and fingerprint of the list state that holds a sink's committables.
pub(crate) const COMMITTABLES: (&str, &str) = ("$committables", "committable v1");

/// Name and fingerprint of the list state that holds the state of the sink writers.
const WRITER_STATE: (&str, &str) = ("$writers", "writer v1");

/// Returns this writer's share of the [`SinkWriter::state`] items in the restored checkpoint.
///
/// # Errors
/// When the state is of another version.
pub fn restored_state(context: &OperatorContext) -> OperatorResult<Vec<Vec<u8>>> {
    Ok(context.restored.list(WRITER_STATE.0, WRITER_STATE.1)?.map(<[u8]>::to_vec).collect())
}

/// Creates the last operator of a chain, which writes its input to `sink` and commits when a checkpoint
/// completes. The sink is fenced by the [lease](Fencing::Lease).
pub fn node<B: Batch>(
    uid: impl Into<String>,
    name: impl Into<String>,
    sink: Arc<dyn Sink<B>>,
) -> OperatorNode<B, B> {
    fenced_node(uid, name, sink, Fencing::Lease, None)
}

/// Like [`node`], for a sink whose connector declares how it is fenced. With `latest_changes`, the sink's keys are
/// [rewritten](super::rewrite) when a lost host returns.
pub fn fenced_node<B: Batch>(
    uid: impl Into<String>,
    name: impl Into<String>,
    sink: Arc<dyn Sink<B>>,
    fencing: Fencing,
    latest_changes: Option<LatestChangesFactory<B>>,
) -> OperatorNode<B, B> {
    let committer = sink.committer();
    let session_cleanup = sink.session_cleanup();
    debug_assert_eq!(session_cleanup.is_some(), fencing == Fencing::Sessions);
    let factory: OperatorFactory<B, B> = Arc::new(move || {
        Box::new(SinkOperator {
            sink: sink.clone(),
            fencing,
            lease: Lease::permanent(),
            name: String::new(),
            writer: None,
            latest_changes: latest_changes.clone(),
            rewriter: None,
            pending: BTreeMap::new(),
            metrics: None,
        })
    });
    OperatorNode { committer, session_cleanup, ..OperatorNode::new(uid, name, factory) }
}

struct SinkOperator<B> {
    sink: Arc<dyn Sink<B>>,
    fencing: Fencing,
    lease: Lease,
    name: String,
    writer: Option<Box<dyn SinkWriter<B>>>,
    latest_changes: Option<LatestChangesFactory<B>>,
    rewriter: Option<Rewriter<B>>,
    /// Uncommitted output by checkpoint. The output of an aborted checkpoint is included in the next
    /// snapshot.
    pending: BTreeMap<CheckpointId, Vec<Committable>>,
    metrics: Option<Arc<TaskMetrics>>,
}

impl<B: Batch> SinkOperator<B> {
    fn writer(&mut self) -> OperatorResult<&mut Box<dyn SinkWriter<B>>> {
        self.writer.as_mut().ok_or_else(|| OperatorError::fatal("the sink was used before it was opened"))
    }

    /// Makes a call that may write to the external system. Without the lease, the task waits.
    fn write_fenced<T>(
        &mut self,
        call: impl FnOnce(&mut dyn SinkWriter<B>) -> OperatorResult<T>,
    ) -> OperatorResult<T> {
        if self.fencing.writes_need_lease() {
            wait_for_lease(&self.lease)?;
        }
        let result = call(&mut **self.writer()?);

        // A lease that is held again proves that no successor has written meanwhile.
        if self.fencing == Fencing::Lease && !self.lease.is_held() {
            wait_for_lease(&self.lease).inspect_err(|_| self.warn_of_late_write())?;
        }
        result
    }

    fn warn_of_late_write(&self) {
        notice::warn(
            WarningKind::Limit(Limit::UnfencedWrite),
            format_args!(
                "{}: this host lost its lease during a write, which may have arrived after those of the next \
                 attempt. If the job has ended or restarted since, run it again or upgrade it with --reread",
                self.name
            ),
        );
    }
}

impl<B: Batch> Operator<B, B> for SinkOperator<B> {
    /// Creates the writer. Restored committables are ignored, because [`Committer::recover`] committed them
    /// before any task started.
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.lease = context.lease.clone();
        self.name.clone_from(&context.name);
        if self.fencing.writes_need_lease() {
            wait_for_lease(&self.lease)?;
        }
        self.writer = Some(self.sink.writer(context)?);
        self.rewriter = self.latest_changes.as_ref().and_then(|factory| Rewriter::open(factory, context));
        self.metrics = Some(context.metrics.clone());
        Ok(())
    }

    fn on_batch(&mut self, _input: usize, batch: B, _out: &mut dyn Output<B>) -> OperatorResult<()> {
        if let Some(metrics) = &self.metrics {
            if metrics.first_row_at.get() == 0 {
                metrics.first_row_at.set(SystemClock.now_ms());
            }
            metrics.num_records_out.add(batch.num_rows() as u64);
            metrics.num_bytes_out.add(batch.num_bytes() as u64);
        }
        if let Some(rewriter) = &mut self.rewriter {
            rewriter.record(&batch)?;
        }
        self.write_fenced(|writer| writer.write(batch))
    }

    fn on_watermark(&mut self, watermark: Timestamp, _out: &mut dyn Output<B>) -> OperatorResult<Timestamp> {
        self.writer()?.on_watermark(watermark);
        Ok(watermark)
    }

    fn wants_input(&self) -> bool {
        self.writer.as_ref().is_none_or(|writer| writer.wants_input())
    }

    fn is_drained(&self) -> bool {
        self.writer.as_ref().is_none_or(|writer| writer.is_drained())
    }

    fn is_full(&self) -> bool {
        self.writer.as_ref().is_some_and(|writer| writer.is_full())
    }

    fn delays_end_of_input(&self) -> bool {
        self.writer.as_ref().is_some_and(|writer| writer.delays_end_of_input())
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        let writer = self.writer.as_ref()?;
        // A writer without capacity wakes the task when it has some.
        let rewrite_at = match &self.rewriter {
            Some(rewriter) if writer.wants_input() => rewriter.next_time(),
            _ => None,
        };
        writer.next_processing_time().into_iter().chain(rewrite_at).min()
    }

    fn on_processing_time(&mut self, now_ms: Timestamp, _out: &mut dyn Output<B>) -> OperatorResult<()> {
        if self.wants_input()
            && let Some(rewriter) = &mut self.rewriter
            && let Some(changes) = rewriter.take_due(now_ms)?
        {
            self.write_fenced(|writer| writer.write(changes))?;
        }
        if self.rewriter.is_some() && self.writer()?.next_processing_time().is_none_or(|due| due > now_ms) {
            return Ok(());
        }
        self.write_fenced(|writer| writer.on_processing_time(now_ms))
    }

    fn finish(&mut self, _out: &mut dyn Output<B>) -> OperatorResult<()> {
        self.write_fenced(|writer| writer.before_finish())?;
        self.writer()?.finish();
        Ok(())
    }

    fn declines_checkpoint(&self) -> bool {
        self.writer.as_ref().is_some_and(|writer| writer.declines_checkpoint())
    }

    fn snapshot(&mut self, checkpoint: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        let committables = self.write_fenced(|writer| writer.prepare_commit(checkpoint))?;
        if !committables.is_empty() {
            self.pending.insert(checkpoint, committables);
        }

        let writer_state = self.writer()?.state();
        let uncommitted: Vec<Committable> = self.pending.values().flatten().cloned().collect();
        Ok(Some(Box::new(move |writer| {
            writer_state.into_iter().for_each(|item| writer.list(WRITER_STATE.0, WRITER_STATE.1, item));
            uncommitted
                .into_iter()
                .for_each(|committable| writer.list(COMMITTABLES.0, COMMITTABLES.1, committable));
            Ok(())
        })))
    }

    fn on_checkpoint_complete(&mut self, checkpoint: CheckpointId) -> OperatorResult<()> {
        let later = self.pending.split_off(&(checkpoint + 1));
        let due: Vec<Committable> =
            std::mem::replace(&mut self.pending, later).into_values().flatten().collect();
        if let Some(committer) = self.sink.committer()
            && !due.is_empty()
        {
            fault::point("before-commit");
            committer.commit(&due)?;
            fault::point("after-commit");
        }
        if self.writer.is_some() {
            self.write_fenced(|writer| writer.deliver(checkpoint))?;
            self.writer()?.on_committed(checkpoint);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::{Duration, Instant};

    use arrow::array::RecordBatch;
    use arrow::datatypes::Schema;

    use super::*;

    /// Reports whether the lease was held at each write.
    #[derive(Clone)]
    struct LeaseProbe {
        lease: Lease,
        writes: mpsc::Sender<bool>,
    }

    impl Sink<RecordBatch> for LeaseProbe {
        fn writer(&self, _: &OperatorContext) -> OperatorResult<Box<dyn SinkWriter<RecordBatch>>> {
            Ok(Box::new(self.clone()))
        }
    }

    impl SinkWriter<RecordBatch> for LeaseProbe {
        fn write(&mut self, _: RecordBatch) -> OperatorResult<()> {
            self.writes.send(self.lease.is_held()).map_err(OperatorError::fatal)
        }

        fn prepare_commit(&mut self, _: CheckpointId) -> OperatorResult<Vec<Committable>> {
            Ok(Vec::new())
        }
    }

    /// Starts a write with an expired lease, which the caller can renew.
    fn write_without_lease(fencing: Fencing) -> (Lease, mpsc::Receiver<bool>) {
        let lease = Lease::expired();
        let (writes, written) = mpsc::channel();
        let probe = LeaseProbe { lease: lease.clone(), writes };
        std::thread::spawn(move || {
            let mut operator = SinkOperator::<RecordBatch> {
                sink: Arc::new(probe.clone()),
                fencing,
                lease: probe.lease.clone(),
                name: String::new(),
                writer: Some(Box::new(probe)),
                latest_changes: None,
                rewriter: None,
                pending: BTreeMap::new(),
                metrics: None,
            };
            operator.on_batch(0, RecordBatch::new_empty(Arc::new(Schema::empty())), &mut Vec::new())
        });
        (lease, written)
    }

    #[test]
    fn write_waits_until_the_lease_is_renewed() {
        let (lease, written) = write_without_lease(Fencing::Lease);
        assert!(written.recv_timeout(Duration::from_millis(100)).is_err());
        lease.renew_until(Instant::now() + Duration::from_hours(1));
        assert_eq!(written.recv(), Ok(true));
    }

    #[test]
    fn write_that_waits_for_a_commit_needs_no_lease() {
        let (_lease, written) = write_without_lease(Fencing::Commit);
        assert_eq!(written.recv(), Ok(false));
    }
}
