//! Applies transactions to the tree idempotently: reapplying a change that is already present yields the same
//! state as applying it once.

use super::Tree;
use super::quota;
use crate::owner::{self, Owner};
use crate::txn::{CreateKind, CreateTxn, Txn, TxnHeader};
use streamkeeper_zk_client::acl::Acls;
use streamkeeper_zk_client::proto::numbers::op;
use streamkeeper_zk_client::proto::{Code, EventType, Stat, StatPersisted};

/// A transaction's change to a znode, which triggers watches.
#[derive(Debug, Clone, Copy)]
pub struct Change<'a> {
    /// The type of the watch event.
    pub event: EventType,
    /// The znode.
    pub path: &'a str,
    /// The znode's ACL. Clients without read permission are not notified.
    pub acls: &'a Acls,
    /// The length of the data that the transaction wrote to the znode.
    pub data_bytes: usize,
}

/// The result of applying a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TxnResult {
    /// The transaction's opcode, which determines the response format.
    pub op: i32,
    /// A [`Code`].
    pub err: i32,
    /// The affected znode.
    pub path: Option<Box<str>>,
    /// The znode's stat after the transaction.
    pub stat: Option<Stat>,
    /// The result of each operation of a multi.
    pub parts: Vec<TxnResult>,
}

impl TxnResult {
    fn new(op: i32, result: Result<(Option<Box<str>>, Option<Stat>), Code>) -> Self {
        let (err, (path, stat)) = match result {
            Ok(path_and_stat) => (0, path_and_stat),
            Err(code) => (code as i32, (None, None)),
        };
        TxnResult { op, err, path, stat, parts: Vec::new() }
    }
}

impl Tree {
    /// Applies a transaction, and calls `changes` for each znode change, in order.
    pub fn apply(&mut self, header: &TxnHeader, txn: Txn, mut changes: impl FnMut(Change)) -> TxnResult {
        let applied = match txn {
            Txn::Multi(parts) => self.apply_multi(header, parts, &mut changes),
            txn => self.apply_one(header, txn, &mut changes),
        };
        self.last_zxid = self.last_zxid.max(header.zxid);
        applied
    }

    fn apply_multi(
        &mut self,
        header: &TxnHeader,
        parts: Vec<Txn>,
        changes: &mut impl FnMut(Change),
    ) -> TxnResult {
        let failed_at = parts.iter().position(|part| matches!(part, Txn::Error(_)));
        let mut applied = TxnResult::new(op::MULTI, Ok((None, None)));
        for (index, part) in parts.into_iter().enumerate() {
            let part = match failed_at {
                Some(failed_at) if index < failed_at => Txn::Error(Code::Ok as i32),
                Some(failed_at) if index > failed_at => Txn::Error(Code::RuntimeInconsistency as i32),
                _ => part,
            };
            let part = self.apply_one(header, part, changes);
            if applied.err == 0 {
                applied.err = part.err;
            }
            applied.parts.push(part);
        }
        applied
    }

    fn apply_one(&mut self, header: &TxnHeader, txn: Txn, changes: &mut impl FnMut(Change)) -> TxnResult {
        let op = txn.op();
        let result = match txn {
            Txn::Create(create) => self.create(header, create, changes),
            Txn::Delete { path, .. } => self.delete(header.zxid, &path, changes).map(|()| (Some(path), None)),
            Txn::SetData { path, data, version } | Txn::Reconfig { path, data, version } => {
                self.set_data(header, &path, data, version, changes).map(|stat| (Some(path), Some(stat)))
            }
            Txn::SetAcl { path, acl, version } => {
                self.set_acl(&path, &acl, version).map(|stat| (Some(path), Some(stat)))
            }
            Txn::Check { path, .. } => Ok((Some(path), None)),
            Txn::CreateSession { .. } => Ok((None, None)),
            Txn::CloseSession { paths } => {
                self.close_session(header, paths.unwrap_or_default(), changes);
                Ok((None, None))
            }
            Txn::Error(err) => return TxnResult { err, ..TxnResult::new(op, Ok((None, None))) },
            // The decoder rejects a nested multi.
            Txn::Multi(_) => Err(Code::MarshallingError),
        };
        TxnResult::new(op, result)
    }

    fn create(
        &mut self,
        header: &TxnHeader,
        create: CreateTxn,
        changes: &mut impl FnMut(Change),
    ) -> Result<(Option<Box<str>>, Option<Stat>), Code> {
        let CreateTxn { kind, path, data, acl, ephemeral, parent_cversion } = create;
        let (parent_path, name) = path.rsplit_once('/').ok_or(Code::BadArguments)?;
        let parent = self.nodes.find(parent_path).ok_or(Code::NoNode)?;
        let parent_cversion = match parent_cversion {
            -1 => self.nodes[parent].stat.cversion.wrapping_add(1),
            version => version,
        };

        // Only ever increase the parent's `cversion`, because a fuzzy snapshot may already hold a later one.
        let advance_cversion = |stat: &mut StatPersisted| {
            if parent_cversion > stat.cversion {
                stat.cversion = parent_cversion;
                stat.pzxid = header.zxid;
            }
        };
        if let Some(existing) = self.nodes.find(&path) {
            let acl = self.acls.add(&acl);
            let old_acl = std::mem::replace(&mut self.nodes.get_mut(existing).acl, acl);
            self.acls.remove(old_acl);
            self.update_stat(parent, advance_cversion);
            return Err(Code::NodeExists);
        }

        let ephemeral_owner = match kind {
            CreateKind::Container => owner::CONTAINER,
            CreateKind::Ttl(ttl_ms) => Owner::encode_ttl(ttl_ms).ok_or(Code::BadArguments)?,
            CreateKind::Plain | CreateKind::Plain2 if ephemeral => header.client_id,
            CreateKind::Plain | CreateKind::Plain2 => 0,
        };
        let stat = StatPersisted {
            czxid: header.zxid,
            mzxid: header.zxid,
            ctime: header.time_ms,
            mtime: header.time_ms,
            pzxid: header.zxid,
            ephemeral_owner,
            ..Default::default()
        };

        self.update_stat(parent, advance_cversion);
        let bytes = data.as_ref().map_or(0, |data| data.len() as i64);
        let acl_number = self.acls.add(&acl);
        let id = self.insert(&path, data, acl_number, stat);
        self.on_quota_node_created(parent_path, name);
        self.add_quota_usage(&path, bytes, 1);

        let data_bytes = bytes as usize;
        changes(Change { event: EventType::NodeCreated, path: &path, acls: &acl, data_bytes });
        changes(Change {
            event: EventType::NodeChildrenChanged,
            path: &self.nodes[parent].path,
            acls: self.acls.get(self.nodes[parent].acl),
            data_bytes: 0,
        });
        let stat = super::NodeRef { tree: self, id }.stat();
        Ok((Some(path), Some(stat)))
    }

    fn delete(&mut self, zxid: i64, path: &str, changes: &mut impl FnMut(Change)) -> Result<(), Code> {
        let (parent_path, name) = path.rsplit_once('/').ok_or(Code::BadArguments)?;
        let parent = self.nodes.find(parent_path).ok_or(Code::NoNode)?;
        self.update_stat(parent, |stat| stat.pzxid = stat.pzxid.max(zxid));
        let id = self.nodes.find(path).ok_or(Code::NoNode)?;
        if self.nodes[id].children > 0 {
            return Err(Code::NotEmpty);
        }

        let node = self.remove(id);
        let acls = self.acls.get(node.acl).clone();
        self.acls.remove(node.acl);
        if name == quota::LIMIT_NODE
            && let Some(subject_path) = quota::quota_subject_path(parent_path)
        {
            self.quotas.remove(subject_path);
        }
        self.add_quota_usage(path, -node.data.as_ref().map_or(0, |data| data.len() as i64), -1);

        changes(Change { event: EventType::NodeDeleted, path, acls: &acls, data_bytes: 0 });
        changes(Change {
            event: EventType::NodeChildrenChanged,
            path: &self.nodes[parent].path,
            acls: self.acls.get(self.nodes[parent].acl),
            data_bytes: 0,
        });
        Ok(())
    }

    fn set_data(
        &mut self,
        header: &TxnHeader,
        path: &str,
        data: Option<Box<[u8]>>,
        version: i32,
        changes: &mut impl FnMut(Change),
    ) -> Result<Stat, Code> {
        let id = self.nodes.find(path).ok_or(Code::NoNode)?;
        let length = |data: &Option<Box<[u8]>>| data.as_ref().map_or(0, |data| data.len() as i64);
        let data_bytes = length(&data);
        let bytes_delta = data_bytes - length(&self.nodes[id].data);

        self.update_data(id, data);
        self.update_stat(id, |stat| {
            stat.mtime = header.time_ms;
            stat.mzxid = header.zxid;
            stat.version = version;
        });
        self.add_quota_usage(path, bytes_delta, 0);

        let node = super::NodeRef { tree: self, id };
        changes(Change {
            event: EventType::NodeDataChanged,
            path: node.path(),
            acls: node.acls(),
            data_bytes: data_bytes as usize,
        });
        Ok(node.stat())
    }

    fn set_acl(&mut self, path: &str, acl: &Acls, version: i32) -> Result<Stat, Code> {
        let id = self.nodes.find(path).ok_or(Code::NoNode)?;
        let acl_number = self.acls.add(acl);
        let old_acl = std::mem::replace(&mut self.nodes.get_mut(id).acl, acl_number);
        self.acls.remove(old_acl);
        self.update_stat(id, |stat| stat.aversion = version);
        Ok(super::NodeRef { tree: self, id }.stat())
    }

    /// Deletes the `listed` znodes, and then the session's other ephemerals, because some logs list none.
    fn close_session(&mut self, header: &TxnHeader, listed: Vec<Box<str>>, changes: &mut impl FnMut(Change)) {
        for path in listed {
            // Ignore errors: in a replay over a fuzzy snapshot, the znode may already be deleted.
            let _ = self.delete(header.zxid, &path, changes);
        }
        let unlisted: Vec<Box<str>> =
            self.ephemerals_of(header.client_id).into_iter().map(Box::from).collect();
        for path in unlisted {
            let _ = self.delete(header.zxid, &path, changes);
        }
    }
}
