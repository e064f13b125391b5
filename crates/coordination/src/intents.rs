//! Work that the leader has yet to finish, such as a backfill. Each intent is one persistent document.
//!
//! Invariant: every write is conditional on the version that was read, so a stale writer changes nothing.

use std::collections::BTreeMap;

use serde::Serialize;
use serde::de::DeserializeOwned;
use streamkeeper_diagnostics::warn;
use streamkeeper_zookeeper::{CreateMode, Error as ZkError};

use crate::cluster::Cluster;
use crate::document::{Versioned, encode_large, read};
use crate::error::{Result, absent_is_none};

/// A kind of intent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IntentKind {
    /// An upgrade that reads its input again.
    Backfill,
    /// A replication slot to drop.
    SlotRelease,
    /// The readers that materialized tables share.
    SharedReaders,
}

impl Cluster {
    /// Reads the intents of one kind, by name. A corrupt document is logged and skipped.
    ///
    /// # Errors
    /// When ZooKeeper fails.
    pub async fn intents<T: DeserializeOwned>(
        &self,
        kind: IntentKind,
    ) -> Result<BTreeMap<String, Versioned<T>>> {
        let parent = self.layout().intents(kind);
        self.sync().await?;
        let names = match self.zookeeper().children(&parent).await {
            Err(ZkError::NoNode { .. }) => return Ok(BTreeMap::new()),
            found => found?.0,
        };

        let mut intents = BTreeMap::new();
        for name in names {
            let path = format!("{parent}/{name}");
            let (text, stat) = match self.zookeeper().get(&path).await {
                Err(ZkError::NoNode { .. }) => continue,
                found => found?,
            };
            match read(&path, &text) {
                Ok(value) => drop(intents.insert(name, Versioned { value, version: stat.version })),
                Err(error) => warn!(NoEffect, "{error}"),
            }
        }
        Ok(intents)
    }

    /// Replaces an intent at `version`, or creates it if that is `None`.
    ///
    /// # Errors
    /// When ZooKeeper fails, the intent has changed, or the document is too large.
    pub async fn write_intent<T: Serialize + Sync>(
        &self,
        kind: IntentKind,
        name: &str,
        intent: &T,
        version: Option<i32>,
    ) -> Result<()> {
        crate::layout::validate_name("id", name)?;
        let parent = self.layout().intents(kind);
        let path = format!("{parent}/{name}");
        let text = encode_large(&path, intent)?;
        if version.is_some() {
            self.zookeeper().set(&path, text, version).await?;
            return Ok(());
        }

        match self.zookeeper().create(&parent, Vec::new(), CreateMode::Persistent).await {
            Ok(_) | Err(ZkError::NodeExists { .. }) => {}
            Err(error) => return Err(error.into()),
        }
        self.zookeeper().create(&path, text, CreateMode::Persistent).await?;
        Ok(())
    }

    /// Deletes an intent at `version`, if it exists.
    ///
    /// # Errors
    /// When ZooKeeper fails, or the intent has changed.
    pub async fn delete_intent(&self, kind: IntentKind, name: &str, version: i32) -> Result<()> {
        let path = format!("{}/{name}", self.layout().intents(kind));
        absent_is_none(self.zookeeper().delete(&path, Some(version)).await).map(drop)
    }
}
