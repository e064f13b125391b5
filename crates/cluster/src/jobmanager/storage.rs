//! Watches the identity of the checkpoint directories, and accepts new storage on an administrator's request.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_cluster_common::journal::{JournalEntry, Kind};

use super::handle::JobManagerHandle;

pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The directories whose storage was missing at the last check.
#[derive(Default)]
pub(super) struct StorageMonitor {
    lost: BTreeSet<PathBuf>,
}

impl StorageMonitor {
    /// Verifies each directory in use, and resumes the jobs of those that have returned or were accepted.
    pub(super) fn check(&mut self, handle: &JobManagerHandle) -> Result<()> {
        let directories = handle.checkpoint_directories();
        let mut previously_lost = std::mem::take(&mut self.lost);
        previously_lost.extend(directories.problems().into_keys());

        let mut result = Ok(());
        for directory in directories.in_use() {
            match directories.verify(&directory) {
                Ok(()) if previously_lost.contains(&directory) => handle.announce_storage(directory),
                Ok(()) => {}
                Err(error) => {
                    self.lost.insert(directory);
                    result = result.and(Err(error));
                }
            }
        }
        result
    }
}

impl JobManagerHandle {
    /// The checkpoint directories whose storage is missing, each with the error. Only the leader knows them.
    pub(crate) fn lost_storage(&self) -> BTreeMap<PathBuf, String> {
        self.checkpoint_directories().problems()
    }

    /// Accepts the storage that is now at the checkpoint directories in use, or only at `only`. Returns those that
    /// had other storage before.
    pub(crate) fn accept_storage(&self, only: Option<&Path>, author: &str) -> Result<Vec<PathBuf>> {
        let directories = self.checkpoint_directories();
        let mut candidates = directories.in_use();
        if let Some(only) = only {
            candidates.retain(|directory| directory == only);
            if candidates.is_empty() {
                let what = format!(
                    "cannot accept {}: the cluster uses no such local checkpoint directory",
                    only.display()
                );
                return Err(Error::Coordination(streamkeeper_coordination::Error::NotFound(what)));
            }
        }

        let mut accepted = Vec::new();
        for directory in candidates {
            if directories.accept(&directory)? {
                let entry = JournalEntry::new(Kind::JobWarning).actor(author).subject(directory.display());
                self.journal().record(entry.reason("accepted new storage at this checkpoint directory"));
                self.announce_storage(directory.clone());
                accepted.push(directory);
            }
        }
        Ok(accepted)
    }
}
