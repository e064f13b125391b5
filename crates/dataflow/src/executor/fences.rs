//! Moves the *fences* of the local tasks when a checkpoint completes. A [fence](crate::graph::fence) holds
//! back a region's upstream operators until the restored in-flight rows are replayed.

use streamkeeper_diagnostics::warn;

use super::ExecutorLoop;
use crate::base::ids::CheckpointId;
use crate::graph::fence;
use crate::task::mailbox::Mail;

impl ExecutorLoop {
    /// Moves each fence to its next stop, or lifts it, although no checkpoint has completed.
    pub(super) fn advance_fences(&mut self) {
        for task in self.tasks.values_mut() {
            if let Some(position) = task.fence {
                task.fence = task.fence_stops.iter().copied().filter(|stop| *stop < position).max();
                task.send(Mail::MoveFence(task.fence));
            }
        }
    }

    pub(super) fn move_fences(&mut self, checkpoint: CheckpointId) {
        // Ignore a repeated completion: a new master sends it again, perhaps for the checkpoint that the
        // tasks have restored.
        if checkpoint <= self.completed_checkpoint || self.tasks.values().all(|task| task.fence.is_none()) {
            return;
        }
        let manifest = match self.setup.storage.manifest(checkpoint) {
            Ok(manifest) => manifest,
            Err(error) => {
                warn!(Retry, "cannot check whether the in-flight rows are replayed; retrying: {error}");
                return;
            }
        };

        for task in self.tasks.values_mut().filter(|task| self.snapshots.has_snapshot(checkpoint, task.id)) {
            if let Some(position) = task.fence {
                task.fence = fence::position_after_checkpoint(&self.setup.graph, &manifest, position);
                task.send(Mail::MoveFence(task.fence));
            }
        }
    }
}
