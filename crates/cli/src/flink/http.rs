//! An HTTP client for the Flink server that the user specified. It contacts no other server: redirects and
//! proxies are not followed.
//!
//! If the server identifies itself as a Streamkeeper JobManager and requires authentication, the client
//! sends the same credentials as any other command. It never sends them to another kind of server.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hyper::header::WWW_AUTHENTICATE;
use serde_json::Value;
use streamkeeper_dataflow::config::Config;
use streamkeeper_net::blocking::{Client, Method, Server, StatusCode};
use streamkeeper_net::client::{ClientSettings, trusting};
use streamkeeper_net::response::BufferedResponse;

use crate::rest_client::{LOGIN_HINT, RestClient};

/// Timeout of a whole request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum size of a response.
const MAX_RESPONSE_BYTES: usize = 256 << 20;

/// An HTTP client for one server and the path prefix of its API.
#[derive(Clone)]
pub(super) struct FlinkHttpClient {
    server: Server,
    config: Config,
    /// The authenticated client, created once the server asks for credentials.
    authenticated_client: Arc<OnceLock<RestClient>>,
}

impl FlinkHttpClient {
    /// Creates a client for a URL. The `http://` prefix is optional.
    pub(super) fn new(url: &str, config: &Config) -> Result<Self, String> {
        let url = url.trim();
        let invalid = |reason: &str| Err(format!("{url} is not a valid server URL: {reason}"));
        let (scheme, rest) = url.split_once("://").unwrap_or(("http", url));
        if !["http", "https"].contains(&scheme) {
            return invalid("expected http://HOST:PORT");
        }
        let rest = rest.trim_end_matches('/');
        let host = rest.split('/').next().unwrap_or_default();
        if host.is_empty()
            || host.contains('@')
            || rest.contains(|c: char| c.is_whitespace() || "?#".contains(c))
        {
            return invalid("expected http://HOST:PORT");
        }

        let settings = ClientSettings::new(CONNECT_TIMEOUT, trusting(None));
        let client =
            Client::new(ClientSettings { idleness: REQUEST_TIMEOUT, ..settings }, MAX_RESPONSE_BYTES);
        match Server::new(&format!("{scheme}://{rest}"), None, client) {
            Some(server) => Ok(Self { server, config: config.clone(), authenticated_client: Arc::default() }),
            None => invalid("expected http://HOST:PORT"),
        }
    }

    /// The host, without port.
    pub(super) fn host(&self) -> &str {
        let authority = self.server.url().split('/').nth(2).unwrap_or_default();
        match authority.rsplit_once(':') {
            Some((host, port)) if port.bytes().all(|digit| digit.is_ascii_digit()) => host,
            _ => authority,
        }
    }

    /// Sends a request without retries, and returns the buffered response.
    pub(super) fn request(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<(StatusCode, String), String> {
        let url = self.server.url();
        let response = match self.authenticated_client.get() {
            Some(rest) => rest.ask(url, &method, path, body),
            None => self.server.ask(
                method.clone(),
                path,
                "application/json",
                body.map(Value::to_string).unwrap_or_default(),
            ),
        };
        let response = response.map_err(|error| format!("{self} does not respond: {}", error.reason))?;
        if !requires_streamkeeper_auth(&response) {
            return Ok((response.status, response.text()));
        }

        // The login of a Streamkeeper cluster must not reach Flink.
        let mut config = self.config.clone();
        config.reset(Some(streamkeeper_cluster::config::HOSTS_SECRET));
        let rest = RestClient::new(&config, REQUEST_TIMEOUT, MAX_RESPONSE_BYTES, Some(url));
        match self.authenticated_client.set(rest.map_err(|failure| failure.reason().to_owned())?) {
            Ok(()) => self.request(method, path, body),
            Err(_) => Err(format!("{self} requires valid credentials: {LOGIN_HINT}")),
        }
    }
}

fn requires_streamkeeper_auth(response: &BufferedResponse) -> bool {
    let mut challenges =
        response.headers.get_all(WWW_AUTHENTICATE).iter().filter_map(|challenge| challenge.to_str().ok());
    response.status == StatusCode::UNAUTHORIZED
        && challenges.any(|challenge| challenge.contains(r#"realm="Streamkeeper""#))
}

impl fmt::Display for FlinkHttpClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.server.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_address_is_parsed_from_its_url() {
        let parse = |url: &str| {
            FlinkHttpClient::new(url, &streamkeeper_sql::config::new())
                .map(|http| (http.to_string(), http.host().to_owned()))
        };
        let expected = |url: &str, host: &str| Ok((url.to_owned(), host.to_owned()));
        assert_eq!(parse("http://flink:8083/"), expected("http://flink:8083", "flink"));
        assert_eq!(parse("flink:8083"), expected("http://flink:8083", "flink"));
        assert_eq!(parse("http://[::1]:8083/gateway/"), expected("http://[::1]:8083/gateway", "[::1]"));
        assert_eq!(parse("https://flink"), expected("https://flink", "flink"));
        for invalid in ["", "http://", "ftp://a", "http://a b", "http://u:p@a", "http://a?b"] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }
}
