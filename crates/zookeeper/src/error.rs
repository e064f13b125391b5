//! ZooKeeper client errors, including whether an operation may have taken effect, and whether a retry can
//! succeed. All callers decide by [`Error::is_transient`] and [`Error::is_outcome_unknown`].

use streamkeeper_zk_client::proto::Code;

use crate::stale_server::StaleServer;

/// Why an operation failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The connect string is invalid.
    #[error(
        "{quorum:?} is not a valid ZooKeeper connect string: expected host:port,host:port/chroot, with ports \
         between 1 and 65535, and a chroot that is a valid znode path"
    )]
    Quorum {
        /// The connect string.
        quorum: String,
    },
    /// No server established a session before the timeout.
    #[error(
        "cannot establish a session with any server of {quorum} within {} ms; check that one is \
         running and reachable, and set zookeeper.client.secure=true if its port uses TLS",
        .waited.as_millis()
    )]
    NoServer {
        /// The connect string.
        quorum: String,
        /// How long the client waited.
        waited: std::time::Duration,
    },
    /// The znode does not exist, or the parent of a znode to create does not.
    #[error("{path}: no such znode")]
    NoNode {
        /// The znode's path.
        path: String,
    },
    /// The znode already exists.
    #[error("{path}: the znode exists")]
    NodeExists {
        /// The znode's path.
        path: String,
    },
    /// The znode's version differs from the expected one.
    #[error("{path}: the znode's version does not match")]
    BadVersion {
        /// The znode's path.
        path: String,
    },
    /// A znode that has children cannot be deleted.
    #[error("{path}: the znode has children")]
    NotEmpty {
        /// The znode's path.
        path: String,
    },
    /// The znode's ACL does not permit the operation.
    #[error("{path}: not permitted by the znode's ACL; provide credentials that it permits")]
    NoAuth {
        /// The znode's path.
        path: String,
    },
    /// There was no connection, so nothing was sent.
    #[error("{operation}: not connected to {quorum} within {} ms; nothing was sent", .waited.as_millis())]
    Suspended {
        /// The attempted operation.
        operation: String,
        /// The connect string.
        quorum: String,
        /// How long the client waited.
        waited: std::time::Duration,
    },
    /// No connection with the configured TLS and authentication could be established, so nothing was sent.
    #[error("{operation}: no session at {quorum}, nothing was sent: {reason}")]
    Unsecured {
        /// The attempted operation.
        operation: String,
        /// The connect string.
        quorum: String,
        /// The servers that were tried, each with its error.
        reason: String,
    },
    /// The server rejects the session because it has lost its data, so nothing was sent.
    #[error("{operation}: {behind}")]
    Behind {
        /// The attempted operation.
        operation: String,
        /// The stale server and its last zxid.
        behind: StaleServer,
    },
    /// The request was sent but got no response, so its outcome is unknown. To find out, `sync`, read and
    /// compare.
    #[error("{operation}: the connection was lost, the outcome is unknown ({reason})")]
    ConnectionLost {
        /// The attempted operation.
        operation: String,
        /// Why the connection was lost.
        reason: String,
    },
    /// The server has ended the session; its ephemeral znodes are gone.
    #[error("the session has expired")]
    SessionExpired,
    /// The server rejected the credentials.
    #[error("authentication failed; check the user name and password")]
    AuthFailed,
    /// The handle was closed.
    #[error("the ZooKeeper handle is closed")]
    Closed,
    /// The request exceeds the server's size limit. Nothing was sent.
    #[error(
        "{operation}: a request of {bytes} bytes is over the limit of {limit} (jute.maxbuffer); write less at once"
    )]
    TooLarge {
        /// The attempted operation.
        operation: String,
        /// The size of the request.
        bytes: usize,
        /// The limit, [`crate::Options::max_request_bytes`].
        limit: usize,
    },
    /// A subtree has too many znodes to emulate a recursive watch with one-shot watches.
    #[error(
        "{path}: more than {limit} znodes, too many to watch on a server before ZooKeeper 3.6; watch a smaller subtree"
    )]
    TooManyWatches {
        /// The root of the subtree.
        path: String,
        /// The maximum number of znodes under one recursive watch.
        limit: usize,
    },
    /// The server does not know the operation (it is older than 3.6).
    #[error("{operation}: the server does not support this operation")]
    Unimplemented {
        /// The attempted operation.
        operation: String,
    },
    /// The server temporarily rejects the operation, which had no effect. Its disk is full, it has no quorum,
    /// or it is overloaded.
    #[error("{operation}: temporarily rejected, and nothing was written: {reason}")]
    Unavailable {
        /// The attempted operation.
        operation: String,
        /// Why the server is unavailable.
        reason: &'static str,
    },
    /// The server rejected the operation, which had no effect.
    #[error("{operation}: {reason}")]
    Refused {
        /// The attempted operation.
        operation: String,
        /// The server's error.
        reason: String,
    },
    /// One operation of a `multi` failed, so none of them happened.
    #[error("operation {index} of a multi: {source}")]
    Multi {
        /// The index of the failed operation, from 0.
        index: usize,
        /// The failed operation's error.
        source: Box<Error>,
    },
    /// The I/O thread cannot be started.
    #[error("cannot start the ZooKeeper I/O thread: {reason}")]
    Runtime {
        /// The operating system's error.
        reason: String,
    },
}

impl Error {
    /// Converts the server's error `code` for `operation` on `path`. All ZooKeeper error codes are classified
    /// here.
    pub(crate) fn from_code(operation: &str, path: &str, code: i32) -> Self {
        let path = path.to_owned();
        let operation = format!("{operation} {path}");
        let known_code = Code::from_int(code);
        let reason = known_code.map_or_else(|| format!("error code {code}"), |code| code.to_string());
        match known_code {
            Some(Code::NoNode) => Self::NoNode { path },
            Some(Code::NodeExists) => Self::NodeExists { path },
            Some(Code::BadVersion) => Self::BadVersion { path },
            Some(Code::NotEmpty) => Self::NotEmpty { path },
            Some(Code::NoAuth) => Self::NoAuth { path },
            Some(Code::AuthFailed | Code::SessionClosedRequireSaslAuth) => Self::AuthFailed,
            Some(Code::Unimplemented) => Self::Unimplemented { operation },
            // Code -119 comes from a server without a quorum, or from a keeper whose disk is full.
            Some(Code::NotReadOnly) => {
                let reason = "the server is read-only: its disk is full, or it has no quorum";
                Self::Unavailable { operation, reason }
            }
            Some(Code::ThrottledOp) => Self::Unavailable { operation, reason: "the server is overloaded" },
            Some(Code::NewConfigNoQuorum | Code::ReconfigInProgress) => {
                Self::Unavailable { operation, reason: "the ensemble is being reconfigured" }
            }
            Some(Code::MarshallingError | Code::BadArguments) => Self::Refused { operation, reason },
            // An expiry counts only once the attempt to resume the session confirms it. A request that timed out
            // while waiting for other servers may still be committed.
            Some(Code::SessionExpired | Code::SessionMoved | Code::RequestTimeout) => {
                Self::ConnectionLost { operation, reason }
            }
            // The other API errors are definite results, unlike system errors.
            _ if code <= Code::ApiError as i32 => Self::Refused { operation, reason },
            _ => Self::ConnectionLost { operation, reason },
        }
    }

    /// The error for a successful response that lacks the content that `operation` returns.
    pub(crate) fn unexpected_response(operation: &str, path: &str) -> Self {
        let reason = "the server's response does not match the request".to_owned();
        Self::ConnectionLost { operation: format!("{operation} {path}"), reason }
    }

    /// Whether the operation may have happened although it failed.
    pub fn is_outcome_unknown(&self) -> bool {
        matches!(self, Self::ConnectionLost { .. })
    }

    /// Whether the operation is rejected regardless of the znodes' contents, for lack of permission,
    /// credentials or space. A caller that retries should report the error.
    pub fn is_refusal(&self) -> bool {
        match self {
            Self::NoAuth { .. }
            | Self::AuthFailed
            | Self::TooLarge { .. }
            | Self::Unimplemented { .. }
            | Self::Refused { .. }
            | Self::Unavailable { .. } => true,
            Self::Multi { source, .. } => source.is_refusal(),
            _ => false,
        }
    }

    /// Whether the request was not sent because there is no connection.
    pub fn is_unconnected(&self) -> bool {
        matches!(self, Self::Suspended { .. } | Self::Unsecured { .. } | Self::Behind { .. })
    }

    /// Whether a retry can succeed without a change to permissions, quotas or the request: after a reconnect,
    /// with a new session, or once the server has capacity.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::ConnectionLost { .. }
            | Self::Suspended { .. }
            | Self::Unsecured { .. }
            | Self::Behind { .. }
            | Self::NoServer { .. }
            | Self::SessionExpired
            | Self::Unavailable { .. } => true,
            Self::Multi { source, .. } => source.is_transient(),
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_codes_are_classified_as_transient_or_permanent() {
        // Returns whether the outcome is unknown, and whether the error is transient.
        let classify = |code: i32| {
            let error = Error::from_code("set", "/a", code);
            let multi = Error::Multi { index: 1, source: Box::new(error.clone()) };
            assert_eq!(multi.is_transient(), error.is_transient(), "{multi}");
            assert!(!multi.is_outcome_unknown(), "a rejected multi has no effect");
            (error.is_outcome_unknown(), error.is_transient())
        };
        for code in [Code::NotReadOnly, Code::ThrottledOp, Code::ReconfigInProgress] {
            assert_eq!(classify(code as i32), (false, true), "{code}");
        }
        for code in [
            Code::ConnectionLoss,
            Code::SessionExpired,
            Code::SessionMoved,
            Code::SystemError,
            Code::OperationTimeout,
            Code::RequestTimeout,
        ] {
            assert_eq!(classify(code as i32), (true, true), "{code}");
        }
        for code in [
            Code::NoNode,
            Code::NoAuth,
            Code::BadVersion,
            Code::BadArguments,
            Code::NodeExists,
            Code::NotEmpty,
            Code::AuthFailed,
            Code::InvalidAcl,
            Code::QuotaExceeded,
            Code::MarshallingError,
            Code::Unimplemented,
            Code::EphemeralOnLocalSession,
        ] {
            assert_eq!(classify(code as i32), (false, false), "{code}");
        }
        assert_eq!((classify(-99), classify(-199)), ((true, true), (false, false)), "unknown codes");
    }
}
