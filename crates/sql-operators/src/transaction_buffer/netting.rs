//! Finds the changes that later ones make unnecessary.

use std::sync::Arc;

use arrow::array::{BooleanArray, Int8Array, RecordBatch};
use arrow::compute::filter_record_batch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_types::row_kind::{DELETE, UPDATE_AFTER, UPDATE_BEFORE};

use crate::keys::{GroupTable, key_columns};
use crate::row_kinds::{is_retraction, split_kinds};

/// Which changes a sink does not need.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Netting {
    /// All but the last change of each key.
    Upserts,
    /// The rows that a later change of their key replaces. Retractions stay, because they locate stored rows.
    KeyedRows,
    /// Each row that is retracted, and its retraction. The key must consist of all columns.
    Pairs,
}

impl Netting {
    /// Whether a change removes the latest removable change of its key.
    pub(super) fn removes_earlier(self, kind: i8) -> bool {
        is_retraction(kind) || self != Self::Pairs
    }

    pub(super) fn is_removable(self, kind: i8) -> bool {
        !is_retraction(kind) || self == Self::Upserts
    }

    /// Removes the unnecessary changes from batches whose last column is the row kind.
    pub(super) fn apply(self, batches: Vec<RecordBatch>, key: &[usize]) -> OperatorResult<Vec<RecordBatch>> {
        let Some(first) = batches.first() else { return Ok(batches) };
        let key_types = Vec::from_iter(key.iter().map(|column| first.column(*column).data_type().clone()));
        let mut keys = GroupTable::new(&key_types)?;
        let mut ids = Vec::new();
        let mut kinds = Vec::new();
        for batch in &batches {
            let mut batch_ids = Vec::new();
            keys.intern(&key_columns(batch, key)?, batch.num_rows(), &mut batch_ids)?;
            ids.extend(batch_ids);
            kinds.extend_from_slice(split_kinds(batch, "a transaction buffer")?.1);
        }

        let is_needed = BooleanArray::from(self.needed_changes(&ids, &mut kinds));
        let kinds = Int8Array::from(kinds);
        let mut netted = Vec::new();
        let mut offset = 0;
        for batch in batches {
            let (schema, mut columns, row_count) = batch.into_parts();
            columns.pop();
            columns.push(Arc::new(kinds.slice(offset, row_count)));
            let batch = RecordBatch::try_new(schema, columns)?;
            netted.push(filter_record_batch(&batch, &is_needed.slice(offset, row_count))?);
            offset += row_count;
        }
        Ok(netted)
    }

    /// Whether each change is needed, given the id of its key and its row kind.
    fn needed_changes(self, ids: &[u32], kinds: &mut [i8]) -> Vec<bool> {
        let mut is_needed = vec![true; ids.len()];
        // A stack of the removable changes of each key, linked through `previous`.
        let mut latest: Vec<Option<usize>> = vec![None; ids.iter().max().map_or(0, |max| *max as usize + 1)];
        let mut previous = vec![None; ids.len()];
        let mut first_halves = Vec::from_iter((0..ids.len()).map(|change| change.saturating_sub(1)));

        for (change, id) in ids.iter().enumerate() {
            let latest = &mut latest[*id as usize];
            if let Some(replaced) = *latest
                && self.removes_earlier(kinds[change])
            {
                is_needed[replaced] = false;
                is_needed[change] = self != Self::Pairs;
                *latest = previous[replaced];
                if self == Self::Pairs {
                    join_updates(replaced, change, kinds, &mut first_halves);
                }
            }
            if self.is_removable(kinds[change]) {
                previous[change] = latest.replace(change);
            }
        }
        is_needed
    }
}

/// Corrects the kinds around a removed `row` and its `retraction`, so that no half of an update is left alone: an
/// updated insert is an insert, and a deleted update is a delete. `first_halves` has the `-U` of each `+U`.
fn join_updates(row: usize, retraction: usize, kinds: &mut [i8], first_halves: &mut [usize]) {
    let first_half = first_halves[row];
    if kinds[retraction..].starts_with(&[UPDATE_BEFORE, UPDATE_AFTER]) {
        kinds[retraction + 1] = kinds[row];
        first_halves[retraction + 1] = first_half;
    } else if [kinds[first_half], kinds[row], kinds[retraction]] == [UPDATE_BEFORE, UPDATE_AFTER, DELETE] {
        kinds[first_half] = DELETE;
    }
}

#[cfg(test)]
mod tests {
    use streamkeeper_types::row_kind::INSERT;

    use super::*;

    #[test]
    fn replaced_rows_are_removed_and_keyed_sinks_get_the_last_change() {
        let ids = [0, 0, 1, 0, 0, 1];
        let mut kinds = [DELETE, INSERT, INSERT, DELETE, INSERT, DELETE];
        assert_eq!(
            Netting::Upserts.needed_changes(&ids, &mut kinds),
            [false, false, false, false, true, true]
        );
        assert_eq!(
            Netting::KeyedRows.needed_changes(&ids, &mut kinds),
            [true, false, false, true, true, true]
        );
        assert_eq!(Netting::Pairs.needed_changes(&ids, &mut kinds), [true, false, false, false, true, false]);
    }

    #[test]
    fn each_retraction_cancels_one_of_several_equal_rows() {
        let mut kinds = [INSERT, INSERT, INSERT, DELETE, DELETE];
        assert_eq!(Netting::Pairs.needed_changes(&[0; 5], &mut kinds), [true, false, false, false, false]);
    }

    #[test]
    fn updated_insert_is_an_insert_and_deleted_update_is_a_delete() {
        let mut kinds = [INSERT, UPDATE_BEFORE, UPDATE_AFTER, UPDATE_BEFORE, UPDATE_AFTER, DELETE];
        let is_needed = Netting::Pairs.needed_changes(&[0, 0, 1, 2, 3, 3], &mut kinds);
        assert_eq!(is_needed, [false, false, true, true, false, false]);
        assert_eq!(kinds[2..4], [INSERT, DELETE]);
    }
}
