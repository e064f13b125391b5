//! Long and deeply nested statements either run, or are rejected with the name of the limit. Tests run on 2
//! MiB stacks, as tasks do.

use crate::session::{lines, run};
use streamkeeper_sql::config;
use streamkeeper_sql::session::{Session, StatementResult};
use streamkeeper_sql_parser::parser::parse_script;

/// Filters a table of the ids 1 to 9 and a NULL, and returns the ids that satisfy `condition`.
fn matching_ids(condition: &str) -> String {
    let directory = tempfile::tempdir().expect("a directory");
    let input = directory.path().join("ids.csv");
    let output = directory.path().join("out");
    std::fs::write(&input, "1\n2\n3\n4\n5\n6\n7\n8\n9\n\n").expect("written");
    let script = format!(
        "CREATE TABLE t (id INT) WITH ('connector' = 'filesystem', 'path' = '{}', 'format' = 'csv', 'csv.null-literal' = '');
         CREATE TABLE o (id INT) WITH ('connector' = 'filesystem', 'path' = '{}', 'format' = 'csv');
         INSERT INTO o SELECT id FROM t WHERE {condition}",
        input.display(),
        output.display()
    );
    run(&script, 1);
    lines(&output).join(" ")
}

fn join_range(range: std::ops::Range<i32>, separator: &str, format_item: impl Fn(i32) -> String) -> String {
    range.map(format_item).collect::<Vec<_>>().join(separator)
}

#[test]
fn long_in_lists_are_evaluated() {
    let list = |range| join_range(range, ", ", |i| i.to_string());
    assert_eq!(matching_ids(&format!("id IN ({})", list(5..3_300))), "5 6 7 8 9");
    let long = list(5..20_000);
    assert_eq!(matching_ids(&format!("id IN ({long})")), "5 6 7 8 9");
    assert_eq!(matching_ids(&format!("id NOT IN ({long}, 2.0, CAST('3' AS BIGINT), id + 3 - 2)")), "1 4");
    assert_eq!(matching_ids(&format!("id NOT IN ({long}, NULL)")), "");
}

#[test]
fn long_operator_chains_are_evaluated() {
    assert_eq!(
        matching_ids(&format!("({})", join_range(5..3_000, " OR ", |i| format!("id = {i}")))),
        "5 6 7 8 9"
    );
    assert_eq!(matching_ids(&join_range(5..3_000, " AND ", |i| format!("id <> {i}"))), "1 2 3 4");
    assert_eq!(matching_ids(&format!("id + {} < 603", join_range(0..600, " + ", |_| "1".into()))), "1 2");
    assert_eq!(
        matching_ids(&format!(
            "CHAR_LENGTH('' || {}) > 300 + id",
            join_range(0..303, " || ", |_| "CAST(id AS STRING)".into())
        )),
        "1 2"
    );
    let cases = join_range(0..1_000, " ", |i| format!("WHEN {i} THEN {}", i % 2));
    assert_eq!(matching_ids(&format!("CASE id {cases} END = 1")), "1 3 5 7 9");
}

fn planned_task_count(script: &str) -> Result<Option<usize>, String> {
    let mut session = Session::new(config::new());
    let mut tasks = None;
    for statement in parse_script(script).map_err(|e| e.message)? {
        if let StatementResult::Job(job) = session.execute(&statement.node).map_err(|e| e.message)? {
            tasks = Some(job.graph.vertices.len());
        }
    }
    Ok(tasks)
}

#[test]
fn large_values_unions_and_cte_chains_are_planned() {
    let rows = join_range(0..20_000, ", ", |i| format!("({i}, 'a{i}')"));
    assert_eq!(planned_task_count(&format!("SELECT * FROM (VALUES {rows})")), Ok(Some(1)));
    let parts = join_range(0..1_000, " UNION ALL ", |i| format!("SELECT {i}"));
    assert_eq!(planned_task_count(&parts), Ok(Some(1)));
    let steps =
        join_range(1..100, ", ", |i| format!("c{i} AS (SELECT a + 1 AS a FROM c{} WHERE a > {i})", i - 1));
    assert_eq!(
        planned_task_count(&format!("WITH c0 AS (SELECT 1 AS a), {steps} SELECT * FROM c99")),
        Ok(Some(1))
    );
}

/// Each of these statements would exhaust the memory or the stack, or never finish planning.
#[test]
fn statements_that_exceed_plan_size_limits_are_rejected() {
    let assert_rejected = |script: &str, limit: &str| {
        let error = planned_task_count(script).expect_err("the statement exceeds a plan size limit");
        assert!(error.contains(limit), "{error}");
    };

    let mut calls = "a".to_owned();
    (0..40).for_each(|i| calls = format!("COALESCE({calls}, {i})"));
    assert_rejected(&format!("SELECT {calls} FROM (VALUES (1)) AS t (a)"), "4000000 nodes");

    let steps = join_range(1..700, ", ", |i| format!("c{i} AS (SELECT a + RAND() AS a FROM c{})", i - 1));
    assert_rejected(
        &format!("WITH c0 AS (SELECT 1 AS a), {steps} SELECT * FROM c699"),
        "more than 500 consecutive operators",
    );

    let one_row = "WITH t AS (SELECT 1 AS a)";
    let joins = join_range(0..5_000, " ", |i| format!("JOIN t t{i} ON t.a = t{i}.a"));
    assert_rejected(&format!("{one_row} SELECT 1 FROM t {joins}"), "more than 500 consecutive operators");
    let products = join_range(0..5_000, ", ", |i| format!("t t{i}"));
    assert_rejected(&format!("{one_row} SELECT 1 FROM {products}"), "more than 500 consecutive operators");

    let long = join_range(0..40, " || ", |_| "REPEAT('x', 16000000)".into());
    assert_rejected(&format!("SELECT * FROM (VALUES ({long}))"), "4000000 nodes");
    assert_rejected(&format!("SELECT REPLACE('{0}', 'a', '{0}')", "a".repeat(100_000)), "4000000 nodes");
}
