//! Tests that in-place rescaling is equivalent to restoring from a snapshot.
//!
//! Subtasks process seeded input and are snapshotted together. The parallelism then changes, and some
//! subtasks are reassigned in place, possibly to another index. Each must match a freshly restored subtask in
//! its state, its later output, its timers and the records that it drops as late.

mod functions;
mod incremental;
mod on_disk;
mod pauses;
mod serde_types;
mod windows;

use std::collections::BTreeMap;
use std::fmt::Debug;

use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::batch::Records;
use streamkeeper_test_rounds::{Xorshift, seeds};

use self::on_disk::ConcatBatches;
use super::{HarnessSnapshot, OperatorHarness};
use crate::{Data, chain::Feed};

/// How often the subtasks are reassigned in a run.
const GENERATIONS: usize = 3;
/// Event time and processing time that pass between watermarks, in milliseconds.
const STEP_MS: i64 = 10;
/// How far watermarks lag, in milliseconds.
const WATERMARK_LAG_MS: i64 = 20;

/// Returns a random event time near `now`, which may be late.
fn event_time(random: &mut Xorshift, now: i64) -> Timestamp {
    now + random.below(60) as i64 - 35
}

/// A batch of one record for the only input.
fn single_record_batch<T>((value, timestamp): (T, Timestamp)) -> (usize, Records<T>) {
    (0, Records { values: vec![value], timestamps: vec![timestamp] })
}

/// The subtasks under test, and reference subtasks that receive the same input.
struct ComparedSubtasks<B, O> {
    tasks: Vec<OperatorHarness<B, O>>,
    references: Vec<OperatorHarness<B, O>>,
}

impl<B: Feed, O: Data + Debug> ComparedSubtasks<B, O> {
    fn all_harnesses(&mut self) -> impl Iterator<Item = &mut OperatorHarness<B, O>> {
        self.tasks.iter_mut().chain(&mut self.references)
    }

    fn advance(&mut self, now: i64, label: &str) {
        for harness in self.all_harnesses() {
            harness.watermark(now - WATERMARK_LAG_MS).expect("the watermark advances");
            harness.set_processing_time(now).expect("the clock advances");
        }
        self.compare(label);
    }

    fn push(&mut self, to_batch: impl Fn() -> (usize, B), label: &str) {
        for harness in self.all_harnesses() {
            let (input, batch) = to_batch();
            if harness.is_routed_here(&batch).expect("the record has a key") {
                harness.process_batch(input, batch).expect("the batch is processed");
            }
        }
        self.compare(label);
    }

    fn compare(&mut self, label: &str) {
        for (subtask, task) in self.tasks.iter_mut().enumerate() {
            let out = comparable_output(task);
            if let Some(other) = self.references.get_mut(subtask) {
                assert_eq!(out, comparable_output(other), "{label}: output of subtask {subtask}");
            }
        }
    }
}

/// Returns the output (ignoring order), the late-record count and the next timer.
fn comparable_output<B: Feed, O: Data + Debug>(
    harness: &mut OperatorHarness<B, O>,
) -> (Vec<String>, u64, Option<Timestamp>) {
    let mut out = harness.take_output().iter().map(|out| format!("{out:?}")).collect::<Vec<_>>();
    out.sort();
    (out, harness.context.metrics.num_late_records_dropped.get(), harness.next_processing_time())
}

/// Checks in-place rescaling and [spilling](on_disk). `row` generates a row near a given time, and
/// `to_batch` converts it to a batch.
fn check<B: ConcatBatches, O: Data + Debug, R: Clone>(
    name: &str,
    template: OperatorHarness<B, O>,
    row: impl Fn(&mut Xorshift, i64) -> R,
    to_batch: impl Fn(R) -> (usize, B),
) {
    on_disk::check(name, &template, true, |random, now| to_batch(row(random, now)));
    check_in_memory(name, template, row, to_batch);
}

/// Checks only in-place rescaling, for operators that have no keys or whose results depend on key order.
fn check_in_memory<B: Feed, O: Data + Debug, R: Clone>(
    name: &str,
    mut template: OperatorHarness<B, O>,
    row: impl Fn(&mut Xorshift, i64) -> R,
    to_batch: impl Fn(R) -> (usize, B),
) {
    assert!(template.operator.is_reassignable());
    let mut kept = 0;
    let mut now = 0;
    let seeds = seeds(4, 300);
    for seed in seeds.clone() {
        let label = format!("{name}, seed {seed}");
        kept += run(
            &label,
            &mut Xorshift(seed + 1),
            &mut template,
            &mut now,
            &|random, now| row(random, now),
            &to_batch,
        );
    }
    assert!(kept > seeds.end - seeds.start, "{name}: state was retained only {kept} times");
}

/// Runs one seed, and returns the number of reassigned subtasks.
fn run<B: Feed, O: Data + Debug, R: Clone>(
    label: &str,
    random: &mut Xorshift,
    template: &mut OperatorHarness<B, O>,
    now: &mut i64,
    row: &dyn Fn(&mut Xorshift, i64) -> R,
    to_batch: &impl Fn(R) -> (usize, B),
) -> u64 {
    let restore = |template: &OperatorHarness<B, O>, snapshot: &HarnessSnapshot, subtask, parallelism| {
        template.restore(snapshot, subtask, parallelism).expect("the state is restored")
    };

    let parallelism = 1 + random.below(4) as usize;
    let tasks = (0..parallelism).map(|i| restore(template, &HarnessSnapshot::default(), i, parallelism));
    let mut subtasks = ComparedSubtasks { tasks: tasks.collect(), references: Vec::new() };

    let mut steps =
        |subtasks: &mut ComparedSubtasks<B, O>, random: &mut Xorshift, steps: u64, label: &str| {
            for _ in 0..steps {
                for _ in 0..random.below(20) {
                    let row = row(random, *now);
                    subtasks.push(|| to_batch(row.clone()), label);
                }
                *now += STEP_MS;
                subtasks.advance(*now, label);
                template.set_processing_time(*now).expect("the clock advances");
            }
            *now
        };

    let mut reassigned_count = 0;
    for generation in 0..GENERATIONS {
        let label = &format!("{label}, generation {generation}");
        let count = random.below(8);
        let now_ms = steps(&mut subtasks, random, count, label);
        for task in &mut subtasks.tasks {
            if random.below(3) == 0 {
                task.watermark(now_ms - WATERMARK_LAG_MS + random.below(15) as i64)
                    .expect("the watermark advances");
            }
        }

        let lists_files = random.below(2) == 0;
        let snapshots =
            subtasks.tasks.iter_mut().map(|task| task.snapshot_with(lists_files).expect("a snapshot"));
        let snapshot = HarnessSnapshot::merge(snapshots.collect::<Vec<_>>());
        let mut old_tasks = std::mem::take(&mut subtasks.tasks).into_iter().map(Some).collect::<Vec<_>>();
        let parallelism = 1 + random.below(4) as usize;
        let shift = random.below(3) as usize / 2;
        let fresh =
            old_tasks.iter().flatten().next().map(|any| {
                (0..parallelism).map(|i| restore(any, &snapshot, i, parallelism)).collect::<Vec<_>>()
            });
        subtasks.references = fresh.unwrap_or_default();

        for subtask in 0..parallelism {
            let old_task = old_tasks.get_mut(subtask + shift).and_then(Option::take);
            let mut task = match old_task {
                Some(mut task) => {
                    task.reassign(&snapshot, subtask, parallelism).expect("the subtask is reassigned");
                    reassigned_count += 1;
                    task
                }
                None => restore(&subtasks.references[subtask], &snapshot, subtask, parallelism),
            };
            let [actual, expected] = [&mut task, &mut subtasks.references[subtask]]
                .map(|task| state_bytes(&task.snapshot().expect("a snapshot")));
            assert_eq!(actual, expected, "{label}: state of subtask {subtask} of {parallelism}");
            subtasks.tasks.push(task);
        }
        steps(&mut subtasks, random, 6, label);
    }

    for harness in subtasks.all_harnesses() {
        harness.finish().expect("the input ends");
    }
    subtasks.compare(label);
    reassigned_count
}

/// Returns a snapshot's bytes by operator, state and key group. The bytes are sorted, because frame entries
/// are unordered.
fn state_bytes(snapshot: &HarnessSnapshot) -> BTreeMap<(String, String, u16), Vec<u8>> {
    let mut state: BTreeMap<_, Vec<u8>> = BTreeMap::new();
    for segment in &snapshot.segments {
        for (key_group, bytes) in &segment.frames {
            let name = (segment.uid.clone(), format!("{} {}", segment.name, segment.fingerprint), *key_group);
            state.entry(name).or_default().extend(bytes);
        }
    }
    state.values_mut().for_each(|bytes| bytes.sort_unstable());
    state
}
