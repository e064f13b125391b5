//! Reads, writes and expires the files of histories.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use object_store::ObjectStoreExt;
use object_store::path::Path;
use streamkeeper_files::explain;

use super::record::{DAY_MS, HistoryRecord, RETENTION_MS};
use crate::base::error::Error;
use crate::base::ids::CheckpointId;
use crate::base::monotonic;
use crate::base::time::{Clock, SystemClock, Timestamp};
use crate::checkpoint::storage::CheckpointStorage;
use crate::checkpoint::undo_log::{LOG_DIRECTORY, Segment, child, group_segments};
use crate::snapshot::manifest::{Manifest, StoredPlan};

const RECORD_DIRECTORY: &str = "_history/records";
const ARCHIVE_DIRECTORY: &str = "_history/logs";

/// An archive is dropped if it would delay a checkpoint for longer.
const COPY_TIMEOUT: Duration = Duration::from_secs(60);

impl CheckpointStorage {
    pub(super) fn archive_directory(&self, lineage: &str) -> Path {
        child(&self.root, format_args!("{ARCHIVE_DIRECTORY}/{lineage}"))
    }

    fn history_path(&self, lineage: &str) -> Path {
        child(&self.root, format_args!("{RECORD_DIRECTORY}/{lineage}"))
    }

    fn read_history_at(&self, path: &Path) -> Result<Option<HistoryRecord>, Error> {
        match self.runtime.block_on(async { self.store.get(path).await?.bytes().await }) {
            Ok(bytes) => {
                serde_json::from_slice(&bytes).map_err(|error| self.read_error(path.as_ref(), error))
            }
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
        let mut record = self.read_history_at(&self.history_path(lineage))?;
        if let (Some(record), Some(latest)) = (&mut record, latest) {
            record.verify(&self.manifest(latest)?);
        }
        Ok(record)
    }

    /// The unverified records of all lineages in the checkpoint directory.
    pub(super) fn read_histories(&self) -> Result<Vec<HistoryRecord>, Error> {
        let files = self.list_log_files(&child(&self.root, RECORD_DIRECTORY))?;
        let records = self.request_all(&files, |file| self.read_history_at(&file.location))?;
        Ok(records.into_iter().flatten().collect())
    }

    pub(super) fn write_history(&self, record: &mut HistoryRecord, now_ms: Timestamp) -> Result<(), Error> {
        // The archive of an expired record may have been deleted.
        if record.updated_ms > 0 && now_ms - record.updated_ms > RETENTION_MS {
            record.savepoints.clear();
        }
        record.updated_ms = now_ms;

        let text = serde_json::json!(record).to_string();
        let checkpoint = record.savepoints.last().copied().unwrap_or(0);
        self.put_log_file(&self.history_path(&record.lineage), text.into_bytes(), checkpoint)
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
        let sinks = StoredPlan::from_manifest(latest).map(|plan| plan.results).unwrap_or_default();
        if sinks.iter().all(|sink| sink.is_append_only) {
            return Ok(());
        }

        let stored = self.read_history(&latest.lineage, Some(latest.checkpoint))?;
        let mut record = stored.unwrap_or_else(|| HistoryRecord::new(&latest.lineage));
        record.add_savepoint(latest.checkpoint);
        self.write_history(&mut record, SystemClock.now_ms())
    }

    /// Archives the log after an ended job's `latest` checkpoint, so that its history outlives its lineage.
    ///
    /// # Errors
    /// When the storage fails.
    #[doc(hidden)]
    pub fn complete_history(&self, lineage: &str, latest: Option<CheckpointId>) -> Result<(), Error> {
        let Some(mut record) = self.read_history(lineage, latest)? else { return Ok(()) };
        let latest = latest.unwrap_or(0);
        if let Some(first) = record.savepoints.first() {
            self.archive(lineage, self.logged_segments(latest.max(*first)..CheckpointId::MAX)?)?;
        }
        record.ended_at = Some(latest);
        self.write_history(&mut record, SystemClock.now_ms())
    }

    pub(super) fn delete_expired_histories(&self, now_ms: Timestamp) -> Result<(), Error> {
        for file in self.list_log_files(&child(&self.root, RECORD_DIRECTORY))? {
            if now_ms - file.last_modified.timestamp_millis() > RETENTION_MS + DAY_MS
                && let Some(lineage) = file.location.filename()
            {
                let archive = self.list_log_files(&self.archive_directory(lineage))?;
                self.delete_all(archive.into_iter().map(|segment| segment.location).collect());
                self.delete_all(vec![file.location.clone()]);
            }
        }
        Ok(())
    }
}
