//! Rejects cross-origin browser requests (CSRF and DNS rebinding). A browser lets any page send requests to
//! any address, including one that only this machine can reach.
//!
//! Browsers mark such requests with `Sec-Fetch-Site` and `Origin`, which a page cannot change. With DNS
//! rebinding, a page's own host name resolves to this machine, which the `Host` header reveals. Other clients
//! send only `Host`, with a name of the server. Requests through a proxy are accepted if the browser's
//! headers confirm their origin.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use axum::extract::ConnectInfo;
use axum::http::{Extensions, HeaderMap, Method, header};

/// Domains that cannot be registered in the public DNS. Names without a dot cannot be either.
const PRIVATE_DOMAINS: [&str; 5] = ["localhost", "local", "internal", "home.arpa", "test"];

/// The file with this machine's static host names.
const HOSTS_FILE: &str = "/etc/hosts";

/// Decides which browser origins and host names may send requests to a server.
#[derive(Debug, Clone, Default)]
pub struct OriginPolicy {
    names: BTreeSet<String>,
    port: u16,
}

impl OriginPolicy {
    /// Creates the policy for a server on `port`. `names` are its host names, including those of a reverse
    /// proxy.
    pub fn new(names: impl IntoIterator<Item = String>, port: u16) -> Self {
        Self { names: names.into_iter().map(|name| name.to_ascii_lowercase()).collect(), port }
    }

    /// Returns the error message for a rejected request, or `None` if the request is allowed.
    pub fn refusal(&self, method: &Method, headers: &HeaderMap, extensions: &Extensions) -> Option<String> {
        let peer =
            extensions.get::<ConnectInfo<SocketAddr>>().map(|ConnectInfo(peer)| peer.ip().to_canonical());
        let in_hosts = |name: &str| {
            std::fs::read_to_string(HOSTS_FILE).is_ok_and(|hosts| hosts_file_contains(&hosts, name))
        };
        self.rejection_reason(method, &|name| headers.get(name)?.to_str().ok(), peer, &in_hosts)
    }

    fn rejection_reason<'a>(
        &self,
        method: &Method,
        header: &dyn Fn(&str) -> Option<&'a str>,
        peer: Option<IpAddr>,
        in_hosts: &dyn Fn(&str) -> bool,
    ) -> Option<String> {
        let host = header(header::HOST.as_str());
        let site = header("sec-fetch-site");
        if matches!(site, Some("same-origin" | "none")) {
            // Browsers send `Sec-Fetch-Site` only to localhost or over TLS. A page that was loaded over TLS
            // under another name came through a proxy, so the host name needs no check.
            return None;
        }

        if let Some(host) = host
            && peer.is_some_and(|peer| peer.is_loopback())
            && !self.is_own_name(split_host_and_port(host).0, in_hosts)
        {
            return Some(format!(
                "`{host}` is not a known name of this server, and could be a DNS rebinding attack. \
                 Use localhost or the IP address; a proxy on this machine must send one of them as \
                 Host."
            ));
        }

        match site {
            // Allow navigation to this server's pages, as when a user follows a link.
            Some(_)
                if method == Method::GET
                    && header("sec-fetch-mode") == Some("navigate")
                    && header("sec-fetch-dest") == Some("document") =>
            {
                None
            }
            Some(site) => Some(format!("Cross-origin requests are not allowed (Sec-Fetch-Site: {site}).")),
            None => {
                let origin = header(header::ORIGIN.as_str())?;
                let own_hosts = [host, header("x-forwarded-host")].into_iter().flatten();
                if own_hosts.into_iter().any(|host| self.is_same_origin(origin, host)) {
                    return None;
                }
                Some(format!(
                    "Cross-origin requests are not allowed (Origin: {origin}). If this is the \
                     server's own page behind a proxy, the proxy must forward the Host header."
                ))
            }
        }
    }

    /// Whether a host name certainly refers to this server.
    fn is_own_name(&self, name: &str, in_hosts: &dyn Fn(&str) -> bool) -> bool {
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        let is_private = |domain: &&str| name.strip_suffix(domain).is_some_and(|rest| rest.ends_with('.'));
        let is_address = name.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>().is_ok();
        is_address
            || !name.contains('.')
            || PRIVATE_DOMAINS.iter().any(is_private)
            || self.names.contains(&name)
            || in_hosts(&name)
    }

    /// Whether an `Origin` is that of the server with this `Host`.
    fn is_same_origin(&self, origin: &str, host: &str) -> bool {
        let Some((scheme, origin)) = origin.split_once("://") else { return false };
        let default_port = if scheme == "https" { 443 } else { 80 };
        let origin = split_host_and_port(origin);
        let host = split_host_and_port(host);
        // Accept any origin port if `Host` omits the listening port, because a proxy has then dropped its own
        // port.
        let any_port = host.1.is_none() && ![80, 443].contains(&self.port);
        origin.0.eq_ignore_ascii_case(host.0)
            && (any_port || origin.1.unwrap_or(default_port) == host.1.unwrap_or(default_port))
    }
}

/// Splits an authority into host and port.
fn split_host_and_port(authority: &str) -> (&str, Option<u16>) {
    match authority.rsplit_once(':') {
        // Ignore the colons inside a bracketed IPv6 address.
        Some((host, port)) if !port.contains(']') => (host, port.parse().ok()),
        _ => (authority, None),
    }
}

/// Whether the text of a hosts file lists this name.
fn hosts_file_contains(hosts: &str, name: &str) -> bool {
    let lines = hosts.lines().filter_map(|line| line.split('#').next());
    lines.flat_map(|line| line.split_whitespace().skip(1)).any(|listed| listed.eq_ignore_ascii_case(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOSTS_FILE: &str =
        "127.0.0.1 localhost\n127.0.1.1\tbox.example.com box # this machine\n# 1.2.3.4 evil.example\n";

    /// Whether a loopback request is allowed. `headers` has one `name: value` per line.
    fn is_allowed(method: Method, headers: &str) -> bool {
        let header = |name: &str| {
            let mut lines = headers.lines().filter_map(|line| line.trim().split_once(": "));
            lines.find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, value)| value)
        };
        let policy = OriginPolicy::new(["Flink.example.org".to_owned()], 8081);
        let loopback = Some(IpAddr::from([127, 0, 0, 1]));
        policy
            .rejection_reason(&method, &header, loopback, &|name| hosts_file_contains(HOSTS_FILE, name))
            .is_none()
    }

    #[test]
    fn non_browser_clients_are_allowed() {
        for host in [
            "localhost:8081",
            "127.0.0.1:8081",
            "[::1]:8081",
            "box",
            "box.example.com:8081",
            "jm.svc.cluster.local",
        ] {
            assert!(is_allowed(Method::POST, &format!("Host: {host}")), "{host}");
        }
        assert!(is_allowed(Method::POST, ""), "HTTP/1.0 needs no Host");
        assert!(is_allowed(Method::GET, "Host: flink.example.org"), "the host name is configured");
    }

    #[test]
    fn cross_origin_requests_are_rejected() {
        for headers in [
            "Host: localhost:8081\nOrigin: https://evil.example\nSec-Fetch-Site: cross-site",
            "Host: localhost:8081\nOrigin: https://evil.example",
            "Host: localhost:8081\nOrigin: null",
            "Host: localhost:8081\nOrigin: http://localhost:3000",
            "Host: localhost:8081\nOrigin: http://localhost:3000\nSec-Fetch-Site: same-site",
            "Host: localhost\nOrigin: http://evil.example",
            "Host: 127.0.0.1:8081\nSec-Fetch-Site: cross-site\nSec-Fetch-Mode: no-cors\nSec-Fetch-Dest: image",
            "Host: 127.0.0.1:8081\nSec-Fetch-Site: cross-site\nSec-Fetch-Mode: navigate\nSec-Fetch-Dest: iframe",
            // DNS rebinding: the page's host name now resolves to this machine, so the origins match.
            "Host: evil.example:8081\nOrigin: http://evil.example:8081",
            "Host: evil.example:8081\nX-Forwarded-Host: localhost:8081",
            "Host: evil.example:8081",
            "Host: localhost.evil.example:8081",
        ] {
            assert!(!is_allowed(Method::GET, headers), "{headers}");
            assert!(!is_allowed(Method::POST, headers), "{headers}");
        }
    }

    #[test]
    fn same_origin_requests_are_allowed_even_through_a_proxy() {
        for headers in [
            "Host: localhost:8081\nOrigin: http://localhost:8081\nSec-Fetch-Site: same-origin",
            "Host: 10.0.0.5:8081\nOrigin: http://10.0.0.5:8081",
            // A forwarded port.
            "Host: localhost:9000\nOrigin: http://localhost:9000",
            // A proxy with TLS, which sends its own name, or this server's.
            "Host: dash.example.com\nOrigin: https://dash.example.com\nSec-Fetch-Site: same-origin",
            "Host: 127.0.0.1:8081\nOrigin: https://dash.example.com\nSec-Fetch-Site: same-origin",
            // A proxy without TLS.
            "Host: 127.0.0.1:8081\nOrigin: http://dash.example.com\nX-Forwarded-Host: dash.example.com",
            "Host: flink.example.org\nOrigin: http://flink.example.org:9000",
        ] {
            assert!(is_allowed(Method::POST, headers), "{headers}");
        }
        let link = "Host: localhost:8081\nSec-Fetch-Site: cross-site\nSec-Fetch-Mode: navigate\nSec-Fetch-Dest: document";
        assert!(is_allowed(Method::GET, link));
        assert!(!is_allowed(Method::POST, link), "a cross-origin form submission");
    }
}
