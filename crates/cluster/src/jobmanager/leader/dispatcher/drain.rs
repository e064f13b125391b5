//! Moves jobs off TaskManagers that an administrator has drained, or that are shutting down.
//!
//! A job pauses at a checkpoint, and its next master places it without the draining TaskManager. If it fits
//! nowhere else, it stays under a graceful drain, and waits for slots under a forced one.
//!
//! Invariants: a drain uses no restart attempt and loses no progress. A TaskManager counts as drained, and is
//! released to exit, only when no job depends on it.

use std::collections::BTreeSet;
use std::sync::Arc;

use streamkeeper_cluster_common::journal::{JournalEntry, Kind};
use streamkeeper_cluster_scheduler::placement::options::resource_id;
use streamkeeper_coordination::drains::Drains;
use streamkeeper_dataflow::base::ids::WorkerId;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::job::JobStatus;

use super::{Dispatcher, Effect};
use crate::jobmanager::leader::job::ManagedJob;
use crate::jobmanager::leader::job::execution::ExecutionState;
use crate::jobmanager::leader::job::phase::Phase;
use crate::jobmanager::leader::slot_manager::{DrainMode, SlotManager};
use crate::jobmanager::view::placement::{PlacementState, PlacementView, TaskManagerPlacement};
use crate::rpc::message::Command;

/// How often the progress of a drain is checked.
const CHECK_INTERVAL_MS: u64 = 50;

/// The progress of one TaskManager's drain.
#[derive(Debug, Default)]
pub(super) struct DrainProgress {
    /// The jobs that still depend on the TaskManager.
    jobs: BTreeSet<JobId>,
    is_complete: bool,
}

impl Dispatcher {
    /// Applies the drain requests read from ZooKeeper.
    pub(super) fn on_drains_changed(&mut self, drains: Arc<Drains>) {
        let mut slots = self.slots.lock();
        if *slots.drains() != *drains {
            slots.set_drains(drains);
            drop(slots);
            self.check_drains_at = Some(self.now.ms);
            self.resources_changed();
        }
    }

    /// Handles a TaskManager's announcement that it is shutting down, which it repeats on each connection.
    pub(super) fn on_leaving(&mut self, worker: &WorkerId) {
        self.slots.lock().set_leaving(worker);
        if let Some(progress) =
            self.task_managers.get_mut(worker).and_then(|task_manager| task_manager.drain.as_mut())
        {
            progress.is_complete = false;
        }
        self.check_drains_at = Some(self.now.ms);
    }

    /// Handles the disconnection of a TaskManager that is shutting down. If the TaskManager still had tasks,
    /// a new job master restarts them without using a restart attempt. A job without a checkpoint would
    /// repeat all its output, so its restart strategy decides whether it restarts.
    pub(super) fn on_left(&mut self, worker: &WorkerId) {
        if !self.slots.lock().is_leaving(worker) {
            return;
        }
        let affected = self.jobs.iter().filter(|(_, job)| job.has_tasks_on(worker) && !job.cancelled);
        for id in affected.map(|(id, _)| *id).collect::<Vec<_>>() {
            let pointer = self.documents.job(&id.to_string()).and_then(|job| job.checkpoint.as_ref());
            let has_checkpoint = pointer.is_some_and(|pointer| pointer.value.latest().is_some());
            if !has_checkpoint {
                continue;
            }

            let Some(job) = self.jobs.get_mut(&id) else { continue };
            for task in
                job.graph.executions.values_mut().filter(|task| task.worker == *worker && !task.is_terminal())
            {
                task.transition_to(ExecutionState::Canceled, self.now.unix_ms);
            }
            self.replace_master(
                id,
                None,
                &format!("TaskManager {worker} has shut down with tasks of this job"),
            );
        }
    }

    /// Advances all drains, if that is due.
    pub(super) fn check_drains(&mut self) {
        if self.check_drains_at.take_if(|at| *at <= self.now.ms).is_none() {
            return;
        }
        for worker in self.task_managers.keys().cloned().collect::<Vec<_>>() {
            let mode = self.slots.lock().drain_mode(&worker);
            match mode {
                Some(mode) => self.advance_drain(&worker, mode),
                None => self.end_drain(&worker),
            }
        }
    }

    fn end_drain(&mut self, worker: &WorkerId) {
        if self.task_managers.get_mut(worker).and_then(|task_manager| task_manager.drain.take()).is_some() {
            self.record(drain_event(worker, "undrained: it accepts slots again"));
            self.rebalance_at = Some(self.now.ms + self.stabilization_ms);
            self.postpone_balancing();
        }
    }

    fn advance_drain(&mut self, worker: &WorkerId, mode: DrainMode) {
        let shared = self.slots.clone();
        let slots = shared.lock();
        let Some(task_manager) = self.task_managers.get_mut(worker) else { return };
        let is_leaving = slots.is_leaving(worker);
        let progress = task_manager.drain.get_or_insert_with(|| {
            let why = if is_leaving { "it is shutting down" } else { "requested by an administrator" };
            self.effects.push(Effect::Record(drain_event(worker, &format!("draining: {why}"))));
            DrainProgress::default()
        });

        let mut remaining = BTreeSet::new();
        for (id, job) in &mut self.jobs {
            let is_on_worker = slots.reserved(*id).contains(worker) || job.has_tasks_on(worker);
            if is_on_worker && job.can_move() && (mode == DrainMode::Forced || fits_elsewhere(&slots, *id)) {
                // The next master places the job on any free slots outside the draining TaskManagers.
                job.rescale.target_slots = Some(Vec::new());
                let entry = JournalEntry::new(Kind::AssignmentChanged).job(id).actor("leader");
                let reason = format!("moving off TaskManager {worker}, which is draining");
                self.effects.push(Effect::Record(entry.reason(reason)));
            }

            let is_unreported = task_manager.pending_inventories.get(id) == Some(&0);
            let is_stuck = job.status == JobStatus::Restarting || job.waits_for_slots();
            let is_deploying = progress.jobs.contains(id) && !job.all_tasks_run() && !is_stuck;
            let is_unbounded_query =
                job.last_fetch_ms.is_some() && job.graph.vertices.iter().any(|v| v.is_unbounded);
            // Only a forced drain can stop waiting for a restarting job: under a graceful drain, the job's
            // next placement might keep its slots on this TaskManager.
            let is_done = mode == DrainMode::Forced && will_be_placed_again(job, worker, self.now.unix_ms);
            let depends = (is_on_worker || is_deploying) && !is_done;
            if is_unreported || depends && !(is_leaving && is_unbounded_query) {
                remaining.insert(*id);
            }
        }

        let was_complete = std::mem::replace(&mut progress.is_complete, remaining.is_empty());
        progress.jobs = remaining;
        if !progress.is_complete {
            self.check_drains_at = Some(self.now.ms + CHECK_INTERVAL_MS);
        } else if !was_complete {
            self.record(drain_event(worker, "drained: no job depends on it"));
            if is_leaving {
                self.send(worker, Command::Release);
            }
        }
    }

    /// The placement state of all TaskManagers.
    pub(super) fn placement_view(&self) -> PlacementView {
        let slots = self.slots.lock();
        let usage = slots.usage(None);
        let task_managers = self.task_managers.iter().map(|(worker, task_manager)| {
            let used = usage.get(worker).copied().unwrap_or_default();
            let state = match &task_manager.drain {
                Some(progress) if progress.is_complete => PlacementState::Drained,
                Some(_) => PlacementState::Draining,
                None if slots.blocklist.blocks_all(worker)
                    || self.lacks_default_directory(&slots, worker) =>
                {
                    PlacementState::Blocked
                }
                None => PlacementState::Active,
            };
            let jobs = task_manager.drain.iter().flat_map(|progress| &progress.jobs);
            let obstacles =
                jobs.filter_map(|id| Some(describe_drain_obstacle(&slots, *id, self.jobs.get(id)?, worker)));
            TaskManagerPlacement {
                id: worker.clone(),
                resource_id: resource_id(worker).map(str::to_owned),
                zone: Some(slots.zone(worker).to_owned()).filter(|zone| !zone.is_empty()),
                state,
                is_shutting_down: slots.is_leaving(worker),
                slots: slots.member(worker).map_or(0, |member| member.slots),
                used_slots: used.slots,
                cores: task_manager.process.cores,
                used_cores: used.load.cores,
                state_bytes: used.load.state_bytes,
                waits_for: obstacles.collect(),
                problems: slots.path_problems(worker),
                blocked_jobs: slots.blocklist.blocked_jobs(worker).iter().map(JobId::to_string).collect(),
            }
        });
        PlacementView { taskmanagers: task_managers.collect(), drains: slots.drains().taskmanagers.clone() }
    }
}

fn drain_event(worker: &WorkerId, reason: &str) -> JournalEntry {
    JournalEntry::new(Kind::AssignmentChanged).actor("leader").subject(worker).reason(reason)
}

fn fits_elsewhere(slots: &SlotManager, job: JobId) -> bool {
    slots.has_preferred_room(job, slots.reserved(job).len())
}

/// Whether the job will be placed again anyway, so that it does not depend on its current slots.
fn will_be_placed_again(job: &ManagedJob, worker: &WorkerId, unix_ms: i64) -> bool {
    let is_delayed = matches!(job.phase, Phase::Waiting(_)) || job.graph.next_try_ms > unix_ms;
    job.waits_for_slots() || is_delayed && !job.has_tasks_on(worker)
}

/// Describes in one sentence why a job still depends on a draining TaskManager.
fn describe_drain_obstacle(slots: &SlotManager, id: JobId, job: &ManagedJob, worker: &WorkerId) -> String {
    let needed = slots.reserved(id).len();
    let available = slots.preferred_slot_count(id);
    let why = if job.last_fetch_ms.is_some() {
        "is a query, which cannot move: wait until it ends, or cancel it".to_owned()
    } else if !fits_elsewhere(slots, id) && slots.drain_mode(worker) == Some(DrainMode::Graceful) {
        format!(
            "needs {needed} slots, and the other TaskManagers have {available} for it: start more TaskManagers, \
             or force the drain to suspend the job"
        )
    } else if job.all_tasks_run() {
        "is taking a checkpoint".to_owned()
    } else {
        "is starting".to_owned()
    };
    format!("job {id} ({}) {why}", job.name)
}
