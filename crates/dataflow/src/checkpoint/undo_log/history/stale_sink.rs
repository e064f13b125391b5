//! Describes a sink that a restore cannot revert.

use std::fmt;

use crate::snapshot::sink_results::SinkResult;

/// Why a sink can retain rows that were written after the restored state. Later variants take precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StaleCause {
    /// There is no history, but nothing indicates a later write that the replay could skip.
    UnknownHistory,
    /// A later run may have written the table: a new job, or a run of this job with another server address.
    OtherWriter,
    /// The job has continued, but its history is missing, has expired, or is corrupt.
    LostHistory,
    /// A part of the undo log is gone.
    IncompleteLog,
    /// The sink was written without an undo log, as a transactional sink is.
    Unlogged,
    /// A later run has continued from another state.
    Diverged,
    /// Another query has written the sink.
    Changed,
    /// A backfill of the job has replaced all rows of the table.
    Replaced,
}

impl StaleCause {
    /// Whether a run of the job is known to have written the table after the restored state.
    pub(crate) fn has_known_writes(self) -> bool {
        !matches!(self, Self::UnknownHistory | Self::OtherWriter)
    }

    /// Weakens a gap in the history if the replay repeats all keys of the sink, unless its query has changed.
    pub(super) fn if_keys_can_be_skipped(self, sink: &SinkResult) -> Self {
        if sink.replay_can_skip_keys { self } else { Self::UnknownHistory }
    }
}

/// A sink that may differ from its query's result after a restore, although its query is that of the restored state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StaleSink {
    /// The table's name.
    pub name: String,
    /// Why the restore cannot revert the sink.
    pub cause: StaleCause,
    /// Why the sink cannot be backfilled, if it cannot.
    pub obstacle: Option<String>,
}

impl StaleSink {
    /// Describes the problem, and the user's choices.
    pub fn warning(&self) -> String {
        let rebuild = match &self.obstacle {
            None => {
                "rebuild the sink on a cluster with `streamkeeper upgrade JOB -f FILE --reread`, which also \
                     deletes the rows of other writers"
                    .to_owned()
            }
            Some(obstacle) => {
                format!(
                    "run the job without state, into an empty table. A backfill is impossible: {obstacle}"
                )
            }
        };
        format!("{self}. To remove such rows, restore the table from a backup of that time, or {rebuild}")
    }
}

impl fmt::Display for StaleSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cause = match self.cause {
            StaleCause::UnknownHistory => "the job has no readable record of whether it has run since",
            StaleCause::OtherWriter => "another run has since written a table of that name",
            StaleCause::LostHistory => "their history is missing, corrupt or expired",
            StaleCause::IncompleteLog => "their undo log is no longer complete",
            StaleCause::Unlogged => "it has no undo log, and the replay can skip their keys",
            StaleCause::Diverged => "the job has since continued from another checkpoint",
            StaleCause::Changed => "its query has since changed, or has read its input again",
            StaleCause::Replaced => "a backfill has since replaced its contents",
        };
        write!(f, "sink {} can retain rows that were written after the restored state: {cause}", self.name)
    }
}
