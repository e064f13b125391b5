//! Turns write requests into transactions, like ZooKeeper's `PrepRequestProcessor`.
//!
//! A request is validated against the tree as it will be after all earlier transactions are applied: the
//! current tree overlaid with the outstanding changes. Every write request gets a zxid and becomes a
//! transaction; a failed request becomes an error transaction.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use streamkeeper_keeper_database::digest;
use streamkeeper_keeper_database::owner::{self, Owner};
use streamkeeper_keeper_database::tree::Tree;
use streamkeeper_keeper_database::txn::{CreateKind, CreateTxn, Txn, TxnDigest, TxnHeader};
use streamkeeper_zk_client::acl::{Acls, Id, perms};
use streamkeeper_zk_client::path;
use streamkeeper_zk_client::proto::numbers::op;
use streamkeeper_zk_client::proto::{Code, CreateMode, CreateRequest, Request, StatPersisted};

use super::reconfig::CONFIG;
use crate::access::Access;

/// Maximum size of a transaction; a larger one is rejected with `BadArguments`. The log's own limit is twice
/// this. A transaction can be larger than its request, because `auth` in an ACL expands to all of the
/// client's identities.
const MAX_TXN_BYTES: usize = 128 << 20;
/// A `closeSession` transaction lists the session's ephemerals only if they fit into this size. Apache
/// ZooKeeper cannot read much larger transactions.
const MAX_CLOSE_SESSION_PATH_BYTES: usize = 1_000_000;

/// The state of a znode after the outstanding changes.
#[derive(Debug, Clone)]
struct OutstandingChange {
    zxid: i64,
    /// `None` if the znode is being deleted.
    node: Option<PendingNode>,
}

#[derive(Debug, Clone)]
struct PendingNode {
    stat: StatPersisted,
    children: u32,
    acls: Acls,
    data_bytes: i64,
    content_crc: u32,
}

/// The state against which a write request is validated, and the client that made the request.
#[derive(Clone, Copy)]
pub(super) struct WriteContext<'a> {
    pub tree: &'a Tree,
    pub access: &'a Access,
    /// The header of the resulting transaction. Its `client_id` is the client's session.
    pub header: &'a TxnHeader,
    /// The client's authenticated identities.
    pub ids: &'a [Id],
}

/// Settings that decide what is a valid request.
#[derive(Debug, Clone, Default)]
pub struct PrepOptions {
    /// Whether writes that exceed a hard quota are rejected (`enforceQuota`).
    pub enforce_quota: bool,
    /// Whether `reconfig` is enabled. A standalone server rejects it regardless.
    pub reconfig_enabled: bool,
    /// Whether transactions carry the tree's digest (`digest.enabled`).
    pub digest: bool,
    /// Whether `closeSession` lists the deleted ephemerals (`closeSessionTxn.enabled`).
    pub close_session_paths: bool,
}

/// The request preprocessor, with the outstanding changes and the last assigned zxid.
#[derive(Debug)]
pub(super) struct Prep {
    changes: HashMap<Arc<str>, OutstandingChange>,
    queue: VecDeque<(i64, Arc<str>)>,
    /// The entries that the current multi has replaced, for rolling it back.
    undo_log: Option<Vec<(Arc<str>, Option<OutstandingChange>)>>,
    last_zxid: i64,
    digest: i64,
    options: PrepOptions,
    /// The total number of outstanding changes that were queued, and the total number that were removed.
    pub(super) change_counts: (u64, u64),
}

impl Prep {
    /// Starts from `tree`, with no outstanding changes.
    pub(super) fn new(tree: &Tree, options: PrepOptions) -> Self {
        Prep {
            changes: HashMap::new(),
            queue: VecDeque::new(),
            undo_log: None,
            last_zxid: tree.last_zxid(),
            digest: tree.digest(),
            options,
            change_counts: (0, 0),
        }
    }

    /// The most recently assigned zxid.
    pub(super) fn last_zxid(&self) -> i64 {
        self.last_zxid
    }

    /// Ensures that the next zxid is greater than `zxid`.
    pub(super) fn skip_to(&mut self, zxid: i64) {
        self.last_zxid = self.last_zxid.max(zxid);
    }

    /// Assigns the next zxid, and returns the transaction's header.
    pub(super) fn next_header(&mut self, client_id: i64, cxid: i32, time_ms: i64) -> TxnHeader {
        self.last_zxid += 1;
        TxnHeader { client_id, cxid, zxid: self.last_zxid, time_ms }
    }

    /// The digest that the tree will have after all outstanding changes.
    pub(super) fn digest(&self) -> Option<TxnDigest> {
        self.options.digest.then_some(TxnDigest { version: digest::VERSION, tree_digest: self.digest })
    }

    /// Drops the outstanding changes up to `zxid`, which the tree now contains.
    pub(super) fn discard_applied(&mut self, zxid: i64) {
        while self.queue.front().is_some_and(|(change_zxid, _)| *change_zxid <= zxid) {
            self.change_counts.1 += 1;
            if let Some((change_zxid, path)) = self.queue.pop_front()
                && self.changes.get(&path).is_some_and(|pending| pending.zxid == change_zxid)
            {
                self.changes.remove(&path);
            }
        }
    }

    /// Turns a write request into a transaction.
    pub(super) fn prepare(&mut self, context: WriteContext, request: &Request) -> Result<Txn, Code> {
        match request {
            Request::Multi(parts) => self.prepare_multi(context, parts),
            request => self.prepare_single(context, request),
        }
    }

    fn prepare_multi(&mut self, context: WriteContext, parts: &[Request]) -> Result<Txn, Code> {
        let queued = self.queue.len();
        let digest = self.digest;
        self.undo_log = Some(Vec::new());

        let mut failed = false;
        let mut bytes = 0;
        let txns = parts
            .iter()
            .map(|part| {
                if failed || bytes > MAX_TXN_BYTES {
                    return Txn::Error(Code::RuntimeInconsistency as i32);
                }
                let txn = self.prepare_single(context, part).unwrap_or_else(|code| {
                    failed = true;
                    Txn::Error(code as i32)
                });
                bytes += txn.approximate_bytes();
                txn
            })
            .collect();

        let undo_log = self.undo_log.take().unwrap_or_default();
        if failed || bytes > MAX_TXN_BYTES {
            self.queue.truncate(queued);
            self.digest = digest;
            for (path, previous_change) in undo_log.into_iter().rev() {
                match previous_change {
                    Some(previous_change) => drop(self.changes.insert(path, previous_change)),
                    None => drop(self.changes.remove(&path)),
                }
            }
        }
        if bytes > MAX_TXN_BYTES { Err(Code::BadArguments) } else { Ok(Txn::Multi(txns)) }
    }

    fn prepare_single(&mut self, context: WriteContext, request: &Request) -> Result<Txn, Code> {
        let WriteContext { tree, access, header, ids } = context;
        match request {
            Request::Create(create) => self.create(context, create),
            Request::Delete { path, version } => {
                let parent_path = parent_of_deletable(path)?;
                let parent = self.find(tree, parent_path)?;
                access.check(&parent.acls, perms::DELETE, ids)?;
                let node = self.find(tree, path)?;
                next_version(node.stat.version, *version)?;
                if node.children > 0 {
                    return Err(Code::NotEmpty);
                }
                self.delete(tree, header.zxid, parent_path, path)?;
                Ok(Txn::Delete { path: (**path).into(), container: false })
            }
            Request::DeleteContainer { path } => {
                let parent_path = parent_of_deletable(path)?;
                // Apache lets any client delete a container. This server requires the DELETE permission.
                access.check(&self.find(tree, parent_path)?.acls, perms::DELETE, ids)?;
                let node = self.find(tree, path)?;
                if node.children > 0 {
                    return Err(Code::NotEmpty);
                }
                let owner = Owner::of(node.stat.ephemeral_owner, tree.extended_types());
                if matches!(owner, Owner::Session(_)) {
                    return Err(Code::BadVersion);
                }
                self.delete(tree, header.zxid, parent_path, path)?;
                Ok(Txn::Delete { path: (**path).into(), container: true })
            }
            Request::SetData { path, data, version } => {
                let mut node = self.find_valid(tree, path)?;
                access.check(&node.acls, perms::WRITE, ids)?;
                let bytes = data.map_or(0, |data| data.len() as i64);
                if self.options.enforce_quota {
                    tree.check_quota(path, bytes - node.data_bytes, 0)?;
                }
                let version = next_version(node.stat.version, *version)?;

                let digest_before = node_digest(path, &node);
                node.stat.version = version;
                node.stat.mtime = header.time_ms;
                node.stat.mzxid = header.zxid;
                node.data_bytes = bytes;
                node.content_crc = digest::content_crc(path, *data);
                self.record(header.zxid, path, digest_before, Some(node));
                Ok(Txn::SetData { path: (**path).into(), data: data.map(Box::from), version })
            }
            Request::SetAcl { path, acl, version } => {
                if !path::is_valid(path) {
                    return Err(Code::BadArguments);
                }
                let acls = access.fixup(acl, ids)?;
                let mut node = self.find(tree, path)?;
                access.check(&node.acls, perms::ADMIN, ids)?;
                let version = next_version(node.stat.aversion, *version)?;

                let digest_before = node_digest(path, &node);
                node.stat.aversion = version;
                node.acls = acls.clone();
                self.record(header.zxid, path, digest_before, Some(node));
                Ok(Txn::SetAcl { path: (**path).into(), acl: acls, version })
            }
            Request::Check { path, version } => {
                let node = self.find_valid(tree, path)?;
                access.check(&node.acls, perms::READ, ids)?;
                let version = next_version(node.stat.version, *version)?;
                Ok(Txn::Check { path: (**path).into(), version })
            }
            // Either not a write, or a nested multi, which the decoder rejects.
            _ => Err(Code::MarshallingError),
        }
    }

    /// Whether a znode has an outstanding change.
    pub(super) fn has_outstanding_change(&self, path: &str) -> bool {
        self.changes.contains_key(path)
    }

    /// Prepares the transaction that writes the new membership to `/zookeeper/config`.
    pub(super) fn reconfig(&mut self, context: WriteContext, members: &str) -> Result<Txn, Code> {
        let WriteContext { tree, access, header, ids } = context;
        let mut node = self.find(tree, CONFIG)?;
        access.check(&node.acls, perms::WRITE, ids)?;

        let digest_before = node_digest(CONFIG, &node);
        node.stat.version = -1;
        node.stat.mtime = header.time_ms;
        node.stat.mzxid = header.zxid;
        node.data_bytes = members.len() as i64;
        node.content_crc = digest::content_crc(CONFIG, Some(members.as_bytes()));
        self.record(header.zxid, CONFIG, digest_before, Some(node));
        Ok(Txn::Reconfig { path: CONFIG.into(), data: Some(members.as_bytes().into()), version: -1 })
    }

    fn create(&mut self, context: WriteContext, create: &CreateRequest) -> Result<Txn, Code> {
        let WriteContext { tree, access, header, ids } = context;
        let mode = CreateMode::from_flags(create.flags).ok_or(Code::BadArguments)?;
        if mode.ttl && !tree.extended_types() {
            return Err(Code::Unimplemented);
        }
        let ttl_owner = Owner::encode_ttl(create.ttl_ms);
        if mode.ttl != ttl_owner.is_some() && (mode.ttl || create.ttl_ms >= 0) {
            return Err(Code::BadArguments);
        }

        let requested_path = &*create.path;
        let (parent_path, _) = path::split(requested_path).ok_or(Code::BadArguments)?;
        if requested_path.contains('\0') {
            return Err(Code::BadArguments);
        }
        let acl = access.fixup(&create.acl, ids)?;
        let mut parent = self.find(tree, parent_path)?;
        access.check(&parent.acls, perms::CREATE, ids)?;

        let path = if mode.sequential {
            format!("{requested_path}{:010}", parent.stat.cversion).into()
        } else {
            create.path.clone()
        };
        if !path::is_valid(&path) {
            return Err(Code::BadArguments);
        }
        if self.find(tree, &path).is_ok() {
            return Err(Code::NodeExists);
        }
        if matches!(Owner::of(parent.stat.ephemeral_owner, tree.extended_types()), Owner::Session(_)) {
            return Err(Code::NoChildrenForEphemerals);
        }

        let data_bytes = create.data.map_or(0, |data| data.len() as i64);
        if self.options.enforce_quota {
            tree.check_quota(&path, data_bytes, 1)?;
        }

        let (kind, ephemeral_owner) = match create.op {
            op::CREATE_CONTAINER => (CreateKind::Container, owner::CONTAINER),
            op::CREATE_TTL => (CreateKind::Ttl(create.ttl_ms), ttl_owner.ok_or(Code::BadArguments)?),
            op::CREATE2 => (CreateKind::Plain2, if mode.ephemeral { header.client_id } else { 0 }),
            _ => (CreateKind::Plain, if mode.ephemeral { header.client_id } else { 0 }),
        };

        let digest_before = node_digest(parent_path, &parent);
        let parent_cversion = parent.stat.cversion.wrapping_add(1);
        parent.stat.cversion = parent_cversion;
        parent.stat.pzxid = header.zxid;
        parent.children += 1;
        self.record(header.zxid, parent_path, digest_before, Some(parent));

        let stat = StatPersisted {
            czxid: header.zxid,
            mzxid: header.zxid,
            pzxid: header.zxid,
            ctime: header.time_ms,
            mtime: header.time_ms,
            ephemeral_owner,
            ..Default::default()
        };
        let content_crc = digest::content_crc(&path, create.data);
        let node = PendingNode { stat, children: 0, acls: acl.clone(), data_bytes, content_crc };
        self.record(header.zxid, &path, 0, Some(node));

        Ok(Txn::Create(CreateTxn {
            kind,
            path: path.into(),
            data: create.data.map(Box::from),
            acl,
            ephemeral: mode.ephemeral,
            parent_cversion,
        }))
    }

    /// Prepares the close of a session, which deletes its ephemerals, including those not yet applied.
    pub(super) fn close_session(&mut self, tree: &Tree, header: &TxnHeader, session_id: i64) -> Txn {
        let mut paths: Vec<Arc<str>> = tree.ephemerals_of(session_id).into_iter().map(Arc::from).collect();
        let is_owned_by_session = |pending: &OutstandingChange| {
            pending.node.as_ref().is_some_and(|node| node.stat.ephemeral_owner == session_id)
        };
        paths.retain(|path| self.changes.get(path).is_none_or(is_owned_by_session));
        paths.extend(
            self.changes
                .iter()
                .filter(|(_, pending)| is_owned_by_session(pending))
                .map(|(path, _)| path.clone()),
        );
        paths.sort_unstable();
        paths.dedup();

        for path in &paths {
            if let Some((parent_path, _)) = path::split(path) {
                // This cannot fail: the ephemeral and its parent exist, and an ephemeral has no children.
                let _ = self.delete(tree, header.zxid, parent_path, path);
            }
        }

        let bytes: usize = paths.iter().map(|path| path.len() + 4).sum();
        let lists_paths = self.options.close_session_paths && bytes <= MAX_CLOSE_SESSION_PATH_BYTES;
        Txn::CloseSession {
            paths: lists_paths.then(|| paths.iter().map(|path| Box::from(&**path)).collect()),
        }
    }

    /// Records the deletion of `path` as an outstanding change.
    fn delete(&mut self, tree: &Tree, zxid: i64, parent_path: &str, path: &str) -> Result<(), Code> {
        let mut parent = self.find(tree, parent_path)?;
        let node = self.find(tree, path)?;
        let digest_before = node_digest(parent_path, &parent);
        parent.children -= 1;
        parent.stat.pzxid = zxid;
        self.record(zxid, parent_path, digest_before, Some(parent));
        self.record(zxid, path, node_digest(path, &node), None);
        Ok(())
    }

    /// Returns a znode's state after the outstanding changes.
    fn find(&self, tree: &Tree, path: &str) -> Result<PendingNode, Code> {
        let path = if path.is_empty() { "/" } else { path };
        if let Some(pending) = self.changes.get(path) {
            return pending.node.clone().ok_or(Code::NoNode);
        }
        let node = tree.get(path).ok_or(Code::NoNode)?;
        Ok(PendingNode {
            stat: *node.stat_persisted(),
            children: node.children_count(),
            acls: node.acls().clone(),
            data_bytes: node.data().map_or(0, |data| data.len() as i64),
            content_crc: node.content_crc(),
        })
    }

    fn find_valid(&self, tree: &Tree, path: &str) -> Result<PendingNode, Code> {
        if path::is_valid(path) { self.find(tree, path) } else { Err(Code::BadArguments) }
    }

    /// Records a znode's new state as an outstanding change, and updates the expected digest.
    fn record(&mut self, zxid: i64, path: &str, digest_before: i64, node: Option<PendingNode>) {
        let path: Arc<str> = if path.is_empty() { "/".into() } else { path.into() };
        let digest_after = node.as_ref().map_or(0, |node| node_digest(&path, node));
        self.digest = self.digest.wrapping_sub(digest_before).wrapping_add(digest_after);

        let previous_change = self.changes.insert(path.clone(), OutstandingChange { zxid, node });
        if let Some(undo_log) = &mut self.undo_log {
            undo_log.push((path.clone(), previous_change));
        }
        self.queue.push_back((zxid, path));
        self.change_counts.0 += 1;
    }
}

fn node_digest(path: &str, node: &PendingNode) -> i64 {
    digest::node_digest(path, node.content_crc, &node.stat)
}

/// Returns the parent path of a znode to delete. Rejects a malformed path, and the built-in znodes.
fn parent_of_deletable(path: &str) -> Result<&str, Code> {
    match path::split(path) {
        Some((parent, _)) if !path.contains('\0') && !is_built_in(path) => Ok(parent),
        _ => Err(Code::BadArguments),
    }
}

fn is_built_in(path: &str) -> bool {
    matches!(path, "/" | "/zookeeper" | "/zookeeper/quota" | "/zookeeper/config")
}

/// Checks `current` against `expected` (-1 matches any), and returns the next version. The next version is
/// never -1, because a client could not request that version exactly (ZOOKEEPER-4743).
fn next_version(current: i32, expected: i32) -> Result<i32, Code> {
    if expected != -1 && expected != current {
        return Err(Code::BadVersion);
    }
    match current.wrapping_add(1) {
        -1 => Ok(0),
        next => Ok(next),
    }
}
