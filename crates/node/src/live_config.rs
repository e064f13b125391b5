//! Feeds configuration documents from ZooKeeper to a job: connects, loads the initial values, and forwards
//! changes.
//!
//! A program enables this with one call. `high-availability.zookeeper.quorum`, in `streamkeeper.yaml` or from
//! `--set`, locates ZooKeeper:
//!
//! ```no_run
//! # use streamkeeper_datastream::{Error, StreamExecutionEnvironment};
//! # use streamkeeper_node::{application::FromArgs, live_config::ZooKeeperConfig};
//! let env = StreamExecutionEnvironment::from_args()?;
//! env.config_documents(["rules"]).set_config_source(ZooKeeperConfig);
//! # Ok::<(), Error>(())
//! ```
//!
//! Invariant: a job receives each document under the name that the job uses for it. A subscription first
//! sends the documents that it has read, and then an update whenever one of them changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use streamkeeper_cluster::PlanError;
use streamkeeper_coordination::config::Scope;
use streamkeeper_coordination::config::follow::UpdateOutcome;
use streamkeeper_coordination::config::store::ConfigStore;
use streamkeeper_coordination::config::watch::Watcher;
use streamkeeper_coordination::layout::Layout;
use streamkeeper_dataflow::config::{CLUSTER_ID, Config, ZOOKEEPER_QUORUM, ZOOKEEPER_ROOT};
use streamkeeper_dataflow::data::live_config::{ConfigDocument, ConfigSnapshot};
use streamkeeper_dataflow::job::Reconfigurer;
use streamkeeper_datastream::{ConfigSource, Follow};
use streamkeeper_diagnostics::warn;
use streamkeeper_zookeeper::{ZooKeeper, block_on};

/// Why configuration documents could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The configuration names no ZooKeeper.
    #[error(
        "no ZooKeeper is configured: set {ZOOKEEPER_QUORUM} to host:port,host:port, in \
         streamkeeper.yaml or with --set"
    )]
    NoZooKeeper,
    /// The ZooKeeper credentials could not be determined.
    #[error("{0}")]
    Login(String),
    /// The documents cannot be read, or a document name is invalid.
    #[error(transparent)]
    Coordination(#[from] streamkeeper_coordination::Error),
    /// The documents are too large for a checkpoint.
    #[error("{0}")]
    TooLarge(String),
    /// The forwarding thread could not be spawned.
    #[error("cannot start a thread to watch the configuration: {0}")]
    Thread(#[source] std::io::Error),
}

/// A ZooKeeper outage is a transient planning error.
impl From<Error> for PlanError {
    fn from(error: Error) -> Self {
        let is_transient = match &error {
            Error::Coordination(streamkeeper_coordination::Error::ZooKeeper(error)) => error.is_transient(),
            _ => false,
        };
        Self { reason: error.to_string().into(), may_pass: is_transient }
    }
}

/// A configuration source that reads the documents that `streamkeeper config` writes, from the ZooKeeper in
/// the environment's configuration.
///
/// The document `job` is the job's own, `cluster` is the cluster's, and any other name is a shared document.
#[derive(Debug, Clone, Copy, Default)]
pub struct ZooKeeperConfig;

impl ConfigSource for ZooKeeperConfig {
    fn open(
        &self,
        job: &str,
        documents: &BTreeSet<String>,
        config: &Config,
    ) -> streamkeeper_datastream::Result<(Arc<ConfigSnapshot>, Follow)> {
        let live = LiveConfig::open(config, job, documents)?;
        let initial = live.snapshot()?;
        Ok((initial, Box::new(|job| Ok(Box::new(live.follow(job)?)))))
    }
}

/// How long to wait for the ZooKeeper session to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Connects to the document store of the configured cluster.
///
/// # Errors
/// When ZooKeeper is not configured or does not respond.
pub fn connect(config: &Config) -> Result<ConfigStore, Error> {
    let quorum = config.get(ZOOKEEPER_QUORUM).ok_or(Error::NoZooKeeper)?;
    let options =
        streamkeeper_cluster::config::zookeeper(config, quorum).map_err(|e| Error::Login(e.to_string()))?;
    let root = config.get(ZOOKEEPER_ROOT).unwrap_or_default();
    let layout = Layout::new(root, config.get(CLUSTER_ID).unwrap_or_default())?;
    let zookeeper = block_on(ZooKeeper::connect(options)).map_err(streamkeeper_coordination::Error::from)?;
    Ok(ConfigStore::new(zookeeper, layout))
}

/// The configuration documents of one job.
pub struct LiveConfig {
    zookeeper: ZooKeeper,
    watcher: Watcher,
    /// The scope of each document name that the job uses.
    names: BTreeMap<String, Scope>,
}

impl LiveConfig {
    /// Reads the job's configuration documents. `documents` holds the names by which the job refers to them.
    ///
    /// # Errors
    /// When ZooKeeper does not respond, or a document name is invalid.
    pub fn open(config: &Config, job: &str, documents: &BTreeSet<String>) -> Result<Self, Error> {
        let with_scope = |name: &String| Ok((name.clone(), Scope::of_job(job, name)?));
        let names: BTreeMap<String, Scope> =
            documents.iter().map(with_scope).collect::<Result<_, Error>>()?;
        let store = connect(config)?;
        let zookeeper = store.zookeeper().clone();
        let watcher = block_on(Watcher::start(store, names.values().cloned().collect()))?;
        for (scope, problem) in watcher.problems() {
            warn!(NoEffect, "configuration document {scope}: {problem}");
        }
        Ok(Self { zookeeper, watcher, names })
    }

    /// Returns a snapshot of the current documents.
    ///
    /// # Errors
    /// When the snapshot is too large for a checkpoint.
    pub fn snapshot(&self) -> Result<Arc<ConfigSnapshot>, Error> {
        let snapshot = build_snapshot(&self.watcher, &self.names);
        snapshot.check_size().map_err(|error| Error::TooLarge(error.into()))?;
        Ok(Arc::new(snapshot))
    }

    /// Forwards changes to the job until the subscription is dropped.
    ///
    /// # Errors
    /// When the forwarding thread cannot be spawned.
    pub fn follow(self, job: Reconfigurer) -> Result<ConfigSubscription, Error> {
        self.follow_and_tell(job, |_, _| ())
    }

    /// Like [`Self::follow`], and also calls `report` for each new revision, with the document's scope and
    /// either the outcome or the reason why the revision is ignored.
    ///
    /// # Errors
    /// When the forwarding thread cannot be spawned.
    pub(crate) fn follow_and_tell(
        self,
        job: Reconfigurer,
        report: impl Fn(&str, Result<String, &str>) + Send + 'static,
    ) -> Result<ConfigSubscription, Error> {
        let Self { zookeeper, mut watcher, names } = self;

        // The job may have been planned with older revisions, and the watcher reports only future changes.
        if let Err(error) = job.reconfigure(Arc::new(build_snapshot(&watcher, &names))) {
            warn!(NoEffect, "ignoring a configuration change: {error}");
        }

        let follow = move || {
            loop {
                let outcomes = match block_on(watcher.changed()) {
                    Ok(outcomes) => outcomes,
                    Err(streamkeeper_coordination::Error::ZooKeeper(
                        streamkeeper_zookeeper::Error::Closed,
                    )) => return,
                    Err(error) => {
                        tracing::error!(
                            "stopped watching the configuration, which keeps its current values: {error}"
                        );
                        return;
                    }
                };

                for (scope, outcome) in &outcomes {
                    if let UpdateOutcome::Ignored(reason) = outcome {
                        warn!(NoEffect, "configuration document {scope}: {reason}");
                        report(&scope.to_string(), Err(reason));
                    }
                }

                let mut changed =
                    outcomes.iter().filter(|(_, outcome)| *outcome == UpdateOutcome::Changed).peekable();
                if changed.peek().is_none() {
                    continue;
                }
                let applied =
                    job.reconfigure(Arc::new(build_snapshot(&watcher, &names))).map_err(|e| e.to_string());
                if let Err(error) = &applied {
                    warn!(NoEffect, "ignoring a configuration change: {error}");
                }

                for (scope, _) in changed {
                    let revision = watcher
                        .in_force()
                        .find(|(candidate, _)| *candidate == scope)
                        .map(|(_, document)| document.revision);
                    let description = format!("revision {}, with a checkpoint", revision.unwrap_or_default());
                    report(
                        &scope.to_string(),
                        applied.as_ref().map(|()| description).map_err(String::as_str),
                    );
                }
            }
        };

        // The thread exits when the ZooKeeper handle is closed.
        std::thread::Builder::new().name("live-config".into()).spawn(follow).map_err(Error::Thread)?;
        Ok(ConfigSubscription(zookeeper))
    }
}

/// Forwards configuration changes until it is dropped.
pub struct ConfigSubscription(ZooKeeper);

impl Drop for ConfigSubscription {
    fn drop(&mut self) {
        close(&self.0);
    }
}

/// Closes the session with a bounded wait. An unresponsive ZooKeeper will expire the session instead.
pub fn close(zookeeper: &ZooKeeper) {
    let (done, closed) = mpsc::channel();
    let zookeeper = zookeeper.clone();
    let close = move || {
        block_on(zookeeper.close());
        // Ignore a send error, because the receiver may have timed out.
        let _ = done.send(());
    };
    if std::thread::Builder::new().name("zookeeper-close".into()).spawn(close).is_ok() {
        let _ = closed.recv_timeout(CLOSE_TIMEOUT);
    }
}

fn build_snapshot(watcher: &Watcher, names: &BTreeMap<String, Scope>) -> ConfigSnapshot {
    let current: BTreeMap<_, _> = watcher.in_force().collect();
    let documents = names.iter().filter_map(|(name, scope)| {
        let document = current.get(scope)?;
        let data = if document.is_deleted() { serde_json::Value::Null } else { document.data.clone() };
        Some((name.clone(), ConfigDocument { revision: document.revision, data }))
    });
    documents.collect()
}
