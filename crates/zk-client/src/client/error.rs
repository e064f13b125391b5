//! Errors of the ZooKeeper client.

use std::time::Duration;

use crate::jute::JuteError;
use crate::proto::{Code, op};

/// Why a request could not be sent, or did not get the expected response.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A list of servers is not one.
    #[error("`{0}` is not a valid server list: expected host:port[,host:port…][/chroot]")]
    Address(String),
    /// No server could be reached.
    #[error("cannot connect to {server}: {source}")]
    Connect {
        /// The last server tried.
        server: String,
        /// Why.
        source: std::io::Error,
    },
    /// The server does not take the SASL login.
    #[error("SASL authentication failed for `{user}`: {problem}")]
    Login {
        /// Whom the connection was to prove to be.
        user: String,
        /// Why not.
        problem: String,
    },
    /// The server does not know the session (any more).
    #[error("the session has expired")]
    SessionExpired,
    /// The server closed the connection.
    #[error("the server closed the connection")]
    Closed,
    /// No answer came in time.
    #[error("no response within {0:?}")]
    TimedOut(Duration),
    /// Sending or receiving failed.
    #[error("the connection failed: {0}")]
    Io(#[from] std::io::Error),
    /// An answer is not what the protocol says.
    #[error("cannot decode the server's response: {0}")]
    Malformed(#[from] JuteError),
    /// An answer to another request than the next.
    #[error("the server responded to request {got}, expected {wanted}")]
    OutOfOrder {
        /// The answer's number.
        got: i32,
        /// The number of the oldest request without an answer; `None` if there is none.
        wanted: OldestPendingRequest,
    },
    /// The server answered with an error code.
    #[error("{} {path}: {}", op::name(*.op), describe(*.err))]
    Refused {
        /// The request's type, one of [`op`].
        op: i32,
        /// Its path, if it has one.
        path: String,
        /// A [`Code`].
        err: i32,
    },
    /// The answer has no such content.
    #[error("the response to {} has no {wanted}", op::name(*.op))]
    Unexpected {
        /// The request's type, one of [`op`].
        op: i32,
        /// What should be in it.
        wanted: &'static str,
    },
}

impl Error {
    /// The code that the server answered with.
    pub fn code(&self) -> Option<Code> {
        match self {
            Error::Refused { err, .. } => Code::from_int(*err),
            Error::SessionExpired => Some(Code::SessionExpired),
            _ => None,
        }
    }

    /// Whether the connection is of no more use.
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

/// The oldest request that has no response yet.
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
