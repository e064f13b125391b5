//! The interface between a job master and the processes that run its tasks.

use std::collections::BTreeMap;

use crate::element::CheckpointId;
use crate::executor::order::{Inventory, Order, Worker, WorkerId};
use crate::graph::VertexId;
use crate::notice::NoticeListener;

/// The error with which a master learns that it has lost leadership, and must leave its job untouched.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeadershipLost;

/// The processes that run a job's tasks, as its master sees them.
pub trait Workers: Send {
    /// Says who runs slot 0, 1, … of the job, `slots` of them; `current` is who does now, `None` where nobody can any more.
    /// `attempts` is of all vertices once the slots are in use. Both are durable when this returns. `None`: there are not
    /// enough slots; the master is told when that may have changed ([`JobHandle::resources_changed`]).
    ///
    /// # Errors
    /// When this process leads no more.
    ///
    /// [`JobHandle::resources_changed`]: super::JobHandle::resources_changed
    fn place(
        &mut self,
        slots: usize,
        current: &[Option<Worker>],
        attempts: &BTreeMap<VertexId, u32>,
    ) -> Result<Option<Vec<Worker>>, LeadershipLost>;

    /// Sends an order. One to a worker that is lost goes nowhere: the master is told of the loss.
    fn send(&mut self, worker: &WorkerId, order: Order);

    /// The job starts anew for a reason that no worker has reported: only to be seen from outside.
    fn restarts(&mut self, reason: &str) {
        let _ = reason;
    }

    /// What has failed is started again in so many milliseconds: only to be seen from outside.
    fn next_try(&mut self, in_ms: i64) {
        let _ = in_ms;
    }

    /// Takes what the job's master says of it, beside the [reports](crate::executor::order::Report::Notice) of tasks; `None`: the log is enough.
    fn notices(&self) -> Option<NoticeListener> {
        None
    }

    /// The job's id in the log, if the process has several jobs and the id may differ from the lineage.
    #[doc(hidden)]
    fn job_id(&self) -> Option<String> {
        None
    }
}

/// The assignment and running tasks that a master takes over from its predecessor.
#[derive(Debug, Clone, Default)]
pub struct Adoption {
    /// Who ran which slot, or had better run it now; `None`: nobody in particular. Empty when nothing was ever placed.
    pub slots: Vec<Option<Worker>>,
    /// The attempts of the vertices.
    pub attempts: BTreeMap<VertexId, u32>,
    /// What the workers have that have reported.
    pub inventories: BTreeMap<WorkerId, Inventory>,
}

impl Adoption {
    /// The highest number of a checkpoint that a worker has heard of; 0: of none.
    pub fn highest_checkpoint(&self) -> CheckpointId {
        self.inventories.values().map(|inventory| inventory.highest_checkpoint).max().unwrap_or(0)
    }
}

#[deprecated(note = "renamed to `LeadershipLost`")]
#[doc(hidden)]
pub use self::LeadershipLost as Deposed;
