//! Database errors, classified by whether they can be retried.

use std::borrow::Cow;
use std::fmt;
use std::io::{self, ErrorKind};

use streamkeeper_dataflow::OperatorError;
use streamkeeper_diagnostics::secret_reference;
use streamkeeper_net::failure::{FailureKind, ServiceId};

/// How to recover from a server error, according to the server's documentation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ErrorRecovery {
    /// The statement had no effect, and can be retried.
    TryAgain,
    /// The error is transient, but the statement's outcome is unknown. If the statement must not run twice,
    /// the job has to restart from its checkpoint.
    StartAgain,
    /// The statement, its values or the settings are wrong.
    Wrong,
}

/// A failure of a connection or a statement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DatabaseError {
    /// The SQLSTATE or the database's own error code, if the server has responded.
    pub code: Option<String>,
    /// The server's message, or a description of the connection failure.
    pub message: String,
    /// The location in the statement or its data that the server reports for the error.
    pub context: Option<String>,
    /// Whether a retry may succeed, for example once the server is reachable or less busy.
    pub is_transient: bool,
    /// Whether the statement is known to have had no effect.
    pub is_certain: bool,
}

impl DatabaseError {
    /// Creates the error for a lost connection. It is transient, and the statement's outcome is unknown.
    pub fn lost(error: &io::Error) -> Self {
        let message = match error.kind() {
            ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => {
                "connection lost".to_owned()
            }
            ErrorKind::WouldBlock | ErrorKind::TimedOut => "timed out waiting for the server".to_owned(),
            _ => error.to_string(),
        };
        Self { code: None, message, context: None, is_transient: true, is_certain: false }
    }

    /// Creates a permanent error, such as one for invalid settings. A retry cannot succeed.
    pub fn settings(message: impl Into<String>) -> Self {
        Self { code: None, message: message.into(), context: None, is_transient: false, is_certain: true }
    }

    /// Creates an error from the code and message that the server has reported.
    pub(crate) fn from_server(code: Option<String>, message: String, recovery: ErrorRecovery) -> Self {
        let is_transient = recovery != ErrorRecovery::Wrong;
        let is_certain = recovery != ErrorRecovery::StartAgain;
        Self { code, message, context: None, is_transient, is_certain }
    }

    /// Whether the server has reported this error code.
    pub fn is(&self, code: &str) -> bool {
        self.code.as_deref() == Some(code)
    }

    /// Converts to an operator error, prefixed with the operation that failed.
    pub fn during(self, operation: impl fmt::Display) -> OperatorError {
        let message = format!("{operation}: {}", self.message);
        OperatorError::service(message, self.is_transient)
    }
}

/// Reads the current value of a password that may be a secret reference. A failure counts as a rejected login, so
/// it is retried only if the reference has worked before.
pub(crate) fn current_password(password: Option<&str>) -> Result<Option<Cow<'_, str>>, DatabaseError> {
    /// The SQLSTATE `invalid_authorization_specification`.
    const REJECTED_LOGIN: &str = "28000";
    password.map(secret_reference::resolve).transpose().map_err(|error| {
        DatabaseError::from_server(Some(REJECTED_LOGIN.to_owned()), error.to_string(), ErrorRecovery::Wrong)
    })
}

/// Records a successful connection attempt. If the server rejected the attempt with an error that is not
/// known to be transient, classifies the error by whether `service` has accepted a connection before.
pub(crate) fn classify_connect<T>(
    service: ServiceId,
    mut result: Result<T, DatabaseError>,
) -> Result<T, DatabaseError> {
    match &mut result {
        Ok(_) => service.record_success(),
        Err(error) => {
            let is_known_transient = error.is_transient && error.is_certain;
            if error.code.is_some() && !is_known_transient {
                error.is_transient = service.is_transient(FailureKind::Unknown);
            }
        }
    }
    result
}

impl From<io::Error> for DatabaseError {
    fn from(error: io::Error) -> Self {
        Self::lost(&error)
    }
}
