//! An asynchronous HTTP client with connection pooling.
//!
//! Invariants: a request is resent only if no part of it reached the server. An inactive connection times
//! out, so no caller waits forever for a response.

use std::error::Error;
use std::fmt;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::{Body, Incoming};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{HOST, HeaderValue, USER_AGENT};
use hyper::http::uri::Scheme;
use hyper::{Request, Response, Uri};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::crypto::ring;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::certificates::trusted;
use crate::http::IdleTimeoutStream;
use crate::proxy::Proxy;
use crate::response::BufferedResponse;

/// Maximum number of idle connections in the pool. Further ones are closed.
const MAX_IDLE_CONNECTIONS: usize = 32;

/// Returns the TLS configuration for a new connection, so that renewed certificate files take effect.
pub type Tls = Arc<dyn Fn() -> io::Result<Arc<ClientConfig>> + Send + Sync>;

/// The timeouts, TLS configuration and proxy of a client.
#[derive(Clone)]
pub struct ClientSettings {
    /// How long to wait for a connection.
    pub patience: Duration,
    /// How long nothing may happen on a connection.
    pub idleness: Duration,
    /// For URLs with `https`.
    pub tls: Tls,
    /// Through which servers are reached.
    pub proxy: Option<Proxy>,
}

impl ClientSettings {
    /// Servers that are reached directly, and may take so long for anything.
    pub fn new(patience: Duration, tls: Tls) -> Self {
        Self { patience, idleness: patience, tls, proxy: None }
    }
}

impl fmt::Debug for ClientSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { patience, idleness, .. } = self;
        f.debug_struct("ClientSettings").field("patience", patience).field("idleness", idleness).finish()
    }
}

/// Waits for the rest of an answer, which may have so many bytes.
///
/// # Errors
/// When it has more, or does not come.
pub async fn whole(answer: Response<Incoming>, max_bytes: usize) -> Result<BufferedResponse, RequestError> {
    let (head, body) = answer.into_parts();
    let body = Limited::new(body, max_bytes).collect().await.map_err(|error| {
        let reason = match error.downcast::<hyper::Error>() {
            Ok(error) => described(*error),
            Err(error) if error.is::<LengthLimitError>() => {
                let reason = format!("the response is larger than {max_bytes} bytes");
                io::Error::new(ErrorKind::InvalidData, reason)
            }
            Err(error) => io::Error::other(error),
        };
        RequestError::silent(reason)
    })?;
    Ok(BufferedResponse { status: head.status, headers: head.headers, body: body.to_bytes() })
}

/// TLS with servers whose certificates are signed by the authorities in this file of PEM, which is read when it is needed first; `None`: those
/// that the system trusts.
pub fn trusting(authorities: Option<PathBuf>) -> Tls {
    let read = OnceLock::new();
    Arc::new(move || match read.get() {
        Some(config) => Ok(Arc::clone(config)),
        None => config(authorities.as_deref()).map(|config| read.get_or_init(|| config).clone()),
    })
}

fn config(authorities: Option<&Path>) -> io::Result<Arc<ClientConfig>> {
    let config = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?;
    Ok(Arc::new(config.with_root_certificates(trusted(authorities)?).with_no_client_auth()))
}

/// An HTTP and HTTPS client with a connection pool. It must be used on a runtime that keeps running.
pub struct Client<B> {
    settings: ClientSettings,
    /// By scheme, host and port.
    kept: Mutex<Vec<(String, SendRequest<B>)>>,
}

/// The error of a request that got no response.
#[derive(Debug)]
pub struct RequestError {
    /// Whether some of it may have reached the server.
    pub is_sent: bool,
    /// The server that cannot be reached, as a URL; `None`: it is not the server.
    pub away: Option<String>,
    /// Why.
    pub reason: io::Error,
}

impl fmt::Display for RequestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.away {
            Some(server) => write!(f, "{server} cannot be reached: {}", self.reason),
            None => self.reason.fmt(f),
        }
    }
}

impl Error for RequestError {}

impl RequestError {
    pub(crate) fn unsent(reason: impl Into<io::Error>) -> Self {
        Self { is_sent: false, away: None, reason: reason.into() }
    }

    /// A request that cannot be sent as it is.
    pub fn wrong(reason: String) -> Self {
        Self::unsent(io::Error::new(ErrorKind::InvalidInput, reason))
    }

    pub(crate) fn silent(reason: impl Into<io::Error>) -> Self {
        Self { is_sent: true, away: None, reason: reason.into() }
    }

    #[deprecated(note = "renamed to `is_transient`")]
    #[doc(hidden)]
    pub fn may_pass(&self) -> bool {
        self.is_transient()
    }

    /// Whether a retry may succeed. An invalid URL, certificate or response is permanent.
    pub fn is_transient(&self) -> bool {
        !matches!(self.reason.kind(), ErrorKind::InvalidInput | ErrorKind::InvalidData)
    }
}

impl<B> fmt::Debug for Client<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("settings", &self.settings).finish_non_exhaustive()
    }
}

impl<B> Client<B>
where
    B: Body + Send + Unpin + 'static,
    B::Data: Send,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    /// One that has no connection yet.
    pub fn new(settings: ClientSettings) -> Self {
        Self { settings, kept: Mutex::default() }
    }

    /// Sends a request whose URL is whole, and waits for the whole answer, which may have so many bytes.
    ///
    /// # Errors
    /// When there is none.
    pub async fn ask(&self, request: Request<B>, max_bytes: usize) -> Result<BufferedResponse, RequestError> {
        whole(self.send(request).await?, max_bytes).await
    }

    /// Sends a request whose URL is whole, and waits for the answer's head.
    ///
    /// # Errors
    /// When there is none.
    pub async fn send(&self, mut request: Request<B>) -> Result<Response<Incoming>, RequestError> {
        let target = Target::of(request.uri()).map_err(RequestError::unsent)?;
        let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
        let path = Uri::try_from(path).map_err(|e| RequestError::unsent(io::Error::other(e)))?;
        *request.uri_mut() = path;
        let host =
            HeaderValue::from_str(&target.shown).map_err(|e| RequestError::unsent(io::Error::other(e)))?;
        request.headers_mut().entry(HOST).or_insert(host);
        let program = HeaderValue::from_static(concat!("streamkeeper/", env!("CARGO_PKG_VERSION")));
        request.headers_mut().entry(USER_AGENT).or_insert(program);
        loop {
            let kept = self.take(&target.key);
            let is_new = kept.is_none();
            let mut connection = match kept {
                Some(connection) => connection,
                None => self.connect(&target).await.map_err(|reason| {
                    let away = Some(target.key.clone());
                    RequestError { away, ..RequestError::unsent(reason) }
                })?,
            };
            match connection.try_send_request(request).await {
                Ok(answer) => {
                    self.keep(target.key, connection);
                    return Ok(answer);
                }
                Err(mut refused) => match refused.take_message() {
                    // The server has closed it meanwhile.
                    Some(unsent) if !is_new => request = unsent,
                    unsent => {
                        let is_sent = unsent.is_none();
                        return Err(RequestError {
                            is_sent,
                            ..RequestError::unsent(described(refused.into_error()))
                        });
                    }
                },
            }
        }
    }

    /// A connection that is free. One whose answer is still being read is not.
    fn take(&self, key: &str) -> Option<SendRequest<B>> {
        let mut kept = self.kept.lock().unwrap_or_else(PoisonError::into_inner);
        kept.retain(|(_, connection)| !connection.is_closed());
        let at = kept.iter().position(|(of, connection)| of == key && connection.is_ready())?;
        Some(kept.swap_remove(at).1)
    }

    fn keep(&self, key: String, connection: SendRequest<B>) {
        let mut kept = self.kept.lock().unwrap_or_else(PoisonError::into_inner);
        if kept.len() < MAX_IDLE_CONNECTIONS {
            kept.push((key, connection));
        }
    }

    async fn connect(&self, target: &Target) -> io::Result<SendRequest<B>> {
        let connecting = async {
            let stream = match self.settings.proxy.as_ref().filter(|proxy| proxy.is_for(&target.host)) {
                Some(proxy) => proxy.connect(&target.address()).await?,
                None => TcpStream::connect((target.host.as_str(), target.port)).await?,
            };
            stream.set_nodelay(true)?;
            crate::liveness::monitor(&stream)?;
            let stream = IdleTimeoutStream::new(stream, Some(self.settings.idleness));
            if !target.is_secure {
                return shake_hands(stream).await;
            }
            let name = ServerName::try_from(target.host.clone()).map_err(io::Error::other)?;
            let connector = TlsConnector::from((self.settings.tls)()?);
            shake_hands(connector.connect(name, stream).await?).await
        };
        let connected = tokio::time::timeout(self.settings.patience, connecting).await;
        connected.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()))
    }
}

async fn shake_hands<B>(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> io::Result<SendRequest<B>>
where
    B: Body + Send + Unpin + 'static,
    B::Data: Send,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(described)?;
    // Whoever waits for an answer on it is told why there is none.
    tokio::spawn(async { drop(connection.await) });
    Ok(sender)
}

/// Hyper's error, with what lies behind it.
fn described(error: hyper::Error) -> io::Error {
    let behind = error.source().and_then(|source| source.downcast_ref::<io::Error>());
    match behind {
        Some(cause) => io::Error::new(cause.kind(), cause.to_string()),
        None => io::Error::other(error),
    }
}

/// Where a request goes.
struct Target {
    is_secure: bool,
    host: String,
    port: u16,
    /// As in the header `Host`, without a port that goes without saying.
    shown: String,
    key: String,
}

impl Target {
    /// With the port, whatever it is.
    fn address(&self) -> String {
        match self.host.contains(':') {
            true => format!("[{}]:{}", self.host, self.port),
            false => format!("{}:{}", self.host, self.port),
        }
    }

    fn of(uri: &Uri) -> io::Result<Self> {
        let wrong =
            || io::Error::new(ErrorKind::InvalidInput, format!("`{uri}` is not a valid HTTP or HTTPS URL"));
        let is_secure = uri.scheme() == Some(&Scheme::HTTPS);
        if !is_secure && uri.scheme() != Some(&Scheme::HTTP) {
            return Err(wrong());
        }
        let host = uri.host().ok_or_else(wrong)?;
        let usual = if is_secure { 443 } else { 80 };
        let port = uri.port_u16().unwrap_or(usual);
        let shown = if port == usual { host.to_owned() } else { format!("{host}:{port}") };
        Ok(Self {
            is_secure,
            host: host.trim_matches(['[', ']']).to_owned(),
            port,
            key: format!("{}://{shown}", if is_secure { "https" } else { "http" }),
            shown,
        })
    }
}

#[deprecated(note = "renamed to `RequestError`")]
#[doc(hidden)]
pub use self::RequestError as Unanswered;

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    const ANSWER: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";

    /// Reads a request's head.
    async fn head(stream: &mut TcpStream) -> Option<String> {
        let mut read = Vec::new();
        while !read.ends_with(b"\r\n\r\n") {
            read.push(stream.read_u8().await.ok()?);
        }
        Some(String::from_utf8_lossy(&read).into_owned())
    }

    async fn ask(client: &Client<String>, url: &str) -> Result<(), RequestError> {
        let request = Request::get(url).body(String::new()).expect("a request");
        let mut body = client.send(request).await?.into_body();
        while std::future::poll_fn(|context| std::pin::Pin::new(&mut body).poll_frame(context))
            .await
            .is_some()
        {}
        // The connection's task has to see the end as well.
        tokio::time::sleep(Duration::from_millis(20)).await;
        Ok(())
    }

    fn client() -> Client<String> {
        let idleness = Duration::from_millis(300);
        let settings = ClientSettings::new(Duration::from_secs(5), trusting(None));
        Client::new(ClientSettings { idleness, ..settings })
    }

    #[test]
    fn connections_are_used_again_until_the_server_closes_them_or_is_silent() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            let url = format!("http://{}/a?b=c", listener.local_addr().expect("bound"));
            let host = url[7..].split('/').next().expect("a host").to_owned();
            let server = tokio::spawn(async move {
                let mut heads = Vec::new();
                // Two answers on the first connection, one on the second, and none on the third.
                for answers in [2, 1, 0] {
                    let (mut stream, _) = listener.accept().await.expect("a connection");
                    for _ in 0..answers {
                        heads.extend(head(&mut stream).await);
                        stream.write_all(ANSWER).await.expect("sent");
                    }
                    if answers == 0 {
                        heads.extend(head(&mut stream).await);
                        assert!(head(&mut stream).await.is_none(), "the client gives up");
                    }
                }
                heads
            });
            let client = client();
            for _ in 0..3 {
                ask(&client, &url).await.expect("an answer");
            }
            let silent = ask(&client, &url).await.expect_err("no answer");
            assert!(silent.is_sent && silent.reason.kind() == ErrorKind::TimedOut, "{silent:?}");
            let heads = server.await.expect("it has ended");
            assert_eq!(heads.len(), 4);
            assert!(heads[0].starts_with("GET /a?b=c HTTP/1.1\r\n"), "{}", heads[0]);
            assert!(heads[0].contains(&format!("host: {host}\r\n")), "{}", heads[0]);
            let refused = ask(&client, &url).await.expect_err("nobody listens");
            assert!(!refused.is_sent && refused.to_string().contains("cannot be reached"), "{refused}");
        });
    }
}
