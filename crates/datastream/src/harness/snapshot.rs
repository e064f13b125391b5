//! State snapshots of a test harness.

use std::sync::Arc;

use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::data::live_config::ConfigSnapshot;
use streamkeeper_dataflow::snapshot::state::StateSegment;

/// A snapshot of the operators' state in one or more subtasks.
#[derive(Debug, Clone, Default)]
pub struct HarnessSnapshot {
    pub(super) checkpoint: CheckpointId,
    /// The live configuration that is active after the snapshot.
    pub(super) config: Arc<ConfigSnapshot>,
    pub(super) segments: Vec<StateSegment>,
}

impl HarnessSnapshot {
    /// Merges the snapshots of several subtasks, to test rescaling.
    pub fn merge(snapshots: impl IntoIterator<Item = Self>) -> Self {
        let mut merged = Self::default();
        for snapshot in snapshots {
            merged.checkpoint = merged.checkpoint.max(snapshot.checkpoint);
            if let Some(newer) = merged.config.advance(&snapshot.config) {
                merged.config = Arc::new(newer);
            }
            merged.segments.extend(snapshot.segments);
        }
        merged
    }

    /// Returns whether the snapshot contains no state.
    pub fn is_empty(&self) -> bool {
        self.segments.iter().all(|segment| segment.frames.is_empty())
    }

    /// Returns the size of the state in a checkpoint, in bytes.
    pub fn num_bytes(&self) -> usize {
        self.segments.iter().flat_map(|segment| &segment.frames).map(|(_, bytes)| bytes.len()).sum()
    }

    pub(super) fn operator_segments(&self, uid: &str) -> Vec<StateSegment> {
        self.segments.iter().filter(|segment| segment.uid == uid).cloned().collect()
    }
}
