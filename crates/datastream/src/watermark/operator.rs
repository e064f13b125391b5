//! The operator that assigns timestamps and watermarks downstream of another operator.
//!
//! Invariant: upstream watermarks and idleness are ignored, except for the final watermark that ends the
//! input. Only generated watermarks are forwarded.

use std::sync::Arc;
use std::time::Duration;

use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::{Clock, MAX_WATERMARK, MIN_WATERMARK, SystemClock, Timestamp};
use streamkeeper_dataflow::monitoring::metrics::{TaskActivity, TaskMetrics};
use streamkeeper_dataflow::snapshot::state::{RestoredState, SnapshotFn};
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::{TimestampAssigner, WatermarkGenerator, WatermarkOutput, WatermarkStrategy, may_be_late};
use crate::Data;
use crate::chain::{Logic, Push, Stage};

/// The stage of a [`WatermarkStrategy`].
pub struct AssignTimestampsAndWatermarks<T, G, A>(pub(crate) WatermarkStrategy<T, G, A>);

impl<T, G: Clone, A: Clone> Clone for AssignTimestampsAndWatermarks<T, G, A> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T, G, A> Stage<T> for AssignTimestampsAndWatermarks<T, G, A>
where
    T: Data,
    G: WatermarkGenerator<T>,
    A: TimestampAssigner<T>,
{
    type Out = T;
    type Logic = AssignLogic<G, A>;

    fn logic(&self) -> Self::Logic {
        AssignLogic {
            generator: self.0.generator.clone(),
            assigner: self.0.assigner.clone(),
            output: WatermarkOutput::default(),
            last_emitted: MIN_WATERMARK,
            had_records: false,
            subtask: (0, 1),
            idleness: self.0.idleness.map(Idleness::new),
        }
    }
}

/// The operator that runs one [`WatermarkStrategy`] in a subtask.
pub struct AssignLogic<G, A> {
    generator: G,
    assigner: A,
    output: WatermarkOutput,
    last_emitted: Timestamp,
    /// Whether any record has arrived since the last [`Logic::end_step`].
    had_records: bool,
    /// The subtask index and the parallelism.
    subtask: (usize, usize),
    idleness: Option<Idleness>,
}

/// The name and fingerprint of the watermark state, which has (subtask, parallelism, watermark) for each
/// subtask.
const WATERMARK_STATE: (&str, &str) = ("$watermark", "watermark v1");

/// Returns the watermark to resume from: this subtask's stored watermark, or the minimum over all subtasks if
/// the parallelism has changed.
fn restored_watermark(
    restored: &RestoredState,
    subtask: (usize, usize),
) -> OperatorResult<Option<Timestamp>> {
    let mut smallest = None;
    for item in restored.union(WATERMARK_STATE.0, WATERMARK_STATE.1)? {
        let (written_by, watermark): ((usize, usize), Timestamp) = postcard::from_bytes(item)
            .map_err(|e| OperatorError::fatal(format!("a watermark in the checkpoint is corrupt: {e}")))?;
        let watermark = restored.resumed_watermark(watermark);
        if written_by == subtask {
            return Ok(Some(watermark));
        }
        smallest = Some(smallest.map_or(watermark, |so_far: Timestamp| so_far.min(watermark)));
    }
    Ok(smallest)
}

impl<T, G, A> Logic<T> for AssignLogic<G, A>
where
    G: WatermarkGenerator<T>,
    A: TimestampAssigner<T>,
{
    type Out = T;

    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.subtask = (context.subtask, context.parallelism);
        if let Some(watermark) = restored_watermark(&context.restored, self.subtask)?
            && watermark > MIN_WATERMARK
        {
            self.generator.restore(watermark);
            self.output.emit_watermark(watermark);
        }
        if let Some(idleness) = &mut self.idleness {
            idleness.open(context);
        }
        Ok(())
    }

    #[inline]
    fn element<N: Push<T>>(&mut self, value: T, timestamp: Timestamp, next: &mut N) -> OperatorResult<()> {
        let timestamp = self.assigner.extract_timestamp(&value, timestamp);
        let watermark = self.output.watermark();
        if watermark > self.last_emitted && may_be_late(timestamp, watermark) {
            self.last_emitted = watermark;
            next.end_step()?;
            let forward = next.watermark(watermark)?;
            next.end_step()?;
            next.cut(forward);
        }
        self.generator.on_event(&value, timestamp, &mut self.output);
        self.generator.on_periodic_emit(&mut self.output);
        self.had_records = true;
        next.push(value, timestamp)
    }

    fn watermark<N: Push<T>>(&mut self, watermark: Timestamp, _: &mut N) -> OperatorResult<Timestamp> {
        if watermark == MAX_WATERMARK {
            self.last_emitted = MAX_WATERMARK;
        }
        Ok(self.last_emitted)
    }

    fn end_step<N: Push<T>>(&mut self, _: &mut N) -> OperatorResult<()> {
        if std::mem::take(&mut self.had_records)
            && let Some(idleness) = &mut self.idleness
        {
            idleness.record_activity();
        }
        Ok(())
    }

    fn take_watermark(&mut self) -> Option<Timestamp> {
        let watermark = self.output.watermark();
        if watermark <= self.last_emitted {
            return None;
        }
        self.last_emitted = watermark;
        Some(watermark)
    }

    fn on_idle(&mut self, _: bool) -> Option<bool> {
        None
    }

    fn take_idle(&mut self) -> Option<bool> {
        self.idleness.as_mut()?.pending_change.take()
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        let idleness = self.idleness.as_ref()?;
        idleness.idle_deadline().map(|due| idleness.clock.at_steady(due))
    }

    fn processing_time<N: Push<T>>(&mut self, _: Timestamp, _: &mut N) -> OperatorResult<()> {
        if let Some(idleness) = &mut self.idleness {
            idleness.mark_idle_if_timed_out();
        }
        Ok(())
    }

    fn snapshot(&mut self, _: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        let item = (self.subtask, self.output.watermark());
        Ok(Some(Box::new(move |writer| {
            let item = postcard::to_vec(&item)
                .map_err(|e| OperatorError::fatal(format!("cannot encode a watermark: {e}")))?;
            writer.union(WATERMARK_STATE.0, WATERMARK_STATE.1, item);
            Ok(())
        })))
    }
}

/// Tracks whether an operator's input is idle. Time spent under backpressure does not count.
struct Idleness {
    timeout_ms: i64,
    clock: Arc<dyn Clock>,
    metrics: Arc<TaskMetrics>,
    /// The time of the last activity, on the monotonic clock.
    active_at: i64,
    /// The task's total backpressure time at `active_at`.
    backpressure_at_last_activity: Duration,
    idle: bool,
    /// An idleness change that has not been forwarded yet.
    pending_change: Option<bool>,
}

impl Idleness {
    fn new(timeout: Duration) -> Self {
        Self {
            timeout_ms: i64::try_from(timeout.as_millis()).unwrap_or(i64::MAX).max(1),
            clock: Arc::new(SystemClock),
            metrics: Arc::default(),
            active_at: 0,
            backpressure_at_last_activity: Duration::ZERO,
            idle: false,
            pending_change: None,
        }
    }

    fn open(&mut self, context: &OperatorContext) {
        self.clock = context.clock.clone();
        self.metrics = context.metrics.clone();
        self.record_activity();
    }

    fn record_activity(&mut self) {
        self.active_at = self.clock.steady_ms();
        self.backpressure_at_last_activity = self.metrics.time.on(TaskActivity::BackPressured);
        if std::mem::take(&mut self.idle) {
            self.pending_change = Some(false);
        }
    }

    /// Returns the monotonic time at which the input becomes idle if no record arrives.
    fn idle_deadline(&self) -> Option<i64> {
        let back_pressured = self
            .metrics
            .time
            .on(TaskActivity::BackPressured)
            .saturating_sub(self.backpressure_at_last_activity);
        let back_pressured_ms = i64::try_from(back_pressured.as_millis()).unwrap_or(i64::MAX);
        let due = self.active_at.saturating_add(self.timeout_ms).saturating_add(back_pressured_ms);
        (!self.idle).then_some(due)
    }

    fn mark_idle_if_timed_out(&mut self) {
        if self.idle_deadline().is_some_and(|due| due <= self.clock.steady_ms()) {
            self.idle = true;
            self.pending_change = Some(true);
        }
    }
}
