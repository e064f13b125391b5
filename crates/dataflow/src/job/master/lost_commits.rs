//! Decides which checkpoints are retained beyond the user's setting.
//!
//! Invariant: if an external system can expire uncommitted output, the previous checkpoint is retained until
//! the latest one is committed, so that the rows can be computed again.

use streamkeeper_diagnostics::warn;

use super::Master;
use crate::base::ids::CheckpointId;
use crate::checkpoint::storage::Pointer;
use crate::graph::JobGraph;
use crate::job::StartMode;

/// The minimum number of retained checkpoints, regardless of the user's setting.
pub(super) fn min_retained(graph: &JobGraph) -> usize {
    let expires = graph.vertices.iter().flat_map(|vertex| &vertex.committers).any(|(_, sink)| sink.expires());
    if expires { 2 } else { 1 }
}

/// The retained and the pinned checkpoints with which a master starts.
pub(super) fn initial_checkpoints(
    begin: &StartMode,
    pointer: Option<Pointer>,
) -> (Vec<CheckpointId>, Vec<CheckpointId>) {
    let Some(Pointer { retained, kept, .. }) = pointer else {
        return (begin.retained().to_vec(), Vec::new());
    };
    let retained = match begin {
        // When the job restores one of its own checkpoints, continue to retain the earlier ones.
        StartMode::Restore(from) if retained.contains(from) => {
            retained.into_iter().filter(|checkpoint| checkpoint <= from).collect()
        }
        _ => begin.retained().to_vec(),
    };
    (retained, kept)
}

impl Master {
    /// Records the pinned checkpoints in the checkpoint [`Pointer`] when the job ends, because no later
    /// checkpoint will record them.
    pub(super) fn publish_pinned_checkpoints(&self) {
        let retained = self.retained.clone();
        let kept = self.pinned_checkpoints.clone();
        let pointer = Pointer { v: crate::snapshot::manifest::VERSION, retained, kept };
        if let Err(reason) = self.pointer.publish(&pointer).and_then(|()| self.pointer.confirm()) {
            warn!(Unreviewed, "the pinned checkpoints may be deleted: {reason}");
        }
    }
}
