//! The leader's blocking work for a job, which runs on `io_executor` threads, and the services that a job
//! master uses.
//!
//! - `recover`: reads a job's documents, and other ZooKeeper access; `end`: writes the result and cleans up
//!   checkpoints
//! - `start`: starts a job master; `checkpoints`: locates its checkpoints; `version`: selects its spec;
//!   `adoption`: adopts running tasks; `elasticity`: finds out how the job can be rescaled
//! - `marker`: records completed checkpoints in the storage; `roll_forward`: resumes from them after ZooKeeper
//!   was restored from a backup
//! - `predecessor`: the progress of the job that a backfill replaces
//! - `workers`: the master's access to TaskManagers, slots and the checkpoint pointer

mod adoption;
mod checkpoints;
mod elasticity;
pub(crate) mod end;
mod marker;
mod predecessor;
pub(crate) mod recover;
mod roll_forward;
pub(crate) mod start;
mod version;
mod workers;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::Sender;

use parking_lot::Mutex;
use streamkeeper_cluster_common::journal::{Journal, JournalEntry};
use streamkeeper_dataflow::base::job_id::JobId;

use super::connections::Connections;
use super::dispatcher;
use super::event::Event;
use super::slot_manager::SlotManager;
use super::store::LeaderStore;
use crate::chain_owner::ChainOwner;
use crate::checkpoint_directories::CheckpointDirectories;
use crate::process_planner::ProcessPlanner;

/// The services that all jobs of a leader share.
#[derive(Clone)]
pub(crate) struct LeaderContext {
    pub(crate) store: LeaderStore,
    pub(crate) connections: Arc<Connections>,
    pub(crate) slots: Arc<Mutex<SlotManager>>,
    pub(crate) planner: Arc<ProcessPlanner>,
    /// The cluster's `execution.checkpointing.dir`.
    pub(crate) checkpoint_directory: PathBuf,
    /// The identities of the checkpoint directories.
    pub(crate) directories: Arc<CheckpointDirectories>,
    pub(crate) events: Sender<Event>,
    pub(crate) journal: Journal,
}

impl LeaderContext {
    /// Sends an event to the leader's dispatcher.
    pub(crate) fn notify_dispatcher(&self, event: dispatcher::Event) {
        // Ignore a send error: the receiver is gone once the JobManager has stopped.
        let _ = self.events.send(Event::Dispatcher(self.store.epoch(), event));
    }

    /// Builds the record that identifies a job of this cluster as the owner of a checkpoint chain.
    fn owner(&self, job: JobId, submitted_ms: u64) -> ChainOwner {
        ChainOwner::new(&job.to_string(), submitted_ms, self.store.cluster_address())
    }

    /// Appends an entry to the journal.
    pub(crate) fn record(&self, entry: JournalEntry) {
        self.journal.record(entry);
    }
}
