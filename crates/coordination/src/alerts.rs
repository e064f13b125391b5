//! Stores alert state across leader changes, in one document that only the leader writes, and watches the
//! alert settings.
//!
//! Invariant: the next leader reads what the previous one wrote, and a deposed leader cannot write.

use serde::Serialize;
use serde::de::DeserializeOwned;
use streamkeeper_diagnostics::warn;
use streamkeeper_zookeeper::{Stat, WatchMode};
use tokio::sync::watch;

use crate::cluster::Cluster;
use crate::config::Scope;
use crate::config::follow::WatchedDocument as Settings;
use crate::document;
use crate::election::LeaderDocument;
use crate::error::Result;
use crate::follow::{SubtreeView, WatchedSubtree, follow};
use crate::guard::{Guard, Write};

/// Reads and writes the alert state document for the leader of one epoch.
#[derive(Debug)]
pub struct AlertDocument {
    cluster: Cluster,
    guard: Guard,
    /// The version of the document's znode, or `None` if the znode does not exist.
    version: Option<i32>,
}

impl AlertDocument {
    /// Loads the alert state for `leader`. Returns `None` if `leader` is no longer the leader of `epoch`. A
    /// corrupt document is treated as missing.
    ///
    /// # Errors
    /// [`crate::Error::ZooKeeper`].
    pub async fn take<T: DeserializeOwned>(
        cluster: &Cluster,
        leader: &str,
        epoch: u64,
    ) -> Result<Option<(Self, Option<T>)>> {
        cluster.sync().await?;
        let epoch_path = cluster.layout().epoch();
        let path = cluster.layout().alerts();
        let mut found = cluster.zookeeper().get_many(vec![epoch_path, path.clone()]).await?.into_iter();

        let Some((text, stat)) = found.next().flatten() else { return Ok(None) };
        let holder = document::decode::<LeaderDocument>(&text);
        if !holder.is_ok_and(|holder| holder.epoch == epoch && holder.leader == leader) {
            return Ok(None);
        }
        let guard = Guard { epoch, version: stat.version };

        let found = found.next().flatten();
        let version = found.as_ref().map(|(_, stat)| stat.version);
        let state = found.and_then(|(text, _)| {
            let read = document::decode(&text);
            read.inspect_err(|reason| warn!(Retry, "ignoring and replacing {path}: {reason}")).ok()
        });
        Ok(Some((Self { cluster: cluster.clone(), guard, version }, state)))
    }

    /// Replaces the document.
    ///
    /// # Errors
    /// If the fenced write fails. After an error, the document must be loaded again with [`Self::take`].
    pub async fn write<T: Serialize>(&mut self, value: &T) -> Result<()> {
        let path = self.cluster.layout().alerts();
        let data = document::encode(&path, value)?;
        let write = match self.version {
            None => Write::Create { path, data },
            Some(version) => Write::Set { path, data, version },
        };

        // No revocation signal is needed: the write's own epoch check detects a deposed leader.
        let (_sender, revoked) = watch::channel(false);
        self.guard.write(&self.cluster, "write the alert state", &[write], revoked).await?;
        self.version = Some(self.version.map_or(0, |version| version + 1));
        Ok(())
    }
}

/// The current alert settings, as watched in ZooKeeper.
#[derive(Debug, Clone, Default)]
pub struct AlertSettings(Settings);

impl AlertSettings {
    /// Returns the revision in effect, and the reason if the znode's content is ignored.
    pub fn followed(&self) -> &Settings {
        &self.0
    }
}

impl SubtreeView for AlertSettings {
    fn observe(&mut self, _: &str, found: Option<(&[u8], &Stat)>) {
        self.0.observe(found.map(|(text, _)| text));
    }
}

impl Cluster {
    /// Watches the alert settings.
    ///
    /// # Errors
    /// [`crate::Error::ZooKeeper`], [`crate::Error::WatchEnded`].
    pub async fn watch_alert_settings(&self) -> Result<WatchedSubtree<AlertSettings>> {
        let store = crate::config::store::ConfigStore::new(self.zookeeper().clone(), self.layout().clone());
        // Start from the last valid revision in the history, as the znode may be corrupt or deleted.
        let last_valid = store.find(&Scope::Alerts).await?.newest;
        let initial = AlertSettings(Settings::new(last_valid));
        follow(self.zookeeper(), self.layout().config(&Scope::Alerts), WatchMode::Node, initial).await
    }
}
