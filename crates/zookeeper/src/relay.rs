//! A local proxy that connects sessions to servers that require TLS or SASL authentication.
//!
//! The `zookeeper-client` crate supports neither as needed here. Its TLS is built on aws-lc, which requires a
//! C compiler, reads no key stores, and accepts no rustls configuration; and it opens its sockets itself. It
//! therefore connects to a loopback port of this process. For each connection, the relay connects to the next
//! server, secures the connection, authenticates, and then forwards traffic in both directions.
//!
//! Invariant: no other process can use the relay, since it would act with this process's credentials. A
//! client must first present a token that only this process knows; the relay takes it from the `auth` packet
//! that the crate sends after the connect request. Passwords are not sent over loopback.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use streamkeeper_zk_client::client::{Exchange, Security, Servers, explained, server_name, without_tls};
use streamkeeper_zk_client::jute::{Reader, Write};
use streamkeeper_zk_client::proto::numbers::{op, xid};
use streamkeeper_zk_client::proto::{Code, ConnectResponse, ReplyHeader, Request};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::AbortHandle;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tracing::{debug, info};

use crate::error::Error;
use crate::options::Options;
use crate::runtime::{SpawnedTask, spawn};

/// The auth scheme of the packet that carries the relay's token. That packet is never forwarded to a server.
pub(crate) const SCHEME: &str = "streamkeeper-relay";

/// Timeout for receiving the token, and for closing a connection.
const TOKEN_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of connections that have not presented the token yet. The oldest is evicted for a new one.
const MAX_UNAUTHENTICATED_CONNECTIONS: usize = 64;

/// Maximum size of the first packets of a connection, in bytes.
const MAX_FIRST_PACKET_BYTES: usize = 4 << 10;

/// A loopback port that forwards to the servers. Open connections outlive the relay, so that sessions can
/// still be closed.
pub(crate) struct Relay {
    port: u16,
    upstream: Arc<Upstream>,
    _accept_task: SpawnedTask,
}

/// The upstream servers, and the credentials for them.
struct Upstream {
    servers: Vec<String>,
    next_server_index: AtomicUsize,
    security: Security,
    digest: Option<(String, String)>,
    token: String,
    server_timeout: Duration,
    failure: Mutex<Option<String>>,
}

/// A SASL exchange, and its first frame.
type StartedExchange = (Exchange<'static>, Vec<u8>);

/// A connection to a server, encrypted or not.
trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

impl Relay {
    /// Starts a relay, or returns `None` if the options require neither TLS nor SASL.
    pub(crate) fn open(options: &Options) -> Result<Option<Relay>, Error> {
        if options.security.is_none() {
            return Ok(None);
        }
        let runtime_error = |reason: String| Error::Runtime { reason };
        let servers: Servers = options
            .quorum
            .parse()
            .map_err(|error| Error::Quorum { quorum: options.quorum.clone(), reason: format!("{error}") })?;

        let listener =
            std::net::TcpListener::bind("127.0.0.1:0").map_err(|error| runtime_error(error.to_string()))?;
        listener.set_nonblocking(true).map_err(|error| runtime_error(error.to_string()))?;
        let port = listener.local_addr().map_err(|error| runtime_error(error.to_string()))?.port();

        let upstream = Arc::new(Upstream {
            next_server_index: AtomicUsize::new(fastrand::usize(..servers.hosts().len())),
            servers: servers.hosts().to_vec(),
            security: options.security.clone(),
            digest: options.digest.clone(),
            token: generate_token().map_err(runtime_error)?,
            server_timeout: server_timeout(options),
            failure: Mutex::default(),
        });
        let accept_task = spawn(accept(listener, upstream.clone()))?;
        Ok(Some(Relay { port, upstream, _accept_task: accept_task }))
    }

    /// The connect string for `zookeeper-client`. It lists the relay once per server, so that each server
    /// gets a connection attempt.
    pub(crate) fn hosts(&self, chroot: &str) -> String {
        // `Options::hosts` explains why the loopback address is spelled in hexadecimal.
        vec![format!("0x7f.0.0.1:{}", self.port); self.upstream.servers.len()].join(",") + chroot
    }

    /// The secret token with which `zookeeper-client` authenticates to the relay.
    pub(crate) fn token(&self) -> &str {
        &self.upstream.token
    }

    /// Why there is no connection, if the last attempt has failed.
    pub(crate) fn failure(&self) -> Option<String> {
        self.upstream.failure.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// The timeout for one server. It is slightly shorter than that of `zookeeper-client`, so that a server's
/// failure is recorded before the next server is tried.
fn server_timeout(options: &Options) -> Duration {
    let session = options.session_timeout;
    let connection = options.connection_timeout;
    let client_timeout = if connection > session * 3 / 5 { session * 2 / 5 } else { connection };
    client_timeout * 9 / 10
}

/// Generates an unpredictable 128-bit token.
fn generate_token() -> Result<String, String> {
    let mut bytes = [0; 16];
    let random = ring::rand::SystemRandom::new();
    ring::rand::SecureRandom::fill(&random, &mut bytes)
        .map_err(|_| "the system random number generator failed")?;
    Ok(hex::encode(bytes))
}

async fn accept(listener: std::net::TcpListener, upstream: Arc<Upstream>) {
    let listener = match TcpListener::from_std(listener) {
        Ok(listener) => listener,
        Err(error) => return upstream.record_failure(error.to_string()),
    };
    let mut unauthenticated: VecDeque<AbortHandle> = VecDeque::new();
    loop {
        let Ok((mut stream, _)) = listener.accept().await else {
            // The process is out of file descriptors. Wait for some to be closed.
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };

        unauthenticated.retain(|pending| !pending.is_finished());
        if unauthenticated.len() >= MAX_UNAUTHENTICATED_CONNECTIONS
            && let Some(oldest) = unauthenticated.pop_front()
        {
            oldest.abort();
        }

        let upstream = upstream.clone();
        let handshake = tokio::spawn(async move {
            if let Ok(Ok(Some((connect_request, xid)))) =
                timeout(TOKEN_TIMEOUT, upstream.authenticate_client(&mut stream)).await
            {
                tokio::spawn(async move { upstream.proxy(stream, &connect_request, xid).await });
            }
        });
        unauthenticated.push_back(handshake.abort_handle());
    }
}

impl Upstream {
    fn record_failure(&self, reason: String) {
        *self.failure.lock().unwrap_or_else(PoisonError::into_inner) = Some(reason);
    }

    /// Reads the connect request and the `auth` packet. If the token is valid, returns the connect request
    /// and the `auth` packet's xid.
    async fn authenticate_client(&self, stream: &mut TcpStream) -> io::Result<Option<(Vec<u8>, i32)>> {
        stream.set_nodelay(true)?;
        let connect_request = read_frame(stream, MAX_FIRST_PACKET_BYTES).await?;
        let auth_request = read_frame(stream, MAX_FIRST_PACKET_BYTES).await?;
        Ok(self.verify_token(&auth_request).ok().flatten().map(|xid| (connect_request, xid)))
    }

    fn verify_token(&self, frame: &[u8]) -> streamkeeper_zk_client::jute::Result<Option<i32>> {
        let mut reader = Reader::new(frame);
        let (xid, op, _) = (reader.int()?, reader.int()?, reader.int()?);
        let scheme = reader.string()?;
        let presented = reader.buffer()?.unwrap_or_default();
        // Compare in constant time.
        let token = self.token.as_bytes();
        let is_token_valid = token.len() == presented.len()
            && token.iter().zip(presented).fold(0, |bits, (a, b)| bits | (a ^ b)) == 0;
        Ok((op == op::AUTH && scheme == SCHEME && is_token_valid).then_some(xid))
    }

    /// Proxies a connection to the next server, until one side closes it.
    async fn proxy(&self, mut client: TcpStream, connect_request: &[u8], xid: i32) {
        let name = &self.servers[self.next_server_index.fetch_add(1, Ordering::Relaxed) % self.servers.len()];
        let (server, responses) =
            match timeout(self.server_timeout, self.connect_to_server(name, connect_request, xid)).await {
                Ok(Ok(connection)) => connection,
                Ok(Err(error)) => return self.record_failure(format!("{name}: {error}")),
                Err(_) => {
                    return self.record_failure(format!(
                        "{name}: no response within {} ms",
                        self.server_timeout.as_millis()
                    ));
                }
            };
        if client.write_all(&responses).await.is_err() {
            return;
        }

        info!("relaying the connection to {name}");
        let (mut from_client, mut to_client) = client.split();
        let (mut from_server, mut to_server) = tokio::io::split(server);
        let ended = tokio::select! {
            ended = tokio::io::copy(&mut from_client, &mut to_server) => ended,
            ended = tokio::io::copy(&mut from_server, &mut to_client) => ended,
        };
        debug!(?ended, "a relayed connection has ended");
        // Ignore an error: the server may have disconnected already.
        let _ = timeout(TOKEN_TIMEOUT, to_server.shutdown()).await;
    }

    /// Connects and authenticates. Returns the connection, and the responses to the client's connect request
    /// and to its `auth` request `xid`.
    async fn connect_to_server(
        &self,
        server: &str,
        connect_request: &[u8],
        xid: i32,
    ) -> Result<(Box<dyn Stream>, Vec<u8>), String> {
        let describe = |error: io::Error| explained(error).to_string();
        // Get the Kerberos ticket before connecting. If that fails, no session is opened, and the client
        // retries as after a refused connection.
        let exchange = self.begin_sasl(server).await?;
        let socket = TcpStream::connect(server).await.map_err(|error| error.to_string())?;
        socket.set_nodelay(true).map_err(describe)?;
        let mut stream: Box<dyn Stream> = match &self.security.tls {
            None => Box::new(socket),
            Some(tls) => {
                let name = server_name(server).map_err(describe)?;
                Box::new(
                    TlsConnector::from(tls.current())
                        .connect(name, socket)
                        .await
                        .map_err(|error| describe(without_tls(error)))?,
                )
            }
        };

        let connect_response = round_trip(&mut stream, connect_request).await.map_err(describe)?;
        let mut responses = Vec::new();
        responses.buffer(Some(&connect_response));
        let response =
            ConnectResponse::read(&mut Reader::new(&connect_response)).map_err(|error| error.to_string())?;

        // A timeout of 0 means that the session has expired, in which case no authentication response
        // follows.
        if response.timeout_ms > 0 {
            let rejection = self.authenticate(&mut stream, exchange).await.map_err(describe)?;
            let mut reply = Vec::new();
            let err = if rejection.is_some() { Code::AuthFailed as i32 } else { 0 };
            ReplyHeader { xid, zxid: 0, err }.write(&mut reply);
            responses.buffer(Some(&reply));
            *self.failure.lock().unwrap_or_else(PoisonError::into_inner) = rejection;
        }
        Ok((stream, responses))
    }

    /// Starts the SASL exchange, if there are credentials. Kerberos may block on the KDC.
    async fn begin_sasl(&self, server: &str) -> Result<Option<StartedExchange>, String> {
        let Some(login) = self.security.sasl.clone() else { return Ok(None) };
        let server = server.to_owned();
        let started = tokio::task::spawn_blocking(move || Exchange::begin_with_server(&login, &server)).await;
        started.map_err(|error| error.to_string())?.map(Some).map_err(|error| error.to_string())
    }

    /// Authenticates with SASL and `digest`, as configured. Returns the reason if the server rejects the
    /// user.
    async fn authenticate(
        &self,
        stream: &mut Box<dyn Stream>,
        sasl: Option<StartedExchange>,
    ) -> io::Result<Option<String>> {
        if let Some((mut exchange, first)) = sasl {
            let mut next = Some(first);
            while let Some(frame) = next {
                next = match exchange.answer(&round_trip(stream, &frame).await?) {
                    Ok(next) => next,
                    Err(error) => return Ok(Some(error.to_string())),
                };
            }
        }
        if let Some((user, password)) = &self.digest {
            let credentials = format!("{user}:{password}");
            let mut frame = Vec::new();
            frame.int(xid::AUTH);
            frame.int(op::AUTH);
            Request::Auth { scheme: "digest".into(), auth: credentials.as_bytes() }.write(&mut frame);
            let response = round_trip(stream, &frame).await?;
            let header = ReplyHeader::read(&mut Reader::new(&response)).map_err(io::Error::other)?;
            if header.err != 0 {
                return Ok(Some(format!("the server rejected the digest credentials of `{user}`")));
            }
        }
        Ok(None)
    }
}

/// Sends a request frame, and reads the response frame.
async fn round_trip(stream: &mut Box<dyn Stream>, frame: &[u8]) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(frame.len() + 4);
    bytes.buffer(Some(frame));
    stream.write_all(&bytes).await?;
    stream.flush().await?;
    read_frame(stream, MAX_FIRST_PACKET_BYTES).await
}

async fn read_frame(stream: &mut (impl AsyncRead + Unpin), limit: usize) -> io::Result<Vec<u8>> {
    let length = stream.read_i32().await?;
    let length = usize::try_from(length).ok().filter(|length| *length <= limit);
    let length =
        length.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "invalid ZooKeeper packet"))?;
    let mut frame = vec![0; length];
    stream.read_exact(&mut frame).await?;
    Ok(frame)
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write as _};

    use streamkeeper_keeper::server::{Keeper, ServerOptions};
    use streamkeeper_tls::Secret;
    use streamkeeper_zk_client::client::Login;

    use super::*;

    #[test]
    fn relay_rejects_connections_without_the_token() {
        let keeper = Keeper::start(ServerOptions::default()).expect("start the server");
        let login = Login { user: "ann".into(), password: Secret("x".into()) };
        let options = Options {
            security: Security { sasl: Some(login), ..Security::default() },
            ..Options::new(keeper.client_address().expect("an address").to_string())
        };
        let relay = Relay::open(&options).expect("open the relay").expect("the options require a relay");

        let frame = |scheme: &str, token: &str| {
            let mut auth = Vec::new();
            auth.int(xid::AUTH);
            auth.int(op::AUTH);
            Request::Auth { scheme: scheme.into(), auth: token.as_bytes() }.write(&mut auth);
            let mut bytes = Vec::new();
            bytes.buffer(Some(&[0; 45]));
            bytes.buffer(Some(&auth));
            bytes
        };

        let wrong = relay.token().replace(|_| true, "0");
        let long = [&(MAX_FIRST_PACKET_BYTES as u32 + 1).to_be_bytes()[..], &[0; 8]].concat();
        for bytes in [frame(SCHEME, &wrong), frame("digest", relay.token()), frame(SCHEME, ""), long] {
            let mut stream = std::net::TcpStream::connect(("127.0.0.1", relay.port)).expect("connect");
            stream.write_all(&bytes).expect("write to the socket");
            // The relay closes the connection, possibly with a reset if data is unread.
            let _ = stream.read_to_end(&mut Vec::new()).map(|read| assert_eq!(read, 0));
            assert_eq!(relay.failure(), None, "no server was contacted");
        }

        // Unauthenticated connections cannot lock out a client that has the token.
        let connect = || std::net::TcpStream::connect(("127.0.0.1", relay.port)).expect("connect");
        let _silent: Vec<_> = (0..2 * MAX_UNAUTHENTICATED_CONNECTIONS).map(|_| connect()).collect();
        let mut stream = connect();
        stream.write_all(&frame(SCHEME, relay.token())).expect("write to the socket");
        assert!(stream.read(&mut [0; 4]).expect("read the response") > 0);
    }
}
