//! Copies the znodes that a backup stores verbatim, and marks a cluster whose restore is unfinished.

use std::collections::BTreeMap;

use streamkeeper_zookeeper::{CreateMode, Error as ZkError};

use crate::cluster::Cluster;
use crate::error::{Error, Result, absent_is_none};

/// The subtrees of the configuration documents and the projects. Revisions must not change, because a job ignores
/// those below the one in its state.
const COPIED_SUBTREES: [&str; 3] = ["config", "config-history", "projects"];

/// Whether a path, relative to the cluster's root, belongs to the copied subtrees.
pub fn is_copied(path: &str) -> bool {
    path.split('/').next().is_some_and(|root| COPIED_SUBTREES.contains(&root))
}

/// How far a restore has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RestoreStage {
    /// The backup has been checked.
    Begun,
    /// All but its jobs is restored.
    Defined,
    /// All its jobs are restored, but some may not run.
    Submitted,
}

impl RestoreStage {
    /// The text that follows the backup's id in the znode.
    fn suffix(self) -> &'static str {
        match self {
            Self::Begun => "",
            Self::Defined => " defined",
            Self::Submitted => " submitted",
        }
    }
}

/// A restore that has begun, and has not finished.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnfinishedRestore {
    /// The backup's id.
    pub backup: String,
    /// How far the restore has come.
    pub stage: RestoreStage,
}

impl UnfinishedRestore {
    fn parse(text: &str) -> Self {
        let mut later_stages = [RestoreStage::Defined, RestoreStage::Submitted].into_iter();
        let found = later_stages.find_map(|stage| Some((text.strip_suffix(stage.suffix())?, stage)));
        let (backup, stage) = found.unwrap_or((text, RestoreStage::Begun));
        Self { backup: backup.to_owned(), stage }
    }
}

impl Cluster {
    /// Reads the persistent znodes of the copied subtrees that have data, by their path below the cluster's root.
    ///
    /// # Errors
    /// [`Error::ZooKeeper`].
    pub async fn copied_znodes(&self) -> Result<BTreeMap<String, Vec<u8>>> {
        self.sync().await?;
        let mut znodes = BTreeMap::new();
        let mut unread = Vec::from(COPIED_SUBTREES.map(str::to_owned));
        while let Some(path) = unread.pop() {
            let full = format!("{}/{path}", self.layout().base());
            let read = async {
                let (data, stat) = self.zookeeper().get(&full).await?;
                let has_children = stat.num_children > 0;
                let children =
                    if has_children { self.zookeeper().children(&full).await?.0 } else { Vec::new() };
                Ok((data, stat, children))
            };
            let (data, stat, children) = match read.await {
                Err(ZkError::NoNode { .. }) => continue,
                found => found?,
            };

            unread.extend(children.iter().map(|child| format!("{path}/{child}")));
            if stat.ephemeral_owner == 0 && !data.is_empty() {
                znodes.insert(path, data);
            }
        }
        Ok(znodes)
    }

    /// Creates a znode of the copied subtrees, unless it exists. A parent must be restored before its children.
    ///
    /// # Errors
    /// [`Error::InvalidDocument`] for a path outside these subtrees; [`Error::ZooKeeper`].
    pub async fn restore_znode(&self, path: &str, data: Vec<u8>) -> Result<()> {
        let Some((parent, _)) = path.rsplit_once('/').filter(|_| is_copied(path)) else {
            let reason = "a backup cannot contain this znode".to_owned();
            return Err(Error::InvalidDocument { scope: path.to_owned(), reason });
        };
        let base = self.layout().base();
        self.zookeeper().create_all(&format!("{base}/{parent}")).await?;
        match self.zookeeper().create(&format!("{base}/{path}"), data, CreateMode::Persistent).await {
            Ok(_) | Err(ZkError::NodeExists { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// The restore that has begun, and has not finished.
    ///
    /// # Errors
    /// [`Error::ZooKeeper`].
    pub async fn unfinished_restore(&self) -> Result<Option<UnfinishedRestore>> {
        self.sync().await?;
        match self.zookeeper().get(&self.layout().restore()).await {
            Ok((text, _)) => Ok(Some(UnfinishedRestore::parse(&String::from_utf8_lossy(&text)))),
            Err(ZkError::NoNode { .. }) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Records that the restore of a backup has begun.
    ///
    /// # Errors
    /// [`Error::Changed`] if another restore has begun; [`Error::ZooKeeper`].
    pub async fn begin_restore(&self, backup: &str) -> Result<()> {
        let path = self.layout().restore();
        match self.zookeeper().create(&path, backup, CreateMode::Persistent).await {
            Ok(_) => Ok(()),
            Err(ZkError::NodeExists { .. }) => Err(Error::Changed { path }),
            Err(error) => Err(error.into()),
        }
    }

    /// Records that the restore of a backup has reached a stage.
    ///
    /// # Errors
    /// [`Error::ZooKeeper`].
    pub async fn advance_restore(&self, backup: &str, stage: RestoreStage) -> Result<()> {
        self.zookeeper().set(&self.layout().restore(), format!("{backup}{}", stage.suffix()), None).await?;
        Ok(())
    }

    /// Records that the restore has finished.
    ///
    /// # Errors
    /// [`Error::ZooKeeper`].
    pub async fn finish_restore(&self) -> Result<()> {
        absent_is_none(self.zookeeper().delete(&self.layout().restore(), None).await).map(drop)
    }
}
