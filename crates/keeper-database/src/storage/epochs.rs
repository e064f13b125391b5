//! Persists an ensemble member's epochs in the files `acceptedEpoch` and `currentEpoch` next to the
//! snapshots, each as a decimal number.

use std::io::{self, Read};
use std::path::Path;

use streamkeeper_diagnostics::warn;

use super::dirs::DataDirs;
use super::disk::Disk;
use super::error::{Context, Result, StorageError};
use super::log_reader::make_durable;
use crate::zxid;

const ACCEPTED_EPOCH_FILE: &str = "acceptedEpoch";
const CURRENT_EPOCH_FILE: &str = "currentEpoch";
/// The suffix of a file that is being written. Apache's servers use the same names.
const TEMPORARY_SUFFIX: &str = ".tmp";
/// A marker file by which ZooKeeper 3.4 indicates that `currentEpoch` may be stale.
const UPDATING_EPOCH_FILE: &str = "updatingEpoch";
/// Maximum size of an epoch file.
const MAX_FILE_BYTES: u64 = 64;

/// A server's persistent epochs: the files `acceptedEpoch` and `currentEpoch`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Epochs {
    /// The accepted epoch. The server has promised not to follow a leader of an older epoch.
    pub accepted: i64,
    /// The current epoch: the newest one for which this server has stored the leader's initial history.
    pub current: i64,
}

/// Reads the epochs of a server whose newest transaction is `last_zxid`, and rewrites missing or stale files.
///
/// A server that has never been an ensemble member takes both epochs from `last_zxid`. A server that crashed
/// after logging an epoch's first transaction, but before recording the epoch, takes only its current epoch
/// from `last_zxid`. Such a server has the epoch's initial history, because transactions are logged in order.
pub fn read(disk: &dyn Disk, dirs: &DataDirs, last_zxid: i64) -> Result<Epochs> {
    let dir = &dirs.snapshots;
    let log_epoch = zxid::epoch(last_zxid);
    let accepted = read_file(disk, &dir.join(ACCEPTED_EPOCH_FILE))?;
    let current = read_file(disk, &dir.join(CURRENT_EPOCH_FILE))?;
    let stored = Epochs {
        accepted: accepted.unwrap_or(log_epoch.max(current.unwrap_or_default())),
        current: current.unwrap_or(log_epoch),
    };

    if log_epoch > stored.accepted {
        let path = dir.join(ACCEPTED_EPOCH_FILE);
        return Err(StorageError::UnknownEpoch { path, accepted: stored.accepted, zxid: last_zxid });
    }
    if stored.current > stored.accepted {
        let what = format!(
            "holds {}, which is less than {} in {CURRENT_EPOCH_FILE}",
            stored.accepted, stored.current
        );
        return Err(StorageError::BadEpoch { path: dir.join(ACCEPTED_EPOCH_FILE), what });
    }

    let epochs = Epochs { current: stored.current.max(log_epoch), ..stored };
    if epochs != stored {
        warn!(
            Retry,
            from = stored.current,
            to = epochs.current,
            "the server stopped before it recorded the epoch of its newest transaction"
        );
    }

    write(disk, dirs, epochs)?;
    remove_leftovers(disk, dir)?;
    Ok(epochs)
}

/// Writes the epochs durably.
pub fn write(disk: &dyn Disk, dirs: &DataDirs, epochs: Epochs) -> Result<()> {
    // Write the accepted epoch first, so that a crash cannot leave a current epoch that was never accepted.
    for (name, epoch) in [(ACCEPTED_EPOCH_FILE, epochs.accepted), (CURRENT_EPOCH_FILE, epochs.current)] {
        let path = dirs.snapshots.join(name);
        match read_file(disk, &path) {
            // Sync an unchanged file too, because its writer may have crashed before syncing it.
            Ok(Some(recovered)) if recovered == epoch => make_durable(disk, &path)?,
            _ => write_file(disk, &dirs.snapshots, name, epoch)?,
        }
    }
    Ok(())
}

fn write_file(disk: &dyn Disk, dir: &Path, name: &str, epoch: i64) -> Result<()> {
    let path = dir.join(name);
    let temporary = dir.join(format!("{name}{TEMPORARY_SUFFIX}"));
    let written = disk.create(&temporary).and_then(|mut file| {
        file.write_at(0, epoch.to_string().as_bytes())?;
        file.sync_data()
    });
    if let Err(source) = written {
        // Remove the partial file, which Apache ZooKeeper would read as an epoch.
        let _ = disk.remove(&temporary);
        return Err(StorageError::Io { action: "write", path: temporary, source });
    }
    disk.rename(&temporary, &path).context("replace", &path)?;
    disk.sync_dir(dir).context("sync the directory", dir)
}

/// Reads the epoch in a file. Returns `None` if the file does not exist.
fn read_file(disk: &dyn Disk, path: &Path) -> Result<Option<i64>> {
    let file = match disk.read(path, 0) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(StorageError::Io { action: "open", path: path.into(), source }),
    };
    let mut bytes = Vec::new();
    file.take(MAX_FILE_BYTES).read_to_end(&mut bytes).context("read", path)?;
    let text = String::from_utf8_lossy(&bytes);
    let number = text.lines().next().unwrap_or_default();
    match number.parse() {
        // Accept only 31 bits, because an epoch is the upper half of a non-negative zxid.
        Ok(epoch @ 0..=0x7fff_ffff) => Ok(Some(epoch)),
        _ => Err(StorageError::BadEpoch { path: path.into(), what: format!("holds {number:?}") }),
    }
}

fn remove_leftovers(disk: &dyn Disk, dir: &Path) -> Result<()> {
    let names = disk.list(dir).context("list the directory", dir)?;
    let is_leftover = |name: &&String| match name.strip_suffix(TEMPORARY_SUFFIX) {
        Some(name) => name == ACCEPTED_EPOCH_FILE || name == CURRENT_EPOCH_FILE,
        None => *name == UPDATING_EPOCH_FILE,
    };
    names.iter().filter(is_leftover).try_for_each(|name| {
        let path = dir.join(name);
        disk.remove(&path).context("remove", &path)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::sim::SimDisk;
    use crate::storage::testing::{DIR, dirs};

    const LAST_ZXID: i64 = (4 << 32) + 9;

    /// The accepted and current epoch that are read from these files, or `None` on an error.
    fn recover_epochs(files: &[(&str, &str)], last_zxid: i64) -> Option<(i64, i64)> {
        let disk = SimDisk::new();
        files.iter().for_each(|(name, text)| disk.put(&Path::new(DIR).join(name), text.as_bytes()));
        let epochs = read(&disk, &dirs(), last_zxid);
        if let Err(error) = &epochs {
            assert!(error.to_string().contains("Epoch"), "{error}");
        }
        let epochs = epochs.ok()?;
        // The recovered epochs must survive a power loss.
        let disk = disk.power_loss(0);
        for (name, epoch) in [(ACCEPTED_EPOCH_FILE, epochs.accepted), (CURRENT_EPOCH_FILE, epochs.current)] {
            assert_eq!(read_file(&disk, &Path::new(DIR).join(name)).unwrap(), Some(epoch));
        }
        assert_eq!(read(&disk, &dirs(), last_zxid).unwrap(), epochs);
        Some((epochs.accepted, epochs.current))
    }

    #[test]
    fn epoch_files_left_by_apache_are_read() {
        assert_eq!(recover_epochs(&[], 0), Some((0, 0)));
        assert_eq!(recover_epochs(&[], LAST_ZXID), Some((4, 4)));
        assert_eq!(
            recover_epochs(&[(ACCEPTED_EPOCH_FILE, "6"), (CURRENT_EPOCH_FILE, "5\n")], LAST_ZXID),
            Some((6, 5))
        );
        assert_eq!(recover_epochs(&[(CURRENT_EPOCH_FILE, "5")], LAST_ZXID), Some((5, 5)));
        // The server crashed while recording the epoch.
        assert_eq!(
            recover_epochs(
                &[(ACCEPTED_EPOCH_FILE, "4"), (CURRENT_EPOCH_FILE, "3"), ("currentEpoch.tmp", "4")],
                LAST_ZXID
            ),
            Some((4, 4))
        );
        assert_eq!(
            recover_epochs(
                &[(ACCEPTED_EPOCH_FILE, "4"), (CURRENT_EPOCH_FILE, "3"), ("updatingEpoch", "")],
                LAST_ZXID
            ),
            Some((4, 4))
        );
        assert_eq!(
            recover_epochs(&[(ACCEPTED_EPOCH_FILE, "5"), (CURRENT_EPOCH_FILE, "3")], LAST_ZXID),
            Some((5, 4))
        );
    }

    #[test]
    fn invalid_epochs_are_rejected() {
        for text in ["", "four", "-1", "99999999999", "4 4"] {
            assert_eq!(recover_epochs(&[(ACCEPTED_EPOCH_FILE, text)], LAST_ZXID), None, "{text:?}");
        }
        assert_eq!(recover_epochs(&[(ACCEPTED_EPOCH_FILE, "4"), (CURRENT_EPOCH_FILE, "5")], LAST_ZXID), None);
        assert_eq!(recover_epochs(&[(ACCEPTED_EPOCH_FILE, "3"), (CURRENT_EPOCH_FILE, "3")], LAST_ZXID), None);
    }

    #[test]
    fn written_epochs_survive_a_power_loss() {
        for seed in 0..40 {
            for stop_at in 0.. {
                let disk = SimDisk::new();
                let old = Epochs { accepted: 7, current: 7 };
                write(&disk, &dirs(), old).unwrap();
                disk.stop_at(disk.operations() + stop_at);
                let new = Epochs { accepted: 12, current: 11 };
                let written = write(&disk, &dirs(), new).is_ok();
                let recovered = read(&disk.power_loss(seed), &dirs(), 0).unwrap();
                let half_written = Epochs { accepted: 12, current: 7 };
                assert!(
                    recovered == new || !written && (recovered == old || recovered == half_written),
                    "{recovered:?}"
                );
                if written {
                    break;
                }
            }
        }
    }

    #[test]
    fn full_disk_leaves_the_epochs_unchanged() {
        let disk = SimDisk::new();
        let old = Epochs { accepted: 3, current: 3 };
        write(&disk, &dirs(), old).unwrap();
        disk.set_room(Some(1));
        let error = write(&disk, &dirs(), Epochs { accepted: 10, current: 3 }).unwrap_err();
        assert!(error.is_disk_full(), "{error}");
        assert_eq!(disk.list(Path::new(DIR)).unwrap().len(), 2);
        assert_eq!(read(&disk, &dirs(), 0).unwrap(), old);
    }
}
