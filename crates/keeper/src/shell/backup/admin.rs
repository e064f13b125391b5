//! A client for the AdminServer's `snapshot` and `restore` commands, over HTTP or HTTPS. It also works with
//! Apache ZooKeeper 3.9.

use std::fmt;
use std::io::{ErrorKind, Read};
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use streamkeeper_keeper_database::storage::RecoveredState;
use streamkeeper_keeper_database::storage::snapshot::{self, Compression};
use streamkeeper_net::blocking::{Body, Client, Parts, Request, StatusCode};
use streamkeeper_net::client::{ClientSettings, RequestError, Tls, trusting};
use streamkeeper_net::transfer::{Reader, written};
use streamkeeper_tls::Settings as TlsSettings;

use super::CommandError;

/// The default of `admin.serverPort`.
const DEFAULT_PORT: u16 = 8080;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The response timeout. A server writes its whole snapshot, or reads the whole restored one, before it
/// responds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1800);
/// The hint for a server that does not understand plain HTTP.
const HTTPS_HINT: &str = "if it uses HTTPS, specify it as --admin https://HOST:PORT";
/// Maximum size of a text response, such as an error message.
const MAX_TEXT_BYTES: usize = 64 << 10;

/// A client for a running server's AdminServer.
pub(super) struct Admin {
    client: Client,
    /// The base URL of the commands on each candidate server.
    urls: Vec<String>,
    authorization: String,
}

impl fmt::Display for Admin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.urls.join(", "))
    }
}

impl Admin {
    /// Creates a client for the AdminServer at `address`, or else for the `servers` on the default admin
    /// port. `tls` applies to `https` addresses.
    pub(super) fn find(
        address: Option<&str>,
        servers: &str,
        auth: Option<&str>,
        tls: &TlsSettings,
    ) -> Result<Self, CommandError> {
        let urls = urls(address, servers);
        let tls: Tls = if urls.iter().any(|url| url.starts_with("https:")) {
            let tls = streamkeeper_zk_client::client::tls_config(tls)
                .map_err(|error| CommandError::Other(error.to_string()))?;
            Arc::new(move || Ok(tls.clone()))
        } else {
            trusting(None)
        };
        let settings =
            ClientSettings { idleness: RESPONSE_TIMEOUT, ..ClientSettings::new(CONNECT_TIMEOUT, tls) };
        let client = Client::new(settings, MAX_TEXT_BYTES);

        let authorization = match auth {
            // Without credentials, authenticate by IP address.
            None => "ip -".to_owned(),
            Some(auth) => match auth.split_once(':') {
                Some((scheme, credentials)) if !scheme.is_empty() && !auth.contains(['\r', '\n']) => {
                    format!("{scheme} {credentials}")
                }
                _ => {
                    return Err(CommandError::Usage(
                        "--auth needs scheme:credentials, such as digest:user:password".to_owned(),
                    ));
                }
            },
        };
        Ok(Admin { client, urls, authorization })
    }

    /// Takes a snapshot, and returns its zxid and contents.
    pub(super) fn snapshot(&self) -> Result<(i64, impl Read + use<>), CommandError> {
        let mut failures = Vec::new();
        for url in &self.urls {
            let url = format!("{url}/snapshot?streaming=true");
            let request = Request::get(&url).header("Authorization", &self.authorization).body(Body::empty());
            let (head, body) = match self.client.open(request.map_err(|error| invalid_request(&url, &error))?)
            {
                Ok(response) => response,
                Err(error) => {
                    failures.push(describe_failure(&url, &error));
                    continue;
                }
            };

            let stream = check_status(&url, &head, body)?;
            let header = |name: &str| head.headers.get(name)?.to_str().ok();
            let zxid =
                header("last_zxid").and_then(|text| i64::from_str_radix(text.strip_prefix("0x")?, 16).ok());
            let bytes = header("snapshot_size").and_then(|text| text.parse().ok());
            let (Some(zxid), Some(bytes)) = (zxid, bytes) else {
                return Err(CommandError::Other(format!(
                    "{url} did not respond with a snapshot; is it an AdminServer?"
                )));
            };
            return Ok((zxid, ExactLengthReader { stream, remaining: bytes }));
        }
        Err(CommandError::Other(failures.join("; ")))
    }

    /// Returns the server's role if it is an ensemble member. A failed query returns `None`, so that it does
    /// not prevent a restore.
    fn ensemble_role(&self, url: &str) -> Option<String> {
        let request = Request::get(format!("{url}/server_stats")).body(Body::empty());
        let response: Value = serde_json::from_slice(&self.client.ask(request.ok()?).ok()?.body).ok()?;
        let state = response.get("server_stats")?.get("server_state")?.as_str()?;
        (state != "standalone").then(|| state.to_owned())
    }

    /// Replaces all of the server's data.
    pub(super) fn restore(&self, state: &RecoveredState) -> Result<(), CommandError> {
        let url = self.urls.first().map_or("", String::as_str);
        if let Some(role) = self.ensemble_role(url) {
            return Err(CommandError::Other(format!(
                "{url} is a {role} in an ensemble, and the other members would keep their data: stop \
                 all members, and restore the backup into the empty directories of each, with \
                 --data-dir"
            )));
        }

        let url = format!("{url}/restore");
        let request = Request::post(&url)
            .header("Authorization", &self.authorization)
            .header("Content-Type", "application/octet-stream")
            .body(());
        // Stream the body, so that the server can reject the request before the body is sent.
        let (request, out) = written(request.map_err(|error| invalid_request(&url, &error))?);

        let frozen = state.tree.freeze();
        let sessions = state.sessions.clone().into_iter().collect::<Vec<_>>();
        std::thread::scope(|scope| {
            // The writer's error can be ignored. If the server stops reading, its response is reported. If
            // the writer fails by itself, the server rejects the partial snapshot.
            scope.spawn(move || snapshot::write_to(out, &frozen, &sessions, Compression::None));
            let (head, body) = self.client.open(request).map_err(|error| {
                CommandError::Other(format!(
                    "{url} did not respond: {}; check whether it has the old or the restored znodes",
                    error.reason
                ))
            })?;
            check_status(&url, &head, body).map(drop)
        })
    }
}

/// The base URLs of the AdminServer commands: at `address`, or else on each host in `servers`.
fn urls(address: Option<&str>, servers: &str) -> Vec<String> {
    let url = |address: &str| match address.split_once("://") {
        Some((_, rest)) if rest.trim_end_matches('/').contains('/') => {
            address.trim_end_matches('/').to_owned()
        }
        Some(_) => format!("{}/commands", address.trim_end_matches('/')),
        None => format!("http://{address}/commands"),
    };
    match address {
        Some(address) => vec![url(address)],
        None => {
            let hosts = servers.split('/').next().unwrap_or_default().split(',').map(|server| {
                let host = server.rsplit_once(':').filter(|(_, port)| !port.ends_with(']'));
                host.map_or(server, |(host, _)| host).trim()
            });
            hosts.map(|host| url(&format!("{host}:{DEFAULT_PORT}"))).collect()
        }
    }
}

/// The error for a request that cannot be built.
fn invalid_request(url: &str, error: &dyn fmt::Display) -> CommandError {
    CommandError::Usage(format!("cannot send a request to {url}: {error}"))
}

/// Describes a failed request, with a hint if there is one.
fn describe_failure(url: &str, error: &RequestError) -> String {
    let hint = match error.reason.kind() {
        _ if error.is_certificate_error() => {
            "; set the trusted CAs with zookeeper.ssl.trustStore.location, in the \
             -client-configuration file"
        }
        // The server accepted the request, but did not respond in plain HTTP.
        kind if url.starts_with("http:") && error.is_sent && kind != ErrorKind::TimedOut => {
            &format!("; {HTTPS_HINT}")
        }
        _ => "",
    };
    format!("cannot send a request to {url}: {}{hint}", error.reason)
}

/// Returns the body of a successful response, or an error with a hint.
fn check_status(url: &str, head: &Parts, body: Reader) -> Result<Reader, CommandError> {
    let status = head.status;
    if status == StatusCode::OK {
        return Ok(body);
    }

    let mut text = String::new();
    // The body is optional detail, so ignore a read error.
    let _ = body.take(MAX_TEXT_BYTES as u64).read_to_string(&mut text);
    let error = serde_json::from_str::<Value>(&text).ok();
    let error = error.as_ref().and_then(|response| response.get("error")?.as_str()).unwrap_or_default();

    let hint = match status {
        StatusCode::BAD_REQUEST if url.starts_with("http:") => HTTPS_HINT,
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
            "authenticate with --auth SCHEME:PROOF: digest:super:PASSWORD, sasl:USER:PASSWORD or x509:-"
        }
        StatusCode::TOO_MANY_REQUESTS => "the command is rate-limited; retry in a few minutes",
        StatusCode::SERVICE_UNAVAILABLE => {
            "see admin.snapshot.enabled and admin.restore.enabled in its configuration"
        }
        _ => "see the server's log for details",
    };
    Err(CommandError::Other(format!(
        "{url} rejected the request with status {}: {error}; {hint}",
        status.as_u16()
    )))
}

/// A reader that fails if the stream ends before its declared length.
struct ExactLengthReader<R> {
    stream: R,
    remaining: u64,
}

impl<R: Read> Read for ExactLengthReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        let count = self.stream.read(buffer)?;
        self.remaining = self.remaining.saturating_sub(count as u64);
        match count {
            0 if self.remaining > 0 && !buffer.is_empty() => Err(std::io::ErrorKind::UnexpectedEof.into()),
            count => Ok(count),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::urls;

    #[test]
    fn admin_urls_default_to_the_zookeeper_hosts() {
        assert_eq!(urls(Some("zk1:8081"), "other:1"), ["http://zk1:8081/commands"]);
        assert_eq!(urls(Some("http://zk1:8081/"), ""), ["http://zk1:8081/commands"]);
        assert_eq!(urls(Some("https://zk1/admin/cmd/"), ""), ["https://zk1/admin/cmd"]);
        let default_urls =
            ["http://zk1:8080/commands", "http://[::1]:8080/commands", "http://zk3:8080/commands"];
        assert_eq!(urls(None, "zk1:2181,[::1]:2182,zk3/app"), default_urls);
        assert_eq!(urls(None, "[::1]"), ["http://[::1]:8080/commands"]);
    }
}
