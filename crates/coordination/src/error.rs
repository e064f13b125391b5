//! Errors of reading and writing Streamkeeper's data in ZooKeeper.

use streamkeeper_zookeeper::Error as ZkError;

/// This crate's result.
pub type Result<T> = std::result::Result<T, Error>;

/// An error from reading or writing the cluster's state in ZooKeeper.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A scope, root or cluster id that cannot be part of a path.
    #[error("{what} `{name}`: {reason}")]
    InvalidName {
        /// The kind of name, such as `job id`.
        what: String,
        /// The rejected name.
        name: String,
        /// Why the name is invalid.
        reason: String,
    },
    /// A document failed validation, and was not written.
    #[error("cannot write {scope}: {reason}")]
    InvalidDocument {
        /// The document's scope or path.
        scope: String,
        /// The validation errors, one per line.
        reason: String,
    },
    /// A schema that cannot be used.
    #[error("schema: {0}")]
    InvalidSchema(String),
    /// The document is not at the expected revision, because of a concurrent write.
    #[error(
        "{scope} was modified concurrently: it is at revision {found}, not {expected}; review it and \
         retry"
    )]
    Conflict {
        /// The document's scope.
        scope: String,
        /// The expected revision, or 0 if the document was expected not to exist.
        expected: u64,
        /// The revision in effect, or 0 if the document does not exist.
        found: u64,
    },
    /// There is no such document or revision.
    #[error("{0}")]
    NotFound(String),
    /// Every attempt to write a document conflicted with a concurrent write.
    #[error("cannot update {scope}: all {attempts} attempts conflicted with concurrent writes; retry")]
    Contended {
        /// The document's scope or path.
        scope: String,
        /// The number of attempts.
        attempts: usize,
    },
    /// A ZooKeeper request failed.
    #[error("ZooKeeper: {0}{todo}", todo = authentication_hint(.0))]
    ZooKeeper(#[from] ZkError),
    /// A document that this build cannot read.
    #[error("cannot read {path}: {reason}")]
    UnreadableDocument {
        /// The path of the document's znode.
        path: String,
        /// Why the document cannot be decoded.
        reason: String,
    },
    /// Processes of a release with an older layout are registered in the cluster.
    #[error(
        "{count} JobManagers or TaskManagers of release 0.3.0 or earlier are registered, and cannot share a \
         cluster with this release: stop them all; a killed process stays registered until its ZooKeeper \
         session expires"
    )]
    OlderProcessesRunning {
        /// The number of registered JobManagers and TaskManagers.
        count: usize,
    },
    /// The write was fenced, because its leadership has ended. Nothing was written.
    #[error("{operation}: epoch {epoch} has ended and another JobManager is the leader; nothing was written")]
    Deposed {
        /// A description of the write.
        operation: String,
        /// The epoch of the deposed leader.
        epoch: u64,
    },
    /// A write was sent, but its outcome could not be determined in time.
    #[error(
        "{operation}: the outcome of the write is unknown after {} ms without a ZooKeeper \
         connection; retry, and until then do not commit, abort or delete anything",
        .waited.as_millis()
    )]
    Unresolved {
        /// A description of the write.
        operation: String,
        /// The time spent waiting for the outcome.
        waited: std::time::Duration,
    },
    /// The znode was modified after the writer read it.
    #[error("{path} was modified concurrently; check it, and try again")]
    Changed {
        /// The znode's path.
        path: String,
    },
    /// A job with the same id but a different spec exists.
    #[error("job {job} already exists with a different spec; use another id for the new job")]
    JobExists {
        /// The job's id.
        job: String,
    },
    /// The job has ended, and is not run again.
    #[error("job {job} has ended: {}", .result.state)]
    JobEnded {
        /// The job's id.
        job: String,
        /// The job's final result.
        result: Box<crate::jobs::JobResult>,
    },
    /// There is no such job.
    #[error("there is no job {job}")]
    NoJob {
        /// The job's id.
        job: String,
    },
    /// The update would move the job's [`crate::jobs::CheckpointPointer`] to an older checkpoint.
    #[error("job {job}: checkpoint {new} is not newer than the latest checkpoint, {latest}")]
    CheckpointGoesBack {
        /// The job's id.
        job: String,
        /// The latest checkpoint.
        latest: u64,
        /// The rejected checkpoint.
        new: u64,
    },
    /// A table or view with this name already exists.
    #[error("{database}.{object} already exists; drop it first, or replace it")]
    ObjectExists {
        /// The database.
        database: String,
        /// The table or view.
        object: String,
    },
    /// A limit on the number of items is reached.
    #[error("the limit of {limit} {what} is reached; remove some")]
    TooMany {
        /// The kind of item, such as `jobs`.
        what: &'static str,
        /// The limit.
        limit: usize,
    },
    /// A watch has ended permanently.
    #[error("cannot watch {what} any longer: {reason}")]
    WatchEnded {
        /// The watched path or object.
        what: String,
        /// Why the watch has ended.
        reason: String,
    },
    /// A secret cannot be resolved, encrypted or decrypted. The message never contains the secret.
    #[error("secret: {0}")]
    Secret(String),
}

/// Maps the error for a missing znode to `None`.
pub(crate) fn absent_is_none<T>(result: std::result::Result<T, ZkError>) -> Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(ZkError::NoNode { .. }) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Whether a concurrent write won, so that the documents must be read again.
pub(crate) fn is_race(error: &ZkError) -> bool {
    matches!(error, ZkError::BadVersion { .. } | ZkError::NodeExists { .. } | ZkError::NoNode { .. })
}

/// Returns the advice to append to a permission error, or an empty string.
fn authentication_hint(error: &ZkError) -> &'static str {
    match error {
        ZkError::NoAuth { .. } => {
            ". If the cluster has a shared secret, set security.hosts.secret to the one with which it last ran; \
             after a change, put the old secret back. Otherwise set high-availability.zookeeper.client.digest to \
             the cluster's credentials, as file:PATH; for `standalone` they are in the file zookeeper-login in \
             its data directory"
        }
        ZkError::Multi { source, .. } => authentication_hint(source),
        _ => "",
    }
}
