//! The in-memory state that the checks of a pipeline job share with each other and with users' requests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use streamkeeper_dataflow::base::job_id::JobId;

/// The entry of each pipeline job that this leader has followed.
#[derive(Default)]
pub(crate) struct PipelineRegistry(Mutex<BTreeMap<JobId, Arc<PipelineEntry>>>);

#[derive(Default)]
pub(crate) struct PipelineEntry {
    /// Why some tables are not mirrored. `None` before the first check.
    pub(crate) problems: Mutex<Option<Vec<String>>>,
    /// Is held from a controller's step to the request of its version, so that two steps never overlap.
    pub(crate) step_lock: Mutex<()>,
    /// Whether the leader has tried to resume the job since it failed.
    pub(crate) has_tried_resuming: AtomicBool,
    /// The last observed progress, and when it was first observed.
    progress: Mutex<Option<(SnapshotProgress, Instant)>>,
}

/// How far a version has come towards its first checkpoint.
#[derive(PartialEq, Eq)]
pub(crate) struct SnapshotProgress {
    /// The id of the upgrade that has started the version.
    pub(crate) upgrade: Option<String>,
    pub(crate) unread_tables: usize,
    /// The rows that were read from those tables.
    pub(crate) rows: u64,
}

impl PipelineRegistry {
    pub(crate) fn entry(&self, job: JobId) -> Arc<PipelineEntry> {
        Arc::clone(self.0.lock().entry(job).or_default())
    }

    pub(crate) fn retain(&self, is_needed: impl Fn(JobId) -> bool) {
        self.0.lock().retain(|job, _| is_needed(*job));
    }

    /// The problems of each job, by id.
    pub(crate) fn problems(&self) -> BTreeMap<String, Option<Vec<String>>> {
        self.0.lock().iter().map(|(job, entry)| (job.to_string(), entry.problems.lock().clone())).collect()
    }
}

impl PipelineEntry {
    /// Records a version's progress, and returns for how long it has been the same.
    pub(crate) fn stalled_for(&self, progress: SnapshotProgress) -> Duration {
        let mut last = self.progress.lock();
        last.take_if(|(known, _)| *known != progress);
        last.get_or_insert_with(|| (progress, Instant::now())).1.elapsed()
    }
}
