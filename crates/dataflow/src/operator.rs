//! The operator interface: single-threaded, push-based, and one batch at a time.
//!
//! An instance is created, used and dropped on the thread of its subtask. The runtime calls `open` once, and
//! then the other methods in the order of the input. A method that fails or panics fails the task. Operators
//! never block, sleep or wait for another task. An operator that can compute for a long time without emitting
//! calls [`interrupt::check`](crate::interrupt::check), so that its task can be cancelled.

use std::ops::Range;
use std::sync::Arc;

use crate::channel::Signal;
use crate::element::CheckpointId;
use crate::error::{OperatorError, OperatorResult};
use crate::key_group::{DEFAULT_MAX_PARALLELISM, KeptKeyGroups, range_of};
use crate::live_config::ConfigSnapshot;
use crate::metrics::TaskMetrics;
use crate::side_output::SideOutputs;
use crate::spill::memory::StateMemory;
use crate::state::{RestoredState, SnapshotFn, StateSegment};
use crate::time::{Clock, ManualClock, Timestamp};

/// Where an operator emits to: the next operator of its chain, or the task's channels.
pub trait Output<O> {
    /// Emits a batch. Empty batches are dropped. In a step that emits a lot, it blocks under backpressure.
    ///
    /// # Errors
    /// When an operator further down the chain fails, or the task was cancelled.
    fn emit(&mut self, batch: O) -> OperatorResult<()>;

    /// Tells those behind of a watermark between two batches of the same step: for operators that find watermarks in their
    /// records, whose input may be late by the records before it. All others return theirs from
    /// [`Operator::on_watermark`].
    ///
    /// # Errors
    /// As for [`Output::emit`].
    fn watermark(&mut self, watermark: Timestamp) -> OperatorResult<()> {
        let _ = watermark;
        Ok(())
    }
}

/// Collects what an operator emits: for tests.
impl<O> Output<O> for Vec<O> {
    fn emit(&mut self, batch: O) -> OperatorResult<()> {
        self.push(batch);
        Ok(())
    }
}

/// The runtime context that an operator gets when it is opened.
#[derive(Clone)]
pub struct OperatorContext {
    /// Stable id of the operator within the job; state is found by it.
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
    /// Those of which the operator has the keyed state already, and keeps it ([`Operator::reassign`]); empty when it is opened.
    pub kept: Range<u16>,
    /// How often this subtask was started before, from 0.
    pub attempt: u32,
    /// Identifies the run and all its restores: fresh when a job starts without a checkpoint, kept in the checkpoint.
    pub lineage: String,
    /// The configuration in force at the start; later ones come by [`Operator::on_config`].
    pub config: Arc<ConfigSnapshot>,
    /// Processing time.
    pub clock: Arc<dyn Clock>,
    /// For state that can be on disk as well.
    pub memory: Arc<StateMemory>,
    /// The subtask's metrics.
    pub metrics: Arc<TaskMetrics>,
    /// Wakes the subtask's thread: for what arrives from other threads. The task then polls its source, and asks each
    /// operator for [`Operator::next_processing_time`] again.
    pub waker: Arc<Signal>,
    /// This subtask's share of the operator's state; empty on a fresh start.
    pub restored: RestoredState,
    /// All state of the restored checkpoint, for [`OperatorContext::part`].
    pub segments: Arc<Vec<StateSegment>>,
    /// Where to emit what does not go to the operator's output.
    pub side_outputs: SideOutputs,
}

impl OperatorContext {
    /// What an operator is told outside a job, by a harness: subtask `subtask` of `parallelism`, 128 key groups, a clock
    /// that stands still at 0, no state.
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

    /// The same without the restored state: for an operator that keeps what it was told.
    pub fn without_state(&self) -> Self {
        Self { restored: RestoredState::default(), segments: Arc::default(), ..self.clone() }
    }

    /// Which keyed state stays of an operator that had that of `owned` and is reassigned; `None`: all of it, so that there is
    /// nothing to look for.
    pub fn keeps_of(&self, owned: &Range<u16>) -> Option<KeptKeyGroups> {
        let all = self.kept.start <= owned.start && owned.end <= self.kept.end;
        (!all).then(|| KeptKeyGroups::new(self.kept.clone(), self.max_parallelism))
    }

    /// What one of several operators that are fused into this one is told: the same but for its id, name and state.
    ///
    /// # Errors
    /// When its state is inconsistent.
    pub fn part(&self, uid: &str, name: &str) -> OperatorResult<Self> {
        let segments = self.segments.iter().filter(|segment| segment.uid == uid);
        let restored = RestoredState::share(segments, self.subtask, self.parallelism, |key_group| {
            self.key_groups.contains(&key_group) && !self.kept.contains(&key_group)
        })?;
        Ok(Self { uid: uid.to_owned(), name: name.to_owned(), restored, ..self.clone() })
    }
}

/// Transforms batches of `I` into batches of `O`.
///
/// An operator with several inputs tells them apart by the input's index.
pub trait Operator<I, O> {
    /// Prepares for input, from `context.restored` if that is not empty.
    ///
    /// # Errors
    /// When the state cannot be restored, or a resource cannot be had.
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()>;

    /// Takes a batch from the given input.
    ///
    /// # Errors
    /// When the batch cannot be processed.
    fn on_batch(&mut self, input: usize, batch: I, out: &mut dyn Output<O>) -> OperatorResult<()>;

    /// Event time has advanced on one of several inputs, on which nothing at or below `watermark` is to come but late records. The
    /// others may be behind. Told to a task's first operator only, before [`Operator::on_watermark`].
    fn on_input_watermark(&mut self, input: usize, watermark: Timestamp) {
        let _ = (input, watermark);
    }

    /// Event time has advanced to `watermark` on all inputs together. What is due is emitted *before* the watermark
    /// that this method returns: the one to forward, `<= watermark` where the operator holds results back.
    ///
    /// # Errors
    /// When a result cannot be computed.
    fn on_watermark(&mut self, watermark: Timestamp, out: &mut dyn Output<O>) -> OperatorResult<Timestamp> {
        let _ = out;
        Ok(watermark)
    }

    /// False while it has as much in flight as it may: the task reads no input until a timer or its waker has made
    /// room. Asked of a task's first operator only.
    fn wants_input(&self) -> bool {
        true
    }

    /// False while something that came in is still in flight: the end of the input waits for it. Asked of a task's first
    /// operator only.
    fn is_drained(&self) -> bool {
        true
    }

    /// A watermark that the operator makes or held back and now lets go, after what is due before it was emitted. Asked after
    /// each batch and each processing time.
    /// Asked of a task's first operator only.
    ///
    /// # Errors
    /// When a result that is due before it cannot be computed.
    fn take_watermark(&mut self, out: &mut dyn Output<O>) -> OperatorResult<Option<Timestamp>> {
        let _ = out;
        Ok(None)
    }

    /// All inputs hold back nobody's watermark (`idle`), or one takes part again. Returns what to tell the operators that
    /// follow; `None`: nothing has changed for them. Told to a task's first operator only.
    fn on_idle(&mut self, idle: bool) -> Option<bool> {
        Some(idle)
    }

    /// What to tell the operators that follow of an idleness that the operator has found out itself. Asked when
    /// [`Operator::take_watermark`] is, before it.
    fn take_idle(&mut self) -> Option<bool> {
        None
    }

    /// The earliest processing time at which `on_processing_time` wants to be called.
    fn next_processing_time(&self) -> Option<Timestamp> {
        None
    }

    /// Processing time has reached what `next_processing_time` asked for.
    ///
    /// # Errors
    /// When a result cannot be computed.
    fn on_processing_time(&mut self, now_ms: Timestamp, out: &mut dyn Output<O>) -> OperatorResult<()> {
        let _ = (now_ms, out);
        Ok(())
    }

    /// Called at each barrier before `snapshot`, for operators that buffer output across batches.
    ///
    /// # Errors
    /// When a result cannot be computed.
    fn flush(&mut self, out: &mut dyn Output<O>) -> OperatorResult<()> {
        let _ = out;
        Ok(())
    }

    /// Whether the output so far is incomplete, so that the current checkpoint must not complete. Called at each
    /// barrier after `flush`. A declined checkpoint is aborted without a restart, so the operator must bound
    /// how long it declines.
    #[doc(hidden)]
    fn declines_checkpoint(&self) -> bool {
        false
    }

    /// Called after `flush` at the barrier of a stop with a savepoint. If that savepoint completes, the operator
    /// cannot emit again, so it must now emit the rows that wait for a checkpoint. Otherwise the job continues.
    ///
    /// # Errors
    /// When the rows cannot be emitted.
    fn before_stop(&mut self, out: &mut dyn Output<O>) -> OperatorResult<()> {
        let _ = out;
        Ok(())
    }

    /// The next [`Operator::snapshot`] may leave out what has not changed since this checkpoint, which is complete, and say so by
    /// [`IncrementTracker`](crate::checkpoint::increment::IncrementTracker); 0: there is none, but later ones may leave out what the next one has. Not called where
    /// a snapshot has to stand by itself.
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

    /// The rows from here on are computed under `config`: called after `open`, and after `snapshot` at each barrier that
    /// brings another configuration.
    ///
    /// # Errors
    /// When the operator cannot work under it.
    fn on_config(&mut self, config: &Arc<ConfigSnapshot>) -> OperatorResult<()> {
        let _ = config;
        Ok(())
    }

    /// The checkpoint, and with it all before it, is durable.
    ///
    /// # Errors
    /// When what was promised for it cannot be done.
    fn on_checkpoint_complete(&mut self, checkpoint: CheckpointId) -> OperatorResult<()> {
        let _ = checkpoint;
        Ok(())
    }

    /// Whether the operator can go on as another subtask with the keyed state that it has: see [`Operator::reassign`]. One
    /// that cannot is replaced by a new one, which is opened with all its state.
    fn is_reassignable(&self) -> bool {
        false
    }

    /// Goes on as the subtask that `context` tells of, instead of a new operator that is opened: it keeps the keyed state of
    /// `context.kept`, drops that of all other key groups, and adopts `context.restored`, which has the keyed state of
    /// those of `context.key_groups` that are not kept, and this subtask's share of all other state. Everything else is as after
    /// `open` with the whole state of the checkpoint. Called only when [`Operator::is_reassignable`] says so, and when nothing was done
    /// since the snapshot for that checkpoint.
    ///
    /// # Errors
    /// As for [`Operator::open`].
    fn reassign(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        Err(OperatorError::fatal(format!("operator {} cannot be reassigned", context.name)))
    }

    /// All inputs have ended, after their last watermark.
    ///
    /// # Errors
    /// When a result cannot be computed.
    fn finish(&mut self, out: &mut dyn Output<O>) -> OperatorResult<()> {
        let _ = out;
        Ok(())
    }
}

/// Makes the operator of one subtask.
pub type OperatorFactory<I, O> = Arc<dyn Fn() -> Box<dyn Operator<I, O>> + Send + Sync>;
