//! S3 settings that apply only to certain paths, such as those that a catalog provides. A *login* is a named
//! set of such settings, and a path selects it with the form `s3://LOGIN@bucket/key`.
//!
//! Invariant: a login's settings do not affect other paths in the same bucket, and a login's name cannot be
//! guessed.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::aws::{AwsKeys, AwsRole, CredentialVendor};
use crate::path::{Service, service};

/// Maximum number of cached logins. An evicted login is registered again when a path is requested for it.
const MAX_LOGINS: usize = 1_024;

type LoginSettings = BTreeMap<String, String>;

/// A named set of S3 settings and credentials, which a path selects with `s3://LOGIN@bucket/key`.
#[derive(Clone)]
pub(crate) struct Login {
    name: String,
    pub(crate) settings: LoginSettings,
    pub(crate) vendor: Option<Arc<dyn CredentialVendor>>,
}

/// The registered logins, most recently used first.
static LOGINS: Mutex<VecDeque<Login>> = Mutex::new(VecDeque::new());

/// Returns a path that accesses an S3 object with `settings`, which override the process's settings. The
/// setting names are listed in [`S3_SETTINGS`](crate::settings::S3_SETTINGS). The path is valid only in this
/// process.
pub fn path(remote: &str, settings: &BTreeMap<String, String>) -> PathBuf {
    vended_path(remote, settings, None)
}

/// Like [`path`], but the credentials come from the vendor, if there is one.
pub fn vended_path(
    remote: &str,
    settings: &BTreeMap<String, String>,
    vendor: Option<&Arc<dyn CredentialVendor>>,
) -> PathBuf {
    if settings.is_empty() && vendor.is_none() || service(Path::new(remote)) != Some(Service::S3) {
        return remote.into();
    }

    let identity = vendor.map(|vendor| vendor.identity());
    let is_same = |login: &Login| {
        login.settings == *settings && login.vendor.as_ref().map(|vendor| vendor.identity()) == identity
    };

    let mut logins = LOGINS.lock();
    let existing = logins.iter().position(is_same).and_then(|at| logins.remove(at));
    let login = existing.unwrap_or_else(|| Login {
        name: format!("{:016x}", RandomState::new().hash_one((settings, identity))),
        settings: settings.clone(),
        vendor: vendor.cloned(),
    });
    let path = remote.replacen("://", &format!("://{}@", login.name), 1);

    logins.push_front(login);
    if logins.len() > MAX_LOGINS {
        logins.pop_back();
        drop(logins);
        crate::bucket::clear_client_cache();
    }
    path.into()
}

/// The process's current AWS credentials, for signing requests to other services than S3. They come from the
/// same sources as those for S3, and are cached and renewed in the same way.
///
/// # Errors
/// When the process has no credentials.
pub fn process_credentials() -> io::Result<AwsKeys> {
    crate::bucket::process_credentials()
}

/// The current credentials of a role. They are cached, and renewed before they expire.
///
/// # Errors
/// When the process has no credentials, or STS is unavailable or rejects the request.
pub fn role_credentials(role: &AwsRole) -> io::Result<AwsKeys> {
    crate::bucket::role_credentials(role)
}

/// Removes the `LOGIN@` prefixes from a text, such as an error message. [`vended_path`] adds these prefixes
/// to bucket names.
pub fn hidden(text: &str) -> String {
    LOGINS.lock().iter().fold(text.to_owned(), |text, login| text.replace(&format!("{}@", login.name), ""))
}

/// Splits `LOGIN@bucket` into the login, if it is a known one, and the bucket's name.
#[cfg(feature = "s3")]
pub(crate) fn split_login(bucket: &str) -> (Option<Login>, &str) {
    let registered = bucket.split_once('@').and_then(|(name, bucket)| {
        LOGINS.lock().iter().find(|login| login.name == name).map(|login| (Some(login.clone()), bucket))
    });
    registered.unwrap_or((None, bucket))
}
