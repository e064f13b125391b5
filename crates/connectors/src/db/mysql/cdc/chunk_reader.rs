//! Queries snapshot chunks and converts them to batches, for several tables at once.
//!
//! A table's chunks are queried one after another, because the server would have to read the rows twice to find their
//! boundaries in advance.
//!
//! Invariant: the chunks of a table that [`fetch_chunks`] returns are adjacent ranges of its key.

use std::sync::Arc;
use std::thread::{Scope, ScopedJoinHandle};

use arrow::array::RecordBatch;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::row_kind::INSERT;

use super::projection::TableProjection;
use super::server::Server;
use crate::db::cdc::{CdcProjection, ChangeBatchBuilder};
use crate::db::values::TextRows;

/// Maximum size of a chunk, however few rows it has.
pub(super) const MAX_CHUNK_BYTES: usize = 8 << 20;

/// The values of the key that orders a snapshot, as text.
pub(super) type Key = Vec<Vec<u8>>;

/// The unread rows of a table.
pub(super) struct TableScan {
    pub(super) projection: TableProjection,
    pub(super) output: Arc<CdcProjection>,
    /// The last key that was emitted. Empty before the first chunk.
    pub(super) after: Key,
    pub(super) chunk_rows: usize,
    /// Whether the table is read without chunks, because no index has the order of its key.
    pub(super) is_single_query: bool,
}

pub(super) struct Chunk {
    pub(super) text: TextRows,
    pub(super) batch: RecordBatch,
    /// The key up to which the chunk has all rows. `None` at the end of the table.
    pub(super) end: Option<Key>,
}

/// The rows of a chunk, before their conversion.
struct ChunkText {
    text: TextRows,
    end: Option<Key>,
}

/// Reads the next chunks of each scan, on one worker each. There must be a worker for each scan.
pub(super) fn fetch_chunks(scans: &[&TableScan], workers: &mut [Server]) -> Vec<OperatorResult<Vec<Chunk>>> {
    // A table gets more threads only after its first chunk, because most tables have no second one.
    let large_count = scans.iter().filter(|scan| !scan.after.is_empty()).count();
    let extra_chunks = (workers.len() - scans.len()) / large_count.max(1);

    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for (&scan, worker) in scans.iter().zip(workers) {
            let count = if scan.after.is_empty() { 1 } else { 1 + extra_chunks };
            threads.push(spawn(scope, move || scan.read_chunks(count, worker)));
        }
        threads.into_iter().map(|thread| join(thread?)).collect()
    })
}

fn spawn<'scope, T: Send + 'scope>(
    scope: &'scope Scope<'scope, '_>,
    work: impl FnOnce() -> T + Send + 'scope,
) -> OperatorResult<ScopedJoinHandle<'scope, T>> {
    let thread = std::thread::Builder::new().name("mysql-snapshot".into()).spawn_scoped(scope, work);
    thread.map_err(|error| OperatorError::io("cannot start a thread", &error))
}

fn join<T>(thread: ScopedJoinHandle<'_, OperatorResult<T>>) -> OperatorResult<T> {
    thread.join().map_err(|_| OperatorError::fatal("a snapshot thread has panicked"))?
}

impl Chunk {
    /// The size for the next chunks. It aims below the limit, because the rows beyond that are read in vain.
    pub(super) fn fitting_rows(&self, max_rows: usize) -> usize {
        let row_bytes = self.text.num_bytes() / self.batch.num_rows().max(1);
        (MAX_CHUNK_BYTES / 2 / row_bytes.max(1)).clamp(1, max_rows)
    }
}

impl TableScan {
    /// Reads up to `count` adjacent chunks, and converts each while the next is queried.
    pub(super) fn read_chunks(&self, count: usize, server: &mut Server) -> OperatorResult<Vec<Chunk>> {
        std::thread::scope(|scope| {
            let mut threads = Vec::new();
            let mut rows = self.query_chunk(&self.after, server)?;
            while threads.len() + 1 < count
                && rows.text.num_bytes() <= MAX_CHUNK_BYTES
                && let Some(after) = rows.end.clone()
            {
                threads.push(spawn(scope, move || self.convert(rows))?);
                rows = self.query_chunk(&after, server)?;
            }

            let last = self.convert(rows);
            threads.into_iter().map(join).chain([last]).collect()
        })
    }

    fn query_chunk(&self, after: &[Vec<u8>], server: &mut Server) -> OperatorResult<ChunkText> {
        let projection = &self.projection;
        let query = format!("{} LIMIT {}", projection.range_query(after), self.chunk_rows);

        let mut text = TextRows::default();
        let mut size_when_full = None;
        server.select(projection, &query, &mut text, |text| {
            if let Some((bytes, values)) = size_when_full {
                text.bytes.truncate(bytes);
                text.values.truncate(values);
            } else if text.num_bytes() > MAX_CHUNK_BYTES {
                size_when_full = Some((text.bytes.len(), text.values.len()));
            }
            true
        })?;

        let width = projection.source_columns.len();
        let is_full = size_when_full.is_some() || text.rows(width).len() == self.chunk_rows;
        let last = text.rows(width).next_back().filter(|_| is_full);
        let end = last.map(|row| projection.order_key_values(row).map(<[u8]>::to_vec).collect());
        Ok(ChunkText { text, end })
    }

    fn convert(&self, ChunkText { text, end }: ChunkText) -> OperatorResult<Chunk> {
        let mut builder = ChangeBatchBuilder::new(Arc::clone(&self.output));
        let mut scratch = Vec::new();
        for row in text.rows(self.projection.source_columns.len()) {
            self.projection.emit(row, INSERT, 0, &mut builder, &mut scratch)?;
        }
        Ok(Chunk { text, batch: builder.finish()?, end })
    }
}
