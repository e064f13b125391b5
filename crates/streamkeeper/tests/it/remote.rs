//! `streamkeeper sql -m`: SELECTs that run on a cluster and return their rows to the client.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use crate::standalone::Standalone;

const NUMBERS: &str = "CREATE TABLE IF NOT EXISTS numbers (n BIGINT) WITH ('connector' = 'datagen',
    'fields.n.kind' = 'sequence', 'fields.n.start' = '1', 'fields.n.end' = '20000');";

/// Runs a script with `sql -m`, and returns the exit code, standard output and standard error.
fn run_sql(cluster: &Standalone, script: &str) -> (Option<i32>, String, String) {
    let output = cluster.run_client(&["sql", "-e", script]);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (output.status.code(), text(&output.stdout), text(&output.stderr))
}

#[test]
fn remote_select_returns_each_row_once_or_reports_an_error() {
    let directory = tempfile::tempdir().expect("temp dir should be created");
    let cluster = Standalone::start(directory.path());

    let (code, out, error) =
        run_sql(&cluster, &format!("SET 'parallelism.default' = '2'; {NUMBERS} SELECT n, 'a' FROM numbers"));
    let mut numbers: Vec<u64> =
        out.lines().filter_map(|line| line.strip_prefix("+I[")?.strip_suffix(", a]")?.parse().ok()).collect();
    numbers.sort_unstable();
    assert_eq!((code, numbers), (Some(0), (1..=20_000).collect()), "{error}");

    assert_eq!(
        run_sql(&cluster, "SELECT n FROM numbers WHERE n < 0"),
        (Some(0), String::new(), String::new())
    );
    let (code, out, error) = run_sql(&cluster, "SELECT 1 / (n - n) FROM numbers");
    assert!(code == Some(1) && out.is_empty() && error.contains("the query failed: "), "{error}");

    let states: Vec<_> =
        cluster.jobs().iter().map(|job| (job["name"].clone(), job["state"].clone())).collect();
    assert!(states.contains(&("query: SELECT n, 'a' FROM numbers".into(), "FINISHED".into())), "{states:?}");

    let another = "CREATE TABLE IF NOT EXISTS numbers (m INT) WITH ('connector' = 'blackhole')";
    for (script, expects_warning) in [(another, true), (NUMBERS, false)] {
        let (code, _, error) = run_sql(&cluster, script);
        assert_eq!(
            (code, error.contains("a different definition, which is left unchanged")),
            (Some(0), expects_warning),
            "{error}"
        );
    }
}

#[test]
fn unbounded_query_is_cancelled_when_its_client_exits() {
    let directory = tempfile::tempdir().expect("temp dir should be created");
    let cluster = Standalone::start(directory.path());

    let script = "CREATE TEMPORARY TABLE g (a INT) WITH ('connector' = 'datagen', 'rows-per-second' = '100'); SELECT a FROM g";
    let mut client = Command::new(env!("CARGO_BIN_EXE_streamkeeper"))
        .args(["sql", "-m", &cluster.rest, "-e", script])
        .current_dir(directory.path())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .expect("process should start");

    let mut rows = BufReader::new(client.stdout.take().expect("stream should be piped")).lines();
    let first = rows.next().expect("query should print a row").expect("line should be readable");
    assert!(first.starts_with("+I["), "{first}");

    let interrupted = Command::new("kill").args(["-INT", &client.id().to_string()]).status();
    assert!(interrupted.is_ok_and(|status| status.success()));
    rows.for_each(drop);
    assert_eq!(client.wait().expect("process should exit").code(), Some(1));
    cluster.wait_until(|| cluster.jobs()[0]["state"] == "CANCELED");
}
