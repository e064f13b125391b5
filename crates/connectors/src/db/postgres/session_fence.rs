//! Labels an attempt's PostgreSQL sessions with its fencing token, so that a later attempt can terminate them. A
//! replaced task's session would otherwise hold its replication slot, its snapshot or its row locks.
//!
//! The label is the end of `application_name`, as in `streamkeeper 0123456789abcdef:1799529619000002`. A role may
//! terminate its own sessions, so this needs no privilege.
//!
//! Invariant: only sessions with the same writer and resource, and with a lower token number, are terminated.

use std::time::{Duration, Instant};

use streamkeeper_dataflow::base::fencing::FencingToken;
use xxhash_rust::xxh3::xxh3_64;

use super::client::{Address, Connection};
use crate::db::DatabaseError;

/// How long to wait for terminated sessions to end.
const TERMINATION_TIMEOUT: Duration = Duration::from_secs(5);
const TERMINATION_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The labeled sessions of this database that the current role may terminate.
const SESSIONS_QUERY: &str = "SELECT pid, application_name FROM pg_stat_activity WHERE datname = current_database() \
    AND pg_has_role(usesysid, 'USAGE') AND application_name LIKE";

/// The sessions through which the attempts of one writer use one resource, such as a table or a slot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SessionFence {
    /// A hash of the writer and the resource, as 16 hexadecimal digits.
    scope: String,
    /// The token number of this attempt.
    number: u64,
}

/// Whether an attempt is the newest one that has a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Standing {
    Newest,
    Replaced,
}

impl SessionFence {
    /// `resource` names what the sessions hold within their database, such as `slot orders`.
    pub(crate) fn new(token: &FencingToken, resource: &str) -> Self {
        let hash = xxh3_64(format!("{} {resource}", token.writer).as_bytes());
        Self { scope: format!("{hash:016x}"), number: token.number }
    }

    /// Labels the sessions that are opened with `address`.
    pub(crate) fn label(&self, address: &mut Address) {
        address.session_label = Some(format!("{}:{}", self.scope, self.number));
    }

    /// Terminates the sessions with a token number below `oldest_kept`, and waits a few seconds for their end. The
    /// connection must not be in a transaction, in which the server would not refresh its list of sessions.
    ///
    /// A replaced attempt terminates nothing.
    pub(crate) fn terminate_before(
        &self,
        connection: &mut Connection,
        oldest_kept: u64,
    ) -> Result<Standing, DatabaseError> {
        debug_assert!(oldest_kept <= self.number);
        let deadline = Instant::now() + TERMINATION_TIMEOUT;
        loop {
            let sessions = self.list_sessions(connection)?;
            if sessions.iter().any(|session| session.number > self.number) {
                return Ok(Standing::Replaced);
            }

            let stale = sessions.iter().filter(|session| session.number < oldest_kept);
            let pids = Vec::from_iter(stale.map(|session| session.pid.to_string()));
            if pids.is_empty() || Instant::now() > deadline {
                return Ok(Standing::Newest);
            }

            let pids = pids.join(", ");
            tracing::info!("terminating the PostgreSQL sessions of a replaced attempt: {pids}");
            connection.query(&format!(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE pid IN ({pids}) \
                 AND application_name LIKE '%{}:%'",
                self.scope
            ))?;
            std::thread::sleep(TERMINATION_POLL_INTERVAL);
        }
    }

    /// Terminates the sessions of all earlier attempts. See [`Self::terminate_before`].
    pub(crate) fn terminate_predecessors(
        &self,
        connection: &mut Connection,
    ) -> Result<Standing, DatabaseError> {
        self.terminate_before(connection, self.number)
    }

    fn list_sessions(&self, connection: &mut Connection) -> Result<Vec<Session>, DatabaseError> {
        let rows = connection.query(&format!("{SESSIONS_QUERY} '%{}:%'", self.scope))?;
        let parse = |row: &Vec<Option<String>>| {
            let [Some(pid), Some(name)] = row.as_slice() else { return None };
            Some(Session { pid: pid.parse().ok()?, number: self.number_in(name)? })
        };
        Ok(rows.iter().filter_map(parse).collect())
    }

    /// The token number in an `application_name`, if its label has this scope.
    fn number_in(&self, application_name: &str) -> Option<u64> {
        let (name, number) = application_name.rsplit_once(':')?;
        name.ends_with(&self.scope).then(|| number.parse().ok())?
    }
}

struct Session {
    pid: u32,
    number: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fence(writer: &str, resource: &str, number: u64) -> SessionFence {
        SessionFence::new(&FencingToken { writer: writer.into(), number, oldest_running: number }, resource)
    }

    fn application_name(fence: &SessionFence, name: &str) -> String {
        let mut address = Address::of_url(&format!("jdbc:postgresql://h/db?ApplicationName={name}")).unwrap();
        fence.label(&mut address);
        address.application_name()
    }

    #[test]
    fn label_is_recognized_only_with_the_same_writer_and_resource() {
        let name = application_name(&fence("a", "slot orders", 7), "shop");
        assert!(name.starts_with("shop "), "{name}");
        assert_eq!(fence("a", "slot orders", 9).number_in(&name), Some(7));
        assert_eq!(fence("b", "slot orders", 9).number_in(&name), None);
        assert_eq!(fence("a", "slot items", 9).number_in(&name), None);
    }

    #[test]
    fn long_name_is_shortened_so_that_the_server_keeps_the_label() {
        let fence = fence("a", "slot orders", u64::MAX);
        for name in ["x".repeat(100), "é".repeat(100)] {
            let name = application_name(&fence, &name);
            assert!(name.len() <= 63 && name.is_ascii(), "{name}");
            assert_eq!(fence.number_in(&name), Some(u64::MAX));
        }
    }
}
