//! Parses ZooKeeper connect strings: `host:port,host:port/chroot`.

use std::num::NonZeroU16;
use std::str::FromStr;

use super::Error;

/// ZooKeeper's default client port.
pub(crate) const DEFAULT_PORT: u16 = 2181;

/// A parsed connect string: the servers of an ensemble, and the chroot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Servers {
    hosts: Vec<String>,
    chroot: String,
}

impl Servers {
    /// The servers' addresses, each as `host:port`.
    pub fn hosts(&self) -> &[String] {
        &self.hosts
    }

    /// The chroot path, or an empty string if there is none.
    pub fn chroot(&self) -> &str {
        &self.chroot
    }
}

impl FromStr for Servers {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let invalid = || Error::Address(text.to_owned());
        let (hosts, chroot) = match text.find('/') {
            Some(at) => text.split_at(at),
            None => (text, ""),
        };
        let chroot = if chroot == "/" { "" } else { chroot };
        if !chroot.is_empty() && !crate::path::is_valid(chroot) {
            return Err(invalid());
        }
        let hosts: Vec<String> = hosts
            .split(',')
            .map(str::trim)
            .filter(|host| !host.is_empty())
            .map(|host| with_default_port(host).ok_or_else(invalid))
            .collect::<Result<_, _>>()?;
        if hosts.is_empty() {
            return Err(invalid());
        }
        Ok(Servers { hosts, chroot: chroot.to_owned() })
    }
}

/// Adds [`DEFAULT_PORT`] to a host without a port. An IPv6 address with a port is written in brackets.
fn with_default_port(host: &str) -> Option<String> {
    let (name, port) = match host.rsplit_once(':') {
        Some((name, port)) if !name.contains(':') || name.ends_with(']') => {
            (name, port.parse::<NonZeroU16>().ok()?.get())
        }
        _ => (host, DEFAULT_PORT),
    };
    match name {
        name if name.is_empty() || name.contains(char::is_whitespace) => None,
        name if name.contains(':') && !name.starts_with('[') => Some(format!("[{name}]:{port}")),
        name => Some(format!("{name}:{port}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connect_strings_are_parsed_and_validated() {
        let servers: Servers = "a:1,b, [::1]:3 ,::1/x/y".parse().unwrap();
        assert_eq!(servers.hosts(), ["a:1", "b:2181", "[::1]:3", "[::1]:2181"]);
        assert_eq!(servers.chroot(), "/x/y");
        assert_eq!("a/".parse::<Servers>().unwrap().chroot(), "");
        for wrong in ["", "/x", "a:", "a:x", "a:70000", ":1", "a//x", "a/x/", "a:0", "a b:1"] {
            assert!(wrong.parse::<Servers>().is_err(), "{wrong:?}");
        }
    }
}
