//! The completion marker of a checkpoint: a copy of the job's [`CheckpointPointer`] in the checkpoint
//! storage, which survives the loss of ZooKeeper's data.
//!
//! Invariant: a marker is written after ZooKeeper has accepted the pointer, and before sinks commit. ZooKeeper
//! fences a deposed leader, so such a leader can only mark a checkpoint that its successor also regards as complete.

use serde::{Deserialize, Serialize};
use streamkeeper_coordination::jobs::{CheckpointPointer, JobSpec};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::checkpoint::listing::ChainListing;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;

/// The content of the file `chk-N/_completed`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct CompletionMarker {
    /// Identifies the submission, because a later job may reuse the id and the checkpoint chain.
    submitted_ms: u64,
    /// Identifies the version of the job that took the checkpoint.
    statements_hash: u64,
    /// The highest attempt number of the job's tasks.
    pub(super) attempt: u32,
    pub(super) retained: Vec<CheckpointId>,
    pub(super) kept: Vec<CheckpointId>,
}

impl CompletionMarker {
    pub(super) fn new(spec: &JobSpec, attempt: u32, pointer: &CheckpointPointer) -> Self {
        Self {
            submitted_ms: spec.submitted_ms,
            statements_hash: statements_hash(spec),
            attempt,
            retained: pointer.retained.clone(),
            kept: pointer.kept.clone(),
        }
    }

    /// Reads a submission's newest marker, if its checkpoint is newer than `latest`.
    ///
    /// # Errors
    /// If the marker is unreadable. An older checkpoint must not be restored in its place.
    pub(super) fn read_if_newer(
        latest: Option<CheckpointId>,
        submitted_ms: u64,
        storage: &CheckpointStorage,
        listing: &ChainListing,
    ) -> Result<Option<Self>, String> {
        for checkpoint in listing.marked.iter().copied().rev().take_while(|id| Some(*id) > latest) {
            let content = storage.read_marker(checkpoint).map_err(|error| error.to_string())?;
            let marker: Self = serde_json::from_slice(&content.unwrap_or_default()).map_err(|error| {
                let path = storage.path_of(checkpoint);
                format!(
                    "the completion marker of {path} is corrupt ({error}); cancel the job, and resubmit it with \
                     --from-savepoint {path}"
                )
            })?;
            if marker.submitted_ms == submitted_ms {
                return Ok(Some(marker));
            }
        }
        Ok(None)
    }

    /// The checkpoint that this marker belongs to.
    pub(super) fn checkpoint(&self) -> CheckpointId {
        self.retained.last().copied().unwrap_or(0)
    }

    /// Whether this version of the job took the checkpoint.
    pub(super) fn is_of_version(&self, spec: &JobSpec) -> bool {
        self.statements_hash == statements_hash(spec)
    }

    /// Writes the marker.
    ///
    /// # Errors
    /// If the storage fails. The checkpoint's output must not be committed then.
    pub(super) fn write(&self, storage: &CheckpointStorage) -> Result<(), String> {
        let content = serde_json::to_vec(self).map_err(|error| error.to_string())?;
        storage.write_marker(self.checkpoint(), content).map_err(|error| {
            format!("{error}; sinks commit nothing until a completion marker can be written")
        })
    }
}

fn statements_hash(spec: &JobSpec) -> u64 {
    xxhash_rust::xxh3::xxh3_64(spec.statements.join("\0").as_bytes())
}
