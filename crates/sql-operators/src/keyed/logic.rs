//! The contract between an operator with keyed state and the framework that stores this state.
//!
//! Invariant: importing the rows that were exported for a key recreates its state. Checkpoints and spill files
//! hold these rows.

use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch};
use arrow::datatypes::SchemaRef;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::bad_rows::BadRows;
use streamkeeper_dataflow::api::operator::{OperatorContext, Output};
use streamkeeper_dataflow::backend::store::{ChunkReader, KeyedShare};
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::base::time::{Clock, Timestamp};
use streamkeeper_dataflow::snapshot::state::{RestoredState, StateKind};
use streamkeeper_dataflow::spill::wide::WideKeyBudget;
use streamkeeper_types::schema::{Field, to_arrow_schema};

use super::added_columns::AddedColumns;
use super::{Journals, LastAccess, RestoredChunks, WideSource};
use crate::aggregate::{Batches, Layout};
use crate::join::fingerprint;
use crate::join::row_store::{CapturedChunk, RowStore};
use crate::keys::GroupTable;
use crate::write_times::untimed_fingerprint;

/// Columns of a state that are built on the checkpoint's thread.
pub(crate) type DeferredColumns = Box<dyn FnOnce() -> OperatorResult<Vec<ArrayRef>> + Send>;

/// Describes one of the states that an operator writes to checkpoints.
pub struct KeyedStateDescriptor {
    /// The state's name in checkpoints.
    pub name: &'static str,
    /// Describes the row format. A restore rejects rows that were written with another fingerprint.
    pub fingerprint: String,
    /// The indices of the key columns.
    pub keys: Vec<usize>,
    pub schema: SchemaRef,
    /// Migrates state that was written with a different list of aggregate functions.
    pub layout: Option<Layout>,
}

impl KeyedStateDescriptor {
    /// Describes rows that have exactly these columns.
    pub(crate) fn for_rows(name: &'static str, columns: &[Field], keys: &[usize]) -> Self {
        let fingerprint = fingerprint(columns, keys);
        Self { name, fingerprint, keys: keys.to_vec(), schema: to_arrow_schema(columns), layout: None }
    }

    /// Describes rows that are [exported with a number](RowStore::export_numbered).
    pub(crate) fn for_numbered_rows(name: &'static str, columns: &[Field], keys: &[usize]) -> Self {
        let rows = Self::for_rows(name, columns, keys);
        Self { schema: RowStore::stored_schema(&rows.schema), ..rows }
    }

    /// Describes accumulators, which a restore migrates if the aggregate functions have changed.
    pub(crate) fn for_accumulators(name: &'static str, layout: Layout, keys: Vec<usize>) -> Self {
        let fingerprint = layout.fingerprint.clone();
        Self { name, fingerprint, keys, schema: layout.schema.clone(), layout: Some(layout) }
    }

    pub(super) fn read<'a>(&'a self, restored: &'a RestoredState) -> OperatorResult<Batches<'a>> {
        if let Some(layout) = &self.layout {
            return layout.read(restored, self.name);
        }

        let stored_fingerprint = restored.written_as(self.name, StateKind::Keyed);
        if let Some(stored_fingerprint) = stored_fingerprint
            && let Some(added) = AddedColumns::new(self, stored_fingerprint)
        {
            let batches = restored.rows::<RecordBatch>(self.name, stored_fingerprint)?;
            return Ok(Box::new(batches.map(move |rows| added.insert_into(&rows?))));
        }
        let fingerprint = match stored_fingerprint {
            Some(stored_fingerprint)
                if untimed_fingerprint(stored_fingerprint) == untimed_fingerprint(&self.fingerprint) =>
            {
                stored_fingerprint
            }
            _ => &self.fingerprint,
        };
        Ok(Box::new(restored.rows(self.name, fingerprint)?))
    }
}

/// The in-memory state of a keyed operator, indexed by the ids of a [`GroupTable`]. An operator whose rows
/// are in containers implements [`ContainerStorage`](super::containers::ContainerStorage) instead.
pub trait KeyedStorage {
    /// Describes the states, in the order in which they are restored. If each state has its own TTL, state
    /// `i` must be written by input `i`.
    ///
    /// # Errors
    /// When a column type cannot be stored.
    fn states(&self) -> OperatorResult<Vec<KeyedStateDescriptor>>;

    /// Resets the state to empty, and frees its memory.
    ///
    /// # Errors
    /// When a type cannot be a key.
    fn clear(&mut self) -> OperatorResult<()>;

    /// The table that maps the keys in memory to their ids.
    fn table(&self) -> &GroupTable;

    /// Mutable access to [`KeyedStorage::table`].
    fn table_mut(&mut self) -> &mut GroupTable;

    /// The indices of an input's key columns.
    fn key_columns(&self, input: usize) -> &[usize];

    /// The number of rows in memory.
    fn rows_kept(&self) -> usize {
        self.table().len()
    }

    /// Estimates the state's memory in bytes after `extra_keys` new keys are added.
    fn bytes(&self, extra_keys: usize) -> usize;

    /// Exports a state's rows for the keys `ids`, grouped by key in that order. For each row, `owners`
    /// receives the index of its key in `ids`.
    ///
    /// # Errors
    /// When the rows are too large for one batch.
    fn rows(&self, state: usize, ids: &[u32], owners: &mut Vec<u32>) -> OperatorResult<Vec<ArrayRef>>;

    /// Captures all rows of a state without copying them, for another thread to gather. Returns `None` if the
    /// operator does not support this.
    fn captured(&self, state: usize) -> Option<Vec<CapturedChunk>> {
        let _ = state;
        None
    }

    /// Imports rows into a state, after the existing rows of their keys.
    ///
    /// # Errors
    /// When the rows are corrupt.
    fn add(&mut self, state: usize, rows: RecordBatch) -> OperatorResult<()>;

    /// Removes these keys and all their state.
    fn forget(&mut self, ids: &[u32]);

    /// Frees the memory that the rows of removed keys still occupy. A call may do only a part of the work: it
    /// is repeated while it frees much memory.
    ///
    /// # Errors
    /// When a row cannot be moved.
    fn compact(&mut self) -> OperatorResult<()> {
        Ok(())
    }

    /// Moves the state of the remaining keys to their new ids, and drops that of the others.
    ///
    /// # Errors
    /// When a row cannot be moved.
    fn renumber(&mut self, keys: &Renumbering) -> OperatorResult<()>;
}

/// The logic of a keyed operator, on top of its state.
pub trait KeyedLogic: KeyedStorage {
    /// Allows the operator to record the errors of rows in `errors` instead of failing.
    fn set_bad_rows(&mut self, bad_rows: BadRows) {
        let _ = bad_rows;
    }

    /// The number of rows in memory that are not indexed by key, so that exporting any key scans them all.
    fn unindexed_rows(&self) -> usize {
        0
    }

    /// Captures the rows of the keys that `ids` returns, as a reader that another thread runs. Returns `None`
    /// if the operator does not support this. The reader should yield the rows in the order of their key
    /// groups.
    fn captured_reader(
        &mut self,
        state: usize,
        ids: &dyn Fn(&GroupTable) -> Vec<u32>,
        max_parallelism: u16,
    ) -> Option<ChunkReader<RecordBatch>> {
        let _ = (state, ids, max_parallelism);
        None
    }

    /// Like [`KeyedStorage::rows`], but leaves most of the work to another thread, if the operator can.
    /// Called only after the end of the input, since a later change would have to copy the state first.
    ///
    /// # Errors
    /// When a value cannot be read.
    fn deferred_rows(&self, state: usize, ids: &[u32]) -> OperatorResult<Option<DeferredColumns>> {
        let _ = (state, ids);
        Ok(None)
    }

    /// The journals of large keys, with all changes to the keys `ids`. Returns `None` if the operator has none.
    fn journals(&mut self, ids: &[u32]) -> Option<&mut dyn Journals> {
        let _ = ids;
        None
    }

    /// Puts the [added](KeyedStorage::add) rows in order. It is called once their keys have all their rows.
    ///
    /// # Errors
    /// When the rows are corrupt.
    fn settle(&mut self) -> OperatorResult<()> {
        Ok(())
    }

    /// Whether no added row waits for [`KeyedLogic::settle`]. Nothing is spilled while rows wait.
    fn is_settled(&self) -> bool {
        true
    }

    /// Whether [`KeyedStorage::compact`] must be repeated, even if it has freed no memory yet.
    fn is_compacting(&self) -> bool {
        false
    }

    /// Drops one state of these keys, because its TTL has expired. `state` is 0 if one TTL applies to all
    /// states.
    fn expire(&mut self, state: usize, ids: &[u32]) {
        let _ = state;
        self.forget(ids);
    }

    /// Asks the operator to store a write time with each entry (a row or a value) of a state that has a TTL.
    /// Returns whether the operator supports that. It is called before [`KeyedStorage::clear`] and
    /// [`KeyedStorage::states`].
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

    /// Whether a key has rows that still wait to be processed. The key's state does not expire while they
    /// wait, and processing them must renew its TTL. Such a key must be [pinned](KeyedLogic::is_bound) or
    /// have a [timer](KeyedLogic::due).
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
    /// of the state. Returns whether anything was spilled.
    ///
    /// # Errors
    /// When the spill file cannot be written.
    fn split(&mut self, budget: &WideKeyBudget<'_>) -> OperatorResult<bool> {
        let _ = budget;
        Ok(false)
    }

    /// The keys whose entries [`KeyedLogic::split`] has spilled, in any order and possibly repeated. These
    /// keys stay in the table, and [`KeyedStorage::rows`] exports only their in-memory entries.
    fn wide_keys(&self) -> Vec<u32> {
        Vec::new()
    }

    /// Exports the spilled entries of these wide keys, as additional rows of a state.
    ///
    /// # Errors
    /// When a key cannot be read.
    fn wide_rows(&self, state: usize, ids: &[u32]) -> OperatorResult<Vec<ChunkReader<RecordBatch>>> {
        let sources = self.wide_sources(state, ids)?;
        Ok(sources.into_iter().filter_map(|source| source.into_reader(ids)).collect())
    }

    /// The stores with the spilled entries of a state, and their decoders for these wide keys.
    ///
    /// # Errors
    /// When a key cannot be read.
    fn wide_sources(&self, state: usize, ids: &[u32]) -> OperatorResult<Vec<WideSource<'_>>> {
        let _ = (state, ids);
        Ok(Vec::new())
    }

    /// Returns restored entries to the stores of [`KeyedLogic::wide_sources`]. It precedes the import of
    /// their keys' in-memory rows.
    ///
    /// # Errors
    /// When the rows are corrupt, or the spill file cannot be written.
    fn add_chunks(&mut self, state: usize, chunks: RestoredChunks<'_>) -> OperatorResult<()> {
        self.add(state, chunks.rows)
    }

    /// The time of a key's next event-time timer. A spilled key is reloaded when the watermark reaches it.
    fn due(&self, id: u32) -> Timestamp {
        let _ = id;
        Timestamp::MAX
    }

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

    /// Passes the subtask's context to the operator. Called when the subtask starts, and when it is
    /// reassigned in a rescale.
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

    /// Emits any buffered results. Called at the end of the input.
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

/// Exports a state's rows for these keys, and for each row the index of its key in `ids`.
pub(super) fn rows_of(
    state: &impl KeyedLogic,
    state_index: usize,
    descriptor: &KeyedStateDescriptor,
    ids: &[u32],
) -> OperatorResult<(RecordBatch, Vec<u32>)> {
    let mut owners = Vec::with_capacity(ids.len());
    let columns = state.rows(state_index, ids, &mut owners)?;
    Ok((RecordBatch::try_new(descriptor.schema.clone(), columns)?, owners))
}
