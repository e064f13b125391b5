//! Tracks asynchronous operations, such as savepoints and savepoint disposal, so that clients can poll their
//! result. Performs no I/O.
//!
//! Invariant: an operation is retained while it runs, and afterwards while it is among the latest
//! [`MAX_OPERATIONS`]. Only the leader that accepted it knows it.

use std::collections::VecDeque;

use streamkeeper_cluster_common::journal::{JournalEntry, Kind};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::job::trigger::Trigger;

/// Maximum number of operations that are retained.
pub(crate) const MAX_OPERATIONS: usize = 256;

/// The kind of an asynchronous operation, and the job that it targets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum OperationKind {
    /// A checkpoint, a savepoint, or a stop with savepoint.
    Trigger(JobId, Trigger),
    /// The removal of a savepoint.
    Disposal,
}

impl OperationKind {
    /// The journal entry for a failure of this operation.
    pub(crate) fn failure_entry(&self, reason: &str) -> JournalEntry {
        let failed = JournalEntry::new(Kind::OperationFailed).actor("leader").reason(reason);
        match self {
            Self::Disposal => failed.subject("savepoint disposal"),
            Self::Trigger(job, trigger) => {
                let what = match trigger {
                    Trigger::Checkpoint => "checkpoint".into(),
                    Trigger::Rescale => "rescale".into(),
                    Trigger::Savepoint(path) => format!("savepoint {}", path.display()),
                    Trigger::Stop { savepoint, .. } => format!("stop with savepoint {}", savepoint.display()),
                };
                failed.job(job).subject(what)
            }
        }
    }
}

/// An asynchronous operation, with its result once it has finished.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Operation {
    /// The operation's id, as 32 hexadecimal digits.
    pub id: String,
    /// The requested operation.
    pub asked: OperationKind,
    /// The checkpoint id (0 if there is none) or the failure cause; `None` while the operation is running.
    pub outcome: Option<Result<CheckpointId, String>>,
}

/// All tracked operations, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Operations(VecDeque<Operation>);

impl Operations {
    /// Registers an operation. Returns `false` if the id is in use, or too many operations are running.
    pub(crate) fn begin(&mut self, id: &str, asked: OperationKind) -> bool {
        if self.get(id).is_some() {
            return false;
        }
        if self.0.len() >= MAX_OPERATIONS {
            let Some(oldest) = self.0.iter().position(|operation| operation.outcome.is_some()) else {
                return false;
            };
            self.0.remove(oldest);
        }
        self.0.push_back(Operation { id: id.to_owned(), asked, outcome: None });
        true
    }

    /// Replaces the request of a running operation.
    pub(crate) fn update(&mut self, id: &str, asked: OperationKind) {
        if let Some(operation) = self.0.iter_mut().find(|operation| operation.id == id) {
            operation.asked = asked;
        }
    }

    /// Records an operation's outcome, unless it already has one.
    pub(crate) fn end(&mut self, id: &str, outcome: Result<CheckpointId, String>) {
        if let Some(operation) = self.0.iter_mut().find(|operation| operation.id == id) {
            operation.outcome.get_or_insert(outcome);
        }
    }

    pub(crate) fn get(&self, id: &str) -> Option<&Operation> {
        self.0.iter().find(|operation| operation.id == id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_finished_operation_is_evicted_at_capacity() {
        let mut operations = Operations::default();
        assert!((0..MAX_OPERATIONS).all(|id| operations.begin(&id.to_string(), OperationKind::Disposal)));
        assert!(
            !operations.begin("one more", OperationKind::Disposal),
            "running operations should not be evicted"
        );
        assert!(!operations.begin("7", OperationKind::Disposal), "a duplicate id should be rejected");
        operations.end("7", Ok(3));
        operations.end("7", Err("later".into()));
        assert_eq!(operations.get("7").and_then(|operation| operation.outcome.clone()), Some(Ok(3)));
        assert!(operations.begin("one more", OperationKind::Disposal));
        assert_eq!((operations.get("7"), operations.get("one more").is_some()), (None, true));
    }
}
