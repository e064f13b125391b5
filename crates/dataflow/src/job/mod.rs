//! Job execution: the job's configuration, its handle, and its startup.
//!
//! One thread, the job's [`master`], makes all decisions and handles user requests ([`trigger`]). Tasks run
//! in [executors](crate::executor): an in-process job has one ([`local`]), and a cluster reaches them through
//! [`workers`].
//!
//! Invariant: no part of a job starts if its graph is invalid, or incompatible with the checkpoint to
//! restore.

mod alignment;
pub mod cleaner;
mod flink_import;
pub mod handover;
pub mod hooks;
mod local;
pub mod master;
pub mod master_snapshot;
pub mod max_parallelism;
pub mod running;
mod savepoints;
pub mod trigger;
mod version;
pub mod workers;

use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;

pub use self::local::start;
use streamkeeper_diagnostics::{OptIn, warn};

use self::master::{Master, MasterEnvironment, MasterEvent, spawn_on_thread};
use self::trigger::{Reply, Trigger};
pub use self::version::{abort_pending_output, check_next_version, commit_checkpoint, fit_next_version};
pub use self::version::{
    as_switched, check_switch, commit_pending_output, has_pending_output, is_output_committed,
    loses_in_flight_rows, remove_committed_output,
};
use self::workers::{Adoption, Workers};
use crate::base::error::Error;
use crate::base::fencing::Writer;
use crate::base::ids::{CheckpointId, WorkerId};
use crate::base::time::SystemClock;
use crate::checkpoint::coordinator::CoordinatorConfig;
use crate::checkpoint::flink::FlinkRestore;
use crate::checkpoint::inherit::StateCompatibility;
use crate::checkpoint::location::{RestoreSource, find};
use crate::checkpoint::plan::{self, EmptyOperators};
use crate::checkpoint::savepoint;
use crate::checkpoint::storage::{CheckpointStorage, CheckpointStore};
use crate::config::JobSettings;
use crate::data::element::BarrierKind;
use crate::data::live_config::ConfigSnapshot;
use crate::executor::GraphMetrics;
use crate::executor::cancellation::CancellationConfig;
use crate::executor::order::Report;
use crate::graph::JobGraph;
use crate::monitoring::metrics::{JobMetrics, TaskMetrics};
use crate::monitoring::stall::BlockedTasks;
use crate::restart::RestartStrategy;
use crate::snapshot::event_time::EventTimeReset;
use crate::snapshot::manifest::Manifest;
use crate::snapshot::plan::{LAST_UNRECORDED_VERSION, LATEST_VERSION, PlanRecord};

/// Capacity of a channel between two subtasks.
const CHANNEL_CAPACITY_BYTES: usize = 1 << 20;

/// The execution settings of a job.
#[derive(Debug, Clone)]
pub struct JobConfig {
    /// The job's name.
    pub name: String,
    /// The id that a run shares with all runs restored from its checkpoints, as 32 hex digits. A restored job
    /// takes it from the checkpoint.
    pub chain_id: String,
    /// The source of the job's fencing tokens.
    pub writer: Writer,
    /// When to take checkpoints.
    pub checkpointing: CoordinatorConfig,
    /// The number of completed checkpoints to retain.
    pub num_retained: usize,
    /// Whether checkpoints refer to the files of earlier ones, instead of writing all state again.
    pub incremental: bool,
    /// What to do when a task fails.
    pub restart: RestartStrategy,
    /// The capacity of a channel between two subtasks, in bytes.
    pub channel_capacity_bytes: usize,
    /// How long a small batch may wait for others before it is sent.
    pub buffer_timeout: Duration,
    /// How long tasks may take to stop.
    pub cancellation: CancellationConfig,
    /// The initial live configuration. A restore keeps the checkpointed documents that are newer.
    pub config: Arc<ConfigSnapshot>,
    /// Whether to drop the state of operators that this job does not have, instead of failing the restore.
    pub allow_non_restored_state: bool,
}

/// Builds a job's execution configuration from its settings.
pub fn job_config(
    name: &str,
    chain_id: String,
    settings: &JobSettings,
    config: Arc<ConfigSnapshot>,
) -> JobConfig {
    let ms = |duration: Duration| i64::try_from(duration.as_millis()).unwrap_or(i64::MAX);
    JobConfig {
        name: name.to_owned(),
        writer: Writer::starting_now(chain_id.clone()),
        chain_id,
        checkpointing: CoordinatorConfig {
            interval_ms: settings.checkpoint_interval.map(ms),
            early_interval_ms: settings.early_checkpoint_interval.map(ms),
            timeout_ms: ms(settings.checkpoint_timeout),
            min_pause_ms: ms(settings.min_pause),
            tolerable_failures: settings.tolerable_failures,
        },
        num_retained: settings.num_retained,
        incremental: settings.incremental,
        restart: settings.restart.clone(),
        channel_capacity_bytes: CHANNEL_CAPACITY_BYTES,
        buffer_timeout: settings.buffer_timeout,
        cancellation: settings.cancellation,
        config,
        allow_non_restored_state: settings.allow_non_restored_state,
    }
}

/// The status of a job. The names are Flink's job states.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobStatus {
    /// Tasks are being started.
    Created,
    /// All tasks run.
    Running,
    /// A region waits for its restart.
    Restarting,
    /// All input is processed and all output committed.
    Finished,
    /// Stopped by the user.
    Canceled,
    /// Stopped by an error.
    Failed,
    /// Handed over to another master; its tasks keep running.
    Suspended,
}

/// The progress and metrics of one vertex of a running job.
#[derive(Debug, Clone)]
pub struct VertexProgress {
    /// Name of the task.
    pub name: String,
    /// Whether the vertex contains a source.
    pub is_source: bool,
    /// Whether the vertex contains a sink.
    pub is_sink: bool,
    /// Metrics of its subtasks.
    pub subtasks: Vec<Arc<TaskMetrics>>,
    /// The number of finished subtasks.
    pub finished: usize,
}

struct ObservedJobState {
    status: JobStatus,
    /// Whether the job was cancelled, or its master has lost leadership.
    is_stopping: bool,
    vertices: Vec<VertexProgress>,
}

/// A running job.
pub struct JobHandle {
    master: Option<JoinHandle<Result<JobStatus, Error>>>,
    events: mpsc::Sender<MasterEvent>,
    observed: Arc<Mutex<ObservedJobState>>,
    metrics: Arc<JobMetrics>,
    resource_guards: Vec<Box<dyn Send + Sync>>,
    /// The checkpoint directory of a local run, if its checkpoints are durable.
    checkpoints: Option<PathBuf>,
    /// Describes the sinks that a local run changes from now on.
    start_notices: Vec<String>,
    hooks: hooks::Hooks,
}

impl JobHandle {
    /// Holds a resource of the job until the handle is dropped or [`JobHandle::wait`] returns.
    pub fn keep(&mut self, guard: Box<dyn Send + Sync>) {
        self.resource_guards.push(guard);
    }

    /// Records how a job without a cluster has started: see [`Self::checkpoints`] and [`Self::start_notices`].
    pub fn describe_start(&mut self, checkpoints: Option<PathBuf>, notices: Vec<String>) {
        self.checkpoints = checkpoints;
        self.start_notices = notices;
    }

    /// Describes each sink that changes from now on, if the job runs without a cluster.
    pub fn start_notices(&self) -> &[String] {
        &self.start_notices
    }

    /// This run's checkpoint directory, if the job runs without a cluster and its checkpoints are durable.
    pub fn checkpoints(&self) -> Option<&Path> {
        self.checkpoints.as_deref()
    }

    /// The job's current status.
    pub fn status(&self) -> JobStatus {
        self.observed.lock().status
    }

    /// The progress and metrics of each vertex.
    pub fn vertices(&self) -> Vec<VertexProgress> {
        self.observed.lock().vertices.clone()
    }

    /// The job's checkpoint and restart metrics.
    pub fn metrics(&self) -> &JobMetrics {
        &self.metrics
    }

    /// Whether [`JobHandle::wait`] would return at once.
    pub fn is_done(&self) -> bool {
        self.master.as_ref().is_none_or(JoinHandle::is_finished)
    }

    /// Stops the job without a checkpoint.
    pub fn cancel(&self) {
        self.canceller()();
    }

    /// Requests a checkpoint, a savepoint, or a stop with savepoint. `reply` is called later, on another
    /// thread.
    pub fn trigger(&self, trigger: Trigger, reply: Reply) {
        self.send(MasterEvent::Trigger(trigger, reply));
    }

    /// Requests an aligned checkpoint. It has no in-flight rows, so another version of the job can restore
    /// it.
    pub fn trigger_aligned_checkpoint(&self, reply: Reply) {
        self.send(MasterEvent::AlignedCheckpoint(reply));
    }

    /// Postpones the job's scheduled checkpoints for `duration` from now. A later call replaces the hold. `reply` gets the
    /// id of the next checkpoint.
    pub fn hold_checkpoints(&self, duration: Duration, reply: mpsc::Sender<CheckpointId>) {
        self.send(MasterEvent::Hold(duration, reply));
    }

    fn send(&self, event: MasterEvent) {
        // The send fails only if the job has ended.
        let _ = self.events.send(event);
    }

    /// Forwards a worker's report to the master.
    pub fn report(&self, worker: &WorkerId, report: Report) {
        self.send(MasterEvent::Report(worker.clone(), report));
    }

    /// Forwards a worker's blocked tasks to the master, for stall detection.
    pub fn report_blocked(&self, worker: &WorkerId, blocked: BlockedTasks) {
        self.send(MasterEvent::Blocked(worker.clone(), blocked));
    }

    /// Reports the checkpoint since which a worker's tasks are idle, or `None` when they are active again.
    pub fn report_idle(&self, worker: &WorkerId, since: Option<CheckpointId>) {
        self.send(MasterEvent::Idle(worker.clone(), since));
    }

    /// Notifies the master that a worker and all its tasks are lost.
    pub fn worker_lost(&self, worker: &WorkerId) {
        self.send(MasterEvent::WorkerLost(worker.clone()));
    }

    /// Notifies the master that a worker has joined the cluster. It may be a lost one.
    pub fn worker_registered(&self) {
        self.send(MasterEvent::WorkerRegistered);
    }

    /// Notifies the master that more slots may be available.
    pub fn resources_changed(&self) {
        self.send(MasterEvent::ResourcesChanged);
    }

    /// Restarts all tasks, so that they are placed again. This does not count as a failure.
    pub fn relocate(&self, reason: String) {
        self.send(MasterEvent::Relocate(reason));
    }

    /// Has the master check that its latest checkpoint exists, and replace it otherwise.
    pub fn verify_checkpoint(&self) {
        self.send(MasterEvent::VerifyCheckpoint);
    }

    /// Stops the master but not the tasks, so that another master can adopt them.
    pub fn abandon(&self) {
        self.observed.lock().is_stopping = true;
        self.send(MasterEvent::Abandon);
    }

    /// Applies a newer live configuration at the next checkpoint barrier, and triggers that checkpoint.
    /// Documents whose revision is not higher than the current one are ignored.
    ///
    /// # Errors
    /// If the configuration is too large for a checkpoint. It is not applied.
    pub fn reconfigure(&self, config: Arc<ConfigSnapshot>) -> Result<(), Error> {
        self.reconfigurer().reconfigure(config)
    }

    /// Returns a handle that changes the job's configuration from another thread.
    pub fn reconfigurer(&self) -> Reconfigurer {
        Reconfigurer(self.events.clone())
    }

    /// Returns a function that cancels the job, for use while another thread waits for it.
    pub fn canceller(&self) -> impl Fn() + Send + Sync + use<> {
        let observed = self.observed.clone();
        let events = self.events.clone();
        move || {
            observed.lock().is_stopping = true;
            // Ignore a send error: the job has already ended.
            let _ = events.send(MasterEvent::Cancel);
        }
    }

    /// Waits for the end of the job: `Finished` or `Canceled`.
    ///
    /// # Errors
    /// The error that failed the job.
    pub fn wait(mut self) -> Result<JobStatus, Error> {
        // A stepped master has no thread.
        let Some(master) = self.master.take() else { return Ok(self.status()) };
        master.join().unwrap_or_else(|_| Err(Error::InvalidJob("the job's master thread panicked".into())))
    }
}

/// A handle that changes a job's live configuration, like [`JobHandle::reconfigure`].
#[derive(Clone)]
pub struct Reconfigurer(mpsc::Sender<MasterEvent>);

impl Reconfigurer {
    /// Applies a newer live configuration, like [`JobHandle::reconfigure`].
    ///
    /// # Errors
    /// As [`JobHandle::reconfigure`].
    pub fn reconfigure(&self, config: Arc<ConfigSnapshot>) -> Result<(), Error> {
        config.check_size().map_err(|error| Error::InvalidJob(error.into()))?;
        // Ignore a send error: the job has already ended.
        let _ = self.0.send(MasterEvent::Reconfigure(config));
        Ok(())
    }
}

/// How a master starts: without state, from a checkpoint, or by adopting running tasks.
#[derive(Debug, Clone)]
pub enum StartMode {
    /// Start without state.
    Fresh,
    /// Restore a checkpoint.
    Restore(CheckpointId),
    /// Adopt the tasks and the latest checkpoint of a previous master.
    Adopt {
        /// The retained checkpoints in ascending order. The master continues from the last one.
        retained: Vec<CheckpointId>,
        /// The tasks to adopt.
        adoption: Adoption,
    },
}

impl StartMode {
    fn retained(&self) -> &[CheckpointId] {
        match self {
            Self::Fresh => &[],
            Self::Restore(checkpoint) => std::slice::from_ref(checkpoint),
            Self::Adopt { retained, .. } => retained,
        }
    }

    fn checkpoint(&self) -> Option<CheckpointId> {
        self.retained().last().copied()
    }

    /// The highest known checkpoint id, or 0 if there is none.
    fn highest_checkpoint(&self) -> CheckpointId {
        let adopted = match self {
            Self::Adopt { adoption, .. } => adoption.highest_checkpoint(),
            Self::Fresh | Self::Restore(_) => 0,
        };
        self.checkpoint().unwrap_or(0).max(adopted)
    }
}

/// The parameters and dependencies of a job master.
pub struct MasterSetup {
    /// The job's graph.
    pub graph: Arc<JobGraph>,
    /// How the job is run.
    pub config: JobConfig,
    /// The checkpoint storage, which must belong to `config.chain_id`.
    pub storage: Arc<CheckpointStorage>,
    /// Stores the list of completed checkpoints.
    pub pointer: Arc<dyn CheckpointStore>,
    /// How the master starts.
    pub begin: StartMode,
    /// The processes that run the job's tasks.
    pub workers: Box<dyn Workers>,
    /// Called on the master's thread for each status change.
    pub on_status: Box<dyn FnMut(JobStatus) + Send>,
    /// The task metrics that are known to this process.
    pub metrics: GraphMetrics,
}

/// Starts the master of a job whose tasks run on `setup.workers`.
///
/// # Errors
/// When the graph is invalid or the checkpoint is incompatible with it. Nothing is started in that case.
pub fn start_master(setup: MasterSetup) -> Result<JobHandle, Error> {
    let (events, inbox) = mpsc::channel();
    start_on_thread(setup, events, inbox)
}

/// Like [`start_master`], but with an inbox that the caller has created.
fn start_on_thread(
    setup: MasterSetup,
    events: mpsc::Sender<MasterEvent>,
    inbox: mpsc::Receiver<MasterEvent>,
) -> Result<JobHandle, Error> {
    let begin = setup.begin.clone();
    let environment = MasterEnvironment {
        clock: Arc::new(SystemClock),
        spawn: Box::new(spawn_on_thread),
        has_threads: true,
    };
    let (master, mut handle) = start_with(setup, events, environment)?;
    let thread = std::thread::Builder::new()
        .name("job-master".into())
        .spawn(move || master.run(begin, &inbox))
        .map_err(|e| Error::InvalidJob(format!("cannot start the job's master thread: {e}")))?;
    handle.master = Some(thread);
    Ok(handle)
}

/// Validates the setup, and creates a master and its handle without running it.
fn start_with(
    setup: MasterSetup,
    events: mpsc::Sender<MasterEvent>,
    environment: MasterEnvironment,
) -> Result<(Master, JobHandle), Error> {
    setup.graph.validate()?;
    setup.config.config.check_size().map_err(|error| Error::InvalidJob(error.into()))?;
    let mut config = setup.config.config.clone();
    if let Some(snapshot) = setup.workers.handover().snapshot_for(&setup.graph, &setup.begin) {
        config = snapshot.config.clone();
    } else if let Some(checkpoint) = setup.begin.checkpoint() {
        let manifest = setup.storage.read_where(checkpoint, |_| false)?.manifest;
        check_restorable(&setup.graph, &manifest, &setup.config)?;
        config = manifest.config.into();
    }

    let vertices = setup.graph.vertices.iter().zip(&setup.metrics);
    let vertices = vertices
        .map(|(vertex, subtasks)| VertexProgress {
            name: vertex.name.clone(),
            is_source: vertex.is_source(),
            is_sink: vertex.is_sink(),
            subtasks: subtasks.clone(),
            finished: 0,
        })
        .collect();

    let observed =
        Arc::new(Mutex::new(ObservedJobState { status: JobStatus::Created, is_stopping: false, vertices }));
    let metrics = Arc::new(JobMetrics::default());

    let begin = setup.begin.clone();
    let master_events = events.clone();
    let master_observed = observed.clone();
    let master =
        Master::new(setup, &begin, config, master_events, master_observed, metrics.clone(), environment)?;

    let (resource_guards, hooks) = Default::default();
    Ok((
        master,
        JobHandle {
            master: None,
            events,
            observed,
            metrics,
            resource_guards,
            checkpoints: None,
            start_notices: Vec::new(),
            hooks,
        },
    ))
}

fn check_restorable(graph: &JobGraph, manifest: &Manifest, config: &JobConfig) -> Result<(), Error> {
    let location = format!("{}/chk-{}", manifest.chain_id, manifest.checkpoint);
    if manifest.chain_id != config.chain_id {
        let reason = format!("it belongs to the run {}, not to {}", manifest.chain_id, config.chain_id);
        return Err(Error::CheckpointRead { location, reason });
    }
    check_compatible(graph, manifest, location.clone(), config.allow_non_restored_state)?;
    if let Some(mismatch) = state_mismatch(graph, manifest) {
        warn!(
            Chosen(OptIn::AllowNonRestoredState),
            "{location} does not fully match the job, which continues with the remaining state: {mismatch}"
        );
    }
    Ok(())
}

/// Checks that the checkpoint or savepoint at `path` is intact and compatible with the job. `allow` permits
/// non-restored state.
///
/// # Errors
/// When the checkpoint or savepoint is missing, corrupt or incompatible.
pub fn check_restorable_from(graph: &JobGraph, path: &Path, allow: bool) -> Result<(), Error> {
    if let Some(flink) = FlinkRestore::open(path)? {
        return flink.check(graph, allow);
    }
    let (storage, manifest) = open(path)?;
    check_compatible(graph, &manifest, path.display().to_string(), allow)?;
    storage.verify(&manifest)
}

/// Checks that a job can continue from `path` without a reset of its event time.
///
/// # Errors
/// When `path` is unreadable, or is the savepoint of a drained job that has event-time operators.
pub fn check_not_drained(path: &Path) -> Result<(), Error> {
    if FlinkRestore::open(path)?.is_some() {
        return Ok(());
    }
    let (storage, manifest) = open(path)?;
    let is_drained =
        manifest.kind == BarrierKind::Stop { drain: true } && EventTimeReset::of(&manifest).is_none();
    if is_drained && storage.has_ended_event_time(manifest.checkpoint)? {
        return Err(Error::start_refused(format!(
            "savepoint {} is of a drained job, so every further row would be late. Start the job without a \
             savepoint, or restore it with --reset-event-time, which lets the last windows fire a second time",
            path.display()
        )));
    }
    Ok(())
}

/// Reports which state a job would restore or lose from the checkpoint or savepoint at `path`.
///
/// # Errors
/// When `path` has no checkpoint or savepoint.
pub fn fit(graph: &JobGraph, path: &Path) -> Result<StateCompatibility, Error> {
    match FlinkRestore::open(path)? {
        Some(flink) => flink.compatibility(graph),
        None => Ok(StateCompatibility::of(graph, &open(path)?.1)),
    }
}

/// The plan with which a job restores the checkpoint or savepoint at `path`: see [`plan::choose`]. Returns
/// `None` if a local path cannot be read, which the restore itself reports.
///
/// # Errors
/// When an object store fails. The restore might succeed a moment later, and would then use the wrong plan.
pub fn choose_plan(
    path: &Path,
    mut build: impl FnMut(u32) -> Option<JobGraph>,
) -> Result<Option<PlanRecord>, Error> {
    let chosen = FlinkRestore::open(path).and_then(|flink| {
        if flink.is_some() {
            return Ok(plan::choose_plan_for_offset_restore(build(LATEST_VERSION)));
        }
        // Retry once, because a running job may replace its latest checkpoint during the read.
        let (_, manifest) = open(path).or_else(|_| open(path))?;
        Ok(plan::choose(&manifest, LATEST_VERSION, build))
    });
    if streamkeeper_files::path::is_remote(path) { chosen.map(Some) } else { Ok(chosen.ok()) }
}

/// Whether `path` is a readable savepoint of Apache Flink.
pub fn is_flink_savepoint(path: &Path) -> bool {
    matches!(FlinkRestore::open(path), Ok(Some(_)))
}

/// Opens the checkpoint or savepoint at `path`, and returns its storage and manifest.
///
/// # Errors
/// When `path` has no checkpoint or savepoint, or its manifest is corrupt.
pub fn open(path: &Path) -> Result<(CheckpointStorage, Manifest), Error> {
    Ok(match find(path)? {
        RestoreSource::Savepoint(path) => {
            (savepoint::storage(&path.display().to_string())?, savepoint::read(&path)?)
        }
        RestoreSource::Checkpoint(at) => {
            let storage = CheckpointStorage::directory(&at.directory, &at.chain_id)?;
            let manifest = storage.manifest(at.checkpoint)?;
            (storage, manifest)
        }
    })
}

/// Checks that a checkpoint is compatible, and that the parts that a master reads are intact. Call it before
/// adoption, because a master that hits such an error cancels the adopted tasks.
///
/// # Errors
/// When the checkpoint is missing, corrupt or incompatible.
pub fn check_adoptable_from(
    graph: &JobGraph,
    storage: &CheckpointStorage,
    checkpoint: CheckpointId,
    allow: bool,
) -> Result<(), Error> {
    let manifest = storage.read_where(checkpoint, |entry| entry.is_read_by_master())?.manifest;
    check_compatible(graph, &manifest, format!("{}/chk-{checkpoint}", manifest.chain_id), allow)
}

/// Checks that no state file is missing that the operators of `graph` need to restore `checkpoint`.
///
/// # Errors
/// When a file is missing or truncated. The error names the file.
pub fn check_state_files(
    graph: &JobGraph,
    storage: &CheckpointStorage,
    checkpoint: CheckpointId,
) -> Result<(), Error> {
    let manifest = storage.read_for_graph(graph, checkpoint, |_| false)?.manifest;
    storage.check_references(master::states_of(&manifest, &graph.vertices))?.into_result()
}

fn check_compatible(
    graph: &JobGraph,
    manifest: &Manifest,
    location: String,
    allow_non_restored_state: bool,
) -> Result<(), Error> {
    let fail = |reason: String| Err(Error::CheckpointRead { location: location.clone(), reason });
    if manifest.max_parallelism != graph.max_parallelism {
        return fail(format!(
            "it has {} key groups, but the job has {}; set pipeline.max-parallelism to {0}",
            manifest.max_parallelism, graph.max_parallelism
        ));
    }
    match state_mismatch(graph, manifest).filter(|_| !allow_non_restored_state) {
        Some(mismatch) => fail(format!(
            "{mismatch}. To continue without that state, use --allow-non-restored-state \
             (execution.state-recovery.ignore-unclaimed-state)"
        )),
        None => Ok(()),
    }
}

/// Describes the state that `graph` would lose or lack if it restored `manifest`.
pub fn state_mismatch(graph: &JobGraph, manifest: &Manifest) -> Option<String> {
    let fit = StateCompatibility::of(graph, manifest);
    let mut reasons = Vec::new();
    if !fit.lost.is_empty() {
        reasons.push(format!(
            "it holds state of operators that this job does not have: {}",
            fit.lost.join("; ")
        ));
    }
    if !fit.partial.is_empty() {
        let gained = fit.partial.join("; ");
        reasons.push(format!(
            "it holds no state for these functions, which would cover only rows from now on: {gained}"
        ));
    }
    let empty = EmptyOperators::of(graph, manifest);
    if !empty.harmful.is_empty() {
        reasons.push(format!(
            "it holds no state for these operators, which could not match the retractions of earlier rows: {}",
            empty.harmful.join("; ")
        ));
    }
    if reasons.is_empty() {
        return None;
    }

    reasons.push(mismatch_cause(graph, manifest));
    if !fit.fresh.is_empty() {
        reasons.push(format!("these operators would start without state: {}", fit.fresh.join("; ")));
    }
    let mut mismatch = reasons.join("; ");
    if version::loses_pending_output(graph, manifest) {
        mismatch += ". To commit the last rows of a removed sink or dead-letter table, restore the checkpoint with \
                     that table, and stop the job with a savepoint";
    }
    if fit.unexplained {
        mismatch += ". It has no description of its state, so only unchanged operators can be matched: restore the \
                     unchanged job from it, take a new savepoint, and start the changed job from that";
    }
    Some(mismatch)
}

/// The likely reason why a graph is incompatible with a checkpoint.
fn mismatch_cause(graph: &JobGraph, manifest: &Manifest) -> String {
    let changed = "the query was changed".to_owned();
    let Some(planned) = graph.plan_info().map(|info| info.record.version) else { return changed };
    let stored =
        plan::recorded(manifest).map_or(planned.min(LAST_UNRECORDED_VERSION), |record| record.version);
    if stored == planned {
        return changed;
    }
    format!("the job has plan version {planned}, but the state needs 'table.plan.version' = '{stored}'")
}
