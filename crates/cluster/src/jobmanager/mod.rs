//! The JobManager: a leader candidate and, while it leads, the dispatcher of all jobs.
//!
//! Every JobManager keeps a warm copy of the data in ZooKeeper, and an open RPC port. A standby keeps a
//! connection to the leader. If it breaks and the leader's port refuses connections, the leader is dead,
//! and the standby deposes it without waiting for its session to expire. A new leader reads the jobs,
//! collects task inventories from the TaskManagers, and starts a job master per job, which adopts the running
//! tasks. On losing leadership it abandons its job masters, and all tasks keep running.
//!
//! - `handle`: the API for REST and the CLI; `catalog`: the cache of valid tables and views
//! - `submission`: new jobs; `changes`: upgrades, backfills and reruns; `backup`: backups and restores
//! - `tables`: the jobs of materialized and plain tables; [`pipelines`]: the jobs of mirrors
//! - `leader`: the election, and the control of jobs and TaskManagers; `periodic_task`: the leader's background work,
//!   which `activity` wakes
//! - [`view`]: read-only views of the cluster; `documents`: a job's ZooKeeper documents

mod activity;
pub(crate) mod backup;
mod catalog;
pub(crate) mod changes;
pub(crate) mod documents;
mod handle;
mod leader;
mod periodic_task;
pub mod pipelines;
mod storage;
mod submission;
mod tables;
pub mod view;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;
use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_cluster_common::journal::{Journal, JournalEntry, JournalOptions, Kind};
use streamkeeper_cluster_network::TlsSettings;
use streamkeeper_cluster_network::tls::InternalTls;
use streamkeeper_cluster_scheduler::placement::options::PlacementOptions;
use streamkeeper_coordination::Cluster;
use streamkeeper_coordination::election::CandidateInfo;
use streamkeeper_coordination::layout::Layout;
use streamkeeper_dataflow::monitoring::process::incarnation;
use streamkeeper_zookeeper::{Options, ZooKeeper, block_on};

use self::activity::{Activity, NextRun};
use self::catalog::CatalogCache;
pub use self::documents::desired::{UpgradeRequest, UpgradeState, UpgradeStatus};
pub use self::handle::JobManagerHandle;
use self::handle::SharedServices;
pub(crate) use self::leader::dispatcher::operations::{Operation, OperationKind};
use self::leader::event::Event;
use self::leader::main_thread::MainThread;
use self::periodic_task::PeriodicTasks;
pub use self::submission::claims::name_conflict_reason;
pub use self::submission::submit::Submitted;
pub use self::tables::status::{TableReport, TableStatus};
use self::tables::supervisor::TableSupervisor;
use crate::checkpoint_directories::CheckpointDirectories;
use crate::cluster_key::ClusterKey;
use crate::gc;
use crate::job_files::ChunkStore;
use crate::planner::Planner;
use crate::ports::listen_on_first_free;
use crate::process_planner::ProcessPlanner;
use crate::rpc::Heartbeat;
use crate::rpc::server::{InProcessServer, Server};
use crate::rpc::stream::RpcTls;
use crate::tables::directory::{Credentials, TableDirectory};

/// How often the leader looks for refresh jobs that no materialized table references.
const ORPHAN_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// How often the leader checks whether the files of a job have become unneeded.
const FILE_SWEEP_INTERVAL: Duration = Duration::from_secs(3);

/// How often the leader checks for materialized tables that have failed, or have been recomputed.
const TABLE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How often the leader advances backfills and the release of replication slots, while there are any.
const INTENT_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The options of a JobManager.
#[derive(Clone)]
pub struct JobManagerOptions {
    /// The JobManager's name. Its id is this name followed by its incarnation.
    pub name: String,
    /// The cluster's paths in ZooKeeper.
    pub layout: Layout,
    /// The ZooKeeper client options.
    pub zookeeper: Options,
    /// Where to listen for TaskManagers and standbys: `jobmanager.bind-host` and `jobmanager.rpc.port`.
    /// The port may be a range. If it is empty, only TaskManagers of this process can connect.
    pub bind: String,
    /// The advertised RPC host: `jobmanager.rpc.address`.
    pub host: String,
    /// The advertised `host:port` of the REST API; empty if there is none.
    pub rest_address: String,
    /// Heartbeats with TaskManagers and standbys.
    pub heartbeat: Heartbeat,
    /// TLS with TaskManagers and standbys.
    pub tls: Option<TlsSettings>,
    /// Whether user authentication is enabled. TaskManagers must then authenticate with the cluster key.
    pub has_login: bool,
    /// The default `execution.checkpointing.dir`. All processes of the cluster must have access to it.
    pub checkpoint_directory: PathBuf,
    /// `jobmanager.adaptive-scheduler.executing.resource-stabilization-timeout`: how long the set of
    /// TaskManagers must be stable before running jobs are rebalanced, each at its next checkpoint.
    pub stabilization: Duration,
    /// `streamkeeper.checkpoint-gc.interval`: how often the leader removes checkpoints that no job needs; 0: never.
    pub gc_interval: Duration,
    /// The event journal's storage options; with `None`, events are held only in memory.
    pub journal: Option<JournalOptions>,
}

impl JobManagerOptions {
    /// Default options, listening on the loopback interface.
    pub fn new(
        name: impl Into<String>,
        layout: Layout,
        zookeeper: Options,
        checkpoint_directory: impl Into<PathBuf>,
    ) -> Self {
        Self {
            name: name.into(),
            layout,
            zookeeper,
            bind: "127.0.0.1:0".into(),
            host: "127.0.0.1".into(),
            rest_address: String::new(),
            heartbeat: Heartbeat::default(),
            tls: None,
            has_login: false,
            checkpoint_directory: checkpoint_directory.into(),
            stabilization: Duration::from_secs(60),
            gc_interval: Duration::from_secs(600),
            journal: None,
        }
    }
}

/// A JobManager in this process. Dropping it stops it. Its ZooKeeper session is closed when the last handle
/// to the session is dropped.
pub struct JobManager {
    handle: JobManagerHandle,
    events: mpsc::Sender<Event>,
    thread: Option<JoinHandle<()>>,
    server: Option<Server>,
    in_process_server: Option<InProcessServer>,
    zookeeper: ZooKeeper,
}

impl JobManager {
    /// Starts a JobManager. ZooKeeper need not be reachable yet.
    ///
    /// # Errors
    /// If the RPC port cannot be bound, the options are invalid, or a thread cannot be spawned.
    pub fn start(options: JobManagerOptions, planner: Arc<dyn Planner>) -> Result<Self> {
        Self::start_with(options, PlacementOptions::default(), planner)
    }

    /// Like [`Self::start`], with settings for load balancing and the blocklist.
    ///
    /// # Errors
    /// As [`Self::start`].
    pub fn start_with(
        options: JobManagerOptions,
        placement: PlacementOptions,
        planner: Arc<dyn Planner>,
    ) -> Result<Self> {
        let planner = ProcessPlanner::new(planner);
        planner.expire_drafts()?;
        let id = format!("{}-{}", options.name, incarnation());
        let journal = Journal::start(&id, options.journal.as_ref())?;
        let (events, inbox) = mpsc::channel();
        let tls = RpcTls::new(options.tls.as_ref())?;
        let leader_epoch = Arc::new(Mutex::new(None));
        let zookeeper = ZooKeeper::open(options.zookeeper.clone())?;
        let cluster = Cluster::at(zookeeper.clone(), options.layout.clone());

        let key = options.has_login.then(|| ClusterKey::new(cluster.clone()));
        let on_hello = leader::event::on_hello(leader_epoch.clone(), events.clone(), key);
        let base = options.layout.base();
        let (server, in_process_server, rpc_address) = if options.bind.is_empty() {
            (None, Some(InProcessServer::start(id.clone(), base, on_hello)), id.clone())
        } else {
            let listen = |address: &str| Server::start(address, base, tls.clone(), on_hello.clone());
            let server = listen_on_first_free(&options.bind, listen).map_err(|reason| Error::Bind {
                key: "jobmanager.rpc.port",
                address: options.bind.clone(),
                reason,
            })?;
            let address = format!("{}:{}", options.host, server.address().port());
            (Some(server), None, address)
        };

        let candidate = CandidateInfo {
            id: id.clone(),
            rpc_address: rpc_address.clone(),
            rest_address: options.rest_address.clone(),
        };
        let details =
            serde_json::json!({ crate::PLAN_VERSION: streamkeeper_dataflow::snapshot::plan::LATEST_VERSION });
        let zookeeper_watches = leader::watches::follow(&cluster, candidate, details, events.clone())?;
        let activity = Arc::new(Activity::default());
        let catalog = CatalogCache::start(&cluster, planner.clone(), journal.clone(), activity.clone())?;
        let start_message = format!(
            "streamkeeper {}, RPC on {rpc_address}, REST API on {}",
            env!("CARGO_PKG_VERSION"),
            options.rest_address
        );
        journal.record(JournalEntry::new(Kind::JobmanagerStarted).subject(&id).reason(start_message));

        let credentials = Credentials {
            tls: options.tls.as_ref().map(InternalTls::new).transpose()?,
            key: Arc::new(ClusterKey::new(cluster.clone())),
        };
        let directory = TableDirectory::open(cluster.clone(), credentials);
        let files = ChunkStore::new(cluster.clone(), &options.checkpoint_directory, planner.max_file_bytes());
        let directories =
            Arc::new(CheckpointDirectories::new(cluster.clone(), &options.checkpoint_directory));
        let handle = JobManagerHandle::new(
            id.clone(),
            cluster,
            planner.clone(),
            events.clone(),
            catalog,
            journal.clone(),
            SharedServices {
                activity: activity.clone(),
                directory,
                files: Arc::new(files),
                rejected: server.as_ref().map(Server::rejected).unwrap_or_default(),
                checkpoint_directory: options.checkpoint_directory.as_path().into(),
                checkpoint_directories: directories.clone(),
            },
        );

        let main_thread_options = leader::main_thread::MainThreadOptions {
            id,
            rpc_address,
            cluster: options.layout.base().to_owned(),
            heartbeat: options.heartbeat,
            tls,
            checkpoint_directory: options.checkpoint_directory,
            directories,
            stabilization: options.stabilization,
            placement,
            activity,
            journal,
        };
        let tasks = PeriodicTasks::new(handle.clone(), leader_epoch.clone());
        let main =
            MainThread::new(main_thread_options, planner, events.clone(), leader_epoch, zookeeper_watches);
        let thread = std::thread::Builder::new()
            .name("jobmanager".into())
            .spawn(move || main.run(&inbox))
            .map_err(Error::Thread)?;
        // If a task cannot start, dropping the JobManager stops the others.
        let job_manager = Self { handle, events, thread: Some(thread), server, in_process_server, zookeeper };
        start_periodic_tasks(&tasks, options.gc_interval)?;
        Ok(job_manager)
    }

    /// The handle that the REST API and the CLI use.
    pub fn handle(&self) -> JobManagerHandle {
        self.handle.clone()
    }

    /// Leaves the cluster. A standby, if any, becomes the leader immediately, and tasks keep running.
    pub fn stop(mut self) {
        self.stop_and_join();
        block_on(self.zookeeper.close());
    }

    /// The ZooKeeper client, for testing session loss.
    pub fn zookeeper(&self) -> &ZooKeeper {
        &self.zookeeper
    }

    /// Breaks all TaskManager connections, for testing reconnection.
    pub fn break_connections(&self) {
        // If the main thread has exited, there are no connections.
        let _ = self.events.send(Event::BreakConnections);
    }

    fn stop_and_join(&mut self) {
        self.server = None;
        self.in_process_server = None;
        self.handle.activity.stop();
        // The main thread may already have exited.
        let _ = self.events.send(Event::Stop);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn start_periodic_tasks(tasks: &PeriodicTasks, gc_interval: Duration) -> Result<()> {
    tasks.repeat(
        "cannot delete the files of ended jobs",
        FILE_SWEEP_INTERVAL,
        JobManagerHandle::sweep_files,
    )?;
    if !gc_interval.is_zero() {
        tasks.repeat("cannot delete orphaned checkpoints", gc_interval, |handle| {
            gc::sweep(handle.cluster(), handle.checkpoint_directory())
        })?;
    }
    tasks.repeat(
        "cannot cancel refresh jobs that no materialized table references",
        ORPHAN_CHECK_INTERVAL,
        JobManagerHandle::cancel_unreferenced,
    )?;
    let mut storage_monitor = storage::StorageMonitor::default();
    tasks.repeat("cannot use the checkpoint storage", storage::CHECK_INTERVAL, move |handle| {
        storage_monitor.check(handle)
    })?;

    // An unfinished backfill reports a change itself.
    tasks.start("cannot advance a backfill", INTENT_CHECK_INTERVAL, |handle| {
        handle.supervise_backfills().map(|()| NextRun::AfterChange)
    })?;
    let mut releaser = changes::slot_releases::SlotReleaser::default();
    tasks.start("cannot drop a replication slot yet", INTENT_CHECK_INTERVAL, move |handle| {
        releaser.check(handle).map(|()| NextRun::polling_if(releaser.awaits_retry()))
    })?;
    let mut pipelines = pipelines::supervisor::PipelineSupervisor::default();
    tasks.start("cannot supervise a pipeline", INTENT_CHECK_INTERVAL, move |handle| {
        pipelines.check(handle).map(|()| NextRun::polling_if(pipelines.has_threads()))
    })?;
    let mut readers = tables::shared_readers::ReaderSupervisor::default();
    tasks.start("cannot maintain a shared reader", INTENT_CHECK_INTERVAL, move |handle| {
        readers.check(handle).map(|()| NextRun::polling_if(readers.has_work()))
    })?;
    let mut outages = tables::outages::OutageMonitor::default();
    tasks.start("cannot mark a table as stale", tables::outages::CHECK_INTERVAL, move |handle| {
        outages.check(handle).map(|()| NextRun::polling_if(outages.has_tables))
    })?;
    let mut queries = leader::orphaned_queries::OrphanedQueries::default();
    tasks.start(
        "cannot cancel an orphaned query",
        leader::orphaned_queries::CHECK_INTERVAL,
        move |handle| queries.check(handle),
    )?;
    let mut supervisor = TableSupervisor::default();
    tasks.start("cannot maintain a materialized table", TABLE_CHECK_INTERVAL, move |handle| {
        supervisor.check(handle).map(|()| NextRun::polling_if(supervisor.awaits_retry()))
    })
}

impl Drop for JobManager {
    fn drop(&mut self) {
        self.stop_and_join();
    }
}
