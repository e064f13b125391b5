//! A seeded plan of failures to inject.
//!
//! Invariant: between two failures a checkpoint completes, so that each restart resumes from a different
//! checkpoint.

use std::collections::VecDeque;

use parking_lot::{Mutex, MutexGuard};
use streamkeeper_dataflow::OperatorError;
use streamkeeper_datastream::Result;

/// Whether the failure is injected upstream or downstream of the operators under test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FailurePoint {
    Before,
    After,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FailureKind {
    Error,
    Panic,
    /// The job is not restarted.
    Fatal,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Failure {
    pub(super) point: FailurePoint,
    /// The number of records between the previous failure and this one.
    pub(super) records: u64,
    /// Whether the failure waits for a completed checkpoint.
    pub(super) after_checkpoint: bool,
    pub(super) kind: FailureKind,
}

#[derive(Debug, Default)]
struct State {
    failures: VecDeque<Failure>,
    /// The number of records counted towards the next failure.
    records: u64,
    /// The number of completed checkpoints.
    completed: u64,
    /// The value of `completed` at the latest failure.
    completed_at_failure: u64,
    injected_count: u64,
    /// The most rounds that any split has emitted. A round is one number for each of the split's keys.
    rounds: u64,
    /// The round before which all splits end, once it is set.
    end: Option<u64>,
}

/// The failure plan, shared by the source, the failing maps and the test driver.
#[derive(Debug, Default)]
pub(super) struct Plan(Mutex<State>);

impl Plan {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Sets the failures for the job's next run.
    pub(super) fn set_failures(&self, failures: impl IntoIterator<Item = Failure>) {
        let mut state = self.state();
        let rounds = state.rounds;
        let end = state.end;
        *state = State { failures: failures.into_iter().collect(), rounds, end, ..State::default() };
    }

    pub(super) fn add(&self, failure: Failure) {
        self.state().failures.push_back(failure);
    }

    /// Returns whether all planned failures have occurred, and a checkpoint has completed since.
    pub(super) fn is_complete(&self, completed: u64) -> bool {
        let mut state = self.state();
        state.completed = completed;
        state.failures.is_empty() && completed > state.completed_at_failure
    }

    pub(super) fn injected_count(&self) -> u64 {
        self.state().injected_count
    }

    /// Counts a record, and injects the next failure if it is due.
    pub(super) fn on_record(&self, point: FailurePoint) -> Result {
        let mut state = self.state();
        let Some(next) = state.failures.front().copied().filter(|next| next.point == point) else {
            return Ok(());
        };

        state.records += 1;
        let is_checkpoint_condition_met =
            state.completed > state.completed_at_failure || !next.after_checkpoint;
        if state.records < next.records || !is_checkpoint_condition_met {
            return Ok(());
        }

        state.failures.pop_front();
        state.records = 0;
        state.completed_at_failure = state.completed;
        state.injected_count += 1;
        drop(state);

        match next.kind {
            FailureKind::Error => Err(format!("planned, at {point:?}").into()),
            FailureKind::Panic => panic!("planned, at {point:?}"),
            FailureKind::Fatal => {
                Err(Box::new(OperatorError::fatal(format!("the end, planned, at {point:?}"))))
            }
        }
    }

    /// Whether a split that has reached this round is finished.
    pub(super) fn is_split_finished(&self, round: u64) -> bool {
        let mut state = self.state();
        if state.end.is_some_and(|end| round >= end) {
            return true;
        }
        state.rounds = state.rounds.max(round + 1);
        false
    }

    /// Returns whether the last round is set, so that the source needs no more throttling.
    pub(super) fn is_ending(&self) -> bool {
        self.state().end.is_some()
    }

    /// Sets the last round, at which all splits end.
    pub(super) fn finish(&self) {
        let mut state = self.state();
        state.end = Some(state.rounds + 10);
    }

    /// The total number of rounds. The last round must be set.
    pub(super) fn rounds(&self) -> u64 {
        self.state().end.expect("the last round is set")
    }
}
