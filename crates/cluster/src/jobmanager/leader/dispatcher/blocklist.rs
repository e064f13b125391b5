//! Feeds the blocklist with task failures and completed checkpoints, and records its decisions.
//!
//! Invariant: a TaskManager is blocked before the job master learns of the failure, so the restart that follows
//! already avoids it.

use streamkeeper_cluster_common::journal::{JournalEntry, Kind};
use streamkeeper_cluster_scheduler::placement::blocklist::Incident;
use streamkeeper_dataflow::base::ids::{CheckpointId, WorkerId};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::executor::order::Report;

use super::Dispatcher;
use crate::jobmanager::leader::job::phase::Phase;
use crate::jobmanager::view::CheckpointOutcome;

/// Failures within this time before the loss of a TaskManager are attributed to the loss.
const LOSS_DETECTION_MS: u64 = 20_000;

impl Dispatcher {
    /// Counts a failed task or snapshot against the TaskManager that reports it.
    pub(super) fn count_failure(&mut self, worker: &WorkerId, id: JobId, report: &Report) {
        let (incident, cause) = match report {
            Report::Exited(task, Some(error)) => (Incident::Attempt(task.attempt), error.to_string()),
            Report::SnapshotFailed { checkpoint, reason } => {
                (Incident::Checkpoint(*checkpoint), reason.clone())
            }
            _ => return,
        };
        // Ignore the failures of a job that waits for slots: its paused tasks fail when their peers leave.
        let Some(job) = self.jobs.get(&id).filter(|job| !job.waits_for_slots()) else { return };
        if !matches!(job.phase, Phase::Running(_)) {
            return;
        }
        let reason = {
            let mut slots = self.slots.lock();
            let has_all_peers = slots.reserved(id).iter().all(|peer| slots.is_connected(peer))
                && !slots.has_broken_pair(slots.reserved(id));
            if !has_all_peers || !slots.blocklist.record_failure(id, worker, incident, self.now.ms) {
                return;
            }
            format!(
                "TaskManager {worker} is blocked for this job for {} s, after {} failures on it: {cause}",
                slots.options.block_timeout.as_secs(),
                slots.options.max_failures
            )
        };
        self.record(
            JournalEntry::new(Kind::JobWarning).job(id).actor("leader").subject(&job.name).reason(reason),
        );
    }

    /// Records a completed checkpoint as evidence that the job works on its current TaskManagers.
    pub(super) fn count_checkpoint(&mut self, id: JobId, checkpoint: CheckpointId) {
        // Count each checkpoint once: its completion is repeated for each TaskManager, and by each new
        // master.
        let recorded = self.jobs.get(&id).and_then(|job| job.graph.checkpoints.checkpoint(checkpoint));
        if recorded.is_none_or(|recorded| recorded.outcome != CheckpointOutcome::InProgress) {
            return;
        }
        let (blocked, timeout) = {
            let mut slots = self.slots.lock();
            let reserved = slots.reserved(id).to_vec();
            let workers = self.task_managers.len();
            (
                slots.blocklist.record_checkpoint(id, &reserved, workers, self.now.ms),
                slots.options.block_timeout,
            )
        };
        for worker in blocked {
            let reason = format!(
                "the TaskManager is blocked for all jobs for {} s: several jobs failed on it, and run elsewhere",
                timeout.as_secs()
            );
            self.record(
                JournalEntry::new(Kind::JobWarning).job(id).actor("leader").subject(worker).reason(reason),
            );
        }
    }

    /// Discards the recent failures of a lost TaskManager's peers, which are not at fault for their broken
    /// connections.
    pub(super) fn discard_peer_failures(&mut self, worker: &WorkerId) {
        let mut slots = self.slots.lock();
        for job in slots.jobs_on(worker) {
            slots.blocklist.excuse(job, self.now.ms.saturating_sub(LOSS_DETECTION_MS));
        }
    }
}
