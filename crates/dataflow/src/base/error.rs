//! Runtime errors of a job, and whether a restart can recover from them.

use std::io::{self, ErrorKind};

use streamkeeper_diagnostics::CodedError;

use super::ids::CheckpointId;
use super::refusal::Refusal;

/// The result of a call to an operator, a source or a sink.
pub type OperatorResult<T> = Result<T, OperatorError>;

/// The failure of one operator. The runtime adds job, operator, subtask and attempt.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, serde::Serialize, serde::Deserialize)]
#[error("{error}")]
pub struct OperatorError {
    error: CodedError,
    recoverable: bool,
    cause: FailureCause,
    bad_value: Option<Box<BadValue>>,
}

/// A value that has failed a task. The job can continue without the tables that it may stem from.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct BadValue {
    /// The names of the source tables from which the failed operator's rows derive.
    pub source_tables: Vec<String>,
    /// The error message, without a remedy.
    pub reason: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
enum FailureCause {
    Unspecified,
    /// A file or an object does not exist.
    MissingData,
    /// An external service has failed, or has rejected a request.
    Service,
    /// The values of a row cause the error, and the failed call has had no effect.
    BadRow,
    /// The spill directory is full or unusable.
    SpillDirectory,
    /// A TaskManager has planned a different job graph than the leader.
    PlanMismatch,
}

impl OperatorError {
    /// A failure that retains the SQLSTATE of `error`. Secrets are redacted, because a message can quote job options
    /// and appears in logs, events and the job's status.
    pub fn coded(error: impl Into<CodedError>, recoverable: bool) -> Self {
        Self {
            error: error.into().redacted(),
            recoverable,
            cause: FailureCause::Unspecified,
            bad_value: None,
        }
    }

    fn new(message: impl std::fmt::Display, recoverable: bool) -> Self {
        Self::coded(message.to_string(), recoverable)
    }

    /// A failure that a restart may cure (a lost connection, a file that was not there yet).
    pub fn recoverable(message: impl std::fmt::Display) -> Self {
        Self::new(message, true)
    }

    /// A deterministic failure, such as a malformed row or a division by zero. The job does not restart.
    pub fn fatal(message: impl std::fmt::Display) -> Self {
        Self::new(message, false)
    }

    /// Wraps a failed file or directory operation, such as `cannot write to /a/b`. The failure is recoverable
    /// if the I/O error is [transient](is_transient).
    pub fn io(what: impl std::fmt::Display, error: &io::Error) -> Self {
        let cause = if error.kind() == ErrorKind::NotFound {
            FailureCause::MissingData
        } else if error.raw_os_error().is_none() {
            FailureCause::Service
        } else {
            FailureCause::Unspecified
        };
        Self { cause, ..Self::new(format_args!("{what}: {error}"), is_transient(error)) }
    }

    /// A failure of an external service, which its client has classified.
    pub fn service(message: impl std::fmt::Display, is_transient: bool) -> Self {
        Self { cause: FailureCause::Service, ..Self::new(message, is_transient) }
    }

    /// Missing data that may reappear, such as a directory that is not mounted. The job restarts.
    pub fn missing(message: impl std::fmt::Display) -> Self {
        Self { cause: FailureCause::MissingData, ..Self::recoverable(message) }
    }

    /// An I/O error of the spill directory, after which an operator keeps its state in memory.
    pub(crate) fn spill_directory(message: impl std::fmt::Display) -> Self {
        Self { cause: FailureCause::SpillDirectory, ..Self::recoverable(message) }
    }

    /// Whether the spill directory is full or unusable, so that spilling can be retried.
    pub fn is_spill_failure(&self) -> bool {
        self.cause == FailureCause::SpillDirectory
    }

    /// The failure of a TaskManager whose job graph differs from the leader's. Another TaskManager may run the job.
    pub fn plan_mismatch(message: impl std::fmt::Display) -> Self {
        Self { cause: FailureCause::PlanMismatch, ..Self::recoverable(message) }
    }

    /// Whether this is a [plan mismatch](Self::plan_mismatch).
    pub fn is_plan_mismatch(&self) -> bool {
        self.cause == FailureCause::PlanMismatch
    }

    /// The message, without the SQLSTATE that `Display` appends.
    pub fn message(&self) -> &str {
        &self.error.message
    }

    /// Returns a copy of this error with a rewritten message.
    #[must_use]
    pub fn map_message(&self, rewrite: impl FnOnce(&str) -> String) -> Self {
        Self { error: self.error.clone().map_message(rewrite).redacted(), ..self.clone() }
    }

    /// Attributes the error to the values of a row, so that the policy for bad rows applies. The failed call
    /// must have had no effect, because it is repeated for the other rows.
    #[must_use]
    pub fn of_bad_row(self) -> Self {
        Self { cause: FailureCause::BadRow, ..self }
    }

    /// Reverts [`Self::of_bad_row`].
    #[must_use]
    pub fn of_task(self) -> Self {
        if self.is_bad_row() { Self { cause: FailureCause::Unspecified, ..self } } else { self }
    }

    /// Records that a row of these tables fails the task.
    #[must_use]
    pub(crate) fn of_source_tables(mut self, source_tables: &[String]) -> Self {
        let reason = self.error.message.clone();
        self.bad_value
            .get_or_insert_with(|| Box::new(BadValue { source_tables: source_tables.to_vec(), reason }));
        self
    }

    /// The value that has failed the task, if the error is that of a bad row.
    pub fn bad_value(&self) -> Option<&BadValue> {
        self.bad_value.as_deref()
    }

    /// Whether the error is [attributed to a row](Self::of_bad_row).
    pub fn is_bad_row(&self) -> bool {
        self.cause == FailureCause::BadRow
    }

    /// Whether a commit failed because its output is lost, rather than inaccessible.
    pub(crate) fn is_output_lost(&self) -> bool {
        match self.cause {
            FailureCause::MissingData => true,
            FailureCause::Service | FailureCause::SpillDirectory | FailureCause::PlanMismatch => false,
            FailureCause::Unspecified | FailureCause::BadRow => !self.recoverable,
        }
    }

    /// Whether the restart strategy applies to this failure.
    pub fn is_recoverable(&self) -> bool {
        self.recoverable
    }
}

/// Whether a retry can cure this I/O error without a change to the job: a full disk or quota (ENOSPC,
/// EDQUOT), a failing or read-only device (EIO, EROFS), too many open files (EMFILE, ENFILE), or an
/// unavailable shared directory (ESTALE, ENOENT, ETIMEDOUT, …). An invalid path or invalid data is permanent.
pub fn is_transient(error: &io::Error) -> bool {
    !matches!(
        error.kind(),
        ErrorKind::PermissionDenied
            | ErrorKind::NotADirectory
            | ErrorKind::IsADirectory
            | ErrorKind::InvalidFilename
            | ErrorKind::InvalidInput
            | ErrorKind::InvalidData
            | ErrorKind::UnexpectedEof
            | ErrorKind::Unsupported
    )
}

impl From<arrow::error::ArrowError> for OperatorError {
    fn from(error: arrow::error::ArrowError) -> Self {
        Self::fatal(error)
    }
}

/// A fatal failure.
impl From<CodedError> for OperatorError {
    fn from(error: CodedError) -> Self {
        Self::coded(error, false)
    }
}

impl From<OperatorError> for CodedError {
    fn from(error: OperatorError) -> Self {
        error.error
    }
}

/// Why a job, or a step of it, failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A task failed.
    #[error("{}: {source}", task_label(operator, *subtask, *attempt))]
    Task {
        /// The task's name, its chained operators joined by ` -> `.
        operator: String,
        /// Index of the subtask, from 0.
        subtask: usize,
        /// The attempt number, from 0.
        attempt: u32,
        /// The operator's error.
        source: OperatorError,
    },
    /// State could not be written.
    #[error("checkpoint {checkpoint} could not be written to {location}: {reason}")]
    CheckpointWrite {
        /// The checkpoint's id.
        checkpoint: CheckpointId,
        /// The directory or object that could not be written.
        location: String,
        /// The storage error.
        reason: String,
    },
    /// State could not be read back, or does not belong to this job.
    #[error("checkpoint {location} cannot be restored: {reason}")]
    CheckpointRead {
        /// The directory or object that could not be read.
        location: String,
        /// The cause and the remedy.
        reason: String,
    },
    /// The checkpoint directory is inaccessible.
    #[error("checkpoint directory {location}: {reason}")]
    CheckpointDirectory {
        /// The directory.
        location: String,
        /// The I/O error.
        reason: io::Error,
    },
    /// The job graph or the configuration is invalid.
    #[error("{0}")]
    InvalidJob(String),
    /// The job has not started, because it would lose state or write wrong rows.
    #[error("{0}")]
    StartRefused(Box<Refusal>),
    /// The process lacks the threads or the memory to run the job.
    #[error("{0}")]
    Resources(CodedError),
    /// Tasks wait for each other in a cycle.
    #[error("{0}")]
    Deadlock(String),
}

impl From<Error> for CodedError {
    fn from(error: Error) -> Self {
        match error {
            Error::Task { operator, subtask, attempt, source } => {
                source.error.context(task_label(&operator, subtask, attempt))
            }
            Error::Resources(error) => error,
            other => other.to_string().into(),
        }
    }
}

impl From<Error> for OperatorError {
    fn from(error: Error) -> Self {
        let recoverable = error.is_recoverable();
        Self::coded(error, recoverable)
    }
}

fn task_label(operator: &str, subtask: usize, attempt: u32) -> String {
    format!("{operator} (subtask {subtask}, attempt {attempt})")
}

impl Error {
    /// An [`Error::StartRefused`].
    pub fn start_refused(refusal: impl Into<Refusal>) -> Self {
        Self::StartRefused(Box::new(refusal.into()))
    }

    /// Whether the restart strategy applies. A read failure is recoverable, because the checkpoint directory
    /// may be temporarily unavailable.
    pub fn is_recoverable(&self) -> bool {
        match self {
            Self::Task { source, .. } => source.is_recoverable(),
            Self::CheckpointWrite { .. } | Self::CheckpointRead { .. } | Self::Deadlock(_) => true,
            Self::CheckpointDirectory { reason, .. } => is_transient(reason),
            Self::InvalidJob(_) | Self::StartRefused(_) | Self::Resources(_) => false,
        }
    }
}

/// Declares errors that have only one kind, which their type states.
macro_rules! single_kind_errors {
    ($($(#[$doc:meta])+ $name:ident;)+) => {$(
        $(#[$doc])+
        #[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
        #[error("{0}")]
        pub struct $name(String);

        impl From<String> for $name {
            fn from(message: String) -> Self {
                Self(message)
            }
        }

        impl From<&str> for $name {
            fn from(message: &str) -> Self {
                Self(message.to_owned())
            }
        }

        impl From<$name> for String {
            fn from(error: $name) -> Self {
                error.0
            }
        }

        impl From<$name> for CodedError {
            fn from(error: $name) -> Self {
                error.0.into()
            }
        }
    )+};
}

single_kind_errors! {
    /// A setting, a job id or a configuration document is invalid. The user must correct it.
    ConfigError;
    /// Stored bytes are corrupt, or have an unsupported format. A retry fails again.
    DecodeError;
    /// The pointer to the latest checkpoint cannot be read or written. A write may have taken effect.
    PointerError;
    /// A requested checkpoint, savepoint or stop has not completed.
    TriggerError;
}

#[cfg(test)]
mod tests {
    use streamkeeper_diagnostics::sql_state::SqlState;

    use super::*;

    #[test]
    fn code_survives_added_context_and_serialization() {
        let error = OperatorError::from(SqlState::DivisionByZero.error("x [SQLSTATE 22P02]"));
        let sent = postcard::to_vec(&error.map_message(|message| format!("{message} (note)"))).unwrap();
        let source = postcard::from_bytes(&sent).unwrap();
        let failure = Error::Task { operator: "Calc".into(), subtask: 1, attempt: 2, source };

        let expected =
            SqlState::DivisionByZero.error("Calc (subtask 1, attempt 2): x [SQLSTATE 22P02] (note)");
        assert_eq!(failure.to_string(), expected.to_string());
        assert_eq!(CodedError::from(failure), expected);
    }

    #[test]
    fn io_errors_are_transient_unless_the_path_or_input_is_invalid() {
        let io_error = |code| OperatorError::io("cannot write to /a", &io::Error::from_raw_os_error(code));
        // ENOSPC, EDQUOT, EIO, EROFS, EMFILE, ENFILE, ESTALE, ENOENT, ETIMEDOUT, ENOTCONN, EBUSY
        for code in [28, 122, 5, 30, 24, 23, 116, 2, 110, 107, 16] {
            assert!(io_error(code).is_recoverable(), "{}", io_error(code));
        }
        // EACCES, ENOTDIR, EISDIR, ENAMETOOLONG, EINVAL
        for code in [13, 20, 21, 36, 22] {
            assert!(!io_error(code).is_recoverable(), "{}", io_error(code));
        }
    }
}
