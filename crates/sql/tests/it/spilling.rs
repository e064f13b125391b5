//! Operators that buffer whole inputs or many windows: with little memory they emit the same rows, and stay
//! within their budget.

use std::cmp::Reverse;
use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::api::operator::Operator;
use streamkeeper_dataflow::base::time::MAX_WATERMARK;
use streamkeeper_dataflow::spill::machine::MemoryLimit;
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;
use streamkeeper_sql_expr::spec::{
    Bound, Frame, SortKey, WindowAggregateSpec, WindowInput, WindowKind, WindowRankSpec,
    WindowTableFunctionSpec,
};
use streamkeeper_sql_operators::harness::{Harness, batch};
use streamkeeper_sql_operators::over::OverSpec;
use streamkeeper_sql_operators::over::whole::BatchOver;
use streamkeeper_sql_operators::sort::{Sort, SortSpec};
use streamkeeper_sql_operators::window::{LocalWindowAggregate, WindowAggregate, WindowTableFunction};
use streamkeeper_sql_operators::window_rank::WindowRank;

use crate::join_support::{Random, at, bigint, lines, sorted, string, timestamp};
use crate::window::call;

const BUDGET: usize = 256 << 10;

/// Memory budgets with which every batch spills, several batches form one spilled run, and nothing spills.
const BUDGETS: [usize; 3] = [1, BUDGET, usize::MAX];

fn state_memory(budget: usize) -> Arc<StateMemory> {
    Arc::new(StateMemory::new(budget, std::env::temp_dir()))
}

fn open(memory: &Arc<StateMemory>, operator: impl Operator<RecordBatch, RecordBatch> + 'static) -> Harness {
    Harness::restore_within(memory.clone(), operator, &[], 0, 1).unwrap()
}

/// Replaces a task by one that is restored from its checkpoint.
fn restart(
    task: &mut Harness,
    memory: &Arc<StateMemory>,
    operator: impl Operator<RecordBatch, RecordBatch> + 'static,
) {
    // A restore of runs continues their log, whose smallest write buffer alone would fill `BUDGET`.
    let state = if memory.limit() == BUDGET { task.snapshot() } else { task.checkpoint(true) }.unwrap();
    *task = Harness::restore_within(memory.clone(), operator, &state, 0, 1).unwrap();
}

fn sort_key(column: usize, descending: bool) -> SortKey {
    SortKey { column, descending, nulls_first: !descending }
}

fn padding_text(id: u64) -> String {
    format!("{id:x}").repeat(1 + id as usize % 90)
}

fn sort_spec(descending: bool) -> SortSpec {
    let input = vec![bigint("v"), string("pad")];
    let order = vec![sort_key(0, descending)];
    SortSpec { input, changelog: false, order, offset: 0, fetch: None, by_time: false }
}

#[test]
fn a_sort_is_stable_through_spills_merges_and_restores() {
    for (seed, budget) in (0..9).zip(BUDGETS.into_iter().cycle()) {
        let mut random = Random(seed);
        let memory = state_memory(budget);
        let (offset, fetch) = [(0, None), (7, Some(100)), (3000, None)][seed as usize / 3];
        let spec = SortSpec { offset, fetch, ..sort_spec(seed % 2 == 0) };
        let mut sort = open(&memory, Sort::new(spec.clone()));
        let mut rows = Vec::new();
        for round in 0..110 {
            let new = (0..random.below(200))
                .map(|_| (random.below(50).checked_sub(1), padding_text(random.below(9999))));
            let new: Vec<_> = new.collect();
            let show = |(v, pad): &(Option<u64>, String)| {
                format!("{}|{pad}", v.map_or("null".into(), |v| v.to_string()))
            };
            let text: Vec<String> = new.iter().map(show).collect();
            sort.push(0, batch(&spec.input, false, &lines(&text)).unwrap()).unwrap();
            rows.extend(new.into_iter().map(|(v, _)| v).zip(text));
            assert!(budget != BUDGET || memory.used() <= BUDGET, "seed {seed}: {} bytes", memory.used());
            if round == 70 {
                restart(&mut sort, &memory, Sort::new(spec.clone()));
            }
        }
        match spec.order[0].descending {
            true => rows.sort_by_key(|(v, _)| Reverse(*v)),
            false => rows.sort_by_key(|(v, _)| *v),
        }
        let expected = rows.iter().skip(offset as usize).take(fetch.unwrap_or(u64::MAX) as usize);
        let expected: Vec<_> = expected.map(|(_, row)| format!("+I[{}]", row.replace('|', ", "))).collect();
        sort.watermark(MAX_WATERMARK).unwrap();
        sort.finish().unwrap();
        assert!(sort.take() == expected, "seed {seed}");
        assert_eq!(memory.used(), 0, "seed {seed}");
    }
}

#[test]
fn sort_retains_rows_in_memory_while_spilling_fails() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let spec = sort_spec(false);
    let mut sort = open(&Arc::new(StateMemory::new(1, file.path().join("spill"))), Sort::new(spec.clone()));
    for row in ["2|b", "1|a"] {
        sort.push(0, batch(&spec.input, false, &[row]).unwrap()).unwrap();
    }
    sort.finish().unwrap();
    assert_eq!(sort.take(), ["+I[1, a]", "+I[2, b]"]);
}

#[test]
fn changelog_sort_emits_the_same_rows_when_spilled() {
    for (seed, budget) in (0..6).zip(BUDGETS.into_iter().cycle()) {
        let mut random = Random(seed);
        let memory = state_memory(budget);
        let mut spec = SortSpec { changelog: true, ..sort_spec(false) };
        if seed >= 3 {
            spec.order.clear();
        }
        let mut sort = open(&memory, Sort::new(spec.clone()));
        let mut live = Vec::new();
        for round in 0..60 {
            let mut changes = Vec::new();
            for _ in 0..200 {
                let (kind, v) = if !live.is_empty() && random.below(3) == 0 {
                    let v = live.swap_remove(random.below(live.len() as u64) as usize);
                    (["-U", "-D"][random.below(2) as usize], v)
                } else {
                    // Many rows are duplicates.
                    live.push(random.below(1500));
                    (["+I", "+U"][random.below(2) as usize], live[live.len() - 1])
                };
                changes.push(format!("{kind}|{v}|{}", padding_text(v)));
            }
            // Retractions may overtake their rows.
            if round % 7 == 0 {
                changes.reverse();
            }
            for changes in changes.chunks(150) {
                sort.push(0, batch(&spec.input, true, &lines(changes)).unwrap()).unwrap();
                // An unaligned checkpoint can fall between a retraction and the row that it has overtaken.
                if round == 0 || round == 14 {
                    restart(&mut sort, &memory, Sort::new(spec.clone()));
                }
            }
            assert!(budget != BUDGET || memory.used() <= BUDGET, "seed {seed}: {} bytes", memory.used());
            if round == 30 {
                // A checkpoint of spilled state can also be restored with unlimited memory.
                restart(&mut sort, &state_memory(usize::MAX), Sort::new(spec.clone()));
            }
            if round == 30 || round == 45 {
                restart(&mut sort, &memory, Sort::new(spec.clone()));
            }
        }
        live.sort_unstable();
        let expected: Vec<_> = live.iter().map(|v| format!("+I[{v}, {}]", padding_text(*v))).collect();
        sort.watermark(MAX_WATERMARK).unwrap();
        sort.finish().unwrap();
        let is_same =
            if seed < 3 { sort.take() == expected } else { sorted(sort.take()) == sorted(expected) };
        assert!(is_same, "seed {seed}");
    }
}

#[test]
fn event_time_sort_emits_spilled_rows_when_the_watermark_passes_them() {
    for budget in BUDGETS {
        let mut random = Random(1);
        let memory = state_memory(budget);
        let spec = SortSpec { input: vec![timestamp("t"), string("pad")], by_time: true, ..sort_spec(false) };
        let mut sort = open(&memory, Sort::new(spec.clone()));
        let mut waiting = Vec::new();
        for round in 0..80 {
            // Half of the rows have a much later event time, so that partly read spill runs are merged.
            let mut row = |horizon| {
                (round * 10 + 1 + 2 * random.below(horizon) as i64, padding_text(random.below(999)))
            };
            let new: Vec<_> = [20, 2000].repeat(60).into_iter().map(&mut row).collect();
            let text: Vec<_> = new.iter().map(|(ms, pad)| format!("{}|{pad}", at(*ms))).collect();
            sort.push(0, batch(&spec.input, false, &lines(&text)).unwrap()).unwrap();
            waiting.extend(new);
            waiting.sort_by_key(|(ms, _)| *ms);
            let watermark = if round == 79 { MAX_WATERMARK } else { round * 10 + 9 };
            let due = waiting.drain(..waiting.partition_point(|(ms, _)| *ms <= watermark));
            let expected: Vec<_> = due.map(|(ms, pad)| format!("+I[{}, {pad}]", at(ms))).collect();
            sort.watermark(watermark).unwrap();
            assert!(sort.take() == expected, "budget {budget}, round {round}");
            if round == 50 {
                restart(&mut sort, &memory, Sort::new(spec.clone()));
            }
        }
    }
}

/// `SUM(v) OVER (PARTITION BY p ORDER BY v ROWS BETWEEN CURRENT ROW AND UNBOUNDED FOLLOWING)`.
fn remaining_sums() -> (OverSpec, impl Fn() -> BatchOver) {
    let input = vec![bigint("p"), bigint("v"), string("pad")];
    let spec = OverSpec {
        partition: vec![0],
        order: None,
        frame: Frame { rows: true, start: Bound::Offset(0), end: Bound::Unbounded },
        aggregates: vec![call(&input, AggregateFunction::Sum, &[1], false)],
        output: [&input[..], &[bigint("sum")]].concat(),
        input,
    };
    (spec.clone(), move || BatchOver::new(spec.clone(), vec![sort_key(1, false)]))
}

#[test]
fn batch_over_sees_whole_partitions_across_spilled_runs_and_batches() {
    let (spec, make) = remaining_sums();
    for budget in BUDGETS {
        let mut random = Random(2);
        let memory = state_memory(budget);
        let mut over = open(&memory, make());
        let mut rows = Vec::new();
        for round in 0..50 {
            // Partition 100 spans several output batches.
            let mut row =
                |n: u64| (if n.is_multiple_of(4) { random.below(300) } else { 100 }, random.below(999));
            let new: Vec<_> = (0..500).map(&mut row).collect();
            let text: Vec<_> = new.iter().map(|(p, v)| format!("{p}|{v}|x")).collect();
            over.push(0, batch(&spec.input, false, &lines(&text)).unwrap()).unwrap();
            rows.extend(new);
            assert!(budget != BUDGET || memory.used() <= BUDGET, "{} bytes", memory.used());
            if round == 40 {
                restart(&mut over, &memory, make());
            }
        }
        rows.sort_unstable();
        let mut expected = Vec::new();
        for partition in rows.chunk_by(|a, b| a.0 == b.0) {
            let mut sum: u64 = partition.iter().map(|(_, v)| v).sum();
            for (p, v) in partition {
                expected.push(format!("+I[{p}, {v}, x, {sum}]"));
                sum -= v;
            }
        }
        over.finish().unwrap();
        assert!(over.take() == expected, "budget {budget}");
    }
}

/// A memory budget on a machine that has no free memory.
fn exhausted_memory() -> Arc<StateMemory> {
    Arc::new(
        StateMemory::new(BUDGET, std::env::temp_dir()).on(|| Some(MemoryLimit { all: 1 << 30, free: 0 })),
    )
}

#[test]
fn batch_over_fails_only_if_a_partition_exceeds_memory() {
    let (spec, make) = remaining_sums();
    let run = |partitions: u64| {
        let mut over = open(&exhausted_memory(), make());
        for n in 0..100 {
            let row = format!("{}|1|{}", n % partitions, "x".repeat(100_000));
            over.push(0, batch(&spec.input, false, &[&row]).unwrap()).unwrap();
        }
        over.finish().map(|()| over.take_batches().iter().map(RecordBatch::num_rows).sum::<usize>())
    };
    assert_eq!(run(50), Ok(100));
    let error = run(1).unwrap_err();
    assert!(!error.is_recoverable() && error.to_string().contains("PARTITION BY"), "{error}");
}

fn by_time(kind: WindowKind) -> WindowInput {
    WindowInput::TimeColumn { column: 0, time_zone: None, kind }
}

/// Feeds an operator 60 seconds of distinct keys. Returns its output rows and its peak accounted memory.
fn run_windowed<O: Operator<RecordBatch, RecordBatch> + 'static>(
    budget: usize,
    make: impl Fn() -> O,
) -> (Vec<String>, usize) {
    let memory = state_memory(budget);
    let mut task = open(&memory, make());
    let mut peak = 0;
    for second in 0..60 {
        let row = |n: i64| format!("{}|{second}-{n}-{}", at(second * 1000 + n), "k".repeat(300));
        let text: Vec<_> = (0..100).map(row).collect();
        task.push(0, batch(&[timestamp("t"), string("k")], false, &lines(&text)).unwrap()).unwrap();
        peak = peak.max(memory.used());
        if second == 40 {
            let state = task.snapshot().unwrap();
            let frames: usize = state.iter().map(|segment| segment.frames.len()).sum();
            assert!(frames <= 4 * 128, "{frames} frames: small slices should share frames");
            drop(task);
            task = Harness::restore_within(memory.clone(), make(), &state, 0, 1).unwrap();
            peak = peak.max(memory.used());
        }
    }
    task.watermark(MAX_WATERMARK).unwrap();
    (sorted(task.take()), peak)
}

fn assert_spills<O: Operator<RecordBatch, RecordBatch> + 'static>(rows: usize, make: impl Fn() -> O) {
    let [(expected, unlimited), (spilled, limited)] =
        [usize::MAX, BUDGET].map(|budget| run_windowed(budget, &make));
    assert!(expected.len() == rows && spilled == expected);
    assert!(unlimited > 60 * 100 * 300 && limited < 2 * BUDGET, "{limited} bytes in place of {unlimited}");
}

fn hop_counts() -> WindowAggregateSpec {
    let input = vec![timestamp("t"), string("k")];
    WindowAggregateSpec {
        keys: vec![1],
        aggregates: vec![call(&input, AggregateFunction::Count, &[], false)],
        window: by_time(WindowKind::Hop { slide_ms: 1000, size_ms: 2000, offset_ms: 0 }),
        changelog: false,
        properties: Vec::new(),
        output: vec![string("k"), bigint("n")],
        input,
    }
}

fn table_function(kind: WindowKind) -> WindowTableFunction {
    let input = vec![timestamp("t"), string("k")];
    let output = [&input[..], &["start", "end", "time"].map(timestamp)].concat();
    WindowTableFunction::new(WindowTableFunctionSpec { input, window: by_time(kind), keys: vec![1], output })
}

#[test]
fn window_slices_with_one_batch_each_count_against_memory_and_spill() {
    assert_spills(12_000, || WindowAggregate::new(hop_counts()));
}

#[test]
fn open_session_windows_spill_their_rows() {
    assert_spills(6_000, || table_function(WindowKind::Session { gap_ms: 3_600_000 }));
}

#[test]
fn hop_window_function_emits_bounded_batches() {
    let mut hop = open(
        &state_memory(BUDGET),
        table_function(WindowKind::Hop { slide_ms: 1, size_ms: 100, offset_ms: 0 }),
    );
    let row = format!("{}|{}", at(1), "k".repeat(100_000));
    hop.push(0, batch(&[timestamp("t"), string("k")], false, &[&row]).unwrap()).unwrap();
    let sizes: Vec<_> = hop.take_batches().iter().map(RecordBatch::num_rows).collect();
    assert!(sizes.iter().sum::<usize>() == 100 && sizes.iter().all(|rows| *rows <= 30), "{sizes:?}");
}

#[test]
fn local_window_aggregation_emits_early_when_memory_is_short() {
    let memory = state_memory(BUDGET);
    let spec = hop_counts();
    let mut local = open(&memory, LocalWindowAggregate::new(spec.clone()));
    let emitted = [1_000, BUDGET].map(|length| {
        let row = format!("{}|{}", at(1), "k".repeat(length));
        local.push(0, batch(&spec.input, false, &[&row]).unwrap()).unwrap();
        (local.take().len(), memory.used() > 0)
    });
    assert_eq!(emitted, [(0, true), (2, false)]);
}

#[test]
fn window_without_a_key_cannot_spill_but_counts_against_memory() {
    let input = vec![timestamp("start"), timestamp("end"), string("pad")];
    let spec = WindowRankSpec {
        input: input.clone(),
        partition: Vec::new(),
        window_start: 0,
        window_end: 1,
        order: vec![sort_key(2, false)],
        rank_start: 1,
        rank_end: 1000,
        output_rank: false,
        output: input.clone(),
    };
    let mut rank = open(&exhausted_memory(), WindowRank::new(spec));
    let rows = batch(&input, false, &[&format!("{}|{}|{}", at(0), at(1000), "x".repeat(1 << 20))]).unwrap();
    let error = (0..10).try_for_each(|_| rank.push(0, rows.clone())).unwrap_err();
    assert!(error.to_string().contains("out of memory"), "{error}");
}
