//! Generates the SQL scripts of the benchmark's jobs. Performs no I/O.
//!
//! - the load job: rows at a fixed or unlimited rate → hash partitioning by key → a count in keyed state → a
//!   sink. Only one row in `sample_stride` reaches the sink, so that the benchmark need not read every row
//! - the verified job: a bounded input → rows and windows → exactly-once files, with deterministic output

use std::fmt::Write;
use std::path::Path;

/// The configuration of all jobs: one checkpoint per second, and practically unlimited retries.
pub(super) const JOB_SETTINGS: [(&str, &str); 5] = [
    ("execution.checkpointing.interval", "1 s"),
    ("execution.checkpointing.tolerable-failed-checkpoints", "1000000"),
    ("restart-strategy.type", "fixed-delay"),
    ("restart-strategy.fixed-delay.attempts", "1000000"),
    ("restart-strategy.fixed-delay.delay", "100 ms"),
];

/// Number of distinct keys in the load. It is prime, so that samples cover all keys.
const LOAD_KEYS: u32 = 9973;

/// A rate, in rows per second, that no source can reach.
const UNLIMITED_RATE: u64 = 1_000_000_000;

/// The sink for sampled rows.
#[derive(Debug, Clone, Copy)]
pub(super) enum Sink<'a> {
    /// Prints to the TaskManagers' standard output.
    Print,
    /// Writes files under this directory, exactly once.
    Files(&'a Path),
}

/// The load job's script. Each sink row is tagged with `name`. `per_s` is the open-loop rate, or `None` for
/// maximum throughput.
pub(super) fn load_script(name: &str, per_s: Option<u64>, sample_stride: u64, sink: Sink<'_>) -> String {
    let mut script = script_header(&format!("bench-{name}"));
    let pace = match per_s {
        Some(per_s) => format!("'rows-per-second' = '{per_s}', 'open-loop' = 'true'"),
        None => format!("'rows-per-second' = '{UNLIMITED_RATE}'"),
    };
    let _ = writeln!(
        script,
        "CREATE TEMPORARY TABLE load_rows (n BIGINT, due TIMESTAMP_LTZ(3), payload STRING) WITH ('connector' = 'datagen', {pace},
  'fields.n.kind' = 'sequence', 'fields.n.start' = '0', 'fields.n.end' = '{}', 'fields.payload.length' = '32');",
        i64::MAX - 1
    );

    let counted = format!(
        "SELECT n, due, payload, c FROM (
  SELECT LAST_VALUE(n) AS n, LAST_VALUE(due) AS due, LAST_VALUE(payload) AS payload, COUNT(*) AS c FROM load_rows GROUP BY MOD(n, {LOAD_KEYS})
) WHERE MOD(n, {sample_stride}) = 0"
    );
    let columns = "(n BIGINT, due TIMESTAMP_LTZ(3), payload STRING, c BIGINT)";
    match sink {
        Sink::Print => {
            let _ = write!(
                script,
                "CREATE TEMPORARY TABLE seen {columns} WITH ('connector' = 'print', 'print-identifier' = '{name}');
INSERT INTO seen {counted};
"
            );
        }
        // Discard the counts and sample the input instead: the counts are an updating result, but a file sink
        // accepts only inserts.
        Sink::Files(directory) => {
            let _ = write!(
                script,
                "CREATE TEMPORARY TABLE counted {columns} WITH ('connector' = 'blackhole');
CREATE TEMPORARY TABLE seen (n BIGINT, due TIMESTAMP_LTZ(3)) WITH ('connector' = 'filesystem', 'path' = '{}', 'format' = 'csv');
EXECUTE STATEMENT SET BEGIN
INSERT INTO counted {counted};
INSERT INTO seen SELECT n, due FROM load_rows WHERE MOD(n, {sample_stride}) = 0;
END;
",
                sql_file_uri(directory)
            );
        }
    }
    script
}

/// The script of the bounded job whose output is verified. The job generates `rows` rows, at `per_s` rows per
/// second of event time. If `paced` is true, the source is also throttled to that rate in real time.
///
/// Several rows share a millisecond, so the watermark lags by one millisecond. Otherwise some rows would be
/// late, depending on the parallelism.
pub(super) fn verified_job_script(
    name: &str,
    rows: u64,
    per_s: u64,
    paced: bool,
    directory: &Path,
) -> String {
    let mut script = script_header(&format!("bench-{name}"));
    let pace = if paced {
        format!("'rows-per-second' = '{per_s}', 'open-loop' = 'true'")
    } else {
        format!("'rows-per-second' = '{UNLIMITED_RATE}'")
    };
    let directory = sql_file_uri(directory);
    let _ = write!(
        script,
        "CREATE TEMPORARY TABLE ticks (n BIGINT, payload STRING, ts AS TO_TIMESTAMP_LTZ(n * 1000 / {per_s}, 3),
  WATERMARK FOR ts AS ts - INTERVAL '0.001' SECOND)
WITH ('connector' = 'datagen', {pace}, 'seed' = '42', 'fields.n.kind' = 'sequence', 'fields.n.start' = '0', 'fields.n.end' = '{}', 'fields.payload.length' = '16');
CREATE TEMPORARY TABLE copies (n BIGINT, payload STRING) WITH ('connector' = 'filesystem', 'path' = '{directory}/copies', 'format' = 'csv');
CREATE TEMPORARY TABLE counts (k BIGINT, window_start TIMESTAMP(3), c BIGINT, s BIGINT)
WITH ('connector' = 'filesystem', 'path' = '{directory}/counts', 'format' = 'csv');
EXECUTE STATEMENT SET BEGIN
INSERT INTO copies SELECT n, payload FROM ticks;
INSERT INTO counts SELECT MOD(n, 7), window_start, COUNT(*), SUM(n)
FROM TABLE(TUMBLE(TABLE ticks, DESCRIPTOR(ts), INTERVAL '1' SECOND)) GROUP BY MOD(n, 7), window_start, window_end;
END;
",
        rows.saturating_sub(1)
    );
    script
}

fn script_header(name: &str) -> String {
    let mut script = format!("SET 'pipeline.name' = '{name}';\n");
    for (key, value) in JOB_SETTINGS {
        let _ = writeln!(script, "SET '{key}' = '{value}';");
    }
    script
}

/// A path as a `file:` URI, escaped for a SQL string literal.
fn sql_file_uri(path: &Path) -> String {
    format!("file://{}", path.display()).replace('\'', "''")
}

/// Parses a print sink line, `name:1> +I[7, 2026-01-02T03:04:05.678Z, …]`, into load name, row number and
/// scheduled time (epoch ms). Returns `None` for retractions and other lines.
pub(super) fn parse_printed_row(line: &str) -> Option<(&str, u64, i64)> {
    let (prefix, row) = line.split_once("> ")?;
    let row = row.strip_prefix("+I[").or_else(|| row.strip_prefix("+U["))?.strip_suffix(']')?;
    let mut cells = row.split(", ");
    let n = cells.next()?.parse().ok()?;
    let due = cells.next()?;
    let name = prefix.split_once(':').map_or(prefix, |(name, _)| name);
    Some((name, n, epoch_ms(due)?))
}

/// Parses a file sink line: `7,2026-01-02 03:04:05.678Z`.
pub(super) fn parse_file_row(line: &str) -> Option<(u64, i64)> {
    let (n, due) = line.split_once(',')?;
    Some((n.parse().ok()?, epoch_ms(due.trim_matches('"'))?))
}

fn epoch_ms(text: &str) -> Option<i64> {
    Some(chrono::DateTime::parse_from_rfc3339(&text.replace(' ', "T")).ok()?.timestamp_millis())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use streamkeeper_dataflow::job::JobStatus;
    use streamkeeper_sql::config;
    use streamkeeper_sql::session::{PlannedJob, Session, StatementResult};
    use streamkeeper_sql_parser::parser::parse_script;
    use streamkeeper_start::launch::launch;

    use super::*;
    use crate::cluster::sink::committed_files;

    fn plan(script: &str) -> Vec<PlannedJob> {
        let mut session = Session::new(config::new());
        let statements = parse_script(script).unwrap_or_else(|e| panic!("{}", e.render(script, None)));
        let run = statements.iter().map(|statement| session.execute(&statement.node));
        let results = run.map(|result| result.unwrap_or_else(|e| panic!("{}", e.render(script, None))));
        let jobs = results.filter_map(|result| match result {
            StatementResult::Job(job) => Some(*job),
            _ => None,
        });
        jobs.collect()
    }

    fn job_count(script: &str) -> usize {
        plan(script).len()
    }

    fn run_to_end(job: PlannedJob) {
        let settings = config::new().job();
        let handle = launch(job.graph, &job.name, &settings, None, Arc::default()).expect("the job starts");
        assert_eq!(handle.wait().unwrap(), JobStatus::Finished);
    }

    #[test]
    fn verified_job_counts_every_row_at_any_parallelism() {
        // Generate 41 s of rows, because a watermark without a lag would first make a row late at 39.999 s.
        const ROWS: u64 = 82_000;

        for parallelism in 1..=3 {
            let directory = tempfile::tempdir().unwrap();
            let script = verified_job_script("a", ROWS, 2000, false, directory.path());
            run_to_end(plan(&format!("SET 'parallelism.default' = '{parallelism}';\n{script}")).remove(0));

            let mut counted = 0;
            for file in committed_files(&directory.path().join("counts")) {
                for line in std::fs::read_to_string(file).unwrap().lines() {
                    counted += line.split(',').nth(2).unwrap().parse::<u64>().unwrap();
                }
            }
            assert_eq!(counted, ROWS, "parallelism {parallelism}");
        }
    }

    #[test]
    fn each_benchmark_script_plans_to_one_job() {
        let directory = Path::new("/tmp/it's here");
        for per_s in [None, Some(1000)] {
            assert_eq!(job_count(&load_script("a", per_s, 7, Sink::Print)), 1);
            assert_eq!(job_count(&load_script("a", per_s, 7, Sink::Files(directory))), 1);
        }
        assert_eq!(job_count(&verified_job_script("a", 1000, 100, true, directory)), 1);
        assert_eq!(job_count(&verified_job_script("a", 1000, 100, false, directory)), 1);
    }

    #[test]
    fn print_and_file_sink_lines_are_parsed() {
        let due = 1_767_323_045_678;
        assert_eq!(parse_printed_row("a-1:2> +U[7, 2026-01-02T03:04:05.678Z, ff, 1]"), Some(("a-1", 7, due)));
        assert_eq!(parse_printed_row("a> +I[7, 2026-01-02T03:04:05Z, ff, 1]"), Some(("a", 7, due - 678)));
        assert_eq!(parse_printed_row("a> -U[7, 2026-01-02T03:04:05.678Z, ff, 1]"), None);
        assert_eq!(parse_printed_row("taskmanager t; 4 slots"), None);
        assert_eq!(parse_file_row("7,2026-01-02 03:04:05.678Z"), Some((7, due)));
        assert_eq!(parse_file_row("7"), None);
    }
}
