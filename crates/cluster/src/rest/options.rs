//! The options of the REST server.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::access::Authenticator;
use crate::access::audit::AuditOptions;
use crate::alerts::Alerts;
use crate::console::SqlConsole;
use crate::logs::LogFiles;
use crate::peer::tls::RestTls;

/// Renders the embedded ZooKeeper server's metrics in Prometheus text format, on demand.
#[derive(Clone)]
pub struct KeeperMetrics(Arc<dyn Fn() -> String + Send + Sync>);

impl KeeperMetrics {
    /// What this gives.
    pub fn new(read: impl Fn() -> String + Send + Sync + 'static) -> Self {
        Self(Arc::new(read))
    }

    pub(super) fn text(&self) -> String {
        (self.0)()
    }
}

impl std::fmt::Debug for KeeperMetrics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("KeeperMetrics")
    }
}

/// The limits of a JobManager's SQL Gateway.
#[derive(Debug, Clone, Copy)]
pub struct GatewayLimits {
    /// Sessions at once.
    pub sessions: usize,
    /// A session ends when nobody has asked for it in so long a time; zero: never.
    pub idleness: Duration,
}

/// The options of the REST server.
#[derive(Debug, Clone)]
pub struct RestOptions {
    /// What the process is configured with, to be shown. Values of keys that look like secrets are not.
    pub configuration: BTreeMap<String, String>,
    /// The process's log; `None`: it is nowhere that can be shown.
    pub log_files: Option<LogFiles>,
    /// What the keeper of this process counts, if there is one.
    pub keeper_metrics: Option<KeeperMetrics>,
    /// The JobManager's alerts, if it watches any.
    pub alerts: Option<Alerts>,
    /// TLS; `None`: plain HTTP.
    pub tls: Option<RestTls>,
    /// Who may ask; `None`: everybody.
    pub access: Option<Arc<Authenticator>>,
    /// Where it is written who has changed what.
    pub audit: Option<AuditOptions>,
    /// What is to be said to everybody who looks, such as that anybody may change everything.
    pub warning: Option<String>,
    /// Does the command line's work for clients without one; `None`: jobs here are no SQL.
    pub console: Option<Arc<dyn SqlConsole>>,
    /// Where checkpoints are kept.
    pub checkpoints: Option<PathBuf>,
    /// Where savepoints go when nobody says.
    pub savepoints: Option<PathBuf>,
    /// `rest.idleness-timeout`: a connection is closed on which nothing happens for so long, as by Flink after five minutes.
    pub idleness_timeout: Duration,
    /// Those of the SQL Gateway.
    pub gateway: GatewayLimits,
}

impl RestOptions {
    /// What URLs of this API begin with.
    pub(super) fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }
}

impl Default for RestOptions {
    fn default() -> Self {
        Self {
            configuration: BTreeMap::new(),
            log_files: None,
            keeper_metrics: None,
            alerts: None,
            tls: None,
            access: None,
            audit: None,
            warning: None,
            console: None,
            checkpoints: None,
            savepoints: None,
            idleness_timeout: Duration::from_secs(300),
            gateway: GatewayLimits { sessions: 1_000, idleness: Duration::from_secs(600) },
        }
    }
}
