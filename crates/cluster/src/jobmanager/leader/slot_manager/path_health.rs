//! The known faults of network paths and of the checkpoint storage. `health` places jobs around them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use streamkeeper_dataflow::base::ids::WorkerId;
use streamkeeper_dataflow::base::job_id::JobId;

/// The known faults between TaskManagers, and between them and the checkpoint storage.
#[derive(Debug, Default)]
pub(crate) struct PathHealth {
    /// The data exchange addresses that each TaskManager cannot reach.
    pub(crate) unreachable: BTreeMap<WorkerId, BTreeSet<String>>,
    /// The TaskManagers that do not share each directory.
    pub(crate) unshared: BTreeMap<PathBuf, BTreeSet<WorkerId>>,
    /// The checkpoint directory of each job that takes checkpoints.
    pub(crate) directories: BTreeMap<JobId, PathBuf>,
}

impl PathHealth {
    pub(super) fn remove_worker(&mut self, worker: &WorkerId) {
        self.unreachable.remove(worker);
        for workers in self.unshared.values_mut() {
            workers.remove(worker);
        }
    }

    /// Whether a TaskManager is known not to share a directory.
    pub(crate) fn lacks_directory(&self, worker: &WorkerId, directory: &Path) -> bool {
        self.unshared.get(directory).is_some_and(|workers| workers.contains(worker))
    }

    /// Whether a TaskManager is known not to share a job's checkpoint directory.
    pub(super) fn lacks_storage_of(&self, job: JobId, worker: &WorkerId) -> bool {
        self.directories.get(&job).is_some_and(|directory| self.lacks_directory(worker, directory))
    }

    /// Whether a job without periodic checkpoints may fail to write its final one from a TaskManager.
    pub(super) fn may_lack_storage_of(&self, job: JobId, worker: &WorkerId) -> bool {
        !self.directories.contains_key(&job) && self.unshared.values().any(|workers| workers.contains(worker))
    }

    /// Describes the first TaskManager that does not share the job's checkpoint directory, if there is one.
    pub(crate) fn storage_problem(&self, job: JobId) -> Option<String> {
        let directory = self.directories.get(&job)?;
        Some(describe_unshared(self.unshared.get(directory)?.first()?, directory))
    }
}

/// Describes an unshared directory, with the remedy.
pub(crate) fn describe_unshared(worker: &WorkerId, directory: &Path) -> String {
    format!(
        "TaskManager {worker} does not share the checkpoint directory {} with the leader: mount the same storage \
         on both hosts",
        directory.display()
    )
}
