//! User requests to a running job: a checkpoint, a savepoint, or a stop with a savepoint.

use std::path::PathBuf;

use crate::element::{BarrierKind, CheckpointId};

/// The kind of checkpoint that is requested.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Trigger {
    /// A checkpoint, now.
    Checkpoint,
    /// A checkpoint behind which all tasks stand still: for a master that takes them over and gives them other key groups, or another
    /// worker. One that changes nothing lets them go on.
    Rescale,
    /// A savepoint in this directory, which is to be new. Nothing is committed for it: what it holds back is committed by the job's next
    /// checkpoint, and by a job that is started from it.
    Savepoint(PathBuf),
    /// The job's end with a savepoint in this directory: sources read nothing more, what was written is committed, and the job has finished.
    Stop {
        /// The savepoint's directory, which is to be new.
        savepoint: PathBuf,
        /// Let event time come to its end first, so that operators emit all that they hold back. A job that goes on from such a savepoint
        /// takes what comes later for late.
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
/// failure. For a stop, the id is delivered after the job has ended. Dropping it reports that the job has
/// ended.
pub struct Reply(Option<ReplyCallback>);

type ReplyCallback = Box<dyn FnOnce(Result<CheckpointId, String>) + Send>;

impl Reply {
    /// One that does this.
    pub fn new(tell: impl FnOnce(Result<CheckpointId, String>) + Send + 'static) -> Self {
        Self(Some(Box::new(tell)))
    }

    pub(super) fn tell(mut self, answer: Result<CheckpointId, String>) {
        if let Some(tell) = self.0.take() {
            tell(answer);
        }
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        if let Some(tell) = self.0.take() {
            tell(Err(
                "the job has ended, or its master was replaced in the meantime; check the job's status"
                    .into(),
            ));
        }
    }
}
