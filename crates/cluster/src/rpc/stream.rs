//! The byte stream of an RPC connection, with optional TLS. One thread may read while another writes.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use rustls::{ClientConnection, Connection, ServerConnection};
use streamkeeper_cluster_common::error::Error;
use streamkeeper_cluster_network::tls::{InternalTls, server_name};
use streamkeeper_net::duplex_tls::DuplexTls;
use streamkeeper_tls::Settings as TlsSettings;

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

/// A TCP connection with optional TLS, or a connection within this process.
pub(crate) struct Stream {
    socket: TcpStream,
    /// Whether `socket` is an end of a socket pair, which supports everything but TCP's options and addresses.
    is_in_process: bool,
    tls: Option<DuplexTls>,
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

    fn handshake(socket: TcpStream, connection: Connection) -> io::Result<Self> {
        let tls = DuplexTls::handshake(&socket, connection)?;
        Ok(Self { socket, is_in_process: false, tls: Some(tls) })
    }

    /// Creates another handle to the same stream. Only one of the handles may read from now on.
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
        match &mut self.tls {
            Some(tls) => tls.read(&self.socket, buffer),
            None => self.socket.read(buffer),
        }
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &self.tls {
            Some(tls) => tls.write(&self.socket, bytes),
            None => self.socket.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.socket.flush()
    }
}
