//! Invalid user input must cause a clear error and the right exit code, without data loss or a panic.

use std::io::Write;
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;

use crate::support::{fail, rows, succeed};

fn copy_job(input: &Path, out: &Path, columns: &str, options: &str) -> String {
    format!(
        "SET 'execution.checkpointing.interval' = '50ms';
         CREATE TABLE t ({columns}) WITH ('connector' = 'filesystem', 'path' = '{}', 'format' = 'csv'{options});
         CREATE TABLE s ({columns}) WITH ('connector' = 'filesystem', 'path' = '{}', 'format' = 'csv');
         INSERT INTO s SELECT * FROM t;",
        input.display(),
        out.display()
    )
}

#[test]
fn missing_file_error_names_the_file() {
    let directory = tempfile::tempdir().expect("temp dir");
    let job = copy_job(&directory.path().join("nowhere.csv"), &directory.path().join("out"), "a INT", "");
    assert!(fail(&job, &["--quiet"], 2).contains("nowhere.csv"));
}

#[test]
fn malformed_gzip_row_fails_with_its_location_or_is_skipped_on_request() {
    let directory = tempfile::tempdir().expect("temp dir");
    let input = directory.path().join("in.csv.gz");
    let mut gz =
        GzEncoder::new(std::fs::File::create(&input).expect("file should be created"), Compression::fast());
    for i in 0..20_000 {
        if i == 12_344 {
            writeln!(gz, "12344,not-a-number").expect("write should succeed");
        } else {
            writeln!(gz, "{i},{}", i * 2).expect("write should succeed");
        }
    }
    gz.finish().expect("write should succeed");

    let out = directory.path().join("out");
    let stderr = fail(&copy_job(&input, &out, "a INT, b INT", ""), &["--quiet"], 1);
    for expected in ["in.csv.gz", "12345", "not-a-number", "`b`"] {
        assert!(stderr.contains(expected), "{expected} in {stderr}");
    }

    let out = directory.path().join("out2");
    succeed(&copy_job(&input, &out, "a INT, b INT", ", 'csv.ignore-parse-errors' = 'true'"), &["--quiet"]);
    let rows = rows(&out);
    assert!((19_999..=20_000).contains(&rows.len()), "{}", rows.len());
    assert!(!rows.iter().any(|row| row.contains("not-a-number")));
}

#[test]
fn invalid_statements_never_start_a_job() {
    let table = "CREATE TABLE t (a INT, b STRING) WITH ('connector' = 'datagen', 'number-of-rows' = '10');\n";
    for (sql, expected) in [
        ("CREATE TABLE x (a INTEGERR) WITH ('connector' = 'blackhole');", "INTEGERR"),
        ("SELECT c FROM t;", "c"),
        ("SELECT a FROM nowhere;", "nowhere"),
        (
            "SELECT * FROM t MATCH_RECOGNIZE (PARTITION BY a ORDER BY b MEASURES A.a AS x PATTERN (A) DEFINE A AS A.a > 1) AS m;",
            "You must specify either rowtime or proctime for order by",
        ),
        (
            "SELECT SUM(a) OVER (ORDER BY PROCTIME() ROWS BETWEEN 1 PRECEDING AND 1 FOLLOWING) FROM t;",
            "FOLLOWING",
        ),
        (
            "CREATE TABLE x (a INT, d STRING) PARTITIONED BY (c) WITH ('connector' = 'blackhole');
             INSERT INTO x SELECT a, b FROM t;",
            "c",
        ),
        ("SELEC 1;", "SELEC"),
        ("CREATE TABLE x (a INT) WITH ('connector' = 'nothing'); INSERT INTO x SELECT a FROM t;", "nothing"),
        ("SET 'execution.checkpointing.interval' = 'soon';", "soon"),
    ] {
        let stderr = fail(&format!("{table}{sql}"), &["--quiet"], 2);
        assert!(stderr.contains(expected), "{sql}: {stderr}");
    }
}

#[test]
fn truncated_checkpoint_is_rejected_and_output_is_preserved() {
    let directory = tempfile::tempdir().expect("temp dir");
    let input = directory.path().join("in.csv");
    let text: String = (0..1000).map(|i| format!("{i}\n")).collect();
    std::fs::write(&input, text).expect("file should be written");

    let out = directory.path().join("out");
    let checkpoints = directory.path().join("checkpoints");
    let job = copy_job(&input, &out, "a INT", "");
    let set = format!("execution.checkpointing.dir={}", checkpoints.display());
    succeed(&job, &["--quiet", "--set", &set]);
    assert_eq!(rows(&out).len(), 1000);

    let path = checkpoints.display().to_string();
    succeed(&job, &["--quiet", "--set", &set, "--from-checkpoint", &path]);
    assert_eq!(rows(&out).len(), 1000, "restoring a finished job should write no more rows");

    let chain_directory = std::fs::read_dir(&checkpoints)
        .expect("directory should be readable")
        .next()
        .expect("checkpoint directory should contain a run")
        .expect("directory entry should be readable");
    let chk = std::fs::read_dir(chain_directory.path())
        .expect("directory should be readable")
        .flatten()
        .map(|e| e.path());
    let chk = chk.filter(|p| p.is_dir()).max().expect("checkpoint should exist");
    let file = chk.join("_metadata");
    let bytes = std::fs::read(&file).expect("file should be readable");
    std::fs::write(&file, &bytes[..bytes.len() / 2]).expect("file should be written");

    let stderr = fail(&job, &["--quiet", "--set", &set, "--from-checkpoint", &path], 1);
    assert!(stderr.contains("truncated") && stderr.contains("_metadata"), "{stderr}");
    assert_eq!(rows(&out).len(), 1000);
}
