//! The limits on the state of one job in one process.

use std::cell::RefCell;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

pub(crate) const MEMORY_LIMIT_KEY: &str = "state.job.memory-limit";
pub(crate) const DISK_LIMIT_KEY: &str = "state.job.disk-limit";

/// The memory and the local disk that a job's state may use in each process. `None` means no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StateLimits {
    /// State beyond this size spills, and the job fails if it cannot.
    pub memory_bytes: Option<u64>,
    /// The job fails when its files in the spill directory would exceed this size.
    pub disk_bytes: Option<u64>,
}

/// The bytes that a job's files take in the spill directory.
#[derive(Debug)]
pub(crate) struct DiskQuota {
    limit: u64,
    used: AtomicU64,
}

/// The cause of an I/O error when a write exceeds a [`DiskQuota`].
#[derive(Debug, thiserror::Error)]
#[error("the job's state needs more than its limit of {} MiB on the local disk", .0 >> 20)]
pub(super) struct DiskLimitExceeded(u64);

thread_local! {
    static TASK_QUOTA: RefCell<Option<Arc<DiskQuota>>> = const { RefCell::new(None) };
}

impl DiskQuota {
    pub(super) fn new(limit: u64) -> Self {
        Self { limit, used: AtomicU64::new(0) }
    }

    /// Sets the quota of the spill files that this thread creates from a directory's path alone.
    pub(crate) fn set_current(quota: Option<Arc<Self>>) {
        TASK_QUOTA.set(quota);
    }

    pub(super) fn current() -> Option<Arc<Self>> {
        TASK_QUOTA.with_borrow(Clone::clone)
    }

    pub(super) fn acquire(&self, bytes: u64) -> io::Result<()> {
        if self.used.fetch_add(bytes, Ordering::Relaxed) + bytes > self.limit {
            self.release(bytes);
            return Err(io::Error::new(ErrorKind::QuotaExceeded, DiskLimitExceeded(self.limit)));
        }
        Ok(())
    }

    pub(super) fn release(&self, bytes: u64) {
        self.used.fetch_sub(bytes, Ordering::Relaxed);
    }
}
