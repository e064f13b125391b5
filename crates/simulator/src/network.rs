//! TCP between simulated hosts. A process has one end of a Unix socket pair, and the network has the other.
//!
//! Bytes arrive in order, after a random latency. While a path is cut, they wait, and new connections fail. As with real
//! TCP, a connection survives that unless one of its ends has set `TCP_USER_TIMEOUT`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddrV4};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use libc::c_int;
use streamkeeper_test_rounds::Random;

use crate::kernel::descriptors::{Poller, has_events};
use crate::scheduler::Time;

const MIN_LATENCY_US: usize = 50;
const MAX_LATENCY_US: usize = 500;

const PACKET_BYTES: usize = 64 << 10;

/// A sender with this many bytes in flight gets backpressure.
const WINDOW_BYTES: usize = 1 << 20;

const FIRST_EPHEMERAL_PORT: u16 = 32_768;

/// Sockets are numbered in the order of their creation.
pub(crate) type SocketId = u64;

/// The result of a socket call: a value, or an `errno` for the caller.
pub(crate) type SocketResult<T> = Result<T, c_int>;

/// The address of a host.
pub(crate) type Host = Ipv4Addr;

/// The host of the command. Its servers may listen at any address, each of which then counts as a host.
pub(crate) const TEST_HOST: Host = Ipv4Addr::new(10, 0, 0, 1);

struct Socket {
    /// The network's end of the pair. It never blocks.
    relay: UnixStream,
    inode: u64,
    host: Host,
    local: SocketAddrV4,
    user_timeout: Option<Duration>,
    role: Role,
}

enum Role {
    Unused,
    /// The processes' ends of the connections that wait for `accept`. The relay has sent a byte for each.
    Listener(VecDeque<(SocketId, File)>),
    Connection(Connection),
}

/// One end of a connection, with what it has sent.
struct Connection {
    peer: SocketId,
    peer_address: SocketAddrV4,
    peer_host: Host,
    /// The packets in flight, with their arrival times. An empty one ends the stream.
    packets: VecDeque<(Time, Vec<u8>)>,
    has_sent_end: bool,
    /// Whether the peer's buffer is full, so that no timer is needed.
    is_blocked: bool,
}

pub(crate) struct Network {
    random: Random,
    poller: Poller,
    sockets: BTreeMap<SocketId, Socket>,
    by_inode: BTreeMap<u64, SocketId>,
    /// The connections that have packets in flight.
    senders: BTreeSet<SocketId>,
    next_id: SocketId,
    next_port: u16,
    /// The time at which each broken path was cut.
    cuts: BTreeMap<[Host; 2], Time>,
    delays: BTreeMap<[Host; 2], Duration>,
    buffer: Vec<u8>,
}

/// Whether an address refers to the host that uses it.
fn is_local(address: SocketAddrV4) -> bool {
    address.ip().is_loopback() || address.ip().is_unspecified()
}

fn path(one: Host, other: Host) -> [Host; 2] {
    [one.min(other), one.max(other)]
}

impl Network {
    pub(crate) fn new(random: Random) -> io::Result<Self> {
        Ok(Self {
            random,
            poller: Poller::new()?,
            sockets: BTreeMap::new(),
            by_inode: BTreeMap::new(),
            senders: BTreeSet::new(),
            next_id: 0,
            next_port: FIRST_EPHEMERAL_PORT,
            cuts: BTreeMap::new(),
            delays: BTreeMap::new(),
            buffer: vec![0; PACKET_BYTES],
        })
    }

    pub(crate) fn cut(&mut self, one: Host, other: Host, now: Time) {
        self.cuts.entry(path(one, other)).or_insert(now);
    }

    pub(crate) fn delay(&mut self, one: Host, other: Host, delay: Duration) {
        self.delays.insert(path(one, other), delay);
    }

    pub(crate) fn repair(&mut self) {
        self.cuts.clear();
    }

    /// Creates a socket, and returns the end for the process.
    pub(crate) fn create(&mut self, host: Host) -> io::Result<(SocketId, File)> {
        let (relay, end) = UnixStream::pair()?;
        let end = File::from(OwnedFd::from(end));
        let id = self.next_id;
        self.next_id += 1;
        relay.set_nonblocking(true)?;
        self.poller.add(relay.as_fd(), libc::EPOLLIN | libc::EPOLLOUT | libc::EPOLLET, id)?;

        let inode = end.metadata()?.ino();
        let local = SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0);
        self.by_inode.insert(inode, id);
        self.sockets.insert(id, Socket { relay, inode, host, local, user_timeout: None, role: Role::Unused });
        Ok((id, end))
    }

    /// The socket of a process's descriptor, if it is a simulated one.
    pub(crate) fn find(&self, end: &File) -> io::Result<Option<SocketId>> {
        let metadata = end.metadata()?;
        if !metadata.file_type().is_socket() {
            return Ok(None);
        }
        Ok(self.by_inode.get(&metadata.ino()).copied())
    }

    fn socket(&mut self, id: SocketId) -> SocketResult<&mut Socket> {
        self.sockets.get_mut(&id).ok_or(libc::EBADF)
    }

    fn ephemeral_port(&mut self) -> u16 {
        self.next_port = self.next_port.checked_add(1).unwrap_or(FIRST_EPHEMERAL_PORT);
        self.next_port
    }

    /// The listener that a connection to this address of a host reaches.
    fn listener(&self, host: Host, address: SocketAddrV4) -> Option<SocketId> {
        let is_match = |socket: &Socket| {
            let ips = [socket.local.ip(), address.ip()];
            matches!(socket.role, Role::Listener(_))
                && (socket.host, socket.local.port()) == (host, address.port())
                && (ips[0] == ips[1] || ips.iter().any(|ip| ip.is_unspecified()))
        };
        self.sockets.iter().find(|(_, socket)| is_match(socket)).map(|(id, _)| *id)
    }

    pub(crate) fn bind(&mut self, id: SocketId, mut address: SocketAddrV4) -> SocketResult<()> {
        let own_host = self.socket(id)?.host;
        let host = if is_local(address) { own_host } else { *address.ip() };
        if host != own_host && own_host != TEST_HOST {
            return Err(libc::EADDRNOTAVAIL);
        }
        if address.port() == 0 {
            address.set_port(self.ephemeral_port());
        }
        if self.listener(host, address).is_some() {
            return Err(libc::EADDRINUSE);
        }
        let socket = self.socket(id)?;
        socket.host = host;
        socket.local = address;
        Ok(())
    }

    pub(crate) fn listen(&mut self, id: SocketId) -> SocketResult<()> {
        let socket = self.socket(id)?;
        if matches!(socket.role, Role::Unused) {
            socket.role = Role::Listener(VecDeque::new());
        }
        Ok(())
    }

    pub(crate) fn set_user_timeout(&mut self, id: SocketId, timeout: Duration) {
        if let Some(socket) = self.sockets.get_mut(&id) {
            socket.user_timeout = Some(timeout).filter(|timeout| !timeout.is_zero());
        }
    }

    pub(crate) fn local_address(&self, id: SocketId) -> SocketResult<SocketAddrV4> {
        self.sockets.get(&id).map(|socket| socket.local).ok_or(libc::EBADF)
    }

    pub(crate) fn peer_address(&self, id: SocketId) -> SocketResult<SocketAddrV4> {
        match self.sockets.get(&id) {
            Some(Socket { role: Role::Connection(connection), .. }) => Ok(connection.peer_address),
            _ => Err(libc::ENOTCONN),
        }
    }

    /// Connects at once, or fails at once.
    pub(crate) fn connect(&mut self, id: SocketId, address: SocketAddrV4) -> io::Result<SocketResult<()>> {
        let host = self.sockets[&id].host;
        let is_local = is_local(address);
        let peer_host = if is_local { host } else { *address.ip() };
        if self.cuts.contains_key(&path(host, peer_host)) {
            return Ok(Err(libc::EHOSTUNREACH));
        }
        let Some(listener) = self.listener(peer_host, address) else { return Ok(Err(libc::ECONNREFUSED)) };

        let local =
            SocketAddrV4::new(if is_local { Ipv4Addr::LOCALHOST } else { host }, self.ephemeral_port());
        let (peer, end) = self.create(peer_host)?;
        self.join(id, local, Connection::to(peer, address, peer_host));
        self.join(peer, address, Connection::to(id, local, host));
        if let Some(Socket { relay, role: Role::Listener(backlog), .. }) = self.sockets.get_mut(&listener) {
            backlog.push_back((peer, end));
            // The listener's buffer is full, or it was closed in this step.
            if relay.write_all(&[0]).is_err() {
                backlog.pop_back();
                return Ok(Err(libc::ECONNREFUSED));
            }
        }
        Ok(Ok(()))
    }

    fn join(&mut self, id: SocketId, local: SocketAddrV4, connection: Connection) {
        if let Some(socket) = self.sockets.get_mut(&id) {
            socket.local = local;
            socket.role = Role::Connection(connection);
        }
    }

    /// Takes a listener's oldest connection. `end` is the listener's descriptor.
    pub(crate) fn accept(
        &mut self,
        id: SocketId,
        mut end: &File,
    ) -> io::Result<SocketResult<(SocketId, File)>> {
        let Some(Socket { role: Role::Listener(backlog), .. }) = self.sockets.get_mut(&id) else {
            return Ok(Err(libc::EINVAL));
        };
        let Some(accepted) = backlog.pop_front() else { return Ok(Err(libc::EAGAIN)) };
        end.read_exact(&mut [0])?;
        Ok(Ok(accepted))
    }

    /// The time of the next arrival or timeout.
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        let arrivals = self.senders.iter().filter_map(|id| {
            let Socket { host, role: Role::Connection(connection), .. } = self.sockets.get(id)? else {
                return None;
            };
            let is_moving =
                !connection.is_blocked && !self.cuts.contains_key(&path(*host, connection.peer_host));
            let (arrival, _) = connection.packets.front()?;
            is_moving.then_some(*arrival)
        });
        arrivals.chain(self.timeouts().map(|(time, _)| time)).min()
    }

    /// When each end of a connection on a cut path gives up.
    fn timeouts(&self) -> impl Iterator<Item = (Time, SocketId)> {
        let sockets = (!self.cuts.is_empty()).then_some(&self.sockets).into_iter().flatten();
        sockets.filter_map(|(id, socket)| {
            let Role::Connection(connection) = &socket.role else { return None };
            Some((*self.cuts.get(&path(socket.host, connection.peer_host))? + socket.user_timeout?, *id))
        })
    }

    /// Collects what the processes have sent, and delivers what is due.
    pub(crate) fn advance(&mut self, now: Time) -> io::Result<()> {
        for id in self.poller.ready()? {
            self.collect(id, now)?;
        }
        for id in self.senders.clone() {
            self.deliver(id, now)?;
        }

        let expired = Vec::from_iter(self.timeouts().filter(|(time, _)| *time <= now));
        for (_, id) in expired {
            self.reset(id, now)?;
        }
        Ok(())
    }

    /// Reads a relay until it is empty, or its window is full.
    fn collect(&mut self, id: SocketId, now: Time) -> io::Result<()> {
        let Some(socket) = self.sockets.get_mut(&id) else { return Ok(()) };
        let Role::Connection(connection) = &mut socket.role else { return self.remove_if_closed(id) };
        let delay = self.delays.get(&path(socket.host, connection.peer_host)).copied().unwrap_or_default();

        while !connection.has_sent_end && connection.bytes_in_flight() < WINDOW_BYTES {
            let length = match socket.relay.read(&mut self.buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                // The process has closed its end without reading all of it.
                Err(error) if error.kind() == ErrorKind::ConnectionReset => 0,
                read => read?,
            };
            let latency = Duration::from_micros(self.random.between(MIN_LATENCY_US, MAX_LATENCY_US) as u64);
            connection.packets.push_back((now + latency + delay, self.buffer[..length].to_vec()));
            connection.has_sent_end = length == 0;
            self.senders.insert(id);
        }
        self.remove_if_closed(id)
    }

    /// Writes a connection's due packets to its peer.
    fn deliver(&mut self, id: SocketId, now: Time) -> io::Result<()> {
        while let Some((peer, packet)) = self.take_due_packet(id, now) {
            let written = match self.sockets.get_mut(&peer) {
                Some(peer) if packet.is_empty() => peer.relay.shutdown(Shutdown::Write).map(|()| 0),
                Some(peer) => peer.relay.write(&packet),
                None => Err(ErrorKind::BrokenPipe.into()),
            };
            let length = match written {
                Ok(length) => length,
                Err(error) if error.kind() == ErrorKind::WouldBlock => 0,
                Err(_) => return self.on_peer_closed(id, peer),
            };

            if let Some(Socket { role: Role::Connection(connection), .. }) = self.sockets.get_mut(&id) {
                connection.is_blocked = length < packet.len();
                if connection.is_blocked {
                    connection.packets.push_front((now, packet[length..].to_vec()));
                    return Ok(());
                }
            }
            // The window has room again.
            self.collect(id, now)?;
        }
        Ok(())
    }

    fn take_due_packet(&mut self, id: SocketId, now: Time) -> Option<(SocketId, Vec<u8>)> {
        let Socket { host, role: Role::Connection(connection), .. } = self.sockets.get_mut(&id)? else {
            return None;
        };
        if self.cuts.contains_key(&path(*host, connection.peer_host)) {
            return None;
        }
        let (_, packet) = connection.packets.pop_front_if(|(arrival, _)| *arrival <= now)?;
        if connection.packets.is_empty() {
            self.senders.remove(&id);
        }
        Some((connection.peer, packet))
    }

    /// Makes a sender's writes fail, because its peer is closed. It still receives what the peer has sent.
    fn on_peer_closed(&mut self, id: SocketId, peer: SocketId) -> io::Result<()> {
        let has_peer = self.sockets.contains_key(&peer);
        if let Some(Socket { relay, role: Role::Connection(connection), .. }) = self.sockets.get_mut(&id) {
            relay.shutdown(if has_peer { Shutdown::Read } else { Shutdown::Both })?;
            connection.packets.clear();
            connection.has_sent_end = true;
            self.senders.remove(&id);
        }
        self.remove_if_closed(id)
    }

    /// Breaks one end of a connection. Its unsent data is lost, and its peer learns of that once the path works.
    fn reset(&mut self, id: SocketId, now: Time) -> io::Result<()> {
        if let Some(Socket { relay, user_timeout, role: Role::Connection(connection), .. }) =
            self.sockets.get_mut(&id)
        {
            relay.shutdown(Shutdown::Both)?;
            *user_timeout = None;
            connection.packets = [(now, Vec::new())].into();
            connection.has_sent_end = true;
            self.senders.insert(id);
        }
        Ok(())
    }

    /// Removes a socket that has nothing in flight, once its process can neither read nor write.
    fn remove_if_closed(&mut self, id: SocketId) -> io::Result<()> {
        let Some(socket) = self.sockets.get(&id) else { return Ok(()) };
        // Without requested events, only a hang-up is reported.
        if !self.senders.contains(&id) && has_events(socket.relay.as_fd(), 0)? {
            self.by_inode.remove(&socket.inode);
            self.sockets.remove(&id);
        }
        Ok(())
    }
}

impl Connection {
    fn to(peer: SocketId, peer_address: SocketAddrV4, peer_host: Host) -> Self {
        Self {
            peer,
            peer_address,
            peer_host,
            packets: VecDeque::new(),
            has_sent_end: false,
            is_blocked: false,
        }
    }

    fn bytes_in_flight(&self) -> usize {
        self.packets.iter().map(|(_, packet)| packet.len()).sum()
    }
}
