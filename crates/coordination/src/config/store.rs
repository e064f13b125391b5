//! Reads and writes configuration documents in ZooKeeper.
//!
//! Invariant: a document and its history entry are written in one transaction, conditional on the version
//! that was read. A write that is reported as successful is therefore the next revision, and no write is
//! lost. If the response to a write is lost, its outcome is determined by reading.

use std::collections::BTreeSet;

use streamkeeper_diagnostics::warn;
use streamkeeper_zookeeper::{CreateMode, Error as ZkError, Multi, ZooKeeper};

use super::Scope;
use super::document::Document;
use super::edit::{Edit, StoredRevisions, WritePlan, plan};
use crate::error::{Error, Result, absent_is_none, is_race};
use crate::layout::Layout;

/// Maximum number of attempts of a write that conflicts with concurrent writes.
const MAX_WRITE_ATTEMPTS: usize = 50;

/// The documents of one cluster.
#[derive(Clone)]
pub struct ConfigStore {
    zookeeper: ZooKeeper,
    layout: Layout,
}

impl ConfigStore {
    /// Creates a store for the cluster at `layout`.
    pub fn new(zookeeper: ZooKeeper, layout: Layout) -> Self {
        Self { zookeeper, layout }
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
    /// [`Error::ZooKeeper`], including when the client has no permission to read the cluster.
    pub async fn sync(&self) -> Result<()> {
        self.zookeeper.sync(self.layout.base()).await?;
        // Check read access here: for a missing document, ZooKeeper returns `NoNode` regardless of ACLs.
        absent_is_none(self.zookeeper.get(self.layout.base()).await).map(drop)
    }

    /// Reads a document and its history. The history is read first, so the document is never older than the
    /// history.
    ///
    /// # Errors
    /// [`Error::ZooKeeper`].
    pub async fn find(&self, scope: &Scope) -> Result<StoredRevisions> {
        let revisions = self.revisions(scope).await?;
        let mut newest = None;
        for revision in revisions.iter().rev() {
            newest = self.read_archived(scope, *revision).await?;
            if newest.is_some() {
                break;
            }
        }
        Ok(StoredRevisions { current: self.current(scope).await?, revisions, newest })
    }

    /// Reads the content and version of the document's znode. Returns `None` if the znode does not exist.
    ///
    /// # Errors
    /// [`Error::ZooKeeper`].
    pub async fn current(&self, scope: &Scope) -> Result<Option<(Vec<u8>, i32)>> {
        let found = absent_is_none(self.zookeeper.get(&self.layout.config(scope)).await)?;
        Ok(found.map(|(text, stat)| (text, stat.version)))
    }

    /// The revisions in the history, in order.
    ///
    /// # Errors
    /// [`Error::ZooKeeper`].
    pub async fn revisions(&self, scope: &Scope) -> Result<Vec<u64>> {
        let children = self.children(&self.layout.config_history(scope)).await?;
        let mut revisions: Vec<u64> =
            children.iter().filter(|name| name.len() == 10).filter_map(|name| name.parse().ok()).collect();
        revisions.sort_unstable();
        Ok(revisions)
    }

    /// Reads a revision from the history. Returns `None` if it is missing or corrupt.
    async fn read_archived(&self, scope: &Scope, revision: u64) -> Result<Option<Document>> {
        let path = self.layout.config_revision(scope, revision);
        let Some((text, _)) = absent_is_none(self.zookeeper.get(&path).await)? else { return Ok(None) };
        match Document::decode(&text) {
            Ok(document) if document.revision == revision => Ok(Some(document)),
            Ok(document) => {
                warn!(NoEffect, "{path} is ignored: it holds revision {}", document.revision);
                Ok(None)
            }
            Err(reason) => {
                warn!(NoEffect, "{path} is ignored: {reason}");
                Ok(None)
            }
        }
    }

    /// Reads a revision from the history, or from the document's znode if it is not archived yet.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::ZooKeeper`].
    pub async fn revision(&self, scope: &Scope, revision: u64) -> Result<Document> {
        if let Some(document) = self.read_archived(scope, revision).await? {
            return Ok(document);
        }

        let found = self.find(scope).await?;
        let in_force = found.followed().in_force().cloned();
        in_force.filter(|document| document.revision == revision).ok_or_else(|| {
            let available = match (found.revisions.first(), found.revisions.last()) {
                (Some(first), Some(last)) => format!("the history has revisions {first} to {last}"),
                _ => "there is no history".into(),
            };
            Error::NotFound(format!("{scope} has no revision {revision}; {available}"))
        })
    }

    /// The newest `limit` revisions, the newest first.
    ///
    /// # Errors
    /// [`Error::ZooKeeper`].
    pub async fn history(&self, scope: &Scope, limit: usize) -> Result<Vec<Document>> {
        let found = self.find(scope).await?;
        let in_force = found.followed().in_force().cloned();
        let mut documents: Vec<Document> =
            in_force.filter(|document| !found.revisions.contains(&document.revision)).into_iter().collect();
        for revision in found.revisions.iter().rev() {
            if documents.len() >= limit {
                break;
            }
            documents.extend(self.read_archived(scope, *revision).await?);
        }
        Ok(documents)
    }

    /// Lists the scopes of all documents, in order.
    ///
    /// # Errors
    /// [`Error::ZooKeeper`].
    pub async fn list(&self) -> Result<Vec<Scope>> {
        let mut scopes = Vec::new();
        for scope in [Scope::Cluster, Scope::Alerts] {
            scopes.extend(self.current(&scope).await?.map(|_| scope));
        }
        for kind in ["job", "shared"] {
            let names = self.children(&self.layout.config_kind(kind)).await?;
            scopes.extend(names.iter().filter_map(|name| Scope::parse(&format!("{kind}/{name}")).ok()));
        }
        scopes.sort();
        Ok(scopes)
    }

    async fn children(&self, path: &str) -> Result<Vec<String>> {
        let found = absent_is_none(self.zookeeper.children(path).await)?;
        Ok(found.map(|(names, _)| names).unwrap_or_default())
    }

    /// Writes the revision that `edit` asks for. Revisions in `pinned_revisions` stay in the history.
    ///
    /// # Errors
    /// The errors of [`plan`]; [`Error::Contended`]; [`Error::ZooKeeper`].
    pub async fn write(
        &self,
        scope: &Scope,
        edit: Edit,
        pinned_revisions: &BTreeSet<u64>,
    ) -> Result<WritePlan> {
        for _ in 0..MAX_WRITE_ATTEMPTS {
            self.sync().await?;
            let found = self.find(scope).await?;
            let planned = plan(scope, &found, edit.clone(), pinned_revisions)?;

            if found.current.is_none() || found.revisions.is_empty() {
                let document = self.layout.config(scope);
                let parent = document.rsplit_once('/').map_or("/", |(parent, _)| parent);
                self.zookeeper.create_all(parent).await?;
                self.zookeeper.create_all(&self.layout.config_history(scope)).await?;
            }

            match self.zookeeper.multi(self.build_transaction(scope, &planned)).await {
                Ok(_) => return Ok(planned),
                Err(ZkError::Multi { source, .. }) if is_race(&source) => {}
                Err(error) if error.is_outcome_unknown() => {
                    self.sync().await?;
                    let path = self.layout.config_revision(scope, planned.document.revision);
                    let written = absent_is_none(self.zookeeper.get(&path).await)?;
                    if written.is_some_and(|(text, _)| text == planned.text) {
                        return Ok(planned);
                    }
                }
                Err(error) => return Err(error.into()),
            }
        }
        Err(Error::Contended { scope: scope.to_string(), attempts: MAX_WRITE_ATTEMPTS })
    }

    fn build_transaction(&self, scope: &Scope, planned: &WritePlan) -> Multi {
        let path = self.layout.config(scope);
        let mut multi = match planned.version {
            None => Multi::new().create(&path, planned.text.clone(), CreateMode::Persistent),
            Some(version) => Multi::new().set(&path, planned.text.clone(), Some(version)),
        };
        for (revision, text) in &planned.archive {
            let path = self.layout.config_revision(scope, *revision);
            multi = multi.create(&path, text.clone(), CreateMode::Persistent);
        }
        for revision in &planned.delete {
            multi = multi.delete(&self.layout.config_revision(scope, *revision), None);
        }
        multi
    }
}
