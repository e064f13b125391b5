//! Runs a [`KeyedLogic`] as an operator, with checkpoints, restore, rescaling, state TTL and spilling.
//!
//! Invariant: the state of a key is in memory whenever the logic receives a row or a due watermark for it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::checkpoint::increment::{DeltaBase, IncrementHistory};
use streamkeeper_dataflow::checkpoint::manifest::StateEntry;
use streamkeeper_dataflow::element::CheckpointId;
use streamkeeper_dataflow::key_group::KeptKeyGroups;
use streamkeeper_dataflow::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::spill::memory::MemoryShare;
use streamkeeper_dataflow::state::{RestoredState, SnapshotFn};
use streamkeeper_dataflow::store::{CapturedState, KeyedShare, KeyedStore, captured_parts};
use streamkeeper_dataflow::time::{MAX_WATERMARK, MIN_WATERMARK, Timestamp};

use super::edits::{EDITS_STATE, EditFormat, EditedKeys};
use super::incremental::IncrementalTracker;
use super::lazy_restore::LazyRestore;
use super::tombstones::{tombstone_fingerprint, tombstone_schema};
use super::{DELETED_KEYS_STATE, KeyedLogic, KeyedStateDescriptor, LastAccess, TieredState, access_times};
use crate::join::{StoredKeys, captured};
use crate::keys::{HashKeys, key_columns};
use crate::unmatched::UnmatchedRetractions;

/// Deleted keys are no longer tracked once their number since the last checkpoint exceeds both this limit and
/// the number of live keys.
const MAX_DELETED_KEYS: usize = 1 << 16;

/// An operator with keyed state.
pub struct KeyedOperator<S> {
    pub(crate) tiers: TieredState<S>,
    share: KeyedShare,
    /// Whether the final results have been emitted.
    has_ended: bool,
    /// Whether [`Operator::finish`] was called, after which no row changes the state.
    is_finished: bool,
    pub(super) incremental: IncrementalTracker,
    lazy_restore: Option<LazyRestore>,
    pub(super) unmatched: UnmatchedRetractions,
    /// The key layout of a join, which can restore rows that were stored under other keys. `None` for other
    /// operators.
    pub(crate) stored_keys: Option<Arc<StoredKeys>>,
}

impl<S: KeyedLogic> KeyedOperator<S> {
    /// Loads the state that a lazy restore has not read yet.
    pub(crate) fn complete_restore(&mut self) -> OperatorResult<()> {
        self.restore_slices(|lazy_restore| Ok(std::iter::from_fn(|| lazy_restore.take_next()).collect()))
    }

    pub(crate) fn from_logic(state: S) -> Self {
        Self {
            tiers: TieredState::new(state),
            share: KeyedShare::default(),
            has_ended: false,
            is_finished: false,
            incremental: IncrementalTracker::default(),
            lazy_restore: None,
            unmatched: UnmatchedRetractions::default(),
            stored_keys: None,
        }
    }

    /// Sets one TTL for all states, or one for each state. Zero disables a TTL.
    #[must_use]
    pub(crate) fn with_state_ttls<const N: usize>(mut self, ttl: [Duration; N]) -> Self {
        self.tiers.access = LastAccess::new(&ttl);
        self.unmatched.is_explained_by_ttl = self.tiers.access.ttls.is_enabled();
        self
    }

    /// Whether checkpoints can be incremental. For state without a key, a delta can only be an
    /// [edit](super::edits).
    fn is_incremental(&self) -> bool {
        self.tiers.has_keys() || !self.incremental.is_restricted
    }

    /// Makes the next checkpoint a full one.
    fn force_full_checkpoint(&mut self) {
        self.tiers.state.table_mut().track_tombstones(false);
        self.tiers.access.prune_tombstones(u32::MAX);
        self.incremental.force_full_checkpoint();
    }

    /// The time of the next TTL sweep, which drops expired state. Sweeps wait for a lazy restore to end.
    fn next_sweep(&self) -> Option<Timestamp> {
        if self.lazy_restore.is_some() {
            return None;
        }
        self.tiers.access.ttls.next_sweep()
    }

    /// Drops expired state, in memory and spilled. Spilled keys expire without being read, so a delta could
    /// not list them as deleted. The next checkpoint is therefore full, which also frees their space in the
    /// checkpoint directory.
    fn sweep(&mut self, now: Timestamp) {
        self.force_full_checkpoint();
        self.tiers.access.ttls.sweep(&mut self.tiers.state, now);
        if let Some(cold) = &mut self.tiers.cold {
            cold.expire(now);
        }
    }

    /// Makes the restored checkpoint the base of the next one, if its state format and keys are unchanged.
    fn use_as_checkpoint_base(&mut self, restored: &RestoredState) {
        let is_unchanged = |entry: &StateEntry| {
            if EditedKeys::are_listed_in(&entry.name) {
                return !self.incremental.is_restricted;
            }
            let name = EditedKeys::state_of(&entry.name);
            let is_chunked = name != entry.name;
            let descriptor = self.tiers.states.iter().find(|descriptor| descriptor.name == name);
            descriptor.is_none_or(|descriptor| {
                descriptor.fingerprint == entry.fingerprint && (is_chunked || descriptor.keys == entry.keys)
            })
        };
        // With a TTL the first checkpoint is full: the restored one may lack access times.
        if !self.is_incremental() || self.tiers.access.ttls.is_enabled() {
            return;
        }
        let Some(parts) = restored.read_from() else { return };
        if !parts.entries.iter().all(is_unchanged) {
            return;
        }

        self.incremental.register_restored(parts.clone());
        let turn = self.incremental.current_turn();
        self.tiers.start_turn(turn);
        if let Some(cold) = &mut self.tiers.cold {
            cold.mark_checkpointed(Some(turn - 1));
        }
    }

    /// Emits the final results of all keys, in memory and spilled, and drops their state.
    fn emit_final_results(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        let Self { tiers: TieredState { state, cold, .. }, share, .. } = self;
        if !state.waits_for_end() || std::mem::replace(&mut self.has_ended, true) {
            return Ok(());
        }

        state.give(share, out)?;
        state.clear()?;
        if let Some(cold) = cold.take() {
            cold.rows()(&mut |rows| {
                state.add(0, rows)?;
                state.give(share, out)?;
                state.clear()
            })?;
        }
        Ok(())
    }

    /// Restores the slices that `take` selects, if a lazy restore is in progress.
    fn restore_slices(
        &mut self,
        take: impl FnOnce(&mut LazyRestore) -> OperatorResult<Vec<RestoredState>>,
    ) -> OperatorResult<()> {
        let Some(lazy_restore) = &mut self.lazy_restore else { return Ok(()) };
        take(lazy_restore)?.iter().try_for_each(|slice| self.tiers.restore(slice))?;
        self.lazy_restore.take_if(|lazy_restore| lazy_restore.has_ended());
        Ok(())
    }
}

impl<S: KeyedLogic> KeyedStore for KeyedOperator<S> {
    fn share(&mut self) -> &mut KeyedShare {
        &mut self.share
    }

    fn restore(&mut self, restored: &RestoredState) -> OperatorResult<()> {
        if self.tiers.state.is_passive() && self.tiers.has_keys() {
            self.lazy_restore =
                LazyRestore::new(restored, self.share.max_parallelism(), self.tiers.memory_limit());
        }
        match self.lazy_restore {
            // Restore an empty slice, so that incompatible state is rejected immediately.
            Some(_) => self.tiers.restore(&restored.of(&(0..0))),
            None => self.tiers.restore(restored),
        }
    }

    fn retain(&mut self, kept: &KeptKeyGroups) -> OperatorResult<()> {
        self.tiers.retain(kept)
    }

    fn capture(&mut self) -> OperatorResult<Vec<CapturedState>> {
        let tiers = &mut self.tiers;
        let since = self.incremental.base_turn();
        let is_final_checkpoint =
            self.is_finished && since.is_none() && self.incremental.checkpoint_with_edits().is_none();
        let mut captured_states = Vec::new();
        for state_index in 0..tiers.states.len() {
            if is_final_checkpoint && let Some(captured) = tiers.capture_deferred(state_index)? {
                captured_states.push(captured);
                continue;
            }
            if let Some(reader) = tiers.export_reader(state_index, &self.incremental) {
                let KeyedStateDescriptor { name, fingerprint, keys, .. } = &tiers.states[state_index];
                captured_states.push(captured_parts(
                    name,
                    fingerprint.clone(),
                    HashKeys::new(keys.clone()),
                    reader,
                ));
                continue;
            }

            let export = tiers.export(state_index, &self.incremental)?;
            captured_states.push(EditFormat::new(&tiers.states, state_index, 0).captured(export));
        }
        captured_states.extend(tiers.capture_spilled_rows(&self.incremental)?);
        captured_states.extend(access_times::capture(tiers, since)?);

        if let Some(since) = since {
            let schema = tombstone_schema(&tiers.states);
            let deleted = tiers.access.tombstones_since(since);
            let deleted = deleted.map(|keys| Ok(RecordBatch::try_new(schema.clone(), keys.clone())?));
            let deleted = deleted.collect::<OperatorResult<Vec<_>>>()?;
            let keys: Vec<usize> = (0..schema.fields().len()).collect();
            captured_states.push(captured(
                DELETED_KEYS_STATE,
                tombstone_fingerprint(&tiers.states),
                &keys,
                deleted,
            ));
        }
        Ok(captured_states)
    }

    fn watermark(&mut self) -> Option<&mut Timestamp> {
        self.tiers.state.watermark()
    }

    fn history(&mut self) -> Option<IncrementHistory> {
        let states = &self.tiers.states;
        let mut keys: Vec<_> = states.iter().map(|state| (state.name, state.keys.clone())).collect();
        keys.extend(
            [DELETED_KEYS_STATE, EDITS_STATE].map(|name| (name, (0..states[0].keys.len()).collect())),
        );
        self.incremental.finish_capture(keys)
    }
}

impl<S: KeyedLogic> Operator<RecordBatch, RecordBatch> for KeyedOperator<S> {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.unmatched.open(context);
        self.tiers.open(context, MemoryShare::new(context.memory.clone()))?;
        if let Some(keys) = self.stored_keys.clone().filter(|keys| keys.differ_from_checkpoint(context)) {
            KeyedShare::open(self, &context.without_state())?;
            return self.tiers.restore_rekeyed(&keys, context);
        }
        KeyedShare::open(self, context)?;
        self.use_as_checkpoint_base(&context.restored);
        Ok(())
    }

    fn is_reassignable(&self) -> bool {
        true
    }

    fn reassign(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        // The state that a rescale moves to this subtask is missing from its earlier checkpoints, so the next
        // checkpoint must be full.
        self.incremental.force_full_checkpoint();
        self.unmatched.open(context);
        self.tiers.state.adopt(context);
        self.tiers.access.ttls.open(&context.clock);
        KeyedShare::reassign(self, context)
    }

    fn on_batch(
        &mut self,
        input: usize,
        batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        if self.lazy_restore.is_some() {
            let keys = key_columns(&batch, self.tiers.state.key_columns(input))?;
            self.restore_slices(|lazy_restore| lazy_restore.take_slices_for_keys(&keys, batch.num_rows()))?;
        }

        self.tiers.on_batch(input, batch, out)?;
        self.unmatched.report(self.tiers.state.take_unmatched_retractions());

        let table = self.tiers.state.table();
        let access = &self.tiers.access;
        if table.tombstone_count() + access.tombstone_count() > MAX_DELETED_KEYS.max(table.len()) {
            self.force_full_checkpoint();
        }
        Ok(())
    }

    fn on_watermark(
        &mut self,
        watermark: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<Timestamp> {
        if self.tiers.state.waits_for_end() {
            if watermark < MAX_WATERMARK {
                return Ok(MIN_WATERMARK);
            }
            self.emit_final_results(out)?;
        }

        let previous = self.tiers.state.watermark().copied();
        self.tiers.state.on_watermark(watermark, &mut self.tiers.access, out)?;
        while self.tiers.reload_due_keys(watermark)? {
            // Replay the same watermark advance for reloaded keys as for in-memory keys, so that their rows
            // do not count as late.
            if let Some((current, previous)) = self.tiers.state.watermark().zip(previous) {
                *current = previous;
            }
            self.tiers.state.on_watermark(watermark, &mut self.tiers.access, out)?;
        }
        Ok(self.tiers.state.forwards(watermark))
    }

    fn on_input_watermark(&mut self, input: usize, watermark: Timestamp) {
        self.tiers.state.on_input_watermark(input, watermark);
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        let lazy_restore = self.lazy_restore.as_ref().map(LazyRestore::next_slice_at);
        [self.next_sweep(), self.tiers.state.next_processing_time(), lazy_restore].into_iter().flatten().min()
    }

    fn on_processing_time(
        &mut self,
        now: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let started = Instant::now();
        self.restore_slices(|lazy_restore| Ok(Vec::from_iter(lazy_restore.take_next())))?;
        if let Some(lazy_restore) = &mut self.lazy_restore {
            lazy_restore.schedule_next(now, started.elapsed());
        }

        if self.next_sweep().is_some_and(|due| due <= now) {
            self.sweep(now);
        }
        self.tiers.state.on_processing_time(now, &mut self.tiers.access, out)
    }

    fn finish(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        self.is_finished = true;
        self.emit_final_results(out)?;
        self.tiers.state.finish(&mut self.tiers.access, out)
    }

    fn builds_on(&mut self, checkpoint: CheckpointId) {
        self.incremental.builds_on(checkpoint);
    }

    fn snapshot(&mut self, checkpoint: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        self.complete_restore()?;

        // Spill now if memory is short: other operators may need it, even if this operator receives no rows.
        self.tiers.make_room(0)?;
        if !self.tiers.has_keys()
            && self.incremental.base().is_some_and(|base| !self.tiers.can_edit_only_key(base))
        {
            self.force_full_checkpoint();
        }

        let is_incremental = self.is_incremental();
        let tiers = &self.tiers;
        let can_build_on = |anchor: DeltaBase| {
            tiers.is_cheap_to_build_on(anchor)
                && (tiers.has_keys() || tiers.can_edit_only_key(anchor.checkpoint))
        };
        let in_progress = self.incremental.begin_checkpoint(checkpoint, is_incremental, can_build_on);
        if let Some(in_progress) = &in_progress {
            self.tiers.begin_checkpoint(in_progress)?;
        }
        let captured = KeyedShare::snapshot(self)?;
        if in_progress.is_some() {
            self.tiers.start_turn(self.incremental.current_turn());
        }
        Ok(captured)
    }
}
