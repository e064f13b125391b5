//! Measures the load of running jobs, and moves a job when the benefit exceeds the cost.
//!
//! A move uses the rescale protocol: the tasks pause after a checkpoint, and a new job master deploys them to
//! their new slots. Invariants: a job moves only while its tasks are paused at its latest checkpoint, so a move
//! loses no progress. Load balancing has hysteresis. It plans one round per stabilization timeout, only while no
//! other move is pending, and only with jobs that were measured that long and have not moved recently.

use std::collections::BTreeMap;

use streamkeeper_cluster_common::journal::{JournalEntry, Kind};
use streamkeeper_cluster_scheduler::placement::load::SlotSample;
use streamkeeper_dataflow::base::ids::WorkerId;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::executor::order::Inventory;

use super::{Dispatcher, Effect};
use crate::jobmanager::documents::RecoveredJob;
use crate::jobmanager::leader::job::rescale::RescaleStep;
use crate::jobmanager::leader::job::start::are_paused;
use crate::jobmanager::leader::job::{ManagedJob, journal_entries};
use crate::jobmanager::leader::slot_manager::{MovableJobs, PlannedMove};
use crate::jobmanager::view::metrics::busy_time_index;

/// The interval between load samples, unless the stabilization timeout is shorter.
const SAMPLE_INTERVAL_MS: u64 = 1_000;

/// The cooldown after a job's move, as a number of stabilization timeouts.
const COOLDOWN_ROUNDS: u64 = 5;

/// The pause of a move apart from its checkpoint and its restore: planning, deployment and cold caches.
const BASE_PAUSE_MS: f64 = 1_000.0;

/// The timers and pending moves of load balancing.
#[derive(Debug, Default)]
pub(super) struct Balancer {
    sampled_at: u64,
    /// No round is planned before this time.
    next_round_at: u64,
    /// The moves that wait for their job to pause.
    pending_moves: BTreeMap<JobId, PlannedMove>,
    /// When each job was last chosen to move.
    moved_at: BTreeMap<JobId, u64>,
}

impl Dispatcher {
    /// Samples the load, and plans a round of moves when one is due. Heartbeats drive this, so it needs no timer.
    pub(super) fn balance_load(&mut self) {
        let now = self.now.ms;
        let interval = self.stabilization_ms.min(SAMPLE_INTERVAL_MS);
        let elapsed = now.saturating_sub(self.balancer.sampled_at);
        if elapsed < interval.max(1) {
            return;
        }
        self.balancer.sampled_at = now;
        self.slots.lock().blocklist.expire(now);
        self.sample_load(elapsed.min(2 * SAMPLE_INTERVAL_MS));
        self.drop_failed_moves();
        if now >= self.balancer.next_round_at && self.balancer.pending_moves.is_empty() {
            self.postpone_balancing();
            self.plan_round();
        }
    }

    /// Postpones the next balancing round, because the set of TaskManagers has changed.
    pub(super) fn postpone_balancing(&mut self) {
        self.balancer.next_round_at = self.now.ms.saturating_add(self.stabilization_ms);
    }

    fn sample_load(&mut self, elapsed_ms: u64) {
        let processes =
            self.task_managers.iter().map(|(id, task_manager)| (id.clone(), task_manager.process)).collect();
        let now = self.now.ms;
        let busy_time = busy_time_index();
        let running = self.jobs.iter().filter(|(_, job)| job.all_tasks_run());
        let samples = running.map(|(id, job)| (*id, sample_slots(job, busy_time, now))).collect();
        self.slots.lock().loads.add(processes, &samples, elapsed_ms, self.stabilization_ms);
    }

    /// Drops the moves whose checkpoint failed, because an optional move is not worth a second checkpoint.
    fn drop_failed_moves(&mut self) {
        self.balancer.moved_at.retain(|id, _| self.jobs.contains_key(id));
        self.balancer.pending_moves.retain(|id, _| {
            let Some(job) = self.jobs.get_mut(id) else { return false };
            let is_restarting = job.phase.master().is_some_and(|master| !master.all_tasks_run);
            if is_restarting || matches!(job.rescale.step, RescaleStep::Retry(_)) {
                job.rescale.target_slots = None;
            }
            job.rescale.target_slots.is_some()
        });
    }

    fn plan_round(&mut self) {
        let moves = {
            let slots = self.slots.lock();
            if !slots.is_settled() {
                return;
            }
            let cooldown = self.stabilization_ms.saturating_mul(COOLDOWN_ROUNDS);
            let is_eligible = |id: &JobId| {
                slots.loads.age_ms(*id) >= self.stabilization_ms
                    && self
                        .balancer
                        .moved_at
                        .get(id)
                        .is_none_or(|at| self.now.ms.saturating_sub(*at) >= cooldown)
            };
            let eligible = self.jobs.iter().filter(|(id, job)| job.can_move() && is_eligible(id));
            let movable: MovableJobs = eligible.filter_map(|(id, job)| Some((*id, pause_ms(job)?))).collect();
            let mut moves = slots.plan_moves(&movable);
            // Also move a job whose tasks run outside its reserved slots. That happens when one failover
            // region has restarted on other TaskManagers.
            for id in movable.keys().filter(|id| self.jobs[*id].has_tasks_outside(slots.reserved(**id))) {
                moves.entry(*id).or_default();
            }
            moves
        };
        for (id, planned) in moves {
            let Some(job) = self.jobs.get_mut(&id) else { continue };
            job.rescale.target_slots = Some(planned.slots.clone());
            self.balancer.moved_at.insert(id, self.now.ms);
            self.balancer.pending_moves.insert(id, planned);
        }
    }

    /// Gives a job whose master is about to start the slots that were planned for it, if its tasks are paused.
    pub(super) fn apply_move(
        &mut self,
        id: JobId,
        recovered: &mut RecoveredJob,
        inventories: &BTreeMap<WorkerId, Inventory>,
    ) {
        let Some(job) = self.jobs.get_mut(&id) else { return };
        if !are_paused(inventories, recovered.resume_checkpoint()) {
            return;
        }

        let planned = self.balancer.pending_moves.remove(&id);
        let (Some(target_slots), Some(details)) = (job.rescale.target_slots.take(), &mut recovered.details)
        else {
            return;
        };
        let planned = planned.filter(|planned| planned.slots == target_slots);

        let mut slots = self.slots.lock();
        let Some(workers) = slots.workers(&target_slots) else { return };
        // A rebalancing move reserves no slots here, because it may depend on the move of another job. The
        // job master finds room for it later.
        let is_valid = match &planned {
            Some(planned) => slots.reserve_move(id, &target_slots, planned.is_swap),
            None => {
                target_slots.len() == details.slots.len()
                    && !target_slots.iter().any(|worker| slots.is_excluded(id, worker))
            }
        };

        let before: Vec<_> = details.slots.iter().cloned().map(Some).collect();
        if is_valid
            && let Some(moves) =
                journal_entries::describe_moves(&before, &journal_entries::worker_ids(&workers))
        {
            let reason = planned.as_ref().map_or("rebalanced across TaskManagers", |planned| &planned.reason);
            let moved = JournalEntry::new(Kind::AssignmentChanged).job(id).actor("leader");
            self.effects.push(Effect::Record(moved.reason(format!("{reason}: {moves}"))));
            details.move_to(&workers);
        }
    }
}

/// Measures each slot of a job. `busy_time` is the index of that metric.
fn sample_slots(job: &ManagedJob, busy_time: usize, now: u64) -> Vec<SlotSample<'_>> {
    let checkpoint = job.graph.checkpoints.latest_completed();
    let mut slots: BTreeMap<usize, SlotSample<'_>> = BTreeMap::new();
    for (subtask, task) in &job.graph.executions {
        let slot =
            slots.entry(subtask.1).or_insert(SlotSample { worker: &task.worker, busy: 0.0, state_bytes: 0 });
        slot.busy += task.samples.rates(now).get(busy_time).map_or(0.0, |ms| (ms / 1000.0).min(1.0));
        let acknowledged = checkpoint.and_then(|checkpoint| checkpoint.acknowledged.get(subtask));
        slot.state_bytes += acknowledged.map_or(0, |acknowledged| acknowledged.state.bytes);
    }
    slots.into_values().collect()
}

/// Estimates how long a job pauses for a move, apart from restoring state. Returns `None` if the job has no
/// completed checkpoint.
fn pause_ms(job: &ManagedJob) -> Option<f64> {
    Some(BASE_PAUSE_MS + job.graph.checkpoints.latest_completed()?.duration_ms() as f64)
}
