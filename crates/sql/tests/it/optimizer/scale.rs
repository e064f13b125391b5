//! Large queries are planned within the planner's step limit, which an exponential pass would exceed.

use std::fmt::Write as _;

use super::{join_count, plan_job, star_schema_session};

/// Views `v1` to `v{count}`, each defined by `body` over the previous one.
fn stacked_views(count: usize, body: &str) -> String {
    let mut script = "CREATE VIEW v0 AS SELECT customer AS id, home AS v FROM customers;".to_owned();
    for level in 1..=count {
        write!(script, "CREATE VIEW v{level} AS {};", body.replace("{below}", &format!("v{}", level - 1)))
            .unwrap();
    }
    script
}

#[test]
fn stacked_views_with_repeated_references_are_planned_once() {
    const VIEW_BODIES: [(&str, usize); 6] = [
        (
            "SELECT id, v + 1 AS v FROM {below} WHERE 100 / id > v UNION ALL SELECT id, v FROM {below} WHERE 100 / id <= v",
            0,
        ),
        ("SELECT a.id, GREATEST(a.v, b.v) AS v FROM {below} a JOIN {below} b ON a.id = b.id", 30),
        ("SELECT a.id, b.v FROM {below} a LEFT JOIN {below} b ON a.v = b.id WHERE a.id > 1", 30),
        ("SELECT a.id, a.v FROM {below} a, {below} b WHERE a.id = b.id AND a.v > 1 AND b.v < 9", 30),
        ("SELECT id, v FROM {below} WHERE id IN (SELECT v FROM {below})", 30),
        (
            "SELECT id, MAX(v) AS v FROM (SELECT * FROM {below} UNION ALL SELECT v, id FROM {below}) GROUP BY id",
            0,
        ),
    ];
    for ((body, joins), mode) in streamkeeper_test_rounds::pairs(&VIEW_BODIES, &["batch", "streaming"]) {
        let mut scripts = star_schema_session();
        scripts.changes(&format!("SET 'execution.runtime-mode' = '{mode}'; {}", stacked_views(30, body)));

        let query = "SELECT SUM(v) FROM v30 WHERE id > 3";
        let planned = join_count(&plan_job(&mut scripts, query).graph);
        assert!((joins..=2 * joins).contains(&planned), "{planned} joins in {mode} mode: {body}");
        let explained = scripts.changes(&format!("EXPLAIN {query}")).concat();
        assert!(explained.contains("Reused(reference_id=[1])"), "{explained}");
    }
}

#[test]
fn filter_over_stacked_case_expressions_stays_small() {
    let mut scripts = star_schema_session();
    scripts
        .changes(&stacked_views(40, "SELECT id, CASE WHEN v > 10 THEN v - 1 ELSE v END AS v FROM {below}"));
    assert_eq!(scripts.rows("SELECT COUNT(*) FROM v40 WHERE v > 9"), ["150"]);
}

#[test]
fn joins_of_many_tables_are_planned_without_a_cross_product() {
    for count in [10, 30, 60] {
        // The chain is listed with all even links first.
        let order = (0..count).step_by(2).chain((1..count).step_by(2));
        let tables = order.map(|at| format!("{} t{at} (k, v)", ["customers", "products", "regions"][at % 3]));
        let keys = (1..count).map(|at| format!("t{}.k + {at} = t{at}.k", at - 1));
        let from = tables.collect::<Vec<_>>().join(", ");
        let query = format!("SELECT t0.v FROM {from} WHERE {}", keys.collect::<Vec<_>>().join(" AND "));

        let mut scripts = star_schema_session();
        assert_eq!(join_count(&plan_job(&mut scripts, &query).graph), count - 1);
        assert_eq!(scripts.session.take_warnings(), [""; 0]);
    }
}
