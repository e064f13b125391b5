//! Limits the memory that one client, or all clients together, can make the server use.
//!
//! At a limit, a client is backpressured if possible: the server stops reading from it, and its requests stay
//! in its socket. A single request that exceeds a limit is rejected with an error. As a last resort, the
//! connection is closed.

use streamkeeper_diagnostics::warn;
use streamkeeper_keeper_database::tree::TxnResult;
use streamkeeper_zk_client::jute::Reader;
use streamkeeper_zk_client::proto::numbers::op;
use streamkeeper_zk_client::proto::{Code, RequestHeader};

use super::Core;
use super::connection::{Connection, Phase, QueuedRequest};
use crate::watch::ConnectionId;

/// The server's memory limits.
#[derive(Debug, Clone)]
pub struct Limits {
    /// The limit on the total size of unapplied proposals. At the limit, clients with a pending request are
    /// backpressured.
    pub outstanding_bytes: usize,
    /// The maximum size of a response. A larger one is replaced by `BadArguments`.
    pub answer_bytes: usize,
    /// The limit on a client's unread notifications. Above it, the connection is closed, and the client
    /// catches up when it reconnects.
    pub unread_notification_bytes: usize,
    /// The memory limit for one connection's watches, including overhead. Further watches fail with
    /// `ThrottledOp`.
    pub watch_bytes: usize,
    /// The limit on the total size of large requests in flight (`largeRequestMaxBytes`). A connection that
    /// exceeds it is closed.
    pub large_request_bytes: usize,
    /// The size above which a request is large (`largeRequestThreshold`). `None` disables the limit.
    pub large_request_threshold: Option<usize>,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            outstanding_bytes: 64 << 20,
            answer_bytes: 64 << 20,
            unread_notification_bytes: 8 << 20,
            watch_bytes: 64 << 20,
            large_request_bytes: 100 << 20,
            large_request_threshold: None,
        }
    }
}

/// Maximum number of identities that a connection may authenticate; their total size is limited too. Each
/// request is checked against all of them, and an `auth` entry in an ACL expands to all of them.
const MAX_IDENTITIES: usize = 64;
const MAX_IDENTITY_BYTES: usize = 16 << 10;

impl Connection {
    /// Whether another identity of `added_bytes` would exceed the limits.
    pub(super) fn has_too_many_ids(&self, added_bytes: usize) -> bool {
        let bytes = |id: &streamkeeper_zk_client::acl::Id| id.scheme.len() + id.id.len();
        self.ids.len() >= MAX_IDENTITIES
            || self.ids.iter().map(bytes).sum::<usize>() + added_bytes > MAX_IDENTITY_BYTES
    }

    /// Queues a notification, unless the connection is closing. Returns `true` if the unread notifications
    /// exceed the limit; the output is then discarded, and the connection starts closing.
    pub(super) fn notify(&mut self, event: &[u8], limit_bytes: usize) -> bool {
        if self.phase == Phase::Closing {
            return false;
        }

        if self.out.is_empty() {
            self.notification_bytes = 0;
        }
        self.notification_bytes += event.len();
        // Responses and notifications share the output buffer, so estimate the unread notifications as the
        // smaller of the two counts.
        if self.notification_bytes.min(self.unsent_bytes()) > limit_bytes {
            self.phase = Phase::Closing;
            self.out = Vec::new();
            self.sent = 0;
            return true;
        }

        self.out.extend_from_slice(event);
        self.traffic.sent += 1;
        false
    }
}

impl Core {
    /// Whether the server must stop reading from a client for now.
    pub fn throttled(&self, id: ConnectionId) -> bool {
        let options = &self.options;
        let busy = self.proposed_txns.len() >= options.max_outstanding
            || self.proposed_bytes >= options.limits.outstanding_bytes;
        self.connections.get(&id).is_some_and(|connection| {
            connection.outstanding() >= options.max_outstanding
                || connection.queued_bytes + connection.unsent_bytes() >= options.max_queued_bytes
                // A client with no pending request may always send one, so that no client starves.
                || busy && connection.outstanding() > 0
        })
    }

    /// Rejects a packet that exceeds the size limit, given its first bytes. Responds with an error if the
    /// application will see it, and closes the connection otherwise.
    pub fn oversized_packet(&mut self, id: ConnectionId, beginning: &[u8]) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        match (connection.phase, RequestHeader::read(&mut Reader::new(beginning))) {
            (Phase::Closing, _) => {}
            (Phase::New, _) | (_, Err(_)) => self.close(id),
            // A client library sends these by itself, and would continue without its watches or credentials.
            (_, Ok(RequestHeader { op: op::SET_WATCHES | op::SET_WATCHES2 | op::AUTH | op::SASL, .. })) => {
                self.close(id);
            }
            (Phase::Open, Ok(header)) => self.reject(id, header, Code::BadArguments),
        }
    }

    /// Responds to a request with an error, in request order.
    pub(super) fn reject(&mut self, id: ConnectionId, header: RequestHeader, code: Code) {
        let RequestHeader { xid, op } = header;
        match self.connections.get_mut(&id) {
            Some(connection) if !connection.queue.is_empty() => {
                let received_ms = self.now.monotonic_ms;
                connection.queue.push_back(QueuedRequest::Rejected { xid, op, code, received_ms });
            }
            _ => self.fail(id, header, code),
        }
    }

    /// Fails a connection's pending writes, which could not be logged.
    pub(super) fn reject_queued_writes(&mut self, id: ConnectionId) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        for queued in &mut connection.queue {
            match *queued {
                QueuedRequest::Write { op: op::CREATE_SESSION, .. } => return self.close(id),
                QueuedRequest::Write { xid, op, received_ms } => {
                    *queued = QueuedRequest::Rejected { xid, op, code: Code::NotReadOnly, received_ms };
                }
                _ => {}
            }
        }
        self.resume(id);
    }

    /// Queues the response of an applied write after earlier reads, which wait because the client is slow to
    /// receive their responses.
    pub(super) fn queue_write_response(&mut self, id: ConnectionId, applied_xid: i32, applied: &TxnResult) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let is_write = |queued: &QueuedRequest| matches!(queued, QueuedRequest::Write { .. });
        // Return if no queued write matches, because the write may have come from the session's previous
        // connection.
        let Some(index) = connection.queue.iter().position(is_write) else { return };
        let QueuedRequest::Write { xid, op, received_ms } = connection.queue[index] else { return };
        if xid != applied_xid {
            return;
        }

        // Swap out the output buffer to capture the response. `connection.sent` is untouched, so it is still
        // valid when the buffer is restored.
        let out = std::mem::take(&mut connection.out);
        self.respond_with_result(id, xid, op, applied, received_ms);
        if let Some(connection) = self.connections.get_mut(&id) {
            let frames = std::mem::replace(&mut connection.out, out).into_boxed_slice();
            connection.queued_bytes += frames.len();
            connection.queue[index] = QueuedRequest::Response { frames };
        }
    }

    /// Closes the connection, as Apache does, if a request of this size exceeds the budget for large
    /// requests. Returns whether it did.
    pub(super) fn reject_if_over_large_budget(&mut self, id: ConnectionId, bytes: usize) -> bool {
        let limits = &self.options.limits;
        let rejected = limits.large_request_threshold.is_some_and(|threshold| bytes > threshold)
            && self.proposed_large_bytes + bytes > limits.large_request_bytes;
        if rejected {
            warn!(Retry, bytes, "closed a client connection: too many large requests are in progress");
            self.counters.large_requests_rejected += 1;
            self.close(id);
        }
        rejected
    }

    /// Adds a proposed transaction to the outstanding bytes.
    pub(super) fn count_proposed(&mut self, bytes: usize) {
        self.proposed_bytes += bytes;
        if self.is_large(bytes) {
            self.proposed_large_bytes += bytes;
        }
    }

    /// Removes an applied or discarded transaction from the outstanding bytes.
    pub(super) fn count_applied(&mut self, bytes: usize) {
        self.proposed_bytes -= bytes;
        if self.is_large(bytes) {
            self.proposed_large_bytes -= bytes;
        }
    }

    pub(super) fn reset_proposed_bytes(&mut self) {
        self.proposed_bytes = 0;
        self.proposed_large_bytes = 0;
    }

    fn is_large(&self, bytes: usize) -> bool {
        self.options.limits.large_request_threshold.is_some_and(|threshold| bytes > threshold)
    }

    pub(super) fn check_response_size(&self, body: &[u8]) -> Result<(), Code> {
        if body.len() > self.options.limits.answer_bytes { Err(Code::BadArguments) } else { Ok(()) }
    }

    /// Registers a watch, unless the connection has reached its limit.
    pub(super) fn watch(&mut self, id: ConnectionId, path: &str, bits: u8) -> Result<(), Code> {
        if self.watches.add_within(path, id, bits, self.options.limits.watch_bytes) {
            Ok(())
        } else {
            self.counters.watches_refused += 1;
            Err(Code::ThrottledOp)
        }
    }

    /// Closes the connection of a client that does not read its notifications, and frees its resources.
    pub(super) fn close_slow_client(&mut self, id: ConnectionId) {
        self.counters.slow_clients_closed += 1;
        if let Some(connection) = self.connections.get(&id) {
            warn!(Retry, peer = %connection.peer, "closed the connection of a client that does not read its notifications");
        }
        self.close(id);
    }

    /// Serves queued requests while the output buffer has room. Must be called after bytes are sent to a
    /// client.
    pub fn resume(&mut self, id: ConnectionId) {
        while let Some(connection) = self.connections.get_mut(&id) {
            if connection.unsent_bytes() >= self.options.max_queued_bytes {
                return;
            }
            match connection.queue.front() {
                None | Some(QueuedRequest::Write { .. } | QueuedRequest::Sync { .. }) => return,
                Some(_) => {}
            }

            match connection.queue.pop_front() {
                Some(QueuedRequest::Read { frame, received_ms }) => {
                    connection.queued_bytes -= frame.len();
                    self.serve_queued_read(id, &frame, received_ms);
                }
                Some(QueuedRequest::Rejected { xid, op, code, received_ms }) => {
                    self.respond(id, xid, op, code as i32, &[], received_ms);
                }
                Some(QueuedRequest::Response { frames }) => {
                    connection.queued_bytes -= frames.len();
                    connection.out.extend_from_slice(&frames);
                    self.mark_dirty(id);
                }
                None | Some(QueuedRequest::Write { .. } | QueuedRequest::Sync { .. }) => return,
            }
        }
    }

    /// The opcode under which a request is counted. All unknown opcodes share one counter.
    pub(super) fn counted_op(op: i32) -> i32 {
        if op::name(op) == "unknown" { op::ERROR } else { op }
    }
}
