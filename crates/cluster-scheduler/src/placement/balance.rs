//! Load balancing: a pure function that chooses the slots to move so that CPU utilization evens out.
//!
//! A *transfer* moves one slot to a TaskManager with a free slot, or swaps two slots. Its gain is the drop in
//! the higher utilization of the two TaskManagers, assumed to last for [`HORIZON_MS`]. Its cost is the time for
//! which the jobs pause, which grows with the state that moves.
//!
//! Invariants: a round begins only for a TaskManager outside the [`IMBALANCE_TOLERANCE`]. A transfer gains
//! more than it costs. It lowers the higher utilization of its pair, so under a constant load balancing ends.
//! No job is spread less evenly over the TaskManagers, or over more zones, than before. A packed job
//! takes another TaskManager only to relieve a busy one.

use super::load::SlotLoad;

/// A balancing round starts only if a TaskManager's utilization deviates from the mean by more than this
/// fraction.
const IMBALANCE_TOLERANCE: f64 = 0.13;

/// Once started, a round continues until the deviation is this small, so that noise does not trigger another.
const TARGET_DEVIATION: f64 = 0.05;

/// How long the current load is assumed to last.
pub const HORIZON_MS: f64 = 600_000.0;

/// The minimum gain of a transfer, in cores and as a fraction of the busier host's load. Smaller gains are
/// measurement noise.
pub const MIN_GAIN_CORES: f64 = 0.05;
const MIN_GAIN_FRACTION: f64 = 0.03;

/// From this utilization on, a packed job needs another TaskManager. Below it, the exchange would only add CPU time.
const MIN_UTILIZATION_TO_SPREAD: f64 = 0.5;

/// The assumed speed at which a TaskManager restores state.
const RESTORE_BYTES_PER_MS: f64 = 50_000.0;

/// A TaskManager that takes part in balancing.
#[derive(Debug, Clone)]
pub struct BalanceHost<'a> {
    /// The number of cores available to the TaskManager.
    pub cores: f64,
    /// The CPU usage of the TaskManager's slots, in cores.
    pub used_cores: f64,
    /// The number of unused slots.
    pub free_slots: usize,
    /// The memory that is available for more state.
    pub free_bytes: u64,
    /// The TaskManager's zone; empty if it has no zone label.
    pub zone: &'a str,
}

impl BalanceHost<'_> {
    /// The fraction of the TaskManager's cores that its slots use.
    pub(crate) fn utilization(&self) -> f64 {
        self.used_cores / self.cores
    }
}

/// A job whose slots may move.
#[derive(Debug, Clone)]
pub struct BalanceJob {
    /// The index of each slot's host, and the slot's load.
    pub slots: Vec<(usize, SlotLoad)>,
    /// How long the job pauses for a move, excluding the time to restore state.
    pub pause_ms: f64,
    /// Whether the job occupies slots. A small materialized table does not.
    pub takes_slots: bool,
    /// Whether the job stays on as few TaskManagers as its load needs.
    pub is_packed: bool,
}

/// A job's index, and the index of one of its slots.
pub(crate) type SlotIndex = (usize, usize);

/// The move of a slot from a busier host to a less busy one.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Transfer {
    /// The slot that moves.
    pub slot: SlotIndex,
    /// The slot that moves the other way.
    pub swap: Option<SlotIndex>,
    /// The index of the source host.
    pub from: usize,
    /// The index of the target host.
    pub to: usize,
    /// The utilization of `from` and of `to` before the transfer.
    pub utilization: (f64, f64),
    /// The expected benefit, as processing time.
    pub gain_ms: f64,
    /// The expected pause of the affected jobs.
    pub cost_ms: f64,
}

/// The time that restoring a slot's state takes.
pub fn restore_ms(load: SlotLoad) -> f64 {
    load.state_bytes as f64 / RESTORE_BYTES_PER_MS
}

/// Plans one round of at most `limit` transfers. `allows_placement(job, host)` returns whether a job may move
/// to a host.
pub fn plan(
    hosts: Vec<BalanceHost<'_>>,
    jobs: Vec<BalanceJob>,
    allows_placement: &dyn Fn(usize, usize) -> bool,
    limit: usize,
) -> Vec<Transfer> {
    let used: f64 = hosts.iter().map(|host| host.used_cores).sum();
    let mean = used / hosts.iter().map(|host| host.cores).sum::<f64>();
    let mut round = Round::new(hosts, jobs, allows_placement);

    let mut candidates: Vec<usize> = (0..round.hosts.len()).collect();
    let mut transfers = Vec::new();
    while transfers.len() < limit {
        let deviation = |host: &usize| (round.hosts[*host].utilization() - mean).abs();
        let worst = candidates.iter().copied().max_by(|a, b| deviation(a).total_cmp(&deviation(b)));
        let tolerance = if transfers.is_empty() { IMBALANCE_TOLERANCE } else { TARGET_DEVIATION };
        let Some(worst) = worst.filter(|host| deviation(host) > tolerance * mean) else { break };
        // Try a swap only if no single move helps, because a swap can pause two jobs.
        match round.best_transfer(worst, false).or_else(|| round.best_transfer(worst, true)) {
            Some(transfer) => {
                round.apply(&transfer);
                transfers.push(transfer);
            }
            None => candidates.retain(|host| *host != worst),
        }
    }
    transfers
}

/// The state of the hosts after the transfers that are planned so far.
struct Round<'a> {
    hosts: Vec<BalanceHost<'a>>,
    jobs: Vec<BalanceJob>,
    allows_placement: &'a dyn Fn(usize, usize) -> bool,
    /// By host, the slots that have not moved in this round.
    movable_slots: Vec<Vec<SlotIndex>>,
    /// By host, whether it takes part in a swap. Such a host is overcommitted by one slot until both jobs
    /// have moved.
    is_swapping: Vec<bool>,
    /// By job, whether it already pauses for another transfer in this round.
    is_moving: Vec<bool>,
}

impl<'a> Round<'a> {
    fn new(
        hosts: Vec<BalanceHost<'a>>,
        jobs: Vec<BalanceJob>,
        allows_placement: &'a dyn Fn(usize, usize) -> bool,
    ) -> Self {
        let mut movable = vec![Vec::new(); hosts.len()];
        for (index, job) in jobs.iter().enumerate() {
            for (slot, (host, _)) in job.slots.iter().enumerate() {
                movable[*host].push((index, slot));
            }
        }
        let is_swapping = vec![false; hosts.len()];
        let is_moving = vec![false; jobs.len()];
        Self { hosts, jobs, allows_placement, movable_slots: movable, is_swapping, is_moving }
    }

    fn load(&self, (job, slot): SlotIndex) -> SlotLoad {
        self.jobs[job].slots[slot].1
    }

    /// Finds the transfer between `host` and any other host that has the highest net gain. Considers only
    /// swaps if `swaps` is set, and only single moves otherwise.
    fn best_transfer(&self, host: usize, swaps: bool) -> Option<Transfer> {
        let mut best: Option<Transfer> = None;
        let mut consider = |transfer: Option<Transfer>| {
            let net = |transfer: &Transfer| transfer.gain_ms - transfer.cost_ms;
            if let Some(transfer) = transfer
                && net(&transfer) > best.as_ref().map_or(0.0, net)
                && self.is_allowed(&transfer)
            {
                best = Some(transfer);
            }
        };

        for other in (0..self.hosts.len()).filter(|other| *other != host) {
            let is_busier = self.hosts[host].utilization() > self.hosts[other].utilization();
            let (from, to) = if is_busier { (host, other) } else { (other, host) };
            for slot in &self.movable_slots[from] {
                if !swaps && (self.hosts[to].free_slots > 0 || !self.jobs[slot.0].takes_slots) {
                    consider(self.evaluate(from, to, *slot, None));
                } else if swaps && !self.is_swapping[from] && !self.is_swapping[to] {
                    for swap in &self.movable_slots[to] {
                        consider(self.evaluate(from, to, *slot, Some(*swap)));
                    }
                }
            }
        }
        best
    }

    /// Builds a transfer with its gain and cost. Returns `None` if the gain is too small to measure.
    fn evaluate(&self, from: usize, to: usize, slot: SlotIndex, swap: Option<SlotIndex>) -> Option<Transfer> {
        let source = &self.hosts[from];
        let target = &self.hosts[to];
        let cores = self.load(slot).cores - swap.map_or(0.0, |swap| self.load(swap).cores);
        let peak =
            ((source.used_cores - cores) / source.cores).max((target.used_cores + cores) / target.cores);
        let gain = source.utilization() - peak;
        if gain * source.cores < MIN_GAIN_CORES.max(MIN_GAIN_FRACTION * source.used_cores) {
            return None;
        }

        let cost = |slot: SlotIndex, is_paused: bool| {
            let pause = if is_paused || self.is_moving[slot.0] { 0.0 } else { self.jobs[slot.0].pause_ms };
            pause + restore_ms(self.load(slot))
        };
        let cost_ms = cost(slot, false) + swap.map_or(0.0, |swap| cost(swap, swap.0 == slot.0));
        let utilization = (source.utilization(), target.utilization());
        Some(Transfer { slot, swap, from, to, utilization, gain_ms: gain * HORIZON_MS, cost_ms })
    }

    fn is_allowed(&self, transfer: &Transfer) -> bool {
        let Transfer { slot, swap, from, to, .. } = *transfer;
        let is_within_job = swap.is_some_and(|swap| swap.0 == slot.0);
        let may_move = |slot: SlotIndex, from: usize, to: usize| {
            let slots = &self.jobs[slot.0].slots;
            let count = |host: usize| slots.iter().filter(|(slot_host, _)| *slot_host == host).count();
            let keeps_zone = slots.len() == 1 || self.hosts[from].zone == self.hosts[to].zone;
            let adds_host = count(from) > 1 && count(to) == 0;
            let may_add_host =
                !self.jobs[slot.0].is_packed || self.hosts[from].utilization() >= MIN_UTILIZATION_TO_SPREAD;
            (is_within_job || keeps_zone && count(from) > count(to))
                && (may_add_host || !adds_host)
                && self.load(slot).state_bytes <= self.hosts[to].free_bytes
                && (self.allows_placement)(slot.0, to)
        };
        let has_same_slot_use =
            |swap: SlotIndex| self.jobs[swap.0].takes_slots == self.jobs[slot.0].takes_slots;
        may_move(slot, from, to)
            && swap.is_none_or(|swap| has_same_slot_use(swap) && may_move(swap, to, from))
    }

    fn apply(&mut self, transfer: &Transfer) {
        let Transfer { slot, swap, from, to, .. } = *transfer;
        self.move_slot(slot, from, to);
        match swap {
            Some(swap) => {
                self.move_slot(swap, to, from);
                (self.is_swapping[from], self.is_swapping[to]) = (true, true);
            }
            // The source host gains no free slot here: its slot is released only after the job has moved.
            None => self.hosts[to].free_slots -= usize::from(self.jobs[slot.0].takes_slots),
        }
    }

    fn move_slot(&mut self, slot: SlotIndex, from: usize, to: usize) {
        let load = self.load(slot);
        self.hosts[from].used_cores -= load.cores;
        self.hosts[to].used_cores += load.cores;
        self.hosts[to].free_bytes -= load.state_bytes;
        self.movable_slots[from].retain(|other| *other != slot);
        self.jobs[slot.0].slots[slot.1].0 = to;
        self.is_moving[slot.0] = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    /// Balances jobs, given as the host and cores of each slot, on two hosts. Returns the slots that move.
    fn moved_slots(
        jobs: &[&[(usize, f64)]],
        state_bytes: u64,
        change: impl Fn(&mut BalanceHost<'_>),
    ) -> Vec<(SlotIndex, Option<SlotIndex>)> {
        let mut hosts = [0, 1].map(|host| {
            let slots = jobs.iter().copied().flatten().filter(|(slot_host, _)| *slot_host == host);
            let used_cores = slots.map(|(_, cores)| cores).sum();
            BalanceHost { cores: 4.0, used_cores, free_slots: 2, free_bytes: 64 * GIB, zone: "" }
        });
        change(&mut hosts[1]);

        let slot = |(host, cores): &(usize, f64)| (*host, SlotLoad { cores: *cores, state_bytes });
        let job = |slots: &&[_]| BalanceJob {
            slots: slots.iter().map(slot).collect(),
            pause_ms: 1_000.0,
            takes_slots: true,
            is_packed: true,
        };

        let transfers = plan(hosts.into(), jobs.iter().map(job).collect(), &|_, _| true, 10);
        transfers.iter().map(|transfer| (transfer.slot, transfer.swap)).collect()
    }

    const TWO_BUSY_JOBS_ON_ONE_HOST: &[&[(usize, f64)]] =
        &[&[(0, 1.0)], &[(0, 1.0)], &[(1, 0.0)], &[(1, 0.0)]];

    #[test]
    fn busy_jobs_on_one_host_are_separated_by_a_move_or_a_swap() {
        assert_eq!(moved_slots(TWO_BUSY_JOBS_ON_ONE_HOST, 0, |_| ()), [((0, 0), None)]);
        assert_eq!(
            moved_slots(TWO_BUSY_JOBS_ON_ONE_HOST, 0, |host| host.free_slots = 0),
            [((0, 0), Some((2, 0)))]
        );
        let skewed: &[&[_]] = &[&[(0, 1.0), (1, 0.0), (0, 1.0), (1, 0.0)]];
        assert_eq!(moved_slots(skewed, 0, |_| ()), [((0, 0), Some((0, 1)))], "the job stays evenly spread");
    }

    #[test]
    fn nothing_moves_unless_the_gain_exceeds_the_cost() {
        assert_eq!(moved_slots(&[&[(0, 3.0)]], 0, |_| ()), [], "the peak would only move");
        assert_eq!(moved_slots(&[&[(0, 0.01)], &[(0, 0.01)]], 0, |_| ()), [], "noise");
        assert_eq!(
            moved_slots(&[&[(0, 3.0)], &[(0, 0.25)], &[(1, 2.75)]], 0, |_| ()),
            [],
            "within the tolerance"
        );
        assert_eq!(moved_slots(TWO_BUSY_JOBS_ON_ONE_HOST, GIB, |_| ()).len(), 1);
        assert_eq!(moved_slots(TWO_BUSY_JOBS_ON_ONE_HOST, 10 * GIB, |_| ()), [], "restoring takes too long");
        assert_eq!(
            moved_slots(TWO_BUSY_JOBS_ON_ONE_HOST, GIB, |host| host.free_bytes = GIB / 2),
            [],
            "the state does not fit"
        );
        assert_eq!(
            moved_slots(TWO_BUSY_JOBS_ON_ONE_HOST, 0, |host| host.cores = 1.0),
            [],
            "the target is small"
        );
    }

    #[test]
    fn packed_job_spreads_only_once_its_host_is_busy() {
        assert_eq!(moved_slots(&[&[(0, 0.4); 4]], 0, |_| ()), []);
        assert_eq!(moved_slots(&[&[(0, 0.6); 4]], 0, |_| ()).len(), 2);
    }

    #[test]
    fn a_job_is_not_split_over_zones() {
        let job: &[&[_]] = &[&[(0, 1.0), (0, 1.0)]];
        assert_eq!(moved_slots(job, 0, |_| ()).len(), 1);
        assert_eq!(moved_slots(job, 0, |host| host.zone = "other"), []);
        assert_eq!(
            moved_slots(TWO_BUSY_JOBS_ON_ONE_HOST, 0, |host| host.zone = "other").len(),
            1,
            "a whole job may change zones"
        );
    }
}
