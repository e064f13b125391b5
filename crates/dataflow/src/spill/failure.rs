//! I/O errors of the spill directory.
//!
//! Invariant: a failed spill fails no task. The operator keeps its state in memory, warns with the error's
//! text, and retries after [`RETRY_INTERVAL`]. The JobManager recognizes these warnings by
//! [`is_spill_failure`], and raises an alert while they recur. Only exceeding its own disk limit fails a job.

use std::io;
use std::path::Path;
use std::time::Duration;

use super::limits::{DISK_LIMIT_KEY, DiskLimitExceeded};
use crate::base::error::OperatorError;

/// How long an operator keeps state in memory after a failed spill before it retries.
pub const RETRY_INTERVAL: Duration = Duration::from_secs(10);

pub(super) fn spill_failure(directory: &Path, error: &io::Error) -> OperatorError {
    if error.get_ref().is_some_and(|cause| cause.is::<DiskLimitExceeded>()) {
        return OperatorError::fatal(format!(
            "cannot write to {}: {error}. Raise {DISK_LIMIT_KEY} or spread the job over more TaskManagers, \
             and resume it from its last checkpoint",
            directory.display()
        ));
    }
    OperatorError::spill_directory(format!(
        "state that has no room in memory cannot be kept in {}: {error}. Repair that directory or free space on \
         its disk, set io.tmp.dirs to another one, or raise \
         taskmanager.memory.managed.size",
        directory.display()
    ))
}
