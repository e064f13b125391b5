//! Detects quadratic behaviour by counting the operators' [steps](streamkeeper_sql_expr::work), not time.
//!
//! The step counter is process-wide, so the test reruns itself in a child process.
#![cfg(debug_assertions)]

use std::fmt::Write as _;
use std::path::Path;
use std::process::Command;

use streamkeeper_sql_expr::work::steps;

use crate::join_support::{Random, at};
use crate::session::run;

const CHILD_PROCESS_VARIABLE: &str = "STREAMKEEPER_COUNTS_STEPS";
const ROWS: u64 = 300;
const GROWTH_FACTOR: u64 = 4;

/// The steps of a join differ by a constant factor, depending on which input arrives first. Two runs therefore
/// cannot be compared. `{size}` is a window that grows with the input.
const JOIN_QUERIES: &[&str] = &[
    "SELECT a.id FROM t a JOIN t b ON a.k = b.id",
    "SELECT a.id FROM t a LEFT JOIN t b ON a.id = b.id + 1",
    "SELECT a.id FROM t a JOIN t b ON a.few = b.few AND a.s = LOWER(b.s)",
    "SELECT a.id FROM t a JOIN t b ON a.s IS NOT DISTINCT FROM b.s",
    "SELECT a.id FROM t a JOIN t b ON a.id = CAST(b.s AS INT)",
    "SELECT a.id FROM t a JOIN t b ON a.k = b.id AND a.ts BETWEEN b.ts AND b.ts + {size}",
    "SELECT a.id FROM t a JOIN t FOR SYSTEM_TIME AS OF a.p b ON b.few = 1 AND a.id = b.id + 1",
    "SELECT a.id FROM t a JOIN t b ON a.s = b.s OR (a.s IS NULL AND b.s IS NULL)",
    "SELECT a.id FROM t a JOIN t b ON (a.id = b.id AND a.few = 1) OR (b.id = a.id AND b.k > 9)",
    "SELECT a.id FROM t a JOIN t b ON a.k BETWEEN b.id AND b.id + 1",
    "SELECT a.id FROM t a LEFT JOIN updates b ON a.few = b.few AND a.id >= b.id AND a.id < b.id + 3",
    "SELECT id FROM t WHERE k IN (SELECT id FROM t)",
    "SELECT id FROM (SELECT id, id * 0.5 d FROM t) WHERE d NOT IN (SELECT id * 0.5 FROM t WHERE few = 1)",
    "SELECT few FROM t INTERSECT ALL SELECT few FROM t WHERE k > 9",
    "SELECT id FROM t WHERE few IN (SELECT few FROM updates)",
    "SELECT id FROM t WHERE k NOT IN (SELECT id FROM updates)",
    "SELECT id FROM t WHERE s NOT IN (SELECT s FROM t WHERE few = 1)",
    "SELECT id FROM t a WHERE NOT EXISTS (SELECT 1 FROM t b WHERE b.few = a.few)",
];
const JOIN_ROWS: u64 = 9_600;
/// A join exceeds this limit if each row visits half a percent of the [`JOIN_ROWS`].
const MAX_JOIN_STEPS_PER_ROW: u64 = 40;

/// Each query has one input, and emits a bounded number of rows per input row.
const QUERIES: &[&str] = &[
    "SELECT k FROM (SELECT *, ROW_NUMBER() OVER (ORDER BY n DESC) r FROM counts) WHERE r <= 10",
    "SELECT k FROM (SELECT *, ROW_NUMBER() OVER (ORDER BY few) r FROM updates) WHERE r <= 3",
    "SELECT id FROM (SELECT *, ROW_NUMBER() OVER (ORDER BY id DESC) r FROM t) WHERE r <= few",
    "SELECT id FROM (SELECT *, RANK() OVER (ORDER BY id DESC) r FROM t) WHERE r <= 3",
    "SELECT PERCENTILE(k, 0.9) p FROM updates GROUP BY few",
    "SELECT MAX(n) m FROM counts GROUP BY k",
    "SELECT LAST_VALUE(s) l, FIRST_VALUE(id) f, MIN(id) m, COUNT(DISTINCT s) d FROM updates GROUP BY few",
    "SELECT MAX(id) OVER w m, FIRST_VALUE(s) OVER w f FROM t WINDOW w AS (ORDER BY ts RANGE {size} PRECEDING)",
    "SELECT SUM(id) a, MAX(id) b, COUNT(DISTINCT s) c, LAST_VALUE(s) d \
     FROM TABLE(HOP(TABLE t, DESCRIPTOR(ts), INTERVAL '10' SECOND, {size})) GROUP BY few, window_start, window_end",
    "SELECT COUNT(DISTINCT s) c \
     FROM TABLE(CUMULATE(TABLE t, DESCRIPTOR(ts), INTERVAL '10' SECOND, {size})) GROUP BY window_start, window_end",
    "SELECT COUNT(*) c FROM TABLE(SESSION(TABLE t PARTITION BY few, DESCRIPTOR(ts), INTERVAL '0.5' SECOND)) \
     GROUP BY few, window_start, window_end",
    "SELECT a FROM t MATCH_RECOGNIZE (PARTITION BY few ORDER BY ts MEASURES A.id AS a \
     PATTERN (A B) DEFINE B AS B.k > A.k)",
    "SELECT a FROM t MATCH_RECOGNIZE (ORDER BY ts MEASURES A.id AS a PATTERN (A B+ C) \
     DEFINE A AS id = 0, B AS STDDEV_POP(B.k) >= 0, C AS id < 0)",
    "SELECT a FROM t MATCH_RECOGNIZE (ORDER BY ts MEASURES A.id AS a PATTERN (A B+? C D) \
     DEFINE A AS id = 0, D AS D.id > SUM(B.id) + 9 AND VAR_POP(B.k) < 0)",
];

/// Queries that may re-emit their outer rows once per batch of the subquery.
const COALESCED_QUERIES: &[&str] = &[
    "SELECT id, id IN (SELECT k FROM t) v FROM t",
    "SELECT id, EXISTS (SELECT 1 FROM t b WHERE b.few = a.few) v FROM t a",
    "SELECT id, (SELECT COUNT(*) FROM t b WHERE b.few = a.few) v FROM t a",
    "SELECT id FROM t WHERE k >= ALL (SELECT k FROM t)",
    "SELECT id FROM t a WHERE EXISTS (SELECT 1 FROM t b WHERE b.id > a.id)",
    "SELECT id FROM updates a WHERE NOT EXISTS (SELECT 1 FROM t b WHERE b.few = a.few AND b.k < a.k)",
    "SELECT id FROM t a WHERE EXISTS (SELECT 1 FROM updates b WHERE b.id > a.id)",
    "SELECT id FROM updates a WHERE NOT EXISTS (SELECT 1 FROM updates b WHERE b.few = a.few AND b.k < a.k)",
];
/// The step limit for [`COALESCED_QUERIES`]. Repeating the outer rows for each row of the subquery would take
/// thousands of steps per row.
const MAX_COALESCED_STEPS_PER_ROW: u64 = 300;

/// Queries whose subquery has a new maximum in every batch. They run on many small batches, and must stay
/// within [`MAX_COALESCED_STEPS_PER_ROW`].
const MOVING_EXTREME_QUERIES: &[&str] = &[
    "SELECT id FROM t a WHERE EXISTS (SELECT 1 FROM updates b WHERE b.id >= a.id)",
    "SELECT id FROM t a WHERE NOT EXISTS (SELECT 1 FROM updates b WHERE b.few = a.few AND b.id * 0.5e0 > a.id)",
];

/// Queries that run on many small batches, which exposes work that is repeated for each batch.
const BATCHED_QUERIES: &[&str] = &[
    "SELECT AVG(CAST(k AS DOUBLE)) OVER (PARTITION BY few ORDER BY id ROWS BETWEEN 2 PRECEDING AND 1 FOLLOWING) v FROM t",
    "SELECT LEAD(s, 2) OVER (ORDER BY k DESC, id) v FROM updates",
    "SELECT LEAD(id) OVER (ORDER BY few) v FROM updates",
    "SELECT LAG(id) OVER (PARTITION BY few ORDER BY k) v FROM t",
    "SELECT SUM(k) OVER (PARTITION BY few ORDER BY id / 7) v FROM t",
    "SELECT ROW_NUMBER() OVER (ORDER BY id / 7, id) v FROM t",
    "SELECT id FROM (SELECT *, RANK() OVER (ORDER BY few) r FROM t) WHERE r <= 3",
    "SELECT id FROM (SELECT *, DENSE_RANK() OVER (ORDER BY few) r FROM updates) WHERE r <= 3",
];
const SMALL_BATCH_ROWS: u64 = 20;

/// Writes a table with one row per second. A batch holds rows of one file only.
fn write_table(directory: &Path, rows: u64, rows_per_file: u64) {
    let mut random = Random(7);
    let mut text = String::new();
    std::fs::create_dir(directory).unwrap();
    for id in 0..rows {
        let k = random.below(rows / 2);
        let few = random.below(2);
        let ts = at(id as i64 * 1000).replace('T', " ");
        writeln!(text, "{id},{k},{few},{id},{ts}").unwrap();
        if (id + 1) % rows_per_file == 0 || id + 1 == rows {
            std::fs::write(directory.join(format!("{id:06}.csv")), std::mem::take(&mut text)).unwrap();
        }
    }
}

fn steps_of(path: &Path, rows: u64, query: &str) -> u64 {
    let script = format!(
        "CREATE TABLE t (id BIGINT, k INT, few INT, s STRING, ts TIMESTAMP(3), p AS PROCTIME(), \
           WATERMARK FOR ts AS ts - INTERVAL '1' DAY) \
           WITH ('connector' = 'filesystem', 'path' = '{}', 'format' = 'csv');
         CREATE VIEW counts AS SELECT k, COUNT(*) n FROM t GROUP BY k;
         CREATE VIEW updates AS SELECT id, k, few, s \
           FROM (SELECT id, k, few, s, ROW_NUMBER() OVER (PARTITION BY k ORDER BY id DESC) r FROM t) WHERE r = 1;
         CREATE TABLE results WITH ('connector' = 'blackhole') AS {}",
        path.display(),
        query.replace("{size}", &format!("INTERVAL '{}' MINUTE", rows / 60)),
    );
    let before = steps();
    run(&script, 1);
    steps() - before
}

fn check_growth(queries: &[&str], rows_per_file: u64) {
    let directory = tempfile::tempdir().unwrap();
    let tables = [ROWS, GROWTH_FACTOR * ROWS].map(|rows| (directory.path().join(rows.to_string()), rows));
    tables.iter().for_each(|(path, rows)| write_table(path, *rows, rows_per_file));
    let mut superlinear = String::new();
    for query in queries {
        let [small, large] = tables.each_ref().map(|(path, rows)| steps_of(path, *rows, query));
        assert!(small >= ROWS / 2, "only {small} steps were counted in {query}");

        // The bound allows for a logarithmic factor.
        if 2 * large > 3 * GROWTH_FACTOR * small {
            writeln!(superlinear, "{small} steps, and {large} for {GROWTH_FACTOR} times the rows: {query}")
                .unwrap();
        }
    }
    assert!(superlinear.is_empty(), "{superlinear}");
}

fn check_limit(queries: &[&str], rows: u64, rows_per_file: u64, max_steps_per_row: u64) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("t");
    write_table(&path, rows, rows_per_file);

    for query in queries {
        let steps = steps_of(&path, rows, query);
        assert!(steps >= rows / 2, "only {steps} steps were counted in {query}");
        assert!(steps <= max_steps_per_row * rows, "{steps} steps for {rows} rows: {query}");
    }
}

fn check_all() {
    check_growth(QUERIES, u64::MAX);
    check_growth(BATCHED_QUERIES, SMALL_BATCH_ROWS);

    let rows = GROWTH_FACTOR * ROWS;
    check_limit(JOIN_QUERIES, JOIN_ROWS, u64::MAX, MAX_JOIN_STEPS_PER_ROW);
    check_limit(COALESCED_QUERIES, rows, u64::MAX, MAX_COALESCED_STEPS_PER_ROW);
    check_limit(MOVING_EXTREME_QUERIES, rows, SMALL_BATCH_ROWS / 4, MAX_COALESCED_STEPS_PER_ROW);

    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("t");
    write_table(&path, rows, u64::MAX);
    let three_json_calls =
        "SELECT JSON_VALUE(s, '$.a') a, JSON_VALUE(s, '$.b') b, JSON_EXISTS(s, '$[0]') c FROM t";
    assert_eq!(steps_of(&path, rows, three_json_calls), rows, "each row is parsed once");
}

#[test]
fn operator_step_count_grows_linearly_with_the_input() {
    if std::env::var_os(CHILD_PROCESS_VARIABLE).is_some() {
        return check_all();
    }
    let child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "complexity::operator_step_count_grows_linearly_with_the_input"])
        .env(CHILD_PROCESS_VARIABLE, "1")
        .output()
        .unwrap();
    let report = String::from_utf8_lossy(&child.stdout);
    assert!(child.status.success() && report.contains("1 passed"), "{report}");
}
