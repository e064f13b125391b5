//! The known faults of network paths and of the checkpoint storage. `health` places jobs around them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use streamkeeper_dataflow::base::ids::WorkerId;
use streamkeeper_dataflow::base::job_id::JobId;

/// The known faults between TaskManagers, and between them and the checkpoint storage or a job's services.
#[derive(Debug, Default)]
pub(crate) struct PathHealth {
    /// The data exchange addresses that each TaskManager cannot reach.
    pub(crate) unreachable: BTreeMap<WorkerId, BTreeSet<String>>,
    /// The TaskManagers that do not share each directory.
    pub(crate) unshared: BTreeMap<PathBuf, BTreeSet<WorkerId>>,
    /// The checkpoint directory of each job that takes checkpoints.
    pub(crate) directories: BTreeMap<JobId, PathBuf>,
    /// The TaskManagers that could not reach a job's sources or sinks.
    cut_offs: BTreeMap<(JobId, WorkerId), CutOff>,
}

#[derive(Debug, Default)]
struct CutOff {
    endpoints: BTreeSet<String>,
    /// Until when placement avoids the TaskManager.
    avoided_until: Option<u64>,
}

impl PathHealth {
    pub(super) fn remove_worker(&mut self, worker: &WorkerId) {
        self.unreachable.remove(worker);
        for workers in self.unshared.values_mut() {
            workers.remove(worker);
        }
        self.cut_offs.retain(|(_, other), _| other != worker);
    }

    pub(super) fn remove_job(&mut self, job: JobId) {
        self.directories.remove(&job);
        self.cut_offs.retain(|(other, _), _| *other != job);
    }

    /// Records that a TaskManager cannot reach an endpoint of a job, which avoids it until the given time.
    pub(crate) fn record_cut_off(&mut self, job: JobId, worker: &WorkerId, endpoint: &str, until: u64) {
        let cut_off = self.cut_offs.entry((job, worker.clone())).or_default();
        cut_off.endpoints.insert(endpoint.to_owned());
        cut_off.avoided_until = Some(until);
    }

    /// Records that a TaskManager has reached all its [missed endpoints](Self::missed_endpoints) of a job.
    pub(crate) fn clear_cut_off(&mut self, job: JobId, worker: &WorkerId) {
        self.cut_offs.remove(&(job, worker.clone()));
    }

    pub(crate) fn expire_cut_offs(&mut self, now: u64) {
        for cut_off in self.cut_offs.values_mut() {
            cut_off.avoided_until.take_if(|until| *until <= now);
        }
    }

    /// The endpoints of these jobs that a TaskManager did not reach when it was last probed.
    pub(crate) fn missed_endpoints(&self, jobs: &BTreeSet<JobId>, worker: &WorkerId) -> BTreeSet<String> {
        let cut_offs = jobs.iter().filter_map(|job| self.cut_offs.get(&(*job, worker.clone())));
        cut_offs.flat_map(|cut_off| cut_off.endpoints.iter().cloned()).collect()
    }

    /// Whether a TaskManager has recently failed to reach one of a job's sources or sinks.
    pub(super) fn is_cut_off(&self, job: JobId, worker: &WorkerId) -> bool {
        !self.cut_offs.is_empty()
            && self
                .cut_offs
                .get(&(job, worker.clone()))
                .is_some_and(|cut_off| cut_off.avoided_until.is_some())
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
