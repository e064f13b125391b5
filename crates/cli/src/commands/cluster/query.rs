//! Runs a SELECT on a cluster: submits its job, and fetches its rows as they arrive.
//!
//! Invariant: the consumer gets each row once, in order. If that is no longer possible, the query fails; it
//! never silently drops or duplicates rows. The job ends with the query. If this process is killed, the
//! cluster cancels the job after a timeout.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use arrow::array::RecordBatch;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use streamkeeper_cluster::rest::bodies::jobs::JobStatusInfo;
use streamkeeper_cluster::rest::bodies::queries::QueryResults;
use streamkeeper_connector_api::collect::RowConsumer;
use streamkeeper_coordination::jobs::{JobSpec, JobState};
use streamkeeper_dataflow::data::batch::Batch;
use streamkeeper_diagnostics::{relay_warning, warn};
use streamkeeper_net::backoff::Backoff;

use super::client::Client;
use super::jobs::format_notice;
use super::submit;
use crate::Failure;
use crate::output::messages::{self, Message};
use crate::output::screen::print_message;

/// The delay before polling again after an empty response.
const POLL_BACKOFF: Backoff = Backoff::from_millis(5, 100);

/// How often cancellation is checked while the row consumer is blocked.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Number of heartbeats that an idle client sends within the client heartbeat timeout.
const HEARTBEATS_PER_TIMEOUT: u32 = 6;

/// After this long without a running task, the client prints what the job is waiting for. Until then, a script's
/// previous query may still be releasing its slots.
const WAIT_NOTICE_DELAY: Duration = Duration::from_millis(300);

/// How often the job's warnings are fetched.
const NOTICE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How a query ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum QueryEnd {
    /// All rows were delivered.
    Finished,
    /// The consumer stopped early.
    StoppedEarly,
}

/// Runs a query on the cluster and passes its rows to `rows`, until it ends or `should_stop` returns true.
/// Another thread also polls `should_stop`, even while `rows` blocks. `timeout` is the client heartbeat
/// timeout.
///
/// # Errors
/// When its job cannot be submitted or fails, its rows can no longer be fetched, or `rows` rejects them.
pub(super) fn select(
    client: &Client,
    spec: &JobSpec,
    timeout: Duration,
    rows: &dyn RowConsumer,
    should_stop: &(dyn Fn() -> bool + Sync),
) -> Result<QueryEnd, Failure> {
    follow(client, submit::submit(client, None, spec)?.jobid, timeout, rows, should_stop)
}

/// Like [`select`], for a query whose job is already submitted.
pub(super) fn follow(
    client: &Client,
    job: String,
    timeout: Duration,
    rows: &dyn RowConsumer,
    should_stop: &(dyn Fn() -> bool + Sync),
) -> Result<QueryEnd, Failure> {
    let query =
        Query { path: format!("/v1/streamkeeper/jobs/{job}/results"), job, next_batch: AtomicU64::new(0) };
    let outcome = std::thread::scope(|scope| {
        let (done_sender, done_receiver) = channel::<()>();
        let heartbeat_client = client.clone();
        let query = &query;
        let heartbeat =
            move || query.send_heartbeats(&heartbeat_client, timeout, &done_receiver, should_stop);
        let spawned = std::thread::Builder::new().name("query-alive".into()).spawn_scoped(scope, heartbeat);
        spawned.map_err(|error| Failure::job(format!("cannot start a thread for the query: {error}")))?;

        let mut notices = NoticeLog::new(&query.job);
        let outcome = query.fetch(client, rows, should_stop, &mut notices);
        drop(done_sender);
        if matches!(outcome, Ok(QueryEnd::Finished)) {
            notices.poll(client);
        }
        outcome
    });
    if !matches!(outcome, Ok(QueryEnd::Finished)) {
        query.cancel(client);
    }
    outcome
}

/// Logs each of the job's warnings once, as a local query does.
struct NoticeLog {
    job: String,
    last_poll: Instant,
    logged: BTreeSet<String>,
}

impl NoticeLog {
    fn new(job: &str) -> Self {
        Self { job: job.to_owned(), last_poll: Instant::now(), logged: BTreeSet::new() }
    }

    fn poll(&mut self, client: &Client) {
        self.last_poll = Instant::now();
        // Ignore a failure: if the JobManager is unreachable, the next request for rows reports it.
        let Ok(job) = client.job(&self.job) else { return };
        for notice in &job.notices {
            if self.logged.len() < submit::MAX_NOTICES && self.logged.insert(notice.text.clone()) {
                relay_warning!("{}", format_notice(notice).trim_start_matches("warning: "));
            }
        }
    }
}

struct Query {
    job: String,
    path: String,
    /// The position of the next batch to deliver.
    next_batch: AtomicU64,
}

impl Query {
    fn path(&self, attempt: Option<u32>, extra_parameters: &str) -> String {
        let attempt = attempt.map(|attempt| format!("&attempt={attempt}")).unwrap_or_default();
        format!("{}?from={}{attempt}{extra_parameters}", self.path, self.next_batch.load(Ordering::Relaxed))
    }

    /// Sends heartbeats until `done_receiver` is disconnected. Cancels the job once `should_stop` returns
    /// true.
    fn send_heartbeats(
        &self,
        client: &Client,
        timeout: Duration,
        done_receiver: &Receiver<()>,
        should_stop: &dyn Fn() -> bool,
    ) {
        let mut last_heartbeat = Instant::now();
        while done_receiver.recv_timeout(CANCEL_POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            // Check for cancellation on this thread, because the row consumer may block the fetching thread
            // for a long time.
            if should_stop() {
                return self.cancel(client);
            }
            if last_heartbeat.elapsed() > timeout / HEARTBEATS_PER_TIMEOUT {
                last_heartbeat = Instant::now();
                // Ignore a failed heartbeat: the next one may succeed.
                let _ = client.get(&self.path(None, "&max-bytes=0"));
            }
        }
    }

    /// Cancels the job unless it has ended.
    fn cancel(&self, client: &Client) {
        let status = client.get_optional::<JobStatusInfo>(&format!("/jobs/{}/status", self.job));
        let cancelled = status.and_then(|status| match status.map(|info| info.status) {
            Some(state) if !state.is_terminal() && state != JobState::Cancelling => {
                client.cancel_job(&self.job).map(drop)
            }
            _ => Ok(()),
        });
        if let Err(failure) = cancelled {
            let reason = failure.reason();
            warn!(
                Retry,
                "cannot cancel job {}, which keeps running until its client heartbeat times out: {reason}",
                self.job
            );
        }
    }

    fn fetch(
        &self,
        client: &Client,
        rows: &dyn RowConsumer,
        should_stop: &(dyn Fn() -> bool + Sync),
        notices: &mut NoticeLog,
    ) -> Result<QueryEnd, Failure> {
        let mut attempt = None;
        let mut backoff = POLL_BACKOFF;
        let started_at = Instant::now();
        let mut notice_printed = false;

        while !should_stop() {
            let response: QueryResults = client.get_as(&self.path(attempt, ""))?.body;

            for batch in &response.batches {
                rows.rows(decode_batch(batch)?).map_err(Failure::job)?;
            }
            self.next_batch.store(response.next, Ordering::Relaxed);
            attempt = response.attempt;

            if response.ended {
                // Acknowledge the end of the results, so that the job finishes. If this fails, the job is
                // cancelled later.
                let _ = client.get(&self.path(attempt, ""));
                return Ok(QueryEnd::Finished);
            }

            if response.state == JobState::Failed || notices.last_poll.elapsed() >= NOTICE_POLL_INTERVAL {
                notices.poll(client);
            }
            match response.state {
                JobState::Failed => {
                    let cause = response.error.unwrap_or_else(|| "the cause is unknown".into());
                    return Err(Failure::job(format!("the query failed: {cause}")));
                }
                state @ (JobState::Canceled | JobState::Finished) if !should_stop() => {
                    let verb = if state == JobState::Canceled { "cancelled" } else { "stopped" };
                    return Err(Failure::job(format!(
                        "the query was {verb} before all its rows were fetched"
                    )));
                }
                _ => {}
            }

            if !response.batches.is_empty() {
                backoff.reset();
                continue;
            }
            if let Some(problem) = response.problems.first()
                && !notice_printed
                && started_at.elapsed() >= WAIT_NOTICE_DELAY
            {
                notice_printed = true;
                print_wait_reason(problem);
            }
            std::thread::sleep(backoff.next_delay());
        }
        Ok(QueryEnd::StoppedEarly)
    }
}

fn print_wait_reason(problem: &str) {
    let message = format!("The query cannot start yet: {problem}");
    if messages::is_json() {
        Message::Progress { message: &message }.emit();
    } else {
        print_message(&message);
    }
}

fn decode_batch(batch: &str) -> Result<RecordBatch, Failure> {
    let corrupt =
        |reason: String| Failure::job(format!("the JobManager's response contains corrupt rows: {reason}"));
    let bytes = STANDARD.decode(batch).map_err(|e| corrupt(e.to_string()))?;
    <RecordBatch as Batch>::decode(&bytes).map_err(|e| corrupt(e.to_string()))
}
