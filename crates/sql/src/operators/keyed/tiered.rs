//! Keyed state in two tiers: memory and local disk.
//!
//! Invariant: each key is either in the operator's in-memory table or on disk. A very large ("wide") key
//! stays in the table, even if some of its entries are spilled.

use arrow::array::{Array, ArrayRef, RecordBatch};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::checkpoint::increment::DeltaScope;
use streamkeeper_dataflow::key_group::KeptKeyGroups;
use streamkeeper_dataflow::operator::{OperatorContext, Output};
use streamkeeper_dataflow::spill::memory::MemoryShare;
use streamkeeper_dataflow::store::{CapturedState, ChunkReader, captured_parts};
use streamkeeper_dataflow::time::Timestamp;

use super::cold::{self, ColdState};
use super::{KeyedLogic, KeyedStateDescriptor, LastAccess};
use crate::gather::retain_branchless;
use crate::operators::join::row_store::CapturedChunk;
use crate::operators::keys::{HashKeys, NO_GROUP, key_columns};

/// An operator's keyed state, in memory and on disk.
pub(crate) struct TieredState<S> {
    pub(crate) state: S,
    pub(super) states: Vec<KeyedStateDescriptor>,
    pub(super) used: LastAccess,
    /// For keys that have no room in memory; `None`: all stay there.
    pub(super) cold: Option<ColdState>,
    pub(super) max_parallelism: u16,
}

impl<S: KeyedLogic> TieredState<S> {
    pub(super) fn new(state: S) -> Self {
        Self { state, states: Vec::new(), used: LastAccess::default(), cold: None, max_parallelism: 1 }
    }

    /// Begins without any key. `share`: of the memory that there is.
    pub(super) fn open(&mut self, context: &OperatorContext, share: MemoryShare) -> OperatorResult<()> {
        self.state.adopt(context);
        self.used.ttls.track_write_times(&mut self.state, &context.clock);
        self.state.clear()?;
        self.states = self.state.states()?;
        self.max_parallelism = context.max_parallelism;
        self.used.ttls.open(&context.clock);
        self.cold = ColdState::new(share, context.max_parallelism, &self.states, self.used.ttls.is_enabled());
        Ok(())
    }

    /// The same for what is not kept for long: all stays in memory.
    pub(super) fn begin_in_memory(&mut self) -> OperatorResult<()> {
        self.states = self.state.states()?;
        self.state.clear()
    }

    pub(super) fn has_keys(&self) -> bool {
        self.states.iter().all(|declared| !declared.keys.is_empty())
    }

    /// Puts keys away if there is no room for so many more rows.
    pub(crate) fn make_room(&mut self, more: usize) -> OperatorResult<()> {
        let Some(cold) = &mut self.cold else { return Ok(()) };
        cold.make_room(&mut self.state, &self.states, &mut self.used, more)
    }

    /// Brings back what is on disk of the keys of some rows.
    fn fetch(&mut self, keys: &[ArrayRef], rows: usize) -> OperatorResult<()> {
        let Some(cold) = &mut self.cold else { return Ok(()) };
        cold.fetch(&mut self.state, &self.states, &mut self.used, keys, rows)
    }

    /// Makes room for a batch from an input, and has all that is kept of its keys in memory.
    fn prepare(&mut self, input: usize, batch: &RecordBatch) -> OperatorResult<()> {
        self.make_room(batch.num_rows())?;
        if self.is_in_memory() {
            return Ok(());
        }
        let keys = key_columns(batch, self.state.key_columns(input))?;
        self.fetch(&keys, batch.num_rows())?;
        self.state.settle()
    }

    /// Has all that is kept of some keys in memory, for somebody who only looks.
    pub(crate) fn load(&mut self, keys: &[ArrayRef], rows: usize) -> OperatorResult<()> {
        if self.is_in_memory() {
            return Ok(());
        }
        self.make_room(rows)?;
        self.fetch(keys, rows)?;
        self.state.settle()
    }

    /// Adds rows of a state.
    pub(crate) fn add(&mut self, at: usize, rows: RecordBatch) -> OperatorResult<()> {
        if self.cold.is_some() {
            // Another part of what a key has may be on disk already.
            let keys = key_columns(&rows, &self.states[at].keys)?;
            self.make_room(rows.num_rows())?;
            self.fetch(&keys, rows.num_rows())?;
        }
        self.state.add(at, rows)
    }

    /// Forgets keys, wherever they are, as a layer of a checkpoint does: the next one is not told of it.
    pub(crate) fn forget(&mut self, keys: &[ArrayRef]) -> OperatorResult<()> {
        let Some(rows) = keys.first().map(|column| column.len()) else { return Ok(()) };
        self.fetch(keys, rows)?;
        self.state.settle()?;
        let mut ids = Vec::new();
        self.state.table().lookup(keys, rows, &mut ids)?;
        ids.sort_unstable();
        ids.dedup();
        ids.pop_if(|last| *last == NO_GROUP);
        self.used.forget_quietly(&mut self.state, &ids)
    }

    /// Brings back keys of which something is due by `now`; false: there are none. There may be more.
    pub(crate) fn wake(&mut self, now: Timestamp) -> OperatorResult<bool> {
        let Some(cold) = &mut self.cold else { return Ok(false) };
        let has_woken = cold.wake(&mut self.state, &self.states, &mut self.used, now)?;
        self.state.settle()?;
        Ok(has_woken)
    }

    /// Takes a batch from an input.
    pub(crate) fn on_batch(
        &mut self,
        input: usize,
        batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        self.prepare(input, &batch)?;
        self.used.ttls.expire_keys_of(&mut self.state, input, &batch, out)?;
        self.state.on_batch(input, batch, &mut self.used, out)
    }

    /// Gives all rows of the only state, in parts.
    pub(crate) fn read(&self, mut each: impl FnMut(RecordBatch) -> OperatorResult<()>) -> OperatorResult<()> {
        for ids in self.state.table().ids().chunks(cold::keys_at_once(&self.state)) {
            each(super::rows_of(&self.state, 0, &self.states[0], ids)?.0)?;
        }
        let wide = self.state.wide_rows(0, &cold::wide_keys(&self.state))?;
        wide.into_iter().try_for_each(|parts| parts(&mut each))?;
        self.read_disk(each)
    }

    /// Those of the keys that are on disk.
    pub(crate) fn read_disk(
        &self,
        mut each: impl FnMut(RecordBatch) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        self.disk_rows().map_or(Ok(()), |rows| rows(&mut each))
    }

    /// The same as they are now, for later.
    pub(crate) fn disk_rows(&self) -> Option<ChunkReader<RecordBatch>> {
        self.cold.as_ref().filter(|cold| !cold.is_empty()).map(ColdState::rows)
    }

    /// How many rows are on disk, and the bytes of their files.
    pub(crate) fn on_disk(&self) -> (u64, u64) {
        self.cold.as_ref().map_or((0, 0), ColdState::size)
    }

    /// How much memory all state of the process may take.
    pub(super) fn memory(&self) -> usize {
        self.cold.as_ref().map_or(usize::MAX, ColdState::memory)
    }

    /// Whether all keys are in memory.
    pub(crate) fn is_in_memory(&self) -> bool {
        self.cold.as_ref().is_none_or(ColdState::is_empty)
    }

    /// Keeps the keys of some key groups.
    pub(crate) fn retain(&mut self, kept: &KeptKeyGroups) -> OperatorResult<()> {
        if let Some(cold) = &mut self.cold {
            cold.retain(kept)?;
        }
        let keys = self.state.table_mut().retain(kept)?;
        self.used.forget_gone(u32::MAX);
        self.used.renumber(&keys);
        self.state.renumber(&keys)
    }

    /// A checkpoint begins that builds on others, or that others may build on.
    pub(super) fn begin(&mut self, begun: DeltaScope) -> OperatorResult<()> {
        self.used.note_gone(self.state.table_mut())?;
        self.used.forget_gone(begun.done);
        if let Some(cold) = &mut self.cold {
            cold.saved(Some(begun.done));
        }
        Ok(())
    }

    /// What changes from here on does so in this turn of the checkpoints.
    pub(super) fn turn(&mut self, turn: u32) {
        self.used.turn = turn;
        self.state.table_mut().remember_gone(true);
    }

    /// The keys in memory: all, or those that were used after a turn.
    pub(super) fn ids_since(&self, since: Option<u32>) -> Vec<u32> {
        let mut ids = self.state.table().ids();
        if let Some(since) = since {
            retain_branchless(&mut ids, |id| self.used.is_since(since, id));
        }
        ids
    }

    /// The rows in memory of a state: all, or those of keys that were used behind a turn.
    pub(crate) fn rows(&self, at: usize, since: Option<u32>) -> OperatorResult<Vec<CapturedChunk>> {
        let all_at_once = if since.is_none() { self.state.captured(at) } else { None };
        if let Some(rows) = all_at_once {
            return Ok(rows);
        }
        let ids = self.ids_since(since);
        if let Some(rows) = self.state.captured_keys(at, &ids) {
            return Ok(rows);
        }
        if let Some(cold) = &self.cold {
            cold.check_room(self.state.bytes(0) / 2 / self.state.table().len().max(1) * ids.len())?;
        }
        let pieces = ids.chunks(cold::keys_at_once(&self.state));
        let rows = |ids| Ok(super::rows_of(&self.state, at, &self.states[at], ids)?.0.into());
        pieces.map(rows).collect()
    }

    /// The same of those on disk, of all states.
    pub(crate) fn rows_on_disk(&self, since: Option<u32>) -> OperatorResult<Vec<CapturedState>> {
        let mut all = Vec::from_iter(self.cold.as_ref().and_then(|cold| cold.captured(&self.states, since)));
        let mut wide = cold::wide_keys(&self.state);
        wide.retain(|id| since.is_none_or(|since| self.used.is_since(since, *id)));
        for (at, KeyedStateDescriptor { name, fingerprint, keys, .. }) in
            self.states.iter().enumerate().filter(|_| !wide.is_empty())
        {
            let parts = self.state.wide_rows(at, &wide)?.into_iter();
            all.extend(
                parts.map(|parts| {
                    captured_parts(name, fingerprint.clone(), HashKeys::new(keys.clone()), parts)
                }),
            );
        }
        Ok(all)
    }
}
