//! Assembles a changelog batch from rows of an input batch and stored rows.

use std::sync::Arc;

use arrow::array::{Int8Array, RecordBatch};
use arrow::datatypes::SchemaRef;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_sql_expr::gather::{gather_from, take_rows};

use super::join::row_store::RowStore;
pub(super) use crate::row_kinds::{is_retraction, split_kinds};

/// The location of a change's row.
#[derive(Debug, Clone, Copy)]
pub(super) enum RowLocation {
    /// The row is at this index of the input batch.
    Input(usize),
    /// The row is in this slot of the store.
    Stored(u32),
}

/// Changes whose rows have not been copied yet. Their slots must stay allocated until [`Self::into_batch`].
#[derive(Default)]
pub(super) struct ChangeBuffer {
    kinds: Vec<i8>,
    /// The source of each change's row: `(0, index in the input batch)` or `(1, index in slots)`.
    positions: Vec<(usize, usize)>,
    slots: Vec<u32>,
}

impl ChangeBuffer {
    pub(super) fn push(&mut self, kind: i8, location: RowLocation) {
        self.kinds.push(kind);
        match location {
            RowLocation::Input(row) => self.positions.push((0, row)),
            RowLocation::Stored(slot) => {
                self.positions.push((1, self.slots.len()));
                self.slots.push(slot);
            }
        }
    }

    /// Copies the rows. `schema` has the columns of `input`, and the row kind.
    pub(super) fn into_batch(
        self,
        schema: SchemaRef,
        input: &RecordBatch,
        store: &RowStore,
    ) -> OperatorResult<RecordBatch> {
        let mut columns = store.gather(&self.slots)?;
        if self.slots.is_empty() {
            let rows: Vec<u32> = self.positions.iter().map(|(_, row)| *row as u32).collect();
            columns = take_rows(input.columns(), &rows)?;
        } else if self.slots.len() < self.kinds.len() {
            for (stored, input) in columns.iter_mut().zip(input.columns()) {
                *stored = gather_from(&[input, stored], &self.positions)?;
            }
        }
        columns.push(Arc::new(Int8Array::from(self.kinds)));
        Ok(RecordBatch::try_new(schema, columns)?)
    }
}
