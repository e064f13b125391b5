//! A job's upgrade state: the current step, and the new version's trial, which lasts until that version
//! completes its first checkpoint. Performs no I/O.
//!
//! `dispatcher/upgrade.rs` drives it. Invariant: each upgrade is retried until it has exactly one outcome.

use std::path::PathBuf;

use streamkeeper_coordination::jobs::JobStatus;
use streamkeeper_dataflow::base::ids::{CheckpointId, TaskId};

use super::fallback::{FallbackTimer, Obstacle};
use crate::jobmanager::documents::desired::{
    SpecDigest, UpgradeRequest, UpgradeState, UpgradeStatus, stored_upgrade_status,
};

/// How many times the savepoint and the checkpoint are attempted before the upgrade is abandoned.
const MAX_TRIGGER_ATTEMPTS: u32 = 5;
const RETRY_DELAY_MS: u64 = 1_000;

/// How many attempts of a new version may fail before its first checkpoint, before the job rolls back.
const MAX_TRIAL_FAILURES: u32 = 3;

/// The current step of an upgrade.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) enum UpgradeStep {
    #[default]
    Idle,
    /// A savepoint is being written to this path.
    Savepoint(PathBuf),
    /// The savepoint, if any, is complete, and a checkpoint is in progress.
    Checkpoint(Option<PathBuf>),
    /// The next master runs the new version, from the latest checkpoint.
    Switch(SwitchPoint),
    /// The next master rolls back to the old version, for this reason.
    RollBack(String),
}

/// The state from which a new version starts.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct SwitchPoint {
    /// The savepoint of the old version. In a fallback, the last checkpoint has yet to be exported to it.
    pub(crate) savepoint: Option<PathBuf>,
    /// Why no checkpoint was taken for the upgrade.
    pub(crate) fallback: Option<Obstacle>,
}

impl SwitchPoint {
    /// The savepoint, if it is complete.
    pub(crate) fn completed_savepoint(&self) -> Option<PathBuf> {
        if self.fallback.is_some() { None } else { self.savepoint.clone() }
    }
}

/// The version that a job's next master runs instead of the current one.
#[derive(Debug)]
pub(crate) enum NextVersion {
    /// The requested version, which starts from `point`, and may replace only the version `base`.
    Wanted { request: Box<UpgradeRequest>, base: Option<SpecDigest>, parallelism: u32, point: SwitchPoint },
    /// The previous version, with the reason for the rollback.
    Previous(String),
}

/// The state of a job's upgrade.
#[derive(Default)]
pub(crate) struct Upgrade {
    pub(crate) request: Option<UpgradeRequest>,
    /// The version that the request was derived from.
    base: Option<SpecDigest>,
    pub(crate) step: UpgradeStep,
    /// Runs from the moment that this leader saw the request.
    pub(crate) timer: Option<FallbackTimer>,
    /// Whether a fallback was tried because of backpressure. If the request is still pending, the last checkpoint
    /// was unusable, and the upgrade waits for its barrier.
    pub(crate) awaits_barrier: bool,
    /// The id of the request whose version the current master was started for.
    pub(crate) started_request: Option<String>,
    attempts: u32,
    not_before_ms: u64,
    /// `Some` until the upgraded job completes its first checkpoint, which ends the trial. The inner value is
    /// the checkpoint that the job was restored from, or `None` if the job started without one.
    trial: Option<Option<CheckpointId>>,
    /// The number of failed attempts during the trial. `last_failed_attempt` is the latest of them.
    failures: u32,
    last_failed_attempt: Option<u32>,
}

impl Upgrade {
    /// Sets the upgrade request. A changed request resets the retries.
    pub(crate) fn set_requested(&mut self, request: Option<UpgradeRequest>, base: Option<SpecDigest>) {
        self.base = base;
        if self.request != request {
            self.request = request;
            self.timer = None;
            self.awaits_barrier = false;
            self.attempts = 0;
            self.not_before_ms = 0;
        }
    }

    /// Whether an upgrade is in progress, which blocks other changes to the job.
    pub(crate) fn is_busy(&self) -> bool {
        self.step != UpgradeStep::Idle
    }

    /// The upgrade request, if `status` has no outcome for it yet.
    pub(crate) fn pending_request(&self, status: &JobStatus) -> Option<&UpgradeRequest> {
        self.request
            .as_ref()
            .filter(|request| stored_upgrade_status(status).is_none_or(|stored| stored.id != request.id))
    }

    /// The upgrade request, if it can start now.
    pub(crate) fn due_request(&self, status: &JobStatus, now_ms: u64) -> Option<&UpgradeRequest> {
        let is_due = self.step == UpgradeStep::Idle && self.not_before_ms <= now_ms;
        if is_due { self.pending_request(status) } else { None }
    }

    /// When a postponed upgrade is retried.
    pub(crate) fn next_due(&self, status: &JobStatus, now_ms: u64) -> Option<u64> {
        let is_postponed = self.not_before_ms > now_ms && self.due_request(status, u64::MAX).is_some();
        is_postponed.then_some(self.not_before_ms)
    }

    /// The parallelism that was requested with the active version; 0 if there is none.
    pub(crate) fn parallelism(&self, status: &JobStatus) -> u32 {
        let is_active = |stored: &UpgradeStatus| {
            matches!(stored.state, UpgradeState::InProgress | UpgradeState::Completed)
                && self.request.as_ref().is_some_and(|request| request.id == stored.id)
        };
        let stored = stored_upgrade_status(status).filter(is_active);
        stored.and(self.request.as_ref()).map_or(0, |request| request.parallelism)
    }

    /// The version that the next master switches to, if any. `current` is the current parallelism.
    pub(crate) fn next_version(&self, current: u32) -> Option<NextVersion> {
        match (&self.step, &self.request) {
            (UpgradeStep::Switch(point), Some(request)) => {
                let parallelism = if request.parallelism > 0 { request.parallelism } else { current };
                Some(NextVersion::Wanted {
                    request: Box::new(request.clone()),
                    base: self.base.clone(),
                    parallelism,
                    point: point.clone(),
                })
            }
            (UpgradeStep::RollBack(reason), _) => Some(NextVersion::Previous(reason.clone())),
            _ => None,
        }
    }

    /// Records that a master has started, possibly with a version on trial.
    pub(crate) fn on_started(&mut self, trial: Option<Option<CheckpointId>>) {
        self.step = UpgradeStep::Idle;
        self.trial = trial;
        self.failures = 0;
        self.last_failed_attempt = None;
    }

    /// Clears the pending step if the stored status shows that a master has already performed it.
    pub(crate) fn on_stored_status(&mut self, stored: &UpgradeStatus) {
        let is_done = match &self.step {
            UpgradeStep::Switch(_) => self.request.as_ref().is_some_and(|request| request.id == stored.id),
            UpgradeStep::RollBack(_) => stored.state == UpgradeState::RolledBack,
            UpgradeStep::Idle | UpgradeStep::Savepoint(_) | UpgradeStep::Checkpoint(_) => false,
        };
        if is_done {
            self.step = UpgradeStep::Idle;
        }
    }

    /// Whether the version that runs has completed no checkpoint yet.
    pub(crate) fn is_on_trial(&self) -> bool {
        self.trial.is_some()
    }

    /// Records a completed checkpoint, and returns whether it ends the trial.
    pub(crate) fn on_checkpoint_completed(&mut self, latest: Option<CheckpointId>) -> bool {
        let ends_trial = self.trial.is_some_and(|base| latest > base);
        if ends_trial {
            self.trial = None;
        }
        ends_trial
    }

    /// Records a task failure, and returns whether the trial has failed.
    pub(crate) fn record_task_failure(&mut self, task: TaskId) -> bool {
        // All tasks of an attempt fail together, so count each attempt once.
        if self.trial.is_none() || self.last_failed_attempt.is_some_and(|last| last >= task.attempt) {
            return false;
        }
        self.last_failed_attempt = Some(task.attempt);
        self.record_restart()
    }

    /// Records a failed attempt, and returns whether the trial has failed.
    pub(crate) fn record_restart(&mut self) -> bool {
        if self.trial.is_none() {
            return false;
        }
        self.failures += 1;
        self.failures >= MAX_TRIAL_FAILURES && self.step == UpgradeStep::Idle
    }

    /// Ends a failed trial, so that the next master runs the previous version.
    pub(crate) fn roll_back(&mut self, reason: &str) {
        self.trial = None;
        self.step = UpgradeStep::RollBack(reason.to_owned());
    }

    /// Records a failed savepoint or checkpoint, and returns whether the retries are exhausted.
    pub(crate) fn record_trigger_failure(&mut self, now_ms: u64) -> bool {
        self.step = UpgradeStep::Idle;
        self.attempts += 1;
        self.not_before_ms = now_ms + RETRY_DELAY_MS;
        self.attempts >= MAX_TRIGGER_ATTEMPTS
    }
}

#[cfg(test)]
mod tests {
    use streamkeeper_coordination::jobs::JobSpec;

    use super::*;
    use crate::jobmanager::documents::desired::with_upgrade_status;

    fn request(id: &str) -> UpgradeRequest {
        UpgradeRequest {
            id: id.into(),
            spec: JobSpec::default(),
            parallelism: 3,
            savepoint_directory: "/s".into(),
        }
    }

    #[test]
    fn upgrade_has_bounded_retries_and_one_outcome() {
        let mut upgrade = Upgrade { request: Some(request("a")), ..Upgrade::default() };
        let status = JobStatus::default();
        for _ in 1..MAX_TRIGGER_ATTEMPTS {
            assert!(upgrade.due_request(&status, 0).is_some());
            upgrade.step = UpgradeStep::Savepoint("/s/1".into());
            assert!(upgrade.due_request(&status, 0).is_none() && upgrade.is_busy());
            assert!(!upgrade.record_trigger_failure(10));
            assert!(upgrade.due_request(&status, 10).is_none(), "the retry should back off");
            assert_eq!(upgrade.next_due(&status, 10), Some(10 + RETRY_DELAY_MS));
            upgrade.not_before_ms = 0;
        }
        assert!(upgrade.record_trigger_failure(10), "the retries should be exhausted");
        let refused =
            with_upgrade_status(status, &UpgradeStatus::failed("a", UpgradeState::Refused, None, "no"));
        assert!(
            upgrade.due_request(&refused, u64::MAX).is_none() && upgrade.next_due(&refused, 10).is_none()
        );
        upgrade.set_requested(Some(request("b")), None);
        assert!(upgrade.due_request(&refused, 0).is_some());
    }

    #[test]
    fn upgrade_step_is_not_repeated_once_its_status_is_stored() {
        let mut upgrade = Upgrade { request: Some(request("b")), ..Upgrade::default() };
        let outcome = |id, state| UpgradeStatus::failed(id, state, None, "");
        upgrade.step = UpgradeStep::Switch(SwitchPoint { savepoint: Some("/s/1".into()), fallback: None });
        upgrade.on_stored_status(&outcome("a", UpgradeState::InProgress));
        assert!(upgrade.is_busy(), "the status of an earlier upgrade should be ignored");
        upgrade.on_stored_status(&outcome("b", UpgradeState::InProgress));
        assert!(!upgrade.is_busy());
        upgrade.step = UpgradeStep::RollBack("it fails".into());
        upgrade.on_stored_status(&outcome("b", UpgradeState::InProgress));
        assert!(upgrade.is_busy());
        upgrade.on_stored_status(&outcome("b", UpgradeState::RolledBack));
        assert!(!upgrade.is_busy());
    }

    #[test]
    fn upgrade_parallelism_applies_only_while_its_version_is_active() {
        let upgrade = Upgrade { request: Some(request("a")), ..Upgrade::default() };
        let parallelism_for = |id, state| {
            let outcome = UpgradeStatus::failed(id, state, None, "");
            upgrade.parallelism(&with_upgrade_status(JobStatus::default(), &outcome))
        };
        assert_eq!(upgrade.parallelism(&JobStatus::default()), 0);
        assert_eq!(
            (parallelism_for("a", UpgradeState::InProgress), parallelism_for("a", UpgradeState::Completed)),
            (3, 3)
        );
        assert_eq!(
            (parallelism_for("a", UpgradeState::RolledBack), parallelism_for("a", UpgradeState::Refused)),
            (0, 0)
        );
        assert_eq!(parallelism_for("before", UpgradeState::Completed), 0);
    }

    #[test]
    fn upgrade_trial_ends_at_a_checkpoint_or_the_third_failed_attempt() {
        let task = |attempt| TaskId { vertex: 0, subtask: 0, attempt };
        let mut upgrade = Upgrade::default();
        assert!(!upgrade.record_task_failure(task(1)), "a failure outside a trial should cause no rollback");
        upgrade.on_started(Some(Some(4)));
        assert!(!upgrade.on_checkpoint_completed(Some(4)));
        let failed = [5, 5, 5, 6, 4, 7].map(|attempt| upgrade.record_task_failure(task(attempt)));
        assert_eq!(failed, [false, false, false, false, false, true]);
        upgrade.on_started(Some(None));
        assert!(
            !upgrade.on_checkpoint_completed(None)
                && upgrade.on_checkpoint_completed(Some(1))
                && !upgrade.on_checkpoint_completed(Some(2))
        );
        assert!(!upgrade.record_task_failure(task(9)));
    }
}
