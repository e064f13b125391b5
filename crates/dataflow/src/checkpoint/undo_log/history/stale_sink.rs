//! Describes a sink that a restore cannot revert.

use std::fmt;

/// Why a sink can retain rows that were written after the restored state. Later variants take precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StaleCause {
    /// There is no history, but nothing indicates a later write that the replay could skip.
    UnknownHistory,
    /// The job has continued, but its history is in another directory, has expired, or is corrupt.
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
        format!("{self}. Either restore the table from a backup of that time, or {rebuild}")
    }
}

impl fmt::Display for StaleSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cause = match self.cause {
            StaleCause::UnknownHistory => "this checkpoint directory has no readable record of them",
            StaleCause::LostHistory => {
                "their history is corrupt, has expired, or is in another checkpoint directory"
            }
            StaleCause::IncompleteLog => "their undo log is no longer complete",
            StaleCause::Unlogged => "it has no undo log, and the replay can skip their keys",
            StaleCause::Diverged => "the job has since continued from another checkpoint",
            StaleCause::Changed => "its query has since changed, or has read its input again",
            StaleCause::Replaced => "a backfill has since replaced its contents",
        };
        write!(f, "sink {} can retain rows that were written after the restored state: {cause}", self.name)
    }
}
