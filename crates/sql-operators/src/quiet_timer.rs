//! Detects that an operator's input has paused.
//!
//! The pause is counted in ticks, and the task reads its input between two ticks. Time in which the task was
//! blocked or descheduled therefore counts as one tick at most.

use streamkeeper_dataflow::base::time::Timestamp;

/// The number of ticks in a quiet period.
const TICKS: Timestamp = 10;

/// A timer that expires when it has not been restarted for a period. The default timer is stopped.
#[derive(Debug, Default)]
pub(crate) struct QuietTimer {
    tick_ms: Timestamp,
    remaining_ticks: Timestamp,
    next_tick_at: Timestamp,
}

impl QuietTimer {
    pub(crate) fn start(now: Timestamp, period_ms: Timestamp) -> Self {
        let tick_ms = period_ms / TICKS;
        Self { tick_ms, remaining_ticks: TICKS, next_tick_at: now + tick_ms }
    }

    /// When to call [`Self::expires`] next. `None` if the timer is stopped, or has expired.
    pub(crate) fn next_tick(&self) -> Option<Timestamp> {
        (self.remaining_ticks > 0).then_some(self.next_tick_at)
    }

    /// Counts a tick if one is due, and returns whether it was the last.
    pub(crate) fn expires(&mut self, now: Timestamp) -> bool {
        if self.next_tick().is_none_or(|due| due > now) {
            return false;
        }
        self.remaining_ticks -= 1;
        self.next_tick_at = now.saturating_add(self.tick_ms);
        self.remaining_ticks == 0
    }
}
