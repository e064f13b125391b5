//! Kafka client errors, and whether they can be retried.

use std::fmt;
use std::io::{self, ErrorKind};

use crate::codes::{CODES, CodeEntry};

/// An error from a Kafka operation.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The connection could not be opened, or has failed.
    #[error("Kafka at {address}: {reason}")]
    Connection {
        /// The broker's address, as `host:port`.
        address: String,
        /// The underlying I/O error.
        reason: io::Error,
    },
    /// The OAuth token endpoint is temporarily unavailable.
    #[error("cannot get an OAuth token for Kafka from {server}: {reason}")]
    NoToken {
        /// The endpoint's URL.
        server: String,
        /// Why the request failed.
        reason: String,
    },
    /// The broker rejected a request.
    #[error("cannot {action}: {code}")]
    Refused {
        /// The operation that was requested.
        action: String,
        /// The broker's error code.
        code: Code,
    },
    /// A response or a record is malformed.
    #[error("{0}")]
    Malformed(String),
    /// The settings are invalid or unsupported.
    #[error("{0}")]
    Settings(String),
}

/// Converts the error for other clients that use Kafka's TLS settings, such as the HTTP client. A permanent
/// error becomes `InvalidInput`, so it stays permanent.
impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        let kind = if error.is_transient() { ErrorKind::Other } else { ErrorKind::InvalidInput };
        Self::new(kind, error)
    }
}

impl Error {
    pub(crate) fn rejected(action: impl Into<String>, code: Code) -> Self {
        Self::Refused { action: action.into(), code }
    }

    pub(crate) fn connection(address: &str, reason: io::Error) -> Self {
        Self::Connection { address: address.to_owned(), reason }
    }

    /// How to recover from this error.
    pub fn remedy(&self) -> Remedy {
        match self {
            Self::Connection { reason, .. } if reason.kind() != ErrorKind::InvalidInput => Remedy::Retry,
            Self::NoToken { .. } => Remedy::Retry,
            Self::Refused { code, .. } => code.remedy(),
            Self::Connection { .. } | Self::Malformed(_) | Self::Settings(_) => Remedy::Correct,
        }
    }

    /// Whether a retry may succeed without a change to the job.
    pub(crate) fn is_transient(&self) -> bool {
        self.remedy() == Remedy::Retry
    }

    /// The error code, if a broker rejected the request.
    pub fn code(&self) -> Option<Code> {
        match self {
            Self::Refused { code, .. } => Some(*code),
            _ => None,
        }
    }
}

/// How to recover from an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Remedy {
    /// Retry the request, possibly with another broker.
    Retry,
    /// Restart from the last checkpoint: the records written since then are lost, or their outcome is
    /// unknown.
    Restart,
    /// Correct the input, the settings or the brokers. A retry would fail again.
    Correct,
}

/// A broker's error code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Code(pub i16);

impl Code {
    pub(crate) const NONE: Self = Self(0);
    /// The offset is before the first record or after the last.
    pub(crate) const OFFSET_OUT_OF_RANGE: Self = Self(1);
    pub(crate) const UNKNOWN_TOPIC_OR_PARTITION: Self = Self(3);
    pub(crate) const LEADER_NOT_AVAILABLE: Self = Self(5);
    pub(crate) const MESSAGE_TOO_LARGE: Self = Self(10);
    pub(crate) const NETWORK_EXCEPTION: Self = Self(13);
    pub(crate) const RECORD_LIST_TOO_LARGE: Self = Self(18);
    pub(crate) const CLUSTER_AUTHORIZATION_FAILED: Self = Self(31);
    pub(crate) const INVALID_TIMESTAMP: Self = Self(32);
    /// A topic cannot be created, because it exists.
    pub const TOPIC_ALREADY_EXISTS: Self = Self(36);
    /// The transactional id has expired, or has another producer id.
    pub const INVALID_PRODUCER_ID_MAPPING: Self = Self(49);
    pub(crate) const CONCURRENT_TRANSACTIONS: Self = Self(51);
    pub(crate) const DUPLICATE_SEQUENCE_NUMBER: Self = Self(46);
    pub(crate) const OPERATION_NOT_ATTEMPTED: Self = Self(55);
    pub(crate) const INVALID_RECORD: Self = Self(87);

    /// Whether a newer producer has acquired the transactional id, or the broker has ended or expired the
    /// transaction.
    pub fn is_fenced(self) -> bool {
        matches!(self.0, 47 | 48 | 49 | 59 | 90 | 105)
    }

    fn table_entry(self) -> Option<&'static CodeEntry> {
        CODES.binary_search_by_key(&self.0, |row| row.0).ok().map(|at| &CODES[at])
    }

    /// How to recover from this error code.
    pub(crate) fn remedy(self) -> Remedy {
        // Restart after an unknown code, because the request's outcome is unknown.
        self.table_entry().map_or(Remedy::Restart, |(_, _, remedy, _)| *remedy)
    }

    /// Whether a retry may succeed, possibly with another broker.
    pub(crate) fn is_transient(self) -> bool {
        self.remedy() == Remedy::Retry
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.table_entry() {
            Some((number, name, _, meaning)) => write!(f, "{meaning} ({name}, error {number})"),
            None => write!(f, "error {}, see the error codes of Kafka's protocol", self.0),
        }
    }
}
