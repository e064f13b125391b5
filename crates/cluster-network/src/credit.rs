//! Credit-based flow control for one channel, in bytes, at both ends. Performs no I/O.
//!
//! Nothing is sent until the receiver announces its window. Bytes that were sent and not yet granted back are
//! in flight. A batch is sent if it fits in the window together with the bytes in flight, or if at most a
//! quarter of the window is in flight; so a batch larger than the window can still pass. A control message is
//! always sent, and costs [`CONTROL_COST`], so that producers that send nothing else are back-pressured too.
//! The receiver grants back consumed bytes once they reach a quarter of the window, or exceed what it still
//! buffers: a sender may keep less than the window in flight, and then waits for all of it.
//!
//! On a live stream, nearly every frame drains the receiver, and a grant for each would double the wake-ups. A small
//! grant therefore waits for another frame to travel with, unless the sender has reported that it is blocked.
//!
//! Invariant: a receiver buffers at most its window, or a quarter of it plus one batch, besides a bounded
//! number of control messages. A peer that sends more violates the protocol.

use streamkeeper_dataflow::transport::network::FrameKind;

use super::frame::ProtocolViolation;

/// The credit cost of a control message, and the fixed cost of a batch on top of its bytes.
pub(super) const CONTROL_COST: u64 = 64;

/// A grant is small below this fraction of the window. A sender starts with four times as much, so the delay rarely
/// blocks it.
pub(super) const SMALL_GRANT_DIVISOR: u64 = 32;

/// Maximum number of control messages that a receiver buffers beyond its window.
const MAX_CONTROL_FRAMES: u64 = 4096;

/// Maximum total size of the control messages that a receiver buffers.
const MAX_CONTROL_BYTES: u64 = 64 << 20;

/// The credit cost of a frame.
pub(super) fn cost(kind: FrameKind, length: usize) -> u64 {
    match kind {
        FrameKind::Data => length as u64 + CONTROL_COST,
        FrameKind::Control => CONTROL_COST,
    }
}

/// Whether a batch may be sent while `in_flight` bytes are in flight.
fn fits_window(window: u64, in_flight: u64, cost: u64) -> bool {
    in_flight <= window / 4 || in_flight.saturating_add(cost) <= window
}

/// The sender's side of a channel's flow control.
#[derive(Debug, Default)]
pub(super) struct SendWindow {
    /// The receiver's window in bytes; `None` until the receiver has opened the channel.
    window: Option<u64>,
    in_flight: u64,
}

impl SendWindow {
    pub(super) fn open(&mut self, window: u64) {
        self.window = Some(window);
    }

    pub(super) fn may_send(&self, kind: FrameKind, cost: u64) -> bool {
        self.window
            .is_some_and(|window| kind == FrameKind::Control || fits_window(window, self.in_flight, cost))
    }

    pub(super) fn on_sent(&mut self, cost: u64) {
        debug_assert!(self.window.is_some(), "a frame was sent before the receiver announced its window");
        self.in_flight += cost;
    }

    pub(super) fn on_grant(&mut self, bytes: u64) -> Result<(), ProtocolViolation> {
        let remaining = self.in_flight.checked_sub(bytes);
        self.in_flight = remaining.ok_or_else(|| {
            ProtocolViolation(format!(
                "{bytes} bytes of credit were returned, but only {} are in flight",
                self.in_flight
            ))
        })?;
        Ok(())
    }
}

/// The receiver's side of a channel's flow control.
#[derive(Debug)]
pub(super) struct ReceiveWindow {
    window: u64,
    /// Bytes that were received and not consumed yet.
    buffered_bytes: u64,
    control_count: u64,
    control_bytes: u64,
    /// Bytes that were consumed and not granted back yet.
    ungranted_bytes: u64,
}

impl ReceiveWindow {
    pub(super) fn new(window: u64) -> Self {
        Self { window, buffered_bytes: 0, control_count: 0, control_bytes: 0, ungranted_bytes: 0 }
    }

    /// Checks a frame against the window, before its payload is read.
    pub(super) fn on_arrival(&mut self, kind: FrameKind, length: usize) -> Result<(), ProtocolViolation> {
        let cost = cost(kind, length);
        debug_assert!(
            self.buffered_bytes > 0 || self.ungranted_bytes == 0,
            "an empty receiver withholds credit: {self:?}"
        );
        match kind {
            FrameKind::Data if !fits_window(self.window, self.buffered_bytes, cost) => {
                let Self { window, buffered_bytes: buffered, .. } = self;
                return Err(ProtocolViolation(format!(
                    "received {cost} bytes without credit: {buffered} of {window} are buffered"
                )));
            }
            FrameKind::Data => {}
            FrameKind::Control => {
                self.control_count += 1;
                self.control_bytes += length as u64;
                let limit = self.window / CONTROL_COST + MAX_CONTROL_FRAMES;
                if self.control_count > limit || self.control_bytes > MAX_CONTROL_BYTES {
                    return Err(ProtocolViolation(format!(
                        "received more than {limit} control messages, or more than \
                         {MAX_CONTROL_BYTES} bytes of them"
                    )));
                }
            }
        }
        self.buffered_bytes += cost;
        Ok(())
    }

    /// Records that the task has consumed a frame. Returns the credit to grant now, if any.
    pub(super) fn on_consumed(&mut self, kind: FrameKind, length: usize) -> Option<u64> {
        let cost = cost(kind, length);
        debug_assert!(cost <= self.buffered_bytes, "a frame was consumed that never arrived: {self:?}");
        self.buffered_bytes = self.buffered_bytes.saturating_sub(cost);
        if kind == FrameKind::Control {
            self.control_count = self.control_count.saturating_sub(1);
            self.control_bytes = self.control_bytes.saturating_sub(length as u64);
        }
        debug_assert!(self.ungranted_bytes <= self.window / 4, "a grant is overdue: {self:?}");
        self.ungranted_bytes += cost;
        (self.ungranted_bytes > self.buffered_bytes.min(self.window / 4))
            .then(|| std::mem::take(&mut self.ungranted_bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_sent_without_a_receiver_and_control_frames_bypass_a_full_window() {
        let mut window = SendWindow::default();
        assert!(!window.may_send(FrameKind::Control, 64) && !window.may_send(FrameKind::Data, 1));
        window.open(100);
        assert!(
            window.may_send(FrameKind::Data, 1_000_000),
            "larger than the window, but nothing is in flight"
        );
        window.on_sent(70);
        assert!(window.may_send(FrameKind::Data, 30) && !window.may_send(FrameKind::Data, 31));
        assert!(window.may_send(FrameKind::Control, 64));
        assert!(window.on_grant(71).is_err());
        window.on_grant(45).expect("was in flight");
        assert!(window.may_send(FrameKind::Data, 1_000_000), "a quarter of the window is in flight");
    }

    #[test]
    fn exceeding_the_window_or_the_control_limit_is_a_violation() {
        let mut window = ReceiveWindow::new(1000);
        window.on_arrival(FrameKind::Data, 5000).expect("an oversized batch is allowed into an empty buffer");
        assert!(window.on_arrival(FrameKind::Data, 1).is_err());
        for _ in 0..MAX_CONTROL_FRAMES + 1000 / CONTROL_COST {
            window.on_arrival(FrameKind::Control, 10).expect("no credit needed");
        }
        assert!(window.on_arrival(FrameKind::Control, 10).is_err());
        let mut window = ReceiveWindow::new(1000);
        window.on_arrival(FrameKind::Control, MAX_CONTROL_BYTES as usize).expect("at the limit");
        assert!(window.on_arrival(FrameKind::Control, 1).is_err());
    }

    #[test]
    fn credit_is_granted_at_a_quarter_window_or_when_the_buffer_drains() {
        let mut window = ReceiveWindow::new(1000);
        for _ in 0..4 {
            window.on_arrival(FrameKind::Data, 100).expect("fits");
        }
        assert_eq!(window.on_consumed(FrameKind::Data, 100), None);
        assert_eq!(window.on_consumed(FrameKind::Data, 100), Some(328));
        assert_eq!(window.on_consumed(FrameKind::Data, 100), None);
        assert_eq!(
            window.on_consumed(FrameKind::Data, 100),
            Some(328),
            "a drained buffer should grant all remaining credit"
        );
    }
}
