//! Tests which join chains become star joins, and compares their results with the same query over the final
//! tables.

use std::fmt::Write as _;

use streamkeeper_dataflow::base::random::new_chain_id;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::job::open;
use streamkeeper_dataflow::snapshot::manifest::StateEntry;
use streamkeeper_dataflow::snapshot::state::StateKind;

use super::changelogs::{choose, inserts_and_retractions_alternate};
use super::{COLUMNS, cdc_table, explain_keys, random_sessions, remove_old_rows};
use crate::join_support::Random;
use crate::optimizer::plan_job;
use crate::script_support::{Scripts, current_rows, debezium};
use crate::session::run_job_on;

/// Relations with the key `id`, and the columns `p`, `q` and `r`.
const FACTS: &[&str] = &[
    "SELECT id, n AS p, NULLIF(n + id, 4) AS q, CAST(MOD(id, 5) AS BIGINT) AS r FROM a",
    "SELECT id, n AS p, id - n AS q, CAST(NULLIF(n, 0) AS BIGINT) AS r FROM a WHERE n <> 3",
    "SELECT MOD(id, 7) AS id, MAX(n) AS p, MIN(n) AS q, COUNT(*) AS r FROM a GROUP BY MOD(id, 7)",
    "SELECT id, n AS p, CAST(origin AS INT) AS q, CAST(n AS BIGINT) AS r FROM a",
];

/// Relations with the columns `id` and `n`. The last has several rows for an `id`.
const DIMENSIONS: &[&str] = &[
    "b",
    "c",
    "a",
    "(SELECT id, CAST(origin AS INT) AS n FROM c)",
    "(SELECT n AS id, SUM(id) AS n FROM b GROUP BY n)",
    "(SELECT id, n FROM c WHERE n > 1)",
    "(SELECT n AS id, id AS n FROM b WHERE id < 3)",
];

const CONDITIONS: &[&str] = &[
    "$D.id = f.p",
    "$D.id = f.q",
    "$D.id = f.r",
    "$D.id = f.id",
    "$D.id = f.p + 1",
    "$D.id = f.p AND $D.n <> f.q",
    "$D.id IS NOT DISTINCT FROM f.q",
];

/// Picks a random element of `choices`, favouring the first two. The other choices can prevent the star join
/// rewrite.
fn choose_favouring_first_two<'a>(random: &mut Random, choices: &[&'a str]) -> &'a str {
    let count = if random.below(2) == 0 { 2 } else { choices.len() };
    choose(random, &choices[..count])
}

fn random_star(random: &mut Random) -> String {
    let mut columns = "f.id, f.p".to_owned();
    let mut from = format!("({}) f", choose(random, FACTS));
    for index in 0..4 + random.below(4) {
        let name = format!("d{index}");
        let kind = choose(random, &["LEFT", "LEFT", "LEFT", "INNER"]);
        let is_snowflake = index > 0 && random.below(16) == 0;
        let condition =
            if is_snowflake { "$D.id = d0.n" } else { choose_favouring_first_two(random, CONDITIONS) };
        let dimension = choose_favouring_first_two(random, DIMENSIONS);
        write!(from, " {kind} JOIN {dimension} {name} ON {}", condition.replace("$D", &name)).unwrap();

        for column in ["id", "n"] {
            if random.below(3) > 0 {
                write!(columns, ", {name}.{column} AS {name}{column}").unwrap();
            }
        }
    }
    let filter = choose(random, &["", "", " WHERE d1.n IS NULL OR d2.n > f.p"]);
    format!("SELECT {columns} FROM {from}{filter}")
}

fn has_multi_join(graph: &JobGraph) -> bool {
    graph.vertices.iter().flat_map(|vertex| &vertex.chain).any(|operator| operator.name == "MultiJoin")
}

#[test]
fn random_star_joins_over_changelogs_match_the_result_over_final_rows() {
    let seeds = streamkeeper_test_rounds::seeds(4, 1000);
    let mut rewritten = 0;
    for seed in seeds.clone() {
        let mut random = Random(seed);
        let [mut changing, mut settled] = random_sessions(&mut random);
        let query = random_star(&mut random);

        // Aggregate before comparing, because a retraction in the raw changelog has its own metadata.
        let columns = query["SELECT ".len()..query.find(" FROM").unwrap()].split(", ");
        let names: Vec<&str> = columns.map(|column| column.rsplit([' ', '.']).next().unwrap()).collect();
        let counted = format!("SELECT {0}, COUNT(*) FROM ({query}) GROUP BY {0}", names.join(", "));
        assert_eq!(changing.rows(&counted), settled.rows(&counted), "seed {seed}: {query}");

        let keys = explain_keys(&mut changing, &query);
        rewritten += u64::from(keys.contains("MultiJoin"));
        if keys.lines().next().unwrap().contains("upsertKeys=[[id]") {
            assert!(
                inserts_and_retractions_alternate(&changing.changes(&query), &[0]),
                "seed {seed}: {query}"
            );
        }
    }
    assert!(rewritten * 4 >= seeds.end - seeds.start, "only {rewritten} queries had a star join");
}

/// A random star of left joins that all qualify for the rewrite. The fact is table `a` without a filter. The
/// caller replaces `{hint}`.
fn random_plain_star(random: &mut Random) -> String {
    let mut from = format!("({}) f", FACTS[0]);
    for index in 0..4 + random.below(3) {
        let condition = choose(random, &CONDITIONS[..4]).replace("$D", &format!("d{index}"));
        write!(from, " LEFT JOIN {} d{index} ON {condition}", choose(random, &DIMENSIONS[..2])).unwrap();
    }
    format!("SELECT {{hint}} f.id, d0.n AS x, d1.n AS y, d2.n + d3.n AS z FROM {from}")
}

/// Adds a last file to a CDC table, which deletes its final rows.
fn delete_all_rows(changing: &Scripts, settled: &mut Scripts, name: &str) {
    let deletes = settled.rows(&format!("SELECT id, n FROM {name}")).into_iter().map(|row| {
        let (id, n) = row.split_once(", ").unwrap();
        [Some((id.parse().unwrap(), n.parse().unwrap())), None]
    });
    std::fs::write(changing.directory.path().join(name).join("99"), debezium(&Vec::from_iter(deletes)))
        .unwrap();
}

/// Runs a job, and returns the keyed states of its final checkpoint that have rows.
fn final_states(scripts: &mut Scripts, script: &str) -> Vec<String> {
    let directory = tempfile::tempdir().unwrap();
    let chain_id = new_chain_id();
    let storage = CheckpointStorage::directory(directory.path(), &chain_id).unwrap();
    run_job_on(plan_job(scripts, script), storage, chain_id);

    let has_rows = |state: &StateEntry| {
        state.kind == StateKind::Keyed && state.name != "watermark" && state.rows != Some(0)
    };
    open(directory.path()).unwrap().1.states.into_iter().filter(has_rows).map(|state| state.name).collect()
}

#[test]
fn random_star_joins_have_no_state_once_all_rows_are_deleted() {
    for seed in streamkeeper_test_rounds::seeds(2, 300) {
        let mut random = Random(seed);
        let [mut changing, mut settled] = random_sessions(&mut random);
        let has_old_rows = seed % 3 == 0;
        let star = if has_old_rows { random_star(&mut random) } else { random_plain_star(&mut random) };
        let query = star.replace("{hint}", "");
        if !has_old_rows {
            remove_old_rows(&changing, "a");
            assert_eq!(changing.rows(&query), settled.rows(&query), "seed {seed}: {query}");
        }

        for name in ["a", "b", "c"] {
            delete_all_rows(&changing, &mut settled, name);
        }
        if !has_old_rows {
            remove_old_rows(&changing, "a");
        }
        assert_eq!(final_states(&mut changing, &query), [""; 0], "seed {seed}: {query}");
    }
}

#[test]
fn aggregation_of_joined_columns_is_retracted_exactly_after_a_ttl_is_added() {
    for seed in streamkeeper_test_rounds::seeds(2, 100) {
        let mut random = Random(seed);
        let [mut changing, mut settled] = random_sessions(&mut random);
        delete_all_rows(&changing, &mut settled, "a");
        changing.changes("ALTER TABLE a SET ('source.max-rows-per-second' = '100')");

        let query =
            format!("SELECT x, y, SUM(id), SUM(z) FROM ({}) GROUP BY x, y", random_plain_star(&mut random));
        let first = plan_job(&mut changing, &query.replace("{hint}", "")).graph;
        assert!(has_multi_join(&first), "seed {seed}: {query}");
        changing.session.fix_plan(first.plan_info().unwrap().record.clone()).unwrap();

        let with_ttl = query.replace("{hint}", "/*+ STATE_TTL('f' = '80ms') */");
        let changes = changing.changes_with_warning(&with_ttl, "star join do not expire");
        assert!(!changes.is_empty());
        assert_eq!(current_rows(&changes, &with_ttl), [""; 0], "seed {seed}: {with_ttl}");
    }
}

#[test]
fn star_join_state_expires_only_if_the_sink_retracts_by_fact_columns() {
    let star = join_chain_query("a", "LEFT JOIN b", 4);
    for (query, expires) in [
        (star.clone(), true),
        (join_chain_query("a", "JOIN b", 4), true),
        (format!("{star} WHERE d1.n IS NULL OR d3.n > d2.n"), false),
        (format!("SELECT COALESCE(n, 0), MAX(id) FROM ({star}) GROUP BY COALESCE(n, 0)"), false),
    ] {
        let mut scripts = session_with_tables();
        let insert = format!("INSERT INTO keyed {query}");
        scripts.changes(
            "CREATE TABLE keyed (id INT, n INT, PRIMARY KEY (id) NOT ENFORCED) WITH ('connector' = 'upsert-kafka',
             'topic' = 't', 'properties.bootstrap.servers' = '127.0.0.1:1', 'key.format' = 'csv', 'value.format' = 'csv')",
        );
        let first = plan_job(&mut scripts, &insert).graph;
        assert!(has_multi_join(&first), "{query}");
        scripts.session.fix_plan(first.plan_info().unwrap().record.clone()).unwrap();

        plan_job(&mut scripts, &format!("SET 'table.exec.state.ttl' = '1 h'; {insert}"));
        let warnings = scripts.session.take_warnings();
        let retains_rows = warnings.iter().any(|warning| warning.contains("star join do not expire"));
        assert_eq!(retains_rows, !expires, "{query}");
    }
}

/// A session with the changelogs `a` and `b`, and the insert-only table `inserts`.
fn session_with_tables() -> Scripts {
    let mut scripts = Scripts::new("");
    cdc_table(&mut scripts, "a", &[&[[None, Some((1, 1))]]]);
    cdc_table(&mut scripts, "b", &[&[[None, Some((1, 1))]]]);
    scripts.table("inserts", COLUMNS, "csv", "1,1\n1,2\n");
    scripts
}

fn join_chain_query(fact: &str, join: &str, count: usize) -> String {
    let joins: Vec<String> = (0..count).map(|at| format!("{join} d{at} ON d{at}.id = f.n + {at}")).collect();
    format!("SELECT f.id, d0.n FROM {fact} f {}", joins.join(" "))
}

#[test]
fn star_join_requires_a_long_join_chain_on_enforced_keys() {
    let mut scripts = session_with_tables();
    for (fact, join, count, expected) in [
        ("a", "LEFT JOIN b", 4, true),
        ("a", "JOIN b", 40, true),
        ("a", "LEFT JOIN b", 3, false),
        ("a", "JOIN (SELECT * FROM b WHERE n > 1)", 4, false),
        ("a", "LEFT JOIN (SELECT n AS id, id AS n FROM b)", 4, false),
        ("a", "LEFT JOIN inserts", 4, false),
        ("inserts", "LEFT JOIN b", 4, false),
    ] {
        let query = join_chain_query(fact, join, count);
        assert_eq!(has_multi_join(&plan_job(&mut scripts, &query).graph), expected, "{query}");
    }
}

#[test]
fn job_keeps_its_join_strategy_when_its_ttl_changes() {
    for [first_ttl, later_ttl] in [["0 s", "1 h"], ["1 h", "0 s"]] {
        let mut scripts = session_with_tables();
        let with_ttl = |ttl: &str| {
            format!("SET 'table.exec.state.ttl' = '{ttl}'; {}", join_chain_query("a", "LEFT JOIN b", 4))
        };
        let first = plan_job(&mut scripts, &with_ttl(first_ttl)).graph;
        assert_eq!(has_multi_join(&first), first_ttl == "0 s");

        scripts.session.fix_plan(first.plan_info().unwrap().record.clone()).unwrap();
        assert_eq!(
            has_multi_join(&plan_job(&mut scripts, &with_ttl(later_ttl)).graph),
            has_multi_join(&first)
        );
        assert_eq!(scripts.rows(&with_ttl(later_ttl)), ["1, 1"]);
    }
}
