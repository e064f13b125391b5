//! The ZooKeeper in which Flink stores its leader, its jobs and their checkpoint pointers during `run
//! --engine flink`.
//!
//! Invariant: the cluster's credentials are never used here. The run's znodes are created and deleted with
//! credentials that were generated for that run.

use std::path::Path;
use std::time::Duration;

use streamkeeper_cluster::config::ClusterConfig;
use streamkeeper_dataflow::config::Config;
use streamkeeper_diagnostics::warn;
use streamkeeper_keeper::server::Keeper;
use streamkeeper_zk_client::client::{self, Client};
use streamkeeper_zk_client::proto::Code;

use super::settings::{HA_ROOT, LOOPBACK, RunIdentity};
use crate::Failure;
use crate::commands::cluster::{ClusterTarget, discovery};

const SESSION_TIMEOUT: Duration = Duration::from_secs(15);

/// The ZooKeeper that Flink uses for high availability: a cluster's ensemble, or a keeper in this process.
pub(super) struct HaZooKeeper {
    pub(super) quorum: String,
    /// The znode of the Streamkeeper cluster.
    pub(super) cluster_path: String,
    embedded: Option<Keeper>,
}

impl HaZooKeeper {
    /// Finds the ZooKeeper that the configuration names, or that of the target cluster.
    pub(super) fn for_cluster(target: &ClusterTarget, config: &Config) -> Result<Self, Failure> {
        let jobmanager = target.jobmanager.as_deref();
        let (config, _) = discovery::zookeeper_with_credentials_source(config.clone(), None, jobmanager)?;
        let cluster = ClusterConfig::new(config);
        let quorum = cluster.quorum().unwrap_or_default().to_owned();
        Ok(Self { quorum, cluster_path: cluster.layout()?.base().to_owned(), embedded: None })
    }

    /// Starts a keeper on a free loopback port, with its data in the run's directory.
    pub(super) fn embedded(config: &Config, directory: &Path) -> Result<Self, Failure> {
        let pairs = [
            ("dataDir", directory.join("keeper").display().to_string()),
            ("clientPort", "0".into()),
            ("clientPortAddress", LOOPBACK.into()),
            ("admin.enableServer", "false".into()),
            ("maxClientCnxns", "0".into()),
        ];
        let pairs = pairs.map(|(key, value)| (key.to_owned(), value)).to_vec();
        let (settings, _) =
            streamkeeper_keeper::config::Config::from_sources(None, pairs).map_err(Failure::job)?;
        let keeper = Keeper::from_config(&settings, "").map_err(Failure::job)?;
        let address = keeper.client_address().ok_or_else(|| Failure::job("the keeper has no client port"))?;
        let cluster_path = ClusterConfig::new(config.clone()).layout()?.base().to_owned();
        Ok(Self { quorum: address.to_string(), cluster_path, embedded: Some(keeper) })
    }

    /// Creates the parent znode of all runs. If Flink created this znode, its ACL would grant access only to
    /// the first run.
    pub(super) fn create_root_znode(&self) -> Result<(), Failure> {
        let create = || {
            let mut client = Client::connect(&self.quorum, SESSION_TIMEOUT)?;
            if client.exists(HA_ROOT, false)?.is_none() {
                client.create_all(HA_ROOT)?;
            }
            client.close()
        };
        create().map_err(|error| {
            Failure::job(format!(
                "cannot create {HA_ROOT} in the ZooKeeper at {}: {error}. Flink connects without TLS and \
                 without the cluster's credentials; use --embedded for a keeper in this process",
                self.quorum
            ))
        })
    }

    /// Deletes the run's znodes, or stops the embedded keeper. Flink's JVMs must have exited.
    pub(super) fn clean_up(self, run: &RunIdentity) {
        if let Some(keeper) = self.embedded {
            if let Err(error) = keeper.stop() {
                warn!(Growth, "cannot stop the embedded keeper: {error}");
            }
            return;
        }

        let path = format!("{HA_ROOT}/{}", run.id);
        let delete = || {
            let mut client = Client::connect(&self.quorum, SESSION_TIMEOUT)?;
            client.auth("digest", run.digest.as_bytes())?;
            delete_tree(&mut client, &path)?;
            client.close()
        };
        if let Err(error) = delete() {
            warn!(Growth, "cannot delete {path} in the ZooKeeper at {}: {error}", self.quorum);
        }
    }
}

/// Deletes a znode and its descendants. Ignores znodes that disappear meanwhile, as ephemeral znodes may.
fn delete_tree(client: &mut Client, path: &str) -> client::Result<()> {
    let mut delete = || {
        for child in client.get_children(path, false)? {
            delete_tree(client, &format!("{path}/{child}"))?;
        }
        client.delete(path, -1)
    };
    match delete() {
        Err(error) if error.code() == Some(Code::NoNode) => Ok(()),
        result => result,
    }
}
