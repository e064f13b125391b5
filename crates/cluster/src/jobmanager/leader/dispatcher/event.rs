//! The inputs (events) and outputs (effects) of the dispatcher's state machine.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::Sender;

use streamkeeper_cluster_common::journal::JournalEntry;
use streamkeeper_coordination::drains::Drains;
use streamkeeper_coordination::jobs::{JobSpec, JobsView};
use streamkeeper_coordination::membership::TaskManagers;
use streamkeeper_dataflow::api::results;
use streamkeeper_dataflow::base::ids::{CheckpointId, WorkerId};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::config::JobSettings;
use streamkeeper_dataflow::job::JobStatus;

use super::operations::OperationKind;
use crate::jobmanager::documents::desired::UpgradeStatus;
use crate::jobmanager::documents::{RecoveredJob, SharedStatus};
use crate::jobmanager::leader::job::backoff::StartError;
use crate::jobmanager::leader::job::messages::{MasterAction, MasterCommand, MasterId, TriggerPurpose};
use crate::jobmanager::leader::job::phase::Termination;
use crate::jobmanager::leader::job::start::{StartRequest, StartedJob};
use crate::jobmanager::view::placement::PlacementView;
use crate::jobmanager::view::scaling::ScalingView;
use crate::lease::GrantorEvent;
use crate::rpc::message::{Command, FromTaskManager, LogReply, LogRequest};
use crate::storage_probe::{ProbeResults, StorageProbe};

/// An input of the dispatcher.
pub(crate) enum Event {
    /// Time has passed.
    Tick,
    /// The main thread has answered a query, which changes nothing.
    Queried,

    /// The jobs in ZooKeeper have changed.
    Jobs(Arc<JobsView>),
    /// The TaskManagers in ZooKeeper have changed.
    TaskManagers(Arc<TaskManagers>),
    /// The drain requests in ZooKeeper have changed.
    Drains(Arc<Drains>),
    /// ZooKeeper cannot be reached.
    Suspended,
    /// ZooKeeper is reachable again.
    Resumed,

    /// A message from a TaskManager.
    Message(WorkerId, FromTaskManager),
    /// The connection to a TaskManager has broken.
    Disconnected(WorkerId),
    /// A TaskManager's port refuses connections.
    Dead(WorkerId),
    /// A confirmation of the leadership, on which the leases depend.
    Lease(GrantorEvent),
    /// The results of probing a checkpoint directory.
    StorageProbed(PathBuf, ProbeResults),
    /// The storage of a checkpoint directory has returned, or new storage was accepted.
    StorageAvailable(PathBuf),
    /// Whether the leader has reached the endpoint of [`Effect::ProbeEndpoint`] with this probe id.
    EndpointProbed(u64, bool),

    /// The result of reading a job's documents.
    Recovered(JobId, MasterId, Result<Box<RecoveredJob>, StartError>),
    /// A job master has started, or has failed to start or to continue.
    Started(JobId, MasterId, Result<Box<StartedJob>, StartError>),
    /// A job master reports the job's status.
    Status(JobId, MasterId, JobStatus),
    /// A job master reports one of its actions.
    Action(JobId, MasterAction),
    /// A job must fail for a reason outside its tasks, such as documents that cannot be written.
    FailJob(JobId, String),
    /// A requested checkpoint or savepoint has completed or failed.
    TriggerResult(TriggerPurpose, Result<CheckpointId, String>),
    /// The result of [`Effect::CheckExport`] for an operation: the savepoint's path, or the obstacle.
    ExportChecked(String, Result<PathBuf, String>),
    /// The last checkpoint of a stopped job was exported as a savepoint. Its id is 0 if the job has none.
    Exported(JobId, Result<CheckpointId, String>),
    /// A job's result has been stored.
    Ended(JobId),
    /// A job's result could not be stored, for the given reason.
    ResultWriteFailed(Box<Termination>, String),

    /// A job with this name was submitted through this JobManager.
    Submitted(JobId, String),
    /// A client requests the rollback of an upgrade whose version has completed no checkpoint.
    AbortTrial { job: JobId, upgrade: String, reason: String },
    /// A client requests an asynchronous operation with this id. The response is whether it has started.
    StartOperation(String, OperationKind, Sender<bool>),
    /// A client requests a TaskManager's log.
    ReadLog(WorkerId, LogRequest, Sender<LogReply>),
    /// A client asks for the scaling state of one job, or of all.
    Scaling(Option<JobId>, Sender<ScalingView>),
    /// A client requests the placement state of the TaskManagers.
    ViewPlacement(Sender<PlacementView>),
    /// A client fetches the rows of a query.
    FetchResults(JobId, results::Request, Sender<results::Reply>),
}

/// An action that the dispatcher requests. Effects are executed in order.
pub(crate) enum Effect {
    /// Append an entry to the journal.
    Record(JournalEntry),
    /// Send a command to a TaskManager.
    Send(WorkerId, Command),
    /// Send a command to all standbys.
    SendToStandbys(Command),
    /// Read the lease stamp from ZooKeeper, after changing it if `revokes` is set.
    ReadLeaseStamp { requested_at: u64, revokes: bool },
    /// Allow commands to be sent to a newly registered TaskManager.
    Admit(WorkerId),
    /// Probe whether the TaskManager process at this address is dead.
    Probe(WorkerId, String),
    /// Probe whether TaskManagers share a checkpoint directory.
    ProbeStorage(StorageProbe),
    /// Probe whether the leader reaches a job's service. The number is the probe id.
    ProbeEndpoint(u64, String),
    /// Send a command to the job's master.
    SendToMaster(JobId, MasterCommand),

    /// Fence the job's master, if any, wait for its last write, and then read the job's documents.
    Recover(JobId, MasterId),
    /// Plan a job, and start its master.
    Start(Box<StartRequest>),
    /// Collect the outcome of a terminated job master, and write the job's result.
    Finalize {
        job: JobId,
        master: MasterId,
        /// A failure cause from outside the job master.
        external_failure: Option<String>,
        settings: Option<Box<JobSettings>>,
        savepoint: Option<PathBuf>,
        status: SharedStatus,
    },
    /// Check that a job's last checkpoint can be exported as this savepoint.
    CheckExport { job: JobId, operation: String, savepoint: PathBuf },
    /// Write a job's result.
    End(Box<Termination>, SharedStatus),
    /// Drop the master of a removed job.
    DropMaster(JobId),
    /// Restore a job's spec in ZooKeeper.
    RestoreSpec(JobId, Arc<JobSpec>),
    /// Store the outcome of an upgrade.
    WriteUpgradeStatus(JobId, SharedStatus, UpgradeStatus),
}
