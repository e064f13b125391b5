//! A standalone cluster in this process, which lives as long as a program and its jobs.
//!
//! Invariant: the embedded cluster listens only on free loopback ports and has a temporary data directory, so
//! it never conflicts with another cluster.

use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

use serde::de::IgnoredAny;
use streamkeeper_cluster::config::{ClusterConfig, KEYS};
use streamkeeper_dataflow::config::{Config, is_of_jvm};
use streamkeeper_node::roles::ClusterProcess;
use tempfile::TempDir;

use super::super::ClusterTarget;
use super::super::client::Client;
use super::super::discovery::DEFAULT_REST_ADDRESS;
use super::super::roles::{planner, to_failure};
use super::LEADER_PATH;
use crate::Failure;

/// The prefixes of the keys that describe another cluster, or how to reach it.
const OTHER_CLUSTER_KEY_PREFIXES: [&str; 9] = [
    "high-availability",
    "jobmanager.",
    "rest.",
    "security.",
    "sql.postgres.",
    "taskmanager.bind-host",
    "taskmanager.data.",
    "taskmanager.host",
    "zookeeper.",
];

/// The embedded cluster's settings. The slot count is high: unused slots cost nothing, and a job without
/// enough slots would wait forever.
const EMBEDDED_SETTINGS: [(&str, &str); 3] =
    [("rest.port", "0"), ("jobmanager.rpc.port", "0"), ("taskmanager.numberOfTaskSlots", "1024")];

/// Timeout of the probe for a running cluster. A local listener accepts at once, but a firewall may drop the
/// connection attempt.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether to start an embedded cluster: none is configured, and no Streamkeeper cluster listens at the
/// default address.
pub(super) fn is_needed(target: &ClusterTarget, config: &Config) -> bool {
    // `rest.port` has a default, so only the keys that the user has set count.
    let is_configured = target.jobmanager.is_some()
        || ClusterConfig::new(config.clone()).quorum().is_some()
        || config.entries().contains_key("rest.address")
        || config.entries().get("rest.port").is_some_and(|port| port.trim() != "0");
    !is_configured && (!is_listening(DEFAULT_REST_ADDRESS) || is_other_server(DEFAULT_REST_ADDRESS, config))
}

fn is_listening(address: &str) -> bool {
    let mut resolved = address.to_socket_addrs().into_iter().flatten();
    resolved.any(|address| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).is_ok())
}

/// Whether the server at `address` responds but lacks Streamkeeper's REST API. Flink and the Schema Registry
/// use the same default port. Returns false on any other failure, such as missing credentials, because the
/// server may then be the user's cluster.
fn is_other_server(address: &str, config: &Config) -> bool {
    let leader = Client::for_address(address.to_owned(), config)
        .and_then(|client| client.get_optional::<IgnoredAny>(LEADER_PATH));
    matches!(leader, Ok(None))
}

pub(super) struct EmbeddedCluster {
    process: ClusterProcess,
    /// The data directory, which is deleted after the process has stopped.
    _data: TempDir,
}

impl EmbeddedCluster {
    pub(super) fn start(client_config: &Config) -> Result<Self, Failure> {
        let mut config = streamkeeper_sql::config::new().and_keys(KEYS);
        let is_excluded =
            |key: &str| is_of_jvm(key) || OTHER_CLUSTER_KEY_PREFIXES.iter().any(|p| key.starts_with(p));
        // Omit the recovery keys: the cluster's settings are defaults for all jobs, but queries must not
        // restore a savepoint.
        let inherited = client_config.entries().iter().map(|(key, value)| (key.as_str(), value.as_str()));
        let inherited = inherited.filter(|(key, _)| !is_excluded(key) && !super::jobs::is_recovery_key(key));
        for (key, value) in inherited.chain(EMBEDDED_SETTINGS) {
            config.set(key, value).map_err(Failure::usage)?;
        }

        let data = tempfile::Builder::new().prefix("streamkeeper-embedded-").tempdir();
        let data =
            data.map_err(|error| Failure::job(format!("cannot create a temporary directory: {error}")))?;
        let process = ClusterProcess::standalone(config, &data.path().join("data"), 0, &planner);
        Ok(Self { process: process.map_err(to_failure)?, _data: data })
    }

    pub(super) fn client(&self) -> Result<Client, Failure> {
        let url =
            self.process.rest_url().ok_or_else(|| Failure::job("the embedded cluster has no REST API"))?;
        Client::for_address(url, self.process.config())
    }

    pub(super) fn stop(self) -> Result<(), Failure> {
        self.process.stop().map_err(to_failure)
    }
}
