//! The inputs of a task: which channel is read next, the combined watermark, and barrier alignment.
//!
//! Invariants:
//!
//! - The watermark is the minimum over the active channels, and never goes back. An idle channel is not active, nor
//!   is one that has reached the end of event time. Event time ends only when it has ended on every channel.
//! - A channel that has delivered a barrier is blocked until all have, or until the checkpoint is aborted, by the
//!   master or by the barrier of a later checkpoint.
//! - Only one element is read from each channel until all have *begun*, that is, delivered something. Otherwise the
//!   start order would decide whether readers without splits hold the watermark back, and so which records are late.
//!   In return, a producer must begin before it waits for anything but its own producers' first elements.
//!
//! An *ordered* gate also blocks each channel whose watermark is ahead of another's. The combined watermark is then that
//! of the channel being read: a record is late only by its predecessors in its own channel, whatever the speed of the
//! others. The order is suspended during alignment, since everything before the barrier belongs to the checkpoint.
//!
//! Ordered reads form no wait cycle. The awaited channel is empty, so its producer has sent nothing after the watermark
//! known here. If that producer is backpressured, some other gate blocks it and waits for a still smaller watermark.
//! This requires that tasks forward watermarks without delay, and that none has overtaken an idle input (see
//! [`Vertex::reads_in_order`](crate::graph::Vertex)).
//! Alignment upstream is such a delay, and can depend on a producer that this gate blocks. So from the announcement of a
//! checkpoint until its barrier, an ordered gate reads ahead rather than wait.

use std::time::{Duration, Instant};

use crate::channel::Receiver;
use crate::element::{Barrier, CheckpointId, Control, Element};
use crate::error::OperatorResult;
use crate::stall::WaitReason;
use crate::time::{MAX_WATERMARK, MIN_WATERMARK, Timestamp};

struct InputChannel<B> {
    receiver: Box<dyn Receiver<B>>,
    /// Which input of the operator its rows are.
    index: usize,
    watermark: Timestamp,
    idle: bool,
    ended: bool,
    aligned: bool,
    begun: bool,
}

impl<B> InputChannel<B> {
    /// Whether the channel holds the watermark back.
    fn is_active(&self) -> bool {
        !self.idle && self.watermark < MAX_WATERMARK
    }
}

/// The combined watermark of some channels; `None` while they are idle.
fn combined_watermark<'a, B: 'a>(
    mut channels: impl Iterator<Item = &'a InputChannel<B>> + Clone,
) -> Option<Timestamp> {
    let slowest = channels.clone().filter(|c| c.is_active()).map(|c| c.watermark).min();
    slowest.or_else(|| channels.all(|c| c.watermark == MAX_WATERMARK).then_some(MAX_WATERMARK))
}

/// What the task has to do next.
#[derive(Debug)]
pub(crate) enum GateEvent<B> {
    Batch {
        input: usize,
        batch: B,
    },
    /// Event time has advanced.
    Watermark(Timestamp),
    /// All channels are idle, or one is active again.
    Idle(bool),
    /// The barrier has arrived on every channel; they are open again.
    Aligned(Barrier),
    /// Every channel has ended.
    End,
    /// An element that changes nothing by itself.
    Nothing,
    /// No channel has anything to read.
    Empty,
}

pub(crate) struct Gate<B> {
    channels: Vec<InputChannel<B>>,
    next: usize,
    /// Channels are read in the order of their watermarks.
    in_order: bool,
    watermark: Timestamp,
    /// That of each of several inputs.
    inputs: Vec<Timestamp>,
    idle: bool,
    /// The gate has just reported a change of idleness, and the watermark may have advanced with it.
    watermark_is_stale: bool,
    barrier: Option<Barrier>,
    /// When the barrier came on the first channel.
    aligns_since: Instant,
    /// Barriers of this checkpoint and earlier ones that still come are of checkpoints that were given up.
    closed: CheckpointId,
    /// The latest checkpoint that is known to have been triggered.
    announced: CheckpointId,
    /// All channels have.
    begun: bool,
}

impl<B> Gate<B> {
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
                idle: false,
                ended: false,
                aligned: false,
                begun: false,
            })
            .collect();
        let inputs = channels.iter().map(|c| c.index + 1).max().unwrap_or_default();
        let inputs = if inputs > 1 { vec![MIN_WATERMARK; inputs] } else { Vec::new() };
        Self {
            channels,
            next: 0,
            in_order,
            watermark: MIN_WATERMARK,
            inputs,
            idle: false,
            watermark_is_stale: false,
            barrier: None,
            aligns_since: Instant::now(),
            closed: 0,
            announced: 0,
            begun: false,
        }
    }

    /// The next of several inputs whose own watermark has advanced since it was asked for, and that watermark.
    pub(crate) fn next_input_watermark(&mut self) -> Option<(usize, Timestamp)> {
        self.inputs.iter_mut().enumerate().find_map(|(input, known)| {
            let channels = self.channels.iter().filter(|c| c.index == input);
            let watermark = combined_watermark(channels).filter(|watermark| watermark > known)?;
            *known = watermark;
            Some((input, watermark))
        })
    }

    /// Every channel has delivered something.
    pub(crate) fn has_begun(&self) -> bool {
        self.begun
    }

    /// How long the last barrier that came on every channel took from the first to the last.
    pub(crate) fn aligned_within(&self) -> Duration {
        self.aligns_since.elapsed()
    }

    /// The barrier is here on some channels but not on all.
    pub(crate) fn is_aligning(&self) -> bool {
        self.barrier.is_some()
    }

    /// The barriers of this checkpoint are on their way.
    pub(crate) fn announce(&mut self, checkpoint: CheckpointId) {
        self.announced = self.announced.max(checkpoint);
    }

    fn expects_barrier(&self) -> bool {
        self.is_aligning() || self.announced > self.closed
    }

    /// Waits no more for the barriers of this checkpoint and of earlier ones.
    pub(crate) fn abort(&mut self, checkpoint: CheckpointId) {
        if self.barrier.as_ref().is_some_and(|barrier| barrier.checkpoint <= checkpoint) {
            self.open(checkpoint);
        }
        self.closed = self.closed.max(checkpoint);
    }

    fn open(&mut self, checkpoint: CheckpointId) {
        self.channels.iter_mut().for_each(|c| c.aligned = false);
        self.barrier = None;
        self.closed = self.closed.max(checkpoint);
    }

    /// Channels whose watermark is beyond this one are ahead of others.
    fn limit(&self) -> Timestamp {
        if !self.in_order || self.is_aligning() {
            return MAX_WATERMARK;
        }
        combined_watermark(self.channels.iter()).unwrap_or(MAX_WATERMARK)
    }

    /// Why the gate is empty, and the positions of the channels that could change that.
    pub(crate) fn awaited(&self) -> (WaitReason, impl Iterator<Item = usize>) {
        let reason = match (self.begun, self.expects_barrier(), self.in_order) {
            (false, ..) => WaitReason::FirstElement,
            (_, true, _) => WaitReason::Barrier,
            (.., true) => WaitReason::Watermark,
            _ => WaitReason::Input,
        };
        let limit = self.limit();
        let is_awaited = move |channel: &InputChannel<B>| match reason {
            WaitReason::FirstElement => !channel.begun,
            WaitReason::Barrier => !channel.aligned,
            WaitReason::Watermark => channel.is_active() && channel.watermark <= limit,
            _ => !channel.ended,
        };
        (reason, (0..self.channels.len()).filter(move |position| is_awaited(&self.channels[*position])))
    }

    /// Takes one element from the channels in turn.
    ///
    /// # Errors
    /// When a channel is broken.
    pub(crate) fn next(&mut self) -> OperatorResult<GateEvent<B>> {
        if std::mem::take(&mut self.watermark_is_stale) {
            return Ok(self.advance());
        }
        let limit = self.limit();
        match self.read_up_to(limit)? {
            GateEvent::Empty if limit < MAX_WATERMARK && self.expects_barrier() => {
                self.read_up_to(MAX_WATERMARK)
            }
            event => Ok(event),
        }
    }

    /// Takes one element from the channels whose watermark is at most `limit`.
    fn read_up_to(&mut self, limit: Timestamp) -> OperatorResult<GateEvent<B>> {
        for _ in 0..self.channels.len() {
            let current = self.next;
            self.next = (self.next + 1) % self.channels.len();
            let channel = &mut self.channels[current];
            let is_ahead = channel.watermark > limit && !channel.idle && !channel.ended;
            if is_ahead || channel.aligned || (channel.begun && !self.begun) {
                continue;
            }
            if let Some(element) = channel.receiver.receive()? {
                if !self.begun {
                    channel.begun = true;
                    self.begun = self.channels.iter().all(|c| c.begun);
                }
                return Ok(self.take(current, element));
            }
        }
        Ok(GateEvent::Empty)
    }

    fn take(&mut self, current: usize, element: Element<B>) -> GateEvent<B> {
        debug_assert!(
            !self.channels[current].aligned,
            "read from a channel that is blocked by barrier alignment"
        );
        let control = match element {
            Element::Batch(batch) => {
                debug_assert!(!self.channels[current].ended, "received rows after the end of input");
                return GateEvent::Batch { input: self.channels[current].index, batch };
            }
            Element::Control(control) => control,
        };
        let channel = &mut self.channels[current];
        match control {
            Control::Watermark(watermark) => {
                channel.watermark = channel.watermark.max(watermark);
                self.advance()
            }
            Control::Idle | Control::Active => {
                channel.idle = matches!(control, Control::Idle);
                self.advance()
            }
            Control::End => {
                channel.ended = true;
                channel.watermark = MAX_WATERMARK;
                if self.channels.iter().all(|c| c.ended) { GateEvent::End } else { self.advance() }
            }
            Control::Barrier(barrier) => {
                if barrier.checkpoint <= self.closed {
                    return GateEvent::Nothing;
                }
                if self.barrier.as_ref().is_some_and(|earlier| earlier.checkpoint < barrier.checkpoint) {
                    // What is before this barrier on this channel was not taken into the earlier checkpoint.
                    self.abort(barrier.checkpoint - 1);
                }
                self.channels[current].aligned = true;
                if self.barrier.is_none() {
                    self.aligns_since = Instant::now();
                }
                self.barrier = Some(barrier.clone());
                if self.channels.iter().any(|c| !c.aligned) {
                    return GateEvent::Nothing;
                }
                self.open(barrier.checkpoint);
                GateEvent::Aligned(barrier)
            }
        }
    }

    /// Reports a change of idleness, or else of the watermark.
    fn advance(&mut self) -> GateEvent<B> {
        let combined = combined_watermark(self.channels.iter());
        if combined.is_none() != self.idle {
            self.idle = combined.is_none();
            self.watermark_is_stale = !self.idle;
            return GateEvent::Idle(self.idle);
        }
        match combined {
            Some(watermark) if watermark > self.watermark => {
                self.watermark = watermark;
                GateEvent::Watermark(watermark)
            }
            _ => GateEvent::Nothing,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;
    use crate::element::BarrierKind;

    struct Script(VecDeque<Element<&'static str>>);
    impl Receiver<&'static str> for Script {
        fn receive(&mut self) -> OperatorResult<Option<Element<&'static str>>> {
            Ok(self.0.pop_front())
        }
    }

    fn gate(channels: Vec<Vec<Element<&'static str>>>, in_order: bool) -> Gate<&'static str> {
        let receivers = channels.into_iter().enumerate();
        Gate::new(receivers.map(|(i, c)| (i, Box::new(Script(c.into())) as Box<dyn Receiver<_>>)), in_order)
    }

    fn run(channels: Vec<Vec<Element<&'static str>>>) -> Vec<String> {
        all(gate(channels, false))
    }

    fn all(mut gate: Gate<&'static str>) -> Vec<String> {
        let mut seen = Vec::new();
        loop {
            match gate.next().expect("no channel is broken") {
                GateEvent::Empty => return seen,
                GateEvent::Nothing => {}
                GateEvent::Batch { input, batch } => seen.push(format!("{input}:{batch}")),
                GateEvent::Aligned(barrier) => seen.push(format!("barrier {}", barrier.checkpoint)),
                other => seen.push(format!("{other:?}")),
            }
        }
    }

    fn barrier(checkpoint: u64) -> Element<&'static str> {
        Element::Control(Control::Barrier(Barrier {
            checkpoint,
            kind: BarrierKind::Checkpoint,
            config: Default::default(),
            savepoint: None,
            builds_on: None,
        }))
    }

    fn watermark(time: Timestamp) -> Element<&'static str> {
        Element::Control(Control::Watermark(time))
    }

    #[test]
    fn nobody_is_read_on_before_all_have_begun() {
        let (sender, scripts) = std::sync::mpsc::channel();
        struct Late(std::sync::mpsc::Receiver<Element<&'static str>>);
        impl Receiver<&'static str> for Late {
            fn receive(&mut self) -> OperatorResult<Option<Element<&'static str>>> {
                Ok(self.0.try_recv().ok())
            }
        }
        let first = vec![Element::Control(Control::Active), watermark(5), Element::Batch("late by 5")];
        let receivers: [(usize, Box<dyn Receiver<_>>); 2] =
            [(0, Box::new(Script(first.into()))), (1, Box::new(Late(scripts)))];
        let mut gate = Gate::new(receivers, false);
        assert!(matches!(gate.next(), Ok(GateEvent::Nothing)));
        assert!(matches!(gate.next(), Ok(GateEvent::Empty)), "the other may hold the watermark back or not");
        assert!(!gate.has_begun());
        sender.send(watermark(MAX_WATERMARK)).expect("it is there");
        assert!(matches!(gate.next(), Ok(GateEvent::Nothing)));
        assert!(gate.has_begun());
        assert!(matches!(gate.next(), Ok(GateEvent::Watermark(5))));
        assert!(matches!(gate.next(), Ok(GateEvent::Batch { batch: "late by 5", .. })));
    }

    #[test]
    fn a_channel_behind_the_barrier_waits_for_the_others() {
        use Element::Batch;
        let seen = run(vec![
            vec![Batch("a"), barrier(1), Batch("after")],
            vec![Batch("b"), Batch("c"), Batch("d"), barrier(1), Batch("later")],
        ]);
        assert_eq!(seen, ["0:a", "1:b", "1:c", "1:d", "barrier 1", "0:after", "1:later"]);
    }

    #[test]
    fn a_later_barrier_gives_up_the_earlier_one() {
        use Element::Batch;
        let seen = run(vec![
            vec![Batch("a"), barrier(1), Batch("b"), barrier(2), Batch("c")],
            vec![Batch("d"), barrier(2), barrier(1), Batch("e")],
        ]);
        assert_eq!(seen, ["0:a", "1:d", "0:b", "barrier 2", "0:c", "1:e"]);
    }

    #[test]
    fn nobody_waits_for_the_barrier_of_a_checkpoint_that_was_given_up() {
        use Element::Batch;
        let mut gate = gate(vec![vec![barrier(1), Batch("a")], vec![Batch("b")]], false);
        let taken = |gate: &mut Gate<&'static str>| match gate.next() {
            Ok(GateEvent::Batch { batch, .. }) => Some(batch),
            _ => None,
        };
        assert_eq!([taken(&mut gate), taken(&mut gate), taken(&mut gate)], [None, Some("b"), None]);
        assert!(gate.is_aligning());
        gate.abort(1);
        assert_eq!(taken(&mut gate), Some("a"));
        assert!(!gate.is_aligning());
    }

    #[test]
    fn the_watermark_is_the_minimum_of_the_channels_that_are_not_idle() {
        let (idle, active) = (|| Element::Control(Control::Idle), || Element::Control(Control::Active));
        let seen = run(vec![
            vec![watermark(5), watermark(7), watermark(8), watermark(9)],
            vec![watermark(3), idle(), active(), watermark(4), idle()],
        ]);
        assert_eq!(seen, ["Watermark(3)", "Watermark(7)", "Watermark(8)", "Watermark(9)"]);
    }

    #[test]
    fn a_finished_channel_does_not_end_event_time_while_another_is_idle() {
        let (idle, active) = (Element::Control(Control::Idle), Element::Control(Control::Active));
        let finishes = vec![watermark(5), watermark(6), watermark(MAX_WATERMARK)];
        let seen = run(vec![finishes, vec![watermark(3), idle, active, watermark(9)]]);
        assert_eq!(seen, ["Watermark(3)", "Watermark(6)", "Idle(true)", "Idle(false)", "Watermark(9)"]);
    }

    #[test]
    fn event_time_ends_on_a_channel_that_is_idle() {
        let seen = run(vec![vec![Element::Control(Control::Idle), watermark(MAX_WATERMARK)]]);
        assert_eq!(seen, ["Idle(true)", "Idle(false)", &format!("Watermark({MAX_WATERMARK})")]);
    }

    #[test]
    fn who_is_ahead_waits_until_the_others_have_come_as_far() {
        use Element::Batch;
        let end = || Element::Control(Control::End);
        let ahead = vec![Batch("a"), watermark(9), Batch("late by 9"), watermark(20), Batch("c"), end()];
        let behind =
            vec![Batch("d"), watermark(3), Batch("e"), watermark(8), Batch("f"), watermark(30), end()];
        let read = |channels| {
            let seen = all(gate(channels, true));
            let own = |of: &str| seen.iter().position(|s| s.ends_with(of)).expect("it came");
            (
                own("late by 9") > own("Watermark(9)"),
                own(":c") > own("Watermark(20)"),
                own(":f") < own("Watermark(9)"),
            )
        };
        assert_eq!(read(vec![ahead.clone(), behind.clone()]), (true, true, true));
        assert_eq!(read(vec![behind, ahead.clone()]), (true, true, true));
        // Nothing comes from the other yet.
        let mut waiting = gate(vec![ahead, vec![Batch("d")]], true);
        let taken: Vec<_> = std::iter::from_fn(|| match waiting.next() {
            Ok(GateEvent::Empty) | Err(_) => None,
            Ok(event) => Some(matches!(event, GateEvent::Batch { .. })),
        })
        .collect();
        assert_eq!(taken, [true, true, false]);
    }

    #[test]
    fn who_is_ahead_is_read_up_to_a_barrier_that_others_have_delivered() {
        use Element::{Batch, Control as Told};
        let ahead = vec![watermark(9), Batch("a"), barrier(1), Batch("b")];
        let behind = vec![watermark(3), barrier(1), Batch("c"), Told(Control::Idle)];
        let seen = all(gate(vec![ahead, behind], true));
        assert_eq!(seen, ["Watermark(3)", "0:a", "barrier 1", "1:c", "Watermark(9)", "0:b"]);
    }

    #[test]
    fn an_ended_channel_holds_nothing_back_and_still_delivers_barriers() {
        let end = || Element::Control(Control::End);
        let seen = run(vec![
            vec![watermark(5), end(), barrier(1), barrier(2)],
            vec![watermark(3), barrier(1), watermark(9), end(), barrier(2)],
        ]);
        assert_eq!(seen, ["Watermark(3)", "barrier 1", "Watermark(9)", "End", "barrier 2"]);
    }
}
