//! `streamkeeper example`: writes and runs the README's main job with its data, for users who have the binary
//! but no checkout.

use std::fs;
use std::path::Path;

use clap::Parser;

use super::sql::{SqlArgs, sql};
use crate::Failure;

/// The script's path in a checkout, which the paths inside the script assume.
const SCRIPT: &str = "examples/flights/delays.sql";

/// The files to write, by path.
const FILES: &[(&str, &[u8])] = &[
    (SCRIPT, include_bytes!("../../example/delays.sql")),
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

/// Parses the options of `streamkeeper sql` on their own.
#[derive(Parser)]
struct SqlCommand {
    #[command(flatten)]
    args: SqlArgs,
}

/// Writes the files that are not there below the current directory, and runs the script.
pub(crate) fn run() -> Result<(), Failure> {
    let mut written = 0;
    for (path, bytes) in FILES {
        written += usize::from(
            write(Path::new(path), bytes).map_err(|e| Failure::job(format!("cannot write {path}: {e}")))?,
        );
    }
    if written > 0 {
        eprintln!("The script is {SCRIPT}; its data files are next to it.");
    }
    eprintln!("$ streamkeeper sql -f {SCRIPT}");
    sql(&SqlCommand::parse_from(["sql", "-f", SCRIPT]).args)
}

/// What is there stays as it is: it may have been changed.
fn write(path: &Path, bytes: &[u8]) -> std::io::Result<bool> {
    if path.exists() {
        return Ok(false);
    }
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    fs::write(path, bytes).map(|()| true)
}
