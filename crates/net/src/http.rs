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
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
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
use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::{Instant, MissedTickBehavior, Sleep, interval, sleep, timeout};
use tokio_rustls::TlsAcceptor;

use crate::connection_limit::{ConnectionNumber, ConnectionSlots};

/// The first byte of a TLS connection.
const HANDSHAKE: u8 = 22;

/// Timeout for a client's first bytes, and again for the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for a request's headers, from their first byte.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// How often the server checks for expired header timeouts.
const TIMEOUT_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The connection limit and the timeouts of an HTTP server.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Connections at once.
    pub connections: usize,
    /// How long nothing may happen on one; `None`: for ever.
    pub idleness: Option<Duration>,
    /// How long the body of a request may take; `None`: for ever.
    pub body: Option<Duration>,
    /// Paths that are answered also while all connections are being worked for: health checks.
    pub always: &'static [&'static str],
}

/// The TLS configuration of a port.
#[derive(Clone)]
pub struct ListenerTls {
    /// Gives what a new connection is to use: keys may have been renewed.
    pub config: Arc<dyn Fn() -> Arc<ServerConfig> + Send + Sync>,
    /// Whether those are answered as well who speak without TLS.
    pub takes_plain: bool,
}

impl std::fmt::Debug for ListenerTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Secured").field("takes_plain", &self.takes_plain).finish_non_exhaustive()
    }
}

/// A client's certificate. Once the handshake has verified it, it is attached to each of the client's
/// requests.
#[derive(Debug, Clone)]
pub struct ClientCertificate(pub CertificateDer<'static>);

/// Answers whoever connects, for ever. Requests know their client by `ConnectInfo<SocketAddr>`, and by [`ClientCertificate`].
pub async fn serve(
    mut listener: TcpListener,
    router: Router,
    limits: Limits,
    secured: Option<ListenerTls>,
) -> Infallible {
    let room = Arc::new(ConnectionLimiter::new(limits.connections));
    let mut looks = interval(TIMEOUT_CHECK_INTERVAL);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let (stream, peer) = tokio::select! {
            accepted = Listener::accept(&mut listener) => accepted,
            _ = looks.tick() => {
                room.end_overdue();
                continue;
            }
        };
        let Some((seat, gives_way)) = ConnectionLimiter::enter(&room, peer) else { continue };
        // Answers are waited for.
        let _ = stream.set_nodelay(true);
        let (router, secured) = (router.clone(), secured.clone());
        tokio::spawn(async move {
            tokio::select! {
                () = converse(stream, peer, limits, router, secured, seat) => {}
                // Its place was given to somebody else.
                _ = gives_way => {}
            }
        });
        // Who has a place is heard before the next one comes, who may take it.
        yield_now().await;
    }
}

/// Answers one client until he or the server has had enough.
async fn converse(
    stream: TcpStream,
    peer: SocketAddr,
    limits: Limits,
    router: Router,
    secured: Option<ListenerTls>,
    seat: Arc<ConnectionPermit>,
) {
    let (stream, router) = match &secured {
        None => (stream, router),
        Some(secured) => match begin(&stream).await {
            None => return,
            Some(HANDSHAKE) => return answer_secured(stream, peer, limits, router, secured, seat).await,
            Some(_) if secured.takes_plain => (stream, router),
            Some(_) => (stream, Router::new().fallback(async || needs_tls())),
        },
    };
    let stream =
        IdleTimeoutStream { seat: Some(seat.clone()), ..IdleTimeoutStream::new(stream, limits.idleness) };
    answer(stream, peer, None, router, limits, seat).await;
}

/// A server's connection slots, and the channels through which connections are evicted.
struct ConnectionLimiter {
    places: Mutex<(ConnectionSlots, HashMap<ConnectionNumber, oneshot::Sender<()>>)>,
}

impl ConnectionLimiter {
    fn new(connections: usize) -> Self {
        Self { places: Mutex::new((ConnectionSlots::new(connections, HEADER_TIMEOUT), HashMap::new())) }
    }

    fn places(&self) -> MutexGuard<'_, (ConnectionSlots, HashMap<ConnectionNumber, oneshot::Sender<()>>)> {
        self.places.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Gives a place, and what ends when it has to be left. `None`: there are far too many.
    fn enter(room: &Arc<Self>, peer: SocketAddr) -> Option<(Arc<ConnectionPermit>, oneshot::Receiver<()>)> {
        let mut places = room.places();
        let (places, told) = &mut *places;
        let entered = places.enter(peer.ip().to_canonical(), Instant::now().into_std())?;
        // To be dropped is to be told.
        entered.gives_way.and_then(|number| told.remove(&number));
        let (tell, leaves) = oneshot::channel();
        told.insert(entered.number, tell);
        let (number, is_crowded) = (entered.number, entered.is_crowded);
        Some((Arc::new(ConnectionPermit { room: room.clone(), number, is_crowded }), leaves))
    }

    fn end_overdue(&self) {
        let mut places = self.places();
        let (places, told) = &mut *places;
        for number in places.overdue(Instant::now().into_std()) {
            told.remove(&number);
        }
    }
}

/// A connection's permit to use one of the server's slots.
struct ConnectionPermit {
    room: Arc<ConnectionLimiter>,
    number: ConnectionNumber,
    /// It was one too many when it came.
    is_crowded: bool,
}

impl ConnectionPermit {
    fn note(&self, what: impl FnOnce(&mut ConnectionSlots, ConnectionNumber, std::time::Instant)) {
        what(&mut self.room.places().0, self.number, Instant::now().into_std());
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut places = self.room.places();
        places.0.leave(self.number);
        places.1.remove(&self.number);
    }
}

/// A request body with a timeout.
struct TimedBody {
    body: Incoming,
    seat: Arc<ConnectionPermit>,
    limit: Option<Pin<Box<Sleep>>>,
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
            && self.limit.as_mut().is_some_and(|limit| limit.as_mut().poll(context).is_ready())
        {
            return Poll::Ready(Some(Err("timed out reading the request body".into())));
        }
        if matches!(frame, Poll::Ready(None)) || self.body.is_end_stream() {
            self.seat.note(|places, number, _| places.works(number));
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

/// The first byte that a client sends, which is left to be read; `None`: it sends nothing.
async fn begin(stream: &TcpStream) -> Option<u8> {
    let mut first = [0];
    let sent = timeout(HANDSHAKE_TIMEOUT, stream.peek(&mut first)).await.ok()?.ok()?;
    (sent > 0).then_some(first[0])
}

/// Says what is wrong to who speaks without TLS where it is needed.
fn needs_tls() -> impl IntoResponse {
    let kind = [(header::CONTENT_TYPE, "application/json; charset=UTF-8"), (header::CONNECTION, "close")];
    (
        StatusCode::BAD_REQUEST,
        kind,
        r#"{"errors":["This port speaks HTTPS, and the request came without TLS."]}"#,
    )
}

/// Says that there is no time for a request.
fn is_busy() -> Response {
    let kind = [
        (header::CONTENT_TYPE, "application/json; charset=UTF-8"),
        (header::CONNECTION, "close"),
        (header::RETRY_AFTER, "1"),
    ];
    let text = r#"{"errors":["Too many requests are being worked on; try again."]}"#;
    (StatusCode::SERVICE_UNAVAILABLE, kind, text).into_response()
}

async fn answer_secured(
    stream: TcpStream,
    peer: SocketAddr,
    limits: Limits,
    router: Router,
    secured: &ListenerTls,
    seat: Arc<ConnectionPermit>,
) {
    let acceptor = TlsAcceptor::from((secured.config)());
    let stream =
        IdleTimeoutStream { seat: Some(seat.clone()), ..IdleTimeoutStream::new(stream, limits.idleness) };
    let agreed = timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await;
    match agreed.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into())) {
        Ok(stream) => {
            let shown = stream.get_ref().1.peer_certificates().and_then(|shown| shown.first());
            let certificate = shown.map(|shown| ClientCertificate(shown.clone().into_owned()));
            // The handshake's bytes begin no request.
            seat.note(|places, number, now| places.answered(number, now));
            answer(stream, peer, certificate, router, limits, seat).await;
        }
        Err(error) => tracing::info!(%peer, %error, "TLS with an HTTP client failed"),
    }
}

async fn answer(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    peer: SocketAddr,
    certificate: Option<ClientCertificate>,
    router: Router,
    limits: Limits,
    seat: Arc<ConnectionPermit>,
) {
    let router = TowerToHyperService::new(router);
    let answer = service_fn(move |request: Request<Incoming>| {
        let has_body = !hyper::body::Body::is_end_stream(request.body());
        seat.note(|places, number, now| places.asked(number, has_body, now));
        let is_refused = seat.is_crowded && !limits.always.contains(&request.uri().path());
        let mut request = request.map(|body| {
            let limit = limits.body.map(|limit| Box::pin(sleep(limit)));
            Body::new(TimedBody { body, seat: seat.clone(), limit })
        });
        request.extensions_mut().insert(ConnectInfo(peer));
        if let Some(certificate) = &certificate {
            request.extensions_mut().insert(certificate.clone());
        }
        let (answered, seat) = (router.call(request), seat.clone());
        async move {
            let answer = if is_refused { Ok(is_busy()) } else { answered.await };
            seat.note(|places, number, now| places.answered(number, now));
            answer
        }
    });
    let served = http1::Builder::new().half_close(true).serve_connection(TokioIo::new(stream), answer).await;
    if let Err(error) = served {
        tracing::debug!(%peer, %error, "an HTTP connection has failed");
    }
}

/// A connection that fails after an idle timeout.
pub(crate) struct IdleTimeoutStream {
    stream: TcpStream,
    /// How long that may be, and when it has been so long.
    idle: Option<(Duration, Pin<Box<Sleep>>)>,
    /// Its place at a server, which is told of what comes.
    seat: Option<Arc<ConnectionPermit>>,
}

impl IdleTimeoutStream {
    pub(crate) fn new(stream: TcpStream, idleness: Option<Duration>) -> Self {
        Self { stream, idle: idleness.map(|timeout| (timeout, Box::pin(sleep(timeout)))), seat: None }
    }

    /// What has come of an attempt, unless the time is over.
    fn or_idle<T>(&mut self, context: &mut Context<'_>, tried: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        let Some((timeout, idle)) = &mut self.idle else { return tried };
        match tried {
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
        let before = buffer.filled().len();
        let tried = Pin::new(&mut self.stream).poll_read(context, buffer);
        if let Some(seat) = self.seat.as_ref().filter(|_| buffer.filled().len() > before) {
            seat.note(|places, number, now| places.hears(number, now));
        }
        self.or_idle(context, tried)
    }
}

impl AsyncWrite for IdleTimeoutStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let tried = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.or_idle(context, tried)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let tried = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.or_idle(context, tried)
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

#[deprecated(note = "renamed to `ListenerTls`")]
#[doc(hidden)]
pub use self::ListenerTls as Secured;

#[cfg(test)]
mod tests {
    use axum::routing::{get, post};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::sync::Notify;

    use super::*;

    const BODY: Duration = Duration::from_millis(50);

    async fn connect(address: SocketAddr, sent: impl Into<String>) -> TcpStream {
        let mut stream = TcpStream::connect(address).await.expect("connected");
        stream.write_all(sent.into().as_bytes()).await.expect("sent");
        stream
    }

    /// The status of an answer; `None`: the connection was closed without one.
    async fn status(mut stream: TcpStream) -> Option<u16> {
        let mut answer = [0; 12];
        stream.read_exact(&mut answer).await.ok()?;
        std::str::from_utf8(&answer[9..]).ok()?.parse().ok()
    }

    /// Answers `/` at once, `/late` when it is told to after it has said that it is asked, and `/body` when it has that.
    async fn served(connections: usize, asked: Arc<Notify>, told: Arc<Notify>) -> SocketAddr {
        let late = move || {
            let (asked, told) = (asked.clone(), told.clone());
            async move {
                asked.notify_one();
                told.notified().await;
            }
        };
        let router = Router::new()
            .route("/", get(async || ()))
            .route("/health", get(async || ()))
            .route("/late", get(late))
            .route("/body", post(async |_: Bytes| ()));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound");
        let limits = Limits { connections, idleness: None, body: Some(BODY), always: &["/health"] };
        tokio::spawn(serve(listener, router, limits, None));
        address
    }

    fn run<T>(test: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(test)
    }

    #[test]
    fn who_keeps_the_server_waiting_gives_way() {
        run(async {
            let address = served(2, Arc::default(), Arc::default()).await;
            let (silent, slow) = (connect(address, "").await, connect(address, "GET / HT").await);
            assert_eq!(status(connect(address, "GET / HTTP/1.1\r\nHost: a\r\n\r\n").await).await, Some(200));
            assert_eq!(status(silent).await, None);
            // There is room for the other one again.
            let mut slow = slow;
            slow.write_all(b"TP/1.1\r\nHost: a\r\n\r\n").await.expect("sent");
            assert_eq!(status(slow).await, Some(200));
        });
    }

    #[test]
    fn health_checks_are_answered_while_all_are_worked_for() {
        run(async {
            let (asked, told) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
            let address = served(1, asked.clone(), told.clone()).await;
            let ask = |path: &str| connect(address, format!("GET {path} HTTP/1.1\r\nHost: a\r\n\r\n"));
            let late = ask("/late").await;
            asked.notified().await;
            assert_eq!(status(ask("/").await).await, Some(503));
            assert_eq!(status(ask("/health").await).await, Some(200));
            told.notify_one();
            assert_eq!(status(late).await, Some(200));
        });
    }

    #[test]
    fn a_body_has_its_time() {
        run(async {
            let address = served(2, Arc::default(), Arc::default()).await;
            let head = "POST /body HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\n\r\n";
            assert_eq!(status(connect(address, format!("{head}abcd")).await).await, Some(200));
            assert_eq!(status(connect(address, format!("{head}ab")).await).await, Some(400));
        });
    }
}
