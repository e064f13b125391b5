//! A test harness that runs operators without a job.
//!
//! An [`OperatorHarness`] drives one subtask of an operator chain as a task would, with records, watermarks
//! and processing time. It runs on the caller's thread and does nothing between calls, so tests are
//! deterministic.
mod input;
mod output;
mod snapshot;
#[cfg(test)]
mod tests;

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, OperatorFactory};
use streamkeeper_dataflow::api::side_output::SideOutputs;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::{Clock, MAX_WATERMARK, MIN_WATERMARK, ManualClock, Timestamp};
use streamkeeper_dataflow::data::batch::{Records, Rows};
use streamkeeper_dataflow::data::key_group::{DEFAULT_MAX_PARALLELISM, range_of};
use streamkeeper_dataflow::data::live_config::ConfigSnapshot;
use streamkeeper_dataflow::snapshot::state::{RestoredState, StateWriter};
use streamkeeper_dataflow::spill::memory::StateMemory;

pub use self::output::HarnessOutput;
use self::output::Recorder;
pub use self::snapshot::HarnessSnapshot;
use crate::error::Error;
use crate::side_output::OutputTag;
use crate::{Data, chain::Feed};

/// A test harness for one subtask of an operator chain. It combines Flink's
/// `OneInputStreamOperatorTestHarness`, `KeyedOneInputStreamOperatorTestHarness` and
/// `TwoInputStreamOperatorTestHarness`.
///
/// ```
/// use streamkeeper_datastream::{Collector, DataStream, KeyedContext, KeyedProcessFunction, OpenContext, OperatorHarness, Result, TimeDomain};
/// use streamkeeper_datastream::state::ValueState;
///
/// /// Emits a word's count when event time has passed 10 ms.
/// #[derive(Clone)]
/// struct Count;
///
/// impl KeyedProcessFunction<String, String> for Count {
///     type Out = (String, u64);
///     type State = ValueState<u64>;
///
///     fn open(&mut self, context: &mut OpenContext<'_, String>) -> Result<ValueState<u64>> {
///         context.value_state("count")
///     }
///     fn process_element(
///         &mut self, _: String, count: &mut ValueState<u64>, context: &mut KeyedContext<'_, String>, _: &mut Collector<(String, u64)>,
///     ) -> Result {
///         *count.get_or_insert_with(|| 0) += 1;
///         context.register_event_time_timer(10);
///         Ok(())
///     }
///     fn on_timer(
///         &mut self, _: i64, _: TimeDomain, count: &mut ValueState<u64>, context: &mut KeyedContext<'_, String>, out: &mut Collector<(String, u64)>,
///     ) -> Result {
///         out.collect((context.current_key().clone(), count.take().unwrap_or_default()));
///         Ok(())
///     }
/// }
///
/// let mut harness = OperatorHarness::new(|words: DataStream<String>| words.key_by(String::clone).process(Count))?;
/// harness.push("to".to_owned(), 1)?;
/// harness.push("to".to_owned(), 2)?;
/// harness.watermark(9)?;
/// assert_eq!(harness.take_records(), []);
///
/// // The state and timers can be restored at any parallelism.
/// let snapshot = harness.snapshot()?;
/// let mut counts = Vec::new();
/// for subtask in 0..2 {
///     let mut restored = harness.restore(&snapshot, subtask, 2)?;
///     restored.watermark(10)?;
///     counts.extend(restored.take_records());
/// }
/// assert_eq!(counts, [(("to".to_owned(), 2), 10)]);
/// # Ok::<(), streamkeeper_datastream::Error>(())
/// ```
///
/// Every method that runs the operators returns their error if they fail.
pub struct OperatorHarness<B, O> {
    factory: OperatorFactory<B, Records<O>>,
    uid: String,
    operator: Box<dyn Operator<B, Records<O>>>,
    context: OperatorContext,
    clock: Arc<ManualClock>,
    recorder: Recorder<O>,
    /// The watermark of each input. The operator sees their minimum.
    input_watermarks: Vec<Timestamp>,
    watermark: Timestamp,
    checkpoint: CheckpointId,
    route: input::Route<B>,
    allows_non_restored_state: bool,
}

impl<B: Feed, O: Data> OperatorHarness<B, O> {
    fn open(
        operator: input::HarnessOperators<B, O>,
        snapshot: &HarnessSnapshot,
        subtask: usize,
        parallelism: usize,
        (now_ms, memory): (Timestamp, Arc<StateMemory>),
        allows_non_restored_state: bool,
    ) -> Result<Self, Error> {
        let input::HarnessOperators { uid, factory, inputs, route } = operator;
        key_group_range(subtask, parallelism)?;
        let clock = Arc::new(ManualClock::new(now_ms));
        let mut context = context(&uid, snapshot, (subtask, parallelism), 0..0, clock.clone(), memory)?;
        context.restored.allows_non_restored_state = allows_non_restored_state;

        let mut operator = factory();
        operator.open(&context)?;
        operator.on_config(&context.config)?;

        Ok(Self {
            factory,
            uid,
            operator,
            context: context.without_state(),
            clock,
            recorder: Recorder::default(),
            input_watermarks: vec![MIN_WATERMARK; inputs],
            watermark: MIN_WATERMARK,
            checkpoint: snapshot.checkpoint,
            route,
            allows_non_restored_state,
        })
    }

    /// Lets [`Self::restore`] drop the state and the fields that the operators do not read, as
    /// `--allow-non-restored-state` does.
    #[must_use]
    pub fn allow_non_restored_state(self) -> Self {
        Self { allows_non_restored_state: true, ..self }
    }

    /// Creates another subtask of the same operators, restored from a snapshot, at the same processing time.
    ///
    /// # Errors
    /// Fails if the state is incompatible with the operators, or the subtask index is out of range.
    pub fn restore(
        &self,
        snapshot: &HarnessSnapshot,
        subtask: usize,
        parallelism: usize,
    ) -> Result<Self, Error> {
        let operator = input::HarnessOperators {
            uid: self.uid.clone(),
            factory: self.factory.clone(),
            inputs: self.input_watermarks.len(),
            route: self.route.clone(),
        };
        Self::open(
            operator,
            snapshot,
            subtask,
            parallelism,
            (self.clock.now_ms(), self.context.memory.clone()),
            self.allows_non_restored_state,
        )
    }

    /// Creates another subtask of the same operators, with empty state.
    ///
    /// # Errors
    /// Fails if the operators cannot be opened, or the subtask index is out of range.
    pub fn subtask(&self, subtask: usize, parallelism: usize) -> Result<Self, Error> {
        self.restore(&HarnessSnapshot::default(), subtask, parallelism)
    }

    /// Turns this harness into another subtask, as in-place rescaling does. It retains the key groups that it
    /// owns both before and after, and restores the others from `snapshot`, which must be a current snapshot
    /// of all subtasks.
    ///
    /// # Errors
    /// Fails if the state is incompatible with the operators, or the subtask index is out of range.
    pub fn reassign(
        &mut self,
        snapshot: &HarnessSnapshot,
        subtask: usize,
        parallelism: usize,
    ) -> Result<(), Error> {
        let old_key_groups = self.context.key_groups.clone();
        let key_groups = key_group_range(subtask, parallelism)?;
        let start = key_groups.start.max(old_key_groups.start);
        let retained_groups = start..key_groups.end.min(old_key_groups.end).max(start);

        let clock = self.clock.clone();
        let memory = self.context.memory.clone();
        let context = context(&self.uid, snapshot, (subtask, parallelism), retained_groups, clock, memory)?;
        self.operator.reassign(&context)?;
        self.operator.on_config(&context.config)?;

        self.context = context.without_state();
        self.recorder = Recorder::default();
        self.input_watermarks.fill(MIN_WATERMARK);
        (self.watermark, self.checkpoint) = (MIN_WATERMARK, snapshot.checkpoint);
        Ok(())
    }

    /// Captures the state, as a checkpoint does.
    ///
    /// # Errors
    /// Returns the error of an operator that fails.
    pub fn snapshot(&mut self) -> Result<HarnessSnapshot, Error> {
        self.snapshot_with(false)
    }

    /// Captures the state as frames, or as the files of an incremental checkpoint.
    fn snapshot_with(&mut self, lists_files: bool) -> Result<HarnessSnapshot, Error> {
        self.operator.flush(&mut self.recorder)?;
        self.checkpoint += 1;
        let mut parts = Vec::new();
        self.operator.snapshot_parts(&self.uid, self.checkpoint, &mut parts)?;
        let mut segments = Vec::new();
        for (uid, write) in parts {
            let mut writer = StateWriter::new(uid);
            if lists_files {
                writer.permit_files();
            }
            write(&mut writer)?;
            segments.extend(writer.into_segments());
        }
        Ok(HarnessSnapshot { checkpoint: self.checkpoint, config: self.context.config.clone(), segments })
    }

    /// Applies a live configuration, as a checkpoint barrier does. Later snapshots contain it.
    ///
    /// # Errors
    /// Returns the error of an operator that fails.
    pub fn set_config(&mut self, config: ConfigSnapshot) -> Result<(), Error> {
        self.context.config = Arc::new(config);
        Ok(self.operator.on_config(&self.context.config)?)
    }

    /// Notifies the operators that the latest checkpoint is complete.
    ///
    /// # Errors
    /// Returns the error of an operator that fails.
    pub fn checkpoint_complete(&mut self) -> Result<(), Error> {
        Ok(self.operator.on_checkpoint_complete(self.checkpoint)?)
    }

    /// Processes a batch on one input.
    fn process_batch(&mut self, input: usize, batch: B) -> Result<(), Error> {
        self.operator.on_batch(input, batch, &mut self.recorder)?;
        self.take_watermark()
    }

    /// Records the idleness change and the watermark that the operators have generated, if any.
    fn take_watermark(&mut self) -> Result<(), Error> {
        if let Some(idle) = self.operator.take_idle() {
            self.recorder.record_idle_status(idle);
        }
        if let Some(watermark) = self.operator.take_watermark(&mut self.recorder)? {
            self.recorder.advance_watermark(watermark);
        }
        Ok(())
    }

    fn input_watermark(&mut self, input: usize, watermark: Timestamp) -> Result<(), Error> {
        self.input_watermarks[input] = self.input_watermarks[input].max(watermark);
        let smallest = self.input_watermarks.iter().copied().min().unwrap_or(MIN_WATERMARK);
        if smallest > self.watermark {
            self.watermark = smallest;
            let forward = self.operator.on_watermark(smallest, &mut self.recorder)?;
            self.recorder.advance_watermark(forward);
        }
        Ok(())
    }

    /// Advances the watermark of all inputs.
    ///
    /// # Errors
    /// Returns the error of an operator that fails.
    pub fn watermark(&mut self, watermark: Timestamp) -> Result<(), Error> {
        (0..self.input_watermarks.len()).try_for_each(|input| self.input_watermark(input, watermark))
    }

    /// Marks all inputs as idle, or as active again.
    pub fn idle(&mut self, idle: bool) {
        if let Some(idle) = self.operator.on_idle(idle) {
            self.recorder.record_idle_status(idle);
        }
    }

    /// Sets the processing time, and fires the timers that are due.
    ///
    /// # Errors
    /// Returns the error of an operator that fails.
    pub fn set_processing_time(&mut self, now_ms: Timestamp) -> Result<(), Error> {
        self.clock.set(now_ms);
        self.fire_due_timers()
    }

    fn fire_due_timers(&mut self) -> Result<(), Error> {
        let now_ms = self.clock.now_ms();
        while self.operator.next_processing_time().is_some_and(|due| due <= now_ms) {
            self.operator.on_processing_time(now_ms, &mut self.recorder)?;
            self.take_watermark()?;
        }
        Ok(())
    }

    /// Returns the time of the earliest processing-time timer.
    pub fn next_processing_time(&self) -> Option<Timestamp> {
        self.operator.next_processing_time()
    }

    /// Returns the current processing time.
    pub fn processing_time(&self) -> Timestamp {
        self.clock.now_ms()
    }

    /// Returns whether the operators accept more input. It is `false` while an async operator is at capacity.
    pub fn wants_input(&self) -> bool {
        self.operator.wants_input()
    }

    /// Waits until no async calls are in flight. Processing time does not advance meanwhile.
    ///
    /// # Errors
    /// Returns the error of an operator that fails, or [`Error::InvalidJob`] if calls are still in flight
    /// after `timeout`.
    pub fn drain(&mut self, timeout: Duration) -> Result<(), Error> {
        let deadline = Instant::now() + timeout;
        loop {
            self.fire_due_timers()?;
            if self.operator.is_drained() {
                return Ok(());
            }
            if Instant::now() >= deadline {
                let message = format!("records are still in flight after {} ms", timeout.as_millis());
                return Err(Error::InvalidJob(message));
            }
            self.context.waker.wait(Some(deadline));
        }
    }

    /// Ends the input: sends the final watermark, and finishes the operators.
    ///
    /// # Errors
    /// Returns the error of an operator that fails.
    pub fn finish(&mut self) -> Result<(), Error> {
        self.watermark(MAX_WATERMARK)?;
        Ok(self.operator.finish(&mut self.recorder)?)
    }

    /// Takes the output so far: records, watermarks and idleness changes, in order.
    pub fn take_output(&mut self) -> Vec<HarnessOutput<O>> {
        self.recorder.take()
    }

    /// Takes the output records so far, with their event times, and discards the other output.
    pub fn take_records(&mut self) -> Vec<(O, Timestamp)> {
        self.take_output().into_iter().filter_map(HarnessOutput::into_record).collect()
    }

    /// Takes the records of a side output so far, with their event times.
    pub fn take_side_output<X: Data>(&mut self, tag: &OutputTag<X>) -> Vec<(X, Timestamp)> {
        let Some(output) = self.context.side_outputs.get::<Records<X>>(tag.id()) else { return Vec::new() };
        output.take().into_iter().flat_map(|batch| batch.values.into_iter().zip(batch.timestamps)).collect()
    }

    /// Returns the last emitted watermark, or [`MIN_WATERMARK`] if there is none.
    pub fn output_watermark(&self) -> Timestamp {
        self.recorder.last_watermark()
    }

    /// Returns whether a single-record batch is routed to this subtask: its input is not keyed, or this
    /// subtask owns its key.
    fn is_routed_here(&self, batch: &B) -> Result<bool, Error> {
        let Some(hash) = (self.route)(batch)? else { return Ok(true) };
        let key_group = streamkeeper_dataflow::data::key_group::key_group(hash, self.context.max_parallelism);
        Ok(self.context.key_groups.contains(&key_group))
    }
}

fn key_group_range(subtask: usize, parallelism: usize) -> Result<Range<u16>, Error> {
    if subtask >= parallelism {
        return Err(Error::InvalidJob(format!(
            "subtask index {subtask} is out of range for parallelism {parallelism}"
        )));
    }
    Ok(range_of(subtask, parallelism, DEFAULT_MAX_PARALLELISM))
}

/// Builds a subtask's operator context. It restores the subtask's state from `snapshot`, except for the key
/// groups in `kept`, which the operators retain.
fn context(
    uid: &str,
    snapshot: &HarnessSnapshot,
    (subtask, parallelism): (usize, usize),
    kept: Range<u16>,
    clock: Arc<ManualClock>,
    memory: Arc<StateMemory>,
) -> Result<OperatorContext, Error> {
    let detached = OperatorContext::detached(uid, subtask, parallelism);
    let should_restore = |group| detached.key_groups.contains(&group) && !kept.contains(&group);
    Ok(OperatorContext {
        config: snapshot.config.clone(),
        clock,
        memory,
        restored: RestoredState::share(
            &snapshot.operator_segments(uid),
            subtask,
            parallelism,
            should_restore,
        )?,
        kept,
        segments: Arc::new(snapshot.segments.clone()),
        side_outputs: SideOutputs::all(),
        ..detached
    })
}

impl<B: Rows, O> std::fmt::Debug for OperatorHarness<B, O> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let subtask = self.context.subtask;
        let parallelism = self.context.parallelism;
        write!(f, "OperatorHarness({} of {parallelism}, watermark {})", subtask, self.watermark)
    }
}
