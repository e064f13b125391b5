//! Carries a transaction from its proposal to its response. Once the transaction is durable, it is applied
//! and watchers are notified. The client then gets the write's response, followed by the responses to the
//! reads that waited for it.

use streamkeeper_zk_client::acl::perms;

use super::requests::read_request;
use super::responses::write_event;
use super::*;

impl Core {
    pub(super) fn propose_close(&mut self, session_id: i64, cxid: i32, from_client: bool) {
        self.sessions.set_closing(session_id);
        let header = self.prep.next_header(session_id, cxid, self.now.wall_ms);
        let txn = self.prep.close_session(&self.tree, &header, session_id);
        self.propose(header, txn, from_client);
    }

    /// Proposes a client's write, and queues the request on its connection to await the response.
    pub(super) fn propose_for(
        &mut self,
        header: TxnHeader,
        txn: Txn,
        id: ConnectionId,
        op: i32,
        xid: i32,
        received_ms: i64,
    ) {
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.queue.push_back(QueuedRequest::Write { xid, op, received_ms });
        }
        self.propose(header, txn, true);
    }

    /// Proposes a transaction: queues it for the log, and holds it until it is committed.
    pub(super) fn propose(&mut self, header: TxnHeader, txn: Txn, from_client: bool) {
        debug_assert!(
            self.proposed_txns.back().is_none_or(|previous| previous.header.zxid < header.zxid),
            "0x{:x} is proposed out of order",
            header.zxid
        );

        let digest = self.prep.digest();
        let logged = LoggedTxn { header, txn, digest };
        logged.write(&mut self.proposals.bytes);
        let end = self.proposals.bytes.len();
        let bytes = end - self.proposals.ends.last().map_or(0, |(_, previous_end)| *previous_end);
        self.proposals.ends.push((header.zxid, end));
        self.count_proposed(bytes);
        self.counters.figures.proposed(bytes);

        let digest = digest.map(|digest| digest.tree_digest);
        let mut audit_record = self.pending_audit_record.take();
        if self.options.audit && !from_client {
            audit_record = AuditRecord::for_server_txn(&logged.txn).map(Box::new);
        }
        self.proposed_txns.push_back(ProposedTxn {
            header,
            txn: logged.txn,
            from_client,
            bytes,
            digest,
            audit_record,
        });
    }

    pub(super) fn apply(&mut self, proposed: ProposedTxn) {
        let ProposedTxn { header, txn, from_client, bytes, digest, audit_record } = proposed;
        debug_assert!(header.zxid > self.tree.last_zxid(), "0x{:x} is applied late", header.zxid);
        let owner = self.sessions.get(header.client_id).and_then(|session| session.owner);
        let connection = if from_client { owner } else { None };

        self.count_applied(bytes);
        self.counters.transactions += 1;
        // Skip a negative latency, which occurs if the clock was set back.
        if let Ok(latency_ms) = u64::try_from(self.now.wall_ms - header.time_ms) {
            let member_role = self.member_status.is_some().then_some(self.write_role);
            self.counters.figures.applied(latency_ms, member_role);
        }

        match txn {
            Txn::CreateSession { timeout_ms } => {
                self.durable_sessions.insert(header.client_id, timeout_ms);
            }
            Txn::CloseSession { .. } => {
                self.durable_sessions.remove(&header.client_id);
            }
            _ => {}
        }

        let closes_session = matches!(txn, Txn::CloseSession { .. });
        let ephemerals: Vec<Entry> = if closes_session && self.options.audit {
            self.tree.ephemerals_of(header.client_id).into_iter().map(Entry::for_ephemeral).collect()
        } else {
            Vec::new()
        };

        let watches = &mut self.watches;
        let connections = &mut self.connections;
        let access = &self.access;
        let events = &mut self.event_buffer;
        let dirty = &mut self.dirty;
        let counters = &mut self.counters;
        let limit_bytes = self.options.limits.unread_notification_bytes;
        let mut slow_clients = Vec::new();

        let applied = self.tree.apply(&header, txn, |change| {
            if change.event != EventType::NodeChildrenChanged {
                counters.figures.written(change.path, change.data_bytes);
            }
            let watchers = watches.trigger(change.event, change.path);
            if watchers.is_empty() {
                return;
            }

            counters.figures.triggered(change.event, watchers.len());
            events.clear();
            write_event(events, change.event, change.path, header.zxid);
            for id in watchers {
                let Some(connection) = connections.get_mut(&id) else { continue };
                // A client without read permission on a znode gets no notification for it (CVE-2024-23944).
                if access.check(change.acls, perms::READ, &connection.ids).is_err() {
                    continue;
                }
                if connection.notify(events, limit_bytes) {
                    slow_clients.push(id);
                }
                counters.traffic.sent += 1;
                counters.watches_fired += 1;
                counters.figures.notification(events.len());
                if !std::mem::replace(&mut connection.dirty, true) {
                    dirty.push(id);
                }
            }
        });
        for id in slow_clients {
            self.close_slow_client(id);
        }

        if digest.is_some() {
            self.digests.note(header.zxid, || self.tree.digest());
        }
        if digest.is_some_and(|digest| digest != self.tree.digest()) {
            self.counters.digest_mismatches += 1;
            tracing::error!(
                zxid = format_args!("0x{:x}", header.zxid),
                "the tree's digest differs from the one computed when the transaction was proposed; \
                 please report this bug"
            );
        }

        if let Some(audit_record) = audit_record {
            audit_record.write(
                header.client_id,
                connection.and_then(|id| self.connections.get(&id)),
                &applied,
            );
        }
        for entry in ephemerals {
            let connection = connection.and_then(|id| self.connections.get(&id));
            entry.write(header.client_id, connection, None, applied.err);
        }

        if let Some(id) = connection {
            debug_assert_eq!(
                self.tree.last_zxid(),
                header.zxid,
                "a write is acknowledged before it is visible"
            );
            self.respond_to_write(id, header.cxid, &applied);
        }

        if closes_session {
            debug_assert_eq!(
                self.tree.ephemerals_of(header.client_id),
                [""; 0],
                "ephemerals outlive their session"
            );
            self.sessions.remove(header.client_id);
            if let Some(id) = owner {
                self.close(id);
            }
        }
    }

    /// Responds to the write whose transaction was applied, and to the reads queued after it.
    pub(super) fn respond_to_write(&mut self, id: ConnectionId, cxid: i32, applied: &TxnResult) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        if connection.phase == Phase::Closing {
            return;
        }

        let applied_xid = connection.cxid_mask.xid_of(cxid);
        match connection.queue.front() {
            Some(QueuedRequest::Write { xid, .. }) if *xid == applied_xid => {}
            _ => return self.queue_write_response(id, applied_xid, applied),
        }

        if let Some(QueuedRequest::Write { xid, op, received_ms }) = connection.queue.pop_front() {
            self.respond_with_result(id, xid, op, applied, received_ms);
        }
        self.resume(id);
    }

    pub(super) fn respond_with_result(
        &mut self,
        id: ConnectionId,
        xid: i32,
        op: i32,
        applied: &TxnResult,
        received_ms: i64,
    ) {
        if applied.err == Code::SessionMoved as i32 {
            // Close the connection, because the session has moved to another server.
            return self.close(id);
        }
        if op == op::CREATE_SESSION {
            self.count_response(id, xid, op, received_ms);
            return self.respond_to_connect(id, true);
        }

        let mut body = std::mem::take(&mut self.body_buffer);
        body.clear();
        let is_multi = op == op::MULTI && applied.op == op::MULTI;
        if applied.err == 0 || is_multi {
            if op == op::RECONFIG {
                body.buffer(self.tree.get(reconfig::CONFIG).and_then(|node| node.data()));
            }
            write_result(applied, op, &mut body);
        }
        let err = if is_multi { 0 } else { applied.err };
        self.respond(id, xid, op, err, &body, received_ms);
        self.body_buffer = body;
    }

    /// Serves a read that was queued.
    pub(super) fn serve_queued_read(&mut self, id: ConnectionId, frame: &[u8], received_ms: i64) {
        let mut reader = Reader::new(frame);
        if let Ok(header) = RequestHeader::read(&mut reader) {
            let request = read_request(header, &mut reader);
            self.serve_read(id, header, request, received_ms);
        }
    }

    /// Proposes the deletion of the containers and TTL nodes that are due, and schedules the next check.
    pub(super) fn remove_containers(&mut self) {
        let options = &self.options;
        let interval_ms = options.container_check_interval_ms.max(1);
        self.next_container_check_ms = self.now.monotonic_ms + interval_ms;
        let max_removals = (options.container_max_per_minute as i64).saturating_mul(interval_ms) / 60_000;
        let paths: Vec<String> = self
            .tree
            .removable(self.now.wall_ms, options.container_max_never_used_ms)
            .into_iter()
            .take(max_removals.max(1) as usize)
            .map(str::to_owned)
            .collect();

        let server_ids = [Id::new("super", "")];
        for path in paths {
            let header = self.prep.next_header(0, 0, self.now.wall_ms);
            let request = Request::DeleteContainer { path: path.into() };
            let context =
                WriteContext { tree: &self.tree, access: &self.access, header: &header, ids: &server_ids };
            let txn = self.prep.prepare(context, &request);
            // If the container has gained a child, this logs an error transaction instead.
            self.propose(header, txn.unwrap_or_else(|code| Txn::Error(code as i32)), false);
        }
    }
}

/// Encodes the response body for a write of type `op`.
pub(super) fn write_result(applied: &TxnResult, op: i32, body: &mut Vec<u8>) {
    let path = applied.path.as_deref().unwrap_or_default();
    let stat = applied.stat.unwrap_or_default();
    match op {
        op::CREATE => body.string(path),
        op::CREATE2 | op::CREATE_TTL | op::CREATE_CONTAINER => {
            body.string(path);
            stat.write(body);
        }
        op::SET_DATA | op::SET_ACL | op::RECONFIG => stat.write(body),
        op::MULTI => {
            for part in &applied.parts {
                let (op, err) = match part.op {
                    op::ERROR => (op::ERROR, part.err),
                    op::CREATE_TTL | op::CREATE_CONTAINER => (op::CREATE2, 0),
                    op::DELETE_CONTAINER => (op::DELETE, 0),
                    op => (op, 0),
                };
                MultiHeader { op, done: false, err }.write(body);
                match op {
                    op::ERROR => body.int(err),
                    op::CHECK => {}
                    op => write_result(part, op, body),
                }
            }
            MultiHeader::END.write(body);
        }
        _ => {}
    }
}
