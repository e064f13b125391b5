//! The shared HMAC key with which a cluster's processes authenticate each other. It is stored in the
//! cluster's znodes. Once those are protected by ACLs, neither REST requests nor outsiders can read it.
//!
//! Invariant: a loaded key stays valid until it is replaced, even while ZooKeeper is unavailable.

use std::time::{Duration, Instant};

use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};
use streamkeeper_coordination::Cluster;
use streamkeeper_diagnostics::warn;
use streamkeeper_zookeeper::{CreateMode, Error as ZkError, State};
use tokio::sync::Mutex;
use tokio::time::timeout;

const KEY_BYTES: usize = 32;

/// Timeout for reading the key from ZooKeeper. Other requests wait meanwhile.
const FETCH_TIMEOUT: Duration = Duration::from_secs(1);

/// Delay between attempts to load a missing key.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Minimum time between reloads of the key after a signature mismatch, since the signature may be forged.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// The cluster's key, loaded on first use.
pub(crate) struct ClusterKey {
    cluster: Cluster,
    cache: Mutex<CachedKey>,
}

#[derive(Default)]
struct CachedKey {
    key: Option<hmac::Key>,
    loaded_at: Option<Instant>,
    /// Since when the key is suspected to be stale.
    suspected_since: Option<Instant>,
}

impl ClusterKey {
    pub(crate) fn new(cluster: Cluster) -> Self {
        Self { cluster, cache: Mutex::default() }
    }

    /// Returns the key for verifying peers, and creates it if it is missing. Returns `None` if the key could
    /// not be loaded from ZooKeeper yet. Concurrent callers wait for the same load.
    pub(crate) async fn get(&self) -> Option<hmac::Key> {
        let mut cache = self.cache.lock().await;
        let min_interval = if cache.key.is_some() { MIN_REFRESH_INTERVAL } else { RETRY_DELAY };
        let is_due = cache.loaded_at.is_none_or(|loaded_at| loaded_at.elapsed() > min_interval);
        if is_due && (cache.key.is_none() || cache.suspected_since.is_some()) {
            match timeout(FETCH_TIMEOUT, self.load(true))
                .await
                .unwrap_or_else(|_| Err("the ZooKeeper request timed out".into()))
            {
                Ok(key) => cache.key = key,
                Err(error) => {
                    warn!(
                        Retry,
                        "cannot load the cluster key, so processes may fail to authenticate each other: \
                     {error}"
                    )
                }
            }
            (cache.loaded_at, cache.suspected_since) = (Some(Instant::now()), None);
        }
        cache.key.clone()
    }

    /// The key for authenticating to peers. `None` if it does not exist or was never loaded. Does not wait
    /// while ZooKeeper is disconnected.
    pub(crate) async fn for_signing(&self) -> Option<hmac::Key> {
        let mut cache = self.cache.lock().await;
        let is_connected = self.cluster.zookeeper().status().state == State::Connected;
        if is_connected
            && (cache.key.is_none() || cache.suspected_since.is_some())
            && let Ok(Ok(Some(key))) = timeout(FETCH_TIMEOUT, self.load(false)).await
        {
            (cache.key, cache.suspected_since) = (Some(key), None);
        }
        cache.key.clone()
    }

    /// Marks the key as possibly stale after a signature mismatch. Returns whether it has been suspect for
    /// longer than a peer needs to create a key.
    pub(crate) async fn mark_suspect(&self) -> bool {
        self.cache.lock().await.suspected_since.get_or_insert_with(Instant::now).elapsed()
            > MIN_REFRESH_INTERVAL + RETRY_DELAY
    }

    async fn load(&self, create_if_missing: bool) -> Result<Option<hmac::Key>, String> {
        let zookeeper = self.cluster.zookeeper();
        let path = self.cluster.layout().rest_key();
        let mut found = zookeeper.get(&path).await;
        if matches!(found, Err(ZkError::NoNode { .. })) {
            if !create_if_missing {
                return Ok(None);
            }
            let mut new = [0; KEY_BYTES];
            SystemRandom::new().fill(&mut new).map_err(|_| "the system's random number generator failed")?;
            match zookeeper.create(&path, new, CreateMode::Persistent).await {
                // Another process may have created the key first.
                Ok(_) | Err(ZkError::NodeExists { .. }) => found = zookeeper.get(&path).await,
                Err(error) => return Err(error.to_string()),
            }
        }

        let (bytes, _) = found.map_err(|error| error.to_string())?;
        match bytes.len() {
            KEY_BYTES => Ok(Some(hmac::Key::new(hmac::HMAC_SHA256, &bytes))),
            _ => Err(format!("{path} does not contain a valid key; delete it to have a new one generated")),
        }
    }
}

/// Signs a message with the key.
pub(crate) fn sign_message(key: &hmac::Key, message: &[u8]) -> String {
    hex::encode(hmac::sign(key, message))
}

/// Verifies a message's signature.
pub(crate) fn verify_signature(key: &hmac::Key, message: &[u8], signature: &[u8]) -> bool {
    hex::decode(signature).is_ok_and(|tag| hmac::verify(key, message, &tag).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signature_verifies_only_with_the_same_key_and_message() {
        let [key, other] = [1, 2].map(|byte| hmac::Key::new(hmac::HMAC_SHA256, &[byte; KEY_BYTES]));
        let signature = sign_message(&key, b"tm-1");
        assert!(verify_signature(&key, b"tm-1", signature.as_bytes()));
        assert!(
            !verify_signature(&key, b"tm-2", signature.as_bytes())
                && !verify_signature(&other, b"tm-1", signature.as_bytes())
        );
        for forged in ["", "none", "zz", &signature[2..]] {
            assert!(!verify_signature(&key, b"tm-1", forged.as_bytes()), "{forged}");
        }
    }
}
