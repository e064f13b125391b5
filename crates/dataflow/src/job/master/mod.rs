//! The job master: one thread that deploys a job's tasks, takes its checkpoints, restarts failed regions, and
//! terminates the job. It reaches the processes that run tasks through [`Workers`], and is a thin shell
//! around the pure [`CheckpointCoordinator`] and [`RestartTracker`](crate::restart::RestartTracker).
//!
//! Invariants: a task's reports count only if they belong to the current attempt and its region is not
//! restarting. A region starts only after all its earlier tasks have exited or were on a lost worker, and
//! only while no checkpoint is being written.

mod adopt;
mod checkpoints;
mod confirmation;
mod deploy;
mod end;
mod external_commit;
mod idle;
mod lost_commits;
mod quiet_readers;
mod requests;
mod rescue;
mod sink_cleanup;
mod stale_output;
mod stalls;
mod standby;
pub mod stepped;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_diagnostics::{KnownFault, warn};

use self::checkpoints::WriteOutcome;
pub(super) use self::deploy::states_of;
use self::quiet_readers::QuietReaders;
use self::requests::PendingRequests;
use self::rescue::Rescue;
use super::alignment::{AlignmentGroups, WatermarkLimits};
use super::cleaner::Schedule;
use super::handover::Handover;
use super::master_snapshot::MasterSnapshot;
use super::trigger::{Reply, Trigger};
use super::workers::{LeadershipLost, Workers};
use super::{JobConfig, JobStatus, MasterSetup, ObservedJobState, StartMode};
use crate::api::source::ENUMERATOR;
use crate::api::source::SplitEnumerator;
use crate::base::error::{Error, OperatorError};
use crate::base::ids::{CheckpointId, Subtask, TaskId, VertexId, WorkerId};
use crate::base::notice::Notices;
use crate::base::time::{Clock, Timestamp};
use crate::checkpoint::cleaner::CheckpointCleaner;
use crate::checkpoint::coordinator::{CheckpointCoordinator, Event};
use crate::checkpoint::storage::{CheckpointStorage, CheckpointStore};
use crate::checkpoint::undo_log::ArchiveRecorder;
use crate::data::element::Barrier;
use crate::data::live_config::ConfigSnapshot;
use crate::executor::order::{Order, Report, StandbyOrder, Worker};
use crate::graph::JobGraph;
use crate::monitoring::metrics::JobMetrics;
use crate::monitoring::stall::{BlockedTasks, StallDetector};
use crate::snapshot::acknowledgement::{SnapshotStatus, WrittenState};
use crate::snapshot::state::SnapshotFn;

/// The restart delay of a suspended job whose restart strategy is exhausted.
const SUSPENDED_RESTART_DELAY_MS: i64 = 10_000;

/// An input of the job master's event loop.
pub(super) enum MasterEvent {
    Report(WorkerId, Report),
    Blocked(WorkerId, BlockedTasks),
    /// The checkpoint since which a worker's tasks are idle, or `None` if they are active.
    Idle(WorkerId, Option<CheckpointId>),
    /// A worker and all its tasks are gone.
    WorkerLost(WorkerId),
    /// A worker has joined the cluster. It may be a lost one.
    WorkerRegistered,
    /// More task slots may be available.
    ResourcesChanged,
    /// The tasks must restart on other workers, for this reason.
    Relocate(String),
    /// The checkpoint storage has returned, or was replaced.
    VerifyCheckpoint,
    /// The checkpoint's writer thread has finished.
    Written(CheckpointId, Result<WriteOutcome, Error>),
    /// The configuration has changed.
    Reconfigure(Arc<ConfigSnapshot>),
    /// The user wants a checkpoint, or a savepoint.
    Trigger(Trigger, Reply),
    /// The user wants a checkpoint without in-flight rows.
    AlignedCheckpoint(Reply),
    /// See [`JobHandle::hold_checkpoints`](crate::job::JobHandle::hold_checkpoints).
    Hold(Duration, mpsc::Sender<CheckpointId>),
    /// The user wants the job to stop.
    Cancel,
    /// This master has lost leadership.
    Abandon,
}

/// A task that was started.
struct Task {
    attempt: u32,
    worker: WorkerId,
    finished: bool,
    /// Whether the task's thread has exited, or its worker is lost.
    exited: bool,
}

/// A region between failure and restart, or before its first start.
struct PendingRestart {
    restart_at: Timestamp,
    /// Whether the region found too few slots, and waits for `ResourcesChanged`.
    waits_for_slots: bool,
}

/// The live configuration of the tasks that have restored a checkpoint.
enum RestoredConfig {
    Newest,
    /// They finish their in-flight rows with this configuration of the checkpoint.
    Checkpointed(Arc<ConfigSnapshot>),
    /// They have failed with the checkpoint's configuration, so their restart uses the newest one.
    Rejected,
}

/// A checkpoint between its trigger and its completion or abort.
struct PendingCheckpoint {
    barrier: Barrier,
    started: Timestamp,
    /// The enumerators' snapshots.
    snapshots: Vec<(String, SnapshotFn)>,
    /// A copy of the master's own state, for its successors.
    master_snapshot: MasterSnapshot,
    /// The state that the tasks have written.
    state: WrittenState,
    status: SnapshotStatus,
    finished: Vec<String>,
}

pub(super) struct Master {
    graph: Arc<JobGraph>,
    config: JobConfig,
    storage: Arc<CheckpointStorage>,
    pointer: Arc<dyn CheckpointStore>,
    workers: Box<dyn Workers>,
    /// The latest completed checkpoint. Its state is read only on a restart.
    latest: Option<CheckpointId>,
    retained: Vec<CheckpointId>,
    /// The checkpoints that are exempt from retention.
    pinned_checkpoints: Vec<CheckpointId>,
    cleaner: Arc<CheckpointCleaner>,
    /// Shared with the thread that writes a checkpoint. `None` if the job has no keyed sink.
    log_archive: Option<Arc<Mutex<ArchiveRecorder>>>,
    restored_config: RestoredConfig,
    rescue: Rescue,
    /// Whether the next checkpoint must be a full one, because the files of `latest` may be lost, or
    /// the tasks were not notified of it.
    needs_full_checkpoint: bool,
    /// The number of checkpoints that referred to lost files since the last one was written.
    lost_file_failures: u32,
    /// Subtasks that were deployed with state, and have not reported that they run.
    restoring: BTreeSet<Subtask>,
    /// The failover region of each vertex.
    regions: Vec<VertexId>,
    /// The worker of each slot. `None` if the slot is unassigned or its worker is lost.
    slots: Vec<Option<Worker>>,
    tasks: HashMap<Subtask, Task>,
    attempts: BTreeMap<VertexId, u32>,
    /// The vertices that this master or a predecessor has deployed.
    deployed_vertices: BTreeSet<VertexId>,
    enumerators: BTreeMap<VertexId, Box<dyn SplitEnumerator>>,
    alignment: AlignmentGroups,
    stalls: StallDetector,
    /// The workers whose tasks have not changed since a completed checkpoint.
    idle_workers: BTreeSet<WorkerId>,
    /// When to check next whether the idle job needs a checkpoint. `None` while the job is active.
    idle_check_at: Option<Timestamp>,
    /// The idleness that was last reported for monitoring.
    reported_idleness: Option<bool>,
    quiet_readers: QuietReaders,
    restarting: BTreeMap<VertexId, PendingRestart>,
    /// The last order for standby shards.
    standby: Option<StandbyOrder>,
    /// When pending restarts were last checked. Like all of the master's deadlines, it is monotonic time.
    restarts_checked_at: Timestamp,
    handover: Handover,
    coordinator: CheckpointCoordinator,
    pending: Option<PendingCheckpoint>,
    requests: PendingRequests,
    /// A checkpoint being written on its thread.
    checkpoint_write: Option<WriteHandle>,
    spawn: WriteSpawner,
    has_threads: bool,
    events: mpsc::Sender<MasterEvent>,
    observed: Arc<Mutex<ObservedJobState>>,
    metrics: Arc<JobMetrics>,
    on_status: Box<dyn FnMut(JobStatus) + Send>,
    notices: Notices,
    clock: Arc<dyn Clock>,
}

/// A background job that writes a checkpoint.
pub(super) type WriteJob = Box<dyn FnOnce() + Send>;

/// Runs a write job on its own thread. A simulation decides itself when the job runs.
pub(super) type WriteSpawner = Box<dyn FnMut(WriteJob) -> std::io::Result<WriteHandle> + Send>;

/// The handle of a running write job. In a simulation it has no thread.
pub(super) struct WriteHandle(Option<JoinHandle<()>>);

impl WriteHandle {
    fn join(self) {
        if let Some(thread) = self.0 {
            // The thread reports its result through the inbox.
            let _ = thread.join();
        }
    }
}

pub(super) fn spawn_on_thread(write_job: WriteJob) -> std::io::Result<WriteHandle> {
    std::thread::Builder::new()
        .name("checkpoint".into())
        .spawn(write_job)
        .map(|thread| WriteHandle(Some(thread)))
}

/// The clock and the thread spawner of a master, real or simulated.
pub(super) struct MasterEnvironment {
    pub(super) clock: Arc<dyn Clock>,
    pub(super) spawn: WriteSpawner,
    /// Whether calls that can hang run on separate threads.
    pub(super) has_threads: bool,
}

/// Why the master stops.
enum StopReason {
    Finished,
    Canceled,
    Failed(Error),
    Abandoned,
}

impl From<LeadershipLost> for StopReason {
    fn from(_: LeadershipLost) -> Self {
        Self::Abandoned
    }
}

impl Master {
    pub(super) fn new(
        setup: MasterSetup,
        begin: &StartMode,
        config: Arc<ConfigSnapshot>,
        events: mpsc::Sender<MasterEvent>,
        observed: Arc<Mutex<ObservedJobState>>,
        metrics: Arc<JobMetrics>,
        environment: MasterEnvironment,
    ) -> Result<Self, Error> {
        let MasterSetup { graph, config: job, storage, pointer, workers, on_status, .. } = setup;
        if let Some(reason) = graph.plan_info().and_then(|plan| plan.refusal()) {
            return Err(Error::start_refused(reason));
        }

        let MasterEnvironment { clock, spawn, has_threads } = environment;
        let subtasks = graph.vertices.iter().enumerate();
        let subtasks =
            subtasks.flat_map(|(v, vertex)| (0..vertex.parallelism).map(move |s| (v, s))).collect();
        let latest = begin.checkpoint();

        // Continue if the list of retained checkpoints is unreadable. Older ones are then never deleted.
        let stored_pointer = pointer.load();
        let is_pointer_readable = stored_pointer.is_ok();
        let stored_pointer = stored_pointer.unwrap_or_else(|reason| {
            warn!(Growth, "cannot determine which checkpoints are retained: {reason}");
            None
        });
        let (retained, pinned) = lost_commits::initial_checkpoints(begin, stored_pointer);
        let handover = workers.handover();
        handover.record_committers(&graph);
        let pinned = handover.pin(&pinned);
        // Only a cluster job has a notice listener. Any other job is alone in its process, so its notices
        // need no job label.
        let listener = workers.notices();
        let notices = Notices::new(listener.is_some().then(|| job_log_label(&*workers, &job)), listener);

        // Find the highest checkpoint id in the storage, because a previous master may have begun checkpoints
        // that neither the checkpoint pointer nor a worker knows of.
        let is_fresh = matches!(begin, StartMode::Fresh);
        let mut listed = if is_fresh { Ok(0) } else { storage.last_checkpoint_id() };
        // Only SQL jobs have an undo log, and a fresh run without a cluster has a new checkpoint chain.
        if graph.plan_info().is_some() && !(is_fresh && workers.is_in_process()) {
            listed = listed.and_then(|id| Ok(id.max(storage.last_logged_barrier()?)));
        }
        let stored = match listed {
            Err(error) if handover.snapshot_for(&graph, begin).is_some() => {
                warn!(Retry, "continuing after the highest checkpoint id that the tasks know: {error}");
                0
            }
            listed => listed?,
        };
        let first = begin.highest_checkpoint().max(stored) + 1;
        let first_known = if is_pointer_readable { 0 } else { first };
        let now = clock.steady_ms();
        let regions = graph.regions();
        let start = PendingRestart { restart_at: now, waits_for_slots: false };
        let slots = graph.vertices.iter().map(|vertex| vertex.parallelism).max().unwrap_or(0);
        let is_periodic = job.checkpointing.interval_ms.is_some();
        let log_archive =
            graph.plan_info().and_then(|plan| ArchiveRecorder::new(plan, &storage, is_periodic));
        Ok(Self {
            coordinator: CheckpointCoordinator::new(job.checkpointing.clone(), subtasks, first, now, config)
                .staying(graph.stays)
                .with_checkpoint_after_savepoint(
                    log_archive.as_ref().is_some_and(ArchiveRecorder::wants_checkpoint_after_savepoint),
                )
                .with_first_checkpoint_within(workers.max_first_checkpoint_delay_ms()),
            handover,
            retained,
            pinned_checkpoints: pinned,
            cleaner: CheckpointCleaner::new(storage.clone(), has_threads, first_known),
            log_archive: log_archive.map(|recorder| Arc::new(Mutex::new(recorder))),
            restored_config: RestoredConfig::Newest,
            rescue: Rescue::default(),
            needs_full_checkpoint: false,
            lost_file_failures: 0,
            restoring: BTreeSet::new(),
            restarts_checked_at: Timestamp::MIN,
            restarting: regions.iter().map(|region| (*region, PendingRestart { ..start })).collect(),
            standby: None,
            slots: vec![None; slots],
            regions,
            graph,
            config: job,
            storage,
            pointer,
            workers,
            latest,
            tasks: HashMap::new(),
            attempts: BTreeMap::new(),
            deployed_vertices: BTreeSet::new(),
            enumerators: BTreeMap::new(),
            alignment: AlignmentGroups::default(),
            stalls: StallDetector::default(),
            idle_workers: BTreeSet::new(),
            idle_check_at: None,
            reported_idleness: None,
            quiet_readers: QuietReaders::default(),
            pending: None,
            requests: PendingRequests::default(),
            checkpoint_write: None,
            spawn,
            has_threads,
            events,
            observed,
            metrics,
            on_status,
            notices,
            clock,
        })
    }

    pub(super) fn run(
        mut self,
        begin: StartMode,
        inbox: &mpsc::Receiver<MasterEvent>,
    ) -> Result<JobStatus, Error> {
        // Labels all further log lines with the job.
        let _span =
            tracing::info_span!("master", job = job_log_label(&*self.workers, &self.config)).entered();
        let notices = self.notices.clone();
        notices.enter();
        let stop = self.begin(begin).unwrap_or_else(|| self.serve(inbox));
        let storage = self.storage.clone();
        let result = self.end(stop, inbox);
        storage.release();
        notices.flush();
        result
    }

    fn begin(&mut self, begin: StartMode) -> Option<StopReason> {
        self.start_cleaner();
        // Checkpoints are suspended until the tasks are deployed.
        let newer = self.config.config.clone();
        self.warn_of_stale_revisions(&newer);
        let stop = self.step_coordinator(Event::Suspended);
        let stop = stop.or_else(|| self.step_coordinator(Event::Reconfigured(newer)));
        let snapshot = self.handover.snapshot_for(&self.graph, &begin);
        let stop = stop.or_else(|| match begin {
            StartMode::Adopt { adoption, .. } => self.adopt(adoption, snapshot),
            StartMode::Fresh | StartMode::Restore(_) => None,
        });
        stop.or_else(|| self.start_due_regions())
    }

    fn serve(&mut self, inbox: &mpsc::Receiver<MasterEvent>) -> StopReason {
        loop {
            let now = self.clock.steady_ms();
            let event = match self.next_tick() {
                None => inbox.recv().map_err(|_| mpsc::RecvTimeoutError::Disconnected),
                Some(due) => inbox.recv_timeout(Duration::from_millis(due.saturating_sub(now).max(0) as u64)),
            };
            if let Some(stop) = self.handle_event_or_tick(event.ok()) {
                return stop;
            }
        }
    }

    /// The next deadline of the coordinator, of a pending restart or of the idle check.
    fn next_tick(&self) -> Option<Timestamp> {
        // Skip restarts that were already due at the last check: they wait for an event, not for a deadline.
        let is_upcoming = |r: &&PendingRestart| !r.waits_for_slots && r.restart_at > self.restarts_checked_at;
        let starts = self.restarting.values().filter(is_upcoming).map(|r| r.restart_at);
        self.coordinator.next_tick().into_iter().chain(starts).chain(self.idle_check_at).min()
    }

    /// Handles an event, or a tick if there is none.
    fn handle_event_or_tick(&mut self, event: Option<MasterEvent>) -> Option<StopReason> {
        let stop = match event {
            Some(event) => self.on_event(event),
            None => self.check_idle_job().or_else(|| self.step_coordinator(Event::Tick)),
        };
        stop.or_else(|| self.start_due_regions())
    }

    fn on_event(&mut self, event: MasterEvent) -> Option<StopReason> {
        match event {
            MasterEvent::Report(worker, report) => self.on_report(&worker, report),
            MasterEvent::Blocked(worker, blocked) => self.on_blocked_tasks(worker, blocked),
            MasterEvent::Idle(worker, since) => self.on_idle(worker, since),
            MasterEvent::WorkerLost(worker) => self.on_worker_lost(&worker),
            MasterEvent::WorkerRegistered => {
                self.broadcast(&Order::WorkerRegistered);
                None
            }
            MasterEvent::ResourcesChanged => {
                self.restarting.values_mut().for_each(|r| r.waits_for_slots = false);
                None
            }
            MasterEvent::Relocate(reason) => self.relocate(reason),
            MasterEvent::VerifyCheckpoint => self.replace_lost_checkpoint(),
            MasterEvent::Written(checkpoint, result) => self.on_written(checkpoint, result),
            MasterEvent::Reconfigure(config) => {
                self.warn_of_stale_revisions(&config);
                self.step_coordinator(Event::Reconfigured(config))
            }
            MasterEvent::Trigger(trigger, reply) => self.on_trigger(trigger, reply),
            MasterEvent::AlignedCheckpoint(reply) => self.on_aligned_checkpoint(reply),
            MasterEvent::Hold(duration, reply) => self.on_hold(duration, &reply),
            MasterEvent::Cancel => Some(StopReason::Canceled),
            MasterEvent::Abandon => Some(StopReason::Abandoned),
        }
    }

    fn warn_of_stale_revisions(&self, newer: &ConfigSnapshot) {
        for (document, revision, known) in self.coordinator.snapshot().not_taken(newer) {
            warn!(
                Fault(KnownFault::StaleConfigRevision),
                document,
                "ignoring revision {revision}, because the job already has revision {known} from \
                 another ZooKeeper or an earlier state of it; write the document again until its \
                 revision is higher than {known}"
            );
        }
    }

    fn on_report(&mut self, worker: &WorkerId, report: Report) -> Option<StopReason> {
        match report {
            Report::RequestSplit(task) if self.is_current(task) => {
                self.assign_split(task);
                None
            }
            Report::WriteBacklog(exists) => self.on_write_backlog(worker, exists),
            Report::Progress(task, watermark) if self.is_current(task) => {
                self.quiet_readers.record_watermark((task.vertex, task.subtask), watermark);
                let limits = self.alignment.report((task.vertex, task.subtask), watermark);
                self.send_watermark_limits(limits);
                None
            }
            Report::Finished(task) if self.is_current(task) => self.on_finished(task),
            Report::Exited(task, failure) => {
                let subtask = (task.vertex, task.subtask);
                let current = self.is_current(task);
                let entry = self.tasks.get_mut(&subtask).filter(|entry| entry.attempt == task.attempt)?;
                entry.exited = true;
                // Treat a current task's exit without an error as a failure: the previous master cancelled
                // the task while this master adopted it.
                let ordered = || OperatorError::recoverable("the task was cancelled by a previous leader");
                if current { self.on_failure(task, failure.unwrap_or_else(ordered)) } else { None }
            }
            Report::Snapshot { checkpoint, tasks, state, status } => {
                self.on_snapshot(checkpoint, &tasks, state, status)
            }
            Report::Declined(checkpoint) => self.decline(checkpoint),
            Report::SnapshotFailed { reason, .. } if self.storage.is_exhausted() => {
                Some(StopReason::Failed(Error::Resources(SqlState::OutOfMemory.error(reason))))
            }
            Report::SnapshotFailed { checkpoint, reason } => {
                let reason = format!("worker {worker}: {reason}");
                self.step_coordinator(Event::WriteFailed(checkpoint, reason))
            }
            Report::Quiet(task, split) if self.is_current(task) => {
                self.on_quiet(task, &split);
                None
            }
            Report::Running(task) if self.is_current(task) => {
                if self.restoring.remove(&(task.vertex, task.subtask)) {
                    self.check_running();
                }
                None
            }
            // Stale reports from an earlier attempt.
            Report::RequestSplit(_) | Report::Progress(..) | Report::Finished(_) | Report::Quiet(..) => None,
            Report::Notice(_) => None,
            Report::Restoring => self.step_coordinator(Event::Restoring),
            // These reports serve monitoring only.
            Report::Running(_) | Report::Passed(..) => None,
        }
    }

    fn assign_split(&mut self, task: TaskId) {
        if let Some(enumerator) = self.enumerators.get_mut(&task.vertex) {
            let assignment = enumerator.next_split(task.subtask);
            self.send((task.vertex, task.subtask), Order::Assign(task, assignment));
        }
    }

    fn on_finished(&mut self, task: TaskId) -> Option<StopReason> {
        let entry = self.tasks.get_mut(&(task.vertex, task.subtask))?;
        if std::mem::replace(&mut entry.finished, true) {
            return None;
        }
        self.observed.lock().vertices[task.vertex].finished += 1;
        let limits = self.alignment.report((task.vertex, task.subtask), None);
        self.send_watermark_limits(limits);
        self.check_all_finished()
    }

    fn check_all_finished(&mut self) -> Option<StopReason> {
        let subtasks: usize = self.graph.vertices.iter().map(|vertex| vertex.parallelism).sum();
        let finished = self.tasks.values().filter(|task| task.finished).count();
        if self.restarting.is_empty() && finished == subtasks {
            return self.step_coordinator(Event::AllFinished);
        }
        None
    }

    /// Sends sources their maximum allowed watermarks.
    fn send_watermark_limits(&mut self, limits: WatermarkLimits) {
        for (subtask, limit) in limits {
            if let Some(task) = self.tasks.get(&subtask) {
                let id = TaskId { vertex: subtask.0, subtask: subtask.1, attempt: task.attempt };
                self.send(subtask, Order::LimitWatermark(id, limit));
            }
        }
    }

    /// Sends an order to the worker of a task.
    fn send(&mut self, subtask: Subtask, order: Order) {
        if let Some(task) = self.tasks.get(&subtask).filter(|task| !task.exited) {
            self.workers.send(&task.worker, order);
        }
    }

    /// Sends an order to all workers that have or had tasks. A worker must learn that a checkpoint has
    /// completed before it learns that a later one was aborted.
    fn broadcast(&mut self, order: &Order) {
        for worker in task_workers(&self.tasks) {
            self.workers.send(worker, order.clone());
        }
    }

    /// Sends the master's part of a confirmed checkpoint to the workers and records it in the [`Handover`],
    /// so that the next master can adopt the job.
    fn share_snapshot(&mut self, snapshot: Arc<MasterSnapshot>) {
        if snapshot.is_sendable() {
            for worker in task_workers(&self.tasks) {
                self.workers.send_snapshot(worker, &snapshot);
            }
        }
        self.handover.record_snapshot(snapshot);
    }

    /// Whether a task belongs to the current attempt of a running region. Its vertex may not exist in this
    /// plan.
    fn is_current(&self, task: TaskId) -> bool {
        self.regions.get(task.vertex).is_some_and(|region| !self.restarting.contains_key(region))
            && self.tasks.get(&(task.vertex, task.subtask)).is_some_and(|t| t.attempt == task.attempt)
    }

    fn task_error(&self, task: TaskId, source: OperatorError) -> Error {
        let operator = self.graph.vertices[task.vertex].name.clone();
        Error::Task { operator, subtask: task.subtask, attempt: task.attempt, source }
    }

    fn on_failure(&mut self, task: TaskId, failure: OperatorError) -> Option<StopReason> {
        let is_recoverable = failure.is_recoverable();
        let error = self.task_error(task, failure);

        let is_outdated = matches!(&self.restored_config, RestoredConfig::Checkpointed(config) if config != self.coordinator.snapshot());
        if is_outdated && !is_recoverable {
            warn!(Retry, "the checkpoint's live configuration is outdated; retrying with the newest one");
            self.restored_config = RestoredConfig::Rejected;
            return self.schedule_restart(self.regions.iter().copied().collect(), &error, 0);
        }
        self.restart_regions(BTreeSet::from([self.regions[task.vertex]]), error, is_recoverable)
    }

    /// Schedules a restart of `regions` if the error is recoverable and the restart strategy allows it.
    /// Otherwise the job fails.
    fn restart_regions(
        &mut self,
        regions: BTreeSet<VertexId>,
        error: Error,
        is_recoverable: bool,
    ) -> Option<StopReason> {
        let delay = if is_recoverable { self.count_failure() } else { None };
        let Some(delay_ms) = delay else { return Some(StopReason::Failed(error)) };
        self.schedule_restart(regions, &error, delay_ms)
    }

    fn schedule_restart(
        &mut self,
        regions: BTreeSet<VertexId>,
        error: &Error,
        delay_ms: i64,
    ) -> Option<StopReason> {
        let what = if regions.len() == 1 { "its region restarts" } else { "all regions restart" };
        warn!(Retry, "{error}; {what} in {delay_ms} ms");
        self.metrics.num_restarts.add(1);
        self.workers.next_try(delay_ms);

        let due = self.clock.steady_ms() + delay_ms;
        let mut attempts = BTreeMap::new();
        for region in regions {
            self.restarting.insert(region, PendingRestart { restart_at: due, waits_for_slots: false });
            let region_vertices = self.vertices_of(region).into_iter();
            attempts.extend(region_vertices.map(|v| (v, self.attempts.get(&v).copied().unwrap_or(0))));
        }
        self.broadcast(&Order::Cancel(attempts));
        self.idle_workers.clear();
        self.idle_check_at = None;
        self.set_status(JobStatus::Restarting);
        self.step_coordinator(Event::Suspended)
    }

    /// Counts a failure. Returns the restart delay, or `None` if the restart strategy fails the job.
    fn count_failure(&self) -> Option<i64> {
        let delay_ms = self.handover.on_failure(&self.config.restart, self.clock.steady_ms());
        // A suspended job never gives up, because no other job would serve its table's rows.
        delay_ms.or(self.graph.is_suspended.then_some(SUSPENDED_RESTART_DELAY_MS))
    }

    fn vertices_of(&self, region: VertexId) -> Vec<VertexId> {
        (0..self.regions.len()).filter(|v| self.regions[*v] == region).collect()
    }

    fn on_worker_lost(&mut self, worker: &WorkerId) -> Option<StopReason> {
        for slot in &mut self.slots {
            if slot.as_ref().is_some_and(|slot| slot.id == *worker) {
                *slot = None;
            }
        }

        let mut lost: Vec<TaskId> = Vec::new();
        for ((vertex, subtask), task) in &mut self.tasks {
            if task.worker == *worker && !std::mem::replace(&mut task.exited, true) {
                lost.push(TaskId { vertex: *vertex, subtask: *subtask, attempt: task.attempt });
            }
        }
        lost.sort();
        if !lost.is_empty() {
            self.update_cleanups(Schedule::on_tasks_lost);
        }
        for task in lost {
            // Counts one failure per region: after the first, the region's other tasks are no longer current.
            if self.is_current(task) {
                let failure = OperatorError::recoverable(format!("TaskManager {worker} is lost"));
                if let Some(stop) = self.on_failure(task, failure) {
                    return Some(stop);
                }
            }
        }
        None
    }

    /// Sets the status to RUNNING once all regions are deployed and all tasks have restored their state.
    fn check_running(&mut self) {
        if self.restarting.is_empty() && self.restoring.is_empty() {
            self.set_status(JobStatus::Running);
        }
    }

    fn set_status(&mut self, status: JobStatus) {
        let before = std::mem::replace(&mut self.observed.lock().status, status);
        if before != status {
            (self.on_status)(status);
        }
    }
}

/// The workers that have or had tasks.
fn task_workers(tasks: &HashMap<Subtask, Task>) -> BTreeSet<&WorkerId> {
    tasks.values().map(|task| &task.worker).collect()
}

/// The name of a job in the log.
fn job_log_label(workers: &dyn Workers, job: &JobConfig) -> String {
    workers.job_id().unwrap_or_else(|| job.chain_id.clone())
}

impl Drop for Master {
    /// Marks the job as failed if this thread panics, so that it does not appear to be running.
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.set_status(JobStatus::Failed);
        }
    }
}
