//! Local sessions, which no other server knows: those of read-only clients while there is no leader, and all
//! new sessions with `localSessionsEnabled`.
//!
//! A local session creates no transaction, and ends when its server's role in the ensemble ends. It cannot
//! own ephemerals. If upgrading is enabled, it becomes a global session when it creates its first ephemeral.

use streamkeeper_zk_client::proto::CreateMode;

use super::*;

/// How long a server looks for a leader before it accepts read-only clients, in ms. The delay is at least one
/// tick. The value is Apache's.
const READ_ONLY_DELAY_MS: i64 = 2000;

impl Core {
    /// Whether this server has no leader and serves read-only clients.
    pub(crate) fn serves_readers(&self) -> bool {
        self.write_role == WriteRole::Waits
            && self.read_only_mode_at_ms.is_some_and(|from_ms| from_ms <= self.now.monotonic_ms)
    }

    /// Schedules read-only mode, which starts if the server is still leaderless after a delay.
    pub(super) fn schedule_read_only_mode(&mut self) {
        let wait_ms = READ_ONLY_DELAY_MS.max(self.options.tick_ms.into());
        self.read_only_mode_at_ms = self.options.read_only_mode.then(|| self.now.monotonic_ms + wait_ms);
    }

    /// Whether new sessions are local to this server.
    pub(super) fn creates_local_sessions(&self) -> bool {
        self.options.local_sessions || self.write_role == WriteRole::Waits
    }

    pub(super) fn is_local(&self, session_id: i64) -> bool {
        self.sessions.get(session_id).is_some_and(|session| session.local)
    }

    /// When [`Core::tick`] is due on a server that does not propose transactions.
    pub(super) fn next_local_tick_ms(&self) -> i64 {
        if self.options.local_sessions || self.serves_readers() {
            self.sessions.next_deadline_ms().unwrap_or(i64::MAX)
        } else {
            i64::MAX
        }
    }

    /// Ends the local sessions that have timed out.
    pub(super) fn expire_local(&mut self) {
        for session_id in self.sessions.expire_local(self.now.monotonic_ms) {
            self.counters.stale_sessions_expired += 1;
            self.end_local(session_id);
        }
    }

    pub(super) fn end_local(&mut self, session_id: i64) {
        let owner = self.sessions.remove(session_id).and_then(|session| session.owner);
        if let Some(id) = owner {
            self.close(id);
        }
    }

    /// Upgrades a local session to a global one if `request` creates an ephemeral.
    ///
    /// # Errors
    /// `EphemeralOnLocalSession` if upgrading is disabled.
    pub(super) fn upgrade_for(&mut self, id: ConnectionId, request: &Request) -> Result<(), Code> {
        let session_id = self.session_of(id);
        if !creates_ephemeral(request) || !self.is_local(session_id) {
            return Ok(());
        }
        if !self.options.upgrade_sessions {
            return Err(Code::EphemeralOnLocalSession);
        }

        let Some(timeout_ms) = self.sessions.make_global(session_id) else { return Ok(()) };
        match self.write_role {
            WriteRole::Makes => {
                let header = self.prep.next_header(session_id, 0, self.now.wall_ms);
                self.propose(header, Txn::CreateSession { timeout_ms }, false);
            }
            _ => self.request_session(session_id, timeout_ms),
        }
        Ok(())
    }

    /// Whether a write from an unknown session is allowed because the session is local to a learner.
    pub(super) fn is_local_to_learner(&self, session_id: i64, request: &Request) -> bool {
        self.options.local_sessions
            && (session_id >> 56) & 0xff != self.options.server_id
            && self.sessions.get(session_id).is_none()
            && !creates_ephemeral(request)
    }
}

fn creates_ephemeral(request: &Request) -> bool {
    match request {
        Request::Create(create) => CreateMode::from_flags(create.flags).is_some_and(|mode| mode.ephemeral),
        Request::Multi(parts) => parts.iter().any(creates_ephemeral),
        _ => false,
    }
}
