//! Detects TCP connections whose packets are dropped silently, for example after a NAT or firewall has lost
//! their entry. With the system's defaults, that takes about 15 minutes.
//!
//! The peer's kernel acknowledges data and keepalive probes, so a server that is slow to respond is not
//! affected.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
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

/// The peers of this host's open connections that have not acknowledged anything for a few seconds. It is empty where
/// the system has no `/proc/net/tcp`. A silent peer is then noticed only after [`ACK_TIMEOUT`].
pub(crate) fn unresponsive_peers(includes_ipv6: bool) -> BTreeSet<SocketAddr> {
    let paths = ["/proc/net/tcp"].into_iter().chain(includes_ipv6.then_some("/proc/net/tcp6"));
    let tables: Vec<String> = paths.filter_map(|path| std::fs::read_to_string(path).ok()).collect();
    tables.iter().flat_map(|table| table.lines()).filter_map(unresponsive_peer).collect()
}

/// The peer of a line of `/proc/net/tcp`, if the connection has repeated data three times or a keepalive probe once.
fn unresponsive_peer(line: &str) -> Option<SocketAddr> {
    const ESTABLISHED: &str = "01";
    let fields: Vec<&str> = line.split_ascii_whitespace().collect();
    let [_, _, peer, ESTABLISHED, _, _, retransmissions, _, unanswered_probes, ..] = fields[..] else {
        return None;
    };
    if u32::from_str_radix(retransmissions, 16).ok()? < 3 && unanswered_probes.parse::<u32>().ok()? < 2 {
        return None;
    }

    // The kernel prints an address as 32-bit words in the host's byte order.
    let (address, port) = peer.split_once(':')?;
    let mut bytes = Vec::new();
    for start in (0..address.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(address.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    }
    let ip = match <[u8; 4]>::try_from(bytes) {
        Ok(v4) => IpAddr::from(v4),
        Err(bytes) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?),
    };
    Some(SocketAddr::new(ip.to_canonical(), u16::from_str_radix(port, 16).ok()?))
}

#[cfg(all(test, target_endian = "little"))]
mod tests {
    use super::*;

    #[test]
    fn peer_is_unresponsive_only_if_an_open_connection_repeats_packets() {
        let peer_of = |peer: &str, state: &str, retransmissions: u32, probes: u32| {
            let line = format!(
                "  4: 0200000A:C350 {peer}:1538 {state} 00000010:00000000 01:00000014 {retransmissions:08X}  1000 \
                 {probes} 4711 2 0000000000000000 20 4 30 10 -1"
            );
            unresponsive_peer(&line).map(|peer| peer.to_string())
        };
        assert_eq!(peer_of("0100000A", "01", 10, 0).unwrap(), "10.0.0.1:5432");
        assert_eq!(peer_of("00000000000000000000000001000000", "01", 0, 2).unwrap(), "[::1]:5432");
        assert_eq!(peer_of("0100000A", "01", 2, 1), None);
        assert_eq!(peer_of("0100000A", "04", 10, 0), None, "the connection is closing");
        assert_eq!(
            unresponsive_peer("  sl  local_address rem_address   st tx_queue rx_queue tr tm->when"),
            None
        );
    }
}
