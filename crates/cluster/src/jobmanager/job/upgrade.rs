//! A job's upgrade state: the current step, and whether the new version passes its trial. Performs no I/O.
//!
//! `dispatcher/upgrade.rs` drives it. Invariant: each upgrade is retried until it has exactly one outcome.

use std::path::PathBuf;

use streamkeeper_coordination::jobs::JobStatus;
use streamkeeper_dataflow::element::CheckpointId;
use streamkeeper_dataflow::task::TaskId;

use crate::jobmanager::documents::desired::{UpgradeRequest, UpgradeState, UpgradeStatus, upgraded};

/// How many times the savepoint and the checkpoint are attempted before the upgrade is abandoned.
const MAX_TRIGGER_ATTEMPTS: u32 = 5;
const RETRY_DELAY_MS: u64 = 1_000;

/// How many attempts of a version on trial may fail before the job rolls back.
const MAX_TRIAL_FAILURES: u32 = 3;

/// The current step of an upgrade.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) enum UpgradeStep {
    #[default]
    Idle,
    /// The savepoint is being taken here.
    Savepoint(PathBuf),
    /// It is complete, or none is wanted; a checkpoint is being taken.
    Checkpoint(Option<PathBuf>),
    /// That is, too: the next master runs the new version.
    Next(Option<PathBuf>),
    /// The next master runs the old version again, for this reason.
    Back(String),
}

/// The version that a job's next master runs instead of the current one.
#[derive(Debug)]
pub(crate) enum NextVersion {
    /// A version that is wanted, at this parallelism; a savepoint of the old one is here.
    Wanted(Box<UpgradeRequest>, u32, Option<PathBuf>),
    /// The version before, for this reason.
    Previous(String),
}

/// The state of a job's upgrade.
#[derive(Default)]
pub(crate) struct Upgrade {
    pub(crate) wanted: Option<UpgradeRequest>,
    pub(crate) step: UpgradeStep,
    tries: u32,
    not_before_ms: u64,
    /// The version that runs has completed no checkpoint after this one, if it began with one.
    trial: Option<Option<CheckpointId>>,
    /// Attempts of it that have failed, and the last of them.
    failures: u32,
    failed: Option<u32>,
}

impl Upgrade {
    /// Takes the version that is wanted.
    pub(crate) fn want(&mut self, wanted: Option<UpgradeRequest>) {
        if self.wanted != wanted {
            (self.wanted, self.tries, self.not_before_ms) = (wanted, 0, 0);
        }
    }

    /// Whether one is on its way: nothing else is to be changed meanwhile.
    pub(crate) fn is_busy(&self) -> bool {
        self.step != UpgradeStep::Idle
    }

    /// What is wanted, if nothing has become of it yet by the job's `status`.
    pub(crate) fn open(&self, status: &JobStatus) -> Option<&UpgradeRequest> {
        self.wanted.as_ref().filter(|wanted| upgraded(status).is_none_or(|known| known.id != wanted.id))
    }

    /// What is to begin now.
    pub(crate) fn due(&self, status: &JobStatus, now_ms: u64) -> Option<&UpgradeRequest> {
        let is_due = self.step == UpgradeStep::Idle && self.not_before_ms <= now_ms;
        self.open(status).filter(|_| is_due)
    }

    /// When one that waits is tried again.
    pub(crate) fn next_due(&self, status: &JobStatus, now_ms: u64) -> Option<u64> {
        let waits = self.not_before_ms > now_ms && self.due(status, u64::MAX).is_some();
        waits.then_some(self.not_before_ms)
    }

    /// The parallelism that came with the version in force; 0: none did.
    pub(crate) fn parallelism(&self, status: &JobStatus) -> u32 {
        let in_force = |known: &UpgradeStatus| {
            matches!(known.state, UpgradeState::InProgress | UpgradeState::Completed)
                && self.wanted.as_ref().is_some_and(|wanted| wanted.id == known.id)
        };
        let known = upgraded(status).filter(in_force);
        known.and(self.wanted.as_ref()).map_or(0, |wanted| wanted.parallelism)
    }

    /// The version that the next master is to run, if it is another one; `current` is the parallelism in force.
    pub(crate) fn next_version(&self, current: u32) -> Option<NextVersion> {
        match (&self.step, &self.wanted) {
            (UpgradeStep::Next(savepoint), Some(wanted)) => {
                let parallelism = if wanted.parallelism > 0 { wanted.parallelism } else { current };
                Some(NextVersion::Wanted(Box::new(wanted.clone()), parallelism, savepoint.clone()))
            }
            (UpgradeStep::Back(reason), _) => Some(NextVersion::Previous(reason.clone())),
            _ => None,
        }
    }

    /// A master runs a version, which may be on trial.
    pub(crate) fn started(&mut self, trial: Option<Option<CheckpointId>>) {
        (self.step, self.trial, self.failures, self.failed) = (UpgradeStep::Idle, trial, 0, None);
    }

    /// The documents of the job have this outcome: what the next master was to do for it is done, though its end was not seen.
    pub(crate) fn is_written(&mut self, known: &UpgradeStatus) {
        let is_done = match &self.step {
            UpgradeStep::Next(_) => self.wanted.as_ref().is_some_and(|wanted| wanted.id == known.id),
            UpgradeStep::Back(_) => known.state == UpgradeState::RolledBack,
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

    /// A checkpoint is complete; whether it ends a trial.
    pub(crate) fn completed(&mut self, latest: Option<CheckpointId>) -> bool {
        let ends = self.trial.is_some_and(|base| latest > base);
        if ends {
            self.trial = None;
        }
        ends
    }

    /// A task has failed; whether the trial has.
    pub(crate) fn has_failed(&mut self, task: TaskId) -> bool {
        // All of an attempt fail together.
        if self.trial.is_none() || self.failed.is_some_and(|last| last >= task.attempt) {
            return false;
        }
        self.failed = Some(task.attempt);
        self.failures += 1;
        self.failures >= MAX_TRIAL_FAILURES && self.step == UpgradeStep::Idle
    }

    /// The trial has failed: the next master goes back.
    pub(crate) fn roll_back(&mut self, reason: &str) {
        (self.trial, self.step) = (None, UpgradeStep::Back(reason.to_owned()));
    }

    /// The savepoint or the checkpoint has failed; whether to give up.
    pub(crate) fn failed(&mut self, now_ms: u64) -> bool {
        self.step = UpgradeStep::Idle;
        self.tries += 1;
        self.not_before_ms = now_ms + RETRY_DELAY_MS;
        self.tries >= MAX_TRIGGER_ATTEMPTS
    }
}

#[cfg(test)]
mod tests {
    use streamkeeper_coordination::jobs::JobSpec;

    use super::*;
    use crate::jobmanager::documents::desired::with_upgraded;

    fn wish(id: &str) -> UpgradeRequest {
        UpgradeRequest {
            id: id.into(),
            spec: JobSpec::default(),
            parallelism: 3,
            savepoint_directory: "/s".into(),
        }
    }

    #[test]
    fn an_upgrade_is_tried_a_few_times_and_settled_once() {
        let mut upgrade = Upgrade { wanted: Some(wish("a")), ..Upgrade::default() };
        let status = JobStatus::default();
        for _ in 1..MAX_TRIGGER_ATTEMPTS {
            assert!(upgrade.due(&status, 0).is_some());
            upgrade.step = UpgradeStep::Savepoint("/s/1".into());
            assert!(upgrade.due(&status, 0).is_none() && upgrade.is_busy());
            assert!(!upgrade.failed(10));
            assert!(upgrade.due(&status, 10).is_none(), "after a pause");
            assert_eq!(upgrade.next_due(&status, 10), Some(10 + RETRY_DELAY_MS));
            upgrade.not_before_ms = 0;
        }
        assert!(upgrade.failed(10), "it is given up");
        let refused = with_upgraded(status, &UpgradeStatus::failed("a", UpgradeState::Refused, None, "no"));
        assert!(upgrade.due(&refused, u64::MAX).is_none() && upgrade.next_due(&refused, 10).is_none());
        upgrade.want(Some(wish("b")));
        assert!(upgrade.due(&refused, 0).is_some());
    }

    #[test]
    fn what_is_written_is_not_done_again() {
        let mut upgrade = Upgrade { wanted: Some(wish("b")), ..Upgrade::default() };
        let outcome = |id, state| UpgradeStatus::failed(id, state, None, "");
        upgrade.step = UpgradeStep::Next(Some("/s/1".into()));
        upgrade.is_written(&outcome("a", UpgradeState::InProgress));
        assert!(upgrade.is_busy(), "that was the one before");
        upgrade.is_written(&outcome("b", UpgradeState::InProgress));
        assert!(!upgrade.is_busy());
        upgrade.step = UpgradeStep::Back("it fails".into());
        upgrade.is_written(&outcome("b", UpgradeState::InProgress));
        assert!(upgrade.is_busy());
        upgrade.is_written(&outcome("b", UpgradeState::RolledBack));
        assert!(!upgrade.is_busy());
    }

    #[test]
    fn a_parallelism_that_comes_with_a_version_counts_while_that_is_in_force() {
        let upgrade = Upgrade { wanted: Some(wish("a")), ..Upgrade::default() };
        let at = |id, state| {
            let outcome = UpgradeStatus::failed(id, state, None, "");
            upgrade.parallelism(&with_upgraded(JobStatus::default(), &outcome))
        };
        assert_eq!(upgrade.parallelism(&JobStatus::default()), 0);
        assert_eq!((at("a", UpgradeState::InProgress), at("a", UpgradeState::Completed)), (3, 3));
        assert_eq!((at("a", UpgradeState::RolledBack), at("a", UpgradeState::Refused)), (0, 0));
        assert_eq!(at("before", UpgradeState::Completed), 0);
    }

    #[test]
    fn a_trial_ends_with_a_checkpoint_or_with_the_third_attempt_that_fails() {
        let task = |attempt| TaskId { vertex: 0, subtask: 0, attempt };
        let mut upgrade = Upgrade::default();
        assert!(!upgrade.has_failed(task(1)), "it is not on trial");
        upgrade.started(Some(Some(4)));
        assert!(!upgrade.completed(Some(4)));
        let failed = [5, 5, 5, 6, 4, 7].map(|attempt| upgrade.has_failed(task(attempt)));
        assert_eq!(failed, [false, false, false, false, false, true]);
        upgrade.started(Some(None));
        assert!(!upgrade.completed(None) && upgrade.completed(Some(1)) && !upgrade.completed(Some(2)));
        assert!(!upgrade.has_failed(task(9)));
    }
}
