//! The phases of a backfill. A pure state machine: the stored phase and the observed jobs yield the next step.
//!
//! Invariants: every step is idempotent, so a new leader repeats it. The shadow job has ended before another job
//! reads its replication slots. The old version's slots are released only once no rollback can need them.

use serde::{Deserialize, Serialize};

/// The stored progress of a backfill.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(crate) enum Phase {
    /// The shadow job reads the input.
    Filling,
    /// The shadow job follows the input, until the user confirms its result or cancels it.
    Waiting,
    /// The shadow job has caught up, and is being cancelled.
    CaughtUp,
    /// The job switches to the new version, and writes the difference.
    TakingOver,
    /// The job returns to its normal sink writers.
    Finishing,
    /// The shadow job and the unused replication slots are being removed.
    CleaningUp(Outcome),
    Done(Outcome),
}

/// How a backfill has ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(crate) enum Outcome {
    Completed,
    /// The new version has not touched the sinks.
    Abandoned(String),
    /// The old version runs again, but the new one may have written to the sinks.
    RolledBack(String),
    /// The takeover is incomplete, but the job can continue only with the new version.
    Interrupted(String),
    /// The job has ended during the takeover, with the state of either version.
    Unknown,
}

impl Phase {
    /// Whether the backfill can still be abandoned without any effect on the job.
    pub(crate) fn can_abandon(&self) -> bool {
        self.is_before_gate() || *self == Self::CaughtUp
    }

    /// Whether the backfill has yet to pass its [gate](super::gate).
    pub(crate) fn is_before_gate(&self) -> bool {
        matches!(self, Self::Filling | Self::Waiting)
    }

    /// Whether the backfill is changing the job, which excludes other upgrades.
    pub(crate) fn is_switching(&self) -> bool {
        matches!(self, Self::TakingOver | Self::Finishing | Self::CleaningUp(Outcome::RolledBack(_)))
    }
}

/// How the shadow job's result replaces that of the old version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Takeover {
    /// The shadow job ends, and the job continues with its state.
    Graft,
    /// The shadow job keeps running, and replaces the job. The cleanup ends whichever of the two is unused.
    Promotion,
}

/// The state of the shadow job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Shadow {
    Missing,
    Filling,
    /// It may never catch up, because it waits for this.
    Stalled(String),
    /// It has caught up, but its result needs a confirmation.
    Disputed,
    CaughtUp,
    /// It restarts without making progress.
    Failing(String),
    Ended(String),
}

/// The state of the job that is being upgraded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Target {
    /// It runs or restarts, and the current phase has not requested its upgrade.
    Live,
    Upgrading,
    /// The upgrade of the current phase has this outcome.
    Upgraded(Outcome),
    /// It has ended with the old version, and a new job is to resume it.
    Resumable,
    /// It has ended, or another upgrade has replaced its version. A takeover that has begun has this outcome.
    Ended(Outcome),
}

/// What the leader does next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    Wait,
    Enter(Phase),
    SubmitShadow,
    CancelShadow,
    RequestTakeover,
    /// Submit the job that resumes an ended one with the new version.
    SubmitSuccessor,
    RequestFinish,
    /// Release what the outcome leaves unused, and then enter [`Phase::Done`].
    CleanUp(Outcome),
}

pub(crate) fn next_step(phase: &Phase, takeover: Takeover, shadow: Shadow, target: Target) -> Step {
    let abandon = |reason: String| Step::Enter(Phase::CleaningUp(Outcome::Abandoned(reason)));
    if phase.can_abandon() && matches!(target, Target::Ended(_)) {
        return abandon(match target {
            Target::Ended(Outcome::Abandoned(reason)) => reason,
            _ => "the job has ended".to_owned(),
        });
    }

    let is_shadow_live = !matches!(shadow, Shadow::Missing | Shadow::Ended(_));
    match phase {
        Phase::Filling | Phase::Waiting => match shadow {
            Shadow::Missing => Step::SubmitShadow,
            Shadow::Disputed if *phase == Phase::Filling => Step::Enter(Phase::Waiting),
            Shadow::Filling | Shadow::Stalled(_) | Shadow::Disputed => Step::Wait,
            Shadow::CaughtUp => Step::Enter(Phase::CaughtUp),
            Shadow::Failing(reason) | Shadow::Ended(reason) => abandon(reason),
        },
        Phase::CaughtUp | Phase::CleaningUp(_) if is_shadow_live && takeover == Takeover::Graft => {
            Step::CancelShadow
        }
        Phase::CaughtUp => Step::Enter(Phase::TakingOver),
        Phase::TakingOver => match target {
            Target::Live => Step::RequestTakeover,
            Target::Resumable => Step::SubmitSuccessor,
            Target::Upgrading => Step::Wait,
            Target::Upgraded(Outcome::Completed) => Step::Enter(Phase::Finishing),
            Target::Upgraded(outcome) | Target::Ended(outcome) => Step::Enter(Phase::CleaningUp(outcome)),
        },
        Phase::Finishing => match target {
            Target::Live => Step::RequestFinish,
            Target::Upgrading => Step::Wait,
            // The sinks are right even if this upgrade has failed.
            _ => Step::Enter(Phase::CleaningUp(Outcome::Completed)),
        },
        Phase::CleaningUp(outcome) => Step::CleanUp(outcome.clone()),
        Phase::Done(_) => Step::Wait,
    }
}
