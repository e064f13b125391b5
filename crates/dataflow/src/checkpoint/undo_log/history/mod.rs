//! Records what a job writes to its keyed sinks after a savepoint, its *history*. A restore of the savepoint then
//! reverts those writes, or reports why it cannot.
//!
//! A lineage has a history from its first savepoint, import or changed query on. `_history/records` has its record,
//! and `_history/logs` its *archive*, to which each checkpoint copies the undo log before its barrier.
//!
//! Invariant: a sink is reverted completely or not at all. Missing evidence counts as a gap, so a failure to write
//! the history never has to fail a checkpoint.
//!
//! - `record`: the document of a lineage; `store`: its files
//! - `recorder`: extends the history of a running job
//! - `rollback`: decides what a restore can revert; `stale_sink`: describes the rest

mod record;
mod recorder;
mod rollback;
mod stale_sink;
mod store;
#[cfg(test)]
mod tests;

pub(in crate::checkpoint) use self::record::{CONFIRMATION_KEY, RestorePoint};
pub(crate) use self::recorder::HistoryRecorder;
pub use self::rollback::find_stale_sinks;
pub use self::stale_sink::{StaleCause, StaleSink};
