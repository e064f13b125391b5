//! Opens the HTTP client's connections: directly or through a proxy, with timeouts and TLS.

use std::io::{self, ErrorKind};

use hyper::Uri;
use hyper::http::uri::Scheme;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tower::util::BoxCloneSyncService;
use tower::{ServiceExt, service_fn};

use crate::client::{ClientSettings, to_io_error};
use crate::endpoints::{self, SLOW_CONNECT_TIMEOUT};
use crate::http::IdleTimeoutStream;
use crate::liveness::WatchedConnection;

/// A plaintext or TLS connection.
pub(crate) trait Transport: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Transport for T {}

impl Connection for Box<dyn Transport> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

/// The service that the connection pool calls for a new connection.
pub(crate) type Connector = BoxCloneSyncService<Uri, TokioIo<Box<dyn Transport>>, io::Error>;

/// Creates a connector. Its connect timeout includes the proxy's tunnel and the TLS handshake.
pub(crate) fn connector(settings: ClientSettings) -> Connector {
    Connector::new(service_fn(move |server| {
        let settings = settings.clone();
        async move {
            let connected = tokio::time::timeout(settings.patience, connect(&settings, server)).await;
            connected.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into())).map(TokioIo::new)
        }
    }))
}

async fn connect(settings: &ClientSettings, server: Uri) -> io::Result<Box<dyn Transport>> {
    let host = server.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
    let is_secure = server.scheme() == Some(&Scheme::HTTPS);

    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    let stream = match settings.proxy.as_ref().filter(|proxy| proxy.applies_to(&host)) {
        Some(proxy) => proxy.tunnel(tcp, &server).await?,
        None => connect_directly(tcp, server).await?,
    };
    crate::liveness::monitor(&stream)?;
    crate::liveness::set_ack_timeout(&stream, Some(settings.ack_timeout));
    let stream = IdleTimeoutStream::new(stream, Some(settings.idleness))
        .writing_while(settings.write_condition.clone());

    if !is_secure {
        return Ok(Box::new(stream));
    }
    let name = ServerName::try_from(host).map_err(io::Error::other)?;
    Ok(Box::new(TlsConnector::from((settings.tls)()?).connect(name, stream).await?))
}

/// The `HOST:PORT` of an absolute URL.
pub(crate) fn endpoint_of(url: &Uri) -> String {
    let default_port = if url.scheme() == Some(&Scheme::HTTPS) { 443 } else { 80 };
    format!("{}:{}", url.host().unwrap_or_default(), url.port_u16().unwrap_or(default_port))
}

/// Connects without a proxy, and records whether the endpoint responds.
async fn connect_directly(tcp: HttpConnector, server: Uri) -> io::Result<TcpStream> {
    let endpoint = endpoint_of(&server);
    let mut connecting = std::pin::pin!(tcp.oneshot(server));
    let connected = loop {
        match tokio::time::timeout(SLOW_CONNECT_TIMEOUT, &mut connecting).await {
            Ok(connected) => break connected.inspect_err(|_| endpoints::record_failure(&endpoint)),
            Err(_) => endpoints::record_failure(&endpoint),
        }
        if endpoints::current_job().is_some_and(|job| endpoints::is_abandoned(&job)) {
            return Err(ErrorKind::TimedOut.into());
        }
    };

    let stream = connected.map_err(|error| to_io_error(&error))?.into_inner();
    endpoints::record_connected(&endpoint, WatchedConnection::new(&stream, stream.peer_addr()?));
    Ok(stream)
}
