//! Reads and writes the files of an archive.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path as FilePath, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use object_store::ObjectStoreExt;
use object_store::path::Path;
use serde::Serialize;
use streamkeeper_diagnostics::warn;
use streamkeeper_files::{disk, explain};

use super::record::{ArchiveRecord, StartMark};
use crate::base::error::Error;
use crate::base::ids::CheckpointId;
use crate::base::monotonic;
use crate::base::time::Timestamp;
use crate::checkpoint::storage::{CheckpointStorage, CheckpointStore};
use crate::checkpoint::undo_log::segment::SegmentName;
use crate::checkpoint::undo_log::{LOG_DIRECTORY, Segment, child, group_segments};
use crate::snapshot::manifest::Manifest;

/// The directory of the archives, beside the checkpoint chains.
pub(super) const ARCHIVE_DIRECTORY: &str = ".log-archive";
pub(super) const RECORD_FILE: &str = "record";
pub(super) const ARCHIVE_MARK_FILE: &str = "started";
pub(super) const SEGMENT_DIRECTORY: &str = "log";

/// An archive is dropped if it would delay a checkpoint for longer.
const COPY_TIMEOUT: Duration = Duration::from_secs(60);

/// Parses a record. A corrupt one promises nothing, like a missing one.
pub(super) fn parse_record(bytes: &[u8]) -> Option<ArchiveRecord> {
    let parsed = serde_json::from_slice(bytes);
    parsed.inspect_err(|error| warn!(Speed, "the record of an undo log is corrupt: {error}")).ok()
}

/// Parses a start mark. A corrupt one follows every state.
pub(super) fn parse_mark(bytes: &[u8]) -> StartMark {
    serde_json::from_slice(bytes).unwrap_or_else(|error| {
        warn!(Speed, "the start mark of an undo log is corrupt: {error}");
        StartMark { after_ms: Timestamp::MAX, ..StartMark::default() }
    })
}

impl CheckpointStorage {
    /// The directory that contains this chain. `None` if it is in memory, or its path is not UTF-8.
    pub(super) fn checkpoint_directory(&self) -> Option<PathBuf> {
        if !self.is_durable() {
            return None;
        }
        let directory = FilePath::new(&self.location).parent()?;
        disk::canonical(directory).ok().filter(|path| path.to_str().is_some())
    }

    pub(super) fn archive_path(&self, name: &str) -> Path {
        child(&self.root, format_args!("{ARCHIVE_DIRECTORY}/{}/{name}", self.chain_id))
    }

    fn read_document(&self, name: &str) -> Result<Option<Bytes>, Error> {
        let path = self.archive_path(name);
        match self.runtime.block_on(async { self.store.get(&path).await?.bytes().await }) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.read_error(path.as_ref(), explain(&error))),
        }
    }

    fn write_document(&self, name: &str, document: &impl Serialize) -> Result<(), Error> {
        let text = serde_json::to_vec(document).map_err(|error| self.read_error(name, error))?;
        let put = || self.put_log_file(&self.archive_path(name), text.clone(), 0);
        // A single failure can be a race with the removal of the empty directory.
        put().or_else(|_| put())
    }

    pub(super) fn read_record(&self) -> Result<Option<ArchiveRecord>, Error> {
        Ok(self.read_document(RECORD_FILE)?.and_then(|bytes| parse_record(&bytes)))
    }

    pub(super) fn write_record(&self, record: &ArchiveRecord) -> Result<(), Error> {
        self.write_document(RECORD_FILE, record)
    }

    pub(super) fn read_start_mark(&self) -> Result<Option<StartMark>, Error> {
        Ok(self.read_document(ARCHIVE_MARK_FILE)?.map(|bytes| parse_mark(&bytes)))
    }

    pub(super) fn write_start_mark(&self, mark: &StartMark) -> Result<(), Error> {
        self.write_document(ARCHIVE_MARK_FILE, mark)
    }

    /// The last completed checkpoint of a run without a cluster, or else the newest manifest.
    pub(super) fn latest_published(&self, newest_manifest: Option<CheckpointId>) -> Option<CheckpointId> {
        match self.load() {
            Ok(Some(pointer)) => pointer.retained.last().copied(),
            // A corrupt pointer may be the reason for restoring a specific checkpoint.
            Ok(None) | Err(_) => newest_manifest,
        }
    }

    /// The segments in this chain's log that follow `barriers`.
    pub(super) fn logged_segments(&self, barriers: Range<CheckpointId>) -> Result<Vec<Segment>, Error> {
        let mut segments = self.list_segments(&self.path(LOG_DIRECTORY))?;
        segments.retain(|segment| barriers.contains(&segment.name.barrier));
        Ok(segments)
    }

    pub(super) fn archived_segments(&self) -> Result<Vec<Segment>, Error> {
        self.list_segments(&self.archive_path(SEGMENT_DIRECTORY))
    }

    /// Copies segments of this chain's log to its archive. Returns the new files.
    pub(super) fn archive(&self, segments: Vec<Segment>) -> Result<Vec<Segment>, Error> {
        // No file may span a barrier, because a restore selects files by their barrier.
        let mut by_barrier: BTreeMap<CheckpointId, Vec<Segment>> = BTreeMap::new();
        for segment in segments {
            by_barrier.entry(segment.name.barrier).or_default().push(segment);
        }

        let deadline = monotonic::now() + COPY_TIMEOUT;
        let mut files = Vec::new();
        for group in by_barrier.into_values().flat_map(group_segments) {
            if monotonic::now() > deadline {
                return Err(self.read_error(LOG_DIRECTORY, "copying it has timed out"));
            }
            let merged = self.read_segments(&self.path(LOG_DIRECTORY), &group)?.concat();
            let name = SegmentName::of_merged(&group);
            files.push(Segment { name, bytes: merged.len() as u64 });
            self.put_log_file(&child(&self.archive_path(SEGMENT_DIRECTORY), name), merged, name.barrier)?;
        }
        Ok(files)
    }

    /// Retains the log after the `latest` checkpoint, which is being exported as `savepoint`. No master may run.
    pub(in crate::checkpoint) fn retain_log(
        &self,
        latest: &Manifest,
        savepoint: &FilePath,
    ) -> Result<(), Error> {
        let Some(mut record) = self.read_record()? else { return Ok(()) };
        record.add_savepoint(latest, savepoint);
        self.write_record(&record)
    }

    /// Archives the log after an ended job's `latest` checkpoint, so that it outlives the job's chain.
    ///
    /// # Errors
    /// When the storage fails.
    pub fn complete_archive(&self, latest: Option<CheckpointId>) -> Result<(), Error> {
        let Some(mut record) = self.read_record()? else { return Ok(()) };
        if let Some(latest) = latest {
            record.verify(&self.manifest(latest)?);
        }

        let latest = latest.unwrap_or(0);
        if let Some(first) = record.first_barrier() {
            self.archive(self.logged_segments(latest.max(first)..CheckpointId::MAX)?)?;
            let archived = self.archived_segments()?;
            for savepoint in &mut record.savepoints {
                savepoint.archived_files = count_since(&archived, savepoint.checkpoint);
            }
        }
        record.ended_at = Some(latest);
        self.write_record(&record)
    }
}

/// The number of segments that follow `barrier`.
pub(super) fn count_since(segments: &[Segment], barrier: CheckpointId) -> usize {
    segments.iter().filter(|segment| segment.name.barrier >= barrier).count()
}
