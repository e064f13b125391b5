//! The server as a pure state machine. Its inputs are packets and time; its outputs are bytes to send and
//! transactions to log.
//!
//! A write arrives as a packet ([`Core::packet`]), and becomes a transaction ([`prep`]) and a proposal
//! ([`Core::take_proposals`]). Once the I/O layer has logged it durably ([`Core::committed`]), it is applied,
//! watchers are notified, and the client gets its response.
//!
//! `requests` dispatches incoming packets, `prep` turns writes into transactions, `apply` applies them,
//! `reads` serves all other requests, and `responses` sends the responses. `limits` and `throttle` bound
//! resource use.
//!
//! Invariants:
//!
//! - nothing is applied, visible or acknowledged before it is durable;
//! - a client gets responses in request order; a read waits only for earlier writes of its own session;
//! - a notification is sent before the response to any read that could see the change;
//! - the end of a session is one transaction, whether the client closed it, it expired, or a server command
//!   ended it.

mod apply;
mod audit;
mod connection;
mod cxid;
mod ensemble;
mod limits;
mod local;
mod options;
mod passwd;
mod prep;
mod reads;
mod reconfig;
mod requests;
mod responses;
mod sasl;
mod throttle;

pub(crate) use audit::audit_server;
pub use connection::{Connection, Phase, Traffic};
pub use limits::Limits;
pub use options::CoreOptions;
pub use prep::PrepOptions;
pub use throttle::ConnectionThrottle;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::net::IpAddr;

use streamkeeper_keeper_database::tree::{FrozenTree, Tree, TxnResult};
use streamkeeper_keeper_database::txn::{LoggedTxn, Txn, TxnHeader};
use streamkeeper_keeper_database::txns::Proposals;
use streamkeeper_zk_client::acl::Id;
use streamkeeper_zk_client::jute::{Reader, Write, length_as_int};
use streamkeeper_zk_client::proto::numbers::{op, xid};
use streamkeeper_zk_client::proto::{
    Code, ConnectRequest, ConnectResponse, EventType, MultiHeader, ReplyHeader, Request, RequestHeader,
    STATE_SYNC_CONNECTED,
};

use crate::access::Access;
use crate::member_status::{MemberStatus, WriteRole};
use crate::metrics::measurements::{CoreMetrics, DigestLog};
use crate::session::Sessions;
use crate::watch::{ConnectionId, Watches};
use audit::{AuditRecord, Entry};
use connection::QueuedRequest;
use cxid::CxidMask;
use prep::{Prep, WriteContext};
use throttle::TokenBucket;

/// ZooKeeper's default trace mask.
const DEFAULT_TRACE_MASK: i64 = 306;

/// The current monotonic and wall-clock time.
#[derive(Debug, Clone, Copy, Default)]
pub struct Now {
    /// The monotonic time, in ms.
    pub monotonic_ms: i64,
    /// The wall-clock time, in ms since the Unix epoch.
    pub wall_ms: i64,
}

/// A transaction that is proposed but not applied.
#[derive(Debug)]
struct ProposedTxn {
    header: TxnHeader,
    txn: Txn,
    /// Whether a client requested the transaction. If that client is connected to this server, it awaits a
    /// response.
    from_client: bool,
    /// The transaction's encoded size.
    bytes: usize,
    /// The expected digest of the tree after the transaction.
    digest: Option<i64>,
    /// The audit record, if auditing is enabled.
    audit_record: Option<Box<AuditRecord>>,
}

/// Counters for monitoring. They increase monotonically, except for gauges of the current state.
#[derive(Debug, Clone, Default)]
#[allow(missing_docs)]
pub struct Counters {
    pub traffic: Traffic,
    pub requests_by_op: BTreeMap<i32, u64>,
    pub stale_sessions_expired: u64,
    pub connections_revalidated: u64,
    pub auth_failed: u64,
    pub digest_mismatches: u64,
    pub watches_fired: u64,
    pub transactions: u64,
    pub refused_read_only: u64,
    pub connections_rejected: u64,
    pub connections_throttled: u64,
    pub sessionless_expired: u64,
    pub large_requests_rejected: u64,
    pub slow_clients_closed: u64,
    pub watches_refused: u64,
    /// The latency and size summaries, and the metrics of the ensemble and the storage threads.
    pub figures: CoreMetrics,
}

/// The ZooKeeper server as a pure state machine: the tree, sessions, watches and connections.
#[derive(Debug)]
pub struct Core {
    tree: Tree,
    prep: Prep,
    sessions: Sessions,
    /// The ids and timeouts of the sessions that the applied transactions have left open, for snapshots.
    durable_sessions: BTreeMap<i64, i32>,
    watches: Watches,
    access: Access,
    options: CoreOptions,
    connections: HashMap<ConnectionId, Connection>,
    next_connection: ConnectionId,
    proposed_txns: VecDeque<ProposedTxn>,
    proposed_bytes: usize,
    proposed_large_bytes: usize,
    proposals: Proposals,
    connection_throttle: TokenBucket,
    dirty: Vec<ConnectionId>,
    now: Now,
    started_at: Now,
    next_container_check_ms: i64,
    write_role: WriteRole,
    /// The epoch of which this server is the leader.
    leader_epoch: Option<i64>,
    member_status: Option<MemberStatus>,
    to_leader: ensemble::LeaderForwarding,
    read_only: bool,
    /// When read-only mode starts, if the server is still leaderless by then.
    read_only_mode_at_ms: Option<i64>,
    /// Whether the rejection of new sessions has been logged since the disk became full.
    logged_session_rejection: bool,
    counters: Counters,
    digests: DigestLog,
    trace_mask: i64,
    /// The audit record of the request that is being proposed.
    pending_audit_record: Option<Box<AuditRecord>>,
    body_buffer: Vec<u8>,
    event_buffer: Vec<u8>,
}

impl Core {
    /// Creates a server from a recovered tree and its sessions. Every session gets a full timeout to
    /// reconnect.
    pub fn new(tree: Tree, sessions: BTreeMap<i64, i32>, options: CoreOptions, now: Now) -> Self {
        let mut tracked = Sessions::new(options.tick_ms.into(), options.server_id, now.wall_ms);
        for (id, timeout_ms) in &sessions {
            tracked.track(*id, *timeout_ms, now.monotonic_ms);
        }

        let seed = options
            .authentication
            .nonce(0)
            .bytes()
            .fold(1, |seed, byte| u64::wrapping_mul(seed, 31).wrapping_add(byte.into()));
        Core {
            connection_throttle: TokenBucket::new(
                options.connection_throttle.clone(),
                now.monotonic_ms,
                seed.max(1),
            ),
            proposed_bytes: 0,
            proposed_large_bytes: 0,
            prep: Prep::new(&tree, options.prep.clone()),
            tree,
            sessions: tracked,
            durable_sessions: sessions,
            watches: Watches::default(),
            access: options.access.clone(),
            connections: HashMap::new(),
            next_connection: 1,
            proposed_txns: VecDeque::new(),
            proposals: Proposals::default(),
            dirty: Vec::new(),
            now,
            started_at: now,
            next_container_check_ms: now.monotonic_ms + options.container_check_interval_ms,
            write_role: WriteRole::Makes,
            leader_epoch: None,
            member_status: None,
            to_leader: ensemble::LeaderForwarding::default(),
            read_only: false,
            read_only_mode_at_ms: None,
            logged_session_rejection: false,
            counters: Counters::default(),
            digests: DigestLog::default(),
            trace_mask: DEFAULT_TRACE_MASK,
            pending_audit_record: None,
            body_buffer: Vec::new(),
            event_buffer: Vec::new(),
            options,
        }
    }

    /// Sets the clock. Call it before each batch of other calls.
    pub fn set_now(&mut self, now: Now) {
        self.now = now;
    }

    /// Registers a client connection. `certificate` holds the identities of its verified client certificate.
    pub fn open(&mut self, peer: IpAddr, peer_port: u16, secure: bool, certificate: &[Id]) -> ConnectionId {
        let id = self.next_connection;
        self.next_connection += 1;
        let mut connection = Connection::new(peer, peer_port, secure, self.now.wall_ms);
        connection.ids.extend_from_slice(certificate);
        self.connections.insert(id, connection);
        id
    }

    /// Removes a closed connection. Its session stays alive until it times out.
    pub fn closed(&mut self, id: ConnectionId) {
        if let Some(connection) = self.connections.remove(&id) {
            self.detach(connection.session_id, id);
            self.watches.remove_connection(id);
        }
    }

    /// Marks a connection as using TLS, and adds the identities of its client certificate.
    pub(crate) fn secured(&mut self, id: ConnectionId, identities: Vec<Id>) {
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.secure = true;
            for identity in identities {
                connection.add_id(identity);
            }
        }
    }

    /// Handles a packet from a client. `frame` excludes the length prefix.
    pub fn packet(&mut self, id: ConnectionId, frame: &[u8]) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        connection.traffic.received += 1;
        self.counters.traffic.received += 1;
        self.counters.figures.bytes_received += frame.len() as u64 + 4;

        match connection.phase {
            Phase::New => self.connect(id, frame),
            Phase::Open => {
                let session_id = connection.session_id;
                match self.write_role {
                    WriteRole::Makes => drop(self.sessions.touch(session_id, self.now.monotonic_ms)),
                    WriteRole::Learns | WriteRole::Waits => {
                        self.sessions.hear(session_id, self.now.monotonic_ms)
                    }
                }
                if !self.reject_if_over_large_budget(id, frame.len()) {
                    self.handle_request(id, frame, self.now.monotonic_ms);
                }
            }
            Phase::Closing => {}
        }
    }

    /// Counts a four-letter command as received traffic.
    pub(crate) fn command_received(&mut self, id: ConnectionId) {
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.traffic.received += 1;
            self.counters.traffic.received += 1;
            self.counters.figures.bytes_received += 4;
        }
    }

    /// Takes the transactions that wait to be logged, in order.
    pub fn take_proposals(&mut self) -> Option<Proposals> {
        (!self.proposals.ends.is_empty()).then(|| std::mem::take(&mut self.proposals))
    }

    /// Applies all transactions up to `zxid`, which must be durable, and responds to their clients.
    pub fn committed(&mut self, zxid: i64) {
        while self.proposed_txns.front().is_some_and(|proposed| proposed.header.zxid <= zxid) {
            if let Some(proposed) = self.proposed_txns.pop_front() {
                self.apply(proposed);
            }
        }
        self.prep.discard_applied(zxid);
    }

    /// Handles a failed log write: rolls back and rejects all pending proposals. Further writes are rejected
    /// until [`Core::set_read_only`] is called with `false`.
    pub fn log_failed(&mut self) {
        self.read_only = true;
        self.proposals = Proposals::default();
        self.proposed_txns.clear();
        self.reset_proposed_bytes();
        let last_zxid = self.prep.last_zxid();
        self.reset_prep();
        self.prep.skip_to(last_zxid);

        let ids: Vec<ConnectionId> = self.connections.keys().copied().collect();
        for id in ids {
            self.reject_queued_writes(id);
        }

        let unlogged_sessions: Vec<i64> = self
            .sessions
            .iter()
            .map(|(id, _)| id)
            .filter(|id| !self.durable_sessions.contains_key(id))
            .collect();
        for id in unlogged_sessions {
            self.sessions.remove(id);
        }
        // Reopen the sessions whose close could not be logged, so that they expire again.
        self.sessions.reopen_all(self.now.monotonic_ms);
    }

    /// Replaces the tree and the sessions, and closes every connection.
    pub fn replace(&mut self, tree: Tree, sessions: BTreeMap<i64, i32>) {
        self.tree = tree;
        self.digests.clear();
        self.reset_prep();

        self.sessions.clear();
        for (id, timeout_ms) in &sessions {
            self.sessions.track(*id, *timeout_ms, self.now.monotonic_ms);
        }
        self.durable_sessions = sessions;

        self.proposed_txns.clear();
        self.reset_proposed_bytes();
        self.proposals = Proposals::default();
        self.close_all();
    }

    /// Discards the outstanding changes, but preserves the counts of queued and removed changes.
    fn reset_prep(&mut self) {
        let counts = self.prep.change_counts;
        self.prep = Prep::new(&self.tree, self.options.prep.clone());
        self.prep.change_counts = counts;
    }

    /// Whether writes are rejected because the disk is full.
    pub fn read_only(&self) -> bool {
        self.read_only
    }

    /// Disables or enables writes. No session expires while they are disabled.
    pub fn set_read_only(&mut self, read_only: bool) {
        self.read_only = read_only;
        self.logged_session_rejection &= read_only;
        self.sessions.reopen_all(self.now.monotonic_ms);
    }

    /// Expires sessions, and removes empty containers and expired TTL nodes.
    pub fn tick(&mut self) {
        if self.write_role != WriteRole::Makes {
            return self.expire_local();
        }
        if self.read_only {
            return;
        }

        for session_id in self.sessions.expire(self.now.monotonic_ms) {
            self.counters.stale_sessions_expired += 1;
            if self.is_local(session_id) {
                self.end_local(session_id)
            } else {
                self.propose_close(session_id, 0, false)
            }
        }

        if self.now.monotonic_ms >= self.next_container_check_ms {
            self.remove_containers();
        }
    }

    /// When [`Core::tick`] is due, on the monotonic clock in ms.
    pub(crate) fn next_tick_ms(&self) -> i64 {
        if self.write_role != WriteRole::Makes {
            return self.next_local_tick_ms();
        }
        let session_deadline_ms = self.sessions.next_deadline_ms().unwrap_or(i64::MAX);
        session_deadline_ms.min(self.next_container_check_ms)
    }

    /// Takes the connections that got new output, or started closing, since the last call.
    pub fn take_dirty(&mut self) -> Vec<ConnectionId> {
        let dirty = std::mem::take(&mut self.dirty);
        for id in &dirty {
            if let Some(connection) = self.connections.get_mut(id) {
                connection.dirty = false;
            }
        }
        dirty
    }

    /// Looks up a connection.
    pub fn connection(&self, id: ConnectionId) -> Option<&Connection> {
        self.connections.get(&id)
    }

    /// A connection's output buffer, and the number of its bytes already sent. The I/O layer sends and drains
    /// it.
    pub(crate) fn outgoing(&mut self, id: ConnectionId) -> Option<(&mut Vec<u8>, &mut usize)> {
        self.connections.get_mut(&id).map(|connection| (&mut connection.out, &mut connection.sent))
    }

    /// A connection's output buffer.
    pub fn output(&mut self, id: ConnectionId) -> Option<&mut Vec<u8>> {
        self.connections.get_mut(&id).map(|connection| &mut connection.out)
    }

    /// The znode tree, as of the applied transactions.
    pub fn tree(&self) -> &Tree {
        &self.tree
    }

    /// The watches of all connections.
    pub fn watches(&self) -> &Watches {
        &self.watches
    }

    /// The sessions that this server tracks.
    pub fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    /// All connections.
    pub fn connections(&self) -> impl Iterator<Item = (ConnectionId, &Connection)> {
        self.connections.iter().map(|(id, connection)| (*id, connection))
    }

    /// The core's options.
    pub fn options(&self) -> &CoreOptions {
        &self.options
    }

    /// The monitoring counters.
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Counts a connection that the I/O layer rejected at the connection limit.
    pub(crate) fn count_rejected(&mut self) {
        self.counters.connections_rejected += 1;
    }

    /// Counts a connection that the I/O layer closed because it requested no session in time.
    pub(crate) fn count_sessionless(&mut self) {
        self.counters.sessionless_expired += 1;
    }

    /// The monitoring counters, for the I/O layer to update.
    pub(crate) fn counters_mut(&mut self) -> &mut Counters {
        &mut self.counters
    }

    /// Resets the counters (`srst`). As in ZooKeeper, the count of authentication failures is retained.
    pub(crate) fn reset_counters(&mut self) {
        let mut figures = std::mem::take(&mut self.counters.figures);
        figures.reset();
        self.prep.change_counts = (0, 0);
        let auth_failed = self.counters.auth_failed;
        self.counters = Counters { figures, auth_failed, ..Counters::default() };
    }

    /// The total number of outstanding znode changes that were queued, and the total number that were
    /// removed.
    pub(crate) fn outstanding_changes(&self) -> (u64, u64) {
        self.prep.change_counts
    }

    /// The tree's digests after a sample of the transactions.
    pub(crate) fn digests(&self) -> &DigestLog {
        &self.digests
    }

    /// The trace mask. It is only reported, and has no effect.
    pub(crate) fn trace_mask(&self) -> i64 {
        self.trace_mask
    }

    /// Sets the trace mask.
    pub(crate) fn set_trace_mask(&mut self, mask: i64) {
        self.trace_mask = mask;
    }

    /// Resets every connection's latencies, packet counts and last request (`crst`).
    pub(crate) fn reset_connection_counters(&mut self) {
        for connection in self.connections.values_mut() {
            connection.traffic = Traffic::default();
            connection.last_op = 0;
            connection.last_cxid = -1;
            connection.last_zxid = -1;
            connection.last_response_ms = 0;
            connection.last_latency_ms = 0;
        }
    }

    /// How long the server has been up, in ms.
    pub(crate) fn uptime_ms(&self) -> i64 {
        self.now.monotonic_ms - self.started_at.monotonic_ms
    }

    /// Formats a monotonic time as a UTC date, in Java's format.
    pub(crate) fn wall_time_of(&self, monotonic_ms: i64) -> String {
        streamkeeper_keeper_database::time::date(self.now.wall_ms + monotonic_ms - self.now.monotonic_ms)
    }

    /// The number of transactions that are proposed but not yet applied.
    pub(crate) fn outstanding_requests(&self) -> usize {
        self.proposed_txns.len()
    }

    /// The most recently assigned zxid.
    pub fn last_proposed_zxid(&self) -> i64 {
        self.prep.last_zxid()
    }

    /// Returns the applied tree and sessions, for a snapshot.
    pub fn freeze(&self) -> (FrozenTree, Vec<(i64, i32)>) {
        (
            self.tree.freeze(),
            self.durable_sessions.iter().map(|(id, timeout_ms)| (*id, *timeout_ms)).collect(),
        )
    }

    /// Ends a session as if its client had asked for it.
    pub fn close_session(&mut self, session_id: i64) {
        if self.sessions.get(session_id).is_some_and(|session| !session.closing) && !self.read_only {
            self.propose_close(session_id, 0, false);
        }
    }

    /// Closes a connection once its output is flushed. Its session stays alive.
    pub fn close(&mut self, id: ConnectionId) {
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.phase = Phase::Closing;
            connection.queue.clear();
            connection.queued_bytes = 0;
            let session_id = connection.session_id;
            self.detach(session_id, id);
            self.watches.remove_connection(id);
        }
        self.mark_dirty(id);
    }

    /// Ends a connection's ownership of its session.
    fn detach(&mut self, session_id: i64, id: ConnectionId) {
        self.sessions.detach(session_id, id);
        // A learner tracks a global session only while its client is connected.
        if self.write_role == WriteRole::Learns
            && self.sessions.get(session_id).is_some_and(|session| session.owner.is_none() && !session.local)
            && let Some(session) = self.sessions.remove(session_id)
            && session.touched
        {
            // The leader must still learn of the last activity, or it expires the session early.
            self.to_leader.touched_sessions.insert(session_id, session.timeout_ms);
        }
    }

    fn session_of(&self, id: ConnectionId) -> i64 {
        self.connections.get(&id).map_or(0, |connection| connection.session_id)
    }

    fn ids_of(&self, id: ConnectionId) -> &[Id] {
        self.connections.get(&id).map_or(&[], |connection| &connection.ids)
    }

    /// Whether [`Core::take_dirty`] would return any connection.
    pub(crate) fn has_dirty(&self) -> bool {
        !self.dirty.is_empty()
    }

    /// The fraction of new sessions that the connection throttle rejects at random.
    pub(crate) fn connection_drop_share(&self) -> f64 {
        self.connection_throttle.drop_share()
    }
}

#[cfg(test)]
mod tests;
