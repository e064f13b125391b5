//! Prepares a checkpoint to be restored by a new version of the job.
//!
//! If the new version no longer has a sink, it cannot commit that sink's pending committables. Invariant: the
//! committables of a durable checkpoint are committed before its manifest records that there is nothing to
//! commit, so a crash in between loses nothing.

use std::collections::BTreeSet;
use std::path::Path;

use super::check_compatible;
use crate::api::sink::COMMITTABLES;
use crate::base::error::Error;
use crate::base::ids::CheckpointId;
use crate::checkpoint::inherit::{StateCompatibility, lost_in_flight_rows, state_mapping};
use crate::checkpoint::location::CheckpointLocation;
use crate::checkpoint::savepoint;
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
    chain_id: &str,
    checkpoint: CheckpointId,
    allow: bool,
) -> Result<(), Error> {
    let manifest = without_committables(directory, chain_id, checkpoint)?;
    let location = directory.join(chain_id).join(format!("chk-{checkpoint}"));
    check_compatible(graph, &manifest, location.display().to_string(), allow)
}

/// Like [`check_next_version`], for the very checkpoint that the new version restores. Its in-flight rows must be
/// compatible too.
///
/// # Errors
/// When the checkpoint is missing or incompatible.
pub fn check_switch(
    graph: &JobGraph,
    storage: &CheckpointStorage,
    checkpoint: CheckpointId,
    allow: bool,
) -> Result<(), Error> {
    let mut manifest = storage.manifest(checkpoint)?;
    manifest.states.retain(|state| state.name != COMMITTABLES.0);
    check_compatible(graph, &manifest, storage.path_of(checkpoint), allow)
}

/// Whether a checkpoint has in-flight rows that `graph` cannot restore.
pub fn loses_in_flight_rows(graph: &JobGraph, manifest: &Manifest) -> bool {
    !lost_in_flight_rows(graph, manifest).is_empty()
}

/// Reports which state a new version of a job would restore or lose from a checkpoint in `directory`.
///
/// # Errors
/// When there is no such checkpoint.
pub fn fit_next_version(
    graph: &JobGraph,
    directory: &Path,
    chain_id: &str,
    checkpoint: CheckpointId,
) -> Result<StateCompatibility, Error> {
    Ok(StateCompatibility::of(graph, &without_committables(directory, chain_id, checkpoint)?))
}

fn without_committables(
    directory: &Path,
    chain_id: &str,
    checkpoint: CheckpointId,
) -> Result<Manifest, Error> {
    Ok(as_switched(CheckpointStorage::directory(directory, chain_id)?.manifest(checkpoint)?))
}

/// A manifest as it will be after an upgrade's aligned checkpoint and [`commit_checkpoint`].
pub fn as_switched(mut manifest: Manifest) -> Manifest {
    manifest.states.retain(|state| state.name != COMMITTABLES.0 && state.uid != IN_FLIGHT_UID);
    manifest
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
    commit_pending_output(graph, storage, checkpoint)?;
    remove_committables(storage, checkpoint, |_| true)
}

/// Commits the pending output of those sinks of a checkpoint that `graph` has, and removes their committables
/// from the manifest. Several versions of a job can thus share the work, each with its own credentials.
///
/// # Errors
/// As [`commit_checkpoint`]. The other sinks are committed even if one fails.
pub fn commit_pending_output(
    graph: &JobGraph,
    storage: &CheckpointStorage,
    checkpoint: CheckpointId,
) -> Result<(), Error> {
    let restored = storage.read_for_graph(graph, checkpoint, |entry| entry.name == COMMITTABLES.0)?;
    let mut committed = BTreeSet::new();
    let mut result = Ok(());
    for vertex in &graph.vertices {
        for (uid, committer) in &vertex.committers {
            let committables = items(&restored.segments, uid, COMMITTABLES.0);
            if !committables.is_empty()
                && let Err(source) = committer.commit_restored(&committables)
            {
                result = Err(Error::Task { operator: vertex.name.clone(), subtask: 0, attempt: 0, source });
                continue;
            }
            committed.insert(uid);
        }
    }

    let mapping = state_mapping(graph, &storage.manifest(checkpoint)?);
    remove_committables(storage, checkpoint, |uid| committed.contains(mapping.get(uid).unwrap_or(uid)))?;
    result
}

/// Aborts all pending output that a dead job with this `chain_id` has left in the sinks of `graph`. The
/// output of its last checkpoint must have been committed.
///
/// # Errors
/// If a sink fails.
pub fn abort_pending_output(graph: &JobGraph, chain_id: &str) -> Result<(), Error> {
    for (vertex, committer) in graph.committers_by_namespace().into_values() {
        let failed = |source| Error::Task { operator: vertex.name.clone(), subtask: 0, attempt: 0, source };
        committer.abort_stale_output(chain_id, None).map_err(failed)?;
    }
    Ok(())
}

/// Whether a checkpoint has output that may not be committed yet.
pub fn has_pending_output(manifest: &Manifest) -> bool {
    manifest.states.iter().any(|state| state.name == COMMITTABLES.0)
}

/// Whether a job has committed the pending output of its savepoint at `path`, as its `later` checkpoint shows. The
/// result is valid only if no task has restarted since the savepoint.
///
/// # Errors
/// When the savepoint or the checkpoint cannot be read.
pub fn is_output_committed(path: &Path, later: &CheckpointLocation) -> Result<bool, Error> {
    let committables = |storage: CheckpointStorage, checkpoint| {
        let segments = storage.read_where(checkpoint, |entry| entry.name == COMMITTABLES.0)?.segments;
        let frames = segments.iter().flat_map(|segment| &segment.frames);
        Ok::<_, Error>(BTreeSet::from_iter(frames.map(|(_, bytes)| bytes.to_vec())))
    };

    let checkpoint = savepoint::read(path)?.checkpoint;
    if later.checkpoint <= checkpoint {
        return Ok(false);
    }
    // A sink lists a committable in each snapshot until it has committed it.
    let pending =
        committables(CheckpointStorage::directory(&later.directory, &later.chain_id)?, later.checkpoint)?;
    Ok(pending.is_disjoint(&committables(savepoint::storage(&path.display().to_string())?, checkpoint)?))
}

/// Removes the committables of the savepoint at `path`, whose output [is committed](is_output_committed).
///
/// # Errors
/// When the savepoint's manifest cannot be read or written.
pub fn remove_committed_output(path: &Path) -> Result<(), Error> {
    remove_committables(
        &savepoint::storage(&path.display().to_string())?,
        savepoint::read(path)?.checkpoint,
        |_| true,
    )
}

/// Whether a checkpoint has pending output that no sink of `graph` would commit.
pub(super) fn loses_pending_output(graph: &JobGraph, manifest: &Manifest) -> bool {
    let mapping = state_mapping(graph, manifest);
    let operators = BTreeSet::from_iter(graph.vertices.iter().flat_map(|vertex| &vertex.operators));
    let is_restored = |uid: &String| mapping.contains_key(uid) || operators.contains(uid);
    manifest.states.iter().any(|state| state.name == COMMITTABLES.0 && !is_restored(&state.uid))
}

pub(super) fn remove_committables(
    storage: &CheckpointStorage,
    checkpoint: CheckpointId,
    is_committed: impl Fn(&String) -> bool,
) -> Result<(), Error> {
    let mut manifest = storage.manifest(checkpoint)?;
    let state_count = manifest.states.len();
    manifest.states.retain(|state| state.name != COMMITTABLES.0 || !is_committed(&state.uid));
    if manifest.states.len() < state_count {
        storage.write_manifest(&manifest)?;
    }
    Ok(())
}
