//! Connects through the proxy in `HTTP_PROXY` and related variables, except for hosts in `NO_PROXY`.

use std::io::{self, ErrorKind};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::Uri;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::form::decode_component;

/// The proxy variables. The first that is set applies to both `http` and `https`.
const VARIABLES: [&str; 6] =
    ["ALL_PROXY", "all_proxy", "HTTPS_PROXY", "https_proxy", "HTTP_PROXY", "http_proxy"];

/// Maximum size of the response to CONNECT, in bytes.
const MAX_CONNECT_RESPONSE_BYTES: usize = 16 << 10;

/// An HTTP proxy that supports CONNECT.
#[derive(Clone)]
pub struct Proxy {
    host: String,
    port: u16,
    /// A line of a request, or nothing.
    login: String,
    /// Who is reached without it.
    except: Vec<String>,
}

impl Proxy {
    /// What this process's environment says.
    pub fn of_environment() -> Option<Self> {
        Self::of(&|name| std::env::var(name).ok().filter(|value| !value.is_empty()))
    }

    fn of(environment: &dyn Fn(&str) -> Option<String>) -> Option<Self> {
        let url = VARIABLES.iter().find_map(|name| environment(name))?;
        let url = if url.contains("://") { url } else { format!("http://{url}") };
        let url: Uri = url.parse().ok().filter(|url: &Uri| url.scheme_str() == Some("http"))?;
        let login = url
            .authority()?
            .as_str()
            .rsplit_once('@')
            .map(|(login, _)| STANDARD.encode(decode_component(login)));
        let except = environment("NO_PROXY").or_else(|| environment("no_proxy")).unwrap_or_default();
        Some(Self {
            host: url.host()?.trim_matches(['[', ']']).to_owned(),
            port: url.port_u16().unwrap_or(80),
            login: login.map(|login| format!("Proxy-Authorization: Basic {login}\r\n")).unwrap_or_default(),
            except: except.split(',').map(|host| host.trim().to_ascii_lowercase()).collect(),
        })
    }

    /// Whether this host is reached through it. An exception may begin or end with `*` or `.`, for all names that end or begin so.
    pub(crate) fn is_for(&self, host: &str) -> bool {
        let host = host.to_ascii_lowercase();
        let is_excepted = |except: &String| match except.as_str() {
            "" => false,
            end if end.starts_with('*') => host.ends_with(&end[1..]),
            end if end.starts_with('.') => host.ends_with(end),
            start if start.ends_with('*') => host.starts_with(&start[..start.len() - 1]),
            start if start.ends_with('.') => host.starts_with(start),
            whole => host == whole,
        };
        !self.except.iter().any(is_excepted)
    }

    /// A connection to `host:port` behind it.
    pub(crate) async fn connect(&self, to: &str) -> io::Result<TcpStream> {
        let failed = |reason: &dyn std::fmt::Display| {
            io::Error::other(format!("the proxy at {}:{}: {reason}", self.host, self.port))
        };
        let mut stream =
            TcpStream::connect((self.host.as_str(), self.port)).await.map_err(|error| failed(&error))?;
        let request = format!("CONNECT {to} HTTP/1.1\r\nHost: {to}\r\n{}\r\n", self.login);
        stream.write_all(request.as_bytes()).await?;
        // Byte by byte: what comes behind the answer is the server's.
        let mut answer = Vec::new();
        while !answer.ends_with(b"\r\n\r\n") {
            if answer.len() > MAX_CONNECT_RESPONSE_BYTES {
                return Err(failed(&"its response is too long"));
            }
            answer.push(stream.read_u8().await.map_err(|error| match error.kind() {
                ErrorKind::UnexpectedEof => failed(&"it has closed the connection"),
                _ => failed(&error),
            })?);
        }
        let answer = String::from_utf8_lossy(&answer);
        let status = answer.lines().next().and_then(|line| line.split_once(' ')).map_or("", |(_, rest)| rest);
        if status.starts_with('2') {
            Ok(stream)
        } else {
            Err(failed(&format_args!("it responded with {status}")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(variables: &[(&str, &str)]) -> Option<Proxy> {
        let found = |name: &str| variables.iter().find(|(known, _)| *known == name);
        Proxy::of(&|name| found(name).map(|(_, value)| (*value).to_owned()))
    }

    #[test]
    fn a_proxy_is_for_all_but_its_exceptions() {
        assert!(of(&[]).is_none() && of(&[("HTTP_PROXY", "socks5://a:1")]).is_none());
        let except = ("no_proxy", "localhost, *.example.com,.internal,10.*");
        let proxy = of(&[("http_proxy", "http://ada:a%40b@proxy:3128/"), except]).expect("a proxy");
        assert_eq!((proxy.host.as_str(), proxy.port), ("proxy", 3128));
        assert_eq!(proxy.login, format!("Proxy-Authorization: Basic {}\r\n", STANDARD.encode("ada:a@b")));
        for direct in ["LOCALHOST", "a.example.com", "b.internal", "10.0.0.1"] {
            assert!(!proxy.is_for(direct), "{direct}");
        }
        for other in ["example.com", "internal", "110.0.0.1", "localhost.a"] {
            assert!(proxy.is_for(other), "{other}");
        }
        assert!(!of(&[("ALL_PROXY", "a:1"), ("NO_PROXY", "*")]).expect("a proxy").is_for("b"));
    }

    #[test]
    fn a_server_is_reached_through_it() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(async {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
            let url = format!("http://{}", listener.local_addr().expect("bound"));
            let answering = tokio::spawn(async move {
                for answer in ["200 OK\r\n\r\nhello", "403 Forbidden\r\n\r\n"] {
                    let (mut stream, _) = listener.accept().await.expect("a connection");
                    let mut head = Vec::new();
                    while !head.ends_with(b"\r\n\r\n") {
                        head.push(stream.read_u8().await.expect("a request"));
                    }
                    assert!(head.starts_with(b"CONNECT far:81 HTTP/1.1\r\nHost: far:81\r\n"));
                    stream.write_all(format!("HTTP/1.1 {answer}").as_bytes()).await.expect("sent");
                }
            });
            let proxy = of(&[("HTTP_PROXY", &url)]).expect("a proxy");
            let mut said = String::new();
            let mut stream = proxy.connect("far:81").await.expect("a connection");
            stream.read_to_string(&mut said).await.expect("text");
            assert_eq!(said, "hello");
            let refused = proxy.connect("far:81").await.expect_err("refused");
            assert!(refused.to_string().ends_with("it responded with 403 Forbidden"), "{refused}");
            answering.await.expect("it has ended");
        });
    }
}
