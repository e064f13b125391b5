//! Typed client operations. A server error is returned as [`Error::Refused`].

use std::borrow::Cow;

use super::{Client, Error, Identity, MultiResult, Reply, ResponseBody, Result};
use crate::acl::{Acl, Acls};
use crate::jute::Write;
use crate::proto::numbers::op;
use crate::proto::{Code, CreateRequest, Request, SetWatches, Stat, WatcherType};

/// What kind of znode to create.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Create {
    /// A znode that exists until a client deletes it.
    Persistent,
    /// Like `Persistent`, with a sequence number appended to the name.
    PersistentSequential,
    /// A znode that is deleted when its session ends.
    Ephemeral,
    /// Like `Ephemeral`, with a sequence number appended to the name.
    EphemeralSequential,
    /// A znode that the server deletes after its last child is deleted.
    Container,
    /// A znode that the server deletes once it has no children and has not changed for this many ms.
    Ttl(i64),
    /// Like `Ttl`, with a sequence number appended to the name.
    TtlSequential(i64),
}

/// The watch mode of an `addWatch` request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum AddWatchMode {
    Persistent = 0,
    PersistentRecursive = 1,
}

/// Builds a create request. `with_stat` selects `create2`. Containers and TTL nodes always return the stat.
pub fn create_request<'a>(
    path: &'a str,
    data: Option<&'a [u8]>,
    acl: Acls,
    create: Create,
    with_stat: bool,
) -> Request<'a> {
    let (flags, ttl_ms) = match create {
        Create::Persistent => (0, -1),
        Create::Ephemeral => (1, -1),
        Create::PersistentSequential => (2, -1),
        Create::EphemeralSequential => (3, -1),
        Create::Container => (4, -1),
        Create::Ttl(ttl_ms) => (5, ttl_ms),
        Create::TtlSequential(ttl_ms) => (6, ttl_ms),
    };
    let op = match create {
        Create::Container => op::CREATE_CONTAINER,
        Create::Ttl(_) | Create::TtlSequential(_) => op::CREATE_TTL,
        _ if with_stat => op::CREATE2,
        _ => op::CREATE,
    };
    Request::Create(CreateRequest { op, path: path.into(), data, acl, flags, ttl_ms })
}

impl Reply {
    /// Returns the response body, or the server's error code as an error that names `path`.
    pub fn done(self, path: &str) -> Result<ResponseBody> {
        match self.err {
            0 => Ok(self.answer),
            err => Err(Error::Refused { op: self.op, path: path.to_owned(), err }),
        }
    }
}

/// Sends a request, and extracts the expected content from its response.
macro_rules! request_and_extract {
    ($client:ident, $request:expr, $path:expr, $pattern:pat => $value:expr, $wanted:literal) => {{
        let request = $request;
        match $client.request(&request)?.done($path)? {
            $pattern => Ok($value),
            _ => Err(Error::Unexpected { op: request.op(), wanted: $wanted }),
        }
    }};
}

impl Client {
    /// Creates a znode; returns its path.
    pub fn create(&mut self, path: &str, data: Option<&[u8]>, acl: Acls, create: Create) -> Result<String> {
        let request = create_request(path, data, acl, create, false);
        request_and_extract!(self, request, path, ResponseBody::Path(path) | ResponseBody::Created(path, _) => path, "path")
    }

    /// Deletes a znode. Version -1 matches any version.
    pub fn delete(&mut self, path: &str, version: i32) -> Result<()> {
        let request = Request::Delete { path: path.into(), version };
        self.request(&request)?.done(path)?;
        Ok(())
    }

    /// Returns a znode's stat, or `None` if it does not exist. With `watch`, also watches for its creation,
    /// deletion and data changes.
    pub fn exists(&mut self, path: &str, watch: bool) -> Result<Option<Stat>> {
        let request = Request::Exists { path: path.into(), watch };
        match self.request(&request)?.done(path) {
            Ok(ResponseBody::Stat(stat)) => Ok(Some(stat)),
            Err(error) if error.code() == Some(Code::NoNode) => Ok(None),
            Err(error) => Err(error),
            Ok(_) => Err(Error::Unexpected { op: op::EXISTS, wanted: "stat" }),
        }
    }

    /// A znode's data and stat.
    pub fn get_data(&mut self, path: &str, watch: bool) -> Result<(Option<Vec<u8>>, Stat)> {
        let request = Request::GetData { path: path.into(), watch };
        request_and_extract!(self, request, path, ResponseBody::Data(data, stat) => (data, stat), "data")
    }

    /// Sets a znode's data. Version -1 matches any version.
    pub fn set_data(&mut self, path: &str, data: Option<&[u8]>, version: i32) -> Result<Stat> {
        let request = Request::SetData { path: path.into(), data, version };
        request_and_extract!(self, request, path, ResponseBody::Stat(stat) => stat, "stat")
    }

    /// A znode's ACL and stat.
    pub fn get_acl(&mut self, path: &str) -> Result<(Vec<Acl>, Stat)> {
        let request = Request::GetAcl { path: path.into() };
        request_and_extract!(self, request, path, ResponseBody::Acl(acl, stat) => (acl, stat), "permissions")
    }

    /// Sets a znode's ACL. Version -1 matches any ACL version.
    pub fn set_acl(&mut self, path: &str, acl: Acls, version: i32) -> Result<Stat> {
        let request = Request::SetAcl { path: path.into(), acl, version };
        request_and_extract!(self, request, path, ResponseBody::Stat(stat) => stat, "stat")
    }

    /// The names of a znode's children, in the server's order.
    pub fn get_children(&mut self, path: &str, watch: bool) -> Result<Vec<String>> {
        let request = Request::GetChildren { path: path.into(), watch, with_stat: false };
        request_and_extract!(self, request, path, ResponseBody::Children(children) => children, "children")
    }

    /// The names of a znode's children, in the server's order, and its stat.
    pub fn get_children2(&mut self, path: &str, watch: bool) -> Result<(Vec<String>, Stat)> {
        let request = Request::GetChildren { path: path.into(), watch, with_stat: true };
        request_and_extract!(self, request, path, ResponseBody::ChildrenAndStat(children, stat) => (children, stat), "children")
    }

    /// Returns the number of a znode's descendants.
    pub fn get_all_children_number(&mut self, path: &str) -> Result<i32> {
        let request = Request::GetAllChildrenNumber { path: path.into() };
        request_and_extract!(self, request, path, ResponseBody::Number(number) => number, "number")
    }

    /// Returns the paths of the session's ephemeral znodes that start with `prefix`.
    pub fn get_ephemerals(&mut self, prefix: &str) -> Result<Vec<String>> {
        let request = Request::GetEphemerals { prefix: Some(prefix.into()) };
        request_and_extract!(self, request, prefix, ResponseBody::Paths(paths) => paths, "paths")
    }

    /// Waits until the server has applied all earlier writes.
    pub fn sync(&mut self, path: &str) -> Result<String> {
        let request = Request::Sync { path: path.into() };
        request_and_extract!(self, request, path, ResponseBody::Path(path) => path, "path")
    }

    /// Executes `parts` atomically. Returns each operation's result, even on failure: see
    /// [`MultiResult::answer`].
    pub fn multi(&mut self, parts: Vec<Request<'_>>) -> Result<Vec<MultiResult>> {
        request_and_extract!(self, Request::Multi(parts), "", ResponseBody::Parts(parts) => parts, "parts")
    }

    /// Re-registers watches after a reconnect.
    pub fn set_watches(&mut self, watches: SetWatches<'_>) -> Result<()> {
        self.request(&Request::SetWatches(watches))?.done("")?;
        Ok(())
    }

    /// Sets a persistent watch.
    pub fn add_watch(&mut self, path: &str, mode: AddWatchMode) -> Result<()> {
        self.request(&Request::AddWatch { path: path.into(), mode: mode as i32 })?.done(path)?;
        Ok(())
    }

    /// Removes watches. Fails with [`Code::NoWatcher`] if there are none.
    pub fn remove_watches(&mut self, path: &str, kind: WatcherType) -> Result<()> {
        self.request(&Request::RemoveWatches { path: path.into(), kind: kind as i32 })?.done(path)?;
        Ok(())
    }

    /// Adds an identity to the connection. If authentication fails, the server closes the connection.
    pub fn auth(&mut self, scheme: &str, auth: &[u8]) -> Result<()> {
        self.request(&Request::Auth { scheme: scheme.into(), auth })?.done("")?;
        Ok(())
    }

    /// The connection's identities.
    pub fn who_am_i(&mut self) -> Result<Vec<Identity>> {
        request_and_extract!(self, Request::WhoAmI, "", ResponseBody::Identities(identities) => identities, "identities")
    }

    /// Reconfigures the ensemble, and returns the configuration's data and stat. Version -1 matches any.
    pub fn reconfig(
        &mut self,
        joining: Option<&str>,
        leaving: Option<&str>,
        members: Option<&str>,
        version: i64,
    ) -> Result<(Option<Vec<u8>>, Stat)> {
        let mut body = Vec::new();
        for servers in [joining, leaving, members] {
            body.buffer(servers.map(str::as_bytes));
        }
        body.long(version);
        match self.request_raw(op::RECONFIG, &body)?.done("")? {
            ResponseBody::Data(data, stat) => Ok((data, stat)),
            _ => Err(Error::Unexpected { op: op::RECONFIG, wanted: "data" }),
        }
    }

    /// Sends a ping, and waits for the response.
    pub fn ping(&mut self) -> Result<()> {
        self.request(&Request::Ping)?.done("")?;
        Ok(())
    }

    /// Creates a persistent znode and its missing ancestors, with the open ACL.
    pub fn create_all(&mut self, path: &str) -> Result<()> {
        let ends = path.match_indices('/').map(|(at, _)| at).filter(|at| *at > 0).chain([path.len()]);
        for end in ends {
            let acl = crate::acl::OPEN_ACL_UNSAFE.clone();
            match self.create(&path[..end], Some(b""), acl, Create::Persistent) {
                Err(error) if error.code() != Some(Code::NodeExists) => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }
}

/// Builds a multi operation that checks a znode's version.
pub fn check_request(path: &str, version: i32) -> Request<'_> {
    Request::Check { path: Cow::Borrowed(path), version }
}
