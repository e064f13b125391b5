//! A job's bounded checkpoint and failure history. Performs no I/O.
//!
//! The history starts when this JobManager becomes leader. Invariant: the latest [`MAX_CHECKPOINTS`]
//! checkpoints (as in Flink) and the latest [`MAX_FAILURES`] failures are retained; the counters cover all of
//! them.

use std::collections::{BTreeMap, VecDeque};

use streamkeeper_dataflow::base::error::BadValue;
use streamkeeper_dataflow::base::ids::{CheckpointId, Subtask, VertexId};
use streamkeeper_dataflow::data::element::BarrierKind;
use streamkeeper_dataflow::task::BarrierTimings;

use super::unaligned::UnalignedCheckpoints;

/// Number of checkpoints in the history: Flink's `web.checkpoints.history`.
pub(crate) const MAX_CHECKPOINTS: usize = 10;

/// Number of failures in the history: Flink's `web.exception-history-size`.
pub(crate) const MAX_FAILURES: usize = 16;

/// A job's latest checkpoints. Times are milliseconds since 1970.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CheckpointHistory {
    /// The number of completed checkpoints.
    pub completed: u64,
    /// The number of failed checkpoints.
    pub failed: u64,
    /// The number of restores.
    pub restored: u64,
    /// The most recent restore.
    pub last_restored: Option<RestoredCheckpoint>,
    /// The latest checkpoints, oldest first.
    pub checkpoints: VecDeque<CheckpointView>,
    /// The statistics of unaligned checkpoints.
    pub(crate) unaligned: UnalignedCheckpoints,
    /// Whether the coordinator skips periodic checkpoints, because the job is idle.
    pub(crate) is_idle: bool,
    /// When the job last stopped being idle; 0 if it never was.
    pub(crate) idle_ended_ms: i64,
}

/// A checkpoint from which tasks were restored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoredCheckpoint {
    /// The checkpoint id.
    pub id: CheckpointId,
    /// The time of the restore.
    pub at_ms: i64,
    /// The attempt number of each restored vertex.
    attempts: BTreeMap<usize, u32>,
}

/// One checkpoint in the history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckpointView {
    /// The checkpoint id.
    pub id: CheckpointId,
    /// Why the checkpoint was taken.
    pub kind: BarrierKind,
    /// The directory of a savepoint.
    pub savepoint: Option<String>,
    /// When the checkpoint was triggered.
    pub triggered_ms: i64,
    /// The checkpoint's status.
    pub outcome: CheckpointOutcome,
    /// Subtasks that the barrier has passed.
    pub passed: BTreeMap<Subtask, BarrierPassage>,
    /// The acknowledgements, by subtask.
    pub acknowledged: BTreeMap<Subtask, CheckpointAck>,
    /// The state size in bytes, by vertex and by the operator's index in the vertex's chain.
    pub operators: BTreeMap<(VertexId, usize), u64>,
}

/// The status of a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CheckpointOutcome {
    /// The checkpoint has neither completed nor failed yet.
    InProgress,
    /// The checkpoint became durable at this time.
    Completed(i64),
    /// The checkpoint was aborted at this time, for this reason.
    Failed(i64, String),
}

/// When and how a checkpoint barrier passed a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BarrierPassage {
    /// When the report arrived.
    pub at_ms: i64,
    /// The durations of alignment and of the synchronous snapshot.
    pub passage: BarrierTimings,
}

/// A task's acknowledgement of a checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckpointAck {
    /// When the acknowledgement arrived.
    pub at_ms: i64,
    /// The state size. A size that several subtasks report together is divided evenly among them.
    pub state: CheckpointedSize,
}

/// The size of state in a checkpoint.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CheckpointedSize {
    /// The full size in bytes.
    pub bytes: u64,
    /// The incremental size: the bytes that no earlier checkpoint contains.
    pub written: u64,
}

/// The duration of each phase of a task's checkpoint.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CheckpointTimings {
    /// The start delay: until the first barrier arrived, after the rows queued ahead of it.
    pub waited: i64,
    /// The alignment duration: until the barrier had arrived on all channels.
    pub aligned: i64,
    /// The synchronous phase, which blocks the task's thread.
    pub captured: i64,
    /// The asynchronous phase: from the last snapshot in the task's process until all its state was stored.
    pub written: i64,
}

impl CheckpointView {
    /// A task's phase durations in milliseconds. An unfinished phase counts until `now`.
    pub fn times(&self, task: Subtask, now: i64) -> CheckpointTimings {
        let Some(BarrierPassage { at_ms, passage }) = self.passed.get(&task) else {
            return CheckpointTimings { waited: now - self.triggered_ms, ..CheckpointTimings::default() };
        };
        let ms = |ms: u64| i64::try_from(ms).unwrap_or(i64::MAX);
        let aligned = ms(passage.aligned_ms);
        let captured = ms(passage.captured_ms);
        let written = self.acknowledged.get(&task).map_or(now, |task| task.at_ms);
        CheckpointTimings {
            waited: (at_ms - self.triggered_ms - aligned - captured).max(0),
            aligned,
            captured,
            written: (written - self.write_started_ms(task).unwrap_or(*at_ms)).max(0),
        }
    }

    /// When a task's asynchronous write began. A process writes its tasks' state once the barrier has passed
    /// them all, and acknowledges them together.
    fn write_started_ms(&self, task: Subtask) -> Option<i64> {
        let acknowledged_ms = |task: &Subtask| self.acknowledged.get(task).map(|ack| ack.at_ms);
        let own_ack_ms = acknowledged_ms(&task);
        let acknowledged_together =
            self.passed.iter().filter(|(other, _)| acknowledged_ms(other) == own_ack_ms);
        acknowledged_together.map(|(_, passage)| passage.at_ms).max()
    }

    /// The full size of the acknowledged state, in bytes.
    pub fn bytes(&self) -> u64 {
        self.acknowledged.values().map(|task| task.state.bytes).sum()
    }

    /// The incremental size: the bytes that no earlier checkpoint contains.
    pub(crate) fn written(&self) -> u64 {
        self.acknowledged.values().map(|task| task.state.written).sum()
    }

    /// The time of the latest acknowledgement, or of the trigger if there is none.
    pub(crate) fn latest_ack_ms(&self) -> i64 {
        self.acknowledged.values().map(|task| task.at_ms).max().unwrap_or(self.triggered_ms)
    }

    /// The time from the trigger to the checkpoint's end, or to the latest acknowledgement.
    pub(crate) fn duration_ms(&self) -> i64 {
        let end = match &self.outcome {
            CheckpointOutcome::InProgress => self.latest_ack_ms(),
            CheckpointOutcome::Completed(at) | CheckpointOutcome::Failed(at, _) => *at,
        };
        (end - self.triggered_ms).max(0)
    }
}

impl CheckpointHistory {
    /// The latest completed checkpoint that is not a savepoint.
    pub(crate) fn latest_completed(&self) -> Option<&CheckpointView> {
        self.latest_completed_where(|checkpoint| checkpoint.savepoint.is_none())
    }

    /// The latest savepoint that has completed.
    pub(crate) fn latest_savepoint(&self) -> Option<&CheckpointView> {
        self.latest_completed_where(|checkpoint| checkpoint.savepoint.is_some())
    }

    /// Whether the job's final checkpoint has completed.
    pub(crate) fn has_final_checkpoint(&self) -> bool {
        self.latest_completed_where(|checkpoint| checkpoint.kind.ends_job()).is_some()
    }

    fn latest_completed_where(&self, predicate: impl Fn(&CheckpointView) -> bool) -> Option<&CheckpointView> {
        self.checkpoints
            .iter()
            .rev()
            .find(|c| matches!(c.outcome, CheckpointOutcome::Completed(_)) && predicate(c))
    }

    /// The latest checkpoint in progress.
    pub(crate) fn in_progress(&self) -> Option<&CheckpointView> {
        self.checkpoints.iter().rev().find(|checkpoint| checkpoint.outcome == CheckpointOutcome::InProgress)
    }

    /// Looks up a checkpoint by id.
    pub fn checkpoint(&self, id: CheckpointId) -> Option<&CheckpointView> {
        self.checkpoints.iter().find(|checkpoint| checkpoint.id == id)
    }

    fn in_progress_mut(&mut self, id: CheckpointId) -> Option<&mut CheckpointView> {
        self.checkpoints.iter_mut().find(|c| c.id == id && c.outcome == CheckpointOutcome::InProgress)
    }

    /// Records a trigger, ignoring its repeats for other TaskManagers.
    pub(crate) fn record_trigger(
        &mut self,
        id: CheckpointId,
        kind: BarrierKind,
        savepoint: Option<String>,
        now: i64,
    ) {
        if self.checkpoints.back().is_some_and(|latest| latest.id >= id) {
            return;
        }
        self.checkpoints.push_back(CheckpointView {
            id,
            kind,
            savepoint,
            triggered_ms: now,
            outcome: CheckpointOutcome::InProgress,
            passed: BTreeMap::new(),
            acknowledged: BTreeMap::new(),
            operators: BTreeMap::new(),
        });
        if self.checkpoints.len() > MAX_CHECKPOINTS {
            self.checkpoints.pop_front();
        }
    }

    /// Records that the checkpoint barrier has passed a task.
    pub(crate) fn record_barrier(
        &mut self,
        id: CheckpointId,
        task: Subtask,
        passage: BarrierTimings,
        now: i64,
    ) {
        if let Some(checkpoint) = self.in_progress_mut(id) {
            checkpoint.passed.insert(task, BarrierPassage { at_ms: now, passage });
        }
    }

    /// Records a joint acknowledgement from tasks of one vertex.
    pub(crate) fn record_acknowledgement(
        &mut self,
        id: CheckpointId,
        tasks: &[Subtask],
        state: CheckpointedSize,
        now: i64,
    ) {
        let Some(checkpoint) = self.in_progress_mut(id) else { return };
        let share = |bytes: u64| bytes / (tasks.len() as u64).max(1);
        let state = CheckpointedSize { bytes: share(state.bytes), written: share(state.written) };
        for task in tasks {
            checkpoint.acknowledged.insert(*task, CheckpointAck { at_ms: now, state });
        }
    }

    /// Adds to an operator's state size.
    pub(crate) fn add_state_size(&mut self, id: CheckpointId, operator: (VertexId, usize), bytes: u64) {
        if let Some(checkpoint) = self.in_progress_mut(id) {
            *checkpoint.operators.entry(operator).or_default() += bytes;
        }
    }

    /// Marks a checkpoint as completed.
    pub(crate) fn record_completion(&mut self, id: CheckpointId, now: i64) {
        if let Some(checkpoint) = self.in_progress_mut(id) {
            checkpoint.outcome = CheckpointOutcome::Completed(now);
            self.completed += 1;
        }
    }

    /// Marks a checkpoint, and all earlier ones still in progress, as failed.
    pub(crate) fn record_abort(&mut self, id: CheckpointId, reason: &str, now: i64) {
        let is_aborted = |c: &&mut CheckpointView| c.id <= id && c.outcome == CheckpointOutcome::InProgress;
        for checkpoint in self.checkpoints.iter_mut().filter(is_aborted) {
            checkpoint.outcome = CheckpointOutcome::Failed(now, reason.to_owned());
            self.failed += 1;
        }
    }

    /// Records whether the job is idle from now on.
    pub(crate) fn record_idleness(&mut self, is_idle: bool, now: i64) {
        if std::mem::replace(&mut self.is_idle, is_idle) {
            self.idle_ended_ms = now;
        }
    }

    /// Records a restore, ignoring its repeats for other TaskManagers.
    pub(crate) fn record_restore(&mut self, id: CheckpointId, attempts: &BTreeMap<usize, u32>, now: i64) {
        if self.last_restored.as_ref().is_some_and(|last| last.id == id && last.attempts == *attempts) {
            return;
        }
        self.restored += 1;
        self.last_restored = Some(RestoredCheckpoint { id, at_ms: now, attempts: attempts.clone() });
    }
}

/// One failure of a job or of one of its tasks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// The time of the failure, in Unix milliseconds.
    pub at_ms: i64,
    /// The error message.
    pub message: String,
    /// Whether tasks have waited for each other in a cycle.
    pub is_deadlock: bool,
    /// The value that has failed the task, if a bad row is the cause.
    pub bad_value: Option<BadValue>,
    /// The failed task's name, subtask index and attempt; `None` if no single task failed.
    pub task: Option<(String, usize, u32)>,
    /// The TaskManager on which the failure occurred, if any.
    pub worker: String,
}

/// The latest failures of a job.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Failures {
    /// The retained failures, oldest first.
    pub entries: VecDeque<Failure>,
    /// Whether older failures were evicted.
    pub truncated: bool,
}

impl Failures {
    pub(crate) fn add(&mut self, failure: Failure) {
        self.entries.push_back(failure);
        if self.entries.len() > MAX_FAILURES {
            self.entries.pop_front();
            self.truncated = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_counts_each_checkpoint_once_and_is_bounded() {
        let mut history = CheckpointHistory::default();
        for id in 1..=20 {
            let now = id as i64 * 100;
            history.record_trigger(id, BarrierKind::Checkpoint, None, now);
            history.record_trigger(id, BarrierKind::Checkpoint, None, now + 1);
            history.record_acknowledgement(
                id,
                &[(0, 0), (0, 1)],
                CheckpointedSize { bytes: 7, written: 7 },
                now + 5,
            );
            if id % 2 == 0 {
                history.record_completion(id, now + 9);
                history.record_completion(id, now + 10);
                history.record_acknowledgement(
                    id,
                    &[(1, 0)],
                    CheckpointedSize { bytes: 7, written: 7 },
                    now + 11,
                );
            } else {
                history.record_abort(id, "late", now + 9);
                history.record_abort(id, "late", now + 9);
            }
        }
        assert_eq!((history.completed, history.failed, history.checkpoints.len()), (10, 10, MAX_CHECKPOINTS));
        let latest = history.latest_completed().expect("a completed checkpoint");
        assert_eq!(
            (latest.id, latest.bytes(), latest.duration_ms(), latest.latest_ack_ms()),
            (20, 6, 9, 2005)
        );
        assert!(history.checkpoint(10).is_none() && history.checkpoint(11).is_some());
    }

    #[test]
    fn checkpoint_duration_is_split_into_phases() {
        let mut history = CheckpointHistory::default();
        history.record_trigger(1, BarrierKind::Checkpoint, None, 1_000);
        let passage = BarrierTimings { aligned_ms: 300, captured_ms: 20 };
        history.record_barrier(1, (1, 0), passage, 1_500);
        let times = |history: &CheckpointHistory, task| history.in_progress().map(|c| c.times(task, 2_000));
        let until_now = CheckpointTimings { waited: 180, aligned: 300, captured: 20, written: 500 };
        assert_eq!(times(&history, (1, 0)), Some(until_now));
        assert_eq!(
            times(&history, (1, 1)),
            Some(CheckpointTimings { waited: 1_000, ..CheckpointTimings::default() })
        );
        history.record_acknowledgement(1, &[(1, 0)], CheckpointedSize { bytes: 7, written: 7 }, 1_700);
        assert_eq!(times(&history, (1, 0)), Some(CheckpointTimings { written: 200, ..until_now }));
    }

    #[test]
    fn abort_also_fails_earlier_pending_checkpoints() {
        let mut history = CheckpointHistory::default();
        history.record_trigger(1, BarrierKind::Checkpoint, None, 10);
        history.record_trigger(2, BarrierKind::Checkpoint, None, 20);
        history.record_abort(2, "a task failed", 25);
        let failed = CheckpointOutcome::Failed(25, "a task failed".into());
        assert!(history.checkpoints.iter().all(|checkpoint| checkpoint.outcome == failed));
        assert_eq!(history.failed, 2);
    }

    #[test]
    fn restore_on_several_task_managers_counts_once() {
        let mut history = CheckpointHistory::default();
        let attempts = |attempt| BTreeMap::from([(0, attempt)]);
        history.record_restore(3, &attempts(1), 10);
        history.record_restore(3, &attempts(1), 11);
        history.record_restore(3, &attempts(2), 20);
        assert_eq!(history.restored, 2);
    }

    #[test]
    fn failure_history_is_bounded() {
        let mut failures = Failures::default();
        for at_ms in 0..MAX_FAILURES as i64 + 1 {
            assert!(!failures.truncated);
            failures.add(Failure {
                at_ms,
                message: String::new(),
                is_deadlock: false,
                bad_value: None,
                task: None,
                worker: String::new(),
            });
        }
        assert_eq!((failures.entries.len(), failures.entries[0].at_ms, failures.truncated), (16, 1, true));
    }
}
