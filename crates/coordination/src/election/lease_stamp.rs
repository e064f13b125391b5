//! The stamp with which ZooKeeper renews the leases of TaskManagers.

use serde::{Deserialize, Serialize};
use streamkeeper_zookeeper::Error as ZkError;

use super::documents::LeaderDocument;
use crate::cluster::Cluster;
use crate::document;
use crate::error::Result;

/// A value that changes with each election, and whenever the leader revokes the leases. While it is unchanged, no
/// leader has begun to replace a TaskManager.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseStamp {
    /// The latest leader's epoch, or 0 if its document is corrupt.
    pub epoch: u64,
    /// The zxid of the latest revocation.
    pub revocation: i64,
}

impl Cluster {
    /// Reads the stamp. It reflects all writes that were committed before this call.
    ///
    /// # Errors
    /// [`crate::Error::ZooKeeper`].
    pub async fn lease_stamp(&self) -> Result<LeaseStamp> {
        self.sync().await?;
        let paths = vec![self.layout().epoch(), self.layout().leader()];
        let found = self.zookeeper().get_many(paths).await?;
        let [Some((leader, _)), Some((_, stat))] = found.as_slice() else {
            return Err(ZkError::NoNode { path: self.layout().epoch() }.into());
        };
        let epoch = document::decode::<LeaderDocument>(leader).map_or(0, |leader| leader.epoch);
        Ok(LeaseStamp { epoch, revocation: stat.mzxid })
    }

    /// Changes the stamp. The write is not fenced, because it can only shorten leases.
    ///
    /// # Errors
    /// [`crate::Error::ZooKeeper`].
    pub async fn revoke_leases(&self) -> Result<()> {
        self.zookeeper().set(&self.layout().leader(), Vec::<u8>::new(), None).await?;
        Ok(())
    }
}
