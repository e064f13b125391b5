//! Computes the rows over which the expressions of a write are evaluated.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender};
use std::time::Duration;

use arrow::array::{ArrayRef, RecordBatch};
use parking_lot::Mutex;
use streamkeeper_connector_api::collect::RowConsumer;
use streamkeeper_dataflow::config::JobSettings;
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::job::{JobHandle, JobStatus};
use streamkeeper_dataflow::{Error, OperatorError, OperatorResult};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_operators::materialized_table::TableTransaction;
use streamkeeper_start::launch::launch;

use super::TableHost;
use crate::session::direct::keys::Keys;
use crate::session::direct::query::{DirectQuery, Source, values};

/// How often a write that waits for its query checks for cancellation.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) enum QueryEvent {
    Rows(RecordBatch),
    End(Result<JobStatus, Error>),
}

pub(super) struct BatchSender(pub(super) SyncSender<QueryEvent>);

impl RowConsumer for BatchSender {
    fn rows(&self, batch: RecordBatch) -> OperatorResult<()> {
        // Ignore a send error, which occurs only when the write needs no more rows and is cancelling the job.
        let _ = self.0.send(QueryEvent::Rows(batch));
        Ok(())
    }
}

/// The job that computes a statement's rows, in this process.
pub(super) struct Query {
    pub(super) graph: JobGraph,
    pub(super) settings: JobSettings,
    /// The number of rows after which an unbounded query is complete.
    pub(super) limit: Option<u64>,
    pub(super) sender: SyncSender<QueryEvent>,
    /// The events from the query's job. The mutex is never contended. It only keeps `PlannedJob` `Sync`, as
    /// in earlier releases.
    pub(super) batches: Mutex<Receiver<QueryEvent>>,
}

impl Query {
    fn run(
        self,
        transaction: &mut TableTransaction,
        host: &dyn TableHost,
    ) -> OperatorResult<Vec<RecordBatch>> {
        let job = launch(self.graph, "write", &self.settings, None, Arc::default())
            .map_err(|error| OperatorError::coded(error, false))?;
        let cancel = job.canceller();
        let sender = self.sender;
        let report_end = move |job: JobHandle| drop(sender.send(QueryEvent::End(job.wait())));
        let waiter = std::thread::Builder::new().name("table-write".into()).spawn(move || report_end(job));

        let batches = self.batches.into_inner();
        let rows = match waiter {
            Ok(_) => collect(&batches, self.limit.unwrap_or(u64::MAX), transaction, host),
            Err(error) => Err(OperatorError::io("a thread for the statement's query", &error)),
        };
        cancel();
        rows
    }
}

fn collect(
    batches: &Receiver<QueryEvent>,
    mut remaining: u64,
    transaction: &mut TableTransaction,
    host: &dyn TableHost,
) -> OperatorResult<Vec<RecordBatch>> {
    let mut collected = Vec::new();
    while remaining > 0 {
        host.check_cancelled()?;
        transaction.heartbeat()?;
        match batches.recv_timeout(POLL_INTERVAL) {
            Ok(QueryEvent::Rows(rows)) => {
                let count = remaining.min(rows.num_rows() as u64);
                remaining -= count;
                transaction.reserve(&rows)?;
                collected.push(rows.slice(0, count as usize));
            }
            Ok(QueryEvent::End(Ok(JobStatus::Finished))) => break,
            Ok(QueryEvent::End(Err(Error::Task { source, .. }))) => return Err(source),
            Ok(QueryEvent::End(Err(error))) => return Err(OperatorError::coded(error, false)),
            Ok(QueryEvent::End(Ok(_))) | Err(RecvTimeoutError::Disconnected) => {
                return Err(OperatorError::from(
                    SqlState::QueryCanceled.error("the statement was cancelled"),
                ));
            }
            Err(RecvTimeoutError::Timeout) => {}
        }
    }
    Ok(collected)
}

/// Returns the rows of a prepared write's query, or `None` if it has none. A lookup requires the table's lock.
fn run_direct(query: &DirectQuery, transaction: &TableTransaction) -> OperatorResult<Option<RecordBatch>> {
    let rows = match &query.source {
        Source::Values(rows) => values(rows)?,
        Source::Table(read) => match read.keys()? {
            Keys::None => return Ok(None),
            Keys::Some(keys) => transaction.look_up(keys)?.project(&read.columns)?,
            Keys::TooMany => return Err(OperatorError::fatal("a prepared write must read only one key")),
        },
    };
    query.apply(rows)
}

/// The rows over which a statement's expressions are evaluated.
pub(super) enum Rows {
    None,
    Literal(RecordBatch),
    /// The query of a prepared write, with its parameter values.
    Direct {
        query: Arc<DirectQuery>,
        arguments: Arc<[ArrayRef]>,
    },
    Query(Box<Query>),
}

impl Rows {
    /// The parameter values of a prepared write.
    pub(super) fn arguments(&self) -> Option<Arc<[ArrayRef]>> {
        if let Self::Direct { arguments, .. } = self { Some(arguments.clone()) } else { None }
    }

    pub(super) fn compute(
        self,
        transaction: &mut TableTransaction,
        host: &dyn TableHost,
    ) -> OperatorResult<Vec<RecordBatch>> {
        let rows = match self {
            Self::None => None,
            Self::Literal(rows) => Some(rows),
            Self::Direct { query, .. } => run_direct(&query, transaction)?,
            Self::Query(query) => return query.run(transaction, host),
        };
        rows.iter().try_for_each(|rows| transaction.reserve(rows))?;
        Ok(Vec::from_iter(rows))
    }
}
