//! Configuration errors and warnings.

use std::path::PathBuf;
use std::{fmt, io};

use super::Origin;

/// Why the configuration cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A file cannot be read.
    #[error("cannot read {what} {}: {source}", path.display())]
    Read {
        /// What the file is.
        what: &'static str,
        /// The file.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// A broken escape sequence.
    #[error("{}:{line}: `\\u` must be followed by four hexadecimal digits", path.display())]
    Escape {
        /// The file.
        path: PathBuf,
        /// The line.
        line: usize,
    },
    /// A value that makes no sense.
    #[error(transparent)]
    Value(Box<InvalidValue>),
    /// Something that must be set is not.
    #[error("{key} is not set: {need}")]
    Missing {
        /// The key.
        key: &'static str,
        /// What it is needed for.
        need: &'static str,
    },
    /// Settings that contradict each other, or that this server cannot do.
    #[error("{0}")]
    Refused(String),
    /// A JAAS file cannot be understood.
    #[error("{file}:{line}: {problem}", file = path.display())]
    Jaas {
        /// The file.
        path: PathBuf,
        /// The line.
        line: usize,
        /// What is wrong there.
        problem: String,
    },
}

/// An invalid configuration value.
#[derive(Debug, thiserror::Error)]
#[error("{origin}: {key}={value}: {problem}; allowed: {allowed}")]
pub struct InvalidValue {
    /// Where it stands.
    pub origin: Origin,
    /// The key.
    pub key: String,
    /// The value.
    pub value: String,
    /// What is wrong with it.
    pub problem: String,
    /// What would be right.
    pub allowed: String,
}

/// The outcome of reading a configuration.
pub type Result<T> = std::result::Result<T, ConfigError>;

/// A configuration problem that does not prevent the server from starting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Warning {
    /// Where the setting stands.
    pub origin: Option<Origin>,
    /// The key.
    pub key: String,
    /// What there is to know.
    pub text: String,
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        if let Some(origin) = &self.origin {
            write!(f, "{origin}: ")?;
        }
        write!(f, "{}: {}", self.key, self.text)
    }
}
