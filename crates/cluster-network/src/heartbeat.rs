//! Heartbeats on a data exchange connection, which detect that its packets are dropped silently.
//!
//! A heartbeat needs no credit, and the reader never waits for a task, so backpressure does not delay it.
//!
//! Invariant: silence is counted in ticks of [`INTERVAL`], not by the clock, so a pause of this process does
//! not count against the peer.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The interval between heartbeats. It is fixed, because peers may have different timeouts.
pub(super) const INTERVAL: Duration = Duration::from_millis(500);

/// Tracks whether a connection's reader is receiving bytes.
#[derive(Default)]
pub(super) struct Activity {
    /// Whether bytes have arrived since the last tick, possibly only a part of a large frame.
    has_received: AtomicBool,
}

impl Activity {
    pub(super) fn on_bytes(&self) {
        self.has_received.store(true, Ordering::Relaxed);
    }

    /// Returns how long the peer has been silent after one more [`INTERVAL`], given the previous `silence`.
    /// Returns zero if bytes have arrived.
    pub(super) fn tick(&self, silence: Duration) -> Duration {
        if self.has_received.swap(false, Ordering::Relaxed) { Duration::ZERO } else { silence + INTERVAL }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_is_measured_from_the_last_bytes() {
        let activity = Activity::default();
        assert_eq!(activity.tick(INTERVAL), 2 * INTERVAL);

        activity.on_bytes();
        assert_eq!(activity.tick(2 * INTERVAL), Duration::ZERO);
        assert_eq!(activity.tick(Duration::ZERO), INTERVAL);
    }
}
