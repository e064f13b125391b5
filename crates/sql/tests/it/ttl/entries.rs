//! The rows and values of busy keys expire individually. Each operator is compared with a model, through
//! retractions, spilling, wide keys, incremental checkpoints, restarts and rescales.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::api::operator::Operator;
use streamkeeper_dataflow::base::time::{Clock, ManualClock};
use streamkeeper_dataflow::snapshot::state::StateSegment;
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction as F;
use streamkeeper_sql_expr::spec::{
    Bound, Frame, GroupAggregateSpec, JoinKind, JoinSpec, RegularJoinSpec, SortKey,
};
use streamkeeper_sql_operators::conflict::ConflictResolver;
use streamkeeper_sql_operators::group_aggregate::GroupAggregate;
use streamkeeper_sql_operators::harness::batch;
use streamkeeper_sql_operators::join::RegularJoin;
use streamkeeper_sql_operators::over::OverSpec;
use streamkeeper_sql_operators::over::sorted::SortedOver;
use streamkeeper_sql_operators::rank::{Rank, RankSpec};
use streamkeeper_sql_parser::parser::OnConflict;
use streamkeeper_types::schema::Field;

use super::model::{Job, cutoff};
use super::{TTL, TTL_MS, open_at};
use crate::join_support::{Random, bigint, lines};
use crate::{rank, window};

const STEPS: i64 = 90;
/// The memory limits to test. With a limit of one byte, state is spilled whenever possible, and a key with
/// two entries counts as wide, so its entries are spilled individually.
const MEMORY_LIMITS: [usize; 3] = [usize::MAX, 1, 16 << 10];

/// `count` BIGINT columns: a key and a value, followed by result columns.
fn columns(count: usize) -> Vec<Field> {
    (0..count).map(|at| bigint(&format!("c{at}"))).collect()
}

pub(super) fn changes(rows: &[&str]) -> RecordBatch {
    batch(&columns(2), true, rows).unwrap()
}

pub(super) fn join(kind: JoinKind, changelog: bool, ttl: Duration) -> RegularJoin {
    let output = columns(if kind == JoinKind::Semi { 2 } else { 4 });
    let join = JoinSpec { left: columns(2), right: columns(2), output, ..super::join(kind) };
    let spec = RegularJoinSpec {
        join,
        left_changelog: changelog,
        right_changelog: changelog,
        output_changelog: true,
    };
    RegularJoin::new(spec).with_ttl([ttl; 2])
}

pub(super) fn top_3(changelog: bool, output_rank: bool, ttl: Duration) -> Rank {
    let output = columns(2 + usize::from(output_rank));
    Rank::new(RankSpec { input: columns(2), output, ..rank::top_n_spec(1, 3, changelog, false, output_rank) })
        .with_ttl(ttl)
}

/// An aggregation of `functions`. All except MAX are DISTINCT.
pub(super) fn aggregate(functions: &[F], changelog: bool, ttl: Duration) -> GroupAggregate {
    let call = |function: &F| {
        let mut call = window::call(&columns(2), *function, &[1], *function != F::Max);
        call.origin = call.name.clone();
        call
    };
    let spec = GroupAggregateSpec {
        input: columns(2),
        keys: vec![0],
        aggregates: functions.iter().map(call).collect(),
        input_changelog: changelog,
        emit_update_before: true,
        output: columns(1 + functions.len()),
        output_changelog: true,
    };
    GroupAggregate::new(spec).with_ttl(ttl)
}

pub(super) fn lag(ttl: Duration) -> SortedOver {
    let spec = OverSpec {
        input: columns(2),
        partition: vec![0],
        order: None,
        frame: Frame { rows: true, start: Bound::Unbounded, end: Bound::Offset(0) },
        aggregates: vec![window::call(&columns(2), F::Lag, &[1], false)],
        output: columns(3),
    };
    SortedOver::new(&spec, SortKey { column: 1, descending: false, nulls_first: true }, true).with_ttl(ttl)
}

pub(super) fn materializer(ttl: Duration) -> ConflictResolver {
    ConflictResolver::new(&columns(2), &[0], OnConflict::Deduplicate).with_ttl(ttl)
}

#[derive(Clone, Copy)]
struct Change {
    input: usize,
    key: u64,
    value: i64,
    /// 1 for an insert, -1 for a retraction.
    sign: i64,
    now: i64,
}

#[derive(Clone, Copy)]
struct Entry {
    value: i64,
    written_at: i64,
    /// The number of matches of a row, or of occurrences of a value.
    count: i64,
}

/// The model of one input's state for one key.
#[derive(Default, Clone)]
struct State {
    entries: Vec<Entry>,
    renewed_at: i64,
    /// The accumulators of an aggregation.
    rows: i64,
    distinct_count: i64,
    distinct_sum: i64,
}

impl State {
    fn expire(&mut self, now: i64) {
        self.entries.retain(|entry| entry.written_at >= cutoff(now, TTL_MS));
    }

    /// Expires old entries, except for the entry with `value`.
    fn expire_except(&mut self, value: Option<i64>, now: i64) {
        if let Some(entry) = self.entries.iter_mut().find(|entry| Some(entry.value) == value) {
            entry.written_at = entry.written_at.max(cutoff(now, TTL_MS));
        }
        self.expire(now);
    }

    /// Inserts a row, or retracts the oldest equal one.
    fn apply(&mut self, change: Change, count: i64) {
        self.renewed_at = change.now;
        if change.sign > 0 {
            self.entries.push(Entry { value: change.value, written_at: change.now, count });
        } else if let Some(at) = self.entries.iter().position(|entry| entry.value == change.value) {
            self.entries.remove(at);
        }
    }

    /// Adds an occurrence of a value to a group, or retracts one.
    fn accumulate(&mut self, change: Change) {
        let before =
            self.entries.iter().find(|entry| entry.value == change.value).map_or(0, |entry| entry.count);
        let count = before + change.sign;
        self.entries.retain(|entry| entry.value != change.value);
        self.entries.push(Entry { value: change.value, written_at: change.now, count });

        let step = i64::from(count > 0) - i64::from(before > 0);
        self.distinct_count += step;
        self.distinct_sum += step * change.value;
        self.renewed_at = change.now;
        self.rows += change.sign;
        if self.rows <= 0 {
            *self = Self::default();
        }
    }

    fn values_descending(&self) -> Vec<i64> {
        let mut values: Vec<i64> = self.entries.iter().map(|entry| entry.value).collect();
        values.sort_unstable_by(|a, b| b.cmp(a));
        values
    }
}

/// The sign of each output row, and its columns after the key.
type Emitted = Vec<(i64, String)>;

fn format_nullable(value: Option<i64>) -> String {
    value.map_or("null".to_owned(), |value| value.to_string())
}

/// Checks that the net changes of each batch match the model. `has_duplicates` has an element for each input.
fn check<O: Operator<RecordBatch, RecordBatch> + 'static>(
    changelog: bool,
    has_duplicates: &[bool],
    make: impl Fn(Duration) -> O,
    model: impl Fn(&mut [State; 2], Change) -> Emitted,
) {
    let mut expired = 0;
    for seed in streamkeeper_test_rounds::seeds(2, 30) {
        let limit = MEMORY_LIMITS[seed as usize % MEMORY_LIMITS.len()];
        let random = &mut Random(seed);
        let clock = Arc::new(ManualClock::new(1_000_000));
        let memory = StateMemory::new(limit, std::env::temp_dir()).into();
        let mut job = Job { make: &make, clock: clock.clone(), memory, tasks: Vec::new() };
        job.restart(&[], 1, false);

        let mut keys = BTreeMap::<u64, [State; 2]>::new();
        let mut tables = BTreeMap::<(usize, u64), Vec<i64>>::new();
        for step in 1..=STEPS {
            let now = clock.now_ms() + 125 * random.below(4) as i64;
            clock.set(now);
            if random.below(2) == 0 {
                job.fire_timers();
            }

            let input = random.below(has_duplicates.len() as u64) as usize;
            let mut rows = Vec::new();
            let mut difference = BTreeMap::<String, i64>::new();
            // Keys 0 and 1 are busy. The others are often spilled, or expire as a whole.
            for key in [random.below(2), 2 + random.below(3), 5 + random.below(8)] {
                let table = tables.entry((input, key)).or_default();
                let (kind, sign, value) = if changelog && !table.is_empty() && random.below(3) == 0 {
                    let age = random.below(table.len().min(8) as u64) as usize;
                    ("-D|", -1, table.remove(table.len() - 1 - age))
                } else {
                    let value =
                        random.below(12) as i64 * 1_000 + if has_duplicates[input] { 0 } else { step };
                    table.push(value);
                    (if changelog { "+I|" } else { "" }, 1, value)
                };
                rows.push(format!("{kind}{key}|{value}"));

                let states = keys.entry(key).or_default();
                for state in states.iter_mut().filter(|state| state.renewed_at + TTL_MS <= now) {
                    *state = State::default();
                }
                expired +=
                    states[0].entries.iter().filter(|entry| entry.written_at < cutoff(now, TTL_MS)).count();
                for (sign, row) in model(states, Change { input, key, value, sign, now }) {
                    *difference.entry(format!("[{key}, {row}]")).or_default() += sign;
                }
            }

            for row in job.process(input, batch(&columns(2), changelog, &lines(&rows)).unwrap(), step) {
                *difference.entry(row[2..].to_lowercase()).or_default() -=
                    if row.starts_with('+') { 1 } else { -1 };
            }
            difference.retain(|_, count| *count != 0);
            assert!(difference.is_empty(), "seed {seed}, step {step}, {rows:?}: missing {difference:?}");
            if step % 3 == 0 {
                job.maybe_checkpoint_or_restart(random);
            }
        }
    }
    assert!(expired > 0, "no entry expired before its key");
}

fn join_model(kind: JoinKind, states: &mut [State; 2], change: Change) -> Emitted {
    states.iter_mut().for_each(|state| state.expire(change.now));
    let [left, right] = states;
    let pair = |left: i64, right: i64| (change.sign, format!("{left}, {}, {right}", change.key));
    let padded = |left: i64| format!("{left}, null, null");

    if change.input == 0 {
        left.apply(change, right.entries.len() as i64);
        return match (kind, right.entries.is_empty()) {
            (JoinKind::Left, true) => vec![(change.sign, padded(change.value))],
            (JoinKind::Semi, false) => vec![(change.sign, change.value.to_string())],
            _ => right.entries.iter().map(|entry| pair(change.value, entry.value)).collect(),
        };
    }

    right.apply(change, 0);
    let mut emitted = Vec::new();
    for entry in &mut left.entries {
        // If the match count is zero, the retracted row has expired and never joined this row. An inner join
        // has no match counts.
        if kind != JoinKind::Inner && change.sign < 0 && entry.count == 0 {
            continue;
        }
        let is_only_match = entry.count == i64::from(change.sign < 0);
        entry.count += change.sign;
        match kind {
            JoinKind::Semi if is_only_match => emitted.push((change.sign, entry.value.to_string())),
            JoinKind::Left if is_only_match => emitted.push((-change.sign, padded(entry.value))),
            _ => {}
        }
        if kind != JoinKind::Semi {
            emitted.push(pair(entry.value, change.value));
        }
    }
    emitted
}

#[test]
fn join_rows_expire_individually() {
    for kind in [JoinKind::Inner, JoinKind::Left, JoinKind::Semi] {
        for changelog in [false, true] {
            let has_duplicates = [kind == JoinKind::Inner, true];
            check(
                changelog,
                &has_duplicates,
                |ttl| join(kind, changelog, ttl),
                |states, change| join_model(kind, states, change),
            );
        }
    }
}

#[test]
fn top_n_rows_expire_without_retractions_and_lower_ranks_move_up() {
    for (changelog, output_rank) in [(false, false), (false, true), (true, false), (true, true)] {
        let row = |(rank, value): (i32, i64)| {
            if output_rank { format!("{value}, {rank}") } else { value.to_string() }
        };
        let model = |[state, _]: &mut [State; 2], change: Change| {
            let before = state.values_descending();
            state.expire(change.now);
            let live = state.values_descending();
            if changelog || live.get(2).is_none_or(|last| change.value > *last) {
                state.apply(change, 0);
            }
            let after = state.values_descending();
            state.entries.retain(|entry| changelog || after.get(3) != Some(&entry.value));

            let retracted = (1..=3).zip(before).filter(|(_, value)| live.contains(value));
            retracted.map(|old| (-1, row(old))).chain((1..=3).zip(after).map(|new| (1, row(new)))).collect()
        };
        check(changelog, &[false], |ttl| top_3(changelog, output_rank, ttl), model);
    }
}

/// Applies a change to a group, and returns the update of its `result`.
fn update_group(state: &mut State, change: Change, result: impl Fn(&State) -> String) -> Emitted {
    let before = (state.rows > 0).then(|| (-1, result(state)));
    state.accumulate(change);
    before.into_iter().chain((state.rows > 0).then(|| (1, result(state)))).collect()
}

#[test]
fn distinct_values_expire_without_changing_the_result() {
    for (changelog, mini_batch) in [(false, false), (true, false), (true, true)] {
        let make =
            |ttl| aggregate(&[F::Count, F::Sum0, F::Count], changelog, ttl).with_mini_batch(mini_batch);
        check(changelog, &[true], make, |[state, _], change| {
            state.expire(change.now);
            update_group(state, change, |state| {
                format!("{0}, {1}, {0}", state.distinct_count, state.distinct_sum)
            })
        });
    }
}

#[test]
fn max_state_expires_all_values_except_the_current_maximum() {
    let max =
        |state: &State| state.entries.iter().filter(|entry| entry.count > 0).map(|entry| entry.value).max();
    for has_duplicates in [false, true] {
        check(
            true,
            &[has_duplicates],
            |ttl| aggregate(&[F::Max], true, ttl),
            |[state, _], change| {
                state.expire_except(max(state), change.now);
                update_group(state, change, |state| format_nullable(max(state)))
            },
        );
    }
}

#[test]
fn rows_stored_for_lag_expire_individually() {
    let results = |state: &State, sign: i64| -> Emitted {
        let values = state.values_descending();
        let row =
            |(at, value)| (sign, format!("{value}, {}", format_nullable(values.get(at + 1_usize).copied())));
        values.iter().enumerate().map(row).collect()
    };
    check(true, &[false], lag, |[state, _], change| {
        state.expire(change.now);
        let before = results(state, -1);
        state.apply(change, 0);
        [before, results(state, 1)].concat()
    });
}

#[test]
fn materializer_expires_all_rows_except_the_last_emitted_row() {
    let last = |state: &State| state.entries.last().map(|entry| entry.value);
    check(true, &[false], materializer, |[state, _], change| {
        let before = last(state);
        state.expire_except(before, change.now);
        state.apply(change, 0);
        match last(state) {
            after if after == before => Vec::new(),
            Some(value) => vec![(1, value.to_string())],
            None => vec![(-1, change.value.to_string())],
        }
    });
}

/// Restores an operator at `now`, processes rows, replaces the state, and returns the output.
fn resume(
    state: &mut Vec<StateSegment>,
    now: i64,
    operator: impl Operator<RecordBatch, RecordBatch> + 'static,
    input: usize,
    rows: &[&str],
) -> Vec<String> {
    let mut task = open_at(now, operator, state);
    task.push(input, changes(rows)).unwrap();
    *state = task.checkpoint(true).unwrap();
    task.take()
}

#[test]
fn duplicates_in_a_top_n_do_not_expire_while_they_are_updated() {
    let state = &mut Vec::new();
    resume(state, 0, top_3(true, false, TTL), 0, &["+I|1|7"; 4]);
    for second in 1..12 {
        let emitted = resume(state, second * 1_000, top_3(true, false, TTL), 0, &["-U|1|7", "+U|1|7"]);
        assert!(emitted.is_empty(), "second {second}: {emitted:?}");
    }
}

/// Without a TTL, state has the layout of earlier releases.
#[test]
fn join_rows_survive_setting_and_removing_the_ttl() {
    let state = &mut Vec::new();
    let mut run = |now, ttl, input, row| resume(state, now, join(JoinKind::Semi, true, ttl), input, &[row]);
    run(0, Duration::ZERO, 0, "+I|1|1");
    run(90_000, TTL, 0, "+I|1|2");
    run(94_000, TTL, 0, "+I|1|3");
    assert_eq!(run(94_999, TTL, 1, "+I|1|0").len(), 3);
    assert_eq!(run(96_000, TTL, 1, "-D|1|0"), ["-D[1, 3]"]);
    assert_eq!(run(200_000, Duration::ZERO, 1, "+I|1|0"), ["+I[1, 3]"]);
    assert_eq!(run(300_000, Duration::ZERO, 1, "-D|1|0"), ["-D[1, 3]"]);
}

#[test]
fn aggregates_survive_changes_of_the_ttl_and_of_the_functions() {
    let state = &mut Vec::new();
    let mut run = |now, ttl, functions: &[F], row| {
        resume(state, now, aggregate(functions, true, ttl), 0, &[row]).pop().unwrap()
    };
    run(0, Duration::ZERO, &[F::Count, F::Max], "+I|1|9");
    assert_eq!(run(90_000, TTL, &[F::Count, F::Max], "+I|1|2"), "+U[1, 2, 9]");
    assert_eq!(run(91_000, Duration::ZERO, &[F::Max, F::Count], "+I|1|3"), "+U[1, 9, 3]");
    assert_eq!(run(92_000, TTL, &[F::Count, F::Max], "+I|1|3"), "+U[1, 3, 9]");
    assert_eq!(run(96_000, TTL, &[F::Sum, F::Max, F::Count], "+I|1|3"), "+U[1, 3, 9, 3]");
    assert_eq!(run(99_000, TTL, &[F::Count, F::Sum], "+I|1|2"), "+U[1, 4, 5]");
}
