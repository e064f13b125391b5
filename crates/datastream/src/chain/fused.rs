//! Adapts an operator chain to a single runtime operator.
//!
//! Invariant: the chain's output is emitted before the call that produced it returns.

use std::sync::Arc;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::api::source::WatermarkCut;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::batch::{Batch, Records};
use streamkeeper_dataflow::data::live_config::ConfigSnapshot;
use streamkeeper_dataflow::snapshot::state::SnapshotFn;

use super::{Feed, Push, Running};
use crate::metrics;

/// Adapts a running operator chain to a single runtime operator.
pub struct Fused<R>(R);

impl<R: Running> Fused<R>
where
    Records<R::Last>: Batch,
{
    /// Wraps a chain.
    pub fn new(chain: R) -> Self {
        Self(chain)
    }

    /// Flushes the chain and emits its output records, interleaved with the watermarks between them.
    fn emit(&mut self, out: &mut dyn Output<Records<R::Last>>) -> OperatorResult<()> {
        self.0.end_step()?;
        let (batch, cuts) = self.0.take();
        if cuts.is_empty() {
            return if batch.values.is_empty() { Ok(()) } else { out.emit(batch) };
        }

        let mut values = batch.values.into_iter();
        let mut timestamps = batch.timestamps.into_iter();
        let mut take_rows = |rows: usize| Records {
            values: values.by_ref().take(rows).collect(),
            timestamps: timestamps.by_ref().take(rows).collect(),
        };
        let mut emitted_rows = 0;
        for WatermarkCut { row, watermark } in cuts {
            if row > emitted_rows {
                out.emit(take_rows(row - emitted_rows))?;
                emitted_rows = row;
            }
            out.watermark(watermark)?;
        }
        let rest = take_rows(usize::MAX);
        if rest.values.is_empty() { Ok(()) } else { out.emit(rest) }
    }
}

impl<B: Feed, R: Push<B::Item>> Operator<B, Records<R::Last>> for Fused<R>
where
    Records<R::Last>: Batch,
{
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        metrics::set_current_task(&context.metrics);
        self.0.open(context)
    }

    fn on_batch(&mut self, _: usize, batch: B, out: &mut dyn Output<Records<R::Last>>) -> OperatorResult<()> {
        batch.feed(&mut self.0)?;
        self.emit(out)
    }

    fn on_watermark(
        &mut self,
        watermark: Timestamp,
        out: &mut dyn Output<Records<R::Last>>,
    ) -> OperatorResult<Timestamp> {
        let forward = self.0.watermark(watermark)?;
        self.emit(out)?;
        Ok(forward)
    }

    fn wants_input(&self) -> bool {
        self.0.wants_input()
    }

    fn is_drained(&self) -> bool {
        self.0.is_drained()
    }

    fn take_watermark(
        &mut self,
        out: &mut dyn Output<Records<R::Last>>,
    ) -> OperatorResult<Option<Timestamp>> {
        let watermark = self.0.take_watermark()?;
        if watermark.is_some() {
            self.emit(out)?;
        }
        Ok(watermark)
    }

    fn on_idle(&mut self, idle: bool) -> Option<bool> {
        self.0.on_idle(idle)
    }

    fn take_idle(&mut self) -> Option<bool> {
        self.0.take_idle()
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        self.0.next_processing_time()
    }

    fn on_processing_time(
        &mut self,
        now_ms: Timestamp,
        out: &mut dyn Output<Records<R::Last>>,
    ) -> OperatorResult<()> {
        self.0.processing_time(now_ms)?;
        self.emit(out)
    }

    fn snapshot_parts(
        &mut self,
        _: &str,
        checkpoint: CheckpointId,
        into: &mut Vec<(String, SnapshotFn)>,
    ) -> OperatorResult<()> {
        self.0.snapshot(checkpoint, into)
    }

    fn on_config(&mut self, config: &Arc<ConfigSnapshot>) -> OperatorResult<()> {
        self.0.config(config)
    }

    fn is_reassignable(&self) -> bool {
        true
    }

    fn reassign(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        metrics::set_current_task(&context.metrics);
        self.0.reassign(context)
    }

    fn on_checkpoint_complete(&mut self, checkpoint: CheckpointId) -> OperatorResult<()> {
        self.0.checkpoint_complete(checkpoint)
    }

    fn finish(&mut self, out: &mut dyn Output<Records<R::Last>>) -> OperatorResult<()> {
        self.0.finish()?;
        self.emit(out)
    }
}
