//! Snapshots of the runs: for a checkpoint, and for reading the spilled keys without reloading them.

use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::backend::store::{CapturedState, ChunkReader};
use streamkeeper_dataflow::spill::runs::{KeyRange, RunReader};

use super::state::ColdState;
use crate::keyed::runs::{
    DecodedKeys, PORTION_BYTES, Records, RunLayout, captured_runs, records_name, timers_name,
};
use crate::keyed::{KeyedLogic, KeyedStateDescriptor, LastAccess};
use crate::keys::GroupTable;

impl ColdState {
    /// Writes the keys that have changed, and captures all runs under the name of `owner`.
    pub(in crate::keyed) fn capture_runs(
        &mut self,
        state: &mut impl KeyedLogic,
        states: &[KeyedStateDescriptor],
        access: &mut LastAccess,
        owner: &str,
    ) -> OperatorResult<Vec<CapturedState>> {
        self.update_cache_coverage(state);
        self.write_pending(state, access)?;
        self.discard_corrupt_runs(state, access);

        let ids = access.changes.begin_checkpoint(state.table());
        tracing::debug!("a barrier copies {} of {} keys", ids.len(), state.table().len());
        let whole = self.write_patches(state, states, access, &ids)?;
        self.check_room_to_export(state, whole.len())?;
        self.write_whole_keys(state, states, access, &whole)?;
        self.unflushed_bytes = 0;
        Ok(vec![
            captured_runs(records_name(owner), &self.layout, &mut self.records),
            captured_runs(timers_name(owner), &self.layout, &mut self.timers.runs),
        ])
    }

    /// Makes a full snapshot wait until the restored runs are downloaded. It does not list them, so the
    /// checkpoint storage may delete them afterwards.
    pub(in crate::keyed) fn capture_download(&self) -> CapturedState {
        let readers = [self.records.reader(), self.timers.runs.reader()];
        Box::new(move |_, _| readers.iter().try_for_each(RunReader::download))
    }

    /// A snapshot of the keys that are not in memory, or `None` if there are none.
    pub(in crate::keyed) fn spilled_keys(&self, table: &GroupTable) -> OperatorResult<Option<SpilledKeys>> {
        if self.is_in_memory() {
            return Ok(None);
        }

        let mut superseded = table.clone();
        let deleted = table.tombstones();
        superseded.intern(&table.key_columns(deleted)?, deleted.len(), &mut Vec::new())?;
        Ok(Some(SpilledKeys {
            runs: self.records.reader(),
            layout: Arc::clone(&self.layout),
            superseded: Arc::new(superseded),
        }))
    }
}

/// A snapshot of the spilled keys, which any thread can read.
#[derive(Clone)]
pub(in crate::keyed) struct SpilledKeys {
    runs: RunReader,
    layout: Arc<RunLayout>,
    /// The keys that were in memory, or whose deletion was not written yet.
    superseded: Arc<GroupTable>,
}

impl SpilledKeys {
    /// Passes the keys to `each` in portions, in the order of their key groups.
    pub(in crate::keyed) fn read(
        &self,
        mut each: impl FnMut(DecodedKeys) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        let mut range = KeyRange::all();
        while !range.is_empty() {
            let records = Records::scan(&self.runs, &mut range, PORTION_BYTES / 2)?;
            let spilled = records.keys.missing_from(&self.superseded, &self.layout)?;
            records.decode(&self.layout, spilled, |decoded| {
                assert!(
                    !decoded.headers.iter().any(|header| header.has_chunks),
                    "wide keys are loaded first"
                );
                each(decoded)
            })?;
        }
        Ok(())
    }

    /// Reads the rows of one state in chunks, without splitting a key.
    pub(in crate::keyed) fn into_rows(self, state_index: usize) -> ChunkReader<RecordBatch> {
        Box::new(move |visit| {
            self.read(|mut decoded| {
                let rows = decoded.rows.swap_remove(state_index);
                if rows.num_rows() > 0 { visit(rows) } else { Ok(()) }
            })
        })
    }
}
