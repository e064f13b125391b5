//! A FIFO queue of splits that any reader may take. Splits that readers held before a restore are assigned
//! first.

use std::collections::VecDeque;

use streamkeeper_dataflow::api::source::{Assignment, Split, SplitEnumerator};
use streamkeeper_dataflow::{OperatorError, OperatorResult};

pub(crate) struct SplitQueue(pub(crate) VecDeque<Split>);

impl SplitQueue {
    /// Restores the queue from its snapshot.
    pub(crate) fn restore(bytes: &[u8]) -> OperatorResult<Self> {
        let splits = serde_json::from_slice(bytes);
        splits.map(Self).map_err(|e| {
            OperatorError::fatal(format!("cannot deserialize this source's splits in the checkpoint: {e}"))
        })
    }
}

impl SplitEnumerator for SplitQueue {
    fn next_split(&mut self, _subtask: usize) -> Assignment {
        self.0.pop_front().map_or(Assignment::NoMoreSplits, Assignment::Split)
    }

    fn add_splits_back(&mut self, splits: Vec<Split>) {
        for split in splits.into_iter().rev() {
            self.0.push_front(split);
        }
    }

    fn snapshot(&self) -> OperatorResult<Vec<u8>> {
        serde_json::to_vec(&self.0)
            .map_err(|e| OperatorError::fatal(format!("cannot serialize the splits: {e}")))
    }
}
