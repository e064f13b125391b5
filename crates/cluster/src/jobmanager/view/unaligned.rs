//! A job's settings for unaligned checkpoints, and the in-flight rows of its latest checkpoints. Performs no I/O.
//!
//! Invariant: only the latest [`MAX_CHECKPOINTS`] unaligned checkpoints are recorded.

use std::collections::BTreeMap;
use std::time::Duration;

use streamkeeper_dataflow::base::ids::{CheckpointId, Subtask};

use super::checkpoint_stats::MAX_CHECKPOINTS;

/// The leader's statistics of a job's unaligned checkpoints.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct UnalignedCheckpoints {
    /// How long a barrier waits before it overtakes queued rows. `None` if it never does.
    pub(crate) aligned_timeout: Option<Duration>,
    /// The bytes of in-flight rows that each subtask has stored.
    persisted: BTreeMap<CheckpointId, BTreeMap<Subtask, u64>>,
}

impl UnalignedCheckpoints {
    /// Records the in-flight bytes that `subtasks` have acknowledged together, and divides them evenly.
    pub(crate) fn record(&mut self, checkpoint: CheckpointId, subtasks: &[Subtask], bytes: u64) {
        let share = bytes.div_ceil(subtasks.len().max(1) as u64);
        self.persisted
            .entry(checkpoint)
            .or_default()
            .extend(subtasks.iter().map(|subtask| (*subtask, share)));
        if self.persisted.len() > MAX_CHECKPOINTS {
            self.persisted.pop_first();
        }
    }

    /// The bytes of in-flight rows that the selected subtasks have stored in a checkpoint.
    pub(crate) fn persisted_bytes(
        &self,
        checkpoint: CheckpointId,
        is_selected: impl Fn(Subtask) -> bool,
    ) -> u64 {
        let subtasks = self.persisted.get(&checkpoint).into_iter().flatten();
        subtasks.filter(|(subtask, _)| is_selected(**subtask)).map(|(_, bytes)| bytes).sum()
    }
}
