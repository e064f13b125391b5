//! The core's role in an ensemble. A leader creates the transactions for the clients of all members. A
//! learner forwards its clients' writes to the leader, and applies the committed transactions.
//!
//! A learner matches transactions to its clients by session id and request id (cxid), which every transaction
//! header carries.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, AtomicUsize, Ordering};

use super::audit::AuditRecord;
use super::requests::is_write;
use super::*;
use crate::ensemble::{ForwardedRequest, LinkId, Members, Packet, ServerId, Settings, State, zxid};
use crate::jute::JuteError;
use crate::txns::Txns;

/// How this server handles writes: it proposes them, forwards them to the leader, or has no leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteRole {
    /// It makes a transaction of it: it stands alone, or leads.
    Makes,
    /// It passes it on to the leader.
    Learns,
    /// It has no leader, and serves nobody, or only who wants no more than to read.
    Waits,
}

/// The status that an ensemble member reports. It is at most half a tick old.
#[derive(Debug, Clone)]
pub struct MemberStatus {
    /// The server's number.
    pub id: ServerId,
    /// What it does.
    pub state: State,
    /// Who leads, while this server serves clients.
    pub leader: Option<ServerId>,
    /// From whom it learns, while it serves clients and does not lead: an observer may learn from a follower.
    pub source: Option<ServerId>,
    /// Since when it serves clients, by the monotonic clock.
    pub since_ms: i64,
    /// Those who learn from it.
    pub learners: Vec<Learner>,
    /// How many `sync` requests of learners wait, if it leads.
    pub pending_syncs: usize,
    /// The ensemble.
    pub members: Members,
    /// Whether other members are proposed.
    pub changes: bool,
    /// How patient its members are with each other.
    pub settings: Settings,
}

/// A follower or observer that replicates from this server.
#[derive(Debug, Clone)]
pub struct Learner {
    /// Who it is.
    pub id: ServerId,
    /// Whether it has no vote.
    pub observer: bool,
    /// Whether it has all that it had lacked.
    pub synchronized: bool,
    /// What goes over its connection.
    pub traffic: Arc<LinkTraffic>,
}

/// Traffic counters of a connection to another server, updated by its reader and writer threads.
#[derive(Debug, Default)]
#[allow(missing_docs)]
pub struct LinkTraffic {
    /// The other end.
    pub peer: Option<SocketAddr>,
    /// Since 1970.
    pub established_ms: i64,
    /// What waits to be sent. Of bytes, those of transactions.
    pub waiting: AtomicUsize,
    pub waiting_bytes: AtomicUsize,
    /// How long something waited lately, in ms.
    pub waited_ms: AtomicU64,
    pub sent: AtomicU64,
    pub received: AtomicU64,
    /// Writes that the other server has passed on.
    pub requests: AtomicU64,
    /// The last transaction that was sent, or -1.
    pub last_zxid: AtomicI64,
}

impl LinkTraffic {
    /// Of a connection that begins.
    pub fn new(peer: Option<SocketAddr>, established_ms: i64) -> Self {
        LinkTraffic { peer, established_ms, last_zxid: AtomicI64::new(-1), ..LinkTraffic::default() }
    }

    /// As if nothing had gone over it yet.
    pub fn reset(&self) {
        for count in [&self.sent, &self.received, &self.requests] {
            count.store(0, Ordering::Relaxed);
        }
        self.last_zxid.store(-1, Ordering::Relaxed);
    }
}

/// A learner's packets to forward to the leader, and its requests that wait for the leader's response.
#[derive(Debug, Default)]
pub(super) struct LeaderForwarding {
    packets: Vec<Packet>,
    /// Connections whose `sync` the leader will answer, in this order. Observers stand there as their speakers.
    syncs: VecDeque<ConnectionId>,
    /// Sessions of which observers want to know whether they are there, in the order of the leader's answers.
    revalidations: VecDeque<(i64, LinkId)>,
    /// Sessions of which observers have heard, with their timeouts in ms.
    touched: BTreeMap<i64, i32>,
    /// What the audit log will say of writes on their way, by session and number.
    audited: HashMap<(i64, i32), Box<AuditRecord>>,
}

const LEARNER_CONNECTION_BIT: ConnectionId = 1 << 63;

/// Under this id a learner speaks for the sessions of its clients.
fn speaker(link: LinkId) -> ConnectionId {
    link | LEARNER_CONNECTION_BIT
}

impl Core {
    /// What this server does with a write.
    pub fn part(&self) -> WriteRole {
        self.part
    }

    /// The server has no leader. All connections close; what is proposed is still applied ([`Core::committed`]), but for what the log was not
    /// given yet.
    pub fn look(&mut self) {
        let unlogged = std::mem::take(&mut self.proposals).ends.len();
        for proposed in self.proposed.drain(self.proposed.len() - unlogged..).collect::<Vec<_>>() {
            self.count_applied(proposed.bytes);
        }
        self.part = WriteRole::Waits;
        self.await_readers();
        self.to_leader = LeaderForwarding::default();
        self.close_all();
        self.sessions.clear();
    }

    /// The server leads, and makes the transactions of this epoch. All sessions have a whole timeout to come back.
    pub fn lead(&mut self, epoch: i64) {
        self.close_all();
        self.part = WriteRole::Makes;
        self.renew_prep();
        self.prep.skip_to(zxid::first_of(epoch));
        self.sessions.clear();
        for (id, timeout_ms) in &self.durable_sessions {
            self.sessions.track(*id, *timeout_ms, self.now.monotonic_ms);
        }
    }

    /// The server has a leader.
    pub fn follow(&mut self) {
        self.close_all();
        self.part = WriteRole::Learns;
        self.sessions.clear();
    }

    /// How this server stands in its ensemble; `None`: it belongs to none.
    pub fn standing(&self) -> Option<&MemberStatus> {
        self.standing.as_ref()
    }

    /// Whether clients are served: always by a server that stands alone, and by a member that has a leader or is one, or takes readers.
    pub fn is_serving(&self) -> bool {
        self.standing.as_ref().is_none_or(|standing| standing.leader.is_some()) || self.serves_readers()
    }

    /// For how long this member has been serving clients as leader or learner, in ms.
    pub fn serving_ms(&self) -> i64 {
        self.standing.as_ref().map_or(0, |standing| self.now.monotonic_ms - standing.since_ms)
    }

    /// All sessions of the ensemble with their timeouts in ms, as of the applied transactions.
    pub fn global_sessions(&self) -> &BTreeMap<i64, i32> {
        &self.durable_sessions
    }

    /// The server stands otherwise in its ensemble.
    pub fn set_standing(&mut self, standing: MemberStatus) {
        self.standing = Some(standing);
    }

    /// Who belongs to the ensemble, as clients read it in `/zookeeper/config`.
    pub fn set_members(&mut self, members: &Members) {
        let text = members.to_string();
        // The transaction that made them so has told it already, and when.
        if self.tree.get(reconfig::CONFIG).and_then(|node| node.data()) != Some(text.as_bytes()) {
            self.tree.set_config(&text, members.version, self.now.wall_ms);
        }
    }

    fn close_all(&mut self) {
        let ids: Vec<ConnectionId> = self.connections.keys().copied().collect();
        ids.into_iter().for_each(|id| self.close(id));
    }

    /// What a learner has to say to its leader, in order.
    pub fn take_packets(&mut self) -> Vec<Packet> {
        std::mem::take(&mut self.to_leader.packets)
    }

    /// Sessions that this server's clients have spoken for since the last call, with their timeouts in ms.
    pub fn take_touched(&mut self) -> Vec<(i64, i32)> {
        let mut heard = self.sessions.take_heard();
        heard.extend(std::mem::take(&mut self.to_leader.touched));
        heard
    }

    /// The leader's transactions have come. They are applied when they are committed.
    ///
    /// # Errors
    /// One of them is of no kind that is known here. None of them is taken then.
    pub fn learn(&mut self, txns: &Txns) -> Result<(), JuteError> {
        let read = |(_, bytes): (i64, &[u8])| LoggedTxn::read(bytes).map(|logged| (logged, bytes.len()));
        for (LoggedTxn { header, txn, digest }, bytes) in
            txns.iter().map(read).collect::<Result<Vec<_>, _>>()?
        {
            self.count_proposed(bytes);
            // Before a learner serves, it may have a snapshot with parts of these transactions: Apache's leaders go on while they send one.
            let comparable = self.options.prep.digest && self.part == WriteRole::Learns;
            let digest = digest.filter(|digest| comparable && digest.version == crate::digest::VERSION);
            let digest = digest.map(|digest| digest.tree_digest);
            let audited = match self.options.audit {
                true => self.to_leader.audited.remove(&(header.client_id, header.cxid)),
                false => None,
            };
            self.proposed.push_back(ProposedTxn { header, txn, asked: true, bytes, digest, audited });
        }
        Ok(())
    }

    /// Passes a write on to the leader. `frame`: the request with its header.
    pub(super) fn forward(
        &mut self,
        id: ConnectionId,
        header: RequestHeader,
        frame: &[u8],
        received_ms: i64,
    ) {
        let session_id = self.session_of(id);
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let RequestHeader { xid, op } = header;
        match op {
            op::SYNC => {
                connection.queued_bytes += frame.len();
                connection.queue.push_back(QueuedRequest::Sync { frame: frame.into(), received_ms });
                self.to_leader.syncs.push_back(id);
            }
            _ => connection.queue.push_back(QueuedRequest::Write { xid, op, received_ms }),
        }
        let request = frame.get(RequestHeader::BYTES..).unwrap_or_default().into();
        let ids = connection.ids.clone();
        self.to_leader.packets.push(Packet::Request(ForwardedRequest {
            session_id,
            cxid: xid,
            op,
            request,
            ids,
        }));
    }

    /// Notes what the audit log is to say of a write that was passed on.
    pub(super) fn audit_forwarded(&mut self, session_id: i64, cxid: i32, request: &Request) {
        if let Some(audited) = AuditRecord::of(request).filter(|_| self.options.audit) {
            self.to_leader.audited.insert((session_id, cxid), Box::new(audited));
        }
    }

    /// Asks the leader for a new session, or whether one is there that has come to this server.
    pub(super) fn ask_for_session(&mut self, id: ConnectionId, session_id: i64, timeout_ms: i32, new: bool) {
        let received_ms = self.now.monotonic_ms;
        self.sessions.track(session_id, timeout_ms, received_ms);
        if let Some(old) = self.sessions.attach(session_id, Some(id), timeout_ms).filter(|old| *old != id) {
            self.close(old);
            self.sessions.track(session_id, timeout_ms, received_ms);
            self.sessions.attach(session_id, Some(id), timeout_ms);
        }
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.queue.push_back(QueuedRequest::Write { xid: 0, op: op::CREATE_SESSION, received_ms });
        }
        match new {
            true => self.request_session(session_id, timeout_ms),
            false => self.to_leader.packets.push(Packet::Revalidate { session_id, timeout_ms }),
        }
    }

    /// Has the leader make a session known to all.
    pub(super) fn request_session(&mut self, session_id: i64, timeout_ms: i32) {
        let (op, request) = (op::CREATE_SESSION, timeout_ms.to_be_bytes().into());
        self.to_leader.packets.push(Packet::Request(ForwardedRequest {
            session_id,
            cxid: 0,
            op,
            request,
            ids: Vec::new(),
        }));
    }

    /// The leader has answered whether a session is there. The link of the observer that is to hear it, if one has asked.
    pub fn revalidated(&mut self, session_id: i64, valid: bool) -> Option<LinkId> {
        let revalidations = &mut self.to_leader.revalidations;
        if revalidations.front().is_some_and(|(of, _)| *of == session_id)
            && let Some((_, link)) = revalidations.pop_front()
        {
            // The client may have been this server's own.
            let owner = self.sessions.get(session_id).and_then(|session| session.owner);
            if let Some(old) = owner.filter(|_| valid) {
                self.close(old);
            }
            return Some(link);
        }
        let id = self.sessions.get(session_id)?.owner?;
        let connection = self.connections.get_mut(&id)?;
        if matches!(connection.queue.front(), Some(QueuedRequest::Write { op: op::CREATE_SESSION, .. })) {
            connection.queue.pop_front();
            self.answer_connect(id, valid);
            self.resume(id);
        }
        None
    }

    /// All that the leader had committed before the oldest `sync` is applied here. The link of the observer whose it was, if it was one's.
    pub fn synced(&mut self) -> Option<LinkId> {
        let id = self.to_leader.syncs.pop_front()?;
        if id & LEARNER_CONNECTION_BIT != 0 {
            return Some(id & !LEARNER_CONNECTION_BIT);
        }
        let connection = self.connections.get_mut(&id)?;
        if let Some(queued) =
            connection.queue.iter_mut().find(|queued| matches!(queued, QueuedRequest::Sync { .. }))
            && let QueuedRequest::Sync { frame, received_ms } = queued
        {
            let (frame, received_ms) = (std::mem::take(frame), *received_ms);
            *queued = QueuedRequest::Read { frame, received_ms };
            self.resume(id);
        }
        None
    }

    /// A learner's client has a request. It is answered by its transaction. One of an observer that learns from this learner goes on to the leader.
    pub fn requested(&mut self, link: LinkId, forwarded: &ForwardedRequest) {
        let ForwardedRequest { session_id, cxid, op, request, ids } = forwarded;
        let (session_id, learner) = (*session_id, speaker(link));
        match self.part {
            WriteRole::Makes => {}
            WriteRole::Learns => {
                if *op == op::SYNC {
                    self.to_leader.syncs.push_back(learner);
                }
                return self.to_leader.packets.push(Packet::Request(forwarded.clone()));
            }
            WriteRole::Waits => return,
        }
        let mut reader = Reader::new(request);
        match *op {
            op::CREATE_SESSION => {
                let Ok(timeout_ms) = reader.int() else { return };
                self.sessions.track(session_id, timeout_ms, self.now.monotonic_ms);
                self.sessions.attach(session_id, Some(learner), timeout_ms);
                let header = self.prep.next_header(session_id, *cxid, self.now.wall_ms);
                return self.log(header, Txn::CreateSession { timeout_ms }, true);
            }
            op::CLOSE_SESSION => return self.propose_close(session_id, *cxid, None),
            _ => {}
        }
        self.sessions.touch(session_id, self.now.monotonic_ms);
        let header = self.prep.next_header(session_id, *cxid, self.now.wall_ms);
        let txn = match Request::read(*op, &mut reader) {
            Ok(Some(request)) if is_write(&request) => {
                let who = Requester { session_id, ids };
                let known = match self.is_learners_own(session_id, &request) {
                    true => Ok(()),
                    false => self.sessions.check(session_id, learner),
                };
                let members = self.members_asked_for(&request, header.zxid);
                known.and_then(|()| match members {
                    None => self.prep.prepare(&self.tree, &self.access, who, &header, &request),
                    Some(members) => self.prep.reconfig(&self.tree, &self.access, who, &header, &members?),
                })
            }
            _ => Err(Code::MarshallingError),
        };
        self.log(header, txn.unwrap_or_else(|code| Txn::Error(code as i32)), true);
    }

    /// Whether a session is there that has come to a learner, which speaks for it from now on. `None`: the leader is asked, and
    /// [`Core::revalidated`] will tell.
    pub fn revalidate(&mut self, link: LinkId, session_id: i64, timeout_ms: i32) -> Option<bool> {
        if self.part == WriteRole::Learns {
            self.to_leader.revalidations.push_back((session_id, link));
            self.to_leader.packets.push(Packet::Revalidate { session_id, timeout_ms });
            return None;
        }
        let valid = !self.is_local(session_id) && self.sessions.touch(session_id, self.now.monotonic_ms);
        if valid && let Some(old) = self.sessions.attach(session_id, Some(speaker(link)), timeout_ms) {
            self.close(old);
        }
        Some(valid)
    }

    /// Learners have heard of these sessions.
    pub fn touch_all(&mut self, sessions: &[(i64, i32)]) {
        if self.part == WriteRole::Learns {
            return self.to_leader.touched.extend(sessions.iter().copied());
        }
        for (session_id, _) in sessions {
            self.sessions.touch(*session_id, self.now.monotonic_ms);
        }
    }
}

#[cfg(test)]
mod tests;
