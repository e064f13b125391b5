//! One connection to a server: finding the server, the handshake, and then pings, timeouts and the transfer of
//! frames.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use streamkeeper_zk_client::client::{
    self, Exchange, Incoming, NegotiatedSession, Pipeline, Servers, Session, connect_request, explained,
    server_name, take_frame, without_tls,
};
use streamkeeper_zk_client::jute::Write;
use streamkeeper_zk_client::proto::{Code, Request};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::net::{TcpStream, UnixStream, lookup_host};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;

use crate::dispatcher::Dispatcher;
use crate::guest;
use crate::options::Options;

/// Maximum size of a frame during the handshake, when the peer may be some other service.
const MAX_HANDSHAKE_FRAME_BYTES: usize = 64 << 10;

/// The number of bytes that are read at once.
const READ_BYTES: usize = 16 << 10;

/// Maximum time between two pings.
const MAX_PING_INTERVAL: Duration = Duration::from_secs(10);

/// Why a connection could not be established, or has ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectionError {
    /// The server rejected the attempt to resume the session.
    #[error("the session has expired")]
    Expired,
    /// The server rejected the credentials.
    #[error("{0}")]
    CredentialsRejected(String),
    /// No TCP connection was established.
    #[error("{0}")]
    Unreachable(String),
    /// Any other failure. It says nothing about the session.
    #[error("{0}")]
    Failed(String),
}

impl From<client::Error> for ConnectionError {
    fn from(error: client::Error) -> Self {
        match error {
            client::Error::SessionExpired => Self::Expired,
            client::Error::Login { .. } => Self::CredentialsRejected(error.to_string()),
            _ => Self::Failed(error.to_string()),
        }
    }
}

impl From<io::Error> for ConnectionError {
    fn from(error: io::Error) -> Self {
        Self::Failed(explained(error).to_string())
    }
}

/// Fails if the error code of a response means that the server does not serve this connection any more.
pub(crate) fn check_connection_code(code: i32) -> Result<(), ConnectionError> {
    match Code::from_int(code) {
        Some(code @ (Code::AuthFailed | Code::SessionClosedRequireSaslAuth)) => {
            Err(ConnectionError::CredentialsRejected(code.to_string()))
        }
        // The attempt to resume the session will show whether it has expired.
        Some(code @ (Code::SessionExpired | Code::SessionMoved)) => {
            Err(ConnectionError::Failed(code.to_string()))
        }
        _ => Ok(()),
    }
}

/// The session that a connection asks for.
#[derive(Clone, Copy)]
pub(crate) struct SessionRequest<'a> {
    /// The session to resume, or `None` for a new one.
    pub(crate) session: Option<&'a Session>,
    /// The newest zxid that the client has seen. A server that is behind it closes the connection.
    pub(crate) last_zxid: i64,
}

/// Connects to the servers of a connect string in turn.
pub(crate) struct Connector {
    options: Options,
    /// The servers, in the order of the next attempts.
    servers: Vec<String>,
    /// The address of the last connection.
    last_address: Option<SocketAddr>,
    /// The last negotiated session timeout, or the requested one before the first connection.
    session_timeout: Duration,
}

impl Connector {
    pub(crate) fn new(options: &Options, servers: &Servers) -> Self {
        let mut servers = servers.hosts().to_vec();
        // Spread the clients over the servers.
        fastrand::shuffle(&mut servers);
        Self {
            options: options.clone(),
            servers,
            last_address: None,
            session_timeout: options.session_timeout,
        }
    }

    pub(crate) fn session_timeout(&self) -> Duration {
        self.session_timeout
    }

    /// Tries each server once, until one grants or rejects the session. The server of the last connection comes
    /// last. Calls `on_failure` with each server that fails, and its error.
    pub(crate) async fn connect(
        &mut self,
        request: SessionRequest<'_>,
        on_failure: impl Fn(&str, String),
    ) -> Result<Connection, ConnectionError> {
        for _ in 0..self.servers.len() {
            let server = self.servers[0].clone();
            self.servers.rotate_left(1);
            match self.connect_to_server(&server, request).await {
                Err(ConnectionError::Unreachable(reason) | ConnectionError::Failed(reason)) => {
                    on_failure(&server, reason);
                }
                result => return result,
            }
        }
        Err(ConnectionError::Unreachable("no server can be reached".to_owned()))
    }

    /// Tries each address of `server`. The name is resolved each time, because a restarted server may have moved.
    async fn connect_to_server(
        &mut self,
        server: &str,
        request: SessionRequest<'_>,
    ) -> Result<Connection, ConnectionError> {
        let max_wait = self.options.silence_timeout(self.session_timeout);
        let mut addresses: Vec<SocketAddr> = match self.options.in_process {
            Some(_) => vec![(Ipv4Addr::UNSPECIFIED, 0).into()],
            None => within(max_wait, lookup_host(server)).await?.collect(),
        };
        addresses.sort_by_key(|address| Some(*address) == self.last_address);

        let mut failure = ConnectionError::Unreachable("the host name resolves to no address".to_owned());
        for address in addresses {
            match self.connect_to_address(server, address, request, max_wait).await {
                Ok(connection) => {
                    self.last_address = Some(address);
                    self.session_timeout = connection.negotiated.timeout;
                    return Ok(connection);
                }
                // The error of an address that accepted the connection is more informative.
                Err(ConnectionError::Unreachable(_)) if matches!(failure, ConnectionError::Failed(_)) => {}
                Err(error @ (ConnectionError::Unreachable(_) | ConnectionError::Failed(_))) => {
                    failure = error
                }
                Err(error) => return Err(error),
            }
        }
        Err(failure)
    }

    /// Connects, and authenticates. Each step may take up to `max_wait`.
    async fn connect_to_address(
        &self,
        server: &str,
        address: SocketAddr,
        request: SessionRequest<'_>,
        max_wait: Duration,
    ) -> Result<Connection, ConnectionError> {
        // Get the Kerberos ticket first. If that fails, no session is opened, and the attempt is retried.
        let sasl = self.begin_sasl(server, max_wait).await?;
        let (reader, writer) = tokio::io::split(self.open_stream(server, address, max_wait).await?);
        let mut link =
            Link { reader: FrameReader { reader, received: Vec::new(), silence_timeout: max_wait }, writer };

        let mut frame = Vec::new();
        connect_request(request.session, self.options.session_timeout, request.last_zxid).write(&mut frame);
        let negotiated = NegotiatedSession::read(&link.round_trip(&frame).await?)?;
        if negotiated.read_only {
            return Err(ConnectionError::Failed("the server is read-only".to_owned()));
        }

        // Identities belong to a connection, not to its session.
        if let Some((mut exchange, first_frame)) = sasl {
            let mut next_frame = Some(first_frame);
            while let Some(frame) = next_frame {
                next_frame = exchange.answer(&link.round_trip(&frame).await?)?;
            }
        }
        let own_credentials =
            self.options.digest.as_ref().map(|(user, password)| format!("{user}:{password}"));
        for credentials in own_credentials.into_iter().chain(guest::credentials(&self.options, server)) {
            link.confirm(&Request::Auth { scheme: "digest".into(), auth: credentials.as_bytes() }).await?;
        }
        // A server that requires authentication rejects a client without it only at its first other request.
        link.confirm(&Request::Ping).await?;

        link.reader.silence_timeout = self.options.silence_timeout(negotiated.timeout);
        Ok(Connection { server: server.to_owned(), negotiated, link })
    }

    /// Starts the SASL exchange, if there are credentials, and returns it with its first frame.
    async fn begin_sasl(&self, server: &str, max_wait: Duration) -> io::Result<Option<(Exchange, Vec<u8>)>> {
        let Some(login) = self.options.security.sasl.clone() else { return Ok(None) };
        let server = server.to_owned();
        // Kerberos may block on the KDC.
        let begin = tokio::task::spawn_blocking(move || Exchange::begin(&login, &server));
        match timeout(max_wait, begin).await {
            Ok(exchange) => exchange?.map(Some).map_err(io::Error::other),
            Err(_) => Err(io::Error::other(format!("no Kerberos ticket within {} ms", max_wait.as_millis()))),
        }
    }

    async fn open_stream(
        &self,
        server: &str,
        address: SocketAddr,
        max_wait: Duration,
    ) -> Result<Box<dyn Stream>, ConnectionError> {
        if let Some(connect) = &self.options.in_process {
            let socket = connect()?;
            socket.set_nonblocking(true)?;
            return Ok(Box::new(UnixStream::from_std(socket)?));
        }

        let socket = within(max_wait, TcpStream::connect(address))
            .await
            .map_err(|error| ConnectionError::Unreachable(error.to_string()))?;
        socket.set_nodelay(true)?;
        let Some(tls) = &self.options.security.tls else { return Ok(Box::new(socket)) };
        let handshake = TlsConnector::from(tls.current()).connect(server_name(server)?, socket);
        Ok(Box::new(within(max_wait, handshake).await.map_err(without_tls)?))
    }
}

/// An authenticated connection with a session.
pub(crate) struct Connection {
    /// The server, as `host:port`.
    pub(crate) server: String,
    pub(crate) negotiated: NegotiatedSession,
    link: Link,
}

impl Connection {
    /// Transfers the frames of an attached `dispatcher`, until the connection fails or the session is closed.
    /// Closes the session once `closing` completes. Returns the failure, if any.
    pub(crate) async fn serve(
        self,
        dispatcher: &Dispatcher,
        closing: impl Future<Output = ()>,
    ) -> Option<ConnectionError> {
        let Link { mut reader, mut writer } = self.link;
        // Two pings can be answered before the server counts as silent.
        let ping_interval = (reader.silence_timeout * 3 / 8).min(MAX_PING_INTERVAL);

        // Reading never waits for writing: a server stops reading requests while its responses are not read.
        let read = async {
            loop {
                // Memory is allocated only for the bytes that arrive, so responses need no size limit.
                let frame = reader.next_frame(usize::MAX).await?;
                if dispatcher.dispatch(&frame)?.is_break() {
                    return Ok(());
                }
            }
        };
        let write = async {
            loop {
                send(&mut writer, &dispatcher.outgoing_bytes().await).await?;
            }
        };
        let ping_until_closing = async {
            let pings = async {
                loop {
                    sleep(ping_interval).await;
                    dispatcher.send_unawaited(&Request::Ping);
                }
            };
            tokio::select! {
                _ = pings => {}
                () = closing => dispatcher.send_unawaited(&Request::CloseSession),
            }
            std::future::pending().await
        };
        let result: Result<(), ConnectionError> = tokio::select! {
            // Prefer reading, because the responses that have arrived are valid even if a write fails.
            biased;
            result = read => result,
            result = ping_until_closing => result,
            result = write => result,
        };
        result.err()
    }
}

/// A byte stream to a server, encrypted or not.
trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// The two halves of a stream.
struct Link {
    reader: FrameReader,
    writer: WriteHalf<Box<dyn Stream>>,
}

impl Link {
    /// Sends a frame of the handshake, and reads the response.
    async fn round_trip(&mut self, frame: &[u8]) -> Result<Vec<u8>, ConnectionError> {
        let mut bytes = Vec::with_capacity(frame.len() + 4);
        bytes.buffer(Some(frame));
        within(self.reader.silence_timeout, send(&mut self.writer, &bytes)).await?;
        self.reader.next_frame(MAX_HANDSHAKE_FRAME_BYTES).await
    }

    /// Sends a request of the handshake, and fails unless the server accepts it.
    async fn confirm(&mut self, request: &Request<'_>) -> Result<(), ConnectionError> {
        let mut pipeline = Pipeline::default();
        let mut body = Vec::new();
        request.write(&mut body);
        let xid = pipeline.next_xid(request.op());
        let response = self.round_trip(&pipeline.encode(xid, request.op(), &body, ())).await?;
        let Incoming::Reply(reply, ()) = pipeline.decode(&response)? else {
            return Err(ConnectionError::Failed("unexpected packet during the handshake".to_owned()));
        };
        check_connection_code(reply.err)?;
        reply.done("")?;
        Ok(())
    }
}

struct FrameReader {
    reader: ReadHalf<Box<dyn Stream>>,
    /// Received bytes that are not consumed yet.
    received: Vec<u8>,
    silence_timeout: Duration,
}

impl FrameReader {
    /// Reads the next frame. The timeout restarts with each read, so a large frame may take longer.
    async fn next_frame(&mut self, max_bytes: usize) -> Result<Vec<u8>, ConnectionError> {
        loop {
            if let Some(frame) = take_frame(&mut self.received, max_bytes)? {
                // Release the memory of a large frame.
                self.received.shrink_to(2 * READ_BYTES);
                return Ok(frame);
            }
            self.received.reserve(READ_BYTES);
            if within(self.silence_timeout, self.reader.read_buf(&mut self.received)).await? == 0 {
                return Err(client::Error::Closed.into());
            }
        }
    }
}

async fn send(writer: &mut WriteHalf<Box<dyn Stream>>, bytes: &[u8]) -> io::Result<()> {
    writer.write_all(bytes).await?;
    writer.flush().await
}

/// Fails an I/O operation that takes longer than `max_wait`.
async fn within<T>(max_wait: Duration, operation: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(max_wait, operation).await.unwrap_or_else(|_| {
        Err(io::Error::new(
            io::ErrorKind::TimedOut,
            format!("no response within {} ms", max_wait.as_millis()),
        ))
    })
}
