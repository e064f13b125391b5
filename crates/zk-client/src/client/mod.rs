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
use crate::proto::{ConnectRequest, ConnectResponse, ReplyHeader, Request, op, xid};
use chroot::Chroot;
use keep_alive::KeepAlive;

/// The id and password with which a session is resumed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Session {
    /// Its number.
    pub id: i64,
    /// Its password.
    pub passwd: Vec<u8>,
}

/// How to connect.
#[derive(Debug, Clone)]
pub struct Options {
    /// Session timeout to ask for.
    pub timeout: Duration,
    /// How long to wait for a connection and the answer to the first packet, each, per server.
    pub connect_timeout: Duration,
    /// How long to wait for an answer.
    pub request_timeout: Duration,
    /// The session to re-attach to; `None` for a new one.
    pub session: Option<Session>,
    /// The newest transaction known.
    pub last_zxid_seen: i64,
    /// Whether a read-only server will do; `None` leaves the field out, as clients before 3.4 do.
    pub read_only: Option<bool>,
    /// Whether a thread pings when nothing is sent for a third of the session timeout.
    pub keep_alive: bool,
    /// TLS and a login.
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

/// One connection, and the session on it.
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

    /// Connects as `options` say.
    pub fn connect_with(servers: &str, options: Options) -> Result<Client> {
        let servers: Servers = servers.parse()?;
        let chroot = Chroot::new(servers.chroot());
        let (wire, granted) = open(&servers, &options)?;
        let mut client = Client {
            chroot,
            wire,
            session: granted.session,
            timeout: granted.timeout,
            read_only: granted.read_only,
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

    /// Connects again, to the same session. Requests without an answer stay without; the server has forgotten the watches and the
    /// identities of the connection.
    pub fn reconnect(&mut self) -> Result<()> {
        self.pings = None;
        let options = Options {
            session: Some(self.session.clone()),
            last_zxid_seen: self.last_zxid,
            ..self.options.clone()
        };
        self.wire.shut_down();
        let (wire, granted) = open(&self.servers, &options)?;
        self.wire = wire;
        self.session = granted.session;
        self.timeout = granted.timeout;
        self.read_only = granted.read_only;
        self.pending.clear();
        self.start_pings()
    }

    fn start_pings(&mut self) -> Result<()> {
        if self.options.keep_alive {
            self.pings = Some(KeepAlive::start(self.wire.clone_for_writing(), self.timeout / 3)?);
        }
        Ok(())
    }

    /// The session.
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

    /// The newest transaction that an answer has told of.
    pub fn last_zxid(&self) -> i64 {
        self.last_zxid
    }

    /// The servers asked for.
    pub fn servers(&self) -> &Servers {
        &self.servers
    }

    /// The server connected to.
    pub fn peer(&self) -> Result<std::net::SocketAddr> {
        Ok(self.wire.peer()?)
    }

    /// The connection itself, to send what no client would. Answers read there are lost for [`Client::receive`].
    pub fn wire(&mut self) -> &mut Wire {
        &mut self.wire
    }

    /// How many requests have no answer yet.
    pub fn unanswered(&self) -> usize {
        self.pending.len()
    }

    /// Asks, and waits for the answer. The server's refusal is no error here, but [`Reply::err`].
    pub fn request(&mut self, request: &Request) -> Result<Reply> {
        let sent = self.send(request)?;
        self.receive_until(sent)
    }

    /// As [`Client::request`], with any type and any bytes for a body.
    pub fn request_raw(&mut self, op: i32, body: &[u8]) -> Result<Reply> {
        let sent = self.send_raw(op, body)?;
        self.receive_until(sent)
    }

    fn receive_until(&mut self, sent: i32) -> Result<Reply> {
        loop {
            let reply = self.receive()?;
            if reply.xid == sent {
                return Ok(reply);
            }
        }
    }

    /// Asks without waiting; returns the request's number.
    pub fn send(&mut self, request: &Request) -> Result<i32> {
        let mut body = Vec::with_capacity(128);
        match self.chroot.is_empty() {
            true => request.write(&mut body),
            false => self.chroot.enter(request).write(&mut body),
        }
        self.send_raw(request.op(), &body)
    }

    /// As [`Client::send`], with any type and any bytes for a body.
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

    /// As [`Client::send_raw`], with any number.
    pub fn send_with_xid(&mut self, xid: i32, op: i32, body: &[u8]) -> Result<()> {
        let mut frame = Vec::with_capacity(body.len() + 8);
        frame.int(xid);
        frame.int(op);
        frame.extend_from_slice(body);
        self.wire.send_frame(&frame)?;
        self.pending.push_back(Pending { xid, op });
        Ok(())
    }

    /// The answer to the oldest request without one. Notifications that arrive before it are queued.
    pub fn receive(&mut self) -> Result<Reply> {
        let within = self.options.request_timeout;
        self.receive_within(within)?.ok_or(Error::TimedOut(within))
    }

    /// As [`Client::receive`], and `None` if no answer comes in time.
    pub fn receive_within(&mut self, within: Duration) -> Result<Option<Reply>> {
        let deadline = Instant::now() + within;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let Some(frame) = self.wire.read_frame(left)? else { return Ok(None) };
            if let Some(reply) = self.take(&frame)? {
                return Ok(Some(reply));
            }
        }
    }

    /// The oldest notification not yet taken, or the next that comes in time.
    pub fn notification(&mut self, within: Duration) -> Result<Option<Notification>> {
        let deadline = Instant::now() + within;
        loop {
            if let Some(first) = self.notifications.pop_front() {
                return Ok(Some(first));
            }
            let left = deadline.saturating_duration_since(Instant::now());
            let Some(frame) = self.wire.read_frame(left)? else { return Ok(None) };
            self.take(&frame)?;
        }
    }

    /// The notifications that came before the last answer and have not been taken.
    pub fn queued_notifications(&mut self) -> Vec<Notification> {
        self.notifications.drain(..).collect()
    }

    /// Takes a frame: a notification is queued, an answer returned.
    fn take(&mut self, frame: &[u8]) -> Result<Option<Reply>> {
        let mut reader = Reader::new(frame);
        let header = ReplyHeader::read(&mut reader)?;
        if header.xid == xid::NOTIFICATION {
            let mut notification = Notification::read(header.zxid, &mut reader)?;
            self.chroot.leave(&mut notification.path);
            self.notifications.push_back(notification);
            return Ok(None);
        }
        if header.zxid > 0 {
            self.last_zxid = header.zxid;
        }
        // The server answers these as they come in, ahead of writes that are under way.
        let ahead = |pending: &Pending| matches!(pending.op, op::AUTH | op::PING | op::SASL);
        let found = self.pending.iter().position(|pending| pending.xid == header.xid);
        let pending = match found {
            Some(at) if at == 0 || ahead(&self.pending[at]) => self.pending.remove(at),
            None if header.xid == xid::PING => return Ok(None),
            _ => None,
        };
        let Some(pending) = pending else {
            let wanted = OldestPendingRequest(self.pending.front().map(|pending| pending.xid));
            return Err(Error::OutOfOrder { got: header.xid, wanted });
        };
        let mut answer = ResponseBody::read(pending.op, &mut reader)?;
        if !self.chroot.is_empty() {
            answer.for_each_path(&mut |path| self.chroot.leave(path));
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

    /// Ends the session and waits for the server's word on it.
    pub fn close(mut self) -> Result<()> {
        self.request(&Request::CloseSession)?;
        Ok(())
    }

    /// Drops the connection and leaves the session as it is, to be re-attached or to expire.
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
            Ok(mut wire) => match greet(&mut wire, options).and_then(|granted| {
                log_in(&mut wire, options)?;
                Ok(granted)
            }) {
                Ok(granted) => return Ok((wire, granted)),
                Err(error @ (Error::SessionExpired | Error::Login { .. })) => return Err(error),
                Err(error) if options.security.tls.is_none() && may_want_tls(&error) => {
                    let why =
                        "the server does not respond; if the port uses TLS, set zookeeper.client.secure=true";
                    let source = std::io::Error::new(std::io::ErrorKind::ConnectionAborted, why);
                    failure = Some(Error::Connect { server: server.clone(), source });
                }
                Err(error) => failure = Some(error),
            },
            Err(source) => failure = Some(Error::Connect { server: server.clone(), source }),
        }
    }
    Err(failure.unwrap_or_else(|| Error::Address(String::new())))
}

/// Whether a port with TLS may be at the other end: it closes the connection, with an alert or without a word.
fn may_want_tls(error: &Error) -> bool {
    const ALERT: i32 = 0x1503;
    match error {
        Error::Malformed(JuteError::Length { length, .. }) => length >> 16 == ALERT,
        error => matches!(error, Error::Closed),
    }
}

/// Proves to be the user that the options name, if they name one.
fn log_in(wire: &mut Wire, options: &Options) -> Result<()> {
    let Some(login) = &options.security.sasl else { return Ok(()) };
    let (mut exchange, first) = Exchange::begin(login);
    let (mut next, within) = (Some(first), options.connect_timeout);
    while let Some(frame) = next {
        wire.send_frame(&frame)?;
        next = exchange.answer(&wire.read_frame(within)?.ok_or(Error::TimedOut(within))?)?;
    }
    Ok(())
}

fn greet(wire: &mut Wire, options: &Options) -> Result<NegotiatedSession> {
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

#[deprecated(note = "renamed to `MultiResult`")]
#[doc(hidden)]
pub use self::MultiResult as Part;
#[deprecated(note = "renamed to `OldestPendingRequest`")]
#[doc(hidden)]
pub use self::OldestPendingRequest as Unanswered;
#[deprecated(note = "renamed to `ResponseBody`")]
#[doc(hidden)]
pub use self::ResponseBody as Answer;
