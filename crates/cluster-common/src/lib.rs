//! Types and utilities that the cluster crates share. `streamkeeper-cluster` re-exports the items that
//! belong to its public API.
//!
//! - [`error`]: the error of a JobManager or TaskManager; [`job_id`]: job ids
//! - [`journal`]: the event journal; [`logs`]: a process's log files
//! - [`process`]: a process's resource usage
//! - [`time`]: clocks that a simulation can replace; [`lock`]: mutex locking

pub mod error;
pub mod journal;
pub mod lock;
pub mod logs;
pub mod process_warning;
pub mod time;

pub use error::{Error, Result};
