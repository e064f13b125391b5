//! The leader's reads and writes in ZooKeeper.
//!
//! Invariant: a write that returns `Ok` happened while its epoch was the latest. After
//! [`StoreError::Deposed`], the caller does not need to know the outcome.

use std::future::Future;

use streamkeeper_coordination::election::Leadership;
use streamkeeper_coordination::jobs::{CheckpointPointer, Job, JobResult, JobSpec, JobStore, JobUpdate};
use streamkeeper_coordination::{Error, Result as CoordinationResult};
use streamkeeper_zookeeper::{Error as ZkError, block_on};

/// The name of the operation, for diagnostics when it is blocked.
const OPERATION: &str = "write the leader's updates";

/// Why a read or write failed.
#[derive(Debug)]
pub(crate) enum StoreError {
    /// Leadership was lost, or this process is shutting down.
    Deposed,
    /// The operation failed with a non-transient error.
    Refused(Error),
}

/// The job documents, as the leader of one epoch accesses them. Every call blocks until its outcome is known
/// or leadership is lost.
#[derive(Clone)]
pub(crate) struct LeaderStore(Leadership);

impl LeaderStore {
    pub(crate) fn new(leadership: Leadership) -> Self {
        Self(leadership)
    }

    pub(crate) fn leadership(&self) -> &Leadership {
        &self.0
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.0.epoch()
    }

    /// The cluster's address in ZooKeeper: the servers, and its path there.
    pub(crate) fn cluster_address(&self) -> String {
        let cluster = self.0.cluster();
        format!("{}{}", cluster.zookeeper().options().quorum, cluster.layout().base())
    }

    /// Reads a job's current documents.
    pub(crate) fn read(&self, job: &str) -> Result<Job, StoreError> {
        let store = JobStore::new(self.0.cluster().clone());
        retry_while_leading(&self.0, || async {
            self.0.cluster().sync().await?;
            store.get(job).await
        })
    }

    /// Replaces documents of a job.
    pub(crate) fn update(&self, update: JobUpdate) -> Result<(), StoreError> {
        let updates = [update];
        retry_while_leading(&self.0, || self.0.update_jobs(&updates))
    }

    /// Restores a job's spec if it was modified or deleted externally. Returns whether it restored the spec.
    pub(crate) fn restore_modified_spec(&self, job: &str, spec: &JobSpec) -> Result<bool, StoreError> {
        retry_while_leading(&self.0, || self.0.put_back_spec(job, spec))
    }

    /// Replaces a job's checkpoint pointer.
    pub(crate) fn complete_checkpoint(
        &self,
        job: &str,
        pointer: &CheckpointPointer,
    ) -> Result<(), StoreError> {
        retry_while_leading(&self.0, || self.0.complete_checkpoint(job, pointer)).map(|_| ())
    }

    /// Replaces a job's documents with its result.
    pub(crate) fn end(&self, job: &str, result: &JobResult) -> Result<(), StoreError> {
        retry_while_leading(&self.0, || self.0.end_job(job, result))
    }
}

/// Retries an idempotent operation, blocking until its outcome is known or leadership is lost.
fn retry_while_leading<T, F>(
    leadership: &Leadership,
    mut operation: impl FnMut() -> F,
) -> Result<T, StoreError>
where
    F: Future<Output = CoordinationResult<T>>,
{
    loop {
        if leadership.is_revoked() {
            return Err(StoreError::Deposed);
        }
        match block_on(operation()) {
            Ok(value) => {
                leadership.cluster().has_succeeded(OPERATION);
                return Ok(value);
            }
            Err(Error::Deposed { .. } | Error::ZooKeeper(ZkError::Closed)) => {
                return Err(StoreError::Deposed);
            }
            Err(error) if is_transient(&error) => {
                std::thread::sleep(leadership.cluster().has_failed(OPERATION, &error));
            }
            Err(error) => return Err(StoreError::Refused(error)),
        }
    }
}

fn is_transient(error: &Error) -> bool {
    match error {
        Error::Unresolved { .. } | Error::Contended { .. } | Error::Changed { .. } => true,
        Error::ZooKeeper(error) => error.is_transient(),
        _ => false,
    }
}
