//! Aligns checkpoints with transaction boundaries: decides whether a barrier waits. Does no I/O.
//!
//! A snapshot can count as one transaction. The wait can be bounded by time, and by size: a table retains all
//! rows that were replaced since its last published checkpoint.

use std::time::{Duration, Instant};

use streamkeeper_dataflow::base::notice;
use streamkeeper_diagnostics::{OptIn, WarningKind};

use super::MAX_CHECKPOINT_DELAY;

/// The position of the last emitted row relative to transaction boundaries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Snapshot,
    InTransaction,
    /// The emitted rows form a consistent state of the database.
    Boundary,
}

pub(super) struct CheckpointAlignment {
    max_delay: Duration,
    max_bytes: usize,
    /// Whether readers see whole transactions even if a limit is exceeded.
    hides_torn_checkpoints: bool,
    phase: Phase,
    /// The size of the rows emitted for the current transaction.
    transaction_bytes: usize,
    waiting_since: Option<Instant>,
    /// Whether the delay or size limit was exceeded. No barrier is then deferred before the next transaction
    /// boundary.
    has_stopped_deferring: bool,
}

impl CheckpointAlignment {
    pub(super) fn new(max_delay: Duration, max_bytes: usize, hides_torn_checkpoints: bool) -> Self {
        let phase = Phase::Boundary;
        Self {
            max_delay,
            max_bytes,
            hides_torn_checkpoints,
            phase,
            transaction_bytes: 0,
            waiting_since: None,
            has_stopped_deferring: false,
        }
    }

    /// Records that the source has emitted `bytes` of rows, and is now in `phase`.
    pub(super) fn advance(&mut self, phase: Phase, bytes: usize) {
        self.phase = phase;
        match phase {
            Phase::Boundary => *self = Self::new(self.max_delay, self.max_bytes, self.hides_torn_checkpoints),
            Phase::InTransaction => self.transaction_bytes += bytes,
            // Snapshot rows do not count toward `max_bytes`: they are only inserts, so a table retains no old
            // row versions for them.
            Phase::Snapshot => {}
        }
    }

    /// Whether a barrier must wait for the end of the transaction or snapshot. Once a limit is exceeded,
    /// warns and stops deferring.
    pub(super) fn defers_barrier(&mut self, now: Instant, source: &str) -> bool {
        if self.phase == Phase::Boundary || self.max_delay.is_zero() || self.has_stopped_deferring {
            return false;
        }
        let (kind, reason) = if now - *self.waiting_since.get_or_insert(now) >= self.max_delay {
            let option = MAX_CHECKPOINT_DELAY.name;
            (WarningKind::Chosen(OptIn::MaxCheckpointDelay), format!("takes longer than '{option}'"))
        } else if self.transaction_bytes > self.max_bytes {
            // Every change is still delivered once; the rest of the transaction only comes a checkpoint later.
            (WarningKind::Speed, "is larger than half of taskmanager.memory.managed.size".to_owned())
        } else {
            return true;
        };
        let what = if self.phase == Phase::Snapshot { "the initial snapshot" } else { "a transaction" };
        if !self.hides_torn_checkpoints {
            notice::warn(
                kind,
                format_args!(
                    "{what} of {source} {reason}: checkpoints no longer wait for its end, so readers see it in \
                 parts"
                ),
            );
        }
        (self.has_stopped_deferring, self.waiting_since) = (true, None);
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn barrier_waits_for_a_transaction_boundary_until_the_delay_or_size_limit() {
        let mut alignment = CheckpointAlignment::new(MINUTE, 100, false);
        let start = Instant::now();
        alignment.advance(Phase::Snapshot, 1000);
        assert!(alignment.defers_barrier(start, "t") && alignment.defers_barrier(start + MINUTE / 2, "t"));
        assert!(!alignment.defers_barrier(start + MINUTE, "t"), "the snapshot takes too long");
        alignment.advance(Phase::Snapshot, 1000);
        assert!(!alignment.defers_barrier(start + MINUTE, "t"), "later barriers do not wait either");

        alignment.advance(Phase::Boundary, 1000);
        assert!(!alignment.defers_barrier(start + 2 * MINUTE, "t"));
        alignment.advance(Phase::InTransaction, 60);
        assert!(alignment.defers_barrier(start + 2 * MINUTE, "t"));
        alignment.advance(Phase::InTransaction, 60);
        assert!(!alignment.defers_barrier(start + 2 * MINUTE, "t"), "the transaction is too large");
    }

    #[test]
    fn zero_delay_never_defers_a_barrier() {
        let mut alignment = CheckpointAlignment::new(Duration::ZERO, 100, false);
        alignment.advance(Phase::InTransaction, 1);
        assert!(!alignment.defers_barrier(Instant::now(), "t"));
    }
}
