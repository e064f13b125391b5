//! Implements [`KeyedStorage`] for the operators whose rows are in containers.

use arrow::array::{ArrayRef, RecordBatch};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::renumbering::Renumbering;

use super::{Container, Containers};
use crate::join::row_store::CapturedChunk;
use crate::keyed::{KeyedStateDescriptor, KeyedStorage};
use crate::keys::GroupTable;

/// The state of an operator that consists of a key table and containers.
///
/// The provided methods are those of [`KeyedStorage`]. An operator with further data per key overrides the
/// ones that this data affects.
pub(crate) trait ContainerStorage {
    type Containers: Containers;

    fn storage(&self) -> (&GroupTable, &Self::Containers);

    fn storage_mut(&mut self) -> (&mut GroupTable, &mut Self::Containers);

    fn clear(&mut self) -> OperatorResult<()> {
        let (table, containers) = self.storage_mut();
        containers.reset(table)
    }

    fn bytes(&self, extra_keys: usize) -> usize {
        let (table, containers) = self.storage();
        containers.total_bytes(table, extra_keys)
    }

    fn rows(&self, state: usize, ids: &[u32], owners: &mut Vec<u32>) -> OperatorResult<Vec<ArrayRef>> {
        let (_, containers) = self.storage();
        containers.all()[state].export(ids, owners)
    }

    fn captured(&self, state: usize) -> Option<Vec<CapturedChunk>> {
        let (_, containers) = self.storage();
        Some(containers.all()[state].capture())
    }

    fn add(&mut self, state: usize, rows: RecordBatch) -> OperatorResult<()> {
        let (table, containers) = self.storage_mut();
        containers.import_rows(table, state, rows)
    }

    fn forget(&mut self, ids: &[u32]) {
        let (table, containers) = self.storage_mut();
        containers.remove_keys(table, ids);
    }

    fn renumber(&mut self, keys: &Renumbering) -> OperatorResult<()> {
        let (_, containers) = self.storage_mut();
        containers.all_mut().iter_mut().try_for_each(|container| container.renumber(keys))
    }
}

impl<S: ContainerStorage> KeyedStorage for S {
    fn states(&self) -> OperatorResult<Vec<KeyedStateDescriptor>> {
        let (_, containers) = self.storage();
        Ok(containers.all().iter().map(Container::descriptor).collect())
    }

    fn table(&self) -> &GroupTable {
        self.storage().0
    }

    fn table_mut(&mut self) -> &mut GroupTable {
        self.storage_mut().0
    }

    fn key_columns(&self, input: usize) -> &[usize] {
        let (_, containers) = self.storage();
        containers.input_keys(input)
    }

    fn rows_kept(&self) -> usize {
        let (_, containers) = self.storage();
        containers.all().iter().map(|container| container.store().len()).sum()
    }

    fn compact(&mut self) -> OperatorResult<()> {
        let (_, containers) = self.storage_mut();
        containers.all_mut().iter_mut().try_for_each(|container| container.store_mut().compact())
    }

    fn clear(&mut self) -> OperatorResult<()> {
        ContainerStorage::clear(self)
    }

    fn bytes(&self, extra_keys: usize) -> usize {
        ContainerStorage::bytes(self, extra_keys)
    }

    fn rows(&self, state: usize, ids: &[u32], owners: &mut Vec<u32>) -> OperatorResult<Vec<ArrayRef>> {
        ContainerStorage::rows(self, state, ids, owners)
    }

    fn captured(&self, state: usize) -> Option<Vec<CapturedChunk>> {
        ContainerStorage::captured(self, state)
    }

    fn add(&mut self, state: usize, rows: RecordBatch) -> OperatorResult<()> {
        ContainerStorage::add(self, state, rows)
    }

    fn forget(&mut self, ids: &[u32]) {
        ContainerStorage::forget(self, ids);
    }

    fn renumber(&mut self, keys: &Renumbering) -> OperatorResult<()> {
        ContainerStorage::renumber(self, keys)
    }
}
