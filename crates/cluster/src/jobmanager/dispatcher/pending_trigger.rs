//! The state of a checkpoint, savepoint or stop request. The decision logic is in `triggers`.

use streamkeeper_dataflow::element::CheckpointId;
use streamkeeper_dataflow::job::trigger::Trigger;

use crate::job_id::JobId;
use crate::jobmanager::job::messages::MasterId;

/// A checkpoint, savepoint or stop request that has no outcome yet. Each belongs to a running operation,
/// which bounds their number.
pub(super) struct PendingTrigger {
    pub(super) operation: String,
    pub(super) job: JobId,
    pub(super) trigger: Trigger,
    pub(super) step: TriggerStep,
    /// Whether tasks may have written to the savepoint's directory.
    pub(super) is_directory_used: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TriggerStep {
    /// The request waits for the job to have a master.
    Queued,
    Sent(MasterId),
    /// A replaced master has completed the savepoint of a stop, and its successor finishes the job.
    Stopping(CheckpointId),
}
