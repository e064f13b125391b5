//! Retains the rows whose records a broker can still reject, so that such a record is a bad row.

use std::collections::VecDeque;

use arrow::array::RecordBatch;
use streamkeeper_connector_api::bad_rows::RowScreen;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::data::batch::Rows as _;
use streamkeeper_kafka::producer::{Producer, RecordId};

use super::to_operator_error;

/// Beyond this size, the writer waits for the brokers. One slow partition makes it retain all later rows.
const MAX_BYTES: usize = 64 << 20;

/// The minimum size that a batch counts for.
const MIN_BATCH_BYTES: usize = 4 << 10;

struct SentBatch {
    rows: RecordBatch,
    /// The records that may be unacknowledged, each with the index of its row.
    records: Vec<(RecordId, usize)>,
    num_bytes: usize,
}

#[derive(Default)]
pub(super) struct UnacknowledgedRows {
    batches: VecDeque<SentBatch>,
    num_bytes: usize,
}

impl UnacknowledgedRows {
    /// Adds a batch, whose records follow through [`Self::push_record`].
    pub(super) fn push_batch(&mut self, rows: &RecordBatch) {
        let records = Vec::with_capacity(rows.num_rows());
        let num_bytes = MIN_BATCH_BYTES + rows.num_bytes() + rows.num_rows() * size_of::<(RecordId, usize)>();
        self.batches.push_back(SentBatch { rows: rows.clone(), records, num_bytes });
        self.num_bytes += num_bytes;
    }

    #[inline]
    pub(super) fn push_record(&mut self, record: RecordId, row: usize) {
        if let Some(batch) = self.batches.back_mut() {
            batch.records.push((record, row));
        }
    }

    /// Reports the rows that the brokers have rejected, and drops the batches that are settled.
    pub(super) fn settle(&mut self, producer: &mut Producer, screen: &RowScreen) -> OperatorResult<()> {
        if self.num_bytes > MAX_BYTES {
            producer.flush().map_err(to_operator_error)?;
        }

        for (record, error) in producer.take_rejected() {
            let error = to_operator_error(error);
            // The deletes of a resnapshot have no rows.
            let Some((index, row)) = self.find(record) else { return Err(error) };
            let rows = &self.batches[index].rows;
            let rest = rows.slice(row + 1, rows.num_rows() - row - 1);
            let later =
                std::iter::once(&rest).chain(self.batches.range(index + 1..).map(|batch| &batch.rows));

            let row = rows.slice(row, 1);
            if !screen.is_superseded(&row, later)? {
                screen.reject(&row, error)?;
            }
        }

        while let Some(oldest) = self.batches.front_mut() {
            while oldest.records.pop_if(|(record, _)| producer.has_settled(*record)).is_some() {}
            if !oldest.records.is_empty() {
                break;
            }
            self.num_bytes -= oldest.num_bytes;
            self.batches.pop_front();
        }
        Ok(())
    }

    /// The indices of a record's batch and row.
    fn find(&self, record: RecordId) -> Option<(usize, usize)> {
        self.batches.iter().enumerate().find_map(|(index, batch)| {
            let (_, row) = batch.records.iter().find(|(id, _)| *id == record)?;
            Some((index, *row))
        })
    }
}
