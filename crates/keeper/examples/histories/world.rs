//! What all clients share: the members, what was seen of their zxids, and what became of shared znodes.

use std::collections::HashSet;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use streamkeeper_zk_client::client::Error;

use super::queue::Items;
use super::set::Elements;
use super::visitor::Visitor;

/// Why a client's work is interrupted.
#[derive(Debug)]
pub(crate) enum Stop {
    /// The connection is lost, and with it the answer.
    Lost,
    /// Something is not as it must be.
    Wrong(String),
}

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        match error {
            Error::Closed | Error::Io(_) | Error::TimedOut(_) | Error::Connect { .. } => Stop::Lost,
            error => Stop::Wrong(error.to_string()),
        }
    }
}

impl fmt::Display for Stop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Stop::Lost => f.write_str("a connection was lost when all members should serve"),
            Stop::Wrong(what) => f.write_str(what),
        }
    }
}

/// A finding that ends the run.
pub(crate) fn wrong<T>(what: impl Into<String>) -> Result<T, Stop> {
    Err(Stop::Wrong(what.into()))
}

/// Locks, also after another thread's panic, which is reported by itself.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Numbers for the last line.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) moves: AtomicU64,
    pub(crate) losses: AtomicU64,
    pub(crate) expired: AtomicU64,
    /// Reads after `sync` that were behind: of a leader who was none any more, or of one of Apache's.
    pub(crate) deposed: AtomicU64,
    pub(crate) increments: AtomicU64,
    pub(crate) increments_unanswered: AtomicU64,
    pub(crate) lock_holders: AtomicU64,
    pub(crate) operations: AtomicU64,
}

/// See the module's page.
#[derive(Debug)]
pub(crate) struct World {
    /// Their addresses.
    pub(crate) members: Vec<String>,
    /// Those of Apache's servers.
    pub(crate) apache: Vec<String>,
    pub(crate) seed: u64,
    pub(crate) began: Instant,
    /// Between two requests of a client.
    pub(crate) pause: Duration,
    /// Whether `sync` is left out where it is needed.
    pub(crate) stale: bool,
    pub(crate) counts: Counts,
    pub(crate) elements: Mutex<Elements>,
    pub(crate) items: Mutex<Items>,
    over: AtomicBool,
    failed: Mutex<Option<String>>,
    newest_zxid: AtomicI64,
    /// Those of answered writes.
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
            apache,
            seed,
            began: Instant::now(),
            pause,
            stale,
            counts: Counts::default(),
            elements: Mutex::default(),
            items: Mutex::default(),
            over: AtomicBool::new(false),
            failed: Mutex::default(),
            newest_zxid: AtomicI64::new(0),
            zxids: Mutex::default(),
        }
    }

    /// Makes the znodes that the clients share.
    pub(crate) fn set_up(&self) -> Result<(), Stop> {
        let mut visitor = Visitor::connect(self, 0)?;
        for path in [
            super::registers::BASE,
            super::counter::PATH,
            super::set::BASE,
            super::queue::BASE,
            super::lock::BASE,
            super::lock::GUARDED,
        ] {
            visitor.make_sure_of(path)?;
        }
        visitor.leave()
    }

    /// Now, in ns.
    pub(crate) fn now(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    pub(crate) fn end(&self) {
        self.over.store(true, Relaxed);
    }

    pub(crate) fn is_over(&self) -> bool {
        self.over.load(Relaxed)
    }

    /// The first failure ends the run.
    pub(crate) fn fail(&self, stop: Stop) {
        lock(&self.failed).get_or_insert(stop.to_string());
        self.end();
    }

    pub(crate) fn failure(&self) -> Option<String> {
        lock(&self.failed).clone()
    }

    /// The newest zxid seen anywhere: every write that is asked from now on must get a newer one.
    pub(crate) fn newest_zxid(&self) -> i64 {
        self.newest_zxid.load(Relaxed)
    }

    pub(crate) fn saw_zxid(&self, zxid: i64) {
        self.newest_zxid.fetch_max(zxid, Relaxed);
    }

    /// A write was answered. `newest_before`: the newest zxid that had been seen when it was asked.
    pub(crate) fn wrote(&self, zxid: i64, newest_before: i64) -> Result<(), Stop> {
        if zxid <= newest_before {
            return wrong(format!("a write got zxid 0x{zxid:x}, and 0x{newest_before:x} was seen before it"));
        }
        match lock(&self.zxids).insert(zxid) {
            true => Ok(()),
            false => wrong(format!("two writes got zxid 0x{zxid:x}")),
        }
    }

    pub(crate) fn describe(&self) -> String {
        let Counts { moves, losses, expired, deposed, operations, .. } = &self.counts;
        let [moves, losses, expired, deposed, operations] =
            [moves, losses, expired, deposed, operations].map(|count| count.load(Relaxed));
        format!(
            "{operations} answers, {losses} connections lost, {moves} left, {expired} sessions expired, {deposed} reads after sync that may be behind, and are"
        )
    }
}
