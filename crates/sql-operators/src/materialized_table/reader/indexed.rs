//! Reads a table through an index.
//!
//! Invariant: as in a scan, all rows come from the same checkpoint.

use std::time::Instant;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_queryable::index::IndexQuery;
use streamkeeper_queryable::{ShardChunk, ShardError, ShardQuery};

use super::{Reader, ShouldContinue};
use crate::materialized_table::BATCH_ROWS;
use crate::materialized_table::index_read::IndexRead;
use crate::materialized_table::indexes::MAX_READ_ROWS;

/// A read whose rows include too few matches is repeated with a limit that is this many times as large.
const LIMIT_GROWTH: usize = 8;

/// The responses of all shards to one read of an index.
struct IndexResponses {
    /// The rows of each shard, with their counts. `None` if the table must be scanned instead.
    rows: Option<Vec<RecordBatch>>,
    table_row_count: u64,
}

impl Reader {
    /// Reads a superset of the rows that a query needs, in no particular order. `count_matches` counts the rows of a
    /// batch that pass the query's whole filter, and is called only if the read has a limit.
    ///
    /// Returns `None` if the caller must scan: the index is not ready, or too many rows are in its ranges.
    ///
    /// # Errors
    /// As [`Reader::look_up`].
    pub fn read_index(
        &self,
        read: &IndexRead,
        count_matches: &dyn Fn(&RecordBatch) -> usize,
        should_continue: &(dyn Fn() -> bool + Sync),
    ) -> OperatorResult<Option<Vec<RecordBatch>>> {
        let needed_count = read.limit().unwrap_or(0);
        let mut query = read.query.clone();
        while query.limit.is_none_or(|limit| limit <= MAX_READ_ROWS) {
            let Some(shards) = self.ask_index(&query, should_continue)?.rows else { break };

            // The table's first matches are among the first matches of its shards.
            let mut found = Vec::new();
            let mut is_complete = true;
            for stored in shards {
                let first_batch = found.len();
                for start in (0..stored.num_rows()).step_by(BATCH_ROWS) {
                    let slice = stored.slice(start, BATCH_ROWS.min(stored.num_rows() - start));
                    self.emit_stored(&slice, &mut collect_into(&mut found))?;
                }
                if query.limit == Some(stored.num_rows()) {
                    is_complete &=
                        found[first_batch..].iter().map(count_matches).sum::<usize>() >= needed_count;
                }
            }

            if is_complete {
                self.emit_uncommitted(None, &mut collect_into(&mut found))?;
                return Ok(Some(found));
            }
            query.limit = query.limit.map(|limit| limit * LIMIT_GROWTH);
        }
        Ok(None)
    }

    /// Makes the shards build the index of a read, and returns the table's number of committed rows.
    pub(in crate::materialized_table) fn prepare_index(&self, read: &IndexRead) -> OperatorResult<u64> {
        let query = IndexQuery { ranges: Vec::new(), ..read.query.clone() };
        Ok(self.ask_index(&query, &|| true)?.table_row_count)
    }

    fn ask_index(
        &self,
        query: &IndexQuery,
        should_continue: ShouldContinue<'_>,
    ) -> OperatorResult<IndexResponses> {
        let version = self.chosen_version(should_continue)?;
        let query = ShardQuery::Index(query.clone());
        let started_at = Instant::now();
        let responses = self.with_retries(should_continue, |location| {
            let mut table_row_count = 0;
            let mut rows = Vec::new();
            let mut is_indexed = true;
            for (head, response) in self.ask_at_one_version(location, &query, version.as_ref(), started_at)? {
                table_row_count += head.rows;
                let read = response.read(&mut |chunk| {
                    if let ShardChunk::Rows(batch) = chunk {
                        rows.push(batch);
                    }
                    true
                });
                match read {
                    Err(ShardError::Unindexed(_)) => is_indexed = false,
                    other => other?,
                }
            }
            Ok(IndexResponses { rows: is_indexed.then_some(rows), table_row_count })
        });

        match responses {
            Err(ShardError::Unindexed(_)) => Ok(IndexResponses { rows: None, table_row_count: 0 }),
            other => other.map_err(|error| self.to_operator_error(&error)),
        }
    }
}

fn collect_into(batches: &mut Vec<RecordBatch>) -> impl FnMut(RecordBatch) -> bool {
    |batch| {
        batches.push(batch);
        true
    }
}
