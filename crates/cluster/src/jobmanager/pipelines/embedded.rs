//! The requests of a process that runs one pipeline on a cluster of its own, without a REST API.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_coordination::jobs::{JobSpec, JobState, JobStore};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::monitoring::table_status::TableStatus;
use streamkeeper_zookeeper::block_on;

use super::status::{is_restarting, source_tables};
use crate::jobmanager::documents::desired::{UpgradeStatus, last_upgrade};
use crate::jobmanager::documents::successors::direct_successor;
use crate::jobmanager::handle::JobManagerHandle;
use crate::jobmanager::submission::submit::Sinks;
use crate::jobmanager::view::JobView;
use crate::pipeline::RevisionCause;
use crate::sealed::open_job;

/// The state of a pipeline job.
pub struct PipelineReport {
    /// The job.
    pub job: JobView,
    /// The status of its source tables.
    pub tables: Vec<TableStatus>,
    /// Why some tables are not mirrored.
    pub problems: Vec<String>,
    /// Whether a task has failed, and has not been deployed again.
    pub is_restarting: bool,
    /// The job as which the leader has resumed this one.
    pub successor: Option<JobId>,
    /// Whether the job has ended, and the leader has had its chance to resume it.
    pub has_ended: bool,
}

impl JobManagerHandle {
    /// Submits a job. If it restores a checkpoint, that one must be [abandoned](super::abandoned).
    ///
    /// # Errors
    /// As [`Self::submit`].
    pub fn submit_after_abandoned(&self, job: JobId, spec: JobSpec) -> Result<()> {
        self.submit_job(job, spec, Sinks::Abandoned).map(drop)
    }

    /// Reports on a pipeline job, once the leader has seen it.
    ///
    /// # Errors
    /// If ZooKeeper or the JobManager has stopped.
    pub fn pipeline_report(&self, id: JobId) -> Result<Option<PipelineReport>> {
        let Some(job) = self.job(id)? else { return Ok(None) };
        let has_failed = job.state == JobState::Failed;
        // Read this first, because it is set after the successor was submitted.
        let has_tried_resuming = self.pipelines.entry(id).has_tried_resuming.load(Ordering::Acquire);
        let successor = if has_failed && has_tried_resuming { self.stored_successor_of(id)? } else { None };
        Ok(Some(PipelineReport {
            tables: source_tables(&job),
            problems: self.problems_of_pipeline(id),
            is_restarting: is_restarting(&job),
            successor,
            has_ended: if has_failed { has_tried_resuming } else { job.state.is_terminal() },
            job,
        }))
    }

    /// The cached documents may lack a successor that was submitted a moment ago.
    fn stored_successor_of(&self, job: JobId) -> Result<Option<JobId>> {
        let jobs = block_on(JobStore::new(self.cluster().clone()).list())?;
        Ok(direct_successor(&jobs, &job.to_string()).and_then(|id| id.parse().ok()))
    }

    /// A job's current spec, with its passwords in plain text.
    ///
    /// # Errors
    /// If the job has no spec.
    pub fn opened_spec(&self, job: JobId) -> Result<JobSpec> {
        let invalid = |reason: String| Error::invalid_job(job.to_string(), reason);
        open_job(&self.spec_of(job)?.ok_or_else(|| invalid("it has ended".to_owned()))?).map_err(invalid)
    }

    /// Requests a version of a live pipeline job that reads these SQL tables again. Returns the upgrade's id.
    ///
    /// # Errors
    /// If the source or the target fails, or another upgrade does not end.
    pub fn reread_pipeline(&self, job: JobId, tables: Vec<String>) -> Result<JobId> {
        let id = JobId::random();
        self.revise_pipeline(job, id, RevisionCause::Reread(tables), None, false).map(|_| id)
    }

    /// The status of a job's last upgrade, as it is stored now.
    ///
    /// # Errors
    /// If ZooKeeper has stopped.
    pub fn stored_upgrade(&self, job: JobId) -> Result<Option<UpgradeStatus>> {
        Ok(self.read_job_documents(job)?.as_ref().and_then(last_upgrade))
    }

    /// Takes a checkpoint, and returns whether all rows before its barrier have reached the sinks.
    ///
    /// # Errors
    /// If the checkpoint fails, or takes longer than `timeout`.
    pub fn take_checkpoint(&self, job: JobId, timeout: Duration) -> Result<bool> {
        let started_at = Instant::now();
        let checkpoint = self.checkpoint_while(job, || Ok(started_at.elapsed() < timeout))?;
        let view = self.job(job)?;
        Ok(view.is_some_and(|view| view.history.unaligned.persisted_bytes(checkpoint, |_| true) == 0))
    }
}
