//! The errors of pipelines.

use std::fmt;

use streamkeeper_diagnostics::secret::hidden;

pub(crate) type Result<T> = std::result::Result<T, Error>;

/// How the caller should react to an [`Error`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// The user must correct the pipeline, a table or a privilege.
    Invalid,
    /// The source or the target is unavailable, and a retry may succeed.
    Unavailable,
    /// The schema has changed under `schema.change.behavior: exception`, so the job must fail.
    SchemaChanged,
}

/// Why a pipeline, or one of its tables, cannot be mirrored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Error {
    /// The class of the error.
    pub kind: ErrorKind,
    /// The line of the pipeline file that has caused the error, counted from 1.
    pub line: Option<usize>,
    /// The description, without secrets.
    pub message: String,
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, message: impl fmt::Display) -> Self {
        Self { kind, line: None, message: hidden(&message.to_string()).into_owned() }
    }

    pub(crate) fn invalid(message: impl fmt::Display) -> Self {
        Self::new(ErrorKind::Invalid, message)
    }

    pub(crate) fn at(self, line: impl Into<Option<usize>>) -> Self {
        Self { line: self.line.or(line.into()), ..self }
    }

    pub(crate) fn context(self, context: impl fmt::Display) -> Self {
        Self { message: format!("{context}: {}", self.message), ..self }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {}
