//! Tests that no call of a keyed operator does work in proportion to its state. Work is counted in operations on
//! keys, so the tests do not depend on timing.

use std::cell::Cell;
use std::hash::{Hash, Hasher};

use serde::{Deserialize, Serialize, Serializer};

use super::on_disk::{NotesHarness, notes_harnesses_by, with_memory_budget};
use crate::KeyHash;
use crate::harness::HarnessSnapshot;
use crate::state::spill::{SEGMENT_KEYS, SPILL_COUNT};

const KEY_COUNT: u64 = 3_000;
const BATCH_KEYS: u64 = 8;
const KEYS_PER_SEGMENT: usize = 32;

/// A scan of all keys takes at least three times as many.
const MAX_OPERATIONS: usize = KEY_COUNT as usize / 3;
const SPILLING_BUDGET: usize = 1 << 20;

thread_local! {
    static OPERATION_COUNT: Cell<usize> = const { Cell::new(0) };
}

fn count_operation() {
    OPERATION_COUNT.set(OPERATION_COUNT.get() + 1);
}

/// A key that counts its hashes, equality tests and serializations. `GROUP` consecutive keys have the same stable hash.
#[derive(Debug, Clone, Copy, Eq, PartialOrd, Ord, Deserialize)]
#[serde(transparent)]
struct CountedKey<const GROUP: u64>(u64);

impl<const GROUP: u64> PartialEq for CountedKey<GROUP> {
    fn eq(&self, other: &Self) -> bool {
        count_operation();
        self.0 == other.0
    }
}

impl<const GROUP: u64> Hash for CountedKey<GROUP> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        count_operation();
        self.0.hash(state);
    }
}

impl<const GROUP: u64> KeyHash for CountedKey<GROUP> {
    fn key_hash(&self) -> u64 {
        count_operation();
        (self.0 / GROUP).key_hash()
    }
}

impl<const GROUP: u64> Serialize for CountedKey<GROUP> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        count_operation();
        self.0.serialize(serializer)
    }
}

impl<const GROUP: u64> From<CountedKey<GROUP>> for u64 {
    fn from(key: CountedKey<GROUP>) -> Self {
        key.0
    }
}

/// A subtask that records the work of its calls.
struct MeasuredTask {
    task: NotesHarness,
    total_operations: usize,
    /// The most operations of a call, and what it did.
    longest_call: (usize, &'static str),
}

impl MeasuredTask {
    /// Opens a subtask with small segments. `budget` is the memory budget of `template`.
    fn open(template: &NotesHarness, budget: usize) -> Self {
        SEGMENT_KEYS.set(Some((budget, KEYS_PER_SEGMENT)));
        let task = template.subtask(0, 1).expect("the subtask opens");
        Self { task, total_operations: 0, longest_call: (0, "") }
    }

    fn measure<R>(&mut self, name: &'static str, call: impl FnOnce(&mut NotesHarness) -> R) -> R {
        OPERATION_COUNT.set(0);
        let result = call(&mut self.task);
        self.total_operations += OPERATION_COUNT.get();
        self.longest_call = self.longest_call.max((OPERATION_COUNT.get(), name));
        result
    }

    fn push(&mut self, keys: impl Iterator<Item = u64>) {
        let keys = Vec::from_iter(keys);
        for batch in keys.chunks(BATCH_KEYS as usize) {
            let notes = batch.iter().map(|key| ((*key, "x".repeat(200)), 0));
            self.measure("a batch", |task| task.push_all(notes)).expect("the batch is processed");
        }
    }

    /// Prepares a checkpoint without input, as the master does, and takes it.
    fn checkpoint(&mut self) -> HarnessSnapshot {
        self.task.context.memory.backlog().prepare_checkpoint();
        while self.task.next_processing_time().is_some() {
            self.measure("a step", |task| task.operator.on_processing_time(0, &mut task.recorder))
                .expect("the step succeeds");
        }
        self.measure("a barrier", |task| task.snapshot_with(true)).expect("a snapshot")
    }
}

/// Gives each key two notes, with checkpoints after many and after few changes. Checks the restored result, and
/// returns the measurements.
fn run(name: &str, harness: &NotesHarness, budget: usize) -> MeasuredTask {
    let directory = tempfile::tempdir().expect("a directory");
    let template = with_memory_budget(harness, budget, directory.path());

    let mut measured = MeasuredTask::open(&template, budget);
    let is_rare = |key: &u64| key.is_multiple_of(100);
    measured.push(0..KEY_COUNT);
    measured.checkpoint();
    measured.push((0..KEY_COUNT).filter(|key| !is_rare(key)));
    measured.checkpoint();
    measured.push((0..KEY_COUNT).filter(is_rare));
    let snapshot = measured.checkpoint();

    let mut restored = template.restore(&snapshot, 0, 1).expect("the state is restored");
    let mut expected_size = 400;
    if name == "reduce" {
        restored
            .push_all((0..KEY_COUNT).map(|key| ((key, "y".to_owned()), 0)))
            .expect("the batch is processed");
        expected_size += 1;
    }
    restored.finish().expect("the input ends");
    let mut out = Vec::from_iter(restored.take_records().into_iter().map(|(key_and_size, _)| key_and_size));
    out.sort_unstable();
    assert!(out.into_iter().eq((0..KEY_COUNT).map(|key| (key, expected_size))), "{name}");
    measured
}

#[test]
fn growth_evictions_and_barriers_handle_few_keys_at_a_time() {
    for (name, harness) in notes_harnesses_by(CountedKey::<1>) {
        for budget in [usize::MAX, SPILLING_BUDGET] {
            let spilled_before = SPILL_COUNT.get();
            let (operations, call) = run(name, &harness, budget).longest_call;
            assert!(
                operations < MAX_OPERATIONS,
                "{name} with {budget} bytes: {operations} operations in {call}"
            );
            assert_eq!(SPILL_COUNT.get() > spilled_before, budget < usize::MAX, "{name}");
        }
    }
}

#[test]
fn small_batches_share_the_steps_before_a_barrier() {
    let directory = tempfile::tempdir().expect("a directory");
    for (name, harness) in notes_harnesses_by(CountedKey::<1>) {
        let template = with_memory_budget(&harness, usize::MAX, directory.path());
        let mut measured = MeasuredTask::open(&template, usize::MAX);
        measured.push(0..KEY_COUNT);
        measured.task.context.memory.backlog().prepare_checkpoint();

        let mut step_count = 0;
        for key in 0..40 {
            let operations_before = measured.total_operations;
            measured.push(std::iter::once(key));
            step_count += usize::from(measured.total_operations - operations_before > KEYS_PER_SEGMENT);
        }
        assert!((5..=15).contains(&step_count), "{name}: {step_count} steps");
    }
}

#[test]
fn keys_that_timers_have_changed_are_written_before_the_barrier() {
    let directory = tempfile::tempdir().expect("a directory");
    let [(_, process), ..] = notes_harnesses_by(CountedKey::<1>);
    let template = with_memory_budget(&process, usize::MAX, directory.path());
    let mut measured = MeasuredTask::open(&template, usize::MAX);
    measured.push(0..KEY_COUNT);
    measured.checkpoint();

    measured.task.watermark(0).expect("the timers fire");
    assert_eq!(measured.task.take_records().len(), KEY_COUNT as usize);
    measured.checkpoint();
    let (operations, call) = measured.longest_call;
    assert!(operations < MAX_OPERATIONS, "{operations} operations in {call}");
}

#[test]
fn keys_with_one_stable_hash_are_stored_together_and_found_quickly() {
    for (name, harness) in notes_harnesses_by(CountedKey::<3>) {
        run(name, &harness, SPILLING_BUDGET);
    }
    for (name, harness) in notes_harnesses_by(CountedKey::<1000>) {
        // Comparing all keys with the same hash would take 1,000 operations per key.
        let operations = run(name, &harness, usize::MAX).total_operations;
        assert!(operations < 100 * KEY_COUNT as usize, "{name}: {operations} operations");
    }
}
