//! Messages between a job master and the workers that run its tasks. All of them can be sent over the
//! network.
//!
//! Invariant: the orders and reports of one worker arrive in the order in which they were sent, or the
//! connection is lost and an [`Inventory`] resynchronizes the master. A task is addressed together with its
//! attempt, so messages for an earlier attempt are dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::checkpoint::coordinator::Subtask;
use crate::checkpoint::manifest::StateEntry;
use crate::element::{Barrier, CheckpointId};
use crate::error::OperatorError;
use crate::graph::VertexId;
use crate::live_config::ConfigSnapshot;
use crate::notice::Notice;
use crate::source::Assignment;
use crate::task::{BarrierTimings, TaskId};
use crate::time::Timestamp;

/// Identifies one incarnation of a process that runs tasks.
pub type WorkerId = String;

/// A worker and its data exchange address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Worker {
    /// Its id.
    pub id: WorkerId,
    /// `host:port` of its end of the exchange; empty in a job of one process.
    pub exchange_address: String,
}

/// The tasks that a worker must start, as whole regions, and the workers with which they exchange batches. A
/// task that is paused after the barrier of the restored checkpoint is reused as one of them if that avoids
/// reading state.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Deployment {
    /// The regions' vertices, each with its attempt.
    pub vertices: BTreeMap<VertexId, u32>,
    /// Who runs which subtask: subtask `s` of every vertex runs at `slots[s]`. As long as the highest parallelism.
    pub slots: Vec<Worker>,
    /// The checkpoint to restore.
    pub restore: Option<CheckpointId>,
    /// What rows are computed under.
    #[serde(with = "crate::live_config::as_text")]
    pub config: Arc<ConfigSnapshot>,
    /// The splits that readers begin with.
    pub splits: Vec<(Subtask, Assignment)>,
    /// How far sources that keep pace with others may go.
    pub limits: Vec<(Subtask, Timestamp)>,
}

/// A command from the job master to a worker.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Order {
    /// Start tasks.
    Deploy(Deployment),
    /// Stop the tasks of these vertices, if they are of these attempts or earlier ones. Each is reported as `Exited`.
    Cancel(BTreeMap<VertexId, u32>),
    /// Send this barrier from all sources that run here.
    Trigger(Barrier),
    /// An answer to a source.
    Assign(TaskId, Assignment),
    /// How far a source that keeps pace with others may go.
    LimitWatermark(TaskId, Timestamp),
    /// The checkpoint is durable: commit.
    Completed(CheckpointId),
    /// The savepoint of this number is complete: it stays. Nothing is committed for it.
    Kept(CheckpointId),
    /// This checkpoint, and all before it that have not completed, never will.
    Aborted(CheckpointId),
    /// Tasks of these vertices that stand still behind a rescale's barrier go on as they are.
    Resume(BTreeSet<VertexId>),
    /// The job is done: tasks leave.
    Exit,
}

/// A report from a worker to the job master.
#[derive(Debug, Serialize, Deserialize)]
pub enum Report {
    /// Its operators are open, with their state, and it takes input.
    Running(TaskId),
    /// A source's reader wants another split.
    RequestSplit(TaskId),
    /// How far a source that keeps pace with others is; `None`: it is idle.
    Progress(TaskId, Option<Timestamp>),
    /// Input has ended and all results are emitted.
    Finished(TaskId),
    /// The thread has ended, of itself or as ordered.
    Exited(TaskId, Option<OperatorError>),
    /// It has passed the barrier of this checkpoint. Its state is written once all tasks here have.
    Passed(TaskId, CheckpointId, BarrierTimings),
    /// All tasks here have passed the barrier, and their state is written.
    Snapshot {
        /// The checkpoint.
        checkpoint: CheckpointId,
        /// The tasks. Empty if a task declines the checkpoint; a master of an earlier release lets it time out.
        tasks: Vec<TaskId>,
        /// Where their state is.
        states: Vec<StateEntry>,
    },
    /// The state of tasks here could not be written.
    SnapshotFailed {
        /// The checkpoint.
        checkpoint: CheckpointId,
        /// Why.
        reason: String,
    },
    /// Something that whoever runs the job should know.
    Notice(Notice),
    /// This split of a source sends nothing, and none of its reader's others does: said again and again meanwhile.
    Quiet(TaskId, String),
    /// Tasks here are getting on with large state of a checkpoint: said again and again meanwhile.
    Restoring,
}

/// A worker's tasks and checkpoint progress for one job, reported to a master that adopts the job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inventory {
    /// [`crate::graph::JobGraph::fingerprint`] of the plan that runs here.
    pub fingerprint: u64,
    /// Tasks that have been started and whose end no master knows of.
    pub tasks: Vec<TaskInventory>,
    /// The highest checkpoint that was heard of here.
    pub highest_checkpoint: CheckpointId,
    /// The highest that is known here to be complete; 0: none.
    pub completed_checkpoint: CheckpointId,
    /// What was said here of the job so far.
    pub notices: Vec<Notice>,
}

/// One task of an [`Inventory`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskInventory {
    /// Which.
    pub task: TaskId,
    /// Where it stands.
    pub state: TaskState,
    /// Its source wants a split, and has had no answer.
    pub wants_split: bool,
    /// Ids of the splits that it got after the barrier of `completed_checkpoint`.
    pub splits: Vec<String>,
    /// The latest [`Report::Progress`].
    pub progress: Option<Option<Timestamp>>,
    /// It stands still behind the barrier of this checkpoint, and waits to be told what it is from then on.
    pub standing: Option<CheckpointId>,
}

/// The execution state of a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskState {
    /// It runs.
    Running,
    /// It has emitted everything, and waits for the last checkpoint.
    Finished,
    /// Its thread has ended: with this message, or as ordered.
    Exited(Option<OperatorError>),
}
