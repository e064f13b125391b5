//! Serves HTTP connections, optionally over TLS, with a connection limit. When the server is full, slow
//! clients are evicted in favor of new ones (`connection_limit`). Each request has a time limit, and idle
//! connections can be closed.
//!
//! Invariants: a client that half-closes its connection, as `nc` does at the end of its input, still gets its
//! response. A client that sends plaintext to a TLS-only port gets an error that says so.

use std::collections::HashMap;
use std::convert::Infallible;
use std::future::Future;
use std::io::{self, ErrorKind, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::BoxError;
use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{ConnectInfo, Request};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::serve::Listener;
use hyper::body::{Frame, Incoming, SizeHint};
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use parking_lot::{Mutex, MutexGuard};
use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::{Instant, MissedTickBehavior, Sleep, interval, sleep, timeout};
use tokio_rustls::TlsAcceptor;

use crate::client::WriteCondition;
use crate::connection_limit::{ConnectionNumber, ConnectionSlots};

/// The first byte of a TLS connection.
const TLS_HANDSHAKE_BYTE: u8 = 22;

/// Timeout for a client's first bytes, and again for the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for a request's headers, from their first byte.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// How often the server checks for expired header timeouts.
const TIMEOUT_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The connection limit and the timeouts of an HTTP server.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// The maximum number of concurrent connections.
    pub connections: usize,
    /// The idle timeout of a connection. `None` disables it.
    pub idleness: Option<Duration>,
    /// The timeout for reading a request body. `None` disables it.
    pub body: Option<Duration>,
    /// Paths that are served even when all connections are busy, such as health checks.
    pub always: &'static [&'static str],
}

/// The TLS configuration of a port.
#[derive(Clone)]
pub struct ListenerTls {
    /// Returns the configuration for a new connection, so that renewed keys take effect.
    pub config: Arc<dyn Fn() -> Arc<ServerConfig> + Send + Sync>,
    /// Whether the port also accepts plaintext connections.
    pub takes_plain: bool,
}

impl std::fmt::Debug for ListenerTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Secured").field("takes_plain", &self.takes_plain).finish_non_exhaustive()
    }
}

/// A client's TLS certificate. After the handshake has verified the certificate, the server attaches it to
/// each of the client's requests.
#[derive(Debug, Clone)]
pub struct ClientCertificate(pub CertificateDer<'static>);

/// Accepts and serves connections forever. Each request carries a `ConnectInfo<SocketAddr>`, and a
/// [`ClientCertificate`] if one was presented.
pub async fn serve(
    mut listener: TcpListener,
    router: Router,
    limits: Limits,
    tls: Option<ListenerTls>,
) -> Infallible {
    let limiter = Arc::new(ConnectionLimiter::new(limits.connections));
    let mut timeout_checks = interval(TIMEOUT_CHECK_INTERVAL);
    timeout_checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let (stream, peer) = tokio::select! {
            accepted = Listener::accept(&mut listener) => accepted,
            _ = timeout_checks.tick() => {
                limiter.close_overdue();
                continue;
            }
        };
        let Some((permit, evicted)) = ConnectionLimiter::admit(&limiter, peer) else { continue };
        // Disable Nagle's algorithm, because clients wait for each response.
        let _ = stream.set_nodelay(true);

        let router = router.clone();
        let tls = tls.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = handle_connection(stream, peer, limits, router, tls, permit) => {}
                // The connection was evicted.
                _ = evicted => {}
            }
        });
        // Let the new connection read its request before the next one can evict it.
        yield_now().await;
    }
}

/// Serves one connection until either side closes it.
async fn handle_connection(
    stream: TcpStream,
    peer: SocketAddr,
    limits: Limits,
    router: Router,
    tls: Option<ListenerTls>,
    permit: Arc<ConnectionPermit>,
) {
    let (stream, router) = match &tls {
        None => (stream, router),
        Some(tls) => match peek_first_byte(&stream).await {
            None => return,
            Some(TLS_HANDSHAKE_BYTE) => return serve_tls(stream, peer, limits, router, tls, permit).await,
            Some(_) if tls.takes_plain => (stream, router),
            Some(_) => (stream, Router::new().fallback(async || tls_required_response())),
        },
    };

    let stream =
        IdleTimeoutStream { permit: Some(permit.clone()), ..IdleTimeoutStream::new(stream, limits.idleness) };
    serve_requests(stream, peer, None, router, limits, permit).await;
}

/// A server's connection slots, and the channels through which connections are evicted.
struct ConnectionLimiter {
    slots: Mutex<(ConnectionSlots, HashMap<ConnectionNumber, oneshot::Sender<()>>)>,
}

impl ConnectionLimiter {
    fn new(connections: usize) -> Self {
        Self { slots: Mutex::new((ConnectionSlots::new(connections, HEADER_TIMEOUT), HashMap::new())) }
    }

    fn slots(&self) -> MutexGuard<'_, (ConnectionSlots, HashMap<ConnectionNumber, oneshot::Sender<()>>)> {
        self.slots.lock()
    }

    /// Returns a permit, and a receiver that completes on eviction. Returns `None` at twice the connection
    /// limit.
    fn admit(
        limiter: &Arc<Self>,
        peer: SocketAddr,
    ) -> Option<(Arc<ConnectionPermit>, oneshot::Receiver<()>)> {
        let mut slots = limiter.slots();
        let (slots, evictors) = &mut *slots;
        let admission = slots.admit(peer.ip().to_canonical(), Instant::now().into_std())?;
        // Dropping the sender notifies the evicted connection.
        admission.evicted.and_then(|number| evictors.remove(&number));

        let (evictor, eviction) = oneshot::channel();
        evictors.insert(admission.number, evictor);
        let number = admission.number;
        let is_over_limit = admission.is_over_limit;
        Some((Arc::new(ConnectionPermit { limiter: limiter.clone(), number, is_over_limit }), eviction))
    }

    fn close_overdue(&self) {
        let mut slots = self.slots();
        let (slots, evictors) = &mut *slots;
        for number in slots.overdue(Instant::now().into_std()) {
            evictors.remove(&number);
        }
    }
}

/// A connection's permit to use one of the server's slots.
struct ConnectionPermit {
    limiter: Arc<ConnectionLimiter>,
    number: ConnectionNumber,
    /// Whether the connection exceeded the limit when it was admitted.
    is_over_limit: bool,
}

impl ConnectionPermit {
    fn update_slot(&self, update: impl FnOnce(&mut ConnectionSlots, ConnectionNumber, std::time::Instant)) {
        update(&mut self.limiter.slots().0, self.number, Instant::now().into_std());
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut slots = self.limiter.slots();
        slots.0.release(self.number);
        slots.1.remove(&self.number);
    }
}

/// A request body with a timeout.
struct TimedBody {
    body: Incoming,
    permit: Arc<ConnectionPermit>,
    deadline: Option<Pin<Box<Sleep>>>,
}

impl hyper::body::Body for TimedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        if frame.is_pending()
            && self.deadline.as_mut().is_some_and(|deadline| deadline.as_mut().poll(context).is_ready())
        {
            return Poll::Ready(Some(Err("timed out reading the request body".into())));
        }
        if matches!(frame, Poll::Ready(None)) || self.body.is_end_stream() {
            self.permit.update_slot(|slots, number, _| slots.on_request_complete(number));
        }
        frame.map_err(Into::into)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Peeks at the client's first byte. Returns `None` if it sends nothing in time.
async fn peek_first_byte(stream: &TcpStream) -> Option<u8> {
    let mut first = [0];
    let peeked_bytes = timeout(HANDSHAKE_TIMEOUT, stream.peek(&mut first)).await.ok()?.ok()?;
    (peeked_bytes > 0).then_some(first[0])
}

/// The `code` in the JSON response to a plaintext request on a TLS-only port.
pub const TLS_REQUIRED: &str = "tls-required";

/// The response to a plaintext request on a TLS-only port.
fn tls_required_response() -> impl IntoResponse {
    let headers = [(header::CONTENT_TYPE, "application/json; charset=UTF-8"), (header::CONNECTION, "close")];
    let message = "This port speaks HTTPS, and the request came without TLS.";
    (StatusCode::BAD_REQUEST, headers, format!(r#"{{"errors":["{message}"],"code":"{TLS_REQUIRED}"}}"#))
}

/// The response to a request that arrives while all connections are busy.
fn busy_response() -> Response {
    let headers = [
        (header::CONTENT_TYPE, "application/json; charset=UTF-8"),
        (header::CONNECTION, "close"),
        (header::RETRY_AFTER, "1"),
    ];
    let text = r#"{"errors":["Too many requests are being worked on; try again."]}"#;
    (StatusCode::SERVICE_UNAVAILABLE, headers, text).into_response()
}

async fn serve_tls(
    stream: TcpStream,
    peer: SocketAddr,
    limits: Limits,
    router: Router,
    tls: &ListenerTls,
    permit: Arc<ConnectionPermit>,
) {
    let acceptor = TlsAcceptor::from((tls.config)());
    let stream =
        IdleTimeoutStream { permit: Some(permit.clone()), ..IdleTimeoutStream::new(stream, limits.idleness) };
    let handshake = timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await;

    match handshake.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into())) {
        Ok(stream) => {
            let presented = stream.get_ref().1.peer_certificates().and_then(|presented| presented.first());
            let certificate = presented.map(|presented| ClientCertificate(presented.clone().into_owned()));
            // Reset the connection to idle, so that the TLS handshake's bytes do not start the header
            // timeout.
            permit.update_slot(|slots, number, now| slots.on_response_ready(number, now));
            serve_requests(stream, peer, certificate, router, limits, permit).await;
        }
        Err(error) => tracing::info!(%peer, %error, "TLS with an HTTP client failed"),
    }
}

async fn serve_requests(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    peer: SocketAddr,
    certificate: Option<ClientCertificate>,
    router: Router,
    limits: Limits,
    permit: Arc<ConnectionPermit>,
) {
    let router = TowerToHyperService::new(router);
    let service = service_fn(move |request: Request<Incoming>| {
        let has_body = !hyper::body::Body::is_end_stream(request.body());
        permit.update_slot(|slots, number, now| slots.on_request_head(number, has_body, now));
        let is_rejected = permit.is_over_limit && !limits.always.contains(&request.uri().path());

        let mut request = request.map(|body| {
            let limit = limits.body.map(|limit| Box::pin(sleep(limit)));
            Body::new(TimedBody { body, permit: permit.clone(), deadline: limit })
        });
        request.extensions_mut().insert(ConnectInfo(peer));
        if let Some(certificate) = &certificate {
            request.extensions_mut().insert(certificate.clone());
        }

        let pending = router.call(request);
        let permit = permit.clone();
        async move {
            let response = if is_rejected { Ok(busy_response()) } else { pending.await };
            permit.update_slot(|slots, number, now| slots.on_response_ready(number, now));
            response
        }
    });

    let served = http1::Builder::new().half_close(true).serve_connection(TokioIo::new(stream), service).await;
    if let Err(error) = served {
        tracing::debug!(%peer, %error, "an HTTP connection has failed");
    }
}

/// A connection that fails after an idle timeout.
pub(crate) struct IdleTimeoutStream {
    stream: TcpStream,
    /// The idle timeout and its timer.
    idle_timer: Option<(Duration, Pin<Box<Sleep>>)>,
    /// A server connection's permit, which is notified of incoming bytes.
    permit: Option<Arc<ConnectionPermit>>,
    write_condition: Option<WriteCondition>,
}

impl IdleTimeoutStream {
    pub(crate) fn new(stream: TcpStream, idleness: Option<Duration>) -> Self {
        let idle_timer = idleness.map(|timeout| (timeout, Box::pin(sleep(timeout))));
        Self { stream, idle_timer, permit: None, write_condition: None }
    }

    /// Makes each write fail unless the condition holds.
    pub(crate) fn writing_while(self, write_condition: Option<WriteCondition>) -> Self {
        Self { write_condition, ..self }
    }

    fn check_write_condition(&self) -> io::Result<()> {
        if self.write_condition.as_ref().is_some_and(|may_write| !may_write()) {
            return Err(io::Error::new(ErrorKind::ConnectionAborted, "the request was abandoned"));
        }
        Ok(())
    }

    /// Applies the idle timeout to the result of an I/O poll. Progress resets the idle timer, and a pending
    /// poll fails once the timer expires.
    fn apply_idle_timeout<T>(
        &mut self,
        context: &mut Context<'_>,
        polled: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let Some((timeout, idle)) = &mut self.idle_timer else { return polled };
        match polled {
            Poll::Ready(Ok(done)) => {
                idle.as_mut().reset(Instant::now() + *timeout);
                Poll::Ready(Ok(done))
            }
            Poll::Pending if idle.as_mut().poll(context).is_ready() => {
                Poll::Ready(Err(ErrorKind::TimedOut.into()))
            }
            other => other,
        }
    }
}

impl AsyncRead for IdleTimeoutStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let filled_before = buffer.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(context, buffer);
        if buffer.filled().len() > filled_before
            && let Some(permit) = &self.permit
        {
            permit.update_slot(|slots, number, now| slots.on_bytes(number, now));
        }
        self.apply_idle_timeout(context, polled)
    }
}

impl AsyncWrite for IdleTimeoutStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_write_condition()?;
        let polled = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.apply_idle_timeout(context, polled)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_write_condition()?;
        let polled = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.apply_idle_timeout(context, polled)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use axum::routing::{get, post};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::sync::Notify;

    use super::*;

    const BODY_TIMEOUT: Duration = Duration::from_millis(50);

    async fn connect(address: SocketAddr, sent: impl Into<String>) -> TcpStream {
        let mut stream = TcpStream::connect(address).await.expect("connect");
        stream.write_all(sent.into().as_bytes()).await.expect("write to the socket");
        stream
    }

    /// Reads a response's status. Returns `None` if the connection is closed first.
    async fn read_status(mut stream: TcpStream) -> Option<u16> {
        let mut response = [0; 12];
        stream.read_exact(&mut response).await.ok()?;
        std::str::from_utf8(&response[9..]).ok()?.parse().ok()
    }

    /// Starts a server. `/` responds at once, `/late` signals `started` and waits for `resume`, and `/body`
    /// reads the body first.
    async fn start_server(connections: usize, started: Arc<Notify>, resume: Arc<Notify>) -> SocketAddr {
        let late = move || {
            let started = started.clone();
            let resume = resume.clone();
            async move {
                started.notify_one();
                resume.notified().await;
            }
        };
        let router = Router::new()
            .route("/", get(async || ()))
            .route("/health", get(async || ()))
            .route("/late", get(late))
            .route("/body", post(async |_: Bytes| ()));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind a port");
        let address = listener.local_addr().expect("the local address");
        let limits = Limits { connections, idleness: None, body: Some(BODY_TIMEOUT), always: &["/health"] };
        tokio::spawn(serve(listener, router, limits, None));
        address
    }

    fn run<T>(test: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(test)
    }

    #[test]
    fn idle_connection_is_evicted_when_the_server_is_full() {
        run(async {
            let address = start_server(2, Arc::default(), Arc::default()).await;
            let silent = connect(address, "").await;
            let slow = connect(address, "GET / HT").await;
            assert_eq!(
                read_status(connect(address, "GET / HTTP/1.1\r\nHost: a\r\n\r\n").await).await,
                Some(200)
            );
            assert_eq!(read_status(silent).await, None);
            // The slow connection has kept its slot.
            let mut slow = slow;
            slow.write_all(b"TP/1.1\r\nHost: a\r\n\r\n").await.expect("write to the socket");
            assert_eq!(read_status(slow).await, Some(200));
        });
    }

    #[test]
    fn health_checks_are_served_while_all_connections_are_busy() {
        run(async {
            let started = Arc::new(Notify::new());
            let resume = Arc::new(Notify::new());
            let address = start_server(1, started.clone(), resume.clone()).await;
            let send_get = |path: &str| connect(address, format!("GET {path} HTTP/1.1\r\nHost: a\r\n\r\n"));
            let late = send_get("/late").await;
            started.notified().await;
            assert_eq!(read_status(send_get("/").await).await, Some(503));
            assert_eq!(read_status(send_get("/health").await).await, Some(200));
            resume.notify_one();
            assert_eq!(read_status(late).await, Some(200));
        });
    }

    #[test]
    fn incomplete_request_body_times_out() {
        run(async {
            let address = start_server(2, Arc::default(), Arc::default()).await;
            let head = "POST /body HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\n\r\n";
            assert_eq!(read_status(connect(address, format!("{head}abcd")).await).await, Some(200));
            assert_eq!(read_status(connect(address, format!("{head}ab")).await).await, Some(400));
        });
    }
}
