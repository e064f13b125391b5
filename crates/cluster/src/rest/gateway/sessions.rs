//! The open SQL Gateway sessions, and their operations.
//!
//! Invariants: a session is visible only to the user who opened it. Memory use is bounded even if a client
//! never closes anything.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use parking_lot::Mutex;
use streamkeeper_dataflow::base::job_id::JobId;

use super::super::options::GatewayLimits;
use super::super::reply::RestError;
use super::operation::Operation;
use crate::console;
use crate::jobmanager::JobManagerHandle;

/// Maximum number of operations per session. Beyond it, or beyond [`MAX_RESULT_BYTES`] of results, the oldest
/// finished operations are evicted.
const MAX_OPERATIONS: usize = 64;
const MAX_RESULT_BYTES: usize = 1 << 20;

/// A client's state between requests.
pub(crate) struct Session {
    user: Option<String>,
    pub(super) sql: Mutex<Box<dyn console::Session>>,
    /// The session's operations, oldest first.
    operations: Mutex<VecDeque<OperationEntry>>,
}

struct OperationEntry {
    handle: String,
    operation: Arc<Mutex<Operation>>,
    bytes: usize,
    last_access: Instant,
}

/// A JobManager's sessions by handle, each with its last access time.
pub(crate) struct Sessions {
    /// The prefix of this JobManager's session handles.
    handle_prefix: String,
    limits: GatewayLimits,
    open: Mutex<BTreeMap<String, (Arc<Session>, Instant)>>,
}

/// Generates a handle in UUID format, which clients expect.
fn new_handle() -> String {
    let digits = JobId::random().to_string();
    [0..8, 8..12, 12..16, 16..20, 20..32].map(|part| &digits[part]).join("-")
}

/// The prefix of a JobManager's session handles, from which other JobManagers identify the owner.
pub(crate) fn handle_prefix(job_manager: &str) -> String {
    format!("{:08x}", xxhash_rust::xxh3::xxh3_64(job_manager.as_bytes()) >> 32)
}

impl Sessions {
    pub(crate) fn new(job_manager: &str, limits: GatewayLimits) -> Self {
        Self { handle_prefix: handle_prefix(job_manager), limits, open: Mutex::default() }
    }

    pub(super) fn open(
        &self,
        user: Option<String>,
        sql: Box<dyn console::Session>,
        now: Instant,
    ) -> Result<String, RestError> {
        let mut open = self.open.lock();
        if open.len() >= self.limits.sessions {
            let message = format!(
                "{} sessions are open, which is the limit: close one, wait until one has been idle for sql-gateway.session.idle-timeout, or \
                 raise sql-gateway.session.max-num.",
                open.len()
            );
            return Err(RestError::new(StatusCode::TOO_MANY_REQUESTS, message));
        }

        let handle = self.handle_prefix.clone() + &new_handle()[self.handle_prefix.len()..];
        let session = Session { user, sql: Mutex::new(sql), operations: Mutex::default() };
        open.insert(handle.clone(), (Arc::new(session), now));
        Ok(handle)
    }

    /// Looks up a user's session, and resets its idle timer.
    pub(super) fn get(&self, handle: &str, user: Option<&str>) -> Result<Arc<Session>, RestError> {
        let mut open = self.open.lock();
        let Some((session, last_access)) =
            open.get_mut(handle).filter(|(session, _)| session.user.as_deref() == user)
        else {
            return Err(RestError::not_found(format!(
                "Session '{handle}' does not exist. It was closed, it expired, or its JobManager is \
                 gone: open a new one. Non-temporary tables and jobs that write to sinks are not \
                 affected."
            )));
        };
        *last_access = Instant::now();
        Ok(session.clone())
    }

    pub(super) fn remove(&self, handle: &str) {
        self.open.lock().remove(handle);
    }

    /// Removes and returns the sessions whose idle timeout has expired.
    pub(crate) fn take_idle(&self, now: Instant) -> Vec<Arc<Session>> {
        let mut idle = Vec::new();
        self.open.lock().retain(|_, (session, last_access)| {
            let is_idle = self.is_idle(now.saturating_duration_since(*last_access));
            if is_idle {
                idle.push(session.clone());
            }
            !is_idle
        });
        idle
    }

    fn is_idle(&self, idle_time: Duration) -> bool {
        !self.limits.idleness.is_zero() && idle_time > self.limits.idleness
    }

    /// Evicts finished operations until the session has room for another.
    pub(super) fn evict_operations(
        &self,
        handle: &JobManagerHandle,
        session: &Session,
    ) -> Result<(), RestError> {
        loop {
            let mut operations = session.operations.lock();
            let is_full = operations.len() >= MAX_OPERATIONS;
            if !is_full && operations.iter().map(|entry| entry.bytes).sum::<usize>() <= MAX_RESULT_BYTES {
                return Ok(());
            }

            // Treat a locked operation as unfinished, because a request is using it.
            let is_finished = |entry: &OperationEntry| {
                entry.operation.try_lock().is_some_and(|operation| operation.is_finished())
            };
            let oldest = operations
                .iter()
                .position(|entry| is_finished(entry) || self.is_idle(entry.last_access.elapsed()));
            let oldest = oldest.and_then(|at| operations.remove(at));
            drop(operations);
            match oldest {
                Some(entry) => entry.operation.lock().close(handle),
                None if is_full => {
                    let message = format!(
                        "{MAX_OPERATIONS} operations of this session are in progress, which is the \
                         limit: fetch one to its end, or close it."
                    );
                    return Err(RestError::new(StatusCode::TOO_MANY_REQUESTS, message));
                }
                None => return Ok(()),
            }
        }
    }
}

impl Session {
    /// Stores an operation under the given handle or a new one, and returns that handle.
    pub(super) fn add_operation(&self, handle: Option<String>, operation: Operation) -> String {
        let handle = handle.unwrap_or_else(new_handle);
        let bytes = operation.buffered_bytes();
        let operation = Arc::new(Mutex::new(operation));
        self.operations.lock().push_back(OperationEntry {
            handle: handle.clone(),
            operation,
            bytes,
            last_access: Instant::now(),
        });
        handle
    }

    /// Looks up an operation by its handle.
    pub(super) fn operation(&self, handle: &str) -> Result<Arc<Mutex<Operation>>, RestError> {
        let mut operations = self.operations.lock();
        let Some(entry) = operations.iter_mut().find(|entry| entry.handle == handle) else {
            return Err(RestError::not_found(format!(
                "Operation '{handle}' does not exist. It was closed, or it had finished and was evicted."
            )));
        };
        entry.last_access = Instant::now();
        Ok(entry.operation.clone())
    }

    /// Removes an operation from the session, and returns it.
    pub(super) fn take_operation(&self, handle: &str) -> Result<Arc<Mutex<Operation>>, RestError> {
        let operation = self.operation(handle)?;
        self.operations.lock().retain(|entry| entry.handle != handle);
        Ok(operation)
    }
}

/// Closes all operations of a session that is gone.
pub(crate) fn close_operations(handle: &JobManagerHandle, session: &Session) {
    let operations = std::mem::take(&mut *session.operations.lock());
    operations.iter().for_each(|entry| entry.operation.lock().close(handle));
}
