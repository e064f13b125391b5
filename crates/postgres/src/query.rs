//! Runs a query as a job in this process, with backpressure from the client.
//!
//! Invariant: the result ends without an error only if the job has finished, or has produced all the rows
//! that a LIMIT requests.

use std::sync::Arc;
use std::time::{Duration, Instant};

use arrow::array::RecordBatch;
use parking_lot::{Condvar, Mutex};
use streamkeeper_connector_api::collect::RowConsumer;
use streamkeeper_dataflow::job::{JobHandle, JobStatus};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_queryable::versions::TableVersion;
use streamkeeper_sql::config::RUNTIME_MODE;
use streamkeeper_sql::session::{PlannedJob, QueryDescription, Session, StatementResult};
use streamkeeper_sql_operators::materialized_table::ResumableSubscriber;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{Statement, parse_query};
use streamkeeper_sql_parser::planning::bounded;
use streamkeeper_types::schema::Field;

use crate::engine::Engine;
use crate::error::{Result, error, of_coded, of_sql};
use crate::interrupt::Interrupt;
use crate::position::{cannot_resume, version_lost_error};
use crate::query_limit::{Admission, QueryLimiter, QueryPermit};

/// How long a client may stop reading rows before its query is cancelled.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a client may stop reading rows while other queries are queued.
const CONTENDED_STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// How often a job that waits for its client checks the stall timeouts.
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Calls `work` for a query in batch mode, which produces final rows. If that fails, retries in streaming
/// mode, which allows unbounded sources.
fn in_batch_or_streaming_mode<T: Send>(
    engine: &mut dyn Engine,
    text: &str,
    work: impl Fn(&mut Session, &Statement) -> Result<T, SqlError> + Sync,
) -> Result<T> {
    let attempts = |session: &mut Session| {
        session.serve_postgres_client();
        let query = Statement::Query(parse_query(text)?);
        let previous_mode = session.config().get(RUNTIME_MODE).unwrap_or("streaming").to_owned();

        let mut attempt = |mode| session.set(RUNTIME_MODE, mode).and_then(|_| work(session, &query));
        let result = attempt("batch").or_else(|error| {
            attempt("streaming").map_err(|streaming_error| {
                if error.state == Some(SqlState::NotSupportedInBatchMode) { streaming_error } else { error }
            })
        });

        session.set(RUNTIME_MODE, &previous_mode).and(result)
    };

    let mut result = Err(error("XX000", "the query was not planned"));
    engine.with_tables(&mut |session| {
        result = bounded(|| attempts(session)).and_then(|result| result).map_err(|cause| of_sql(&cause))
    })?;
    result
}

/// The columns of a query in Flink SQL, and the types of its parameters.
pub(crate) fn describe(engine: &mut dyn Engine, text: &str) -> Result<QueryDescription> {
    in_batch_or_streaming_mode(engine, text, |session, statement| match statement {
        Statement::Query(query) => session.describe_query(query),
        _ => Ok(Default::default()),
    })
}

/// How a query reads its tables.
#[derive(Debug, Clone)]
pub(crate) enum QueryMode {
    Snapshot,
    Subscription,
    /// A subscription that reports its table's versions. It starts at the given one, or else at the latest.
    ResumableSubscription(Option<TableVersion>),
}

/// An item of a job's output.
pub(crate) enum Output {
    Rows(RecordBatch),
    /// The rows of a resumable subscription so far reflect this version of its table.
    Version(TableVersion),
}

/// The state that a job shares with its connection: the next output and the final status.
#[derive(Default)]
struct ResultChannelState {
    output: Option<Output>,
    /// The final status. Only the first reported status is stored.
    final_status: Option<Result<()>>,
}

struct ResultChannel {
    state: Mutex<ResultChannelState>,
    changed: Condvar,
    limiter: Arc<QueryLimiter>,
}

impl ResultChannel {
    /// Records the final status unless one is already set, and drops the pending output if the status is an
    /// error.
    fn finish(&self, status: Result<()>) {
        let mut state = self.state.lock();
        if state.final_status.get_or_insert(status).is_err() {
            state.output = None;
        }
        self.changed.notify_all();
    }

    /// Passes output to the connection, as soon as it has taken the previous output.
    fn send(&self, output: Output) -> OperatorResult<()> {
        let (started_at, mut state) = (Instant::now(), self.state.lock());
        while state.final_status.is_none() && state.output.is_some() {
            let waited = started_at.elapsed();
            if waited > STALL_TIMEOUT || waited > CONTENDED_STALL_TIMEOUT && self.limiter.has_waiters() {
                let detail = if waited > STALL_TIMEOUT {
                    ""
                } else {
                    ", and other queries are queued (sql.postgres.max-queries)"
                };
                let message = format!(
                    "canceling statement: the client has not read any rows for {} s{detail}",
                    waited.as_secs()
                );
                *state =
                    ResultChannelState { output: None, final_status: Some(Err(error("57014", &message))) };
                return Err(OperatorError::fatal(message));
            }
            self.changed.wait_for(&mut state, STALL_CHECK_INTERVAL);
        }
        if state.final_status.is_none() {
            state.output = Some(output);
            self.changed.notify_all();
        }
        Ok(())
    }
}

impl RowConsumer for ResultChannel {
    fn rows(&self, batch: RecordBatch) -> OperatorResult<()> {
        self.send(Output::Rows(batch))
    }
}

/// Passes the versions of a resumable subscription through the channel of its rows, which keeps them in order.
struct VersionSender {
    channel: Arc<ResultChannel>,
    start_version: Option<TableVersion>,
}

impl ResumableSubscriber for VersionSender {
    fn start_version(&self) -> Option<TableVersion> {
        self.start_version.clone()
    }

    fn on_start_version_lost(&self) {
        self.channel.finish(Err(version_lost_error()));
    }

    fn on_version(&self, version: TableVersion) -> OperatorResult<()> {
        self.channel.send(Output::Version(version))
    }
}

impl VersionSender {
    fn attach_to(self, job: &mut PlannedJob) -> Result<()> {
        let is_resuming = self.start_version.is_some();
        if job.make_resumable(Arc::new(self)) {
            return Ok(());
        }

        let reason = "a RESUMABLE subscription can only filter and project one plain or materialized table, \
             without UDFs or CONFIG";
        if is_resuming {
            return Err(cannot_resume(reason));
        }
        Err(error(
            "0A000",
            format!("{reason}: create a materialized view of the query, and subscribe to that"),
        ))
    }
}

/// A running query. Dropping it cancels the query.
pub(crate) struct RunningQuery {
    channel: Arc<ResultChannel>,
    /// The number of rows that remain until the query's LIMIT, for a job that may be unbounded.
    remaining_rows: Option<u64>,
    cancel: Box<dyn Fn() + Send + Sync>,
}

/// The outcome of polling a running query.
pub(crate) enum Poll<T = RecordBatch> {
    Batch(T),
    Pending,
    /// The result is complete. The client gets the notice, if there is one.
    End(Option<String>),
}

/// The kind of rows that a started query produces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResultKind {
    /// A bounded result without updates.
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

/// Plans a query whose rows go to `channel`.
fn plan(
    session: &mut Session,
    query: &Statement,
    channel: Arc<ResultChannel>,
    is_subscription: bool,
) -> Result<Option<JobWithWarnings>, SqlError> {
    // Discard the warnings from describing the query: planning raises them again.
    session.take_warnings();

    session.collect_into(Some(channel));
    session.follow_tables(is_subscription);
    let planned = session.execute(query);
    session.follow_tables(false);
    session.collect_into(None);

    session.take_notes();
    let warnings = session.take_warnings();
    Ok(if let StatementResult::Job(job) = planned? { Some((job, warnings)) } else { None })
}

/// Waits for admission, then plans a query and starts its job.
pub(crate) fn start(
    engine: &mut dyn Engine,
    text: &str,
    mode: QueryMode,
    admission: &Admission,
    interrupt: &Interrupt,
) -> Result<StartedQuery> {
    let is_subscription = !matches!(mode, QueryMode::Snapshot);
    let limiter = if is_subscription { &admission.subscriptions } else { &admission.queries };
    let permit = limiter.acquire(interrupt)?;
    let channel = Arc::new(ResultChannel {
        state: Mutex::default(),
        changed: Condvar::new(),
        limiter: limiter.clone(),
    });

    let planner_permit = admission.planners.acquire(interrupt)?;
    let planned = in_batch_or_streaming_mode(engine, text, |session, query| {
        plan(session, query, channel.clone(), is_subscription)
    })?;
    drop(planner_permit);
    let (rows, mut job, warnings) = planned
        .and_then(|(mut job, warnings)| Some((job.query.take()?, job, warnings)))
        .ok_or_else(|| error("XX000", "the statement is not a query"))?;
    if let QueryMode::ResumableSubscription(start_version) = mode {
        VersionSender { channel: channel.clone(), start_version }.attach_to(&mut job)?;
    }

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

    let running = RunningQuery::spawn_job_watcher(engine.start(*job)?, channel, rows.limit, permit)?;
    Ok(StartedQuery { fields: rows.columns, kind, warnings, running })
}

impl RunningQuery {
    /// Starts a thread that waits for the job to end, reports the result, and then releases the query's
    /// permit.
    fn spawn_job_watcher(
        job: JobHandle,
        channel: Arc<ResultChannel>,
        limit: Option<u64>,
        permit: QueryPermit,
    ) -> Result<Self> {
        let running =
            Self { channel: channel.clone(), remaining_rows: limit, cancel: Box::new(job.canceller()) };
        let wait = move || {
            let ended = job.wait();
            drop(permit);

            channel.finish(match ended {
                Ok(JobStatus::Finished) => Ok(()),
                Ok(_) => Err(error("57014", "canceling statement due to user request")),
                // Strip the task and attempt prefix, which means nothing to a client.
                Err(streamkeeper_dataflow::Error::Task { source, .. }) => Err(of_coded("22000", source)),
                Err(failure) => Err(of_coded("22000", failure)),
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
        Ok(match self.poll_output(wait)? {
            Poll::Batch(Output::Rows(batch)) => Poll::Batch(batch),
            Poll::Batch(Output::Version(_)) | Poll::Pending => Poll::Pending,
            Poll::End(notice) => Poll::End(notice),
        })
    }

    /// Waits at most `wait` for the next batch or version.
    pub(crate) fn poll_output(&mut self, wait: Duration) -> Result<Poll<Output>> {
        if self.remaining_rows == Some(0) {
            return Ok(Poll::End(None));
        }

        let is_empty =
            |state: &mut ResultChannelState| state.output.is_none() && state.final_status.is_none();
        let mut state = self.channel.state.lock();
        self.channel.changed.wait_while_for(&mut state, is_empty, wait);
        if let Some(output) = state.output.take() {
            self.channel.changed.notify_all();
            let Output::Rows(batch) = output else { return Ok(Poll::Batch(output)) };
            let count = self.remaining_rows.unwrap_or(u64::MAX).min(batch.num_rows() as u64);
            self.remaining_rows = self.remaining_rows.map(|remaining_rows| remaining_rows - count);
            return Ok(Poll::Batch(Output::Rows(batch.slice(0, count as usize))));
        }
        state.final_status.clone().map_or(Ok(Poll::Pending), |end| end.map(|()| Poll::End(None)))
    }
}

impl Drop for RunningQuery {
    fn drop(&mut self) {
        (self.cancel)();
        self.channel.finish(Ok(()));
    }
}
