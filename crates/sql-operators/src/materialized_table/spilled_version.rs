//! The rows of one table version that have been replaced since, on the local disk.
//!
//! A version has at most one row per key, so this is a plain map. It is never checkpointed, because a
//! restored table has no earlier versions.

use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::datatypes::SchemaRef;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::backend::byte_state::ByteState;
use streamkeeper_dataflow::backend::store::ChunkReader;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_dataflow::spill::runs::{KeyRange, WriteBatch};

use super::rows::{Epoch, counts_and_epochs};
use crate::keyed::{EncodedKeys, RowDecoder, RowEncoder};
use crate::keys::key_columns;

const PAGE_BYTES: usize = 512 << 10;

/// The rows are never redistributed, so one key group suffices.
const KEY_GROUPS: u16 = 1;

pub(super) struct SpilledVersion {
    epoch: Epoch,
    /// The stored columns, including count and epoch.
    schema: SchemaRef,
    rows: ByteState,
}

/// The result of a lookup.
pub(super) struct FoundRows {
    pub(super) rows: RecordBatch,
    /// For each row, the index of its key in the request.
    pub(super) key_indices: Vec<usize>,
}

impl SpilledVersion {
    pub(super) fn new(epoch: Epoch, schema: SchemaRef, memory: Arc<StateMemory>) -> OperatorResult<Self> {
        // The state of a detached context is never uploaded.
        let context = OperatorContext { memory, ..OperatorContext::detached("table history", 0, 1) };
        Ok(Self { epoch, schema, rows: ByteState::open(&context, "replaced-rows", "")? })
    }

    /// Stores the rows that are visible in this version. Each batch has the epoch in which it was replaced.
    pub(super) fn add(&mut self, replaced: &[(Epoch, RecordBatch)], key: &[usize]) -> OperatorResult<()> {
        let mut writes = WriteBatch::default();
        for (_, rows) in replaced.iter().filter(|(replaced_in, _)| *replaced_in > self.epoch) {
            let keys = EncodedKeys::new(&key_columns(rows, key)?, rows.num_rows(), KEY_GROUPS)?;
            let encoder = RowEncoder::new(rows.columns())?;
            for (row, written_in) in counts_and_epochs(rows).1.values().iter().enumerate() {
                if *written_in <= self.epoch {
                    writes.put_with(keys.get(row), Timestamp::MAX, |value| encoder.write(row, value));
                }
                if writes.bytes() >= PAGE_BYTES {
                    self.rows.write(std::mem::take(&mut writes), interrupt::check)?;
                }
            }
        }
        self.rows.write(writes, interrupt::check)
    }

    /// Looks up distinct keys.
    pub(super) fn find(&self, keys: &RecordBatch) -> OperatorResult<FoundRows> {
        let encoded = EncodedKeys::new(keys.columns(), keys.num_rows(), KEY_GROUPS)?;
        let keys = Vec::from_iter((0..keys.num_rows()).map(|row| encoded.get(row)));

        let mut decoder = new_decoder(&self.schema)?;
        let mut key_indices = Vec::new();
        self.rows.reader().get(&keys, |index, mut entry| {
            key_indices.push(index);
            Ok(decoder.read(&mut entry.value)?)
        })?;
        Ok(FoundRows { rows: RecordBatch::try_new(self.schema.clone(), decoder.finish()?)?, key_indices })
    }

    /// A snapshot of the rows, which outlives the version.
    pub(super) fn snapshot(&self) -> ChunkReader<RecordBatch> {
        let reader = self.rows.reader();
        let schema = self.schema.clone();
        Box::new(move |visit| {
            let mut range = KeyRange::all();
            while !range.is_empty() {
                let mut decoder = new_decoder(&schema)?;
                reader.scan(&mut range, PAGE_BYTES, |mut entry| Ok(decoder.read(&mut entry.value)?))?;
                visit(RecordBatch::try_new(schema.clone(), decoder.finish()?)?)?;
            }
            Ok(())
        })
    }
}

fn new_decoder(schema: &SchemaRef) -> OperatorResult<RowDecoder> {
    RowDecoder::new(schema.fields().iter().map(|field| field.data_type()))
}
