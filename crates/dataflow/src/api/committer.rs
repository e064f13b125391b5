//! The second phase of a sink's two-phase commit.

use super::cleanup::Cleanup;
use crate::base::error::OperatorResult;

/// Pre-committed output that is not yet visible, in the sink's own encoding, which identifies its target.
pub type Committable = Vec<u8>;

/// Makes committables visible.
pub trait Committer: Send + Sync {
    /// Called when the sink `uid` starts without a checkpoint, before its sources choose what to read.
    ///
    /// # Errors
    /// When the target cannot be reached.
    fn on_fresh_start(&self, chain_id: &str, uid: &str) -> OperatorResult<()> {
        let _ = (chain_id, uid);
        Ok(())
    }

    /// Commits idempotently. A restore repeats earlier commits, even if another system has since changed or
    /// removed their output.
    ///
    /// # Errors
    /// When a commit fails. It will be retried.
    fn commit(&self, committables: &[Committable]) -> OperatorResult<()>;

    /// Like [`Self::commit`], for output whose writers no longer run.
    ///
    /// # Errors
    /// When a commit fails.
    fn commit_restored(&self, committables: &[Committable]) -> OperatorResult<()> {
        self.commit(committables)
    }

    /// Commits the restored checkpoint's `committables`, and aborts all other pending output of earlier
    /// attempts in the same `chain_id`. Called before the tasks of `attempt` start.
    ///
    /// Attempt numbers restart when a job is started from a checkpoint. Then `attempt` is `None`, and all
    /// pending output is stale. A master that has lost leadership may call this late, while a later attempt
    /// runs.
    ///
    /// # Errors
    /// When pending output cannot be committed or aborted.
    fn recover(
        &self,
        chain_id: &str,
        attempt: Option<u32>,
        committables: &[Committable],
    ) -> OperatorResult<()>;

    /// Commits the last checkpoint of a job that has ended, on behalf of tasks that may not have done so. No
    /// writer starts afterwards.
    ///
    /// # Errors
    /// When a commit fails.
    fn commit_last(&self, chain_id: &str, committables: &[Committable]) -> OperatorResult<()> {
        self.recover(chain_id, Some(0), committables)
    }

    /// The name under which the target lists the sink's pending output, whatever the sink's uid.
    fn output_namespace(&self) -> Option<&str> {
        None
    }

    /// Aborts the pending output of earlier attempts in the whole [namespace](Self::output_namespace),
    /// including that of sinks which the job no longer has. Called once all sinks have
    /// [recovered](Self::recover). Without a namespace, it concerns only this sink's output.
    ///
    /// Unless the sink has a [cleanup](Self::cleanup), it is also called repeatedly after a TaskManager was lost,
    /// while the tasks of `attempt` run.
    fn abort_stale_output(&self, _chain_id: &str, _attempt: Option<u32>) -> OperatorResult<()> {
        Ok(())
    }

    /// Aborts pending output by fencing token, if that output blocks other clients of the target. It thereby covers
    /// the job's predecessors, and can outlive the job.
    fn cleanup(&self, _chain_id: &str) -> Option<Cleanup> {
        None
    }

    /// Whether uncommitted output can expire, as a Kafka transaction does. If so, the previous checkpoint is
    /// retained too, so that the lost rows can be replayed.
    fn expires(&self) -> bool {
        false
    }

    /// Whether consumers expect rows within about a second. If so, a job without a configured interval takes
    /// checkpoints that often while they are cheap.
    fn is_latency_sensitive(&self) -> bool {
        false
    }

    /// Whether readers see no row before its commit. Until then, the job may delay rows to form larger batches.
    fn hides_uncommitted_rows(&self) -> bool {
        true
    }

    /// Cleans up after the job was canceled or has failed permanently.
    ///
    /// Commits `committables`, which belong to the last completed checkpoint. Aborts all other transactions,
    /// uploads, hidden files and locks of attempts before `attempt`, so that they block no other client. The
    /// `held` committables belong to a later savepoint, and stay pending for a job that restores it.
    ///
    /// Hung tasks may still be running. Transient failures are retried for a limited time.
    ///
    /// # Errors
    /// When pending output cannot be committed or aborted.
    fn conclude(
        &self,
        chain_id: &str,
        attempt: u32,
        committables: &[Committable],
        held: &[Committable],
    ) -> OperatorResult<()> {
        match held {
            [] => self.recover(chain_id, Some(attempt), committables),
            _ => self.commit(committables),
        }
    }
}
