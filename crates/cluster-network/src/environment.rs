//! A process's endpoint of the data exchange: its listening port, and its links to other processes.
//!
//! The channels between two processes are divided into *lanes* by their consumers, and each lane has its own link. A
//! job with a high parallelism thus uses several threads to read, write and encrypt.
//!
//! Invariants: there is at most one live link per peer and lane. Of two processes, the one with the smaller address
//! connects; the other process "dials back" (connects itself) only after a delay, in case its own port is
//! blocked. A peer is reported as unreachable before its channels fail, so that the restart can avoid it.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use streamkeeper_dataflow::transport::channel::Signal;
use streamkeeper_dataflow::transport::network::{ChannelId, FrameReceiver, FrameSender, Network};
use streamkeeper_diagnostics::warn;
use streamkeeper_tls::Settings as TlsSettings;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::handshake::{self, MAX_ADDRESS_BYTES, invalid_data};
use super::link::Link;
use super::tls::{InternalTls, server_name};
use super::{Counters, NetworkStats, connection};
use crate::table_socket::{self, TableSocket};
use crate::tls_mismatch;
use streamkeeper_cluster_common::Error;

/// Maximum number of connections that have not completed the handshake.
const MAX_HANDSHAKES: usize = 128;

/// Delay between connection attempts.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Normally the process with the smaller address connects. The other process waits this long before each of
/// its own attempts to connect.
const DIAL_BACK_DELAY: Duration = Duration::from_secs(2);

/// The interval and the timeout of the probes of an unreachable peer.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// The timeout of a probe that a caller has requested. It is shorter than the default restart delay, so that
/// a restart can use the result. If the peer was only slow, the next probe marks it as reachable again.
const QUICK_PROBE_TIMEOUT: Duration = Duration::from_millis(400);

/// An unreachable peer is no longer probed or reported after this time, because it has probably left the
/// cluster.
const UNREACHABLE_TTL: Duration = Duration::from_secs(3600);

/// Maximum number of peers that are reported as unreachable.
const MAX_UNREACHABLE_PEERS: usize = 1024;

/// The sender address in a probe's handshake.
const PROBE_SENDER: &str = "";

/// One thread carries the traffic of this many subtasks.
pub const SUBTASKS_PER_LANE: usize = 8;

/// Maximum number of connections between two processes.
const MAX_LANES: usize = 16;

fn lane_of(channel: ChannelId) -> u8 {
    (channel.consumer as usize / SUBTASKS_PER_LANE % MAX_LANES) as u8
}

/// A process's data exchange settings.
#[derive(Debug, Clone)]
pub struct NetworkSettings {
    /// The host to listen at: `taskmanager.bind-host`.
    pub bind_host: String,
    /// The port to listen at, 0 for any that is free: `taskmanager.data.port`.
    pub port: u16,
    /// The host name that this process advertises to its peers: `taskmanager.host`.
    pub host: String,
    /// How long to try to connect to another process, or to wait for it.
    pub connect_timeout: Duration,
    /// The TLS keys and certificates, or `None` to disable TLS.
    pub tls: Option<TlsSettings>,
}

/// This process's endpoint of the data exchange. Dropping it closes its connections.
pub struct NetworkEnvironment {
    shared: Arc<ExchangeState>,
    listener: AbortHandle,
}

struct ExchangeState {
    /// This process's advertised address.
    address: Arc<str>,
    links: Mutex<Links>,
    counters: Arc<Counters>,
    connect_timeout: Duration,
    tls: Option<InternalTls>,
    runtime: Handle,
    /// Handles connections from readers of materialized tables.
    table_reader_handler: OnceLock<TableReaderHandler>,
    monitor: OnceLock<Monitor>,
    /// The unreachable peers, each with the task that probes it.
    unreachable: Mutex<HashMap<Arc<str>, AbortHandle>>,
}

struct Monitor {
    heartbeat_timeout: Duration,
    on_unreachable: Box<dyn Fn(BTreeSet<String>) + Send + Sync>,
}

type TableReaderHandler = Box<dyn Fn(TableSocket) -> io::Result<()> + Send + Sync>;

#[derive(Default)]
struct Links {
    /// The links by peer and lane.
    by_peer: HashMap<(Arc<str>, u8), Arc<Link>>,
    /// Whether the [`NetworkEnvironment`] was dropped.
    are_closed: bool,
}

/// Both directions of a connection.
struct Stream {
    input: Box<dyn AsyncRead + Unpin + Send>,
    output: Box<dyn AsyncWrite + Unpin + Send>,
}

impl Stream {
    fn plain(stream: TcpStream) -> Self {
        let (input, output) = stream.into_split();
        Self { input: Box::new(input), output: Box::new(output) }
    }

    fn tls(stream: impl AsyncRead + AsyncWrite + Send + 'static) -> Self {
        let (input, output) = tokio::io::split(stream);
        Self { input: Box::new(input), output: Box::new(output) }
    }
}

impl NetworkEnvironment {
    /// Starts listening. The I/O tasks run on the caller's runtime.
    ///
    /// # Errors
    /// When the port is in use, or the TLS files are invalid.
    pub async fn start(settings: &NetworkSettings) -> Result<Self, Error> {
        let bind = (settings.bind_host.as_str(), settings.port);
        let listen_error = |source| Error::Listen { address: format!("{}:{}", bind.0, bind.1), source };
        let listener = TcpListener::bind(bind).await.map_err(listen_error)?;
        let port = listener.local_addr().map_err(listen_error)?.port();
        let host = &settings.host;
        let address = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        if address.len() > MAX_ADDRESS_BYTES {
            return Err(listen_error(invalid_data(format!(
                "taskmanager.host is longer than {MAX_ADDRESS_BYTES} bytes"
            ))));
        }

        let shared = Arc::new(ExchangeState {
            address: address.into(),
            links: Mutex::default(),
            counters: Arc::default(),
            connect_timeout: settings.connect_timeout,
            tls: settings.tls.as_ref().map(InternalTls::new).transpose()?,
            runtime: Handle::current(),
            table_reader_handler: OnceLock::new(),
            monitor: OnceLock::new(),
            unreachable: Mutex::default(),
        });
        let listener = tokio::spawn(accept_loop(Arc::downgrade(&shared), listener)).abort_handle();
        Ok(Self { shared, listener })
    }

    /// This process's advertised `host:port`.
    pub fn address(&self) -> &str {
        &self.shared.address
    }

    /// Sets the handler for connections from table readers. Only the first call has an effect.
    pub fn take_readers(
        &self,
        table_reader_handler: impl Fn(TableSocket) -> io::Result<()> + Send + Sync + 'static,
    ) {
        self.shared.table_reader_handler.get_or_init(|| Box::new(table_reader_handler));
    }

    /// Applies `heartbeat_timeout` to new connections. `on_unreachable` is called with the addresses of all
    /// unreachable peers whenever they change. Only the first call of this method has an effect.
    pub fn monitor(
        &self,
        heartbeat_timeout: Duration,
        on_unreachable: impl Fn(BTreeSet<String>) + Send + Sync + 'static,
    ) {
        self.shared
            .monitor
            .get_or_init(|| Monitor { heartbeat_timeout, on_unreachable: Box::new(on_unreachable) });
    }

    /// Probes a peer in the background, and reports it as unreachable unless it responds quickly.
    pub fn probe(&self, peer: String) {
        let shared = self.shared.clone();
        self.shared.runtime.spawn(async move {
            if !shared.responds_to_probe(&peer, QUICK_PROBE_TIMEOUT).await {
                shared.mark_unreachable(&peer.into());
            }
        });
    }

    /// The current data exchange counters.
    pub fn stats(&self) -> NetworkStats {
        let links = self.shared.links.lock();
        let connected = |link: &&Arc<Link>| link.is_connected() && !link.is_lost();
        self.shared.counters.stats(links.by_peer.values().filter(connected).count())
    }
}

impl Drop for NetworkEnvironment {
    fn drop(&mut self) {
        self.listener.abort();
        let closed = Links { by_peer: HashMap::new(), are_closed: true };
        let links = std::mem::replace(&mut *self.shared.links.lock(), closed);
        links.by_peer.into_values().for_each(|link| link.fail("this process closed it"));
        self.shared.unreachable.lock().values().for_each(AbortHandle::abort);
    }
}

impl Network for NetworkEnvironment {
    fn sender(
        &self,
        channel: ChannelId,
        to: &str,
        capacity_bytes: usize,
        producer: Arc<Signal>,
    ) -> Box<dyn FrameSender> {
        self.shared.get_or_create_link(to, lane_of(channel)).sender(channel, capacity_bytes, producer)
    }

    fn receiver(
        &self,
        channel: ChannelId,
        from: &str,
        capacity_bytes: usize,
        consumer: Arc<Signal>,
    ) -> Box<dyn FrameReceiver> {
        self.shared.get_or_create_link(from, lane_of(channel)).receiver(channel, capacity_bytes, consumer)
    }
}

impl ExchangeState {
    /// Returns the link to the process at `peer`, and creates it if necessary.
    fn get_or_create_link(self: &Arc<Self>, peer: &str, lane: u8) -> Arc<Link> {
        let mut links = self.links.lock();
        if let Some(link) = links.by_peer.get(&(peer.into(), lane)).filter(|link| !link.is_lost()) {
            return link.clone();
        }

        let link = Link::new(peer.into(), lane);
        links.by_peer.insert(link.key(), link.clone());
        drop(links);
        let shared = self.clone();
        let new_link = link.clone();
        let connecting = self.runtime.spawn(async move {
            if let Err(reason) = shared.connect(&new_link).await
                && !new_link.is_connected()
            {
                shared.mark_unreachable(&new_link.peer);
                new_link.fail(&reason.to_string());
                shared.remove_link(&new_link);
            }
        });
        link.register_task(connecting.abort_handle());
        link
    }

    async fn connect(self: &Arc<Self>, link: &Arc<Link>) -> io::Result<()> {
        let deadline = Instant::now() + self.connect_timeout;
        if *self.address == *link.peer {
            return Err(invalid_data("the address is this process's own"));
        }
        if self.address > link.peer {
            let dial_back = async {
                sleep(DIAL_BACK_DELAY).await;
                while self.dial(link).await.is_err() {
                    sleep(DIAL_BACK_DELAY).await;
                }
            };
            let timed_out =
                |_| invalid_data(format!("the peer did not connect within {:?}", self.connect_timeout));
            return timeout_at(deadline, dial_back).await.map_err(timed_out);
        }

        loop {
            let last_error = match timeout_at(deadline, self.dial(link)).await {
                Ok(Ok(())) => return Ok(()),
                // Permanent errors are not retried.
                Ok(Err(e)) if e.kind() == io::ErrorKind::InvalidData => return Err(e),
                Ok(Err(e)) => e,
                Err(_) => invalid_data(format!("no response within {:?}", self.connect_timeout)),
            };
            if Instant::now() + RETRY_DELAY >= deadline {
                return Err(last_error);
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Makes one attempt to connect a link, unless the peer has connected it first.
    async fn dial(self: &Arc<Self>, link: &Arc<Link>) -> io::Result<()> {
        if link.is_connected() {
            return Ok(());
        }
        let socket = TcpStream::connect(&*link.peer).await?;

        let _handshake = link.handshake.lock().await;
        if !link.is_connected() {
            let stream = self.initiate_handshake(socket, &self.address, &link.peer, link.lane).await?;
            self.attach(link, stream);
        }
        Ok(())
    }

    fn heartbeat_timeout(&self) -> Option<Duration> {
        self.monitor.get().map(|monitor| monitor.heartbeat_timeout)
    }

    /// Performs the handshake of the connecting side.
    async fn initiate_handshake(
        &self,
        stream: TcpStream,
        sender: &str,
        peer: &str,
        lane: u8,
    ) -> io::Result<Stream> {
        stream.set_nodelay(true)?;
        let mut stream = match &self.tls {
            None => Stream::plain(stream),
            Some(tls) => {
                let connected = TlsConnector::from(tls.client()).connect(server_name(peer)?, stream).await;
                Stream::tls(connected.map_err(with_tls_hint)?)
            }
        };
        handshake::write_hello(&mut stream.output, sender, peer, lane).await?;
        let hello = handshake::read_hello(&mut stream.input).await?;
        match hello.from == peer {
            true => Ok(stream),
            false => Err(invalid_data(format!("a different process responded: {}", hello.from))),
        }
    }

    /// Performs the handshake of the accepting side.
    async fn accept_handshake(self: &Arc<Self>, mut stream: TcpStream) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let mut first_byte = [0];
        let has_data = stream.peek(&mut first_byte).await? > 0;
        if let Some(side) = tls_mismatch::other_settings(first_byte[0], self.tls.is_some())
            && has_data
        {
            // Read the pending data first: closing with unread data would reset the connection, and discard
            // the alert.
            let _ = stream.read(&mut [0; 16 << 10]).await?;
            stream.write_all(&tls_mismatch::PROTOCOL_VERSION_ALERT).await?;
            return Err(invalid_data(tls_mismatch::explain_side(side)));
        }

        let mut magic = [0; 4];
        let mut stream = match &self.tls {
            None => {
                stream.read_exact(&mut magic).await?;
                if magic == table_socket::MAGIC {
                    return self.serve_table_reader(TableSocket::new(stream.into_std()?, |socket| {
                        Box::new(socket)
                    })?);
                }
                Stream::plain(stream)
            }
            Some(tls) => {
                let mut stream =
                    TlsAcceptor::from(tls.server()).accept(stream).await.map_err(with_tls_hint)?;
                stream.read_exact(&mut magic).await?;
                if magic == table_socket::MAGIC {
                    let (socket, tls) = stream.into_inner();
                    return self.serve_table_reader(TableSocket::new(socket.into_std()?, |socket| {
                        Box::new(rustls::StreamOwned::new(tls, socket))
                    })?);
                }
                Stream::tls(stream)
            }
        };

        let hello = handshake::read_hello(&mut AsyncReadExt::chain(&magic[..], &mut stream.input)).await?;
        if *hello.to != *self.address {
            return Err(invalid_data(format!(
                "{} wanted to connect to {}, but this is {}",
                hello.from, hello.to, self.address
            )));
        }
        if *hello.from >= *self.address {
            return self.accept_dial_back(&hello.from, hello.lane, stream).await;
        }

        handshake::write_hello(&mut stream.output, &self.address, &hello.from, hello.lane).await?;
        if hello.from == PROBE_SENDER {
            return Ok(());
        }

        let mut links = self.links.lock();
        if links.are_closed {
            return Ok(());
        }

        let existing = links.by_peer.get(&(hello.from.as_str().into(), hello.lane)).cloned();
        let waiting = existing.clone().filter(|link| !link.is_lost() && !link.is_connected());
        let link = waiting.unwrap_or_else(|| Link::new(hello.from.into(), hello.lane));
        links.by_peer.insert(link.key(), link.clone());
        drop(links);
        if let Some(old) = existing.filter(|existing| !Arc::ptr_eq(existing, &link)) {
            old.fail("the peer reconnected");
        }
        self.attach(&link, stream);
        Ok(())
    }

    /// Accepts a connection from a peer with a larger address while this process's own attempts to connect to
    /// that peer are failing.
    async fn accept_dial_back(self: &Arc<Self>, peer: &str, lane: u8, mut stream: Stream) -> io::Result<()> {
        let Some(link) = self.links.lock().by_peer.get(&(peer.into(), lane)).cloned() else { return Ok(()) };
        let Ok(_handshake) = link.handshake.try_lock() else { return Ok(()) };
        if !link.is_connected() && !link.is_lost() {
            handshake::write_hello(&mut stream.output, &self.address, peer, lane).await?;
            self.attach(&link, stream);
        }
        Ok(())
    }

    /// Passes a table reader's connection to its handler.
    fn serve_table_reader(&self, socket: TableSocket) -> io::Result<()> {
        self.table_reader_handler
            .get()
            .ok_or_else(|| invalid_data("this process does not serve materialized tables"))?(socket)
    }

    /// Starts a link's reader and writer on `stream`, unless the link is already connected or has failed.
    fn attach(self: &Arc<Self>, link: &Arc<Link>, stream: Stream) {
        if !link.mark_connected() {
            return;
        }
        self.mark_reachable(&link.peer);

        let shared = Arc::downgrade(self);
        let on_error = move |link: &Arc<Link>, error: &connection::ConnectionError| {
            // If the environment was dropped, all of its links have already been failed.
            let Some(shared) = shared.upgrade() else { return };
            if error.suggests_broken_path() {
                shared.mark_unreachable(&link.peer);
            }
            link.fail(&error.to_string());
            shared.remove_link(link);
        };

        connection::run(
            link,
            stream.input,
            stream.output,
            &self.counters,
            self.heartbeat_timeout(),
            on_error,
        );
    }

    /// Reports a peer as unreachable, until it responds to a probe or a link to it is connected.
    fn mark_unreachable(self: &Arc<Self>, peer: &Arc<str>) {
        let mut unreachable = self.unreachable.lock();
        if self.monitor.get().is_none()
            || unreachable.contains_key(peer)
            || unreachable.len() >= MAX_UNREACHABLE_PEERS
        {
            return;
        }
        let probing = self.runtime.spawn(self.clone().probe_until_reachable(peer.clone()));
        unreachable.insert(peer.clone(), probing.abort_handle());
        self.report_unreachable(&unreachable);
    }

    fn mark_reachable(&self, peer: &str) {
        let mut unreachable = self.unreachable.lock();
        if let Some(probing) = unreachable.remove(peer) {
            probing.abort();
            self.report_unreachable(&unreachable);
        }
    }

    fn report_unreachable(&self, unreachable: &HashMap<Arc<str>, AbortHandle>) {
        if let Some(monitor) = self.monitor.get() {
            (monitor.on_unreachable)(unreachable.keys().map(ToString::to_string).collect());
        }
    }

    async fn responds_to_probe(&self, peer: &str, probe_timeout: Duration) -> bool {
        let probe =
            async { self.initiate_handshake(TcpStream::connect(peer).await?, PROBE_SENDER, peer, 0).await };
        matches!(timeout(probe_timeout, probe).await, Ok(Ok(_)))
    }

    async fn probe_until_reachable(self: Arc<Self>, peer: Arc<str>) {
        let expires_at = Instant::now() + UNREACHABLE_TTL;
        while Instant::now() < expires_at && !self.responds_to_probe(&peer, PROBE_INTERVAL).await {
            sleep(PROBE_INTERVAL).await;
        }
        self.mark_reachable(&peer);
    }

    /// Removes a failed link, so that a new one can replace it.
    fn remove_link(&self, link: &Arc<Link>) {
        let mut links = self.links.lock();
        if links.by_peer.get(&link.key()).is_some_and(|existing| Arc::ptr_eq(existing, link)) {
            links.by_peer.remove(&link.key());
        }
    }
}

/// Adds the remedy to an error that mismatched TLS settings have caused.
fn with_tls_hint(error: io::Error) -> io::Error {
    match tls_mismatch::explain(&error) {
        Some(reason) => invalid_data(reason),
        None => error,
    }
}

async fn accept_loop(shared: Weak<ExchangeState>, listener: TcpListener) {
    let handshakes = Arc::new(Semaphore::new(MAX_HANDSHAKES));
    loop {
        let Ok(permit) = handshakes.clone().acquire_owned().await else { return };
        let (stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                warn!(Retry, %error, "cannot accept a connection from another TaskManager");
                sleep(RETRY_DELAY).await;
                continue;
            }
        };

        let Some(shared) = shared.upgrade() else { return };
        tokio::spawn(async move {
            let result = timeout(shared.connect_timeout, shared.accept_handshake(stream)).await;
            let result = result.unwrap_or_else(|_| Err(invalid_data("the handshake timed out")));
            if let Err(error) = result {
                if error.kind() == io::ErrorKind::UnexpectedEof {
                    // The peer only checked whether the port is open.
                    tracing::debug!(%from, "a data exchange connection was closed before the handshake");
                    return;
                }
                warn!(NoEffect, %from, %error, "rejected a data exchange connection");
            }
            drop(permit);
        });
    }
}
