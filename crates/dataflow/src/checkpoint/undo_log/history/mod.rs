//! Records what a job writes to its keyed sinks after a savepoint, its *history*. A restore of the savepoint then
//! reverts those writes, or reports why it cannot.
//!
//! Each lineage with a keyed sink has a record in `.history/records`. From its first savepoint or import on, each
//! checkpoint copies the undo log before its barrier to the lineage's *archive* in `.history/logs`. The directory is
//! hidden, so that the shell pattern `CHECKPOINT_DIRECTORY/*` does not take it for a lineage.
//!
//! Invariant: a sink is reverted completely or not at all. Missing evidence counts as a gap, so a failure to write
//! the history never has to fail a checkpoint.
//!
//! - `record`: the document of a lineage; `store`: its files
//! - `recorder`: extends the history of a running job
//! - `search`: collects the records for a restore; `later_runs`: selects those that follow its state
//! - `rollback`: decides what a restore can revert; `stale_sink`: describes the rest

mod later_runs;
mod record;
mod recorder;
mod rollback;
mod search;
#[cfg(test)]
mod simulation;
mod stale_sink;
mod store;
#[cfg(test)]
mod tests;

pub(in crate::checkpoint) use self::record::{CONFIRMATION_KEY, RestorePoint};
pub(crate) use self::recorder::HistoryRecorder;
pub use self::rollback::find_stale_sinks;
pub(crate) use self::rollback::find_stale_sinks_on_resume;
pub use self::stale_sink::{StaleCause, StaleSink};
