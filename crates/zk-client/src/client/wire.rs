//! Sends and receives frames over a plaintext or TLS socket. A frame is a four-byte length followed by its
//! payload.

use std::io::{self, ErrorKind, Read, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustls::ClientConnection;
use streamkeeper_net::stream::Stream;

use super::security::{Tls, explained};
use super::{Error, Result, take_frame};
use crate::jute::Write;
use crate::proto::ConnectRequest;

/// The maximum size of a received frame.
const MAX_FRAME_BYTES: usize = 64 << 20;

/// A connection without a session, on which any bytes can be sent.
#[derive(Debug)]
pub struct Wire {
    stream: TcpStream,
    tls: Option<TlsSession>,
    writer: Writer,
    /// Received bytes that are not consumed yet.
    incoming: Vec<u8>,
}

/// The TLS state of a connection. It is locked while sending or receiving, but not while waiting for data.
type TlsSession = Arc<Mutex<ClientConnection>>;

/// The sending half of a connection, with the time of the last send.
#[derive(Debug, Clone)]
pub(super) struct Writer(Arc<Mutex<(TcpStream, Instant)>>, Option<TlsSession>);

impl Writer {
    /// Sends bytes, encrypted if the connection uses TLS, and resets the idle time.
    pub(super) fn send_bytes(&self, bytes: &[u8]) -> io::Result<()> {
        let mut locked = self.0.lock();
        locked.1 = Instant::now();
        let Some(session) = &self.1 else { return locked.0.write_all(bytes) };
        let mut session = session.lock();
        let mut remaining = bytes;
        while !remaining.is_empty() {
            let taken = session.writer().write(remaining)?;
            remaining = &remaining[taken..];
            flush(&mut session, &mut locked.0)?;
        }
        Ok(())
    }

    /// Sends a frame, with its length in front.
    pub(super) fn send_frame(&self, frame: &[u8]) -> io::Result<()> {
        let mut bytes = Vec::with_capacity(frame.len() + 4);
        bytes.buffer(Some(frame));
        self.send_bytes(&bytes)
    }

    /// Time since anything was sent.
    pub(super) fn idle_time(&self) -> Duration {
        self.0.lock().1.elapsed()
    }
}

impl Wire {
    /// Connects to `host:port`.
    pub fn connect(server: &str, timeout: Duration) -> io::Result<Wire> {
        Self::connect_by(server, timeout, None)
    }

    /// Connects to `host:port`, optionally with TLS.
    pub(crate) fn connect_by(server: &str, timeout: Duration, tls: Option<&Tls>) -> io::Result<Wire> {
        let mut failure = None;
        for address in server.to_socket_addrs()? {
            match TcpStream::connect_timeout(&address, timeout) {
                Ok(stream) => {
                    let Some(tls) = tls else { return Wire::from_stream(stream, None) };
                    stream.set_read_timeout(Some(timeout))?;
                    return match tls.begin(stream, server)? {
                        Stream::Tls(stream) => {
                            let (session, stream) = stream.into_parts();
                            Wire::from_stream(stream, Some(Arc::new(Mutex::new(session))))
                        }
                        Stream::Plain(stream) => Wire::from_stream(stream, None),
                    };
                }
                Err(error) => failure = Some(error),
            }
        }
        Err(failure.unwrap_or_else(|| {
            io::Error::new(io::ErrorKind::NotFound, "the host name resolves to no address")
        }))
    }

    fn from_stream(stream: TcpStream, tls: Option<TlsSession>) -> io::Result<Wire> {
        stream.set_nodelay(true)?;
        let writer = Writer(Arc::new(Mutex::new((stream.try_clone()?, Instant::now()))), tls.clone());
        Ok(Wire { stream, tls, writer, incoming: Vec::new() })
    }

    /// The server's address.
    pub(crate) fn peer(&self) -> io::Result<SocketAddr> {
        self.stream.peer_addr()
    }

    /// Sends raw bytes, without a length prefix.
    pub fn send_bytes(&mut self, bytes: &[u8]) -> Result<()> {
        self.writer.send_bytes(bytes).map_err(closed_or_io)
    }

    /// Sends a frame, with its length in front.
    pub(crate) fn send_frame(&mut self, frame: &[u8]) -> Result<()> {
        self.writer.send_frame(frame).map_err(closed_or_io)
    }

    /// Sends the connect request, and returns the response frame.
    pub fn greet(&mut self, request: &ConnectRequest, timeout: Duration) -> Result<Vec<u8>> {
        let mut frame = Vec::new();
        request.write(&mut frame);
        self.send_frame(&frame)?;
        self.read_frame(timeout)?.ok_or(Error::TimedOut(timeout))
    }

    /// Reads the next frame, or returns `None` on a timeout. Fails with [`Error::Closed`] once the server has
    /// closed the connection.
    pub fn read_frame(&mut self, timeout: Duration) -> Result<Option<Vec<u8>>> {
        let deadline = Instant::now() + timeout;
        loop {
            if let Some(frame) = take_frame(&mut self.incoming, MAX_FRAME_BYTES)? {
                return Ok(Some(frame));
            }
            if !self.fill_buffer(deadline)? {
                return Ok(None);
            }
        }
    }

    /// Reads until the server closes the connection, as it does after a four-letter word. Fails with
    /// [`Error::TimedOut`] after `timeout`.
    pub fn read_to_end(&mut self, timeout: Duration) -> Result<Vec<u8>> {
        let deadline = Instant::now() + timeout;
        loop {
            match self.fill_buffer(deadline) {
                Ok(true) => {}
                Ok(false) => return Err(Error::TimedOut(timeout)),
                Err(Error::Closed) => return Ok(std::mem::take(&mut self.incoming)),
                Err(error) => return Err(error),
            }
        }
    }

    /// Whether the server closes the connection in time. Data that arrives before that is discarded.
    pub fn is_closed_within(&mut self, timeout: Duration) -> bool {
        !matches!(self.read_to_end(timeout), Err(Error::TimedOut(_)))
    }

    /// Closes the socket without sending anything.
    pub fn shut_down(&self) {
        // Ignore the error: the socket may be closed already.
        let _ = self.stream.shutdown(Shutdown::Both);
    }

    /// Returns the socket of a plaintext connection. All received data must have been consumed.
    pub fn into_stream(self) -> TcpStream {
        self.stream
    }

    pub(super) fn clone_for_writing(&self) -> Writer {
        self.writer.clone()
    }

    /// Reads the available bytes. Returns false on a timeout.
    fn fill_buffer(&mut self, deadline: Instant) -> Result<bool> {
        let remaining = deadline.saturating_duration_since(Instant::now()).max(Duration::from_micros(1));
        self.stream.set_read_timeout(Some(remaining))?;
        let mut bytes = [0; 16 << 10];
        match self.stream.read(&mut bytes) {
            Ok(0) => Err(Error::Closed),
            Ok(count) => {
                match &self.tls {
                    None => self.incoming.extend_from_slice(&bytes[..count]),
                    Some(session) => {
                        let mut session = session.lock();
                        decrypt(&mut session, &bytes[..count], &mut self.incoming, &mut self.stream)?;
                    }
                }
                Ok(true)
            }
            Err(error) => match error.kind() {
                ErrorKind::WouldBlock | ErrorKind::TimedOut => Ok(false),
                ErrorKind::Interrupted => Ok(true),
                _ => Err(closed_or_io(error)),
            },
        }
    }
}

/// Decrypts `bytes` into `plain`, and sends any pending TLS records. The caller detects the end of the TLS
/// session when the connection closes.
fn decrypt(
    session: &mut ClientConnection,
    mut bytes: &[u8],
    plain: &mut Vec<u8>,
    socket: &mut TcpStream,
) -> Result<()> {
    while !bytes.is_empty() {
        session.read_tls(&mut bytes)?;
        let state = session.process_new_packets();
        // After an error, this sends an alert to the server, which may have disconnected.
        let sent = flush(session, socket);
        let state = state.map_err(|error| explained(io::Error::new(ErrorKind::InvalidData, error)))?;
        sent?;
        match session.reader().read_to_end(plain) {
            Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(closed_or_io(error)),
            _ => {}
        }
        if state.peer_has_closed() {
            return Ok(());
        }
    }
    Ok(())
}

/// Sends all pending TLS records.
fn flush(session: &mut ClientConnection, socket: &mut TcpStream) -> io::Result<()> {
    while session.wants_write() {
        session.write_tls(socket)?;
    }
    Ok(())
}

fn closed_or_io(error: io::Error) -> Error {
    match error.kind() {
        io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe | io::ErrorKind::NotConnected => {
            Error::Closed
        }
        _ => Error::Io(error),
    }
}
