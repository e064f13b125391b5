//! Purges old files: all but the newest snapshots, and the logs that none of those snapshots needs.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use super::dirs::DataDirs;
use super::disk::Disk;
use super::error::{Context, Result};
use super::snapshot::Compression;
use super::{install, names};

/// The minimum number of snapshots that ZooKeeper retains.
pub(crate) const MIN_RETAINED_SNAPSHOTS: usize = 3;

/// Retains the newest `keep` snapshots (at least [`MIN_RETAINED_SNAPSHOTS`]) and the logs since the oldest of
/// them, including the log that starts before it. Returns the removed paths.
pub fn purge(disk: &dyn Disk, dirs: &DataDirs, keep: usize) -> Result<Vec<PathBuf>> {
    let snapshots = names::snapshots(disk, &dirs.snapshots)?;
    let mut retained_zxids = Vec::new();
    for (zxid, path) in &snapshots {
        // A truncated snapshot must not count towards the retained ones.
        if retained_zxids.len() < keep.max(MIN_RETAINED_SNAPSHOTS)
            && appears_complete(disk, path).context("read the snapshot", path)?
        {
            retained_zxids.push(*zxid);
        }
    }
    let Some(&oldest) = retained_zxids.last() else { return Ok(Vec::new()) };
    let mut removed = Vec::new();
    if retained_zxids.len() >= MIN_RETAINED_SNAPSHOTS {
        // The files that a leader's snapshot has replaced are older than all retained snapshots.
        for dir in [&dirs.logs, &dirs.snapshots] {
            removed.extend(remove_all(disk, dir, install::list_replaced_files(disk, dir)?)?);
        }
    }
    let old_snapshots = snapshots.into_iter().rev().filter(|(zxid, _)| *zxid < oldest).map(|(_, path)| path);
    removed.extend(remove_all(disk, &dirs.snapshots, old_snapshots.collect())?);

    let logs = names::logs(disk, &dirs.logs)?;
    let retained = names::logs_after(logs.clone(), oldest);
    let old_logs =
        logs.into_iter().filter(|log| log.0 < oldest && !retained.contains(log)).map(|(_, path)| path);
    removed.extend(remove_all(disk, &dirs.logs, old_logs.collect())?);
    Ok(removed)
}

/// Returns the zxid of the oldest snapshot, or 0 if there is none. [`purge`] retains all transactions after
/// this zxid. An ensemble member reports it in `Event::Forgotten`.
pub fn kept_since(disk: &dyn Disk, dirs: &DataDirs) -> Result<i64> {
    Ok(names::snapshots(disk, &dirs.snapshots)?.last().map_or(0, |(oldest, _)| *oldest))
}

/// Removes files durably, oldest first. Logs must not disappear before the snapshots that need them.
fn remove_all(disk: &dyn Disk, dir: &Path, paths: Vec<PathBuf>) -> Result<Vec<PathBuf>> {
    for path in &paths {
        tracing::info!(path = %path.display(), "removing an old file");
        disk.remove(path).context("remove the old file", path)?;
    }
    if !paths.is_empty() {
        disk.sync_dir(dir).context("sync the directory", dir)?;
    }
    Ok(paths)
}

/// Whether a snapshot starts with its magic bytes and, if it is uncompressed, ends with the end marker.
fn appears_complete(disk: &dyn Disk, path: &Path) -> io::Result<bool> {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let Some((_, compression)) = names::snapshot_zxid(name) else { return Ok(false) };
    let length = disk.len(path)?;
    let read_range = |offset, length| -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        disk.read(path, offset)?.take(length).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    let magic = compression.magic();
    Ok(length >= 10
        && read_range(0, magic.len() as u64)? == magic
        && (compression != Compression::None || read_range(length - 5, 5)? == b"\0\0\0\x01/"))
}
