//! The last link of an operator chain, which collects the output batch.
//!
//! Invariant: records are emitted in the order in which they were pushed, each with its timestamp.

use std::sync::Arc;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::source::WatermarkCut;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::batch::Records;
use streamkeeper_dataflow::data::live_config::ConfigSnapshot;
use streamkeeper_dataflow::snapshot::state::SnapshotFn;

use super::{Push, Running};

/// The last link of an operator chain, which collects the output batch.
pub struct Emit<O> {
    batch: Records<O>,
    /// The watermarks to emit between the records of `batch`, each with its row position.
    cuts: Vec<WatermarkCut>,
    /// The previous batch's size, as a capacity hint for the next.
    capacity_hint: usize,
}

impl<O> Default for Emit<O> {
    fn default() -> Self {
        let batch = Records { values: Vec::new(), timestamps: Vec::new() };
        Self { batch, cuts: Vec::new(), capacity_hint: 0 }
    }
}

impl<O: 'static> Running for Emit<O> {
    type Last = O;

    fn open(&mut self, _: &OperatorContext) -> OperatorResult<()> {
        Ok(())
    }

    fn watermark(&mut self, watermark: Timestamp) -> OperatorResult<Timestamp> {
        Ok(watermark)
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        None
    }

    fn processing_time(&mut self, _: Timestamp) -> OperatorResult<()> {
        Ok(())
    }

    fn end_step(&mut self) -> OperatorResult<()> {
        Ok(())
    }

    fn take_watermark(&mut self) -> OperatorResult<Option<Timestamp>> {
        Ok(None)
    }

    fn cut(&mut self, watermark: Timestamp) {
        self.cuts.push(WatermarkCut { row: self.batch.values.len(), watermark });
    }

    fn on_idle(&mut self, idle: bool) -> Option<bool> {
        Some(idle)
    }

    fn take_idle(&mut self) -> Option<bool> {
        None
    }

    fn wants_input(&self) -> bool {
        true
    }

    fn is_drained(&self) -> bool {
        true
    }

    fn snapshot(&mut self, _: CheckpointId, _: &mut Vec<(String, SnapshotFn)>) -> OperatorResult<()> {
        Ok(())
    }

    fn config(&mut self, _: &Arc<ConfigSnapshot>) -> OperatorResult<()> {
        Ok(())
    }

    fn reassign(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.open(context)
    }

    fn checkpoint_complete(&mut self, _: CheckpointId) -> OperatorResult<()> {
        Ok(())
    }

    fn finish(&mut self) -> OperatorResult<()> {
        Ok(())
    }

    fn take(&mut self) -> (Records<O>, Vec<WatermarkCut>) {
        self.capacity_hint = self.batch.values.len();
        let empty = Records { values: Vec::new(), timestamps: Vec::new() };
        (std::mem::replace(&mut self.batch, empty), std::mem::take(&mut self.cuts))
    }
}

impl<O: 'static> Push<O> for Emit<O> {
    #[inline]
    fn push(&mut self, value: O, timestamp: Timestamp) -> OperatorResult<()> {
        if self.batch.values.capacity() == 0 {
            self.batch.values.reserve(self.capacity_hint);
            self.batch.timestamps.reserve(self.capacity_hint);
        }
        self.batch.values.push(value);
        self.batch.timestamps.push(timestamp);
        Ok(())
    }
}
