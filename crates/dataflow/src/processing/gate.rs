//! The input gate of a task: channel selection, the combined watermark, and barrier alignment.
//!
//! # Barrier alignment
//!
//! A snapshot must reflect every row before the checkpoint's barrier and no row after it, on all channels.
//! The gate therefore blocks a channel at its barrier until the other channels have delivered theirs:
//!
//! ```text
//! channel A sends:  a1, barrier 7, a2
//! channel B sends:  b1, b2, b3, barrier 7
//!
//! the gate reads   it returns   blocked
//! A: a1            Batch        -
//! B: b1            Batch        -
//! A: barrier 7     Nothing      A         a2 stays in its channel
//! B: b2            Batch        A
//! B: b3            Batch        A
//! B: barrier 7     Aligned(7)   -         the task takes a snapshot and forwards the barrier
//! A: a2            Batch        -
//! ```
//!
//! Checkpoint 7 reflects a1, b1, b2 and b3. After a restore from it, only a2 is replayed.
//!
//! The transaction [`boundaries`] of databases are aligned in a similar way.
//!
//! # Invariants
//!
//! - The watermark is the minimum over the active channels, and never goes back. An idle channel is not active, nor
//!   is one that has reached the end of event time. Event time ends only when it has ended on every channel.
//! - While no channel is active, the watermark is the highest that any has reached. Otherwise it would depend on the
//!   order in which the channels became idle, and a window could stay open although its input has passed it.
//! - A channel that has delivered a barrier is blocked until all have, or until the checkpoint is aborted, by the
//!   master or by the barrier of a later checkpoint.
//! - Only one element is read from each channel until all have *begun*, that is, delivered something. Otherwise the
//!   start order would decide whether readers without splits hold the watermark back, and so which records are late.
//!   In return, a producer must begin before it waits for anything but its own producers' first elements.
//!
//! # Wide and ordered gates
//!
//! A *wide* gate coalesces the small batches that wait in its channels, since an operator has a fixed cost
//! per batch. It never waits for more, and the elements of each channel stay in order. It also combines the
//! waiting watermarks of all channels in one event, because each event costs a pass over the channels.
//!
//! An *ordered* gate also blocks each channel whose watermark is ahead of another's. The combined watermark
//! is then that of the channel being read: a record is late only by its predecessors in its own channel,
//! whatever the speed of the others. The order is suspended during alignment, since everything before the
//! barrier belongs to the checkpoint.
//!
//! Ordered reads form no wait cycle. The awaited channel is empty, so its producer has sent nothing after the
//! watermark known here. If that producer is backpressured, some other gate blocks it and waits for a still
//! smaller watermark. This requires that tasks forward watermarks without delay, and that none has overtaken
//! an idle or restored input (see [`Vertex::reads_in_order`](crate::graph::Vertex)). Alignment upstream is
//! such a delay, and can depend on a producer that this gate blocks. So from the announcement of a checkpoint
//! until its barrier, an ordered gate reads ahead rather than wait.
//!
//! A gate with a [first input](crate::graph::input_order) blocks the other inputs until that one has ended.
//! It reads ahead for a checkpoint in the same way.

mod boundaries;

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::base::error::OperatorResult;
use crate::base::ids::CheckpointId;
use crate::base::time::{MAX_WATERMARK, MIN_WATERMARK, Timestamp};
use crate::data::batch::Rows;
use crate::data::element::{Barrier, Control, Element};
use crate::data::transaction_marker::TransactionMarker;
use crate::monitoring::stall::WaitReason;
use crate::transport::channel::Receiver;

/// The minimum number of channels from which a gate coalesces small batches (a *wide* gate).
const WIDE_GATE_CHANNELS: usize = 3;

/// A gate that coalesces batches does so until they reach this row count, or `COALESCE_BYTES`.
const COALESCE_ROWS: usize = 4096;
/// Copying a larger batch costs more than an operator's fixed cost per batch.
const COALESCE_BYTES: usize = 256 << 10;

struct InputChannel<B> {
    receiver: Box<dyn Receiver<B>>,
    /// The index of the operator input that this channel feeds.
    index: usize,
    watermark: Timestamp,
    /// The highest watermark before the end of event time.
    last_finite_watermark: Timestamp,
    idle: bool,
    ended: bool,
    /// The channel has delivered the current barrier, and is blocked.
    is_blocked_by_barrier: bool,
    /// Whether the channel's transaction markers are aligned.
    has_markers: bool,
    /// The tick of the transaction boundary at which the channel is blocked.
    boundary: Option<u64>,
    has_begun: bool,
}

impl<B> InputChannel<B> {
    fn is_blocked(&self) -> bool {
        self.is_blocked_by_barrier || self.boundary.is_some()
    }

    fn advance_to(&mut self, watermark: Timestamp) {
        if watermark > self.watermark {
            self.watermark = watermark;
            if watermark < MAX_WATERMARK {
                self.last_finite_watermark = watermark;
            }
        }
    }

    /// Whether the channel holds the watermark back.
    fn is_active(&self) -> bool {
        !self.idle && self.watermark < MAX_WATERMARK
    }
}

/// The watermark of the slowest active channel, or the final one if all have reached it. `None` while the
/// channels are idle.
fn slowest_watermark<'a, B: 'a>(
    mut channels: impl Iterator<Item = &'a InputChannel<B>> + Clone,
) -> Option<Timestamp> {
    let slowest = channels.clone().filter(|c| c.is_active()).map(|c| c.watermark).min();
    slowest.or_else(|| channels.all(|c| c.watermark == MAX_WATERMARK).then_some(MAX_WATERMARK))
}

/// The watermark that some channels have reached together.
fn combined_watermark<'a, B: 'a>(channels: impl Iterator<Item = &'a InputChannel<B>> + Clone) -> Timestamp {
    slowest_watermark(channels.clone())
        .or_else(|| channels.map(|c| c.last_finite_watermark).max())
        .unwrap_or(MIN_WATERMARK)
}

/// The result of polling a gate.
#[derive(Debug)]
pub(crate) enum GateEvent<B> {
    Batch {
        input: usize,
        batch: B,
    },
    /// Event time has advanced.
    Watermark(Timestamp),
    /// `true` if all channels have become idle, `false` if a channel is active again.
    Idle(bool),
    /// The barrier has arrived on every channel, and the channels are unblocked.
    Aligned(Barrier),
    /// A transaction boundary was aligned or skipped.
    Marker(TransactionMarker),
    /// Every channel has ended.
    End,
    /// An element was consumed that requires no action from the task.
    Nothing,
    /// No channel has anything to read.
    Empty,
}

pub(crate) struct Gate<B> {
    channels: Vec<InputChannel<B>>,
    next_channel: usize,
    /// Elements that were received for coalescing, with their channels: batches, then at most one control
    /// element per channel. No channel is read until they have been processed.
    received: VecDeque<(usize, Element<B>)>,
    /// Whether channels are read in the order of their watermarks (an *ordered* gate).
    reads_in_watermark_order: bool,
    /// The input that is read first. The other inputs are blocked until it has ended.
    first_input: Option<usize>,
    /// The latest tick whose transaction boundary was aligned or skipped.
    closed_tick: u64,
    /// The latest checkpoint whose barrier falls within a transaction on some channel.
    torn_checkpoint: CheckpointId,
    /// The input whose last channel has just ended.
    ended_input: Option<usize>,
    watermark: Timestamp,
    /// The last reported watermark of each operator input. Empty if there is only one input.
    input_watermarks: Vec<Timestamp>,
    idle: bool,
    /// Idleness or the combined watermark may have changed since they were last reported.
    has_unreported_change: bool,
    barrier: Option<Barrier>,
    /// When the barrier arrived on the first channel.
    alignment_started_at: Instant,
    /// The latest checkpoint that was aligned or aborted. Late barriers up to this id are ignored.
    closed_checkpoint: CheckpointId,
    /// The latest checkpoint that is known to have been triggered.
    announced_checkpoint: CheckpointId,
    /// Whether every channel has delivered its first element.
    has_begun: bool,
}

impl<B: Rows> Gate<B> {
    pub(crate) fn new(
        receivers: impl IntoIterator<Item = (usize, Box<dyn Receiver<B>>)>,
        in_order: bool,
    ) -> Self {
        let channels: Vec<_> = receivers
            .into_iter()
            .map(|(index, receiver)| InputChannel {
                receiver,
                index,
                watermark: MIN_WATERMARK,
                last_finite_watermark: MIN_WATERMARK,
                idle: false,
                ended: false,
                is_blocked_by_barrier: false,
                has_markers: false,
                boundary: None,
                has_begun: false,
            })
            .collect();
        let inputs = channels.iter().map(|c| c.index + 1).max().unwrap_or_default();
        let inputs = if inputs > 1 { vec![MIN_WATERMARK; inputs] } else { Vec::new() };
        Self {
            channels,
            next_channel: 0,
            received: VecDeque::new(),
            reads_in_watermark_order: in_order,
            first_input: None,
            closed_tick: 0,
            torn_checkpoint: 0,
            ended_input: None,
            watermark: MIN_WATERMARK,
            input_watermarks: inputs,
            idle: false,
            has_unreported_change: false,
            barrier: None,
            alignment_started_at: Instant::now(),
            closed_checkpoint: 0,
            announced_checkpoint: 0,
            has_begun: false,
        }
    }

    /// Sets the input that is read to its end before the others.
    pub(crate) fn with_first_input(self, first_input: Option<usize>) -> Self {
        Self { first_input, ..self }
    }

    /// Returns the input that has just ended, unless all inputs have ended.
    pub(crate) fn take_ended_input(&mut self) -> Option<usize> {
        self.ended_input.take()
    }

    /// Returns the next input whose watermark has advanced since it was last returned, with that watermark.
    pub(crate) fn next_input_watermark(&mut self) -> Option<(usize, Timestamp)> {
        self.input_watermarks.iter_mut().enumerate().find_map(|(input, reported)| {
            let channels = self.channels.iter().filter(|c| c.index == input);
            let watermark = combined_watermark(channels);
            if watermark <= *reported {
                return None;
            }

            *reported = watermark;
            Some((input, watermark))
        })
    }

    /// Whether every channel has delivered its first element.
    pub(crate) fn has_begun(&self) -> bool {
        self.has_begun
    }

    /// The time since the latest alignment started. Call it after [`GateEvent::Aligned`].
    pub(crate) fn alignment_duration(&self) -> Duration {
        self.alignment_started_at.elapsed()
    }

    /// Whether the barrier has arrived on some channels but not on all.
    pub(crate) fn is_aligning(&self) -> bool {
        self.barrier.is_some()
    }

    /// Records that this checkpoint was triggered, so its barriers are expected.
    pub(crate) fn announce(&mut self, checkpoint: CheckpointId) {
        self.announced_checkpoint = self.announced_checkpoint.max(checkpoint);
    }

    /// Whether a checkpoint is in progress whose barrier has not arrived on every channel.
    pub(crate) fn expects_barrier(&self) -> bool {
        self.is_aligning() || self.announced_checkpoint > self.closed_checkpoint
    }

    /// Aborts the alignment of this checkpoint and of earlier ones.
    pub(crate) fn abort(&mut self, checkpoint: CheckpointId) {
        if self.barrier.as_ref().is_some_and(|barrier| barrier.checkpoint <= checkpoint) {
            self.unblock_channels(checkpoint);
        }
        self.closed_checkpoint = self.closed_checkpoint.max(checkpoint);
    }

    fn unblock_channels(&mut self, checkpoint: CheckpointId) {
        self.channels.iter_mut().for_each(|c| c.is_blocked_by_barrier = false);
        self.barrier = None;
        self.closed_checkpoint = self.closed_checkpoint.max(checkpoint);
    }

    /// The watermark above which a channel is blocked, if the gate reads in watermark order.
    fn watermark_limit(&self) -> Timestamp {
        if !self.reads_in_watermark_order || self.channels.iter().any(InputChannel::is_blocked) {
            return MAX_WATERMARK;
        }
        slowest_watermark(self.channels.iter()).unwrap_or(MAX_WATERMARK)
    }

    /// Why the gate has no element to return, and the indexes of the channels that it waits for.
    pub(crate) fn awaited_channels(&self) -> (WaitReason, impl Iterator<Item = usize>) {
        let reason = match (self.has_begun, self.expects_barrier(), self.reads_in_watermark_order) {
            (false, ..) => WaitReason::FirstElement,
            (_, true, _) => WaitReason::Barrier,
            (.., true) => WaitReason::Watermark,
            _ => WaitReason::Input,
        };
        let limit = self.watermark_limit();
        let is_awaited = move |channel: &InputChannel<B>| match reason {
            _ if channel.boundary.is_some() => false,
            WaitReason::FirstElement => !channel.has_begun,
            WaitReason::Barrier => !channel.is_blocked_by_barrier,
            WaitReason::Watermark => channel.is_active() && channel.watermark <= limit,
            _ => !channel.ended && self.first_input.is_none_or(|first| channel.index == first),
        };
        (reason, (0..self.channels.len()).filter(move |position| is_awaited(&self.channels[*position])))
    }

    /// Reads one element, polling the channels round-robin.
    ///
    /// # Errors
    /// When a channel is broken.
    pub(crate) fn next(&mut self) -> OperatorResult<GateEvent<B>> {
        while let Some(&(channel, Element::Control(Control::Watermark(watermark)))) = self.received.front() {
            self.received.pop_front();
            self.channels[channel].advance_to(watermark);
            self.has_unreported_change = true;
        }
        if std::mem::take(&mut self.has_unreported_change) {
            return Ok(self.advance_watermark());
        }
        if let Some((channel, element)) = self.received.pop_front() {
            return Ok(self.handle_element(channel, element));
        }
        let limit = self.watermark_limit();
        let only_input = if self.has_begun { self.first_input } else { None };
        match self.read_up_to(limit, only_input)? {
            GateEvent::Empty if (limit < MAX_WATERMARK || only_input.is_some()) && self.expects_barrier() => {
                self.read_up_to(MAX_WATERMARK, None)
            }
            event => Ok(event),
        }
    }

    /// Takes one element from a channel whose watermark is at most `limit`. If `only_input` is set, only that
    /// input's channels are read.
    fn read_up_to(&mut self, limit: Timestamp, only_input: Option<usize>) -> OperatorResult<GateEvent<B>> {
        let should_coalesce = self.should_coalesce();
        for _ in 0..self.channels.len() {
            let current = self.next_channel;
            self.next_channel = (self.next_channel + 1) % self.channels.len();
            let channel = &mut self.channels[current];
            if only_input.is_some_and(|input| channel.index != input) {
                continue;
            }
            let is_ahead = channel.watermark > limit && !channel.idle && !channel.ended;
            if is_ahead || channel.is_blocked() || (channel.has_begun && !self.has_begun) {
                continue;
            }

            if let Some(element) = channel.receiver.receive()? {
                if !self.has_begun {
                    channel.has_begun = true;
                    self.has_begun = self.channels.iter().all(|c| c.has_begun);
                }
                if !should_coalesce {
                    return Ok(self.handle_element(current, element));
                }

                match element {
                    Element::Control(Control::Watermark(watermark)) => {
                        self.channels[current].advance_to(watermark);
                        self.has_unreported_change = true;
                        continue;
                    }
                    Element::Batch(batch) => self.coalesce(current, batch)?,
                    control => self.received.push_back((current, control)),
                }
                return self.next();
            }
        }
        if self.has_unreported_change {
            return self.next();
        }
        self.debug_assert_settled();
        Ok(GateEvent::Empty)
    }

    /// Checks the invariants of a gate that has nothing to return, and whose task may now sleep.
    fn debug_assert_settled(&self) {
        debug_assert!(self.received.is_empty() && !self.has_unreported_change, "an event is withheld");
        debug_assert_eq!(
            self.is_aligning(),
            self.channels.iter().any(|c| c.is_blocked_by_barrier),
            "channels are blocked during an alignment, and only then"
        );
        debug_assert!(
            self.watermark >= combined_watermark(self.channels.iter())
                || self.channels.iter().all(|c| c.ended),
            "the watermark lags behind its channels"
        );
    }

    fn should_coalesce(&self) -> bool {
        self.channels.len() >= WIDE_GATE_CHANNELS && self.has_begun && !self.reads_in_watermark_order
    }

    /// Queues a batch from channel `first`, coalesced with the batches that wait in that channel and in the
    /// following channels of the same input.
    fn coalesce(&mut self, first: usize, batch: B) -> OperatorResult<()> {
        let mut rows = batch.num_rows();
        let mut bytes = batch.num_bytes();
        let mut batches = vec![batch];
        let mut controls = Vec::new();
        let input = self.channels[first].index;
        let count = self.channels.len();
        let has_room = |rows, bytes| rows < COALESCE_ROWS && bytes < COALESCE_BYTES;

        for position in (first..count).chain(0..first) {
            let channel = &mut self.channels[position];
            // Stop at a channel of another input, so that this input does not starve the other.
            if channel.index != input || !has_room(rows, bytes) {
                break;
            }
            self.next_channel = (position + 1) % count;
            while !channel.is_blocked() && has_room(rows, bytes) {
                match channel.receiver.receive()? {
                    Some(Element::Batch(batch)) => {
                        (rows, bytes) = (rows + batch.num_rows(), bytes + batch.num_bytes());
                        batches.push(batch);
                    }
                    other => {
                        controls.extend(other.map(|control| (position, control)));
                        break;
                    }
                }
            }
        }

        let batches = B::coalesce(batches)?.into_iter().map(|batch| (first, Element::Batch(batch)));
        self.received.extend(batches.chain(controls));
        Ok(())
    }

    fn handle_element(&mut self, channel_index: usize, element: Element<B>) -> GateEvent<B> {
        debug_assert!(
            !self.channels[channel_index].is_blocked_by_barrier,
            "read from a channel that is blocked by barrier alignment"
        );
        let control = match element {
            Element::Batch(batch) => {
                debug_assert!(!self.channels[channel_index].ended, "received rows after the end of input");
                return GateEvent::Batch { input: self.channels[channel_index].index, batch };
            }
            Element::Control(control) => control,
        };
        let channel = &mut self.channels[channel_index];
        match control {
            Control::Watermark(watermark) => {
                channel.advance_to(watermark);
                self.advance_watermark()
            }
            Control::Idle | Control::Active => {
                channel.idle = matches!(control, Control::Idle);
                self.advance_watermark()
            }
            Control::End => {
                channel.ended = true;
                channel.watermark = MAX_WATERMARK;
                let input = channel.index;
                if self.channels.iter().all(|c| c.ended || c.index != input) {
                    self.first_input.take_if(|first| *first == input);
                    if self.channels.iter().all(|c| c.ended) {
                        return GateEvent::End;
                    }
                    self.ended_input = Some(input);
                }
                self.advance_watermark()
            }
            Control::Marker(marker) => self.on_marker(channel_index, marker),
            Control::Barrier(barrier) => {
                if barrier.checkpoint <= self.closed_checkpoint {
                    return GateEvent::Nothing;
                }
                // No earlier checkpoint can complete any more, because this channel is past its barrier. That
                // includes one whose barrier has yet to arrive on another channel.
                self.abort(barrier.checkpoint - 1);

                debug_assert!(
                    self.barrier.as_ref().is_none_or(|aligning| aligning.checkpoint == barrier.checkpoint),
                    "the barriers of two checkpoints are aligned with each other"
                );
                self.channels[channel_index].is_blocked_by_barrier = true;
                if self.barrier.is_none() {
                    self.alignment_started_at = Instant::now();
                }
                self.barrier = Some(barrier.clone());
                if self.channels.iter().any(|c| !c.is_blocked_by_barrier) {
                    return self.align_boundaries();
                }

                self.unblock_channels(barrier.checkpoint);
                GateEvent::Aligned(barrier)
            }
        }
    }

    /// Reports a change of idleness or of the watermark. If both have changed, the watermark is reported while
    /// the gate is active: before it becomes idle, or after it has become active.
    fn advance_watermark(&mut self) -> GateEvent<B> {
        let slowest = slowest_watermark(self.channels.iter());
        let is_idle = slowest.is_none();
        if self.idle && !is_idle {
            self.idle = false;
            self.has_unreported_change = true;
            return GateEvent::Idle(false);
        }

        let watermark = slowest.unwrap_or_else(|| combined_watermark(self.channels.iter()));
        if watermark > self.watermark {
            debug_assert!(
                watermark < MAX_WATERMARK || self.channels.iter().all(|c| c.watermark == MAX_WATERMARK),
                "event time ends before it has ended on every channel"
            );
            self.watermark = watermark;
            self.has_unreported_change = is_idle != self.idle;
            return GateEvent::Watermark(watermark);
        }

        if is_idle && !self.idle {
            self.idle = true;
            return GateEvent::Idle(true);
        }
        GateEvent::Nothing
    }
}

#[cfg(test)]
mod tests;
