//! Imports a savepoint, or another job's checkpoint, as a job's initial state.
//!
//! The job writes a checkpoint into its own checkpoint chain that either refers to the savepoint's state or
//! owns the checkpoint's state. It is then restored like any other checkpoint.
//!
//! Invariant: the source only gains marks, unless it is claimed. A source checkpoint may be deleted as soon as the
//! job has started, since the job that wrote it may keep running and replace it. A savepoint must remain
//! until the job has completed a checkpoint.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path as FilePath;

use object_store::ObjectStoreExt;
use streamkeeper_files::path::is_same_bucket;
use streamkeeper_files::{disk, explain, object, private};

use super::chunked_upload::ChunkedUpload;
use super::location::{CheckpointLocation, RestoreSource, find};
use super::savepoint;
use super::storage::{CheckpointStorage, MANIFEST_FILE, state_file};
use super::undo_log::RestorePoint;
use crate::base::error::Error;
use crate::base::ids::CheckpointId;
use crate::data::element::BarrierKind;
use crate::snapshot::manifest::{Manifest, StateOrigin};

/// Chunk size for copying state.
const COPY_CHUNK_BYTES: u64 = 8 << 20;

/// Imports the savepoint or checkpoint at `path` (see [`find`]) as the first checkpoint of the chain.
/// Idempotent. With `claim`, the job owns the source, and deletes it once it is no longer needed.
///
/// # Errors
/// When `path` has no savepoint or checkpoint, or the checkpoint of the new chain cannot be written.
pub fn import(
    storage: &CheckpointStorage,
    chain_id: &str,
    path: &FilePath,
    claim: bool,
) -> Result<CheckpointId, Error> {
    if let Some(already_imported) = already_imported(storage, chain_id, path) {
        return Ok(already_imported);
    }
    match find(path)? {
        RestoreSource::Savepoint(path) => from_savepoint(storage, chain_id, &path, claim),
        RestoreSource::Checkpoint(location) => from_checkpoint(storage, chain_id, &location, claim),
    }
}

/// The id of the checkpoint at `path` if it was already imported. The source may have been deleted since.
fn already_imported(storage: &CheckpointStorage, chain_id: &str, path: &FilePath) -> Option<CheckpointId> {
    let path = if path.ends_with(MANIFEST_FILE) { path.parent()? } else { path };
    let checkpoint = path.file_name()?.to_str()?.strip_prefix("chk-")?.parse().ok()?;
    let manifest = storage.manifest(checkpoint).ok()?;
    let has_same_origin =
        manifest.origin.is_some_and(|origin| origin.path.ends_with(format!("chk-{checkpoint}")));
    (manifest.chain_id == chain_id && has_same_origin).then_some(checkpoint)
}

fn from_savepoint(
    storage: &CheckpointStorage,
    chain_id: &str,
    path: &FilePath,
    claimed: bool,
) -> Result<CheckpointId, Error> {
    let path = disk::canonical(path)
        .map_err(|e| Error::CheckpointRead { location: path.display().to_string(), reason: e.to_string() })?;
    let mut manifest = savepoint::read(&path)?;
    savepoint::exempt_from_expiry(&path)?;
    savepoint::make_paths_absolute(&mut manifest, &path);
    storage.import_undo_log(&path, manifest.checkpoint)?;
    write_first_manifest(storage, chain_id, manifest, StateOrigin { path, claimed })
}

fn from_checkpoint(
    storage: &CheckpointStorage,
    chain_id: &str,
    location: &CheckpointLocation,
    claimed: bool,
) -> Result<CheckpointId, Error> {
    let manifest = copy_checkpoint(storage, location)?;
    write_first_manifest(storage, chain_id, manifest, StateOrigin { path: location.path(), claimed })
}

/// Links or copies the files of a checkpoint into `storage`. Returns a manifest that refers to the copies.
pub(super) fn copy_checkpoint(
    storage: &CheckpointStorage,
    location: &CheckpointLocation,
) -> Result<Manifest, Error> {
    let mut manifest = CheckpointStorage::directory(&location.directory, &location.chain_id)?
        .manifest(location.checkpoint)?;
    storage.import_files(&mut manifest, location, location.checkpoint, "imported")?;
    let source = location.directory.join(&location.chain_id);
    storage.import_undo_log(&source, location.checkpoint)?;
    RestorePoint::set_directory(&mut manifest, &location.directory);
    Ok(manifest)
}

fn write_first_manifest(
    storage: &CheckpointStorage,
    chain_id: &str,
    mut manifest: Manifest,
    origin: StateOrigin,
) -> Result<CheckpointId, Error> {
    RestorePoint::preserve(&mut manifest);
    let chain_id = chain_id.to_owned();
    let kind = BarrierKind::Checkpoint;
    let manifest = Manifest { chain_id, kind, origin: Some(origin), ..manifest };
    storage.write_manifest(&manifest)?;
    Ok(manifest.checkpoint)
}

/// The error text for a state file that no longer exists.
const STATE_FILE_DELETED: &str = "the file no longer exists; a running job deletes its older checkpoints, so specify the latest \
     one or take a savepoint";

impl CheckpointStorage {
    /// Makes the state files of the checkpoint at `source` part of `checkpoint`, and updates their names in `manifest`.
    pub(super) fn import_files(
        &self,
        manifest: &mut Manifest,
        source: &CheckpointLocation,
        checkpoint: CheckpointId,
        prefix: &str,
    ) -> Result<(), Error> {
        self.import_files_below(manifest, &source.directory.join(&source.chain_id), checkpoint, prefix)
    }

    /// Like [`Self::import_files`], for a manifest whose paths are relative to `directory`.
    pub(super) fn import_files_below(
        &self,
        manifest: &mut Manifest,
        directory: &FilePath,
        checkpoint: CheckpointId,
        prefix: &str,
    ) -> Result<(), Error> {
        savepoint::make_paths_absolute(manifest, directory);
        let mut names: BTreeMap<String, String> = BTreeMap::new();
        for state in &mut manifest.states {
            let next_name = self.state_object_name(checkpoint, &format!("{prefix}-{}", names.len()));
            state.object = names.entry(state.object.clone()).or_insert(next_name).clone();
        }

        let files: Vec<_> = names.into_iter().collect();
        self.request_all(&files, |(from, name)| self.link_or_copy(from, name)).map(drop)
    }

    /// Hard-links `from` into this storage, which is safe because state files are immutable, or copies it within
    /// its bucket. Returns false if the caller must transfer the bytes.
    pub(super) fn copy_within_store(&self, from: &str, name: &str) -> bool {
        let source = state_file(FilePath::new(from));
        let copied = if let Some(to) = self.file_system_path(name) {
            link(&source, &to).map_err(|error| error.to_string())
        } else if is_same_bucket(&source, FilePath::new(&self.location))
            && let Ok((store, key)) = streamkeeper_files::store(&source)
        {
            self.runtime.block_on(store.copy(&key, &self.path(name))).map_err(|error| explain(&error))
        } else {
            return false;
        };
        copied.inspect_err(|error| tracing::debug!("cannot copy {from} within its store: {error}")).is_ok()
    }

    /// Links or copies `from` into this storage, so that it survives deletion of the original.
    fn link_or_copy(&self, from: &str, name: &str) -> Result<(), Error> {
        let fail = |error: io::Error| match error.kind() {
            io::ErrorKind::NotFound => self.read_error(from, STATE_FILE_DELETED),
            _ => self.read_error(from, error),
        };
        let (mut file, _) = object::open(&state_file(FilePath::new(from))).map_err(fail)?;
        if self.copy_within_store(from, name) {
            return Ok(());
        }

        let upload_error = |error: object_store::Error| self.read_error(from, explain(&error));
        self.runtime.block_on(async {
            let mut upload = ChunkedUpload::new(self, name);
            loop {
                let mut part = Vec::new();
                if (&mut file).take(COPY_CHUNK_BYTES).read_to_end(&mut part).map_err(fail)? == 0 {
                    break;
                }
                upload.put(part.into()).await.map_err(upload_error)?;
            }
            upload.finish().await.map_err(upload_error)
        })
    }
}

/// Creates a hard link, and syncs its directories.
fn link(from: &FilePath, to: &FilePath) -> io::Result<()> {
    // Sync three levels, because the checkpoint, chain and root directories may all be new.
    let directories = || to.ancestors().skip(1).take(3);
    directories().next().map_or(Ok(()), private::create_dir_all)?;
    match std::fs::hard_link(from, to) {
        // Replace the link that an earlier attempt created.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            std::fs::remove_file(to)?;
            std::fs::hard_link(from, to)?;
        }
        linked => linked?,
    }
    directories().try_for_each(|directory| File::open(directory)?.sync_all())
}

/// Deletes a claimed savepoint or checkpoint. If that checkpoint has an origin of its own, the origin is not
/// deleted.
pub(super) fn dispose(origin: &StateOrigin) -> Result<(), Error> {
    match find(&origin.path)? {
        RestoreSource::Savepoint(path) => super::disposal::dispose(&path),
        RestoreSource::Checkpoint(at) => {
            CheckpointStorage::directory(&at.directory, &at.chain_id)?.delete_one(at.checkpoint)
        }
    }
}
