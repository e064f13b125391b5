//! A deterministic simulation of the data plane.
//!
//! The real master, executors, tasks, gates, channels and network credits run on one thread, under a seeded scheduler and
//! a simulated clock. A seed draws a job and its faults (`scenario`), which the scheduler runs (`world`). Every run checks:
//!
//! - **termination**: the job finishes or is cancelled, every task exits, and the stall detector stays silent;
//! - **consistent barriers**: in each aligned checkpoint, every edge has delivered exactly what was emitted;
//! - **exactly-once delivery**: in the last checkpoint, the sources have emitted each row once;
//! - **watermarks**: they only grow, overtake no row, and reach the end of time only after the last row;
//! - when all sources are idle: the watermarks **catch up** with the last row;
//! - with a cost per row and a fan-out: **barrier latency** is bounded, and the rows of a key stay **in order**.
//!
//! `STREAMKEEPER_SEEDS=100000` or `=500..900` selects the seeds; `STREAMKEEPER_SEED=7` runs one and prints its scenario.

mod cluster;
mod probe;
mod scenario;
mod slow_stage;
mod source;
mod world;

use self::scenario::{Distribution, OperatorSpec, Scenario, SourceSpec};
use self::world::{Summary, World};

/// A multi-seed run stops after this many seeds have failed.
const MAX_VIOLATIONS: usize = 10;

fn run(seed: u64) -> Result<Summary, String> {
    World::new(Scenario::from_seed(seed), seed).run().map_err(|violation| format!("seed {seed}: {violation}"))
}

#[test]
fn jobs_terminate_with_each_row_delivered_once() {
    if let Some(seed) = streamkeeper_test_rounds::single_seed() {
        println!("{:?}", Scenario::from_seed(seed));
    }

    let seeds = streamkeeper_test_rounds::seeds(12, 1000);
    let mut runs = Vec::new();
    let mut violations = Vec::new();
    for seed in seeds.clone() {
        match run(seed) {
            Ok(summary) => runs.push(summary),
            Err(violation) => violations.push(violation),
        }
        if violations.len() == MAX_VIOLATIONS {
            break;
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));

    let total = |count: fn(&Summary) -> u64| runs.iter().map(count).sum::<u64>();
    let totals = [
        ("steps", total(|run| run.steps)),
        ("checkpoints", total(|run| run.checkpoints)),
        ("aborts", total(|run| run.aborts)),
        ("task failures", total(|run| run.failures)),
        ("rescales", total(|run| run.rescales)),
        ("leader changes", total(|run| run.leader_changes)),
        ("cancellations", total(|run| run.cancellations)),
    ];
    println!("seeds {seeds:?}: {totals:?}");
    assert!(
        runs.len() < 200 || totals.iter().all(|(_, total)| *total > 0),
        "some kind of event never occurs"
    );
}

#[test]
fn slow_operators_delay_no_barrier() {
    if let Some(seed) = streamkeeper_test_rounds::single_seed() {
        println!("{:?}", Scenario::slow_from_seed(seed));
    }
    let seeds = streamkeeper_test_rounds::seeds(20, 500);
    let mut unaligned_checkpoints = 0;
    let violations = seeds.clone().filter_map(|seed| {
        let result = World::new(Scenario::slow_from_seed(seed), seed).run();
        unaligned_checkpoints += result.as_ref().map_or(0, |summary| summary.unaligned_checkpoints);
        Some(format!("seed {seed}: {}", result.err()?))
    });
    let violations: Vec<String> = violations.take(MAX_VIOLATIONS).collect();

    assert!(violations.is_empty(), "{}", violations.join("\n"));
    println!("seeds {seeds:?}: {unaligned_checkpoints} unaligned checkpoints");
    assert!(seeds.count() < 20 || unaligned_checkpoints > 0);
}

#[test]
fn idle_table_stores_all_rows_and_positions_and_then_takes_no_checkpoints() {
    let seeds = streamkeeper_test_rounds::seeds(9, 100);
    let mut idle_checks = 0;
    for seed in seeds.clone() {
        let scenario = Scenario::table_from_seed(seed);
        match World::new(scenario.clone(), seed).run() {
            Ok(summary) => idle_checks += summary.idle_checks,
            Err(violation) => panic!("seed {seed}: {violation}\n{scenario:?}"),
        }
    }
    assert!(idle_checks >= seeds.count() as u64 / 2, "most tables should become idle");
}

#[test]
fn watermarks_catch_up_when_all_sources_are_idle() {
    if let Some(seed) = streamkeeper_test_rounds::single_seed() {
        println!("{:?}", Scenario::idle_from_seed(seed));
    }

    let seeds = streamkeeper_test_rounds::seeds(20, 100);
    let mut idle_checks = 0;
    for seed in seeds.clone() {
        match World::new(Scenario::idle_from_seed(seed), seed).run() {
            Ok(summary) => idle_checks += summary.idle_checks,
            Err(violation) => panic!("seed {seed}: {violation}"),
        }
    }

    println!("seeds {seeds:?}: {idle_checks} checks");
    assert!(idle_checks >= seeds.count() as u64 / 2, "most jobs should become idle");
}

#[test]
fn without_pacing_slow_operators_delay_barriers() {
    let run = |seed| World::new(Scenario { is_paced: false, ..Scenario::slow_from_seed(seed) }, seed).run();
    assert!((0..20).any(|seed| run(seed).is_err_and(|violation| violation.contains("barrier latency"))));
}

/// These seeds reach states that fewer than one seed in a thousand does.
#[test]
fn seeds_of_past_rare_hangs_terminate() {
    let ordered_reads_after_an_idle_source = [3099, 11799, 21935, 25378];
    let new_plan_while_another_region_stops = [8529, 20096, 87922];
    for seed in ordered_reads_after_an_idle_source.into_iter().chain(new_plan_while_another_region_stops) {
        run(seed).unwrap_or_else(|violation| panic!("{violation}"));
    }

    let ordered_reads_after_a_restored_queue = [339];
    for seed in ordered_reads_after_a_restored_queue {
        World::new(Scenario::slow_from_seed(seed), seed).run().expect("the job should terminate");
    }
}

/// In these seeds, an operator suddenly turns slow, and one call holds the barrier for longer than its
/// consumers' read-ahead period.
#[test]
fn barrier_overtakes_promptly_after_a_long_call_upstream() {
    for seed in [4336, 21831, 29314, 30290, 45571] {
        let result = World::new(Scenario::slow_from_seed(seed), seed).run();
        result.unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
    }
}

#[test]
fn same_seed_gives_the_same_run() {
    for seed in streamkeeper_test_rounds::seeds(5, 30) {
        assert_eq!(run(seed), run(seed), "seed {seed}");
    }
}

/// The job has an ordered reader below a diamond, one branch of which withholds its watermarks. The planner
/// must never produce such a graph.
#[test]
fn the_stall_detector_names_a_deadlock_across_processes() {
    let source = SourceSpec { parallelism: 2, splits: 2, batches: 200, ..SourceSpec::default() };
    let operator = |inputs: &[usize]| OperatorSpec {
        parallelism: 2,
        inputs: inputs.iter().map(|from| (*from, Distribution::Hash)).collect(),
        ..OperatorSpec::default()
    };
    let scenario = Scenario {
        sources: vec![source],
        operators: vec![
            OperatorSpec { withholds_watermarks: true, ..operator(&[0]) },
            OperatorSpec { is_ordered: true, ..operator(&[0, 1]) },
        ],
        workers: 2,
        time_unit_ms: 1_000,
        ..Scenario::default()
    };
    assert_eq!(
        World::new(scenario, 1).run().expect_err("it deadlocks"),
        "the master restarts the job: deadlock detected: for 30 s, vertex 0 (1/2) is backpressured by vertex 2 (1/2), \
         which waits for the watermark of vertex 1 (1/2), which waits for input from vertex 0 (1/2)"
    );
}
