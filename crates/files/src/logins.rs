//! S3 settings that apply only to certain paths, such as those that a catalog provides. Such a path has the
//! form `s3://LOGIN@bucket/key`.
//!
//! Invariant: they do not affect other paths in the same bucket, and a login's name cannot be guessed.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Maximum number of cached logins. An evicted one is registered again when a path is requested.
const MAX_LOGINS: usize = 1_024;

type LoginSettings = BTreeMap<String, String>;

/// The logins by name, the newest first.
static LOGINS: Mutex<VecDeque<(String, LoginSettings)>> = Mutex::new(VecDeque::new());

fn logins() -> MutexGuard<'static, VecDeque<(String, LoginSettings)>> {
    LOGINS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The path by which an object is reached with settings that count before those of the process. They have the names of
/// [`S3_SETTINGS`](crate::settings::S3_SETTINGS). It means nothing to other processes.
pub fn path(remote: &str, settings: &BTreeMap<String, String>) -> PathBuf {
    if settings.is_empty() {
        return remote.into();
    }
    let mut logins = logins();
    let known = logins.iter().position(|(_, known)| known == settings).and_then(|at| logins.remove(at));
    let login = known
        .unwrap_or_else(|| (format!("{:016x}", RandomState::new().hash_one(settings)), settings.clone()));
    let path = remote.replacen("://", &format!("://{}@", login.0), 1);
    logins.push_front(login);
    if logins.len() > MAX_LOGINS {
        logins.pop_back();
        drop(logins);
        crate::bucket::forget();
    }
    path.into()
}

/// A text that may quote such paths, with them as people know them.
pub fn hidden(text: &str) -> String {
    logins().iter().fold(text.to_owned(), |text, (name, _)| text.replace(&format!("{name}@"), ""))
}

/// The settings of the login that stands before a bucket's name, if one does, and that name.
#[cfg(feature = "s3")]
pub(crate) fn of(bucket: &str) -> (Option<LoginSettings>, &str) {
    let known = bucket.split_once('@').and_then(|(login, bucket)| {
        logins().iter().find(|(name, _)| name == login).map(|(_, settings)| (Some(settings.clone()), bucket))
    });
    known.unwrap_or((None, bucket))
}
