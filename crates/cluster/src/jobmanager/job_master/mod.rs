//! What a leader does for a job on a thread that may block (`io_executor`), and what the job's master works with. A simulation does the same
//! on its one thread.
//!
//! - `recover`: a job's documents, and other reads and writes in ZooKeeper; `end`: its result, and what becomes of its checkpoints
//! - `start`: starting a job's master; `checkpoints`: where its checkpoints are; `version`: which spec it runs; `adoption`: what runs already
//! - `workers`: how the master reaches TaskManagers, and has its slots and the checkpoint pointer written

mod adoption;
mod checkpoints;
pub(crate) mod end;
pub(crate) mod recover;
pub(crate) mod start;
mod version;
mod workers;

use std::path::PathBuf;
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex};

use super::connections::Connections;
use super::dispatcher;
use super::event::Event;
use super::leader_store::LeaderStore;
use super::services::Services;
use super::slot_manager::SlotManager;
use crate::job_id::JobId;
use crate::journal::{Journal, Note};
use crate::lineage_owner::LineageOwner;
use crate::planner::Planner;

/// What all jobs of a leader share.
#[derive(Clone)]
pub(crate) struct Context {
    pub(crate) store: Arc<dyn LeaderStore>,
    pub(crate) services: Arc<dyn Services>,
    pub(crate) connections: Arc<Connections>,
    pub(crate) slots: Arc<Mutex<SlotManager>>,
    pub(crate) planner: Arc<dyn Planner>,
    /// The cluster's `execution.checkpointing.dir`.
    pub(crate) checkpoint_directory: PathBuf,
    pub(crate) events: Sender<Event>,
    pub(crate) journal: Journal,
}

impl Context {
    /// Tells the leader's dispatcher.
    pub(crate) fn tell(&self, event: dispatcher::Event) {
        // Nobody listens once the JobManager has stopped.
        let _ = self.events.send(Event::Dispatcher(self.store.epoch(), event));
    }

    /// A job of this cluster, as the owner of a lineage.
    fn owner(&self, job: JobId, submitted_ms: u64) -> LineageOwner {
        LineageOwner::new(&job.to_string(), submitted_ms, self.store.cluster_address())
    }

    /// Writes something down that the leader did or saw.
    pub(crate) fn record(&self, note: Note) {
        self.journal.record(note);
    }
}
