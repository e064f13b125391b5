//! The core's state of a client connection: its session, authenticated identities, pending requests and
//! output buffer.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};

use streamkeeper_zk_client::acl::Id;
use streamkeeper_zk_client::proto::Code;

use super::cxid::CxidMask;
use crate::access::ip_identity;
use crate::sasl_exchange::SaslExchange;

/// A request that is waiting for its response. Requests are queued in arrival order.
#[derive(Debug)]
pub(super) enum QueuedRequest {
    /// A write, which waits until the session's next transaction with this xid is applied. A reconnecting
    /// session waits in the same way for the leader to revalidate it.
    Write { xid: i32, op: i32, received_ms: i64 },
    /// A `sync`, which waits until all earlier commits of the leader are applied.
    Sync { frame: Box<[u8]>, received_ms: i64 },
    /// An encoded read that is queued after a write of its session.
    Read { frame: Box<[u8]>, received_ms: i64 },
    /// A finished response that must wait for earlier ones, such as reads held back by a slow client.
    Response { frames: Box<[u8]> },
    /// A rejected request, whose error is sent in request order.
    Rejected { xid: i32, op: i32, code: Code, received_ms: i64 },
}

/// The lifecycle phase of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// No packet has arrived yet.
    New,
    /// The connection has a session, or one is being created.
    Open,
    /// Further packets are ignored. The connection closes once its output is flushed.
    Closing,
}

/// The traffic statistics of a connection or a server, which `cons` and `srvr` print. Latencies are in ms.
#[derive(Debug, Clone, Default)]
#[allow(missing_docs)]
pub struct Traffic {
    pub received: u64,
    pub sent: u64,
    pub requests: u64,
    pub latency_total_ms: u64,
    pub latency_min_ms: Option<u64>,
    pub latency_max_ms: u64,
}

impl Traffic {
    /// Records the latency of a completed request.
    pub(crate) fn answered(&mut self, latency_ms: u64) {
        self.requests += 1;
        self.latency_total_ms += latency_ms;
        self.latency_min_ms = Some(self.latency_min_ms.map_or(latency_ms, |min| min.min(latency_ms)));
        self.latency_max_ms = self.latency_max_ms.max(latency_ms);
    }

    /// The mean latency, rounded to four decimal places as in ZooKeeper.
    pub(crate) fn latency_rounded_ms(&self) -> f64 {
        (self.latency_avg_ms() * 10_000.0).round() / 10_000.0
    }

    /// The mean latency.
    pub(crate) fn latency_avg_ms(&self) -> f64 {
        if self.requests == 0 { 0.0 } else { self.latency_total_ms as f64 / self.requests as f64 }
    }
}

/// A client's connection.
#[derive(Debug)]
pub struct Connection {
    /// The client's address.
    pub peer: IpAddr,
    /// The client's port.
    pub peer_port: u16,
    /// Whether the connection uses TLS.
    pub secure: bool,
    /// The connection's lifecycle phase.
    pub phase: Phase,
    /// The session id, or 0 if there is no session.
    pub session_id: i64,
    /// The session timeout, in ms.
    pub timeout_ms: i32,
    /// The client's authenticated identities, which always include `ip:<address>`.
    pub ids: Vec<Id>,
    /// Bytes to be sent.
    pub out: Vec<u8>,
    /// The number of bytes of `out` that have been sent.
    pub(super) sent: usize,
    /// Whether the client's connect request had the read-only field. If so, the response must have it too.
    pub(super) sent_read_only_field: bool,
    /// Maps this connection's xids to the cxids of its transactions, and back. See [`super::cxid`].
    pub(super) cxid_mask: CxidMask,
    /// The state of the SASL exchange, if the client has started one.
    pub(super) sasl: Option<SaslExchange>,
    pub(super) queue: VecDeque<QueuedRequest>,
    pub(super) queued_bytes: usize,
    /// The size of the notifications that were queued since `out` was last empty.
    pub(super) notification_bytes: usize,
    /// Whether the connection is in the core's list of connections with pending output.
    pub(super) dirty: bool,
    /// The statistics that the `cons` command prints.
    pub traffic: Traffic,
    /// When the connection was opened, in ms since the Unix epoch.
    pub established_ms: i64,
    /// The opcode of the last request. The following fields hold its cxid, zxid, response time and latency.
    pub last_op: i32,
    #[allow(missing_docs)]
    pub last_cxid: i32,
    #[allow(missing_docs)]
    pub last_zxid: i64,
    #[allow(missing_docs)]
    pub last_response_ms: i64,
    #[allow(missing_docs)]
    pub last_latency_ms: u64,
}

impl Connection {
    /// The client's socket address.
    pub fn address(&self) -> SocketAddr {
        SocketAddr::new(self.peer, self.peer_port)
    }

    pub(super) fn new(peer: IpAddr, peer_port: u16, secure: bool, now_wall_ms: i64) -> Self {
        Connection {
            peer,
            peer_port,
            secure,
            phase: Phase::New,
            session_id: 0,
            timeout_ms: 0,
            ids: vec![ip_identity(peer)],
            out: Vec::new(),
            sent: 0,
            sent_read_only_field: true,
            cxid_mask: CxidMask::default(),
            sasl: None,
            queue: VecDeque::new(),
            queued_bytes: 0,
            notification_bytes: 0,
            dirty: false,
            traffic: Traffic::default(),
            established_ms: now_wall_ms,
            last_op: 0,
            last_cxid: -1,
            last_zxid: -1,
            last_response_ms: 0,
            last_latency_ms: 0,
        }
    }

    /// The number of output bytes that have not been sent yet.
    pub fn unsent_bytes(&self) -> usize {
        self.out.len().saturating_sub(self.sent)
    }

    /// The number of requests that await a response.
    pub fn outstanding(&self) -> usize {
        self.queue.len()
    }

    pub(super) fn add_id(&mut self, id: Id) {
        if !self.ids.contains(&id) {
            self.ids.push(id);
        }
    }
}
