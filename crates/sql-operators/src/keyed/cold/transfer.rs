//! Moves rows out of and into an operator's in-memory state, in chunks and with their access metadata.

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::renumbering::Renumbering;

use crate::keyed::last_access::LastAccess;
use crate::keyed::{CHUNK_ROWS, KeyedLogic, KeyedStateDescriptor, rows_of};
use crate::keys::NO_GROUP;

/// Rows are exported in chunks that take about this much memory in the operator. One pause can include
/// several chunks: an early write, an eviction and a barrier may all fall between two batches.
const CHUNK_BYTES: usize = 2 << 20;

/// [`KeyedLogic::wide_keys`], sorted and deduplicated.
pub(in crate::keyed) fn wide_keys(state: &impl KeyedLogic) -> Vec<u32> {
    let mut keys = state.wide_keys();
    keys.sort_unstable();
    keys.dedup();
    keys
}

/// The number of average keys whose rows fill one chunk.
pub(in crate::keyed) fn keys_per_chunk(state: &impl KeyedLogic) -> usize {
    let keys = state.table().len();
    let by_rows = CHUNK_ROWS * keys / state.rows_kept().max(1);
    let by_bytes = CHUNK_BYTES * keys / state.bytes(0).max(1);
    by_rows.min(by_bytes).clamp(1, CHUNK_ROWS)
}

/// Exports and reimports the operator's in-memory state, to free the unused capacity of its tables. The table
/// must have no tombstones.
pub(super) fn rebuild(
    state: &mut impl KeyedLogic,
    states: &[KeyedStateDescriptor],
    access: &mut LastAccess,
) -> OperatorResult<()> {
    let old_ids = state.table().ids();
    let mut exported = Vec::new();
    // Export in chunks, because a string column is limited to 2 GiB.
    for ids in old_ids.chunks(keys_per_chunk(state)) {
        let mut rows = Vec::new();
        for (state_index, descriptor) in states.iter().enumerate() {
            rows.push(rows_of(state, state_index, descriptor, ids)?.0);
        }
        exported.push((ids, state.table().key_columns(ids)?, rows, access.ttls.access_times_of(ids)));
    }

    state.clear()?;
    let changes = std::mem::take(&mut access.changes);
    let heat = std::mem::take(&mut access.heat);
    state.table_mut().track_tombstones(changes.is_tracking());
    for (old_ids, keys, rows, access_times) in exported {
        rows.into_iter().enumerate().try_for_each(|(state_index, rows)| state.add(state_index, rows))?;
        let mut ids = Vec::new();
        state.table().lookup(&keys, old_ids.len(), &mut ids)?;

        // A key without rows is not imported. Its tombstone deletes the record that it may still have.
        let empty: Vec<usize> = (0..ids.len()).filter(|index| ids[*index] == NO_GROUP).collect();
        if !empty.is_empty() {
            state.table_mut().intern(&keys, old_ids.len(), &mut ids)?;
            empty.into_iter().for_each(|index| state.table_mut().remove(ids[index]));
        }

        access.ttls.set_access_times(&ids, &access_times);
        for (&old_id, id) in old_ids.iter().zip(ids) {
            access.changes.copy_from(&changes, old_id, id);
            access.heat.update(&[id], |_| heat.of(old_id));
        }
    }
    access.ttls.renumber(&Renumbering::new(std::iter::repeat_n(true, state.table().capacity())));
    state.settle()
}
