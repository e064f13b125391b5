//! User requests to a running job: a checkpoint, a savepoint, or a stop with a savepoint.

use std::path::PathBuf;

use crate::base::error::TriggerError;
use crate::base::ids::CheckpointId;
use crate::data::element::BarrierKind;

/// The kind of checkpoint that is requested.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Trigger {
    /// An immediate checkpoint.
    Checkpoint,
    /// A checkpoint after which all tasks pause, so that a new master can reassign their key groups or
    /// workers. If that master changes nothing, the tasks resume.
    Rescale,
    /// A savepoint in this new directory. It commits nothing: its pending output is committed by the job's
    /// next checkpoint, and by a job that restores it.
    Savepoint(PathBuf),
    /// Stop with savepoint: sources stop reading, all output is committed, and the job finishes.
    Stop {
        /// The savepoint's directory, which must be new.
        savepoint: PathBuf,
        /// Whether to emit the maximum watermark first, so that operators emit all pending results. A job
        /// that resumes from such a savepoint treats further records as late.
        drain: bool,
    },
}

impl Trigger {
    pub(super) fn kind(&self) -> BarrierKind {
        match self {
            Self::Checkpoint => BarrierKind::Checkpoint,
            Self::Rescale => BarrierKind::Rescale,
            Self::Savepoint(_) => BarrierKind::Savepoint,
            Self::Stop { drain, .. } => BarrierKind::Stop { drain: *drain },
        }
    }

    /// The savepoint's directory.
    pub fn savepoint(&self) -> Option<&PathBuf> {
        match self {
            Self::Checkpoint | Self::Rescale => None,
            Self::Savepoint(directory) | Self::Stop { savepoint: directory, .. } => Some(directory),
        }
    }
}

/// Delivers the outcome of a request exactly once: the id of the completed checkpoint, or the reason for the
/// failure. For a stop, the id is delivered after the job has ended. Dropping an unsent reply reports that
/// the job has ended.
pub struct Reply(Option<ReplyCallback>);

type ReplyCallback = Box<dyn FnOnce(Result<CheckpointId, TriggerError>) + Send>;

impl Reply {
    /// Creates a reply that passes the outcome to a callback.
    pub fn new(callback: impl FnOnce(Result<CheckpointId, TriggerError>) + Send + 'static) -> Self {
        Self(Some(Box::new(callback)))
    }

    pub(super) fn send(mut self, outcome: Result<CheckpointId, TriggerError>) {
        if let Some(callback) = self.0.take() {
            callback(outcome);
        }
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        if let Some(callback) = self.0.take() {
            callback(Err(
                "the job has ended, or its master was replaced in the meantime; check the job's status"
                    .into(),
            ));
        }
    }
}
