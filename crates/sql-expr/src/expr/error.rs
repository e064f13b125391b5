//! The error of an evaluation, whose kind decides between a bad row, a restart and a failure of the job.

use std::fmt;

use streamkeeper_dataflow::OperatorError;
use streamkeeper_diagnostics::CodedError;
use streamkeeper_diagnostics::sql_state::SqlState;

/// An error from evaluating an expression. [`Self::context`] retains its kind; a conversion to text or to a
/// [`CodedError`] does not.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EvalError {
    message: String,
    state: Option<SqlState>,
    kind: EvalErrorKind,
}

// Kernels return a `Result` for each row, so the kind must fit into the padding.
const _: () = assert!(size_of::<EvalError>() == size_of::<CodedError>());

/// The cause of an [`EvalError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EvalErrorKind {
    /// The values of a row have no result. A restart would fail on the same row.
    BadValue,
    /// A Python or Java UDF has failed on the values of a row. It may depend on external systems, so the restart
    /// strategy applies, as in Flink.
    UdfException,
    /// A UDF worker has failed, or a service that its function uses. The restart strategy applies.
    Worker,
    /// The evaluation was cancelled, or has exceeded a limit.
    Aborted,
}

impl EvalError {
    /// Creates the error of a row's values from a message, or from another error, whose code it retains.
    pub fn new(error: impl Into<CodedError>) -> Self {
        Self::of_kind(EvalErrorKind::BadValue, error)
    }

    /// Creates the error of an evaluation that was cancelled, or has exceeded a limit.
    pub(crate) fn aborted(error: impl Into<CodedError>) -> Self {
        Self::of_kind(EvalErrorKind::Aborted, error)
    }

    pub(crate) fn of_kind(kind: EvalErrorKind, error: impl Into<CodedError>) -> Self {
        let CodedError { message, state } = error.into();
        Self { message, state, kind }
    }

    pub(crate) fn kind(&self) -> EvalErrorKind {
        self.kind
    }

    /// The message, without the SQLSTATE that `Display` appends.
    pub(crate) fn into_message(self) -> String {
        self.message
    }

    /// Prefixes the message with the operation or the function that has failed.
    #[must_use]
    pub fn context(self, context: impl fmt::Display) -> Self {
        Self::of_kind(self.kind, CodedError::from(self).context(context))
    }

    /// Whether the values of a row have caused the error, so that the other rows can still be evaluated.
    pub fn is_bad_row(&self) -> bool {
        matches!(self.kind, EvalErrorKind::BadValue | EvalErrorKind::UdfException)
    }

    /// Converts to the failure of the task that has evaluated the expression.
    pub fn into_task_failure(self) -> OperatorError {
        let is_bad_row = self.is_bad_row();
        let is_recoverable = matches!(self.kind, EvalErrorKind::UdfException | EvalErrorKind::Worker);
        let failure = OperatorError::coded(self, is_recoverable);
        if is_bad_row { failure.of_bad_row() } else { failure }
    }
}

impl fmt::Display for EvalError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        CodedError::from(self.clone()).fmt(f)
    }
}

impl std::error::Error for EvalError {}

impl From<EvalError> for CodedError {
    fn from(error: EvalError) -> Self {
        Self { message: error.message, state: error.state }
    }
}
