//! Cluster discovery, shared by all commands.
//!
//! - The REST address comes from the first of: `-m`, the leader registered in ZooKeeper, `rest.address`, and
//!   localhost.
//! - The ZooKeeper quorum and the cluster's znode path come from the first of: the command's own option, the
//!   JobManager given by `-m`, the local configuration, and the JobManager at `rest.address` or on localhost.
//!   The last source is how a `standalone` cluster is found.
//!
//! Invariants: if there is a JobManager, requests go through it, so that user roles are enforced. The
//! cluster's data is read from ZooKeeper directly only if the command names ZooKeeper, if no JobManager of
//! the configured cluster is alive, or by commands that are about ZooKeeper. The leader registered in
//! ZooKeeper takes precedence over `rest.address`, which every Flink configuration sets and which names only
//! one of several JobManagers.

use std::collections::BTreeMap;
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::mpsc;
use std::time::Duration;

use streamkeeper_cluster::config::{ClusterConfig, HA_TYPE, HOSTS_SECRET};
use streamkeeper_coordination::{Cluster, Error};
use streamkeeper_dataflow::config::{
    CLUSTER_ID, Config, ZOOKEEPER_ACL, ZOOKEEPER_DIGEST, ZOOKEEPER_QUORUM, ZOOKEEPER_ROOT,
    is_of_zookeeper_client,
};
use streamkeeper_diagnostics::warn;
use streamkeeper_zookeeper::{ZooKeeper, block_on};

use super::client::Client;
use super::{ClusterTarget, configuration};
use crate::Failure;
use crate::local_secrets::with_local_secret;

/// How long to wait for ZooKeeper before also trying the configured REST address. A healthy ZooKeeper
/// responds within milliseconds.
const FALLBACK_DELAY: Duration = Duration::from_secs(2);

/// The default address of a JobManager's REST API.
pub(crate) const DEFAULT_REST_ADDRESS: &str = "localhost:8081";

/// How the leader's address is resolved, initially and after a failover.
#[derive(Clone)]
pub(super) enum LeaderDiscovery {
    /// An explicit JobManager address. A standby forwards requests to the leader.
    Fixed(String),
    /// The leader's address is looked up in ZooKeeper.
    ZooKeeper(Box<ClusterConfig>),
}

impl LeaderDiscovery {
    /// Chooses the discovery method from the options and the configuration.
    pub(super) fn new(target: &ClusterTarget, config: &Config) -> Self {
        match &target.jobmanager {
            Some(address) => Self::Fixed(address.clone()),
            None => Self::from_config(config),
        }
    }

    fn from_config(config: &Config) -> Self {
        let cluster = ClusterConfig::new(config.clone());
        match cluster.quorum() {
            Some(_) => Self::ZooKeeper(Box::new(cluster)),
            None => Self::Fixed(cluster.rest_address().unwrap_or_else(|| DEFAULT_REST_ADDRESS.into())),
        }
    }

    /// Resolves the leader's last known address.
    pub(super) fn find(&self) -> Result<RestAddress, Failure> {
        let unconfirmed = |address| Ok(RestAddress { address, is_from_zookeeper: false });
        let cluster = match self {
            Self::Fixed(address) => return unconfirmed(address.clone()),
            Self::ZooKeeper(cluster) => cluster,
        };

        let Some(lookup) = leader_unless_slow(cluster) else {
            let address = cluster.rest_address().unwrap_or_else(|| DEFAULT_REST_ADDRESS.into());
            warn!(Retry, "ZooKeeper does not respond; trying {address} (rest.address) instead");
            return unconfirmed(address);
        };

        match (lookup, cluster.rest_address()) {
            (Ok(Some(address)), _) => Ok(RestAddress { address, is_from_zookeeper: true }),
            (Ok(None), _) => Err(Failure::job(
                "no leading JobManager with a REST API is registered in ZooKeeper: start one, or use \
                 -m HOST:PORT; a running JobManager reports there why it is not the leader",
            )),
            // Fall back to `rest.address`: jobs keep running without ZooKeeper, and can still be inspected.
            (Err(error), Some(address)) => {
                warn!(Retry, "{error}; trying {address} (rest.address) instead");
                unconfirmed(address)
            }
            (Err(error), None) => Err(Failure::job(error)),
        }
    }
}

/// The address of a JobManager's REST API, and whether ZooKeeper supplied it.
pub(super) struct RestAddress {
    pub(super) address: String,
    /// Whether ZooKeeper reported this address as the leader's. If such an address does not respond, the
    /// client expects a failover.
    pub(super) is_from_zookeeper: bool,
}

/// Looks up the leader in ZooKeeper. Returns `None` if ZooKeeper is slow to respond and a JobManager is
/// reachable at the configured address instead.
fn leader_unless_slow(
    cluster: &ClusterConfig,
) -> Option<streamkeeper_cluster_common::error::Result<Option<String>>> {
    let (sender, receiver) = mpsc::channel();
    let config = cluster.clone();
    let look_up = move || drop(sender.send(leader_address(&config)));
    if std::thread::Builder::new().name("find-leader".into()).spawn(look_up).is_err() {
        return Some(leader_address(cluster));
    }
    if let Ok(result) = receiver.recv_timeout(FALLBACK_DELAY) {
        return Some(result);
    }

    let addresses = cluster.rest_address().and_then(|address| address.to_socket_addrs().ok());
    if addresses
        .into_iter()
        .flatten()
        .any(|address| TcpStream::connect_timeout(&address, FALLBACK_DELAY).is_ok())
    {
        return None;
    }
    Some(receiver.recv().unwrap_or_else(|_| leader_address(cluster)))
}

/// Looks up the leader's REST address in ZooKeeper.
fn leader_address(cluster: &ClusterConfig) -> streamkeeper_cluster_common::error::Result<Option<String>> {
    let layout = cluster.layout()?;
    let zookeeper = block_on(ZooKeeper::connect(cluster.zookeeper()?))?;
    let found = block_on(Cluster::at(zookeeper.clone(), layout).watch_leader());
    let found = found.map(|watch| watch.peek().as_ref().clone());
    streamkeeper_node::live_config::close(&zookeeper);
    Ok(found?.map(|leader| leader.rest_address).filter(|address| !address.is_empty()))
}

/// Where the cluster's stored data is read: through a JobManager, or from ZooKeeper directly.
pub(super) enum MetadataSource {
    JobManager(Box<Client>),
    /// Read directly from the ZooKeeper that this configuration specifies.
    ZooKeeper(Box<Config>),
}

/// Chooses the metadata source. `servers` is a ZooKeeper connect string from the command line.
pub(super) fn choose_metadata_source(
    servers: Option<&str>,
    target: &ClusterTarget,
) -> Result<MetadataSource, Failure> {
    let config = configuration(&target.set)?;
    if servers.is_some() {
        return Ok(MetadataSource::ZooKeeper(Box::new(with_cluster_zookeeper(config, servers, None)?)));
    }
    if let LeaderDiscovery::ZooKeeper(cluster) = LeaderDiscovery::new(target, &config)
        && no_job_manager_is_alive(&cluster)
    {
        return Ok(MetadataSource::ZooKeeper(Box::new(config)));
    }

    let client = Client::new(target, &config)?;
    if target.jobmanager.is_none() && config.get(ZOOKEEPER_QUORUM).is_none() {
        client.get("/v1/streamkeeper/leader").map_err(|failure| no_cluster_error(failure.reason()))?;
    }
    Ok(MetadataSource::JobManager(Box::new(client)))
}

/// Whether ZooKeeper confirms that no JobManager is alive. Returns false if ZooKeeper does not respond.
fn no_job_manager_is_alive(cluster: &ClusterConfig) -> bool {
    let check = || {
        let zookeeper = block_on(ZooKeeper::connect(cluster.zookeeper().ok()?)).ok()?;
        let candidates = block_on(Cluster::at(zookeeper.clone(), cluster.layout().ok()?).candidates());
        streamkeeper_node::live_config::close(&zookeeper);
        match candidates {
            Ok(candidates) => Some(candidates.is_empty()),
            // No JobManager has ever registered.
            Err(Error::ZooKeeper(streamkeeper_zookeeper::Error::NoNode { .. })) => Some(true),
            Err(_) => None,
        }
    };
    check().unwrap_or(false)
}

/// Resolves the REST address of the configured cluster.
pub(crate) fn rest_address(config: &Config) -> Result<String, Failure> {
    Ok(LeaderDiscovery::from_config(config).find()?.address)
}

/// Adds the target cluster's ZooKeeper to the configuration, for commands that access it directly. `servers`
/// is an explicit connect string.
///
/// # Errors
/// When no ZooKeeper is found, or it requires credentials that are not configured. The message lists what was
/// tried.
pub(crate) fn with_cluster_zookeeper(
    config: Config,
    servers: Option<&str>,
    jobmanager: Option<&str>,
) -> Result<Config, Failure> {
    let (config, credentials_source) = zookeeper_with_credentials_source(config, servers, jobmanager)?;
    let requires_credentials =
        config.get(ZOOKEEPER_ACL).is_some_and(|acl| acl.eq_ignore_ascii_case("creator"));
    if let Some(credentials_source) = credentials_source
        && requires_credentials
        && config.get(ZOOKEEPER_DIGEST).is_none()
    {
        // Only suggest the setting: a remote server must not choose which local file is sent to it as
        // credentials.
        return Err(Failure::usage(format!(
            "the cluster's znodes require ZooKeeper authentication: add --set \
             {ZOOKEEPER_DIGEST}={credentials_source}, where its JobManager reads the credentials, or set that key \
             in streamkeeper.yaml"
        )));
    }
    Ok(config)
}

/// Finds the cluster's ZooKeeper without requiring credentials. Also returns where the queried JobManager
/// reads its ZooKeeper credentials from.
pub(crate) fn zookeeper_with_credentials_source(
    mut config: Config,
    servers: Option<&str>,
    jobmanager: Option<&str>,
) -> Result<(Config, Option<String>), Failure> {
    if let Some(servers) = servers {
        config.set(ZOOKEEPER_QUORUM, servers).map_err(Failure::usage)?;
        return Ok((config, None));
    }
    let cluster = ClusterConfig::new(config.clone());
    if jobmanager.is_none() && cluster.quorum().is_some() {
        return Ok((config, None));
    }

    let address = jobmanager.map(str::to_owned).or_else(|| cluster.rest_address());
    let address = address.unwrap_or_else(|| DEFAULT_REST_ADDRESS.into());
    let remote_config = Client::for_address(address.clone(), &config)?.configuration();
    if remote_config.as_ref().is_ok_and(|entries| entries.contains_key(HOSTS_SECRET)) {
        config = with_local_secret(config, &address);
    }
    let credentials_source =
        remote_config.as_ref().ok().and_then(|entries| entries.get(ZOOKEEPER_DIGEST)).cloned();
    let remote_config =
        remote_config.map(|entries| copy_zookeeper_settings(config, &entries, jobmanager.is_some()));

    let reason = match remote_config {
        Ok(Some(config)) => return Ok((config, credentials_source)),
        Ok(None) => format!("the JobManager at {address} does not report its ZooKeeper quorum"),
        Err(failure) => failure.reason().to_owned(),
    };
    Err(no_cluster_error(&reason))
}

/// The error for when no cluster is specified and the default address fails for `reason`.
pub(super) fn no_cluster_error(reason: &str) -> Failure {
    Failure::usage(format!(
        "no ZooKeeper is configured: set {ZOOKEEPER_QUORUM} to host:port,host:port, in \
         streamkeeper.yaml or with --set ({reason})"
    ))
}

/// Copies the cluster's ZooKeeper location from a JobManager's configuration. If `overrides_local` is true,
/// the copied values replace those in the local configuration.
fn copy_zookeeper_settings(
    mut config: Config,
    entries: &BTreeMap<String, String>,
    overrides_local: bool,
) -> Option<Config> {
    entries.get(ZOOKEEPER_QUORUM)?;
    for key in [ZOOKEEPER_QUORUM, ZOOKEEPER_ROOT, CLUSTER_ID, ZOOKEEPER_ACL] {
        if !overrides_local && key != ZOOKEEPER_QUORUM && config.entries().contains_key(key) {
            continue;
        }
        match entries.get(key) {
            Some(value) => drop(config.set(key, value).ok()?),
            None => config.reset(Some(key)),
        }
    }

    // Drop the local ZooKeeper client settings if the cluster reports none, as it does when its ZooKeeper
    // server is embedded.
    let is_client_key = |key: &str| key != ZOOKEEPER_DIGEST && is_of_zookeeper_client(key);
    if !entries.keys().any(|key| is_client_key(key)) {
        config.reset_zookeeper_client();
    }
    config.reset(Some(HA_TYPE));
    config.reset(Some("high-availability"));
    Some(config)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zookeeper_location_is_read_from_the_job_manager() {
        let mut local = Config::with_keys(streamkeeper_cluster::config::KEYS);
        local.set(CLUSTER_ID, "/mine").expect("configuration should be valid");
        local.set(HA_TYPE, "none").expect("configuration should be valid");
        local.set("zookeeper.client.secure", "true").expect("configuration should be valid");

        let entry = |key: &str, value: &str| (key.to_owned(), value.to_owned());
        let entries =
            BTreeMap::from([entry(ZOOKEEPER_QUORUM, "a:1"), entry(ZOOKEEPER_ROOT, "/root"), entry("x", "y")]);
        let location = |overrides_local| {
            let config = copy_zookeeper_settings(local.clone(), &entries, overrides_local)
                .expect("ZooKeeper settings should be copied");
            let location = ClusterConfig::new(config.clone())
                .layout()
                .expect("configuration should be valid")
                .base()
                .to_owned();
            (ClusterConfig::new(config).quorum().map(str::to_owned), location)
        };
        assert_eq!(location(false), (Some("a:1".into()), "/root/mine".into()));
        assert_eq!(location(true), (Some("a:1".into()), "/root/default".into()));

        let is_secure = |key: &str| {
            let entries = BTreeMap::from([entry(ZOOKEEPER_QUORUM, "a:1"), entry(key, "true")]);
            let config = copy_zookeeper_settings(local.clone(), &entries, false)
                .expect("ZooKeeper settings should be copied");
            config.get("zookeeper.client.secure") == Some("true")
        };
        assert!(is_secure("zookeeper.client.secure") && !is_secure("x"));

        assert!(copy_zookeeper_settings(local, &BTreeMap::new(), true).is_none());
    }
}
