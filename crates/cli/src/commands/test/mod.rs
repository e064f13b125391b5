//! `streamkeeper test`: runs a project's tests in this process, with fixtures in place of its tables.
//!
//! - `file`, `grid`: the format of a test file; `values`: the text of a value
//! - `declarations`: replaces catalogs and connections; `plan`: plans the jobs that a test needs
//! - `fixtures`, `connector`, `rows`: the tables that these jobs read and write
//! - `run`: follows a test's steps; `job`: runs a job deterministically
//! - `comparison`, `junit`: the results
//!
//! Invariant: no table's connector is created, so no source or sink is contacted.

mod comparison;
mod connector;
mod declarations;
mod file;
mod fixtures;
mod grid;
mod job;
mod junit;
mod plan;
mod rows;
mod run;
mod values;

use std::path::{Path, PathBuf};
use std::time::Instant;

use clap::Args;

use self::declarations::Declarations;
use self::file::{Test, TestFile};
use self::junit::{Outcome, TestResult};
use crate::Failure;
use crate::output::print;
use crate::project::{Project, ProjectArgs};

const TESTS_DIRECTORY: &str = "tests";

/// The arguments of `streamkeeper test`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  streamkeeper test shop/
  streamkeeper test shop/ --var env=ci --junit report.xml
  streamkeeper test shop/ --filter refund --update

Exit codes: 0 all tests passed, 1 a test failed, 2 a test or the project is invalid.")]
pub(crate) struct TestArgs {
    #[command(flatten)]
    project: ProjectArgs,
    /// Run only the tests whose name or file contains this text.
    #[arg(long, value_name = "TEXT")]
    filter: Option<String>,
    /// Also write the results to this file, as JUnit XML.
    #[arg(long, value_name = "FILE")]
    junit: Option<PathBuf>,
    /// Replace the expectations that do not hold by the actual rows.
    #[arg(long)]
    update: bool,
}

/// Runs the command.
pub(crate) fn test(args: &TestArgs) -> Result<(), Failure> {
    let project = args.project.load()?;
    let directory = args.project.directory.join(TESTS_DIRECTORY);
    let declarations = Declarations::read(&project, &find_files(&directory, "sql")?)?;
    let paths = find_files(&directory, "test")?;
    let files =
        paths.iter().map(|path| TestFile::read(path, &project.variables)).collect::<Result<Vec<_>, _>>()?;

    let mut results = Vec::new();
    for file in &files {
        let name_in_project = Path::new(&file.name).strip_prefix(&directory).unwrap_or(Path::new(&file.name));
        let is_selected = |test: &&Test| {
            let filter = args.filter.as_deref().unwrap_or_default();
            test.name.contains(filter) || name_in_project.to_string_lossy().contains(filter)
        };
        results.extend(run_file(
            &project,
            &declarations,
            file,
            file.tests.iter().filter(is_selected),
            args.update,
        )?);
    }
    if results.is_empty() {
        return Err(Failure::usage(match &args.filter {
            Some(filter) if !files.is_empty() => format!("no test has '{filter}' in its name or file"),
            _ => format!("{} has no *.test file", directory.display()),
        }));
    }

    if let Some(path) = &args.junit {
        std::fs::write(path, junit::report(&project.name, &results))
            .map_err(|error| Failure::usage(format!("cannot write {}: {error}", path.display())))?;
    }
    summarize(&results)
}

/// The files with this extension in a directory and below it, sorted by path. Hidden names are skipped.
fn find_files(directory: &Path, extension: &str) -> Result<Vec<PathBuf>, Failure> {
    let unreadable = |error| Failure::usage(format!("cannot read {}: {error}", directory.display()));
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory).map_err(unreadable)? {
        let entry = entry.map_err(unreadable)?;
        let path = entry.path();
        if entry.file_name().as_encoded_bytes().starts_with(b".") {
            continue;
        }
        if entry.file_type().map_err(unreadable)?.is_dir() {
            files.extend(find_files(&path, extension)?);
        } else if path.extension().is_some_and(|found| found == extension) {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}

/// Runs some tests of a file, and prints each result.
fn run_file<'a>(
    project: &Project,
    declarations: &Declarations,
    file: &TestFile,
    tests: impl Iterator<Item = &'a Test>,
    updates: bool,
) -> Result<Vec<TestResult>, Failure> {
    let mut results = Vec::new();
    let mut replacements = Vec::new();
    for test in tests {
        let started = Instant::now();
        let outcome = match run::run(project, declarations, file, test) {
            Ok(mismatches) if mismatches.is_empty() => Outcome::Passed,
            Ok(mismatches) if updates => {
                replacements.extend(mismatches.into_iter().map(|mismatch| mismatch.replacement));
                Outcome::Updated
            }
            Ok(mismatches) => Outcome::Failed(
                Vec::from_iter(mismatches.into_iter().map(|mismatch| mismatch.message)).join("\n"),
            ),
            Err(failure) if failure.code == 1 => Outcome::Failed(failure.reason().to_owned()),
            Err(failure) => Outcome::Invalid(failure.reason().to_owned()),
        };

        let (status, details) = match &outcome {
            Outcome::Passed => ("ok", ""),
            Outcome::Updated => ("updated", ""),
            Outcome::Failed(details) => ("FAILED", details.as_str()),
            Outcome::Invalid(details) => ("INVALID", details.as_str()),
        };
        print(&format!("{status:8}{}: {}\n", file.name, test.name))?;
        details.lines().try_for_each(|line| print(&format!("  {line}\n")))?;

        let (name, elapsed) = (test.name.clone(), started.elapsed());
        results.push(TestResult { file: file.name.clone(), line: test.line, name, elapsed, outcome });
    }

    if !replacements.is_empty() {
        file.update(&replacements)?;
    }
    Ok(results)
}

/// Prints the totals, or returns them as the command's error.
fn summarize(results: &[TestResult]) -> Result<(), Failure> {
    let (mut passed, mut updated, mut failed, mut invalid) = (0, 0, 0, 0);
    for result in results {
        match result.outcome {
            Outcome::Passed => passed += 1,
            Outcome::Updated => updated += 1,
            Outcome::Failed(_) => failed += 1,
            Outcome::Invalid(_) => invalid += 1,
        }
    }

    let counts = [(passed, "passed"), (updated, "updated"), (failed, "failed"), (invalid, "invalid")];
    let counts =
        counts.iter().filter(|(count, _)| *count > 0).map(|(count, label)| format!("{count} {label}"));
    let summary = Vec::from_iter(counts).join(", ");
    match (failed, invalid) {
        (0, 0) => print(&format!("{summary}\n")),
        (_, 0) => Err(Failure::job(summary)),
        _ => Err(Failure::usage(summary)),
    }
}
