//! The audit log (`audit.enable`): one line per change, with its user, under the log target `audit`. It has
//! the operations and fields of ZooKeeper's audit log.

use streamkeeper_keeper_database::tree::TxnResult;
use streamkeeper_keeper_database::txn::Txn;
use streamkeeper_zk_client::acl::{Acl, perms};
use streamkeeper_zk_client::proto::numbers::op;
use streamkeeper_zk_client::proto::{Code, CreateMode, Request};

use super::Connection;
use crate::access::user_of;

/// The operations and znodes of a request, for the audit log. They are captured when the request arrives, so
/// that a rejected write is also logged with its znode.
#[derive(Debug)]
pub(super) enum AuditRecord {
    /// A single write operation.
    One(Entry),
    /// The operations of a multi, with `None` for those that change nothing.
    Multi(Vec<Option<Entry>>),
}

/// One audited operation, with its znode.
#[derive(Debug)]
pub(super) struct Entry {
    operation: &'static str,
    znode: Option<Box<str>>,
    znode_type: Option<&'static str>,
    acl: Option<String>,
}

impl Entry {
    fn new(operation: &'static str, znode: &str) -> Entry {
        Entry { operation, znode: Some(znode.into()), znode_type: None, acl: None }
    }

    fn for_request(request: &Request) -> Option<Entry> {
        Some(match request {
            Request::Create(create) => {
                let znode_type = CreateMode::from_flags(create.flags).map(mode_name);
                Entry { znode_type, ..Entry::new("create", &create.path) }
            }
            Request::Delete { path, .. } | Request::DeleteContainer { path } => Entry::new("delete", path),
            Request::SetData { path, .. } => Entry::new("setData", path),
            Request::SetAcl { path, acl, .. } => {
                Entry { acl: Some(acls_text(acl)), ..Entry::new("setAcl", path) }
            }
            Request::Reconfig(_) => Entry { operation: "reconfig", znode: None, znode_type: None, acl: None },
            _ => return None,
        })
    }

    /// The entry for an ephemeral that is deleted with its session.
    pub(super) fn for_ephemeral(path: &str) -> Entry {
        Entry::new("ephemeralZNodeDeletionOnSessionCloseOrExpire", path)
    }

    /// Logs the entry. `znode` overrides the requested path, for example with a sequential znode's actual
    /// path.
    pub(super) fn write(
        &self,
        session_id: i64,
        connection: Option<&Connection>,
        znode: Option<&str>,
        err: i32,
    ) {
        let users: Vec<&str> = connection
            .map(|connection| connection.ids.iter().filter(|id| &*id.scheme != "ip").map(user_of).collect())
            .unwrap_or_default();
        let ip = connection.map(|connection| connection.peer.to_string()).unwrap_or_default();
        tracing::info!(
            target: "audit",
            session = format_args!("0x{session_id:x}"),
            user = %users.join(","),
            ip = %ip,
            operation = self.operation,
            znode = znode.or(self.znode.as_deref()),
            znode_type = self.znode_type,
            acl = self.acl.as_deref(),
            result = if err == 0 { "success" } else { "failure" },
            err,
        );
    }
}

impl AuditRecord {
    /// The record of a client request, or `None` if the request is not audited.
    pub(super) fn for_request(request: &Request) -> Option<AuditRecord> {
        match request {
            Request::Multi(parts) => Some(AuditRecord::Multi(parts.iter().map(Entry::for_request).collect())),
            request => Entry::for_request(request).map(AuditRecord::One),
        }
    }

    /// The record of a transaction that the server initiated.
    pub(super) fn for_server_txn(txn: &Txn) -> Option<AuditRecord> {
        match txn {
            Txn::Delete { path, .. } => Some(AuditRecord::One(Entry::new("delete", path))),
            _ => None,
        }
    }

    /// Logs the record. A successful multi gets one line per change, and a failed one a single line.
    pub(super) fn write(&self, session_id: i64, connection: Option<&Connection>, applied: &TxnResult) {
        match self {
            AuditRecord::One(entry) => {
                entry.write(session_id, connection, applied.path.as_deref(), applied.err);
            }
            AuditRecord::Multi(entries) => match error_code_of(applied) {
                Some(err) => {
                    let entry =
                        Entry { operation: "multiOperation", znode: None, znode_type: None, acl: None };
                    entry.write(session_id, connection, None, err);
                }
                None => {
                    for (entry, part) in entries.iter().zip(&applied.parts) {
                        if let Some(entry) = entry {
                            entry.write(session_id, connection, part.path.as_deref(), 0);
                        }
                    }
                }
            },
        }
    }
}

/// Returns the error code of a failed transaction. For a multi, this is the error of the operation that
/// failed, rather than that of a skipped operation.
fn error_code_of(applied: &TxnResult) -> Option<i32> {
    if applied.op != op::MULTI {
        return Some(applied.err).filter(|err| *err != 0);
    }
    let failures = || applied.parts.iter().map(|part| part.err).filter(|err| *err != 0);
    failures().find(|err| *err != Code::RuntimeInconsistency as i32).or_else(|| failures().next())
}

/// The name of a create mode in ZooKeeper's audit log.
fn mode_name(mode: CreateMode) -> &'static str {
    match (mode.ephemeral, mode.sequential, mode.container, mode.ttl) {
        (true, false, ..) => "ephemeral",
        (true, true, ..) => "ephemeral_sequential",
        (_, _, true, _) => "container",
        (_, false, _, true) => "persistent_with_ttl",
        (_, true, _, true) => "persistent_sequential_with_ttl",
        (_, false, ..) => "persistent",
        (_, true, ..) => "persistent_sequential",
    }
}

/// Formats an ACL like ZooKeeper's audit log, but with commas between the entries.
fn acls_text(acls: &[Acl]) -> String {
    let letters = [
        (perms::CREATE, 'c'),
        (perms::DELETE, 'd'),
        (perms::READ, 'r'),
        (perms::WRITE, 'w'),
        (perms::ADMIN, 'a'),
    ];
    let text = |acl: &Acl| {
        let granted: String =
            letters.iter().filter(|(bit, _)| acl.perms & bit != 0).map(|(_, letter)| letter).collect();
        format!("{}:{}:{granted}", acl.id.scheme, user_of(&acl.id))
    };
    acls.iter().map(text).collect::<Vec<_>>().join(",")
}

/// Logs the start or stop of the server.
pub(crate) fn audit_server(operation: &'static str, result: &'static str) {
    // The operating system user, if the environment names one.
    let user = std::env::var("USER").unwrap_or_default();
    tracing::info!(target: "audit", user = %user, operation, result);
}
