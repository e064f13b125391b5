//! TaskManager membership. Each TaskManager registers an ephemeral znode, and recreates it after its session
//! expires.
//!
//! Invariant: while a [`Registration`] is held and ZooKeeper is reachable, the znode exists and belongs to
//! the process's own session. An id belongs to one process, and is never reused.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use streamkeeper_diagnostics::warn;
use streamkeeper_zookeeper::{CreateMode, Error as ZkError, SpawnedTask, Stat, WatchMode, spawn};
use tokio::sync::watch;

use crate::cluster::Cluster;
use crate::document::{Versioned, decode, encode};
use crate::error::{Error, Result, absent_is_none};
use crate::follow::{SubtreeView, WatchedSubtree, follow};
use crate::layout::validate_name;

/// The registration of a TaskManager, stored at `taskmanagers/<id>`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct TaskManagerDocument {
    /// The process's id. It includes the incarnation, so it changes with each restart.
    pub id: String,
    /// The `host:port` on which the TaskManager accepts RPCs from the leader.
    pub rpc_address: String,
    /// The `host:port` on which the TaskManager accepts data connections from other TaskManagers.
    pub data_address: String,
    /// The number of task slots.
    pub slots: u32,
    /// When the process started, in milliseconds since the Unix epoch.
    #[serde(default)]
    pub started_ms: u64,
    /// Additional metadata, which the store does not interpret.
    #[serde(default, skip_serializing_if = "Value::is_null")]
    pub details: Value,
}

/// A TaskManager's registration, which is maintained in the background until this is dropped. The znode is
/// removed with the session, or by [`Registration::leave`].
#[derive(Debug)]
pub struct Registration {
    cluster: Cluster,
    path: String,
    document: watch::Sender<TaskManagerDocument>,
    registered: watch::Receiver<bool>,
    task: SpawnedTask,
}

impl Registration {
    /// Waits until the registration's znode exists, initially or after it was lost.
    ///
    /// # Errors
    /// [`Error::WatchEnded`] if the ZooKeeper client was closed.
    pub async fn registered(&mut self) -> Result<()> {
        let ended = |_| Error::WatchEnded {
            what: "the registration".into(),
            reason: "the ZooKeeper handle is closed".into(),
        };
        self.registered.wait_for(|registered| *registered).await.map(drop).map_err(ended)
    }

    /// Updates the registration's details. They are written as soon as ZooKeeper is reachable.
    pub fn describe(&self, details: Value) {
        self.document.send_if_modified(|document| {
            let is_new = document.details != details;
            document.details = details;
            is_new
        });
    }

    /// Deletes the registration, so that watchers need not wait for the session to expire.
    ///
    /// # Errors
    /// [`Error::ZooKeeper`]. The znode is then removed when the session ends.
    pub async fn leave(mut self) -> Result<()> {
        drop(self.task);
        // Wait for the task to stop, or it would recreate the znode.
        while self.registered.changed().await.is_ok() {}

        absent_is_none(self.cluster.zookeeper().delete(&self.path, None).await).map(drop)
    }
}

/// The next action that a registration requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// The znode is up to date.
    Nothing,
    /// The znode is missing.
    Create,
    /// The znode's content is outdated.
    Write,
    /// The znode belongs to an earlier session of this process, and must be deleted first.
    Replace,
    /// The znode belongs to another process, and must not be touched.
    Conflict,
}

/// Chooses the next step by comparing the znode's content and owning session (`found`) with this process's
/// document and session (`own`).
fn next_step(found: Option<(&[u8], i64)>, own: (&TaskManagerDocument, i64)) -> Step {
    let (own_document, own_session) = own;
    let Some((text, owner)) = found else { return Step::Create };
    let found = decode::<TaskManagerDocument>(text).ok();
    let identity =
        |document: &TaskManagerDocument| TaskManagerDocument { details: Value::Null, ..document.clone() };

    match found {
        Some(found) if owner == own_session && found == *own_document => Step::Nothing,
        _ if owner == own_session => Step::Write,
        // Replace a znode from an earlier session of this TaskManager. Only the identity must match, because
        // the details may have changed since.
        Some(found) if identity(&found) == identity(own_document) => Step::Replace,
        _ => Step::Conflict,
    }
}

impl Cluster {
    /// Registers a TaskManager, and keeps it registered. Returns at once.
    ///
    /// # Errors
    /// [`Error::InvalidName`], [`Error::InvalidDocument`], [`Error::ZooKeeper`].
    pub fn register_task_manager(&self, document: &TaskManagerDocument) -> Result<Registration> {
        const OPERATION: &str = "register the TaskManager";
        validate_name("TaskManager", &document.id)?;
        let path = self.layout().task_manager(&document.id);
        encode(&path, document)?;

        let mut watch = self.zookeeper().watch(&path, WatchMode::Node)?;
        let (sender, registered) = watch::channel(false);
        let (document, mut updates) = watch::channel(document.clone());
        let cluster = self.clone();
        let task_path = path.clone();

        let task = spawn(async move {
            let path = task_path;
            loop {
                tokio::select! {
                    event = watch.next() => if !matches!(event, Some(Ok(_))) { return },
                    Ok(()) = updates.changed() => {}
                }
                loop {
                    let document = updates.borrow_and_update().clone();
                    match register(&cluster, &path, &document, &sender).await {
                        Ok(()) => break cluster.has_succeeded(OPERATION),
                        Err(Error::ZooKeeper(ZkError::Closed)) => return,
                        Err(error @ Error::InvalidName { .. }) => {
                            break tracing::error!("cannot register the TaskManager: {error}");
                        }
                        Err(error) => tokio::time::sleep(cluster.has_failed(OPERATION, &error)).await,
                    }
                }
            }
        })?;
        Ok(Registration { cluster: self.clone(), path, document, registered, task })
    }

    /// Watches the registered TaskManagers.
    ///
    /// # Errors
    /// [`Error::ZooKeeper`], [`Error::WatchEnded`].
    pub async fn watch_task_managers(&self) -> Result<WatchedSubtree<TaskManagers>> {
        follow(self.zookeeper(), self.layout().task_managers(), WatchMode::Recursive, TaskManagers::default())
            .await
    }

    /// The ephemeral znodes of the live JobManagers and TaskManagers.
    pub(crate) async fn member_paths(&self) -> Result<Vec<String>> {
        let mut paths = Vec::new();
        for parent in [self.layout().latches(), self.layout().task_managers()] {
            match self.zookeeper().children(&parent).await {
                Ok((names, _)) => paths.extend(names.iter().map(|name| format!("{parent}/{name}"))),
                Err(ZkError::NoNode { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(paths)
    }
}

/// Ensures that the registration's znode exists, is up to date, and belongs to this session.
async fn register(
    cluster: &Cluster,
    path: &str,
    document: &TaskManagerDocument,
    registered: &watch::Sender<bool>,
) -> Result<()> {
    let zookeeper = cluster.zookeeper();
    let text = encode(path, document)?;
    loop {
        zookeeper.sync(path).await?;
        let found = match zookeeper.get(path).await {
            Ok(found) => Some(found),
            Err(ZkError::NoNode { .. }) => None,
            Err(error) => return Err(error.into()),
        };
        let found = found.as_ref().map(|(text, stat)| (text.as_slice(), stat.ephemeral_owner));

        let next = next_step(found, (document, zookeeper.status().session_id));
        let is_registered = matches!(next, Step::Nothing | Step::Write);
        registered.send_if_modified(|registered| std::mem::replace(registered, is_registered) != *registered);

        let result = match next {
            Step::Nothing => return Ok(()),
            Step::Create => zookeeper.create(path, text.clone(), CreateMode::Ephemeral).await.map(drop),
            Step::Write => zookeeper.set(path, text.clone(), None).await.map(drop),
            Step::Replace => zookeeper.delete(path, None).await,
            Step::Conflict => {
                let reason = "another process is registered with this id".to_owned();
                return Err(Error::InvalidName { what: "TaskManager".into(), name: path.into(), reason });
            }
        };
        match result {
            Ok(()) | Err(ZkError::NodeExists { .. }) => {}
            Err(ZkError::NoNode { .. }) => cluster.create_missing_znodes().await?,
            Err(error) => return Err(error.into()),
        }
    }
}

/// The registered TaskManagers, by id.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct TaskManagers {
    members: BTreeMap<String, Arc<Versioned<TaskManagerDocument>>>,
}

impl TaskManagers {
    /// Iterates over the TaskManagers in id order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &TaskManagerDocument)> {
        self.members.iter().map(|(id, member)| (id.as_str(), &member.value))
    }

    /// Looks up a TaskManager by id.
    pub fn get(&self, id: &str) -> Option<&TaskManagerDocument> {
        self.members.get(id).map(|member| &member.value)
    }

    /// The number of registered TaskManagers.
    pub fn len(&self) -> usize {
        self.members.len()
    }

    /// Whether no TaskManager is registered.
    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }
}

impl FromIterator<TaskManagerDocument> for TaskManagers {
    fn from_iter<T: IntoIterator<Item = TaskManagerDocument>>(documents: T) -> Self {
        let member =
            |value: TaskManagerDocument| (value.id.clone(), Arc::new(Versioned { value, version: 0 }));
        Self { members: documents.into_iter().map(member).collect() }
    }
}

impl SubtreeView for TaskManagers {
    fn observe(&mut self, path: &str, found: Option<(&[u8], &Stat)>) {
        if path.is_empty() || path.contains('/') {
            return;
        }
        let Some((text, stat)) = found else {
            self.members.remove(path);
            return;
        };

        match decode::<TaskManagerDocument>(text) {
            Ok(value) if value.id == path => {
                let member = Versioned { value, version: stat.version };
                self.members.insert(path.to_owned(), Arc::new(member));
            }
            Ok(value) => {
                warn!(NoEffect, "ignoring taskmanagers/{path}: its document has the id {}", value.id)
            }
            Err(reason) => warn!(NoEffect, "ignoring taskmanagers/{path}: {reason}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registration_replaces_own_stale_znode_but_not_that_of_another_process() {
        let task_manager = |id: &str, details: &str| TaskManagerDocument {
            id: id.into(),
            details: details.into(),
            ..TaskManagerDocument::default()
        };
        let text = |document| encode("p", &document).expect("short");
        let own = task_manager("own", "now");
        let before = text(task_manager("own", "before"));
        let other = text(task_manager("other", "now"));
        let same = text(own.clone());
        let own = (&own, 7);

        assert_eq!(next_step(None, own), Step::Create);
        assert_eq!(next_step(Some((&same, 7)), own), Step::Nothing);
        assert_eq!(next_step(Some((&before, 7)), own), Step::Write);
        assert_eq!(next_step(Some((&before, 6)), own), Step::Replace);
        assert_eq!(next_step(Some((&other, 6)), own), Step::Conflict);
        assert_eq!(next_step(Some((b"no document", 6)), own), Step::Conflict);
    }
}
