//! Unbounded aggregation and its changelog.

use std::collections::BTreeSet;
use std::sync::Arc;

use streamkeeper_dataflow::base::time::MAX_WATERMARK;
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;
use streamkeeper_sql_expr::spec::{AggregateCall, GroupAggregateSpec};
use streamkeeper_sql_operators::group_aggregate::GroupAggregate;
use streamkeeper_sql_operators::harness::{Harness, batch, with_partial_input};
use streamkeeper_types::schema::{Field, TypeKind};

use crate::run_support::changed_entry_sizes;
use crate::window::{Random, call, field};

fn input() -> Vec<Field> {
    vec![
        field("k", TypeKind::Int),
        field("v", TypeKind::BigInt),
        field("s", TypeKind::Varchar(i32::MAX as u32)),
        field("keep", TypeKind::Boolean),
        field("p", TypeKind::Decimal { precision: 10, scale: 2 }),
    ]
}

fn spec(keys: &[usize], aggregates: Vec<AggregateCall>, changelog: bool) -> GroupAggregateSpec {
    let input = input();
    let mut output = keys.iter().map(|key| input[*key].clone()).collect::<Vec<_>>();
    output.extend(aggregates.iter().map(|call| Field::new(call.name.clone(), call.data_type.clone())));
    GroupAggregateSpec {
        input,
        keys: keys.to_vec(),
        input_changelog: changelog,
        emit_update_before: true,
        output_changelog: !aggregates.is_empty() || changelog,
        aggregates,
        output,
    }
}

fn run(spec: GroupAggregateSpec, lines: &[&str]) -> Vec<String> {
    let changelog = spec.input_changelog;
    let mut op = Harness::open(with_partial_input(GroupAggregate::new(spec))).unwrap();
    op.push(0, batch(&input(), changelog, lines).unwrap()).unwrap();
    op.take()
}

#[test]
fn each_input_row_emits_an_update_of_its_group() {
    use streamkeeper_sql_expr::expr::aggregate::AggregateFunction::{Avg, Count, Max, Sum};
    let input = input();
    let calls = || {
        let count = call(&input, Count, &[], false);
        let sum = call(&input, Sum, &[1], false);
        vec![count, sum, call(&input, Avg, &[4], false), call(&input, Max, &[2], false)]
    };

    let rows = ["1|5|a|true|0.10", "2|null|null|true|null", "1|7|b|true|0.15", "1|null|a|true|0.05"];
    let expected = [
        "+I[1, 1, 5, 0.100000, a]",
        "+I[2, 1, null, null, null]",
        "-U[1, 1, 5, 0.100000, a]",
        "+U[1, 2, 12, 0.125000, b]",
        "-U[1, 2, 12, 0.125000, b]",
        "+U[1, 3, 12, 0.100000, b]",
    ];

    assert_eq!(run(spec(&[0], calls(), false), &rows), expected);

    let without_update_before =
        GroupAggregateSpec { emit_update_before: false, ..spec(&[0], calls(), false) };
    let after = expected.into_iter().filter(|row| !row.starts_with("-U")).collect::<Vec<_>>();
    assert_eq!(run(without_update_before, &rows), after);
}

#[test]
fn unchanged_aggregate_result_is_not_emitted() {
    let input = input();
    let max = || vec![call(&input, AggregateFunction::Max, &[1], false)];
    let rows = ["1|5|a|true|1", "1|4|a|true|1", "1|null|a|true|1", "1|6|a|true|1"];
    assert_eq!(run(spec(&[0], max(), false), &rows), ["+I[1, 5]", "-U[1, 5]", "+U[1, 6]"]);
    let filtered =
        vec![AggregateCall { filter: Some(3), ..call(&input, AggregateFunction::Count, &[], false) }];
    let rows = ["1|5|a|false|1", "1|5|a|true|1", "1|5|a|null|1", "1|5|a|true|1"];
    let expected = ["+I[1, 0]", "-U[1, 0]", "+U[1, 1]", "-U[1, 1]", "+U[1, 2]"];
    assert_eq!(run(spec(&[0], filtered, false), &rows), expected);
}

#[test]
fn retractions_revert_results_and_retracting_the_last_row_deletes_the_group() {
    use streamkeeper_sql_expr::expr::aggregate::AggregateFunction::{
        Count, FirstValue, LastValue, ListAgg, Max, Min, Sum,
    };
    let input = input();
    let calls = || {
        let value_calls = [Sum, Min, Max, FirstValue, LastValue].map(|f| call(&input, f, &[1], false));
        let mut calls = value_calls.to_vec();
        calls.push(call(&input, Count, &[1], true));
        calls.push(call(&input, ListAgg, &[2], false));
        calls
    };

    let rows = [
        "-D|1|5|a|true|1",
        "+I|1|5|a|true|1",
        "+I|1|7|b|true|1",
        "-U|1|7|b|true|1",
        "+U|1|5|c|true|1",
        "-D|1|5|a|true|1",
        "-D|1|5|c|true|1",
        "+I|1|9|d|true|1",
    ];
    let expected = [
        "+I[1, 5, 5, 5, 5, 5, 1, a]",
        "-U[1, 5, 5, 5, 5, 5, 1, a]",
        "+U[1, 12, 5, 7, 5, 7, 2, a,b]",
        "-U[1, 12, 5, 7, 5, 7, 2, a,b]",
        "+U[1, 5, 5, 5, 5, 5, 1, a]",
        "-U[1, 5, 5, 5, 5, 5, 1, a]",
        "+U[1, 10, 5, 5, 5, 5, 1, a,c]",
        "-U[1, 10, 5, 5, 5, 5, 1, a,c]",
        "+U[1, 5, 5, 5, 5, 5, 1, c]",
        "-D[1, 5, 5, 5, 5, 5, 1, c]",
        "+I[1, 9, 9, 9, 9, 9, 1, d]",
    ];

    assert_eq!(run(spec(&[0], calls(), true), &rows), expected);

    // Single-row batches produce the same changelog.
    let mut op = Harness::open(with_partial_input(GroupAggregate::new(spec(&[0], calls(), true)))).unwrap();
    for row in rows {
        op.push(0, batch(&input, true, &[row]).unwrap()).unwrap();
    }
    assert_eq!(op.take(), expected);
}

#[test]
fn distinct_counts_of_the_same_column_apply_their_own_filters() {
    let input = input();
    let count = || call(&input, AggregateFunction::Count, &[2], true);
    let calls = || vec![AggregateCall { filter: Some(3), ..count() }, count()];
    let rows = ["1|5|a|true|1", "1|5|b|false|1", "1|5|a|false|1", "1|5|b|true|1", "1|5|null|true|1"];
    let expected = ["+I[1, 1, 1]", "-U[1, 1, 1]", "+U[1, 1, 2]", "-U[1, 1, 2]", "+U[1, 2, 2]"];
    assert_eq!(run(spec(&[0], calls(), false), &rows), expected);
    let mut changes = rows.map(|row| format!("+I|{row}")).to_vec();
    changes.extend(["-D|1|5|a|true|1", "-D|1|5|a|false|1"].map(str::to_owned));
    let changes = changes.iter().map(String::as_str).collect::<Vec<_>>();
    let retractions = ["-U[1, 2, 2]", "+U[1, 1, 2]", "-U[1, 1, 2]", "+U[1, 1, 1]"];
    assert_eq!(run(spec(&[0], calls(), true), &changes), [&expected[..], &retractions].concat());
}

#[test]
fn select_distinct_emits_a_key_once() {
    let rows = ["1|5|a|true|1", "2|5|a|true|1", "1|6|a|true|1", "null|6|a|true|1", "null|6|a|true|1"];
    assert_eq!(run(spec(&[0], vec![], false), &rows), ["+I[1]", "+I[2]", "+I[null]"]);
    let rows =
        ["+I|1|5|a|true|1", "+I|1|6|a|true|1", "-D|1|5|a|true|1", "-D|1|6|a|true|1", "-D|1|6|a|true|1"];
    assert_eq!(run(spec(&[0], vec![], true), &rows), ["+I[1]", "-D[1]"]);
}

#[test]
fn an_aggregation_without_keys_has_one_row() {
    let count = vec![call(&input(), AggregateFunction::Count, &[], false)];
    let rows = ["1|5|a|true|1", "2|5|a|true|1"];
    assert_eq!(run(spec(&[], count, false), &rows), ["+I[1]", "-U[1]", "+U[2]"]);
}

#[test]
fn decimal_sum_overflow_is_an_error() {
    let field = field("p", TypeKind::Decimal { precision: 38, scale: 0 });
    let sum = call(std::slice::from_ref(&field), AggregateFunction::Sum, &[0], false);
    let spec = GroupAggregateSpec {
        input: vec![field.clone()],
        keys: vec![],
        output: vec![Field::new("sum", sum.data_type.clone())],
        aggregates: vec![sum],
        input_changelog: false,
        emit_update_before: true,
        output_changelog: true,
    };
    let mut op = Harness::open(GroupAggregate::new(spec)).unwrap();
    let nines = "9".repeat(38);
    let error = op.push(0, batch(&[field], false, &[&nines, "1"]).unwrap()).unwrap_err();
    assert!(error.to_string().contains("exceeds 38 digits"), "{error}");
}

/// Rows with few distinct values. In a changelog, about half of them retract an earlier row.
fn random_rows(random: &mut Random, changelog: bool) -> Vec<String> {
    let mut live_rows: Vec<String> = Vec::new();
    let mut lines = Vec::new();
    for _ in 0..120 {
        if changelog && random.below(2) == 0 && !live_rows.is_empty() {
            let row = live_rows.swap_remove(random.below(live_rows.len() as u64) as usize);
            lines.push(format!("-D|{row}"));
            continue;
        }
        let value = if random.below(5) == 0 { "null".into() } else { random.below(4).to_string() };
        let text = ["x", "y", "null"][random.below(3) as usize];
        let row = format!("{}|{value}|{text}|{}|1", random.below(3), random.below(2) == 0);
        live_rows.push(row.clone());
        lines.push(if changelog { format!("+I|{row}") } else { row });
    }
    lines
}

#[test]
fn results_do_not_depend_on_batch_boundaries_or_restores() {
    use streamkeeper_sql_expr::expr::aggregate::AggregateFunction::*;
    let input = input();
    let mut calls = [Sum, Avg, Min, Max, FirstValue, LastValue, Count]
        .map(|function| call(&input, function, &[1], false))
        .to_vec();
    calls.push(AggregateCall { filter: Some(3), ..call(&input, Count, &[2], true) });
    calls.push(call(&input, Count, &[2], true));
    calls.push(call(&input, ListAgg, &[2], false));
    calls.push(call(&input, ListAgg, &[2], true));
    calls.push(AggregateCall { filter: Some(3), ..call(&input, Sum, &[1], true) });

    for changelog in [false, true] {
        let make = || GroupAggregate::new(spec(&[0, 2], calls.clone(), changelog));
        for seed in streamkeeper_test_rounds::seeds(8, 60) {
            let mut random = Random(seed);
            let lines = random_rows(&mut random, changelog);
            let lines = lines.iter().map(String::as_str).collect::<Vec<_>>();

            let mut single = Harness::open(make()).unwrap();
            for line in &lines {
                single.push(0, batch(&input, changelog, &[line]).unwrap()).unwrap();
            }
            let expected = single.take();

            let mut op = Harness::open(make()).unwrap();
            let mut rows = Vec::new();
            let mut at = 0;
            while at < lines.len() {
                let count = (1 + random.below(40) as usize).min(lines.len() - at);
                op.push(0, batch(&input, changelog, &lines[at..at + count]).unwrap()).unwrap();
                at += count;
                rows.extend(op.take());
                if random.below(3) == 0 {
                    let state = op.checkpoint(true).unwrap();
                    op = Harness::restore(make(), &state, 0, 1).unwrap();
                }
            }

            assert_eq!(rows, expected, "changelog {changelog}, seed {seed}");
        }
    }
}

/// Applies changes such as `-U[1, 2]` to a table. A retraction must find its row.
fn materialize(table: &mut BTreeSet<String>, changes: &[String]) {
    for change in changes {
        let (kind, row) = change.split_at(2);
        let is_valid = if kind.starts_with('+') { table.insert(row.to_owned()) } else { table.remove(row) };
        assert!(is_valid, "{change}");
    }
}

#[test]
fn a_mini_batch_emits_the_net_change_of_each_group() {
    use streamkeeper_sql_expr::expr::aggregate::AggregateFunction::*;
    let input = input();
    let mut all =
        [Sum, Avg, Min, Max, FirstValue, LastValue, Count].map(|f| call(&input, f, &[1], false)).to_vec();
    all.push(AggregateCall { filter: Some(3), ..call(&input, Count, &[2], true) });
    all.push(call(&input, ListAgg, &[2], false));
    for seed in streamkeeper_test_rounds::seeds(18, 48) {
        let changelog = seed % 2 == 0;
        let mut random = Random(seed);
        let calls = &all[[0, 3, all.len()][seed as usize % 3]..];
        let make = || {
            GroupAggregate::new(GroupAggregateSpec {
                output_changelog: true,
                ..spec(&[0], calls.to_vec(), changelog)
            })
        };
        let mut by_row = Harness::open(make()).unwrap();
        let mut by_batch = Harness::open(make().with_mini_batch(true)).unwrap();
        let mut expected = BTreeSet::new();
        let mut table = BTreeSet::new();
        for lines in random_rows(&mut random, changelog).chunks(1 + seed as usize % 17) {
            let rows = batch(&input, changelog, &Vec::from_iter(lines.iter().map(String::as_str))).unwrap();
            by_row.push(0, rows.clone()).unwrap();
            by_batch.push(0, rows).unwrap();
            let before = table.clone();
            let changes = by_batch.take();
            materialize(&mut expected, &by_row.take());
            materialize(&mut table, &changes);
            assert_eq!(table, expected, "seed {seed}");
            assert_eq!(
                changes.len(),
                table.symmetric_difference(&before).count(),
                "seed {seed}: {changes:?}"
            );
            if random.below(3) == 0 {
                // The state is the same with and without mini-batch, so one operator can restore the other's.
                let state = by_row.snapshot().unwrap();
                by_batch = Harness::restore(make().with_mini_batch(true), &state, 0, 1).unwrap();
            }
        }
    }
}

fn push_lines(operator: &mut Harness, changelog: bool, lines: &[String]) -> Vec<String> {
    let lines: Vec<&str> = lines.iter().map(String::as_str).collect();
    operator.push(0, batch(&input(), changelog, &lines).unwrap()).unwrap();
    operator.take()
}

/// A mix of aggregate calls, including DISTINCT calls on the same column and on different columns.
fn distinct_calls() -> Vec<AggregateCall> {
    use streamkeeper_sql_expr::expr::aggregate::AggregateFunction::{Count, ListAgg, Max};
    let input = input();
    vec![
        call(&input, Count, &[], false),
        AggregateCall { filter: Some(3), ..call(&input, Count, &[1], true) },
        call(&input, Count, &[1], true),
        call(&input, Max, &[2], false),
        call(&input, ListAgg, &[2], true),
    ]
}

#[test]
fn mini_batch_without_update_before_emits_the_same_new_rows() {
    let list = call(&input(), AggregateFunction::ListAgg, &[2], false);
    let filtered_list = AggregateCall { filter: Some(3), ..list.clone() };
    let call_sets = [distinct_calls(), distinct_calls().split_off(1), vec![list], vec![filtered_list]];
    for seed in 0..16 {
        let open = |emit_update_before| {
            let calls = call_sets[seed as usize % call_sets.len()].clone();
            let spec = GroupAggregateSpec { emit_update_before, ..spec(&[0], calls, false) };
            Harness::open(GroupAggregate::new(spec).with_mini_batch(true)).unwrap()
        };
        let mut with_before = open(true);
        let mut without_before = open(false);
        for lines in random_rows(&mut Random(seed), false).chunks(1 + seed as usize) {
            let mut expected = push_lines(&mut with_before, false, lines);
            expected.retain(|change| !change.starts_with("-U"));
            assert_eq!(push_lines(&mut without_before, false, lines), expected, "seed {seed}");
        }
    }
}

#[test]
fn end_of_input_leaves_distinct_state_unchanged() {
    for seed in 0..12 {
        let changelog = seed % 2 == 0;
        let keys = [&[0][..], &[]][seed as usize / 2 % 2];
        let make = || GroupAggregate::new(spec(keys, distinct_calls(), changelog));
        let rows = random_rows(&mut Random(seed), changelog);
        let (first, second) = rows.split_at(rows.len() / 2);

        let memory =
            Arc::new(StateMemory::new([1, usize::MAX, usize::MAX][seed as usize % 3], std::env::temp_dir()));
        let mut operator = Harness::restore_within(memory, make(), &[], 0, 1).unwrap();
        first.chunks(10).for_each(|lines| drop(push_lines(&mut operator, changelog, lines)));
        let before = operator.snapshot().unwrap();
        operator.finish().unwrap();
        let after = operator.snapshot().unwrap();

        let resume =
            |state| push_lines(&mut Harness::restore(make(), state, 0, 1).unwrap(), changelog, second);
        assert_eq!(resume(&after), resume(&before), "seed {seed}");
    }
}

/// The expected changes are the output of Flink 2.3.0 for an aggregation over
/// `SELECT v, COUNT(*) AS c … GROUP BY v`, with the input 1, 2, 1, 1, 2.
#[test]
fn nested_aggregation_changelog_matches_flink() {
    use streamkeeper_sql_expr::expr::aggregate::AggregateFunction::{
        Count, FirstValue, LastValue, ListAgg, Max,
    };
    let input = input();
    let calls = vec![
        call(&input, Max, &[1], false),
        call(&input, Count, &[], false),
        call(&input, LastValue, &[1], false),
        call(&input, FirstValue, &[1], false),
        call(&input, ListAgg, &[2], false),
    ];

    let change = |kind: &str, c: u32| format!("{kind}|0|{c}|{c}|true|0");
    let changes = [("+I", 1), ("+I", 1), ("-U", 1), ("+U", 2), ("-U", 2), ("+U", 3), ("-U", 1), ("+U", 2)];
    let lines = changes.map(|(kind, c)| change(kind, c));

    let rows = run(spec(&[], calls, true), &lines.each_ref().map(String::as_str));
    let after = rows.iter().filter(|row| !row.starts_with("-U")).map(String::as_str).collect::<Vec<_>>();
    assert_eq!(
        after,
        [
            "+I[1, 1, 1, 1, 1]",
            "+U[1, 2, 1, 1, 1,1]",
            "+U[1, 1, 1, 1, 1]",
            "+U[2, 2, 2, 1, 1,2]",
            "+U[1, 1, 1, 1, 1]",
            "+U[3, 2, 3, 1, 1,3]",
            "+U[3, 1, 3, 3, 3]",
            "+U[3, 2, 2, 3, 3,2]",
        ]
    );
}

#[test]
fn incremental_checkpoint_omits_unchanged_spilled_groups() {
    let input = input();
    let memory = Arc::new(StateMemory::new(256 << 10, std::env::temp_dir()));
    let open = |state: &[_]| {
        let count = call(&input, AggregateFunction::Count, &[1], false);
        let operator = GroupAggregate::new(spec(&[0], vec![count], false));
        Harness::restore_within(memory.clone(), operator, state, 0, 1).unwrap()
    };

    let push = |op: &mut Harness, keys: std::ops::Range<usize>| {
        let lines: Vec<String> = keys.map(|key| format!("{key}|1|a|true|0.01")).collect();
        for lines in lines.iter().map(String::as_str).collect::<Vec<_>>().chunks(100) {
            op.push(0, batch(&input, false, lines).unwrap()).unwrap();
        }
        op.take()
    };

    let mut op = open(&[]);
    push(&mut op, 0..20_000);
    let earlier = op.checkpoint(true).unwrap();

    push(&mut op, 20_000..23_000);
    let state = op.checkpoint(true).unwrap();
    assert_eq!(changed_entry_sizes(&state, &earlier).len(), 3_000);

    drop(op);
    let restored_output = push(&mut open(&state), 0..23_000);
    assert_eq!(
        restored_output.iter().filter(|row| row.starts_with("+U") && row.ends_with(", 2]")).count(),
        23_000
    );
}

#[test]
fn spilled_groups_emit_the_same_changes_as_groups_in_memory() {
    use streamkeeper_sql_expr::expr::aggregate::AggregateFunction::*;
    let input = input();
    let calls = [Sum, Avg, Min, Max, Count, VarPop].map(|function| call(&input, function, &[1], false));
    let [tiny, unlimited] =
        [1, usize::MAX].map(|limit| Arc::new(StateMemory::new(limit, std::env::temp_dir())));
    for (seed, keys) in
        streamkeeper_test_rounds::sample((0..).zip([&[0][..], &[2], &[0, 1], &[0, 2], &[4, 0]]), 3)
    {
        for changelog in [false, true] {
            let make = || GroupAggregate::new(spec(keys, calls.to_vec(), changelog));
            let mut random = Random(seed);
            let mut rows: Vec<String> = Vec::new();
            let mut next = || {
                if changelog && random.below(3) == 0 && !rows.is_empty() {
                    return format!("-D|{}", rows.swap_remove(random.below(rows.len() as u64) as usize));
                }
                let text = |n: u64| if n == 0 { "null".to_owned() } else { n.to_string() };
                let [k, v, s] = [90, 3, 90].map(|below| text(random.below(below)));
                let row = format!("{k}|{v}|{s}|true|0.0{}", random.below(9));
                rows.push(row.clone());
                if changelog { format!("+I|{row}") } else { row }
            };
            let open = |memory: &Arc<StateMemory>, state: &[_]| {
                Harness::restore_within(memory.clone(), make(), state, 0, 1).unwrap()
            };
            let mut operators = [open(&unlimited, &[]), open(&tiny, &[])];
            for round in 0..streamkeeper_test_rounds::count(50, 200) {
                let lines: Vec<String> = (0..1 + round % 7).map(|_| next()).collect();
                let lines: Vec<&str> = lines.iter().map(String::as_str).collect();
                let batch = batch(&input, changelog, &lines).unwrap();
                let [expected, actual] = operators.each_mut().map(|op| {
                    op.push(0, batch.clone()).unwrap();
                    op.take()
                });
                assert_eq!(actual, expected, "{keys:?}, changelog {changelog}, round {round}");
                if round % 40 == 39 {
                    // Each operator restores the other's snapshot.
                    let [in_memory, spilled] = operators.each_mut().map(|op| op.checkpoint(true).unwrap());
                    operators = [open(&unlimited, &spilled), open(&tiny, &in_memory)];
                }
            }
        }
        let results = [&tiny, &unlimited].map(|memory| {
            let spec = GroupAggregateSpec { output_changelog: false, ..spec(keys, calls.to_vec(), false) };
            let at_end = GroupAggregate::new(spec).at_end();
            let mut op = Harness::restore_within(memory.clone(), at_end, &[], 0, 1).unwrap();
            for n in 0..300 {
                let line = format!("{}|{n}|{}|true|1", n % 70, n % 50);
                op.push(0, batch(&input, false, &[&line]).unwrap()).unwrap();
            }
            op.watermark(MAX_WATERMARK).unwrap();
            let mut rows = op.take();
            rows.sort_unstable();
            rows
        });
        assert_eq!(results[0], results[1]);
    }
}
