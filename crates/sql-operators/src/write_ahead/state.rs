//! The pending repairs: the changes of each primary key that the sink has yet to receive. Release 0.2.0 stored
//! the changes that waited for their checkpoint in the same format.
//!
//! Invariant: a key has one change, or, if retractions are retained, any retractions and at most one new row.

use std::cmp::Reverse;
use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, Int64Array, RecordBatch};
use arrow::datatypes::{DataType, Field as ArrowField, Int8Type, Int64Type, Schema, SchemaRef};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::Output;
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_sql_expr::batch_size;
use streamkeeper_types::row_kind::{DELETE, UPDATE_BEFORE};

use super::spec::WriteAheadSpec;
use crate::calc::changelog_schema;
use crate::join::row_store::{NO_ROW, RowStore};
use crate::join::{key_types, placeholder_key_table};
use crate::keyed::{KeyedLogic, KeyedStateDescriptor, KeyedStorage, LastAccess};
use crate::keys::{GroupTable, NO_GROUP, key_columns};

const STATE_NAME: &str = "write-ahead-changes";
const SEQUENCE_COLUMN: &str = "$sequence";

/// The timer of every key, by which spilled keys are reloaded.
pub(super) const ALWAYS_DUE: Timestamp = 0;

/// Orders the changes of different keys. It is 0 for the changes from the undo log.
pub(super) type Sequence = i64;

#[derive(Clone, Copy, Default)]
struct Change {
    sequence: Sequence,
    /// The slot of the key's previous change, or [`NO_ROW`].
    previous: u32,
    is_retraction: bool,
}

/// The changes of each key, as a linked list from the newest to the oldest.
pub(super) struct PendingRepairs {
    pub(super) spec: WriteAheadSpec,
    /// The columns and the row kind.
    pub(super) schema: SchemaRef,
    table: GroupTable,
    rows: RowStore,
    /// The buffered changes, indexed by the slots of `rows`.
    changes: Vec<Change>,
    /// The slot of each key's newest change, or [`NO_ROW`].
    newest_slots: Vec<u32>,
    /// The keys to emit, in reverse order. Some may have been spilled or emitted since they were listed.
    ready_keys: Vec<u32>,
    /// Whether the input has overwritten a repair from the undo log since this flag was cleared.
    pub(super) is_replay_advancing: bool,
}

impl PendingRepairs {
    pub(super) fn new(spec: WriteAheadSpec) -> Self {
        let schema = changelog_schema(&spec.columns, true);
        Self {
            spec,
            table: placeholder_key_table(),
            rows: RowStore::new(&schema),
            schema,
            changes: Vec::new(),
            newest_slots: Vec::new(),
            ready_keys: Vec::new(),
            is_replay_advancing: false,
        }
    }

    /// The stored layout: the columns, the row kind and the sequence number. The fingerprint covers only the
    /// key, because a restore matches the other columns by name.
    pub(super) fn descriptor(&self) -> KeyedStateDescriptor {
        let mut fields = self.schema.fields().to_vec();
        fields.push(Arc::new(ArrowField::new(SEQUENCE_COLUMN, DataType::Int64, true)));
        KeyedStateDescriptor {
            name: STATE_NAME,
            fingerprint: format!("changes by ({})", self.spec.key_text()),
            keys: self.spec.primary_key.clone(),
            schema: Arc::new(Schema::new(fields)),
            layout: None,
        }
    }

    /// Emits and removes the changes of up to `max_keys` keys in memory. The keys are emitted in the order of
    /// their last changes, because a database's other unique constraints may depend on that order.
    pub(super) fn emit_next(
        &mut self,
        max_keys: usize,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        if self.ready_keys.is_empty() {
            let mut keys = self.table.ids();
            keys.sort_by_key(|key| Reverse(self.sequence(self.newest_slots[*key as usize])));
            self.ready_keys = keys;
        }

        let mut keys = self.ready_keys.split_off(self.ready_keys.len().saturating_sub(max_keys));
        keys.retain(|key| self.newest_slots[*key as usize] != NO_ROW);
        keys.reverse();
        self.emit(&keys, out)?;
        self.forget(&keys);
        Ok(())
    }

    fn emit(&self, keys: &[u32], out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        let mut slots = Vec::new();
        for key in keys {
            let first = slots.len();
            slots.extend(self.slots_of(*key));
            slots[first..].reverse();
        }

        let row_bytes = |row: usize| self.rows.row_bytes(slots[row]);
        for range in batch_size::ranges(slots.len(), self.rows.widest_row(), row_bytes) {
            out.emit(RecordBatch::try_new(Arc::clone(&self.schema), self.rows.gather(&slots[range])?)?)?;
        }
        Ok(())
    }

    /// The slots of a key's changes, newest first.
    fn slots_of(&self, key: u32) -> impl Iterator<Item = u32> {
        let present = |slot: u32| (slot != NO_ROW).then_some(slot);
        let newest = present(self.newest_slots[key as usize]);
        std::iter::successors(newest, move |slot| present(self.changes[*slot as usize].previous))
    }

    fn sequence(&self, slot: u32) -> Sequence {
        self.changes[slot as usize].sequence
    }

    /// Stores the changes in `batch` without linking them, and returns the key and the slot of each.
    fn store_changes(&mut self, batch: &RecordBatch) -> OperatorResult<Vec<(u32, u32)>> {
        let mut keys = Vec::new();
        self.table.intern(&key_columns(batch, &self.spec.primary_key)?, batch.num_rows(), &mut keys)?;
        self.newest_slots.resize(self.table.capacity().max(self.newest_slots.len()), NO_ROW);

        let kind_column = self.spec.columns.len();
        let columns = batch.columns()[..=kind_column].to_vec();
        let slots = self.rows.add(RecordBatch::try_new(Arc::clone(&self.schema), columns)?)?;
        self.changes.resize(self.rows.capacity(), Change::default());

        let kinds = batch.column(kind_column).as_primitive::<Int8Type>();
        for (slot, kind) in slots.iter().zip(kinds.values()) {
            self.changes[*slot as usize].is_retraction = matches!(*kind, UPDATE_BEFORE | DELETE);
        }
        Ok(keys.into_iter().zip(slots).collect())
    }

    /// Links the change in `slot` as the newest change of `key`, and drops a change that it supersedes.
    fn push(&mut self, key: u32, slot: u32, sequence: Sequence) {
        let newest = self.newest_slots[key as usize];
        if newest != NO_ROW && !(self.spec.retains_retractions && self.changes[newest as usize].is_retraction)
        {
            self.remove_newest(key);
        }

        let change = &mut self.changes[slot as usize];
        change.sequence = sequence;
        change.previous = std::mem::replace(&mut self.newest_slots[key as usize], slot);
    }

    fn remove_newest(&mut self, key: u32) {
        let slot = self.newest_slots[key as usize];
        self.newest_slots[key as usize] = self.changes[slot as usize].previous;
        self.rows.remove(slot);
    }
}

impl KeyedStorage for PendingRepairs {
    fn table(&self) -> &GroupTable {
        &self.table
    }

    fn table_mut(&mut self) -> &mut GroupTable {
        &mut self.table
    }

    fn states(&self) -> OperatorResult<Vec<KeyedStateDescriptor>> {
        Ok(vec![self.descriptor()])
    }

    fn clear(&mut self) -> OperatorResult<()> {
        self.table = GroupTable::new(&key_types(&self.spec.columns, &self.spec.primary_key))?;
        self.rows = RowStore::new(&self.schema);
        self.changes = Vec::new();
        self.newest_slots = Vec::new();
        self.ready_keys = Vec::new();
        Ok(())
    }

    fn key_columns(&self, _input: usize) -> &[usize] {
        &self.spec.primary_key
    }

    fn rows_kept(&self) -> usize {
        self.rows.len()
    }

    fn bytes(&self, extra_rows: usize) -> usize {
        self.table.bytes(extra_rows)
            + self.rows.memory_bytes()
            + vector_bytes(&self.changes, self.rows.len() + extra_rows)
            + vector_bytes(&self.newest_slots, self.table.capacity_with(extra_rows))
            + vector_bytes(&self.ready_keys, self.ready_keys.len())
    }

    fn rows(&self, _state: usize, ids: &[u32], owners: &mut Vec<u32>) -> OperatorResult<Vec<ArrayRef>> {
        let mut slots = Vec::with_capacity(ids.len());
        for (owner, key) in (0u32..).zip(ids) {
            let first = slots.len();
            slots.extend(self.slots_of(*key));
            slots[first..].reverse();
            owners.resize(slots.len(), owner);
        }

        let mut columns = self.rows.gather(&slots)?;
        columns.push(Arc::new(Int64Array::from_iter_values(slots.iter().map(|slot| self.sequence(*slot)))));
        Ok(columns)
    }

    fn add(&mut self, _state: usize, rows: RecordBatch) -> OperatorResult<()> {
        let sequences = rows.column(rows.num_columns() - 1).as_primitive::<Int64Type>();
        for ((key, slot), sequence) in self.store_changes(&rows)?.into_iter().zip(sequences.values()) {
            self.push(key, slot, *sequence);
        }
        Ok(())
    }

    fn forget(&mut self, ids: &[u32]) {
        for key in ids {
            while self.newest_slots[*key as usize] != NO_ROW {
                self.remove_newest(*key);
            }
        }
        self.table.remove_all(ids);
    }

    fn compact(&mut self) -> OperatorResult<()> {
        self.rows.compact()
    }

    fn renumber(&mut self, keys: &Renumbering) -> OperatorResult<()> {
        for key in 0..self.newest_slots.len() as u32 {
            while keys.get(key).is_none() && self.newest_slots[key as usize] != NO_ROW {
                self.remove_newest(key);
            }
        }
        keys.apply(&mut self.newest_slots);
        self.ready_keys = self.ready_keys.iter().filter_map(|key| keys.get(*key)).collect();
        Ok(())
    }
}

impl KeyedLogic for PendingRepairs {
    fn due(&self, _id: u32) -> Timestamp {
        ALWAYS_DUE
    }

    /// Removes the repairs of the keys that the batch changes.
    fn on_batch(
        &mut self,
        _input: usize,
        batch: RecordBatch,
        _last_access: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let mut keys = Vec::new();
        self.table.lookup(&key_columns(&batch, &self.spec.primary_key)?, batch.num_rows(), &mut keys)?;
        keys.retain(|key| *key != NO_GROUP);
        keys.sort_unstable();
        keys.dedup();
        self.is_replay_advancing |=
            keys.iter().any(|key| self.sequence(self.newest_slots[*key as usize]) == 0);

        if self.spec.retains_retractions {
            // The batch may not overwrite the rows that the sink has stored in other locations.
            self.emit(&keys, out)?;
        }
        self.forget(&keys);
        Ok(())
    }
}
