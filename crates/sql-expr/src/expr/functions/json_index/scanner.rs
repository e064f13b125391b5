//! Validates a JSON document in one pass, and records the byte range of each value.

/// Maximum nesting depth of an indexed document.
const MAX_DEPTH: usize = 64;

/// An index entry for a JSON value or a field name. A container's entry precedes its children's entries.
#[derive(Debug, Clone, Copy)]
pub(super) struct Entry {
    /// The start of the entry's byte range in the row's text.
    pub(super) start: u32,
    pub(super) end: u32,
    /// The index of the first entry after this entry's contents.
    pub(super) next: u32,
}

/// Appends the entries of an object or an array. Returns false, and appends nothing, for any other document,
/// and for one that cannot be indexed.
pub(super) fn scan(text: &str, entries: &mut Vec<Entry>) -> bool {
    let root = entries.len();
    let mut scanner = Scanner { text: text.as_bytes(), at: 0, entries };
    let is_indexed = matches!(scanner.peek(), Some(b'{' | b'[')) && scanner.scan_value(0).is_some();
    if !is_indexed {
        entries.truncate(root);
    }
    is_indexed
}

/// Validates one document and appends its index entries. Its methods return `None` if the document cannot be
/// indexed.
struct Scanner<'a> {
    text: &'a [u8],
    at: usize,
    entries: &'a mut Vec<Entry>,
}

impl Scanner<'_> {
    /// Skips whitespace, and returns the next byte without consuming it.
    fn peek(&mut self) -> Option<u8> {
        loop {
            match *self.text.get(self.at)? {
                byte @ b'!'.. => return Some(byte),
                b' ' | b'\t' | b'\n' | b'\r' => self.at += 1,
                byte => return Some(byte),
            }
        }
    }

    fn next_byte(&mut self) -> Option<u8> {
        let byte = self.peek()?;
        self.at += 1;
        Some(byte)
    }

    fn scan_value(&mut self, depth: usize) -> Option<()> {
        let first = self.next_byte()?;
        let entry = self.entries.len();
        self.entries.push(Entry { start: self.at as u32 - 1, end: 0, next: 0 });
        match first {
            b'"' => self.scan_string()?,
            b'{' | b'[' if depth < MAX_DEPTH => self.scan_contents(first, depth + 1)?,
            b't' => self.scan_keyword(b"rue")?,
            b'f' => self.scan_keyword(b"alse")?,
            b'n' => self.scan_keyword(b"ull")?,
            _ => self.scan_number()?,
        }
        (self.entries[entry].end, self.entries[entry].next) = (self.at as u32, self.entries.len() as u32);
        Some(())
    }

    fn scan_contents(&mut self, opening: u8, depth: usize) -> Option<()> {
        let closing = if opening == b'{' { b'}' } else { b']' };
        if self.peek()? == closing {
            self.at += 1;
            return Some(());
        }
        loop {
            if opening == b'{' {
                self.scan_field_name()?;
            }
            self.scan_value(depth)?;
            match self.next_byte()? {
                b',' => {}
                byte => return (byte == closing).then_some(()),
            }
        }
    }

    /// Scans a field name without escapes, and its colon.
    fn scan_field_name(&mut self) -> Option<()> {
        self.next_byte().filter(|byte| *byte == b'"')?;
        let start = self.at as u32 - 1;
        self.skip_to_special_byte().filter(|byte| *byte == b'"')?;
        self.entries.push(Entry { start, end: self.at as u32, next: self.entries.len() as u32 + 1 });
        (self.next_byte()? == b':').then_some(())
    }

    /// Skips past the next quote, backslash or control character, and returns it.
    #[inline(always)]
    fn skip_to_special_byte(&mut self) -> Option<u8> {
        const ONES: u64 = u64::from_le_bytes([1; 8]);
        // Sets the high bit of the first byte that is below `limit`, and perhaps of later ones.
        let below = |word: u64, limit: u8| word.wrapping_sub(ONES * u64::from(limit)) & !word & (ONES << 7);
        let equal = |word: u64, byte: u8| below(word ^ (ONES * u64::from(byte)), 1);
        while let Some(bytes) = self.text.get(self.at..)?.first_chunk() {
            let word = u64::from_le_bytes(*bytes);
            let found = below(word, 0x20) | equal(word, b'"') | equal(word, b'\\');
            if let Some(byte) = bytes.get(found.trailing_zeros() as usize / 8) {
                self.at += found.trailing_zeros() as usize / 8 + 1;
                return Some(*byte);
            }
            self.at += bytes.len();
        }
        let rest = self.text.get(self.at..)?;
        let length = rest.iter().position(|byte| matches!(byte, b'"' | b'\\' | 0..0x20))?;
        self.at += length + 1;
        Some(rest[length])
    }

    fn scan_string(&mut self) -> Option<()> {
        loop {
            self.at += match (self.skip_to_special_byte()?, &self.text[self.at..]) {
                (b'"', _) => return Some(()),
                (b'\\', [b'"' | b'\\' | b'/' | b'b' | b'f' | b'n' | b'r' | b't', ..]) => 1,
                (b'\\', [b'u', digits @ ..]) => match code_unit(digits)? {
                    0xD800..0xDC00 => {
                        let low = code_unit(digits[4..].strip_prefix(b"\\u")?)?;
                        (0xDC00..0xE000).contains(&low).then_some(11)?
                    }
                    0xDC00..0xE000 => return None,
                    _ => 5,
                },
                _ => return None,
            };
        }
    }

    fn scan_keyword(&mut self, suffix: &[u8]) -> Option<()> {
        if !self.text[self.at..].starts_with(suffix) {
            return None;
        }
        self.at += suffix.len();
        Some(())
    }

    /// Scans a number whose first byte is already consumed.
    fn scan_number(&mut self) -> Option<()> {
        self.at -= 1;
        self.skip_if(|byte| byte == b'-');
        if !self.skip_if(|byte| byte == b'0') {
            self.scan_digits()?;
        }
        if self.skip_if(|byte| byte == b'.') {
            self.scan_digits()?;
        }
        if self.skip_if(|byte| matches!(byte, b'e' | b'E')) {
            self.skip_if(|byte| matches!(byte, b'+' | b'-'));
            self.scan_digits()?;
        }
        Some(())
    }

    fn scan_digits(&mut self) -> Option<()> {
        let count = self.text[self.at..].iter().take_while(|byte| byte.is_ascii_digit()).count();
        self.at += count;
        (count > 0).then_some(())
    }

    fn skip_if(&mut self, accepts: impl Fn(u8) -> bool) -> bool {
        let is_accepted = self.text.get(self.at).is_some_and(|byte| accepts(*byte));
        self.at += usize::from(is_accepted);
        is_accepted
    }
}

/// The UTF-16 code unit that the first four hexadecimal digits denote.
fn code_unit(digits: &[u8]) -> Option<u32> {
    digits.get(..4)?.iter().try_fold(0, |unit, digit| Some(unit << 4 | char::from(*digit).to_digit(16)?))
}
