//! Retains the latest change of each key of a sink, for a [rewrite](streamkeeper_dataflow::api::rewrite).

use std::ops::Range;

use arrow::array::{BooleanArray, RecordBatch};
use arrow::compute::filter_record_batch;
use arrow::datatypes::SchemaRef;
use streamkeeper_dataflow::api::rewrite::LatestChanges;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use crate::join::row_store::{NO_ROW, RowStore};
use crate::keys::{GroupTable, NO_GROUP, key_columns};

/// The latest changes by primary key.
pub struct ChangesByKey {
    primary_key: Vec<usize>,
    /// `None` until the first batch shows the schema.
    stored: Option<StoredChanges>,
}

struct StoredChanges {
    schema: SchemaRef,
    /// No key is ever removed, so the ids have no gaps.
    keys: GroupTable,
    rows: RowStore,
    /// The slot of each key's change.
    slots: Vec<u32>,
}

impl ChangesByKey {
    /// `primary_key` has the positions of the key's columns.
    pub fn new(primary_key: Vec<usize>) -> Self {
        Self { primary_key, stored: None }
    }
}

impl LatestChanges<RecordBatch> for ChangesByKey {
    fn record(&mut self, changes: &RecordBatch, admits_keys: bool) -> OperatorResult<()> {
        let keys = key_columns(changes, &self.primary_key)?;
        let stored = match &mut self.stored {
            Some(stored) => stored,
            empty => empty.insert(StoredChanges {
                schema: changes.schema(),
                keys: GroupTable::new(&Vec::from_iter(keys.iter().map(|key| key.data_type().clone())))?,
                rows: RowStore::new(changes.schema_ref()),
                slots: Vec::new(),
            }),
        };

        let mut ids = Vec::new();
        if admits_keys {
            stored.keys.intern(&keys, changes.num_rows(), &mut ids)?;
            stored.slots.resize(stored.keys.capacity(), NO_ROW);
        } else {
            stored.keys.lookup(&keys, changes.num_rows(), &mut ids)?;
        }
        let is_known = BooleanArray::from_iter(ids.iter().map(|id| *id != NO_GROUP));
        ids.retain(|id| *id != NO_GROUP);
        if ids.is_empty() {
            return Ok(());
        }

        let slots = stored.rows.add(filter_record_batch(changes, &is_known)?)?;
        for (id, slot) in ids.into_iter().zip(slots) {
            let previous = std::mem::replace(&mut stored.slots[id as usize], slot);
            if previous != NO_ROW {
                stored.rows.remove(previous);
            }
        }
        Ok(())
    }

    fn key_count(&self) -> usize {
        self.stored.as_ref().map_or(0, |stored| stored.slots.len())
    }

    fn memory_bytes(&self) -> usize {
        self.stored.as_ref().map_or(0, |stored| stored.keys.bytes(0) + stored.rows.memory_bytes())
    }

    fn changes(&self, keys: Range<usize>) -> OperatorResult<RecordBatch> {
        let stored = self.stored.as_ref().ok_or_else(|| OperatorError::fatal("no change is retained"))?;
        Ok(RecordBatch::try_new(stored.schema.clone(), stored.rows.gather(&stored.slots[keys])?)?)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use arrow::array::{ArrayRef, AsArray, Int64Array};
    use arrow::datatypes::Int64Type;

    use super::*;

    #[test]
    fn admitted_keys_have_their_latest_change_in_bounded_memory() {
        let mut latest = ChangesByKey::new(vec![0]);
        let mut expected = BTreeMap::new();
        for round in 0..2000_i64 {
            let admits_keys = round < 5;
            let values = round * 100..(round + 1) * 100;
            let keys = Vec::from_iter(values.clone().map(|value| value * value % 701));
            for (key, value) in keys.iter().zip(values.clone()) {
                if admits_keys || expected.contains_key(key) {
                    expected.insert(*key, value);
                }
            }
            let keys: ArrayRef = Arc::new(Int64Array::from(keys));
            let values: ArrayRef = Arc::new(Int64Array::from_iter_values(values));
            latest
                .record(&RecordBatch::try_from_iter([("k", keys), ("v", values)]).unwrap(), admits_keys)
                .unwrap();
        }

        let changes = latest.changes(0..latest.key_count()).unwrap();
        let column = |index| changes.column(index).as_primitive::<Int64Type>().values().to_vec();
        assert_eq!(BTreeMap::from_iter(column(0).into_iter().zip(column(1))), expected);
        assert_eq!(changes.num_rows(), expected.len());
        assert!(latest.memory_bytes() < 1 << 20, "{} bytes", latest.memory_bytes());
    }
}
