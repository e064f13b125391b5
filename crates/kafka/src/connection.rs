//! A connection to one broker. Responses arrive in request order.
//!
//! Invariant: no request is sent during a throttle time that the broker has announced, and that time does not
//! count towards a request's timeout.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::net::{RecvFlags, recv};
use streamkeeper_net::failure::{FailureKind, ServiceId};
use streamkeeper_net::stream::{Stream, connect};

use crate::api::{Api, BrokerVersions, Request, Response};
use crate::messages;
use crate::sasl::Sasl;
use crate::settings::Settings;
use crate::wire::{Reader, Writer};
use crate::{Code, Error, unresponsive};

/// Maximum response size. A larger length means that the peer is not a Kafka broker.
const MAX_RESPONSE_BYTES: usize = 1 << 30;
/// The size of the buffer that coalesces the small parts of a request, to save system calls.
const WRITE_BUFFER_BYTES: usize = 64 << 10;
/// A response up to this size is received in one system call.
const READ_BUFFER_BYTES: usize = 16 << 10;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a throttled connection checks for a response and for cancellation.
const THROTTLE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Amazon MSK reports its connection rate limit as an authentication failure with these words.
const MSK_THROTTLING: &str = "Too many connects";

pub(crate) struct Connection {
    pub(crate) address: String,
    stream: BufReader<Stream>,
    client_id: String,
    /// The correlation id of the last request.
    correlation_id: i32,
    /// The correlation ids, APIs and versions of the requests without a response.
    in_flight: VecDeque<(i32, Api, i16)>,
    /// Until when the broker ignores this connection.
    throttled_until: Instant,
    /// How long a write may block while an unread response might announce a throttle time.
    throttled_write_timeout: Duration,
    is_cancelled: fn() -> bool,
    sasl: Option<Sasl>,
    /// When to re-authenticate, before the broker closes the connection.
    reauthenticate_at: Option<Instant>,
    versions: BrokerVersions,
    service: ServiceId,
}

/// Classifies a connection setup or framing error as transient if the same settings have worked before. The
/// caller then reconnects, which also recovers from a re-authentication under a new principal.
fn transient_if_settings_worked(service: ServiceId, address: &str, error: Error) -> Error {
    if error.is_transient() || !service.is_transient(FailureKind::Unknown) {
        return error;
    }
    match error {
        Error::Connection { reason, .. } => Error::connection(address, io::Error::other(reason)),
        error => Error::connection(address, io::Error::other(error)),
    }
}

impl Connection {
    /// Connects, negotiates versions, and authenticates if the settings require it.
    pub(crate) fn open(address: &str, settings: &Settings) -> Result<Self, Error> {
        let connection = Self::establish(address, settings)
            .map_err(|error| transient_if_settings_worked(settings.service, address, error))?;
        settings.service.record_success();
        unresponsive::record_success(address);
        Ok(connection)
    }

    fn establish(address: &str, settings: &Settings) -> Result<Self, Error> {
        let failed = |e: io::Error| socket_error(address, e);
        let stream = connect(address, CONNECT_TIMEOUT.min(settings.request_timeout)).map_err(failed)?;
        // Add `fetch_max_wait` to the socket timeout, because the broker may hold a fetch for that long.
        let timeout = Some(settings.request_timeout + settings.fetch_max_wait);
        stream.set_read_timeout(timeout).and_then(|()| stream.set_write_timeout(timeout)).map_err(failed)?;
        let stream = match &settings.tls {
            None => Stream::Plain(stream),
            Some(tls) => tls.connect(address, stream)?,
        };

        let mut connection = Self {
            address: address.to_owned(),
            stream: BufReader::with_capacity(READ_BUFFER_BYTES, stream),
            client_id: settings.client_id.clone(),
            correlation_id: 0,
            in_flight: VecDeque::new(),
            throttled_until: Instant::now(),
            throttled_write_timeout: settings.delivery_timeout,
            is_cancelled: settings.is_cancelled,
            sasl: settings.sasl.clone(),
            reauthenticate_at: None,
            versions: BrokerVersions::initial(),
            service: settings.service,
        };
        connection.versions = messages::decode_api_versions(&connection.call(messages::api_versions())?)?;
        connection.run_sasl()?;
        Ok(connection)
    }

    fn run_sasl(&mut self) -> Result<(), Error> {
        self.reauthenticate_at = None;
        let Some(sasl) = self.sasl.clone() else { return Ok(()) };
        let response = self.call(Api::SaslHandshake.request(Writer::default().text(&sasl.mechanism)))?;
        let code = Code(Reader(&response.body).i16()?);
        if code != Code::NONE {
            return Err(Error::rejected(
                format!("authenticate to {} with {}", self.address, sasl.mechanism),
                code,
            ));
        }

        let mut lifetime = Duration::ZERO;
        sasl.run(&self.address.clone(), |message| {
            let (response, session_lifetime) = self.authenticate(message)?;
            lifetime = session_lifetime;
            Ok(response)
        })?;
        // A lifetime of zero means that the session never expires.
        self.reauthenticate_at = (!lifetime.is_zero()).then(|| Instant::now() + lifetime * 4 / 5);
        Ok(())
    }

    /// Sends a SASL message. Returns the broker's response and the session lifetime.
    fn authenticate(&mut self, message: &[u8]) -> Result<(Vec<u8>, Duration), Error> {
        let response = self.call(Api::SaslAuthenticate.request(Writer::default().bytes(message)))?;
        let mut reader = Reader(&response.body);
        let code = Code(reader.i16()?);
        let detail = reader.optional_text()?.map_or_else(String::new, |detail| format!(" ({detail})"));
        if code != Code::NONE && detail.contains(MSK_THROTTLING) {
            let reason = io::Error::other(format!("the broker throttles new connections{detail}"));
            return Err(Error::connection(&self.address, reason));
        }
        if code != Code::NONE {
            return Err(Error::rejected(format!("authenticate to {}{detail}", self.address), code));
        }
        let message = reader.optional_bytes()?.unwrap_or_default().to_vec();
        let lifetime_ms = if response.version >= 1 { reader.i64()? } else { 0 };
        Ok((message, Duration::from_millis(lifetime_ms.clamp(0, i64::from(i32::MAX)) as u64)))
    }

    pub(crate) fn socket(&self) -> &TcpStream {
        self.stream.get_ref().socket()
    }

    /// Whether the broker and this client have a version of the API in common.
    pub(crate) fn supports(&self, api: Api) -> bool {
        self.versions.negotiate(api, &self.address).is_ok()
    }

    /// Whether the SASL session is about to expire. The next request on an idle connection renews it.
    pub(crate) fn must_reauthenticate(&self) -> bool {
        self.reauthenticate_at.is_some_and(|due| due <= Instant::now())
    }

    /// Sends a request whose response is [received](Self::receive) later.
    pub(crate) fn send(&mut self, request: Request<'_>) -> Result<(), Error> {
        let version = self.versions.negotiate(request.api, &self.address)?;
        let body = (request.encode)(version);
        self.send_parts(request.api, &[Cow::Owned(body.0)])
    }

    /// Like [`Self::send`], for a body that is given in parts.
    pub(crate) fn send_parts(&mut self, api: Api, body: &[Cow<'_, [u8]>]) -> Result<(), Error> {
        while self.pause_if_throttled()? {}
        if self.in_flight.is_empty() && self.must_reauthenticate() {
            self.run_sasl()
                .map_err(|error| transient_if_settings_worked(self.service, &self.address, error))?;
        }

        let version = self.versions.negotiate(api, &self.address)?;
        self.correlation_id = self.correlation_id.wrapping_add(1);
        self.in_flight.push_back((self.correlation_id, api, version));

        let head = Writer::default().i16(api.key()).i16(version).i32(self.correlation_id);
        let head = head.text(&self.client_id).tags(api.is_flexible(version));
        let length = head.0.len() + body.iter().map(|part| part.len()).sum::<usize>();
        let prefix =
            i32::try_from(length).map_err(|_| Error::Malformed("a request is longer than 2 GiB".into()))?;
        let prefix = prefix.to_be_bytes();

        let deadline = Instant::now() + self.throttled_write_timeout;
        let writer = RequestWriter { connection: self, deadline };
        let mut out = BufWriter::with_capacity(WRITE_BUFFER_BYTES.min(prefix.len() + length), writer);
        let mut parts = [&prefix[..], &head.0].into_iter().chain(body.iter().map(|part| &**part));
        let sent = parts.try_for_each(|part| out.write_all(part)).and_then(|()| out.flush());
        // Discard the buffer: dropping a `BufWriter` flushes it, which would repeat a write that has timed
        // out.
        drop(out.into_parts());
        sent.map_err(|e| socket_error(&self.address, e))
    }

    /// Sleeps for a moment if the connection is throttled, and returns whether it was.
    fn pause_if_throttled(&self) -> Result<bool, Error> {
        let remaining = self.throttled_until.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return Ok(false);
        }
        if (self.is_cancelled)() {
            return Err(Error::connection(
                &self.address,
                io::Error::other("cancelled while throttled by a quota"),
            ));
        }
        std::thread::sleep(remaining.min(THROTTLE_POLL_INTERVAL));
        Ok(true)
    }

    /// Whether a response has begun to arrive, or its connection has failed. Does not block.
    pub(crate) fn has_response(&mut self) -> bool {
        if self.in_flight.is_empty() {
            return false;
        }
        if !self.stream.buffer().is_empty() {
            return true;
        }
        if let Stream::Tls(stream) = self.stream.get_mut()
            && !stream.conn.process_new_packets().is_ok_and(|state| state.plaintext_bytes_to_read() == 0)
        {
            return true;
        }

        let peeked = recv(self.stream.get_ref().socket(), &mut [0], RecvFlags::PEEK | RecvFlags::DONTWAIT);
        peeked.err() != Some(Errno::WOULDBLOCK)
    }

    /// Receives the response to the oldest request in flight.
    pub(crate) fn receive(&mut self) -> Result<Response, Error> {
        self.receive_into(Vec::new())
    }

    /// Like [`Self::receive`], and reuses the memory of `body`.
    pub(crate) fn receive_into(&mut self, mut body: Vec<u8>) -> Result<Response, Error> {
        while self.pause_if_throttled()? && !self.has_response() {}

        let mut head = [0; 8];
        self.read(|stream| stream.read_exact(&mut head))?;
        let mut head = Reader(&head);
        let length = usize::try_from(head.i32()?).ok().and_then(|length| length.checked_sub(4));
        let correlation_id = head.i32()?;

        match (length, self.in_flight.pop_front()) {
            (Some(length), Some((expected, api, version)))
                if length <= MAX_RESPONSE_BYTES && correlation_id == expected =>
            {
                self.read(|stream| read_body(stream, &mut body, length))?;
                let response = Response { version, body };
                let throttle_time = api.throttle_time(&response)?;
                if !throttle_time.is_zero() {
                    tracing::debug!("Kafka at {} throttles this client for {throttle_time:?}", self.address);
                }
                self.throttled_until = Instant::now() + throttle_time;
                Ok(response)
            }
            _ => {
                let error = Error::Malformed(format!(
                    "{} did not respond with the Kafka protocol (is the port wrong, or does it expect TLS?)",
                    self.address
                ));
                Err(transient_if_settings_worked(self.service, &self.address, error))
            }
        }
    }

    fn read(
        &mut self,
        operation: impl FnOnce(&mut BufReader<Stream>) -> io::Result<()>,
    ) -> Result<(), Error> {
        operation(&mut self.stream).map_err(|e| {
            let reason = match e.kind() {
                io::ErrorKind::WouldBlock => {
                    io::Error::new(io::ErrorKind::TimedOut, "timed out waiting for a response")
                }
                io::ErrorKind::UnexpectedEof => {
                    io::Error::new(io::ErrorKind::ConnectionReset, "the broker has closed the connection")
                }
                _ => e,
            };
            socket_error(&self.address, reason)
        })
    }

    pub(crate) fn call(&mut self, request: Request<'_>) -> Result<Response, Error> {
        self.send(request)?;
        self.receive()
    }
}

/// Replaces the content of `body` with the next `length` bytes. Zeroes as little of it as possible.
fn read_body(stream: &mut BufReader<Stream>, body: &mut Vec<u8>, length: usize) -> io::Result<()> {
    if body.capacity() < length {
        // Do not grow the old buffer, which would copy its content. The margin lets similar responses fit.
        *body = Vec::with_capacity(length + length / 4);
    }

    let buffered = length.min(stream.buffer().len());
    body.resize(body.len().clamp(buffered, length), 0);
    body[..buffered].copy_from_slice(&stream.buffer()[..buffered]);
    stream.consume(buffered);

    match stream.get_mut() {
        // Only a socket can read into uninitialized memory.
        Stream::Plain(socket) if body.len() < length => {
            body.truncate(buffered);
            socket.take((length - buffered) as u64).read_to_end(body)?;
            if body.len() < length { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(()) }
        }
        stream => {
            body.resize(length, 0);
            stream.read_exact(&mut body[buffered..])
        }
    }
}

fn socket_error(address: &str, error: io::Error) -> Error {
    unresponsive::record_failure(address, &error);
    Error::connection(address, error)
}

/// Writes a request. A broker stops reading when it throttles an earlier request, so the socket's timeout is
/// ignored while that request's response is waiting to be read.
struct RequestWriter<'a> {
    connection: &'a mut Connection,
    deadline: Instant,
}

impl RequestWriter<'_> {
    fn retry<T>(&mut self, operation: impl Fn(&mut Stream) -> io::Result<T>) -> io::Result<T> {
        loop {
            match operation(self.connection.stream.get_mut()) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && self.may_be_throttled() => {}
                result => return result,
            }
        }
    }

    fn may_be_throttled(&mut self) -> bool {
        Instant::now() < self.deadline && !(self.connection.is_cancelled)() && self.connection.has_response()
    }
}

impl Write for RequestWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.retry(|stream| stream.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.retry(Stream::flush)
    }
}
