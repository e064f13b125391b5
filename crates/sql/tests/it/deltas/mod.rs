//! Incremental checkpoints of operators that hold many entries under few keys: their size is proportional to
//! the changes, and their runs restore the state of an uninterrupted run.

mod cases;
mod input;
mod patches;
mod released;
mod write_through;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use arrow::array::{AsArray, RecordBatch};
use arrow::datatypes::Int64Type;
use streamkeeper_dataflow::base::time::{MAX_WATERMARK, ManualClock};
use streamkeeper_dataflow::data::batch::Batch;
use streamkeeper_dataflow::data::key_group::{DEFAULT_MAX_PARALLELISM, KeySelector, key_group, subtask_of};
use streamkeeper_dataflow::snapshot::state::StateSegment;
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_sql_operators::account::AccountedOperator;
use streamkeeper_sql_operators::harness::{self, Harness};
use streamkeeper_sql_operators::keys::HashKeys;

use self::cases::{Case, Inputs, Retention, SHORT_WINDOW_MS, cases, flagging_hash_joins, rekeyable_joins};
use self::input::{FIRST_ALWAYS_NEVER, Generator, KEY};
use crate::join_support::{Random, sorted};
use crate::run_support::{changed_entry_sizes, has_runs, live_entries};

/// The subtasks of an operator.
struct Job<'a> {
    case: &'a Case,
    retention: Retention,
    takes_full_snapshots: bool,
    clock: Arc<ManualClock>,
    tasks: Vec<Harness>,
    has_build_ended: bool,
    /// How far the watermark of each subtask is behind that of the previous one.
    skew_ms: i64,
}

impl<'a> Job<'a> {
    fn new(case: &'a Case, retention: Retention, takes_full_snapshots: bool) -> Self {
        let clock = Arc::new(ManualClock::new(0));
        let mut job = Self {
            case,
            retention,
            takes_full_snapshots,
            clock,
            tasks: Vec::new(),
            has_build_ended: false,
            skew_ms: 0,
        };
        job.restart(&[], 1, usize::MAX);
        job
    }

    fn restart(&mut self, state: &[StateSegment], parallelism: usize, memory: usize) {
        let memory = Arc::new(StateMemory::new(memory, std::env::temp_dir()));
        self.tasks.clear();
        for subtask in 0..parallelism {
            let operator = AccountedOperator::new((self.case.make)(self.retention));
            let clock = self.clock.clone();
            let task =
                Harness::restore_with_clock(clock, memory.clone(), operator, state, subtask, parallelism);
            self.tasks.push(task.unwrap_or_else(|error| panic!("{}: {error}", self.case.name)));
        }
        if self.has_build_ended {
            self.end_build();
        }
    }

    /// Removes the last subtask, while the others continue to run.
    fn scale_down(&mut self, state: &[StateSegment]) {
        self.tasks.pop();
        let parallelism = self.tasks.len();
        for (subtask, task) in self.tasks.iter_mut().enumerate() {
            task.reassign(state, subtask, parallelism).unwrap();
        }
    }

    fn end_build(&mut self) {
        self.has_build_ended = true;
        self.tasks.iter_mut().for_each(|task| task.end_input(0).unwrap());
    }

    /// Processes a batch for each input, and then advances both clocks to `now`.
    fn step(&mut self, batches: &[Option<RecordBatch>; 2], now: i64) {
        self.clock.set(now);
        for (input, batch) in batches.iter().enumerate() {
            let Some(batch) = batch else { continue };
            let mut hashes = Vec::new();
            HashKeys::new(self.case.keys.clone()).hash(batch, &mut hashes).unwrap();

            let parallelism = self.tasks.len();
            let groups = hashes.iter().map(|hash| key_group(*hash, DEFAULT_MAX_PARALLELISM));
            let targets: Vec<u32> =
                groups.map(|group| subtask_of(group, parallelism, DEFAULT_MAX_PARALLELISM) as u32).collect();
            for (task, rows) in self.tasks.iter_mut().zip(batch.clone().partition(&targets, parallelism)) {
                rows.into_iter().for_each(|rows| task.push(input, rows).unwrap());
            }
        }

        let watermark = now - if self.case.lags { self.retention.span_ms } else { 1 };
        for (subtask, task) in (0..).zip(&mut self.tasks) {
            task.watermark(watermark - subtask * self.skew_ms).unwrap();
            // A restart shifts the timers of processing-time windows, so those cases advance the processing
            // time in every step.
            let always_ticks = self.case.fires_often || self.case.has_tick;
            if always_ticks || task.next_processing_time().is_some_and(|due| due <= now) {
                task.processing_time(now).unwrap();
            }
        }
    }

    fn finish(&mut self) {
        for task in &mut self.tasks {
            task.watermark(MAX_WATERMARK).unwrap();
            task.finish().unwrap();
        }
    }

    fn output(&mut self) -> Vec<RecordBatch> {
        self.tasks.iter_mut().flat_map(Harness::take_batches).collect()
    }

    /// The output as text, in an order that does not depend on the parallelism.
    fn output_rows(&mut self) -> Vec<String> {
        let mut rows = harness::rows(&self.output());
        if self.case.matches_by_key && !self.retention.ttl.is_zero() {
            // Only the key of a retraction is specified.
            for row in rows.iter_mut().filter(|row| row.starts_with("-D")) {
                row.truncate(row.find(',').unwrap());
            }
        }
        if self.case.is_sorted { rows } else { sorted(rows) }
    }

    fn checkpoint(&mut self, completes: bool) -> Vec<StateSegment> {
        let capture = |task: &mut Harness| {
            if self.takes_full_snapshots { task.snapshot() } else { task.checkpoint(completes) }
        };
        self.tasks.iter_mut().flat_map(|task| capture(task).unwrap()).collect()
    }
}

/// Calls `check` with each case and its index, and reports all cases that fail.
fn for_each_case(mut check: impl FnMut(u64, &Case)) {
    let mut failed = Vec::new();
    for (number, case) in (0..).zip(cases()) {
        if catch_unwind(AssertUnwindSafe(|| check(number, &case))).is_err() {
            failed.push(case.name);
        }
    }
    assert!(failed.is_empty(), "{failed:?}");
}

fn state_size_bytes(state: &[StateSegment]) -> usize {
    state.iter().flat_map(|segment| &segment.frames).map(|(_, frame)| frame.len()).sum()
}

/// The sizes of a job's checkpoints.
struct CheckpointSizes {
    full: usize,
    /// The bytes that each later checkpoint wrote after a few more rows, in ascending order.
    deltas: Vec<usize>,
}

/// Measures a case's checkpoints. Returns `None` if the memory is limited and the operator has no wide keys
/// (keys whose entries are spilled individually).
fn checkpoint_sizes(case: &Case, memory: usize) -> Option<CheckpointSizes> {
    const ROWS: usize = 12_000;
    let retention = Retention { span_ms: ROWS as i64, ttl: Duration::ZERO };
    let mut input = Generator::new(case, retention, 2, 0);
    let mut job = Job::new(case, retention, false);
    job.restart(&[], 1, memory);
    for step in 0..12 {
        let right_rows = if step == 0 && case.inputs == Inputs::Two { 4 } else { 0 };
        job.step(&input.batches([ROWS / 12, right_rows], 0), input.now);
    }
    if case.fires_often {
        // With processing-time windows, the last batch forms one slice. Merging that slice changes as much
        // state as the batch holds, so end with a small batch.
        job.step(&input.batches([SHORT_WINDOW_MS as usize, 0], 0), input.now);
    }
    if case.inputs == Inputs::BuildThenProbe {
        input.end_build();
        job.end_build();
    }

    job.output();
    let full = state_size_bytes(&job.tasks[0].snapshot().unwrap());
    let mut state = job.checkpoint(true);
    let is_spilled = memory < usize::MAX;
    if is_spilled && !has_wide_keys(&state) {
        return None;
    }

    let mut deltas = Vec::new();
    let mut has_output = false;
    for _ in 0..5 {
        // With spilled state, the second input gets no rows: a row that matches a wide join key would reload
        // and rewrite all rows of that key.
        job.step(&input.batches([4, usize::from(!is_spilled)], 50), input.now);
        has_output |= !job.output().is_empty();
        let next = job.checkpoint(true);
        deltas.push(state_size_bytes(&next) + changed_entry_sizes(&next, &state).iter().sum::<usize>());
        state = next;
    }
    assert!(has_output || !case.fires_often, "no window has fired");
    deltas.sort_unstable();
    Some(CheckpointSizes { full, deltas })
}

fn has_wide_keys(state: &[StateSegment]) -> bool {
    const HAS_CHUNKS: u8 = 4;
    let records: Vec<_> =
        state.iter().filter(|segment| segment.name.ends_with("#records")).cloned().collect();
    live_entries(&records, 0).values().flatten().any(|value| value[0] & HAS_CHUNKS != 0)
}

#[test]
fn incremental_checkpoint_stays_small_after_few_changes_to_large_keys() {
    const MAX_DELTA_BYTES: usize = 20_000;
    const MIN_STATE_BYTES: usize = 4 * MAX_DELTA_BYTES;

    for_each_case(|number, case| {
        if number % 4 != 1 && !streamkeeper_test_rounds::is_long() {
            return;
        }

        let CheckpointSizes { full, deltas } = checkpoint_sizes(case, usize::MAX).unwrap();
        let delta = deltas[deltas.len() - 1];
        println!("{:40} {full:>9} bytes in full, {delta:>9} after 5 changes", case.name);
        assert!(full >= MIN_STATE_BYTES, "the state has only {full} bytes");
        assert!(delta <= MAX_DELTA_BYTES, "{delta} of {full} bytes");
    });
}

#[test]
fn incremental_checkpoint_stays_small_after_few_changes_to_keys_with_spilled_entries() {
    const MAX_DELTA_BYTES: usize = 25_000;

    // A quick test run covers only a third of the operators.
    let remainders: Vec<u64> = streamkeeper_test_rounds::seeds(1, 3).map(|seed| seed % 3).take(3).collect();
    let mut wide_cases = 0;
    for_each_case(|number, case| {
        if !remainders.contains(&(number % 3)) {
            return;
        }
        let Some(CheckpointSizes { full, deltas }) = checkpoint_sizes(case, 192 << 10) else { return };
        println!("{:40} {full:>9} bytes in full, {deltas:?} after 4 changes", case.name);
        wide_cases += 1;
        assert!(full >= 4 * MAX_DELTA_BYTES, "the state has only {full} bytes");
        // Check the median, because single deltas can be larger: those after a spill, and the first one that
        // copies the in-memory rows.
        assert!(deltas[deltas.len() / 2] <= MAX_DELTA_BYTES, "{deltas:?} of {full} bytes");
    });
    assert!(wide_cases >= 4 * remainders.len(), "{wide_cases} operators had wide keys");
}

/// Compares a job that is checkpointed, restarted and rescaled with one that is not. Returns the restored
/// checkpoints.
fn run_with_restarts(case: &Case, seed: u64) -> Vec<Vec<StateSegment>> {
    let mut random = Random(seed);
    let ttl = Duration::from_millis([0, 0, 500][seed as usize % 3]);
    let retention = Retention { span_ms: 400, ttl };
    let mut input = Generator::new(case, retention, 3, seed);
    let mut job = Job::new(case, retention, false);
    let mut reference = Job::new(case, retention, false);

    let mut restored = Vec::new();
    for step in 0..=40 {
        let rows = if step == 0 { 400 } else { [1, 5, 20, 100][random.below(4) as usize] };
        let batches = input.batches([rows, random.below(3) as usize / 2], if step == 0 { 0 } else { 30 });
        for job in [&mut job, &mut reference] {
            job.step(&batches, input.now);
            if step == 10 && case.inputs == Inputs::BuildThenProbe {
                input.end_build();
                job.end_build();
            }
            if step == 40 {
                job.finish();
            }
        }
        let [actual, expected] = [job.output_rows(), reference.output_rows()];
        assert!(actual == expected, "{}, seed {seed}, step {step}:\n{actual:?}\n{expected:?}", case.name);

        job.takes_full_snapshots = random.below(6) == 0;
        match random.below(12) {
            0 => input.pause_a_key(),
            1 => job.tasks.iter_mut().for_each(|task| task.abort_checkpoint().unwrap()),
            2 | 3 => {
                let state = job.checkpoint(true);
                let parallelism = if case.keys.is_empty() { 1 } else { 1 + random.below(3) as usize };
                let memory = [usize::MAX, usize::MAX, 32 << 10, 1][random.below(4) as usize];
                job.restart(&state, parallelism, memory);
                restored.push(state);
            }
            _ => drop(job.checkpoint(true)),
        }
    }
    restored
}

#[test]
fn runs_and_full_snapshots_restore_the_state_of_an_uninterrupted_run() {
    let seeds = streamkeeper_test_rounds::seeds(1, 30);
    let mut with_runs = 0;
    for_each_case(|number, case| {
        for seed in seeds.clone() {
            let restored = run_with_restarts(case, 1_000 * seed + number);
            with_runs += u64::from(restored.iter().any(|state| has_runs(state)));
        }
    });
    assert!(with_runs >= 20 * (seeds.end - seeds.start), "{with_runs} jobs restored runs");
}

/// Takes enough checkpoints of a job for its runs to be merged, and then restores the last checkpoint.
fn run_with_merged_runs(case: &Case, seed: u64) {
    const RESTART_STEP: u64 = 80;
    let mut random = Random(seed);
    let retention = Retention { span_ms: 400, ttl: Duration::ZERO };
    let mut input = Generator::new(case, retention, 4, seed);
    let mut job = Job::new(case, retention, false);
    let mut reference = Job::new(case, retention, false);
    job.restart(&[], 1, [usize::MAX, 16 << 10][random.below(2) as usize]);

    for step in 0..=RESTART_STEP + 3 {
        let rows = if step == 0 || step > RESTART_STEP { 400 } else { 1 + random.below(4) as usize };
        let right_rows = usize::from(step > RESTART_STEP || random.below(8) == 0);
        let batches = input.batches([rows, right_rows], if step == 0 { 0 } else { 30 });
        for job in [&mut job, &mut reference] {
            job.step(&batches, input.now);
            if step == 1 && case.inputs == Inputs::BuildThenProbe {
                input.end_build();
                job.end_build();
            }
            if step == RESTART_STEP + 3 {
                job.finish();
            }
        }
        assert!(job.output_rows() == reference.output_rows(), "{}, seed {seed}, step {step}", case.name);
        if step == 30 {
            input.pause_a_key();
        }
        if step > RESTART_STEP {
            continue;
        }

        let state = job.checkpoint(random.below(12) > 0);
        if step == RESTART_STEP {
            job.restart(&state, if case.keys.is_empty() { 1 } else { 2 }, usize::MAX);
        }
    }
}

#[test]
fn merged_runs_restore_the_state_of_an_uninterrupted_run() {
    for_each_case(|number, case| {
        // Each seed covers a third of the operators, and the quick round half of those.
        for seed in streamkeeper_test_rounds::seeds(number % 2, 30).filter(|seed| (seed + number) % 3 == 0) {
            run_with_merged_runs(case, 1_000 * seed + number);
        }
    });
}

/// Checks restores from unaligned checkpoints, in which subtasks can be at different watermarks. A rescale
/// then moves the watermark of some key groups backwards. The reference job therefore has the same rescales,
/// but takes full checkpoints.
fn run_with_skewed_watermarks(case: &Case, seed: u64) {
    let mut random = Random(seed);
    let retention = Retention { span_ms: 400, ttl: Duration::ZERO };
    let mut input = Generator::new(case, retention, 12, seed);
    let mut jobs = [false, true].map(|takes_full_snapshots| Job::new(case, retention, takes_full_snapshots));
    jobs.iter_mut().for_each(|job| job.restart(&[], 3, usize::MAX));

    for step in 0..=50 {
        let rows = if step == 0 { 600 } else { [1, 5, 20, 40][random.below(4) as usize] };
        let batches = input.batches([rows, 1], 0);
        let skew_ms = random.below(40) as i64;
        let action = random.below(10);
        let parallelism = 1 + random.below(3) as usize;
        let memory = [usize::MAX, 1][random.below(2) as usize];

        let [actual, expected] = jobs.each_mut().map(|job| {
            // At equal watermarks, buffered rows are adopted instead of rewritten.
            job.skew_ms = if matches!(action, 5 | 6) { 0 } else { skew_ms };
            job.step(&batches, input.now);
            if step == 50 {
                job.finish();
            }
            let output = job.output_rows();
            let state = job.checkpoint(action > 0);
            match action {
                1 | 2 | 5 => job.restart(&state, parallelism, memory),
                3 | 4 | 6 if job.tasks.len() > 1 => job.scale_down(&state),
                _ => {}
            }
            output
        });
        assert!(actual == expected, "{}, seed {seed}, step {step}:\n{actual:?}\n{expected:?}", case.name);
    }
}

#[test]
fn deltas_of_subtasks_at_different_watermarks_restore_as_full_checkpoints_do() {
    for_each_case(|number, case| {
        if case.fires_often && !case.keys.is_empty() {
            // The quick round covers a third of the operators.
            let quick_seeds = u64::from(number % 3 == 1);
            for seed in streamkeeper_test_rounds::seeds(quick_seeds, 40) {
                run_with_skewed_watermarks(case, 1_000 * seed + number);
            }
        }
    });
}

/// Checks that restores preserve a hash join's match flags. Each build row has a duplicate. Few rows match
/// twice, so a later match does not hide a lost flag.
fn run_with_rare_matches(case: &Case, seed: u64) {
    let mut random = Random(seed);
    let retention = Retention { span_ms: 400, ttl: Duration::ZERO };
    let build = Generator::new(case, retention, 3, seed).batches([300, 0], 0);
    let mut jobs = [(); 2].map(|()| Job::new(case, retention, false));
    for job in &mut jobs {
        job.step(&build, 0);
        job.step(&build, 0);
        job.end_build();
    }

    let [job, reference] = &mut jobs;
    let mut has_restored_matches = false;
    for step in 1..=20 {
        let probe = [None, build[0].as_ref().map(|rows| rows.slice(random.below(290) as usize, 5))];
        job.step(&probe, 0);
        reference.step(&probe, 0);
        assert_eq!(job.output_rows(), reference.output_rows(), "{}, seed {seed}", case.name);

        let state = job.checkpoint(random.below(4) > 0);
        if step % 5 == 0 {
            has_restored_matches |= state.iter().any(|segment| segment.name == "hash-join-matches#log");
            // With little memory, the restore continues the log.
            let memory = if step == 5 { usize::MAX } else { 32 << 10 };
            job.restart(&state, 1 + random.below(3) as usize, memory);
        }
    }

    job.finish();
    reference.finish();
    assert!(job.output_rows() == reference.output_rows(), "{}, seed {seed}", case.name);
    assert!(has_restored_matches, "{}, seed {seed}", case.name);
}

#[test]
fn deltas_restore_the_match_flags_of_a_hash_join() {
    for case in flagging_hash_joins() {
        for seed in streamkeeper_test_rounds::seeds(1, 20) {
            run_with_rare_matches(&case, seed);
        }
    }
}

#[test]
fn join_deltas_are_restored_after_the_join_keys_change() {
    let retention = Retention { span_ms: 1_000, ttl: Duration::ZERO };
    let rekeyed = rekeyable_joins(&[KEY, FIRST_ALWAYS_NEVER[1]]);
    for (old, new) in rekeyable_joins(&[KEY]).iter().zip(&rekeyed) {
        let mut input = Generator::new(old, retention, 2, 0);
        let mut original = Job::new(old, retention, false);
        let mut state = Vec::new();
        for rows in [[1_000, 200], [20, 5], [20, 5]] {
            original.step(&input.batches(rows, 0), input.now);
            state = original.checkpoint(true);
        }
        assert!(has_runs(&state));
        original.output();

        let mut restored = Job::new(new, retention, false);
        restored.restart(&state, 2, usize::MAX);
        let batches = input.batches([3, 6], 0);
        let [actual, expected] = [restored, original].map(|mut job| {
            job.step(&batches, input.now);
            job.finish();
            job.output_rows()
        });
        assert!(actual.len() > 100 && actual == expected, "{}", old.name);
    }
}

#[test]
fn full_snapshots_have_only_frames_that_earlier_releases_can_read() {
    for_each_case(|_, case| {
        let retention = Retention { span_ms: 400, ttl: Duration::ZERO };
        let mut input = Generator::new(case, retention, 2, 0);
        let mut job = Job::new(case, retention, true);
        let mut state = Vec::new();
        for rows in [400, 3, 3] {
            job.step(&input.batches([rows, 1], 0), input.now);
            state = job.checkpoint(true);
        }

        assert!(!has_runs(&state), "{}", case.name);
        for (_, frame) in state.iter().filter(|it| it.name == "window-aggs").flat_map(|it| &it.frames) {
            let rows = RecordBatch::decode(frame).unwrap();
            let pane_kinds = rows.column_by_name("$kind").map(|kinds| kinds.as_primitive::<Int64Type>());
            assert!(pane_kinds.into_iter().flatten().all(|kind| kind <= Some(2)), "{}", case.name);
        }
    });
}

#[test]
fn runs_retain_nothing_of_ended_windows() {
    let names =
        ["SESSION", "SESSION table function", "window with allowed lateness", "interval join", "CUMULATE"];
    let retention = Retention { span_ms: 400, ttl: Duration::ZERO };
    for case in cases().iter().filter(|case| names.contains(&case.name.as_str())) {
        let mut input = Generator::new(case, retention, 2, 0);
        let mut job = Job::new(case, retention, false);
        for memory in [1, 1, usize::MAX, 1] {
            for rows in [300, 20] {
                job.step(&input.batches([rows, 1], 0), input.now);
                assert!(has_runs(&job.checkpoint(true)), "{}", case.name);
            }
            let state = job.checkpoint(true);
            job.restart(&state, 2, memory);
        }

        job.finish();
        assert_eq!(live_entries(&job.checkpoint(true), 0).len(), 0, "{}", case.name);
    }
}
