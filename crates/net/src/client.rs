//! An asynchronous HTTP client: hyper-util's pooling client, with our TLS settings and error classification.
//!
//! Invariants: a request is resent only if no part of it reached the server. An inactive connection times
//! out, so no caller waits forever for a response. Paths are sent as given, and redirects are not followed.

use std::error::Error;
use std::fmt;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::{Body, Incoming};
use hyper::header::{HeaderValue, USER_AGENT};
use hyper::{Request, Response, Uri};
use hyper_util::client::legacy as pooling;
use hyper_util::rt::TokioExecutor;
use rustls::ClientConfig;

use crate::certificates::trusted;
use crate::connector::{Connector, connector, endpoint_of};
use crate::endpoints;
use crate::proxy::Proxy;
use crate::response::BufferedResponse;

/// Maximum number of idle connections to each server. Further ones are closed.
const MAX_IDLE_CONNECTIONS: usize = 32;

/// Returns the TLS configuration for a new connection, so that renewed certificate files take effect.
pub type Tls = Arc<dyn Fn() -> io::Result<Arc<ClientConfig>> + Send + Sync>;

/// Says whether a connection may write now. It must not block.
pub type WriteCondition = Arc<dyn Fn() -> bool + Send + Sync>;

/// The timeouts, TLS configuration and proxy of a client.
#[derive(Clone)]
pub struct ClientSettings {
    /// How long to wait for a connection.
    pub patience: Duration,
    /// The idle timeout of a connection.
    pub idleness: Duration,
    /// How long the kernel retransmits unacknowledged data, before it discards the data and the connection.
    pub ack_timeout: Duration,
    /// The TLS configuration for `https` URLs.
    pub tls: Tls,
    /// The proxy to connect through, if any.
    pub proxy: Option<Proxy>,
    /// Checked before each write to a socket. If it is false, the connection fails.
    pub write_condition: Option<WriteCondition>,
}

impl ClientSettings {
    /// Settings without a proxy, in which `patience` is both the connect timeout and the idle timeout.
    pub fn new(patience: Duration, tls: Tls) -> Self {
        Self {
            patience,
            idleness: patience,
            ack_timeout: crate::liveness::ACK_TIMEOUT,
            tls,
            proxy: None,
            write_condition: None,
        }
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
        let reason = if error.is::<LengthLimitError>() {
            io::Error::new(ErrorKind::InvalidData, format!("the response is larger than {max_bytes} bytes"))
        } else {
            to_io_error(&*error)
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
    let config = ClientConfig::builder_with_provider(Arc::new(crate::crypto::provider()))
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?;
    Ok(Arc::new(config.with_root_certificates(trusted(authorities)?).with_no_client_auth()))
}

/// An HTTP and HTTPS client with a connection pool. It must be used on a runtime that keeps running.
#[derive(Debug)]
pub struct Client<B>(pooling::Client<Connector, B>);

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

impl<B> Client<B>
where
    B: Body + Send + Unpin + 'static,
    B::Data: Send,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    /// Creates a client with an empty connection pool.
    pub fn new(settings: ClientSettings) -> Self {
        let mut builder = pooling::Client::builder(TokioExecutor::new());
        builder.pool_max_idle_per_host(MAX_IDLE_CONNECTIONS);
        Self(builder.build(connector(settings)))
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
        // Drop the URL's credentials, which the pool would log.
        let server = server_url(request.uri())?;
        let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
        let url = format!("{server}{path}").parse();
        *request.uri_mut() = url.map_err(|error| RequestError::wrong(format!("{server}: {error}")))?;

        if let Some(job) = endpoints::current_job() {
            endpoints::record_use(endpoint_of(request.uri()), job);
        }

        let user_agent = HeaderValue::from_static(concat!("streamkeeper/", env!("CARGO_PKG_VERSION")));
        request.headers_mut().entry(USER_AGENT).or_insert(user_agent);

        self.0.request(request).await.map_err(|error| RequestError {
            // Once the request has a connection, assume that it was written.
            is_sent: error.connect_info().is_some(),
            away: error.is_connect().then_some(server),
            reason: to_io_error(error.source().unwrap_or(&error)),
        })
    }
}

/// The scheme, host and port of an absolute URL. The other parts may be secret.
fn server_url(url: &Uri) -> Result<String, RequestError> {
    let (Some(scheme @ ("http" | "https")), Some(host)) = (url.scheme_str(), url.host()) else {
        return Err(RequestError::wrong(format!("`{url}` is not a valid HTTP or HTTPS URL")));
    };
    let port = url.port().map(|port| format!(":{port}")).unwrap_or_default();
    Ok(format!("{scheme}://{host}{port}"))
}

/// Copies the I/O error that caused an error, with its kind and its TLS error. Without such a cause, the
/// result has the error's own message.
pub(crate) fn to_io_error(error: &(dyn Error + 'static)) -> io::Error {
    let mut causes = std::iter::successors(Some(error), |&error| error.source());
    let Some(cause) = causes.find_map(|cause| cause.downcast_ref::<io::Error>()) else {
        return io::Error::other(error.to_string());
    };
    match cause.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        Some(tls_error) => io::Error::new(cause.kind(), tls_error.clone()),
        None => io::Error::new(cause.kind(), cause.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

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
            let url =
                format!("http://{}/a/../%2e//b?c='d'", listener.local_addr().expect("the local address"));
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
            // Signatures cover the path, so it must not be normalized.
            assert!(heads[0].starts_with("GET /a/../%2e//b?c='d' HTTP/1.1\r\n"), "{}", heads[0]);
            assert!(heads[0].contains(&format!("host: {host}\r\n")), "{}", heads[0]);
            let failure = send_request(&client, &url).await.expect_err("the server has stopped");
            assert!(!failure.is_sent && failure.to_string().contains("cannot be reached"), "{failure}");
        });
    }

    #[test]
    fn request_is_not_resent_when_a_reused_connection_closes_after_receiving_it() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind a port");
            let url = format!("http://{}/", listener.local_addr().expect("the local address"));
            let server = tokio::spawn(async move {
                let (mut stream, _) = listener.accept().await.expect("a connection");
                read_request_head(&mut stream).await.expect("the first request");
                stream.write_all(RESPONSE).await.expect("write to the socket");
                read_request_head(&mut stream).await.expect("the second request");
                listener.into_std().expect("a non-blocking listener")
            });
            let client = client();
            send_request(&client, &url).await.expect("a response");
            let failure = send_request(&client, &url).await.expect_err("the server closes the connection");
            assert!(failure.is_sent && failure.is_transient(), "{failure:?}");

            let listener = server.await.expect("join the server");
            assert_eq!(listener.accept().expect_err("no second connection").kind(), ErrorKind::WouldBlock);
        });
    }

    #[test]
    fn certificate_error_is_recognized_by_its_type_and_not_by_its_text() {
        let untrusted = rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer);
        let untrusted = RequestError::unsent(io::Error::new(ErrorKind::InvalidData, untrusted));
        assert!(untrusted.is_certificate_error());
        assert!(RequestError::unsent(to_io_error(&untrusted.reason)).is_certificate_error());

        let invalid_url = RequestError::wrong("`https://certificate host` is not a valid URL".into());
        assert!(!invalid_url.is_certificate_error());
    }
}
