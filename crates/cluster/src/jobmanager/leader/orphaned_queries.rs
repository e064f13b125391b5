//! Cancels the queries of scripts and SQL Gateway sessions whose JobManager is gone. No other process can fetch
//! their rows, so they would hold their slots until `client.heartbeat.timeout`.

use std::collections::BTreeSet;
use std::time::Duration;

use streamkeeper_cluster_common::error::Result;
use streamkeeper_cluster_common::journal::{JournalEntry, Kind};
use streamkeeper_coordination::jobs::DesiredState;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_zookeeper::block_on;

use crate::jobmanager::activity::NextRun;
use crate::jobmanager::handle::JobManagerHandle;

/// A JobManager that has lost its ZooKeeper session has this long to open another.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The queries whose JobManager was missing at the last check.
#[derive(Default)]
pub(crate) struct OrphanedQueries(BTreeSet<JobId>);

impl OrphanedQueries {
    pub(crate) fn check(&mut self, handle: &JobManagerHandle) -> Result<NextRun> {
        let suspects = std::mem::take(&mut self.0);
        let jobs = handle.job_documents()?.unwrap_or_default();
        let wanted = jobs.live().filter(|(_, job)| {
            job.desired.as_ref().is_none_or(|desired| desired.value.state == DesiredState::Running)
        });
        let fetched_elsewhere = Vec::from_iter(wanted.filter_map(|(id, job)| {
            let client = job.spec.as_ref()?.value.details.fetched_by.as_deref()?;
            (client != handle.id()).then_some((id.parse::<JobId>().ok()?, client))
        }));
        if fetched_elsewhere.is_empty() {
            return Ok(NextRun::AfterChange);
        }

        let job_managers = block_on(handle.cluster().candidates())?;
        for (job, client) in fetched_elsewhere {
            if job_managers.iter().any(|job_manager| job_manager.id == client) {
                continue;
            }
            self.0.insert(job);
            if suspects.contains(&job) {
                handle.cancel(job)?;
                let entry = JournalEntry::new(Kind::Request).job(job).actor("leader").subject("cancel");
                handle.journal().record(entry.reason(format!("its client, JobManager {client}, is gone")));
            }
        }
        Ok(NextRun::AfterInterval)
    }
}
