//! Queries ZooKeeper servers' version and data digests with four-letter words.

use std::time::Duration;

use streamkeeper_zookeeper::{four_letter_word, read_digests};

use super::consistency::{self, ReplicaConsistency};

/// Timeout of a request to a server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the ZooKeeper version of the first server that reports its version.
pub(super) fn version(servers: &str) -> Option<String> {
    servers.split(',').find_map(|server| {
        let response = send_four_letter_word(server, "srvr").ok()?;
        let version = response.lines().find_map(|line| line.strip_prefix("Zookeeper version: "))?;
        Some(version.split(',').next().unwrap_or_default().to_owned())
    })
}

/// Compares the data digests of all servers in a connect string, `host:port,host:port/chroot`.
pub(super) fn check_replicas(servers: &str) -> ReplicaConsistency {
    let hosts = servers.split('/').next().unwrap_or_default();
    let servers: Vec<&str> = hosts.split(',').collect();
    if servers.len() < 2 {
        return ReplicaConsistency::OneServer;
    }

    let digests = servers.into_iter().map(|server| {
        let response = send_four_letter_word(server, "hash")?;
        read_digests(&response)
            .ok_or_else(|| format!("unexpected response of {server} to `hash`: {}", response.trim()))
    });
    match digests.collect::<Result<Vec<_>, String>>() {
        Ok(digests) => consistency::compare_replicas(&digests),
        Err(reason) => ReplicaConsistency::Unknown(reason),
    }
}

fn send_four_letter_word(server: &str, word: &str) -> Result<String, String> {
    four_letter_word(server, word, REQUEST_TIMEOUT, None).map_err(|e| format!("ZooKeeper at {server}: {e}"))
}

#[cfg(test)]
mod tests {
    use streamkeeper_keeper::server::{Keeper, ServerOptions};

    use super::*;

    #[test]
    fn servers_are_queried_for_version_and_digests() {
        let keeper = Keeper::start(ServerOptions::default()).expect("keeper should start");
        let server = keeper.client_address().expect("keeper should have a client address").to_string();
        assert!(version(&server).is_some_and(|version| version.starts_with("3.9")), "{:?}", version(&server));
        assert_eq!(check_replicas(&server), ReplicaConsistency::OneServer);
        assert!(matches!(check_replicas(&format!("{server},{server}/x")), ReplicaConsistency::Unknown(_)));
    }
}
