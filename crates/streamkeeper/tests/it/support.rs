//! Runs the binary and reads what it wrote.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use flate2::read::GzDecoder;

/// The path of a test data file.
pub(crate) fn data_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data").join(path)
}

/// The root of the repository: example scripts are run from there.
pub(crate) fn repository_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize().expect("workspace root should exist")
}

/// Builds the command `streamkeeper sql -f -` with further arguments. It reads a script from standard input.
pub(crate) fn command(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_streamkeeper"));
    command.args(["sql", "-f", "-"]).args(arguments).current_dir(repository_root());
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Feeds `sql` to a command and waits for it.
pub(crate) fn run(mut command: Command, sql: &str) -> Output {
    let mut child = command.spawn().expect("process should start");
    std::io::Write::write_all(&mut child.stdin.take().expect("stream should be piped"), sql.as_bytes())
        .expect("stdin should accept the script");
    child.wait_with_output().expect("process should exit")
}

/// Runs `sql`, which must succeed, and returns standard output.
pub(crate) fn succeed(sql: &str, arguments: &[&str]) -> String {
    let output = run(command(arguments), sql);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{}\n{stderr}", output.status);
    String::from_utf8(output.stdout).expect("output should be UTF-8")
}

/// Runs `sql`, which must fail with this exit code and without a panic. Returns standard error.
pub(crate) fn fail(sql: &str, arguments: &[&str], code: i32) -> String {
    let output = run(command(arguments), sql);
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(code), "{stderr}");
    assert!(!stderr.contains("panicked") && !stderr.contains("backtrace"), "{stderr}");
    stderr
}

/// The lines of all visible files below a directory, sorted.
pub(crate) fn rows(directory: &Path) -> Vec<String> {
    let mut rows = Vec::new();
    collect_lines(directory, &mut rows);
    rows.sort_unstable();
    rows
}

fn collect_lines(directory: &Path, rows: &mut Vec<String>) {
    let Ok(entries) = std::fs::read_dir(directory) else { return };
    for path in entries.map(|entry| entry.expect("directory entry should be readable").path()) {
        let hidden = path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(['.', '_']));
        if path.is_dir() {
            collect_lines(&path, rows);
        } else if !hidden {
            rows.extend(
                std::fs::read_to_string(&path).expect("file should be readable").lines().map(str::to_owned),
            );
        }
    }
}

/// The lines of a text file, gzipped or not.
pub(crate) fn lines(path: &Path) -> Vec<String> {
    let bytes = std::fs::read(path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    let mut text = String::new();
    if path.extension().is_some_and(|extension| extension == "gz") {
        GzDecoder::new(bytes.as_slice()).read_to_string(&mut text).expect("file should be gzipped text");
    } else {
        text = String::from_utf8(bytes).expect("file should be UTF-8");
    }
    text.lines().map(str::to_owned).collect()
}

/// Asserts that two lists of sorted rows are equal, and reports the first difference.
pub(crate) fn assert_rows(name: &str, actual: &[String], expected: &[String]) {
    let differs = actual.iter().zip(expected).position(|(a, b)| a != b);
    if let Some(i) = differs {
        panic!("{name}: row {i} is {:?}, Flink says {:?}", actual[i], expected[i]);
    }
    assert_eq!(actual.len(), expected.len(), "{name}: number of rows");
}
