//! Creates the znodes of a backup's tables, with their ACLs. An interrupted restore continues when it is repeated.

use std::collections::BTreeSet;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use streamkeeper_zk_client::acl::{Acl, Acls, Id, perms};
use streamkeeper_zookeeper::{Error as ZkError, Multi, ZooKeeper, block_on};

use super::{READ_BATCH_SIZE, SavedSubtree, SavedZnode};
use crate::jobmanager::backup::error::BackupResult;
use crate::jobmanager::backup::manifest::read_chunk;
use crate::jobmanager::handle::JobManagerHandle;

/// A transaction has several znodes only up to this size.
const MAX_MULTI_BYTES: usize = 128 << 10;

/// A subtree whose znodes are being created.
struct Restoration<'a> {
    saved: &'a SavedSubtree,
    zookeeper: ZooKeeper,
    /// The znodes, with their data.
    znodes: Vec<(SavedZnode, Vec<u8>)>,
}

fn parent_of(path: &str) -> &str {
    path.rsplit_once('/').map(|(parent, _)| parent).filter(|parent| !parent.is_empty()).unwrap_or("/")
}

/// The ACL of a restricted znode until its children exist. The table's user may lack the permission to create them.
fn temporary_acl(znode: &SavedZnode) -> Acls {
    let extra = Acl { perms: perms::CREATE | perms::ADMIN, id: Id::new("world", "anyone") };
    znode.acl().iter().cloned().chain([extra]).collect()
}

impl Restoration<'_> {
    /// Whether ZooKeeper still has the subtree that was saved. It is then newer than the backup.
    async fn has_survived(&self) -> Result<bool, ZkError> {
        let root = self.zookeeper.exists(&self.saved.subtree.path).await?;
        // The root znode is alike in all ensembles.
        Ok(root.is_some_and(|stat| stat.ctime != 0 && (stat.czxid, stat.ctime) == self.saved.creation))
    }

    /// Creates the missing znodes, and returns the paths of the existing ones that have other data.
    async fn create_znodes(&self, parents: &BTreeSet<&str>) -> Result<Vec<String>, ZkError> {
        let parent = parent_of(&self.saved.subtree.path);
        if self.zookeeper.exists(parent).await?.is_none() {
            self.zookeeper.create_all(parent).await?;
        }

        let mut conflicts = Vec::new();
        for znodes in self.znodes.chunks(READ_BATCH_SIZE) {
            let paths = znodes.iter().map(|(znode, _)| znode.path.clone()).collect();
            let mut multi = Multi::new();
            let mut multi_bytes = 0;
            for ((znode, data), existing) in znodes.iter().zip(self.zookeeper.get_many(paths).await?) {
                let bytes = Multi::operation_bytes(&znode.path, data.len());
                if multi_bytes + bytes > MAX_MULTI_BYTES {
                    self.zookeeper.multi(std::mem::take(&mut multi)).await?;
                    multi_bytes = 0;
                }
                multi_bytes += bytes;

                match existing {
                    None => {
                        let is_restricted_parent = !znode.acl.is_empty() && parents.contains(&*znode.path);
                        let acl = if is_restricted_parent { temporary_acl(znode) } else { znode.acl() };
                        multi = multi.create_with_acl(&znode.path, data.clone(), acl);
                    }
                    Some((existing, _)) if existing == *data => {}
                    // A client has created it only as the parent of another znode.
                    Some((existing, stat)) if existing.is_empty() && stat.version == 0 => {
                        multi = multi.set(&znode.path, data.clone(), Some(0));
                    }
                    Some(_) => conflicts.push(znode.path.clone()),
                }
            }
            self.zookeeper.multi(multi).await?;
        }
        Ok(conflicts)
    }

    /// Replaces the temporary ACLs. Returns the paths of the restricted znodes that existed with another ACL.
    async fn restrict_znodes(&self) -> Result<Vec<String>, ZkError> {
        let restricted =
            Vec::from_iter(self.znodes.iter().map(|(znode, _)| znode).filter(|znode| !znode.acl.is_empty()));
        let mut conflicts = Vec::new();
        for znodes in restricted.chunks(READ_BATCH_SIZE) {
            let paths = znodes.iter().map(|znode| znode.path.clone()).collect();
            for (znode, acl) in znodes.iter().zip(self.zookeeper.acl_many(paths).await?) {
                let acl = BTreeSet::from_iter(acl.unwrap_or_default());
                if acl == temporary_acl(znode).iter().cloned().collect() {
                    self.zookeeper.set_acl(&znode.path, znode.acl()).await?;
                } else if acl.iter().any(|entry| entry.id.is_anyone() && !znode.acl().contains(entry)) {
                    conflicts.push(znode.path.clone());
                }
            }
        }
        Ok(conflicts)
    }
}

fn describe_conflicts(paths: &[String], difference: &str) -> Option<String> {
    let first = paths.first()?;
    let others = if paths.len() > 1 { format!(" and {} more", paths.len() - 1) } else { String::new() };
    Some(format!("the znode {first}{others} already existed with {difference}, which the restore has kept"))
}

impl JobManagerHandle {
    /// Creates the missing znodes of the backup in `directory`, and returns the warnings.
    pub(in crate::jobmanager::backup) fn restore_table_znodes(
        &self,
        subtrees: &[SavedSubtree],
        directory: &Path,
    ) -> BackupResult<Vec<String>> {
        let mut warnings = Vec::new();
        let mut restorations = Vec::new();
        for saved in subtrees {
            let restoration = self.prepare_restoration(saved, directory)?;
            if block_on(restoration.has_survived()).map_err(|error| saved.subtree.error(error))? {
                let path = &saved.subtree.path;
                warnings.push(format!(
                    "ZooKeeper still has the znodes at {path}, so the restore leaves them as they are"
                ));
            } else {
                restorations.push(restoration);
            }
        }

        // One table's znode can be the parent of another's, so the ACLs come last.
        let znodes = restorations.iter().flat_map(|restoration| &restoration.znodes);
        let ancestors =
            znodes.flat_map(|(znode, _)| znode.path.match_indices('/').map(|(end, _)| &znode.path[..end]));
        let parents = BTreeSet::from_iter(ancestors);
        for restoration in &restorations {
            let conflicts = block_on(restoration.create_znodes(&parents));
            let conflicts = conflicts.map_err(|error| restoration.saved.subtree.error(error))?;
            warnings.extend(describe_conflicts(&conflicts, "other data"));
        }
        for restoration in &restorations {
            let conflicts = block_on(restoration.restrict_znodes());
            let conflicts = conflicts.map_err(|error| restoration.saved.subtree.error(error))?;
            warnings.extend(describe_conflicts(&conflicts, "a more permissive ACL"));
        }
        Ok(warnings)
    }

    fn prepare_restoration<'a>(
        &self,
        saved: &'a SavedSubtree,
        directory: &Path,
    ) -> BackupResult<Restoration<'a>> {
        let subtree = &saved.subtree;
        let listed: Vec<SavedZnode> = serde_json::from_slice(&read_chunk(directory, &saved.file)?)
            .map_err(|error| subtree.error(error))?;
        let mut znodes = Vec::new();
        for mut znode in listed {
            let data =
                STANDARD.decode(std::mem::take(&mut znode.data)).map_err(|error| subtree.error(error))?;
            znodes.push((znode, data));
        }

        let zookeeper = block_on(ZooKeeper::connect(self.session_options(subtree)?));
        Ok(Restoration { saved, zookeeper: zookeeper.map_err(|error| subtree.error(error))?, znodes })
    }
}
