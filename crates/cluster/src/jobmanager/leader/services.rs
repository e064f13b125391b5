//! Abstracts the leader's threads and checkpoint storage, so that the simulation can replace them.

use std::io;
use std::sync::Arc;

use streamkeeper_dataflow::Error;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::checkpoint::location::CheckpointLocation;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::job::{JobHandle, MasterSetup, start_master};
use streamkeeper_files::path::is_remote;

use super::io_executor::IoExecutor;
use crate::chain_owner::ChainOwner;
use crate::planner::JobCheckpointLocation;

/// The threads and checkpoint storage that a leader uses.
pub(crate) trait Services: Send + Sync {
    /// Creates the executor for the leader's blocking work.
    fn io_executor(&self) -> IoExecutor;

    /// Opens a job's checkpoint storage.
    fn storage(&self, location: &JobCheckpointLocation)
    -> std::result::Result<Arc<CheckpointStorage>, Error>;

    /// Opens a job's checkpoint storage, even if it is lost or unreachable now.
    fn unchecked_storage(
        &self,
        location: &JobCheckpointLocation,
    ) -> std::result::Result<Arc<CheckpointStorage>, Error> {
        self.storage(location)
    }

    /// Whether the given checkpoint exists and is complete.
    fn has_checkpoint(&self, location: &JobCheckpointLocation, checkpoint: CheckpointId) -> bool;

    /// Whether a checkpoint chain may exist. Unlike opening its storage, this check
    /// does not create the directory.
    fn may_exist(&self, location: &JobCheckpointLocation) -> bool;

    /// The owner of a chain; `None` if its owner file is missing or unreadable.
    fn owner(&self, location: &JobCheckpointLocation) -> Option<ChainOwner>;

    /// Claims a new chain for `owner`; see [`ChainOwner::claim_new`].
    fn claim_new(&self, location: &JobCheckpointLocation, owner: &ChainOwner) -> io::Result<bool>;

    /// Claims an existing chain for `owner`; see [`ChainOwner::claim_existing`].
    fn claim_existing(
        &self,
        location: &JobCheckpointLocation,
        owner: &ChainOwner,
    ) -> io::Result<Option<ChainOwner>>;

    /// Starts a job's master.
    fn start_master(&self, setup: MasterSetup) -> std::result::Result<JobHandle, Error>;
}

/// The production implementation: real threads and directories.
pub(crate) struct SystemServices;

impl Services for SystemServices {
    fn io_executor(&self) -> IoExecutor {
        IoExecutor::start()
    }

    fn storage(
        &self,
        location: &JobCheckpointLocation,
    ) -> std::result::Result<Arc<CheckpointStorage>, Error> {
        CheckpointStorage::directory(&location.directory, &location.chain_id).map(Arc::new)
    }

    fn unchecked_storage(
        &self,
        location: &JobCheckpointLocation,
    ) -> std::result::Result<Arc<CheckpointStorage>, Error> {
        CheckpointStorage::unchecked(&location.directory, &location.chain_id).map(Arc::new)
    }

    fn has_checkpoint(&self, location: &JobCheckpointLocation, checkpoint: CheckpointId) -> bool {
        let directory = location.directory.clone();
        CheckpointLocation { directory, chain_id: location.chain_id.clone(), checkpoint }.is_complete()
    }

    fn may_exist(&self, location: &JobCheckpointLocation) -> bool {
        is_remote(&location.directory) || location.directory.join(&location.chain_id).is_dir()
    }

    fn owner(&self, location: &JobCheckpointLocation) -> Option<ChainOwner> {
        ChainOwner::read(location).ok().flatten()
    }

    fn claim_new(&self, location: &JobCheckpointLocation, owner: &ChainOwner) -> io::Result<bool> {
        owner.claim_new(location)
    }

    fn claim_existing(
        &self,
        location: &JobCheckpointLocation,
        owner: &ChainOwner,
    ) -> io::Result<Option<ChainOwner>> {
        owner.claim_existing(location)
    }

    fn start_master(&self, setup: MasterSetup) -> std::result::Result<JobHandle, Error> {
        start_master(setup)
    }
}
