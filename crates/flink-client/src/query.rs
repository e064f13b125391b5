//! Buffers the rows of a running SELECT until the program fetches them.
//!
//! Invariants: at most [`MAX_QUEUED_BATCHES`] batches are buffered, so a slow program backpressures its job.
//! A failure is reported after the rows that preceded it. Dropping the query cancels its job.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, TryRecvError, sync_channel};
use std::thread::JoinHandle;

use arrow::array::RecordBatch;
use serde_json::json;
use streamkeeper_sql_expr::udf::write_java_column;

use crate::RowFetcher;
use crate::protocol::Response;

const MAX_QUEUED_BATCHES: usize = 4;

pub(crate) struct Query {
    batches: Receiver<RecordBatch>,
    /// The number of rows that a LIMIT still allows.
    remaining_rows: u64,
    /// The fetcher thread. It must be dropped after `batches`, because closing that channel unblocks the
    /// thread.
    fetcher: FetcherThread,
}

struct FetcherThread {
    is_closed: Arc<AtomicBool>,
    thread: Option<JoinHandle<Result<(), String>>>,
}

impl FetcherThread {
    fn join(&mut self) -> Result<(), String> {
        let joined = self.thread.take().map_or(Ok(Ok(())), JoinHandle::join);
        joined.map_err(|_| "the thread that fetches the query's rows has panicked")?
    }
}

impl Drop for FetcherThread {
    fn drop(&mut self) {
        self.is_closed.store(true, Ordering::Relaxed);
        if let Err(error) = self.join() {
            tracing::debug!("a closed query has failed: {error}");
        }
    }
}

impl Query {
    pub(crate) fn start(fetch: RowFetcher, limit: Option<u64>) -> Result<Self, String> {
        let (sender, batches) = sync_channel(MAX_QUEUED_BATCHES);
        let is_closed = Arc::new(AtomicBool::new(false));
        let is_closed_in_thread = Arc::clone(&is_closed);
        let run = move || {
            let enqueue_batch = |batch: RecordBatch| {
                is_closed_in_thread.fetch_or(sender.send(batch).is_err(), Ordering::Relaxed);
            };
            fetch(&enqueue_batch, &|| is_closed_in_thread.load(Ordering::Relaxed))
        };
        let thread = std::thread::Builder::new().name("program-query".into()).spawn(run);
        let thread = thread.map_err(|error| format!("cannot start a thread for the query: {error}"))?;
        let fetcher = FetcherThread { is_closed, thread: Some(thread) };
        Ok(Self { batches, remaining_rows: limit.unwrap_or(u64::MAX), fetcher })
    }

    /// The next batch, which is empty if none is ready. `None` marks the end of the rows.
    pub(crate) fn fetch(&mut self) -> Result<Option<Response>, String> {
        if self.remaining_rows == 0 {
            return Ok(None);
        }
        let batch = match self.batches.try_recv() {
            Ok(batch) => batch,
            Err(TryRecvError::Empty) => return Ok(Some(json!({ "rows": 0 }).into())),
            Err(TryRecvError::Disconnected) => return self.fetcher.join().map(|()| None),
        };
        let rows = batch.num_rows().min(usize::try_from(self.remaining_rows).unwrap_or(usize::MAX));
        self.remaining_rows -= rows as u64;
        let mut data = Vec::new();
        for column in batch.slice(0, rows).columns() {
            write_java_column(column, &mut data);
        }
        Ok(Some(Response { json: json!({ "rows": rows, "columns": batch.num_columns() }), data }))
    }
}

#[cfg(test)]
mod tests {
    use arrow::array::{ArrayRef, Int32Array};

    use super::*;

    fn batch() -> RecordBatch {
        RecordBatch::try_from_iter([("n", Arc::new(Int32Array::from(vec![1, 2, 3])) as ArrayRef)]).unwrap()
    }

    /// Fetches all remaining rows. Returns their count and the query's result.
    fn drain(mut query: Query) -> (u64, Result<(), String>) {
        let mut rows = 0;
        loop {
            match query.fetch() {
                Ok(Some(response)) => rows += response.json["rows"].as_u64().unwrap(),
                end => return (rows, end.map(drop)),
            }
            std::thread::yield_now();
        }
    }

    #[test]
    fn limit_ends_an_unbounded_query_and_stops_its_blocked_fetcher() {
        let unbounded_fetcher: RowFetcher = Box::new(|rows, is_closed| {
            while !is_closed() {
                rows(batch());
            }
            Ok(())
        });
        assert_eq!(drain(Query::start(unbounded_fetcher, Some(7)).unwrap()), (7, Ok(())));
    }

    #[test]
    fn failure_is_reported_after_the_earlier_rows() {
        let failing: RowFetcher = Box::new(|rows, _| {
            rows(batch());
            Err("division by zero".into())
        });
        assert_eq!(drain(Query::start(failing, None).unwrap()), (3, Err("division by zero".into())));
    }
}
