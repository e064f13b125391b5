//! The dispatcher: manages one leader's jobs and TaskManagers. It is a pure state machine, except for the
//! slots and `status` documents that it shares with job masters.
//!
//! `step` takes an event and returns effects, which `leader` executes. Invariant: a job is started only after
//! every TaskManager that may run its tasks has reported them, died, or timed out.
//!
//! - `event`: events and effects; `sweep`: the work that is due after an event
//! - `jobs`: job changes in ZooKeeper; `recovery`: starting and replacing a job's master; `end`: job
//!   termination
//! - `rescale`, `upgrade`: changes to running jobs; `scaling`: the parallelism of elastic jobs
//! - `task_managers`: registration, disconnection, reconnection and loss; `reports`: messages from
//!   TaskManagers
//! - `requests`: user requests, with asynchronous `operations` and `pending_requests` to TaskManagers
//! - `triggers`: checkpoint, savepoint and stop requests, which outlive a master; `stop_fallback`: a stop at
//!   the last checkpoint
//! - `releases`: TaskManagers of another release that cannot run a job
//! - `drain`: emptying a TaskManager; `moves`: load balancing; `blocklist`: TaskManagers on which tasks fail
//! - `health`: broken connectivity to peers, the leader and the checkpoint storage
//! - `endpoints`: TaskManagers that cannot reach a job's source or sink
//! - `leases`: the TaskManagers' leases; `archive`: ended jobs

mod archive;
mod blocklist;
mod drain;
mod end;
mod endpoints;
mod event;
mod health;
mod health_checks;
mod jobs;
mod leases;
mod moves;
pub(crate) mod operations;
mod pending_requests;
mod pending_trigger;
mod recovery;
mod releases;
mod reports;
mod requests;
mod rescale;
mod scaling;
mod stop_fallback;
mod sweep;
mod task_managers;
#[cfg(test)]
mod tests;
mod triggers;
mod upgrade;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use streamkeeper_cluster_common::journal::JournalEntry;
use streamkeeper_cluster_common::time::ClockReading;
use streamkeeper_coordination::jobs::JobsView;
use streamkeeper_coordination::membership::TaskManagers;
use streamkeeper_dataflow::api::results;
use streamkeeper_dataflow::base::ids::WorkerId;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::monitoring::process::ProcessStatus;

use self::archive::JobArchive;
use self::drain::DrainProgress;
use self::endpoints::Suspicions;
pub(crate) use self::event::{Effect, Event};
use self::health_checks::HealthChecks;
use self::moves::Balancer;
use self::operations::{Operation, Operations};
use self::pending_requests::PendingRequests;
use self::pending_trigger::PendingTrigger;
use super::job::ManagedJob;
use super::job::messages::{MasterCommand, MasterId};
use super::job::phase::Phase;
use super::slot_manager::SlotManager;
use crate::rpc::message::{Command, LogReply};

/// The state machine that manages a leader's jobs and TaskManagers.
pub(crate) struct Dispatcher {
    jobs: BTreeMap<JobId, ManagedJob>,
    /// The TaskManagers that are registered and not lost.
    task_managers: BTreeMap<WorkerId, TaskManager>,
    /// Shared with the job masters, which reserve slots from their own threads.
    slots: Arc<Mutex<SlotManager>>,
    /// The latest snapshot of the TaskManagers in ZooKeeper.
    members: Arc<TaskManagers>,
    documents: Arc<JobsView>,
    /// The addresses of TaskManagers that were probed for liveness, because they hold slots but had not
    /// registered with this leader.
    probed_addresses: BTreeMap<WorkerId, String>,
    /// The TaskManagers whose processes are known to be dead.
    dead_task_managers: BTreeSet<WorkerId>,
    /// Jobs that have ended under this leader, while ZooKeeper may still show them.
    ended_jobs: BTreeSet<JobId>,
    archive: JobArchive,
    operations: Operations,
    triggers: Vec<PendingTrigger>,
    log_requests: PendingRequests<LogReply>,
    result_requests: PendingRequests<results::Reply>,
    latest_master: MasterId,
    /// How long the set of TaskManagers must be stable before slots are rebalanced.
    stabilization_ms: u64,
    /// When slots are rebalanced next. Postponed whenever a TaskManager joins or is lost.
    rebalance_at: Option<u64>,
    /// The highest number of TaskManagers that were registered at the same time.
    peak_task_managers: usize,
    /// Whether the cluster grew beyond its previous peak. The user then expects the new capacity to be used.
    has_grown: bool,
    /// When elastic jobs are evaluated next.
    next_scaling_at: u64,
    balancer: Balancer,
    health: HealthChecks,
    suspicions: Suspicions,
    /// When the drains are checked next; `None`: none is in progress.
    check_drains_at: Option<u64>,
    sweeps: SweepSchedule,
    /// The time of the current step.
    now: ClockReading,
    /// The effects of the current step.
    effects: Vec<Effect>,
}

/// When the dispatcher [sweeps](sweep) next.
#[derive(Default)]
struct SweepSchedule {
    /// A routine event causes no sweep before this time.
    not_before: u64,
    /// The earliest timer of any job, or the time of a postponed sweep.
    due: Option<u64>,
}

/// A registered TaskManager.
#[derive(Debug, Default)]
pub(crate) struct TaskManager {
    /// The outstanding inventories (reports of the tasks that the TaskManager runs) by job, each with the id
    /// of the master that requested it. The id is 0 for an inventory that the TaskManager sends on its own
    /// after registering.
    pending_inventories: BTreeMap<JobId, MasterId>,
    /// When the last message arrived, in Unix milliseconds.
    pub(crate) last_message_ms: i64,
    /// Whether a message has arrived since its znode went missing, as after an outage of ZooKeeper. The missing
    /// znode is then no sign that the process is dead.
    has_outlived_znode: bool,
    /// Whether the TaskManager has reported that it has stopped, so that its lease needs no wait.
    has_stopped: bool,
    /// The resource usage of the TaskManager's process.
    pub(crate) process: ProcessStatus,
    /// How far the TaskManager's clock is ahead of the leader's.
    pub(crate) clock_ahead_ms: i64,
    /// The drain's progress; `None` unless the TaskManager is draining or drained.
    drain: Option<DrainProgress>,
}

impl TaskManager {
    /// Whether the TaskManager is draining or drained, and so accepts no new slots.
    pub(crate) fn is_draining(&self) -> bool {
        self.drain.is_some()
    }
}

impl Dispatcher {
    pub(crate) fn new(
        slots: Arc<Mutex<SlotManager>>,
        members: Arc<TaskManagers>,
        stabilization_ms: u64,
    ) -> Self {
        slots.lock().set_zones(&members);
        Self {
            jobs: BTreeMap::new(),
            task_managers: BTreeMap::new(),
            slots,
            members,
            documents: Arc::default(),
            probed_addresses: BTreeMap::new(),
            dead_task_managers: BTreeSet::new(),
            ended_jobs: BTreeSet::new(),
            archive: JobArchive::default(),
            operations: Operations::default(),
            triggers: Vec::new(),
            log_requests: PendingRequests::default(),
            result_requests: PendingRequests::default(),
            latest_master: 0,
            stabilization_ms,
            rebalance_at: None,
            peak_task_managers: 0,
            has_grown: false,
            next_scaling_at: 0,
            balancer: Balancer::default(),
            health: HealthChecks::default(),
            suspicions: Suspicions::default(),
            check_drains_at: None,
            sweeps: SweepSchedule::default(),
            now: ClockReading::default(),
            effects: Vec::new(),
        }
    }

    /// Handles an event, runs all work that is due, and returns the resulting effects.
    pub(crate) fn step(&mut self, event: Event, now: ClockReading) -> Vec<Effect> {
        self.now = now;
        let is_routine = self.is_routine(&event);
        match event {
            Event::Tick | Event::Queried => {}
            Event::Jobs(jobs) => self.on_jobs_changed(jobs),
            Event::TaskManagers(members) => self.on_task_managers_changed(members),
            Event::Drains(drains) => self.on_drains_changed(drains),
            Event::Suspended => self.slots.lock().suspend(),
            Event::Resumed => self.on_resumed(),
            Event::Message(worker, message) => self.on_message(&worker, message),
            Event::Disconnected(worker) => self.on_disconnected(&worker),
            Event::Dead(worker) => {
                self.on_dead(&worker, "its port refuses connections: the process is dead");
            }
            Event::Lease(event) => self.slots.lock().leases.on_event(event, now.ms),
            Event::StorageProbed(directory, results) => {
                self.on_storage_probed(&directory, results);
                self.move_off_unshared(&directory);
            }
            Event::StorageAvailable(directory) => self.on_storage_available(&directory),
            Event::EndpointProbed(probe_id, is_reachable) => {
                self.on_endpoint_probed(None, probe_id, is_reachable)
            }
            Event::Recovered(job, master, recovered) => self.on_recovered(job, master, recovered),
            Event::Started(job, master, started) => self.on_started(job, master, started),
            Event::Status(job, master, status) => self.on_status(job, master, status),
            Event::Action(job, action) => self.on_action(job, action),
            Event::FailJob(job, reason) => self.fail_externally(job, reason),
            Event::TriggerResult(purpose, outcome) => self.on_trigger_result(purpose, outcome),
            Event::ExportChecked(operation, checked) => self.on_export_checked(&operation, checked),
            Event::Exported(job, outcome) => self.on_exported(job, &outcome),
            Event::Ended(job) => self.on_ended(job),
            Event::ResultWriteFailed(termination, reason) => {
                self.on_result_write_failed(termination, &reason)
            }
            Event::Submitted(job, name) => self.on_submitted(job, name),
            Event::AbortTrial { job, upgrade, reason } => self.abort_trial(job, &upgrade, &reason),
            Event::StartOperation(id, kind, reply) => {
                // A failed send, here and below, only means that the caller has stopped waiting.
                let _ = reply.send(self.start_operation(&id, kind));
            }
            Event::ReadLog(worker, request, reply) => self.read_log(worker, request, reply),
            Event::Scaling(job, reply) => drop(reply.send(self.scaling_view(job))),
            Event::ViewPlacement(reply) => drop(reply.send(self.placement_view())),
            Event::FetchResults(job, request, reply) => self.fetch_results(job, request, reply),
        }

        self.poll_leases();
        if is_routine {
            self.sweep_soon();
        } else {
            self.sweep();
        }
        std::mem::take(&mut self.effects)
    }

    fn debug_assert_invariants(&self) {
        debug_assert!(
            self.ended_jobs.iter().all(|job| !self.jobs.contains_key(job)),
            "a job that has ended was started again"
        );
        debug_assert!(
            self.jobs.values().all(|job| job.master <= self.latest_master),
            "the id of a job master would be reused"
        );
        debug_assert!(
            self.task_managers.keys().all(|worker| self.slots.lock().member(worker).is_some()),
            "a TaskManager has lost its slots without being declared lost"
        );
    }

    /// The time of the next timer.
    pub(crate) fn next_tick(&self) -> Option<u64> {
        let slot_timer = self.slots.lock().next_tick();
        let lease_timer = self.slots.lock().leases.next_tick(self.now.ms);
        [slot_timer, self.sweeps.due, self.rebalance_at, self.check_drains_at, self.health.next_tick()]
            .into_iter()
            .flatten()
            .chain(self.suspicions.next_tick())
            .chain(lease_timer)
            .min()
    }

    /// The jobs that have not ended.
    pub(crate) fn jobs(&self) -> &BTreeMap<JobId, ManagedJob> {
        &self.jobs
    }

    /// A job that has ended under this leader.
    pub(crate) fn archived_job(&self, job: JobId) -> Option<&ManagedJob> {
        self.archive.get(job)
    }

    /// A TaskManager that has registered, and is not lost.
    pub(crate) fn task_manager(&self, worker: &str) -> Option<&TaskManager> {
        self.task_managers.get(worker)
    }

    /// The number of reserved slots on a TaskManager.
    pub(crate) fn used_slots(&self, worker: &str) -> usize {
        self.slots.lock().used_slots(worker)
    }

    /// Looks up an asynchronous operation by id.
    pub(crate) fn operation(&self, id: &str) -> Option<&Operation> {
        self.operations.get(id)
    }

    fn record(&mut self, entry: JournalEntry) {
        self.effects.push(Effect::Record(entry));
    }

    fn send(&mut self, worker: &WorkerId, command: Command) {
        self.effects.push(Effect::Send(worker.clone(), command));
    }

    /// Notifies the running job masters that more slots may be available.
    fn resources_changed(&mut self) {
        let running = self.jobs.iter().filter(|(_, job)| matches!(job.phase, Phase::Running(_)));
        let notifications = running.map(|(id, _)| Effect::SendToMaster(*id, MasterCommand::ResourcesChanged));
        self.effects.extend(notifications);
    }
}
