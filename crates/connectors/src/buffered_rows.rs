//! Retains the input of a sink's buffer, so that a row that the server rejects can be reported.

use arrow::array::RecordBatch;

/// Batches whose rows are numbered consecutively from 0.
#[derive(Default)]
pub(crate) struct BufferedRows {
    /// Each batch with the number of its first row.
    batches: Vec<(u64, RecordBatch)>,
    next_number: u64,
}

impl BufferedRows {
    /// Adds a batch, and returns the number of its first row.
    pub(crate) fn push(&mut self, batch: &RecordBatch) -> u64 {
        let first = self.next_number;
        self.next_number += batch.num_rows() as u64;
        self.batches.push((first, batch.clone()));
        first
    }

    pub(crate) fn row(&self, number: u64) -> RecordBatch {
        let (first, batch) = &self.batches[self.batches.partition_point(|(first, _)| *first <= number) - 1];
        batch.slice((number - first) as usize, 1)
    }

    pub(crate) fn clear(&mut self) {
        self.batches.clear();
        self.next_number = 0;
    }
}
