//! Prepares a checkpoint to be restored by a new version of the job.
//!
//! If the new version no longer has a sink, it cannot commit that sink's pending committables. Invariant: the
//! committables of a durable checkpoint are committed before its manifest records that there is nothing to
//! commit, so a crash in between loses nothing.

use std::path::Path;

use super::check_fits;
use super::master::items;
use crate::checkpoint::inherit::StateCompatibility;
use crate::checkpoint::manifest::Manifest;
use crate::checkpoint::storage::CheckpointStorage;
use crate::element::CheckpointId;
use crate::error::Error;
use crate::graph::JobGraph;
use crate::sink::COMMITTABLES;

/// Whether another version of a job can go on from a checkpoint in `directory`, once that holds nothing back ([`commit_checkpoint`]); other state
/// that no operator takes is fine when `allow`ed.
///
/// # Errors
/// When there is no such checkpoint, or why it does not fit.
pub fn check_next_version(
    graph: &JobGraph,
    directory: &Path,
    lineage: &str,
    checkpoint: CheckpointId,
    allow: bool,
) -> Result<(), Error> {
    let manifest = without_committables(directory, lineage, checkpoint)?;
    let location = directory.join(lineage).join(format!("chk-{checkpoint}"));
    check_fits(graph, &manifest, location.display().to_string(), allow)
}

/// What would become of the state of a checkpoint in `directory` if another version of its job went on from it.
///
/// # Errors
/// When there is no such checkpoint.
pub fn fit_next_version(
    graph: &JobGraph,
    directory: &Path,
    lineage: &str,
    checkpoint: CheckpointId,
) -> Result<StateCompatibility, Error> {
    Ok(StateCompatibility::of(graph, &without_committables(directory, lineage, checkpoint)?))
}

/// A checkpoint as it is once what it holds back is committed.
fn without_committables(
    directory: &Path,
    lineage: &str,
    checkpoint: CheckpointId,
) -> Result<Manifest, Error> {
    let mut manifest = CheckpointStorage::directory(directory, lineage)?.manifest(checkpoint)?;
    manifest.states.retain(|state| state.name != COMMITTABLES.0);
    Ok(manifest)
}

/// Commits what a checkpoint holds of the job that took it, and lets it hold nothing back any more. The checkpoint has to be the one that the
/// job would go back to. Doing it again does no harm.
///
/// # Errors
/// When something cannot be read, committed or written.
pub fn commit_checkpoint(
    graph: &JobGraph,
    storage: &CheckpointStorage,
    checkpoint: CheckpointId,
) -> Result<(), Error> {
    let held = storage.read_for(graph, checkpoint, |entry| entry.name == COMMITTABLES.0)?;
    if held.segments.is_empty() {
        return Ok(());
    }
    for vertex in &graph.vertices {
        for (uid, committer) in &vertex.committers {
            let committables = items(&held.segments, uid, COMMITTABLES.0);
            committer.commit(&committables).map_err(|source| Error::Task {
                operator: vertex.name.clone(),
                subtask: 0,
                attempt: 0,
                source,
            })?;
        }
    }
    let mut manifest = held.manifest;
    manifest.states.retain(|state| state.name != COMMITTABLES.0);
    storage.write_manifest(&manifest).map(drop)
}
