//! The leader's reads and writes in ZooKeeper, behind a trait that the simulation also implements.
//!
//! Invariant: a write that returns `Ok` happened while its epoch was the latest. After
//! [`StoreError::Deposed`], the caller does not need to know the outcome.

use std::future::Future;

use streamkeeper_coordination::election::Leadership;
use streamkeeper_coordination::jobs::{CheckpointPointer, Job, JobResult, JobSpec, JobStore, JobUpdate};
use streamkeeper_coordination::{Cluster, Error, Result as CoordinationResult};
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
pub(crate) trait LeaderStore: Send + Sync {
    /// The leader epoch.
    fn epoch(&self) -> u64;

    /// The cluster's address in ZooKeeper: the servers, and its path there.
    fn cluster_address(&self) -> String {
        String::new()
    }

    /// The cluster in ZooKeeper and the leader's id, for confirming the leadership. A simulation has none.
    fn membership(&self) -> Option<(Cluster, String)> {
        None
    }

    /// Reads a job's current documents.
    fn read(&self, job: &str) -> Result<Job, StoreError>;

    /// Replaces documents of a job.
    fn update(&self, update: JobUpdate) -> Result<(), StoreError>;

    /// Restores a job's spec if it was modified or deleted externally. Returns whether it restored the spec.
    fn restore_modified_spec(&self, job: &str, spec: &JobSpec) -> Result<bool, StoreError>;

    /// Replaces a job's checkpoint pointer.
    fn complete_checkpoint(&self, job: &str, pointer: &CheckpointPointer) -> Result<(), StoreError>;

    /// Replaces a job's documents with its result.
    fn end(&self, job: &str, result: &JobResult) -> Result<(), StoreError>;
}

impl LeaderStore for Leadership {
    fn epoch(&self) -> u64 {
        self.epoch()
    }

    fn cluster_address(&self) -> String {
        format!("{}{}", self.cluster().zookeeper().options().quorum, self.cluster().layout().base())
    }

    fn membership(&self) -> Option<(Cluster, String)> {
        Some((self.cluster().clone(), self.document().leader.clone()))
    }

    fn read(&self, job: &str) -> Result<Job, StoreError> {
        let store = JobStore::new(self.cluster().clone());
        retry_while_leading(self, || async {
            self.cluster().sync().await?;
            store.get(job).await
        })
    }

    fn update(&self, update: JobUpdate) -> Result<(), StoreError> {
        let updates = [update];
        retry_while_leading(self, || self.update_jobs(&updates))
    }

    fn restore_modified_spec(&self, job: &str, spec: &JobSpec) -> Result<bool, StoreError> {
        retry_while_leading(self, || self.put_back_spec(job, spec))
    }

    fn complete_checkpoint(&self, job: &str, pointer: &CheckpointPointer) -> Result<(), StoreError> {
        retry_while_leading(self, || self.complete_checkpoint(job, pointer)).map(|_| ())
    }

    fn end(&self, job: &str, result: &JobResult) -> Result<(), StoreError> {
        retry_while_leading(self, || self.end_job(job, result))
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
