//! Runs a query as a job in this process, with backpressure from the client.
//!
//! Invariant: the result ends without an error only if the job has finished, or has produced all the rows
//! that a LIMIT requests.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use arrow::array::RecordBatch;
use streamkeeper_connectors::collect::RowConsumer;
use streamkeeper_dataflow::job::JobStatus;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql::config::RUNTIME_MODE;
use streamkeeper_sql::error::SqlError;
use streamkeeper_sql::parser::{Statement, parse_query};
use streamkeeper_sql::planning::bounded;
use streamkeeper_sql::session::{PlannedJob, Session, StatementResult};
use streamkeeper_types::schema::{DataType, Field};

use crate::engine::Engine;
use crate::error::{Result, error, of_message, of_sql};
use crate::lock;
use crate::query_limit::QueryLimiter;

/// How long a client may stop reading rows: while other queries are queued, and otherwise.
const STALL_TIMEOUTS: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(600));

/// Interval between checks whether the other side is still waiting.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Ends a statement early on a cancel request, a statement timeout or a disconnect.
pub(crate) struct Interrupt {
    pub(crate) socket: Arc<TcpStream>,
    is_cancelled: AtomicBool,
    deadline: Mutex<Option<Instant>>,
}

impl Interrupt {
    pub(crate) fn new(socket: Arc<TcpStream>) -> Self {
        Self { socket, is_cancelled: false.into(), deadline: Mutex::default() }
    }

    /// A statement begins: what was cancelled before is not this one.
    pub(crate) fn begin(&self, timeout: Option<Duration>) {
        self.is_cancelled.store(false, Ordering::Relaxed);
        *lock(&self.deadline) = timeout.map(|timeout| Instant::now() + timeout);
    }

    pub(crate) fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
    }

    /// Fails when the statement is to end. Only for the connection's own thread, while that does not read.
    pub(crate) fn check(&self) -> Result<()> {
        if self.is_cancelled.load(Ordering::Relaxed) {
            return Err(error("57014", "canceling statement due to user request"));
        }
        if lock(&self.deadline).is_some_and(|deadline| Instant::now() >= deadline) {
            return Err(error("57014", "canceling statement due to statement timeout"));
        }
        let peeked = self.socket.set_nonblocking(true).and_then(|()| self.socket.peek(&mut [0]));
        let is_there = peeked.map_or_else(|error| error.kind() == ErrorKind::WouldBlock, |bytes| bytes > 0);
        if self.socket.set_nonblocking(false).is_ok() && is_there {
            Ok(())
        } else {
            Err(error("08006", "connection to client lost"))
        }
    }
}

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
            attempt("streaming")
                .map_err(|other| if error.message.contains("in batch mode") { other } else { error })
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
    places: Arc<QueryLimiter>,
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
            if waited > STALL_TIMEOUTS.1 || waited > STALL_TIMEOUTS.0 && self.places.are_wanted() {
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
                .wait_timeout(passing, 10 * POLL_INTERVAL)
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

fn plan(
    session: &mut Session,
    query: &Statement,
    passage: Arc<ResultChannel>,
) -> Result<Option<Box<PlannedJob>>, SqlError> {
    session.collect_into(Some(passage));
    let planned = session.execute(query);
    session.collect_into(None);
    drop((session.take_warnings(), session.take_notes()));
    Ok(if let StatementResult::Job(job) = planned? { Some(job) } else { None })
}

/// Starts a query in Flink SQL, once there is a place for it. Gives its columns as well.
pub(crate) fn start(
    engine: &mut dyn Engine,
    text: &str,
    places: &Arc<QueryLimiter>,
    interrupt: &Interrupt,
) -> Result<(Vec<Field>, RunningQuery)> {
    let place = places.take(&|| interrupt.check())?;
    let passage = Arc::new(ResultChannel {
        passing: Mutex::default(),
        changed: Condvar::new(),
        places: places.clone(),
    });
    let job = in_either_mode(engine, text, |session, query| plan(session, query, passage.clone()))?;
    let Some((rows, job)) =
        job.and_then(|mut job| Some((job.query.take().filter(|rows| rows.bounded && !rows.changelog)?, job)))
    else {
        let message = "a query over an unbounded stream has no final result: maintain its result with CREATE \
         MATERIALIZED TABLE, or sample some rows with LIMIT";
        return Err(error("0A000", message));
    };
    let job = engine.start(*job)?;
    let running =
        RunningQuery { passage: passage.clone(), left: rows.limit, cancel: Box::new(job.canceller()) };
    let wait = move || {
        let ended = job.wait();
        drop(place);
        passage.end(match ended {
            Ok(JobStatus::Finished) => Ok(()),
            Ok(_) => Err(error("57014", "canceling statement due to user request")),
            // Tasks and attempts mean nothing to a client.
            Err(failure) => {
                Err(of_message("22000", failure.to_string().splitn(2, "): ").last().unwrap_or_default()))
            }
        });
    };
    std::thread::Builder::new()
        .name("postgres-query".into())
        .spawn(wait)
        .map_err(|reason| error("53000", format!("cannot start a thread: {reason}")))?;
    Ok((rows.columns, running))
}

impl RunningQuery {
    /// Waits for the next rows; `None`: all have come.
    pub(crate) fn next(&mut self, interrupt: &Interrupt) -> Result<Option<RecordBatch>> {
        while self.left != Some(0) {
            interrupt.check()?;
            let is_empty =
                |passing: &mut ResultChannelState| passing.batch.is_none() && passing.end.is_none();
            let waited =
                self.passage.changed.wait_timeout_while(lock(&self.passage.passing), POLL_INTERVAL, is_empty);
            let mut passing = waited.unwrap_or_else(PoisonError::into_inner).0;
            if let Some(batch) = passing.batch.take() {
                self.passage.changed.notify_all();
                let count = self.left.unwrap_or(u64::MAX).min(batch.num_rows() as u64);
                self.left = self.left.map(|left| left - count);
                return Ok(Some(batch.slice(0, count as usize)));
            }
            if let Some(end) = &passing.end {
                return end.clone().map(|()| None);
            }
        }
        Ok(None)
    }
}

impl Drop for RunningQuery {
    fn drop(&mut self) {
        (self.cancel)();
        self.passage.end(Ok(()));
    }
}
