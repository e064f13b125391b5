//! Resumes a file at a checkpointed position that may not count text in the declared charset.
//!
//! Up to 0.3.0, a file that looked like UTF-8 was read as UTF-8 despite the declaration, and the checkpoint does
//! not say so. Converting that file would move its records away from the position.

use std::io::{BufRead, BufReader, Read};
use std::path::Path;

use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::file::content::Content;
use streamkeeper_formats::file::input;
use streamkeeper_text::Charset;

/// The content in which `position` was counted: `declared`, or else UTF-8.
///
/// # Errors
/// If the position is at a record in neither.
pub(super) fn content_at(path: &Path, position: u64, declared: Content) -> OperatorResult<Content> {
    let as_utf8 = match declared {
        Content::Text(charset) if !charset.is_utf16() => Content::Text(Charset::UTF_8),
        Content::Lines(charset) if !charset.is_utf16() => Content::Lines(Charset::UTF_8),
        _ => return Ok(declared),
    };
    if input::bom_charset(path).is_some() {
        return Ok(declared);
    }

    let stored = Prefix::read(path, position, as_utf8)?;
    if stored.is_ascii {
        return Ok(declared);
    }
    if stored.is_utf8 && stored.ends_at_line_end {
        return Ok(as_utf8);
    }
    if Prefix::read(path, position, declared)?.ends_at_line_end {
        return Ok(declared);
    }
    Err(changed_charset_error(path))
}

pub(super) fn changed_charset_error(path: &Path) -> OperatorError {
    OperatorError::fatal(format!(
        "cannot resume {}: the checkpoint was taken while the file was read in another charset than the \
         declared one; start without the checkpoint to read it again",
        path.display()
    ))
}

/// The properties of a file's text before a position.
struct Prefix {
    is_ascii: bool,
    is_utf8: bool,
    /// Whether the position is after a line end, or at the end of the text.
    ends_at_line_end: bool,
}

impl Prefix {
    fn read(path: &Path, position: u64, content: Content) -> OperatorResult<Self> {
        let failed = |e| OperatorError::io(format!("cannot read {}", path.display()), &e);
        let input = input::open(path, 0, content)?;
        let mut text = BufReader::new(input.text).take(position.saturating_sub(input.position));

        let mut prefix = Self { is_ascii: true, is_utf8: true, ends_at_line_end: true };
        let mut line = Vec::new();
        while text.read_until(b'\n', &mut line).map_err(failed)? > 0 {
            prefix.is_ascii &= line.is_ascii();
            prefix.is_utf8 &= std::str::from_utf8(&line).is_ok();
            prefix.ends_at_line_end = matches!(line.last(), Some(b'\n' | b'\r'));
            line.clear();
        }

        let reaches_position = text.limit() == 0;
        let is_at_end = text.get_mut().fill_buf().map_err(failed)?.is_empty();
        prefix.ends_at_line_end = reaches_position && (prefix.ends_at_line_end || is_at_end);
        Ok(prefix)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_resumes_in_the_charset_that_its_position_counts() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.csv");
        let declared = Content::Text(Charset::named("windows-1252").unwrap());
        let content = |bytes: &[u8], position| {
            std::fs::write(&path, bytes).unwrap();
            content_at(&path, position, declared).ok()
        };

        assert_eq!(content(b"1,Ulm\n2,K\xf6ln\n", 6), Some(declared));
        assert_eq!(content(b"1,K\xf6ln\n2,Ulm\n", 8), Some(declared));
        assert_eq!(content(b"1,K\xf6ln", 7), Some(declared));
        assert_eq!(content("1,Köln\n2,Ulm\n".as_bytes(), 8), Some(Content::Text(Charset::UTF_8)));
        assert_eq!(content(b"1,K\xf6ln\n2,Ulm\n", 7), None, "this position counts unconverted bytes");
    }
}
