//! Detects that an ended job no longer owns its checkpoint chain, because another cluster's job with the
//! same id has claimed it since.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use super::claims::ChainLocation;
use super::files;
use crate::chain_owner::ChainOwner;
use crate::checkpoint_location::JobCheckpointLocation;

/// Checks the owner files of checkpoint chains. Each checkpoint directory is listed once first, because the
/// chains of most ended jobs are gone.
#[derive(Default)]
pub(super) struct Owners {
    /// The chains in each directory; `None` if the directory cannot be listed.
    chain_ids: BTreeMap<PathBuf, Option<BTreeSet<String>>>,
}

impl Owners {
    /// Whether all files at `location` are known to belong to this submission of `job`.
    pub(super) fn belongs_to(&mut self, location: &ChainLocation, job: &str, submitted_ms: u64) -> bool {
        let list =
            || Some(files::entries(&location.directory).ok()?.into_iter().map(|(name, _)| name).collect());
        let Some(chain_ids) = self.chain_ids.entry(location.directory.clone()).or_insert_with(list) else {
            return false;
        };
        if !chain_ids.contains(&location.chain_id) {
            return true;
        }
        let location = JobCheckpointLocation {
            directory: location.directory.clone(),
            chain_id: location.chain_id.clone(),
        };
        ChainOwner::read(&location)
            .is_ok_and(|owner| owner.is_none_or(|owner| owner.is_submission(job, submitted_ms)))
    }
}
