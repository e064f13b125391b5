//! Runs one statement against a plain table: computes its rows, and adds them to a transaction.
//!
//! Invariant: a statement changes its transaction only after its query has ended, so the query never sees the
//! statement's own rows. All deletions precede all insertions, so an UPDATE may permute keys.

use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use arrow::array::{AsArray, BooleanArray, RecordBatch};
use arrow::compute::{concat_batches, filter_record_batch, is_not_null, not, take_record_batch};
use streamkeeper_connectors::collect::RowConsumer;
use streamkeeper_dataflow::config::JobSettings;
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::job::{JobHandle, JobStatus, launch};
use streamkeeper_dataflow::sql_state::SqlState;
use streamkeeper_dataflow::{Error, OperatorError, OperatorResult};

use super::direct_query::DirectQuery;
use super::projection::{Projection, evaluate, side_by_side, with_arguments};
use super::{CreatedTable, TableHost, Transaction, table_name};
use crate::expr::{ExprRef, clock};
use crate::local_tables::{LocalTables, TableKey};
use crate::operators::materialized_table::{LocalTable, Shape, TableTransaction};

/// How often a write that waits for its query checks for cancellation.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The table that a statement writes.
pub(super) struct Target {
    pub(super) key: TableKey,
    pub(super) shape: Shape,
    pub(super) local: Option<Arc<LocalTable>>,
    pub(super) store: Arc<LocalTables>,
    pub(super) max_bytes: u64,
}

impl Target {
    pub(super) fn begin(&self) -> OperatorResult<TableTransaction> {
        TableTransaction::new(table_name(&self.key), self.shape.clone(), self.local.clone(), self.max_bytes)
    }
}

/// The action on a duplicate key: the executable form of
/// [`ConflictAction`](crate::binder::write::ConflictAction).
pub(super) enum Conflict {
    Fail,
    Skip,
    Replace,
    Update { columns: Projection, condition: Option<ExprRef> },
}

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
            .map_err(OperatorError::fatal)?;
        let cancel = job.canceller();
        let sender = self.sender;
        let report_end = move |job: JobHandle| drop(sender.send(QueryEvent::End(job.wait())));
        let waiter = std::thread::Builder::new().name("table-write".into()).spawn(move || report_end(job));

        let batches = self.batches.into_inner().unwrap_or_else(PoisonError::into_inner);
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
        host.check_cancelled().map_err(OperatorError::fatal)?;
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
            Ok(QueryEvent::End(Err(error))) => return Err(OperatorError::fatal(error)),
            Ok(QueryEvent::End(Ok(_))) | Err(RecvTimeoutError::Disconnected) => {
                return Err(OperatorError::fatal(SqlState::QueryCanceled.tag("the statement was cancelled")));
            }
            Err(RecvTimeoutError::Timeout) => {}
        }
    }
    Ok(collected)
}

/// The rows over which a statement's expressions are evaluated.
pub(super) enum Rows {
    None,
    Literal(RecordBatch),
    /// The query of a prepared write, with one row of parameter values.
    Direct {
        query: Arc<DirectQuery>,
        arguments: RecordBatch,
    },
    Query(Box<Query>),
}

/// How a statement changes a table with the [`Rows`] of an execution.
pub(super) struct Change {
    pub(super) target: Target,
    /// Whether the table must be locked, because the changes depend on its current rows.
    pub(super) needs_lock: bool,
    pub(super) truncates: bool,
    pub(super) deleted: Option<Projection>,
    pub(super) inserted: Option<Projection>,
    pub(super) on_conflict: Conflict,
}

impl Change {
    /// Adds the statement's changes to a transaction, and returns the number of affected rows. With `checks_keys`,
    /// a duplicate key is reported now, and not only by the commit.
    pub(super) fn stage(
        &self,
        rows: Rows,
        transaction: &mut TableTransaction,
        host: &dyn TableHost,
        checks_keys: bool,
    ) -> OperatorResult<u64> {
        if self.needs_lock {
            transaction.lock_for_reading(host)?;
        }

        let _statement_time = clock::hold();
        let mut direct_arguments = None;
        let batches = match rows {
            Rows::None => Vec::new(),
            Rows::Literal(rows) => transaction.reserve(&rows).map(|()| vec![rows])?,
            Rows::Direct { query, arguments } => {
                let Some(rows) = query.run(direct_arguments.insert(arguments), transaction)? else {
                    return Ok(0);
                };
                transaction.reserve(&rows)?;
                vec![rows]
            }
            Rows::Query(query) => query.run(transaction, host)?,
        };

        if self.truncates {
            transaction.truncate(host)?;
        }
        if !matches!(self.on_conflict, Conflict::Fail) {
            return self.upsert(&batches, direct_arguments.as_ref(), transaction);
        }
        let batches = self.delete(batches, transaction)?;

        for rows in &batches {
            transaction.heartbeat()?;
            let Some(inserted) = &self.inserted else { break };
            let inserted = inserted.apply(rows)?;
            if checks_keys {
                transaction.check_keys_are_new(&inserted)?;
            }
            transaction.insert(&inserted)?;
        }
        Ok(batches.iter().map(|rows| rows.num_rows() as u64).sum())
    }

    /// Deletes the old rows. Returns the query's rows, deduplicated to one per deleted row, because a join
    /// may match a row several times.
    fn delete(
        &self,
        batches: Vec<RecordBatch>,
        transaction: &mut TableTransaction,
    ) -> OperatorResult<Vec<RecordBatch>> {
        let Some(deleted) = &self.deleted else { return Ok(batches) };
        let mut seen = transaction.key_set()?;
        let mut distinct = Vec::new();
        for mut rows in batches {
            transaction.heartbeat()?;
            let mut old = deleted.apply(&rows)?;
            if let Some(seen) = &mut seen {
                let is_first = seen.add(&old)?;
                old = filter_record_batch(&old, &is_first)?;
                rows = filter_record_batch(&rows, &is_first)?;
            }
            transaction.delete(&old)?;
            distinct.push(rows);
        }
        Ok(distinct)
    }

    /// Inserts rows whose keys may already exist in the table. Returns the number of inserted and updated
    /// rows.
    fn upsert(
        &self,
        batches: &[RecordBatch],
        arguments: Option<&RecordBatch>,
        transaction: &mut TableTransaction,
    ) -> OperatorResult<u64> {
        let (Some(inserted), Some(mut seen)) = (&self.inserted, transaction.key_set()?) else { return Ok(0) };
        let mut count = 0;
        for rows in batches {
            transaction.heartbeat()?;
            let mut new = inserted.apply(rows)?;
            transaction.check_constraints(&new)?;

            let is_first = seen.add(&new)?;
            new = match self.on_conflict {
                Conflict::Update { .. } if is_first.false_count() > 0 => {
                    let message = "ON CONFLICT DO UPDATE command cannot affect row a second time";
                    return Err(OperatorError::fatal(SqlState::CardinalityViolation.tag(message)));
                }
                Conflict::Replace => take_record_batch(&new, &transaction.last_row_of_each_key(&new)?)?,
                _ => filter_record_batch(&new, &is_first)?,
            };

            let old = transaction.find(&new)?;
            let has_conflict = is_not_null(old.column(self.target.shape.key[0]))?;
            let conflicting =
                [filter_record_batch(&old, &has_conflict)?, filter_record_batch(&new, &has_conflict)?];
            let added = filter_record_batch(&new, &not(&has_conflict)?)?;
            let [replaced, replacements] = self.resolve(conflicting, arguments)?;

            transaction.delete(&replaced)?;
            transaction.insert(&concat_batches(&inserted.schema, [&replacements, &added])?)?;
            count += (replaced.num_rows() + added.num_rows()) as u64;
        }
        Ok(count)
    }

    /// Applies the conflict action to existing rows and the inserted rows that conflict with them. Returns
    /// the rows to replace, and their replacements.
    fn resolve(
        &self,
        [old, new]: [RecordBatch; 2],
        arguments: Option<&RecordBatch>,
    ) -> OperatorResult<[RecordBatch; 2]> {
        let (columns, condition) = match &self.on_conflict {
            Conflict::Update { columns, condition } if old.num_rows() > 0 => (columns, condition),
            Conflict::Replace => return Ok([old, new]),
            _ => return Ok([old.slice(0, 0), new.slice(0, 0)]),
        };

        let mut pairs = side_by_side(&old, &new)?;
        if let Some(arguments) = arguments {
            pairs = with_arguments(&pairs, arguments)?;
        }
        let is_updated = match condition {
            Some(condition) => evaluate(condition, &pairs)?.as_boolean().clone(),
            None => BooleanArray::from(vec![true; pairs.num_rows()]),
        };
        Ok([
            filter_record_batch(&old, &is_updated)?,
            columns.apply(&filter_record_batch(&pairs, &is_updated)?)?,
        ])
    }

    /// Converts a batch of COPY rows from text, and inserts it.
    pub(super) fn copy(
        &self,
        texts: &RecordBatch,
        transaction: &mut TableTransaction,
    ) -> Result<(), CopyError> {
        let Some(inserted) = &self.inserted else { return Ok(()) };
        let convert = |count: usize| {
            let rows = inserted.apply(&texts.slice(0, count))?;
            transaction.check_constraints(&rows).map(|()| rows)
        };

        let rows = convert(texts.num_rows()).map_err(|error| {
            let counts: Vec<usize> = (1..=texts.num_rows()).collect();
            let row = counts.partition_point(|count| convert(*count).is_ok());
            let error = convert(texts.num_rows().min(row + 1)).err().unwrap_or(error);
            CopyError { row: Some(row), message: error.to_string() }
        })?;
        let inserted = transaction
            .reserve(&rows)
            .and_then(|()| transaction.heartbeat())
            .and_then(|()| transaction.insert(&rows));
        inserted.map_err(|error| CopyError { row: None, message: error.to_string() })
    }
}

/// The error for a rejected batch of COPY rows.
#[derive(Debug)]
#[doc(hidden)]
pub struct CopyError {
    /// The position of the first invalid row, if a single row is the cause.
    pub row: Option<usize>,
    pub message: String,
}

/// A planned statement that writes to a plain table, or a FLUSH.
#[doc(hidden)]
pub struct PlannedWrite {
    /// `None` for a FLUSH.
    pub(super) change: Option<Arc<Change>>,
    pub(super) rows: Rows,
    creates_table: bool,
}

impl PlannedWrite {
    pub(super) const FLUSH: Self = Self { change: None, rows: Rows::None, creates_table: false };

    pub(super) fn new(change: Arc<Change>, rows: Rows) -> Self {
        Self { change: Some(change), rows, creates_table: false }
    }

    /// The target table, or `None` for a FLUSH.
    pub(super) fn table(&self) -> Option<&TableKey> {
        self.change.as_ref().map(|change| &change.target.key)
    }

    pub(super) fn set_creates_table(&mut self, creates_table: bool) {
        self.creates_table = creates_table;
    }

    /// The table of a `CREATE TABLE … AS`, which must be dropped if the write fails.
    pub fn created_table(&self) -> Option<CreatedTable> {
        if self.creates_table { self.table().cloned().map(CreatedTable) } else { None }
    }

    pub fn is_flush(&self) -> bool {
        self.change.is_none()
    }

    /// Whether the write runs a job.
    pub fn has_query(&self) -> bool {
        matches!(self.rows, Rows::Query(_))
    }

    /// The statement's keyword: `INSERT`, `UPDATE`, `DELETE`, `TRUNCATE` or `FLUSH`.
    pub fn verb(&self) -> &'static str {
        match self.change.as_ref().map(|change| (change.deleted.is_some(), change.inserted.is_some())) {
            Some((false, true)) => "INSERT",
            Some((true, true)) => "UPDATE",
            Some((true, false)) => "DELETE",
            Some((false, false)) => "TRUNCATE",
            None => "FLUSH",
        }
    }

    /// The verb and the table, such as `UPDATE shop.stock`.
    pub fn summary(&self) -> String {
        self.table().map_or(self.verb().to_owned(), |key| format!("{} {}", self.verb(), table_name(key)))
    }

    /// Runs the statement as a transaction of its own, and returns the number of affected rows.
    ///
    /// # Errors
    /// When the statement fails. It has then changed nothing, unless the SQLSTATE is 40003
    /// (`statement_completion_unknown`).
    pub fn run(self, host: &dyn TableHost) -> Result<u64, String> {
        let mut transaction = Transaction::default();
        let rows = transaction.execute(self, host, false)?;
        transaction.commit(host).map(|()| rows)
    }
}

/// The message for a completed write, such as `2 rows updated`.
#[doc(hidden)]
pub fn write_summary(verb: &str, rows: u64) -> String {
    let participle = match verb {
        "INSERT" => "inserted",
        "UPDATE" => "updated",
        "DELETE" => "deleted",
        _ => return "OK".to_owned(),
    };
    format!("{rows} {} {participle}", if rows == 1 { "row" } else { "rows" })
}
