//! Key group reassignment of unbounded aggregations.

use std::ops::Range;

use streamkeeper_dataflow::snapshot::state::StateSegment;
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;
use streamkeeper_sql_expr::spec::{AggregateCall, GroupAggregateSpec};
use streamkeeper_sql_operators::group_aggregate::GroupAggregate;
use streamkeeper_sql_operators::harness::{Harness, batch};
use streamkeeper_test_rounds::{pairs, sample};
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use super::{Case, Input, check};
use crate::join_support::Random;
use crate::run_support::new_files;
use crate::window::{call, field};

fn fields() -> Vec<Field> {
    vec![
        field("k", TypeKind::Int),
        field("v", TypeKind::BigInt),
        Field::new("s", DataType::string()),
        field("d", TypeKind::Double),
        field("keep", TypeKind::Boolean),
    ]
}

fn row(random: &mut Random, _: i64) -> String {
    let nullable =
        |random: &mut Random, value: String| if random.below(9) == 0 { "null".into() } else { value };
    let k = random.below(40).to_string();
    let v = random.below(6).to_string();
    let s = format!("s{}", random.below(5));
    let d = format!("{}.5", random.below(9));
    let columns = [k, v, s, d].map(|value| nullable(random, value));
    format!("{}|{}", columns.join("|"), random.below(2) == 0)
}

fn calls(input: &[Field]) -> Vec<AggregateCall> {
    use streamkeeper_sql_expr::expr::aggregate::AggregateFunction::*;
    let mut calls = vec![call(input, Count, &[], false)];
    for function in [Count, Sum, Avg, Min, Max, FirstValue, LastValue, StddevPop] {
        calls.push(call(input, function, &[1], false));
    }
    for function in [Min, Max, FirstValue, LastValue, ListAgg, Collect] {
        calls.push(call(input, function, &[2], false));
    }

    calls.push(call(input, Sum, &[3], false));
    calls.push(call(input, Count, &[1], true));
    calls.push(call(input, Sum, &[1], true));
    calls.push(call(input, Count, &[2], true));
    calls.push(AggregateCall { filter: Some(4), ..call(input, Count, &[2], true) });
    calls.push(AggregateCall { filter: Some(4), ..call(input, Max, &[1], false) });
    calls
}

fn spec(keys: &[usize], aggregates: Vec<AggregateCall>, changelog: bool) -> GroupAggregateSpec {
    let input = fields();
    let mut output = keys.iter().map(|key| input[*key].clone()).collect::<Vec<_>>();
    output.extend(aggregates.iter().map(|call| Field::new(call.name.clone(), call.data_type.clone())));
    GroupAggregateSpec {
        input,
        keys: keys.to_vec(),
        input_changelog: changelog,
        emit_update_before: true,
        output_changelog: true,
        aggregates,
        output,
    }
}

#[test]
fn group_aggregate_state_survives_reassignment() {
    // The key layouts: one integer, two integers, a string, mixed types, and no key.
    for (keys, changelog) in sample(pairs(&[&[0][..], &[0, 1], &[2], &[2, 3], &[]], &[true, false]), 3) {
        let case = Case::new(vec![Input::new(fields(), changelog, keys, row)]);
        let make = || GroupAggregate::new(spec(keys, calls(&fields()), changelog));
        check(&format!("by {keys:?}, changelog {changelog}"), &case, make);
    }
}

#[test]
fn select_distinct_state_survives_reassignment() {
    let case = Case::new(vec![Input::new(fields(), false, &[0, 2], row)]);
    check("SELECT DISTINCT", &case, || GroupAggregate::new(spec(&[0, 2], Vec::new(), false)));
}

#[test]
fn first_checkpoint_after_a_restore_or_a_rescale_writes_only_the_changes() {
    let counts = vec![call(&fields(), AggregateFunction::Count, &[], false)];
    let make = || GroupAggregate::new(spec(&[0], counts.clone(), false));
    let push = |task: &mut Harness, keys: Range<i32>| {
        let rows: Vec<String> = keys.map(|key| format!("{key}|1|a|1.5|true")).collect();
        let rows: Vec<&str> = rows.iter().map(String::as_str).collect();
        task.push(0, batch(&fields(), false, &rows).unwrap()).unwrap();
    };
    let written_rows = |state: &[StateSegment], earlier: &[StateSegment]| {
        new_files(state, earlier).iter().map(|file| file.rows).sum::<u64>()
    };

    let mut first = Harness::open(make()).unwrap();
    push(&mut first, 0..100);
    let stored = first.checkpoint(true).unwrap();
    assert_eq!(written_rows(&stored, &[]), 100);

    let mut unscaled = Harness::restore(make(), &stored, 0, 1).unwrap();
    push(&mut unscaled, 98..103);
    assert_eq!(written_rows(&unscaled.checkpoint(true).unwrap(), &stored), 5);

    let mut scaled_out = Harness::restore(make(), &stored, 0, 2).unwrap();
    assert_eq!(written_rows(&scaled_out.checkpoint(true).unwrap(), &stored), 0);
}
