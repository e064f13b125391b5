//! Decides which checkpoints are retained beyond the user's setting.
//!
//! Invariant: if an external system can expire uncommitted output, the previous checkpoint is retained until
//! the latest one is committed, so that the rows can be computed again.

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
