//! Writes deleted keys, and changed keys as a whole, to the runs.
//!
//! The task's thread only [exports](super::exported) the rows, and decides how each key is stored.

use std::sync::Arc;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::batch::Rows as _;
use streamkeeper_dataflow::spill::runs::{Key, OwnedKey, WriteBatch};
use streamkeeper_diagnostics::WarningKind;

use super::exported::{ExportedKeys, PageWrite, PlannedRecord};
use super::state::{ColdState, KeyParts, LargeKeys, PagedKey};
use super::transfer::{keys_per_chunk, wide_keys};
use crate::keyed::changes::KeyChanges;
use crate::keyed::journal::StoredEntries;
use crate::keyed::last_access::LastAccess;
use crate::keyed::runs::{EncodedKeys, KeyRows, NO_TIMER, PINNED, PORTION_BYTES, StoredPages};
use crate::keyed::{KeyedLogic, KeyedStateDescriptor, rows_of};

/// A key with fewer rows and list elements is not worth dividing into pages.
const MIN_LARGE_KEY_ENTRIES: usize = 64;

/// Unflushed writes take at most this fraction (1/n) of the operator's memory, apart from those of a checkpoint.
const UNFLUSHED_MEMORY_DIVISOR: usize = 8;

/// The writes that accompany some records.
#[derive(Default)]
struct PartWrites {
    batch: WriteBatch,
    dropped_pages: Vec<(OwnedKey, PagedKey)>,
}

/// The timer to store for a key that may leave memory.
pub(super) fn timer_of(state: &impl KeyedLogic, id: u32) -> Timestamp {
    state.due(id).max(PINNED + 1)
}

fn end_journals(state: &mut impl KeyedLogic, access: &LastAccess, ids: &[u32]) {
    if let Some(journals) = state.journals(&[]) {
        ids.iter().filter(|id| access.changes.is_paged(**id)).for_each(|id| journals.end(*id));
    }
}

impl ColdState {
    pub(super) fn timer_or_pin(&self, state: &impl KeyedLogic, id: u32) -> Timestamp {
        if !self.layout.has_keys() || state.is_bound(id) { PINNED } else { timer_of(state, id) }
    }

    /// When the record of a key expires, given the states in which it has rows.
    pub(super) fn expiry_of(
        &self,
        state: &impl KeyedLogic,
        access: &LastAccess,
        id: u32,
        occupied_states: impl Iterator<Item = usize>,
    ) -> Timestamp {
        if self.layout.ttls.is_empty() || state.has_pending_rows(id) {
            return Timestamp::MAX;
        }
        // Wait for the next sweep: a restore may spill a key before it adds the key's pending rows.
        let earliest = self.expired_until.saturating_add(1);
        occupied_states.map(|state| access.ttls.expiry(state, id)).fold(earliest, Timestamp::max)
    }

    pub(super) fn encode_keys(&self, state: &impl KeyedLogic, ids: &[u32]) -> OperatorResult<EncodedKeys> {
        EncodedKeys::new(&state.table().key_columns(ids)?, ids.len(), self.max_parallelism)
    }

    /// Whether rows can be [written through](crate::keyed::write_through). Spilled state is read often, and
    /// appends would spread each key over several runs.
    pub(in crate::keyed) fn can_append(&self) -> bool {
        self.layout.has_keys() && self.layout.ttls.is_empty() && self.residency.is_complete()
    }

    pub(super) fn write_appends(&mut self, access: &mut LastAccess) {
        if access.appends.is_empty() {
            return;
        }
        self.update_memory_shares();
        let appends = std::mem::take(&mut access.appends);
        self.unflushed_bytes += appends.bytes;
        self.key_sizes.add(appends.bytes as u64, appends.new_key_count);

        let layout = Arc::clone(&self.layout);
        let max_parallelism = self.max_parallelism;
        self.records.write_deferred(appends.bytes, move || appends.encode(&layout, max_parallelism));
    }

    /// Writes what must precede any other access to the runs: the pending appends, and the deletions of the keys
    /// that the operator has removed. That frees their ids.
    pub(in crate::keyed) fn write_pending(
        &mut self,
        state: &mut impl KeyedLogic,
        access: &mut LastAccess,
    ) -> OperatorResult<()> {
        self.write_appends(access);

        let mut ids = state.table().tombstones().to_vec();
        // A table without key columns has no tombstones. Its only key always has the id 0.
        if ids.is_empty() && state.table().is_empty() {
            ids.push(0);
        }

        let stored: Vec<u32> = ids.iter().copied().filter(|id| access.changes.is_stored(*id)).collect();
        if !stored.is_empty() {
            let mut writes = PartWrites::default();
            for (key, id) in self.encode_keys(state, &stored)?.iter().zip(stored) {
                self.delete(key, access.changes.stored_timer(id), &mut writes);
            }
            self.timers.commit();
            self.delete_pages(writes.dropped_pages);
            self.records.write(writes.batch);
        }

        end_journals(state, access, &ids);
        ids.into_iter().for_each(|id| access.changes.reset(id));
        state.table_mut().release_tombstones();
        Ok(())
    }

    /// Empties the runs if they have lost a file, so that all keys count as changed. Nothing may be pending.
    pub(super) fn discard_corrupt_runs(&mut self, state: &mut impl KeyedLogic, access: &mut LastAccess) {
        if !self.records.needs_rewrite() && !self.timers.runs.needs_rewrite() {
            return;
        }
        notice::warn(
            WarningKind::Retry,
            "a state file in execution.checkpointing.dir is truncated or corrupt, so earlier checkpoints may \
             not restore. The state is written again from memory",
        );
        end_journals(state, access, &state.table().ids());
        access.changes = KeyChanges::default();
        self.large_keys = LargeKeys::default();
        self.records.clear();
        self.timers.runs.clear();
    }

    fn delete(&mut self, key: Key<'_>, timer: Timestamp, writes: &mut PartWrites) {
        writes.batch.delete(key);
        self.timers.replace(key, timer, NO_TIMER, Timestamp::MAX);
        if let Some(mut parts) = self.large_keys.take(key) {
            writes.dropped_pages.extend(parts.pages.map(|paged| (key.into(), paged)));
            parts.chunks.delete_ended_series(key, &mut writes.batch);
            debug_assert!(parts.chunks.is_empty(), "a deleted key has no spilled entries");
        }
    }

    /// Deletes pages in turn with the keys' earlier writes, which determine their numbers.
    fn delete_pages(&mut self, keys: Vec<(OwnedKey, PagedKey)>) {
        if keys.is_empty() {
            return;
        }
        let bytes = keys.iter().map(|(_, paged)| StoredPages::memory_bytes(paged.body_bytes)).sum();
        self.records.write_deferred(bytes, move || {
            let mut batch = WriteBatch::default();
            for (key, paged) in keys {
                paged.pages.lock().delete(key.as_key(), &mut batch);
            }
            Ok(batch)
        });
    }

    /// Applies backpressure while the disk or the checkpoint storage cannot keep up.
    pub(in crate::keyed) fn wait_for_room(&mut self) -> OperatorResult<()> {
        let max_bytes = self.share.part() / UNFLUSHED_MEMORY_DIVISOR;
        if self.unflushed_bytes > max_bytes
            && (!self.is_in_memory() || self.records.memory_bytes() > max_bytes)
        {
            self.flush_now()?;
        }
        self.records.wait_for_room(interrupt::check)?;
        self.timers.runs.wait_for_room(interrupt::check)
    }

    /// Completes the flushes on this thread. With a large budget, background threads have done nearly all.
    pub(super) fn flush_now(&mut self) -> OperatorResult<()> {
        self.unflushed_bytes = 0;
        self.records.snapshot().files()?;
        self.timers.runs.snapshot().files().map(drop)
    }

    /// Writes all rows of the keys `ids`. Returns their columnar size in bytes.
    pub(super) fn write_whole_keys(
        &mut self,
        state: &mut impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        access: &mut LastAccess,
        ids: &[u32],
    ) -> OperatorResult<usize> {
        debug_assert!(state.table().tombstones().is_empty(), "deletions are written first");
        debug_assert!(access.appends.is_empty(), "appends are written first");
        if ids.is_empty() {
            return Ok(0);
        }
        state.table_mut().track_tombstones(true);
        end_journals(state, access, ids);

        let wide = wide_keys(state);
        let mut row_bytes = 0;
        for ids in ids.chunks(keys_per_chunk(state)) {
            let mut exported = self.export_without_rows(state, access, ids)?;
            for (state_index, descriptor) in states.iter().enumerate() {
                let (rows, owners) = rows_of(state, state_index, descriptor, ids)?;
                exported.row_bytes += rows.num_bytes();
                exported.rows.push(KeyRows::new(&self.layout, state_index, &rows, &owners, ids.len()));
            }

            row_bytes += exported.row_bytes;
            self.key_sizes.add(exported.row_bytes as u64, ids.len() as u64);
            self.write_exported(state, access, ids, &wide, exported)?;
        }
        Ok(row_bytes)
    }

    pub(super) fn export_without_rows(
        &mut self,
        state: &impl KeyedLogic,
        access: &LastAccess,
        ids: &[u32],
    ) -> OperatorResult<ExportedKeys> {
        self.update_memory_shares();
        let keys = self.encode_keys(state, ids)?;
        let access_times = access.ttls.access_times_of(ids);
        Ok(ExportedKeys { keys, rows: Vec::new(), removals: Vec::new(), access_times, row_bytes: 0 })
    }

    fn write_exported(
        &mut self,
        state: &mut impl KeyedLogic,
        access: &mut LastAccess,
        ids: &[u32],
        wide: &[u32],
        exported: ExportedKeys,
    ) -> OperatorResult<()> {
        let entry_counts = exported.entry_counts();
        let entry_bytes = exported.row_bytes.div_ceil(entry_counts.iter().sum::<usize>().max(1));
        let mut writes = PartWrites::default();
        let mut records = Vec::with_capacity(ids.len());
        for (index, (&id, entry_count)) in ids.iter().zip(entry_counts).enumerate() {
            let key = exported.keys.get(index);
            let is_wide = wide.binary_search(&id).is_ok();
            let stored_timer = access.changes.stored_timer(id);
            if entry_count == 0 && !is_wide {
                if access.changes.is_stored(id) {
                    self.delete(key, stored_timer, &mut writes);
                }
                access.changes.mark_empty(id);
                continue;
            }

            let occupied_states =
                (0..exported.rows.len()).filter(|state| !exported.rows[*state].range_of(index).is_empty());
            let expires_at =
                if is_wide { Timestamp::MAX } else { self.expiry_of(state, access, id, occupied_states) };
            let timer = if is_wide { PINNED } else { self.timer_or_pin(state, id) };
            self.timers.replace(key, stored_timer, timer, expires_at);

            let is_new = !access.changes.is_stored(id);
            let mut record = PlannedRecord {
                index: index as u32,
                timer,
                expires_at,
                is_new,
                has_chunks: false,
                pages: None,
            };
            let may_have_parts = access.changes.is_paged(id) || stored_timer == PINNED;
            if may_have_parts || is_wide || entry_count >= MIN_LARGE_KEY_ENTRIES {
                let mut parts = self.large_keys.take(key).unwrap_or_default();
                parts.chunks.delete_ended_series(key, &mut writes.batch);
                if is_wide {
                    self.write_chunks(state, exported.rows.len(), key, id, &mut parts, &mut writes.batch)?;
                }
                record.has_chunks = !parts.chunks.is_empty();
                record.pages =
                    self.plan_pages(key, &mut parts, entry_count * entry_bytes, expires_at, &mut writes);
                self.large_keys.insert(key, parts);
            }

            if record.pages.is_some()
                && !is_wide
                && !record.has_chunks
                && let Some(journals) = state.journals(&[id])
            {
                journals.start(id, &StoredEntries { count: entry_count, ..StoredEntries::default() });
            }
            access.changes.mark_stored(id, timer, record.pages.is_some());
            records.push(record);
        }

        self.timers.commit();
        self.delete_pages(writes.dropped_pages);
        self.write_records(exported, records, writes.batch);
        Ok(())
    }

    /// Decides whether a body of about `body_bytes` gets pages, for a record that expires at `expires_at`.
    fn plan_pages(
        &self,
        key: Key<'_>,
        parts: &mut KeyParts,
        body_bytes: usize,
        expires_at: Timestamp,
        writes: &mut PartWrites,
    ) -> Option<Box<PageWrite>> {
        if body_bytes < StoredPages::MIN_KEY_BYTES {
            writes.dropped_pages.extend(parts.pages.take().map(|paged| (key.into(), paged)));
            return None;
        }

        let page_expiries = self.layout.page_expiries(expires_at);
        let paged = parts.pages.get_or_insert_default();
        if !page_expiries.contains(&paged.expires_at) {
            paged.expires_at = *page_expiries.end();
        }
        paged.body_bytes = body_bytes;
        paged.garbage_bytes = 0;
        Some(Box::new(PageWrite::Whole { pages: Arc::clone(&paged.pages), expires_at: paged.expires_at }))
    }

    /// Passes `records` to the store, which adds them to `batch` when it needs them.
    pub(super) fn write_records(
        &mut self,
        exported: ExportedKeys,
        records: Vec<PlannedRecord>,
        mut batch: WriteBatch,
    ) {
        let bytes = batch.bytes() + exported.memory_bytes();
        self.unflushed_bytes += bytes;
        if records.is_empty() {
            self.records.write(batch);
        } else {
            self.records.write_deferred(bytes, move || exported.encode(&records, &mut batch).map(|()| batch));
        }
    }

    fn write_chunks(
        &mut self,
        state: &impl KeyedLogic,
        state_count: usize,
        key: Key<'_>,
        id: u32,
        parts: &mut KeyParts,
        batch: &mut WriteBatch,
    ) -> OperatorResult<()> {
        let mut flush = |batch: &mut WriteBatch| {
            if batch.bytes() < PORTION_BYTES {
                return Ok(());
            }
            self.records.write(std::mem::take(batch));
            self.records.wait_for_room(interrupt::check)
        };
        for state_index in 0..state_count {
            for source in state.wide_sources(state_index, &[id])? {
                parts.chunks.write(&self.layout, key, id, state_index, &source, batch, &mut flush)?;
            }
        }
        Ok(())
    }
}
