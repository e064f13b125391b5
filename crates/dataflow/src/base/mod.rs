//! The lowest layer: ids, errors, clocks and small utilities.
//!
//! - [`ids`], [`job_id`], [`random`]: identifiers
//! - [`error`], [`refusal`]: failures; [`notice`]: non-fatal warnings from a job to its user; [`fault`]: fault injection
//! - [`fencing`]: the tokens and leases that stop a replaced task
//! - [`time`]: event time and wall clocks; [`monotonic`]: the clock that simulations control
//! - [`tick`]: when a job on a live stream takes its next step
//! - [`print`](mod@print): standard output, and a copy of it
//! - [`read_ahead`]: prefetching into the CPU caches; [`renumbering`]: compacting ids
//! - [`concurrent`]: overlapping blocking requests; [`poll`]: the polling loop
//! - [`shared_file`]: immutable files that state stores share with checkpoints

pub mod concurrent;
pub mod error;
pub mod fault;
pub mod fencing;
pub mod ids;
pub mod job_id;
pub mod monotonic;
pub mod notice;
pub mod poll;
pub mod print;
pub mod random;
pub mod read_ahead;
pub mod refusal;
pub mod renumbering;
pub mod shared_file;
pub mod tick;
pub mod time;
