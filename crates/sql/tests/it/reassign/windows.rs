//! Key group reassignment of window aggregations, window table functions and window ranks.

use arrow::array::RecordBatch;
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;
use streamkeeper_sql_expr::spec::{
    AggregateCall, SortKey, WindowAggregateSpec, WindowInput, WindowKind, WindowProperty, WindowRankSpec,
    WindowTableFunctionSpec,
};
use streamkeeper_sql_operators::harness::Harness;
use streamkeeper_sql_operators::window::{LocalWindowAggregate, WindowAggregate, WindowTableFunction};
use streamkeeper_sql_operators::window_rank::WindowRank;
use streamkeeper_test_rounds::{pairs, sample};
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use super::{Case, Input, check};
use crate::join_support::{Random, at, bigint, string, timestamp};
use crate::window::{call, field};

fn fields() -> Vec<Field> {
    vec![
        field("k", TypeKind::BigInt),
        field("v", TypeKind::Int),
        Field::new("s", DataType::string()),
        timestamp("ts"),
        timestamp("window_start"),
        timestamp("window_end"),
    ]
}

/// Generates a row near the current time. Some rows are late.
fn row(random: &mut Random, now: i64) -> String {
    let time = now + random.below(3000) as i64 - 1500;
    let start = time.div_euclid(1000) * 1000;
    let key = if random.below(9) == 0 { "null".to_owned() } else { random.below(30).to_string() };
    let times = [time, start, start + 1000].map(at).join("|");
    format!("{key}|{}|s{}|{times}", random.below(9), random.below(4))
}

fn calls(input: &[Field], order: bool) -> Vec<AggregateCall> {
    use AggregateFunction::*;
    let mut calls = vec![call(input, Count, &[], false), call(input, Count, &[2], true)];
    for function in [Sum, Avg, Min, Max] {
        calls.push(call(input, function, &[1], false));
    }
    if order {
        calls.push(call(input, FirstValue, &[2], false));
        calls.push(call(input, LastValue, &[2], false));
    }
    calls
}

fn spec(window: WindowInput, keys: &[usize], aggregates: Vec<AggregateCall>) -> WindowAggregateSpec {
    let input = fields();
    let mut output = keys.iter().map(|key| input[*key].clone()).collect::<Vec<_>>();
    output.extend(aggregates.iter().map(|call| Field::new(call.name.clone(), call.data_type.clone())));
    output.extend([timestamp("start"), timestamp("end")]);
    let properties = vec![WindowProperty::Start, WindowProperty::End];
    WindowAggregateSpec {
        input,
        keys: keys.to_vec(),
        aggregates,
        window,
        changelog: false,
        properties,
        output,
    }
}

fn by_time(kind: WindowKind) -> WindowInput {
    WindowInput::TimeColumn { column: 3, time_zone: None, kind }
}

const TUMBLE: WindowKind = WindowKind::Tumble { size_ms: 1000, offset_ms: 0 };
const HOP: WindowKind = WindowKind::Hop { slide_ms: 1000, size_ms: 3000, offset_ms: 0 };
const CUMULATE: WindowKind = WindowKind::Cumulate { step_ms: 1000, max_size_ms: 4000, offset_ms: 0 };
const SESSION: WindowKind = WindowKind::Session { gap_ms: 600 };

fn case(keys: &[usize]) -> Case {
    Case::new(vec![Input::new(fields(), false, keys, row)])
}

#[test]
fn window_aggregate_panes_survive_reassignment() {
    let attached = WindowInput::Attached { start: 4, end: 5 };
    let windows = [by_time(TUMBLE), by_time(HOP), by_time(CUMULATE), attached];
    for (window, keys) in sample(pairs(&windows, &[&[0][..], &[0, 2]]), 3) {
        let make = || WindowAggregate::new(spec(window.clone(), keys, calls(&fields(), true)));
        // All keys of a CUMULATE window must be at the same step, so the watermarks must be equal.
        let uneven_watermarks = window != by_time(CUMULATE);
        check(&format!("{window:?} by {keys:?}"), &Case { uneven_watermarks, ..case(keys) }, make);
    }
}

#[test]
fn session_window_state_survives_reassignment() {
    for keys in sample([&[0][..], &[0, 2]], 2) {
        // Order-sensitive functions are omitted, because a restore may change the order in which sessions
        // merge.
        let make = || WindowAggregate::new(spec(by_time(SESSION), keys, calls(&fields(), false)));
        check(&format!("sessions by {keys:?}"), &case(keys), make);
    }
}

/// Pre-aggregates a batch with the local phase of a two-phase window aggregation.
fn partials(batch: RecordBatch) -> Vec<RecordBatch> {
    let mut local = Harness::open(LocalWindowAggregate::new(two_phase_spec())).unwrap();
    local.push(0, batch).unwrap();
    local.finish().unwrap();
    local.take_batches()
}

fn two_phase_spec() -> WindowAggregateSpec {
    spec(by_time(HOP), &[0, 2], calls(&fields(), true))
}

#[test]
fn global_window_aggregate_panes_survive_reassignment() {
    let input = Input {
        keys: LocalWindowAggregate::output_keys(&two_phase_spec()),
        preprocess: partials,
        ..Input::new(fields(), false, &[], row)
    };
    let case = Case::new(vec![input]);
    check("two phases", &case, || WindowAggregate::of_groups(two_phase_spec()));
}

/// A rescale from or to one subtask adds or removes the local phase.
#[test]
fn window_aggregate_survives_reassignment_between_one_and_two_phase_plans() {
    let input = Input {
        keys: LocalWindowAggregate::output_keys(&two_phase_spec()),
        preprocess: partials,
        ..Input::new(fields(), false, &[], row)
    };
    check("one phase to two", &Case::new(vec![input]), || WindowAggregate::new(two_phase_spec()));
    check("two phases to one", &case(&[0, 2]), || WindowAggregate::of_groups(two_phase_spec()));
}

#[test]
fn window_table_function_state_survives_reassignment() {
    for (kind, keys) in sample([(SESSION, &[0][..]), (SESSION, &[0, 2]), (HOP, &[0])], 2) {
        let mut output = fields();
        output.extend([timestamp("start"), timestamp("end"), timestamp("time")]);
        let spec =
            WindowTableFunctionSpec { input: fields(), window: by_time(kind), keys: keys.to_vec(), output };
        check(&format!("{kind:?} by {keys:?}"), &case(keys), || WindowTableFunction::new(spec.clone()));
    }
}

#[test]
fn window_rank_state_survives_reassignment() {
    for (partition, last) in [(&[2][..], false), (&[2], true), (&[], false)] {
        let input =
            vec![timestamp("window_start"), timestamp("window_end"), string("k"), bigint("v"), bigint("id")];
        let mut output = input.clone();
        output.push(bigint("rownum"));
        let spec = WindowRankSpec {
            input: input.clone(),
            partition: partition.to_vec(),
            window_start: 0,
            window_end: 1,
            order: vec![SortKey { column: 3, descending: true, nulls_first: false }],
            rank_start: 1,
            rank_end: 2,
            output_rank: true,
            output,
        };
        let row = |random: &mut Random, now: i64| {
            let start = (now + random.below(3000) as i64 - 1500).div_euclid(1000) * 1000;
            let window = [start, start + 1000].map(at).join("|");
            format!("{window}|k{}|{}|{}", random.below(12), random.below(3), random.below(1000))
        };
        let keys = if partition.is_empty() { &[0, 1] } else { partition };
        let case = Case::new(vec![Input::new(input, false, keys, row)]);
        let make = || WindowRank::new(spec.clone()).with_last_of_equals(last);
        check(&format!("by {partition:?}, last {last}"), &case, make);
    }
}
