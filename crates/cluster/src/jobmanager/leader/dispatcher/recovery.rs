//! Job recovery: reads a job's documents and starts a job master for it, replacing the previous one.
//!
//! A new leader recovers all jobs. Any leader also recovers a job whose master may have missed messages, or
//! must be replaced.

use std::collections::BTreeSet;

use streamkeeper_cluster_common::journal::{JournalEntry, Kind};
use streamkeeper_coordination::jobs::{DesiredState, JobState};
use streamkeeper_dataflow::base::ids::WorkerId;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::executor::order::Order;
use streamkeeper_dataflow::job::JobStatus;

use super::{Dispatcher, Effect};
use crate::jobmanager::documents::RecoveredJob;
use crate::jobmanager::documents::desired::stored_upgrade_status;
use crate::jobmanager::leader::job::ManagedJob;
use crate::jobmanager::leader::job::backoff::{StartError, StartRetry};
use crate::jobmanager::leader::job::messages::{MasterCommand, MasterId};
use crate::jobmanager::leader::job::phase::{InventoryStatus, Phase};
use crate::jobmanager::leader::job::rescale::RescaleStep;
use crate::jobmanager::leader::job::start::{StartRequest, StartedJob};
use crate::jobmanager::leader::job::upgrade::NextVersion;
use crate::rpc::message::Command;

impl Dispatcher {
    /// Replaces a job's master by the same procedure as after a leader change. Does nothing if the job has no
    /// master yet.
    pub(super) fn replace_master(&mut self, id: JobId, except: Option<&WorkerId>, why: &str) {
        if self.jobs.get(&id).is_some_and(|job| job.phase.master().is_some()) {
            self.recover_again(id, except, why);
        }
    }

    /// Recovers a job again, and records the reason in the journal.
    pub(super) fn recover_again(&mut self, id: JobId, except: Option<&WorkerId>, why: &str) {
        let Some(job) = self.jobs.get(&id) else { return };
        let entry = JournalEntry::new(Kind::JobAdopted).job(id).actor("leader").subject(&job.name);
        self.record(entry.reason(why));
        self.recover(id, except);
    }

    /// Rereads a job's documents, asks the TaskManagers for inventories of its tasks, and replaces its
    /// master, if any. `except` is a registering TaskManager, which sends its inventory without a request.
    pub(super) fn recover(&mut self, id: JobId, except: Option<&WorkerId>) {
        let Some(job) = self.jobs.get_mut(&id) else { return };
        self.latest_master += 1;
        let master = self.latest_master;
        job.recover(master);
        // Fence the old master first, so that its commands cannot invalidate the inventories.
        self.effects.push(Effect::Recover(id, master));
        for (worker, task_manager) in
            self.task_managers.iter_mut().filter(|(worker, _)| Some(*worker) != except)
        {
            task_manager.pending_inventories.insert(id, master);
            self.effects.push(Effect::Send(worker.clone(), Command::TakeInventory(id, master)));
        }
    }

    /// Handles the result of reading a job's documents.
    pub(super) fn on_recovered(
        &mut self,
        id: JobId,
        master: MasterId,
        recovered: Result<Box<RecoveredJob>, StartError>,
    ) {
        let Some(job) = self.jobs.get_mut(&id).filter(|job| job.master == master) else { return };
        let recovered = match recovered {
            Ok(recovered) => recovered,
            Err(why) => return self.on_start_error(id, why),
        };
        if job.documents.spec.as_ref().is_some_and(|cached| cached.is_modified_externally(&recovered.spec)) {
            let reason = "the job's `spec` was modified directly in ZooKeeper: restoring it";
            return self.on_start_error(id, StartError::Recoverable(reason.into()));
        }

        job.name.clone_from(&recovered.spec.name);
        if !std::mem::replace(&mut job.is_journaled, true) {
            self.effects.push(Effect::Record(discovery_entry(id, &recovered)));
        }

        let status = recovered.documents.status.as_ref().map(|status| status.value.clone());
        let status = status.unwrap_or_default();
        if let Some(stored) = stored_upgrade_status(&status) {
            job.upgrade.on_stored_status(&stored);
        }
        *job.documents.status.lock() = status;

        job.is_table = recovered.spec.role().is_table() || recovered.spec.role().is_shared_reader();
        if job.is_table || crate::plan_version::generations(&recovered.spec).is_shadow() {
            self.slots.lock().mark_table(id);
        }
        if let Some(details) = &recovered.details {
            self.slots.lock().reserve(id, details.slots.clone());
            // A TaskManager without a znode may only have lost its session, so probe its port.
            for worker in details.workers() {
                if !self.task_managers.contains_key(&worker.id)
                    && self
                        .probed_addresses
                        .insert(worker.id.clone(), worker.exchange_address.clone())
                        .is_none()
                {
                    self.effects.push(Effect::Probe(worker.id, worker.exchange_address));
                }
            }
        }

        let desired = recovered.documents.desired.as_ref().map(|desired| desired.value.state);
        if desired == Some(DesiredState::Canceled) {
            return self.end(id, JobState::Canceled, None);
        }
        job.reconcile(*recovered, self.now);
    }

    /// Restarts the timeouts for disconnected TaskManagers once ZooKeeper is reachable again.
    pub(super) fn on_resumed(&mut self) {
        self.slots.lock().resume(self.now.ms);
        for job in self.jobs.values_mut() {
            if let Phase::Reconciling(waiting) = &mut job.phase {
                waiting.since_ms = self.now.ms;
            }
        }
    }

    /// Starts the masters of jobs that have finished waiting for inventories.
    pub(super) fn start_reconciled(&mut self) {
        let ready: Vec<JobId> = {
            let slots = self.slots.lock();
            // Treat a TaskManager as dead if another one has registered at its address. With a fixed port, a
            // restarted process accepts the probe meant for its dead predecessor.
            let has_successor = |worker: &WorkerId| {
                let address = self.probed_addresses.get(worker).filter(|address| !address.is_empty());
                let mut members = self.task_managers.keys().filter_map(|other| slots.member(other));
                members.any(|member| Some(&member.worker.exchange_address) == address)
            };
            let inventory_status = |id: &JobId, worker: &WorkerId| match self.task_managers.get(worker) {
                Some(task_manager) if !task_manager.pending_inventories.contains_key(id) => {
                    InventoryStatus::Settled
                }
                Some(_) if slots.is_connected(worker) => InventoryStatus::Expected,
                None if self.dead_task_managers.contains(worker) || has_successor(worker) => {
                    InventoryStatus::Settled
                }
                _ if !slots.leases.has_expired(worker, self.now.ms) => InventoryStatus::Leased,
                // Without ZooKeeper, the leader may be the one that is cut off.
                _ if slots.is_suspended() => InventoryStatus::Expected,
                _ => InventoryStatus::Disconnected,
            };
            let is_ready = |id: &JobId, job: &ManagedJob| match &job.phase {
                Phase::Reconciling(waiting) => {
                    waiting.is_done_waiting(self.now.ms, |worker| inventory_status(id, worker))
                }
                _ => false,
            };
            self.jobs.iter().filter(|(id, job)| is_ready(id, job)).map(|(id, _)| *id).collect()
        };
        ready.into_iter().for_each(|id| self.start(id));
    }

    fn start(&mut self, id: JobId) {
        let Some(job) = self.jobs.get_mut(&id) else { return };
        debug_assert!(
            matches!(job.phase, Phase::Reconciling(_)),
            "job {id} has not waited for its inventories"
        );
        let Some((mut recovered, inventories)) = job.start() else { return };
        self.apply_move(id, &mut recovered, &inventories);
        let Some(job) = self.jobs.get_mut(&id) else { return };
        let version = job.upgrade.next_version(job.rescale.current_parallelism);
        job.upgrade.started_request = match &version {
            Some(NextVersion::Wanted { request, .. }) => Some(request.id.clone()),
            _ => None,
        };
        if version.is_some() {
            // Drop the cached spec, because the master may store a new one without notifying the dispatcher.
            job.documents.spec = None;
        }

        let request = StartRequest {
            job: id,
            master: job.master,
            recovered,
            jobs: self.documents.clone(),
            inventories,
            parallelism: match job.rescale.step {
                RescaleStep::Planned(wanted) => Some(wanted),
                _ => None,
            },
            version,
            handover: job.handover.clone(),
            status: job.documents.status.clone(),
            slot_shortage: job.phase.master().map(|master| master.slot_shortage.clone()).unwrap_or_default(),
        };
        self.effects.push(Effect::Start(Box::new(request)));
    }

    /// Handles the result of starting a job master.
    pub(super) fn on_started(
        &mut self,
        id: JobId,
        master: MasterId,
        started: Result<Box<StartedJob>, StartError>,
    ) {
        let Some(job) = self.jobs.get_mut(&id).filter(|job| job.master == master) else { return };
        let started = match started {
            Ok(started) => started,
            Err(why) if self.reject_unstartable_upgrade(id, &why) => return,
            Err(why) => return self.on_start_error(id, why),
        };

        let before = job.rescale.current_parallelism;
        let after = started.parallelism;
        let undelivered = job.on_started(*started, self.now);
        if before != after && before != 0 {
            let rescaled = JournalEntry::new(Kind::JobRescaled).job(id).actor("leader").subject(&job.name);
            let cause =
                job.scaling.target_reason.take().map_or_else(String::new, |cause| format!(": {cause}"));
            let reason = format!("from parallelism {before} to {after}{cause}");
            self.effects.push(Effect::Record(rescaled.reason(reason)));
        }

        let must_cancel = job.cancelled || job.external_failure.is_some();
        let cancel = must_cancel.then_some(MasterCommand::Cancel);
        // Always send `ResourcesChanged`: slots may have been freed after the master checked for them, but
        // before it could be notified.
        let commands = cancel.into_iter().chain(undelivered).chain([MasterCommand::ResourcesChanged]);
        self.effects.extend(commands.map(|command| Effect::SendToMaster(id, command)));
        self.finalize_if_terminal(id);
    }

    /// Removes, fails or retries a job whose master could not be started.
    pub(super) fn on_start_error(&mut self, id: JobId, why: StartError) {
        match why {
            StartError::Gone => self.remove_job(id),
            StartError::Fatal(reason) => self.end(id, JobState::Failed, Some(reason)),
            StartError::Recoverable(reason) => self.schedule_start_retry(id, reason),
        }
    }

    /// Schedules a retry of the job's start. Its tasks keep running.
    fn schedule_start_retry(&mut self, id: JobId, reason: String) {
        if self.jobs.get(&id).is_some_and(|job| job.cancelled) {
            return self.end(id, JobState::Canceled, None);
        }
        let until = self.back_off(id, reason);
        let Some(job) = self.jobs.get_mut(&id) else { return };
        if job.status == JobStatus::Failed {
            job.status = JobStatus::Restarting;
        }
        job.phase = Phase::Waiting(until);

        // Resume any tasks that were paused for the interrupted rescale.
        job.rescale.interrupt();
        let vertices: BTreeSet<_> = (0..job.graph.vertices.len()).collect();
        if !vertices.is_empty() {
            for worker in self.task_managers.keys() {
                let resume = Command::Order(id, Order::Resume(vertices.clone()));
                self.effects.push(Effect::Send(worker.clone(), resume));
            }
        }
        self.restore_spec(id);
    }

    /// Advances a job's backoff and returns the retry time. Journals the reason only if it has changed.
    pub(super) fn back_off(&mut self, id: JobId, reason: String) -> u64 {
        let Some(job) = self.jobs.get_mut(&id) else { return 0 };
        let backoff = StartRetry::after_failure(job.backoff.as_ref(), reason);
        if job.backoff.as_ref().is_none_or(|before| before.reason != backoff.reason) {
            let entry = JournalEntry::new(Kind::JobWaiting).job(id).actor("leader").subject(&job.name);
            let entry = entry.reason(format!("{}; retrying", backoff.reason));
            self.effects.push(Effect::Record(entry));
        }
        let until = self.now.ms + backoff.delay_ms();
        job.backoff = Some(backoff);
        until
    }

    /// Retries the result writes and job starts whose backoff has expired.
    pub(super) fn run_due_retries(&mut self) {
        let now = self.now.ms;
        let mut terminations = Vec::new();
        for job in self.jobs.values_mut() {
            if let Phase::Ending(pending) = &mut job.phase
                && let Some(due) = pending.take_if(|pending| pending.retry_at_ms <= now)
            {
                terminations.push(due.termination);
            }
        }
        terminations.into_iter().for_each(|termination| self.write_result(termination));

        let is_due = |job: &ManagedJob| matches!(job.phase, Phase::Waiting(until) if until <= now);
        let due: Vec<JobId> = self.jobs.iter().filter(|(_, job)| is_due(job)).map(|(id, _)| *id).collect();
        due.into_iter().for_each(|id| self.recover(id, None));
    }
}

/// The journal entry for a job that is new to this leader: either submitted or adopted.
fn discovery_entry(id: JobId, job: &RecoveredJob) -> JournalEntry {
    let entry = match job.details {
        None => JournalEntry::new(Kind::JobSubmitted),
        Some(_) => {
            let latest = job.completed_checkpoint();
            let latest = latest.map_or_else(|| "no checkpoint".into(), |id| format!("checkpoint {id}"));
            let reason = format!("submitted before this JobManager became leader; {latest} is complete");
            JournalEntry::new(Kind::JobAdopted).actor("leader").reason(reason)
        }
    };
    entry.job(id).subject(&job.spec.name)
}
