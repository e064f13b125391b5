//! Runs a query as a job in this process, with backpressure from the client.
//!
//! Invariant: the result ends without an error only if the job has finished, or has produced all the rows
//! that a LIMIT requests.

use std::collections::BTreeMap;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use arrow::array::RecordBatch;
use streamkeeper_connectors::collect::RowConsumer;
use streamkeeper_dataflow::job::{JobHandle, JobStatus};
use streamkeeper_dataflow::sql_state::SqlState;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql::config::RUNTIME_MODE;
use streamkeeper_sql::error::SqlError;
use streamkeeper_sql::parser::{Statement, parse_query};
use streamkeeper_sql::planning::bounded;
use streamkeeper_sql::session::{PlannedJob, Session, StatementResult};
use streamkeeper_types::schema::{DataType, Field};

use crate::engine::Engine;
use crate::error::{Result, error, of_message, of_sql};
use crate::interrupt::Interrupt;
use crate::lock;
use crate::query_limit::{Admission, QueryLimiter, QueryPermit};

/// How long a client may stop reading rows: while other queries are queued, and otherwise.
const STALL_TIMEOUTS: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(600));

/// How often a job that waits for its client checks the stall timeouts.
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Does something with a query in batch mode, which gives final rows; or else as a stream, which may read what does not end.
fn in_either_mode<T: Send>(
    engine: &mut dyn Engine,
    text: &str,
    work: impl Fn(&mut Session, &Statement) -> Result<T, SqlError> + Sync,
) -> Result<T> {
    let attempts = |session: &mut Session| {
        let query = Statement::Query(parse_query(text)?);
        let before = session.config().get(RUNTIME_MODE).unwrap_or("streaming").to_owned();
        let mut attempt = |mode| session.set(RUNTIME_MODE, mode).and_then(|_| work(session, &query));
        let done = attempt("batch").or_else(|error| {
            attempt("streaming").map_err(|other| {
                if error.state() == Some(SqlState::NotSupportedInBatchMode) { other } else { error }
            })
        });
        session.set(RUNTIME_MODE, &before).and(done)
    };
    let mut done = Err(error("XX000", "the query was not planned"));
    engine.with_tables(&mut |session| {
        done = bounded(|| attempts(session)).and_then(|done| done).map_err(|refused| of_sql(&refused))
    })?;
    done
}

/// The columns of a query in Flink SQL, and the types of its parameters.
pub(crate) fn describe(
    engine: &mut dyn Engine,
    text: &str,
) -> Result<(Vec<Field>, BTreeMap<usize, DataType>)> {
    in_either_mode(engine, text, |session, statement| match statement {
        Statement::Query(query) => session.describe_query(query),
        _ => Ok(Default::default()),
    })
}

/// The batch, or the final status, that the job hands to the connection.
#[derive(Default)]
struct ResultChannelState {
    batch: Option<RecordBatch>,
    /// The first reason counts.
    end: Option<Result<()>>,
}

struct ResultChannel {
    passing: Mutex<ResultChannelState>,
    changed: Condvar,
    limiter: Arc<QueryLimiter>,
}

impl ResultChannel {
    fn end(&self, how: Result<()>) {
        let mut passing = lock(&self.passing);
        if passing.end.get_or_insert(how).is_err() {
            passing.batch = None;
        }
        self.changed.notify_all();
    }
}

impl RowConsumer for ResultChannel {
    fn rows(&self, batch: RecordBatch) -> OperatorResult<()> {
        let (began, mut passing) = (Instant::now(), lock(&self.passing));
        while passing.end.is_none() && passing.batch.is_some() {
            let waited = began.elapsed();
            if waited > STALL_TIMEOUTS.1 || waited > STALL_TIMEOUTS.0 && self.limiter.has_waiters() {
                let why = if waited > STALL_TIMEOUTS.1 {
                    ""
                } else {
                    ", and other queries are queued (sql.postgres.max-queries)"
                };
                let message = format!(
                    "canceling statement: the client has not read any rows for {} s{why}",
                    waited.as_secs()
                );
                *passing = ResultChannelState { batch: None, end: Some(Err(error("57014", &message))) };
                return Err(OperatorError::fatal(message));
            }
            passing = self
                .changed
                .wait_timeout(passing, STALL_CHECK_INTERVAL)
                .unwrap_or_else(PoisonError::into_inner)
                .0;
        }
        if passing.end.is_none() {
            passing.batch = Some(batch);
            self.changed.notify_all();
        }
        Ok(())
    }
}

/// A running query. Dropping it cancels the query.
pub(crate) struct RunningQuery {
    passage: Arc<ResultChannel>,
    /// Rows that are still wanted of a job that does not end by itself.
    left: Option<u64>,
    cancel: Box<dyn Fn() + Send + Sync>,
}

/// The outcome of polling a running query.
pub(crate) enum Poll {
    Batch(RecordBatch),
    Pending,
    /// The result is complete. The client gets the notice, if there is one.
    End(Option<String>),
}

/// The kind of rows that a started query produces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResultKind {
    /// Final rows, which end.
    Final,
    /// The first rows of an unbounded, insert-only source.
    Preview,
    /// The changelog of an unbounded source, limited to this many current rows.
    ChangelogPreview(u64),
    /// A changelog that follows materialized tables.
    Subscription,
}

/// A query whose job has started.
pub(crate) struct StartedQuery {
    pub(crate) fields: Vec<Field>,
    pub(crate) kind: ResultKind,
    pub(crate) warnings: Vec<String>,
    pub(crate) running: RunningQuery,
}

/// A query's job, and the planner's warnings.
type JobWithWarnings = (Box<PlannedJob>, Vec<String>);

/// Plans a query whose rows go to `passage`.
fn plan(
    session: &mut Session,
    query: &Statement,
    passage: Arc<ResultChannel>,
    is_subscription: bool,
) -> Result<Option<JobWithWarnings>, SqlError> {
    // Describing the query has left the same warnings.
    session.take_warnings();
    session.collect_into(Some(passage));
    session.follow_tables(is_subscription);
    let planned = session.execute(query);
    session.follow_tables(false);
    session.collect_into(None);
    session.take_notes();
    let warnings = session.take_warnings();
    Ok(if let StatementResult::Job(job) = planned? { Some((job, warnings)) } else { None })
}

/// Starts a query once it is admitted.
pub(crate) fn start(
    engine: &mut dyn Engine,
    text: &str,
    is_subscription: bool,
    admission: &Admission,
    interrupt: &Interrupt,
) -> Result<StartedQuery> {
    let limiter = if is_subscription { &admission.subscriptions } else { &admission.queries };
    let permit = limiter.take(interrupt)?;
    let passage = Arc::new(ResultChannel {
        passing: Mutex::default(),
        changed: Condvar::new(),
        limiter: limiter.clone(),
    });
    let planner = admission.planners.take(interrupt)?;
    let planned = in_either_mode(engine, text, |session, query| {
        plan(session, query, passage.clone(), is_subscription)
    })?;
    drop(planner);
    let (rows, job, warnings) = planned
        .and_then(|(mut job, warnings)| Some((job.query.take()?, job, warnings)))
        .ok_or_else(|| error("XX000", "the statement is not a query"))?;
    let is_unbounded = job.graph.vertices.iter().any(|vertex| vertex.unbounded);
    let kind = match job.changelog_sample() {
        _ if is_subscription => ResultKind::Subscription,
        Some(limit) => ResultKind::ChangelogPreview(limit),
        None if rows.changelog || !rows.bounded => {
            let message = "a query over an unbounded stream has no final result: maintain its result with \
                 CREATE MATERIALIZED TABLE, follow it with SUBSCRIBE, or preview the source's rows with LIMIT";
            return Err(error("0A000", message));
        }
        None if is_unbounded => ResultKind::Preview,
        None => ResultKind::Final,
    };
    let running = RunningQuery::watch(engine.start(*job)?, passage, rows.limit, permit)?;
    Ok(StartedQuery { fields: rows.columns, kind, warnings, running })
}

impl RunningQuery {
    /// Starts the thread that reports the job's end and then releases its permit.
    fn watch(
        job: JobHandle,
        passage: Arc<ResultChannel>,
        limit: Option<u64>,
        permit: QueryPermit,
    ) -> Result<Self> {
        let running = Self { passage: passage.clone(), left: limit, cancel: Box::new(job.canceller()) };
        let wait = move || {
            let ended = job.wait();
            drop(permit);
            passage.end(match ended {
                Ok(JobStatus::Finished) => Ok(()),
                Ok(_) => Err(error("57014", "canceling statement due to user request")),
                // Tasks and attempts mean nothing to a client.
                Err(streamkeeper_dataflow::Error::Task { source, .. }) => {
                    Err(of_message("22000", &source.to_string()))
                }
                Err(failure) => Err(of_message("22000", &failure.to_string())),
            });
        };
        std::thread::Builder::new()
            .name("postgres-query".into())
            .spawn(wait)
            .map_err(|reason| error("53000", format!("cannot start a thread: {reason}")))?;
        Ok(running)
    }

    /// Waits at most `wait` for the next batch.
    pub(crate) fn poll(&mut self, wait: Duration) -> Result<Poll> {
        if self.left == Some(0) {
            return Ok(Poll::End(None));
        }
        let is_empty = |passing: &mut ResultChannelState| passing.batch.is_none() && passing.end.is_none();
        let waited = self.passage.changed.wait_timeout_while(lock(&self.passage.passing), wait, is_empty);
        let mut passing = waited.unwrap_or_else(PoisonError::into_inner).0;
        if let Some(batch) = passing.batch.take() {
            self.passage.changed.notify_all();
            let count = self.left.unwrap_or(u64::MAX).min(batch.num_rows() as u64);
            self.left = self.left.map(|left| left - count);
            return Ok(Poll::Batch(batch.slice(0, count as usize)));
        }
        passing.end.clone().map_or(Ok(Poll::Pending), |end| end.map(|()| Poll::End(None)))
    }
}

impl Drop for RunningQuery {
    fn drop(&mut self) {
        (self.cancel)();
        self.passage.end(Ok(()));
    }
}
