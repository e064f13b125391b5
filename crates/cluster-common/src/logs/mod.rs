//! A process's log files, including a JobManager's journal.
//!
//! Invariant: each process has a unique file name prefix in its log directory, even if the directory is
//! shared, and its files have a bounded total size.
//!
//! - `process_name`: a unique name in the log directory, which is stable across restarts
//! - `rotating`: size-based log rotation
//! - `printed`: each job's printed output
//! - `read`: listing and reading log files

mod printed;
mod process_name;
mod read;
mod rotating;

pub use printed::{JobOutputFiles, printed_by};
pub use process_name::LogNameLease;
pub use read::{LogChunk, LogFile, LogFiles, MAX_CHUNK_BYTES};
pub use rotating::RotatingFile;
pub use rotating::generations;
