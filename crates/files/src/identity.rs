//! The identity of a local checkpoint directory: a random id in the file `.storage-id`.
//!
//! The mount point of an unmounted disk looks like an empty directory, and accepts writes. Only the id distinguishes
//! it from the disk.
//!
//! Invariant: while this process holds an [`ExpectedIdentity`], `private::create_dir_all` and the stores of
//! `own_directory` fail below that directory, unless it has the expected id.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::private;

/// The file that holds a directory's id.
pub const IDENTITY_FILE: &str = ".storage-id";

static EXPECTATIONS: Mutex<Vec<Weak<Expectation>>> = Mutex::new(Vec::new());

#[derive(Debug)]
struct Expectation {
    directory: PathBuf,
    id: Mutex<String>,
}

/// Makes this process require a directory's id, until all handles for that directory are dropped.
#[derive(Debug, Clone)]
pub struct ExpectedIdentity {
    _expectation: Arc<Expectation>,
}

impl ExpectedIdentity {
    /// Requires `id` in the absolute `directory`. It also replaces the id of the other handles for that directory.
    pub fn new(directory: &Path, id: &str) -> Self {
        let mut expectations = EXPECTATIONS.lock();
        expectations.retain(|expectation| expectation.strong_count() > 0);
        let existing = expectations.iter().filter_map(Weak::upgrade).find(|e| e.directory == directory);
        if let Some(existing) = existing {
            id.clone_into(&mut existing.id.lock());
            return Self { _expectation: existing };
        }

        let new = Arc::new(Expectation { directory: directory.to_owned(), id: Mutex::new(id.to_owned()) });
        expectations.push(Arc::downgrade(&new));
        Self { _expectation: new }
    }
}

/// Reads a directory's id. Returns `None` if it has none, or is not a directory.
///
/// # Errors
/// When the file cannot be read.
pub fn read(directory: &Path) -> io::Result<Option<String>> {
    match std::fs::read(directory.join(IDENTITY_FILE)) {
        Ok(content) => Ok(Some(String::from_utf8_lossy(&content).trim().to_owned())),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns a directory's id. A directory that has none gets `new_id`, and is created if necessary.
///
/// # Errors
/// When a file system operation fails.
pub fn read_or_create(directory: &Path, new_id: &str) -> io::Result<String> {
    if let Some(id) = read(directory)? {
        return Ok(id);
    }

    if let Some(parent) = directory.parent() {
        check(parent)?;
    }
    private::create_dir_all_unchecked(directory)?;
    let file = directory.join(IDENTITY_FILE);
    // Another cluster that shares the directory may be first, so read the id back.
    private::write_new_for_all(&file, format!("{new_id}\n").as_bytes())?;
    crate::durable::sync_parent(&file)?;
    read(directory)?.ok_or_else(|| mismatch_error(directory, None))
}

/// Checks that `directory` has the id `expected`.
///
/// # Errors
/// When it has another id or none, or cannot be read. The kind is never `NotFound`.
pub fn verify(directory: &Path, expected: &str) -> io::Result<()> {
    match read(directory)? {
        Some(found) if found == expected => Ok(()),
        found => Err(mismatch_error(directory, found.as_deref())),
    }
}

/// Verifies each directory that contains `path`, and whose id this process requires.
pub(crate) fn check(path: &Path) -> io::Result<()> {
    let expectations: Vec<_> = EXPECTATIONS.lock().iter().filter_map(Weak::upgrade).collect();
    for expectation in expectations.iter().filter(|expectation| path.starts_with(&expectation.directory)) {
        // Copy the id, because the read may hang on a dead mount.
        let id = expectation.id.lock().clone();
        verify(&expectation.directory, &id)?;
    }
    Ok(())
}

/// The error for a directory that has the id `found`, which is not the expected one.
pub fn mismatch_error(directory: &Path, found: Option<&str>) -> io::Error {
    let cause = match found {
        None => "is missing, as on an empty mount point",
        Some(_) => "is that of another disk",
    };
    io::Error::other(format!(
        "{} {cause}. Mount the cluster's checkpoint disk again. If it is lost, run `streamkeeper accept-storage` to \
         continue without it",
        directory.join(IDENTITY_FILE).display()
    ))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use object_store::ObjectStoreExt;

    use super::*;

    #[test]
    fn nothing_is_read_or_written_below_a_directory_without_the_expected_id() {
        let root = tempfile::tempdir().unwrap();
        let mount = root.path().join("mount");
        let directory = mount.join("checkpoints");
        let expected = ExpectedIdentity::new(&directory, &read_or_create(&directory, "first").unwrap());
        let store = crate::own_directory(&directory, true).unwrap();
        let put = || store.put(&"job/chk-1/state".into(), "x".into()).now_or_never().unwrap();
        put().unwrap();

        std::fs::rename(&mount, root.path().join("disk")).unwrap();
        std::fs::create_dir(&mount).unwrap();
        assert!(put().unwrap_err().to_string().contains("empty mount point"));
        assert!(private::create_dir_all(&directory.join("job")).is_err());
        assert!(crate::own_directory(&directory, true).is_err());
        assert!(store.list_with_delimiter(None).now_or_never().unwrap().is_err(), "not an empty listing");
        let missing = store.get(&"job/chk-1/state".into()).now_or_never().unwrap();
        assert!(matches!(missing, Err(object_store::Error::Generic { .. })), "not a missing file");
        assert_eq!(std::fs::read_dir(&mount).unwrap().count(), 0);

        assert_eq!(read_or_create(&directory, "second").unwrap(), "second");
        assert_eq!(read_or_create(&directory, "third").unwrap(), "second");
        assert!(put().unwrap_err().to_string().contains("another disk"));
        drop(ExpectedIdentity::new(&directory, "second"));
        put().unwrap();

        std::fs::remove_dir_all(&mount).unwrap();
        assert!(put().is_err());
        drop(expected);
        put().unwrap();
    }
}
