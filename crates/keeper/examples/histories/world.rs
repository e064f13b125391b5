//! The state that all clients share: the members, the observed zxids, and the outcomes of writes to shared
//! znodes.

use std::collections::HashSet;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use streamkeeper_zk_client::client::Error;

use super::queue::Items;
use super::set::Elements;
use super::visitor::Visitor;

/// Why a client's work is interrupted.
#[derive(Debug)]
pub(crate) enum Stop {
    /// The connection was lost before the response.
    ConnectionLost,
    /// An invariant is violated.
    Violation(String),
}

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        match error {
            Error::Closed | Error::Io(_) | Error::TimedOut(_) | Error::Connect { .. } => Stop::ConnectionLost,
            error => Stop::Violation(error.to_string()),
        }
    }
}

impl fmt::Display for Stop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Stop::ConnectionLost => f.write_str("a connection was lost when all members should serve"),
            Stop::Violation(what) => f.write_str(what),
        }
    }
}

/// Reports a violation, which ends the run.
pub(crate) fn violation<T>(what: impl Into<String>) -> Result<T, Stop> {
    Err(Stop::Violation(what.into()))
}

/// Counts for the final summary.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) member_switches: AtomicU64,
    pub(crate) connection_losses: AtomicU64,
    pub(crate) expired: AtomicU64,
    /// Stale reads after `sync`, from a deposed leader or an Apache server.
    pub(crate) stale_reads: AtomicU64,
    pub(crate) increments: AtomicU64,
    pub(crate) increments_unanswered: AtomicU64,
    pub(crate) lock_holders: AtomicU64,
    pub(crate) operations: AtomicU64,
}

/// The state that all clients of a run share.
#[derive(Debug)]
pub(crate) struct World {
    /// The members' addresses.
    pub(crate) members: Vec<String>,
    /// The addresses of the members that run Apache ZooKeeper.
    pub(crate) apache_members: Vec<String>,
    pub(crate) seed: u64,
    pub(crate) started_at: Instant,
    /// The delay between a client's operations.
    pub(crate) operation_delay: Duration,
    /// Whether to inject stale reads by omitting `sync`.
    pub(crate) inject_stale_reads: bool,
    pub(crate) counts: Counts,
    pub(crate) elements: Mutex<Elements>,
    pub(crate) items: Mutex<Items>,
    is_over: AtomicBool,
    failure: Mutex<Option<String>>,
    newest_zxid: AtomicI64,
    /// The zxids of acknowledged writes.
    zxids: Mutex<HashSet<i64>>,
}

impl World {
    pub(crate) fn new(
        members: Vec<String>,
        apache: Vec<String>,
        seed: u64,
        pause: Duration,
        stale: bool,
    ) -> Self {
        World {
            members,
            apache_members: apache,
            seed,
            started_at: Instant::now(),
            operation_delay: pause,
            inject_stale_reads: stale,
            counts: Counts::default(),
            elements: Mutex::default(),
            items: Mutex::default(),
            is_over: AtomicBool::new(false),
            failure: Mutex::default(),
            newest_zxid: AtomicI64::new(0),
            zxids: Mutex::default(),
        }
    }

    /// Creates the znodes that the clients share.
    pub(crate) fn set_up(&self) -> Result<(), Stop> {
        let mut visitor = Visitor::connect(self, 0)?;
        for path in [
            super::registers::BASE,
            super::counter::PATH,
            super::set::BASE,
            super::queue::BASE,
            super::lock::BASE,
            super::lock::GUARDED_PATH,
        ] {
            visitor.ensure_exists(path)?;
        }
        visitor.close_session()
    }

    /// The time since the start of the run, in ns.
    pub(crate) fn now(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    pub(crate) fn signal_stop(&self) {
        self.is_over.store(true, Relaxed);
    }

    pub(crate) fn is_over(&self) -> bool {
        self.is_over.load(Relaxed)
    }

    /// Records a failure. The first one ends the run.
    pub(crate) fn fail(&self, stop: Stop) {
        self.failure.lock().get_or_insert(stop.to_string());
        self.signal_stop();
    }

    pub(crate) fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    /// The newest zxid that any client has seen. Every later write must get a higher one.
    pub(crate) fn newest_zxid(&self) -> i64 {
        self.newest_zxid.load(Relaxed)
    }

    pub(crate) fn record_seen_zxid(&self, zxid: i64) {
        self.newest_zxid.fetch_max(zxid, Relaxed);
    }

    /// Checks that an acknowledged write's zxid is unique and greater than `newest_before`. `newest_before`
    /// is the newest zxid that any client had seen when the write was sent.
    pub(crate) fn check_write_zxid(&self, zxid: i64, newest_before: i64) -> Result<(), Stop> {
        if zxid <= newest_before {
            return violation(format!(
                "a write got zxid 0x{zxid:x}, and 0x{newest_before:x} was seen before it"
            ));
        }
        match self.zxids.lock().insert(zxid) {
            true => Ok(()),
            false => violation(format!("two writes got zxid 0x{zxid:x}")),
        }
    }

    pub(crate) fn describe(&self) -> String {
        let Counts {
            member_switches: moves,
            connection_losses: losses,
            expired,
            stale_reads: deposed,
            operations,
            ..
        } = &self.counts;
        let [moves, losses, expired, deposed, operations] =
            [moves, losses, expired, deposed, operations].map(|count| count.load(Relaxed));
        format!(
            "{operations} answers, {losses} connections lost, {moves} left, {expired} sessions expired, {deposed} reads after sync that may be behind, and are"
        )
    }
}
