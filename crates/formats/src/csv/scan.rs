//! Finds the end of a CSV field, handling quotes, escapes and embedded line ends.

use std::fmt;

use memchr::memchr3;

use super::CsvOptions;

/// The end of a field or record, or the need for more input.
pub(super) enum Scan {
    /// The field ends at this offset: a delimiter, a line end or the end of the input.
    Field(usize),
    /// More input is needed.
    Incomplete,
}

/// The remedies for a quote that is out of place.
const QUOTE_ADVICE: &str = "'csv.disable-quote-character' = 'true' reads quotes as text, and \
     'csv.escape-character' = '\\' reads \\\" as a quote";

/// An error in the quotes or escapes of a field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum QuotingError {
    /// A quoted value reaches the end of the file.
    UnclosedQuote,
    /// The file ends with an escape character.
    TrailingEscape,
    /// The byte after the closing quote is neither the delimiter nor a line end.
    TextAfterQuote { delimiter: u8, found: u8 },
}

impl fmt::Display for QuotingError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::UnclosedQuote => write!(f, "a quoted value is never closed ({QUOTE_ADVICE})"),
            Self::TrailingEscape => f.write_str("the file ends with an escape character"),
            Self::TextAfterQuote { delimiter, found } => write!(
                f,
                "expected the delimiter '{}' after the closing quote, not '{}' ({QUOTE_ADVICE})",
                char::from(delimiter),
                char::from(found)
            ),
        }
    }
}

/// Where scanning stopped, and why.
pub(super) type ScanError = (usize, QuotingError);

/// Finds the end of the field at `at`. The returned flag is true if the unquoted, unescaped value was written
/// to `scratch`.
pub(super) fn scan_field(
    options: &CsvOptions,
    bytes: &[u8],
    at: usize,
    eof: bool,
    scratch: &mut Vec<u8>,
) -> Result<(Scan, bool), ScanError> {
    let mut at = at;
    if options.trims {
        // An opening quote may follow leading spaces.
        let blanks = bytes.get(at..).unwrap_or_default().iter().take_while(|byte| **byte == b' ').count();
        if options.quote.is_some() && options.quote == bytes.get(at + blanks).copied() {
            at += blanks;
        }
    }

    let incomplete = |eof: bool| if eof { Scan::Field(bytes.len()) } else { Scan::Incomplete };
    if at >= bytes.len() {
        return Ok((incomplete(eof), false));
    }
    if options.unwraps_formulas && options.quote.is_some_and(|quote| bytes[at..].starts_with(&[b'=', quote]))
    {
        at += 1;
    }
    if options.quote == Some(bytes[at]) {
        return scan_quoted_field(options, bytes, at, eof, scratch).map(|scan| (scan, true));
    }

    let Some(escape) = options.escape else {
        let end = memchr3(options.delimiter, b'\n', b'\r', &bytes[at..]);
        return Ok((end.map_or_else(|| incomplete(eof), |end| Scan::Field(at + end)), false));
    };

    scratch.clear();
    let mut i = at;
    while i < bytes.len() {
        match bytes[i] {
            byte if byte == escape => {
                let Some(next) = bytes.get(i + 1) else { break };
                unescape(options, *next, scratch);
                i += 2;
            }
            byte if byte == options.delimiter || byte == b'\n' || byte == b'\r' => {
                return Ok((Scan::Field(i), true));
            }
            byte => {
                scratch.push(byte);
                i += 1;
            }
        }
    }

    if eof && i < bytes.len() {
        return Err((bytes.len(), QuotingError::TrailingEscape));
    }
    Ok((incomplete(eof), true))
}

/// The end offset of the last complete record, or 0 if there is none.
pub fn end_of_records(options: &CsvOptions, bytes: &[u8]) -> usize {
    let last_line = || memchr::memrchr(b'\n', bytes).map_or(0, |end| end + 1);
    let special = [options.quote, options.escape];
    if !special.into_iter().flatten().any(|byte| memchr::memchr(byte, bytes).is_some()) {
        return last_line();
    }
    // Scan field by field, because a quoted value may contain line ends.
    let mut at = 0;
    let mut end = 0;
    let mut scratch = Vec::new();
    while let Ok((Scan::Field(to), _)) = scan_field(options, bytes, at, false, &mut scratch) {
        match bytes.get(to..) {
            Some([b'\n', ..]) => end = to + 1,
            Some([b'\r', b'\n', ..]) => end = to + 2,
            Some([b'\r', _, ..]) => end = to + 1,
            Some([byte, ..]) if *byte == options.delimiter => {
                at = to + 1;
                continue;
            }
            _ => break,
        }
        at = end;
    }
    end
}

/// Appends the value of an escape sequence. Flink drops the escape character of an unknown sequence, but an
/// inferred table must not lose it: `C:\data`, `\N`.
fn unescape(options: &CsvOptions, byte: u8, value: &mut Vec<u8>) {
    match byte {
        b'0' => value.push(b'\0'),
        b'n' => value.push(b'\n'),
        b'r' => value.push(b'\r'),
        b't' => value.push(b'\t'),
        other if options.exact && (other.is_ascii_alphanumeric() || !other.is_ascii()) => {
            value.extend(options.escape.into_iter().chain([other]));
        }
        other => value.push(other),
    }
}

fn scan_quoted_field(
    options: &CsvOptions,
    bytes: &[u8],
    at: usize,
    eof: bool,
    scratch: &mut Vec<u8>,
) -> Result<Scan, ScanError> {
    let quote = bytes[at];
    let escape = options.escape.unwrap_or(quote);
    scratch.clear();
    let mut i = at + 1;

    loop {
        let Some(found) = memchr::memchr2(quote, escape, &bytes[i..]) else {
            return if eof { Err((bytes.len(), QuotingError::UnclosedQuote)) } else { Ok(Scan::Incomplete) };
        };
        scratch.extend_from_slice(&bytes[i..i + found]);
        i += found;
        let next = bytes.get(i + 1).copied();
        if next.is_none() && !eof {
            return Ok(Scan::Incomplete);
        }
        if bytes[i] == quote && next == Some(quote) {
            scratch.push(quote);
            i += 2;
        } else if bytes[i] == quote {
            break;
        } else {
            let Some(next) = next else {
                return Err((bytes.len(), QuotingError::TrailingEscape));
            };
            unescape(options, next, scratch);
            i += 2;
        }
    }

    // Skip any spaces and tabs between the closing quote and the delimiter.
    let mut end = i + 1;
    while end < bytes.len() && matches!(bytes[end], b' ' | b'\t') && bytes[end] != options.delimiter {
        end += 1;
    }
    match bytes.get(end) {
        None if eof => Ok(Scan::Field(end)),
        None => Ok(Scan::Incomplete),
        Some(b'\n' | b'\r') => Ok(Scan::Field(end)),
        Some(byte) if *byte == options.delimiter => Ok(Scan::Field(end)),
        Some(byte) => Err((end, QuotingError::TextAfterQuote { delimiter: options.delimiter, found: *byte })),
    }
}
