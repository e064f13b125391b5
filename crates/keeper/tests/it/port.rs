//! Addresses for test servers that are stopped and restarted.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};

use parking_lot::Mutex;

/// A free loopback address, which is never returned twice. Its port is below the ephemeral range, so the
/// system does not assign it to another socket while the server is down.
pub(crate) fn free_address() -> SocketAddr {
    static ALLOCATED_PORTS: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());
    let mut allocated_ports = ALLOCATED_PORTS.lock();
    loop {
        let random = RandomState::new().hash_one(());
        let port = 15_000 + (random % 17_000) as u16;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        if TcpListener::bind(address).is_ok() && allocated_ports.insert(port) {
            return address;
        }
    }
}
