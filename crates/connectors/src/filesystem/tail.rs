//! Tails a monitored file: reads the lines appended after it was read to its end.
//!
//! Pure, except for inspecting the file. Invariant: the position is at the end of a complete line, until the
//! file has been unchanged for so long that its unterminated last line is treated as complete.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::source::FileRange;
use super::version::Version;

/// An unterminated last line counts as complete after this long without a change. A block-buffered writer can
/// stay in the middle of a line for a while.
const PARTIAL_LINE_TIMEOUT_MS: i64 = 60_000;

/// The length of a file in which nobody is in the middle of a last line.
pub(super) fn at_rest(path: &Path) -> Option<u64> {
    let about = std::fs::metadata(path).ok()?;
    let quiet = about.modified().ok()?.elapsed().ok()?;
    (quiet.as_millis() >= PARTIAL_LINE_TIMEOUT_MS.unsigned_abs().into()).then_some(about.len())
}

/// A file that was read to its end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Tail {
    /// How far it was read; `None`: it cannot be read on, since it is compressed, an object, or no text of lines.
    pub(super) position: Option<u64>,
    /// Its bytes, when it was looked at last; `None`: it was not.
    pub(super) length: Option<u64>,
    pub(super) version: Option<Version>,
    /// What was behind the last line end was read.
    pub(super) took_rest: bool,
}

/// How a file has changed since it was read.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Change {
    /// Nothing that could be read.
    None,
    /// It goes on.
    Grown(FileRange),
    /// Its last line has no end, and none comes.
    Rest(FileRange),
    /// There is another one of this name.
    Replaced(FileRange),
    /// It is another one, or longer, and cannot be read on.
    Unread,
}

impl Tail {
    /// Looks at the file again. `quiet_ms`: how long it has had this length.
    pub(super) fn look(&mut self, path: &Path, length: u64, quiet_ms: i64) -> io::Result<Change> {
        let range = |position, end| FileRange {
            path: path.to_owned(),
            start: position,
            end,
            position: None,
            version: None,
        };
        let is_known = self.length.replace(length);
        let Some(position) = self.position else {
            let changed = is_known.is_some_and(|known| known != length);
            return Ok(if changed { Change::Unread } else { Change::None });
        };
        if is_known == Some(length) {
            let has_rest = length > position && quiet_ms >= PARTIAL_LINE_TIMEOUT_MS;
            // To its end, whatever stands there.
            let rest = FileRange { position: Some(position), ..range(position, Some(length)) };
            return Ok(if has_rest { Change::Rest(rest) } else { Change::None });
        }
        let is_same = match &self.version {
            Some(version) => length >= position && version.is_at(path, None)?,
            None => length >= position,
        };
        Ok(match is_same {
            false => Change::Replaced(range(0, None)),
            true if length == position => Change::None,
            // The rest of a line that was taken for whole is passed over: the next one begins behind a line end.
            true if self.took_rest => Change::Grown(range(position, None)),
            true => Change::Grown(FileRange { position: Some(position), ..range(position, None) }),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_read_on_as_long_as_it_is_the_same_one() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        let write = |text: &str| {
            std::fs::write(&path, text).unwrap();
            text.len() as u64
        };
        let length = write("a\nb\nc");
        let version = Version::of(&path, None).unwrap();
        let mut tail = Tail { position: Some(4), length: None, version, took_rest: false };
        let mut look = |length, quiet_ms| tail.look(&path, length, quiet_ms).unwrap();
        let grown = |change: Change| match change {
            Change::Grown(FileRange { start, position, end: None, .. }) => (start, position),
            other => panic!("{other:?}"),
        };
        // Since the reader was at its end, more may have come.
        assert_eq!(grown(look(length, 0)), (4, Some(4)));
        assert_eq!(look(length, PARTIAL_LINE_TIMEOUT_MS - 1), Change::None);
        let Change::Rest(rest) = look(length, PARTIAL_LINE_TIMEOUT_MS) else { panic!("it has a rest") };
        assert_eq!((rest.position, rest.end), (Some(4), Some(5)));
        let length = write("a\nb\ncd\ne\n");
        assert_eq!(grown(look(length, 0)), (4, Some(4)));
        let (shorter, other) = ("x\n", "x\nb\ncd\ne\nf\n");
        for text in [shorter, other] {
            let length = write(text);
            assert!(matches!(look(length, 0), Change::Replaced(FileRange { start: 0, position: None, .. })));
        }
        let mut packed = Tail { position: None, length: None, version: None, took_rest: false };
        let mut look = |length| packed.look(&path, length, 0).unwrap();
        assert_eq!(
            [look(5), look(5), look(6), look(6)],
            [Change::None, Change::None, Change::Unread, Change::None]
        );
    }
}
