//! Joins that append the rows of an insert-only input to their stored keys.

use streamkeeper_sql_expr::spec::JoinKind;
use streamkeeper_sql_operators::harness;

use super::Job;
use super::cases::appending_join;
use super::input::Generator;
use super::patches::{RETAIN_ALL, join_rows, stored_values};
use crate::join_support::Random;
use crate::run_support::new_files;

fn insertions(key_count: u64, seed: u64) -> Generator {
    Generator::new(&appending_join(JoinKind::Inner, false), RETAIN_ALL, key_count, seed)
}

/// The output of each key in its order, which follows that of the stored rows. If the right rows have no order,
/// the output is also grouped by right row.
fn output_by_key(job: &mut Job<'_>, is_right_unordered: bool) -> Vec<String> {
    let mut rows = harness::rows(&job.output());
    rows.sort_by_cached_key(|row| {
        let key = row.split(['[', ' ']).find(|value| value.starts_with('k'));
        let right_row = if is_right_unordered { row.split(", k").nth(1) } else { None };
        (key.map(String::from), right_row.map(String::from))
    });
    rows
}

#[test]
fn appends_restore_the_state_of_an_uninterrupted_run() {
    use streamkeeper_sql_expr::spec::JoinKind::{Full, Inner, Left, Right, Semi};

    for seed in streamkeeper_test_rounds::seeds(10, 600) {
        let mut random = Random(seed);
        let case = appending_join([Inner, Left, Right, Full, Semi][seed as usize % 5], seed % 2 == 0);
        let key_count = [20, 100, 400][seed as usize % 3];
        let mut left = insertions(key_count, seed);
        let mut right = Generator::new(&case, RETAIN_ALL, key_count, !seed);
        let mut jobs = [(); 2].map(|()| Job::new(&case, RETAIN_ALL, false));
        let mut is_right_unordered = false;
        for step in 0..60 {
            let [left_rows, _] = left.batches([[1, 5, 40][random.below(3) as usize], 0], 0);
            let [_, right_rows] = right.batches([0, random.below(12) as usize], 45);
            let batches = [left_rows, right_rows];
            jobs.iter_mut().for_each(|job| job.step(&batches, 0));
            let [actual, expected] = jobs.each_mut().map(|job| output_by_key(job, is_right_unordered));
            assert!(actual == expected, "{}, seed {seed}, step {step}", case.name);

            let job = &mut jobs[0];
            match random.below(12) {
                0 => job.tasks.iter_mut().for_each(|task| task.abort_checkpoint().unwrap()),
                1 => {
                    let state = job.checkpoint(true);
                    let memory = [usize::MAX, usize::MAX, 1 << 20, 256 << 10][random.below(4) as usize];
                    job.restart(&state, 1 + random.below(3) as usize, memory);
                    // The spilled rows of a wide key keep their order only if their input is insert-only.
                    is_right_unordered |= case.is_changelog && memory != usize::MAX;
                }
                2 if job.tasks.len() > 1 => {
                    let state = job.checkpoint(true);
                    job.scale_down(&state);
                }
                3..6 => drop(job.checkpoint(true)),
                _ => {}
            }
        }

        let state = jobs[0].checkpoint(true);
        jobs[0].restart(&state, 1, usize::MAX);
        let [actual, expected] = jobs.each_mut().map(join_rows);
        assert!(actual.len() > 300 && actual == expected, "{}, seed {seed}", case.name);
    }
}

#[test]
fn checkpoint_writes_only_the_new_rows_of_small_keys() {
    for kind in [JoinKind::Inner, JoinKind::Left] {
        let case = appending_join(kind, false);
        let mut input = insertions(200, 0);
        let mut job = Job::new(&case, RETAIN_ALL, false);
        job.step(&input.batches([6_000, 0], 0), 0);
        let first = job.checkpoint(true);
        job.step(&input.batches([300, 0], 0), 0);
        let second = job.checkpoint(true);

        let sizes = [new_files(&first, &[]), new_files(&second, &first)];
        let [full, delta] = sizes.map(|files| files.iter().map(|listed| listed.file.size()).sum::<u64>());
        assert!(delta < full / 10, "{}: {delta} of {full} bytes", case.name);
    }
}

#[test]
fn record_of_a_growing_key_stays_bounded_across_restores() {
    let case = appending_join(JoinKind::Inner, false);
    let mut input = insertions(1, 0);
    let mut job = Job::new(&case, RETAIN_ALL, false);
    job.checkpoint(true);
    let mut largest = 0;
    for _ in 0..8 {
        job.step(&input.batches([1_000, 0], 0), 0);
        let state = job.checkpoint(true);
        largest = stored_values(&state).map(|value| value.len()).fold(largest, usize::max);
        job.restart(&state, 1, usize::MAX);
    }
    assert!((100 << 10..=256 << 10).contains(&largest), "{largest} bytes");
    assert_eq!(join_rows(&mut job).len(), 8_000);
}
