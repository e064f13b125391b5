//! A job master's interface to the TaskManagers.
//!
//! Invariant: a slot assignment is stored in ZooKeeper before any of its tasks is deployed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use parking_lot::Mutex;
use streamkeeper_cluster_common::journal::{JournalEntry, Kind};
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::jobs::{CheckpointPointer, JobSpec, JobUpdate};
use streamkeeper_dataflow::api::source::SourceProgress;
use streamkeeper_dataflow::base::error::PointerError;
use streamkeeper_dataflow::base::fencing::Writer;
use streamkeeper_dataflow::base::ids::{CheckpointId, TaskId, VertexId, WorkerId};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::base::notice::{self, NoticeListener};
use streamkeeper_dataflow::checkpoint::storage::{CheckpointStorage, CheckpointStore, Pointer};
use streamkeeper_dataflow::executor::order::{Deployment, Order, Worker};
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::job::handover::Handover;
use streamkeeper_dataflow::job::master_snapshot::MasterSnapshot;
use streamkeeper_dataflow::job::workers::{LeadershipLost, Workers};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::{Limit, WarningKind};

use super::marker::CompletionMarker;
use super::{LeaderContext, predecessor};
use crate::checkpoint_location::JobCheckpointLocation;
use crate::jobmanager::documents::desired::{UpgradeStatus, with_upgrade_status};
use crate::jobmanager::documents::{self, AssignmentDetails, PreviousVersion, SharedStatus, start_positions};
use crate::jobmanager::leader::dispatcher::Event;
use crate::jobmanager::leader::fence::Fence;
use crate::jobmanager::leader::job::journal_entries;
use crate::jobmanager::leader::job::messages::MasterAction;
use crate::jobmanager::leader::store::{LeaderStore, StoreError};
use crate::rpc::message::{Command, OpenJob};

/// The TaskManagers of one job master.
pub(super) struct JobWorkers {
    pub(super) job: JobId,
    pub(super) context: LeaderContext,
    pub(super) fence: Arc<Fence>,
    pub(super) graph: Arc<JobGraph>,
    pub(super) open: OpenJob,
    pub(super) spec: Arc<JobSpec>,
    pub(super) location: JobCheckpointLocation,
    pub(super) writer: Writer,
    /// The checkpoint that the job was first started from.
    pub(super) restored: Option<CheckpointId>,
    /// Overrides the spec's parallelism, unless it is 0.
    pub(super) parallelism: u32,
    /// The version to roll back to if the current version completes no checkpoint.
    pub(super) previous: Option<PreviousVersion>,
    /// A spec that is not in ZooKeeper yet, with its upgrade status.
    pub(super) unwritten_spec: Option<(JobSpec, UpgradeStatus)>,
    /// TaskManagers with tasks of an earlier plan that stay paused until the first placement.
    pub(super) paused_hosts: Vec<WorkerId>,
    /// Whether the next placement resumes from a planned pause, and so does not count as a restart.
    pub(super) is_planned_pause: bool,
    pub(super) status: SharedStatus,
    /// A human-readable description of the slots that the job is waiting for.
    pub(super) slot_shortage: Arc<Mutex<Option<String>>>,
    pub(super) handover: Handover,
    /// The highest attempt number in the stored assignment, for the completion markers.
    pub(super) highest_attempt: Arc<AtomicU32>,
    pub(super) max_first_checkpoint_delay_ms: Option<i64>,
}

impl JobWorkers {
    /// The action to report to the dispatcher for an order, if any.
    fn action_for_order(&self, worker: &WorkerId, order: &Order) -> Option<MasterAction> {
        match order {
            Order::Deploy(deployment) => Some(MasterAction::Deploy {
                worker: worker.clone(),
                tasks: self.deployed_tasks(deployment, worker),
                restore: deployment.restore,
                attempts: deployment.vertices.clone(),
            }),
            Order::Trigger(barrier) => Some(MasterAction::TriggerCheckpoint(
                barrier.checkpoint,
                barrier.kind,
                barrier.savepoint.clone(),
            )),
            Order::Completed(checkpoint) | Order::Kept(checkpoint) => {
                Some(MasterAction::CompleteCheckpoint(*checkpoint))
            }
            Order::Aborted(checkpoint) => Some(MasterAction::AbortCheckpoint(*checkpoint)),
            Order::Cancel(_)
            | Order::Assign(..)
            | Order::LimitWatermark(..)
            | Order::Resume(_)
            | Order::Adopt(_)
            | Order::AdvanceFences
            | Order::PrepareCheckpoint
            | Order::WorkerRegistered
            | Order::Standby(_)
            | Order::Exit => None,
        }
    }

    /// The tasks that a deployment starts on `worker`.
    fn deployed_tasks(&self, deployment: &Deployment, worker: &WorkerId) -> Vec<TaskId> {
        let slots = deployment.slots.iter().enumerate().filter(|(_, slot)| slot.id == *worker);
        let slots: Vec<usize> = slots.map(|(slot, _)| slot).collect();
        let tasks_of_vertex = |(vertex, attempt): (&VertexId, &u32)| {
            let parallelism = self.graph.vertices.get(*vertex).map_or(0, |v| v.parallelism);
            let slots = slots.iter().copied().filter(move |subtask| *subtask < parallelism);
            let vertex = *vertex;
            let attempt = *attempt;
            slots.map(move |subtask| TaskId { vertex, subtask, attempt }).collect::<Vec<_>>()
        };
        deployment.vertices.iter().flat_map(tasks_of_vertex).collect()
    }

    /// Stores an update, and returns whether it succeeded. A permanent error fails the job.
    fn store_update(&self, update: JobUpdate) -> Result<bool, LeadershipLost> {
        let status = update.status.clone();
        match self.context.store.update(update) {
            Ok(()) => {
                if let Some(status) = status {
                    *self.status.lock() = status;
                }
                Ok(true)
            }
            Err(StoreError::Deposed) => Err(LeadershipLost),
            Err(StoreError::Refused(error)) => {
                self.context.notify_dispatcher(Event::FailJob(self.job, error.to_string()));
                Ok(false)
            }
        }
    }

    /// Assigns the job's slots, and stores the assignment. `starts_tasks` is false if only standby shards use it.
    fn assign_slots(
        &mut self,
        needed: usize,
        current: &[Option<Worker>],
        attempts: &BTreeMap<VertexId, u32>,
        starts_tasks: bool,
    ) -> Result<Option<Vec<Worker>>, LeadershipLost> {
        if self.fence.is_closed() {
            return Err(LeadershipLost);
        }

        let current_ids: Vec<_> =
            current.iter().map(|worker| worker.as_ref().map(|worker| worker.id.clone())).collect();
        let placed = self.context.slots.lock().place(self.job, &current_ids);
        let now = u64::try_from(now_ms()).unwrap_or(0);
        let old_status = self.status.lock().clone();
        let update = JobUpdate::new(self.job.to_string());

        let Some(slots) = placed else {
            let free = self.context.slots.lock().available_slots(self.job);
            let mut reason = format!("waiting for slots: {needed} needed, {free} available");
            if let Some(exclusion) = self.context.slots.lock().exclusion_reason(self.job) {
                reason = format!("{reason}; {exclusion}");
            }
            if let Some(problem) = self.context.slots.lock().health.storage_problem(self.job) {
                reason = format!("{reason}; {problem}");
            }

            if self.slot_shortage.lock().replace(reason.clone()).is_none() {
                self.context
                    .record(JournalEntry::new(Kind::JobWaiting).job(self.job).actor("leader").reason(reason));
            }
            if let Some(status) = documents::status_without_slots(&old_status, now) {
                self.store_update(update.status(documents::with_suspended(status, self.is_planned_pause)))?;
            }
            return Ok(None);
        };

        let mut details = AssignmentDetails {
            attempts: attempts.clone(),
            directory: self.location.directory.clone(),
            chain_id: self.location.chain_id.clone(),
            writer: Some(self.writer.clone()),
            restored: self.restored,
            parallelism: self.parallelism,
            before: self.previous.clone(),
            ..AssignmentDetails::default()
        };
        details.move_to(&slots);
        let assignment = documents::assignment(&self.graph, &details);

        let mut status =
            documents::with_suspended(documents::status_after_placement(&old_status, now), false);
        let is_in_place = std::mem::take(&mut self.is_planned_pause) || !self.paused_hosts.is_empty();
        let is_upgrade = self.unwritten_spec.as_ref().is_some_and(|(_, upgrade)| !upgrade.has_ended());
        if is_in_place || is_upgrade || !starts_tasks {
            // An in-place move, a rescale and an upgrade do not count as restarts. A rollback does.
            status.restarts = old_status.restarts;
        }

        let mut update = update.assignment(assignment);
        if let Some((spec, upgrade_status)) = &self.unwritten_spec {
            update = update.spec(spec.clone());
            status = with_upgrade_status(status, upgrade_status);
        }

        *self.slot_shortage.lock() = None;
        if !self.store_update(update.status(status))? {
            return Ok(None);
        }
        self.unwritten_spec = None;
        self.highest_attempt.fetch_max(attempts.values().copied().max().unwrap_or(0), Ordering::Relaxed);

        if let Some(moves) =
            journal_entries::describe_moves(&current_ids, &journal_entries::worker_ids(&slots))
        {
            let why = match old_status.started_ms {
                0 => "first placement: ",
                _ if is_in_place => "in place, after a checkpoint: ",
                _ => "restart: ",
            };
            let moved = JournalEntry::new(Kind::AssignmentChanged).job(self.job).actor("leader");
            self.context.record(moved.reason(format!("{why}{moves}")));
        }

        // TaskManagers with a slot in the new plan reuse their paused tasks. The others close the job.
        let paused_hosts = std::mem::take(&mut self.paused_hosts).into_iter();
        for worker in paused_hosts.filter(|worker| slots.iter().all(|slot| slot.id != *worker)) {
            self.fence.run_if_open(|| self.context.connections.send(&worker, Command::Close(self.job)));
        }
        Ok(Some(slots))
    }
}

impl Workers for JobWorkers {
    fn place(
        &mut self,
        needed: usize,
        current: &[Option<Worker>],
        attempts: &BTreeMap<VertexId, u32>,
    ) -> Result<Option<Vec<Worker>>, LeadershipLost> {
        self.assign_slots(needed, current, attempts, true)
    }

    fn place_standby(
        &mut self,
        needed: usize,
        current: &[Option<Worker>],
        attempts: &BTreeMap<VertexId, u32>,
    ) -> Result<Option<Vec<Worker>>, LeadershipLost> {
        self.assign_slots(needed, current, attempts, false)
    }

    fn restarts(&mut self, reason: &streamkeeper_dataflow::Error) {
        let is_deadlock = matches!(reason, streamkeeper_dataflow::Error::Deadlock(_));
        let restart = MasterAction::Restart { reason: reason.to_string(), is_deadlock };
        self.fence.run_if_open(|| self.context.notify_dispatcher(Event::Action(self.job, restart)));
    }

    fn report_idleness(&mut self, is_idle: bool) {
        let action = MasterAction::Idle(is_idle);
        self.fence.run_if_open(|| self.context.notify_dispatcher(Event::Action(self.job, action)));
    }

    fn next_try(&mut self, in_ms: i64) {
        self.is_planned_pause = false;
        self.fence.run_if_open(|| {
            self.context.notify_dispatcher(Event::Action(self.job, MasterAction::NextTry(in_ms)))
        });
    }

    fn handover(&self) -> Handover {
        self.handover.clone()
    }

    fn send_snapshot(&mut self, worker: &WorkerId, snapshot: &MasterSnapshot) {
        let command = Command::KeepMasterSnapshot(self.job, Box::new(snapshot.clone()));
        self.fence.run_if_open(|| self.context.connections.send(worker, command));
    }

    fn max_first_checkpoint_delay_ms(&self) -> Option<i64> {
        self.max_first_checkpoint_delay_ms
    }

    fn predecessor_progress(&self) -> OperatorResult<Vec<SourceProgress>> {
        let Some(job) = &self.spec.details.predecessor else { return Ok(Vec::new()) };
        predecessor::read_progress(&self.context.store, job).or_else(|reason| {
            let failure =
                format!("cannot determine the order in which job {job} has read its files: {reason}");
            if !self.spec.role().is_table() {
                return Err(OperatorError::recoverable(failure));
            }
            // REFRESH must be able to recompute a table whose checkpoints are lost.
            notice::warn(
                WarningKind::Limit(Limit::LostFileOrder),
                format_args!("{failure}. They are read in the order of their names"),
            );
            Ok(Vec::new())
        })
    }

    fn pin_start_position(&mut self, id: &str, state: Vec<u8>) -> OperatorResult<Vec<u8>> {
        let status = self.status.lock().clone();
        if let Some(stored) = start_positions::load(&start_positions::of_status(&status), id) {
            return Ok(stored);
        }

        let state = start_positions::load(&self.spec.details.start_positions, id).unwrap_or(state);
        let Some(status) = start_positions::with_position(status, id, &state) else {
            return Err(OperatorError::fatal(
                "cannot store the start offsets that a failover needs, because the job's sources have too many \
                 partitions: set 'scan.startup.mode' to 'timestamp', with 'scan.startup.timestamp-millis'",
            ));
        };
        self.store_update(JobUpdate::new(self.job.to_string()).status(status)).map_err(|LeadershipLost| {
            OperatorError::recoverable("cannot store the source's start position: leadership is lost")
        })?;
        Ok(state)
    }

    fn job_id(&self) -> Option<String> {
        Some(self.job.to_string())
    }

    fn notices(&self) -> Option<NoticeListener> {
        let job = self.job;
        let context = self.context.clone();
        let fence = self.fence.clone();
        Some(Box::new(move |notice| {
            fence.run_if_open(|| context.notify_dispatcher(Event::Action(job, MasterAction::Notice(notice))));
        }))
    }

    fn send(&mut self, worker: &WorkerId, order: Order) {
        self.fence.run_if_open(|| {
            let needs_job = match &order {
                Order::Standby(standby) => standby.slots.contains(worker),
                other => matches!(other, Order::Deploy(_)),
            };
            if needs_job {
                debug_assert!(
                    self.unwritten_spec.is_none(),
                    "deploying tasks of a version that is not stored in ZooKeeper"
                );
                let storage_id = self.context.directories.expected_id(&self.location.directory);
                self.context
                    .connections
                    .send(worker, Command::Open(Box::new(OpenJob { storage_id, ..self.open.clone() })));
            }
            if let Some(action) = self.action_for_order(worker, &order) {
                // The dispatcher uses the action only for monitoring.
                self.context.notify_dispatcher(Event::Action(self.job, action));
            }
            self.context.connections.send(worker, Command::Order(self.job, order));
        });
    }
}

/// A job's checkpoint pointer in ZooKeeper, updated in one transaction per checkpoint, and its copy in the
/// storage.
pub(super) struct PointerInZooKeeper {
    pub(super) job: JobId,
    pub(super) store: LeaderStore,
    pub(super) fence: Arc<Fence>,
    pub(super) location: JobCheckpointLocation,
    pub(super) storage: Arc<CheckpointStorage>,
    pub(super) spec: Arc<JobSpec>,
    pub(super) highest_attempt: Arc<AtomicU32>,
    /// The pointer that the master loads when it starts. It may be ahead of the one in ZooKeeper.
    pub(super) initial_pointer: CheckpointPointer,
    /// The completion marker of the last published checkpoint, until `confirm` writes it to the storage.
    pub(super) unwritten_marker: Mutex<Option<CompletionMarker>>,
}

impl CheckpointStore for PointerInZooKeeper {
    fn load(&self) -> Result<Option<Pointer>, PointerError> {
        let CheckpointPointer { retained, kept, .. } = self.initial_pointer.clone();
        Ok((!retained.is_empty()).then_some(Pointer { v: 1, retained, kept }))
    }

    /// Writes the checkpoint pointer to ZooKeeper. Blocks until the outcome is known or leadership is lost.
    fn publish(&self, pointer: &Pointer) -> Result<(), PointerError> {
        let new_pointer = CheckpointPointer {
            chain_id: self.location.chain_id.clone(),
            directory: self.location.directory.display().to_string(),
            retained: pointer.retained.clone(),
            kept: pointer.kept.clone(),
        };
        let job = self.job.to_string();
        let marker =
            CompletionMarker::new(&self.spec, self.highest_attempt.load(Ordering::Relaxed), &new_pointer);
        match self.store.complete_checkpoint(&job, &new_pointer) {
            Ok(()) => {
                *self.unwritten_marker.lock() = Some(marker);
                Ok(())
            }
            Err(StoreError::Deposed) => {
                self.fence.wait();
                Err("another JobManager is the leader".into())
            }
            Err(StoreError::Refused(error)) => Err(error.to_string().into()),
        }
    }

    fn confirm(&self) -> Result<(), PointerError> {
        // Release the lock before writing, because the write may hang on a dead mount.
        let Some(marker) = self.unwritten_marker.lock().clone() else { return Ok(()) };
        marker.write(&self.storage)?;
        self.unwritten_marker.lock().take_if(|unwritten| unwritten.checkpoint() == marker.checkpoint());
        Ok(())
    }
}
