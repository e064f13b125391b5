//! Blocking client connections, plaintext or TLS.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, StreamOwned};

use crate::endpoints::{self, SLOW_CONNECT_TIMEOUT};
use crate::liveness::WatchedConnection;

/// The timeout of a connection attempt whose job is leaving this host.
const ABANDONED_CONNECT_TIMEOUT: Duration = Duration::from_millis(250);

/// A blocking plaintext or TLS connection.
#[allow(missing_docs)]
pub enum Stream {
    Plain(TcpStream),
    Tls(Box<StreamOwned<ClientConnection, TcpStream>>),
}

/// Connects to the first reachable address of `endpoint`, which is a `HOST:PORT`, with `timeout` for each attempt.
/// Enables keepalive probes to detect a dead peer.
///
/// # Errors
/// If no address is reachable.
pub fn connect(endpoint: &str, timeout: Duration) -> io::Result<TcpStream> {
    let job = endpoints::current_job();
    if let Some(job) = &job {
        endpoints::record_use(endpoint.to_owned(), job.clone());
    }

    let mut last_error = io::Error::new(ErrorKind::NotFound, "the host name resolves to no address");
    for address in endpoint.to_socket_addrs().inspect_err(|_| endpoints::record_failure(endpoint))? {
        let connected = match &job {
            Some(job) => connect_for_job(endpoint, address, timeout, job),
            None => TcpStream::connect_timeout(&address, timeout),
        };
        match connected {
            Ok(stream) => {
                endpoints::record_connected(endpoint, WatchedConnection::new(&stream, address));
                stream.set_nodelay(true)?;
                crate::liveness::monitor(&stream)?;
                return Ok(stream);
            }
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

/// Connects in short attempts, so that a silent endpoint is noticed early, and a job that moves need not wait for it.
fn connect_for_job(
    endpoint: &str,
    address: SocketAddr,
    timeout: Duration,
    job: &str,
) -> io::Result<TcpStream> {
    // A cancelled task may try several connections to clean up, and its successor waits for its exit.
    let mut remaining =
        if endpoints::is_abandoned(job) { timeout.min(ABANDONED_CONNECT_TIMEOUT) } else { timeout };
    loop {
        let error = match TcpStream::connect_timeout(&address, remaining.min(SLOW_CONNECT_TIMEOUT)) {
            Ok(stream) => return Ok(stream),
            Err(error) => error,
        };
        endpoints::record_failure(endpoint);
        remaining = remaining.saturating_sub(SLOW_CONNECT_TIMEOUT);
        if error.kind() != ErrorKind::TimedOut || remaining.is_zero() || endpoints::is_abandoned(job) {
            return Err(error);
        }
    }
}

impl Stream {
    /// Performs the TLS handshake with a server, identified by its host name or IP address.
    ///
    /// # Errors
    /// A rejected handshake is permanent, and has the kind [`ErrorKind::InvalidData`] or
    /// [`ErrorKind::InvalidInput`].
    pub fn secure(mut socket: TcpStream, host: &str, config: Arc<ClientConfig>) -> io::Result<Self> {
        let invalid = |error: &dyn std::fmt::Display| {
            io::Error::new(ErrorKind::InvalidInput, format!("{host}: {error}"))
        };
        let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(|e| invalid(&e))?;
        let mut session = ClientConnection::new(config, name).map_err(|e| invalid(&e))?;
        while session.is_handshaking() {
            session.complete_io(&mut socket)?;
        }
        Ok(Self::Tls(Box::new(StreamOwned::new(session, socket))))
    }

    /// The underlying TCP socket.
    pub fn socket(&self) -> &TcpStream {
        match self {
            Self::Plain(stream) => stream,
            Self::Tls(stream) => &stream.sock,
        }
    }

    /// Whether the connection is encrypted.
    pub fn is_secret(&self) -> bool {
        matches!(self, Self::Tls(_))
    }
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain(stream) => stream.read(buffer),
            Self::Tls(stream) => stream.read(buffer),
        }
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Plain(stream) => stream.write(bytes),
            Self::Tls(stream) => stream.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Plain(stream) => stream.flush(),
            Self::Tls(stream) => stream.flush(),
        }
    }
}
