//! Detects whether a server that refuses sessions has lost its data.
//!
//! A server rejects clients that have seen a newer zxid than its own, and merely closes the connection.
//! Clients of a server that restarted empty would therefore retry for a long time without learning why, so
//! they query its last zxid.

use std::fmt;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use streamkeeper_zk_client::client::{Servers, Tls};
use zookeeper_client::Stat;

use crate::four_letter::four_letter_word_by;

/// Timeout for querying a server's last zxid.
const ZXID_QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// A server whose last zxid is older than one that this client has seen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StaleServer {
    /// `host:port`.
    pub server: String,
    /// Its last change.
    pub zxid: i64,
    /// The last that was seen.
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

/// The highest zxid seen so far, and the stale server, if one was detected.
#[derive(Debug, Default)]
pub(crate) struct ZxidTracker {
    zxid: AtomicI64,
    behind: Mutex<Option<StaleServer>>,
}

impl ZxidTracker {
    pub(crate) fn add(&self, stat: &Stat) {
        self.zxid.fetch_max(stat.mzxid.max(stat.pzxid).max(stat.czxid), Ordering::Relaxed);
    }

    /// The server that was found to be behind, until there is a connection again.
    pub(crate) fn behind(&self) -> Option<StaleServer> {
        self.behind.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns whether that is news.
    pub(crate) fn set(&self, behind: Option<StaleServer>) -> bool {
        let mut known = self.behind.lock().unwrap_or_else(PoisonError::into_inner);
        let is_news = known.is_none() && behind.is_some();
        *known = behind;
        is_news
    }

    /// There is a new session. Returns the server that is behind, if it was that which gave it. From now on its changes count.
    pub(crate) fn begin(&self) -> Option<StaleServer> {
        self.zxid.store(0, Ordering::Relaxed);
        self.behind.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// Asks the servers of `host:port,host:port` how far they are. Blocks. `None`: one is as far, or none says anything.
    pub(crate) fn ask(&self, quorum: &str, tls: Option<&Tls>) -> Option<StaleServer> {
        let seen = self.zxid.load(Ordering::Relaxed);
        if seen == 0 {
            return None;
        }
        let mut found = None;
        for server in quorum.parse::<Servers>().ok()?.hosts() {
            let Ok(answer) = four_letter_word_by(server, "srvr", ZXID_QUERY_TIMEOUT, tls) else { continue };
            match zxid(&answer) {
                Some(zxid) if zxid < seen => found = Some(StaleServer { server: server.clone(), zxid, seen }),
                Some(_) => return None,
                None => {}
            }
        }
        found
    }
}

/// From a server's answer to `srvr`.
fn zxid(answer: &str) -> Option<i64> {
    let zxid = answer.lines().find_map(|line| line.strip_prefix("Zxid: 0x"))?;
    i64::from_str_radix(zxid.trim(), 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_says_how_far_it_is() {
        assert_eq!(zxid("Zookeeper version: 3.9\nZxid: 0x10000002a\nMode: leader\n"), Some(0x1_0000_002a));
        assert_eq!(zxid("srvr is not executed because it is not in the whitelist.\n"), None);
    }
}
