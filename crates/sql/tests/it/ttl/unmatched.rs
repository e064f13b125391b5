//! Retractions that match no stored row are counted, and fail the job unless a setting explains them.

use std::time::Duration;

use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;
use streamkeeper_sql_expr::spec::JoinKind;
use streamkeeper_sql_operators::harness::Harness;

use super::TTL;
use super::entries::{aggregate, changes, join, lag, materializer, top_3};
use crate::script_support::{Scripts, debezium};

#[test]
fn unmatched_retractions_are_counted_and_fail_only_without_a_ttl() {
    for ttl in [Duration::ZERO, TTL] {
        let count = || aggregate(&[AggregateFunction::Count], true, ttl);
        let tasks = [
            ("join", Harness::open(join(JoinKind::Inner, true, ttl))),
            ("semi join", Harness::open(join(JoinKind::Semi, true, ttl))),
            ("Top-N", Harness::open(top_3(true, true, ttl))),
            ("OVER", Harness::open(lag(ttl))),
            ("materializer", Harness::open(materializer(ttl))),
            ("aggregation", Harness::open(count())),
            ("mini-batch", Harness::open(count().with_mini_batch(true))),
        ];
        for (name, task) in tasks {
            let mut task = task.unwrap();
            task.push(0, changes(&["+I|1|1", "-U|1|1", "+U|1|2", "-D|1|2"])).unwrap();
            assert!(task.metrics.own.snapshot().is_empty(), "{name}");

            let result = task.push(0, changes(&["-D|1|2", "-U|2|1", "+U|2|2"]));
            assert_eq!(task.metrics.own.counter("numUnmatchedRetractions").get(), 2, "{name}");
            assert_eq!(result.is_err(), ttl.is_zero(), "{name}");
        }
    }
}

#[test]
fn changelog_without_its_first_rows_fails_unless_it_is_deduplicated_or_skips_rows() {
    let mut scripts = Scripts::new("");
    let events = debezium(&[[Some((1, 3)), None], [None, Some((2, 4))]]);
    scripts.table("t", "id INT, n INT", "debezium-json", &events);
    let query = |hint: &str| format!("SELECT id, SUM(n) FROM t {hint} GROUP BY id");

    scripts.assert_fails(&query(""), "unmatched retractions");
    assert_eq!(
        scripts.rows(&query("/*+ OPTIONS('debezium-json.ignore-parse-errors' = 'true') */")),
        ["2, 4"]
    );

    scripts.changes(
        "ALTER TABLE t ADD PRIMARY KEY (id) NOT ENFORCED; SET 'table.exec.source.cdc-events-duplicate' = 'true'",
    );
    assert_eq!(scripts.rows(&query("")), ["2, 4"]);
}
