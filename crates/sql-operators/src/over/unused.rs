//! A time-ordered OVER aggregation without functions, which the plans before version 6 have.
//!
//! It forwards its rows at once, so it drops no late row and has no state that could block a change of the query.
//! A checkpoint of an earlier release can have rows that wait in it. These are emitted first.

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::{MAX_WATERMARK, Timestamp};
use streamkeeper_dataflow::snapshot::state::SnapshotFn;

use super::timed::TimedOver;
use crate::account::{Footprint, SqlOperator, TtlOptions};

/// Operator that takes the place of a [`TimedOver`] without functions.
pub struct UnusedOver {
    /// Holds the restored state until its waiting rows are emitted.
    restored: Option<TimedOver>,
}

impl UnusedOver {
    /// Creates the operator. `window` reads the restored state.
    pub fn new(window: TimedOver) -> Self {
        Self { restored: Some(window) }
    }
}

impl Operator<RecordBatch, RecordBatch> for UnusedOver {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.restored.as_mut().map_or(Ok(()), |window| window.open(context))
    }

    fn on_batch(
        &mut self,
        _input: usize,
        batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        self.flush(out)?;
        out.emit(batch)
    }

    fn on_watermark(
        &mut self,
        watermark: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<Timestamp> {
        self.flush(out).map(|()| watermark)
    }

    fn flush(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        let Some(mut window) = self.restored.take() else { return Ok(()) };
        window.on_watermark(MAX_WATERMARK, out)?;
        window.finish(out)
    }

    fn snapshot(&mut self, checkpoint: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        self.restored.as_mut().map_or(Ok(None), |window| window.snapshot(checkpoint))
    }

    fn finish(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        self.flush(out)
    }
}

impl SqlOperator for UnusedOver {
    fn footprint(&self) -> Footprint<'_> {
        self.restored.as_ref().map_or(Footprint::Resident(0), TimedOver::footprint)
    }

    fn set_ttl_options(&mut self, options: TtlOptions) {
        if let Some(window) = &mut self.restored {
            window.set_ttl_options(options);
        }
    }
}
