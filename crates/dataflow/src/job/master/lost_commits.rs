//! Handles rows of a completed checkpoint that could not be committed, by retaining the previous checkpoint,
//! from which they can be reproduced.
//!
//! Invariants: if an external system can expire uncommitted output, the previous checkpoint is retained until
//! the latest one is committed. At most [`MAX_RETAINED_FOR_LOST_ROWS`] checkpoints are pinned (exempt from
//! retention) for lost rows, and the job's checkpoint [`Pointer`] lists them.

use super::Master;
use crate::base::ids::CheckpointId;
use crate::base::notice::{self, Notice};
use crate::checkpoint::storage::Pointer;
use crate::graph::JobGraph;
use crate::job::StartMode;

/// Maximum number of checkpoints that are retained because rows were lost after them.
const MAX_RETAINED_FOR_LOST_ROWS: usize = 3;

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
    /// Runs `commit`. If the commit loses rows, retains the checkpoint from which the rows can be replayed.
    pub(super) fn track_lost_commits<T>(&mut self, commit: impl FnOnce(&mut Self) -> T) -> T {
        let before = self.notices.uncommitted_report_count();
        let result = commit(self);
        if self.notices.uncommitted_report_count() > before {
            self.retain_previous_checkpoint();
        }
        result
    }

    /// Retains the previous checkpoint if a task's notice reports rows lost in a commit.
    pub(super) fn check_lost_rows_notice(&mut self, notice: &Notice) {
        if notice.kind == notice::Kind::Uncommitted {
            self.retain_previous_checkpoint();
        }
    }

    /// Retains the previous checkpoint, because rows of the latest one were lost.
    fn retain_previous_checkpoint(&mut self) {
        if !self.storage.is_durable() {
            return;
        }
        let Some(before) = self.retained.iter().rev().nth(1).copied() else {
            return notice::warn(
                "there is no earlier checkpoint from which the lost rows could be recovered",
            );
        };
        if self.pinned_checkpoints.contains(&before)
            || self.pinned_checkpoints.len() >= MAX_RETAINED_FOR_LOST_ROWS
        {
            return;
        }
        self.pinned_checkpoints = self.handover.pin(&[before]);
        let path = self.storage.path_of(before);
        notice::warn(format_args!(
            "checkpoint {before} is retained so that the lost rows can be recovered: cancel this \
             job, and start a new one with --from-savepoint {path}. It writes all output after that \
             checkpoint again"
        ));
    }

    /// Records the pinned checkpoints in the checkpoint [`Pointer`] when the job ends, because no later
    /// checkpoint will record them.
    pub(super) fn publish_pinned_checkpoints(&self) {
        let retained = self.retained.clone();
        let kept = self.pinned_checkpoints.clone();
        let pointer = Pointer { v: crate::snapshot::manifest::VERSION, retained, kept };
        if let Err(reason) = self.pointer.publish(&pointer).and_then(|()| self.pointer.confirm()) {
            tracing::warn!("the checkpoints retained to recover lost rows may be deleted: {reason}");
        }
    }
}
