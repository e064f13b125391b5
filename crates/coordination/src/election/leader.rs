//! Leader retrieval: reads and watches the document in `leader/epoch`, which identifies the current leader.

use serde::{Deserialize, Serialize};
use streamkeeper_zookeeper::{Stat, WatchMode};

use super::CandidateInfo;
use crate::cluster::Cluster;
use crate::document;
use crate::error::Result;
use crate::follow::{SubtreeView, WatchedSubtree, follow};

/// The document in `leader/epoch`. It remains after its leader is gone, and then identifies the last leader.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LeaderDocument {
    /// The epoch, from 1; 0 before anybody has led. No two leaderships have the same, and later ones have higher ones.
    pub epoch: u64,
    /// The leader's id, with its incarnation.
    #[serde(default)]
    pub leader: String,
    /// `host:port` for TaskManagers and other JobManagers.
    #[serde(default)]
    pub rpc_address: String,
    /// `host:port` for clients.
    #[serde(default)]
    pub rest_address: String,
    /// The name of its latch node: while that is there, the leader's session is.
    #[serde(default)]
    pub latch: String,
}

impl SubtreeView for Option<LeaderDocument> {
    fn observe(&mut self, _: &str, found: Option<(&[u8], &Stat)>) {
        let Some((text, _)) = found else { return };
        match document::decode::<LeaderDocument>(text) {
            Ok(new) => {
                if new.epoch > 0 && self.as_ref().is_none_or(|known| known.epoch <= new.epoch) {
                    *self = Some(new);
                }
            }
            Err(reason) => tracing::warn!("ignoring leader/epoch: {reason}"),
        }
    }
}

impl Cluster {
    /// The candidates whose sessions live, the leader among them, in the order in which they stood for election.
    ///
    /// # Errors
    /// [`crate::Error::ZooKeeper`].
    pub async fn candidates(&self) -> Result<Vec<CandidateInfo>> {
        let (mut names, _) = self.zookeeper().children(&self.layout().latches()).await?;
        // Behind what each has chosen for itself stands a number of ten digits.
        names.sort_by_cached_key(|name| name.get(name.len().saturating_sub(10)..).unwrap_or(name).to_owned());
        let paths = names.iter().map(|name| self.layout().latch(name)).collect();
        let found = self.zookeeper().get_many(paths).await?;
        Ok(found.iter().flatten().filter_map(|(text, _)| document::decode(text).ok()).collect())
    }

    /// Follows who leads, or led last; `None` before anybody has. The epoch that is shown never goes back. For candidates, TaskManagers
    /// and clients alike.
    ///
    /// # Errors
    /// [`crate::Error::ZooKeeper`], [`crate::Error::WatchEnded`].
    pub async fn watch_leader(&self) -> Result<WatchedSubtree<Option<LeaderDocument>>> {
        follow(self.zookeeper(), self.layout().epoch(), WatchMode::Node, None).await
    }
}
