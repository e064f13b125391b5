//! Writes changed keys ahead of a barrier, so that the barrier's pause is short.
//!
//! Invariant: between two barriers, these writes export a large key whole at most once.

use streamkeeper_dataflow::OperatorResult;

use super::patch::journal_sizes;
use super::state::ColdState;
use super::transfer::{keys_per_chunk, wide_keys};
use crate::keyed::last_access::LastAccess;
use crate::keyed::{KeyedLogic, KeyedStateDescriptor};

/// Changed keys are written ahead of the next checkpoint once they fill this many chunks. That shortens the
/// checkpoint and its preparation.
const MAX_UNWRITTEN_CHUNKS: usize = 16;

/// The lower limit while memory is scarce. An eviction then finds most keys written, and the lookup after a
/// barrier has little to encode.
const MAX_UNWRITTEN_CHUNKS_UNDER_PRESSURE: usize = 2;

/// Pending appends are limited to this size, and to a fraction (1/n) of the memory budget.
const MAX_PENDING_APPEND_BYTES: usize = 4 << 20;
const PENDING_APPENDS_MEMORY_DIVISOR: usize = 64;

/// In a smaller state, no key is large enough for a long pause.
const MIN_STATE_BYTES_FOR_BUSY_KEYS: usize = 8 << 20;

/// A busy key is patched early once it has grown by this size.
const MIN_EARLY_PATCH_BYTES: usize = 16 << 10;

/// An early patch supersedes at most this fraction (1/n) of what it adds. Patching a key that only turns over
/// would cause rewrites between checkpoints.
const EARLY_GARBAGE_DIVISOR: usize = 8;

/// Whether a large key's journal has enough new entries for an early patch.
fn has_grown(state: &mut impl KeyedLogic, state_count: usize, id: u32) -> bool {
    let Some(sizes) = journal_sizes(state, state_count, id) else { return false };
    let added_bytes: usize = sizes.iter().map(|size| size.added_bytes).sum();
    let garbage_bytes: usize = sizes.iter().map(|size| size.garbage_bytes).sum();
    added_bytes >= MIN_EARLY_PATCH_BYTES.max(EARLY_GARBAGE_DIVISOR * garbage_bytes)
}

impl ColdState {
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
        self.write_busy_keys(state, states, access)?;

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

    /// Writes the keys that grow fastest. The number of changed keys does not reveal them.
    fn write_busy_keys(
        &mut self,
        state: &mut impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        access: &mut LastAccess,
    ) -> OperatorResult<()> {
        let mut ids = access.busy_keys.take();
        if ids.is_empty() || state.journals(&[]).is_none() || state.bytes(0) < MIN_STATE_BYTES_FOR_BUSY_KEYS {
            return Ok(());
        }

        ids.retain(|id| state.table().contains(*id) && access.changes.is_changed(*id));
        ids.retain(|id| !access.changes.is_paged(*id) || has_grown(state, states.len(), *id));
        if ids.is_empty() {
            return Ok(());
        }
        self.write_ahead_of_barrier(state, states, access, ids)
    }

    /// Writes changed keys, except the wide ones, and large ones that would be rewritten again.
    pub(in crate::keyed) fn write_ahead_of_barrier(
        &mut self,
        state: &mut impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        access: &mut LastAccess,
        mut ids: Vec<u32>,
    ) -> OperatorResult<()> {
        let wide = wide_keys(state);
        ids.retain(|id| wide.binary_search(id).is_err());

        self.write_pending(state, access)?;
        let mut whole = self.write_patches(state, states, access, &ids)?;
        whole.retain(|id| !access.changes.is_paged(*id) || !access.changes.is_written_early(*id));
        self.write_whole_keys(state, states, access, &whole)?;

        access.changes.mark_written_early(&ids);
        self.flush_early_writes(access)
    }

    /// Passes the pending appends to the runs, once they are large. Returns whether they were.
    pub(in crate::keyed) fn limit_pending_appends(
        &mut self,
        access: &mut LastAccess,
    ) -> OperatorResult<bool> {
        if access.appends.bytes
            <= MAX_PENDING_APPEND_BYTES.min(self.memory() / PENDING_APPENDS_MEMORY_DIVISOR)
        {
            return Ok(false);
        }
        self.write_appends(access);
        self.flush_early_writes(access)?;
        Ok(true)
    }

    fn flush_early_writes(&mut self, access: &LastAccess) -> OperatorResult<()> {
        if self.is_in_memory() && !access.is_under_pressure {
            self.records.flush_if_large();
        } else {
            // The next lookup would otherwise encode these keys on the task's thread.
            self.records.flush();
        }
        self.wait_for_room()
    }
}
