//! Containers store the rows of keyed operators, and convert them to and from their stored form.
//!
//! An operator has a [`GroupTable`] and one [`Container`] per state, and names them in [`ContainerStorage`]:
//!
//! - [`UniqueRows`]: one row per key
//! - [`KeyedRows`](crate::join::keyed_rows::KeyedRows): a list of rows per key, indexed for retractions
//!
//! An operator that orders rows itself lists their slots, and its row store [exports](listed_rows) them.

mod listed_rows;
mod storage;
mod unique_rows;

use arrow::array::{ArrayRef, RecordBatch};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_types::schema::Field;

pub(crate) use self::listed_rows::list_by_key;
pub(crate) use self::storage::ContainerStorage;
pub(crate) use self::unique_rows::UniqueRows;
use super::KeyedStateDescriptor;
use crate::join::key_types;
use crate::join::row_store::{CapturedChunk, RowStore};
use crate::keys::{GroupTable, key_columns};

/// The rows of one state, indexed by the ids of the operator's [`GroupTable`].
///
/// Invariant: importing the exported or captured rows of a key recreates its state.
pub(crate) trait Container {
    fn descriptor(&self) -> KeyedStateDescriptor;

    /// The columns of the rows, and the indices of the key columns among them.
    fn columns_and_keys(&self) -> (&[Field], &[usize]);

    fn store(&self) -> &RowStore;

    fn store_mut(&mut self) -> &mut RowStore;

    /// Estimates the memory of the rows and their indexes, with room for `key_capacity` keys.
    fn bytes(&self, key_capacity: usize) -> usize;

    /// Makes room for keys below `capacity`.
    fn reserve_keys(&mut self, capacity: usize);

    /// Exports the rows of these keys in the stored schema. `owners` receives each row's index in `keys`.
    fn export(&self, keys: &[u32], owners: &mut Vec<u32>) -> OperatorResult<Vec<ArrayRef>>;

    /// Captures all rows in the stored schema, without copying them.
    fn capture(&self) -> Vec<CapturedChunk>;

    /// Adds rows in the stored schema. `keys` has the key id of each row.
    fn import(&mut self, keys: &[u32], rows: RecordBatch) -> OperatorResult<()>;

    /// Removes all rows, and frees their memory.
    fn clear(&mut self) -> OperatorResult<()>;

    /// Removes all rows of a key.
    fn clear_key(&mut self, key: u32);

    /// Moves the rows of the remaining keys to their new ids, and drops the others.
    fn renumber(&mut self, keys: &Renumbering) -> OperatorResult<()>;
}

/// The containers that share a key table: a single one for all inputs, or one per input of a join.
pub(crate) trait Containers {
    type Item: Container;

    /// The containers, in the order of their states.
    fn all(&self) -> &[Self::Item];

    fn all_mut(&mut self) -> &mut [Self::Item];

    /// The indices of an input's key columns.
    fn input_keys(&self, input: usize) -> &[usize] {
        match self.all() {
            [only] => only.columns_and_keys().1,
            all => all[input].columns_and_keys().1,
        }
    }

    /// Returns the key id of each row of an input, and makes room for new keys in all containers.
    fn intern_keys(
        &mut self,
        table: &mut GroupTable,
        input: usize,
        rows: &RecordBatch,
    ) -> OperatorResult<Vec<u32>> {
        let mut keys = Vec::new();
        table.intern(&key_columns(rows, self.input_keys(input))?, rows.num_rows(), &mut keys)?;
        for container in self.all_mut() {
            container.reserve_keys(table.capacity());
        }
        Ok(keys)
    }

    /// Adds stored rows to a state, and their keys to the table.
    fn import_rows(&mut self, table: &mut GroupTable, state: usize, rows: RecordBatch) -> OperatorResult<()> {
        let keys = self.intern_keys(table, state, &rows)?;
        self.all_mut()[state].import(&keys, rows)
    }

    /// Removes these keys and their rows.
    fn remove_keys(&mut self, table: &mut GroupTable, keys: &[u32]) {
        for container in self.all_mut() {
            keys.iter().for_each(|key| container.clear_key(*key));
        }
        table.remove_all(keys);
    }

    /// Removes all keys and rows, and frees their memory.
    fn reset(&mut self, table: &mut GroupTable) -> OperatorResult<()> {
        let (columns, keys) = self.all()[0].columns_and_keys();
        *table = GroupTable::new(&key_types(columns, keys))?;
        self.all_mut().iter_mut().try_for_each(Container::clear)
    }

    /// Estimates the memory of the table and the containers after `extra_keys` new keys are added.
    fn total_bytes(&self, table: &GroupTable, extra_keys: usize) -> usize {
        let key_capacity = table.capacity_with(extra_keys);
        let row_bytes: usize = self.all().iter().map(|container| container.bytes(key_capacity)).sum();
        table.bytes(extra_keys) + row_bytes
    }
}

impl<C: Container> Containers for C {
    type Item = C;

    fn all(&self) -> &[C] {
        std::slice::from_ref(self)
    }

    fn all_mut(&mut self) -> &mut [C] {
        std::slice::from_mut(self)
    }
}

impl<C: Container> Containers for [C; 2] {
    type Item = C;

    fn all(&self) -> &[C] {
        self
    }

    fn all_mut(&mut self) -> &mut [C] {
        self
    }
}
