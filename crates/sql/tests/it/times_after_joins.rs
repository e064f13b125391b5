//! Time-based operators downstream of a regular join of unbounded input: no watermark may overtake a joined row.
//!
//! The rows of a running job are compared with those of the same query in batch mode.

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use streamkeeper_dataflow::base::random::new_chain_id;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::job::JobHandle;

use crate::join_support::Random;
use crate::optimizer::plan_job;
use crate::script_support::{Changes, Scripts, current_rows};
use crate::session::start_job_on;

const TIMEOUT: Duration = Duration::from_secs(60);
const COLUMNS: &str = "k INT, v INT, ts TIMESTAMP(3), pt AS PROCTIME()";
const MONITOR_INTERVAL_OPTION: &str = ", 'source.monitor-interval' = '10 ms'";
const RATE_LIMIT_OPTION: &str = ", 'source.max-rows-per-second' = '100'";
const LATE_ROWS_ERROR: &str = "misses the rows that the join emits or retracts later";

/// Rows with a timestamp in this year only advance the watermark. Their own windows never close.
const SENTINEL_YEAR: &str = "2030";

/// Relations with the columns `k`, `v` and `ts`. `{a}` is the table `a`, or its windows.
const RELATIONS: &[&str] = &[
    "SELECT * FROM {a} WHERE k = (SELECT k FROM b ORDER BY v DESC LIMIT 1)",
    "SELECT * FROM {a} a WHERE v > (SELECT AVG(v) FROM b WHERE b.k = a.k)",
    "SELECT * FROM {a} WHERE k IN (SELECT DISTINCT k FROM b)",
    "SELECT * FROM {a} a WHERE NOT EXISTS (SELECT 1 FROM b WHERE b.k = a.k)",
    "SELECT * FROM {a} WHERE EXISTS (SELECT 1 FROM b WHERE v > 3)",
    "SELECT a.* FROM b JOIN {a} a ON a.k = b.k",
    "SELECT a.* FROM {a} a LEFT JOIN b ON a.k = b.k",
];

const WINDOWS: &str = "(SELECT * FROM TABLE(TUMBLE(TABLE a, DESCRIPTOR(ts), INTERVAL '10' SECOND)))";

/// Pairs of a replacement for `{a}` and a query over the relation `r`. Each query can be planned to update
/// its results instead of waiting for watermarks.
const OPERATORS: &[[&str; 2]] = &[
    ["a", "SELECT TUMBLE_END(ts, INTERVAL '10' SECOND), COUNT(*) FROM r GROUP BY TUMBLE(ts, INTERVAL '10' SECOND)"],
    [
        "a",
        "SELECT k, HOP_ROWTIME(ts, INTERVAL '5' SECOND, INTERVAL '15' SECOND), MAX(v) FROM r
         GROUP BY k, HOP(ts, INTERVAL '5' SECOND, INTERVAL '15' SECOND)",
    ],
    [
        "a",
        "SELECT window_end, SUM(n) FROM TABLE(TUMBLE(
           (SELECT TUMBLE_ROWTIME(ts, INTERVAL '5' SECOND) t, COUNT(*) n FROM r GROUP BY TUMBLE(ts, INTERVAL '5' SECOND)),
           DESCRIPTOR(t), INTERVAL '20' SECOND)) GROUP BY window_start, window_end",
    ],
    [WINDOWS, "SELECT window_time, k, SUM(v) FROM r GROUP BY window_start, window_end, window_time, k"],
    [
        WINDOWS,
        "SELECT window_end, n, place FROM (
           SELECT *, ROW_NUMBER() OVER (PARTITION BY window_start, window_end ORDER BY n DESC) place
           FROM (SELECT window_start, window_end, COUNT(*) n FROM r GROUP BY window_start, window_end, k))
         WHERE place <= 2",
    ],
    ["a", "SELECT k, v, ts FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY k ORDER BY ts) n FROM r) WHERE n = 1"],
    ["a", "SELECT k, v, ts FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY v ORDER BY ts DESC) n FROM r) WHERE n = 1"],
];

const SESSIONS: [&str; 2] = [
    "a",
    "SELECT k, SESSION_START(ts, INTERVAL '4' SECOND), COUNT(*) FROM r GROUP BY k, SESSION(ts, INTERVAL '4' SECOND)",
];

/// The tables `a` and `b`, in a streaming session and in a batch session.
struct Tables {
    streaming: Scripts,
    batch: Scripts,
    file_count: usize,
}

impl Tables {
    fn new(b_options: &str, b_has_watermark: bool) -> Self {
        let mut streaming = Scripts::new("");
        let mut batch = Scripts::new("SET 'execution.runtime-mode' = 'batch'");
        for (name, options, has_watermark) in
            [("a", MONITOR_INTERVAL_OPTION, true), ("b", b_options, b_has_watermark)]
        {
            let path = streaming.directory.path().join(name);
            std::fs::create_dir(&path).unwrap();

            let watermark = if has_watermark { ", WATERMARK FOR ts AS ts" } else { "" };
            let table = format!(
                "CREATE TABLE {name} ({COLUMNS}{watermark}) WITH ('connector' = 'filesystem', 'format' = 'csv', 'path' = '{}'",
                path.display()
            );
            streaming.changes(&format!("{table}{options})"));
            batch.changes(&format!("{table})"));
        }
        Self { streaming, batch, file_count: 0 }
    }

    fn add_file(&mut self, table: &str, content: &str) {
        let directory = self.streaming.directory.path();
        self.file_count += 1;
        std::fs::write(directory.join("new"), content).unwrap();
        std::fs::rename(directory.join("new"), directory.join(table).join(self.file_count.to_string()))
            .unwrap();
    }

    /// Adds a minute of rows to `a`, and a row that closes all their windows.
    fn add_events(&mut self, random: &mut Random) {
        let mut content = String::new();
        for second in 0..60 {
            writeln!(content, "{},{},2024-01-01 00:00:{second:02}", random.below(6), random.below(30))
                .unwrap();
        }
        self.add_file("a", &format!("{content}9,99,{SENTINEL_YEAR}-06-01 00:00:00\n"));
    }

    /// Adds rows to `b` whose watermark is ahead of all events.
    fn add_settings(&mut self, random: &mut Random) {
        let mut content = String::new();
        for row in 0..4 {
            let value = self.file_count * 4 + row;
            writeln!(content, "{},{value},{SENTINEL_YEAR}-06-01 00:00:00", random.below(6)).unwrap();
        }
        self.add_file("b", &content);
    }

    fn start(&mut self, query: &str) -> RunningQuery {
        let changes = Arc::new(Changes::default());
        self.streaming.session.collect_into(Some(changes.clone()));
        let chain_id = new_chain_id();
        let storage = CheckpointStorage::in_memory(&chain_id).unwrap();
        let handle = start_job_on(plan_job(&mut self.streaming, query), storage, chain_id);
        RunningQuery { query: query.to_owned(), changes, handle }
    }
}

struct RunningQuery {
    query: String,
    changes: Arc<Changes>,
    handle: JobHandle,
}

impl RunningQuery {
    /// Waits until the job's current rows equal the batch result of its query over the current files.
    fn await_batch_rows(&self, tables: &mut Tables) {
        let without_sentinels = |mut rows: Vec<String>| {
            rows.retain(|row| !row.contains(SENTINEL_YEAR));
            rows
        };
        let expected = without_sentinels(tables.batch.rows(&self.query));

        let deadline = Instant::now() + TIMEOUT;
        loop {
            let rows = without_sentinels(current_rows(&self.changes.0.lock().unwrap(), &self.query));
            if rows == expected || self.handle.is_done() || Instant::now() > deadline {
                return assert_eq!(rows, expected, "{}", self.query);
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    fn cancel(self) {
        self.handle.cancel();
        self.handle.wait().unwrap();
    }
}

/// Builds a query that applies one of `operators` to one of [`RELATIONS`]. Consecutive seeds cover all pairs.
fn composed_query(seed: u64, operators: &[[&str; 2]]) -> String {
    let seed = seed as usize;
    let [events, query] = operators[seed % operators.len()];
    let relation = RELATIONS[(seed + seed / operators.len()) % RELATIONS.len()];
    format!("WITH r AS ({}) {query}", relation.replace("{a}", events))
}

#[test]
fn results_are_updated_when_an_unbounded_input_changes_old_rows() {
    for seed in streamkeeper_test_rounds::seeds(7, 196) {
        let mut random = Random(seed);
        let mut tables = Tables::new(MONITOR_INTERVAL_OPTION, random.below(2) == 0);
        tables.streaming.changes(&format!("SET 'parallelism.default' = '{}'", 1 + 2 * random.below(2)));
        tables.add_events(&mut random);

        let running = tables.start(&composed_query(seed, OPERATORS));
        for _ in 0..3 {
            tables.add_settings(&mut random);
            running.await_batch_rows(&mut tables);
        }
        running.cancel();
    }
}

#[test]
fn windows_wait_for_the_end_of_a_bounded_input() {
    let operators = [&[SESSIONS], OPERATORS].concat();
    for seed in streamkeeper_test_rounds::seeds(8, 224) {
        let mut random = Random(seed);
        let mut tables = Tables::new(RATE_LIMIT_OPTION, random.below(3) > 0);
        tables.add_events(&mut random);
        tables.add_settings(&mut random);

        let running = tables.start(&composed_query(seed, &operators));
        running.await_batch_rows(&mut tables);
        if !running.query.contains("ORDER BY ts") {
            assert!(running.changes.0.lock().unwrap().iter().all(|change| change.starts_with("+I")));
        }
        running.cancel();
    }
}

#[test]
fn query_that_would_drop_joined_rows_is_rejected() {
    let mut tables = Tables::new(MONITOR_INTERVAL_OPTION, true);
    tables.streaming.changes(
        "CREATE TABLE appended (n BIGINT) WITH ('connector' = 'filesystem', 'path' = 'out', 'format' = 'csv');
         CREATE VIEW r AS SELECT a.* FROM a JOIN b ON a.k = b.k;
         CREATE VIEW latest AS SELECT * FROM b QUALIFY ROW_NUMBER() OVER (PARTITION BY k ORDER BY ts DESC) = 1",
    );

    let by_window = "GROUP BY window_start, window_end";
    for query in [
        SESSIONS[1],
        "SELECT r.k FROM r JOIN latest FOR SYSTEM_TIME AS OF r.ts l ON r.k = l.k",
        "INSERT INTO appended SELECT COUNT(*) FROM r GROUP BY TUMBLE(ts, INTERVAL '1' MINUTE)",
        &format!("INSERT INTO appended SELECT COUNT(*) FROM {WINDOWS} a JOIN b ON a.k = b.k {by_window}"),
    ] {
        tables.streaming.assert_fails(query, LATE_ROWS_ERROR);
    }

    for (start, function) in [("INSERT INTO appended", "TUMBLE"), ("", "SESSION")] {
        let windows = format!("TABLE({function}(TABLE r, DESCRIPTOR(ts), INTERVAL '1' MINUTE))");
        let query = format!("{start} SELECT COUNT(*) FROM {windows} {by_window}");
        tables.streaming.assert_fails(&query, "does not preserve event-time");
    }
}

#[test]
fn processing_time_orders_a_stream_and_defines_group_windows_after_a_join() {
    let mut random = Random(1);
    let mut tables = Tables::new(MONITOR_INTERVAL_OPTION, false);
    tables.add_events(&mut random);
    tables.add_settings(&mut random);

    let running = tables.start("SELECT k, ts FROM a ORDER BY pt");
    running.await_batch_rows(&mut tables);
    running.cancel();

    let join = "a JOIN b ON a.k = b.k";
    let windows = format!("SELECT COUNT(*) n FROM {join} GROUP BY TUMBLE(a.pt, INTERVAL '0.1' SECOND)");
    let mut running = tables.start(&format!("SELECT SUM(n) FROM ({windows})"));
    running.query = format!("SELECT COUNT(*) FROM {join}");
    running.await_batch_rows(&mut tables);
    running.cancel();
}
