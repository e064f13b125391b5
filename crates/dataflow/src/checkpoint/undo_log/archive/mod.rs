//! Retains the undo log that follows a job's savepoints, so that a restore of one reverts the job's keyed sinks.
//!
//! A checkpoint chain's *archive* is `.log-archive/<chain>` in the checkpoint directory. It is hidden, so
//! that the shell pattern `CHECKPOINT_DIRECTORY/*` does not take it for a chain. It holds:
//!
//! - `record`: the savepoints and sinks that the log can revert. Only the chain's job writes it.
//! - `started`: the *start mark*, which a run writes when it starts from a state of the chain.
//! - `log/`: copies of the segments that follow the oldest savepoint. Each checkpoint extends them.
//!
//! Invariants:
//!
//! - A restore reads only the chain and the archive of its own state.
//! - A sink is reverted completely or not at all. Missing evidence counts as a gap, so a failure to write the
//!   archive never has to fail a checkpoint.
//! - An archive lasts only while its chain or one of its savepoints exists.
//!
//! `record` has the documents and `store` their files. `recorder` extends the archive of a running job, `revert`
//! decides what a restore can revert, and `garbage` finds what an ended job no longer needs.

mod garbage;
mod record;
mod recorder;
mod restore_point;
mod revert;
#[cfg(test)]
mod simulation;
mod store;

pub use self::garbage::{Garbage, find_garbage, prune_archive};
pub(crate) use self::recorder::ArchiveRecorder;
pub(in crate::checkpoint) use self::restore_point::RestorePoint;
pub use self::revert::{StaleCause, StaleSink, find_stale_sinks, find_stale_sinks_on_resume};
