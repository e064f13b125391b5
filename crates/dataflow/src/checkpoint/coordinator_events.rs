//! The inputs and outputs of the checkpoint coordinator.

use std::sync::Arc;

use crate::base::error::TriggerError;
use crate::base::ids::{CheckpointId, Subtask};
use crate::checkpoint::requests::{Request, RequestId};
use crate::data::element::Barrier;
use crate::data::live_config::ConfigSnapshot;

/// An input of the checkpoint coordinator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// Time has passed.
    Tick,
    /// A task has acknowledged the checkpoint.
    Acknowledged(CheckpointId, Subtask),
    /// The checkpoint's state and manifest are durable, and the pointer to the latest checkpoint names it.
    Written(CheckpointId),
    /// The checkpoint's state, manifest or latest-checkpoint pointer could not be written.
    WriteFailed(CheckpointId, String),
    /// A task failed; its region will restart.
    Suspended,
    /// All regions run again.
    Resumed,
    /// A task is making progress restoring large state. It forwards no barrier until the restore is complete.
    Restoring,
    /// A new master has adopted all running regions. If checkpointing is enabled, a checkpoint is due at
    /// once.
    Adopted,
    /// Every task has finished.
    AllFinished,
    /// The configuration has changed.
    Reconfigured(Arc<ConfigSnapshot>),
    /// A user asks for a checkpoint.
    Requested(Request),
}

/// An action that the checkpoint coordinator requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Snapshot the enumerators, then send the barrier to all sources.
    Trigger(Barrier),
    /// Persist the checkpoint, which all tasks have acknowledged.
    Write(CheckpointId),
    /// Notify all tasks that the checkpoint is complete.
    Completed(Barrier),
    /// Discard the acknowledged state of the checkpoint.
    Aborted(CheckpointId, String),
    /// Too many consecutive checkpoints failed: restart all tasks, if the restart strategy allows it. Nothing
    /// is triggered until then.
    TooManyFailed(String),
    /// Respond to a request with the completed checkpoint or the reason for the failure. Tasks are notified
    /// first, because the requester may then shut down this coordinator.
    Answered(RequestId, Result<CheckpointId, TriggerError>),
}
