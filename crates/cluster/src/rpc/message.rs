//! The RPC messages between a cluster's processes. A connection starts with [`Hello`] and [`Welcome`]; the
//! format of later messages depends on the [protocol version](super::version).

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use streamkeeper_cluster_common::logs::{LogChunk, LogFile, LogFiles};
use streamkeeper_dataflow::api::results;
use streamkeeper_dataflow::base::ids::{TaskId, WorkerId};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::executor::order::{Inventory, Order, Report, Worker};
use streamkeeper_dataflow::job::master_snapshot::MasterSnapshot;
use streamkeeper_dataflow::monitoring::calls::LongRunningCall;
use streamkeeper_dataflow::monitoring::hot_key::HotKey;
use streamkeeper_dataflow::monitoring::process::ProcessStatus;
use streamkeeper_dataflow::monitoring::stall::BlockedTasks;
use streamkeeper_dataflow::monitoring::table_status::SourceStatus;
use streamkeeper_net::endpoints::Suspects;

use crate::lease::LeaseGrant;

/// The first frame of a connection, sent by the connecting process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hello {
    /// The version that the connection is to use.
    pub(crate) protocol: u32,
    /// The cluster's path in ZooKeeper.
    pub(crate) cluster: String,
    /// The connecting process's role and identity.
    pub(crate) role: PeerRole,
}

/// The kind of process that connects to a JobManager.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PeerRole {
    /// A TaskManager, which [registers](FromTaskManager::Register) next.
    TaskManager {
        /// The TaskManager's id.
        id: WorkerId,
        /// The highest leader epoch that the TaskManager knows.
        epoch: u64,
        /// The [signature](crate::cluster_key::sign_message) of the TaskManager's id, which proves that it
        /// can read the cluster's znodes; empty if it could not read them.
        proof: String,
    },
    /// A standby JobManager, which connects to detect the leader's death.
    Standby {
        /// The standby's id.
        id: String,
    },
}

/// The JobManager's response to [`Hello`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Welcome {
    /// This JobManager leads.
    Accepted {
        /// The leader's epoch.
        epoch: u64,
    },
    /// The connection is rejected for a reason that the peer only logs.
    Refused(String),
    /// The JobManager supports only this range of protocol versions.
    UnsupportedProtocol { min: u32, max: u32 },
    /// The TaskManager has not proved that it has the cluster's key.
    Unauthenticated,
    /// The JobManager uses TLS, and the peer does not.
    TlsRequired,
}

/// A message from the leader to a TaskManager.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct FromLeader {
    /// The sender's epoch. A TaskManager that knows of a higher one ignores the message.
    pub(crate) epoch: u64,
    /// The command to execute.
    pub(crate) command: Command,
}

/// A command to a TaskManager.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Command {
    /// Shows that the leader is alive.
    Heartbeat,
    /// Plan this job, and be ready to run its tasks. Nothing changes when the job is already open.
    Open(Box<OpenJob>),
    /// An order for the job's tasks.
    Order(JobId, Order),
    /// Stop all tasks of the job, and drop it.
    Close(JobId),
    /// Send the job's inventory again.
    ///
    /// The response carries the request id, because a response to an earlier request may predate later
    /// orders.
    TakeInventory(JobId, u64),
    /// List or read log files. The response carries the request id.
    ReadLog(u64, LogRequest),
    /// Return rows of a query. The response carries the request id.
    FetchResults(u64, JobId, results::Request),
    /// The TaskManager is drained, and may exit: the response to [`FromTaskManager::Leaving`].
    Release,
    /// Look for the leader's probe file in a checkpoint directory, which must have this id from now on.
    ProbeStorage(PathBuf, Option<String>),
    /// Publish, for the standbys, whether the TaskManager shares the default checkpoint directory.
    StorageShared(bool),
    /// Publish which standbys are reachable, because another TaskManager cannot reach the leader.
    Survey,
    /// Probe the TaskManager at this data exchange address, and report it if it is unreachable.
    ProbePeer(String),
    /// Keep the job master's part of the latest checkpoint for the next leader.
    KeepMasterSnapshot(JobId, Box<MasterSnapshot>),
    /// Connect to each `HOST:PORT`. The response carries the probe id.
    ProbeEndpoints(u64, BTreeSet<String>),
    /// Stop waiting for the job's connection attempts, because the job moves.
    AbandonConnections(JobId),
    /// Publish, for the standbys, that the leader cannot reach a job's service that this TaskManager reaches.
    RequestHandover,
    /// The response to [`FromTaskManager::RequestLease`].
    GrantLease(LeaseGrant),
    /// Asks a standby whether it follows this leader. The number is the leader's monotonic clock.
    ConfirmLeader(u64),
}

/// The information that a TaskManager needs to plan and run a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OpenJob {
    /// The job's id.
    pub(crate) job: JobId,
    /// The spec as stored in ZooKeeper, except for passwords that only the leader can decrypt.
    pub(crate) spec: String,
    /// The job's checkpoint directory.
    pub(crate) checkpoint_directory: PathBuf,
    /// The id that the checkpoint directory must have. `None` in an object store.
    pub(crate) storage_id: Option<String>,
    /// The job's subdirectory of the checkpoint directory.
    #[serde(rename = "lineage")]
    pub(crate) chain_id: String,
    /// The fingerprint of the leader's plan, which the TaskManager's plan must match.
    pub(crate) fingerprint: u64,
}

/// A message from a TaskManager to the leader.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum FromTaskManager {
    /// Shows that the TaskManager is alive.
    Heartbeat,
    /// The first message.
    Register(Registration),
    /// A report from the job's tasks.
    Report(JobId, Report),
    /// The job's inventory, which subsumes all earlier reports; `None` if the job is not open.
    ///
    /// The number is the request id, or 0 during registration.
    Inventory(JobId, u64, Option<Inventory>),
    /// The process's resource usage, and its clock in milliseconds since 1970. Sent at the heartbeat
    /// interval.
    Process(ProcessStatus, i64),
    /// The tasks' metrics. Sent at the heartbeat interval.
    Tasks(BTreeMap<JobId, Vec<TaskProgress>>),
    /// The response to the log request with this id.
    Log(u64, LogReply),
    /// A query's rows, in response to the request with this id.
    Results(u64, results::Reply),
    /// The job's blocked tasks, for stall detection.
    Blocked(JobId, BlockedTasks),
    /// The checkpoint since which the job's tasks are idle, or `None` when they are active again.
    Idle(JobId, Option<u64>),
    /// The TaskManager shuts down once its jobs have moved.
    Leaving,
    /// Whether the probe file exists: the response to [`Command::ProbeStorage`].
    StorageProbed(PathBuf, bool),
    /// All data exchange addresses that the TaskManager cannot reach.
    Unreachable(BTreeSet<String>),
    /// The snapshot of the latest [`Command::KeepMasterSnapshot`]. It precedes each inventory.
    MasterSnapshot(JobId, Box<MasterSnapshot>),
    /// The services that seem unreachable, each with the jobs that use it. Repeated while there are any.
    SuspectEndpoints(Suspects),
    /// Whether all endpoints were reachable: the response to [`Command::ProbeEndpoints`].
    EndpointsProbed(u64, bool),
    /// Asks for the [lease](crate::lease). The number is the TaskManager's monotonic clock.
    RequestLease(u64),
    /// The TaskManager has stopped, and holds no lease. It is the last message.
    Stopped,
    /// A standby's response to [`Command::ConfirmLeader`], with its number.
    LeaderConfirmed(u64),
}

/// A request to list or read a TaskManager's log files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LogRequest {
    /// List the log files.
    List,
    /// Read at most [`streamkeeper_cluster_common::logs::MAX_CHUNK_BYTES`] of a file from this offset.
    Read(LogName, u64),
}

/// Identifies one of a process's log files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LogName {
    /// The current log file.
    Log,
    /// The standard output file.
    Out,
    /// The file with this name.
    Named(String),
}

/// A TaskManager's response to a log request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LogReply {
    /// The list of log files.
    Files(Vec<LogFile>),
    /// A chunk of a log file.
    Piece(LogChunk),
    /// Why the log is unavailable.
    Missing(String),
}

impl LogRequest {
    /// Serves the request from these files. Blocks.
    pub(crate) fn serve(&self, files: Option<&LogFiles>) -> LogReply {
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
    /// The TaskManager's id and data exchange address.
    pub(crate) worker: Worker,
    /// `taskmanager.numberOfTaskSlots`.
    pub(crate) slots: usize,
    /// The jobs that are open on the TaskManager. An inventory follows for each.
    pub(crate) jobs: BTreeSet<JobId>,
}

/// A task's status, metrics and diagnostics.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct TaskProgress {
    /// The task's id.
    pub task: TaskId,
    /// The task's metric values, in the order of `TaskMetrics::values`.
    pub metrics: Vec<i64>,
    /// The task's current long-running call, if any.
    pub call: Option<LongRunningCall>,
    /// The key that dominates the task's input, if any.
    pub hot_key: Option<HotKey>,
    /// The user-defined metrics.
    pub own: Vec<(String, f64)>,
    /// The status of the task's source.
    pub source: SourceStatus,
}
