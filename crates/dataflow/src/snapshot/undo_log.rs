//! The interface of an undo log: durable records with which an operator reverts its external effects to the
//! restored checkpoint. [`checkpoint::undo_log`](crate::checkpoint::undo_log) stores them.

use std::fmt::Debug;
use std::ops::Range;
use std::sync::Arc;

use arrow::array::RecordBatch;

use crate::base::error::OperatorResult;
use crate::base::ids::CheckpointId;
use crate::base::time::{Clock, Timestamp};

/// The number of a record among those that an operator's subtasks in one process have staged, from 1.
pub type LogPosition = u64;

/// Identifies the part of an undo log that one subtask reads and writes.
#[derive(Clone)]
pub struct UndoLogScope {
    /// The operator's uid.
    pub uid: String,
    /// Identifies the external object that the operator changes, and the rows that it writes there. A start without
    /// a checkpoint reads the records of all earlier runs with this target. Only its hash is stored.
    pub target: String,
    pub key_groups: Range<u16>,
    pub max_parallelism: u16,
    /// Times the pauses between appends.
    pub clock: Arc<dyn Clock>,
}

/// The undo logs of a deployment's operators.
pub trait UndoLogStore: Debug + Send + Sync {
    /// Opens a subtask's log.
    ///
    /// # Errors
    /// When the restored checkpoint cannot be read.
    fn open(&self, scope: UndoLogScope) -> OperatorResult<Box<dyn UndoLog>>;
}

/// The undo log of one subtask. The subtasks of an operator in one process share their appends.
pub trait UndoLog {
    /// Visits the records that earlier attempts appended after the restored checkpoint, newest first. A record
    /// is an encoded batch, and can also cover the key groups of other subtasks.
    ///
    /// # Errors
    /// When a record is unreadable or corrupt, and the errors of `visit`.
    fn read_backwards(&self, visit: &mut dyn FnMut(&[u8]) -> OperatorResult<()>) -> OperatorResult<()>;

    /// Adds inverse changes, newest first, to the next append of any subtask. `waiting_rows` changes wait for them.
    fn stage(&mut self, inverses: RecordBatch, waiting_rows: usize) -> LogPosition;

    /// How long a caller should wait before [`Self::sync`], to limit the rate of appends. It may be negative.
    fn pause_left_ms(&self) -> Timestamp;

    /// Blocks until the record at `position` is durable, and returns the position of the last durable one. An outage
    /// of the storage thus causes backpressure.
    ///
    /// # Errors
    /// When the task is cancelled, or the outage outlasts the retries.
    fn sync(&mut self, position: LogPosition) -> OperatorResult<LogPosition>;

    /// Marks a barrier. A restore of `checkpoint` reads only the records that follow.
    fn on_barrier(&mut self, checkpoint: CheckpointId);

    /// Drops the records that only a start without a checkpoint would read.
    fn on_checkpoint_complete(&mut self);
}
