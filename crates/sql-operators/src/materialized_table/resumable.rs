//! The interface between a job's table source and a subscriber that can resume from a version of the table.
//!
//! The source reads all rows of the version at which the subscriber resumes, and then follows the later versions.
//! The shards therefore store no state per subscriber, only their [history](super::history).

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_queryable::Version;
use streamkeeper_queryable::versions::TableVersion;

/// The version of any table before its first row. No shard serves it.
pub(super) const EMPTY_VERSION: TableVersion =
    TableVersion { chain_id: String::new(), version: Version { attempt: 0, checkpoint: 0 } };

/// Learns which version of a table the output of a job reflects.
pub trait ResumableSubscriber: Send + Sync {
    /// The version to read first. `None` means the latest one.
    fn start_version(&self) -> Option<TableVersion>;

    /// Reports that a shard no longer has the start version. The source then ends without rows.
    fn on_start_version_lost(&self);

    /// Reports, on the task's thread, that the rows so far make up `version`. Blocking here backpressures the job.
    ///
    /// # Errors
    /// When the subscriber has stopped reading. The job then fails.
    fn on_version(&self, version: TableVersion) -> OperatorResult<()>;
}
