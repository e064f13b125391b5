//! Tests whether a job can move to other TaskManagers, and where its tasks are. Performs no I/O.

use streamkeeper_coordination::jobs::JobState;
use streamkeeper_dataflow::base::ids::WorkerId;
use streamkeeper_dataflow::restart::RestartStrategy;

use super::ManagedJob;
use super::phase::Phase;

impl ManagedJob {
    /// Whether a move can begin now. A query never moves, because its TaskManager holds its result rows.
    pub(crate) fn can_move(&self) -> bool {
        matches!(&self.phase, Phase::Running(master) if master.all_tasks_run)
            && self.last_fetch_ms.is_none()
            && !self.cancelled
            && self.rescale.target_slots.is_none()
            && !self.rescale.is_busy()
    }

    /// Whether the job's tasks may be restarted without a new checkpoint. A job without a restart strategy would
    /// repeat output that its user does not expect twice.
    pub(crate) fn can_restart(&self) -> bool {
        matches!(self.phase, Phase::Running(_))
            && self.last_fetch_ms.is_none()
            && !self.cancelled
            && self.graph.settings.as_ref().is_some_and(|settings| settings.restart != RestartStrategy::None)
    }

    /// Whether the job's master lacks slots, and has recorded that in the job's status.
    pub(crate) fn waits_for_slots(&self) -> bool {
        self.phase.master().is_some_and(|master| master.slot_shortage.lock().is_some())
            && self.documents.status.lock().state != JobState::Running
    }

    /// Whether the job has a live task on this TaskManager.
    pub(crate) fn has_tasks_on(&self, worker: &WorkerId) -> bool {
        self.graph.executions.values().any(|task| task.worker == *worker && !task.is_terminal())
    }

    /// Whether any of the job's tasks runs on a different TaskManager than `slots` assigns to it.
    pub(crate) fn has_tasks_outside(&self, slots: &[WorkerId]) -> bool {
        let mut live = self.graph.executions.iter().filter(|(_, task)| !task.is_terminal());
        live.any(|((_, subtask), task)| slots.get(*subtask).is_some_and(|slot| *slot != task.worker))
    }
}
