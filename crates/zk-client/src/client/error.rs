//! Errors of the ZooKeeper client.

use std::time::Duration;

use crate::jute::JuteError;
use crate::proto::Code;
use crate::proto::numbers::op;

/// Why a request could not be sent, or did not get the expected response.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The connect string is invalid.
    #[error("`{0}` is not a valid server list: expected host:port[,host:port…][/chroot]")]
    Address(String),
    /// No server could be reached.
    #[error("cannot connect to {server}: {source}")]
    Connect {
        /// The last server tried.
        server: String,
        /// The underlying error.
        source: std::io::Error,
    },
    /// SASL authentication failed.
    #[error("SASL authentication failed for `{user}`: {problem}")]
    Login {
        /// The user name.
        user: String,
        /// Why the authentication failed.
        problem: String,
    },
    /// The session has expired, or the server does not know it.
    #[error("the session has expired")]
    SessionExpired,
    /// The server closed the connection.
    #[error("the server closed the connection")]
    Closed,
    /// The response timed out.
    #[error("no response within {0:?}")]
    TimedOut(Duration),
    /// Sending or receiving failed.
    #[error("the connection failed: {0}")]
    Io(#[from] std::io::Error),
    /// A response cannot be decoded.
    #[error("cannot decode the server's response: {0}")]
    Malformed(#[from] JuteError),
    /// A response does not belong to the oldest pending request.
    #[error("the server responded to request {got}, expected {wanted}")]
    OutOfOrder {
        /// The response's xid.
        got: i32,
        /// The xid of the oldest pending request, if any.
        wanted: OldestPendingRequest,
    },
    /// The server returned an error code.
    #[error("{} {path}: {}", op::name(*.op), describe(*.err))]
    Refused {
        /// The request's type, one of [`op`].
        op: i32,
        /// The request's path, if it has one.
        path: String,
        /// The numeric value of the error [`Code`].
        err: i32,
    },
    /// The response lacks the expected content.
    #[error("the response to {} has no {wanted}", op::name(*.op))]
    Unexpected {
        /// The request's type, one of [`op`].
        op: i32,
        /// The expected content.
        wanted: &'static str,
    },
}

impl Error {
    /// The error code that the server returned.
    pub fn code(&self) -> Option<Code> {
        match self {
            Error::Refused { err, .. } => Code::from_int(*err),
            Error::SessionExpired => Some(Code::SessionExpired),
            _ => None,
        }
    }

    /// Whether the connection is no longer usable.
    pub fn is_connection_loss(&self) -> bool {
        matches!(
            self,
            Error::Closed
                | Error::Io(_)
                | Error::Malformed(_)
                | Error::OutOfOrder { .. }
                | Error::TimedOut(_)
        )
    }
}

/// The xid of the oldest request that has no response yet, if any.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OldestPendingRequest(pub Option<i32>);

impl std::fmt::Display for OldestPendingRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0 {
            Some(xid) => write!(f, "{xid}"),
            None => f.write_str("none"),
        }
    }
}

fn describe(err: i32) -> String {
    Code::from_int(err).map_or_else(|| format!("error {err}"), |code| code.to_string())
}

/// The result of a client operation.
pub type Result<T> = std::result::Result<T, Error>;
