//! ZooKeeper client errors, including whether an operation may have taken effect, and whether a retry can
//! succeed. All callers decide by [`Error::is_transient`] and [`Error::is_outcome_unknown`].

use zookeeper_client as zk;

use crate::stale_server::StaleServer;

/// Why an operation failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The connect string is not one.
    #[error(
        "{quorum:?} is not a valid ZooKeeper connect string: {reason}; expected host:port,host:port/chroot"
    )]
    Quorum {
        /// What was given.
        quorum: String,
        /// What is wrong with it.
        reason: String,
    },
    /// No server took the session in time.
    #[error(
        "cannot establish a session with any server of {quorum} within {} ms; check that one is \
         running and reachable, and set zookeeper.client.secure=true if its port uses TLS",
        .waited.as_millis()
    )]
    NoServer {
        /// The connect string.
        quorum: String,
        /// How long was waited.
        waited: std::time::Duration,
    },
    /// There is no such znode, or, where one is created, its parent is missing.
    #[error("{path}: no such znode")]
    NoNode {
        /// Its path.
        path: String,
    },
    /// There is one already.
    #[error("{path}: the znode exists")]
    NodeExists {
        /// Its path.
        path: String,
    },
    /// Somebody else has written the znode since.
    #[error("{path}: the znode's version does not match")]
    BadVersion {
        /// Its path.
        path: String,
    },
    /// A znode that has children cannot be deleted.
    #[error("{path}: the znode has children")]
    NotEmpty {
        /// Its path.
        path: String,
    },
    /// The znode's ACL does not permit it.
    #[error("{path}: not permitted by the znode's ACL; provide credentials that it permits")]
    NoAuth {
        /// Its path.
        path: String,
    },
    /// There was no connection, so nothing was sent.
    #[error("{operation}: not connected to {quorum} within {} ms; nothing was sent", .waited.as_millis())]
    Suspended {
        /// What was to be done.
        operation: String,
        /// The connect string.
        quorum: String,
        /// How long was waited.
        waited: std::time::Duration,
    },
    /// There was no connection with the TLS and the login that the options ask for, so nothing was sent.
    #[error("{operation}: no session at {quorum}, nothing was sent: {reason}")]
    Unsecured {
        /// What was to be done.
        operation: String,
        /// The connect string.
        quorum: String,
        /// Which server was tried last, and what was wrong.
        reason: String,
    },
    /// There was no connection, since the server has lost its data; nothing was sent.
    #[error("{operation}: {behind}")]
    Behind {
        /// What was to be done.
        operation: String,
        /// Which server, and how far it is.
        behind: StaleServer,
    },
    /// It was sent, and no answer came: it may have happened or not. To know, `sync`, read, and compare.
    #[error("{operation}: the connection was lost, the outcome is unknown ({reason})")]
    ConnectionLost {
        /// What was being done.
        operation: String,
        /// What the connection died of.
        reason: String,
    },
    /// The server has ended the session; its ephemeral znodes are gone.
    #[error("the session has expired")]
    SessionExpired,
    /// The server does not take the credentials.
    #[error("authentication failed; check the user name and password")]
    AuthFailed,
    /// The handle was closed.
    #[error("the ZooKeeper handle is closed")]
    Closed,
    /// The request is longer than a server takes. Nothing was sent.
    #[error(
        "{operation}: a request of {bytes} bytes is over the limit of {limit} (jute.maxbuffer); write less at once"
    )]
    TooLarge {
        /// What was to be done.
        operation: String,
        /// How long the request would have been.
        bytes: usize,
        /// The limit, [`crate::Options::max_request_bytes`].
        limit: usize,
    },
    /// More znodes below a recursive watch than one-shot watches are set for.
    #[error(
        "{path}: more than {limit} znodes, too many to watch on a server before ZooKeeper 3.6; watch a smaller subtree"
    )]
    TooManyWatches {
        /// The root of the subtree.
        path: String,
        /// The limit.
        limit: usize,
    },
    /// The server does not know the operation (it is older than 3.6).
    #[error("{operation}: the server does not support this operation")]
    Unimplemented {
        /// What was to be done.
        operation: String,
    },
    /// The server does not do it just now, and nothing happened: its disk is full, it has no quorum, or it has too much to do.
    #[error("{operation}: temporarily rejected, and nothing was written: {reason}")]
    Unavailable {
        /// What was to be done.
        operation: String,
        /// Why not.
        reason: &'static str,
    },
    /// The server refused it, and nothing happened.
    #[error("{operation}: {reason}")]
    Refused {
        /// What was to be done.
        operation: String,
        /// What the server said.
        reason: String,
    },
    /// One operation of a `multi` failed, so none of them happened.
    #[error("operation {index} of a multi: {source}")]
    Multi {
        /// Its index, from 0.
        index: usize,
        /// Why it failed.
        source: Box<Error>,
    },
    /// The thread for I/O cannot be started.
    #[error("cannot start the ZooKeeper I/O thread: {reason}")]
    Runtime {
        /// What the system said.
        reason: String,
    },
}

impl Error {
    /// What `error` means for `operation` on `path`: the one place where ZooKeeper's codes are judged.
    ///
    /// `SessionExpired` is not taken at its word here: the client says so by itself, too, when it has had no connection for 7/5 of
    /// the timeout. For the operation it means that no answer came.
    pub(crate) fn of(operation: &str, path: &str, error: zk::Error) -> Self {
        let path = path.to_owned();
        let operation = format!("{operation} {path}");
        match error {
            zk::Error::NoNode => Self::NoNode { path },
            zk::Error::NodeExists => Self::NodeExists { path },
            zk::Error::BadVersion => Self::BadVersion { path },
            zk::Error::NotEmpty => Self::NotEmpty { path },
            zk::Error::NoAuth => Self::NoAuth { path },
            zk::Error::AuthFailed => Self::AuthFailed,
            zk::Error::Unimplemented => Self::Unimplemented { operation },
            // -119: a server without a quorum, and the keeper when its disk is full.
            zk::Error::NotReadOnly => {
                let reason = "the server is read-only: its disk is full, or it has no quorum";
                Self::Unavailable { operation, reason }
            }
            zk::Error::Throttled => Self::Unavailable { operation, reason: "the server is overloaded" },
            zk::Error::UnexpectedErrorCode(-14 | -13) => {
                Self::Unavailable { operation, reason: "the ensemble is being reconfigured" }
            }
            zk::Error::NoChildrenForEphemerals
            | zk::Error::InvalidAcl
            | zk::Error::NoWatcher
            | zk::Error::QuotaExceeded
            | zk::Error::MarshallingError
            | zk::Error::ReconfigDisabled
            | zk::Error::BadArguments(_) => Self::Refused { operation, reason: error.to_string() },
            // Codes up to -100 answer the request; but for -122, by which a server gives up waiting for the others.
            zk::Error::UnexpectedErrorCode(code) if code <= -100 && code != -122 => {
                Self::Refused { operation, reason: error.to_string() }
            }
            other => Self::ConnectionLost { operation, reason: other.to_string() },
        }
    }

    /// Whether the operation may have happened although it failed.
    pub fn is_outcome_unknown(&self) -> bool {
        matches!(self, Self::ConnectionLost { .. })
    }

    /// Whether the server refuses this whatever the znodes hold: for want of a permission, a login or room. Who tries again should say why.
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

    /// Whether nothing was sent since there is no connection.
    pub fn is_unconnected(&self) -> bool {
        matches!(self, Self::Suspended { .. } | Self::Unsecured { .. } | Self::Behind { .. })
    }

    /// Whether the same may succeed later without anybody changing a permission, a quota or the request: once there is a connection (or
    /// a session) again, or the server has room.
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
    fn each_code_of_zookeeper_passes_or_does_not() {
        // May it have happened, and is it worth another try?
        let judged = |error: zk::Error| {
            let error = Error::of("set", "/a", error);
            let multi = Error::Multi { index: 1, source: Box::new(error.clone()) };
            assert_eq!(multi.is_transient(), error.is_transient(), "{multi}");
            assert!(!multi.is_outcome_unknown(), "nothing of a refused multi happens");
            (error.is_outcome_unknown(), error.is_transient())
        };
        for error in [zk::Error::NotReadOnly, zk::Error::Throttled, zk::Error::UnexpectedErrorCode(-14)] {
            assert_eq!(judged(error.clone()), (false, true), "{error}");
        }
        for error in [
            zk::Error::ConnectionLoss,
            zk::Error::SessionExpired,
            zk::Error::SessionMoved,
            zk::Error::Timeout,
            zk::Error::UnexpectedErrorCode(-1),
            zk::Error::UnexpectedErrorCode(-7),
            zk::Error::UnexpectedErrorCode(-122),
        ] {
            assert_eq!(judged(error.clone()), (true, true), "{error}");
        }
        for error in [
            zk::Error::NoNode,
            zk::Error::NoAuth,
            zk::Error::BadVersion,
            zk::Error::NodeExists,
            zk::Error::NotEmpty,
            zk::Error::AuthFailed,
            zk::Error::InvalidAcl,
            zk::Error::QuotaExceeded,
            zk::Error::MarshallingError,
            zk::Error::Unimplemented,
            zk::Error::UnexpectedErrorCode(-120),
        ] {
            assert_eq!(judged(error.clone()), (false, false), "{error}");
        }
    }
}
