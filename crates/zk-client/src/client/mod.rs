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
mod pipeline;
mod response;
mod security;
mod session;
#[cfg(test)]
mod tests;
mod wire;

use std::collections::VecDeque;
use std::time::{Duration, Instant};

pub use address::Servers;
pub use chroot::Chroot;
pub use error::{Error, OldestPendingRequest, Result};
pub use operations::{AddWatchMode, Create, check_request, create_request};
pub use pipeline::{Incoming, Pipeline, take_frame};
pub use response::{Identity, MultiResult, Notification, Reply, ResponseBody};
pub use security::{Exchange, Login, Security, Tls, explained, server_name, tls_config, without_tls};
pub use session::{NegotiatedSession, Session, connect_request};
pub use wire::Wire;

use crate::jute::JuteError;
use crate::proto::{ConnectRequest, Request};
use keep_alive::KeepAlive;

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
    pipeline: Pipeline<()>,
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
        let chroot = Chroot::with_global_config(servers.chroot());
        let (wire, negotiated) = open(&servers, &options)?;
        let mut client = Client {
            chroot,
            wire,
            session: negotiated.session,
            timeout: negotiated.timeout,
            read_only: negotiated.read_only,
            last_zxid: options.last_zxid_seen,
            pipeline: Pipeline::default(),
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
        self.pipeline.abandon();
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
        self.pipeline.unanswered()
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
        let body = self.chroot.encode(request);
        self.send_raw(request.op(), &body)
    }

    /// Like [`Client::send`], with an arbitrary opcode and body.
    pub fn send_raw(&mut self, op: i32, body: &[u8]) -> Result<i32> {
        let xid = self.pipeline.next_xid(op);
        self.send_with_xid(xid, op, body)?;
        Ok(xid)
    }

    /// Like [`Client::send_raw`], with an arbitrary xid.
    pub fn send_with_xid(&mut self, xid: i32, op: i32, body: &[u8]) -> Result<()> {
        let frame = self.pipeline.encode(xid, op, body, ());
        self.wire.send_frame(&frame)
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
        match self.pipeline.decode(frame)? {
            Incoming::Pong => Ok(None),
            Incoming::Notification(mut notification) => {
                self.chroot.strip(&mut notification.path);
                self.notifications.push_back(notification);
                Ok(None)
            }
            Incoming::Reply(mut reply, ()) => {
                if reply.zxid > 0 {
                    self.last_zxid = reply.zxid;
                }
                self.chroot.strip_response(&mut reply.answer);
                Ok(Some(reply))
            }
        }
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
    let (mut exchange, first) = Exchange::begin(login, server)?;
    let mut next = Some(first);
    let timeout = options.connect_timeout;
    while let Some(frame) = next {
        wire.send_frame(&frame)?;
        next = exchange.answer(&wire.read_frame(timeout)?.ok_or(Error::TimedOut(timeout))?)?;
    }
    Ok(())
}

fn negotiate_session(wire: &mut Wire, options: &Options) -> Result<NegotiatedSession> {
    let request = connect_request(options.session.as_ref(), options.timeout, options.last_zxid_seen);
    let request = ConnectRequest { read_only: options.read_only, ..request };
    NegotiatedSession::read(&wire.greet(&request, options.connect_timeout)?)
}
