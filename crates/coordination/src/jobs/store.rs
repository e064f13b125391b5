//! Client operations on jobs: submission and changes of the desired state.
//!
//! Invariant: a job id identifies one job for as long as its result is retained, so submission is idempotent.

use std::sync::Arc;
use std::time::Instant;

use serde_json::Value;
use streamkeeper_zookeeper::{CreateMode, Error as ZkError, Multi};

use super::document::{
    Assignment, CheckpointPointer, Desired, DesiredState, JobResult, JobSpec, JobState, JobStatus,
};
use super::view::{Job, JobsView};
use crate::cluster::{Cluster, now_ms};
use crate::document::{encode, encode_large, read};
use crate::error::{Error, Result, is_race};
use crate::layout::{JobPart, validate_name};

/// Maximum number of jobs, including ended ones.
pub(crate) const MAX_JOBS: usize = 10_000;

/// Maximum number of attempts of a write that conflicts with concurrent writes.
const MAX_WRITE_ATTEMPTS: usize = 20;

/// The outcome of a job submission.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SubmitOutcome {
    /// The job is new.
    New,
    /// An identical job already exists.
    AlreadyThere,
}

/// The ids of all jobs at one moment, including ended ones.
#[derive(Debug, Clone)]
pub struct JobIds {
    /// The ids, in no order.
    pub ids: Vec<String>,
    /// The version of the jobs' parent znode, which each [`JobStore::submit_after`] raises.
    version: i32,
}

/// The jobs of a cluster, for its clients.
#[derive(Clone)]
pub struct JobStore {
    cluster: Cluster,
}

impl JobStore {
    /// The jobs of `cluster`.
    pub fn new(cluster: Cluster) -> Self {
        Self { cluster }
    }

    /// Submits a job in one transaction. Idempotent.
    ///
    /// # Errors
    /// [`Error::JobExists`] if a different job has this id; [`Error::JobEnded`] if the job has already ended;
    /// [`Error::Unresolved`] if the outcome is unknown; [`Error::InvalidName`], [`Error::InvalidDocument`],
    /// [`Error::TooMany`], [`Error::ZooKeeper`].
    pub async fn submit(&self, job: &str, spec: &JobSpec) -> Result<SubmitOutcome> {
        self.submit_at(job, spec, None).await
    }

    /// Lists the jobs, so that the caller can check a new job against them before [`Self::submit_after`].
    ///
    /// # Errors
    /// [`Error::ZooKeeper`].
    pub async fn ids(&self) -> Result<JobIds> {
        self.cluster.sync().await?;
        let (ids, stat) = self.cluster.zookeeper().children(&self.cluster.layout().jobs()).await?;
        Ok(JobIds { ids, version: stat.version })
    }

    /// Like [`Self::submit`], unless this function has added another job since `checked` was read.
    ///
    /// # Errors
    /// As [`Self::submit`], and [`Error::Changed`] if the caller must check the jobs again.
    pub async fn submit_after(&self, checked: &JobIds, job: &str, spec: &JobSpec) -> Result<SubmitOutcome> {
        self.submit_at(job, spec, Some(checked.version)).await
    }

    async fn submit_at(&self, job: &str, spec: &JobSpec, version: Option<i32>) -> Result<SubmitOutcome> {
        validate_name("job id", job)?;
        let mut attempt = Attempt::new(format!("submit job {job}"));
        let result = self.try_submit(job, spec, version, &mut attempt.outcome_unknown).await;
        attempt.classify_result(result)
    }

    async fn try_submit(
        &self,
        job: &str,
        spec: &JobSpec,
        version: Option<i32>,
        outcome_unknown: &mut bool,
    ) -> Result<SubmitOutcome> {
        let layout = self.cluster.layout();
        let mut is_overtaken = false;
        for _ in 0..MAX_WRITE_ATTEMPTS {
            let found = self.documents(job, &[JobPart::Result, JobPart::Spec]).await?;
            if let Some((text, _)) = &found[0] {
                return Err(job_ended_error(job, read(&layout.job_document(job, JobPart::Result), text)?));
            }
            if let Some((text, _)) = &found[1] {
                let stored: JobSpec = read(&layout.job_document(job, JobPart::Spec), text)?;
                if !stored.is_same_as(spec) {
                    return Err(Error::JobExists { job: job.to_owned() });
                }
                let is_own_submission = *outcome_unknown && stored.submitted_ms == spec.submitted_ms;
                return Ok(if is_own_submission { SubmitOutcome::New } else { SubmitOutcome::AlreadyThere });
            }

            // This follows the read, because the overtaking write may be this job's own lost one.
            if is_overtaken {
                return Err(Error::Changed { path: layout.jobs() });
            }

            let mut transaction = self.create_transaction(job, spec).await?;
            if version.is_some() {
                transaction = transaction.set(&layout.jobs(), "", version);
            }
            match self.cluster.zookeeper().multi(transaction).await {
                Ok(_) => return Ok(SubmitOutcome::New),
                Err(error) if error.is_outcome_unknown() => *outcome_unknown = true,
                Err(ZkError::Multi { source, .. }) if is_race(&source) => {
                    is_overtaken = matches!(*source, ZkError::BadVersion { .. });
                }
                Err(error) => return Err(error.into()),
            }
            self.cluster.sync().await?;
        }
        Err(Error::Contended { scope: format!("job {job}"), attempts: MAX_WRITE_ATTEMPTS })
    }

    async fn create_transaction(&self, job: &str, spec: &JobSpec) -> Result<Multi> {
        let zookeeper = self.cluster.zookeeper();
        let layout = self.cluster.layout();
        let jobs = zookeeper.exists(&layout.jobs()).await?.map_or(0, |stat| stat.num_children);
        if usize::try_from(jobs).unwrap_or(0) >= MAX_JOBS {
            return Err(Error::TooMany { what: "jobs", limit: MAX_JOBS });
        }

        let mut multi = Multi::new();
        let node = layout.job(job);
        if zookeeper.exists(&node).await?.is_none() {
            multi = multi.create(&node, "", CreateMode::Persistent);
        }

        let status = JobStatus { state: JobState::Created, since_ms: now_ms(), ..JobStatus::default() };
        for part in JobPart::LIVE {
            let path = layout.job_document(job, part);
            let text = match part {
                JobPart::Spec => encode_large(&path, spec)?,
                JobPart::Desired => encode(&path, &Desired::default())?,
                JobPart::Assignment => encode(&path, &Assignment::default())?,
                JobPart::Status => encode(&path, &status)?,
                JobPart::Checkpoint | JobPart::Result => encode(&path, &CheckpointPointer::default())?,
            };
            multi = multi.create(&path, text, CreateMode::Persistent);
        }
        Ok(multi)
    }

    /// Stores the result of a job that has ended in another cluster, unless a job has this id. The current leader
    /// may not count it towards the limit of retained results.
    ///
    /// # Errors
    /// [`Error::InvalidName`], [`Error::InvalidDocument`], [`Error::ZooKeeper`].
    pub async fn insert_ended(&self, job: &str, result: &JobResult) -> Result<()> {
        validate_name("job id", job)?;
        let layout = self.cluster.layout();
        let path = layout.job_document(job, JobPart::Result);
        let transaction = Multi::new().create(&layout.job(job), "", CreateMode::Persistent).create(
            &path,
            encode(&path, result)?,
            CreateMode::Persistent,
        );
        match self.cluster.zookeeper().multi(transaction).await {
            Err(ZkError::Multi { source, .. }) if matches!(*source, ZkError::NodeExists { .. }) => Ok(()),
            written => Ok(written.map(drop)?),
        }
    }

    /// Sets a job's desired state. Writes nothing if it is unchanged.
    ///
    /// # Errors
    /// [`Error::NoJob`], [`Error::JobEnded`], [`Error::Contended`], [`Error::Unresolved`],
    /// [`Error::ZooKeeper`].
    pub async fn desire(&self, job: &str, desired: &Desired) -> Result<()> {
        self.write_desired(job, &|_| Some(desired.clone())).await
    }

    /// Updates the details of a job's desired state, unless the job is being canceled. `change` maps the
    /// current details to the new ones, and may be called more than once.
    ///
    /// # Errors
    /// As [`Self::desire`], and [`Error::InvalidDocument`] when the job is being canceled.
    pub async fn desire_of_running(
        &self,
        job: &str,
        change: impl Fn(Value) -> Value + Send + Sync,
    ) -> Result<()> {
        let update = |stored: Option<Desired>| {
            let stored = stored.unwrap_or_default();
            if stored.state != DesiredState::Running {
                return None;
            }
            Some(Desired { details: change(stored.details), ..stored })
        };
        self.write_desired(job, &update).await
    }

    /// Applies `update` to a job's desired state. `update` receives `None` if the document is corrupt, and
    /// returns `None` to reject the change because the job is being canceled.
    async fn write_desired(&self, job: &str, update: &DesiredUpdate<'_>) -> Result<()> {
        validate_name("job id", job)?;
        let mut attempt = Attempt::new(format!("write the desired state of job {job}"));
        let result = self.try_write_desired(job, update, &mut attempt.outcome_unknown).await;
        attempt.classify_result(result)
    }

    async fn try_write_desired(
        &self,
        job: &str,
        update: &DesiredUpdate<'_>,
        outcome_unknown: &mut bool,
    ) -> Result<()> {
        let path = self.cluster.layout().job_document(job, JobPart::Desired);
        for _ in 0..MAX_WRITE_ATTEMPTS {
            let found = self.documents(job, &[JobPart::Result, JobPart::Desired]).await?;
            if let Some((text, _)) = &found[0] {
                return Err(job_ended_error(
                    job,
                    read(&self.cluster.layout().job_document(job, JobPart::Result), text)?,
                ));
            }
            let Some((text, version)) = &found[1] else { return Err(Error::NoJob { job: job.to_owned() }) };

            // A corrupt document is replaced.
            let stored = read::<Desired>(&path, text).ok();
            let Some(desired) = update(stored.clone()) else {
                let reason = "the job is being canceled".into();
                return Err(Error::InvalidDocument { scope: path, reason });
            };
            if stored.as_ref() == Some(&desired) {
                return Ok(());
            }

            match self.cluster.zookeeper().set(&path, encode_large(&path, &desired)?, Some(*version)).await {
                Ok(_) => return Ok(()),
                Err(error) if error.is_outcome_unknown() => *outcome_unknown = true,
                Err(error) if is_race(&error) => {}
                Err(error) => return Err(error.into()),
            }
            self.cluster.sync().await?;
        }
        Err(Error::Contended { scope: format!("job {job}"), attempts: MAX_WRITE_ATTEMPTS })
    }

    /// Requests that the leader cancel a job.
    ///
    /// # Errors
    /// As [`Self::desire`].
    pub async fn cancel(&self, job: &str) -> Result<()> {
        self.desire(job, &Desired { state: DesiredState::Canceled, ..Desired::default() }).await
    }

    /// Reads all documents of a job.
    ///
    /// # Errors
    /// [`Error::NoJob`], [`Error::ZooKeeper`].
    pub async fn get(&self, job: &str) -> Result<Job> {
        validate_name("job id", job)?;
        let mut parts = JobPart::LIVE.to_vec();
        parts.push(JobPart::Result);

        let mut documents = Job::default();
        for (part, found) in parts.iter().zip(self.documents(job, &parts).await?) {
            documents.observe(*part, found.as_ref().map(|(text, version)| (text.as_slice(), *version)));
        }
        if documents == Job::default() {
            return Err(Error::NoJob { job: job.to_owned() });
        }
        Ok(documents)
    }

    /// Returns a snapshot of all jobs.
    ///
    /// # Errors
    /// [`Error::ZooKeeper`], [`Error::WatchEnded`].
    pub async fn list(&self) -> Result<Arc<JobsView>> {
        Ok(self.cluster.watch_jobs().await?.peek())
    }

    async fn documents(&self, job: &str, parts: &[JobPart]) -> Result<Vec<Option<(Vec<u8>, i32)>>> {
        documents(&self.cluster, job, parts).await
    }
}

/// Computes the new desired state from the current one. It returns `None` if the change is not allowed.
type DesiredUpdate<'a> = dyn Fn(Option<Desired>) -> Option<Desired> + Sync + 'a;

/// A write that is retried until its outcome is known.
struct Attempt {
    operation: String,
    started: Instant,
    /// Whether a request was sent whose response was lost.
    outcome_unknown: bool,
}

impl Attempt {
    fn new(operation: String) -> Self {
        Self { operation, started: Instant::now(), outcome_unknown: false }
    }

    /// Maps a ZooKeeper error after a lost response to [`Error::Unresolved`], as the write may have been
    /// applied.
    fn classify_result<T>(self, result: Result<T>) -> Result<T> {
        match result {
            Err(Error::ZooKeeper(error)) if self.outcome_unknown => {
                tracing::debug!("{}: {error}", self.operation);
                Err(Error::Unresolved { operation: self.operation, waited: self.started.elapsed() })
            }
            result => result,
        }
    }
}

/// Reads the content and version of the given documents of a job.
pub(super) async fn documents(
    cluster: &Cluster,
    job: &str,
    parts: &[JobPart],
) -> Result<Vec<Option<(Vec<u8>, i32)>>> {
    let paths = parts.iter().map(|part| cluster.layout().job_document(job, *part)).collect();
    let found = cluster.zookeeper().get_many(paths).await?;
    Ok(found.into_iter().map(|found| found.map(|(text, stat)| (text, stat.version))).collect())
}

pub(super) fn job_ended_error(job: &str, result: JobResult) -> Error {
    Error::JobEnded { job: job.to_owned(), result: Box::new(result) }
}
