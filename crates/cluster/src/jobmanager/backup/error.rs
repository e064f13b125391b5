//! Why a backup cannot be written or restored.

use std::io;
use std::path::{Path, PathBuf};

use streamkeeper_cluster_common::error::Error;
use streamkeeper_queryable::TableName;

use super::{MANIFEST_FILE, VERSION};

pub(super) type BackupResult<T> = Result<T, BackupError>;

#[derive(Debug, thiserror::Error)]
pub(super) enum BackupError {
    /// An error of the cluster, which keeps its own HTTP status.
    #[error(transparent)]
    Cluster(#[from] Error),
    #[error("cannot {operation}: {source}")]
    Io { operation: String, source: io::Error },
    #[error("the directory is not empty: choose a new one for each backup")]
    DirectoryInUse,
    #[error("the cluster's restore is unfinished: repeat `streamkeeper restore` first")]
    UnfinishedRestore,
    #[error("the cluster runs a compiled program: back it up with `streamkeeper savepoint`")]
    CompiledProgram,
    #[error("the spec of job {0} is corrupt: cancel that job")]
    CorruptSpec(String),
    #[error("job {id} ({name}): {reason}")]
    Job { id: String, name: String, reason: String },
    #[error("the job of the table {0} was stopped, or is gone: RESUME, REFRESH or drop that table")]
    TableWithoutJob(TableName),
    /// The attempt to save the plain tables is repeated for a while.
    #[error("cannot save the table {table}: {reason}")]
    Interrupted { table: TableName, reason: String },
    #[error("cannot take a savepoint of the table {table}: {reason}")]
    TableSavepoint { table: TableName, reason: String },
    #[error("cannot copy the znodes at {path}: {reason}")]
    Znodes { path: String, reason: String },
    #[error("cannot use the users file {}: {reason}", path.display())]
    UsersFile { path: PathBuf, reason: String },
    #[error("it is incomplete, or not a backup: {MANIFEST_FILE} is missing")]
    NoManifest,
    #[error("it has version {0}, and this release reads versions up to {VERSION}")]
    UnknownVersion(u32),
    #[error("it is incomplete: {0}")]
    Incomplete(String),
    #[error("{file} is corrupt: {reason}")]
    Corrupt { file: String, reason: String },
    #[error("the cluster is not empty: it has {0}. Restore on a cluster with new ZooKeeper data")]
    ClusterInUse(String),
    #[error(
        "another key has encrypted its secrets: start all processes with the STREAMKEEPER_SECRET_KEY or \
         security.hosts.secret of the original cluster; for `standalone`, STREAMKEEPER_SECRET_KEY_FILE can name a copy \
         of its file secret-key"
    )]
    MissingKey,
    #[error(
        "it has users, and the cluster has no users file: create one with `streamkeeper user add NAME --role \
         administer --file FILE`, and start the JobManagers with security.rest.users=FILE"
    )]
    NoUsersFile,
}

impl From<streamkeeper_coordination::Error> for BackupError {
    fn from(error: streamkeeper_coordination::Error) -> Self {
        Self::Cluster(error.into())
    }
}

impl BackupError {
    pub(super) fn corrupt_manifest(reason: impl ToString) -> Self {
        Self::Corrupt { file: MANIFEST_FILE.to_owned(), reason: reason.to_string() }
    }

    /// The error of a request for the backup in `directory`.
    pub(super) fn at(self, directory: &Path) -> Error {
        match self {
            Self::Cluster(error) => error,
            other => Error::Backup { directory: directory.to_owned(), reason: other.to_string() },
        }
    }
}
