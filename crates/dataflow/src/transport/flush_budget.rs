//! Limits how often a task sends partial batches because its input has run dry. It is pure: the caller supplies
//! the time.
//!
//! The input of a task that keeps up runs dry after every batch. Flushing each time gives a sparse stream the lowest
//! latency, but would split a dense stream into ever smaller batches. A flush therefore costs time from a token
//! bucket. Up to 5,000 rows per second are sent at once, and a denser stream in 400 partial batches per second.

use std::time::{Duration, Instant};

const COST_PER_ROW: Duration = Duration::from_micros(200);
const MAX_COST_PER_CHANNEL: Duration = Duration::from_micros(2_500);

/// The capacity of the bucket, which lets a short burst pass without delay.
const CAPACITY: Duration = Duration::from_millis(50);

/// The token bucket of one producer's end of an edge.
#[derive(Debug, Default)]
pub(super) struct FlushBudget {
    /// When the bucket is full again.
    refilled_at: Option<Instant>,
}

impl FlushBudget {
    /// The earliest time for a flush of the rows that have been pending since `pending_since`.
    pub(super) fn next_flush_at(&self, pending_since: Instant) -> Instant {
        let debt = self.refilled_at.map(|at| at.saturating_duration_since(pending_since + CAPACITY));
        pending_since + debt.unwrap_or_default()
    }

    /// Records a flush. `rows` counts the rows that were emitted since the previous one.
    pub(super) fn charge(&mut self, rows: usize, channels: usize, now: Instant) {
        let times = |cost: Duration, count| cost.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX));
        let cost = times(COST_PER_ROW, rows).min(times(MAX_COST_PER_CHANNEL, channels));

        // Watermarks and barriers flush regardless of the budget, and must not accumulate debt.
        let refilled_at = self.refilled_at.unwrap_or(now).clamp(now, now + CAPACITY);
        self.refilled_at = Some(refilled_at + cost);
    }
}
