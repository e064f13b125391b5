//! A process's log files, including a JobManager's journal.
//!
//! Invariant: each process has a unique file name prefix in its log directory, even if the directory is
//! shared, and its files have a bounded total size.
//!
//! - `place`: a unique name in the log directory, which is stable across restarts
//! - `rotating`: size-based log rotation
//! - `printed`: each job's printed output
//! - `read`: listing and reading log files

mod place;
mod printed;
mod read;
mod rotating;

pub use place::LogPlace;
pub use printed::{Printed, printed_by};
pub use read::{LogFile, LogFiles, LogPiece, MAX_PIECE_BYTES};
pub use rotating::RotatingFile;
pub(crate) use rotating::generations;
