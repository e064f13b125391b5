//! Detects TCP connections whose packets are dropped silently, for example after a NAT or firewall has lost
//! their entry. With the system's defaults, that takes about 15 minutes.
//!
//! The peer's kernel acknowledges data and keepalive probes, so a server that is slow to respond is not
//! affected.

use std::io;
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
