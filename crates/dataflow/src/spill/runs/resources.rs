//! The memory and the local disk of one store, and the sizes that follow from them.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;

use parking_lot::Mutex;

use crate::base::error::{OperatorError, OperatorResult};
use crate::spill::directory::RunFile;
use crate::spill::failure::{RETRY_INTERVAL, spill_failure};
use crate::spill::memory::StateMemory;
use crate::spill::staged::StagedFile;
use crate::spill::{FILTER_MEMORY_DIVISOR, block_bytes};

/// Smaller files stay in memory, unless memory is scarce.
pub(super) const SMALL_FILE_BYTES: usize = 256 << 10;

/// Files are cut at this fraction (1/n) of the store, which bounds the extra space that a merge needs.
const FILE_SIZE_DIVISOR: u64 = 32;
const MIN_FILE_BYTES: u64 = 4 << 20;
const MAX_FILE_BYTES: u64 = 64 << 20;

/// A write buffer is flushed at this fraction (1/n) of the memory share.
const BUFFER_MEMORY_DIVISOR: usize = 16;

/// A file in memory, or a page of a merge, takes at most this fraction (1/n) of the memory share.
const SCRATCH_MEMORY_DIVISOR: usize = 64;

/// The memory and disk accounts that the files of a store share.
#[derive(Debug)]
pub(super) struct Resources {
    pub(super) memory: Arc<StateMemory>,
    /// The store's share of the memory budget, in bytes.
    pub(super) memory_share: AtomicUsize,
    /// The visible bytes of all runs.
    pub(super) stored_bytes: AtomicU64,
    pub(super) min_file_bytes: u64,
    /// Whether the owner has all entries in memory, and can write them again.
    pub(super) is_fully_cached: AtomicBool,
    pub(super) staging_directory: Mutex<Option<PathBuf>>,
    charged_bytes: AtomicUsize,
    disk_failure: Mutex<Option<(Instant, OperatorError)>>,
}

impl Resources {
    pub(super) fn new(memory: Arc<StateMemory>) -> Self {
        Self {
            memory_share: AtomicUsize::new(memory.limit()),
            memory,
            stored_bytes: AtomicU64::new(0),
            min_file_bytes: MIN_FILE_BYTES,
            is_fully_cached: AtomicBool::new(false),
            staging_directory: Mutex::new(None),
            charged_bytes: AtomicUsize::new(0),
            disk_failure: Mutex::new(None),
        }
    }

    fn memory_share(&self) -> usize {
        self.memory_share.load(Ordering::Relaxed)
    }

    pub(super) fn is_fully_cached(&self) -> bool {
        self.is_fully_cached.load(Ordering::Relaxed)
    }

    pub(super) fn stored_bytes(&self) -> u64 {
        self.stored_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn charged_bytes(&self) -> usize {
        self.charged_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn block_bytes(&self) -> usize {
        block_bytes(self.memory_share(), self.stored_bytes())
    }

    pub(super) fn file_bytes(&self) -> u64 {
        (self.stored_bytes() / FILE_SIZE_DIVISOR).clamp(self.min_file_bytes, MAX_FILE_BYTES)
    }

    pub(super) fn buffer_bytes(&self) -> usize {
        (self.memory_share() / BUFFER_MEMORY_DIVISOR).min(MAX_FILE_BYTES as usize)
    }

    pub(super) fn filter_budget(&self) -> usize {
        self.memory_share() / FILTER_MEMORY_DIVISOR
    }

    /// The size of the largest file that stays in memory while the disk is usable.
    pub(super) fn max_resident_file_bytes(&self) -> u64 {
        (self.memory_share() / SCRATCH_MEMORY_DIVISOR).min(SMALL_FILE_BYTES) as u64
    }

    /// The bytes that a merge reads at a time. Reads that bypass the page cache are slow, so they are larger.
    pub(super) fn merge_page_bytes(&self, is_remote: bool) -> usize {
        let scratch_bytes = self.memory_share() / SCRATCH_MEMORY_DIVISOR;
        let bytes = if is_remote {
            8 * scratch_bytes.clamp(64 << 10, 512 << 10)
        } else if self.is_fully_cached() {
            scratch_bytes.clamp(4 << 10, 2 << 20)
        } else {
            scratch_bytes.clamp(4 << 10, 512 << 10)
        };
        bytes.min(self.file_bytes() as usize)
    }

    /// Creates a file in checkpoint storage, if that is local and no lookup needs a copy in the spill directory.
    /// A job with a disk limit has none, because the limit counts the files in the spill directory.
    pub(super) fn create_staged_file(&self) -> Option<StagedFile> {
        if !self.is_fully_cached() || self.memory.disk_quota().is_some() {
            return None;
        }
        let directory = self.staging_directory.lock().clone()?;
        StagedFile::create(&directory)
    }

    pub(super) fn create_disk_file(&self) -> OperatorResult<RunFile> {
        self.check_disk()?;
        RunFile::create_within(self.memory.directory(), self.memory.disk_quota())
            .map_err(|error| self.record_disk_failure(&error))
    }

    /// Suspends writes to the disk for [`RETRY_INTERVAL`], and returns the error to report.
    pub(super) fn record_disk_failure(&self, error: &io::Error) -> OperatorError {
        let error = spill_failure(self.memory.directory(), error);
        *self.disk_failure.lock() = Some((Instant::now(), error.clone()));
        error
    }

    /// Whether `error` is the latest failure of the disk, rather than one of the data or of checkpoint storage.
    pub(super) fn has_disk_failed_with(&self, error: &OperatorError) -> bool {
        self.disk_failure.lock().as_ref().is_some_and(|(_, latest)| latest == error)
    }

    /// Fails if a write to the disk has failed recently, or has ever exceeded the job's limit.
    pub(super) fn check_disk(&self) -> OperatorResult<()> {
        match &*self.disk_failure.lock() {
            Some((at, error)) if at.elapsed() < RETRY_INTERVAL || !error.is_recoverable() => {
                Err(error.clone())
            }
            _ => Ok(()),
        }
    }

    /// Fails if a write has exceeded the job's limit. Only the task may report that: a failed checkpoint would
    /// restart the job instead of ending it.
    pub(super) fn check_disk_limit(&self) -> OperatorResult<()> {
        match self.check_disk() {
            Err(error) if !error.is_recoverable() => Err(error),
            _ => Ok(()),
        }
    }
}

/// Memory that counts towards a store's usage until this value is dropped.
#[derive(Debug)]
pub(super) struct MemoryCharge {
    resources: Arc<Resources>,
    bytes: AtomicUsize,
}

impl MemoryCharge {
    pub(super) fn new(resources: &Arc<Resources>, bytes: usize) -> Self {
        resources.charged_bytes.fetch_add(bytes, Ordering::Relaxed);
        Self { resources: resources.clone(), bytes: AtomicUsize::new(bytes) }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(super) fn set(&self, bytes: usize) {
        let before = self.bytes.swap(bytes, Ordering::Relaxed);
        self.resources.charged_bytes.fetch_add(bytes.wrapping_sub(before), Ordering::Relaxed);
    }
}

impl Drop for MemoryCharge {
    fn drop(&mut self) {
        self.set(0);
    }
}
