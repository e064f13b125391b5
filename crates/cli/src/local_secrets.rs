//! Where the clusters on this machine have their generated secrets, so that commands need no configuration.
//!
//! `standalone` records the location of its secret under each of its REST addresses. A command uses it only for a
//! cluster at one of these addresses.

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;

use streamkeeper_cluster::config::{HOSTS_SECRET, hosts_secret};
use streamkeeper_dataflow::config::Config;
use streamkeeper_files::private;

/// The secret that the packages generate, and the address of their services.
const PACKAGED_SECRET: &str = "file:/etc/streamkeeper/hosts-secret";
const PACKAGED_ADDRESS: &str = "localhost-8081";

/// This user's XDG state directory for Streamkeeper.
pub(crate) fn state_directory() -> Option<PathBuf> {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let state = variable("XDG_STATE_HOME").filter(|path| path.is_absolute());
    let home = || variable("HOME").or_else(|| variable("USERPROFILE"));
    Some(state.or_else(|| Some(home()?.join(".local/state")))?.join("streamkeeper"))
}

fn records_directory() -> Option<PathBuf> {
    Some(state_directory()?.join("clusters"))
}

/// Records the secret's `location` for the cluster that serves `rest_url` here, and the same port on `hosts`.
pub(crate) fn record(location: &str, rest_url: &str, hosts: &[String]) -> io::Result<()> {
    let directory = records_directory().ok_or_else(|| io::Error::other("HOME is not set"))?;
    private::create_dir_all(&directory)?;

    let (own_host, port) = split_address(rest_url).ok_or_else(|| io::Error::other("the port is unknown"))?;
    for host in hosts.iter().map(|host| host.trim()).chain([own_host]) {
        private::write(&directory.join(file_name(host, port)), location.as_bytes())?;
    }
    Ok(())
}

/// Adds the secret of the local cluster at `address` to a configuration that has none, if this user can read it.
pub(crate) fn with_local_secret(config: Config, address: &str) -> Config {
    if config.get(HOSTS_SECRET).is_some() {
        return config;
    }
    let Some((host, port)) = split_address(address) else { return config };
    let name = file_name(host, port);
    let recorded =
        records_directory().and_then(|directory| std::fs::read_to_string(directory.join(&name)).ok());
    let packaged = (name == PACKAGED_ADDRESS).then(|| PACKAGED_SECRET.to_owned());

    let with_secret = |location: String| {
        let mut config = config.clone();
        config.set(HOSTS_SECRET, &location).ok()?;
        hosts_secret(&config).is_ok().then_some(config)
    };
    recorded.into_iter().chain(packaged).find_map(with_secret).unwrap_or(config)
}

/// The host and port of `HOST:PORT`, or of a URL without a path.
fn split_address(address: &str) -> Option<(&str, u16)> {
    let authority = address.split_once("://").map_or(address, |(_, rest)| rest).trim_end_matches('/');
    if authority.contains('/') {
        return None;
    }
    let (host, port) = authority.rsplit_once(':')?;
    Some((host.trim_matches(['[', ']']), port.parse().ok()?))
}

fn file_name(host: &str, port: u16) -> String {
    let is_this_machine = host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback() || ip.is_unspecified());
    format!("{}-{port}", if is_this_machine { "localhost" } else { host })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_of_this_machine_share_a_record() {
        let name = |address| split_address(address).map(|(host, port)| file_name(host, port));
        for address in ["localhost:8081", "http://127.0.0.1:8081/", "[::1]:8081", "https://0.0.0.0:8081"] {
            assert_eq!(name(address).as_deref(), Some(PACKAGED_ADDRESS), "{address}");
        }
        assert_eq!(name("b:8081").as_deref(), Some("b-8081"));
        assert_eq!(name("http://b/../localhost:8081"), None);
    }
}
