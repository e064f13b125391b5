//! Upgrades a job so that its keyed sinks hold the new queries' results.
//!
//! The changed INSERTs run in a *shadow job*, which reads their input from the beginning and stores the result.
//! Once it has caught up, an ordinary upgrade takes over its state, and replaces the sinks' contents as a
//! resnapshot does. A second upgrade then returns to the sinks' normal writers. ALTER and REFRESH of a
//! materialized table are backfills too.
//!
//! - `analysis`: applies the start decision, and plans the new version; `writers`: finds other writers for it
//! - `phases`: the state machine; `record`: its document in ZooKeeper
//! - `observation`, `transitions`: the pure decisions around the state machine; `promotion`: those for a table
//! - `requests`: starts, cancels and reports backfills; `supervisor`: executes their steps
//! - `gate`: decides whether a backfill may take over; `proof`: applies that decision, and stores a confirmation
//! - `comparison`: reads the result and the sinks for the gate; `key_sample`: bounds the memory for that
//! - `inheritance`: passes the repair of a failed takeover on to the job that resumes an ended one
//! - `submissions`: applies the decision to a submitted job, and backfills the sinks of a restored one
//! - `tables`: the takeover of a materialized table; `handover`: brings its shadow job level with the old job
//! - `progress`: follows the backfill of a shared reader

mod analysis;
mod comparison;
pub(crate) mod gate;
mod handover;
mod inheritance;
mod key_sample;
pub(crate) mod observation;
pub(crate) mod phases;
mod progress;
pub(crate) mod promotion;
mod proof;
pub(crate) mod record;
mod requests;
pub(crate) mod running_comparisons;
mod submissions;
mod supervisor;
mod tables;
pub(crate) mod transitions;
mod writers;

pub(crate) use self::progress::BackfillProgress;
