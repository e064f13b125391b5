//! The event loop that runs the core and all client sockets.
//!
//! Each iteration reads input, runs the core on it, submits its transactions to the log, and sends its
//! responses. Sockets are edge-triggered: a socket is read until it is drained or, for fairness, for a few
//! buffers and then again in the next iteration. A throttled client (see [`Core::throttled`]) is not read
//! from until its responses are sent. `clients` handles the client sockets.

mod clients;

use std::collections::{BTreeMap, HashMap};
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use mio::net::TcpListener;
use mio::{Interest, Poll, Token, Waker};
use streamkeeper_diagnostics::{Limit, warn};
use streamkeeper_keeper_database::storage::StorageError;
use streamkeeper_keeper_database::tree::Tree;

use super::any_log::AnyLog;
use super::deadlines::Deadlines;
use super::durability::DurableLog;
use super::ensemble::{EventSender, Network, Ports};
use super::listen::{listen, rebind};
use super::replica::{Log, NetworkAction, Replica};
use super::sockets::Socket;
use super::{Command, EnsembleOptions, ServerError, ServerOptions};
use crate::config::ListenAddress;
use crate::core::{Core, Now, Phase};
use crate::ensemble::{Event, Members, Peer};
use crate::four_letter::ServerInfo;
use crate::watch::ConnectionId;

const LISTENER: Token = Token(0);
const SECURE_LISTENER: Token = Token(1);
const WAKER: Token = Token(2);
/// The first token of the listeners for other servers: an election port and a quorum port for each of this
/// server's addresses.
const FIRST_MEMBER_TOKEN: usize = 3;
/// The first token of the client sockets.
const FIRST_SOCKET_TOKEN: usize = 256;
/// Size of the read buffer, in bytes.
const READ_BUFFER_BYTES: usize = 64 * 1024;
/// Maximum time for which the loop waits before it checks the clock.
const MAX_POLL_WAIT_MS: i64 = 60_000;
/// Maximum number of socket readiness events per iteration.
const MAX_EVENTS_PER_ITERATION: usize = 1024;

/// The event loop that owns the core, the listeners and all client sockets.
pub(super) struct EventLoop {
    poll: Poll,
    waker: Arc<Waker>,
    listener: Option<TcpListener>,
    secure_listener: Option<TcpListener>,
    commands: Receiver<Command>,
    sockets: Vec<Option<Socket>>,
    free_slots: Vec<usize>,
    /// Each connection's index in `sockets`.
    slots: HashMap<ConnectionId, usize>,
    connections_per_address: HashMap<IpAddr, usize>,
    /// The connection counts of `listener` and `secure_listener`.
    connections_per_listener: [usize; 2],
    /// Sockets that may have unread data, and are read in the next iteration without an event.
    pending_reads: Vec<usize>,
    deadlines: Deadlines,
    /// When to retry a failed `accept`.
    accept_retry_at: Option<Instant>,
    replica: Replica<AnyLog>,
    /// The connections to other servers and their event queue, in an ensemble.
    network: Option<(Network, Receiver<Event>)>,
    options: ServerOptions,
    info: ServerInfo,
    started: Instant,
    buffer: Box<[u8]>,
    /// A buffer for decrypted TLS input.
    plaintext: Vec<u8>,
    stopping: bool,
}

impl EventLoop {
    pub(super) fn new(options: ServerOptions, commands: Receiver<Command>) -> Result<Self, ServerError> {
        let system_error = |doing| move |source| ServerError::System { doing, source };
        let poll = Poll::new().map_err(system_error("create an event queue"))?;
        let waker = Arc::new(Waker::new(poll.registry(), WAKER).map_err(system_error("create a waker"))?);

        let mut listener = listen(&options.client_addresses, options.listen_backlog)?;
        let mut secure_listener = listen(&options.secure_client_addresses, options.listen_backlog)?;
        for (listener, token) in [(&mut listener, LISTENER), (&mut secure_listener, SECURE_LISTENER)] {
            if let Some(bound) = listener {
                poll.registry()
                    .register(bound, token, Interest::READABLE)
                    .map_err(system_error("wait for clients"))?;
            }
        }
        let port = |listener: &Option<TcpListener>| {
            listener
                .as_ref()
                .and_then(|listener| listener.local_addr().ok())
                .map_or(-1, |address| address.port().into())
        };

        // Open the ensemble's ports first, to report a misconfiguration before anything is written.
        let ports = options
            .ensemble
            .as_ref()
            .map(|ensemble| Ports::open(&ensemble.network, options.storage.as_ref()));
        let ports = ports.transpose()?;

        let (log, recovered, stored) = match options.storage.clone() {
            None => (AnyLog::Memory(None), None, None),
            Some(storage) => {
                let (durable_log, recovered) = DurableLog::start(storage, waker.clone())?;
                let stored = options
                    .ensemble
                    .as_ref()
                    .map(|_| durable_log.read_stored_state(&recovered))
                    .transpose()?;
                (AnyLog::Disk(Box::new(durable_log)), Some(recovered), stored)
            }
        };
        let mut log = log;

        let files = log.durable_log().map(|durable_log| durable_log.files());
        let info = ServerInfo {
            client_port: port(&listener),
            secure_client_port: port(&secure_listener),
            data_dir: files.as_ref().map(|files| files.dirs.snapshots.clone()),
            data_log_dir: files.as_ref().map(|files| files.dirs.logs.clone()),
            max_connections_per_address: options.max_connections_per_address,
            settings: options.settings.clone(),
            initial_configuration: options.initial_configuration.clone(),
        };

        let started = Instant::now();
        let now = now(started);
        let (tree, sessions, mismatches) = match recovered {
            None => (Tree::new(true), Default::default(), 0),
            Some(recovered) => (recovered.tree, recovered.sessions, recovered.digest_mismatches),
        };
        let mut core = Core::new(tree, sessions, options.core.clone(), now);
        core.counters_mut().digest_mismatches += mismatches as u64;
        if let Some(durable_log) = log.durable_log() {
            core.counters_mut().figures.storage = durable_log.metrics();
        }

        let mut peer = None;
        let mut network = None;
        let mut oracle = None;
        if let (Some(ensemble), Some(ports)) = (&options.ensemble, ports) {
            let EnsembleOptions { network: network_options, settings, oracle: oracle_path, .. } =
                ensemble.clone();
            oracle = oracle_path;
            let own_peer = Peer::new(
                network_options.id,
                network_options.members.clone(),
                settings,
                stored.unwrap_or_default(),
            );
            peer = Some(match network_options.proposed.clone() {
                Some(proposed) => own_peer.with_proposed_members(proposed),
                None => own_peer,
            });
            let (events, events_in) = EventSender::new(waker.clone());
            let registry = poll.registry().try_clone().map_err(system_error("wait for other servers"))?;
            let started =
                Network::start(network_options, ports, registry, FIRST_MEMBER_TOKEN, events, files)?;
            network = Some((started, events_in));
        }

        Ok(EventLoop {
            poll,
            waker,
            listener,
            secure_listener,
            commands,
            sockets: Vec::new(),
            free_slots: Vec::new(),
            slots: HashMap::new(),
            connections_per_address: HashMap::new(),
            connections_per_listener: [0; 2],
            pending_reads: Vec::new(),
            deadlines: Deadlines::new(options.sessionless_timeout),
            accept_retry_at: None,
            replica: Replica::new(core, log, peer, oracle),
            network,
            options,
            info,
            started,
            buffer: vec![0; READ_BUFFER_BYTES].into(),
            plaintext: Vec::new(),
            stopping: false,
        })
    }

    pub(super) fn waker(&self) -> Arc<Waker> {
        self.waker.clone()
    }

    pub(super) fn client_address(&self) -> Option<SocketAddr> {
        self.listener.as_ref().and_then(|listener| listener.local_addr().ok())
    }

    pub(super) fn secure_client_address(&self) -> Option<SocketAddr> {
        self.secure_listener.as_ref().and_then(|listener| listener.local_addr().ok())
    }

    pub(super) fn info(&self) -> &ServerInfo {
        &self.info
    }

    pub(super) fn run(mut self) -> Result<(), ServerError> {
        let mut events = mio::Events::with_capacity(MAX_EVENTS_PER_ITERATION);
        self.replica.set_now(now(self.started).monotonic_ms);
        self.replica.handle_event(Event::Start)?;
        self.publish_status();

        while !self.stopping {
            let timeout = self.poll_timeout();
            match self.poll.poll(&mut events, Some(timeout)) {
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                result => {
                    result.map_err(|source| ServerError::System { doing: "wait for events", source })?
                }
            }

            let now = now(self.started);
            self.replica.core.set_now(now);
            self.replica.set_now(now.monotonic_ms);

            for event in &events {
                match event.token() {
                    LISTENER => self.accept(false),
                    SECURE_LISTENER => self.accept(true),
                    WAKER => {
                        self.process_commands()?;
                        self.process_outcomes()?;
                        self.process_events()?;
                    }
                    Token(token) if token < FIRST_SOCKET_TOKEN => {
                        if let Some((network, _)) = &self.network {
                            network.accept(token - FIRST_MEMBER_TOKEN);
                        }
                    }
                    Token(token) => {
                        let slot = token - FIRST_SOCKET_TOKEN;
                        if event.is_readable() {
                            self.read(slot, event.is_read_closed());
                        }
                        if event.is_writable() {
                            self.flush(slot);
                        }
                    }
                }
            }

            for slot in std::mem::take(&mut self.pending_reads) {
                if let Some(socket) = self.sockets.get_mut(slot).and_then(Option::as_mut) {
                    socket.is_read_scheduled = false;
                    self.read(slot, true);
                }
            }

            self.handle_deadlines();
            if let Some((network, _)) = &mut self.network {
                network.tick();
            }
            self.replica.tick()?;
            self.publish_status();

            if let Some(durable_log) = self.replica.log.durable_log() {
                let has_free_space = durable_log.tick(&self.replica.core);
                let purged_zxid = durable_log.take_purged_zxid();
                if has_free_space {
                    self.replica.on_space_available()?;
                }
                if let Some(zxid) = purged_zxid {
                    self.replica.handle_event(Event::Forgotten(zxid))?;
                }
            }

            self.replica.propose()?;
            if let AnyLog::Memory(Some(_)) = self.replica.log {
                self.process_outcomes()?;
            }
            self.send_to_members();
            self.flush_all();
        }
        Ok(())
    }

    fn poll_timeout(&mut self) -> Duration {
        if !self.pending_reads.is_empty() || self.replica.core.has_dirty() {
            return Duration::ZERO;
        }
        let due_ms = self.replica.next_tick_ms().saturating_sub(self.started.elapsed().as_millis() as i64);
        let core_timeout = Duration::from_millis(due_ms.clamp(0, MAX_POLL_WAIT_MS) as u64);
        let storage_deadline = self.replica.log.durable_log().and_then(|durable_log| durable_log.next_tick());
        let network_deadline = self.network.as_ref().and_then(|(network, _)| network.next_tick());
        let other_deadlines =
            [storage_deadline, network_deadline, self.deadlines.next_deadline(), self.accept_retry_at];
        let due = other_deadlines.into_iter().flatten().min();
        due.map_or(core_timeout, |due| core_timeout.min(due.saturating_duration_since(Instant::now())))
    }

    /// Closes connections that have timed out, and retries a failed `accept`.
    fn handle_deadlines(&mut self) {
        let now = Instant::now();
        while let Some(id) = self.deadlines.next_sessionless(now) {
            if self.replica.core.connection(id).is_some_and(|connection| connection.phase == Phase::New) {
                self.replica.core.count_sessionless();
                self.replica.core.close(id);
            }
        }
        while let Some(id) = self.deadlines.next_closing(now) {
            if let Some(slot) = self.slots.get(&id) {
                self.remove(*slot);
            }
        }
        if self.accept_retry_at.is_some_and(|due| due <= now) {
            self.accept_retry_at = None;
            self.accept(false);
            self.accept(true);
        }
    }

    fn process_commands(&mut self) -> Result<(), ServerError> {
        while let Ok(command) = self.commands.try_recv() {
            match command {
                Command::Query(query) => query(&mut self.replica.core),
                Command::Restore(tree, sessions, result_sender) => {
                    let restored = self.restore(*tree, sessions);
                    // Ignore a send error: the requesting thread may have exited.
                    let _ = result_sender.send(restored);
                }
                Command::Connect(stream) => self.register_in_process_client(stream),
                Command::Stop => self.stopping = true,
            }
        }
        Ok(())
    }

    fn restore(&mut self, mut tree: Tree, sessions: BTreeMap<i64, i32>) -> Result<i64, StorageError> {
        if self.network.is_some() {
            return Err(StorageError::Io {
                action: "replace the znodes in",
                path: self.info.data_dir.clone().unwrap_or_default(),
                source: std::io::Error::other(
                    "this server is a member of an ensemble, and would diverge from the other members",
                ),
            });
        }
        let zxid = self.replica.core.last_proposed_zxid() + 1;
        tree.set_last_zxid(zxid);
        self.replica.log.install(&tree, &sessions)?;
        warn!(
            Limit(Limit::KeeperRestore),
            zxid = format_args!("0x{zxid:x}"),
            znodes = tree.len(),
            "replaced all data with a snapshot"
        );
        self.replica.core.replace(tree, sessions);
        Ok(zxid)
    }

    /// Passes the results of log writes to the replica.
    fn process_outcomes(&mut self) -> Result<(), ServerError> {
        while let Some(outcome) = self.replica.log.poll_outcome()? {
            self.replica.on_log_outcome(outcome)?;
        }
        Ok(())
    }

    /// Processes the events from other servers.
    fn process_events(&mut self) -> Result<(), ServerError> {
        let Some((network, events)) = &self.network else { return Ok(()) };
        while let Ok(event) = events.try_recv() {
            if let Event::Closed(link) = event {
                network.on_link_closed(link);
            }
            self.replica.handle_event(event)?;
        }
        Ok(())
    }

    /// Publishes this server's ensemble status to the core.
    fn publish_status(&mut self) {
        if let (Some((network, _)), Some(ensemble)) = (&self.network, &self.options.ensemble) {
            self.replica.publish_status(&ensemble.settings, |link| network.traffic(link));
        }
    }

    fn send_to_members(&mut self) {
        for action in self.replica.take_network_actions() {
            if let NetworkAction::Members(members) = &action {
                self.rebind_client_ports(&members.current);
            }
            if let Some((network, _)) = &mut self.network {
                network.send(action);
            }
        }
    }

    /// Rebinds the client ports if this server's `server.N` line has changed them.
    fn rebind_client_ports(&mut self, members: &Members) {
        let Some(ensemble) = &mut self.options.ensemble else { return };
        let Some(own_member) = members.get(ensemble.network.id) else { return };
        let listeners = [(&mut self.listener, LISTENER), (&mut self.secure_listener, SECURE_LISTENER)];
        for ((listener, token), (now, bound_address)) in
            listeners.into_iter().zip(own_member.client.iter().zip(&mut ensemble.clients))
        {
            let Some(now) =
                now.as_deref().map(ListenAddress::parse).filter(|now| Some(now) != bound_address.as_ref())
            else {
                continue;
            };
            match rebind(listener, &now, self.options.listen_backlog, self.poll.registry(), token) {
                Ok(()) => tracing::info!(?now, "listening for clients on a new address"),
                Err(error) => {
                    tracing::error!(%error, "this server's line in the configuration has changed, but it cannot listen for \
                     clients on the new address")
                }
            }
            *bound_address = Some(now);
        }

        let port = |listener: &Option<TcpListener>| {
            listener.as_ref()?.local_addr().ok().map(|address| address.port().into())
        };
        self.info.client_port = port(&self.listener).unwrap_or(-1);
        self.info.secure_client_port = port(&self.secure_listener).unwrap_or(-1);
    }
}

fn now(started: Instant) -> Now {
    let wall_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as i64);
    Now { monotonic_ms: started.elapsed().as_millis() as i64, wall_ms }
}
