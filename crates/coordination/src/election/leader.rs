//! Leader retrieval: reads and watches the document in `leader/epoch`, which identifies the current leader.

use streamkeeper_diagnostics::warn;
use streamkeeper_zookeeper::{Stat, WatchMode};

use super::CandidateInfo;
use super::documents::LeaderDocument;
use crate::cluster::Cluster;
use crate::document;
use crate::error::Result;
use crate::follow::{SubtreeView, WatchedSubtree, follow};

impl SubtreeView for Option<LeaderDocument> {
    fn observe(&mut self, _: &str, found: Option<(&[u8], &Stat)>) {
        let Some((text, _)) = found else { return };
        match document::decode::<LeaderDocument>(text) {
            Ok(new) => {
                if new.epoch > 0 && self.as_ref().is_none_or(|current| current.epoch <= new.epoch) {
                    *self = Some(new);
                }
            }
            Err(reason) => warn!(NoEffect, "ignoring leader/epoch: {reason}"),
        }
    }
}

impl Cluster {
    /// Lists the candidates with a live session, including the leader, in the order in which they joined.
    ///
    /// # Errors
    /// [`crate::Error::ZooKeeper`].
    pub async fn candidates(&self) -> Result<Vec<CandidateInfo>> {
        let (mut names, _) = self.zookeeper().children(&self.layout().latches()).await?;
        // Sort by the ten-digit sequence number that follows each candidate's prefix.
        names.sort_by_cached_key(|name| name.get(name.len().saturating_sub(10)..).unwrap_or(name).to_owned());
        let paths = names.iter().map(|name| self.layout().latch(name)).collect();
        let found = self.zookeeper().get_many(paths).await?;
        Ok(found.iter().flatten().filter_map(|(text, _)| document::decode(text).ok()).collect())
    }

    /// Watches the current or most recent leader, which is `None` before the first election. The reported
    /// epoch never decreases. Used by candidates, TaskManagers and clients.
    ///
    /// # Errors
    /// [`crate::Error::ZooKeeper`], [`crate::Error::WatchEnded`].
    pub async fn watch_leader(&self) -> Result<WatchedSubtree<Option<LeaderDocument>>> {
        follow(self.zookeeper(), self.layout().epoch(), WatchMode::Node, None).await
    }
}
