//! Blanks that nobody sees: those around a text, and those that do not break, which come with text from web pages and look like others.
//!
//! They are read as they are, since a text is never changed. But whoever groups or joins by it must know why two equal names differ.

use super::Sample;

/// So many characters are quoted on each side.
const QUOTED: usize = 20;

/// Tells of a value of a column of texts, if it has blanks around it.
pub(super) fn around(column: &str, value: &[u8]) -> Option<String> {
    let has_some = !value.trim_ascii().is_empty() && value.trim_ascii().len() < value.len();
    has_some.then(|| {
        let value = crate::codec::shorten(value);
        format!("'{value}' in `{column}` has blanks around it: /*+ OPTIONS('csv.trim-blanks' = 'true') */ leaves them out")
    })
}

/// Tells of the first one between words that does not break. Those in numbers and before units are as they should be.
pub(super) fn remark(samples: &[Sample]) -> Option<String> {
    let in_sample = |bytes: &[u8], blank: char| {
        let mut encoded = [0; 4];
        let encoded = blank.encode_utf8(&mut encoded).as_bytes();
        memchr::memmem::find_iter(bytes, encoded).find_map(|at| {
            let before = String::from_utf8_lossy(&bytes[at.saturating_sub(QUOTED)..at]);
            let behind = &bytes[at + encoded.len()..];
            let behind = String::from_utf8_lossy(&behind[..behind.len().min(QUOTED)]);
            let is_end = |c: char| !c.is_alphanumeric() && c != '.';
            let (before, behind) = (before.rsplit(is_end).next()?, behind.split(is_end).next()?);
            let code = u32::from(blank);
            (before.starts_with(char::is_alphabetic) && !behind.starts_with(|c: char| c.is_ascii_digit())).then(|| {
                format!(
                    "'{before} {behind}' has a blank that does not break (U+{code:04X}), and is not equal to the same with a usual one: \
                     REPLACE(…, U&'\\{code:04X}', ' ') makes it so"
                )
            })
        })
    };
    samples.iter().find_map(|sample| {
        ['\u{a0}', '\u{202f}'].into_iter().find_map(|blank| in_sample(&sample.bytes, blank))
    })
}
