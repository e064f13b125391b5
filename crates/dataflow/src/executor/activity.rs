//! Detects that a materialized table's local tasks are idle, so that the master can skip checkpoints.
//!
//! Invariant: the tasks are reported idle at a checkpoint only if none has changed since its barrier, and the
//! first change after that withdraws the report.

use super::ExecutorLoop;
use crate::base::ids::CheckpointId;
use crate::graph::serving::JobProgress;

/// Receives the checkpoint since which the local tasks are idle, or `None` when they are active again.
pub(super) type IdleListener = Box<dyn FnMut(Option<CheckpointId>) + Send>;

#[derive(Default)]
pub(super) struct Activity {
    pub(super) listener: Option<IdleListener>,
    pub(super) progress: JobProgress,
    /// Whether the next checkpoint to complete may still list files that a merge has replaced.
    has_merged_files: bool,
}

impl ExecutorLoop {
    /// Checks for idleness when a checkpoint completes. Must run before the tasks are notified, which makes
    /// the checkpoint visible to readers.
    pub(super) fn check_idle(&mut self, checkpoint: CheckpointId) {
        if !self.setup.graph.stays {
            return;
        }
        let is_caught_up = self.tasks.values().all(|task| !task.has_backlog);
        let is_unchanged =
            self.tasks.values().all(|task| task.unchanged_since.is_some_and(|since| since <= checkpoint));
        let progress = &mut self.activity.progress;
        progress.caught_up_at = is_caught_up.then_some(progress.caught_up_at.unwrap_or(checkpoint));
        progress.is_suspended = self.setup.graph.is_suspended;
        let has_merged_files = std::mem::take(&mut self.activity.has_merged_files);
        self.set_idle((is_caught_up && is_unchanged && !has_merged_files).then_some(checkpoint));
    }

    /// Resumes the checkpoints, so that the storage of deleted rows is freed.
    pub(super) fn on_files_merged(&mut self) {
        self.activity.has_merged_files = true;
        self.end_idle();
    }

    /// Ends the idle period, because a task has changed or is being replaced.
    pub(super) fn end_idle(&mut self) {
        if self.activity.progress.is_idle {
            self.set_idle(None);
        }
    }

    fn set_idle(&mut self, since: Option<CheckpointId>) {
        let Activity { listener, progress, .. } = &mut self.activity;
        let was_idle = std::mem::replace(&mut progress.is_idle, since.is_some());
        if let Some(on_progress) = self.setup.graph.on_progress {
            on_progress(&self.setup.chain_id, *progress);
        }
        if (was_idle || since.is_some())
            && let Some(listener) = listener.as_mut()
        {
            listener(since);
        }
    }
}
