//! Compares every operator that has a TTL with a model, through expiry sweeps, spilling, checkpoints,
//! restarts and rescales.
//!
//! The model logs the rows of each key and drops them from the log when their TTL has passed. For a new row,
//! the operator must emit what an operator without a TTL emits after replaying that log.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::api::operator::Operator;
use streamkeeper_dataflow::base::time::{Clock, ManualClock};
use streamkeeper_dataflow::data::batch::Batch;
use streamkeeper_dataflow::data::key_group::{DEFAULT_MAX_PARALLELISM, KeySelector, key_group, subtask_of};
use streamkeeper_dataflow::snapshot::state::StateSegment;
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_sql_expr::spec::{Bound, Frame, JoinKind, RegularJoinSpec, SortKey};
use streamkeeper_sql_operators::conflict::ConflictResolver;
use streamkeeper_sql_operators::first_rows::FirstRows;
use streamkeeper_sql_operators::harness::{Harness, batch};
use streamkeeper_sql_operators::join::RegularJoin;
use streamkeeper_sql_operators::keys::HashKeys;
use streamkeeper_sql_operators::normalize::Normalize;
use streamkeeper_sql_operators::over::sorted::SortedOver;
use streamkeeper_sql_operators::rank::{Rank, RankSpec};
use streamkeeper_sql_parser::parser::OnConflict;

use super::{TTL, TTL_MS, count_aggregate, join, temporal_join, timed_over};
use crate::join_support::{Random, at, lines, sorted};
use crate::over::{self, columns};
use crate::rank;
use crate::run_support::{has_runs, live_entries};

const SEEDS: u64 = 2;
const STEPS: i64 = 90;
const KEYS: u64 = 40;

/// The expiry cutoff: entries that were written before this time have expired. The cutoff advances in eighths
/// of the TTL.
pub(super) fn cutoff(now: i64, ttl_ms: i64) -> i64 {
    let exact = now - ttl_ms;
    exact - exact % (ttl_ms / 8)
}

/// Which input rows renew the TTL, and of which state.
#[derive(Clone, Copy, PartialEq)]
enum Renewal {
    /// Every row renews all state of its key.
    EveryRow,
    /// Only an emitted row renews the state of its key.
    EmittedRows,
    /// Every row renews the TTL of its own input's state for the key, and each stored row also expires
    /// individually. The second input has twice the TTL of the first.
    ByInput,
}

#[derive(Clone, Copy)]
struct Case {
    inputs: u64,
    changelog: bool,
    renewal: Renewal,
}

const APPEND_ONLY_CASE: Case = Case { inputs: 1, changelog: false, renewal: Renewal::EveryRow };

/// The unexpired rows of one key, and the time at which each of the key's TTLs was last renewed.
#[derive(Default)]
struct Log {
    /// Each row with its step, which is also its event time, and its input index.
    rows: Vec<(i64, usize, RecordBatch)>,
    renewed_at: [i64; 2],
    /// The processing time of each step.
    times: BTreeMap<i64, i64>,
}

impl Log {
    /// Replays the unexpired rows through an operator without a TTL, and returns its output for the new row.
    /// Also returns whether any state had expired.
    fn replay_with_row(
        &mut self,
        case: Case,
        mut operator: Harness,
        now: i64,
        row: (i64, usize, RecordBatch),
    ) -> (Vec<String>, bool) {
        let ttl_index_of = |input: usize| if case.renewal == Renewal::ByInput { input } else { 0 };

        let renewed = self.renewed_at;
        let before = self.rows.len();
        let ttl_index = ttl_index_of(row.1);
        self.rows.retain(|(_, input, _)| {
            now < renewed[ttl_index_of(*input)] + TTL_MS * (1 + ttl_index_of(*input) as i64)
        });
        if case.renewal == Renewal::ByInput {
            self.times.insert(row.0, now);
            self.rows
                .retain(|(step, input, _)| self.times[step] >= cutoff(now, TTL_MS * (1 + *input as i64)));
        }
        let has_expired = self.rows.len() < before;

        self.rows.push(row);
        let mut emitted = Vec::new();
        for (step, input, row) in &self.rows {
            operator.push(*input, row.clone()).unwrap();
            operator.watermark(*step).unwrap();
            emitted = operator.take();
        }

        if case.renewal != Renewal::EmittedRows || !emitted.is_empty() {
            self.renewed_at[ttl_index] = now;
        }
        (emitted, has_expired)
    }
}

/// The subtasks of the operator under test.
pub(super) struct Job<F> {
    pub(super) make: F,
    pub(super) clock: Arc<ManualClock>,
    pub(super) memory: Arc<StateMemory>,
    pub(super) tasks: Vec<Harness>,
}

impl<O: Operator<RecordBatch, RecordBatch> + 'static, F: Fn(Duration) -> O> Job<F> {
    /// Restarts from `state`. With `reassigns`, existing subtasks retain their key groups instead of
    /// restoring them.
    pub(super) fn restart(&mut self, state: &[StateSegment], parallelism: usize, reassigns: bool) {
        self.tasks.truncate(if reassigns { parallelism } else { 0 });
        for (subtask, task) in self.tasks.iter_mut().enumerate() {
            task.reassign(state, subtask, parallelism).unwrap();
        }
        for subtask in self.tasks.len()..parallelism {
            let clock = self.clock.clone();
            let memory = self.memory.clone();
            let operator = (self.make)(TTL);
            let task = Harness::restore_with_clock(clock, memory, operator, state, subtask, parallelism);
            self.tasks.push(task.unwrap());
        }
    }

    fn checkpoint(&mut self, completes: bool) -> Vec<StateSegment> {
        self.tasks.iter_mut().flat_map(|task| task.checkpoint(completes).unwrap()).collect()
    }

    pub(super) fn fire_timers(&mut self) {
        let now = self.clock.now_ms();
        for task in &mut self.tasks {
            if task.next_processing_time().is_some_and(|due| due <= now) {
                task.processing_time(now).unwrap();
            }
        }
    }

    /// May checkpoint, restart or rescale. Returns whether an incremental checkpoint was restored.
    pub(super) fn maybe_checkpoint_or_restart(&mut self, random: &mut Random) -> bool {
        let parallelism = 1 + random.below(2) as usize;
        match random.below(20) {
            0 => {
                let state: Vec<_> = self.tasks.iter_mut().flat_map(|task| task.snapshot().unwrap()).collect();
                self.restart(&state, parallelism, true);
            }
            1..=2 => {
                let state = self.checkpoint(true);
                self.restart(&state, parallelism, false);
                return has_runs(&state);
            }
            3..=12 => drop(self.checkpoint(random.below(4) > 0)),
            _ => {}
        }
        false
    }

    /// Processes rows and then a watermark, and returns the output.
    pub(super) fn process(&mut self, input: usize, rows: RecordBatch, watermark: i64) -> Vec<String> {
        let mut hashes = Vec::new();
        let parallelism = self.tasks.len();
        HashKeys::new(vec![0]).hash(&rows, &mut hashes).unwrap();
        let groups = hashes.iter().map(|hash| key_group(*hash, DEFAULT_MAX_PARALLELISM));
        let targets: Vec<u32> =
            groups.map(|group| subtask_of(group, parallelism, DEFAULT_MAX_PARALLELISM) as u32).collect();
        let mut emitted = Vec::new();
        for (task, rows) in self.tasks.iter_mut().zip(rows.partition(&targets, parallelism)) {
            rows.into_iter().for_each(|rows| task.push(input, rows).unwrap());
            task.watermark(watermark).unwrap();
            emitted.extend(task.take());
        }
        emitted
    }
}

fn check<O: Operator<RecordBatch, RecordBatch> + 'static>(case: Case, make: impl Fn(Duration) -> O) {
    let mut expired = 0;
    let mut incremental = 0;
    for seed in 0..SEEDS {
        let random = &mut Random(seed);
        // With a memory limit of one byte, keys are spilled whenever possible, and restores are lazy.
        let memory = StateMemory::new([usize::MAX, 1][seed as usize % 2], std::env::temp_dir()).into();
        let clock = Arc::new(ManualClock::new(1_000_000));
        let mut job = Job { make: &make, clock: clock.clone(), memory, tasks: Vec::new() };
        job.restart(&[], 1, false);
        let mut logs = BTreeMap::<u64, Log>::new();
        for step in 1..=STEPS {
            // With multiples of 100, the clock often lands exactly on an expiry time.
            let now = clock.now_ms() + 100 * random.below(7) as i64;
            clock.set(now);
            if random.below(2) == 0 {
                job.fire_timers();
            }
            let input = random.below(case.inputs) as usize;
            let first = random.below(KEYS);
            let mut rows = Vec::new();
            let mut expected = Vec::new();
            for key in (first..=first + random.below(4)).map(|key| key % KEYS) {
                let kind = if case.changelog { "+U|" } else { "" };
                let row = format!("{kind}k{key}|{}|{}|{step}", at(step), random.below(9));
                let entry = (step, input, batch(&columns(), case.changelog, &[&row]).unwrap());
                let reference = Harness::open(make(Duration::ZERO)).unwrap();
                let (emitted, has_expired) =
                    logs.entry(key).or_default().replay_with_row(case, reference, now, entry);
                expected.extend(emitted);
                expired += u32::from(has_expired);
                rows.push(row);
            }
            let emitted = job.process(input, batch(&columns(), case.changelog, &lines(&rows)).unwrap(), step);
            assert_eq!(sorted(emitted), sorted(expected), "seed {seed}, step {step}");
            incremental += u32::from(job.maybe_checkpoint_or_restart(random));
        }
        // Restarts at intervals shorter than the TTL must not keep idle keys alive.
        let mut state = job.checkpoint(true);
        for _ in 0..4 {
            clock.set(clock.now_ms() + TTL_MS / 2);
            job.restart(&state, 1, false);
            // This checkpoint completes a lazy restore.
            job.checkpoint(true);
            job.fire_timers();
            state = job.checkpoint(true);
        }
        assert_eq!(live_entries(&state, clock.now_ms()).len(), 0, "seed {seed}");
        state = job.tasks[0].snapshot().unwrap();
        state.retain(|segment| segment.name != "watermark");
        assert_eq!(state.iter().map(|segment| segment.frames.len()).sum::<usize>(), 0, "seed {seed}");
    }
    assert!(expired > 30 && incremental > 0, "{expired} expiries, {incremental} incremental restores");
}

#[test]
fn aggregation_state_expires_as_in_the_model() {
    check(APPEND_ONLY_CASE, count_aggregate);
}

#[test]
fn regular_join_state_expires_as_in_the_model() {
    let join = join(JoinKind::Inner);
    let changelog = false;
    let spec = RegularJoinSpec {
        join,
        left_changelog: changelog,
        right_changelog: changelog,
        output_changelog: changelog,
    };
    let case = Case { inputs: 2, renewal: Renewal::ByInput, ..APPEND_ONLY_CASE };
    check(case, |ttl| RegularJoin::new(spec.clone()).with_ttl([ttl, 2 * ttl]));
}

#[test]
fn temporal_join_versions_expire_as_in_the_model() {
    check(Case { inputs: 2, ..APPEND_ONLY_CASE }, temporal_join);
}

/// Partitions of several rows are modelled in [`super::entries`].
#[test]
fn top_1_and_deduplication_state_expires_as_in_the_model() {
    let by_value = vec![SortKey { column: 2, descending: true, nulls_first: false }];
    for (order, last, newest_first) in [(by_value, 1, false), (Vec::new(), 1, false), (Vec::new(), 1, true)] {
        let top = rank::top_n_spec(1, last, false, newest_first, false);
        let spec = RankSpec { input: columns(), output: columns(), order, ..top };
        check(Case { renewal: Renewal::EmittedRows, ..APPEND_ONLY_CASE }, |ttl| {
            Rank::new(spec.clone()).with_ttl(ttl)
        });
    }
}

#[test]
fn event_time_first_row_state_expires_as_in_the_model() {
    let case = Case { renewal: Renewal::EmittedRows, ..APPEND_ONLY_CASE };
    check(case, |ttl| FirstRows::new(columns(), vec![0], 1).with_ttl(ttl));
}

#[test]
fn time_ordered_over_state_expires_as_in_the_model() {
    for by_event_time in [true, false] {
        for start in [Bound::Unbounded, Bound::Offset(-2)] {
            check(APPEND_ONLY_CASE, |ttl| timed_over(by_event_time, true, start, ttl));
        }
    }
}

#[test]
fn value_ordered_over_state_expires_as_in_the_model() {
    let spec = over::spec(None, Frame { rows: false, start: Bound::Unbounded, end: Bound::Offset(0) });
    let order = SortKey { column: 2, descending: false, nulls_first: true };
    check(APPEND_ONLY_CASE, |ttl| SortedOver::new(&spec, order, false).with_ttl(ttl));
}

#[test]
fn changelog_normalize_state_expires_as_in_the_model() {
    check(Case { changelog: true, ..APPEND_ONLY_CASE }, |ttl| Normalize::new(columns(), vec![0], ttl));
}

#[test]
fn sink_materializer_state_expires_as_in_the_model() {
    for on_conflict in [OnConflict::Deduplicate, OnConflict::Nothing] {
        check(APPEND_ONLY_CASE, |ttl| ConflictResolver::new(&columns(), &[0], on_conflict).with_ttl(ttl));
    }
}
