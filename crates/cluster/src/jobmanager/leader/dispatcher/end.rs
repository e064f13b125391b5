//! Job termination: a job finishes, is cancelled, or fails.
//!
//! Invariant: a job has ended only once its result is stored. If ZooKeeper rejects that write, it is retried.
//! The write waits for the leases of disconnected TaskManagers, because another job may succeed the ended one.

use streamkeeper_cluster_common::journal::{JournalEntry, Kind};
use streamkeeper_coordination::jobs::JobState;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::job::JobStatus;
use streamkeeper_dataflow::job::trigger::Trigger;

use super::{Dispatcher, Effect};
use crate::jobmanager::leader::job::journal_entries;
use crate::jobmanager::leader::job::messages::{MasterCommand, MasterId};
use crate::jobmanager::leader::job::phase::{PendingTermination, Phase, Termination};
use crate::rpc::message::Command;

/// How often an ending job checks whether the leases of its disconnected TaskManagers have expired.
const LEASE_CHECK_INTERVAL_MS: u64 = 100;

impl Dispatcher {
    /// Cancels a job, and records the reason in the journal.
    pub(super) fn cancel(&mut self, id: JobId, reason: &str) {
        let Some(job) = self.jobs.get_mut(&id).filter(|job| !job.cancelled) else { return };
        job.cancelled = true;
        job.cancelled_ms = self.now.ms;
        let cancelling = JournalEntry::new(Kind::JobCancelling).job(id).subject(&job.name).reason(reason);
        self.effects.push(Effect::Record(cancelling));
        match &job.phase {
            Phase::Running(_) => self.effects.push(Effect::SendToMaster(id, MasterCommand::Cancel)),
            Phase::Waiting(_) | Phase::Reconciling(_) => self.end(id, JobState::Canceled, None),
            // The cancellation is applied once the documents are read or the master has started.
            Phase::Recovering(_) | Phase::Starting(_) | Phase::Ending(_) => {}
        }
    }

    /// Handles a status change from a job master.
    pub(super) fn on_status(&mut self, id: JobId, master: MasterId, status: JobStatus) {
        let Some(job) = self.jobs.get_mut(&id).filter(|job| job.master == master) else { return };
        self.effects.extend(journal_entries::status_entry(id, job, status).map(Effect::Record));
        job.on_status(status);
        self.check_drains_at = Some(self.now.ms);
        self.finalize_if_terminal(id);
    }

    /// Finalizes a job if its master has reported a terminal status.
    pub(super) fn finalize_if_terminal(&mut self, id: JobId) {
        let has_ended =
            |status| matches!(status, JobStatus::Finished | JobStatus::Canceled | JobStatus::Failed);
        if !self.jobs.get(&id).is_some_and(|job| has_ended(job.status)) || self.roll_back_failed_trial(id) {
            return;
        }
        let Some(job) = self.jobs.get_mut(&id) else { return };
        // If the master is still starting, the job is finalized later, from `on_started`.
        if matches!(job.phase, Phase::Running(_)) {
            job.phase = Phase::Ending(None);
            let mut stops =
                self.triggers.iter().filter(|pending| pending.job == id && job.status == JobStatus::Finished);
            let stop_savepoint = stops.find_map(|pending| match &pending.trigger {
                Trigger::Stop { savepoint, .. } => Some(savepoint.clone()),
                _ => None,
            });
            self.effects.push(Effect::Finalize {
                job: id,
                master: job.master,
                external_failure: job.external_failure.take(),
                settings: job.graph.settings.clone().map(Box::new),
                savepoint: stop_savepoint.or_else(|| job.stop_savepoint.clone()),
                status: job.documents.status.clone(),
            });
        }
    }

    /// Fails a job for a cause outside its master.
    pub(super) fn fail_externally(&mut self, id: JobId, reason: String) {
        let Some(job) = self.jobs.get_mut(&id) else { return };
        job.external_failure = Some(reason);
        if matches!(job.phase, Phase::Running(_)) {
            self.effects.push(Effect::SendToMaster(id, MasterCommand::Cancel));
        }
    }

    /// Ends a job that has no master. Its tasks, if there are any, stop.
    pub(super) fn end(&mut self, id: JobId, state: JobState, error: Option<String>) {
        let Some(job) = self.jobs.get_mut(&id) else { return };
        job.phase = Phase::Ending(None);
        job.status = if state == JobState::Canceled { JobStatus::Canceled } else { JobStatus::Failed };
        let savepoint = job.stop_savepoint.clone();
        let termination = Termination {
            job: id,
            state,
            error: error.map(Into::into),
            savepoint,
            settings: job.graph.settings.clone(),
        };
        self.close_on_all_task_managers(id);
        self.write_result(Box::new(termination));
    }

    /// Writes a job's result, or postpones that while a TaskManager that cannot be told to stop holds its lease.
    pub(super) fn write_result(&mut self, termination: Box<Termination>) {
        let id = termination.job;
        let is_leased = {
            let slots = self.slots.lock();
            slots.reserved(id).iter().any(|worker| {
                !slots.is_connected(worker)
                    && !self.dead_task_managers.contains(worker)
                    && !slots.leases.has_expired(worker, self.now.ms)
            })
        };

        let Some(job) = self.jobs.get_mut(&id) else { return };
        if is_leased {
            let retry_at_ms = self.now.ms + LEASE_CHECK_INTERVAL_MS;
            job.phase = Phase::Ending(Some(PendingTermination { termination, retry_at_ms }));
        } else {
            self.effects.push(Effect::End(termination, job.documents.status.clone()));
        }
    }

    /// Schedules a retry after a job's result could not be stored. The job is not shown as ended until the
    /// write succeeds.
    pub(super) fn on_result_write_failed(&mut self, termination: Box<Termination>, reason: &str) {
        let id = termination.job;
        let retry_ms = self.back_off(id, format!("cannot write the job's result to ZooKeeper: {reason}"));
        if let Some(job) = self.jobs.get_mut(&id) {
            job.phase = Phase::Ending(Some(PendingTermination { termination, retry_at_ms: retry_ms }));
        }
    }

    /// Archives a job whose result has been stored.
    pub(super) fn on_ended(&mut self, id: JobId) {
        self.close_on_all_task_managers(id);
        self.ended_jobs.insert(id);
        if let Some(mut job) = self.jobs.remove(&id) {
            job.graph.on_end(job.status == JobStatus::Finished, self.now);
            self.archive.insert(id, job);
        }
        self.remove_job(id);
    }

    /// Removes a job and releases its slots.
    pub(super) fn remove_job(&mut self, id: JobId) {
        self.jobs.remove(&id);
        self.effects.push(Effect::DropMaster(id));
        self.slots.lock().release(id);
        self.resources_changed();
    }

    fn close_on_all_task_managers(&mut self, id: JobId) {
        let close = |worker: &String| Effect::Send(worker.clone(), Command::Close(id));
        self.effects.extend(self.task_managers.keys().map(close));
    }
}
