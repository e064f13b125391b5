//! Database errors, classified by whether they can be retried.

use std::fmt;
use std::io::{self, ErrorKind};

use streamkeeper_dataflow::OperatorError;
use streamkeeper_net::failure::{FailureKind, ServiceId};

/// How to recover from a server error, according to the server's documentation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorRecovery {
    /// Nothing was done, and it may be done later.
    TryAgain,
    /// It may be done later, and nobody knows whether it was done already: where it must not be done twice, only the checkpoint helps.
    StartAgain,
    /// The statement, its values or the settings are wrong.
    Wrong,
}

/// A failure of a connection or a statement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DatabaseError {
    /// The SQL standard's code of the error, or the database's own, if the server has answered.
    pub code: Option<String>,
    /// The server's message, or a description of the connection failure.
    pub message: String,
    /// Where in the statement or its data the server was.
    pub context: Option<String>,
    /// A lost or busy server may be there again.
    pub is_transient: bool,
    /// The server has said no: nothing of the statement was done.
    pub is_certain: bool,
}

impl DatabaseError {
    /// A lost connection. It is transient, and the statement's outcome is unknown.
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

    /// What trying again does not mend.
    pub fn settings(message: impl Into<String>) -> Self {
        Self { code: None, message: message.into(), context: None, is_transient: false, is_certain: true }
    }

    /// What the server has said.
    pub(crate) fn answered(code: Option<String>, message: String, answer: ErrorRecovery) -> Self {
        let (is_transient, is_certain) =
            (answer != ErrorRecovery::Wrong, answer != ErrorRecovery::StartAgain);
        Self { code, message, context: None, is_transient, is_certain }
    }

    /// Whether the server has answered with this code.
    pub fn is(&self, code: &str) -> bool {
        self.code.as_deref() == Some(code)
    }

    /// What was being done, and where.
    pub fn during(self, what: impl fmt::Display) -> OperatorError {
        let message = format!("{what}: {}", self.message);
        OperatorError::service(message, self.is_transient)
    }
}

/// Records a successful connection attempt, or classifies a rejected one by whether an earlier one succeeded.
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
