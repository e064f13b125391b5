//! Peers that a JobManager has rejected for their protocol version, for its log, its alerts and `doctor`.
//!
//! Invariant: at most [`MAX_PEERS`] peers are remembered, each until it is accepted or has stopped retrying.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use super::version::PROTOCOL;

const MAX_PEERS: usize = 64;

/// A rejected peer retries twice a second, so its entry expires after this long without an attempt.
const EXPIRY_MS: u64 = 15_000;

/// The remedy for two processes without a common protocol version.
pub(crate) const REMEDY: &str = "run the same release on both processes";

/// Describes the mismatch to the operator of this process.
pub(crate) fn describe_mismatch(protocol: u32) -> String {
    let age = if protocol < PROTOCOL { "an older" } else { "a newer" };
    format!("it is of {age} release with RPC protocol {protocol}, and this JobManager supports {PROTOCOL}")
}

/// The recently rejected peers by id, each with its protocol version and the time of its last attempt.
#[derive(Debug, Default)]
pub(crate) struct RejectedPeers(Mutex<BTreeMap<String, (u32, u64)>>);

impl RejectedPeers {
    pub(crate) fn reject(&self, peer: &str, protocol: u32, now_ms: u64) {
        let mut peers = self.0.lock();
        peers.retain(|_, (_, at)| now_ms.saturating_sub(*at) < EXPIRY_MS);
        if peers.len() < MAX_PEERS || peers.contains_key(peer) {
            peers.insert(peer.to_owned(), (protocol, now_ms));
        }
    }

    /// Removes a peer that has offered the supported version.
    pub(crate) fn accept(&self, peer: &str) {
        self.0.lock().remove(peer);
    }

    /// The protocol version of each peer that is being rejected.
    pub(crate) fn current(&self, now_ms: u64) -> BTreeMap<String, u32> {
        let peers = self.0.lock();
        let recent = peers.iter().filter(|(_, (_, at))| now_ms.saturating_sub(*at) < EXPIRY_MS);
        recent.map(|(peer, (protocol, _))| (peer.clone(), *protocol)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_peer_is_listed_until_it_is_accepted_or_stops_retrying() {
        let peers = RejectedPeers::default();
        peers.reject("old", 5, 0);
        peers.reject("next", PROTOCOL + 1, 0);
        peers.accept("next");
        assert_eq!(peers.current(EXPIRY_MS - 1), BTreeMap::from([("old".to_owned(), 5)]));
        assert!(peers.current(EXPIRY_MS).is_empty());
        (0..1_000).for_each(|n| peers.reject(&n.to_string(), 5, EXPIRY_MS));
        assert_eq!(peers.current(EXPIRY_MS).len(), MAX_PEERS);
    }
}
