//! A subtask that retains its state through a rescale behaves like one that restored it.
//!
//! Subtasks receive seeded input, and are snapshotted together. Some of them then continue as subtasks of
//! another parallelism, in any order. Each must match a new subtask that was restored from the snapshot: in
//! its state, its later output, and the rows that it drops as late.

mod aggregates;
mod joins;
mod ordered;
mod ranks;
mod windows;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::api::operator::Operator;
use streamkeeper_dataflow::base::time::MAX_WATERMARK;
use streamkeeper_dataflow::data::batch::Batch;
use streamkeeper_dataflow::data::key_group::{DEFAULT_MAX_PARALLELISM, KeySelector, key_group, subtask_of};
use streamkeeper_dataflow::snapshot::state::StateSegment;
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_sql_operators::harness::{Harness, batch, show};
use streamkeeper_sql_operators::keys::HashKeys;
use streamkeeper_types::schema::Field;

use crate::join_support::{Random, lines, sorted};

/// The number of times that the subtasks are reassigned in a run.
const GENERATIONS: usize = 3;
/// Event time that passes between watermarks, in milliseconds.
const STEP_MS: i64 = 500;
/// The lag of watermarks behind event time.
const WATERMARK_LAG_MS: i64 = 700;

/// Generates an input row, without its row kind, near the given event time.
type MakeRow = Box<dyn Fn(&mut Random, i64) -> String>;

/// An input of an operator.
struct Input {
    fields: Vec<Field>,
    /// Whether the input has retractions.
    changelog: bool,
    keys: Vec<usize>,
    row: MakeRow,
    /// Transforms each batch before it reaches the operator.
    preprocess: fn(RecordBatch) -> Vec<RecordBatch>,
}

impl Input {
    fn new(
        fields: Vec<Field>,
        changelog: bool,
        keys: &[usize],
        row: impl Fn(&mut Random, i64) -> String + 'static,
    ) -> Self {
        Self { fields, changelog, keys: keys.to_vec(), row: Box::new(row), preprocess: |batch| vec![batch] }
    }

    /// Generates random rows. A changelog also retracts some of the `live` rows.
    fn batches(&self, random: &mut Random, live: &mut Vec<String>, now: i64) -> Vec<RecordBatch> {
        let count = random.below(24);
        let mut rows = Vec::new();
        for _ in 0..count {
            if self.changelog && !live.is_empty() && random.below(3) == 0 {
                let row = live.swap_remove(random.below(live.len() as u64) as usize);
                rows.push(format!("{}|{row}", ["-D", "-U"][random.below(2) as usize]));
                continue;
            }
            let row = (self.row)(random, now);
            if self.changelog {
                rows.push(format!("{}|{row}", ["+I", "+U"][random.below(2) as usize]));
                live.push(row);
            } else {
                rows.push(row);
            }
        }
        if rows.is_empty() {
            return Vec::new();
        }
        (self.preprocess)(batch(&self.fields, self.changelog, &lines(&rows)).unwrap())
    }
}

/// A test case: an operator's inputs, and how its runs are compared.
struct Case {
    inputs: Vec<Input>,
    /// Whether rows are retracted only within their own step, so that no retraction is late.
    retracts_on_time: bool,
    /// Whether subtasks may be at different watermarks when they are snapshotted.
    uneven_watermarks: bool,
    /// The name of the state that stores sequence numbers. Only their order within a key matters.
    sequenced_state: Option<&'static str>,
}

impl Case {
    fn new(inputs: Vec<Input>) -> Self {
        Self { inputs, retracts_on_time: false, uneven_watermarks: true, sequenced_state: None }
    }
}

/// The subtasks under test, and reference subtasks that receive the same input.
struct SubtaskPairs {
    tasks: Vec<Harness>,
    references: Vec<Harness>,
}

impl SubtaskPairs {
    /// Routes rows to their subtasks, then broadcasts a watermark. Each subtask must behave like its
    /// reference.
    fn step(&mut self, case: &Case, random: &mut Random, live: &mut [Vec<String>], now: i64, label: &str) {
        for (index, input) in case.inputs.iter().enumerate() {
            if case.retracts_on_time {
                live[index].clear();
            }
            for batch in input.batches(random, &mut live[index], now) {
                self.push(index, &input.keys, &batch);
                self.compare(label);
            }
        }
        for (subtask, task) in self.tasks.iter_mut().enumerate() {
            let forward = task.watermark(now - WATERMARK_LAG_MS).unwrap();
            if let Some(reference) = self.references.get_mut(subtask) {
                assert_eq!(
                    forward,
                    reference.watermark(now - WATERMARK_LAG_MS).unwrap(),
                    "{label}: watermark"
                );
            }
        }
        self.compare(label);
    }

    fn push(&mut self, input: usize, keys: &[usize], batch: &RecordBatch) {
        let mut hashes = Vec::new();
        HashKeys::new(keys).hash(batch, &mut hashes).unwrap();
        let parallelism = self.tasks.len();
        let target = |hash: &u64| {
            let group = key_group(*hash, DEFAULT_MAX_PARALLELISM);
            subtask_of(group, parallelism, DEFAULT_MAX_PARALLELISM) as u32
        };
        let targets = hashes.iter().map(target).collect::<Vec<_>>();
        for (subtask, part) in batch.clone().partition(&targets, parallelism).into_iter().enumerate() {
            let Some(part) = part else { continue };
            if let Some(reference) = self.references.get_mut(subtask) {
                reference.push(input, part.clone()).unwrap();
            }
            self.tasks[subtask].push(input, part).unwrap();
        }
    }

    fn compare(&mut self, label: &str) {
        for (subtask, task) in self.tasks.iter_mut().enumerate() {
            let rows = sorted(task.take());
            if let Some(reference) = self.references.get_mut(subtask) {
                assert_eq!(rows, sorted(reference.take()), "{label}: output of subtask {subtask}");
                let late = |task: &Harness| task.metrics.num_late_records_dropped.get();
                assert_eq!(late(task), late(reference), "{label}: late row count of subtask {subtask}");
            }
        }
    }
}

fn check<O>(name: &str, case: &Case, make: impl Fn() -> O)
where
    O: Operator<RecordBatch, RecordBatch> + 'static,
{
    let mut reassigned = 0;
    // Half of the runs have unlimited memory. The others have one byte, so keys are spilled whenever
    // possible.
    let memories = [usize::MAX, 1].map(|limit| Arc::new(StateMemory::new(limit, std::env::temp_dir())));
    let seeds = streamkeeper_test_rounds::seeds(2, 20);
    for seed in seeds.clone() {
        let memory = &memories[seed as usize % 2];
        reassigned += run(&format!("{name}, seed {seed}"), seed, case, &make, memory);
    }
    restart(&format!("{name}, restarted"), case, &make, &memories[1]);
    assert!(reassigned >= seeds.end - seeds.start, "{name}: only {reassigned} subtasks were reassigned");
}

/// Runs one seed. Returns how many subtasks were reassigned instead of restored.
fn run<O>(label: &str, seed: u64, case: &Case, make: impl Fn() -> O, memory: &Arc<StateMemory>) -> u64
where
    O: Operator<RecordBatch, RecordBatch> + 'static,
{
    let random = &mut Random(seed);
    let mut live = vec![Vec::new(); case.inputs.len()];
    let mut now = 0;

    let parallelism = 1 + random.below(4) as usize;
    let open = |state: &[StateSegment], subtask, parallelism| {
        Harness::restore_within(memory.clone(), make(), state, subtask, parallelism).unwrap()
    };
    let tasks = (0..parallelism).map(|subtask| open(&[], subtask, parallelism));
    let mut pairs = SubtaskPairs { tasks: tasks.collect(), references: Vec::new() };
    let mut reassigned = 0;

    for generation in 0..GENERATIONS {
        let label = &format!("{label}, generation {generation}");
        for _ in 0..random.below(8) {
            now += STEP_MS;
            pairs.step(case, random, &mut live, now, label);
            for task in &mut pairs.tasks {
                if random.below(2) == 0 {
                    task.checkpoint(random.below(3) > 0).unwrap();
                }
            }
        }

        for task in &mut pairs.tasks {
            if case.uneven_watermarks && random.below(3) == 0 {
                task.watermark(now - WATERMARK_LAG_MS + random.below(600) as i64).unwrap();
                task.take();
            }
        }

        let segments = pairs.tasks.iter_mut().flat_map(|task| task.snapshot().unwrap()).collect::<Vec<_>>();
        let incremental =
            pairs.tasks.iter_mut().flat_map(|task| task.checkpoint(true).unwrap()).collect::<Vec<_>>();

        let mut old = std::mem::take(&mut pairs.tasks).into_iter().map(Some).collect::<Vec<_>>();
        pairs.references.clear();
        let parallelism = 1 + random.below(4) as usize;
        let shift = random.below(3) as usize / 2;

        for subtask in 0..parallelism {
            let mut fresh = Harness::restore(make(), &segments, subtask, parallelism).unwrap();
            let previous = old.get_mut(subtask + shift).and_then(Option::take);
            let mut task = match previous {
                Some(mut task) => {
                    let state = if random.below(3) == 0 { &segments } else { &incremental };
                    task.reassign(state, subtask, parallelism).unwrap();
                    reassigned += 1;
                    task
                }
                // Restore a new subtask from the incremental checkpoint.
                None => open(&incremental, subtask, parallelism),
            };

            let mut from_incremental = open(&incremental, subtask, parallelism);
            // A group with spilled values is written as several rows. Restoring it in memory merges them
            // again.
            let merged_state = |task: &mut Harness| {
                let written = task.snapshot().unwrap();
                if memory.limit() == usize::MAX {
                    return canonical_state(&written, case);
                }
                canonical_state(
                    &Harness::restore(make(), &written, subtask, parallelism).unwrap().snapshot().unwrap(),
                    case,
                )
            };

            let [actual, incremental_state] = [&mut task, &mut from_incremental].map(merged_state);
            let expected = canonical_state(&fresh.snapshot().unwrap(), case);
            assert_same_state(
                &actual,
                &expected,
                &format!("{label}: state of subtask {subtask} of {parallelism}"),
            );
            assert_same_state(
                &incremental_state,
                &expected,
                &format!("{label}: state of subtask {subtask} after an incremental restore"),
            );
            pairs.tasks.push(task);
            pairs.references.push(fresh);
        }

        for _ in 0..6 {
            now += STEP_MS;
            pairs.step(case, random, &mut live, now, label);
        }

        if generation + 1 == GENERATIONS {
            for task in pairs.tasks.iter_mut().chain(&mut pairs.references) {
                task.watermark(MAX_WATERMARK).unwrap();
                task.finish().unwrap();
            }
            pairs.compare(label);
        }
    }

    reassigned
}

/// Restarts a subtask repeatedly from its own checkpoint. With little memory, the subtask restores lazily
/// where possible. It still bases its next checkpoint on the restored one.
fn restart<O>(label: &str, case: &Case, make: impl Fn() -> O, memory: &Arc<StateMemory>)
where
    O: Operator<RecordBatch, RecordBatch> + 'static,
{
    let random = &mut Random(4);
    let mut live = vec![Vec::new(); case.inputs.len()];
    let mut now = 0;
    let mut incremental = Vec::new();
    let mut full = Vec::new();
    for generation in 0..2 * GENERATIONS {
        let label = &format!("{label}, generation {generation}");
        let task = Harness::restore_within(memory.clone(), make(), &incremental, 0, 1).unwrap();
        let reference = Harness::restore(make(), &full, 0, 1).unwrap();
        let mut pairs = SubtaskPairs { tasks: vec![task], references: vec![reference] };
        for _ in 0..1 + random.below(3) {
            now += STEP_MS;
            pairs.step(case, random, &mut live, now, label);
            if pairs.tasks[0].next_processing_time().is_some_and(|due| due < 0) {
                pairs.tasks[0].processing_time(0).unwrap();
            }
        }
        (incremental, full) =
            (pairs.tasks[0].checkpoint(true).unwrap(), pairs.references[0].snapshot().unwrap());

        // A wide group stays spilled after a restore of runs. Only that of a full snapshot merges its rows.
        let rewrite =
            |state: &[StateSegment]| Harness::restore(make(), state, 0, 1).unwrap().snapshot().unwrap();
        let [actual, expected] =
            [rewrite(&incremental), full.clone()].map(|written| canonical_state(&rewrite(&written), case));
        assert_same_state(&actual, &expected, label);
    }
}

/// Maps the name and fingerprint of each state to its rows, each with its key group.
type State = BTreeMap<(String, String), Vec<(u16, String)>>;

fn assert_same_state(actual: &State, expected: &State, label: &str) {
    let differing_state =
        actual.keys().chain(expected.keys()).find(|name| actual.get(*name) != expected.get(*name));
    let [actual, expected] = [actual, expected].map(|state| {
        let rows = differing_state.and_then(|name| state.get(name)).into_iter().flatten();
        rows.cloned().collect::<BTreeSet<_>>()
    });
    let missing = expected.difference(&actual).collect::<Vec<_>>();
    let unexpected = actual.difference(&expected).collect::<Vec<_>>();
    assert_eq!((differing_state, unexpected, missing), (None, Vec::new(), Vec::new()), "{label}");
}

/// The contents of a snapshot, in a canonical order.
fn canonical_state(segments: &[StateSegment], case: &Case) -> State {
    let mut state = State::new();
    for segment in segments {
        let rows = state.entry((segment.name.clone(), segment.fingerprint.clone())).or_default();
        if segment.name == "watermark" {
            rows.extend(segment.frames.iter().map(|(group, bytes)| (*group, format!("{bytes:?}"))));
        } else if case.sequenced_state == Some(&segment.name) {
            rows.extend(renumbered_rows(segment, &case.inputs[0].keys));
        } else {
            for (group, bytes) in &segment.frames {
                rows.extend(cells(bytes).into_iter().map(|row| (*group, row.join(", "))));
            }
        }
        rows.sort();
    }
    state
}

/// The rows of a segment, with each sequence number replaced by the row's position within its key.
fn renumbered_rows(segment: &StateSegment, keys: &[usize]) -> Vec<(u16, String)> {
    type NumberedRow = (i32, u16, Vec<String>);
    let mut by_key: BTreeMap<Vec<String>, Vec<NumberedRow>> = BTreeMap::new();
    for (group, bytes) in &segment.frames {
        for mut row in cells(bytes) {
            let number = row.pop().unwrap().parse().unwrap();
            let key = keys.iter().map(|key| row[*key].clone()).collect();
            by_key.entry(key).or_default().push((number, *group, row));
        }
    }
    let mut rows = Vec::new();
    for mut key_rows in by_key.into_values() {
        key_rows.sort();
        rows.extend(
            key_rows.into_iter().zip(0..).map(|((_, g, row), at)| (g, format!("{} #{at}", row.join(", ")))),
        );
    }
    rows
}

fn cells(bytes: &[u8]) -> Vec<Vec<String>> {
    let rows = RecordBatch::decode(bytes).unwrap();
    let cell = |text: String| match text.strip_prefix('[').and_then(|items| items.strip_suffix(']')) {
        // Sort list elements, because they are stored in arbitrary order. Where the order matters, the output
        // comparison covers it.
        Some(items) => sorted(items.split(", ").map(str::to_owned).collect()).join(", "),
        None => text,
    };
    (0..rows.num_rows()).map(|row| rows.columns().iter().map(|c| cell(show(c, row))).collect()).collect()
}
