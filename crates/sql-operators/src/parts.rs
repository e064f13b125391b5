//! Coalesces rows into reasonably large batches for a checkpoint.
//!
//! A checkpoint writes one frame, with its own schema, per batch and key group, and buffers frames in memory
//! until one [`ChunkReader`] has produced several MiB. Many small readers must therefore be combined into
//! one.

use arrow::array::RecordBatch;
use streamkeeper_dataflow::backend::store::ChunkReader;
use streamkeeper_dataflow::data::batch::{Batch, Rows};

const COALESCED_BYTES: usize = 4 << 20;

/// Creates a reader of batches that are already in memory.
pub(crate) fn in_memory_reader(batches: Vec<RecordBatch>) -> ChunkReader<RecordBatch> {
    Box::new(move |emit| batches.into_iter().try_for_each(emit))
}

/// Creates a reader of the rows of all `sources` in order, which concatenates small batches.
pub(crate) fn coalescing_reader(sources: Vec<ChunkReader<RecordBatch>>) -> ChunkReader<RecordBatch> {
    Box::new(move |emit| {
        let mut pending = Vec::new();
        let mut bytes = 0;
        for source in sources {
            source(&mut |batch| {
                if bytes + batch.num_bytes() > COALESCED_BYTES && !pending.is_empty() {
                    emit(RecordBatch::concat(std::mem::take(&mut pending))?)?;
                    bytes = 0;
                }
                bytes += batch.num_bytes();
                pending.push(batch);
                Ok(())
            })?;
        }
        if pending.is_empty() { Ok(()) } else { emit(RecordBatch::concat(pending)?) }
    })
}
