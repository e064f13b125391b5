//! Resolves a user-specified path to a checkpoint or savepoint.

use streamkeeper_files::disk;
use streamkeeper_files::metadata::Kind;
use streamkeeper_files::path::is_remote;

use super::pointer::POINTER_FILE;
use super::savepoint::try_is_savepoint;
use super::storage::{CheckpointStorage, CheckpointStore, MANIFEST_FILE, OWNER_FILE};
use crate::base::error::Error;
use crate::base::ids::CheckpointId;

/// Maximum number of runs that an error message lists.
const MAX_LISTED_RUNS: usize = 3;

/// The checkpoint or savepoint that the user specified to restore from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RestoreSource {
    /// A checkpoint of a run or a job.
    Checkpoint(CheckpointLocation),
    /// A savepoint, with which a new run begins.
    Savepoint(std::path::PathBuf),
}

/// Finds the checkpoint or savepoint at `path`: a savepoint directory, its `_metadata` file, or any path that
/// [`locate`] accepts.
///
/// # Errors
/// When `path` has no checkpoint or savepoint, or is ambiguous.
pub fn find(path: &std::path::Path) -> Result<RestoreSource, Error> {
    // Strip the scheme, because the REST API and the `list` command report checkpoint paths as URIs.
    let path = path.to_str().map_or(path, |text| std::path::Path::new(without_scheme(text)));
    let directory = match path.file_name() {
        Some(name) if name == MANIFEST_FILE => path.parent().unwrap_or(path),
        _ => path,
    };
    match try_is_savepoint(directory).map_err(|error| checkpoint_read_error(directory, &error))? {
        true => Ok(RestoreSource::Savepoint(directory.to_path_buf())),
        false => locate(path).map(RestoreSource::Checkpoint),
    }
}

pub(super) fn checkpoint_read_error(path: &std::path::Path, error: &std::io::Error) -> Error {
    Error::CheckpointRead { location: path.display().to_string(), reason: error.to_string() }
}

/// Whether a directory holds a checkpoint pointer file (`_latest`), which only runs without a cluster write.
pub fn has_pointer(directory: &std::path::Path) -> Result<bool, Error> {
    disk::try_is_file(&directory.join(POINTER_FILE)).map_err(|error| checkpoint_read_error(directory, &error))
}

/// The location of a checkpoint: its root directory, chain and id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckpointLocation {
    /// The checkpoint directory (`execution.checkpointing.dir`).
    pub directory: std::path::PathBuf,
    /// The chain's subdirectory in the checkpoint directory.
    pub chain_id: String,
    /// The checkpoint's id.
    pub checkpoint: CheckpointId,
}

impl CheckpointLocation {
    /// The checkpoint's `chk-<n>` directory.
    pub fn path(&self) -> std::path::PathBuf {
        self.directory.join(&self.chain_id).join(format!("chk-{}", self.checkpoint))
    }

    /// Whether the checkpoint's manifest exists.
    pub fn is_complete(&self) -> bool {
        disk::is_file(&self.path().join(MANIFEST_FILE))
    }

    /// Whether the checkpoint belongs to a run without a cluster, whose chain can be resumed. Such a run
    /// stores its checkpoint pointer (`_latest`) beside its checkpoints, while a cluster uses ZooKeeper.
    pub fn is_of_a_run(&self) -> bool {
        disk::is_file(&self.directory.join(&self.chain_id).join(POINTER_FILE))
    }
}

/// Finds the checkpoint that `path` names: a `chk-<n>` directory, its `_metadata`, the directory of a run or a
/// job (its latest), or a checkpoint directory with one run in it.
///
/// # Errors
/// When `path` has no checkpoint, or is ambiguous.
pub fn locate(path: &std::path::Path) -> Result<CheckpointLocation, Error> {
    let fail = |reason: String| Error::CheckpointRead { location: path.display().to_string(), reason };
    let path = if path.file_name().is_some_and(|name| name == MANIFEST_FILE) {
        path.parent().unwrap_or(path)
    } else {
        path
    };
    match disk::about(path) {
        Ok(info) if info.kind == Kind::Directory => {}
        Err(error) if is_remote(path) && error.kind() != std::io::ErrorKind::NotFound => {
            return Err(fail(error.to_string()));
        }
        _ => return Err(fail("the directory does not exist".into())),
    }

    let path = disk::canonical(path).map_err(|e| fail(e.to_string()))?;
    let name =
        |p: &std::path::Path| p.file_name().map(|n| n.to_string_lossy().into_owned()).unwrap_or_default();
    let parent = |p: &std::path::Path| p.parent().map(std::path::Path::to_path_buf).unwrap_or_default();
    if let Some(id) = name(&path).strip_prefix("chk-") {
        let checkpoint = id.parse().map_err(|_| fail(format!("`{id}` is not a valid checkpoint id")))?;
        let chain_directory = parent(&path);
        return Ok(CheckpointLocation {
            directory: parent(&chain_directory),
            chain_id: name(&chain_directory),
            checkpoint,
        });
    }

    let chain_directory = if has_pointer(&path)? {
        path
    } else {
        let entries = disk::list(&path).map_err(|e| fail(e.to_string()))?;
        if entries.iter().any(|(name, _)| name.starts_with("chk-")) {
            let directory = parent(&path);
            let chain_id = name(&path);
            if let Some(checkpoint) =
                latest_cluster_checkpoint(&CheckpointStorage::directory(&directory, &chain_id)?)?
            {
                return Ok(CheckpointLocation { directory, chain_id, checkpoint });
            }
        }

        let mut chain_directories = Vec::new();
        for entry in entries.into_iter().map(|(name, _)| path.join(name)) {
            if has_pointer(&entry)? {
                chain_directories.push(entry);
            }
        }
        match chain_directories.as_slice() {
            [] => return Err(fail("the directory contains no completed checkpoint".into())),
            [only] => only.clone(),
            many => {
                let names: Vec<String> = many.iter().take(MAX_LISTED_RUNS).map(|run| name(run)).collect();
                return Err(fail(format!(
                    "it contains checkpoints of {} runs; specify one of its subdirectories, such as {}",
                    many.len(),
                    names.join(" or ")
                )));
            }
        }
    };

    let directory = parent(&chain_directory);
    let chain_id = name(&chain_directory);
    let pointer =
        CheckpointStorage::directory(&directory, &chain_id)?.load().map_err(|error| fail(error.into()))?;
    let checkpoint = pointer
        .and_then(|p| p.retained.last().copied())
        .ok_or_else(|| fail("the directory contains no completed checkpoint".into()))?;
    Ok(CheckpointLocation { directory, chain_id, checkpoint })
}

/// Finds the latest completed checkpoint of a cluster's job from its files alone, because the job's
/// checkpoint pointer is in ZooKeeper.
fn latest_cluster_checkpoint(storage: &CheckpointStorage) -> Result<Option<CheckpointId>, Error> {
    let listing = storage.list()?;
    if let Some(marked) = listing.marked.last() {
        return Ok(Some(*marked));
    }
    // Ignore the first manifest of a run without a cluster: that checkpoint is incomplete, since the run has
    // not written its checkpoint pointer yet.
    if storage.object_size(OWNER_FILE)?.is_none() && listing.manifests.last() == Some(&1) {
        return Ok(None);
    }

    let newest = listing.manifests.last().copied();
    if listing.manifests.len() > 1
        && let Some(newest) = newest
    {
        tracing::info!(
            "no checkpoint in {} is marked as completed, as with earlier releases; using the newest one, {newest}",
            storage.location()
        );
    }
    Ok(newest)
}

/// Strips the `file:` scheme: `file:/a`, `file:///a` and `file://localhost/a` are `/a`. As in Flink, the path
/// is not percent-encoded.
pub fn without_scheme(text: &str) -> &str {
    let Some(rest) = text.strip_prefix("file:") else { return text };
    let Some(rest) = rest.strip_prefix("//") else { return rest };
    rest.strip_prefix("localhost").filter(|path| path.starts_with('/')).unwrap_or(rest)
}
