//! CURRENT_WATERMARK does not cut a source's batches, and has the same values as if it did.

use std::fmt::Write as _;
use std::path::Path;
use std::sync::{Arc, Mutex};

use arrow::array::{AsArray, RecordBatch};
use streamkeeper_connector_api::collect::RowConsumer;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_sql::config;
use streamkeeper_sql::session::{Session, StatementResult};
use streamkeeper_sql_parser::parser::parse_script;

use crate::session::run_job;

const FILE_COUNT: usize = 3;
const ROWS_PER_FILE: usize = 400;

/// `on-event` makes every row advance the watermark, as on an unbounded table.
const TABLES: &str = "
    CREATE TABLE t (id INT, ms BIGINT, ts AS TIME, WATERMARK FOR ts AS ts - INTERVAL '1' SECOND) WITH (
        'connector' = 'filesystem', 'path' = 'in', 'format' = 'csv', 'scan.watermark.emit.strategy' = 'on-event');
    CREATE VIEW unnested AS SELECT t.* FROM t CROSS JOIN UNNEST(ARRAY[id]) AS u (x);";

const TIME_EXPRESSIONS: [&str; 2] =
    ["TO_TIMESTAMP_LTZ(ms, 3)", "CAST(TO_TIMESTAMP_LTZ(ms, 3) AS TIMESTAMP(3))"];

/// Queries of one string column over `INPUT`.
const QUERIES: [&str; 6] = [
    "SELECT CONCAT_WS(' ', CAST(id AS STRING), CAST(CURRENT_WATERMARK(ts) AS STRING)) FROM INPUT",
    "SELECT CAST(id AS STRING) FROM INPUT WHERE CURRENT_WATERMARK(ts) IS NULL OR ts > CURRENT_WATERMARK(ts)",
    "SELECT CAST(n AS STRING) FROM (SELECT id + 1 n, ts FROM INPUT WHERE id % 3 > 0) WHERE ts <= CURRENT_WATERMARK(ts)",
    "SELECT CAST(w AS STRING) FROM (SELECT ts, CURRENT_WATERMARK(ts) w FROM INPUT) WHERE ts > CURRENT_WATERMARK(ts)",
    // The scan also has a consumer that is not a Calc.
    "SELECT CAST(id AS STRING) FROM INPUT WHERE ts <= CURRENT_WATERMARK(ts)
     UNION ALL SELECT CAST(a.id + a.ms AS STRING) FROM t a JOIN t b ON a.id = b.id AND a.ms = b.ms",
    "SELECT CAST(id AS STRING) FROM INPUT WHERE ts <= CURRENT_WATERMARK(ts)
     UNION ALL SELECT 'sum ' || CAST(SUM(id) AS STRING) FROM TABLE(TUMBLE(TABLE t, DESCRIPTOR(ts), INTERVAL '5' SECOND))
     GROUP BY window_start, window_end",
];

#[derive(Default)]
struct Batches(Mutex<Vec<RecordBatch>>);

impl RowConsumer for Batches {
    fn rows(&self, batch: RecordBatch) -> OperatorResult<()> {
        self.0.lock().expect("no panic").push(batch);
        Ok(())
    }
}

/// Writes files that overlap in time. One row in seven is up to eight seconds out of order.
fn write_input(directory: &Path, files: usize) {
    std::fs::create_dir(directory.join("in")).expect("created");
    for file in 0..files {
        let mut text = String::new();
        for row in 0..ROWS_PER_FILE {
            let delay = if row % 7 == 6 { row * 7_919 % 8_000 } else { 0 };
            let ms = 1_700_000_000_000 + file * 30_000 + row * 100 - delay;
            writeln!(text, "{},{ms}", file * ROWS_PER_FILE + row).expect("written");
        }
        std::fs::write(directory.join(format!("in/{file}.csv")), text).expect("written");
    }
}

fn run(directory: &Path, time: &str, query: &str) -> Vec<RecordBatch> {
    let batches = Arc::new(Batches::default());
    let mut config = config::new();
    config.set("parallelism.default", "1").expect("a number");
    let mut session = Session::new(config);
    session.set_base_directory(directory.to_owned());
    session.collect_into(Some(batches.clone()));

    let script = format!("{} {query};", TABLES.replace("AS TIME,", &format!("AS {time},")));
    for statement in parse_script(&script).expect("valid SQL") {
        match session.execute(&statement.node) {
            Ok(StatementResult::Job(job)) => run_job(*job),
            Ok(_) => {}
            Err(error) => panic!("{}", error.render(&script, None)),
        }
    }
    std::mem::take(&mut batches.0.lock().expect("no panic"))
}

fn sorted_rows(batches: &[RecordBatch]) -> Vec<Option<&str>> {
    let mut rows: Vec<_> = batches.iter().flat_map(|batch| batch.column(0).as_string::<i32>()).collect();
    rows.sort_unstable();
    rows
}

#[test]
fn current_watermark_does_not_cut_batches_unless_downstream_of_unnest() {
    let directory = tempfile::tempdir().expect("a directory");
    write_input(directory.path(), 1);
    for query in &QUERIES[..4] {
        let batch_count =
            |input| run(directory.path(), TIME_EXPRESSIONS[0], &query.replace("INPUT", input)).len();
        assert!(batch_count("t") <= 2, "{query}");
        assert!(batch_count("unnested") > 20, "CURRENT_WATERMARK after UNNEST must split batches: {query}");
    }
}

#[test]
fn watermark_column_equals_the_operators_watermark() {
    for (files, time) in [(1, TIME_EXPRESSIONS[0]), (FILE_COUNT, TIME_EXPRESSIONS[1])] {
        let directory = tempfile::tempdir().expect("a directory");
        write_input(directory.path(), files);
        for query in QUERIES {
            let with_column = run(directory.path(), time, &query.replace("INPUT", "t"));
            let with_cuts = run(directory.path(), time, &query.replace("INPUT", "unnested"));
            assert!(sorted_rows(&with_cuts).len() > 20, "{query}");
            assert_eq!(sorted_rows(&with_column), sorted_rows(&with_cuts), "{files} files: {query}");
        }
    }
}
