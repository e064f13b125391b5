//! A plaintext or TLS connection between two servers, which one thread reads and another writes.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use rustls::Connection;
use streamkeeper_net::duplex_tls::DuplexTls;

use crate::tls::peers::PeerTls;

/// Maximum number of reads while waiting for the other side to close a finished connection.
const MAX_DRAIN_READS: usize = 64;

/// A plaintext or TLS connection to another server. Clones share it, so that one thread reads and another
/// writes.
#[derive(Debug, Clone)]
pub(super) struct Stream {
    socket: Arc<TcpStream>,
    tls: Option<DuplexTls>,
    /// Bytes that were pushed back, and are returned before any new data.
    pushed_back: Vec<u8>,
}

impl Stream {
    /// Wraps an outgoing connection to `host`, and performs the TLS handshake if it is enabled.
    pub(super) fn from_dialled(
        socket: TcpStream,
        host: &str,
        tls: Option<&PeerTls>,
        timeout: Duration,
    ) -> io::Result<Stream> {
        let session = match tls.filter(|tls| tls.dials_with_tls()) {
            None => None,
            Some(tls) => Some(tls.client_session(host).map_err(io::Error::other)?.into()),
        };
        Stream::handshake(socket, session, timeout)
    }

    /// Wraps an incoming connection, and performs the TLS handshake if the peer uses TLS.
    pub(super) fn from_accepted(
        socket: TcpStream,
        tls: Option<&PeerTls>,
        timeout: Duration,
    ) -> io::Result<Stream> {
        let Some(tls) = tls else { return Stream::handshake(socket, None, timeout) };
        socket.set_read_timeout(Some(timeout))?;
        if tls.accepts_plaintext() {
            let mut first = [0; 2];
            let length = socket.peek(&mut first)?;
            if crate::tls::is_tls_client_hello(&first[..length]) == Some(false) {
                return Stream::handshake(socket, None, timeout);
            }
        }
        let peer_ip = socket.peer_addr()?.ip();
        let session = tls.server_session().map_err(io::Error::other)?;
        let stream = Stream::handshake(socket, Some(session.into()), timeout)?;
        if let Some(session) = &stream.tls {
            let session = session.lock();
            let certificate = session.peer_certificates().and_then(|certificates| certificates.first());
            if let Err(problem) = tls.verify_client_host(certificate, peer_ip) {
                stream.shut_down();
                return Err(io::Error::other(problem));
            }
        }
        Ok(stream)
    }

    fn handshake(socket: TcpStream, tls: Option<Connection>, timeout: Duration) -> io::Result<Stream> {
        // Disable Nagle's algorithm, because messages are small and latency-sensitive.
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(timeout))?;
        socket.set_write_timeout(Some(timeout))?;
        let tls = tls.map(|session| DuplexTls::handshake(&socket, session)).transpose();
        let tls = tls.map_err(|error| explain_handshake_error(error, timeout))?;
        Ok(Stream { socket: Arc::new(socket), tls, pushed_back: Vec::new() })
    }

    /// The other server's address.
    pub(super) fn peer_address(&self) -> io::Result<SocketAddr> {
        self.socket.peer_addr()
    }

    /// Sets the read timeout. `None` disables it.
    pub(super) fn set_read_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        self.socket.set_read_timeout(timeout)
    }

    /// Enables TCP keep-alive.
    pub(super) fn keep_alive(&self) -> io::Result<()> {
        #[cfg(unix)]
        rustix::net::sockopt::set_socket_keepalive(&*self.socket, true)?;
        Ok(())
    }

    /// Pushes bytes back, so that the next read returns them.
    pub(super) fn unread(&mut self, bytes: &[u8]) {
        self.pushed_back.splice(..0, bytes.iter().copied());
    }

    /// Sets `TCP_USER_TIMEOUT`, which closes the connection if sent data stays unacknowledged for this long.
    pub(super) fn set_tcp_user_timeout(&self, timeout: Duration) -> io::Result<()> {
        #[cfg(target_os = "linux")]
        rustix::net::sockopt::set_tcp_user_timeout(&*self.socket, timeout.as_millis() as u32)?;
        #[cfg(not(target_os = "linux"))]
        let _ = timeout;
        Ok(())
    }

    /// Closes the connection gracefully, and waits until the peer has received everything.
    pub(super) fn close_gracefully(&mut self) {
        if let Some(tls) = &self.tls {
            let mut session = tls.lock();
            session.send_close_notify();
            let _ = session.write_tls(&mut &*self.socket);
        }
        // The connection is closing, so ignore further data and errors.
        let _ = self.socket.shutdown(Shutdown::Write);
        for _ in 0..MAX_DRAIN_READS {
            if !(&*self.socket).read(&mut [0; 1024]).is_ok_and(|length| length > 0) {
                break;
            }
        }
        self.shut_down();
    }

    /// Closes the connection for both threads.
    pub(super) fn shut_down(&self) {
        // Ignore the error: the socket may be closed already.
        let _ = self.socket.shutdown(Shutdown::Both);
    }
}

/// Whether the handshake failed because the peer sent something other than a TLS record.
fn is_not_tls(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
    matches!(cause, Some(rustls::Error::InvalidMessage(_)))
}

/// Adds hints about common misconfigurations to a handshake error.
fn explain_handshake_error(error: io::Error, timeout: Duration) -> io::Error {
    match error.kind() {
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => io::Error::new(
            error.kind(),
            format!(
                "the other server aborted the TLS handshake ({error}); does it have sslQuorum or \
                 portUnification?"
            ),
        ),
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => {
            io::Error::new(error.kind(), format!("the TLS handshake timed out after {timeout:?}"))
        }
        io::ErrorKind::InvalidData if is_not_tls(&error) => io::Error::new(
            error.kind(),
            format!(
                "the other server does not use TLS ({error}): set sslQuorum or portUnification on \
                 all servers"
            ),
        ),
        _ => error,
    }
}

impl Read for Stream {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        if !self.pushed_back.is_empty() {
            let length = self.pushed_back.len().min(bytes.len());
            self.pushed_back.drain(..length).zip(bytes).for_each(|(pushed_back, byte)| *byte = pushed_back);
            return Ok(length);
        }
        match &mut self.tls {
            Some(tls) => tls.read(&self.socket, bytes),
            None => (&*self.socket).read(bytes),
        }
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &self.tls {
            Some(tls) => tls.write(&self.socket, bytes),
            None => (&*self.socket).write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
