//! Cluster discovery, shared by all commands.
//!
//! - The REST API: `-m`; else the leader registered in ZooKeeper; else `rest.address`; else this machine.
//! - ZooKeeper and the cluster's path in it: the command's own option; else that of the JobManager given by
//!   `-m`; else the configuration; else that of the JobManager at `rest.address` or on this machine, which is
//!   how a `standalone` cluster is found.
//!
//! Invariants: if there is a JobManager, requests go through it, so that user roles are enforced. The
//! cluster's data is read from ZooKeeper directly only if the command names ZooKeeper, if no JobManager of
//! the configured cluster is alive, or by commands that are about ZooKeeper. The leader registered in
//! ZooKeeper takes precedence over `rest.address`, which every Flink configuration sets and which names only
//! one of several JobManagers.

use std::net::{TcpStream, ToSocketAddrs};
use std::sync::mpsc;
use std::time::Duration;

use serde_json::Value;
use streamkeeper_cluster::config::{ClusterConfig, HA_TYPE};
use streamkeeper_coordination::{Cluster, Error};
use streamkeeper_dataflow::config::{
    CLUSTER_ID, Config, ZOOKEEPER_ACL, ZOOKEEPER_DIGEST, ZOOKEEPER_QUORUM, ZOOKEEPER_ROOT,
    is_of_zookeeper_client,
};
use streamkeeper_zookeeper::{ZooKeeper, block_on};

use super::client::Client;
use super::{ClusterTarget, configuration};
use crate::Failure;

/// How long to wait for ZooKeeper before the fallback is tried as well. A healthy ZooKeeper responds within
/// milliseconds.
const FALLBACK_DELAY: Duration = Duration::from_secs(2);

/// The default address of a JobManager's REST API.
pub(super) const DEFAULT_REST_ADDRESS: &str = "localhost:8081";

/// How the leader's address is resolved, initially and after a failover.
#[derive(Clone)]
pub(super) enum LeaderDiscovery {
    /// An explicit JobManager address. A standby forwards requests to the leader.
    Fixed(String),
    /// The leader that ZooKeeper names.
    ZooKeeper(Box<ClusterConfig>),
}

impl LeaderDiscovery {
    /// Chooses the discovery method from the options and the configuration.
    pub(super) fn new(target: &ClusterTarget, config: &Config) -> Self {
        match &target.jobmanager {
            Some(address) => Self::Fixed(address.clone()),
            None => Self::of(config),
        }
    }

    fn of(config: &Config) -> Self {
        let cluster = ClusterConfig::new(config.clone());
        match cluster.quorum() {
            Some(_) => Self::ZooKeeper(Box::new(cluster)),
            None => Self::Fixed(cluster.rest_address().unwrap_or_else(|| DEFAULT_REST_ADDRESS.into())),
        }
    }

    /// Resolves the leader's last known address.
    pub(super) fn find(&self) -> Result<RestAddress, Failure> {
        let unsure = |address| Ok(RestAddress { address, is_named: false });
        let cluster = match self {
            Self::Fixed(address) => return unsure(address.clone()),
            Self::ZooKeeper(cluster) => cluster,
        };
        let Some(named) = leader_or_none(cluster) else {
            let address = cluster.rest_address().unwrap_or_else(|| DEFAULT_REST_ADDRESS.into());
            tracing::warn!("ZooKeeper does not respond; trying {address} (rest.address) instead");
            return unsure(address);
        };
        match (named, cluster.rest_address()) {
            (Ok(Some(address)), _) => Ok(RestAddress { address, is_named: true }),
            (Ok(None), _) => Err(Failure::job(
                "no leading JobManager with a REST API is registered in ZooKeeper: start one, or use \
                 -m HOST:PORT; a running JobManager reports there why it is not the leader",
            )),
            // Jobs keep running without ZooKeeper, and can still be inspected.
            (Err(error), Some(address)) => {
                tracing::warn!("{error}; trying {address} (rest.address) instead");
                unsure(address)
            }
            (Err(error), None) => Err(Failure::job(error)),
        }
    }
}

/// The address of a JobManager's REST API, and whether it was given explicitly.
pub(super) struct RestAddress {
    pub(super) address: String,
    /// Whether ZooKeeper reported this address as the leader's. If it does not respond, a failover is
    /// expected.
    pub(super) is_named: bool,
}

/// Looks up the leader in ZooKeeper. Returns `None` if ZooKeeper is slow to respond and a JobManager is
/// reachable at the configured address instead.
fn leader_or_none(cluster: &ClusterConfig) -> Option<streamkeeper_cluster::Result<Option<String>>> {
    let (tell, told) = mpsc::channel();
    let asked = cluster.clone();
    let ask = move || drop(tell.send(leader(&asked)));
    if std::thread::Builder::new().name("find-leader".into()).spawn(ask).is_err() {
        return Some(leader(cluster));
    }
    if let Ok(said) = told.recv_timeout(FALLBACK_DELAY) {
        return Some(said);
    }
    let addresses = cluster.rest_address().and_then(|address| address.to_socket_addrs().ok());
    if addresses
        .into_iter()
        .flatten()
        .any(|address| TcpStream::connect_timeout(&address, FALLBACK_DELAY).is_ok())
    {
        return None;
    }
    Some(told.recv().unwrap_or_else(|_| leader(cluster)))
}

/// The REST API of the leader that ZooKeeper names.
fn leader(cluster: &ClusterConfig) -> streamkeeper_cluster::Result<Option<String>> {
    let layout = cluster.layout()?;
    let zookeeper = block_on(ZooKeeper::connect(cluster.zookeeper()?))?;
    let found = block_on(Cluster::at(zookeeper.clone(), layout).watch_leader());
    let found = found.map(|followed| followed.peek().as_ref().clone());
    streamkeeper_node::live_config::close(&zookeeper);
    Ok(found?.map(|leader| leader.rest_address).filter(|address| !address.is_empty()))
}

/// Where the cluster's stored data is read: through a JobManager, or from ZooKeeper directly.
pub(super) enum MetadataSource {
    JobManager(Box<Client>),
    /// The ZooKeeper that this configuration specifies.
    ZooKeeper(Box<Config>),
}

/// Chooses the metadata source. `servers` is a ZooKeeper connect string from the command line.
pub(super) fn whom_to_ask(servers: Option<&str>, target: &ClusterTarget) -> Result<MetadataSource, Failure> {
    let config = configuration(&target.set)?;
    if servers.is_some() {
        return Ok(MetadataSource::ZooKeeper(Box::new(zookeeper(config, servers, None)?)));
    }
    if let LeaderDiscovery::ZooKeeper(cluster) = LeaderDiscovery::new(target, &config)
        && nobody_lives(&cluster)
    {
        return Ok(MetadataSource::ZooKeeper(Box::new(config)));
    }
    let client = Client::new(target, &config)?;
    if target.jobmanager.is_none() && config.get(ZOOKEEPER_QUORUM).is_none() {
        client.get("/v1/streamkeeper/leader").map_err(|failure| none_is_given(&failure.message))?;
    }
    Ok(MetadataSource::JobManager(Box::new(client)))
}

/// Whether ZooKeeper confirms that no JobManager is alive. Returns false if ZooKeeper does not respond.
fn nobody_lives(cluster: &ClusterConfig) -> bool {
    let look = || {
        let zookeeper = block_on(ZooKeeper::connect(cluster.zookeeper().ok()?)).ok()?;
        let found = block_on(Cluster::at(zookeeper.clone(), cluster.layout().ok()?).candidates());
        streamkeeper_node::live_config::close(&zookeeper);
        match found {
            Ok(found) => Some(found.is_empty()),
            // No JobManager has ever registered.
            Err(Error::ZooKeeper(streamkeeper_zookeeper::Error::NoNode { .. })) => Some(true),
            Err(_) => None,
        }
    };
    look().unwrap_or(false)
}

/// The REST API of the cluster that the configuration names.
pub(crate) fn rest_address(config: &Config) -> Result<String, Failure> {
    Ok(LeaderDiscovery::of(config).find()?.address)
}

/// Adds the target cluster's ZooKeeper to the configuration, for commands that access it directly. `servers`
/// is an explicit connect string.
///
/// # Errors
/// When no ZooKeeper is found, or it requires credentials that are not configured. The message lists what was
/// tried.
pub(crate) fn zookeeper(
    config: Config,
    servers: Option<&str>,
    jobmanager: Option<&str>,
) -> Result<Config, Failure> {
    let (config, place) = zookeeper_and_login(config, servers, jobmanager)?;
    let is_for_logins = config.get(ZOOKEEPER_ACL).is_some_and(|acl| acl.eq_ignore_ascii_case("creator"));
    match place.filter(|_| is_for_logins && config.get(ZOOKEEPER_DIGEST).is_none()) {
        // A remote server must not choose which local file is sent to it as credentials.
        Some(place) => Err(Failure::usage(format!(
            "the cluster's znodes require ZooKeeper authentication: add --set \
             {ZOOKEEPER_DIGEST}={place}, where its JobManager reads the credentials, or set that key \
             in streamkeeper.yaml"
        ))),
        None => Ok(config),
    }
}

/// Finds the cluster's ZooKeeper without requiring credentials. Also returns where the queried JobManager
/// reads its own.
pub(crate) fn zookeeper_and_login(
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
    let known = Client::at(address.clone(), &config)?.get("/jobmanager/config");
    let place = known.as_ref().ok().and_then(|entries| entry(entries, ZOOKEEPER_DIGEST)).map(str::to_owned);
    let known = known.map(|entries| of_job_manager(config, &entries, jobmanager.is_some()));
    let reason = match known {
        Ok(Some(config)) => return Ok((config, place)),
        Ok(None) => format!("the JobManager at {address} does not report its ZooKeeper quorum"),
        Err(failure) => failure.message,
    };
    Err(none_is_given(&reason))
}

/// The error for when no cluster is specified and the default address fails for `reason`.
pub(super) fn none_is_given(reason: &str) -> Failure {
    let reason = reason.trim_start_matches("error: ");
    Failure::usage(format!(
        "no ZooKeeper is configured: set {ZOOKEEPER_QUORUM} to host:port,host:port, in \
         streamkeeper.yaml or with --set ({reason})"
    ))
}

/// Looks up a value in a JobManager's configuration.
fn entry<'a>(entries: &'a Value, key: &str) -> Option<&'a str> {
    entries.as_array()?.iter().find(|entry| entry["key"] == key)?["value"].as_str()
}

/// Copies the cluster's ZooKeeper location from a JobManager's configuration. With `named`, it overrides the
/// local configuration.
fn of_job_manager(mut config: Config, entries: &Value, named: bool) -> Option<Config> {
    let said = |key| entry(entries, key);
    said(ZOOKEEPER_QUORUM)?;
    for key in [ZOOKEEPER_QUORUM, ZOOKEEPER_ROOT, CLUSTER_ID, ZOOKEEPER_ACL] {
        if !named && key != ZOOKEEPER_QUORUM && config.entries().contains_key(key) {
            continue;
        }
        match said(key) {
            Some(value) => drop(config.set(key, value).ok()?),
            None => config.reset(Some(key)),
        }
    }
    // A cluster with an embedded keeper reports no ZooKeeper client settings.
    let is_of_client = |key: &str| key != ZOOKEEPER_DIGEST && is_of_zookeeper_client(key);
    if !entries.as_array()?.iter().any(|entry| entry["key"].as_str().is_some_and(is_of_client)) {
        config.reset_zookeeper_client();
    }
    config.reset(Some(HA_TYPE));
    config.reset(Some("high-availability"));
    Some(config)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn zookeeper_location_is_read_from_the_job_manager() {
        let mut here = Config::with_keys(streamkeeper_cluster::config::KEYS);
        here.set(CLUSTER_ID, "/mine").expect("valid");
        here.set(HA_TYPE, "none").expect("valid");
        here.set("zookeeper.client.secure", "true").expect("valid");
        let entry = |key: &str, value: &str| json!({ "key": key, "value": value });
        let entries =
            json!([entry(ZOOKEEPER_QUORUM, "a:1"), entry(ZOOKEEPER_ROOT, "/root"), entry("x", "y")]);
        let place = |named| {
            let config = of_job_manager(here.clone(), &entries, named).expect("it says so");
            let place = ClusterConfig::new(config.clone()).layout().expect("valid").base().to_owned();
            (ClusterConfig::new(config).quorum().map(str::to_owned), place)
        };
        assert_eq!(place(false), (Some("a:1".into()), "/root/mine".into()));
        assert_eq!(place(true), (Some("a:1".into()), "/root/default".into()));
        let is_secure = |said: &str| {
            let entries = json!([entry(ZOOKEEPER_QUORUM, "a:1"), entry(said, "true")]);
            let config = of_job_manager(here.clone(), &entries, false).expect("it says so");
            config.get("zookeeper.client.secure") == Some("true")
        };
        assert!(is_secure("zookeeper.client.secure") && !is_secure("x"));
        assert!(of_job_manager(here, &json!([]), true).is_none());
    }
}
