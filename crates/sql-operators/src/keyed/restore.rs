//! Restores keyed state within the memory budget.
//!
//! Runs are adopted as they are, and their keys are loaded on demand. They are imported row by row only if the
//! layout or the TTL has changed, as full snapshots and [legacy deltas](super::legacy) always are. Pinned
//! keys are loaded at once, unless the operator is [passive](KeyedLogic::is_passive), so that they are merely
//! wide.
//!
//! A full snapshot stores each state of an operator separately, so the rows of one key arrive far apart, and
//! some operators cannot spill before they have all rows of a key ([`KeyedLogic::is_settled`]). Such state is
//! restored one slice of key groups at a time. State with a TTL is also restored in slices, because a slice's
//! access times must fit in memory.
//!
//! Invariant: at the end of a slice every key in it is complete and can be spilled.

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::snapshot::state::RestoredState;

use super::access_times::AccessTimes;
use super::legacy::EditedKeys;
use super::runs::StoredRuns;
use super::slices::key_group_slices;
use super::{KeyedLogic, KeyedStateDescriptor, TieredState};
use crate::join::StoredKeys;
use crate::keys::key_columns;

/// Adopted runs up to this size are loaded at once, which is quick enough.
const MAX_EAGER_RUN_BYTES: u64 = 1 << 20;

impl<S: KeyedLogic> TieredState<S> {
    /// Whether the records of `runs` have the layout of this state.
    pub(crate) fn can_adopt(&self, runs: &StoredRuns<'_>) -> bool {
        self.cold.as_ref().is_some_and(|cold| cold.layout().fingerprint == runs.fingerprint)
    }

    /// Adds runs that this state [can adopt](Self::can_adopt). None of their keys may be present yet.
    pub(crate) fn adopt_runs(&mut self, runs: &StoredRuns<'_>) -> OperatorResult<()> {
        debug_assert!(self.can_adopt(runs));
        let Some(cold) = &mut self.cold else { return Ok(()) };
        cold.write_pending(&mut self.state, &mut self.access)?;
        cold.adopt(runs)?;
        self.access.ttls.request_sweep();

        self.has_unloaded_pinned_keys |= !runs.timers.is_empty();
        if !self.state.is_passive() || !self.has_keys() {
            self.load_all_pinned_keys()?;
        }
        while let Some(cold) = &mut self.cold
            && cold.stored_bytes() <= MAX_EAGER_RUN_BYTES
            && cold.can_warm_up()
        {
            cold.warm_up(&mut self.state, &mut self.access)?;
        }
        Ok(())
    }

    /// Adds the frames of a checkpoint.
    pub(super) fn restore(&mut self, restored: &RestoredState) -> OperatorResult<()> {
        let states = self.state.states()?;
        let edited = EditedKeys::find(restored)?;
        if restored.legacy_deltas().next().is_some() || !edited.is_empty() {
            return self.restore_legacy(&states, restored, &edited);
        }
        self.for_each_slice(restored, |tiers, slice| {
            tiers.import_rows(&states, slice, &AccessTimes::read(tiers, slice)?, |_, rows| Ok(rows))
        })
    }

    pub(super) fn for_each_slice(
        &mut self,
        restored: &RestoredState,
        mut each: impl FnMut(&mut Self, &RestoredState) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        if self.state.is_passive() && !self.access.ttls.is_enabled() {
            return each(self, restored);
        }
        let slices = key_group_slices(restored, self.memory_limit());
        if slices.len() <= 1 {
            return each(self, restored);
        }
        for slice in &slices {
            each(self, &restored.of(slice))?;
            // A pass in steps would fall behind, because unsettled state takes no step until its slice ends.
            if let Some(cold) = &mut self.cold {
                cold.spill_at_once(&mut self.state, &self.states, &mut self.access)?;
            }
        }
        Ok(())
    }

    /// Adds the stored rows that `select` returns. It receives the key columns of each batch, and the batch.
    pub(super) fn import_rows(
        &mut self,
        states: &[KeyedStateDescriptor],
        restored: &RestoredState,
        access_times: &AccessTimes,
        select: impl Fn(&[usize], RecordBatch) -> OperatorResult<RecordBatch>,
    ) -> OperatorResult<()> {
        for (state_index, descriptor) in states.iter().enumerate() {
            for rows in descriptor.read(restored)? {
                let rows = select(&descriptor.keys, rows?)?;
                if rows.num_rows() > 0 {
                    self.add_restored(state_index, rows, access_times)?;
                }
            }
        }
        self.state.settle()
    }

    /// Adds the rows of a join that were stored under other keys. The TTL of the new keys starts now.
    pub(super) fn restore_rekeyed(
        &mut self,
        keys: &StoredKeys,
        context: &OperatorContext,
    ) -> OperatorResult<()> {
        let access_times = AccessTimes::read(self, &RestoredState::default())?;
        let restored_watermark = keys
            .rekey(context, &mut |state_index, rows| self.add_restored(state_index, rows, &access_times))?;
        if let Some(watermark) = self.state.watermark() {
            *watermark = restored_watermark;
        }
        self.state.settle()
    }

    fn add_restored(
        &mut self,
        state_index: usize,
        rows: RecordBatch,
        access_times: &AccessTimes,
    ) -> OperatorResult<()> {
        let keys = key_columns(&rows, &self.states[state_index].keys)?;
        let count = rows.num_rows();
        self.add(state_index, rows)?;
        if !self.access.ttls.is_enabled() {
            return Ok(());
        }

        let mut ids = Vec::new();
        self.state.table().lookup(&keys, count, &mut ids)?;
        access_times.apply(&mut self.access.ttls, state_index, &keys, &ids)
    }
}
