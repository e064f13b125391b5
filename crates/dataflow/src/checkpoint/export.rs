//! Exports a checkpoint as a savepoint, for a job that cannot take one.
//!
//! Invariant: the savepoint is self-contained. It retains the checkpoint's committables, which the job may have
//! been unable to commit, as well as its deltas and in-flight rows.

use std::path::Path;

use streamkeeper_diagnostics::warn;

use super::import::copy_checkpoint;
use super::location::{CheckpointLocation, RestoreSource, find};
use super::savepoint;
use super::storage::CheckpointStorage;
use super::undo_log::RestorePoint;
use crate::base::error::Error;
use crate::data::element::BarrierKind;
use crate::snapshot::manifest::Manifest;
use crate::snapshot::state::SnapshotFn;

/// Writes the checkpoint at `from` as a savepoint in the new directory `to`. `ends_job` is false if the job
/// continues from the checkpoint.
///
/// # Errors
/// When the checkpoint cannot be read, or the savepoint cannot be written. No savepoint is left then.
pub fn export(from: &CheckpointLocation, to: &Path, ends_job: bool) -> Result<(), Error> {
    let target = CheckpointStorage::savepoint(to)?;
    let written = copy_checkpoint(&target, from).and_then(|mut manifest| {
        if let Err(error) =
            CheckpointStorage::unchecked(&from.directory, &from.chain_id)?.retain_log(&manifest, to)
        {
            warn!(Speed, "cannot retain the undo log that follows the savepoint: {error}");
        }

        RestorePoint::set_outlived(&mut manifest, !ends_job);
        target.write_manifest(&Manifest { kind: BarrierKind::Savepoint, origin: None, ..manifest })
    });
    if written.is_err() {
        savepoint::abandon(&to.display().to_string());
    }
    written.map(drop)
}

/// Copies the savepoint or checkpoint at `from` to a savepoint in the new directory `to`. A job that restores the copy
/// assumes that its sinks may have later rows.
///
/// # Errors
/// As for [`export`].
pub fn copy_state(from: &Path, to: &Path) -> Result<(), Error> {
    let from = match find(from)? {
        RestoreSource::Checkpoint(location) => return export(&location, to, false),
        RestoreSource::Savepoint(path) => path,
    };

    let target = CheckpointStorage::savepoint(to)?;
    let written = savepoint::read(&from).and_then(|mut manifest| {
        let checkpoint = manifest.checkpoint;
        target.import_files_below(&mut manifest, &from, checkpoint, "imported")?;
        target.import_undo_log(&from, checkpoint)?;
        RestorePoint::set_outlived(&mut manifest, true);
        target.write_manifest(&Manifest { kind: BarrierKind::Savepoint, origin: None, ..manifest })
    });
    if written.is_err() {
        savepoint::abandon(&to.display().to_string());
    }
    written.map(drop)
}

/// Checks that a savepoint can be written to the new directory `to`, and leaves nothing there.
///
/// # Errors
/// When the directory is not writable.
pub fn check_target(to: &Path) -> Result<(), Error> {
    const PROBE: &str = "probe";

    let write: SnapshotFn = Box::new(|writer| {
        writer.list(PROBE, PROBE, Vec::new());
        Ok(())
    });
    CheckpointStorage::savepoint(to)?.write_state(0, PROBE, vec![(PROBE.to_owned(), write)])?;
    savepoint::abandon_state(&to.display().to_string(), PROBE);
    Ok(())
}
