//! What can go wrong in a cluster.

use std::io;
use std::path::PathBuf;

/// This crate's result.
pub type Result<T> = std::result::Result<T, Error>;

/// Why a process of a cluster could not do what it was asked.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A port cannot be opened.
    #[error("{key}: {address} cannot be listened at: {reason}")]
    Bind {
        /// The configuration key that says where.
        key: &'static str,
        /// Where.
        address: String,
        /// What the system said.
        reason: io::Error,
    },
    /// A thread cannot be started.
    #[error("the system gives no thread: {0}")]
    Thread(io::Error),
    /// What is kept in ZooKeeper.
    #[error(transparent)]
    Coordination(#[from] streamkeeper_coordination::Error),
    /// The job cannot be planned.
    #[error("job {job} cannot be run: {reason}")]
    InvalidJob {
        /// Its name.
        job: String,
        /// What is wrong with it.
        reason: String,
    },
    /// A job is to be run again, and has not ended.
    #[error("job {0} has not ended, so it cannot be run again")]
    StillRuns(crate::JobId),
    /// A table or view that must not be written to the catalog.
    #[error("{object} is not valid: {reason}")]
    InvalidObject {
        /// Database and name.
        object: String,
        /// What is wrong with it.
        reason: String,
    },
    /// The job of a materialized table does not do what a statement wants.
    #[error("materialized table {table}: {reason}")]
    Table {
        /// Database and name.
        table: String,
        /// Why not, and what to do.
        reason: String,
    },
    /// ZooKeeper has not told what is in the catalog.
    #[error("the catalog is not known yet: ZooKeeper has not answered; try again")]
    CatalogUnknown,
    /// A checkpoint directory cannot be looked through.
    #[error("checkpoint directory {}: {reason}", directory.display())]
    Gc {
        /// The directory.
        directory: PathBuf,
        /// What the system said.
        reason: io::Error,
    },
    /// The port for other processes cannot be had.
    #[error(
        "cannot listen for other TaskManagers at {address}: {source}; set taskmanager.data.port to a free port"
    )]
    Listen {
        /// Host and port.
        address: String,
        /// Why.
        source: io::Error,
    },
    /// Keys or certificates do not do.
    #[error("TLS between the cluster's processes: {0}")]
    Tls(streamkeeper_tls::Error),
    /// Keys or certificates of the REST API do not do.
    #[error("TLS of the REST API: {0}")]
    RestTls(streamkeeper_tls::Error),
    /// How to log in at the REST API is not known, or cannot be read.
    #[error("the login for the REST API (security.rest.login): {0}")]
    RestLogin(String),
    /// The audit log cannot be had.
    #[error("the audit log {}: {reason}; security.rest.audit-log says where it is", path.display())]
    AuditLog {
        /// The file.
        path: PathBuf,
        /// What the system said.
        reason: io::Error,
    },
    /// The REST API cannot be served.
    #[error("the REST API cannot be served: {0}")]
    Rest(io::Error),
    /// The file of events cannot be had.
    #[error("the journal of events {}: {reason}; env.log.dir says where it is", path.display())]
    Journal {
        /// The file.
        path: PathBuf,
        /// What the system said.
        reason: io::Error,
    },
    /// The configuration names no ZooKeeper.
    #[error(
        "no ZooKeeper is given: set high-availability.zookeeper.quorum to host:port,host:port, in streamkeeper.yaml or by --set"
    )]
    NoZooKeeper,
    /// A cluster of several processes cannot be without ZooKeeper.
    #[error(
        "high-availability.type is NONE, and a cluster of several processes needs ZooKeeper: set it to zookeeper, or use `streamkeeper standalone`"
    )]
    WithoutZooKeeper,
    /// How to log in to ZooKeeper is not known, or cannot be read.
    #[error("the login for ZooKeeper ({key}): {reason}")]
    Login {
        /// The key that says it.
        key: &'static str,
        /// What is wrong.
        reason: String,
    },
    /// The settings of ZooKeeper's clients do not do.
    #[error("the way to ZooKeeper cannot be secured as configured: {0}")]
    ZooKeeperClient(String),
    /// The secret that all hosts have cannot be read.
    #[error("the secret of all hosts (security.hosts.secret): {0}")]
    HostsSecret(String),
    /// A key is needed because of another one.
    #[error("{0} is true: set {1} as well")]
    MissingKey(String, String),
    /// The process is being stopped.
    #[error("{0} has been stopped")]
    Stopped(&'static str),
}

impl From<streamkeeper_zookeeper::Error> for Error {
    fn from(error: streamkeeper_zookeeper::Error) -> Self {
        Self::Coordination(error.into())
    }
}
