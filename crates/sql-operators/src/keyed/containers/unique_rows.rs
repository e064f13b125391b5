//! The container for one row per key.

use arrow::array::{ArrayRef, RecordBatch};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_types::schema::{Field, to_arrow_schema};

use super::Container;
use crate::join::row_store::{CapturedChunk, NO_ROW, RowStore};
use crate::keyed::KeyedStateDescriptor;

/// One row per key. A key can lack its row only while a batch is processed.
pub(crate) struct UniqueRows {
    name: &'static str,
    pub(crate) columns: Vec<Field>,
    pub(crate) keys: Vec<usize>,
    pub(crate) rows: RowStore,
    /// The slot of each key's row, or [`NO_ROW`].
    pub(crate) slots: Vec<u32>,
}

impl UniqueRows {
    pub(crate) fn new(name: &'static str, columns: Vec<Field>, keys: Vec<usize>) -> Self {
        let rows = RowStore::new(&to_arrow_schema(&columns));
        Self { name, columns, keys, rows, slots: Vec::new() }
    }

    /// Spreads compaction over time; see [`RowStore::with_short_pauses`].
    pub(crate) fn with_short_pauses(self) -> Self {
        Self { rows: self.rows.with_short_pauses(), ..self }
    }
}

impl Container for UniqueRows {
    fn descriptor(&self) -> KeyedStateDescriptor {
        KeyedStateDescriptor::for_rows(self.name, &self.columns, &self.keys)
    }

    fn columns_and_keys(&self) -> (&[Field], &[usize]) {
        (&self.columns, &self.keys)
    }

    fn store(&self) -> &RowStore {
        &self.rows
    }

    fn store_mut(&mut self) -> &mut RowStore {
        &mut self.rows
    }

    fn bytes(&self, key_capacity: usize) -> usize {
        vector_bytes(&self.slots, key_capacity) + self.rows.memory_bytes()
    }

    fn reserve_keys(&mut self, capacity: usize) {
        self.slots.resize(capacity.max(self.slots.len()), NO_ROW);
    }

    fn export(&self, keys: &[u32], owners: &mut Vec<u32>) -> OperatorResult<Vec<ArrayRef>> {
        owners.extend(0..keys.len() as u32);
        let slots: Vec<u32> = keys.iter().map(|key| self.slots[*key as usize]).collect();
        self.rows.export(&slots, None)
    }

    fn capture(&self) -> Vec<CapturedChunk> {
        self.rows.capture(None)
    }

    fn import(&mut self, keys: &[u32], rows: RecordBatch) -> OperatorResult<()> {
        for (key, slot) in keys.iter().zip(self.rows.add(rows)?) {
            self.slots[*key as usize] = slot;
        }
        Ok(())
    }

    fn clear(&mut self) -> OperatorResult<()> {
        self.rows.clear(&to_arrow_schema(&self.columns));
        self.slots = Vec::new();
        Ok(())
    }

    fn clear_key(&mut self, key: u32) {
        self.rows.remove(std::mem::replace(&mut self.slots[key as usize], NO_ROW));
    }

    fn renumber(&mut self, keys: &Renumbering) -> OperatorResult<()> {
        keys.apply(&mut self.slots);
        self.rows.retain_slots(self.slots.iter_mut()).map(drop)
    }
}
