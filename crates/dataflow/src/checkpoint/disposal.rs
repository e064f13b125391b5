//! Deletes savepoints, together with the undo log that was retained for them.

use std::io;
use std::path::Path;

use streamkeeper_files::disk;

use super::location::checkpoint_read_error;
use super::savepoint::{
    IMPORT_MARK_FILE, UPGRADE_SUFFIX, is_taken_by_upgrade, read, remove_state, try_is_savepoint,
};
use super::storage::MANIFEST_FILE;
use super::undo_log::{RestorePoint, prune_archive};
use crate::base::error::Error;

/// Deletes a savepoint, starting with its manifest, and the undo log that an ended job retains for it. Its
/// directory remains if it contains other files.
///
/// # Errors
/// When `path` is not a savepoint, or cannot be removed.
pub fn dispose(path: &Path) -> Result<(), Error> {
    let fail = |reason: String| Error::CheckpointRead { location: path.display().to_string(), reason };
    let manifest = read(path)?;
    if matches!(try_is_savepoint(path), Ok(false)) {
        return Err(fail("it is not a savepoint but a checkpoint, which its job may still need".into()));
    }
    disk::remove_file(&path.join(MANIFEST_FILE)).map_err(|e| fail(e.to_string()))?;
    if let Some(directory) = RestorePoint::of(&manifest).directory {
        prune_archive(&directory, &manifest.chain_id);
    }
    remove_state(path).map_err(|e| fail(e.to_string()))
}

/// Deletes the savepoints beside `newest` that earlier upgrades of its job have taken.
///
/// # Errors
/// When a savepoint cannot be listed or deleted.
pub fn expire_earlier_upgrades(newest: &Path) -> Result<(), Error> {
    let fail = |error: io::Error| checkpoint_read_error(newest, &error);
    let Some(directory) = newest.parent() else { return Ok(()) };
    // The names of a job's savepoints differ only in a random part before the suffix.
    let name = newest.file_name().unwrap_or_default().to_string_lossy();
    let Some((prefix, _)) = name.strip_suffix(UPGRADE_SUFFIX).and_then(|name| name.rsplit_once('-')) else {
        return Ok(());
    };

    let chain_id = read(newest)?.chain_id;
    for (other, _) in disk::list(directory).map_err(fail)? {
        let path = directory.join(&other);
        let is_candidate = other != name && other.starts_with(prefix) && is_taken_by_upgrade(&path);
        if is_candidate
            && read(&path).is_ok_and(|manifest| manifest.chain_id == chain_id)
            && !disk::try_is_file(&path.join(IMPORT_MARK_FILE)).map_err(fail)?
        {
            dispose(&path)?;
        }
    }
    Ok(())
}
