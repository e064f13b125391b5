//! The lock that a command holds on its session file during one statement.
//!
//! Invariant: once the lock is acquired, the table files fit the definitions in the session file.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use streamkeeper_diagnostics::warn;

use super::undo::UndoDirectory;

/// Releasing an exclusive lock rolls back the table files, unless the statement was saved.
pub(super) struct StatementLock {
    /// `None` if a shared lock has found no session file.
    _file: Option<File>,
    /// `None` if there is nothing to roll back, as under a shared lock.
    pub(super) undo: Option<UndoDirectory>,
}

/// Waits for the exclusive lock, and resolves the statement of a command that has crashed.
fn lock_and_recover(path: &Path, undo: &UndoDirectory) -> io::Result<File> {
    // NFS grants an exclusive lock only to a writer.
    let file = OpenOptions::new().append(true).create(true).mode(0o600).open(path)?;
    file.lock()?;
    undo.resolve()?;
    Ok(file)
}

impl StatementLock {
    /// Waits until no other command redefines tables.
    pub(super) fn shared(path: &Path) -> io::Result<Self> {
        let file = match File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(Self { _file: None, undo: None });
            }
            opened => opened?,
        };
        let undo = UndoDirectory::of(path);

        file.lock_shared()?;
        while undo.exists() {
            file.unlock()?;
            drop(lock_and_recover(path, &undo)?);
            file.lock_shared()?;
        }
        Ok(Self { _file: Some(file), undo: None })
    }

    /// Waits until no other command runs a statement, and preserves the table files.
    pub(super) fn exclusive(path: &Path) -> io::Result<Self> {
        let undo = UndoDirectory::of(path);
        let file = lock_and_recover(path, &undo)?;
        let undo = match undo.create() {
            // A session file may be writable although its directory is not. It then has no table files.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => None,
            Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => None,
            created => created.map(|()| Some(undo))?,
        };
        Ok(Self { _file: Some(file), undo })
    }
}

impl Drop for StatementLock {
    fn drop(&mut self) {
        if let Some(Err(error)) = self.undo.as_ref().map(UndoDirectory::resolve) {
            warn!(
                Retry,
                "cannot clean up the session's table files, so the next statement will retry: {error}"
            );
        }
    }
}
