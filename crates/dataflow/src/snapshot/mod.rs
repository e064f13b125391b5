//! The contents of a checkpoint, without I/O. [`checkpoint`](crate::checkpoint) schedules and stores them.
//!
//! - [`state`]: writing and restoring an operator's state; [`legacy`]: reading checkpoints that consist of
//!   deltas
//! - [`frames`]: the encoding of state; [`parts`]: splitting large state
//! - [`manifest`]: the metadata, with an [`entry`] per state, and the [`plan`] of a SQL job
//! - [`stored_entry`]: the JSON form of an entry
//! - [`fingerprints`]: storing each fingerprint once; [`acknowledgement`]: a worker's part of a manifest
//! - [`undo_log`]: the records that revert external effects to a checkpoint
//! - [`sink_results`]: what a SQL job writes to each table; [`table_identity`]: which table that is
//! - [`predecessors`]: matching a job's sinks with those of its previous version
//! - [`sink_progress`]: what a backfill compares before it takes over
//! - [`event_time`]: lowering the stored watermarks at a restore

pub mod acknowledgement;
pub mod entry;
pub mod event_time;
pub(crate) mod fingerprints;
pub(crate) mod frames;
pub mod generations;
pub mod legacy;
pub mod manifest;
pub(crate) mod parts;
pub mod plan;
pub mod predecessors;
pub mod sink_progress;
pub mod sink_results;
pub mod state;
mod stored_entry;
pub mod table_identity;
pub mod table_names;
pub mod undo_log;
