//! The documents of an archive. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::restore_point::RestorePoint;
use crate::base::ids::CheckpointId;
use crate::base::time::Timestamp;
use crate::checkpoint::undo_log::segment::name_hash;
use crate::snapshot::generations::Generations;
use crate::snapshot::manifest::Manifest;
use crate::snapshot::sink_results::SinkResult;

/// The number of savepoints for which a checkpoint chain retains its log.
const MAX_SAVEPOINTS: usize = 100;

/// What the log of one chain can revert.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ArchiveRecord {
    /// The savepoints to which the log leads back, oldest first.
    pub(super) savepoints: Vec<SavepointRecord>,
    /// The keyed sinks that have a complete log, by [target](SinkResult::target).
    pub(super) sinks: BTreeMap<String, SinkRecord>,
    /// The last checkpoint, or 0, once the job has ended and the archive has the rest of its log.
    pub(super) ended_at: Option<CheckpointId>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SavepointRecord {
    pub(super) checkpoint: CheckpointId,
    pub(super) taken_ms: Timestamp,
    pub(super) path: PathBuf,
    /// The number of archived files that followed the savepoint when the job ended.
    pub(super) archived_files: usize,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SinkRecord {
    /// The first barrier from which one query has written the sink, and has logged all changes.
    pub(super) since: CheckpointId,
    /// The name of the sink that wrote each log, by the hash of the log's target. A new host changes the hash.
    pub(super) logs: BTreeMap<u64, String>,
}

/// Shows that a run has started from a state of the chain, and has written its sinks.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct StartMark {
    /// The time of the chain's newest state at that start. A chain that continues gets newer ones.
    pub(super) after_ms: Timestamp,
    /// The savepoints from which runs have started. The mark lasts while one of them exists.
    pub(super) savepoints: BTreeSet<PathBuf>,
}

impl StartMark {
    /// Whether another run has written the sinks after the state that was taken at this time.
    pub(super) fn follows(&self, taken_ms: Timestamp) -> bool {
        taken_ms <= self.after_ms
    }
}

impl ArchiveRecord {
    /// The barrier from which the archive has all segments.
    pub(super) fn first_barrier(&self) -> Option<CheckpointId> {
        self.savepoints.first().map(|savepoint| savepoint.checkpoint)
    }

    /// The entry of a savepoint. Its time tells it from that of an earlier job with the same id.
    pub(super) fn savepoint(&self, point: &RestorePoint) -> Option<&SavepointRecord> {
        let id = (point.checkpoint, point.taken_ms);
        self.savepoints.iter().find(|savepoint| (savepoint.checkpoint, savepoint.taken_ms) == id)
    }

    pub(super) fn add_savepoint(&mut self, manifest: &Manifest, path: &Path) {
        let Manifest { checkpoint, timestamp_ms: taken_ms, .. } = *manifest;
        let position = self.savepoints.partition_point(|savepoint| savepoint.checkpoint <= checkpoint);
        let savepoint = SavepointRecord { checkpoint, taken_ms, path: path.to_owned(), archived_files: 0 };
        self.savepoints.insert(position, savepoint);
        if self.savepoints.len() > MAX_SAVEPOINTS {
            self.savepoints.remove(0);
        }
    }

    /// Distrusts the archive up to the `latest` checkpoint, unless that has confirmed it.
    pub(super) fn verify(&mut self, latest: &Manifest) {
        if !RestorePoint::is_confirmed(latest) {
            self.savepoints.retain(|savepoint| savepoint.checkpoint >= latest.checkpoint);
            for sink in self.sinks.values_mut() {
                sink.since = sink.since.max(latest.checkpoint);
            }
        }
    }

    /// Drops the savepoints to which no sink can be reverted.
    pub(super) fn drop_useless_savepoints(&mut self) {
        let since = self.sinks.values().map(|sink| sink.since).min().unwrap_or(CheckpointId::MAX);
        self.savepoints.retain(|savepoint| savepoint.checkpoint >= since);
    }

    /// Records that the job now writes the sinks with these `logs`, by target. A new one is logged from `barrier`.
    pub(super) fn set_sinks(
        &mut self,
        logs: &BTreeMap<String, BTreeMap<u64, String>>,
        barrier: CheckpointId,
    ) {
        self.sinks.retain(|target, _| logs.contains_key(target));
        for (target, logs) in logs {
            let new = || SinkRecord { since: barrier, logs: BTreeMap::new() };
            self.sinks.entry(target.clone()).or_insert_with(new).logs.extend(logs.clone());
        }
    }
}

/// The hashes by which segment names identify the undo logs of a sink.
pub(super) fn log_hashes(sink: &SinkResult, generations: &Generations) -> Vec<u64> {
    let targets = sink.undo_targets.iter();
    targets.map(|target| name_hash(generations.undo_targets.get(target).unwrap_or(target))).collect()
}
