//! Orders the writes to one table, and remembers the applied writes that clients may still retry. Performs no
//! I/O.
//!
//! Invariants: the first session in the queue holds the lock. A session that leaves the queue never holds the
//! lock again. A checkpoint lists every write that it contains and that a client may retry.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use streamkeeper_queryable::writes::WriteId;

use crate::materialized_table::rows::Epoch;

/// A session that sends no request for this long loses its queue position to the sessions after it.
pub(super) const LOCK_LEASE: Duration = Duration::from_secs(10);

/// How long an applied write is remembered if its client does not close it. It must outlast the client's retries.
const APPLIED_WRITE_RETENTION: Duration = Duration::from_secs(600);

/// No write expires until there are more than this. An unclosed write may decide a prepared one, whose table can be
/// unavailable for any time.
const MAX_OVERDUE_WRITES: usize = 1000;

/// Maximum number of writes that wait for the lock or are remembered.
const MAX_WRITES: usize = 10_000;

pub(super) type SessionId = u64;

struct Waiter {
    session: SessionId,
    write: WriteId,
    last_request_at: Instant,
}

struct AppliedWrite {
    epoch: Epoch,
    applied_at: Instant,
}

/// The lock of a plain table, and its recent writes.
#[derive(Default)]
pub(in crate::materialized_table) struct WriteQueue {
    waiters: VecDeque<Waiter>,
    last_session: SessionId,
    applied_writes: BTreeMap<WriteId, AppliedWrite>,
    /// The epoch of the latest write.
    pub(super) last_epoch: Epoch,
    /// The number of writes that this shard has prepared or applied.
    pub(super) write_count: u64,
    /// The sessions that have closed the gate for new commits, and the time of their last request.
    gate_holders: BTreeMap<SessionId, Instant>,
}

impl WriteQueue {
    /// Restores the writes that [`WriteQueue::snapshot`] has listed.
    pub(in crate::materialized_table) fn restored(snapshot: &[u8], now: Instant) -> Self {
        let (ids, _) = snapshot.as_chunks();
        let applied =
            ids.iter().map(|id| (WriteId(*id), AppliedWrite { epoch: 0, applied_at: now })).collect();
        Self { applied_writes: applied, ..Self::default() }
    }

    /// The ids of the remembered writes.
    pub(in crate::materialized_table) fn snapshot(&self) -> Vec<u8> {
        self.applied_writes.keys().flat_map(|id| id.0).collect()
    }

    /// Adds a session to the queue, replacing any earlier session of the same write. Returns `None` if the
    /// queue is full.
    pub(super) fn join(&mut self, write: WriteId, now: Instant) -> Option<SessionId> {
        self.waiters.retain(|waiter| waiter.write != write);
        if self.applied_writes.len() > MAX_OVERDUE_WRITES {
            self.applied_writes.retain(|_, applied| now - applied.applied_at < APPLIED_WRITE_RETENTION);
        }
        if self.waiters.len() + self.applied_writes.len() >= MAX_WRITES {
            return None;
        }

        self.last_session += 1;
        self.waiters.push_back(Waiter { session: self.last_session, write, last_request_at: now });
        Some(self.last_session)
    }

    /// Renews a session's lease. Returns whether it holds the lock, or `None` if it has left the queue.
    pub(super) fn renew(&mut self, session: SessionId, now: Instant) -> Option<bool> {
        self.waiters.iter_mut().find(|waiter| waiter.session == session)?.last_request_at = now;
        while self.waiters.front().is_some_and(|first| now - first.last_request_at > LOCK_LEASE) {
            self.waiters.pop_front();
        }
        self.waiters.front().map(|first| first.session == session)
    }

    pub(super) fn leave(&mut self, session: SessionId) {
        self.waiters.retain(|waiter| waiter.session != session);
        self.gate_holders.remove(&session);
    }

    /// Closes the gate for new commits, until the session leaves or its lease expires.
    pub(super) fn close_gate(&mut self, session: SessionId, now: Instant) {
        self.leave(session);
        self.gate_holders.insert(session, now);
    }

    pub(super) fn is_gate_closed(&self, now: Instant) -> bool {
        self.gate_holders.values().any(|last_request_at| now - *last_request_at <= LOCK_LEASE)
    }

    pub(super) fn record(&mut self, write: WriteId, epoch: Epoch, now: Instant) {
        self.applied_writes.insert(write, AppliedWrite { epoch, applied_at: now });
        self.last_epoch = epoch;
        self.write_count += 1;
    }

    /// The epoch in which a write was applied, if it was.
    pub(super) fn epoch_of(&self, write: WriteId) -> Option<Epoch> {
        self.applied_writes.get(&write).map(|applied| applied.epoch)
    }

    pub(super) fn remove_applied_write(&mut self, write: WriteId) {
        self.applied_writes.remove(&write);
    }
}
