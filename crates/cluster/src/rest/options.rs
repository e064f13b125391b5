//! The options of the REST server.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use streamkeeper_cluster_access::Authenticator;
use streamkeeper_cluster_access::audit::AuditOptions;
use streamkeeper_cluster_common::logs::LogFiles;
use streamkeeper_cluster_common::process_warning::ProcessWarning;

use crate::alerts::Alerts;
use crate::console::SqlConsole;
use crate::peer::tls::RestTls;

/// Renders the embedded ZooKeeper server's metrics in Prometheus text format, on demand.
#[derive(Clone)]
pub struct KeeperMetrics(Arc<dyn Fn() -> String + Send + Sync>);

impl KeeperMetrics {
    /// Wraps a function that renders the metrics.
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
    /// Maximum number of concurrent sessions.
    pub sessions: usize,
    /// The idle timeout of a session; zero disables it.
    pub idleness: Duration,
}

/// The options of the REST server.
#[derive(Debug, Clone)]
pub struct RestOptions {
    /// The process's configuration, for display. Values of keys that look like secrets are redacted.
    pub configuration: BTreeMap<String, String>,
    /// The process's log files, if it has any.
    pub log_files: Option<LogFiles>,
    /// The metrics of the embedded ZooKeeper server, if there is one.
    pub keeper_metrics: Option<KeeperMetrics>,
    /// The JobManager's alerting, if it is enabled.
    pub alerts: Option<Alerts>,
    /// TLS; `None`: plain HTTP.
    pub tls: Option<RestTls>,
    /// The authenticator; `None` disables authentication.
    pub access: Option<Arc<Authenticator>>,
    /// The audit log's options.
    pub audit: Option<AuditOptions>,
    /// Warnings for all users, such as that authentication is disabled.
    pub warnings: Vec<ProcessWarning>,
    /// The server-side SQL console; `None` if the cluster does not run SQL jobs.
    pub console: Option<Arc<dyn SqlConsole>>,
    /// The checkpoint directory.
    pub checkpoints: Option<PathBuf>,
    /// The default savepoint directory.
    pub savepoints: Option<PathBuf>,
    /// `rest.idleness-timeout`: idle connections are closed after this time. Flink's default is five minutes.
    pub idleness_timeout: Duration,
    /// The SQL Gateway's limits.
    pub gateway: GatewayLimits,
}

impl RestOptions {
    /// The API's URL scheme.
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
            warnings: Vec::new(),
            console: None,
            checkpoints: None,
            savepoints: None,
            idleness_timeout: Duration::from_secs(300),
            gateway: GatewayLimits { sessions: 1_000, idleness: Duration::from_secs(600) },
        }
    }
}
