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
    /// The idle timeout of a connection.
    pub idleness: Duration,
    /// The TLS configuration for `https` URLs.
    pub tls: Tls,
    /// The proxy to connect through, if any.
    pub proxy: Option<Proxy>,
}

impl ClientSettings {
    /// Settings without a proxy, in which `patience` is both the connect timeout and the idle timeout.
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

/// Reads a response's body into memory, up to `max_bytes`.
///
/// # Errors
/// If the body is too large or incomplete.
pub async fn whole(response: Response<Incoming>, max_bytes: usize) -> Result<BufferedResponse, RequestError> {
    let (head, body) = response.into_parts();
    let body = Limited::new(body, max_bytes).collect().await.map_err(|error| {
        let reason = match error.downcast::<hyper::Error>() {
            Ok(error) => to_io_error(*error),
            Err(error) if error.is::<LengthLimitError>() => {
                let reason = format!("the response is larger than {max_bytes} bytes");
                io::Error::new(ErrorKind::InvalidData, reason)
            }
            Err(error) => io::Error::other(error),
        };
        RequestError::after_sending(reason)
    })?;
    Ok(BufferedResponse { status: head.status, headers: head.headers, body: body.to_bytes() })
}

/// A TLS configuration that trusts the CAs in this PEM file, or by default the system's. The file is read on
/// first use.
pub fn trusting(authorities: Option<PathBuf>) -> Tls {
    let cached = OnceLock::new();
    Arc::new(move || match cached.get() {
        Some(config) => Ok(Arc::clone(config)),
        None => load_config(authorities.as_deref()).map(|config| cached.get_or_init(|| config).clone()),
    })
}

fn load_config(authorities: Option<&Path>) -> io::Result<Arc<ClientConfig>> {
    let config = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?;
    Ok(Arc::new(config.with_root_certificates(trusted(authorities)?).with_no_client_auth()))
}

/// An HTTP and HTTPS client with a connection pool. It must be used on a runtime that keeps running.
pub struct Client<B> {
    settings: ClientSettings,
    /// The pooled connections, keyed by scheme, host and port.
    pool: Mutex<Vec<(String, SendRequest<B>)>>,
}

/// The error of a request that got no response.
#[derive(Debug)]
pub struct RequestError {
    /// Whether any part of the request may have reached the server.
    pub is_sent: bool,
    /// The server's URL, if the error is a failure to connect.
    pub away: Option<String>,
    /// The underlying error.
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

    /// The permanent error for an invalid request.
    pub fn wrong(reason: String) -> Self {
        Self::unsent(io::Error::new(ErrorKind::InvalidInput, reason))
    }

    pub(crate) fn after_sending(reason: impl Into<io::Error>) -> Self {
        Self { is_sent: true, away: None, reason: reason.into() }
    }

    /// Whether a retry may succeed. An invalid URL, certificate or response is permanent.
    pub fn is_transient(&self) -> bool {
        !matches!(self.reason.kind(), ErrorKind::InvalidInput | ErrorKind::InvalidData)
    }

    /// Whether the TLS handshake failed because this client does not accept the server's certificate.
    pub fn is_certificate_error(&self) -> bool {
        let cause = self.reason.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
        // Our verifiers report a wrong host name or fingerprint as `General`.
        matches!(
            cause,
            Some(
                rustls::Error::InvalidCertificate(_)
                    | rustls::Error::InvalidCertRevocationList(_)
                    | rustls::Error::NoCertificatesPresented
                    | rustls::Error::General(_)
            )
        )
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
    /// Creates a client with an empty connection pool.
    pub fn new(settings: ClientSettings) -> Self {
        Self { settings, pool: Mutex::default() }
    }

    /// Sends a request with an absolute URL, and waits for the complete response of up to `max_bytes`.
    ///
    /// # Errors
    /// If no complete response arrives.
    pub async fn ask(&self, request: Request<B>, max_bytes: usize) -> Result<BufferedResponse, RequestError> {
        whole(self.send(request).await?, max_bytes).await
    }

    /// Sends a request with an absolute URL, and waits for the response's headers.
    ///
    /// # Errors
    /// If no response arrives.
    pub async fn send(&self, mut request: Request<B>) -> Result<Response<Incoming>, RequestError> {
        let target = Target::from_uri(request.uri()).map_err(RequestError::unsent)?;
        let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
        let path = Uri::try_from(path).map_err(|e| RequestError::unsent(io::Error::other(e)))?;
        *request.uri_mut() = path;

        let host = HeaderValue::from_str(&target.host_header)
            .map_err(|e| RequestError::unsent(io::Error::other(e)))?;
        request.headers_mut().entry(HOST).or_insert(host);
        let user_agent = HeaderValue::from_static(concat!("streamkeeper/", env!("CARGO_PKG_VERSION")));
        request.headers_mut().entry(USER_AGENT).or_insert(user_agent);

        loop {
            let pooled = self.take_idle(&target.pool_key);
            let is_new = pooled.is_none();
            let mut connection = match pooled {
                Some(connection) => connection,
                None => self.connect(&target).await.map_err(|reason| {
                    let away = Some(target.pool_key.clone());
                    RequestError { away, ..RequestError::unsent(reason) }
                })?,
            };
            match connection.try_send_request(request).await {
                Ok(response) => {
                    self.return_to_pool(target.pool_key, connection);
                    return Ok(response);
                }
                Err(mut failure) => match failure.take_message() {
                    // The server has closed the pooled connection, so retry on another one.
                    Some(unsent) if !is_new => request = unsent,
                    unsent => {
                        let is_sent = unsent.is_none();
                        return Err(RequestError {
                            is_sent,
                            ..RequestError::unsent(to_io_error(failure.into_error()))
                        });
                    }
                },
            }
        }
    }

    /// Takes an idle connection from the pool. A connection whose response is still being read is not idle.
    fn take_idle(&self, key: &str) -> Option<SendRequest<B>> {
        let mut pool = self.pool.lock().unwrap_or_else(PoisonError::into_inner);
        pool.retain(|(_, connection)| !connection.is_closed());
        let index =
            pool.iter().position(|(pool_key, connection)| pool_key == key && connection.is_ready())?;
        Some(pool.swap_remove(index).1)
    }

    fn return_to_pool(&self, key: String, connection: SendRequest<B>) {
        let mut pool = self.pool.lock().unwrap_or_else(PoisonError::into_inner);
        if pool.len() < MAX_IDLE_CONNECTIONS {
            pool.push((key, connection));
        }
    }

    async fn connect(&self, target: &Target) -> io::Result<SendRequest<B>> {
        let connecting = async {
            let stream = match self.settings.proxy.as_ref().filter(|proxy| proxy.applies_to(&target.host)) {
                Some(proxy) => proxy.connect(&target.address()).await?,
                None => TcpStream::connect((target.host.as_str(), target.port)).await?,
            };
            stream.set_nodelay(true)?;
            crate::liveness::monitor(&stream)?;
            let stream = IdleTimeoutStream::new(stream, Some(self.settings.idleness));

            if !target.is_secure {
                return http_handshake(stream).await;
            }
            let name = ServerName::try_from(target.host.clone()).map_err(io::Error::other)?;
            let connector = TlsConnector::from((self.settings.tls)()?);
            http_handshake(connector.connect(name, stream).await?).await
        };
        let connected = tokio::time::timeout(self.settings.patience, connecting).await;
        connected.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()))
    }
}

async fn http_handshake<B>(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> io::Result<SendRequest<B>>
where
    B: Body + Send + Unpin + 'static,
    B::Data: Send,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(to_io_error)?;
    // Connection errors reach the caller through the pending request.
    tokio::spawn(async { drop(connection.await) });
    Ok(sender)
}

/// Converts a hyper error, preserving the underlying I/O error if there is one.
fn to_io_error(error: hyper::Error) -> io::Error {
    let io_source = error.source().and_then(|source| source.downcast_ref::<io::Error>());
    match io_source {
        Some(cause) => io::Error::new(cause.kind(), cause.to_string()),
        None => io::Error::other(error),
    }
}

/// The server that a request is sent to.
struct Target {
    is_secure: bool,
    host: String,
    port: u16,
    /// The value of the `Host` header, which omits a default port.
    host_header: String,
    pool_key: String,
}

impl Target {
    /// `host:port`, even for a default port.
    fn address(&self) -> String {
        match self.host.contains(':') {
            true => format!("[{}]:{}", self.host, self.port),
            false => format!("{}:{}", self.host, self.port),
        }
    }

    fn from_uri(uri: &Uri) -> io::Result<Self> {
        let invalid_url =
            || io::Error::new(ErrorKind::InvalidInput, format!("`{uri}` is not a valid HTTP or HTTPS URL"));
        let is_secure = uri.scheme() == Some(&Scheme::HTTPS);
        if !is_secure && uri.scheme() != Some(&Scheme::HTTP) {
            return Err(invalid_url());
        }
        let host = uri.host().ok_or_else(invalid_url)?;
        let default_port = if is_secure { 443 } else { 80 };
        let port = uri.port_u16().unwrap_or(default_port);
        let host_header = if port == default_port { host.to_owned() } else { format!("{host}:{port}") };
        Ok(Self {
            is_secure,
            host: host.trim_matches(['[', ']']).to_owned(),
            port,
            pool_key: format!("{}://{host_header}", if is_secure { "https" } else { "http" }),
            host_header,
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    const RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";

    /// Reads a request's head.
    async fn read_request_head(stream: &mut TcpStream) -> Option<String> {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.ok()?);
        }
        Some(String::from_utf8_lossy(&head).into_owned())
    }

    async fn send_request(client: &Client<String>, url: &str) -> Result<(), RequestError> {
        let request = Request::get(url).body(String::new()).expect("a request");
        let mut body = client.send(request).await?.into_body();
        while std::future::poll_fn(|context| std::pin::Pin::new(&mut body).poll_frame(context))
            .await
            .is_some()
        {}
        // Give the client's connection task time to notice the close.
        tokio::time::sleep(Duration::from_millis(20)).await;
        Ok(())
    }

    fn client() -> Client<String> {
        let idleness = Duration::from_millis(300);
        let settings = ClientSettings::new(Duration::from_secs(5), trusting(None));
        Client::new(ClientSettings { idleness, ..settings })
    }

    #[test]
    fn connections_are_reused_until_closed_or_timed_out() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind a port");
            let url = format!("http://{}/a?b=c", listener.local_addr().expect("the local address"));
            let host = url[7..].split('/').next().expect("a host").to_owned();
            let server = tokio::spawn(async move {
                let mut heads = Vec::new();
                // Two responses on the first connection, one on the second, and none on the third.
                for response_count in [2, 1, 0] {
                    let (mut stream, _) = listener.accept().await.expect("a connection");
                    for _ in 0..response_count {
                        heads.extend(read_request_head(&mut stream).await);
                        stream.write_all(RESPONSE).await.expect("write to the socket");
                    }
                    if response_count == 0 {
                        heads.extend(read_request_head(&mut stream).await);
                        assert!(read_request_head(&mut stream).await.is_none(), "the client gives up");
                    }
                }
                heads
            });
            let client = client();
            for _ in 0..3 {
                send_request(&client, &url).await.expect("a response");
            }
            let timed_out = send_request(&client, &url).await.expect_err("the request times out");
            assert!(timed_out.is_sent && timed_out.reason.kind() == ErrorKind::TimedOut, "{timed_out:?}");
            let heads = server.await.expect("join the server");
            assert_eq!(heads.len(), 4);
            assert!(heads[0].starts_with("GET /a?b=c HTTP/1.1\r\n"), "{}", heads[0]);
            assert!(heads[0].contains(&format!("host: {host}\r\n")), "{}", heads[0]);
            let failure = send_request(&client, &url).await.expect_err("the server has stopped");
            assert!(!failure.is_sent && failure.to_string().contains("cannot be reached"), "{failure}");
        });
    }

    #[test]
    fn certificate_error_is_recognized_by_its_type_and_not_by_its_text() {
        let untrusted = rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer);
        let untrusted = RequestError::unsent(io::Error::new(ErrorKind::InvalidData, untrusted));
        assert!(untrusted.is_certificate_error());

        let invalid_url = RequestError::wrong("`https://certificate host` is not a valid URL".into());
        assert!(!invalid_url.is_certificate_error());
    }
}
