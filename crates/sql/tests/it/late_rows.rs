//! A row's lateness depends only on the preceding rows, not on the read rate or the parallelism.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

use crate::session::{lines, run};

/// The watermark delay of table `t`, in seconds.
const WATERMARK_DELAY_SECS: i64 = 30;

/// The watermark delay of table `u`, in seconds.
const OTHER_WATERMARK_DELAY_SECS: i64 = 300;

/// The event times of 3,000 rows in seconds, 4 per minute. About half are up to two minutes out of order, and
/// a few by half an hour.
fn event_times() -> Vec<i64> {
    let mut random = 0x2545_F491_4F6C_DD1D_u64;
    (0..3_000)
        .map(|row| {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            let delay_secs = match random >> 60 {
                0 => 1_800,
                1..8 => (random >> 33) as i64 % 120,
                _ => 0,
            };
            3_600 + row * 15 - delay_secs
        })
        .collect()
}

/// Runs a query over the table `t (id, k, ts)` at the given parallelism and read rate. `u` has the same rows,
/// with another rate and watermark delay, and `both` is their union.
fn run_query(
    directory: &Path,
    query: &str,
    columns: &str,
    parallelism: usize,
    pace: Option<u32>,
) -> Vec<String> {
    let input = directory.join("t.csv");
    if !input.exists() {
        let mut text = String::new();
        for (id, time) in event_times().into_iter().enumerate() {
            let hour = time / 3_600;
            let minute = time / 60 % 60;
            let second = time % 60;
            writeln!(text, "{id},{},2024-03-01 {hour:02}:{minute:02}:{second:02}", id % 5).expect("written");
        }
        std::fs::write(&input, text).expect("written");
    }

    let output = tempfile::tempdir().expect("a directory");
    let input = input.display();
    let paced = |rate: Option<u32>| {
        rate.map(|rate| format!(", 'source.max-rows-per-second' = '{rate}'")).unwrap_or_default()
    };
    let (pace, other) = (paced(pace), paced(pace.map(|rate| rate / 3)));
    let script = format!(
        "CREATE TABLE t (id INT, k INT, ts TIMESTAMP(3), WATERMARK FOR ts AS ts - INTERVAL '{WATERMARK_DELAY_SECS}' SECOND)
         WITH ('connector' = 'filesystem', 'path' = '{input}', 'format' = 'csv'{pace});
         CREATE TABLE u (id INT, k INT, ts TIMESTAMP(3), WATERMARK FOR ts AS ts - INTERVAL '{OTHER_WATERMARK_DELAY_SECS}' SECOND)
         WITH ('connector' = 'filesystem', 'path' = '{input}', 'format' = 'csv'{other});
         CREATE VIEW both AS SELECT * FROM t UNION ALL SELECT id + 10000, k, ts FROM u;
         CREATE TABLE sink ({columns}) WITH ('connector' = 'filesystem', 'path' = '{}', 'format' = 'csv');
         INSERT INTO sink {query};",
        output.path().display()
    );

    run(&script, parallelism);
    lines(output.path())
}

/// Returns a query's result, and asserts that it is the same at several read rates and parallelisms.
fn deterministic_result(query: &str, columns: &str) -> Vec<String> {
    let directory = tempfile::tempdir().expect("a directory");
    let expected = run_query(directory.path(), query, columns, 1, None);
    let variants = [(4, Some(80_000)), (1, Some(20_000)), (2, None)];
    for (parallelism, pace) in streamkeeper_test_rounds::sample(variants, 3) {
        let found = run_query(directory.path(), query, columns, parallelism, pace);
        assert_eq!(found, expected, "{query} with parallelism {parallelism}, at {pace:?} rows/s");
    }
    expected
}

/// The watermark that each row sees, in seconds. It reflects only the preceding rows.
fn watermarks(delay: i64) -> Vec<Option<i64>> {
    let mut watermark = None;
    let next = |time: i64| watermark.replace(watermark.unwrap_or(i64::MIN).max(time - delay));
    event_times().into_iter().map(next).collect()
}

/// The number of on-time rows in each ten-minute window, by window start.
fn on_time_counts(delay: i64) -> BTreeMap<i64, i64> {
    let mut counts = BTreeMap::new();
    for (time, watermark) in event_times().into_iter().zip(watermarks(delay)) {
        let start = time / 600 * 600;
        if watermark.is_none_or(|watermark| watermark < start + 600) {
            *counts.entry(start).or_default() += 1;
        }
    }
    let late = 3_000 - counts.values().sum::<i64>();
    assert!((50..1_000).contains(&late), "{late}");
    counts
}

/// Checks the number of rows in each window of ten minutes.
fn check_windows(table: &str, counts: &BTreeMap<i64, i64>) {
    let time = |t: i64| format!("\"2024-03-01 {:02}:{:02}:{:02}\"", t / 3_600, t / 60 % 60, t % 60);
    let expected: Vec<String> = counts.iter().map(|(start, n)| format!("{},{n}", time(*start))).collect();
    let query = format!(
        "SELECT window_start, COUNT(*) FROM TABLE(TUMBLE(TABLE {table}, DESCRIPTOR(ts), INTERVAL '10' MINUTE))
                 GROUP BY window_start, window_end"
    );
    assert_eq!(deterministic_result(&query, "w TIMESTAMP(3), n BIGINT"), expected);
}

#[test]
fn window_closing_depends_only_on_the_preceding_rows() {
    check_windows("t", &on_time_counts(WATERMARK_DELAY_SECS));
}

#[test]
fn lateness_in_a_union_depends_only_on_the_rows_own_table() {
    let mut counts = on_time_counts(WATERMARK_DELAY_SECS);
    on_time_counts(OTHER_WATERMARK_DELAY_SECS)
        .into_iter()
        .for_each(|(start, n)| *counts.entry(start).or_default() += n);
    check_windows("both", &counts);
}

#[test]
fn results_over_two_tables_do_not_depend_on_their_read_rates() {
    let windows = |function: &str| {
        format!(
            "SELECT k, window_start, window_end, COUNT(*), SUM(id) FROM TABLE({function}) GROUP BY k, window_start, window_end"
        )
    };
    let columns = "k INT, s TIMESTAMP(3), e TIMESTAMP(3), n BIGINT, ids BIGINT";
    for function in [
        "HOP(TABLE both, DESCRIPTOR(ts), INTERVAL '2' MINUTE, INTERVAL '10' MINUTE)",
        "SESSION(TABLE both PARTITION BY k, DESCRIPTOR(ts), INTERVAL '80' SECOND)",
    ] {
        assert!(deterministic_result(&windows(function), columns).len() > 100, "{function}");
    }
    for other in ["u", "t"] {
        let join = format!(
            "SELECT a.id, b.id FROM t AS a LEFT JOIN {other} AS b ON a.k = b.k
             AND b.ts BETWEEN a.ts - INTERVAL '1' MINUTE AND a.ts + INTERVAL '2' MINUTE"
        );
        assert!(deterministic_result(&join, "a INT, b INT").len() > 3_000, "{other}");
    }
}

#[test]
fn event_time_operators_do_not_depend_on_read_rate_or_parallelism() {
    let windows = |function: &str| {
        format!(
            "SELECT k, window_start, window_end, COUNT(*), SUM(id) FROM TABLE({function}) GROUP BY k, window_start, window_end"
        )
    };
    let columns = "k INT, s TIMESTAMP(3), e TIMESTAMP(3), n BIGINT, ids BIGINT";
    for function in [
        "HOP(TABLE t, DESCRIPTOR(ts), INTERVAL '2' MINUTE, INTERVAL '10' MINUTE)",
        "CUMULATE(TABLE t, DESCRIPTOR(ts), INTERVAL '2' MINUTE, INTERVAL '1' HOUR)",
        "SESSION(TABLE t PARTITION BY k, DESCRIPTOR(ts), INTERVAL '80' SECOND)",
    ] {
        assert!(deterministic_result(&windows(function), columns).len() > 100, "{function}");
    }
    let ranked = "SELECT window_start, k, id FROM (
        SELECT *, ROW_NUMBER() OVER (PARTITION BY window_start, window_end, k ORDER BY id DESC) AS rn
        FROM TABLE(TUMBLE(TABLE t, DESCRIPTOR(ts), INTERVAL '5' MINUTE))) WHERE rn <= 2";
    assert!(deterministic_result(ranked, "w TIMESTAMP(3), k INT, id INT").len() > 100);
}

#[test]
fn current_watermark_reflects_the_preceding_rows() {
    let query =
        "SELECT id, TIMESTAMPDIFF(SECOND, TIMESTAMP '2024-03-01 00:00:00', CURRENT_WATERMARK(ts)) FROM t";
    let mut expected: Vec<String> = watermarks(WATERMARK_DELAY_SECS)
        .into_iter()
        .enumerate()
        .map(|(id, watermark)| format!("{id},{}", watermark.map_or(String::new(), |w| w.to_string())))
        .collect();
    expected.sort();
    assert_eq!(deterministic_result(query, "id INT, w BIGINT"), expected);
}
