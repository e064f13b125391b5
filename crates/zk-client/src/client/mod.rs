//! A small blocking ZooKeeper client that exposes the wire protocol, for the shell, the load generator and
//! tests.
//!
//! [`Client`] receives responses in request order. [`Client::request`] makes one request, and
//! [`Client::send`] and [`Client::receive`] pipeline many. Server errors are passed through unchanged: as a
//! [`Reply`] with its error code, or as [`Error::Refused`] from the typed helpers (module `operations`). The
//! underlying [`Wire`] sends and reads arbitrary bytes. The client does not reconnect automatically; call
//! [`Client::reconnect`].

mod address;
mod chroot;
mod error;
mod keep_alive;
mod operations;
mod response;
mod security;
#[cfg(test)]
mod tests;
mod wire;

use std::collections::VecDeque;
use std::time::{Duration, Instant};

pub use address::{DEFAULT_PORT, Servers};
pub use error::{Error, OldestPendingRequest, Result};
pub use operations::{AddWatchMode, Create, check_request, create_request};
pub use response::{Identity, MultiResult, Notification, Reply, ResponseBody};
pub use security::{Exchange, Login, Security, Tls, explained, server_name, tls_config, without_tls};
pub use wire::Wire;

use crate::jute::{JuteError, Reader, Write};
use crate::proto::numbers::{op, xid};
use crate::proto::{ConnectRequest, ConnectResponse, ReplyHeader, Request};
use chroot::Chroot;
use keep_alive::KeepAlive;

/// The id and password with which a session is resumed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Session {
    /// The session id.
    pub id: i64,
    /// The session password.
    pub passwd: Vec<u8>,
}

/// Connection options.
#[derive(Debug, Clone)]
pub struct Options {
    /// The requested session timeout.
    pub timeout: Duration,
    /// The timeout for connecting to one server, and again for its connect response.
    pub connect_timeout: Duration,
    /// The timeout for a response.
    pub request_timeout: Duration,
    /// The session to resume, or `None` for a new session.
    pub session: Option<Session>,
    /// The newest zxid that the client has seen.
    pub last_zxid_seen: i64,
    /// Whether a read-only server is acceptable. `None` omits the field, as clients before 3.4 do.
    pub read_only: Option<bool>,
    /// Whether a thread pings when nothing is sent for a third of the session timeout.
    pub keep_alive: bool,
    /// TLS settings and SASL credentials.
    pub security: Security,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            timeout: Duration::from_secs(30),
            connect_timeout: Duration::from_secs(5),
            request_timeout: Duration::from_secs(30),
            session: None,
            last_zxid_seen: 0,
            read_only: Some(false),
            keep_alive: true,
            security: Security::default(),
        }
    }
}

/// A request that has no response yet.
#[derive(Debug, Clone, Copy)]
struct Pending {
    xid: i32,
    op: i32,
}

/// A blocking ZooKeeper client with one connection and one session.
#[derive(Debug)]
pub struct Client {
    servers: Servers,
    options: Options,
    chroot: Chroot,
    wire: Wire,
    session: Session,
    timeout: Duration,
    read_only: bool,
    last_zxid: i64,
    next_xid: i32,
    pending: VecDeque<Pending>,
    notifications: VecDeque<Notification>,
    pings: Option<KeepAlive>,
}

impl Client {
    /// Connects to one of `servers` (`host:port,host:port/chroot`) and opens a session.
    pub fn connect(servers: &str, timeout: Duration) -> Result<Client> {
        Client::connect_with(servers, Options { timeout, ..Options::default() })
    }

    /// Like [`Client::connect`], with explicit options.
    pub fn connect_with(servers: &str, options: Options) -> Result<Client> {
        let servers: Servers = servers.parse()?;
        let chroot = Chroot::new(servers.chroot());
        let (wire, negotiated) = open(&servers, &options)?;
        let mut client = Client {
            chroot,
            wire,
            session: negotiated.session,
            timeout: negotiated.timeout,
            read_only: negotiated.read_only,
            last_zxid: options.last_zxid_seen,
            next_xid: 1,
            pending: VecDeque::new(),
            notifications: VecDeque::new(),
            pings: None,
            servers,
            options,
        };
        client.start_pings()?;
        Ok(client)
    }

    /// Reconnects to the same session. Pending requests get no response, and the old connection's watches and
    /// identities are lost.
    pub fn reconnect(&mut self) -> Result<()> {
        self.pings = None;
        let options = Options {
            session: Some(self.session.clone()),
            last_zxid_seen: self.last_zxid,
            ..self.options.clone()
        };
        self.wire.shut_down();
        let (wire, negotiated) = open(&self.servers, &options)?;
        self.wire = wire;
        self.session = negotiated.session;
        self.timeout = negotiated.timeout;
        self.read_only = negotiated.read_only;
        self.pending.clear();
        self.start_pings()
    }

    fn start_pings(&mut self) -> Result<()> {
        if self.options.keep_alive {
            self.pings = Some(KeepAlive::start(self.wire.clone_for_writing(), self.timeout / 3)?);
        }
        Ok(())
    }

    /// The session's id and password.
    pub fn session(&self) -> &Session {
        &self.session
    }

    /// The session timeout that the server granted.
    pub fn session_timeout(&self) -> Duration {
        self.timeout
    }

    /// Whether the server is read-only.
    pub fn is_read_only(&self) -> bool {
        self.read_only
    }

    /// The newest zxid seen in a response.
    pub fn last_zxid(&self) -> i64 {
        self.last_zxid
    }

    /// The servers of the connect string.
    pub fn servers(&self) -> &Servers {
        &self.servers
    }

    /// The address of the connected server.
    pub fn peer(&self) -> Result<std::net::SocketAddr> {
        Ok(self.wire.peer()?)
    }

    /// The raw connection, for sending arbitrary bytes. [`Client::receive`] misses responses that are read
    /// from it.
    pub fn wire(&mut self) -> &mut Wire {
        &mut self.wire
    }

    /// The number of pending requests.
    pub fn unanswered(&self) -> usize {
        self.pending.len()
    }

    /// Sends a request and waits for its response. A server error is returned in [`Reply::err`], not as
    /// `Err`.
    pub fn request(&mut self, request: &Request) -> Result<Reply> {
        let sent_xid = self.send(request)?;
        self.receive_until(sent_xid)
    }

    /// Like [`Client::request`], with an arbitrary opcode and body.
    pub fn request_raw(&mut self, op: i32, body: &[u8]) -> Result<Reply> {
        let sent_xid = self.send_raw(op, body)?;
        self.receive_until(sent_xid)
    }

    fn receive_until(&mut self, sent_xid: i32) -> Result<Reply> {
        loop {
            let reply = self.receive()?;
            if reply.xid == sent_xid {
                return Ok(reply);
            }
        }
    }

    /// Sends a request without waiting, and returns its xid.
    pub fn send(&mut self, request: &Request) -> Result<i32> {
        let mut body = Vec::with_capacity(128);
        match self.chroot.is_empty() {
            true => request.write(&mut body),
            false => self.chroot.prepend(request).write(&mut body),
        }
        self.send_raw(request.op(), &body)
    }

    /// Like [`Client::send`], with an arbitrary opcode and body.
    pub fn send_raw(&mut self, op: i32, body: &[u8]) -> Result<i32> {
        let xid = match op {
            op::PING => xid::PING,
            op::AUTH => xid::AUTH,
            op::SET_WATCHES | op::SET_WATCHES2 => xid::SET_WATCHES,
            _ => {
                let xid = self.next_xid;
                self.next_xid = if xid == i32::MAX { 1 } else { xid + 1 };
                xid
            }
        };
        self.send_with_xid(xid, op, body)?;
        Ok(xid)
    }

    /// Like [`Client::send_raw`], with an arbitrary xid.
    pub fn send_with_xid(&mut self, xid: i32, op: i32, body: &[u8]) -> Result<()> {
        let mut frame = Vec::with_capacity(body.len() + 8);
        frame.int(xid);
        frame.int(op);
        frame.extend_from_slice(body);
        self.wire.send_frame(&frame)?;
        self.pending.push_back(Pending { xid, op });
        Ok(())
    }

    /// Waits for the response to the oldest pending request. Notifications that arrive before it are queued.
    pub fn receive(&mut self) -> Result<Reply> {
        let timeout = self.options.request_timeout;
        self.receive_within(timeout)?.ok_or(Error::TimedOut(timeout))
    }

    /// Like [`Client::receive`], but returns `None` after the timeout.
    pub fn receive_within(&mut self, timeout: Duration) -> Result<Option<Reply>> {
        let deadline = Instant::now() + timeout;
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let Some(frame) = self.wire.read_frame(remaining)? else { return Ok(None) };
            if let Some(reply) = self.handle_frame(&frame)? {
                return Ok(Some(reply));
            }
        }
    }

    /// Returns the oldest queued notification, or waits up to `timeout` for the next one.
    pub fn notification(&mut self, timeout: Duration) -> Result<Option<Notification>> {
        let deadline = Instant::now() + timeout;
        loop {
            if let Some(first) = self.notifications.pop_front() {
                return Ok(Some(first));
            }
            let remaining = deadline.saturating_duration_since(Instant::now());
            let Some(frame) = self.wire.read_frame(remaining)? else { return Ok(None) };
            self.handle_frame(&frame)?;
        }
    }

    /// Drains the notifications that were queued before the last response.
    pub fn queued_notifications(&mut self) -> Vec<Notification> {
        self.notifications.drain(..).collect()
    }

    /// Decodes a frame. Queues it if it is a notification, and returns it if it is a response.
    fn handle_frame(&mut self, frame: &[u8]) -> Result<Option<Reply>> {
        let mut reader = Reader::new(frame);
        let header = ReplyHeader::read(&mut reader)?;
        if header.xid == xid::NOTIFICATION {
            let mut notification = Notification::read(header.zxid, &mut reader)?;
            self.chroot.strip(&mut notification.path);
            self.notifications.push_back(notification);
            return Ok(None);
        }

        if header.zxid > 0 {
            self.last_zxid = header.zxid;
        }

        // The server responds to these opcodes immediately, ahead of writes in flight.
        let may_overtake = |pending: &Pending| matches!(pending.op, op::AUTH | op::PING | op::SASL);
        let found = self.pending.iter().position(|pending| pending.xid == header.xid);
        let pending = match found {
            Some(at) if at == 0 || may_overtake(&self.pending[at]) => self.pending.remove(at),
            None if header.xid == xid::PING => return Ok(None),
            _ => None,
        };
        let Some(pending) = pending else {
            let wanted = OldestPendingRequest(self.pending.front().map(|pending| pending.xid));
            return Err(Error::OutOfOrder { got: header.xid, wanted });
        };

        let mut answer = ResponseBody::read(pending.op, &mut reader)?;
        if !self.chroot.is_empty() {
            answer.for_each_path(&mut |path| self.chroot.strip(path));
        }
        Ok(Some(Reply {
            xid: header.xid,
            op: pending.op,
            zxid: header.zxid,
            err: header.err,
            answer,
            body: frame[frame.len().min(16)..].to_vec(),
        }))
    }

    /// Closes the session, and waits for the server's confirmation.
    pub fn close(mut self) -> Result<()> {
        self.request(&Request::CloseSession)?;
        Ok(())
    }

    /// Drops the connection without closing the session, which can then be resumed or left to expire.
    pub fn abandon(mut self) -> Session {
        self.pings = None;
        self.wire.shut_down();
        self.session.clone()
    }
}

/// The session parameters that the server granted.
struct NegotiatedSession {
    session: Session,
    timeout: Duration,
    read_only: bool,
}

fn open(servers: &Servers, options: &Options) -> Result<(Wire, NegotiatedSession)> {
    let mut failure = None;
    for server in servers.hosts() {
        match Wire::connect_by(server, options.connect_timeout, options.security.tls.as_ref()) {
            Ok(mut wire) => match negotiate_session(&mut wire, options).and_then(|negotiated| {
                authenticate(&mut wire, server, options)?;
                Ok(negotiated)
            }) {
                Ok(negotiated) => return Ok((wire, negotiated)),
                Err(error @ (Error::SessionExpired | Error::Login { .. })) => return Err(error),
                Err(error) if options.security.tls.is_none() && suggests_tls_port(&error) => {
                    let hint =
                        "the server does not respond; if the port uses TLS, set zookeeper.client.secure=true";
                    let source = std::io::Error::new(std::io::ErrorKind::ConnectionAborted, hint);
                    failure = Some(Error::Connect { server: server.clone(), source });
                }
                Err(error) => failure = Some(error),
            },
            Err(source) => failure = Some(Error::Connect { server: server.clone(), source }),
        }
    }
    Err(failure.unwrap_or_else(|| Error::Address(String::new())))
}

/// Whether the error suggests a TLS port, which sends an alert or silently closes the connection.
fn suggests_tls_port(error: &Error) -> bool {
    const TLS_ALERT_PREFIX: i32 = 0x1503;
    match error {
        Error::Malformed(JuteError::Length { length, .. }) => length >> 16 == TLS_ALERT_PREFIX,
        error => matches!(error, Error::Closed),
    }
}

/// Authenticates with SASL, if the options have credentials.
fn authenticate(wire: &mut Wire, server: &str, options: &Options) -> Result<()> {
    let Some(login) = &options.security.sasl else { return Ok(()) };
    let (mut exchange, first) = Exchange::begin_with_server(login, server)?;
    let mut next = Some(first);
    let timeout = options.connect_timeout;
    while let Some(frame) = next {
        wire.send_frame(&frame)?;
        next = exchange.answer(&wire.read_frame(timeout)?.ok_or(Error::TimedOut(timeout))?)?;
    }
    Ok(())
}

fn negotiate_session(wire: &mut Wire, options: &Options) -> Result<NegotiatedSession> {
    let (session_id, passwd) = match &options.session {
        Some(session) => (session.id, session.passwd.as_slice()),
        None => (0, &[0; 16][..]),
    };
    let frame = wire.greet(
        &ConnectRequest {
            protocol_version: 0,
            last_zxid_seen: options.last_zxid_seen,
            timeout_ms: i32::try_from(options.timeout.as_millis()).unwrap_or(i32::MAX),
            session_id,
            passwd,
            read_only: options.read_only,
        },
        options.connect_timeout,
    )?;
    let response = ConnectResponse::read(&mut Reader::new(&frame))?;
    match u64::try_from(response.timeout_ms) {
        Ok(timeout_ms @ 1..) => Ok(NegotiatedSession {
            session: Session { id: response.session_id, passwd: response.passwd.to_vec() },
            timeout: Duration::from_millis(timeout_ms),
            read_only: response.read_only.unwrap_or(false),
        }),
        _ => Err(Error::SessionExpired),
    }
}
