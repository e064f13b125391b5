//! The hooks of a job that serves its state to readers while it runs. The protocol of those reads is outside the
//! runtime.

use std::sync::Arc;

use crate::api::operator::OperatorContext;
use crate::base::error::OperatorResult;
use crate::base::ids::CheckpointId;

/// The state of a job's tasks in one process, as its executor reports it to the job's shards.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct JobProgress {
    /// The completed checkpoint since which no source has had a backlog.
    pub caught_up_at: Option<CheckpointId>,
    /// Whether no task has changed since the latest completed checkpoint.
    pub is_idle: bool,
    /// Whether the job's sources are paused.
    pub is_suspended: bool,
}

/// Receives a job's checkpoint chain id and its progress. It must not block.
pub type ProgressListener = fn(&str, JobProgress);

/// Restores one subtask's state from its context, and begins to serve it. Dropping the function frees that state.
pub type RestoreStandby = Box<dyn Fn(&OperatorContext, JobProgress) -> OperatorResult<()> + Send>;

/// A standby shard: a read-only copy of a subtask's checkpoint, which serves readers while the job restarts.
pub struct StandbySlot {
    /// Readers find the shard until this guard is dropped.
    pub registration: Box<dyn Send>,
    /// Fills the shard.
    pub restore: RestoreStandby,
}

/// Registers an empty standby shard for a checkpoint chain, a subtask, a checkpoint, and the attempt that is about
/// to start from it.
pub type RegisterStandby = Arc<dyn Fn(&str, usize, CheckpointId, u32) -> StandbySlot + Send + Sync>;

/// The operator whose state a job serves.
#[derive(Clone)]
pub struct ServedTable {
    /// The index of the operator's vertex.
    pub vertex: usize,
    /// The operator's uid.
    pub uid: String,
    /// Registers the operator's standby shards.
    pub register_standby: RegisterStandby,
}
