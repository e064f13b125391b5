//! The spill policy: charges the state to the memory budget, and decides when to spill and which keys.
//!
//! An eviction pass drops the colder half of the keys from memory, and then compacts the remaining rows. It
//! takes one bounded step per batch, so a larger budget does not lengthen the stream's pauses.

use std::time::{Duration, Instant};

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::data::key_group::KeptKeyGroups;
use streamkeeper_dataflow::spill::key_group_of;
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_dataflow::spill::wide::WideKeyBudget;
use streamkeeper_diagnostics::WarningKind;

use super::state::{ColdState, Eviction, MIN_COPY_FRACTION};
use super::transfer::{keys_per_chunk, rebuild, wide_keys};
use super::write::timer_of;
use crate::join::row_store::MAX_COMPACTED_BYTES;
use crate::keyed::last_access::LastAccess;
use crate::keyed::{KeyedLogic, KeyedStateDescriptor};

/// Delay before a failed spill is retried. The keys stay in memory meanwhile.
const SPILL_RETRY_DELAY: Duration = streamkeeper_dataflow::spill::RETRY_INTERVAL;

/// If a spill freed little memory, the next attempt is delayed by this multiple of the time that it took.
const SPILL_BACKOFF_FACTOR: u32 = 8;

/// Approximate scratch memory per key for writing the keys, apart from the copy of their rows.
const SPILL_SCRATCH_BYTES_PER_KEY: usize = 16;

/// The number of keys from which an eviction pass estimates the distribution of heat.
const HEAT_SAMPLE_KEYS: usize = 1 << 12;

/// A step of an eviction pass visits at least this many keys per new row, so that the pass outruns the input.
const VISITED_KEYS_PER_ROW: usize = 8;

/// Limits a step over very small keys, whose cost does not follow their size.
const MAX_STEP_KEYS: usize = 1 << 16;

/// An eviction pass scans the [unindexed rows](KeyedLogic::unindexed_rows) at most this often.
const MAX_UNINDEXED_SCANS: usize = 2;

/// State up to this size is rebuilt whenever that may free memory. Rebuilding more would be a long pause.
const MAX_QUICK_REBUILD_BYTES: usize = 8 << 20;

/// Larger state is rebuilt once evictions have left only this many rows in its tables.
const MAX_QUICK_REBUILD_ROWS: usize = 1 << 14;

/// Deleted keys are written to the runs, which frees their ids, once there are this many.
const MAX_TOMBSTONES: usize = 1 << 12;

impl ColdState {
    /// Makes room for `new_rows` rows.
    ///
    /// # Errors
    /// When spilling does not free enough, and the process is nearly out of memory.
    pub(in crate::keyed) fn make_room(
        &mut self,
        state: &mut impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        access: &mut LastAccess,
        new_rows: usize,
    ) -> OperatorResult<()> {
        self.limit_tombstones(state, access)?;
        self.spill_if_needed(state, states, access, new_rows)?;
        self.update_cache_coverage(state);

        let growth = state.bytes(new_rows).saturating_sub(state.bytes(0));
        match self.share.check_growth(growth) {
            // A buffer of keys can double before the end of a pass compacts it. Until then, the job's limit
            // cannot tell whether the state spills, and only the memory of the process counts.
            Err(_) if self.eviction.is_some() => self.share.check(growth),
            checked => checked,
        }
    }

    /// Spills until the state fits its budget, or spilling backs off. The state must be settled.
    pub(in crate::keyed) fn spill_at_once(
        &mut self,
        state: &mut impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        access: &mut LastAccess,
    ) -> OperatorResult<()> {
        debug_assert!(state.is_settled());
        loop {
            self.spill_if_needed(state, states, access, 0)?;
            if self.eviction.is_none() || self.next_spill_at.is_some() || !state.is_settled() {
                return Ok(());
            }
        }
    }

    /// Writes the deleted keys if they are many, and applies the backpressure of the runs.
    pub(in crate::keyed) fn limit_tombstones(
        &mut self,
        state: &mut impl KeyedLogic,
        access: &mut LastAccess,
    ) -> OperatorResult<()> {
        if state.table().tombstones().len() >= MAX_TOMBSTONES {
            self.write_pending(state, access)?;
        }
        if access.changes.is_tracking() {
            self.wait_for_room()?;
        }
        Ok(())
    }

    /// Fails if there is no memory for a copy of the rows of `key_count` keys.
    pub(in crate::keyed) fn check_room_to_export(
        &self,
        state: &impl KeyedLogic,
        key_count: usize,
    ) -> OperatorResult<()> {
        self.share.check(state.bytes(0) / 2 / state.table().len().max(1) * key_count)
    }

    fn is_backing_off(&self, state: &impl KeyedLogic) -> bool {
        self.next_spill_at.is_some_and(|until| Instant::now() < until)
            && state.bytes(0) < self.next_spill_bytes
    }

    /// Whether the tables of a large state could double beyond the budget before a pass evicts anything. The
    /// first half of a pass may find only hot keys. The caller must charge the actual size afterwards.
    fn would_outgrow_budget_during_pass(
        &mut self,
        state: &impl KeyedLogic,
        access: &LastAccess,
        new_rows: usize,
    ) -> bool {
        let key_count = state.table().len();
        if !access.is_under_pressure || self.eviction.is_some() || key_count <= 2 * MAX_STEP_KEYS {
            return false;
        }

        let step_count = key_count / eviction_step_keys(state).max(VISITED_KEYS_PER_ROW * new_rows);
        self.share.is_too_large(self.required_bytes(state, access, (step_count / 2 + 2) * new_rows))
    }

    /// Spills state if `new_rows` rows would exceed the budget. Some state stays in memory under any budget.
    fn spill_if_needed(
        &mut self,
        state: &mut impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        access: &mut LastAccess,
        new_rows: usize,
    ) -> OperatorResult<()> {
        let will_be_too_large = self.would_outgrow_budget_during_pass(state, access, new_rows);
        let is_too_large =
            self.share.is_too_large(self.required_bytes(state, access, new_rows)) || will_be_too_large;
        let memory = self.share.memory();
        access.is_under_pressure = memory.used() > memory.limit() / 4;

        // Do not spill a small in-memory state: most of the usage may be the index of the spilled keys, which
        // more spilling would not reduce.
        let is_too_small_to_spill =
            || !self.is_in_memory() && bytes_with_scratch(state, new_rows) <= self.share.part() / 4;
        let is_needed = self.eviction.is_some() || (is_too_large && !is_too_small_to_spill());
        if !is_needed || !state.is_settled() || self.is_backing_off(state) {
            return Ok(());
        }

        self.next_spill_at = None;
        let started = Instant::now();
        let is_first_spill = self.is_in_memory() && state.wide_keys().is_empty();
        let mut pass = match self.resume_eviction(state, access, new_rows) {
            // After a recoverable spill failure, warn and retry later, because the process may still have
            // enough memory.
            Err(error) if error.is_recoverable() => {
                notice::warn_of_failed_spill(&error);
                self.next_spill_at = Some(Instant::now() + SPILL_RETRY_DELAY);
                self.next_spill_bytes = usize::MAX;
                return Ok(());
            }
            pass => pass?,
        };
        let has_ended = self.advance_eviction(state, states, access, &mut pass, new_rows)?;
        if is_first_spill && pass.has_evicted {
            warn_about_spilling(self.share.memory());
        }
        if !has_ended {
            self.eviction = Some(Eviction { elapsed: pass.elapsed + started.elapsed(), ..pass });
            return Ok(());
        }

        // If a large state is still over budget, the next pass follows at once. Only a rebuild frees the
        // capacity of its tables, and that is a long pause until few rows are left.
        let is_large = state.bytes(0) > MAX_QUICK_REBUILD_BYTES && state.rows_kept() > MAX_QUICK_REBUILD_ROWS;
        if is_large && state.rows_kept() <= pass.rows_before / 8 * 7 {
            self.charge(state, access);
            return Ok(());
        }

        // An operator with wide keys also spills entries by itself, which leaves unused capacity.
        let may_shrink = pass.has_evicted || !state.wide_keys().is_empty();
        // `bytes_before` excludes the index of the runs, which grows regardless of how many keys were evicted.
        let has_freed_enough = may_shrink
            && (self.shrink(state, states, access, new_rows)?
                || state.bytes(new_rows) <= pass.bytes_before / 8 * 7);
        if !has_freed_enough {
            self.next_spill_at =
                Some(Instant::now() + SPILL_BACKOFF_FACTOR * (pass.elapsed + started.elapsed()));
            // A stalled attempt must not let the state outgrow its budget.
            self.next_spill_bytes = state.bytes(0) / 8 * 9;
        }
        Ok(())
    }

    /// Returns the eviction pass in progress, or begins one. It visits no keys if wide keys could be split.
    fn resume_eviction(
        &mut self,
        state: &mut impl KeyedLogic,
        access: &LastAccess,
        new_rows: usize,
    ) -> OperatorResult<Eviction> {
        self.records.check_disk()?;
        if let Some(pass) = self.eviction.take() {
            return Ok(pass);
        }

        let bytes_before = state.bytes(new_rows);
        let budget = WideKeyBudget { directory: self.share.memory().directory(), bytes: self.share.part() };
        let has_split = state.split(&budget)?;
        let can_evict = !has_split && self.layout.has_keys() && state.rows_kept() > 2 * new_rows;
        let remaining_ids = 0..if can_evict { state.table().capacity() as u32 } else { 0 };

        // An odd stride does not resonate with the batch size.
        let stride = (remaining_ids.len() / HEAT_SAMPLE_KEYS) | 1;
        let rates = access.heat.rates_for_half(&evictable_keys(state, remaining_ids.clone().step_by(stride)));
        Ok(Eviction {
            rates,
            remaining_ids,
            step_keys: eviction_step_keys(state),
            rows_before: state.rows_kept(),
            bytes_before,
            has_evicted: has_split,
            elapsed: Duration::ZERO,
        })
    }

    /// Takes one step of an eviction pass. Returns whether it was the last.
    fn advance_eviction(
        &mut self,
        state: &mut impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        access: &mut LastAccess,
        pass: &mut Eviction,
        new_rows: usize,
    ) -> OperatorResult<bool> {
        // The bounds are in rows, and the step is in keys.
        let keys_per_row = state.table().len() as f64 / state.rows_kept().max(1) as f64;
        let min_rows = (VISITED_KEYS_PER_ROW * new_rows).max(state.unindexed_rows() / MAX_UNINDEXED_SCANS);
        let step = pass.step_keys.max((min_rows as f64 * keys_per_row) as usize);

        let visited =
            evictable_keys(state, state.table().take_ids(&mut pass.remaining_ids, step).into_iter());
        let coldest = access.heat.take_coldest(&visited, &pass.rates);
        if !coldest.is_empty() {
            self.evict(state, states, access, &coldest)?;
            pass.has_evicted = true;
        }
        if !pass.remaining_ids.is_empty() || !pass.has_evicted {
            return Ok(pass.remaining_ids.is_empty());
        }

        // Each call compacts a bounded part of a large state.
        let bytes = state.bytes(0);
        state.compact()?;
        state.table_mut().compact();
        if state.is_compacting() || state.table().is_compacting() {
            return Ok(false);
        }
        Ok(bytes <= MAX_COMPACTED_BYTES || state.bytes(0) + MAX_COMPACTED_BYTES / 16 > bytes)
    }

    /// Removes keys from memory, after writing those that have changed.
    fn evict(
        &mut self,
        state: &mut impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        access: &mut LastAccess,
        ids: &[u32],
    ) -> OperatorResult<()> {
        // A key can lose its pin without a change.
        let is_outdated = |id: &u32| {
            access.changes.is_changed(*id) || access.changes.stored_timer(*id) != timer_of(state, *id)
        };
        let outdated: Vec<u32> = ids.iter().copied().filter(is_outdated).collect();
        self.write_pending(state, access)?;
        let whole = self.write_patches(state, states, access, &outdated)?;
        let row_bytes = self.write_whole_keys(state, states, access, &whole)?;
        if !whole.is_empty() {
            let fraction =
                (row_bytes / whole.len() * state.table().len()) as f64 / state.bytes(0).max(1) as f64;
            self.row_data_fraction = fraction.clamp(MIN_COPY_FRACTION, 1.0);
        }
        if !outdated.is_empty() {
            self.records.flush();
        }

        for (key, &id) in self.encode_keys(state, ids)?.iter().zip(ids) {
            if access.changes.is_stored(id) {
                self.residency.on_evicted(key);
                self.timers.rewind(key_group_of(key.position), access.changes.stored_timer(id));
                self.large_keys.take(key);
            }
            access.changes.reset(id);
        }
        state.forget(ids);
        state.table_mut().release_tombstones();
        self.wait_for_room()
    }

    /// Charges the state's current size to the memory budget, without spilling.
    pub(in crate::keyed) fn charge(&mut self, state: &impl KeyedLogic, access: &LastAccess) {
        self.share.is_too_large(self.required_bytes(state, access, 0));
    }

    /// Spills all keys at once. No key may be [pinned in memory](KeyedLogic::is_bound). Use this for a
    /// state so small that spilling only half of it would not pay off. Does nothing if the state cannot spill
    /// now.
    pub(in crate::keyed) fn spill_all(
        &mut self,
        state: &mut impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        access: &mut LastAccess,
    ) -> OperatorResult<()> {
        let ids = state.table().ids();
        if self.is_backing_off(state)
            || ids.is_empty()
            || states[0].keys.is_empty()
            || !state.wide_keys().is_empty()
            // `make_room` reports an unusable disk.
            || self.records.check_disk().is_err()
        {
            return Ok(());
        }

        if self.is_in_memory() {
            warn_about_spilling(self.share.memory());
        }
        self.eviction = None;
        self.evict(state, states, access, &ids)?;
        state.table_mut().compact();
        self.shrink(state, states, access, 0)?;
        Ok(())
    }

    /// Rebuilds the tables if they are sparse or the state is still over budget, because removing keys does
    /// not reduce their capacity. Returns whether the state is within budget now.
    fn shrink(
        &mut self,
        state: &mut impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        access: &mut LastAccess,
        new_rows: usize,
    ) -> OperatorResult<bool> {
        // Also shrink a mostly empty key table, which would otherwise leave room for fewer keys after each
        // spill.
        let is_sparse = state.table().len() < state.table().capacity() / 3;
        let has_room = !self.share.is_too_large(self.required_bytes(state, access, new_rows));
        let is_quick = state.bytes(0) <= MAX_QUICK_REBUILD_BYTES;
        let should_rebuild = if is_quick { is_sparse || !has_room } else { is_sparse && !has_room };
        if !should_rebuild {
            return Ok(has_room);
        }

        self.write_pending(state, access)?;
        if state.wide_keys().is_empty() {
            rebuild(state, states, access)?;
        } else {
            // Renumber the keys in place, because a wide key cannot be rebuilt from its in-memory rows alone.
            let all_key_groups = KeptKeyGroups::new(0..self.max_parallelism, self.max_parallelism);
            access.retain(state, &all_key_groups)?;
        }
        Ok(!self.share.is_too_large(self.required_bytes(state, access, new_rows)))
    }

    /// The bytes to charge to the budget, including the copy that a checkpoint makes of the in-memory rows.
    fn required_bytes(&self, state: &impl KeyedLogic, access: &LastAccess, new_rows: usize) -> usize {
        let copy = (state.bytes(0) as f64 * self.row_data_fraction) as usize;
        bytes_with_scratch(state, new_rows) + copy + access.bytes() + self.memory_bytes()
    }
}

/// Warns the user that state no longer fits in memory.
pub(crate) fn warn_about_spilling(memory: &StateMemory) {
    let limit = memory.limit() >> 20;
    let directory = memory.directory().display();
    notice::warn(
        WarningKind::Speed,
        format_args!(
            "state exceeds the memory limit of {limit} MiB: idle keys are spilled to {directory}, and \
         are slower to access. If more memory is available, {}",
            memory.remedy_for_spilling()
        ),
    );
}

/// The state's size with `new_rows` new keys, plus the scratch memory that spilling needs.
fn bytes_with_scratch(state: &impl KeyedLogic, new_rows: usize) -> usize {
    state.bytes(new_rows) + state.table().capacity_with(new_rows) * SPILL_SCRATCH_BYTES_PER_KEY
}

/// The number of keys that a step visits, in order to evict about a chunk.
fn eviction_step_keys(state: &impl KeyedLogic) -> usize {
    MAX_STEP_KEYS.min(2 * keys_per_chunk(state))
}

/// The keys among `ids` that may leave memory.
fn evictable_keys(state: &impl KeyedLogic, ids: impl Iterator<Item = u32>) -> Vec<u32> {
    let wide = wide_keys(state);
    let table = state.table();
    ids.filter(|id| table.contains(*id) && !state.is_bound(*id) && wide.binary_search(id).is_err()).collect()
}
