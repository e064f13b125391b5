//! Reads, writes and expires the files of histories.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path as FilePath, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStoreExt};
use streamkeeper_files::{disk, explain};

use super::record::{DELETION_AGE_MS, HistoryRecord, RETENTION_MS, RestorePoint};
use crate::base::error::Error;
use crate::base::ids::CheckpointId;
use crate::base::monotonic;
use crate::base::time::{Clock, SystemClock, Timestamp};
use crate::checkpoint::storage::CheckpointStorage;
use crate::checkpoint::undo_log::{LOG_DIRECTORY, Segment, child, group_segments};
use crate::snapshot::manifest::{Manifest, StoredPlan};

const RECORD_DIRECTORY: &str = ".history/records";
const START_MARKER_DIRECTORY: &str = ".history/starts";
const ARCHIVE_DIRECTORY: &str = ".history/logs";

/// The limit for the expired start markers that a directory retains, since each restore reads them.
const MAX_EXPIRED_MARKERS: usize = 1000;

/// An archive is dropped if it would delay a checkpoint for longer.
const COPY_TIMEOUT: Duration = Duration::from_secs(60);

/// A record that cannot be parsed.
pub(super) struct CorruptRecord {
    pub(super) lineage: String,
    pub(super) modified_ms: Timestamp,
}

/// Whether the job of a manifest can update or delete rows of a sink.
fn has_updating_sink(manifest: &Manifest) -> bool {
    StoredPlan::from_manifest(manifest)
        .is_some_and(|plan| plan.results.iter().any(|sink| !sink.is_append_only))
}

impl CheckpointStorage {
    /// The directory that contains this lineage. `None` if it is in memory, or its path is not UTF-8.
    pub(super) fn checkpoint_directory(&self) -> Option<PathBuf> {
        if !self.is_durable() {
            return None;
        }
        let directory = FilePath::new(&self.location).parent()?;
        disk::canonical(directory).ok().filter(|path| path.to_str().is_some())
    }

    pub(super) fn archive_directory(&self, lineage: &str) -> Path {
        child(&self.root, format_args!("{ARCHIVE_DIRECTORY}/{lineage}"))
    }

    fn history_path(&self, lineage: &str) -> Path {
        child(&self.root, format_args!("{RECORD_DIRECTORY}/{lineage}"))
    }

    fn read_history_at(&self, path: &Path) -> Result<Option<Bytes>, Error> {
        match self.runtime.block_on(async { self.store.get(path).await?.bytes().await }) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.read_error(path.as_ref(), explain(&error))),
        }
    }

    /// Reads the record of this storage's lineage, and verifies it against the `latest` checkpoint.
    pub(super) fn read_history(
        &self,
        lineage: &str,
        latest: Option<CheckpointId>,
    ) -> Result<Option<HistoryRecord>, Error> {
        let path = self.history_path(lineage);
        let Some(bytes) = self.read_history_at(&path)? else { return Ok(None) };
        let mut record: HistoryRecord =
            serde_json::from_slice(&bytes).map_err(|error| self.read_error(path.as_ref(), error))?;
        if let Some(latest) = latest {
            record.verify(&self.manifest(latest)?);
        }
        Ok(Some(record))
    }

    /// The unverified records of all lineages in the checkpoint directory.
    pub(super) fn read_histories(&self) -> Result<(Vec<HistoryRecord>, Vec<CorruptRecord>), Error> {
        self.read_records(RECORD_DIRECTORY, |_| true)
    }

    /// The start markers of the selected lineages.
    pub(super) fn read_start_markers(
        &self,
        is_selected: impl Fn(&str) -> bool,
    ) -> Result<(Vec<HistoryRecord>, Vec<CorruptRecord>), Error> {
        self.read_records(START_MARKER_DIRECTORY, is_selected)
    }

    /// Stores a copy of a starting run's record, which shows the run if its record is elsewhere or lost.
    pub(super) fn write_start_marker(&self, record: &HistoryRecord) -> Result<(), Error> {
        let path = child(&self.root, format_args!("{START_MARKER_DIRECTORY}/{}", record.lineage));
        self.write_record(&path, record)
    }

    fn write_record(&self, path: &Path, record: &HistoryRecord) -> Result<(), Error> {
        let text = serde_json::json!(record).to_string();
        let checkpoint = record.savepoints.last().copied().unwrap_or(0);
        self.put_log_file(path, text.into_bytes(), checkpoint)
    }

    fn read_records(
        &self,
        directory: &str,
        is_selected: impl Fn(&str) -> bool,
    ) -> Result<(Vec<HistoryRecord>, Vec<CorruptRecord>), Error> {
        let mut files = self.list_log_files(&child(&self.root, directory))?;
        files.retain(|file| file.location.filename().is_some_and(&is_selected));
        let contents = self.request_all(&files, |file| self.read_history_at(&file.location))?;

        let mut records = Vec::new();
        let mut corrupt = Vec::new();
        for (file, bytes) in files.iter().zip(contents) {
            let (Some(bytes), Some(lineage)) = (bytes, file.location.filename()) else { continue };
            match serde_json::from_slice(&bytes) {
                Ok(record) => records.push(record),
                Err(error) => {
                    tracing::warn!("{} in the checkpoint directory is corrupt: {error}", file.location);
                    let modified_ms = file.last_modified.timestamp_millis();
                    corrupt.push(CorruptRecord { lineage: lineage.to_owned(), modified_ms });
                }
            }
        }
        Ok((records, corrupt))
    }

    pub(super) fn count_archived_files(&self, lineage: &str) -> Result<usize, Error> {
        Ok(self.list_segments(&self.archive_directory(lineage))?.len())
    }

    /// Whether this lineage still has the log after `checkpoint`. It is deleted when a later one expires.
    pub(super) fn has_log_after(&self, checkpoint: CheckpointId) -> Result<bool, Error> {
        let later = self.list()?.manifests.into_iter().filter(|id| *id > checkpoint);
        match later.zip(checkpoint + 1..).find(|(id, expected)| id != expected) {
            Some((after_gap, _)) => Ok(!self.logged_segments(0..after_gap)?.is_empty()),
            None => Ok(true),
        }
    }

    pub(super) fn write_history(&self, record: &mut HistoryRecord, now_ms: Timestamp) -> Result<(), Error> {
        // The archive of an expired record may have been deleted.
        if record.updated_ms > 0 && now_ms - record.updated_ms > RETENTION_MS {
            record.savepoints.clear();
        }
        record.updated_ms = now_ms;
        record.archived_files = match record.ended_at {
            Some(_) => record.archived_files.max(self.count_archived_files(&record.lineage)?),
            None => 0,
        };
        record.directory = self.checkpoint_directory();
        self.write_record(&self.history_path(&record.lineage), record)
    }

    /// The segments in this lineage's log that follow `barriers`, apart from those of an imported history.
    pub(super) fn logged_segments(&self, barriers: Range<CheckpointId>) -> Result<Vec<Segment>, Error> {
        let mut segments = self.list_segments(&self.path(LOG_DIRECTORY))?;
        segments.retain(|Segment { name, .. }| {
            barriers.contains(&name.barrier) && !name.writer.is_from_history()
        });
        Ok(segments)
    }

    /// Copies segments of this lineage's log to its archive. Returns the number of new files.
    pub(super) fn archive(&self, lineage: &str, segments: Vec<Segment>) -> Result<usize, Error> {
        // No file may span a barrier, because a restore selects files by their barrier.
        let mut by_barrier: BTreeMap<CheckpointId, Vec<Segment>> = BTreeMap::new();
        for segment in segments {
            by_barrier.entry(segment.name.barrier).or_default().push(segment);
        }

        let groups = Vec::from_iter(by_barrier.into_values().flat_map(group_segments));
        let deadline = monotonic::now() + COPY_TIMEOUT;
        for group in &groups {
            if monotonic::now() > deadline {
                return Err(self.read_error(LOG_DIRECTORY, "copying it has timed out"));
            }
            let merged = self.read_segments(&self.path(LOG_DIRECTORY), group)?.concat();
            self.put_log_file(&child(&self.archive_directory(lineage), group[0]), merged, group[0].barrier)?;
        }
        Ok(groups.len())
    }

    /// Retains the history after the last checkpoint of a stopped job, which has become a savepoint.
    pub(in crate::checkpoint) fn retain_history(&self, latest: &Manifest) -> Result<(), Error> {
        if !has_updating_sink(latest) {
            return Ok(());
        }

        let stored = self.read_history(&latest.lineage, Some(latest.checkpoint))?;
        let mut record = stored.unwrap_or_else(|| RestorePoint::of(latest).empty_record());
        record.add_savepoint(latest.checkpoint);
        self.write_history(&mut record, SystemClock.now_ms())
    }

    /// Archives the log after an ended job's `latest` checkpoint, so that its history outlives its lineage.
    ///
    /// # Errors
    /// When the storage fails.
    pub fn complete_history(&self, lineage: &str, latest: Option<CheckpointId>) -> Result<(), Error> {
        let mut record = match (self.read_history(lineage, latest)?, latest) {
            (Some(record), _) => record,
            // Without a record, the manifest of an incomplete checkpoint would suggest later commits.
            (None, Some(latest))
                if self.list()?.manifests.last() > Some(&latest)
                    && has_updating_sink(&self.manifest(latest)?) =>
            {
                HistoryRecord::new(lineage)
            }
            (None, _) => return Ok(()),
        };

        let latest = latest.unwrap_or(0);
        if let Some(first) = record.savepoints.first() {
            self.archive(lineage, self.logged_segments(latest.max(*first)..CheckpointId::MAX)?)?;
        }
        record.ended_at = Some(latest);
        self.write_history(&mut record, SystemClock.now_ms())
    }

    pub(super) fn delete_expired_histories(&self, now_ms: Timestamp) -> Result<(), Error> {
        let is_expired = |file: &ObjectMeta| now_ms - file.last_modified.timestamp_millis() > DELETION_AGE_MS;
        let mut markers = self.list_log_files(&child(&self.root, START_MARKER_DIRECTORY))?;
        markers.retain(is_expired);
        self.delete_expired_markers(markers)?;

        for file in self.list_log_files(&child(&self.root, RECORD_DIRECTORY))? {
            if is_expired(&file)
                && let Some(lineage) = file.location.filename()
            {
                let archive = self.list_log_files(&self.archive_directory(lineage))?;
                self.delete_all(archive.into_iter().map(|segment| segment.location).collect());
                self.delete_all(vec![file.location.clone()]);
            }
        }
        Ok(())
    }

    /// Retains a job's newest marker for each other directory. The job may still run there, and a restore of an
    /// older state has no other way to find it.
    fn delete_expired_markers(&self, mut markers: Vec<ObjectMeta>) -> Result<(), Error> {
        markers.sort_by_key(|marker| Reverse(marker.last_modified));
        let contents = self.request_all(&markers, |marker| self.read_history_at(&marker.location))?;
        let own_directory = self.checkpoint_directory();

        let mut references = BTreeSet::new();
        let mut unneeded = Vec::new();
        for (marker, bytes) in markers.into_iter().zip(contents) {
            let Some(bytes) = bytes else { continue };
            let is_retained = match serde_json::from_slice(&bytes) {
                Ok(HistoryRecord { family, directory, .. }) => {
                    directory.is_some()
                        && directory != own_directory
                        && references.len() < MAX_EXPIRED_MARKERS
                        && references.insert((family, directory))
                }
                // A corrupt marker names no directory.
                Err(_) => false,
            };
            if !is_retained {
                unneeded.push(marker.location);
            }
        }
        self.delete_all(unneeded);
        Ok(())
    }
}
