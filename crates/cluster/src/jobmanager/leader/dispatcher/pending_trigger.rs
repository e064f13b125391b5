//! The state of a checkpoint, savepoint or stop request. The decision logic is in `triggers`.

use std::path::PathBuf;

use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::job::trigger::Trigger;

use crate::jobmanager::leader::job::fallback::{FallbackTimer, Obstacle};
use crate::jobmanager::leader::job::messages::MasterId;

/// A checkpoint, savepoint or stop request that has no outcome yet. Each belongs to a running operation,
/// which bounds their number.
pub(super) struct PendingTrigger {
    pub(super) operation: String,
    pub(super) job: JobId,
    pub(super) trigger: Trigger,
    pub(super) step: TriggerStep,
    /// Whether tasks may have written to the savepoint's directory.
    pub(super) is_directory_used: bool,
    pub(super) timer: FallbackTimer,
    pub(super) fallback: StopFallback,
}

/// How far a stop has fallen back to the job's last checkpoint.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum StopFallback {
    /// The request is no stop, drains the job, or has found the last checkpoint unusable.
    Unavailable,
    Possible,
    /// The checkpoint and the savepoint directory are being checked. The job is untouched.
    Checking(Obstacle),
    /// The job is cancelled, and its last checkpoint is then exported to this path.
    Cancelling(PathBuf),
    /// The outcome, which the client receives once the job has ended.
    Exported(Result<CheckpointId, String>),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TriggerStep {
    /// The request waits for the job to have a master.
    Queued,
    Sent(MasterId),
    /// The savepoint of a stop is complete, and the job has yet to end.
    Stopping(CheckpointId),
}
