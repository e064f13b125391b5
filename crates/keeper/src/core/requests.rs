//! Handles incoming packets: the connect request, and the requests after it. Each request is served
//! immediately, proposed, or queued after earlier writes of its session.

use streamkeeper_diagnostics::warn;

use super::responses::frame_into;
use super::*;

impl Core {
    /// Handles the connect request, which creates a session or resumes one.
    pub(super) fn connect(&mut self, id: ConnectionId, frame: &[u8]) {
        self.counters.figures.connect_requests += 1;
        let Ok(request) = ConnectRequest::read(&mut Reader::new(frame)) else { return self.close(id) };
        // Reject a client that has seen a newer zxid than this server has; it must connect to another server.
        if request.last_zxid_seen > self.tree.last_zxid() {
            tracing::info!(
                last_zxid_seen = format_args!("0x{:x}", request.last_zxid_seen),
                last_zxid = format_args!("0x{:x}", self.tree.last_zxid()),
                "rejected a client that has seen a newer transaction"
            );
            return self.close(id);
        }

        let timeout_ms = request
            .timeout_ms
            .max(self.options.min_session_timeout_ms)
            .min(self.options.max_session_timeout_ms);
        let is_new = request.session_id == 0;
        let accepts_client = match self.write_role {
            WriteRole::Makes => self.options.leader_serves,
            WriteRole::Learns => true,
            // Reject global sessions, because the rest of the ensemble may have expired them.
            WriteRole::Waits => {
                self.serves_readers()
                    && request.read_only == Some(true)
                    && !self.durable_sessions.contains_key(&request.session_id)
            }
        };
        if !accepts_client {
            return self.close(id);
        }
        if is_new && self.read_only {
            if !std::mem::replace(&mut self.logged_session_rejection, true) {
                warn!(Retry, "rejecting all new sessions: the disk is full");
            }
            return self.close(id);
        }
        if !self.connection_throttle.take(is_new, self.now.monotonic_ms) {
            self.counters.connections_throttled += 1;
            return self.close(id);
        }

        let session_id = if is_new { self.sessions.next_id() } else { request.session_id };
        let cxid_mask = if is_new { CxidMask::default() } else { self.new_cxid_mask(id) };
        let Some(connection) = self.connections.get_mut(&id) else { return };
        connection.phase = Phase::Open;
        connection.cxid_mask = cxid_mask;
        connection.sent_read_only_field = request.read_only.is_some();
        connection.timeout_ms = timeout_ms;
        connection.session_id = session_id;

        if is_new && self.creates_local_sessions() {
            self.sessions.track_local(session_id, timeout_ms, self.now.monotonic_ms);
            self.sessions.attach(session_id, Some(id), timeout_ms);
            return self.respond_to_connect(id, true);
        }

        if self.write_role == WriteRole::Learns && !self.is_local(session_id) {
            return if is_new || request.passwd == passwd::session_password(session_id) {
                self.create_or_revalidate_session(id, session_id, timeout_ms, is_new)
            } else {
                self.respond_to_connect(id, false)
            };
        }

        if is_new {
            self.sessions.track(session_id, timeout_ms, self.now.monotonic_ms);
            self.sessions.attach(session_id, Some(id), timeout_ms);
            let header = self.prep.next_header(session_id, 0, self.now.wall_ms);
            let received_ms = self.now.monotonic_ms;
            self.propose_for(
                header,
                Txn::CreateSession { timeout_ms },
                id,
                op::CREATE_SESSION,
                0,
                received_ms,
            );
            return;
        }

        self.counters.connections_revalidated += 1;
        let is_valid = request.passwd == passwd::session_password(session_id)
            && self.sessions.get(session_id).is_some_and(|session| !session.closing);
        if is_valid {
            self.move_session(session_id, id, timeout_ms);
        }
        self.respond_to_connect(id, is_valid);
    }

    /// Gives a resumed session to `owner`, and restarts its timer with the newly negotiated timeout. Closes the
    /// old connection, so that its further requests are ignored.
    pub(super) fn move_session(&mut self, session_id: i64, owner: ConnectionId, timeout_ms: i32) {
        let old_owner = self.sessions.attach(session_id, Some(owner), timeout_ms);
        self.sessions.touch(session_id, self.now.monotonic_ms);

        if let Some(old_owner) = old_owner
            && old_owner != owner
        {
            self.close(old_owner);
        }
    }

    pub(super) fn respond_to_connect(&mut self, id: ConnectionId, valid: bool) {
        let read_only = self.write_role == WriteRole::Waits;
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let passwd = if valid { passwd::session_password(connection.session_id) } else { [0; 16] };
        let response = ConnectResponse {
            protocol_version: 0,
            timeout_ms: if valid { connection.timeout_ms } else { 0 },
            session_id: if valid { connection.session_id } else { 0 },
            passwd: &passwd,
            read_only: connection.sent_read_only_field.then_some(read_only),
        };
        frame_into(&mut connection.out, |out| response.write(out));
        connection.traffic.sent += 1;
        self.counters.traffic.sent += 1;

        if valid {
            self.mark_dirty(id);
        } else {
            connection.session_id = 0;
            self.close(id);
        }
    }

    /// Dispatches a request: serves it immediately, proposes it, or queues it after earlier writes of its
    /// session.
    pub(super) fn handle_request(&mut self, id: ConnectionId, frame: &[u8], received_ms: i64) {
        let mut reader = Reader::new(frame);
        let Ok(header) = RequestHeader::read(&mut reader) else { return self.close(id) };
        let request = read_request(header, &mut reader);
        match request {
            // Like pings, authentication requests bypass the queue.
            Ok(Some(Request::Auth { scheme, auth })) => return self.authenticate(id, header, &scheme, auth),
            Ok(Some(Request::Sasl { token })) => return self.handle_sasl(id, header, token),
            _ => {}
        }

        if let Err(code) = self.options.authentication.enforce(self.ids_of(id)) {
            self.reply(id, header.xid, 0, code as i32, &[]);
            return self.close(id);
        }
        if self.options.local_sessions
            && let Ok(Some(request)) = &request
            && let Err(code) = self.upgrade_for(id, request)
        {
            return self.reject(id, header, code);
        }

        match request {
            Ok(Some(Request::Ping)) => self.respond_to_ping(id),
            Ok(Some(Request::CloseSession)) if self.is_local(self.session_of(id)) => {
                self.serve_or_queue_read(id, header, Ok(Some(Request::CloseSession)), frame, received_ms);
            }
            Err(_) if matches!(header.op, op::AUTH | op::SASL) => self.close(id),
            Ok(Some(request))
                if self.write_role == WriteRole::Waits && (is_write(&request) || header.op == op::SYNC) =>
            {
                self.reject(id, header, Code::NotReadOnly);
            }
            Err(_) if self.write_role == WriteRole::Waits && header.op == op::MULTI => {
                self.reject(id, header, Code::NotReadOnly);
            }
            Ok(Some(request))
                if self.write_role == WriteRole::Learns && (is_write(&request) || header.op == op::SYNC) =>
            {
                self.audit_forwarded(self.session_of(id), self.cxid_of(id, header.xid), &request);
                self.forward(id, header, frame, received_ms);
            }
            Err(_) if self.write_role == WriteRole::Learns && header.op == op::MULTI => {
                self.forward(id, header, frame, received_ms);
            }
            Ok(Some(request)) if is_write(&request) => self.write(id, header, &request, received_ms),
            Err(_) if header.op == op::MULTI => {
                self.write_error(id, header, Code::MarshallingError, received_ms)
            }
            request => self.serve_or_queue_read(id, header, request, frame, received_ms),
        }
    }

    /// Serves a read, or queues it if earlier requests are pending or the output buffer is full.
    fn serve_or_queue_read(
        &mut self,
        id: ConnectionId,
        header: RequestHeader,
        request: streamkeeper_zk_client::jute::Result<Option<Request>>,
        frame: &[u8],
        received_ms: i64,
    ) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        if !connection.queue.is_empty() || connection.unsent_bytes() >= self.options.max_queued_bytes {
            connection.queued_bytes += frame.len();
            connection.queue.push_back(QueuedRequest::Read { frame: frame.into(), received_ms });
            return;
        }
        self.serve_read(id, header, request, received_ms);
    }

    pub(super) fn serve_read(
        &mut self,
        id: ConnectionId,
        header: RequestHeader,
        request: streamkeeper_zk_client::jute::Result<Option<Request>>,
        received_ms: i64,
    ) {
        let mut body = std::mem::take(&mut self.body_buffer);
        body.clear();

        let session_id = self.session_of(id);
        let session_check = self.sessions.check(session_id, id);
        let mut closes_session = false;

        let result = match request {
            _ if session_check == Err(Code::SessionMoved) => return self.close(id),
            _ if session_check.is_err() => session_check,
            // Only a local session gets here. Closing a global session is a transaction.
            Ok(Some(Request::CloseSession)) => {
                closes_session = true;
                Ok(())
            }
            Ok(Some(request)) => self.read(id, &request, &mut body),
            Ok(None) => {
                // Like Apache, close the connection after an unknown opcode.
                self.reply(id, header.xid, -1, Code::Unimplemented as i32, &[]);
                return self.close(id);
            }
            Err(error) => {
                tracing::info!(op = op::name(header.op), %error, "cannot decode a request");
                Err(Code::MarshallingError)
            }
        };

        let err = match result {
            Ok(()) => 0,
            Err(code) => {
                body.clear();
                code as i32
            }
        };
        self.respond(id, header.xid, header.op, err, &body, received_ms);
        self.body_buffer = body;
        if closes_session {
            self.end_local(session_id);
        }
    }

    pub(super) fn respond_to_ping(&mut self, id: ConnectionId) {
        self.respond(id, xid::PING, op::PING, 0, &[], self.now.monotonic_ms);
    }

    pub(super) fn write(
        &mut self,
        id: ConnectionId,
        header: RequestHeader,
        request: &Request,
        received_ms: i64,
    ) {
        debug_assert_eq!(self.write_role, WriteRole::Makes, "only a leader creates transactions");
        if self.read_only {
            self.counters.refused_read_only += 1;
            return self.reject(id, header, Code::NotReadOnly);
        }

        let session_id = self.session_of(id);
        let cxid = self.cxid_of(id, header.xid);
        if let Request::CloseSession = request {
            if let Some(connection) = self.connections.get_mut(&id) {
                connection.queue.push_back(QueuedRequest::Write {
                    xid: header.xid,
                    op: header.op,
                    received_ms,
                });
            }
            return self.propose_close(session_id, cxid, true);
        }
        let session_check = self.sessions.check(session_id, id);
        if session_check == Err(Code::SessionMoved) {
            return self.close(id);
        }

        let txn_header = self.prep.next_header(session_id, cxid, self.now.wall_ms);
        let members = self.requested_membership(request, txn_header.zxid);
        let ids = self.connections.get(&id).map_or(&[][..], |connection| &connection.ids);
        let context = WriteContext { tree: &self.tree, access: &self.access, header: &txn_header, ids };
        let txn = session_check
            .and_then(|()| match members {
                None => self.prep.prepare(context, request),
                Some(members) => self.prep.reconfig(context, &members?),
            })
            .unwrap_or_else(|code| Txn::Error(code as i32));

        if self.options.audit {
            self.pending_audit_record = AuditRecord::for_request(request).map(Box::new);
        }
        self.propose_for(txn_header, txn, id, header.op, header.xid, received_ms);
    }

    /// Proposes an error transaction: even a failed write is ordered, and consumes a zxid.
    pub(super) fn write_error(
        &mut self,
        id: ConnectionId,
        header: RequestHeader,
        code: Code,
        received_ms: i64,
    ) {
        if self.read_only {
            return self.reject(id, header, Code::NotReadOnly);
        }

        let cxid = self.cxid_of(id, header.xid);
        let txn_header = self.prep.next_header(self.session_of(id), cxid, self.now.wall_ms);
        if self.options.audit && header.op == op::MULTI {
            self.pending_audit_record = Some(Box::new(AuditRecord::Multi(Vec::new())));
        }
        self.propose_for(txn_header, Txn::Error(code as i32), id, header.op, header.xid, received_ms);
    }

    pub(super) fn authenticate(
        &mut self,
        id: ConnectionId,
        header: RequestHeader,
        scheme: &str,
        auth: &[u8],
    ) {
        let bytes = scheme.len() + auth.len();
        let identities = match self.connections.get(&id) {
            Some(connection) if connection.has_too_many_ids(bytes) => Err(Code::AuthFailed),
            _ => self.options.authentication.authenticate(scheme, auth, self.ids_of(id)),
        };
        if scheme == "ensemble" {
            let accepts_any_name =
                self.options.authentication.ensemble_names.as_ref().is_some_and(Vec::is_empty);
            self.counters.figures.ensemble_auth(identities.is_ok(), accepts_any_name || auth.is_empty());
        }

        match identities {
            Ok(identities) => {
                if let Some(connection) = self.connections.get_mut(&id) {
                    for identity in identities {
                        connection.add_id(identity);
                    }
                }
                self.reply_after_connect(id, header.xid, 0, &[]);
            }
            Err(code) => {
                self.counters.auth_failed += 1;
                self.reply(id, header.xid, 0, code as i32, &[]);
                self.close(id);
            }
        }
    }
}

/// Decodes a request's body. As in ZooKeeper 3.9, `check` is valid only inside a multi.
pub(super) fn read_request<'a>(
    header: RequestHeader,
    reader: &mut Reader<'a>,
) -> streamkeeper_zk_client::jute::Result<Option<Request<'a>>> {
    if header.op == op::CHECK { Ok(None) } else { Request::read(header.op, reader) }
}

pub(super) fn is_write(request: &Request) -> bool {
    matches!(
        request,
        Request::Create(_)
            | Request::Delete { .. }
            | Request::DeleteContainer { .. }
            | Request::SetData { .. }
            | Request::SetAcl { .. }
            | Request::Multi(_)
            | Request::Reconfig(_)
            | Request::CloseSession
    )
}
