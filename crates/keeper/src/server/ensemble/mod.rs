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

use self::elections::ElectionConnections;
pub(super) use self::link::LogFiles;
use self::link::{Link, Outgoing};
use self::ports::Port;
pub(super) use self::ports::Ports;
use self::stream::Stream;
use super::ServerError;
use super::replica::NetworkAction;
use crate::config::{DynamicFiles, QuorumSasl};
use crate::core::LinkTraffic;
use crate::ensemble::{Address, Configuration, Event, LinkId, Members, ServerId};
use crate::tls::peers::PeerTls;

/// Capacity of the event loop's queue. Each event may hold a run of transactions.
const MAX_EVENTS: usize = 64;
/// Maximum number of incoming connections per port that are still in their handshake. Members are few, and
/// identify themselves immediately.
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
    /// The members that were proposed in place of these when the server stopped.
    pub(super) proposed: Option<Members>,
    /// Where other members are stored.
    pub(super) files: Option<DynamicFiles>,
    /// On which port followers take observers, if they do (`observerMasterPort`).
    pub(super) observer_port: Option<u16>,
    /// Whether to listen on all of the machine's addresses (`quorumListenOnAllIPs`).
    pub(super) listen_on_all: bool,
    /// Whether servers may have several addresses (`multiAddress.enabled`).
    pub(super) multi_address: bool,
    pub(super) security: Security,
    /// How often an election port is tried whose address is not there yet; 0: until it is.
    pub(super) bind_tries: u32,
    /// How many learners get a snapshot at once, and how many transactions from the log.
    pub(super) max_syncs: [usize; 2],
    /// How long a leader has to answer a connection.
    pub(super) patience: Duration,
    /// Whether TTL nodes are told from ephemerals, see [`Tree::new`](crate::tree::Tree::new).
    pub(super) extended_types: bool,
}

/// The TLS, SASL and timeout settings of connections to other servers.
#[derive(Debug, Clone)]
pub(super) struct Security {
    /// `None`: nothing is encrypted.
    pub(super) tls: Option<Arc<PeerTls>>,
    /// `None`: nobody proves who it is.
    pub(super) sasl: Option<Arc<QuorumSasl>>,
    /// How long a connection for elections may take to come to be.
    pub(super) connect_time: Duration,
    /// How long a server that has connected for elections has to say who it is.
    pub(super) greeting_time: Duration,
    /// Whether connections for elections have TCP keep-alive.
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
        let (sender, receiver) = sync_channel(MAX_EVENTS);
        (EventSender { sender, waker }, receiver)
    }

    /// Hands over an event, of which the event loop learns at the next [`EventSender::wake`] at the latest.
    fn post(&self, event: Event) {
        if let Err(TrySendError::Full(event)) = self.sender.try_send(event) {
            self.wake();
            // An event loop that has ended takes no more, and needs none.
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
    arriving: Arc<AtomicUsize>,
    /// Held by each learner that gets a snapshot, or transactions from the log.
    syncs: [Arc<()>; 2],
}

/// The links, which are opened by threads.
struct Links {
    next: AtomicU64,
    open: std::sync::Mutex<HashMap<LinkId, Link>>,
    events: EventSender,
    log: Option<LogFiles>,
    security: Security,
    patience: Duration,
    extended_types: bool,
}

impl Network {
    /// Begins to talk to the others. The event loop hears of who comes by the tokens from `first_token` on.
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
            &all(&options.members, options.proposed.as_ref()),
            options.security.clone(),
            events.clone(),
        );
        let links = Arc::new(Links {
            next: AtomicU64::new(1),
            open: Default::default(),
            events,
            log,
            security: options.security.clone(),
            patience: options.patience,
            extended_types: options.extended_types,
        });
        Ok(Network { options, elections, links, ports, arriving: Arc::default(), syncs: Default::default() })
    }

    /// When [`Network::tick`] is due.
    pub(super) fn next_tick(&self) -> Option<Instant> {
        self.ports.next_tick()
    }

    /// Time has passed.
    pub(super) fn tick(&mut self) {
        self.ports.tick();
    }

    /// Others have come to a port: the one at this place among the listeners.
    pub(super) fn accept(&self, listener: usize) {
        let Some((listener, port)) = self.ports.get(listener) else { return };
        while let Ok((socket, peer)) = listener.accept() {
            if self.arriving.fetch_add(1, Ordering::Relaxed) >= MAX_PENDING_HANDSHAKES {
                tracing::warn!(%peer, "rejected a connection to a quorum or election port: too many handshakes are in progress");
                self.arriving.fetch_sub(1, Ordering::Relaxed);
                continue;
            }
            let (elections, links, arriving) =
                (self.elections.clone(), self.links.clone(), self.arriving.clone());
            let spawned = spawn("keeper-arrival", move || {
                let socket = TcpStream::from(socket);
                let served = socket.set_nonblocking(false).and_then(|()| match port {
                    Port::Election => elections.accepted(socket),
                    Port::Quorum => links.accepted(socket, |_| None),
                    Port::Observer => links.accepted(socket, |link| Some(Event::ForRelay(link))),
                });
                if let Err(error) = served {
                    tracing::info!(%peer, %error, "rejected a connection to a quorum or election port");
                }
                arriving.fetch_sub(1, Ordering::Relaxed);
            });
            if let Err(error) = spawned {
                tracing::warn!(%peer, %error, "cannot serve another server");
                self.arriving.fetch_sub(1, Ordering::Relaxed);
            }
        }
    }

    /// Sends what is for others.
    pub(super) fn send(&mut self, out: NetworkAction) {
        match out {
            NetworkAction::Members(members) => self.set_members(&members),
            NetworkAction::Notify(to, notification) => self.elections.notify(to, &notification),
            NetworkAction::Dial(to) => self.dial(to, self.links.patience, |address| address.quorum_port),
            NetworkAction::DialRelay(to) => {
                let port = self.options.observer_port.unwrap_or_default();
                self.dial(to, self.links.patience.min(RELAY_CONNECT_TIMEOUT), move |_| port);
            }
            NetworkAction::HangUp(link) => {
                if let Some(link) = self.links.open().remove(&link) {
                    link.send(Outgoing::HangUp);
                }
            }
            NetworkAction::Send(link, packet) => self.links.send(link, Outgoing::Packet(packet)),
            NetworkAction::Logged(link, after, up_to) => {
                self.synchronize(link, 1, |turn| Outgoing::Logged(after, up_to, turn));
            }
            NetworkAction::Snapshot(link, frozen, sessions) => {
                self.synchronize(link, 0, |turn| Outgoing::Snapshot(frozen, sessions, turn));
            }
        }
    }

    /// Sends a learner what it lacks, unless that is being done for too many. It comes again then.
    fn synchronize(&self, link: LinkId, kind: usize, outgoing: impl FnOnce(Arc<()>) -> Outgoing) {
        let (turns, most) = (&self.syncs[kind], self.options.max_syncs[kind]);
        if Arc::strong_count(turns) > most {
            tracing::warn!(
                most,
                "rejected a learner: too many others are synchronizing (maxConcurrent…Syncs)"
            );
            if let Some(link) = self.links.open().get(&link) {
                link.send(Outgoing::HangUp);
            }
            return;
        }
        self.links.send(link, outgoing(turns.clone()));
    }

    /// Stores who the servers are, and reaches them all from now on.
    fn set_members(&mut self, configuration: &Configuration) {
        let (id, current, next) = (self.options.id, &configuration.current, configuration.next.as_ref());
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
        self.ports.follow(current);
        self.elections.set_members(&all(current, next));
    }

    /// Connects to a server from which this one is to learn.
    fn dial(&self, to: ServerId, time: Duration, port: impl Fn(&Address) -> u16 + Send + 'static) {
        let addresses = self.elections.addresses(to).unwrap_or_default();
        let links = self.links.clone();
        let spawned = spawn("keeper-link-dial", move || {
            let opened = dial(&addresses, port, &links.security, time).and_then(|mut stream| {
                auth::prove(&mut stream, links.security.sasl.as_deref())?;
                links.begin(stream, |link| Some(Event::Dialled(to, Some(link))))
            });
            if let Err(error) = opened {
                tracing::info!(server = to, %error, "cannot connect to the leader or observer master");
                links.events.send(Event::Dialled(to, None));
            }
        });
        if let Err(error) = spawned {
            tracing::warn!(%error, "cannot connect to the leader or observer master");
            self.links.events.send(Event::Dialled(to, None));
        }
    }

    /// What goes over a link.
    pub(super) fn traffic(&self, link: LinkId) -> Option<Arc<LinkTraffic>> {
        self.links.open().get(&link).map(|link| link.traffic().clone())
    }

    /// A link is gone.
    pub(super) fn closed(&self, link: LinkId) {
        self.links.open().remove(&link);
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        self.elections.stop();
        for (_, link) in self.links.open().drain() {
            link.send(Outgoing::HangUp);
        }
    }
}

impl Links {
    fn open(&self) -> std::sync::MutexGuard<'_, HashMap<LinkId, Link>> {
        self.open.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    fn send(&self, link: LinkId, outgoing: Outgoing) {
        // One that is gone was told of, or will be.
        if let Some(link) = self.open().get(&link) {
            link.send(outgoing);
        }
    }

    /// Another server has come to learn.
    fn accepted(&self, socket: TcpStream, first: impl Fn(LinkId) -> Option<Event>) -> io::Result<()> {
        let mut stream = Stream::accepted(socket, self.security.tls.as_deref(), self.patience)?;
        auth::demand(&mut stream, self.security.sasl.as_deref())?;
        self.begin(stream, first)
    }

    fn begin(&self, stream: Stream, first: impl Fn(LinkId) -> Option<Event>) -> io::Result<()> {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        // Held until the link is there: nothing that comes over it is answered before.
        let mut open = self.open();
        open.insert(
            id,
            Link::start(id, stream, first(id), &self.events, self.log.clone(), self.extended_types)?,
        );
        Ok(())
    }
}

/// The servers, and those who are to come.
fn all(current: &Members, next: Option<&Members>) -> Members {
    let mut all = current.clone();
    for (id, member) in next.into_iter().flat_map(Members::iter) {
        if all.get(id).is_none() {
            all.insert(id, member.clone());
        }
    }
    all
}

/// Connects to the first of a server's addresses that answers within this time.
fn dial(
    addresses: &[Address],
    port: impl Fn(&Address) -> u16,
    security: &Security,
    time: Duration,
) -> io::Result<Stream> {
    let end = Instant::now() + time;
    loop {
        let (mut failure, mut is_silent) = (io::Error::other("the server has no address"), false);
        for address in addresses {
            // Looked up anew each time: a server may have moved.
            let resolved = match (&*address.host, port(address)).to_socket_addrs() {
                Ok(resolved) => resolved,
                Err(error) => {
                    failure = error;
                    continue;
                }
            };
            for socket_address in resolved {
                let left = end.saturating_duration_since(Instant::now());
                let attempt = left.clamp(Duration::from_millis(1), CONNECT_RETRY_INTERVAL);
                let opened = TcpStream::connect_timeout(&socket_address, attempt)
                    .and_then(|socket| Stream::dialled(socket, &address.host, security.tls.as_deref(), time));
                match opened {
                    Ok(stream) => return Ok(stream),
                    Err(error) => {
                        is_silent |= error.kind() == io::ErrorKind::TimedOut;
                        failure = error;
                    }
                }
            }
        }
        if !is_silent || Instant::now() >= end {
            return Err(failure);
        }
    }
}

fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    std::thread::Builder::new().name(name.into()).spawn(work).map(drop)
}
