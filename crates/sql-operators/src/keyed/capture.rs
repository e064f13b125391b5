//! Captures keyed state for a checkpoint: as its [runs](super::cold), or as a full snapshot.
//!
//! A full snapshot has all rows as frames. It is written if incremental checkpoints are disabled, and by a
//! bounded job without earlier checkpoints.

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::backend::store::{CapturedState, ChunkReader, captured, captured_parts};

use super::cold::{self, ColdState};
use super::{KeyedLogic, KeyedStateDescriptor, TieredState, access_times, rows_of};
use crate::join::row_store::CapturedChunk;
use crate::keys::{GroupTable, HashKeys};

impl KeyedStateDescriptor {
    pub(super) fn capture_reader(&self, rows: ChunkReader<RecordBatch>) -> CapturedState {
        captured_parts(self.name, self.fingerprint.clone(), HashKeys::new(self.keys.clone()), rows)
    }

    pub(super) fn capture_chunks(&self, chunks: Vec<CapturedChunk>) -> CapturedState {
        crate::join::captured(self.name, self.fingerprint.clone(), &self.keys, chunks)
    }
}

impl<S: KeyedLogic> TieredState<S> {
    /// Writes the changed keys, and captures the runs under the name of `owner`. State without a disk tier is
    /// captured in full.
    pub(super) fn capture_runs(&mut self, owner: &str) -> OperatorResult<Vec<CapturedState>> {
        // An idle pane or materialized table has no timer that would advance its warm-up.
        self.warm_up()?;
        match &mut self.cold {
            Some(cold) => cold.capture_runs(&mut self.state, &self.states, &mut self.access, owner),
            None => self.capture_full(false),
        }
    }

    /// Captures all rows. Set `is_finished` if no row will change the state any more.
    pub(super) fn capture_full(&mut self, is_finished: bool) -> OperatorResult<Vec<CapturedState>> {
        self.load_all_pinned_keys()?;
        let spilled = self.spilled_keys()?;
        let wide_ids = cold::wide_keys(&self.state);
        let mut captured_states = Vec::from_iter(self.cold.as_ref().map(ColdState::capture_download));
        for state_index in 0..self.states.len() {
            let mut readers = self.state.wide_rows(state_index, &wide_ids)?;
            readers.extend(spilled.clone().map(|spilled| spilled.into_rows(state_index)));
            captured_states.push(self.capture_resident(state_index, is_finished)?);
            captured_states
                .extend(readers.into_iter().map(|rows| self.states[state_index].capture_reader(rows)));
        }
        captured_states.extend(access_times::capture(self, spilled)?);
        Ok(captured_states)
    }

    fn capture_resident(&mut self, state_index: usize, is_finished: bool) -> OperatorResult<CapturedState> {
        if is_finished && let Some(captured) = self.capture_deferred(state_index)? {
            return Ok(captured);
        }
        let descriptor = &self.states[state_index];
        match self.state.captured_reader(state_index, &GroupTable::ids, self.max_parallelism) {
            Some(reader) => Ok(descriptor.capture_reader(reader)),
            None => Ok(descriptor.capture_chunks(self.resident_rows(state_index)?)),
        }
    }

    /// A state's in-memory rows, without a copy if the operator supports that.
    pub(super) fn resident_rows(&self, state_index: usize) -> OperatorResult<Vec<CapturedChunk>> {
        if let Some(rows) = self.state.captured(state_index) {
            return Ok(rows);
        }

        let ids = self.state.table().ids();
        if let Some(cold) = &self.cold {
            cold.check_room_to_export(&self.state, ids.len())?;
        }
        let rows = |ids| Ok(rows_of(&self.state, state_index, &self.states[state_index], ids)?.0.into());
        ids.chunks(cold::keys_per_chunk(&self.state)).map(rows).collect()
    }

    /// Captures all in-memory rows as [deferred rows](KeyedLogic::deferred_rows), if the operator supports
    /// that. A job without a checkpoint directory omits keyed state from its last checkpoint, so it never has
    /// to build these rows.
    fn capture_deferred(&self, state_index: usize) -> OperatorResult<Option<CapturedState>> {
        let ids = self.state.table().ids();
        if ids.is_empty() {
            return Ok(None);
        }

        let chunks = ids.chunks(cold::keys_per_chunk(&self.state));
        let chunks = chunks.map(|ids| self.state.deferred_rows(state_index, ids));
        let Some(chunks) = chunks.collect::<OperatorResult<Option<Vec<_>>>>()? else { return Ok(None) };

        let KeyedStateDescriptor { name, fingerprint, keys, schema, .. } = &self.states[state_index];
        let schema = schema.clone();
        let rows = move || {
            chunks.into_iter().map(|columns| Ok(RecordBatch::try_new(schema.clone(), columns()?)?)).collect()
        };
        Ok(Some(captured(name, fingerprint.clone(), HashKeys::new(keys.clone()), rows)))
    }
}
