//! Loads stored keys into memory: when a row arrives for them, when their timer is due, and after a restore.

use std::sync::Arc;

use arrow::array::{ArrayRef, UInt32Array};
use arrow::buffer::BooleanBuffer;
use arrow::compute::take;
use parking_lot::Mutex;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::time::Timestamp;

use super::residency::Residency;
use super::state::{ColdState, KeyParts, PagedKey};
use crate::keyed::last_access::LastAccess;
use crate::keyed::runs::{
    DecodedKeys, DecodedPages, EncodedKeys, PINNED, PORTION_BYTES, Records, StoredRuns,
};
use crate::keyed::{KeyedLogic, KeyedStateDescriptor};
use crate::keys::NO_GROUP;

/// The maximum number of keys that are loaded at a time for their timers.
const MAX_DUE_KEYS: usize = 1 << 14;

/// The estimate of a key's size assumes that at least one in this many keys has a timer.
const MAX_KEYS_PER_TIMER: u64 = 16;

/// The range of the stored bytes that one step of the [warm-up](super::residency) loads.
const WARM_UP_STEP_BYTES: (usize, usize) = (1 << 10, 256 << 10);

impl ColdState {
    /// Reloads the spilled state of the keys in a batch.
    pub(in crate::keyed) fn reload_keys(
        &mut self,
        state: &mut impl KeyedLogic,
        access: &mut LastAccess,
        keys: &[ArrayRef],
        rows: usize,
    ) -> OperatorResult<()> {
        if self.is_in_memory() {
            return Ok(());
        }

        let mut ids = Vec::new();
        state.table().lookup(keys, rows, &mut ids)?;
        let is_missing = BooleanBuffer::collect_bool(rows, |row| ids[row] == NO_GROUP);
        let missing = UInt32Array::from(is_missing.set_indices().map(|row| row as u32).collect::<Vec<_>>());
        if missing.is_empty() {
            return Ok(());
        }

        self.write_pending(state, access)?;
        let keys = keys.iter().map(|key| take(key, &missing, None)).collect::<Result<Vec<_>, _>>()?;
        let keys = EncodedKeys::new(&keys, missing.len(), self.max_parallelism)?;
        let records = Records::get(&self.records.reader(), &keys)?;
        self.load(state, access, &records, records.indices())
    }

    /// The number of keys to load at a time. It is lower if records are large, so that earlier rows are emitted
    /// and freed first.
    fn keys_per_load(&self) -> usize {
        // The count of entries includes pages, and that of timers omits the keys without one.
        let key_count = self.records.entry_count().min(MAX_KEYS_PER_TIMER * self.timers.runs.entry_count());
        let key_bytes = self.records.stored_bytes() / key_count.max(1);
        (PORTION_BYTES / key_bytes.max(1) as usize).clamp(1, MAX_DUE_KEYS)
    }

    /// Reloads one chunk of the spilled keys that have a timer due by `now`. Returns `false` if there are
    /// none.
    pub(in crate::keyed) fn reload_due_keys(
        &mut self,
        state: &mut impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        access: &mut LastAccess,
        now: Timestamp,
    ) -> OperatorResult<bool> {
        if self.is_in_memory() {
            return Ok(false);
        }

        self.write_pending(state, access)?;
        let due = self.timers.take_due(now.max(PINNED + 1), self.keys_per_load())?;
        if due.is_empty() {
            // Find out whether any key is left, for an operator that waits until its state has drained.
            while state.table().is_empty() && self.residency.unscanned.is_some() {
                self.warm_up(state, access)?;
            }
            return Ok(false);
        }

        self.make_room(state, states, access, due.len())?;
        self.reload_keys(state, access, &due.decode(&self.layout)?, due.len())?;
        Ok(true)
    }

    /// Adds the runs of key groups that the operator has no state for. This loads no key.
    pub(in crate::keyed) fn adopt(&mut self, runs: &StoredRuns<'_>) -> OperatorResult<()> {
        self.update_memory_shares();
        self.records.restore(runs.records)?;
        self.key_sizes.add(self.records.stored_bytes(), self.records.entry_count());
        self.timers.runs.restore(runs.timers)?;
        self.records.spill_restored_files()?;
        self.timers.runs.spill_restored_files()?;

        for key_group in runs.timers.iter().flat_map(|file| file.key_groups.clone()) {
            self.timers.rewind(key_group, PINNED);
        }
        self.residency = Residency::unknown();
        Ok(())
    }

    /// Loads some adopted keys that were pinned. Returns `false` if there are no more.
    pub(in crate::keyed) fn load_pinned_keys(
        &mut self,
        state: &mut impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        access: &mut LastAccess,
    ) -> OperatorResult<bool> {
        // The pinned keys may hold all of the state.
        let keys =
            self.timers.take_due(PINNED, self.keys_per_load().div_ceil(MAX_KEYS_PER_TIMER as usize))?;
        if keys.is_empty() {
            return Ok(false);
        }

        self.make_room(state, states, access, keys.len())?;
        self.reload_keys(state, access, &keys.decode(&self.layout)?, keys.len())?;
        state.settle()?;
        Ok(true)
    }

    /// Whether the [warm-up](super::residency) should continue: the state may fit, and memory is free.
    pub(in crate::keyed) fn can_warm_up(&self) -> bool {
        let memory = self.share.memory();
        self.residency.unscanned.is_some()
            && self.stored_bytes() <= memory.limit() as u64 / 2
            && memory.used() <= memory.limit() / 4 * 3
    }

    pub(in crate::keyed) fn is_downloading(&self) -> bool {
        self.records.is_downloading()
    }

    /// Takes one step of the [warm-up](super::residency).
    pub(in crate::keyed) fn warm_up(
        &mut self,
        state: &mut impl KeyedLogic,
        access: &mut LastAccess,
    ) -> OperatorResult<()> {
        let Some(mut range) = self.residency.unscanned.clone() else { return Ok(()) };
        self.write_pending(state, access)?;

        let step_bytes = (self.memory() / 64).clamp(WARM_UP_STEP_BYTES.0, WARM_UP_STEP_BYTES.1);
        let records = Records::scan(&self.records.reader(), &mut range, step_bytes)?;
        let missing = records.keys.missing_from(state.table(), &self.layout)?;
        self.load(state, access, &records, missing)?;
        state.settle()?;

        self.residency.unscanned = (!range.is_empty()).then_some(range);
        self.charge(state, access);
        Ok(())
    }

    /// Adds the records at `indices` to the operator's state, as unchanged keys.
    fn load(
        &mut self,
        state: &mut impl KeyedLogic,
        access: &mut LastAccess,
        records: &Records,
        indices: impl IntoIterator<Item = usize>,
    ) -> OperatorResult<()> {
        state.table_mut().track_tombstones(true);
        records.decode(&Arc::clone(&self.layout), indices, |decoded| {
            let mut chunks = self.load_chunks(state, &decoded)?;
            let DecodedKeys { keys, key_columns, rows, headers, access_times, pages, appended_bytes } =
                decoded;
            for (state_index, rows) in rows.into_iter().enumerate().filter(|(_, rows)| rows.num_rows() > 0) {
                state.add(state_index, rows)?;
            }

            let mut ids = Vec::new();
            state.table().lookup(&key_columns, keys.len(), &mut ids)?;
            access.ttls.set_access_times(&ids, &access_times);
            access.heat.set_reloaded(&ids);
            for (index, id) in ids.iter().copied().enumerate().filter(|(_, id)| *id != NO_GROUP) {
                access.changes.mark_stored(id, headers[index].timer, headers[index].has_pages);
                access.changes.set_appended_bytes(id, appended_bytes[index]);
                self.residency.on_loaded(keys.get(index));
            }
            for DecodedPages { key_index, pages, bytes, entries } in pages {
                let id = ids[key_index];
                if id != NO_GROUP
                    && !headers[key_index].has_chunks
                    && let Some(journals) = state.journals(&[id])
                {
                    journals.start(id, &entries);
                }

                let paged = PagedKey {
                    expires_at: pages.expires_at,
                    pages: Arc::new(Mutex::new(pages)),
                    body_bytes: bytes,
                    garbage_bytes: entries.garbage_bytes,
                };
                let chunks = chunks.remove(&key_index).unwrap_or_default();
                self.large_keys.insert(keys.get(key_index), KeyParts { pages: Some(paged), chunks });
            }
            for (index, chunks) in chunks {
                self.large_keys.insert(keys.get(index), KeyParts { chunks, ..KeyParts::default() });
            }
            Ok(())
        })
    }
}
