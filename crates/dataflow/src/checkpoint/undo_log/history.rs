//! Retains the undo log that follows a savepoint, its *history*, so that restoring the savepoint also reverts
//! what was written to the sinks since.
//!
//! A history is a directory in `_history`, beside the lineages. Each checkpoint that descends from the savepoint
//! adds the segments before its barrier. Later segments are still in their lineage, which a link file names.
//!
//! Invariant: a history may end early, but has no gap, so its first record of a key leads back to the savepoint.
//! A manifest lists a history only if that is complete up to the manifest's barrier.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use object_store::path::Path;
use serde::{Deserialize, Serialize};
use streamkeeper_files::explain;

use super::segment::{SegmentName, name_hash};
use super::{LOG_DIRECTORY, Segment, child, group_segments};
use crate::base::error::Error;
use crate::base::ids::CheckpointId;
use crate::base::monotonic;
use crate::base::time::Timestamp;
use crate::checkpoint::storage::CheckpointStorage;
use crate::data::element::BarrierKind;
use crate::graph::JobGraph;
use crate::snapshot::generations::Generations;
use crate::snapshot::manifest::Manifest;

const HISTORY_DIRECTORY: &str = "_history";

/// The directory of a history's link files.
const LINK_DIRECTORY: &str = "lineages";

/// The key in [`Manifest::names`] that lists the histories.
const MANIFEST_KEY: &str = "$undo-histories";

const DAY_MS: i64 = 24 * 3_600_000;

/// For how long after its savepoint a history grows.
const RECORDING_MS: i64 = DAY_MS;

/// For how long after its savepoint a history is read. Its deletion follows a day later, which no clock skew spans.
const RETENTION_MS: i64 = 7 * DAY_MS;

/// A job extends the histories of this many of its latest savepoints.
const MAX_HISTORIES: usize = 3;
const MAX_HISTORY_BYTES: u64 = 256 << 20;
const MAX_HISTORY_FILES: usize = 50_000;

/// The histories end if they would delay a checkpoint for longer.
const COPY_TIMEOUT: Duration = Duration::from_secs(10);

/// The progress of one savepoint's history.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct History {
    savepoint: CheckpointId,
    taken_ms: Timestamp,
    /// Identifies the sinks and their queries. The log of other queries does not lead back to the savepoint.
    results: u64,
    /// The history has all segments before this barrier.
    next_barrier: CheckpointId,
    bytes: u64,
    files: usize,
}

impl History {
    fn new(savepoint: &Manifest, results: u64) -> Self {
        Self {
            savepoint: savepoint.checkpoint,
            taken_ms: savepoint.timestamp_ms,
            results,
            next_barrier: savepoint.checkpoint,
            ..Self::default()
        }
    }

    /// The inverse of [`Self::name`].
    fn parse(name: &str) -> Option<Self> {
        let mut parts = name.splitn(3, '-');
        Some(Self {
            taken_ms: parts.next()?.parse().ok()?,
            savepoint: parts.next()?.parse().ok()?,
            results: u64::from_str_radix(parts.next()?, 16).ok()?,
            ..Self::default()
        })
    }

    fn name(&self) -> String {
        format!("{}-{}-{:x}", self.taken_ms, self.savepoint, self.results)
    }
}

/// The histories that a job extends.
pub(crate) struct SavepointHistories {
    storage: Arc<CheckpointStorage>,
    results: u64,
    /// The histories of the running tasks. `None` until they are known, if the master has adopted the tasks.
    open: Option<Vec<History>>,
    has_imported: bool,
}

impl SavepointHistories {
    /// Returns `None` if the job has no durable undo log.
    pub(crate) fn new(graph: &JobGraph, storage: &Arc<CheckpointStorage>) -> Option<Self> {
        let info = graph.plan_info()?;
        let generations = Generations::of(&info.record);
        let mut results = BTreeSet::new();
        for sink in info.results.iter().filter(|sink| !sink.undo_targets.is_empty()) {
            // A backfill or a resnapshot replaces rows without logging them.
            let generation = generations.of_sink(&sink.name);
            let snapshot = sink.snapshot_id.as_deref().unwrap_or_default();
            results.insert(format!("{} {generation} {snapshot};", sink.undo_targets.join(" ")));
        }
        if results.is_empty() || !storage.is_durable() {
            return None;
        }

        let results = name_hash(&String::from_iter(results));
        Some(Self { storage: Arc::clone(storage), results, open: None, has_imported: false })
    }

    /// Continues from the checkpoint that tasks are about to restore. If that is an imported savepoint, its history
    /// becomes part of the job's undo log.
    pub(crate) fn on_restore(&mut self, restored: Option<&Manifest>, now_ms: Timestamp) -> Result<(), Error> {
        self.open = Some(restored.map(|manifest| histories_of(manifest, self.results)).unwrap_or_default());
        let Some(manifest) = restored else { return Ok(()) };
        if manifest.origin.is_none() || self.has_imported {
            return Ok(());
        }

        if is_imported_savepoint(manifest) && now_ms - manifest.timestamp_ms < RETENTION_MS {
            self.import(&History::new(manifest, self.results), &manifest.lineage)?;
        }
        for history in self.open.iter().flatten().filter(|history| now_ms - history.taken_ms < RECORDING_MS) {
            self.link(history, &manifest.lineage)?;
        }
        self.has_imported = true;
        self.storage.delete_expired_histories(now_ms);
        Ok(())
    }

    /// Extends the histories up to the barrier of `manifest`, and lists them in it. A savepoint also starts its own
    /// history. `latest` is the last completed checkpoint. An error ends all histories.
    pub(crate) fn on_checkpoint(
        &mut self,
        manifest: &mut Manifest,
        latest: Option<CheckpointId>,
    ) -> Result<(), Error> {
        let known = match (self.open.replace(Vec::new()), latest) {
            (None, Some(latest)) => histories_of(&self.storage.manifest(latest)?, self.results),
            (open, _) => open.unwrap_or_default(),
        };

        let mut open = self.extend(known, manifest)?;
        if !open.is_empty() {
            manifest.names.insert(MANIFEST_KEY.to_owned(), serde_json::json!(open).to_string());
        }
        if manifest.kind == BarrierKind::Savepoint {
            let history = History::new(manifest, self.results);
            self.link(&history, &manifest.lineage)?;
            open.push(history);
            self.storage.delete_expired_histories(manifest.timestamp_ms);
        }
        self.open = Some(open);
        Ok(())
    }

    fn link(&self, history: &History, lineage: &str) -> Result<(), Error> {
        let path = child(
            &self.storage.history_directory(history),
            format_args!("{LINK_DIRECTORY}/{:x}", name_hash(lineage)),
        );
        self.storage.put_log_file(&path, lineage.as_bytes().to_vec(), history.savepoint)
    }

    /// Copies the segments before the barrier of `manifest`. Returns the histories that are within their limits.
    fn extend(&self, mut histories: Vec<History>, manifest: &Manifest) -> Result<Vec<History>, Error> {
        histories.retain(|history| manifest.timestamp_ms - history.taken_ms < RECORDING_MS);
        histories.drain(..histories.len().saturating_sub(MAX_HISTORIES));
        let Some(first) = histories.first().map(|history| history.next_barrier) else { return Ok(histories) };
        debug_assert!(histories.iter().all(|history| history.next_barrier == first));

        let log = self.storage.path(LOG_DIRECTORY);
        let mut segments = self.storage.list_segments(&log)?;
        segments.retain(|segment| {
            (first..manifest.checkpoint).contains(&segment.name.barrier)
                && !segment.name.writer.is_from_history()
        });
        let bytes: u64 = segments.iter().map(|segment| segment.bytes).sum();
        let groups = group_segments(segments);
        for history in &mut histories {
            history.next_barrier = manifest.checkpoint;
            history.bytes += bytes;
            history.files += groups.len();
        }
        histories.retain(|history| history.bytes <= MAX_HISTORY_BYTES && history.files <= MAX_HISTORY_FILES);

        let deadline = monotonic::now() + COPY_TIMEOUT;
        for group in groups {
            if histories.is_empty() || monotonic::now() > deadline {
                return Ok(Vec::new());
            }

            let merged = self.storage.read_segments(&log, &group)?.concat();
            for history in &histories {
                let path = child(&self.storage.history_directory(history), group[0]);
                self.storage.put_log_file(&path, merged.clone(), manifest.checkpoint)?;
            }
        }
        Ok(histories)
    }

    /// Copies a history into the job's undo log, oldest first, so that a failure leaves no gap.
    fn import(&self, history: &History, own_lineage: &str) -> Result<(), Error> {
        // List the lineages first, because a job that still runs moves their segments into the history.
        let mut logs = Vec::new();
        for lineage in self.storage.linked_lineages(history)?.iter().filter(|lineage| *lineage != own_lineage)
        {
            let storage = self.storage.of_lineage(lineage)?;
            logs.push((storage.path(LOG_DIRECTORY), storage.latest_segments(history)?));
        }
        let directory = self.storage.history_directory(history);
        let recorded = self.storage.list_segments(&directory)?;
        logs.insert(0, (directory, recorded));

        for (directory, segments) in logs {
            for group in group_segments(segments) {
                let Some(writer) = group[0].writer.in_history() else { continue };
                let name = SegmentName { writer, barrier: history.savepoint, ..group[0] };
                let merged = self.storage.read_segments(&directory, &group)?.concat();
                let path = child(&self.storage.path(LOG_DIRECTORY), name);
                self.storage.put_log_file(&path, merged, history.savepoint)?;
            }
        }
        Ok(())
    }
}

impl CheckpointStorage {
    /// Adds the end of an ended job's undo log to the histories that it continues, before that log is deleted.
    ///
    /// # Errors
    /// When the storage fails.
    #[doc(hidden)]
    pub fn complete_undo_histories(&self, lineage: &str) -> Result<(), Error> {
        let log = self.path(LOG_DIRECTORY);
        if self.list_segments(&log)?.is_empty() {
            return Ok(());
        }

        for history in self.stored_histories()? {
            if !self.linked_lineages(&history)?.iter().any(|linked| linked == lineage) {
                continue;
            }
            for group in group_segments(self.latest_segments(&history)?) {
                let path = child(&self.history_directory(&history), group[0]);
                self.put_log_file(&path, self.read_segments(&log, &group)?.concat(), history.savepoint)?;
            }
        }
        Ok(())
    }

    fn history_directory(&self, history: &History) -> Path {
        child(&self.root, format_args!("{HISTORY_DIRECTORY}/{}", history.name()))
    }

    /// The histories of all jobs, without their progress.
    fn stored_histories(&self) -> Result<Vec<History>, Error> {
        let root = child(&self.root, HISTORY_DIRECTORY);
        let listing = self.runtime.block_on(self.store.list_with_delimiter(Some(&root)));
        let listing = listing.map_err(|error| self.read_error(HISTORY_DIRECTORY, explain(&error)))?;
        Ok(listing.common_prefixes.iter().filter_map(|path| History::parse(path.filename()?)).collect())
    }

    fn linked_lineages(&self, history: &History) -> Result<Vec<String>, Error> {
        let mut lineages = Vec::new();
        for link in self.list_log_files(&child(&self.history_directory(history), LINK_DIRECTORY))? {
            lineages.push(String::from_utf8_lossy(&self.read_log_file(&link.location)?).into_owned());
        }
        Ok(lineages)
    }

    /// The segments of this lineage that continue a history, and that no checkpoint has added to it.
    fn latest_segments(&self, history: &History) -> Result<Vec<Segment>, Error> {
        let barriers = match self.list()?.manifests.pop_last() {
            Some(latest) if latest >= history.savepoint => {
                let continued = histories_of(&self.manifest(latest)?, history.results);
                if continued.iter().all(|other| other.name() != history.name()) {
                    return Ok(Vec::new());
                }
                latest..=CheckpointId::MAX
            }
            // A later barrier may belong to tasks that have restarted from before the savepoint.
            _ => history.savepoint..=history.savepoint,
        };

        let mut segments = self.list_segments(&self.path(LOG_DIRECTORY))?;
        segments.retain(|segment| {
            barriers.contains(&segment.name.barrier) && !segment.name.writer.is_from_history()
        });
        Ok(segments)
    }

    fn delete_expired_histories(&self, now_ms: Timestamp) {
        let delete = || -> Result<(), Error> {
            for history in self.stored_histories()? {
                if history.taken_ms < now_ms - RETENTION_MS - DAY_MS {
                    let files = self.list_log_files(&self.history_directory(&history))?;
                    self.delete_all(files.into_iter().map(|file| file.location).collect());
                }
            }
            Ok(())
        };
        if let Err(error) = delete() {
            tracing::warn!("cannot delete the expired undo logs of savepoints: {error}");
        }
    }
}

/// The histories that a job with these `results` continues if it restores `manifest`, oldest first.
fn histories_of(manifest: &Manifest, results: u64) -> Vec<History> {
    let listed = manifest.names.get(MANIFEST_KEY).and_then(|text| serde_json::from_str(text).ok());
    let mut histories: Vec<History> = listed.unwrap_or_default();
    histories.retain(|history| history.results == results);
    if is_imported_savepoint(manifest) {
        histories.push(History::new(manifest, results));
    }
    histories
}

fn is_imported_savepoint(manifest: &Manifest) -> bool {
    let checkpoint_directory = format!("chk-{}", manifest.checkpoint);
    manifest.origin.as_ref().is_some_and(|origin| !origin.path.ends_with(checkpoint_directory))
}
