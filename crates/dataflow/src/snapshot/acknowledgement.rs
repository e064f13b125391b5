//! The contents of a worker's acknowledgement of a checkpoint, which the master combines into a manifest.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::entry::StateEntry;
use super::sink_progress::ProgressByGeneration;
use crate::base::ids::VertexId;

/// The state that one or more processes have written for a checkpoint.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct WrittenState {
    /// The locations of the state.
    pub entries: Vec<StateEntry>,
    /// The objects that the checkpoint protects from deletion, although its restore does not read them.
    pub reserved_objects: BTreeSet<String>,
}

impl WrittenState {
    pub(crate) fn merge(&mut self, other: Self) {
        self.entries.extend(other.entries);
        self.reserved_objects.extend(other.reserved_objects);
    }
}

impl From<Vec<StateEntry>> for WrittenState {
    fn from(entries: Vec<StateEntry>) -> Self {
        Self { entries, reserved_objects: BTreeSet::new() }
    }
}

/// What one or more tasks report about their snapshots, apart from the state.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct SnapshotStatus {
    /// The vertex and chain index of each [fence](crate::graph::fence). Fenced tasks need further
    /// checkpoints.
    pub(crate) fences: BTreeSet<(VertexId, usize)>,
    /// Whether a fenced task declines the checkpoint, which may still move the fence.
    pub(crate) is_declined_at_fence: bool,
    /// Whether rows may have become dead letters, so that the state may lack them.
    pub(crate) has_skipped_rows: bool,
    /// The tasks' share of the progress of the job's sinks.
    pub(crate) progress: ProgressByGeneration,
}

impl SnapshotStatus {
    pub(crate) fn merge(&mut self, other: Self) {
        self.fences.extend(other.fences);
        self.is_declined_at_fence |= other.is_declined_at_fence;
        self.has_skipped_rows |= other.has_skipped_rows;
        self.progress.merge(other.progress);
    }
}
