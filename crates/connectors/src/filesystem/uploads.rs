//! Exactly-once files in S3: each file is a multipart upload, which any process can complete once its
//! checkpoint is durable.
//!
//! Invariant: no object is visible before its checkpoint completes, and no row is in two objects, because an
//! upload can be completed only once. Consumers may remove an object as soon as it is visible, so commits are
//! recorded in [markers](super::upload_markers).

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::api::sink::{Committable, Committer};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_files::disk;
use streamkeeper_files::metadata::Kind;
use streamkeeper_files::path::is_remote;
use streamkeeper_files::upload::{PendingUpload, complete, unfinished};

use super::commit::{FileCommitter, file_error, is_stale_part, marker_path, short_chain_id};
use super::upload_markers::{CommitMarker, ensure_marker};

/// A fully uploaded object that is not visible yet.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct PendingObject {
    pub(super) object: PendingUpload,
    pub(super) checkpoint: CheckpointId,
    /// The writer's name: `<chain>-<uid hash>-<subtask>`.
    pub(super) writer: String,
    /// Whether the object belongs to the writer's last commit, which removes the commit marker.
    pub(super) last: bool,
    /// Whether the commit removes the objects of other runs from the directory (`INSERT OVERWRITE`).
    pub(super) replaces: bool,
}

impl PendingObject {
    fn directory(&self) -> &Path {
        self.object.path.parent().unwrap_or(&self.object.path)
    }

    /// The path of the writer's commit marker. All partitions (`key=value` directories) share one, because
    /// each marker costs requests.
    fn marker(&self) -> PathBuf {
        let is_partition =
            |path: &&Path| path.file_name().is_some_and(|name| name.to_string_lossy().contains('='));
        let table = self.directory().ancestors().find(|path| !is_partition(path));
        marker_path(table.unwrap_or(self.directory()), &self.writer)
    }

    /// Creates the commit marker of this object's writer, if it is missing.
    pub(super) fn ensure_marker(&self) -> OperatorResult<()> {
        ensure_marker(&self.marker())
    }
}

/// Commits a checkpoint's local files and uploads. It handles both kinds, because the table may have had
/// another location when the checkpoint was written.
pub(super) struct TableCommitter {
    pub(super) files: FileCommitter,
}

fn partition_by_storage(committables: &[Committable]) -> (Vec<PendingObject>, Vec<Committable>) {
    let mut objects = Vec::new();
    let mut files = Vec::new();
    for committable in committables {
        match serde_json::from_slice(committable) {
            Ok(object) => objects.push(object),
            Err(_) => files.push(committable.clone()),
        }
    }
    (objects, files)
}

impl Committer for TableCommitter {
    fn commit(&self, committables: &[Committable]) -> OperatorResult<()> {
        let (objects, files) = partition_by_storage(committables);
        commit_objects(&objects)?;
        if files.is_empty() { Ok(()) } else { self.files.commit(&files) }
    }

    fn recover(
        &self,
        chain_id: &str,
        attempt: Option<u32>,
        committables: &[Committable],
    ) -> OperatorResult<()> {
        self.commit_and_clean_up(chain_id, attempt, committables, &[])
    }

    fn abort_stale_output(&self, chain_id: &str, attempt: Option<u32>) -> OperatorResult<()> {
        self.commit_and_clean_up(chain_id, attempt, &[], &[])
    }

    fn conclude(
        &self,
        chain_id: &str,
        attempt: u32,
        committables: &[Committable],
        held: &[Committable],
    ) -> OperatorResult<()> {
        self.commit_and_clean_up(chain_id, Some(attempt), committables, held)
    }
}

impl TableCommitter {
    /// Commits, and then discards the other uploads and hidden files of earlier attempts, except for those in
    /// `held`.
    fn commit_and_clean_up(
        &self,
        chain_id: &str,
        attempt: Option<u32>,
        committables: &[Committable],
        held: &[Committable],
    ) -> OperatorResult<()> {
        let (objects, files) = partition_by_storage(committables);
        let (held_objects, held_files) = partition_by_storage(held);
        commit_objects(&objects)?;

        if !is_remote(&self.files.directory) {
            return self.files.commit_and_clean_up(chain_id, attempt, &files, &held_files);
        }
        if !files.is_empty() {
            self.files.commit(&files)?;
        }

        let directory = &self.files.directory;
        let prefix = format!("part-{}-{}-", short_chain_id(chain_id), self.files.uid_hash);
        let is_leftover = |path: &Path| {
            let name = path.file_name().and_then(|name| name.to_str());
            name.is_some_and(|name| is_stale_part(name, &prefix, attempt))
        };

        let uploads = unfinished(directory).map_err(|e| file_error("list the uploads to", directory, &e))?;
        uploads
            .iter()
            .filter(|upload| {
                is_leftover(&upload.path) && !held_objects.iter().any(|held| held.object.path == upload.path)
            })
            .try_for_each(|upload| {
                upload.abort().map_err(|e| file_error("abort the upload of", &upload.path, &e))
            })
    }
}

/// Completes the uploads that are still pending, which makes their objects visible.
fn commit_objects(objects: &[PendingObject]) -> OperatorResult<()> {
    let mut latest: BTreeMap<PathBuf, &PendingObject> = BTreeMap::new();
    for object in objects {
        let newest = latest.entry(object.marker()).or_insert(object);
        if object.checkpoint > newest.checkpoint {
            *newest = object;
        }
    }

    let mut markers = BTreeMap::new();
    for (path, object) in latest {
        markers.insert(path.clone(), CommitMarker::load(path, object.checkpoint, object.last)?);
    }

    let pending: Vec<&PendingUpload> = objects.iter().map(|object| &object.object).collect();
    let mut replaced = BTreeMap::new();
    for (object, completed) in objects.iter().zip(complete(&pending)) {
        let target = (object.directory(), object.writer.rsplit_once('-').map_or("", |(sink, _)| sink));
        let was_pending =
            completed.map_err(|error| file_error("complete the upload of", &object.object.path, &error))?;
        if was_pending {
            if object.replaces {
                replaced.insert(target, None);
            }
        } else if let Some(written_at) = check_was_committed(object, &markers[&object.marker()])?
            && object.replaces
        {
            // An earlier commit may have failed before it removed the old objects. Remove them now, but
            // retain objects that are newer than this one.
            replaced.entry(target).or_insert(Some(written_at));
        }
    }

    // Remove the old objects only now, when a query that reads the overwritten table has finished reading.
    for ((directory, sink), until) in replaced {
        remove_overwritten(directory, &format!("part-{sink}-"), until)?;
    }
    markers.values().try_for_each(CommitMarker::finish)
}

/// Writes a partition's success object, unless another writer of the sink still has pending uploads there.
pub(super) fn write_success_file(complete: &Path, writer: &str) -> OperatorResult<()> {
    let directory = complete.parent().unwrap_or(complete);
    let sink_prefix = format!("part-{}-", writer.rsplit_once('-').map_or("", |(sink, _)| sink));
    let own_prefix = format!("part-{writer}-");
    let uploads = unfinished(directory).map_err(|e| file_error("list the uploads to", directory, &e))?;
    let is_from_other_writer = |path: &Path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.starts_with(&sink_prefix) && !name.starts_with(&own_prefix)
    };
    if uploads.iter().any(|upload| is_from_other_writer(&upload.path)) {
        return Ok(());
    }
    disk::write_remote(complete, String::new()).map_err(|e| file_error("write", complete, &e))
}

/// Verifies that an upload that no longer exists was completed. Returns the object's modification time, or
/// `None` if a consumer has removed the object.
fn check_was_committed(object: &PendingObject, marker: &CommitMarker) -> OperatorResult<Option<SystemTime>> {
    let path = &object.object.path;
    match disk::about(path) {
        Ok(metadata) if metadata.length == object.object.bytes => Ok(metadata.modified),
        Ok(metadata) => Err(OperatorError::fatal(format!(
            "cannot commit {}: a different object exists there, with {} bytes instead of {}; move it away",
            path.display(),
            metadata.length,
            object.object.bytes
        ))),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            marker.check_was_consumed(path, object.checkpoint).map(|()| None)
        }
        Err(error) => Err(file_error("access", path, &error)),
    }
}

/// Removes a directory's visible objects. Retains the objects that have the prefix `own_prefix`, or were
/// written after `until`.
fn remove_overwritten(directory: &Path, own_prefix: &str, until: Option<SystemTime>) -> OperatorResult<()> {
    let found = disk::list(directory).map_err(|e| file_error("list", directory, &e))?;
    let others = found.iter().filter(|(name, metadata)| {
        // Allow one second, because a HEAD response truncates times to seconds and a listing may not.
        let is_old =
            until.zip(metadata.modified).is_none_or(|(until, at)| at < until + Duration::from_secs(1));
        is_old
            && metadata.kind == Kind::File
            && !name.starts_with(['.', '_'])
            && !name.starts_with(own_prefix)
    });
    others
        .map(|(name, _)| directory.join(name))
        .try_for_each(|path| disk::remove_file(&path).map_err(|e| file_error("remove", &path, &e)))
}
