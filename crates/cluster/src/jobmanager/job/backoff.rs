//! Exponential backoff for a job that cannot be started right now, because planning failed or its documents
//! or checkpoints are unreadable. Performs no I/O.
//!
//! Most such failures are transient: ZooKeeper or a disk is unavailable, or a manual edit broke a document
//! and will be repaired. Invariant: a job that may have running tasks never fails for this reason. Its tasks
//! keep running, and the start is retried with growing delays, and immediately when its documents change.

use streamkeeper_dataflow::Error as RuntimeError;
use streamkeeper_net::backoff::Backoff;

use crate::planner::PlanError;

const BACKOFF: Backoff = Backoff::from_millis(1_000, 30_000);

/// Why a job master could not be started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StartError {
    /// The job is not there any more.
    Gone,
    /// This may pass.
    Recoverable(String),
    /// This will not.
    Fatal(String),
}

impl StartError {
    /// Of a job that may have tasks.
    pub(crate) fn of_placed(self) -> Self {
        match self {
            Self::Fatal(reason) => Self::Recoverable(reason),
            other => other,
        }
    }
}

impl From<String> for StartError {
    fn from(reason: String) -> Self {
        Self::Fatal(reason)
    }
}

/// Of a directory that cannot be had or written to.
impl From<RuntimeError> for StartError {
    fn from(error: RuntimeError) -> Self {
        match &error {
            // What the job begins with is named by its user.
            RuntimeError::CheckpointRead { .. } => Self::Fatal(error.to_string()),
            _ if error.is_recoverable() => Self::Recoverable(error.to_string()),
            _ => Self::Fatal(error.to_string()),
        }
    }
}

impl From<PlanError> for StartError {
    fn from(PlanError { reason, may_pass }: PlanError) -> Self {
        if may_pass { Self::Recoverable(reason) } else { Self::Fatal(reason) }
    }
}

/// Why a job is waiting, and the number of consecutive failed attempts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StartRetry {
    pub(crate) reason: String,
    tries: u32,
}

impl StartRetry {
    /// Once more than before.
    pub(crate) fn again(before: Option<&Self>, reason: String) -> Self {
        Self { reason, tries: before.map_or(1, |before| before.tries.saturating_add(1)) }
    }

    pub(crate) fn pause_ms(&self) -> u64 {
        BACKOFF.delay_ms(self.tries - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_up_to_a_bound() {
        let mut backoff = None;
        let mut pauses = Vec::new();
        for _ in 0..8 {
            let next = StartRetry::again(backoff.as_ref(), "it does not answer".into());
            pauses.push(next.pause_ms() / 1_000);
            backoff = Some(next);
        }
        assert_eq!(pauses, [1, 2, 4, 8, 16, 30, 30, 30]);
    }

    #[test]
    fn only_a_job_without_tasks_is_ended_for_what_does_not_pass() {
        let wrong = || StartError::from(PlanError::from("there is no such table"));
        assert_eq!(wrong(), StartError::Fatal("there is no such table".into()));
        assert_eq!(wrong().of_placed(), StartError::Recoverable("there is no such table".into()));
        let away = PlanError { reason: "no server answers".into(), may_pass: true };
        assert_eq!(StartError::from(away), StartError::Recoverable("no server answers".into()));
        assert_eq!(StartError::Gone.of_placed(), StartError::Gone);
        let directory = |code| RuntimeError::CheckpointDirectory {
            location: "/c".into(),
            reason: std::io::Error::from_raw_os_error(code),
        };
        assert!(matches!(StartError::from(directory(28)), StartError::Recoverable(_)), "the disk is full");
        assert!(matches!(StartError::from(directory(13)), StartError::Fatal(_)), "it is for others");
    }
}
