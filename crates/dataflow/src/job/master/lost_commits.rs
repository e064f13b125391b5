//! Handles rows of a completed checkpoint that could not be committed, by retaining the previous checkpoint,
//! from which they can be reproduced.
//!
//! Invariants: if an external system can expire uncommitted output, the previous checkpoint is retained until
//! the latest one is committed. Only the first few checkpoints are retained for lost rows, and the pointer
//! lists them.

use super::Master;
use crate::checkpoint::storage::Pointer;
use crate::element::CheckpointId;
use crate::graph::JobGraph;
use crate::job::StartMode;
use crate::notice::{self, Notice};

/// Maximum number of checkpoints that are retained because rows were lost after them.
const MAX_RETAINED_FOR_LOST_ROWS: usize = 3;

/// How many complete checkpoints a job needs to have, however few its user wants.
pub(super) fn least_retained(graph: &JobGraph) -> usize {
    let expires = graph.vertices.iter().flat_map(|vertex| &vertex.committers).any(|(_, sink)| sink.expires());
    if expires { 2 } else { 1 }
}

/// What is there of a job's checkpoints when a master begins: those that count, and those that are kept.
pub(super) fn known(begin: &StartMode, pointer: Option<Pointer>) -> (Vec<CheckpointId>, Vec<CheckpointId>) {
    let Some(Pointer { retained, kept, .. }) = pointer else {
        return (begin.retained().to_vec(), Vec::new());
    };
    let retained = match begin {
        // What came before it is still there.
        StartMode::Restore(from) if retained.contains(from) => {
            retained.into_iter().filter(|checkpoint| checkpoint <= from).collect()
        }
        _ => begin.retained().to_vec(),
    };
    (retained, kept)
}

impl Master {
    /// Does something that commits. If rows are lost by it, the checkpoint that has them stays.
    pub(super) fn watching_commits<T>(&mut self, commit: impl FnOnce(&mut Self) -> T) -> T {
        let before = self.notices.uncommitted();
        let result = commit(self);
        if self.notices.uncommitted() > before {
            self.keep_before_latest();
        }
        result
    }

    /// A task tells something; perhaps that rows are lost by a commit.
    pub(super) fn note_lost(&mut self, notice: &Notice) {
        if notice.kind == notice::Kind::Uncommitted {
            self.keep_before_latest();
        }
    }

    /// Rows of the latest checkpoint are lost.
    fn keep_before_latest(&mut self) {
        if !self.storage.is_durable() {
            return;
        }
        let Some(before) = self.retained.iter().rev().nth(1).copied() else {
            return notice::warn(
                "there is no earlier checkpoint from which the lost rows could be recovered",
            );
        };
        if self.kept.contains(&before) || self.kept.len() >= MAX_RETAINED_FOR_LOST_ROWS {
            return;
        }
        self.kept.push(before);
        let path = self.storage.path_of(before);
        notice::warn(format_args!(
            "checkpoint {before} is retained so that the lost rows can be recovered: cancel this \
             job, and start a new one with --from-savepoint {path}. It writes all output after that \
             checkpoint again"
        ));
    }

    /// Nobody writes a pointer after this master: those that are kept are named now.
    pub(super) fn publish_kept(&self) {
        let (retained, kept) = (self.retained.clone(), self.kept.clone());
        let pointer = Pointer { v: crate::checkpoint::manifest::VERSION, retained, kept };
        if let Err(reason) = self.pointer.publish(&pointer) {
            tracing::warn!("the checkpoints retained to recover lost rows may be deleted: {reason}");
        }
    }
}
