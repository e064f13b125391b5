//! Detects TCP connections whose packets are dropped silently, for example after a NAT or firewall has lost
//! their entry. With the system's defaults, that takes about 15 minutes.
//!
//! The peer's kernel acknowledges data and keepalive probes, so a server that is slow to respond is not
//! affected.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, RawFd};
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};

/// A connection fails when its data or keepalive probes stay unacknowledged for this long.
pub const ACK_TIMEOUT: Duration = Duration::from_secs(15);

/// The idle time before the first keepalive probe, and the interval between probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);

/// Enables keepalive probes and [`ACK_TIMEOUT`] on a socket.
///
/// # Errors
/// If the system rejects the keepalive options.
pub(crate) fn monitor<'a>(socket: impl Into<SockRef<'a>>) -> io::Result<()> {
    let socket = socket.into();
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_INTERVAL).with_interval(KEEPALIVE_INTERVAL);
    socket.set_tcp_keepalive(&keepalive)?;
    set_ack_timeout(socket, Some(ACK_TIMEOUT));
    Ok(())
}

/// Sets `TCP_USER_TIMEOUT`, if the system supports it. The timeout also expires while the peer's receive
/// buffer stays full. A client therefore disables the timeout while sending a large request that the server
/// may stop reading.
pub fn set_ack_timeout<'a>(socket: impl Into<SockRef<'a>>, timeout: Option<Duration>) {
    #[cfg(target_os = "linux")]
    if let Err(error) = socket.into().set_tcp_user_timeout(timeout) {
        tracing::debug!("cannot set TCP_USER_TIMEOUT: {error}");
    }
    #[cfg(not(target_os = "linux"))]
    let _ = (socket, timeout);
}

/// What the kernel knows about a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Health {
    Responsive,
    /// The peer has not acknowledged anything for a few seconds.
    Unresponsive,
    /// The connection is closed, or the system cannot tell. A silent peer is then noticed only after [`ACK_TIMEOUT`].
    Unknown,
}

/// A connection that its client owns, and may close at any time. A duplicate of its descriptor would keep it open.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WatchedConnection {
    descriptor: RawFd,
    peer: SocketAddr,
}

impl WatchedConnection {
    pub(crate) fn new(socket: &impl AsRawFd, peer: SocketAddr) -> Self {
        Self { descriptor: socket.as_raw_fd(), peer }
    }

    /// Asks for this connection alone. A scan of `/proc/net/tcp` takes a millisecond for each gigabyte of the host's memory.
    pub(crate) fn health(self) -> Health {
        self.tcp_info().map_or(Health::Unknown, health_of)
    }

    /// The first fields of `struct tcp_info`. `None` if the descriptor no longer refers to a connection to the peer.
    #[cfg(target_os = "linux")]
    #[expect(unsafe_code, reason = "no library reads TCP_INFO, or inspects a descriptor that may be closed")]
    fn tcp_info(self) -> Option<[u8; 4]> {
        let mut info = [0_u8; 4];
        let mut length = info.len() as libc::socklen_t;
        // SAFETY: The kernel writes at most `length` bytes. Both calls only read the state of whatever the descriptor
        // refers to, and fail if it is closed or no socket. `try_init` provides the address buffer and its length.
        let ((), peer) = unsafe {
            if libc::getsockopt(
                self.descriptor,
                libc::IPPROTO_TCP,
                libc::TCP_INFO,
                info.as_mut_ptr().cast(),
                &raw mut length,
            ) != 0
            {
                return None;
            }
            socket2::SockAddr::try_init(|address, length| {
                match libc::getpeername(self.descriptor, address.cast(), length) {
                    0 => Ok(()),
                    _ => Err(io::Error::last_os_error()),
                }
            })
            .ok()?
        };
        (peer.as_socket() == Some(self.peer)).then_some(info)
    }

    #[cfg(not(target_os = "linux"))]
    fn tcp_info(self) -> Option<[u8; 4]> {
        None
    }
}

/// A connection is unresponsive once it has repeated data three times, or a keepalive probe once.
fn health_of([state, _congestion_state, retransmissions, unanswered_probes]: [u8; 4]) -> Health {
    const ESTABLISHED: u8 = 1;
    if state != ESTABLISHED {
        Health::Unknown
    } else if retransmissions >= 3 || unanswered_probes >= 2 {
        Health::Unresponsive
    } else {
        Health::Responsive
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn peer_is_unresponsive_only_if_an_open_connection_repeats_packets() {
        assert_eq!(health_of([1, 4, 3, 0]), Health::Unresponsive);
        assert_eq!(health_of([1, 0, 0, 2]), Health::Unresponsive);
        assert_eq!(health_of([1, 0, 2, 1]), Health::Responsive);
        assert_eq!(health_of([4, 0, 10, 0]), Health::Unknown, "the connection is closing");
    }

    #[test]
    fn closed_or_reused_descriptor_has_no_health() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let peer = listener.local_addr().unwrap();
        let stream = TcpStream::connect(peer).unwrap();
        let watched = WatchedConnection::new(&stream, peer);
        assert_eq!(watched.health(), Health::Responsive);
        assert_eq!(WatchedConnection::new(&stream, "127.0.0.1:1".parse().unwrap()).health(), Health::Unknown);

        drop(stream);
        assert_eq!(watched.health(), Health::Unknown);
    }
}
