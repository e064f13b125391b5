//! *Write-through*: input rows that only add to their keys are appended to the keys' records as they arrive.
//!
//! Such a key stays unchanged. No checkpoint has to gather its scattered rows, or to write the old ones again.
//!
//! Invariant: the pending rows reach the runs before any other write or read.

use arrow::array::RecordBatch;
use streamkeeper_dataflow::data::batch::Rows as _;

/// The approximate memory of a column without rows.
const COLUMN_OVERHEAD_BYTES: usize = 192;

/// A row of an input batch that is appended to the record of the key `id`.
#[derive(Clone, Copy)]
pub(crate) struct AppendedRow {
    pub(super) id: u32,
    pub(super) row: u32,
    /// Whether it is the first row of a key without a record.
    pub(super) starts_record: bool,
}

/// The appended rows that have not been passed to the runs.
#[derive(Default)]
pub(super) struct PendingAppends {
    pub(super) batches: Vec<AppendedBatch>,
    /// The size of the batches, which usually share their memory with the operator's state.
    pub(super) bytes: usize,
    pub(super) new_key_count: u64,
}

pub(super) struct AppendedBatch {
    pub(super) state_index: usize,
    /// An input batch, in the state's schema.
    pub(super) rows: RecordBatch,
    pub(super) appended: Vec<AppendedRow>,
}

impl PendingAppends {
    pub(super) fn push(&mut self, state_index: usize, rows: RecordBatch, appended: Vec<AppendedRow>) {
        self.bytes += rows.num_bytes() + rows.num_columns() * COLUMN_OVERHEAD_BYTES;
        self.new_key_count += appended.iter().filter(|row| row.starts_record).count() as u64;
        self.batches.push(AppendedBatch { state_index, rows, appended });
    }

    pub(super) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }
}
