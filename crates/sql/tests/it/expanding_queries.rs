//! Queries whose results, or whose work, are far larger than their input. They emit batches that are bounded
//! in bytes or fail with the name of a limit, and they stop when they are cancelled.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use arrow::array::{AsArray, RecordBatch};
use streamkeeper_connector_api::collect::RowConsumer;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::data::batch::{MAX_BATCH_BYTES, Rows};
use streamkeeper_dataflow::executor::cancellation::{CancellationConfig, left_behind};
use streamkeeper_dataflow::job::{JobHandle, JobStatus};
use streamkeeper_dataflow::restart::RestartStrategy;
use streamkeeper_sql::config;
use streamkeeper_sql::session::{Session, StatementResult};
use streamkeeper_sql_parser::parser::parse_script;
use streamkeeper_start::launch::launch;

/// A summary of the rows that a query has emitted.
#[derive(Default, Clone)]
struct Received {
    rows: usize,
    /// The lengths of the first column, if that is a string.
    lengths: Vec<usize>,
    /// The size in bytes of the largest batch with more than one row.
    largest_batch: usize,
}

#[derive(Default)]
struct Consumer(Mutex<Received>);

impl RowConsumer for Consumer {
    fn rows(&self, batch: RecordBatch) -> OperatorResult<()> {
        let mut received = self.0.lock().expect("the lock is not poisoned");
        received.rows += batch.num_rows();
        if let Some(texts) = batch.column(0).as_string_opt::<i32>() {
            received.lengths.extend(texts.offsets().lengths());
        }
        if batch.num_rows() > 1 {
            received.largest_batch = received.largest_batch.max(batch.num_bytes());
        }
        Ok(())
    }
}

/// Starts a query on a table `t` of `rows` rows. Its column `x` is `'x'` and `n` is 100,000, but the planner
/// does not know that.
fn start(mut session: Session, rows: usize, query: &str) -> (JobHandle, Arc<Consumer>) {
    let script = format!(
        "SET 'parallelism.default' = '1';
         CREATE TABLE t (id INT, x AS CHR(120 + id * 0), n AS 100000 + id * 0, ts AS TO_TIMESTAMP_LTZ(id, 3),
           WATERMARK FOR ts AS ts - INTERVAL '1' HOUR)
         WITH ('connector' = 'datagen', 'rows-per-second' = '100000000', 'fields.id.kind' = 'sequence',
           'fields.id.start' = '1', 'fields.id.end' = '{rows}');
         {query}"
    );
    let consumer = Arc::new(Consumer::default());
    session.collect_into(Some(consumer.clone()));
    for statement in parse_script(&script).unwrap_or_else(|e| panic!("{}", e.render(&script, None))) {
        let result = session.execute(&statement.node);
        if let StatementResult::Job(job) = result.unwrap_or_else(|e| panic!("{}", e.render(&script, None))) {
            let mut settings = session.config().job();
            settings.restart = RestartStrategy::None;
            settings.cancellation = CancellationConfig::default().at_most(Duration::from_secs(60));
            return (
                launch(job.graph, "query", &settings, None, Arc::default()).expect("the job starts"),
                consumer,
            );
        }
    }
    panic!("{query} did not produce a job")
}

fn run(session: Session, rows: usize, query: &str) -> Result<Received, String> {
    let (job, consumer) = start(session, rows, query);
    assert_eq!(job.wait().map_err(|error| error.to_string())?, JobStatus::Finished);
    let received = consumer.0.lock().expect("the lock is not poisoned").clone();
    assert!(received.largest_batch <= 2 * MAX_BATCH_BYTES, "{} bytes: {query}", received.largest_batch);
    Ok(received)
}

fn session() -> Session {
    Session::new(config::new())
}

const BATCH_MODE: &str = "SET 'execution.runtime-mode' = 'batch';";

#[test]
fn expressions_that_expand_their_input_emit_bounded_batches() {
    const LONG_STRING: &str = "REPEAT('y', 100000)";
    let copies = |value: &str| vec![value; 100].join(", ");
    let of_1000 = "FROM (SELECT REPEAT(x, 1000) AS s, RAND() AS r FROM t) WHERE r < 2";
    let queries = [
        ("SELECT REPEAT(x, n) FROM t".to_owned(), 100_000),
        (format!("SELECT {LONG_STRING}, id FROM t"), 100_000),
        (format!("SELECT {LONG_STRING} || x FROM t"), 100_001),
        (format!("SELECT CASE WHEN id > 0 THEN {LONG_STRING} ELSE x END FROM t"), 100_000),
        ("SELECT CASE WHEN 1 / id >= 0 THEN REPEAT(x, n) END FROM t".to_owned(), 100_000),
        (format!("SELECT ARRAY[x, {LONG_STRING}][2] FROM t"), 100_000),
        (format!("SELECT MAP[x, {LONG_STRING}]['x'] FROM t"), 100_000),
        (format!("SELECT ELT(2 + id * 0, x, {LONG_STRING}) FROM t"), 100_000),
        ("SELECT REPLACE(REPEAT(x, 100), x, REPEAT(x, 1000)) FROM t".to_owned(), 100_000),
        ("SELECT REGEXP_REPLACE(REPEAT(x, 10), x, REPEAT(x, 10000)) FROM t".to_owned(), 100_000),
        (format!("SELECT CONCAT({}) {of_1000}", copies("s")), 100_000),
        (format!("SELECT CONCAT_WS(s, {}) {of_1000}", copies("''")), 99_000),
        ("SELECT ARRAY_JOIN(SPLIT(REPEAT(x, 100), x), REPEAT(x, 1000)) FROM t".to_owned(), 100_000),
        ("SELECT PRINTF('%100000s', x) FROM t".to_owned(), 100_000),
        ("SELECT CAST(x AS BINARY(100000)) FROM t".to_owned(), 0),
        (format!("SELECT {} {of_1000}", copies("s")), 1_000),
        ("SELECT x FROM t WHERE REPEAT(x, n) > 'a'".to_owned(), 1),
    ];
    for (query, length) in queries {
        let received = run(session(), 200, &query).unwrap_or_else(|error| panic!("{query}: {error}"));
        assert_eq!(received.rows, 200, "{query}");
        assert!(received.lengths.iter().all(|found| *found == length), "{query}");
    }
}

#[test]
fn operators_that_repeat_a_wide_row_emit_bounded_batches() {
    const WIDE_ROW_SUBQUERY: &str = "(SELECT id, ts, REPEAT(x, n) AS s FROM t WHERE id = 1) w";
    let near = "t.ts BETWEEN w.ts AND w.ts + INTERVAL '1' SECOND AND w.id * 0 = t.id * 0";
    let constant_lengths = vec![100_000; 300];
    let queries = [
        (format!("SELECT s, t.id FROM {WIDE_ROW_SUBQUERY}, t"), constant_lengths.clone()),
        (format!("SELECT s, t.id FROM t JOIN {WIDE_ROW_SUBQUERY} ON s || s > t.x"), constant_lengths.clone()),
        (
            format!("SELECT s, t.id FROM {WIDE_ROW_SUBQUERY}, t WHERE {near} AND s > t.x"),
            constant_lengths.clone(),
        ),
        (
            format!(
                "SELECT s, e FROM {WIDE_ROW_SUBQUERY}, UNNEST(SPLIT(REPEAT(',', 298 + id), ',')) AS u (e)"
            ),
            constant_lengths.clone(),
        ),
        ("SELECT e FROM t, UNNEST(ARRAY[REPEAT(x, n)]) AS u (e)".to_owned(), constant_lengths.clone()),
        (format!("{BATCH_MODE} SELECT MAX(REPEAT(x, n)) FROM t GROUP BY id"), constant_lengths.clone()),
        (
            format!("{BATCH_MODE} SELECT REPEAT(x, n), COUNT(*) FROM t GROUP BY id, REPEAT(x, n)"),
            constant_lengths,
        ),
        // Each update emits two rows: the old result and the new one.
        ("SELECT MAX(IF(id = 1, REPEAT(x, n), '')), COUNT(*) FROM t".to_owned(), vec![100_000; 599]),
        ("SELECT LISTAGG(REPEAT(x, 500), '') FROM t".to_owned(), (2..=600).map(|at| at / 2 * 500).collect()),
    ];
    for (query, lengths) in queries {
        let received = run(session(), 300, &query).unwrap_or_else(|error| panic!("{query}: {error}"));
        assert_eq!(received.lengths, lengths, "{query}");
    }
}

#[test]
fn oversized_value_is_rejected_before_allocation() {
    let copies = vec!["s"; 2_000].join(", ");
    let of_wide = "FROM (SELECT REPEAT(x, 1000000) AS s, RAND() AS r FROM t) WHERE r < 2";
    for query in [
        "SELECT CAST(x AS CHAR(2000000000)) FROM t".to_owned(),
        format!("SELECT ARRAY[{copies}] {of_wide}"),
        format!("SELECT {copies} {of_wide}"),
        "SELECT REGEXP(x, REPEAT(x, 16000000)) FROM t".to_owned(),
        format!("{BATCH_MODE} SELECT LISTAGG(x, '{}') FROM t", "-".repeat(10_000)),
    ] {
        let rows = if query.contains("LISTAGG") { 220_000 } else { 2 };
        let error = run(session(), rows, &query).err().expect("the query fails");
        assert!(error.contains("exceeds the limit") || error.contains("out of memory"), "{error}");
    }
}

#[test]
fn udf_is_called_once_per_row_when_an_oversized_batch_is_split() {
    let mut session = session();
    let calls = Arc::new(AtomicUsize::new(0));
    let counter = calls.clone();
    let counted = move |n: i32| {
        counter.fetch_add(1, Ordering::Relaxed);
        n
    };
    session.create_temporary_function("counted", counted).expect("a new function");
    let (job, consumer) = start(session, 200, "SELECT REPEAT(x, counted(n)) FROM t");
    assert_eq!(job.wait().expect("the query runs"), JobStatus::Finished);
    assert_eq!(consumer.0.lock().expect("the lock is not poisoned").lengths, [100_000; 200]);
    assert_eq!(calls.load(Ordering::Relaxed), 200);
}

/// Each query would compute for many minutes. It calls the UDF `started` from within its long-running step.
#[test]
fn a_cancelled_query_stops_computing() {
    let windows =
        "(SELECT id, window_start, window_end FROM TUMBLE(TABLE t, DESCRIPTOR(ts), INTERVAL '1' DAY))";
    let queries = [
        (
            60_000,
            format!(
                "SELECT a.id FROM {windows} a JOIN {windows} b ON a.window_start = b.window_start
                 AND a.window_end = b.window_end AND started(a.id + b.id) < 0"
            ),
        ),
        (1, "SELECT TRANSLATE(REPEAT(x, started(n) * 160), REPEAT('y', n * 10), '') FROM t".to_owned()),
        (1, "SELECT LTRIM(REPEAT(x, started(n) * 160), REPEAT('y', n * 160) || x) FROM t".to_owned()),
        (1, "SELECT INSTR(REPEAT(x, started(n) * 160), REPEAT(x, n * 80) || 'y') FROM t".to_owned()),
        (1, "SELECT REPEAT(x, started(n) * 10) LIKE '%' || REPEAT(x, n) || 'y' ESCAPE '!' FROM t".to_owned()),
        (1, "SELECT REGEXP_COUNT(REPEAT('A', started(n) * 10), '.*[^A-Z]|[A-Z]') FROM t".to_owned()),
    ];
    for (rows, query) in queries {
        let mut session = session();
        let (report, reports) = mpsc::sync_channel(1);
        let started = move |n: i32| {
            // The test waits only for the first call, so later reports may be dropped.
            let _ = report.try_send(());
            n
        };
        session.create_temporary_function("started", started).expect("a new function");
        let (job, _) = start(session, rows, &query);
        reports.recv_timeout(Duration::from_secs(120)).unwrap_or_else(|_| panic!("{query} does not start"));
        // Lets the query reach its inner loop. Without the pause the test would prove less, but still pass.
        std::thread::sleep(Duration::from_millis(200));
        job.cancel();
        assert_eq!(job.wait().expect("the job does not fail"), JobStatus::Canceled, "{query}");
        assert_eq!(left_behind(), [], "{query}");
    }
}
