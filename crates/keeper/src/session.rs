//! Tracks sessions and their expiry.
//!
//! Sessions expire by ticks, as in ZooKeeper's `ExpiryQueue`. A session's deadline is rounded up to the next
//! tick, so a touch moves it between buckets at most once per tick, and one clock read finds all expired
//! sessions. A closing session can make no more requests, and is removed when its `closeSession` is applied.

use std::collections::{BTreeMap, HashMap, HashSet};

use streamkeeper_zk_client::proto::Code;

use crate::watch::ConnectionId;

/// A client session's timeout, connection and state.
#[derive(Debug, Clone)]
pub struct Session {
    /// The negotiated session timeout, in ms.
    pub timeout_ms: i32,
    /// The connection that the session is attached to.
    pub owner: Option<ConnectionId>,
    /// Whether the session's `closeSession` is in progress.
    pub closing: bool,
    /// Whether this is a local session, which no other server knows.
    pub local: bool,
    /// Whether the session is queued in `Sessions::touched`, to be reported to the leader.
    pub(crate) touched: bool,
    deadline_ms: i64,
}

/// The session tracker. Times are in ms, on a monotonic clock.
#[derive(Debug)]
pub struct Sessions {
    sessions: HashMap<i64, Session>,
    /// The session ids, by expiry time.
    buckets: BTreeMap<i64, HashSet<i64>>,
    /// The sessions that were touched since the last report to the leader.
    touched: Vec<i64>,
    tick_ms: i64,
    next_id: i64,
}

impl Sessions {
    /// Creates an empty tracker. The server id and `now_wall_ms` (since 1970) make session ids unique across
    /// servers and restarts.
    pub fn new(tick_ms: i64, server_id: i64, now_wall_ms: i64) -> Self {
        let next_id = (((now_wall_ms as u64) << 24) >> 8) as i64 | (server_id << 56);
        let sessions = HashMap::new();
        let buckets = BTreeMap::new();
        let touched = Vec::new();
        Sessions { sessions, buckets, touched, tick_ms: tick_ms.max(1), next_id }
    }

    /// Removes all sessions, but does not reset the id counter.
    pub fn clear(&mut self) {
        self.sessions.clear();
        self.buckets.clear();
        self.touched.clear();
    }

    /// Records client activity on a learner. Extends a local session's deadline, or queues a global session
    /// to be reported to the leader.
    pub(crate) fn hear(&mut self, id: i64, now_ms: i64) {
        let Some(session) = self.sessions.get_mut(&id) else { return };
        if session.local {
            self.touch(id, now_ms);
        } else if !std::mem::replace(&mut session.touched, true) {
            self.touched.push(id);
        }
    }

    /// Takes the sessions that were active since the last call, with their timeouts in ms.
    pub(crate) fn take_heard(&mut self) -> Vec<(i64, i32)> {
        let mut touched = Vec::with_capacity(self.touched.len());
        for id in self.touched.drain(..) {
            if let Some(session) = self.sessions.get_mut(&id) {
                session.touched = false;
                touched.push((id, session.timeout_ms));
            }
        }
        touched
    }

    /// Allocates an unused session id.
    pub(crate) fn next_id(&mut self) -> i64 {
        loop {
            let id = self.next_id;
            self.next_id = self.next_id.wrapping_add(1);
            // Skip 0 and `i64::MIN`: as an `ephemeralOwner`, they mark persistent and container znodes.
            if !matches!(id, 0 | i64::MIN) && !self.sessions.contains_key(&id) {
                return id;
            }
        }
    }

    /// Starts tracking a new or recovered session.
    pub(crate) fn track(&mut self, id: i64, timeout_ms: i32, now_ms: i64) {
        self.sessions.entry(id).or_insert(Session {
            timeout_ms,
            owner: None,
            closing: false,
            local: false,
            touched: false,
            deadline_ms: i64::MIN,
        });
        self.touch(id, now_ms);
    }

    /// Starts tracking a new local session.
    pub(crate) fn track_local(&mut self, id: i64, timeout_ms: i32, now_ms: i64) {
        self.track(id, timeout_ms, now_ms);
        if let Some(session) = self.sessions.get_mut(&id) {
            session.local = true;
        }
    }

    /// Upgrades a local session to a global one, and returns its timeout. Returns `None` if it was not local.
    pub(crate) fn make_global(&mut self, id: i64) -> Option<i32> {
        let session = self.sessions.get_mut(&id).filter(|session| session.local)?;
        session.local = false;
        Some(session.timeout_ms)
    }

    /// Extends a session's deadline. Returns false if the session is unknown or closing.
    pub(crate) fn touch(&mut self, id: i64, now_ms: i64) -> bool {
        let Some(session) = self.sessions.get_mut(&id).filter(|session| !session.closing) else {
            return false;
        };
        let deadline_ms = ((now_ms + i64::from(session.timeout_ms)) / self.tick_ms + 1) * self.tick_ms;
        if deadline_ms != session.deadline_ms {
            remove_from_bucket(&mut self.buckets, session.deadline_ms, id);
            session.deadline_ms = deadline_ms;
            self.buckets.entry(deadline_ms).or_default().insert(id);
        }
        debug_assert!(
            self.buckets.get(&deadline_ms).is_some_and(|bucket| bucket.contains(&id)),
            "session 0x{id:x} would never expire"
        );
        true
    }

    /// Checks that `connection` may send requests for the session.
    pub(crate) fn check(&mut self, id: i64, connection: ConnectionId) -> Result<(), Code> {
        match self.sessions.get(&id) {
            None => Err(Code::SessionExpired),
            Some(session) if session.closing => Err(Code::SessionExpired),
            Some(session) if session.owner.is_some_and(|owner| owner != connection) => {
                Err(Code::SessionMoved)
            }
            Some(_) => Ok(()),
        }
    }

    /// Looks up a session by id.
    pub fn get(&self, id: i64) -> Option<&Session> {
        self.sessions.get(&id)
    }

    /// Attaches the session to a connection, or to none, and updates its timeout. Returns the previous
    /// connection.
    pub(crate) fn attach(
        &mut self,
        id: i64,
        connection: Option<ConnectionId>,
        timeout_ms: i32,
    ) -> Option<ConnectionId> {
        let session = self.sessions.get_mut(&id)?;
        session.timeout_ms = timeout_ms;
        std::mem::replace(&mut session.owner, connection)
    }

    /// Detaches the session from `connection`, unless it has moved to another connection.
    pub(crate) fn detach(&mut self, id: i64, connection: ConnectionId) {
        if let Some(session) = self.sessions.get_mut(&id).filter(|session| session.owner == Some(connection))
        {
            session.owner = None;
        }
    }

    /// Marks the session as closing.
    pub(crate) fn set_closing(&mut self, id: i64) {
        if let Some(session) = self.sessions.get_mut(&id) {
            session.closing = true;
        }
    }

    /// Clears every session's closing mark, and restarts its timeout.
    pub(crate) fn reopen_all(&mut self, now_ms: i64) {
        let ids: Vec<i64> = self.sessions.keys().copied().collect();
        for id in ids {
            if let Some(session) = self.sessions.get_mut(&id) {
                session.closing = false;
            }
            self.touch(id, now_ms);
        }
    }

    /// Removes a session.
    pub fn remove(&mut self, id: i64) -> Option<Session> {
        let session = self.sessions.remove(&id)?;
        remove_from_bucket(&mut self.buckets, session.deadline_ms, id);
        Some(session)
    }

    /// Marks the expired sessions as closing, and returns their sorted ids.
    pub(crate) fn expire(&mut self, now_ms: i64) -> Vec<i64> {
        let mut expired = Vec::new();
        while let Some(bucket) = self.buckets.first_entry().filter(|bucket| *bucket.key() <= now_ms) {
            for id in bucket.remove() {
                debug_assert!(self.is_due(id, now_ms), "session 0x{id:x} is in a stale bucket");
                if let Some(session) = self.sessions.get_mut(&id).filter(|session| !session.closing) {
                    session.closing = true;
                    expired.push(id);
                }
            }
        }
        expired.sort_unstable();
        expired
    }

    /// Returns the sorted ids of the expired local sessions. The leader expires the global ones.
    pub(crate) fn expire_local(&mut self, now_ms: i64) -> Vec<i64> {
        let mut expired = Vec::new();
        while let Some(bucket) = self.buckets.first_entry().filter(|bucket| *bucket.key() <= now_ms) {
            for id in bucket.remove() {
                debug_assert!(self.is_due(id, now_ms), "session 0x{id:x} is in a stale bucket");
                match self.sessions.get_mut(&id) {
                    Some(session) if session.local => expired.push(id),
                    Some(session) => session.deadline_ms = i64::MIN,
                    None => {}
                }
            }
        }
        expired.sort_unstable();
        expired
    }

    fn is_due(&self, id: i64, now_ms: i64) -> bool {
        self.sessions.get(&id).is_some_and(|session| session.deadline_ms <= now_ms)
    }

    /// When the next session may expire.
    pub(crate) fn next_deadline_ms(&self) -> Option<i64> {
        self.buckets.keys().next().copied()
    }

    /// Number of sessions.
    pub fn len(&self) -> usize {
        self.sessions.len()
    }

    /// Whether there are no sessions.
    pub fn is_empty(&self) -> bool {
        self.sessions.is_empty()
    }

    /// All sessions with their ids, unsorted.
    pub fn iter(&self) -> impl Iterator<Item = (i64, &Session)> {
        self.sessions.iter().map(|(id, session)| (*id, session))
    }

    /// The sessions grouped by expiry time, for the `dump` command.
    pub(crate) fn deadlines(&self) -> impl Iterator<Item = (i64, Vec<i64>)> {
        self.buckets.iter().map(|(deadline_ms, ids)| {
            let mut ids: Vec<i64> = ids.iter().copied().collect();
            ids.sort_unstable();
            (*deadline_ms, ids)
        })
    }
}

fn remove_from_bucket(buckets: &mut BTreeMap<i64, HashSet<i64>>, deadline_ms: i64, id: i64) {
    if let Some(bucket) = buckets.get_mut(&deadline_ms) {
        bucket.remove(&id);
        if bucket.is_empty() {
            buckets.remove(&deadline_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_session_expires_at_the_next_tick() {
        let mut sessions = Sessions::new(1000, 0, 5);
        let a = sessions.next_id();
        let b = sessions.next_id();
        sessions.track(a, 4000, 0);
        sessions.track(b, 4000, 0);
        assert!(sessions.touch(b, 1500));
        assert_eq!(sessions.next_deadline_ms(), Some(5000));
        assert_eq!(sessions.expire(4999), [0; 0]);
        assert_eq!(sessions.expire(5000), [a]);
        assert!(!sessions.touch(a, 5000), "a closing session is not revived");
        assert_eq!(sessions.check(a, 1), Err(Code::SessionExpired));
        sessions.remove(a);
        assert_eq!(sessions.expire(6000), [b]);
    }

    #[test]
    fn only_the_owning_connection_may_use_a_session() {
        let mut sessions = Sessions::new(1000, 3, 5);
        let id = sessions.next_id();
        assert_eq!(id >> 56, 3);
        sessions.track(id, 4000, 0);
        assert_eq!(sessions.attach(id, Some(1), 4000), None);
        assert_eq!(sessions.check(id, 2), Err(Code::SessionMoved));
        assert_eq!(sessions.attach(id, Some(2), 4000), Some(1));
        sessions.detach(id, 1);
        assert_eq!((sessions.check(id, 2), sessions.check(id, 1)), (Ok(()), Err(Code::SessionMoved)));
    }
}
