//! Configuration errors and warnings.

use std::path::PathBuf;
use std::{fmt, io};

use streamkeeper_diagnostics::WarningKind;

use super::Origin;

/// Why the configuration cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A file cannot be read.
    #[error("cannot read {what} {}: {source}", path.display())]
    Read {
        /// A description of the file.
        what: &'static str,
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A properties file has a malformed `\u` escape.
    #[error("{}:{line}: `\\u` must be followed by four hexadecimal digits", path.display())]
    Escape {
        /// The file.
        path: PathBuf,
        /// The line.
        line: usize,
    },
    /// An entry of a properties file is not UTF-8 text.
    #[error("{}:{line}: the text is not UTF-8; save the file as UTF-8", path.display())]
    NotUtf8 {
        /// The file.
        path: PathBuf,
        /// The line.
        line: usize,
    },
    /// An invalid value.
    #[error(transparent)]
    Value(Box<InvalidValue>),
    /// A required setting is missing.
    #[error("{key} is not set: {need}")]
    Missing {
        /// The key.
        key: &'static str,
        /// Why the setting is required.
        need: &'static str,
    },
    /// Contradictory or unsupported settings.
    #[error("{0}")]
    Refused(String),
    /// A JAAS file has a syntax error.
    #[error("{file}:{line}: {problem}", file = path.display())]
    Jaas {
        /// The file.
        path: PathBuf,
        /// The line.
        line: usize,
        /// A description of the syntax error.
        problem: String,
    },
}

/// An invalid configuration value.
#[derive(Debug, thiserror::Error)]
#[error("{origin}: {key}={value}: {problem}; allowed: {allowed}")]
pub struct InvalidValue {
    /// Where the value was specified.
    pub origin: Origin,
    /// The key.
    pub key: String,
    /// The value.
    pub value: String,
    /// Why the value is invalid.
    pub problem: String,
    /// A description of the allowed values.
    pub allowed: String,
}

/// The outcome of reading a configuration.
pub type Result<T> = std::result::Result<T, ConfigError>;

/// A configuration problem that does not prevent the server from starting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Warning {
    /// Where the setting was specified.
    pub origin: Option<Origin>,
    /// The key.
    pub key: String,
    /// The warning message.
    pub text: String,
    /// The reason why it is safe to continue.
    pub kind: WarningKind,
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        if let Some(origin) = &self.origin {
            write!(f, "{origin}: ")?;
        }
        write!(f, "{}: {}", self.key, self.text)
    }
}
