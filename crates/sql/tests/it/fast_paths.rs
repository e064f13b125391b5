//! Computed join keys and compiled DEFINE conditions give the results of the general evaluator.
//!
//! A condition that is compared as a string accepts the same rows, but disables both optimizations.

use std::fmt::Write as _;

use streamkeeper_sql::config;
use streamkeeper_sql::session::{Session, StatementResult};
use streamkeeper_sql_parser::parser::parse_script;
use tempfile::TempDir;

use crate::join_support::{Random, at};
use crate::session::{lines, run};

/// A table `t` of random rows with NULLs and edge cases.
struct Table {
    directory: TempDir,
    ddl: String,
}

impl Table {
    fn new(seed: u64) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut random = Random(seed);
        let mut text = String::new();
        for id in 0..60 {
            let mut pick = |values: &[&'static str]| values[random.below(values.len() as u64) as usize];
            let values = [
                pick(&["0", "1", "2", "3", "2147483647", ""]),
                pick(&["0", "1", "2", "4294967297", "-2147483648", ""]),
                pick(&["0.0", "-0.0", "1.0", "2.5", "NaN", ""]),
                pick(&["0.00", "1.00", "1.10", "2.50", ""]),
                pick(&["a", "A", "b", "1", "2", ""]),
            ];
            writeln!(text, "{id},{},{}", values.join(","), at(id * 1000).replace('T', " ")).unwrap();
        }
        let path = directory.path().join("t.csv");
        std::fs::write(&path, text).unwrap();
        let ddl = format!(
            "CREATE TABLE t (id BIGINT, i INT, n BIGINT, x DOUBLE, d DECIMAL(5, 2), s STRING, ts TIMESTAMP(3), \
               p AS PROCTIME(), WATERMARK FOR ts AS ts - INTERVAL '1' SECOND) \
               WITH ('connector' = 'filesystem', 'path' = '{}', 'format' = 'csv', 'csv.null-literal' = '');
             CREATE VIEW w AS SELECT * FROM TABLE(TUMBLE(TABLE t, DESCRIPTOR(ts), INTERVAL '20' SECOND));
             CREATE VIEW latest AS SELECT id, i, ts \
               FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY i ORDER BY ts DESC) r FROM t) WHERE r = 1;",
            path.display()
        );
        Self { directory, ddl }
    }

    /// The final rows of a query with two BIGINT columns.
    fn rows(&self, query: &str) -> Vec<String> {
        let output = tempfile::tempdir_in(&self.directory).unwrap();
        let sink = format!(
            "CREATE TABLE o (a BIGINT, b BIGINT) WITH ('connector' = 'filesystem', 'path' = '{}/o', 'format' = 'csv');",
            output.path().display()
        );
        run(&format!("{} {sink} INSERT INTO o {query}", self.ddl), 2);
        lines(&output.path().join("o"))
    }

    /// Compares a query, in which `?` stands for the condition, with the general evaluator.
    fn check(&self, query: &str, condition: &str) {
        let expected =
            self.rows(&query.replace('?', &format!("CAST(COALESCE({condition}, FALSE) AS STRING) = 'TRUE'")));
        assert!(!expected.is_empty(), "{query} {condition}");
        assert_eq!(self.rows(&query.replace('?', condition)), expected, "{query} {condition}");
    }

    fn explain(&self, query: &str) -> String {
        let mut session = Session::new(config::new());
        session.set("parallelism.default", "2").unwrap();
        let statements = parse_script(&format!("{} EXPLAIN PLAN_ADVICE {query}", self.ddl)).unwrap();
        let results: Vec<_> =
            statements.iter().map(|statement| session.execute(&statement.node).unwrap()).collect();
        match results.into_iter().next_back() {
            Some(StatementResult::Text(text)) => text,
            _ => panic!("EXPLAIN returned no text for {query}"),
        }
    }
}

const EQUALITIES: &[&str] = &[
    "a.i = b.n",
    "a.n = b.i",
    "b.i - 1 = a.n",
    "a.s = LOWER(b.s)",
    "a.x = b.i",
    "a.x = -b.x",
    "a.d = b.i",
    "a.s IS NOT DISTINCT FROM b.s",
    "a.x IS NOT DISTINCT FROM b.x",
    "a.s = b.s AND a.i - 1 = b.n AND a.id < b.id",
    "b.s IN ('1', '2') AND a.i = CAST(b.s AS INT)",
    "(a.s = b.s OR (b.s IS NULL AND a.s IS NULL))",
    "((a.x = b.x AND a.i = 1) OR (b.x = a.x AND b.d > 1))",
    "((a.i = b.i AND a.n = b.n) OR (a.n IS NOT DISTINCT FROM b.n AND a.s < b.s))",
];

const JOINS: &[&str] = &[
    "SELECT a.id, b.id FROM t a JOIN t b ON ?",
    "SELECT a.id, b.id FROM t a FULL JOIN t b ON ?",
    "SELECT id, n FROM t a WHERE EXISTS (SELECT 1 FROM t b WHERE ?)",
    "SELECT id, n FROM t a WHERE NOT EXISTS (SELECT 1 FROM t b WHERE ?)",
    "SELECT a.id, b.id FROM t a FULL JOIN t b ON ? AND a.ts BETWEEN b.ts - INTERVAL '9' SECOND AND b.ts",
    "SELECT a.id, b.id FROM w a LEFT JOIN w b ON ? AND a.window_start = b.window_start AND a.window_end = b.window_end",
];

#[test]
fn joins_on_computed_keys_match_nested_loops() {
    for (seed, condition) in EQUALITIES.iter().enumerate() {
        let table = Table::new(seed as u64);
        for join in
            streamkeeper_test_rounds::sample([0, 3].map(|offset| JOINS[(seed + offset) % JOINS.len()]), 2)
        {
            table.check(join, condition);
            let plan = table.explain(&join.replace('?', condition));
            assert!(!plan.contains("NestedLoop") && !plan.contains("[single]"), "{plan}");
        }
    }
}

#[test]
fn or_condition_yields_a_join_key_only_if_every_branch_implies_the_key() {
    let table = Table::new(2);
    for condition in [
        "a.i = b.i OR a.n = b.n",
        "a.s = b.s OR a.s IS NULL",
        "a.s = b.s OR (a.s IS NULL AND b.i IS NULL)",
        "(a.i = b.i AND a.s = b.s) OR (a.i = b.i AND a.n = 1) OR a.s = b.s",
        "a.x = b.x OR (a.x IS NULL AND b.x IS NULL)",
    ] {
        table.check(JOINS[0], condition);
    }
}

#[test]
fn lookup_and_temporal_joins_accept_computed_keys() {
    let table = Table::new(1);
    for condition in EQUALITIES[..5].iter().chain(&EQUALITIES[11..]) {
        let lookup =
            format!("SELECT a.id, b.id FROM t a LEFT JOIN t FOR SYSTEM_TIME AS OF a.p b ON {condition}");
        let regular = format!("SELECT a.id, b.id FROM t a LEFT JOIN t b ON COALESCE({condition}, FALSE)");
        assert_eq!(table.rows(&lookup), table.rows(&regular), "{condition}");
    }
    // 4294967297 wraps to the key 1, but does not equal it.
    let temporal =
        table.rows("SELECT a.id, b.id FROM t a JOIN latest FOR SYSTEM_TIME AS OF a.ts b ON a.n = b.i");
    let regular = "SELECT a.id, MAX(b.id) FROM t a JOIN t b ON a.n = b.i AND b.id <= a.id GROUP BY a.id";
    assert_eq!(temporal, table.rows(regular));
}

#[test]
fn mini_batch_drops_no_version_of_a_temporal_join() {
    let mut table = Table::new(3);
    let query = "SELECT a.id, b.id FROM t a JOIN latest FOR SYSTEM_TIME AS OF a.ts b ON a.n = b.i";
    let expected = table.rows(query);
    assert!(expected.len() > 10, "{expected:?}");
    table.ddl.push_str("SET 'table.exec.mini-batch.enabled' = 'true';");
    assert_eq!(table.rows(query), expected);
}

#[test]
fn explain_shows_whether_a_join_has_keys() {
    let table = Table::new(0);
    let plan = |on: &str| table.explain(&format!("SELECT a.id FROM t a JOIN t b ON {on}"));
    assert!(plan("a.s = LOWER(b.s)").contains("Exchange(distribution=[hash[LOWER(s)]])"));
    let keyless = plan("a.i < b.i");
    assert!(
        keyless.contains("algorithm=[NestedLoop]") && keyless.contains("has no equi-join key"),
        "{keyless}"
    );
    assert!(table.explain("SELECT id FROM t WHERE x NOT IN (SELECT x FROM t)").contains("use NOT EXISTS"));
    assert!(!table.explain("SELECT id FROM t WHERE i NOT IN (SELECT i FROM t)").contains("NestedLoop"));
    let one_row = table.explain("SELECT id FROM t WHERE i > (SELECT AVG(i) FROM t)");
    assert!(one_row.contains("No available advice"), "{one_row}");
}

#[test]
fn compiled_define_conditions_match_the_general_evaluator() {
    let query = "SELECT * FROM t MATCH_RECOGNIZE (ORDER BY ts MEASURES A.id AS a, LAST(B.id) AS b \
                 AFTER MATCH SKIP TO NEXT ROW PATTERN (A B+ C) DEFINE B AS ?)";
    let conditions = [
        "B.i > A.i - 1 OR B.n * 2 <= A.i",
        "B.x <> A.x AND NOT (B.x - 1 >= A.x * A.i)",
        "B.d * 1.1 > A.d OR B.d - A.i = 0",
        "B.s < A.s OR A.s IS NULL",
        "LAST(B.i, 1) IS NULL OR (B.i >= LAST(B.i, 1) AND B.ts > FIRST(B.ts))",
        "NOT (B.n = A.i AND B.s IS NOT NULL AND B.x = A.x)",
        "SUM(B.n) < 4 AND COUNT(B.s) < 4 OR SUM(B.x) > A.x",
        "AVG(B.d) >= 1.05 AND SUM(B.d) < 5 OR AVG(B.n) = 1",
        "COUNT(*) < 6 AND (MIN(B.d) < MAX(B.d) OR AVG(B.x) > 1 OR AVG(B.i) > 1)",
        "ABS(B.x - A.x) < 2 OR ABS(B.d - 2) > 1 OR ABS(B.n) > 2",
        "COALESCE(B.i, LAST(B.i, 1), 0) >= CASE WHEN A.s = 'a' THEN 2 WHEN A.x > 1 THEN A.i ELSE 1 END",
    ];
    for (seed, condition) in (0..).zip(conditions) {
        Table::new(seed).check(query, condition);
    }
}

/// MEASURES aggregates each match anew, so it checks the running aggregates of DEFINE.
#[test]
fn running_aggregates_match_those_of_complete_matches() {
    let conditions = [
        "SUM(B.n) > 3 OR COUNT(B.s) = 4",
        "AVG(B.d) > 1.05 AND SUM(B.d) < 6",
        "MIN(B.x) < MAX(B.x) OR AVG(B.x) IS NULL",
        "MAX(B.s) > 'a' AND MIN(B.s) < 'A' OR MAX(B.ts) IS NULL",
        "MOD(SUM(B.n), 2) = 0 AND UPPER(MAX(B.s)) = 'B' OR ROUND(AVG(B.d), 0) = 2",
    ];
    for (seed, condition) in (0..).zip(conditions) {
        // B tries the aggregates with each further row, also with the row that C then takes.
        let query = |last: &str| {
            format!(
                "SELECT a, c FROM t MATCH_RECOGNIZE (ORDER BY ts MEASURES A.id AS a, C.id AS c, {condition} AS holds \
                 AFTER MATCH SKIP TO NEXT ROW PATTERN (A B{{1,9}} C) \
                 DEFINE B AS (({condition}) IS NULL OR B.id > 0) AND B.id - A.id <= 4, C AS C.id - A.id = 5 AND {last})"
            )
        };
        let table = Table::new(seed);
        let expected = table.rows(&format!("{} WHERE holds", query("TRUE")));
        assert!((1..55).contains(&expected.len()), "{condition}: {expected:?}");
        assert_eq!(table.rows(&query(&format!("({condition})"))), expected, "{condition}");
    }
}

#[test]
fn aggregate_of_a_match_applies_its_filter() {
    let query = |sum: &str| {
        format!(
            "SELECT * FROM t MATCH_RECOGNIZE (ORDER BY ts MEASURES A.id AS a, {sum} AS b \
             PATTERN (A B+ C) DEFINE B AS COALESCE({sum}, 0) < 50)"
        )
    };
    let table = Table::new(0);
    let expected = table.rows(&query("SUM(CASE WHEN i > 1 THEN id END)"));
    assert!(expected.len() > 1, "{expected:?}");
    assert_eq!(table.rows(&query("SUM(id) FILTER (WHERE i > 1)")), expected);
}

/// Long matches continue from snapshots of their accumulators, also in a condition that is
/// tested only after the aggregated rows have ended.
#[test]
fn aggregates_of_long_partial_matches_match_those_of_complete_matches() {
    let values = [
        "SUM(B.id / 3) + COUNT(B.s)",
        "STDDEV_POP(B.id * B.d) * 1000",
        "CHAR_LENGTH(LISTAGG(B.s)) + VAR_SAMP(id * d)",
    ];
    for (seed, value) in (0..).zip(values) {
        let is_even = format!("MOD(CAST({value} AS BIGINT), 2) = 0");
        for length in [11, 40] {
            let query = |last: &str| {
                format!(
                    "SELECT a, c FROM t MATCH_RECOGNIZE (ORDER BY ts MEASURES A.id AS a, C.id AS c, {is_even} AS holds \
                     AFTER MATCH SKIP TO NEXT ROW PATTERN (A B+ C D) \
                     DEFINE B AS ({is_even} OR B.id > 0) AND B.id - A.id <= {length}, C AS C.id - A.id > {length}, D AS {last})"
                )
            };
            let table = Table::new(seed);
            let expected = table.rows(&format!("{} WHERE holds", query("TRUE")));
            assert!((1..58 - length).contains(&expected.len()), "{value}: {expected:?}");
            assert_eq!(table.rows(&query(&is_even)), expected, "{value}");
        }
    }
}
