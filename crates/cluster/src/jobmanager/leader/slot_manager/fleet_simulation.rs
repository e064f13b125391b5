//! A seeded simulation of load balancing in a large cluster, with skewed jobs and noisy measurements.
//!
//! The slot manager, the load averages and the planner are real. A move takes effect at once.

use std::collections::BTreeMap;

use streamkeeper_cluster_scheduler::placement::load::SlotSample;
use streamkeeper_dataflow::base::ids::WorkerId;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::executor::order::Worker;
use streamkeeper_dataflow::monitoring::process::ProcessStatus;
use streamkeeper_test_rounds::Random;

use super::{MovableJobs, SlotManager};

const HOSTS: usize = 200;
const JOBS: usize = 1_000;
const ROUND_MS: u64 = 60_000;

/// The cooldown after a job's move, in rounds, as in the dispatcher.
const COOLDOWN_ROUNDS: usize = 5;

struct Fleet {
    random: Random,
    slots: SlotManager,
    /// The cores of each host.
    hosts: BTreeMap<WorkerId, u64>,
    /// The true CPU use of each slot of each job, and its state size.
    jobs: BTreeMap<JobId, (Vec<f64>, u64)>,
    last_move_round: BTreeMap<JobId, usize>,
}

impl Fleet {
    /// Hosts of two sizes with `spare` free slots each, and jobs that are placed without regard to their load.
    fn new(seed: u64, spare: usize) -> Self {
        let mut random = Random(seed);
        let mut slots = SlotManager::default();
        let hosts: BTreeMap<WorkerId, u64> =
            (0..HOSTS).map(|n| (format!("{n:03}"), if n % 4 == 0 { 12 } else { 8 })).collect();
        let mut jobs = BTreeMap::new();
        let mut host_cycle = hosts.keys().cycle();
        for n in 0..JOBS as u128 {
            // Draw the load from a Pareto distribution:
            // most jobs are nearly idle, and a few use two cores in each slot.
            let cores = (0.1 / ((1 + random.below(1_000)) as f64 / 1_000.0).powf(0.9)).min(2.0);
            let parallelism = [1, 1, 2, 4][random.below(4)];
            let loads = (0..parallelism).map(|_| cores * (0.5 + random.below(50) as f64 / 100.0)).collect();
            let job = JobId(n.to_be_bytes());
            slots.reserve(job, host_cycle.by_ref().take(parallelism).cloned().collect());
            jobs.insert(job, (loads, 1 << (10 + random.below(19))));
        }
        for id in hosts.keys() {
            let count = slots.used_slots(id) + spare;
            slots.register(Worker { id: id.clone(), exchange_address: String::new() }, count);
        }
        Self { random, slots, hosts, jobs, last_move_round: BTreeMap::new() }
    }

    /// The true CPU use of each host.
    fn used_cores(&self) -> BTreeMap<&WorkerId, f64> {
        let mut used: BTreeMap<&WorkerId, f64> = self.hosts.keys().map(|id| (id, 0.0)).collect();
        for (job, (loads, _)) in &self.jobs {
            for (worker, cores) in self.slots.reserved(*job).iter().zip(loads) {
                *used.entry(worker).or_default() += cores;
            }
        }
        used
    }

    /// The largest deviation of a host's utilization from the mean, as a fraction of the mean.
    fn imbalance(&self) -> f64 {
        let used = self.used_cores();
        let mean = used.values().sum::<f64>() / self.hosts.values().sum::<u64>() as f64;
        let deviation = |(id, cores): (&&WorkerId, &f64)| (cores / self.hosts[*id] as f64 / mean - 1.0).abs();
        used.iter().map(deviation).fold(0.0, f64::max)
    }

    /// Measures each slot over a round, with an error of up to 5 %.
    fn measure(&mut self) {
        let reserved = self.slots.reserved.clone();
        let mut load = BTreeMap::<&WorkerId, f64>::new();
        let mut samples: BTreeMap<JobId, Vec<SlotSample<'_>>> = BTreeMap::new();
        for (job, (loads, state_bytes)) in &self.jobs {
            for (worker, cores) in reserved[job].iter().zip(loads) {
                let busy = cores * (0.95 + self.random.below(100) as f64 / 1_000.0);
                *load.entry(worker).or_default() += busy;
                samples.entry(*job).or_default().push(SlotSample { worker, busy, state_bytes: *state_bytes });
            }
        }
        let process = |(id, cores): (&WorkerId, &u64)| {
            let load_permille = (load.get(id).unwrap_or(&0.0) * 1_000.0) as u64;
            (id.clone(), ProcessStatus { cores: *cores, load_permille, ..ProcessStatus::default() })
        };
        self.slots.loads.add(self.hosts.iter().map(process).collect(), &samples, ROUND_MS, ROUND_MS);
    }

    /// Runs one round of balancing, and returns the number of jobs that moved.
    fn round(&mut self, round: usize) -> usize {
        self.measure();
        let is_past_cooldown =
            |job: &&JobId| self.last_move_round.get(*job).is_none_or(|at| round >= at + COOLDOWN_ROUNDS);
        let movable: MovableJobs =
            self.jobs.keys().filter(is_past_cooldown).map(|job| (*job, 1_200.0)).collect();
        let moves = self.slots.plan_moves(&movable);
        for (job, planned) in &moves {
            assert!(self.slots.reserve_move(*job, &planned.slots, planned.is_swap), "{planned:?}");
            self.last_move_round.insert(*job, round);
        }
        for (id, usage) in self.slots.usage(None) {
            assert!(usage.slots <= self.slots.members[id].slots, "{id} is overcommitted");
        }
        moves.len()
    }
}

#[test]
fn balancing_of_skewed_jobs_converges_to_even_cpu_usage() {
    // Without spare slots, only swaps are possible.
    for seed in streamkeeper_test_rounds::seeds(1, 5) {
        let mut fleet = Fleet::new(seed, if seed.is_multiple_of(2) { 4 } else { 0 });
        let before = fleet.imbalance();
        let mut moves: Vec<usize> = (0..17).map(|round| fleet.round(round)).collect();
        let settled = fleet.imbalance();
        moves.extend((17..25).map(|round| fleet.round(round)));

        let outcome = format!("seed {seed}: from {before:.2} to {:.2}, moves {moves:?}", fleet.imbalance());
        println!("{outcome}");
        assert!(before > 1.0 && fleet.imbalance() <= 0.15, "{outcome}");
        assert!(moves.iter().sum::<usize>() < JOBS, "{outcome}");

        // Noise can take a host that has settled just within the tolerance past it, at any time. The round
        // that this starts must improve the balance, and be the last.
        let late_rounds = moves[17..].iter().filter(|moves| **moves > 0).count();
        assert!(late_rounds == 0 || (late_rounds == 1 && fleet.imbalance() < settled), "{outcome}");
    }
}
