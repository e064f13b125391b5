//! Opens and locks the `version-2` directories below `dataDir` and `dataLogDir`, so that only one server uses
//! them at a time.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use super::disk::Disk;
use super::error::{Context, Result, StorageError};
use super::{install, names};

/// The directory for ZooKeeper's files of format version 2.
const VERSION_DIR: &str = "version-2";
/// An empty lock file. It is next to `version-2`, because ZooKeeper's tools inspect every file inside that
/// directory.
const LOCK_FILE: &str = ".streamkeeper.lock";
/// A marker file that permits an empty database once. `zookeeper-server-initialize` creates it.
const INITIALIZE_FILE: &str = "initialize";

/// The snapshot and log directories. They stay locked until this is dropped.
#[derive(Debug)]
pub struct DataDirs {
    /// Directory of the snapshots.
    pub snapshots: PathBuf,
    /// The directory of the transaction logs. It may be the same as `snapshots`.
    pub logs: PathBuf,
    initialize_file: PathBuf,
    _locks: Vec<File>,
}

impl DataDirs {
    /// Opens and locks `dataDir`, and `dataLogDir` if it is separate. With `create`, creates missing
    /// directories.
    pub fn open(data_dir: &Path, data_log_dir: Option<&Path>, create: bool) -> Result<Self> {
        let log_dir = data_log_dir.unwrap_or(data_dir);
        let snapshots = version_dir(data_dir, create)?;
        let logs = version_dir(log_dir, create)?;
        let mut locks = vec![lock(data_dir)?];
        let is_same_dir = fs::canonicalize(&snapshots).ok() == fs::canonicalize(&logs).ok();
        if !is_same_dir {
            locks.push(lock(log_dir)?);
        }
        let logs = if is_same_dir { snapshots.clone() } else { logs };
        Ok(DataDirs { snapshots, logs, initialize_file: log_dir.join(INITIALIZE_FILE), _locks: locks })
    }

    /// Opens the directories without locking them. Use this to read a running server's directories, or
    /// directories that no server uses.
    pub(super) fn unlocked_in(data_dir: &Path, data_log_dir: Option<&Path>) -> Self {
        let logs = data_log_dir.unwrap_or(data_dir);
        DataDirs::unlocked(&data_dir.join(VERSION_DIR), &logs.join(VERSION_DIR))
    }

    /// Opens the directories without locking them, for a simulated disk.
    pub fn unlocked(snapshots: &Path, logs: &Path) -> Self {
        let initialize = logs.parent().unwrap_or(logs).join(INITIALIZE_FILE);
        DataDirs {
            snapshots: snapshots.into(),
            logs: logs.into(),
            initialize_file: initialize,
            _locks: Vec::new(),
        }
    }

    /// Rejects swapped directories, removes unfinished snapshots, and completes an interrupted snapshot
    /// installation.
    pub(super) fn check_and_clean_up(&self, disk: &dyn Disk) -> Result<()> {
        let names = disk.list(&self.snapshots).context("list the directory", &self.snapshots)?;
        if self.snapshots != self.logs {
            let logs = disk.list(&self.logs).context("list the directory", &self.logs)?;
            if let Some(name) = logs.iter().find(|name| names::snapshot_zxid(name).is_some()) {
                return Err(StorageError::Misplaced(self.logs.join(name)));
            }
            if let Some(name) = names.iter().find(|name| names::log_zxid(name).is_some()) {
                return Err(StorageError::Misplaced(self.snapshots.join(name)));
            }
        }
        for name in names.iter().filter(|name| name.starts_with(names::TEMPORARY_PREFIX)) {
            let path = self.snapshots.join(name);
            disk.remove(&path).context("remove the unfinished snapshot", &path)?;
        }
        install::finish(disk, self)
    }

    /// Removes the file `initialize`. Returns whether it existed.
    pub(super) fn remove_initialize_file(&self, disk: &dyn Disk) -> Result<bool> {
        let path = &self.initialize_file;
        match disk.remove(path) {
            Ok(()) => {
                tracing::info!("the file `initialize` permits an empty database");
                Ok(true)
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
            Err(source) => Err(StorageError::Io { action: "remove", path: path.clone(), source }),
        }
    }
}

fn version_dir(dir: &Path, create: bool) -> Result<PathBuf> {
    let version = dir.join(VERSION_DIR);
    if version.is_dir() {
        return Ok(version);
    }
    if !create {
        return Err(StorageError::MissingDirectory(version));
    }
    create_private_dir(&version).context("create the directory", &version)?;
    // Sync every directory that may have just been created, before any file in it counts as durable.
    if cfg!(unix) {
        for parent in version.ancestors().skip(1).take_while(|parent| !parent.as_os_str().is_empty()) {
            // An ancestor that this process cannot open was not created by it, and needs no sync.
            if let Ok(parent) = File::open(parent) {
                let _ = parent.sync_all();
            }
        }
    }
    Ok(version)
}

/// Creates directories that only their owner can access, to protect the database from other local users.
pub(super) fn create_private_dir(path: &Path) -> std::io::Result<()> {
    let mut builder = fs::DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.recursive(true).create(path)
}

fn lock(dir: &Path) -> Result<File> {
    let path = dir.join(LOCK_FILE);
    let file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .context("open the lock file", &path)?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(StorageError::InUse(dir.into())),
        Err(TryLockError::Error(source)) if lacks_locks(&source) => Err(StorageError::NoLocks(dir.into())),
        Err(TryLockError::Error(source)) => Err(StorageError::Io { action: "lock", path, source }),
    }
}

fn lacks_locks(error: &io::Error) -> bool {
    // NFS without its lock service.
    #[cfg(unix)]
    if error.raw_os_error() == Some(rustix::io::Errno::NOLCK.raw_os_error()) {
        return true;
    }
    error.kind() == io::ErrorKind::Unsupported
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::RealDisk;

    #[test]
    fn locked_directory_cannot_be_opened_twice() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        let logs = dir.path().join("logs");
        assert!(matches!(DataDirs::open(&data, None, false), Err(StorageError::MissingDirectory(_))));
        let open = DataDirs::open(&data, Some(&logs), true).unwrap();
        assert_eq!(open.logs, logs.join("version-2"));
        assert!(matches!(DataDirs::open(&data, None, true), Err(StorageError::InUse(_))));
        assert!(matches!(DataDirs::open(&logs, None, true), Err(StorageError::InUse(_))));
        drop(open);
        DataDirs::open(&data, None, false).unwrap();
    }

    #[test]
    fn swapped_log_and_snapshot_directories_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        let logs = dir.path().join("logs");
        let open = DataDirs::open(&data, Some(&logs), true).unwrap();
        open.check_and_clean_up(&RealDisk).unwrap();
        fs::write(open.logs.join("snapshot.5"), "").unwrap();
        assert!(matches!(open.check_and_clean_up(&RealDisk), Err(StorageError::Misplaced(_))));
        fs::rename(open.logs.join("snapshot.5"), open.snapshots.join("log.5")).unwrap();
        assert!(matches!(open.check_and_clean_up(&RealDisk), Err(StorageError::Misplaced(_))));
        fs::rename(open.snapshots.join("log.5"), data.join("initialize")).unwrap();
        assert!(!open.remove_initialize_file(&RealDisk).unwrap());
        fs::write(logs.join("initialize"), "").unwrap();
        assert!(open.remove_initialize_file(&RealDisk).unwrap());
        assert!(!open.remove_initialize_file(&RealDisk).unwrap());
    }
}
