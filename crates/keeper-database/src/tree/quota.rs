//! Quotas: znodes below `/zookeeper/quota` hold a subtree's limits and usage.
//!
//! `/zookeeper/quota/<path>/zookeeper_limits` holds the limits, and `…/zookeeper_stats` the usage. As in
//! ZooKeeper, usage is updated without a transaction, and so changes neither the znode's stat nor the tree's
//! digest.

use std::collections::BTreeMap;
use std::fmt;

use super::Tree;
use streamkeeper_zk_client::proto::Code;

/// The name of the znode that holds a quota's limits.
pub(super) const LIMIT_NODE: &str = "zookeeper_limits";
/// The name of the znode that holds a quota's usage.
const STAT_NODE: &str = "zookeeper_stats";
const QUOTA_ROOT: &str = "/zookeeper/quota";
/// Maximum size of the data of a quota's limit or usage znode. Every write in the quota's subtree parses this
/// data, so a longer text would slow writes down.
const MAX_STATS_TEXT_BYTES: usize = 1024;

/// The path of the subtree that a znode below `/zookeeper/quota` applies to.
pub(super) fn quota_subject_path(quota_node: &str) -> Option<&str> {
    quota_node.strip_prefix(QUOTA_ROOT)
}

/// Limits or counts of a subtree, in ZooKeeper's text: `count=1,bytes=2=;byteHardLimit=3;countHardLimit=4`;
/// -1 is no limit.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StatsTrack(BTreeMap<String, i64>);

impl StatsTrack {
    /// Parses the text, ignoring anything that is not `key=number`.
    pub fn parse(text: &[u8]) -> Self {
        let text = String::from_utf8_lossy(&text[..text.len().min(MAX_STATS_TEXT_BYTES)]);
        let pairs = text.split([',', ';']).filter_map(|pair| {
            let mut parts = pair.split('=');
            let key = parts.next()?;
            let value = parts.next()?;
            let value = if value.is_empty() { -1 } else { value.trim().parse().ok()? };
            (!key.is_empty()).then(|| (key.to_owned(), value))
        });
        StatsTrack(pairs.collect())
    }

    /// The value of `key`, or -1 if it is not set.
    pub fn get(&self, key: &str) -> i64 {
        self.0.get(key).copied().unwrap_or(-1)
    }

    /// Sets a value.
    pub fn set(&mut self, key: &str, value: i64) {
        self.0.insert(key.to_owned(), value);
    }
}

impl fmt::Display for StatsTrack {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        write!(f, "count={},bytes={}", self.get("count"), self.get("bytes"))?;
        let extra_fields: Vec<_> =
            self.0.iter().filter(|(key, _)| !matches!(key.as_str(), "count" | "bytes")).collect();
        if !extra_fields.is_empty() {
            // The extra `=` makes clients before 3.7 ignore the remaining fields.
            f.write_str("=")?;
        }
        extra_fields.iter().try_for_each(|(key, value)| write!(f, ";{key}={value}"))
    }
}

impl Tree {
    /// The path of the nearest znode at or above `path` that has a quota.
    pub(crate) fn quota_around<'a>(&self, path: &'a str) -> Option<&'a str> {
        if self.quotas.is_empty() {
            return None;
        }
        let ends = path.match_indices('/').map(|(at, _)| at).chain([path.len()]);
        let mut prefixes: Vec<&str> = ends.filter(|end| *end > 0).map(|end| &path[..end]).collect();
        prefixes.reverse();
        prefixes.into_iter().find(|prefix| *prefix != "/zookeeper" && self.quotas.contains(*prefix))
    }

    /// Fails if adding `bytes` of data and `count` znodes at `path` would exceed a hard limit. Used when
    /// quotas are enforced.
    pub fn check_quota(&self, path: &str, bytes: i64, count: i64) -> Result<(), Code> {
        let Some(subject_path) = self.quota_around(path) else { return Ok(()) };
        let (Some(limits), Some(usage)) =
            (self.read_stats_track(subject_path, LIMIT_NODE), self.read_stats_track(subject_path, STAT_NODE))
        else {
            return Ok(());
        };
        let exceeds = |delta: i64, key: &str, hard_limit_key: &str| {
            delta != 0
                && limits.get(hard_limit_key) > -1
                && usage.get(key).saturating_add(delta) > limits.get(hard_limit_key)
        };
        match exceeds(count, "count", "countHardLimit") || exceeds(bytes, "bytes", "byteHardLimit") {
            true => Err(Code::QuotaExceeded),
            false => Ok(()),
        }
    }

    fn read_stats_track(&self, subject_path: &str, node: &str) -> Option<StatsTrack> {
        self.get(&format!("{QUOTA_ROOT}{subject_path}/{node}"))
            .map(|node| StatsTrack::parse(node.data().unwrap_or_default()))
    }

    /// Registers a quota when its limits znode is created, and computes its usage when its usage znode is
    /// created. Ignores other znodes.
    pub(super) fn on_quota_node_created(&mut self, parent_path: &str, name: &str) {
        let Some(subject_path) = quota_subject_path(parent_path) else { return };
        match name {
            LIMIT_NODE => drop(self.quotas.insert(subject_path.into())),
            STAT_NODE => self.recompute_quota_usage(subject_path),
            _ => {}
        }
    }

    /// Adds to the usage of the quota that covers `path`.
    pub(super) fn add_quota_usage(&mut self, path: &str, bytes: i64, count: i64) {
        let Some(subject_path) = self.quota_around(path) else { return };
        let stat_path = format!("{QUOTA_ROOT}{subject_path}/{STAT_NODE}");
        let Some(mut track) = self.read_stats_track(subject_path, STAT_NODE) else { return };
        track.set("count", track.get("count").saturating_add(count));
        track.set("bytes", track.get("bytes").saturating_add(bytes));
        self.write_stats_track(&stat_path, &track);
    }

    /// Recomputes a subtree's usage.
    fn recompute_quota_usage(&mut self, subject_path: &str) {
        let mut count = 0;
        let mut bytes = 0;
        if let Some(root) = self.nodes.find(subject_path) {
            for id in self.nodes.subtree(root) {
                count += 1;
                bytes += self.nodes[id].data.as_ref().map_or(0, |data| data.len() as i64);
            }
        }
        let mut track = StatsTrack::default();
        track.set("count", count);
        track.set("bytes", bytes);
        self.write_stats_track(&format!("{QUOTA_ROOT}{subject_path}/{STAT_NODE}"), &track);
    }

    fn write_stats_track(&mut self, path: &str, track: &StatsTrack) {
        if let Some(id) = self.nodes.find(path) {
            self.update_data(id, Some(track.to_string().into_bytes().into()));
        }
    }

    /// Finds the quotas in a loaded tree, and recomputes their usage.
    pub(super) fn load_quotas(&mut self) {
        let Some(root) = self.get(QUOTA_ROOT) else { return };
        let subject_paths: Vec<Box<str>> = root
            .subtree()
            .filter_map(|node| node.path().strip_suffix(LIMIT_NODE)?.strip_suffix('/'))
            .filter_map(quota_subject_path)
            .map(Box::from)
            .collect();
        for path in subject_paths {
            self.recompute_quota_usage(&path);
            self.quotas.insert(path);
        }
    }
}
