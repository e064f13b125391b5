//! The JobManager's main thread: takes part in the election, and acts as a standby or as the leader.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::time::Duration;

use parking_lot::Mutex;
use streamkeeper_cluster_common::journal::{Journal, JournalEntry, Kind};
use streamkeeper_cluster_common::time::monotonic_ms;
use streamkeeper_cluster_scheduler::placement::options::PlacementOptions;
use streamkeeper_coordination::drains::Drains;
use streamkeeper_coordination::election::{ElectionEvent, LeaderDocument};
use streamkeeper_coordination::jobs::JobsView;
use streamkeeper_coordination::membership::TaskManagers;
use streamkeeper_diagnostics::warn;

use super::connections::{Connections, MAX_STANDBYS};
use super::depose::DeposePolicy;
use super::dispatcher;
use super::event::{Event, LeaderEpoch};
use super::job_master::LeaderContext;
use super::overview::Overview;
use super::slot_manager::SlotManager;
use super::standby::Standby;
use super::state::Leader;
use super::store::LeaderStore;
use super::watches::JobManagerWatches;
use crate::checkpoint_directories::CheckpointDirectories;
use crate::jobmanager::activity::Activity;
use crate::lease::{GrantorEvent, LeaseGrantor};
use crate::process_planner::ProcessPlanner;
use crate::rpc::Heartbeat;
use crate::rpc::connection::{self, Connection};
use crate::rpc::message::{Command, FromLeader, FromTaskManager, Hello, PeerRole};
use crate::rpc::stream::{RpcTls, Stream};

/// The settings and services of the main thread.
pub(crate) struct MainThreadOptions {
    pub(crate) id: String,
    /// The advertised RPC address.
    pub(crate) rpc_address: String,
    pub(crate) cluster: String,
    pub(crate) heartbeat: Heartbeat,
    pub(crate) tls: RpcTls,
    pub(crate) checkpoint_directory: PathBuf,
    pub(crate) directories: Arc<CheckpointDirectories>,
    pub(crate) stabilization: Duration,
    pub(crate) placement: PlacementOptions,
    pub(crate) activity: Arc<Activity>,
    pub(crate) journal: Journal,
}

pub(crate) struct MainThread {
    options: MainThreadOptions,
    planner: Arc<ProcessPlanner>,
    events: Sender<Event>,
    leader_epoch: LeaderEpoch,
    watches: JobManagerWatches,
    standby: Standby,
    depose_policy: DeposePolicy,
    /// The leaders that this JobManager has deposed as dead, and has not reached since.
    presumed_dead: Vec<String>,
    /// Leadership that was granted, but is waiting for the first snapshots from ZooKeeper.
    pending_leadership: Option<LeaderStore>,
    leader: Option<Leader>,
    /// Whether this JobManager lost its ZooKeeper connection while it was the leader.
    suspended: bool,
    /// The current or most recent leader.
    leader_document: Option<LeaderDocument>,
    task_managers: Option<Arc<TaskManagers>>,
    jobs: Option<Arc<JobsView>>,
    drains: Option<Arc<Drains>>,
    /// The counter that numbers TaskManager connections.
    connection_counter: u64,
}

impl MainThread {
    pub(crate) fn new(
        options: MainThreadOptions,
        planner: Arc<ProcessPlanner>,
        events: Sender<Event>,
        leader_epoch: LeaderEpoch,
        watches: JobManagerWatches,
    ) -> Self {
        let standby = Standby::new(
            options.id.clone(),
            options.cluster.clone(),
            options.heartbeat,
            options.tls.clone(),
            events.clone(),
        );
        Self {
            options,
            planner,
            events,
            leader_epoch,
            watches,
            standby,
            depose_policy: DeposePolicy::default(),
            presumed_dead: Vec::new(),
            pending_leadership: None,
            leader: None,
            suspended: false,
            leader_document: None,
            task_managers: None,
            jobs: None,
            drains: None,
            connection_counter: 0,
        }
    }

    pub(crate) fn run(mut self, inbox: &Receiver<Event>) {
        loop {
            let leader_tick = self.leader.as_ref().and_then(Leader::next_tick);
            let event = match leader_tick.into_iter().chain(self.depose_policy.next_tick()).min() {
                None => inbox.recv().map_err(|_| RecvTimeoutError::Disconnected),
                Some(due) => inbox.recv_timeout(Duration::from_millis(due.saturating_sub(monotonic_ms()))),
            };
            match event {
                Ok(Event::Stop) | Err(RecvTimeoutError::Disconnected) => break,
                Ok(event) => self.handle_event_or_tick(Some(event)),
                Err(RecvTimeoutError::Timeout) => self.handle_event_or_tick(None),
            }
        }
        // Bypass `step_down`, which would log an orderly shutdown as a loss of leadership.
        self.abandon_leadership();
        self.record(JournalEntry::new(Kind::JobmanagerStopped).subject(&self.options.id));
    }

    fn record(&self, entry: JournalEntry) {
        self.options.journal.record(entry);
    }

    /// Handles an event, or a timer tick for `None`.
    fn handle_event_or_tick(&mut self, event: Option<Event>) {
        if self.depose_policy.end_cooldown(monotonic_ms()) {
            self.depose_leader_if_needed();
        }
        let dispatcher_event = event.map_or(dispatcher::Event::Tick, |event| self.on_event(event));
        if let Some(leader) = &mut self.leader {
            leader.step(dispatcher_event);
        }
    }

    /// Handles an event, and returns the resulting dispatcher event.
    fn on_event(&mut self, event: Event) -> dispatcher::Event {
        let is_query = matches!(
            event,
            Event::Operation(..)
                | Event::HoldCheckpoints(..)
                | Event::Leadership(_)
                | Event::View(_)
                | Event::JobDocuments(_)
                | Event::DisturbedJobs(_)
                | Event::Job(..)
        );
        match event {
            Event::Election(event) => return self.on_election(event),
            Event::Leader(leader) => self.on_leader_observed(leader),
            Event::TaskManagers(task_managers) => {
                self.task_managers = Some(task_managers.clone());
                self.depose_leader_if_needed();
                self.start_leading_if_ready();
                return dispatcher::Event::TaskManagers(task_managers);
            }
            Event::Jobs(jobs) => {
                self.jobs = Some(jobs.clone());
                if self.leader.is_some() {
                    self.options.activity.notify();
                }
                self.start_leading_if_ready();
                return dispatcher::Event::Jobs(jobs);
            }
            Event::Drains(drains) => {
                self.drains = Some(drains.clone());
                self.start_leading_if_ready();
                return dispatcher::Event::Drains(drains);
            }

            Event::Hello(epoch, hello, stream) => self.on_connected(epoch, hello, stream),
            Event::ConnectedToLeader(epoch, address, stream) => {
                if let Some(leader) = self.leader_document.as_ref().filter(|leader| leader.epoch == epoch) {
                    self.presumed_dead.retain(|id| *id != leader.leader);
                }
                self.standby.on_connected(epoch, address, stream);
            }
            Event::WatchBroken(epoch, address) => self.standby.on_disconnected(epoch, address),
            Event::ConfirmLeader(epoch, request) => self.standby.confirm_leader(epoch, request),
            Event::LeaderDead(epoch) => self.on_leader_connection_refused(epoch),

            Event::Dispatcher(epoch, event) if self.leader_for_epoch(epoch).is_some() => return event,
            Event::Rpc(epoch, worker, number, event) => {
                if let Some(leader) = self.leader_for_epoch(epoch) {
                    return leader.on_rpc(worker, number, event);
                }
            }
            Event::Started(epoch, job, id, master, started) => {
                if let Some(leader) = self.leader_for_epoch(epoch) {
                    return leader.on_started(job, id, master, started);
                }
            }
            Event::Request(event) => return event,
            Event::StartOperation(id, kind, reply) if self.leader.is_some() => {
                return dispatcher::Event::StartOperation(id, kind, reply);
            }

            // A failed send, here and below, only means that the caller has stopped waiting.
            Event::StartOperation(_, _, reply) => drop(reply.send(false)),
            Event::Operation(id, reply) => {
                let operation = self.leader.as_ref().and_then(|leader| leader.dispatcher().operation(&id));
                drop(reply.send(operation.cloned()));
            }
            Event::HoldCheckpoints(job, duration, reply) => {
                if let Some(master) = self.leader.as_ref().and_then(|leader| leader.master(job)) {
                    master.hold_checkpoints(duration, reply);
                }
            }
            Event::Leadership(reply) => {
                drop(reply.send((self.leader.is_some(), self.leader_document.clone())));
            }
            Event::View(reply) => drop(reply.send(self.overview().cluster())),
            Event::JobDocuments(reply) => drop(reply.send(self.jobs.clone())),
            Event::DisturbedJobs(reply) => drop(reply.send(self.overview().disturbed_jobs())),
            Event::Job(job, reply) => drop(reply.send(self.overview().job(job))),
            Event::BreakConnections => {
                if let Some(leader) = &self.leader {
                    leader.break_connections();
                }
            }
            // Events from an earlier epoch are stale, and `run` handles `Stop`.
            Event::Dispatcher(..) | Event::Stop => {}
        }
        if is_query { dispatcher::Event::Queried } else { dispatcher::Event::Tick }
    }

    /// Deposes a leader whose port refuses connections, but only once. If that process leads again, it is
    /// alive behind a firewall that rejects the connections. Deposing it again would let two JobManagers
    /// alternate forever.
    fn on_leader_connection_refused(&mut self, epoch: u64) {
        let Some(leader) = self.leader_document.as_ref().filter(|leader| leader.epoch == epoch) else {
            return;
        };
        if self.presumed_dead.contains(&leader.leader) {
            return warn!(
                Retry,
                "the leader's port {} refuses connections again; check the firewall", leader.rpc_address
            );
        }

        self.presumed_dead.insert(0, leader.leader.clone());
        self.presumed_dead.truncate(MAX_STANDBYS);
        self.depose(leader, &format!("its port {} refuses connections", leader.rpc_address));
    }

    /// Deposes the leader if the TaskManagers' reports show that this standby would serve them better.
    fn depose_leader_if_needed(&mut self) {
        let (Some(leader), Some(members)) = (&self.leader_document, &self.task_managers) else { return };
        if leader.leader == self.options.id {
            self.depose_policy.observe_as_leader(leader.epoch, members);
        } else if let Some(reason) =
            self.depose_policy.decide(&self.options.id, leader.epoch, members, monotonic_ms())
        {
            self.depose(leader, &reason);
        }
    }

    fn depose(&self, leader: &LeaderDocument, why: &str) {
        self.record(
            JournalEntry::new(Kind::LeaderDead).subject(&leader.leader).reason(format!("{why}; deposing it")),
        );
        self.watches.depose(leader.leader.clone());
    }

    fn leader_for_epoch(&mut self, epoch: u64) -> Option<&mut Leader> {
        self.leader.as_mut().filter(|leader| leader.epoch() == epoch)
    }

    fn on_election(&mut self, event: ElectionEvent) -> dispatcher::Event {
        match event {
            ElectionEvent::Granted(leadership) => {
                self.options.journal.set_epoch(leadership.epoch());
                let epoch = format!("epoch {}", leadership.epoch());
                self.record(
                    JournalEntry::new(Kind::LeadershipGranted)
                        .subject(epoch)
                        .reason(self.describe_previous_leader()),
                );
                self.pending_leadership = Some(LeaderStore::new(leadership));
                self.suspended = false;
                self.start_leading_if_ready();
            }
            ElectionEvent::Suspended => {
                let reason =
                    "ZooKeeper is unreachable: writes to it are suspended, everything else continues";
                self.record(JournalEntry::new(Kind::ZookeeperSuspended).reason(reason));
                self.suspended = true;
                return dispatcher::Event::Suspended;
            }
            ElectionEvent::Resumed => {
                self.record(
                    JournalEntry::new(Kind::ZookeeperResumed).reason("this JobManager is still the leader"),
                );
                self.suspended = false;
                return dispatcher::Event::Resumed;
            }
            ElectionEvent::Revoked => {
                self.step_down(
                    "leadership was revoked: the ZooKeeper session ended, or another JobManager became the leader",
                );
            }
        }
        dispatcher::Event::Tick
    }

    /// Describes the previous leader, for the journal.
    fn describe_previous_leader(&self) -> String {
        match self.leader_document.as_ref().filter(|leader| leader.epoch > 0) {
            Some(leader) if leader.leader != self.options.id => {
                format!("{} was the leader in epoch {}", leader.leader, leader.epoch)
            }
            Some(_) => String::new(),
            None => "no previous leader".into(),
        }
    }

    /// Becomes the leader, once leadership is granted and the TaskManagers, jobs and drains are loaded.
    fn start_leading_if_ready(&mut self) {
        let (Some(task_managers), Some(jobs)) = (self.task_managers.clone(), self.jobs.clone()) else {
            return;
        };
        let Some(drains) = self.drains.clone() else { return };
        let Some(store) = self.pending_leadership.take() else { return };

        self.standby.stop_monitoring();
        let epoch = store.epoch();
        let mut slots = SlotManager::new(self.options.placement.clone());
        slots.leases = LeaseGrantor::new(epoch, self.options.heartbeat.timeout, monotonic_ms());
        let context = LeaderContext {
            connections: Arc::new(Connections::new(epoch)),
            slots: Arc::new(Mutex::new(slots)),
            planner: self.planner.clone(),
            checkpoint_directory: self.options.checkpoint_directory.clone(),
            directories: self.options.directories.clone(),
            events: self.events.clone(),
            journal: self.options.journal.clone(),
            store,
        };

        let mut leader = Leader::new(context, task_managers, self.options.stabilization);
        leader.step(dispatcher::Event::Drains(drains));
        leader.step(dispatcher::Event::Jobs(jobs));
        if self.suspended {
            leader.step(dispatcher::Event::Suspended);
        }
        self.leader = Some(leader);
        *self.leader_epoch.lock() = Some(epoch);
        self.options.activity.notify();
    }

    fn step_down(&mut self, why: &str) {
        if let Some(leader) = &self.leader {
            let reason = format!("{why}; tasks keep running");
            let epoch = format!("epoch {}", leader.epoch());
            self.record(JournalEntry::new(Kind::LeadershipLost).subject(epoch).reason(reason));
        }
        self.abandon_leadership();
    }

    fn abandon_leadership(&mut self) {
        *self.leader_epoch.lock() = None;
        self.pending_leadership = None;
        if let Some(leader) = self.leader.take() {
            self.options.journal.set_epoch(0);
            leader.abandon();
        }
        self.watch_leader();
    }

    fn on_leader_observed(&mut self, leader: LeaderDocument) {
        // A leader with this process's address is dead, although its session may not have expired. Check only
        // the first leader seen, or hosts that all advertise localhost would depose each other in turn.
        let is_first = self.leader_document.is_none();
        if is_first && leader.leader != self.options.id && leader.rpc_address == self.options.rpc_address {
            self.depose(&leader, "this process now listens on its port");
        }
        self.leader_document = Some(leader);
        self.options.activity.notify();
        self.watch_leader();
        self.depose_leader_if_needed();
    }

    fn watch_leader(&mut self) {
        match &self.leader_document {
            Some(leader) if leader.leader != self.options.id => {
                self.standby.watch(leader.epoch, leader.rpc_address.clone());
            }
            _ => self.standby.stop_monitoring(),
        }
    }

    fn on_connected(&mut self, epoch: u64, hello: Hello, stream: Stream) {
        let Some(leader) = self.leader.as_ref().filter(|leader| leader.epoch() == epoch) else { return };
        let heartbeat = FromLeader { epoch, command: Command::Heartbeat };
        let heartbeat_settings = self.options.heartbeat;
        match hello.role {
            PeerRole::TaskManager { id, .. } => {
                self.connection_counter += 1;
                let events = self.events.clone();
                let worker = id.clone();
                let number = self.connection_counter;
                let on_event =
                    move |event| drop(events.send(Event::Rpc(epoch, worker.clone(), number, event)));
                match Connection::open(stream, heartbeat_settings, &heartbeat, on_event) {
                    Ok(connection) => leader.add_connection(id, number, connection),
                    Err(error) => {
                        warn!(Retry, "cannot set up the connection of TaskManager {id}: {error}")
                    }
                }
            }
            PeerRole::Standby { id } => {
                let events = self.events.clone();
                let standby = id.clone();
                let on_event = move |event: connection::Event<FromTaskManager>| {
                    if let connection::Event::Message(FromTaskManager::LeaderConfirmed(requested_at)) = event
                    {
                        let confirmed =
                            GrantorEvent::StandbyConfirmed { requested_at, standby: standby.clone() };
                        drop(events.send(Event::Dispatcher(epoch, dispatcher::Event::Lease(confirmed))));
                    }
                };
                match Connection::open(stream, heartbeat_settings, &heartbeat, on_event) {
                    Ok(connection) => leader.add_standby(connection),
                    Err(error) => warn!(Retry, "cannot set up the connection of standby {id}: {error}"),
                }
            }
        }
    }

    fn overview(&self) -> Overview<'_> {
        Overview {
            leader: self.leader_document.as_ref(),
            task_managers: self.task_managers.as_deref(),
            jobs: self.jobs.as_deref(),
            dispatcher: self.leader.as_ref().map(Leader::dispatcher),
        }
    }
}
