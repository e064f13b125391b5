//! The handle through which a leader makes fenced writes.
//!
//! Invariant: every successful write through the handle took effect while its epoch was the latest.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use streamkeeper_zookeeper::Error as ZkError;
use tokio::sync::watch;

use super::LeaderDocument;
use super::core::HeldLeadership;
use crate::cluster::Cluster;
use crate::error::{Error, Result};
use crate::guard::{Guard, Write};
use crate::jobs::{JobCache, ResultCache};

/// Delay before a failed read is retried.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The handle for the fenced writes of one epoch's leader. Clones share the same leadership.
#[derive(Clone)]
pub struct Leadership {
    inner: Arc<Inner>,
}

struct Inner {
    cluster: Cluster,
    document: LeaderDocument,
    version: i32,
    revoked: watch::Sender<bool>,
    job_caches: Mutex<HashMap<String, Arc<tokio::sync::Mutex<JobCache>>>>,
    results: tokio::sync::Mutex<ResultCache>,
}

impl Leadership {
    pub(super) fn new(cluster: Cluster, held: &HeldLeadership) -> Self {
        Self {
            inner: Arc::new(Inner {
                cluster,
                document: held.document.clone(),
                version: held.version,
                revoked: watch::Sender::new(false),
                job_caches: Mutex::default(),
                results: tokio::sync::Mutex::default(),
            }),
        }
    }

    /// The epoch, which every command of this leader carries as its fencing token.
    pub fn epoch(&self) -> u64 {
        self.inner.document.epoch
    }

    /// The document that this leader wrote to `leader/epoch`.
    pub fn document(&self) -> &LeaderDocument {
        &self.inner.document
    }

    /// The cluster of this leader.
    pub fn cluster(&self) -> &Cluster {
        &self.inner.cluster
    }

    /// Whether the leadership is known to be revoked. ZooKeeper rejects the writes of a deposed leader even
    /// before that leader notices.
    pub fn is_revoked(&self) -> bool {
        *self.inner.revoked.borrow()
    }

    /// Waits until the leadership is known to be revoked.
    pub async fn revoked(&self) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.inner.revoked.subscribe().wait_for(|revoked| *revoked).await;
    }

    pub(super) fn revoke(&self) {
        self.inner.revoked.send_replace(true);
    }

    pub(super) fn is_same_leadership(&self, held: &HeldLeadership) -> bool {
        self.inner.version == held.version && self.inner.document == held.document
    }

    /// Applies `writes` atomically, provided that this leadership is still current.
    ///
    /// # Errors
    /// [`Error::Unresolved`] if the outcome is unknown. Nothing was written after [`Error::Deposed`],
    /// [`Error::Changed`] or [`Error::ZooKeeper`] (no connection, or a rejected request).
    pub(crate) async fn write(&self, operation: &str, writes: &[Write]) -> Result<()> {
        let guard = Guard { epoch: self.epoch(), version: self.inner.version };
        let written =
            guard.write(&self.inner.cluster, operation, writes, self.inner.revoked.subscribe()).await;
        // Revoke the leadership after a failed epoch check, which is final because the version of
        // `leader/epoch` only increases.
        if matches!(written, Err(Error::Deposed { .. })) {
            self.revoke();
        }
        written
    }

    /// Runs a read that prepares a write, and retries it after transient errors. A read thus never reports a
    /// lost connection, which the caller would mistake for a write with an unknown outcome.
    pub(crate) async fn read<T, F: Future<Output = Result<T>>>(
        &self,
        operation: &str,
        read: impl Fn() -> F,
    ) -> Result<T> {
        let options = self.inner.cluster.zookeeper().options();
        let started = Instant::now();
        loop {
            match read().await {
                Err(Error::ZooKeeper(error)) if error.is_transient() => {
                    let waited = started.elapsed();
                    if waited >= options.operation_timeout {
                        let operation = operation.to_owned();
                        let quorum = options.quorum.clone();
                        return Err(ZkError::Suspended { operation, quorum, waited }.into());
                    }
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                read => return read,
            }
        }
    }

    /// Returns the cache of a job's documents. Its lock must be held while writing any of them.
    pub(crate) fn job_cache(&self, job: &str) -> Arc<tokio::sync::Mutex<JobCache>> {
        let mut jobs = self.inner.job_caches.lock();
        jobs.entry(job.to_owned()).or_default().clone()
    }

    pub(crate) fn evict_job_cache(&self, job: &str) {
        self.inner.job_caches.lock().remove(job);
    }

    /// Returns the cache of retained job results.
    pub(crate) fn result_cache(&self) -> &tokio::sync::Mutex<ResultCache> {
        &self.inner.results
    }
}

impl PartialEq for Leadership {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.inner, &other.inner)
    }
}

impl Eq for Leadership {}

impl fmt::Debug for Leadership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Leadership")
            .field("document", &self.inner.document)
            .field("revoked", &self.is_revoked())
            .finish_non_exhaustive()
    }
}
