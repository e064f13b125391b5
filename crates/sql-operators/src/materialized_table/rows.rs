//! The state of a materialized table: one row per key, with its multiplicity and the epoch in which it was
//! written. An epoch is the period between two barriers.
//!
//! Invariant: restored rows belong to earlier epochs than all new ones. Imported rows get epoch 0. Adopted runs
//! retain their epochs, so the numbering continues from the checkpoint's [summary](super::summary).

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, Int32Array, Int64Array, RecordBatch, UInt32Array};
use arrow::compute::{concat_batches, take, take_record_batch};
use arrow::datatypes::{Int32Type, Int64Type, SchemaRef};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::backend::store::ChunkReader;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::snapshot::state::SnapshotFn;
use streamkeeper_types::schema::{Field, TypeKind, to_arrow_schema};

use super::summary::Summary;
use crate::join::placeholder_key_table;
use crate::join::row_store::{CapturedChunk, NO_ROW};
use crate::keyed::containers::{Container, ContainerStorage, Containers, UniqueRows};
use crate::keyed::{KeyedLogic, KeyedOperator, LastAccess};
use crate::keys::{GroupTable, NO_GROUP, key_columns};

const ROWS_STATE: &str = "table-rows";

/// The number of a period between two barriers, starting at 1.
pub(super) type Epoch = i32;

/// A restore from a later epoch rewrites the rows and starts the numbering again, long before it overflows.
const MAX_CONTINUED_EPOCH: Epoch = 1 << 28;

/// Appends the count column, which holds each row's multiplicity.
pub(super) fn with_count_column(columns: &[Field]) -> Vec<Field> {
    columns.iter().cloned().chain([Field::new("$count", TypeKind::BigInt.into())]).collect()
}

/// The last two columns of stored rows: their counts and their epochs.
pub(super) fn counts_and_epochs(rows: &RecordBatch) -> (&Int64Array, &Int32Array) {
    let epochs = rows.num_columns() - 1;
    (rows.column(epochs - 1).as_primitive(), rows.column(epochs).as_primitive())
}

/// The replaced rows and the keys that a batch wrote for the first time in this epoch.
pub(super) struct EpochChanges {
    /// The previous rows of the keys, in stored form.
    pub(super) replaced: RecordBatch,
    pub(super) keys: RecordBatch,
}

/// All rows that a batch has removed and added, in stored form. An update is both.
pub(super) struct RowChanges {
    pub(super) removed: RecordBatch,
    pub(super) added: RecordBatch,
}

/// The rows of a table, updated by batches of rows with [counts](with_count_column). A count of 0 means that
/// the row is absent.
pub(super) struct TableRows {
    /// The stored columns, including count and epoch.
    schema: SchemaRef,
    /// Whether an incoming count is added to the stored count instead of replacing it.
    accumulates_counts: bool,
    key_groups: Range<u16>,
    table: GroupTable,
    stored: UniqueRows,
    /// The current epoch, which is 0 during a restore.
    pub(super) epoch: Epoch,
    /// The sum of all counts.
    pub(super) total_count: i64,
    /// The net number of retractions in this epoch whose rows have not arrived, which make counts negative.
    pub(super) unmatched_retractions: i64,
    /// The changes that the last batch made.
    pub(super) last_batch_changes: Option<EpochChanges>,
    /// Whether each batch sets `last_batch_rows`, which only indexes need.
    pub(super) tracks_rows: bool,
    pub(super) last_batch_rows: Option<RowChanges>,
}

/// A point-in-time snapshot of all rows.
pub(crate) struct Snapshot {
    pub(crate) in_memory: Vec<CapturedChunk>,
    pub(crate) on_disk: Option<ChunkReader<RecordBatch>>,
}

impl Snapshot {
    /// Reads the given columns of all rows.
    pub(crate) fn read(
        self,
        columns: &[usize],
        each: &mut dyn FnMut(RecordBatch) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        self.in_memory.into_iter().try_for_each(|rows| each(rows.project(columns)?.into_batch()?))?;
        self.on_disk.map_or(Ok(()), |parts| parts(&mut |rows| each(rows.project(columns)?)))
    }
}

impl KeyedOperator<TableRows> {
    /// Opens a subtask's rows, restoring them from its state.
    pub(super) fn open_and_restore(
        columns: &[Field],
        key: Vec<usize>,
        accumulates_counts: bool,
        context: &OperatorContext,
    ) -> OperatorResult<Self> {
        let mut columns = with_count_column(columns);
        columns.push(Field::new("$epoch", TypeKind::Int.into()));
        let schema = to_arrow_schema(&columns);
        let width = columns.len() - 2;
        let mut rows = Self::from_logic(TableRows {
            schema,
            accumulates_counts,
            key_groups: context.key_groups.clone(),
            table: placeholder_key_table(),
            stored: UniqueRows::new(ROWS_STATE, columns, key).with_short_pauses(),
            epoch: 0,
            total_count: 0,
            unmatched_retractions: 0,
            last_batch_changes: None,
            tracks_rows: false,
            last_batch_rows: None,
        });

        let summary = Summary::read(context)?;
        rows.rewrites_restored_runs = summary.epoch > MAX_CONTINUED_EPOCH;
        rows.open(context)?;

        rows.tiers.state.epoch = if rows.rewrites_restored_runs { 1 } else { summary.epoch + 1 };
        rows.tiers.state.total_count = match summary.total_count {
            Some(total) => total,
            None => rows.sum_counts(width)?,
        };
        Ok(rows)
    }

    fn sum_counts(&self, count_column: usize) -> OperatorResult<i64> {
        let mut total = 0;
        self.snapshot_rows()?.read(&[count_column], &mut |counts| {
            total += counts.column(0).as_primitive::<Int64Type>().values().iter().sum::<i64>();
            Ok(())
        })?;
        Ok(total)
    }

    /// Captures the rows for a checkpoint, with the summary that a restore of runs needs.
    pub(super) fn snapshot_with_summary(
        &mut self,
        checkpoint: CheckpointId,
    ) -> OperatorResult<Option<SnapshotFn>> {
        let write_rows = self.snapshot(checkpoint)?;
        if !self.uses_runs {
            return Ok(write_rows);
        }

        let TableRows { epoch, total_count, .. } = self.tiers.state;
        let key_groups = self.tiers.state.key_groups.clone();
        Ok(Some(Box::new(move |writer| {
            Summary::write(writer, key_groups, epoch, total_count);
            write_rows.map_or(Ok(()), |write| write(writer))
        })))
    }

    /// Slices a batch, so that each slice fits in memory together with the stored rows of its keys.
    pub(super) fn split(&self, batch: RecordBatch) -> OperatorResult<Vec<RecordBatch>> {
        let keys = || key_columns(&batch, &self.tiers.state.stored.keys);
        let Some(pieces) = self.tiers.pieces_of(&batch, keys)? else { return Ok(vec![batch]) };
        Ok(pieces.into_iter().map(|rows| batch.slice(rows.start, rows.len())).collect())
    }

    /// Like [`Self::find`], for more keys than may fit in memory.
    pub(super) fn find_in_pieces(&mut self, keys: &RecordBatch) -> OperatorResult<RecordBatch> {
        let Some(pieces) = self.tiers.pieces_of(keys, || Ok(keys.columns().to_vec()))? else {
            return self.find(keys.columns(), keys.num_rows());
        };

        let mut found = Vec::new();
        for rows in pieces {
            found.push(self.find(keys.slice(rows.start, rows.len()).columns(), rows.len())?);
        }
        Ok(concat_batches(&self.tiers.state.schema, &found)?)
    }

    /// Returns the stored row of each key, or NULLs if it has none.
    pub(super) fn find(&mut self, keys: &[ArrayRef], count: usize) -> OperatorResult<RecordBatch> {
        self.tiers.reload_for_lookup(keys, count)?;
        let rows = &self.tiers.state;
        let mut ids = Vec::new();
        rows.table.lookup(keys, count, &mut ids)?;
        let slot = |id: u32| if id == NO_GROUP { NO_ROW } else { rows.stored.slots[id as usize] };
        rows.gather(&ids.into_iter().map(slot).collect::<Vec<_>>())
    }

    /// Whether a single key has an entry, which may mark it as deleted.
    pub(super) fn has_entry(&mut self, key: &[ArrayRef]) -> OperatorResult<bool> {
        self.tiers.reload_for_lookup(key, 1)?;
        let mut ids = Vec::new();
        self.tiers.state.table.lookup(key, 1, &mut ids)?;
        Ok(ids != [NO_GROUP])
    }

    /// Takes a snapshot of all rows, without copying them.
    pub(super) fn snapshot_rows(&self) -> OperatorResult<Snapshot> {
        Ok(Snapshot {
            in_memory: self.tiers.state.stored.capture(),
            on_disk: self.tiers.spilled_rows_reader()?,
        })
    }

    /// The size of the rows in memory and on disk.
    pub(super) fn total_bytes(&self) -> u64 {
        self.tiers.state.bytes(0) as u64 + self.tiers.spilled_bytes()
    }
}

impl TableRows {
    fn gather(&self, slots: &[u32]) -> OperatorResult<RecordBatch> {
        Ok(RecordBatch::try_new(self.schema.clone(), self.stored.rows.gather(slots)?)?)
    }

    /// Converts rows with counts to stored form, by appending the current epoch.
    fn with_epoch(&self, mut columns: Vec<ArrayRef>) -> OperatorResult<RecordBatch> {
        columns.push(Arc::new(Int32Array::from_value(self.epoch, columns[0].len())));
        Ok(RecordBatch::try_new(self.schema.clone(), columns)?)
    }

    /// For each key in a batch: its id, its last row, and its new count or count increment.
    fn last_rows(&self, ids: &[u32], counts: &[i64]) -> Vec<(u32, u32, i64)> {
        let mut positions =
            hashbrown::HashMap::with_capacity_and_hasher(ids.len(), foldhash::fast::RandomState::default());
        let mut keys: Vec<(u32, u32, i64)> = Vec::with_capacity(ids.len());
        for ((row, id), count) in (0..).zip(ids).zip(counts) {
            let at = *positions.entry(*id).or_insert_with(|| {
                keys.push((*id, row, 0));
                keys.len() - 1
            });
            keys[at] = (*id, row, if self.accumulates_counts { keys[at].2 + count } else { *count });
        }
        keys
    }
}

impl ContainerStorage for TableRows {
    type Containers = UniqueRows;

    fn storage(&self) -> (&GroupTable, &Self::Containers) {
        (&self.table, &self.stored)
    }

    fn storage_mut(&mut self) -> (&mut GroupTable, &mut Self::Containers) {
        (&mut self.table, &mut self.stored)
    }

    fn add(&mut self, _state: usize, mut rows: RecordBatch) -> OperatorResult<()> {
        if self.epoch == 0 {
            rows = self.with_epoch(rows.columns()[..rows.num_columns() - 1].to_vec())?;
        }
        self.stored.import_rows(&mut self.table, 0, rows)
    }
}

impl KeyedLogic for TableRows {
    fn on_batch(
        &mut self,
        _input: usize,
        batch: RecordBatch,
        last_access: &mut LastAccess,
        _out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let width = self.stored.columns.len() - 2;
        let ids = self.stored.intern_keys(&mut self.table, 0, &batch)?;
        last_access.touch(0, &ids);
        let keys = self.last_rows(&ids, batch.column(width).as_primitive::<Int64Type>().values());

        let old_slots: Vec<u32> = keys.iter().map(|(id, ..)| self.stored.slots[*id as usize]).collect();
        let counts = self.stored.rows.column(width, &old_slots)?;
        let epochs = self.stored.rows.column(width + 1, &old_slots)?;
        let counts = counts.as_primitive::<Int64Type>();
        let epochs = epochs.as_primitive::<Int32Type>();

        let mut replaced = Vec::new();
        let mut first_writes = Vec::new();
        let mut new_rows = Vec::new();
        for (at, (id, row, count)) in keys.iter().enumerate() {
            let is_stored = old_slots[at] != NO_ROW;
            let before = if is_stored { counts.value(at) } else { 0 };
            let count = if self.accumulates_counts { before + count } else { *count };
            self.total_count += count - before;
            self.unmatched_retractions += before.min(0) - count.min(0);
            if !is_stored || epochs.value(at) < self.epoch {
                first_writes.push(*row);
                replaced.extend(is_stored.then_some(old_slots[at]));
            }
            new_rows.extend((count != 0).then_some((*id, *row, count)));
        }

        // The history needs each key, and the row that it replaces, only at its first write in an epoch.
        let first_writes =
            take_record_batch(&batch.project(&self.stored.keys)?, &UInt32Array::from(first_writes))?;
        self.last_batch_changes =
            Some(EpochChanges { replaced: self.gather(&replaced)?, keys: first_writes });

        let stored_slots = || Vec::from_iter(old_slots.iter().copied().filter(|slot| *slot != NO_ROW));
        let removed = self.tracks_rows.then(|| self.gather(&stored_slots())).transpose()?;
        for ((id, ..), slot) in keys.iter().zip(old_slots).filter(|(_, slot)| *slot != NO_ROW) {
            self.stored.rows.remove(slot);
            self.stored.slots[*id as usize] = NO_ROW;
        }

        // Copy even if all rows are retained: the batch may be a slice of a much larger one.
        let taken = UInt32Array::from_iter_values(new_rows.iter().map(|(_, row, _)| *row));
        let columns = batch.columns()[..width].iter().map(|column| take(column, &taken, None));
        let mut columns = columns.collect::<Result<Vec<_>, _>>()?;
        columns.push(Arc::new(Int64Array::from_iter_values(new_rows.iter().map(|(.., count)| *count))));
        let added = self.with_epoch(columns)?;
        self.last_batch_rows = removed.map(|removed| RowChanges { removed, added: added.clone() });
        let slots = self.stored.rows.add(added)?;
        new_rows.iter().zip(slots).for_each(|((id, ..), slot)| self.stored.slots[*id as usize] = slot);

        keys.iter()
            .filter(|(id, ..)| self.stored.slots[*id as usize] == NO_ROW)
            .for_each(|(id, ..)| self.table.remove(*id));
        Ok(())
    }
}
