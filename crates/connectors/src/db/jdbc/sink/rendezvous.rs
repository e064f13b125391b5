//! Extends a [consistent cut](super::cascades) to the subtasks in other processes.
//!
//! The processes signal their state with the database's advisory locks, one per subtask index. Each keeps its
//! group locked meanwhile, so that it takes no input. A timeout only forgoes the cascades of this boundary.
//!
//! Invariant: no process leaves while another cascades. One raises `Cascading` before it reads `Ready`, and the
//! other lowers `Ready` before it reads `Cascading`, so at least one of them sees the other.

use std::time::{Duration, Instant};

use streamkeeper_dataflow::{OperatorError, OperatorResult, interrupt, notice};
use xxhash_rust::xxh3::xxh3_64;

use super::super::dialect::Session;
use super::super::target::{LockOperation, TargetDialect, is_true};
use super::connection::SinkConnection;
use super::group::{Group, LockedMember, is_same_sink};
use super::registry::Boundary;
use super::rejection::{Steps, is_statement_error};
use crate::db::DatabaseError;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How long a process waits for the others. They never arrive if the checkpoint was aborted.
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy)]
enum Signal {
    /// The process is at the cut, and has no row that a cascade must spare.
    Ready,
    Cascading,
    /// The process has seen all others ready, and has nothing left to cascade.
    Done,
}

/// Waits for the other processes at a boundary, and cascades once they have all arrived.
pub(super) fn attend(group: &mut Group<'_>, boundary: Boundary) -> OperatorResult<()> {
    let first = &group.locked[0];
    let (Some(checked), Some(subtasks)) = (&first.state.writer.checked, local_subtasks(group)) else {
        return Ok(());
    };
    let dialect = checked.dialect;
    let parallelism = first.member.parallelism;
    let connection = first.state.writer.lock_connection.clone();

    let uids = Vec::from_iter(group.locked.chunk_by(is_same_sink).map(|sink| &sink[0].member.uid));
    let name = format!("{} {uids:?} {boundary:?}", first.member.lineage);
    if !supports_locks(&connection, dialect, lock_id(&name))? {
        return Ok(());
    }

    // An error closes the connection, which releases its locks.
    connection.read(|session| {
        let mut rendezvous =
            Rendezvous { session, connection: &connection, dialect, name, subtasks, parallelism };
        // A transaction makes a connection pooler retain the server's session.
        rendezvous.execute("BEGIN")?;
        rendezvous.run(group)?;
        rendezvous.execute("COMMIT")
    })
}

/// The indices of this process's subtasks. `None` unless they are the same for all sinks.
fn local_subtasks(group: &Group<'_>) -> Option<Vec<usize>> {
    let position = |locked: &LockedMember<'_>| (locked.member.subtask, locked.member.parallelism);
    let mut sinks = group.locked.chunk_by(is_same_sink);
    let first = sinks.next()?;
    if sinks.any(|sink| sink.iter().map(position).ne(first.iter().map(position))) {
        return None;
    }
    Some(first.iter().map(|locked| locked.member.subtask).collect())
}

fn lock_id(name: &str) -> u64 {
    xxh3_64(name.as_bytes()) >> 1
}

/// Tests the server's advisory locks. It also replaces a connection that was lost while it was idle.
fn supports_locks(connection: &SinkConnection, dialect: &dyn TargetDialect, id: u64) -> OperatorResult<bool> {
    let [acquire, test, release] = [LockOperation::Acquire, LockOperation::Test, LockOperation::Release]
        .map(|operation| dialect.advisory_lock_sql(operation, id));
    let query = format!("SELECT CASE WHEN {acquire} THEN {release} END, {test}");
    connection.write(|session| match Steps::committing(session).attempt(|session| session.query(&query)) {
        Err(failure) if is_statement_error(&failure) => {
            notice::warn(format_args!(
                "deletes cannot cascade across TaskManagers without advisory locks: {}. If the input omits the \
                 deletes of child rows, run the job at parallelism 1",
                failure.message
            ));
            Ok(false)
        }
        result => result.map(|_| true),
    })
}

struct Rendezvous<'a> {
    session: &'a mut dyn Session,
    connection: &'a SinkConnection,
    dialect: &'static dyn TargetDialect,
    /// Identifies the job, the group and the boundary.
    name: String,
    subtasks: Vec<usize>,
    parallelism: usize,
}

impl Rendezvous<'_> {
    fn run(&mut self, group: &mut Group<'_>) -> OperatorResult<()> {
        if !retry_until(group, |group| Ok(!group.has_moving_rows()?))? {
            return Ok(());
        }

        self.raise(Signal::Ready)?;
        if retry_until(group, |_| self.is_raised_by_all(Signal::Ready))? {
            retry_until(group, |group| self.cascade(group))?;

            self.raise(Signal::Done)?;
            retry_until(group, |_| {
                Ok(self.is_raised_by_all(Signal::Done)? || !self.is_raised_by_all(Signal::Ready)?)
            })?;
            self.lower(Signal::Done)?;
        }

        self.lower(Signal::Ready)?;
        while self.apply(LockOperation::Test, Signal::Cascading)?.contains(&true) {
            interrupt::sleep(POLL_INTERVAL)?;
        }
        Ok(())
    }

    /// Returns whether nothing is left to cascade, or a process has left.
    fn cascade(&mut self, group: &mut Group<'_>) -> OperatorResult<bool> {
        if !group.is_cascade_due() {
            return Ok(true);
        }
        while group.retry()? {}

        self.raise(Signal::Cascading)?;
        let is_at_cut = self.is_raised_by_all(Signal::Ready)?;
        if is_at_cut {
            group.cascade()?;
        }
        self.lower(Signal::Cascading)?;
        Ok(!is_at_cut || !group.is_cascade_due())
    }

    fn raise(&mut self, signal: Signal) -> OperatorResult<()> {
        if self.apply(LockOperation::Acquire, signal)?.contains(&false) {
            return Err(OperatorError::recoverable(
                "cannot acquire an advisory lock, because an earlier attempt of the job still holds it. If this \
                 persists, end that attempt's database sessions",
            ));
        }
        Ok(())
    }

    fn lower(&mut self, signal: Signal) -> OperatorResult<()> {
        self.apply(LockOperation::Release, signal).map(drop)
    }

    fn is_raised_by_all(&mut self, signal: Signal) -> OperatorResult<bool> {
        Ok(!self.apply(LockOperation::Test, signal)?.contains(&false))
    }

    /// Acquires or releases the locks of this process's subtasks, or tests those of the other subtasks.
    fn apply(&mut self, operation: LockOperation, signal: Signal) -> OperatorResult<Vec<bool>> {
        let is_local = operation != LockOperation::Test;
        let subtasks = (0..self.parallelism).filter(|subtask| self.subtasks.contains(subtask) == is_local);
        let ids = subtasks.map(|subtask| lock_id(&format!("{} {signal:?} {subtask}", self.name)));
        let calls = Vec::from_iter(ids.map(|id| self.dialect.advisory_lock_sql(operation, id)));

        let rows = self.session.query(&format!("SELECT {}", calls.join(", ")));
        let rows = rows.map_err(|failure| self.error(failure))?;
        Ok(rows.iter().flatten().map(|result| result.as_deref().is_some_and(is_true)).collect())
    }

    fn execute(&mut self, statement: &str) -> OperatorResult<()> {
        self.session.execute(statement).map_err(|failure| self.error(failure))
    }

    fn error(&self, failure: DatabaseError) -> OperatorError {
        self.connection.database.operation_error("cannot use advisory locks", failure)
    }
}

/// Retries the waiting changes until a condition is met. Returns false after a timeout.
fn retry_until(
    group: &mut Group<'_>,
    mut is_met: impl FnMut(&mut Group<'_>) -> OperatorResult<bool>,
) -> OperatorResult<bool> {
    let started_at = Instant::now();
    while started_at.elapsed() < TIMEOUT {
        if group.is_retry_due() {
            group.retry()?;
        }
        group.mark_orphans();
        if is_met(group)? {
            return Ok(true);
        }
        interrupt::sleep(POLL_INTERVAL)?;
    }
    Ok(false)
}
