//! Errors of reading and writing Streamkeeper's data in ZooKeeper.

/// This crate's result.
pub type Result<T> = std::result::Result<T, Error>;

/// Why something could not be read from ZooKeeper or written to it.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A scope, root or cluster id that cannot be part of a path.
    #[error("{what} `{name}`: {reason}")]
    InvalidName {
        /// What it names.
        what: String,
        /// The text.
        name: String,
        /// What is wrong with it.
        reason: String,
    },
    /// A document that must not be written.
    #[error("cannot write {scope}: {reason}")]
    InvalidDocument {
        /// The document.
        scope: String,
        /// What is wrong with it, one complaint a line.
        reason: String,
    },
    /// A schema that cannot be used.
    #[error("schema: {0}")]
    InvalidSchema(String),
    /// Somebody else wrote first.
    #[error(
        "{scope} was modified concurrently: it is at revision {found}, not {expected}; review it and \
         retry"
    )]
    Conflict {
        /// The document.
        scope: String,
        /// The revision that was expected; 0 for none.
        expected: u64,
        /// The revision found; 0 for none.
        found: u64,
    },
    /// There is no such document or revision.
    #[error("{0}")]
    NotFound(String),
    /// Others wrote the same document all the time.
    #[error("cannot update {scope}: all {attempts} attempts conflicted with concurrent writes; retry")]
    Contended {
        /// The document.
        scope: String,
        /// How often it was tried.
        attempts: usize,
    },
    /// ZooKeeper did not do what it was asked.
    #[error("ZooKeeper: {0}{todo}", todo = login(.0))]
    ZooKeeper(#[from] streamkeeper_zookeeper::Error),
    /// A document that this build cannot read.
    #[error("cannot read {path}: {reason}")]
    UnreadableDocument {
        /// Its znode.
        path: String,
        /// What is wrong with it.
        reason: String,
    },
    /// Somebody else leads by now, so nothing was written.
    #[error("{operation}: epoch {epoch} has ended and another JobManager is the leader; nothing was written")]
    Deposed {
        /// What was to be written.
        operation: String,
        /// The epoch of the leader that is none any more.
        epoch: u64,
    },
    /// It was sent, and whether it happened could not be found out in time.
    #[error(
        "{operation}: the outcome of the write is unknown after {} ms without a ZooKeeper \
         connection; retry, and until then do not commit, abort or delete anything",
        .waited.as_millis()
    )]
    Unresolved {
        /// What was to be written.
        operation: String,
        /// How long was waited.
        waited: std::time::Duration,
    },
    /// The znode has another version than the writer has seen.
    #[error("{path} was modified concurrently; read it again")]
    Changed {
        /// Its path.
        path: String,
    },
    /// A job with the same id, but another spec.
    #[error("job {job} already exists with a different spec; use another id for the new job")]
    JobExists {
        /// Its id.
        job: String,
    },
    /// The job has ended, and is not run again.
    #[error("job {job} has ended: {}", .result.state)]
    JobEnded {
        /// Its id.
        job: String,
        /// How it ended.
        result: Box<crate::jobs::JobResult>,
    },
    /// There is no such job.
    #[error("there is no job {job}")]
    NoJob {
        /// Its id.
        job: String,
    },
    /// A checkpoint that is older than the one that the pointer names.
    #[error("job {job}: checkpoint {new} is not newer than the latest checkpoint, {latest}")]
    CheckpointGoesBack {
        /// The job's id.
        job: String,
        /// The latest checkpoint.
        latest: u64,
        /// The one that was to follow.
        new: u64,
    },
    /// There is an object of that name.
    #[error("{database}.{object} already exists; drop it first, or replace it")]
    ObjectExists {
        /// The database.
        database: String,
        /// The table or view.
        object: String,
    },
    /// There are as many as there may be.
    #[error("the limit of {limit} {what} is reached; remove some")]
    TooMany {
        /// Of what.
        what: &'static str,
        /// The limit.
        limit: usize,
    },
    /// What was followed cannot be followed any more.
    #[error("cannot watch {what} any longer: {reason}")]
    WatchEnded {
        /// What.
        what: String,
        /// Why.
        reason: String,
    },
    /// A secret that cannot be resolved, sealed or opened. Never contains it.
    #[error("secret: {0}")]
    Secret(String),
}

/// What to do about a permission that is missing.
fn login(error: &streamkeeper_zookeeper::Error) -> &'static str {
    match error {
        streamkeeper_zookeeper::Error::NoAuth { .. } => {
            ": set high-availability.zookeeper.client.digest to the cluster's credentials, as \
             file:PATH; for `standalone` they are in the file zookeeper-login in its data directory"
        }
        streamkeeper_zookeeper::Error::Multi { source, .. } => login(source),
        _ => "",
    }
}
