//! The leader's state of one job. Performs no I/O.
//!
//! A job is *recovered* from its documents in ZooKeeper, *reconciled* with the tasks that TaskManagers
//! report, and *started*: it gets a job master, which adopts the running tasks. Reports that arrive meanwhile
//! are buffered for the master. Each [`Phase`] holds its own data, and `dispatcher` performs the transitions.
//! Invariant: a job has one master at a time, and the next one starts only after the previous one's last
//! write.
//!
//! - `phase`: the phases; `start`: a master's input; `messages`: commands to and from a master
//! - `backoff`: retries of a job that cannot be started
//! - `fallback`, `obstacles`: when its last checkpoint replaces a savepoint
//! - `known_documents`: the cached documents; `rescale`, `upgrade`: pending changes
//! - `scaling`: its adaptive scheduler and autoscaler; `load_sample`: the autoscaler's input
//! - `wait_reasons`: human-readable reasons why the job is waiting; `mobility`: whether it can move
//! - `execution_graph`, `execution`: its tasks, for display; `journal_entries`: its journal events
//! - `pipeline_rules`: what differs for the job of a pipeline

pub(crate) mod backoff;
pub(crate) mod execution;
mod execution_graph;
pub(crate) mod fallback;
pub(crate) mod journal_entries;
pub(crate) mod known_documents;
mod load_sample;
pub(crate) mod messages;
mod mobility;
mod obstacles;
pub(crate) mod phase;
pub(crate) mod pipeline_rules;
pub(crate) mod rescale;
pub(crate) mod scaling;
pub(crate) mod start;
pub(crate) mod upgrade;
mod wait_reasons;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use streamkeeper_cluster_common::time::ClockReading;
use streamkeeper_coordination::jobs::{Job, JobState};
use streamkeeper_dataflow::base::ids::WorkerId;
use streamkeeper_dataflow::executor::order::Inventory;
use streamkeeper_dataflow::job::JobStatus;
use streamkeeper_dataflow::job::handover::Handover;

use self::backoff::StartRetry;
use self::execution_graph::ExecutionGraph;
use self::known_documents::{CachedDocuments, DocumentsChange};
use self::messages::{MasterCommand, MasterId};
use self::phase::{BufferedReports, MasterState, Phase, ReconcilingJob, StartingJob};
use self::rescale::{Rescale, RescaleStep};
use self::scaling::JobScaling;
use self::start::{StartedJob, has_live_tasks};
use self::upgrade::Upgrade;
use crate::jobmanager::documents::RecoveredJob;

/// A job, with the data that is common to all phases.
pub(crate) struct ManagedJob {
    pub(crate) name: String,
    /// The generation of the job's current or upcoming master.
    pub(crate) master: MasterId,
    pub(crate) phase: Phase,
    /// The state that passes from each master to the next.
    pub(crate) handover: Handover,
    /// The status that the current or previous master last reported.
    pub(crate) status: JobStatus,
    pub(crate) documents: CachedDocuments,
    pub(crate) graph: ExecutionGraph,
    /// Whether cancellation was requested.
    pub(crate) cancelled: bool,
    /// When cancellation was requested, on the monotonic clock.
    pub(crate) cancelled_ms: u64,
    /// Where to export the last checkpoint, if a stop has cancelled the job.
    pub(crate) stop_savepoint: Option<PathBuf>,
    /// A failure cause from outside the job master.
    pub(crate) external_failure: Option<String>,
    /// The retry state, if the last attempt to start or finalize the job failed.
    pub(crate) backoff: Option<StartRetry>,
    pub(crate) rescale: Rescale,
    pub(crate) scaling: JobScaling,
    pub(crate) upgrade: Upgrade,
    /// When the client last fetched rows; `None` if the job is not a query.
    pub(crate) last_fetch_ms: Option<u64>,
    /// Whether the job refreshes a materialized table. Such a job takes no slot at parallelism 1.
    pub(crate) is_table: bool,
    /// Whether the job's submission or adoption has been journaled.
    pub(crate) is_journaled: bool,
    /// Whether the job had no live task when its master last started, and no master has since reported that
    /// all tasks are running.
    is_down: bool,
}

impl ManagedJob {
    /// Creates a job in the `Recovering` phase.
    pub(crate) fn new(master: MasterId, name: String, now: ClockReading) -> Self {
        Self {
            name,
            master,
            phase: Phase::Recovering(BufferedReports::default()),
            handover: Handover::default(),
            status: JobStatus::Created,
            documents: CachedDocuments::default(),
            graph: ExecutionGraph::new(now),
            cancelled: false,
            cancelled_ms: 0,
            stop_savepoint: None,
            external_failure: None,
            backoff: None,
            rescale: Rescale::default(),
            scaling: JobScaling::default(),
            upgrade: Upgrade::default(),
            last_fetch_ms: None,
            is_table: false,
            is_journaled: false,
            is_down: false,
        }
    }

    /// Caches the job's documents, and returns whether they may have changed. A change ends the job's
    /// backoff.
    pub(crate) fn update_documents(&mut self, documents: &Arc<Job>) -> bool {
        let Some(change) = self.documents.update_documents(documents) else { return false };
        if let Phase::Waiting(until) = &mut self.phase {
            *until = 0;
        }
        // Use the status from the ZooKeeper watch until the job's documents have been read successfully.
        if let (DocumentsChange::First, Phase::Recovering(_), Some(status)) =
            (change, &self.phase, &documents.status)
        {
            self.documents.status.lock().clone_from(&status.value);
        }
        true
    }

    /// Returns to the `Recovering` phase, with a new master generation.
    pub(crate) fn recover(&mut self, master: MasterId) {
        self.master = master;
        self.phase = Phase::Recovering(BufferedReports::default());
        // Drop a spec whose write is unconfirmed. Recovery reads from ZooKeeper which spec is stored.
        self.documents.spec.take_if(|spec| !spec.is_written);
    }

    /// Enters the `Reconciling` phase, to wait for task inventories.
    pub(crate) fn reconcile(&mut self, recovered: RecoveredJob, now: ClockReading) {
        let reported = self.phase.reported().map(std::mem::take).unwrap_or_default();
        self.phase =
            Phase::Reconciling(Box::new(ReconcilingJob { recovered, since_ms: now.ms, reports: reported }));
    }

    /// Moves from `Reconciling` to `Starting`, and returns the master's input.
    pub(crate) fn start(&mut self) -> Option<(RecoveredJob, BTreeMap<WorkerId, Inventory>)> {
        match std::mem::replace(&mut self.phase, Phase::Starting(StartingJob::default())) {
            Phase::Reconciling(waiting) => {
                let ReconcilingJob { recovered, reports: reported, .. } = *waiting;
                let BufferedReports { inventories, undelivered } = reported;
                self.is_down = !has_live_tasks(&inventories);
                self.phase = Phase::Starting(StartingJob { undelivered, ..StartingJob::default() });
                Some((recovered, inventories))
            }
            other => {
                self.phase = other;
                None
            }
        }
    }

    /// Enters the `Running` phase, and returns the commands that were buffered for the master.
    pub(crate) fn on_started(&mut self, started: StartedJob, now: ClockReading) -> Vec<MasterCommand> {
        let mut undelivered = Vec::new();
        if let Phase::Starting(starting) = &mut self.phase {
            let StartingJob { undelivered: buffered, master } = std::mem::take(starting);
            undelivered = buffered;
            self.phase = Phase::Running(MasterState { started_ms: now.ms, ..master });
        }

        self.backoff = None;
        self.name = started.name;
        self.documents.spec = Some(started.spec);
        self.update_spec_written();
        self.graph.vertices = started.vertices;
        self.graph.flows = started.flows.into();
        self.graph.max_parallelism = started.max_parallelism;
        self.graph.settings = Some(started.settings);
        self.graph.plan = started.plan.map(Arc::new);
        Arc::make_mut(&mut self.graph.checkpoints).unaligned.aligned_timeout = started.aligned_timeout;
        self.last_fetch_ms = started.is_query.then_some(now.ms);
        if let Some(latest) = started.replanned {
            // Drop only the old plan's executions, because the master may already have reported tasks of the
            // new plan.
            self.graph.executions.retain(|_, task| task.attempt > latest);
        }

        self.rescale.on_started(started.parallelism);
        self.scaling.on_started(started.elasticity, started.parallelism);
        self.upgrade.on_started(started.trial);
        undelivered
    }

    /// Records a status change from the job's master.
    pub(crate) fn on_status(&mut self, status: JobStatus) {
        self.status = status;
        self.is_down &= status != JobStatus::Running;
        if let Some(master) = self.phase.master_mut() {
            master.all_tasks_run = status == JobStatus::Running;
        }
        self.update_spec_written();
    }

    /// Whether the job's master has reported that all tasks are running.
    pub(crate) fn all_tasks_run(&self) -> bool {
        self.phase.master().is_some_and(|master| master.all_tasks_run)
    }

    /// Marks the spec as stored if all tasks are running, because it is written with their assignment.
    fn update_spec_written(&mut self) {
        let is_written = self.all_tasks_run();
        if let Some(spec) = &mut self.documents.spec {
            spec.is_written |= is_written;
        }
    }

    /// Records a TaskManager's task inventory.
    pub(crate) fn take_inventory(&mut self, worker: &WorkerId, inventory: Inventory, now: ClockReading) {
        for task in &inventory.tasks {
            self.graph.on_inventory(worker, task.task, &task.state, now);
        }
        inventory.notices.iter().for_each(|notice| self.graph.on_notice(notice, now));
        if let Some(reported) = self.phase.reported() {
            // The inventory supersedes the TaskManager's earlier reports.
            reported.undelivered.retain(|command| command.worker() != Some(worker));
            reported.inventories.insert(worker.clone(), inventory);
        }
    }

    /// When a query's client times out (`client.heartbeat.timeout`).
    pub(crate) fn client_deadline(&self) -> Option<u64> {
        let (Some(last_fetch_ms), Some(settings), false) =
            (self.last_fetch_ms, &self.graph.settings, self.cancelled)
        else {
            return None;
        };
        let timeout_ms = u64::try_from(settings.client_timeout.as_millis()).unwrap_or(u64::MAX);
        Some(last_fetch_ms.saturating_add(timeout_ms))
    }

    /// The time of the job's next timer.
    pub(crate) fn next_due(&self, now_ms: u64) -> Option<u64> {
        let phase = match &self.phase {
            Phase::Reconciling(waiting) => waiting.next_due(now_ms),
            Phase::Waiting(until) => Some(*until),
            Phase::Ending(Some(pending)) => Some(pending.retry_at_ms),
            Phase::Recovering(_) | Phase::Starting(_) | Phase::Running(_) | Phase::Ending(None) => None,
        };
        let rescale = match self.rescale.step {
            RescaleStep::Retry(at) if at > now_ms => Some(at),
            _ => None,
        };
        let upgrade = self.upgrade.next_due(&self.documents.status.lock(), now_ms);
        [phase, rescale, upgrade, self.client_deadline()].into_iter().flatten().min()
    }

    /// The requested parallelism, or 0 if there is none. An upgrade's parallelism applies once its version is
    /// active.
    pub(crate) fn wanted_parallelism(&self) -> u32 {
        match self.upgrade.parallelism(&self.documents.status.lock()) {
            0 => self.rescale.requested_parallelism,
            wanted => wanted,
        }
    }

    /// The job's desired parallelism, given enough slots; 0 before the job is planned.
    pub(crate) fn upper_bound(&self) -> u32 {
        match (self.scaling.bounds(), self.wanted_parallelism()) {
            (Some(bounds), _) => bounds.upper,
            (None, 0) => self.rescale.current_parallelism,
            (None, wanted) => wanted,
        }
    }

    /// The job's target parallelism, or 0 if there is none. The adaptive scheduler sets it for an elastic
    /// job.
    pub(crate) fn target_parallelism(&self) -> u32 {
        if self.scaling.elasticity.is_some() {
            self.scaling.target_parallelism
        } else {
            self.wanted_parallelism()
        }
    }

    /// The job's state, in Flink's terms. It is terminal only once the result is stored, because until then a
    /// new leader may have to end the job again.
    pub(crate) fn state(&self) -> JobState {
        match (&self.phase, self.status) {
            (Phase::Ending(_), JobStatus::Failed) => JobState::Failing,
            (Phase::Ending(_), JobStatus::Canceled) => JobState::Cancelling,
            (Phase::Ending(_), JobStatus::Finished) => JobState::Running,
            (_, _) if self.cancelled => JobState::Cancelling,
            (Phase::Running(master), JobStatus::Running) if master.all_tasks_run => JobState::Running,
            (Phase::Running(_), JobStatus::Restarting) => JobState::Restarting,
            _ => self.stored_state(),
        }
    }

    /// The job state stored in ZooKeeper. It is RUNNING from the placement on, even while tasks are restoring
    /// their state or failing to restore it.
    fn stored_state(&self) -> JobState {
        let stored = self.documents.status.lock();
        let is_down = || {
            self.is_down || !self.graph.executions.values().all(|task| task.state().is_running_or_finished())
        };
        match self.status {
            _ if stored.state != JobState::Running => stored.state,
            JobStatus::Restarting => JobState::Restarting,
            _ if self.backoff.is_some() && is_down() => JobState::Restarting,
            JobStatus::Created if is_down() && stored.restarts == 0 => JobState::Initializing,
            JobStatus::Created if is_down() => JobState::Restarting,
            _ => JobState::Running,
        }
    }
}
