//! A deterministic, single-threaded simulation of the control plane: JobManagers, TaskManagers and the
//! network, with faults chosen by a seed.
//!
//! These parts are real: the leader's thread ([`MainThread`](super::leader::main_thread::MainThread)) with everything
//! below it (dispatcher, slots, placement, documents), the job masters with their checkpoint coordinators,
//! the writes to checkpoint storage, and the TaskManager's leader tracking
//! ([`LeaderLink`](crate::taskmanager::link::LeaderLink)). These are modelled: ZooKeeper and the election
//! (which `coordination` simulates separately), connections, clocks, and tasks.
//!
//! `zookeeper` and `job` check the invariants at each step: only the leader of the latest epoch writes, the
//! checkpoint pointer only advances, a completed checkpoint has all subtasks of one attempt, only data in a
//! completed checkpoint is committed, and nothing is committed twice. Once the faults stop, everything is
//! committed. In half of the seeds the job is elastic (`elastic`), and must also end up using its slots.
//! `maintenance` mixes in drains, shutdowns, broken hosts and changes of load. `disasters` adds ZooKeeper
//! rollbacks, and outages and losses of the checkpoint storage. `repairs` upgrades a job that can take no
//! checkpoint. `supervision` runs the supervisors of backfills, replication slots and tables, with several jobs.
//!
//! A failing seed is printed; `STREAMKEEPER_SEED=… cargo test -p streamkeeper-cluster --lib simulation` runs
//! it alone, with a trace. `STREAMKEEPER_SEEDS` sets the number of seeds.

mod disasters;
mod elastic;
mod faults;
mod job;
mod job_manager;
mod maintenance;
mod network;
mod repairs;
mod storages;
mod supervision;
mod wire;
mod worker;
mod world;
mod zookeeper;

use self::world::Simulation;

/// The number of steps per seed. It is enough to catch each mutation of `tests/mutations.py` that this
/// simulation covers.
const STEPS: usize = 4000;

/// Runs a seed. Returns the numbers of epochs, checkpoints, attempts and rescales.
fn simulate(seed: u64, is_verbose: bool) -> [u64; 4] {
    let mut world = Simulation::new(seed, is_verbose);
    (0..STEPS).for_each(|_| world.step(true));
    world.settle();
    world.coverage_counts()
}

#[test]
fn every_row_is_committed_exactly_once_after_the_faults_stop() {
    if let Some(seed) = streamkeeper_test_rounds::single_seed() {
        println!("seed {seed}: {:?}", simulate(seed, true));
        return;
    }
    let seed_range = streamkeeper_test_rounds::seeds(20, 1000);
    let seeds = seed_range.end - seed_range.start;
    let mut sums = [0; 4];
    for seed in seed_range {
        let outcome = std::panic::catch_unwind(|| simulate(seed, false));
        let Ok(outcome) = outcome else {
            panic!("seed {seed} fails; `STREAMKEEPER_SEED={seed}` runs it alone");
        };
        sums.iter_mut().zip(outcome).for_each(|(sum, n)| *sum += n);
    }
    println!(
        "{seeds} seeds: {} epochs, {} checkpoints, {} attempts, {} rescales",
        sums[0], sums[1], sums[2], sums[3]
    );
    // Check that the injected faults had an effect.
    let [epochs, checkpoints, attempts, rescales] = sums;
    assert!(
        epochs > 3 * seeds && checkpoints > 5 * seeds && attempts > seeds && rescales > seeds / 4,
        "{sums:?}"
    );
}
