//! The task executor, which runs a job's subtasks in one process. It starts them on the job master's orders,
//! forwards the master's messages to their mailboxes, writes their state, and reports back.
//!
//! Invariants:
//!
//! - Tasks do not depend on the master. While it is unavailable they keep running, and what would have been
//!   reported stays in the [`Inventory`].
//! - A task is started or stopped only by an order.
//! - A checkpoint's state is written once all local tasks have passed its barrier, and before that is
//!   reported to the master.
//! - A task is notified of a completed checkpoint only if it took part in it.
//! - A task stays paused only while it can still be resumed: not after the checkpoint was aborted, nor after
//!   the master is lost.
//!
//! Modules:
//!
//! - [`order`]: messages between the master and the workers
//! - [`cancellation`]: cancelled tasks that do not stop
//! - `activity`: idle detection, for the jobs of materialized tables
//! - `deploy`: starting tasks, with their channels and threads
//! - `peer_batches`: the channels on which dead letters find their source positions
//! - `reassign`: matching paused tasks to new subtasks in a rescale
//! - `hosted`: the record of a local task
//! - `snapshots`: combining task snapshots into one object per checkpoint
//! - `standby`: serving a materialized table's last checkpoint while its job restarts
//! - `stall_reports`: reports of blocked tasks, for stall detection
//! - `stepped`: the same executor and tasks without threads, for simulations

mod activity;
pub mod cancellation;
mod deploy;
mod fences;
mod hosted;
pub mod order;
mod peer_batches;
mod reassign;
mod snapshots;
mod stall_reports;
mod standby;
pub mod stepped;

use std::collections::{BTreeMap, HashMap};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use streamkeeper_diagnostics::{WarningKind, warn};

use self::activity::{Activity, IdleListener};
use self::cancellation::CancellationConfig;
use self::hosted::{BarrierPause, CancellationOutcome, HostedTask};
use self::order::{Inventory, Order, Report, TaskState, Worker};
use self::snapshots::Snapshots;
use self::stall_reports::StallReports;
use self::standby::Standby;
use crate::api::rewrite::HostReturns;
use crate::base::error::{Error, OperatorError};
use crate::base::fencing::Lease;
use crate::base::ids::{CheckpointId, Subtask, TaskId, VertexId};
use crate::base::notice::{Notice, Notices};
use crate::base::time::Clock;
use crate::checkpoint::shared_files::SharedFiles;
use crate::checkpoint::storage::CheckpointStorage;
use crate::graph::{JobGraph, Vertex};
use crate::monitoring::metrics::TaskMetrics;
use crate::monitoring::stall::BlockedTasks;
use crate::snapshot::acknowledgement::WrittenState;
use crate::spill::memory::StateMemory;
use crate::task::mailbox::Mail;
use crate::task::{TaskEvent, TaskSetup};
use crate::transport::network::Network;

/// Metrics of each subtask of each vertex.
pub type GraphMetrics = Vec<Vec<Arc<TaskMetrics>>>;

/// Creates fresh metrics for all subtasks of `graph`.
pub fn metrics_of(graph: &JobGraph) -> GraphMetrics {
    let subtask = |vertex: &Vertex| {
        let chained = vertex.chain.iter().skip(1).map(|link| link.uid.as_str());
        Arc::new(TaskMetrics::with_chained(chained))
    };
    graph.vertices.iter().map(|vertex| (0..vertex.parallelism).map(|_| subtask(vertex)).collect()).collect()
}

/// The parameters and dependencies of an executor.
pub struct ExecutorSetup {
    /// The job's graph, as all its processes have planned it.
    pub graph: Arc<JobGraph>,
    /// The job's id.
    pub job: [u8; 16],
    /// Identifies the run and its restores.
    pub chain_id: String,
    /// The worker that this process runs as.
    pub worker: Worker,
    /// The job's lease in this process, from which those of its tasks derive.
    pub lease: Lease,
    /// The checkpoint storage, which all processes of the job share.
    pub storage: Arc<CheckpointStorage>,
    /// Channels to other processes; `None` in a job of one process.
    pub network: Option<Arc<dyn Network>>,
    /// The capacity of a channel between two subtasks, in bytes.
    pub channel_capacity_bytes: usize,
    /// How long a small batch may be buffered before it is sent.
    pub buffer_timeout: Duration,
    /// How long tasks may take to stop.
    pub cancellation: CancellationConfig,
    /// The metrics that the tasks update.
    pub metrics: GraphMetrics,
    /// The clock of processing time.
    pub clock: Arc<dyn Clock>,
    /// The current leader epoch, which labels the tasks' log messages.
    pub epoch: Option<Arc<AtomicU64>>,
    /// Receives the reports for the master, in order.
    pub reports: Box<dyn FnMut(Report) + Send>,
}

/// A job graph with its runtime parameters.
pub struct ExecutionPlan {
    /// The job's graph.
    pub graph: Arc<JobGraph>,
    /// The capacity of a channel between two subtasks, in bytes.
    pub channel_capacity_bytes: usize,
    /// How long a small batch may be buffered before it is sent.
    pub buffer_timeout: Duration,
    /// The metrics that the tasks update.
    pub metrics: GraphMetrics,
}

/// An input of the executor's event loop.
enum Event {
    Order(Order),
    Task(TaskEvent),
    Written(CheckpointId, Result<WrittenState, String>),
    Inventory(Box<dyn FnOnce(Inventory) + Send>),
    LeaderLost,
    NewLease(Lease),
    Replan(ExecutionPlan),
    Pause(bool),
    Notice(Notice),
    /// Whether any operator has a [write backlog](crate::spill::backlog).
    WriteBacklog(bool),
    /// A merge has replaced state files that the latest checkpoint lists.
    FilesMerged,
    ReportStalls(StallReports),
    ReportIdle(IdleListener),
    /// Shut down, with an optional cap on the cancellation timeout.
    Close(Option<Duration>),
}

/// How long an exiting process waits for tasks that do not stop.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// Minimum interval between reports of restore progress to the master.
const RESTORE_REPORT_INTERVAL: Duration = Duration::from_millis(100);

/// The tasks of one job in this process. Dropping it stops them.
pub struct TaskExecutor {
    events: mpsc::Sender<Event>,
    thread: Option<JoinHandle<()>>,
}

impl TaskExecutor {
    /// Starts an executor without tasks.
    ///
    /// # Errors
    /// When its thread cannot be started.
    pub fn start(setup: ExecutorSetup) -> Result<Self, Error> {
        let (events, inbox) = mpsc::channel();
        let runner = ExecutorLoop::new(setup, events.clone());
        let thread = std::thread::Builder::new()
            .name("executor".into())
            .spawn(move || runner.run(&inbox))
            .map_err(|e| Error::InvalidJob(format!("cannot start the job's executor: {e}")))?;
        Ok(Self { events, thread: Some(thread) })
    }

    fn send(&self, event: Event) {
        // Ignore a failed send, which happens only after this handle has closed the event loop.
        let _ = self.events.send(event);
    }

    /// Carries out an order.
    pub fn order(&self, order: Order) {
        self.send(Event::Order(order));
    }

    /// Calls `callback` on the executor's thread with the [`Inventory`], after all earlier orders. It
    /// reflects exactly the reports sent before it.
    pub fn with_inventory(&self, callback: impl FnOnce(Inventory) + Send + 'static) {
        self.send(Event::Inventory(Box::new(callback)));
    }

    /// Calls `listener` at intervals with the tasks that are blocked, for the master's stall detection.
    pub fn on_blocked(&self, listener: impl FnMut(BlockedTasks) + Send + 'static) {
        self.send(Event::ReportStalls(StallReports::new(Box::new(listener))));
    }

    /// Calls `listener` with the completed checkpoint since which the local tasks are idle, and with `None`
    /// when they become active again. Only the job of a materialized table reports idleness.
    pub fn on_idle(&self, listener: impl FnMut(Option<CheckpointId>) + Send + 'static) {
        self.send(Event::ReportIdle(Box::new(listener)));
    }

    /// Reports the loss of the master, so that no task waits for a barrier that may never arrive.
    pub fn leader_lost(&self) {
        self.send(Event::LeaderLost);
    }

    /// Replaces the job's lease. Only tasks that are deployed or [adopted](Order::Adopt) from now on hold it.
    pub fn set_lease(&self, lease: Lease) {
        self.send(Event::NewLease(lease));
    }

    /// Switches to a new plan of the same job. Paused tasks wait for the next deployment, and all others are
    /// stopped.
    pub fn replan(&self, plan: ExecutionPlan) {
        self.send(Event::Replan(plan));
    }

    /// Pauses or resumes the sources. Rows in flight are still processed.
    pub fn pause_sources(&self, pause: bool) {
        self.send(Event::Pause(pause));
    }

    /// Stops all tasks, and waits for them up to the cancellation timeout.
    pub fn close(mut self) {
        self.stop(None);
    }

    fn stop(&mut self, max_wait: Option<Duration>) {
        self.send(Event::Close(max_wait));
        if let Some(thread) = self.thread.take() {
            // Ignore the result, because the event loop returns nothing to check.
            let _ = thread.join();
        }
    }
}

/// Like [`TaskExecutor::close`], but with a short timeout, because the process is exiting.
impl Drop for TaskExecutor {
    fn drop(&mut self) {
        self.stop(Some(SHUTDOWN_TIMEOUT));
    }
}

/// The job's label in the log. `None` in a process with a single job.
fn job_log_label(job: [u8; 16]) -> Option<String> {
    (job != [0; 16]).then(|| hex::encode(job))
}

struct ExecutorLoop {
    setup: ExecutorSetup,
    /// The job's memory budget and disk quota in this process.
    memory: Arc<StateMemory>,
    notices: Notices,
    events: mpsc::Sender<Event>,
    tasks: HashMap<Subtask, HostedTask>,
    /// The paused tasks of the previous plan.
    parked_tasks: Vec<HostedTask>,
    snapshots: Snapshots,
    shared_files: Arc<SharedFiles>,
    highest_checkpoint: CheckpointId,
    /// When [`Report::Restoring`] was last sent.
    restore_reported_at: Option<Instant>,
    completed_checkpoint: CheckpointId,
    paused: bool,
    host_returns: HostReturns,
    stall_reports: Option<StallReports>,
    activity: Activity,
    standbys: Vec<Standby>,
    /// The deployed tasks that the scheduler of a [simulation](stepped) has not taken yet. `None` outside a
    /// simulation, where each task gets a thread.
    unscheduled_tasks: Option<Vec<(Arc<JobGraph>, TaskSetup)>>,
}

impl ExecutorLoop {
    fn new(setup: ExecutorSetup, events: mpsc::Sender<Event>) -> Self {
        let notice_events = events.clone();
        // Ignore a failed send: the executor has exited, so there is no master to notify.
        let send = Box::new(move |notice| drop(notice_events.send(Event::Notice(notice))));

        let memory = StateMemory::of_process().for_job(setup.graph.state_limits());
        let backlog_events = events.clone();
        memory.backlog().set_listener(move |exists| drop(backlog_events.send(Event::WriteBacklog(exists))));
        let merge_events = events.clone();
        memory.set_merge_listener(move || drop(merge_events.send(Event::FilesMerged)));
        Self {
            memory,
            notices: Notices::new(job_log_label(setup.job), Some(send)),
            shared_files: SharedFiles::new(&setup.storage, &setup.worker.id),
            setup,
            events,
            tasks: HashMap::new(),
            parked_tasks: Vec::new(),
            snapshots: Snapshots::default(),
            highest_checkpoint: 0,
            restore_reported_at: None,
            completed_checkpoint: 0,
            paused: false,
            host_returns: HostReturns::default(),
            stall_reports: None,
            activity: Activity::default(),
            standbys: Vec::new(),
            unscheduled_tasks: None,
        }
    }

    fn run(mut self, inbox: &mpsc::Receiver<Event>) {
        loop {
            self.report_blocked_tasks();
            let event = match self.next_due() {
                None => inbox.recv().map_err(|_| RecvTimeoutError::Disconnected),
                Some(due) => inbox.recv_timeout(due.saturating_duration_since(Instant::now())),
            };
            match event.map(|event| self.on_event(event)) {
                Ok(ControlFlow::Continue(())) => {}
                Err(RecvTimeoutError::Timeout) => self.check_cancelled_tasks(),
                Ok(ControlFlow::Break(())) | Err(RecvTimeoutError::Disconnected) => break,
            }
        }

        self.standbys.clear();
        let tasks = self.tasks.drain().map(|(_, task)| task).chain(self.parked_tasks.drain(..)).collect();
        self.stop(tasks);
        for checkpoint in self.snapshots.join() {
            self.setup.storage.delete_state(checkpoint, &self.setup.worker.id);
        }
        self.shared_files.close(&self.setup.storage);
    }

    /// The next deadline at which the event loop must wake without an event.
    fn next_due(&self) -> Option<Instant> {
        let cancelled = self.tasks.values().filter_map(|task| task.next_due(&self.setup.cancellation));
        // Do not wake up for stall reports while the job is idle: it waits for its sources, and is not
        // stalled.
        let stall_reports = if self.activity.progress.is_idle { None } else { self.stall_reports.as_ref() };
        cancelled.chain(stall_reports.map(|reports| reports.next_report_at)).min()
    }

    fn on_event(&mut self, event: Event) -> ControlFlow<()> {
        match event {
            Event::Order(order) => self.on_order(order),
            Event::Task(event) => self.on_task(event),
            Event::Written(checkpoint, result) => self.on_written(checkpoint, result),
            Event::Inventory(callback) => callback(self.inventory()),
            Event::LeaderLost => self.interrupt(),
            Event::NewLease(lease) => {
                self.setup.lease = lease;
                self.standbys.iter_mut().for_each(|standby| standby.has_outdated_lease = true);
            }
            Event::Replan(plan) => self.replan(plan),
            Event::Pause(pause) => self.pause(pause),
            Event::Notice(notice) => self.report(Report::Notice(notice)),
            Event::WriteBacklog(exists) => self.report(Report::WriteBacklog(exists)),
            Event::FilesMerged => self.on_files_merged(),
            Event::ReportStalls(reports) => self.stall_reports = Some(reports),
            Event::ReportIdle(listener) => self.activity.listener = Some(listener),
            Event::Close(max_wait) => {
                let cancellation = &mut self.setup.cancellation;
                *cancellation = max_wait.map_or(*cancellation, |max_wait| cancellation.at_most(max_wait));
                return ControlFlow::Break(());
            }
        }
        ControlFlow::Continue(())
    }

    fn on_order(&mut self, order: Order) {
        match order {
            Order::Deploy(deployment) => self.deploy(deployment),
            Order::Cancel(vertices) => self.cancel(&vertices),
            Order::Trigger(barrier) => {
                self.highest_checkpoint = self.highest_checkpoint.max(barrier.checkpoint);
                for ((v, _), task) in &mut self.tasks {
                    let vertex = &self.setup.graph.vertices[*v];
                    if vertex.is_source() {
                        task.trigger(&barrier);
                    } else if self.setup.graph.has_ordered_gate(*v)
                        || vertex.first_input.is_some()
                        || self.setup.graph.pacing().is_some()
                    {
                        task.send(Mail::Announce(barrier.clone()));
                    }
                }
            }
            Order::Assign(task, assignment) => {
                if let Some(hosted) = self.current_task_mut(task) {
                    hosted.assign(assignment);
                }
            }
            Order::LimitWatermark(task, limit) => {
                if let Some(hosted) = self.current_task_mut(task) {
                    hosted.send(Mail::LimitWatermark(limit));
                }
            }
            Order::Completed(checkpoint) => {
                self.drop_standbys_before(checkpoint);
                self.check_idle(checkpoint);
                self.move_fences(checkpoint);
                // Notify only the tasks that took part in this checkpoint. A stale attempt that is still
                // running must not commit the output that it prepared for an earlier, aborted checkpoint.
                for task in self.tasks.values_mut() {
                    task.on_checkpoint_complete(checkpoint, self.snapshots.has_snapshot(checkpoint, task.id));
                }
                self.mark_checkpoint_complete(checkpoint);
                self.setup.storage.checkpoint_completed(checkpoint);
            }
            Order::Kept(savepoint) => {
                self.highest_checkpoint = self.highest_checkpoint.max(savepoint);
                self.snapshots.close_completed(savepoint);
            }
            Order::Aborted(checkpoint) => self.abort(checkpoint),
            Order::AdvanceFences => self.advance_fences(),
            Order::PrepareCheckpoint => self.memory.backlog().prepare_checkpoint(),
            Order::Resume(vertices) => {
                let tasks = self.tasks.values_mut().filter(|task| vertices.contains(&task.id.vertex));
                tasks.for_each(HostedTask::resume);
            }
            Order::Adopt(vertices) => {
                self.standbys.retain(|standby| !standby.has_outdated_lease);
                for task in self.tasks.values_mut().filter(|task| vertices.contains(&task.id.vertex)) {
                    task.adopt(&self.setup.lease);
                }
            }
            Order::WorkerRegistered => {
                self.host_returns.add();
                self.tasks.values().for_each(HostedTask::wake);
            }
            Order::Exit => self.tasks.values().for_each(|task| task.send(Mail::Exit)),
            Order::Standby(order) => self.serve_standby(&order),
        }
    }

    fn cancel(&mut self, vertices: &BTreeMap<VertexId, u32>) {
        for ((v, _), task) in &mut self.tasks {
            if vertices.get(v).is_some_and(|attempt| task.id.attempt <= *attempt) {
                task.cancel();
            }
        }
    }

    /// Records that `checkpoint` is complete, so a later abort does not delete its state.
    fn mark_checkpoint_complete(&mut self, checkpoint: CheckpointId) {
        self.highest_checkpoint = self.highest_checkpoint.max(checkpoint);
        self.completed_checkpoint = self.completed_checkpoint.max(checkpoint);
        self.snapshots.close_completed(checkpoint);
    }

    /// Aborts `checkpoint` and all earlier incomplete checkpoints.
    fn abort(&mut self, checkpoint: CheckpointId) {
        self.highest_checkpoint = self.highest_checkpoint.max(checkpoint);
        for aborted in self.snapshots.abort(checkpoint) {
            self.setup.storage.delete_state(aborted, &self.setup.worker.id);
        }
        for task in self.tasks.values_mut() {
            task.send(Mail::Aborted(checkpoint));
            if task.barrier_pause.as_ref().is_some_and(|pause| pause.checkpoint > self.completed_checkpoint) {
                task.resume();
            }
        }
    }

    /// Handles the loss of the master: aborts barrier alignment, and resumes paused tasks. Written state is
    /// retained, since the checkpoint may have completed unnoticed.
    ///
    /// Sources are not notified of the abort. A source that has stopped with a savepoint stays stopped until
    /// the outcome is known.
    fn interrupt(&mut self) {
        // Also abort the next id: the lost master may have triggered it on other workers, and its barrier can
        // still arrive.
        self.highest_checkpoint += 1;
        self.snapshots.interrupt(self.highest_checkpoint);
        for ((v, _), task) in &self.tasks {
            if !self.setup.graph.vertices[*v].is_source() {
                task.send(Mail::Aborted(self.highest_checkpoint));
            }
        }
        self.tasks.values_mut().for_each(HostedTask::resume_without_lease);
    }

    fn replan(&mut self, plan: ExecutionPlan) {
        self.standbys.clear();
        let mut tasks: Vec<_> = self.tasks.drain().map(|(_, task)| task).collect();
        tasks.sort_by_key(|task| task.id);
        let unreported = tasks.iter().filter(|task| !matches!(task.state, TaskState::Exited(_)));
        let unreported: Vec<TaskId> = unreported.map(|task| task.id).collect();
        let (paused_tasks, others): (Vec<_>, Vec<_>) =
            tasks.into_iter().partition(|task| task.barrier_pause.is_some());
        self.stop(others);
        self.parked_tasks.extend(paused_tasks);
        // Report these tasks as exited here: their exit events no longer match a hosted task, and the master
        // may be waiting for the exits before it restarts another region.
        for task in unreported {
            self.report(Report::Exited(task, None));
        }

        let ExecutionPlan { graph, channel_capacity_bytes, buffer_timeout, metrics } = plan;
        self.setup.graph = graph;
        self.setup.channel_capacity_bytes = channel_capacity_bytes;
        self.setup.buffer_timeout = buffer_timeout;
        self.setup.metrics = metrics;
    }

    fn pause(&mut self, pause: bool) {
        self.paused = pause;
        for ((v, _), task) in &self.tasks {
            if self.setup.graph.vertices[*v].is_source() {
                task.send(Mail::Pause(pause || self.setup.graph.is_suspended));
            }
        }
    }

    fn current_task_mut(&mut self, task: TaskId) -> Option<&mut HostedTask> {
        self.tasks.get_mut(&(task.vertex, task.subtask)).filter(|hosted| hosted.id == task)
    }

    fn report(&mut self, report: Report) {
        (self.setup.reports)(report);
    }

    fn on_task(&mut self, event: TaskEvent) {
        match event {
            TaskEvent::Running(task) => {
                if let Some(hosted) = self.current_task_mut(task) {
                    hosted.previous_id = None;
                    self.report(Report::Running(task));
                }
            }
            TaskEvent::Restoring => {
                if self.restore_reported_at.is_none_or(|at| at.elapsed() >= RESTORE_REPORT_INTERVAL) {
                    self.restore_reported_at = Some(Instant::now());
                    self.report(Report::Restoring);
                }
            }
            TaskEvent::RequestSplit(task) => {
                let Some(hosted) = self.current_task_mut(task) else { return };
                hosted.wants_split = true;
                self.report(Report::RequestSplit(task));
            }
            TaskEvent::Progress { task, watermark } => {
                let Some(hosted) = self.current_task_mut(task) else { return };
                hosted.progress = Some(watermark);
                self.report(Report::Progress(task, watermark));
            }
            TaskEvent::Quiet { task, split } => self.report(Report::Quiet(task, split)),
            TaskEvent::Finished(task) => {
                let Some(hosted) = self.current_task_mut(task) else { return };
                hosted.state = TaskState::Finished;
                self.report(Report::Finished(task));
            }
            TaskEvent::Changed(task) => {
                let Some(hosted) = self.current_task_mut(task) else { return };
                hosted.unchanged_since = None;
                self.end_idle();
            }
            TaskEvent::Snapshot {
                task,
                checkpoint,
                timings,
                base,
                savepoint,
                state,
                status,
                rescale_pause,
                has_backlog,
                is_declined,
            } => {
                let closed = self.snapshots.last_closed_checkpoint();
                if self.current_task_mut(task).is_some() {
                    self.report(Report::Passed(task, checkpoint, timings));
                }
                let Some(hosted) = self.current_task_mut(task) else { return };
                hosted.unchanged_since.get_or_insert(checkpoint);
                hosted.has_backlog = has_backlog;
                if let Some(reusable_uids) = rescale_pause {
                    hosted.on_paused(BarrierPause { checkpoint, reusable_uids });
                    if checkpoint <= closed {
                        // Resume at once, because the checkpoint was aborted meanwhile.
                        hosted.resume();
                    }
                }
                self.highest_checkpoint = self.highest_checkpoint.max(checkpoint);
                if is_declined {
                    return self.report(Report::Declined(checkpoint));
                }

                self.snapshots.add(checkpoint, task, state, status, base, savepoint);
                let lacks_snapshot = |hosted: &HostedTask| {
                    !matches!(hosted.state, TaskState::Exited(_))
                        && !self.snapshots.has_snapshot(checkpoint, hosted.id)
                };
                if !self.tasks.values().any(lacks_snapshot) {
                    self.write(checkpoint);
                }
            }
            TaskEvent::Exited { task, failure } => {
                self.parked_tasks.retain(|parked| parked.id != task);
                let owns_exited_thread =
                    |hosted: &&mut HostedTask| hosted.id == task || hosted.previous_id == Some(task);
                let Some(hosted) = self.tasks.values_mut().find(owns_exited_thread) else { return };
                hosted.join();
                if matches!(hosted.state, TaskState::Exited(_)) {
                    // Do not report the exit again: it was reported when the task was abandoned.
                    return;
                }
                hosted.state = TaskState::Exited(failure.clone());
                hosted.barrier_pause = None;
                let task = hosted.id;
                self.report(Report::Exited(task, failure));
            }
        }
    }

    /// Stops tasks, and waits for them.
    fn stop(&self, mut tasks: Vec<HostedTask>) {
        tasks.iter_mut().for_each(HostedTask::cancel);
        for task in &mut tasks {
            let id = task.id;
            match task.join_or_abandon(&self.setup.cancellation, || self.describe_task(id)) {
                CancellationOutcome::Ended => {}
                CancellationOutcome::Abandoned => drop(self.warn_abandoned(id)),
                CancellationOutcome::NotAbandoned => task.join(),
            }
        }
    }

    /// The job's label, and the task's name with its subtask index.
    fn describe_task(&self, task: TaskId) -> (String, String) {
        let name = self.setup.graph.vertices.get(task.vertex).map_or("a task", |vertex| vertex.name.as_str());
        (job_log_label(self.setup.job).unwrap_or_default(), format!("{name} (subtask {})", task.subtask))
    }

    /// Warns that a task was abandoned, and returns the error to report as its exit.
    fn warn_abandoned(&self, task: TaskId) -> OperatorError {
        let seconds = self.setup.cancellation.timeout.unwrap_or_default().as_secs();
        let why = format!(
            "the task did not stop within {seconds} s of its cancellation \
             (task.cancellation.timeout): it is stuck in a call, and was abandoned"
        );
        let (_, name) = self.describe_task(task);
        self.notices.warn(
            WarningKind::Growth,
            format_args!(
                "{name} on {}: {why}. Its memory is freed when the call returns, or when the process is \
             restarted",
                self.setup.worker.id
            ),
        );
        OperatorError::recoverable(why)
    }

    /// Warns about cancelled tasks that are still running, and abandons those that have timed out.
    fn check_cancelled_tasks(&mut self) {
        let now = Instant::now();
        let limits = self.setup.cancellation;
        let overdue = |task: &mut HostedTask| {
            Some(((task.id.vertex, task.id.subtask), task.poll_cancellation_check(&limits, now)?))
        };
        let overdue: Vec<(Subtask, Duration)> = self.tasks.values_mut().filter_map(overdue).collect();

        for (subtask, elapsed) in overdue {
            let Some(mut task) = self.tasks.remove(&subtask) else { continue };
            let id = task.id;
            let has_timed_out = limits.timeout.is_some_and(|timeout| elapsed >= timeout);
            if has_timed_out
                && task.join_or_abandon(&limits, || self.describe_task(id)) == CancellationOutcome::Abandoned
            {
                let error = self.warn_abandoned(id);
                task.state = TaskState::Exited(Some(error.clone()));
                task.barrier_pause = None;
                self.report(Report::Exited(id, Some(error)));
            } else {
                let (_, name) = self.describe_task(id);
                warn!(Retry, "{name} was cancelled {} s ago and has not stopped yet", elapsed.as_secs());
            }
            self.tasks.insert(subtask, task);
        }
    }

    fn inventory(&self) -> Inventory {
        let mut tasks: Vec<_> = self.tasks.values().map(HostedTask::inventory).collect();
        tasks.sort_by_key(|task| task.task);
        Inventory {
            fingerprint: self.setup.graph.fingerprint(),
            tasks,
            highest_checkpoint: self.highest_checkpoint,
            completed_checkpoint: self.completed_checkpoint,
            notices: self.notices.all(),
        }
    }
}
