//! Networking between ensemble members, on the quorum port (`link`) and the election port (`elections`).
//!
//! Each connection has its own blocking threads. Incoming data reaches the event loop as [`Event`]s, in order
//! and through a bounded queue, so a sender that outpaces the event loop is backpressured.

mod auth;
mod elections;
mod identity;
mod link;
mod ports;
mod stream;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::io;
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::time::{Duration, Instant};

use mio::{Registry, Waker};
use streamkeeper_diagnostics::warn;

use self::elections::ElectionConnections;
pub(super) use self::link::LogFiles;
use self::link::{Link, Outgoing};
use self::ports::Port;
pub(super) use self::ports::Ports;
use self::stream::Stream;
use super::ServerError;
use super::replica::NetworkAction;
use crate::config::{DynamicFiles, QuorumSasl};
use crate::ensemble::{Address, Configuration, Event, LinkId, Members, ServerId};
use crate::member_status::LinkTraffic;
use crate::tls::peers::PeerTls;

/// Capacity of the event loop's queue. Each event may hold a run of transactions.
const EVENT_QUEUE_CAPACITY: usize = 64;
/// Maximum number of incoming connections per port that are still in their handshake. A small limit suffices,
/// because an ensemble has few members and each identifies itself immediately.
const MAX_PENDING_HANDSHAKES: usize = 64;

/// A connection attempt that gets no response for this long is restarted. TCP's own retransmissions back off,
/// and would notice a recovered network late.
const CONNECT_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How long an observer waits for a follower's response before it tries another one.
const RELAY_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The options of a member's connections to other members.
#[derive(Debug, Clone)]
pub(super) struct NetworkOptions {
    pub(super) id: ServerId,
    pub(super) members: Members,
    /// The membership that was proposed but not committed when the server stopped.
    pub(super) proposed: Option<Members>,
    /// The files that persist membership changes.
    pub(super) files: Option<DynamicFiles>,
    /// The port on which followers accept observers, if any (`observerMasterPort`).
    pub(super) observer_port: Option<u16>,
    /// Whether to listen on all of the machine's addresses (`quorumListenOnAllIPs`).
    pub(super) listen_on_all: bool,
    /// Whether servers may have several addresses (`multiAddress.enabled`).
    pub(super) multi_address: bool,
    pub(super) security: Security,
    /// The maximum number of attempts to bind an address that is not available yet. 0 is unlimited.
    pub(super) bind_tries: u32,
    /// The maximum numbers of concurrent snapshot syncs and diff syncs.
    pub(super) max_syncs: [usize; 2],
    /// The timeout for establishing a connection between a learner and the leader.
    pub(super) connect_timeout: Duration,
    /// Whether TTL nodes are distinguished from ephemerals, see [`Tree::new`](streamkeeper_keeper_database::tree::Tree::new).
    pub(super) extended_types: bool,
}

/// The TLS, SASL and timeout settings of connections to other servers.
#[derive(Debug, Clone)]
pub(super) struct Security {
    /// The TLS configuration, or `None` for plaintext.
    pub(super) tls: Option<Arc<PeerTls>>,
    /// The SASL settings, or `None` without authentication.
    pub(super) sasl: Option<Arc<QuorumSasl>>,
    /// The connect timeout of election connections.
    pub(super) election_connect_timeout: Duration,
    /// The time within which a server must identify itself on an election connection.
    pub(super) greeting_timeout: Duration,
    /// Whether election connections use TCP keep-alive.
    pub(super) keep_alive: bool,
}

/// Sends events to the event loop, and wakes it.
#[derive(Clone)]
pub(super) struct EventSender {
    sender: SyncSender<Event>,
    waker: Arc<Waker>,
}

impl EventSender {
    pub(super) fn new(waker: Arc<Waker>) -> (EventSender, Receiver<Event>) {
        let (sender, receiver) = sync_channel(EVENT_QUEUE_CAPACITY);
        (EventSender { sender, waker }, receiver)
    }

    /// Queues an event, and blocks while the queue is full. Call [`EventSender::wake`] afterwards.
    fn post(&self, event: Event) {
        if let Err(TrySendError::Full(event)) = self.sender.try_send(event) {
            self.wake();
            // This fails only if the event loop has stopped.
            let _ = self.sender.send(event);
        }
    }

    fn wake(&self) {
        if let Err(error) = self.waker.wake() {
            tracing::error!(%error, "cannot wake the event loop");
        }
    }

    fn send(&self, event: Event) {
        self.post(event);
        self.wake();
    }
}

/// All connections to other servers.
pub(super) struct Network {
    options: NetworkOptions,
    elections: ElectionConnections,
    links: Arc<Links>,
    ports: Ports,
    pending_handshakes: Arc<AtomicUsize>,
    /// The permits for snapshot syncs and diff syncs. Each sync in progress holds a clone.
    sync_permits: [Arc<()>; 2],
}

/// The open links to other servers, shared with the threads that establish them.
struct Links {
    next_link_id: AtomicU64,
    open: parking_lot::Mutex<HashMap<LinkId, Link>>,
    events: EventSender,
    log: Option<LogFiles>,
    security: Security,
    connect_timeout: Duration,
    extended_types: bool,
}

impl Network {
    /// Starts networking, and registers the listeners with the event loop under the tokens from `first_token`
    /// on.
    pub(super) fn start(
        options: NetworkOptions,
        mut ports: Ports,
        registry: Registry,
        first_token: usize,
        events: EventSender,
        log: Option<LogFiles>,
    ) -> Result<Network, ServerError> {
        if let Some((disk, dir)) = &ports.data {
            identity::write(&**disk, dir, options.id, &options.members)?;
        }

        ports
            .register(registry, first_token)
            .map_err(|source| ServerError::System { doing: "wait for other servers", source })?;

        let elections = ElectionConnections::new(
            options.id,
            options.multi_address,
            &merged_members(&options.members, options.proposed.as_ref()),
            options.security.clone(),
            events.clone(),
        );

        let links = Arc::new(Links {
            next_link_id: AtomicU64::new(1),
            open: Default::default(),
            events,
            log,
            security: options.security.clone(),
            connect_timeout: options.connect_timeout,
            extended_types: options.extended_types,
        });

        Ok(Network {
            options,
            elections,
            links,
            ports,
            pending_handshakes: Arc::default(),
            sync_permits: Default::default(),
        })
    }

    /// When [`Network::tick`] is due.
    pub(super) fn next_tick(&self) -> Option<Instant> {
        self.ports.next_tick()
    }

    /// Retries failed binds that are due.
    pub(super) fn tick(&mut self) {
        self.ports.tick();
    }

    /// Accepts the pending connections of the listener at index `listener`.
    pub(super) fn accept(&self, listener: usize) {
        let Some((listener, port)) = self.ports.get(listener) else { return };
        while let Ok((socket, peer)) = listener.accept() {
            if self.pending_handshakes.fetch_add(1, Ordering::Relaxed) >= MAX_PENDING_HANDSHAKES {
                warn!(Retry, %peer, "rejected a connection to a quorum or election port: too many handshakes are in progress");
                self.pending_handshakes.fetch_sub(1, Ordering::Relaxed);
                continue;
            }
            let elections = self.elections.clone();
            let links = self.links.clone();
            let pending_handshakes = self.pending_handshakes.clone();
            let spawned = spawn("keeper-arrival", move || {
                let socket = TcpStream::from(socket);
                let served = socket.set_nonblocking(false).and_then(|()| match port {
                    Port::Election => elections.handle_incoming(socket),
                    Port::Quorum => links.handle_incoming(socket, |_| None),
                    Port::Observer => links.handle_incoming(socket, |link| Some(Event::ForRelay(link))),
                });
                if let Err(error) = served {
                    tracing::info!(%peer, %error, "rejected a connection to a quorum or election port");
                }
                pending_handshakes.fetch_sub(1, Ordering::Relaxed);
            });
            if let Err(error) = spawned {
                warn!(Retry, %peer, %error, "cannot serve another server");
                self.pending_handshakes.fetch_sub(1, Ordering::Relaxed);
            }
        }
    }

    /// Executes a network action.
    pub(super) fn send(&mut self, action: NetworkAction) {
        match action {
            NetworkAction::Members(members) => self.set_members(&members),
            NetworkAction::Notify(to, notification) => self.elections.notify(to, &notification),
            NetworkAction::Dial(to) => {
                self.dial(to, self.links.connect_timeout, |address| address.quorum_port)
            }
            NetworkAction::DialRelay(to) => {
                let port = self.options.observer_port.unwrap_or_default();
                self.dial(to, self.links.connect_timeout.min(RELAY_CONNECT_TIMEOUT), move |_| port);
            }
            NetworkAction::HangUp(link) => {
                if let Some(link) = self.links.open.lock().remove(&link) {
                    link.send(Outgoing::HangUp);
                }
            }
            NetworkAction::Send(link, packet) => self.links.send(link, Outgoing::Packet(packet)),
            NetworkAction::Logged(link, after, up_to) => {
                self.synchronize(link, 1, |permit| Outgoing::Logged(after, up_to, permit));
            }
            NetworkAction::Snapshot(link, frozen, sessions) => {
                self.synchronize(link, 0, |permit| Outgoing::Snapshot(frozen, sessions, permit));
            }
        }
    }

    /// Queues a learner's snapshot (`kind` 0) or log range (`kind` 1). If too many such syncs are in
    /// progress, disconnects the learner instead, so that it retries.
    fn synchronize(&self, link: LinkId, kind: usize, outgoing: impl FnOnce(Arc<()>) -> Outgoing) {
        let permits = &self.sync_permits[kind];
        let max_syncs = self.options.max_syncs[kind];
        if Arc::strong_count(permits) > max_syncs {
            warn!(
                Retry,
                most = max_syncs,
                "rejected a learner: too many others are synchronizing (maxConcurrent…Syncs)"
            );
            if let Some(link) = self.links.open.lock().get(&link) {
                link.send(Outgoing::HangUp);
            }
            return;
        }
        self.links.send(link, outgoing(permits.clone()));
    }

    /// Persists a new membership, and updates the listeners and election addresses.
    fn set_members(&mut self, configuration: &Configuration) {
        let id = self.options.id;
        let current = &configuration.current;
        let next = configuration.next.as_ref();
        if let Some(files) = &self.options.files
            && let Err(error) = files.store(id, current, next)
        {
            tracing::error!(%error, "cannot store the ensemble's new membership; the next start uses the old one");
        }
        if let Some((disk, dir)) = &self.ports.data
            && let Err(error) = identity::write(&**disk, dir, id, current)
        {
            tracing::error!(%error, "cannot record which ensemble owns the data directory");
        }
        self.ports.apply_members(current);
        self.elections.set_members(&merged_members(current, next));
    }

    /// Connects to the leader or an observer master.
    fn dial(&self, to: ServerId, timeout: Duration, port: impl Fn(&Address) -> u16 + Send + 'static) {
        let addresses = self.elections.addresses(to).unwrap_or_default();
        let links = self.links.clone();
        let spawned = spawn("keeper-link-dial", move || {
            let opened = dial(&addresses, port, &links.security, timeout).and_then(|mut stream| {
                auth::authenticate_to_peer(
                    &mut stream,
                    first_host(&addresses),
                    links.security.sasl.as_deref(),
                )?;
                links.start_link(stream, |link| Some(Event::Dialled(to, Some(link))))
            });
            if let Err(error) = opened {
                tracing::info!(server = to, %error, "cannot connect to the leader or observer master");
                links.events.send(Event::Dialled(to, None));
            }
        });
        if let Err(error) = spawned {
            warn!(Retry, %error, "cannot connect to the leader or observer master");
            self.links.events.send(Event::Dialled(to, None));
        }
    }

    /// A link's traffic counters.
    pub(super) fn traffic(&self, link: LinkId) -> Option<Arc<LinkTraffic>> {
        self.links.open.lock().get(&link).map(|link| link.traffic().clone())
    }

    /// Removes a closed link.
    pub(super) fn on_link_closed(&self, link: LinkId) {
        self.links.open.lock().remove(&link);
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        self.elections.stop();
        for (_, link) in self.links.open.lock().drain() {
            link.send(Outgoing::HangUp);
        }
    }
}

impl Links {
    fn send(&self, link: LinkId, outgoing: Outgoing) {
        // Drop the item if the link is closed. The event loop has been or will be notified of the close.
        if let Some(link) = self.open.lock().get(&link) {
            link.send(outgoing);
        }
    }

    /// Handles an incoming connection from a learner.
    fn handle_incoming(&self, socket: TcpStream, first: impl Fn(LinkId) -> Option<Event>) -> io::Result<()> {
        let mut stream = Stream::from_accepted(socket, self.security.tls.as_deref(), self.connect_timeout)?;
        auth::authenticate_peer(&mut stream, self.security.sasl.as_deref())?;
        self.start_link(stream, first)
    }

    fn start_link(&self, stream: Stream, first: impl Fn(LinkId) -> Option<Event>) -> io::Result<()> {
        let id = self.next_link_id.fetch_add(1, Ordering::Relaxed);
        // Hold the lock until the link is inserted, so that a response to its first packet finds it.
        let mut open = self.open.lock();
        open.insert(
            id,
            Link::start(id, stream, first(id), &self.events, self.log.clone(), self.extended_types)?,
        );
        Ok(())
    }
}

/// The union of the current and the proposed members.
fn merged_members(current: &Members, next: Option<&Members>) -> Members {
    let mut merged_members = current.clone();
    for (id, member) in next.into_iter().flat_map(Members::iter) {
        if merged_members.get(id).is_none() {
            merged_members.insert(id, member.clone());
        }
    }
    merged_members
}

/// The host of a member's first address, which its Kerberos principal must name.
fn first_host(addresses: &[Address]) -> &str {
    addresses.first().map_or("", |address| &address.host)
}

/// Connects to the first of a server's addresses that responds before the timeout.
fn dial(
    addresses: &[Address],
    port: impl Fn(&Address) -> u16,
    security: &Security,
    timeout: Duration,
) -> io::Result<Stream> {
    let deadline = Instant::now() + timeout;
    loop {
        let mut failure = io::Error::other("the server has no address");
        let mut has_timed_out = false;
        for address in addresses {
            // Resolve on every attempt, because the server's address may have changed.
            let resolved = match (&*address.host, port(address)).to_socket_addrs() {
                Ok(resolved) => resolved,
                Err(error) => {
                    failure = error;
                    continue;
                }
            };
            for socket_address in resolved {
                let remaining = deadline.saturating_duration_since(Instant::now());
                let attempt = remaining.clamp(Duration::from_millis(1), CONNECT_RETRY_INTERVAL);
                let opened = TcpStream::connect_timeout(&socket_address, attempt).and_then(|socket| {
                    Stream::from_dialled(socket, &address.host, security.tls.as_deref(), timeout)
                });
                match opened {
                    Ok(stream) => return Ok(stream),
                    Err(error) => {
                        has_timed_out |= error.kind() == io::ErrorKind::TimedOut;
                        failure = error;
                    }
                }
            }
        }
        if !has_timed_out || Instant::now() >= deadline {
            return Err(failure);
        }
    }
}

fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    std::thread::Builder::new().name(name.into()).spawn(work).map(drop)
}
