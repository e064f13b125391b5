//! Hash joins in whole jobs. The regular join, without its range index, is the oracle for their rows.

use crate::join_support::Random;
use crate::script_support::Scripts;

const BATCH: &str = "SET 'execution.runtime-mode' = 'batch'";

const CONDITIONS: &[&str] = &[
    "a.k = b.k",
    "a.k = b.k + 1 AND a.n <> b.n",
    "a.s = b.s AND a.k IS NOT DISTINCT FROM b.k",
    "a.n BETWEEN b.n AND b.n + b.k",
    "b.n BETWEEN a.n - 2 AND a.n + 1",
    "a.k / 5 = b.k / 5 AND a.n > b.n AND a.d <= b.d",
    "a.f >= b.f AND a.n < b.n - 50",
    "a.f < b.f AND b.d < a.d - 20",
    "a.d > b.n + 3",
    "a.n + b.n = 17",
];

fn with_random_tables(seed: u64) -> Scripts {
    let mut random = Random(seed);
    let mut scripts = Scripts::new(BATCH);
    for name in ["a", "b"] {
        let mut content = String::new();
        for _ in 0..90 {
            let float = ["-0.0", "0.0", "1.5", "-2.5", "\"NaN\"", "\"-Infinity\""][random.below(6) as usize];
            let values = [
                ("k", random.below(8).to_string()),
                ("n", random.below(60).to_string()),
                ("d", format!("{}.5", random.below(30))),
                ("f", float.to_owned()),
                ("s", format!("\"s{}\"", random.below(9))),
            ];
            let present = values.iter().filter(|_| random.below(15) > 0);
            let fields: Vec<_> = present.map(|(field, value)| format!("\"{field}\":{value}")).collect();
            content += &format!("{{{}}}\n", fields.join(","));
        }
        scripts.table(name, "k INT, n BIGINT, d DECIMAL(5, 1), f DOUBLE, s STRING", "json", &content);
    }
    scripts
}

fn random_query(random: &mut Random) -> String {
    let on = CONDITIONS[random.below(CONDITIONS.len() as u64) as usize];
    let hint = ["", "/*+ BROADCAST(a) */", "/*+ BROADCAST(b) */", "/*+ SHUFFLE_HASH(a) */"]
        [random.below(4) as usize];
    let column = ["k", "n", "d", "f", "s"][random.below(5) as usize];
    match random.below(8) as usize {
        kind @ 0..4 => {
            let kind = ["INNER", "LEFT", "RIGHT", "FULL"][kind];
            format!("SELECT {hint} a.{column}, b.n FROM a {kind} JOIN b ON {on}")
        }
        4 => format!("SELECT {column} FROM a WHERE EXISTS (SELECT 1 FROM b WHERE {on})"),
        5 => format!("SELECT {column} FROM a WHERE NOT EXISTS (SELECT 1 FROM b WHERE {on})"),
        6 => format!("SELECT * FROM a WHERE {column} NOT IN (SELECT {column} FROM b WHERE n < 5)"),
        _ => format!("SELECT n FROM a WHERE {column} < (SELECT MAX({column}) FROM a WHERE k = 1)"),
    }
}

#[test]
fn random_hash_joins_match_the_regular_join() {
    for seed in streamkeeper_test_rounds::seeds(18, 3_000) {
        let mut scripts = with_random_tables(seed);
        let query = random_query(&mut Random(!seed));
        scripts.changes(&format!("SET 'parallelism.default' = '{}'", 1 + seed % 3));
        let [hashed, indexed, expected] = ["", "hash-join", "all"]
            .map(|rules| scripts.rows(&format!("SET 'table.optimizer.disabled-rules' = '{rules}'; {query}")));
        assert_eq!(hashed, expected, "seed {seed}: {query}");
        assert_eq!(indexed, expected, "seed {seed}: {query}");
    }
}

#[test]
fn runtime_filters_through_joins_and_aggregations_do_not_change_the_rows() {
    for seed in streamkeeper_test_rounds::seeds(16, 1_000) {
        let mut random = Random(!seed);
        let mut scripts = with_random_tables(seed);
        scripts.table("c", "k INT, n BIGINT", "json", "{\"k\":1,\"n\":3}\n{\"k\":5,\"n\":17}\n{\"n\":4}\n");
        let input = match random.below(6) as usize {
            kind @ 0..4 => {
                let kind = ["INNER", "LEFT", "RIGHT", "FULL"][kind];
                format!("SELECT a.k, b.n FROM a {kind} JOIN b ON a.s = b.s WHERE a.d > 2 OR b.d IS NULL")
            }
            4 => "SELECT k, COUNT(*) n FROM a GROUP BY k".to_owned(),
            _ => "SELECT k, n FROM a ORDER BY n, k LIMIT 30".to_owned(),
        };
        let kind = ["INNER", "INNER", "LEFT", "RIGHT"][random.below(4) as usize];
        let key = ["k", "n"][random.below(2) as usize];
        let query = format!("SELECT * FROM ({input}) t {kind} JOIN c ON t.{key} = c.{key}");

        let rows = scripts.rows(&format!("SET 'parallelism.default' = '{}'; {query}", 1 + seed % 3));
        let expected = scripts.rows(&format!("SET 'table.optimizer.disabled-rules' = 'all'; {query}"));
        assert_eq!(rows, expected, "seed {seed}: {query}");
    }
}

/// The shared scan is slow, so the keys of the join with `c` reach the filter before the aggregation in time.
#[test]
fn runtime_filters_with_the_keys_of_an_earlier_join_do_not_change_the_rows() {
    for seed in streamkeeper_test_rounds::seeds(10, 300) {
        let mut random = Random(!seed);
        let mut scripts = Scripts::new(BATCH);
        scripts.table("c", "k INT, n BIGINT", "json", "{\"k\":1,\"n\":3}\n{\"k\":5,\"n\":17}\n{\"n\":4}\n");
        scripts.changes(
            "CREATE TABLE s (id INT) WITH ('connector' = 'datagen', 'rows-per-second' = '4000', \
             'fields.id.kind' = 'sequence', 'fields.id.start' = '1', 'fields.id.end' = '600'); \
             CREATE VIEW f AS SELECT id, NULLIF(id % 11, 2) k, CAST(id % 19 AS BIGINT) n FROM s",
        );

        let mut pick = |choices: &[&'static str]| choices[random.below(choices.len() as u64) as usize];
        let first_kind = pick(&["INNER", "INNER", "INNER", "LEFT", "RIGHT", "FULL"]);
        let on = pick(&[
            "f.k = c.k",
            "f.n = c.n AND f.k = c.k",
            "f.n = c.n + 1 AND f.k = c.k",
            "f.k = c.n",
            "f.k IS NOT DISTINCT FROM c.k",
        ]);
        let key = pick(&["f.k", "f.k", "c.k", "f.k + 1"]);
        let second_kind = pick(&["LEFT", "LEFT", "INNER", "FULL"]);
        let query = format!(
            "SELECT /*+ SHUFFLE_HASH(j) */ * FROM (SELECT id, {key} AS k FROM f {first_kind} JOIN c ON {on}) j \
             {second_kind} JOIN (SELECT k, SUM(id) total FROM f GROUP BY k) t ON j.k = t.k"
        );

        let rows = scripts.rows(&format!("SET 'parallelism.default' = '{}'; {query}", 1 + seed % 3));
        let expected = scripts.rows(&format!("SET 'table.optimizer.disabled-rules' = 'all'; {query}"));
        assert_eq!(rows, expected, "seed {seed}: {query}");
    }
}

#[test]
fn joins_over_shared_scans_do_not_deadlock() {
    let mut scripts = Scripts::new(BATCH);
    for name in ["a", "b"] {
        scripts.changes(&format!(
            "CREATE TABLE {name} (id BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '1000000000', \
             'fields.id.kind' = 'sequence', 'fields.id.start' = '1', 'fields.id.end' = '300000')"
        ));
    }

    let self_join = "SELECT COUNT(*) FROM a WHERE id > (SELECT AVG(id) FROM a)";
    let crossed = "SELECT COUNT(*) FROM (SELECT id FROM a WHERE id IN (SELECT id FROM b WHERE id % 4 = 0) \
                   UNION ALL SELECT id FROM b WHERE id IN (SELECT id FROM a WHERE id % 4 = 1))";
    for query in [self_join, crossed] {
        assert_eq!(scripts.rows(query), ["150000"], "{query}");
    }
}

#[test]
fn explain_shows_the_build_side_and_the_indexes() {
    let mut scripts = with_random_tables(0);
    scripts.changes("SET 'parallelism.default' = '2'");
    let mut assert_plan_has = |query: &str, expected: &[&str]| {
        let plan = scripts.changes(&format!("EXPLAIN {query}")).concat();
        assert!(expected.iter().all(|part| plan.contains(part)) && !plan.contains("Sort"), "{plan}");
    };
    assert_plan_has("SELECT * FROM a FULL JOIN b ON a.k = b.k", &["HashJoin(", "build=[", "hash[k]"]);
    assert_plan_has("SELECT * FROM a JOIN b ON a.n BETWEEN b.n AND b.k", &["rangeIndex=[", "[broadcast]"]);
    assert_plan_has("SELECT * FROM a WHERE k NOT IN (SELECT k FROM b)", &["nullAwareKey=[k]"]);
}
