//! Derives from a job's view what a pipeline's controller acts on. Performs no I/O.
//!
//! Invariant: only typed status counts, never a metric or the text of an error.

use streamkeeper_coordination::jobs::JobState;
use streamkeeper_dataflow::base::error::BadValue;
use streamkeeper_dataflow::monitoring::table_status::{SourceStatus, TablePhase, TableStatus};

use super::registry::SnapshotProgress;
use crate::jobmanager::documents::desired::UpgradeState;
use crate::jobmanager::view::{ExecutionState, Failure, JobView, SubtaskView};

fn subtasks(job: &JobView) -> impl Iterator<Item = &SubtaskView> {
    job.vertices.iter().flat_map(|vertex| &vertex.subtasks)
}

/// The status of each CDC table of a job.
pub(crate) fn source_tables(job: &JobView) -> Vec<TableStatus> {
    SourceStatus::merge(subtasks(job).map(|subtask| subtask.source.clone())).into_tables()
}

/// Whether a suspended table blocks the job's checkpoints.
pub(crate) fn is_blocked(job: &JobView) -> bool {
    subtasks(job).any(|subtask| subtask.state == ExecutionState::Running && subtask.source.blocks_checkpoints)
}

/// Whether a task has failed, and has not been deployed again.
pub(crate) fn is_restarting(job: &JobView) -> bool {
    !job.state.is_terminal() && subtasks(job).any(|subtask| subtask.state == ExecutionState::Failed)
}

pub(crate) fn is_on_trial(job: &JobView) -> bool {
    job.upgrade.as_ref().is_some_and(|last| !last.has_ended())
}

/// Whether the job's current version has completed a checkpoint.
pub(crate) fn has_checkpoint(job: &JobView) -> bool {
    let is_upgraded = job.upgrade.as_ref().is_some_and(|last| last.state == UpgradeState::Completed);
    // The history also has the checkpoints of earlier versions.
    let awaits_first = is_on_trial(job) && !job.state.is_terminal();
    is_upgraded || (job.history.completed > 0 && !awaits_first)
}

pub(crate) fn snapshot_progress(job: &JobView) -> SnapshotProgress {
    let tables = subtasks(job).flat_map(|subtask| subtask.source.tables.values());
    let unread = Vec::from_iter(tables.filter(|table| table.phase == TablePhase::Snapshot));
    SnapshotProgress {
        upgrade: job.upgrade.as_ref().map(|last| last.id.clone()),
        unread_tables: unread.len(),
        rows: unread.iter().map(|table| table.rows).sum(),
    }
}

/// The values that have failed the job, or the version that was rolled back.
pub(crate) fn bad_values(job: &JobView) -> Vec<BadValue> {
    let is_rolled_back = job.upgrade.as_ref().is_some_and(|last| last.state == UpgradeState::RolledBack);
    if job.state != JobState::Failed && !is_rolled_back {
        return Vec::new();
    }

    let attempt = |failure: &Failure| failure.task.as_ref().map(|(_, _, attempt)| *attempt);
    let failures = &job.failures.entries;
    let last_attempt = failures.iter().filter_map(attempt).next_back();
    let of_last_attempt = failures.iter().filter(|failure| attempt(failure) == last_attempt);
    of_last_attempt.filter_map(|failure| failure.bad_value.clone()).collect()
}
