//! Finds out whether the run that wrote a state is still alive, from its checkpoint directory alone.
//!
//! A local run holds a lease. The owner file of a cluster's job shows that it has ended, but not that its cluster
//! has died. So such a job counts as alive only if it completes another checkpoint in time, and one with a longer
//! interval goes unnoticed.

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use streamkeeper_files::disk;

use super::location::{RestoreSource, checkpoint_read_error, find, has_pointer};
use super::storage::{CheckpointStorage, OWNER_FILE};
use super::undo_log::RestorePoint;
use crate::base::error::Error;
use crate::base::time::{Clock, SystemClock};
use crate::snapshot::manifest::Manifest;

/// For how long after a checkpoint the next one is awaited. It covers the default interval of 10 s.
const NEXT_CHECKPOINT_TIMEOUT_MS: i64 = 12_000;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Whether the run that wrote the `manifest` at `path` is alive. That can take a few seconds.
///
/// # Errors
/// When the job's checkpoint directory cannot be read.
pub fn is_alive_elsewhere(path: &Path, manifest: &Manifest) -> Result<bool, Error> {
    let directory = match find(path)? {
        RestoreSource::Checkpoint(location) => Some(location.directory),
        RestoreSource::Savepoint(_) => {
            let point = RestorePoint::of(manifest);
            // After a migration, the savepoint names a directory to which this process may have no access.
            point.directory.filter(|directory| point.is_outlived && disk::about(directory).is_ok())
        }
    };
    let Some(directory) = directory else { return Ok(false) };
    let chain_directory = directory.join(&manifest.chain_id);
    if has_pointer(&chain_directory)? {
        // An unreadable pointer names no owner. A user who must get past it names a checkpoint.
        return Ok(CheckpointStorage::directory(&directory, &manifest.chain_id)?
            .has_live_owner()
            .unwrap_or(false));
    }
    if !has_running_owner(&chain_directory.join(OWNER_FILE))? {
        return Ok(false);
    }

    let storage = CheckpointStorage::unchecked(&directory, &manifest.chain_id)?;
    let latest = || Ok::<_, Error>(storage.list()?.manifests.last().copied());
    let Some(first) = latest()? else { return Ok(false) };
    let now_ms = SystemClock.now_ms();
    // The job may have replaced that checkpoint already, which the loop then finds.
    let taken_ms = storage.manifest(first).map_or(now_ms, |latest| latest.timestamp_ms.min(now_ms));
    while latest()? <= Some(first) {
        if SystemClock.now_ms() > taken_ms + NEXT_CHECKPOINT_TIMEOUT_MS {
            return Ok(false);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(true)
}

/// Whether the owner file exists, and does not say that its job has ended.
fn has_running_owner(file: &Path) -> Result<bool, Error> {
    match disk::read(file) {
        Ok(text) => {
            Ok(!serde_json::from_slice(&text)
                .is_ok_and(|owner: serde_json::Value| owner["has_ended"] == true))
        }
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(checkpoint_read_error(file, &error)),
    }
}
