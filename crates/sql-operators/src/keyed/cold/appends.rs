//! Encodes the rows that are [written through](crate::keyed::write_through), usually off the task's thread.

use std::ops::Range;

use arrow::array::UInt32Array;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::spill::runs::WriteBatch;
use streamkeeper_sql_expr::gather::take_rows;

use crate::keyed::runs::{AppendEncoder, EncodedKeys, Header, RunLayout};
use crate::keyed::write_through::{AppendedBatch, AppendedRow, PendingAppends};
use crate::keys::key_columns;

const PLAIN_HEADER: Header =
    Header { timer: Timestamp::MAX, has_pages: false, has_chunks: false, has_patches: false };

impl PendingAppends {
    pub(super) fn encode(self, layout: &RunLayout, max_parallelism: u16) -> OperatorResult<WriteBatch> {
        debug_assert!(layout.ttls.is_empty(), "appends never expire");
        let mut writes = WriteBatch::default();
        writes.reserve(self.batches.iter().map(|batch| batch.appended.len()).sum(), self.bytes)?;
        for batch in self.batches {
            batch.encode(layout, max_parallelism, &mut writes)?;
        }
        Ok(writes)
    }
}

impl AppendedBatch {
    /// Adds a write for each range of rows with the same key.
    fn encode(
        mut self,
        layout: &RunLayout,
        max_parallelism: u16,
        writes: &mut WriteBatch,
    ) -> OperatorResult<()> {
        let key_ranges = group_by_key(&mut self.appended);
        let order = UInt32Array::from_iter_values(self.appended.iter().map(|appended| appended.row));
        let bodies = AppendEncoder::new(layout, self.state_index, &self.rows, &order)?;

        let first_rows: Vec<u32> = key_ranges.iter().map(|range| order.value(range.start)).collect();
        let keys = take_rows(&key_columns(&self.rows, layout.key_columns(self.state_index))?, &first_rows)?;
        let keys = EncodedKeys::new(&keys, first_rows.len(), max_parallelism)?;
        for (key, range) in keys.iter().zip(key_ranges) {
            if self.appended[range.start].starts_record {
                writes.insert_with(key, Timestamp::MAX, |value| {
                    PLAIN_HEADER.write(&[], value);
                    bodies.write(range, value);
                });
            } else {
                writes.append_with(key, |value| bodies.write(range, value));
            }
        }
        Ok(())
    }
}

/// Makes the rows of a key adjacent, without changing their order, and returns the range of each key.
///
/// It is a counting sort by the low bits of the ids. Keys that share them may get several ranges.
fn group_by_key(rows: &mut [AppendedRow]) -> Vec<Range<usize>> {
    let mask = rows.len().next_power_of_two() - 1;
    let mut starts = vec![0u32; mask + 2];
    for row in &*rows {
        starts[(row.id as usize & mask) + 1] += 1;
    }
    for bucket in 0..=mask {
        starts[bucket + 1] += starts[bucket];
    }
    let unsorted = rows.to_vec();
    for row in unsorted {
        let start = &mut starts[row.id as usize & mask];
        rows[*start as usize] = row;
        *start += 1;
    }

    let mut ranges = Vec::new();
    let mut start = 0;
    for same_key in rows.chunk_by(|a, b| a.id == b.id) {
        ranges.push(start..start + same_key.len());
        start += same_key.len();
    }
    ranges
}
