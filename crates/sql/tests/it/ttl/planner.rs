//! Tests which operators apply the state TTL. The expectations are those of Flink 2.3's `StreamExec*` nodes.

use streamkeeper_dataflow::base::random::new_chain_id;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::job;
use streamkeeper_dataflow::snapshot::manifest::Manifest;
use streamkeeper_sql::config;
use streamkeeper_sql::session::{Session, StatementResult};
use streamkeeper_sql_parser::parser::parse_script;

use crate::script_support::RESTORE_VERSION_2;
use crate::session::run_job_on;

const SETUP: &str = "
SET 'table.exec.state.ttl' = '1 d';
CREATE TABLE a (k BIGINT, n AS k + 1, p AS PROCTIME(), ts AS TO_TIMESTAMP_LTZ(k, 3), WATERMARK FOR ts AS ts) WITH (
  'connector' = 'datagen', 'fields.k.kind' = 'sequence', 'fields.k.start' = '1', 'fields.k.end' = '3');
CREATE VIEW versions AS
  SELECT k, n, ts FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY k ORDER BY ts DESC) rn FROM a) WHERE rn = 1;
CREATE TABLE o (k BIGINT, n BIGINT) WITH ('connector' = 'blackhole');
CREATE TABLE keyed (k BIGINT, n BIGINT, PRIMARY KEY (k) NOT ENFORCED) WITH ('connector' = 'blackhole');
";

/// Runs a job, and returns the manifest of its final checkpoint.
fn final_manifest(statements: &str) -> Manifest {
    let directory = tempfile::tempdir().unwrap();
    let chain_id = new_chain_id();
    let mut session = Session::new(config::new());
    let text = format!("{SETUP} {statements}");
    for statement in parse_script(&text).unwrap() {
        let result = session.execute(&statement.node).unwrap_or_else(|e| panic!("{}", e.render(&text, None)));
        if let StatementResult::Job(job) = result {
            let storage = CheckpointStorage::directory(directory.path(), &chain_id).unwrap();
            run_job_on(*job, storage, chain_id.clone());
        }
    }
    job::open(directory.path()).unwrap().1
}

/// Runs a job, and returns the names of its states that store access times.
fn states_with_ttl(statements: &str) -> String {
    let manifest = final_manifest(statements);
    let mut names: Vec<&str> =
        manifest.states.iter().filter_map(|state| state.name.strip_suffix("-access-times")).collect();
    names.sort_unstable();
    names.dedup();
    names.join(" ")
}

const JOIN: &str = "a.k, b.n FROM a JOIN a b ON a.k = b.n";

#[test]
fn ttl_applies_to_the_same_operators_as_in_flink() {
    let first = |order: &str| {
        format!(
            "k, n FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY k ORDER BY {order}) rn FROM a) WHERE rn = 1"
        )
    };
    let over = |window: &str| format!("k, SUM(n) OVER (PARTITION BY k ORDER BY {window}) FROM a");
    let queries = [
        ("k, COUNT(*) FROM a GROUP BY k".to_owned(), "accState"),
        (JOIN.to_owned(), "left right"),
        (format!("/*+ STATE_TTL('a' = '0') */ {JOIN}"), "right"),
        (first("p"), "rank"),
        (first("ts DESC"), "rank"),
        (first("ts"), "first-rows-given"),
        (over("ts"), "over-accumulators"),
        (over("p"), "over-accumulators"),
        (over("ts ROWS BETWEEN 2 PRECEDING AND CURRENT ROW"), "over-accumulators"),
        (over("n"), "over-sorted"),
        ("a.k, v.n FROM a JOIN versions FOR SYSTEM_TIME AS OF a.ts v ON a.k = v.k".to_owned(), "versions"),
        (
            "k, n FROM a MATCH_RECOGNIZE (PARTITION BY k ORDER BY p MEASURES A.n AS n PATTERN (A B) DEFINE B AS B.n > 0)"
                .to_owned(),
            "",
        ),
    ];
    for (query, expected) in queries {
        assert_eq!(states_with_ttl(&format!("INSERT INTO o SELECT {query}")), expected, "{query}");
    }
    assert_eq!(
        states_with_ttl("INSERT INTO keyed SELECT k, n FROM a ON CONFLICT DO DEDUPLICATE"),
        "on-conflict"
    );
}

#[test]
fn state_ttl_is_ignored_in_batch_mode() {
    let batch = "SET 'execution.runtime-mode' = 'batch'; INSERT INTO o SELECT /*+ STATE_TTL('a' = '1h') */";
    assert_eq!(states_with_ttl(&format!("{batch} {JOIN}")), "");
}

#[test]
fn write_times_are_stored_only_with_a_ttl_and_not_at_released_plan_versions() {
    let top = |function: &str| {
        format!("o SELECT k, n FROM (SELECT *, {function}() OVER (ORDER BY n) rn FROM a) WHERE rn <= 2")
    };
    let inserts = [
        format!("o SELECT {JOIN}"),
        top("ROW_NUMBER"),
        top("RANK"),
        "o SELECT k, COUNT(DISTINCT n) FROM a GROUP BY k".to_owned(),
        "keyed SELECT k, n FROM a ON CONFLICT DO DEDUPLICATE".to_owned(),
    ];
    let settings = [("", true), (RESTORE_VERSION_2, false), ("SET 'table.exec.state.ttl' = '0';", false)];
    for insert in inserts {
        for (setting, expected) in settings {
            let manifest = final_manifest(&format!("{setting} INSERT INTO {insert}"));
            let is_timed = manifest.states.iter().any(|state| state.fingerprint.starts_with("timed "));
            assert_eq!(is_timed, expected, "{setting} {insert}");
        }
    }
}
