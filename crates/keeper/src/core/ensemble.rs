//! The core's role in an ensemble. A leader creates the transactions for the clients of all members. A
//! learner forwards its clients' writes to the leader, and applies the committed transactions.
//!
//! A learner matches transactions to its clients by session id and request id (cxid), which every transaction
//! header carries.

use std::collections::HashMap;

use streamkeeper_keeper_database::txns::Txns;
use streamkeeper_keeper_database::zxid;
use streamkeeper_zk_client::jute::JuteError;

use super::audit::AuditRecord;
use super::requests::is_write;
use super::*;
use crate::ensemble::{ForwardedRequest, LinkId, Members, Packet};

/// A learner's forwarding state: the packets to send to the leader, and the requests that wait for the
/// leader's response.
#[derive(Debug, Default)]
pub(super) struct LeaderForwarding {
    packets: Vec<Packet>,
    /// The connections with a pending `sync`, in the order of the leader's responses. An observer is listed
    /// under its [`learner_connection_id`].
    pending_syncs: VecDeque<ConnectionId>,
    /// The sessions being revalidated for observers, in the order of the leader's responses.
    revalidations: VecDeque<(i64, LinkId)>,
    /// The active sessions that this learner does not track, with their timeouts in ms: those of its observers,
    /// and those whose connections have just closed.
    pub(super) touched_sessions: BTreeMap<i64, i32>,
    /// The audit records of forwarded writes, by session id and cxid.
    audit_records: HashMap<(i64, i32), Box<AuditRecord>>,
}

const LEARNER_CONNECTION_BIT: ConnectionId = 1 << 63;

/// The pseudo connection id under which a learner owns the sessions of its clients.
fn learner_connection_id(link: LinkId) -> ConnectionId {
    link | LEARNER_CONNECTION_BIT
}

impl Core {
    /// How this server handles writes.
    pub(crate) fn part(&self) -> WriteRole {
        self.write_role
    }

    /// Enters the leaderless role (ZooKeeper's LOOKING state), and closes all connections. Proposals that
    /// were handed to the log can still be applied ([`Core::committed`]); the others are discarded.
    pub(crate) fn look(&mut self) {
        let unlogged = std::mem::take(&mut self.proposals).ends.len();
        let mut logged = self.proposed_txns.len() - unlogged;
        if let Some(epoch) = self.leader_epoch.take() {
            // The peer does not log transactions whose zxid has overflowed into the next epoch.
            let next_epoch_start = zxid::first_of(epoch + 1);
            let in_epoch = self.proposed_txns.partition_point(|txn| txn.header.zxid < next_epoch_start);
            logged = logged.min(in_epoch);
        }
        for proposed in self.proposed_txns.split_off(logged) {
            self.count_applied(proposed.bytes);
        }

        self.write_role = WriteRole::Waits;
        self.schedule_read_only_mode();
        self.to_leader = LeaderForwarding::default();
        self.close_all();
        self.sessions.clear();
    }

    /// Enters the leader role for `epoch`. Every session gets a full timeout to reconnect.
    pub(crate) fn lead(&mut self, epoch: i64) {
        debug_assert!(self.proposed_txns.is_empty(), "a leader has not applied its initial history");
        self.close_all();
        self.write_role = WriteRole::Makes;
        self.leader_epoch = Some(epoch);
        self.reset_prep();
        self.prep.skip_to(zxid::first_of(epoch));

        self.sessions.clear();
        for (id, timeout_ms) in &self.durable_sessions {
            self.sessions.track(*id, *timeout_ms, self.now.monotonic_ms);
        }
    }

    /// Enters the learner role, and closes all connections.
    pub(crate) fn follow(&mut self) {
        self.close_all();
        self.write_role = WriteRole::Learns;
        self.sessions.clear();
    }

    /// This server's status in its ensemble, or `None` if it is standalone.
    pub(crate) fn standing(&self) -> Option<&MemberStatus> {
        self.member_status.as_ref()
    }

    /// Whether the server serves clients: it is standalone, is a leader, has a leader, or is in read-only
    /// mode.
    pub(crate) fn is_serving(&self) -> bool {
        self.member_status.as_ref().is_none_or(|member_status| member_status.leader.is_some())
            || self.serves_readers()
    }

    /// For how long this member has been serving clients as leader or learner, in ms.
    pub(crate) fn serving_ms(&self) -> i64 {
        self.member_status.as_ref().map_or(0, |member_status| self.now.monotonic_ms - member_status.since_ms)
    }

    /// All sessions of the ensemble with their timeouts in ms, as of the applied transactions.
    pub(crate) fn global_sessions(&self) -> &BTreeMap<i64, i32> {
        &self.durable_sessions
    }

    /// Updates this server's status in its ensemble.
    pub(crate) fn set_standing(&mut self, standing: MemberStatus) {
        self.member_status = Some(standing);
    }

    /// Publishes the membership in `/zookeeper/config`.
    pub(crate) fn set_members(&mut self, members: &Members) {
        let text = members.to_string();
        // Skip the write if a reconfig transaction has already made it, to preserve the znode's timestamp.
        if self.tree.get(reconfig::CONFIG).and_then(|node| node.data()) != Some(text.as_bytes()) {
            self.tree.set_config(&text, members.version, self.now.wall_ms);
        }
    }

    pub(super) fn close_all(&mut self) {
        let ids: Vec<ConnectionId> = self.connections.keys().copied().collect();
        for id in ids {
            self.close(id);
        }
    }

    /// Takes the packets that this learner must send to its leader, in order.
    pub(crate) fn take_packets(&mut self) -> Vec<Packet> {
        std::mem::take(&mut self.to_leader.packets)
    }

    /// Takes the sessions that were active since the last call, with their timeouts in ms.
    pub(crate) fn take_touched(&mut self) -> Vec<(i64, i32)> {
        let mut touched = self.sessions.take_heard();
        touched.extend(std::mem::take(&mut self.to_leader.touched_sessions));
        touched
    }

    /// Queues transactions from the leader, to be applied when they are committed.
    ///
    /// # Errors
    /// Fails if a transaction cannot be decoded. No transaction is queued in that case.
    pub(crate) fn learn(&mut self, txns: &Txns) -> Result<(), JuteError> {
        let decoded = txns
            .iter()
            .map(|(_, bytes)| LoggedTxn::read(bytes).map(|logged| (logged, bytes.len())))
            .collect::<Result<Vec<_>, _>>()?;

        for (LoggedTxn { header, txn, digest }, bytes) in decoded {
            self.count_proposed(bytes);
            // Compare digests only once the learner serves clients. Apache's leaders send fuzzy snapshots,
            // which may already contain parts of these transactions.
            let comparable = self.options.prep.digest && self.write_role == WriteRole::Learns;
            let digest = digest.filter(|digest| {
                comparable && digest.version == streamkeeper_keeper_database::digest::VERSION
            });
            let digest = digest.map(|digest| digest.tree_digest);
            let audit_record = if self.options.audit {
                self.to_leader.audit_records.remove(&(header.client_id, header.cxid))
            } else {
                None
            };
            self.proposed_txns.push_back(ProposedTxn {
                header,
                txn,
                from_client: true,
                bytes,
                digest,
                audit_record,
            });
        }
        Ok(())
    }

    /// Forwards a write or `sync` to the leader. `frame` is the request with its header.
    pub(super) fn forward(
        &mut self,
        id: ConnectionId,
        header: RequestHeader,
        frame: &[u8],
        received_ms: i64,
    ) {
        debug_assert_eq!(self.write_role, WriteRole::Learns, "only a learner forwards requests");
        let session_id = self.session_of(id);
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let RequestHeader { xid, op } = header;
        match op {
            op::SYNC => {
                connection.queued_bytes += frame.len();
                connection.queue.push_back(QueuedRequest::Sync { frame: frame.into(), received_ms });
                self.to_leader.pending_syncs.push_back(id);
            }
            _ => connection.queue.push_back(QueuedRequest::Write { xid, op, received_ms }),
        }

        let request = frame.get(RequestHeader::BYTES..).unwrap_or_default().into();
        let ids = connection.ids.clone();
        self.to_leader.packets.push(Packet::Request(ForwardedRequest {
            session_id,
            cxid: connection.cxid_mask.cxid_of(xid),
            op,
            request,
            ids,
        }));
    }

    /// Saves the audit record of a forwarded write until its transaction arrives.
    pub(super) fn audit_forwarded(&mut self, session_id: i64, cxid: i32, request: &Request) {
        if let Some(audit_record) = AuditRecord::for_request(request)
            && self.options.audit
        {
            self.to_leader.audit_records.insert((session_id, cxid), Box::new(audit_record));
        }
    }

    /// Asks the leader to create a session, or to revalidate one that has reconnected to this server.
    pub(super) fn create_or_revalidate_session(
        &mut self,
        id: ConnectionId,
        session_id: i64,
        timeout_ms: i32,
        is_new: bool,
    ) {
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
        if is_new {
            self.request_session(session_id, timeout_ms)
        } else {
            self.to_leader.packets.push(Packet::Revalidate { session_id, timeout_ms })
        }
    }

    /// Asks the leader to create a global session.
    pub(super) fn request_session(&mut self, session_id: i64, timeout_ms: i32) {
        let op = op::CREATE_SESSION;
        let request = timeout_ms.to_be_bytes().into();
        self.to_leader.packets.push(Packet::Request(ForwardedRequest {
            session_id,
            cxid: 0,
            op,
            request,
            ids: Vec::new(),
        }));
    }

    /// Handles the leader's response to a session revalidation. If an observer requested it, returns the link
    /// to which the response must be relayed.
    pub(crate) fn revalidated(&mut self, session_id: i64, valid: bool) -> Option<LinkId> {
        let revalidations = &mut self.to_leader.revalidations;
        if revalidations.front().is_some_and(|(pending_session, _)| *pending_session == session_id)
            && let Some((_, link)) = revalidations.pop_front()
        {
            // Close the session's connection here, if any, because the session has moved to the observer.
            let owner = self.sessions.get(session_id).and_then(|session| session.owner);
            if valid && let Some(old) = owner {
                self.close(old);
            }
            return Some(link);
        }

        let id = self.sessions.get(session_id)?.owner?;
        let connection = self.connections.get_mut(&id)?;
        if matches!(connection.queue.front(), Some(QueuedRequest::Write { op: op::CREATE_SESSION, .. })) {
            connection.queue.pop_front();
            self.respond_to_connect(id, valid);
            self.resume(id);
        }
        None
    }

    /// Completes the oldest pending `sync`, now that all earlier commits are applied. If an observer
    /// requested it, returns the link to which the response must be relayed.
    pub(crate) fn synced(&mut self) -> Option<LinkId> {
        let id = self.to_leader.pending_syncs.pop_front()?;
        if id & LEARNER_CONNECTION_BIT != 0 {
            return Some(id & !LEARNER_CONNECTION_BIT);
        }

        let connection = self.connections.get_mut(&id)?;
        if let Some(queued) =
            connection.queue.iter_mut().find(|queued| matches!(queued, QueuedRequest::Sync { .. }))
            && let QueuedRequest::Sync { frame, received_ms } = queued
        {
            let frame = std::mem::take(frame);
            let received_ms = *received_ms;
            *queued = QueuedRequest::Read { frame, received_ms };
            self.resume(id);
        }
        None
    }

    /// Handles a request that a learner has forwarded. A leader proposes a transaction, which also serves as
    /// the response. A follower relays its observer's request to the leader.
    pub(crate) fn requested(&mut self, link: LinkId, forwarded: &ForwardedRequest) {
        let ForwardedRequest { session_id, cxid, op, request, ids } = forwarded;
        let session_id = *session_id;
        let learner = learner_connection_id(link);
        match self.write_role {
            WriteRole::Makes => {}
            WriteRole::Learns => {
                if *op == op::SYNC {
                    self.to_leader.pending_syncs.push_back(learner);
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
                return self.propose(header, Txn::CreateSession { timeout_ms }, true);
            }
            op::CLOSE_SESSION => return self.propose_close(session_id, *cxid, false),
            _ => {}
        }

        self.sessions.touch(session_id, self.now.monotonic_ms);
        let header = self.prep.next_header(session_id, *cxid, self.now.wall_ms);
        let txn = match Request::read(*op, &mut reader) {
            Ok(Some(request)) if is_write(&request) => {
                let session_check = if self.is_local_to_learner(session_id, &request) {
                    Ok(())
                } else {
                    self.sessions.check(session_id, learner)
                };
                let members = self.requested_membership(&request, header.zxid);
                let context = WriteContext { tree: &self.tree, access: &self.access, header: &header, ids };
                session_check.and_then(|()| match members {
                    None => self.prep.prepare(context, &request),
                    Some(members) => self.prep.reconfig(context, &members?),
                })
            }
            _ => Err(Code::MarshallingError),
        };
        self.propose(header, txn.unwrap_or_else(|code| Txn::Error(code as i32)), true);
    }

    /// Checks a session that has reconnected to a learner, and makes the learner its owner if it is valid. A
    /// follower asks the leader and returns `None`; the result then arrives through [`Core::revalidated`].
    pub(crate) fn revalidate(&mut self, link: LinkId, session_id: i64, timeout_ms: i32) -> Option<bool> {
        if self.write_role == WriteRole::Learns {
            self.to_leader.revalidations.push_back((session_id, link));
            self.to_leader.packets.push(Packet::Revalidate { session_id, timeout_ms });
            return None;
        }

        let valid = self.sessions.get(session_id).is_some_and(|session| !session.local && !session.closing);
        if valid {
            self.move_session(session_id, learner_connection_id(link), timeout_ms);
        }
        Some(valid)
    }

    /// Keeps alive the sessions that a learner has reported as active.
    pub(crate) fn touch_all(&mut self, sessions: &[(i64, i32)]) {
        if self.write_role == WriteRole::Learns {
            return self.to_leader.touched_sessions.extend(sessions.iter().copied());
        }
        for (session_id, _) in sessions {
            self.sessions.touch(*session_id, self.now.monotonic_ms);
        }
    }
}

#[cfg(test)]
mod tests;
