//! The memory budget for state, and the files that hold state beyond it.
//!
//! Keyed state lives in the durable `runs`. This module's own store, [`SpilledRows`], holds scratch data that
//! no checkpoint shares, such as the rows of a sort.
//!
//! A row is a byte string with a sort position ([place]): its key group, followed by the hash of its key.
//! Rows are written in sorted [`run`]s, so many keys can be looked up in one pass, and a checkpoint can read
//! one key group after another. Runs are immutable: reloaded rows are marked as removed, and a background
//! thread merges runs when there are many.
//!
//! ```text
//! step                     in memory   run 1      run 2      (x) = marked as removed
//! spill a, b, c            d           a  b  c
//! a row for b reloads it   b, d        a (b) c
//! spill b, d               -           a (b) c    b  d
//! a later merge            -           one run: a  b  c  d
//! ```
//!
//! Each run carries a *turn*: a number that the caller increases with each spill. An incremental checkpoint of a
//! wide key skips the runs of earlier turns.
//!
//! Invariants: a key's rows are either in memory or in exactly one run. Nothing remains on disk after the
//! process exits.
//!
//! - [`memory`]: the memory budget, and which operator must spill; [`machine`]: system memory limits;
//!   `cgroup`: container limits
//! - `ledger`: fair shares of a budget; `limits`: the limits of one job; `pool`: its threads
//! - `runs`: the store of keyed state whose files are also its checkpoint; `backlog`: its unwritten keys
//! - [`wide`]: keys whose state is too large to spill and reload as a whole
//! - `run`, `filter`, `live_run`, `merge`: run files, Bloom filters, removal bitmaps, and merging
//! - `directory`: the few open files that all runs share; `failure`: a full or unusable directory;
//!   `background`: merge threads

mod background;
pub mod backlog;
mod cgroup;
pub(crate) mod directory;
mod failure;
mod filter;
mod ledger;
pub mod limits;
mod live_run;
pub mod machine;
pub mod memory;
mod merge;
mod pool;
pub mod reservation;
mod row_bytes;
mod run;
pub mod runs;
pub(crate) mod staged;
pub mod wide;

use std::io;
use std::ops::{Range, RangeInclusive};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use streamkeeper_diagnostics::WarningKind;

use self::background::{BackgroundWork, spawn};
pub use self::failure::RETRY_INTERVAL;
use self::failure::spill_failure;
use self::filter::BloomFilter;
use self::live_run::{LiveRun, read_page};
use self::merge::MergedRuns;
pub use self::row_bytes::RowBytes;
use self::run::{INDEX_ENTRY_BYTES, Run, RunWriter};
use crate::base::error::{OperatorError, OperatorResult};
use crate::base::notice;
use crate::data::key_group::key_group;

/// Number of similarly sized runs that are merged together.
const MERGE_FAN_IN: usize = 6;

/// With this many runs, adding another one blocks until some are merged.
const MAX_SPILL_RUNS: usize = 32;

/// Delay before a failed merge is retried. The usual cause is a full disk.
const MERGE_RETRY_DELAY: Duration = Duration::from_secs(60);

/// All Bloom filters together use at most this fraction (1/n) of the memory.
const FILTER_MEMORY_DIVISOR: usize = 4;

/// The indexes of all runs use about this fraction (1/n) of the memory, or [`MIN_INDEX_BYTES`]. The block
/// size grows with the spilled data.
const INDEX_MEMORY_DIVISOR: usize = 16;
const MIN_INDEX_BYTES: usize = 256 << 10;

/// The range of block sizes. A lookup reads a whole block for one row, so small blocks are faster.
const BLOCK_BYTES: RangeInclusive<usize> = 1 << 10..=16 << 10;

/// The block size of a store that is only read sequentially, and therefore has a memory budget of 0.
const ORDERED_BLOCK_BYTES: usize = 4 << 10;

/// Maximum number of rows that are marked as removed at a time. If more rows were removed during a merge,
/// they are marked in the background, so that the stream does not pause.
const MAX_MARKED_ROWS: usize = 1 << 16;

/// The sort position of a key: its key group in the upper 16 bits, and 48 bits of its hash.
pub fn place(hash: u64, max_parallelism: u16) -> u64 {
    u64::from(key_group(hash, max_parallelism)) << 48 | hash & (u64::MAX >> 16)
}

/// The key group of a sort position.
pub fn key_group_of(position: u64) -> u16 {
    (position >> 48) as u16
}

/// The range of positions that these key groups cover.
fn places(key_groups: &Range<u16>) -> Range<u64> {
    u64::from(key_groups.start) << 48..u64::from(key_groups.end) << 48
}

/// Rows that were spilled to local disk.
#[derive(Debug)]
pub struct SpilledRows {
    directory: PathBuf,
    /// The memory budget, of which Bloom filters and indexes get fixed fractions.
    memory: usize,
    runs: Vec<LiveRun>,
    merging: Option<PendingMerge>,
    next_merge_at: Option<Instant>,
    buffer: Vec<u8>,
}

/// A merge of runs that is in progress.
#[derive(Debug)]
struct PendingMerge {
    input_runs: Vec<Arc<Run>>,
    /// The memory that the merge thread uses.
    bytes: usize,
    /// The positions reloaded from the input runs since the merge started.
    reloaded_positions: Vec<u64>,
    /// The position ranges deleted since the merge started.
    removed_ranges: Vec<Range<u64>>,
    is_cancelled: Arc<AtomicBool>,
    work: BackgroundWork<io::Result<Option<LiveRun>>>,
}

impl PendingMerge {
    fn has_input(&self, live: &LiveRun) -> bool {
        self.input_runs.iter().any(|run| Arc::ptr_eq(run, &live.run))
    }

    /// Records that the row at this position was removed during the merge.
    fn record_removal(&mut self, position: u64) {
        if self.reloaded_positions.last() != Some(&position) {
            self.reloaded_positions.push(position);
        }
    }
}

impl SpilledRows {
    /// Creates an empty store in `directory`.
    pub fn new(directory: &Path) -> Self {
        Self {
            directory: directory.to_owned(),
            memory: 0,
            runs: Vec::new(),
            merging: None,
            next_merge_at: None,
            buffer: Vec::new(),
        }
    }

    /// Whether there are no rows.
    pub fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// The number of spilled rows.
    pub fn rows(&self) -> u64 {
        self.runs.iter().map(LiveRun::live_row_count).sum()
    }

    /// The memory in bytes of indexes, filters and bitmaps, including a pending merge and room for a
    /// [snapshot](Self::snapshot).
    pub fn bytes(&self) -> usize {
        let merge_bytes =
            |merging: &PendingMerge| merging.bytes + merging.reloaded_positions.capacity() * size_of::<u64>();
        let run_bytes =
            self.runs.iter().map(|live| live.run.memory_bytes() + 2 * live.removed_rows.memory_bytes());
        self.merging.as_ref().map_or(0, merge_bytes) + run_bytes.sum::<usize>()
    }

    /// The size of the run files in bytes.
    pub fn disk_bytes(&self) -> u64 {
        self.runs.iter().map(|live| live.run.file_bytes()).sum()
    }

    /// Adds a run of `rows` rows, which `write` must push in position order. `turn` increases with each
    /// spill. Filters and indexes may use a fraction of `memory` bytes.
    ///
    /// # Errors
    /// When `write` fails, or the disk is full. No rows are added in that case.
    pub fn add(
        &mut self,
        memory: usize,
        rows: u64,
        turn: u32,
        write: impl FnOnce(&mut SpillWriter<'_>) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        self.memory = memory;
        let run =
            self.create_run_writer(rows, self.rows() + rows).map_err(|error| self.spill_error(&error))?;
        let mut rows = SpillWriter { run, directory: &self.directory };
        write(&mut rows)?;
        let run = rows.run.finish().map_err(|error| self.spill_error(&error))?;
        self.insert_run(LiveRun::new(run, turn));

        let merge_result = self.finish_merge(self.runs.len() >= MAX_SPILL_RUNS);
        self.back_off_on_error(merge_result);
        let started = self.start_merge_if_due();
        self.back_off_on_error(started);
        Ok(())
    }

    /// Creates the writer for a run with `rows` out of `total_rows`. Its Bloom filter gets a proportional
    /// share of the filter budget, with a minimum for small runs.
    fn create_run_writer(&self, rows: u64, total_rows: u64) -> io::Result<RunWriter> {
        let filter_budget = self.memory / FILTER_MEMORY_DIVISOR;
        let proportional_bytes = (filter_budget as f64 * rows as f64 / total_rows.max(1) as f64) as usize;
        let bytes =
            BloomFilter::preferred_bytes(rows).min(proportional_bytes.max(filter_budget / MAX_SPILL_RUNS));
        RunWriter::new(&self.directory, bytes, block_bytes(self.memory, self.disk_bytes()))
    }

    /// Adds a run, and folds Bloom filters until all fit their budget. The filters that lose the least
    /// accuracy are folded first.
    fn insert_run(&mut self, run: LiveRun) {
        self.runs.extend((run.live_row_count() > 0).then_some(run));
        let runs = || self.runs.iter().map(|live| &live.run);
        while runs().map(|run| run.filter().memory_bytes()).sum::<usize>()
            > self.memory / FILTER_MEMORY_DIVISOR
        {
            let costs = runs().map(|run| (run.filter().cost_of_folding(run.rows()), run));
            let Some((_, run)) = costs.min_by(|a, b| a.0.total_cmp(&b.0)) else { return };
            run.filter().fold();
        }
    }

    /// Passes the rows at these sorted, distinct positions to `each`, without removing them.
    ///
    /// # Errors
    /// As [`SpilledRows::take`].
    pub fn get(&self, positions: &[u64], mut each: impl FnMut(u64, &[u8])) -> OperatorResult<()> {
        self.runs
            .iter()
            .try_for_each(|live| live.get(positions, &mut each))
            .map_err(|error| self.spill_error(&error))
    }

    /// Removes the rows at these sorted, distinct positions, and passes them to `each`. After a hash
    /// collision, they include rows of other keys.
    ///
    /// # Errors
    /// When a file cannot be read, or is corrupt.
    pub fn take(&mut self, positions: &[u64], mut each: impl FnMut(&[u8])) -> OperatorResult<()> {
        self.take_with_positions(positions, |_, row| each(row))
    }

    /// Like [`SpilledRows::take`], but also passes each row's position.
    fn take_with_positions(
        &mut self,
        positions: &[u64],
        mut each: impl FnMut(u64, &[u8]),
    ) -> OperatorResult<()> {
        let Self { runs, merging, buffer, .. } = self;
        let taken = runs.iter_mut().try_for_each(|live| {
            let mut merging = merging.as_mut().filter(|merging| merging.has_input(live));
            live.take(positions, buffer, |position, row| {
                merging.iter_mut().for_each(|merging| merging.record_removal(position));
                each(position, row);
            })
        });
        self.finish_take(taken)
    }

    /// Passes the first page of rows in `positions` to `take`, in order, and advances the range past them.
    fn read_page(
        &self,
        positions: &mut Range<u64>,
        take: impl FnOnce(&[(u64, &[u8])]),
    ) -> OperatorResult<()> {
        read_page(&self.runs, positions, take).map_err(|error| self.spill_error(&error))
    }

    /// Deletes the rows in a position range, which must receive no further rows.
    fn remove(&mut self, positions: Range<u64>) -> OperatorResult<()> {
        let removed = self.runs.iter_mut().try_for_each(|live| live.remove(&positions));
        self.merging.iter_mut().for_each(|merging| merging.removed_ranges.push(positions.clone()));
        self.finish_take(removed)
    }

    /// Drops all rows.
    fn clear(&mut self) {
        self.cancel_merge();
        self.runs.clear();
    }

    /// Propagates the error of a removal, drops the runs that are now empty, and applies a finished merge.
    fn finish_take(&mut self, taken: io::Result<()>) -> OperatorResult<()> {
        taken.map_err(|error| self.spill_error(&error))?;
        self.runs.retain(|live| live.live_row_count() > 0);
        let merge_result = self.finish_merge(false);
        self.back_off_on_error(merge_result);
        Ok(())
    }

    /// Retains only the rows of the given key groups.
    ///
    /// # Errors
    /// As [`SpilledRows::take`].
    pub fn retain(&mut self, key_groups: &Range<u16>) -> OperatorResult<()> {
        self.cancel_merge();
        let places = places(key_groups);
        let retained = self.runs.iter_mut().try_for_each(|live| live.retain(&places));
        retained.map_err(|error| self.spill_error(&error))?;
        self.runs.retain(|live| live.live_row_count() > 0);
        Ok(())
    }

    /// Takes a snapshot for another thread.
    pub fn snapshot(&self) -> Snapshot {
        Snapshot { runs: self.runs.clone(), directory: self.directory.clone() }
    }

    fn spill_error(&self, error: &io::Error) -> OperatorError {
        spill_failure(&self.directory, error)
    }

    /// Cancels the pending merge. Its input runs remain valid.
    fn cancel_merge(&mut self) {
        if let Some(merging) = self.merging.take() {
            merging.is_cancelled.store(true, Ordering::Relaxed);
        }
    }

    /// Warns and backs off if a merge has failed. Its input runs still hold all rows.
    fn back_off_on_error(&mut self, merged: io::Result<()>) {
        if let Err(error) = merged {
            let error = self.spill_error(&error);
            notice::Notices::current().warn_of_error(
                WarningKind::Speed,
                &error,
                "Until then, spill files are not merged and lookups are slower",
            );
            self.next_merge_at = Some(Instant::now() + MERGE_RETRY_DELAY);
        }
    }

    fn start_merge_if_due(&mut self) -> io::Result<()> {
        if self.merging.is_some() || self.next_merge_at.is_some_and(|retry_at| Instant::now() < retry_at) {
            return Ok(());
        }
        self.runs.sort_by_key(LiveRun::live_row_count);
        let sizes: Vec<u64> = self.runs.iter().map(LiveRun::live_row_count).collect();
        let Some(chosen) = select_runs_to_merge(&sizes) else { return Ok(()) };

        let runs = self.runs[chosen].to_vec();
        let rows = runs.iter().map(LiveRun::live_row_count).sum();
        let mut writer = self.create_run_writer(rows, self.rows())?;
        let is_cancelled = Arc::new(AtomicBool::new(false));
        let bytes = writer.reserve(runs.iter().map(|live| live.run.file_bytes()).sum())
            + runs.iter().map(|live| live.removed_rows.memory_bytes()).sum::<usize>();
        let input_runs = runs.iter().map(|live| live.run.clone()).collect();
        let cancel_flag = is_cancelled.clone();

        let work = spawn(move || merge_runs(runs, writer, &cancel_flag))?;
        self.merging = Some(PendingMerge {
            input_runs,
            bytes,
            reloaded_positions: Vec::new(),
            removed_ranges: Vec::new(),
            is_cancelled,
            work,
        });
        Ok(())
    }

    /// Replaces the input runs of a finished merge with its result. With `should_wait`, blocks until the
    /// merge has finished.
    fn finish_merge(&mut self, should_wait: bool) -> io::Result<()> {
        while let Some(merging) = self.merging.take_if(|merging| should_wait || merging.work.is_finished()) {
            let PendingMerge {
                input_runs, mut reloaded_positions, removed_ranges, is_cancelled, work, ..
            } = merging;
            let Some(mut merged) = work.wait()?? else { return Ok(()) };
            reloaded_positions.sort_unstable();
            reloaded_positions.dedup();
            if reloaded_positions.len() > MAX_MARKED_ROWS && !should_wait {
                let bytes = merged.run.memory_bytes()
                    + merged.removed_rows.memory_bytes()
                    + reloaded_positions.capacity() * size_of::<u64>();
                let work =
                    spawn(move || mark_removed(&mut merged, &reloaded_positions).map(|()| Some(merged)))?;
                self.merging = Some(PendingMerge {
                    input_runs,
                    bytes,
                    reloaded_positions: Vec::new(),
                    removed_ranges,
                    is_cancelled,
                    work,
                });
                return Ok(());
            }

            mark_removed(&mut merged, &reloaded_positions)?;
            removed_ranges.iter().try_for_each(|range| merged.remove(range))?;
            self.runs.retain(|live| !input_runs.iter().any(|run| Arc::ptr_eq(run, &live.run)));
            // Free the input runs' Bloom filters: a snapshot may hold these runs for long, but needs no
            // filter.
            input_runs.iter().for_each(|run| *run.filter() = BloomFilter::new(0));
            self.insert_run(merged);
        }
        Ok(())
    }
}

impl Drop for SpilledRows {
    fn drop(&mut self) {
        self.cancel_merge();
    }
}

/// The block size at which the indexes for `disk_bytes` fit their share of `memory`.
fn block_bytes(memory: usize, disk_bytes: u64) -> usize {
    if memory == 0 {
        return ORDERED_BLOCK_BYTES;
    }
    let blocks = (memory / INDEX_MEMORY_DIVISOR).max(MIN_INDEX_BYTES) / INDEX_ENTRY_BYTES;
    (disk_bytes as usize / blocks).clamp(*BLOCK_BYTES.start(), *BLOCK_BYTES.end())
}

/// Marks the rows at these positions as removed, in chunks to bound the lookup's memory.
fn mark_removed(run: &mut LiveRun, positions: &[u64]) -> io::Result<()> {
    let mut buffer = Vec::new();
    positions.chunks(MAX_MARKED_ROWS).try_for_each(|positions| run.take(positions, &mut buffer, |_, _| ()))
}

/// Selects the runs to merge, given their ascending `sizes`. It looks for a sequence in which no run exceeds
/// twice the sum of its predecessors. If there is no such sequence and there are too many runs, it selects
/// the smaller half.
fn select_runs_to_merge(sizes: &[u64]) -> Option<Range<usize>> {
    let sequence_from = |start: usize| {
        let mut sum = 0;
        let fits = |size: &&u64| {
            let fits = sum == 0 || **size <= 2 * sum;
            sum += **size;
            fits
        };
        start..start + sizes[start..].iter().take_while(fits).count()
    };
    let similar_runs = (0..sizes.len()).map(sequence_from).find(|runs| runs.len() >= MERGE_FAN_IN);
    similar_runs.or_else(|| (sizes.len() >= MAX_SPILL_RUNS).then_some(0..MAX_SPILL_RUNS / 2))
}

/// Merges runs. Returns `None` if cancelled.
fn merge_runs(
    runs: Vec<LiveRun>,
    mut writer: RunWriter,
    is_cancelled: &AtomicBool,
) -> io::Result<Option<LiveRun>> {
    let turn = runs.iter().map(|live| live.turn).max().unwrap_or_default();
    let mut rows = MergedRuns::new(runs)?;
    while let Some(written) = rows.next(|position, row| writer.push(position, row))? {
        written?;
        if is_cancelled.load(Ordering::Relaxed) {
            return Ok(None);
        }
    }
    writer.finish().map(|run| Some(LiveRun::new(run, turn)))
}

/// Receives the rows of a new spill run.
pub struct SpillWriter<'a> {
    run: RunWriter,
    directory: &'a Path,
}

impl SpillWriter<'_> {
    /// Adds a row. Positions must not decrease.
    ///
    /// # Errors
    /// When the disk is full.
    pub fn push(&mut self, position: u64, row: &[u8]) -> OperatorResult<()> {
        self.run.push(position, row).map_err(|error| spill_failure(self.directory, &error))
    }
}

/// A point-in-time snapshot of spilled rows.
pub struct Snapshot {
    runs: Vec<LiveRun>,
    directory: PathBuf,
}

impl Snapshot {
    /// Reads the next page of rows, like [`SpilledRows::read_page`], from the runs that start with
    /// `first_run`.
    fn read_page_from(
        &self,
        first_run: usize,
        positions: &mut Range<u64>,
        take: impl FnOnce(&[(u64, &[u8])]),
    ) -> OperatorResult<()> {
        read_page(&self.runs[first_run..], positions, take)
            .map_err(|error| spill_failure(&self.directory, &error))
    }

    /// Passes each row and its position to `each`, in position order.
    ///
    /// # Errors
    /// When a file cannot be read or is corrupt, or `each` fails.
    pub fn read(self, mut each: impl FnMut(u64, &[u8]) -> OperatorResult<()>) -> OperatorResult<()> {
        let failed = |error: io::Error| spill_failure(&self.directory, &error);
        let mut rows = MergedRuns::new(self.runs).map_err(failed)?;
        while let Some(taken) = rows.next(&mut each).map_err(failed)? {
            taken?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
