//! The leader's operations on job documents.
//!
//! Invariants: each write is fenced by the epoch, and conditional on the versions that this leader knows. A
//! job's [`CheckpointPointer`] never moves to an older checkpoint. The leader is the only writer of these
//! documents; manual edits, such as from a ZooKeeper shell, are overwritten.

use std::collections::{BTreeMap, BTreeSet};

use streamkeeper_diagnostics::warn;
use streamkeeper_zookeeper::Multi;

use super::cache::JobCache;
use super::document::{Assignment, CheckpointPointer, Desired, JobResult, JobSpec, JobStatus};
use super::results::{MAX_RESULTS, results_to_evict};
use super::store::{documents, job_ended_error};
use crate::cluster::Cluster;
use crate::document::{Versioned, decode, encode, encode_large, read};
use crate::election::Leadership;
use crate::error::{Error, Result};
use crate::guard::Write;
use crate::layout::{JobPart, validate_name};

/// Maximum number of attempts of a write whose document was modified externally.
const MAX_WRITE_ATTEMPTS: usize = 5;

/// The size of a request without its operations, in bytes.
const REQUEST_OVERHEAD_BYTES: usize = 1024;

/// Number of job results that are requested at once.
const READ_BATCH_SIZE: usize = 256;

/// New documents for one job. Documents that are `None` stay unchanged.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct JobUpdate {
    /// The job's id.
    pub job: String,
    /// The job's new definition.
    pub spec: Option<JobSpec>,
    /// The new desired state, with the version that it replaces, so that a concurrent client request is never
    /// overwritten.
    pub desired: Option<Versioned<Desired>>,
    /// The new placement of the job's subtasks.
    pub assignment: Option<Assignment>,
    /// The job's new status.
    pub status: Option<JobStatus>,
}

impl JobUpdate {
    /// Creates an empty update for `job`.
    pub fn new(job: impl Into<String>) -> Self {
        Self { job: job.into(), ..Self::default() }
    }

    /// Sets the spec.
    pub fn spec(mut self, spec: JobSpec) -> Self {
        self.spec = Some(spec);
        self
    }

    /// Sets the assignment.
    pub fn assignment(mut self, assignment: Assignment) -> Self {
        self.assignment = Some(assignment);
        self
    }

    /// Sets the status.
    pub fn status(mut self, status: JobStatus) -> Self {
        self.status = Some(status);
        self
    }

    fn encode_documents(&self, leadership: &Leadership) -> Result<BTreeMap<JobPart, PendingDocument>> {
        let mut pending = BTreeMap::new();
        let path = |part| leadership.cluster().layout().job_document(&self.job, part);
        if let Some(spec) = &self.spec {
            let path = path(JobPart::Spec);
            let data = encode_large(&path, spec)?;
            pending.insert(JobPart::Spec, PendingDocument { path, data, version: None });
        }
        if let Some(desired) = &self.desired {
            let path = path(JobPart::Desired);
            let data = encode_large(&path, &desired.value)?;
            pending.insert(JobPart::Desired, PendingDocument { path, data, version: Some(desired.version) });
        }
        if let Some(assignment) = &self.assignment {
            let path = path(JobPart::Assignment);
            let data = encode_large(&path, assignment)?;
            pending.insert(JobPart::Assignment, PendingDocument { path, data, version: None });
        }
        if let Some(status) = &self.status {
            let path = path(JobPart::Status);
            let data = encode(&path, status)?;
            pending.insert(JobPart::Status, PendingDocument { path, data, version: None });
        }
        Ok(pending)
    }
}

/// A document that is to be written.
struct PendingDocument {
    path: String,
    data: Vec<u8>,
    /// The expected znode version. If `None`, the leader uses its cached version, or reads it.
    version: Option<i32>,
}

/// The outcome of updating a job's [`CheckpointPointer`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PointerUpdate {
    /// The pointer was written.
    Written,
    /// An earlier attempt, whose outcome was unknown, had already written the pointer.
    AlreadyThere,
}

impl Leadership {
    /// Writes job documents in one transaction, or in several consecutive ones if the request would be too
    /// large. The documents of one job are always written atomically.
    ///
    /// # Errors
    /// [`Error::Deposed`]; [`Error::NoJob`] if a document does not exist; [`Error::Changed`] if a desired
    /// state was modified concurrently; [`Error::Unresolved`], [`Error::InvalidDocument`],
    /// [`Error::ZooKeeper`]. Transactions before the failed one remain applied.
    pub async fn update_jobs(&self, updates: &[JobUpdate]) -> Result<()> {
        // Lock the jobs in id order, so that concurrent callers cannot deadlock.
        let mut updates_by_job: BTreeMap<&str, Vec<&JobUpdate>> = BTreeMap::new();
        for update in updates {
            validate_name("job id", &update.job)?;
            updates_by_job.entry(&update.job).or_default().push(update);
        }

        let limit =
            self.cluster().zookeeper().options().max_request_bytes.saturating_sub(REQUEST_OVERHEAD_BYTES);
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        for (job, updates) in updates_by_job {
            let mut pending = BTreeMap::new();
            for update in updates {
                pending.extend(update.encode_documents(self)?);
            }

            let job_bytes: usize = pending
                .values()
                .map(|document| Multi::operation_bytes(&document.path, document.data.len()))
                .sum();
            if batch_bytes + job_bytes > limit && !batch.is_empty() {
                self.write_jobs(std::mem::take(&mut batch)).await?;
                batch_bytes = 0;
            }
            batch_bytes += job_bytes;
            batch.push((job, pending));
        }
        if batch.is_empty() { Ok(()) } else { self.write_jobs(batch).await }
    }

    async fn write_jobs(&self, batch: Vec<(&str, BTreeMap<JobPart, PendingDocument>)>) -> Result<()> {
        let caches: Vec<_> = batch.iter().map(|(job, _)| self.job_cache(job)).collect();
        let mut locked = Vec::with_capacity(caches.len());
        for cache in &caches {
            locked.push(cache.lock().await);
        }

        let mut last_conflict = None;
        for _ in 0..MAX_WRITE_ATTEMPTS {
            let mut writes = Vec::new();
            for ((job, pending), cache) in batch.iter().zip(&mut locked) {
                self.load_missing_versions(job, pending, cache).await?;
                for (part, document) in pending {
                    // Invalidate the cached version until the write is known to have succeeded.
                    let cached_version = cache.versions.remove(part).unwrap_or_default();
                    let version = document.version.unwrap_or(cached_version);
                    writes.push(Write::Set {
                        path: document.path.clone(),
                        data: document.data.clone(),
                        version,
                    });
                }
            }

            match self.write("write job documents", &writes).await {
                Ok(()) => {
                    let mut writes = writes.iter();
                    for ((_, pending), cache) in batch.iter().zip(&mut locked) {
                        for (part, write) in pending.keys().zip(&mut writes) {
                            if let Write::Set { version, .. } = write {
                                cache.versions.insert(*part, version + 1);
                            }
                        }
                    }
                    return Ok(());
                }
                Err(Error::Changed { path }) => {
                    let conflicts_with_client =
                        |document: &PendingDocument| document.path == path && document.version.is_some();
                    if batch.iter().any(|(_, pending)| pending.values().any(conflicts_with_client)) {
                        return Err(Error::Changed { path });
                    }
                    warn!(Retry, "{path} was modified externally; overwriting it");
                    last_conflict = Some(path);
                }
                Err(error) => return Err(error),
            }
        }
        Err(Error::Contended { scope: last_conflict.unwrap_or_default(), attempts: MAX_WRITE_ATTEMPTS })
    }

    async fn load_missing_versions(
        &self,
        job: &str,
        pending: &BTreeMap<JobPart, PendingDocument>,
        cache: &mut JobCache,
    ) -> Result<()> {
        let uncached_parts: Vec<JobPart> =
            pending.keys().filter(|part| !cache.versions.contains_key(part)).copied().collect();
        if uncached_parts.is_empty() {
            return Ok(());
        }

        for (part, found) in
            uncached_parts.iter().zip(self.sync_and_read_documents(job, &uncached_parts).await?)
        {
            let Some((_, version)) = found else {
                self.evict_job_cache(job);
                return Err(Error::NoJob { job: job.to_owned() });
            };
            cache.versions.insert(*part, version);
        }
        Ok(())
    }

    /// Restores a job's spec to `spec` if it was modified or deleted externally. Returns whether it had to be
    /// restored.
    ///
    /// # Errors
    /// [`Error::NoJob`] when the job has ended; [`Error::Deposed`], [`Error::Contended`],
    /// [`Error::Unresolved`], [`Error::ZooKeeper`].
    pub async fn put_back_spec(&self, job: &str, spec: &JobSpec) -> Result<bool> {
        validate_name("job id", job)?;
        let path = self.cluster().layout().job_document(job, JobPart::Spec);
        let data = encode_large(&path, spec)?;

        let cache = self.job_cache(job);
        let mut cache = cache.lock().await;
        for _ in 0..MAX_WRITE_ATTEMPTS {
            let found = self.sync_and_read_documents(job, &[JobPart::Spec, JobPart::Assignment]).await?;
            let [spec_found, Some(_)] = &found[..] else {
                self.evict_job_cache(job);
                return Err(Error::NoJob { job: job.to_owned() });
            };

            let path = path.clone();
            let data = data.clone();
            let write = match spec_found {
                Some((text, _)) if decode(text).as_ref() == Ok(spec) => return Ok(false),
                Some((_, version)) => Write::Set { path, data, version: *version },
                None => Write::Create { path, data },
            };
            cache.versions.remove(&JobPart::Spec);
            match self.write("restore a job's spec", &[write]).await {
                Ok(()) => return Ok(true),
                Err(Error::Changed { path }) => warn!(Retry, "{path} was modified externally again"),
                Err(error) => return Err(error),
            }
        }
        Err(Error::Contended { scope: path, attempts: MAX_WRITE_ATTEMPTS })
    }

    /// Moves a job's [`CheckpointPointer`] to a completed checkpoint, in one transaction. It is idempotent,
    /// so it can be retried after [`Error::Unresolved`]. Sinks may commit, and older checkpoints may be
    /// deleted, only after it succeeds.
    ///
    /// # Errors
    /// [`Error::CheckpointGoesBack`] if the stored pointer names a later checkpoint, or the same one with
    /// different retained checkpoints; [`Error::Deposed`], [`Error::NoJob`], [`Error::Unresolved`],
    /// [`Error::InvalidDocument`], [`Error::ZooKeeper`].
    pub async fn complete_checkpoint(&self, job: &str, pointer: &CheckpointPointer) -> Result<PointerUpdate> {
        validate_name("job id", job)?;
        let path = self.cluster().layout().job_document(job, JobPart::Checkpoint);
        let invalid = |reason: &str| Error::InvalidDocument { scope: path.clone(), reason: reason.into() };
        let Some(new) = pointer.latest() else { return Err(invalid("it lists no checkpoint")) };
        if !pointer.retained.is_sorted_by(|a, b| a < b) {
            return Err(invalid("the ids of the retained checkpoints are not in order"));
        }
        let data = encode(&path, pointer)?;

        let cache = self.job_cache(job);
        let mut cache = cache.lock().await;
        for _ in 0..MAX_WRITE_ATTEMPTS {
            // Invalidate the cached pointer until the outcome of the write is known.
            let stored = match cache.checkpoint.take() {
                Some(stored) => stored,
                None => {
                    let found = self.sync_and_read_documents(job, &[JobPart::Checkpoint]).await?;
                    let Some(Some((text, version))) = found.into_iter().next() else {
                        self.evict_job_cache(job);
                        return Err(Error::NoJob { job: job.to_owned() });
                    };
                    Versioned { value: read::<CheckpointPointer>(&path, &text)?, version }
                }
            };
            if stored.value == *pointer {
                cache.checkpoint = Some(stored);
                return Ok(PointerUpdate::AlreadyThere);
            }

            // Accept the same latest checkpoint if `retained` is unchanged, because the pinned checkpoints
            // (`kept`) may change on their own.
            let same_retained = stored.value.retained == pointer.retained;
            let goes_back = |latest: &u64| *latest > new || *latest == new && !same_retained;
            if let Some(latest) = stored.value.latest().filter(goes_back) {
                cache.checkpoint = Some(stored);
                return Err(Error::CheckpointGoesBack { job: job.to_owned(), latest, new });
            }

            let write = Write::Set { path: path.clone(), data: data.clone(), version: stored.version };
            match self.write("move the checkpoint pointer", &[write]).await {
                Ok(()) => {
                    let version = stored.version + 1;
                    cache.checkpoint = Some(Versioned { value: pointer.clone(), version });
                    return Ok(PointerUpdate::Written);
                }
                Err(Error::Changed { path }) => warn!(Retry, "{path} was modified externally"),
                Err(error) => return Err(error),
            }
        }
        Err(Error::Contended { scope: path.clone(), attempts: MAX_WRITE_ATTEMPTS })
    }

    /// Ends a job permanently. One transaction replaces its documents with its result, and evicts the oldest
    /// results beyond [`MAX_RESULTS`]. Idempotent.
    ///
    /// # Errors
    /// [`Error::JobEnded`] when the job has already ended in another state; [`Error::InvalidDocument`] for a
    /// state that is not terminal; [`Error::Deposed`], [`Error::NoJob`], [`Error::Unresolved`],
    /// [`Error::ZooKeeper`].
    pub async fn end_job(&self, job: &str, result: &JobResult) -> Result<()> {
        self.end_job_keeping(job, result, MAX_RESULTS).await
    }

    /// Like [`Self::end_job`], with a custom retention limit for tests.
    pub async fn end_job_keeping(&self, job: &str, result: &JobResult, limit: usize) -> Result<()> {
        validate_name("job id", job)?;
        let layout = self.cluster().layout();
        let path = layout.job_document(job, JobPart::Result);
        if !result.state.is_terminal() {
            let reason = format!("{} is not a terminal job state", result.state);
            return Err(Error::InvalidDocument { scope: path, reason });
        }
        let data = encode(&path, result)?;

        let cache = self.job_cache(job);
        let _locked = cache.lock().await;
        let mut results = self.result_cache().lock().await;
        let mut may_evict = true;
        for _ in 0..MAX_WRITE_ATTEMPTS {
            let mut parts = vec![JobPart::Result];
            parts.extend(JobPart::LIVE);
            let found = self.sync_and_read_documents(job, &parts).await?;
            if let Some(Some((text, _))) = found.first() {
                let stored: JobResult = read(&path, text)?;
                self.evict_job_cache(job);
                return if stored.state == result.state { Ok(()) } else { Err(job_ended_error(job, stored)) };
            }

            let live: Vec<JobPart> = parts
                .iter()
                .zip(&found)
                .filter(|(_, found)| found.is_some())
                .map(|(part, _)| *part)
                .collect();
            if live.is_empty() {
                self.evict_job_cache(job);
                return Err(Error::NoJob { job: job.to_owned() });
            }

            let mut retained = match results.take() {
                Some(retained) => retained,
                None => self.read("read results", || read_results(self.cluster())).await?,
            };
            let evicted = if may_evict { results_to_evict(&retained, limit) } else { Vec::new() };

            let mut writes = vec![Write::Create { path: path.clone(), data: data.clone() }];
            writes.extend(live.iter().map(|part| Write::Delete { path: layout.job_document(job, *part) }));
            for (_, old) in &evicted {
                writes.push(Write::Delete { path: layout.job_document(old, JobPart::Result) });
                writes.push(Write::Delete { path: layout.job(old) });
            }

            match self.write("end a job", &writes).await {
                Ok(()) => {
                    for old in &evicted {
                        retained.remove(old);
                    }
                    retained.insert((result.ended_ms, job.to_owned()));
                    *results = Some(retained);
                    self.evict_job_cache(job);
                    return Ok(());
                }
                Err(Error::Changed { path }) => {
                    warn!(Retry, "{path} was modified externally");
                    // If an old result cannot be evicted, end the job without evicting any.
                    may_evict = path.starts_with(&format!("{}/", layout.job(job))) && may_evict;
                }
                Err(error) => return Err(error),
            }
        }
        Err(Error::Contended { scope: path, attempts: MAX_WRITE_ATTEMPTS })
    }

    /// Syncs, then reads the content and version of the given documents of a job.
    async fn sync_and_read_documents(
        &self,
        job: &str,
        parts: &[JobPart],
    ) -> Result<Vec<Option<(Vec<u8>, i32)>>> {
        let read = || async {
            self.cluster().sync().await?;
            documents(self.cluster(), job, parts).await
        };
        self.read("read job documents", read).await
    }
}

/// Reads the end time and job id of every result.
async fn read_results(cluster: &Cluster) -> Result<BTreeSet<(u64, String)>> {
    cluster.sync().await?;
    let layout = cluster.layout();
    let (jobs, _) = cluster.zookeeper().children(&layout.jobs()).await?;

    let mut results = BTreeSet::new();
    for jobs in jobs.chunks(READ_BATCH_SIZE) {
        let paths = jobs.iter().map(|job| layout.job_document(job, JobPart::Result)).collect();
        for (job, found) in jobs.iter().zip(cluster.zookeeper().get_many(paths).await?) {
            let Some((text, stat)) = found else { continue };
            // For a corrupt result, use the znode's creation time.
            let created_ms = u64::try_from(stat.ctime).unwrap_or(0);
            let ended_ms = decode::<JobResult>(&text).map_or(created_ms, |result| result.ended_ms);
            results.insert((ended_ms, job.clone()));
        }
    }
    Ok(results)
}
