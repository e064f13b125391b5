//! The TaskManagers that an administrator has drained, stored in one persistent document.
//!
//! Invariant: a drain request outlives leaders. A request that names a `taskmanager.resource-id` also
//! outlives the TaskManager's process, so a host stays drained across a reboot.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use streamkeeper_diagnostics::warn;
use streamkeeper_zookeeper::{CreateMode, Error as ZkError, Stat, WatchMode};

use crate::cluster::Cluster;
use crate::document::{decode, encode};
use crate::error::{Error, Result};
use crate::follow::{SubtreeView, WatchedSubtree, follow};

/// Maximum number of attempts to update the document while other clients do the same.
const MAX_UPDATE_ATTEMPTS: usize = 20;

/// A request to move all tasks off a TaskManager.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DrainRequest {
    /// When the request was made, in milliseconds since 1970.
    pub since_ms: u64,
    /// The user or client that made the request.
    pub author: String,
    /// Whether jobs that fit nowhere else are suspended, instead of staying on the TaskManager until another
    /// has room.
    pub force: bool,
}

/// The `drains` document.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Drains {
    /// The requests, by TaskManager id or `taskmanager.resource-id`.
    pub taskmanagers: BTreeMap<String, DrainRequest>,
}

impl SubtreeView for Drains {
    fn observe(&mut self, _: &str, found: Option<(&[u8], &Stat)>) {
        match found.map_or_else(|| Ok(Self::default()), |(text, _)| decode(text)) {
            Ok(drains) => *self = drains,
            Err(reason) => warn!(NoEffect, "ignoring the content of the `drains` znode: {reason}"),
        }
    }
}

impl Cluster {
    /// Watches the drain requests.
    ///
    /// # Errors
    /// [`Error::ZooKeeper`], [`Error::WatchEnded`].
    pub async fn watch_drains(&self) -> Result<WatchedSubtree<Drains>> {
        follow(self.zookeeper(), self.layout().drains(), WatchMode::Node, Drains::default()).await
    }

    /// Applies `change`, which must be idempotent, to the drain requests. Returns whether they have changed.
    /// A corrupt document is replaced.
    ///
    /// # Errors
    /// [`Error::ZooKeeper`], [`Error::Contended`]; [`Error::InvalidDocument`] when the document gets too
    /// large.
    pub async fn update_drains(&self, change: impl Fn(&mut Drains)) -> Result<bool> {
        Ok(self.update_document(self.layout().drains(), change).await?.0)
    }

    /// Applies `change` to the document at `path`, which is empty if it is missing or corrupt. Returns whether it
    /// was written, and its content.
    pub(crate) async fn update_document<T>(&self, path: String, change: impl Fn(&mut T)) -> Result<(bool, T)>
    where
        T: Clone + Default + PartialEq + Serialize + DeserializeOwned,
    {
        let zookeeper = self.zookeeper();
        for _ in 0..MAX_UPDATE_ATTEMPTS {
            self.sync().await?;
            let (before, version) = match zookeeper.get(&path).await {
                Ok((text, stat)) => (decode::<T>(&text).ok(), Some(stat.version)),
                Err(ZkError::NoNode { .. }) => (Some(T::default()), None),
                Err(error) => return Err(error.into()),
            };

            let mut after = before.clone().unwrap_or_default();
            change(&mut after);
            if before.as_ref() == Some(&after) {
                return Ok((false, after));
            }

            let text = encode(&path, &after)?;
            let written = match version {
                Some(_) => zookeeper.set(&path, text, version).await.map(drop),
                None => zookeeper.create(&path, text, CreateMode::Persistent).await.map(drop),
            };
            match written {
                Ok(()) => return Ok((true, after)),
                Err(ZkError::BadVersion { .. } | ZkError::NodeExists { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(Error::Contended { scope: path, attempts: MAX_UPDATE_ATTEMPTS })
    }
}
