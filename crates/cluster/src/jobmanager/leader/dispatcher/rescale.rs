//! Rescales a running job, or rebalances its slots onto new TaskManagers.
//!
//! The requested parallelism is in the job's `desired` document, and the current one in its assignment. When
//! they differ and enough slots are free, or when slots should be rebalanced, the leader triggers a
//! checkpoint after which the tasks pause. It then starts a new job master, which replans the job. The job
//! id, attempt numbers and checkpoints continue, and tasks keep the state that does not move.
//!
//! Invariant: the new parallelism is stored together with the slots, before any task starts with it. Until
//! then, a new leader resumes at the old parallelism and restarts the rescale. Paused tasks are adopted
//! whether or not the rescale succeeds. A job that is waiting for slots that the new parallelism does not
//! need is rescaled from its latest checkpoint, because its tasks cannot take a new one.

use streamkeeper_cluster_common::journal::{JournalEntry, Kind};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::job::trigger::Trigger;

use super::{Dispatcher, Effect};
use crate::jobmanager::leader::job::messages::{MasterCommand, MasterId, TriggerPurpose};
use crate::jobmanager::leader::job::phase::Phase;
use crate::jobmanager::leader::job::rescale::RescaleStep;

impl Dispatcher {
    /// Starts the pending rescales and rebalances that can proceed now.
    pub(super) fn begin_rescales(&mut self) {
        let mut starved = Vec::new();
        for (id, job) in &mut self.jobs {
            job.rescale.slot_shortage = None;
            if matches!(job.rescale.step, RescaleStep::Checkpoint(_)) && job.waits_for_slots() {
                // Abandon the rescale: the master would defer the checkpoint until the job has slots, and the
                // job could not scale down meanwhile.
                job.rescale.interrupt();
                starved.push(*id);
                continue;
            }
            let Some(mut wanted) = job.rescale.due_parallelism(job.target_parallelism(), self.now.ms) else {
                continue;
            };
            let Phase::Running(master) = &job.phase else { continue };
            let slots = self.slots.lock();
            if job.cancelled || job.upgrade.is_busy() {
                continue;
            }

            let available = slots.available_slots(*id);
            if !slots.has_room(*id, wanted as usize) {
                job.rescale.slot_shortage = Some((wanted, available));
                if job.rescale.target_slots.is_none() {
                    continue;
                }
                // Too few slots for the rescale, so only rebalance for now, at the current parallelism.
                wanted = 0;
            }

            if !master.all_tasks_run {
                // Tasks that are starting on a draining TaskManager may have emitted rows, so they are moved
                // only once they are running.
                let is_draining = slots.reserved(*id).iter().any(|slot| slots.drain_mode(slot).is_some());
                if wanted > 0
                    && (!is_draining || master.slot_shortage.lock().is_some())
                    && slots.is_settled()
                    && !slots.has_preferred_room(*id, job.rescale.current_parallelism as usize)
                {
                    job.rescale.step = RescaleStep::Planned(wanted);
                    starved.push(*id);
                }
                continue;
            }
            // Let a pending upgrade go first, because it may set its own parallelism.
            if job.upgrade.pending_request(&job.documents.status.lock()).is_some() {
                continue;
            }

            let name = &job.name;
            let current = job.rescale.current_parallelism;
            match wanted {
                0 => tracing::info!("rebalancing job {id} ({name}) across TaskManagers"),
                _ => tracing::info!("rescaling job {id} ({name}) from parallelism {current} to {wanted}"),
            }
            job.rescale.step = RescaleStep::Checkpoint(wanted);
            let purpose = TriggerPurpose::Rescale(*id, job.master);
            self.effects.push(Effect::SendToMaster(*id, MasterCommand::Trigger(Trigger::Rescale, purpose)));
        }

        for id in starved {
            self.replace_master(id, None, "to continue with the available slots");
        }
    }

    /// Handles the outcome of the checkpoint for a rescale.
    pub(super) fn on_rescale(&mut self, id: JobId, master: MasterId, outcome: Result<CheckpointId, String>) {
        // Ignore a replaced master: its successor has already adopted the tasks.
        let Some(job) = self.jobs.get_mut(&id).filter(|job| job.master == master) else { return };
        let RescaleStep::Checkpoint(wanted) = job.rescale.step else { return };
        match outcome {
            Ok(_) => {
                job.rescale.step = if wanted == 0 { RescaleStep::Idle } else { RescaleStep::Planned(wanted) };
                self.replace_master(id, None, "to continue at another parallelism, or in other slots");
            }
            Err(reason) => {
                job.rescale.schedule_retry(self.now.ms);
                let entry =
                    JournalEntry::new(Kind::JobRescaleFailed).job(id).actor("leader").subject(&job.name);
                self.effects
                    .push(Effect::Record(entry.reason(format!("the job is unchanged for now: {reason}"))));
            }
        }
    }
}
