//! Decodes server responses according to the request type.

use crate::acl::{Acl, read_acls};
use crate::jute::{Reader, Result};
use crate::proto::numbers::op;
use crate::proto::{EventType, MultiHeader, Stat};

/// The server's response to one request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reply {
    /// The request's xid.
    pub xid: i32,
    /// The request's type, one of [`op`].
    pub op: i32,
    /// The newest transaction that the server had applied.
    pub zxid: i64,
    /// A [`Code`](crate::proto::Code): 0 on success.
    pub err: i32,
    /// The body; [`ResponseBody::None`] if there is none.
    pub answer: ResponseBody,
    /// The body's bytes.
    pub body: Vec<u8>,
}

/// The decoded body of a response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ResponseBody {
    /// An empty body.
    None,
    /// The path returned by `create` and `sync`.
    Path(String),
    /// The path and stat returned by `create2`, `createContainer` and `createTTL`.
    Created(String, Stat),
    /// The stat returned by `exists`, `setData` and `setACL`.
    Stat(Stat),
    /// The data and stat returned by `getData` and `reconfig`.
    Data(Option<Vec<u8>>, Stat),
    /// The ACL and stat returned by `getACL`.
    Acl(Vec<Acl>, Stat),
    /// The child names returned by `getChildren`.
    Children(Vec<String>),
    /// The child names and stat returned by `getChildren2`.
    ChildrenAndStat(Vec<String>, Stat),
    /// The paths returned by `getEphemerals`.
    Paths(Vec<String>),
    /// The descendant count returned by `getAllChildrenNumber`.
    Number(i32),
    /// The error code returned by `addWatch`, or by an operation of a failed multi.
    Error(i32),
    /// The result of each operation of a `multi` or `multiRead`.
    Parts(Vec<MultiResult>),
    /// The identities returned by `whoAmI`.
    Identities(Vec<Identity>),
    /// The server's token in a `sasl` exchange.
    Token(Vec<u8>),
    /// The raw response to a request of an unknown type.
    Unknown(Vec<u8>),
}

/// The result of one operation of a multi.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MultiResult {
    /// The operation's opcode, or [`op::ERROR`].
    pub op: i32,
    /// The error code in the operation's header.
    pub err: i32,
    /// The operation's response, which is [`ResponseBody::Error`] for [`op::ERROR`].
    pub answer: ResponseBody,
}

/// An identity that the server has authenticated for a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The authentication scheme.
    pub scheme: String,
    /// The user name.
    pub user: String,
}

impl ResponseBody {
    /// Reads the response body for a request of type `op`.
    pub fn read(op: i32, reader: &mut Reader) -> Result<ResponseBody> {
        if reader.is_empty() {
            return Ok(ResponseBody::None);
        }
        Ok(match op {
            op::CREATE | op::SYNC => ResponseBody::Path(reader.string()?.into()),
            op::CREATE2 | op::CREATE_CONTAINER | op::CREATE_TTL => {
                ResponseBody::Created(reader.string()?.into(), Stat::read(reader)?)
            }
            op::EXISTS | op::SET_DATA | op::SET_ACL => ResponseBody::Stat(Stat::read(reader)?),
            op::GET_DATA | op::RECONFIG => {
                ResponseBody::Data(reader.buffer()?.map(<[u8]>::to_vec), Stat::read(reader)?)
            }
            op::GET_ACL => ResponseBody::Acl(read_acls(reader)?.to_vec(), Stat::read(reader)?),
            op::GET_CHILDREN => ResponseBody::Children(read_strings(reader)?),
            op::GET_CHILDREN2 => ResponseBody::ChildrenAndStat(read_strings(reader)?, Stat::read(reader)?),
            op::GET_EPHEMERALS => ResponseBody::Paths(read_strings(reader)?),
            op::GET_ALL_CHILDREN_NUMBER => ResponseBody::Number(reader.int()?),
            op::ADD_WATCH | op::ERROR => ResponseBody::Error(reader.int()?),
            op::MULTI | op::MULTI_READ => ResponseBody::Parts(read_multi_results(reader)?),
            op::WHO_AM_I => {
                let count = reader.vector()?.unwrap_or(0);
                let identity =
                    |_| Ok(Identity { scheme: reader.string()?.into(), user: reader.string()?.into() });
                ResponseBody::Identities((0..count).map(identity).collect::<Result<_>>()?)
            }
            op::SASL => ResponseBody::Token(reader.buffer()?.unwrap_or_default().to_vec()),
            _ => ResponseBody::Unknown(reader.rest().to_vec()),
        })
    }

    /// Visits each znode path in the response.
    pub(super) fn for_each_path(&mut self, visit: &mut impl FnMut(&mut String)) {
        match self {
            ResponseBody::Path(path) | ResponseBody::Created(path, _) => visit(path),
            ResponseBody::Paths(paths) => paths.iter_mut().for_each(visit),
            ResponseBody::Parts(parts) => {
                for part in parts {
                    part.answer.for_each_path(visit);
                }
            }
            _ => {}
        }
    }
}

fn read_strings(reader: &mut Reader) -> Result<Vec<String>> {
    Ok(reader.strings()?.into_iter().map(String::from).collect())
}

fn read_multi_results(reader: &mut Reader) -> Result<Vec<MultiResult>> {
    let mut parts = Vec::new();
    loop {
        let header = MultiHeader::read(reader)?;
        if header.done {
            return Ok(parts);
        }
        let answer = match header.op {
            op::DELETE | op::CHECK => ResponseBody::None,
            op => ResponseBody::read(op, reader)?,
        };
        parts.push(MultiResult { op: header.op, err: header.err, answer });
    }
}

/// A change of a watched znode, or of the session's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notification {
    /// The [`EventType`] code, or -1 for a change of the session's state.
    pub kind: i32,
    /// The session's state, as in `Watcher.Event.KeeperState`.
    pub state: i32,
    /// The path of the changed znode.
    pub path: String,
    /// The zxid of the transaction that changed the znode. Servers before 3.9 send -1.
    pub zxid: i64,
}

impl Notification {
    /// Reads a notification's body.
    pub fn read(zxid: i64, reader: &mut Reader) -> Result<Self> {
        Ok(Notification { kind: reader.int()?, state: reader.int()?, path: reader.string()?.into(), zxid })
    }

    /// What happened to the znode.
    pub fn event_type(&self) -> Option<EventType> {
        use EventType::*;
        [NodeCreated, NodeDeleted, NodeDataChanged, NodeChildrenChanged]
            .into_iter()
            .find(|event_type| *event_type as i32 == self.kind)
    }
}
