//! The interface through which an operator uses its runs.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use streamkeeper_diagnostics::WarningKind;

use super::batch::WriteBatch;
use super::buffer::{EncodeBatch, LazyBatch, SealedBuffer};
use super::head_start::HeadStart;
use super::key::{Entry, Key, KeyRange};
use super::listing;
use super::maintenance::{Activity, SharedStore, State};
use super::reader::{RunReader, RunSnapshot};
use super::resources::{MemoryCharge, Resources};
use super::run::files_of;
use super::tree::Merge;
use crate::base::error::OperatorResult;
use crate::base::notice;
use crate::base::shared_file::{ListedFile, Uploader};
use crate::base::time::Timestamp;
use crate::spill::memory::StateMemory;

/// A buffer is flushed at this many batches, because a lookup searches each of them.
const MAX_BUFFERED_BATCHES: usize = 16;

/// The task waits while more buffers await their flush.
const MAX_SEALED_BUFFERS: usize = 2;

/// How often a waiting task checks whether it is cancelled.
const INTERRUPT_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Backpressure that lasts this long is reported to the user.
const BACKPRESSURE_WARNING_DELAY: Duration = Duration::from_secs(2);

/// How often expiry alone, without writes or checkpoints, starts a search for garbage.
const EXPIRY_UPKEEP_INTERVAL: Duration = Duration::from_secs(10);

/// An ordered map of byte strings in sorted runs, which a checkpoint shares instead of copying them.
///
/// An empty store has no threads or files, and a small one needs no disk.
pub struct RunStore {
    shared: Arc<SharedStore>,
    /// The batches of the open write buffer, from the oldest.
    open: Vec<Arc<LazyBatch>>,
    open_bytes: usize,
    next_expiry_upkeep_at: Instant,
}

impl RunStore {
    /// Creates an empty store, whose large files are in the spill directory of `memory`.
    pub fn new(memory: Arc<StateMemory>, uploader: Uploader) -> Self {
        Self::with_shared(SharedStore::new(Resources::new(memory), uploader, true))
    }

    fn with_shared(shared: SharedStore) -> Self {
        Self {
            shared: Arc::new(shared),
            open: Vec::new(),
            open_bytes: 0,
            next_expiry_upkeep_at: Instant::now(),
        }
    }

    /// Creates a store with tiny files, whose background work happens only in [`RunStore::step`].
    #[cfg(test)]
    pub(crate) fn stepped(memory: Arc<StateMemory>, uploader: Uploader, min_file_bytes: u64) -> Self {
        let mut resources = Resources::new(memory);
        resources.min_file_bytes = min_file_bytes;
        Self::with_shared(SharedStore::new(resources, uploader, false))
    }

    /// Takes one step of background work. Returns false if there is none.
    #[cfg(test)]
    pub(crate) fn step(&self, activity: Activity) -> bool {
        self.shared.lock().end_delays();
        self.shared.try_step(activity)
    }

    /// Replaces the uploader of new files.
    pub fn set_uploader(&mut self, uploader: Uploader) {
        *self.shared.resources.staging_directory.lock() = uploader.staging_directory();
        self.shared.lock().uploader = uploader;
    }

    /// Sets whether the owner has all entries in memory. If so, large files are written only to a local checkpoint
    /// directory, and the owner must check [`RunStore::needs_rewrite`] before each snapshot. Otherwise such files
    /// are copied to the spill directory in the background.
    pub fn set_fully_cached(&mut self, is_fully_cached: bool) {
        let was_fully_cached = self.shared.resources.is_fully_cached.swap(is_fully_cached, Ordering::Relaxed);
        if was_fully_cached && !is_fully_cached {
            self.shared.schedule(Activity::Download);
        }
    }

    /// Whether a fully cached store has lost the only copy of a file. The owner must then [clear](Self::clear)
    /// it, and write all entries again.
    pub fn needs_rewrite(&self) -> bool {
        let state = self.shared.lock();
        self.shared.resources.is_fully_cached()
            && (state.has_corrupt_staged_file
                || files_of(&state.tree.runs).any(|file| file.is_staged_and_corrupt()))
    }

    /// Sets the owner's share of the memory budget. Buffers, filters and indexes use fractions of it.
    pub fn set_memory_share(&mut self, bytes: usize) {
        self.shared.resources.memory_share.store(bytes, Ordering::Relaxed);
    }

    /// Applies a batch without blocking. [`RunStore::wait_for_room`] provides the backpressure.
    pub fn write(&mut self, batch: WriteBatch) {
        if batch.is_empty() {
            return;
        }
        self.add_to_buffer(batch.bytes(), batch.len() as u64, Box::new(|| Ok(batch)));
        if self.open_bytes >= self.shared.resources.buffer_bytes() || self.open.len() >= MAX_BUFFERED_BATCHES
        {
            self.flush();
        }
    }

    /// Applies a batch that is encoded only when a flush, a snapshot or a read needs it. Batches are encoded one
    /// at a time, in the order of their writes.
    pub fn write_deferred(
        &mut self,
        estimated_bytes: usize,
        encode: impl FnOnce() -> OperatorResult<WriteBatch> + Send + 'static,
    ) {
        self.add_to_buffer(estimated_bytes, 0, Box::new(encode));
    }

    fn add_to_buffer(&mut self, bytes: usize, write_count: u64, encode: EncodeBatch) {
        let charge = MemoryCharge::new(&self.shared.resources, bytes);
        self.open.push(Arc::new(LazyBatch::new(encode, charge, write_count)));
        self.open_bytes += bytes;
    }

    /// Starts writing the buffered batches in the background.
    pub fn flush(&mut self) {
        self.seal();
        self.shared.schedule(Activity::Flush);
    }

    /// Like [`RunStore::flush`], but only once the buffer is half full, however many batches it has. The store
    /// then also tolerates more runs, until its next read. Both save merges.
    pub fn flush_if_large(&mut self) {
        if self.open_bytes >= self.shared.resources.buffer_bytes() / 2 {
            self.shared.lock().tree.is_write_only = true;
            self.flush();
        }
    }

    /// Flushes the buffered batches, and starts merging all runs in the background. After a bulk load, this lets a
    /// scan read one file instead of one per run.
    ///
    /// # Errors
    /// When background work has failed, or `check_interrupt` fails while the flush is awaited.
    pub fn merge_all(&mut self, check_interrupt: &dyn Fn() -> OperatorResult<()>) -> OperatorResult<()> {
        self.seal();
        let mut state = loop {
            self.shared.schedule(Activity::Flush);
            check_interrupt()?;
            let mut state = self.shared.lock();
            if let Some(error) = &state.failure {
                return Err(error.clone());
            }
            if state.tree.sealed.is_empty() {
                break state;
            }
            self.shared.has_progressed.wait_for(&mut state, INTERRUPT_CHECK_INTERVAL);
        };

        // Without a usable disk, the merged run would fill the memory.
        if state.tree.runs.len() > 1 && self.shared.resources.check_disk().is_ok() {
            state.tree.cancel_merges();
            let run_count = state.tree.runs.len();
            state.tree.start_merge(0..run_count);
        }
        drop(state);
        self.shared.schedule(Activity::Merge);
        Ok(())
    }

    fn seal(&mut self) {
        if self.open.is_empty() {
            return;
        }
        let buffer = SealedBuffer::new(std::mem::take(&mut self.open), std::mem::take(&mut self.open_bytes));
        let tree = &mut self.shared.lock().tree;
        tree.sealed.push_back(Arc::new(buffer));
        tree.content_version += 1;
    }

    /// Blocks while flushes or merges lag behind the writes. A long wait raises a warning with its cause.
    ///
    /// # Errors
    /// When background work has failed, the job has exceeded its disk limit, or `check_interrupt` fails.
    pub fn wait_for_room(&self, check_interrupt: fn() -> OperatorResult<()>) -> OperatorResult<()> {
        let mut waiting_since = None;
        loop {
            self.shared.resources.check_disk_limit()?;
            let mut state = self.shared.lock();
            if let Some(error) = &state.failure {
                return Err(error.clone());
            }
            let Some(cause) = self.describe_backpressure(&state) else { return Ok(()) };
            self.shared.has_progressed.wait_for(&mut state, INTERRUPT_CHECK_INTERVAL);
            drop(state);

            self.shared.schedule(Activity::Flush);
            self.shared.schedule(Activity::Merge);
            check_interrupt()?;
            if waiting_since.get_or_insert_with(Instant::now).elapsed() >= BACKPRESSURE_WARNING_DELAY {
                notice::warn(WarningKind::Speed, format_args!("the job is backpressured, because {cause}"));
                waiting_since = None;
            }
        }
    }

    #[cfg(test)]
    pub(super) fn backpressure_cause(&self) -> Option<String> {
        self.describe_backpressure(&self.shared.lock())
    }

    fn describe_backpressure(&self, state: &State) -> Option<String> {
        let tree = &state.tree;
        let lagging_work = if tree.sealed.len() > MAX_SEALED_BUFFERS {
            "writing"
        } else if !tree.are_merges_lagging() || !self.shared.has_work(state, Activity::Merge) {
            return None;
        } else if tree.merges.iter().any(Merge::is_uploading) {
            return Some(
                "uploading state files cannot keep up. Check the bandwidth and the availability of \
                 execution.checkpointing.dir"
                    .to_owned(),
            );
        } else {
            "merging"
        };
        if self.shared.resources.is_fully_cached() && files_of(&tree.runs).any(|file| file.is_staged()) {
            return Some(format!(
                "{lagging_work} state files cannot keep up. Set execution.checkpointing.dir to a faster disk"
            ));
        }
        Some(format!(
            "{lagging_work} state files in {} cannot keep up. Set io.tmp.dirs to a faster disk, or raise \
             taskmanager.memory.managed.size or the parallelism",
            self.shared.resources.memory.directory().display()
        ))
    }

    /// Checks that evicting state into this store would free memory.
    ///
    /// # Errors
    /// A [spill failure](crate::OperatorError::is_spill_failure) while the spill directory is unusable.
    pub fn check_disk(&self) -> OperatorResult<()> {
        self.shared.resources.create_disk_file().map(drop)
    }

    /// A view of the current entries, which another thread can read.
    pub fn reader(&self) -> RunReader {
        RunReader::new(&self.shared, &self.open)
    }

    /// Looks up keys, like [`RunReader::get`].
    ///
    /// # Errors
    /// When a file is unreadable or corrupt, or `each` fails.
    pub fn get(
        &self,
        keys: &[Key<'_>],
        each: impl FnMut(usize, Entry<'_>) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        self.reader().get(keys, each)
    }

    /// Reads one page of a range, like [`RunReader::scan`].
    ///
    /// # Errors
    /// As [`RunStore::get`].
    pub fn scan(
        &self,
        range: &mut KeyRange,
        page_bytes: usize,
        each: impl FnMut(Entry<'_>) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        self.reader().scan(range, page_bytes, each)
    }

    /// Hides the entries that expire by `now`, and lets merges drop them. A checkpoint does not store `now`.
    pub fn expire(&mut self, now: Timestamp) {
        let mut state = self.shared.lock();
        if now <= state.tree.expired_until {
            return;
        }
        state.tree.expired_until = now;
        state.tree.content_version += 1;
        state.tree.may_have_new_garbage = true;
        drop(state);

        if Instant::now() >= self.next_expiry_upkeep_at {
            self.next_expiry_upkeep_at = Instant::now() + EXPIRY_UPKEEP_INTERVAL;
            self.shared.schedule(Activity::Merge);
        }
    }

    /// Captures the store at a barrier, without I/O. The snapshot may be dropped if its checkpoint is aborted.
    pub fn snapshot(&mut self) -> RunSnapshot {
        // An aborted checkpoint may have left its buffer unflushed.
        self.shared.schedule(Activity::Flush);
        self.seal();
        RunSnapshot(self.reader())
    }

    /// Adopts a checkpoint's files without reading them, and starts their download. The store must have no
    /// entries in their key groups.
    ///
    /// # Errors
    /// When the list is corrupt, or has a newer format.
    pub fn restore(&mut self, files: &[ListedFile]) -> OperatorResult<()> {
        let mut state = self.shared.lock();
        let runs = listing::adopt(&self.shared.resources, &state.tree.runs, files)?;
        state.tree.replace_runs(runs);
        state.head_start = HeadStart::new(state.tree.run_bytes());
        // The checkpoint may have preceded the merge of its tombstones, and an idle job flushes nothing.
        state.tree.may_have_new_garbage |= state.tree.runs.len() > 1;
        self.shared.on_runs_changed(state);
        self.shared.schedule(Activity::Download);
        Ok(())
    }

    /// Moves the small restored files to the disk now, if they are too large for the store's memory share.
    ///
    /// # Errors
    /// When a file is corrupt. While the disk is unusable, the files stay in memory.
    pub fn spill_restored_files(&self) -> OperatorResult<()> {
        let runs = self.shared.lock().tree.runs.clone();
        for file in files_of(&runs).filter(|file| !file.is_remote() && file.needs_disk_copy()) {
            if let Err(error) = file.copy_to_disk()
                && !self.shared.resources.has_disk_failed_with(&error)
            {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Drops the entries outside these key groups, without rewriting a file.
    ///
    /// # Errors
    /// When buffered writes cannot be flushed.
    pub fn retain(&mut self, key_groups: &Range<u16>) -> OperatorResult<()> {
        self.seal();
        let sealed = self.shared.lock().tree.sealed.clone();
        for buffer in &sealed {
            self.shared.flush(buffer)?;
        }

        let bounds = KeyRange::key_groups(key_groups);
        let mut state = self.shared.lock();
        let runs = state.tree.runs.iter().map(|run| run.clipped(&bounds).collect()).collect();
        state.tree.replace_runs(runs);
        self.shared.on_runs_changed(state);
        Ok(())
    }

    /// Drops all entries.
    pub fn clear(&mut self) {
        self.open.clear();
        self.open_bytes = 0;
        let mut state = self.shared.lock();
        state.has_corrupt_staged_file = false;
        state.tree.sealed.clear();
        state.tree.replace_runs(Vec::new());
        self.shared.on_runs_changed(state);
    }

    /// Whether there is nothing to read. Deleted entries count until a merge drops them.
    pub fn is_empty(&self) -> bool {
        let tree = &self.shared.lock().tree;
        self.open.is_empty() && tree.sealed.is_empty() && tree.runs.is_empty()
    }

    /// Whether restored files are being copied from checkpoint storage. Files that only move from memory to the
    /// disk do not count, because they are quick to read meanwhile.
    pub fn is_downloading(&self) -> bool {
        let state = self.shared.lock();
        state.is_active(Activity::Download) && state.has_remote_files()
    }

    /// The estimated number of entries, including tombstones and superseded entries.
    pub fn entry_count(&self) -> u64 {
        let tree = &self.shared.lock().tree;
        let open = self.open.iter().map(|batch| batch.entry_count());
        let sealed = tree.sealed.iter().map(|buffer| buffer.entry_count);
        tree.runs.iter().map(|run| run.entry_count).chain(sealed).chain(open).sum()
    }

    /// The estimated size of the entries that [`RunStore::entry_count`] counts.
    pub fn stored_bytes(&self) -> u64 {
        let tree = &self.shared.lock().tree;
        let sealed_bytes: usize = tree.sealed.iter().map(|buffer| buffer.bytes).sum();
        tree.run_bytes() + (sealed_bytes + self.open_bytes) as u64
    }

    /// The size of the files on the local disk.
    #[cfg(test)]
    pub(crate) fn disk_bytes(&self) -> u64 {
        let tree = &self.shared.lock().tree;
        files_of(&tree.runs).filter(|file| file.is_on_disk()).map(|file| file.shared.size()).sum()
    }

    /// The memory of buffers, indexes, filters and small files, which the owner charges to its budget.
    pub fn memory_bytes(&self) -> usize {
        self.shared.resources.charged_bytes()
    }
}

impl Drop for RunStore {
    fn drop(&mut self) {
        // A reader may keep the shared state alive, but its background work must end.
        self.clear();
    }
}

impl fmt::Debug for RunStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RunStore").field("stored_bytes", &self.stored_bytes()).finish_non_exhaustive()
    }
}
