//! The JobManager's RPC listener: performs the handshake, and hands over the connections that it accepts.
//!
//! Invariant: a peer that sends nothing, or uses another protocol or cluster id, occupies one thread for at
//! most [`HANDSHAKE_TIMEOUT`]. At most [`MAX_PENDING_HANDSHAKES`] handshakes are pending; beyond that, the oldest is
//! evicted.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use streamkeeper_cluster_common::time::monotonic_ms;
use streamkeeper_cluster_network::tls_mismatch::{self, TlsSide};
use streamkeeper_diagnostics::warn;

use super::frame;
use super::message::{Hello, PeerRole, Welcome};
use super::rejections::{self, REMEDY, RejectedPeers};
use super::stream::{RpcTls, Stream};
use super::version::PROTOCOL;

/// Timeout of the first frame, in either direction.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of connections that have not completed the handshake.
const MAX_PENDING_HANDSHAKES: usize = 256;

/// A peer's id is cut to this length in the log and in alerts.
const MAX_PEER_ID_CHARS: usize = 200;

/// The connections that have not completed the handshake, in order of arrival.
type PendingHandshakes = Mutex<BTreeMap<u64, TcpStream>>;

/// One connection's entry in [`PendingHandshakes`].
struct HandshakeGuard {
    number: u64,
    pending: Arc<PendingHandshakes>,
}

impl HandshakeGuard {
    /// Registers a pending handshake, and evicts the oldest if there are too many.
    fn register(number: u64, socket: &TcpStream, pending: &Arc<PendingHandshakes>) -> io::Result<Self> {
        let socket = socket.try_clone()?;
        let mut sockets = pending.lock();
        if sockets.len() >= MAX_PENDING_HANDSHAKES
            && let Some((_, oldest)) = sockets.pop_first()
        {
            // The peer may already have closed the socket.
            let _ = oldest.shutdown(Shutdown::Both);
        }
        sockets.insert(number, socket);
        drop(sockets);
        Ok(Self { number, pending: pending.clone() })
    }
}

impl Drop for HandshakeGuard {
    fn drop(&mut self) {
        self.pending.lock().remove(&self.number);
    }
}

/// A listening RPC port. Dropping it closes the port.
pub(crate) struct Server {
    address: SocketAddr,
    stopped: Arc<AtomicBool>,
    rejected: Arc<RejectedPeers>,
}

/// The handler of each [`InProcessServer`], by address.
static IN_PROCESS_SERVERS: Mutex<BTreeMap<String, Arc<HelloHandler>>> = Mutex::new(BTreeMap::new());

/// Accepts the connections of this process without a port, until it is dropped.
pub(crate) struct InProcessServer {
    address: String,
}

impl InProcessServer {
    /// `address` must be unique in the process, and have no port, so that it is never dialed.
    pub(crate) fn start(address: String, cluster: &str, on_hello: Arc<HelloHandler>) -> Self {
        let cluster = cluster.to_owned();
        let handler = move |hello, stream| {
            if let Err(error) = admit(hello, stream, &cluster, on_hello.as_ref()) {
                tracing::debug!("an RPC handshake failed: {error}");
            }
        };
        IN_PROCESS_SERVERS.lock().insert(address.clone(), Arc::new(handler));
        Self { address }
    }
}

impl Drop for InProcessServer {
    fn drop(&mut self) {
        IN_PROCESS_SERVERS.lock().remove(&self.address);
    }
}

/// Accepts or rejects a connection: sends the response, and may keep the stream.
pub(crate) type HelloHandler = dyn Fn(Hello, Stream) + Send + Sync;

impl Server {
    /// Opens the port.
    ///
    /// # Errors
    /// When the port cannot be opened.
    pub(crate) fn start(
        bind: &str,
        cluster: &str,
        tls: RpcTls,
        on_hello: Arc<HelloHandler>,
    ) -> io::Result<Self> {
        let listener = TcpListener::bind(bind)?;
        let address = listener.local_addr()?;
        let stopped = Arc::new(AtomicBool::new(false));

        let stop = stopped.clone();
        let cluster = cluster.to_owned();
        let rejected = Arc::<RejectedPeers>::default();
        let rejections = rejected.clone();

        let accept = move || {
            let pending = Arc::<PendingHandshakes>::default();
            for (number, stream) in (0..).zip(listener.incoming()) {
                if stop.load(Ordering::Acquire) {
                    return;
                }
                let registered = stream
                    .and_then(|stream| Ok((HandshakeGuard::register(number, &stream, &pending)?, stream)));
                let Ok((guard, stream)) = registered else {
                    // The process has most likely run out of file descriptors, so back off before accepting
                    // again.
                    std::thread::sleep(Duration::from_millis(10));
                    continue;
                };

                let cluster = cluster.clone();
                let tls = tls.clone();
                let on_hello = on_hello.clone();
                let rejected = rejections.clone();
                let run_handshake = move || {
                    if let Err(error) =
                        accept_handshake(stream, guard, &cluster, &tls, &rejected, on_hello.as_ref())
                    {
                        tracing::debug!("an RPC handshake failed: {error}");
                    }
                };

                if let Err(error) = std::thread::Builder::new().name("rpc-greet".into()).spawn(run_handshake)
                {
                    warn!(Retry, "cannot start an RPC handshake: {error}");
                }
            }
        };
        std::thread::Builder::new().name("rpc-accept".into()).spawn(accept)?;
        Ok(Self { address, stopped, rejected })
    }

    /// The peers that this server rejects because of their protocol version.
    pub(crate) fn rejected(&self) -> Arc<RejectedPeers> {
        self.rejected.clone()
    }

    /// The bound address.
    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::Release);
        // Connect to the port to wake the accept thread, which then closes the port.
        let mut address = self.address;
        if address.ip().is_unspecified() {
            address.set_ip(if address.is_ipv4() {
                std::net::Ipv4Addr::LOCALHOST.into()
            } else {
                std::net::Ipv6Addr::LOCALHOST.into()
            });
        }
        let _ = TcpStream::connect_timeout(&address, Duration::from_millis(200));
    }
}

fn accept_handshake(
    socket: TcpStream,
    guard: HandshakeGuard,
    cluster: &str,
    tls: &RpcTls,
    rejected: &RejectedPeers,
    on_hello: &HelloHandler,
) -> io::Result<()> {
    socket.set_read_timeout(Some(HANDSHAKE_TIMEOUT))?;
    socket.set_write_timeout(Some(HANDSHAKE_TIMEOUT))?;

    let mut first_byte = [0];
    if socket.peek(&mut first_byte)? == 0 {
        // The peer only checked whether the port is open.
        return Ok(());
    }
    if let Some(side) = tls_mismatch::other_settings(first_byte[0], tls.is_enabled()) {
        return reject_tls_mismatch(socket, side);
    }

    let peer_address = socket.peer_addr()?;
    let mut stream = tls.server(socket).inspect_err(|error| {
        if let Some(reason) = tls_mismatch::explain(error) {
            tls_mismatch::warn_of_peer(Ok(peer_address), &reason);
        }
    })?;
    let mut payload = Vec::new();
    frame::read_payload(&mut stream, &mut payload, frame::MAX_FRAME_BYTES)?;

    // Drop the guard now, because its clone of the socket would keep the connection open.
    drop(guard);
    // In every version, `Hello` starts with the protocol version.
    let (protocol, _) = postcard::take_from_bytes::<u32>(&payload).map_err(io::Error::other)?;
    let hello = frame::decode::<Hello>(&payload);
    let peer = hello.as_ref().map_or_else(|_| peer_address.ip().to_canonical().to_string(), peer_id);
    if protocol != PROTOCOL {
        rejected.reject(&peer, protocol, monotonic_ms());
        let peer_description = format!("{peer} at {}", peer_address.ip().to_canonical());
        tls_mismatch::warn(
            peer_description,
            &format!("{}; {REMEDY}", rejections::describe_mismatch(protocol)),
        );
        return send_welcome(&mut stream, &Welcome::UnsupportedProtocol { min: PROTOCOL, max: PROTOCOL });
    }

    let hello = hello?;
    rejected.accept(&peer);
    admit(hello, stream, cluster, on_hello)
}

/// Hands over a connection, unless its peer belongs to another cluster.
fn admit(hello: Hello, mut stream: Stream, cluster: &str, on_hello: &HelloHandler) -> io::Result<()> {
    if hello.cluster != cluster {
        let refusal = format!("this is cluster {cluster}, not {}", hello.cluster);
        return send_welcome(&mut stream, &Welcome::Refused(refusal));
    }
    on_hello(hello, stream);
    Ok(())
}

/// The id that a peer claims, made safe for logs and alerts.
fn peer_id(hello: &Hello) -> String {
    let (PeerRole::TaskManager { id, .. } | PeerRole::Standby { id }) = &hello.role;
    id.chars().filter(|c| !c.is_control()).take(MAX_PEER_ID_CHARS).collect()
}

/// Rejects a peer with mismatched TLS settings in the protocol that it uses, and logs the mismatch.
fn reject_tls_mismatch(mut socket: TcpStream, side: TlsSide) -> io::Result<()> {
    tls_mismatch::warn_of_peer(socket.peer_addr(), tls_mismatch::explain_side(side));
    match side {
        TlsSide::Here => {
            // Read the `Hello` first: closing with unread data would reset the connection, and discard the
            // response.
            let _: Hello = frame::read(&mut socket, &mut Vec::new())?;
            send_welcome(&mut socket.into(), &Welcome::TlsRequired)
        }
        TlsSide::There => {
            let _ = socket.read(&mut [0; 16 << 10])?;
            socket.write_all(&tls_mismatch::PROTOCOL_VERSION_ALERT)
        }
    }
}

/// Sends the response to a `Hello`.
pub(crate) fn send_welcome(stream: &mut Stream, welcome: &Welcome) -> io::Result<()> {
    stream.write_all(&frame::encode(welcome).map_err(io::Error::other)?)
}

/// Why a connection to a JobManager was not established.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("{0}")]
    Refused(String),
    #[error("the JobManager supports RPC protocols {min} to {max}, and this process {PROTOCOL}; {REMEDY}")]
    UnsupportedProtocol { min: u32, max: u32 },
    #[error(
        "the cluster has users, so its TaskManagers have to be able to read its part of ZooKeeper: give this one \
         the same settings of high-availability.zookeeper as the JobManagers have"
    )]
    Unauthenticated,
    #[error("{}", tls_mismatch::explain_side(TlsSide::There))]
    TlsRequired,
}

/// Connects to a JobManager, and logs a mismatch of releases or TLS settings. Returns the stream and the leader's
/// epoch.
///
/// # Errors
/// When the JobManager does not respond, or rejects the connection.
pub(crate) fn connect_to_job_manager(
    address: &str,
    tls: &RpcTls,
    hello: &Hello,
) -> Result<(Stream, u64), ConnectError> {
    let result = connect(address, tls, hello);
    let misconfiguration = match &result {
        Err(ConnectError::Io(error)) => tls_mismatch::explain(error),
        Err(error @ (ConnectError::UnsupportedProtocol { .. } | ConnectError::TlsRequired)) => {
            Some(error.to_string())
        }
        _ => None,
    };
    if let Some(reason) = misconfiguration {
        tls_mismatch::warn(format!("the JobManager at {address}"), &reason);
    }
    result
}

/// Whether a JobManager responds to a handshake. The handshake names no cluster, so even a leader rejects it.
pub(crate) fn responds_to_handshake(address: &str, tls: &RpcTls) -> bool {
    let role = PeerRole::Standby { id: "probe".into() };
    handshake(address, tls, &Hello { protocol: PROTOCOL, cluster: String::new(), role }).is_ok()
}

fn handshake(address: &str, tls: &RpcTls, hello: &Hello) -> io::Result<(Stream, Welcome)> {
    let in_process_handler = IN_PROCESS_SERVERS.lock().get(address).cloned();
    if let Some(on_hello) = in_process_handler {
        let (mut client, server) = Stream::pair()?;
        on_hello(hello.clone(), server);
        let welcome = frame::read(&mut client, &mut Vec::new())?;
        return Ok((client, welcome));
    }

    let socket = dial(address, HANDSHAKE_TIMEOUT)?;
    socket.set_read_timeout(Some(HANDSHAKE_TIMEOUT))?;
    socket.set_write_timeout(Some(HANDSHAKE_TIMEOUT))?;
    let mut stream = tls.client(socket, address)?;
    stream.configure(HANDSHAKE_TIMEOUT)?;
    stream.write_all(&frame::encode(hello).map_err(io::Error::other)?)?;
    let welcome = frame::read(&mut stream, &mut Vec::new())?;
    Ok((stream, welcome))
}

fn connect(address: &str, tls: &RpcTls, hello: &Hello) -> Result<(Stream, u64), ConnectError> {
    let (stream, welcome) = handshake(address, tls, hello)?;
    match welcome {
        Welcome::Accepted { epoch } => Ok((stream, epoch)),
        Welcome::Refused(reason) => Err(ConnectError::Refused(reason)),
        Welcome::UnsupportedProtocol { min, max } => Err(ConnectError::UnsupportedProtocol { min, max }),
        Welcome::Unauthenticated => Err(ConnectError::Unauthenticated),
        Welcome::TlsRequired => Err(ConnectError::TlsRequired),
    }
}

/// Opens a TCP connection to `host:port`, trying each resolved address. The error is `ConnectionRefused` only
/// if all addresses refuse.
pub(crate) fn dial(address: &str, timeout: Duration) -> io::Result<TcpStream> {
    use std::net::ToSocketAddrs;
    let mut failure = None;
    for address in address.to_socket_addrs()? {
        match TcpStream::connect_timeout(&address, timeout) {
            Ok(stream) => return Ok(stream),
            Err(error) => {
                if failure.as_ref().is_none_or(|e: &io::Error| e.kind() == io::ErrorKind::ConnectionRefused) {
                    failure = Some(error);
                }
            }
        }
    }

    let unresolved =
        || io::Error::new(io::ErrorKind::NotFound, format!("{address} does not resolve to any IP address"));
    Err(failure.unwrap_or_else(unresolved))
}

/// Whether `host:port` refuses connections. The host is then up, and the process that had the port is dead.
pub(crate) fn refuses_connections(address: &str) -> bool {
    dial(address, Duration::from_millis(250)).is_err_and(|e| e.kind() == io::ErrorKind::ConnectionRefused)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello(protocol: u32, cluster: &str) -> Hello {
        Hello { protocol, cluster: cluster.into(), role: PeerRole::Standby { id: "b".into() } }
    }

    #[test]
    fn incompatible_peers_are_rejected_with_a_reason() {
        let welcome =
            |_: Hello, mut stream: Stream| drop(send_welcome(&mut stream, &Welcome::Accepted { epoch: 3 }));
        let server =
            Server::start("127.0.0.1:0", "/c", RpcTls::default(), Arc::new(welcome)).expect("a port");
        let address = server.address().to_string();
        assert_eq!(
            connect(&address, &RpcTls::default(), &hello(PROTOCOL, "/c"))
                .expect("the handshake should succeed")
                .1,
            3
        );
        for (hello, reason) in [(hello(PROTOCOL - 1, "/c"), REMEDY), (hello(PROTOCOL, "/d"), "not /d")] {
            let error = connect(&address, &RpcTls::default(), &hello).err().expect("refused").to_string();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn peer_with_another_protocol_version_is_recorded_even_if_its_hello_is_undecodable() {
        let server =
            Server::start("127.0.0.1:0", "/c", RpcTls::default(), Arc::new(|_, _| ())).expect("a port");
        for greeting in [frame::encode(&hello(5, "/c")), frame::encode(&(3u32, "another layout"))] {
            let mut socket = TcpStream::connect(server.address()).expect("connected");
            socket.write_all(&greeting.expect("short")).expect("sent");
            let welcome: Welcome = frame::read(&mut socket, &mut Vec::new()).expect("a response");
            assert_eq!(welcome, Welcome::UnsupportedProtocol { min: PROTOCOL, max: PROTOCOL });
        }
        let rejected = BTreeMap::from([("127.0.0.1".to_owned(), 3), ("b".to_owned(), 5)]);
        assert_eq!(server.rejected().current(monotonic_ms()), rejected);
    }

    #[test]
    fn silent_connections_do_not_block_other_peers() {
        let welcome =
            |_: Hello, mut stream: Stream| drop(send_welcome(&mut stream, &Welcome::Accepted { epoch: 3 }));
        let server =
            Server::start("127.0.0.1:0", "/c", RpcTls::default(), Arc::new(welcome)).expect("a port");
        let connect_silently = || TcpStream::connect(server.address()).expect("connected");
        let mut first = connect_silently();
        let _others: Vec<_> = (0..MAX_PENDING_HANDSHAKES).map(|_| connect_silently()).collect();
        let address = server.address().to_string();
        assert_eq!(
            connect(&address, &RpcTls::default(), &hello(PROTOCOL, "/c"))
                .expect("the handshake should succeed")
                .1,
            3
        );
        assert_eq!(
            first.read(&mut [0]).expect("closed"),
            0,
            "the oldest pending handshake should be evicted"
        );
    }

    #[test]
    fn tls_mismatch_is_reported_to_the_peer() {
        let certificate =
            rcgen::generate_simple_self_signed(["localhost".to_owned()]).expect("a certificate");
        let directory = tempfile::tempdir().expect("a directory");
        let store = |name: &str, text: String| {
            let location = directory.path().join(name);
            std::fs::write(&location, text).expect("written");
            Some(streamkeeper_tls::Store { location, ..Default::default() })
        };

        let key_store_pem = certificate.cert.pem() + &certificate.signing_key.serialize_pem();
        let settings = streamkeeper_cluster_network::TlsSettings {
            key_store: store("own", key_store_pem),
            trust_store: store("ca", certificate.cert.pem()),
            ..Default::default()
        };
        let with_tls = RpcTls::new(Some(&settings)).expect("valid");
        let without_tls = RpcTls::default();

        let accept =
            |_: Hello, mut stream: Stream| drop(send_welcome(&mut stream, &Welcome::Accepted { epoch: 3 }));
        for (server, client, wanted) in
            [(&with_tls, &without_tls, "the peer uses TLS"), (&without_tls, &with_tls, "does not use TLS")]
        {
            let server =
                Server::start("127.0.0.1:0", "/c", server.clone(), Arc::new(accept)).expect("a port");
            let address = format!("localhost:{}", server.address().port());
            let error = connect(&address, client, &hello(PROTOCOL, "/c")).err().expect("refused");
            let explanation = match &error {
                ConnectError::Io(error) => tls_mismatch::explain(error).expect("a TLS mismatch"),
                rejection => rejection.to_string(),
            };
            assert!(explanation.contains(wanted), "{explanation}");
        }
    }

    #[test]
    fn closed_port_refuses_connections() {
        let server =
            Server::start("127.0.0.1:0", "/c", RpcTls::default(), Arc::new(|_, _| ())).expect("a port");
        let address = server.address().to_string();
        assert!(!refuses_connections(&address));
        drop(server);
        while !refuses_connections(&address) {
            std::thread::yield_now();
        }
    }
}
