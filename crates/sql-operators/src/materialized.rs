//! Materializes a changelog: holds the rows that were inserted and not retracted.
//!
//! Invariants: the multiplicity of a row is its insertions minus its retractions, in whatever order they
//! arrive from upstream subtasks. Rows are ordered by first appearance, and an updated row keeps the position
//! of its previous version.

use std::collections::VecDeque;

use arrow::array::{AsArray, BooleanArray, RecordBatch};
use arrow::compute::filter_record_batch;
use arrow::datatypes::{Int8Type, SchemaRef};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_types::schema::{Field, to_arrow_schema};

use super::early_retractions::EarlyRetractions;
use super::join::keyed_rows::KeyedRows;
use super::join::row_store::CapturedChunk;
use crate::keyed::containers::Container;

/// The current rows of a changelog.
pub struct MaterializedChangelog {
    store: KeyedRows,
    schema: SchemaRef,
    /// The output position of each row, indexed by slot.
    positions: Vec<u64>,
    next_position: u64,
    /// The positions that UPDATE_BEFORE rows have vacated for their UPDATE_AFTER rows.
    vacant_positions: VecDeque<u64>,
    early_retractions: EarlyRetractions,
    row_count: usize,
}

impl MaterializedChangelog {
    /// Creates an empty table with these columns.
    ///
    /// # Errors
    /// When there are columns whose values cannot be compared.
    pub fn new(columns: &[Field]) -> OperatorResult<Self> {
        let mut store = KeyedRows::new("only", columns, &[], false, true, false);
        store.open()?;
        store.reserve_keys(1);

        // All columns are nullable, so that the client also sees NULLs that violate the source's schema.
        let nullable =
            |column: &Field| Field::new(&column.name, column.data_type.clone().with_nullable(true));
        let schema = to_arrow_schema(&columns.iter().map(nullable).collect::<Vec<_>>());
        Ok(Self {
            store,
            early_retractions: EarlyRetractions::new(&schema),
            schema,
            positions: Vec::new(),
            next_position: 0,
            vacant_positions: VecDeque::new(),
            row_count: 0,
        })
    }

    /// The number of rows.
    pub fn len(&self) -> usize {
        self.row_count
    }

    /// Whether there are no rows.
    pub fn is_empty(&self) -> bool {
        self.row_count == 0
    }

    /// The approximate memory of the rows and their index, in bytes.
    pub fn bytes(&self) -> usize {
        let position_bytes =
            (self.positions.capacity() + self.vacant_positions.capacity()) * size_of::<u64>();
        self.store.memory_bytes() + position_bytes + self.early_retractions.memory_bytes()
    }

    /// The retractions that arrived before the rows that they cancel, in batches of at most `batch_rows`.
    pub(crate) fn early_retractions(&self, batch_rows: usize) -> OperatorResult<Vec<RecordBatch>> {
        self.early_retractions.batches(batch_rows)
    }

    /// Applies a changelog batch. Without a row kind column, all rows are inserts.
    ///
    /// # Errors
    /// When the row store is full.
    pub fn apply(&mut self, batch: &RecordBatch) -> OperatorResult<()> {
        let width = self.schema.fields().len();
        let rows = RecordBatch::try_new(self.schema.clone(), batch.columns()[..width].to_vec())?;
        let content_hashes = self.store.content_hashes(&rows)?;
        let kinds = batch.columns().get(width).and_then(|kinds| kinds.as_primitive_opt::<Int8Type>());
        let kind = |row: usize| kinds.map_or(0, |kinds| kinds.value(row));
        let is_new = |row: usize| matches!(kind(row), 0 | 2);

        let added = match kinds {
            None => rows.clone(),
            Some(_) => {
                let added: BooleanArray = (0..rows.num_rows()).map(|row| Some(is_new(row))).collect();
                filter_record_batch(&rows, &added)?
            }
        };
        let mut slots = self.store.add(added)?.into_iter();
        self.positions.resize(self.store.rows.capacity(), 0);

        for (row, content) in content_hashes.into_iter().enumerate() {
            if matches!(kind(row), 0 | 3) {
                // Discard the vacated positions, because a filter has dropped their UPDATE_AFTER rows.
                self.vacant_positions.clear();
            }
            if !is_new(row) {
                match self.store.retract(0, content) {
                    None => self.early_retractions.add(content, row),
                    Some(slot) => {
                        self.row_count -= 1;
                        if kind(row) == 1 {
                            self.vacant_positions.push_back(self.positions[slot as usize]);
                        }
                    }
                }
                continue;
            }

            let Some(slot) = slots.next() else { break };
            if self.early_retractions.cancel(content) {
                self.store.rows.remove(slot);
                continue;
            }

            let position = if kind(row) == 2 { self.vacant_positions.pop_front() } else { None };
            self.positions[slot as usize] = position.unwrap_or_else(|| {
                self.next_position += 1;
                self.next_position
            });
            self.store.link(slot, 0, Some(content), 0);
            self.row_count += 1;
        }
        self.early_retractions.store_rows(&rows)
    }

    /// The slots of all rows in order, for [`MaterializedChangelog::gather`].
    pub fn in_order(&self) -> Vec<u32> {
        let mut slots: Vec<u32> = self.store.slots_of_key(0).collect();
        slots.sort_by_key(|slot| self.positions[*slot as usize]);
        slots
    }

    /// Captures all rows for a checkpoint. Their order is not preserved.
    pub(crate) fn capture(&self) -> Vec<CapturedChunk> {
        self.store.rows.capture(None)
    }

    /// The rows in these slots.
    ///
    /// # Errors
    /// When the rows exceed the maximum size of a batch.
    pub fn gather(&self, slots: &[u32]) -> OperatorResult<RecordBatch> {
        Ok(RecordBatch::try_new(self.schema.clone(), self.store.rows.gather(slots)?)?)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::{Int8Array, Int64Array, StringArray};
    use arrow::datatypes::Int64Type;
    use streamkeeper_types::schema::{DataType, TypeKind};

    use super::*;
    use crate::ROW_KIND;

    #[test]
    fn updated_row_retains_its_position_and_duplicates_are_counted() {
        let columns = [Field::new("k", DataType::string()), Field::new("n", TypeKind::BigInt.into())];
        let mut rows = MaterializedChangelog::new(&columns).unwrap();
        let mut apply = |changes: &[(i8, &str, i64)]| {
            let kinds = Int8Array::from_iter_values(changes.iter().map(|change| change.0));
            let keys = StringArray::from_iter_values(changes.iter().map(|change| change.1));
            let numbers = Int64Array::from_iter_values(changes.iter().map(|change| change.2));
            let columns: [(&str, arrow::array::ArrayRef); 3] =
                [("k", Arc::new(keys)), ("n", Arc::new(numbers)), (ROW_KIND, Arc::new(kinds))];
            rows.apply(&RecordBatch::try_from_iter(columns).unwrap()).unwrap();
        };

        apply(&[(0, "a", 1), (0, "b", 1), (0, "a", 1), (0, "c", 1), (1, "a", 1), (2, "a", 2)]);
        // The two halves of an update may arrive in different batches.
        apply(&[(3, "c", 1), (3, "e", 1), (1, "b", 1)]);
        // An insert from another subtask may arrive after its retraction.
        apply(&[(2, "b", 5), (0, "e", 1), (0, "d", 7)]);

        let result = rows.gather(&rows.in_order()).unwrap();
        let keys: Vec<_> = result.column(0).as_string::<i32>().iter().flatten().collect();
        assert_eq!(keys, ["a", "b", "a", "d"]);
        assert_eq!(result.column(1).as_primitive::<Int64Type>().values(), &[1, 5, 2, 7]);
        assert_eq!(rows.len(), 4);
    }
}
