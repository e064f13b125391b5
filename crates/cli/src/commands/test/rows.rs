//! The current rows of a table or view, and the changes between two such states.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, RecordBatch};
use arrow::datatypes::Int8Type;
use streamkeeper_types::row_kind::{DELETE, INSERT, ROW_KIND_COLUMN, UPDATE_AFTER, UPDATE_BEFORE};
use streamkeeper_types::schema::Field;

use super::grid::Cell;
use super::values;

/// A row's values, each in an array of its own, and their text.
#[derive(Debug)]
pub(super) struct Row {
    pub(super) values: Vec<ArrayRef>,
    pub(super) cells: Vec<Cell>,
}

impl Row {
    pub(super) fn new(values: Vec<ArrayRef>, columns: &[Field]) -> Result<Arc<Self>, String> {
        let cells =
            values.iter().zip(columns).map(|(value, column)| values::format(value, &column.data_type));
        let cells = cells.collect::<Result<_, _>>()?;
        Ok(Arc::new(Self { values, cells }))
    }
}

/// The changes that a source emits in one batch, each with its row kind.
pub(super) type Changes = Vec<(i8, Arc<Row>)>;

/// The rows of a table. With a key, a row replaces the previous one. Without one, equal rows are counted.
#[derive(Debug, Clone, Default)]
pub(super) struct Rows {
    key: Vec<usize>,
    by_identity: BTreeMap<Vec<Cell>, (Arc<Row>, usize)>,
}

impl Rows {
    pub(super) fn new(key: Vec<usize>) -> Self {
        Self { key, by_identity: BTreeMap::new() }
    }

    fn identity(&self, row: &Row) -> Vec<Cell> {
        if self.key.is_empty() {
            return row.cells.clone();
        }
        self.key.iter().map(|column| row.cells[*column].clone()).collect()
    }

    /// The stored row with the key of `row`.
    pub(super) fn get(&self, row: &Row) -> Option<Arc<Row>> {
        self.by_identity.get(&self.identity(row)).map(|(stored, _)| stored.clone())
    }

    pub(super) fn add(&mut self, row: Arc<Row>) {
        let identity = self.identity(&row);
        let duplicates = self.by_identity.get(&identity).filter(|_| self.key.is_empty());
        let count = 1 + duplicates.map_or(0, |(_, count)| *count);
        self.by_identity.insert(identity, (row, count));
    }

    /// Removes the row with the key of `row`, and returns it.
    pub(super) fn remove(&mut self, row: &Row) -> Option<Arc<Row>> {
        let identity = self.identity(row);
        let (stored, count) = self.by_identity.remove(&identity)?;
        if count > 1 {
            self.by_identity.insert(identity, (stored.clone(), count - 1));
        }
        Some(stored)
    }

    /// Applies a batch of `columns`, which may be followed by the row kind.
    pub(super) fn apply(&mut self, batch: &RecordBatch, columns: &[Field]) -> Result<(), String> {
        let kinds =
            batch.column_by_name(ROW_KIND_COLUMN).and_then(|kinds| kinds.as_primitive_opt::<Int8Type>());
        for index in 0..batch.num_rows() {
            let values = batch.columns().iter().take(columns.len()).map(|column| column.slice(index, 1));
            let row = Row::new(values.collect(), columns)?;
            match kinds.map_or(INSERT, |kinds| kinds.value(index)) {
                INSERT | UPDATE_AFTER => self.add(row),
                // A keyed sink ignores the deletion of an unknown key.
                _ if self.remove(&row).is_some() || !self.key.is_empty() => {}
                _ => return Err(format!("the retracted row {:?} was never inserted", row.cells)),
            }
        }
        Ok(())
    }

    /// The rows, with their duplicates.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<Row>> {
        self.by_identity.values().flat_map(|(row, count)| std::iter::repeat_n(row, *count))
    }

    /// The net changes that turn `earlier` into these rows.
    pub(super) fn changes_since(&self, earlier: &Self) -> Changes {
        let mut changes = Vec::new();
        for (identity, (row, count)) in &earlier.by_identity {
            let remaining = self.by_identity.get(identity).map_or(0, |(_, count)| *count);
            changes.extend((remaining..*count).map(|_| (DELETE, row.clone())));
        }
        for (identity, (row, count)) in &self.by_identity {
            match earlier.by_identity.get(identity) {
                Some((old, _)) if old.cells != row.cells => {
                    changes.extend([(UPDATE_BEFORE, old.clone()), (UPDATE_AFTER, row.clone())]);
                }
                old => changes
                    .extend((old.map_or(0, |(_, count)| *count)..*count).map(|_| (INSERT, row.clone()))),
            }
        }
        changes
    }
}
