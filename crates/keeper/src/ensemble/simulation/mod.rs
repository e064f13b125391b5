//! Deterministic simulation of whole ensembles, with fault injection.
//!
//! A seed determines everything: which server crashes at which effect, which messages are lost, whose disk is
//! full, and whose clock is fast. The invariants of `ledger` are checked after each step. Once the faults
//! stop, there must be one leader, and all servers must converge.
//!
//! `STREAMKEEPER_SEEDS=1000..9000` runs those seeds, and `ENSEMBLE_VERBOSE=1` prints each step.

mod faults;
mod ledger;
mod network;
mod server;
mod world;

use super::{Role, Settings};
use faults::MAX_FAULT_MS;
use world::{ScheduledEvent, World};

/// How long faults are injected, in ms.
const FAULT_PHASE_MS: i64 = 12_000;
/// How long an ensemble may take to recover after the faults stop, in ms.
const RECOVERY_TIMEOUT_MS: i64 = 60_000;

/// How long an election may take once all servers are up and connected, in ms: a tenth of `initLimit`.
const MAX_ELECTION_MS: i64 = 2_000;

/// Seeds that found bugs which the first hundred seeds do not reveal.
const REGRESSION_SEEDS: [u64; 9] = [125, 842, 1469, 2405, 3641, 4433, 5760, 6125, 16368];

/// A guard that reports the seed when a simulation fails.
struct SeedReporter(u64);

impl Drop for SeedReporter {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!(
                "the seed was {}: ENSEMBLE_VERBOSE=1 STREAMKEEPER_SEEDS={}..{}",
                self.0,
                self.0,
                self.0 + 1
            );
        }
    }
}

/// Whether one server leads, all others follow it, and all have the same history.
fn has_converged(world: &World) -> bool {
    let leads = |index: &usize| matches!(world.servers[*index].role, Role::Leading { .. });
    let leaders: Vec<usize> = (0..world.servers.len()).filter(leads).collect();
    let [leader] = leaders[..] else { return false };
    let leader = &world.servers[leader];
    // Accept any leader for an observer that replicates from a follower: it does not learn of later leaders.
    let follows = |server: &server::Server| {
        let is_relayed = world.settings.relays && server.peer.members().is_observer(server.id);
        server.peer.leader() == Some(leader.id) || is_relayed && server.peer.source().is_some()
    };
    world.servers.iter().all(|server| {
        server.up
            && server.writes.is_empty()
            && follows(server)
            && server.tree.last_zxid() == leader.tree.last_zxid()
            && (server.disk.last() == leader.disk.last() || server.is_diskless(&world.settings))
    })
}

/// Runs until the ensemble has converged.
fn run_until_converged(world: &mut World) {
    let until_ms = world.now_ms + RECOVERY_TIMEOUT_MS;
    while !has_converged(world) {
        assert!(world.now_ms < until_ms, "the ensemble does not recover: {:?}", states(world));
        world.run_until(world.now_ms + 50);
    }
}

fn states(world: &World) -> Vec<(i64, Role, i64, i64)> {
    let state =
        |server: &server::Server| (server.id, server.role, server.tree.last_zxid(), server.disk.last());
    world.servers.iter().map(state).collect()
}

/// Simulates one ensemble, and returns the number of delivered transactions.
fn run(seed: u64) -> usize {
    let _seed = SeedReporter(seed);
    // Some seeds enable reconfiguration, weighted groups, or early exhaustion of the zxid counter.
    let reconfig = seed % 4 == 1;
    let (voters, observers) = match seed % 6 {
        _ if reconfig => (3, 2),
        0 | 3 => (5, 0),
        2 => (3, 1),
        _ => (3, 0),
    };
    let groups = if seed % 12 == 6 { "group.1=1:2:3\ngroup.2=4\ngroup.3=5\nweight.1=0\n" } else { "" };
    // Some seeds make observers replicate from followers, and some of those make them diskless.
    let settings = Settings {
        tick_ms: 400,
        init_limit: 5,
        sync_limit: 2,
        reconfig,
        relays: seed / 6 % 2 == 1,
        observers_store: seed / 6 % 4 != 3,
        ..Settings::default()
    };
    let mut world = World::new(seed, voters, observers, groups, settings);
    world.ledger.first_counter = if seed % 8 == 3 { u32::MAX - 20 } else { 1 };

    for index in 0..world.servers.len() {
        let delay_ms = world.random.within(0..200);
        world.schedule_after(delay_ms, ScheduledEvent::Start(index));
    }
    world.schedule_after(500, ScheduledEvent::Write);
    world.schedule_after(700, ScheduledEvent::Fault);
    world.run_until(FAULT_PHASE_MS);

    world.injects_faults = false;
    world
        .servers
        .iter_mut()
        .for_each(|server| (server.paused_until_ms, server.crash_after_effects) = (0, None));
    world.run_until(FAULT_PHASE_MS + MAX_FAULT_MS);
    run_until_converged(&mut world);

    // The recovered ensemble must also accept new writes.
    let delivered_before = world.ledger.delivered_count();
    world.schedule_after(0, ScheduledEvent::Write);
    let until_ms = world.now_ms + RECOVERY_TIMEOUT_MS;
    while world.ledger.delivered_count() == delivered_before {
        assert!(world.now_ms < until_ms, "the ensemble commits no write: {:?}", states(&world));
        world.run_until(world.now_ms + 50);
    }

    run_until_converged(&mut world);
    assert_eq!(world.ledger.last_delivered(), world.servers[0].tree.last_zxid());
    world.ledger.delivered_count()
}

#[test]
fn ensemble_keeps_invariants_and_recovers_under_random_faults() {
    if streamkeeper_test_rounds::single_seed().is_none() {
        for seed in REGRESSION_SEEDS {
            assert!(run(seed) > 0);
        }
    }
    let seeds = streamkeeper_test_rounds::seeds(100, 5000);
    let count = seeds.end - seeds.start;
    let delivered: usize = seeds.map(run).sum();
    assert!(
        delivered as u64 >= 10 * count,
        "only {delivered} transactions were delivered in {count} ensembles: the faults prevent progress"
    );
}

/// Waits for all servers to start, and asserts that they converge without waiting for a timeout.
fn assert_quick_election(world: &mut World) {
    while !world.servers.iter().all(|server| server.up) {
        world.run_until(world.now_ms + 10);
    }
    let started_ms = world.now_ms;
    run_until_converged(world);
    let took_ms = world.now_ms - started_ms;
    assert!(took_ms <= MAX_ELECTION_MS, "the election took {took_ms} ms");
}

#[test]
fn elections_after_a_first_start_and_after_crashes_are_quick() {
    for seed in streamkeeper_test_rounds::seeds(500, 50_000) {
        let _seed = SeedReporter(seed);
        let settings = Settings { tick_ms: 2_000, init_limit: 10, sync_limit: 5, ..Settings::default() };
        let mut world = World::new(seed, if seed % 4 == 3 { 5 } else { 3 }, 0, "", settings);
        // Stagger the starts, because the races occur only if a server starts while the others are deciding.
        let spread_ms = [10, 40, 300][world.random.below(3)];
        for index in 0..world.servers.len() {
            let delay_ms = world.random.within(0..spread_ms);
            world.schedule_after(delay_ms, ScheduledEvent::Start(index));
        }
        assert_quick_election(&mut world);

        for index in 0..world.servers.len() {
            if matches!(world.servers[index].role, Role::Leading { .. }) || world.random.chance(30) {
                world.crash(index);
            }
        }
        assert_quick_election(&mut world);
    }
}
