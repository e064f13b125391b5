//! Stops a job that cannot take a savepoint: cancels its tasks, and exports its last checkpoint instead.
//!
//! Invariant: the tasks are cancelled only after the checkpoint was found readable and the directory writable. If
//! the export fails nevertheless, the job ends as cancelled, and retains its checkpoints.

use std::path::PathBuf;

use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::job::trigger::Trigger;
use streamkeeper_diagnostics::warn;

use super::operations::OperationKind;
use super::pending_trigger::{PendingTrigger, StopFallback};
use super::triggers::new_savepoint_path;
use super::{Dispatcher, Effect};
use crate::jobmanager::leader::job::fallback::Obstacle;

impl PendingTrigger {
    /// Begins the fallback of a stop, and returns the check to run.
    pub(super) fn fall_back(&mut self, obstacle: Obstacle) -> Option<Effect> {
        let savepoint = new_savepoint_path(self.trigger.savepoint()?.parent()?, self.job);
        self.fallback = StopFallback::Checking(obstacle);
        Some(Effect::CheckExport { job: self.job, operation: self.operation.clone(), savepoint })
    }
}

impl Dispatcher {
    /// Begins the fallback of the stops that have waited long enough.
    pub(super) fn begin_stop_fallbacks(&mut self) {
        for pending in self.triggers.iter_mut().filter(|pending| pending.fallback == StopFallback::Possible) {
            let job = self.jobs.get(&pending.job);
            if let Some(obstacle) = job.and_then(|job| job.savepoint_obstacle(pending.timer, self.now)) {
                self.effects.extend(pending.fall_back(obstacle));
            }
        }
    }

    /// Handles the check of an export, whose result is the savepoint's path.
    pub(super) fn on_export_checked(&mut self, operation: &str, checked: Result<PathBuf, String>) {
        let Some(pending) = self.triggers.iter_mut().find(|pending| pending.operation == operation) else {
            return;
        };
        let StopFallback::Checking(obstacle) = pending.fallback.clone() else { return };
        let id = pending.job;
        let Some(job) = self.jobs.get_mut(&id).filter(|job| !job.cancelled) else {
            return self.end_operation(operation, Err("the job has ended; check its status".to_owned()));
        };

        match (checked, obstacle) {
            (Ok(savepoint), obstacle) => {
                job.stop_savepoint = Some(savepoint.clone());
                pending.fallback = StopFallback::Cancelling(savepoint);
                self.cancel(id, &format!("to stop at the last checkpoint, because {obstacle}"));
            }
            (Err(reason), Obstacle::Backpressure) => {
                warn!(Retry, "the stop of job {id} keeps waiting for its savepoint: {reason}");
                pending.fallback = StopFallback::Unavailable;
            }
            (Err(_), Obstacle::Failed(error)) if job.all_tasks_run() => {
                self.end_operation(operation, Err(error))
            }
            (Err(reason), obstacle) => {
                let error = format!("{obstacle}, and the last checkpoint cannot be exported: {reason}");
                self.end_operation(operation, Err(error));
            }
        }
    }

    /// Records the export of a job's last checkpoint. Its id is 0 if the job has none.
    pub(super) fn on_exported(&mut self, job: JobId, outcome: &Result<CheckpointId, String>) {
        for pending in self.triggers.iter_mut().filter(|pending| pending.job == job) {
            let StopFallback::Cancelling(savepoint) = pending.fallback.clone() else { continue };
            let request = OperationKind::Trigger(job, Trigger::Stop { savepoint, drain: false });
            self.operations.update(&pending.operation, request);
            pending.fallback = StopFallback::Exported(outcome.clone());
        }
    }
}
