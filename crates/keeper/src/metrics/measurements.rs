//! Server metrics beyond plain counters: latencies, sizes, per-namespace traffic and digests.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use streamkeeper_zk_client::proto::EventType;
use streamkeeper_zk_client::proto::numbers::op;

use super::ensemble::EnsembleMetrics;
use super::summary::{DetailedSummary, Summary};

/// Maximum number of namespaces (children of the root) that are tracked separately. Clients choose their
/// names, and must not be able to exhaust memory.
const MAX_NAMESPACES: usize = 1000;
/// The size that a znode's stat contributes to the bytes read.
const STAT_BYTES: usize = 68;
/// The tree's digest is recorded once per this many transactions.
const DIGEST_INTERVAL: i64 = 128;
/// Maximum number of retained digests. The oldest is dropped first.
const MAX_DIGESTS: usize = 1024;

/// Metrics of the core and the event loop. They are plain numbers, because the core is single-threaded.
#[derive(Debug, Clone, Default)]
#[allow(missing_docs)]
pub struct CoreMetrics {
    /// The time from a request's receipt to its response, in ms.
    pub read_latency: DetailedSummary,
    pub update_latency: DetailedSummary,
    /// The time from a transaction's proposal to its application, in ms.
    pub propagation_latency: DetailedSummary,
    /// The number of watchers notified per event, for each event type.
    pub created_watchers: Summary,
    pub deleted_watchers: Summary,
    pub changed_watchers: Summary,
    pub children_watchers: Summary,
    pub bytes_received: u64,
    pub response_bytes: u64,
    pub watch_bytes: u64,
    pub client_responses: ResponseSizes,
    pub connect_requests: u64,
    pub connections_dropped: u64,
    pub failed_handshakes: u64,
    pub ensemble_auth_success: u64,
    pub ensemble_auth_fail: u64,
    pub ensemble_auth_skip: u64,
    /// The number of proposed transactions.
    pub proposals: u64,
    pub reads: Namespaces,
    pub writes: Namespaces,
    /// The metrics of an ensemble member.
    pub ensemble: EnsembleMetrics,
    /// The metrics of the storage threads.
    pub storage: Arc<Mutex<StorageMetrics>>,
}

impl CoreMetrics {
    /// Records a request's latency.
    pub(crate) fn answered(&mut self, op: i32, latency_ms: u64) {
        if is_update(op) {
            self.update_latency.add(latency_ms);
        } else {
            self.read_latency.add(latency_ms);
        }
    }

    /// Records a response's size, which excludes the length prefix, as in ZooKeeper.
    pub fn response(&mut self, bytes: usize) {
        self.response_bytes += bytes as u64;
        self.client_responses.add(bytes as i64);
    }

    /// Records a notification's size. `bytes` includes the length prefix.
    pub(crate) fn notification(&mut self, bytes: usize) {
        let bytes = bytes.saturating_sub(4);
        self.watch_bytes += bytes as u64;
        self.client_responses.add(bytes as i64);
    }

    /// Counts an authentication with the `ensemble` scheme. `skipped` means that no name was checked.
    pub(crate) fn ensemble_auth(&mut self, success: bool, skipped: bool) {
        let count = match (success, skipped) {
            (true, true) => &mut self.ensemble_auth_skip,
            (true, false) => &mut self.ensemble_auth_success,
            (false, _) => &mut self.ensemble_auth_fail,
        };
        *count += 1;
    }

    /// Records the number of watchers that an event notified.
    pub(crate) fn triggered(&mut self, event: EventType, watchers: usize) {
        let summary = match event {
            EventType::NodeCreated => &mut self.created_watchers,
            EventType::NodeDeleted => &mut self.deleted_watchers,
            EventType::NodeDataChanged => &mut self.changed_watchers,
            EventType::NodeChildrenChanged => &mut self.children_watchers,
        };
        summary.add(watchers as u64);
    }

    /// Records a znode read. `bytes` is the size of the data or of the children's names.
    pub fn read(&mut self, path: &str, bytes: usize) {
        self.reads.add(path, path.len() + bytes + STAT_BYTES);
    }

    /// Records a znode write with `bytes` of data.
    pub(crate) fn written(&mut self, path: &str, bytes: usize) {
        self.writes.add(path, path.len() + bytes);
    }

    /// Locks the metrics of the storage threads.
    pub(crate) fn storage(&self) -> MutexGuard<'_, StorageMetrics> {
        self.storage.lock()
    }

    /// Resets all metrics, but retains the namespace names.
    pub(crate) fn reset(&mut self) {
        let mut reads = std::mem::take(&mut self.reads);
        let mut writes = std::mem::take(&mut self.writes);
        reads.reset();
        writes.reset();
        *self.storage() = StorageMetrics::default();
        *self = CoreMetrics { reads, writes, storage: self.storage.clone(), ..CoreMetrics::default() };
    }
}

fn is_update(op: i32) -> bool {
    matches!(
        op,
        op::CREATE
            | op::CREATE2
            | op::CREATE_TTL
            | op::CREATE_CONTAINER
            | op::DELETE
            | op::DELETE_CONTAINER
            | op::SET_DATA
            | op::SET_ACL
            | op::MULTI
            | op::RECONFIG
            | op::CREATE_SESSION
            | op::CLOSE_SESSION
    )
}

/// Metrics of the storage threads, updated at most once per batch of transactions. Times are in ms.
#[derive(Debug, Clone, Default)]
#[allow(missing_docs)]
pub struct StorageMetrics {
    pub sync: Summary,
    /// The number of syncs that took longer than `fsync.warningthresholdms`.
    pub slow_syncs: u64,
    /// The time to write and sync a batch.
    pub flush: DetailedSummary,
    /// The number of transactions per log sync.
    pub batch: Summary,
    pub snapshot: Summary,
    pub snapshot_errors: u64,
    pub snapshots_rate_limited: u64,
    pub restore: Summary,
    pub restore_errors: u64,
    pub restores_rate_limited: u64,
    /// The total startup time. The next fields hold the snapshot load time, the number of replayed
    /// transactions, and the replay time.
    pub start: Summary,
    pub start_snapshot: Summary,
    pub start_transactions: Summary,
    pub start_replay: Summary,
}

/// The sizes of the last, smallest and largest response to a client, in bytes; -1 before the first response.
#[derive(Debug, Clone, Copy)]
#[allow(missing_docs)]
pub struct ResponseSizes {
    pub last: i64,
    pub min: i64,
    pub max: i64,
}

impl Default for ResponseSizes {
    fn default() -> Self {
        ResponseSizes { last: -1, min: -1, max: -1 }
    }
}

impl ResponseSizes {
    pub(super) fn add(&mut self, bytes: i64) {
        self.last = bytes;
        self.min = if self.min < 0 { bytes } else { self.min.min(bytes) };
        self.max = self.max.max(bytes);
    }
}

/// Bytes read or written under each of the root's children.
#[derive(Debug, Clone, Default)]
pub struct Namespaces(HashMap<Box<str>, Summary>);

impl Namespaces {
    fn add(&mut self, path: &str, bytes: usize) {
        let Some(name) = path.split('/').nth(1).filter(|name| !name.is_empty()) else { return };
        if let Some(summary) = self.0.get_mut(name) {
            summary.add(bytes as u64);
        } else if self.0.len() < MAX_NAMESPACES {
            self.0.entry(name.into()).or_default().add(bytes as u64);
        }
    }

    fn reset(&mut self) {
        self.0.values_mut().for_each(Summary::reset);
    }

    /// Each namespace's name and summary.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Summary)> {
        self.0.iter().map(|(name, summary)| (&**name, summary))
    }
}

/// The tree digests after sampled transactions. The `hash` command lists them, so that replicas can be
/// compared.
#[derive(Debug, Clone, Default)]
pub(crate) struct DigestLog(VecDeque<(i64, i64)>);

impl DigestLog {
    /// Records the tree's digest after a transaction. `digest` is called only for the zxids that are sampled.
    pub(crate) fn note(&mut self, zxid: i64, digest: impl FnOnce() -> i64) {
        if zxid % DIGEST_INTERVAL == 0 {
            if self.0.len() >= MAX_DIGESTS {
                self.0.pop_front();
            }
            self.0.push_back((zxid, digest()));
        }
    }

    /// The recorded zxids and digests, in order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (i64, i64)> {
        self.0.iter().copied()
    }

    /// Removes all recorded digests.
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }
}
