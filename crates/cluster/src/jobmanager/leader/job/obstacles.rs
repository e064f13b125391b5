//! Finds what keeps a job from taking a savepoint. Performs no I/O.
//!
//! Invariant: a running job without periodic checkpoints never falls back to a checkpoint, because its tasks hold
//! the only copy of its state.

use streamkeeper_cluster_common::time::ClockReading;
use streamkeeper_dataflow::job::JobStatus;

use super::ManagedJob;
use super::fallback::{FallbackTimer, GRACE_PERIOD_MS, Obstacle};
use super::phase::Phase;
use crate::jobmanager::view::CheckpointOutcome;

/// How many checkpoints may precede a requested savepoint. They do while in-flight rows are replayed.
const MAX_PRECEDING_CHECKPOINTS: usize = 5;

impl ManagedJob {
    /// Whether the last checkpoint may stand in for a savepoint.
    pub(crate) fn may_fall_back(&self, timer: FallbackTimer) -> bool {
        let takes_checkpoints =
            self.graph.settings.as_ref().is_some_and(|settings| settings.checkpoint_interval.is_some());
        timer.timeout_ms > 0 && !self.cancelled && (takes_checkpoints || !self.all_tasks_run())
    }

    /// Why the job is restarting, or cannot start.
    pub(crate) fn outage(&self) -> Option<String> {
        match &self.phase {
            Phase::Waiting(_) => self.backoff.as_ref().map(|retry| retry.reason.clone()),
            Phase::Running(master) if !master.all_tasks_run => {
                let slot_shortage = master.slot_shortage.lock().clone();
                if slot_shortage.is_some() || self.status != JobStatus::Restarting {
                    return slot_shortage;
                }
                let failure = self.graph.failures.entries.back();
                Some(failure.map_or_else(|| "it restarts".to_owned(), |failure| failure.message.clone()))
            }
            _ => None,
        }
    }

    /// Whether a source lets no barrier pass any more.
    fn is_blocked(&self) -> bool {
        let mut tasks = self.graph.executions.values();
        self.all_tasks_run() && tasks.any(|task| !task.is_terminal() && task.source.blocks_checkpoints)
    }

    /// Why a request should stop waiting for its savepoint, if it should.
    pub(crate) fn savepoint_obstacle(&self, timer: FallbackTimer, now: ClockReading) -> Option<Obstacle> {
        // Waiting cannot help, whatever the timeout.
        if self.is_blocked() && !self.cancelled {
            return Some(Obstacle::Blocked);
        }
        if !self.may_fall_back(timer) || !timer.is_past_grace_period(now) {
            return None;
        }
        if let Some(reason) = self.outage() {
            return Some(Obstacle::Down(reason));
        }

        let Phase::Running(master) = &self.phase else { return None };
        if now.ms.saturating_sub(timer.requested.ms.max(master.started_ms)) < timer.timeout_ms {
            return None;
        }
        if !master.all_tasks_run {
            return Some(Obstacle::Down("its tasks are still starting".to_owned()));
        }
        self.is_barrier_delayed(timer, now).then_some(Obstacle::Backpressure)
    }

    /// Whether barriers wait for tasks. Writing a large state may take any time.
    pub(crate) fn is_barrier_delayed(&self, timer: FallbackTimer, now: ClockReading) -> bool {
        let history = &self.graph.checkpoints.checkpoints;
        let preceding = history.iter().rev().take_while(|checkpoint| {
            checkpoint.savepoint.is_none() && checkpoint.triggered_ms >= timer.requested.unix_ms
        });
        if preceding.count() > MAX_PRECEDING_CHECKPOINTS {
            return true;
        }

        let Some(latest) = history.back() else { return false };
        let subtask_count: usize = self.graph.vertices.iter().map(|vertex| vertex.parallelism).sum();
        latest.outcome == CheckpointOutcome::InProgress
            && latest.passed.len().max(latest.acknowledged.len()) < subtask_count
            && now.unix_ms.abs_diff(latest.triggered_ms) >= GRACE_PERIOD_MS.min(timer.timeout_ms)
    }
}
