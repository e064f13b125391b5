//! The TaskManager's main thread: executes the effects of the [`LeaderLink`], and relays reports to the leader.
//! `commands` executes the leader's commands, `lease` renews the lease, and `probes` checks storage and services.

mod commands;
mod lease;
mod probes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, UNIX_EPOCH};

use serde_json::{Value, json};
use streamkeeper_cluster_common::logs::LogFiles;
use streamkeeper_cluster_common::time::{monotonic_ms, now_ms};
use streamkeeper_cluster_network::{NetworkEnvironment, tls_mismatch};
use streamkeeper_coordination::Cluster;
use streamkeeper_coordination::membership::TaskManagerDocument;
use streamkeeper_dataflow::base::fencing::Lease;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::base::notice::Notices;
use streamkeeper_dataflow::executor::cancellation::left_behind;
use streamkeeper_dataflow::executor::order::Worker;
use streamkeeper_dataflow::monitoring::process::ProcessMeter;
use streamkeeper_dataflow::transport::network::Network;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::warn;
use streamkeeper_zookeeper::{SpawnedTask, block_on};
use tokio::sync::watch;

use super::hosted::{HostedJob, JobEvent};
use super::link::{self, Effect, LeaderLink};
use super::local_state::{LocalState, ORPHAN_TIMEOUT};
use super::pending::PendingJob;
use super::shutdown::DrainStatus;
use super::survey::{SurveySchedule, survey};
use crate::cluster_key::{ClusterKey, sign_message};
use crate::leader_report::{REACHABILITY_KEY, Reachability, UNSHARED_STORAGE_KEY};
use crate::lease::{LeaseHolder, LeaseStamp};
use crate::planner::JobPlan;
use crate::process_planner::ProcessPlanner;
use crate::rpc::Heartbeat;
use crate::rpc::connection::{self, Connection};
use crate::rpc::message::{Command, FromLeader, FromTaskManager, Hello, OpenJob, PeerRole, Registration};
use crate::rpc::server::{ConnectError, connect_to_job_manager};
use crate::rpc::stream::{RpcTls, Stream};
use crate::rpc::version::PROTOCOL;

/// The key under which the TaskManager's document lists abandoned tasks, which did not stop when cancelled.
pub(crate) const ABANDONED_TASKS_KEY: &str = "left_behind";

/// The key under which the TaskManager's document says why the leader rejects its protocol version.
const REJECTED_KEY: &str = "rejected";

/// Maximum number of abandoned tasks that are listed.
const MAX_LISTED_TASKS: usize = 20;

/// How often local state is checked for copies of jobs that no longer run here.
const SWEEP_INTERVAL_MS: u64 = 600_000;

/// An event for the main thread.
pub(super) enum Event {
    /// An input for the [`LeaderLink`].
    Link(link::Event),
    /// A connection attempt's number and result: the stream and the leader's epoch.
    ConnectResult(u64, Result<(Stream, u64), ConnectError>),
    /// An event on the leader connection with this attempt number.
    Rpc(u64, connection::Event<FromLeader>),
    /// An event from a hosted job.
    Job(JobEvent),
    /// The result of planning and opening a job.
    Opened(JobId, Box<OperatorResult<HostedJob>>),
    /// The result of replanning a hosted job, with the connection attempt that requested it.
    Replanned(u64, Box<(OpenJob, OperatorResult<JobPlan>)>),
    /// Supplies the data exchange, which the main thread uses to probe peer TaskManagers.
    Monitor(Arc<NetworkEnvironment>),
    /// All data exchange addresses that are unreachable.
    Unreachable(BTreeSet<String>),
    /// The result of checking which JobManagers this TaskManager can reach.
    Surveyed(Option<Reachability>),
    /// A probe has ended, with a message for the leader. The first field is the connection attempt that began it.
    Probed(u64, Option<Box<FromTaskManager>>),
    /// The result of a read of the lease stamp, with the time at which it was sent.
    LeaseStampRead(u64, Option<LeaseStamp>),
    /// Begins the drain before a shutdown, or asks for its status.
    Drain(Sender<DrainStatus>),
    /// Shut down.
    Stop,
}

impl From<JobEvent> for Event {
    fn from(event: JobEvent) -> Self {
        Self::Job(event)
    }
}

/// The settings and services of the main thread.
pub(super) struct TaskManagerSetup {
    pub(super) cluster: String,
    pub(super) coordination: Cluster,
    pub(super) worker: Worker,
    pub(super) slots: usize,
    pub(super) network: Option<Arc<dyn Network>>,
    pub(super) heartbeat: Heartbeat,
    pub(super) tls: RpcTls,
    pub(super) key: Arc<ClusterKey>,
    pub(super) grace: Duration,
    pub(super) log_files: Option<LogFiles>,
    pub(super) local_state: Option<Arc<LocalState>>,
    /// Publishes the TaskManager's registration in ZooKeeper.
    pub(super) document: watch::Sender<TaskManagerDocument>,
}

pub(super) struct TaskManagerThread {
    setup: TaskManagerSetup,
    planner: Arc<ProcessPlanner>,
    events: Sender<Event>,
    link: LeaderLink,
    lease_holder: LeaseHolder,
    /// The lease of the current term, from which those of the jobs derive.
    lease: Lease,
    /// The latest read of the lease stamp, which is aborted when this is dropped.
    lease_stamp_read: Option<SpawnedTask>,
    /// The epoch of the latest registration, for task logs.
    epoch: Arc<AtomicU64>,
    /// The stream of a successful attempt, until `register` takes it.
    pending_stream: Option<Stream>,
    connection: Option<(u64, Connection)>,
    jobs: BTreeMap<JobId, HostedJob>,
    /// Jobs that are being planned, or whose tasks are being stopped.
    pending_jobs: BTreeMap<JobId, PendingJob>,
    /// The jobs that this TaskManager failed to open or replan, each with the error.
    failed_jobs: BTreeMap<JobId, OperatorError>,
    last_instance_id: u64,
    next_progress_report_at: u64,
    next_sweep_at: u64,
    process: ProcessMeter,
    /// Whether a drain has begun. The process shuts down once the leader has released it.
    is_leaving: bool,
    /// Whether the leader has completed the drain, so that the process may exit.
    is_released: bool,
    exchange: Option<Arc<NetworkEnvironment>>,
    unreachable_peers: BTreeSet<String>,
    surveys: SurveySchedule,
    running_probes: usize,
    next_suspect_check_at: u64,
}

impl TaskManagerThread {
    pub(super) fn new(setup: TaskManagerSetup, planner: Arc<ProcessPlanner>, events: Sender<Event>) -> Self {
        streamkeeper_net::endpoints::enable(Notices::current_job);
        let link = LeaderLink::new(setup.grace, monotonic_ms());
        Self {
            setup,
            planner,
            events,
            link,
            lease_holder: LeaseHolder::default(),
            lease: Lease::expired(),
            lease_stamp_read: None,
            epoch: Arc::default(),
            pending_stream: None,
            connection: None,
            jobs: BTreeMap::new(),
            pending_jobs: BTreeMap::new(),
            failed_jobs: BTreeMap::new(),
            last_instance_id: 0,
            next_progress_report_at: 0,
            next_sweep_at: 0,
            process: ProcessMeter::default(),
            is_leaving: false,
            is_released: false,
            exchange: None,
            unreachable_peers: BTreeSet::new(),
            surveys: SurveySchedule::default(),
            running_probes: 0,
            next_suspect_check_at: 0,
        }
    }

    pub(super) fn run(mut self, inbox: &Receiver<Event>) {
        loop {
            self.renew_lease_if_due();

            let now = monotonic_ms();
            let next_report_at = self.connection.as_ref().map(|_| self.next_progress_report_at);
            let timers = self.link.next_tick().into_iter().chain(next_report_at);
            let due = timers.fold(self.lease_holder.next_renewal_at(), u64::min);
            match inbox.recv_timeout(Duration::from_millis(due.saturating_sub(now))) {
                Ok(Event::Stop) | Err(RecvTimeoutError::Disconnected) => break,
                Ok(event) => self.on_event(event),
                Err(RecvTimeoutError::Timeout) => {
                    self.step_link(link::Event::Tick);
                    self.report_progress();
                }
            }
        }

        self.lease.end();
        // Dropping the connection closes it after its queued messages.
        if let Some((_, connection)) = self.connection.take() {
            connection.send(&FromTaskManager::Stopped);
        }
        let stop_threads: Vec<_> =
            std::mem::take(&mut self.jobs).into_values().map(HostedJob::stop_for_shutdown).collect();
        for thread in stop_threads.into_iter().flatten() {
            // The thread returns nothing, and a panic in it must not stop the shutdown.
            let _ = thread.join();
        }
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Link(event) => self.step_link(event),
            Event::ConnectResult(attempt, Ok((stream, epoch))) => {
                self.publish_rejection(None);
                self.pending_stream = Some(stream);
                self.step_link(link::Event::Connected(attempt, epoch));
                self.pending_stream = None;
            }
            Event::ConnectResult(attempt, Err(error)) => {
                tracing::debug!("cannot connect to the leader: {error}");
                let is_incompatible = matches!(error, ConnectError::UnsupportedProtocol { .. });
                self.publish_rejection(is_incompatible.then(|| error.to_string()));
                if !self.link.is_connected() {
                    self.start_survey();
                }
                self.step_link(link::Event::Closed(attempt));
            }
            Event::Rpc(attempt, connection::Event::Message(FromLeader { epoch, command })) => {
                if self.link.accepts_command(attempt, epoch) {
                    // Heartbeats also precede the registration.
                    if !matches!(command, Command::Heartbeat) {
                        self.check_lease_term(attempt);
                    }
                    self.on_command(attempt, command);
                } else if !matches!(command, Command::Heartbeat) {
                    warn!(
                        NoEffect,
                        "ignoring a command from epoch {epoch}: the current epoch is {}",
                        self.link.epoch()
                    );
                }
            }
            Event::Rpc(attempt, connection::Event::Closed(reason)) => {
                tracing::info!("lost the connection to the leader: {reason}");
                self.step_link(link::Event::Closed(attempt));
            }
            Event::Job(JobEvent::Report(job, instance, report)) => {
                let hosted = self.jobs.get(&job).filter(|hosted| hosted.instance == instance);
                // Drop the report until the inventory has been sent; the inventory covers it.
                let Some(attempt) = hosted.and_then(|hosted| hosted.inventory_attempt) else { return };
                self.send(attempt, &FromTaskManager::Report(job, report));
            }
            Event::Job(JobEvent::Blocked(job, blocked)) => {
                // Drop the report if there is no connection; it is sent repeatedly.
                if let Some((attempt, _)) = self.connection {
                    self.send(attempt, &FromTaskManager::Blocked(job, blocked));
                }
            }
            Event::Job(JobEvent::Idle(job, instance, since)) => {
                let Some(hosted) = self.jobs.get_mut(&job).filter(|hosted| hosted.instance == instance)
                else {
                    return;
                };
                hosted.idle_metrics_sent = since.map(|_| false);
                // Drop the report if there is no connection: the job then gets a new master, which assumes
                // that the job is active.
                if let Some(attempt) = hosted.inventory_attempt {
                    self.send(attempt, &FromTaskManager::Idle(job, since));
                }
            }
            Event::Job(JobEvent::Inventory(job, instance, attempt, request, inventory)) => {
                let hosted = self.jobs.get_mut(&job).filter(|hosted| hosted.instance == instance);
                if let Some(hosted) = hosted {
                    hosted.inventory_attempt = Some(attempt);
                    hosted.inventory_requested_at = None;
                    if let Some(snapshot) = hosted.master_snapshot.clone() {
                        self.send(attempt, &FromTaskManager::MasterSnapshot(job, snapshot));
                    }
                    self.send(attempt, &FromTaskManager::Inventory(job, request, Some(inventory)));
                }
            }
            Event::Opened(job, opened) => self.on_opened(job, *opened),
            Event::Replanned(attempt, planned) => self.on_replanned(attempt, planned.0, planned.1),
            Event::Job(JobEvent::Closed(job)) => self.finish_pending(job),
            Event::LeaseStampRead(requested_at, stamp) => self.on_lease_stamp_read(requested_at, stamp),
            Event::Monitor(exchange) => self.exchange = Some(exchange),
            Event::Unreachable(peers) => {
                self.unreachable_peers.clone_from(&peers);
                self.send(self.link.attempt(), &FromTaskManager::Unreachable(peers));
            }
            Event::Surveyed(mut report) => {
                self.surveys.on_finished(monotonic_ms());
                if let Some(report) = &mut report {
                    report.reaches_leader |= self.link.is_connected();
                }
                self.publish_detail(REACHABILITY_KEY, json!(report));
            }
            Event::Probed(attempt, result) => {
                self.running_probes -= 1;
                if let Some(result) = result {
                    self.send(attempt, &result);
                }
            }
            // Ignore a send error: the caller may have stopped waiting.
            Event::Drain(reply) => drop(reply.send(self.drain())),
            // `run` handles this event by exiting its loop.
            Event::Stop => {}
        }
    }

    fn drain(&mut self) -> DrainStatus {
        let is_first = !std::mem::replace(&mut self.is_leaving, true);
        match &self.connection {
            _ if self.is_released => DrainStatus::Complete,
            Some((_, connection)) => {
                if is_first {
                    tracing::info!("shutting down: asking the leader to move all jobs away");
                    connection.send(&FromTaskManager::Leaving);
                }
                DrainStatus::InProgress
            }
            None if self.jobs.is_empty() => DrainStatus::Complete,
            None => DrainStatus::NoLeader,
        }
    }

    /// Deletes orphaned local state at intervals, on a thread of its own because the disk may be slow.
    fn sweep_local_state(&mut self, now: u64) {
        if now < self.next_sweep_at {
            return;
        }
        let Some(local) = self.setup.local_state.clone() else { return };
        self.next_sweep_at = now + SWEEP_INTERVAL_MS;
        let hosted: Vec<JobId> = self.jobs.keys().chain(self.pending_jobs.keys()).copied().collect();
        let sweep = move || local.sweep(&hosted, ORPHAN_TIMEOUT);
        if let Err(error) = std::thread::Builder::new().name("local-state".into()).spawn(sweep) {
            warn!(Growth, "cannot delete orphaned local state: {error}");
        }
    }

    fn step_link(&mut self, event: link::Event) {
        for effect in self.link.step(event, monotonic_ms()) {
            match effect {
                Effect::Connect { attempt, address } => self.connect(attempt, address),
                Effect::Disconnect(attempt) => {
                    if self.connection.as_ref().is_some_and(|(current, _)| *current == attempt) {
                        self.disconnect();
                    }
                }
                Effect::Register => self.register(),
                Effect::LeaderLost => {
                    self.disconnect();
                    self.jobs.values().for_each(HostedJob::leader_lost);
                }
                Effect::Pause(pause) => {
                    if pause {
                        warn!(Retry, "neither ZooKeeper nor a leader is reachable: pausing sources");
                    }
                    self.jobs.values().for_each(|job| job.pause_sources(pause));
                }
            }
        }
    }

    fn connect(&mut self, attempt: u64, address: String) {
        self.surveys.on_connecting(self.link.epoch(), monotonic_ms());

        let id = self.setup.worker.id.clone();
        let epoch = self.link.epoch();
        let cluster = self.setup.cluster.clone();
        let key = self.setup.key.clone();
        let events = self.events.clone();
        let failure_sender = self.events.clone();
        let tls = self.setup.tls.clone();

        let connect_to_leader = move || {
            let proof =
                block_on(key.for_signing()).map_or_else(String::new, |key| sign_message(&key, id.as_bytes()));
            let hello =
                Hello { protocol: PROTOCOL, cluster, role: PeerRole::TaskManager { id, epoch, proof } };
            let result = connect_to_job_manager(&address, &tls, &hello);
            if let Err(rejection @ ConnectError::Unauthenticated) = &result
                && block_on(key.mark_suspect())
            {
                tls_mismatch::warn(format!("the JobManager at {address}"), &rejection.to_string());
            }
            let _ = events.send(Event::ConnectResult(attempt, result));
        };
        if let Err(error) = std::thread::Builder::new().name("rpc-connect".into()).spawn(connect_to_leader) {
            let _ = failure_sender.send(Event::ConnectResult(attempt, Err(error.into())));
        }
    }

    /// Checks on a separate thread which JobManagers are reachable, if a check is due.
    fn start_survey(&mut self) {
        let Some(leader) = self.link.address().map(str::to_owned) else { return };
        if !self.surveys.try_start(monotonic_ms()) {
            return;
        }

        let epoch = self.link.epoch();
        let cluster = self.setup.coordination.clone();
        let tls = self.setup.tls.clone();
        let events = self.events.clone();
        let run = move || drop(events.send(Event::Surveyed(survey(&cluster, &tls, epoch, &leader))));
        if let Err(error) = std::thread::Builder::new().name("survey".into()).spawn(run) {
            warn!(Retry, "cannot check which JobManagers are reachable: {error}");
            self.surveys.on_finished(monotonic_ms());
        }
    }

    fn disconnect(&mut self) {
        if let Some((_, connection)) = self.connection.take() {
            connection.close();
        }
    }

    /// Opens the new connection, and sends the registration and the task inventories.
    fn register(&mut self) {
        let Some(stream) = self.pending_stream.take() else { return };
        let attempt = self.link.attempt();
        let events = self.events.clone();
        let on_event = move |event| drop(events.send(Event::Rpc(attempt, event)));
        let heartbeat = FromTaskManager::Heartbeat;
        match Connection::open(stream, self.setup.heartbeat, &heartbeat, on_event) {
            Ok(connection) => self.connection = Some((attempt, connection)),
            Err(error) => {
                warn!(Retry, "cannot set up the connection to the leader: {error}");
                let _ = self.events.send(Event::Link(link::Event::Closed(attempt)));
                return;
            }
        }

        self.epoch.store(self.link.epoch(), Ordering::Relaxed);
        tracing::info!("registered with the leader of epoch {}", self.link.epoch());
        self.surveys.on_connected();
        self.publish_detail(REACHABILITY_KEY, Value::Null);
        self.publish_detail(UNSHARED_STORAGE_KEY, Value::Null);

        let registration = Registration {
            worker: self.setup.worker.clone(),
            slots: self.setup.slots,
            jobs: self.jobs.keys().copied().collect(),
        };
        self.send(attempt, &FromTaskManager::Register(registration));
        self.send(attempt, &FromTaskManager::RequestLease(monotonic_ms()));
        self.send(attempt, &FromTaskManager::Unreachable(self.unreachable_peers.clone()));
        if self.is_leaving {
            self.send(attempt, &FromTaskManager::Leaving);
        }

        self.next_progress_report_at = 0;
        for job in self.jobs.values_mut() {
            job.reset_reported_progress();
            job.take_inventory(attempt, 0, &self.events);
        }
    }

    fn send(&self, attempt: u64, message: &FromTaskManager) {
        if let Some((current, connection)) = &self.connection
            && *current == attempt
        {
            connection.send(message);
        }
    }

    /// Records in ZooKeeper why the leader rejects this process, so that the `doctor` command can report the
    /// reason regardless of the leader's release.
    fn publish_rejection(&self, reason: Option<String>) {
        self.publish_detail(REJECTED_KEY, reason.into());
    }

    /// Sets a detail of the TaskManager's document in ZooKeeper.
    fn publish_detail(&self, key: &str, value: Value) {
        self.setup.document.send_if_modified(|document| {
            let is_changed = document.details[key] != value;
            if is_changed {
                document.details[key] = value;
            }
            is_changed
        });
    }

    /// Lists the abandoned tasks in ZooKeeper, where they stay visible across leader changes.
    fn publish_abandoned_tasks(&self) {
        let tasks = left_behind().into_iter().map(|task| {
            let since = task.since.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
            json!({ "job": task.job, "task": task.task, "since_ms": u64::try_from(since).unwrap_or_default() })
        });
        let tasks: Vec<Value> = tasks.take(MAX_LISTED_TASKS).collect();
        self.setup.document.send_if_modified(|document| {
            let published = document.details.get(ABANDONED_TASKS_KEY).and_then(Value::as_array);
            if published.map_or(&[][..], Vec::as_slice) == tasks.as_slice() {
                return false;
            }
            document.details[ABANDONED_TASKS_KEY] = tasks.into();
            true
        });
    }

    fn report_progress(&mut self) {
        let now = monotonic_ms();
        let Some((attempt, _)) = self.connection else { return };
        if now < self.next_progress_report_at {
            return;
        }
        let interval = u64::try_from(self.setup.heartbeat.interval.as_millis()).unwrap_or(1000);
        self.next_progress_report_at = now + interval.max(1);
        self.publish_abandoned_tasks();
        self.sweep_local_state(now);
        self.report_suspects(attempt, now);
        if self.surveys.is_report_stale(now) {
            self.publish_detail(REACHABILITY_KEY, Value::Null);
        }

        let process = self.process.read();
        self.send(attempt, &FromTaskManager::Process(process, now_ms()));
        let progress: BTreeMap<_, _> =
            self.jobs.iter_mut().filter_map(|(id, job)| Some((*id, job.changed_progress()?))).collect();
        if !progress.is_empty() {
            self.send(attempt, &FromTaskManager::Tasks(progress));
        }
    }
}
