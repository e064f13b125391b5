//! Moves jobs off a TaskManager that cannot reach one of their sources or sinks, while another one can.
//!
//! TaskManagers report [suspect endpoints](streamkeeper_net::endpoints), and an `EndpointCheck` decides. A job master
//! connects to those services too, so a leader that is also cut off first asks the standbys to take over.
//!
//! Invariants: a move uses no restart attempt. A job never returns this way to a TaskManager that still cannot reach
//! an endpoint for which it has left.

use std::collections::{BTreeMap, BTreeSet};

use streamkeeper_cluster_common::journal::{JournalEntry, Kind};
use streamkeeper_dataflow::base::ids::WorkerId;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_net::endpoints::Suspects;

use super::{Dispatcher, Effect};
use crate::jobmanager::leader::endpoint_check::{CheckAction, EndpointCheck, Prober};
use crate::jobmanager::leader::job::messages::MasterCommand;
use crate::rpc::message::Command;

/// A suspicion ends if its TaskManager does not repeat it for this long.
const SUSPICION_TIMEOUT_MS: u64 = 8_000;

/// Maximum number of peers in a round. Further rounds take the next ones.
const MAX_PROBING_PEERS: usize = 8;

/// A TaskManager, and the endpoint that it suspects.
type SuspicionKey = (WorkerId, String);

/// The endpoints that TaskManagers suspect.
#[derive(Default)]
pub(super) struct Suspicions {
    all: BTreeMap<SuspicionKey, Suspicion>,
    last_probe_id: u64,
}

#[derive(Default)]
struct Suspicion {
    jobs: BTreeSet<JobId>,
    reported_at: u64,
    check: EndpointCheck,
    /// The id of the current step's probes.
    probe_id: u64,
    /// The peers of the current round.
    peers: Vec<WorkerId>,
    round_count: usize,
    has_requested_handover: bool,
}

impl Suspicions {
    /// The time of the next timer.
    pub(super) fn next_tick(&self) -> Option<u64> {
        self.all.values().map(|suspicion| suspicion.check.next_tick()).min()
    }
}

impl Dispatcher {
    pub(super) fn on_suspects(&mut self, worker: &WorkerId, suspects: Suspects) {
        if self.task_managers.len() < 2 {
            return;
        }
        for (endpoint, jobs) in suspects {
            let jobs = jobs.iter().filter_map(|job| job.parse().ok());
            let jobs: BTreeSet<JobId> = jobs.filter(|job| self.jobs.contains_key(job)).collect();
            if !jobs.is_empty() {
                let suspicion = self.suspicions.all.entry((worker.clone(), endpoint)).or_default();
                suspicion.jobs = jobs;
                suspicion.reported_at = self.now.ms;
            }
        }
    }

    /// Handles the result of a probe by a TaskManager, or by the leader for `None`.
    pub(super) fn on_endpoint_probed(
        &mut self,
        worker: Option<&WorkerId>,
        probe_id: u64,
        is_reachable: bool,
    ) {
        let mut suspicions = self.suspicions.all.iter_mut();
        let Some(((reporter, _), suspicion)) = suspicions.find(|(_, found)| found.probe_id == probe_id)
        else {
            return;
        };
        let prober = match worker {
            None => Prober::Leader,
            Some(worker) if worker == reporter => Prober::Reporter,
            Some(worker) => Prober::Peer(worker.clone()),
        };
        suspicion.check.on_probed(prober, is_reachable, self.now.ms);
    }

    /// Advances the checks that are due.
    pub(super) fn check_endpoints(&mut self) {
        let now = self.now.ms;
        self.slots.lock().health.expire_cut_offs(now);
        let mut all = std::mem::take(&mut self.suspicions.all);
        all.retain(|(worker, _), suspicion| {
            now < suspicion.reported_at + SUSPICION_TIMEOUT_MS && self.slots.lock().is_connected(worker)
        });

        for (key, suspicion) in &mut all {
            let Some(action) = suspicion.check.advance(now) else { continue };
            self.suspicions.last_probe_id += 1;
            suspicion.probe_id = self.suspicions.last_probe_id;
            match action {
                CheckAction::ProbeAll => self.probe_everywhere(key, suspicion),
                CheckAction::ProbeReporter => {
                    self.send(&key.0, Command::ProbeEndpoints(suspicion.probe_id, [key.1.clone()].into()));
                }
                CheckAction::CutOff(reached) => self.on_cut_off(key, suspicion, &reached),
            }
        }
        self.suspicions.all = all;
    }

    fn probe_everywhere(&mut self, (reporter, endpoint): &SuspicionKey, suspicion: &mut Suspicion) {
        let mut peers: Vec<WorkerId> =
            self.task_managers.keys().filter(|id| *id != reporter).cloned().collect();
        let first = (suspicion.round_count * MAX_PROBING_PEERS).checked_rem(peers.len()).unwrap_or(0);
        peers.rotate_left(first);
        peers.truncate(MAX_PROBING_PEERS);
        suspicion.round_count += 1;

        for peer in &peers {
            // A peer counts only if it also reaches the endpoints for which the jobs have left it.
            let mut endpoints = self.slots.lock().health.missed_endpoints(&suspicion.jobs, peer);
            endpoints.insert(endpoint.clone());
            self.send(peer, Command::ProbeEndpoints(suspicion.probe_id, endpoints));
        }
        self.send(reporter, Command::ProbeEndpoints(suspicion.probe_id, [endpoint.clone()].into()));
        self.effects.push(Effect::ProbeEndpoint(suspicion.probe_id, endpoint.clone()));
        suspicion.peers = peers;
    }

    fn on_cut_off(&mut self, key: &SuspicionKey, suspicion: &mut Suspicion, reached: &BTreeSet<Prober>) {
        let (reporter, endpoint) = key;
        let (reaching, cut_off): (Vec<_>, Vec<_>) =
            suspicion.peers.iter().partition(|peer| reached.contains(&Prober::Peer((*peer).clone())));
        let Some(witness) = reaching.first() else { return };
        if !reached.contains(&Prober::Leader)
            && !std::mem::replace(&mut suspicion.has_requested_handover, true)
        {
            // If no standby takes over, the next round moves the jobs.
            return self.send(witness, Command::RequestHandover);
        }

        let reason = format!(
            "TaskManager {reporter} cannot reach {endpoint}, but TaskManager {witness} can: check the network and \
             the firewall between them"
        );
        for id in &suspicion.jobs {
            let Some(job) = self.jobs.get(id) else { continue };
            let mut slots = self.slots.lock();
            let timeout_ms = u64::try_from(slots.options.block_timeout.as_millis()).unwrap_or(u64::MAX);
            for worker in &reaching {
                slots.health.clear_cut_off(*id, worker);
            }
            for worker in cut_off.iter().copied().chain([reporter]) {
                slots.health.record_cut_off(*id, worker, endpoint, self.now.ms.saturating_add(timeout_ms));
            }

            // Reserve the new slots now, or several jobs would restart for the same free slot.
            if !job.can_restart() || !job.has_tasks_on(reporter) || !slots.reserve_preferred(*id) {
                continue;
            }
            let entry = JournalEntry::new(Kind::JobWarning).job(id).actor("leader").subject(&job.name);
            self.effects.push(Effect::Record(entry.reason(format!("{reason}; the job moves"))));
            for worker in cut_off.iter().copied().chain([reporter]) {
                self.effects.push(Effect::Send(worker.clone(), Command::AbandonConnections(*id)));
            }
            self.effects.push(Effect::SendToMaster(*id, MasterCommand::Relocate(reason.clone())));
        }
    }
}
