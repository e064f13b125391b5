//! Continues from the checkpoints of a cluster whose ZooKeeper data is gone, as it is after each run of an
//! embedded one. A directory can also hold the lineage of a run without a cluster.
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

use crate::lineage_owner::LineageOwner;
use crate::planner::JobCheckpointLocation;

fn directory_error(directory: &Path) -> impl Fn(io::Error) -> Error {
    move |reason| Error::CheckpointDirectory { location: directory.display().to_string(), reason }
}

/// The names of the lineages in a local checkpoint directory.
///
/// # Errors
/// If the directory cannot be read.
pub fn lineages(directory: &Path) -> Result<Vec<String>, Error> {
    let mut lineages = Vec::new();
    for entry in std::fs::read_dir(directory).map_err(directory_error(directory))? {
        let entry = entry.map_err(directory_error(directory))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        // The undo logs that belong to no lineage have these prefixes.
        if entry.path().is_dir() && !name.starts_with(['.', '_']) {
            lineages.push(name);
        }
    }
    Ok(lineages)
}

/// The checkpoint from which the last job of a local checkpoint directory would have resumed.
///
/// # Errors
/// If a lineage cannot be read. An older one must not be restored in its place.
pub fn latest_checkpoint(directory: &Path) -> Result<Option<CheckpointLocation>, Error> {
    let mut candidates = Vec::new();
    for lineage in lineages(directory)? {
        let Some(checkpoint) = resume_checkpoint(directory, &lineage)? else { continue };
        let location = JobCheckpointLocation { directory: directory.to_owned(), lineage };
        let owner = LineageOwner::read(&location).map_err(directory_error(directory))?;
        // An imported checkpoint keeps its id, and its new lineage has the undo log of the later writes.
        candidates.push((checkpoint, owner.map(|owner| owner.submitted_ms), location.lineage));
    }
    let latest = candidates.into_iter().max();
    Ok(latest.map(|(checkpoint, _, lineage)| CheckpointLocation {
        directory: directory.to_owned(),
        lineage,
        checkpoint,
    }))
}

/// A lineage's latest completed checkpoint, or else the one that it has imported.
fn resume_checkpoint(directory: &Path, lineage: &str) -> Result<Option<CheckpointId>, Error> {
    let storage = CheckpointStorage::directory(directory, lineage)?;
    let location = directory.join(lineage).display().to_string();
    if let Some(pointer) = storage.load().map_err(|reason| Error::CheckpointRead { location, reason })? {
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
pub(super) fn take_over(graph: &JobGraph, path: &Path) -> Result<(), Error> {
    let CheckpointLocation { directory, lineage, checkpoint } = locate(path)?;
    let storage = CheckpointStorage::directory(&directory, &lineage)?;
    commit_pending_output(graph, &storage, checkpoint)?;
    abort_pending_output(graph, &lineage)?;

    let location = JobCheckpointLocation { directory, lineage };
    let end = || {
        let Some(owner) = LineageOwner::read(&location)? else { return Ok(()) };
        // A later manifest has no marker, so nothing was committed for it. It would pass for the lineage's latest.
        for incomplete in storage.list().map_err(io::Error::other)?.manifests.range(checkpoint + 1..) {
            std::fs::remove_file(Path::new(&storage.path_of(*incomplete)).join(MANIFEST_FILE))?;
        }
        owner.mark_ended(&location)
    };
    end().map_err(directory_error(&location.directory))
}
