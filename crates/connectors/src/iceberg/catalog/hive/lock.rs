//! The exclusive table lock under which Iceberg's clients commit.
//!
//! A lock outlives its connection, and many standalone metastores never expire one. A waiting client therefore
//! removes the locks that Streamkeeper has left behind.
//!
//! Invariant: another process's lock is removed only when the metastore itself could have expired it.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::WarningKind;

use super::client::{Method, RETURNED, Session};
use super::settings::HiveSettings;
use super::thrift::Struct;
use crate::iceberg::random_uuid_text;

const LOCK: Method = Method::at_most_once("lock");
/// It is also a heartbeat. The exception is `NoSuchLockException`.
const CHECK_LOCK: Method = Method::idempotent("check_lock").expecting(3);
const UNLOCK: Method = Method::idempotent("unlock").expecting(1);
const SHOW_LOCKS: Method = Method::idempotent("show_locks");

const TYPE_EXCLUSIVE: i32 = 3;
const LEVEL_TABLE: i32 = 2;
const OPERATION_NO_TXN: i32 = 6;
const STATE_ACQUIRED: i64 = 1;

const AGENT_PREFIX: &str = "Streamkeeper-";
/// Iceberg's default.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(180);
const WARN_AFTER: Duration = Duration::from_secs(10);
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Older ones are removed when they expire.
const MAX_ABANDONED_AGENTS: usize = 4_096;

/// The agents of the locks that this process no longer uses, but could not release.
fn abandoned_agents() -> MutexGuard<'static, VecDeque<String>> {
    static AGENTS: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());
    AGENTS.lock()
}

fn abandon(agent: String) {
    let mut agents = abandoned_agents();
    agents.push_front(agent);
    agents.truncate(MAX_ABANDONED_AGENTS);
}

/// A lock in the metastore. Unless it is released, it remains until it expires.
#[must_use]
pub(super) struct TableLock {
    id: i64,
    /// Identifies the request, also if its response is lost.
    agent: String,
    database: String,
    table: String,
}

/// An element of the result of `show_locks`.
struct ListedLock<'a> {
    id: i64,
    /// By the metastore's clock.
    heartbeat_ms: i64,
    user: &'a str,
    host: &'a str,
    agent: &'a str,
}

impl<'a> ListedLock<'a> {
    fn parse(fields: &'a Struct) -> Option<Self> {
        Some(Self {
            id: fields.integer(1)?,
            heartbeat_ms: fields.integer(8)?,
            user: fields.text(10)?,
            host: fields.text(11)?,
            agent: fields.text(13).unwrap_or_default(),
        })
    }

    fn is_left_behind(&self, now_ms: i64, expiry: Duration) -> bool {
        let idle = Duration::from_millis(now_ms.saturating_sub(self.heartbeat_ms).max(0) as u64);
        let has_expired = self.agent.starts_with(AGENT_PREFIX) && idle > expiry;
        has_expired || abandoned_agents().iter().any(|agent| agent == self.agent)
    }
}

/// The arguments of a method whose request has only the lock's id.
fn id_arguments(id: i64) -> Struct {
    Struct::new().with(1, Struct::new().with(1, id))
}

fn is_acquired(result: &Struct) -> bool {
    result.child(RETURNED).integer(2) == Some(STATE_ACQUIRED)
}

impl TableLock {
    pub(super) fn acquire(
        session: &mut Session<'_>,
        settings: &HiveSettings,
        database: &str,
        table: &str,
    ) -> OperatorResult<Self> {
        let database = database.to_lowercase();
        let table = table.to_lowercase();
        let agent = format!("{AGENT_PREFIX}{}", random_uuid_text()?);
        let host = std::env::var("HOSTNAME").unwrap_or_else(|_| "streamkeeper".to_owned());
        let component = Struct::new()
            .with(1, TYPE_EXCLUSIVE)
            .with(2, LEVEL_TABLE)
            .with(3, &*database)
            .with(4, &*table)
            .with(6, OPERATION_NO_TXN);
        let request =
            Struct::new().with(1, vec![component]).with(3, &*settings.user).with(4, &*host).with(5, &*agent);

        let result = session.call(&LOCK, Struct::new().with(1, request));
        let result = result.inspect_err(|_| abandon(agent.clone()))?.unwrap_or_default();
        let Some(id) = result.child(RETURNED).integer(1) else {
            return Err(OperatorError::fatal("the Hive metastore returned a lock without an id"));
        };

        let lock = Self { id, agent, database, table };
        if !is_acquired(&result)
            && let Err(error) = lock.wait(session, settings.lock_expiry)
        {
            lock.release(session);
            return Err(error);
        }
        Ok(lock)
    }

    fn wait(&self, session: &mut Session<'_>, expiry: Duration) -> OperatorResult<()> {
        let start = Instant::now();
        let mut has_warned = false;
        loop {
            interrupt::sleep((start.elapsed() / 4).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL))?;
            if self.renew(session)? {
                return Ok(());
            }
            if start.elapsed() < MAX_POLL_INTERVAL {
                continue;
            }

            let blocker = self.remove_stale_locks(session, expiry)?;
            let cause =
                format!("`{}.{}` is locked in the Hive metastore by {blocker}", self.database, self.table);
            if start.elapsed() > ACQUIRE_TIMEOUT {
                return Err(OperatorError::recoverable(format!(
                    "{cause}. If that client has ended, delete its row from the metastore's table HIVE_LOCKS"
                )));
            }
            if start.elapsed() > WARN_AFTER && !has_warned {
                notice::warn(WarningKind::Retry, format_args!("the commit waits, because {cause}"));
                has_warned = true;
            }
        }
    }

    /// Removes the table's locks that were left behind, and describes the first that precedes this one.
    fn remove_stale_locks(&self, session: &mut Session<'_>, expiry: Duration) -> OperatorResult<String> {
        let request = Struct::new().with(1, &*self.database).with(2, &*self.table);
        let result = session.call(&SHOW_LOCKS, Struct::new().with(1, request))?.unwrap_or_default();
        let mut locks: Vec<_> = result.child(RETURNED).children(1).filter_map(ListedLock::parse).collect();
        // This lock has just been renewed, so its heartbeat is the metastore's current time.
        let now_ms = locks.iter().find(|lock| lock.id == self.id).map_or(0, |lock| lock.heartbeat_ms);
        locks.retain(|lock| lock.id < self.id);

        for stale in locks.iter().filter(|lock| lock.is_left_behind(now_ms, expiry)) {
            session.call(&UNLOCK, id_arguments(stale.id))?;
        }
        Ok(match locks.iter().min_by_key(|lock| lock.id) {
            Some(first) => format!("lock {} of {} on {}", first.id, first.user, first.host),
            None => "a lock on its database".to_owned(),
        })
    }

    /// Postpones the lock's expiry, and returns whether it is acquired.
    pub(super) fn renew(&self, session: &mut Session<'_>) -> OperatorResult<bool> {
        match session.call(&CHECK_LOCK, id_arguments(self.id))? {
            Some(result) => Ok(is_acquired(&result)),
            None => Err(OperatorError::recoverable(format!(
                "the lock on `{}.{}` has expired in the Hive metastore",
                self.database, self.table
            ))),
        }
    }

    pub(super) fn release(self, session: &mut Session<'_>) {
        if let Err(error) = session.call(&UNLOCK, id_arguments(self.id)) {
            notice::warn(
                WarningKind::Retry,
                format_args!("{error}; the next commit to `{}` releases the lock", self.table),
            );
            abandon(self.agent);
        }
    }
}
