//! The RPC messages between a cluster's processes. A connection starts with [`Hello`] and [`Welcome`]; the
//! format of later messages depends on the [protocol version](super::version).

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::calls::LongRunningCall;
use streamkeeper_dataflow::executor::order::{Inventory, Order, Report, Worker, WorkerId};
use streamkeeper_dataflow::hot_key::HotKey;
use streamkeeper_dataflow::results;
use streamkeeper_dataflow::stall::BlockedTasks;
use streamkeeper_dataflow::task::TaskId;

use crate::job_id::JobId;
use crate::logs::{LogChunk, LogFile, LogFiles};
use crate::process::ProcessStatus;

/// The prefix of the [rejection](Welcome::Refused) of an unsupported version. It is the same in every
/// release.
pub(crate) const PROTOCOL_REFUSAL: &str = "this build speaks protocol";

/// The first frame of a connection, sent by the connecting process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hello {
    /// The version that the connection is to use.
    pub(crate) protocol: u32,
    /// The cluster's place in ZooKeeper.
    pub(crate) cluster: String,
    /// Who it is.
    pub(crate) role: PeerRole,
}

/// The kind of process that connects to a JobManager.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PeerRole {
    /// A TaskManager, which [registers](FromTaskManager::Register) next.
    TaskManager {
        /// Its id.
        id: WorkerId,
        /// The highest epoch that it has heard of.
        epoch: u64,
        /// [Shows](crate::cluster_key::prove) of its id that it can read the cluster's part of ZooKeeper; empty: it could not.
        proof: String,
    },
    /// A JobManager that wants to know when this one dies.
    Standby {
        /// Its id.
        id: String,
    },
}

/// The JobManager's response to [`Hello`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Welcome {
    /// This JobManager leads.
    Accepted {
        /// Since which epoch.
        epoch: u64,
    },
    /// It does not want this connection.
    Refused(String),
}

/// The [rejection](Welcome::Refused) of a TaskManager that lacks the cluster's key when one is required.
pub(crate) const UNAUTHENTICATED_REFUSAL: &str = "the cluster has users, so its TaskManagers have to be able to read its part of ZooKeeper: give this one the same settings of \
                        high-availability.zookeeper as the JobManagers have";

/// A message from the leader to a TaskManager.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct FromLeader {
    /// The sender's epoch. A TaskManager that knows of a higher one takes no notice.
    pub(crate) epoch: u64,
    /// What is to be done.
    pub(crate) command: Command,
}

/// A command to a TaskManager.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Command {
    /// The leader is there.
    Heartbeat,
    /// Plan this job, and be ready to run its tasks. Nothing changes when the job is there already.
    Open(Box<OpenJob>),
    /// For the job's tasks.
    Order(JobId, Order),
    /// Stop all tasks of the job, and forget it.
    Close(JobId),
    /// Say again what there is of the job.
    ///
    /// The answer has the same number: an answer to an earlier request may be older than orders that were sent since.
    TakeInventory(JobId, u64),
    /// Say what is in the log. The answer has the same number.
    ReadLog(u64, LogRequest),
    /// Give rows of a query that runs there. The answer has the same number.
    FetchResults(u64, JobId, results::Request),
    /// The TaskManager is drained, and may exit: the response to [`FromTaskManager::Leaving`]. Since version 9.
    Release,
    /// Look for the leader's probe file in a checkpoint directory. Since version 10.
    ProbeStorage(PathBuf),
    /// Whether the TaskManager shares the default checkpoint directory, to be published for the standbys. Since
    /// version 10.
    StorageShared(bool),
    /// Publish which standbys are reachable, because another TaskManager cannot reach the leader. Since version 10.
    Survey,
    /// Probe the TaskManager at this data exchange address, and report it if it is unreachable. Since version 10.
    ProbePeer(String),
}

/// What a TaskManager needs to plan and run a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OpenJob {
    /// Which.
    pub(crate) job: JobId,
    /// Its spec, as it is in ZooKeeper but for passwords that only the leader can open.
    pub(crate) spec: String,
    /// Where its checkpoints are.
    pub(crate) checkpoint_directory: PathBuf,
    /// Below that.
    pub(crate) lineage: String,
    /// Of the leader's plan: that of the TaskManager must be the same.
    pub(crate) fingerprint: u64,
}

/// A message from a TaskManager to the leader.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum FromTaskManager {
    /// The TaskManager is there.
    Heartbeat,
    /// The first message.
    Register(Registration),
    /// From the job's tasks.
    Report(JobId, Report),
    /// What there is of the job. Reports before it are contained in it; `None`: the job is not open.
    ///
    /// The number is that of the request, 0 in a registration.
    Inventory(JobId, u64, Option<Inventory>),
    /// What its process takes of its machine, and what time it is there, in milliseconds since 1970: sent in the interval of heartbeats.
    Process(ProcessStatus, i64),
    /// How the tasks do: sent in the interval of heartbeats.
    Tasks(BTreeMap<JobId, Vec<TaskProgress>>),
    /// What is in the log, in answer to the request with this number.
    Log(u64, LogReply),
    /// Rows of a query, in answer to the request with this number.
    Results(u64, results::Reply),
    /// The job's blocked tasks, for stall detection. Since version 9.
    Blocked(JobId, BlockedTasks),
    /// The checkpoint since which the job's tasks are idle, or `None` when they are active again. Since version 9.
    Idle(JobId, Option<u64>),
    /// The TaskManager shuts down once its jobs have moved. Since version 9.
    Leaving,
    /// Whether the probe file exists: the response to [`Command::ProbeStorage`]. Since version 10.
    StorageProbed(PathBuf, bool),
    /// All data exchange addresses that the TaskManager cannot reach. Since version 10.
    Unreachable(BTreeSet<String>),
}

/// A request to list or read a TaskManager's log files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LogRequest {
    /// Which files there are.
    List,
    /// What stands in one of them from this byte on: a piece of [`crate::logs::MAX_CHUNK_BYTES`] at most.
    Read(LogName, u64),
}

/// Identifies one of a process's log files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LogName {
    /// The one that is being written.
    Log,
    /// What was printed to standard output.
    Out,
    /// The one of this name.
    Named(String),
}

/// A TaskManager's response to a log request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LogReply {
    /// Its files.
    Files(Vec<LogFile>),
    /// A piece of one.
    Piece(LogChunk),
    /// Why there is none.
    Missing(String),
}

impl LogRequest {
    /// The answer, from these files. Blocks.
    pub(crate) fn answer(&self, files: Option<&LogFiles>) -> LogReply {
        let Some(files) = files else {
            return LogReply::Missing("the process writes no log file; set env.log.dir to enable one".into());
        };
        match self {
            Self::List => LogReply::Files(files.list()),
            Self::Read(name, offset) => {
                let name = match name {
                    LogName::Log => files.log(),
                    LogName::Out => files.out(),
                    LogName::Named(name) => name.clone(),
                };
                files.read(&name, *offset).map_or_else(|e| LogReply::Missing(e.to_string()), LogReply::Piece)
            }
        }
    }
}

/// A TaskManager's registration: its slots, and the jobs that it runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Registration {
    /// Its id and the end of its exchange.
    pub(crate) worker: Worker,
    /// `taskmanager.numberOfTaskSlots`.
    pub(crate) slots: usize,
    /// Its jobs; the inventory of each follows.
    pub(crate) jobs: BTreeSet<JobId>,
}

/// A task's metrics and diagnostics.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TaskProgress {
    /// Which.
    pub task: TaskId,
    /// Its metrics: as `TaskMetrics::values` lists them.
    pub metrics: Vec<i64>,
    /// What it has been doing for a while.
    pub call: Option<LongRunningCall>,
    /// The key that it gets most rows of.
    pub hot_key: Option<HotKey>,
    /// What its functions measure themselves.
    pub own: Vec<(String, f64)>,
}
