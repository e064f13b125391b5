//! Stores alert state across leader changes, in one document that only the leader writes, and watches the
//! alert settings.
//!
//! Invariant: the next leader reads what the previous one wrote, and a deposed leader cannot write.

use serde::Serialize;
use serde::de::DeserializeOwned;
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
    /// Of the document's znode; `None`: there is none.
    version: Option<i32>,
}

impl AlertDocument {
    /// The document as it is, for `leader`; `None`: somebody else has led since `epoch`. What a foreign hand has spoilt counts as nothing.
    ///
    /// # Errors
    /// [`crate::Error::ZooKeeper`].
    pub async fn take<T: DeserializeOwned>(
        cluster: &Cluster,
        leader: &str,
        epoch: u64,
    ) -> Result<Option<(Self, Option<T>)>> {
        cluster.sync().await?;
        let (epoch_path, path) = (cluster.layout().epoch(), cluster.layout().alerts());
        let mut found = cluster.zookeeper().get_many(vec![epoch_path, path.clone()]).await?.into_iter();
        let Some((text, stat)) = found.next().flatten() else { return Ok(None) };
        let holder = document::decode::<LeaderDocument>(&text);
        if !holder.is_ok_and(|holder| holder.epoch == epoch && holder.leader == leader) {
            return Ok(None);
        }
        let guard = Guard { epoch, version: stat.version };
        let found = found.next().flatten();
        let version = found.as_ref().map(|(_, stat)| stat.version);
        let known = found.and_then(|(text, _)| {
            let read = document::decode(&text);
            read.inspect_err(|reason| tracing::warn!("ignoring and replacing {path}: {reason}")).ok()
        });
        Ok(Some((Self { cluster: cluster.clone(), guard, version }, known)))
    }

    /// Replaces the document.
    ///
    /// # Errors
    /// As those of the leader's other writes. After any of them the document has to be taken anew.
    pub async fn write<T: Serialize>(&mut self, value: &T) -> Result<()> {
        let path = self.cluster.layout().alerts();
        let data = document::encode(&path, value)?;
        let write = match self.version {
            None => Write::Create { path, data },
            Some(version) => Write::Set { path, data, version },
        };
        // Whether the epoch has ended is told by the write.
        let (_keep, revoked) = watch::channel(false);
        self.guard.write(&self.cluster, "write the alert state", &[write], revoked).await?;
        self.version = Some(self.version.map_or(0, |version| version + 1));
        Ok(())
    }
}

/// The current alert settings, as watched in ZooKeeper.
#[derive(Debug, Clone, Default)]
pub struct AlertSettings(Settings);

impl AlertSettings {
    /// The revision in force, and why the znode's content is not if it is another.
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
    /// Follows the settings of alerts.
    ///
    /// # Errors
    /// [`crate::Error::ZooKeeper`], [`crate::Error::WatchEnded`].
    pub async fn watch_alert_settings(&self) -> Result<WatchedSubtree<AlertSettings>> {
        let store = crate::config::store::ConfigStore::new(self.zookeeper().clone(), self.layout().clone());
        // The history knows the last good revision, whatever became of the znode.
        let known = store.find(&Scope::Alerts).await?.newest;
        let begin = AlertSettings(Settings::new(known));
        follow(self.zookeeper(), self.layout().config(&Scope::Alerts), WatchMode::Node, begin).await
    }
}
