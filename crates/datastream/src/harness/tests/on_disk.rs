//! Tests that subtasks that spill most keys behave like subtasks with all state in memory.
//!
//! Both process the same seeded batches, are snapshotted, and are rescaled. They must emit the same records
//! with the same timestamps in the same order, and have equal snapshots.

use std::fmt::Debug;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::batch::{Either, Records};
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_test_rounds::{Xorshift, is_long, pairs, seeds};

use super::{GENERATIONS, STEP_MS, WATERMARK_LAG_MS, state_bytes};
use crate::chain::Feed;
use crate::harness::{HarnessOutput, HarnessSnapshot, OperatorHarness};
use crate::state::spill::{SEGMENT_KEYS, SPILL_COUNT};
use crate::state::{ListState, ValueState};
use crate::window::{EventTimeSessionWindows, TumblingEventTimeWindows};
use crate::{Collector, Data, Key, KeyedContext, KeyedProcessFunction, OpenContext, Result, TimeDomain};

/// A batch type that supports concatenation.
pub(super) trait ConcatBatches: Feed + Clone {
    /// Adds the records of `other`, which is for the same input.
    fn append(&mut self, other: Self);
}

impl<T: Data> ConcatBatches for Records<T> {
    fn append(&mut self, other: Self) {
        self.values.extend(other.values);
        self.timestamps.extend(other.timestamps);
    }
}

impl<A: Data, B: Data> ConcatBatches for Either<Records<A>, Records<B>> {
    fn append(&mut self, other: Self) {
        match (self, other) {
            (Self::First(this), Self::First(other)) => this.append(other),
            (Self::Second(this), Self::Second(other)) => this.append(other),
            _ => panic!("the batches belong to different inputs"),
        }
    }
}

/// Creates the same operators with empty state and the given memory budget.
pub(super) fn with_memory_budget<B: Feed, O: Data>(
    harness: &OperatorHarness<B, O>,
    bytes: usize,
    directory: &Path,
) -> OperatorHarness<B, O> {
    let mut template = harness.subtask(0, 1).expect("the subtask opens");
    template.context.memory = Arc::new(StateMemory::new(bytes, directory));
    template
}

/// Returns the sorted output, the record timestamps in emission order (only if `is_in_order`), and the
/// late-record count.
fn comparable_output<B: Feed, O: Data + Debug>(
    harness: &mut OperatorHarness<B, O>,
    is_in_order: bool,
) -> (Vec<String>, Vec<Option<Timestamp>>, u64) {
    let out = harness.take_output();
    let mut texts: Vec<String> = out.iter().map(|out| format!("{out:?}")).collect();
    texts.sort();
    let times = out.into_iter().map(|out| HarnessOutput::into_record(out).map(|(_, time)| time));
    let times = if is_in_order { times.collect() } else { Vec::new() };
    (texts, times, harness.context.metrics.num_late_records_dropped.get())
}

/// Checks that spilling does not change results. `next` generates a single-record batch near a given time.
/// If `is_in_order`, the sequence of output timestamps is compared too. This requires that simultaneous
/// timers emit equal timestamps, so that key order is not observable.
pub(super) fn check<B: ConcatBatches, O: Data + Debug>(
    name: &str,
    harness: &OperatorHarness<B, O>,
    is_in_order: bool,
    next: impl Fn(&mut Xorshift, i64) -> (usize, B),
) {
    let directory = tempfile::tempdir().expect("a directory");
    let spilled_before = SPILL_COUNT.get();
    for seed in seeds(2, 400) {
        let label = format!("{name} on disk, seed {seed}");
        let random = &mut Xorshift(seed + 1);
        let budget = [600, 1, 6_000, 1][seed as usize % 4];
        // At most one side has several segments, so that the other reveals a fault in those.
        SEGMENT_KEYS.set([Some((budget, 1)), Some((usize::MAX, 1)), None][seed as usize % 3]);
        let mut templates =
            [budget, usize::MAX].map(|bytes| with_memory_budget(harness, bytes, directory.path()));
        let mut task_sets =
            templates.each_ref().map(|template| vec![template.subtask(0, 1).expect("the subtask opens")]);
        let compare = |[spilling, in_memory]: &mut [Vec<OperatorHarness<B, O>>; 2]| {
            spilling.iter_mut().zip(in_memory).for_each(|(spilling, in_memory)| {
                assert_eq!(
                    comparable_output(spilling, is_in_order),
                    comparable_output(in_memory, is_in_order),
                    "{label}"
                )
            });
        };
        let mut now = harness.processing_time();
        for _ in 0..GENERATIONS {
            for _ in 0..6 {
                for _ in 0..random.below(12) {
                    let records: Vec<(usize, B)> = (0..=random.below(4)).map(|_| next(random, now)).collect();
                    task_sets.iter_mut().flatten().for_each(|task| push(task, &records));
                    compare(&mut task_sets);
                }
                if random.below(3) == 0 {
                    // Only the spilling subtasks take this checkpoint, so the others reveal a change that it misses.
                    for task in &mut task_sets[0] {
                        task.snapshot_with(true).expect("a snapshot");
                    }
                }
                now += STEP_MS;
                for task in task_sets.iter_mut().flatten().chain(&mut templates) {
                    task.watermark(now - WATERMARK_LAG_MS)
                        .and_then(|()| task.set_processing_time(now))
                        .expect("time advances");
                }
                compare(&mut task_sets);
            }
            let lists_files = random.below(4) > 0;
            let snapshots = task_sets.each_mut().map(|tasks| {
                HarnessSnapshot::merge(
                    tasks.iter_mut().map(|task| task.snapshot_with(lists_files).expect("a snapshot")),
                )
            });
            // Restore each snapshot and take it again before comparing, because spilling changes frame
            // boundaries.
            let [spilling, in_memory] = snapshots.each_ref().map(|snapshot| {
                state_bytes(
                    &templates[1]
                        .restore(snapshot, 0, 1)
                        .and_then(|mut all| all.snapshot())
                        .expect("the state is restored and captured"),
                )
            });
            assert_eq!(spilling, in_memory, "{label}: snapshot contents");
            let parallelism = 1 + random.below(2) as usize;
            let rescales_in_place = random.below(3) > 0;
            for ((tasks, snapshot), template) in task_sets.iter_mut().zip(&snapshots).zip(&templates) {
                tasks.truncate(if rescales_in_place { parallelism } else { 0 });
                for subtask in 0..parallelism {
                    match tasks.get_mut(subtask) {
                        Some(task) => {
                            task.reassign(snapshot, subtask, parallelism).expect("the subtask is reassigned")
                        }
                        None => tasks.push(
                            template.restore(snapshot, subtask, parallelism).expect("the state is restored"),
                        ),
                    }
                }
            }
        }
        task_sets.iter_mut().flatten().for_each(|task| task.finish().expect("the input ends"));
        compare(&mut task_sets);
    }
    SEGMENT_KEYS.set(None);
    assert!(SPILL_COUNT.get() > spilled_before, "{name}: no state was spilled");
}

/// Pushes the records that a subtask owns, in as few batches as their inputs allow.
fn push<B: ConcatBatches, O: Data>(task: &mut OperatorHarness<B, O>, records: &[(usize, B)]) {
    let owned_records: Vec<_> = records
        .iter()
        .filter(|(_, record)| task.is_routed_here(record).expect("the record has a key"))
        .collect();
    for input_records in owned_records.chunk_by(|a, b| a.0 == b.0) {
        let (input, mut batch) = input_records[0].clone();
        input_records[1..].iter().for_each(|(_, record)| batch.append(record.clone()));
        task.process_batch(input, batch).expect("the batch is processed");
    }
}

pub(super) const KEYS: u64 = 4_000;
const BUDGET_BYTES: usize = 200_000;

pub(super) type Note = (u64, String);

/// Pushes two 200-byte notes per key under [`BUDGET_BYTES`], with a restore in between, and ends the input. Returns
/// the output and the peak memory demand.
fn run_with_many_keys<O: Data>(
    harness: &OperatorHarness<Records<Note>, O>,
    directory: &Path,
    lists_files: bool,
) -> (Vec<(O, Timestamp)>, usize) {
    let template = with_memory_budget(harness, BUDGET_BYTES, directory);
    let mut task = template.subtask(0, 1).expect("the subtask opens");
    let mut out = Vec::new();
    let mut peak_bytes = 0;

    for round in 0..2 {
        for first in (0..KEYS).step_by(50) {
            let note = |key: u64| ((key, "x".repeat(200)), (key * 7 % 1000) as i64 + round);
            task.push_all((first..first + 50).map(note)).expect("the batch is processed");
            peak_bytes = peak_bytes.max(template.context.memory.used());
        }
        out.extend(task.take_records());

        let snapshot = task.snapshot_with(lists_files).expect("a snapshot");
        drop(task);
        task = template.restore(&snapshot, 0, 1).expect("the state is restored");
        peak_bytes = peak_bytes.max(template.context.memory.used());
    }

    task.finish().expect("the input ends");
    out.extend(task.take_records());
    (out, peak_bytes.max(template.context.memory.used()))
}

/// Buffers a key's notes, and emits their total length when the watermark reaches the last note's timestamp.
#[derive(Clone)]
struct BufferNotes;

impl<K: Key + Sync + Copy + Into<u64>> KeyedProcessFunction<K, Note> for BufferNotes {
    type Out = (u64, usize);
    type State = (ListState<String>, ValueState<Timestamp>);

    fn open(&mut self, context: &mut OpenContext<'_, K>) -> Result<Self::State> {
        Ok((context.list_state("notes")?, context.value_state("timer")?))
    }

    fn process_element(
        &mut self,
        (_, note): Note,
        (notes, timer): &mut Self::State,
        context: &mut KeyedContext<'_, K>,
        _: &mut Collector<Self::Out>,
    ) -> Result {
        notes.add(note);
        timer.take().into_iter().for_each(|before| context.delete_event_time_timer(before));
        let time = context.timestamp().unwrap_or_default();
        context.register_event_time_timer(time);
        timer.update(time);
        Ok(())
    }

    fn on_timer(
        &mut self,
        _: Timestamp,
        _: TimeDomain,
        (notes, _): &mut Self::State,
        context: &mut KeyedContext<'_, K>,
        out: &mut Collector<Self::Out>,
    ) -> Result {
        out.collect(((*context.current_key()).into(), notes.take().concat().len()));
        Ok(())
    }
}

fn concat_notes((key, a): Note, (_, b): Note) -> Note {
    (key, a + &b)
}

/// Asserts that each key was emitted once, with both its notes.
pub(super) fn assert_complete(name: &str, out: &[((u64, usize), Timestamp)]) {
    let mut keys: Vec<(u64, usize)> = out.iter().map(|(key_and_size, _)| *key_and_size).collect();
    keys.sort_unstable();
    assert!(keys.into_iter().eq((0..KEYS).map(|key| (key, 400))), "{name}");
}

/// A harness that emits each key with the total length of its notes.
pub(super) type NotesHarness = OperatorHarness<Records<Note>, (u64, usize)>;

/// One operator for each kind of keyed store.
pub(super) fn notes_harnesses() -> [(&'static str, NotesHarness); 4] {
    notes_harnesses_by(std::convert::identity)
}

/// Like [`notes_harnesses`], with another type of key.
pub(super) fn notes_harnesses_by<K: Key + Sync + Copy + Into<u64>>(
    to_key: fn(u64) -> K,
) -> [(&'static str, NotesHarness); 4] {
    let key = move |(key, _): &Note| to_key(*key);
    let size = |(key, note): Note| (key, note.len());
    let second = Duration::from_secs(1);
    let harnesses = [
        ("process", OperatorHarness::new(|notes| notes.key_by(key).process(BufferNotes))),
        (
            "tumbling",
            OperatorHarness::new(|notes| {
                notes
                    .key_by(key)
                    .window(TumblingEventTimeWindows::of(2 * second))
                    .reduce(concat_notes)
                    .map(size)
            }),
        ),
        (
            "sessions",
            OperatorHarness::new(|notes| {
                notes
                    .key_by(key)
                    .window(EventTimeSessionWindows::with_gap(second))
                    .reduce(concat_notes)
                    .map(size)
            }),
        ),
        (
            "reduce",
            OperatorHarness::new(|notes| {
                notes.key_by(key).reduce(concat_notes).map(size).filter(|(_, size)| *size > 200)
            }),
        ),
    ];
    harnesses.map(|(name, harness)| (name, harness.expect("the harness opens")))
}

#[test]
fn state_far_above_the_memory_budget_stays_intact_and_timers_fire_in_order() {
    let directory = tempfile::tempdir().expect("a directory");
    let harnesses = notes_harnesses();
    let formats: &[bool] = if is_long() { &[false, true] } else { &[false] };
    for ((name, harness), lists_files) in pairs(&harnesses.each_ref(), formats) {
        let (out, peak_demand) = run_with_many_keys(harness, directory.path(), lists_files);
        assert_complete(name, &out);
        assert!(*name == "reduce" || out.is_sorted_by_key(|(_, time)| *time), "{name}");
        // Allow three times the budget, because a checkpoint frame is loaded as a whole. Small files are
        // restored in memory, and move to the disk in the background, so their peak depends on timing.
        assert!(lists_files || peak_demand < 3 * BUDGET_BYTES, "{name} has needed {peak_demand} bytes");
    }
}

#[test]
fn keys_stay_in_memory_while_spilling_fails() {
    let harness = OperatorHarness::new(|notes| notes.key_by(|(key, _): &Note| *key).process(BufferNotes));
    let (out, peak_demand) =
        run_with_many_keys(&harness.expect("the harness opens"), Path::new("/nowhere/at/all"), false);
    assert_complete("process", &out);
    assert!(peak_demand > 8 * BUDGET_BYTES, "unspilled keys count as memory: {peak_demand} bytes");
}
