//! The HTTP client that all commands use for JobManagers, with TLS and credentials from the configuration and
//! the environment.
//!
//! Invariant: no command-line argument contains a password, which other users of the machine could see. The
//! configuration names an environment variable or a file instead.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue, LOCATION};
use serde::de::DeserializeOwned;
use serde_json::Value;
use streamkeeper_cluster::config::{ClusterConfig, LOGIN};
use streamkeeper_cluster::peer::slow_requests;
use streamkeeper_dataflow::config::Config;
use streamkeeper_net::blocking::{Body, Client, Method, Request};
use streamkeeper_net::client::{ClientSettings, RequestError, Tls, trusting};
use streamkeeper_net::proxy::Proxy;
use streamkeeper_net::response::BufferedResponse;

use crate::Failure;

/// The environment variable with `user:password` or a token, unless the configuration names another location.
const LOGIN_ENV: &str = "STREAMKEEPER_LOGIN";

/// The environment variable with extra request headers, one `name:value` per line, as in Flink's CLI.
const HEADERS_ENV: &str = "FLINK_REST_CLIENT_HEADERS";

/// The hint that tells the user how to supply credentials when a server requires authentication.
pub(crate) const LOGIN_HINT: &str = "put user:password, or a token, into $STREAMKEEPER_LOGIN, or into a file named by \
 security.rest.login: file:PATH. If the cluster has no users, `streamkeeper user admin` on its host prints the login";

/// Timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of redirects. A standby may redirect to the leader, and a proxy to the HTTPS address.
const MAX_REDIRECTS: usize = 5;

/// A response's parsed body. It displays as the JSON that the server has sent, which is what `--json` prints.
pub struct Response<T> {
    pub body: T,
    pub(crate) json: Value,
}

impl<T: DeserializeOwned> Response<T> {
    /// Parses a body. All bodies are parsed here, so that each type is compiled for one deserializer.
    pub fn parse(json: Value) -> Result<Self, Failure> {
        Ok(Self { body: T::deserialize(&json).map_err(invalid_response_error)?, json })
    }
}

/// Parses the body of a response from Flink, or returns `None` if it has another format.
pub(crate) fn parse_text<T: DeserializeOwned>(text: &str) -> Option<T> {
    Some(Response::parse(text.parse().ok()?).ok()?.body)
}

fn invalid_response_error(error: serde_json::Error) -> Failure {
    Failure::job(format!("cannot parse the JobManager's response: {error}"))
}

impl<T> Deref for Response<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.body
    }
}

impl<T> fmt::Display for Response<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.json.fmt(formatter)
    }
}

/// An HTTP client for JobManagers.
#[derive(Clone)]
pub struct RestClient {
    client: Client,
    /// For [`Self::ask_while_alive`].
    slow_client: Client,
    probe_client: Client,
    headers: HeaderMap,
    scheme: &'static str,
}

impl RestClient {
    /// Creates a client with the request `timeout` and the response limit `max_bytes`. TLS is enabled if the
    /// configuration requires it, or if `address` starts with `https://`.
    pub fn new(
        config: &Config,
        timeout: Duration,
        max_bytes: usize,
        address: Option<&str>,
    ) -> Result<Self, Failure> {
        let cluster = ClusterConfig::new(config.clone());
        let headers = default_headers(&cluster)?;

        let is_secure =
            cluster.rest_is_secure() || address.is_some_and(|address| address.starts_with("https://"));
        let tls: Tls = if is_secure {
            let settings = cluster.rest_certificates();
            let tls = streamkeeper_tls::client(streamkeeper_cluster::peer::tls::names(&settings), &settings);
            let tls = tls
                .map_err(|error| Failure::usage(format!("cannot configure TLS for the REST API: {error}")))?;
            Arc::new(move || Ok(tls.clone()))
        } else {
            trusting(None)
        };

        let settings = ClientSettings {
            patience: CONNECT_TIMEOUT.min(timeout),
            proxy: Proxy::of_environment(),
            ..ClientSettings::new(timeout, tls)
        };
        let scheme = if is_secure { "https" } else { "http" };
        let client_with = |idleness| Client::new(ClientSettings { idleness, ..settings.clone() }, max_bytes);
        Ok(Self {
            client: client_with(timeout),
            slow_client: client_with(slow_requests::TIMEOUT),
            probe_client: client_with(slow_requests::PROBE_TIMEOUT),
            headers,
            scheme,
        })
    }

    /// Like [`Self::ask`], for one of the [`slow_requests`]. Also gives up if `is_interrupted` holds when a
    /// probe is due.
    pub(crate) fn ask_while_alive(
        &self,
        address: &str,
        method: &Method,
        path: &str,
        body: &Value,
        is_interrupted: impl Fn() -> bool,
    ) -> Result<BufferedResponse, RequestError> {
        let slow = Self { client: self.slow_client.clone(), ..self.clone() };
        let request = (address.to_owned(), method.clone(), path.to_owned(), body.clone());
        let (sender, responses) = mpsc::sync_channel(1);
        let send = move || {
            let (address, method, path, body) = request;
            // Ignore a send error: the caller may have given up.
            drop(sender.send(slow.ask(&address, &method, &path, Some(&body))));
        };
        let thread = std::thread::Builder::new().name("rest-request".into()).spawn(send);
        thread.map_err(|error| RequestError::wrong(format!("cannot start a thread: {error}")))?;

        let probe = Self { client: self.probe_client.clone(), ..self.clone() };
        loop {
            match responses.recv_timeout(slow_requests::PROBE_INTERVAL) {
                Ok(response) => return response,
                Err(RecvTimeoutError::Timeout) if !is_interrupted() => {}
                Err(_) => return Err(RequestError::wrong("the request was aborted".into())),
            }
            if let Err(mut error) = probe.ask(address, &Method::GET, slow_requests::PROBE_PATH, None) {
                // The request may have arrived even if the probe has not.
                error.is_sent = true;
                return responses.try_recv().unwrap_or(Err(error));
            }
        }
    }

    /// Sends a request to the JobManager at an address, following redirects.
    pub fn ask(
        &self,
        address: &str,
        method: &Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<BufferedResponse, RequestError> {
        let mut url = self.url(address, path);
        let mut headers = self.headers.clone();
        if body.is_some() {
            headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        }
        let body = body.map(Value::to_string).unwrap_or_default();

        for _ in 0..MAX_REDIRECTS {
            let request = Request::builder().method(method).uri(&url).body(Body::from(body.clone()));
            let mut request =
                request.map_err(|_| RequestError::wrong(format!("`{url}` is not a valid URL")))?;
            *request.headers_mut() = headers.clone();
            let response = self.client.ask(request)?;
            match redirect_target(&url, method, &response) {
                Some(location) => url = location,
                None => return Ok(response),
            }
            // Drop the credentials after a redirect, because they are meant only for the original server.
            headers.remove(AUTHORIZATION);
        }
        Err(RequestError::wrong(format!("too many redirects for {path}")))
    }

    /// The URL of a path on a JobManager.
    pub(crate) fn url(&self, address: &str, path: &str) -> String {
        match address.contains("://") {
            true => format!("{}{path}", address.trim_end_matches('/')),
            false => format!("{}://{address}{path}", self.scheme),
        }
    }
}

/// The redirect target to follow, if any.
fn redirect_target(url: &str, method: &Method, response: &BufferedResponse) -> Option<String> {
    match response.status.as_u16() {
        307 | 308 => {}
        301..=303 if *method == Method::GET => {}
        _ => return None,
    }
    let location = response.headers.get(LOCATION)?.to_str().ok()?;
    match location.starts_with('/') {
        true => Some(url.splitn(4, '/').take(3).collect::<Vec<_>>().join("/") + location),
        false => Some(location.to_owned()),
    }
}

/// The headers that are sent with each request.
fn default_headers(cluster: &ClusterConfig) -> Result<HeaderMap, Failure> {
    let extra_headers = std::env::var(HEADERS_ENV).unwrap_or_default();
    let mut headers = parse_headers(&extra_headers).map_err(Failure::usage)?;

    let login = match cluster.login().map_err(Failure::usage)? {
        Some(login) => Some(login),
        None => match std::env::var(LOGIN_ENV) {
            Ok(text) if !text.is_empty() => {
                let invalid_login = |error| Failure::usage(format!("${LOGIN_ENV}: {error}"));
                Some(ClusterConfig::login_of(&text).map_err(invalid_login)?)
            }
            _ if headers.iter().any(|(name, _)| *name == AUTHORIZATION) => None,
            _ => {
                let login = cluster.admin_login().map_err(Failure::usage)?;
                login
                    .map(|login| ClusterConfig::login_of(login.expose()))
                    .transpose()
                    .map_err(Failure::usage)?
            }
        },
    };

    if let Some(login) = login {
        let value = HeaderValue::from_str(login.header());
        let mut value = value.map_err(|_| {
            Failure::usage(format!(
                "{LOGIN}: the credentials contain characters that are not allowed in an HTTP header"
            ))
        })?;
        value.set_sensitive(true);
        headers.retain(|(name, _)| *name != AUTHORIZATION);
        headers.push((AUTHORIZATION, value));
    }

    let mut header_map = HeaderMap::new();
    header_map.extend(headers);
    Ok(header_map)
}

fn parse_headers(text: &str) -> Result<Vec<(HeaderName, HeaderValue)>, String> {
    let lines = text.split(['\n', '\r']).enumerate().filter(|(_, line)| !line.trim().is_empty());
    let header = |(index, line): (usize, &str)| {
        // Do not quote the line, because it may contain a secret.
        let invalid_line =
            || format!("${HEADERS_ENV}: line {} is not a valid header: expected name:value", index + 1);
        let (name, value) = line.split_once(':').ok_or_else(invalid_line)?;
        let name = name.trim().parse::<HeaderName>().map_err(|_| invalid_line())?;
        let mut value = value.trim().parse::<HeaderValue>().map_err(|_| invalid_line())?;
        value.set_sensitive(true);
        Ok((name, value))
    };
    lines.map(header).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flink_rest_headers_are_parsed_and_never_printed() {
        let headers = parse_headers("Authorization: Basic abc:d\n\nx-a:b\n").expect("headers should parse");
        let text = |index: usize| {
            (headers[index].0.as_str(), headers[index].1.to_str().expect("value should be text"))
        };
        assert_eq!((headers.len(), text(0), text(1)), (2, ("authorization", "Basic abc:d"), ("x-a", "b")));
        assert!(!format!("{headers:?}").contains("abc"));
        let error = parse_headers("a:b\nhunter2").expect_err("malformed header should be rejected");
        assert!(error.contains("line 2") && !error.contains("hunter2"), "{error}");
    }

    #[test]
    fn https_address_enables_tls() {
        let config = Config::with_keys(streamkeeper_cluster::config::KEYS);
        let rest = RestClient::new(&config, Duration::from_secs(1), 1, None);
        let rest = rest.map_err(|failure| failure.message).expect("REST client should be created");
        assert_eq!(rest.url("a:1", "/jobs"), "http://a:1/jobs");
        assert_eq!(rest.url("https://a:1/", "/jobs"), "https://a:1/jobs");
    }

    #[test]
    fn redirect_targets_are_resolved() {
        let target_of = |method: Method, status: u16, location: &str| {
            let headers =
                [(LOCATION, location.parse().expect("header value should be valid"))].into_iter().collect();
            let status = status.try_into().expect("status code should be valid");
            redirect_target(
                "http://a:1/b/c",
                &method,
                &BufferedResponse { status, headers, body: Default::default() },
            )
        };
        assert_eq!(target_of(Method::GET, 307, "https://d:2/b").as_deref(), Some("https://d:2/b"));
        assert_eq!(target_of(Method::POST, 308, "/x/y").as_deref(), Some("http://a:1/x/y"));
        assert_eq!(target_of(Method::GET, 301, "/").as_deref(), Some("http://a:1/"));
        // A browser would follow a 302 with a GET, which would not perform the operation.
        assert_eq!((target_of(Method::POST, 302, "/x"), target_of(Method::GET, 200, "/x")), (None, None));
    }
}
