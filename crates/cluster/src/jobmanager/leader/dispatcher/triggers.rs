//! Holds users' checkpoint, savepoint and stop requests until they have an outcome.
//!
//! Invariant: a request survives the replacement of the job's master, and at most one master handles it at a
//! time. A savepoint is never attempted twice in one directory, because TaskManagers may still be deleting
//! the files of the first attempt.

use std::path::{Path, PathBuf};

use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::job::JobStatus;
use streamkeeper_dataflow::job::trigger::Trigger;

use super::operations::OperationKind;
use super::pending_trigger::{PendingTrigger, StopFallback, TriggerStep};
use super::{Dispatcher, Effect};
use crate::jobmanager::leader::job::fallback::{FallbackTimer, Obstacle};
use crate::jobmanager::leader::job::messages::{MasterCommand, TriggerPurpose};
use crate::jobmanager::leader::job::phase::Phase;

impl Dispatcher {
    /// Queues a request as the operation `id`. Returns `false` if it is rejected.
    pub(super) fn queue_trigger(&mut self, id: &str, job: JobId, trigger: Trigger) -> bool {
        let can_fall_back = matches!(trigger, Trigger::Stop { drain: false, .. });
        let is_accepted = self.jobs.get(&job).is_some_and(|job| !matches!(job.phase, Phase::Ending(_)));
        if !is_accepted || !self.operations.begin(id, OperationKind::Trigger(job, trigger.clone())) {
            return false;
        }

        let timer = match self.documents.job(&job.to_string()).and_then(|documents| documents.spec.as_ref()) {
            Some(spec) => FallbackTimer::start(&spec.value, self.now),
            None => FallbackTimer::start(&JobSpec::default(), self.now),
        };
        let step = TriggerStep::Queued;
        self.triggers.push(PendingTrigger {
            operation: id.to_owned(),
            job,
            trigger,
            step,
            is_directory_used: false,
            timer,
            fallback: if can_fall_back { StopFallback::Possible } else { StopFallback::Unavailable },
        });
        true
    }

    /// Sends the queued requests to their jobs' masters, and ends those that no master will handle.
    pub(super) fn dispatch_triggers(&mut self) {
        let mut ended = Vec::new();
        for pending in &mut self.triggers {
            let has_finished =
                || self.archive.get(pending.job).is_some_and(|job| job.status == JobStatus::Finished);
            let job = self.jobs.get(&pending.job);
            match (&pending.fallback, job) {
                (StopFallback::Unavailable | StopFallback::Possible, _) => {}
                (_, Some(_)) => continue,
                (StopFallback::Exported(outcome), None) => {
                    ended.push((pending.operation.clone(), outcome.clone()));
                    continue;
                }
                (_, None) => {}
            }

            let outcome = match (pending.step, job) {
                (TriggerStep::Sent(_), _) | (TriggerStep::Stopping(_), Some(_)) => continue,
                (TriggerStep::Stopping(checkpoint), None) if has_finished() => Ok(checkpoint),
                (_, None) => Err("the job has ended; check its status".to_owned()),
                (TriggerStep::Queued, Some(job)) => match (&job.phase, job.outage()) {
                    (Phase::Waiting(_), Some(reason)) => {
                        if pending.fallback == StopFallback::Possible && job.may_fall_back(pending.timer) {
                            continue;
                        }
                        Err(format!("the job cannot be started: {reason}"))
                    }
                    (_, Some(reason)) if matches!(pending.trigger, Trigger::Stop { drain: true, .. }) => {
                        if !pending.timer.is_past_grace_period(self.now) {
                            continue;
                        }
                        Err(format!(
                            "the job cannot be drained, because it is not running ({reason}); stop it without draining"
                        ))
                    }
                    (Phase::Running(_), _) => {
                        let purpose = TriggerPurpose::Operation(pending.operation.clone());
                        let command = MasterCommand::Trigger(pending.trigger.clone(), purpose);
                        self.effects.push(Effect::SendToMaster(pending.job, command));
                        pending.step = TriggerStep::Sent(job.master);
                        continue;
                    }
                    _ => continue,
                },
            };
            ended.push((pending.operation.clone(), outcome));
        }

        for (id, outcome) in ended {
            self.end_operation(&id, outcome);
        }
    }

    /// Why the stop of a job takes long, if it drains the job. Unlike other stops, it cannot use the last checkpoint.
    pub(crate) fn drain_wait_reason(&self, id: JobId) -> Option<String> {
        let drain = self.triggers.iter().find(|pending| {
            pending.job == id && matches!(pending.trigger, Trigger::Stop { drain: true, .. })
        })?;
        if !drain.timer.is_past_grace_period(self.now)
            || !self.jobs.get(&id)?.is_barrier_delayed(drain.timer, self.now)
        {
            return None;
        }
        Some(format!(
            "waiting for a slow task or sink to process its queued rows, in order to drain the job; \
             `streamkeeper stop {id}` stops it without draining"
        ))
    }

    /// Records that a master has sent the barrier of the savepoint at `path`.
    pub(super) fn on_savepoint_triggered(&mut self, path: &Path) {
        for pending in &mut self.triggers {
            pending.is_directory_used |=
                pending.trigger.savepoint().is_some_and(|savepoint| savepoint == path);
        }
    }

    /// Handles the response to an operation. A request that a replaced master has not completed is queued again.
    pub(super) fn on_operation_result(&mut self, id: &str, outcome: Result<CheckpointId, String>) {
        let pending = self.triggers.iter_mut().find(|pending| pending.operation == id);
        let job = pending.as_ref().and_then(|pending| self.jobs.get(&pending.job));
        let (Some(pending), Some(job)) = (pending, job) else { return self.end_operation(id, outcome) };
        // A stop completes once the job has ended, so that the client can reuse the job's name at once.
        if let (Trigger::Stop { .. }, Ok(checkpoint)) = (&pending.trigger, &outcome) {
            pending.step = TriggerStep::Stopping(*checkpoint);
            pending.fallback = StopFallback::Unavailable;
            return;
        }
        let Err(error) = &outcome else { return self.end_operation(id, outcome) };
        if pending.step == TriggerStep::Sent(job.master) {
            let obstacle = Obstacle::Failed(error.clone());
            match pending.fallback {
                StopFallback::Possible if job.may_fall_back(pending.timer) => {
                    self.effects.extend(pending.fall_back(obstacle));
                }
                StopFallback::Possible | StopFallback::Unavailable => return self.end_operation(id, outcome),
                StopFallback::Checking(_) => pending.fallback = StopFallback::Checking(obstacle),
                StopFallback::Cancelling(_) | StopFallback::Exported(_) => {}
            }
            pending.step = TriggerStep::Queued;
            return;
        }

        pending.step = TriggerStep::Queued;
        let is_stop = matches!(pending.trigger, Trigger::Stop { .. });
        let (Trigger::Savepoint(path) | Trigger::Stop { savepoint: path, .. }) = &mut pending.trigger else {
            return;
        };
        match job.handover.completed_savepoint(path) {
            Some(checkpoint) if is_stop => pending.step = TriggerStep::Stopping(checkpoint),
            Some(checkpoint) => self.end_operation(id, Ok(checkpoint)),
            None if pending.is_directory_used => {
                *path = new_savepoint_path(path.parent().unwrap_or(path), pending.job);
                pending.is_directory_used = false;
                self.operations.update(id, OperationKind::Trigger(pending.job, pending.trigger.clone()));
            }
            None => {}
        }
    }

    pub(super) fn end_operation(&mut self, id: &str, outcome: Result<CheckpointId, String>) {
        self.triggers.retain(|pending| pending.operation != id);
        if let (Some(operation), Err(reason)) = (self.operations.get(id), &outcome) {
            self.effects.push(Effect::Record(operation.asked.failure_entry(reason)));
        }
        self.operations.end(id, outcome);
    }
}

/// A path for a new savepoint of a job in `directory`, named as in Flink.
pub(super) fn new_savepoint_path(directory: &Path, job: JobId) -> PathBuf {
    directory.join(format!("savepoint-{}-{}", &job.to_string()[..6], &JobId::random().to_string()[..12]))
}
