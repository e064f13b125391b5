//! Runs event-time operators in processing time, by substituting the wall clock for both the rows' timestamps
//! and the watermark.
//!
//! Invariant: no row is late, because its timestamp is its arrival time. The end of the input closes all
//! windows, as the final watermark does in event time.

use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch, TimestampMillisecondArray};
use arrow::compute::cast;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::bad_rows::BadRows;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::{Clock, MAX_WATERMARK, MIN_WATERMARK, SystemClock, Timestamp};
use streamkeeper_dataflow::snapshot::state::SnapshotFn;

use super::account::{Footprint, SqlOperator};

/// Interval at which the wall-clock time is passed to the wrapped operator as a watermark.
const TICK_MS: i64 = 50;

type BoxedOperator = Box<dyn SqlOperator>;

/// How an operator exchanges the time with the other operators of its windows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClockRole {
    /// It reads its clock, and forwards the watermarks of its input.
    Standalone,
    /// It assigns windows by its clock, and emits that clock as its watermark.
    Emitter,
    /// It closes windows at the emitters' watermarks, which cannot overtake a row. While all its inputs are idle,
    /// it receives no watermarks, and acts as an emitter.
    Follower,
}

/// Drives an event-time operator with the wall clock.
pub struct ProcessingTimeAdapter {
    inner: BoxedOperator,
    /// The time column of each input, if the operator reads one.
    time_columns: Vec<Option<usize>>,
    clock: Arc<dyn Clock>,
    /// The latest time that was passed to the operator.
    now: Timestamp,
    next_tick: Option<Timestamp>,
    role: ClockRole,
    is_idle: bool,
    /// The latest watermark that the operator has received, and the one that it has returned.
    input_watermark: Timestamp,
    output_watermark: Timestamp,
}

impl ProcessingTimeAdapter {
    /// Wraps `inner`, which reads the time of each input from the column in `times`.
    pub fn new(inner: BoxedOperator, times: Vec<Option<usize>>) -> Self {
        Self {
            inner,
            time_columns: times,
            clock: Arc::new(SystemClock),
            now: MIN_WATERMARK,
            next_tick: None,
            role: ClockRole::Standalone,
            is_idle: false,
            input_watermark: MIN_WATERMARK,
            output_watermark: MIN_WATERMARK,
        }
    }

    #[must_use]
    pub fn with_role(self, role: ClockRole) -> Self {
        Self { role, ..self }
    }

    /// Passes a watermark to the operator, unless it has received a later one. Returns whether its output
    /// watermark has advanced.
    fn close_until(
        &mut self,
        watermark: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<bool> {
        if watermark <= self.input_watermark {
            return Ok(false);
        }
        self.input_watermark = watermark;
        let previous = self.output_watermark;
        self.output_watermark = previous.max(self.inner.on_watermark(watermark, out)?);
        Ok(self.output_watermark > previous)
    }

    /// As [`Self::close_until`], for a watermark that does not come from the input.
    fn close_by_clock(
        &mut self,
        watermark: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        if self.close_until(watermark, out)? && self.role != ClockRole::Standalone {
            out.watermark(self.output_watermark)?;
        }
        Ok(())
    }

    /// Advances time monotonically: if the clock is set back, time stands still until it has caught up.
    fn advance_to(&mut self, now: Timestamp) -> Timestamp {
        self.now = self.now.max(now);
        self.now
    }
}

impl SqlOperator for ProcessingTimeAdapter {
    fn set_bad_rows(&mut self, bad_rows: BadRows) {
        self.inner.set_bad_rows(bad_rows);
    }

    fn footprint(&self) -> Footprint<'_> {
        self.inner.footprint()
    }
}

impl Operator<RecordBatch, RecordBatch> for ProcessingTimeAdapter {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.clock = Arc::clone(&context.clock);
        // Tick immediately, because timers of the restored state may already be due.
        self.next_tick = Some(self.clock.now_ms());
        self.inner.open(context)
    }

    fn is_reassignable(&self) -> bool {
        self.inner.is_reassignable()
    }

    fn reassign(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.clock = Arc::clone(&context.clock);
        self.next_tick = Some(self.clock.now_ms());
        (self.is_idle, self.input_watermark, self.output_watermark) = (false, MIN_WATERMARK, MIN_WATERMARK);
        self.inner.reassign(context)
    }

    fn on_batch(
        &mut self,
        input: usize,
        batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let now = self.advance_to(self.clock.now_ms());
        self.next_tick.get_or_insert(now + TICK_MS);
        let Some(time) = self.time_columns.get(input).copied().flatten() else {
            return self.inner.on_batch(input, batch, out);
        };

        let mut columns = batch.columns().to_vec();
        let times: ArrayRef = Arc::new(TimestampMillisecondArray::from(vec![now; batch.num_rows()]));
        columns[time] = cast(&times, columns[time].data_type())?;
        self.inner.on_batch(input, RecordBatch::try_new(batch.schema(), columns)?, out)
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        self.next_tick
    }

    fn on_processing_time(
        &mut self,
        now: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let now = self.advance_to(now);
        self.next_tick = Some(now + TICK_MS);
        if self.inner.next_processing_time().is_some_and(|due| due <= now) {
            self.inner.on_processing_time(now, out)?;
        }

        if self.role == ClockRole::Follower && !self.is_idle {
            return Ok(());
        }

        // The watermark stays below `now`, because more rows may arrive in this millisecond.
        self.close_by_clock(now - 1, out)
    }

    fn on_watermark(
        &mut self,
        watermark: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<Timestamp> {
        match self.role {
            ClockRole::Standalone => return Ok(watermark),
            ClockRole::Emitter => {}
            ClockRole::Follower => _ = self.close_until(watermark, out)?,
        }
        Ok(self.output_watermark)
    }

    fn on_idle(&mut self, idle: bool) -> Option<bool> {
        self.is_idle = idle;
        Some(idle)
    }

    fn flush(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        self.inner.flush(out)
    }

    fn finish(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        self.close_by_clock(MAX_WATERMARK, out)?;
        self.inner.finish(out)
    }

    fn builds_on(&mut self, checkpoint: CheckpointId) {
        self.inner.builds_on(checkpoint);
    }

    fn snapshot(&mut self, checkpoint: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        self.inner.snapshot(checkpoint)
    }
}

#[cfg(test)]
mod tests {
    use streamkeeper_sql_expr::spec::{
        WindowAggregateSpec, WindowInput, WindowKind, WindowProperty, count_call,
    };
    use streamkeeper_types::schema::{DataType, Field, TypeKind};

    use super::*;
    use crate::harness::{Harness, batch};
    use crate::window::WindowAggregate;

    #[test]
    fn window_fires_on_processing_time_and_ignores_watermarks() {
        let time = Field::new("p", TypeKind::Timestamp(3).into());
        let output = [("n", TypeKind::BigInt), ("e", TypeKind::Timestamp(3))];
        let spec = WindowAggregateSpec {
            input: vec![Field::new("k", DataType::string()), time],
            keys: Vec::new(),
            aggregates: vec![count_call()],
            window: WindowInput::TimeColumn {
                column: 1,
                time_zone: None,
                kind: WindowKind::Tumble { size_ms: 1_000, offset_ms: 0 },
            },
            changelog: false,
            properties: vec![WindowProperty::End],
            output: output.map(|(name, kind)| Field::new(name, kind.into())).to_vec(),
        };

        let input = spec.input.clone();
        let counts = ProcessingTimeAdapter::new(Box::new(WindowAggregate::new(spec)), vec![Some(1)]);
        let mut counts = Harness::open(counts).expect("failed to open the operator");

        // The rows' own timestamps are ignored.
        let rows = batch(&input, false, &["a|2030-01-01T00:00:00", "b|2020-01-01T00:00:00"])
            .expect("invalid test rows");
        counts.push(0, rows).expect("failed to process the rows");
        counts.watermark(i64::MAX).expect("failed to process the watermark");
        counts.processing_time(999).expect("timers failed before the window end");
        assert!(counts.take().is_empty());

        counts.processing_time(1_000).expect("failed to fire the window");
        assert_eq!(counts.take(), ["+I[2, 1970-01-01T00:00:01]"]);
    }
}
