//! The writes to plain tables that this JobManager runs. Each has a thread of its own, and its client polls it.
//!
//! Invariant: a write is known only to the JobManager that runs it, and no other JobManager retries it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use streamkeeper_cluster_common::lock::lock;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_diagnostics::CodedError;
use streamkeeper_diagnostics::sql_state::SqlState;

use super::reply::RestError;
use crate::tables::plain::WriteSummary;

/// Maximum number of concurrent writes. [`MAX_RETAINED_WRITES`] limits how many writes are retained for
/// polling.
const MAX_RUNNING: usize = 32;
const MAX_RETAINED_WRITES: usize = 1024;

/// How long a request waits for the outcome. Most writes end within this time.
pub(super) const RESPONSE_DELAY: Duration = Duration::from_millis(100);

/// A write that has not been polled for this long is cancelled.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(600);

type Outcome = Result<WriteSummary, CodedError>;

/// A write that is running or has ended.
pub(super) struct Write {
    outcome: Mutex<Option<Outcome>>,
    end_signal: Condvar,
    is_cancelled: AtomicBool,
    polled_at: Mutex<Instant>,
}

impl Write {
    /// Waits at most `timeout` for the outcome.
    pub(super) fn poll(&self, timeout: Duration) -> Result<Option<WriteSummary>, RestError> {
        *lock(&self.polled_at) = Instant::now();
        let waited =
            self.end_signal.wait_timeout_while(lock(&self.outcome), timeout, |outcome| outcome.is_none());
        let outcome = waited.unwrap_or_else(PoisonError::into_inner).0.clone();
        outcome.transpose().map_err(|reason| RestError::bad_request(reason.to_string()))
    }

    /// Requests cancellation. The write may have committed already.
    pub(super) fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
    }

    pub(super) fn check_cancelled(&self) -> Result<(), CodedError> {
        if self.is_cancelled.load(Ordering::Relaxed) || lock(&self.polled_at).elapsed() > CLIENT_TIMEOUT {
            return Err(SqlState::QueryCanceled.error("the statement was cancelled"));
        }
        Ok(())
    }

    fn is_running(&self) -> bool {
        lock(&self.outcome).is_none()
    }
}

/// Reports the end of a write, even if its thread panics.
struct Completion(Arc<Write>, Option<Outcome>);

impl Drop for Completion {
    fn drop(&mut self) {
        let panicked =
            || Err(SqlState::StatementCompletionUnknown.error("the write has ended with an internal error"));
        *lock(&self.0.outcome) = Some(self.1.take().unwrap_or_else(panicked));
        self.0.end_signal.notify_all();
    }
}

/// The writes that this JobManager runs, or has run recently.
#[derive(Default)]
pub(super) struct Writes(Mutex<BTreeMap<JobId, Arc<Write>>>);

impl Writes {
    /// Runs a write on a thread of its own. `run` should end early once the [`Write`] is cancelled.
    pub(super) fn start(
        &self,
        id: JobId,
        run: impl FnOnce(&Write) -> Outcome + Send + 'static,
    ) -> Result<Arc<Write>, RestError> {
        let write = self.add(id)?;
        let completion = Completion(write.clone(), None);
        let run = move || {
            // Move the whole `Completion` into the closure, which would otherwise capture only the fields
            // that it uses.
            let mut completion = completion;
            completion.1 = Some(run(&completion.0));
        };
        match std::thread::Builder::new().name("table-write".into()).spawn(run) {
            Ok(_) => Ok(write),
            Err(error) => Err(RestError::new(
                StatusCode::SERVICE_UNAVAILABLE,
                format!("cannot start a thread: {error}"),
            )),
        }
    }

    fn add(&self, id: JobId) -> Result<Arc<Write>, RestError> {
        let mut writes = lock(&self.0);
        if writes.values().filter(|write| write.is_running()).count() >= MAX_RUNNING {
            let message =
                format!("{MAX_RUNNING} writes to tables are running, which is the limit: retry later");
            return Err(RestError::new(StatusCode::TOO_MANY_REQUESTS, message));
        }
        if writes.len() >= MAX_RETAINED_WRITES {
            let ended = writes.iter().filter(|(_, write)| !write.is_running());
            let oldest = ended.min_by_key(|(_, write)| *lock(&write.polled_at)).map(|(id, _)| *id);
            writes.retain(|id, _| Some(*id) != oldest);
        }

        let write = Write {
            outcome: Mutex::default(),
            end_signal: Condvar::new(),
            is_cancelled: AtomicBool::new(false),
            polled_at: Mutex::new(Instant::now()),
        };
        Ok(writes.entry(id).or_insert(Arc::new(write)).clone())
    }

    pub(super) fn get(&self, id: &str) -> Result<Arc<Write>, RestError> {
        let found = id.parse().ok().and_then(|id: JobId| lock(&self.0).get(&id).cloned());
        found.ok_or_else(|| {
            let message = "The write is unknown here, as after a failover: read the table to see whether it took effect";
            RestError::not_found(SqlState::StatementCompletionUnknown.error(message).to_string())
        })
    }
}
