//! The connection of a sink's subtask, which retries transient failures.

use std::sync::Arc;
use std::time::Duration;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_diagnostics::warn;

use super::super::database::JdbcTable;
use super::super::dialect::{RETRY_DELAY, Session};
use super::super::fence::Fence;
use super::super::pool::SharedConnection;
use super::rejection::is_rejection;
use crate::db::DatabaseError;

/// The SQLSTATEs of a deadlock in MySQL and PostgreSQL.
const DEADLOCKS: [&str; 2] = ["40001", "40P01"];

/// Subtasks that write related rows deadlock routinely, so this many deadlocks do not count as retries.
const MAX_DEADLOCKS: u32 = 10;
const DEADLOCK_DELAY: Duration = Duration::from_millis(20);

#[derive(Clone)]
pub(super) struct SinkConnection {
    pub(super) database: JdbcTable,
    pub(super) shared: Arc<SharedConnection>,
    /// The sinks for which the connection writes. The job master has none.
    pub(super) fences: Vec<Arc<Fence>>,
    pub(super) max_retries: u32,
    /// Whether a write may be repeated although its outcome is unknown.
    pub(super) is_idempotent: bool,
}

pub(super) fn is_deadlock(failure: &DatabaseError) -> bool {
    DEADLOCKS.iter().any(|code| failure.is(code))
}

impl SinkConnection {
    /// Makes one call, without retries.
    pub(super) fn run<T>(
        &self,
        call: impl FnOnce(&mut dyn Session) -> Result<T, DatabaseError>,
    ) -> Result<T, DatabaseError> {
        self.shared.run(&self.fences, call)
    }

    /// Calls `read` once. An error closes the connection, which may have unread rows.
    pub(super) fn read<T>(
        &self,
        read: impl FnOnce(&mut dyn Session) -> OperatorResult<T>,
    ) -> OperatorResult<T> {
        let mut read_error = None;
        let result = self.run(|session| {
            read(session).map_err(|error| DatabaseError::settings(read_error.insert(error).to_string()))
        });
        result.map_err(|failure| {
            read_error.unwrap_or_else(|| self.database.operation_error("cannot connect", failure))
        })
    }

    /// Calls `write` until it succeeds. The error is that of a bad row if a row has caused it.
    pub(super) fn write<T>(
        &self,
        mut write: impl FnMut(&mut dyn Session) -> Result<T, DatabaseError>,
    ) -> OperatorResult<T> {
        let mut retries = 0;
        let mut deadlocks = 0;
        loop {
            let failure = match self.run(|session| session.prepare_for_values().and_then(|()| write(session)))
            {
                Ok(result) => return Ok(result),
                Err(failure) => failure,
            };
            if is_rejection(&failure) {
                return Err(self.database.operation_error("cannot write", failure).of_bad_row());
            }

            let may_retry = failure.is_transient && (failure.is_certain || self.is_idempotent);
            if may_retry && is_deadlock(&failure) && deadlocks < MAX_DEADLOCKS && self.max_retries > 0 {
                deadlocks += 1;
                interrupt::sleep(DEADLOCK_DELAY * deadlocks)?;
                continue;
            }

            let error = self.database.operation_error("cannot write", failure);
            if !may_retry || retries >= self.max_retries {
                return Err(error);
            }
            retries += 1;
            warn!(Retry, "{error}; retrying");
            interrupt::sleep(RETRY_DELAY * retries)?;
        }
    }
}
