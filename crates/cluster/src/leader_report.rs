//! The reports that a TaskManager publishes in its znode when it cannot reach the leader or share its
//! storage. Standbys use them to decide whether to become the leader.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use streamkeeper_coordination::membership::TaskManagerDocument;

/// The key of a [`Reachability`] in the details of a TaskManager's document.
pub(crate) const REACHABILITY_KEY: &str = "reachability";

/// The key, in a TaskManager's details, that reports an unshared default checkpoint directory. Its value is
/// the epoch of the leader that probed the directory.
pub(crate) const UNSHARED_STORAGE_KEY: &str = "unshared_storage_epoch";

/// The key under which a TaskManager's document names the epoch of a leader that cannot reach a job's service,
/// although this TaskManager can.
pub(crate) const HANDOVER_KEY: &str = "handover";

/// The JobManagers whose RPC ports responded to a TaskManager.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Reachability {
    /// The leader's epoch.
    pub(crate) epoch: u64,
    pub(crate) reaches_leader: bool,
    /// The ids of the reachable standbys.
    pub(crate) standbys: BTreeSet<String>,
}

impl Reachability {
    /// The report in a TaskManager's document, if any.
    pub(crate) fn from_document(document: &TaskManagerDocument) -> Option<Self> {
        Self::deserialize(document.details.get(REACHABILITY_KEY)?).ok()
    }
}
