//! Savepoints: checkpoints in a user-owned directory.
//!
//! A savepoint is one directory with a manifest and the state files, which the manifest refers to by relative
//! path, so the directory can be moved and copied. It is complete once its manifest exists; a directory
//! without one belongs to an aborted savepoint. [`import`](super::import) starts a job from a savepoint.
//!
//! Only the savepoint of an upgrade expires: the job's next upgrade deletes it, unless a run has imported it. Its
//! name identifies it, so a renamed one is the user's.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use streamkeeper_diagnostics::warn;
use streamkeeper_files::disk;
use streamkeeper_files::path::{is_absolute, is_remote};

use super::storage::{CheckpointStorage, MANIFEST_FILE, RestoredCheckpoint, is_written_by};
use crate::api::sink::COMMITTABLES;
use crate::base::error::Error;
use crate::snapshot::manifest::Manifest;

/// The end of the name of an upgrade's savepoint.
pub const UPGRADE_SUFFIX: &str = "-upgrade";

/// The empty file in an upgrade's savepoint that shows that a job may refer to its state.
pub(super) const IMPORT_MARK_FILE: &str = "_imported";

/// The empty file in a savepoint or checkpoint that shows that a run has started from it.
pub(super) const START_MARK_FILE: &str = "_started";

/// Whether `path` is the directory of a complete savepoint.
pub fn is_savepoint(path: &Path) -> bool {
    try_is_savepoint(path).unwrap_or(false)
}

/// Like [`is_savepoint`], but reports a failure of the object store.
pub(super) fn try_is_savepoint(path: &Path) -> std::io::Result<bool> {
    Ok(!is_checkpoint_directory(path) && disk::try_is_file(&path.join(MANIFEST_FILE))?)
}

pub(super) fn is_checkpoint_directory(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("chk-"))
}

pub(super) fn is_taken_by_upgrade(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.to_string_lossy().ends_with(UPGRADE_SUFFIX))
}

/// Leaves an empty file in the directory of a savepoint or checkpoint.
pub(super) fn write_mark(directory: &Path, name: &str) -> io::Result<()> {
    let path = directory.join(name);
    if is_remote(&path) {
        return disk::write_object(&path, Vec::new(), true).map(drop);
    }
    File::create(path)?.sync_all()?;
    File::open(directory)?.sync_all()
}

/// Keeps later upgrades from deleting a savepoint that is being imported.
pub(super) fn exempt_from_expiry(path: &Path) -> Result<(), Error> {
    if !is_taken_by_upgrade(path) || disk::try_is_file(&path.join(IMPORT_MARK_FILE)).unwrap_or(false) {
        return Ok(());
    }
    write_mark(path, IMPORT_MARK_FILE).map_err(|error| Error::CheckpointRead {
        location: path.display().to_string(),
        reason: format!(
            "the next upgrade of its job would delete it, and it cannot be marked as in use: {error}. Make it \
             writable, or restore a copy whose name does not end with `{UPGRADE_SUFFIX}`"
        ),
    })
}

/// Reads the manifest of a savepoint.
///
/// # Errors
/// When `path` has no savepoint, or its manifest is corrupt.
pub fn read(path: &Path) -> Result<Manifest, Error> {
    let fail = |reason: String| Error::CheckpointRead { location: path.display().to_string(), reason };
    match disk::read(&path.join(MANIFEST_FILE)) {
        Ok(text) => Manifest::decode(text).map_err(|error| fail(error.into())),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
            Err(fail(format!("it is not a savepoint: the file {MANIFEST_FILE} is missing")))
        }
        Err(e) => Err(fail(e.to_string())),
    }
}

/// Reads a savepoint, checking every checksum.
///
/// # Errors
/// When any part of it is missing or corrupt.
pub fn read_state(path: &Path) -> Result<RestoredCheckpoint, Error> {
    let checkpoint = read(path)?.checkpoint;
    CheckpointStorage::savepoint(path)?.read(checkpoint)
}

/// Completes a savepoint whose state is durable by writing its manifest. Returns the total size in bytes, and
/// a manifest with absolute paths.
///
/// A stop-with-savepoint commits its output before the user gets the savepoint, so the written manifest omits
/// the committables. The returned manifest retains them, and becomes the job's last checkpoint.
pub(crate) fn write_manifest(savepoint: &str, manifest: &Manifest) -> Result<(u64, Manifest), Error> {
    let storage = CheckpointStorage::savepoint(Path::new(savepoint))?;
    let mut portable = manifest.clone();
    if portable.kind.ends_job() {
        portable.states.retain(|state| state.name != COMMITTABLES.0);
    }
    let bytes = storage.write_manifest(&portable)?;
    let mut last = manifest.clone();
    make_paths_absolute(&mut last, Path::new(savepoint));
    Ok((bytes, last))
}

/// Resolves relative state paths against `directory`.
pub(super) fn make_paths_absolute(manifest: &mut Manifest, directory: &Path) {
    for state in manifest.states.iter_mut().filter(|state| !is_absolute(Path::new(&state.object))) {
        state.object = directory.join(&state.object).display().to_string();
    }
}

/// Opens the storage to which a savepoint's state is written.
pub(crate) fn storage(savepoint: &str) -> Result<CheckpointStorage, Error> {
    CheckpointStorage::savepoint(Path::new(savepoint))
}

/// Deletes the files of an aborted savepoint.
pub(crate) fn abandon(path: &str) {
    let path = PathBuf::from(path);
    let removed = match disk::remove_file(&path.join(MANIFEST_FILE)) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => Err(e),
        _ => remove_state(&path),
    };
    if let Err(e) = removed {
        warn!(Growth, "cannot delete the incomplete savepoint {}: {e}", path.display());
    }
}

/// Deletes one writer's state files of an aborted savepoint.
pub(crate) fn abandon_state(path: &str, writer: &str) {
    let path = Path::new(path);
    let removed = disk::list(path).and_then(|entries| {
        let names = entries.into_iter().map(|(name, _)| name).filter(|name| is_written_by(name, writer));
        disk::remove_files(&names.map(|name| path.join(name)).collect::<Vec<_>>())
    });
    match removed {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
            warn!(Growth, "cannot delete the incomplete savepoint {}: {e}", path.display());
        }
        // Try to remove the directory. That fails harmlessly while it holds files of other writers.
        _ => drop(disk::remove_directory(path)),
    }
}

pub(super) fn remove_state(path: &Path) -> std::io::Result<()> {
    let entries = match disk::list(path) {
        Ok(entries) => entries,
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        Err(e) => return Err(e),
    };
    super::undo_log::discard(path)?;
    let is_own =
        |name: &str| name.starts_with("state-") || [START_MARK_FILE, IMPORT_MARK_FILE].contains(&name);
    let names = entries.into_iter().map(|(name, _)| name).filter(|name| is_own(name));
    disk::remove_files(&names.map(|name| path.join(name)).collect::<Vec<_>>())?;
    // Ignore the error, so that a directory with unrelated files remains.
    let _ = disk::remove_directory(path);
    Ok(())
}
