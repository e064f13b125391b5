//! Keeps a replaced sink from writing, without a table or a privilege of its own.
//!
//! 1. A writer takes named locks that show its table, its operator and its token.
//! 2. It then checks its lease, and only then commits.
//! 3. Before a successor writes, it terminates the sessions that have an older token's locks.
//!
//! Invariant: a successor starts after the lease has expired. So a session that has passed step 2 is visible in step
//! 3, and all others fail step 2. This holds even after the successor has finished.
//!
//! MySQL holds the locks for the session. PostgreSQL holds them for each transaction, because a pooler passes its
//! sessions on to other clients. The locks are shared or unique, so none ever blocks.

use std::fmt::Write as _;
use std::sync::Arc;
use std::thread::ThreadId;
use std::time::{Duration, Instant};

use streamkeeper_dataflow::api::fencing::wait_for_lease;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::base::fencing::{FencingToken, Lease};
use streamkeeper_dataflow::base::notice;
use streamkeeper_diagnostics::{Limit, WarningKind};
use xxhash_rust::xxh3::xxh3_64;

use super::dialect::Session;
use crate::db::DatabaseError;

/// How long a terminated session may take to disappear, before the task restarts and tries again.
const TERMINATION_TIMEOUT: Duration = Duration::from_secs(20);
const TERMINATION_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The first keys of the PostgreSQL locks whose second keys are the halves of a token's number.
const HIGH_HALF_KEY: u32 = 0x736B_6831;
const LOW_HALF_KEY: u32 = 0x736B_6C31;

/// The bits of a token's number. MySQL cannot list its locks, so a session takes one for each set bit.
const NUMBER_BITS: std::ops::Range<u32> = 0..63;

/// The names of the locks that identify one attempt of one sink.
#[derive(Debug, Clone)]
pub(super) struct SinkIdentity {
    /// Identifies the writer and the table.
    table_key: u64,
    /// Identifies the operator too.
    operator_key: u64,
    token: FencingToken,
}

impl SinkIdentity {
    /// `table` must tell apart the tables of one MySQL server, or of one PostgreSQL database.
    pub(super) fn new(token: &FencingToken, table: &str, uid: &str) -> Self {
        // The keys are positive as `bigint`.
        let key = |parts: &[&str]| xxh3_64(parts.join("\0").as_bytes()) >> 1;
        Self {
            table_key: key(&[&token.writer, table]),
            operator_key: key(&[&token.writer, table, uid]),
            token: token.clone(),
        }
    }

    /// The condition that a session with these properties has been replaced. See [`FencingToken::supersedes`].
    fn is_replaced_sql(&self, number: &str, is_same_operator: &str) -> String {
        let FencingToken { number: own, oldest_running, .. } = &self.token;
        format!("{number} < CASE WHEN {is_same_operator} THEN {own} ELSE {oldest_running} END")
    }

    /// A PostgreSQL statement without rows that takes the locks for the current transaction.
    pub(super) fn postgres_lock_sql(&self) -> String {
        let number = self.token.number;
        let keys = [
            format!("{HIGH_HALF_KEY}, {}", number >> 32),
            format!("{LOW_HALF_KEY}, '{}'", (number as u32).cast_signed()),
            self.operator_key.to_string(),
            self.table_key.to_string(),
        ];
        let calls = keys.map(|key| format!("pg_advisory_xact_lock_shared({key}) IS NULL"));
        format!("SELECT WHERE {}", calls.join(" OR "))
    }

    /// The query for the process ids of the replaced PostgreSQL sessions.
    pub(super) fn postgres_replaced_query(&self) -> String {
        let has_key =
            |key: u64| format!("bool_or(objsubid = 1 AND (classid::int8 << 32) + objid::int8 = {key})");
        let half =
            |key: u32| format!("max(objid::int8) FILTER (WHERE objsubid = 2 AND classid::int8 = {key})");
        let number = format!("({} << 32) + {}", half(HIGH_HALF_KEY), half(LOW_HALF_KEY));
        format!(
            "SELECT pid FROM pg_catalog.pg_locks WHERE locktype = 'advisory' AND database = \
             (SELECT oid FROM pg_catalog.pg_database WHERE datname = current_database()) \
             GROUP BY pid HAVING {} AND {}",
            has_key(self.table_key),
            self.is_replaced_sql(&number, &has_key(self.operator_key))
        )
    }

    /// The MySQL statement that takes the locks for the session. A session has only one number.
    pub(super) fn mysql_lock_sql(&self, includes_number: bool) -> String {
        let set_bits = NUMBER_BITS.filter(|bit| includes_number && self.token.number >> bit & 1 == 1);
        // The table's lock is the last, so that a visible session has its whole number.
        let keys = set_bits.map(u64::from).chain([self.operator_key, self.table_key]);
        let calls = keys.map(|key| format!("GET_LOCK({}, 0)", mysql_lock_name("CONNECTION_ID()", key)));
        format!("DO {}", Vec::from_iter(calls).join(", "))
    }

    /// The query for the ids of the replaced MySQL sessions.
    pub(super) fn mysql_replaced_query(&self) -> String {
        let has_key = |key: u64| format!("(IS_USED_LOCK({}) IS NOT NULL)", mysql_lock_name("ID", key));
        let mut number = "0".to_owned();
        for bit in NUMBER_BITS {
            let _ = write!(number, " + ({} << {bit})", has_key(bit.into()));
        }
        format!(
            "SELECT ID FROM information_schema.PROCESSLIST WHERE CASE WHEN {} THEN {} END",
            has_key(self.table_key),
            self.is_replaced_sql(&number, &has_key(self.operator_key))
        )
    }

    /// Terminates the sessions of the replaced attempts, and waits until they have ended.
    pub(super) fn end_replaced_sessions(&self, session: &mut dyn Session) -> Result<(), DatabaseError> {
        let started_at = Instant::now();
        let mut rejection = None;
        loop {
            let ids = match session.replaced_sessions(self) {
                Err(failure) if is_unsupported(&failure) => return continue_unfenced(session, &failure),
                ids => ids?,
            };
            if ids.is_empty() {
                return Ok(());
            }
            if started_at.elapsed() >= TERMINATION_TIMEOUT {
                return Err(termination_error(&ids, rejection));
            }

            tracing::info!("terminating the database sessions {ids:?} of a replaced task");
            match session.terminate(self, &ids) {
                // The session may have ended by itself, or belong to another user.
                Err(failure) if failure.code.is_some() => {
                    session.roll_back()?;
                    rejection = Some(failure.message);
                }
                terminated => terminated?,
            }
            interrupt::sleep(TERMINATION_POLL_INTERVAL)
                .map_err(|error| DatabaseError::settings(error.to_string()))?;
        }
    }
}

fn mysql_lock_name(session_id: &str, key: u64) -> String {
    format!("CONCAT('streamkeeper:', {session_id}, ':{key}')")
}

fn termination_error(ids: &[u64], rejection: Option<String>) -> DatabaseError {
    let cause = rejection.unwrap_or_else(|| "they have not ended yet".to_owned());
    let message = format!(
        "the sessions {ids:?} of a replaced task could still write: {cause}. Terminate them, or stop their host"
    );
    DatabaseError { is_transient: true, ..DatabaseError::settings(message) }
}

/// Whether the server lacks the lock functions, or denies them to the user. Other databases speak these protocols too.
pub(super) fn is_unsupported(failure: &DatabaseError) -> bool {
    failure.code.is_some() && !(failure.is_transient && failure.is_certain)
}

/// Makes the session usable after an [unsupported](is_unsupported) statement.
pub(super) fn continue_unfenced(
    session: &mut dyn Session,
    failure: &DatabaseError,
) -> Result<(), DatabaseError> {
    notice::warn(
        WarningKind::Limit(Limit::UnfencedWrite),
        format_args!(
            "cannot fence the sessions of a JDBC sink, so a write of a replaced host can arrive late: {}",
            failure.message
        ),
    );
    session.roll_back()
}

/// The identity and the lease of one subtask.
pub(super) struct Fence {
    pub(super) identity: SinkIdentity,
    lease: Lease,
    task_thread: ThreadId,
}

impl Fence {
    /// Creates the fence of the task on this thread.
    pub(super) fn new(identity: SinkIdentity, lease: Lease) -> Arc<Self> {
        Arc::new(Self { identity, lease, task_thread: std::thread::current().id() })
    }

    pub(super) fn is_of_current_task(&self) -> bool {
        std::thread::current().id() == self.task_thread
    }

    /// Returns once the lease is held. Only the task's own thread waits, because no other sees its cancellation.
    fn confirm(&self) -> Result<(), DatabaseError> {
        if self.lease.is_held() {
            return Ok(());
        }
        if self.is_of_current_task() {
            return wait_for_lease(&self.lease).map_err(|error| DatabaseError::settings(error.to_string()));
        }
        Err(DatabaseError {
            is_transient: true,
            ..DatabaseError::settings("the task may have been replaced")
        })
    }
}

/// Checks that none of the tasks has been replaced.
pub(super) fn confirm_leases(fences: &[Arc<Fence>]) -> Result<(), DatabaseError> {
    fences.iter().try_for_each(|fence| fence.confirm())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(writer: &str, number: u64, table: &str, uid: &str) -> SinkIdentity {
        SinkIdentity::new(&FencingToken { writer: writer.into(), number, oldest_running: 0 }, table, uid)
    }

    #[test]
    fn only_the_same_writer_and_table_share_a_lock() {
        let first = identity("a", 1, "t", "sink");
        assert_eq!(first.operator_key, identity("a", 2, "t", "sink").operator_key);
        assert_eq!(first.table_key, identity("a", 1, "t", "other").table_key);
        assert_ne!(first.operator_key, identity("a", 1, "t", "other").operator_key);
        assert_ne!(first.table_key, identity("b", 1, "t", "sink").table_key);
        assert_ne!(first.table_key, identity("a", 1, "u", "sink").table_key);
    }

    #[test]
    fn postgres_locks_hold_both_halves_of_the_number() {
        let sql = identity("a", (7 << 32) + 0x8000_0000, "t", "sink").postgres_lock_sql();
        assert!(sql.contains(&format!("({HIGH_HALF_KEY}, 7)")), "{sql}");
        assert!(sql.contains(&format!("({LOW_HALF_KEY}, '-2147483648')")), "{sql}");
    }

    #[test]
    fn another_thread_fails_instead_of_waiting_for_the_lease() {
        let fence = Fence::new(identity("a", 1, "t", "sink"), Lease::expired());
        let confirmed = std::thread::spawn(move || fence.confirm()).join().expect("no panic");
        assert!(confirmed.is_err_and(|failure| failure.is_transient));
    }
}
