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
const HOSTS: &str = "/etc/hosts";

/// Decides which browser origins and host names may send requests to a server.
#[derive(Debug, Clone, Default)]
pub struct OriginPolicy {
    names: BTreeSet<String>,
    port: u16,
}

impl OriginPolicy {
    /// Those of the server that listens at `port`. `names`: under which it is known, also by a proxy before it.
    pub fn new(names: impl IntoIterator<Item = String>, port: u16) -> Self {
        Self { names: names.into_iter().map(|name| name.to_ascii_lowercase()).collect(), port }
    }

    /// Why a request is refused, in the words for who has sent it; `None`: it is not.
    pub fn refusal(&self, method: &Method, headers: &HeaderMap, extensions: &Extensions) -> Option<String> {
        let peer =
            extensions.get::<ConnectInfo<SocketAddr>>().map(|ConnectInfo(peer)| peer.ip().to_canonical());
        let in_hosts = |name: &str| std::fs::read_to_string(HOSTS).is_ok_and(|hosts| names(&hosts, name));
        self.judge(method, &|name| headers.get(name)?.to_str().ok(), peer, &in_hosts)
    }

    fn judge<'a>(
        &self,
        method: &Method,
        header: &dyn Fn(&str) -> Option<&'a str>,
        peer: Option<IpAddr>,
        in_hosts: &dyn Fn(&str) -> bool,
    ) -> Option<String> {
        let host = header(header::HOST.as_str());
        let site = header("sec-fetch-site");
        if matches!(site, Some("same-origin" | "none")) {
            // Browsers say so only to this machine and within TLS. A page that came by TLS from another name came through a proxy.
            return None;
        }
        if let Some(host) = host
            && peer.is_some_and(|peer| peer.is_loopback())
            && !self.is_known(split(host).0, in_hosts)
        {
            return Some(format!(
                "`{host}` is not a known name of this server, and could be a DNS rebinding attack. \
                 Use localhost or the IP address; a proxy on this machine must send one of them as \
                 Host."
            ));
        }
        match site {
            // A link to this server's page.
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
                let own = [host, header("x-forwarded-host")].into_iter().flatten();
                let is_own = own.into_iter().any(|host| self.is_same(origin, host));
                (!is_own).then(|| {
                    format!(
                        "Cross-origin requests are not allowed (Origin: {origin}). If this is the \
                         server's own page behind a proxy, the proxy must forward the Host header."
                    )
                })
            }
        }
    }

    /// Whether a name means this server for sure.
    fn is_known(&self, name: &str, in_hosts: &dyn Fn(&str) -> bool) -> bool {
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
    fn is_same(&self, origin: &str, host: &str) -> bool {
        let Some((scheme, origin)) = origin.split_once("://") else { return false };
        let usual = if scheme == "https" { 443 } else { 80 };
        let (origin, host) = (split(origin), split(host));
        // A `Host` without the port that is listened at comes from a proxy that has left its own out.
        let any_port = host.1.is_none() && ![80, 443].contains(&self.port);
        origin.0.eq_ignore_ascii_case(host.0)
            && (any_port || origin.1.unwrap_or(usual) == host.1.unwrap_or(usual))
    }
}

/// A host and its port.
fn split(authority: &str) -> (&str, Option<u16>) {
    match authority.rsplit_once(':') {
        // Not within the brackets of an address.
        Some((host, port)) if !port.contains(']') => (host, port.parse().ok()),
        _ => (authority, None),
    }
}

/// Whether a file such as /etc/hosts has a name.
fn names(hosts: &str, name: &str) -> bool {
    let lines = hosts.lines().filter_map(|line| line.split('#').next());
    lines.flat_map(|line| line.split_whitespace().skip(1)).any(|known| known.eq_ignore_ascii_case(name))
}

#[deprecated(note = "renamed to `OriginPolicy`")]
#[doc(hidden)]
pub use self::OriginPolicy as Pages;

#[cfg(test)]
mod tests {
    use super::*;

    const HOSTS: &str =
        "127.0.0.1 localhost\n127.0.1.1\tbox.example.com box # this machine\n# 1.2.3.4 evil.example\n";

    /// Whether a request from this machine is answered; headers as `name: value`, one a line.
    fn taken(method: Method, headers: &str) -> bool {
        let header = |name: &str| {
            let mut lines = headers.lines().filter_map(|line| line.trim().split_once(": "));
            lines.find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, value)| value)
        };
        let pages = OriginPolicy::new(["Flink.example.org".to_owned()], 8081);
        let loopback = Some(IpAddr::from([127, 0, 0, 1]));
        pages.judge(&method, &header, loopback, &|name| names(HOSTS, name)).is_none()
    }

    #[test]
    fn programs_go_on_working() {
        for host in [
            "localhost:8081",
            "127.0.0.1:8081",
            "[::1]:8081",
            "box",
            "box.example.com:8081",
            "jm.svc.cluster.local",
        ] {
            assert!(taken(Method::POST, &format!("Host: {host}")), "{host}");
        }
        assert!(taken(Method::POST, ""), "HTTP/1.0 needs no Host");
        assert!(taken(Method::GET, "Host: flink.example.org"), "it is configured");
    }

    #[test]
    fn pages_of_others_are_refused() {
        for marks in [
            "Host: localhost:8081\nOrigin: https://evil.example\nSec-Fetch-Site: cross-site",
            "Host: localhost:8081\nOrigin: https://evil.example",
            "Host: localhost:8081\nOrigin: null",
            "Host: localhost:8081\nOrigin: http://localhost:3000",
            "Host: localhost:8081\nOrigin: http://localhost:3000\nSec-Fetch-Site: same-site",
            "Host: localhost\nOrigin: http://evil.example",
            "Host: 127.0.0.1:8081\nSec-Fetch-Site: cross-site\nSec-Fetch-Mode: no-cors\nSec-Fetch-Dest: image",
            "Host: 127.0.0.1:8081\nSec-Fetch-Site: cross-site\nSec-Fetch-Mode: navigate\nSec-Fetch-Dest: iframe",
            // Its name means this machine now, so that its origin is this server's.
            "Host: evil.example:8081\nOrigin: http://evil.example:8081",
            "Host: evil.example:8081\nX-Forwarded-Host: localhost:8081",
            "Host: evil.example:8081",
            "Host: localhost.evil.example:8081",
        ] {
            assert!(!taken(Method::GET, marks), "{marks}");
            assert!(!taken(Method::POST, marks), "{marks}");
        }
    }

    #[test]
    fn the_own_page_is_answered_also_through_a_proxy() {
        for marks in [
            "Host: localhost:8081\nOrigin: http://localhost:8081\nSec-Fetch-Site: same-origin",
            "Host: 10.0.0.5:8081\nOrigin: http://10.0.0.5:8081",
            // A forwarded port.
            "Host: localhost:9000\nOrigin: http://localhost:9000",
            // A proxy with TLS, which sends its own name, or this server's.
            "Host: dash.example.com\nOrigin: https://dash.example.com\nSec-Fetch-Site: same-origin",
            "Host: 127.0.0.1:8081\nOrigin: https://dash.example.com\nSec-Fetch-Site: same-origin",
            // One without TLS.
            "Host: 127.0.0.1:8081\nOrigin: http://dash.example.com\nX-Forwarded-Host: dash.example.com",
            "Host: flink.example.org\nOrigin: http://flink.example.org:9000",
        ] {
            assert!(taken(Method::POST, marks), "{marks}");
        }
        let link = "Host: localhost:8081\nSec-Fetch-Site: cross-site\nSec-Fetch-Mode: navigate\nSec-Fetch-Dest: document";
        assert!(taken(Method::GET, link));
        assert!(!taken(Method::POST, link), "a form of another page");
    }
}
