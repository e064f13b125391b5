//! A blocking HTTP client. Requests run on a background runtime that keeps running between calls, so
//! connections can be reused by any caller, and the client can be used from any thread.

use std::borrow::Cow;
use std::fmt;
use std::future::Future;
use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::sync::{Arc, OnceLock, mpsc};

pub use axum::body::Body;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HeaderValue};
pub use hyper::http::response::Parts;
pub use hyper::{Method, Request, StatusCode, Uri};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

use crate::client::{self, ClientSettings, RequestError};
use crate::endpoints::{JOB_OF_TASK, current_job};
use crate::failure::ServiceId;
use crate::response::BufferedResponse;
use crate::transfer::Reader;

/// The shared background runtime for HTTP requests.
fn runtime() -> io::Result<&'static Runtime> {
    static RUNTIME: OnceLock<Result<Runtime, String>> = OnceLock::new();
    let built = RUNTIME.get_or_init(|| {
        let built = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .thread_name("http-client")
            .enable_all()
            .build();
        built.map_err(|error| format!("cannot start the HTTP client's threads: {error}"))
    });
    built.as_ref().map_err(|error| io::Error::other(error.clone()))
}

/// Runs a future on the background runtime, and returns a receiver for its result.
///
/// # Errors
/// If the runtime cannot be started.
pub fn begin<T: Send + 'static>(
    request: impl Future<Output = T> + Send + 'static,
) -> io::Result<mpsc::Receiver<T>> {
    let (sender, receiver) = mpsc::sync_channel(1);
    // Ignore a send error: the caller may have dropped the receiver.
    drop(spawn(async move { drop(sender.send(request.await)) })?);
    Ok(receiver)
}

/// Spawns a future on the background runtime, where it can outlive its caller.
///
/// # Errors
/// If the runtime cannot be started.
pub fn spawn<T: Send + 'static>(
    request: impl Future<Output = T> + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    // Tokio instantiates its whole task machinery for each type of future.
    let request: Pin<Box<dyn Future<Output = T> + Send>> = Box::pin(request);
    Ok(runtime()?.spawn(JOB_OF_TASK.scope(current_job(), request)))
}

/// A blocking HTTP client. Clones share their connection pool.
#[derive(Debug, Clone)]
pub struct Client {
    shared: Arc<client::Client<Body>>,
    settings: ClientSettings,
    max_bytes: usize,
}

impl Client {
    /// Creates a client that accepts responses of up to `max_bytes`. The idle timeout also limits each
    /// request's total duration.
    pub fn new(settings: ClientSettings, max_bytes: usize) -> Self {
        Self { shared: Arc::new(client::Client::new(settings.clone())), settings, max_bytes }
    }

    /// Sends a request with an absolute URL, and waits for the complete response.
    ///
    /// # Errors
    /// If no complete response arrives.
    pub fn ask(&self, request: Request<Body>) -> Result<BufferedResponse, RequestError> {
        let client = self.shared.clone();
        let max_bytes = self.max_bytes;
        self.block_on(async move { client.ask(request, max_bytes).await })
    }

    /// Sends a request with an absolute URL. Returns the response's head, and a reader for a body of any
    /// size.
    ///
    /// # Errors
    /// If no response arrives.
    pub fn open(&self, request: Request<Body>) -> Result<(Parts, Reader), RequestError> {
        let client = self.shared.clone();
        self.block_on(async move {
            let (head, body) = client.send(request).await?.into_parts();
            Ok((head, Reader::spawn(body)))
        })
    }

    fn block_on<T: Send + 'static>(
        &self,
        request: impl Future<Output = Result<T, RequestError>> + Send + 'static,
    ) -> Result<T, RequestError> {
        let timeout = self.settings.idleness;
        let receiver = begin(async move {
            tokio::time::timeout(timeout, request).await.unwrap_or_else(|_| {
                let reason = format!("no response within {} s", timeout.as_secs_f32());
                Err(RequestError::after_sending(io::Error::new(ErrorKind::TimedOut, reason)))
            })
        });
        let result = receiver.map_err(RequestError::unsent)?.recv();
        result
            .unwrap_or_else(|_| Err(RequestError::after_sending(io::Error::other("the request was aborted"))))
    }
}

/// A blocking client for one base URL, with its credentials.
#[derive(Clone)]
pub struct Server {
    client: Client,
    /// The base URL, without credentials.
    url: String,
    /// `USER:PASSWORD`, before it is resolved.
    login: Option<String>,
    resolve_login: LoginResolver,
}

/// Replaces the secret references in a login with their current values.
pub type LoginResolver = fn(&str) -> io::Result<Cow<'_, str>>;

/// Shows the URL without credentials.
impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Server").field(&self.url).finish()
    }
}

impl Server {
    /// Creates a client for `http[s]://[USER:PASSWORD@]HOST[:PORT][/PATH]`. A `login` of the form
    /// `USER:PASSWORD` overrides the URL's credentials. Returns `None` for an invalid URL.
    pub fn new(url: &str, login: Option<&str>, client: Client) -> Option<Self> {
        let (scheme, rest) = url.trim().split_once("://")?;
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let (url_credentials, host) = match authority.rsplit_once('@') {
            Some((login, host)) => (Some(login), host),
            None => (None, authority),
        };

        let url = format!("{scheme}://{host}{path}");
        let parsed: Uri = url.parse().ok()?;
        if !["http", "https"].contains(&parsed.scheme_str()?) || parsed.host()?.is_empty() {
            return None;
        }

        let login = login.or(url_credentials).map(str::to_owned);
        Some(Self { client, url, login, resolve_login: |login| Ok(Cow::Borrowed(login)) })
    }

    /// Passes the login through `resolve_login` before each request.
    pub fn with_login_resolver(self, resolve_login: LoginResolver) -> Self {
        Self { resolve_login, ..self }
    }

    /// Uses connections of its own, which check `condition` before each write. If it is false, the request fails with a
    /// transient error, and the server gets no further part of it.
    #[must_use]
    pub fn with_condition(self, condition: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        let Client { settings, max_bytes, .. } = self.client;
        let settings = ClientSettings { write_condition: Some(Arc::new(condition)), ..settings };
        Self { client: Client::new(settings, max_bytes), ..self }
    }

    /// The base URL, without credentials.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The id under which this server's failures are tracked, derived from its URL and credentials.
    pub fn service(&self) -> ServiceId {
        ServiceId::new((&self.url, &self.login))
    }

    /// Sends a request, and waits for the complete response. `path` is empty or starts with `/`.
    ///
    /// # Errors
    /// If no complete response arrives.
    pub fn ask(
        &self,
        method: Method,
        path: &str,
        content_type: &str,
        body: String,
    ) -> Result<BufferedResponse, RequestError> {
        // A trailing `/` may matter to the server, so remove it only when a path is appended.
        let url = if path.is_empty() { &self.url } else { self.url.trim_end_matches('/') };

        let mut request = Request::builder()
            .method(method)
            .uri(format!("{url}{path}"))
            .header(ACCEPT, "application/json")
            .header(CONTENT_TYPE, content_type);
        if let Some(login) = &self.login {
            let login = (self.resolve_login)(login).map_err(RequestError::unsent)?;
            let mut value = HeaderValue::try_from(format!("Basic {}", STANDARD.encode(login.as_bytes())))
                .map_err(|error| RequestError::wrong(format!("{self}{path}: {error}")))?;
            value.set_sensitive(true);
            request = request.header(AUTHORIZATION, value);
        }

        let request = request.body(Body::from(body));
        let request = request.map_err(|error| RequestError::wrong(format!("{self}{path}: {error}")))?;
        self.client.ask(request)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Duration;

    use super::*;
    use crate::client::trusting;

    fn client(timeout: Duration) -> Client {
        Client::new(ClientSettings::new(timeout, trusting(None)), 10)
    }

    /// Starts a server that sends one of these responses per connection. Its thread returns the requests.
    fn start_mock_server(
        responses: &'static [&'static str],
    ) -> (String, std::thread::JoinHandle<Vec<String>>) {
        let listener = TcpListener::bind("127.0.0.1:0").expect("bind a port");
        let url = format!("http://{}", listener.local_addr().expect("the local address"));
        let server_thread = std::thread::spawn(move || {
            let answer = |answer: &&str| {
                let (mut stream, _) = listener.accept().expect("a connection");
                let mut request = Vec::new();
                while !request.ends_with(b"\r\n\r\n") {
                    let mut byte = [0];
                    stream.read_exact(&mut byte).expect("a request");
                    request.extend(byte);
                }
                stream.write_all(answer.as_bytes()).expect("write to the socket");
                // For an empty response, keep the connection open until the client times out.
                let _ = answer.is_empty() && stream.read(&mut [0]).is_ok();
                String::from_utf8_lossy(&request).into_owned()
            };
            responses.iter().map(answer).collect()
        });
        (url, server_thread)
    }

    #[test]
    fn requests_use_the_base_url_and_basic_authentication() {
        let (url, server_thread) =
            start_mock_server(&["HTTP/1.0 200 OK\r\n\r\n{}", "HTTP/1.1 204 No Content\r\n\r\n"]);

        let with_login = url.replace("://", "://ada:a%b@") + "/base/";
        let server = Server::new(&with_login, None, client(Duration::from_secs(20))).expect("a URL");
        assert_eq!(server.to_string(), format!("{url}/base/"));
        let answer = server.ask(Method::GET, "/a?b=c", "text/plain", String::new()).expect("a response");
        assert_eq!((answer.status.as_u16(), answer.text().as_str()), (200, "{}"));

        let server = Server::new(&url, Some("bob:x"), client(Duration::from_secs(20))).expect("a URL");
        assert_eq!(
            server.ask(Method::GET, "", "text/plain", String::new()).expect("the request succeeds").status,
            204
        );

        let requests = server_thread.join().expect("join the server");
        let login = |login| format!("authorization: Basic {}\r\n", STANDARD.encode(login));
        assert!(requests[0].starts_with("GET /base/a?b=c HTTP/1.1\r\n"), "{}", requests[0]);
        assert!(requests[0].contains(&login("ada:a%b")), "{}", requests[0]);
        assert!(requests[1].starts_with("GET / HTTP/1.1\r\n"), "{}", requests[1]);
        assert!(requests[1].contains(&login("bob:x")), "{}", requests[1]);

        for wrong in ["", "a:1", "ftp://a", "http://", "http://:1", "http://a b", "http://a/\nb"] {
            assert!(Server::new(wrong, None, client(Duration::ZERO)).is_none(), "{wrong}");
        }
    }

    #[test]
    fn request_stays_incomplete_if_its_condition_fails_while_it_is_sent() {
        // This exceeds the buffers of both sockets.
        const BODY_BYTES: usize = 64 << 20;
        let listener = TcpListener::bind("127.0.0.1:0").expect("bind a port");
        let url = format!("http://{}", listener.local_addr().expect("the local address"));
        let may_write = Arc::new(AtomicBool::new(true));
        let condition = Arc::clone(&may_write);
        let server_thread = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().expect("a connection");
            stream.read_exact(&mut [0]).expect("the start of the request");
            may_write.store(false, Ordering::SeqCst);
            io::copy(&mut stream, &mut io::sink()).expect("the rest of the request")
        });

        let server = Server::new(&url, None, client(Duration::from_secs(20))).expect("a URL");
        let server = server.with_condition(move || condition.load(Ordering::SeqCst));
        let error =
            server.ask(Method::POST, "", "text/plain", "a".repeat(BODY_BYTES)).expect_err("no response");
        assert!(error.is_transient() && error.reason.kind() != ErrorKind::TimedOut, "{error}");
        assert!(server_thread.join().expect("join the server") < BODY_BYTES as u64);
    }

    #[test]
    fn oversized_or_late_responses_are_errors() {
        let (url, _server_thread) =
            start_mock_server(&["HTTP/1.1 200 OK\r\nContent-Length: 11\r\n\r\n01234567890", ""]);
        let ask = |time| client(time).ask(Request::get(&url).body(Body::empty()).expect("a request"));
        let long = ask(Duration::from_secs(20)).expect_err("the response is too large");
        assert!(!long.is_transient() && long.to_string().contains("larger than 10 bytes"), "{long}");
        let late = ask(Duration::from_millis(200)).expect_err("the response times out");
        assert!(late.is_transient() && late.is_sent && late.reason.kind() == ErrorKind::TimedOut, "{late}");
    }
}
