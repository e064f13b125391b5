//! A sorted run: slices of files with disjoint key ranges.

use std::ops::Range;
use std::sync::Arc;

use super::file::StateFile;
use super::key::{Key, KeyRange};
use crate::base::error::OperatorResult;
use crate::spill::pool::fetch_and_drop;

/// The part of a file that a store reads. The rest was merged, or belongs to other subtasks.
#[derive(Debug, Clone)]
pub(super) struct Slice {
    pub(super) file: Arc<StateFile>,
    /// The visible keys. The range is never empty.
    pub(super) range: KeyRange,
    /// The estimated size of the visible entries.
    pub(super) bytes: u64,
    /// The estimated number of visible entries.
    pub(super) entry_count: u64,
}

impl Slice {
    /// The part of the slice within `bounds`. It reads nothing, so the sizes are estimates.
    pub(super) fn clipped(&self, bounds: &KeyRange) -> Option<Self> {
        let range = self.range.intersection(bounds);
        if range.is_empty() {
            return None;
        }

        let extent = |range: &KeyRange| match self.file.loaded_trailer() {
            Some(trailer) => {
                let Range { start, end } = trailer.index.byte_range(trailer.index.blocks_in(range));
                end - start
            }
            None => range.overlapped_key_groups().len() as u64,
        };
        let fraction = (extent(&range) as f64 / extent(&self.range).max(1) as f64).min(1.0);
        let scaled = |size: u64| (size as f64 * fraction).ceil() as u64;
        Some(Self {
            file: self.file.clone(),
            range,
            bytes: scaled(self.bytes),
            entry_count: scaled(self.entry_count),
        })
    }
}

/// An immutable list of slices in key order. Clones are cheap.
#[derive(Debug, Clone, Default)]
pub(super) struct Run {
    slices: Arc<[Slice]>,
    pub(super) bytes: u64,
    pub(super) entry_count: u64,
}

impl FromIterator<Slice> for Run {
    fn from_iter<I: IntoIterator<Item = Slice>>(slices: I) -> Self {
        let slices: Arc<[Slice]> = slices.into_iter().collect();
        debug_assert!(slices.is_sorted_by(|a, b| a.range.end <= b.range.start), "slices overlap");
        Self {
            bytes: slices.iter().map(|slice| slice.bytes).sum(),
            entry_count: slices.iter().map(|slice| slice.entry_count).sum(),
            slices,
        }
    }
}

impl Run {
    pub(super) fn is_empty(&self) -> bool {
        self.slices.is_empty()
    }

    pub(super) fn slices(&self) -> &[Slice] {
        &self.slices
    }

    /// The slices that end after `key`.
    pub(super) fn slices_from(&self, key: Key<'_>) -> &[Slice] {
        &self.slices[self.slices.partition_point(|slice| slice.range.end.as_key() <= key)..]
    }

    pub(super) fn clipped(&self, bounds: &KeyRange) -> impl Iterator<Item = Slice> {
        self.slices.iter().filter_map(move |slice| slice.clipped(bounds))
    }

    /// The run with `replacement` in place of its keys in `range`.
    pub(super) fn spliced(&self, range: &KeyRange, replacement: Option<Slice>) -> Self {
        let before = KeyRange { end: range.start.clone(), ..KeyRange::all() };
        let after = KeyRange { start: range.end.clone(), ..KeyRange::all() };
        self.clipped(&before).chain(replacement).chain(self.clipped(&after)).collect()
    }
}

pub(super) fn total_bytes(runs: &[Run]) -> u64 {
    runs.iter().map(|run| run.bytes).sum()
}

/// The file of each slice of some runs.
pub(super) fn files_of(runs: &[Run]) -> impl DoubleEndedIterator<Item = &Arc<StateFile>> {
    runs.iter().flat_map(Run::slices).map(|slice| &slice.file)
}

/// Reads the missing trailers of remote files concurrently.
pub(super) fn prefetch_trailers<'a>(slices: impl Iterator<Item = &'a Slice>) -> OperatorResult<()> {
    let files = slices.map(|slice| &slice.file);
    let missing: Vec<_> = files.filter(|file| file.loaded_trailer().is_none() && file.is_remote()).collect();
    let total_bytes = missing.iter().map(|file| file.trailer_bytes()).sum();
    fetch_and_drop(&missing, total_bytes, |file| file.trailer().map(drop))
}
