//! The framework for operators with keyed state.
//!
//! An operator implements [`KeyedLogic`], which defines how it processes a batch, and how its state is exported
//! and imported as rows. [`KeyedOperator`] provides the rest for all of them: checkpointing and restore,
//! redistribution by key group, state TTL, and spilling when memory is full.
//!
//! - [`tiered`]: the memory and disk tiers; [`cold`]: spilling; [`spilled_timers`]: timers of spilled keys
//! - [`last_access`]: last access per key; [`incremental`]: incremental checkpoints; [`lazy_restore`]: lazy restore
//! - [`restore`]: restoring within the memory budget
//! - [`ttl`]: state TTL; [`access_times`]: what checkpoints store for it
//! - [`panes`]: short-lived state that is dropped as a whole

mod access_times;
mod cold;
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
use streamkeeper_dataflow::store::{CapturedState, ChunkReader, KeyedShare, KeyedStore};
use streamkeeper_dataflow::time::{Clock, MAX_WATERMARK, MIN_WATERMARK, Timestamp};

pub(crate) use self::cold::tell_of_disk;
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
use super::keys::{GroupTable, key_columns};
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
    /// Its name there.
    pub(crate) name: &'static str,
    /// Describes its rows: those that were written under another description are refused.
    pub(crate) fingerprint: String,
    /// The columns that are the key.
    pub(crate) keys: Vec<usize>,
    pub(crate) schema: SchemaRef,
    /// Reads what was written by an aggregation that had other functions.
    pub(crate) layout: Option<Layout>,
}

impl KeyedStateDescriptor {
    fn read<'a>(&'a self, restored: &'a RestoredState) -> OperatorResult<Batches<'a>> {
        if let Some(layout) = &self.layout {
            return layout.read(restored, self.name);
        }
        let fingerprint = match restored.written_as(self.name, StateKind::Keyed) {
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
    /// The states, in the order in which they are taken in. Where each state has its own TTL, the input of
    /// the same number writes it.
    ///
    /// # Errors
    /// When a type cannot be kept.
    fn states(&self) -> OperatorResult<Vec<KeyedStateDescriptor>>;

    /// Begins without any key, and gives memory back.
    ///
    /// # Errors
    /// When a type cannot be a key.
    fn clear(&mut self) -> OperatorResult<()>;

    /// Allows the operator to record the errors of rows in `errors` instead of failing.
    #[doc(hidden)]
    fn defer_errors(&mut self, errors: DeferredErrors) {
        let _ = errors;
    }

    /// The keys.
    fn table(&self) -> &GroupTable;

    /// The same, to be changed.
    fn table_mut(&mut self) -> &mut GroupTable;

    /// The columns of an input that are its key.
    fn key_columns(&self, input: usize) -> &[usize];

    /// How many rows are kept.
    fn rows_kept(&self) -> usize {
        self.table().len()
    }

    /// How much memory all takes once rows with so many new keys were added.
    fn bytes(&self, more: usize) -> usize;

    /// The columns of the rows that a state has of some keys, key after key. `owners` becomes the place in `ids` of each row's key.
    ///
    /// # Errors
    /// When they take more room than a batch can have.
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

    /// Adds rows of a state, behind those that their keys have.
    ///
    /// # Errors
    /// When they are damaged.
    fn add(&mut self, state: usize, rows: RecordBatch) -> OperatorResult<()>;

    /// Every key that rows were [added](KeyedLogic::add) for is complete: puts those rows in order.
    ///
    /// # Errors
    /// When it is damaged.
    fn settle(&mut self) -> OperatorResult<()> {
        Ok(())
    }

    /// Whether no added row waits for [`KeyedLogic::settle`]. Nothing is spilled while one does.
    fn is_settled(&self) -> bool {
        true
    }

    /// Forgets keys.
    fn forget(&mut self, ids: &[u32]);

    /// Gives back the memory that rows of forgotten keys still take.
    ///
    /// # Errors
    /// When a row cannot be moved.
    fn compact(&mut self) -> OperatorResult<()> {
        Ok(())
    }

    /// The TTL of a state has passed for these keys. `state` is 0 if one TTL applies to all states.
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

    /// Drops the entries of these keys that were written before `cutoff`. The keys stay in the table: the next
    /// batch has rows for them.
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
    /// processing them must renew its TTL. Such a key must be [due](KeyedLogic::due) or [bound](KeyedLogic::is_bound).
    fn has_pending_rows(&self, id: u32) -> bool {
        let _ = id;
        false
    }

    /// Nothing happens to a key unless a row comes for it, so that rows may flow before all keys are restored.
    fn is_passive(&self) -> bool {
        false
    }

    /// Something waits for the key, so that it has to stay in memory.
    fn is_bound(&self, id: u32) -> bool {
        let _ = id;
        false
    }

    /// Puts on disk what [wide keys](streamkeeper_dataflow::spill::wide) keep, if that is a good part of all; false: it is not.
    ///
    /// # Errors
    /// When the disk does not take it.
    fn split(&mut self, room: &WideKeyBudget<'_>) -> OperatorResult<bool> {
        let _ = room;
        Ok(false)
    }

    /// The keys that have entries on disk by that, in any order, maybe more than once. They stay in memory, and [`KeyedLogic::rows`] has only the rest of them.
    fn wide_keys(&self) -> Vec<u32> {
        Vec::new()
    }

    /// What some of them have on disk, as more rows of a state.
    ///
    /// # Errors
    /// When a key cannot be read.
    fn wide_rows(&self, state: usize, ids: &[u32]) -> OperatorResult<Vec<ChunkReader<RecordBatch>>> {
        let _ = (state, ids);
        Ok(Vec::new())
    }

    /// The event time at which something is due of a key though no row comes for it: then it has to be in memory.
    fn due(&self, id: u32) -> Timestamp {
        let _ = id;
        Timestamp::MAX
    }

    /// Keeps what belongs to the keys that stay.
    ///
    /// # Errors
    /// When a row cannot be moved.
    fn renumber(&mut self, keys: &Renumbering) -> OperatorResult<()>;

    /// Takes a batch from an input. What is kept of its keys is there; `used` is to be told which they are.
    ///
    /// # Errors
    /// When it cannot be processed.
    fn on_batch(
        &mut self,
        input: usize,
        batch: RecordBatch,
        used: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()>;

    /// Event time has advanced: gives what is due by that, and tells which keys have changed. It is told again when keys have come back of which something
    /// is due.
    ///
    /// # Errors
    /// When it cannot be given.
    fn on_watermark(
        &mut self,
        watermark: Timestamp,
        used: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let _ = (watermark, used, out);
        Ok(())
    }

    /// The watermark for those behind, who may still get results of before this one.
    fn forwards(&self, watermark: Timestamp) -> Timestamp {
        watermark
    }

    /// The same on one of several inputs; the others may be behind.
    fn on_input_watermark(&mut self, input: usize, watermark: Timestamp) {
        let _ = (input, watermark);
    }

    /// The event time up to which the state has done its work; `None`: it does not depend on that.
    fn watermark(&mut self) -> Option<&mut Timestamp> {
        None
    }

    /// The subtask begins, or goes on as another one.
    fn adopt(&mut self, context: &OperatorContext) {
        let _ = context;
    }

    /// When the state wants to be told of processing time.
    fn next_processing_time(&self) -> Option<Timestamp> {
        None
    }

    /// Processing time has advanced: gives what is due by that, and tells which keys have changed.
    ///
    /// # Errors
    /// When it cannot be given.
    fn on_processing_time(
        &mut self,
        now: Timestamp,
        used: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let _ = (now, used, out);
        Ok(())
    }

    /// The input has ended.
    ///
    /// # Errors
    /// When what was held back cannot be given.
    fn finish(&mut self, used: &mut LastAccess, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        let _ = (used, out);
        Ok(())
    }

    /// Nothing is given before the input has ended, and then by [`KeyedLogic::give`].
    fn waits_for_end(&self) -> bool {
        false
    }

    /// Gives the results of all keys that are here. `share` are the keys that the subtask owns.
    ///
    /// # Errors
    /// When one cannot be computed.
    fn give(&mut self, share: &KeyedShare, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        let _ = (share, out);
        Ok(())
    }
}

/// An operator with keyed state.
pub struct KeyedOperator<S> {
    pub(super) held: TieredState<S>,
    share: KeyedShare,
    has_ended: bool,
    layers: IncrementalTracker,
    unread: Option<LazyRestore>,
    unmatched: UnmatchedRetractions,
    /// Set by joins, which can restore rows that were stored under other keys.
    pub(super) stored_keys: Option<Arc<StoredKeys>>,
}

impl<S: KeyedLogic> KeyedOperator<S> {
    pub(super) fn of(state: S) -> Self {
        let (share, layers) = (KeyedShare::default(), IncrementalTracker::default());
        Self {
            held: TieredState::new(state),
            share,
            has_ended: false,
            layers,
            unread: None,
            unmatched: UnmatchedRetractions::default(),
            stored_keys: None,
        }
    }

    /// Sets one TTL for all states, or one for each state. Zero disables a TTL.
    #[must_use]
    pub(super) fn living<const N: usize>(mut self, ttl: [Duration; N]) -> Self {
        self.held.used = LastAccess::new(&ttl);
        self.unmatched.is_explained_by_ttl = self.held.used.ttls.is_enabled();
        self
    }

    /// Whether checkpoints can be incremental. State without a key is small.
    fn has_layers(&self) -> bool {
        self.held.has_keys()
    }

    /// Makes the next checkpoint a full one.
    fn end_layers(&mut self) {
        self.held.state.table_mut().remember_gone(false);
        self.held.used.forget_gone(u32::MAX);
        self.layers.end();
    }

    /// When expired state is dropped next. Sweeps wait for a lazy restore to end.
    fn next_sweep(&self) -> Option<Timestamp> {
        self.held.used.ttls.next_sweep().filter(|_| self.unread.is_none())
    }

    /// Drops expired state, in memory and spilled. Spilled keys expire unread, so no layer could list them as
    /// gone: the next checkpoint is full, which also frees their space in the checkpoint directory.
    fn sweep(&mut self, now: Timestamp) {
        self.end_layers();
        self.held.used.ttls.sweep(&mut self.held.state, now);
        if let Some(cold) = &mut self.held.cold {
            cold.expire(now);
        }
    }

    /// Lets the next checkpoint build on the one that was restored, if that has the state as it would be written now.
    fn build_on(&mut self, restored: &RestoredState) {
        let is_same = |entry: &StateEntry| {
            let declared = self.held.states.iter().find(|declared| declared.name == entry.name);
            declared.is_none_or(|it| it.fingerprint == entry.fingerprint && it.keys == entry.keys)
        };
        // With a TTL the first checkpoint is full: the restored one may lack access times.
        let parts = restored.read_from().filter(|_| self.has_layers() && !self.held.used.ttls.is_enabled());
        let Some(parts) = parts.filter(|parts| parts.entries.iter().all(is_same)) else { return };
        self.layers.restored(parts.clone());
        let turn = self.layers.turn();
        self.held.turn(turn);
        if let Some(cold) = &mut self.held.cold {
            cold.saved(Some(turn - 1));
        }
    }

    /// Gives the results of all keys, wherever they are, and forgets them.
    fn give_all(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        let Self { held: TieredState { state, cold, .. }, share, .. } = self;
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

    /// Restores the slices that `take` chooses of those that are not there yet.
    fn read(
        &mut self,
        take: impl FnOnce(&mut LazyRestore) -> OperatorResult<Vec<RestoredState>>,
    ) -> OperatorResult<()> {
        let Some(unread) = &mut self.unread else { return Ok(()) };
        take(unread)?.iter().try_for_each(|slice| self.held.restore(slice))?;
        self.unread.take_if(|unread| unread.has_ended());
        Ok(())
    }
}

impl<S: KeyedLogic> KeyedStore for KeyedOperator<S> {
    fn share(&mut self) -> &mut KeyedShare {
        &mut self.share
    }

    fn restore(&mut self, restored: &RestoredState) -> OperatorResult<()> {
        if self.held.state.is_passive() && self.has_layers() {
            self.unread = LazyRestore::new(restored, self.share.max_parallelism(), self.held.memory());
        }
        match self.unread {
            // State that does not fit the operator is refused at once.
            Some(_) => self.held.restore(&restored.of(&(0..0))),
            None => self.held.restore(restored),
        }
    }

    fn retain(&mut self, kept: &KeptKeyGroups) -> OperatorResult<()> {
        self.held.retain(kept)
    }

    fn capture(&mut self) -> OperatorResult<Vec<CapturedState>> {
        // Others may need the room though no rows come here.
        self.held.make_room(0)?;
        let (held, since) = (&self.held, self.layers.since());
        let mut all = Vec::new();
        for (at, declared) in held.states.iter().enumerate() {
            let rows = held.rows(at, since)?;
            all.push(captured(declared.name, declared.fingerprint.clone(), &declared.keys, rows));
        }
        all.extend(held.rows_on_disk(since)?);
        all.extend(access_times::capture(held, since)?);
        if let Some(since) = since {
            let schema = gone_schema(&held.states);
            let gone = held.used.gone_since(since);
            let gone = gone.map(|keys| Ok(RecordBatch::try_new(schema.clone(), keys.clone())?));
            let gone = gone.collect::<OperatorResult<Vec<_>>>()?;
            let keys: Vec<usize> = (0..schema.fields().len()).collect();
            all.push(captured(DELETED_KEYS_STATE, gone_fingerprint(&held.states), &keys, gone));
        }
        Ok(all)
    }

    fn watermark(&mut self) -> Option<&mut Timestamp> {
        self.held.state.watermark()
    }

    fn history(&mut self) -> Option<IncrementHistory> {
        let states = &self.held.states;
        let mut keys: Vec<_> = states.iter().map(|of| (of.name, of.keys.clone())).collect();
        keys.push((DELETED_KEYS_STATE, (0..states[0].keys.len()).collect()));
        self.layers.history(keys)
    }
}

/// The columns of [`DELETED_KEYS_STATE`] keys.
fn gone_schema(states: &[KeyedStateDescriptor]) -> SchemaRef {
    let types = states[0].keys.iter().map(|key| states[0].schema.field(*key).data_type().clone());
    let fields = (0..).zip(types).map(|(at, data_type)| Field::new(format!("$key{at}"), data_type, true));
    Arc::new(Schema::new(fields.collect::<Vec<_>>()))
}

fn gone_fingerprint(states: &[KeyedStateDescriptor]) -> String {
    let types =
        gone_schema(states).fields().iter().map(|field| field.data_type().to_string()).collect::<Vec<_>>();
    format!("keys({})", types.join(", "))
}

/// The rows that a state has of some keys, and the place in `ids` of each one's key.
fn rows_of(
    state: &impl KeyedLogic,
    at: usize,
    declared: &KeyedStateDescriptor,
    ids: &[u32],
) -> OperatorResult<(RecordBatch, Vec<u32>)> {
    let mut owners = Vec::with_capacity(ids.len());
    let columns = state.rows(at, ids, &mut owners)?;
    Ok((RecordBatch::try_new(declared.schema.clone(), columns)?, owners))
}

impl<S: KeyedLogic> Operator<RecordBatch, RecordBatch> for KeyedOperator<S> {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.unmatched.open(context);
        self.held.open(context, MemoryShare::new(context.memory.clone()))?;
        if let Some(keys) = self.stored_keys.clone().filter(|keys| keys.differ_from(context)) {
            KeyedShare::open(self, &context.without_state())?;
            return self.held.restore_rekeyed(&keys, context);
        }
        KeyedShare::open(self, context)?;
        self.build_on(&context.restored);
        Ok(())
    }

    fn is_reassignable(&self) -> bool {
        true
    }

    fn reassign(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        // What comes from others is in no checkpoint of this one.
        self.layers.end();
        self.unmatched.open(context);
        self.held.state.adopt(context);
        self.held.used.ttls.open(&context.clock);
        KeyedShare::reassign(self, context)
    }

    fn on_batch(
        &mut self,
        input: usize,
        batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        if self.unread.is_some() {
            let keys = key_columns(&batch, self.held.state.key_columns(input))?;
            self.read(|unread| unread.take_for(&keys, batch.num_rows()))?;
        }
        self.held.on_batch(input, batch, out)?;
        self.unmatched.report(self.held.state.take_unmatched_retractions());
        let (table, used) = (self.held.state.table(), &self.held.used);
        if table.count_gone() + used.count_gone() > MAX_DELETED_KEYS.max(table.len()) {
            self.end_layers();
        }
        Ok(())
    }

    fn on_watermark(
        &mut self,
        watermark: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<Timestamp> {
        if self.held.state.waits_for_end() {
            if watermark < MAX_WATERMARK {
                return Ok(MIN_WATERMARK);
            }
            self.give_all(out)?;
        }
        let previous = self.held.state.watermark().copied();
        self.held.state.on_watermark(watermark, &mut self.held.used, out)?;
        while self.held.wake(watermark)? {
            // Reloaded keys see the same advance as those in memory: their rows have not become late.
            if let Some((current, previous)) = self.held.state.watermark().zip(previous) {
                *current = previous;
            }
            self.held.state.on_watermark(watermark, &mut self.held.used, out)?;
        }
        Ok(self.held.state.forwards(watermark))
    }

    fn on_input_watermark(&mut self, input: usize, watermark: Timestamp) {
        self.held.state.on_input_watermark(input, watermark);
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        let unread = self.unread.as_ref().map(LazyRestore::due);
        [self.next_sweep(), self.held.state.next_processing_time(), unread].into_iter().flatten().min()
    }

    fn on_processing_time(
        &mut self,
        now: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let begun = Instant::now();
        self.read(|unread| Ok(Vec::from_iter(unread.take_next())))?;
        self.unread.iter_mut().for_each(|unread| unread.rest(now, begun.elapsed()));
        if self.next_sweep().is_some_and(|due| due <= now) {
            self.sweep(now);
        }
        self.held.state.on_processing_time(now, &mut self.held.used, out)
    }

    fn finish(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        self.give_all(out)?;
        self.held.state.finish(&mut self.held.used, out)
    }

    fn builds_on(&mut self, checkpoint: CheckpointId) {
        self.layers.builds_on(checkpoint);
    }

    fn snapshot(&mut self, checkpoint: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        self.read(|unread| Ok(std::iter::from_fn(|| unread.take_next()).collect()))?;
        let has_layers = self.has_layers();
        let begun = self.layers.begin(checkpoint, has_layers);
        begun.map_or(Ok(()), |begun| self.held.begin(begun))?;
        let captured = KeyedShare::snapshot(self)?;
        if begun.is_some() {
            self.held.turn(self.layers.turn());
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
