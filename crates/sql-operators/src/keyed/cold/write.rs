//! Writes changed and deleted keys to the runs.
//!
//! The task's thread exports the rows, and encodes the large keys, whose stored form depends on their previous
//! version. The store encodes the other records when it needs them, usually on another thread.

use streamkeeper_dataflow::batch::Rows as _;
use streamkeeper_dataflow::spill::runs::{Key, WriteBatch};
use streamkeeper_dataflow::time::Timestamp;
use streamkeeper_dataflow::{OperatorResult, interrupt};

use super::state::{ColdState, KeyParts};
use super::transfer::{keys_per_chunk, wide_keys};
use crate::keyed::last_access::LastAccess;
use crate::keyed::runs::{
    BodyEncoder, EncodedKeys, Header, KeyRows, NO_TIMER, PINNED, PORTION_BYTES, StoredPages,
};
use crate::keyed::{KeyedLogic, KeyedStateDescriptor, rows_of};

/// A key with fewer rows and list elements is not worth dividing into pages.
const MIN_LARGE_KEY_ENTRIES: usize = 64;

/// Changed keys are written ahead of the next checkpoint once they fill this many chunks. That shortens the
/// checkpoint and its preparation.
const MAX_UNWRITTEN_CHUNKS: usize = 16;

/// The lower limit while memory is scarce. An eviction then finds most keys written, and the lookup after a
/// barrier has little to encode.
const MAX_UNWRITTEN_CHUNKS_UNDER_PRESSURE: usize = 2;

/// Unflushed writes take at most this fraction (1/n) of the operator's memory, apart from those of a checkpoint.
const UNFLUSHED_MEMORY_DIVISOR: usize = 8;

/// The approximate memory of an exported key, apart from its rows.
const EXPORTED_KEY_BYTES: usize = 56;

/// A copy of the state of some keys.
struct ExportedKeys {
    keys: EncodedKeys,
    rows: Vec<KeyRows>,
    ttl_count: usize,
    /// For each key, the access time of each TTL.
    access_times: Vec<Timestamp>,
    row_bytes: usize,
}

/// A record that is to be written for one of the [`ExportedKeys`].
struct PlannedRecord {
    index: usize,
    timer: Timestamp,
    expires_at: Timestamp,
}

impl ExportedKeys {
    fn access_times_of(&self, index: usize) -> &[Timestamp] {
        &self.access_times[index * self.ttl_count..(index + 1) * self.ttl_count]
    }

    /// The number of rows and list elements of each key.
    fn entry_counts(&self) -> Vec<usize> {
        let mut counts = vec![0; self.keys.len()];
        self.rows.iter().for_each(|rows| rows.count_entries(&mut counts));
        counts
    }

    /// When the last state in which a key has rows expires.
    fn expiry(&self, index: usize, id: u32, access: &LastAccess) -> Timestamp {
        let states = (0..self.rows.len()).filter(|state| !self.rows[*state].range_of(index).is_empty());
        states.map(|state| access.ttls.expiry(state, id)).max().unwrap_or(Timestamp::MIN)
    }

    fn encode_small(&self, records: &[PlannedRecord], batch: &mut WriteBatch) -> OperatorResult<()> {
        let bodies = BodyEncoder::new(&self.rows)?;
        for record in records {
            batch.put_with(self.keys.get(record.index), record.expires_at, |value| {
                let header = Header { timer: record.timer, has_pages: false, has_chunks: false };
                header.write(self.access_times_of(record.index), value);
                bodies.write(record.index, value);
            });
        }
        Ok(())
    }
}

/// The timer to store for a key that may leave memory.
pub(super) fn timer_of(state: &impl KeyedLogic, id: u32) -> Timestamp {
    state.due(id).max(PINNED + 1)
}

impl ColdState {
    pub(super) fn encode_keys(&self, state: &impl KeyedLogic, ids: &[u32]) -> OperatorResult<EncodedKeys> {
        EncodedKeys::new(&state.table().key_columns(ids)?, ids.len(), self.max_parallelism)
    }

    /// Deletes the records of the keys that the operator has removed, and frees their ids.
    pub(in crate::keyed) fn write_deletions(
        &mut self,
        state: &mut impl KeyedLogic,
        access: &mut LastAccess,
    ) -> OperatorResult<()> {
        let mut ids = state.table().tombstones().to_vec();
        // A table without key columns has no tombstones. Its only key always has the id 0.
        if ids.is_empty() && state.table().is_empty() {
            ids.push(0);
        }

        let stored: Vec<u32> = ids.iter().copied().filter(|id| access.changes.is_stored(*id)).collect();
        if !stored.is_empty() {
            let mut batch = WriteBatch::default();
            for (key, id) in self.encode_keys(state, &stored)?.iter().zip(stored) {
                self.delete(key, access.changes.stored_timer(id), &mut batch);
            }
            self.timers.commit();
            self.records.write(batch);
        }

        ids.into_iter().for_each(|id| access.changes.reset(id));
        state.table_mut().release_tombstones();
        Ok(())
    }

    fn delete(&mut self, key: Key<'_>, timer: Timestamp, batch: &mut WriteBatch) {
        batch.delete(key);
        self.timers.replace(key, timer, NO_TIMER, Timestamp::MAX);
        if let Some(mut parts) = self.large_keys.take(key) {
            parts.pages.delete(key, batch);
            parts.chunks.delete_ended_series(key, batch);
            debug_assert!(parts.chunks.is_empty(), "a deleted key has no spilled entries");
        }
    }

    /// Writes a chunk of changed keys if the next barrier would have to copy too many. Each key is written early
    /// at most once per checkpoint, so that hot keys cost nothing per row. The chunk grows to `new_rows`
    /// keys, to keep pace with large batches.
    pub(in crate::keyed) fn write_early(
        &mut self,
        state: &mut impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        access: &mut LastAccess,
        new_rows: usize,
    ) -> OperatorResult<()> {
        let is_under_pressure = access.is_under_pressure || !self.is_in_memory();
        let max_chunks =
            if is_under_pressure { MAX_UNWRITTEN_CHUNKS_UNDER_PRESSURE } else { MAX_UNWRITTEN_CHUNKS };
        let chunk_keys = keys_per_chunk(state);
        let unwritten = state.table().len().saturating_sub(access.changes.written_count());
        if unwritten <= max_chunks * chunk_keys || state.unindexed_rows() > chunk_keys {
            return Ok(());
        }

        let step_keys = chunk_keys.max(new_rows.min(unwritten - max_chunks * chunk_keys));
        let ids = access.changes.next_unwritten(state.table(), step_keys);
        self.write_ahead_of_barrier(state, states, access, ids)
    }

    /// Writes and flushes changed keys, except the wide ones.
    pub(in crate::keyed) fn write_ahead_of_barrier(
        &mut self,
        state: &mut impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        access: &mut LastAccess,
        mut ids: Vec<u32>,
    ) -> OperatorResult<()> {
        let wide = wide_keys(state);
        ids.retain(|id| wide.binary_search(id).is_err());

        self.write_keys(state, states, access, &ids)?;
        access.changes.mark_written_early(&ids);
        self.records.flush();
        self.wait_for_room()
    }

    /// Applies backpressure while the disk or the checkpoint storage cannot keep up.
    pub(in crate::keyed) fn wait_for_room(&mut self) -> OperatorResult<()> {
        if self.unflushed_bytes > self.share.part() / UNFLUSHED_MEMORY_DIVISOR {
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

    /// Writes the deleted keys, and the keys `ids`. Returns the columnar size of their rows, in bytes.
    pub(super) fn write_keys(
        &mut self,
        state: &mut impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        access: &mut LastAccess,
        ids: &[u32],
    ) -> OperatorResult<usize> {
        self.write_deletions(state, access)?;
        if ids.is_empty() {
            return Ok(0);
        }
        state.table_mut().track_tombstones(true);
        self.update_memory_shares();

        let wide = wide_keys(state);
        let mut row_bytes = 0;
        for ids in ids.chunks(keys_per_chunk(state)) {
            let exported = self.export(state, states, access, ids)?;
            row_bytes += exported.row_bytes;
            self.key_sizes.add(exported.row_bytes as u64, ids.len() as u64);
            self.write_exported(state, access, ids, &wide, exported)?;
        }
        Ok(row_bytes)
    }

    fn export(
        &self,
        state: &impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        access: &LastAccess,
        ids: &[u32],
    ) -> OperatorResult<ExportedKeys> {
        let mut rows = Vec::new();
        let mut row_bytes = 0;
        for (state_index, descriptor) in states.iter().enumerate() {
            let (batch, owners) = rows_of(state, state_index, descriptor, ids)?;
            row_bytes += batch.num_bytes();
            rows.push(KeyRows::new(&self.layout, state_index, &batch, &owners, ids.len()));
        }

        let keys = self.encode_keys(state, ids)?;
        let access_times = access.ttls.access_times_of(ids);
        Ok(ExportedKeys { keys, rows, ttl_count: self.layout.ttls.len(), access_times, row_bytes })
    }

    fn write_exported(
        &mut self,
        state: &impl KeyedLogic,
        access: &mut LastAccess,
        ids: &[u32],
        wide: &[u32],
        exported: ExportedKeys,
    ) -> OperatorResult<()> {
        let has_keys = self.layout.has_keys();
        let mut batch = WriteBatch::default();
        let mut small = Vec::with_capacity(ids.len());
        let mut large = Vec::new();
        for (index, entry_count) in exported.entry_counts().into_iter().enumerate() {
            let id = ids[index];
            let key = exported.keys.get(index);
            let is_wide = wide.binary_search(&id).is_ok();
            let stored_timer = access.changes.stored_timer(id);
            if entry_count == 0 && !is_wide {
                if access.changes.is_stored(id) {
                    self.delete(key, stored_timer, &mut batch);
                }
                access.changes.mark_empty(id);
                continue;
            }

            let timer = if is_wide || !has_keys || state.is_bound(id) { PINNED } else { timer_of(state, id) };
            let mut expires_at = Timestamp::MAX;
            if exported.ttl_count > 0 && !is_wide && !state.has_pending_rows(id) {
                // Wait for the next sweep: a restore may spill a key before it adds the key's pending rows.
                expires_at = exported.expiry(index, id, access).max(self.expired_until.saturating_add(1));
            }
            self.timers.replace(key, stored_timer, timer, expires_at);
            access.changes.mark_stored(id, timer);

            let record = PlannedRecord { index, timer, expires_at };
            let parts = self.large_keys.take(key);
            if parts.is_none() && !is_wide && entry_count < MIN_LARGE_KEY_ENTRIES {
                small.push(record);
                continue;
            }
            let mut parts = parts.unwrap_or_default();
            parts.chunks.delete_ended_series(key, &mut batch);
            if is_wide {
                self.write_chunks(state, exported.rows.len(), key, id, &mut parts, &mut batch)?;
            }
            large.push((record, parts));
        }
        self.timers.commit();
        self.encode_large(&exported, large, &mut batch)?;

        let bytes = batch.bytes() + exported.row_bytes + small.len() * EXPORTED_KEY_BYTES;
        self.unflushed_bytes += bytes;
        if !small.is_empty() {
            self.records
                .write_deferred(bytes, move || exported.encode_small(&small, &mut batch).map(|()| batch));
        } else if !batch.is_empty() {
            self.records.write(batch);
        }
        Ok(())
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

    fn encode_large(
        &mut self,
        exported: &ExportedKeys,
        records: Vec<(PlannedRecord, KeyParts)>,
        batch: &mut WriteBatch,
    ) -> OperatorResult<()> {
        if records.is_empty() {
            return Ok(());
        }

        let bodies = BodyEncoder::new(&exported.rows)?;
        let ttl_ms = self.layout.ttls.iter().map(|(_, ttl_ms)| *ttl_ms).max().unwrap_or(0);
        for (PlannedRecord { index, timer, expires_at }, mut parts) in records {
            let key = exported.keys.get(index);
            let mut body = Vec::new();
            bodies.write(index, &mut body);

            let has_pages = body.len() >= StoredPages::MIN_KEY_BYTES;
            if has_pages {
                body = parts.pages.write(key, &body, expires_at, ttl_ms, batch);
            } else {
                parts.pages.delete(key, batch);
            }
            batch.put_with(key, expires_at, |value| {
                let header = Header { timer, has_pages, has_chunks: !parts.chunks.is_empty() };
                header.write(exported.access_times_of(index), value);
                value.extend_from_slice(&body);
            });
            self.large_keys.insert(key, parts);
        }
        Ok(())
    }
}
