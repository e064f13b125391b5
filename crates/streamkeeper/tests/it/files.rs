//! Queries on typical office files and on piped input, and results that are written to files.

use std::process::Command;

use crate::support::{fail, repository_root, run, succeed};

/// The command `streamkeeper sql -e …`, in a directory.
fn query_command(directory: &std::path::Path, sql: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_streamkeeper"));
    command.args(["sql", "-q", "-e", sql]).args(arguments).current_dir(directory);
    command.stdin(std::process::Stdio::piped()).stdout(std::process::Stdio::piped());
    command.stderr(std::process::Stdio::piped());
    command
}

/// The query's output when `input` is piped to it.
fn query_stdin(sql: &str, input: &str) -> String {
    let output = run(query_command(&repository_root(), sql, &["--format", "csv"]), input);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    String::from_utf8(output.stdout).expect("output should be UTF-8")
}

#[test]
fn queries_on_office_files_return_the_expected_rows() {
    let script = std::fs::read_to_string(repository_root().join("examples/office/questions.sql"))
        .expect("file should be readable");
    let answers = succeed(&script, &["--quiet", "--format", "csv"]);
    assert_eq!(
        answers,
        std::fs::read_to_string(repository_root().join("examples/office/answers.csv"))
            .expect("file should be readable")
    );
}

#[test]
fn piped_input_can_be_queried_as_a_table() {
    assert_eq!(query_stdin("SELECT SUM(n) AS n FROM '/dev/stdin'", "k,n\na,1\nb,2\n"), "n\n3\n");
    assert_eq!(
        query_stdin("SELECT k FROM '-'; SELECT n FROM '-'", "k,n\na,1\n"),
        "k\na\nn\n1\n",
        "short piped input should be readable twice"
    );
    let many: String = (0..600_000).map(|n| format!("{n},x\n")).collect();
    assert_eq!(
        query_stdin("SELECT COUNT(*) AS n, MAX(n) AS m FROM '-'", &format!("n,t\n{many}")),
        "n,m\n600000,599999\n"
    );
    assert_eq!(query_stdin("SELECT a FROM '-'", "[\n {\"a\": 1}\n]\n"), "a\n1\n");
}

#[test]
fn rank_and_totals_over_piped_input_cover_all_rows() {
    let ranked = "SELECT n, RANK() OVER (ORDER BY n DESC) AS r, SUM(n) OVER () AS s FROM '-' ORDER BY n";
    assert_eq!(query_stdin(ranked, "k,n\na,1\nb,2\n"), "n,r,s\n1,2,3\n2,1,3\n");
    assert_eq!(
        query_stdin("SELECT COUNT(*) AS n FROM '-'", "k,n\n"),
        "n\n0\n",
        "empty input should yield one row with a zero count"
    );
}

#[test]
fn non_utf8_bytes_late_in_a_file_need_a_declared_charset() {
    let directory = tempfile::tempdir().expect("temp dir");
    let lines: String = (0..250_000).map(|n| format!("{n},Berlin\n")).collect();
    let text = [b"id,city\n", lines.as_bytes(), b"250000,M\xfcnchen\n", lines.as_bytes()].concat();
    std::fs::write(directory.path().join("a.csv"), text).expect("file should be written");
    let count_cities = |table: &str| {
        let sql = format!("SELECT city, COUNT(*) AS n FROM {table} GROUP BY city");
        run(query_command(directory.path(), &sql, &["--format", "csv"]), "")
    };

    let hinted = "'a.csv' /*+ OPTIONS('csv.charset' = 'windows-1252') */";
    let output = count_cities("'a.csv'");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && error.contains("in line 250002") && error.contains(hinted),
        "{output:?}"
    );
    assert_eq!(String::from_utf8_lossy(&count_cities(hinted).stdout), "city,n\nBerlin,500000\nMünchen,1\n");
}

#[test]
fn output_format_follows_the_file_extension() {
    let directory = tempfile::tempdir().expect("temp dir");
    let path = |name: &str| directory.path().join(name);
    let sql = "SELECT k, SUM(v) AS v, DATE '2025-12-31' AS d FROM (VALUES ('a', 1.5), ('b', 2), ('a', 3)) AS t(k, v) GROUP BY k";

    for name in ["r.csv", "r.tsv", "r.json", "r.parquet", "r.arrow", "r.xlsx"] {
        let output = run(query_command(directory.path(), sql, &["-o", name]), "");
        assert!(output.status.success() && output.stdout.is_empty(), "{output:?}");
        let read_back = run(
            query_command(
                directory.path(),
                &format!("SELECT k, v, d FROM '{name}' ORDER BY k"),
                &["--format", "csv"],
            ),
            "",
        );
        assert_eq!(
            String::from_utf8_lossy(&read_back.stdout),
            "k,v,d\na,4.5,2025-12-31\nb,2.0,2025-12-31\n"
                .replace("2.0", if ["r.parquet", "r.arrow"].contains(&name) { "2" } else { "2.0" }),
            "{name}: {}",
            String::from_utf8_lossy(&read_back.stderr)
        );
    }
    assert_eq!(
        std::fs::read_to_string(path("r.csv")).expect("file should be readable"),
        "k,v,d\na,4.5,2025-12-31\nb,2,2025-12-31\n"
    );

    let output = run(query_command(directory.path(), sql, &["-o", "r.png"]), "");
    assert!(output.status.success(), "{output:?}");
    assert!(std::fs::read(path("r.png")).expect("file should be readable").starts_with(b"\x89PNG"));

    // Parquet must also be readable from a pipe, which cannot seek to the footer.
    let mut piped = query_command(directory.path(), "SELECT k FROM '-' ORDER BY k", &["--format", "csv"])
        .spawn()
        .expect("process should start");
    let rows = std::fs::read(path("r.parquet")).expect("file should be readable");
    std::io::Write::write_all(&mut piped.stdin.take().expect("stream should be piped"), &rows)
        .expect("stdin should accept the input");
    assert_eq!(piped.wait_with_output().expect("process should exit").stdout, b"k\na\nb\n");

    let excel = run(query_command(directory.path(), "SELECT 1.5 AS x", &["--format", "excel-csv"]), "");
    assert_eq!(String::from_utf8_lossy(&excel.stdout), "\u{feff}x\n\"1,5\"\n");

    let stderr = fail("SELECT 1;", &["--output", "r.pdf"], 2);
    assert!(stderr.contains(".parquet or .arrow"), "{stderr}");
    let stderr = fail("SELECT 1; SELECT 2;", &["--output", "r.csv"], 2);
    assert!(stderr.contains("one SELECT"), "{stderr}");

    // A query that fails leaves the file as it was.
    let output =
        run(query_command(directory.path(), "SELECT CAST(k AS INT) FROM 'r.tsv'", &["-o", "r.csv"]), "");
    assert!(!output.status.success());
    assert!(std::fs::read_to_string(path("r.csv")).expect("file should be readable").starts_with("k,v,d\n"));
}
