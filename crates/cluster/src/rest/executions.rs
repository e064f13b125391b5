//! The writes and scripts that this JobManager runs. Each has a thread of its own, and its client polls it.
//!
//! Invariant: an execution runs at most once. It is registered first, and then started by its id. Only this
//! JobManager knows the id, so a client can repeat either request after a lost connection or a failover.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use parking_lot::{Condvar, Mutex};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_diagnostics::CodedError;
use streamkeeper_diagnostics::sql_state::SqlState;

use super::reply::RestError;
use crate::tables::plain::WriteSummary;

/// Maximum number of concurrent executions of one kind. [`MAX_RETAINED`] limits how many are retained for
/// polling.
const MAX_RUNNING: usize = 32;
const MAX_RETAINED: usize = 1024;

/// How long a request waits for the outcome. Most writes end within this time.
pub(super) const RESPONSE_DELAY: Duration = Duration::from_millis(100);

/// An execution that has not been polled for this long is cancelled.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(600);

type Work<T, S> = Box<dyn FnOnce(&Execution<T, S>) -> Result<T, CodedError> + Send>;

/// A write to a plain table.
pub(super) type Write = Execution<WriteSummary>;

/// Work with the result `T` that is registered, is running or has ended.
pub(super) struct Execution<T, S = ()> {
    /// The state that the work shares with its client's requests.
    pub(super) shared: S,
    /// The work, until it is started.
    work: Mutex<Option<Work<T, S>>>,
    outcome: Mutex<Option<Result<T, CodedError>>>,
    end_signal: Condvar,
    is_cancelled: AtomicBool,
    polled_at: Mutex<Instant>,
}

impl<T: Clone + Send + 'static, S: Send + Sync + 'static> Execution<T, S> {
    /// Starts the work on a thread of its own, unless it has been started.
    pub(super) fn start(self: &Arc<Self>) {
        let Some(work) = self.work.lock().take() else { return };
        let execution = self.clone();
        let run = move || {
            let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| work(&execution)));
            let panicked =
                SqlState::StatementCompletionUnknown.error("the statement has ended with an internal error");
            execution.end(outcome.unwrap_or(Err(panicked)));
        };
        if let Err(error) = std::thread::Builder::new().name("statement".into()).spawn(run) {
            self.end(Err(SqlState::QueryCanceled.error(format!("cannot start a thread: {error}"))));
        }
    }

    fn end(&self, outcome: Result<T, CodedError>) {
        *self.outcome.lock() = Some(outcome);
        self.end_signal.notify_all();
    }

    /// Waits at most `timeout` for the outcome.
    pub(super) fn poll(&self, timeout: Duration) -> Result<Option<T>, RestError> {
        *self.polled_at.lock() = Instant::now();
        let mut outcome = self.outcome.lock();
        self.end_signal.wait_while_for(&mut outcome, |outcome| outcome.is_none(), timeout);
        outcome.clone().transpose().map_err(|reason| RestError::bad_request(reason.to_string()))
    }

    /// Requests cancellation. The work may have taken effect already.
    pub(super) fn cancel(self: &Arc<Self>) {
        self.is_cancelled.store(true, Ordering::Relaxed);
        // Let unstarted work clean up: a cancelled CREATE TABLE … AS drops its empty table.
        self.start();
    }

    pub(super) fn check_cancelled(&self) -> Result<(), CodedError> {
        if self.is_cancelled.load(Ordering::Relaxed) || self.is_abandoned() {
            return Err(SqlState::QueryCanceled.error("the statement was cancelled"));
        }
        Ok(())
    }

    fn is_abandoned(&self) -> bool {
        self.polled_at.lock().elapsed() > CLIENT_TIMEOUT
    }

    fn is_running(&self) -> bool {
        let is_started = self.work.lock().is_none();
        is_started && self.outcome.lock().is_none()
    }
}

/// The executions of one kind, by id.
pub(super) struct Executions<T, S = ()>(Mutex<BTreeMap<JobId, Arc<Execution<T, S>>>>);

impl<T, S> Default for Executions<T, S> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T: Clone + Send + 'static, S: Send + Sync + 'static> Executions<T, S> {
    /// Registers work under `id`, without starting it. `work` should end early once it is cancelled.
    pub(super) fn register(
        &self,
        id: JobId,
        shared: S,
        work: impl FnOnce(&Execution<T, S>) -> Result<T, CodedError> + Send + 'static,
    ) -> Result<Arc<Execution<T, S>>, RestError> {
        let mut executions = self.0.lock();
        executions.retain(|_, execution| execution.is_running() || !execution.is_abandoned());
        if executions.values().filter(|execution| execution.is_running()).count() >= MAX_RUNNING {
            let message =
                format!("{MAX_RUNNING} writes or scripts are running, which is the limit: retry later");
            return Err(RestError::new(StatusCode::TOO_MANY_REQUESTS, message));
        }
        if executions.len() >= MAX_RETAINED {
            let idle = executions.iter().filter(|(_, execution)| !execution.is_running());
            let oldest = idle.min_by_key(|(_, execution)| *execution.polled_at.lock()).map(|(id, _)| *id);
            executions.retain(|id, _| Some(*id) != oldest);
        }

        let execution = Execution {
            shared,
            work: Mutex::new(Some(Box::new(work) as Work<T, S>)),
            outcome: Mutex::default(),
            end_signal: Condvar::new(),
            is_cancelled: AtomicBool::new(false),
            polled_at: Mutex::new(Instant::now()),
        };
        Ok(executions.entry(id).or_insert(Arc::new(execution)).clone())
    }

    pub(super) fn get(&self, id: &str) -> Result<Arc<Execution<T, S>>, RestError> {
        let found = id.parse().ok().and_then(|id: JobId| self.0.lock().get(&id).cloned());
        found.ok_or_else(|| {
            let message = "The statement is unknown here, as after a failover: read the table to see whether it took effect";
            RestError::not_found(SqlState::StatementCompletionUnknown.error(message).to_string())
        })
    }
}
