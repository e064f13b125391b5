//! Upgrades a running job: replaces its spec with a new version.
//!
//! The request is in the job's `desired` document, with an id of its own; the outcome is in its `status`. The
//! leader takes a savepoint to roll back to, and then a checkpoint. As for a rescale, it then starts a new
//! job master, which runs the new spec (`job_master/version.rs`). The new version is on trial until it
//! completes a checkpoint: if it fails before that, the old version resumes where it stopped. A job that can
//! take no savepoint switches at its last checkpoint (`job/fallback.rs`).
//!
//! Invariant: each upgrade is retried until it has exactly one outcome, and every leader sees either the old
//! spec or the new one.

use std::path::PathBuf;

use streamkeeper_cluster_common::journal::{JournalEntry, Kind};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::checkpoint::savepoint::UPGRADE_SUFFIX;
use streamkeeper_dataflow::job::JobStatus;
use streamkeeper_dataflow::job::trigger::Trigger;
use streamkeeper_diagnostics::warn;

use super::triggers::new_savepoint_path;
use super::{Dispatcher, Effect};
use crate::jobmanager::documents::desired::{
    UpgradeRequest, UpgradeState, UpgradeStatus, stored_upgrade_status, with_upgrade_status,
};
use crate::jobmanager::leader::job::ManagedJob;
use crate::jobmanager::leader::job::backoff::StartError;
use crate::jobmanager::leader::job::fallback::{FallbackTimer, Obstacle};
use crate::jobmanager::leader::job::messages::{MasterCommand, MasterId, TriggerPurpose};
use crate::jobmanager::leader::job::phase::Phase;
use crate::jobmanager::leader::job::upgrade::{SwitchPoint, UpgradeStep};

impl Dispatcher {
    /// Starts the pending upgrades that can proceed now.
    pub(super) fn begin_upgrades(&mut self) {
        let pending = self.jobs.iter().filter(|(_, job)| awaits_switch(job));
        let pending: Vec<JobId> = pending.map(|(id, _)| *id).collect();
        for id in pending {
            self.begin_upgrade(id);
        }
    }

    /// Whether an upgrade may have to fall back to the last checkpoint as time passes.
    pub(super) fn has_waiting_upgrades(&self) -> bool {
        self.jobs.values().any(awaits_switch)
    }

    fn begin_upgrade(&mut self, id: JobId) {
        let Some(job) = self.jobs.get_mut(&id) else { return };
        let Some(request) = &job.upgrade.request else { return };
        let timer =
            *job.upgrade.timer.get_or_insert_with(|| FallbackTimer::start_upgrade(&request.spec, self.now));
        let obstacle = match job.savepoint_obstacle(timer, self.now) {
            Some(Obstacle::Backpressure) if job.upgrade.awaits_barrier => None,
            obstacle => obstacle,
        };
        let can_trigger = matches!(&job.phase, Phase::Running(master) if master.all_tasks_run)
            && !job.rescale.is_busy()
            && job.upgrade.due_request(&job.documents.status.lock(), self.now.ms).is_some();
        if !can_trigger && obstacle.is_none() {
            return;
        }

        let slots = request.parallelism as usize;
        if request.parallelism > job.rescale.current_parallelism && !self.slots.lock().has_room(id, slots) {
            job.upgrade.step = UpgradeStep::Idle;
            let reason = format!("the new version needs {slots} slots, which are not available");
            return self.reject_upgrade(id, None, &reason);
        }
        if let Some(obstacle) = obstacle {
            return self.upgrade_from_last_checkpoint(id, obstacle);
        }

        tracing::info!("upgrading job {id} ({}): {}", job.name, request.id);
        let trigger;
        (trigger, job.upgrade.step) = match savepoint_path(request, id) {
            None => (Trigger::Checkpoint, UpgradeStep::Checkpoint(None)),
            Some(savepoint) => (Trigger::Savepoint(savepoint.clone()), UpgradeStep::Savepoint(savepoint)),
        };
        let purpose = TriggerPurpose::Upgrade(id, job.master);
        self.effects.push(Effect::SendToMaster(id, MasterCommand::Trigger(trigger, purpose)));
    }

    fn upgrade_from_last_checkpoint(&mut self, id: JobId, obstacle: Obstacle) {
        let Some(job) = self.jobs.get_mut(&id) else { return };
        let why = format!("to continue with the new version from the last checkpoint, because {obstacle}");
        let savepoint = job.upgrade.request.as_ref().and_then(|request| savepoint_path(request, id));

        job.upgrade.awaits_barrier = obstacle == Obstacle::Backpressure;
        job.upgrade.step = UpgradeStep::Switch(SwitchPoint { savepoint, fallback: Some(obstacle) });
        job.rescale.interrupt();
        job.graph.abandon_checkpoint(self.now);
        self.recover_again(id, None, &why);
    }

    /// Handles the outcome of the savepoint or checkpoint for an upgrade.
    pub(super) fn on_upgrade(&mut self, id: JobId, master: MasterId, outcome: Result<CheckpointId, String>) {
        let Some(job) = self.jobs.get_mut(&id).filter(|job| job.master == master) else { return };
        if !matches!(job.phase, Phase::Running(_)) {
            return;
        }
        match (job.upgrade.step.clone(), outcome) {
            (UpgradeStep::Savepoint(savepoint), Ok(_)) => {
                job.upgrade.step = UpgradeStep::Checkpoint(Some(savepoint));
                let trigger =
                    MasterCommand::Trigger(Trigger::Checkpoint, TriggerPurpose::Upgrade(id, master));
                self.effects.push(Effect::SendToMaster(id, trigger));
            }
            (UpgradeStep::Checkpoint(savepoint), Ok(_)) => {
                job.upgrade.step = UpgradeStep::Switch(SwitchPoint { savepoint, fallback: None });
                self.replace_master(id, None, "to continue with the new version");
            }
            (step @ (UpgradeStep::Savepoint(_) | UpgradeStep::Checkpoint(_)), Err(reason)) => {
                let timer = job.upgrade.timer;
                if timer.is_some_and(|timer| job.may_fall_back(timer) && timer.is_past_grace_period(self.now))
                {
                    return self.upgrade_from_last_checkpoint(id, Obstacle::Failed(reason));
                }

                warn!(Retry, "the upgrade of job {id} ({}) is postponed: {reason}", job.name);
                let savepoint = match step {
                    UpgradeStep::Checkpoint(savepoint) => savepoint,
                    _ => None,
                };
                if job.upgrade.record_trigger_failure(self.now.ms) {
                    self.reject_upgrade(id, savepoint, &reason);
                }
            }
            _ => {}
        }
    }

    /// Completes an upgrade if the new version has taken the `latest` checkpoint, which ends its trial
    /// period.
    pub(super) fn end_trial(&mut self, id: JobId, latest: Option<CheckpointId>) {
        let Some(job) = self.jobs.get_mut(&id) else { return };
        if job.upgrade.on_checkpoint_completed(latest) {
            tracing::info!("job {id} ({}) was upgraded to its new version", job.name);
            let upgraded = JournalEntry::new(Kind::JobUpgraded).job(id).actor("leader").subject(&job.name);
            self.effects.push(Effect::Record(upgraded.reason("the new version has completed a checkpoint")));
        }
    }

    /// Rolls back a job whose new version failed terminally before its first checkpoint. Returns whether it
    /// rolled back.
    pub(super) fn roll_back_failed_trial(&mut self, id: JobId) -> bool {
        let Some(job) = self.jobs.get(&id) else { return false };
        let has_failed_trial = job.status == JobStatus::Failed && job.upgrade.is_on_trial();
        if !has_failed_trial || job.external_failure.is_some() || job.cancelled {
            return false;
        }
        let reason = job.graph.failures.entries.back();
        let reason = reason.map_or("the new version failed", |failure| failure.message.as_str()).to_owned();
        self.roll_back(id, &reason);
        true
    }

    /// Rolls a job back if the version of `upgrade` runs, and has completed no checkpoint.
    pub(super) fn abort_trial(&mut self, id: JobId, upgrade: &str, reason: &str) {
        let Some(job) = self.jobs.get(&id) else { return };
        let is_current =
            stored_upgrade_status(&job.documents.status.lock()).is_some_and(|status| status.id == upgrade);
        let can_roll_back = job.phase.master().is_some() && !job.upgrade.is_busy() && !job.cancelled;
        if is_current && job.upgrade.is_on_trial() && can_roll_back {
            self.roll_back(id, reason);
        }
    }

    /// Rejects an upgrade whose master failed to start, and resumes the current version. Returns whether it
    /// did.
    pub(super) fn reject_unstartable_upgrade(&mut self, id: JobId, why: &StartError) -> bool {
        let (StartError::Recoverable(reason) | StartError::Fatal(reason)) = why else { return false };
        let Some(job) = self.jobs.get_mut(&id) else { return false };
        let UpgradeStep::Switch(point) = job.upgrade.step.clone() else { return false };
        job.upgrade.step = UpgradeStep::Idle;
        self.reject_upgrade(id, point.completed_savepoint(), reason);
        self.replace_master(id, None, "to continue with the current version");
        true
    }

    /// Rolls a job back to its previous version.
    pub(super) fn roll_back(&mut self, id: JobId, reason: &str) {
        let Some(job) = self.jobs.get_mut(&id) else { return };
        tracing::error!(
            "the new version of job {id} ({}) failed; rolling back to the previous one: {reason}",
            job.name
        );
        let entry = JournalEntry::new(Kind::JobRolledBack).job(id).actor("leader").subject(&job.name);
        self.effects.push(Effect::Record(entry.reason(reason)));
        job.upgrade.roll_back(reason);
        job.status = JobStatus::Restarting;
        self.replace_master(id, None, "to roll back to the previous version");
    }

    fn reject_upgrade(&mut self, id: JobId, savepoint: Option<PathBuf>, reason: &str) {
        let Some(job) = self.jobs.get_mut(&id) else { return };
        let Some(request) = &job.upgrade.request else { return };
        tracing::error!("job {id} ({}) was not upgraded: {reason}", job.name);
        let entry = JournalEntry::new(Kind::JobUpgradeFailed).job(id).actor("leader").subject(&job.name);
        self.effects.push(Effect::Record(entry.reason(reason)));
        let outcome = UpgradeStatus::failed(&request.id, UpgradeState::Refused, savepoint, reason);
        {
            // Update the cached status before the write, so that the upgrade is not attempted again.
            let mut status = job.documents.status.lock();
            *status = with_upgrade_status(status.clone(), &outcome);
        }
        self.effects.push(Effect::WriteUpgradeStatus(id, job.documents.status.clone(), outcome));
    }
}

/// Whether a job has an upgrade request that no master has taken up. A master that lacks slots runs the new
/// version without having stored it, so the request has no status yet.
fn awaits_switch(job: &ManagedJob) -> bool {
    let Some(request) = job.upgrade.pending_request(&job.documents.status.lock()) else { return false };
    let is_taken_up = job.phase.master().is_some()
        && job.upgrade.started_request.as_ref() == Some(&request.id)
        && job.documents.spec.as_ref().is_some_and(|spec| !spec.is_written);
    let is_switching = matches!(job.upgrade.step, UpgradeStep::Switch(_) | UpgradeStep::RollBack(_));
    !is_taken_up && !is_switching && !job.cancelled
}

/// A new path for the savepoint of an upgrade, if the request asks for one.
fn savepoint_path(request: &UpgradeRequest, job: JobId) -> Option<PathBuf> {
    let directory = &request.savepoint_directory;
    if directory.as_os_str().is_empty() {
        return None;
    }
    let mut path = new_savepoint_path(directory, job).into_os_string();
    path.push(UPGRADE_SUFFIX);
    Some(path.into())
}
