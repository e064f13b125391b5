//! Opens or creates a cluster's znode tree in ZooKeeper.
//!
//! Invariant: a process joins a cluster only if `meta` has its [`LAYOUT_VERSION`]. Opening such a cluster
//! writes nothing.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use streamkeeper_zookeeper::{CreateMode, Error as ZkError, Multi, ZooKeeper};

use crate::blocking_errors::BlockingErrors;
use crate::document;
use crate::election::LeaderDocument;
use crate::error::{Error, Result};
use crate::layout::Layout;

/// Maximum number of attempts to open the cluster while other processes create the same znodes.
const MAX_OPEN_ATTEMPTS: usize = 20;

/// The version of the znode layout. Processes with different versions cannot share a cluster, so it rises only
/// with a release that is reached by stopping all processes.
const LAYOUT_VERSION: u32 = 3;

/// The `meta` document: the layout version, the creator and the creation time of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct ClusterMetadata {
    #[serde(rename = "v")]
    layout_version: u32,
    created_ms: u64,
    created_by: String,
}

/// A ZooKeeper session together with the cluster's znode layout. Clones share the session.
#[derive(Clone)]
pub struct Cluster {
    zookeeper: ZooKeeper,
    layout: Layout,
    blocking_errors: Arc<BlockingErrors>,
}

impl Cluster {
    /// Opens the cluster at `layout`, and creates its persistent znodes if they are missing.
    ///
    /// # Errors
    /// [`Error::UnreadableDocument`] if the cluster has an unsupported layout version;
    /// [`Error::OlderProcessesRunning`]; [`Error::ZooKeeper`].
    pub async fn open(zookeeper: ZooKeeper, layout: Layout) -> Result<Self> {
        let cluster = Self::at(zookeeper, layout);
        cluster.create_missing_znodes().await?;
        Ok(cluster)
    }

    /// Returns a handle without checking that the cluster exists. Intended for read-only clients.
    pub fn at(zookeeper: ZooKeeper, layout: Layout) -> Self {
        Self { zookeeper, layout, blocking_errors: Arc::default() }
    }

    pub(crate) fn blocking_errors(&self) -> &BlockingErrors {
        &self.blocking_errors
    }

    /// The ZooKeeper session.
    pub fn zookeeper(&self) -> &ZooKeeper {
        &self.zookeeper
    }

    /// The paths of the cluster's znodes.
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Waits until all writes committed before this call are visible to this session.
    ///
    /// # Errors
    /// [`Error::ZooKeeper`].
    pub async fn sync(&self) -> Result<()> {
        Ok(self.zookeeper.sync(self.layout.base()).await?)
    }

    /// Creates the cluster's missing znodes in one transaction. Ancestors of the base path are created
    /// separately.
    pub(crate) async fn create_missing_znodes(&self) -> Result<()> {
        let meta = self.layout.meta();
        let epoch = self.layout.epoch();
        let mut paths = self.layout.parents().to_vec();
        paths.extend([epoch.clone(), meta.clone()]);

        for _ in 0..MAX_OPEN_ATTEMPTS {
            let found = self.zookeeper.get_many(paths.clone()).await?;
            if let Some(Some((text, stat))) = found.last() {
                let metadata = read_metadata(&meta, text)?;
                if metadata.layout_version < LAYOUT_VERSION {
                    self.raise_layout_version(metadata, stat.version).await?;
                    continue;
                }
            }
            if found.iter().all(Option::is_some) {
                return Ok(());
            }

            if found.last().is_some_and(Option::is_none) {
                self.check_not_used_by_flink().await?;
            }

            // Create the parent if it is missing. Even `/` is missing if the connect string names a chroot
            // that does not exist.
            let parent = self.layout.base().rsplit_once('/').map_or("/", |(parent, _)| parent);
            let parent = if parent.is_empty() { "/" } else { parent };
            if self.zookeeper.exists(parent).await?.is_none() {
                self.zookeeper.create_all(parent).await?;
            }

            let mut multi = Multi::new();
            for path in paths.iter().zip(&found).filter(|(_, found)| found.is_none()).map(|(path, _)| path) {
                let text = if *path == meta {
                    let created_by = format!("streamkeeper {}", env!("CARGO_PKG_VERSION"));
                    let metadata =
                        ClusterMetadata { layout_version: LAYOUT_VERSION, created_ms: now_ms(), created_by };
                    document::encode(path, &metadata)?
                } else if *path == epoch {
                    document::encode(path, &LeaderDocument::default())?
                } else {
                    Vec::new()
                };
                multi = multi.create(path, text, CreateMode::Persistent);
            }

            match self.zookeeper.multi(multi).await {
                Ok(_) => return Ok(()),
                Err(error) if error.is_outcome_unknown() => self.sync().await?,
                Err(ZkError::Multi { source, .. }) if matches!(*source, ZkError::NodeExists { .. }) => {
                    self.sync().await?;
                }
                Err(error) => return Err(error.into()),
            }
        }
        Err(Error::Contended { scope: self.layout.base().to_owned(), attempts: MAX_OPEN_ATTEMPTS })
    }

    /// Upgrades a stopped cluster with an older layout, which the older release cannot open afterwards. The
    /// caller must read `meta` again, because another process may have written it first.
    async fn raise_layout_version(&self, metadata: ClusterMetadata, znode_version: i32) -> Result<()> {
        self.sync().await?;
        let members = self.member_paths().await?;
        let meta = self.layout.meta();
        if !members.is_empty() {
            // The members may be of this release, if one of them has just raised the version.
            let (_, stat) = self.zookeeper.get(&meta).await?;
            if stat.version != znode_version {
                return Ok(());
            }
            return Err(Error::OlderProcessesRunning { count: members.len() });
        }

        let text = document::encode(&meta, &ClusterMetadata { layout_version: LAYOUT_VERSION, ..metadata })?;
        match self.zookeeper.set(&meta, text, Some(znode_version)).await {
            Ok(_) => Ok(()),
            Err(ZkError::BadVersion { .. }) => self.sync().await,
            Err(error) if error.is_outcome_unknown() => self.sync().await,
            Err(error) => Err(error.into()),
        }
    }
}

fn read_metadata(path: &str, text: &[u8]) -> Result<ClusterMetadata> {
    let unreadable = |reason| Error::UnreadableDocument { path: path.to_owned(), reason };
    let metadata: ClusterMetadata =
        serde_json::from_slice(text).map_err(|error| unreadable(error.to_string()))?;
    if metadata.layout_version > LAYOUT_VERSION {
        return Err(unreadable(format!(
            "a later release has upgraded the cluster to layout version {}, and this build reads version \
             {LAYOUT_VERSION}; run the later release",
            metadata.layout_version
        )));
    }
    Ok(metadata)
}

/// The current time, in ms since the Unix epoch.
pub(crate) fn now_ms() -> u64 {
    u64::try_from(chrono::Utc::now().timestamp_millis()).unwrap_or(0)
}

impl std::fmt::Debug for Cluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cluster").field("base", &self.layout.base()).finish_non_exhaustive()
    }
}
