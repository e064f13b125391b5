//! The last in-memory state of jobs that ended under this leader. ZooKeeper stores only their results.
//!
//! Invariant: the latest [`MAX_ARCHIVED`] jobs are retained.

use std::collections::VecDeque;

use streamkeeper_dataflow::base::job_id::JobId;

use crate::jobmanager::leader::job::ManagedJob;

/// Maximum number of archived jobs.
const MAX_ARCHIVED: usize = 100;

/// The jobs that ended most recently.
#[derive(Default)]
pub(crate) struct JobArchive(VecDeque<(JobId, ManagedJob)>);

impl JobArchive {
    pub(crate) fn insert(&mut self, id: JobId, job: ManagedJob) {
        self.0.push_back((id, job));
        if self.0.len() > MAX_ARCHIVED {
            self.0.pop_front();
        }
    }

    pub(crate) fn get(&self, id: JobId) -> Option<&ManagedJob> {
        self.0.iter().find(|(archived_id, _)| *archived_id == id).map(|(_, job)| job)
    }
}
