//! Decides when an upgrade or a stop gives up on its savepoint, and falls back to the job's last checkpoint.
//! Performs no I/O.
//!
//! A fallback is equivalent to a restart: the input after that checkpoint is read again. Invariant: a running job
//! without periodic checkpoints never falls back, because its tasks hold the only copy of its state.

use std::fmt;

use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::config::SAVEPOINT_FALLBACK_TIMEOUT;
use streamkeeper_dataflow::job::JobStatus;

use super::ManagedJob;
use super::phase::Phase;
use crate::jobmanager::view::CheckpointOutcome;
use crate::lock::lock;
use crate::spec_details::duration_setting;
use crate::time::ClockReading;

/// How long a request waits for a job that is down. A single restart usually takes less.
pub(crate) const GRACE_PERIOD_MS: u64 = 3_000;

/// How many checkpoints may precede a requested savepoint. They do while in-flight rows are replayed.
const MAX_PRECEDING_CHECKPOINTS: usize = 5;

/// Why a job takes no savepoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// Some tasks are not running, for this reason.
    Down(String),
    /// The attempt has failed with this error.
    Failed(String),
    /// The barrier waits behind queued rows. It may still get through.
    Backpressure,
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Down(reason) => write!(f, "the job is not running ({reason})"),
            Self::Failed(error) => write!(f, "the attempt failed ({error})"),
            Self::Backpressure => {
                write!(f, "the barrier waits for a slow task ({SAVEPOINT_FALLBACK_TIMEOUT})")
            }
        }
    }
}

/// The time for which a request has to wait for its savepoint.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FallbackTimer {
    requested: ClockReading,
    /// 0 disables the fallback.
    timeout_ms: u64,
}

impl FallbackTimer {
    pub(crate) fn start(spec: &JobSpec, now: ClockReading) -> Self {
        let timeout = duration_setting(spec, SAVEPOINT_FALLBACK_TIMEOUT);
        Self { requested: now, timeout_ms: u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX) }
    }

    pub(crate) fn is_past_grace_period(self, now: ClockReading) -> bool {
        now.ms.saturating_sub(self.requested.ms) >= GRACE_PERIOD_MS.min(self.timeout_ms)
    }
}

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
                let slot_shortage = lock(&master.slot_shortage).clone();
                if slot_shortage.is_some() || self.status != JobStatus::Restarting {
                    return slot_shortage;
                }
                let failure = self.graph.failures.entries.back();
                Some(failure.map_or_else(|| "it restarts".to_owned(), |failure| failure.message.clone()))
            }
            _ => None,
        }
    }

    /// Why a request should stop waiting for its savepoint, if it should.
    pub(crate) fn savepoint_obstacle(&self, timer: FallbackTimer, now: ClockReading) -> Option<Obstacle> {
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
    fn is_barrier_delayed(&self, timer: FallbackTimer, now: ClockReading) -> bool {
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
