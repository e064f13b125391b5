//! Applies a chroot: prefixes the paths of requests, and strips the prefix from the paths of responses.

use std::borrow::Cow;

use super::ResponseBody;
use crate::proto::{CreateRequest, Request, SetWatches};

/// The chroot path that is prepended to client paths.
#[derive(Debug, Clone, Default)]
pub struct Chroot {
    /// The chroot path, or an empty string if there is none.
    prefix: String,
    has_global_config: bool,
}

impl Chroot {
    /// A chroot that applies to all paths.
    pub fn new(prefix: &str) -> Self {
        Chroot { prefix: prefix.to_owned(), has_global_config: false }
    }

    /// A chroot under which `/zookeeper/config` is still the ensemble's configuration znode.
    pub(super) fn with_global_config(prefix: &str) -> Self {
        Chroot { prefix: prefix.to_owned(), has_global_config: true }
    }

    /// Encodes the body of a request, with the chroot prepended to its paths.
    pub fn encode(&self, request: &Request) -> Vec<u8> {
        let mut body = Vec::with_capacity(128);
        match self.prefix.is_empty() {
            true => request.write(&mut body),
            false => self.prepend(request).write(&mut body),
        }
        body
    }

    /// Converts the server paths in a response to client paths.
    pub fn strip_response(&self, response: &mut ResponseBody) {
        response.for_each_path(&mut |path| self.strip(path));
    }

    /// Converts a client path to a server path.
    fn server_path<'a>(&self, path: &str) -> Cow<'a, str> {
        Cow::Owned(match path {
            "/" => self.prefix.clone(),
            "/zookeeper/config" if self.has_global_config => path.to_owned(),
            _ => format!("{}{path}", self.prefix),
        })
    }

    fn server_paths<'a>(&self, paths: &[Cow<str>]) -> Vec<Cow<'a, str>> {
        paths.iter().map(|path| self.server_path(path)).collect()
    }

    /// Converts a server path to a client path.
    pub fn strip(&self, path: &mut String) {
        if self.prefix.is_empty() {
            return;
        }
        match path.strip_prefix(self.prefix.as_str()) {
            Some("") => *path = "/".to_owned(),
            Some(rest) if rest.starts_with('/') => *path = rest.to_owned(),
            // Leave `/zookeeper/config` unchanged under a chroot such as `/zoo`.
            _ => {}
        }
    }

    /// Returns the request with the chroot prepended to its paths.
    fn prepend<'a>(&self, request: &Request<'a>) -> Request<'a> {
        let mut request = request.clone();
        match &mut request {
            Request::Create(CreateRequest { path, .. })
            | Request::Delete { path, .. }
            | Request::DeleteContainer { path }
            | Request::SetData { path, .. }
            | Request::SetAcl { path, .. }
            | Request::Check { path, .. }
            | Request::Exists { path, .. }
            | Request::GetData { path, .. }
            | Request::GetAcl { path }
            | Request::GetChildren { path, .. }
            | Request::GetAllChildrenNumber { path }
            | Request::Sync { path }
            | Request::AddWatch { path, .. }
            | Request::CheckWatches { path, .. }
            | Request::RemoveWatches { path, .. } => *path = self.server_path(path),
            Request::GetEphemerals { prefix } => {
                *prefix = Some(self.server_path(prefix.as_deref().unwrap_or("/")));
            }
            Request::Multi(parts) | Request::MultiRead(parts) => {
                for part in parts {
                    *part = self.prepend(part);
                }
            }
            Request::SetWatches(watches) => {
                *watches = SetWatches {
                    relative_zxid: watches.relative_zxid,
                    data: self.server_paths(&watches.data),
                    exist: self.server_paths(&watches.exist),
                    child: self.server_paths(&watches.child),
                    persistent: self.server_paths(&watches.persistent),
                    persistent_recursive: self.server_paths(&watches.persistent_recursive),
                };
            }
            Request::Reconfig(_)
            | Request::CloseSession
            | Request::Ping
            | Request::WhoAmI
            | Request::Auth { .. }
            | Request::Sasl { .. } => {}
        }
        request
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stripping_a_chroot_restores_the_client_path() {
        for prefix in ["/a", "/a/b", "/zoo", "/zookeeper/con"] {
            let chroot = Chroot::with_global_config(prefix);
            for client_path in ["/", "/a", "/ab/c", "/zookeeper/config"] {
                let mut path = chroot.server_path(client_path).into_owned();
                chroot.strip(&mut path);
                assert_eq!(path, client_path, "chroot {prefix}");
            }
        }
    }
}
