//! The `--hosts` list of a cluster that is started with the same command on each host.
//!
//! Every host gets the same list. A host's position in it is its server id in the ZooKeeper ensemble, so
//! nothing else needs to be agreed on. A host identifies itself by the one address in the list that is local.

use std::net::{IpAddr, ToSocketAddrs, UdpSocket};

use streamkeeper_dataflow::config::Config;

use crate::exposure_warnings::is_loopback_host;
use crate::roles::Error;

/// ZooKeeper's default port for communication between the ensemble's servers.
const QUORUM_PORT: u16 = 2888;
const ELECTION_PORT: u16 = 3888;

/// The hosts of a cluster, and this host's position among them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hosts {
    names: Vec<String>,
    /// This host's index in the list.
    own_index: usize,
}

impl Hosts {
    /// Builds the list from the names by which the hosts reach each other. `own` identifies this host when it
    /// cannot be detected.
    ///
    /// # Errors
    /// When a name is duplicated or does not resolve, or when not exactly one name refers to this host.
    pub fn new(names: &[String], own: Option<&str>) -> Result<Self, Error> {
        let names: Vec<String> =
            names.iter().map(|name| name.trim().to_owned()).filter(|name| !name.is_empty()).collect();
        let invalid =
            |problem: String| Error::Configuration(format!("--hosts {}: {problem}", names.join(",")));
        if let Some((index, name)) =
            names.iter().enumerate().find(|(index, name)| names[..*index].contains(name))
        {
            return Err(invalid(format!("{name} is listed twice, also as host {}", index + 1)));
        }
        if names.len() < 2 {
            return Err(invalid(
                "list all hosts of the cluster, including this one; omit --hosts to run on a single host"
                    .into(),
            ));
        }

        if let Some(own) = own {
            let position = names.iter().position(|name| name == own);
            let own_index = position.ok_or_else(|| invalid(format!("--host {own} is not in the list")))?;
            return Ok(Self { names, own_index });
        }

        let mut local_indices = Vec::new();
        for (index, name) in names.iter().enumerate() {
            // Ignore names that do not resolve: other hosts may not be up yet, but this host's name must
            // resolve.
            if resolve_host(name).is_ok_and(|addresses| addresses.into_iter().any(is_local)) {
                local_indices.push(index);
            }
        }
        match local_indices[..] {
            [own_index] => Ok(Self { names, own_index }),
            [] => Err(invalid(
                "this host is not in the list: add it under the name that the others use, or \
                 identify it with --host"
                    .into(),
            )),
            [first, second, ..] => Err(invalid(format!(
                "{} and {} both refer to this host: choose one with --host",
                names[first], names[second]
            ))),
        }
    }

    /// This host's name.
    pub fn own(&self) -> &str {
        &self.names[self.own_index]
    }

    /// The client address of this host's keeper.
    pub(crate) fn keeper_address(&self, port: u16) -> String {
        format!("{}:{port}", bracket_ipv6(self.own()))
    }

    /// The ensemble's connect string.
    pub(crate) fn quorum(&self, port: u16) -> String {
        self.names.iter().map(|name| format!("{}:{port}", bracket_ipv6(name))).collect::<Vec<_>>().join(",")
    }

    /// The `zoo.cfg` entries and the server id of this host's keeper.
    pub(crate) fn ensemble(&self) -> (Vec<(String, String)>, usize) {
        let server = |(index, name): (usize, &String)| {
            let address = format!("{}:{QUORUM_PORT}:{ELECTION_PORT}", bracket_ipv6(name));
            (format!("server.{}", index + 1), address)
        };
        (self.names.iter().enumerate().map(server).collect(), self.own_index + 1)
    }

    /// The bind address: all interfaces, unless this host's name is a loopback address.
    pub(crate) fn bind(&self) -> String {
        if is_loopback_host(self.own()) { self.own().to_owned() } else { "0.0.0.0".to_owned() }
    }

    /// Sets the bind and advertised addresses for other hosts to use, unless they are already configured.
    ///
    /// # Errors
    /// When a value is invalid for its key.
    pub(crate) fn configure(&self, config: &mut Config) -> Result<(), Error> {
        let own = self.own().to_owned();
        let bind = self.bind();
        for (key, value) in [
            ("jobmanager.rpc.address", &own),
            ("jobmanager.bind-host", &bind),
            ("taskmanager.host", &own),
            ("taskmanager.bind-host", &bind),
            ("rest.bind-address", &bind),
            ("taskmanager.resource-id", &own),
        ] {
            if !config.entries().contains_key(key) {
                config.set(key, value).map_err(|error| Error::Configuration(error.to_string()))?;
            }
        }
        Ok(())
    }
}

fn resolve_host(host: &str) -> std::io::Result<Vec<IpAddr>> {
    Ok((host, 0).to_socket_addrs()?.map(|address| address.ip()).collect())
}

/// Whether the address belongs to this machine, tested by binding to it.
fn is_local(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_ok()
}

fn bracket_ipv6(host: &str) -> String {
    if host.contains(':') { format!("[{host}]") } else { host.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hosts(names: &str, own: Option<&str>) -> Result<Hosts, String> {
        let names: Vec<String> = names.split(',').map(str::to_owned).collect();
        Hosts::new(&names, own).map_err(|error| error.to_string())
    }

    #[test]
    fn host_detects_its_own_name_and_server_id() {
        // The first and last addresses are reserved for documentation, so no machine has them.
        let hosts = hosts("203.0.113.1,127.0.0.1,2001:db8::1", None).unwrap();
        assert_eq!(hosts.own(), "127.0.0.1");
        assert_eq!(hosts.quorum(2181), "203.0.113.1:2181,127.0.0.1:2181,[2001:db8::1]:2181");
        let (servers, id) = hosts.ensemble();
        assert_eq!(id, 2);
        assert_eq!(servers[0], ("server.1".to_owned(), "203.0.113.1:2888:3888".to_owned()));
        assert_eq!(servers[2], ("server.3".to_owned(), "[2001:db8::1]:2888:3888".to_owned()));
        assert_eq!(hosts.bind(), "127.0.0.1");
        let mut config = Config::default();
        config.set("taskmanager.host", "elsewhere").unwrap();
        hosts.configure(&mut config).unwrap();
        assert_eq!(config.get("taskmanager.host"), Some("elsewhere"));
        assert_eq!(config.get("jobmanager.rpc.address"), Some("127.0.0.1"));
    }

    #[test]
    fn undetectable_own_host_fails_with_a_reason() {
        for (names, own, expected) in [
            ("127.0.0.1,127.0.0.2", None, "127.0.0.1 and 127.0.0.2 both refer to this host"),
            ("203.0.113.1,203.0.113.2", None, "this host is not in the list"),
            ("127.0.0.1", None, "list all hosts of the cluster"),
            ("127.0.0.1,b,127.0.0.1", None, "127.0.0.1 is listed twice, also as host 3"),
            ("127.0.0.1,127.0.0.2", Some("127.0.0.3"), "--host 127.0.0.3 is not in the list"),
        ] {
            let message = hosts(names, own).unwrap_err();
            assert!(message.contains(expected), "{message}");
        }
        assert_eq!(hosts("127.0.0.1,127.0.0.2", Some("127.0.0.2")).unwrap().own(), "127.0.0.2");
    }
}
