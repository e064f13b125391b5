//! Keyed state in two tiers: memory and local disk.
//!
//! Invariant: a key's state is in the operator's in-memory table, or else in the runs. A very large ("wide") key
//! is never evicted from the table, even if some of its entries are spilled.

use arrow::array::{ArrayRef, RecordBatch};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::{OperatorContext, Output};
use streamkeeper_dataflow::backend::store::ChunkReader;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::key_group::KeptKeyGroups;
use streamkeeper_dataflow::spill::memory::MemoryShare;

use super::cold::{self, ColdState, SpilledKeys};
use super::runs::RunLayout;
use super::{KeyedLogic, KeyedStateDescriptor, LastAccess};
use crate::keys::{NO_GROUP, key_columns};

/// An operator's keyed state, in memory and on disk.
pub(crate) struct TieredState<S> {
    pub(crate) state: S,
    pub(super) states: Vec<KeyedStateDescriptor>,
    pub(super) access: LastAccess,
    /// The disk tier. If `None`, all keys stay in memory.
    pub(super) cold: Option<ColdState>,
    pub(super) max_parallelism: u16,
    /// Whether restored wide keys may remain to be loaded. Only a passive operator runs with such keys.
    pub(super) has_unloaded_pinned_keys: bool,
    pub(super) has_journals: bool,
}

impl<S: KeyedLogic> TieredState<S> {
    pub(super) fn new(state: S) -> Self {
        Self {
            state,
            states: Vec::new(),
            access: LastAccess::default(),
            cold: None,
            max_parallelism: 1,
            has_unloaded_pinned_keys: false,
            has_journals: false,
        }
    }

    /// Initializes empty state, which is charged to `share` and can spill.
    pub(super) fn open(&mut self, context: &OperatorContext, share: MemoryShare) -> OperatorResult<()> {
        self.state.adopt(context);
        self.access.ttls.track_write_times(&mut self.state, &context.clock);
        self.state.clear()?;
        self.states = self.state.states()?;
        self.has_journals = self.state.journals(&[]).is_some();
        self.max_parallelism = context.max_parallelism;
        self.access.ttls.open(&context.clock);
        let layout = RunLayout::new(&self.states, self.access.ttls.enabled_ttls().collect());
        self.cold = layout.map(|layout| ColdState::new(context, share, layout));
        Ok(())
    }

    /// Initializes empty, short-lived state that never spills.
    pub(super) fn open_in_memory(&mut self) -> OperatorResult<()> {
        self.states = self.state.states()?;
        self.state.clear()
    }

    pub(super) fn has_keys(&self) -> bool {
        self.states.iter().all(|descriptor| !descriptor.keys.is_empty())
    }

    /// Spills keys if `new_rows` rows would exceed the memory budget.
    pub(crate) fn make_room(&mut self, new_rows: usize) -> OperatorResult<()> {
        let Some(cold) = &mut self.cold else { return Ok(()) };
        cold.make_room(&mut self.state, &self.states, &mut self.access, new_rows)
    }

    /// Reloads the spilled state of these keys.
    fn reload_keys(&mut self, keys: &[ArrayRef], rows: usize) -> OperatorResult<()> {
        let Some(cold) = &mut self.cold else { return Ok(()) };
        cold.reload_keys(&mut self.state, &mut self.access, keys, rows)
    }

    fn load_some_pinned_keys(&mut self) -> OperatorResult<()> {
        self.has_unloaded_pinned_keys = match &mut self.cold {
            Some(cold) => cold.load_pinned_keys(&mut self.state, &self.states, &mut self.access)?,
            None => false,
        };
        Ok(())
    }

    pub(super) fn load_all_pinned_keys(&mut self) -> OperatorResult<()> {
        while self.has_unloaded_pinned_keys {
            self.load_some_pinned_keys()?;
        }
        Ok(())
    }

    /// Whether idle wide keys must be loaded, because only the sweep of the keys in memory expires them.
    fn has_unloaded_expiring_keys(&self) -> bool {
        self.has_unloaded_pinned_keys && self.access.ttls.is_enabled()
    }

    /// Whether restored keys remain to be loaded into free memory.
    pub(super) fn can_warm_up(&self) -> bool {
        self.cold.as_ref().is_some_and(ColdState::can_warm_up) || self.has_unloaded_expiring_keys()
    }

    /// Loads a few restored keys into free memory, once their files are local. Returns whether it did.
    pub(super) fn warm_up(&mut self) -> OperatorResult<bool> {
        if self.has_unloaded_expiring_keys() && !self.cold.as_ref().is_some_and(ColdState::is_downloading) {
            return self.load_some_pinned_keys().map(|()| true);
        }
        match &mut self.cold {
            Some(cold) if cold.can_warm_up() && !cold.is_downloading() => {
                cold.warm_up(&mut self.state, &mut self.access).map(|()| true)
            }
            _ => Ok(false),
        }
    }

    /// Makes room for an input batch, and reloads the spilled state of its keys.
    fn prepare_for_batch(&mut self, input: usize, batch: &RecordBatch) -> OperatorResult<()> {
        self.warm_up()?;
        self.make_room(batch.num_rows())?;
        if self.is_in_memory() {
            return Ok(());
        }
        let keys = key_columns(batch, self.state.key_columns(input))?;
        self.reload_keys(&keys, batch.num_rows())?;
        self.state.settle()
    }

    /// Reloads the spilled state of these keys, for a read-only lookup.
    pub(crate) fn reload_for_lookup(&mut self, keys: &[ArrayRef], rows: usize) -> OperatorResult<()> {
        if self.is_in_memory() {
            return Ok(());
        }
        self.make_room(rows)?;
        self.reload_keys(keys, rows)?;
        self.state.settle()
    }

    /// Adds rows of a state.
    pub(crate) fn add(&mut self, state_index: usize, rows: RecordBatch) -> OperatorResult<()> {
        // Reload the keys first, because their earlier rows may already be spilled.
        let keys = key_columns(&rows, &self.states[state_index].keys)?;
        let count = rows.num_rows();
        self.make_room(count)?;
        self.reload_keys(&keys, count)?;
        self.state.add(state_index, rows)?;

        if self.access.changes.is_tracking() {
            let mut ids = Vec::new();
            self.state.table().lookup(&keys, count, &mut ids)?;
            self.access.changes.mark_changed(&ids);
        }
        Ok(())
    }

    /// Removes keys from both tiers, to apply a restored delta.
    pub(crate) fn remove_keys(&mut self, keys: &[ArrayRef], rows: usize) -> OperatorResult<()> {
        if rows == 0 {
            return Ok(());
        }
        self.reload_keys(keys, rows)?;
        self.state.settle()?;

        let mut ids = Vec::new();
        self.state.table().lookup(keys, rows, &mut ids)?;
        ids.sort_unstable();
        ids.dedup();
        ids.pop_if(|last| *last == NO_GROUP);
        self.state.forget(&ids);
        Ok(())
    }

    /// Reloads one chunk of the spilled keys that have a timer due by `now`. Returns `false` if there are
    /// none.
    pub(crate) fn reload_due_keys(&mut self, now: Timestamp) -> OperatorResult<bool> {
        // A passive operator has no timers, and its wide keys wait for their rows.
        if self.has_unloaded_pinned_keys {
            return Ok(false);
        }
        let Some(cold) = &mut self.cold else { return Ok(false) };
        let has_reloaded = cold.reload_due_keys(&mut self.state, &self.states, &mut self.access, now)?;
        self.state.settle()?;
        Ok(has_reloaded)
    }

    /// Processes an input batch, after reloading its keys and dropping their expired state.
    pub(crate) fn on_batch(
        &mut self,
        input: usize,
        batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        self.prepare_for_batch(input, &batch)?;
        self.access.allows_appends &= self.cold.as_ref().is_some_and(ColdState::can_append);
        let changed = self.access.ttls.expire_keys_of(&mut self.state, input, &batch, out)?;
        self.access.changes.mark_changed(&changed);
        self.state.on_batch(input, batch, &mut self.access, out)
    }

    /// Passes all rows of both tiers to `visit`, in chunks. There must be only one state.
    pub(crate) fn read_all_rows(
        &self,
        mut visit: impl FnMut(RecordBatch) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        for ids in self.state.table().ids().chunks(cold::keys_per_chunk(&self.state)) {
            visit(super::rows_of(&self.state, 0, &self.states[0], ids)?.0)?;
        }
        let wide = self.state.wide_rows(0, &cold::wide_keys(&self.state))?;
        wide.into_iter().try_for_each(|parts| parts(&mut visit))?;
        self.read_spilled_rows(visit)
    }

    /// Passes the rows of the spilled keys to `visit`, in chunks.
    pub(crate) fn read_spilled_rows(
        &self,
        mut visit: impl FnMut(RecordBatch) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        self.spilled_rows_reader()?.map_or(Ok(()), |rows| rows(&mut visit))
    }

    /// A snapshot of the spilled keys' rows, which can be read later. There must be only one state.
    pub(crate) fn spilled_rows_reader(&self) -> OperatorResult<Option<ChunkReader<RecordBatch>>> {
        Ok(self.spilled_keys()?.map(|spilled| spilled.into_rows(0)))
    }

    pub(super) fn spilled_keys(&self) -> OperatorResult<Option<SpilledKeys>> {
        self.cold.as_ref().map_or(Ok(None), |cold| cold.spilled_keys(self.state.table()))
    }

    /// The size of the runs in bytes, or 0 if all keys are in memory.
    pub(crate) fn spilled_bytes(&self) -> u64 {
        self.cold.as_ref().filter(|cold| !cold.is_in_memory()).map_or(0, ColdState::stored_bytes)
    }

    /// The memory limit for all state in the process.
    pub(super) fn memory_limit(&self) -> usize {
        self.cold.as_ref().map_or(usize::MAX, ColdState::memory)
    }

    /// Whether all keys are in memory.
    pub(crate) fn is_in_memory(&self) -> bool {
        self.cold.as_ref().is_none_or(ColdState::is_in_memory)
    }

    /// Drops the keys outside the `kept` key groups.
    pub(crate) fn retain(&mut self, kept: &KeptKeyGroups) -> OperatorResult<()> {
        if let Some(cold) = &mut self.cold {
            cold.write_pending(&mut self.state, &mut self.access)?;
            cold.retain(kept)?;
        }
        self.access.retain(&mut self.state, kept)
    }
}
