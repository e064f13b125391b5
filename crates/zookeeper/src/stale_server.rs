//! Detects whether a server that refuses sessions has lost its data.
//!
//! A server rejects clients that have seen a newer zxid than its own, and merely closes the connection.
//! Clients of a server that restarted empty would therefore retry for a long time without learning why, so
//! they query its last zxid.

use std::fmt;
use std::time::Duration;

use streamkeeper_zk_client::client::{Servers, Tls};

use crate::four_letter::four_letter_word;

/// Timeout for querying a server's last zxid.
const ZXID_QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// A server whose last zxid is older than one that this client has seen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StaleServer {
    /// The server's address, as `host:port`.
    pub server: String,
    /// The server's last zxid.
    pub zxid: i64,
    /// The highest zxid that this client has seen.
    pub seen: i64,
}

impl fmt::Display for StaleServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { server, zxid, seen } = self;
        write!(
            f,
            "the server at {server} is behind this client (its last zxid is {zxid:#x}, but the \
             client has seen {seen:#x}): it has lost its data, or was restored from an older copy. \
             Stop it and restore its data"
        )
    }
}

/// Queries each server for a last zxid older than `seen`, blocking. Returns `None` if one of them is up to
/// date, or if none responds.
pub(crate) fn find_stale_server(servers: &Servers, seen: i64, tls: Option<&Tls>) -> Option<StaleServer> {
    if seen == 0 {
        return None;
    }
    let mut found = None;
    for server in servers.hosts() {
        let Ok(response) = four_letter_word(server, "srvr", ZXID_QUERY_TIMEOUT, tls) else { continue };
        match parse_last_zxid(&response) {
            Some(zxid) if zxid < seen => found = Some(StaleServer { server: server.clone(), zxid, seen }),
            Some(_) => return None,
            None => {}
        }
    }
    found
}

/// Parses the last zxid from a response to `srvr`.
fn parse_last_zxid(response: &str) -> Option<i64> {
    let zxid = response.lines().find_map(|line| line.strip_prefix("Zxid: 0x"))?;
    i64::from_str_radix(zxid.trim(), 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_zxid_is_parsed_from_the_srvr_response() {
        assert_eq!(
            parse_last_zxid("Zookeeper version: 3.9\nZxid: 0x10000002a\nMode: leader\n"),
            Some(0x1_0000_002a)
        );
        assert_eq!(parse_last_zxid("srvr is not executed because it is not in the whitelist.\n"), None);
    }
}
