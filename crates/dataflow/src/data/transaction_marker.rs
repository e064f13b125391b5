//! The markers from which a task learns where its input is a *consistent cut*: where it reflects only whole
//! transactions of each database upstream.
//!
//! The readers number their boundaries by the clock, in *ticks*. The cut of a tick consists of each reader's first
//! boundary at or after that tick, so a reader that was in a transaction makes up for all ticks that it has missed.
//!
//! A marker travels as a barrier of checkpoint 0, because [`Control`] is a released exhaustive enum.

use std::sync::Arc;

use super::element::{Barrier, BarrierKind, Control};
use super::live_config::ConfigSnapshot;
use crate::base::ids::CheckpointId;

const TAG_BITS: u32 = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TransactionMarker {
    /// The channel is at the cut of all ticks since its previous marker, up to this one.
    Boundary(u64),
    /// The ticks up to this one have no cut, because a checkpoint has intervened.
    Skipped(u64),
    /// The next barrier, that of this checkpoint, is not a cut. Any other barrier is.
    Torn(CheckpointId),
}

impl TransactionMarker {
    pub(crate) fn into_control(self, config: Arc<ConfigSnapshot>) -> Control {
        let (tag, number) = match self {
            Self::Boundary(tick) => (0, tick),
            Self::Skipped(tick) => (1, tick),
            Self::Torn(checkpoint) => (2, checkpoint),
        };
        let builds_on = Some(number << TAG_BITS | tag);
        Control::Barrier(Barrier {
            checkpoint: 0,
            kind: BarrierKind::Checkpoint,
            config,
            savepoint: None,
            builds_on,
        })
    }

    /// Returns `None` for the barrier of a checkpoint.
    pub(crate) fn from_barrier(barrier: &Barrier) -> Option<Self> {
        if barrier.checkpoint != 0 {
            return None;
        }

        let encoded = barrier.builds_on?;
        let number = encoded >> TAG_BITS;
        Some(match encoded % (1 << TAG_BITS) {
            0 => Self::Boundary(number),
            1 => Self::Skipped(number),
            _ => Self::Torn(number),
        })
    }
}
