//! The part that source tasks and operator tasks have in common: their operator chain, their output, and the
//! single point at which they wait.

mod bad_rows;
mod queues;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arrow::array::RecordBatch;

pub(super) use self::queues::ArrivedBarrier;
use self::queues::PendingBarriers;
use super::mailbox::Mailbox;
use super::progress::ProgressReporter;
use crate::api::bad_rows::DEAD_LETTERS_TAG;
use crate::api::bad_rows::monitor::ErrorMonitor;
use crate::api::interrupt::wait_tracker::WaitTracker;
use crate::api::node::OperatorNode;
use crate::api::operator::Output as _;
use crate::api::side_output::{SideOutput, SideOutputs};
use crate::base::error::OperatorResult;
use crate::base::ids::{CheckpointId, TaskId};
use crate::base::monotonic;
use crate::base::time::{Clock, Timestamp};
use crate::data::batch::Batch;
use crate::data::element::{BarrierKind, Control};
use crate::data::live_config::ConfigSnapshot;
use crate::data::transaction_marker::TransactionMarker;
use crate::monitoring::calls::CallPurpose;
use crate::monitoring::idle_time::MeteredTask;
use crate::monitoring::metrics::{TaskActivity, TaskMetrics};
use crate::monitoring::stall::{Wait, WaitReason};
use crate::processing::chain::{Chain, ChainLink};
use crate::processing::output::TaskOutput;
use crate::processing::pacing::SLICE_TARGET;
use crate::processing::pacing::queue::QueuedRows;
use crate::processing::pacing::replay::InputDecoder;
use crate::snapshot::acknowledgement::SnapshotStatus;
use crate::snapshot::state::for_final_checkpoint;
use crate::task::{BarrierTimings, PacingSetup, Step, TaskEvent, TaskEvents, TaskSetup};

/// Maximum duration of one wait. A timer that is due later is checked again after this time.
const MAX_WAIT_MS: i64 = 3_600_000;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WaitFor {
    Input,
    /// Capacity in the output channels.
    Room,
    /// The slowest source of the task's watermark alignment group.
    Alignment,
    /// A response from an external system or a client. The head operator accepts no input until it arrives.
    Response,
    /// Mail only: the task is paused for a rescale.
    Mail,
}

/// A guard that tracks a task's activity time, and stops tracking when the task exits or panics.
struct ActivityGuard(Arc<TaskMetrics>);

impl ActivityGuard {
    fn begin(metrics: &Arc<TaskMetrics>) -> Self {
        metrics.turn_to(Some(TaskActivity::Busy));
        Self(metrics.clone())
    }
}

impl Drop for ActivityGuard {
    fn drop(&mut self) {
        self.0.turn_to(None);
    }
}

/// The operators of a task, handed over for reuse by another task.
pub(super) struct ReusedOperators<I, O> {
    head: ChainLink<I, O>,
    chain: Vec<ChainLink<O, O>>,
    /// The live configuration that the operators have.
    config: Arc<ConfigSnapshot>,
}

/// A task's operator chain, output and runtime context.
pub(super) struct TaskCore<I, O> {
    pub(super) id: TaskId,
    pub(super) mailbox: Arc<Mailbox>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) metrics: Arc<TaskMetrics>,
    pub(super) metered: MeteredTask,
    pub(super) finished: bool,
    pub(super) wait_tracker: WaitTracker,
    /// Whether a source has a backlog. The source sets it before each barrier, and it is reported with the
    /// snapshot.
    pub(super) has_backlog: bool,
    pub(super) progress: ProgressReporter,
    tracks_activity: bool,
    aligns_transactions: bool,
    /// The latest checkpoint for which the task has given up a consistent cut, in order not to delay it.
    hurried_checkpoint: Option<CheckpointId>,
    /// Whether the task's state is unchanged since its last barrier, so that the next change must be reported
    /// to the executor.
    is_unchanged: bool,
    /// Whether the last status that was sent to the consumers was idle.
    is_idle: bool,
    /// Whether the input is idle, but the idle status is deferred so that it does not overtake queued rows.
    is_idle_deferred: bool,
    /// Whether the task's first element is deferred, because a queued watermark may still become that
    /// element.
    is_begin_deferred: bool,
    waiting_for: Option<WaitFor>,
    pacing: PacingSetup,
    barriers: PendingBarriers,
    errors: ErrorMonitor,
    dead_letters: Option<SideOutput<RecordBatch>>,
    events: TaskEvents,
    out: TaskOutput<O>,
    head: ChainLink<I, O>,
    chain: Chain<O>,
    /// Whether the restored checkpoint was taken after this task had finished.
    restored_finished: bool,
    _activity_guard: ActivityGuard,
    /// The current live configuration.
    config: Arc<ConfigSnapshot>,
}

impl<I: QueuedRows, O: Batch> TaskCore<I, O> {
    /// Opens the operators, reusing those in `reused` that retain state. `head` creates the first operator.
    pub(super) fn open(
        setup: &mut TaskSetup,
        side_outputs: &SideOutputs,
        reused: Option<ReusedOperators<I, O>>,
        head: impl FnOnce(&TaskSetup, Option<ChainLink<I, O>>) -> OperatorResult<ChainLink<I, O>>,
        rest: &[OperatorNode<O, O>],
    ) -> OperatorResult<Self> {
        let mut outputs = std::mem::take(&mut setup.outputs).into_iter();
        let edges = outputs.next().unwrap_or_default();
        let sides = setup.ports.iter().skip(1).zip(outputs);
        let sides = sides.filter_map(|(side, edges)| Some(side.as_ref()?(side_outputs, edges)));
        let out = TaskOutput::new(edges, sides.collect::<OperatorResult<_>>()?, setup.metrics.clone())?;

        let is_config_outdated = reused.as_ref().is_some_and(|reused| reused.config != setup.config);
        let (reused_head, reused_chain) = reused.map(|reused| (reused.head, reused.chain)).unzip();
        let mut reused_chain = reused_chain.unwrap_or_default();
        let open = |node: &OperatorNode<O, O>| {
            let found = reused_chain.iter().position(|link| link.uid == node.uid);
            let reused = found.map(|found| reused_chain.remove(found));
            setup.open_link(node, reused, side_outputs, &[InputDecoder::chained()], Vec::new())
        };
        let mut head = ChainLink { is_head: true, ..head(setup, reused_head)? };
        let mut chain = Chain(rest.iter().map(open).collect::<OperatorResult<_>>()?);
        if is_config_outdated {
            head.operator.on_config(&setup.config)?;
            chain.on_config(&setup.config)?;
        }

        Ok(Self {
            id: setup.id,
            mailbox: setup.mailbox.clone(),
            clock: setup.clock.clone(),
            metrics: setup.metrics.clone(),
            metered: MeteredTask::register(&setup.chain_id, setup.metrics.clone()),
            finished: false,
            wait_tracker: WaitTracker::default(),
            has_backlog: false,
            progress: std::mem::take(&mut setup.progress).opened(&setup.metrics),
            tracks_activity: setup.tracks_activity,
            aligns_transactions: setup.aligns_transactions,
            hurried_checkpoint: None,
            is_unchanged: false,
            is_idle: false,
            is_idle_deferred: false,
            is_begin_deferred: false,
            waiting_for: None,
            pacing: std::mem::take(&mut setup.pacing),
            barriers: PendingBarriers::default(),
            errors: setup.errors.clone(),
            dead_letters: side_outputs.get(DEAD_LETTERS_TAG),
            events: setup.events.clone(),
            out,
            head,
            chain,
            restored_finished: setup.restored_finished,
            _activity_guard: ActivityGuard::begin(&setup.metrics),
            config: setup.config.clone(),
        })
    }

    /// Reports an event to the executor.
    pub(super) fn report(&self, event: TaskEvent) {
        (self.events)(event);
    }

    /// Reports to the executor that the task's state may differ from its last snapshot, once per barrier.
    pub(super) fn note_change(&mut self) {
        if std::mem::take(&mut self.is_unchanged) {
            self.report(TaskEvent::Changed(self.id));
        }
    }

    /// The uids of the operators that can retain their keyed state when the task is reassigned.
    pub(super) fn reusable_uids(&self) -> BTreeSet<String> {
        let mut reusable_uids = BTreeSet::new();
        self.head.collect_reusable_uids(&mut reusable_uids);
        self.chain.0.iter().for_each(|link| link.collect_reusable_uids(&mut reusable_uids));
        reusable_uids
    }

    pub(super) fn into_operators(self) -> ReusedOperators<I, O> {
        ReusedOperators { head: self.head, chain: self.chain.0, config: self.config }
    }

    /// Sends small batches that wait to be coalesced.
    pub(super) fn flush(&mut self) -> OperatorResult<()> {
        self.out.flush()
    }

    pub(super) fn has_room(&self) -> bool {
        self.out.has_room()
    }

    /// Whether the head operator accepts input. This is always true for an operator that a
    /// [fence](crate::graph::fence) holds, which must accept barriers and receives no other input.
    pub(super) fn wants_input(&self) -> bool {
        self.head.operator.wants_input() || self.fenced_operator_count() > 0
    }

    pub(super) fn is_drained(&self) -> bool {
        self.head.operator.is_drained() && self.last_operator_with_queued_input().is_none()
    }

    pub(super) fn delays_end_of_input(&self) -> bool {
        self.head.operator.delays_end_of_input()
            || self.chain.0.iter().any(|link| link.operator.delays_end_of_input())
    }

    fn declines_checkpoint(&self) -> bool {
        self.head.operator.declines_checkpoint()
            || self.chain.0.iter().any(|link| link.operator.declines_checkpoint())
    }

    /// Ends a step with a wait, which lasts until the task is notified, its clock reaches `until`, or the
    /// buffer timeout expires.
    pub(super) fn wait(&mut self, reason: WaitFor, until: Option<Timestamp>) -> OperatorResult<Step> {
        match reason {
            WaitFor::Room => {
                self.wait_for_tasks(reason, until, |out| Wait::new(WaitReason::Capacity, out.full_channels()))
            }
            WaitFor::Alignment => {
                self.wait_for_tasks(reason, until, |_| Wait::new(WaitReason::Alignment, []))
            }
            WaitFor::Input | WaitFor::Response | WaitFor::Mail => {
                self.wait_tracker.on_progress();
                self.sleep(reason, until)
            }
        }
    }

    /// Like [`Self::wait`], for a wait on other tasks. `describe` is called only if the wait is long.
    pub(super) fn wait_for_tasks(
        &mut self,
        reason: WaitFor,
        until: Option<Timestamp>,
        describe: impl FnOnce(&TaskOutput<O>) -> Wait,
    ) -> OperatorResult<Step> {
        let Step::Wait(deadline) = self.sleep(reason, until)? else { return Ok(Step::Continue) };
        let describe_at =
            self.wait_tracker.on_sleep(&self.mailbox.control, monotonic::now(), || describe(&self.out));
        Ok(Step::Wait(deadline.into_iter().chain(describe_at).min()))
    }

    fn sleep(&mut self, reason: WaitFor, until: Option<Timestamp>) -> OperatorResult<Step> {
        debug_assert!(self.waiting_for.is_none(), "a wait must end its step");
        if !matches!(reason, WaitFor::Room | WaitFor::Mail) && self.has_runnable_work() {
            return Ok(Step::Continue);
        }
        if self.is_begin_deferred {
            self.send_status(self.is_idle)?;
        }
        if self.finished {
            // Check for a lost connection now: no later send would detect it, and a consumer that was
            // deployed after the loss waits on a new connection.
            self.out.check_connections()?;
        }

        let until_ms = until.map(|due| due.saturating_sub(self.clock.now_ms()));
        // A source that waits until a past time only yields between two reads.
        if reason == WaitFor::Input && until_ms.is_none_or(|left_ms| left_ms > 0) {
            self.out.on_input_dry();
        }
        // Partial batches are flushed under backpressure too, since other channels may have capacity.
        self.out.flush_due()?;
        let flush_at = self.out.flush_deadline();

        let now = monotonic::now();
        let until = if reason == WaitFor::Mail { None } else { until_ms };
        // Timers emit rows, so they fire only while the task could also accept input.
        let timers = match reason {
            WaitFor::Input | WaitFor::Alignment | WaitFor::Response if !self.finished => {
                let first = self.first_timer_operator();
                // Query the head even if its timers may not fire yet, because the call also arms its alarm.
                let head_timer = self.head.remaining_ms(&*self.clock);
                let chain_timer = self.chain.remaining_ms(first, &*self.clock);
                let head_timer = if first == 0 { head_timer } else { None };
                [head_timer, chain_timer, self.errors.remaining_ms(&*self.clock)]
            }
            _ => [None; 3],
        };
        let left_ms = timers.into_iter().flatten().chain(until).min();
        let timer = left_ms.map(|left_ms| now + Duration::from_millis(left_ms.clamp(0, MAX_WAIT_MS) as u64));

        self.metrics.turn_to(Some(match reason {
            WaitFor::Input | WaitFor::Alignment | WaitFor::Mail => TaskActivity::Idle,
            WaitFor::Room => TaskActivity::BackPressured,
            WaitFor::Response => {
                self.metrics.calls.stay(self.head.task_metrics_and_index.1, CallPurpose::Answer);
                TaskActivity::Busy
            }
        }));
        self.waiting_for = Some(reason);
        Ok(Step::Wait(timer.into_iter().chain(flush_at).chain(self.barriers.wake_at()).min()))
    }

    /// Begins a step, which ends any wait that the previous step started.
    pub(super) fn resume(&mut self) {
        let waited_for = self.waiting_for.take();
        if waited_for.is_some() {
            self.metrics.turn_to(Some(TaskActivity::Busy));
            self.wait_tracker.on_wake(&self.mailbox.control);
        }
        self.check_aligned_timeout(waited_for == Some(WaitFor::Room));
    }

    /// Charges the time spent reading input to the task's first operator.
    pub(super) fn note_reading(&self) {
        self.metrics.calls.stay(self.head.task_metrics_and_index.1, CallPurpose::Rows);
    }

    /// Runs between input elements: fires timers, drains side outputs, and flushes at the buffer timeout.
    pub(super) fn before_input(&mut self) -> OperatorResult<()> {
        if !self.finished {
            self.on_timers()?;
            self.check_bad_rows()?;
        }
        self.send_deferred_status()?;
        self.out.drain_sides()?;
        // Flush here too, because a task that never waits must also respect the buffer timeout.
        self.out.flush_due()
    }

    fn on_timers(&mut self) -> OperatorResult<()> {
        let first = self.first_timer_operator();
        if first == 0 && self.head.on_timers(&*self.clock, &mut self.chain.tail(&mut self.out))? {
            self.note_change();
            self.take_watermark()?;
        }
        if self.chain.on_timers(first, &*self.clock, &mut self.out)? {
            self.note_change();
        }
        Ok(())
    }

    pub(super) fn on_batch(&mut self, input: usize, batch: I) -> OperatorResult<()> {
        self.note_change();
        self.head.on_batch(input, batch, &mut self.chain.tail(&mut self.out))?;
        if self.head.has_queued_input() { Ok(()) } else { self.take_watermark() }
    }

    fn take_watermark(&mut self) -> OperatorResult<()> {
        if let Some(idle) = self.head.operator.take_idle() {
            self.broadcast_idle(idle)?;
        }
        match self.head.operator.take_watermark(&mut self.chain.tail(&mut self.out))? {
            Some(watermark) => self.chain.tail(&mut self.out).watermark(watermark),
            None => Ok(()),
        }
    }

    pub(super) fn on_input_watermark(&mut self, input: usize, watermark: Timestamp) {
        // Drop the per-input watermark if it would overtake queued rows. A paced operator relies on the
        // combined watermark.
        if !self.head.has_queued_input() {
            self.head.operator.on_input_watermark(input, watermark);
        }
    }

    pub(super) fn on_input_end(&mut self, input: usize) -> OperatorResult<()> {
        // Skip the notification if it would overtake queued rows.
        if self.head.has_queued_input() {
            return Ok(());
        }
        self.note_change();
        self.head.enter(CallPurpose::Rows);
        self.head.operator.on_input_end(input, &mut self.chain.tail(&mut self.out))
    }

    pub(super) fn on_watermark(&mut self, watermark: Timestamp) -> OperatorResult<()> {
        self.note_change();
        self.metrics.current_input_watermark.set(watermark);
        self.head.on_watermark(watermark, &mut self.chain.tail(&mut self.out))
    }

    pub(super) fn on_idle(&mut self, idle: bool) -> OperatorResult<()> {
        match self.head.operator.on_idle(idle) {
            Some(idle) => self.broadcast_idle(idle),
            None => Ok(()),
        }
    }

    /// Sends every consumer a first element. A consumer blocks its input channels until each has delivered an
    /// element.
    pub(super) fn begin(&mut self) -> OperatorResult<()> {
        self.is_begin_deferred = true;
        self.send_deferred_status()
    }

    fn broadcast_idle(&mut self, idle: bool) -> OperatorResult<()> {
        self.is_idle_deferred = idle && self.last_operator_with_queued_input().is_some();
        if self.is_idle_deferred { Ok(()) } else { self.send_status(idle) }
    }

    fn send_deferred_status(&mut self) -> OperatorResult<()> {
        if self.is_idle_deferred && self.is_drained() {
            self.broadcast_idle(true)?;
        }
        if self.is_begin_deferred && self.last_operator_with_queued_input().is_none() {
            self.send_status(self.is_idle)?;
        }
        Ok(())
    }

    fn send_status(&mut self, idle: bool) -> OperatorResult<()> {
        self.is_begin_deferred = false;
        self.is_idle = idle;
        self.out.broadcast(if idle { &Control::Idle } else { &Control::Active })
    }

    /// Forwards a transaction marker. At a boundary, the operators are flushed first.
    pub(super) fn pass_marker(&mut self, mut marker: TransactionMarker) -> OperatorResult<()> {
        match marker {
            // The task is reading ahead to a barrier, which must not wait for the queued rows.
            TransactionMarker::Boundary(tick) if self.has_queued_work() => {
                marker = TransactionMarker::Skipped(tick)
            }
            TransactionMarker::Boundary(_) => {
                self.head.flush(true, &mut self.chain.tail(&mut self.out))?;
                if !self.head.operator.waits_for_cuts() {
                    self.chain.flush_at_boundary(&mut self.out)?;
                }
            }
            TransactionMarker::Skipped(_) | TransactionMarker::Torn(_) => {}
        }
        self.out.broadcast(&Control::Marker(marker))
    }

    /// Flushes and snapshots the operators, forwards the barrier, and then applies the barrier's
    /// configuration. A stop with drain finishes the operators first.
    fn pass_barrier(&mut self, arrived: ArrivedBarrier) -> OperatorResult<()> {
        let ArrivedBarrier { barrier, alignment_duration, is_torn, mut state, reusable_uids } = arrived;
        let may_overtake = self.may_overtake(&barrier);
        let first_served = self
            .last_operator_with_queued_input()
            .map_or(0, |last| last + 1)
            .max(self.fenced_operator_count());

        let started_at = Instant::now();
        self.head.enter(CallPurpose::Checkpoint);
        if barrier.kind == (BarrierKind::Stop { drain: true }) && !self.finished && !self.restored_finished {
            self.head.operator.finish(&mut self.chain.tail(&mut self.out))?;
            self.chain.finish(&mut self.out)?;
        }

        let is_cut = self.head.flush(!is_torn, &mut self.chain.tail(&mut self.out))?;
        // Give operators without a backlog time to process the flushed rows, so that this checkpoint commits
        // them.
        let deadline = may_overtake.then(|| monotonic::now() + SLICE_TARGET);
        let is_cut = self.chain.flush(first_served, deadline, is_cut, &mut self.out)?;
        if self.aligns_transactions && !is_cut {
            if self.is_barrier_urgent() {
                self.hurried_checkpoint = Some(barrier.checkpoint);
            }
            self.pass_marker(TransactionMarker::Torn(barrier.checkpoint))?;
        }

        if matches!(barrier.kind, BarrierKind::Stop { .. }) {
            self.head.operator.before_stop(&mut self.chain.tail(&mut self.out))?;
            self.chain.before_stop(&mut self.out)?;
        }

        let base = barrier.builds_on;
        if let Some(latest) = base {
            self.head.operator.builds_on(latest);
            self.chain.builds_on(latest);
        }
        self.head.enter(CallPurpose::Checkpoint);
        self.head.operator.snapshot_parts(&self.head.uid, barrier.checkpoint, &mut state)?;
        self.chain.snapshot(barrier.checkpoint, &mut state)?;
        let mut status = SnapshotStatus::default();
        let is_declined = self.settle_bad_rows(barrier.kind, &mut status)?;
        status.progress = self.progress.report(&self.metrics, &self.errors);
        debug_assert!(may_overtake || self.last_operator_with_queued_input().is_none());
        if may_overtake {
            self.snapshot_queues(&mut state);
            status.fences.extend(self.pacing.fence);
        }
        if barrier.kind == BarrierKind::Final {
            state = state.into_iter().map(|(uid, write)| (uid, for_final_checkpoint(write))).collect();
        }

        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let timings =
            BarrierTimings { aligned_ms: ms(alignment_duration), captured_ms: ms(started_at.elapsed()) };

        let checkpoint = barrier.checkpoint;
        let config = barrier.config.clone();
        let savepoint = barrier.savepoint.clone();
        let rescale_pause = (barrier.kind == BarrierKind::Rescale).then_some(reusable_uids);
        self.out.broadcast(&Control::Barrier(barrier))?;
        if may_overtake && !self.finished {
            // Send a status element after the barrier, and backpressure this task until the consumers have
            // received it. A consumer that reads ahead stops at the barrier, so it receives the status only
            // when it needs more rows.
            self.send_status(self.is_idle)?;
            self.out.block_until_empty();
        }

        let task = self.id;
        let has_backlog = self.has_backlog;
        self.report(TaskEvent::Snapshot {
            task,
            checkpoint,
            timings,
            base,
            savepoint,
            state,
            status,
            rescale_pause,
            has_backlog,
            is_declined,
        });
        self.is_unchanged = self.tracks_activity;

        if !Arc::ptr_eq(&config, &self.config) && config != self.config {
            self.head.operator.on_config(&config)?;
            self.chain.on_config(&config)?;
            self.config = config;
        }
        Ok(())
    }

    pub(super) fn on_checkpoint_complete(&mut self, checkpoint: u64) -> OperatorResult<()> {
        self.errors.on_checkpoint_complete();
        self.head.enter(CallPurpose::Commit);
        self.head.operator.on_checkpoint_complete(checkpoint)?;
        self.chain.on_checkpoint_complete(checkpoint)
    }

    pub(super) fn on_end(&mut self) -> OperatorResult<()> {
        self.note_change();
        if !self.restored_finished {
            self.head.enter(CallPurpose::Time);
            self.head.operator.finish(&mut self.chain.tail(&mut self.out))?;
            self.chain.finish(&mut self.out)?;
        }
        self.finish_bad_rows()?;
        self.out.broadcast(&Control::End)?;
        self.report(TaskEvent::Finished(self.id));
        self.finished = true;
        Ok(())
    }
}
