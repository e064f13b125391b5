//! Runs queries over random histories, and checks their changelogs against the final rows and the derived keys.

use std::collections::BTreeSet;

use super::{COLUMNS, cdc_table, explain_keys, random_table};
use crate::join_support::Random;
use crate::script_support::Scripts;

/// Query templates over the relations `$L` and `$R`. Inputs and results have the columns `x`, `y` and `z`.
const OPERATORS: &[&str] = &[
    "SELECT l.x, r.y, l.z + r.z AS z FROM $L l $JOIN $R r ON l.x = r.x",
    "SELECT l.x, l.y, r.z FROM $L l $JOIN $R r ON l.y = r.x",
    "SELECT l.x, r.x AS y, r.y AS z FROM $L l $JOIN $R r ON l.y = r.y AND l.z <= r.z",
    "SELECT r.x, l.x AS y, l.z FROM $L l $JOIN $R r ON l.x + 1 = r.x AND l.y <> r.y",
    "SELECT * FROM $L l WHERE EXISTS (SELECT 1 FROM $R r WHERE r.y = l.x AND r.z >= l.z)",
    "SELECT * FROM $L l WHERE NOT EXISTS (SELECT 1 FROM $R r WHERE r.x = l.y AND r.y > l.z)",
    "SELECT * FROM $L l WHERE x NOT IN (SELECT y FROM $R r WHERE z > 3)",
    "SELECT y AS x, MIN(x) AS y, SUM(z) AS z FROM $L GROUP BY y",
    "SELECT * FROM $L WHERE z <> 4",
    "SELECT x, y, SUM(z) OVER (PARTITION BY y ORDER BY x) AS z FROM $L",
    "SELECT x, y, z FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY y ORDER BY z, x) AS r FROM $L) WHERE r <= 2",
    "SELECT x, y, r AS z FROM (SELECT *, ROW_NUMBER() OVER (ORDER BY y, x) AS r FROM $L) WHERE r <= 5",
    "SELECT x, 0 AS y, z FROM $L UNION ALL SELECT x, 1, z FROM $R",
];

const SOURCES: &[&str] = &[
    "SELECT id AS x, n AS y, n AS z FROM a",
    "SELECT id AS x, NULLIF(n, 0) AS y, CAST(origin AS INT) AS z FROM a",
    "SELECT id AS x, n AS y, CAST(origin AS INT) AS z FROM b",
    "SELECT n AS x, MOD(id, 3) AS y, 1 AS z FROM b",
];

pub(super) fn choose<'a>(random: &mut Random, choices: &[&'a str]) -> &'a str {
    choices[random.below(choices.len() as u64) as usize]
}

fn random_query(random: &mut Random, depth: u32) -> String {
    if depth == 0 {
        return choose(random, SOURCES).to_owned();
    }
    choose(random, OPERATORS)
        .replace("$JOIN", choose(random, &["JOIN", "LEFT JOIN", "RIGHT JOIN", "FULL JOIN"]))
        .replace("$L", &format!("({})", random_query(random, depth - 1)))
        .replace("$R", &format!("({})", random_query(random, depth / 2)))
}

/// The upsert keys that EXPLAIN claims for a query, as positions of `x`, `y` and `z`.
fn claimed_keys(scripts: &mut Scripts, query: &str) -> Vec<Vec<usize>> {
    let plan = explain_keys(scripts, query);
    let (_, keys) = plan.lines().next().unwrap().split_once("upsertKeys=[").unwrap();
    keys.split('[').skip(1).map(|key| key.chars().filter_map(|name| "xyz".find(name)).collect()).collect()
}

pub(super) fn inserts_and_retractions_alternate(changes: &[String], key: &[usize]) -> bool {
    let mut present = BTreeSet::new();
    changes.iter().all(|change| {
        let values: Vec<&str> = change[3..change.len() - 1].split(", ").collect();
        let key: Vec<&str> = key.iter().map(|column| values[*column]).collect();
        if change.starts_with('+') { present.insert(key) } else { present.remove(&key) }
    })
}

#[test]
fn random_changelogs_are_correct_and_ordered_by_their_upsert_keys() {
    for seed in streamkeeper_test_rounds::seeds(4, 1500) {
        let mut random = Random(seed);
        let mut settled = Scripts::new("SET 'execution.runtime-mode' = 'batch'");
        let mut changing = Scripts::new(&format!(
            "SET 'parallelism.default' = '{}'; SET 'table.exec.mini-batch.enabled' = '{}';
             SET 'table.exec.state.ttl' = '{}'",
            choose(&mut random, &["1", "3"]),
            choose(&mut random, &["true", "true", "false"]),
            choose(&mut random, &["0 s", "0 s", "1 h"]),
        ));
        for name in ["a", "b"] {
            random_table(&mut random, name, &mut changing, &mut settled);
        }
        let query = random_query(&mut random, 1 + seed as u32 % 3);

        // Aggregate before comparing, because a retraction in the raw changelog has its own metadata and
        // would not match its row.
        let counted = format!("SELECT x, y, z, COUNT(*) FROM ({query}) GROUP BY x, y, z");
        assert_eq!(changing.rows(&counted), settled.rows(&counted), "seed {seed}: {query}");

        let query = query.replace("CAST(origin AS INT)", "MOD(id + n, 6)");
        for key in claimed_keys(&mut changing, &query) {
            assert!(
                inserts_and_retractions_alternate(&changing.changes(&query), &key),
                "seed {seed}, key {key:?}: {query}"
            );
        }
    }
}

#[test]
fn retractions_repeat_the_original_non_deterministic_values() {
    let mut changing = Scripts::new("SET 'parallelism.default' = '3'");
    let mut settled = Scripts::new("");
    random_table(&mut Random(1), "a", &mut changing, &mut settled);
    for query in [
        "SELECT id, UUID() FROM a",
        "SELECT n, UUID() FROM a",
        "SELECT COUNT(*), UUID() FROM a",
        "SELECT u FROM (SELECT UUID() AS u FROM a) GROUP BY u",
        "SELECT u, r.id FROM (SELECT NULLIF(n, 0) AS n, UUID() AS u FROM a) l LEFT JOIN a r ON l.n = r.id",
    ] {
        assert_eq!(changing.rows(query).len(), settled.rows(query).len(), "{query}");
    }

    let all = settled.rows("SELECT id, n FROM a");
    let sample = changing.rows("SELECT id, n FROM a WHERE RAND() < 0.5");
    assert!(sample.iter().all(|row| all.contains(row)), "{sample:?}");
}

#[test]
fn lookup_join_retracts_its_original_result_after_the_matches_change() {
    let mut scripts = Scripts::new("");
    // The retractions have different lookup keys from the rows that they retract, which simulates a changed
    // table.
    let events =
        [[None, Some((7, 1))], [None, Some((8, 1))], [Some((7, 2)), Some((7, 2))], [Some((8, 9)), None]];
    cdc_table(&mut scripts, "a", &[&events]);
    scripts.table("dim", COLUMNS, "csv", "1,1\n2,1\n3,2\n");
    for (column, expected) in [("id", "7, 2"), ("n", "7, 3")] {
        let join = format!("JOIN dim FOR SYSTEM_TIME AS OF a.p AS d ON d.{column} = a.n");
        assert_eq!(scripts.rows(&format!("SELECT a.id, SUM(d.id) FROM a {join} GROUP BY a.id")), [expected]);
    }
}

#[test]
fn join_applies_duplicate_and_key_only_cdc_events_by_primary_key() {
    let mut scripts = Scripts::new("");
    cdc_table(&mut scripts, "a", &[&[[None, Some((10, 1))], [None, Some((11, 2))]]]);
    let delete = [Some((2, 0)), None];
    let inserts = [[None, Some((1, 5))], [None, Some((1, 6))], [None, Some((2, 7))]];
    cdc_table(&mut scripts, "b", &[&inserts, &[delete, delete]]);
    assert_eq!(scripts.rows("SELECT a.id, b.n FROM a LEFT JOIN b ON a.n = b.id"), ["10, 6", "11, null"]);
}

#[test]
fn mini_batch_join_does_not_amplify_no_op_updates() {
    let mut scripts = Scripts::new("SET 'table.exec.mini-batch.enabled' = 'true'");
    let updates: Vec<_> = (0..10).map(|n| [Some((1, n)), Some((1, n + 1))]).collect();
    cdc_table(&mut scripts, "a", &[&[[None, Some((1, 0))]], &updates]);
    assert_eq!(scripts.changes("SELECT l.id FROM a l JOIN a r ON l.id = r.id"), ["+I[1]"]);
}
