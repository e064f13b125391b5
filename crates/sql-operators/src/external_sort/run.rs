//! Sorted runs, and their k-way merge.
//!
//! A run is a sequence of pages of records. On disk each page is one row of a [`SpilledRows`], keyed by its
//! page number, so runs share the files, checksums and error handling of all other spilled state.
//!
//! Invariant: among records with equal keys, the merge yields those of the earlier run first.

use std::path::Path;
use std::sync::Arc;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::spill::{Snapshot, SpilledRows};

use super::order::SortedBatches;
use super::record::{BatchWriter, Codec, Record};

/// The target size of a page. A merge holds one page of each run in memory.
const PAGE_BYTES: usize = 32 << 10;

/// Records in sorted order. Reading consumes them.
pub(super) struct Run {
    page: Vec<u8>,
    /// Where the next record begins in `page`.
    offset: usize,
    source: Source,
    /// The number of merges that the run's records have been through.
    pub(super) level: u32,
}

/// The source of a run's remaining pages.
enum Source {
    Memory { batches: SortedBatches, codec: Arc<Codec> },
    Disk { pages: Box<SpilledRows>, next: u64 },
}

impl Run {
    pub(super) fn in_memory(batches: SortedBatches, codec: Arc<Codec>) -> Self {
        Self { page: Vec::new(), offset: 0, source: Source::Memory { batches, codec }, level: 0 }
    }

    /// Merges the first `limit` records of `runs` into a file in `directory`.
    pub(super) fn write(
        runs: &mut [Run],
        limit: usize,
        directory: &Path,
        level: u32,
    ) -> OperatorResult<Self> {
        let mut pages = Box::new(SpilledRows::new(directory));
        // Pages are read sequentially, so they need no Bloom filter.
        pages.add(0, 0, 0, |file| {
            let mut page = Vec::new();
            let mut number = 0;
            let mut records = 0;
            merge(runs, |record| {
                if records == limit {
                    return Ok(false);
                }
                records += 1;
                page.extend_from_slice(record.bytes);
                if page.len() >= PAGE_BYTES {
                    file.push(number, &page)?;
                    number += 1;
                    page.clear();
                }
                Ok(true)
            })?;
            if page.is_empty() { Ok(()) } else { file.push(number, &page) }
        })?;
        Ok(Self { page: Vec::new(), offset: 0, source: Source::Disk { pages, next: 0 }, level })
    }

    /// Whether the run is on disk, and has unread records.
    pub(super) fn has_spilled_records(&self) -> bool {
        matches!(&self.source, Source::Disk { pages, .. } if self.offset < self.page.len() || !pages.is_empty())
    }

    /// The memory usage of a spilled run: its index, the current page, and the read buffer.
    pub(super) fn memory_bytes(&self) -> usize {
        match &self.source {
            Source::Memory { .. } => 0,
            Source::Disk { pages, .. } => pages.bytes() + 2 * self.page.capacity(),
        }
    }

    /// The size of the run's file, including the records that were read.
    pub(super) fn disk_bytes(&self) -> usize {
        match &self.source {
            Source::Memory { .. } => 0,
            Source::Disk { pages, .. } => pages.disk_bytes() as usize,
        }
    }

    /// Snapshots the unread records, so that another thread can read them. Returns `None` unless the run is
    /// on disk.
    pub(super) fn snapshot(&self) -> Option<RunSnapshot> {
        let Source::Disk { pages, .. } = &self.source else { return None };
        Some(RunSnapshot { page: self.page[self.offset..].to_vec(), pages: pages.snapshot() })
    }

    #[inline]
    fn head(&self) -> Option<Record<'_>> {
        Record::first_in_page(&self.page[self.offset..])
    }

    /// Reads the next page if the current one is consumed. Returns `false` at the end of the run.
    fn fill_page(&mut self) -> OperatorResult<bool> {
        if self.offset < self.page.len() {
            return Ok(true);
        }
        interrupt::check()?;
        self.offset = 0;
        self.page.clear();
        match &mut self.source {
            Source::Memory { batches, codec } => {
                if let Some(batch) = batches.next() {
                    self.page = codec.encode(&batch?)?;
                }
            }
            Source::Disk { pages, next } => {
                pages.take(&[*next], |page| self.page.extend_from_slice(page))?;
                *next += 1;
            }
        }
        Ok(!self.page.is_empty())
    }
}

/// A snapshot of the unread records of a run.
pub(super) struct RunSnapshot {
    page: Vec<u8>,
    pages: Snapshot,
}

impl RunSnapshot {
    pub(super) fn read(self, into: &mut BatchWriter<'_>) -> OperatorResult<()> {
        into.push_page(&self.page)?;
        self.pages.read(|_, page| into.push_page(page))
    }
}

/// Passes the records of `runs` to `accept` in sorted order, until `accept` returns `false`. The rejected
/// record stays in its run.
pub(super) fn merge(
    runs: &mut [Run],
    mut accept: impl FnMut(Record<'_>) -> OperatorResult<bool>,
) -> OperatorResult<()> {
    fn merge_key(runs: &[Run], at: usize) -> (Option<&[u8]>, usize) {
        (runs[at].head().map(|record| record.key), at)
    }
    // The runs that have unread records, sorted by their next record.
    let mut queue = Vec::with_capacity(runs.len());
    for (at, run) in runs.iter_mut().enumerate() {
        queue.extend(run.fill_page()?.then_some(at));
    }
    queue.sort_unstable_by(|a, b| merge_key(runs, *a).cmp(&merge_key(runs, *b)));
    while let Some(&first) = queue.first() {
        let run = &mut runs[first];
        let Some(record) = run.head() else { break };
        if !accept(record)? {
            break;
        }
        run.offset += record.bytes.len();
        if run.fill_page()? {
            let next_key = merge_key(runs, first);
            let new_position = queue[1..].partition_point(|other| merge_key(runs, *other) < next_key);
            queue[..=new_position].rotate_left(1);
        } else {
            queue.remove(0);
        }
    }
    Ok(())
}
