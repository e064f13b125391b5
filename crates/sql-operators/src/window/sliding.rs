//! Incremental aggregation for HOP: holds the groups of the latest window, and derives the next window by
//! removing one slice and adding another.
//!
//! This is a cache of the operator's panes. It is not checkpointed, and is dropped when memory is scarce.
//!
//! Invariant: the cache has the current state of every slice of the window, except those in `changed_slices`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::Output;
use streamkeeper_dataflow::spill::memory::{MemoryShare, vector_bytes};
use streamkeeper_sql_expr::batch_size::array_bytes;

use super::assign::LocalClock;
use super::pane::{OUTPUT_ROWS, Pane, PaneConfig};
use crate::aggregate::{SliceState, SlidingAggregates};
use crate::keyed::{KeyedLogic, KeyedStorage, TieredState};
use crate::keys::GroupTable;

/// A window with fewer slices is merged from scratch each time, which needs less memory.
pub(super) const MIN_SLIDING_SLICES: i64 = 8;

/// Maximum size of a cached slice. The state of a larger slice may not fit into one batch.
const MAX_SLICE_BYTES: usize = 256 << 20;

/// The cache takes up to about this many times the memory of its slices.
const CACHE_FACTOR: usize = 3;

/// The cache may take this fraction (1/n) of the memory budget even if other state has to spill for it.
const GUARANTEED_MEMORY_DIVISOR: usize = 32;

/// The approximate size of a cached slice without its groups.
const SLICE_OVERHEAD_BYTES: usize = 512;

pub(super) struct SlidingWindow {
    config: Arc<PaneConfig>,
    table: GroupTable,
    /// The number of slices in which each group occurs.
    occurrences: Vec<u32>,
    aggregates: SlidingAggregates,
    /// The cached slices, keyed by start time.
    slices: BTreeMap<i64, SliceState>,
    slice_bytes: usize,
    /// The end of the window.
    window_end: i64,
    /// The starts of the window's slices that late rows have changed or created.
    changed_slices: BTreeSet<i64>,
    share: MemoryShare,
    charged_bytes: usize,
}

/// Whether a slice can be cached.
pub(super) fn is_cacheable(pane: &TieredState<Pane>) -> bool {
    pane.is_in_memory() && pane.state.wide_keys().is_empty() && pane.state.bytes(0) <= MAX_SLICE_BYTES
}

/// The memory limit of a cache that has already been charged `charged_bytes` bytes.
fn cache_memory_limit(share: &MemoryShare, charged_bytes: usize) -> usize {
    let limit = share.memory().limit();
    let others = share.memory().used().saturating_sub(charged_bytes);
    (limit / 4 * 3).saturating_sub(others).max(limit / GUARANTEED_MEMORY_DIVISOR)
}

fn slice_memory_bytes(slice: &SliceState) -> usize {
    SLICE_OVERHEAD_BYTES
        + size_of_val(&slice.groups[..])
        + slice.columns.iter().map(array_bytes).sum::<usize>()
}

impl SlidingWindow {
    /// Creates an empty window, or returns `None` if memory has no room to cache slices that total
    /// `pane_bytes`. `share` is the operator's memory account.
    pub(super) fn new(
        config: &Arc<PaneConfig>,
        share: &MemoryShare,
        pane_bytes: usize,
    ) -> OperatorResult<Option<Self>> {
        if pane_bytes.saturating_mul(CACHE_FACTOR) > cache_memory_limit(share, 0) {
            return Ok(None);
        }
        Ok(Some(Self {
            config: Arc::clone(config),
            table: config.new_table()?,
            occurrences: Vec::new(),
            aggregates: config.new_sliding_aggregates()?,
            slices: BTreeMap::new(),
            slice_bytes: 0,
            window_end: i64::MIN,
            changed_slices: BTreeSet::new(),
            share: share.beside(),
            charged_bytes: 0,
        }))
    }

    /// Whether the cache still fits its memory allowance.
    pub(super) fn fits_in_memory(&self) -> bool {
        self.charged_bytes <= cache_memory_limit(&self.share, self.charged_bytes)
    }

    /// Marks the slice that starts at `slice_start` as changed, because it has received rows.
    pub(super) fn invalidate(&mut self, slice_start: i64) {
        if slice_start < self.window_end {
            self.changed_slices.insert(slice_start);
        }
    }

    /// Removes the slices before `start`. Returns the changed slices that must be [put](Self::put_slice)
    /// again, and the time from which slices are new.
    pub(super) fn slide_to(&mut self, start: i64) -> OperatorResult<(Vec<i64>, i64)> {
        while let Some(first) = self.slices.first_entry().filter(|first| *first.key() < start) {
            let slice = first.remove();
            self.remove(&slice, true)?;
        }
        let changed = std::mem::take(&mut self.changed_slices).split_off(&start);
        Ok((changed.into_iter().collect(), self.window_end.max(start)))
    }

    /// Adds or replaces a slice.
    pub(super) fn put_slice(&mut self, start: i64, pane: &Pane) -> OperatorResult<()> {
        let slice = pane.slice_state(&mut self.table)?;
        self.occurrences.resize(self.table.capacity(), 0);
        self.aggregates.grow(self.table.capacity());
        slice.groups.iter().for_each(|group| self.occurrences[*group as usize] += 1);
        self.aggregates.add(&slice, self.slices.last_key_value().is_none_or(|(last, _)| *last < start))?;
        self.slice_bytes += slice_memory_bytes(&slice);
        self.slices.insert(start, slice).map_or(Ok(()), |replaced| self.remove(&replaced, false))
    }

    fn remove(&mut self, slice: &SliceState, is_first: bool) -> OperatorResult<()> {
        self.aggregates.remove(slice, is_first)?;
        self.slice_bytes -= slice_memory_bytes(slice);
        for group in &slice.groups {
            self.occurrences[*group as usize] -= 1;
            if self.occurrences[*group as usize] == 0 {
                self.aggregates.reset(*group);
                self.table.remove(*group);
            }
        }
        Ok(())
    }

    /// Emits the window `[start, end)`. All its slices must already be cached.
    pub(super) fn emit(
        &mut self,
        (start, end): (i64, i64),
        clock: LocalClock,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        self.window_end = end;
        self.aggregates.rebuild_stale_calls(self.slices.values())?;

        let groups = self.table.bytes(0) + vector_bytes(&self.occurrences, self.occurrences.len());
        self.charged_bytes = groups + self.aggregates.memory_bytes() + self.slice_bytes;
        self.share.is_too_large(self.charged_bytes);

        for ids in self.table.ids().chunks(OUTPUT_ROWS) {
            let starts = vec![start; ids.len()];
            let ends = vec![end; ids.len()];
            let keys = self.table.key_columns(ids)?;
            let results = self.aggregates.evaluate(ids)?;
            out.emit(self.config.output_rows(keys, results, &starts, &ends, clock)?)?;
        }
        Ok(())
    }
}
