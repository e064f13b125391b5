//! Keeps a job off TaskManagers that cannot run it, in a cluster that mixes two releases.
//!
//! Invariant: a job neither fails nor uses a restart attempt because a TaskManager plans it differently, or is
//! too old to plan it or to read its state. The job moves to other TaskManagers, or waits for them.

use streamkeeper_dataflow::OperatorError;
use streamkeeper_dataflow::base::ids::WorkerId;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::executor::order::Report;

use super::Dispatcher;
use crate::jobmanager::leader::job::ManagedJob;
use crate::jobmanager::leader::job::execution::ExecutionState;
use crate::jobmanager::leader::job::phase::Phase;
use crate::rpc::version::is_previous_release;

impl Dispatcher {
    /// Returns the error in a report if it shows that this TaskManager cannot run the job, although others
    /// may.
    pub(super) fn incompatibility(&self, worker: &WorkerId, id: JobId, report: &Report) -> Option<String> {
        let Report::Exited(task, Some(error)) = report else { return None };
        let is_older = self.members.get(worker).is_some_and(|member| is_previous_release(&member.details));
        let is_starting = |job: &ManagedJob| {
            let execution = job.graph.executions.get(&(task.vertex, task.subtask));
            execution.is_some_and(|execution| {
                execution.attempt == task.attempt
                    && execution.transitions.iter().all(|(state, _)| *state != ExecutionState::Running)
            })
        };
        let is_starting = self.jobs.get(&id).is_some_and(is_starting);
        (is_starting && is_incompatible(error, is_older)).then(|| error.to_string())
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

/// Whether an error is caused by version skew. Any fatal error of an older TaskManager counts, because the
/// previous release reports every missing feature that way. If the job itself is at fault, it fails again on
/// a TaskManager of this release.
fn is_incompatible(error: &OperatorError, is_older: bool) -> bool {
    error.is_plan_mismatch() || is_older && !error.is_recoverable()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_plan_mismatch_or_an_older_release_counts_as_version_skew() {
        let errors = [
            OperatorError::plan_mismatch("TaskManager a planned a different job graph"),
            OperatorError::fatal("unknown function"),
            OperatorError::recoverable("connection refused"),
        ];
        assert_eq!(errors.each_ref().map(|error| is_incompatible(error, true)), [true, true, false]);
        assert_eq!(errors.each_ref().map(|error| is_incompatible(error, false)), [true, false, false]);
    }
}
