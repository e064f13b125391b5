//! One link of an operator chain: an operator and its downstream operators.
//!
//! Invariants: an operator handles an event and pushes its output before downstream operators see the event.
//! A [`Logic`] instance belongs to one subtask: when the chain is reassigned to another subtask, each stage
//! creates a new instance, which inherits the retained keyed state.

use std::marker::PhantomData;
use std::sync::Arc;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::source::WatermarkCut;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::batch::Records;
use streamkeeper_dataflow::data::live_config::ConfigSnapshot;
use streamkeeper_dataflow::processing::pacing;
use streamkeeper_dataflow::snapshot::state::SnapshotFn;

use super::{Logic, OperatorMeta, Push, Running, Stage};
use crate::state::UnclaimedStates;

/// One link of a running chain: an operator's [`Stage`], its [`Logic`] instance, and the downstream links.
pub struct Linked<S: Stage<I>, N, I> {
    pub(crate) meta: OperatorMeta,
    pub(crate) stage: S,
    pub(crate) logic: S::Logic,
    pub(crate) unclaimed: UnclaimedStates,
    pub(crate) next: N,
    pub(crate) input: PhantomData<fn(I)>,
}

impl<I: 'static, S: Stage<I>, N: Push<S::Out>> Running for Linked<S, N, I> {
    type Last = N::Last;

    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        let uid = self.meta.uid.as_deref().unwrap_or_default();
        let stage_context = self.unclaimed.apply_policy(context.part(uid, &self.meta.name)?);
        self.logic.open(&stage_context)?;
        self.unclaimed.collect(&stage_context)?;
        self.next.open(context)
    }

    fn watermark(&mut self, watermark: Timestamp) -> OperatorResult<Timestamp> {
        let forward = self.logic.watermark(watermark, &mut self.next)?;
        if pacing::has_yielded() {
            // Hold the watermark back, so that it does not overtake the output of the remaining timers.
            return Ok(Timestamp::MIN);
        }
        self.next.watermark(forward)
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        self.logic.next_processing_time().into_iter().chain(self.next.next_processing_time()).min()
    }

    fn processing_time(&mut self, now_ms: Timestamp) -> OperatorResult<()> {
        if self.logic.next_processing_time().is_some_and(|due| due <= now_ms) {
            self.logic.processing_time(now_ms, &mut self.next)?;
        }
        self.next.processing_time(now_ms)
    }

    fn end_step(&mut self) -> OperatorResult<()> {
        self.logic.end_step(&mut self.next)?;
        self.next.end_step()
    }

    fn take_watermark(&mut self) -> OperatorResult<Option<Timestamp>> {
        let downstream = self.next.take_watermark()?;
        match self.logic.take_watermark() {
            Some(watermark) => self.next.watermark(watermark).map(Some),
            None => Ok(downstream),
        }
    }

    fn cut(&mut self, watermark: Timestamp) {
        self.next.cut(watermark);
    }

    fn on_idle(&mut self, idle: bool) -> Option<bool> {
        self.next.on_idle(self.logic.on_idle(idle)?)
    }

    fn take_idle(&mut self) -> Option<bool> {
        let downstream = self.next.take_idle();
        self.logic.take_idle().and_then(|idle| self.next.on_idle(idle)).or(downstream)
    }

    fn wants_input(&self) -> bool {
        self.logic.wants_input() && self.next.wants_input()
    }

    fn is_drained(&self) -> bool {
        self.logic.is_drained() && self.next.is_drained()
    }

    fn snapshot(
        &mut self,
        checkpoint: CheckpointId,
        into: &mut Vec<(String, SnapshotFn)>,
    ) -> OperatorResult<()> {
        if let Some(snapshot) = self.unclaimed.add_to(self.logic.snapshot(checkpoint)?) {
            into.push((self.meta.uid.clone().unwrap_or_default(), snapshot));
        }
        self.next.snapshot(checkpoint, into)
    }

    fn config(&mut self, config: &Arc<ConfigSnapshot>) -> OperatorResult<()> {
        self.logic.config(config)?;
        self.next.config(config)
    }

    fn reassign(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        let uid = self.meta.uid.as_deref().unwrap_or_default();
        let previous_logic = std::mem::replace(&mut self.logic, self.stage.logic());
        let stage_context = self.unclaimed.apply_policy(context.part(uid, &self.meta.name)?);
        self.logic.reassign(previous_logic, &stage_context)?;
        self.unclaimed.collect(&stage_context)?;
        self.next.reassign(context)
    }

    fn checkpoint_complete(&mut self, checkpoint: CheckpointId) -> OperatorResult<()> {
        self.logic.checkpoint_complete(checkpoint)?;
        self.next.checkpoint_complete(checkpoint)
    }

    fn finish(&mut self) -> OperatorResult<()> {
        self.logic.finish(&mut self.next)?;
        self.next.finish()
    }

    fn take(&mut self) -> (Records<N::Last>, Vec<WatermarkCut>) {
        self.next.take()
    }
}

impl<I: 'static, S: Stage<I>, N: Push<S::Out>> Push<I> for Linked<S, N, I> {
    #[inline]
    fn push(&mut self, value: I, timestamp: Timestamp) -> OperatorResult<()> {
        self.logic.element(value, timestamp, &mut self.next)
    }

    #[inline]
    fn push_all(
        &mut self,
        values: impl Iterator<Item = I>,
        timestamps: Vec<Timestamp>,
    ) -> OperatorResult<()> {
        self.logic.elements(values, timestamps, &mut self.next)
    }
}
