//! The role and status of an ensemble member, which the core holds and monitoring reports.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, AtomicUsize, Ordering};

use crate::ensemble::{Members, ServerId, Settings, State};

/// How this server handles writes: it proposes them, forwards them to the leader, or has no leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteRole {
    /// The server is standalone or the leader, and turns writes into transactions.
    Makes,
    /// The server is a learner, and forwards writes to the leader.
    Learns,
    /// The server has no leader, and serves at most read-only clients.
    Waits,
}

/// The status that an ensemble member reports. It is at most half a tick old.
#[derive(Debug, Clone)]
pub(crate) struct MemberStatus {
    /// The server's id.
    pub id: ServerId,
    /// The server's state in the election protocol.
    pub state: State,
    /// The leader, while this server serves clients.
    pub leader: Option<ServerId>,
    /// The server from which a serving learner replicates. For an observer, this can be a follower.
    pub source: Option<ServerId>,
    /// When the server started serving clients, on the monotonic clock.
    pub since_ms: i64,
    /// The learners that replicate from this server.
    pub learners: Vec<Learner>,
    /// On a leader, the number of pending `sync` requests from learners.
    pub pending_syncs: usize,
    /// The current membership.
    pub members: Members,
    /// Whether a reconfiguration is in progress.
    pub changes: bool,
    /// The ensemble's timeouts and options.
    pub settings: Settings,
}

/// A follower or observer that replicates from this server.
#[derive(Debug, Clone)]
pub(crate) struct Learner {
    /// The learner's server id.
    pub id: ServerId,
    /// Whether the learner is an observer, which does not vote.
    pub observer: bool,
    /// Whether the learner has finished synchronization.
    pub synchronized: bool,
    /// The traffic counters of the learner's connection.
    pub traffic: Arc<LinkTraffic>,
}

/// Traffic counters of a connection to another server, updated by its reader and writer threads.
#[derive(Debug, Default)]
#[allow(missing_docs)]
pub(crate) struct LinkTraffic {
    /// The remote address.
    pub peer: Option<SocketAddr>,
    /// When the connection was established, in ms since the Unix epoch.
    pub established_ms: i64,
    /// The number of items in the send queue.
    pub waiting: AtomicUsize,
    /// The size of the transactions in the send queue.
    pub waiting_bytes: AtomicUsize,
    /// The most recent queueing delay, in ms.
    pub waited_ms: AtomicU64,
    pub sent: AtomicU64,
    pub received: AtomicU64,
    /// The number of writes that the other server has forwarded.
    pub requests: AtomicU64,
    /// The zxid of the last transaction that was sent, or -1.
    pub last_zxid: AtomicI64,
}

impl LinkTraffic {
    /// Creates the counters for a new connection.
    pub(crate) fn new(peer: Option<SocketAddr>, established_ms: i64) -> Self {
        LinkTraffic { peer, established_ms, last_zxid: AtomicI64::new(-1), ..LinkTraffic::default() }
    }

    /// Resets the packet and request counters, and the last zxid.
    pub(crate) fn reset(&self) {
        for count in [&self.sent, &self.received, &self.requests] {
            count.store(0, Ordering::Relaxed);
        }
        self.last_zxid.store(-1, Ordering::Relaxed);
    }
}
