//! Spills keyed state to local disk, and reloads a key's rows when the key is accessed again.
//!
//! A row is a byte string with a sort position ([place]): its key group, followed by the hash of its key.
//! Rows are written in sorted [`run`]s, so many keys can be looked up in one pass, and a checkpoint can read
//! one key group after another. Runs are immutable: reloaded rows are marked as removed, and a background
//! thread merges runs when there are many.
//!
//! Invariants: a key's rows are either in memory or in exactly one run. Nothing remains on disk after the
//! process exits.
//!
//! - [`memory`]: the memory budget, and which operator must spill; [`machine`]: system memory limits;
//!   `cgroup`: container limits
//! - [`wide`]: keys whose state is too large to spill and reload as a whole
//! - `run`, `filter`, `live_run`, `merge`: run files, Bloom filters, removal bitmaps, and merging
//! - `directory`: the few open files that all runs share; `failure`: a full or unusable directory;
//!   `background`: merge threads

mod background;
mod cgroup;
pub(crate) mod directory;
mod failure;
mod filter;
mod live_run;
pub mod machine;
pub mod memory;
mod merge;
#[doc(hidden)]
pub mod reservation;
mod row_bytes;
mod run;
pub mod wide;

use std::cmp::Reverse;
use std::io;
use std::ops::{Range, RangeInclusive};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use self::background::{BackgroundWork, spawn};
use self::failure::failed;
#[doc(hidden)]
pub use self::failure::{RETRY_INTERVAL, is_spill_failure};
use self::filter::BloomFilter;
use self::live_run::{LiveRun, page};
use self::merge::MergedRuns;
pub use self::row_bytes::RowBytes;
use self::run::{INDEX_BYTES, Run, RunWriter, end_of};
use crate::error::{OperatorError, OperatorResult};
use crate::key_group::key_group;
use crate::notice;
use crate::time::Timestamp;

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

/// The block size for rows that are read sequentially, and therefore get no memory for lookups.
const ORDERED_BLOCK_BYTES: usize = 4 << 10;

/// Number of blocks per run that [`SpilledRows::take_before`] reads at a time.
const SCAN_BLOCKS: usize = 64;

/// Maximum number of rows that are marked as removed at a time. If more were removed during a merge, they are
/// marked in the background, so that the stream does not pause.
const MAX_MARKED_ROWS: usize = 1 << 16;

/// Where the rows of a key are: the upper 16 bits are its key group.
pub fn place(hash: u64, max_parallelism: u16) -> u64 {
    u64::from(key_group(hash, max_parallelism)) << 48 | hash & (u64::MAX >> 16)
}

/// The key group of a place.
pub fn key_group_of(place: u64) -> u16 {
    (place >> 48) as u16
}

/// Tells whether a place is among some. These are in their order, and so are those that it is asked for.
pub fn is_among(mut places: &[u64]) -> impl FnMut(u64) -> bool {
    move |place| {
        places = &places[places.iter().take_while(|known| **known < place).count()..];
        places.first() == Some(&place)
    }
}

/// The places of key groups.
fn places(key_groups: &Range<u16>) -> Range<u64> {
    u64::from(key_groups.start) << 48..u64::from(key_groups.end) << 48
}

/// Rows that were spilled to local disk.
#[derive(Debug)]
pub struct SpilledRows {
    directory: PathBuf,
    /// Each row begins with the time at which it is forgotten: an `i64`, little endian.
    has_ends: bool,
    now: Timestamp,
    /// The latest checkpoint has what was written up to this turn. Runs from before and behind it are not merged, so that only new rows are written
    /// for the next one.
    saved: Option<u32>,
    /// Of which parts are for filters and indexes.
    memory: usize,
    runs: Vec<LiveRun>,
    /// How many were ever added.
    added: u64,
    /// About how much memory a merge will take that is due, and has not begun.
    planned: Option<usize>,
    merging: Option<PendingMerge>,
    merges_from: Option<Instant>,
    buffer: Vec<u8>,
}

/// A merge of runs that is in progress.
#[derive(Debug)]
struct PendingMerge {
    from: Vec<Arc<Run>>,
    /// The memory that the thread has.
    bytes: usize,
    /// Places whose rows were taken out of them since.
    taken: Vec<u64>,
    /// Those whose rows were removed.
    removed: Vec<Range<u64>>,
    is_given_up: Arc<AtomicBool>,
    work: BackgroundWork<io::Result<Option<LiveRun>>>,
}

impl PendingMerge {
    fn has(&self, kept: &LiveRun) -> bool {
        self.from.iter().any(|run| Arc::ptr_eq(run, &kept.run))
    }

    /// Notes that a row was taken out.
    fn note(&mut self, place: u64) {
        if self.taken.last() != Some(&place) {
            self.taken.push(place);
        }
    }
}

impl SpilledRows {
    /// No rows yet; they will be below `directory`. `has_ends`: each begins with the time at which it is forgotten, an `i64`, little endian.
    pub fn new(directory: &Path, has_ends: bool) -> Self {
        let (directory, runs, buffer) = (directory.to_owned(), Vec::new(), Vec::new());
        Self {
            directory,
            has_ends,
            now: Timestamp::MIN,
            saved: None,
            memory: 0,
            runs,
            added: 0,
            planned: None,
            merging: None,
            merges_from: None,
            buffer,
        }
    }

    /// Whether there are no rows.
    pub fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// How many rows there are.
    pub fn rows(&self) -> u64 {
        self.runs.iter().map(LiveRun::rows).sum()
    }

    /// Memory for finding them, in bytes; with that of a merge that runs or is due, and with room for a [snapshot](Self::snapshot).
    pub fn bytes(&self) -> usize {
        let of_merging = |merging: &PendingMerge| merging.bytes + merging.taken.capacity() * size_of::<u64>();
        let of_runs = self.runs.iter().map(|kept| kept.run.bytes() + 2 * kept.gone.bytes());
        self.planned.unwrap_or(0) + self.merging.as_ref().map_or(0, of_merging) + of_runs.sum::<usize>()
    }

    /// Their files, in bytes.
    pub fn disk_bytes(&self) -> u64 {
        self.runs.iter().map(|kept| kept.run.file_bytes()).sum()
    }

    /// Adds `rows` rows, which `write` puts in the order of their places, in a `turn`: a number that grows with each checkpoint. Of `memory` bytes a
    /// part may be used for finding rows.
    ///
    /// # Errors
    /// When `write` fails, or there is no room on the disk. Then none of the rows is here.
    pub fn add(
        &mut self,
        memory: usize,
        rows: u64,
        turn: u32,
        write: impl FnOnce(&mut SpillWriter<'_>) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        self.add_unmerged(memory, rows, turn, write)?;
        self.merge();
        Ok(())
    }

    /// The same for who makes room for a merge first: [`SpilledRows::bytes`] tells how much, and [`SpilledRows::merge`] begins it.
    ///
    /// # Errors
    /// As [`SpilledRows::add`].
    pub fn add_unmerged(
        &mut self,
        memory: usize,
        rows: u64,
        turn: u32,
        write: impl FnOnce(&mut SpillWriter<'_>) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        self.memory = memory;
        let run = self.writer(rows, self.rows() + rows).map_err(|error| self.failed(&error))?;
        let mut rows = SpillWriter { run, directory: &self.directory };
        write(&mut rows)?;
        let run = rows.run.finish().map_err(|error| self.failed(&error))?;
        self.keep(LiveRun::new(run, turn, self.added));
        self.added += 1;
        let settled = self.settle(self.runs.len() >= MAX_SPILL_RUNS);
        self.merge_later_if(settled);
        self.planned =
            self.due_runs().map(|runs| runs.iter().map(|kept| kept.run.bytes() + kept.gone.bytes()).sum());
        Ok(())
    }

    /// For a run of so many rows, of `all` that there are with it. Its filter has their part of the memory for filters; a small one costs little, and has more.
    fn writer(&self, rows: u64, all: u64) -> io::Result<RunWriter> {
        let for_filters = self.memory / FILTER_MEMORY_DIVISOR;
        let part = (for_filters as f64 * rows as f64 / all.max(1) as f64) as usize;
        let bytes = BloomFilter::bytes_for(rows).min(part.max(for_filters / MAX_SPILL_RUNS));
        RunWriter::new(&self.directory, bytes, block_bytes(self.memory, self.disk_bytes()), self.has_ends)
    }

    /// Keeps another run, and makes room for its filter where that costs least.
    fn keep(&mut self, run: LiveRun) {
        self.runs.extend((run.rows() > 0).then_some(run));
        let runs = || self.runs.iter().map(|kept| &kept.run);
        while runs().map(|run| run.filter().bytes()).sum::<usize>() > self.memory / FILTER_MEMORY_DIVISOR {
            let costs = runs().map(|run| (run.filter().cost_of_folding(run.rows()), run));
            let Some((_, run)) = costs.min_by(|one, other| one.0.total_cmp(&other.0)) else { return };
            run.filter().fold();
        }
    }

    /// Takes out the rows of these places, which are in their order and differ. Another key may have the same place as one that is looked for:
    /// its rows come as well.
    ///
    /// # Errors
    /// When a file cannot be read, or is damaged.
    pub fn take(&mut self, places: &[u64], mut each: impl FnMut(&[u8])) -> OperatorResult<()> {
        self.take_placed(places, |_, row| each(row))
    }

    /// As [`SpilledRows::take`], but a place is not looked for in older runs once it had rows: that saves a read for each run that its key was in before. The
    /// answer is the places that had rows, in their order. Where these were of another key, more may be here.
    ///
    /// # Errors
    /// As [`SpilledRows::take`].
    pub fn take_latest(&mut self, places: &[u64], mut each: impl FnMut(&[u8])) -> OperatorResult<Vec<u64>> {
        let Self { runs, merging, buffer, .. } = self;
        runs.sort_by_key(|kept| Reverse(kept.number));
        let (mut wanted, mut found) = (places.to_vec(), Vec::new());
        let taken = runs.chunk_by_mut(|one, other| one.number == other.number).try_for_each(|runs| {
            let before = found.len();
            take(runs, merging, &wanted, buffer, |place, row| {
                found.extend((found[before..].last() != Some(&place)).then_some(place));
                each(row);
            })?;
            found[before..].sort_unstable();
            let mut is_found = is_among(&found[before..]);
            wanted.retain(|place| !is_found(*place));
            Ok(())
        });
        self.taken(taken)?;
        found.sort_unstable();
        Ok(found)
    }

    /// As [`SpilledRows::take`], with the place of each row.
    fn take_placed(&mut self, places: &[u64], each: impl FnMut(u64, &[u8])) -> OperatorResult<()> {
        let taken = take(&mut self.runs, &mut self.merging, places, &mut self.buffer, each);
        self.taken(taken)
    }

    /// Takes out rows of places before `end`, the first ones of these places; true: there are no more.
    ///
    /// # Errors
    /// As [`SpilledRows::take`].
    pub fn take_before(&mut self, end: u64, mut each: impl FnMut(&[u8])) -> OperatorResult<bool> {
        // The same for all runs: of a place all rows go or none, which is what is told of those that are being merged.
        let near = self.runs.iter().filter_map(|kept| kept.place_behind(SCAN_BLOCKS)).min();
        let until = near.map_or(end, |near| near.min(end));
        let Self { runs, merging, buffer, .. } = self;
        let taken = runs.iter_mut().try_for_each(|kept| {
            let mut merging = merging.as_mut().filter(|merging| merging.has(kept));
            kept.take_before(until, buffer, |place, row| {
                merging.iter_mut().for_each(|merging| merging.note(place));
                each(row);
            })
        });
        self.taken(taken)?;
        Ok(until == end)
    }

    /// Adds the first rows of some places to `into`, in their order, and leaves the places of the others. All stay here.
    fn page(&self, places: &mut Range<u64>, into: &mut RowBytes) -> OperatorResult<()> {
        page(&self.runs, places, into).map_err(|error| self.failed(&error))
    }

    /// Drops the rows of some places, to which none are added any more.
    fn remove(&mut self, places: Range<u64>) -> OperatorResult<()> {
        let removed = self.runs.iter_mut().try_for_each(|kept| kept.remove(&places));
        self.merging.iter_mut().for_each(|merging| merging.removed.push(places.clone()));
        self.taken(removed)
    }

    /// Drops all rows.
    fn clear(&mut self) {
        self.give_up_merging();
        self.runs.clear();
    }

    fn taken(&mut self, taken: io::Result<()>) -> OperatorResult<()> {
        taken.map_err(|error| self.failed(&error))?;
        self.runs.retain(|kept| kept.rows() > 0);
        let settled = self.settle(false);
        self.merge_later_if(settled);
        Ok(())
    }

    /// Keeps the rows of some key groups.
    ///
    /// # Errors
    /// As [`SpilledRows::take`].
    pub fn retain(&mut self, key_groups: &Range<u16>) -> OperatorResult<()> {
        self.give_up_merging();
        let places = places(key_groups);
        let retained = self.runs.iter_mut().try_for_each(|kept| kept.retain(&places));
        retained.map_err(|error| self.failed(&error))?;
        self.runs.retain(|kept| kept.rows() > 0);
        Ok(())
    }

    /// Forgets runs in which all rows have ended. Those that have ended in others go when these are merged.
    pub fn expire(&mut self, now: Timestamp) {
        self.now = now;
        self.runs.retain(|kept| kept.run.last_end() > now);
    }

    /// Rows as they are now, for another thread: all, or those of files that were written behind a turn.
    pub fn snapshot(&self, since: Option<u32>) -> Snapshot {
        let runs = self.runs.iter().filter(|kept| since.is_none_or(|since| kept.turn > since));
        Snapshot { runs: runs.cloned().collect(), directory: self.directory.clone() }
    }

    /// The latest checkpoint has all that was written up to this turn; `None`: there is none that the next one builds on.
    pub fn saved(&mut self, turn: Option<u32>) {
        self.saved = turn;
    }

    fn failed(&self, error: &io::Error) -> OperatorError {
        failed(&self.directory, error)
    }

    /// The runs that are being merged are there still.
    fn give_up_merging(&mut self) {
        if let Some(merging) = self.merging.take() {
            merging.is_given_up.store(true, Ordering::Relaxed);
        }
    }

    /// Begins to merge runs, if there were many when the last one was added.
    pub fn merge(&mut self) {
        if self.planned.take().is_some() {
            let begun = self.begin_merging();
            self.merge_later_if(begun);
        }
    }

    /// Runs that cannot be merged are there still, and have all rows.
    fn merge_later_if(&mut self, merged: io::Result<()>) {
        if let Err(error) = merged {
            let error = self.failed(&error);
            notice::warn(format_args!(
                "{error}. Until then, spill files are not merged and lookups are slower"
            ));
            self.merges_from = Some(Instant::now() + MERGE_RETRY_DELAY);
        }
    }

    /// The runs that are to be merged now.
    fn due_runs(&mut self) -> Option<&[LiveRun]> {
        if self.merging.is_some() || self.merges_from.is_some_and(|from| Instant::now() < from) {
            return None;
        }
        let is_new = |kept: &LiveRun| self.saved.is_some_and(|saved| kept.turn > saved);
        self.runs.sort_by_key(|kept| (is_new(kept), kept.rows()));
        let (saved, new) = self.runs.split_at(self.runs.partition_point(|kept| !is_new(kept)));
        [new, saved].into_iter().find_map(|runs| {
            let sizes: Vec<u64> = runs.iter().map(LiveRun::rows).collect();
            worth_merging(&sizes).map(|chosen| &runs[chosen])
        })
    }

    fn begin_merging(&mut self) -> io::Result<()> {
        let Some(runs) = self.due_runs().map(<[LiveRun]>::to_vec) else { return Ok(()) };
        let rows = runs.iter().map(LiveRun::rows).sum();
        let (mut writer, is_given_up) = (self.writer(rows, self.rows())?, Arc::new(AtomicBool::new(false)));
        let bytes = writer.reserve(runs.iter().map(|kept| kept.run.file_bytes()).sum())
            + runs.iter().map(|kept| kept.gone.bytes()).sum::<usize>();
        let (from, given_up) = (runs.iter().map(|kept| kept.run.clone()).collect(), is_given_up.clone());
        let ended = self.has_ends.then_some(self.now);
        let number = runs.iter().map(|kept| kept.number).max().unwrap_or_default();
        let is_merged = |kept: &&mut LiveRun| runs.iter().any(|merged| Arc::ptr_eq(&merged.run, &kept.run));
        self.runs.iter_mut().filter(is_merged).for_each(|kept| kept.number = number);
        let work = spawn(move || merged(runs, writer, ended, &given_up))?;
        self.merging =
            Some(PendingMerge { from, bytes, taken: Vec::new(), removed: Vec::new(), is_given_up, work });
        Ok(())
    }

    /// Takes over runs that have been merged; waits for that if asked.
    fn settle(&mut self, waits: bool) -> io::Result<()> {
        while let Some(merging) = self.merging.take_if(|merging| waits || merging.work.is_finished()) {
            let PendingMerge { from, mut taken, removed, is_given_up, work, .. } = merging;
            let Some(mut merged) = work.wait()?? else { return Ok(()) };
            taken.sort_unstable();
            taken.dedup();
            if taken.len() > MAX_MARKED_ROWS && !waits {
                let bytes = merged.run.bytes() + merged.gone.bytes() + taken.capacity() * size_of::<u64>();
                let work = spawn(move || mark(&mut merged, &taken).map(|()| Some(merged)))?;
                self.merging =
                    Some(PendingMerge { from, bytes, taken: Vec::new(), removed, is_given_up, work });
                return Ok(());
            }
            mark(&mut merged, &taken)?;
            removed.iter().try_for_each(|places| merged.remove(places))?;
            self.runs.retain(|kept| !from.iter().any(|run| Arc::ptr_eq(run, &kept.run)));
            // A snapshot may have them for long, and asks no filter.
            from.iter().for_each(|run| *run.filter() = BloomFilter::new(0));
            self.keep(merged);
        }
        Ok(())
    }
}

impl Drop for SpilledRows {
    fn drop(&mut self) {
        self.give_up_merging();
    }
}

/// Takes the rows of some places out of some runs, which are none or all of those that are being merged.
fn take(
    runs: &mut [LiveRun],
    merging: &mut Option<PendingMerge>,
    places: &[u64],
    buffer: &mut Vec<u8>,
    mut each: impl FnMut(u64, &[u8]),
) -> io::Result<()> {
    runs.iter_mut().try_for_each(|kept| {
        let mut merging = merging.as_mut().filter(|merging| merging.has(kept));
        kept.take(places, buffer, |place, row| {
            merging.iter_mut().for_each(|merging| merging.note(place));
            each(place, row);
        })
    })
}

/// The size of blocks with which the indexes of so many bytes on disk have room in their part of `memory`.
fn block_bytes(memory: usize, disk_bytes: u64) -> usize {
    if memory == 0 {
        return ORDERED_BLOCK_BYTES;
    }
    let blocks = (memory / INDEX_MEMORY_DIVISOR).max(MIN_INDEX_BYTES) / INDEX_BYTES;
    (disk_bytes as usize / blocks).clamp(*BLOCK_BYTES.start(), *BLOCK_BYTES.end())
}

/// Marks the rows of some places as gone, a few at a time: to look for them takes more memory than they have.
fn mark(run: &mut LiveRun, places: &[u64]) -> io::Result<()> {
    let mut buffer = Vec::new();
    places.chunks(MAX_MARKED_ROWS).try_for_each(|places| run.take(places, &mut buffer, |_, _| ()))
}

/// Which of these runs, the smallest first, are worth merging: several of which none is more than twice as large as all before it. When there are too
/// many runs, the smaller half are.
fn worth_merging(sizes: &[u64]) -> Option<Range<usize>> {
    let from = |start: usize| {
        let mut sum = 0;
        let fits = |size: &&u64| {
            let fits = sum == 0 || **size <= 2 * sum;
            sum += **size;
            fits
        };
        start..start + sizes[start..].iter().take_while(fits).count()
    };
    let of_one_size = (0..sizes.len()).map(from).find(|runs| runs.len() >= MERGE_FAN_IN);
    of_one_size.or_else(|| (sizes.len() >= MAX_SPILL_RUNS).then_some(0..MAX_SPILL_RUNS / 2))
}

/// Leaves out rows that have `ended` by that time. `None`: nobody wants it any more.
fn merged(
    runs: Vec<LiveRun>,
    mut writer: RunWriter,
    ended: Option<Timestamp>,
    is_given_up: &AtomicBool,
) -> io::Result<Option<LiveRun>> {
    let turn = runs.iter().map(|kept| kept.turn).max().unwrap_or_default();
    let number = runs.iter().map(|kept| kept.number).max().unwrap_or_default();
    let mut rows = MergedRuns::new(runs)?;
    let mut write = |place, row: &[u8]| {
        let has_ended = ended.is_some_and(|now| end_of(row) <= now);
        if has_ended { Ok(()) } else { writer.push(place, row) }
    };
    while let Some(written) = rows.next(&mut write)? {
        written?;
        if is_given_up.load(Ordering::Relaxed) {
            return Ok(None);
        }
    }
    writer.finish().map(|run| Some(LiveRun::new(run, turn, number)))
}

/// Receives the rows of a new spill run.
pub struct SpillWriter<'a> {
    run: RunWriter,
    directory: &'a Path,
}

impl SpillWriter<'_> {
    /// Adds a row. Its place is not before that of the last one.
    ///
    /// # Errors
    /// When there is no room on the disk.
    pub fn push(&mut self, place: u64, row: &[u8]) -> OperatorResult<()> {
        self.run.push(place, row).map_err(|error| failed(self.directory, &error))
    }
}

/// A point-in-time snapshot of spilled rows.
pub struct Snapshot {
    runs: Vec<LiveRun>,
    directory: PathBuf,
}

impl Snapshot {
    /// Whether there are no rows.
    pub fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// As [`SpilledRows::page`].
    fn page(&self, places: &mut Range<u64>, into: &mut RowBytes) -> OperatorResult<()> {
        page(&self.runs, places, into).map_err(|error| failed(&self.directory, &error))
    }

    /// Gives each row with its place, in the order of places.
    ///
    /// # Errors
    /// When a file cannot be read or is damaged, and those of `each`.
    pub fn read(self, mut each: impl FnMut(u64, &[u8]) -> OperatorResult<()>) -> OperatorResult<()> {
        let failed = |error: io::Error| failed(&self.directory, &error);
        let mut rows = MergedRuns::new(self.runs).map_err(failed)?;
        while let Some(taken) = rows.next(&mut each).map_err(failed)? {
            taken?;
        }
        Ok(())
    }
}

#[deprecated(note = "renamed to `SpillWriter`")]
#[doc(hidden)]
pub use self::SpillWriter as Rows;
#[deprecated(note = "renamed to `SpilledRows`")]
#[doc(hidden)]
pub use self::SpilledRows as Spilled;

#[cfg(test)]
mod tests;
