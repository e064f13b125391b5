//! Rows that wait for the watermark are spilled: a backlog stays within the memory budget, and every watermark
//! emits the same rows as with unlimited memory, including late rows and under a state TTL.

use std::sync::Arc;
use std::time::Duration;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::api::operator::Operator;
use streamkeeper_dataflow::base::time::{MAX_WATERMARK, ManualClock};
use streamkeeper_dataflow::snapshot::state::StateSegment;
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_sql_expr::spec::{Bound, Frame, JoinKind, JoinSpec, TemporalJoinSpec};
use streamkeeper_sql_operators::first_rows::FirstRows;
use streamkeeper_sql_operators::harness::{Harness, batch};
use streamkeeper_sql_operators::join::TemporalJoin;
use streamkeeper_sql_operators::match_recognize::MatchRecognize;
use streamkeeper_sql_operators::over::timed::TimedOver;
use streamkeeper_test_rounds::sample;
use streamkeeper_types::schema::Field;

use crate::join_support::{Random, at, lines, sorted};
use crate::{match_recognize, over};

const MEMORY_BUDGET: usize = 256 << 10;
const TTL_MS: i64 = 5_000;
const TTL: Duration = Duration::from_millis(TTL_MS as u64);
const KEY_COUNT: u64 = 2_500;
const BACKLOG_BATCHES: u64 = 120;
const BATCH_ROWS: u64 = 50;
/// The exclusive upper bound of the backlog's event times.
const SPAN_MS: u64 = 60_000;

struct Input {
    columns: Vec<Field>,
    inputs: u64,
    /// Generates the values of the columns after the key and the time.
    values: fn(&mut Random) -> String,
}

impl Input {
    fn push(&self, task: &mut Harness, random: &mut Random) {
        let row = |_| {
            let key = random.below(KEY_COUNT);
            let time = at(random.below(SPAN_MS) as i64);
            format!("{key:0>400}|{time}|{}", (self.values)(random))
        };
        let rows: Vec<String> = (0..BATCH_ROWS).map(row).collect();
        let rows = batch(&self.columns, false, &lines(&rows)).unwrap();
        task.push(random.below(self.inputs) as usize, rows).unwrap();
    }
}

/// Returns the sorted output of each watermark, and the backlog's peak accounted memory.
fn run<O>(budget: usize, input: &Input, make: impl Fn() -> O) -> (Vec<Vec<String>>, usize)
where
    O: Operator<RecordBatch, RecordBatch> + 'static,
{
    let memory = Arc::new(StateMemory::new(budget, std::env::temp_dir()));
    let clock = Arc::new(ManualClock::new(0));
    let open = |state: &[StateSegment]| {
        Harness::restore_with_clock(clock.clone(), memory.clone(), make(), state, 0, 1).unwrap()
    };

    let mut task = open(&[]);
    let mut random = Random(7);
    let mut peak = 0;
    for round in 1..=BACKLOG_BATCHES {
        input.push(&mut task, &mut random);
        peak = peak.max(memory.used());
        if round % 20 == 0 {
            let state = task.checkpoint(true).unwrap();
            if round == BACKLOG_BATCHES / 2 {
                drop(task);
                task = open(&state);
            }
        }
    }

    // The TTL passes while the watermark stands still. Pending rows must outlive it.
    clock.set(3 * TTL_MS);
    while task.next_processing_time().is_some_and(|due| due <= 3 * TTL_MS) {
        task.processing_time(3 * TTL_MS).unwrap();
    }

    let mut output = Vec::new();
    for watermark in (0..SPAN_MS as i64).step_by(9_000).chain([MAX_WATERMARK]) {
        // As the watermark advances, a growing share of these rows is late.
        input.push(&mut task, &mut random);
        task.watermark(watermark).unwrap();
        output.push(sorted(task.take()));
    }

    (output, peak)
}

fn assert_spills<O: Operator<RecordBatch, RecordBatch> + 'static>(input: &Input, make: impl Fn() -> O) {
    let [(expected, unlimited), (spilled, limited)] =
        [usize::MAX, MEMORY_BUDGET].map(|budget| run(budget, input, &make));
    assert!(expected.iter().map(Vec::len).sum::<usize>() > 50, "the test case emits too few rows");
    assert!(spilled == expected, "spilling has changed the output");
    assert!(
        unlimited > 8 * MEMORY_BUDGET && limited < 2 * MEMORY_BUDGET,
        "{limited} bytes with a memory limit, {unlimited} without"
    );
}

fn numeric_input(inputs: u64) -> Input {
    Input {
        columns: over::columns(),
        inputs,
        values: |random| format!("{}|{}", random.below(9), random.below(999)),
    }
}

#[test]
fn first_row_deduplication_spills_pending_rows() {
    assert_spills(&numeric_input(1), || FirstRows::new(over::columns(), vec![0], 1).with_ttl(TTL));
}

#[test]
fn event_time_over_spills_pending_rows() {
    for (rows, start) in
        sample([(false, Bound::Unbounded), (true, Bound::Offset(-2)), (false, Bound::Offset(-15_000))], 3)
    {
        let spec = over::spec(Some(1), Frame { rows, start, end: Bound::Offset(0) });
        assert_spills(&numeric_input(1), || TimedOver::new(spec.clone()).with_ttl(TTL));
    }
}

#[test]
fn temporal_join_spills_pending_rows() {
    let join = JoinSpec {
        kind: JoinKind::Left,
        left: over::columns(),
        right: over::columns(),
        left_keys: vec![0],
        right_keys: vec![0],
        condition: None,
        output: [over::columns(), over::columns()].concat(),
    };
    let spec = TemporalJoinSpec {
        join,
        left_changelog: false,
        right_changelog: false,
        left_time: 1,
        right_time: 1,
        last_rows: false,
    };
    for ttl in sample([TTL, Duration::ZERO], 2) {
        assert_spills(&numeric_input(2), || TemporalJoin::new(spec.clone()).with_ttl(ttl));
    }
}

#[test]
fn match_recognize_spills_pending_rows() {
    let values = |random: &mut Random| [(); 3].map(|()| (random.below(9) > 0).to_string()).join("|");
    let input = Input { columns: match_recognize::columns(), inputs: 1, values };
    assert_spills(&input, || MatchRecognize::new(match_recognize::spec()));
}
