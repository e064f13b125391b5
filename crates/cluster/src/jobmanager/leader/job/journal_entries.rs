//! Builds the journal events for a job. Performs no I/O.
//!
//! Invariant: routine events are not recorded: completed checkpoints, tasks that finish without an error, and
//! commands that repeat an earlier one.

use streamkeeper_cluster_common::journal::{JournalEntry, Kind};
use streamkeeper_dataflow::base::ids::WorkerId;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::base::notice::Notice;
use streamkeeper_dataflow::executor::order::{Report, Worker};
use streamkeeper_dataflow::job::JobStatus;

use super::ManagedJob;
use super::messages::MasterAction;
use crate::jobmanager::view::CheckpointOutcome;

/// Maximum number of slots that an event lists. The rest are only counted.
const MAX_LISTED_SLOTS: usize = 32;

/// The journal entry for a TaskManager's report, if any.
pub(crate) fn report_entry(
    id: JobId,
    job: &ManagedJob,
    worker: &WorkerId,
    report: &Report,
) -> Option<JournalEntry> {
    match report {
        Report::Exited(task, Some(error)) => {
            let (name, parallelism) = match job.graph.vertices.get(task.vertex) {
                Some(shape) => (shape.name.as_str(), shape.parallelism),
                None => ("a task", 0),
            };
            let subject = format!("{name} ({}/{parallelism}), attempt {}", task.subtask + 1, task.attempt);
            let failed = JournalEntry::new(Kind::TaskFailed).job(id).actor(format!("taskmanager {worker}"));
            Some(failed.subject(subject).reason(error))
        }
        Report::SnapshotFailed { checkpoint, reason } => {
            let failed = checkpoint_failure_entry(id, job, *checkpoint, reason)?;
            Some(failed.actor(format!("taskmanager {worker}")))
        }
        Report::Notice(notice) => {
            notice_entry(id, job, notice).map(|entry| entry.actor(format!("taskmanager {worker}")))
        }
        _ => None,
    }
}

/// The journal entry for a master's action, if any. An action is reported once per TaskManager.
pub(crate) fn action_entry(id: JobId, job: &ManagedJob, action: &MasterAction) -> Option<JournalEntry> {
    match action {
        MasterAction::AbortCheckpoint(checkpoint) => checkpoint_failure_entry(
            id,
            job,
            *checkpoint,
            "aborted: a task failed, or the checkpoint timed out",
        ),
        MasterAction::CompleteCheckpoint(checkpoint) => {
            let recorded = job.graph.checkpoints.checkpoint(*checkpoint)?;
            if recorded.outcome != CheckpointOutcome::InProgress {
                return None;
            }

            let path = recorded.savepoint.as_ref()?;
            let completed = JournalEntry::new(Kind::SavepointCompleted).job(id).actor("leader").subject(path);
            Some(completed.reason(format!("checkpoint {checkpoint}, {} bytes", recorded.bytes())))
        }
        MasterAction::Notice(notice) => notice_entry(id, job, notice).map(|entry| entry.actor("leader")),
        MasterAction::Deploy { .. }
        | MasterAction::TriggerCheckpoint(..)
        | MasterAction::Restart { .. }
        | MasterAction::Idle(_)
        | MasterAction::NextTry(_) => None,
    }
}

/// The journal entry for a notice, unless the notice is a repeat.
fn notice_entry(id: JobId, job: &ManagedJob, notice: &Notice) -> Option<JournalEntry> {
    if job.graph.notices.contains(notice) {
        return None;
    }

    let kind = if notice.kind.is_loss() { Kind::RowsLost } else { Kind::JobWarning };
    Some(JournalEntry::new(kind).job(id).subject(&job.name).reason(notice))
}

fn checkpoint_failure_entry(
    id: JobId,
    job: &ManagedJob,
    checkpoint: u64,
    reason: &str,
) -> Option<JournalEntry> {
    let recorded = job.graph.checkpoints.checkpoint(checkpoint)?;
    if recorded.outcome != CheckpointOutcome::InProgress {
        return None;
    }

    let what = if recorded.savepoint.is_some() { "savepoint" } else { "checkpoint" };
    let failed = JournalEntry::new(Kind::CheckpointFailed).job(id).actor("leader");
    Some(failed.subject(format!("{what} {checkpoint}")).reason(reason))
}

/// The journal entry for a status change. Call this before updating `job`.
pub(crate) fn status_entry(id: JobId, job: &ManagedJob, status: JobStatus) -> Option<JournalEntry> {
    if job.status == status {
        return None;
    }
    match status {
        JobStatus::Running => {
            let from = job.graph.checkpoints.last_restored.as_ref().map(|restored| restored.id);
            let from = from.map(|checkpoint| format!("from checkpoint {checkpoint}")).unwrap_or_default();
            Some(JournalEntry::new(Kind::JobRunning).job(id).subject(&job.name).reason(from))
        }
        JobStatus::Restarting => {
            let restarting = JournalEntry::new(Kind::JobRestarting).job(id).subject(&job.name);
            let Some(cause) = job.graph.failures.entries.back() else { return Some(restarting) };
            let task = cause
                .task
                .as_ref()
                .map(|(name, subtask, attempt)| format!("{name} ({}), attempt {attempt}: ", subtask + 1));
            Some(restarting.reason(task.unwrap_or_default() + &cause.message))
        }
        _ => None,
    }
}

/// The ids of slots' TaskManagers.
pub(crate) fn worker_ids(slots: &[Worker]) -> Vec<Option<WorkerId>> {
    slots.iter().map(|worker| Some(worker.id.clone())).collect()
}

/// Describes the slots that have moved, if any. Unassigned slots are omitted.
pub(crate) fn describe_moves(before: &[Option<WorkerId>], after: &[Option<WorkerId>]) -> Option<String> {
    let old = |slot: usize| before.get(slot).and_then(Option::as_ref);
    let now = after.iter().enumerate().filter_map(|(slot, worker)| Some((slot, worker.as_ref()?)));
    let moved: Vec<String> = now
        .filter(|(slot, worker)| old(*slot) != Some(*worker))
        .map(|(slot, worker)| match old(slot) {
            Some(old) => format!("slot {slot}: {old} -> {worker}"),
            None => format!("slot {slot}: {worker}"),
        })
        .collect();
    let unlisted = moved.len().saturating_sub(MAX_LISTED_SLOTS);
    let named = moved.iter().take(MAX_LISTED_SLOTS).cloned().collect::<Vec<_>>().join(", ");
    let rest = if unlisted > 0 { format!(" and {unlisted} more") } else { String::new() };
    (!moved.is_empty()).then(|| named + &rest)
}

#[cfg(test)]
mod tests {
    use streamkeeper_cluster_common::time::ClockReading;
    use streamkeeper_dataflow::OperatorError;
    use streamkeeper_dataflow::base::ids::TaskId;
    use streamkeeper_dataflow::base::notice;
    use streamkeeper_dataflow::data::element::BarrierKind;

    use super::*;

    const JOB: JobId = JobId([1; 16]);

    fn describe_entry(entry: &JournalEntry) -> String {
        format!("{entry:?}")
    }

    #[test]
    fn failed_checkpoint_is_journaled_once_and_completed_checkpoint_never() {
        let mut job = ManagedJob::new(1, String::new(), ClockReading::default());
        for (checkpoint, savepoint) in [(1, None), (2, None), (3, Some("/s".to_owned()))] {
            job.graph.on_action(
                MasterAction::TriggerCheckpoint(checkpoint, BarrierKind::Checkpoint, savepoint),
                ClockReading::default(),
            );
        }

        assert_eq!(action_entry(JOB, &job, &MasterAction::CompleteCheckpoint(1)), None);
        let failed = action_entry(JOB, &job, &MasterAction::AbortCheckpoint(2)).expect("a journal entry");
        assert!(describe_entry(&failed).contains("checkpoint 2"), "{failed:?}");

        let savepoint =
            action_entry(JOB, &job, &MasterAction::CompleteCheckpoint(3)).expect("a journal entry");
        assert!(
            describe_entry(&savepoint).contains("SavepointCompleted")
                && describe_entry(&savepoint).contains("/s")
        );

        job.graph.on_action(MasterAction::CompleteCheckpoint(3), ClockReading::default());
        job.graph.on_action(MasterAction::AbortCheckpoint(2), ClockReading::default());
        for action in [
            MasterAction::AbortCheckpoint(2),
            MasterAction::CompleteCheckpoint(3),
            MasterAction::AbortCheckpoint(9),
        ] {
            assert_eq!(action_entry(JOB, &job, &action), None);
        }
    }

    #[test]
    fn notice_is_journaled_once_with_its_row_count() {
        let mut job = ManagedJob::new(1, "hourly".into(), ClockReading::default());
        let text = "the broker has dropped them".to_owned();
        let notice = Notice { source: 1, kind: notice::Kind::Uncommitted, text, times: 1, rows: 7 };
        let report = Report::Notice(notice.clone());
        let loss_entry = report_entry(JOB, &job, &"tm".to_owned(), &report).expect("a journal entry");
        assert!(
            describe_entry(&loss_entry).contains("RowsLost")
                && describe_entry(&loss_entry).contains("7 ROWS ARE LOST: the broker"),
            "{loss_entry:?}"
        );
        job.graph.on_report(&"tm".to_owned(), &report, ClockReading::default());
        assert_eq!(report_entry(JOB, &job, &"tm".to_owned(), &report), None);
        assert_eq!(
            action_entry(JOB, &job, &MasterAction::Notice(notice)),
            None,
            "the master's repeat of a notice should not be journaled"
        );
        assert_eq!(job.graph.notices.rows_lost(), 7);
    }

    #[test]
    fn restart_is_journaled_with_its_cause() {
        let mut job = ManagedJob::new(1, String::new(), ClockReading::default());
        let task = TaskId { vertex: 0, subtask: 1, attempt: 4 };
        let report = Report::Exited(task, Some(OperatorError::recoverable("the disk is full")));

        let failed = report_entry(JOB, &job, &"tm".to_owned(), &report).expect("a journal entry");
        assert!(
            describe_entry(&failed).contains("(2/0), attempt 4")
                && describe_entry(&failed).contains("taskmanager tm")
        );
        assert_eq!(report_entry(JOB, &job, &"tm".to_owned(), &Report::Exited(task, None)), None);

        job.graph.on_report(&"tm".to_owned(), &report, ClockReading::default());
        job.status = JobStatus::Running;
        let restarting = status_entry(JOB, &job, JobStatus::Restarting).expect("a journal entry");
        assert!(
            describe_entry(&restarting).contains("attempt 4: ")
                && describe_entry(&restarting).contains("disk is full")
        );
        assert_eq!(
            status_entry(JOB, &job, JobStatus::Running),
            None,
            "an unchanged status should not be journaled"
        );
    }

    #[test]
    fn journal_entry_lists_only_moved_slots() {
        let worker = |id: &str| Worker { id: id.into(), exchange_address: String::new() };
        let before = [Some("a".to_owned()), None, Some("b".to_owned())];
        let after = worker_ids(&["a", "b", "c"].map(worker));
        assert_eq!(describe_moves(&before, &after).as_deref(), Some("slot 1: b, slot 2: b -> c"));
        assert_eq!(describe_moves(&[Some("a".to_owned())], &[Some("a".to_owned()), None]), None);
        assert!(
            describe_moves(&[], &worker_ids(&vec![worker("a"); 40]))
                .expect("a list of moves")
                .ends_with("slot 31: a and 8 more")
        );
    }
}
