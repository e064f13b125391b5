//! Keeps a job off TaskManagers that plan it differently from the leader, such as those of another program.
//!
//! Invariant: a job neither fails nor uses a restart attempt because of such a TaskManager. The job moves to
//! other TaskManagers, or waits for them.

use streamkeeper_dataflow::base::ids::WorkerId;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::executor::order::Report;

use super::Dispatcher;
use crate::jobmanager::leader::job::ManagedJob;
use crate::jobmanager::leader::job::execution::ExecutionState;
use crate::jobmanager::leader::job::phase::Phase;

impl Dispatcher {
    /// Returns the error in a report if it shows that its TaskManager cannot run the job, although others
    /// may.
    pub(super) fn incompatibility(&self, id: JobId, report: &Report) -> Option<String> {
        let Report::Exited(task, Some(error)) = report else { return None };
        let is_starting = |job: &ManagedJob| {
            let execution = job.graph.executions.get(&(task.vertex, task.subtask));
            execution.is_some_and(|execution| {
                execution.attempt == task.attempt
                    && execution.transitions.iter().all(|(state, _)| *state != ExecutionState::Running)
            })
        };
        let is_starting = self.jobs.get(&id).is_some_and(is_starting);
        (is_starting && error.is_plan_mismatch()).then(|| error.to_string())
    }

    /// Excludes a TaskManager for a job, and restarts the job's tasks on other TaskManagers. A new job master
    /// performs the restart, so it does not count as a failure.
    pub(super) fn exclude(&mut self, worker: &WorkerId, id: JobId, reason: &str) {
        let reason = format!("TaskManager {worker} cannot run this job: {reason}");
        let is_new = self.slots.lock().exclude(id, worker.clone(), reason.clone());
        // The task's failure report is not forwarded to any job master. Both calls below request new task
        // inventories, from which the next job master learns that the task has exited.
        match self.jobs.get(&id).map(|job| &job.phase) {
            None | Some(Phase::Ending(_)) => {}
            Some(_) if is_new => self.recover_again(id, None, &reason),
            Some(_) => self.recover(id, None),
        }
    }
}
