//! Handles reports from TaskManagers and notifications from job masters.
//!
//! Invariant: an unexpected task inventory either describes tasks that were already told to stop, or predates
//! later commands. Every report reaches the job's master, or else the job gets a new master.

use streamkeeper_dataflow::base::ids::WorkerId;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::executor::order::{Inventory, Report};

use super::{Dispatcher, Effect};
use crate::jobmanager::leader::job::journal_entries;
use crate::jobmanager::leader::job::messages::{MasterAction, MasterCommand, MasterId};
use crate::jobmanager::leader::job::phase::Phase;
use crate::jobmanager::leader::job::pipeline_rules::use_pipeline_remedy;
use crate::rpc::message::FromTaskManager;
use crate::storage_probe::ProbeResponse;

/// Maximum number of reports that are buffered for a job master. Beyond it, the job is recovered again.
const MAX_UNDELIVERED_REPORTS: usize = 65_536;

impl Dispatcher {
    pub(super) fn on_message(&mut self, worker: &WorkerId, message: FromTaskManager) {
        self.record_sign_of_life(worker);
        match message {
            FromTaskManager::Heartbeat | FromTaskManager::LeaderConfirmed(_) => {}
            FromTaskManager::RequestLease(requested_at) => self.on_lease_request(worker, requested_at),
            FromTaskManager::Stopped => self.on_stopped(worker),
            FromTaskManager::Leaving => self.on_leaving(worker),
            FromTaskManager::Process(status, task_manager_ms) => {
                if let Some(task_manager) = self.task_managers.get_mut(worker) {
                    task_manager.process = status;
                    task_manager.clock_ahead_ms = task_manager_ms - self.now.unix_ms;
                }
                self.request_survey(worker);
            }
            FromTaskManager::Unreachable(addresses) => self.on_unreachable(worker, addresses),
            FromTaskManager::StorageProbed(file, is_shared) => {
                self.on_probe_response(ProbeResponse { worker: worker.clone(), file, is_shared });
            }
            FromTaskManager::SuspectEndpoints(suspects) => self.on_suspects(worker, suspects),
            FromTaskManager::EndpointsProbed(probe_id, is_reachable) => {
                self.on_endpoint_probed(Some(worker), probe_id, is_reachable);
            }
            FromTaskManager::Log(number, reply) => self.log_requests.on_response(worker, number, reply),
            FromTaskManager::Results(number, reply) => {
                self.result_requests.on_response(worker, number, reply)
            }
            FromTaskManager::Register(registration) => self.on_registered(registration),
            FromTaskManager::Inventory(id, request, inventory) => {
                self.on_inventory(worker, id, request, inventory);
            }
            FromTaskManager::MasterSnapshot(id, snapshot) => {
                // Ignore a snapshot unless an inventory is pending, because it may belong to an earlier job
                // with this id.
                let is_expected = self
                    .task_managers
                    .get(worker)
                    .is_some_and(|task_manager| task_manager.pending_inventories.contains_key(&id));
                if is_expected && let Some(job) = self.jobs.get(&id) {
                    job.handover.record_snapshot(snapshot.into());
                }
            }
            FromTaskManager::Report(id, report) => self.on_report(worker, id, report),
            FromTaskManager::Blocked(id, blocked) => {
                // The TaskManager resends this report, so it is not buffered for a job without a master.
                if self.jobs.get(&id).is_some_and(|job| matches!(job.phase, Phase::Running(_))) {
                    self.effects
                        .push(Effect::SendToMaster(id, MasterCommand::Blocked(worker.clone(), blocked)));
                }
            }
            FromTaskManager::Idle(id, since) => {
                // Without a master, drop the report: the next master assumes that the job is active.
                if self.jobs.get(&id).is_some_and(|job| matches!(job.phase, Phase::Running(_))) {
                    self.effects.push(Effect::SendToMaster(id, MasterCommand::Idle(worker.clone(), since)));
                }
            }
            FromTaskManager::Tasks(progress) => {
                for (id, tasks) in progress {
                    self.probe_storage_if_stuck(id, &tasks);
                    if let Some(job) = self.jobs.get_mut(&id) {
                        tasks.into_iter().for_each(|task| job.graph.on_progress(worker, task, self.now));
                    }
                }
            }
        }
    }

    fn on_inventory(
        &mut self,
        worker: &WorkerId,
        id: JobId,
        request: MasterId,
        inventory: Option<Inventory>,
    ) {
        let Some(task_manager) = self.task_managers.get_mut(worker) else { return };
        if task_manager.pending_inventories.get(&id) != Some(&request) {
            return;
        }
        task_manager.pending_inventories.remove(&id);

        let (Some(job), Some(inventory)) = (self.jobs.get_mut(&id), inventory) else { return };
        match &job.phase {
            Phase::Recovering(_) | Phase::Reconciling(_) | Phase::Waiting(_) => {
                job.take_inventory(worker, inventory, self.now);
            }
            // The inventory arrived after the timeout, so no master has adopted these tasks.
            Phase::Starting(_) | Phase::Running(_) => {
                let why = format!("TaskManager {worker} reported tasks of this job too late");
                self.replace_master(id, None, &why);
            }
            Phase::Ending(_) => {}
        }
    }

    fn on_report(&mut self, worker: &WorkerId, id: JobId, mut report: Report) {
        let incompatibility = self.incompatibility(id, &report);
        if incompatibility.is_none() {
            self.count_failure(worker, id, &report);
        }
        let Some(job) = self.jobs.get_mut(&id) else { return };
        if let Report::Exited(_, Some(error)) = &mut report
            && job.documents.spec.as_ref().is_some_and(|active| active.spec.role().is_pipeline())
        {
            use_pipeline_remedy(error);
        }
        self.effects.extend(journal_entries::report_entry(id, job, worker, &report).map(Effect::Record));
        job.graph.on_report(worker, &report, self.now);

        if let Report::Exited(task, Some(error)) = &report
            && job.upgrade.record_task_failure(*task)
        {
            let reason = error.to_string();
            return self.roll_back(id, &reason);
        }
        if let Some(reason) = incompatibility {
            return self.exclude(worker, id, &reason);
        }

        let report = MasterCommand::Report(worker.clone(), report);
        if let Phase::Running(_) = job.phase {
            self.effects.push(Effect::SendToMaster(id, report));
        } else if let Some(undelivered) = job.phase.undelivered() {
            undelivered.push(report);
            if undelivered.len() >= MAX_UNDELIVERED_REPORTS {
                self.recover_again(id, None, "too many reports arrived before the job had a master");
            }
        }
    }

    /// Records a job master's action in the journal and the execution graph.
    pub(super) fn on_action(&mut self, id: JobId, action: MasterAction) {
        if let MasterAction::TriggerCheckpoint(_, _, Some(savepoint)) = &action {
            self.on_savepoint_triggered(savepoint.as_ref());
        }
        if let MasterAction::CompleteCheckpoint(checkpoint) = action {
            self.count_checkpoint(id, checkpoint);
        }
        if matches!(action, MasterAction::Restart { .. } | MasterAction::AbortCheckpoint(_)) {
            self.probe_storage_of(id);
        }
        if let Some(job) = self.jobs.get_mut(&id) {
            self.effects.extend(journal_entries::action_entry(id, job, &action).map(Effect::Record));
            let trial_failure = match &action {
                MasterAction::Restart { reason, .. } if job.upgrade.record_restart() => Some(reason.clone()),
                _ => None,
            };
            job.graph.on_action(action, self.now);
            if let Some(reason) = trial_failure {
                self.roll_back(id, &reason);
            }
        }
    }
}
