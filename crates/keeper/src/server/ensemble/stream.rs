//! A plaintext or TLS connection between two servers, which one thread reads and another writes.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustls::Connection;

use crate::tls::peers::PeerTls;

/// Number of bytes that are encrypted at once. rustls buffers at most 64 KiB.
const PIECE_BYTES: usize = 16 * 1024;
/// Maximum number of reads while waiting for the other side to close a finished connection.
const MAX_LAST_READS: usize = 64;

/// A plaintext or TLS connection to another server. Clones share the connection: one reads, and one writes.
#[derive(Debug, Clone)]
pub(super) struct Stream {
    socket: Arc<TcpStream>,
    tls: Option<Arc<Mutex<Connection>>>,
    /// What was read and given back: it comes first.
    early: Vec<u8>,
    /// Encrypted bytes from the socket.
    incoming: Vec<u8>,
    /// How many of them have been decrypted.
    taken: usize,
    /// Encrypted bytes for the socket.
    outgoing: Vec<u8>,
}

fn lock(tls: &Mutex<Connection>) -> MutexGuard<'_, Connection> {
    tls.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Stream {
    /// A connection to another server, `host`. It has `time` for the handshake.
    pub(super) fn dialled(
        socket: TcpStream,
        host: &str,
        tls: Option<&PeerTls>,
        time: Duration,
    ) -> io::Result<Stream> {
        let session = match tls.filter(|tls| tls.dials()) {
            None => None,
            Some(tls) => Some(tls.client(host).map_err(io::Error::other)?.into()),
        };
        Stream::begin(socket, session, time)
    }

    /// A connection from another server.
    pub(super) fn accepted(socket: TcpStream, tls: Option<&PeerTls>, time: Duration) -> io::Result<Stream> {
        let Some(tls) = tls else { return Stream::begin(socket, None, time) };
        socket.set_read_timeout(Some(time))?;
        if tls.takes_plain() {
            let mut first = [0; 2];
            let length = socket.peek(&mut first)?;
            if crate::tls::is_tls_client_hello(&first[..length]) == Some(false) {
                return Stream::begin(socket, None, time);
            }
        }
        let from = socket.peer_addr()?.ip();
        let session = tls.server().map_err(io::Error::other)?;
        let stream = Stream::begin(socket, Some(session.into()), time)?;
        if let Some(session) = &stream.tls {
            let session = lock(session);
            let certificate = session.peer_certificates().and_then(|certificates| certificates.first());
            if let Err(problem) = tls.admits(certificate, from) {
                stream.shut_down();
                return Err(io::Error::other(problem));
            }
        }
        Ok(stream)
    }

    fn begin(mut socket: TcpStream, tls: Option<Connection>, time: Duration) -> io::Result<Stream> {
        // What is said is short and waited for.
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(time))?;
        socket.set_write_timeout(Some(time))?;
        let tls = match tls {
            None => None,
            Some(mut session) => {
                while session.is_handshaking() {
                    session.complete_io(&mut socket).map_err(|error| explained(error, time))?;
                }
                Some(Arc::new(Mutex::new(session)))
            }
        };
        Ok(Stream {
            socket: Arc::new(socket),
            tls,
            early: Vec::new(),
            incoming: Vec::new(),
            taken: 0,
            outgoing: Vec::new(),
        })
    }

    /// Whom it is with.
    pub(super) fn peer(&self) -> io::Result<SocketAddr> {
        self.socket.peer_addr()
    }

    /// How long a read may wait; `None`: for ever.
    pub(super) fn set_patience(&self, time: Option<Duration>) -> io::Result<()> {
        self.socket.set_read_timeout(time)
    }

    /// Has the system find out when a silent server is gone.
    pub(super) fn keep_alive(&self) -> io::Result<()> {
        #[cfg(unix)]
        rustix::net::sockopt::set_socket_keepalive(&*self.socket, true)?;
        Ok(())
    }

    /// Takes back what was read last: it is read again.
    pub(super) fn give_back(&mut self, bytes: &[u8]) {
        self.early.splice(..0, bytes.iter().copied());
    }

    /// Has the system end the connection when the other side's has not taken for so long what was sent.
    pub(super) fn give_up_after(&self, time: Duration) -> io::Result<()> {
        #[cfg(target_os = "linux")]
        rustix::net::sockopt::set_tcp_user_timeout(&*self.socket, time.as_millis() as u32)?;
        #[cfg(not(target_os = "linux"))]
        let _ = time;
        Ok(())
    }

    /// Says that nothing more follows, and waits until the other side has heard all.
    pub(super) fn finish(&mut self) {
        if let Some(tls) = &self.tls {
            let mut session = lock(tls);
            session.send_close_notify();
            let _ = session.write_tls(&mut &*self.socket);
        }
        // Whatever comes, or goes wrong, is of no interest any more.
        let _ = self.socket.shutdown(Shutdown::Write);
        for _ in 0..MAX_LAST_READS {
            if !(&*self.socket).read(&mut [0; 1024]).is_ok_and(|length| length > 0) {
                break;
            }
        }
        self.shut_down();
    }

    /// Ends it for both threads.
    pub(super) fn shut_down(&self) {
        // It may have ended by itself.
        let _ = self.socket.shutdown(Shutdown::Both);
    }
}

/// Says what the usual mistakes look like.
fn explained(error: io::Error, time: Duration) -> io::Error {
    match error.kind() {
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => io::Error::new(
            error.kind(),
            format!(
                "the other server aborted the TLS handshake ({error}); does it have sslQuorum or \
                 portUnification?"
            ),
        ),
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => {
            io::Error::new(error.kind(), format!("the TLS handshake timed out after {time:?}"))
        }
        io::ErrorKind::InvalidData if error.to_string().contains("invalid message") => io::Error::new(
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
        if !self.early.is_empty() {
            let length = self.early.len().min(bytes.len());
            self.early.drain(..length).zip(bytes).for_each(|(early, byte)| *byte = early);
            return Ok(length);
        }
        let Some(tls) = &self.tls else { return (&*self.socket).read(bytes) };
        loop {
            match lock(tls).reader().read(bytes) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return result,
            }
            if self.taken == self.incoming.len() {
                self.incoming.resize(PIECE_BYTES, 0);
                // The writer must not wait for what the other side has yet to send.
                let length = (&*self.socket).read(&mut self.incoming);
                self.incoming.truncate(*length.as_ref().unwrap_or(&0));
                self.taken = 0;
                if length? == 0 {
                    return Ok(0);
                }
            }
            // No more at once than rustls holds for its reader.
            let mut session = lock(tls);
            self.taken += session.read_tls(&mut &self.incoming[self.taken..])?;
            session.process_new_packets().map_err(io::Error::other)?;
        }
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some(tls) = &self.tls else { return (&*self.socket).write(bytes) };
        self.outgoing.clear();
        let piece = &bytes[..bytes.len().min(PIECE_BYTES)];
        {
            let mut session = lock(tls);
            session.writer().write_all(piece)?;
            while session.wants_write() {
                session.write_tls(&mut self.outgoing)?;
            }
        }
        (&*self.socket).write_all(&self.outgoing)?;
        Ok(piece.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
