//! Continues from the checkpoints of a cluster whose ZooKeeper data is gone, as it is after each run of an
//! embedded one. A directory can also hold the checkpoint chain of a run without a cluster.
//!
//! Invariant: the caller has exclusive use of the checkpoint directory, so all jobs that have written it are dead.

use std::io;
use std::path::Path;

use streamkeeper_dataflow::Error;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::checkpoint::location::{CheckpointLocation, locate};
use streamkeeper_dataflow::checkpoint::storage::{CheckpointStorage, CheckpointStore, MANIFEST_FILE};
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::job::{abort_pending_output, commit_pending_output};

use crate::chain_owner::ChainOwner;
use crate::checkpoint_location::JobCheckpointLocation;

fn directory_error(directory: &Path) -> impl Fn(io::Error) -> Error {
    move |reason| Error::CheckpointDirectory { location: directory.display().to_string(), reason }
}

/// The names of the chains in a local checkpoint directory.
///
/// # Errors
/// If the directory cannot be read.
pub fn chain_ids(directory: &Path) -> Result<Vec<String>, Error> {
    let mut chain_ids = Vec::new();
    for entry in std::fs::read_dir(directory).map_err(directory_error(directory))? {
        let entry = entry.map_err(directory_error(directory))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        // The undo logs that belong to no chain have these prefixes.
        if entry.path().is_dir() && !name.starts_with(['.', '_']) {
            chain_ids.push(name);
        }
    }
    Ok(chain_ids)
}

/// The checkpoint from which the last job of a local checkpoint directory would have resumed.
///
/// # Errors
/// If a chain cannot be read. An older one must not be restored in its place.
pub fn latest_checkpoint(directory: &Path) -> Result<Option<CheckpointLocation>, Error> {
    let mut candidates = Vec::new();
    for chain_id in chain_ids(directory)? {
        let Some(checkpoint) = resume_checkpoint(directory, &chain_id)? else { continue };
        let location = JobCheckpointLocation { directory: directory.to_owned(), chain_id };
        let owner = ChainOwner::read(&location).map_err(directory_error(directory))?;
        // An imported checkpoint keeps its id, and its new chain has the undo log of the later writes.
        candidates.push((checkpoint, owner.map(|owner| owner.submitted_ms), location.chain_id));
    }
    let latest = candidates.into_iter().max();
    Ok(latest.map(|(checkpoint, _, chain_id)| CheckpointLocation {
        directory: directory.to_owned(),
        chain_id,
        checkpoint,
    }))
}

/// A chain's latest completed checkpoint, or else the one that it has imported.
fn resume_checkpoint(directory: &Path, chain_id: &str) -> Result<Option<CheckpointId>, Error> {
    let storage = CheckpointStorage::directory(directory, chain_id)?;
    let location = directory.join(chain_id).display().to_string();
    if let Some(pointer) =
        storage.load().map_err(|reason| Error::CheckpointRead { location, reason: reason.into() })?
    {
        return Ok(pointer.retained.last().copied());
    }

    let listing = storage.list()?;
    match (listing.marked.last(), listing.manifests.first()) {
        (Some(marked), _) => Ok(Some(*marked)),
        (None, Some(first)) => Ok(storage.manifest(*first)?.origin.map(|_| *first)),
        (None, None) => Ok(None),
    }
}

/// Ends the job that took the checkpoint at `path`, as its own cluster would have: commits the checkpoint's
/// output with the sinks of `graph`, and aborts what the job has written since. Idempotent.
pub(crate) fn end_job(graph: &JobGraph, path: &Path) -> Result<(), Error> {
    let CheckpointLocation { directory, chain_id, checkpoint } = locate(path)?;
    let storage = CheckpointStorage::directory(&directory, &chain_id)?;
    commit_pending_output(graph, &storage, checkpoint)?;
    abort_pending_output(graph, &chain_id)?;

    let location = JobCheckpointLocation { directory, chain_id };
    let end = || {
        let Some(owner) = ChainOwner::read(&location)? else { return Ok(()) };
        // A later manifest has no marker, so nothing was committed for it. It would pass for the chain's
        // latest.
        for incomplete in storage.list().map_err(io::Error::other)?.manifests.range(checkpoint + 1..) {
            std::fs::remove_file(Path::new(&storage.path_of(*incomplete)).join(MANIFEST_FILE))?;
        }
        owner.mark_ended(&location)
    };
    end().map_err(directory_error(&location.directory))
}
