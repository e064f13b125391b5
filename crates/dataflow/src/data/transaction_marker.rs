//! The markers from which a task learns where its input is a *consistent cut*: where it reflects only whole
//! transactions of each database upstream.
//!
//! The readers number their boundaries by the clock, in *ticks*. The cut of a tick consists of each reader's first
//! boundary at or after that tick, so a reader that was in a transaction makes up for all ticks that it has missed.

use serde::{Deserialize, Serialize};

use crate::base::ids::CheckpointId;

/// Describes a channel's position relative to the transactions upstream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransactionMarker {
    /// The channel is at the cut of all ticks since its previous marker, up to this one.
    Boundary(u64),
    /// The ticks up to this one have no cut, because a checkpoint has intervened.
    Skipped(u64),
    /// The next barrier, that of this checkpoint, is not a cut. Any other barrier is.
    Torn(CheckpointId),
}
