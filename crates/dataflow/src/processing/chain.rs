//! Operator chains: each operator calls the next directly on the same thread, with no channel between them.
//! The input of a [paced](crate::processing::pacing) operator goes to its queue instead.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use super::alarm::TimerAlarm;
use super::pacing::queue::{InputQueue, QueuedRows, Slice, TaskStatus, Work};
use super::pacing::rejoin::{PartialOutput, SliceOutput};
use super::pacing::{SliceCost, with_deadline};
use crate::api::interrupt;
use crate::api::node::OperatorNode;
use crate::api::operator::{Operator, OperatorContext, Output};
use crate::base::error::OperatorResult;
use crate::base::ids::CheckpointId;
use crate::base::monotonic;
use crate::base::time::{Clock, Timestamp};
use crate::data::batch::Batch;
use crate::data::live_config::ConfigSnapshot;
use crate::monitoring::calls::{CallPurpose, CallSite};
use crate::monitoring::metrics::{ChainedMetrics, TaskMetrics};
use crate::snapshot::state::SnapshotFn;

/// An operator in a chain, with the uid under which its state is stored.
pub(crate) struct ChainLink<I, O> {
    pub(crate) uid: String,
    /// The uids of the operators that are fused into this operator.
    pub(crate) parts: Vec<String>,
    pub(crate) operator: Box<dyn Operator<I, O>>,
    /// The operator's own metrics. `None` for the first operator of a task.
    pub(crate) metrics: Option<Arc<ChainedMetrics>>,
    /// The task's metrics, and the operator's index in the task.
    pub(crate) task_metrics_and_index: (Arc<TaskMetrics>, u16),
    /// Tracks the operator's next processing-time timer.
    pub(crate) alarm: TimerAlarm,
    /// The input queue of a paced operator.
    pub(crate) queue: Option<InputQueue<I>>,
    pub(crate) partial_output: PartialOutput<O>,
    /// Whether the operator yielded before it had fired all due processing-time timers.
    pub(crate) has_interrupted_timers: bool,
    /// Whether this is the head operator, whose input counts as the input of the task.
    pub(crate) is_head: bool,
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
            task_metrics_and_index: (context.metrics.clone(), context.metrics.place_of(&node.uid)),
            alarm: TimerAlarm::default(),
            queue: None,
            partial_output: PartialOutput::default(),
            has_interrupted_timers: false,
            is_head: false,
        })
    }

    /// Reuses the open operator for the subtask that `context` describes, after a rescale.
    pub(crate) fn reassign(mut self, context: &OperatorContext) -> OperatorResult<Self> {
        self.operator.reassign(context)?;
        self.operator.on_config(&context.config)?;
        self.metrics = context.metrics.of_chained(&self.uid);
        self.task_metrics_and_index = (context.metrics.clone(), context.metrics.place_of(&self.uid));
        Ok(self)
    }

    /// Records that the operator is about to be called. Returns the previous call site.
    pub(crate) fn enter(&self, purpose: CallPurpose) -> CallSite {
        self.task_metrics_and_index.0.calls.enter(self.task_metrics_and_index.1, purpose)
    }

    /// Records that control has returned to the caller.
    pub(crate) fn leave(&self, caller: CallSite) {
        self.task_metrics_and_index.0.calls.back_to(caller);
    }

    /// Records the input watermark, and enters the operator.
    fn enter_with_watermark(&self, watermark: Timestamp) -> CallSite {
        if let Some(metrics) = &self.metrics {
            metrics.current_input_watermark.set(watermark);
        }
        self.enter(CallPurpose::Time)
    }

    /// Milliseconds until the operator's next timer.
    pub(crate) fn remaining_ms(&mut self, clock: &dyn Clock) -> Option<i64> {
        self.alarm.remaining_ms(self.operator.next_processing_time(), clock)
    }

    /// Adds the operator's uids to `into`, if the operator can retain its state when it is reassigned.
    pub(crate) fn collect_reusable_uids(&self, into: &mut BTreeSet<String>) {
        if self.operator.is_reassignable() {
            into.insert(self.uid.clone());
            into.extend(self.parts.iter().cloned());
        }
    }
}

impl<I: QueuedRows, O: Batch> ChainLink<I, O> {
    pub(crate) fn has_queued_input(&self) -> bool {
        self.queue.as_ref().is_some_and(|queue| !queue.is_empty())
    }

    pub(crate) fn has_full_queue(&self) -> bool {
        self.queue.as_ref().is_some_and(InputQueue::is_full)
    }

    pub(crate) fn snapshot_queue(&self, task: TaskStatus) -> Option<(String, SnapshotFn)> {
        self.queue.as_ref()?.snapshot(&self.uid, task)
    }

    /// Processes or queues a batch.
    pub(crate) fn on_batch(&mut self, input: usize, batch: I, out: &mut dyn Output<O>) -> OperatorResult<()> {
        let Some(queue) = &mut self.queue else { return self.process_batch(input, batch, out) };
        queue.push_batch(input, batch);
        // Process queued input until the queue has room. The head operator skips this, because the task stops
        // reading while that queue is full.
        while !self.is_head && self.has_full_queue() {
            interrupt::check()?;
            self.serve_queue(out)?;
        }
        Ok(())
    }

    fn process_batch(&mut self, input: usize, batch: I, out: &mut dyn Output<O>) -> OperatorResult<()> {
        if self.is_head {
            self.task_metrics_and_index.0.num_records_in.add(batch.num_rows() as u64);
            self.task_metrics_and_index.0.num_bytes_in.add(batch.num_bytes() as u64);
        }
        if let Some(metrics) = &self.metrics {
            metrics.num_records_in.add(batch.num_rows() as u64);
        }

        let caller = self.enter(CallPurpose::Rows);
        self.operator.on_batch(input, batch, out)?;
        self.leave(caller);
        Ok(())
    }

    /// Processes and forwards a watermark, or queues it.
    pub(crate) fn on_watermark(
        &mut self,
        watermark: Timestamp,
        out: &mut dyn Output<O>,
    ) -> OperatorResult<()> {
        if let Some(queue) = &mut self.queue {
            queue.push_watermark(watermark);
            return Ok(());
        }
        let caller = self.enter_with_watermark(watermark);
        let forward = self.operator.on_watermark(watermark, out)?;
        out.watermark(forward)?;
        self.leave(caller);
        Ok(())
    }

    /// Processes the next slice or watermark of the queue. Returns whether the call completed an output
    /// batch.
    pub(crate) fn serve_queue(&mut self, out: &mut dyn Output<O>) -> OperatorResult<bool> {
        let watermark = match self.queue.as_mut().and_then(InputQueue::next_work) {
            None => return Ok(false),
            Some(Work::Slice(slice)) => return self.process_slice(slice, out),
            Some(Work::Watermark(watermark)) => watermark,
        };

        let caller = self.enter_with_watermark(watermark);
        let (forward, has_yielded) = with_deadline(|| self.operator.on_watermark(watermark, out));
        let forward = forward?;
        if !has_yielded && let Some(queue) = &mut self.queue {
            queue.finish_watermark(watermark);
            out.watermark(forward)?;
        }
        self.leave(caller);
        Ok(false)
    }

    fn process_slice(&mut self, slice: Slice<I>, out: &mut dyn Output<O>) -> OperatorResult<bool> {
        let Slice { input, batch, is_first, is_last } = slice;
        let rows = batch.num_rows();
        let mut partial_output = std::mem::take(&mut self.partial_output);
        let partial = if is_first && is_last { None } else { Some(&mut partial_output) };
        let mut slice_output = SliceOutput { partial, out, rows: 0 };

        let started_at = monotonic::now();
        self.process_batch(input, batch, &mut slice_output)?;
        let now = monotonic::now();
        if let Some(queue) = &mut self.queue {
            let cost = SliceCost { rows, output_rows: slice_output.rows, elapsed: now - started_at };
            queue.finish_slice(input, cost, self.is_head && !self.operator.wants_input());
        }

        let ends_batch = is_last || partial_output.is_overdue(now);
        if ends_batch {
            partial_output.release(out)?;
        }
        self.partial_output = partial_output;
        Ok(ends_batch)
    }

    /// Processes queued input until the queue is empty or the deadline passes.
    fn drain_queue(&mut self, deadline: Option<Instant>, out: &mut dyn Output<O>) -> OperatorResult<()> {
        while self.has_queued_input() && deadline.is_none_or(|deadline| monotonic::now() < deadline) {
            interrupt::check()?;
            self.serve_queue(out)?;
        }
        Ok(())
    }

    /// Fires the processing-time timers that are due. Returns whether there were any.
    pub(crate) fn on_timers(&mut self, clock: &dyn Clock, out: &mut dyn Output<O>) -> OperatorResult<bool> {
        self.has_interrupted_timers = false;
        let Some(now_ms) = self.alarm.firing_time(self.operator.next_processing_time(), clock) else {
            return Ok(false);
        };
        self.enter(CallPurpose::Time);
        if self.queue.is_none() {
            return self.operator.on_processing_time(now_ms, out).map(|()| true);
        }

        self.partial_output.release(out)?;
        let (result, has_yielded) = with_deadline(|| self.operator.on_processing_time(now_ms, out));
        self.has_interrupted_timers = has_yielded;
        result.map(|()| true)
    }

    /// Emits all buffered output. `is_cut` says whether the input is a consistent cut, and the result whether the
    /// output is.
    pub(crate) fn flush(&mut self, is_cut: bool, out: &mut dyn Output<O>) -> OperatorResult<bool> {
        self.enter(CallPurpose::Checkpoint);
        self.partial_output.release(out)?;
        self.operator.flush(out)?;

        let is_cut = is_cut && !self.has_queued_input();
        if is_cut && self.operator.waits_for_cuts() {
            self.operator.on_consistent_cut(out)?;
        }
        Ok(is_cut)
    }
}

/// Passes an operator's output to the rest of its chain.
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
            Some((first, rest)) => first.on_batch(0, batch, &mut ChainOutput { rest, out: self.out }),
        }
    }

    fn emit_past(&mut self, skipped: usize, batch: O) -> OperatorResult<()> {
        ChainOutput { rest: &mut self.rest[skipped..], out: self.out }.emit(batch)
    }

    fn watermark(&mut self, watermark: Timestamp) -> OperatorResult<()> {
        match self.rest.split_first_mut() {
            None => self.out.watermark(watermark),
            Some((first, rest)) => first.on_watermark(watermark, &mut ChainOutput { rest, out: self.out }),
        }
    }
}

/// The operators of a chain whose input and output have the same batch type.
pub(crate) struct Chain<O>(pub(crate) Vec<ChainLink<O, O>>);

impl<O: Batch> Chain<O> {
    /// Calls `step` on each operator in order. `step` receives the operator's index in the task (the head is
    /// 0), and an output that feeds the rest of the chain.
    fn for_each_operator(
        &mut self,
        out: &mut dyn Output<O>,
        mut step: impl FnMut(usize, &mut ChainLink<O, O>, &mut ChainOutput<'_, O>) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        for i in 0..self.0.len() {
            let (head, rest) = self.0.split_at_mut(i + 1);
            step(i + 1, &mut head[i], &mut ChainOutput { rest, out })?;
        }
        Ok(())
    }

    pub(crate) fn tail<'a>(&'a mut self, out: &'a mut dyn Output<O>) -> ChainOutput<'a, O> {
        ChainOutput { rest: &mut self.0, out }
    }

    /// Milliseconds until the next timer of any operator whose index is at least `first`.
    pub(crate) fn remaining_ms(&mut self, first: usize, clock: &dyn Clock) -> Option<i64> {
        self.0.iter_mut().skip(first.saturating_sub(1)).filter_map(|link| link.remaining_ms(clock)).min()
    }

    /// Fires the due timers of the operators whose index is at least `first`. Returns whether any timer
    /// fired.
    pub(crate) fn on_timers(
        &mut self,
        first: usize,
        clock: &dyn Clock,
        out: &mut dyn Output<O>,
    ) -> OperatorResult<bool> {
        let mut has_fired = false;
        self.for_each_operator(out, |index, link, tail| {
            has_fired |= index >= first && link.on_timers(clock, tail)?;
            Ok(())
        })?;
        Ok(has_fired)
    }

    /// Flushes all operators. An operator whose index is at least `first_served` processes its queue before
    /// the flush, until the deadline. Returns whether the output is a consistent cut.
    pub(crate) fn flush(
        &mut self,
        first_served: usize,
        deadline: Option<Instant>,
        mut is_cut: bool,
        out: &mut dyn Output<O>,
    ) -> OperatorResult<bool> {
        self.for_each_operator(out, |index, link, tail| {
            if index >= first_served {
                link.drain_queue(deadline, tail)?;
            }
            is_cut = link.flush(is_cut, tail)?;
            Ok(())
        })?;
        Ok(is_cut)
    }

    /// Flushes the operators at a transaction boundary, up to one that waits for it. A sink's writer would
    /// otherwise start a new file each time.
    pub(crate) fn flush_at_boundary(&mut self, out: &mut dyn Output<O>) -> OperatorResult<()> {
        let mut is_delivered = false;
        self.for_each_operator(out, |_, link, tail| {
            if !is_delivered {
                link.drain_queue(None, tail)?;
                link.flush(true, tail)?;
                is_delivered = link.operator.waits_for_cuts();
            }
            Ok(())
        })
    }

    pub(crate) fn before_stop(&mut self, out: &mut dyn Output<O>) -> OperatorResult<()> {
        self.for_each_operator(out, |_, link, tail| {
            link.drain_queue(None, tail)?;
            link.enter(CallPurpose::Checkpoint);
            link.operator.before_stop(tail)
        })
    }

    pub(crate) fn finish(&mut self, out: &mut dyn Output<O>) -> OperatorResult<()> {
        self.for_each_operator(out, |_, link, tail| {
            link.drain_queue(None, tail)?;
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
