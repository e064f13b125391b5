//! Client requests, decoded by borrowing from their frames.

use std::borrow::Cow;

use super::MultiHeader;
use crate::acl::{Acls, read_acls};
use crate::jute::{JuteError, Reader, Result, Write, length_as_int};
use crate::proto::numbers::op;

/// The decoded flags of a create request, as in ZooKeeper's `CreateMode`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct CreateMode {
    pub ephemeral: bool,
    pub sequential: bool,
    pub container: bool,
    pub ttl: bool,
}

impl CreateMode {
    /// Decodes a create request's flags. Returns `None` for flags that ZooKeeper does not know.
    pub fn from_flags(flags: i32) -> Option<Self> {
        let (ephemeral, sequential, container, ttl) = match flags {
            0 => (false, false, false, false),
            1 => (true, false, false, false),
            2 => (false, true, false, false),
            3 => (true, true, false, false),
            4 => (false, false, true, false),
            5 => (false, false, false, true),
            6 => (false, true, false, true),
            _ => return None,
        };
        Some(CreateMode { ephemeral, sequential, container, ttl })
    }
}

/// A `create`, `create2`, `createContainer` or `createTTL` request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreateRequest<'a> {
    /// One of `CREATE`, `CREATE2`, `CREATE_CONTAINER`, `CREATE_TTL`.
    pub op: i32,
    /// The znode's path, or the path prefix of a sequential znode.
    pub path: Cow<'a, str>,
    /// The znode's data.
    pub data: Option<&'a [u8]>,
    /// The znode's ACL.
    pub acl: Acls,
    /// The encoded [`CreateMode`].
    pub flags: i32,
    /// The time to live in ms for `CREATE_TTL`, and -1 otherwise.
    pub ttl_ms: i64,
}

/// A `reconfig` request: either a complete new membership, or lists of joining and leaving servers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reconfiguration<'a> {
    /// The joining servers, as comma-separated `server.N=…` entries.
    pub joining: Option<Cow<'a, str>>,
    /// The comma-separated ids of the leaving servers.
    pub leaving: Option<Cow<'a, str>>,
    /// The complete new membership, separated by commas or line breaks.
    pub members: Option<Cow<'a, str>>,
    /// The expected version of the current configuration, or -1 for any.
    pub version: i64,
}

impl Default for Reconfiguration<'_> {
    fn default() -> Self {
        Reconfiguration { joining: None, leaving: None, members: None, version: -1 }
    }
}

/// A request's body.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Request<'a> {
    Create(CreateRequest<'a>),
    Delete {
        path: Cow<'a, str>,
        version: i32,
    },
    DeleteContainer {
        path: Cow<'a, str>,
    },
    SetData {
        path: Cow<'a, str>,
        data: Option<&'a [u8]>,
        version: i32,
    },
    SetAcl {
        path: Cow<'a, str>,
        acl: Acls,
        version: i32,
    },
    Check {
        path: Cow<'a, str>,
        version: i32,
    },
    Multi(Vec<Request<'a>>),
    Reconfig(Reconfiguration<'a>),
    CloseSession,
    Exists {
        path: Cow<'a, str>,
        watch: bool,
    },
    GetData {
        path: Cow<'a, str>,
        watch: bool,
    },
    GetAcl {
        path: Cow<'a, str>,
    },
    /// Lists a znode's children. `with_stat` selects `getChildren2`.
    GetChildren {
        path: Cow<'a, str>,
        watch: bool,
        with_stat: bool,
    },
    GetAllChildrenNumber {
        path: Cow<'a, str>,
    },
    GetEphemerals {
        prefix: Option<Cow<'a, str>>,
    },
    MultiRead(Vec<Request<'a>>),
    Sync {
        path: Cow<'a, str>,
    },
    Ping,
    SetWatches(SetWatches<'a>),
    AddWatch {
        path: Cow<'a, str>,
        mode: i32,
    },
    CheckWatches {
        path: Cow<'a, str>,
        kind: i32,
    },
    RemoveWatches {
        path: Cow<'a, str>,
        kind: i32,
    },
    WhoAmI,
    Auth {
        scheme: Cow<'a, str>,
        auth: &'a [u8],
    },
    Sasl {
        token: &'a [u8],
    },
}

/// The watches that a client had when it lost its connection.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[allow(missing_docs)]
pub struct SetWatches<'a> {
    /// The newest zxid that the client has seen. Later changes trigger the watches immediately.
    pub relative_zxid: i64,
    pub data: Vec<Cow<'a, str>>,
    pub exist: Vec<Cow<'a, str>>,
    pub child: Vec<Cow<'a, str>>,
    pub persistent: Vec<Cow<'a, str>>,
    pub persistent_recursive: Vec<Cow<'a, str>>,
}

impl<'a> Request<'a> {
    /// Reads the body of a request of type `op`; `None` for a type that ZooKeeper does not know.
    pub fn read(op: i32, reader: &mut Reader<'a>) -> Result<Option<Self>> {
        Ok(Some(match op {
            op::CREATE | op::CREATE2 | op::CREATE_CONTAINER | op::CREATE_TTL => {
                Request::Create(CreateRequest {
                    op,
                    path: reader.string()?,
                    data: reader.buffer()?,
                    acl: read_acls(reader)?,
                    flags: reader.int()?,
                    ttl_ms: if op == op::CREATE_TTL { reader.long()? } else { -1 },
                })
            }
            op::DELETE => Request::Delete { path: reader.string()?, version: reader.int()? },
            op::DELETE_CONTAINER => Request::DeleteContainer { path: reader.string()? },
            op::SET_DATA => {
                Request::SetData { path: reader.string()?, data: reader.buffer()?, version: reader.int()? }
            }
            op::SET_ACL => {
                Request::SetAcl { path: reader.string()?, acl: read_acls(reader)?, version: reader.int()? }
            }
            op::CHECK => Request::Check { path: reader.string()?, version: reader.int()? },
            op::MULTI => Request::Multi(read_multi(reader, |op| {
                matches!(
                    op,
                    op::CREATE
                        | op::CREATE2
                        | op::CREATE_CONTAINER
                        | op::CREATE_TTL
                        | op::DELETE
                        | op::SET_DATA
                        | op::CHECK
                )
            })?),
            op::MULTI_READ => {
                Request::MultiRead(read_multi(reader, |op| matches!(op, op::GET_DATA | op::GET_CHILDREN))?)
            }
            op::RECONFIG => {
                let joining = reader.string_or_null()?;
                let leaving = reader.string_or_null()?;
                let members = reader.string_or_null()?;
                let version = reader.long()?;
                Request::Reconfig(Reconfiguration { joining, leaving, members, version })
            }
            op::CLOSE_SESSION => Request::CloseSession,
            op::EXISTS => Request::Exists { path: reader.string()?, watch: reader.boolean()? },
            op::GET_DATA => Request::GetData { path: reader.string()?, watch: reader.boolean()? },
            op::GET_ACL => Request::GetAcl { path: reader.string()? },
            op::GET_CHILDREN | op::GET_CHILDREN2 => Request::GetChildren {
                path: reader.string()?,
                watch: reader.boolean()?,
                with_stat: op == op::GET_CHILDREN2,
            },
            op::GET_ALL_CHILDREN_NUMBER => Request::GetAllChildrenNumber { path: reader.string()? },
            op::GET_EPHEMERALS => Request::GetEphemerals { prefix: reader.string_or_null()? },
            op::SYNC => Request::Sync { path: reader.string()? },
            op::PING => Request::Ping,
            op::SET_WATCHES | op::SET_WATCHES2 => {
                let relative_zxid = reader.long()?;
                let data = reader.strings()?;
                let exist = reader.strings()?;
                let child = reader.strings()?;
                let (persistent, persistent_recursive) = match op {
                    op::SET_WATCHES => (Vec::new(), Vec::new()),
                    _ => (reader.strings()?, reader.strings()?),
                };
                Request::SetWatches(SetWatches {
                    relative_zxid,
                    data,
                    exist,
                    child,
                    persistent,
                    persistent_recursive,
                })
            }
            op::ADD_WATCH => Request::AddWatch { path: reader.string()?, mode: reader.int()? },
            op::CHECK_WATCHES => Request::CheckWatches { path: reader.string()?, kind: reader.int()? },
            op::REMOVE_WATCHES => Request::RemoveWatches { path: reader.string()?, kind: reader.int()? },
            op::WHO_AM_I => Request::WhoAmI,
            op::AUTH => {
                reader.int()?;
                Request::Auth { scheme: reader.string()?, auth: reader.buffer()?.unwrap_or_default() }
            }
            op::SASL => Request::Sasl { token: reader.buffer()?.unwrap_or_default() },
            _ => return Ok(None),
        }))
    }

    /// Appends the body to a frame.
    pub fn write(&self, out: &mut Vec<u8>) {
        match self {
            Request::Create(create) => {
                out.string(&create.path);
                out.buffer(create.data);
                crate::acl::write_acls(&create.acl, out);
                out.int(create.flags);
                if create.op == op::CREATE_TTL {
                    out.long(create.ttl_ms);
                }
            }
            Request::Delete { path, version } | Request::Check { path, version } => {
                out.string(path);
                out.int(*version);
            }
            Request::DeleteContainer { path }
            | Request::GetAcl { path }
            | Request::GetAllChildrenNumber { path }
            | Request::Sync { path } => out.string(path),
            Request::SetData { path, data, version } => {
                out.string(path);
                out.buffer(*data);
                out.int(*version);
            }
            Request::SetAcl { path, acl, version } => {
                out.string(path);
                crate::acl::write_acls(acl, out);
                out.int(*version);
            }
            Request::Multi(parts) | Request::MultiRead(parts) => {
                for part in parts {
                    MultiHeader { op: part.op(), done: false, err: -1 }.write(out);
                    part.write(out);
                }
                MultiHeader::END.write(out);
            }
            Request::Reconfig(Reconfiguration { joining, leaving, members, version }) => {
                for servers in [joining, leaving, members] {
                    out.buffer(servers.as_deref().map(str::as_bytes));
                }
                out.long(*version);
            }
            Request::CloseSession | Request::Ping | Request::WhoAmI => {}
            Request::Exists { path, watch }
            | Request::GetData { path, watch }
            | Request::GetChildren { path, watch, .. } => {
                out.string(path);
                out.boolean(*watch);
            }
            Request::GetEphemerals { prefix } => out.buffer(prefix.as_deref().map(str::as_bytes)),
            Request::SetWatches(watches) => {
                out.long(watches.relative_zxid);
                for paths in [
                    &watches.data,
                    &watches.exist,
                    &watches.child,
                    &watches.persistent,
                    &watches.persistent_recursive,
                ] {
                    out.int(length_as_int(paths.len()));
                    for path in paths {
                        out.string(path);
                    }
                }
            }
            Request::AddWatch { path, mode: kind }
            | Request::CheckWatches { path, kind }
            | Request::RemoveWatches { path, kind } => {
                out.string(path);
                out.int(*kind);
            }
            Request::Auth { scheme, auth } => {
                out.int(0);
                out.string(scheme);
                out.buffer(Some(auth));
            }
            Request::Sasl { token } => out.buffer(Some(token)),
        }
    }

    /// The request's opcode. [`Request::SetWatches`] is always sent as `setWatches2`.
    #[inline]
    pub fn op(&self) -> i32 {
        match self {
            Request::Create(create) => create.op,
            Request::Delete { .. } => op::DELETE,
            Request::DeleteContainer { .. } => op::DELETE_CONTAINER,
            Request::SetData { .. } => op::SET_DATA,
            Request::SetAcl { .. } => op::SET_ACL,
            Request::Check { .. } => op::CHECK,
            Request::Multi(_) => op::MULTI,
            Request::Reconfig(_) => op::RECONFIG,
            Request::CloseSession => op::CLOSE_SESSION,
            Request::Exists { .. } => op::EXISTS,
            Request::GetData { .. } => op::GET_DATA,
            Request::GetAcl { .. } => op::GET_ACL,
            Request::GetChildren { with_stat: false, .. } => op::GET_CHILDREN,
            Request::GetChildren { with_stat: true, .. } => op::GET_CHILDREN2,
            Request::GetAllChildrenNumber { .. } => op::GET_ALL_CHILDREN_NUMBER,
            Request::GetEphemerals { .. } => op::GET_EPHEMERALS,
            Request::MultiRead(_) => op::MULTI_READ,
            Request::Sync { .. } => op::SYNC,
            Request::Ping => op::PING,
            Request::SetWatches(_) => op::SET_WATCHES2,
            Request::AddWatch { .. } => op::ADD_WATCH,
            Request::CheckWatches { .. } => op::CHECK_WATCHES,
            Request::RemoveWatches { .. } => op::REMOVE_WATCHES,
            Request::WhoAmI => op::WHO_AM_I,
            Request::Auth { .. } => op::AUTH,
            Request::Sasl { .. } => op::SASL,
        }
    }
}

/// Reads the operations of a multi, and rejects opcodes that are not `allowed`.
fn read_multi<'a>(reader: &mut Reader<'a>, allowed: impl Fn(i32) -> bool) -> Result<Vec<Request<'a>>> {
    let mut parts = Vec::new();
    loop {
        let header = MultiHeader::read(reader)?;
        if header.done {
            return Ok(parts);
        }
        let invalid_op = JuteError::Value {
            what: "request type in a multi",
            value: header.op.into(),
            at: reader.position(),
        };
        if !allowed(header.op) {
            return Err(invalid_op);
        }
        let mut part = Request::read(header.op, reader)?.ok_or(invalid_op.clone())?;
        if let Request::Create(create) = &mut part {
            create.op = create_op_in_multi(create).ok_or(invalid_op)?;
        }
        parts.push(part);
    }
}

/// The opcode of a create within a multi, which depends on its flags, as in ZooKeeper's `Op.create`. Returns
/// `None` for invalid flags.
fn create_op_in_multi(create: &CreateRequest) -> Option<i32> {
    match (create.op, CreateMode::from_flags(create.flags)) {
        (op::CREATE_TTL, Some(mode)) if mode.ttl => Some(op::CREATE_TTL),
        (op::CREATE_TTL, Some(mode)) if mode.container => Some(op::CREATE_CONTAINER),
        (op::CREATE_TTL, _) => Some(op::CREATE),
        (_, None) => None,
        (_, Some(mode)) if mode.ttl => None,
        (_, Some(mode)) if mode.container => Some(op::CREATE_CONTAINER),
        (op, Some(_)) => Some(op),
    }
}
