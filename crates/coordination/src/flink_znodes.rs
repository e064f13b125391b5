//! Detects a Flink cluster at this cluster's path. The layouts overlap: both elect a leader in `leader/latch`, so
//! a JobManager would wait behind Flink's leader, and Flink may delete znodes that it mistakes for its own.
//!
//! Invariant: no cluster is created among Flink's znodes. An existing cluster ignores Flink's leftover
//! znodes, and fails only if Flink is running.

use streamkeeper_zookeeper::Error as ZkError;

use crate::Cluster;
use crate::error::{Error, Result};

/// Persistent znodes that only Flink (1.x or 2.x) creates.
const FLINK_ZNODES: [&str; 6] = [
    "execution-plans",
    "jobgraphs",
    "leaderlatch",
    "leader/dispatcher",
    "leader/resource_manager",
    "leader/rest_server",
];

/// The prefix of the latch nodes of Curator, Flink's ZooKeeper client.
const CURATOR_PREFIX: &str = "_c_";

impl Cluster {
    /// Checks that Flink does not use this cluster's path.
    ///
    /// # Errors
    /// [`Error::InvalidName`] if it does; [`Error::ZooKeeper`].
    pub async fn check_not_used_by_flink(&self) -> Result<()> {
        let Some(path) = self.find_flink_znode().await? else { return Ok(()) };
        Err(Error::InvalidName {
            what: "the ZooKeeper path".into(),
            name: self.layout().base().to_owned(),
            reason: format!(
                "it belongs to a Flink cluster, which has created {path}; set high-availability.cluster-id or \
                 high-availability.zookeeper.path.root to a value that Flink does not use"
            ),
        })
    }

    async fn find_flink_znode(&self) -> Result<Option<String>> {
        let layout = self.layout();
        let latches = match self.zookeeper().children(&layout.latches()).await {
            Ok((names, _)) => names,
            Err(ZkError::NoNode { .. }) => Vec::new(),
            Err(error) => return Err(error.into()),
        };
        if let Some(name) = latches.iter().find(|name| name.starts_with(CURATOR_PREFIX)) {
            return Ok(Some(layout.latch(name)));
        }

        if self.zookeeper().exists(&layout.meta()).await?.is_some() {
            return Ok(None);
        }
        for name in FLINK_ZNODES {
            let path = format!("{}/{name}", layout.base());
            if self.zookeeper().exists(&path).await?.is_some() {
                return Ok(Some(path));
            }
        }
        Ok(None)
    }
}
