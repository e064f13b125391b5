//! Operator chains: each operator calls the next directly on the same thread, with no channel between them.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::alarm::TimerAlarm;
use crate::batch::Batch;
use crate::calls::{CallPurpose, CallSite};
use crate::element::CheckpointId;
use crate::error::OperatorResult;
use crate::graph::OperatorNode;
use crate::interrupt;
use crate::live_config::ConfigSnapshot;
use crate::metrics::{ChainedMetrics, TaskMetrics};
use crate::operator::{Operator, OperatorContext, Output};
use crate::state::SnapshotFn;
use crate::time::{Clock, Timestamp};

/// An operator in a chain, with the uid under which its state is stored.
pub(crate) struct ChainLink<I, O> {
    pub(crate) uid: String,
    /// Ids of the operators that are fused into it.
    pub(crate) parts: Vec<String>,
    pub(crate) operator: Box<dyn Operator<I, O>>,
    /// The operator's own metrics. `None` for the first operator of a task.
    pub(crate) metrics: Option<Arc<ChainedMetrics>>,
    /// The task's metrics, and the operator's index in the task.
    pub(crate) task: (Arc<TaskMetrics>, u16),
    /// Tracks the operator's next processing-time timer.
    pub(crate) alarm: TimerAlarm,
}

impl<I, O> ChainLink<I, O> {
    /// Creates and opens the operator.
    pub(crate) fn open(node: &OperatorNode<I, O>, context: &OperatorContext) -> OperatorResult<Self> {
        let mut operator = (node.factory)();
        operator.open(context)?;
        operator.on_config(&context.config)?;
        let metrics = context.metrics.of_chained(&node.uid);
        Ok(Self {
            uid: node.uid.clone(),
            parts: node.parts.clone(),
            operator,
            metrics,
            task: (context.metrics.clone(), context.metrics.place_of(&node.uid)),
            alarm: TimerAlarm::default(),
        })
    }

    /// Reuses the operator as another subtask.
    pub(crate) fn reassign(mut self, context: &OperatorContext) -> OperatorResult<Self> {
        self.operator.reassign(context)?;
        self.operator.on_config(&context.config)?;
        self.metrics = context.metrics.of_chained(&self.uid);
        self.task = (context.metrics.clone(), context.metrics.place_of(&self.uid));
        Ok(self)
    }

    /// Records that the operator is about to be called. Returns the previous call site.
    pub(crate) fn enter(&self, purpose: CallPurpose) -> CallSite {
        self.task.0.calls.enter(self.task.1, purpose)
    }

    /// Records that control has returned to the caller.
    pub(crate) fn leave(&self, to: CallSite) {
        self.task.0.calls.back_to(to);
    }

    /// Counts the rows of an input batch, and enters the operator.
    pub(crate) fn count(&self, rows: usize) -> CallSite {
        if let Some(metrics) = &self.metrics {
            metrics.num_records_in.add(rows as u64);
        }
        self.enter(CallPurpose::Rows)
    }

    /// Records the input watermark, and enters the operator.
    pub(crate) fn note_watermark(&self, watermark: Timestamp) -> CallSite {
        if let Some(metrics) = &self.metrics {
            metrics.current_input_watermark.set(watermark);
        }
        self.enter(CallPurpose::Time)
    }

    /// Milliseconds until its next timer.
    pub(crate) fn left_ms(&mut self, clock: &dyn Clock) -> Option<i64> {
        self.alarm.left_ms(self.operator.next_processing_time(), clock)
    }

    /// Returns the processing time to pass to the operator, if a timer is due.
    pub(crate) fn timer_fires(&mut self, clock: &dyn Clock) -> Option<Timestamp> {
        let fires = self.alarm.fires(self.operator.next_processing_time(), clock)?;
        self.enter(CallPurpose::Time);
        Some(fires)
    }

    /// Adds the uids whose state the operator can retain when it is reassigned.
    pub(crate) fn collect_reusable_uids(&self, into: &mut BTreeSet<String>) {
        if self.operator.is_reassignable() {
            into.insert(self.uid.clone());
            into.extend(self.parts.iter().cloned());
        }
    }
}

/// Passes what an operator emits to the rest of its chain.
pub(crate) struct ChainOutput<'a, O> {
    pub(crate) rest: &'a mut [ChainLink<O, O>],
    pub(crate) out: &'a mut dyn Output<O>,
}

impl<O: Batch> Output<O> for ChainOutput<'_, O> {
    fn emit(&mut self, batch: O) -> OperatorResult<()> {
        interrupt::check()?;
        if batch.num_rows() == 0 {
            return Ok(());
        }
        match self.rest.split_first_mut() {
            None => self.out.emit(batch),
            Some((first, rest)) => {
                let from = first.count(batch.num_rows());
                first.operator.on_batch(0, batch, &mut ChainOutput { rest, out: self.out })?;
                first.leave(from);
                Ok(())
            }
        }
    }

    fn watermark(&mut self, watermark: Timestamp) -> OperatorResult<()> {
        match self.rest.split_first_mut() {
            None => self.out.watermark(watermark),
            Some((first, rest)) => {
                let from = first.note_watermark(watermark);
                let mut tail = ChainOutput { rest, out: self.out };
                let forward = first.operator.on_watermark(watermark, &mut tail)?;
                tail.watermark(forward)?;
                first.leave(from);
                Ok(())
            }
        }
    }
}

/// The part of a chain in which the type does not change.
pub(crate) struct Chain<O>(pub(crate) Vec<ChainLink<O, O>>);

impl<O: Batch> Chain<O> {
    /// Calls `step` on each operator in order, with an output that feeds the rest of the chain.
    fn each(
        &mut self,
        out: &mut dyn Output<O>,
        mut step: impl FnMut(&mut ChainLink<O, O>, &mut ChainOutput<'_, O>) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        for i in 0..self.0.len() {
            let (head, rest) = self.0.split_at_mut(i + 1);
            step(&mut head[i], &mut ChainOutput { rest, out })?;
        }
        Ok(())
    }

    pub(crate) fn tail<'a>(&'a mut self, out: &'a mut dyn Output<O>) -> ChainOutput<'a, O> {
        ChainOutput { rest: &mut self.0, out }
    }

    /// Returns the watermark to forward.
    pub(crate) fn on_watermark(
        &mut self,
        watermark: Timestamp,
        out: &mut dyn Output<O>,
    ) -> OperatorResult<Timestamp> {
        let mut forward = watermark;
        self.each(out, |link, tail| {
            link.note_watermark(forward);
            forward = link.operator.on_watermark(forward, tail)?;
            Ok(())
        })?;
        Ok(forward)
    }

    /// Milliseconds until the next timer.
    pub(crate) fn left_ms(&mut self, clock: &dyn Clock) -> Option<i64> {
        self.0.iter_mut().filter_map(|link| link.left_ms(clock)).min()
    }

    /// Fires the timers that are due.
    /// Returns whether a timer has fired.
    pub(crate) fn on_timers(&mut self, clock: &dyn Clock, out: &mut dyn Output<O>) -> OperatorResult<bool> {
        let mut has_fired = false;
        self.each(out, |link, tail| match link.timer_fires(clock) {
            Some(now_ms) => {
                has_fired = true;
                link.operator.on_processing_time(now_ms, tail)
            }
            None => Ok(()),
        })?;
        Ok(has_fired)
    }

    pub(crate) fn flush(&mut self, out: &mut dyn Output<O>) -> OperatorResult<()> {
        self.each(out, |link, tail| {
            link.enter(CallPurpose::Checkpoint);
            link.operator.flush(tail)
        })
    }

    pub(crate) fn before_stop(&mut self, out: &mut dyn Output<O>) -> OperatorResult<()> {
        self.each(out, |link, tail| {
            link.enter(CallPurpose::Checkpoint);
            link.operator.before_stop(tail)
        })
    }

    pub(crate) fn finish(&mut self, out: &mut dyn Output<O>) -> OperatorResult<()> {
        self.each(out, |link, tail| {
            link.enter(CallPurpose::Time);
            link.operator.finish(tail)
        })
    }

    pub(crate) fn builds_on(&mut self, checkpoint: CheckpointId) {
        self.0.iter_mut().for_each(|link| link.operator.builds_on(checkpoint));
    }

    pub(crate) fn snapshot(
        &mut self,
        checkpoint: CheckpointId,
        into: &mut Vec<(String, SnapshotFn)>,
    ) -> OperatorResult<()> {
        self.0.iter_mut().try_for_each(|link| {
            link.enter(CallPurpose::Checkpoint);
            link.operator.snapshot_parts(&link.uid, checkpoint, into)
        })
    }

    pub(crate) fn on_config(&mut self, config: &Arc<ConfigSnapshot>) -> OperatorResult<()> {
        self.0.iter_mut().try_for_each(|link| link.operator.on_config(config))
    }

    pub(crate) fn on_checkpoint_complete(&mut self, checkpoint: CheckpointId) -> OperatorResult<()> {
        self.0.iter_mut().try_for_each(|link| {
            link.enter(CallPurpose::Commit);
            link.operator.on_checkpoint_complete(checkpoint)
        })
    }
}
