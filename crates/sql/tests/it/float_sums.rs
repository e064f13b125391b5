//! Floating-point aggregates do not depend on the values that were retracted.

use std::sync::Arc;

use streamkeeper_dataflow::snapshot::state::StateSegment;
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction as F;
use streamkeeper_sql_expr::expr::failed_results::OnFailure;
use streamkeeper_sql_expr::spec::{AggregateCall, GroupAggregateSpec};
use streamkeeper_sql_operators::group_aggregate::GroupAggregate;
use streamkeeper_sql_operators::harness::{Harness, batch};
use streamkeeper_types::schema::{Field, TypeKind};

use crate::join_support::{Random, at, bigint};
use crate::script_support::Scripts;
use crate::window::call;

const OUTLIERS: [&str; 6] = ["1e17", "-1.7e308", "1e-300", "Infinity", "-Infinity", "NaN"];
const CALLS: [&str; 6] =
    ["SUM(x)", "AVG(x)", "VAR_POP(x)", "STDDEV_POP(x)", "SUM(DISTINCT x)", "SUM(TRY_CAST(x AS FLOAT))"];
/// The results of [`CALLS`] over the values 1.5 and 3.
const RESULTS: &str = "4.5, 2.25, 0.5625, 0.75, 4.5, 4.5";
const COLUMNS: &str =
    "v STRING, x AS CAST(v AS DOUBLE), ts TIMESTAMP(3), WATERMARK FOR ts AS ts - INTERVAL '1' HOUR";

#[test]
fn retracted_outliers_do_not_affect_group_and_window_results() {
    let row = |value: &str| format!(r#"{{"v":"{value}","ts":"2020-01-01 00:00:00"}}"#);
    let inserts = OUTLIERS
        .iter()
        .chain(&["1.5", "3"])
        .map(|value| format!("{{\"op\":\"c\",\"after\":{}}}\n", row(value)));
    let deletes = OUTLIERS.iter().map(|value| format!("{{\"op\":\"d\",\"before\":{}}}\n", row(value)));
    let mut scripts = Scripts::new("SET 'parallelism.default' = '2'");
    scripts.table("t", COLUMNS, "debezium-json", &inserts.chain(deletes).collect::<String>());

    for (grouping, count) in [
        ("", 1),
        ("GROUP BY TUMBLE(ts, INTERVAL '1' MINUTE)", 1),
        ("GROUP BY HOP(ts, INTERVAL '1' MINUTE, INTERVAL '20' MINUTE)", 20),
        ("GROUP BY SESSION(ts, INTERVAL '1' MINUTE)", 1),
    ] {
        assert_eq!(
            scripts.rows(&format!("SELECT {} FROM t {grouping}", CALLS.join(", "))),
            vec![RESULTS; count],
            "{grouping}"
        );
    }
}

#[test]
fn outliers_do_not_affect_an_over_result_after_leaving_the_frame() {
    let rows = OUTLIERS
        .iter()
        .chain(&["1.5", "3"])
        .zip(0..)
        .map(|(value, second)| format!("{value},{}\n", at(1000 * second).replace('T', " ")));
    let mut scripts = Scripts::new("");
    scripts.table("t", COLUMNS, "csv", &rows.collect::<String>());

    let calls = CALLS.map(|call| format!("{call} OVER w")).join(", ");
    for mode in ["streaming", "batch"] {
        scripts.changes(&format!("SET 'execution.runtime-mode' = '{mode}'"));
        for frame in ["ROWS 1 PRECEDING", "RANGE INTERVAL '1' SECOND PRECEDING"] {
            let rows = scripts.rows(&format!("SELECT v, {calls} FROM t WINDOW w AS (ORDER BY ts {frame})"));
            assert!(rows.contains(&format!("3, {RESULTS}")), "{mode}, {frame}: {rows:?}");
        }
    }
}

fn input() -> Vec<Field> {
    vec![bigint("k"), Field::new("x", TypeKind::Double.into())]
}

/// Restores an aggregation that spills after every batch. The `origin_prefix` `exact-` selects exact sums.
fn restore(origin_prefix: &str, state: &[StateSegment]) -> Harness {
    let aggregates = [F::Sum, F::VarPop, F::Avg, F::Count].map(|function| AggregateCall {
        origin: format!("{}{function:?}", if function == F::Count { "" } else { origin_prefix }),
        on_failure: OnFailure::DropRow,
        is_strict: false,
        ..call(&input(), function, &[1], false)
    });
    let results = aggregates.iter().map(|call| Field::new(call.name.clone(), call.data_type.clone()));
    let spec = GroupAggregateSpec {
        input: input(),
        keys: vec![0],
        output: [bigint("k")].into_iter().chain(results).collect(),
        aggregates: aggregates.to_vec(),
        input_changelog: true,
        emit_update_before: true,
        output_changelog: true,
    };
    let memory = Arc::new(StateMemory::new(1, std::env::temp_dir()));
    Harness::restore_within(memory, GroupAggregate::new(spec), state, 0, 1).unwrap()
}

/// Applies a change, and returns the emitted rows without their kinds.
fn apply(task: &mut Harness, change: &str) -> Vec<String> {
    task.push(0, batch(&input(), true, &[change]).unwrap()).unwrap();
    task.take().iter().map(|row| row[2..].to_owned()).collect()
}

#[test]
fn inexact_float_sum_state_is_restored_as_exact_and_survives_spills() {
    for seed in 0..8 {
        let mut random = Random(seed);
        let mut task = restore("", &[]);
        let mut current = String::new();
        for _ in 0..2 + seed {
            current = apply(&mut task, &format!("+I|1|{}", random.below(9999) as f64 / 7.0)).pop().unwrap();
        }

        let expected = current.clone();
        for kind in ["+I", "-D"] {
            for outlier in OUTLIERS {
                task = restore("exact-", &task.checkpoint(true).unwrap());
                apply(&mut task, "+I|2|1");
                let mut update = apply(&mut task, &format!("{kind}|1|{outlier}"));
                assert_eq!(update[0], current, "seed {seed}: the retraction repeats the emitted row");
                current = update.remove(1);
            }
        }
        assert_eq!(current, expected, "seed {seed}");
    }
}
