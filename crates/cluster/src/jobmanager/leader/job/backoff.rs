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
    /// The job no longer exists.
    Gone,
    /// A transient failure: the start is retried.
    Recoverable(String),
    /// A permanent failure: the job fails.
    Fatal(String),
}

impl StartError {
    /// Makes a fatal error retryable, for a job that may have running tasks.
    pub(crate) fn into_recoverable(self) -> Self {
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

/// Classifies a failure to open or write the checkpoint directory.
impl From<RuntimeError> for StartError {
    fn from(error: RuntimeError) -> Self {
        match &error {
            // The user chose the restore path, so a retry would not help.
            RuntimeError::CheckpointRead { .. } => Self::Fatal(error.to_string()),
            _ if error.is_recoverable() => Self::Recoverable(error.to_string()),
            _ => Self::Fatal(error.to_string()),
        }
    }
}

impl From<PlanError> for StartError {
    fn from(PlanError { reason, may_pass }: PlanError) -> Self {
        let reason = reason.to_string();
        if may_pass { Self::Recoverable(reason) } else { Self::Fatal(reason) }
    }
}

/// Why a job is waiting, and the number of consecutive failed attempts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StartRetry {
    pub(crate) reason: String,
    attempts: u32,
}

impl StartRetry {
    /// Counts another failed attempt.
    pub(crate) fn after_failure(before: Option<&Self>, reason: String) -> Self {
        Self { reason, attempts: before.map_or(1, |before| before.attempts.saturating_add(1)) }
    }

    pub(crate) fn delay_ms(&self) -> u64 {
        BACKOFF.delay_ms(self.attempts - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_delay_doubles_up_to_the_maximum() {
        let mut backoff = None;
        let mut pauses = Vec::new();
        for _ in 0..8 {
            let next = StartRetry::after_failure(backoff.as_ref(), "it does not answer".into());
            pauses.push(next.delay_ms() / 1_000);
            backoff = Some(next);
        }
        assert_eq!(pauses, [1, 2, 4, 8, 16, 30, 30, 30]);
    }

    #[test]
    fn permanent_error_is_fatal_only_for_a_job_without_tasks() {
        let permanent = || StartError::from(PlanError::from("there is no such table"));
        assert_eq!(permanent(), StartError::Fatal("there is no such table".into()));
        assert_eq!(permanent().into_recoverable(), StartError::Recoverable("there is no such table".into()));
        let transient = PlanError { reason: "no server answers".into(), may_pass: true };
        assert_eq!(StartError::from(transient), StartError::Recoverable("no server answers".into()));
        assert_eq!(StartError::Gone.into_recoverable(), StartError::Gone);
        let directory = |code| RuntimeError::CheckpointDirectory {
            location: "/c".into(),
            reason: std::io::Error::from_raw_os_error(code),
        };
        assert!(matches!(StartError::from(directory(28)), StartError::Recoverable(_)), "the disk is full");
        assert!(matches!(StartError::from(directory(13)), StartError::Fatal(_)), "permission is denied");
    }
}
