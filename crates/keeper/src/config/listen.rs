//! Parses listen addresses and the `server.N` lines of an ensemble.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};

use streamkeeper_zk_client::config::Result;

use super::settings::{Setting, Settings};

/// A host and port to listen on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListenAddress {
    /// A host name or IP address, or `None` for all interfaces.
    pub host: Option<String>,
    /// The port. 0 selects a free one.
    pub port: u16,
}

impl ListenAddress {
    /// The addresses to try, in order. The IPv6 wildcard comes first, because it usually accepts IPv4 too.
    pub(crate) fn resolve(&self) -> io::Result<Vec<SocketAddr>> {
        match &self.host {
            None => Ok([IpAddr::from(Ipv6Addr::UNSPECIFIED), Ipv4Addr::UNSPECIFIED.into()]
                .map(|address| SocketAddr::new(address, self.port))
                .to_vec()),
            Some(host) => Ok((host.as_str(), self.port).to_socket_addrs()?.collect()),
        }
    }

    /// Parses `[host:]port` from an already validated `server.N` line.
    pub(crate) fn parse(text: &str) -> ListenAddress {
        let (host, port) = text.rsplit_once(':').map_or((None, text), |(host, port)| (Some(host), port));
        // Apache writes `0.0.0.0` when no host is configured.
        let host = host.filter(|host| *host != "0.0.0.0").map(strip_brackets);
        ListenAddress { host, port: port.parse().unwrap_or_default() }
    }

    pub(super) fn take(
        settings: &mut Settings,
        port_key: &str,
        host_key: &str,
    ) -> Result<Option<ListenAddress>> {
        let host = settings.take(host_key).filter(|host| !host.value.is_empty());
        match settings.port(port_key)? {
            Some(port) => {
                Ok(Some(ListenAddress { host: host.map(|host| strip_brackets(&host.value)), port }))
            }
            None => match host {
                Some(host) => {
                    Err(host.wrong(&format!("set, but {port_key} is not"), format!("set {port_key} as well")))
                }
                None => Ok(None),
            },
        }
    }
}

fn strip_brackets(host: &str) -> String {
    let inside = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    inside.unwrap_or(host).to_owned()
}

/// A `server.N` line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Server {
    /// The server id, which is the `N` of the key.
    pub id: i64,
    /// The line's value as it is written.
    pub text: String,
    /// Whether the server is an observer, which has no vote.
    pub observer: bool,
    /// The client address, if the line has one (`…;2181`).
    pub client: Option<ListenAddress>,
}

impl Server {
    pub(super) fn parse(id: &str, setting: &Setting) -> Result<Server> {
        const SERVER_LINE_SYNTAX: &str = "server.N=host:port:port[:participant|observer][;[host:]port]";
        let invalid = |problem: &str| setting.wrong(problem, SERVER_LINE_SYNTAX);
        let id = id.parse().map_err(|_| invalid("the id after `server.` is not a number"))?;

        let mut parts = setting.value.split(';');
        let addresses = parts.next().unwrap_or_default();
        let client = parts.next().map(str::trim).filter(|client| !client.is_empty());
        let client = match client {
            None => None,
            Some(client) => {
                let (host, port) = client.rsplit_once(':').map_or((None, client), |(h, p)| (Some(h), p));
                let port = port.parse().map_err(|_| invalid("the client port is not a valid port number"))?;
                Some(ListenAddress { host: host.map(strip_brackets), port })
            }
        };

        let mut observer = false;
        for address in addresses.split('|') {
            // The address may be IPv6, in brackets.
            let (host, rest) = match address.trim().strip_prefix('[') {
                Some(rest) => rest.split_once("]:").ok_or_else(|| invalid("a `[` without `]:`"))?,
                None => address.trim().split_once(':').ok_or_else(|| invalid("no port"))?,
            };
            let mut fields = rest.split(':');
            let port = fields.next().unwrap_or_default();
            if host.is_empty() || port.parse::<u16>().is_err() {
                return Err(invalid("no host, or no port"));
            }
            for field in fields {
                match field.to_ascii_lowercase().as_str() {
                    "observer" => observer = true,
                    "participant" => {}
                    port if port.parse::<u16>().is_ok() => {}
                    _ => return Err(invalid("expected a port, `participant` or `observer`")),
                }
            }
        }
        Ok(Server { id, text: setting.value.clone(), observer, client })
    }
}
