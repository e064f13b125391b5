//! Runs a client's script in this JobManager, and buffers its events until the client has read them.
//!
//! Invariants: only the user who has submitted a script can access it. A client gets each event once, in order,
//! even if it repeats a request. A query is paused while [`MAX_UNREAD_EVENTS`] events are unread.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;
use streamkeeper_cluster_access::audit::AuditEntry;
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::catalog::{Catalog, Change};
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_net::backoff::Backoff;

use super::super::api::{ApiState, Reply, RestError, RestRequest, invalid_parameter};
use super::super::executions::Execution;
use super::super::results::wait_reasons;
use super::super::script_output::ScriptOutput;
use super::super::scripts::console;
use super::leader::LeaderClient;
use super::operation::{self, AwaitedEvent, JobAccess, Operation, UnavailableSince, check_query_state};
use super::statement;
use crate::console::{RowSerializer, RunOptions, ScriptError, ScriptEvent, ScriptHost, StatementOutcome};

/// A query that only appends rows ends after this many.
const MAX_APPENDED_ROWS: u64 = 1000;

const MAX_UNREAD_EVENTS: usize = 8;

/// The delay of a response without events. Without it, clients would poll again immediately.
const EMPTY_RESPONSE_DELAY: Duration = Duration::from_millis(50);

/// The delay between two polls of a job or a write.
const POLL_BACKOFF: Backoff = Backoff::from_millis(2, 100);

/// How often the problems of a job are read.
const PROBLEMS_INTERVAL: Duration = Duration::from_millis(500);

/// Introduces a reason why a query has no running task.
const QUERY_PROBLEM: &str = "The query cannot start yet";

type Script = Execution<(), ScriptOutput>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ScriptRequest {
    script: String,
    dialect: Option<String>,
    database: Option<String>,
    parallelism: Option<u16>,
    restore_from: Option<String>,
    #[serde(default)]
    allow_non_restored_state: bool,
}

/// `POST /v1/streamkeeper/scripts`: registers a script, without starting it.
pub(in crate::rest) fn register(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let console = console(api)?.clone();
    let ScriptRequest { script, dialect, database, parallelism, restore_from, allow_non_restored_state } =
        request.parse_body("a script")?;
    let options = RunOptions { dialect, database, parallelism, restore_from, allow_non_restored_state };

    let id = JobId::random();
    let output = ScriptOutput { owner: request.user.clone(), events: Mutex::default() };
    let request = request.derive_request(&format!("{}/{id}", request.path), &[], None)?;
    let state = api.this.clone();
    api.scripts.register(id, output, move |execution| {
        // The state is gone only if the REST server has stopped.
        let Some(api) = state.upgrade() else { return Ok(()) };
        let mut host = Host {
            api: &api,
            request: &request,
            execution,
            problems: Vec::new(),
            problems_read_at: Instant::now(),
        };
        if let Err(ScriptError { message, place }) = console.run(&script, &options, &mut host) {
            host.report(ScriptEvent::Error { message, place });
        }
        Ok(())
    })?;
    Ok(Reply::Json(StatusCode::CREATED, json!({ "scriptid": id.to_string() })))
}

fn find(api: &ApiState, request: &RestRequest) -> Result<Arc<Script>, RestError> {
    let script = api.scripts.get(request.param("scriptid")).map_err(|_| {
        RestError::not_found(
            "The script is unknown here, as after a failover: check which of its statements took effect.",
        )
    })?;
    if script.shared.owner != request.user {
        return Err(RestError::new(
            StatusCode::FORBIDDEN,
            "The script belongs to the user who submitted it.",
        ));
    }
    Ok(script)
}

/// `PUT /v1/streamkeeper/scripts/:scriptid`: starts a script, unless it has been started.
pub(in crate::rest) fn start(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    find(api, request)?.start();
    Ok(json!({}).into())
}

/// `DELETE /v1/streamkeeper/scripts/:scriptid`: cancels the current statement, and skips the following ones.
pub(in crate::rest) fn cancel(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    find(api, request)?.cancel();
    Ok(json!({}).into())
}

/// `GET /v1/streamkeeper/scripts/:scriptid?from=`: the events from a position. Earlier ones are discarded.
pub(in crate::rest) fn poll(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let script = find(api, request)?;
    let from = request.query("from").unwrap_or("0");
    // Read the outcome first, so that no event can follow those of a response that reports the end.
    let has_ended = script.poll(Duration::ZERO)?.is_some();

    let mut unread = script.shared.events.lock();
    let acknowledged = from.parse::<u64>().ok().and_then(|from| from.checked_sub(unread.first));
    let acknowledged = acknowledged.filter(|count| *count <= unread.events.len() as u64);
    let acknowledged = acknowledged.ok_or_else(|| invalid_parameter("query", "from", from))?;
    unread.events.drain(..acknowledged as usize);
    unread.first += acknowledged;

    let next = unread.first + unread.events.len() as u64;
    let reply = json!({ "events": unread.events, "next": next, "ended": has_ended }).into();
    let is_idle = unread.events.is_empty() && !has_ended;
    Ok(if is_idle { Reply::Delayed(EMPTY_RESPONSE_DELAY, Box::new(reply)) } else { reply })
}

/// Executes the planned statements of one script.
struct Host<'a> {
    api: &'a ApiState,
    request: &'a RestRequest,
    execution: &'a Script,
    /// The problems that were reported last.
    problems: Vec<String>,
    problems_read_at: Instant,
}

impl ScriptHost for Host<'_> {
    fn catalog(&self) -> Result<Arc<Catalog>, ScriptError> {
        self.api.handle.catalog().map_err(|error| RestError::from(error).message.into())
    }

    fn execute(
        &mut self,
        outcome: StatementOutcome,
        changes: Vec<Change>,
    ) -> Result<Option<String>, ScriptError> {
        self.problems.clear();
        let executed = match outcome {
            StatementOutcome::Text(text) if changes.is_empty() => {
                self.report(ScriptEvent::Text { text });
                Ok(None)
            }
            StatementOutcome::Query { spec, columns, order, is_changelog, rows, limit } => {
                self.report(ScriptEvent::Query { columns, order, is_updating: is_changelog });
                self.run_query(spec, &*rows, is_changelog, limit).map(|()| None)
            }
            outcome => self.run_operation(outcome, changes),
        };
        executed.map_err(|error| error.message.into())
    }

    fn check_claims(&self, specs: Vec<JobSpec>) -> Result<(), ScriptError> {
        self.api.handle.check_script_claims(specs).map_err(|error| RestError::from(error).message.into())
    }

    fn wait(&mut self, job: &str) -> Result<(), ScriptError> {
        self.report(ScriptEvent::Waiting { jobid: job.to_owned() });
        self.wait_for_job(job.parse().map_err(String::from)?).map_err(|error| error.message.into())
    }

    fn is_cancelled(&self) -> bool {
        self.execution.check_cancelled().is_err()
    }

    fn report(&mut self, event: ScriptEvent) {
        self.execution.shared.events.lock().events.push_back(event);
    }
}

impl Host<'_> {
    /// Executes a statement that is not a query. Returns the id of the job that it has submitted, if any.
    fn run_operation(
        &mut self,
        outcome: StatementOutcome,
        changes: Vec<Change>,
    ) -> Result<Option<String>, RestError> {
        let (api, request) = (self.api, self.request);
        let changes_catalog = !changes.is_empty();
        let name = match &outcome {
            StatementOutcome::Job { spec, .. } => spec.name.clone(),
            _ => String::new(),
        };
        let mut notify = |text| self.report(ScriptEvent::Note { text });
        let operation = statement::execute_outcome(api, request, outcome, changes, &mut notify);
        self.write_audit_log();
        let mut operation = operation?;
        if changes_catalog {
            self.report(ScriptEvent::CatalogChanged);
        }

        let mut backoff = POLL_BACKOFF;
        loop {
            if let Some(result) = operation.result()? {
                let job = result.job.map(|job| job.to_string());
                let submitted = job.clone().map(|jobid| ScriptEvent::Job { jobid, name });
                submitted.or_else(|| result.to_event()).into_iter().for_each(|event| self.report(event));
                return Ok(job);
            }
            if self.is_cancelled() {
                operation.cancel(&api.handle)?;
            }
            std::thread::sleep(backoff.next_delay());
            operation.poll_awaited_event(&LeaderClient(api, request));
        }
    }

    fn wait_for_job(&mut self, job: JobId) -> Result<(), RestError> {
        let mut operation = Operation::awaiting_job(job, AwaitedEvent::Finish);
        let mut backoff = POLL_BACKOFF;
        let mut is_cancelling = false;
        while operation.result()?.is_none() {
            // Wait for the cancelled job too, so that the script has no effect after its end.
            if !is_cancelling && self.is_cancelled() {
                is_cancelling = true;
                operation::cancel(&self.api.handle, job)?;
            }
            self.report_problems(job, PROBLEMS_INTERVAL, "The job has a problem");
            std::thread::sleep(backoff.next_delay());
            operation.poll_awaited_event(&LeaderClient(self.api, self.request));
        }
        Ok(())
    }

    fn run_query(
        &mut self,
        spec: JobSpec,
        serializer: &dyn RowSerializer,
        is_changelog: bool,
        limit: Option<u64>,
    ) -> Result<(), RestError> {
        let job = statement::submit(self.api, self.request, spec)?.job;
        self.write_audit_log();

        let (limit, max_rows) =
            if is_changelog { (u64::MAX, u64::MAX) } else { (limit.unwrap_or(u64::MAX), MAX_APPENDED_ROWS) };
        // A panic must not leave the job running either.
        let fetched = catch_unwind(AssertUnwindSafe(|| self.fetch_rows(job, serializer, limit, max_rows)));
        if !matches!(fetched, Ok(Ok(QueryEnd::Finished))) {
            operation::cancel(&self.api.handle, job)?;
        }
        let fetched = fetched.unwrap_or_else(|panic| resume_unwind(panic));

        let is_truncated = fetched? == QueryEnd::Truncated;
        self.report_problems(job, Duration::ZERO, QUERY_PROBLEM);
        self.report(ScriptEvent::QueryEnd { truncated_at: is_truncated.then_some(MAX_APPENDED_ROWS) });
        Ok(())
    }

    /// Reports a query's rows, until there are no more, its `limit` is reached, or it exceeds `max_rows`.
    fn fetch_rows(
        &mut self,
        job: JobId,
        serializer: &dyn RowSerializer,
        limit: u64,
        max_rows: u64,
    ) -> Result<QueryEnd, RestError> {
        let leader = LeaderClient(self.api, self.request);
        let mut unavailable_since = UnavailableSince::default();
        let mut backoff = POLL_BACKOFF;
        let mut attempt = None;
        let mut position = 0;
        let mut row_count = 0;
        loop {
            if self.is_cancelled() {
                return Err(RestError::new(StatusCode::CONFLICT, "The query was cancelled."));
            }
            std::thread::sleep(backoff.next_delay());
            if self.execution.shared.events.lock().events.len() >= MAX_UNREAD_EVENTS {
                continue;
            }
            self.report_problems(job, PROBLEMS_INTERVAL, QUERY_PROBLEM);

            let Some(fetched) = unavailable_since.tolerate(leader.fetch(job, attempt, position))? else {
                continue;
            };
            check_query_state(job, fetched.state, fetched.error)?;
            attempt = fetched.attempt;
            position += fetched.batches.len() as u64;

            let mut is_truncated = false;
            if !fetched.batches.is_empty() {
                backoff.reset();
                let rows = serializer.text_rows(&fetched.batches);
                let mut rows = rows.map_err(|error| RestError::bad_request(error.to_string()))?;
                let room = usize::try_from(limit.min(max_rows) - row_count).unwrap_or(usize::MAX);
                is_truncated = rows.len() > room && max_rows < limit;
                rows.truncate(room);
                row_count += rows.len() as u64;
                self.report(ScriptEvent::Rows { rows });
            }

            if is_truncated {
                return Ok(QueryEnd::Truncated);
            }
            // Acknowledge the end of the rows, which lets the job finish.
            if fetched.has_end && leader.fetch(job, attempt, position + 1).is_ok() {
                return Ok(QueryEnd::Finished);
            }
            if fetched.has_end || row_count >= limit {
                return Ok(QueryEnd::Complete);
            }
        }
    }

    /// Reports a job's problems and warnings if they have changed. They are read at most once per `interval`.
    fn report_problems(&mut self, job: JobId, interval: Duration, prefix: &str) {
        if self.problems_read_at.elapsed() < interval {
            return;
        }
        self.problems_read_at = Instant::now();
        // Ignore a failure: the next poll of the job reports it.
        let Ok(Some(view)) = self.api.handle.job(job) else { return };

        let mut texts: Vec<_> =
            wait_reasons(&view).iter().map(|problem| format!("{prefix}: {problem}")).collect();
        texts.extend(
            view.failures.entries.back().map(|failure| format!("The job has failed: {}", failure.message)),
        );
        // A notice is never withdrawn, so date it: its cause may be gone.
        texts.extend(view.notices.iter().map(|notice| {
            let seconds = notice.first_ms.saturating_sub_unsigned(view.submitted_ms).max(0) / 1000;
            format!("Reported {seconds} s after the start: {}", notice.text)
        }));
        if texts != self.problems {
            self.problems.clone_from(&texts);
            self.report(ScriptEvent::Problems { texts });
        }
    }

    /// Audits the tables and jobs that the last statement has affected.
    fn write_audit_log(&self) {
        let objects = self.request.take_audited();
        let Some(audit) = self.api.audit.as_ref().filter(|_| !objects.is_empty()) else { return };
        let entry = AuditEntry {
            time_ms: now_ms(),
            user: self.request.user.clone().unwrap_or_default(),
            role: self.request.role.name(),
            from: self.request.client.clone(),
            forwarded_for: String::new(),
            agent: String::new(),
            method: "PUT".into(),
            path: self.request.path.clone(),
            status: StatusCode::OK.as_u16(),
        };
        audit.write_with_objects(&entry, &objects, false);
    }
}

/// Why no more rows of a query are fetched.
#[derive(Debug, PartialEq, Eq)]
enum QueryEnd {
    /// All rows were reported, and the job finishes by itself.
    Finished,
    /// All rows were reported, but the job must be cancelled.
    Complete,
    /// The query has more than [`MAX_APPENDED_ROWS`] rows.
    Truncated,
}
