//! Makes changes of local directories survive a power loss.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::Path;

/// Syncs the names in a directory. Does nothing if its file system or its permissions rule that out.
///
/// # Errors
/// When the directory does not exist, or the disk fails.
pub fn sync_directory(directory: &Path) -> io::Result<()> {
    let is_impossible =
        |kind| matches!(kind, ErrorKind::Unsupported | ErrorKind::InvalidInput | ErrorKind::PermissionDenied);
    match File::open(directory).and_then(|directory| directory.sync_all()) {
        Err(error) if is_impossible(error.kind()) => Ok(()),
        result => result,
    }
}

/// Syncs the creation, renaming or removal of `path`.
///
/// # Errors
/// As [`sync_directory`].
pub fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    sync_directory(parent.unwrap_or(Path::new(".")))
}
