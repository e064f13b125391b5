//! Tails a monitored file: reads the lines appended after it was read to its end.
//!
//! Pure, except for inspecting the file. Invariant: the position is at the end of a complete line, until the
//! file has been unchanged for so long that its unterminated last line is treated as complete.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use streamkeeper_files::path::is_remote;
use streamkeeper_files::tag::is_growing;
use streamkeeper_files::{disk, object};

use super::source::FileRange;
use super::version::Version;

/// An unterminated last line counts as complete after this long without a change. A block-buffered writer can
/// stay in the middle of a line for a while.
const PARTIAL_LINE_TIMEOUT_MS: i64 = 60_000;

/// The length of a file that has been unchanged long enough for its last line to count as complete.
pub(super) fn settled_length(path: &Path) -> Option<u64> {
    let metadata = std::fs::metadata(path).ok()?;
    let unchanged_for = metadata.modified().ok()?.elapsed().ok()?;
    (unchanged_for.as_millis() >= PARTIAL_LINE_TIMEOUT_MS.unsigned_abs().into()).then_some(metadata.len())
}

/// A file that was read to its end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Tail {
    /// The read position. `None` if the file cannot be tailed: it is compressed, not line-oriented text, or
    /// remote and complete.
    pub(super) position: Option<u64>,
    /// The file's length at the last check, if there was one.
    pub(super) length: Option<u64>,
    pub(super) version: Option<Version>,
    /// Whether the read included an unterminated last line.
    pub(super) took_rest: bool,
}

/// How a file has changed since it was read.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Change {
    /// There is nothing new to read.
    None,
    /// Data was appended.
    Grown(FileRange),
    /// The unterminated last line has timed out, and now counts as complete.
    FinalLine(FileRange),
    /// The file was replaced by another with the same name.
    Replaced(FileRange),
    /// The file's length has changed, but it cannot be tailed.
    NotResumable,
}

impl Tail {
    /// The file's length, given that of its directory's listing, which lags for an open file in HDFS. Stops
    /// tailing such a file once it is closed and read.
    pub(super) fn current_length(&mut self, path: &Path, listed_length: u64) -> io::Result<u64> {
        let (Some(position), Some(version)) = (self.position, &self.version) else {
            return Ok(listed_length);
        };
        if !is_remote(path) {
            return Ok(listed_length);
        }

        let (_, metadata) = object::open(path)?;
        let tag = metadata.tag.as_deref();
        if !version.matches_file(path, tag)? {
            return Ok(metadata.length);
        }
        if metadata.length == position && !tag.is_some_and(is_growing) {
            self.position = None;
            self.length = Some(position);
        }
        // One replica can lag behind the one that was read.
        Ok(metadata.length.max(position))
    }

    /// Checks the file for changes. `quiet_ms` is how long the file has had the length `length`.
    pub(super) fn check(&mut self, path: &Path, length: u64, quiet_ms: i64) -> io::Result<Change> {
        let range = |position, end| FileRange {
            path: path.to_owned(),
            start: position,
            end,
            position: None,
            version: None,
            is_transcoded: false,
        };

        // The reader checks the version again, because the file can be replaced before the range is opened.
        let resumed = |position, end| FileRange {
            position: Some(position),
            version: self.version.clone(),
            ..range(position, end)
        };

        let Some(position) = self.position else {
            return Ok(match self.length.replace(length) {
                // The file was found between its creation and its first write.
                Some(0) if length > 0 => Change::Grown(range(0, None)),
                Some(previous) if previous != length => Change::NotResumable,
                _ => Change::None,
            });
        };
        if self.length == Some(length) {
            let has_partial_line = length > position && quiet_ms >= PARTIAL_LINE_TIMEOUT_MS;
            // The explicit end makes the reader include the unterminated line.
            return Ok(if has_partial_line {
                Change::FinalLine(resumed(position, Some(length)))
            } else {
                Change::None
            });
        }

        let tag = if is_remote(path) { disk::about(path)?.tag } else { None };
        let is_same = match &self.version {
            Some(version) => length >= position && version.matches_file(path, tag.as_deref())?,
            None => length >= position,
        };
        // Record the length only now, so that a failed check is repeated.
        self.length = Some(length);
        Ok(match is_same {
            false => Change::Replaced(range(0, None)),
            true if length == position => Change::None,
            // An unterminated line was already emitted as complete, so skip its remainder and resume after
            // the next line end.
            true if self.took_rest => Change::Grown(range(position, None)),
            true => Change::Grown(resumed(position, None)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tail_detects_appends_partial_line_timeouts_and_file_replacement() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        let write = |text: &str| {
            std::fs::write(&path, text).unwrap();
            text.len() as u64
        };

        let length = write("a\nb\nc");
        let version = Version::of_file(&path, None).unwrap();
        let mut tail = Tail { position: Some(4), length: None, version, took_rest: false };
        let mut check = |length, quiet_ms| tail.check(&path, length, quiet_ms).unwrap();
        let grown = |change: Change| match change {
            Change::Grown(FileRange { start, position, end: None, .. }) => (start, position),
            other => panic!("{other:?}"),
        };

        // Data may have been appended since the reader reached the end.
        assert_eq!(grown(check(length, 0)), (4, Some(4)));
        assert_eq!(check(length, PARTIAL_LINE_TIMEOUT_MS - 1), Change::None);
        let Change::FinalLine(rest) = check(length, PARTIAL_LINE_TIMEOUT_MS) else {
            panic!("expected the unterminated last line")
        };
        assert_eq!((rest.position, rest.end), (Some(4), Some(5)));

        let length = write("a\nb\ncd\ne\n");
        assert_eq!(grown(check(length, 0)), (4, Some(4)));

        let shorter = "x\n";
        let other = "x\nb\ncd\ne\nf\n";
        for text in [shorter, other] {
            let length = write(text);
            assert!(matches!(check(length, 0), Change::Replaced(FileRange { start: 0, position: None, .. })));
        }

        let mut compressed = Tail { position: None, length: None, version: None, took_rest: false };
        let mut check = |length| compressed.check(&path, length, 0).unwrap();
        assert_eq!(
            [check(5), check(5), check(6), check(6)],
            [Change::None, Change::None, Change::NotResumable, Change::None]
        );

        compressed.length = Some(0);
        assert_eq!(grown(compressed.check(&path, 5, 0).unwrap()), (0, None));
    }
}
