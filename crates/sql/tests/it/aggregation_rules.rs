//! Tests of the optimizer rules for aggregations: where each applies, and that it changes no final row.

use std::fmt::Write as _;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::base::time::MAX_WATERMARK;
use streamkeeper_sql::session::StatementResult;
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction::{self, Count, Max, Sum};
use streamkeeper_sql_expr::spec::GroupAggregateSpec;
use streamkeeper_sql_operators::group_aggregate::{GroupAggregate, LocalGroupAggregate};
use streamkeeper_sql_operators::harness::{Harness, batch};
use streamkeeper_sql_parser::parser::parse_script;
use streamkeeper_types::schema::{Field, TypeKind};

use crate::join_support::{Random, bigint, sorted, string};
use crate::script_support::{RESTORE_VERSION_2, Scripts, debezium};
use crate::window::call;

const RULES: &[&str] = &["mini-batch", "final-aggregation", "local-aggregation", "hash-join"];

/// Keys with few, skewed, many and clustered values.
const KEYS: &[&str] = &["tag", "tag, flag", "hot", "id", "id / 4", "hot, tag", "MOD(id, 700), amount"];

/// Functions with a BIGINT result, including some that cannot have a local phase.
const CALLS: &[&str] = &[
    "COUNT(*)",
    "COUNT(tag)",
    "SUM(large)",
    "MIN(large)",
    "AVG(large)",
    "MAX(id) FILTER (WHERE flag)",
    "CAST(SUM(CAST(hot AS TINYINT)) AS BIGINT)",
    "CAST(AVG(amount) * 1000000 AS BIGINT)",
    "CAST(SUM(amount * amount * amount) AS BIGINT)",
    "CAST(CHAR_LENGTH(MAX(tag)) AS BIGINT)",
    "COUNT(DISTINCT hot)",
];

/// Consumers of the aggregation `$A`, which has the columns `x` and `y`.
const CONSUMERS: &[&str] = &[
    "SELECT * FROM $A",
    "SELECT * FROM $A WHERE MOD(x, 3) = 1",
    "SELECT * FROM $A ORDER BY x, y LIMIT 20",
    "SELECT COUNT(*), MAX(x), SUM(y) FROM $A",
    "SELECT MOD(x, 5), COUNT(*), MIN(y) FROM $A GROUP BY MOD(x, 5)",
    "SELECT c.id, COUNT(a.y) FROM cdc c LEFT JOIN (SELECT * FROM $A WHERE x > 2) a ON c.id = a.x GROUP BY c.id",
    "SELECT x, y FROM (SELECT *, ROW_NUMBER() OVER (ORDER BY y, x) AS r FROM $A) WHERE r <= 3",
    "SELECT * FROM $A UNION ALL SELECT COUNT(*), SUM(large) FROM events WHERE id < 0",
    "SELECT e.tag, COUNT(*), SUM(a.y) FROM events e LEFT JOIN $A a ON e.id = a.x GROUP BY e.tag",
    "SELECT COUNT(*) FROM events WHERE id < 200 AND hot NOT IN (SELECT x FROM $A)",
];

fn choose<'a>(random: &mut Random, choices: &[&'a str]) -> &'a str {
    choices[random.below(choices.len() as u64) as usize]
}

/// Declares a table over a directory of CSV files.
fn files_table(scripts: &mut Scripts, name: &str, columns: &str, files: &[String]) {
    let directory = scripts.directory.path().join(name);
    std::fs::create_dir(&directory).unwrap();
    for (number, content) in files.iter().enumerate() {
        std::fs::write(directory.join(number.to_string()), content).unwrap();
    }
    let options =
        format!("'connector' = 'filesystem', 'path' = '{name}', 'format' = 'csv', 'csv.null-literal' = ''");
    scripts.changes(&format!("CREATE TABLE {name} ({columns}) WITH ({options})"));
}

/// A session with the tables `events`, whose sums of `large` overflow, and `cdc`.
fn random_tables(random: &mut Random, rows: u64) -> Scripts {
    let mut files = vec![String::new(); 4];
    for id in 0..rows {
        let hot = if random.below(10) > 0 { 7 } else { random.below(100) };
        let tag = choose(random, &["a", "b", "ab", "a tag that is too long to be packed", ""]);
        let flag = choose(random, &["true", "false", ""]);
        let large = if random.below(4) > 0 { (random.bits() as i64).to_string() } else { String::new() };
        let amount = random.below(30);
        writeln!(files[(id * 4 / rows) as usize], "{id},{hot},{tag},{flag},{large},{amount}.25").unwrap();
    }

    let mut current = [None; 30];
    let mut events = Vec::new();
    for _ in 0..300 {
        let id = random.below(30) as usize;
        let is_deleted = current[id].is_some() && random.below(3) == 0;
        let after = (!is_deleted).then(|| (id as i32, random.below(6) as i32));
        events.push([std::mem::replace(&mut current[id], after), after]);
    }

    let mut scripts = Scripts::new("");
    let columns = "id BIGINT, hot BIGINT, tag STRING, flag BOOLEAN, large BIGINT, amount DECIMAL(12, 2)";
    files_table(&mut scripts, "events", columns, &files);
    scripts.table("cdc", "id INT PRIMARY KEY NOT ENFORCED, n INT", "debezium-json", &debezium(&events));
    scripts.reads_final_rows = true;
    scripts
}

fn random_aggregation(random: &mut Random, is_batch: bool) -> String {
    let calls = format!("{} AS x, {} AS y", choose(random, CALLS), choose(random, CALLS));
    match random.below(8) {
        0 => format!("(SELECT {calls} FROM events)"),
        1 => "(SELECT DISTINCT hot AS x, MOD(id, 50) AS y FROM events)".to_owned(),
        2 if !is_batch => {
            "(SELECT COUNT(DISTINCT id / 2) AS x, MAX(CAST(id AS BIGINT)) AS y FROM cdc GROUP BY n)"
                .to_owned()
        }
        _ => format!("(SELECT {calls} FROM events GROUP BY {})", choose(random, KEYS)),
    }
}

#[test]
fn random_aggregations_have_the_same_final_rows_with_any_rules() {
    for seed in streamkeeper_test_rounds::seeds(8, 1000) {
        let random = &mut Random(seed);
        let mut scripts = random_tables(random, if seed % 16 == 0 { 40_000 } else { 1_500 });
        let consumer = CONSUMERS[seed as usize % CONSUMERS.len()];
        let is_batch = !consumer.contains("cdc") && random.below(3) == 0;
        let query = consumer.replace("$A", &random_aggregation(random, is_batch));

        let mode = if is_batch { "batch" } else { "streaming" };
        scripts.changes(&format!("SET 'execution.runtime-mode' = '{mode}'"));
        let expected = scripts.rows(&format!("SET 'table.optimizer.disabled-rules' = 'all'; {query}"));

        for disabled in ["", choose(random, RULES)] {
            let settings = format!(
                "SET 'table.optimizer.disabled-rules' = '{disabled}'; SET 'parallelism.default' = '{}';
                 SET 'table.optimizer.agg-phase-strategy' = '{}'; SET 'table.exec.state.ttl' = '{}';",
                choose(random, &["1", "2", "5"]),
                choose(random, &["AUTO", "AUTO", "TWO_PHASE"]),
                choose(random, &["0 s", "0 s", "1 h"]),
            );
            assert!(
                scripts.rows(&format!("{settings} {query}")) == expected,
                "seed {seed}: {settings} {query}"
            );
        }
    }
}

#[test]
fn intermediate_updates_are_omitted_only_if_no_consumer_observes_them() {
    let mut scripts = Scripts::new("");
    scripts.table("t", "k INT, v INT", "csv", "1,1\n2,5\n1,2\n");
    let sums = "SELECT k, SUM(v) AS s FROM t GROUP BY k";
    let each_change = ["+I[1, 1]", "+I[2, 5]", "-U[1, 1]", "+U[1, 3]"];
    assert_eq!(scripts.changes(sums), each_change);

    scripts.reads_final_rows = true;
    assert_eq!(scripts.changes(sums), ["+I[1, 3]", "+I[2, 5]"]);
    assert_eq!(scripts.rows(&format!("SELECT LAST_VALUE(s) FROM ({sums})")), ["3"]);
    scripts.changes(&format!("CREATE VIEW sums AS {sums}"));
    assert_eq!(scripts.changes("SELECT * FROM TO_CHANGELOG(input => TABLE sums)").len(), 4);

    assert_eq!(
        scripts.changes(&format!("SET 'table.exec.mini-batch.enabled' = 'false'; {sums}")),
        each_change
    );
}

/// The names of the operators of a job that is planned at parallelism 2, but never run.
fn operator_names(settings: &str, insert: &str) -> String {
    let mut scripts = Scripts::new(&format!("SET 'parallelism.default' = '2'; {settings}"));
    scripts.table("t", "k INT, v BIGINT, f DOUBLE", "csv", "");
    scripts.changes(
        "CREATE TABLE documents (k INT PRIMARY KEY NOT ENFORCED, v BIGINT)
           WITH ('connector' = 'opensearch', 'hosts' = 'http://127.0.0.1:1', 'index' = 'unused');
         CREATE TABLE printed (k INT, v BIGINT) WITH ('connector' = 'print')",
    );

    let insert = parse_script(insert).unwrap().remove(0);
    let Ok(StatementResult::Job(job)) = scripts.session.execute(&insert.node) else {
        panic!("expected a job")
    };
    job.graph.vertices.iter().map(|vertex| vertex.name.as_str()).collect::<Vec<_>>().join("; ")
}

#[test]
fn local_phase_is_planned_only_if_it_preserves_the_results() {
    let is_local =
        |settings: &str, insert: &str| operator_names(settings, insert).contains("LocalGroupAggregate");
    let upsert = "INSERT INTO documents SELECT k, SUM(v) FROM t GROUP BY k";
    let print = upsert.replace("documents", "printed");
    let batch = "SET 'execution.runtime-mode' = 'batch'";

    assert!(is_local("", upsert));
    assert!(is_local(batch, &print));
    assert!(is_local("SET 'table.exec.mini-batch.enabled' = 'true'", &print));

    assert!(!is_local("", &print));
    assert!(!is_local(RESTORE_VERSION_2, upsert));
    assert!(!is_local("", &format!("EXECUTE STATEMENT SET BEGIN {upsert}; {print}; END")));
    assert!(!is_local("", &upsert.replace("GROUP BY k", "GROUP BY k, f")), "the last row of each key wins");
    for call in ["COUNT(DISTINCT v)", "LAST_VALUE(v)", "CAST(SUM(f) AS BIGINT)", "CAST(MIN(f) AS BIGINT)"] {
        assert!(!is_local(batch, &upsert.replace("SUM(v)", call)), "{call}");
    }
    for setting in [
        "'parallelism.default' = '1'",
        "'table.exec.mini-batch.enabled' = 'false'",
        "'table.optimizer.agg-phase-strategy' = 'ONE_PHASE'",
        "'table.optimizer.disabled-rules' = 'local-aggregation'",
    ] {
        assert!(!is_local(&format!("SET {setting}"), upsert), "{setting}");
    }
}

#[test]
fn join_below_a_sorted_aggregation_stores_only_one_input() {
    let insert =
        "INSERT INTO printed SELECT a.k, COUNT(b.v) FROM t a LEFT JOIN t b ON a.v = b.k GROUP BY a.k";
    assert!(!operator_names("", insert).contains("HashJoin"));

    let sorted = format!("{insert} ORDER BY 2 LIMIT 3");
    assert!(operator_names("", &sorted).contains("HashJoin"));
    for setting in
        ["'table.exec.state.ttl' = '1 h'", "'table.optimizer.disabled-rules' = 'final-aggregation'"]
    {
        assert!(!operator_names(&format!("SET {setting}"), &sorted).contains("HashJoin"), "{setting}");
    }
}

#[test]
fn decimal_sum_skips_local_aggregation_if_a_partial_sum_could_overflow() {
    let large = format!("6{}", "0".repeat(37));
    let columns = [Field::new("v", TypeKind::Decimal { precision: 38, scale: 0 }.into())];

    let spec = spec_of(&columns, &[], &[(Sum, 0)]);
    let mut local = Harness::open(LocalGroupAggregate::new(spec)).unwrap();
    local.push(0, batch(&columns, false, &[&large, &large]).unwrap()).unwrap();
    assert_eq!(local.take().len(), 2);
}

fn spec_of(input: &[Field], keys: &[usize], calls: &[(AggregateFunction, usize)]) -> GroupAggregateSpec {
    let aggregates: Vec<_> =
        calls.iter().map(|(function, arg)| call(input, *function, &[*arg], false)).collect();
    let mut output: Vec<Field> = keys.iter().map(|key| input[*key].clone()).collect();
    output.extend(aggregates.iter().map(|call| Field::new(call.name.clone(), call.data_type.clone())));
    GroupAggregateSpec {
        input: input.to_vec(),
        keys: keys.to_vec(),
        aggregates,
        input_changelog: false,
        emit_update_before: false,
        output,
        output_changelog: false,
    }
}

#[test]
fn local_aggregation_is_bypassed_while_its_reduction_is_low() {
    let columns = [bigint("k"), bigint("v")];
    let spec = spec_of(&columns, &[0], &[(Sum, 1)]);
    let rows_with_keys = |keys: usize| {
        let lines: Vec<String> = (0..8192).map(|row| format!("{}|1", row % keys)).collect();
        batch(&columns, false, &lines.iter().map(String::as_str).collect::<Vec<_>>()).unwrap()
    };
    let unique = rows_with_keys(8192);
    let repeated = rows_with_keys(2);

    for (may_bypass, bypassed_batches) in [(true, 32), (false, 0)] {
        let mut local =
            Harness::open(LocalGroupAggregate::new(spec.clone()).with_bypass(may_bypass)).unwrap();
        let mut emitted_rows = |rows: &RecordBatch| {
            local.push(0, rows.clone()).unwrap();
            local.take_batches().iter().map(RecordBatch::num_rows).sum::<usize>()
        };

        assert_eq!([emitted_rows(&repeated), emitted_rows(&unique)], [2, 8192]);
        let emitted: Vec<usize> = (0..34).map(|_| emitted_rows(&repeated)).collect();
        assert_eq!(emitted, [vec![8192; bypassed_batches], vec![2; 34 - bypassed_batches]].concat());
    }
}

/// A rescale from or to one subtask adds or removes the local phase, and may reuse the running global phase.
#[test]
fn global_aggregation_merges_raw_rows_and_partial_results_into_one_state() {
    let columns = [bigint("v"), string("s"), bigint("k")];
    let spec = spec_of(&columns, &[2], &[(Count, 0), (Sum, 0), (Max, 1)]);
    let rows = batch(&columns, false, &["1|a|7", "null|c|7", "5|null|null"]).unwrap();
    let global = || GroupAggregate::new(spec.clone()).at_end();

    let mut local = Harness::open(LocalGroupAggregate::new(spec.clone()).with_buffering(true)).unwrap();
    let mut task = Harness::open(global()).unwrap();
    task.push(0, rows.clone()).unwrap();
    for _ in 0..2 {
        local.push(0, rows.clone()).unwrap();
    }
    assert!(local.take_batches().is_empty());
    assert!(local.snapshot().unwrap().is_empty());
    local.take_batches().into_iter().for_each(|partial| task.push(0, partial).unwrap());

    let mut task = Harness::restore(global(), &task.snapshot().unwrap(), 0, 1).unwrap();
    task.push(0, rows).unwrap();
    task.watermark(MAX_WATERMARK).unwrap();
    assert_eq!(sorted(task.take()), ["+I[7, 4, 4, c]", "+I[null, 4, 20, null]"]);
}

#[test]
fn mini_batch_emits_an_unchanged_result_again_when_configured() {
    let columns = [bigint("k"), bigint("v")];
    let spec = GroupAggregateSpec { output_changelog: true, ..spec_of(&columns, &[0], &[(Sum, 1)]) };
    let operator = GroupAggregate::new(spec).with_mini_batch(true).with_unchanged_results(true);
    let mut task = Harness::open(operator).unwrap();

    task.push(0, batch(&columns, false, &["1|5"]).unwrap()).unwrap();
    task.push(0, batch(&columns, false, &["1|1", "1|-1"]).unwrap()).unwrap();
    assert_eq!(task.take(), ["+I[1, 5]", "+U[1, 5]"]);
}

#[test]
fn slicing_preserves_the_results_of_windows_with_grouping_sets() {
    const WINDOWS: &[&str] = &[
        "HOP(TABLE t, DESCRIPTOR(ts), INTERVAL '2' SECOND, INTERVAL '10' SECOND)",
        "HOP(TABLE t, DESCRIPTOR(ts), INTERVAL '4' SECOND, INTERVAL '10' SECOND)",
        "CUMULATE(TABLE t, DESCRIPTOR(ts), INTERVAL '3' SECOND, INTERVAL '12' SECOND)",
        "TUMBLE(TABLE t, DESCRIPTOR(ts), INTERVAL '5' SECOND)",
    ];
    const SETS: &[&str] =
        &["ROLLUP (a, b)", "CUBE (a, b)", "GROUPING SETS ((a), (b), ())", "window_time, a, ROLLUP (b)"];
    const SLICED_CALLS: &[&str] =
        &["SUM(v)", "COUNT(DISTINCT v)", "MAX(v) FILTER (WHERE a > 0)", "AVG(v * 1.5)"];
    const UNSLICED_CALLS: &[&str] = &["LAST_VALUE(v)", "SUM(v / 3e0)", "MAX(window_end)"];

    for seed in streamkeeper_test_rounds::seeds(4, 500) {
        let random = &mut Random(seed);
        let mut content = String::new();
        for row in 0..150 {
            // Some rows are late for some or all of their windows.
            let second = 30 + row / 2 - if random.below(8) == 0 { random.below(20) } else { 0 };
            let b = choose(random, &["x", "y", ""]);
            let time = format!("2026-01-01 00:{:02}:{:02}", second / 60, second % 60);
            writeln!(content, "{},{b},{},{time}", random.below(3), random.below(9)).unwrap();
        }

        let mut scripts = Scripts::new(&format!(
            "SET 'parallelism.default' = '{}'; SET 'execution.runtime-mode' = '{}'",
            choose(random, &["1", "3"]),
            choose(random, &["streaming", "streaming", "batch"]),
        ));
        let columns = "a INT, b STRING, v INT, ts TIMESTAMP(3), WATERMARK FOR ts AS ts - INTERVAL '1' SECOND";
        scripts.table("t", columns, "csv", &content);

        let is_sliced = seed % 4 > 0;
        let query = format!(
            "SELECT window_start, window_end, a, b, GROUPING(a, b), COUNT(*), {} FROM TABLE({}) {}
             GROUP BY window_start, window_end, {}",
            choose(random, if is_sliced { SLICED_CALLS } else { UNSLICED_CALLS }),
            choose(random, WINDOWS),
            choose(random, &["", "WHERE v <> 3"]),
            choose(random, SETS),
        );
        let explained = scripts.changes(&format!("EXPLAIN {query}")).concat();
        let (_, plan) = explained.split_once("== Optimized Execution Plan ==").unwrap();
        assert_eq!(plan.contains("WindowTableFunction"), !is_sliced, "seed {seed}: {plan}");

        let sliced = scripts.rows(&query);
        let copied =
            scripts.rows(&format!("SET 'table.optimizer.disabled-rules' = 'window-slices'; {query}"));
        assert!(!sliced.is_empty() && sliced == copied, "seed {seed}: {query}");
    }
}
