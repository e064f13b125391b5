//! The executor's record of a local task, including what a new job master needs to adopt it.
//!
//! Invariant: `splits` holds the splits assigned after the barrier of the last completed checkpoint. The
//! enumerator's state in that checkpoint still contains them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use super::cancellation::{AbandonedTask, CancellationConfig, abandon, has_ended};
use super::order::{TaskInventory, TaskState};
use super::reassign::intersection;
use crate::api::source::Assignment;
use crate::base::fencing::Lease;
use crate::base::ids::{CheckpointId, TaskId};
use crate::base::time::Timestamp;
use crate::data::element::Barrier;
use crate::monitoring::stall::Wait;
use crate::processing::pacing::Position;
use crate::task::Reassignment;
use crate::task::mailbox::{Mail, Mailbox};

/// Records that a task is paused after the barrier of a checkpoint.
pub(super) struct BarrierPause {
    pub(super) checkpoint: CheckpointId,
    /// The uids of the operators that can retain their state when the task is reassigned.
    pub(super) reusable_uids: BTreeSet<String>,
}

pub(super) struct HostedTask {
    pub(super) id: TaskId,
    pub(super) state: TaskState,
    pub(super) wants_split: bool,
    pub(super) progress: Option<Option<Timestamp>>,
    /// The uids of the task's operators.
    pub(super) operators: Vec<String>,
    pub(super) key_groups: Range<u16>,
    pub(super) barrier_pause: Option<BarrierPause>,
    /// The previous id of a reassigned task, until it reports that it is running.
    pub(super) previous_id: Option<TaskId>,
    /// The first barrier after the task's latest state change.
    pub(super) unchanged_since: Option<CheckpointId>,
    /// Whether the task had an input backlog at its latest barrier.
    pub(super) has_backlog: bool,
    /// The operator before which the task's region is held until its restored in-flight rows are replayed
    /// (the [fence](crate::graph::fence)).
    pub(super) fence: Option<Position>,
    /// The operators of the task's region that have restored displaced rows.
    pub(super) fence_stops: Vec<Position>,
    pub(super) lease: Lease,
    mailbox: Arc<Mailbox>,
    thread: Option<JoinHandle<()>>,
    /// The ids of assigned splits, keyed by the latest checkpoint triggered before the assignment.
    splits: BTreeMap<CheckpointId, Vec<String>>,
    last_triggered_checkpoint: CheckpointId,
    /// When the task was cancelled.
    cancelled_at: Option<Instant>,
    /// When the cancellation was last checked.
    cancellation_checked_at: Option<Instant>,
}

/// The outcome for a cancelled task's thread when its cancellation timeout expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CancellationOutcome {
    Ended,
    Abandoned,
    /// The thread cannot be abandoned, because the limit on abandoned threads is reached.
    NotAbandoned,
}

impl HostedTask {
    pub(super) fn new(
        id: TaskId,
        operators: Vec<String>,
        key_groups: Range<u16>,
        mailbox: Arc<Mailbox>,
        restored: CheckpointId,
        lease: Lease,
    ) -> Self {
        Self {
            id,
            operators,
            key_groups,
            barrier_pause: None,
            previous_id: None,
            unchanged_since: None,
            has_backlog: true,
            fence: None,
            fence_stops: Vec::new(),
            state: TaskState::Running,
            wants_split: false,
            progress: None,
            lease,
            mailbox,
            thread: None,
            splits: BTreeMap::new(),
            last_triggered_checkpoint: restored,
            cancelled_at: None,
            cancellation_checked_at: None,
        }
    }

    pub(super) fn set_thread(&mut self, thread: JoinHandle<()>) {
        self.thread = Some(thread);
    }

    /// Reuses the thread of the `paused` task for this task.
    pub(super) fn reuse_thread_of(&mut self, mut paused: Self, reassignment: Reassignment) {
        self.previous_id = Some(paused.id);
        self.thread = paused.thread.take();
        paused.send(Mail::Reassign(Box::new(reassignment)));
    }

    /// The key groups that the task retains if it is reassigned to `key_groups`, and the operators that
    /// retain them.
    pub(super) fn retained_state(&self, key_groups: &Range<u16>) -> (Range<u16>, BTreeSet<String>) {
        let reusable_uids =
            self.barrier_pause.as_ref().map(|pause| pause.reusable_uids.clone()).unwrap_or_default();
        (intersection(&self.key_groups, key_groups), reusable_uids)
    }

    /// Records that the task has paused after a rescale barrier.
    pub(super) fn on_paused(&mut self, pause: BarrierPause) {
        self.lease.set_paused(true);
        self.barrier_pause = Some(pause);
    }

    /// Resumes a paused task that may have a successor. It holds no lease until it is adopted.
    pub(super) fn resume_without_lease(&mut self) {
        if self.barrier_pause.is_some() {
            self.lease.move_to(&Lease::expired());
        }
        self.resume();
    }

    /// Continues the task under the job's current lease, unless it is cancelled.
    pub(super) fn adopt(&mut self, job_lease: &Lease) {
        if self.cancelled_at.is_none() {
            self.lease.move_to(job_lease);
        }
        self.resume();
    }

    /// Resumes the task if it is paused.
    pub(super) fn resume(&mut self) {
        if self.barrier_pause.take().is_some() {
            self.lease.set_paused(false);
            self.send(Mail::Resume);
        }
    }

    pub(super) fn send(&self, mail: Mail) {
        self.mailbox.send(mail);
    }

    pub(super) fn wake(&self) {
        self.mailbox.control.signal().notify();
    }

    /// Returns the task's published wait and its start time, if the task has stopped making progress.
    pub(super) fn published_wait(&self) -> Option<(Wait, Instant)> {
        self.mailbox.control.published_wait()
    }

    pub(super) fn cancel(&mut self) {
        self.cancelled_at.get_or_insert_with(Instant::now);
        self.mailbox.control.cancel();
    }

    /// When a cancelled task is next due for a warning, or to be abandoned.
    pub(super) fn next_due(&self, limits: &CancellationConfig) -> Option<Instant> {
        let (Some(at), Some(_)) = (self.cancelled_at, &self.thread) else { return None };
        let checked_at = self.cancellation_checked_at.unwrap_or(at);
        let warn_at = checked_at + limits.interval;
        let abandon_at =
            limits.timeout.map(|timeout| at + timeout).filter(|abandon_at| *abandon_at > checked_at);
        Some(abandon_at.map_or(warn_at, |abandon_at| abandon_at.min(warn_at)))
    }

    /// The time since the cancellation, if a check is due.
    pub(super) fn poll_cancellation_check(
        &mut self,
        limits: &CancellationConfig,
        now: Instant,
    ) -> Option<Duration> {
        self.next_due(limits).filter(|due| *due <= now)?;
        self.cancellation_checked_at = Some(now);
        self.cancelled_at.map(|at| now.duration_since(at))
    }

    pub(super) fn trigger(&mut self, barrier: &Barrier) {
        self.last_triggered_checkpoint = self.last_triggered_checkpoint.max(barrier.checkpoint);
        self.send(Mail::Trigger(barrier.clone()));
    }

    pub(super) fn assign(&mut self, assignment: Assignment) {
        self.wants_split = false;
        if let Assignment::Split(split) = &assignment {
            self.splits.entry(self.last_triggered_checkpoint).or_default().push(split.id.clone());
        }
        self.send(Mail::Assign(assignment));
    }

    pub(super) fn on_checkpoint_complete(&mut self, checkpoint: CheckpointId, took_part: bool) {
        self.splits = self.splits.split_off(&checkpoint);
        if took_part {
            self.send(Mail::CheckpointComplete(checkpoint));
        }
    }

    /// Joins the task's exited thread.
    pub(super) fn join(&mut self) {
        if let Some(thread) = self.thread.take() {
            // Ignore a panic, because the task has already reported it as a failure.
            let _ = thread.join();
        }
    }

    /// Waits for the cancelled thread, and abandons it after the timeout. `describe` returns the job and task
    /// names.
    pub(super) fn join_or_abandon(
        &mut self,
        limits: &CancellationConfig,
        describe: impl FnOnce() -> (String, String),
    ) -> CancellationOutcome {
        let Some(thread) = self.thread.take() else { return CancellationOutcome::Ended };
        let cancelled_at = self.cancelled_at.unwrap_or_else(Instant::now);
        if has_ended(&thread, limits.timeout.map(|timeout| cancelled_at + timeout)) {
            return CancellationOutcome::Ended;
        }

        // The master starts the successor of an abandoned task.
        self.lease.end();
        let (job, task) = describe();
        let since = SystemTime::now().checked_sub(cancelled_at.elapsed()).unwrap_or(SystemTime::UNIX_EPOCH);
        match abandon(AbandonedTask { job, task, since }, thread) {
            Ok(()) => CancellationOutcome::Abandoned,
            Err(thread) => {
                self.thread = Some(thread);
                CancellationOutcome::NotAbandoned
            }
        }
    }

    pub(super) fn inventory(&self) -> TaskInventory {
        TaskInventory {
            task: self.id,
            state: self.state.clone(),
            wants_split: self.wants_split,
            splits: self.splits.values().flatten().cloned().collect(),
            progress: self.progress,
            standing: self.barrier_pause.as_ref().map(|pause| pause.checkpoint),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::source::Split;
    use crate::data::element::BarrierKind;

    #[test]
    fn assigned_splits_are_tracked_until_a_completed_checkpoint_includes_them() {
        let id = TaskId { vertex: 0, subtask: 0, attempt: 0 };
        let mut task = HostedTask::new(id, Vec::new(), 0..128, Arc::default(), 0, Lease::permanent());
        let split = |id: &str| Assignment::Split(Split { id: id.into(), payload: Vec::new(), watermark: 0 });
        let barrier = |checkpoint| Barrier {
            checkpoint,
            kind: BarrierKind::Checkpoint,
            config: Arc::default(),
            savepoint: None,
            builds_on: None,
        };

        task.assign(split("a"));
        task.trigger(&barrier(1));
        task.assign(split("b"));
        task.trigger(&barrier(2));
        task.assign(split("c"));
        assert_eq!(task.inventory().splits, ["a", "b", "c"]);

        task.on_checkpoint_complete(1, true);
        assert_eq!(task.inventory().splits, ["b", "c"]);

        task.trigger(&barrier(3));
        task.on_checkpoint_complete(3, true);
        assert_eq!(task.inventory().splits, [""; 0]);
    }
}
