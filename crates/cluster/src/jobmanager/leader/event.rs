//! The events of the JobManager's main thread, and the handshake with incoming RPC connections.

use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::Duration;

use parking_lot::Mutex;
use streamkeeper_coordination::drains::Drains;
use streamkeeper_coordination::election::{ElectionEvent, LeaderDocument};
use streamkeeper_coordination::jobs::JobsView;
use streamkeeper_coordination::membership::TaskManagers;
use streamkeeper_dataflow::base::ids::{CheckpointId, WorkerId};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_zookeeper::block_on;

use super::dispatcher;
use super::dispatcher::operations::{Operation, OperationKind};
use super::job::messages::MasterId;
use super::job::start::StartedJob;
use super::masters::StartedMaster;
use crate::cluster_key::{ClusterKey, verify_signature};
use crate::jobmanager::view::{ClusterView, JobView};
use crate::rpc::connection;
use crate::rpc::message::{FromTaskManager, Hello, PeerRole, Welcome};
use crate::rpc::server::{HelloHandler, send_welcome};
use crate::rpc::stream::Stream;

/// An event for the main thread. A leading number is the epoch that the event belongs to.
pub(crate) enum Event {
    /// This JobManager's election status has changed.
    Election(ElectionEvent),
    /// The current leader.
    Leader(LeaderDocument),
    /// The TaskManagers in ZooKeeper.
    TaskManagers(Arc<TaskManagers>),
    /// The jobs in ZooKeeper.
    Jobs(Arc<JobsView>),
    /// The drain requests in ZooKeeper.
    Drains(Arc<Drains>),
    /// A peer has completed the handshake.
    Hello(u64, Hello, Stream),
    /// An event on the TaskManager connection with this number.
    Rpc(u64, WorkerId, u64, connection::Event<FromTaskManager>),
    /// This standby has connected to the leader.
    ConnectedToLeader(u64, String, Stream),
    /// This standby's connection to the leader has broken.
    WatchBroken(u64, String),
    /// The leader asks whether this standby follows it. The second number identifies the request.
    ConfirmLeader(u64, u64),
    /// The leader's process is dead.
    LeaderDead(u64),
    /// An event for the dispatcher of this epoch.
    Dispatcher(u64, dispatcher::Event),
    /// A job's master has started.
    Started(u64, JobId, MasterId, StartedMaster, Box<StartedJob>),
    /// A client request for the dispatcher. A standby drops it, which closes the response channel.
    Request(dispatcher::Event),
    /// A request to start an asynchronous operation with this id. The response is whether it has started.
    StartOperation(String, OperationKind, Sender<bool>),
    /// A request for the status of an asynchronous operation.
    Operation(String, Sender<Option<Operation>>),
    /// A request to postpone a job's checkpoints. Without a master, the response channel is closed.
    HoldCheckpoints(JobId, Duration, Sender<CheckpointId>),
    /// A request for the current leader, and whether it is this JobManager.
    Leadership(Sender<(bool, Option<LeaderDocument>)>),
    /// A request for the cluster view.
    View(Sender<ClusterView>),
    /// A request for the cached documents of all jobs, once they are loaded.
    JobDocuments(Sender<Option<Arc<JobsView>>>),
    /// A request for the views of the live jobs that are not running undisturbed.
    DisturbedJobs(Sender<Vec<JobView>>),
    /// A request for the view of one job.
    Job(JobId, Sender<Option<JobView>>),
    /// Break all TaskManager connections, for testing reconnection.
    BreakConnections,
    /// Shut down.
    Stop,
}

/// The epoch in which this JobManager leads, if any, shared with the handshake threads.
pub(crate) type LeaderEpoch = Arc<Mutex<Option<u64>>>;

/// Creates the handshake handler for TaskManagers and standbys. TaskManagers receive job specs with
/// passwords, so if there is a cluster key they must prove that they have it.
pub(crate) fn on_hello(
    leading: LeaderEpoch,
    events: Sender<Event>,
    key: Option<ClusterKey>,
) -> Arc<HelloHandler> {
    Arc::new(move |hello: Hello, mut stream: Stream| {
        let epoch = *leading.lock();
        let refusal = match (&hello.role, epoch) {
            (_, None) => Welcome::Refused("this JobManager is not the leader".to_owned()),
            (PeerRole::TaskManager { epoch: peer_epoch, .. }, Some(own_epoch)) if *peer_epoch > own_epoch => {
                Welcome::Refused(format!("this JobManager's leader epoch {own_epoch} is outdated"))
            }
            (role, Some(_)) if is_unauthenticated(role, key.as_ref()) => Welcome::Unauthenticated,
            (_, Some(epoch)) => {
                if send_welcome(&mut stream, &Welcome::Accepted { epoch }).is_ok() {
                    let _ = events.send(Event::Hello(epoch, hello, stream));
                }
                return;
            }
        };
        let _ = send_welcome(&mut stream, &refusal);
    })
}

/// Whether the peer is a TaskManager that has failed to prove that it has the cluster key.
fn is_unauthenticated(role: &PeerRole, key: Option<&ClusterKey>) -> bool {
    let (PeerRole::TaskManager { id, proof, .. }, Some(key)) = (role, key) else { return false };
    block_on(async {
        let verifies = |key| verify_signature(&key, id.as_bytes(), proof.as_bytes());
        let is_authenticated = key.get().await.is_some_and(verifies);
        // Recheck the key even if the peer sent no proof, so that a deleted key is recreated.
        if !is_authenticated {
            key.mark_suspect().await;
        }
        !is_authenticated
    })
}
