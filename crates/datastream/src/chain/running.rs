//! The interface of a running operator chain.
//!
//! Invariant: an event reaches all operators of a chain, from first to last.

use std::sync::Arc;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::source::WatermarkCut;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::batch::Records;
use streamkeeper_dataflow::data::live_config::ConfigSnapshot;
use streamkeeper_dataflow::snapshot::state::SnapshotFn;

/// A running operator chain, independent of its input type.
#[expect(missing_docs, reason = "described at `Operator`")]
#[expect(clippy::missing_errors_doc, reason = "described at `Operator`")]
pub trait Running: 'static {
    /// The output type of the last stage.
    type Last;

    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()>;
    fn watermark(&mut self, watermark: Timestamp) -> OperatorResult<Timestamp>;
    fn next_processing_time(&self) -> Option<Timestamp>;
    fn processing_time(&mut self, now_ms: Timestamp) -> OperatorResult<()>;
    fn end_step(&mut self) -> OperatorResult<()>;
    /// Takes a watermark that a stage has generated, passes it through the downstream stages, and returns the
    /// watermark to forward.
    fn take_watermark(&mut self) -> OperatorResult<Option<Timestamp>>;
    /// Inserts a watermark into the output, after the records pushed so far.
    fn cut(&mut self, watermark: Timestamp);
    fn on_idle(&mut self, idle: bool) -> Option<bool>;
    fn take_idle(&mut self) -> Option<bool>;
    fn wants_input(&self) -> bool;
    fn is_drained(&self) -> bool;
    fn snapshot(
        &mut self,
        checkpoint: CheckpointId,
        into: &mut Vec<(String, SnapshotFn)>,
    ) -> OperatorResult<()>;
    fn config(&mut self, config: &Arc<ConfigSnapshot>) -> OperatorResult<()>;
    fn reassign(&mut self, context: &OperatorContext) -> OperatorResult<()>;
    fn checkpoint_complete(&mut self, checkpoint: CheckpointId) -> OperatorResult<()>;
    fn finish(&mut self) -> OperatorResult<()>;
    /// Takes the chain's output records, and the watermarks between them.
    fn take(&mut self) -> (Records<Self::Last>, Vec<WatermarkCut>);
}

/// A running operator chain that accepts records of type `I`.
pub trait Push<I>: Running {
    /// Processes one record with its timestamp.
    ///
    /// # Errors
    /// Returns the error of an operator that fails.
    fn push(&mut self, value: I, timestamp: Timestamp) -> OperatorResult<()>;

    /// Processes a batch of records with their timestamps.
    ///
    /// # Errors
    /// Stops at the first error of an operator, and returns it.
    #[inline]
    fn push_all(&mut self, values: impl Iterator<Item = I>, timestamps: Vec<Timestamp>) -> OperatorResult<()>
    where
        Self: Sized,
    {
        values.zip(timestamps).try_for_each(|(value, timestamp)| self.push(value, timestamp))
    }
}
