//! The runs of a store and the merges in progress, without I/O.
//!
//! Invariants: merges have disjoint ranges of runs. Only a run that is being merged can be empty.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use super::buffer::SealedBuffer;
use super::key::KeyRange;
use super::merge::MergeOutput;
use super::policy::{MAX_IDLE_RUNS, MERGE_FAN_IN, select_similar_runs};
use super::resources::SMALL_FILE_BYTES;
use super::run::{Run, files_of, total_bytes};
use crate::base::time::Timestamp;

/// With more runs, writes wait for merges.
const MAX_RUNS: usize = 48;

/// A store that is not being read merges similar runs only beyond this number. After a restore, it thus has room
/// for enough small runs to merge those first.
const MAX_UNREAD_RUNS: usize = MAX_IDLE_RUNS - MERGE_FAN_IN;

/// During a merge of garbage, new runs may grow by this fraction (1/n) of its input at once, and by as much
/// again as it advances. In total that is the third which it frees.
const WRITE_ALLOWANCE_DIVISOR: u64 = 6;

/// A rescale combines and clips runs, which can make their sizes similar. Merging them at once would upload the
/// state again, so each flushed byte pays for merging this many.
const MERGED_BYTES_PER_FLUSHED_BYTE: u64 = 4;

/// Garbage is estimated once flushes have probably superseded this fraction of the store, and at a checkpoint
/// once they may have.
const SAMPLING_CHANGE_FRACTION: f64 = 1.0 / 16.0;

/// A flush that supersedes any value counts as at least this change, because that can be huge.
const MIN_FLUSH_CHANGE_FRACTION: f64 = 1.0 / 1024.0;

/// A merge of adjacent runs. Its output accumulates in the oldest one, so it can stop after any step.
pub(super) struct Merge {
    pub(super) levels: Range<usize>,
    pub(super) remaining: KeyRange,
    /// The result of the last step, while it is being uploaded.
    pub(super) output: Option<MergeOutput>,
    /// The size that the newer runs may reach before writes wait for this merge.
    write_allowance: u64,
    /// Whether the merge may free enough checkpoint storage to wake an idle job.
    pub(super) is_worth_a_checkpoint: bool,
}

impl Merge {
    pub(super) fn is_uploading(&self) -> bool {
        let slice = self.output.as_ref().and_then(|output| output.slice.as_ref());
        slice.is_some_and(|slice| slice.file.shared.is_upload_pending())
    }
}

/// The content of a store, apart from its open write buffer.
pub(super) struct Tree {
    /// The runs from the oldest.
    pub(super) runs: Vec<Run>,
    /// The buffers that await their flush, from the oldest. All are newer than the runs.
    pub(super) sealed: VecDeque<Arc<SealedBuffer>>,
    /// The merges take turns, so that a long one neither starves nor delays the others.
    pub(super) merges: VecDeque<Merge>,
    pub(super) expired_until: Timestamp,
    /// Increases whenever the result of a read may change.
    pub(super) content_version: u64,
    /// Increases whenever the merges are cancelled, which invalidates a step in progress.
    pub(super) merge_epoch: u64,
    /// Whether the garbage should be estimated again.
    pub(super) may_have_new_garbage: bool,
    /// Whether the owner has all entries in memory, so that fewer runs would speed up only a restore.
    pub(super) is_write_only: bool,
    /// The fraction of the store that flushes have changed without setting `may_have_new_garbage`.
    unsampled_change: f64,
    /// An upper bound on the garbage that those flushes have left, in bytes.
    max_unsampled_garbage: u64,
    /// The size of the flushes since the latest restore or rescale.
    flushed_bytes: u64,
}

impl Tree {
    pub(super) fn new() -> Self {
        Self {
            runs: Vec::new(),
            sealed: VecDeque::new(),
            merges: VecDeque::new(),
            expired_until: Timestamp::MIN,
            content_version: 0,
            merge_epoch: 0,
            may_have_new_garbage: false,
            is_write_only: false,
            unsampled_change: 0.0,
            max_unsampled_garbage: 0,
            flushed_bytes: 0,
        }
    }

    pub(super) fn run_bytes(&self) -> u64 {
        total_bytes(&self.runs)
    }

    pub(super) fn replace_runs(&mut self, runs: Vec<Run>) {
        self.runs = runs;
        self.flushed_bytes = 0;
        self.content_version += 1;
        self.cancel_merges();
    }

    pub(super) fn cancel_merges(&mut self) {
        self.may_have_new_garbage |= !self.merges.is_empty();
        self.merges.clear();
        self.merge_epoch += 1;
        self.runs.retain(|run| !run.is_empty());
    }

    /// Replaces the oldest sealed buffer with its run. Returns false if `buffer` is no longer that buffer.
    pub(super) fn install_flush(&mut self, buffer: &Arc<SealedBuffer>, run: &Run) -> bool {
        if !self.sealed.front().is_some_and(|oldest| Arc::ptr_eq(oldest, buffer)) {
            return false;
        }
        self.sealed.pop_front();
        if !run.is_empty() {
            self.runs.push(run.clone());
            self.flushed_bytes += run.bytes;
            self.count_change(run, buffer.replacement_count.get().copied().unwrap_or(u64::MAX));
        }
        true
    }

    fn count_change(&mut self, flushed: &Run, replacement_count: u64) {
        let replacement_count = replacement_count.min(flushed.entry_count);
        if replacement_count == 0 {
            return;
        }
        let max_entry_bytes = files_of(&self.runs).map(|file| file.max_entry_bytes).max().unwrap_or(0);
        self.max_unsampled_garbage =
            self.max_unsampled_garbage.saturating_add(replacement_count.saturating_mul(max_entry_bytes));

        let entry_count: u64 = self.runs.iter().map(|run| run.entry_count).sum();
        let entry_bytes = (self.run_bytes() / entry_count).max(flushed.bytes / flushed.entry_count);
        let store_bytes = self.run_bytes().max(SMALL_FILE_BYTES as u64);
        let change = (replacement_count * entry_bytes) as f64 / store_bytes as f64;
        self.unsampled_change += change.max(MIN_FLUSH_CHANGE_FRACTION);
        if self.unsampled_change >= SAMPLING_CHANGE_FRACTION {
            self.request_sampling();
        }
    }

    /// Requests an estimate of the garbage, unless the flushes since the last one cannot have left much.
    pub(super) fn request_sampling_if_changed(&mut self) {
        if self.max_unsampled_garbage as f64 > SAMPLING_CHANGE_FRACTION * self.run_bytes() as f64 {
            self.request_sampling();
        }
    }

    fn request_sampling(&mut self) {
        self.may_have_new_garbage = true;
        self.unsampled_change = 0.0;
        self.max_unsampled_garbage = 0;
    }

    pub(super) fn is_merging_oldest_run(&self) -> bool {
        self.merges.iter().any(|merge| merge.levels.start == 0)
    }

    /// The similar runs to merge next, among those from `first_level` on that are newer than all merges.
    pub(super) fn due_merge(&self, first_level: usize) -> Option<Range<usize>> {
        if self.is_write_only && self.runs.len() <= MAX_UNREAD_RUNS {
            return None;
        }

        let first = self.merges.iter().map(|merge| merge.levels.end).fold(first_level, usize::max);
        let sizes: Vec<u64> = self.runs[first..].iter().map(|run| run.bytes).collect();
        let allowance = MERGED_BYTES_PER_FLUSHED_BYTE * self.flushed_bytes + SMALL_FILE_BYTES as u64;
        select_similar_runs(&sizes, allowance).map(|levels| first + levels.start..first + levels.end)
    }

    pub(super) fn start_merge(&mut self, levels: Range<usize>) {
        debug_assert!(self.merges.iter().all(|merge| merge.levels.end <= levels.start));
        if !levels.is_empty() {
            self.merges.push_front(Merge {
                is_worth_a_checkpoint: levels.start == 0 && self.run_bytes() >= SMALL_FILE_BYTES as u64,
                levels,
                remaining: KeyRange::all(),
                output: None,
                write_allowance: u64::MAX,
            });
        }
    }

    /// Replaces the merges in progress with a merge of all runs, which limits the writes to its own pace.
    pub(super) fn start_garbage_merge(&mut self, min_write_allowance: u64) {
        self.cancel_merges();
        self.start_merge(0..self.runs.len());
        let write_allowance = (self.run_bytes() / WRITE_ALLOWANCE_DIVISOR).max(min_write_allowance);
        if let Some(merge) = self.merges.front_mut() {
            merge.write_allowance = write_allowance;
        }
    }

    /// Whether further writes would make lookups too slow, or the files too large.
    pub(super) fn are_merges_lagging(&self) -> bool {
        let is_outpaced = |merge: &Merge| total_bytes(&self.runs[merge.levels.end..]) > merge.write_allowance;
        self.runs.len() > MAX_RUNS || self.merges.iter().any(is_outpaced)
    }

    /// Replaces a range of the first merge's input with the output of its step, and ends its turn.
    pub(super) fn install_merge_output(&mut self, MergeOutput { range, mut slice }: MergeOutput) {
        let Some(mut merge) = self.merges.pop_front() else { return };
        debug_assert_eq!(range.start, merge.remaining.start);
        for run in &mut self.runs[merge.levels.clone()] {
            let merged_bytes: u64 = run.clipped(&range).map(|slice| slice.bytes).sum();
            merge.write_allowance =
                merge.write_allowance.saturating_add(merged_bytes / WRITE_ALLOWANCE_DIVISOR);
            *run = run.spliced(&range, slice.take());
        }
        merge.remaining.start = range.end;
        if !merge.remaining.is_empty() {
            self.merges.push_back(merge);
            return;
        }

        let removed_count = self.runs.extract_if(merge.levels.clone(), |run| run.is_empty()).count();
        debug_assert!(removed_count + 1 >= merge.levels.len(), "a merge leaves at most one run");
        for newer in self.merges.iter_mut().filter(|other| other.levels.start >= merge.levels.end) {
            newer.levels = newer.levels.start - removed_count..newer.levels.end - removed_count;
        }
    }
}
