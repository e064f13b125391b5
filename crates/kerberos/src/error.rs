//! Kerberos errors, and whether a retry can help.

use std::{fmt, io};

/// The result of a Kerberos operation.
pub type Result<T> = std::result::Result<T, Error>;

/// The cause of a Kerberos failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// The Kerberos library cannot be loaded.
    Unsupported,
    /// The configuration is invalid.
    Configuration,
    /// No KDC can be reached. This is transient.
    Unreachable,
    /// The credentials are missing or were rejected, or the peer violated the protocol.
    Rejected,
}

/// A failed Kerberos operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Error {
    kind: ErrorKind,
    message: String,
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }

    /// Adds the operation and a remedy to an error from the library.
    pub(crate) fn context(self, operation: &str, remedy: &str) -> Self {
        let message = match self.kind {
            ErrorKind::Unsupported | ErrorKind::Configuration => format!("{operation}: {self}"),
            ErrorKind::Unreachable => format!("{operation}: {self}; check the KDCs in krb5.conf"),
            ErrorKind::Rejected => format!("{operation}: {self}; {remedy}"),
        };
        Self { message, ..self }
    }

    /// The cause of the failure.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Whether a retry may succeed without a change of the configuration.
    pub fn is_transient(&self) -> bool {
        self.kind == ErrorKind::Unreachable
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        let kind = match error.kind {
            ErrorKind::Unsupported => io::ErrorKind::Unsupported,
            ErrorKind::Configuration => io::ErrorKind::InvalidInput,
            ErrorKind::Unreachable => io::ErrorKind::HostUnreachable,
            ErrorKind::Rejected => io::ErrorKind::PermissionDenied,
        };
        Self::new(kind, error)
    }
}
