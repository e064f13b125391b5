//! Lets a subscriber of a table without a key continue after the table has gained columns or a key.
//!
//! Several of the table's rows can then be equal in the subscriber's columns, also across shards. No shard knows
//! their total count, so each sends *increments*, which the subscriber adds up.
//!
//! Invariant: a row's increments since the start of a snapshot add up to its count.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, BooleanArray, Int64Array, RecordBatch};
use arrow::compute::filter_record_batch;
use arrow::datatypes::Int64Type;
use streamkeeper_dataflow::OperatorResult;

use super::rows::{Epoch, counts_and_epochs};
use crate::keys::GroupTable;

/// The count column holds an increment plus this number, which distinguishes it from counts and markers.
const INCREMENT_BIAS: i64 = 1 << 62;

pub(super) fn is_increment(count: i64) -> bool {
    count > INCREMENT_BIAS / 2
}

fn counts(rows: &RecordBatch) -> &Int64Array {
    rows.column(rows.num_columns() - 1).as_primitive()
}

fn with_counts(rows: &RecordBatch, counts: Int64Array) -> OperatorResult<RecordBatch> {
    let mut columns = rows.columns().to_vec();
    columns.pop();
    columns.push(Arc::new(counts));
    Ok(RecordBatch::try_new(rows.schema(), columns)?)
}

/// Converts rows with counts to the increments that add them, or with a `sign` of -1, that remove them.
pub(super) fn to_increments(rows: &RecordBatch, sign: i64) -> OperatorResult<RecordBatch> {
    let rows = filter_record_batch(rows, &BooleanArray::from_unary(counts(rows), |count| count > 0))?;
    with_counts(&rows, counts(&rows).unary::<_, Int64Type>(|count| INCREMENT_BIAS + sign * count))
}

/// Recognizes the first occurrence of each key.
#[derive(Default)]
pub(super) struct SeenKeys {
    table: Option<GroupTable>,
    is_seen: Vec<bool>,
}

impl SeenKeys {
    /// Returns the id of each key, and whether it is new.
    pub(super) fn add(
        &mut self,
        keys: &[ArrayRef],
        row_count: usize,
    ) -> OperatorResult<(Vec<u32>, BooleanArray)> {
        let table = match &mut self.table {
            Some(table) => table,
            none => {
                none.insert(GroupTable::new(&Vec::from_iter(keys.iter().map(|key| key.data_type().clone())))?)
            }
        };
        let mut ids = Vec::new();
        table.intern(keys, row_count, &mut ids)?;

        self.is_seen.resize(table.capacity(), false);
        let is_new =
            ids.iter().map(|id| Some(!std::mem::replace(&mut self.is_seen[*id as usize], true))).collect();
        Ok((ids, is_new))
    }
}

/// Converts increments to distinct rows with their new counts. `stored` has the subscriber's row for each increment.
/// It counts only if it was written in `epoch`, that of the current snapshot.
pub(super) fn to_counts(
    increments: &RecordBatch,
    keys: &[ArrayRef],
    stored: &RecordBatch,
    epoch: Epoch,
) -> OperatorResult<RecordBatch> {
    let mut seen = SeenKeys::default();
    let (ids, is_first) = seen.add(keys, increments.num_rows())?;
    let (stored_counts, epochs) = counts_and_epochs(stored);

    let mut totals = vec![0; seen.is_seen.len()];
    for (row, (id, increment)) in ids.iter().zip(counts(increments).values()).enumerate() {
        if is_first.value(row) && epochs.is_valid(row) && epochs.value(row) == epoch {
            totals[*id as usize] = stored_counts.value(row);
        }
        totals[*id as usize] += increment - INCREMENT_BIAS;
    }

    // Restored in-flight increments lack their snapshot. The next snapshot corrects their counts.
    let totals = Int64Array::from_iter_values(ids.iter().map(|id| totals[*id as usize].max(0)));
    Ok(filter_record_batch(&with_counts(increments, totals)?, &is_first)?)
}
