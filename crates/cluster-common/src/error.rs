//! The error type of the cluster crates.

use std::io;
use std::path::PathBuf;

use streamkeeper_dataflow::base::refusal::Refusal;
use streamkeeper_diagnostics::CodedError;

use crate::resumable::ResumableJob;

/// The result type of the cluster crates.
pub type Result<T> = std::result::Result<T, Error>;

/// An error of a JobManager or TaskManager.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A port cannot be opened.
    #[error("{key}: cannot listen on {address}: {reason}")]
    Bind {
        /// The configuration key that sets the address.
        key: &'static str,
        /// The address to bind.
        address: String,
        /// The underlying I/O error.
        reason: io::Error,
    },
    /// A thread cannot be started.
    #[error("cannot start a thread: {0}")]
    Thread(io::Error),
    /// An operation on the cluster's data in ZooKeeper failed.
    #[error(transparent)]
    Coordination(#[from] streamkeeper_coordination::Error),
    /// The job cannot be planned.
    #[error("job {job} cannot be run: {reason}")]
    InvalidJob {
        /// The job's name.
        job: String,
        /// Why planning failed.
        reason: CodedError,
        /// The `reason` as data, if the start decision has refused the job.
        refusal: Option<Box<Refusal>>,
    },
    /// The job would start without state, and repeat the output of an ended one.
    #[error("{0}")]
    Resumable(ResumableJob),
    /// A rerun was requested for a job that has not ended.
    #[error("job {0} has not ended, so it cannot be rerun")]
    StillRuns(streamkeeper_dataflow::base::job_id::JobId),
    /// A table or view is invalid, so it is not written to the catalog.
    #[error("{object} is not valid: {reason}")]
    InvalidObject {
        /// The object's name, qualified with its database.
        object: String,
        /// Why the object is invalid.
        reason: CodedError,
    },
    /// A statement cannot be applied to a materialized table's job.
    #[error("materialized table {table}: {reason}")]
    Table {
        /// The table's name, qualified with its database.
        table: String,
        /// The cause and the remedy.
        reason: CodedError,
        /// The `reason` as data, if the start decision has refused the table's job.
        refusal: Option<Box<Refusal>>,
    },
    /// A backup cannot be written or restored.
    #[error("backup {}: {reason}", directory.display())]
    Backup {
        /// The backup's directory.
        directory: PathBuf,
        /// The cause and the remedy.
        reason: String,
    },
    /// The catalog has not been loaded from ZooKeeper.
    #[error("the catalog is not loaded yet: ZooKeeper has not responded; try again")]
    CatalogUnknown,
    /// A checkpoint directory cannot be scanned.
    #[error("checkpoint directory {}: {reason}", directory.display())]
    Gc {
        /// The checkpoint directory.
        directory: PathBuf,
        /// The underlying I/O error.
        reason: io::Error,
    },
    /// The data exchange port cannot be bound.
    #[error(
        "cannot listen for other TaskManagers at {address}: {source}; set taskmanager.data.port to a free port"
    )]
    Listen {
        /// The address to bind, as `HOST:PORT`.
        address: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The internal TLS keys or certificates are invalid.
    #[error("cannot configure TLS between the cluster's processes: {0}")]
    Tls(streamkeeper_tls::Error),
    /// The REST API's TLS keys or certificates are invalid.
    #[error("cannot configure TLS for the REST API: {0}")]
    RestTls(streamkeeper_tls::Error),
    /// The REST API credentials are missing or unreadable.
    #[error("invalid REST API credentials (security.rest.login): {0}")]
    RestLogin(String),
    /// The audit log cannot be opened.
    #[error("cannot open the audit log {}: {reason}; security.rest.audit-log sets its path", path.display())]
    AuditLog {
        /// The path of the audit log.
        path: PathBuf,
        /// The underlying I/O error.
        reason: io::Error,
    },
    /// The REST API cannot be served.
    #[error("cannot serve the REST API: {0}")]
    Rest(io::Error),
    /// The journal file cannot be opened.
    #[error("cannot open the event journal {}: {reason}; env.log.dir sets its directory", path.display())]
    Journal {
        /// The path of the journal file.
        path: PathBuf,
        /// The underlying I/O error.
        reason: io::Error,
    },
    /// The configuration names no ZooKeeper.
    #[error(
        "no ZooKeeper is configured: set high-availability.zookeeper.quorum to host:port,host:port, \
         in streamkeeper.yaml or with --set"
    )]
    NoZooKeeper,
    /// High availability is disabled, but a multi-process cluster requires ZooKeeper.
    #[error(
        "high-availability.type is NONE, and a cluster of several processes needs ZooKeeper: set it to zookeeper, or use `streamkeeper standalone`"
    )]
    WithoutZooKeeper,
    /// The ZooKeeper credentials are missing or unreadable.
    #[error("invalid ZooKeeper credentials ({key}): {reason}")]
    Login {
        /// The configuration key of the credentials.
        key: &'static str,
        /// Why the credentials are unusable.
        reason: String,
    },
    /// The ZooKeeper client settings are invalid.
    #[error("cannot secure the ZooKeeper connection as configured: {0}")]
    ZooKeeperClient(String),
    /// The hosts' shared secret cannot be read.
    #[error("invalid shared secret (security.hosts.secret): {0}")]
    HostsSecret(String),
    /// A `security.*` key is not declared.
    #[error("unknown configuration key '{key}', which would protect nothing: {remedy}")]
    UnknownSecurityKey {
        /// The key as it was written.
        key: String,
        /// The key to use instead.
        remedy: String,
    },
    /// A configuration key that another key requires is missing.
    #[error("{0} is true: set {1} as well")]
    MissingKey(String, String),
    /// The process is being stopped.
    #[error("{0} has been stopped")]
    Stopped(&'static str),
}

impl Error {
    /// An [`Error::InvalidJob`].
    pub fn invalid_job(job: String, reason: impl Into<CodedError>) -> Self {
        Self::InvalidJob { job, reason: reason.into(), refusal: None }
    }

    /// An [`Error::InvalidJob`] for a start that other options may let pass.
    pub fn refused_job(job: String, refusal: Refusal) -> Self {
        Self::InvalidJob { job, reason: refusal.to_string().into(), refusal: Some(Box::new(refusal)) }
    }

    /// The refusal, if the start decision has caused the error.
    pub fn refusal(&self) -> Option<&Refusal> {
        let (Self::InvalidJob { refusal, .. } | Self::Table { refusal, .. }) = self else { return None };
        refusal.as_deref()
    }

    /// Changes the error's refusal, if it has one, and its message with it.
    #[must_use]
    pub fn edit_refusal(mut self, edit: impl FnOnce(&mut Refusal)) -> Self {
        if let Self::InvalidJob { reason, refusal: Some(refusal), .. }
        | Self::Table { reason, refusal: Some(refusal), .. } = &mut self
        {
            edit(refusal);
            reason.message = refusal.to_string();
        }
        self
    }
}

impl From<Error> for CodedError {
    fn from(mut error: Error) -> Self {
        let state = match &mut error {
            Error::InvalidJob { reason, .. }
            | Error::InvalidObject { reason, .. }
            | Error::Table { reason, .. } => reason.state.take(),
            _ => None,
        };
        Self { message: error.to_string(), state }
    }
}

impl From<streamkeeper_zookeeper::Error> for Error {
    fn from(error: streamkeeper_zookeeper::Error) -> Self {
        Self::Coordination(error.into())
    }
}
