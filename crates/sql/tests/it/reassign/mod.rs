//! A subtask that keeps state is as one that restored it.
//!
//! Subtasks get seeded input, and are snapshotted together; then some of them go on as subtasks of another parallelism, in any
//! order. Each has to be as a new one that was opened with the whole of its state: in what it holds, in what it emits for
//! whatever comes next, and in what it drops as late.

mod aggregates;
mod joins;
mod ordered;
mod ranks;
mod windows;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::batch::Batch;
use streamkeeper_dataflow::key_group::{DEFAULT_MAX_PARALLELISM, KeySelector, key_group, subtask_of};
use streamkeeper_dataflow::operator::Operator;
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_dataflow::state::StateSegment;
use streamkeeper_dataflow::time::MAX_WATERMARK;
use streamkeeper_sql::operators::harness::{Harness, batch, show};
use streamkeeper_sql::operators::keys::HashKeys;
use streamkeeper_types::schema::Field;

use crate::join_support::{Random, lines, sorted};

/// How often the subtasks are reassigned in a run.
const GENERATIONS: usize = 3;
/// Event time that passes between watermarks, in milliseconds.
const STEP_MS: i64 = 500;
/// How far watermarks stay behind.
const BEHIND_MS: i64 = 700;

/// A row of an input, without its row kind, at about this event time.
type MakeRow = Box<dyn Fn(&mut Random, i64) -> String>;

/// An input of an operator.
struct Input {
    fields: Vec<Field>,
    /// Rows are also taken back.
    changelog: bool,
    keys: Vec<usize>,
    row: MakeRow,
    /// What comes between the rows and the operator.
    before: fn(RecordBatch) -> Vec<RecordBatch>,
}

impl Input {
    fn new(
        fields: Vec<Field>,
        changelog: bool,
        keys: &[usize],
        row: impl Fn(&mut Random, i64) -> String + 'static,
    ) -> Self {
        Self { fields, changelog, keys: keys.to_vec(), row: Box::new(row), before: |batch| vec![batch] }
    }

    /// Some rows; in a changelog, now and then one of `live` is taken back.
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
        (self.before)(batch(&self.fields, self.changelog, &lines(&rows)).unwrap())
    }
}

/// An operator's inputs.
struct Case {
    inputs: Vec<Input>,
    /// No row is taken back when its time has passed.
    in_time: bool,
    /// Subtasks may be at different watermarks when they are snapshotted.
    uneven: bool,
    /// The state whose rows carry a number that only orders the rows of a key.
    numbered: Option<&'static str>,
}

impl Case {
    fn new(inputs: Vec<Input>) -> Self {
        Self { inputs, in_time: false, uneven: true, numbered: None }
    }
}

/// Subtasks of an operator, and others that are told the same.
struct Pairs {
    tasks: Vec<Harness>,
    others: Vec<Harness>,
}

impl Pairs {
    /// Hands rows to whom they belong, then a watermark to all; both of a pair have to do the same.
    fn step(&mut self, case: &Case, random: &mut Random, live: &mut [Vec<String>], now: i64, what: &str) {
        for (index, input) in case.inputs.iter().enumerate() {
            if case.in_time {
                live[index].clear();
            }
            for batch in input.batches(random, &mut live[index], now) {
                self.push(index, &input.keys, &batch);
                self.compare(what);
            }
        }
        for (subtask, task) in self.tasks.iter_mut().enumerate() {
            let forward = task.watermark(now - BEHIND_MS).unwrap();
            if let Some(other) = self.others.get_mut(subtask) {
                assert_eq!(forward, other.watermark(now - BEHIND_MS).unwrap(), "{what}: watermark");
            }
        }
        self.compare(what);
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
            if let Some(other) = self.others.get_mut(subtask) {
                other.push(input, part.clone()).unwrap();
            }
            self.tasks[subtask].push(input, part).unwrap();
        }
    }

    fn compare(&mut self, what: &str) {
        for (subtask, task) in self.tasks.iter_mut().enumerate() {
            let rows = sorted(task.take());
            if let Some(other) = self.others.get_mut(subtask) {
                assert_eq!(rows, sorted(other.take()), "{what}: what subtask {subtask} emits");
                let late = |task: &Harness| task.metrics.num_late_records_dropped.get();
                assert_eq!(late(task), late(other), "{what}: what is late in subtask {subtask}");
            }
        }
    }
}

fn check<O>(name: &str, case: &Case, make: impl Fn() -> O)
where
    O: Operator<RecordBatch, RecordBatch> + 'static,
{
    let mut kept = 0;
    // Half of the runs have room for all state, the others for next to nothing: there keys go to disk whenever they can.
    let memories = [usize::MAX, 1].map(|limit| Arc::new(StateMemory::new(limit, std::env::temp_dir())));
    let seeds = streamkeeper_test_rounds::seeds(2, 20);
    for seed in seeds.clone() {
        let memory = &memories[seed as usize % 2];
        kept += run(&format!("{name}, seed {seed}"), seed, case, &make, memory);
    }
    restart(&format!("{name}, restarted"), case, &make, &memories[1]);
    assert!(kept >= seeds.end - seeds.start, "{name}: there was state to keep {kept} times");
}

/// The answer is how many subtasks kept some of their key groups.
fn run<O>(what: &str, seed: u64, case: &Case, make: impl Fn() -> O, memory: &Arc<StateMemory>) -> u64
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
    let mut pairs = Pairs { tasks: tasks.collect(), others: Vec::new() };
    let mut kept = 0;
    for generation in 0..GENERATIONS {
        let what = &format!("{what}, generation {generation}");
        for _ in 0..random.below(8) {
            now += STEP_MS;
            pairs.step(case, random, &mut live, now, what);
            for task in &mut pairs.tasks {
                if random.below(2) == 0 {
                    task.checkpoint(random.below(3) > 0).unwrap();
                }
            }
        }
        for task in &mut pairs.tasks {
            if case.uneven && random.below(3) == 0 {
                task.watermark(now - BEHIND_MS + random.below(600) as i64).unwrap();
                task.take();
            }
        }
        let segments = pairs.tasks.iter_mut().flat_map(|task| task.snapshot().unwrap()).collect::<Vec<_>>();
        let layers =
            pairs.tasks.iter_mut().flat_map(|task| task.checkpoint(true).unwrap()).collect::<Vec<_>>();
        let mut old = std::mem::take(&mut pairs.tasks).into_iter().map(Some).collect::<Vec<_>>();
        pairs.others.clear();
        let parallelism = 1 + random.below(4) as usize;
        let shift = random.below(3) as usize / 2;
        for subtask in 0..parallelism {
            let mut fresh = Harness::restore(make(), &segments, subtask, parallelism).unwrap();
            let before = old.get_mut(subtask + shift).and_then(Option::take);
            let mut task = match before {
                Some(mut task) => {
                    task.reassign(&segments, subtask, parallelism).unwrap();
                    kept += 1;
                    task
                }
                // Its next checkpoint builds on this one, if it has the key groups that a task had.
                None => open(&layers, subtask, parallelism),
            };
            let mut of_layers = open(&layers, subtask, parallelism);
            // A group with values on disk is written as several rows, which are one again in memory.
            let in_one_piece = |task: &mut Harness| {
                let written = task.snapshot().unwrap();
                if memory.limit() == usize::MAX {
                    return state(&written, case);
                }
                state(
                    &Harness::restore(make(), &written, subtask, parallelism).unwrap().snapshot().unwrap(),
                    case,
                )
            };
            let [held, layered] = [&mut task, &mut of_layers].map(in_one_piece);
            let expected = state(&fresh.snapshot().unwrap(), case);
            same(&held, &expected, &format!("{what}: what subtask {subtask} of {parallelism} holds"));
            same(
                &layered,
                &expected,
                &format!("{what}: what subtask {subtask} has of a checkpoint in layers"),
            );
            pairs.tasks.push(task);
            pairs.others.push(fresh);
        }
        for _ in 0..6 {
            now += STEP_MS;
            pairs.step(case, random, &mut live, now, what);
        }
        if generation + 1 == GENERATIONS {
            for task in pairs.tasks.iter_mut().chain(&mut pairs.others) {
                task.watermark(MAX_WATERMARK).unwrap();
                task.finish().unwrap();
            }
            pairs.compare(what);
        }
    }
    kept
}

/// A subtask begins with its own checkpoint again and again. With so little memory it takes rows before it has read all of it, if it can, and builds the next
/// one on it all the same.
fn restart<O>(what: &str, case: &Case, make: impl Fn() -> O, memory: &Arc<StateMemory>)
where
    O: Operator<RecordBatch, RecordBatch> + 'static,
{
    let random = &mut Random(4);
    let (mut live, mut now) = (vec![Vec::new(); case.inputs.len()], 0);
    let (mut layers, mut whole) = (Vec::new(), Vec::new());
    for generation in 0..2 * GENERATIONS {
        let what = &format!("{what}, generation {generation}");
        let task = Harness::restore_within(memory.clone(), make(), &layers, 0, 1).unwrap();
        let other = Harness::restore(make(), &whole, 0, 1).unwrap();
        let mut pairs = Pairs { tasks: vec![task], others: vec![other] };
        for _ in 0..1 + random.below(3) {
            now += STEP_MS;
            pairs.step(case, random, &mut live, now, what);
            if pairs.tasks[0].next_processing_time().is_some_and(|due| due < 0) {
                pairs.tasks[0].processing_time(0).unwrap();
            }
        }
        (layers, whole) = (pairs.tasks[0].checkpoint(true).unwrap(), pairs.others[0].snapshot().unwrap());
        let [held, expected] = [&layers, &whole].map(|written| {
            state(&Harness::restore(make(), written, 0, 1).unwrap().snapshot().unwrap(), case)
        });
        same(&held, &expected, what);
    }
}

/// Name and fingerprint of a state, and its rows with their key groups.
type State = BTreeMap<(String, String), Vec<(u16, String)>>;

fn same(held: &State, expected: &State, what: &str) {
    let differ = held.keys().chain(expected.keys()).find(|name| held.get(*name) != expected.get(*name));
    let [held, expected] = [held, expected].map(|state| {
        let rows = differ.and_then(|name| state.get(name)).into_iter().flatten();
        rows.cloned().collect::<BTreeSet<_>>()
    });
    let missing = expected.difference(&held).collect::<Vec<_>>();
    let foreign = held.difference(&expected).collect::<Vec<_>>();
    assert_eq!((differ, foreign, missing), (None, Vec::new(), Vec::new()), "{what}");
}

/// What a snapshot holds, whatever the order.
fn state(segments: &[StateSegment], case: &Case) -> State {
    let mut state = State::new();
    for segment in segments {
        let rows = state.entry((segment.name.clone(), segment.fingerprint.clone())).or_default();
        if segment.name == "watermark" {
            rows.extend(segment.frames.iter().map(|(group, bytes)| (*group, format!("{bytes:?}"))));
        } else if case.numbered == Some(&segment.name) {
            rows.extend(in_order(segment, &case.inputs[0].keys));
        } else {
            for (group, bytes) in &segment.frames {
                rows.extend(cells(bytes).into_iter().map(|row| (*group, row.join(", "))));
            }
        }
        rows.sort();
    }
    state
}

/// Rows whose last column orders those of a key, with their place in that order instead.
fn in_order(segment: &StateSegment, keys: &[usize]) -> Vec<(u16, String)> {
    type Numbered = (i32, u16, Vec<String>);
    let mut by_key: BTreeMap<Vec<String>, Vec<Numbered>> = BTreeMap::new();
    for (group, bytes) in &segment.frames {
        for mut row in cells(bytes) {
            let number = row.pop().unwrap().parse().unwrap();
            let key = keys.iter().map(|key| row[*key].clone()).collect();
            by_key.entry(key).or_default().push((number, *group, row));
        }
    }
    let mut rows = Vec::new();
    for mut of_key in by_key.into_values() {
        of_key.sort();
        rows.extend(
            of_key.into_iter().zip(0..).map(|((_, g, row), at)| (g, format!("{} #{at}", row.join(", ")))),
        );
    }
    rows
}

fn cells(bytes: &[u8]) -> Vec<Vec<String>> {
    let rows = RecordBatch::decode(bytes).unwrap();
    let cell = |text: String| match text.strip_prefix('[').and_then(|items| items.strip_suffix(']')) {
        // Values that are counted are in any order; where the order counts, it is seen in the output.
        Some(items) => sorted(items.split(", ").map(str::to_owned).collect()).join(", "),
        None => text,
    };
    (0..rows.num_rows()).map(|row| rows.columns().iter().map(|c| cell(show(c, row))).collect()).collect()
}
