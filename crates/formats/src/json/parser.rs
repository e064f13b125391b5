//! The JSON tokenizer: finds the ends of strings, numbers and values, and unescapes strings. Like Flink, it
//! accepts unescaped control characters in strings.

use streamkeeper_types::text::number::{parse_f64, write_f64};

use super::JsonOptions;
use super::fast::{FastPath, MAX_SKIPPED_DEPTH};
use crate::codec::{ParseWarning, ParseWarnings, shorten, unknown_column_reason};

/// Maximum nesting depth of objects and arrays, including the record itself. Flink has the same limit.
const MAX_DEPTH: usize = 1000;

/// A single-pass parser of one line.
pub(super) struct Parser<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) fast_path: FastPath<'a>,
    pub(super) at: usize,
    pub(super) options: &'a JsonOptions,
    /// A buffer for the unescaped value of a string.
    pub(super) scratch: &'a mut Vec<u8>,
    /// The number of fields that were set to NULL because they were malformed.
    pub(super) skipped: &'a mut u64,
    /// False if the line continues after `bytes`.
    pub(super) is_line_complete: bool,
    /// Whether the last error was caused by the end of the input, so that more input may resolve it.
    pub(super) is_truncated: bool,
    pub(super) parse_warnings: &'a mut ParseWarnings,
    /// The line's offset in the decoded bytes, for the locations of warnings.
    pub(super) line_offset: usize,
}

/// The location of a string's content: a range of the line, or the scratch buffer after unescaping.
pub(super) enum Text {
    Plain(usize, usize),
    Unescaped,
}

impl Parser<'_> {
    #[cold]
    pub(super) fn warn(&mut self, warning: ParseWarning, reason: impl FnOnce() -> String) {
        let at = self.line_offset + self.at.min(self.bytes.len());
        self.parse_warnings.add(warning, at, at, reason);
    }

    /// Rejects a field that is not among the inferred `names`, or warns once if parse errors are ignored.
    #[cold]
    pub(super) fn report_unknown_field(&mut self, key: &Text, names: &[String]) -> Result<(), String> {
        let name = self.text(key);
        if self.parse_warnings.seen_kinds.contains(&ParseWarning::UnknownColumn)
            || names.iter().any(|column| column.as_bytes() == name)
        {
            return Ok(());
        }

        let reason = format!("field {}", unknown_column_reason(&shorten(name)));
        if !self.options.ignore_parse_errors {
            return Err(reason);
        }
        self.warn(ParseWarning::UnknownColumn, || reason);
        Ok(())
    }

    /// Skips white space, and returns the next byte without consuming it.
    #[inline]
    pub(super) fn peek(&mut self) -> Option<u8> {
        while let Some(byte) = self.bytes.get(self.at) {
            if !matches!(byte, b' ' | b'\t' | b'\r' | b'\n') {
                return Some(*byte);
            }
            self.at += 1;
        }
        None
    }

    #[inline]
    pub(super) fn expect(&mut self, byte: u8) -> Result<(), String> {
        match self.peek() {
            Some(found) if found == byte => {
                self.at += 1;
                Ok(())
            }
            found => Err(self.unexpected_byte_error(found, &format!("'{}'", char::from(byte)))),
        }
    }

    /// The error for an unexpected byte, with a hint if the cause is a common one.
    #[cold]
    pub(super) fn unexpected_byte_error(&mut self, found: Option<u8>, expected: &str) -> String {
        let Some(byte) = found else {
            return self.truncated_error("the record");
        };
        let rest = &self.bytes[self.at..];
        let follows_comma =
            matches!(byte, b'}' | b']') && self.bytes[..self.at].trim_ascii_end().ends_with(b",");
        let cause = match byte {
            _ if follows_comma => "; JSON does not allow a trailing comma",
            b'\'' => "; JSON requires double quotes around names and strings",
            b'/' | b'#' => "; JSON has no comments",
            b'N' if rest.starts_with(b"NaN") => "; JSON supports NaN only as the string \"NaN\"",
            b'I' | b'-' if rest.strip_prefix(b"-").unwrap_or(rest).starts_with(b"I") => {
                "; JSON supports Infinity only as the string \"Infinity\""
            }
            b'T' | b'F' | b'N' => "; JSON requires true, false and null in lower case",
            _ if expected == EXPECTED_NAME && byte.is_ascii_alphabetic() => {
                "; JSON requires double quotes around names"
            }
            _ => "",
        };
        let found = String::from_utf8_lossy(&rest[..rest.len().min(4)]).chars().next().unwrap_or_default();
        let found = if found.is_control() { found.escape_unicode().to_string() } else { found.to_string() };
        format!("character {}: expected {expected}, not '{found}'{cause}", self.at + 1)
    }

    /// The error for a line that ends within a value.
    #[cold]
    pub(super) fn truncated_error(&mut self, within: &str) -> String {
        self.is_truncated = true;
        format!("the line ends within {within}")
    }

    /// Consumes the separator after a value. Returns true if another value follows, and false at the closing
    /// `end`.
    #[inline]
    pub(super) fn has_next(&mut self, end: u8) -> Result<bool, String> {
        match self.peek() {
            Some(b',') => {
                self.at += 1;
                Ok(true)
            }
            Some(found) if found == end => {
                self.at += 1;
                Ok(false)
            }
            found => Err(self.unexpected_byte_error(found, &format!("',' or '{}'", char::from(end)))),
        }
    }

    /// Reads the name of an object's next field, and the colon after it.
    #[inline]
    pub(super) fn read_name(&mut self) -> Result<Text, String> {
        match self.peek() {
            Some(b'"') => {}
            found => return Err(self.unexpected_byte_error(found, EXPECTED_NAME)),
        }
        let name = self.read_string()?;
        self.expect(b':')?;
        Ok(name)
    }

    pub(super) fn text<'b>(&'b self, text: &'b Text) -> &'b [u8] {
        match text {
            Text::Plain(from, to) => &self.bytes[*from..*to],
            Text::Unescaped => self.scratch,
        }
    }

    pub(super) fn read_literal(&mut self, word: &[u8]) -> Result<Text, String> {
        let start = self.at;
        let rest = &self.bytes[start..];
        if rest.starts_with(word) {
            self.at += word.len();
            return Ok(Text::Plain(start, self.at));
        }
        if word.starts_with(rest) {
            return Err(self.truncated_error("a value"));
        }
        Err(self.unexpected_byte_error(rest.first().copied(), "a value"))
    }

    fn skip_digits(&mut self) -> bool {
        let start = self.at;
        while self.bytes.get(self.at).is_some_and(u8::is_ascii_digit) {
            self.at += 1;
        }
        self.at > start
    }

    pub(super) fn read_number(&mut self) -> Result<Text, String> {
        let start = self.at;
        self.at += usize::from(self.bytes.get(start) == Some(&b'-'));
        let first = self.at;
        let mut is_valid = self.skip_digits();
        if is_valid && self.bytes[first] == b'0' && self.at > first + 1 {
            return Err(format!("character {}: a JSON number must not have a leading zero", first + 1));
        }

        if is_valid && self.bytes.get(self.at) == Some(&b'.') {
            self.at += 1;
            is_valid = self.skip_digits();
        }
        if is_valid && matches!(self.bytes.get(self.at), Some(b'e' | b'E')) {
            self.at += 1;
            self.at += usize::from(matches!(self.bytes.get(self.at), Some(b'+' | b'-')));
            is_valid = self.skip_digits();
        }

        if is_valid {
            return Ok(Text::Plain(start, self.at));
        }

        let found = self.bytes.get(self.at).copied();
        if found.is_some() && self.at == first {
            self.at = start;
        }
        Err(self.unexpected_byte_error(found, "a digit"))
    }

    #[inline]
    pub(super) fn read_string(&mut self) -> Result<Text, String> {
        self.expect(b'"')?;
        let start = self.at;
        let search = || Some(start + find_quote_or_backslash(&self.bytes[start..])?);
        match self.fast_path.find_quote_or_backslash(start).or_else(search) {
            Some(end) if self.bytes[end] == b'"' => {
                self.at = end + 1;
                Ok(Text::Plain(start, end))
            }
            _ => self.string_with_escapes(),
        }
    }

    fn string_with_escapes(&mut self) -> Result<Text, String> {
        self.scratch.clear();
        loop {
            let rest = &self.bytes[self.at..];
            let Some(special) = memchr::memchr2(b'"', b'\\', rest) else {
                return Err(self.truncated_error("a text"));
            };
            self.scratch.extend_from_slice(&rest[..special]);
            self.at += special + 1;
            if rest[special] == b'"' {
                return Ok(Text::Unescaped);
            }
            self.parse_escape()?;
        }
    }

    fn parse_escape(&mut self) -> Result<(), String> {
        let Some(byte) = self.bytes.get(self.at).copied() else {
            return Err(self.truncated_error("a text"));
        };
        let plain = match byte {
            b'"' | b'\\' | b'/' => byte,
            b'b' => 8,
            b'f' => 12,
            b'n' => b'\n',
            b'r' => b'\r',
            b't' => b'\t',
            b'u' => {
                self.at += 1;
                return self.parse_unicode_escape();
            }
            _ => {
                let expected = "one of \" \\ / b f n r t u after a backslash";
                return Err(self.unexpected_byte_error(Some(byte), expected));
            }
        };
        self.at += 1;
        self.scratch.push(plain);
        Ok(())
    }

    fn parse_unicode_escape(&mut self) -> Result<(), String> {
        let high = self.parse_hex4()?;
        let mut code = high;
        if (0xD800..0xDC00).contains(&high) && self.bytes[self.at..].starts_with(b"\\u") {
            let before = self.at;
            self.at += 2;
            let low = self.parse_hex4()?;
            if (0xDC00..0xE000).contains(&low) {
                code = 0x10000 + ((high - 0xD800) << 10) + (low - 0xDC00);
            } else {
                // An unpaired surrogate: parse the following text separately.
                self.at = before;
            }
        }
        let c = char::from_u32(code).unwrap_or(char::REPLACEMENT_CHARACTER);
        self.scratch.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
        Ok(())
    }

    fn parse_hex4(&mut self) -> Result<u32, String> {
        let Some(digits) = self.bytes.get(self.at..self.at + 4) else {
            return Err(self.truncated_error("a text"));
        };
        let digit = |code: u32, byte: &u8| Some(code * 16 + char::from(*byte).to_digit(16)?);
        let code = digits.iter().try_fold(0, digit);
        let Some(code) = code else {
            return Err(format!(
                "character {}: \\u must be followed by four hexadecimal digits",
                self.at + 1
            ));
        };
        self.at += 4;
        Ok(code)
    }

    /// Enters the object or array that starts with the current byte, `open`. An empty container is consumed
    /// entirely, and the result is false.
    #[inline]
    pub(super) fn enter_container(&mut self, open: u8, depth: usize) -> Result<bool, String> {
        if depth > MAX_DEPTH {
            return Err(format!("objects and arrays are nested deeper than {MAX_DEPTH}"));
        }
        self.expect(open)?;
        let is_empty = self.peek() == Some(closing_bracket(open));
        self.at += usize::from(is_empty);
        Ok(!is_empty)
    }

    /// Skips a value. `depth` is its nesting depth if it is an object or array.
    pub(super) fn skip(&mut self, depth: usize) -> Result<(), String> {
        if depth + MAX_SKIPPED_DEPTH <= MAX_DEPTH
            && let Some(end) = self.fast_path.skip(self.at)
        {
            self.at = end;
            return Ok(());
        }
        self.skip_any(depth)
    }

    /// Skips a value without the fast path, which would fail again at each level.
    fn skip_any(&mut self, depth: usize) -> Result<(), String> {
        match self.peek() {
            Some(b'"') => self.read_string().map(drop),
            Some(b't') => self.read_literal(b"true").map(drop),
            Some(b'f') => self.read_literal(b"false").map(drop),
            Some(b'n') => self.read_literal(b"null").map(drop),
            Some(b'-' | b'0'..=b'9') => self.read_number().map(drop),
            Some(open @ (b'{' | b'[')) => {
                let mut has_more = self.enter_container(open, depth)?;
                while has_more {
                    if open == b'{' {
                        self.read_name()?;
                    }
                    self.skip_any(depth + 1)?;
                    has_more = self.has_next(closing_bracket(open))?;
                }
                Ok(())
            }
            found => Err(self.unexpected_byte_error(found, "a value")),
        }
    }

    /// Skips the rest of the line's last record without validating it, and returns whether it did. The line
    /// must end with a brace that is outside strings and closes no nested object. This is much faster than
    /// [`Self::skip`], which handles all other records.
    pub(super) fn skip_flat(&mut self) -> bool {
        if !self.is_line_complete {
            return false;
        }
        let rest = self.bytes[self.at..].trim_ascii_end();
        let Some((b'}', fields)) = rest.split_last() else { return false };
        let is_flat = fields.trim_ascii_start().starts_with(b"\"")
            && !fields.ends_with(b"}")
            && self.fast_path.is_flat(self.at, self.at + fields.len()).unwrap_or_else(|| {
                memchr::memchr2(b'{', b'\\', fields).is_none()
                    && memchr::memchr_iter(b'"', fields).count().is_multiple_of(2)
            });
        if is_flat {
            self.at += rest.len();
        }
        is_flat
    }

    /// Appends a value as JSON text without white space. Numbers with a point or an exponent are formatted
    /// as Java prints a double.
    pub(super) fn write_compact(&mut self, out: &mut Vec<u8>, depth: usize) -> Result<(), String> {
        match self.peek() {
            Some(open @ (b'{' | b'[')) => {
                let mut has_more = self.enter_container(open, depth)?;
                out.push(open);
                while has_more {
                    if open == b'{' {
                        let name = self.read_name()?;
                        super::encode::write_string(self.text(&name), out);
                        out.push(b':');
                    }
                    self.write_compact(out, depth + 1)?;
                    has_more = self.has_next(closing_bracket(open))?;
                    if has_more {
                        out.push(b',');
                    }
                }
                out.push(closing_bracket(open));
            }
            Some(b'"') => {
                let text = self.read_string()?;
                super::encode::write_string(self.text(&text), out);
            }
            Some(b'-' | b'0'..=b'9') => {
                let number = self.read_number()?;
                let number = self.text(&number);
                match parse_f64(number) {
                    Some(value) if number.iter().any(|b| b"eE.".contains(b)) => write_f64(value, out),
                    _ => out.extend_from_slice(number),
                }
            }
            _ => {
                let start = self.at;
                self.skip(depth)?;
                out.extend_from_slice(&self.bytes[start..self.at]);
            }
        }
        Ok(())
    }
}

const EXPECTED_NAME: &str = "a name in double quotes";

/// Finds the first quote or backslash. Most strings are so short that the setup of a vectorized search would
/// cost more than the search.
#[inline]
fn find_quote_or_backslash(bytes: &[u8]) -> Option<usize> {
    const LOW_BITS: u64 = u64::MAX / 255;
    // Sets the high bit of the first zero byte, and of no byte before it.
    let zeros = |word: u64| word.wrapping_sub(LOW_BITS) & !word & (LOW_BITS << 7);
    let mut searched = 0;
    for word in bytes.as_chunks().0.iter().take(4) {
        let word = u64::from_le_bytes(*word);
        let found = zeros(word ^ (LOW_BITS * u64::from(b'"'))) | zeros(word ^ (LOW_BITS * u64::from(b'\\')));
        if found != 0 {
            return Some(searched + found.trailing_zeros() as usize / 8);
        }
        searched += 8;
    }
    memchr::memchr2(b'"', b'\\', &bytes[searched..]).map(|at| searched + at)
}

fn closing_bracket(open: u8) -> u8 {
    if open == b'{' { b'}' } else { b']' }
}
