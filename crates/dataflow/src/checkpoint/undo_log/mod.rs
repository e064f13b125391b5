//! Stores [undo logs](crate::snapshot::undo_log) beside the checkpoints. No manifest lists their files.
//!
//! - `<chain>/undo/` has the segments that follow a barrier. They are imported and deleted with the
//!   checkpoints.
//! - `_undo/<target>/` has the *initial* segments, which precede a job's first completed
//!   checkpoint. They belong to no checkpoint chain, so that a new run with the same result finds them.
//! - `.log-archive/<chain>/` has copies of the segments that follow a savepoint; see `archive`.
//!
//! Invariant: a segment names the last barrier before it, and the id of that barrier is never reused. The
//! segments with at least a checkpoint's id are therefore exactly those that were written after it.

mod archive;
mod segment;
mod shared_writer;
mod subtask_log;

use std::path::Path as FilePath;
use std::{fmt, io};

use bytes::Bytes;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStoreExt};
use streamkeeper_files::{disk, explain};

pub(crate) use self::archive::ArchiveRecorder;
pub(super) use self::archive::RestorePoint;
pub use self::archive::{
    Garbage, StaleCause, StaleSink, find_garbage, find_stale_sinks, find_stale_sinks_on_resume, prune_archive,
};
use self::segment::SegmentName;
pub use self::subtask_log::{StoredUndoLogs, has_initial_log};
use super::listing::ChainListing;
use super::storage::CheckpointStorage;
use crate::base::error::Error;
use crate::base::ids::CheckpointId;

/// The log's directory within a chain or a savepoint.
const LOG_DIRECTORY: &str = "undo";

/// Segments are read concurrently, and merged by a copy, in groups of up to this size.
const MAX_GROUP_BYTES: u64 = 8 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Segment {
    name: SegmentName,
    bytes: u64,
}

/// Groups the consecutive segments of each writer, oldest first.
fn group_segments(mut segments: Vec<Segment>) -> Vec<Vec<SegmentName>> {
    segments.sort_unstable();
    let mut groups: Vec<Vec<SegmentName>> = Vec::new();
    let mut group_bytes = 0;
    for Segment { name, bytes } in segments {
        group_bytes += bytes;
        match groups.last_mut() {
            Some(group) if group[0].writer == name.writer && group_bytes <= MAX_GROUP_BYTES => {
                group.push(name)
            }
            _ => {
                groups.push(vec![name]);
                group_bytes = bytes;
            }
        }
    }
    groups
}

fn child(directory: &Path, name: impl fmt::Display) -> Path {
    directory.parts().chain(Path::from(name.to_string()).parts()).collect()
}

/// Treats a missing file or directory as empty.
fn or_empty<T>(result: io::Result<Vec<T>>) -> io::Result<Vec<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        result => result,
    }
}

/// Deletes the undo log in the directory of a savepoint, or of a chain that has no checkpoint left.
///
/// # Errors
/// When the files cannot be listed or deleted.
pub fn discard(directory: &FilePath) -> io::Result<()> {
    let log = directory.join(LOG_DIRECTORY);
    let mut files = Vec::new();
    for (name, _) in or_empty(disk::list(&log))? {
        // An unfinished local upload has the suffix `#N`.
        if name.split('#').next().and_then(SegmentName::parse).is_some() {
            files.push(log.join(name));
        }
    }
    if !files.is_empty() {
        disk::remove_files(&files)?;
        // Ignore the error, so that a directory with unrelated files remains.
        let _ = disk::remove_directory(&log);
    }
    Ok(())
}

/// The segments that are no longer needed once the `expired` checkpoints are deleted. A checkpoint that is
/// pinned while later ones expire does not retain its log, which would grow forever.
pub(super) fn expired_segments(
    listing: &ChainListing,
    expired: &[CheckpointId],
    retained: &[CheckpointId],
) -> Vec<Path> {
    let successor = |expired: &CheckpointId| retained.iter().copied().filter(|id| id > expired).min();
    let oldest_needed = match retained {
        [] => CheckpointId::MAX,
        _ => expired.iter().filter_map(successor).max().unwrap_or(0),
    };
    let is_expired = |path: &&Path| {
        path.filename().and_then(SegmentName::parse).is_some_and(|name| name.barrier < oldest_needed)
    };
    listing.files.keys().filter(is_expired).cloned().collect()
}

impl CheckpointStorage {
    fn list_log_files(&self, directory: &Path) -> Result<Vec<ObjectMeta>, Error> {
        let objects = self.block_on(disk::list_objects(&*self.store, directory));
        objects.map_err(|error| self.read_error(LOG_DIRECTORY, explain(&error)))
    }

    fn read_log_file(&self, path: &Path) -> Result<Bytes, Error> {
        let bytes = self.block_on(async { self.store.get(path).await?.bytes().await });
        bytes.map_err(|error| self.read_error(LOG_DIRECTORY, explain(&error)))
    }

    fn put_log_file(&self, path: &Path, bytes: Vec<u8>, checkpoint: CheckpointId) -> Result<(), Error> {
        let written = self.block_on(self.store.put(path, bytes.into()));
        written.map(drop).map_err(|error| Error::CheckpointWrite {
            checkpoint,
            location: self.location.clone(),
            reason: explain(&error),
        })
    }

    fn read_segments(&self, directory: &Path, names: &[SegmentName]) -> Result<Vec<Bytes>, Error> {
        self.request_all(names, |name| self.read_log_file(&child(directory, name)))
    }

    fn list_segments(&self, directory: &Path) -> Result<Vec<Segment>, Error> {
        let mut segments = Vec::new();
        for object in self.list_log_files(directory)? {
            if let Some(name) = object.location.filename().and_then(SegmentName::parse) {
                segments.push(Segment { name, bytes: object.size });
            }
        }
        Ok(segments)
    }

    /// The highest checkpoint id in the undo log, or 0. The checkpoint may have left no other file.
    ///
    /// # Errors
    /// When the storage fails.
    pub fn last_logged_barrier(&self) -> Result<CheckpointId, Error> {
        let segments = self.list_segments(&self.path(LOG_DIRECTORY))?;
        Ok(segments.iter().map(|segment| segment.name.barrier).max().unwrap_or(0))
    }

    /// Copies the undo log that follows `checkpoint` to the storage of a copy of that checkpoint. The tasks
    /// that write the log must have stopped.
    ///
    /// # Errors
    /// When either storage fails.
    pub fn copy_undo_log(&self, checkpoint: CheckpointId, target: &Self) -> Result<(), Error> {
        target.import_undo_log(FilePath::new(&self.location), checkpoint)
    }

    /// Copies the log from the directory of another chain, or of a savepoint.
    pub(super) fn import_undo_log(&self, source: &FilePath, checkpoint: CheckpointId) -> Result<(), Error> {
        let log = source.join(LOG_DIRECTORY);
        let read_error = |error: io::Error| Error::CheckpointRead {
            location: log.display().to_string(),
            reason: error.to_string(),
        };

        let mut segments = Vec::new();
        for (name, metadata) in or_empty(disk::list(&log)).map_err(read_error)? {
            let Some(name) = SegmentName::parse(&name) else { continue };
            if name.barrier >= checkpoint {
                segments.push(Segment { name, bytes: metadata.length });
            }
        }

        // The segments lose their barriers, so the sequence alone must order them.
        for (sequence, group) in (0..).zip(group_segments(segments)) {
            let read = |name: &SegmentName| disk::read(&log.join(name.to_string())).map_err(read_error);
            let merged = self.request_all(&group, read)?.concat();
            let name = SegmentName { barrier: checkpoint, sequence, ..SegmentName::of_merged(&group) };
            self.put_log_file(&child(&self.path(LOG_DIRECTORY), name), merged, checkpoint)?;
        }
        Ok(())
    }
}
