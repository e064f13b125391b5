//! A set of a table's keys, for finding duplicate keys among the rows of a statement.

use arrow::array::{Array, ArrayRef, BooleanArray, RecordBatch};
use arrow::buffer::BooleanBuffer;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_sql_expr::shape::Shape;

use crate::join::key_types;
use crate::keys::{GroupTable, NO_GROUP, key_columns};

/// Whether each key is free of NULLs. Any other key conflicts with no row, and references none.
pub fn complete_keys(keys: &[ArrayRef]) -> BooleanBuffer {
    let all = BooleanBuffer::new_set(keys.first().map_or(0, Array::len));
    keys.iter().filter_map(Array::logical_nulls).fold(all, |complete, nulls| &complete & nulls.inner())
}

pub struct KeySet {
    columns: Vec<usize>,
    /// Maps keys to ids. No key is ever removed, so the ids are dense.
    pub(super) index: GroupTable,
}

impl KeySet {
    pub(super) fn new(shape: &Shape) -> OperatorResult<Self> {
        Self::of_columns(shape, &shape.key)
    }

    /// An empty set of the values of some columns.
    ///
    /// # Errors
    /// When a column has a type that cannot be compared.
    pub fn of_columns(shape: &Shape, columns: &[usize]) -> OperatorResult<Self> {
        Ok(Self { columns: columns.to_vec(), index: GroupTable::new(&key_types(&shape.columns, columns))? })
    }

    /// The id of each key, or `None` if the set lacks the key or the key has a NULL.
    pub(super) fn ids_of(&self, keys: &[ArrayRef]) -> OperatorResult<Vec<Option<usize>>> {
        let is_complete = complete_keys(keys);
        let mut ids = Vec::new();
        self.index.lookup(keys, is_complete.len(), &mut ids)?;

        let found = ids.into_iter().zip(&is_complete);
        Ok(found.map(|(id, is_complete)| (is_complete && id != NO_GROUP).then_some(id as usize)).collect())
    }

    /// Adds the keys of rows that have the table's columns, and returns their ids.
    pub(super) fn intern(&mut self, rows: &RecordBatch) -> OperatorResult<Vec<u32>> {
        let mut ids = Vec::new();
        self.index.intern(&key_columns(rows, &self.columns)?, rows.num_rows(), &mut ids)?;
        Ok(ids)
    }

    /// Adds the keys of rows, and returns for each row whether it is the first with its key. A key with a NULL
    /// always is.
    ///
    /// # Errors
    /// When the rows do not have the table's columns.
    pub fn add(&mut self, rows: &RecordBatch) -> OperatorResult<BooleanArray> {
        let previous_len = self.index.len();
        let ids = self.intern(rows)?;

        let mut is_seen = vec![false; self.index.len() - previous_len];
        let is_first = |id: &u32| match (*id as usize).checked_sub(previous_len) {
            Some(new) => Some(!std::mem::replace(&mut is_seen[new], true)),
            None => Some(false),
        };
        let is_first: BooleanArray = ids.iter().map(is_first).collect();
        let has_null = !&complete_keys(&key_columns(rows, &self.columns)?);
        Ok((is_first.values() | &has_null).into())
    }
}

/// The number of rows with each value of some columns.
pub(super) struct KeyCounts {
    keys: KeySet,
    counts: Vec<i64>,
}

impl KeyCounts {
    pub(super) fn new(shape: &Shape, columns: &[usize]) -> OperatorResult<Self> {
        Ok(Self { keys: KeySet::of_columns(shape, columns)?, counts: Vec::new() })
    }

    /// Adds `change` to the count of each row's key.
    pub(super) fn update(&mut self, rows: &RecordBatch, change: i64) -> OperatorResult<()> {
        let ids = self.keys.intern(rows)?;
        self.counts.resize(self.keys.index.len(), 0);
        ids.into_iter().for_each(|id| self.counts[id as usize] += change);
        Ok(())
    }

    pub(super) fn contains(&self, keys: &[ArrayRef]) -> OperatorResult<BooleanBuffer> {
        Ok(self.keys.ids_of(keys)?.into_iter().map(|id| id.is_some_and(|id| self.counts[id] > 0)).collect())
    }
}
