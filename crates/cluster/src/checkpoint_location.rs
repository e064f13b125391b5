//! Where a job's checkpoints are.

use std::path::PathBuf;
use std::sync::Arc;

use streamkeeper_dataflow::Error;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::checkpoint::location::CheckpointLocation;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_files::path::is_remote;

/// The directory and chain id of a job's checkpoints.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct JobCheckpointLocation {
    /// `execution.checkpointing.dir`.
    pub(crate) directory: PathBuf,
    /// The job's subdirectory of `directory`.
    pub(crate) chain_id: String,
}

impl JobCheckpointLocation {
    pub(crate) fn storage(&self) -> Result<Arc<CheckpointStorage>, Error> {
        CheckpointStorage::directory(&self.directory, &self.chain_id).map(Arc::new)
    }

    /// Opens the storage, even if it is lost or unreachable now.
    pub(crate) fn unchecked_storage(&self) -> Result<Arc<CheckpointStorage>, Error> {
        CheckpointStorage::unchecked(&self.directory, &self.chain_id).map(Arc::new)
    }

    /// Whether the checkpoint exists and is complete.
    pub(crate) fn has_checkpoint(&self, checkpoint: CheckpointId) -> bool {
        let directory = self.directory.clone();
        CheckpointLocation { directory, chain_id: self.chain_id.clone(), checkpoint }.is_complete()
    }

    /// Whether the chain may exist. Unlike opening its storage, this does not create the directory.
    pub(crate) fn may_exist(&self) -> bool {
        is_remote(&self.directory) || self.directory.join(&self.chain_id).is_dir()
    }
}
