//! The parts of a chained operator: its metadata, its description ([`Stage`]) and its instance ([`Logic`]).
//!
//! Invariant: a [`Logic`] is created, used and dropped in one subtask. A [`Stage`] holds no data of any
//! subtask.

use std::sync::Arc;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::live_config::ConfigSnapshot;
use streamkeeper_dataflow::snapshot::state::SnapshotFn;

use super::Push;
use crate::Data;

/// The name and uid of an operator.
#[derive(Debug, Clone)]
pub struct OperatorMeta {
    /// The display name: Flink's name for the operator, unless the user sets one.
    pub name: String,
    /// The kind of operator. Generated uids depend on it.
    pub kind: &'static str,
    /// The user's uid, or a generated one once the chain is complete.
    pub uid: Option<String>,
}

impl OperatorMeta {
    /// Creates the metadata of an operator with the default name and no uid.
    pub fn new(kind: &'static str) -> Self {
        Self { name: kind.to_owned(), kind, uid: None }
    }
}

/// An operator instance in one subtask. It receives records of type `I`, and pushes its output downstream.
///
/// The methods mirror [`Operator`](streamkeeper_dataflow::api::operator::Operator), but work on single records.
#[expect(missing_docs, reason = "described at `Operator`")]
#[expect(clippy::missing_errors_doc, reason = "described at `Operator`")]
pub trait Logic<I> {
    /// The type of the output records.
    type Out;

    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        let _ = context;
        Ok(())
    }

    fn element<N: Push<Self::Out>>(
        &mut self,
        value: I,
        timestamp: Timestamp,
        next: &mut N,
    ) -> OperatorResult<()>;

    /// Processes a batch. Only a task's first operator gets whole batches, so that a keyed operator can look
    /// up all keys at once.
    #[inline]
    fn elements<N: Push<Self::Out>>(
        &mut self,
        values: impl Iterator<Item = I>,
        timestamps: Vec<Timestamp>,
        next: &mut N,
    ) -> OperatorResult<()> {
        values.zip(timestamps).try_for_each(|(value, timestamp)| self.element(value, timestamp, next))
    }

    /// Processes a watermark, and returns the watermark to forward.
    fn watermark<N: Push<Self::Out>>(
        &mut self,
        watermark: Timestamp,
        next: &mut N,
    ) -> OperatorResult<Timestamp> {
        let _ = next;
        Ok(watermark)
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        None
    }

    fn processing_time<N: Push<Self::Out>>(&mut self, now_ms: Timestamp, next: &mut N) -> OperatorResult<()> {
        let _ = (now_ms, next);
        Ok(())
    }

    /// Called after each batch, watermark or timer, to flush buffered output.
    fn end_step<N: Push<Self::Out>>(&mut self, next: &mut N) -> OperatorResult<()> {
        let _ = next;
        Ok(())
    }

    fn take_watermark(&mut self) -> Option<Timestamp> {
        None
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

    fn snapshot(&mut self, checkpoint: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        let _ = checkpoint;
        Ok(None)
    }

    fn config(&mut self, config: &Arc<ConfigSnapshot>) -> OperatorResult<()> {
        let _ = config;
        Ok(())
    }

    /// Opens this new instance for the subtask in `context`, and inherits the keyed state that the previous
    /// instance, `before`, retains; see
    /// [`Operator::reassign`](streamkeeper_dataflow::api::operator::Operator::reassign). Apart from that state,
    /// the instance must be in the same condition as after `open`. An operator with keyed state must
    /// implement this, because `context.restored` omits the retained state.
    fn reassign(&mut self, before: Self, context: &OperatorContext) -> OperatorResult<()>
    where
        Self: Sized,
    {
        drop(before);
        self.open(context)
    }

    fn checkpoint_complete(&mut self, checkpoint: CheckpointId) -> OperatorResult<()> {
        let _ = checkpoint;
        Ok(())
    }

    fn finish<N: Push<Self::Out>>(&mut self, next: &mut N) -> OperatorResult<()> {
        let _ = next;
        Ok(())
    }
}

/// The description of an operator, from which each subtask creates its [`Logic`].
pub trait Stage<I>: Clone + Send + Sync + 'static {
    /// The type of the output records.
    type Out: Data;
    /// The operator instance of one subtask.
    type Logic: Logic<I, Out = Self::Out> + 'static;

    /// Creates the operator instance for one subtask.
    fn logic(&self) -> Self::Logic;
}
