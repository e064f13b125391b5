//! The TaskManager: runs the tasks of any number of jobs for the current leader.
//!
//! It registers an ephemeral znode, reads the leader from `leader/epoch`, and connects to that JobManager. It
//! reports its running tasks, and then executes commands and sends reports. Running tasks need neither
//! ZooKeeper nor a leader. Invariant: tasks start and stop only on a command from the leader of the highest
//! known epoch, and never because there is no leader.
//!
//! - `link`: the state machine of the leader connection
//! - `hosted`: one running job; `pending`: a job that is being planned or stopped
//! - `main_thread`: the main thread, which executes the effects of `link` and relays commands and reports, and
//!   renews the [lease](crate::lease)
//! - `watches`: ZooKeeper watches; `survey`: which JobManagers are reachable
//! - `shutdown`: how long to wait for a drain; `local_state`: the directory for local recovery

mod hosted;
pub(crate) mod link;
mod local_state;
mod main_thread;
mod pending;
mod shutdown;
mod survey;
mod watches;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_cluster_common::logs::LogFiles;
use streamkeeper_cluster_common::process_warning::ProcessWarning;
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_cluster_network::tls::InternalTls;
use streamkeeper_cluster_network::{NetworkEnvironment, TlsSettings};
use streamkeeper_cluster_scheduler::placement::options::ZONE_KEY;
use streamkeeper_coordination::Cluster;
use streamkeeper_coordination::layout::Layout;
use streamkeeper_coordination::membership::TaskManagerDocument;
use streamkeeper_dataflow::executor::order::Worker;
use streamkeeper_dataflow::monitoring::process::incarnation;
use streamkeeper_dataflow::transport::network::Network;
use streamkeeper_diagnostics::warn;
use streamkeeper_zookeeper::{Options, State, ZooKeeper, block_on};
use tokio::sync::watch;

use self::local_state::LocalState;
use self::main_thread::{Event, TaskManagerThread};
use self::shutdown::{DrainStatus, DrainTimer};
use crate::cluster_key::ClusterKey;
use crate::planner::Planner;
use crate::process_planner::ProcessPlanner;
use crate::rpc::Heartbeat;
use crate::rpc::stream::RpcTls;
use crate::tables::directory::{self, Credentials, TableDirectory};
use crate::tables::serve;

/// How often a TaskManager that shuts down checks whether it is drained.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A data connection may be silent for this much longer than `heartbeat.timeout`. This equals the leader's
/// reconnect timeout, so a process pause that the leader tolerates restarts no task.
const DATA_HEARTBEAT_GRACE: Duration = Duration::from_secs(3);

/// The options of a TaskManager that concern its host.
#[derive(Debug, Clone, Default)]
pub struct HostOptions {
    /// The host's availability zone (`streamkeeper.zone`).
    pub zone: Option<String>,
    /// Whether local recovery is enabled (`execution.state-recovery.from-local`). If `None`, local recovery
    /// applies only to checkpoints in an object store.
    pub local_recovery: Option<bool>,
    /// The directory below which local copies of state are stored; `None` disables them.
    pub local_state_root: Option<PathBuf>,
}

/// The options of a TaskManager.
#[derive(Clone)]
pub struct TaskManagerOptions {
    /// The TaskManager's name (`taskmanager.resource-id`). Its id is this name plus a suffix that is unique
    /// to each start.
    pub name: String,
    /// The cluster's paths in ZooKeeper.
    pub layout: Layout,
    /// The ZooKeeper client options.
    pub zookeeper: Options,
    /// The number of task slots (`taskmanager.numberOfTaskSlots`).
    pub slots: usize,
    /// The interval and timeout of heartbeats with the leader.
    pub heartbeat: Heartbeat,
    /// TLS settings for connections to the leading JobManager and to other TaskManagers' tables.
    pub tls: Option<TlsSettings>,
    /// `streamkeeper.data-plane-grace`: how long sources keep reading with neither ZooKeeper nor a leader.
    pub data_plane_grace: Duration,
    /// The data exchange and its advertised address. With `None`, all tasks of a job must run in this
    /// process.
    pub network: Option<(Arc<dyn Network>, String)>,
    /// The log files that clients can read through the leader.
    pub log_files: Option<LogFiles>,
    /// Warnings to show with this TaskManager, for example that it accepts unauthenticated connections.
    pub warnings: Vec<ProcessWarning>,
}

impl TaskManagerOptions {
    /// Default options, with one slot.
    pub fn new(name: impl Into<String>, layout: Layout, zookeeper: Options) -> Self {
        Self {
            name: name.into(),
            layout,
            zookeeper,
            slots: 1,
            heartbeat: Heartbeat::default(),
            tls: None,
            data_plane_grace: Duration::from_secs(60),
            network: None,
            log_files: None,
            warnings: Vec::new(),
        }
    }
}

/// A TaskManager in this process. Dropping it stops its tasks.
pub struct TaskManager {
    id: String,
    events: mpsc::Sender<Event>,
    thread: Option<JoinHandle<()>>,
    zookeeper: ZooKeeper,
    key: Arc<ClusterKey>,
    heartbeat: Heartbeat,
    _directory: Arc<TableDirectory>,
}

impl TaskManager {
    /// Starts a TaskManager. ZooKeeper need not be reachable yet.
    ///
    /// # Errors
    /// If the options are invalid, or a thread cannot be spawned.
    pub fn start(options: TaskManagerOptions, planner: Arc<dyn Planner>) -> Result<Self> {
        Self::start_with(options, HostOptions::default(), planner)
    }

    /// Like [`Self::start`], with a zone label and local recovery.
    ///
    /// # Errors
    /// As [`Self::start`].
    pub fn start_with(
        options: TaskManagerOptions,
        host: HostOptions,
        planner: Arc<dyn Planner>,
    ) -> Result<Self> {
        let planner = ProcessPlanner::new(planner);
        let id = format!("{}-{}", options.name, incarnation());
        let zookeeper = ZooKeeper::open(options.zookeeper.clone())?;
        let cluster = Cluster::at(zookeeper.clone(), options.layout.clone());

        let (network, exchange_address) = match options.network {
            Some((network, address)) => (Some(network), address),
            None => (None, String::new()),
        };
        let worker = Worker { id: id.clone(), exchange_address: exchange_address.clone() };
        let document = TaskManagerDocument {
            id: id.clone(),
            data_address: exchange_address,
            slots: u32::try_from(options.slots).unwrap_or(u32::MAX),
            started_ms: u64::try_from(now_ms()).unwrap_or(0),
            details: serde_json::json!({
                "version": env!("CARGO_PKG_VERSION"),
                "protocol": crate::PROTOCOL,
                crate::PLAN_VERSION: streamkeeper_dataflow::snapshot::plan::LATEST_VERSION,
                "warnings": options.warnings,
                ZONE_KEY: host.zone,
            }),
            ..TaskManagerDocument::default()
        };

        let (events, inbox) = mpsc::channel();
        let (document, document_updates) = watch::channel(document);
        let leader_watches = watches::follow(&cluster, document_updates, events.clone())?;
        let key = Arc::new(ClusterKey::new(cluster.clone()));
        let tls = options.tls.as_ref().map(InternalTls::new).transpose()?;
        let directory = TableDirectory::open(cluster.clone(), Credentials { tls, key: key.clone() });
        directory::register_local_task_manager(&id);

        let local_state = |root| Arc::new(LocalState::new(root, &options.name, host.local_recovery));
        let setup = main_thread::TaskManagerSetup {
            local_state: host.local_state_root.map(local_state),
            cluster: options.layout.base().to_owned(),
            coordination: cluster,
            worker,
            slots: options.slots,
            network,
            heartbeat: options.heartbeat,
            tls: RpcTls::new(options.tls.as_ref())?,
            key: key.clone(),
            grace: options.data_plane_grace,
            log_files: options.log_files,
            document,
        };

        let event_loop = TaskManagerThread::new(setup, planner, events.clone());
        let thread = std::thread::Builder::new()
            .name("taskmanager".into())
            .spawn(move || {
                event_loop.run(&inbox);
                drop(leader_watches);
            })
            .map_err(Error::Thread)?;
        Ok(Self {
            id,
            events,
            thread: Some(thread),
            zookeeper,
            key,
            heartbeat: options.heartbeat,
            _directory: directory,
        })
    }

    /// Serves this TaskManager's materialized tables to other processes, on the data exchange port.
    pub fn serve_tables(&self, exchange: &NetworkEnvironment) {
        exchange.take_readers(serve::reader_handler(self.key.clone()));
    }

    /// Applies `heartbeat.timeout` to the data exchange, and reports its unreachable peers to the leader.
    pub fn monitor(&self, exchange: &Arc<NetworkEnvironment>) {
        // The main thread may already have exited.
        let _ = self.events.send(Event::Monitor(exchange.clone()));

        let events = self.events.clone();
        let timeout = self.heartbeat.timeout.saturating_add(DATA_HEARTBEAT_GRACE);
        exchange.monitor(timeout, move |peers| drop(events.send(Event::Unreachable(peers))));
    }

    /// The TaskManager's id: its name plus a suffix that is unique to each start.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Asks the leader to move all jobs away, and waits until they have moved, `timeout` expires, or
    /// `is_interrupted` returns `true`. Returns whether the drain is complete. The TaskManager accepts no
    /// slots afterwards.
    pub fn drain(&self, timeout: Duration, is_interrupted: impl Fn() -> bool) -> bool {
        let began = Instant::now();
        let mut timer = DrainTimer::new(timeout);
        let reason = loop {
            let (reply, status) = mpsc::channel();
            if self.events.send(Event::Drain(reply)).is_err() {
                break "the TaskManager has stopped";
            }
            let status = status.recv_timeout(timeout).unwrap_or(DrainStatus::InProgress);
            match timer.check(status, self.zookeeper.status().state == State::Connected, began.elapsed()) {
                Ok(true) => return true,
                Ok(false) if is_interrupted() => break "the process was interrupted",
                Ok(false) => std::thread::sleep(DRAIN_POLL_INTERVAL),
                Err(reason) => break reason,
            }
        };
        warn!(Retry, "shutting down before all jobs have moved: {reason}");
        false
    }

    /// Stops its tasks and leaves the cluster.
    pub fn stop(mut self) {
        self.stop_and_join();
        block_on(self.zookeeper.close());
    }

    /// The ZooKeeper client, for testing session loss.
    pub fn zookeeper(&self) -> &ZooKeeper {
        &self.zookeeper
    }

    fn stop_and_join(&mut self) {
        // The main thread may already have exited.
        let _ = self.events.send(Event::Stop);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl Drop for TaskManager {
    fn drop(&mut self) {
        self.stop_and_join();
    }
}
