//! Decides how long the reader pauses before it reads the replication stream's socket.
//!
//! The server sends each change on its own, so a reader that keeps up would pay for a wakeup, a system call
//! and a small batch every few rows. The reader therefore follows a [`Tick`]. A busy stream has its own pauses,
//! because the server would fill the socket during a longer one, and then wait. They double while it stays busy, so
//! that a short burst is not delayed for long.

use std::time::{Duration, Instant};

use streamkeeper_net::tick::Tick;

/// A read of fewer bytes has drained the socket. Over TLS, a read returns no more than this.
const MIN_READ_BYTES: usize = 16 << 10;
const MIN_PAUSE: Duration = Duration::from_millis(1);
const MAX_PAUSE: Duration = Duration::from_millis(40);
/// A barrier can wait for the reader, and so for its pause.
const MAX_BUDGET: Duration = Duration::from_millis(200);
/// From this rate on, the longest pause gathers several hundred rows.
const BUSY_BYTES_PER_SECOND: f64 = 2e6;

pub(super) struct Pacing {
    bytes_since_read: usize,
    bytes_since_pause: usize,
    paused_at: Instant,
    busy_pause: Duration,
    tick: Tick,
}

impl Pacing {
    pub(super) fn new(now: Instant, latency_budget: Duration) -> Self {
        let tick = Tick::new(latency_budget.min(MAX_BUDGET));
        Self { bytes_since_read: 0, bytes_since_pause: 0, paused_at: now, busy_pause: MIN_PAUSE, tick }
    }

    pub(super) fn count_message(&mut self, bytes: usize) {
        self.bytes_since_read += bytes;
    }

    /// `None` if the socket may have more data, or if the last read completed no message.
    pub(super) fn pause_before_read(&mut self, now: Instant) -> Option<Duration> {
        let read_bytes = std::mem::take(&mut self.bytes_since_read);
        self.bytes_since_pause += read_bytes;
        if !(1..MIN_READ_BYTES).contains(&read_bytes) {
            return None;
        }

        let elapsed = now - std::mem::replace(&mut self.paused_at, now);
        let bytes = std::mem::take(&mut self.bytes_since_pause);
        let is_busy = bytes as f64 >= BUSY_BYTES_PER_SECOND * elapsed.as_secs_f64();
        self.busy_pause = if is_busy { MAX_PAUSE.min(2 * self.busy_pause) } else { MIN_PAUSE };
        Some(if is_busy { self.busy_pause } else { self.tick.pause_after_step() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_busy_and_drained_stream_has_long_pauses() {
        let start = Instant::now();
        let mut pacing = Pacing::new(start, Duration::ZERO);
        let mut read = |ms, bytes| {
            pacing.count_message(bytes);
            pacing.pause_before_read(start + Duration::from_millis(ms))
        };

        assert_eq!(read(100, 0), None);
        assert_eq!(read(150, 300), Some(Duration::ZERO));

        let mut now_ms = 151;
        for pause_ms in [2, 4, 8, 16, 32, 40, 40] {
            assert_eq!(read(now_ms, 256 << 10), None);
            assert_eq!(read(now_ms, 300), Some(Duration::from_millis(pause_ms)));
            now_ms += pause_ms;
        }
        assert_eq!(read(now_ms, 300), Some(Duration::ZERO));
    }
}
