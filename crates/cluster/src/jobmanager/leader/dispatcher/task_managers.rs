//! The leader's handling of TaskManager registration, disconnection, reconnection and loss.
//!
//! Invariant: every task that a TaskManager reports is either adopted or told to stop. A TaskManager that
//! reconnects may have missed commands, so its jobs get new job masters, by the same procedure as after a
//! leader change.

use std::collections::BTreeMap;
use std::sync::Arc;

use streamkeeper_cluster_common::journal::{JournalEntry, Kind};
use streamkeeper_coordination::membership::TaskManagers;
use streamkeeper_dataflow::base::ids::WorkerId;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::executor::order::Worker;
use streamkeeper_dataflow::monitoring::process::ProcessStatus;

use super::{Dispatcher, Effect, TaskManager};
use crate::jobmanager::leader::job::ManagedJob;
use crate::jobmanager::leader::job::messages::MasterCommand;
use crate::jobmanager::leader::job::phase::Phase;
use crate::rpc::message::{Command, Registration};

/// A process that uses this share of its host's CPU is considered busy enough to slow down its jobs.
const BUSY_PERMILLE: u64 = 500;

/// Memory is considered low when less than 1/N of it is free.
const LOW_MEMORY_DIVISOR: u64 = 5;

/// How often the leader checks again whether slots should move.
const REBALANCE_CHECK_INTERVAL_MS: u64 = 10_000;

impl Dispatcher {
    /// Handles a registration, which lists the TaskManager's jobs. Their inventories follow separately.
    pub(super) fn on_registered(&mut self, registration: Registration) {
        let Registration { worker, slots, jobs: hosted_jobs } = registration;
        let id = worker.id.clone();
        self.declare_predecessor_dead(&worker);

        let reason = format!(
            "{slots} slots, data exchange on {}; running {} jobs",
            worker.exchange_address,
            hosted_jobs.len()
        );
        let (has_reconnected, assigned_jobs) = {
            let mut manager = self.slots.lock();
            (manager.register(worker, slots), manager.jobs_on(&id))
        };
        let kind = if has_reconnected { Kind::TaskmanagerReturned } else { Kind::TaskmanagerRegistered };
        self.record(JournalEntry::new(kind).subject(&id).reason(reason));
        self.dead_task_managers.remove(&id);

        if has_reconnected {
            // Commands may have been lost, even for jobs that have no running task there.
            for job in &assigned_jobs {
                let why = format!("TaskManager {id} reconnected, and may have missed commands");
                self.replace_master(*job, Some(&id), &why);
            }
        }
        self.effects.push(Effect::Admit(id.clone()));

        let mut pending = BTreeMap::new();
        for job in &hosted_jobs {
            let is_live = || self.documents.job(&job.to_string()).is_some_and(|job| job.is_live());
            let adopts = match self.jobs.get(job).map(|job| &job.phase) {
                None => is_live() && !self.ended_jobs.contains(job),
                Some(Phase::Recovering(_) | Phase::Reconciling(_) | Phase::Waiting(_)) => true,
                Some(Phase::Starting(_) | Phase::Running(_) | Phase::Ending(_)) => false,
            };
            if adopts {
                pending.insert(*job, 0);
            } else {
                self.send(&id, Command::Close(*job));
            }
        }

        self.task_managers.entry(id.clone()).or_default().pending_inventories = pending;
        self.record_sign_of_life(&id);
        if self.task_managers.len() > self.peak_task_managers {
            self.peak_task_managers = self.task_managers.len();
            self.has_grown = true;
        }

        self.check_drains_at = Some(self.now.ms);
        self.postpone_balancing();
        // Offer the slots after a reconnect too: nothing was placed on the disconnected TaskManager.
        self.probe_and_offer(&id);
        if !has_reconnected {
            self.rebalance_at = Some(self.now.ms + self.stabilization_ms);
        }
    }

    /// Declares a disconnected TaskManager dead whose port `successor` has taken. The probe of that port may have come
    /// too late to be refused.
    fn declare_predecessor_dead(&mut self, successor: &Worker) {
        let is_predecessor = |id: &&WorkerId| {
            self.slots.lock().member(id).is_some_and(|member| {
                member.lost_at.is_some() && member.worker.exchange_address == successor.exchange_address
            })
        };
        let predecessor = self.task_managers.keys().filter(|id| **id != successor.id).find(is_predecessor);
        if let Some(predecessor) = predecessor.filter(|_| !successor.exchange_address.is_empty()).cloned() {
            self.on_dead(&predecessor, "another TaskManager has its port: the process is dead");
        }
    }

    /// Handles the last message of a TaskManager, which has ended its lease.
    pub(super) fn on_stopped(&mut self, worker: &WorkerId) {
        if let Some(task_manager) = self.task_managers.get_mut(worker) {
            task_manager.has_stopped = true;
        }
    }

    pub(super) fn record_sign_of_life(&mut self, worker: &WorkerId) {
        if let Some(task_manager) = self.task_managers.get_mut(worker) {
            task_manager.last_message_ms = self.now.unix_ms;
            task_manager.has_outlived_znode = self.members.get(worker).is_none();
        }
    }

    /// Whether ZooKeeper shows that a TaskManager has ended: its znode is gone, its lease has expired, and it
    /// has since been silent or is shutting down.
    fn has_ended_in_zookeeper(&self, worker: &WorkerId) -> bool {
        if self.members.get(worker).is_some() || !self.slots.lock().leases.has_expired(worker, self.now.ms) {
            return false;
        }

        let has_outlived_znode =
            self.task_managers.get(worker).is_some_and(|task_manager| task_manager.has_outlived_znode);
        !has_outlived_znode || self.slots.lock().is_leaving(worker)
    }

    /// Handles a broken connection by checking whether the TaskManager is dead. A live one has a few seconds
    /// to reconnect.
    pub(super) fn on_disconnected(&mut self, worker: &WorkerId) {
        self.log_requests.drop_requests_to(worker);
        self.result_requests.drop_requests_to(worker);
        self.discard_peer_failures(worker);
        self.on_left(worker);
        let address = {
            let mut slots = self.slots.lock();
            slots.on_disconnected(worker, self.now.ms);
            slots.member(worker).map(|member| member.worker.exchange_address.clone())
        };
        if self.task_managers.get(worker).is_some_and(|task_manager| task_manager.has_stopped) {
            self.on_dead(worker, "it has shut down");
        } else if self.has_ended_in_zookeeper(worker) {
            self.on_dead(worker, "its connection and its znode are gone");
        } else if let Some(address) = address {
            self.effects.push(Effect::Probe(worker.clone(), address));
        }
    }

    /// Marks a TaskManager's process as dead. It is declared lost only if it is also disconnected.
    pub(super) fn on_dead(&mut self, worker: &WorkerId, why: &str) {
        self.dead_task_managers.insert(worker.clone());
        let is_lost = self.slots.lock().remove_dead(worker);
        if is_lost {
            self.declare_lost(worker, why);
        }
    }

    /// Applies a membership change in ZooKeeper. A TaskManager that has ended there is lost, unless it is
    /// connected.
    pub(super) fn on_task_managers_changed(&mut self, members: Arc<TaskManagers>) {
        for (worker, task_manager) in &mut self.task_managers {
            task_manager.has_outlived_znode &= members.get(worker).is_none();
        }
        self.slots.lock().set_zones(&members);
        self.members = members;
        self.read_reachability();

        let gone: Vec<_> =
            self.task_managers.keys().filter(|worker| self.has_ended_in_zookeeper(worker)).cloned().collect();
        for worker in gone {
            let is_lost = self.slots.lock().remove_dead(&worker);
            if is_lost {
                self.declare_lost(&worker, "it has no connection, and its znode is gone");
            }
        }
    }

    /// Declares the TaskManagers lost whose reconnect timeout has expired.
    pub(super) fn expire_task_managers(&mut self) {
        let expired = self.slots.lock().remove_expired(self.now.ms);
        for worker in expired {
            self.declare_lost(
                &worker,
                "its connection broke, and it did not reconnect in time (heartbeat.timeout)",
            );
        }
    }

    /// Plans a better slot assignment once the set of TaskManagers is stable. The `rescale` module then moves
    /// the slots.
    ///
    /// A replacement for a lost TaskManager does not justify interrupting jobs a second time, unless a
    /// TaskManager is overloaded.
    pub(super) fn rebalance(&mut self) {
        if self.rebalance_at.take_if(|at| *at <= self.now.ms).is_none() {
            return;
        }
        let placements = {
            let slots = self.slots.lock();
            let has_checkpoint = |job: &ManagedJob| job.graph.checkpoints.latest_completed().is_some();
            // Skip busy jobs that have a checkpoint. The load-based balancer moves those, since it can
            // estimate what a move costs.
            let is_balanced = |id: JobId, job: &ManagedJob| slots.is_busy(id) && has_checkpoint(job);
            slots.rebalance(|id| self.jobs.get(&id).is_some_and(|job| !is_balanced(id, job)))
        };
        if !std::mem::take(&mut self.has_grown) && !placements.is_empty() && !self.is_any_overloaded() {
            self.rebalance_at = Some(self.now.ms + self.stabilization_ms.max(REBALANCE_CHECK_INTERVAL_MS));
            return;
        }

        for (id, slots) in placements {
            // Only running jobs can move in place. A query cannot, because its TaskManager holds its rows.
            let can_move =
                |job: &&mut ManagedJob| job.last_fetch_ms.is_none() && matches!(job.phase, Phase::Running(_));
            if let Some(job) = self.jobs.get_mut(&id).filter(can_move) {
                job.rescale.target_slots.get_or_insert(slots);
            }
        }
    }

    /// Whether any TaskManager is short of CPU or memory. One that has not reported its usage yet counts too.
    fn is_any_overloaded(&self) -> bool {
        let is_overloaded = |task_manager: &TaskManager| {
            let ProcessStatus { cores, load_permille, physical_bytes, free_bytes, .. } = task_manager.process;
            load_permille >= cores * BUSY_PERMILLE || free_bytes * LOW_MEMORY_DIVISOR <= physical_bytes
        };
        self.task_managers.values().any(is_overloaded)
    }

    /// Whether a TaskManager is registered and connected, so that a request can get a response.
    pub(super) fn is_reachable(&self, worker: &WorkerId) -> bool {
        self.task_managers.contains_key(worker) && self.slots.lock().is_connected(worker)
    }

    fn declare_lost(&mut self, worker: &WorkerId, why: &str) {
        let why = if self.slots.lock().is_leaving(worker) { "it has shut down" } else { why };
        self.record(JournalEntry::new(Kind::TaskmanagerLost).subject(worker).reason(why));
        self.slots.lock().remove_worker(worker);
        self.postpone_balancing();
        self.task_managers.remove(worker);
        self.rebalance_at = self.rebalance_at.map(|_| self.now.ms + self.stabilization_ms);

        for (id, job) in &mut self.jobs {
            if let Some(reported) = job.phase.reported() {
                reported.inventories.remove(worker);
            }
            job.graph.on_loss(worker, self.now);
            let lost = MasterCommand::WorkerLost(worker.clone());
            if let Phase::Running(_) = job.phase {
                self.effects.push(Effect::SendToMaster(*id, lost));
            } else if let Some(undelivered) = job.phase.undelivered() {
                undelivered.push(lost);
            }
        }
    }
}
