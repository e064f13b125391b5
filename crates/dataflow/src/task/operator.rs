//! A task that reads from channels.

use std::any::Any;
use std::time::Instant;

use super::inputs::AnyInput;
use super::mailbox::Mail;
use crate::api::node::OperatorNode;
use crate::api::side_output::SideOutputs;
use crate::base::error::{OperatorError, OperatorResult};
use crate::base::ids::Subtask;
use crate::base::tick::Arrivals;
use crate::base::{fault, monotonic};
use crate::data::batch::Batch;
use crate::data::element::{Barrier, BarrierKind};
use crate::data::transaction_marker::TransactionMarker;
use crate::monitoring::stall::Wait;
use crate::processing::gate::{Gate, GateEvent};
use crate::processing::pacing::queue::QueuedRows;
use crate::task::shared::{ArrivedBarrier, ReusedOperators, TaskCore, WaitFor};
use crate::task::{ExpectedStep, Step, TaskBody, TaskSetup};
use crate::transport::channel::Receiver;

/// A larger batch suggests a backlog, whose producers must not wait for a sleeping consumer.
const MAX_STEP_BATCH_BYTES: usize = 128 << 10;

struct OperatorTask<I, O> {
    shared: TaskCore<I, O>,
    gate: Gate<I>,
    /// `None` if the sources take no steps, or the task has a single channel.
    arrivals: Option<Arrivals>,
    /// When the last batch was read, unless it was large.
    small_batch_at: Option<Instant>,
    /// The producer of each of the gate's channels.
    producers: Vec<Subtask>,
    /// Whether the task has sent its first element to its consumers.
    has_begun: bool,
    /// Whether all channels have ended, and the task waits for the records in flight in its operators.
    draining: bool,
    /// The barrier of a stop with drain. It is held until the records in flight have been emitted.
    drain_barrier: Option<Barrier>,
    /// Whether the task has forwarded a rescale barrier, and waits to be resumed or reassigned.
    is_paused_for_rescale: bool,
    /// The tick of a transaction boundary that was read ahead, and waits for the queued rows.
    held_boundary: Option<u64>,
    /// The event after `held_boundary`. The gate is not read while it waits.
    held_event: Option<GateEvent<I>>,
}

pub(crate) fn operator_body<I: QueuedRows, O: Batch>(
    head: &OperatorNode<I, O>,
    rest: &[OperatorNode<O, O>],
    inputs: &[AnyInput<I>],
    mut setup: TaskSetup,
    reused: Option<Box<dyn Any>>,
) -> OperatorResult<Box<dyn TaskBody>> {
    debug_assert_eq!(setup.inputs.len(), inputs.len(), "every input edge must be connected");
    let mut receivers: Vec<(usize, Box<dyn Receiver<I>>)> = Vec::new();
    let mut producers = Vec::new();
    for (input, end) in inputs.iter().zip(std::mem::take(&mut setup.inputs)) {
        for (producer, channel) in (input.take_receivers)(end, &setup.metrics)? {
            receivers.push((input.index, channel));
            producers.push((input.from.0, producer));
        }
    }

    let side_outputs = SideOutputs::new(setup.errors.clone());
    let reused = reused.map(|reused| reused.downcast::<ReusedOperators<I, O>>()).transpose();
    // Report a type mismatch as recoverable, because a restart restores the operators from the checkpoint.
    let reused = reused.map_err(|_| {
        OperatorError::recoverable("cannot reuse the task's operators: they belong to a different plan")
    })?;

    let decoders: Vec<_> = inputs.iter().map(|input| input.decoder.clone()).collect();
    let aligned_inputs =
        inputs.iter().filter(|input| input.requires_alignment).map(|input| input.index).collect();
    let open =
        |setup: &TaskSetup, reused| setup.open_link(head, reused, &side_outputs, &decoders, aligned_inputs);
    let shared = TaskCore::open(&mut setup, &side_outputs, reused.map(|reused| *reused), open, rest)?;

    let gate = Gate::new(receivers, setup.reads_in_order)
        .with_first_input(setup.first_input)
        .with_marked_channels(|channel| setup.marked_producers.contains(&producers[channel].0));
    Ok(Box::new(OperatorTask {
        shared,
        gate,
        arrivals: if producers.len() > 1 { setup.arrivals } else { None },
        small_batch_at: None,
        producers,
        has_begun: false,
        draining: false,
        drain_barrier: None,
        is_paused_for_rescale: false,
        held_boundary: None,
        held_event: None,
    }))
}

impl<I: QueuedRows, O: Batch> OperatorTask<I, O> {
    /// Sends the task's first element to its consumers, unless it was already sent.
    fn begin(&mut self) -> OperatorResult<()> {
        if std::mem::replace(&mut self.has_begun, true) { Ok(()) } else { self.shared.begin() }
    }

    /// Waits for something other than input. The task first sends its initial element, because its consumers
    /// block their channels until then and would never free capacity.
    fn pause(&mut self, reason: WaitFor) -> OperatorResult<Step> {
        self.begin()?;
        self.shared.wait(reason, None)
    }

    fn wait_for_input(&mut self) -> OperatorResult<Step> {
        let step = self.shared.wait_for_tasks(WaitFor::Input, None, |_| {
            let (reason, channels) = self.gate.awaited_channels();
            Wait::new(reason, channels.map(|channel| self.producers[channel]))
        })?;
        Ok(match (step, self.arrivals, self.small_batch_at) {
            (Step::Wait(deadline), Some(arrivals), Some(last_rows_at)) if !self.gate.expects_barrier() => {
                Step::AwaitArrivals(ExpectedStep { arrivals, last_rows_at, deadline })
            }
            (step, ..) => step,
        })
    }

    /// Handles pending mail. Returns early with a step if the task must exit or is reassigned.
    fn handle_mail(&mut self) -> OperatorResult<Option<Step>> {
        while let Some(mail) = self.shared.mailbox.take() {
            match mail {
                Mail::CheckpointComplete(checkpoint) => self.shared.on_checkpoint_complete(checkpoint)?,
                Mail::Aborted(checkpoint) => {
                    self.gate.abort(checkpoint);
                    if self.shared.abort_barriers(checkpoint) {
                        self.is_paused_for_rescale = false;
                    }
                    self.drain_barrier.take_if(|barrier| barrier.checkpoint <= checkpoint);
                }
                Mail::Announce(barrier) => {
                    self.gate.announce(barrier.checkpoint);
                    self.shared.announce(&barrier);
                }
                Mail::MoveFence(fence) => self.shared.move_fence(fence),
                Mail::Resume => self.is_paused_for_rescale = false,
                Mail::Reassign(reassignment) => return Ok(Some(Step::Reassign(reassignment))),
                Mail::Exit => return Ok(Some(Step::Exit)),
                Mail::Trigger(_) | Mail::Assign(_) | Mail::LimitWatermark(_) | Mail::Pause(_) => {
                    return Err(OperatorError::fatal("a command for a source was sent to a non-source task"));
                }
            }
        }
        Ok(None)
    }

    fn on_barrier(&mut self, barrier: Barrier) -> OperatorResult<()> {
        self.is_paused_for_rescale = barrier.kind == BarrierKind::Rescale;
        let reusable_uids =
            if self.is_paused_for_rescale { self.shared.reusable_uids() } else { Default::default() };
        let alignment_duration = self.gate.alignment_duration();
        self.shared.on_barrier(ArrivedBarrier {
            is_torn: self.gate.is_torn(barrier.checkpoint),
            barrier,
            alignment_duration,
            state: Vec::new(),
            reusable_uids,
        })
    }

    /// The next event to process. A task that preserves cuts reads ahead beyond a transaction boundary only if no
    /// rows follow it. Skipping it would otherwise delay the earlier rows' results until the later ones are done.
    fn next_event(&mut self) -> OperatorResult<GateEvent<I>> {
        let holds_boundaries = self.shared.preserves_cuts() && self.shared.has_queued_work();
        if !holds_boundaries && let Some(tick) = self.held_boundary.take() {
            return Ok(GateEvent::Marker(TransactionMarker::Boundary(tick)));
        }

        let event = match self.held_event.take() {
            Some(event) => event,
            None => self.gate.next()?,
        };
        match (event, self.held_boundary) {
            (GateEvent::Marker(TransactionMarker::Boundary(tick)), _) if holds_boundaries => {
                self.held_boundary = Some(tick);
                Ok(GateEvent::Nothing)
            }
            (event, None) | (event @ (GateEvent::Nothing | GateEvent::Empty), _) => Ok(event),
            (event @ GateEvent::Aligned(_), Some(tick)) => {
                self.held_boundary = None;
                self.shared.pass_marker(TransactionMarker::Skipped(tick))?;
                Ok(event)
            }
            (event, Some(_)) => {
                self.held_event = Some(event);
                self.shared.keep_barrier_aligned();
                Ok(GateEvent::Nothing)
            }
        }
    }

    /// Processes the gate's next element. Returns whether there was one.
    fn read(&mut self) -> OperatorResult<bool> {
        self.shared.note_reading();
        let event = self.next_event()?;
        if let (GateEvent::Batch { batch, .. }, Some(_)) = (&event, self.arrivals) {
            self.small_batch_at = (batch.num_bytes() <= MAX_STEP_BATCH_BYTES).then(monotonic::now);
        }

        // If the event is a watermark, forward it before calling `begin`. Otherwise consumers would start
        // reading without it, and accept rows that are late.
        if self.gate.has_begun() && !matches!(event, GateEvent::Watermark(_)) {
            self.begin()?;
        }
        if !matches!(event, GateEvent::Batch { .. }) && self.held_event.is_none() {
            while let Some((input, watermark)) = self.gate.next_input_watermark() {
                self.shared.on_input_watermark(input, watermark);
            }
            if let Some(input) = self.gate.take_ended_input() {
                self.shared.on_input_end(input)?;
            }
        }

        match event {
            GateEvent::Batch { input, batch } => self.shared.on_batch(input, batch)?,
            GateEvent::Watermark(watermark) => {
                self.shared.on_watermark(watermark)?;
                self.begin()?;
            }
            GateEvent::Idle(idle) => self.shared.on_idle(idle)?,
            GateEvent::Aligned(barrier) if barrier.kind == (BarrierKind::Stop { drain: true }) => {
                self.drain_barrier = Some(barrier);
            }
            GateEvent::Marker(marker) => self.shared.pass_marker(marker)?,
            GateEvent::Aligned(barrier) => self.on_barrier(barrier)?,
            GateEvent::End => self.draining = true,
            GateEvent::Nothing => {
                if self.gate.is_aligning() {
                    fault::point("aligning");
                }
            }
            GateEvent::Empty => return Ok(false),
        }
        self.shared.extend_read_ahead_period();
        self.shared.wait_tracker.on_progress();
        Ok(true)
    }
}

impl<I: QueuedRows, O: Batch> TaskBody for OperatorTask<I, O> {
    fn step(&mut self) -> OperatorResult<Step> {
        self.shared.resume();
        if self.shared.mailbox.control.is_cancelled() {
            return Ok(Step::Exit);
        }
        if let Some(step) = self.handle_mail()? {
            return Ok(step);
        }
        self.shared.pass_ready_barriers()?;
        if self.is_paused_for_rescale && !self.shared.holds_barrier() {
            return self.shared.wait(WaitFor::Mail, None);
        }
        if !self.shared.has_room() {
            return self.pause(WaitFor::Room);
        }

        if self.shared.reads_ahead() && self.drain_barrier.is_none() && self.read()? {
            return Ok(Step::Continue);
        }
        if self.shared.has_queued_work() {
            return self.shared.serve_queues()?.map_or(Ok(Step::Continue), |reason| self.pause(reason));
        }

        self.shared.before_input()?;
        if self.draining && self.shared.is_drained() && !self.shared.delays_end_of_input() {
            self.draining = false;
            self.shared.on_end()?;
        }
        if let Some(barrier) = self.drain_barrier.take_if(|_| self.shared.is_drained()) {
            self.on_barrier(barrier)?;
        }

        if self.drain_barrier.is_some() || !self.shared.wants_input() {
            return self.pause(WaitFor::Response);
        }
        if self.read()? {
            return Ok(Step::Continue);
        }
        self.wait_for_input()
    }

    fn into_operators(self: Box<Self>) -> Box<dyn Any> {
        Box::new(self.shared.into_operators())
    }
}
