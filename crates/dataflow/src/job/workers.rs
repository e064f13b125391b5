//! The interface between a job master and the processes that run its tasks.

use std::collections::BTreeMap;

use super::handover::Handover;
use super::master_snapshot::MasterSnapshot;
use crate::api::source::SourceProgress;
use crate::base::error::{Error, OperatorResult};
use crate::base::ids::{CheckpointId, VertexId, WorkerId};
use crate::base::notice::NoticeListener;
use crate::executor::order::{Inventory, Order, TaskState, Worker};
use crate::graph::JobGraph;

/// The error with which a master learns that it has lost leadership, and must leave its job untouched.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeadershipLost;

/// The processes that run a job's tasks, as its master sees them.
pub trait Workers: Send {
    /// Assigns a worker to each of the job's `slots`. `current` is the existing assignment, with `None` for a
    /// slot without a worker. `attempts` holds every vertex's attempt after the deployment. The assignment
    /// and the attempts are durable when this returns.
    ///
    /// Returns `None` if there are too few slots. The master then waits for [`JobHandle::resources_changed`].
    ///
    /// # Errors
    /// When this process has lost leadership.
    ///
    /// [`JobHandle::resources_changed`]: super::JobHandle::resources_changed
    fn place(
        &mut self,
        slots: usize,
        current: &[Option<Worker>],
        attempts: &BTreeMap<VertexId, u32>,
    ) -> Result<Option<Vec<Worker>>, LeadershipLost>;

    /// Like [`Workers::place`], for the standby shards of a table. No task starts, so it is not a restart.
    ///
    /// # Errors
    /// When this process has lost leadership.
    fn place_standby(
        &mut self,
        slots: usize,
        current: &[Option<Worker>],
        attempts: &BTreeMap<VertexId, u32>,
    ) -> Result<Option<Vec<Worker>>, LeadershipLost> {
        self.place(slots, current, attempts)
    }

    /// Sends an order. An order to a lost worker is dropped, and the master is notified of the loss
    /// separately.
    fn send(&mut self, worker: &WorkerId, order: Order);

    /// Reports the cause of a restart that no worker has reported. For monitoring only.
    fn restarts(&mut self, reason: &Error) {
        let _ = reason;
    }

    /// Reports the delay until the next restart. For monitoring only.
    fn next_try(&mut self, in_ms: i64) {
        let _ = in_ms;
    }

    /// Reports whether the coordinator skips periodic checkpoints, because the job is idle. For monitoring only.
    fn report_idleness(&mut self, is_idle: bool) {
        let _ = is_idle;
    }

    /// The listener for the master's own notices; tasks send
    /// [reports](crate::executor::order::Report::Notice) instead. With `None`, notices are only logged.
    fn notices(&self) -> Option<NoticeListener> {
        None
    }

    /// The state that this master shares with the job's previous and next masters.
    fn handover(&self) -> Handover {
        Handover::default()
    }

    /// Sends the master's part of the latest checkpoint to a worker, which stores it for the next leader.
    fn send_snapshot(&mut self, worker: &WorkerId, snapshot: &MasterSnapshot) {
        let _ = (worker, snapshot);
    }

    /// The maximum delay between the deployment and this master's first checkpoint, regardless of the
    /// checkpoint interval.
    fn max_first_checkpoint_delay_ms(&self) -> Option<i64> {
        None
    }

    /// Durably stores the initial state of an enumerator, unless one with this id is stored. Returns the stored
    /// state.
    ///
    /// # Errors
    /// When this process has lost leadership, or the state is too large.
    fn pin_start_position(&mut self, id: &str, state: Vec<u8>) -> OperatorResult<Vec<u8>> {
        let _ = id;
        Ok(state)
    }

    /// The latest progress of the job whose result this one computes again. Empty if there is no such job.
    ///
    /// # Errors
    /// When that job's checkpoint cannot be read.
    fn predecessor_progress(&self) -> OperatorResult<Vec<SourceProgress>> {
        Ok(Vec::new())
    }

    /// Whether the job runs without a cluster, so that nothing restarts its master after a failure.
    fn is_in_process(&self) -> bool {
        false
    }

    /// The job's id in the log, if the process has several jobs and the id may differ from the checkpoint
    /// chain.
    fn job_id(&self) -> Option<String> {
        None
    }
}

/// The assignment and running tasks that a master adopts from its predecessor.
#[derive(Debug, Clone, Default)]
pub struct Adoption {
    /// The previous or preferred worker of each slot, if any. Empty if the job was never deployed.
    pub slots: Vec<Option<Worker>>,
    /// The current attempt number of each vertex.
    pub attempts: BTreeMap<VertexId, u32>,
    /// The tasks and checkpoint ids that each worker has reported.
    pub inventories: BTreeMap<WorkerId, Inventory>,
}

impl Adoption {
    /// The highest checkpoint id that any worker knows, or 0 if there is none.
    pub(crate) fn highest_checkpoint(&self) -> CheckpointId {
        self.inventories.values().map(|inventory| inventory.highest_checkpoint).max().unwrap_or(0)
    }

    /// Whether all subtasks of `vertices` run in their slots, as their current attempt, and from this plan.
    pub(super) fn runs_as_assigned(&self, graph: &JobGraph, vertices: &[VertexId]) -> bool {
        let fingerprint = graph.fingerprint();
        let runs = |v: VertexId, s: usize| {
            let slot = self.slots.get(s).and_then(Option::as_ref);
            let (Some(slot), Some(attempt)) = (slot, self.attempts.get(&v)) else {
                return false;
            };
            let Some(inventory) = self.inventories.get(&slot.id) else { return false };
            let task = inventory.tasks.iter().find(|t| (t.task.vertex, t.task.subtask) == (v, s));

            inventory.fingerprint == fingerprint
                && task.is_some_and(|task| {
                    task.task.attempt == *attempt && !matches!(task.state, TaskState::Exited(_))
                })
        };
        vertices.iter().all(|v| (0..graph.vertices[*v].parallelism).all(|s| runs(*v, s)))
    }
}
