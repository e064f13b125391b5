//! The background work of a store: flushes, merges and downloads, each in bounded steps on its own pool.
//!
//! Invariants: a store takes at most one step of each activity at a time, and holds no lock during I/O. The
//! output of a merge replaces its input only after its upload, so that no checkpoint waits for a rewrite.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};
use streamkeeper_diagnostics::WarningKind;

use super::buffer::SealedBuffer;
use super::head_start::HeadStart;
use super::merge::MergeInput;
use super::policy::{fit_filters, has_too_much_garbage};
use super::resources::{Resources, SMALL_FILE_BYTES};
use super::run::{Run, files_of};
use super::tree::{Merge, Tree};
use super::writer::Destination;
use crate::base::error::{OperatorError, OperatorResult};
use crate::base::notice::Notices;
use crate::base::shared_file::Uploader;
use crate::spill::failure::RETRY_INTERVAL;

/// How often a merge checks whether its output is uploaded.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// How often a delayed download checks whether it may start.
const HEAD_START_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How often garbage is estimated while some files are remote, where each sample costs a request.
const REMOTE_SAMPLING_INTERVAL: Duration = Duration::from_secs(60);

/// A merge of garbage permits at least this many new files of the minimum size, so a small store never waits.
const MIN_WRITE_ALLOWANCE_FILES: u64 = 8;

/// A kind of background work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Activity {
    Flush,
    Merge,
    Download,
}

/// The part of a store that its task, its snapshots and the pools share.
pub(super) struct SharedStore {
    pub(super) resources: Arc<Resources>,
    state: Mutex<State>,
    /// Notified after each step.
    pub(super) has_progressed: Condvar,
    /// If false, the owner takes the background steps, as a simulation does.
    uses_pools: bool,
    notices: Notices,
}

pub(super) struct State {
    pub(super) tree: Tree,
    pub(super) uploader: Uploader,
    /// The first background error that must fail the task.
    pub(super) failure: Option<OperatorError>,
    /// Whether a merge has found a staged file unreadable. Merges pause until the owner clears the store.
    pub(super) has_corrupt_staged_file: bool,
    pub(super) head_start: HeadStart,
    is_active: [bool; 3],
    /// After a transient error, an activity pauses until this time.
    retry_at: [Option<Instant>; 3],
    /// While some files are remote, garbage is not estimated before this time.
    next_remote_sampling_at: Instant,
}

impl State {
    pub(super) fn is_active(&self, activity: Activity) -> bool {
        self.is_active[activity as usize]
    }

    /// Makes a simulation independent of the wall clock.
    #[cfg(test)]
    pub(super) fn end_delays(&mut self) {
        self.retry_at = [None; 3];
        self.head_start = HeadStart::None;
        self.next_remote_sampling_at = Instant::now();
    }

    /// Whether an activity pauses after a transient error.
    fn is_backing_off(&self, activity: Activity) -> bool {
        self.retry_at[activity as usize].is_some_and(|at| Instant::now() < at)
    }

    pub(super) fn has_remote_files(&self) -> bool {
        files_of(&self.tree.runs).any(|file| file.is_remote())
    }
}

impl SharedStore {
    pub(super) fn new(resources: Resources, uploader: Uploader, uses_pools: bool) -> Self {
        *resources.staging_directory.lock() = uploader.staging_directory();
        let state = State {
            tree: Tree::new(),
            uploader,
            failure: None,
            has_corrupt_staged_file: false,
            head_start: HeadStart::None,
            is_active: [false; 3],
            retry_at: [None; 3],
            next_remote_sampling_at: Instant::now() + REMOTE_SAMPLING_INTERVAL,
        };
        Self {
            resources: Arc::new(resources),
            state: Mutex::new(state),
            has_progressed: Condvar::new(),
            uses_pools,
            notices: Notices::current(),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Updates the sizes that depend on the runs, after they have changed.
    pub(super) fn on_runs_changed(&self, state: MutexGuard<'_, State>) {
        self.resources.stored_bytes.store(state.tree.run_bytes(), Ordering::Relaxed);
        let runs = state.tree.runs.clone();
        drop(state);
        self.has_progressed.notify_all();
        fit_filters(&runs, self.resources.filter_budget());
    }

    /// Starts an activity in the background, if it has work and is not active.
    pub(super) fn schedule(self: &Arc<Self>, activity: Activity) {
        if !self.uses_pools || !self.claim(activity) {
            return;
        }
        let store = Arc::downgrade(self);
        let work = move || {
            let Some(store) = store.upgrade() else { return false };
            store.step(activity);
            let has_more = store.renew_claim(activity);
            store.schedule_upkeep();
            has_more
        };

        let pools = &self.resources.memory.pools;
        let pool = match activity {
            Activity::Flush => &pools.flush,
            Activity::Merge => &pools.merge,
            Activity::Download => &pools.download,
        };
        if let Err(error) = pool.submit(Box::new(work)) {
            let error = OperatorError::io("cannot start a thread for state files", &error);
            self.lock().failure.get_or_insert(error);
        }
    }

    /// Starts the merges and downloads that are due.
    pub(super) fn schedule_upkeep(self: &Arc<Self>) {
        self.schedule(Activity::Merge);
        self.schedule(Activity::Download);
    }

    /// Takes one step on the caller's thread. Returns false if the activity is active or has no work.
    pub(super) fn try_step(&self, activity: Activity) -> bool {
        if !self.claim(activity) {
            return false;
        }
        self.step(activity);
        self.lock().is_active[activity as usize] = false;
        true
    }

    /// Completes the due merges of a small store at once, so that a checkpoint stores only their result.
    pub(super) fn merge_if_small(&self) {
        let is_small = || self.resources.stored_bytes() < SMALL_FILE_BYTES as u64;
        let is_uploading = || self.lock().tree.merges.iter().any(Merge::is_uploading);
        while is_small() && !is_uploading() && self.try_step(Activity::Merge) {}
    }

    fn claim(&self, activity: Activity) -> bool {
        let mut state = self.lock();
        let is_claimed = !state.is_active(activity) && self.has_work(&state, activity);
        state.is_active[activity as usize] |= is_claimed;
        is_claimed
    }

    fn renew_claim(&self, activity: Activity) -> bool {
        let mut state = self.lock();
        state.is_active[activity as usize] = self.has_work(&state, activity);
        state.is_active(activity)
    }

    pub(super) fn has_work(&self, state: &State, activity: Activity) -> bool {
        if state.failure.is_some() || state.is_backing_off(activity) {
            return false;
        }
        let tree = &state.tree;
        match activity {
            Activity::Flush => !tree.sealed.is_empty(),
            Activity::Merge if state.has_corrupt_staged_file && self.resources.is_fully_cached() => false,
            Activity::Merge if state.head_start.is_active() && !tree.are_merges_lagging() => false,
            Activity::Merge => {
                !tree.merges.is_empty()
                    || self.is_sampling_due(state)
                    || tree.due_merge(self.first_mergeable_level(tree)).is_some()
            }
            Activity::Download => {
                self.resources.check_disk().is_ok() && files_of(&tree.runs).any(|file| file.needs_disk_copy())
            }
        }
    }

    /// While the disk is unusable, runs on disk are not merged, because their output would fill the memory.
    fn first_mergeable_level(&self, tree: &Tree) -> usize {
        if self.resources.check_disk().is_ok() {
            return 0;
        }
        let is_on_disk = |run: &Run| run.slices().iter().any(|slice| slice.file.is_on_disk());
        tree.runs.iter().rposition(is_on_disk).map_or(0, |level| level + 1)
    }

    fn is_sampling_due(&self, state: &State) -> bool {
        let tree = &state.tree;
        tree.may_have_new_garbage
            && !tree.runs.is_empty()
            && !tree.is_merging_oldest_run()
            && self.first_mergeable_level(tree) == 0
            && (Instant::now() >= state.next_remote_sampling_at || !state.has_remote_files())
    }

    fn step(&self, activity: Activity) {
        let may_read_remotely = activity != Activity::Flush && self.lock().has_remote_files();
        let result = catch_unwind(AssertUnwindSafe(|| match activity {
            Activity::Flush => self.flush_oldest(),
            Activity::Merge => self.merge_step(),
            Activity::Download => self.download_newest(),
        }));

        let mut state = self.lock();
        match result {
            Ok(Ok(())) => {}
            // The task reports an unusable disk when it needs to spill.
            Ok(Err(error)) if activity != Activity::Flush && self.resources.has_disk_failed_with(&error) => {
                if activity == Activity::Merge {
                    state.tree.cancel_merges();
                }
            }
            Ok(Err(error)) if may_read_remotely && error.is_recoverable() => {
                state.retry_at[activity as usize] = Some(Instant::now() + RETRY_INTERVAL);
                self.notices.warn_of_error(
                    WarningKind::Retry,
                    &error,
                    "The read is retried in the background",
                );
            }
            // A restart would need the same file, whereas the owner can write its entries again.
            Ok(Err(error))
                if activity == Activity::Merge
                    && error.is_recoverable()
                    && self.resources.is_fully_cached()
                    && files_of(&state.tree.runs).any(|file| file.is_staged()) =>
            {
                state.has_corrupt_staged_file = true;
                self.notices.warn_of_error(
                    WarningKind::Retry,
                    &error,
                    "The next checkpoint rewrites the state",
                );
            }
            Ok(Err(error)) => {
                state.failure.get_or_insert(error);
            }
            Err(_) => {
                state.failure.get_or_insert(OperatorError::recoverable("writing a state file panicked"));
            }
        }
        self.has_progressed.notify_all();
    }

    fn flush_oldest(&self) -> OperatorResult<()> {
        let Some(buffer) = self.lock().tree.sealed.front().cloned() else { return Ok(()) };
        let run = self.flush(&buffer)?;
        let uploader = self.lock().uploader.clone();
        run.slices().iter().for_each(|slice| uploader.upload(&slice.file.shared));
        Ok(())
    }

    /// Writes a buffer as a run, and installs it. All older buffers must have been flushed.
    pub(super) fn flush(&self, buffer: &Arc<SealedBuffer>) -> OperatorResult<Run> {
        let run = buffer.flush(&self.resources)?;
        let mut state = self.lock();
        if state.tree.install_flush(buffer, &run) {
            self.on_runs_changed(state);
        }
        Ok(run)
    }

    /// Downloads one file. The newest files come first, because they hold the keys that were last active.
    fn download_newest(&self) -> OperatorResult<()> {
        if self.lock().head_start.is_active() {
            std::thread::sleep(HEAD_START_POLL_INTERVAL);
            return Ok(());
        }

        let file = files_of(&self.lock().tree.runs).rfind(|file| file.needs_disk_copy()).cloned();
        file.map_or(Ok(()), |file| file.copy_to_disk())
    }

    fn merge_step(&self) -> OperatorResult<()> {
        self.collect_garbage_if_due()?;

        let mut state = self.lock();
        let tree = &mut state.tree;
        if let Some(levels) = tree.due_merge(self.first_mergeable_level(tree)) {
            tree.start_merge(levels);
        }
        if tree.merges.is_empty() {
            return Ok(());
        }
        let Some(ready) = tree.merges.iter().position(|merge| !merge.is_uploading()) else {
            drop(state);
            std::thread::sleep(POLL_INTERVAL);
            return Ok(());
        };

        tree.merges.rotate_left(ready);
        let Some(output) = tree.merges[0].output.take() else { return self.write_merge_output(state) };
        if let Some(slice) = &output.slice {
            slice.file.release_if_stored();
        }
        // Deleting the replaced files is slow, so they outlive the lock.
        let _replaced = tree.runs.clone();
        let is_worth_a_checkpoint = tree.merges[0].is_worth_a_checkpoint;
        tree.install_merge_output(output);
        let needs_checkpoint = is_worth_a_checkpoint && !tree.is_merging_oldest_run();
        self.on_runs_changed(state);

        if needs_checkpoint {
            self.resources.memory.report_merge();
        }
        Ok(())
    }

    /// Writes the next file of the first merge, and starts its upload.
    fn write_merge_output(&self, state: MutexGuard<'_, State>) -> OperatorResult<()> {
        let merge = &state.tree.merges[0];
        let runs = state.tree.runs[merge.levels.clone()].to_vec();
        let is_on_disk = files_of(&runs).any(|file| file.is_on_disk());
        let input = MergeInput {
            runs: &runs,
            has_older_runs: merge.levels.start > 0,
            expired_until: state.tree.expired_until,
            destination: if is_on_disk { Destination::Disk } else { Destination::DiskOrMemory },
        };
        let remaining = merge.remaining.clone();
        let epoch = state.tree.merge_epoch;
        drop(state);

        let output = input.step(&self.resources, &remaining)?;

        let mut state = self.lock();
        if state.tree.merge_epoch == epoch {
            if let Some(slice) = &output.slice {
                state.uploader.upload(&slice.file.shared);
            }
            state.tree.merges[0].output = Some(output);
        }
        Ok(())
    }

    /// Starts a merge of all runs if they hold too much garbage.
    fn collect_garbage_if_due(&self) -> OperatorResult<()> {
        let mut state = self.lock();
        if !self.is_sampling_due(&state) {
            return Ok(());
        }
        state.tree.may_have_new_garbage = false;
        state.next_remote_sampling_at = Instant::now() + REMOTE_SAMPLING_INTERVAL;
        let Tree { expired_until, content_version, merge_epoch, .. } = state.tree;
        let runs = state.tree.runs.clone();
        drop(state);

        let is_due = has_too_much_garbage(&runs, expired_until, content_version);

        let tree = &mut self.lock().tree;
        tree.may_have_new_garbage |= is_due.is_err();
        if is_due? && tree.merge_epoch == merge_epoch {
            tree.start_garbage_merge(MIN_WRITE_ALLOWANCE_FILES * self.resources.min_file_bytes);
        }
        Ok(())
    }
}
