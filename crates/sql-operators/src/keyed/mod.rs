//! The framework for operators with keyed state.
//!
//! An operator implements [`KeyedLogic`], which defines how it processes a batch, and how its state is
//! exported and imported as rows. [`KeyedOperator`] provides the rest for all of them: checkpointing and
//! restore, redistribution by key group, state TTL, and spilling when memory is full.
//!
//! - [`tiered`]: the memory and disk tiers; [`cold`]: spilling; [`spilled_timers`]: timers of spilled keys
//! - [`last_access`]: last access per key; [`incremental`]: incremental checkpoints; [`lazy_restore`]: lazy restore
//! - [`edits`]: deltas within large keys; [`appended`]: deltas of operators that only buffer rows
//! - [`restore`]: restoring within the memory budget; [`added_columns`]: restoring narrower rows
//! - [`ttl`]: state TTL; [`access_times`]: what checkpoints store for it
//! - [`panes`]: short-lived state that is dropped as a whole

mod access_times;
mod added_columns;
mod appended;
mod cold;
mod edits;
mod footprint;
mod incremental;
mod last_access;
mod lazy_restore;
mod panes;
mod pending;
mod restore;
mod spilled_timers;
mod tiered;
mod ttl;

use std::sync::Arc;
use std::time::{Duration, Instant};

use arrow::array::{ArrayRef, RecordBatch};
use arrow::datatypes::{Field, Schema, SchemaRef};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::checkpoint::increment::IncrementHistory;
use streamkeeper_dataflow::checkpoint::manifest::StateEntry;
use streamkeeper_dataflow::element::CheckpointId;
use streamkeeper_dataflow::key_group::KeptKeyGroups;
use streamkeeper_dataflow::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::MemoryShare;
use streamkeeper_dataflow::spill::wide::WideKeyBudget;
use streamkeeper_dataflow::state::{RestoredState, SnapshotFn, StateKind};
use streamkeeper_dataflow::store::{CapturedState, ChunkReader, KeyedShare, KeyedStore, captured_parts};
use streamkeeper_dataflow::time::{Clock, MAX_WATERMARK, MIN_WATERMARK, Timestamp};

use self::added_columns::AddedColumns;
pub(crate) use self::appended::AppendedRows;
pub(crate) use self::cold::warn_about_spilling;
use self::edits::EditFormat;
#[doc(hidden)]
pub use self::edits::{EDITS_STATE, EditedKeys};
use self::incremental::IncrementalTracker;
pub use self::last_access::LastAccess;
use self::lazy_restore::LazyRestore;
pub(crate) use self::panes::{PaneId, Panes};
pub(crate) use self::pending::{MAX_SPILLED_PENDING_ROWS, PendingRows};
pub(crate) use self::tiered::TieredState;
use super::aggregate::{Batches, Layout};
use super::deferred_errors::DeferredErrors;
use super::join::row_store::CapturedChunk;
use super::join::{StoredKeys, captured};
use super::keys::{GroupTable, HashKeys, key_columns};
use super::unmatched::UnmatchedRetractions;
use super::write_times::untimed_fingerprint;

/// Number of rows that are processed in one chunk.
const CHUNK_ROWS: usize = 1 << 16;

/// Name of the state that lists the keys deleted since the base of an incremental checkpoint.
pub(super) const DELETED_KEYS_STATE: &str = "gone-keys";

/// Deleted keys are no longer tracked once their number since the last checkpoint exceeds both this limit and
/// the number of live keys.
const MAX_DELETED_KEYS: usize = 1 << 16;

/// Describes one of the states that an operator writes to checkpoints.
pub struct KeyedStateDescriptor {
    /// The state's name in checkpoints.
    #[doc(hidden)]
    pub name: &'static str,
    /// Describes the row format. A restore rejects rows that were written with another fingerprint.
    #[doc(hidden)]
    pub fingerprint: String,
    /// The indices of the key columns.
    #[doc(hidden)]
    pub keys: Vec<usize>,
    #[doc(hidden)]
    pub schema: SchemaRef,
    /// Migrates state that was written with a different list of aggregate functions.
    #[doc(hidden)]
    pub layout: Option<Layout>,
}

impl KeyedStateDescriptor {
    fn read<'a>(&'a self, restored: &'a RestoredState) -> OperatorResult<Batches<'a>> {
        if let Some(layout) = &self.layout {
            return layout.read(restored, self.name);
        }

        let written = restored.written_as(self.name, StateKind::Keyed);
        if let Some(written) = written
            && let Some(added) = AddedColumns::new(self, written)
        {
            let batches = restored.rows::<RecordBatch>(self.name, written)?;
            return Ok(Box::new(batches.map(move |rows| added.insert_into(&rows?))));
        }
        let fingerprint = match written {
            Some(written) if untimed_fingerprint(written) == untimed_fingerprint(&self.fingerprint) => {
                written
            }
            _ => &self.fingerprint,
        };
        Ok(Box::new(restored.rows(self.name, fingerprint)?))
    }
}

/// The state and logic of a keyed operator, indexed by the ids of a [`GroupTable`].
pub trait KeyedLogic {
    /// Describes the states, in the order in which they are restored. If each state has its own TTL, it is
    /// written by the input with the same index.
    ///
    /// # Errors
    /// When a column type cannot be stored.
    fn states(&self) -> OperatorResult<Vec<KeyedStateDescriptor>>;

    /// Resets the state to empty, and frees its memory.
    ///
    /// # Errors
    /// When a type cannot be a key.
    fn clear(&mut self) -> OperatorResult<()>;

    /// Allows the operator to record the errors of rows in `errors` instead of failing.
    #[doc(hidden)]
    fn defer_errors(&mut self, errors: DeferredErrors) {
        let _ = errors;
    }

    /// The table that maps the keys in memory to their ids.
    fn table(&self) -> &GroupTable;

    /// Mutable access to [`KeyedLogic::table`].
    fn table_mut(&mut self) -> &mut GroupTable;

    /// The indices of an input's key columns.
    fn key_columns(&self, input: usize) -> &[usize];

    /// The number of rows in memory.
    fn rows_kept(&self) -> usize {
        self.table().len()
    }

    /// Estimates the state's memory in bytes after `more` new keys are added.
    fn bytes(&self, more: usize) -> usize;

    /// Exports a state's rows for the keys `ids`, grouped by key in that order. For each row, `owners`
    /// receives the index of its key in `ids`.
    ///
    /// # Errors
    /// When the rows are too large for one batch.
    fn rows(&self, state: usize, ids: &[u32], owners: &mut Vec<u32>) -> OperatorResult<Vec<ArrayRef>>;

    /// Captures all rows of a state without copying them, if the operator can. Another thread gathers them.
    fn captured(&self, state: usize) -> Option<Vec<CapturedChunk>> {
        let _ = state;
        None
    }

    /// Like [`KeyedLogic::captured`], but only for the given keys, as an incremental checkpoint needs them.
    fn captured_keys(&self, state: usize, ids: &[u32]) -> Option<Vec<CapturedChunk>> {
        let _ = (state, ids);
        None
    }

    /// Captures the rows of the keys that `ids` returns, as a reader that another thread runs, if the operator
    /// can. The reader should yield the rows in the order of their key groups.
    #[doc(hidden)]
    fn captured_reader(
        &self,
        state: usize,
        ids: &dyn Fn() -> Vec<u32>,
        max_parallelism: u16,
    ) -> Option<ChunkReader<RecordBatch>> {
        let _ = (state, ids, max_parallelism);
        None
    }

    /// Imports rows into a state, after the existing rows of their keys.
    ///
    /// # Errors
    /// When the rows are corrupt.
    fn add(&mut self, state: usize, rows: RecordBatch) -> OperatorResult<()>;

    /// Puts the [added](KeyedLogic::add) rows in order. It is called once their keys have all their rows.
    ///
    /// # Errors
    /// When the rows are corrupt.
    fn settle(&mut self) -> OperatorResult<()> {
        Ok(())
    }

    /// Whether no added row waits for [`KeyedLogic::settle`]. Nothing is spilled while one does.
    fn is_settled(&self) -> bool {
        true
    }

    /// Removes these keys and all their state.
    fn forget(&mut self, ids: &[u32]);

    /// Frees the memory that the rows of removed keys still occupy.
    ///
    /// # Errors
    /// When a row cannot be moved.
    fn compact(&mut self) -> OperatorResult<()> {
        Ok(())
    }

    /// Drops a state of these keys, whose TTL has passed. `state` is 0 if one TTL applies to all states.
    fn expire(&mut self, state: usize, ids: &[u32]) {
        let _ = state;
        self.forget(ids);
    }

    /// Asks the operator to store a write time with each entry (a row or a value) of a state that has a TTL.
    /// Returns whether it does. It is called before [`KeyedLogic::clear`] and [`KeyedLogic::states`].
    fn track_write_times(&mut self, state: usize, clock: &Arc<dyn Clock>) -> bool {
        let _ = (state, clock);
        false
    }

    /// Drops the entries of these keys that were written before `cutoff`. The keys stay in the table: the
    /// next batch has rows for them.
    ///
    /// # Errors
    /// When spilled entries cannot be read, or output cannot be emitted.
    fn expire_entries(
        &mut self,
        state: usize,
        ids: &[u32],
        cutoff: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let _ = (state, ids, cutoff, out);
        Ok(())
    }

    /// Returns the number of retractions since the last call that matched no stored row.
    fn take_unmatched_retractions(&mut self) -> u64 {
        0
    }

    /// Whether a key has rows that still wait to be processed. Its state does not expire while it has, and
    /// processing them must renew its TTL. Such a key must be [due](KeyedLogic::due) or
    /// [bound](KeyedLogic::is_bound).
    fn has_pending_rows(&self, id: u32) -> bool {
        let _ = id;
        false
    }

    /// Whether a key's state is only needed when a row for it arrives. This allows a lazy restore.
    fn is_passive(&self) -> bool {
        false
    }

    /// Whether the key is pinned in memory, because pending work refers to it.
    fn is_bound(&self, id: u32) -> bool {
        let _ = id;
        false
    }

    /// Spills the entries of [wide keys](streamkeeper_dataflow::spill::wide) if they are a significant part
    /// of the state. Returns whether it did.
    ///
    /// # Errors
    /// When the spill file cannot be written.
    fn split(&mut self, room: &WideKeyBudget<'_>) -> OperatorResult<bool> {
        let _ = room;
        Ok(false)
    }

    /// The keys whose entries [`KeyedLogic::split`] has spilled, in any order and possibly repeated. These
    /// keys stay in the table, and [`KeyedLogic::rows`] exports only their in-memory entries.
    fn wide_keys(&self) -> Vec<u32> {
        Vec::new()
    }

    /// Exports the spilled entries of these wide keys, as additional rows of a state.
    ///
    /// # Errors
    /// When a key cannot be read.
    fn wide_rows(&self, state: usize, ids: &[u32]) -> OperatorResult<Vec<ChunkReader<RecordBatch>>> {
        let _ = (state, ids);
        Ok(Vec::new())
    }

    /// The time of a key's next event-time timer. A spilled key is reloaded when the watermark reaches it.
    fn due(&self, id: u32) -> Timestamp {
        let _ = id;
        Timestamp::MAX
    }

    /// Moves the state of the remaining keys to their new ids, and drops that of the others.
    ///
    /// # Errors
    /// When a row cannot be moved.
    fn renumber(&mut self, keys: &Renumbering) -> OperatorResult<()>;

    /// Processes an input batch, whose keys' state is in memory. The operator must report these keys to
    /// `access`.
    ///
    /// # Errors
    /// When the batch cannot be processed.
    fn on_batch(
        &mut self,
        input: usize,
        batch: RecordBatch,
        access: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()>;

    /// Emits the results that are due at this watermark, and reports the changed keys to `access`. It is
    /// called again with the same watermark after spilled keys with due timers are reloaded.
    ///
    /// # Errors
    /// When the results cannot be emitted.
    fn on_watermark(
        &mut self,
        watermark: Timestamp,
        access: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let _ = (watermark, access, out);
        Ok(())
    }

    /// The watermark to forward downstream. It is held back if results with earlier times may still follow.
    fn forwards(&self, watermark: Timestamp) -> Timestamp {
        watermark
    }

    /// Notifies the operator of one input's watermark. The other inputs may lag behind it.
    fn on_input_watermark(&mut self, input: usize, watermark: Timestamp) {
        let _ = (input, watermark);
    }

    /// The last watermark that the operator has processed, or `None` if it does not depend on event time.
    fn watermark(&mut self) -> Option<&mut Timestamp> {
        None
    }

    /// Called when the subtask starts, and when it is reassigned in a rescale.
    fn adopt(&mut self, context: &OperatorContext) {
        let _ = context;
    }

    /// The time of the next processing-time timer.
    fn next_processing_time(&self) -> Option<Timestamp> {
        None
    }

    /// Emits the results that are due at this processing time, and reports the changed keys to `access`.
    ///
    /// # Errors
    /// When the results cannot be emitted.
    fn on_processing_time(
        &mut self,
        now: Timestamp,
        access: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let _ = (now, access, out);
        Ok(())
    }

    /// Called at the end of the input.
    ///
    /// # Errors
    /// When buffered results cannot be emitted.
    fn finish(&mut self, access: &mut LastAccess, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        let _ = (access, out);
        Ok(())
    }

    /// Whether the operator emits only at the end of the input, through [`KeyedLogic::give`].
    fn waits_for_end(&self) -> bool {
        false
    }

    /// Emits the final results of all keys in memory. `share` describes the key groups that the subtask owns.
    ///
    /// # Errors
    /// When a result cannot be computed.
    fn give(&mut self, share: &KeyedShare, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        let _ = (share, out);
        Ok(())
    }
}

/// An operator with keyed state.
pub struct KeyedOperator<S> {
    pub(super) tiers: TieredState<S>,
    share: KeyedShare,
    has_ended: bool,
    incremental: IncrementalTracker,
    lazy_restore: Option<LazyRestore>,
    unmatched: UnmatchedRetractions,
    /// Set by joins, which can restore rows that were stored under other keys.
    pub(super) stored_keys: Option<Arc<StoredKeys>>,
}

impl<S: KeyedLogic> KeyedOperator<S> {
    pub(super) fn of(state: S) -> Self {
        Self {
            tiers: TieredState::new(state),
            share: KeyedShare::default(),
            has_ended: false,
            incremental: IncrementalTracker::default(),
            lazy_restore: None,
            unmatched: UnmatchedRetractions::default(),
            stored_keys: None,
        }
    }

    /// Sets one TTL for all states, or one for each state. Zero disables a TTL.
    #[must_use]
    pub(super) fn with_state_ttls<const N: usize>(mut self, ttl: [Duration; N]) -> Self {
        self.tiers.access = LastAccess::new(&ttl);
        self.unmatched.is_explained_by_ttl = self.tiers.access.ttls.is_enabled();
        self
    }

    /// Whether checkpoints can be incremental. State without a key has no deltas other than edits.
    fn is_incremental(&self) -> bool {
        self.tiers.has_keys() || !self.incremental.is_restricted
    }

    /// Makes the next checkpoint a full one.
    fn force_full_checkpoint(&mut self) {
        self.tiers.state.table_mut().track_tombstones(false);
        self.tiers.access.prune_tombstones(u32::MAX);
        self.incremental.end();
    }

    /// When expired state is dropped next. Sweeps wait for a lazy restore to end.
    fn next_sweep(&self) -> Option<Timestamp> {
        if self.lazy_restore.is_some() {
            return None;
        }
        self.tiers.access.ttls.next_sweep()
    }

    /// Drops expired state, in memory and spilled. Spilled keys expire unread, so no delta could list them as
    /// deleted: the next checkpoint is full, which also frees their space in the checkpoint directory.
    fn sweep(&mut self, now: Timestamp) {
        self.force_full_checkpoint();
        self.tiers.access.ttls.sweep(&mut self.tiers.state, now);
        if let Some(cold) = &mut self.tiers.cold {
            cold.expire(now);
        }
    }

    /// Makes the restored checkpoint the base of the next one, if its state format and keys are unchanged.
    fn build_on(&mut self, restored: &RestoredState) {
        let is_unchanged = |entry: &StateEntry| {
            if entry.name == EDITS_STATE {
                return !self.incremental.is_restricted;
            }
            let descriptor = self.tiers.states.iter().find(|descriptor| descriptor.name == entry.name);
            descriptor.is_none_or(|it| it.fingerprint == entry.fingerprint && it.keys == entry.keys)
        };
        // With a TTL the first checkpoint is full: the restored one may lack access times.
        if !self.is_incremental() || self.tiers.access.ttls.is_enabled() {
            return;
        }
        let Some(parts) = restored.read_from() else { return };
        if !parts.entries.iter().all(is_unchanged) {
            return;
        }

        self.incremental.restored(parts.clone());
        let turn = self.incremental.turn();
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
            self.lazy_restore = LazyRestore::new(restored, self.share.max_parallelism(), self.tiers.memory());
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
        let since = self.incremental.since();
        let mut all = Vec::new();
        for state_index in 0..tiers.states.len() {
            if let Some(reader) = tiers.export_reader(state_index, &self.incremental) {
                let KeyedStateDescriptor { name, fingerprint, keys, .. } = &tiers.states[state_index];
                all.push(captured_parts(name, fingerprint.clone(), HashKeys::new(keys.clone()), reader));
                continue;
            }

            let export = tiers.export(state_index, &self.incremental)?;
            all.push(EditFormat::new(&tiers.states, state_index, 0).captured(export));
        }
        all.extend(tiers.rows_on_disk(since)?);
        all.extend(access_times::capture(tiers, since)?);

        if let Some(since) = since {
            let schema = tombstone_schema(&tiers.states);
            let deleted = tiers.access.tombstones_since(since);
            let deleted = deleted.map(|keys| Ok(RecordBatch::try_new(schema.clone(), keys.clone())?));
            let deleted = deleted.collect::<OperatorResult<Vec<_>>>()?;
            let keys: Vec<usize> = (0..schema.fields().len()).collect();
            all.push(captured(DELETED_KEYS_STATE, tombstone_fingerprint(&tiers.states), &keys, deleted));
        }
        Ok(all)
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
        self.incremental.history(keys)
    }
}

/// The columns of [`DELETED_KEYS_STATE`] keys.
fn tombstone_schema(states: &[KeyedStateDescriptor]) -> SchemaRef {
    let types = states[0].keys.iter().map(|key| states[0].schema.field(*key).data_type().clone());
    let fields = (0..).zip(types).map(|(at, data_type)| Field::new(format!("$key{at}"), data_type, true));
    Arc::new(Schema::new(fields.collect::<Vec<_>>()))
}

fn tombstone_fingerprint(states: &[KeyedStateDescriptor]) -> String {
    let types = tombstone_schema(states)
        .fields()
        .iter()
        .map(|field| field.data_type().to_string())
        .collect::<Vec<_>>();
    format!("keys({})", types.join(", "))
}

/// Exports a state's rows for these keys, and for each row the index of its key in `ids`.
fn rows_of(
    state: &impl KeyedLogic,
    state_index: usize,
    descriptor: &KeyedStateDescriptor,
    ids: &[u32],
) -> OperatorResult<(RecordBatch, Vec<u32>)> {
    let mut owners = Vec::with_capacity(ids.len());
    let columns = state.rows(state_index, ids, &mut owners)?;
    Ok((RecordBatch::try_new(descriptor.schema.clone(), columns)?, owners))
}

impl<S: KeyedLogic> Operator<RecordBatch, RecordBatch> for KeyedOperator<S> {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.unmatched.open(context);
        self.tiers.open(context, MemoryShare::new(context.memory.clone()))?;
        if let Some(keys) = self.stored_keys.clone().filter(|keys| keys.differ_from(context)) {
            KeyedShare::open(self, &context.without_state())?;
            return self.tiers.restore_rekeyed(&keys, context);
        }
        KeyedShare::open(self, context)?;
        self.build_on(&context.restored);
        Ok(())
    }

    fn is_reassignable(&self) -> bool {
        true
    }

    fn reassign(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        // State that moves here from other subtasks is in none of this subtask's checkpoints.
        self.incremental.end();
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
            self.restore_slices(|lazy_restore| lazy_restore.take_for(&keys, batch.num_rows()))?;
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
        let lazy_restore = self.lazy_restore.as_ref().map(LazyRestore::due);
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
        self.emit_final_results(out)?;
        self.tiers.state.finish(&mut self.tiers.access, out)
    }

    fn builds_on(&mut self, checkpoint: CheckpointId) {
        self.incremental.builds_on(checkpoint);
    }

    fn snapshot(&mut self, checkpoint: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        self.restore_slices(|lazy_restore| Ok(std::iter::from_fn(|| lazy_restore.take_next()).collect()))?;

        // Other operators may need the memory, even if this one receives no rows.
        self.tiers.make_room(0)?;
        if !self.tiers.has_keys()
            && self.incremental.base().is_some_and(|base| !self.tiers.can_edit_only_key(base))
        {
            self.force_full_checkpoint();
        }

        let is_incremental = self.is_incremental();
        let in_progress = self.incremental.begin(checkpoint, is_incremental);
        if let Some(in_progress) = &in_progress {
            self.tiers.begin(in_progress)?;
        }
        let captured = KeyedShare::snapshot(self)?;
        if in_progress.is_some() {
            self.tiers.start_turn(self.incremental.turn());
        }
        Ok(captured)
    }
}

#[deprecated(note = "renamed to `KeyedLogic`")]
#[doc(hidden)]
pub use self::KeyedLogic as ByKey;
#[deprecated(note = "renamed to `KeyedOperator`")]
#[doc(hidden)]
pub use self::KeyedOperator as Keyed;
#[deprecated(note = "renamed to `KeyedStateDescriptor`")]
#[doc(hidden)]
pub use self::KeyedStateDescriptor as Declared;
#[deprecated(note = "renamed to `LastAccess`")]
#[doc(hidden)]
pub use self::LastAccess as Used;

#[cfg(test)]
mod tests;
