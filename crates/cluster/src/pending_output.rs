//! Commits a checkpoint's pending output before another version of the job restores it.
//!
//! Only the current version knows a sink that the next one has removed, and only the next one may have valid
//! credentials. Each sink is committed by whichever version succeeds.

use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::job::{commit_checkpoint, commit_pending_output, has_pending_output};

/// The version that tries first. A broken one could take minutes to time out.
#[derive(Clone, Copy)]
pub(crate) enum FirstCommitter {
    Current,
    Next,
}

/// Commits the pending output of `checkpoint`, and removes it from the manifest. Idempotent.
///
/// # Errors
/// If neither version can commit a sink's output.
pub(crate) fn commit(
    storage: &CheckpointStorage,
    checkpoint: CheckpointId,
    next: &JobGraph,
    plan_current: &dyn Fn() -> Result<JobGraph, String>,
    first: FirstCommitter,
) -> Result<(), String> {
    let is_pending = || {
        let manifest = storage.manifest(checkpoint).map_err(|error| error.to_string())?;
        Ok::<_, String>(has_pending_output(&manifest))
    };
    let by_next = || commit_pending_output(next, storage, checkpoint).map_err(|error| error.to_string());
    let by_current =
        || commit_checkpoint(&plan_current()?, storage, checkpoint).map_err(|error| error.to_string());
    let attempts: [&dyn Fn() -> Result<(), String>; 2] = match first {
        FirstCommitter::Current => [&by_current, &by_next],
        FirstCommitter::Next => [&by_next, &by_current],
    };

    let mut first_error = None;
    for attempt in attempts {
        if is_pending()? {
            first_error = first_error.or(attempt().err());
        }
    }
    match first_error {
        Some(error) if is_pending()? => {
            Err(format!("cannot commit the output of checkpoint {checkpoint}: {error}"))
        }
        _ => Ok(()),
    }
}
