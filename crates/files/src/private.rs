//! Files and directories with owner-only permissions, for a process's private data and secrets.
//!
//! Invariant: files are written atomically, even if the disk is full or two processes write at once.

use std::io::{self, ErrorKind, Write};
use std::path::Path;

/// Creates a directory and its missing parents, inaccessible to other users. Users who can write to the
/// parent also get access, so that processes of several users can share a directory. Existing directories are
/// unchanged.
///
/// # Errors
/// When a file system operation fails, or the path is in a directory that lacks its [identity](crate::identity).
pub fn create_dir_all(path: &Path) -> io::Result<()> {
    crate::identity::check(path)?;
    create_dir_all_unchecked(path)
}

pub(crate) fn create_dir_all_unchecked(path: &Path) -> io::Result<()> {
    let created = match create_dir(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => match path.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => {
                create_dir_all_unchecked(parent)?;
                create_dir(path)
            }
            _ => Err(error),
        },
        created => created,
    };
    match created {
        Err(_) if path.is_dir() => Ok(()),
        created => created,
    }
}

#[cfg(unix)]
fn create_dir(path: &Path) -> io::Result<()> {
    use std::os::unix::fs::{DirBuilderExt, MetadataExt};
    let parent = directory(path);
    let mode = mode_under_parent(std::fs::metadata(parent)?.mode());
    std::fs::DirBuilder::new().mode(mode).create(path)?;
    // Sync the parent, or a crash could lose the new directory with its contents. Skip the sync if the parent
    // is execute-only, or the file system does not support it.
    let Ok(parent) = std::fs::File::open(parent) else { return Ok(()) };
    match parent.sync_all() {
        Err(error) if !matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => Err(error),
        _ => Ok(()),
    }
}

#[cfg(not(unix))]
fn create_dir(path: &Path) -> io::Result<()> {
    std::fs::create_dir(path)
}

/// The mode of a new directory, given its parent's mode. Under a sticky parent such as /tmp, it is
/// owner-only.
#[cfg(unix)]
fn mode_under_parent(parent_mode: u32) -> u32 {
    let shared = |write_bit: u32, class_bits: u32| if parent_mode & write_bit != 0 { class_bits } else { 0 };
    match parent_mode & 0o1000 {
        0 => 0o700 | shared(0o020, 0o070) | shared(0o002, 0o007),
        _ => 0o700,
    }
}

/// The directory that a path is in.
pub fn directory(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Whether users other than the owner and the group can access a directory.
#[cfg(unix)]
pub fn is_open_to_others(path: &Path) -> bool {
    use std::os::unix::fs::MetadataExt;
    let Ok(path) = path.canonicalize() else { return false };
    let mode = |path: &Path| std::fs::metadata(path).map_or(0, |metadata| metadata.mode());
    path.ancestors().all(|part| mode(part) & 0o001 != 0)
}

/// Always false, because this platform has no Unix permissions to check.
#[cfg(not(unix))]
pub(crate) fn is_open_to_others(_: &Path) -> bool {
    false
}

/// Atomically replaces a file, preserving its permissions. A new file is readable only by its owner.
///
/// # Errors
/// When a file system operation fails. The old file is then unchanged.
pub fn write(path: &Path, content: &[u8]) -> io::Result<()> {
    // Replace a symlink's target, not the link.
    let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let file = write_temporary(&path, content, 0o600)?;
    if let Ok(old) = std::fs::metadata(&path) {
        file.as_file().set_permissions(old.permissions())?;
    }
    file.persist(&path).map(drop).map_err(|error| error.error)
}

/// Creates a file that only its owner can read. Returns false if it already exists.
///
/// # Errors
/// When a file system operation fails.
pub fn write_new(path: &Path, content: &[u8]) -> io::Result<bool> {
    persist_if_absent(path, write_temporary(path, content, 0o600)?)
}

/// Like [`write_new`], but with the default permissions that the umask allows.
///
/// # Errors
/// When a file system operation fails.
pub fn write_new_for_all(path: &Path, content: &[u8]) -> io::Result<bool> {
    persist_if_absent(path, write_temporary(path, content, 0o666)?)
}

fn persist_if_absent(path: &Path, file: tempfile::NamedTempFile) -> io::Result<bool> {
    match file.persist_noclobber(path) {
        Ok(_) => Ok(true),
        Err(error) if error.error.kind() == ErrorKind::AlreadyExists => Ok(false),
        Err(error) => Err(error.error),
    }
}

/// Waits for an exclusive lock on a directory, which the returned handle holds. The directory is locked
/// instead of a file, because replacing a file changes its inode. On a file system without locks, nothing is
/// locked.
#[cfg(unix)]
pub fn turn(directory: &Path) -> Option<std::fs::File> {
    let directory = std::fs::File::open(directory).ok()?;
    rustix::fs::flock(&directory, rustix::fs::FlockOperation::LockExclusive).ok()?;
    Some(directory)
}

/// Does nothing, because directories are not locked on this platform.
#[cfg(not(unix))]
pub(crate) fn turn(_: &Path) -> Option<std::fs::File> {
    None
}

/// Writes and syncs a temporary file next to `path`, with `mode` as restricted by the umask.
fn write_temporary(path: &Path, content: &[u8], mode: u32) -> io::Result<tempfile::NamedTempFile> {
    let mut builder = tempfile::Builder::new();
    #[cfg(unix)]
    let builder = builder.permissions(std::os::unix::fs::PermissionsExt::from_mode(mode));
    #[cfg(not(unix))]
    let _ = mode;
    let mut file = builder.tempfile_in(directory(path))?;
    file.write_all(content)?;
    file.as_file().sync_all()?;
    Ok(file)
}

#[cfg(all(test, unix))]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn mode(path: &Path) -> u32 {
        std::fs::metadata(path).expect("the path exists").permissions().mode() & 0o777
    }

    fn set_mode(path: &Path, mode: u32) {
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).expect("ours");
    }

    #[test]
    fn new_directories_are_private_unless_the_parent_is_shared() {
        let directory = tempfile::tempdir().expect("a directory");
        let private_directory = directory.path().join("a/b");

        create_dir_all(&private_directory).expect("made");
        create_dir_all(&private_directory).expect("an existing directory is not an error");
        assert_eq!((mode(&private_directory), mode(private_directory.parent().expect("a"))), (0o700, 0o700));
        assert!(!is_open_to_others(&private_directory));

        set_mode(&private_directory, 0o755);
        create_dir_all(&private_directory).expect("an existing directory is not an error");
        assert_eq!(mode(&private_directory), 0o755, "what was there stays as it was");
        assert!(!is_open_to_others(&private_directory), "nobody comes so far");

        assert_eq!(
            (mode_under_parent(0o755), mode_under_parent(0o1777), mode_under_parent(0o775)),
            (0o700, 0o700, 0o770)
        );
        assert!(is_open_to_others(Path::new("/")));

        std::fs::write(private_directory.join("file"), "").expect("the write succeeds");
        assert!(
            create_dir_all(&private_directory.join("file")).is_err()
                && create_dir_all(&private_directory.join("file/c")).is_err()
        );
    }

    #[test]
    fn files_are_written_atomically_with_owner_only_permissions() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("secret");

        assert!(
            write_new(&path, b"a").expect("the write succeeds")
                && !write_new(&path, b"b").expect("an existing file is not an error")
        );
        assert_eq!((std::fs::read(&path).expect("the file exists"), mode(&path)), (b"a".to_vec(), 0o600));

        set_mode(&path, 0o640);
        write(&path, b"c").expect("the write succeeds");
        assert_eq!((std::fs::read(&path).expect("the file exists"), mode(&path)), (b"c".to_vec(), 0o640));
        assert!(write(&directory.path().join("none/secret"), b"d").is_err());

        let plan = directory.path().join("plan");
        assert!(write_new_for_all(&plan, b"e").expect("the write succeeds"));
        std::fs::write(directory.path().join("other"), "").expect("the write succeeds");
        assert_eq!(mode(&plan), mode(&directory.path().join("other")), "as the umask says");

        assert_eq!(
            std::fs::read_dir(directory.path()).expect("the directory is readable").count(),
            3,
            "nothing is left beside them"
        );
    }
}
