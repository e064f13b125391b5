//! Connects through the proxy in `HTTP_PROXY` and related variables, except for hosts in `NO_PROXY`.

use std::io;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::Uri;
use hyper::header::HeaderValue;
use hyper::http::uri::Scheme;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use tokio::net::TcpStream;
use tower::ServiceExt;

use crate::client::to_io_error;
use crate::form::decode_component;

/// The environment variables that name a proxy. The first that is set applies to both `http` and `https`.
const PROXY_VARIABLES: [&str; 6] =
    ["ALL_PROXY", "all_proxy", "HTTPS_PROXY", "https_proxy", "HTTP_PROXY", "http_proxy"];

/// An HTTP proxy that supports CONNECT.
#[derive(Clone)]
pub struct Proxy {
    /// The proxy's URL, without credentials.
    url: Uri,
    /// The value of the `Proxy-Authorization` header.
    authorization: Option<HeaderValue>,
    /// The `NO_PROXY` patterns: hosts that are reached directly.
    no_proxy: Vec<String>,
}

impl Proxy {
    /// Reads the proxy settings from the process's environment.
    pub fn of_environment() -> Option<Self> {
        Self::from_variables(&|name| std::env::var(name).ok().filter(|value| !value.is_empty()))
    }

    fn from_variables(environment: &dyn Fn(&str) -> Option<String>) -> Option<Self> {
        let url = PROXY_VARIABLES.iter().find_map(|name| environment(name))?;
        let url = if url.contains("://") { url } else { format!("http://{url}") };
        let url: Uri = url.parse().ok().filter(|url: &Uri| url.scheme_str() == Some("http"))?;
        let credentials = url.authority()?.as_str().rsplit_once('@');
        let authorization =
            credentials.map(|(login, _)| format!("Basic {}", STANDARD.encode(decode_component(login))));
        let no_proxy = environment("NO_PROXY").or_else(|| environment("no_proxy")).unwrap_or_default();
        Some(Self {
            url: format!("http://{}:{}", url.host()?, url.port_u16().unwrap_or(80)).parse().ok()?,
            authorization: authorization.map(HeaderValue::try_from).transpose().ok()?,
            no_proxy: no_proxy.split(',').map(|host| host.trim().to_ascii_lowercase()).collect(),
        })
    }

    /// Whether this host is reached through the proxy. A `NO_PROXY` pattern with a leading `*` or `.` matches
    /// a suffix, and one with a trailing `*` or `.` a prefix.
    pub(crate) fn applies_to(&self, host: &str) -> bool {
        let host = host.to_ascii_lowercase();
        let is_excluded = |no_proxy: &String| match no_proxy.as_str() {
            "" => false,
            suffix if suffix.starts_with('*') => host.ends_with(&suffix[1..]),
            suffix if suffix.starts_with('.') => host.ends_with(suffix),
            prefix if prefix.ends_with('*') => host.starts_with(&prefix[..prefix.len() - 1]),
            prefix if prefix.ends_with('.') => host.starts_with(prefix),
            exact => host == exact,
        };
        !self.no_proxy.iter().any(is_excluded)
    }

    /// Opens a CONNECT tunnel to a server.
    pub(crate) async fn tunnel(&self, tcp: HttpConnector, server: &Uri) -> io::Result<TcpStream> {
        let mut tunnel = Tunnel::new(self.url.clone(), tcp);
        if let Some(authorization) = &self.authorization {
            tunnel = tunnel.with_auth(authorization.clone());
        }

        // `Tunnel` defaults to port 443, whatever the scheme.
        let default_port = if server.scheme() == Some(&Scheme::HTTPS) { 443 } else { 80 };
        let target =
            format!("{}:{}", server.host().unwrap_or_default(), server.port_u16().unwrap_or(default_port));
        match tunnel.oneshot(target.parse().map_err(io::Error::other)?).await {
            Ok(stream) => Ok(stream.into_inner()),
            Err(error) => {
                Err(io::Error::other(format!("the proxy at {}: {}", self.url, to_io_error(&error))))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use hyper::Request;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::client::{Client, ClientSettings, trusting};

    fn from_variables(variables: &[(&str, &str)]) -> Option<Proxy> {
        let found = |name: &str| variables.iter().find(|(known, _)| *known == name);
        Proxy::from_variables(&|name| found(name).map(|(_, value)| (*value).to_owned()))
    }

    #[test]
    fn proxy_applies_to_all_hosts_except_no_proxy_patterns() {
        assert!(from_variables(&[]).is_none() && from_variables(&[("HTTP_PROXY", "socks5://a:1")]).is_none());
        let no_proxy = ("no_proxy", "localhost, *.example.com,.internal,10.*");
        let proxy =
            from_variables(&[("http_proxy", "http://ada:a%40b@proxy:3128/"), no_proxy]).expect("a proxy");
        assert_eq!(proxy.url, "http://proxy:3128/");
        for direct in ["LOCALHOST", "a.example.com", "b.internal", "10.0.0.1"] {
            assert!(!proxy.applies_to(direct), "{direct}");
        }
        for proxied in ["example.com", "internal", "110.0.0.1", "localhost.a"] {
            assert!(proxy.applies_to(proxied), "{proxied}");
        }
        assert!(
            !from_variables(&[("ALL_PROXY", "a:1"), ("NO_PROXY", "*")]).expect("a proxy").applies_to("b")
        );
    }

    /// Reads a request's head, sends the response, and returns the head.
    async fn respond(stream: &mut TcpStream, response: &str) -> String {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.expect("a request"));
        }
        stream
            .write_all(format!("HTTP/1.1 {response}\r\n\r\n").as_bytes())
            .await
            .expect("write to the socket");
        String::from_utf8(head).expect("an ASCII head")
    }

    #[test]
    fn request_is_tunneled_and_only_the_proxy_gets_its_credentials() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(async {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("bind a port");
            let address = listener.local_addr().expect("the local address");
            let server = tokio::spawn(async move {
                let (mut stream, _) = listener.accept().await.expect("a connection");
                let connect = respond(&mut stream, "200 OK").await;
                let request = respond(&mut stream, "204 No Content").await;
                let (mut stream, _) = listener.accept().await.expect("a connection");
                [connect, request, respond(&mut stream, "407 Proxy Authentication Required").await]
            });

            let proxy = from_variables(&[("HTTP_PROXY", &format!("http://ada:a%40b@{address}"))]);
            let settings = ClientSettings::new(Duration::from_secs(20), trusting(None));
            let client = Client::new(ClientSettings { proxy, ..settings });
            let get = |url| client.send(Request::get(url).body(String::new()).expect("a request"));
            assert_eq!(get("http://127.0.0.1/a").await.expect("a response").status(), 204);
            let rejected = get("https://127.0.0.1/a").await.expect_err("the proxy rejects CONNECT");
            assert!(!rejected.is_sent);
            assert_eq!(
                rejected.reason.to_string(),
                format!("the proxy at http://{address}/: tunnel error: proxy authorization required")
            );

            let [connect, request, secure_connect] = server.await.expect("join the server");
            let credentials = STANDARD.encode("ada:a@b");
            assert!(connect.starts_with("CONNECT 127.0.0.1:80 HTTP/1.1\r\n"), "{connect}");
            assert!(connect.contains(&format!("Proxy-Authorization: Basic {credentials}\r\n")), "{connect}");
            assert!(
                request.starts_with("GET /a HTTP/1.1\r\n") && !request.contains(&credentials),
                "{request}"
            );
            assert!(secure_connect.starts_with("CONNECT 127.0.0.1:443 HTTP/1.1\r\n"), "{secure_connect}");
        });
    }
}
