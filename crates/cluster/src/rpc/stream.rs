//! The byte stream of an RPC connection, with optional TLS. One thread may read while another writes.
//!
//! Invariant: no thread blocks on the network while it holds the TLS session's lock, so a peer that does not
//! read cannot block this side's reader.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustls::{ClientConnection, Connection, ServerConnection};
use streamkeeper_cluster_common::error::Error;
use streamkeeper_cluster_network::tls::{InternalTls, server_name};
use streamkeeper_tls::Settings as TlsSettings;

/// Size of a socket read: one TLS record.
const READ_BYTES: usize = 16 << 10;

/// The client and server TLS configuration for RPC, if TLS is enabled.
#[derive(Clone, Default)]
pub(crate) struct RpcTls(Option<InternalTls>);

impl RpcTls {
    /// Reads keys and certificates.
    ///
    /// # Errors
    /// [`Error::Tls`].
    pub(crate) fn new(settings: Option<&TlsSettings>) -> Result<Self, Error> {
        Ok(Self(settings.map(InternalTls::new).transpose()?))
    }

    /// Whether TLS is enabled.
    pub(crate) fn is_enabled(&self) -> bool {
        self.0.is_some()
    }

    /// Performs the client's TLS handshake with `address` (`host:port`), if TLS is enabled.
    ///
    /// # Errors
    /// When the handshake or the verification of the peer fails.
    pub(crate) fn client(&self, socket: TcpStream, address: &str) -> io::Result<Stream> {
        let Some(tls) = &self.0 else { return Ok(socket.into()) };
        let connection = ClientConnection::new(tls.client(), server_name(address)?);
        Stream::handshake(socket, connection.map_err(io::Error::other)?.into())
    }

    /// Performs the server's TLS handshake, if TLS is enabled.
    ///
    /// # Errors
    /// As [`Self::client`].
    pub(crate) fn server(&self, socket: TcpStream) -> io::Result<Stream> {
        let Some(tls) = &self.0 else { return Ok(socket.into()) };
        let connection = ServerConnection::new(tls.server());
        Stream::handshake(socket, connection.map_err(io::Error::other)?.into())
    }
}

/// The TLS state that the reader and writer threads share.
struct TlsSession {
    connection: Mutex<Connection>,
    /// Held while writing to the socket, so that records are sent in encryption order. Lock it before
    /// `connection`.
    write_lock: Mutex<()>,
}

/// A TCP connection with optional TLS, or a connection within this process.
pub(crate) struct Stream {
    socket: TcpStream,
    /// Whether `socket` is an end of a socket pair, which supports everything but TCP's options and addresses.
    is_in_process: bool,
    tls: Option<Arc<TlsSession>>,
}

impl From<TcpStream> for Stream {
    fn from(socket: TcpStream) -> Self {
        Self { socket, is_in_process: false, tls: None }
    }
}

impl Stream {
    /// Both ends of a connection within this process.
    pub(crate) fn pair() -> io::Result<(Self, Self)> {
        let wrap =
            |end: UnixStream| Self { socket: OwnedFd::from(end).into(), is_in_process: true, tls: None };
        let (one, other) = UnixStream::pair()?;
        Ok((wrap(one), wrap(other)))
    }

    fn handshake(mut socket: TcpStream, mut connection: Connection) -> io::Result<Self> {
        while connection.is_handshaking() {
            connection.complete_io(&mut socket)?;
        }
        let session = TlsSession { connection: Mutex::new(connection), write_lock: Mutex::default() };
        Ok(Self { socket, is_in_process: false, tls: Some(Arc::new(session)) })
    }

    /// Creates another handle to the same stream.
    ///
    /// # Errors
    /// When the socket cannot be cloned.
    pub(crate) fn try_clone(&self) -> io::Result<Self> {
        Ok(Self { socket: self.socket.try_clone()?, tls: self.tls.clone(), ..*self })
    }

    /// Shuts the stream down for all handles.
    pub(crate) fn shutdown(&self) {
        // The socket may already be closed.
        let _ = self.socket.shutdown(Shutdown::Both);
    }

    /// Sets `TCP_NODELAY`, and the read and write timeouts.
    ///
    /// # Errors
    /// When a socket option cannot be set.
    pub(crate) fn configure(&self, timeout: Duration) -> io::Result<()> {
        if !self.is_in_process {
            self.socket.set_nodelay(true)?;
        }
        self.socket.set_read_timeout(Some(timeout))?;
        self.socket.set_write_timeout(Some(timeout))
    }
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(tls) = &self.tls else { return self.socket.read(buffer) };
        loop {
            match tls.connection.lock().reader().read(buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                done => return done,
            }

            let mut ciphertext = [0; READ_BYTES];
            let bytes = self.socket.read(&mut ciphertext)?;
            let mut connection = tls.connection.lock();
            let mut rest = &ciphertext[..bytes];

            // End of stream. Buffered plaintext has already been returned.
            if rest.is_empty() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }

            while !rest.is_empty() && connection.read_tls(&mut rest)? > 0 {
                let invalid = |error| io::Error::new(io::ErrorKind::InvalidData, error);
                connection.process_new_packets().map_err(invalid)?;
            }
        }
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some(tls) = &self.tls else { return self.socket.write(bytes) };
        let _write_guard = tls.write_lock.lock();
        let mut ciphertext = Vec::new();
        let written = {
            let mut connection = tls.connection.lock();
            let written = connection.writer().write(bytes)?;
            while connection.wants_write() {
                connection.write_tls(&mut ciphertext)?;
            }
            written
        };
        self.socket.write_all(&ciphertext)?;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.socket.flush()
    }
}
