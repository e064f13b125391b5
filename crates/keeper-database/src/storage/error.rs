//! Storage errors. Each message states the file, the position, the cause and the remedy.

use std::io;
use std::path::PathBuf;

/// A storage error.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// An I/O operation failed.
    #[error("cannot {action} {}: {source}", .path.display())]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A transaction log is corrupt, as opposed to torn at its end.
    #[error(
        "the transaction log {} is corrupt at offset {offset}: {what}; restore this file from a \
         backup. If there is none, and losing every transaction from that offset on is acceptable: \
         copy the directory, move all later logs away, and truncate this one to its first {offset} \
         bytes, or move it away too to keep only what the newest snapshot holds",
        .path.display()
    )]
    DamagedLog {
        /// The file.
        path: PathBuf,
        /// Where the first bad entry begins.
        offset: u64,
        /// A description of the corruption.
        what: String,
    },
    /// A snapshot is corrupt or truncated.
    #[error(
        "the snapshot {} is corrupt at offset {offset} of its contents: {what}; restore it from a \
         copy, or move it away to start from an older one",
        .path.display()
    )]
    DamagedSnapshot {
        /// The file.
        path: PathBuf,
        /// The offset in the uncompressed contents at which the corruption was detected.
        offset: u64,
        /// A description of the corruption.
        what: String,
    },
    /// The newest snapshot is corrupt, and an older one plus the logs does not reach the same state.
    #[error(
        "{damaged}; the older snapshot {} cannot replace it, since the transaction logs {what}",
        .older.display()
    )]
    NoWayAround {
        /// The newest snapshot's error.
        damaged: Box<StorageError>,
        /// The newest readable snapshot.
        older: PathBuf,
        /// Why the logs are insufficient.
        what: String,
    },
    /// There are logs, but no snapshot that they follow.
    #[error(
        "{} holds transaction logs, but there is no snapshot in {}: restore the snapshots, or set \
         snapshot.trust.empty=true once if this directory comes from ZooKeeper 3.4 and never had one",
        .logs.display(), .snapshots.display()
    )]
    NoSnapshot {
        /// Directory of the logs.
        logs: PathBuf,
        /// Directory of the snapshots.
        snapshots: PathBuf,
    },
    /// No snapshot is old enough to recover the state at the requested transaction.
    #[error(
        "the state as of transaction 0x{zxid:x} is not in {}: no snapshot there is that old; if this \
         server is a member of an ensemble, stop it, move its version-2 away, and restart it to \
         resynchronize from the leader",
        .snapshots.display()
    )]
    NoSnapshotBefore {
        /// The zxid of the requested transaction.
        zxid: i64,
        /// Directory of the snapshots.
        snapshots: PathBuf,
    },
    /// The logs have a gap, or the transactions were purged.
    #[error("the transactions after 0x{after:x} are not in {}: a snapshot is needed instead", .logs.display())]
    MissingTxns {
        /// Directory of the logs.
        logs: PathBuf,
        /// The last zxid before the missing transactions.
        after: i64,
    },
    /// An epoch file has invalid contents.
    #[error(
        "{} should hold an epoch number, but {what}: write the epoch of the newest transaction into \
         it, or a later one from the same file on another member of the ensemble",
        .path.display()
    )]
    BadEpoch {
        /// The file.
        path: PathBuf,
        /// Why the contents are invalid.
        what: String,
    },
    /// There are transactions from an epoch that this server never accepted.
    #[error(
        "the newest transaction, 0x{zxid:x}, has a later epoch than the one in {}, which is \
         {accepted}: if this directory was restored or copied from another server, remove \
         currentEpoch and acceptedEpoch there",
        .path.display()
    )]
    UnknownEpoch {
        /// The file.
        path: PathBuf,
        /// The epoch in the file.
        accepted: i64,
        /// The newest transaction.
        zxid: i64,
    },
    /// The database is empty, and automatic creation is disabled.
    #[error(
        "{} is empty and zookeeper.db.autocreate is false: restore the data, or create the file `initialize` in it to \
         begin with an empty database",
        .0.display()
    )]
    Empty(PathBuf),
    /// A directory is missing, and automatic creation is disabled.
    #[error("{} does not exist and zookeeper.datadir.autocreate is false: create it", .0.display())]
    MissingDirectory(PathBuf),
    /// A snapshot is in the log directory, or a log is in the snapshot directory.
    #[error("{} does not belong there: check whether dataDir and dataLogDir were swapped", .0.display())]
    Misplaced(PathBuf),
    /// Another server has the directory open.
    #[error("{} is in use by another server: stop that one, or use another directory", .0.display())]
    InUse(PathBuf),
    /// The file system cannot keep a second server out of the directory.
    #[error(
        "cannot lock {}, because its file system has no file locks: use another one, or mount NFS with \
         local_lock=flock",
        .0.display()
    )]
    NoLocks(PathBuf),
    /// Recovery needs transactions of a log file that does not exist.
    #[error(
        "a transaction log is missing in {}: the transactions after 0x{after:x} are lost. Put the file back, or \
         restore a backup. On an ensemble member, move `version-2` away, so that it copies the leader's data",
        .logs.display()
    )]
    MissingLog {
        /// Directory of the logs.
        logs: PathBuf,
        /// The last zxid before the missing transactions.
        after: i64,
    },
    /// A fuzzy snapshot may hold parts of transactions that no log completes.
    #[error(
        "the snapshot was written during the transactions up to 0x{zxid:x}, which are not in {}: add the server's \
         log files. To accept that some of these transactions are incomplete, set digest.enabled=false",
        .logs.display()
    )]
    UnfinishedSnapshot {
        /// Directory of the logs.
        logs: PathBuf,
        /// The last transaction of which the snapshot may hold parts.
        zxid: i64,
    },
    /// A transaction is invalid, and cannot be logged.
    #[error("transaction 0x{zxid:x} cannot be logged: {what}")]
    BadTxn {
        /// The transaction's zxid.
        zxid: i64,
        /// Why the transaction was rejected.
        what: String,
    },
}

/// Result of a storage operation.
pub type Result<T> = std::result::Result<T, StorageError>;

impl StorageError {
    /// Whether the cause is a full disk or an exceeded quota.
    pub fn is_disk_full(&self) -> bool {
        match self {
            StorageError::Io { source, .. } => {
                matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
            }
            _ => false,
        }
    }
}

/// Adds the operation and the file path to an I/O error.
pub(super) trait Context<T> {
    fn context(self, action: &'static str, path: &std::path::Path) -> Result<T>;
}

impl<T> Context<T> for io::Result<T> {
    fn context(self, action: &'static str, path: &std::path::Path) -> Result<T> {
        self.map_err(|source| StorageError::Io { action, path: path.into(), source })
    }
}
