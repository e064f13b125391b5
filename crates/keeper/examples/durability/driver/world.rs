//! The state that all threads share: the server's address, its kill times, and the observed zxids.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};
use streamkeeper_zk_client::client::{Client, Error, Options, Session};

/// Why a thread's work is interrupted.
#[derive(Debug)]
pub(crate) enum Stop {
    /// The connection is lost.
    ConnectionLost,
    /// An invariant is violated.
    Violation(String),
}

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        match error {
            Error::Closed | Error::Io(_) => Stop::ConnectionLost,
            error => Stop::Violation(error.to_string()),
        }
    }
}

/// Reports a violation, which ends the run.
pub(crate) fn violation<T>(what: impl Into<String>) -> Result<T, Stop> {
    Err(Stop::Violation(what.into()))
}

#[derive(Debug, Default)]
struct State {
    /// The time at which each killed server was confirmed dead.
    death_times: Vec<Instant>,
    is_over: bool,
    /// The number of sessions that expired on time.
    expired: u64,
    /// The zxids of acknowledged writes.
    zxids: HashSet<i64>,
    newest_zxid: i64,
}

/// The state that all threads of a run share.
#[derive(Debug)]
pub(crate) struct World {
    pub(crate) address: String,
    pub(crate) seed: u64,
    pub(crate) started_at: Instant,
    /// The time within which a restarted server must serve again.
    restart_timeout: Duration,
    state: Mutex<State>,
    changed: Condvar,
}

impl World {
    pub(crate) fn new(address: String, seed: u64, restart_timeout: Duration) -> Self {
        let (state, changed) = Default::default();
        World { address, seed, started_at: Instant::now(), restart_timeout, state, changed }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Records a kill. Must be called before the next server starts.
    pub(crate) fn record_kill(&self) {
        self.lock().death_times.push(Instant::now());
        self.changed.notify_all();
    }

    /// The incarnation number of the running server, from 0.
    pub(crate) fn incarnation(&self) -> usize {
        self.lock().death_times.len()
    }

    /// When the server with this incarnation number was confirmed dead.
    pub(crate) fn death_time(&self, incarnation: usize) -> Option<Instant> {
        self.lock().death_times.get(incarnation).copied()
    }

    /// Signals all threads to stop.
    pub(crate) fn signal_stop(&self) {
        self.lock().is_over = true;
        self.changed.notify_all();
    }

    pub(crate) fn is_over(&self) -> bool {
        self.lock().is_over
    }

    /// Sleeps for `duration`, or until the run ends.
    pub(crate) fn pause(&self, duration: Duration) {
        let deadline = Instant::now() + duration;
        let mut state = self.lock();
        while !state.is_over {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return;
            }
            self.changed.wait_for(&mut state, remaining);
        }
    }

    /// Opens a new session, or resumes one that must exist. Returns the client and the server's incarnation
    /// number. After a connection loss, `lost_incarnation` is the incarnation that the client was connected
    /// to. It is a violation if that incarnation was not killed.
    pub(crate) fn connect(
        &self,
        lost_incarnation: Option<usize>,
        options: &Options,
    ) -> Result<(Client, usize), Stop> {
        let id = options.session.as_ref().map_or(0, |session| session.id);
        match self.try_connect(lost_incarnation, options)? {
            Some(connected) => Ok(connected),
            None => violation(format!("the server does not know session 0x{id:x}")),
        }
    }

    /// Like [`World::connect`], but returns `None` if the server does not know the session.
    pub(crate) fn try_connect(
        &self,
        lost_incarnation: Option<usize>,
        options: &Options,
    ) -> Result<Option<(Client, usize)>, Stop> {
        let deadline = Instant::now() + self.restart_timeout;
        while let Some(lost_incarnation) = lost_incarnation {
            if self.death_time(lost_incarnation).is_some() {
                break;
            }
            if Instant::now() > deadline {
                return violation("the server closed a connection, and was not killed");
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        loop {
            let incarnation = self.incarnation();
            let failure = match Client::connect_with(&self.address, options.clone()) {
                Ok(client) => {
                    if let Some(Session { id, passwd }) = &options.session
                        && (client.session().id != *id || client.session().passwd != *passwd)
                    {
                        return violation(format!("session 0x{id:x} came back as another"));
                    }
                    if self.incarnation() == incarnation {
                        return Ok(Some((client, incarnation)));
                    }
                    continue;
                }
                Err(Error::SessionExpired) => return Ok(None),
                Err(error) => error,
            };
            if Instant::now() > deadline {
                return violation(format!("cannot connect for {:?}: {failure}", self.restart_timeout));
            }
            std::thread::sleep(Duration::from_millis(3));
        }
    }

    /// Counts the expiry of a silent session.
    pub(crate) fn record_expiry(&self) {
        self.lock().expired += 1;
    }

    /// The number of expired sessions.
    pub(crate) fn expired_count(&self) -> u64 {
        self.lock().expired
    }

    /// The newest zxid that any client has seen. Every later write must get a higher one.
    pub(crate) fn newest_zxid(&self) -> i64 {
        self.lock().newest_zxid
    }

    /// Records an observed zxid.
    pub(crate) fn record_seen_zxid(&self, zxid: i64) {
        let mut state = self.lock();
        state.newest_zxid = state.newest_zxid.max(zxid);
    }

    /// Checks that an acknowledged write's zxid is unique and greater than `newest_before`. `newest_before`
    /// is the newest zxid that any client had seen when the write was sent.
    pub(crate) fn check_write_zxid(&self, zxid: i64, newest_before: i64) -> Result<(), Stop> {
        if zxid <= newest_before {
            return violation(format!(
                "a write got zxid 0x{zxid:x}, and 0x{newest_before:x} was seen before it"
            ));
        }
        let mut state = self.lock();
        state.newest_zxid = state.newest_zxid.max(zxid);
        match state.zxids.insert(zxid) {
            true => Ok(()),
            false => violation(format!("two writes got zxid 0x{zxid:x}")),
        }
    }
}

/// Options of a client that sends its own pings.
pub(crate) fn client_options(timeout: Duration, session: Option<Session>, last_zxid_seen: i64) -> Options {
    Options { timeout, session, last_zxid_seen, keep_alive: false, ..Options::default() }
}
