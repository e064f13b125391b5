//! A task that reads from a source.

mod barriers;
mod event_time;
mod steps;

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use self::steps::Steps;
use super::mailbox::Mail;
use crate::api::node::{OperatorNode, SourceNode};
use crate::api::operator::{Operator, OperatorContext, Output};
use crate::api::shared_source::FREQUENT_CUT_ROWS;
use crate::api::side_output::SideOutputs;
use crate::api::source::{
    Assignment, Poll, SourceReader, Split, WatermarkCut, WatermarkGenerator, WatermarkStrategy,
};
use crate::base::error::{OperatorError, OperatorResult};
use crate::base::monotonic;
use crate::base::time::Timestamp;
use crate::data::batch::Batch;
use crate::data::element::Barrier;
use crate::data::transaction_marker::TransactionMarker;
use crate::monitoring::calls::CallPurpose;
use crate::processing::chain::ChainLink;
use crate::processing::pacing::replay::InputDecoder;
use crate::task::aligned::SourceAlignment;
use crate::task::backlog::BacklogGauges;
use crate::task::catch_up::CatchUpTracker;
use crate::task::idle_position::CheckpointedPosition;
use crate::task::shared::{TaskCore, WaitFor};
use crate::task::splits::{EMPTY_SPLIT_TIMEOUT, QUIET_SPLIT_TIMEOUT, SplitWatermarks};
use crate::task::{Step, TaskBody, TaskEvent, TaskSetup};

/// The interval between transaction boundaries. An idle source emits them too, because they release the rows of
/// timers and of other sources.
const TICK_MS: u64 = 200;

/// The low bits of a tick number the further boundaries within one interval.
const SUBTICK_BITS: u32 = 16;

struct SourceTask<S, B> {
    shared: TaskCore<S, B>,
    uid: String,
    name: String,
    reader: Box<dyn SourceReader<S>>,
    watermarks: Option<Arc<dyn WatermarkStrategy<S>>>,
    /// The watermark generator of each unfinished split.
    generators: Vec<(String, Box<dyn WatermarkGenerator<S>>)>,
    splits: SplitWatermarks,
    backlog: BacklogGauges,
    /// `None` if the source is bounded, or must not delay its rows.
    steps: Option<Steps>,
    latency_budget: Duration,
    /// The watermarks within the current batch. The buffer is reused across batches.
    cuts: Vec<WatermarkCut>,
    /// The earliest time for a watermark on which no result depends. `None` if every advance is emitted.
    next_watermark_at: Option<Instant>,
    /// When to check next whether a quiet split holds back the watermark. `None` disables the check.
    quiet_check_at: Option<Instant>,
    /// When a quiet split that holds back the watermark is next reported.
    quiet_report_at: Instant,
    watermark_alignment: Option<SourceAlignment>,
    /// Whether the consumers have received the watermark of the reader's initial splits, or know that the
    /// reader has no splits. Consumers block their channels until then, so that lateness does not depend on
    /// the tasks' start order.
    has_begun: bool,
    /// Barriers that were triggered before the task sent its first element.
    early_barriers: Vec<Barrier>,
    /// Barriers that the reader [defers](SourceReader::defers_checkpoint).
    deferred_barriers: Vec<Barrier>,
    /// When to report next that the barriers are still deferred.
    report_deferral_at: Option<Instant>,
    /// Whether the task's status says that the reader defers a barrier.
    has_published_deferral: bool,
    /// When the next transaction boundary is due, if the task emits any.
    boundary_at: Option<Instant>,
    /// The tick of the last transaction boundary.
    tick: u64,
    cuts_frequently: bool,
    /// Whether the reader has returned a batch since the task started.
    has_read: bool,
    is_split_requested: bool,
    no_more_splits: bool,
    /// Whether the master has paused the source.
    paused: bool,
    /// The barrier of a stop with savepoint. Nothing is read after it, unless it is aborted.
    stop_barrier: Option<Barrier>,
    /// Whether the task has forwarded a rescale barrier, and waits to be resumed.
    is_paused_for_rescale: bool,
    /// When the current [pause](Self::pause) began.
    paused_at: Option<Instant>,
    /// Present for an unbounded source of a job that tracks its activity. Other sources count as backlogged
    /// until their input ends.
    catch_up: Option<CatchUpTracker>,
    /// Present together with `catch_up`, after the first barrier.
    checkpointed_position: Option<CheckpointedPosition>,
    records_backlog: bool,
}

/// Creates the body of a source task. `head` may be `None` only if `S` and `B` are the same type.
pub(crate) fn source_body<S: Batch, B: Batch>(
    source: &SourceNode<S>,
    head: Option<&OperatorNode<S, B>>,
    rest: &[OperatorNode<B, B>],
    mut setup: TaskSetup,
) -> OperatorResult<Box<dyn TaskBody>> {
    let side_outputs = SideOutputs::new(setup.errors.clone());
    let context = setup.context(&source.uid, &source.name, &side_outputs)?;
    let reader = source.source.reader(&context)?;
    let open = |setup: &TaskSetup, _: Option<ChainLink<S, B>>| match head {
        Some(head) => setup.open_link(head, None, &side_outputs, &[InputDecoder::chained()], Vec::new()),
        None => pass_through(setup),
    };
    let shared = TaskCore::open(&mut setup, &side_outputs, None, open, rest)?;

    let watermarks = source.watermarks.clone();
    let is_waited_for = watermarks.as_ref().is_some_and(|strategy| strategy.is_waited_for());
    let idle_timeout = watermarks.as_ref().and_then(|strategy| strategy.idle_timeout());
    // A reader that spends the latency budget sees a record that much later, and must not seem idle meanwhile.
    let idle_timeout = idle_timeout.map(|timeout| timeout.saturating_add(setup.latency_budget));
    let alignment = source.watermark_alignment();
    let takes_steps = !source.source.is_bounded() && !setup.latency_budget.is_zero();
    Ok(Box::new(SourceTask {
        shared,
        uid: source.uid.clone(),
        name: source.name.clone(),
        reader,
        next_watermark_at: (watermarks.is_some() && alignment.is_none()).then(monotonic::now),
        watermark_alignment: alignment.map(|alignment| SourceAlignment::new(&alignment, monotonic::now())),
        watermarks,
        generators: Vec::new(),
        splits: SplitWatermarks::new(idle_timeout, monotonic::now()),
        backlog: BacklogGauges::default(),
        steps: takes_steps.then(|| Steps::new(setup.latency_budget)),
        latency_budget: setup.latency_budget,
        cuts: Vec::new(),
        // Skip the check for a bounded source: its splits are read sequentially, so quiet splits are normal.
        quiet_check_at: (is_waited_for && idle_timeout.is_none() && !source.source.is_bounded())
            .then(|| monotonic::now() + EMPTY_SPLIT_TIMEOUT),
        quiet_report_at: monotonic::now() + QUIET_SPLIT_TIMEOUT,
        has_begun: false,
        early_barriers: Vec::new(),
        deferred_barriers: Vec::new(),
        report_deferral_at: None,
        has_published_deferral: false,
        // A job that serves a table publishes only at checkpoints.
        boundary_at: (setup.aligns_transactions && !setup.tracks_activity).then(monotonic::now),
        tick: 0,
        cuts_frequently: setup.cuts_frequently,
        has_read: false,
        is_split_requested: false,
        no_more_splits: false,
        paused: false,
        stop_barrier: None,
        is_paused_for_rescale: false,
        paused_at: None,
        checkpointed_position: None,
        records_backlog: setup.records_backlog,
        catch_up: (setup.tracks_activity && !source.source.is_bounded())
            .then(|| CatchUpTracker::new(monotonic::now())),
    }))
}

/// The head operator of a source that needs no conversion.
struct PassThrough;

impl<B> Operator<B, B> for PassThrough {
    fn open(&mut self, _: &OperatorContext) -> OperatorResult<()> {
        Ok(())
    }

    fn on_batch(&mut self, _: usize, batch: B, out: &mut dyn Output<B>) -> OperatorResult<()> {
        out.emit(batch)
    }
}

fn pass_through<S: Batch, B: Batch>(setup: &TaskSetup) -> OperatorResult<ChainLink<S, B>> {
    let link = ChainLink {
        uid: String::new(),
        parts: Vec::new(),
        operator: Box::new(PassThrough) as Box<dyn Operator<B, B>>,
        metrics: None,
        task_metrics_and_index: (setup.metrics.clone(), 0),
        alarm: Default::default(),
        queue: None,
        partial_output: Default::default(),
        has_interrupted_timers: false,
        is_head: true,
    };
    let link: Box<dyn std::any::Any> = Box::new(link);
    let link = link.downcast::<ChainLink<S, B>>();
    link.map(|link| *link).map_err(|_| OperatorError::fatal("a source's batches need an operator"))
}

impl<S: Batch, B: Batch> SourceTask<S, B> {
    /// Handles pending mail. Returns whether the task must exit.
    fn handle_mail(&mut self) -> OperatorResult<bool> {
        while let Some(mail) = self.shared.mailbox.take() {
            match mail {
                Mail::Assign(Assignment::Split(split)) => {
                    self.is_split_requested = false;
                    // Forward pending barriers first: the split was assigned after them, so it must not be in
                    // the reader's snapshots for them.
                    if !self.early_barriers.is_empty() {
                        self.begin()?;
                    }
                    self.pass_deferred()?;
                    self.add_split(split)?;
                }
                Mail::Assign(Assignment::NoMoreSplits) => {
                    self.is_split_requested = false;
                    self.no_more_splits = true;
                }
                Mail::Trigger(barrier) if !self.has_begun => self.early_barriers.push(barrier),
                Mail::Trigger(barrier) => {
                    self.shared.announce(&barrier);
                    self.deferred_barriers.push(barrier);
                    self.check_deferred()?;
                }
                Mail::LimitWatermark(limit) => {
                    if let Some(aligned) = &mut self.watermark_alignment {
                        aligned.set_limit(limit);
                    }
                }
                Mail::CheckpointComplete(checkpoint) => {
                    self.reader.on_checkpoint_complete(checkpoint);
                    self.shared.on_checkpoint_complete(checkpoint)?;
                }
                Mail::Aborted(checkpoint) => self.on_aborted(checkpoint)?,
                Mail::Pause(pause) => self.paused = pause,
                // Announcements concern barriers that arrive on input channels, and a source has none.
                Mail::Announce(_) => {}
                Mail::MoveFence(fence) => self.shared.move_fence(fence),
                Mail::Resume => self.is_paused_for_rescale = false,
                Mail::Reassign(_) => {
                    return Err(OperatorError::fatal(
                        "a source task cannot be reassigned to another subtask: it must be restarted",
                    ));
                }
                Mail::Exit => return Ok(true),
            }
        }
        Ok(false)
    }

    /// Unblocks the consumers, and forwards the barriers that were triggered before.
    fn begin(&mut self) -> OperatorResult<()> {
        self.has_begun = true;
        self.shared.begin()?;
        self.deferred_barriers.append(&mut self.early_barriers);
        self.check_deferred()
    }

    fn add_split(&mut self, split: Split) -> OperatorResult<()> {
        self.shared.note_change();
        let initial_watermark = self.splits.add(&split.id, split.watermark, monotonic::now());
        if let Some(strategy) = &self.watermarks {
            self.generators.push((split.id.clone(), strategy.generator(initial_watermark)));
        }
        self.reader.add_split(split)
    }

    fn end_split(&mut self, split: &str) {
        self.shared.note_change();
        self.splits.end(split, monotonic::now());
        self.generators.retain(|(id, _)| id != split);
    }

    fn emit(&mut self, mut batch: S) -> OperatorResult<()> {
        while self.cuts_frequently
            && let Some(front) = batch.split_front(FREQUENT_CUT_ROWS)
        {
            self.shared.on_batch(0, front)?;
        }
        self.shared.on_batch(0, batch)
    }

    fn has_unread(&self) -> bool {
        self.splits.ids().any(|split| self.reader.has_unread(split))
    }

    /// When the next progress or deferral report is due.
    fn report_at(&self) -> Option<Instant> {
        let progress_at =
            self.watermark_alignment.as_ref().and_then(|aligned| aligned.report_at(self.progress()));
        progress_at.into_iter().chain(self.report_deferral_at).min()
    }

    /// Waits until input may be available, a split becomes idle, or a report is due.
    fn wait(&mut self, until: Option<Timestamp>) -> OperatorResult<Step> {
        let started_at = monotonic::now();
        if self.splits.has_timeout() {
            self.check_idle(started_at)?;
        }
        self.check_quiet_splits(started_at);
        if let Some(position) = &mut self.checkpointed_position
            && position.needs_checkpoint(&mut *self.reader, started_at)
        {
            self.shared.note_change();
        }
        // Do not advance the watermark while the reader waits for a split (`until` is `None`): the new split
        // may lag in event time.
        if until.is_some() {
            self.advance_watermark_if_due()?;
            if !self.has_begun {
                return self.begin().map(|()| Step::Continue);
            }
        }

        let idle_at = self.splits.idle_at();
        let own_deadline = idle_at
            .into_iter()
            .chain(self.quiet_check_at)
            .chain(self.watermark_deadline(started_at))
            .chain(self.checkpointed_position.as_ref().map(|position| position.check_at))
            .chain(self.next_boundary_at())
            .chain(self.report_at())
            .min()
            .map(|at| self.processing_time_at(at));
        self.shared.wait(WaitFor::Input, until.into_iter().chain(own_deadline).min())
    }

    /// When to emit a transaction boundary. `None` while the reader is not at one.
    fn next_boundary_at(&self) -> Option<Instant> {
        let due = self.boundary_at?;
        (self.has_begun && !self.reader.is_in_transaction()).then_some(due)
    }

    /// Makes the next transaction boundary due at once, if the task cuts frequently.
    fn request_frequent_cut(&mut self) {
        if self.cuts_frequently && self.boundary_at.is_some() {
            self.boundary_at = Some(monotonic::now());
        }
    }

    /// Emits a transaction boundary. The next one is due when the clock's next tick starts, as in all readers.
    fn emit_boundary(&mut self) -> OperatorResult<()> {
        let now_ms = self.shared.clock.now_ms().unsigned_abs();
        self.tick = ((now_ms / TICK_MS) << SUBTICK_BITS).max(self.tick + 1);
        self.boundary_at = Some(monotonic::now() + Duration::from_millis(TICK_MS - now_ms % TICK_MS + 1));
        self.shared.pass_marker(TransactionMarker::Boundary(self.tick))
    }

    /// Converts a future instant to processing time, rounding up.
    fn processing_time_at(&self, instant: Instant) -> Timestamp {
        let left = instant.saturating_duration_since(monotonic::now());
        self.shared.clock.now_ms() + left.as_millis() as i64 + 1
    }

    /// Waits for something other than records. That time does not count towards the splits' idle timeout.
    fn pause(&mut self, reason: WaitFor) -> OperatorResult<Step> {
        // Send the first element before waiting, because consumers block their input channels until then.
        if !self.has_begun {
            return self.begin().map(|()| Step::Continue);
        }
        self.paused_at = Some(monotonic::now());
        // Measure the backlog here too, because it grows while the task is backpressured.
        self.measure_backlog(true);
        let boundary_at = if reason == WaitFor::Alignment { self.next_boundary_at() } else { None };
        let until = self.report_at().into_iter().chain(self.backlog.refresh_at()).chain(boundary_at).min();
        self.shared.wait(reason, until.map(|at| self.processing_time_at(at)))
    }

    /// Processes the rows that wait in the operators' queues. That time does not count towards the splits'
    /// idle timeout.
    fn serve_queues(&mut self) -> OperatorResult<Step> {
        if !self.early_barriers.is_empty() {
            return self.begin().map(|()| Step::Continue);
        }
        self.paused_at = Some(monotonic::now());
        self.measure_backlog(true);
        self.shared.serve_queues()?.map_or(Ok(Step::Continue), |reason| self.pause(reason))
    }

    /// The end of the pause between two steps. A deferred barrier waits for more records, and so skips the pause.
    fn step_pause_end(&mut self) -> Option<Instant> {
        if !self.deferred_barriers.is_empty() {
            return None;
        }
        self.steps.as_mut()?.paused_until(monotonic::now)
    }

    /// Publishes the reader's backlog if that is due.
    fn measure_backlog(&mut self, may_have_records: bool) {
        if self.backlog.is_due(may_have_records) {
            self.backlog.publish(&self.shared.metrics, self.reader.pending_records(), self.splits.count());
        }
    }

    /// Polls the reader once.
    fn read(&mut self) -> OperatorResult<Step> {
        self.shared.wait_tracker.on_progress();
        self.shared.metrics.calls.enter(0, CallPurpose::Read);
        let polled = self.reader.poll(self.shared.clock.now_ms())?;
        self.measure_backlog(matches!(polled, Poll::Batch { .. }));

        match polled {
            Poll::Batch { split, batch } => {
                self.has_read = true;
                if let Some(steps) = &mut self.steps {
                    steps.on_batch(&batch);
                }
                self.request_frequent_cut();

                // Report a change even for an empty batch, because the reader's position has changed.
                self.shared.note_change();
                // Emit a restored watermark just before the first record after it, and no sooner: until then,
                // the reader may still be waiting for a split with a lower watermark.
                self.advance_watermark_if_due()?;
                self.on_batch(&split, batch)?;
                if !self.has_begun {
                    self.begin()?;
                }
            }
            Poll::SplitEnd(split) => {
                if self.next_watermark_at.is_some() && self.has_read {
                    self.advance_watermark()?;
                }
                self.end_split(&split);
                // Flush, so that the split's last rows neither wait for the next split nor are overtaken by
                // the end of input of other tables.
                self.shared.flush()?;
            }
            Poll::WaitUntil(due) => {
                let has_unread = self.has_unread();
                self.shared.metered.set_fetching(has_unread);
                if let Some(tracker) = &mut self.catch_up
                    && !has_unread
                {
                    tracker.on_wait(monotonic::now());
                }
                // A reader that waits until a past time only yields between two reads.
                if let Some(steps) = &mut self.steps
                    && due > self.shared.clock.now_ms()
                {
                    steps.on_dry(!has_unread && self.reader.can_pause(), monotonic::now());
                }
                let paused_until = self.step_pause_end().map(|end| self.processing_time_at(end));
                return self.wait(Some(paused_until.map_or(due, |end| due.max(end))));
            }
            Poll::NeedSplit if self.no_more_splits => {
                if let Some(last) = self.splits.finish() {
                    self.shared.on_watermark(last)?;
                }
                if !self.has_begun {
                    self.begin()?;
                } else if self.shared.is_drained() {
                    self.shared.on_end()?;
                } else {
                    return self.shared.wait(WaitFor::Input, None);
                }
            }
            Poll::NeedSplit => {
                if !self.is_split_requested {
                    self.is_split_requested = true;
                    self.shared.report(TaskEvent::RequestSplit(self.shared.id));
                }
                if self.early_barriers.is_empty() {
                    return self.wait(None);
                }
                // Barriers are pending, so begin now: a checkpoint must not wait for the enumerator's
                // response.
                self.begin()?;
            }
        }
        Ok(Step::Continue)
    }
}

impl<S: Batch, B: Batch> TaskBody for SourceTask<S, B> {
    fn step(&mut self) -> OperatorResult<Step> {
        self.shared.resume();
        self.shared.metered.set_fetching(false);
        if let Some(tracker) = &mut self.catch_up {
            tracker.on_step(monotonic::now);
        }
        if let Some(paused_at) = self.paused_at.take() {
            self.splits.exclude_pause(monotonic::now() - paused_at);
        }

        if self.shared.mailbox.control.is_cancelled() || self.handle_mail()? {
            return Ok(Step::Exit);
        }

        self.check_deferred()?;
        self.shared.pass_ready_barriers()?;
        if self.is_paused_for_rescale && !self.shared.holds_barrier() {
            return self.pause(WaitFor::Mail);
        }
        if self.shared.finished {
            return self.shared.wait(WaitFor::Input, None);
        }

        // Progress is reported under backpressure too: the consumer may be waiting for a source that waits
        // for this report.
        let ahead = self.report_and_check_alignment();
        if !self.shared.has_room() {
            return self.pause(WaitFor::Room);
        }
        if self.shared.has_queued_work() {
            return self.serve_queues();
        }

        self.shared.before_input()?;
        let is_paused = self.paused && self.deferred_barriers.is_empty();
        if is_paused || self.shared.is_fenced() || self.stop_barrier.is_some() {
            return self.pause(WaitFor::Input);
        }
        if self.next_boundary_at().is_some_and(|due| due <= monotonic::now()) {
            self.emit_boundary()?;
        }
        // Keep reading while a barrier is deferred: the lagging sources may be blocked by that checkpoint.
        if ahead && self.deferred_barriers.is_empty() {
            return self.pause(WaitFor::Alignment);
        }
        if !self.shared.wants_input() {
            return self.pause(WaitFor::Response);
        }
        if let Some(end) = self.step_pause_end() {
            return self.wait(Some(self.processing_time_at(end)));
        }

        if let Some(split) = self.reader.found() {
            self.add_split(split)?;
            return Ok(Step::Continue);
        }
        self.read()
    }

    fn into_operators(self: Box<Self>) -> Box<dyn Any> {
        // A source task reuses no operators: see `on_trigger`.
        Box::new(())
    }
}

fn encode_split(split: &Split) -> OperatorResult<Vec<u8>> {
    postcard::to_vec(split)
        .map_err(|e| OperatorError::fatal(format!("cannot encode split {}: {e}", split.id)))
}

/// Decodes a split from the list state [`SPLITS`](super::SPLITS).
pub(crate) fn decode_split(bytes: &[u8]) -> OperatorResult<Split> {
    postcard::from_bytes(bytes)
        .map_err(|e| OperatorError::fatal(format!("a split in the checkpoint is corrupt: {e}")))
}
