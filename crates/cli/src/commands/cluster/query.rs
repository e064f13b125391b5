//! Runs a SELECT on a cluster: submits its job, and fetches its rows as they arrive.
//!
//! Invariant: the consumer gets each row once, in order. If that is no longer possible, the query fails; it
//! never silently drops or duplicates rows. The job ends with the query. If this process is killed, the
//! cluster cancels the job after a timeout.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use arrow::array::RecordBatch;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use streamkeeper_connectors::collect::RowConsumer;
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::batch::Batch;
use streamkeeper_net::backoff::Backoff;

use super::client::Client;
use super::jobs::{array, said, text};
use super::submit;
use crate::Failure;

/// The delay before polling again after an empty response.
const POLL_BACKOFF: Backoff = Backoff::from_millis(5, 100);

/// How often cancellation is checked while the consumer takes no rows.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Number of heartbeats that an idle client sends within that timeout.
const HEARTBEATS_PER_TIMEOUT: u32 = 6;

/// After this long without a running task, the client prints what the job is waiting for.
const WAIT_NOTICE_DELAY: Duration = Duration::from_secs(3);

/// How often the job's warnings are fetched.
const NOTICE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How a query ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum QueryEnd {
    /// All rows were delivered.
    Finished,
    /// The consumer stopped early.
    Early,
}

/// A query's rows, or the reason why there are none.
#[derive(Deserialize)]
struct ResultsResponse {
    state: String,
    attempt: Option<u32>,
    batches: Vec<String>,
    next: u64,
    ended: bool,
    error: Option<String>,
    problems: Vec<String>,
}

/// Runs a query on the cluster and passes its rows to `rows`, until it ends or `is_over` returns true.
/// Another thread also polls `is_over`, even while `rows` blocks. `timeout` is the client heartbeat timeout.
///
/// # Errors
/// When its job cannot be submitted or fails, when its rows cannot be fetched any more, and when `rows` refuses them.
pub(super) fn select(
    client: &Client,
    spec: &JobSpec,
    timeout: Duration,
    rows: &dyn RowConsumer,
    is_over: &(dyn Fn() -> bool + Sync),
) -> Result<QueryEnd, Failure> {
    follow(client, submit::submit(client, None, spec)?.0, timeout, rows, is_over)
}

/// Like [`select`], for a query whose job is already submitted.
pub(super) fn follow(
    client: &Client,
    job: String,
    timeout: Duration,
    rows: &dyn RowConsumer,
    is_over: &(dyn Fn() -> bool + Sync),
) -> Result<QueryEnd, Failure> {
    let query = Query { path: format!("/v1/streamkeeper/jobs/{job}/results"), job, next: AtomicU64::new(0) };
    let ended = std::thread::scope(|scope| {
        let (done, is_done) = channel::<()>();
        let (beside, query) = (client.clone(), &query);
        let keep = move || {
            let mut heard = Instant::now();
            while is_done.recv_timeout(CANCEL_POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                // The consumer may block for a long time.
                if is_over() {
                    return query.cancel(&beside);
                }
                if heard.elapsed() > timeout / HEARTBEATS_PER_TIMEOUT {
                    heard = Instant::now();
                    // Ignore a failed heartbeat: the next one may succeed.
                    let _ = beside.get(&query.path(None, "&max-bytes=0"));
                }
            }
        };
        let kept = std::thread::Builder::new().name("query-alive".into()).spawn_scoped(scope, keep);
        kept.map_err(|error| Failure::job(format!("cannot start a thread for the query: {error}")))?;
        let mut notices = NoticeLog::new(&query.job);
        let ended = query.fetch(client, rows, is_over, &mut notices);
        drop(done);
        if matches!(ended, Ok(QueryEnd::Finished)) {
            notices.poll(client);
        }
        ended
    });
    if !matches!(ended, Ok(QueryEnd::Finished)) {
        query.cancel(client);
    }
    ended
}

/// Logs each of the job's warnings once, as a local query does.
struct NoticeLog {
    path: String,
    polled: Instant,
    logged: BTreeSet<String>,
}

impl NoticeLog {
    fn new(job: &str) -> Self {
        Self { path: format!("/v1/streamkeeper/jobs/{job}"), polled: Instant::now(), logged: BTreeSet::new() }
    }

    fn poll(&mut self, client: &Client) {
        self.polled = Instant::now();
        // If the JobManager is unreachable, the next request for rows reports it.
        let Ok(job) = client.get(&self.path) else { return };
        for notice in array(&job, "notices") {
            if self.logged.len() < submit::MAX_NOTICES && self.logged.insert(text(notice, "text").to_owned())
            {
                tracing::warn!("{}", said(notice).trim_start_matches("warning: "));
            }
        }
    }
}

struct Query {
    job: String,
    path: String,
    /// The position of the next batch to deliver.
    next: AtomicU64,
}

impl Query {
    fn path(&self, attempt: Option<u32>, more: &str) -> String {
        let attempt = attempt.map(|attempt| format!("&attempt={attempt}")).unwrap_or_default();
        format!("{}?from={}{attempt}{more}", self.path, self.next.load(Ordering::Relaxed))
    }

    /// Cancels the job unless it has ended.
    fn cancel(&self, client: &Client) {
        let cancelled = client.find(&format!("/jobs/{}/status", self.job)).and_then(|status| {
            match status.as_ref().and_then(|status| status["status"].as_str()) {
                None | Some("FINISHED" | "FAILED" | "CANCELED" | "CANCELLING") => Ok(()),
                Some(_) => client.patch(&format!("/jobs/{}?mode=cancel", self.job)).map(drop),
            }
        });
        if let Err(failure) = cancelled {
            let reason = failure.message.trim_start_matches("error: ");
            tracing::warn!(
                "cannot cancel job {}, which keeps running until its client heartbeat times out: {reason}",
                self.job
            );
        }
    }

    fn fetch(
        &self,
        client: &Client,
        rows: &dyn RowConsumer,
        is_over: &(dyn Fn() -> bool + Sync),
        notices: &mut NoticeLog,
    ) -> Result<QueryEnd, Failure> {
        let (mut attempt, mut backoff) = (None, POLL_BACKOFF);
        let (began, mut told) = (Instant::now(), false);
        while !is_over() {
            let answer: ResultsResponse = serde_json::from_value(client.get(&self.path(attempt, ""))?)
                .map_err(|e| {
                    Failure::job(format!("cannot parse the JobManager's response with the query's rows: {e}"))
                })?;
            for batch in &answer.batches {
                rows.rows(decode(batch)?).map_err(Failure::job)?;
            }
            self.next.store(answer.next, Ordering::Relaxed);
            attempt = answer.attempt;
            if answer.ended {
                // Acknowledge the end of the results, so that the job finishes. If this fails, the job is
                // cancelled later.
                let _ = client.get(&self.path(attempt, ""));
                return Ok(QueryEnd::Finished);
            }
            if answer.state == "FAILED" || notices.polled.elapsed() >= NOTICE_POLL_INTERVAL {
                notices.poll(client);
            }
            match answer.state.as_str() {
                "FAILED" => {
                    let why = answer.error.unwrap_or_else(|| "the cause is unknown".into());
                    return Err(Failure::job(format!("the query failed: {why}")));
                }
                state @ ("CANCELED" | "FINISHED") if !is_over() => {
                    let how = if state == "CANCELED" { "cancelled" } else { "stopped" };
                    return Err(Failure::job(format!(
                        "the query was {how} before all its rows were fetched"
                    )));
                }
                _ => {}
            }
            if !answer.batches.is_empty() {
                backoff.reset();
                continue;
            }
            if let (Some(problem), false) =
                (answer.problems.first(), told || began.elapsed() < WAIT_NOTICE_DELAY)
            {
                told = true;
                crate::output::screen::tell(&format!("Waiting: {problem}"));
            }
            std::thread::sleep(backoff.next_delay());
        }
        Ok(QueryEnd::Early)
    }
}

fn decode(batch: &str) -> Result<RecordBatch, Failure> {
    let damaged =
        |reason: String| Failure::job(format!("the JobManager's response contains corrupt rows: {reason}"));
    let bytes = STANDARD.decode(batch).map_err(|e| damaged(e.to_string()))?;
    <RecordBatch as Batch>::decode(&bytes).map_err(|e| damaged(e.to_string()))
}
