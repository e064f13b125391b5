//! Messages between a job master and the dispatcher.

use std::collections::BTreeMap;

use streamkeeper_dataflow::base::ids::{CheckpointId, TaskId, VertexId, WorkerId};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::base::notice::Notice;
use streamkeeper_dataflow::data::element::BarrierKind;
use streamkeeper_dataflow::executor::order::Report;
use streamkeeper_dataflow::job::trigger::Trigger;
use streamkeeper_dataflow::monitoring::stall::BlockedTasks;

/// The generation number of a job master under one leader. A job gets a new number whenever it needs a new
/// master. Messages from or to an earlier generation are stale, and are ignored.
pub(crate) type MasterId = u64;

/// A command to a job master.
#[derive(Debug)]
pub(crate) enum MasterCommand {
    /// Stop all tasks: the job ends.
    Cancel,
    /// Take a checkpoint or a savepoint.
    Trigger(Trigger, TriggerPurpose),
    /// A report from a TaskManager.
    Report(WorkerId, Report),
    /// A TaskManager's blocked tasks, for stall detection.
    Blocked(WorkerId, BlockedTasks),
    /// The checkpoint since which a TaskManager's tasks are idle, if they are.
    Idle(WorkerId, Option<u64>),
    /// A TaskManager is lost, with all tasks that it had.
    WorkerLost(WorkerId),
    /// Restart the tasks on other TaskManagers, for this reason, without counting a failure.
    Relocate(String),
    /// Replace the latest checkpoint if the storage lacks it.
    VerifyCheckpoint,
    /// There may be enough slots now.
    ResourcesChanged,
}

impl MasterCommand {
    /// The TaskManager that this command concerns.
    pub(crate) fn worker(&self) -> Option<&WorkerId> {
        match self {
            Self::Report(worker, _)
            | Self::Blocked(worker, _)
            | Self::Idle(worker, _)
            | Self::WorkerLost(worker) => Some(worker),
            Self::Cancel
            | Self::Trigger(..)
            | Self::Relocate(_)
            | Self::VerifyCheckpoint
            | Self::ResourcesChanged => None,
        }
    }
}

/// The purpose for which a checkpoint or savepoint was triggered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum TriggerPurpose {
    /// The asynchronous operation with this id.
    Operation(String),
    /// A rescale or rebalance.
    Rescale(JobId, MasterId),
    /// An upgrade.
    Upgrade(JobId, MasterId),
}

/// A job master's command to its TaskManagers, reported to the dispatcher for display.
#[derive(Debug)]
pub(crate) enum MasterAction {
    /// Start these tasks on `worker`, restoring from the checkpoint `restore`, with each vertex's attempt
    /// number.
    Deploy {
        worker: WorkerId,
        tasks: Vec<TaskId>,
        restore: Option<CheckpointId>,
        attempts: BTreeMap<VertexId, u32>,
    },
    /// Take a checkpoint of this kind. A savepoint also has a path.
    TriggerCheckpoint(CheckpointId, BarrierKind, Option<String>),
    /// Commit the output of a completed checkpoint.
    CompleteCheckpoint(CheckpointId),
    /// Discard an aborted checkpoint.
    AbortCheckpoint(CheckpointId),
    /// Informational: the master restarts the job, for this reason.
    Restart { reason: String, is_deadlock: bool },
    /// Informational: failed tasks restart after this many milliseconds.
    NextTry(i64),
    /// Informational: whether the job is idle, so that it takes no periodic checkpoints.
    Idle(bool),
    /// Informational: a notice for the user.
    Notice(Notice),
}
