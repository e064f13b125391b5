//! The operator interface: single-threaded, push-based, and one batch at a time.
//!
//! An instance is created, used and dropped on the thread of its subtask. The runtime calls `open` once, and
//! then the other methods in the order of the input. A method that fails or panics fails the task. Operators
//! never block, sleep or wait for another task. An operator that can compute for a long time without emitting
//! calls [`interrupt::check`](crate::api::interrupt::check), so that its task can be cancelled.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::bad_rows::BadRows;
use super::rewrite::HostReturns;
use super::side_output::SideOutputs;
use crate::base::error::{OperatorError, OperatorResult};
use crate::base::fencing::{FencingToken, Lease};
use crate::base::ids::CheckpointId;
use crate::base::time::{Clock, ManualClock, Timestamp};
use crate::data::key_group::{DEFAULT_MAX_PARALLELISM, KeptKeyGroups, range_of};
use crate::data::live_config::ConfigSnapshot;
use crate::monitoring::metrics::TaskMetrics;
use crate::snapshot::state::{RestoredState, SnapshotFn, StateSegment};
use crate::snapshot::undo_log::{UndoLog, UndoLogScope, UndoLogStore};
use crate::spill::backlog::WriteBacklog;
use crate::spill::memory::StateMemory;
use crate::transport::channel::Signal;

/// The destination of an operator's output: the next operator of its chain, or the task's channels.
pub trait Output<O> {
    /// Emits a batch. Empty batches are dropped. The call blocks under backpressure if the current operator
    /// call has already emitted a lot of data.
    ///
    /// # Errors
    /// When an operator further down the chain fails, or the task was cancelled.
    fn emit(&mut self, batch: O) -> OperatorResult<()>;

    /// Emits a watermark between two batches of the same operator call. This is for operators that generate
    /// watermarks from records, where one record can make the next one late. Other operators return their
    /// watermark from [`Operator::on_watermark`].
    ///
    /// # Errors
    /// As for [`Output::emit`].
    fn watermark(&mut self, watermark: Timestamp) -> OperatorResult<()> {
        let _ = watermark;
        Ok(())
    }

    /// Emits a batch past the next `skipped` operators of the chain.
    ///
    /// # Errors
    /// As for [`Output::emit`], and when the chain is too short.
    fn emit_past(&mut self, skipped: usize, batch: O) -> OperatorResult<()> {
        if skipped > 0 {
            return Err(OperatorError::fatal("an operator emits past the end of its chain"));
        }
        self.emit(batch)
    }
}

/// Collects an operator's output, for tests.
impl<O> Output<O> for Vec<O> {
    fn emit(&mut self, batch: O) -> OperatorResult<()> {
        self.push(batch);
        Ok(())
    }
}

/// The runtime context that an operator gets when it is opened.
#[derive(Clone)]
pub struct OperatorContext {
    /// The stable id of the operator within the job, which identifies its state.
    pub uid: String,
    /// Human-readable name.
    pub name: String,
    /// Index of this subtask, `0 .. parallelism`.
    pub subtask: usize,
    /// Number of subtasks.
    pub parallelism: usize,
    /// Number of key groups of the job.
    pub max_parallelism: u16,
    /// The key groups that this subtask owns.
    pub key_groups: Range<u16>,
    /// The key groups whose state the operator retains in [`Operator::reassign`]. Empty in `open`.
    pub kept: Range<u16>,
    /// The attempt number of this subtask, from 0.
    pub attempt: u32,
    /// The id of the checkpoint chain, which a run shares with all its restores. It is generated when a job
    /// starts without a checkpoint, and is stored in each checkpoint.
    pub lineage: String,
    /// The token by which an external system can reject this attempt once it has been replaced.
    pub token: FencingToken,
    /// The task's lease, which is held only while the task cannot have been replaced.
    pub lease: Lease,
    /// Set if the task follows tasks that may still run on a lost host.
    pub host_returns: Option<HostReturns>,
    /// The initial configuration. Updates arrive through [`Operator::on_config`].
    pub config: Arc<ConfigSnapshot>,
    /// The processing-time clock.
    pub clock: Arc<dyn Clock>,
    /// The memory budget for spillable state.
    pub memory: Arc<StateMemory>,
    /// The subtask's metrics.
    pub metrics: Arc<TaskMetrics>,
    /// Wakes the subtask from another thread. The task then polls its source, and calls
    /// [`Operator::next_processing_time`] on each operator again.
    pub waker: Arc<Signal>,
    /// This subtask's share of the operator's state; empty on a fresh start.
    pub restored: RestoredState,
    /// All state of the restored checkpoint, for [`OperatorContext::part`].
    pub segments: Arc<Vec<StateSegment>>,
    /// The subtask's side outputs.
    pub side_outputs: SideOutputs,
}

impl OperatorContext {
    /// Creates a context for a test harness, with 128 key groups, a manual clock at 0 and no state.
    pub fn detached(uid: &str, subtask: usize, parallelism: usize) -> Self {
        Self {
            uid: uid.to_owned(),
            name: uid.to_owned(),
            subtask,
            parallelism,
            max_parallelism: DEFAULT_MAX_PARALLELISM,
            key_groups: range_of(subtask, parallelism, DEFAULT_MAX_PARALLELISM),
            kept: 0..0,
            attempt: 0,
            lineage: "0".repeat(32),
            token: FencingToken { writer: "0".repeat(32), ..FencingToken::default() },
            lease: Lease::permanent(),
            host_returns: None,
            config: Arc::default(),
            clock: Arc::new(ManualClock::new(0)),
            memory: StateMemory::of_process(),
            metrics: Arc::new(TaskMetrics::default()),
            waker: Arc::new(Signal::default()),
            restored: RestoredState::default(),
            segments: Arc::default(),
            side_outputs: SideOutputs::default(),
        }
    }

    /// Whether the task starts without a checkpoint, so that its sources read from the beginning. It is false
    /// for an operator that merely has no state in the restored checkpoint, unless a backfill adds it.
    pub fn is_fresh_start(&self) -> bool {
        self.restored.is_fresh_start
    }

    /// Whether the job is unbounded and takes periodic checkpoints, so that writing state early pays off.
    pub fn expects_checkpoints(&self) -> bool {
        self.restored.expects_checkpoints
    }

    /// Sets the result of [`Self::expects_checkpoints`].
    #[must_use]
    pub fn with_expected_checkpoints(mut self, expects_checkpoints: bool) -> Self {
        self.restored.expects_checkpoints = expects_checkpoints;
        self
    }

    /// How long a source may delay its rows to form larger batches: see [`latency`](crate::graph::latency).
    pub fn latency_budget(&self) -> Duration {
        self.restored.latency_budget
    }

    /// Sets the result of [`Self::latency_budget`].
    #[must_use]
    pub fn with_latency_budget(mut self, latency_budget: Duration) -> Self {
        self.restored.latency_budget = latency_budget;
        self
    }

    /// Whether the first barrier may wait for a snapshot that replaces the contents of any sink, however long
    /// that takes.
    pub fn awaits_resnapshot(&self) -> bool {
        self.restored.awaits_resnapshot
    }

    /// Sets the result of [`Self::awaits_resnapshot`].
    #[must_use]
    pub fn with_awaited_resnapshot(mut self, awaits_resnapshot: bool) -> Self {
        self.restored.awaits_resnapshot = awaits_resnapshot;
        self
    }

    /// Registers an operator that can write its changed keys ahead of a barrier.
    pub fn write_backlog(&self) -> WriteBacklog {
        let waker = Arc::clone(&self.waker);
        WriteBacklog::new(self.memory.backlog(), move || waker.notify())
    }

    /// Sets the store of [`Self::open_undo_log`].
    #[must_use]
    pub fn with_undo_logs(mut self, undo_logs: Arc<dyn UndoLogStore>) -> Self {
        self.restored.undo_logs = Some(undo_logs);
        self
    }

    /// Opens this subtask's undo log for its changes of `target`. A detached context has none.
    ///
    /// # Errors
    /// When the restored checkpoint cannot be read.
    pub fn open_undo_log(&self, target: &str) -> OperatorResult<Option<Box<dyn UndoLog>>> {
        let Some(undo_logs) = &self.restored.undo_logs else { return Ok(None) };
        let scope = UndoLogScope {
            uid: self.uid.clone(),
            target: target.to_owned(),
            key_groups: self.key_groups.clone(),
            max_parallelism: self.max_parallelism,
            clock: Arc::clone(&self.clock),
        };
        undo_logs.open(scope).map(Some)
    }

    /// The handle through which the operator reports rows that it cannot process.
    pub fn bad_rows(&self) -> BadRows {
        self.bad_rows_of(&self.uid)
    }

    /// The handle of any operator of this task.
    pub(crate) fn bad_rows_of(&self, uid: &str) -> BadRows {
        self.side_outputs.errors.handle(uid)
    }

    /// Makes a detached context collect its bad rows, for [`BadRows::take_collected`].
    pub fn collect_bad_rows(&mut self) {
        self.side_outputs.errors = super::bad_rows::monitor::ErrorMonitor::collecting(&self.uid);
    }

    /// Returns a copy without the restored state, for an operator that stores its context.
    pub fn without_state(&self) -> Self {
        Self {
            restored: RestoredState::empty(self.is_fresh_start()).with_uploader(self.restored.uploader()),
            segments: Arc::default(),
            ..self.clone()
        }
        .with_latency_budget(self.latency_budget())
    }

    /// The key groups to retain when an operator that owned `owned` is reassigned. `None` means all of them,
    /// so the state need not be scanned.
    pub fn keeps_of(&self, owned: &Range<u16>) -> Option<KeptKeyGroups> {
        let retains_all = self.kept.start <= owned.start && owned.end <= self.kept.end;
        (!retains_all).then(|| KeptKeyGroups::new(self.kept.clone(), self.max_parallelism))
    }

    /// Returns the context of an operator that is fused into this one, with its own uid, name and restored
    /// state.
    ///
    /// # Errors
    /// When that operator's restored state is inconsistent.
    pub fn part(&self, uid: &str, name: &str) -> OperatorResult<Self> {
        let segments = self.segments.iter().filter(|segment| segment.uid == uid);
        let mut restored = RestoredState::share(segments, self.subtask, self.parallelism, |key_group| {
            self.key_groups.contains(&key_group) && !self.kept.contains(&key_group)
        })?;
        restored.is_fresh_start = self.is_fresh_start();
        restored.expects_checkpoints = self.expects_checkpoints();
        restored.latency_budget = self.latency_budget();
        restored.awaits_resnapshot = self.awaits_resnapshot();
        restored.undo_logs.clone_from(&self.restored.undo_logs);
        restored.uploader = self.restored.uploader();
        restored.event_time_reset = self.restored.event_time_reset;
        restored.allows_non_restored_state = self.restored.allows_non_restored_state;
        Ok(Self { uid: uid.to_owned(), name: name.to_owned(), restored, ..self.clone() })
    }
}

/// Transforms batches of `I` into batches of `O`.
///
/// An operator with several inputs tells them apart by the input's index.
pub trait Operator<I, O> {
    /// Initializes the operator, and restores its state from `context.restored`.
    ///
    /// # Errors
    /// When the state cannot be restored, or a resource is unavailable.
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()>;

    /// Processes a batch from the given input.
    ///
    /// # Errors
    /// When the batch cannot be processed.
    fn on_batch(&mut self, input: usize, batch: I, out: &mut dyn Output<O>) -> OperatorResult<()>;

    /// Called when the watermark of one of several inputs advances; the other inputs may lag. Only a task's
    /// head operator receives this call, before [`Operator::on_watermark`].
    fn on_input_watermark(&mut self, input: usize, watermark: Timestamp) {
        let _ = (input, watermark);
    }

    /// Called when one input has ended while another has not. Only a task's head operator receives this call,
    /// and only if it is not [paced](crate::processing::pacing). After a restore, the call is repeated.
    ///
    /// # Errors
    /// When a result cannot be computed.
    fn on_input_end(&mut self, input: usize, out: &mut dyn Output<O>) -> OperatorResult<()> {
        let _ = (input, out);
        Ok(())
    }

    /// Called when the combined watermark of all inputs advances. Emits the results that are due, then
    /// returns the watermark to forward. An operator that holds results back may return less than
    /// `watermark`.
    ///
    /// # Errors
    /// When a result cannot be computed.
    fn on_watermark(&mut self, watermark: Timestamp, out: &mut dyn Output<O>) -> OperatorResult<Timestamp> {
        let _ = out;
        Ok(watermark)
    }

    /// Whether the operator has capacity for more input. While it is false, the task waits for a timer or the
    /// waker. Called only on a task's head operator.
    fn wants_input(&self) -> bool {
        true
    }

    /// Whether no record is in flight in the operator. The end of input is delayed until then. Called only on
    /// a task's head operator.
    fn is_drained(&self) -> bool {
        true
    }

    /// Whether the operator can take no more rows until a checkpoint completes. Its
    /// [queue](crate::processing::pacing) then waits for a barrier to overtake it. The operator still gets the rows
    /// that a barrier cannot overtake. Called only on a task's head operator.
    fn is_full(&self) -> bool {
        false
    }

    /// Whether the end of input must wait until a periodic checkpoint completes. A stop with drain does not wait.
    /// Not called in a source's task.
    fn delays_end_of_input(&self) -> bool {
        false
    }

    /// Returns a watermark that the operator has generated or now releases, after emitting the results that
    /// precede it. Called after each batch and processing-time timer, only on a task's head operator.
    ///
    /// # Errors
    /// When a result that precedes the watermark cannot be computed.
    fn take_watermark(&mut self, out: &mut dyn Output<O>) -> OperatorResult<Option<Timestamp>> {
        let _ = out;
        Ok(None)
    }

    /// Called when all inputs become idle, or one becomes active again. Returns the status to send
    /// downstream, or `None` if it is unchanged. Called only on a task's head operator.
    fn on_idle(&mut self, idle: bool) -> Option<bool> {
        Some(idle)
    }

    /// Returns a change of idleness that the operator has detected itself, to send downstream. Called just
    /// before [`Operator::take_watermark`].
    fn take_idle(&mut self) -> Option<bool> {
        None
    }

    /// The earliest processing time at which `on_processing_time` wants to be called.
    fn next_processing_time(&self) -> Option<Timestamp> {
        None
    }

    /// Called when the time from `next_processing_time` is reached.
    ///
    /// # Errors
    /// When a result cannot be computed.
    fn on_processing_time(&mut self, now_ms: Timestamp, out: &mut dyn Output<O>) -> OperatorResult<()> {
        let _ = (now_ms, out);
        Ok(())
    }

    /// Called at each barrier before `snapshot`, for operators that buffer output across batches. In a SQL
    /// job that reads a database, it can also be called between two transactions.
    ///
    /// # Errors
    /// When a result cannot be computed.
    fn flush(&mut self, out: &mut dyn Output<O>) -> OperatorResult<()> {
        let _ = out;
        Ok(())
    }

    /// Whether the operator holds its output until [`Operator::on_consistent_cut`]. The operators that are chained
    /// after it are flushed only at barriers.
    fn waits_for_cuts(&self) -> bool {
        false
    }

    /// Called after `flush` if the input so far reflects only whole transactions of the job's databases.
    ///
    /// # Errors
    /// When the held rows cannot be emitted.
    fn on_consistent_cut(&mut self, out: &mut dyn Output<O>) -> OperatorResult<()> {
        let _ = out;
        Ok(())
    }

    /// Whether the output so far is incomplete, so that the current checkpoint must not complete. Called at
    /// each barrier after `snapshot`. A declined checkpoint is aborted without a restart, so the operator must
    /// bound how long it declines.
    fn declines_checkpoint(&self) -> bool {
        false
    }

    /// Called after `flush` at the barrier of a stop with a savepoint. If that savepoint completes, the
    /// operator cannot emit again, so it must now emit the rows that wait for a checkpoint. If the savepoint
    /// fails, the job continues.
    ///
    /// # Errors
    /// When the rows cannot be emitted.
    fn before_stop(&mut self, out: &mut dyn Output<O>) -> OperatorResult<()> {
        let _ = out;
        Ok(())
    }

    /// Allows the next [`Operator::snapshot`] to list [shared files](crate::base::shared_file), relative to
    /// this completed checkpoint. 0 means that there is no base, as for a savepoint. Not called while
    /// incremental checkpoints are disabled.
    fn builds_on(&mut self, checkpoint: CheckpointId) {
        let _ = checkpoint;
    }

    /// Captures the state for a checkpoint, cheaply; `None` when the operator has none.
    ///
    /// # Errors
    /// When the state cannot be captured.
    fn snapshot(&mut self, checkpoint: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        let _ = checkpoint;
        Ok(None)
    }

    /// Captures the state of all operators that are fused into this one, whose own id is `uid`.
    ///
    /// # Errors
    /// As for [`Operator::snapshot`].
    fn snapshot_parts(
        &mut self,
        uid: &str,
        checkpoint: CheckpointId,
        into: &mut Vec<(String, SnapshotFn)>,
    ) -> OperatorResult<()> {
        into.extend(self.snapshot(checkpoint)?.map(|snapshot| (uid.to_owned(), snapshot)));
        Ok(())
    }

    /// Applies `config` to all following rows. Called after `open`, and after `snapshot` at each barrier that
    /// changes the configuration.
    ///
    /// # Errors
    /// When the configuration is invalid for this operator.
    fn on_config(&mut self, config: &Arc<ConfigSnapshot>) -> OperatorResult<()> {
        let _ = config;
        Ok(())
    }

    /// Notifies the operator that the checkpoint is complete. It subsumes all earlier checkpoints.
    ///
    /// # Errors
    /// When a commit fails.
    fn on_checkpoint_complete(&mut self, checkpoint: CheckpointId) -> OperatorResult<()> {
        let _ = checkpoint;
        Ok(())
    }

    /// Whether the operator supports [`Operator::reassign`]. If not, a rescale replaces it with a new
    /// instance that restores all its state.
    fn is_reassignable(&self) -> bool {
        false
    }

    /// Reuses the operator as the subtask that `context` describes, instead of opening a new instance.
    ///
    /// The operator retains the keyed state of `context.kept`, drops all other key groups, and loads
    /// `context.restored`. That holds the newly assigned key groups and this subtask's share of the non-keyed
    /// state. The result must equal that of `open` with the full checkpoint.
    ///
    /// Called only if [`Operator::is_reassignable`] is true and nothing was processed since the snapshot.
    ///
    /// # Errors
    /// As for [`Operator::open`].
    fn reassign(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        Err(OperatorError::fatal(format!("operator {} cannot be reassigned", context.name)))
    }

    /// Called at the end of all inputs, after their last watermark.
    ///
    /// # Errors
    /// When a result cannot be computed.
    fn finish(&mut self, out: &mut dyn Output<O>) -> OperatorResult<()> {
        let _ = out;
        Ok(())
    }
}

/// Creates the operator of one subtask.
pub type OperatorFactory<I, O> = Arc<dyn Fn() -> Box<dyn Operator<I, O>> + Send + Sync>;
