//! A SQL Gateway operation: the status and result of one statement. It advances when the client polls it.
//!
//! Invariants: a result contains each row once and in order, or ends with an error that is returned from then
//! on; it is never silently truncated. Closing the operation cancels a query's job, but not a job that writes
//! to a sink.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use streamkeeper_cluster_common::error::Error;
use streamkeeper_coordination::Error as CoordinationError;
use streamkeeper_coordination::jobs::JobState;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_diagnostics::warn;

use super::super::executions::{RESPONSE_DELAY, Write};
use super::super::reply::{Reply, RestError};
use super::cursor::{Cursor, PageRequest};
use super::page::{PageAddress, ResultHeader, ResultTable};
use crate::console::RowSerializer;
use crate::jobmanager::JobManagerHandle;

/// How long a job's status may be unavailable before the client gets an error. It is longer than the failover
/// from a leader whose host is down.
const UNAVAILABLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The initial delay of an empty response. Without a delay, clients would poll again immediately.
const MIN_EMPTY_RESPONSE_DELAY: Duration = Duration::from_millis(2);
const MAX_EMPTY_RESPONSE_DELAY: Duration = Duration::from_millis(100);

/// Access to the cluster's jobs on behalf of one client request.
pub(super) trait JobAccess {
    fn handle(&self) -> &JobManagerHandle;

    /// Fetches a query's batches from a position, which discards the earlier ones.
    fn fetch(&self, job: JobId, attempt: Option<u32>, from: u64) -> Result<FetchedBatches, RestError>;

    /// The path of a triggered savepoint; `None` while it is in progress.
    fn savepoint(&self, job: JobId, trigger: &str) -> Result<Option<String>, RestError>;
}

/// A query's batches, or the reason why there are none.
pub(super) struct FetchedBatches {
    pub(super) state: JobState,
    pub(super) attempt: Option<u32>,
    pub(super) batches: Vec<Vec<u8>>,
    /// Whether these are the last batches.
    pub(super) has_end: bool,
    pub(super) error: Option<String>,
}

/// The job event that completes a statement.
pub(super) enum AwaitedEvent {
    /// The job finishes successfully.
    Finish,
    /// The job reaches any terminal state.
    End,
    /// The savepoint with this trigger id completes.
    Savepoint(String),
}

enum OperationState {
    Done(ResultTable),
    AwaitingJob(JobId, AwaitedEvent),
    Writing(Arc<Write>),
    Query(Query),
    Failed(StatusCode, String),
    Canceled,
}

struct Query {
    job: JobId,
    serializer: Box<dyn RowSerializer>,
    cursor: Cursor,
    attempt: Option<u32>,
    /// Whether the end of the result was returned.
    is_finished: bool,
}

/// Since when a job's status has been unavailable.
#[derive(Default)]
pub(super) struct UnavailableSince(Option<Instant>);

impl UnavailableSince {
    /// Maps a 503 or 404 to `None` until [`UNAVAILABLE_TIMEOUT`] has passed, because a new or slow leader may
    /// not know the job yet.
    pub(super) fn tolerate<T>(&mut self, response: Result<T, RestError>) -> Result<Option<T>, RestError> {
        match response {
            Err(error)
                if [StatusCode::SERVICE_UNAVAILABLE, StatusCode::NOT_FOUND].contains(&error.status) =>
            {
                if self.0.get_or_insert_with(Instant::now).elapsed() < UNAVAILABLE_TIMEOUT {
                    Ok(None)
                } else {
                    Err(error)
                }
            }
            response => {
                self.0 = None;
                response.map(Some)
            }
        }
    }
}

pub(super) struct Operation {
    state: OperationState,
    unavailable_since: UnavailableSince,
}

impl Operation {
    fn new(state: OperationState) -> Self {
        Self { state, unavailable_since: UnavailableSince::default() }
    }

    pub(super) fn done(table: ResultTable) -> Self {
        Self::new(OperationState::Done(table))
    }

    pub(super) fn failed(error: RestError) -> Self {
        Self::new(OperationState::Failed(error.status, error.message))
    }

    pub(super) fn awaiting_job(job: JobId, event: AwaitedEvent) -> Self {
        Self::new(OperationState::AwaitingJob(job, event))
    }

    /// Starts a write to a plain table, and waits briefly for it. A client that
    /// does not poll the result then usually still sees the rows in its next statement.
    pub(super) fn writing(write: Arc<Write>) -> Self {
        write.start();
        let mut operation = Self::new(OperationState::Writing(write));
        operation.poll_write(RESPONSE_DELAY);
        operation
    }

    fn poll_write(&mut self, timeout: Duration) {
        let OperationState::Writing(write) = &self.state else { return };
        match write.poll(timeout) {
            Ok(Some(summary)) => self.state = OperationState::Done(ResultTable::rows_affected(summary)),
            Ok(None) => {}
            Err(error) => *self = Self::failed(error),
        }
    }

    pub(super) fn query(job: JobId, serializer: Box<dyn RowSerializer>, limit: Option<u64>) -> Self {
        Self::new(OperationState::Query(Query {
            job,
            serializer,
            cursor: Cursor::new(limit),
            attempt: None,
            is_finished: false,
        }))
    }

    /// The operation's status. As in Flink, a query is FINISHED as soon as its rows can be fetched.
    pub(super) fn status(&self) -> &'static str {
        match self.state {
            OperationState::Done(_) | OperationState::Query(_) => "FINISHED",
            OperationState::AwaitingJob(..) | OperationState::Writing(_) => "RUNNING",
            OperationState::Failed(..) => "ERROR",
            OperationState::Canceled => "CANCELED",
        }
    }

    pub(super) fn is_finished(&self) -> bool {
        !matches!(
            self.state,
            OperationState::AwaitingJob(..)
                | OperationState::Writing(_)
                | OperationState::Query(Query { is_finished: false, .. })
        )
    }

    /// The result of an operation that is not a query, or `None` while it runs.
    pub(super) fn result(&self) -> Result<Option<&ResultTable>, RestError> {
        match &self.state {
            OperationState::Done(table) => Ok(Some(table)),
            OperationState::Failed(status, message) => Err(RestError::new(*status, message.clone())),
            OperationState::Canceled => {
                Err(RestError::new(StatusCode::CONFLICT, "The operation was cancelled."))
            }
            OperationState::AwaitingJob(..) | OperationState::Writing(_) | OperationState::Query(_) => {
                Ok(None)
            }
        }
    }

    /// The size of the buffered result.
    pub(super) fn buffered_bytes(&self) -> usize {
        match &self.state {
            OperationState::Done(table) => table.memory_bytes(),
            OperationState::Failed(_, message) => message.len(),
            _ => 0,
        }
    }

    /// Cancels the query or the awaited job. A completed operation is unchanged.
    pub(super) fn cancel(&mut self, handle: &JobManagerHandle) -> Result<(), RestError> {
        if let OperationState::Writing(write) = &self.state {
            // Leave the state unchanged: only the write's outcome shows whether it has taken effect.
            write.cancel();
        } else if let OperationState::Query(Query { job, is_finished: false, .. })
        | OperationState::AwaitingJob(job, AwaitedEvent::Finish) = self.state
        {
            cancel(handle, job)?;
            self.state = OperationState::Canceled;
        }
        Ok(())
    }

    /// Releases an operation that will not be polled again.
    pub(super) fn close(&mut self, handle: &JobManagerHandle) {
        if let OperationState::Query(query) = &mut self.state {
            query.cancel_unless_finished(handle);
        }
    }

    /// Completes or fails the operation if its write or its awaited job event has finished.
    pub(super) fn poll_awaited_event(&mut self, jobs: &dyn JobAccess) {
        self.poll_write(Duration::ZERO);
        let OperationState::AwaitingJob(job, event) = &self.state else { return };
        match self.unavailable_since.tolerate(awaited_result(jobs, *job, event)) {
            Ok(Some(Some(table))) => self.state = OperationState::Done(table),
            Ok(_) => {}
            Err(error) => *self = Self::failed(error),
        }
    }

    pub(super) fn page(
        &mut self,
        jobs: &dyn JobAccess,
        address: &PageAddress<'_>,
    ) -> Result<Reply, RestError> {
        self.poll_awaited_event(jobs);
        let query = match &mut self.state {
            OperationState::Done(table) => return table.page(address),
            OperationState::AwaitingJob(job, AwaitedEvent::Savepoint(_)) => {
                let reasons = jobs.handle().job(*job)?.map(|view| view.problems).unwrap_or_default();
                return Ok(Reply::Delayed(MAX_EMPTY_RESPONSE_DELAY, Box::new(address.waiting(&reasons))));
            }
            OperationState::AwaitingJob(..) | OperationState::Writing(_) => {
                return Ok(Reply::Delayed(MAX_EMPTY_RESPONSE_DELAY, Box::new(address.not_ready())));
            }
            OperationState::Failed(status, message) => return Err(RestError::new(*status, message.clone())),
            OperationState::Canceled => {
                return Err(RestError::new(StatusCode::CONFLICT, "The operation was cancelled."));
            }
            OperationState::Query(query) => query,
        };

        let (from, max_rows) =
            match query.cursor.resolve_token(address.token).map_err(RestError::bad_request)? {
                PageRequest::Next { from, max_rows } => (from, max_rows),
                PageRequest::Repeat(served) => {
                    let mut batches = Vec::new();
                    if served.batch_count > 0 {
                        batches = jobs.fetch(query.job, query.attempt, served.first_batch)?.batches;
                    }
                    let gone = || {
                        RestError::new(StatusCode::CONFLICT, "The rows of this page are no longer available.")
                    };
                    let (reply, _) = query.serialize_page(
                        batches.get(..served.batch_count).ok_or_else(gone)?,
                        served.rows,
                        address,
                    )?;
                    return Ok(reply);
                }
                PageRequest::End => return Ok(query.finish(jobs, address)),
            };

        let fetched = self.unavailable_since.tolerate(jobs.fetch(query.job, query.attempt, from));
        let (batches, has_end) = match fetched.and_then(|fetched| query.accept_batches(fetched)) {
            Ok(accepted) => accepted,
            Err(error) => {
                query.cancel_unless_finished(jobs.handle());
                self.state = OperationState::Failed(error.status, error.message.clone());
                return Err(error);
            }
        };

        // Serialize before advancing the cursor, so that the client can retry in the other format.
        let page = catch_unwind(AssertUnwindSafe(|| query.serialize_page(&batches, max_rows, address)));
        let (reply, rows) = page.unwrap_or_else(|panic| {
            query.cancel_unless_finished(jobs.handle());
            resume_unwind(panic)
        })?;
        query.cursor.advance(batches.len(), rows, has_end);
        Ok(match query.cursor.empty_pages() {
            0 => reply,
            pages => Reply::Delayed(
                MIN_EMPTY_RESPONSE_DELAY.saturating_mul(pages).min(MAX_EMPTY_RESPONSE_DELAY),
                Box::new(reply),
            ),
        })
    }
}

impl Query {
    fn header(&self) -> ResultHeader<'_> {
        ResultHeader {
            columns: self.serializer.columns(),
            job: Some(self.job),
            is_query: true,
            has_content: true,
        }
    }

    /// Extracts the fetched batches and whether they are the last, or the error that ends the result.
    fn accept_batches(&mut self, fetched: Option<FetchedBatches>) -> Result<(Vec<Vec<u8>>, bool), RestError> {
        let Some(FetchedBatches { state, attempt, batches, has_end, error }) = fetched else {
            return Ok((Vec::new(), false));
        };
        self.attempt = attempt;
        check_query_state(self.job, state, error)?;
        Ok((batches, has_end))
    }

    fn serialize_page(
        &self,
        batches: &[Vec<u8>],
        max_rows: u64,
        address: &PageAddress<'_>,
    ) -> Result<(Reply, u64), RestError> {
        let mut rows = Vec::new();
        let count = self
            .serializer
            .write(batches, max_rows, address.format, &mut rows)
            .map_err(|error| RestError::bad_request(error.to_string()))?;
        Ok((address.page(&self.header(), Some(&rows)), count))
    }

    /// Acknowledges the last rows, which lets the job finish. The job is cancelled if its input continues, or
    /// if it cannot be notified.
    fn finish(&mut self, jobs: &dyn JobAccess, address: &PageAddress<'_>) -> Reply {
        let end_position = if self.is_finished { None } else { self.cursor.position_after_end() };
        self.is_finished |= end_position.is_some_and(|from| jobs.fetch(self.job, self.attempt, from).is_ok());
        self.cancel_unless_finished(jobs.handle());
        address.page(&self.header(), None)
    }

    fn cancel_unless_finished(&mut self, handle: &JobManagerHandle) {
        if !std::mem::replace(&mut self.is_finished, true)
            && let Err(error) = cancel(handle, self.job)
        {
            warn!(
                Retry,
                "cannot cancel job {}, which keeps running until its client heartbeat times out: {}",
                self.job,
                error.message
            );
        }
    }
}

/// Fails if a query's job has ended while its rows were still being fetched.
pub(super) fn check_query_state(job: JobId, state: JobState, error: Option<String>) -> Result<(), RestError> {
    let message = match state {
        JobState::Failed => format!("The query failed: {}", error.unwrap_or_default()),
        JobState::Canceled | JobState::Finished => format!(
            "The query ended before all its rows were fetched: job {job} was cancelled, or no rows were \
             requested within client.heartbeat.timeout."
        ),
        _ => return Ok(()),
    };
    Err(RestError::new(StatusCode::CONFLICT, message))
}

/// Cancels a job unless it has ended.
pub(super) fn cancel(handle: &JobManagerHandle, job: JobId) -> Result<(), RestError> {
    match handle.cancel(job) {
        Err(Error::Coordination(CoordinationError::JobEnded { .. } | CoordinationError::NoJob { .. })) => {
            Ok(())
        }
        cancelled => Ok(cancelled?),
    }
}

/// The result of a statement that waits for a job, or `None` while it still waits.
fn awaited_result(
    jobs: &dyn JobAccess,
    job: JobId,
    event: &AwaitedEvent,
) -> Result<Option<ResultTable>, RestError> {
    let view = jobs
        .handle()
        .job(job)?
        .ok_or_else(|| RestError::not_found(format!("Job {job} is no longer known.")))?;
    let failed = |message| Err(RestError::new(StatusCode::CONFLICT, message));
    match (event, view.state) {
        (AwaitedEvent::Savepoint(trigger), state) => match jobs.savepoint(job, trigger) {
            Err(error) if error.status == StatusCode::NOT_FOUND => failed(format!(
                "The leader has changed, so it is unknown whether the savepoint was taken: job {job} \
                 is {state}. Check the job's events."
            )),
            // Wait for the job to end, so that a job restored from the savepoint does not overlap with it.
            Ok(Some(path)) if state.is_terminal() => {
                Ok(Some(ResultTable::single_value("savepoint path", path)))
            }
            Ok(_) => Ok(None),
            Err(error) => Err(error),
        },
        (AwaitedEvent::End, state) => Ok(state.is_terminal().then(ResultTable::ok)),
        (AwaitedEvent::Finish, JobState::Finished) => Ok(Some(ResultTable::job(job))),
        (AwaitedEvent::Finish, JobState::Failed) => {
            failed(format!("Job {job} failed: {}", view.error.unwrap_or_default()))
        }
        (AwaitedEvent::Finish, JobState::Canceled) => failed(format!("Job {job} was cancelled.")),
        (AwaitedEvent::Finish, _) => Ok(None),
    }
}
