//! Prepares a checkpoint to be restored by a new version of the job.
//!
//! If the new version no longer has a sink, it cannot commit that sink's pending committables. Invariant: the
//! committables of a durable checkpoint are committed before its manifest records that there is nothing to
//! commit, so a crash in between loses nothing.

use std::path::Path;

use super::check_compatible;
use crate::api::sink::COMMITTABLES;
use crate::base::error::Error;
use crate::base::ids::CheckpointId;
use crate::checkpoint::inherit::StateCompatibility;
use crate::checkpoint::storage::CheckpointStorage;
use crate::graph::JobGraph;
use crate::processing::pacing::stored::IN_FLIGHT_UID;
use crate::snapshot::manifest::Manifest;
use crate::snapshot::state::items;

/// Checks that a new version of a job can restore a checkpoint in `directory` after [`commit_checkpoint`].
/// `allow` permits non-restored state.
///
/// # Errors
/// When the checkpoint is missing or incompatible.
pub fn check_next_version(
    graph: &JobGraph,
    directory: &Path,
    lineage: &str,
    checkpoint: CheckpointId,
    allow: bool,
) -> Result<(), Error> {
    let manifest = without_committables(directory, lineage, checkpoint)?;
    let location = directory.join(lineage).join(format!("chk-{checkpoint}"));
    check_compatible(graph, &manifest, location.display().to_string(), allow)
}

/// Reports which state a new version of a job would restore or lose from a checkpoint in `directory`.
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

/// The manifest as it will be after the upgrade's aligned checkpoint and [`commit_checkpoint`].
fn without_committables(
    directory: &Path,
    lineage: &str,
    checkpoint: CheckpointId,
) -> Result<Manifest, Error> {
    let mut manifest = CheckpointStorage::directory(directory, lineage)?.manifest(checkpoint)?;
    manifest.states.retain(|state| state.name != COMMITTABLES.0 && state.uid != IN_FLIGHT_UID);
    Ok(manifest)
}

/// Commits a checkpoint's pending output, and removes the committables from its manifest. `checkpoint`
/// must be the one that the job would restart from. The call is idempotent.
///
/// # Errors
/// When the checkpoint cannot be read, a commit fails, or the manifest cannot be written.
pub fn commit_checkpoint(
    graph: &JobGraph,
    storage: &CheckpointStorage,
    checkpoint: CheckpointId,
) -> Result<(), Error> {
    let restored = storage.read_for_graph(graph, checkpoint, |entry| entry.name == COMMITTABLES.0)?;
    if restored.segments.is_empty() {
        return Ok(());
    }

    for vertex in &graph.vertices {
        for (uid, committer) in &vertex.committers {
            let committables = items(&restored.segments, uid, COMMITTABLES.0);
            committer.commit(&committables).map_err(|source| Error::Task {
                operator: vertex.name.clone(),
                subtask: 0,
                attempt: 0,
                source,
            })?;
        }
    }

    let mut manifest = restored.manifest;
    manifest.states.retain(|state| state.name != COMMITTABLES.0);
    storage.write_manifest(&manifest).map(drop)
}
