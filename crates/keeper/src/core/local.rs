//! Local sessions, which no other server knows: those of read-only clients while there is no leader, and all
//! new sessions with `localSessionsEnabled`.
//!
//! A local session creates no transaction, and ends when its server's role in the ensemble ends. It cannot
//! own ephemerals. If upgrading is enabled, it becomes a global session when it creates its first one.

use super::*;
use crate::proto::CreateMode;

/// How long a server looks for a leader before it accepts read-only clients, in ms, unless a tick is longer.
/// The value is Apache's.
const READ_ONLY_DELAY_MS: i64 = 2000;

impl Core {
    /// Whether this server has no leader and serves those who only want to read.
    pub fn serves_readers(&self) -> bool {
        self.part == WriteRole::Waits
            && self.readers_from_ms.is_some_and(|from_ms| from_ms <= self.now.monotonic_ms)
    }

    /// The server has no leader: readers may come if it stays so.
    pub(super) fn await_readers(&mut self) {
        let wait_ms = READ_ONLY_DELAY_MS.max(self.options.tick_ms.into());
        self.readers_from_ms = self.options.read_only_mode.then(|| self.now.monotonic_ms + wait_ms);
    }

    /// Whether new sessions are this server's alone.
    pub(super) fn makes_local_sessions(&self) -> bool {
        self.options.local_sessions || self.part == WriteRole::Waits
    }

    pub(super) fn is_local(&self, session_id: i64) -> bool {
        self.sessions.get(session_id).is_some_and(|session| session.local)
    }

    /// When [`Core::tick`] is due without transactions to make.
    pub(super) fn next_local_tick_ms(&self) -> i64 {
        match self.options.local_sessions || self.serves_readers() {
            true => self.sessions.next_deadline_ms().unwrap_or(i64::MAX),
            false => i64::MAX,
        }
    }

    /// Ends the local sessions of clients that were silent for too long.
    pub(super) fn expire_local(&mut self) {
        for session_id in self.sessions.expire_local(self.now.monotonic_ms) {
            self.counters.stale_sessions_expired += 1;
            self.end_local(session_id);
        }
    }

    pub(super) fn end_local(&mut self, session_id: i64) {
        let owner = self.sessions.remove(session_id).and_then(|session| session.owner);
        owner.into_iter().for_each(|id| self.close(id));
    }

    /// A client's session must be known to all before it owns what this request would make.
    ///
    /// # Errors
    /// It stays local.
    pub(super) fn upgrade_for(&mut self, id: ConnectionId, request: &Request) -> Result<(), Code> {
        let session_id = self.session_of(id);
        if !makes_ephemeral(request) || !self.is_local(session_id) {
            return Ok(());
        }
        if !self.options.upgrade_sessions {
            return Err(Code::EphemeralOnLocalSession);
        }
        let Some(timeout_ms) = self.sessions.make_global(session_id) else { return Ok(()) };
        match self.part {
            WriteRole::Makes => {
                let header = self.prep.next_header(session_id, 0, self.now.wall_ms);
                self.log(header, Txn::CreateSession { timeout_ms }, false);
            }
            _ => self.request_session(session_id, timeout_ms),
        }
        Ok(())
    }

    /// Whether a learner's client may write whose session this leader does not know: it is the learner's own.
    pub(super) fn is_learners_own(&self, session_id: i64, request: &Request) -> bool {
        self.options.local_sessions
            && (session_id >> 56) & 0xff != self.options.server_id
            && self.sessions.get(session_id).is_none()
            && !makes_ephemeral(request)
    }
}

fn makes_ephemeral(request: &Request) -> bool {
    match request {
        Request::Create(create) => CreateMode::from_flags(create.flags).is_some_and(|mode| mode.ephemeral),
        Request::Multi(parts) => parts.iter().any(makes_ephemeral),
        _ => false,
    }
}
