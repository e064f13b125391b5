//! Handles a monitored log that is rotated: `app.log` becomes `app.log.1` or `app-2026-01-01.log`, and a new `app.log` begins.
//!
//! Invariant: a table that matches a log never reads its rotated files by their own names, which would repeat their
//! lines. It reads only the lines that it had not reached before the rotation.

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use regex::Regex;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_files::path::is_remote;
use streamkeeper_formats::file::files::InputFile;

use super::shares::{FileNameHash, name_hash};
use super::source::FileRange;
use super::tail::Tail;

/// A file name with an extension, followed by a number or a date, and possibly by the extension of a codec.
static ROTATED_NAME: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"^(.+\.[A-Za-z]+)[._-][0-9][0-9._-]*(\.(gz|bz2|xz|zst))?$").expect("the pattern is valid")
});

/// A file name with a number or a date before its extension.
static NUMBERED_NAME: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"^(.+?)([._-][0-9][0-9T._-]*)(\.[A-Za-z]+?)(\.(gz|bz2|xz|zst))?$")
        .expect("the pattern is valid")
});

/// The length of the shortest date in a name, such as `-20260101`.
const MIN_DATE_LENGTH: usize = 9;

/// The log of which `path` is certainly a rotated file, judging by its name.
fn log_of(path: &Path) -> Option<PathBuf> {
    let name = path.file_name()?.to_str()?;
    if let Some(captures) = ROTATED_NAME.captures(name) {
        return Some(path.with_file_name(&captures[1]));
    }

    // `worker-1.log` is another log, and `orders-20260101.csv` may be another export.
    let captures = NUMBERED_NAME.captures(name)?;
    let number = &captures[2];
    let is_rotated = &captures[3] == ".log" && (number.starts_with('.') || number.len() >= MIN_DATE_LENGTH);
    is_rotated.then(|| path.with_file_name(format!("{}.log", &captures[1])))
}

/// Whether `path` has a name that a rotation of `log` can produce. Only its contents can confirm that.
fn may_be_rotation_of(path: &Path, log: &Path) -> bool {
    let captures = path.file_name().and_then(|name| NUMBERED_NAME.captures(name.to_str()?));
    log_of(path).as_deref() == Some(log)
        || captures.is_some_and(|captures| path.with_file_name([&captures[1], &captures[3]].concat()) == log)
}

/// Rejects a table whose `listed` files include the file to which a log was rotated.
pub(super) fn check_unlisted(log: &Path, rotated: &Path, listed: &[InputFile]) -> OperatorResult<()> {
    if listed.iter().any(|file| file.path == rotated) {
        return Err(repeated_lines_error(log, rotated));
    }
    Ok(())
}

fn repeated_lines_error(log: &Path, rotated: &Path) -> OperatorError {
    OperatorError::fatal(format!(
        "cannot monitor both {} and its rotated file {}, because each rotation would repeat their lines: let \
         'path' or 'source.path.regex-pattern' match only the current logs",
        log.display(),
        rotated.display()
    ))
}

/// Rejects a table that matches both a log and its rotated files.
#[derive(Default)]
pub(super) struct RotationGuard {
    /// The files of the previous listing, because a log is missing for a moment while it is rotated.
    previous: Vec<FileNameHash>,
}

impl RotationGuard {
    pub(super) fn check(&mut self, files: &[InputFile]) -> OperatorResult<()> {
        let hash = |path: &Path| name_hash(Path::new(""), path);
        let local_paths = || files.iter().map(|file| &file.path).filter(|path| !is_remote(path));
        let previous = std::mem::replace(&mut self.previous, local_paths().map(|path| hash(path)).collect());

        let mut listed = None;
        for path in local_paths() {
            let Some(log) = log_of(path) else { continue };
            let listed =
                listed.get_or_insert_with(|| previous.iter().chain(&self.previous).collect::<HashSet<_>>());
            if listed.contains(&hash(&log)) {
                return Err(repeated_lines_error(&log, path));
            }
        }
        Ok(())
    }
}

/// The unread end of a tailed log, if the log was rotated. The range is empty if all lines were read.
pub(super) fn rotated_rest(log: &Path, tail: &Tail) -> io::Result<Option<FileRange>> {
    let (Some(position), Some(version), Some(directory)) = (tail.position, &tail.version, log.parent())
    else {
        return Ok(None);
    };
    if is_remote(log) {
        return Ok(None);
    }

    // Logs with a common header have the same version, so take the latest one.
    let mut latest = None;
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        if !may_be_rotation_of(&path, log) {
            continue;
        }
        let metadata = match std::fs::metadata(&path) {
            // The rotation has renamed or compressed an older file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            metadata => metadata?,
        };
        if metadata.len() >= position && version.matches_file(&path, None)? {
            latest = latest.max(Some((metadata.modified()?, metadata.len(), path)));
        }
    }

    Ok(latest.map(|(_, length, path)| FileRange {
        start: position,
        end: Some(length),
        // The remainder of an unterminated line that was already emitted is skipped.
        position: (!tail.took_rest).then_some(position),
        ..FileRange::whole(path)
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotated_names_lead_to_their_log() {
        for name in [
            "a.log.1",
            "a.log.2.gz",
            "a.log-20260101",
            "a.log.2026-01-01",
            "a-2026-01-01.log",
            "a.1.log",
            "a-2026-01-01T10-00-00.000.log.gz",
        ] {
            assert_eq!(log_of(Path::new(name)), Some("a.log".into()), "{name}");
        }
        for name in ["a.log", "a.log.gz", "part-0-1", "events.1", "a-1.log", "a-2026-01-01.csv"] {
            assert_eq!(log_of(Path::new(name)), None, "{name}");
        }
    }
}
