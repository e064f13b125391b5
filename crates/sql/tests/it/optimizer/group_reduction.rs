//! Tests the `group-reduction` rule over random changelogs. The rule makes an aggregation read a join of its
//! query instead of the whole table.

use std::fmt::Write as _;

use crate::join_support::Random;
use crate::script_support::Scripts;

const SALES_PRODUCTS_JOIN: &str = "sales s JOIN (SELECT * FROM products WHERE a < 3) p";

/// Inserts rows with two small random values, and then updates or deletes some.
fn changelog(random: &mut Random, count: u64) -> String {
    let row = |random: &mut Random, id: u64| {
        let mut value = || if random.below(9) == 0 { "null".to_owned() } else { random.below(7).to_string() };
        format!(r#"{{"id":{id},"a":{},"b":{}}}"#, value(), value())
    };
    let rows: Vec<String> = (0..count).map(|id| row(random, id)).collect();
    let mut text: String = rows.iter().flat_map(|row| [r#"{"op":"c","after":"#, row, "}\n"]).collect();
    for (id, old) in (0..).zip(rows) {
        match random.below(6) {
            0 => writeln!(text, r#"{{"op":"d","before":{old}}}"#).unwrap(),
            1 | 2 => writeln!(text, r#"{{"op":"u","before":{old},"after":{}}}"#, row(random, id)).unwrap(),
            _ => {}
        }
    }
    text
}

fn session(seed: u64) -> Scripts {
    let mut random = Random(seed);
    let mut scripts = Scripts::new(&format!("SET 'parallelism.default' = '{}'", 1 + seed % 2 * 2));
    for (name, count) in [("sales", 60), ("products", 7)] {
        let columns = "id INT, a INT, b INT, PRIMARY KEY (id) NOT ENFORCED";
        scripts.table(name, columns, "debezium-json", &changelog(&mut random, count));
    }
    scripts
}

/// Queries, and whether the rule applies to them.
fn queries() -> Vec<(String, bool)> {
    let correlated = |from: &str, subquery: &str| format!("SELECT s.id, (SELECT {subquery}) FROM {from}");
    let by_key = format!("{SALES_PRODUCTS_JOIN} ON s.a = p.id");
    let sums = "(SELECT a, SUM(b) AS total FROM sales GROUP BY a HAVING COUNT(*) > 4) g";
    let filtered_sales = by_key.replacen("sales", "(SELECT * FROM sales WHERE b > 1)", 1);
    let count = "COUNT(*) FROM sales t WHERE t.a = p.id";
    vec![
        (correlated(&by_key, count), true),
        (correlated(&by_key, "AVG(b + 1) FROM sales t WHERE t.a = s.a AND t.b < 5"), true),
        (correlated(&by_key, "MIN(id) FROM sales t WHERE t.a = s.a AND t.b = s.b"), true),
        (correlated(&filtered_sales, &format!("{count} AND t.b > 1")), true),
        (correlated(&format!("{by_key} LEFT JOIN products q ON s.b = q.id"), count), true),
        (format!("SELECT s.id, total FROM {sums} JOIN (SELECT s.* FROM {by_key}) s ON g.a = s.a"), true),
        (format!("SELECT s.id, total FROM {by_key} FULL JOIN {sums} ON g.a = s.a"), false),
        (format!("SELECT s.id, total FROM {by_key} RIGHT JOIN {sums} ON g.a = s.a"), false),
        // The rule does not apply if the join drops or duplicates rows of a group, or yields different
        // groups.
        (correlated(&filtered_sales, count), false),
        (correlated(&format!("{by_key} AND s.b > p.b"), count), false),
        (correlated(&format!("{by_key} AND s.b = p.b"), count), false),
        (
            correlated(
                &format!("{SALES_PRODUCTS_JOIN} ON s.a = p.b"),
                "COUNT(*) FROM sales t WHERE t.a = s.a",
            ),
            false,
        ),
        (correlated(&by_key, "COUNT(*) FROM sales t WHERE t.a = s.b"), false),
        (correlated(&by_key, "COUNT(*) FROM sales t WHERE t.b = s.a"), false),
        (correlated(&by_key, "COUNT(*) FROM products t WHERE t.a = s.a"), false),
        (correlated(&by_key.replace("JOIN", "LEFT JOIN"), "COUNT(*) FROM sales t WHERE t.a = s.a"), false),
        // The rule does not apply if the join would filter out no group.
        (correlated("sales s JOIN products p ON s.a = p.id", count), false),
    ]
}

fn with_and_without_rule(query: &str) -> [String; 2] {
    ["", "group-reduction"].map(|rules| format!("SET 'table.optimizer.disabled-rules' = '{rules}'; {query}"))
}

fn is_reduced(scripts: &mut Scripts, query: &str) -> bool {
    let [with, without] = with_and_without_rule(&format!("EXPLAIN {query}")).map(|script| {
        let text = scripts.changes(&script).concat();
        let (_, rest) = text.split_once("== Optimized Physical Plan ==\n").unwrap();
        rest.split_once("\n\n==").unwrap().0.to_owned()
    });
    with != without
}

#[test]
fn group_reduction_applies_only_if_the_join_preserves_whole_groups() {
    let mut scripts = session(0);
    for (query, expected) in queries() {
        assert_eq!(is_reduced(&mut scripts, &query), expected, "{query}");
    }
}

#[test]
fn group_reduction_shares_its_join_and_is_disabled_by_a_ttl() {
    let mut scripts = session(0);
    let (query, _) = &queries()[0];
    assert_eq!(super::join_count(&super::plan_job(&mut scripts, query).graph), 2);

    scripts.changes("SET 'table.exec.state.ttl' = '1 h'");
    assert!(!is_reduced(&mut scripts, query));
}

#[test]
fn group_reduction_preserves_the_results() {
    for seed in streamkeeper_test_rounds::seeds(1, 200) {
        let mut scripts = session(seed);
        for (query, _) in queries() {
            let [with, without] = with_and_without_rule(&query).map(|script| scripts.rows(&script));
            assert_eq!(with, without, "seed {seed}: {query}");
        }
    }
}
