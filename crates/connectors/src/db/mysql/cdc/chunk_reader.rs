//! Queries snapshot chunks and converts them to batches, on several connections at once.
//!
//! Invariant: the chunks of a table that [`fetch_chunks`] returns are adjacent ranges of its key.

use std::sync::Arc;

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
    /// Whether a size limit has ended the chunk before the end of its range.
    is_truncated: bool,
}

/// Reads the next chunks of each scan, at most one per worker. There must be a worker for each scan.
pub(super) fn fetch_chunks(
    scans: &[&TableScan],
    splitter: &mut Server,
    workers: &mut [Server],
) -> Vec<OperatorResult<Vec<Chunk>>> {
    // A table is split only after its first chunk, because most tables have no second one.
    let large_count = scans.iter().filter(|scan| !scan.after.is_empty()).count();
    let extra_workers = (workers.len() - scans.len()) / large_count.max(1);
    let mut workers = workers.iter_mut();

    std::thread::scope(|scope| {
        let mut threads_by_scan = Vec::new();
        for &scan in scans {
            let chunk_count = if scan.after.is_empty() { 1 } else { 1 + extra_workers };
            let mut threads = Vec::new();
            let mut next_start = Some(scan.after.clone());
            while let Some(after) = next_start.take()
                && let Some(worker) = workers.next()
            {
                let is_last = threads.len() + 1 == chunk_count;
                let end = if is_last { Ok(None) } else { scan.query_chunk_end(&after, splitter) };
                threads.push(end.and_then(|end| {
                    next_start.clone_from(&end);
                    std::thread::Builder::new()
                        .name("mysql-snapshot".into())
                        .spawn_scoped(scope, move || scan.read_chunk(&after, end, worker))
                        .map_err(|error| OperatorError::io("cannot start a thread", &error))
                }));
            }
            threads_by_scan.push(threads);
        }
        threads_by_scan.into_iter().map(join_adjacent_chunks).collect()
    })
}

type ChunkThread<'a> = std::thread::ScopedJoinHandle<'a, OperatorResult<Chunk>>;

fn join_adjacent_chunks(threads: Vec<OperatorResult<ChunkThread<'_>>>) -> OperatorResult<Vec<Chunk>> {
    let mut chunks: Vec<Chunk> = Vec::new();
    for thread in threads {
        let chunk = thread?.join().map_err(|_| OperatorError::fatal("a snapshot thread has panicked"))??;
        if chunks.last().is_none_or(|previous| !previous.is_truncated) {
            chunks.push(chunk);
        }
    }
    Ok(chunks)
}

impl Chunk {
    /// The size for the next chunks. It aims below the limit, because the chunks after a truncated one are read in
    /// vain.
    pub(super) fn fitting_rows(&self, max_rows: usize) -> usize {
        let row_bytes = self.text.num_bytes() / self.batch.num_rows().max(1);
        (MAX_CHUNK_BYTES / 2 / row_bytes.max(1)).clamp(1, max_rows)
    }
}

impl TableScan {
    /// The last key of the chunk that follows `after`. `None` if fewer rows remain.
    fn query_chunk_end(&self, after: &[Vec<u8>], server: &mut Server) -> OperatorResult<Option<Key>> {
        let projection = &self.projection;
        let columns = &projection.source_columns[projection.order_key_start..];
        let query =
            format!("{} LIMIT 1 OFFSET {}", projection.range_query(columns, after, &[]), self.chunk_rows - 1);

        let mut text = TextRows::default();
        server.select(&projection.name, columns, &query, &mut text, |_| true)?;
        let key: Key = text.row().values(0).map(|value| value.unwrap_or_default().to_vec()).collect();
        Ok((!key.is_empty()).then_some(key))
    }

    pub(super) fn read_chunk(
        &self,
        after: &[Vec<u8>],
        mut end: Option<Key>,
        server: &mut Server,
    ) -> OperatorResult<Chunk> {
        let projection = &self.projection;
        let columns = &projection.source_columns;
        // Leave room for rows that were inserted since the end was chosen.
        let limit = if end.is_some() { 2 * self.chunk_rows } else { self.chunk_rows };
        let query = projection.range_query(columns, after, end.as_deref().unwrap_or_default());

        let mut text = TextRows::default();
        let mut size_when_full = None;
        server.select(&projection.name, columns, &format!("{query} LIMIT {limit}"), &mut text, |text| {
            if let Some((bytes, values)) = size_when_full {
                text.bytes.truncate(bytes);
                text.values.truncate(values);
            } else if text.num_bytes() > MAX_CHUNK_BYTES {
                size_when_full = Some((text.bytes.len(), text.values.len()));
            }
            true
        })?;

        let mut builder = ChangeBatchBuilder::new(Arc::clone(&self.output));
        let mut scratch = Vec::new();
        for row in text.rows(columns.len()) {
            projection.emit(row, INSERT, 0, &mut builder, &mut scratch)?;
        }

        let is_truncated = size_when_full.is_some() || builder.len() == limit;
        if is_truncated {
            let last = text.rows(columns.len()).next_back();
            end = last.map(|row| projection.order_key_values(row).map(<[u8]>::to_vec).collect());
        }
        Ok(Chunk { text, batch: builder.finish()?, end, is_truncated })
    }
}
