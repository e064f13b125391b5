//! A client for the AdminServer's `snapshot` and `restore` commands, over HTTP or HTTPS. It also works with
//! Apache ZooKeeper 3.9.

use std::fmt;
use std::io::{ErrorKind, Read};
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use streamkeeper_net::blocking::{Body, Client, Parts, Request, StatusCode};
use streamkeeper_net::client::{ClientSettings, RequestError, Tls, trusting};
use streamkeeper_net::transfer::{Reader, written};

use super::CommandError;
use crate::config::TlsSettings;
use crate::storage::RecoveredState;
use crate::storage::snapshot::{self, Compression};

/// The default of `admin.serverPort`.
const DEFAULT_PORT: u16 = 8080;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The response timeout. A server writes its whole snapshot, or reads the whole restored one, before it
/// responds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1800);
/// The hint for a server that does not understand plain HTTP.
const HTTPS_HINT: &str = "if it uses HTTPS, specify it as --admin https://HOST:PORT";
const MAX_TEXT_BYTES: usize = 64 << 10;

/// A client for a running server's AdminServer.
pub(super) struct Admin {
    client: Client,
    /// What the commands' addresses begin with, for each server that may be asked.
    urls: Vec<String>,
    authorization: String,
}

impl fmt::Display for Admin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.urls.join(", "))
    }
}

impl Admin {
    /// The AdminServer at `address`, or else that of any of the ZooKeeper `servers`, on its usual port.
    /// `tls` is for addresses that begin with `https`.
    pub(super) fn find(
        address: Option<&str>,
        servers: &str,
        auth: Option<&str>,
        tls: &TlsSettings,
    ) -> Result<Self, CommandError> {
        let urls = urls(address, servers);
        let tls: Tls = if urls.iter().any(|url| url.starts_with("https:")) {
            let tls =
                crate::client::tls_config(tls).map_err(|error| CommandError::Other(error.to_string()))?;
            Arc::new(move || Ok(tls.clone()))
        } else {
            trusting(None)
        };
        let settings =
            ClientSettings { idleness: RESPONSE_TIMEOUT, ..ClientSettings::new(CONNECT_TIMEOUT, tls) };
        let client = Client::new(settings, MAX_TEXT_BYTES);
        let authorization = match auth {
            // Who may do all from this address needs no other proof.
            None => "ip -".to_owned(),
            Some(auth) => match auth.split_once(':') {
                Some((scheme, proof)) if !scheme.is_empty() && !auth.contains(['\r', '\n']) => {
                    format!("{scheme} {proof}")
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

    /// Takes a snapshot: its transaction, and its contents.
    pub(super) fn snapshot(&self) -> Result<(i64, impl Read + use<>), CommandError> {
        let mut failures = Vec::new();
        for url in &self.urls {
            let url = format!("{url}/snapshot?streaming=true");
            let request = Request::get(&url).header("Authorization", &self.authorization).body(Body::empty());
            let (head, body) = match self.client.open(request.map_err(|error| unasked(&url, &error))?) {
                Ok(answer) => answer,
                Err(error) => {
                    failures.push(unanswered(&url, &error));
                    continue;
                }
            };
            let stream = refused(&url, &head, body)?;
            let header = |name: &str| head.headers.get(name)?.to_str().ok();
            let zxid =
                header("last_zxid").and_then(|text| i64::from_str_radix(text.strip_prefix("0x")?, 16).ok());
            let bytes = header("snapshot_size").and_then(|text| text.parse().ok());
            let (Some(zxid), Some(bytes)) = (zxid, bytes) else {
                return Err(CommandError::Other(format!(
                    "{url} did not respond with a snapshot; is it an AdminServer?"
                )));
            };
            return Ok((zxid, ExactLengthReader { stream, left: bytes }));
        }
        Err(CommandError::Other(failures.join("; ")))
    }

    /// Whether the server is a member of an ensemble, and which part it has there. Who does not tell may still take a snapshot.
    fn part_in_ensemble(&self, url: &str) -> Option<String> {
        let request = Request::get(format!("{url}/server_stats")).body(Body::empty());
        let answer: Value = serde_json::from_slice(&self.client.ask(request.ok()?).ok()?.body).ok()?;
        let state = answer.get("server_stats")?.get("server_state")?.as_str()?;
        (state != "standalone").then(|| state.to_owned())
    }

    /// Replaces everything that the server has.
    pub(super) fn restore(&self, state: &RecoveredState) -> Result<(), CommandError> {
        let url = self.urls.first().map_or("", String::as_str);
        if let Some(part) = self.part_in_ensemble(url) {
            return Err(CommandError::Other(format!(
                "{url} is a {part} in an ensemble, and the other members would keep their data: stop \
                 all members, and restore the backup into the empty directories of each, with \
                 --data-dir"
            )));
        }
        let url = format!("{url}/restore");
        let request = Request::post(&url)
            .header("Authorization", &self.authorization)
            .header("Content-Type", "application/octet-stream")
            .body(());
        // A server that refuses says so before it gets anything.
        let (request, out) = written(request.map_err(|error| unasked(&url, &error))?);
        let (frozen, sessions) =
            (state.tree.freeze(), state.sessions.clone().into_iter().collect::<Vec<_>>());
        std::thread::scope(|scope| {
            // If the server does not take all, this fails, and what the server has said is told. If this fails, the server gets a part,
            // which it refuses.
            scope.spawn(move || snapshot::write_to(out, &frozen, &sessions, Compression::None));
            let (head, body) = self.client.open(request).map_err(|error| {
                CommandError::Other(format!(
                    "{url} did not respond: {}; check whether it has the old or the restored znodes",
                    error.reason
                ))
            })?;
            refused(&url, &head, body).map(drop)
        })
    }
}

/// What the commands' addresses begin with.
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

/// A request that cannot be made.
fn unasked(url: &str, error: &dyn fmt::Display) -> CommandError {
    CommandError::Usage(format!("cannot send a request to {url}: {error}"))
}

/// Why there is no answer, and what may help.
fn unanswered(url: &str, error: &RequestError) -> String {
    let text = error.reason.to_string();
    let help = match error.reason.kind() {
        _ if url.starts_with("https:") && text.contains("certificate") => {
            "; set the trusted CAs with zookeeper.ssl.trustStore.location, in the \
             -client-configuration file"
        }
        // Somebody is there, but does not answer by HTTP.
        kind if url.starts_with("http:") && error.is_sent && kind != ErrorKind::TimedOut => {
            &format!("; {HTTPS_HINT}")
        }
        _ => "",
    };
    format!("cannot send a request to {url}: {text}{help}")
}

/// The answer's body, unless it is a refusal.
fn refused(url: &str, head: &Parts, body: Reader) -> Result<Reader, CommandError> {
    let status = head.status;
    if status == StatusCode::OK {
        return Ok(body);
    }
    let mut text = String::new();
    // What it says beside the status may be missing.
    let _ = body.take(MAX_TEXT_BYTES as u64).read_to_string(&mut text);
    let error = serde_json::from_str::<Value>(&text).ok();
    let error = error.as_ref().and_then(|answer| answer.get("error")?.as_str()).unwrap_or_default();
    let help = match status {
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
        "{url} rejected the request with status {}: {error}; {help}",
        status.as_u16()
    )))
}

/// A reader that fails if the stream ends before its declared length.
struct ExactLengthReader<R> {
    stream: R,
    left: u64,
}

impl<R: Read> Read for ExactLengthReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        let got = self.stream.read(buffer)?;
        self.left = self.left.saturating_sub(got as u64);
        match got {
            0 if self.left > 0 && !buffer.is_empty() => Err(std::io::ErrorKind::UnexpectedEof.into()),
            got => Ok(got),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::urls;

    #[test]
    fn the_admin_server_is_where_zookeeper_is() {
        assert_eq!(urls(Some("zk1:8081"), "other:1"), ["http://zk1:8081/commands"]);
        assert_eq!(urls(Some("http://zk1:8081/"), ""), ["http://zk1:8081/commands"]);
        assert_eq!(urls(Some("https://zk1/admin/cmd/"), ""), ["https://zk1/admin/cmd"]);
        let of_servers =
            ["http://zk1:8080/commands", "http://[::1]:8080/commands", "http://zk3:8080/commands"];
        assert_eq!(urls(None, "zk1:2181,[::1]:2182,zk3/app"), of_servers);
        assert_eq!(urls(None, "[::1]"), ["http://[::1]:8080/commands"]);
    }
}
