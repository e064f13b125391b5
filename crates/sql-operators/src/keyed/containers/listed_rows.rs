//! The stored form of the rows of a [`RowStore`]: their columns, then an optional number, and then the write
//! time if rows expire. The operator defines the number, such as a sequence number or a match count.

use std::sync::Arc;

use arrow::array::{ArrayRef, Int32Array};
use streamkeeper_dataflow::OperatorResult;

use crate::join::row_store::{CapturedChunk, RowStore};

/// Lists the entries of each key. `owners` receives each entry's index in `keys`.
pub(crate) fn list_by_key<I: IntoIterator>(
    keys: &[u32],
    owners: &mut Vec<u32>,
    entries_of: impl Fn(u32) -> I,
) -> Vec<I::Item> {
    let first_owner = owners.len();
    let mut entries = Vec::with_capacity(keys.len());
    for (owner, key) in (0u32..).zip(keys) {
        entries.extend(entries_of(*key));
        owners.resize(first_owner + entries.len(), owner);
    }
    entries
}

impl RowStore {
    /// Exports the rows in these slots.
    pub(crate) fn export(&self, slots: &[u32], numbers: Option<Vec<i32>>) -> OperatorResult<Vec<ArrayRef>> {
        let mut columns = self.gather(slots)?;
        if let Some(numbers) = numbers {
            columns.push(Arc::new(Int32Array::from(numbers)));
        }
        if let Some(times) = &self.write_times {
            columns.push(Arc::new(times.column(slots)));
        }
        Ok(columns)
    }

    /// Exports the rows of these keys. `rows_of` yields the slot and the number of each row of a key.
    pub(crate) fn export_numbered<I: Iterator<Item = (u32, i32)>>(
        &self,
        keys: &[u32],
        owners: &mut Vec<u32>,
        rows_of: impl Fn(u32) -> I,
    ) -> OperatorResult<Vec<ArrayRef>> {
        let (slots, numbers): (Vec<u32>, Vec<i32>) = list_by_key(keys, owners, rows_of).into_iter().unzip();
        self.export(&slots, Some(numbers))
    }

    /// Captures all rows. `rows` yields the slot and the number of each.
    pub(crate) fn capture_numbered(&self, rows: impl Iterator<Item = (u32, i32)>) -> Vec<CapturedChunk> {
        let mut numbers = vec![0; self.capacity()];
        rows.for_each(|(slot, number)| numbers[slot as usize] = number);
        self.capture(Some(&|slot| numbers[slot as usize]))
    }
}
