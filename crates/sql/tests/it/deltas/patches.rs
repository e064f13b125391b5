//! Large keys that are stored as a body and patches.

use std::time::Duration;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::data::batch::Batch;
use streamkeeper_dataflow::snapshot::state::StateSegment;
use streamkeeper_sql_operators::harness;

use super::Job;
use super::cases::{Case, Inputs, Retention, patching_cases};
use super::input::Generator;
use crate::join_support::{Random, sorted};
use crate::run_support::live_entries;

pub(super) const RETAIN_ALL: Retention = Retention { span_ms: 100_000, ttl: Duration::ZERO };

pub(super) fn stored_values(state: &[StateSegment]) -> impl Iterator<Item = Vec<u8>> {
    let records: Vec<_> =
        state.iter().filter(|segment| segment.name.ends_with("#records")).cloned().collect();
    live_entries(&records, 0).into_values().flatten()
}

fn has_patches(state: &[StateSegment]) -> bool {
    const PART_MARKER: u8 = 0x80;
    const HAS_PATCHES: u8 = 8;
    stored_values(state).any(|value| value[0] & (PART_MARKER | HAS_PATCHES) == HAS_PATCHES)
}

/// The rows of a join with their match counts, most of which no output reveals.
pub(super) fn join_rows(job: &mut Job<'_>) -> Vec<String> {
    let state: Vec<_> = job.tasks.iter_mut().flat_map(|task| task.snapshot().unwrap()).collect();
    let sides = state.iter().filter(|segment| ["left", "right"].contains(&segment.name.as_str()));
    let rows = sides.flat_map(|side| &side.frames).map(|(_, frame)| RecordBatch::decode(frame).unwrap());
    sorted(harness::rows(&Vec::from_iter(rows)))
}

/// Compares a job that is checkpointed after each small change with one that never is. Returns the number of
/// restored checkpoints that had patches.
fn run_with_patches(case: &Case, seed: u64) -> usize {
    let mut random = Random(seed);
    let retention = Retention { ttl: Duration::from_millis([0, 0, 300][seed as usize % 3]), ..RETAIN_ALL };
    let mut input = Generator::new(case, retention, 2, seed);
    let mut jobs = [(); 2].map(|()| Job::new(case, retention, false));
    let compare = |jobs: &mut [Job<'_>; 2], step: usize| {
        let [actual, expected] = jobs.each_mut().map(Job::output_rows);
        assert!(actual == expected, "{}, seed {seed}, step {step}:\n{actual:?}\n{expected:?}", case.name);
    };

    let mut patched_count = 0;
    for step in 0..40 {
        let batches = match random.below(6) {
            _ if step == 0 => input.batches([500, 2], 0),
            0 => [Some(input.duplicates(10)), None],
            1 => input.batches([60, 0], 10),
            _ => input.batches([6, random.below(4) as usize / 3], 50),
        };
        jobs.iter_mut().for_each(|job| job.step(&batches, input.now));
        compare(&mut jobs, step);

        let job = &mut jobs[0];
        if random.below(8) == 0 {
            job.tasks.iter_mut().for_each(|task| task.abort_checkpoint().unwrap());
            continue;
        }
        let state = job.checkpoint(true);
        if step % 5 == 4 {
            let parallelism = if case.keys.is_empty() { 1 } else { 1 + random.below(3) as usize };
            job.restart(&state, parallelism, [usize::MAX, usize::MAX, 256 << 10][random.below(3) as usize]);
            patched_count += usize::from(has_patches(&state));
        } else if job.tasks.len() > 1 && random.below(3) == 0 {
            job.scale_down(&state);
        }
    }

    // With a TTL, a restore changes when expired rows are dropped.
    if case.inputs == Inputs::Two && retention.ttl.is_zero() {
        let [actual, expected] = jobs.each_mut().map(join_rows);
        assert!(actual.len() > 500 && actual == expected, "{}, seed {seed}", case.name);
    }

    let batches = [Some(input.drain()), None];
    jobs.iter_mut().for_each(|job| job.step(&batches, input.now));
    compare(&mut jobs, usize::MAX);
    if !case.fires_often {
        jobs.iter_mut().for_each(Job::finish);
        compare(&mut jobs, usize::MAX);
    }
    patched_count
}

#[test]
fn patches_restore_the_state_of_an_uninterrupted_run() {
    for seed in streamkeeper_test_rounds::seeds(1, 60) {
        let cases = (0..).zip(patching_cases());
        let restored: usize =
            cases.map(|(number, case)| run_with_patches(&case, 1_000 * seed + number)).sum();
        assert!(restored >= 30, "{restored} restores had patches");
    }
}

#[test]
fn few_changes_to_a_large_key_are_patched_also_after_a_restore() {
    for case in patching_cases().iter().filter(|case| !case.fires_often) {
        let mut input = Generator::new(case, RETAIN_ALL, 1, 0);
        let mut job = Job::new(case, RETAIN_ALL, false);
        job.step(&input.batches([1_000, 2], 0), input.now);
        assert!(!has_patches(&job.checkpoint(true)), "{}", case.name);

        for step in 0..4 {
            job.step(&input.batches([5, 0], 50), input.now);
            let state = job.checkpoint(true);
            assert!(has_patches(&state), "{}, step {step}", case.name);
            if step == 1 {
                job.restart(&state, 1, usize::MAX);
            }
        }
    }
}

#[test]
fn patches_of_a_key_that_turns_over_do_not_accumulate_across_restores() {
    let stored_bytes = |state: &[StateSegment]| stored_values(state).map(|value| value.len()).sum::<usize>();
    for case in patching_cases().iter().filter(|case| case.is_changelog) {
        let mut input = Generator::new(case, RETAIN_ALL, 1, 0);
        let mut job = Job::new(case, RETAIN_ALL, false);
        job.step(&input.batches([300, 2], 0), input.now);
        let live_bytes = stored_bytes(&job.checkpoint(true));

        for _ in 0..20 {
            job.step(&input.batches([10, 0], 100), input.now);
            job.step(&input.batches([10, 0], 0), input.now);
            let state = job.checkpoint(true);
            let bytes = stored_bytes(&state);
            assert!(bytes <= live_bytes * 4 / 3, "{}: {bytes} bytes for {live_bytes}", case.name);
            job.restart(&state, 1, usize::MAX);
        }
    }
}
