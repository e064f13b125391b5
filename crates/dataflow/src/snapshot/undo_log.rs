//! The interface of an undo log: durable records with which an operator reverts its external effects to the
//! restored checkpoint. [`checkpoint::undo_log`](crate::checkpoint::undo_log) stores them.

use std::fmt::Debug;
use std::ops::Range;

use crate::base::error::OperatorResult;
use crate::base::ids::CheckpointId;

/// Identifies the part of an undo log that one subtask reads and writes.
#[derive(Debug, Clone)]
pub struct UndoLogScope {
    /// The operator's uid.
    pub uid: String,
    /// Identifies the external object that the operator changes, and the rows that it writes there. A start without
    /// a checkpoint reads the records of all earlier runs with this target. Only its hash is stored.
    pub target: String,
    pub key_groups: Range<u16>,
    pub max_parallelism: u16,
}

/// The undo logs of a deployment's operators.
pub trait UndoLogStore: Debug + Send + Sync {
    /// Opens a subtask's log.
    ///
    /// # Errors
    /// When the restored checkpoint cannot be read.
    fn open(&self, scope: UndoLogScope) -> OperatorResult<Box<dyn UndoLog>>;
}

/// The undo log of one subtask.
pub trait UndoLog {
    /// Visits the records that earlier attempts appended after the restored checkpoint, newest first. After a
    /// rescale, a record can also cover the key groups of other subtasks.
    ///
    /// # Errors
    /// When a record is unreadable or corrupt, and the errors of `visit`.
    fn read_backwards(&self, visit: &mut dyn FnMut(&[u8]) -> OperatorResult<()>) -> OperatorResult<()>;

    /// Appends a record, and blocks until it is durable. An outage of the storage thus causes backpressure.
    ///
    /// # Errors
    /// When the task is cancelled, or the outage outlasts the retries.
    fn append(&mut self, record: &[u8]) -> OperatorResult<()>;

    /// Marks a barrier. A restore of `checkpoint` reads only the records that follow.
    fn on_barrier(&mut self, checkpoint: CheckpointId);

    /// Drops the records that only a start without a checkpoint would read.
    fn on_checkpoint_complete(&mut self);
}
