//! Temporary directories for the files of UDFs. If a process is killed, a later process deletes its
//! directories.
//!
//! Invariant: a directory is locked while its owner uses it. Creating one removes the unlocked directories
//! with the same prefix, so repeated kills do not fill the disk.

use std::fs::{DirEntry, File};
use std::io;
use std::path::Path;
use std::time::Duration;

use streamkeeper_diagnostics::warn;
use tempfile::TempDir;

/// Minimum age of a directory that counts as abandoned. The owner of a newer one may not have locked it yet.
const MIN_ABANDONED_AGE: Duration = Duration::from_secs(5);

/// A temporary directory that is deleted when it is dropped, or by a later process if its owner is killed.
#[derive(Debug)]
pub struct ScratchDirectory {
    directory: TempDir,
    _lock: File,
}

impl ScratchDirectory {
    /// Creates a directory in `parent` whose name starts with `prefix`.
    pub fn create(parent: &Path, prefix: &str) -> io::Result<Self> {
        let parent = std::path::absolute(parent)?;
        std::fs::create_dir_all(&parent)?;
        remove_abandoned(&parent, prefix, MIN_ABANDONED_AGE);

        let directory = tempfile::Builder::new().prefix(prefix).tempdir_in(parent)?;
        let lock = File::open(directory.path())?;
        // Ignore a failure. On a file system without locks, other processes cannot lock the directory either,
        // so they do not remove it.
        let _ = lock.try_lock();
        Ok(Self { directory, _lock: lock })
    }

    /// The absolute path of the directory.
    pub fn path(&self) -> &Path {
        self.directory.path()
    }
}

/// Removes the unlocked directories with this prefix that are older than `min_age`.
pub(super) fn remove_abandoned(parent: &Path, prefix: &str, min_age: Duration) {
    for entry in std::fs::read_dir(parent).into_iter().flatten().flatten() {
        if !entry.file_name().to_string_lossy().starts_with(prefix) {
            continue;
        }
        if let Some(_lock) = lock_if_abandoned(&entry, min_age)
            && let Err(error) = std::fs::remove_dir_all(entry.path())
        {
            warn!(Growth, "cannot remove {}: {error}", entry.path().display());
        }
    }
}

fn lock_if_abandoned(entry: &DirEntry, min_age: Duration) -> Option<File> {
    let metadata = entry.metadata().ok()?;
    let age = metadata.modified().ok()?.elapsed().ok()?;
    if !metadata.is_dir() || age <= min_age {
        return None;
    }

    let lock = File::open(entry.path()).ok()?;
    lock.try_lock().ok()?;
    Some(lock)
}
