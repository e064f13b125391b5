//! Processing-time temporal join with a bounded view: joins each left row with the view's final row of its
//! key.
//!
//! It drives a [`TemporalJoin`] whose right rows all have the same early timestamp, so that each key has one
//! version.
//!
//! Invariant: nothing is emitted, and no watermark is forwarded, before the right input has ended. The result
//! therefore does not depend on which input is faster. Afterwards, left rows are joined as they arrive.

use std::sync::Arc;

use arrow::array::{RecordBatch, TimestampMillisecondArray};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::bad_rows::BadRows;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::{Clock, MAX_WATERMARK, MIN_WATERMARK, SystemClock, Timestamp};
use streamkeeper_dataflow::snapshot::state::SnapshotFn;
use streamkeeper_sql_expr::spec::TemporalJoinSpec;

use super::TemporalJoin;
use crate::account::{Footprint, SqlOperator};

/// The operator of a processing-time temporal join whose right input is bounded and insert-only.
pub struct FinalVersionJoin {
    join: TemporalJoin,
    /// The processing-time column of the left input.
    left_time: usize,
    clock: Arc<dyn Clock>,
    /// Whether the right input has ended. It is not checkpointed, because the input reports its end again
    /// after a restore.
    has_right_ended: bool,
    /// Whether rows or a watermark may be waiting for the end of the right input.
    has_pending: bool,
    /// The latest combined watermark of both inputs.
    watermark: Timestamp,
}

impl FinalVersionJoin {
    pub fn new(spec: TemporalJoinSpec) -> Self {
        Self {
            left_time: spec.left_time,
            join: TemporalJoin::new(spec),
            clock: Arc::new(SystemClock),
            has_right_ended: false,
            has_pending: true,
            watermark: MIN_WATERMARK,
        }
    }

    /// Joins all buffered left rows.
    fn join_buffered_rows(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        self.join.on_watermark(MAX_WATERMARK - 1, out).map(drop)
    }
}

impl SqlOperator for FinalVersionJoin {
    fn set_bad_rows(&mut self, bad_rows: BadRows) {
        self.join.set_bad_rows(bad_rows);
    }

    fn footprint(&self) -> Footprint<'_> {
        self.join.footprint()
    }
}

impl Operator<RecordBatch, RecordBatch> for FinalVersionJoin {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.clock = Arc::clone(&context.clock);
        self.join.open(context)
    }

    fn on_batch(
        &mut self,
        input: usize,
        batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        if input == 1 {
            return self.join.on_batch(input, batch, out);
        }
        let mut columns = batch.columns().to_vec();
        let now = TimestampMillisecondArray::from_value(self.clock.now_ms(), batch.num_rows());
        columns[self.left_time] = Arc::new(now.with_data_type(columns[self.left_time].data_type().clone()));
        self.join.on_batch(input, RecordBatch::try_new(batch.schema(), columns)?, out)?;
        if self.has_right_ended { self.join_buffered_rows(out) } else { Ok(()) }
    }

    fn on_input_watermark(&mut self, input: usize, watermark: Timestamp) {
        self.has_right_ended |= input == 1 && watermark == MAX_WATERMARK;
    }

    fn on_watermark(
        &mut self,
        watermark: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<Timestamp> {
        self.watermark = watermark;
        if !self.has_right_ended {
            return Ok(MIN_WATERMARK);
        }
        self.take_watermark(out).map(|_| watermark)
    }

    fn take_watermark(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<Option<Timestamp>> {
        if !self.has_right_ended || !std::mem::take(&mut self.has_pending) {
            return Ok(None);
        }
        self.join_buffered_rows(out)?;
        Ok((self.watermark > MIN_WATERMARK).then_some(self.watermark))
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        // Request an immediate timer to release the pending rows: the task calls `take_watermark` after each
        // timer.
        let is_release_due = self.has_right_ended && self.has_pending;
        if is_release_due { Some(MIN_WATERMARK) } else { self.join.next_processing_time() }
    }

    fn on_processing_time(
        &mut self,
        now: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        self.join.on_processing_time(now, out)
    }

    fn builds_on(&mut self, checkpoint: CheckpointId) {
        self.join.builds_on(checkpoint);
    }

    fn snapshot(&mut self, checkpoint: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        self.join.snapshot(checkpoint)
    }

    fn finish(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        self.join_buffered_rows(out)?;
        self.join.finish(out)
    }
}
