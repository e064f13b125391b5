//! Plans optional moves of running jobs: to even out load or slot counts, and to regroup a job in one zone.
//!
//! Invariants: a job moves only to its preferred TaskManagers. A plan reserves nothing; it is checked again
//! when the job has paused. Only a swap may exceed a TaskManager's slots, by one, until the other job has moved.

use std::collections::{BTreeMap, BTreeSet};

use streamkeeper_cluster_scheduler::placement::balance::{
    self, BalanceHost, BalanceJob, HORIZON_MS, MIN_GAIN_CORES, Transfer,
};
use streamkeeper_cluster_scheduler::placement::{place, rebalance, zones};
use streamkeeper_dataflow::base::ids::WorkerId;
use streamkeeper_dataflow::base::job_id::JobId;

use super::SlotManager;

/// The number of TaskManagers per transfer allowed in a round. This bounds how many jobs pause at once.
const HOSTS_PER_TRANSFER: usize = 2;

/// The transfer limit of a round is at least this, however small the cluster is.
const MIN_TRANSFERS_PER_ROUND: usize = 8;

/// The longest pause that regrouping a job in one zone is worth.
const MAX_REGROUP_COST_MS: f64 = HORIZON_MS / 10.0;

/// The target and the reason of a job's move.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct PlannedMove {
    pub(crate) slots: Vec<WorkerId>,
    pub(crate) reason: String,
    /// Whether another job moves the opposite way, and so frees the target slot.
    pub(crate) is_swap: bool,
}

/// The jobs that may move, each with its pause in milliseconds, excluding the time to restore state.
pub(crate) type MovableJobs = BTreeMap<JobId, f64>;

impl SlotManager {
    /// Evens out slot counts within each zone, for the jobs that `is_movable` selects.
    pub(crate) fn rebalance(&self, is_movable: impl Fn(JobId) -> bool) -> BTreeMap<JobId, Vec<WorkerId>> {
        // Moving single slots would spread a packed job.
        let is_movable = |job| is_movable(job) && !(self.is_packed(job) && self.reserved(job).len() > 1);
        let mut moves = Vec::new();
        for is_shared in [false, true] {
            let mut zones: BTreeMap<&str, BTreeMap<WorkerId, usize>> = BTreeMap::new();
            for (worker, _) in self.healthy_task_managers() {
                let capacity = self.members[worker].capacity(is_shared);
                zones.entry(self.zone(worker)).or_default().insert(worker.clone(), capacity);
            }
            let jobs = self.reserved_in(is_shared).map(|(job, slots)| (*job, slots.clone())).collect();
            moves.extend(zones.values().flat_map(|hosts| rebalance(&jobs, hosts, is_movable)));
        }
        moves
            .into_iter()
            .filter(|(job, slots)| slots.iter().all(|worker| self.is_preferred(*job, worker)))
            .filter(|(_, slots)| !self.has_broken_pair(slots))
            .collect()
    }

    /// Whether load balancing places a job, because its slots use a measurable amount of CPU.
    pub(crate) fn is_busy(&self, job: JobId) -> bool {
        self.options.balances_load
            && self.loads.slots(job).iter().any(|slot| slot.cores >= 2.0 * MIN_GAIN_CORES)
    }

    /// Plans one round of moves. A job that is on an overcommitted TaskManager, or can regroup in one zone,
    /// takes priority over load balancing, and is the round's only move.
    pub(crate) fn plan_moves(&self, movable: &MovableJobs) -> BTreeMap<JobId, PlannedMove> {
        let usage = self.usage(None);
        let is_overcommitted =
            |(worker, slots): &(&WorkerId, usize)| usage.get(worker).is_some_and(|used| used.slots > *slots);
        let overcommitted: BTreeSet<&WorkerId> =
            self.healthy_task_managers().filter(is_overcommitted).map(|(id, _)| id).collect();
        let repair = |(job, pause_ms): (&JobId, &f64)| {
            let planned =
                self.relieve_overcommitted(*job, &overcommitted).or_else(|| self.regroup(*job, *pause_ms))?;
            (!self.has_broken_pair(&planned.slots)).then_some((*job, planned))
        };
        match movable.iter().find_map(repair) {
            Some(repair) => [repair].into(),
            None if self.options.balances_load => self.balance(movable),
            None => BTreeMap::new(),
        }
    }

    /// Reserves the target of a move. Returns `false`, and changes nothing, if it is no longer available.
    pub(crate) fn reserve_move(&mut self, job: JobId, slots: &[WorkerId], is_swap: bool) -> bool {
        let usage = self.usage(Some(job));
        let current = self.reserved(job);
        let is_shared = self.uses_shared_pool(job);
        let is_available = |worker: &WorkerId| {
            let count = |slots: &[WorkerId]| slots.iter().filter(|other| *other == worker).count();
            let used = usage.get(worker).map_or(0, |usage| usage.count(is_shared)) + count(slots);
            let capacity = self.members.get(worker).map_or(0, |member| member.capacity(is_shared))
                + usize::from(is_swap);
            count(slots) <= count(current) || self.is_preferred(job, worker) && used <= capacity
        };
        let is_valid =
            slots.len() == current.len() && slots.iter().all(is_available) && !self.has_broken_pair(slots);
        if is_valid {
            self.reserve(job, slots.to_vec());
        }
        is_valid
    }

    /// The TaskManagers that are connected, and neither draining nor blocked for all jobs, with their slots.
    fn healthy_task_managers(&self) -> impl Iterator<Item = (&WorkerId, usize)> {
        let is_healthy = |worker: &WorkerId| {
            self.is_connected(worker)
                && self.drain_mode(worker).is_none()
                && !self.blocklist.blocks_all(worker)
        };
        self.members.iter().filter(move |(id, _)| is_healthy(id)).map(|(id, member)| (id, member.slots))
    }

    /// Moves a slot off a TaskManager on which a swap was left half done.
    fn relieve_overcommitted(&self, job: JobId, overcommitted: &BTreeSet<&WorkerId>) -> Option<PlannedMove> {
        let worker = self
            .reserved(job)
            .iter()
            .find(|worker| overcommitted.contains(worker) && !self.uses_shared_pool(job))?;
        let mut candidates = self.preferred_candidates(job, false);
        let host = candidates.iter_mut().find(|host| host.worker == *worker)?;
        host.used = host.slots.min(host.used + 1);
        let reason = format!("TaskManager {worker} has too few slots for its jobs");
        Some(PlannedMove { slots: place(&self.current_placement(job), &candidates)?, reason, is_swap: false })
    }

    /// Moves a job that spans zones into one of them.
    fn regroup(&self, job: JobId, pause_ms: f64) -> Option<PlannedMove> {
        let current = self.reserved(job);
        let zone = self.zone(current.first()?);
        if current.iter().all(|worker| self.zone(worker) == zone) {
            return None;
        }
        let candidates = self.preferred_candidates(job, false);
        let slots = zones::regroup(&self.current_placement(job), &candidates)?;
        let moved = self.loads.slots(job).iter().zip(current.iter().zip(&slots)).filter(|(_, (a, b))| a != b);
        let cost_ms = pause_ms + moved.map(|(load, _)| balance::restore_ms(*load)).sum::<f64>();
        let reason = format!("the job now fits into zone `{}`", self.zone(slots.first()?));
        (cost_ms <= MAX_REGROUP_COST_MS).then_some(PlannedMove { slots, reason, is_swap: false })
    }

    fn current_placement(&self, job: JobId) -> Vec<Option<WorkerId>> {
        self.reserved(job).iter().cloned().map(Some).collect()
    }

    fn balance(&self, movable: &MovableJobs) -> BTreeMap<JobId, PlannedMove> {
        let (workers, hosts): (Vec<&WorkerId>, Vec<BalanceHost<'_>>) =
            self.balance_hosts().into_iter().unzip();
        let to_balance_job = |(job, pause_ms): (&JobId, &f64)| {
            let reserved = self.reserved(*job);
            let loads = self.loads.slots(*job);
            if loads.len() != reserved.len() {
                return None;
            }

            let slots = reserved
                .iter()
                .zip(loads)
                .map(|(worker, load)| Some((workers.binary_search(&worker).ok()?, *load)));
            let slots = slots.collect::<Option<Vec<_>>>()?;
            let takes_slots = !self.uses_shared_pool(*job);
            Some((
                *job,
                BalanceJob { slots, pause_ms: *pause_ms, takes_slots, is_packed: self.is_packed(*job) },
            ))
        };

        let (ids, jobs): (Vec<JobId>, Vec<BalanceJob>) = movable.iter().filter_map(to_balance_job).unzip();
        let allows = |job: usize, host: usize| {
            self.is_preferred(ids[job], workers[host])
                && !self.reserved(ids[job]).iter().any(|peer| self.is_broken_pair(peer, workers[host]))
        };
        let limit = (workers.len() / HOSTS_PER_TRANSFER).max(MIN_TRANSFERS_PER_ROUND);

        let mut moves: BTreeMap<JobId, PlannedMove> = BTreeMap::new();
        for transfer in balance::plan(hosts, jobs, &allows, limit) {
            let reverse_transfer = transfer.swap.map(|swap| (swap, transfer.from));
            for ((job, slot), to) in [(transfer.slot, transfer.to)].into_iter().chain(reverse_transfer) {
                let planned = moves.entry(ids[job]).or_insert_with(|| PlannedMove {
                    slots: self.reserved(ids[job]).to_vec(),
                    reason: balance_reason(&transfer, &workers),
                    is_swap: false,
                });
                planned.slots[slot].clone_from(workers[to]);
                planned.is_swap |= reverse_transfer.is_some();
            }
        }
        moves
    }

    /// The healthy TaskManagers that have reported their capacity, ordered by id.
    fn balance_hosts(&self) -> Vec<(&WorkerId, BalanceHost<'_>)> {
        let usage = self.usage(None);
        let measured =
            self.healthy_task_managers().filter(|(worker, _)| self.loads.process(worker).cores > 0);
        measured
            .map(|(worker, slots)| {
                let process = self.loads.process(worker);
                let used = usage.get(worker).copied().unwrap_or_default();
                let host = BalanceHost {
                    cores: process.cores as f64,
                    used_cores: used.load.cores,
                    free_slots: slots.saturating_sub(used.slots),
                    free_bytes: if process.physical_bytes == 0 { u64::MAX } else { process.free_bytes },
                    zone: self.zone(worker),
                };
                (worker, host)
            })
            .collect()
    }
}

fn balance_reason(transfer: &Transfer, workers: &[&WorkerId]) -> String {
    let Transfer { from, to, utilization, gain_ms, cost_ms, .. } = *transfer;
    format!(
        "load balancing: {} uses {:.0} % of its CPU and {} {:.0} %; the {} lowers the peak by {:.0} points, \
         for an estimated pause of {:.1} s",
        workers[from],
        utilization.0 * 100.0,
        workers[to],
        utilization.1 * 100.0,
        if transfer.swap.is_some() { "swap" } else { "move" },
        gain_ms / HORIZON_MS * 100.0,
        cost_ms / 1000.0,
    )
}
