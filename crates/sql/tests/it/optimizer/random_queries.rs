//! Runs random queries with no rules, with all, and with a random subset, and compares the rows.

use streamkeeper_dataflow::snapshot::plan::PlanRecord;
use streamkeeper_sql_planner::plan::features::Feature;

use super::generator::Generator;
use crate::join_support::Random;
use crate::script_support::Scripts;

#[test]
fn random_queries_have_the_same_rows_with_any_rules() {
    let seeds = streamkeeper_test_rounds::seeds(4, 5_000);
    let mut compared = 0;
    for seed in seeds.clone() {
        compared += u64::from(check_random_query(seed));
    }
    assert!(compared * 2 >= seeds.end - seeds.start, "only {compared} queries had rows");
}

/// Checks that a random query returns the same rows with and without optimizer rules. Returns whether it has
/// any rows.
fn check_random_query(seed: u64) -> bool {
    let is_batch = seed.is_multiple_of(2);
    let mode = if is_batch { "batch" } else { "streaming" };
    let mut scripts = Scripts::new(&format!("SET 'execution.runtime-mode' = '{mode}'"));
    let mut generator = Generator::new(Random(seed), is_batch, &mut scripts);
    let query = generator.query();
    let without = |rules: &str| {
        format!("-- seed {seed}, {mode}\nSET 'table.optimizer.disabled-rules' = '{rules}';\n{query}")
    };

    let expected = match scripts.try_rows(&without("all")) {
        Ok(rows) => rows,
        // Skip a query that divides by zero without rules: a rule may avoid that error, but must not cause
        // one.
        Err(error) if error.to_lowercase().contains("zero") => return false,
        Err(error) => panic!("{}: {error}", without("all")),
    };

    if generator.one_in(3) {
        scripts.changes("SET 'parallelism.default' = '3'");
    }
    assert_eq!(scripts.rows(&without("")), expected, "{}", without(""));

    if generator.one_in(3) {
        // Plan without statistics, as for unbounded tables. A plan record with any decision disables them.
        let mut replay = PlanRecord::default();
        replay.decisions.insert("planned".to_owned(), String::new());
        scripts.session.fix_plan(replay).unwrap();
    }
    let rules = Feature::ALL.iter().map(|rule| rule.rule_name());
    let subset = rules.filter(|_| generator.one_in(3)).collect::<Vec<_>>().join(";");
    assert_eq!(scripts.rows(&without(&subset)), expected, "{}", without(&subset));
    !expected.is_empty()
}
