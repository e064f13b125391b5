//! Writes the [journals](crate::keyed::journal) of large keys as patches.
//!
//! Invariant: a key is written whole before its superseded entries exceed a fixed part of it. Each change thus
//! pays for a constant share of that rewrite.

use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::data::batch::Rows as _;
use streamkeeper_dataflow::spill::runs::WriteBatch;

use super::exported::{ExportedKeys, PageWrite, PlannedRecord};
use super::state::ColdState;
use super::transfer::{keys_per_chunk, wide_keys};
use crate::keyed::journal::{JournalSize, Patches};
use crate::keyed::last_access::LastAccess;
use crate::keyed::runs::{KeyRows, Removals};
use crate::keyed::{KeyedLogic, KeyedStateDescriptor};

/// Superseded entries take at most this fraction (1/n) of a key's live ones. With the garbage that merges
/// tolerate, the runs then stay within twice the live state.
const GARBAGE_DIVISOR: usize = 4;

/// The approximate stored size of an empty patch.
const PATCH_OVERHEAD_BYTES: usize = 32;

/// The size of each state's journal, or `None` unless the key has all of them.
pub(super) fn journal_sizes(
    state: &mut impl KeyedLogic,
    state_count: usize,
    id: u32,
) -> Option<Vec<JournalSize>> {
    let journals = state.journals(&[id])?;
    (0..state_count).map(|state| journals.size(state, id)).collect()
}

impl ColdState {
    /// Writes the keys among `ids` for which a patch suffices, and returns the others.
    pub(super) fn write_patches(
        &mut self,
        state: &mut impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        access: &mut LastAccess,
        ids: &[u32],
    ) -> OperatorResult<Vec<u32>> {
        if self.large_keys.is_empty() || state.journals(&[]).is_none() {
            return Ok(ids.to_vec());
        }

        let wide = wide_keys(state);
        let is_candidate = |id: &u32| access.changes.is_paged(*id) && wide.binary_search(id).is_err();
        let (candidates, mut others): (Vec<u32>, Vec<u32>) = ids.iter().copied().partition(is_candidate);
        for ids in candidates.chunks(keys_per_chunk(state)) {
            let records = self.plan_patches(state, states.len(), access, ids)?;
            let (rejected, patched): (Vec<u32>, Vec<u32>) =
                ids.iter().partition(|id| access.changes.is_changed(**id));
            others.extend(rejected);
            if !patched.is_empty() {
                let exported = self.export_journals(state, states, access, &patched)?;
                self.write_records(exported, records, WriteBatch::default());
            }
        }
        Ok(others)
    }

    /// Returns a record for each key that can be patched. Exactly these keys count as unchanged afterwards.
    fn plan_patches(
        &mut self,
        state: &mut impl KeyedLogic,
        state_count: usize,
        access: &mut LastAccess,
        ids: &[u32],
    ) -> OperatorResult<Vec<PlannedRecord>> {
        access.changes.mark_changed(ids);
        let mut records = Vec::new();
        for (key, &id) in self.encode_keys(state, ids)?.iter().zip(ids) {
            let Some(sizes) = journal_sizes(state, state_count, id) else { continue };
            let occupied_states = (0..state_count).filter(|state| sizes[*state].live_bytes > 0);
            let expires_at = self.expiry_of(state, access, id, occupied_states);
            let page_expiries = self.layout.page_expiries(expires_at);
            let Some(paged) = self.large_keys.pages_mut(key) else { continue };

            let live_bytes: usize = sizes.iter().map(|size| size.live_bytes).sum();
            let new_garbage_bytes: usize = sizes.iter().map(|size| size.garbage_bytes).sum();
            let garbage_bytes = paged.garbage_bytes + new_garbage_bytes + PATCH_OVERHEAD_BYTES;
            if garbage_bytes > live_bytes / GARBAGE_DIVISOR || !page_expiries.contains(&paged.expires_at) {
                continue;
            }
            paged.garbage_bytes = garbage_bytes;
            let pages = Some(Box::new(PageWrite::Patch { pages: Arc::clone(&paged.pages), garbage_bytes }));

            let timer = self.timer_or_pin(state, id);
            self.timers.replace(key, access.changes.stored_timer(id), timer, expires_at);
            access.changes.mark_stored(id, timer, true);
            records.push(PlannedRecord {
                is_new: false,
                index: records.len() as u32,
                timer,
                expires_at,
                has_chunks: false,
                pages,
            });
        }
        self.timers.commit();
        Ok(records)
    }

    fn export_journals(
        &mut self,
        state: &mut impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        access: &LastAccess,
        ids: &[u32],
    ) -> OperatorResult<ExportedKeys> {
        let mut exported = self.export_without_rows(state, access, ids)?;
        let journals = state.journals(ids).expect("patched keys have journals");
        for (state_index, descriptor) in states.iter().enumerate() {
            let Patches { kind, columns, owners, removed } = journals.take(state_index, ids)?;
            let rows = RecordBatch::try_new(descriptor.schema.clone(), columns)?;
            exported.row_bytes += rows.num_bytes();
            exported.rows.push(KeyRows::new(&self.layout, state_index, &rows, &owners, ids.len()));
            exported.removals.push(Removals { kind, by_key: removed });
        }
        Ok(exported)
    }
}
