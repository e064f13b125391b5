//! Decodes legacy encodings such as Windows-1252 and Shift_JIS.
//!
//! Invariant: the declared charset decides wherever the bytes are ambiguous. Only text that is unmistakably
//! UTF-8 stays unchanged, because a directory may have both kinds of files.

use std::fmt;
use std::io::{self, Read};

use encoding_rs::{CoderResult, Decoder, Encoding, UTF_8};

use crate::guess::CharsetGuess;

/// The number of bytes read at a time.
const CHUNK_BYTES: usize = 64 << 10;
/// Maximum number of bytes that are held back until the encoding is determined.
const MAX_UNDECIDED_BYTES: usize = 256;

/// The encoding of a text.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Charset(pub(crate) &'static Encoding, ReadSettings);

/// Settings that travel with the charset of `CsvOptions`, which is released and exhaustive, and so cannot
/// gain fields.
#[derive(Clone, Copy, PartialEq, Eq)]
struct ReadSettings {
    declared: Option<&'static Encoding>,
    unwraps_formulas: bool,
}

impl Charset {
    /// The charset of Unicode text. UTF-16 is detected from its first bytes.
    pub const UTF_8: Self = Self::new(UTF_8);

    pub(crate) const fn new(encoding: &'static Encoding) -> Self {
        Self(encoding, ReadSettings { declared: None, unwraps_formulas: false })
    }

    /// Attaches the settings of a CSV reader. They take part in comparisons.
    #[must_use]
    pub fn with_settings(self, declared: Option<Self>, unwraps_formulas: bool) -> Self {
        let declared = declared.filter(|_| self.0 == UTF_8).map(|charset| charset.0);
        Self(self.0, ReadSettings { declared, unwraps_formulas })
    }

    /// The encoding alone.
    #[must_use]
    pub fn without_settings(self) -> Self {
        Self::new(self.0)
    }

    /// The charset that the user has declared. Any other than UTF-8 counts as declared.
    pub fn declared(self) -> Option<Self> {
        if self.0 == UTF_8 { self.1.declared.map(Self::new) } else { Some(self.without_settings()) }
    }

    /// Whether `="007"` is the quoted value `007`.
    #[inline]
    pub fn unwraps_formulas(self) -> bool {
        self.1.unwraps_formulas
    }

    /// Looks up an encoding by its WHATWG or Java name.
    pub fn named(name: &str) -> Option<Self> {
        let found = Encoding::for_label(name.trim().as_bytes()).or_else(|| for_java_name(name.trim()))?;
        if found.name().starts_with("UTF-16") {
            return Some(Self::UTF_8);
        }
        found.is_ascii_compatible().then_some(Self::new(found))
    }

    /// Guesses a text's encoding from its content. A truncated last character is ignored.
    pub fn guess(text: &[u8]) -> Self {
        CharsetGuess::of(text).charset
    }

    /// Whether a byte is a whole character in every charset. Digits and letters can also continue a character.
    pub fn is_boundary(byte: u8) -> bool {
        byte < b'0'
    }

    /// Appends the decoded bytes, and returns whether they were valid. An invalid sequence becomes U+FFFD.
    pub fn decode(self, mut bytes: &[u8], out: &mut String) -> bool {
        let mut decoder = self.0.new_decoder_without_bom_handling();
        let mut buffer = [0; 256];
        let mut is_valid = true;
        loop {
            let (result, read, written, has_errors) = decoder.decode_to_utf8(bytes, &mut buffer, true);
            out.push_str(&String::from_utf8_lossy(&buffer[..written]));
            is_valid &= !has_errors;
            bytes = &bytes[read..];
            if result == CoderResult::InputEmpty {
                return is_valid;
            }
        }
    }

    /// Whether the bytes are UTF-8, and cannot be meaningful text in this charset.
    pub fn is_contradicted_by(self, bytes: &[u8]) -> bool {
        let Ok(text) = std::str::from_utf8(bytes) else { return false };
        if text.chars().any(|character| character.len_utf8() > 2) {
            return true;
        }
        if !self.0.is_single_byte() {
            // A double-byte character is often valid UTF-8 by chance: `元` in GBK is `Ԫ`.
            return self.0.decode_without_bom_handling_and_without_replacement(bytes).is_none();
        }
        // Two letters that are valid by chance yield a rare character, such as `ͳ` for the Ukrainian `Ні`.
        text.chars()
            .any(|character| matches!(character, '\u{80}'..'\u{330}' | '\u{386}'..'\u{500}' | '\u{531}'..))
    }

    /// The name under which `iconv` knows the same characters.
    pub(crate) fn iconv_name(self) -> String {
        match self.name() {
            "GBK" => "GB18030".to_owned(),
            "Shift_JIS" => "CP932".to_owned(),
            "EUC-KR" => "CP949".to_owned(),
            name => name.to_ascii_uppercase(),
        }
    }

    /// The encoding's WHATWG name.
    pub fn name(self) -> &'static str {
        self.0.name()
    }
}

impl fmt::Debug for Charset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Looks up a name that only Java and Windows use, such as `MS936` or `EUC_KR`.
fn for_java_name(name: &str) -> Option<&'static Encoding> {
    let name = name.to_ascii_lowercase().replace('_', "-");
    let code_page =
        ["cp", "ms", "windows-", "x-windows-"].iter().find_map(|prefix| name.strip_prefix(prefix));
    let label = match code_page.unwrap_or(&name) {
        "874" | "tis620" => "windows-874",
        "932" => "shift_jis",
        "936" | "euc-cn" => "gbk",
        "949" | "euckr" => "euc-kr",
        "950" => "big5",
        "eucjp" => "euc-jp",
        _ => &name,
    };
    Encoding::for_label(label.as_bytes())
}

/// Whether the bytes are valid UTF-8, allowing a truncated last character.
pub(crate) fn is_utf8(text: &[u8]) -> bool {
    std::str::from_utf8(text).err().is_none_or(|error| error.error_len().is_none())
}

enum State {
    /// Only ASCII has been seen so far.
    Unknown,
    Utf8,
    Other(Box<Decoder>),
}

/// Converts text in a given encoding, or in UTF-8, to UTF-8.
pub struct CharsetReader<R> {
    input: R,
    charset: Charset,
    state: State,
    /// The input buffer. Its first `pending_bytes` bytes have not been converted yet.
    raw: Vec<u8>,
    pending_bytes: usize,
    /// The converted text. The bytes from `text_offset` on have not been returned yet.
    text: Vec<u8>,
    text_offset: usize,
}

impl<R: Read> CharsetReader<R> {
    /// Creates a reader. `input` must be at the start of the text.
    pub fn new(input: R, charset: Charset) -> Self {
        let raw = vec![0; CHUNK_BYTES];
        Self {
            input,
            charset,
            state: State::Unknown,
            raw,
            pending_bytes: 0,
            text: Vec::new(),
            text_offset: 0,
        }
    }

    /// Converts the first `filled` raw bytes. Bytes that are too few to determine the encoding stay in the
    /// buffer.
    fn convert(&mut self, filled: usize, is_end: bool) {
        let bytes = &self.raw[..filled];
        (self.text_offset, self.pending_bytes) = (0, 0);
        self.text.clear();

        if let State::Unknown = self.state {
            let ascii_len = Encoding::ascii_valid_up_to(bytes);
            if ascii_len < filled {
                let rest = &bytes[ascii_len..];
                // Wait for the rest of the line, since a few bytes can be valid UTF-8 by chance.
                if !is_end
                    && rest.len() < MAX_UNDECIDED_BYTES
                    && !rest.iter().any(|byte| b"\r\n".contains(byte))
                {
                    self.text.extend_from_slice(&bytes[..ascii_len]);
                    self.raw.copy_within(ascii_len..filled, 0);
                    self.pending_bytes = filled - ascii_len;
                    return;
                }
                let is_truncated = !is_end && is_utf8(rest);
                let complete = if is_truncated { Encoding::utf8_valid_up_to(rest) } else { rest.len() };
                let is_utf8 = self.charset == Charset::UTF_8 && is_utf8(rest)
                    || self.charset.is_contradicted_by(&rest[..complete]);
                let decoder = || Box::new(self.charset.0.new_decoder_without_bom_handling());
                self.state = if is_utf8 { State::Utf8 } else { State::Other(decoder()) };
            }
        }

        let State::Other(decoder) = &mut self.state else {
            self.text.extend_from_slice(bytes);
            return;
        };
        let max_length = decoder.max_utf8_buffer_length(filled).unwrap_or(filled * 4 + 16);
        self.text.resize(max_length, 0);
        let (result, _, written, _) = decoder.decode_to_utf8(bytes, &mut self.text, is_end);
        debug_assert_eq!(result, CoderResult::InputEmpty);
        self.text.truncate(written);
    }
}

impl<R: Read> Read for CharsetReader<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.text_offset == self.text.len() {
            let read = self.input.read(&mut self.raw[self.pending_bytes..])?;
            if read == 0 && self.pending_bytes == 0 {
                return Ok(0);
            }
            self.convert(self.pending_bytes + read, read == 0);
        }
        let copied = into.len().min(self.text.len() - self.text_offset);
        into[..copied].copy_from_slice(&self.text[self.text_offset..self.text_offset + copied]);
        self.text_offset += copied;
        Ok(copied)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8], charset: &str) -> String {
        let charset = Charset::named(charset).unwrap();

        // A byte at a time, as from a slow pipe.
        struct SlowReader<'a>(&'a [u8]);
        impl Read for SlowReader<'_> {
            fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
                let length = into.len().min(1);
                self.0.read(&mut into[..length])
            }
        }

        let mut fast = String::new();
        let mut slow = String::new();
        CharsetReader::new(bytes, charset).read_to_string(&mut fast).unwrap();
        CharsetReader::new(SlowReader(bytes), charset).read_to_string(&mut slow).unwrap();
        assert_eq!(fast, slow);
        fast
    }

    #[test]
    fn text_is_decoded_from_its_stored_encoding() {
        assert_eq!(read(b"M\xfcller, 5 \x80\n", "windows-1252"), "Müller, 5 €\n");
        assert_eq!(read(b"M\xfc", "windows-1252"), "Mü");
        assert_eq!(
            read("Müller, 5 €\n".as_bytes(), "windows-1252"),
            "Müller, 5 €\n",
            "valid UTF-8 must override the declared charset"
        );
        assert_eq!(read(b"\x93\x8c\x8b\x9e", "Shift_JIS"), "東京");
        assert_eq!(read(b"5,\xd4\xaa\n", "GBK"), "5,元\n");
        assert_eq!(read(b"\xc3\xa9\xcc\xa8", "MS936"), "茅台");
        assert_eq!(read(b"1,\xcd\xb3\n", "windows-1251"), "1,Ні\n");
        assert_eq!(read("姓名\n".as_bytes(), "GBK"), "姓名\n");
        assert_eq!(Charset::named("UTF-8"), Some(Charset::UTF_8));
        assert_eq!(Charset::named("latin"), None);
    }

    #[test]
    fn encoding_is_guessed_from_the_content() {
        let guess = |text: &[u8]| Charset::guess(text).name();
        assert_eq!(guess("Müller".as_bytes()), "UTF-8");
        assert_eq!(guess(&"Müller".as_bytes()[..2]), "UTF-8", "a truncated last character must be ignored");
        assert_eq!(guess(b"id;Stra\xdfe\n1;M\xfcnchner Stra\xdfe 5\n"), "windows-1252");
        assert_eq!(
            guess(b"\xcc\xee\xf1\xea\xe2\xe0;\xd1\xe0\xed\xea\xf2-\xcf\xe5\xf2\xe5\xf0\xe1\xf3\xf0\xe3\n"),
            "windows-1251"
        );
    }
}
