//! The records of the projects that were applied to the cluster, at `projects/<name>`. Only clients interpret them.
//!
//! Invariant: every write is conditional on the version that was read, so the version identifies one apply.

use std::collections::BTreeMap;

use serde_json::{Map, Value};
use streamkeeper_zookeeper::{CreateMode, Error as ZkError};

use crate::cluster::Cluster;
use crate::document::{Versioned, encode_large, read};
use crate::error::{Error, Result};
use crate::layout::validate_name;

/// The fields of a project's record.
pub type ProjectRecord = Map<String, Value>;

impl Cluster {
    /// Reads the records of all projects, by name.
    ///
    /// # Errors
    /// When ZooKeeper fails, or a record is corrupt.
    pub async fn projects(&self) -> Result<BTreeMap<String, Versioned<ProjectRecord>>> {
        self.sync().await?;
        let names = match self.zookeeper().children(&self.layout().projects()).await {
            Err(ZkError::NoNode { .. }) => Vec::new(),
            found => found?.0,
        };

        let mut projects = BTreeMap::new();
        for name in names {
            if let Some(record) = self.read_project(&self.project_path(&name)?).await? {
                projects.insert(name, record);
            }
        }
        Ok(projects)
    }

    /// The current version of a project's record, if it has one.
    ///
    /// # Errors
    /// When ZooKeeper fails.
    pub async fn project_version(&self, name: &str) -> Result<Option<i32>> {
        self.sync().await?;
        Ok(self.zookeeper().exists(&self.project_path(name)?).await?.map(|stat| stat.version))
    }

    /// Replaces a project's record at `version`, or creates it if that is `None`. Returns the new version. The call
    /// can be repeated after a lost response.
    ///
    /// # Errors
    /// [`Error::Changed`] if the record has another version; also when ZooKeeper fails, or the record is too large.
    pub async fn write_project(
        &self,
        name: &str,
        record: &ProjectRecord,
        version: Option<i32>,
    ) -> Result<i32> {
        let path = self.project_path(name)?;
        let text = encode_large(&path, record)?;
        let zookeeper = self.zookeeper();
        let written = if version.is_some() {
            zookeeper.set(&path, text, version).await.map(drop)
        } else {
            match zookeeper.create(&self.layout().projects(), Vec::new(), CreateMode::Persistent).await {
                Ok(_) | Err(ZkError::NodeExists { .. }) => {}
                Err(error) => return Err(error.into()),
            }
            zookeeper.create(&path, text, CreateMode::Persistent).await.map(drop)
        };

        let next_version = version.map_or(0, |version| version.wrapping_add(1));
        match written {
            Ok(()) => Ok(next_version),
            Err(ZkError::BadVersion { .. } | ZkError::NodeExists { .. } | ZkError::NoNode { .. }) => {
                let stored = self.read_project(&path).await?;
                let is_repeated =
                    stored.is_some_and(|stored| stored.version == next_version && stored.value == *record);
                if is_repeated { Ok(next_version) } else { Err(Error::Changed { path }) }
            }
            Err(error) => Err(error.into()),
        }
    }

    async fn read_project(&self, path: &str) -> Result<Option<Versioned<ProjectRecord>>> {
        let (text, stat) = match self.zookeeper().get(path).await {
            Err(ZkError::NoNode { .. }) => return Ok(None),
            found => found?,
        };
        let mut value: ProjectRecord = read(path, &text)?;
        value.remove("v");
        Ok(Some(Versioned { value, version: stat.version }))
    }

    fn project_path(&self, name: &str) -> Result<String> {
        validate_name("project", name)?;
        Ok(format!("{}/{name}", self.layout().projects()))
    }
}
