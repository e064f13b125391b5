//! `streamkeeper example`: writes and runs the README's main job with its data, for users who have the binary
//! but no checkout.

use std::fs;
use std::path::Path;

use clap::Parser;

use super::sql::sql;
use super::sql_args::SqlArgs;
use crate::Failure;

/// The example script's path, relative to the repository root. The paths inside the script assume this
/// layout.
const SCRIPT_PATH: &str = "examples/flights/delays.sql";

/// The path of a small CSV file with a header. It can be queried without a CREATE TABLE.
const SAMPLE_PATH: &str = "examples/flights/sample.csv";

/// The files to write, by path.
const EXAMPLE_FILES: &[(&str, &[u8])] = &[
    (SCRIPT_PATH, include_bytes!("../../example/delays.sql")),
    (SAMPLE_PATH, include_bytes!("../../example/sample.csv")),
    ("examples/flights/data/airlines/airlines.csv", include_bytes!("../../example/airlines.csv")),
    (
        "examples/flights/data/flights/flights-2013-01.csv.gz",
        include_bytes!("../../example/flights-2013-01.csv.gz"),
    ),
    (
        "examples/flights/data/weather/weather-2013-01.csv.gz",
        include_bytes!("../../example/weather-2013-01.csv.gz"),
    ),
];

/// Writes the missing example files under the current directory, runs the script, and suggests a next query.
pub(crate) fn run() -> Result<(), Failure> {
    let mut written = 0;
    for (path, bytes) in EXAMPLE_FILES {
        written += usize::from(
            write_if_missing(Path::new(path), bytes)
                .map_err(|e| Failure::job(format!("cannot write {path}: {e}")))?,
        );
    }
    if written > 0 {
        eprintln!("The script is {SCRIPT_PATH}; its data files are next to it.");
    }

    eprintln!("$ streamkeeper sql -f {SCRIPT_PATH}");
    sql(&SqlArgs::parse_from(["sql", "-f", SCRIPT_PATH]))?;

    let query = format!(
        "SELECT origin, COUNT(*) AS flights, ROUND(AVG(CAST(delay AS DOUBLE)), 1) AS mean_delay \
         FROM '{SAMPLE_PATH}' GROUP BY origin ORDER BY origin"
    );
    eprintln!(
        "\nEach +I[…] line is a delay alert: airport, time window, departures, mean delay and weather. The \
         other results are CSV files in target/delays.\n\n\
         A file with a header can be queried directly:\n$ streamkeeper sql -e \"{query}\""
    );
    sql(&SqlArgs::parse_from(["sql", "--quiet", "--format", "table", "-e", &query]))?;
    eprintln!(
        "\nNext, try:\n  \
         streamkeeper sql                          # an interactive shell: SELECT * FROM '{SAMPLE_PATH}' LIMIT 5;\n  \
         streamkeeper standalone --data-dir data   # a cluster, with a web UI on http://localhost:8081"
    );
    Ok(())
}

/// Writes a file unless it exists, because the user may have edited it. Returns whether it was written.
fn write_if_missing(path: &Path, bytes: &[u8]) -> std::io::Result<bool> {
    if path.exists() {
        return Ok(false);
    }
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    fs::write(path, bytes).map(|()| true)
}
