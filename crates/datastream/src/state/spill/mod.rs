//! The sorted runs behind keyed state. They hold the keys that do not fit in memory, and are the checkpoint.
//!
//! A keyed store reports its size through [`MemoryUsage`], and moves entries out and in through [`Spillable`]. It
//! writes a key when the key has changed, and is evicted or a barrier passes.
//!
//! Invariant: while all keys fit, a record costs one flag, and nothing is read from the runs.
//!
//! - [`budget`]: when to spill, and which keys; [`size`]: estimates of memory use
//! - [`segments`]: the parts of a large store, which bound each pause; [`key_table`]: the keys of one
//! - [`backlog`]: writes ahead of a barrier; [`pace`]: the time that they and evictions leave to the input
//! - [`changes`]: the changed keys; [`batch`]: their encoding
//! - [`disk`]: the runs, and which keys are cached; [`timer_index`]: the earliest timer of each stored key
//! - [`checkpoint`]: snapshots and restores

mod backlog;
mod batch;
mod budget;
mod changes;
mod checkpoint;
mod disk;
mod key_table;
mod pace;
mod segments;
mod size;
mod timer_index;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::snapshot::state::SnapshotFn;

pub(crate) use self::backlog::Backlog;
pub(crate) use self::batch::{EarliestTimers, NEVER_EXPIRES, SpillBatch, StateColumn, decode, decode_key};
pub(crate) use self::budget::{MemoryBudget, MemoryUsage, SpillProgress};
#[cfg(test)]
pub(crate) use self::budget::{SEGMENT_KEYS, SPILL_COUNT};
pub(crate) use self::changes::Changes;
pub(crate) use self::checkpoint::{CheckpointWriter, ExpiryFilter, KeyedRestore, TimerIndexNames};
pub(crate) use self::disk::{SpillStore, Spillable, StoreContext};
pub(crate) use self::key_table::{InlineKeys, KeySource, KeyTable, Probe, Selection, read_ahead};
pub(crate) use self::pace::Pace;
pub(crate) use self::segments::{Division, Slot, SlotMoves, share_of};
pub(crate) use self::size::{Sample, heap_bytes};
use super::TimeDomain;

/// The maximum number of keys loaded at once from a checkpoint or for timers, where no batch sets a limit.
pub(crate) const MAX_LOAD_KEYS: usize = 4096;

/// The memory budget and the runs of one store.
pub(crate) struct Spiller {
    budget: MemoryBudget,
    backlog: Backlog,
    pub(crate) disk: SpillStore,
    pace: Pace,
}

impl Spiller {
    pub(crate) fn new(context: &OperatorContext) -> Self {
        Self {
            budget: MemoryBudget::new(context),
            backlog: Backlog::new(context),
            disk: SpillStore::new(&StoreContext::new(context), 1),
            pace: Pace::new(context),
        }
    }

    /// Moves to the task of a rescaled subtask.
    pub(crate) fn reassign(&mut self, context: &OperatorContext) {
        self.backlog = Backlog::new(context);
    }

    /// Reserves memory for a batch, and reloads its spilled keys. `hashes` yields the hashes of the batch's keys,
    /// and is read only if memory is tight or some keys are spilled.
    pub(crate) fn prepare<H: MemoryUsage + Spillable>(
        &mut self,
        resident: &mut H,
        hashes: impl ExactSizeIterator<Item = u64>,
    ) -> OperatorResult<()> {
        let mut records_per_step = self.budget.records_per_step();
        if !self.has_steps_left() {
            // The remaining checks are cheap, but their cost grows with the segment count.
            records_per_step = records_per_step.min(resident.segment_count());
        }
        if self.pace.count_records(hashes.len(), records_per_step) {
            return self.maintain_and_reload(resident, hashes.len(), hashes);
        }
        if !self.disk.has_spilled_keys() {
            return Ok(());
        }

        let batch_keys = self.budget.batch_keys(hashes.len(), hashes);
        self.budget.note_used(&batch_keys);
        self.disk.reload(resident, &batch_keys.addresses)
    }

    fn maintain_and_reload<H: MemoryUsage + Spillable>(
        &mut self,
        resident: &mut H,
        key_count: usize,
        hashes: impl Iterator<Item = u64>,
    ) -> OperatorResult<()> {
        // The steps must also make up for the batches that took none.
        let record_count = key_count.max(self.pace.take_records());
        let Self { budget, backlog, disk, .. } = self;
        let resident_count = resident.key_count();
        disk.maintain(resident, resident_count)?;

        let split_count = budget.due_splits(resident_count, resident.segment_count(), record_count);
        disk.split(resident, split_count);
        if let Some(mut step_keys) =
            backlog.due_keys(resident.changed_key_count(), budget.step_keys(), record_count)
            && !disk.write_ahead(resident, &mut step_keys)
        {
            backlog.give_up();
        }

        let is_under_pressure = budget.is_under_pressure(resident, disk.memory_bytes(), record_count)?;
        if !is_under_pressure && !disk.has_spilled_keys() {
            return Ok(());
        }

        let batch_keys = budget.batch_keys(record_count, hashes);
        budget.spill_if_needed(resident, &batch_keys, |resident, plan, mut step_keys| {
            disk.spill(resident, plan, &mut step_keys, plan.memory)
        })?;
        if !is_under_pressure {
            disk.warm_up(resident)?;
        }
        disk.reload(resident, &batch_keys.addresses)
    }

    /// Returns how many keys can be loaded at once within a small fraction of the budget.
    pub(crate) fn max_load_keys(&self) -> usize {
        self.budget.max_load_keys()
    }

    fn has_steps_left(&self) -> bool {
        self.budget.is_evicting() || self.backlog.is_awaited()
    }

    /// The time at which [`Self::continue_maintenance`] has work, if it has any.
    pub(crate) fn next_maintenance(&self) -> Option<Timestamp> {
        self.has_steps_left().then(|| self.pace.next_step_at())
    }

    /// Takes a step of an eviction, or of the writes that a checkpoint waits for. Both must go on without input.
    pub(crate) fn continue_maintenance<H: MemoryUsage + Spillable>(
        &mut self,
        resident: &mut H,
        now_ms: Timestamp,
    ) -> OperatorResult<()> {
        if self.has_steps_left()
            && let Some(start) = self.pace.begin_timer_step(now_ms)
        {
            self.maintain_and_reload(resident, 0, std::iter::empty())?;
            self.pace.end_timer_step(start);
        }
        Ok(())
    }

    /// Captures the store at a barrier. `states` is indexed by state number.
    pub(crate) fn snapshot<H: MemoryUsage + Spillable>(
        &mut self,
        resident: &mut H,
        states: Vec<CheckpointWriter>,
        timer_indexes: Option<TimerIndexNames>,
    ) -> OperatorResult<SnapshotFn> {
        // Other operators may need memory even while this one receives no records.
        self.maintain_and_reload(resident, 0, std::iter::empty())?;
        self.backlog.on_barrier();
        Ok(self.disk.snapshot(resident, states, timer_indexes))
    }

    /// Merges restored entries into their keys' state with `add`, within the memory budget.
    pub(crate) fn restore_entries<H: MemoryUsage + Spillable, E>(
        &mut self,
        resident: &mut H,
        entries: Vec<E>,
        key_hash: impl Fn(&E) -> u64,
        mut add: impl FnMut(&mut H, E) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        let mut entries = entries.into_iter();
        while entries.len() > 0 {
            let count = entries.len().min(self.max_load_keys());
            self.prepare(resident, entries.as_slice()[..count].iter().map(&key_hash))?;
            for entry in entries.by_ref().take(count) {
                resident.note_changed(key_hash(&entry));
                add(resident, entry)?;
            }
        }
        Ok(())
    }

    /// Returns a lower bound for the next timer of any spilled key.
    #[inline]
    pub(crate) fn next_due(&self, domain: TimeDomain) -> Option<Timestamp> {
        self.disk.next_due(domain as usize)
    }

    /// Reloads keys until the earliest timer of a time domain is in memory, if it is due at `now`.
    /// `next_timer` returns the earliest in-memory timer.
    #[inline]
    pub(crate) fn reload_due<H: MemoryUsage + Spillable>(
        &mut self,
        resident: &mut H,
        domain: TimeDomain,
        now: Timestamp,
        next_timer: impl Fn(&H) -> Option<Timestamp>,
    ) -> OperatorResult<()> {
        // Timers change keys as records do, and one watermark can fire them for many checkpoint intervals.
        let is_due = next_timer(resident).is_some_and(|first| first <= now);
        if is_due && self.pace.count_records(1, self.budget.records_per_step()) {
            self.maintain_and_reload(resident, 0, std::iter::empty())?;
        }

        while self
            .next_due(domain)
            .is_some_and(|due| due <= now && next_timer(resident).is_none_or(|first| due < first))
        {
            let key_count = self.max_load_keys();
            self.maintain_and_reload(resident, key_count, std::iter::empty())?;
            let addresses = self.disk.timers[domain as usize].take_due(now, key_count)?;
            self.disk.reload(resident, &addresses)?;
        }
        Ok(())
    }
}
