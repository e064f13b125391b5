//! Moves rows out of and into an operator's in-memory state, in chunks and with their access metadata.

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::renumbering::Renumbering;

use super::row_format::DECODE_CHUNK_BYTES;
use crate::keyed::last_access::{AccessMetadata, LastAccess};
use crate::keyed::{CHUNK_ROWS, KeyedLogic, KeyedStateDescriptor, rows_of};
use crate::keys::key_columns;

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
    let by_bytes = DECODE_CHUNK_BYTES * keys / state.bytes(0).max(1);
    by_rows.min(by_bytes).clamp(1, CHUNK_ROWS)
}

/// Adds rows to a state, and restores the access metadata of their keys, which is given per row.
pub(super) fn add_with_metadata(
    state: &mut impl KeyedLogic,
    states: &[KeyedStateDescriptor],
    access: &mut LastAccess,
    state_index: usize,
    rows: RecordBatch,
    metadata: &[AccessMetadata],
) -> OperatorResult<()> {
    let keys = key_columns(&rows, &states[state_index].keys)?;
    let count = rows.num_rows();
    state.add(state_index, rows)?;

    let mut ids = Vec::new();
    state.table().lookup(&keys, count, &mut ids)?;
    access.restore_metadata(state_index, &ids, metadata);
    Ok(())
}

/// Exports and reimports the operator's in-memory state, to free the unused capacity of its tables.
pub(super) fn rebuild(
    state: &mut impl KeyedLogic,
    states: &[KeyedStateDescriptor],
    access: &mut LastAccess,
) -> OperatorResult<()> {
    let ids = state.table().ids();
    let mut exported = Vec::new();
    // Export in chunks, because a string column is limited to 2 GiB.
    for ids in ids.chunks(keys_per_chunk(state)) {
        for (state_index, descriptor) in states.iter().enumerate() {
            let (rows, owners) = rows_of(state, state_index, descriptor, ids)?;
            let metadata: Vec<_> =
                owners.iter().map(|owner| access.metadata_of(state_index, ids[*owner as usize])).collect();
            exported.push((state_index, rows, metadata));
        }
    }

    state.clear()?;
    state.table_mut().track_tombstones(access.turn > 0);
    for (state_index, rows, metadata) in exported {
        add_with_metadata(state, states, access, state_index, rows, &metadata)?;
    }
    access.renumber(&Renumbering::new(std::iter::repeat_n(true, state.table().capacity())));
    state.settle()
}
