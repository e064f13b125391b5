//! Tracks an operator's incremental checkpoints: which earlier checkpoint each delta is based on.

use streamkeeper_dataflow::checkpoint::increment::{
    CheckpointParts, DeltaScope, IncrementHistory, IncrementTracker,
};
use streamkeeper_dataflow::element::CheckpointId;

#[derive(Default)]
pub(super) struct IncrementalTracker {
    increments: IncrementTracker,
    /// The latest checkpoint, for the one that comes; `None`: that stands by itself.
    builds_on: Option<CheckpointId>,
    /// The one that is captured, what it builds on, and what it has to have.
    taking: Option<(CheckpointId, CheckpointId, DeltaScope)>,
}

impl IncrementalTracker {
    /// The state is that of a checkpoint, which consists of these parts.
    pub(super) fn restored(&mut self, parts: CheckpointParts) {
        self.increments.restored(parts);
    }

    /// The next checkpoint may leave out what this one has.
    pub(super) fn builds_on(&mut self, checkpoint: CheckpointId) {
        self.builds_on = Some(checkpoint);
    }

    /// A checkpoint begins. `None`: it stands by itself, and none builds on it.
    pub(super) fn begin(&mut self, checkpoint: CheckpointId, has_layers: bool) -> Option<DeltaScope> {
        let latest = self.builds_on.take().filter(|_| has_layers)?;
        let begun = self.increments.begin(checkpoint, latest);
        self.taking = Some((checkpoint, latest, begun));
        Some(begun)
    }

    /// The turn in which something changes now.
    pub(super) fn turn(&self) -> u32 {
        self.increments.turn()
    }

    /// The checkpoint that is captured has what has changed behind this turn; `None`: all.
    pub(super) fn since(&self) -> Option<u32> {
        self.taking.and_then(|(.., begun)| begun.since)
    }

    /// The next checkpoint has all again.
    pub(super) fn end(&mut self) {
        self.increments.end();
    }

    /// For the checkpoint that was captured, by the columns that are the key in each state.
    pub(super) fn history(&mut self, keys: Vec<(&'static str, Vec<usize>)>) -> Option<IncrementHistory> {
        let (checkpoint, latest, begun) = self.taking.take()?;
        Some(self.increments.history(checkpoint, begun.since.and(Some(latest)), keys))
    }
}
