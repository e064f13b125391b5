//! The messages from a [shared source](crate::api::shared_source) to the tasks that scan its tables.
//!
//! Invariant: both ends have one subtask, and so run in the same slot. The messages are therefore never
//! partitioned, sliced or encoded.

use arrow::buffer::Buffer;

use crate::api::shared_source::TableBatch;
use crate::base::error::{OperatorError, OperatorResult};
use crate::data::batch::{Batch, BatchCodec, Rows};

#[derive(Clone)]
pub(crate) enum TableEvent {
    Rows(TableBatch),
    /// The following rows are in no order of time, so the watermark must wait. A scan starts in this state.
    SnapshotStart,
    SnapshotEnd,
    /// The table has had no rows for its idle timeout.
    Idle,
}

#[derive(Clone)]
pub(crate) struct TableEvents(pub(super) Vec<TableEvent>);

impl TableEvents {
    fn batches(&self) -> impl Iterator<Item = &TableBatch> {
        self.0.iter().filter_map(|event| match event {
            TableEvent::Rows(batch) => Some(batch),
            _ => None,
        })
    }
}

impl Rows for TableEvents {
    fn num_rows(&self) -> usize {
        self.batches().map(|batch| batch.rows.num_rows()).sum()
    }

    fn num_bytes(&self) -> usize {
        let row_bytes: usize = self.batches().map(|batch| batch.rows.num_bytes()).sum();
        row_bytes + size_of_val(self.0.as_slice())
    }
}

fn not_local_error() -> OperatorError {
    OperatorError::fatal(
        "a shared source and its scans run in different processes; this is a bug, please report it",
    )
}

impl Batch for TableEvents {
    type Codec = LocalOnly;

    fn is_urgent(&self) -> bool {
        true
    }

    fn slice(&self, _: usize, _: usize) -> Self {
        unreachable!("a table scan is not paced")
    }

    fn concat(batches: Vec<Self>) -> OperatorResult<Self> {
        Ok(Self(batches.into_iter().flat_map(|events| events.0).collect()))
    }

    fn partition(self, _: &[u32], _: usize) -> Vec<Option<Self>> {
        unreachable!("a table scan has one subtask")
    }

    fn encode(&self, _: &mut Vec<u8>) -> OperatorResult<()> {
        Err(not_local_error())
    }

    fn decode(_: &[u8]) -> OperatorResult<Self> {
        Err(not_local_error())
    }
}

/// The codec of batches that never leave their process.
#[derive(Default)]
pub(crate) struct LocalOnly;

impl BatchCodec<TableEvents> for LocalOnly {
    fn encode(&mut self, _: TableEvents, _: &mut Vec<Buffer>) -> OperatorResult<()> {
        Err(not_local_error())
    }

    fn decode(&mut self, _: Buffer) -> OperatorResult<TableEvents> {
        Err(not_local_error())
    }
}
