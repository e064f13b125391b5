//! Copies the znodes that `zookeeper` tables read or write in the cluster's own ZooKeeper.
//!
//! Invariants: a table's znodes are accessed with that table's credentials, never with the cluster's. The cluster's
//! own subtree and ephemeral znodes are not copied. A restore overwrites no data.
//!
//! - `save`: finds the tables, and reads their znodes; `restore`: creates the missing ones

mod restore;
mod save;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use streamkeeper_zk_client::acl::{Acl, Acls, Id, OPEN_ACL_UNSAFE};
use streamkeeper_zookeeper::Options;

use super::error::{BackupError, BackupResult};
use crate::jobmanager::handle::JobManagerHandle;
use crate::sealed;

/// The number of pipelined reads.
const READ_BATCH_SIZE: usize = 256;

/// The znodes of one or more tables.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Subtree {
    /// The chroot in the table's own connect string. `None` if the table uses that of the cluster.
    chroot: Option<String>,
    path: String,
    /// The number of levels below `path`. `None` for all descendants.
    depth: Option<usize>,
    /// The table's credentials and TLS settings. The secrets among them are encrypted.
    options: BTreeMap<String, String>,
}

/// A subtree in a backup.
#[derive(Serialize, Deserialize)]
pub(super) struct SavedSubtree {
    #[serde(flatten)]
    subtree: Subtree,
    /// The `czxid` and `ctime` of the znode at `path`, which show whether ZooKeeper's data has survived.
    creation: (i64, i64),
    /// The name in `files` of the list of [`SavedZnode`]s. Parents precede their children.
    pub(super) file: String,
}

impl SavedSubtree {
    /// Whether this process has the key of the table's credentials.
    pub(super) fn can_open(&self) -> bool {
        self.subtree.options.values().all(|value| !sealed::is_sealed(&sealed::opened_secret(value)))
    }
}

#[derive(Serialize, Deserialize)]
struct SavedZnode {
    path: String,
    /// In Base64.
    data: String,
    /// The scheme, id and permissions of each ACL entry. Empty if the znode is open to all clients.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    acl: Vec<(String, String, i32)>,
}

impl SavedZnode {
    fn acl(&self) -> Acls {
        if self.acl.is_empty() {
            return OPEN_ACL_UNSAFE.clone();
        }
        self.acl.iter().map(|(scheme, id, perms)| Acl { perms: *perms, id: Id::new(scheme, id) }).collect()
    }
}

impl Subtree {
    fn error(&self, reason: impl ToString) -> BackupError {
        BackupError::Znodes { path: self.path.clone(), reason: reason.to_string() }
    }
}

/// Splits a connect string into its servers and its chroot, which is empty or begins with a slash.
fn split_quorum(quorum: &str) -> (&str, &str) {
    let (servers, chroot) = quorum.split_at(quorum.find('/').unwrap_or(quorum.len()));
    (servers, chroot.trim_end_matches('/'))
}

impl JobManagerHandle {
    fn own_quorum(&self) -> String {
        self.cluster().zookeeper().options().quorum.clone()
    }

    /// The options with which the subtree's table connects to this cluster's ZooKeeper.
    fn session_options(&self, subtree: &Subtree) -> BackupResult<Options> {
        let mut options = subtree.options.clone();
        sealed::open_options(&mut options);
        let session = self.planner().sql().and_then(|sql| sql.zookeeper_session(&options));

        let own = self.own_quorum();
        let quorum = match &subtree.chroot {
            Some(chroot) => format!("{}{chroot}", split_quorum(&own).0),
            None => own,
        };
        Ok(Options { quorum, ..session.map_err(|error| subtree.error(error))? })
    }
}
