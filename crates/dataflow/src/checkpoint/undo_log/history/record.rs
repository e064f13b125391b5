//! The document that describes a lineage's history. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::base::ids::CheckpointId;
use crate::base::time::Timestamp;
use crate::checkpoint::undo_log::segment::name_hash;
use crate::data::element::BarrierKind;
use crate::snapshot::generations::Generations;
use crate::snapshot::manifest::{Manifest, PLAN_KEY};
use crate::snapshot::sink_results::SinkResult;

/// This key in [`Manifest::names`] confirms that the lineage's record is valid up to the manifest's barrier.
pub(in crate::checkpoint) const CONFIRMATION_KEY: &str = "$undo-history";

/// The key in [`Manifest::names`] that holds the [`RestorePoint`] of an import.
const IMPORT_KEY: &str = "$imported";

/// The key in [`Manifest::names`] that holds the checkpoint directory of the lineage.
const DIRECTORY_KEY: &str = "$directory";

/// The key in [`Manifest::names`] that holds the lineage's [family](HistoryRecord::family), which must outlast
/// its record.
const FAMILY_KEY: &str = "$family";

pub(super) const DAY_MS: i64 = 24 * 3_600_000;

/// For how long after its last update a history is read.
pub(super) const RETENTION_MS: i64 = 30 * DAY_MS;

/// A history is deleted a day after its retention, which no clock skew spans.
pub(super) const DELETION_AGE_MS: i64 = RETENTION_MS + DAY_MS;

/// The limit for each list of checkpoint ids in a record. Old entries are merged.
const MAX_LIST_LENGTH: usize = 100;

/// A savepoint or checkpoint, as the lineage that wrote it knows it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(in crate::checkpoint) struct RestorePoint {
    pub(super) lineage: String,
    pub(super) checkpoint: CheckpointId,
    pub(super) kind: BarrierKind,
    pub(super) taken_ms: Timestamp,
    /// The checkpoint directory of the lineage, if it is known.
    pub(super) directory: Option<PathBuf>,
    /// The [family](HistoryRecord::family) of the lineage, if it is known.
    pub(super) family: Option<String>,
    /// Whether the lineage itself continues from this state, instead of a new one.
    #[serde(skip)]
    pub(super) is_resumed: bool,
}

impl RestorePoint {
    pub(super) fn of(manifest: &Manifest) -> Self {
        Self {
            lineage: manifest.lineage.clone(),
            checkpoint: manifest.checkpoint,
            kind: manifest.kind,
            taken_ms: manifest.timestamp_ms,
            directory: manifest.names.get(DIRECTORY_KEY).map(PathBuf::from),
            family: manifest.names.get(FAMILY_KEY).cloned(),
            is_resumed: false,
        }
    }

    /// The latest checkpoint of a lineage that continues from it.
    pub(super) fn resumed(manifest: &Manifest) -> Self {
        Self { kind: BarrierKind::Checkpoint, directory: None, is_resumed: true, ..Self::of(manifest) }
    }

    /// Records in a SQL job's manifest where the history of its lineage is.
    pub(in crate::checkpoint) fn set_directory(manifest: &mut Manifest, directory: &Path) {
        if manifest.names.contains_key(PLAN_KEY) {
            manifest.names.insert(DIRECTORY_KEY.to_owned(), directory.display().to_string());
        }
    }

    /// Records in a SQL job's manifest to which family its lineage belongs.
    pub(super) fn set_family(manifest: &mut Manifest, family: &str) {
        if manifest.names.contains_key(PLAN_KEY) {
            manifest.names.insert(FAMILY_KEY.to_owned(), family.to_owned());
        }
    }

    /// Stands in for the lineage's record, if that is missing.
    pub(super) fn empty_record(&self) -> HistoryRecord {
        let family = self.family.as_ref().unwrap_or(&self.lineage).clone();
        HistoryRecord { family, ..HistoryRecord::new(&self.lineage) }
    }

    pub(super) fn is_savepoint(&self) -> bool {
        matches!(self.kind, BarrierKind::Savepoint | BarrierKind::Stop { .. })
    }

    /// Preserves the identity of a SQL job's manifest, which an import is about to replace.
    pub(in crate::checkpoint) fn preserve(manifest: &mut Manifest) {
        if manifest.names.contains_key(PLAN_KEY) {
            let point = serde_json::json!(Self::of(manifest));
            manifest.names.insert(IMPORT_KEY.to_owned(), point.to_string());
        }
    }

    /// The source of an imported manifest.
    pub(super) fn imported_as(manifest: &Manifest) -> Option<Self> {
        serde_json::from_str(manifest.names.get(IMPORT_KEY)?).ok()
    }
}

/// The history of one lineage.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct HistoryRecord {
    pub(super) lineage: String,
    /// The state that the lineage has imported.
    pub(super) parent: Option<RestorePoint>,
    /// The lineage of the oldest known ancestor.
    pub(super) family: String,
    /// When the lineage imported its parent, or 0.
    pub(super) imported_ms: Timestamp,
    /// When the lineage started without state, or 0.
    pub(super) created_ms: Timestamp,
    /// The time of the last known start or checkpoint. A start exceeds this time of each run that it follows,
    /// even if their clocks differ.
    pub(super) active_ms: Timestamp,
    /// The checkpoint directory. `None` if the checkpoints are in memory.
    pub(super) directory: Option<PathBuf>,
    pub(super) updated_ms: Timestamp,
    /// The archive has all segments from the first of these barriers on. It is trimmed only to a later one.
    pub(super) savepoints: Vec<CheckpointId>,
    /// The savepoints that a restart from an earlier checkpoint has left behind.
    pub(super) abandoned: Vec<RangeInclusive<CheckpointId>>,
    /// Set once the lineage has resumed after writes of other runs that it could not revert.
    pub(super) foreign_writes: Option<ForeignWrites>,
    /// The last checkpoint, or 0, once the job has ended and the archive has the rest of its log.
    pub(super) ended_at: Option<CheckpointId>,
    /// The number of files in the archive when the job ended.
    pub(super) archived_files: usize,
    /// Whether the job has run without periodic checkpoints.
    pub(super) lacks_checkpoints: bool,
    /// The keyed sinks, by [target](SinkResult::target).
    pub(super) sinks: BTreeMap<String, SinkRecord>,
}

/// The writes of other runs between two runs of a lineage. Their records expire while that of the lineage remains.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct ForeignWrites {
    /// The last checkpoint of the lineage that such writes follow.
    pub(super) after: CheckpointId,
    /// The earliest [update time](HistoryRecord::updated_ms) of their records.
    pub(super) updated_ms: Timestamp,
}

/// What a lineage has written to one table.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct SinkRecord {
    /// The [addresses](SinkResult::address) under which the table was written.
    pub(super) addresses: BTreeSet<String>,
    /// The name of the sink that wrote each undo log of the latest query, by the hash of the log's target.
    pub(super) logs: BTreeMap<u64, String>,
    /// Whether a replay can skip keys that no log has.
    pub(super) is_unlogged: bool,
    /// The last checkpoint after which the query changed, or its input was read again.
    pub(super) changed_after: Option<CheckpointId>,
    /// The last checkpoint after which a backfill replaced all rows, by [address](SinkResult::address).
    pub(super) replaced_after: BTreeMap<String, CheckpointId>,
}

impl HistoryRecord {
    pub(super) fn new(lineage: &str) -> Self {
        Self { lineage: lineage.to_owned(), family: lineage.to_owned(), ..Self::default() }
    }

    /// Whether the archive has the log that follows `barrier`.
    pub(super) fn covers(&self, barrier: CheckpointId) -> bool {
        self.savepoints.first().is_some_and(|first| *first <= barrier)
    }

    /// Accounts for the `latest` checkpoint, and distrusts the archive up to it unless it has confirmed that.
    pub(super) fn verify(&mut self, latest: &Manifest) {
        self.active_ms = self.active_ms.max(latest.timestamp_ms);
        if !latest.names.contains_key(CONFIRMATION_KEY) {
            self.savepoints.retain(|savepoint| *savepoint >= latest.checkpoint);
        }
    }

    pub(super) fn add_savepoint(&mut self, savepoint: CheckpointId) {
        if let Err(position) = self.savepoints.binary_search(&savepoint) {
            self.savepoints.insert(position, savepoint);
        }
        if self.savepoints.len() > MAX_LIST_LENGTH {
            self.savepoints.remove(1);
        }
    }

    /// Records that other runs, whose oldest record dates from `updated_ms`, have written after `checkpoint`.
    pub(super) fn add_foreign_writes(&mut self, checkpoint: CheckpointId, updated_ms: Timestamp) {
        let writes = self.foreign_writes.get_or_insert(ForeignWrites { after: checkpoint, updated_ms });
        writes.after = writes.after.max(checkpoint);
        writes.updated_ms = writes.updated_ms.min(updated_ms);
    }

    /// Whether another run has written after `barrier`, and its record may have expired.
    pub(super) fn has_expired_foreign_writes(&self, barrier: CheckpointId, now_ms: Timestamp) -> bool {
        self.foreign_writes
            .is_some_and(|writes| writes.after >= barrier && now_ms - writes.updated_ms > RETENTION_MS)
    }

    /// Records a restart from `checkpoint`. Its log does not lead back to any later savepoint.
    pub(super) fn add_restart(&mut self, checkpoint: CheckpointId, now_ms: Timestamp) {
        self.active_ms = self.active_ms.max(now_ms);
        self.ended_at = None;
        let skipped = checkpoint + 1..=self.savepoints.last().copied().unwrap_or(0);
        if !skipped.is_empty() && self.abandoned.last() != Some(&skipped) {
            self.abandoned.push(skipped);
        }
        if self.abandoned.len() > MAX_LIST_LENGTH {
            let oldest = self.abandoned.remove(0);
            self.abandoned[0] = *oldest.start()..=*self.abandoned[0].end();
        }
    }
}

/// The hashes by which segment names identify the undo logs of a sink.
pub(super) fn log_hashes(sink: &SinkResult, generations: &Generations) -> Vec<u64> {
    let targets = sink.undo_targets.iter();
    targets.map(|target| name_hash(generations.undo_targets.get(target).unwrap_or(target))).collect()
}
