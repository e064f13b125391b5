//! The errors that stop a server, or prevent its start.

use std::io;
use std::net::SocketAddr;

use streamkeeper_keeper_database::storage::StorageError;

/// Why the server failed to start, or stopped.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// An address cannot be listened on.
    #[error("cannot listen for clients on {address}: {source}; is another server running there?")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The underlying error.
        source: io::Error,
    },
    /// An address for other servers cannot be listened on.
    #[error(
        "cannot listen for the other servers on {address}: {source}; check that this server is not \
         already running, and that the address in its `server.` line belongs to this machine \
         (quorumListenOnAllIPs=true listens on all addresses)"
    )]
    ListenQuorum {
        /// The address.
        address: SocketAddr,
        /// The underlying error.
        source: io::Error,
    },
    /// The data directory belongs to another server or ensemble.
    #[error(
        "the data in {} belongs to {whose}; one server's log and epochs must not count as another's. \
         Start with an empty dataDir, and the leader sends all data; or, to continue with this data \
         on this server, remove {}",
        .dir.display(), .path.display()
    )]
    OfAnother {
        /// `dataDir`.
        dir: std::path::PathBuf,
        /// A description of the data's owner.
        whose: String,
        /// The file that records the owner.
        path: std::path::PathBuf,
    },
    /// An HTTP server's address cannot be listened on.
    #[error(
        "cannot listen on {address} ({key}): {source}; clients are served without it. Set {key} to a \
         free port"
    )]
    ListenHttp {
        /// The configuration key of the HTTP server's port.
        key: &'static str,
        /// The address.
        address: SocketAddr,
        /// The underlying error.
        source: io::Error,
    },
    /// A configured host name has no address.
    #[error("cannot resolve `{host}`: {source}")]
    Resolve {
        /// The host name.
        host: String,
        /// The underlying error.
        source: io::Error,
    },
    /// Keys or certificates cannot be used.
    #[error(transparent)]
    Tls(#[from] streamkeeper_tls::Error),
    /// The data files cannot be read or written.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The log thread has panicked, which is a bug.
    #[error(
        "the transaction log thread stopped unexpectedly; see its panic above, and please report this bug"
    )]
    LogStopped,
    /// An essential system call failed.
    #[error("cannot {doing}: {source}")]
    System {
        /// The operation that failed.
        doing: &'static str,
        /// The underlying error.
        source: io::Error,
    },
}
