//! A task's part in [pacing](crate::processing::pacing): which input queue is processed next, and when a
//! barrier is forwarded.
//!
//! Operators are numbered from 0, the head. Invariant: the task reads no input while it holds a barrier.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::{TaskCore, WaitFor};
use crate::base::error::OperatorResult;
use crate::base::ids::CheckpointId;
use crate::base::monotonic;
use crate::data::batch::Batch;
use crate::data::element::{Barrier, BarrierKind};
use crate::processing::chain::ChainOutput;
use crate::processing::pacing::Position;
use crate::processing::pacing::queue::{InputQueue, QueuedRows, TaskStatus};
use crate::snapshot::state::SnapshotFn;

/// For this long after the aligned timeout, a task only reads ahead and does not process its queues. Reading
/// has short gaps, such as a credit's round trip, and processing a slice in each gap would delay the barrier.
const READ_AHEAD_PERIOD: Duration = Duration::from_secs(2);

/// Each element that the task reads extends the period to at least this long after it, because a slow call
/// upstream can hold the barrier until the period is over. The extension is shorter than a slice, so a task
/// still processes its queues while a producer only trickles its output.
const READ_AHEAD_EXTENSION: Duration = Duration::from_millis(100);

/// An overtaking barrier skips the transaction boundaries before it, so lasting backpressure would starve a sink
/// that waits for one. Every n-th checkpoint then stays aligned. Its id selects it, so that all tasks agree.
const ALIGNED_CHECKPOINT_PERIOD: CheckpointId = 4;

/// A barrier that has reached the task, with the state captured on its arrival.
pub(in crate::task) struct ArrivedBarrier {
    pub(in crate::task) barrier: Barrier,
    pub(in crate::task) alignment_duration: Duration,
    /// Whether the barrier falls within a transaction or snapshot of a database.
    pub(in crate::task) is_torn: bool,
    /// The task's own state, such as its splits.
    pub(in crate::task) state: Vec<(String, SnapshotFn)>,
    /// Reported only for a rescale barrier.
    pub(in crate::task) reusable_uids: BTreeSet<String>,
}

/// The barriers that a task expects, or has not passed on yet.
#[derive(Default)]
pub(super) struct PendingBarriers {
    arrived: VecDeque<ArrivedBarrier>,
    /// The latest checkpoint that was announced or aborted.
    latest_checkpoint: CheckpointId,
    /// When the announced barrier starts to overtake queued rows. `None` if it must stay aligned, or was
    /// already forwarded.
    overtake_at: Option<Instant>,
    /// Whether an announced barrier must stay aligned, and so waits for all queued rows.
    expects_aligned_barrier: bool,
    /// The end of the [`READ_AHEAD_PERIOD`] that begins at `overtake_at`.
    read_ahead_until: Option<Instant>,
    /// Whether `overtake_at` had passed when the current step began.
    is_overdue: bool,
    /// Whether the current step began within the [`READ_AHEAD_PERIOD`].
    is_in_read_ahead_period: bool,
    /// Whether the task was backpressured for so long that any free capacity may only result from its
    /// consumers' read-ahead. Processing its queues would then just move the rows into downstream queues, and
    /// a join in between would multiply them.
    is_throttled: bool,
}

impl PendingBarriers {
    /// When a waiting task must wake: at the aligned timeout, and at the end of the read-ahead period.
    pub(super) fn wake_at(&self) -> Option<Instant> {
        if self.is_in_read_ahead_period {
            return self.read_ahead_until;
        }
        if self.is_overdue { None } else { self.overtake_at }
    }

    /// Ends the aligned timeout of the checkpoints up to this one.
    fn close(&mut self, checkpoint: CheckpointId) {
        if checkpoint >= self.latest_checkpoint {
            *self = Self {
                arrived: std::mem::take(&mut self.arrived),
                latest_checkpoint: checkpoint,
                ..Self::default()
            };
        }
    }
}

impl<I: QueuedRows, O: Batch> TaskCore<I, O> {
    /// The chain index of the last operator that has queued input.
    pub(super) fn last_operator_with_queued_input(&self) -> Option<usize> {
        let in_chain = self.chain.0.iter().rposition(|link| link.has_queued_input());
        in_chain.map(|index| index + 1).or_else(|| self.head.has_queued_input().then_some(0))
    }

    /// Whether the task must call [`Self::serve_queues`] instead of reading input.
    pub(in crate::task) fn has_queued_work(&self) -> bool {
        self.last_operator_with_queued_input().is_some() || self.holds_barrier()
    }

    pub(in crate::task) fn holds_barrier(&self) -> bool {
        !self.barriers.arrived.is_empty()
    }

    pub(in crate::task) fn is_fenced(&self) -> bool {
        self.pacing.fence.is_some()
    }

    pub(in crate::task) fn move_fence(&mut self, fence: Option<Position>) {
        self.pacing.fence = fence;
    }

    /// The number of this task's operators that the [fence](crate::graph::fence) holds.
    pub(super) fn fenced_operator_count(&self) -> usize {
        match self.pacing.fence {
            Some((vertex, _)) if vertex > self.id.vertex => self.chain.0.len() + 1,
            // The fence's index counts the source itself if a separate head operator follows it, so subtract
            // the source.
            Some((vertex, index)) if vertex == self.id.vertex => {
                index - usize::from(self.pacing.is_source && !self.head.uid.is_empty())
            }
            _ => 0,
        }
    }

    /// The chain index of the first operator whose timers may fire. Like input, timers wait for the
    /// downstream queues to drain. The exception is a head operator that must fire its timers before it can
    /// accept a barrier.
    pub(super) fn first_timer_operator(&self) -> usize {
        match self.last_operator_with_queued_input() {
            Some(last) if self.wants_input() => last.max(self.fenced_operator_count()),
            _ => self.fenced_operator_count(),
        }
    }

    /// Whether a barrier of this kind and configuration may leave rows in the queues.
    pub(super) fn may_overtake(&self, barrier: &Barrier) -> bool {
        let changes_config = !Arc::ptr_eq(&barrier.config, &self.config) && barrier.config != self.config;
        match barrier.kind {
            BarrierKind::Final | BarrierKind::Savepoint | BarrierKind::Stop { .. } => false,
            _ if self.is_fenced() => true,
            _ if changes_config => self.pacing.allows_overtaking && !self.pacing.aligns_config_changes,
            BarrierKind::Reconfigure => false,
            BarrierKind::Checkpoint if self.owes_cut(barrier.checkpoint) => false,
            BarrierKind::Checkpoint | BarrierKind::Rescale => self.pacing.allows_overtaking,
        }
    }

    fn owes_cut(&self, checkpoint: CheckpointId) -> bool {
        checkpoint.is_multiple_of(ALIGNED_CHECKPOINT_PERIOD)
            && self
                .hurried_checkpoint
                .is_some_and(|hurried| checkpoint <= hurried + ALIGNED_CHECKPOINT_PERIOD)
    }

    /// Whether a barrier may overtake only the rows of one cut. Fenced rows can only be overtaken.
    pub(in crate::task) fn preserves_cuts(&self) -> bool {
        self.pacing.preserves_cuts && !self.is_fenced()
    }

    /// Makes the announced barrier wait for all queued rows.
    pub(in crate::task) fn keep_barrier_aligned(&mut self) {
        self.barriers.close(self.barriers.latest_checkpoint);
        self.barriers.expects_aligned_barrier = true;
    }

    /// Whether a source must not wait for further input before the announced barrier.
    pub(in crate::task) fn is_barrier_urgent(&self) -> bool {
        self.is_fenced()
            || self.barriers.is_throttled
            || (self.barriers.is_overdue && self.last_operator_with_queued_input().is_some())
    }

    /// Starts the aligned timeout of a checkpoint, unless it was already announced or aborted.
    pub(in crate::task) fn announce(&mut self, barrier: &Barrier) {
        if barrier.checkpoint > self.barriers.latest_checkpoint {
            self.barriers.close(barrier.checkpoint);
            self.barriers.overtake_at =
                self.may_overtake(barrier).then(|| monotonic::now() + self.pacing.aligned_timeout);
            self.barriers.expects_aligned_barrier = self.barriers.overtake_at.is_none();
            self.barriers.read_ahead_until = self.barriers.overtake_at.map(|at| at + READ_AHEAD_PERIOD);
        }
    }

    /// Drops the barriers up to `checkpoint`. Returns whether one of them was for a rescale.
    pub(in crate::task) fn abort_barriers(&mut self, checkpoint: CheckpointId) -> bool {
        self.barriers.close(checkpoint);
        let arrived = &mut self.barriers.arrived;
        let count = arrived.partition_point(|arrived| arrived.barrier.checkpoint <= checkpoint);
        arrived.drain(..count).any(|aborted| aborted.barrier.kind == BarrierKind::Rescale)
    }

    /// Updates whether the announced barrier is overdue, and whether the task is throttled. Called at the
    /// start of each step.
    pub(super) fn check_aligned_timeout(&mut self, was_backpressured: bool) {
        let Some(overtake_at) = self.barriers.overtake_at else { return };
        let now = monotonic::now();
        self.barriers.is_overdue = overtake_at <= now;
        // The barrier may stay aligned upstream, so the task must not pause for it.
        if self.preserves_cuts() {
            return;
        }

        self.barriers.is_in_read_ahead_period =
            self.barriers.is_overdue && self.barriers.read_ahead_until.is_some_and(|until| now < until);
        // Allow a margin, because the consumers' aligned timeouts may expire a little earlier.
        self.barriers.is_throttled |=
            was_backpressured && overtake_at <= now + self.pacing.aligned_timeout / 2;
    }

    /// Whether a checkpoint can complete without draining the queues. Outside a fence, it cannot if an
    /// operator declines the checkpoint, because that operator may be waiting for a queued row.
    fn can_store_queues(&self) -> bool {
        self.head.queue.as_ref().is_none_or(InputQueue::is_storable)
            && (self.is_fenced() || !(self.declines_checkpoint() || self.errors.has_pending()))
    }

    fn has_full_queue(&self) -> bool {
        self.head.has_full_queue() || self.chain.0.iter().any(|link| link.has_full_queue())
    }

    /// Whether the task reads its channels before it does any other work, to reach an overdue barrier.
    pub(in crate::task) fn reads_ahead(&self) -> bool {
        (self.last_operator_with_queued_input().is_some() || self.head.has_interrupted_timers)
            && self.barriers.is_overdue
            && !self.holds_barrier()
            && !self.has_full_queue()
            && self.wants_input()
    }

    /// Applies the [`READ_AHEAD_EXTENSION`] after an element was read.
    pub(in crate::task) fn extend_read_ahead_period(&mut self) {
        if let Some(until) = &mut self.barriers.read_ahead_until {
            *until = (*until).max(monotonic::now() + READ_AHEAD_EXTENSION);
        }
    }

    /// Forwards a barrier, now or in a later step.
    pub(in crate::task) fn on_barrier(&mut self, arrived: ArrivedBarrier) -> OperatorResult<()> {
        self.announce(&arrived.barrier);
        self.barriers.arrived.push_back(arrived);
        self.pass_ready_barriers()
    }

    fn is_barrier_ready(&self) -> bool {
        let Some(ArrivedBarrier { barrier, .. }) = self.barriers.arrived.front() else { return false };
        // Hold a barrier from a channel until the head operator accepts input, as a task without a queue
        // does.
        if self.head.queue.is_some() && !self.pacing.is_source && !self.wants_input() {
            return false;
        }
        self.last_operator_with_queued_input().is_none()
            || (self.barriers.is_overdue && self.may_overtake(barrier) && self.can_store_queues())
    }

    pub(in crate::task) fn pass_ready_barriers(&mut self) -> OperatorResult<()> {
        while self.is_barrier_ready()
            && let Some(arrived) = self.barriers.arrived.pop_front()
        {
            let checkpoint = arrived.barrier.checkpoint;
            self.pass_barrier(arrived)?;
            self.barriers.close(checkpoint);
        }
        Ok(())
    }

    pub(super) fn snapshot_queues(&self, into: &mut Vec<(String, SnapshotFn)>) {
        let status = TaskStatus { is_idle: self.is_idle, is_fenced: self.is_fenced() };
        into.extend(self.head.snapshot_queue(status));
        into.extend(self.chain.0.iter().filter_map(|link| link.snapshot_queue(status)));
    }

    /// The chain index of the operator whose queue can be processed now.
    fn next_queue_to_serve(&self) -> Option<usize> {
        let index =
            self.last_operator_with_queued_input().filter(|index| *index >= self.fenced_operator_count())?;
        let is_paused = self.barriers.is_throttled || self.barriers.is_in_read_ahead_period;
        let is_throttled = is_paused && self.can_store_queues() && !self.has_full_queue();
        let is_accepted = index > 0 || (self.wants_input() && !self.head_waits_for_checkpoint());
        (!is_throttled && is_accepted).then_some(index)
    }

    /// Whether the head operator is [full](crate::api::operator::Operator::is_full), and a barrier can reach it
    /// without its processing a queued row.
    fn head_waits_for_checkpoint(&self) -> bool {
        if !self.head.operator.is_full() {
            return false;
        }

        let is_barrier_blocked = self.barriers.expects_aligned_barrier
            || self.barriers.arrived.front().is_some_and(|arrived| !self.may_overtake(&arrived.barrier))
            || (self.barriers.is_overdue && self.has_full_queue() && !self.holds_barrier())
            || (self.barriers.overtake_at.is_some() && !self.can_store_queues());
        !is_barrier_blocked
    }

    /// Whether the next step can serve a queue or pass a barrier, if there is room.
    pub(super) fn has_runnable_work(&self) -> bool {
        self.next_queue_to_serve().is_some() || self.is_barrier_ready()
    }

    /// Fires timers, and processes one slice or watermark. If the task cannot do that now, returns the reason
    /// to wait.
    pub(in crate::task) fn serve_queues(&mut self) -> OperatorResult<Option<WaitFor>> {
        // Choose the queue before firing timers, whose output could otherwise starve it.
        let index = self.next_queue_to_serve();
        let wanted_input = self.wants_input();
        self.before_input()?;

        match index {
            None if wanted_input => return Ok(Some(WaitFor::Input)),
            None => return Ok((!self.wants_input()).then_some(WaitFor::Response)),
            Some(0) if !self.wants_input() => {}
            Some(0) => {
                if self.head.serve_queue(&mut self.chain.tail(&mut self.out))? {
                    self.take_watermark()?;
                }
            }
            Some(index) => {
                let (served, rest) = self.chain.0.split_at_mut(index);
                served[index - 1].serve_queue(&mut ChainOutput { rest, out: &mut self.out })?;
            }
        }
        self.note_change();
        self.wait_tracker.on_progress();
        Ok(None)
    }
}
