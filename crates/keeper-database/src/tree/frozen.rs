//! Point-in-time copies of the tree, which another thread writes to a snapshot while the tree keeps changing,
//! and the loading of a tree from a snapshot.

use std::collections::HashMap;

use super::acl_cache::{self, AclCache};
use super::nodes::{Nodes, Slab};
use super::{NodeRef, Tree};
use streamkeeper_zk_client::acl::{Acls, OPEN_ACL_UNSAFE};
use streamkeeper_zk_client::proto::StatPersisted;

/// All znodes as of one transaction.
#[derive(Debug, Clone)]
pub struct FrozenTree {
    slab: Slab,
    acls: AclCache,
    digest: i64,
    zxid: i64,
    len: usize,
}

impl FrozenTree {
    pub(super) fn new(tree: &Tree) -> Self {
        FrozenTree {
            slab: tree.nodes.slab().clone(),
            acls: tree.acls.clone(),
            digest: tree.digest,
            zxid: tree.last_zxid,
            len: tree.len(),
        }
    }

    /// The zxid of the newest transaction in the tree.
    pub fn zxid(&self) -> i64 {
        self.zxid
    }

    /// The tree's digest.
    pub(crate) fn digest(&self) -> i64 {
        self.digest
    }

    /// Number of znodes.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether the tree has no znodes.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The ACLs and their numbers.
    pub(crate) fn acls(&self) -> impl Iterator<Item = (i64, &Acls)> {
        self.acls.iter()
    }

    /// All znodes, parents before children, as path (empty for the root), data, ACL number and stat.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = (&str, Option<&[u8]>, i64, &StatPersisted)> {
        self.slab.subtree(Nodes::ROOT).map(|id| {
            let node = &self.slab[id];
            let path = if &*node.path == "/" { "" } else { &*node.path };
            (path, node.data.as_deref(), acl_cache::snapshot_number(node.acl), &node.stat)
        })
    }
}

/// Why a snapshot's contents do not form a valid tree.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum LoadError {
    /// A znode precedes its parent, or has none.
    #[error("znode {0:?} has no parent")]
    NoParent(String),
    /// A znode occurs twice.
    #[error("duplicate znode {0:?}")]
    Twice(String),
    /// A znode refers to an undefined ACL number.
    #[error("znode {0:?} has an undefined access control list {1}")]
    NoAcl(String, i64),
    /// There is no root.
    #[error("there is no root znode")]
    NoRoot,
}

/// Builds a tree from a snapshot's contents.
#[derive(Debug)]
pub(crate) struct Loader {
    tree: Tree,
    acls: HashMap<i64, Acls>,
}

impl Loader {
    /// Starts with an empty tree.
    pub(crate) fn new(extended_types: bool) -> Self {
        let acls = HashMap::from([(-1, OPEN_ACL_UNSAFE.clone())]);
        Loader { tree: Tree::empty(extended_types), acls }
    }

    /// Defines an ACL.
    pub(crate) fn acl(&mut self, number: i64, acls: Acls) {
        self.acls.insert(number, acls);
    }

    /// Adds a znode; the root comes first, with the empty path.
    pub(crate) fn node(
        &mut self,
        path: &str,
        data: Option<&[u8]>,
        acl: i64,
        stat: StatPersisted,
    ) -> Result<(), LoadError> {
        let acls = self.acls.get(&acl).ok_or_else(|| LoadError::NoAcl(path.into(), acl))?;
        if self.tree.get(path).is_some() {
            return Err(LoadError::Twice(path.into()));
        }
        match path.rsplit_once('/') {
            Some((parent, name)) if !name.is_empty() && self.tree.get(parent).is_some() => {}
            None if path.is_empty() => {}
            _ => return Err(LoadError::NoParent(path.into())),
        }

        let acl = self.tree.acls.add(acls);
        self.tree.insert(if path.is_empty() { "/" } else { path }, data.map(Box::from), acl, stat);
        Ok(())
    }

    /// Returns the tree as of transaction `zxid`. Quota usage is recomputed, as in ZooKeeper.
    pub(crate) fn finish(mut self, zxid: i64) -> Result<Tree, LoadError> {
        if self.tree.is_empty() {
            return Err(LoadError::NoRoot);
        }
        self.tree.last_zxid = zxid;
        self.tree.load_quotas();
        Ok(self.tree)
    }
}

impl<'a> NodeRef<'a> {
    /// The znode and its descendants, parents first.
    pub fn subtree(self) -> impl Iterator<Item = NodeRef<'a>> {
        let tree = self.tree;
        tree.nodes.subtree(self.id).map(move |id| NodeRef { tree, id })
    }
}
