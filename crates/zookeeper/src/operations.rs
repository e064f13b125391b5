//! ZooKeeper operations. A request that exceeds the server's size limit is rejected before it is sent.

use streamkeeper_zk_client::acl::{Acl, Acls};
use streamkeeper_zk_client::client::{ResponseBody, create_request};
use streamkeeper_zk_client::path::is_well_formed;
use streamkeeper_zk_client::proto::{Request, Stat};

use crate::CreateMode;
use crate::dispatcher::Dispatcher;
use crate::error::Error;
use crate::session::ZooKeeper;

/// Size of a request in addition to its path and data: header, version, flags, lengths, and one ACL entry.
const REQUEST_OVERHEAD_BYTES: usize = 128;

/// The expected version that matches every znode.
pub(crate) const ANY_VERSION: i32 = -1;

impl ZooKeeper {
    /// Creates a znode with the handle's [`crate::Access`]. Returns its path, including any sequence number,
    /// and its stat.
    ///
    /// # Errors
    /// [`Error::NodeExists`]; [`Error::NoNode`] if the parent is missing; [`Error::TooLarge`].
    pub async fn create(
        &self,
        path: &str,
        data: impl Into<Vec<u8>>,
        mode: CreateMode,
    ) -> Result<(String, Stat), Error> {
        let data = data.into();
        validate_create_path("create", path, mode)?;
        self.check_size("create", path, data.len())?;
        let acls = self.access.acls();
        self.perform("create", path, move |dispatcher, path| async move {
            let request = create_request(&path, Some(&data), acls, mode, true);
            match dispatcher.send("create", &path, &request).await? {
                ResponseBody::Created(created_path, stat) => Ok((created_path, stat)),
                _ => Err(Error::unexpected_response("create", &path)),
            }
        })
        .await
    }

    /// Creates an empty persistent znode and its missing ancestors, including the chroot. Succeeds if it
    /// already exists. For `/`, creates only the chroot.
    pub async fn create_all(&self, path: &str) -> Result<(), Error> {
        self.check_path("create", path)?;
        let acls = self.access.acls();
        let chroot = self.inner.servers.chroot().to_owned();
        self.perform("create", path, move |dispatcher, path| async move {
            let server_path = format!("{chroot}{}", path.trim_end_matches('/'));
            create_with_ancestors(&dispatcher, &server_path, &chroot, &acls).await
        })
        .await
    }

    /// Deletes a znode that has no children. If `version` is given, the znode must be at that version.
    ///
    /// # Errors
    /// [`Error::NoNode`], [`Error::BadVersion`], [`Error::NotEmpty`].
    pub async fn delete(&self, path: &str, version: Option<i32>) -> Result<(), Error> {
        self.check_path("delete", path)?;
        self.perform("delete", path, move |dispatcher, path| async move {
            let request =
                Request::Delete { path: path.as_str().into(), version: version.unwrap_or(ANY_VERSION) };
            dispatcher.send("delete", &path, &request).await.map(drop)
        })
        .await
    }

    /// A znode's data and stat.
    ///
    /// # Errors
    /// [`Error::NoNode`].
    pub async fn get(&self, path: &str) -> Result<(Vec<u8>, Stat), Error> {
        self.check_path("get", path)?;
        self.perform("get", path, |dispatcher, path| get_data(&dispatcher, &path)).await
    }

    /// Reads the data and stat of many znodes with pipelined requests, with `None` for a missing znode. The
    /// reads are not atomic.
    ///
    /// # Errors
    /// The first error other than [`Error::NoNode`].
    pub async fn get_many(&self, paths: Vec<String>) -> Result<Vec<Option<(Vec<u8>, Stat)>>, Error> {
        self.read_many("get", paths, get_data).await
    }

    /// Lists the children of many znodes with pipelined requests, with `None` for a missing znode.
    ///
    /// # Errors
    /// The first error other than [`Error::NoNode`].
    pub async fn children_many(&self, paths: Vec<String>) -> Result<Vec<Option<Vec<String>>>, Error> {
        self.read_many("children", paths, |dispatcher, path| list_children(dispatcher, path, false)).await
    }

    /// A znode's stat, if it exists.
    pub async fn exists(&self, path: &str) -> Result<Option<Stat>, Error> {
        self.check_path("exists", path)?;
        self.perform(
            "exists",
            path,
            |dispatcher, path| async move { exists(&dispatcher, &path, false).await },
        )
        .await
    }

    /// The names of a znode's children, in no order, and its stat.
    ///
    /// # Errors
    /// [`Error::NoNode`].
    pub async fn children(&self, path: &str) -> Result<(Vec<String>, Stat), Error> {
        self.check_path("children", path)?;
        self.perform("children", path, |dispatcher, path| async move {
            let request = Request::GetChildren { path: path.as_str().into(), watch: false, with_stat: true };
            match dispatcher.send("children", &path, &request).await? {
                ResponseBody::ChildrenAndStat(children, stat) => Ok((children, stat)),
                _ => Err(Error::unexpected_response("children", &path)),
            }
        })
        .await
    }

    /// Replaces a znode's data. If `version` is given, the znode must be at that version.
    ///
    /// # Errors
    /// [`Error::NoNode`], [`Error::BadVersion`], [`Error::TooLarge`].
    pub async fn set(
        &self,
        path: &str,
        data: impl Into<Vec<u8>>,
        version: Option<i32>,
    ) -> Result<Stat, Error> {
        let data = data.into();
        validate_path("set", path)?;
        self.check_size("set", path, data.len())?;
        let version = version.unwrap_or(ANY_VERSION);
        self.perform("set", path, move |dispatcher, path| async move {
            let request = Request::SetData { path: path.as_str().into(), data: Some(&data), version };
            match dispatcher.send("set", &path, &request).await? {
                ResponseBody::Stat(stat) => Ok(stat),
                _ => Err(Error::unexpected_response("set", &path)),
            }
        })
        .await
    }

    /// Waits until the session's server has applied everything that was committed before the call.
    pub async fn sync(&self, path: &str) -> Result<(), Error> {
        self.check_path("sync", path)?;
        self.perform("sync", path, |dispatcher, path| async move {
            dispatcher.send("sync", &path, &Request::Sync { path: path.as_str().into() }).await.map(drop)
        })
        .await
    }

    /// A znode's ACL and stat.
    ///
    /// # Errors
    /// [`Error::NoNode`].
    pub async fn acl(&self, path: &str) -> Result<(Vec<Acl>, Stat), Error> {
        self.check_path("acl", path)?;
        self.perform("acl", path, |dispatcher, path| async move {
            match dispatcher.send("acl", &path, &Request::GetAcl { path: path.as_str().into() }).await? {
                ResponseBody::Acl(acl, stat) => Ok((acl, stat)),
                _ => Err(Error::unexpected_response("acl", &path)),
            }
        })
        .await
    }

    /// Reads the ACLs of many znodes with pipelined requests, with `None` for a missing znode.
    ///
    /// # Errors
    /// The first error other than [`Error::NoNode`].
    pub async fn acl_many(&self, paths: Vec<String>) -> Result<Vec<Option<Vec<Acl>>>, Error> {
        self.read_many("acl", paths, get_acl).await
    }

    /// Replaces a znode's ACL.
    ///
    /// # Errors
    /// [`Error::NoNode`], [`Error::NoAuth`].
    pub async fn set_acl(&self, path: &str, acl: Acls) -> Result<(), Error> {
        self.check_path("set_acl", path)?;
        self.perform("set_acl", path, move |dispatcher, path| async move {
            let request = Request::SetAcl { path: path.as_str().into(), acl, version: ANY_VERSION };
            dispatcher.send("set_acl", &path, &request).await.map(drop)
        })
        .await
    }

    /// Sends the requests for all `paths` before it waits for the first response.
    async fn read_many<T, R>(
        &self,
        operation: &'static str,
        paths: Vec<String>,
        read: fn(&Dispatcher, &str) -> R,
    ) -> Result<Vec<Option<T>>, Error>
    where
        T: Send + 'static,
        R: Future<Output = Result<T, Error>> + Send + 'static,
    {
        for path in &paths {
            self.check_path(operation, path)?;
        }
        self.perform(operation, "many", move |dispatcher, _| async move {
            let responses: Vec<R> = paths.iter().map(|path| read(&dispatcher, path)).collect();
            let mut found = Vec::with_capacity(responses.len());
            for response in responses {
                found.push(none_if_missing(response.await)?);
            }
            Ok(found)
        })
        .await
    }

    /// Validates a request that consists of a path.
    pub(crate) fn check_path(&self, operation: &str, path: &str) -> Result<(), Error> {
        validate_path(operation, path)?;
        self.check_size(operation, path, 0)
    }

    fn check_size(&self, operation: &str, path: &str, data_bytes: usize) -> Result<(), Error> {
        self.check_request_size(operation, path, path.len() + data_bytes + REQUEST_OVERHEAD_BYTES)
    }

    pub(crate) fn check_request_size(&self, operation: &str, path: &str, bytes: usize) -> Result<(), Error> {
        let limit = self.options().max_request_bytes;
        if bytes > limit {
            return Err(Error::TooLarge { operation: format!("{operation} {path}"), bytes, limit });
        }
        Ok(())
    }
}

/// Rejects a malformed path, which could escape the chroot. The server validates the characters.
pub(crate) fn validate_path(operation: &str, path: &str) -> Result<(), Error> {
    if is_well_formed(path) {
        return Ok(());
    }
    let reason = "invalid path: it must start with `/`, and must not have an empty, `.` or `..` component";
    Err(Error::Refused { operation: format!("{operation} {path}"), reason: reason.to_owned() })
}

/// Like [`validate_path`], for a znode to create. The server completes a sequential znode's last component, so
/// it may be empty.
pub(crate) fn validate_create_path(operation: &str, path: &str, mode: CreateMode) -> Result<(), Error> {
    // Under a chroot, a sequential `/` would create a sibling of the chroot.
    if path == "/" {
        let reason = "the root znode cannot be created".to_owned();
        return Err(Error::Refused { operation: format!("{operation} {path}"), reason });
    }
    match mode {
        CreateMode::PersistentSequential | CreateMode::EphemeralSequential | CreateMode::TtlSequential(_) => {
            validate_path(operation, path.strip_suffix('/').unwrap_or(path))
        }
        _ => validate_path(operation, path),
    }
}

/// Creates the znode at `server_path`, which includes the chroot, and its missing ancestors. Existing ancestors
/// are not touched, because the client may lack the permission to create them.
async fn create_with_ancestors(
    dispatcher: &Dispatcher,
    server_path: &str,
    chroot: &str,
    acls: &Acls,
) -> Result<(), Error> {
    // The znodes that remain to be created, each followed by its parent.
    let mut missing = vec![server_path];
    while let Some(&path) = missing.last().filter(|path| !path.is_empty()) {
        let shown_path = path.strip_prefix(chroot).filter(|rest| !rest.is_empty()).unwrap_or(path);
        let request = create_request(path, Some(b""), acls.clone(), CreateMode::Persistent, false);
        let created = dispatcher.send_outside_chroot("create", shown_path, &request).await;
        match (created, path.rsplit_once('/')) {
            (Err(Error::NoNode { .. }), Some((parent, _))) if !parent.is_empty() => missing.push(parent),
            (Ok(_), _) if path == chroot => {
                tracing::info!("created the chroot {chroot} of the connect string, which was missing");
                missing.pop();
            }
            (Ok(_) | Err(Error::NodeExists { .. }), _) => drop(missing.pop()),
            (Err(error), _) => return Err(error),
        }
    }
    Ok(())
}

/// Sends the request for a znode's data and stat immediately.
fn get_data(
    dispatcher: &Dispatcher,
    path: &str,
) -> impl Future<Output = Result<(Vec<u8>, Stat), Error>> + use<> {
    let response = dispatcher.send("get", path, &Request::GetData { path: path.into(), watch: false });
    let path = path.to_owned();
    async move {
        match response.await? {
            ResponseBody::Data(data, stat) => Ok((data.unwrap_or_default(), stat)),
            _ => Err(Error::unexpected_response("get", &path)),
        }
    }
}

/// Sends the request for a znode's children immediately. `watch` sets a one-shot child watch.
pub(crate) fn list_children(
    dispatcher: &Dispatcher,
    path: &str,
    watch: bool,
) -> impl Future<Output = Result<Vec<String>, Error>> + use<> {
    let request = Request::GetChildren { path: path.into(), watch, with_stat: false };
    let response = dispatcher.send("children", path, &request);
    let path = path.to_owned();
    async move {
        match response.await? {
            ResponseBody::Children(children) => Ok(children),
            _ => Err(Error::unexpected_response("children", &path)),
        }
    }
}

/// A znode's stat, if it exists. `watch` sets a one-shot data watch in either case.
pub(crate) async fn exists(dispatcher: &Dispatcher, path: &str, watch: bool) -> Result<Option<Stat>, Error> {
    let response = dispatcher.send("exists", path, &Request::Exists { path: path.into(), watch }).await;
    match none_if_missing(response)? {
        None => Ok(None),
        Some(ResponseBody::Stat(stat)) => Ok(Some(stat)),
        Some(_) => Err(Error::unexpected_response("exists", path)),
    }
}

/// Maps a missing znode to `None`.
pub(crate) fn none_if_missing<T>(read: Result<T, Error>) -> Result<Option<T>, Error> {
    match read {
        Ok(value) => Ok(Some(value)),
        Err(Error::NoNode { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Sends the request for a znode's ACL at once, and returns the future of its response.
fn get_acl(dispatcher: &Dispatcher, path: &str) -> impl Future<Output = Result<Vec<Acl>, Error>> + use<> {
    let response = dispatcher.send("acl", path, &Request::GetAcl { path: path.into() });
    let path = path.to_owned();
    async move {
        match response.await? {
            ResponseBody::Acl(acl, _) => Ok(acl),
            _ => Err(Error::unexpected_response("acl", &path)),
        }
    }
}
