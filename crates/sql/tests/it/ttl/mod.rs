//! State TTL: `table.exec.state.ttl` and the `STATE_TTL` hint.

mod entries;
mod hints;
mod model;
mod planner;
mod unmatched;

use std::sync::Arc;
use std::time::Duration;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::api::operator::Operator;
use streamkeeper_dataflow::base::time::ManualClock;
use streamkeeper_dataflow::snapshot::state::StateSegment;
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;
use streamkeeper_sql_expr::spec::{Bound, Frame, GroupAggregateSpec, JoinKind, JoinSpec, TemporalJoinSpec};
use streamkeeper_sql_operators::conflict::ConflictResolver;
use streamkeeper_sql_operators::first_rows::FirstRows;
use streamkeeper_sql_operators::group_aggregate::GroupAggregate;
use streamkeeper_sql_operators::harness::{Harness, batch};
use streamkeeper_sql_operators::join::TemporalJoin;
use streamkeeper_sql_operators::over::timed::TimedOver;
use streamkeeper_sql_parser::parser::OnConflict;

use crate::join_support::{at, bigint, string};
use crate::over::{self, columns};
use crate::window;

const TTL_MS: i64 = 5_000;
const TTL: Duration = Duration::from_millis(TTL_MS as u64);

/// Counts the rows of each key.
fn count_aggregate(ttl: Duration) -> GroupAggregate {
    let spec = GroupAggregateSpec {
        keys: vec![0],
        aggregates: vec![window::call(&columns(), AggregateFunction::Count, &[], false)],
        input_changelog: false,
        emit_update_before: false,
        output: vec![string("k"), bigint("n")],
        output_changelog: true,
        input: columns(),
    };
    GroupAggregate::new(spec).with_ttl(ttl)
}

fn join(kind: JoinKind) -> JoinSpec {
    JoinSpec {
        kind,
        left: columns(),
        right: columns(),
        left_keys: vec![0],
        right_keys: vec![0],
        condition: None,
        output: [columns(), columns()].concat(),
    }
}

fn temporal_join(ttl: Duration) -> TemporalJoin {
    let spec = TemporalJoinSpec {
        join: join(JoinKind::Left),
        left_changelog: false,
        right_changelog: false,
        left_time: 1,
        right_time: 1,
        last_rows: false,
    };
    TemporalJoin::new(spec).with_ttl(ttl)
}

/// An OVER aggregation ordered by event time if `by_event_time` is set, and by processing time otherwise.
fn timed_over(by_event_time: bool, rows: bool, start: Bound, ttl: Duration) -> TimedOver {
    let frame = Frame { rows, start, end: Bound::Offset(0) };
    TimedOver::new(over::spec(by_event_time.then_some(1), frame)).with_ttl(ttl)
}

/// Restores `state` into a single subtask whose clock is at `now`.
fn open_at(
    now: i64,
    operator: impl Operator<RecordBatch, RecordBatch> + 'static,
    state: &[StateSegment],
) -> Harness {
    let clock = Arc::new(ManualClock::new(now));
    Harness::restore_with_clock(clock, StateMemory::of_process(), operator, state, 0, 1).unwrap()
}

/// A row of the key `a` with an event time.
fn row(time: i64) -> RecordBatch {
    batch(&columns(), false, &[&format!("a|{}|1|{time}", at(time))]).unwrap()
}

#[test]
fn restore_applies_the_current_ttl_to_stored_access_times() {
    let count_at = |now, ttl, state: &[StateSegment]| {
        let mut counts = open_at(now, count_aggregate(ttl), state);
        counts.push(0, row(0)).unwrap();
        (counts.take().concat(), counts.snapshot().unwrap())
    };
    let (_, state) = count_at(1_000, TTL, &[]);
    assert_eq!(count_at(5_999, TTL, &state).0, "+U[a, 2]");
    assert_eq!(count_at(6_000, TTL, &state).0, "+I[a, 1]");
    assert_eq!(count_at(6_000, 2 * TTL, &state).0, "+U[a, 2]");
    assert_eq!(count_at(3_500, TTL / 2, &state).0, "+I[a, 1]");
    assert_eq!(count_at(99_000, Duration::ZERO, &state).0, "+U[a, 2]");
}

#[test]
fn state_without_access_times_counts_as_written_at_its_first_restore() {
    // Older releases stored no access times, even with a TTL.
    let mut old = open_at(0, count_aggregate(Duration::ZERO), &[]);
    old.push(0, row(0)).unwrap();
    let upgraded =
        open_at(90_000, count_aggregate(TTL), &old.checkpoint(true).unwrap()).checkpoint(true).unwrap();
    for (now, expected) in [(94_999, "+U[a, 2]"), (95_000, "+I[a, 1]")] {
        let mut counts = open_at(now, count_aggregate(TTL), &upgraded);
        counts.push(0, row(0)).unwrap();
        assert_eq!(counts.take(), [expected]);
    }
}

#[test]
fn corrupt_access_times_are_rejected() {
    let mut counted = open_at(0, count_aggregate(TTL), &[]);
    counted.push(0, row(0)).unwrap();
    let mut state = counted.snapshot().unwrap();
    let times = state.iter_mut().find(|segment| segment.name.ends_with("access-times")).unwrap();
    times.frames[0].1.truncate(9);
    let error = Harness::restore(count_aggregate(TTL), &state, 0, 1).err().unwrap().to_string();
    assert!(error.contains("access-times`: it is corrupt"), "{error}");
}

/// Checks that a TTL does not change an operator's output while its watermark stalls. The watermark passes
/// the first row at once, and the other rows only after many TTLs.
fn check_stalled_watermark<O>(make: impl Fn(Duration) -> O, rows: [(usize, i64); 2])
where
    O: Operator<RecordBatch, RecordBatch> + 'static,
{
    let run = |ttl| {
        let mut operator = open_at(0, make(ttl), &[]);
        rows.iter().for_each(|(input, time)| operator.push(*input, row(*time)).unwrap());
        operator.watermark(10).unwrap();
        operator.take();
        operator.processing_time(10 * TTL_MS).unwrap();
        let mut operator = open_at(20 * TTL_MS, make(ttl), &operator.checkpoint(true).unwrap());
        operator.processing_time(20 * TTL_MS).unwrap();
        operator.watermark(100).unwrap();
        operator.take()
    };
    let expected = run(Duration::ZERO);
    assert_eq!((expected.len(), run(TTL)), (1, expected));
}

#[test]
fn rows_that_wait_for_the_watermark_do_not_expire() {
    check_stalled_watermark(|ttl| FirstRows::new(columns(), vec![0], 1).with_ttl(ttl), [(0, 60), (0, 50)]);
    check_stalled_watermark(|ttl| timed_over(true, true, Bound::Unbounded, ttl), [(0, 5), (0, 50)]);
    check_stalled_watermark(|ttl| timed_over(true, true, Bound::Offset(-2), ttl), [(0, 5), (0, 50)]);
    check_stalled_watermark(temporal_join, [(1, 5), (0, 50)]);
}

#[test]
fn primary_key_conflict_is_still_reported_after_the_ttl_has_passed() {
    let mut conflicts =
        open_at(0, ConflictResolver::new(&columns(), &[0], OnConflict::Error).with_ttl(TTL), &[]);
    conflicts.push(0, row(1)).unwrap();
    conflicts.push(0, row(2)).unwrap();
    conflicts.processing_time(10 * TTL_MS).unwrap();
    let error = conflicts.watermark(5).unwrap_err().to_string();
    assert!(error.contains("Primary key constraint violation"), "{error}");
}

#[test]
fn ttl_does_not_apply_to_an_over_frame_bounded_by_a_time_interval() {
    let mut over = open_at(0, timed_over(true, false, Bound::Offset(-1_000), TTL), &[]);
    for time in [1, 2] {
        over.push(0, row(time)).unwrap();
        over.watermark(time).unwrap();
        over.processing_time(10 * TTL_MS * time).unwrap();
    }
    let rows = over.take();
    assert!(rows[1].ends_with(", 2]"), "{rows:?}");
}
