//! Messages between a job master and the workers that run its tasks. All of them can be sent over the
//! network.
//!
//! Invariant: the orders and reports of one worker arrive in the order in which they were sent, or the
//! connection is lost and an [`Inventory`] resynchronizes the master. A task is addressed together with its
//! attempt, so messages for an earlier attempt are dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::api::source::Assignment;
use crate::base::error::OperatorError;
use crate::base::fencing::Writer;
use crate::base::ids::{CheckpointId, Subtask, TaskId, VertexId, WorkerId};
use crate::base::notice::Notice;
use crate::base::time::Timestamp;
use crate::data::element::Barrier;
use crate::data::live_config::ConfigSnapshot;
use crate::snapshot::acknowledgement::{SnapshotStatus, WrittenState};
use crate::task::BarrierTimings;

/// A worker and its data exchange address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Worker {
    /// The worker's id.
    pub id: WorkerId,
    /// The `host:port` of the worker's data exchange. Empty in a single-process job.
    pub exchange_address: String,
}

/// The tasks that a worker must start, as whole regions, and the workers with which they exchange batches.
/// The worker may reuse a task that is paused after the barrier of the restored checkpoint, if that avoids
/// reading state.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Deployment {
    /// The regions' vertices, each with its attempt.
    pub vertices: BTreeMap<VertexId, u32>,
    /// The source of the tasks' fencing tokens.
    pub writer: Writer,
    /// The lowest attempt of any vertex of the job, including those of other regions.
    pub oldest_attempt: u32,
    /// Whether earlier tasks of the job may still run on a lost worker.
    pub follows_lost_tasks: bool,
    /// The worker of each slot: subtask `s` of every vertex runs on `slots[s]`. The length is the highest
    /// parallelism.
    pub slots: Vec<Worker>,
    /// The checkpoint to restore.
    pub restore: Option<CheckpointId>,
    /// The initial live configuration.
    #[serde(with = "crate::data::live_config::as_text")]
    pub config: Arc<ConfigSnapshot>,
    /// The readers' initial split assignments.
    pub splits: Vec<(Subtask, Assignment)>,
    /// The maximum allowed watermarks of aligned sources.
    pub limits: Vec<(Subtask, Timestamp)>,
}

/// The checkpoint that the standby shards of a restarting materialized table serve.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StandbyOrder {
    /// The latest completed checkpoint.
    pub checkpoint: CheckpointId,
    /// The attempt that starts from it next.
    pub attempt: u32,
    /// The worker of each slot.
    pub slots: Vec<WorkerId>,
}

/// A command from the job master to a worker.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Order {
    /// Start tasks.
    Deploy(Deployment),
    /// Stop the tasks of these vertices, up to the given attempt of each vertex. Each task is reported as
    /// `Exited`.
    Cancel(BTreeMap<VertexId, u32>),
    /// Inject this barrier at all sources on the worker.
    Trigger(Barrier),
    /// The response to a source's split request.
    Assign(TaskId, Assignment),
    /// The maximum allowed watermark of an aligned source.
    LimitWatermark(TaskId, Timestamp),
    /// The checkpoint is durable, so sinks must commit its output.
    Completed(CheckpointId),
    /// This savepoint is complete: retain its state, but commit nothing.
    Kept(CheckpointId),
    /// This checkpoint and all earlier incomplete ones are aborted.
    Aborted(CheckpointId),
    /// Resume the tasks of these vertices that are paused after a rescale barrier.
    Resume(BTreeSet<VertexId>),
    /// A new master keeps the tasks of these vertices that it has not cancelled. They resume if they are paused, and
    /// hold the current [lease](crate::base::fencing::Lease).
    Adopt(BTreeSet<VertexId>),
    /// Move each [fence](crate::graph::fence) one step, although no checkpoint has completed.
    AdvanceFences,
    /// A checkpoint is due, so operators must write their [backlogs](crate::spill::backlog).
    PrepareCheckpoint,
    /// A worker has registered. It may be a lost one, so keyed sinks [rewrite](crate::api::rewrite) their first keys.
    WorkerRegistered,
    /// The job has finished: all tasks exit.
    Exit,
    /// Serve the job's table from a checkpoint, until a later one completes.
    Standby(StandbyOrder),
}

/// A report from a worker to the job master.
#[derive(Debug, Serialize, Deserialize)]
pub enum Report {
    /// The task has opened its operators and restored their state.
    Running(TaskId),
    /// A source's reader wants another split.
    RequestSplit(TaskId),
    /// The watermark of an aligned source, or `None` if it is idle.
    Progress(TaskId, Option<Timestamp>),
    /// Input has ended and all results are emitted.
    Finished(TaskId),
    /// The task's thread has exited, with the error if it failed.
    Exited(TaskId, Option<OperatorError>),
    /// The task has forwarded this checkpoint's barrier. Its state is written once all local tasks have
    /// forwarded the barrier.
    Passed(TaskId, CheckpointId, BarrierTimings),
    /// All of this worker's tasks have passed the barrier, and their state is written.
    Snapshot {
        /// The checkpoint's id.
        checkpoint: CheckpointId,
        /// The acknowledged tasks.
        tasks: Vec<TaskId>,
        /// The locations of the tasks' state.
        state: WrittenState,
        /// The tasks' further findings at the barrier.
        status: SnapshotStatus,
    },
    /// A task has declined this checkpoint.
    Declined(CheckpointId),
    /// The state of this worker's tasks could not be written.
    SnapshotFailed {
        /// The checkpoint's id.
        checkpoint: CheckpointId,
        /// The cause of the failure.
        reason: String,
    },
    /// A warning or a report of lost rows, for the user.
    Notice(Notice),
    /// Neither this split nor any other split of its reader produces records. Repeated periodically.
    Quiet(TaskId, String),
    /// Local tasks are making progress restoring large state. Repeated while that lasts.
    Restoring,
    /// Whether the worker has a [write backlog](crate::spill::backlog). Repeated while it has one.
    WriteBacklog(bool),
}

/// A worker's tasks and checkpoint progress for one job, reported to a master that adopts the job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inventory {
    /// [`crate::graph::JobGraph::fingerprint`] of the plan that runs here.
    pub fingerprint: u64,
    /// The started tasks whose exit has not been reported to any master.
    pub tasks: Vec<TaskInventory>,
    /// The highest checkpoint id that the worker has seen.
    pub highest_checkpoint: CheckpointId,
    /// The highest checkpoint id that the worker knows to be complete, or 0 if there is none.
    pub completed_checkpoint: CheckpointId,
    /// The notices that the job has raised on this worker.
    pub notices: Vec<Notice>,
}

/// One task of an [`Inventory`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskInventory {
    /// The task's id.
    pub task: TaskId,
    /// The task's execution state.
    pub state: TaskState,
    /// Whether the task has a pending split request.
    pub wants_split: bool,
    /// The ids of the splits assigned to the task after the barrier of `completed_checkpoint`.
    pub splits: Vec<String>,
    /// The latest [`Report::Progress`].
    pub progress: Option<Option<Timestamp>>,
    /// The checkpoint after whose rescale barrier the task is paused, if any.
    pub standing: Option<CheckpointId>,
}

/// The execution state of a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskState {
    /// The task is running.
    Running,
    /// The task has emitted all its output, and waits for the final checkpoint.
    Finished,
    /// The task's thread has exited, with the error if it failed, or `None` if it was ordered to stop.
    Exited(Option<OperatorError>),
}
