//! Tracks whether each TaskManager can reach its peers, the leader, and the checkpoint storage.
//!
//! A checkpoint directory is probed when a TaskManager registers, when one of its jobs restarts, fails a
//! checkpoint or gets stuck, and at intervals while a TaskManager does not share it, that is, does not see the
//! same files as the leader. Invariant: at most one probe of a directory runs at a time.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::mpsc;

use streamkeeper_cluster_common::journal::{JournalEntry, Kind};
use streamkeeper_dataflow::base::ids::WorkerId;
use streamkeeper_dataflow::base::job_id::JobId;

use super::{Dispatcher, Effect};
use crate::jobmanager::leader::job::messages::MasterCommand;
use crate::jobmanager::leader::job::phase::Phase;
use crate::jobmanager::leader::slot_manager::{SlotManager, describe_unshared};
use crate::leader_report::Reachability;
use crate::rpc::message::{Command, TaskProgress};
use crate::storage_probe::{ProbeResponse, ProbeResults, StorageProbe};

/// How often a TaskManager that does not share a directory is probed again.
const REPROBE_INTERVAL_MS: u64 = 5_000;

/// The ages of a task's call at which it causes a probe. The range spans a few progress reports.
const STUCK_CALL_MS: Range<u64> = 3_000..8_000;

/// How long a new TaskManager's slots may be withheld from waiting jobs while its storage probes run.
const MAX_OFFER_DELAY_MS: u64 = 2_000;

/// When two TaskManagers cannot reach each other, each of them probes at most this many other TaskManagers.
const MAX_PROBED_PEERS: usize = 4;

impl Dispatcher {
    /// Sets the leader's epoch, and the default checkpoint directory. Without this call, no storage is probed.
    pub(crate) fn with_health_checks(mut self, epoch: u64, directory: PathBuf) -> Self {
        self.health.epoch = epoch;
        self.health.default_directory = Some(directory);
        self
    }

    /// Whether a TaskManager is known not to share the default checkpoint directory.
    pub(super) fn lacks_default_directory(&self, slots: &SlotManager, worker: &WorkerId) -> bool {
        self.health
            .default_directory
            .as_ref()
            .is_some_and(|directory| slots.health.lacks_directory(worker, directory))
    }

    /// Records the data exchange addresses that a TaskManager cannot reach.
    pub(super) fn on_unreachable(&mut self, worker: &WorkerId, addresses: BTreeSet<String>) {
        let mut slots = self.slots.lock();
        if addresses.is_empty() {
            slots.health.unreachable.remove(worker);
            return;
        }

        let old_problems = slots.path_problems(worker);
        if old_problems.is_empty() {
            let probes = self.peer_probes(&slots, worker, &addresses);
            self.effects.extend(probes);
        }
        slots.health.unreachable.insert(worker.clone(), addresses);
        let new = slots.path_problems(worker).into_iter().filter(|problem| !old_problems.contains(problem));
        self.effects
            .extend(new.map(|problem| Effect::Record(journal_entry(Kind::JobWarning, worker, problem))));
    }

    /// Builds the probe commands for two TaskManagers that cannot reach each other. Both probe other
    /// TaskManagers, which shows whether one of the two is isolated.
    fn peer_probes(
        &self,
        slots: &SlotManager,
        reporter: &WorkerId,
        addresses: &BTreeSet<String>,
    ) -> Vec<Effect> {
        let connected = self.task_managers.keys().filter(|id| *id != reporter && slots.is_connected(id));
        let (unreachable, others): (Vec<_>, Vec<_>) = connected
            .filter_map(|id| slots.member(id))
            .partition(|member| addresses.contains(&member.worker.exchange_address));
        let Some(peer) = unreachable.first() else { return Vec::new() };

        let mut probes = Vec::new();
        for other in others.iter().take(MAX_PROBED_PEERS) {
            for end in [reporter, &peer.worker.id] {
                probes.push(Effect::Send(
                    end.clone(),
                    Command::ProbePeer(other.worker.exchange_address.clone()),
                ));
            }
        }
        probes
    }

    /// Reads from the TaskManagers' documents which of them cannot reach the leader.
    pub(super) fn read_reachability(&mut self) {
        let previously_cut_off = std::mem::take(&mut self.health.cut_off_from_leader);
        for (worker, member) in self.members.iter() {
            let is_cut_off =
                |report: Reachability| report.epoch == self.health.epoch && !report.reaches_leader;
            if !Reachability::from_document(member).is_some_and(is_cut_off) {
                continue;
            }
            if !previously_cut_off.contains(worker) {
                let reason = "it is alive, but cannot reach the leader: check the network and the firewall between \
                              them (jobmanager.rpc.port)";
                self.effects.push(Effect::Record(journal_entry(
                    Kind::TaskmanagerDisconnected,
                    worker,
                    reason.into(),
                )));
            }
            self.health.cut_off_from_leader.insert(worker.to_owned());
        }
    }

    /// Asks `worker` which standby JobManagers it can reach, if any TaskManager is cut off from the leader.
    pub(super) fn request_survey(&mut self, worker: &WorkerId) {
        if !self.health.cut_off_from_leader.is_empty() {
            self.send(worker, Command::Survey);
        }
    }

    /// Probes a registered TaskManager's storage, and then offers its slots to the waiting jobs.
    pub(super) fn probe_and_offer(&mut self, worker: &WorkerId) {
        let Some(default) = self.health.default_directory.clone() else { return self.resources_changed() };
        let slots = self.slots.lock();
        for directory in slots.health.directories.values().chain([&default]) {
            self.health
                .directories
                .entry(directory.clone())
                .or_default()
                .workers_to_probe
                .insert(worker.clone());
        }
        self.health.offer_at.get_or_insert(self.now.ms + MAX_OFFER_DELAY_MS);
    }

    /// Probes a failing job's checkpoint directory on all TaskManagers.
    pub(super) fn probe_storage_of(&mut self, job: JobId) {
        if self.health.default_directory.is_none() {
            return;
        }
        let Some(directory) = self.slots.lock().health.directories.get(&job).cloned() else { return };
        self.health
            .directories
            .entry(directory)
            .or_default()
            .workers_to_probe
            .extend(self.task_managers.keys().cloned());
    }

    /// Probes the storage of a job whose task has just got stuck. A sink that cannot write its undo log waits
    /// without failing, and holds up the job's checkpoints too.
    pub(super) fn probe_storage_if_stuck(&mut self, job: JobId, tasks: &[TaskProgress]) {
        let mut calls = tasks.iter().filter_map(|task| task.call.as_ref());
        if calls.any(|call| STUCK_CALL_MS.contains(&call.ms)) {
            self.probe_storage_of(job);
        }
    }

    /// Sends a directory's id to all TaskManagers, starts the waiting jobs without their backoff, and has the running
    /// ones replace their lost checkpoints.
    pub(super) fn on_storage_available(&mut self, directory: &Path) {
        let probes = self.health.directories.entry(directory.to_owned()).or_default();
        probes.workers_to_probe.extend(self.task_managers.keys().cloned());
        for (id, job) in &mut self.jobs {
            match &mut job.phase {
                Phase::Waiting(until) => *until = self.now.ms,
                Phase::Running(_) => {
                    self.effects.push(Effect::SendToMaster(*id, MasterCommand::VerifyCheckpoint))
                }
                _ => {}
            }
        }
    }

    /// Starts the storage probes that are due.
    pub(super) fn start_probes(&mut self) {
        let now = self.now.ms;
        for (directory, probes) in &mut self.health.directories {
            if probes.reprobe_at.take_if(|at| *at <= now).is_some() {
                probes
                    .workers_to_probe
                    .extend(self.slots.lock().health.unshared.get(directory).into_iter().flatten().cloned());
            }
            if probes.workers_to_probe.is_empty() || probes.running_probe.is_some() {
                continue;
            }

            let (sender, responses) = mpsc::channel();
            self.effects.push(Effect::ProbeStorage(StorageProbe {
                directory: directory.clone(),
                workers: std::mem::take(&mut probes.workers_to_probe),
                responses,
            }));
            probes.running_probe = Some(sender);
        }

        let is_idle = self.health.directories.values().all(|probes| probes.running_probe.is_none());
        if self.health.offer_at.take_if(|at| is_idle || *at <= now).is_some() {
            self.resources_changed();
        }
    }

    pub(super) fn on_probe_response(&self, response: ProbeResponse) {
        let probes = response.file.parent().and_then(|directory| self.health.directories.get(directory));
        if let Some(running) = probes.and_then(|probes| probes.running_probe.as_ref()) {
            // Ignore a send error: the probe may have timed out.
            let _ = running.send(response);
        }
    }

    /// Blocks the TaskManagers that do not share a directory, and unblocks those that were repaired.
    pub(super) fn on_storage_probed(&mut self, directory: &Path, mut results: ProbeResults) {
        results.retain(|worker, _| self.task_managers.contains_key(worker));
        let is_default = self.health.default_directory.as_deref() == Some(directory);
        let mut slots = self.slots.lock();
        let mut unshared = slots.health.unshared.remove(directory).unwrap_or_default();
        for (worker, is_shared) in results {
            if is_shared && unshared.remove(&worker) {
                let reason =
                    format!("unblocked: it shares the checkpoint directory {} again", directory.display());
                self.effects.push(Effect::Record(journal_entry(Kind::AssignmentChanged, &worker, reason)));
                self.health.offer_at = Some(self.now.ms);
                self.rebalance_at = Some(self.now.ms + self.stabilization_ms);
            } else if !is_shared && unshared.insert(worker.clone()) {
                let reason = format!("blocked: {}", describe_unshared(&worker, directory));
                self.effects.push(Effect::Record(journal_entry(Kind::JobWarning, &worker, reason)));
                self.health.offer_at.get_or_insert(self.now.ms);
            } else if is_shared {
                continue;
            }
            if is_default {
                self.effects.push(Effect::Send(worker, Command::StorageShared(is_shared)));
            }
        }

        let Some(probes) = self.health.directories.get_mut(directory) else { return };
        probes.running_probe = None;
        let is_used = is_default || slots.health.directories.values().any(|used| used == directory);
        if is_used && !unshared.is_empty() {
            slots.health.unshared.insert(directory.to_owned(), unshared);
            probes.reprobe_at.get_or_insert(self.now.ms + REPROBE_INTERVAL_MS);
        } else if !is_default && probes.workers_to_probe.is_empty() {
            self.health.directories.remove(directory);
        }
    }

    /// Moves the jobs that use a directory off the TaskManagers that do not share it, if they fit elsewhere.
    pub(super) fn move_off_unshared(&mut self, directory: &Path) {
        let mut slots = self.slots.lock();
        let Some(unshared) = slots.health.unshared.get(directory).cloned() else { return };
        // Then the leader has the wrong directory, and the TaskManagers depose it.
        if unshared.len() * 2 > self.task_managers.len() {
            return;
        }

        for (id, job) in &self.jobs {
            let Some(worker) = unshared.iter().find(|worker| job.has_tasks_on(worker)) else { continue };
            let uses_directory = slots.health.directories.get(id).is_some_and(|used| used == directory);
            if uses_directory && job.can_restart() && slots.reserve_preferred(*id) {
                let reason = describe_unshared(worker, directory);
                self.effects.push(Effect::SendToMaster(*id, MasterCommand::Relocate(reason)));
            }
        }
    }
}

fn journal_entry(kind: Kind, worker: &str, reason: String) -> JournalEntry {
    JournalEntry::new(kind).actor("leader").subject(worker).reason(reason)
}
