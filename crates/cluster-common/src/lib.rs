//! Types and utilities that the cluster crates share.
//!
//! - [`error`]: the error of a JobManager or TaskManager
//! - [`journal`]: the event journal; [`logs`]: a process's log files
//! - [`resumable`]: the remedies for a job that would repeat an ended one
//! - [`time`]: the wall clock and the monotonic clock

pub mod error;
pub mod journal;
pub mod logs;
pub mod process_warning;
pub mod resumable;
pub mod time;

pub use error::{Error, Result};
